//! Remembers the histories that publishes have bypassed, until each has a *gap*, which tells its
//! readers that messages are missing.
//!
//! A topic has a *history* (its stored messages) while the settings of any node have a *rule* for
//! it. If the last node drops the rule, the rule *lapses*, and the history is *interrupted*:
//! publishes are delivered, but not stored. If the rule comes back, a reader with an earlier
//! position must not take the history for complete. The gap is stored in the history, so it also
//! works for nodes that start later, and never saw the lapse.
//!
//! * The *primary* (the node that stores the history) adds the gap once the history has had no call
//!   for a moment, or before its first call after the rule is back. So appends that were on their
//!   way at the lapse still come before the gap.
//! * The *standby* (the node with a copy) remembers the same histories until it gets their gaps, in
//!   case it takes over.
//! * A history that keeps the latest values of keys needs no gap, because no value can be published
//!   without its rule.

use std::collections::BTreeMap;

use posthorn_types::message::topic::Topic;

use crate::histories::client::entry;
use crate::histories::partitions::calls::{add_gap, renew};
use crate::histories::partitions::histories::{History, HistoryStore};
use crate::peers::rpc::Part;

/// How long the gap waits for late calls, in seconds.
const QUIET_S: u32 = 2;
/// The most gaps that one partition (a set of histories) adds at a time. More could flood its
/// standby.
const GAPS_MAX: usize = 64;

/// The interrupted histories of a partition, each with the time of its lapse or last late call.
#[derive(Default)]
pub(super) struct Interruptions(BTreeMap<Topic, u32>);

/// The facts that are needed to add a gap, from outside the history.
pub(super) struct GapContext {
    pub(super) now: u32,
    /// A number that no node has used before, for the gap's key or the new epoch.
    pub(super) unique: u64,
    /// Whether the rule is back, so that members can read the history.
    pub(super) has_readers: bool,
}

impl Interruptions {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Marks a history as interrupted, unless it keeps values.
    pub(super) fn add(&mut self, now: u32, topic: &Topic, history: &History) {
        if history.values.is_none() {
            self.0.insert(topic.clone(), now);
        }
    }

    /// Forgets a history, and returns whether it was interrupted.
    pub(super) fn remove(&mut self, topic: &Topic) -> bool {
        self.0.remove(topic).is_some()
    }

    /// Removes and returns histories that have been quiet for long enough to get their gap.
    pub(super) fn take_due(&mut self, now: u32) -> Vec<Topic> {
        let due = self.0.extract_if(.., |_, since| now >= *since + QUIET_S);
        due.take(GAPS_MAX).map(|(topic, _)| topic).collect()
    }

    /// Forgets a history if `part`, a change from its primary, brings the gap or a new epoch. Call
    /// this at a standby, before it applies the change.
    pub(super) fn on_part(&mut self, store: &HistoryStore, part: &Part) {
        if self.is_empty() {
            return;
        }
        let topic = Topic::from(&part.topic);
        let is_replaced = store.get(&topic).is_none_or(|history| history.epoch != part.epoch);
        if is_replaced || part.entries.iter().any(entry::is_gap) {
            self.remove(&topic);
        }
    }
}

impl GapContext {
    /// Adds the gap to a history, and returns the change for the standby.
    pub(super) fn add_to(&self, topic: &Topic, history: &mut History) -> Option<Part> {
        let was_in_doubt = history.is_in_doubt;
        // An empty history gets a new *epoch*, which invalidates all earlier positions. An entry
        // would fill it, and the history of a removed stage must stay empty.
        let part = if history.size().is_some() {
            add_gap(topic, history, self.now, self.unique)
        } else {
            renew(topic, history, self.unique)
        };
        // The members of a history that is *in doubt* are made to read it. Without the rule they
        // cannot read, and would be notified that they have missed messages.
        history.is_in_doubt = was_in_doubt || self.has_readers;
        part
    }
}

#[cfg(test)]
mod tests;
