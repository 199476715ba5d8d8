//! Decides which topics have a history, also while the settings of the nodes differ.
//!
//! During a rollout, one node may have a rule for a history that another lacks. A publish through
//! the second node would bypass the history, and leave a gap that no reader can detect. So nodes
//! exchange their rules, and a topic has a history if any node or cell has a rule for it. A node's
//! own rule takes precedence.
//!
//! Other nodes learn a new rule within a round trip. A new process asks them before it publishes.
//!
//! When the last node drops a rule, each node reports a [`Lapse`] to its own partitions.

mod deferred;
mod known;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use posthorn_cluster::directory::VERSION_5;
use posthorn_types::ids::{CellId, NodeRun};
use posthorn_types::message::history::{Retention, Rule};
use posthorn_types::message::topic::Topic;
use posthorn_types::sync::{Mutex, RwLock};

use crate::host::{BoxThen, Event, Host};
use crate::peers::Peers;
use crate::peers::rpc::{HistoryRule, Name, Reply, Rpc, Rules, Verdict};
use crate::rules::deferred::Deferred;
use crate::rules::known::{Foreign, KnownRules, NodeRules};
pub(crate) use crate::rules::known::{Lapse, Selector};
use crate::settings::CHANGE_TIMEOUT;

/// The rules for histories at all nodes.
pub struct HistoryRules<H: Host> {
    host: Arc<H>,
    peers: Arc<Peers<H>>,
    foreign: RwLock<Vec<Foreign>>,
    /// Spares each publish the lock of `foreign`, which is usually empty.
    has_foreign: AtomicBool,
    /// Spares each call of a history the lock of `state`, until the first rule is dropped.
    has_dropped: AtomicBool,
    deferred: Deferred,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    known: KnownRules,
    /// The number of the last announcement that each run has acknowledged.
    acknowledged: BTreeMap<NodeRun, u64>,
    /// The runs with which an exchange of rules is in flight.
    asking: BTreeSet<NodeRun>,
    on_lapse: Option<Arc<dyn Fn(Lapse) + Send + Sync>>,
}

impl<H: Host> HistoryRules<H> {
    pub(crate) fn new(host: &Arc<H>, peers: &Arc<Peers<H>>) -> Arc<Self> {
        Arc::new(HistoryRules {
            host: host.clone(),
            peers: peers.clone(),
            foreign: RwLock::default(),
            has_foreign: AtomicBool::new(false),
            has_dropped: AtomicBool::new(false),
            deferred: Deferred::default(),
            state: Mutex::default(),
        })
    }

    /// `None` if no node keeps a history for the topic.
    pub fn of(&self, topic: &Topic) -> Option<Rule> {
        // A rule may pass between the host and `foreign` meanwhile, in either direction.
        let had_foreign = self.has_foreign.load(Ordering::Acquire);
        let own = self.host.history(topic);
        if own.is_some() || !had_foreign && !self.has_foreign.load(Ordering::Acquire) {
            return own;
        }
        let foreign = self.foreign.read();
        let of_others = || Some(foreign.iter().find(|one| one.selector.matches(topic))?.rule);
        self.host.history(topic).or_else(of_others)
    }

    /// Whether another node defines a history of this stage that this node lacks.
    pub fn has_foreign_in(&self, api: &str, stage: &str) -> bool {
        let is_in = |topics: &Topic| *topics.api == *api && *topics.stage == *stage;
        self.has_foreign.load(Ordering::Acquire)
            && self.foreign.read().iter().any(|one| is_in(&one.selector.topics))
    }

    /// False for a topic that keeps values.
    pub(crate) fn keeps_messages(&self, topic: &Topic) -> bool {
        self.of(topic).is_some_and(|rule| !rule.retention.keeps_values())
    }

    /// Whether the topic's history began after every join that found no history. Such a member must
    /// get all its messages. A history whose rule was dropped and restored may be older.
    pub(crate) fn is_new_history(&self, topic: &Topic) -> bool {
        self.keeps_messages(topic) && !self.state.lock().known.was_dropped(topic)
    }

    /// Whether the topic had a rule, and has none now.
    pub(crate) fn has_lapsed(&self, topic: &Topic) -> bool {
        self.has_dropped.load(Ordering::Acquire)
            && self.of(topic).is_none()
            && self.state.lock().known.was_dropped(topic)
    }

    /// The limits of a rule that has lapsed so recently that other cells may still follow it.
    pub(crate) fn just_lapsed(&self, topic: &Topic) -> Option<Retention> {
        self.state.lock().known.just_dropped(self.host.now(), topic)
    }

    /// The listener gets each lapse in a later turn, even if its rules are back by then.
    pub(crate) fn listen(&self, on_lapse: impl Fn(Lapse) + Send + Sync + 'static) {
        self.state.lock().on_lapse = Some(Arc::new(on_lapse));
    }

    /// Takes all rules of [`Host::history`], at the start and for each change. The name of a group or a user is a pattern.
    ///
    /// `serve` makes the host answer with them. Both happen in one step, so a rule that other nodes keep is in force throughout.
    ///
    /// A stage that `is_unserved` rejects publishes, so its rules lapse only if it is served without them.
    pub fn set_own(
        self: &Arc<Self>,
        rules: impl Iterator<Item = (Topic, Rule)>,
        is_unserved: impl Fn(&Topic) -> bool,
        serve: impl FnOnce(),
    ) {
        let all = rules.map(|(topics, Rule { retention, replay })| HistoryRule {
            topics: (&topics).into(),
            retention,
            replay,
        });
        let runs = self.peers.other_runs();
        let mut state = self.state.lock();
        state.known.forget_stopped_nodes(|run| runs.contains(run));
        if !state.known.has_settings() {
            self.deferred.hold();
        }
        state.known.configured = all.collect();
        state.known.suspend(is_unserved);
        state.known.renew_announcement();
        self.replace_foreign(state.known.collect_foreign(self.host.now()), serve);
        self.report_lapses(&mut state);
        drop(state);
        self.review();
    }

    /// Forgets the rules of other cells for stages that no longer span them. Call this before [`HistoryRules::set_own`].
    pub fn retain_of_cells(&self, spans: impl Fn(&Topic) -> bool) {
        for rules in self.state.lock().known.of_cells.values_mut() {
            rules.retain(|rule| spans(&(&rule.topics).into()));
        }
    }

    pub(crate) fn set_of_cell(self: &Arc<Self>, key: (CellId, Arc<str>), rules: Vec<HistoryRule>) {
        let mut state = self.state.lock();
        let has_changed = state.known.of_cells.remove(&key).unwrap_or_default() != rules;
        if !rules.is_empty() {
            state.known.of_cells.insert(key, rules);
        }
        if has_changed && state.known.has_settings() {
            state.known.renew_announcement();
            drop(state);
            self.review();
        }
    }

    /// The rules in this node's settings, without those that it has learned.
    pub(crate) fn configured(&self, is_wanted: impl Fn(&Topic) -> bool) -> Vec<HistoryRule> {
        let state = self.state.lock();
        state
            .known
            .configured
            .iter()
            .filter(|rule| is_wanted(&(&rule.topics).into()))
            .cloned()
            .collect()
    }

    /// The patterns of the histories that keep messages, including those that this node has learned.
    pub(crate) fn kept(&self, is_wanted: impl Fn(&Topic) -> bool) -> Vec<Name> {
        self.state.lock().known.kept().filter(|topics| is_wanted(topics)).map(Name::from).collect()
    }

    /// Whether a publish must go through [`HistoryRules::defer`].
    pub(crate) fn are_unknown(&self) -> bool {
        self.deferred.is_holding() && self.host.lease_status().run.is_some()
    }

    /// Continues once the other runs have answered or failed to, in the order of the calls.
    pub(crate) fn defer(self: &Arc<Self>, then: BoxThen<()>) {
        let is_first = self.deferred.push(then);
        if is_first {
            self.review();
        }
    }

    /// Exchanges rules with the runs that lack this node's, and forgets those of nodes that are long gone.
    pub(crate) fn review(self: &Arc<Self>) {
        let has_run = self.host.lease_status().run.is_some();
        let may_ask = has_run && self.host.directory(|all| all.version() >= VERSION_5);
        let runs = self.peers.other_runs();
        let now = self.host.now();
        let mut state = self.state.lock();
        let State { known, acknowledged, asking, .. } = &mut *state;
        acknowledged.retain(|run, _| runs.contains(run));
        known.expire(now, |run| runs.contains(run));
        if may_ask && known.has_settings() {
            for run in runs {
                let is_up_to_date = acknowledged.get(&run) == Some(&known.announced.number);
                if !is_up_to_date && asking.insert(run) {
                    self.ask(run, known.announced.clone());
                }
            }
        }
        self.update_foreign(&mut state);
        let is_due = state.asking.is_empty() && (has_run || !self.deferred.is_empty());
        drop(state);
        if is_due {
            self.deferred.release();
        }
    }

    /// Takes the rules of another run, and answers with this node's.
    pub(crate) fn on_rules(&self, from: NodeRun, rules: Rules) -> Reply {
        let mut state = self.state.lock();
        self.store(&mut state, from, rules);
        Reply { rules: Some(state.known.announced.clone()), ..Reply::from(Verdict::Done) }
    }

    fn ask(self: &Arc<Self>, run: NodeRun, own: Rules) {
        let this = self.clone();
        let number = own.number;
        self.peers.call_unless_silent(run, 0, Rpc::Rules(own), CHANGE_TIMEOUT, move |reply| {
            let mut state = this.state.lock();
            state.asking.remove(&run);
            if let Some(rules) = reply.ok().and_then(|reply| reply.rules) {
                state.acknowledged.insert(run, number);
                this.store(&mut state, run, rules);
            }
            let is_last = state.asking.is_empty();
            let has_changed = state.known.announced.number != number;
            drop(state);
            if is_last {
                this.deferred.release();
            }
            if has_changed {
                this.review();
            }
        });
    }

    fn store(&self, state: &mut State, run: NodeRun, rules: Rules) {
        let new = NodeRules { run, rules, seen_at: self.host.now() };
        if state.known.store(new, || self.host.directory(|all| all.is_over(run))) {
            self.update_foreign(state);
        }
    }

    fn update_foreign(&self, state: &mut State) {
        let lacking = state.known.collect_foreign(self.host.now());
        if *self.foreign.read() != lacking {
            self.replace_foreign(lacking, || ());
        }
        self.report_lapses(state);
    }

    fn report_lapses(&self, state: &mut State) {
        for lapse in state.known.lapses.drain(..) {
            self.has_dropped.store(true, Ordering::Release);
            if let Some(on_lapse) = state.on_lapse.clone() {
                self.host.after(Duration::ZERO, move || on_lapse(lapse));
            }
        }
    }

    fn replace_foreign(&self, lacking: Vec<Foreign>, serve: impl FnOnce()) {
        let mut foreign = self.foreign.write();
        self.has_foreign.store(true, Ordering::SeqCst);
        serve();
        self.has_foreign.store(!lacking.is_empty(), Ordering::Release);
        if *foreign != lacking {
            self.host.on_event(Event::ForeignRules(lacking.len()));
            *foreign = lacking;
        }
    }
}
