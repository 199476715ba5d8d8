//! Decides which topics have a *history* (stored messages that clients can read later), also while
//! the settings of the nodes differ.
//!
//! A *rule* in the settings gives a history to the topics that match its pattern. During a rollout,
//! one node may have a rule that another lacks. A publish through the second node would bypass the
//! history, and leave a gap that no reader can detect.
//!
//! So nodes exchange their rules, and a topic has a history if any node or *cell* (linked cluster)
//! has a rule for it. A node's own rule takes precedence. A rule that is in force, but not in this
//! node's settings, is *foreign*. Other nodes learn a new rule within a round trip. A new process
//! asks them for their rules before it publishes. Nodes are identified by their [`NodeRun`].
//!
//! When the last node drops a rule, the rule *lapses*. Each node then reports a `Lapse` to the
//! component that stores its histories.

mod deferred;
mod known;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use posthorn_types::ids::{CellId, NodeRun};
use posthorn_types::message::history::{HistoryRule, Retention};
use posthorn_types::message::topic::Topic;
use posthorn_types::sync::{Mutex, RwLock};

use crate::histories::rules::deferred::DeferredPublishes;
use crate::histories::rules::known::{ForeignRule, KnownRules, NodeRules};
pub(crate) use crate::histories::rules::known::{Lapse, TopicSelector};
use crate::host::{BoxThen, DeliveryEvent, Host};
use crate::peers::rpc::{self, Name, Reply, Rpc, Rules, Verdict};
use crate::peers::{DEFAULT_LANE, Peers};
use crate::settings::CHANGE_TIMEOUT;

/// The rules for histories at all nodes.
pub struct HistoryRules<H: Host> {
    host: Arc<H>,
    peers: Arc<Peers<H>>,
    /// The rules that are in force, but not in this node's settings.
    foreign: RwLock<Vec<ForeignRule>>,
    /// Whether `foreign` may have rules. It usually has none, and each publish then avoids its
    /// lock.
    has_foreign: AtomicBool,
    /// Whether any rule has lapsed. Until then, `has_lapsed` avoids the lock of `state`.
    has_any_lapsed: AtomicBool,
    /// The publishes that wait until this process knows the rules of the other nodes.
    deferred: DeferredPublishes,
    state: Mutex<RulesState>,
}

/// The known rules, and the progress of their exchange with the other runs.
#[derive(Default)]
struct RulesState {
    known: KnownRules,
    /// For each run: the number of the last version of this node's rules that it has acknowledged.
    acknowledged: BTreeMap<NodeRun, u64>,
    /// The runs with which an exchange of rules is in flight.
    exchanging: BTreeSet<NodeRun>,
    on_lapse: Option<Arc<dyn Fn(Lapse) + Send + Sync>>,
}

impl<H: Host> HistoryRules<H> {
    pub(crate) fn new(host: &Arc<H>, peers: &Arc<Peers<H>>) -> Arc<Self> {
        Arc::new(HistoryRules {
            host: host.clone(),
            peers: peers.clone(),
            foreign: RwLock::default(),
            has_foreign: AtomicBool::new(false),
            has_any_lapsed: AtomicBool::new(false),
            deferred: DeferredPublishes::default(),
            state: Mutex::default(),
        })
    }

    /// Returns the rule for a topic's history, or `None` if no node keeps one.
    pub fn rule_for(&self, topic: &Topic) -> Option<HistoryRule> {
        // `host.history` has the rules of this node's settings. During a reload, a rule may move
        // between these and `foreign`, in either direction. So check the flag both before and after
        // the lookup.
        let had_foreign = self.has_foreign.load(Ordering::Acquire);
        let local_rule = self.host.history(topic);
        let may_have_foreign = || had_foreign || self.has_foreign.load(Ordering::Acquire);
        if local_rule.is_some() || !may_have_foreign() {
            return local_rule;
        }

        // Ask the host again under the lock, which `replace_foreign` holds while a rule moves.
        let foreign_rules = self.foreign.read();
        if let Some(rule) = self.host.history(topic) {
            return Some(rule);
        }
        foreign_rules
            .iter()
            .find(|foreign| foreign.selector.matches(topic))
            .map(|foreign| foreign.rule)
    }

    /// Whether another node defines a history of this stage that this node lacks.
    pub fn has_foreign_in(&self, api: &str, stage: &str) -> bool {
        let is_in = |topics: &Topic| *topics.api == *api && *topics.stage == *stage;
        self.has_foreign.load(Ordering::Acquire)
            && self.foreign.read().iter().any(|foreign| is_in(&foreign.selector.topics))
    }

    /// Whether the topic has a history of messages. The other kind of history stores values.
    pub(crate) fn keeps_messages(&self, topic: &Topic) -> bool {
        self.rule_for(topic).is_some_and(|rule| !rule.retention.keeps_values())
    }

    /// Whether the topic has a history of messages whose rule has never lapsed.
    ///
    /// If a member has joined the topic without finding a history, such a history is certain to be
    /// newer than the join. So the member must get all of its messages. If the rule has lapsed and
    /// was restored, the history may be older than the join.
    pub(crate) fn is_new_history(&self, topic: &Topic) -> bool {
        self.keeps_messages(topic) && !self.state.lock().known.was_dropped(topic)
    }

    /// Whether the topic had a rule, and has none now.
    pub(crate) fn has_lapsed(&self, topic: &Topic) -> bool {
        self.has_any_lapsed.load(Ordering::Acquire)
            && self.rule_for(topic).is_none()
            && self.state.lock().known.was_dropped(topic)
    }

    /// Returns the limits of the topic's rule, if that has lapsed so recently that other cells may
    /// still follow it.
    pub(crate) fn just_lapsed(&self, topic: &Topic) -> Option<Retention> {
        self.state.lock().known.just_dropped(self.host.now(), topic)
    }

    /// Sets the listener for lapses. It is called later, without a lock, and even if the lapsed
    /// rules are back by then.
    pub(crate) fn listen(&self, on_lapse: impl Fn(Lapse) + Send + Sync + 'static) {
        self.state.lock().on_lapse = Some(Arc::new(on_lapse));
    }

    /// Sets the rules of this node's settings, which are all those of [`Host::history`]. Call this
    /// at the start and for each change. In the topic of a rule, the name of a group or a user is a
    /// pattern.
    ///
    /// `switch_host_rules` must make the host return the new rules. It is called under the lock
    /// that also updates the foreign rules. So a rule that this node drops, but other nodes keep,
    /// is in force throughout.
    ///
    /// `is_unserved` says whether this node cannot serve a topic's *stage* (an instance of an API).
    /// Such a stage rejects publishes, so none can bypass a history. Its rules lapse only if it is
    /// later served without them.
    pub fn set_local(
        self: &Arc<Self>,
        rules: impl Iterator<Item = (Topic, HistoryRule)>,
        is_unserved: impl Fn(&Topic) -> bool,
        switch_host_rules: impl FnOnce(),
    ) {
        let configured = rules.map(|(topics, HistoryRule { retention, replay })| {
            rpc::HistoryRule { topics: (&topics).into(), retention, replay }
        });
        let runs = self.peers.other_runs();

        let mut state = self.state.lock();
        state.known.forget_stopped_nodes(|run| runs.contains(run));
        if !state.known.has_settings() {
            // These are the first settings of this process. Defer publishes until it has asked the
            // other nodes for their rules.
            self.deferred.hold();
        }
        state.known.configured = configured.collect();
        state.known.suspend(is_unserved);
        state.known.renew_announcement();
        self.replace_foreign(state.known.recompute_in_force(self.host.now()), switch_host_rules);
        self.report_lapses(&mut state);
        drop(state);

        self.review();
    }

    /// Forgets the rules of other cells for the stages that this cell no longer shares with them,
    /// for which `spans` is false. Call this before [`HistoryRules::set_local`].
    pub fn retain_cell_rules(&self, spans: impl Fn(&Topic) -> bool) {
        for rules in self.state.lock().known.of_cells.values_mut() {
            rules.retain(|rule| spans(&(&rule.topics).into()));
        }
    }

    /// Sets the rules that another cell has for one API. If they have changed, this node announces
    /// them to the other nodes.
    pub(crate) fn set_cell_rules(
        self: &Arc<Self>,
        key: (CellId, Arc<str>),
        rules: Vec<rpc::HistoryRule>,
    ) {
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
    pub(crate) fn configured(&self, is_wanted: impl Fn(&Topic) -> bool) -> Vec<rpc::HistoryRule> {
        let state = self.state.lock();
        state
            .known
            .configured
            .iter()
            .filter(|rule| is_wanted(&(&rule.topics).into()))
            .cloned()
            .collect()
    }

    /// The patterns of the histories that keep messages, including those that this node has
    /// learned.
    pub(crate) fn message_history_patterns(&self, is_wanted: impl Fn(&Topic) -> bool) -> Vec<Name> {
        self.state
            .lock()
            .known
            .message_history_patterns()
            .filter(|topics| is_wanted(topics))
            .map(Name::from)
            .collect()
    }

    /// Whether this process has yet to learn the rules of the other nodes. A publish must then go
    /// through [`HistoryRules::defer`]. This is false for a node without a run, which cannot ask.
    pub(crate) fn are_others_unknown(&self) -> bool {
        self.deferred.is_holding() && self.host.lease_status().run.is_some()
    }

    /// Continues once the other runs have sent their rules, or have failed to. Callers continue in
    /// the order of their calls.
    pub(crate) fn defer(self: &Arc<Self>, then: BoxThen<()>) {
        let is_first = self.deferred.push(then);
        if is_first {
            self.review();
        }
    }

    /// Exchanges rules with the runs that lack this node's rules, and forgets the rules of nodes
    /// that are long gone. Lets the deferred publishes continue if no exchange is in flight.
    pub(crate) fn review(self: &Arc<Self>) {
        let has_run = self.host.lease_status().run.is_some();
        let runs = self.peers.other_runs();
        let now = self.host.now();

        let mut state = self.state.lock();
        let RulesState { known, acknowledged, exchanging: asking, .. } = &mut *state;
        acknowledged.retain(|run, _| runs.contains(run));
        known.expire(now, |run| runs.contains(run));

        if has_run && known.has_settings() {
            for run in runs {
                let is_up_to_date = acknowledged.get(&run) == Some(&known.announced.number);
                if !is_up_to_date && !asking.contains(&run) {
                    asking.insert(run);
                    self.exchange_with(run, known.announced.clone());
                }
            }
        }

        self.update_foreign(&mut state);
        // A node without a run has asked nobody yet. So it continues to defer publishes, unless
        // some are already waiting.
        let may_release = state.exchanging.is_empty() && (has_run || !self.deferred.is_empty());
        drop(state);
        if may_release {
            self.deferred.release();
        }
    }

    /// Stores the rules of another run, and responds with this node's.
    pub(crate) fn on_rules(&self, from: NodeRun, rules: Rules) -> Reply {
        let mut state = self.state.lock();
        self.store_announced(&mut state, from, rules);
        Reply { rules: Some(state.known.announced.clone()), ..Reply::from(Verdict::Done) }
    }

    /// Sends this node's rules to a run, and stores those in its response.
    fn exchange_with(self: &Arc<Self>, run: NodeRun, announced: Rules) {
        let this = self.clone();
        let number = announced.number;
        self.peers.call_unless_silent(
            run,
            DEFAULT_LANE,
            Rpc::Rules(announced),
            CHANGE_TIMEOUT,
            move |reply| {
                let mut state = this.state.lock();
                state.exchanging.remove(&run);
                if let Some(rules) = reply.ok().and_then(|reply| reply.rules) {
                    state.acknowledged.insert(run, number);
                    this.store_announced(&mut state, run, rules);
                }
                let is_last = state.exchanging.is_empty();
                let has_changed = state.known.announced.number != number;
                drop(state);

                if is_last {
                    this.deferred.release();
                }
                if has_changed {
                    // This node's rules have changed during the exchange, so send them again.
                    this.review();
                }
            },
        );
    }

    /// Stores the rules that a run has announced, unless they are outdated.
    fn store_announced(&self, state: &mut RulesState, run: NodeRun, rules: Rules) {
        let new = NodeRules { run, rules, seen_at: self.host.now() };
        let is_stored =
            state.known.store(new, || self.host.directory(|directory| directory.is_over(run)));
        if is_stored {
            self.update_foreign(state);
        }
    }

    /// Recomputes the foreign rules, and reports the rules that have lapsed.
    fn update_foreign(&self, state: &mut RulesState) {
        let new_foreign = state.known.recompute_in_force(self.host.now());
        if *self.foreign.read() != new_foreign {
            self.replace_foreign(new_foreign, || ());
        }
        self.report_lapses(state);
    }

    fn report_lapses(&self, state: &mut RulesState) {
        for lapse in state.known.lapses.drain(..) {
            self.has_any_lapsed.store(true, Ordering::Release);
            if let Some(on_lapse) = state.on_lapse.clone() {
                self.host.after(Duration::ZERO, move || on_lapse(lapse));
            }
        }
    }

    /// Replaces the foreign rules, and calls `switch_host_rules` under the same lock.
    fn replace_foreign(&self, new_foreign: Vec<ForeignRule>, switch_host_rules: impl FnOnce()) {
        let mut foreign = self.foreign.write();
        // While the host's rules change, make `rule_for` take the lock.
        self.has_foreign.store(true, Ordering::SeqCst);
        switch_host_rules();
        self.has_foreign.store(!new_foreign.is_empty(), Ordering::Release);
        if *foreign != new_foreign {
            self.host.on_event(DeliveryEvent::ForeignRules(new_foreign.len()));
            *foreign = new_foreign;
        }
    }
}
