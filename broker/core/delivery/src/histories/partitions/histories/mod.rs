//! The in-memory storage of *histories*. A history keeps the recent messages of a topic, or the
//! latest value of each key. A `HistoryStore` has the histories of one *partition*: a set that
//! one node (the *primary*) stores, and replicates to another (the *standby*) in changes called
//! *parts*. Times are whole seconds.
//!
//! The *members* of a topic are the connections that get its messages. A periodic *review*
//! maintains the histories.
//!
//! Each stored message or change of a value is an *entry*, and its *offset* is its number in the
//! history. An offset is valid only with the history's *epoch*, which changes when the history is
//! replaced. A *gap entry* stands for messages that are lost, and tells readers so.
//!
//! A history keeps the bodies of its messages in one *ring* of bytes. Each entry also has a *slot*
//! with its idempotency key, by which a repeated publish is recognized. The slot stays for as long
//! as its message, and at least for two minutes. So the oldest slots may have no body:
//!
//! ```text
//! slots:  [ key ][ key ][ key ][ key ][ key ]    the last slot has the offset `last`
//! ring:                 [ body ][ body ][ body ]    `kept` is 3
//! ```
//!
//! A history of `LatestValues` has slots, but nothing in its ring. It also keeps the removals of
//! values, but only those after an offset called its *horizon*.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::ops::{Bound, Range};
use std::sync::Arc;

use bytes::Bytes;
use hashbrown::HashTable;
use posthorn_types::message::history::Retention;
use posthorn_types::message::idempotency::AGE_MAX;
use posthorn_types::message::topic::{Audience, Topic};

use crate::histories::client::entry;
use crate::histories::partitions::origins::Origins;
use crate::histories::partitions::values::LatestValues;
use crate::peers::rpc::{Entry, Part, Stamp};

/// The memory of an empty history, without its name.
const HISTORY_BYTES: usize = 400;
/// In a scan, copying this many bytes of messages counts as much work as visiting one history.
pub(super) const VISIT_BYTES: u64 = 2048;

/// All histories of a partition. It measures each change of their memory.
#[derive(Default)]
pub(super) struct HistoryStore {
    histories: BTreeMap<Topic, History>,
    /// The changes of memory that no budget has been charged for yet.
    pub(super) growths: Vec<MemoryGrowth>,
}

/// A change of the memory that one API's histories use.
pub(super) struct MemoryGrowth {
    pub(super) api: Arc<str>,
    pub(super) memory: HistoryMemory,
}

/// An amount of memory in bytes, or a change of it. A decrease wraps around.
#[derive(Default, Clone, Copy, PartialEq, Eq)]
pub(super) struct HistoryMemory {
    pub(super) all: u64,
    /// The part of `all` that values use. It cannot be dropped to free memory.
    pub(super) values: u64,
}

/// The recent messages, or the latest values, of one topic.
#[derive(Default)]
pub(super) struct History {
    /// 0 until the history is first used.
    pub(super) epoch: u64,
    pub(super) retention: Retention,
    /// The offset of the newest message.
    pub(super) last: u64,
    /// The offsets of the two newest gap entries, the older one first, or 0 for none. Only the
    /// newer one can follow the message that has ended the history.
    last_gaps: [u64; 2],
    /// Whether a message has ended the history, so that it accepts no more.
    pub(super) has_ended: bool,
    /// Whether members may have missed a message without knowing. The next review makes them read
    /// the history.
    pub(super) is_in_doubt: bool,
    pub(super) created_at: u32,
    /// No message that this node has dropped or missed was stored after this time.
    pub(super) dropped_at: u32,
    /// When the history last had a request, or its topic was seen with members.
    pub(super) used_at: u32,
    /// When this node last checked whether the topic has members.
    pub(super) looked_at: u32,
    /// One slot for each recent entry, oldest first.
    slots: VecDeque<EntrySlot>,
    /// The number of messages that are kept. They are those of the last slots.
    kept: usize,
    /// The bodies of the kept messages, one after another.
    ring: VecDeque<u8>,
    /// The number of bytes that have left the ring. It wraps, like `EntrySlot::end`.
    dropped_bytes: u32,
    /// Finds a slot by its key. It stores the low 32 bits of offsets, and uses the keys as hashes.
    by_key: HashTable<u32>,
    /// Set if the history keeps the latest values instead of messages.
    pub(super) values: Option<Box<LatestValues>>,
    /// The state of the replication with other cells (linked clusters).
    pub(super) origins: Origins,
}

/// How much a history holds.
#[derive(Debug, Clone, Copy)]
pub struct HistorySize {
    pub messages: u64,
    pub bytes: u64,
    pub has_ended: bool,
}

/// The progress of a visit to many histories. It may take several *turns*, between which other work
/// runs.
pub(super) struct HistoryScan {
    /// The API whose histories are visited. `None` for those of all APIs.
    api: Option<Arc<str>>,
    /// The history with which the next turn begins. `None` before the first history, and after the
    /// last.
    pub(super) next: Option<Topic>,
    /// The visits that are left in this turn.
    pub(super) visits_left: u64,
}

/// The data of an entry that outlasts its body.
struct EntrySlot {
    /// The idempotency key.
    key: u64,
    /// When the entry was stored.
    at: u32,
    /// Where its body ends, counted over all bytes that have ever entered the ring. It wraps.
    end: u32,
}

impl HistoryScan {
    /// Returns a scan of one API or of all, without a limit for its visits.
    pub(super) fn for_api(api: Option<Arc<str>>) -> HistoryScan {
        HistoryScan { api, next: None, visits_left: u64::MAX }
    }
}

impl HistoryMemory {
    /// Returns the change from `before` to this amount.
    pub(super) fn since(self, before: HistoryMemory) -> HistoryMemory {
        HistoryMemory {
            all: self.all.wrapping_sub(before.all),
            values: self.values.wrapping_sub(before.values),
        }
    }
}

impl HistoryStore {
    pub(super) fn len(&self) -> usize {
        self.histories.len()
    }

    pub(super) fn get(&self, topic: &Topic) -> Option<&History> {
        self.histories.get(topic)
    }

    pub(super) fn has(&self, topic: &Topic) -> bool {
        self.histories.contains_key(topic)
    }

    /// Calls a function with a history. If there is none, it first creates one with the epoch 0.
    pub(super) fn with<T>(&mut self, topic: &Topic, call: impl FnOnce(&mut History) -> T) -> T {
        let history = self.histories.entry(topic.clone()).or_insert_with(|| {
            note_growth(
                &mut self.growths,
                topic,
                HistoryMemory { all: empty_history_bytes(topic), values: 0 },
            );
            History::default()
        });
        history.measured(topic, &mut self.growths, call)
    }

    /// Visits the next histories of a scan, until its visits for this turn are used up.
    pub(super) fn scan(
        &mut self,
        scan: &mut HistoryScan,
        mut call: impl FnMut(&Topic, &mut History),
    ) {
        // This is the smallest possible topic of an API.
        let first_of = |api| Topic { api, stage: Arc::default(), audience: Audience::Everyone };
        let first = scan.next.take().or_else(|| scan.api.clone().map(first_of));
        let from = first.map_or(Bound::Unbounded, Bound::Included);
        for (topic, history) in self.histories.range_mut((from, Bound::Unbounded)) {
            if scan.api.as_ref().is_some_and(|api| *api != topic.api) {
                return;
            }
            if scan.visits_left == 0 {
                scan.next = Some(topic.clone());
                return;
            }
            let before = history.allocated_bytes();
            history.measured(topic, &mut self.growths, |history| call(topic, history));
            // If the visit has changed the allocation, it may have copied that many bytes.
            let moved = if history.allocated_bytes() == before { 0 } else { before };
            scan.visits_left = scan.visits_left.saturating_sub(1 + moved / VISIT_BYTES);
        }
    }

    pub(super) fn remove(&mut self, topic: &Topic) {
        if let Some(history) = self.histories.remove(topic) {
            self.release(topic, &history);
        }
    }

    pub(super) fn clear(&mut self) {
        for (topic, history) in mem::take(&mut self.histories) {
            self.release(&topic, &history);
        }
    }

    /// Notes that the memory of a removed history is free.
    fn release(&mut self, topic: &Topic, history: &History) {
        let mut used = history.memory();
        used.all += empty_history_bytes(topic);
        note_growth(&mut self.growths, topic, HistoryMemory::default().since(used));
    }

    /// Returns the first history at or after the bound `from`, in the order of topics.
    pub(super) fn first_from(&self, from: Bound<&Topic>) -> Option<(&Topic, &History)> {
        self.histories.range((from, Bound::Unbounded)).next()
    }

    /// Drops the oldest message of a history, if its messages take more than `bytes`.
    pub(super) fn drop_oldest(&mut self, topic: &Topic, bytes: u64) {
        let Some(history) = self.histories.get_mut(topic) else { return };
        if history.message_bytes() <= bytes {
            return;
        }
        history.measured(topic, &mut self.growths, |history| {
            history.drop_oldest();
            history.ring.shrink_to_fit();
        });
    }

    /// Applies a change of the primary at its standby.
    pub(super) fn apply(&mut self, now: u32, part: &Part) {
        let topic = Topic::from(&part.topic);
        if part.epoch == 0 {
            // The primary has removed the history.
            self.remove(&topic);
            return;
        }

        self.with(&topic, |history| {
            if history.epoch != part.epoch || history.last != part.from {
                // The part does not continue the standby's history, so begin a new one.
                *history = History { last: part.from, ..History::new(part.epoch, part.retention) };
                history.created_at = now.saturating_sub(part.age_s);
                history.dropped_at = now;
            }
            history.origins.0.clone_from(&part.origins);
            history.retention = part.retention;
            history.used_at = now.saturating_sub(part.unused_s);
            if part.deletes {
                history.delete();
            }

            for entry in &part.entries {
                let at = now.saturating_sub(entry.age_s);
                match entry.offset {
                    None => history.push(at, entry),
                    // Only an old value that has outlasted its slot comes with an offset.
                    Some(offset) => history.skip_to(at, offset, entry),
                }
            }
            if let Some(values) = &mut history.values {
                values.advance_horizon(part.horizon);
            }
            history.has_ended = part.has_ended;
        });
    }
}

impl History {
    pub(super) fn new(epoch: u64, retention: Retention) -> History {
        History {
            epoch,
            retention,
            values: retention.keeps_values().then(Box::default),
            ..History::default()
        }
    }

    /// The bytes that [`History::shorten`] can drop.
    pub(super) fn message_bytes(&self) -> u64 {
        self.ring.len() as u64
    }

    /// The offset before the oldest message.
    pub(super) fn offset_before_oldest(&self) -> u64 {
        self.last - self.kept as u64
    }

    /// Returns how much the history holds, or `None` if it has no messages or values.
    pub(super) fn size(&self) -> Option<HistorySize> {
        let (messages, bytes) = match &self.values {
            Some(values) => (values.len() as u64, values.bytes() as u64),
            None => (self.kept as u64, self.message_bytes()),
        };
        if messages == 0 {
            return None;
        }
        Some(HistorySize { messages, bytes, has_ended: self.has_ended })
    }

    /// Whether the history keeps more messages than these limits allow. A single message is always
    /// allowed.
    pub(super) fn exceeds(&self, Retention { messages_max, bytes_max, .. }: Retention) -> bool {
        self.kept > 1 && (self.kept > messages_max as usize || self.ring.len() > bytes_max as usize)
    }

    /// Whether the history has no messages, values or idempotency keys.
    pub(super) fn is_empty(&self) -> bool {
        self.slots.is_empty() && self.size().is_none()
    }

    /// Returns the offset of the message with this idempotency key.
    pub(super) fn offset_of_key(&self, key: u64) -> Option<u64> {
        let found =
            self.by_key.find(key, |low_bits| key_of(&self.slots, self.last, *low_bits) == key)?;
        // The table has only the low 32 bits of the offset. Its distance from `last` gives the
        // rest.
        Some(self.last - u64::from((self.last as u32).wrapping_sub(*found)))
    }

    /// Whether a body may be a repetition of the message at an offset. If that message is no longer
    /// kept, there is nothing to compare, and this returns true.
    pub(super) fn may_be_repetition(&self, offset: u64, body: &Bytes) -> bool {
        self.body(offset).is_none_or(|kept| entry::is_same_message(&kept, body))
    }

    /// The idempotency key of a message that is kept.
    pub(super) fn key(&self, offset: u64) -> u64 {
        key_of(&self.slots, self.last, offset as u32)
    }

    /// When the entry at an offset was stored. The entry must still have its slot.
    pub(super) fn stored_at(&self, offset: u64) -> u32 {
        self.slots[self.slots.len() - 1 - (self.last - offset) as usize].at
    }

    /// The stamp of a message, which names the cell that has accepted it. `None` if the message has
    /// none, or is not kept.
    pub(super) fn stamp(&self, offset: u64) -> Option<Stamp> {
        let head = self.ring.range(self.byte_range(offset)?).take(entry::STAMP_BYTES_MAX);
        entry::stamp_of(&Vec::from_iter(head.copied()))
    }

    pub(super) fn is_gap(&self, offset: u64) -> bool {
        self.byte_range(offset).is_some_and(|range| self.ring.range(range).eq(entry::GAP))
    }

    pub(super) fn has_gap_after_end(&self) -> bool {
        self.has_ended && self.is_gap(self.last)
    }

    /// The offset of the newest gap entry that does not follow the end, or 0.
    pub(super) fn last_gap(&self) -> u64 {
        let [older, newer] = self.last_gaps;
        if self.has_gap_after_end() { older } else { newer }
    }

    /// Appends a gap entry, and returns it for the standby.
    pub(super) fn push_gap(&mut self, at: u32, key: u64) -> Entry {
        let gap = Entry { key, body: Some(Bytes::from_static(entry::GAP)), ..Entry::default() };
        self.push(at, &gap);
        self.is_in_doubt = true;
        gap
    }

    /// Appends an entry, and drops old messages as the limits require. The new message is kept even
    /// if it is larger than the limit.
    ///
    /// An entry that is copied from the primary has no body if the primary has already dropped it.
    /// All earlier messages are then dropped, too.
    pub(super) fn push(&mut self, at: u32, entry: &Entry) {
        if let Some(values) = &mut self.values {
            values.set(at, self.last + 1, entry);
        }

        let key = entry.key;
        let body = if self.values.is_none() { entry.body.as_deref() } else { None };
        let Retention { messages_max, bytes_max, .. } = self.retention;
        let fits = |history: &History, body: &[u8]| {
            history.kept < messages_max as usize
                && history.ring.len() + body.len() <= bytes_max as usize
        };
        // Without a body, no earlier message may stay: the kept ones must be those of the last
        // slots.
        while self.kept > 0 && !body.is_some_and(|body| fits(self, body)) {
            self.drop_oldest();
        }

        if let Some(body) = body {
            grow(&mut self.ring, body.len());
            self.ring.extend(body);
            self.kept += 1;
        }
        grow(&mut self.slots, 1);
        self.slots.push_back(EntrySlot {
            key,
            at,
            end: self.dropped_bytes.wrapping_add(self.ring.len() as u32),
        });
        self.last += 1;

        if body == Some(entry::GAP) {
            self.last_gaps = [self.last_gaps[1], self.last];
        }
        // In a history of messages, a gap or an entry without a body stands for a missed one.
        if body.is_none_or(|body| body == entry::GAP) {
            self.dropped_at = self.dropped_at.max(at);
        }
        let slots = &self.slots;
        let last = self.last;
        self.by_key.insert_unique(key, last as u32, |low_bits| key_of(slots, last, *low_bits));
    }

    /// Adds a value from the primary whose slot has expired. The slots of all earlier changes have
    /// expired too, so this drops all slots.
    fn skip_to(&mut self, at: u32, offset: u64, entry: &Entry) {
        let Some(values) = &mut self.values else { return };
        values.set(at, offset, entry);
        self.last = offset;
        self.slots = VecDeque::new();
        self.by_key = HashTable::new();
    }

    /// Drops all messages and values, and lets an ended history continue. The idempotency keys
    /// stay.
    pub(super) fn delete(&mut self) {
        if let Some(values) = &mut self.values {
            values.clear();
        }
        while self.kept > 0 {
            self.drop_oldest();
        }
        self.ring = VecDeque::new();
        self.has_ended = false;
    }

    /// Drops old messages as long as at least `bytes` remain, and drops all that has expired. If
    /// the history was still larger than `bytes` after the first step, returns the time of the
    /// message at which that step stopped.
    pub(super) fn shorten(&mut self, now: u32, bytes: u64) -> Option<u32> {
        let mut oldest = None;
        while self.ring.len() as u64 > bytes {
            let EntrySlot { at, end, .. } = *self.oldest_kept_slot();
            let rest = self.ring.len() - end.wrapping_sub(self.dropped_bytes) as usize;
            if (rest as u64) < bytes {
                oldest = Some(at);
                break;
            }
            self.drop_oldest();
        }
        self.expire(now);
        self.ring.shrink_to_fit();
        oldest
    }

    /// Drops the messages and idempotency keys that are too old, and frees spare memory.
    pub(super) fn expire(&mut self, now: u32) {
        let age = |slot: &EntrySlot| now.saturating_sub(slot.at);
        while self.kept > 0 && age(self.oldest_kept_slot()) > self.retention.age_max_s {
            self.drop_oldest();
        }

        // Drop the expired slots that no longer have a body.
        while self.slots.len() > self.kept && u64::from(age(&self.slots[0])) > AGE_MAX.as_secs() {
            let oldest_low_bits = (self.last + 1 - self.slots.len() as u64) as u32;
            let is_oldest = |low_bits: &u32| *low_bits == oldest_low_bits;
            if let Ok(entry) = self.by_key.find_entry(self.slots[0].key, is_oldest) {
                entry.remove();
            }
            self.slots.pop_front();
        }
        if let Some(values) = &mut self.values {
            // The versions of single writers expire together with the slots.
            values.writers.forget_until(self.last - self.slots.len() as u64);
        }

        if self.ring.len() < self.ring.capacity() / 2 {
            self.ring.shrink_to_fit();
        }
        if self.slots.len() < self.slots.capacity() / 2 || self.slots.is_empty() {
            self.slots.shrink_to_fit();
            let slots = &self.slots;
            let last = self.last;
            self.by_key.shrink_to_fit(|low_bits| key_of(slots, last, *low_bits));
        }
    }

    /// Returns the body at an offset, or `None` if it is not kept.
    pub(super) fn body(&self, offset: u64) -> Option<Bytes> {
        if let Some(values) = &self.values {
            return values.at(offset).map(|value| value.body.clone());
        }

        // The body may lie in both halves of the ring.
        let Range { start, end } = self.byte_range(offset)?;
        let (front, back) = self.ring.as_slices();
        let in_front = &front[start.min(front.len())..end.min(front.len())];
        let in_back = &back[start.saturating_sub(front.len())..end.saturating_sub(front.len())];
        Some([in_front, in_back].concat().into())
    }

    /// Returns the messages after an offset: at least one, and then as many as fit into
    /// `bytes_max`.
    pub(super) fn bodies(&self, after: u64, mut bytes_max: usize) -> impl Iterator<Item = Bytes> {
        (after + 1..=self.last).map_while(move |offset| {
            let rest = bytes_max.checked_sub(self.byte_range(offset)?.len());
            let is_included = rest.is_some() || offset == after + 1;
            bytes_max = rest.unwrap_or(0);
            if is_included { self.body(offset) } else { None }
        })
    }

    /// Returns the change that takes a standby from the offset `from` to the end of these entries.
    pub(super) fn part(&self, topic: &Topic, from: u64, entries: Vec<Entry>) -> Part {
        let History { epoch, retention, has_ended, .. } = *self;
        let horizon = self.values.as_deref().map_or(0, LatestValues::horizon);
        Part {
            topic: topic.into(),
            retention,
            epoch,
            from,
            entries,
            has_ended,
            deletes: false,
            horizon,
            unused_s: 0,
            origins: self.origins.0.clone(),
            age_s: 0,
        }
    }

    /// Returns the entries after an offset for a new standby, until `bytes_left` is used up.
    pub(super) fn part_for_new_standby(
        &self,
        now: u32,
        topic: &Topic,
        after: u64,
        bytes_left: &mut usize,
    ) -> Part {
        let from = after.max(self.last - self.slots.len() as u64);
        *bytes_left = bytes_left.saturating_sub(empty_history_bytes(topic) as usize);
        // Values that are older than all slots come first.
        if after < from
            && let Some(values) = &self.values
        {
            return self.part(topic, after, copy_values(now, values, after..from, bytes_left));
        }

        let mut entries = Vec::new();
        let slots = self.slots.range(self.slots.len() - (self.last - from) as usize..);
        for (offset, EntrySlot { key, at, .. }) in (from + 1..).zip(slots) {
            let body = self.body(offset);
            *bytes_left = bytes_left
                .saturating_sub(size_of::<EntrySlot>() + body.as_ref().map_or(0, Bytes::len));
            let values = self.values.as_deref();
            entries.push(Entry {
                key: *key,
                body,
                age_s: now.saturating_sub(*at),
                offset: None,
                version: values
                    .and_then(|values| values.at(offset))
                    .map_or(0, |value| value.version),
                writer: values.and_then(|values| values.writers.at(offset)),
                ..Entry::default()
            });
            if *bytes_left == 0 {
                break;
            }
        }
        self.part(topic, from, entries)
    }

    /// Returns where the body of a message lies in the ring, or `None` if it is not kept.
    fn byte_range(&self, offset: u64) -> Option<Range<usize>> {
        let newer_count = usize::try_from(self.last.checked_sub(offset)?).ok()?;
        if newer_count >= self.kept {
            return None;
        }

        let index = self.slots.len() - 1 - newer_count;
        let end_of = |slot: &EntrySlot| slot.end.wrapping_sub(self.dropped_bytes) as usize;
        // The oldest kept message is at the start of the ring.
        let start = if newer_count + 1 == self.kept { 0 } else { end_of(&self.slots[index - 1]) };
        Some(start..end_of(&self.slots[index]))
    }

    /// Returns the slot of the oldest kept message. There must be one.
    fn oldest_kept_slot(&self) -> &EntrySlot {
        &self.slots[self.slots.len() - self.kept]
    }

    /// Drops the body of the oldest kept message. Its slot stays.
    pub(super) fn drop_oldest(&mut self) {
        let EntrySlot { at, end, .. } = *self.oldest_kept_slot();
        self.dropped_at = self.dropped_at.max(at);
        self.ring.drain(..end.wrapping_sub(self.dropped_bytes) as usize);
        self.dropped_bytes = end;
        self.kept -= 1;
    }

    /// The allocated memory, apart from that of values.
    fn allocated_bytes(&self) -> u64 {
        let slots = self.slots.capacity() * size_of::<EntrySlot>();
        let writers = self.values.as_ref().map_or(0, |values| values.writers.memory());
        (self.ring.capacity()
            + slots
            + self.by_key.allocation_size()
            + writers
            + self.origins.memory()) as u64
    }

    fn memory(&self) -> HistoryMemory {
        let values = self.values.as_deref().map_or(0, LatestValues::memory) as u64;
        HistoryMemory { all: self.allocated_bytes() + values, values }
    }

    /// Calls a function with this history, and adds the change of its memory to `growths`.
    fn measured<T>(
        &mut self,
        topic: &Topic,
        growths: &mut Vec<MemoryGrowth>,
        call: impl FnOnce(&mut History) -> T,
    ) -> T {
        let before = self.memory();
        let result = call(self);
        note_growth(growths, topic, self.memory().since(before));
        result
    }
}

/// Adds a change of memory to `growths`. It is merged with the last one if that is of the same API.
/// A store is sorted by API, so a scan adds one entry for each.
fn note_growth(growths: &mut Vec<MemoryGrowth>, topic: &Topic, memory: HistoryMemory) {
    if memory == HistoryMemory::default() {
        return;
    }
    match growths.last_mut() {
        Some(MemoryGrowth { api, memory: sum }) if *api == topic.api => {
            sum.all = sum.all.wrapping_add(memory.all);
            sum.values = sum.values.wrapping_add(memory.values);
        }
        _ => growths.push(MemoryGrowth { api: topic.api.clone(), memory }),
    }
}

/// Returns the values from the offset `offsets.start + 1` up to and including `offsets.end` as
/// entries, until `bytes_left` is used up. If no value has the offset `offsets.end`, a last entry
/// without a body takes the standby there.
fn copy_values(
    now: u32,
    values: &LatestValues,
    mut offsets: Range<u64>,
    bytes_left: &mut usize,
) -> Vec<Entry> {
    let mut entries = Vec::new();
    while !offsets.is_empty() && (*bytes_left > 0 || entries.is_empty()) {
        let value = values.first_after(offsets.start).filter(|value| value.offset <= offsets.end);
        offsets.start = value.map_or(offsets.end, |value| value.offset);
        *bytes_left = bytes_left
            .saturating_sub(size_of::<EntrySlot>() + value.map_or(0, |value| value.body.len()));
        entries.push(Entry {
            key: 0,
            body: value.map(|value| value.body.clone()),
            age_s: value.map_or(0, |value| now.saturating_sub(value.at)),
            offset: Some(offsets.start),
            version: value.map_or(0, |value| value.version),
            ..Entry::default()
        });
    }
    entries
}

/// Returns the idempotency key of the entry whose offset has these low 32 bits.
fn key_of(slots: &VecDeque<EntrySlot>, last: u64, low_bits: u32) -> u64 {
    slots[slots.len() - 1 - (last as u32).wrapping_sub(low_bits) as usize].key
}

/// Reserves space for `needed` more items. The queue grows by an eighth, because doubling would
/// waste much of the budget.
fn grow<T>(queue: &mut VecDeque<T>, needed: usize) {
    if queue.capacity() - queue.len() < needed {
        queue.reserve_exact(needed + queue.len() / 8);
    }
}

/// The memory of an empty history with this name.
pub(super) fn empty_history_bytes(Topic { api, stage, audience }: &Topic) -> u64 {
    let name_bytes = match audience {
        Audience::Group(name) | Audience::User(name) => name.len(),
        Audience::Everyone => 0,
    };
    (HISTORY_BYTES + api.len() + stage.len() + name_bytes) as u64
}

#[cfg(test)]
mod tests;
