//! Sends requests to all connections of a topic, on whichever nodes they are.
//!
//! * A request goes at once to the nodes that this replica knows to have connections of the topic, once to each.
//! * It also goes to the nodes that the replica learns of until it is synchronized with the cluster. So it reaches every
//!   connection that joined before the request, even if this replica is behind.
//! * Requests from this node for one topic arrive at each node in the order of the calls, without gaps: a node that
//!   appears while requests wait for the synchronization gets all of these, in order.
//! * Published messages have numbers, so that a connection with a standby receives each once, whichever node has it then.
//!   A node without a run cannot number them, and rejects them.
//! * Other requests act only at a connection's owner. Once all nodes have answered, those with copies are asked again, for
//!   the connections that they have taken over meanwhile. The whole request is repeated if a node ended, or lost a member, while
//!   it was applied. So a connection that moves is not missed.
//! * A paused node still delivers what others publish. Otherwise its clients would have a gap when it continues.
//! * The publish of a client outlasts a pause, because the client may never learn of a failure.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::mem;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use posthorn_core::cluster::directory::Directory;
use posthorn_core::ids::{NodeId, NodeRun};
use posthorn_core::message::publication::PublicationId;
use posthorn_core::message::topic::TopicId;
use tokio::sync::oneshot;

use crate::consensus::Consensus;
use crate::exchange::answers::{decode_reached, is_fenced};
use crate::exchange::delivery_trace::{begin_forwarding, end_publishing};
use crate::exchange::fan_out::FanOut;
use crate::exchange::outcome::{DeliverError, Unavailable};
use crate::exchange::request::{AudienceCommand, AudienceRequest, ConnectionChange, Reached};
use crate::exchange::wire::{encode_audience_request, with_owner};
use crate::fabric::{Fabric, PostError};

/// Requests that wait for the synchronization. Further ones are rejected as busy. Clients have their own limits.
const WAITING_MAX: usize = 16 * 1024;
/// A replica that takes longer to catch up may have a slow disk.
const CATCH_UP_MAX: Duration = Duration::from_millis(250);
/// How long a node that serves without a quorum waits for another one.
const SILENCE_MAX: Duration = Duration::from_secs(1);
const REPEAT_PAUSE: Duration = Duration::from_millis(50);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Called once with the outcome.
pub type AudienceResponder = Box<dyn FnOnce(Result<Reached, DeliverError>) + Send>;

pub struct Audiences {
    fan_out: Arc<FanOut>,
    consensus: Consensus,
    fabric: Fabric,
    topics: Mutex<HashMap<TopicId, Arc<Mutex<Unsettled>>>>,
    waiting: AtomicUsize,
    /// Number of requests so far.
    sent: AtomicU64,
    /// Nodes for which publishes without a quorum do not wait.
    silent: Mutex<BTreeSet<NodeId>>,
}

/// The requests for a topic that wait for the synchronization.
struct Unsettled {
    /// The runs that have got all of `requests`.
    runs: BTreeSet<NodeRun>,
    requests: VecDeque<Arc<Spread>>,
    /// No longer in the map: take another.
    is_over: bool,
}

/// A request on its way to several nodes.
struct Spread {
    request: AudienceRequest,
    /// The request without the run that it is for.
    encoded: Bytes,
    /// Set when the request is sent.
    publication: OnceLock<PublicationId>,
    deadline: Instant,
    /// The run of the client that publishes it.
    client_of: Option<NodeRun>,
    state: Mutex<SpreadState>,
}

struct SpreadState {
    /// Answers that are still to come, and one for the synchronization.
    open: usize,
    reached: Reached,
    error: Option<DeliverError>,
    responder: Option<AudienceResponder>,
}

impl Audiences {
    pub(super) fn new(
        fan_out: &Arc<FanOut>,
        consensus: &Consensus,
        fabric: &Fabric,
    ) -> Arc<Audiences> {
        Arc::new(Audiences {
            fan_out: fan_out.clone(),
            consensus: consensus.clone(),
            fabric: fabric.clone(),
            topics: Mutex::default(),
            waiting: AtomicUsize::new(0),
            sent: AtomicU64::new(0),
            silent: Mutex::default(),
        })
    }

    /// Sends a request to all connections of its topic.
    pub(super) fn send(
        self: &Arc<Audiences>,
        request: AudienceRequest,
        (deadline, client_of): (Instant, Option<NodeRun>),
        responder: AudienceResponder,
    ) {
        if request.is_publish() {
            return self.spread(request, (deadline, client_of), responder);
        }
        let applied = self.clone().command(request, deadline);
        tokio::spawn(async { responder(applied.await) });
    }

    /// Sends a request once to each node with members.
    fn spread(
        self: &Arc<Audiences>,
        request: AudienceRequest,
        (deadline, client_of): (Instant, Option<NodeRun>),
        responder: AudienceResponder,
    ) {
        let lease = self.consensus.lease();
        let Some(publisher) = client_of.or_else(|| lease.may_act()).or(lease.left()) else {
            return responder(Err(DeliverError::Unavailable(Unavailable::NoQuorum)));
        };
        if self.waiting.fetch_add(1, Ordering::AcqRel) >= WAITING_MAX && client_of.is_none() {
            self.waiting.fetch_sub(1, Ordering::AcqRel);
            return responder(Err(DeliverError::Unavailable(Unavailable::Busy)));
        }
        let topic = request.topic.id();
        let spread = Arc::new(Spread::new(request, (deadline, client_of), responder));
        loop {
            let (unsettled, is_new) = self.unsettled(topic);
            let mut unsettled_now = unsettled.lock();
            if unsettled_now.is_over {
                continue;
            }
            // Numbers of a topic grow in the order in which its requests are sent.
            let number = self.sent.fetch_add(1, Ordering::Relaxed) + 1;
            // Only this statement sets it.
            let _ = spread.publication.set(PublicationId { publisher, topic, number });
            for run in &unsettled_now.runs {
                self.send_to(*run, &spread);
            }
            unsettled_now.requests.push_back(spread);
            drop(unsettled_now);
            if is_new {
                tokio::spawn(self.clone().settle(topic, unsettled));
            }
            return;
        }
    }

    /// Applies a request other than a publish, also to the members that move meanwhile.
    async fn command(
        self: Arc<Audiences>,
        request: AudienceRequest,
        deadline: Instant,
    ) -> Result<Reached, DeliverError> {
        // A repetition finds the same members again, unless they were closed.
        let adds_up =
            matches!(request.command, AudienceCommand::Change(ConnectionChange::Close(_)));
        let mut closed = 0;
        loop {
            let (respond, answered) = oneshot::channel();
            self.spread(
                request.clone(),
                (deadline, None),
                Box::new(|outcome| drop(respond.send(outcome))),
            );
            let mut reached = answered.await.unwrap_or(Err(DeliverError::Unknown))?;
            let ask = |(run, takeovers)| {
                let taken_over_after = Some(takeovers);
                self.ask(run, AudienceRequest { taken_over_after, ..request.clone() }, deadline)
            };
            let answers = join_all(mem::take(&mut reached.standbys).into_iter().map(ask)).await;
            answers.into_iter().for_each(|answer| reached.add(answer));
            reached.accepted += closed;
            if !reached.is_incomplete {
                return Ok(reached);
            }
            if Instant::now() + REPEAT_PAUSE >= deadline {
                return Err(DeliverError::Unknown);
            }
            closed = if adds_up { reached.accepted } else { 0 };
            tokio::time::sleep(REPEAT_PAUSE).await;
        }
    }

    /// Sends a request to one run. Its connections may continue elsewhere if it is evicted, so the outcome is unknown then.
    async fn ask(
        self: &Arc<Audiences>,
        run: NodeRun,
        request: AudienceRequest,
        deadline: Instant,
    ) -> Reached {
        let (respond, answered) = oneshot::channel();
        let responder = Box::new(|outcome| drop(respond.send(outcome)));
        let spread = Arc::new(Spread::new(request, (deadline, None), responder));
        self.send_to(run, &spread);
        spread.on_answer(Ok(Reached::default()));
        drop(spread);
        let reached = answered.await.ok().and_then(Result::ok);
        let is_current = self.consensus.replica().read(|directory| directory.is_current(run));
        reached.filter(|_| is_current).unwrap_or_else(Reached::unknown_node)
    }

    fn unsettled(&self, topic: TopicId) -> (Arc<Mutex<Unsettled>>, bool) {
        let mut topics = self.topics.lock();
        if let Some(unsettled) = topics.get(&topic) {
            return (unsettled.clone(), false);
        }
        let (runs, requests) = (self.runs_with(topic), VecDeque::new());
        let unsettled = Arc::new(Mutex::new(Unsettled { runs, requests, is_over: false }));
        topics.insert(topic, unsettled.clone());
        (unsettled, true)
    }

    fn runs_with(&self, topic: TopicId) -> BTreeSet<NodeRun> {
        let replica = self.consensus.replica();
        replica.read(|directory| directory.runs_with(topic).map(|(run, _)| run).collect())
    }

    /// Synchronizes the replica until no request for the topic waits.
    async fn settle(self: Arc<Audiences>, topic: TopicId, unsettled: Arc<Mutex<Unsettled>>) {
        loop {
            let covered = unsettled.lock().requests.len();
            let runs = self.all_runs_with(topic).await;
            let settled = self.on_synchronized(&unsettled, covered, runs.as_ref());
            let is_incomplete = settled.len() < covered;
            for spread in settled {
                self.waiting.fetch_sub(1, Ordering::AcqRel);
                let is_settled = runs.is_some()
                    || self.consensus.lease().serves_without_quorum()
                        && spread.request.is_publish();
                let error = DeliverError::Unavailable(Unavailable::NoQuorum);
                spread.on_answer(if is_settled { Ok(Reached::default()) } else { Err(error) });
            }
            if is_incomplete {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            let mut topics = self.topics.lock();
            let mut unsettled = unsettled.lock();
            if unsettled.requests.is_empty() {
                unsettled.is_over = true;
                topics.remove(&topic);
                return;
            }
        }
    }

    /// At least the runs that had members of the topic before this call. None without a quorum.
    async fn all_runs_with(&self, topic: TopicId) -> Option<BTreeSet<NodeRun>> {
        if self.consensus.lease().is_paused() {
            return None;
        }
        let knows_runs = async {
            tokio::time::sleep(CATCH_UP_MAX).await;
            self.consensus.runs_barrier().await
        };
        let all = |directory: &Directory| directory.current_runs().map(|(run, _)| run).collect();
        tokio::select! {
            passed = self.consensus.barrier() => passed.ok().map(|()| self.runs_with(topic)),
            Ok(()) = knows_runs => Some(self.consensus.replica().read(all)),
        }
    }

    /// Sends all waiting requests to the runs that the replica has learned of. Returns the first `covered` ones, which
    /// were sent before the synchronization began, except those that wait for a quorum.
    fn on_synchronized(
        self: &Arc<Audiences>,
        unsettled: &Mutex<Unsettled>,
        covered: usize,
        runs: Option<&BTreeSet<NodeRun>>,
    ) -> Vec<Arc<Spread>> {
        let mut unsettled = unsettled.lock();
        if let Some(runs) = runs {
            let new: Vec<_> = runs.difference(&unsettled.runs).copied().collect();
            for spread in &unsettled.requests {
                new.iter().for_each(|run| self.send_to(*run, spread));
            }
            unsettled.runs.extend(new);
        }
        let lease = self.consensus.lease();
        let waits = |spread: &Arc<Spread>| {
            runs.is_none()
                && !lease.serves_without_quorum()
                && spread.client_of.is_some_and(|run| lease.run() == Some(run))
                && Instant::now() < spread.deadline
        };
        let (waiting, settled): (Vec<_>, _) = unsettled.requests.drain(..covered).partition(waits);
        waiting.into_iter().rev().for_each(|spread| unsettled.requests.push_front(spread));
        settled
    }

    fn send_to(self: &Arc<Audiences>, run: NodeRun, spread: &Arc<Spread>) {
        spread.state.lock().open += 1;
        let reply = spread.clone();
        if run.node == self.consensus.node() {
            return match self.run_for(&spread.request) {
                Some(current) if current == run => {
                    let respond = move |reached| reply.on_answer(Ok(reached));
                    self.fan_out.apply(
                        run,
                        &spread.request,
                        spread.publication.get().copied(),
                        respond,
                    );
                }
                _ if spread.request.is_publish() && self.consensus.lease().left() == Some(run) => {
                    reply.on_answer(Ok(Reached::default()));
                }
                Some(_) | None => reply.on_answer(Ok(Reached::unknown_node())),
            };
        }
        // The end of a run ended its connections.
        let Some(peer) = self.consensus.peer(run) else {
            return reply.on_answer(Ok(Reached::default()));
        };
        let audiences = self.clone();
        let mut span = begin_forwarding(spread.request.command.trace(), run.node);
        let publication = spread.publication.get().copied();
        let frame = with_owner(run, publication, &span, &spread.encoded);
        let timeout = spread.deadline.saturating_duration_since(Instant::now());
        let order = (run.incarnation, spread.request.topic.id().0);
        let lease = self.consensus.lease();
        if lease.serves_without_quorum() && lease.is_paused() && spread.request.is_publish() {
            let answer = self.answer_without_quorum(run, reply);
            return self.fabric.post(&peer, order, frame, answer, timeout.min(SILENCE_MAX));
        }
        let answer = move |outcome| {
            let is_lost = matches!(outcome, Err(PostError::NotSent | PostError::Unknown));
            let reached = audiences.reached_by(run, &reply.request, outcome);
            end_publishing(&mut span, &reached);
            drop(span);
            if is_lost && reached.nodes_unknown > 0 && reply.client_of.is_some() {
                return drop(tokio::spawn(audiences.answer_after_end(run, reply)));
            }
            reply.on_answer(Ok(reached));
        };
        self.fabric.post(&peer, order, frame, answer, timeout);
    }

    /// Nobody evicts a dead node now. So a publish succeeds without it, and the next ones do not wait for it.
    fn answer_without_quorum(
        self: &Arc<Audiences>,
        run: NodeRun,
        spread: Arc<Spread>,
    ) -> impl FnOnce(Result<Bytes, PostError>) + use<> {
        let node = run.node;
        let (audiences, waits) = (self.clone(), !self.silent.lock().contains(&node));
        if !waits {
            spread.on_answer(Ok(Reached::default()));
        }
        move |outcome| {
            let reached = outcome.ok().and_then(|answer| decode_reached(run, &answer));
            match reached {
                Some(_) => audiences.silent.lock().remove(&node),
                None => audiences.silent.lock().insert(node),
            };
            if waits {
                spread.on_answer(Ok(reached.unwrap_or_default()));
            }
        }
    }

    /// The node has probably restarted. Then no member is left that could miss the message.
    async fn answer_after_end(self: Arc<Audiences>, run: NodeRun, spread: Arc<Spread>) {
        while self.consensus.replica().read(|directory| directory.is_current(run)) {
            if Instant::now() >= spread.deadline {
                return spread.on_answer(Ok(Reached::unknown_node()));
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        spread.on_answer(Ok(Reached::default()));
    }

    fn reached_by(
        &self,
        run: NodeRun,
        request: &AudienceRequest,
        outcome: Result<Bytes, PostError>,
    ) -> Reached {
        match outcome {
            Ok(answer) => decode_reached(run, &answer).unwrap_or_else(|| {
                // Only a run that has ended rejects a publish.
                let has_ended = request.is_publish() && is_fenced(&answer);
                if has_ended { Reached::default() } else { Reached::unknown_node() }
            }),
            // Its connections have ended. Those with a standby get a message there.
            Err(_) if !self.consensus.replica().read(|d| d.is_current(run)) => {
                Reached { is_incomplete: !request.is_publish(), ..Reached::default() }
            }
            Err(PostError::NotSent | PostError::Refused(_) | PostError::Unknown) => {
                Reached::unknown_node()
            }
        }
    }

    /// The run under which this node may apply a request.
    pub(super) fn run_for(&self, request: &AudienceRequest) -> Option<NodeRun> {
        let lease = self.consensus.lease();
        if request.is_publish() { lease.run() } else { lease.may_act() }
    }
}

impl Spread {
    fn new(
        request: AudienceRequest,
        (deadline, client_of): (Instant, Option<NodeRun>),
        responder: AudienceResponder,
    ) -> Spread {
        let encoded = encode_audience_request(&request);
        let (reached, error, responder) = (Reached::default(), None, Some(responder));
        let state = Mutex::new(SpreadState { open: 1, reached, error, responder });
        Spread { request, encoded, publication: OnceLock::new(), deadline, client_of, state }
    }

    /// A node has answered, or the synchronization has ended.
    fn on_answer(&self, answer: Result<Reached, DeliverError>) {
        let mut state = self.state.lock();
        match answer {
            Ok(reached) => state.reached.add(reached),
            Err(error) => state.error = Some(error),
        }
        state.open -= 1;
        if state.open == 0
            && let Some(responder) = state.responder.take()
        {
            let outcome = state.error.map_or(Ok(mem::take(&mut state.reached)), Err);
            drop(state);
            responder(outcome);
        }
    }
}
