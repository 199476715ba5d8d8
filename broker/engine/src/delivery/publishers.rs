//! Pushes overload back to publishers: each API has a [`PublishWindow`], and publishes wait for room in it.
//!
//! A call of a backend waits briefly, and is then rejected. Streams and clients are slowed instead: they are not read while
//! their publishes wait. Those of clients also wait for the end of a pause, and then pass the [`OwnerCheck`].

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_api_gateway::failures::FailureReason;
use posthorn_cluster::cell_link;
use posthorn_cluster::directory::Directory;
use posthorn_consensus::Consensus;
use posthorn_core::delivery::host::BoxThen;
use posthorn_core::delivery::owner_check::OwnerCheck;
use posthorn_routing::stages::request_record::set_connection;
use posthorn_runtime::load::Load;
use posthorn_runtime::telemetry::{
    GaugeGuard, HotGroups, Metrics, SpanKind, StageMetrics, TraceSpan,
};
use posthorn_types::connection::outbox::Progress;
use posthorn_types::connection::recent::IdempotencyKey;
use posthorn_types::ids::ConnectionId;
use posthorn_types::limits::publish_window::{PublishWindow, Ticket, WINDOW, cost};
use posthorn_types::limits::topic_sizes::TopicSizes;
use posthorn_types::message::command::{AudienceRequest, Command};
use posthorn_types::message::content::Content;
use posthorn_types::message::outcome::{Answered, DeliverError, Reached};
use posthorn_types::message::post::{Body, Post};
use posthorn_types::message::topic::{Audience, Topic, TopicId};
use posthorn_types::sync::Mutex;
use tokio::sync::{Notify, oneshot};

use crate::delivery::ConnectionHandle;
use crate::delivery::Delivery;
use crate::delivery::link_shares::{LinkShares, Room, StreamPart, Waiting};
use crate::delivery::recent_traffic::GroupTraffic;
use crate::delivery::trace;
use crate::services::{CurrentStages, Services};

/// How long a call of a backend waits for room.
const CALL_WAIT_MAX: Duration = Duration::from_secs(1);
/// A publisher that waits longer is slowed noticeably.
const NOTICEABLE: Duration = Duration::from_millis(250);
/// How often to look for room, and for publishes that are late.
const ROOM_INTERVAL: Duration = Duration::from_millis(5);
const LATE_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum time to publish a client's message, once it has begun. It outlasts a pause of the default length.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(65);
/// A client may have this many publishes waiting, however many others wait. Its socket is no longer read before that.
const CLIENT_ALLOWANCE: usize = 4096;
const DROPPED: &str = "the link is too slow, so a message of a client that has left was dropped";

pub type AudienceResponder = BoxThen<Result<Reached, DeliverError>>;

/// Passes the requests of stages with `cells: all` on to the other cells.
pub trait Forwarder: Send + Sync {
    /// Sends the request at once. `respond` gets the total, once the returned responder has got this cell's result.
    fn forward(
        &self,
        request: &mut AudienceRequest,
        deadline: Instant,
        respond: AudienceResponder,
    ) -> AudienceResponder;

    /// Of the API's fullest link. It is called under the lock of the admission.
    fn room(&self, api: &str) -> cell_link::Room;
}

pub struct Publishers {
    pub(crate) traffic: GroupTraffic,
    metrics: Arc<Metrics>,
    stages: CurrentStages,
    delivery: Arc<Delivery>,
    forwarder: Arc<dyn Forwarder>,
    link_shares: LinkShares,
    consensus: Consensus,
    load: Arc<Load>,
    state: Mutex<State>,
    answered: Notify,
}

/// Where a request for a topic comes from.
pub enum Source {
    Call {
        deadline: Instant,
    },
    /// `waiting` is dropped when the stream may send its next request.
    Stream {
        deadline: Instant,
        waiting: oneshot::Sender<()>,
    },
    /// It waits as long as a stream, because a rejection would not undo its effect in the other cell.
    OtherCell {
        deadline: Instant,
    },
    /// Streams do not move with a connection. So their ends are published even after it has moved.
    Client {
        sender: Arc<ConnectionHandle>,
        ends_stream: bool,
    },
}

#[derive(Default)]
struct State {
    sizes: TopicSizes,
    hot_groups: HotGroups,
    /// By API.
    windows: HashMap<Arc<str>, PublishWindow<Sender, (Publish, GaugeGuard)>>,
}

/// Senders take turns. Backends have one turn for each topic, which keeps its order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Sender {
    Backends(TopicId),
    Client(ConnectionId),
}

struct Publish {
    request: AudienceRequest,
    topic: TopicId,
    payload_bytes: usize,
    source: Source,
    received_at: Instant,
    respond: AudienceResponder,
    /// None if a reload has removed the stage.
    stage: Option<Arc<StageMetrics>>,
    forwarder: Option<Arc<dyn Forwarder>>,
}

/// A publish that the nodes have not answered yet.
struct Begun {
    topic: Topic,
    id: TopicId,
    payload_bytes: usize,
    charge: Option<Ticket>,
    at: Instant,
    /// Its answer waits only for nodes, and not for clients.
    awaits_nodes: bool,
}

/// A message of a client for a group.
pub struct GroupMessage {
    pub group: Arc<str>,
    pub content: Content,
    /// Whether the sender is left out.
    pub no_echo: bool,
    pub key: Option<IdempotencyKey>,
    /// The size of the client's frame, which stays in memory until the answer.
    pub frame_bytes: usize,
    pub part: Option<StreamPart>,
}

impl Publishers {
    pub fn new(
        services: &Services,
        delivery: &Arc<Delivery>,
        forwarder: Arc<dyn Forwarder>,
    ) -> Arc<Publishers> {
        Arc::new(Publishers {
            traffic: GroupTraffic::default(),
            metrics: services.metrics.clone(),
            stages: services.stages.clone(),
            delivery: delivery.clone(),
            forwarder,
            link_shares: LinkShares::new(services.consensus.replica().clone()),
            consensus: services.consensus.clone(),
            load: services.load.clone(),
            state: Mutex::default(),
            answered: Notify::new(),
        })
    }

    /// Publishes a message of a client to a group.
    pub fn publish_from(
        self: &Arc<Publishers>,
        sender: &Arc<ConnectionHandle>,
        message: GroupMessage,
        respond: impl FnOnce(Result<Reached, DeliverError>) + Send + 'static,
    ) {
        let GroupMessage { group, content, no_echo, key, frame_bytes, part } = message;
        let mut span = TraceSpan::begin(SpanKind::Server, "publish", None);
        if let Some(span) = span.recording() {
            set_connection(span, &sender.info);
        }
        let ends_stream = matches!(part, Some(StreamPart::End { .. }));
        let source = Source::Client { sender: sender.clone(), ends_stream };
        let content_bytes = content.payload.len() + content.stream.as_deref().map_or(0, str::len);
        let mut request = AudienceRequest {
            topic: sender.topic(Audience::Group(group)),
            except: no_echo.then_some(sender.info.connection).into_iter().collect(),
            filter: None,
            taken_over_after: None,
            only: None,
            command: Command::Post(Post {
                from_user: sender.user_id(),
                idempotency_key: key,
                trace: span.context().map(Box::new),
                ..Post::from(Body::Typed(content))
            }),
        };
        let respond = move |reached: Result<Reached, DeliverError>| {
            // Members at a node that did not answer may stay connected without the message.
            let reached = reached.and_then(Reached::whole);
            trace::end(&mut span, &reached);
            drop(span);
            respond(reached);
        };
        let Topic { api, stage, .. } = &request.topic;
        if !self.stages.load().named(api, stage).is_some_and(|stage| stage.topics.spans_cells) {
            part.iter().for_each(StreamPart::begin);
            return self.send(request, source, Box::new(respond));
        }
        let api = api.clone();
        let this = self.clone();
        let counted = GaugeGuard::new(&self.load.metrics.publishes_waiting);
        let received_at = Instant::now();
        let own_part = part.clone();
        let begin = move |room: Result<Room, DeliverError>| {
            drop(counted);
            let room = match room {
                Ok(room) => room,
                Err(error) => {
                    this.on_dropped(&request.topic, error, received_at);
                    return respond(Err(error));
                }
            };
            let respond = move |reached: Result<Reached, DeliverError>| {
                let has_reached_all =
                    reached.as_ref().is_ok_and(|own| own.absent_cells().is_none());
                respond(reached);
                room.end(has_reached_all);
            };
            if let Some(end) = own_part.and_then(|part| part.replacement())
                && let Command::Post(Post { body: Body::Typed(content), .. }) = &mut request.command
            {
                content.stream = Some(end);
            }
            this.send(request, source, Box::new(respond));
        };
        let waiting = Waiting { sender: sender.clone(), part, begin: Box::new(begin) };
        self.link_shares.begin(&api, frame_bytes.max(content_bytes), waiting);
    }

    /// A client's publish has waited for other cells, and its connection has ended.
    fn on_dropped(&self, topic: &Topic, error: DeliverError, received_at: Instant) {
        self.metrics.publishes.on_published(&Err(error), received_at.elapsed());
        let stages = self.stages.load();
        let Some(stage) = stages.named(&topic.api, &topic.stage) else { return };
        stage.metrics.on_published(&Err(error));
        if error == DeliverError::Overloaded {
            stage.on_failure(Some("sendToGroup"), FailureReason::CellUnreachable, DROPPED);
        }
    }

    /// Sends a request to all connections of its topic, when it is its turn. If its stage says so, also to those of other cells.
    pub fn send(
        self: &Arc<Publishers>,
        request: AudienceRequest,
        source: Source,
        respond: AudienceResponder,
    ) {
        self.admit(request, source, Some(&self.forwarder), respond);
    }

    /// The same, but never to other cells.
    pub fn send_within_cell(
        self: &Arc<Publishers>,
        request: AudienceRequest,
        source: Source,
        respond: AudienceResponder,
    ) {
        self.admit(request, source, None, respond);
    }

    fn admit(
        self: &Arc<Publishers>,
        mut request: AudienceRequest,
        source: Source,
        forwarder: Option<&Arc<dyn Forwarder>>,
        respond: AudienceResponder,
    ) {
        let stages = self.stages.load();
        let stage = stages.named(&request.topic.api, &request.topic.stage);
        let spans_cells = stage.is_some_and(|stage| stage.topics.spans_cells);
        let forwarder = forwarder.filter(|_| spans_cells).cloned();
        let stage = stage.map(|stage| stage.metrics.clone());
        drop(stages);
        let Some(post) = request.command.post() else {
            let deadline = source.deadline();
            let respond = forward(forwarder, &mut request, deadline, respond);
            return self.delivery.publisher.send(request, deadline, None, respond);
        };
        let topic = request.topic.id();
        let payload_bytes = post.body.bytes();
        let now = Instant::now();
        let (sender, allowance) = match &source {
            Source::Client { sender, .. } => {
                (Sender::Client(sender.info.connection), CLIENT_ALLOWANCE)
            }
            Source::Call { .. } | Source::Stream { .. } | Source::OtherCell { .. } => {
                (Sender::Backends(topic), 0)
            }
        };
        let api = request.topic.api.clone();
        let publish = Publish {
            request,
            topic,
            payload_bytes,
            source,
            received_at: now,
            respond,
            stage,
            forwarder,
        };
        let is_paused = self.is_paused();
        let mut state = self.state.lock();
        if matches!(publish.request.topic.audience, Audience::Group(_))
            && state.hot_groups.on_publish(now, topic)
            && let Some(stage) = &publish.stage
        {
            stage.on_hot_group();
        }
        let is_full = state.windows.get_mut(&api).is_some_and(|window| !window.has_room(now));
        // A topic of unknown size must not pass as a small one.
        let waits = is_full && state.sizes.last(topic).is_none() && !publish.is_for_user();
        let cost = if waits { Some(WINDOW) } else { self.cost_of(&mut state.sizes, now, &publish) };
        if !state.windows.contains_key(&api) {
            // Callers may name any API.
            state.windows.retain(|_, window| !window.is_idle(now));
        }
        let window = state.windows.entry(api.clone()).or_default();
        if !is_paused && window.admits(now, sender, cost) {
            let charge = cost.map(|cost| window.charge(now, cost, publish.progress()));
            drop(state);
            return self.begin(publish, charge);
        }
        let is_first = !window.has_queues();
        let queued = window.wait(
            sender,
            allowance,
            (publish, GaugeGuard::new(&self.load.metrics.publishes_waiting)),
        );
        drop(state);
        match queued {
            Ok(()) if is_first => drop(tokio::spawn(self.clone().serve(api))),
            Ok(()) => (),
            Err((publish, _)) => self.reject(publish),
        }
    }

    /// Begins the publishes of an API that wait, until there are none.
    async fn serve(self: Arc<Publishers>, api: Arc<str>) {
        let mut checked_at = Instant::now();
        loop {
            let (answered, now, is_paused) =
                (self.answered.notified(), Instant::now(), self.is_paused());
            let (mut late, mut next) = (Vec::new(), None);
            let is_done = {
                let State { sizes, windows, .. } = &mut *self.state.lock();
                let Some(window) = windows.get_mut(&api) else { return };
                if now >= checked_at + LATE_INTERVAL {
                    checked_at = now;
                    if self.delivery.publisher.has_silent_peer() {
                        window.on_silent_node();
                    }
                    late = window
                        .take_late(..=Sender::Backends(TopicId(u64::MAX)), |(publish, _)| {
                            publish.is_late(now)
                        });
                }
                if !is_paused && let Some((publish, _)) = window.take_next(now) {
                    let cost = self.cost_of(sizes, now, &publish);
                    let charge = cost.map(|cost| window.charge(now, cost, publish.progress()));
                    next = Some((publish, charge));
                }
                !window.has_queues()
            };
            late.into_iter().for_each(|(publish, _)| self.reject(publish));
            match next {
                Some((publish, charge)) => {
                    if charge.is_some() && now > publish.received_at + NOTICEABLE {
                        self.load.on_publisher_slowed();
                    }
                    self.begin(publish, charge);
                    tokio::task::yield_now().await;
                }
                None if is_done => return,
                None => drop(tokio::time::timeout(ROOM_INTERVAL, answered).await),
            }
        }
    }

    fn cost_of(&self, sizes: &mut TopicSizes, now: Instant, publish: &Publish) -> Option<u64> {
        let cost = |members| cost(members, publish.payload_bytes, self.load.is_behind());
        match sizes.estimate(now, publish.topic) {
            Some(members) => cost(members),
            None if publish.is_for_user() => cost(1),
            // The answer is late for another reason than the size.
            None if self.delivery.publisher.has_silent_peer() => cost(sizes.last(publish.topic)?),
            // A few may begin before the size is known.
            None => {
                let guess = cost(self.consensus.replica().read(Directory::len));
                guess.map(|cost| cost.min(WINDOW / 8)).max(cost(sizes.last(publish.topic)?))
            }
        }
    }

    fn begin(self: &Arc<Publishers>, publish: Publish, charge: Option<Ticket>) {
        let Publish {
            mut request,
            topic,
            payload_bytes,
            source,
            respond,
            received_at,
            stage,
            forwarder,
        } = publish;
        let begun = Begun {
            topic: request.topic.clone(),
            id: topic,
            payload_bytes,
            charge,
            at: Instant::now(),
            awaits_nodes: request
                .command
                .post()
                .is_some_and(|post| post.progress == Progress::Accepted),
        };
        let publishers = self.clone();
        let settle =
            move |reached: &Result<Reached, DeliverError>| publishers.settle(begun, reached);
        let metrics = self.metrics.clone();
        // Each cell counts its own part.
        let counted = move |respond: AudienceResponder| {
            move |reached: Result<Reached, DeliverError>| {
                metrics.publishes.on_published(&reached, received_at.elapsed());
                stage.iter().for_each(|stage| stage.on_published(&reached));
                respond(reached);
            }
        };
        match source {
            Source::Client { sender, ends_stream } => {
                let (delivery, owner) = (self.delivery.clone(), sender.owner);
                let publish = move |permitted: Answered| match permitted {
                    Err(error) if !(error == DeliverError::MOVED && ends_stream) => {
                        settle(&Err(error));
                        counted(respond)(Err(error));
                    }
                    _ => {
                        // The wait for the permit may have lasted a whole pause.
                        let deadline = Instant::now() + PUBLISH_TIMEOUT;
                        let respond = counted(forward(forwarder, &mut request, deadline, respond));
                        delivery.publisher.send_and_settle(
                            request,
                            deadline,
                            Some(owner),
                            respond,
                            settle,
                        );
                    }
                };
                OwnerCheck::in_order(&sender, Box::new(publish));
            }
            Source::Call { deadline }
            | Source::Stream { deadline, .. }
            | Source::OtherCell { deadline } => {
                let respond = counted(forward(forwarder, &mut request, deadline, respond));
                self.delivery.publisher.send_and_settle(request, deadline, None, respond, settle);
            }
        }
    }

    /// Learns the topic's size from the answers, and charges the window for the real cost.
    fn settle(&self, begun: Begun, reached: &Result<Reached, DeliverError>) {
        let Begun { topic, id, payload_bytes, charge, at, awaits_nodes } = begun;
        let now = Instant::now();
        let deliveries = reached.as_ref().map_or(0, |reached| reached.accepted);
        self.traffic.on_published(now, &topic, payload_bytes, deliveries);
        let mut state = self.state.lock();
        let Reached { mut members_seen, mut busy, nodes_unknown, .. } =
            *reached.as_ref().unwrap_or(&Reached::default());
        if reached.as_ref().is_ok_and(|own| own.nodes_unknown == 0 && !own.is_outdated) {
            state.sizes.on_reached(now, id, members_seen);
        } else if nodes_unknown > 0 && awaits_nodes && !self.delivery.publisher.has_silent_peer() {
            // That node is still at work, perhaps for as long again.
            members_seen = members_seen.max(state.sizes.last(id).unwrap_or(0));
            busy = busy.max(now - at);
        }
        if let Some(cost) = cost(members_seen, payload_bytes, charge.is_some()) {
            let window = state.windows.entry(topic.api).or_default();
            let ticket = charge.unwrap_or_else(|| window.charge(now, cost, Progress::Accepted));
            window.on_answered(now, ticket, cost, busy);
            self.answered.notify_waiters();
        }
    }

    fn reject(&self, publish: Publish) {
        let refusal =
            Err(if self.is_paused() { DeliverError::NO_QUORUM } else { DeliverError::Overloaded });
        if refusal == Err(DeliverError::Overloaded) {
            self.load.on_publisher_slowed();
            self.load.metrics.publishes_refused.increment(1);
        }
        self.metrics.publishes.on_published(&refusal, publish.received_at.elapsed());
        publish.stage.iter().for_each(|stage| stage.on_published(&refusal));
        self.traffic.on_published(Instant::now(), &publish.request.topic, publish.payload_bytes, 0);
        (publish.respond)(refusal);
    }

    fn is_paused(&self) -> bool {
        let lease = self.consensus.lease();
        lease.is_paused() && !lease.serves_without_quorum()
    }
}

impl Source {
    /// When the outcome of a request that begins now must be known.
    pub fn deadline(&self) -> Instant {
        match self {
            Source::Call { deadline }
            | Source::Stream { deadline, .. }
            | Source::OtherCell { deadline } => *deadline,
            Source::Client { .. } => Instant::now() + PUBLISH_TIMEOUT,
        }
    }
}

impl Publish {
    fn progress(&self) -> Progress {
        self.request.command.post().map_or(Progress::Accepted, |post| post.progress)
    }

    fn is_for_user(&self) -> bool {
        matches!(self.request.topic.audience, Audience::User(_))
    }

    /// Half of a backend's time is left for the delivery.
    fn is_late(&self, now: Instant) -> bool {
        let half = |deadline: Instant| (deadline - self.received_at) / 2;
        let wait_max = match self.source {
            Source::Call { deadline } => half(deadline).min(CALL_WAIT_MAX),
            Source::Stream { deadline, .. } | Source::OtherCell { deadline } => half(deadline),
            Source::Client { .. } => return false,
        };
        now > self.received_at + wait_max
    }
}

fn forward(
    forwarder: Option<Arc<dyn Forwarder>>,
    request: &mut AudienceRequest,
    deadline: Instant,
    respond: AudienceResponder,
) -> AudienceResponder {
    match forwarder {
        Some(forwarder) => forwarder.forward(request, deadline, respond),
        None => respond,
    }
}
