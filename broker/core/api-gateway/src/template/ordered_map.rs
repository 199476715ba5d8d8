//! A map that keeps the order of insertion, like JSON objects and Velocity's maps.
//!
//! Invariant: `places` contains the place in `entries` of every key, and nothing else.

use std::collections::BTreeMap;

use crate::template::heap::Value;
use crate::template::tree::Text;

#[derive(Debug, Clone, Default)]
pub(super) struct OrderedMap {
    entries: BTreeMap<u64, (Text, Value)>,
    places: BTreeMap<Text, u64>,
    next: u64,
}

impl OrderedMap {
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn get(&self, key: &str) -> Option<&Value> {
        let place = self.places.get(key)?;
        self.entries.get(place).map(|(_, value)| value)
    }

    /// Replaces the value of an existing key and returns the old value, or appends a new entry.
    pub fn insert(&mut self, key: Text, value: Value) -> Option<Value> {
        if let Some(place) = self.places.get(&key) {
            let old = self.entries.insert(*place, (key, value));
            return old.map(|(_, value)| value);
        }
        self.places.insert(Text::clone(&key), self.next);
        self.entries.insert(self.next, (key, value));
        self.next += 1;
        debug_assert_eq!(self.places.len(), self.entries.len(), "two keys share a place");
        None
    }

    pub fn remove(&mut self, key: &str) -> Option<Value> {
        let place = self.places.remove(key)?;
        debug_assert!(
            self.entries.get(&place).is_some_and(|(own, _)| **own == *key),
            "a key has the place of another"
        );
        self.entries.remove(&place).map(|(_, value)| value)
    }

    pub fn clear(&mut self) {
        *self = OrderedMap::default();
    }

    pub fn iter(&self) -> impl Iterator<Item = &(Text, Value)> {
        self.entries.values()
    }
}
