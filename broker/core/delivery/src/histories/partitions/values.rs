//! The state of a *history* that keeps the latest value of each key, instead of all messages of its
//! topic.
//!
//! Each change sets or removes a value, and has an *offset*: its number in the history. A reader
//! asks for the changes after the last offset that it has seen, so removals must be kept too. But
//! they cannot be kept forever. Only the removals after an offset called the *horizon* are kept. A
//! reader from before the horizon may have missed a removal, so it must read all values again.
//!
//! A change may have a version, so that a late change cannot overwrite a newer one. A *shared
//! version* orders the changes of all callers. A key keeps it for as long as its value or its
//! removal is kept. The field `writers` has the versions that order only the changes of a single
//! caller, a *writer*.

use std::collections::BTreeMap;
use std::mem;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use bytes::Bytes;
use posthorn_types::message::history::{Retention, ValueKey};

use crate::histories::client::entry;
use crate::histories::partitions::writers::WriterVersions;
use crate::peers::rpc::Entry;

/// The memory of a value in the maps, without its key and body.
const VALUE_BYTES: usize = 200;
/// About the size of the envelope in which a client gets a value. It counts towards a page.
const ENVELOPE_BYTES: usize = 100;
/// The most keys that one read looks at.
const VISITS_MAX: usize = 16 * 1024;
/// The most removals that are kept, unless the limit for keys is lower.
const REMOVALS_MAX: u32 = 10_000;

/// The values of one history.
#[derive(Default)]
pub(super) struct LatestValues {
    /// The last change of each key, which may be a removal.
    by_key: BTreeMap<Arc<str>, StoredValue>,
    /// The keys that have a value, by the offset of that change.
    current: BTreeMap<u64, Arc<str>>,
    /// The keys that are removed, by the offset of the removal.
    removed: BTreeMap<u64, Arc<str>>,
    horizon: u64,
    /// The total size of the bodies of `current`.
    bytes: usize,
    /// An estimate of the memory of all values and removals.
    memory: usize,
    pub(super) writers: WriterVersions,
}

/// The last change of one key: its value, or its removal.
pub(super) struct StoredValue {
    pub(super) offset: u64,
    /// When the change was stored, in seconds.
    pub(super) at: u32,
    pub(super) body: Bytes,
    /// The shared version, or 0.
    pub(super) version: u64,
    is_removed: bool,
}

/// How many more values and bytes fit into a page.
#[derive(Clone, Copy)]
pub(super) struct PageCapacity {
    pub(super) values: usize,
    pub(super) bytes: usize,
}

impl LatestValues {
    pub(super) fn len(&self) -> usize {
        self.current.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn memory(&self) -> usize {
        self.memory
    }

    pub(super) fn horizon(&self) -> u64 {
        self.horizon
    }

    /// The size of a key's value. `None` if it has none.
    pub(super) fn bytes_of(&self, key: &str) -> Option<usize> {
        self.by_key.get(key).filter(|value| !value.is_removed).map(|value| value.body.len())
    }

    /// The shared version of a key, or 0.
    pub(super) fn version_of(&self, key: &str) -> u64 {
        self.by_key.get(key).map_or(0, |value| value.version)
    }

    /// Whether a change is too late, because the key has already had its version or a later one. A
    /// change with the version 0 has none, and is never too late.
    pub(super) fn is_outdated(&self, key: &str, change: &Entry) -> bool {
        match change.writer {
            Some(version) => self.writers.is_outdated(version),
            None => change.version != 0 && change.version <= self.version_of(key),
        }
    }

    /// Whether the limits allow a value of this size for a key. A value that does not grow always
    /// fits, also after the limits were lowered.
    pub(super) fn has_capacity(&self, retention: Retention, key: &str, bytes: usize) -> bool {
        let fits = |before: usize| self.bytes + bytes - before <= retention.bytes_max as usize;
        match self.bytes_of(key) {
            Some(before) => bytes <= before || fits(before),
            None => self.len() < retention.keys_max as usize && fits(0),
        }
    }

    /// Stores a change with this offset, which was made at the time `at`.
    ///
    /// The change has no body if it is copied from another node, and its value was replaced there.
    /// Then only its writer's version is stored.
    pub(super) fn set(&mut self, at: u32, offset: u64, change: &Entry) {
        if let Some(version) = change.writer {
            self.writers.set(offset, version);
        }
        let Some(body) = change.body.as_deref().map(Bytes::copy_from_slice) else { return };
        // The body begins with the key, and says whether it is removed. A body without a key is not
        // a value.
        let (Some(ValueKey { name, is_removed, .. }), _) = entry::value_key_and_is_last(&body)
        else {
            return;
        };

        self.forget(&name);
        self.memory += VALUE_BYTES + name.len() + body.len();
        self.bytes += if is_removed { 0 } else { body.len() };
        self.by_offset(is_removed).insert(offset, name.clone());
        self.by_key
            .insert(name, StoredValue { offset, at, body, version: change.version, is_removed });
    }

    /// Drops all values and removals. The writers' versions stay, because their late attempts must
    /// not bring a value back.
    pub(super) fn clear(&mut self) {
        *self = LatestValues { writers: mem::take(&mut self.writers), ..LatestValues::default() };
    }

    /// Forgets the oldest removals beyond their limit.
    pub(super) fn limit_removals(&mut self, retention: Retention) {
        let excess =
            self.removed.len().saturating_sub(REMOVALS_MAX.min(retention.keys_max) as usize);
        let last_to_forget = self.removed.keys().take(excess).copied().max();
        self.advance_horizon(last_to_forget.unwrap_or(0));
    }

    /// Moves the horizon forward to this offset, and forgets the removals up to it.
    pub(super) fn advance_horizon(&mut self, horizon: u64) {
        self.horizon = self.horizon.max(horizon);
        while let Some((_, key)) = self.removed.range(..=self.horizon).next() {
            self.forget(&key.clone());
        }
    }

    /// Returns the change at an offset, or `None` if it was replaced.
    pub(super) fn at(&self, offset: u64) -> Option<&StoredValue> {
        self.first_after(offset.checked_sub(1)?).filter(|value| value.offset == offset)
    }

    /// The oldest value or removal after an offset.
    pub(super) fn first_after(&self, offset: u64) -> Option<&StoredValue> {
        let firsts = [&self.current, &self.removed].map(|keys| keys.range(offset + 1..).next());
        let (_, key) = firsts.into_iter().flatten().min()?;
        self.by_key.get(key)
    }

    /// The keys whose values are too old.
    pub(super) fn expired(&self, now: u32, age_max_s: u32) -> impl Iterator<Item = &Arc<str>> {
        self.current
            .values()
            .take_while(move |key| now.saturating_sub(self.by_key[*key].at) > age_max_s)
    }

    /// Returns a page of the changes after the offset `since`, or else of all values. They are in
    /// the order of their keys, and begin after the key `after`. Also returns the key after which
    /// the next page begins, if there is one.
    pub(super) fn page(
        &self,
        since: Option<u64>,
        after: Option<&str>,
        mut capacity: PageCapacity,
    ) -> (Vec<&StoredValue>, Option<String>) {
        if after.is_none()
            && let Some(since) = since
            && let Some(changes) = self.few_changes(since, capacity)
        {
            return (changes, None);
        }

        let mut page = Vec::new();
        let mut last_visited = after;
        let rest = self.by_key.range::<str, _>((after.map_or(Unbounded, Excluded), Unbounded));
        for (visits, (key, value)) in rest.enumerate() {
            let is_wanted = match since {
                Some(since) => value.offset > since,
                None => !value.is_removed,
            };
            let is_full = if visits == VISITS_MAX {
                true
            } else if is_wanted {
                let fits = capacity.take(value);
                // The first value of a page is included even if it is too large.
                !fits && !page.is_empty()
            } else {
                false
            };
            if is_full {
                return (page, last_visited.map(str::to_owned));
            }
            if is_wanted {
                page.push(value);
            }
            last_visited = Some(key);
        }
        (page, None)
    }

    /// Returns all changes after `since` in the order of their keys, or `None` if they do not fit
    /// into one page. So the read of a reader that is nearly up to date need not visit all keys.
    fn few_changes(&self, since: u64, mut capacity: PageCapacity) -> Option<Vec<&StoredValue>> {
        let changed = self.current.range(since + 1..).chain(self.removed.range(since + 1..));
        let changed = changed.map(|(_, key)| {
            let value = &self.by_key[key];
            if capacity.take(value) { Some((key, value)) } else { None }
        });
        Some(changed.collect::<Option<BTreeMap<_, _>>>()?.into_values().collect())
    }

    /// Drops the value or the removal of a key.
    fn forget(&mut self, key: &str) {
        let Some(StoredValue { offset, body, is_removed, .. }) = self.by_key.remove(key) else {
            return;
        };
        self.memory -= VALUE_BYTES + key.len() + body.len();
        self.bytes -= if is_removed { 0 } else { body.len() };
        self.by_offset(is_removed).remove(&offset);
    }

    fn by_offset(&mut self, is_removed: bool) -> &mut BTreeMap<u64, Arc<str>> {
        if is_removed { &mut self.removed } else { &mut self.current }
    }
}

impl PageCapacity {
    /// Subtracts a value, and returns whether it has fitted.
    fn take(&mut self, value: &StoredValue) -> bool {
        let bytes = ENVELOPE_BYTES + value.body.len();
        let fits = self.values > 0 && bytes <= self.bytes;
        self.values = self.values.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(bytes);
        fits
    }
}
