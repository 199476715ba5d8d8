//! Counts connections and other things, and enforces a maximum.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

#[derive(Debug, Clone, Default)]
pub struct CountLimit(Arc<AtomicU64>);

/// One counted item, until it is dropped.
#[derive(Debug)]
pub struct CountPermit(CountLimit);

impl CountLimit {
    /// Returns `None` if `max` is reached.
    pub fn enter(&self, max: Option<u64>) -> Option<CountPermit> {
        let permit = CountPermit(self.clone());
        let before = self.0.fetch_add(1, Ordering::AcqRel);
        // Above the maximum, dropping `permit` reverts the count.
        max.is_none_or(|max| before < max).then_some(permit)
    }

    /// Counts an item for which there is no maximum.
    pub fn add(&self) -> CountPermit {
        self.0.fetch_add(1, Ordering::AcqRel);
        CountPermit(self.clone())
    }

    /// The number of permits that exist.
    pub fn count(&self) -> u64 {
        self.0.load(Ordering::Acquire)
    }

    pub(super) fn is_shared(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }
}

/// A separate limit for each key, so that one user of a resource cannot take it from the others.
#[derive(Debug)]
pub struct Shares<K>(Mutex<BTreeMap<K, CountLimit>>);

impl<K> Default for Shares<K> {
    fn default() -> Shares<K> {
        Shares(Mutex::default())
    }
}

impl<K: Ord> Shares<K> {
    /// Returns `None` if `max` is reached for this key.
    pub fn enter(&self, key: K, max: Option<u64>) -> Option<CountPermit> {
        let mut shares = self.0.lock();
        if !shares.contains_key(&key) {
            shares.retain(|_, share| share.is_shared());
        }
        shares.entry(key).or_default().enter(max)
    }
}

impl Drop for CountPermit {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::AcqRel);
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
}
