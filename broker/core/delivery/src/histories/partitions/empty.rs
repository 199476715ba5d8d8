//! Counts the memory of empty histories, and decides how long they may stay without members.
//!
//! A *history* stores the recent messages of a topic. When they have all expired, it still knows
//! its last position. That is useful: it shows a client that reconnects that it has missed nothing.
//! But there can be very many such histories.
//!
//! A periodic scan, the *review*, counts them by how long they have been unused. If memory is
//! short, the next review drops those that have been unused for the longest.

use std::collections::BTreeMap;
use std::sync::Arc;

use posthorn_types::ids::CellId;
use posthorn_types::message::topic::Topic;

use crate::histories::partitions::budgets::{HistoryBudget, HistoryBudgets};
use crate::histories::partitions::histories::empty_history_bytes;

pub(super) const MINUTE_S: u32 = 60;

/// The memory of the empty histories whose primary is this node, by API.
#[derive(Default)]
pub(super) struct EmptyHistories(BTreeMap<Arc<str>, EmptyMemory>);

/// The memory of one API's empty histories.
#[derive(Default)]
struct EmptyMemory {
    bytes: u64,
    /// The parts of `bytes`, by the whole minutes since the last use.
    by_minutes: BTreeMap<u32, u64>,
}

/// The state of one periodic scan of all histories.
pub(super) struct HistoryReview {
    /// For each API that is short of memory: how long its empty histories may be unused, in
    /// seconds.
    pub(super) unused_max_s: BTreeMap<Arc<str>, u32>,
    /// The empty histories that this scan has not dropped.
    pub(super) kept: EmptyHistories,
    /// For each other cell (a linked cluster): the number of histories with entries that it has not
    /// confirmed. This is only for metrics.
    pub(super) owed: BTreeMap<CellId, usize>,
}

impl EmptyHistories {
    /// Counts an empty history that has been unused for `unused_s` seconds.
    pub(super) fn add(&mut self, topic: &Topic, unused_s: u32) {
        let memory = self.0.entry(topic.api.clone()).or_default();
        memory.bytes += empty_history_bytes(topic);
        *memory.by_minutes.entry(unused_s / MINUTE_S).or_default() += empty_history_bytes(topic);
    }

    /// Counts a history that a reader creates. Returns false, and counts nothing, if its API has
    /// reached the limit for empty histories.
    pub(super) fn admit(&mut self, topic: &Topic, budgets: &HistoryBudgets) -> bool {
        let bytes = self.0.get(&topic.api).map_or(0, |memory| memory.bytes);
        let has_capacity = bytes < budgets.with_budget(&topic.api, HistoryBudget::empty_bytes_max);
        if has_capacity {
            let unused_s = 0;
            self.add(topic, unused_s);
        }
        has_capacity
    }

    /// Returns the state for a new scan, with the limits that follow from these counts.
    pub(super) fn begin_review(&self, budgets: &HistoryBudgets) -> HistoryReview {
        let limits = self.0.iter().filter_map(|(api, memory)| {
            Some((api.clone(), budgets.with_budget(api, |budget| memory.unused_max_s(budget))?))
        });
        HistoryReview {
            unused_max_s: limits.collect(),
            kept: EmptyHistories::default(),
            owed: BTreeMap::new(),
        }
    }
}

impl EmptyMemory {
    /// Returns for how many seconds an empty history may be unused, so that those that stay fit
    /// into the budget. `None` if all fit.
    fn unused_max_s(&self, budget: &HistoryBudget) -> Option<u32> {
        // Free the bytes that the budget is short of. Also leave half of the limit for the
        // histories that new members create.
        let affordable = self
            .bytes
            .saturating_sub(budget.unused_bytes_to_drop())
            .min(budget.empty_bytes_max() / 2);
        let mut total = 0;
        for (minutes, bytes) in &self.by_minutes {
            total += bytes;
            if total > affordable {
                return Some(minutes * MINUTE_S);
            }
        }
        None
    }
}
