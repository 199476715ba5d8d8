//! Decides which entries of other cells a history accepts, and which entries it must still send to
//! them.
//!
//! A *history* stores the recent messages of a topic as *entries*. Several *cells* (linked
//! clusters) each keep an instance of it, accept messages, and send them to the others. Entries may
//! arrive twice, out of order, or not at all.
//!
//! So the cell that accepts a message *stamps* it with two numbers: the next number of a
//! *sequence*, and the number of this cell's previous entry in the same history. The sequence is
//! shared by all histories of a *partition* (a set of histories on one node), so it goes on when an
//! unused history is dropped. A new sequence means that histories were lost.
//!
//! For each cell, a history keeps an *origin*: the newest entry that it has from that cell, and the
//! number up to which that cell has confirmed this cell's entries. Two messages carry this state
//! between cells. A `Shipment` accompanies the entries that one cell sends to another. `Holdings`
//! list the newest entry that a history has from each cell.
//!
//! Invariants:
//!
//! * The entries of one cell are appended once, in their order. If some are lost, a *gap entry*
//!   precedes the next. It gives readers a *reset*, which tells them that they have missed
//!   messages.
//! * Only the cell that has accepted an entry can show that the entry is lost for good. Other cells
//!   just pass its entries on, so that their own later entries do not overtake them. Once a cell is
//!   *retired* (gone for good), the others take its place (see `retired`).

use posthorn_types::ids::CellId;

use crate::peers::rpc::{EntryId, Holdings, Origin, SequenceState, Shipment, Stamp};

/// A history resends its entries to a cell that has confirmed none of them for this many periodic
/// reviews.
const STALLED_REVIEWS: u32 = 3;

/// The origins of one history: one for each cell that it has *met* (recorded any state for). That
/// may include this cell, and retired cells.
#[derive(Default, Clone)]
pub(super) struct Origins(pub(super) Vec<Origin>);

/// Numbers the entries that this cell accepts in one partition.
#[derive(Default, Clone, Copy, PartialEq, Eq)]
pub(super) struct StampSequence {
    /// A unique ID. It is 0 until the sequence is used, and again after a loss.
    id: u64,
    /// The number of the newest entry.
    last: u64,
    /// When the partition last lost histories, in seconds on the clock of `LocalCell::now`.
    lost_at: Option<u32>,
}

/// The place of an entry among those of its cell that a history has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EntryOrder {
    /// The history already has this entry, or a later one of its cell.
    Known,
    /// The entry can be appended now.
    Next,
    /// Earlier entries are missing, or the entry is of another sequence.
    Early,
}

/// The facts about this cell that an operation on a history needs.
pub(super) struct LocalCell<'h> {
    /// The number of this cell.
    pub(super) cell: u32,
    /// The current time in seconds.
    pub(super) now: u32,
    pub(super) sequence: &'h mut StampSequence,
    /// The other cells that the settings list.
    pub(super) linked: Vec<CellId>,
    /// Whether this cell accepts the entries of retired cells when other cells pass them on.
    pub(super) inherits: bool,
}

impl Origins {
    /// Numbers a new entry of this cell, and returns the shipment that accompanies it to other
    /// cells.
    pub(super) fn stamp(&mut self, local: &mut LocalCell<'_>) -> Shipment {
        let mut shipment = self.shipment(local);
        let Stamp { id, previous } = &mut shipment.newest;
        local.sequence.last += 1;
        *previous = id.number;
        id.number = local.sequence.last;
        debug_assert!(id.number > *previous, "the partition's sequence has gone back");
        self.get_mut(local.cell).newest = *id;

        // A new cell must get the entries of retired cells before this cell's. Only this cell's
        // first entry lists them, because its later entries wait for the first.
        if *previous == 0 {
            shipment.retired = self.newest_retired_entries().collect();
        }
        // The entry must also follow those that have arrived from other cells since this cell's
        // last entry. Their origins have `is_news` set.
        for origin in self.0.iter_mut().filter(|origin| origin.is_news) {
            origin.is_news = false;
            shipment.after.push(origin.newest);
        }
        shipment
    }

    /// Whether it is certain that this cell, and no other, has stamped an entry. `stamp` is `None`
    /// if the entry is no longer kept. Such an entry is certainly local only if no other cell has
    /// written to the history.
    pub(super) fn is_local(&self, local_cell: u32, stamp: Option<Stamp>) -> bool {
        let local_newest = self.get(local_cell).newest;
        let mut writers = self.0.iter().map(|origin| origin.newest).filter(|id| id.number > 0);
        match stamp {
            Some(stamp) => local_newest.shares_sequence(stamp.id),
            None => local_newest.number > 0 && writers.all(|id| id == local_newest),
        }
    }

    /// Returns a shipment whose entry has the number 0. Every cell counts that number as known. So
    /// the receiver only looks the message up, and never appends it.
    pub(super) fn stamp_for_lookup(&self, local: &LocalCell<'_>) -> Shipment {
        let mut shipment = self.shipment(local);
        shipment.newest.id.number = 0;
        shipment
    }

    /// Returns a shipment that describes this cell's entries to the other cells.
    pub(super) fn shipment(&self, local: &LocalCell<'_>) -> Shipment {
        let mut id = self.get(local.cell).newest;
        if id.number == 0 {
            // This cell has no entry in the history yet, so the ID lacks its sequence.
            id.sequence = local.sequence.id;
        }
        let confirmed = self.0.iter().filter(|origin| origin.confirmed > 0);
        Shipment {
            newest: Stamp { id, previous: 0 },
            confirmed: confirmed.map(|origin| (origin.newest.cell, origin.confirmed)).collect(),
            lost_s: local.lost_s(),
            ..Shipment::default()
        }
    }

    /// Updates the origin of a shipment's sender. Call this before the shipment's entries are
    /// appended. `age_s` is the age of this history.
    ///
    /// Returns true if the history needs a gap entry, because entries of the sender that its
    /// readers should get may be lost.
    pub(super) fn on_shipment(&mut self, local_cell: u32, age_s: u32, shipment: &Shipment) -> bool {
        let theirs = shipment.newest.id;
        let Origin { newest: known, is_met, repeated_after, has_lost, .. } =
            self.for_entry_mut(theirs);
        // The sender has never published to the history, so none of its entries can be missing.
        if known.number == 0 && theirs.number == 0 {
            return false;
        }

        let is_new_sequence = known.sequence != theirs.sequence;
        // `is_met` says that the sender itself, and not a third cell, has named its sequence.
        let is_first_shipment = !*is_met || is_new_sequence;
        *is_met = true;

        // The number up to which this cell has earlier confirmed the sender's entries.
        let confirmed = shipment.confirmed.get(&local_cell).copied().unwrap_or(0);
        // The sender has begun a new sequence, or this history lacks entries that were confirmed.
        // That does not count if this history has no entry of the sender at all. Then an earlier
        // history had the confirmed entries, and its readers get a reset anyway.
        let is_chain_broken = known.number > 0 && (is_new_sequence || known.number < confirmed);
        // The sender has lost histories during the life of this one, perhaps with unsent entries.
        let has_sender_lost =
            is_first_shipment && shipment.lost_s.is_some_and(|lost_s| lost_s <= age_s);
        let is_gap = is_chain_broken || has_sender_lost;

        // Entries that this cell has confirmed count as known, even if this history lacks them.
        known.number = if is_new_sequence { confirmed } else { confirmed.max(known.number) };
        if is_gap {
            *repeated_after = None;
        }
        *has_lost |= is_gap;
        known.sequence = theirs.sequence;
        is_gap
    }

    /// Returns where an entry stands among those of its cell that the history has.
    pub(super) fn place_of(&self, Stamp { id, previous }: Stamp) -> EntryOrder {
        let known = self.for_entry(id).newest;
        let is_other_sequence = known.sequence != 0 && known.sequence != id.sequence;
        if is_other_sequence || previous > known.number {
            EntryOrder::Early
        } else if id.number <= known.number {
            EntryOrder::Known
        } else {
            EntryOrder::Next
        }
    }

    /// Whether the history already has this entry, or a later one of its sequence.
    pub(super) fn has(&self, id: EntryId) -> bool {
        self.place_of(Stamp { id, previous: 0 }) == EntryOrder::Known
    }

    /// Whether a forwarded entry has overtaken one that its cell had stored before it. That may be
    /// an earlier entry of the same cell, or an entry of a third or retired cell.
    pub(super) fn is_early(&self, local_cell: u32, shipment: &Shipment) -> bool {
        // Decide on a copy, as if the shipment had arrived. The age only affects whether
        // `on_shipment` finds a gap, which does not matter here.
        let mut updated = self.clone();
        let age_s = 0;
        updated.on_shipment(local_cell, age_s, shipment);

        let lacks = |id: &EntryId| {
            // A retired cell may have had the same number as this one.
            let is_of_other_cell = id.cell != local_cell || updated.find_retired(*id).is_some();
            is_of_other_cell && updated.place_of(Stamp { id: *id, previous: 0 }) == EntryOrder::Next
        };
        match updated.place_of(shipment.newest) {
            EntryOrder::Known => false,
            // The entry is its own cell's next one. It must still follow the entries of retired
            // cells, and those of third cells that `after` lists.
            EntryOrder::Next if !shipment.retired.iter().all(|id| self.has(*id)) => true,
            EntryOrder::Next => shipment.after.iter().any(lacks),
            EntryOrder::Early => true,
        }
    }

    /// Records that the history has accepted an entry of another cell, or has a gap up to it.
    pub(super) fn advance(&mut self, id: EntryId) {
        let origin = self.for_entry_mut(id);
        origin.newest = id;
        origin.is_news = true;
        origin.repeated_after = None;
    }

    /// Returns the newest entry that the history has of each cell, those of retired cells first.
    /// With `page_bytes` at 0, the holdings only confirm entries, and request none.
    pub(super) fn holdings(&self, local: &LocalCell<'_>) -> Holdings {
        let met = self.0.iter().filter(|origin| origin.newest.sequence != 0);
        let (retired, active): (Vec<&Origin>, _) =
            met.partition(|origin| origin.retired_until.is_some());
        let newest = retired.iter().chain(&active).map(|origin| origin.newest).collect();
        let retired_count = if local.inherits { Some(retired.len() as u32) } else { None };
        Holdings {
            cell: local.cell,
            newest,
            page_bytes: 0,
            lost_s: local.lost_s(),
            retired: retired_count,
        }
    }

    /// Records the holdings of another cell as its confirmation of this cell's entries. Returns the
    /// origins as that cell has them.
    pub(super) fn on_holdings(&mut self, local_cell: u32, holdings: &Holdings) -> Origins {
        // Rebuild the other cell's origins.
        let mut theirs = Origins::default();
        let mut ids = holdings.newest.iter().copied().filter(|id| is_cell(id.cell));
        // The holdings list the entries of retired cells first.
        for id in ids.by_ref().take(holdings.retired.unwrap_or(0) as usize) {
            let until = 0;
            theirs.add_retired(id, until);
        }
        for id in ids {
            theirs.advance(id);
        }

        // The cell confirms the entries of retired cells only once it has all of them.
        if self.owes_retired(holdings.cell)
            && self.newest_retired_entries().all(|id| theirs.has(id))
        {
            self.get_mut(holdings.cell).confirmed_retired = digest(self.newest_retired_entries());
        }

        // It confirms this cell's entries only if it has those of the same sequence.
        let local_newest = self.get(local_cell).newest;
        let their_newest = theirs.for_entry(local_newest).newest;
        if their_newest.sequence == local_newest.sequence {
            self.confirm(holdings.cell, their_newest.number.min(local_newest.number));
        }
        theirs
    }

    /// Records that a cell has this cell's entries up to `number`.
    pub(super) fn confirm(&mut self, cell: u32, number: u64) {
        if number > self.get(cell).confirmed {
            let origin = self.get_mut(cell);
            origin.confirmed = number;
            origin.stalled_reviews = 0;
        }
    }

    /// Whether this cell has entries that `cell` has not confirmed.
    pub(super) fn owes(&self, local_cell: u32, cell: u32) -> bool {
        self.get(local_cell).newest.number > self.get(cell).confirmed
    }

    /// Counts a periodic review in which a cell has unconfirmed entries. Returns true if it has
    /// confirmed none for so long that they are unlikely to be in flight.
    pub(super) fn count_stalled_review(&mut self, cell: u32) -> bool {
        let origin = self.get_mut(cell);
        origin.stalled_reviews = STALLED_REVIEWS.min(origin.stalled_reviews + 1);
        origin.stalled_reviews == STALLED_REVIEWS
    }

    /// Returns the origin of an entry, which may be retired.
    pub(super) fn for_entry(&self, id: EntryId) -> Origin {
        match self.find_retired(id) {
            Some(index) => self.0[index],
            None => self.get(id.cell),
        }
    }

    pub(super) fn for_entry_mut(&mut self, id: EntryId) -> &mut Origin {
        match self.find_retired(id) {
            Some(index) => &mut self.0[index],
            None => self.get_mut(id.cell),
        }
    }

    /// Returns the origin of the cluster that has this cell number now. A retired cell may have had
    /// the same number. The origin is empty if the history has not met that cell.
    pub(super) fn get(&self, cell: u32) -> Origin {
        let unmet = Origin { newest: EntryId { cell, ..EntryId::default() }, ..Origin::default() };
        self.0.iter().find(|origin| origin.is_active(cell)).copied().unwrap_or(unmet)
    }

    /// Like `get`, but adds the origin if the history has not met that cell.
    pub(super) fn get_mut(&mut self, cell: u32) -> &mut Origin {
        debug_assert!(is_cell(cell), "the number of origins has no limit");
        let found = self.0.iter().position(|origin| origin.is_active(cell));
        let index = found.unwrap_or_else(|| {
            self.0.reserve_exact(1);
            self.0.push(self.get(cell));
            self.0.len() - 1
        });
        &mut self.0[index]
    }

    pub(super) fn memory(&self) -> usize {
        self.0.capacity() * size_of::<Origin>()
    }
}

impl LocalCell<'_> {
    /// Whether the settings list another cell with this number.
    pub(super) fn lists(&self, cell: u32) -> bool {
        self.linked.iter().any(|linked| linked.number() == cell)
    }

    /// The seconds since the partition last lost histories.
    fn lost_s(&self) -> Option<u32> {
        self.sequence.state(self.now)?.lost_s
    }
}

impl StampSequence {
    /// Gives the sequence an ID, unless it has one.
    pub(super) fn begin(&mut self, unique: impl FnOnce() -> u64) {
        if self.id == 0 {
            self.id = unique();
        }
    }

    /// Ends the sequence because histories are gone, perhaps with entries that another cell lacks.
    pub(super) fn on_loss(&mut self, at: u32) {
        self.id = 0;
        self.lost_at = Some(at);
    }

    /// Returns the form in which the sequence is sent to the partition's *standby* (the node with
    /// its copy), or `None` if it was never used.
    pub(super) fn state(self, now: u32) -> Option<SequenceState> {
        if self == StampSequence::default() {
            return None;
        }
        let lost_s = self.lost_at.map(|at| now.saturating_sub(at));
        Some(SequenceState { id: self.id, last: self.last, lost_s })
    }

    pub(super) fn from_state(
        now: u32,
        SequenceState { id, last, lost_s }: SequenceState,
    ) -> StampSequence {
        StampSequence { id, last, lost_at: lost_s.map(|lost_s| now.saturating_sub(lost_s)) }
    }
}

/// Whether a cell can have this number.
pub(super) fn is_cell(number: u32) -> bool {
    CellId::new(number).is_some()
}

/// Returns a checksum of the newest entries of some cells, which is 0 for none. It changes with
/// each further entry, because sequences are random and numbers grow.
pub(super) fn digest(ids: impl Iterator<Item = EntryId>) -> u64 {
    ids.fold(0, |sum, id| id.sequence.wrapping_add(id.number).wrapping_add(sum))
}
