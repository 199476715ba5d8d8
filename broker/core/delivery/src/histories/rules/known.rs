//! The history rules that a node knows, by their source: its settings, other nodes, and other
//! *cells* (linked clusters).
//!
//! A *rule* gives a *history* (stored messages) to the topics that match its pattern. A pattern is
//! written as a `Topic` whose group or user name may have wildcards. A rule is *in force* while any
//! source has it, and *lapses* when the last source drops it. Each node *announces* its own rules
//! and those of other cells to the other nodes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_types::ids::{CellId, NodeId, NodeRun};
use posthorn_types::message::history::{HistoryRule, Retention};
use posthorn_types::message::pattern::Pattern;
use posthorn_types::message::topic::{Audience, Topic};

use crate::peers::rpc::{self, Rules};

/// The rules of a stopped node stay in force this long, or until this node reloads. So a restart of
/// the only node with a rule leaves no gap in a history.
const STOPPED_NODE_GRACE: Duration = Duration::from_secs(60);
/// How long after a lapse the messages of other cells are still accepted for the history. These
/// cells learn of the lapse only from their next probe of this cell, and keep sending until then.
const LATE_MESSAGES_GRACE: Duration = Duration::from_secs(5);
/// The most dropped rules that are remembered.
const DROPPED_MAX: usize = 1000;

/// The rules of all sources, and those that have gone out of force.
#[derive(Default)]
pub(super) struct KnownRules {
    /// The rules in this node's settings.
    pub(super) configured: Vec<rpc::HistoryRule>,
    /// The rules of other cells, by cell and API.
    pub(super) of_cells: BTreeMap<(CellId, Arc<str>), Vec<rpc::HistoryRule>>,
    /// The rules that this node sends to the others. `number` counts the announcements, and is 0
    /// until the node has its settings.
    pub(super) announced: Rules,
    /// The last announcement of each other node.
    of_nodes: BTreeMap<NodeId, NodeRules>,
    /// The patterns of the rules of all sources, plus those in `suspended`.
    in_force: BTreeMap<Topic, Retention>,
    /// The patterns of the stages (instances of an API) that this node cannot serve. Such a stage
    /// rejects all publishes, so none can bypass a history. Its rules therefore stay in force, even
    /// if no source has them.
    suspended: BTreeMap<Topic, Retention>,
    /// The rules that have lapsed, the oldest first. A rule stays here even if it comes back into
    /// force.
    dropped: VecDeque<DroppedRule>,
    /// The lapses that have not been reported yet.
    pub(super) lapses: Vec<Lapse>,
}

/// Rules of one API that have gone out of force together. Publishes now bypass their histories.
pub(crate) struct Lapse {
    pub(crate) api: Arc<str>,
    dropped: Vec<TopicSelector>,
    /// The API's rules that stayed in force, or took their place.
    kept: Vec<TopicSelector>,
}

/// A rule that has gone out of force.
struct DroppedRule {
    selector: TopicSelector,
    retention: Retention,
    at: Instant,
}

/// The rules that another node has announced.
pub(super) struct NodeRules {
    pub(super) run: NodeRun,
    pub(super) rules: Rules,
    /// The last time at which the cluster's directory listed the [`NodeRun`].
    pub(super) seen_at: Instant,
}

/// A rule that is in force, but not in this node's settings.
#[derive(PartialEq)]
pub(super) struct ForeignRule {
    pub(super) selector: TopicSelector,
    pub(super) rule: HistoryRule,
}

/// The topics to which a rule applies.
#[derive(Clone, PartialEq)]
pub(crate) struct TopicSelector {
    /// The pattern as it is written: a `Topic` whose group or user name may have wildcards.
    pub(super) topics: Topic,
    /// That name, parsed.
    pattern: Pattern,
}

impl KnownRules {
    pub(super) fn has_settings(&self) -> bool {
        self.announced.number > 0
    }

    /// Rebuilds `announced` with the next number. Call this after a change of `configured` or
    /// `of_cells`.
    pub(super) fn renew_announcement(&mut self) {
        let mut patterns = BTreeSet::new();
        let mut distinct = Vec::new();
        for rule in self.configured.iter().chain(self.of_cells.values().flatten()) {
            // The first rule with each pattern applies.
            let is_first = patterns.insert(Topic::from(&rule.topics));
            if is_first {
                distinct.push(rule.clone());
            }
        }
        self.announced = Rules { number: self.announced.number + 1, all: distinct };
    }

    /// Stores another node's rules, unless they are outdated. Returns whether it did. `is_run_over`
    /// tells whether `new.run` has ended.
    pub(super) fn store(&mut self, new: NodeRules, is_run_over: impl FnOnce() -> bool) -> bool {
        let is_outdated = match self.of_nodes.get(&new.run.node) {
            Some(known) if known.run == new.run => known.rules.number >= new.rules.number,
            // The rules come from another run of that node, which may be an earlier one.
            Some(_) => is_run_over(),
            None => false,
        };
        if !is_outdated {
            self.of_nodes.insert(new.run.node, new);
        }
        !is_outdated
    }

    pub(super) fn forget_stopped_nodes(&mut self, is_running: impl Fn(&NodeRun) -> bool) {
        self.of_nodes.retain(|_, node| is_running(&node.run));
    }

    /// Forgets the rules of the nodes whose grace period has ended.
    pub(super) fn expire(&mut self, now: Instant, is_running: impl Fn(&NodeRun) -> bool) {
        for node in self.of_nodes.values_mut().filter(|node| is_running(&node.run)) {
            node.seen_at = now;
        }
        self.of_nodes.retain(|_, node| now < node.seen_at + STOPPED_NODE_GRACE);
    }

    /// Keeps the current rules of unserved stages in force, whatever their sources say.
    pub(super) fn suspend(&mut self, is_unserved: impl Fn(&Topic) -> bool) {
        self.suspended.clone_from(&self.in_force);
        self.suspended.retain(|topics, _| is_unserved(topics));
    }

    /// The patterns in force whose histories store messages, and not the latest value of each key.
    /// Suspended patterns are left out.
    pub(super) fn message_history_patterns(&self) -> impl Iterator<Item = &Topic> {
        let for_messages = self.in_force.iter().filter(|(_, retention)| !retention.keeps_values());
        for_messages.map(|(topics, _)| topics).filter(|topics| !self.suspended.contains_key(topics))
    }

    /// Whether a rule for this topic has gone out of force at some time.
    pub(super) fn was_dropped(&self, topic: &Topic) -> bool {
        self.dropped.iter().any(|dropped| dropped.selector.matches(topic))
    }

    /// Returns the retention of a rule for this topic that has lapsed within `LATE_MESSAGES_GRACE`.
    pub(super) fn just_dropped(&self, now: Instant, topic: &Topic) -> Option<Retention> {
        let mut recent =
            self.dropped.iter().rev().take_while(|dropped| now < dropped.at + LATE_MESSAGES_GRACE);
        Some(recent.find(|dropped| dropped.selector.matches(topic))?.retention)
    }

    /// Recomputes the rules in force, and returns those that are not in this node's settings.
    /// Records the rules that have gone since the last call as lapses.
    pub(super) fn recompute_in_force(&mut self, now: Instant) -> Vec<ForeignRule> {
        let mut patterns: BTreeMap<_, _> = self
            .configured
            .iter()
            .map(|rule| (Topic::from(&rule.topics), rule.retention))
            .collect();

        let mut foreign = Vec::new();
        let sources = self.of_nodes.values().map(|node| &node.rules).chain([&self.announced]);
        // Usually all nodes have the same settings, which add nothing.
        for source in sources.filter(|source| source.all != self.configured) {
            for rule in &source.all {
                let is_new = patterns.insert(Topic::from(&rule.topics), rule.retention).is_none();
                if is_new {
                    foreign.extend(ForeignRule::from_rule(rule));
                }
            }
        }
        patterns.extend(self.suspended.clone());

        self.record_lapses(now, &patterns);
        self.in_force = patterns;
        foreign
    }

    /// Records each rule of `self.in_force` that is missing from `new_in_force` as lapsed.
    fn record_lapses(&mut self, now: Instant, new_in_force: &BTreeMap<Topic, Retention>) {
        let gone = self.in_force.keys().filter(|topics| !new_in_force.contains_key(topics));
        let gone: Vec<_> = gone.cloned().filter_map(TopicSelector::parse).collect();
        let by_api = gone.chunk_by(|first, second| first.topics.api == second.topics.api);
        self.lapses.extend(by_api.map(|dropped| Lapse::new(dropped, new_in_force)));

        for selector in gone {
            let retention = self.in_force[&selector.topics];
            self.dropped.push_back(DroppedRule { selector, retention, at: now });
        }
        let excess = self.dropped.len().saturating_sub(DROPPED_MAX);
        self.dropped.drain(..excess);
    }
}

impl Lapse {
    /// `dropped` must have at least one rule, and only rules of one API.
    fn new(dropped: &[TopicSelector], in_force: &BTreeMap<Topic, Retention>) -> Lapse {
        let api = dropped[0].topics.api.clone();
        let kept = in_force.keys().filter(|topics| topics.api == api).cloned();
        Lapse {
            dropped: dropped.to_vec(),
            kept: kept.filter_map(TopicSelector::parse).collect(),
            api,
        }
    }

    /// Whether the topic has lost its last rule.
    pub(crate) fn affects(&self, topic: &Topic) -> bool {
        let matches = |selector: &TopicSelector| selector.matches(topic);
        self.dropped.iter().any(matches) && !self.kept.iter().any(matches)
    }
}

impl ForeignRule {
    fn from_rule(
        &rpc::HistoryRule { ref topics, retention, replay }: &rpc::HistoryRule,
    ) -> Option<ForeignRule> {
        Some(ForeignRule {
            selector: TopicSelector::parse(topics.into())?,
            rule: HistoryRule { retention, replay },
        })
    }
}

impl TopicSelector {
    /// Parses the name of a topic's group or user as a pattern. `None` if it has no such name, or
    /// that is not a valid pattern.
    pub(crate) fn parse(topics: Topic) -> Option<TopicSelector> {
        let (Audience::Group(text) | Audience::User(text)) = &topics.audience else { return None };
        Some(TopicSelector { pattern: text.parse().ok()?, topics })
    }

    pub(crate) fn matches(&self, Topic { api, stage, audience }: &Topic) -> bool {
        let name = match (&self.topics.audience, audience) {
            (Audience::Group(_), Audience::Group(name))
            | (Audience::User(_), Audience::User(name)) => name,
            _ => return false,
        };
        self.topics.api == *api && self.topics.stage == *stage && self.pattern.matches(name)
    }
}
