//! Counts connections, bytes and other things, and rejects what exceeds a maximum.
//!
//! The caller passes the maximum, so a reload can change it while permits exist. Callers that wait
//! for a permit use Tokio's `Semaphore` instead, or a `Backlog` in `core/delivery`. The types in
//! `core/types/limits` have no single maximum: each divides a resource by its own rule.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

/// A counter that is checked against a maximum. Clones share the same count.
#[derive(Debug, Clone, Default)]
pub struct CountLimit(Arc<AtomicU64>);

/// A guard that counts one item until it is dropped.
#[derive(Debug)]
pub struct CountPermit(CountLimit);

impl CountLimit {
    /// Counts one item, and returns its permit. Returns `None` if `max` is reached. A `max` of
    /// `None` is unlimited.
    pub fn enter(&self, max: Option<u64>) -> Option<CountPermit> {
        if !self.try_add(1, max.unwrap_or(u64::MAX)) {
            return None;
        }
        Some(CountPermit(self.clone()))
    }

    /// Counts an item for which there is no maximum.
    pub fn add(&self) -> CountPermit {
        self.0.fetch_add(1, Ordering::AcqRel);
        CountPermit(self.clone())
    }

    /// Counts `amount` unless the count would exceed `max`, and returns whether it did. There is no
    /// permit, so that the caller can [subtract](Self::subtract) many amounts at once.
    #[must_use]
    pub fn try_add(&self, amount: u64, max: u64) -> bool {
        let fits = self.0.fetch_add(amount, Ordering::AcqRel) + amount <= max;
        if !fits {
            self.subtract(amount);
        }
        fits
    }

    pub fn subtract(&self, amount: u64) {
        self.0.fetch_sub(amount, Ordering::AcqRel);
    }

    pub fn count(&self) -> u64 {
        self.0.load(Ordering::Acquire)
    }

    /// Whether a permit or a clone of this limit exists.
    pub fn is_shared(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }
}

/// A separate limit for each key, so that one user of a resource cannot take it from the others.
#[derive(Debug)]
pub struct KeyedCountLimit<K>(Mutex<BTreeMap<K, CountLimit>>);

impl<K> Default for KeyedCountLimit<K> {
    fn default() -> KeyedCountLimit<K> {
        KeyedCountLimit(Mutex::default())
    }
}

impl<K: Ord> KeyedCountLimit<K> {
    /// Counts one item for `key`, and returns its permit. Returns `None` if `max` is reached for
    /// this key.
    pub fn enter(&self, key: K, max: Option<u64>) -> Option<CountPermit> {
        let mut limits = self.0.lock();
        if !limits.contains_key(&key) {
            // Before adding a key, forget those that have no permits any more.
            limits.retain(|_, limit| limit.is_shared());
        }
        limits.entry(key).or_default().enter(max)
    }
}

impl Drop for CountPermit {
    fn drop(&mut self) {
        self.0.subtract(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_count_never_exceeds_the_maximum() {
        let limit = CountLimit::default();
        let first = limit.enter(Some(2));
        let second = limit.enter(Some(2));
        assert!(first.is_some() && second.is_some());
        assert!(limit.enter(Some(2)).is_none());
        assert!(limit.enter(Some(2)).is_none(), "a rejected one does not count");
        drop(first);
        assert!(limit.enter(Some(2)).is_some());
        assert!(limit.enter(None).is_some());
    }

    #[test]
    fn an_amount_that_does_not_fit_is_not_counted() {
        let limit = CountLimit::default();
        assert_eq!(
            [6, 5, 4, 1].map(|amount| limit.try_add(amount, 10)),
            [true, false, true, false]
        );
        limit.subtract(7);
        assert_eq!(limit.count(), 3);
    }
}
