//! Sends a request to all *members* of a *topic*: the connections of a group, a user or a whole
//! stage (one instance of an API, such as `chat/prod`). The request is either a *publish*, which
//! carries a message, or a command that counts, lists or changes the members.
//!
//! The members are spread over many nodes. The cluster's replicated *directory* lists each
//! [`NodeRun`] that has members of a topic. But this node's *replica* of the directory may be
//! behind, and waiting for it would delay every request. So a request is sent in two steps:
//!
//! 1. It goes at once to the runs that the replica lists, once to each.
//! 2. It stays pending until the replica is *synchronized*, which means that the replica has
//!    everything that was committed before the request. It then goes to the runs that have appeared
//!    meanwhile. So it reaches every connection that joined before the request.
//!
//! A publish need not wait in step 2 while this node has a *publisher lease*: a promise of all
//! other runs to tell it directly of their new topics (see `interest::publisher_leases`).
//!
//! A member may move while a request is in flight: its *standby* (the node that keeps a *copy* of
//! the connection) may take over from its *owner*. A publish also reaches the copies, and has a
//! number, so that the member receives it once, whichever node has the member then. A node without
//! a run cannot number a publish, and rejects it.
//!
//! Other requests act only at a member's owner. They take up to three steps, so that a member that
//! moves is not missed:
//!
//! 1. The request goes to all nodes with members.
//! 2. The standbys are asked again, for the members that they have taken over meanwhile.
//! 3. The request is repeated for the members that a node has lost meanwhile, or for all members if
//!    a run has ended.
//!
//! If a topic has a *history* (stored messages that clients can read later), a publish is appended
//! to the history instead. The module `admission` decides when a publish may begin.
//!
//! Invariants:
//!
//! * Requests from this node for one topic arrive at each node in the order of the calls, without
//!   gaps. A node that appears while requests wait for the synchronization gets all of these
//!   requests, in order.
//! * A node is *paused* while it cannot renew its *lease* with the cluster's leader. The lease
//!   guarantees that the leader has not *evicted* (ended) the node's run. A paused node still
//!   delivers what others publish. Otherwise its clients would have missed messages when it
//!   continues.
//! * If a client publishes during a pause of its node, the publish waits instead of failing at
//!   once, because the client may never learn of a failure.
//!
//! Checked by the simulation, for example in `assert_owners_responded`.

mod census;
mod completion;
mod evicted;
mod lost_responses;
mod member_command;
pub(crate) mod missed_owners;
mod page_window;
pub(crate) mod receiver;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use posthorn_types::ids::{NodeId, NodeRun};
use posthorn_types::message::command::AudienceRequest;
use posthorn_types::message::history::HistoryError;
use posthorn_types::message::outcome::{DeliverError, PostError, Reached};
use posthorn_types::message::post::Stamping;
use posthorn_types::message::publication::PublicationId;
use posthorn_types::message::topic::TopicId;
use posthorn_types::queues::outbox::Progress;
use posthorn_types::sync::{LockRank, Mutex, Ranked};

use crate::groups::interest::Interest;
use crate::groups::publish::completion::Completion;
use crate::groups::publish::lost_responses::LostResponses;
use crate::groups::publish::receiver::{BroadcastReceiver, has_ended, run_for};
use crate::histories::client::HistoryClient;
use crate::host::{BoxThen, Host, Synchronized, Then};
use crate::peers::Peers;
use crate::peers::monitor::ExpectedResponse;
use crate::peers::request::{Broadcast, BroadcastOutcome, PeerRequest, PeerResponse};
use crate::resuming::standby::fail_over::{FailOver, PendingPublish, may_fail_over};
use crate::settings::RETRY_PAUSE;
use crate::tally::{TakeOnce, Tally};

/// The most requests that may wait for the synchronization. Further ones are rejected as busy,
/// except those of clients, which have their own limits.
const WAITING_MAX: usize = 16 * 1024;
/// How long a request waits for a complete synchronization. A replica that takes longer may have a
/// slow disk. The request then goes to all runs, whether or not they have members.
const CATCH_UP_MAX: Duration = Duration::from_millis(250);
/// How long a node that serves without a quorum waits for the response of another node.
const NO_QUORUM_RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause before the next synchronization, while publishes of clients wait for a quorum.
const QUORUM_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Sends this node's requests for topics.
pub struct Publisher<H: Host> {
    host: Arc<H>,
    peers: Arc<Peers<H>>,
    interest: Arc<Interest<H>>,
    history: Arc<HistoryClient<H>>,
    fail_over: Arc<FailOver<H>>,
    receiver: Arc<BroadcastReceiver<H>>,
    pub(crate) lost_responses: Arc<LostResponses<H>>,
    /// The topics with pending requests. A request is numbered and sent under the lock of its
    /// topic.
    topics: Mutex<BTreeMap<TopicId, Arc<TopicState>>>,
    /// The number of requests that wait for the synchronization.
    waiting: AtomicUsize,
    /// The number of the latest request. Requests are numbered from 1, across all topics.
    last_number: AtomicU64,
    /// The nodes that did not respond to a publish while the cluster had no quorum. Further
    /// publishes without a quorum do not wait for them.
    silent: Mutex<BTreeSet<NodeId>>,
}

type TopicState = Ranked<Mutex<PendingBroadcasts>>;

/// The requests for a topic that wait for the synchronization.
struct PendingBroadcasts {
    /// The runs that have got all of `requests`.
    runs: BTreeSet<NodeRun>,
    requests: VecDeque<SentBroadcast>,
    /// Whether this has been removed from `Publisher::topics`. A sender must then look the topic up
    /// again.
    is_removed: bool,
}

/// A request that has gone to the known runs of its topic, and may have to go to more.
struct SentBroadcast {
    broadcast: Broadcast,
    deadline: Instant,
    /// If a client publishes the request: the run that has this client.
    client_run: Option<NodeRun>,
    /// Adds up the responses, and continues with the total once all its shares have finished. This
    /// share stays open until the replica is synchronized, so the caller never gets the outcome
    /// while the topic is locked.
    tally: Tally<BroadcastOutcome>,
    /// The request's number in `OpenBarriers`. With it, `standby::flush` can wait until the request
    /// has gone to all runs.
    barrier: u64,
}

impl<H: Host> Publisher<H> {
    pub(crate) fn new(
        host: &Arc<H>,
        peers: &Arc<Peers<H>>,
        interest: &Arc<Interest<H>>,
        history: &Arc<HistoryClient<H>>,
        fail_over: &Arc<FailOver<H>>,
        receiver: &Arc<BroadcastReceiver<H>>,
    ) -> Arc<Self> {
        Arc::new(Publisher {
            host: host.clone(),
            peers: peers.clone(),
            interest: interest.clone(),
            history: history.clone(),
            fail_over: fail_over.clone(),
            receiver: receiver.clone(),
            lost_responses: LostResponses::new(host),
            topics: Mutex::default(),
            waiting: AtomicUsize::new(0),
            last_number: AtomicU64::new(0),
            silent: Mutex::default(),
        })
    }

    /// Sends a request to all connections of its topic. If a client publishes it, `client_run` is
    /// the run that has this client.
    pub fn send(
        self: &Arc<Self>,
        request: AudienceRequest,
        deadline: Instant,
        client_run: Option<NodeRun>,
        then: BoxThen<BroadcastOutcome>,
    ) {
        self.send_and_settle(request, deadline, client_run, then, |_| ());
    }

    /// Like `send`, but also calls `on_settled` with the final total of all nodes' responses to a
    /// publish. `then` may be called before that, if the sender has limited its wait.
    pub fn send_and_settle(
        self: &Arc<Self>,
        request: AudienceRequest,
        deadline: Instant,
        client_run: Option<NodeRun>,
        then: impl Then<BroadcastOutcome>,
        on_settled: impl FnOnce(&BroadcastOutcome) + Send + 'static,
    ) {
        let rules = &self.history.rules;
        if !request.is_publish() || !rules.are_others_unknown() {
            self.send_by_rule(request, deadline, client_run, then, on_settled);
            return;
        }

        // This node has yet to learn the other nodes' rules, which say which topics have a history.
        // One of them may cover this topic, so the publish waits for them.
        let this = self.clone();
        let send = move |()| this.send_by_rule(request, deadline, client_run, then, on_settled);
        rules.defer(Box::new(send));
    }

    /// Appends a publish to the history of its topic if a rule says so, and broadcasts any other
    /// request.
    fn send_by_rule(
        self: &Arc<Self>,
        request: AudienceRequest,
        deadline: Instant,
        client_run: Option<NodeRun>,
        then: impl Then<BroadcastOutcome>,
        on_settled: impl FnOnce(&BroadcastOutcome) + Send + 'static,
    ) {
        let Some(post) = request.command.post() else {
            self.broadcast_until_complete(Completion::new(request), deadline, Box::new(then));
            return;
        };

        let mut rule = self.history.rules.rule_for(&request.topic);
        // A transient message bypasses the history.
        if post.body.is_transient() {
            rule = None;
        }
        // A message with a key sets the latest value of that key, which only a history that keeps
        // values can store.
        if post.body.key().is_some() && !rule.is_some_and(|rule| rule.retention.keeps_values()) {
            let total = Err(DeliverError::History(HistoryError::NoValues));
            on_settled(&total);
            then(total);
            return;
        }

        let progress = post.progress;
        let then = move |total: BroadcastOutcome| {
            then(total.map(|reached| count_standbys(reached, progress)));
        };
        // Two kinds of message need a history: one that ends the history, and one whose publisher
        // waits until a client has acknowledged it.
        let needs_history = post.is_last || post.is_awaited;
        // A *stamp* is a position in a history, given by the *cell* (linked cluster) that accepted
        // the message. So a stamped message belongs to a history, even if this node knows no rule
        // for it.
        let is_stamped = matches!(post.stamping.as_deref(), Some(Stamping::Given(_)));
        let is_broadcast = rule.is_none() && !needs_history && !is_stamped;
        if is_broadcast && let Some(wait_max) = post.wait_max {
            let tally_for = |id| self.tally_with_timeout(wait_max, id, then, on_settled);
            self.broadcast_into(request, deadline, client_run, tally_for);
            return;
        }

        let then = |total| {
            on_settled(&total);
            then(total);
        };
        match rule {
            Some(rule) => {
                self.history.append(&request, rule.retention, deadline, client_run, Box::new(then));
            }
            None if needs_history => then(Err(DeliverError::History(HistoryError::NotKept))),
            None if is_stamped => {
                self.history.append_without_rule(request, self.host.now(), deadline, then);
            }
            None => self.broadcast(request, deadline, client_run, then),
        }
    }

    /// Returns a tally that calls `then` after `wait_max` at the latest. The nodes that have not
    /// responded by then count as unknown. `on_settled` always gets the final total.
    fn tally_with_timeout(
        &self,
        wait_max: Duration,
        id: Option<PublicationId>,
        then: impl Then<BroadcastOutcome>,
        on_settled: impl FnOnce(&BroadcastOutcome) + Send + 'static,
    ) -> Tally<BroadcastOutcome> {
        let then = TakeOnce::new(then);
        let then_on_timeout = then.share();
        let host = self.host.clone();
        let tally = Tally::new(Ok(Reached::default()), move |total| {
            let total = evicted::check_publisher(&*host, id, total);
            on_settled(&total);
            if let Some(then) = then.take() {
                then(total);
            }
        });

        let preview = tally.preview();
        self.host.after(wait_max, move || {
            if let Some((total, pending)) = preview()
                && let Some(then) = then_on_timeout.take()
            {
                let total = total.map(|sum| Reached {
                    nodes_unknown: sum.nodes_unknown + pending as u32,
                    ..sum
                });
                then(total);
            }
        });
        tally
    }

    /// Applies a request other than a publish, also to members that move meanwhile.
    ///
    /// A *round* is one attempt. It first goes to all nodes with members. It then goes again to the
    /// standbys: the nodes that have responded that they have copies. `completion` decides whether
    /// another round follows.
    fn broadcast_until_complete(
        self: &Arc<Self>,
        completion: Completion,
        deadline: Instant,
        then: BoxThen<BroadcastOutcome>,
    ) {
        let this = self.clone();
        let request = completion.request().clone();
        let sending_run = self.host.lease_status().may_act();
        let on_round = move |total: BroadcastOutcome| {
            let total = evicted::check_lease(&*this.host, sending_run, total);
            this.finish_or_repeat(completion, total, deadline, then);
        };

        let this = self.clone();
        let repeated = request.clone();
        let on_owners_responded =
            move |total| this.ask_standbys(&repeated, total, deadline, on_round);
        self.broadcast(request, deadline, None, Box::new(on_owners_responded));
    }

    /// Repeats a request at each standby that has reported copies in `total`, and continues with
    /// the sum of all responses.
    fn ask_standbys(
        self: &Arc<Self>,
        request: &AudienceRequest,
        mut total: BroadcastOutcome,
        deadline: Instant,
        then: impl Then<BroadcastOutcome>,
    ) {
        let standbys = match &mut total {
            Ok(reached) => mem::take(&mut reached.standbys),
            Err(_) => Vec::new(),
        };
        let tally = Tally::new(total, then);
        for (run, takeovers) in standbys {
            let request = AudienceRequest { taken_over_after: Some(takeovers), ..request.clone() };
            self.ask_again(run, request, deadline, tally.split());
        }
        tally.finish();
    }

    /// Continues with the outcome of a request after one of its rounds, or schedules the next
    /// round.
    fn finish_or_repeat(
        self: Arc<Self>,
        mut completion: Completion,
        round: BroadcastOutcome,
        deadline: Instant,
        then: BoxThen<BroadcastOutcome>,
    ) {
        let outcome = match round {
            Ok(reached) => completion.on_round(reached).map(Ok),
            Err(error) => Some(Err(error)),
        };
        match outcome {
            Some(total) => then(total),
            // Another round is needed, but there is no time left for it.
            None if self.host.now() + RETRY_PAUSE >= deadline => then(Err(DeliverError::Unknown)),
            None => self.host.clone().after(RETRY_PAUSE, move || {
                self.broadcast_until_complete(completion, deadline, then);
            }),
        }
    }

    /// Applies a request to the members that the standby `run` has taken over meanwhile.
    ///
    /// If that run has ended, its connections may continue elsewhere, so the round is incomplete.
    fn ask_again(
        self: &Arc<Self>,
        run: NodeRun,
        request: AudienceRequest,
        deadline: Instant,
        outer_tally: Tally<BroadcastOutcome>,
    ) {
        let this = self.clone();
        let tally =
            Tally::new(Ok(Reached::default()), move |response: BroadcastOutcome| match response {
                Ok(reached) if this.peers.is_current(run) => add_reached(outer_tally, reached),
                Ok(reached) => {
                    let round = Reached { is_incomplete: true, nodes_unknown: 0, ..reached };
                    add_reached(outer_tally, round);
                }
                Err(_) => add_reached(outer_tally, Reached::unknown_node()),
            });
        let broadcast = Broadcast { request, publication: None, encoded: OnceLock::new() };
        // This request never waits for a synchronization, so its `barrier` is not used.
        let sent = SentBroadcast { broadcast, deadline, client_run: None, tally, barrier: 0 };
        self.send_to(run, &sent);
        sent.tally.finish();
    }

    /// Sends a request once to each node with members.
    pub(crate) fn broadcast(
        self: &Arc<Self>,
        request: AudienceRequest,
        deadline: Instant,
        client_run: Option<NodeRun>,
        then: impl Then<BroadcastOutcome>,
    ) {
        let this = self.clone();
        let published_topic = if request.is_publish() { Some(request.topic.clone()) } else { None };
        let may_be_missed = evicted::may_be_missed(&request);
        self.broadcast_into(request, deadline, client_run, |id| {
            Tally::new(Ok(Reached::default()), move |total| {
                let (Some(topic), Some(id)) = (published_topic, id) else {
                    // The request was rejected, or is not a publish. The checks below do not apply.
                    then(total);
                    return;
                };
                // If this node's run has ended meanwhile, a member that moved may have missed the
                // message. The total is then marked as uncertain.
                let missable_id = if may_be_missed { Some(id) } else { None };
                let total = evicted::check_publisher(&*this.host, missable_id, total);
                missed_owners::notify_owners(&this, deadline, &topic, id, total, then);
            })
        });
    }

    /// Numbers a request, sends it to the known runs of its topic, and keeps it until the replica
    /// is synchronized.
    ///
    /// `tally_for` creates the tally for the responses. It gets the request's ID, or `None` if the
    /// request is rejected.
    fn broadcast_into(
        self: &Arc<Self>,
        request: AudienceRequest,
        deadline: Instant,
        client_run: Option<NodeRun>,
        tally_for: impl FnOnce(Option<PublicationId>) -> Tally<BroadcastOutcome>,
    ) {
        let lease = self.host.lease_status();
        // The run that numbers the request: the client's, or the current one, or the one that has
        // just deregistered.
        let Some(publisher) = client_run.or(lease.may_act()).or(lease.left) else {
            tally_for(None).add(|total| *total = Err(DeliverError::NO_QUORUM));
            return;
        };
        if self.waiting.fetch_add(1, Ordering::AcqRel) >= WAITING_MAX && client_run.is_none() {
            self.waiting.fetch_sub(1, Ordering::AcqRel);
            tally_for(None).add(|total| *total = Err(DeliverError::BUSY));
            return;
        }

        let topic = request.topic.id();
        let post = request.command.post();
        let key = post.and_then(|post| post.idempotency_key).map(|key| key.for_topic(topic.0));
        let barrier = self.interest.barriers.begin();
        loop {
            let (topic_state, is_new) = self.pending_for(topic);
            let mut pending = topic_state.lock();
            if pending.is_removed {
                // Another thread has removed the entry since the lookup.
                continue;
            }

            // Numbers of a topic grow in the order in which its requests are sent.
            let number = self.last_number.fetch_add(1, Ordering::Relaxed) + 1;
            let publication = Some(PublicationId { publisher, topic, number, key });
            let broadcast = Broadcast { request, publication, encoded: OnceLock::new() };
            let tally = tally_for(publication);
            let sent = SentBroadcast { broadcast, deadline, client_run, tally, barrier };
            for run in &pending.runs {
                self.send_to(*run, &sent);
            }
            pending.requests.push_back(sent);
            drop(pending);

            // Only the creator of the entry starts the synchronizations. They repeat until no
            // request is pending, so they also cover those that are added later.
            if is_new {
                self.synchronize_until_done(topic, topic_state);
            }
            return;
        }
    }

    /// Returns the pending requests of a topic, and whether this call has created that entry.
    fn pending_for(&self, topic: TopicId) -> (Arc<TopicState>, bool) {
        let mut topics = self.topics.lock();
        if let Some(pending) = topics.get(&topic) {
            return (pending.clone(), false);
        }
        let runs = self.interest.runs_with(topic);
        let requests = VecDeque::new();
        let pending = Mutex::new(PendingBroadcasts { runs, requests, is_removed: false });
        let pending = Arc::new(Ranked::new(LockRank::TopicRequests, pending));
        topics.insert(topic, pending.clone());
        (pending, true)
    }

    /// Synchronizes the replica, again and again, until no request for the topic is pending. Then
    /// removes the topic's entry.
    fn synchronize_until_done(self: &Arc<Self>, topic: TopicId, topic_state: Arc<TopicState>) {
        // Publishes need no synchronization while this node has a publisher lease, so this loop
        // finishes them at once. It ends with the number of requests that a synchronization must
        // cover.
        let covered = loop {
            let mut pending = topic_state.lock();
            let covered = pending.requests.len();
            if covered == 0 {
                pending.is_removed = true;
                self.topics.lock().remove(&topic);
                return;
            }

            let are_publishes =
                pending.requests.iter().all(|sent| sent.broadcast.request.is_publish());
            drop(pending);
            if !are_publishes
                || !self.host.lease_status().is_held
                || !self.interest.leases.count_publishes_and_check(covered)
            {
                break covered;
            }
            self.on_synchronized(topic, &topic_state, covered, Synchronized::Everything);
        };

        let this = self.clone();
        let then = move |synchronized| {
            if this.on_synchronized(topic, &topic_state, covered, synchronized) {
                this.synchronize_until_done(topic, topic_state);
            } else {
                this.host.clone().after(QUORUM_RETRY_INTERVAL, move || {
                    this.synchronize_until_done(topic, topic_state);
                });
            }
        };
        // A paused node has no contact with a leader, so it does not try to synchronize.
        if self.host.lease_status().is_paused() {
            self.host.after(Duration::ZERO, || then(Synchronized::Nothing));
        } else {
            self.host.synchronize(Some(CATCH_UP_MAX), then);
        }
    }

    /// Sends all pending requests to the runs that the replica has learned of. Then stops tracking
    /// the first `covered` ones, which were sent before the synchronization began.
    ///
    /// Returns false if some of the `covered` requests remain, because they are publishes of
    /// clients that wait for a quorum.
    fn on_synchronized(
        self: &Arc<Self>,
        topic: TopicId,
        topic_state: &TopicState,
        covered: usize,
        synchronized: Synchronized,
    ) -> bool {
        let runs = match synchronized {
            Synchronized::Everything => self.interest.runs_with(topic),
            // The replica is too slow to show who has members, so send to all runs.
            Synchronized::Runs => self.peers.current_runs(),
            Synchronized::Nothing => BTreeSet::new(),
        };
        let lease = self.host.lease_status();
        let now = self.host.now();
        // A node that serves without a quorum lets a publish succeed without a synchronization.
        // That does not apply if the node holds its lease and only its replica is behind: the
        // cluster then has a quorum, so the usual guarantees must hold.
        let may_lack_quorum = || !lease.is_held || !self.host.is_behind(self.peers.node());
        let may_finish = |sent: &SentBroadcast| {
            synchronized != Synchronized::Nothing
                || lease.serves_without_quorum
                    && may_lack_quorum()
                    && sent.broadcast.request.is_publish()
        };
        let keeps_waiting = |sent: &SentBroadcast| {
            let is_of_local_client = sent.client_run.is_some_and(|run| lease.run == Some(run));
            !may_finish(sent) && is_of_local_client && now < sent.deadline
        };

        let mut pending = topic_state.lock();
        // Forget runs that have ended. A busy topic would otherwise send to them forever.
        pending.runs.retain(|run| runs.contains(run) || self.peers.is_current(*run));
        let new_runs: Vec<_> = runs.difference(&pending.runs).copied().collect();
        for run in new_runs {
            for sent in &pending.requests {
                self.send_to(run, sent);
            }
            pending.runs.insert(run);
        }

        let (waiting, ended): (Vec<_>, _) =
            pending.requests.drain(..covered).partition(keeps_waiting);
        for sent in waiting.into_iter().rev() {
            pending.requests.push_front(sent);
        }
        drop(pending);

        let have_all_ended = ended.len() == covered;
        for sent in ended {
            self.interest.barriers.end(sent.barrier);
            self.waiting.fetch_sub(1, Ordering::AcqRel);
            if may_finish(&sent) {
                sent.tally.finish();
            } else {
                sent.tally.add(|total| *total = Err(DeliverError::NO_QUORUM));
            }
        }
        have_all_ended
    }

    /// Sends a request to one run, which may be this node's, and adds the response to the request's
    /// tally.
    fn send_to(self: &Arc<Self>, run: NodeRun, sent: &SentBroadcast) {
        let broadcast = &sent.broadcast;
        let tally = sent.tally.split();
        let lease = self.host.lease_status();
        let is_publish = broadcast.request.is_publish();

        if run.node == self.peers.node() {
            if run_for(lease, &broadcast.request) == Some(run) {
                self.receiver.apply(
                    run,
                    broadcast,
                    Box::new(move |total| add_response(tally, run, total)),
                );
            } else if has_ended(lease, run) {
                // This is handled like the end of another node's run, below.
                add_reached(tally, Reached { is_incomplete: !is_publish, ..Reached::default() });
            } else {
                add_reached(tally, Reached::unknown_node());
            }
            return;
        }

        // Do not send to a run that has ended. Its node may not know that yet, and would deliver to
        // clients for which the backend has already got `$disconnect`. The standbys of these
        // clients may have taken over, so any request but a publish must be repeated.
        if self.host.directory(|directory| directory.is_over(run)) {
            add_reached(tally, Reached { is_incomplete: !is_publish, ..Reached::default() });
            return;
        }

        let sent_at = self.host.now();
        let deadline = sent.deadline;
        let timeout = deadline.saturating_duration_since(sent_at);
        if lease.serves_without_quorum && lease.is_paused() && is_publish {
            self.send_without_quorum(
                run,
                broadcast,
                timeout.min(NO_QUORUM_RESPONSE_TIMEOUT),
                tally,
            );
            return;
        }

        let this = self.clone();
        let is_from_client = sent.client_run.is_some();
        let tally = TakeOnce::new(tally);
        let expected =
            if is_publish { Some(self.expect_publish(run, sent, tally.share())) } else { None };
        self.send_to_peer(run, broadcast, timeout, move |response| {
            if let Some(expected) = expected {
                this.peers.monitor.on_outcome(expected, response.is_ok());
            }
            // The tally is gone if the publish has stopped waiting for this run: see
            // `expect_publish`.
            let Some(tally) = tally.take() else { return };
            match response {
                Ok(total @ (Ok(_) | Err(DeliverError::KeyReused))) => {
                    add_response(tally, run, total);
                }
                // Only a run that has ended rejects a publish.
                Ok(Err(DeliverError::FENCED)) if is_publish => tally.finish(),
                // The run has ended, and so have its connections there. Those with a standby get a
                // publish at the standby. Any other request must be repeated.
                Ok(Err(DeliverError::FENCED)) | Err(_) if !this.peers.is_current(run) => {
                    add_reached(
                        tally,
                        Reached { is_incomplete: !is_publish, ..Reached::default() },
                    );
                }
                // The node has probably restarted. The client's publish can still succeed if the
                // directory shows the end of that run before the deadline.
                Err(PostError::NotSent | PostError::Unknown) if is_from_client => {
                    this.lost_responses.clone().await_end(run, sent_at..deadline, |has_ended| {
                        if has_ended {
                            tally.finish();
                        } else {
                            add_reached(tally, Reached::unknown_node());
                        }
                    });
                }
                Ok(Err(_)) | Err(_) => add_reached(tally, Reached::unknown_node()),
            }
        });
    }

    /// Sends a request to another node. All requests for one topic use the same *lane*, a channel
    /// that keeps them in order.
    fn send_to_peer(
        &self,
        run: NodeRun,
        broadcast: &Broadcast,
        timeout: Duration,
        then: impl Then<Result<BroadcastOutcome, PostError>>,
    ) {
        let lane = broadcast.request.topic.id().0;
        let request = PeerRequest::Broadcast(Cow::Borrowed(broadcast));
        self.host.send(run, lane, request, timeout, |reply| {
            then(match reply {
                Ok(PeerResponse::Broadcast(total)) => Ok(total),
                Ok(_) => Err(PostError::Unknown),
                Err(error) => Err(error),
            });
        });
    }

    /// Tells the peer monitor that `run` owes the response to a publish.
    ///
    /// If the run turns out to be silent, the publish stops waiting for it in two cases:
    ///
    /// * All of the run's connections of the stage have standbys, and `may_fail_over` allows it.
    ///   The publish then *fails over*: it succeeds through these standbys.
    /// * The message is in a history, or its sender has limited the wait. The run then counts as
    ///   unknown.
    fn expect_publish(
        self: &Arc<Self>,
        run: NodeRun,
        sent: &SentBroadcast,
        tally: TakeOnce<Tally<BroadcastOutcome>>,
    ) -> ExpectedResponse {
        let Broadcast { request, publication, .. } = &sent.broadcast;
        let this = self.clone();
        let topic = request.topic.clone();
        let post = request.command.post();
        // A mark is the message's position in a history.
        let has_history = post.is_some_and(|post| post.body.mark().is_some());
        let has_wait_limit = post.is_some_and(|post| post.wait_max.is_some());
        let publish = match publication {
            Some(id) if may_fail_over(request) => {
                Some(PendingPublish { run, number: id.number, deadline: sent.deadline })
            }
            _ => None,
        };

        self.peers.monitor.expect_response(run, move |()| {
            if let Some(publish) = publish
                && this.fail_over.is_fully_replicated(run, &topic)
            {
                this.fail_over.clone().begin(publish, topic, move |()| {
                    if let Some(tally) = tally.take() {
                        tally.finish();
                    }
                });
            } else if (has_history || has_wait_limit)
                && let Some(tally) = tally.take()
            {
                add_reached(tally, Reached::unknown_node());
            }
        })
    }

    /// Sends a publish while the cluster has no quorum. No leader evicts a dead node now. So the
    /// publish succeeds without a node that does not respond, and the next ones do not wait for
    /// that node.
    fn send_without_quorum(
        self: &Arc<Self>,
        run: NodeRun,
        broadcast: &Broadcast,
        timeout: Duration,
        tally: Tally<BroadcastOutcome>,
    ) {
        let is_silent = self.silent.lock().contains(&run.node);
        let this = self.clone();
        let awaited = if is_silent { None } else { Some(tally.split()) };
        tally.finish();

        self.send_to_peer(run, broadcast, timeout, move |response| {
            let reached = response.ok().and_then(Result::ok);
            if reached.is_some() {
                this.silent.lock().remove(&run.node);
            } else {
                this.silent.lock().insert(run.node);
            }
            if let Some(tally) = awaited {
                add_reached(tally, reached.unwrap_or_default());
            }
        });
    }

    /// Whether publishes may be waiting for a node that has stopped responding.
    pub fn has_silent_peer(&self) -> bool {
        self.peers.monitor.is_any_silent()
    }

    /// The number of pending requests plus that of their topics. It is zero at rest.
    pub(crate) fn len(&self) -> usize {
        self.waiting.load(Ordering::Acquire) + self.topics.lock().len()
    }
}

/// Adds the response of `run` to a tally. An error replaces the total.
fn add_response(tally: Tally<BroadcastOutcome>, run: NodeRun, response: BroadcastOutcome) {
    match response {
        Ok(reached) => {
            add_reached(tally, Reached { responded: [run].into_iter().collect(), ..reached });
        }
        Err(error) => tally.add(|total| *total = Err(error)),
    }
}

/// Adds to the sum of a tally, unless that is already an error.
fn add_reached(tally: Tally<BroadcastOutcome>, reached: Reached) {
    tally.add(|total| {
        if let Ok(sum) = total {
            sum.add(reached);
        }
    });
}

/// Counts the copies of members whose owner has not responded. A copy shows only that the message
/// is queued. If the publisher waits for more, the outcome at that owner is unknown.
fn count_standbys(reached: Reached, progress: Progress) -> Reached {
    let accepted = reached.accepted;
    let reached = reached.with_standbys();
    if progress == Progress::Accepted || reached.accepted == accepted {
        return reached;
    }
    Reached { accepted, nodes_unknown: 1, ..reached }
}

#[cfg(test)]
mod tests;
