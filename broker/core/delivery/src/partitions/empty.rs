//! Counts the memory of empty histories, and decides how long they may stay without members.
//!
//! An empty history knows only how far it has come. That tells a client that was away that it has missed nothing. If memory is
//! short, those that have been unused for the longest go first.

use std::collections::BTreeMap;
use std::sync::Arc;

use posthorn_types::ids::CellId;
use posthorn_types::message::topic::Topic;

use crate::partitions::budgets::{Budget, Budgets};
use crate::partitions::histories::overhead;

pub(super) const MINUTE_S: u32 = 60;

/// The empty histories whose primary is here, by API.
#[derive(Default)]
pub(super) struct EmptyHistories(BTreeMap<Arc<str>, OfApi>);

#[derive(Default)]
struct OfApi {
    bytes: u64,
    /// The same, by the whole minutes since the last use.
    by_minutes: BTreeMap<u32, u64>,
}

/// The state of one scan of all histories.
pub(super) struct Review {
    /// For each API that is short of memory: how long its empty histories may be unused, in seconds.
    pub(super) unused_max_s: BTreeMap<Arc<str>, u32>,
    pub(super) kept: EmptyHistories,
    /// The number of histories that owe entries to each other cell.
    pub(super) owed: BTreeMap<CellId, usize>,
}

impl EmptyHistories {
    pub(super) fn add(&mut self, topic: &Topic, unused_s: u32) {
        let of_api = self.0.entry(topic.api.clone()).or_default();
        of_api.bytes += overhead(topic);
        *of_api.by_minutes.entry(unused_s / MINUTE_S).or_default() += overhead(topic);
    }

    /// Counts a history that a reader creates. False if its API has no room.
    pub(super) fn admit(&mut self, topic: &Topic, budgets: &Budgets) -> bool {
        let bytes = self.0.get(&topic.api).map_or(0, |of_api| of_api.bytes);
        let has_room = bytes < budgets.of(&topic.api, Budget::empty_bytes_max);
        if has_room {
            self.add(topic, 0);
        }
        has_room
    }

    pub(super) fn begin_review(&self, budgets: &Budgets) -> Review {
        let limits = self.0.iter().filter_map(|(api, of_api)| {
            Some((api.clone(), budgets.of(api, |budget| of_api.unused_max_s(budget))?))
        });
        Review {
            unused_max_s: limits.collect(),
            kept: EmptyHistories::default(),
            owed: BTreeMap::new(),
        }
    }
}

impl OfApi {
    /// `None` if all have room. They leave half of their limit for new members.
    fn unused_max_s(&self, budget: &Budget) -> Option<u32> {
        let room = self.bytes.saturating_sub(budget.shortage()).min(budget.empty_bytes_max() / 2);
        let mut bytes = 0;
        self.by_minutes.iter().find_map(|(minutes, of_minute)| {
            bytes += of_minute;
            (bytes > room).then_some(minutes * MINUTE_S)
        })
    }
}
