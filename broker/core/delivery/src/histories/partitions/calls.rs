//! The effect of one call on one history, at the node that stores it (its *primary*).
//!
//! A *history* keeps either the recent messages of a topic, or the latest *value* of each key. Each
//! change is an *entry*, whose *offset* is its number. Offsets are valid only within one *epoch*,
//! which changes when the history is replaced. A message can *end* a history, which then accepts no
//! more. `Entry::key` is the entry's idempotency key, not the key of a value.
//!
//! A reader that has missed entries gets a *reset*, for example when it reaches a *gap entry*,
//! which stands for lost messages. A history is *in doubt* if the topic's members may have missed a
//! change without knowing. They are then soon made to read it again.
//!
//! A call appends entries, deletes or reads. Its changes are returned as a *part*, which the
//! *standby* node applies to its copy of the history.
//!
//! Several *cells* (linked clusters) may each store the same history. Each entry then has a
//! *stamp*, which names its *origin*, the cell that has accepted it, and its order there (see
//! `origins`). A stamp travels to other cells in a *shipment*. A call may also be an *exchange*,
//! which brings entries of another cell, or asks for the entries that it lacks (see `exchange`).

use std::collections::BTreeMap;

use bytes::Bytes;
use posthorn_session::histories::page::PAGE_BYTES_MAX;
use posthorn_types::message::history::ValueKey;
use posthorn_types::message::topic::Topic;
use prost::Message as _;

use crate::histories::client::entry;
use crate::histories::partitions::empty::MINUTE_S;
use crate::histories::partitions::exchange::{self, ShipmentImport};
use crate::histories::partitions::histories::History;
use crate::histories::partitions::origins::LocalCell;
use crate::histories::partitions::values::{LatestValues, PageCapacity};
use crate::peers::rpc::{Appended, Call, Entry, Exchange, Part, Reply, Verdict};

/// The most values that one call removes for their age.
const EXPIRED_MAX: usize = 256;

/// How much of an API's budget for histories is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum BudgetPressure {
    None,
    /// Values use over half of the budget. No keys are added, so that half is left for messages.
    FullOfValues,
    /// The budget is used up. Values are still replaced and removed.
    Full,
    /// The idempotency keys of such replacements and removals have also used up a reserve beyond
    /// the budget. Only the removal of an existing value is accepted.
    Exhausted,
}

/// The source of a call.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CallSource {
    /// A node has sent the call.
    Caller,
    /// The primary itself removes old values.
    Expiry,
}

/// The facts that a call needs from outside its history.
pub(super) struct HistoryCallContext<'c> {
    /// The current time in seconds.
    pub(super) now: u32,
    pub(super) source: CallSource,
    pub(super) pressure: BudgetPressure,
    /// Whether a new standby is getting its first copy. It may already have values whose removals
    /// it has yet to get, so no removal may be forgotten.
    pub(super) is_copying: bool,
    /// Makes a number that no node has used before, for epochs and keys.
    pub(super) unique_number: &'c dyn Fn() -> u64,
}

/// Performs a call. Returns the response, and the change for the standby if there is one.
pub(super) fn perform(
    topic: &Topic,
    history: &mut History,
    call: &mut Call,
    context: &HistoryCallContext<'_>,
    local_cell: &mut LocalCell<'_>,
) -> (Reply, Option<Part>) {
    let now = context.now;

    // The epoch is 0 until a history's first call. A history is replaced if the settings have
    // changed between messages and values.
    let is_replaced =
        history.epoch != 0 && history.values.is_some() != call.retention.keeps_values();
    let is_new = history.epoch == 0 || is_replaced;
    if is_new {
        *history = History::new((context.unique_number)(), call.retention);
        history.is_in_doubt = is_replaced;
        history.created_at = now;
        history.dropped_at = now;
    }
    // Unused histories are dropped, at the standby too. It may never see a member that stays only
    // briefly, so report the use to it once a minute.
    let must_report_use = history.used_at / MINUTE_S != now / MINUTE_S;
    history.retention = call.retention;
    history.used_at = now;
    history.expire(now);

    // Entries from other cells must not push out entries that those cells have yet to get. So raise
    // the limits for this call. `narrow_retention` restores them as far as it can.
    let is_shared = !history.origins.0.is_empty();
    let must_widen = is_shared && (call.exchange.is_some() || history.exceeds(call.retention));
    if must_widen {
        exchange::widen_retention(history, local_cell);
    }

    let last_before = history.last;
    let mut writer = HistoryWriter { history, context, added: Vec::new(), stamps: BTreeMap::new() };
    let mut reply = Reply::from(Verdict::Done);
    match &call.exchange {
        Some(exchange) => writer.exchange(local_cell, exchange, &call.entries, &mut reply),
        None => reply.appended = writer.write(local_cell, call),
    }
    let HistoryWriter { added, stamps, .. } = writer;
    reply.stamps = stamps;
    if history.values.is_none() {
        add_stamps_for_lookup(history, local_cell, &call.entries, &mut reply);
    }
    if must_widen {
        exchange::narrow_retention(history, local_cell, call.retention);
    }
    read_into_reply(history, call, &mut reply);

    let is_changed =
        is_new || must_report_use || call.deletes || call.exchange.is_some() || !added.is_empty();
    if !is_changed {
        return (reply, None);
    }
    let deletes = call.deletes || is_replaced;
    (reply, Some(Part { deletes, ..history.part(topic, last_before, added) }))
}

/// Gives a *stamp for lookup* to each publish that repeats an entry which this cell has accepted
/// earlier. With such a stamp, other cells only look the message up, and never append it. They get
/// this cell's entries by replication anyway.
///
/// The repetition of a third cell's entry gets no such stamp. Replication may skip that entry, and
/// the repetition then has to deliver it.
fn add_stamps_for_lookup(
    history: &History,
    local: &LocalCell<'_>,
    entries: &[Entry],
    reply: &mut Reply,
) {
    for (entry, Appended { offset, .. }) in entries.iter().zip(&reply.appended) {
        // A rejected entry has the offset 0, and a newly appended one has just got its stamp.
        let is_repeated = entry.wants_stamp && *offset > 0 && !reply.stamps.contains_key(offset);
        if is_repeated && history.origins.is_local(local.cell, history.stamp(*offset)) {
            let stamp = history.origins.stamp_for_lookup(local);
            reply.stamps_for_lookup.insert(*offset, stamp.encode_to_vec());
        }
    }
}

/// Makes the changes of one call.
struct HistoryWriter<'w> {
    history: &'w mut History,
    context: &'w HistoryCallContext<'w>,
    /// The entries that the standby needs.
    added: Vec<Entry>,
    /// The encoded `Shipment` for each entry that has got a stamp, by offset.
    stamps: BTreeMap<u64, Vec<u8>>,
}

impl HistoryWriter<'_> {
    /// Appends the entries of another cell, if the exchange has any.
    ///
    /// *Holdings* name the newest entries that a history has. If the other cell has sent its
    /// holdings, the response is a page of the entries that it lacks. Otherwise the response has
    /// this history's holdings.
    fn exchange(
        &mut self,
        local: &LocalCell<'_>,
        request: &Exchange,
        entries: &[Entry],
        reply: &mut Reply,
    ) {
        let history = &mut *self.history;
        if let Some(shipment) = &request.shipment {
            let unique = self.context.unique_number;
            let mut import = ShipmentImport {
                history,
                local_cell: local,
                new_key: unique,
                added: &mut self.added,
            };
            import.append(shipment, entries, reply);
        }

        reply.exchange = Some(Box::new(match &request.holdings {
            Some(holdings) => exchange::export(history, local, holdings),
            None => {
                Exchange { holdings: Some(history.origins.holdings(local)), ..Exchange::default() }
            }
        }));
    }

    /// Appends the entries of a call, and then deletes the history's content if the call asks for
    /// that. Returns the outcome of each entry.
    fn write(&mut self, local: &mut LocalCell<'_>, call: &mut Call) -> Vec<Appended> {
        if self.context.source == CallSource::Expiry {
            call.entries = self.removals_of_old_values();
        }
        let outcomes =
            call.entries.iter_mut().map(|entry| self.append(local, entry).into()).collect();
        if call.deletes {
            self.added.extend(delete(self.history, self.context.now, self.context.unique_number));
        }
        if let Some(values) = &mut self.history.values
            && !self.context.is_copying
        {
            values.limit_removals(call.retention);
        }
        outcomes
    }

    /// Returns the entries that remove the expired values, up to `EXPIRED_MAX`.
    fn removals_of_old_values(&self) -> Vec<Entry> {
        let Some(values) = &self.history.values else { return Vec::new() };
        let keys = values.expired(self.context.now, self.history.retention.age_max_s);
        let removals = keys.take(EXPIRED_MAX).map(|key| Entry {
            key: (self.context.unique_number)(),
            body: Some(entry::removal(key)),
            // Lower the version by one, so that a backend may set the same version again, but no
            // earlier one.
            version: values.version_of(key).saturating_sub(1),
            ..Entry::default()
        });
        removals.collect()
    }

    /// Appends an entry, and returns its offset. If the entry repeats an earlier one with the same
    /// idempotency key, returns that offset instead.
    ///
    /// This may modify `change`. A message may get a stamp. The version of a value is raised to its
    /// key's current version, if that is higher.
    fn append(&mut self, local: &mut LocalCell<'_>, change: &mut Entry) -> Result<u64, Verdict> {
        let history = &*self.history;
        let key = &change.key;
        let body = change.body.get_or_insert_default().clone();
        if let Some(offset) = history.offset_of_key(*key) {
            return if history.may_be_repetition(offset, &body) {
                Ok(offset)
            } else {
                Err(Verdict::KeyReused)
            };
        }
        let (value_key, ends_history) = entry::value_key_and_is_last(&body);
        // A value that expires is removed regardless of its version.
        if self.context.source == CallSource::Caller
            && let Some(values) = &history.values
            && let Some(ValueKey { name, .. }) = &value_key
        {
            if values.is_outdated(name, change) {
                return Err(Verdict::Outdated);
            }
            change.version = change.version.max(values.version_of(name));
        }
        self.check_accepts(value_key, &body)?;

        if change.wants_stamp && self.history.values.is_none() {
            self.stamp(local, change, &body);
        }
        self.history.push(self.context.now, change);
        self.history.has_ended = ends_history;
        self.added.push(change.clone());
        Ok(self.history.last)
    }

    /// Gives an entry the next stamp of this cell.
    ///
    /// If the entry ends the history, the entries of other cells should have been fetched first. If
    /// a cell that has written to the history was unreachable for that, a gap entry is appended
    /// before the end.
    fn stamp(&mut self, local: &mut LocalCell<'_>, change: &mut Entry, body: &[u8]) {
        let origins = self.history.origins.0.iter().filter(|origin| origin.retired_until.is_none());
        let mut writers = origins.map(|origin| origin.newest).filter(|newest| newest.number > 0);
        // `unreachable_cells` has one bit per cell. The gap must precede the end, because a reader
        // may stop there, and would miss a later reset.
        let may_lack_entries =
            writers.any(|newest| change.unreachable_cells & (1 << newest.cell) != 0);
        if may_lack_entries {
            self.added.push(self.history.push_gap(local.now, (self.context.unique_number)()));
        }
        let shipment = self.history.origins.stamp(local);
        change.body = Some(entry::with_stamp(shipment.newest, body));
        self.stamps.insert(self.history.last + 1, shipment.encode_to_vec());
    }

    /// Checks whether the history accepts a message, or the value with this key.
    fn check_accepts(&self, key: Option<ValueKey>, body: &Bytes) -> Result<(), Verdict> {
        if self.history.has_ended {
            return Err(Verdict::Ended);
        }
        match (&self.history.values, key) {
            (None, None) if self.context.pressure >= BudgetPressure::Full => Err(Verdict::Full),
            (None, None) => Ok(()),
            (Some(values), Some(key)) => self.check_accepts_value(values, &key, body.len()),
            // The settings have changed meanwhile.
            (None, Some(_)) | (Some(_), None) => Err(Verdict::Refused),
        }
    }

    /// Checks a value of this size, or a removal, against the budget and the history's limits.
    /// Under pressure no key is added, and a value may at most double its size.
    fn check_accepts_value(
        &self,
        values: &LatestValues,
        key: &ValueKey,
        bytes: usize,
    ) -> Result<(), Verdict> {
        let pressure = self.context.pressure;
        let old_bytes = values.bytes_of(&key.name);
        let frees_memory = key.is_removed && old_bytes.is_some();
        if pressure == BudgetPressure::Exhausted && !frees_memory {
            return Err(Verdict::Full);
        }
        if key.is_removed {
            return Ok(());
        }

        let is_affordable = pressure == BudgetPressure::None
            || old_bytes.is_some_and(|old_bytes| bytes <= 2 * old_bytes);
        if is_affordable && values.has_capacity(self.history.retention, &key.name, bytes) {
            Ok(())
        } else {
            Err(Verdict::NoRoom)
        }
    }
}

/// Deletes the content of a history. For values, returns the entry that stands for the deletion.
///
/// Readers must drop the deleted values, too. A reader whose offset is before the *horizon* must
/// read all values again. So the deletion takes an offset, and moves the horizon there, past all
/// readers.
fn delete(history: &mut History, now: u32, unique: impl FnOnce() -> u64) -> Option<Entry> {
    history.delete();
    let values = history.values.as_mut()?;
    values.advance_horizon(history.last + 1);
    let deletion = Entry { key: unique(), ..Entry::default() };
    history.push(now, &deletion);
    history.is_in_doubt = true;
    Some(deletion)
}

/// Deletes a history whose stage is removed. Returns the change for the standby.
pub(super) fn discard(topic: &Topic, history: &mut History, now: u32, key: u64) -> Part {
    let from = history.last;
    let added = delete(history, now, || key).into_iter().collect();
    Part { deletes: true, ..history.part(topic, from, added) }
}

/// Appends a gap entry, which gives readers a reset. Returns the change for the standby, or `None`
/// if the history keeps values, or already has a gap after its end.
pub(super) fn add_gap(topic: &Topic, history: &mut History, now: u32, key: u64) -> Option<Part> {
    if history.values.is_some() || history.has_gap_after_end() {
        return None;
    }
    let from = history.last;
    let gap = history.push_gap(now, key);
    Some(history.part(topic, from, vec![gap]))
}

/// Begins a new epoch without messages, which gives readers a reset. Returns the change for the
/// standby.
///
/// This is for an empty history, which a gap entry would fill. The idempotency keys stay, because
/// their publishes may still be repeated.
pub(super) fn renew(topic: &Topic, history: &mut History, epoch: u64) -> Option<Part> {
    // A history of values is not shared with other cells, so it misses none of their entries.
    if history.values.is_some() {
        return None;
    }

    let has_ended = history.has_ended;
    history.delete();
    history.has_ended = has_ended;
    history.epoch = epoch;
    history.is_in_doubt = true;
    Some(Part { deletes: true, ..history.part(topic, history.last, Vec::new()) })
}

/// Adds the state of the history to a response, and the page that the call asks for.
fn read_into_reply(history: &History, call: &Call, reply: &mut Reply) {
    let last = history.last;
    let count_max = call.messages_max as usize;
    let bytes_max =
        call.bytes_max.map_or(PAGE_BYTES_MAX, |bytes| PAGE_BYTES_MAX.min(bytes as usize));
    // Returns `call.offset` if it is in this epoch, and between `first` and the last entry.
    let offset_if_kept = |first: u64| {
        let is_kept = call.epoch == Some(history.epoch) && (first..=last).contains(&call.offset);
        if is_kept { Some(call.offset) } else { None }
    };
    reply.epoch = history.epoch;
    reply.last = last;
    reply.has_ended = history.has_ended;

    // Read a page of values.
    if count_max > 0
        && let Some(values) = &history.values
    {
        // The history remembers removals only back to its *horizon*. A reader from before that gets
        // a snapshot of all values.
        let since = offset_if_kept(values.horizon());
        reply.from = last;
        reply.is_snapshot = Some(since.is_none());
        let capacity = PageCapacity { values: count_max, bytes: bytes_max };
        let (page, next_key) = values.page(since, call.after_key.as_deref(), capacity);
        reply.bodies = page.iter().map(|value| value.body.clone()).collect();
        reply.versions = page.iter().map(|value| value.version).collect();
        reply.offsets = page.iter().map(|value| value.offset).collect();
        reply.next_key = next_key;
        return;
    }

    // Read a page of messages. `avoids_gaps` is set for a client that would be closed at a gap, and
    // for a backend's read. Then, if a gap follows the message that ends the history, hide it,
    // unless the reader is already past it.
    if call.avoids_gaps && history.has_gap_after_end() && offset_if_kept(last).is_none() {
        reply.last -= 1;
    }

    // Without an epoch, the call asks for the newest messages, and `call.offset` is their number.
    // With an epoch, it reads after `call.offset`, or from the oldest message if that offset is not
    // kept.
    let first = history.offset_before_oldest();
    let newest_count = call.offset.min(call.retention.messages_max.into());
    reply.from = match call.epoch {
        None if call.avoids_gaps => {
            reply.last.saturating_sub(newest_count).max(first).max(history.last_gap())
        }
        None => last.saturating_sub(newest_count).max(first),
        Some(_) => offset_if_kept(first).unwrap_or(first),
    };

    // A page ends before a gap. The next begins after it, as if messages had expired.
    while reply.from < reply.last && history.is_gap(reply.from + 1) {
        reply.from += 1;
    }
    let bodies = history.bodies(reply.from, bytes_max).take(count_max);
    reply.bodies = bodies.take_while(|body| *body != entry::GAP).collect();
}
