//! Sends requests to all connections of a topic, on whichever nodes they are.
//!
//! * A request goes at once to the nodes that this replica knows to have connections of the topic, once to each.
//! * It also goes to the nodes that the replica learns of until it is synchronized with the cluster. So it reaches every
//!   connection that joined before the request, even if this replica is behind.
//! * Requests from this node for one topic arrive at each node in the order of the calls, without gaps: a node that
//!   appears while requests wait for the synchronization gets all of these, in order.
//! * Published messages have numbers, so that a connection with a standby receives each once, whichever node has it then.
//!   A node without a run cannot number them, and rejects them.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::mem;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use posthorn_core::connection::CloseCause;
use posthorn_core::connection::outbox::Progress;
use posthorn_core::ids::NodeRun;
use posthorn_core::pubsub::content::Content;
use posthorn_core::pubsub::downstream::Source;
use posthorn_core::pubsub::publication::PublicationId;
use posthorn_core::pubsub::topic::{Audience, Topic, TopicId};

use crate::consensus::Consensus;
use crate::exchange::delivery_trace::{self, begin_forwarding, begin_publishing, end_publishing};
use crate::exchange::frames::Frames;
use crate::exchange::members::Members;
use crate::exchange::outcome::{DeliverError, Responder, Unavailable};
use crate::exchange::post::Post;
use crate::exchange::registry::ConnectionHandle;
use crate::exchange::request::{AudienceCommand, AudienceRequest, Reached};
use crate::exchange::wire::{decode_reached, encode_audience_request, with_owner};
use crate::fabric::{Fabric, PostError};
use crate::stages::request_record::set_connection;
use crate::telemetry::{SpanKind, TraceSpan};

/// Requests that wait for the synchronization. Further ones are rejected as busy.
const WAITING_MAX: usize = 16 * 1024;
/// Maximum time to publish a client's message.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(10);

/// Called once with the outcome.
pub type AudienceResponder = Box<dyn FnOnce(Result<Reached, DeliverError>) + Send>;

pub struct Audiences {
    members: Arc<Members>,
    consensus: Consensus,
    fabric: Fabric,
    topics: Mutex<HashMap<TopicId, Arc<Mutex<Unsettled>>>>,
    waiting: AtomicUsize,
    /// Number of requests so far.
    sent: AtomicU64,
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
    pub(super) fn new(members: Arc<Members>, consensus: Consensus, fabric: Fabric) -> Audiences {
        let (topics, waiting, sent) = (Mutex::default(), AtomicUsize::new(0), AtomicU64::new(0));
        Audiences { members, consensus, fabric, topics, waiting, sent }
    }

    /// Sends a request to all connections of its topic.
    pub(super) fn send(
        self: &Arc<Audiences>,
        request: AudienceRequest,
        deadline: Instant,
        responder: AudienceResponder,
    ) {
        let Some(publisher) = self.consensus.known_run() else {
            return responder(Err(DeliverError::Unavailable(Unavailable::NoQuorum)));
        };
        if self.waiting.fetch_add(1, Ordering::AcqRel) >= WAITING_MAX {
            self.waiting.fetch_sub(1, Ordering::AcqRel);
            return responder(Err(DeliverError::Unavailable(Unavailable::Busy)));
        }
        let topic = request.topic.id();
        let spread = Arc::new(Spread::new(request, deadline, responder));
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

    /// Publishes a message of a client to a group.
    pub(super) fn publish_from(
        self: &Arc<Audiences>,
        sender: &ConnectionHandle,
        group: Arc<str>,
        content: Content,
        no_echo: bool,
        respond: impl FnOnce(Result<Reached, DeliverError>) + Send + 'static,
    ) {
        let mut span = TraceSpan::begin(SpanKind::Server, "publish", None);
        if let Some(span) = span.recording() {
            set_connection(span, &sender.info);
        }
        let request = AudienceRequest {
            topic: sender.topic(Audience::Group(group)),
            except: no_echo.then_some(sender.info.connection).into_iter().collect(),
            filter: None,
            command: AudienceCommand::Publish {
                content,
                from_user: sender.user_id().map(Box::from),
                progress: Progress::Accepted,
                trace: span.context(),
            },
        };
        let respond = move |reached| {
            delivery_trace::end(&mut span, &reached);
            drop(span);
            respond(reached);
        };
        self.send(request, Instant::now() + PUBLISH_TIMEOUT, Box::new(respond));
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
            let is_settled = self.consensus.barrier().await.is_ok();
            let settled = self.on_synchronized(topic, &unsettled, covered, is_settled);
            for spread in settled {
                self.waiting.fetch_sub(1, Ordering::AcqRel);
                let error = DeliverError::Unavailable(Unavailable::NoQuorum);
                spread.on_answer(if is_settled { Ok(Reached::default()) } else { Err(error) });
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

    /// Sends all waiting requests to the runs that the replica has learned of. Returns the first `covered` ones, which
    /// were sent before the synchronization began.
    fn on_synchronized(
        self: &Arc<Audiences>,
        topic: TopicId,
        unsettled: &Mutex<Unsettled>,
        covered: usize,
        is_settled: bool,
    ) -> Vec<Arc<Spread>> {
        let mut unsettled = unsettled.lock();
        if is_settled {
            let new: Vec<_> = self.runs_with(topic).difference(&unsettled.runs).copied().collect();
            for spread in &unsettled.requests {
                new.iter().for_each(|run| self.send_to(*run, spread));
            }
            unsettled.runs.extend(new);
        }
        unsettled.requests.drain(..covered).collect()
    }

    fn send_to(self: &Arc<Audiences>, run: NodeRun, spread: &Arc<Spread>) {
        spread.state.lock().open += 1;
        let reply = spread.clone();
        if run.node == self.consensus.node() {
            return match self.consensus.may_act() {
                Some(current) if current == run => {
                    let respond = move |reached| reply.on_answer(Ok(reached));
                    self.apply(&spread.request, spread.publication.get().copied(), respond);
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
        let answer = move |outcome| {
            let reached = audiences.reached_by(run, outcome);
            end_publishing(&mut span, &reached);
            drop(span);
            reply.on_answer(Ok(reached));
        };
        let timeout = spread.deadline.saturating_duration_since(Instant::now());
        let order = (run.incarnation, spread.request.topic.id().0);
        self.fabric.post(&peer, order, frame, answer, timeout);
    }

    fn reached_by(&self, run: NodeRun, outcome: Result<Bytes, PostError>) -> Reached {
        match outcome {
            Ok(answer) => decode_reached(&answer).unwrap_or_else(Reached::unknown_node),
            // Its connections have ended. Those with a standby get the message there.
            Err(_) if !self.consensus.replica().read(|d| d.is_current(run)) => Reached::default(),
            Err(PostError::NotSent | PostError::Refused(_) | PostError::Unknown) => {
                Reached::unknown_node()
            }
        }
    }

    /// Applies a request to the connections of this node. Calls `respond` once their outcome is known, or never.
    pub(super) fn apply(
        &self,
        request: &AudienceRequest,
        publication: Option<PublicationId>,
        respond: impl FnOnce(Reached) + Send + 'static,
    ) {
        let mut audience = Vec::new();
        let AudienceRequest { topic, except, filter, command } = request;
        let mut span = begin_publishing(command.trace(), topic);
        let respond = move |reached: Reached| {
            end_publishing(&mut span, &reached);
            drop(span);
            respond(reached);
        };
        let mut reached = Reached::default();
        let is_wanted = |handle: &ConnectionHandle| {
            !except.contains(&handle.info.connection)
                && filter.as_ref().is_none_or(|filter| handle.matches(filter))
        };
        match command {
            AudienceCommand::Publish { content, from_user, progress, trace: _ } => {
                let frames = Frames::new(source_of(topic, from_user.as_deref()), content);
                let frames = frames.published(publication);
                self.members.for_each(topic, |handle| {
                    if !is_wanted(handle) {
                    } else if *progress == Progress::Accepted || !handle.is_open() {
                        reached.count(handle.publish(&frames));
                    } else {
                        audience.push(handle.clone());
                    }
                });
                if audience.is_empty() {
                    return respond(reached);
                }
            }
            AudienceCommand::Close(frame) => {
                let frame = Arc::new(frame.clone());
                self.members.for_each(topic, |handle| {
                    if is_wanted(handle) {
                        reached.count(handle.close(CloseCause::ByBackend(frame.clone())));
                    }
                });
                return respond(reached);
            }
            AudienceCommand::Count => {
                self.members.for_each(topic, |handle| {
                    reached.accepted += u64::from(handle.is_open() && is_wanted(handle));
                });
                return respond(reached);
            }
            AudienceCommand::List { after, members_max } => {
                self.members.for_each(topic, |handle| {
                    let id = handle.info.connection;
                    if Some(id) > *after && handle.is_open() && is_wanted(handle) {
                        reached.members.add(id, handle.user_id(), *members_max);
                    }
                });
                return respond(reached);
            }
            AudienceCommand::AddToGroups(_)
            | AudienceCommand::RemoveFromGroups(_)
            | AudienceCommand::SetTags(_) => {
                self.members.for_each(topic, |handle| {
                    if handle.is_open() && is_wanted(handle) {
                        audience.push(handle.clone());
                    }
                });
            }
        }
        self.apply_to_each(audience, (command, publication), respond);
    }

    /// Applies a command whose outcome for a connection may take time.
    fn apply_to_each(
        &self,
        audience: Vec<Arc<ConnectionHandle>>,
        (command, publication): (&AudienceCommand, Option<PublicationId>),
        respond: impl FnOnce(Reached) + Send + 'static,
    ) {
        let tally = Arc::new(Tally::new(audience.len(), respond));
        for handle in audience {
            match command {
                AudienceCommand::Publish { content, progress, .. } => {
                    let post = Post::of(content, *progress, publication);
                    let tally = tally.clone();
                    let responder: Responder =
                        Box::new(move |outcome| tally.count(outcome.map(drop)));
                    handle.post(Instant::now(), &post, responder);
                }
                AudienceCommand::AddToGroups(groups) => {
                    let joined = self.members.join_groups(&handle, groups);
                    let tally = tally.clone();
                    tokio::spawn(async move { tally.count(joined.await) });
                }
                AudienceCommand::RemoveFromGroups(groups) => {
                    let (left, tally) = (self.members.leave_groups(&handle, groups), tally.clone());
                    tokio::spawn(async move {
                        left.await;
                        tally.count(Ok(()));
                    });
                }
                AudienceCommand::SetTags(tags) => tally.count(handle.change_tags(tags)),
                AudienceCommand::Close(_)
                | AudienceCommand::Count
                | AudienceCommand::List { .. } => tally.count(Ok(())),
            }
        }
        // It holds one place itself, so that an empty audience is answered, too.
        tally.release();
    }
}

fn source_of<'s>(topic: &'s Topic, from_user: Option<&'s str>) -> Source<'s> {
    match &topic.audience {
        Audience::Group(group) => Source::Group { group, from_user },
        Audience::Everyone | Audience::User(_) => Source::Server,
    }
}

impl Spread {
    fn new(request: AudienceRequest, deadline: Instant, responder: AudienceResponder) -> Spread {
        let encoded = encode_audience_request(&request);
        let (reached, error, responder) = (Reached::default(), None, Some(responder));
        let state = Mutex::new(SpreadState { open: 1, reached, error, responder });
        Spread { request, encoded, publication: OnceLock::new(), deadline, state }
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

/// Counts the outcomes of several connections, and responds after the last one.
struct Tally<F> {
    state: Mutex<(usize, Reached, Option<F>)>,
}

impl<F: FnOnce(Reached)> Tally<F> {
    fn new(connections: usize, respond: F) -> Tally<F> {
        Tally { state: Mutex::new((connections + 1, Reached::default(), Some(respond))) }
    }

    fn count(&self, outcome: Result<(), DeliverError>) {
        self.state.lock().1.count(outcome);
        self.release();
    }

    fn release(&self) {
        let mut state = self.state.lock();
        state.0 -= 1;
        if state.0 == 0
            && let Some(respond) = state.2.take()
        {
            let reached = mem::take(&mut state.1);
            drop(state);
            respond(reached);
        }
    }
}
