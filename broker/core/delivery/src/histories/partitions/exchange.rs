//! Replicates a history between *cells* (linked clusters): appends the entries of other cells, and
//! makes pages of the entries that they lack.
//!
//! A *history* stores the recent messages of a topic as *entries*, which have consecutive
//! *offsets*. Each cell keeps its own instance. The cell that accepts a message gives it a *stamp*:
//! the next number of that cell's *sequence*, and the number of its previous entry in this history.
//! So a receiver notices missing entries. If they are lost for good, it appends a *gap entry*,
//! which gives readers a reset. For each cell, a history tracks this state in an *origin* (see
//! `origins`).
//!
//! An *exchange* is one message between two cells about a history. It has one of these:
//!
//! * *Holdings*, which name the newest entry that the sender has from each cell. `export`
//!   responds with a page of the entries that the sender lacks.
//! * A *shipment*, which describes the entries that come with it. They are either one entry that
//!   was just published, or a page. Only the shipment of a page has an *extent*, which says how far
//!   the page goes. `ShipmentImport` appends the entries.
//!
//! A *retired* cell no longer exists, so the other cells pass on its entries for it (see
//! `retired`).
//!
//! A cell can *lose* histories, and then begins a new sequence. `lost_s` tells how many seconds ago
//! that last happened. Names that end in `_s` are durations in seconds.

use posthorn_session::histories::page::PAGE_BYTES_MAX;
use posthorn_types::message::history::Retention;

use crate::histories::client::entry;
use crate::histories::partitions::histories::History;
use crate::histories::partitions::origins::{EntryOrder, LocalCell, digest, is_cell};
use crate::histories::partitions::retired::RETIRED_MAX;
use crate::peers::rpc::{
    Entry, EntryId, Exchange, Extent, Holdings, Origin, Reply, Shipment, Stamp, Verdict,
};

/// The most entries that are looked at for one page.
const VISITED_MAX: u64 = 16 * 1024;
/// The most entries in one page.
const ENTRIES_MAX: usize = 1024;
/// The tolerance when ages are compared, because two cells count their whole seconds from different
/// moments.
const AGE_MARGIN_S: u32 = 2;

/// Appends the entries of one shipment to a history.
pub(super) struct ShipmentImport<'i> {
    pub(super) history: &'i mut History,
    /// The facts about this cell.
    pub(super) local_cell: &'i LocalCell<'i>,
    /// Makes an entry key that no node has used before. A *key* identifies a message, so that a
    /// repeated publish is recognized.
    pub(super) new_key: &'i dyn Fn() -> u64,
    /// Collects the appended entries for the *standby*, the node that keeps a copy of the history.
    pub(super) added: &'i mut Vec<Entry>,
}

/// Whether this exchange and these entries are well-formed, so that they can have come from another
/// cell.
pub(super) fn is_valid(local_cell: u32, exchange: &Exchange, entries: &[Entry]) -> bool {
    let sender = exchange.shipment.as_ref().map(|shipment| shipment.newest.id.cell);
    let requester = exchange.holdings.as_ref().map(|holdings| holdings.cell);
    let is_other_cell = |cell| is_cell(cell) && cell != local_cell;
    let retired = exchange.shipment.as_ref().map_or(&[][..], |shipment| &shipment.retired);
    let is_valid_body = |body: &[u8]| {
        body.len() <= entry::BYTES_MAX + entry::STAMP_BYTES_MAX
            && entry::stamp_of(body)
                .is_some_and(|Stamp { id, .. }| is_other_cell(id.cell) || covers(retired, id))
    };

    let has_both = sender.is_some() && requester.is_some();
    !has_both
        && sender.or(requester).is_none_or(is_other_cell)
        && retired.len() <= RETIRED_MAX
        && retired.iter().all(|id| is_cell(id.cell) && id.sequence != 0)
        && entries.iter().all(|entry| entry.body.as_deref().is_some_and(is_valid_body))
}

/// Responds to the holdings of another cell: returns a page of the entries that it lacks, in the
/// order of this history. Holdings that only confirm entries get an empty response.
pub(super) fn export(
    history: &mut History,
    local: &LocalCell<'_>,
    holdings: &Holdings,
) -> Exchange {
    // The origins as the other cell has them. They advance as entries are added to the page.
    let mut theirs = history.origins.on_holdings(local.cell, holdings);
    if holdings.page_bytes == 0 {
        return Exchange::default();
    }

    // Offer the entries of retired cells, if the other cell accepts them.
    let mut retired = Vec::new();
    if holdings.retired.is_some() && local.lists(holdings.cell) {
        retired.extend(history.origins.newest_retired_entries());
    }
    for id in &retired {
        let until = u64::MAX;
        theirs.inherit(local, *id, until);
    }
    let may_have_had_retired = history.origins.may_have_had_retired(holdings.cell);

    let requester = update_search_start(history, holdings, &retired);

    let local_newest = history.origins.get(local.cell).newest;
    let first = requester.passed.max(history.offset_before_oldest());
    let mut extent = Extent { end: first, last: history.last, next_bytes: 0 };
    let mut entries = Vec::new();
    let mut bytes = 0;
    for offset in first + 1..=history.last.min(first + VISITED_MAX) {
        let age_s = local.now.saturating_sub(history.stored_at(offset));
        // Whether this entry may have been stored before the other cell last lost histories.
        let precedes_loss = holdings.lost_s.is_some_and(|lost_s| lost_s <= age_s + AGE_MARGIN_S);
        let should_send = |stamp: Stamp| {
            let id = stamp.id;
            if covers(&retired, id) {
                // An entry of a retired cell. If the other cell has lost its history, its readers
                // may have got the entry before their reset. It is then sent only if the new
                // history already has entries of that cell.
                let may_repeat = precedes_loss && may_have_had_retired;
                return !theirs.has(id) && (!may_repeat || theirs.for_entry(id).newest.number > 0);
            }
            if id.cell == local.cell {
                // An entry of this cell counts as missing at the other cell until that cell
                // confirms it.
                return local_newest.shares_sequence(id) && id.number > requester.confirmed;
            }
            // Any other entry is passed on only if the other cell can append it next, and it is not
            // that cell's own. If the other cell has nothing from the entry's cell, and either side
            // has had a loss, only the entry's own cell knows where to begin.
            let has_none_of_its_cell = theirs.for_entry(id).newest.sequence == 0;
            if has_none_of_its_cell && (precedes_loss || history.origins.for_entry(id).has_lost) {
                return false;
            }
            id.cell != holdings.cell && theirs.place_of(stamp) == EntryOrder::Next
        };

        if let Some(stamp) = history.stamp(offset)
            && should_send(stamp)
        {
            let body = history.body(offset).unwrap_or_default();
            bytes += body.len();
            // A single entry may exceed `PAGE_BYTES_MAX`, but not the size that was asked for.
            let is_full = entries.len() == ENTRIES_MAX || bytes > PAGE_BYTES_MAX.max(body.len());
            if is_full || bytes > holdings.page_bytes as usize {
                extent.next_bytes = body.len() as u32;
                break;
            }
            theirs.advance(stamp.id);
            let key = history.key(offset);
            entries.push(Entry { key, body: Some(body), age_s, ..Entry::default() });
        } else if entries.is_empty() {
            history.origins.get_mut(holdings.cell).passed = offset;
        }
        extent.end = offset;
    }

    let dropped_s = local.now.saturating_sub(history.dropped_at);
    let shipment =
        Shipment { extent: Some(extent), retired, dropped_s, ..history.origins.shipment(local) };
    Exchange { shipment: Some(shipment), entries, holdings: None }
}

/// Decides where the search for the next page begins, and returns the origin of the cell that has
/// sent `holdings`. The search begins after the origin's offset `passed`, up to which that cell
/// needed nothing the last time.
///
/// The search must start over in two cases:
///
/// * The offer of entries of `retired` cells has changed.
/// * These holdings are older than the last ones. They may then lack entries before `passed` that
///   later entries must follow.
fn update_search_start(history: &mut History, holdings: &Holdings, retired: &[EntryId]) -> Origin {
    let origin = history.origins.get_mut(holdings.cell);

    let offer = digest(retired.iter().copied());
    let has_offer_changed = offer != origin.passed_retired;
    origin.passed_retired = offer;

    // Older holdings have a smaller sum of entry numbers.
    let number_sum = holdings.newest.iter().fold(0, |sum, id| id.number.saturating_add(sum));
    let are_holdings_older = number_sum < origin.held;
    origin.held = number_sum;

    if are_holdings_older || has_offer_changed {
        origin.passed = 0;
    }
    *origin
}

/// Multiplies the limits of a history by the number of cells. So the messages that arrive from
/// other cells do not push out messages that these cells have yet to get.
pub(super) fn widen_retention(history: &mut History, local: &LocalCell<'_>) {
    let cells = 1 + local.linked.len() as u32;
    let Retention { messages_max, bytes_max, .. } = &mut history.retention;
    *messages_max = messages_max.saturating_mul(cells);
    *bytes_max = bytes_max.saturating_mul(cells);
}

/// Undoes `widen_retention`: drops the oldest messages until the history is within `retention`. It
/// stops at a message that another cell has not confirmed, and the limits then stay wide.
pub(super) fn narrow_retention(history: &mut History, local: &LocalCell<'_>, retention: Retention) {
    while history.exceeds(retention) {
        let origins = &history.origins;
        let is_owed = |Stamp { id, .. }| {
            local.linked.iter().any(|cell| match origins.find_retired(id) {
                Some(_) => origins.owes_retired(cell.number()),
                None => id.cell == local.cell && id.number > origins.get(cell.number()).confirmed,
            })
        };
        if history.stamp(history.offset_before_oldest() + 1).is_some_and(is_owed) {
            return;
        }
        history.drop_oldest();
    }
    history.retention = retention;
}

impl ShipmentImport<'_> {
    /// Appends the entries of a shipment, and adds their outcomes to the response. The caller later
    /// broadcasts each entry whose outcome has an offset.
    pub(super) fn append(&mut self, shipment: &Shipment, entries: &[Entry], reply: &mut Reply) {
        let newest = shipment.newest.id;
        if self.local_cell.lists(newest.cell) {
            // The sender is a linked cell, so it is not retired, even if it was before.
            self.history.origins.revive(newest);
        }
        if shipment.extent.is_some() {
            let next_offset = self.history.last + 1;
            for id in &shipment.retired {
                self.history.origins.inherit(self.local_cell, *id, next_offset);
            }
        }

        // Update the sender's origin. That may show that some of its entries are lost.
        let age_s = self.age_s();
        let has_lost_entries =
            self.history.origins.on_shipment(self.local_cell.cell, age_s, shipment);
        if has_lost_entries {
            self.add_gap(entries.first().map_or(0, |entry| entry.age_s));
        }

        for entry in entries {
            let outcome = self.append_one(shipment, entry);
            if outcome == Err(Verdict::Early) {
                reply.set_verdict(Verdict::Early);
                return;
            }
            reply.appended.push(outcome.into());
        }

        // The rest applies only to the sender's last page. Entries that are still missing after it
        // are gone from the sender.
        if shipment.extent.is_none_or(|extent| extent.end != extent.last) {
            return;
        }
        for &id in shipment.retired.iter().chain([&newest]) {
            if self.history.origins.for_entry(id).newest.number < id.number {
                if shipment.is_pulled && id == newest {
                    // This cell has asked for the page, so the sender's own entries may still be on
                    // their way here. They must not count as lost yet.
                    reply.set_verdict(Verdict::Early);
                    return;
                }
                let age_s = 0;
                self.note_lost_entries(shipment, id, age_s);
                self.history.origins.advance(id);
            }
        }
    }

    /// Appends one entry, and returns its offset. If the history already has the same message,
    /// returns the offset of that. Returns 0 if nothing must be broadcast.
    fn append_one(&mut self, shipment: &Shipment, entry: &Entry) -> Result<u64, Verdict> {
        let mut body = entry.body.clone().unwrap_or_default();
        let stamp @ Stamp { id, .. } = entry::stamp_of(&body).ok_or(Verdict::Refused)?;
        // A caller may have repeated the publish in another cell.
        let same_key = self.history.offset_of_key(entry.key);
        let same_message = same_key.filter(|offset| self.history.may_be_repetition(*offset, &body));
        let is_page = shipment.extent.is_some();

        let mut previous = stamp.previous;
        match self.history.origins.place_of(stamp) {
            // The history has passed this entry. A page needs no outcome for it, but the publisher
            // of a single entry waits for its position.
            EntryOrder::Known if is_page => return Ok(0),
            EntryOrder::Known => return Ok(same_message.unwrap_or(0)),
            // This cell's own entry has come back from another cell.
            _ if id.cell == self.local_cell.cell
                && self.history.origins.find_retired(id).is_none() =>
            {
                return Ok(0);
            }
            // `Early` means that earlier entries are missing. Those of a retired cell are gone for
            // good.
            EntryOrder::Early if covers(&shipment.retired, id) => {
                self.note_lost_entries(shipment, id, entry.age_s);
            }
            // The sender only passes this entry on. Its own cell will send it, in order.
            EntryOrder::Early if !id.shares_sequence(shipment.newest.id) => return Ok(0),
            // The sender has pushed a page of its own entries, so it no longer has the earlier
            // ones.
            EntryOrder::Early if is_page && !shipment.is_pulled => {
                self.note_lost_entries(shipment, id, entry.age_s);
            }
            // The earlier entries may still arrive.
            EntryOrder::Early => return Err(Verdict::Early),
            // The previous entries may have been repetitions, which were not stored. The stored
            // stamps must form a chain, or this cell could not pass their entries on. So refer to
            // the last entry that was stored.
            EntryOrder::Next => {
                let repeated_after = self.history.origins.for_entry(id).repeated_after;
                previous = previous.min(repeated_after.unwrap_or(previous));
            }
        }

        self.history.origins.advance(id);
        if let Some(offset) = same_message {
            // The history already has this message under another stamp, so store nothing.
            let repeated_after = self.history.stamp(offset).map(|_| previous);
            self.history.origins.for_entry_mut(id).repeated_after = repeated_after;
            return Ok(offset);
        }
        if previous != stamp.previous {
            body = entry::with_stamp(Stamp { id, previous }, entry::without_stamp(&body));
        }
        if self.history.has_ended {
            // The history has had its final message, so no entry can follow. The publisher of a
            // single entry is still waiting, and gets `Ended`. The entry of a page has already been
            // accepted elsewhere, so readers get a gap.
            if is_page {
                let age_s = 0;
                self.add_gap(age_s);
            }
            return Err(Verdict::Ended);
        }

        // Two cells that were apart may have accepted different messages with one key.
        let key = if same_key.is_some() { (self.new_key)() } else { entry.key };
        let (_, is_last) = entry::value_key_and_is_last(&body);
        self.history.has_ended = is_last;
        let entry = Entry { key, body: Some(body), age_s: entry.age_s, ..Entry::default() };
        self.history.push(self.local_cell.now.saturating_sub(entry.age_s), &entry);
        // For a retired cell, the origin tracks the offset of its last entry.
        if let Some(until) = &mut self.history.origins.for_entry_mut(id).retired_until {
            *until = self.history.last;
        }
        self.added.push(entry);
        Ok(self.history.last)
    }

    /// Notes that entries of the cell that `id` names are gone, usually by adding a gap.
    ///
    /// If this history has no entry of that cell yet, and the lost entries are older than the
    /// history, there is no gap. No reader has a position before them, and a gap would hide the
    /// entries of other cells.
    fn note_lost_entries(&mut self, shipment: &Shipment, id: EntryId, age_s: u32) {
        let are_older = shipment.dropped_s > self.age_s() + AGE_MARGIN_S;
        if !are_older || self.history.origins.for_entry(id).newest.number > 0 {
            self.add_gap(age_s);
        }
    }

    /// The age of the history, in seconds.
    fn age_s(&self) -> u32 {
        self.local_cell.now.saturating_sub(self.history.created_at)
    }

    /// Appends a gap entry, unless one was just appended. `age_s` is the age of the entry that
    /// follows. Entries expire in order, so a younger gap would keep that entry from expiring.
    fn add_gap(&mut self, age_s: u32) {
        if !self.added.last().is_some_and(entry::is_gap) && !self.history.has_gap_after_end() {
            let gap =
                self.history.push_gap(self.local_cell.now.saturating_sub(age_s), (self.new_key)());
            self.added.push(Entry { age_s, ..gap });
        }
    }
}

/// Whether an entry is one of `newest`, or precedes one of them in its sequence.
fn covers(newest: &[EntryId], id: EntryId) -> bool {
    newest.iter().any(|newest| newest.shares_sequence(id) && id.number <= newest.number)
}

#[cfg(test)]
mod tests;
