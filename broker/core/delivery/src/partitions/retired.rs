//! Keeps the origins of retired cells. Every cell that has their entries owes them to all others.
//!
//! A retired origin is found by its sequence, so a new cluster can reuse the cell's number. It
//! stays after its entries are gone, because another cell may offer them again.

use std::ops::Range;

use posthorn_types::ids::CellId;

use crate::partitions::origins::{Here, Origins, digest};
use crate::peers::rpc::{EntryId, Origin};

/// The retired origins of one history. A further one replaces that with the oldest entries.
pub(super) const RETIRED_MAX: usize = 32;
/// In `confirmed_retired`, a value that is neither 0 nor a digest.
const UNCONFIRMED: u64 = 1;

impl Origins {
    /// Follows the settings. The history keeps the offsets after the start of `kept`, up to its end.
    pub(super) fn review_cells(&mut self, linked: &[CellId], retired: &[CellId], kept: Range<u64>) {
        retired.iter().for_each(|cell| self.retire(cell.number(), kept.end, linked));
        let is_listed = |cell| linked.iter().any(|linked| linked.number() == cell);
        for origin in self.0.iter_mut().filter(|origin| !is_listed(origin.newest.cell)) {
            // The next cluster with this number may be a new one.
            *origin = Origin { confirmed: 0, confirmed_retired: 0, passed: 0, held: 0, ..*origin };
        }
        let ends = self.0.iter_mut().filter_map(|origin| origin.retired_until.as_mut());
        ends.filter(|end| **end <= kept.start).for_each(|end| *end = 0);
    }

    /// Prepares for the entries of a cell that the sender of a page knows to be retired.
    pub(super) fn inherit(&mut self, here: &Here<'_>, id: EntryId, until: u64) {
        if self.of(id).newest.sequence != id.sequence {
            self.add_retired(EntryId { number: 0, ..id }, until);
            self.note_witnesses(&here.linked);
        } else if self.find_retired(id).is_none() && id.cell != here.cell && !here.lists(id.cell) {
            self.retire(id.cell, until, &here.linked);
        }
    }

    /// A linked cell has named this sequence. If that counts as retired, the setting was taken back.
    pub(super) fn revive(&mut self, id: EntryId) {
        if self.find_retired(id).is_some() && self.get(id.cell).newest.number == 0 {
            self.0.retain(|origin| !origin.is_active(id.cell));
            self.of_mut(id).retired_until = None;
        }
    }

    /// The newest stored entry of each retired cell, unless all its entries are gone.
    pub(super) fn retired(&self) -> impl Iterator<Item = EntryId> {
        let kept = self.0.iter().filter(|origin| origin.retired_until.is_some_and(|end| end > 0));
        let newest = kept.map(|Origin { newest, repeated_after, .. }| EntryId {
            number: repeated_after.unwrap_or(newest.number),
            ..*newest
        });
        newest.filter(|id| id.number > 0)
    }

    pub(super) fn owes_retired(&self, cell: u32) -> bool {
        ![0, self.get(cell).confirmed_retired].contains(&digest(self.retired()))
    }

    pub(super) fn find_retired(&self, id: EntryId) -> Option<usize> {
        self.0.iter().position(|own| own.retired_until.is_some() && own.newest.shares_sequence(id))
    }

    pub(super) fn add_retired(&mut self, newest: EntryId, until: u64) -> &mut Origin {
        let ends =
            self.0.iter().zip(0..).filter_map(|(own, index)| Some((own.retired_until?, index)));
        if ends.clone().count() >= RETIRED_MAX
            && let Some((_, oldest)) = ends.min()
        {
            self.0.remove(oldest);
        }
        self.0.reserve_exact(1);
        self.0.push(Origin { newest, retired_until: Some(until), ..Origin::default() });
        self.of_mut(newest)
    }

    /// Forgets the cell's confirmations, which do not hold for the next cluster with its number.
    fn retire(&mut self, cell: u32, until: u64, linked: &[CellId]) {
        let Origin { newest, is_news, is_met, repeated_after, .. } = self.get(cell);
        self.0.retain(|origin| !origin.is_active(cell));
        if newest.number > 0 {
            debug_assert!(self.find_retired(newest).is_none(), "a sequence has two origins");
            let origin = self.add_retired(newest, until);
            *origin = Origin { is_news, is_met, repeated_after, ..*origin };
            self.note_witnesses(linked);
        }
    }

    /// These cells may have got entries from the retired cell itself.
    fn note_witnesses(&mut self, linked: &[CellId]) {
        for cell in linked {
            let origin = self.get_mut(cell.number());
            origin.confirmed_retired = origin.confirmed_retired.max(UNCONFIRMED);
        }
    }

    /// False for a cell that was linked after the retirements, and has not confirmed their entries yet.
    pub(super) fn may_have_had_retired(&self, cell: u32) -> bool {
        self.get(cell).confirmed_retired != 0
    }
}

impl Origin {
    pub(super) fn is_active(&self, cell: u32) -> bool {
        self.newest.cell == cell && self.retired_until.is_none()
    }
}

impl EntryId {
    pub(super) fn shares_sequence(self, other: EntryId) -> bool {
        self.cell == other.cell && self.sequence == other.sequence
    }
}
