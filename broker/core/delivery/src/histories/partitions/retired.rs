//! Passes on the entries of *retired* cells. A *cell* is one of several linked clusters, and is
//! retired when the settings declare it to be gone for good.
//!
//! Each cell stores its own instance of a *history* (a topic's recent messages), and normally sends
//! the entries that it has accepted to the other cells itself. A retired cell no longer can. So
//! every cell that has its entries *owes* them to all others.
//!
//! An *origin* is a history's state of replication with one cell (see `origins`). It is *active*
//! until its cell retires. A retired origin has `retired_until`: an offset in the history after
//! which the origin has no entries, or 0 once they have all left the history. The origin is kept
//! even then, because another cell may offer the same entries again.
//!
//! A cell numbers its entries in a *sequence*, which has a random ID. A retired origin is looked up
//! by that ID as well as by the cell's number. So a new cluster can reuse the number.
//!
//! A cell is *linked* if the settings list it and it is not retired.

use std::ops::Range;

use posthorn_types::ids::CellId;

use crate::histories::partitions::origins::{LocalCell, Origins, digest};
use crate::peers::rpc::{EntryId, Origin};

/// The most retired origins of one history. A further one replaces the origin with the oldest
/// entries.
pub(super) const RETIRED_MAX: usize = 32;
/// The value of an origin's `confirmed_retired` if its cell may have received entries directly from
/// a retired cell, but has confirmed none. Otherwise that field is 0, or the digest (a checksum) of
/// the retired entries that the cell has confirmed.
const UNCONFIRMED: u64 = 1;

impl Origins {
    /// Updates the origins to the `linked` and `retired` cells of the settings. The history has the
    /// offsets from `kept.start + 1` up to and including `kept.end`.
    pub(super) fn review_cells(&mut self, linked: &[CellId], retired: &[CellId], kept: Range<u64>) {
        for cell in retired {
            self.retire(cell.number(), kept.end, linked);
        }

        let is_linked = |cell| linked.iter().any(|linked| linked.number() == cell);
        for origin in self.0.iter_mut().filter(|origin| !is_linked(origin.newest.cell)) {
            // Forget what a cell that is not linked has confirmed, because the next cluster with
            // its number may be a new one. `passed` (the offset up to which the cell needs nothing)
            // and `held` (the state of the cell for which that is true) go too.
            *origin = Origin { confirmed: 0, confirmed_retired: 0, passed: 0, held: 0, ..*origin };
        }

        // Note the retired cells whose entries have all left the history.
        for until in self.0.iter_mut().filter_map(|origin| origin.retired_until.as_mut()) {
            if *until <= kept.start {
                *until = 0;
            }
        }
    }

    /// Makes sure that there is a retired origin for entries that another cell passes on as
    /// retired. `id` is the retired cell's newest entry. An origin that this call adds or retires
    /// gets `until` as its `retired_until`.
    ///
    /// An active origin of the same sequence stays active if its cell is this one, or is still
    /// linked.
    pub(super) fn inherit(&mut self, local: &LocalCell<'_>, id: EntryId, until: u64) {
        if self.for_entry(id).newest.sequence != id.sequence {
            // The history has nothing of this sequence yet.
            self.add_retired(EntryId { number: 0, ..id }, until);
            self.mark_retired_unconfirmed(&local.linked);
        } else if self.find_retired(id).is_none() && id.cell != local.cell && !local.lists(id.cell)
        {
            // The origin is still active here, but the settings no longer list its cell.
            self.retire(id.cell, until, &local.linked);
        }
    }

    /// Makes the retired origin of `id` active again. Call this when a linked cell sends `id` as
    /// its own newest entry, which shows that its retirement was taken back.
    pub(super) fn revive(&mut self, id: EntryId) {
        // If a new cluster with this number has already written to the history, its origin stays
        // the active one.
        if self.find_retired(id).is_some() && self.get(id.cell).newest.number == 0 {
            self.0.retain(|origin| !origin.is_active(id.cell));
            self.for_entry_mut(id).retired_until = None;
        }
    }

    /// The newest stored entry of each retired cell, unless all its entries are gone.
    pub(super) fn newest_retired_entries(&self) -> impl Iterator<Item = EntryId> {
        let kept = self.0.iter().filter(|origin| origin.retired_until.is_some_and(|end| end > 0));
        // If `repeated_after` is set, the entries after that number were duplicates of other
        // messages, and were not stored.
        let newest = kept.map(|Origin { newest, repeated_after, .. }| EntryId {
            number: repeated_after.unwrap_or(newest.number),
            ..*newest
        });
        newest.filter(|id| id.number > 0)
    }

    /// Whether the history has entries of retired cells that `cell` has not confirmed.
    pub(super) fn owes_retired(&self, cell: u32) -> bool {
        let offered = digest(self.newest_retired_entries());
        offered != 0 && offered != self.get(cell).confirmed_retired
    }

    /// Returns the index of the retired origin that an entry belongs to.
    pub(super) fn find_retired(&self, id: EntryId) -> Option<usize> {
        self.0
            .iter()
            .position(|origin| origin.retired_until.is_some() && origin.newest.shares_sequence(id))
    }

    /// Adds a retired origin, none of whose entries is after the offset `until`. At `RETIRED_MAX`,
    /// it replaces the one with the lowest `retired_until`.
    pub(super) fn add_retired(&mut self, newest: EntryId, until: u64) -> &mut Origin {
        let ends = self
            .0
            .iter()
            .zip(0..)
            .filter_map(|(origin, index)| Some((origin.retired_until?, index)));
        if ends.clone().count() >= RETIRED_MAX
            && let Some((_, oldest)) = ends.min()
        {
            self.0.remove(oldest);
        }
        self.0.reserve_exact(1);
        self.0.push(Origin { newest, retired_until: Some(until), ..Origin::default() });
        self.for_entry_mut(newest)
    }

    /// Replaces the active origin of a cell with a retired one, or just removes it if the history
    /// has had no entry of that cell. The cell's confirmations are forgotten, because they do not
    /// hold for the next cluster with its number.
    fn retire(&mut self, cell: u32, until: u64, linked: &[CellId]) {
        let Origin { newest, is_news, is_met, repeated_after, .. } = self.get(cell);
        self.0.retain(|origin| !origin.is_active(cell));
        if newest.number > 0 {
            debug_assert!(self.find_retired(newest).is_none(), "a sequence has two origins");
            let origin = self.add_retired(newest, until);
            // Keep the fields that describe the entries received from that cell.
            *origin = Origin { is_news, is_met, repeated_after, ..*origin };
            self.mark_retired_unconfirmed(linked);
        }
    }

    /// Records that the `linked` cells may have got entries directly from the retired cell.
    fn mark_retired_unconfirmed(&mut self, linked: &[CellId]) {
        for cell in linked {
            let origin = self.get_mut(cell.number());
            origin.confirmed_retired = origin.confirmed_retired.max(UNCONFIRMED);
        }
    }

    /// Whether a cell may have had entries of the retired cells. That is false if it was linked
    /// after the retirements, and has not confirmed their entries yet.
    pub(super) fn may_have_had_retired(&self, cell: u32) -> bool {
        self.get(cell).confirmed_retired != 0
    }
}

impl Origin {
    /// Whether this is the origin of the cluster that has this cell number now.
    pub(super) fn is_active(&self, cell: u32) -> bool {
        self.newest.cell == cell && self.retired_until.is_none()
    }
}

impl EntryId {
    pub(super) fn shares_sequence(self, other: EntryId) -> bool {
        self.cell == other.cell && self.sequence == other.sequence
    }
}
