//! Checks that a publish counts as `accepted` exactly the clients that got it.
//!
//! A failure hides some of the truth, and then only bounds hold:
//!
//! * A client that left, or lost its node or its link, may have missed the last messages in its queue.
//! * A node that ends may have delivered a message without answering the publisher.
//!
//! The bounds follow from the order of events, and never from how long something took.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use crate::history::Reached;
use crate::oracle::scenario::{Connection, Scenario};
use crate::oracle::{Promise, Violation};

/// The number of publishes for which the history allows only one value of `accepted`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExactCounts {
    pub all: usize,
    /// Those between the first and the last Close frame of a drain.
    pub in_drains: usize,
}

/// A publish with a response, and the values of `accepted` that fit what the clients observed.
struct Count {
    sender: u64,
    sequence: u64,
    begun_at: u64,
    ended_at: u64,
    reached: Reached,
    min: u64,
    max: u64,
}

pub(super) fn check(scenario: &Scenario, violations: &mut Vec<Violation>) {
    for Count { sender, sequence, reached, min, max, .. } in counts(scenario) {
        if !(min..=max).contains(&reached.accepted) {
            violations.push(Violation {
                promise: Promise::TruthInCounts,
                connection: format!("publish ({sender}, {sequence})"),
                what: format!("{reached:?}, but clients observed {min}..={max}"),
            });
        }
    }
}

pub(super) fn exact(scenario: &Scenario, since: u64) -> ExactCounts {
    let mut counts = counts(scenario);
    counts.retain(|count| count.begun_at >= since && count.min == count.max);
    let drains = drains(scenario);
    let is_in_drain = |count: &&Count| {
        let overlaps = |drain: &RangeInclusive<u64>| {
            count.begun_at <= *drain.end() && *drain.start() <= count.ended_at
        };
        drains.values().any(overlaps)
    };
    ExactCounts { all: counts.len(), in_drains: counts.iter().filter(is_in_drain).count() }
}

fn counts(scenario: &Scenario) -> Vec<Count> {
    let answered = scenario.published.iter().filter_map(|publish| {
        Some(Count {
            sender: publish.post.sender,
            sequence: publish.post.sequence,
            begun_at: publish.post.begun_at,
            ended_at: publish.post.ended?.0,
            reached: publish.reached?,
            min: 0,
            max: 0,
        })
    });
    let mut counts: Vec<_> = answered.collect();
    let places: BTreeMap<_, _> =
        counts.iter().map(|count| (count.sender, count.sequence)).zip(0..).collect();
    let alive_at = alive_at(scenario);
    for connection in scenario.connections.values() {
        let received = connection.received.iter().filter_map(|message| places.get(message));
        let received: BTreeSet<usize> = received.copied().collect();
        let alive_at = connection.owner().and_then(|run| alive_at.get(run)).copied();
        for place in &received {
            let count = &mut counts[*place];
            let has_answered = count.reached.unknown_nodes == 0 && alive_at > Some(count.ended_at);
            count.min += u64::from(has_answered);
            count.max += 1;
        }
        allow_for_lost_queue(connection, &received, &mut counts);
    }
    counts
}

/// By run: a time at which it had not ended, because it accepted a post that began then.
fn alive_at(scenario: &Scenario) -> BTreeMap<&str, u64> {
    let mut runs = BTreeMap::new();
    for connection in scenario.connections.values() {
        if let Some(run) = connection.owner() {
            let latest = runs.entry(run).or_default();
            *latest = connection.accepting_at.max(*latest);
        }
    }
    runs
}

/// Raises the maximum of each publish that may be in the connection's queue, or was lost with it.
fn allow_for_lost_queue(connection: &Connection, received: &BTreeSet<usize>, counts: &mut [Count]) {
    // The reply to `$connect` adds it to the group.
    let Some(connect) = connection.connect().filter(|_| !connection.was_closed_in_order()) else {
        return;
    };
    // A publish arrives before those that begin after its end.
    let from = received.iter().map(|place| counts[*place].begun_at).fold(connect.at, u64::max);
    let until = connection.over_at().unwrap_or(u64::MAX);
    for (place, count) in counts.iter_mut().enumerate() {
        if from <= count.ended_at && count.begun_at <= until && !received.contains(&place) {
            count.max += 1;
        }
    }
}

/// By run: the time in which it closed connections in order.
fn drains(scenario: &Scenario) -> BTreeMap<&str, RangeInclusive<u64>> {
    let mut drains = BTreeMap::new();
    for connection in scenario.connections.values().filter(|one| one.was_closed_in_order()) {
        if let (Some(run), Some(at)) = (connection.owner(), connection.close_frame_at()) {
            let drain = drains.entry(run).or_insert(at..=at);
            *drain = at.min(*drain.start())..=at.max(*drain.end());
        }
    }
    drains
}
