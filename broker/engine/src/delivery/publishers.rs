//! Admits and sends the requests for a *topic*: a group, a user or a whole *stage* (one instance of
//! an API). It pushes overload back to publishers: each publish waits until the `Admission`, which
//! keeps a queue for each API, lets it begin.
//!
//! A publish needs a *permit* for capacity in its API's *window*, which limits the publishes in
//! progress. If it also goes to other *cells* (linked clusters), it needs capacity on the links to
//! them. A single call of a backend waits briefly, and is then rejected. Clients, and the request
//! streams of backends, are slowed instead: they are not read while their publishes wait.
//!
//! A client's publish also waits while this node is *paused* (its lease from the cluster's leader
//! has expired). It then passes the [`OwnerCheck`], which confirms that this node still owns the
//! client's connection.
//!
//! A client can *stream* one message to a group, as several *pieces* and an *end*. Each of these is
//! a publish with a [`StreamPart`]. If a piece is dropped, the stream is *cut short*: its end then
//! says that it was cancelled. Once a piece is admitted, the end is *owed* to the members, and must
//! not be dropped.
//!
//! A publish goes through `admit`, `begin`, `check_owner` (only for clients) and `deliver`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_api_gateway::failures::FailureReason;
use posthorn_cluster::bans::{ClientIdentity, TokenAge};
use posthorn_cluster::cell_link::LinkCapacity;
use posthorn_cluster::directory::Directory;
use posthorn_consensus::Consensus;
use posthorn_delivery::groups::admission::stream_parts::{StreamLane, StreamPart, WaitingEnds};
use posthorn_delivery::groups::admission::{
    Admission, AdmissionStep, NodeConditions, PublishOffer, PublishOrigin, PublishPermit,
    PublishRejection,
};
use posthorn_delivery::host::BoxThen;
use posthorn_delivery::owner_check::OwnerCheck;
use posthorn_stages::request_record::set_connection;
use posthorn_telemetry::load::Load;
use posthorn_telemetry::{GaugeGuard, HotGroups, Metrics, SpanKind, StageMetrics, TraceSpan};
use posthorn_types::message::command::{AudienceRequest, Command};
use posthorn_types::message::content::Content;
use posthorn_types::message::history::HistoryError;
use posthorn_types::message::idempotency::IdempotencyKey;
use posthorn_types::message::outcome::{CommandOutcome, DeliverError, Outcome, Reached};
use posthorn_types::message::post::{Post, PostBody};
use posthorn_types::message::topic::{Audience, Topic};
use posthorn_types::sync::Mutex;
use tokio::sync::{Notify, oneshot};

use crate::delivery::recent_traffic::GroupTraffic;
use crate::delivery::{ConnectionHandle, Delivery, trace};
use crate::services::{CurrentStages, Services};

/// How often waiting publishes check for capacity.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum time to publish a client's message, once it has begun. It outlasts a pause of the
/// default length.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(65);
const LINK_FULL: &str = "a link to another cell is full, so a publish was rejected";
const ABANDONED_ON_SLOW_LINK: &str =
    "the link is too slow, so a message of a client that has left was dropped";

/// The callback for the outcome of a request for a group, a user or a stage.
pub type AudienceResponder = BoxThen<Result<Reached, DeliverError>>;

/// Passes the requests of stages with `cells: all` on to the other cells.
pub trait Forwarder: Send + Sync {
    /// Sends the request to the other cells at once. Returns a callback for this cell's result.
    /// `respond` gets the total of all cells, once that callback has been called.
    fn forward(
        &self,
        request: &mut AudienceRequest,
        deadline: Instant,
        respond: AudienceResponder,
    ) -> AudienceResponder;

    /// Returns the capacity of the API's fullest link. It is called under the lock of the
    /// admission.
    fn room(&self, api: &str) -> LinkCapacity;
}

/// Admits and sends the requests for groups, users and stages.
pub struct Publishers {
    pub(crate) traffic: GroupTraffic,
    metrics: Arc<Metrics>,
    stages: CurrentStages,
    delivery: Arc<Delivery>,
    forwarder: Arc<dyn Forwarder>,
    /// The ends of clients' streams that wait for the results of their pieces in other cells.
    waiting_ends: WaitingEnds,
    consensus: Consensus,
    load: Arc<Load>,
    state: Mutex<PublishersState>,
    /// Notified when a publish has released capacity.
    capacity_released: Notify,
}

/// Where a request for a topic comes from.
pub enum RequestSource {
    /// A single call of a backend.
    Call { deadline: Instant },
    /// A backend's stream of requests. `waiting` is dropped when the stream may send its next
    /// request.
    Stream { deadline: Instant, waiting: oneshot::Sender<()> },
    /// Another cell. Its request may wait as long as one of `Stream`. It is not rejected early,
    /// because that would not undo its effect in the cell that has sent it.
    OtherCell { deadline: Instant },
    /// A client of a hub (an endpoint for Web PubSub's client libraries). The other fields are
    /// those of [`GroupMessage`].
    Client { sender: Arc<ConnectionHandle>, frame_bytes: usize, part: Option<StreamPart> },
}

/// The state that all publishes share, behind one lock.
#[derive(Default)]
struct PublishersState {
    admission: Admission<QueuedPublish>,
    /// Detects groups with very many publishes, for the metrics.
    hot_groups: HotGroups,
}

/// A publish that waits for its permit.
struct QueuedPublish {
    request: AudienceRequest,
    source: RequestSource,
    respond: AudienceResponder,
    /// The metrics of the topic's stage. `None` if a reload has removed the stage.
    stage: Option<Arc<StageMetrics>>,
    /// Counts the publish in a gauge while it waits.
    waiting: Option<GaugeGuard>,
}

/// The cells that a request goes to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CellReach {
    /// All cells if the stage has `cells: all`, and otherwise this one.
    AsConfigured,
    LocalOnly,
}

/// A message of a client for a group.
pub struct GroupMessage {
    pub group: Arc<str>,
    pub content: Content,
    /// Whether the sender is left out.
    pub no_echo: bool,
    pub key: Option<IdempotencyKey>,
    /// The size of the client's frame, which stays in memory until the publish has its outcome.
    pub frame_bytes: usize,
    /// Set if the message belongs to a stream of the client.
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
            waiting_ends: WaitingEnds::default(),
            consensus: services.consensus.clone(),
            load: services.load.clone(),
            state: Mutex::default(),
            capacity_released: Notify::new(),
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

        let source = RequestSource::Client { sender: sender.clone(), frame_bytes, part };
        let except = if no_echo { Some(sender.info.connection) } else { None };
        let request = AudienceRequest {
            topic: sender.topic(Audience::Group(group)),
            except: except.into_iter().collect(),
            filter: None,
            taken_over_after: None,
            only: None,
            command: Command::Post(
                Post {
                    from_user: sender.user_id(),
                    idempotency_key: key,
                    trace: span.context().map(Box::new),
                    ..Post::from(PostBody::Typed(content))
                }
                .into(),
            ),
        };

        let respond = move |reached: Result<Reached, DeliverError>| {
            // Report a failure if some node has not responded, because its members may stay
            // connected without the message.
            let reached = reached.and_then(Reached::require_no_hidden_loss);
            trace::end(&mut span, &reached);
            drop(span);
            respond(reached);
        };
        self.send(request, source, Box::new(respond));
    }

    /// Sends a request to all connections of its topic, once it is admitted. If its stage has
    /// `cells: all`, this includes the connections of other cells.
    pub fn send(
        self: &Arc<Publishers>,
        request: AudienceRequest,
        source: RequestSource,
        respond: AudienceResponder,
    ) {
        self.admit(request, source, CellReach::AsConfigured, respond);
    }

    /// Like [`Publishers::send`], but never to other cells.
    pub fn send_within_cell(
        self: &Arc<Publishers>,
        request: AudienceRequest,
        source: RequestSource,
        respond: AudienceResponder,
    ) {
        self.admit(request, source, CellReach::LocalOnly, respond);
    }

    /// Whether a publish for `topic` may still be waiting for admission. This considers only the
    /// publishes that were passed to `send_within_cell` by the time `received_by`.
    pub fn may_hold(&self, topic: &Topic, received_by: Instant) -> bool {
        self.state.lock().admission.may_have_waiting(&topic.api, topic.id(), received_by)
    }

    /// Offers a publish to the admission, which begins it, rejects it or lets it wait. Other
    /// commands are sent at once.
    fn admit(
        self: &Arc<Publishers>,
        mut request: AudienceRequest,
        source: RequestSource,
        reach: CellReach,
        mut respond: AudienceResponder,
    ) {
        let stages = self.stages.load();
        let stage = stages.named(&request.topic.api, &request.topic.stage);
        // The stage exists, but this node cannot serve it. Without the stage's settings, a publish
        // could bypass its history or miss other cells.
        if stage.is_none()
            && request.command.post().is_some()
            && stages.is_unserved(&request.topic.api, &request.topic.stage)
        {
            if let RequestSource::Client { part: Some(part), .. } = &source {
                part.cut_short();
            }
            respond(Err(DeliverError::BUSY));
            return;
        }

        let spans_cells = reach == CellReach::AsConfigured
            && match stage {
                Some(stage) => stage.topics.spans_cells,
                None => stages.spans_cells(&request.topic.api, &request.topic.stage),
            };
        let stage = stage.map(|stage| stage.metrics.clone());
        drop(stages);
        // Only a command that carries a message (a `Post`) is a publish, and needs admission.
        let Some(post) = request.command.post() else {
            let deadline = source.deadline();
            if spans_cells {
                respond = self.forwarder.forward(&mut request, deadline, respond);
            }
            self.delivery.publisher().send(request, deadline, None, respond);
            return;
        };

        let api = request.topic.api.clone();
        let offer = PublishOffer {
            origin: source.origin(spans_cells),
            topic: request.topic.id(),
            is_for_user: matches!(request.topic.audience, Audience::User(_)),
            payload_bytes: post.body.bytes(),
            link_bytes: if spans_cells { Some(bytes_on_link(&post.body)) } else { None },
            progress: post.progress,
            received_at: Instant::now(),
            publish: QueuedPublish { request, source, respond, stage, waiting: None },
        };

        let mut state = self.state.lock();
        if matches!(offer.publish.request.topic.audience, Audience::Group(_))
            && state.hot_groups.on_publish(offer.received_at, offer.topic)
            && let Some(stage) = &offer.publish.stage
        {
            stage.on_hot_group();
        }
        let step = state.admission.offer(&**self, &api, offer);
        drop(state);

        match step {
            AdmissionStep::Begin(offer, permit) => self.begin(offer, permit),
            AdmissionStep::Reject(offers, why) => {
                for offer in offers {
                    self.reject(offer, why);
                }
            }
            // No task serves this API's queue yet, so start one.
            AdmissionStep::Wait => {
                tokio::spawn(self.clone().serve_queue(api));
            }
            // The publish is queued, and a task already serves the queue.
            AdmissionStep::Done => (),
        }
    }

    /// Begins the waiting publishes of an API as capacity becomes free, until none is left.
    async fn serve_queue(self: Arc<Publishers>, api: Arc<str>) {
        loop {
            let released = self.capacity_released.notified();
            let now = Instant::now();
            let step = self.state.lock().admission.poll(now, &*self, &api);
            match step {
                AdmissionStep::Begin(offer, permit) => {
                    if permit.is_slowed {
                        self.load.on_publisher_slowed();
                    }
                    self.begin(offer, permit);
                    tokio::task::yield_now().await;
                }
                AdmissionStep::Reject(offers, why) => {
                    for offer in offers {
                        self.reject(offer, why);
                    }
                }
                AdmissionStep::Wait => {
                    let _ = tokio::time::timeout(POLL_INTERVAL, released).await;
                }
                AdmissionStep::Done => return,
            }
        }
    }

    /// Begins a publish that has got its permit. A client's publish must first pass further checks.
    fn begin(
        self: &Arc<Publishers>,
        mut offer: PublishOffer<QueuedPublish>,
        permit: PublishPermit,
    ) {
        offer.publish.waiting = None;
        let RequestSource::Client { sender, part, .. } = &offer.publish.source else {
            // A backend's publish needs no further checks.
            let permitted = Ok(());
            self.deliver(offer, permit, permitted);
            return;
        };
        let sender = sender.clone();
        let part = part.clone();
        if let Some(part) = &part {
            part.on_admitted();
        }
        // Only a publish that goes to other cells has `link_bytes`.
        if offer.link_bytes.is_none() {
            self.check_owner(&sender, offer, permit);
            return;
        }

        // The publish also goes to other cells. The end of a stream then waits for the results of
        // its pieces. A *lane* is one client's messages to one group, and its later messages wait
        // behind that end. `send_or_queue` calls the closure when this publish may go on, which is
        // usually at once.
        let publishers = self.clone();
        let lane = (sender.info.connection, offer.topic);
        let api = offer.publish.request.topic.api.clone();
        let has_passed = self.waiting_ends.send_or_queue(lane, part.clone(), move |()| {
            if publishers.is_closed_or_banned(&sender) {
                if let Some(part) = &part {
                    part.cut_short();
                }
                // Members that have got a piece must still get the end.
                if !part.as_ref().is_some_and(StreamPart::is_owed) {
                    publishers.deliver(offer, permit, Err(DeliverError::Gone));
                    return;
                }
            }
            if let Some(part) = part {
                offer.publish = publishers.track_part_result(lane, part, offer.publish);
            }
            publishers.check_owner(&sender, offer, permit);
        });
        // While the publish waits in its lane, it must not take capacity in the window.
        if !has_passed {
            self.state.lock().admission.on_delayed(Instant::now(), &api, permit);
        }
    }

    /// Whether a backend has closed or banned a client. The client's waiting publishes must then be
    /// dropped, even if they have waited long for a slow link.
    ///
    /// A ban cannot close a client that has left, so the bans are checked for such a client.
    fn is_closed_or_banned(&self, sender: &Arc<ConnectionHandle>) -> bool {
        sender.read(|session| {
            if session.is_closed_by_backend() {
                return true;
            }
            if !session.is_over() {
                return false;
            }
            // Check the client as if it had no token, so that the age of its token plays no part.
            let client = ClientIdentity {
                token: TokenAge::Absent,
                ..session.profile.identity(&sender.info)
            };
            self.delivery.bans().authorize(&client).is_err()
        })
    }

    /// Wraps the callback of a publish, so that it records the result in the stream's `part`, and
    /// then releases a stream's end that may be waiting in `lane`.
    fn track_part_result(
        self: &Arc<Publishers>,
        lane: StreamLane,
        part: StreamPart,
        mut publish: QueuedPublish,
    ) -> QueuedPublish {
        part.on_sent();
        let publishers = self.clone();
        let respond = publish.respond;
        publish.respond = Box::new(move |total| {
            part.on_result(&total);
            publishers.waiting_ends.release(lane);
            respond(total);
        });
        publish
    }

    /// Delivers a client's publish once the [`OwnerCheck`] has its result.
    fn check_owner(
        self: &Arc<Publishers>,
        sender: &Arc<ConnectionHandle>,
        offer: PublishOffer<QueuedPublish>,
        permit: PublishPermit,
    ) {
        let publishers = self.clone();
        let ends_stream = matches!(offer.publish.source.part(), Some(StreamPart::End { .. }));
        let deliver = move |permitted: CommandOutcome| match permitted {
            // A stream does not move to another node with its connection. So this node publishes
            // the end even after the connection has moved.
            Err(DeliverError::MOVED) if ends_stream => publishers.deliver(offer, permit, Ok(())),
            permitted => publishers.deliver(offer, permit, permitted.map(drop)),
        };
        OwnerCheck::perform_in_order(sender, Box::new(deliver));
    }

    /// Sends a publish, or fails it with the error in `permitted`. In both cases, its permit is
    /// released.
    fn deliver(
        self: &Arc<Publishers>,
        offer: PublishOffer<QueuedPublish>,
        permit: PublishPermit,
        permitted: Outcome,
    ) {
        let PublishOffer { payload_bytes, link_bytes, received_at, publish, .. } = offer;
        let QueuedPublish { mut request, source, mut respond, stage, .. } = publish;
        if permitted.is_err()
            && let Some(part) = source.part()
        {
            part.cut_short();
        }
        // If the stream is cancelled or incomplete, its end must say so.
        if let Some(end) = source.part().and_then(StreamPart::replacement)
            && let Some(Post { body: PostBody::Typed(content), .. }) = request.command.post_mut()
        {
            content.stream = Some(end);
        }

        // The deadline is computed only now, because a client's wait for the owner check may have
        // lasted a whole pause.
        let deadline = source.deadline();
        // The capacity on the links is released once all cells have responded.
        if link_bytes.is_some() {
            let publishers = self.clone();
            let api = request.topic.api.clone();
            respond = Box::new(move |total| {
                publishers.state.lock().admission.on_ended(&api, permit);
                publishers.capacity_released.notify_waiters();
                respond(total);
            });
            if permitted.is_ok() {
                respond = self.forwarder.forward(&mut request, deadline, respond);
            }
        }

        // Called once all of this cell's nodes have responded. That may be after `respond`, if the
        // sender has limited its wait.
        let publishers = self.clone();
        let topic = request.topic.clone();
        let is_from_backend = source.client().is_none();
        let on_settled = move |reached: &Result<Reached, DeliverError>| {
            if is_from_backend && let Err(DeliverError::History(error)) = reached {
                publishers.list_if_invalid(&topic, *error);
            }
            let now = Instant::now();
            let reached = reached.as_ref().ok();
            publishers.traffic.on_published(
                now,
                &topic,
                payload_bytes,
                reached.map_or(0, |reached| reached.accepted),
            );
            let has_freed_capacity = publishers.state.lock().admission.on_nodes_responded(
                now,
                &*publishers,
                &topic.api,
                permit,
                reached,
            );
            if has_freed_capacity {
                publishers.capacity_released.notify_waiters();
            }
        };

        let metrics = self.metrics.clone();
        // Each cell counts only its own part in its metrics.
        let respond = move |reached: Result<Reached, DeliverError>| {
            metrics.publishes.on_published(&reached, received_at.elapsed());
            if let Some(stage) = &stage {
                stage.on_published(&reached);
            }
            respond(reached);
        };

        if let Err(error) = permitted {
            on_settled(&Err(error));
            respond(Err(error));
            return;
        }
        let owner = source.client().map(|sender| sender.owner);
        self.delivery.publisher().send_and_settle(request, deadline, owner, respond, on_settled);
    }

    /// Lists a publish among its stage's failures if it has broken a rule of its history.
    fn list_if_invalid(&self, topic: &Topic, error: HistoryError) {
        let is_invalid = matches!(
            error,
            HistoryError::NotForAll | HistoryError::NeedsKey | HistoryError::TooLarge
        );
        if is_invalid && let Some(stage) = self.stages.load().named(&topic.api, &topic.stage) {
            stage.on_failure(None, FailureReason::PostFailed, &error.to_string());
        }
    }

    /// Fails a publish that the admission has rejected, and counts it.
    fn reject(&self, offer: PublishOffer<QueuedPublish>, rejection: PublishRejection) {
        let QueuedPublish {
            request: AudienceRequest { topic, .. }, source, respond, stage, ..
        } = offer.publish;
        let record_link_failure = |route, error| {
            if let Some(stage) = self.stages.load().named(&topic.api, &topic.stage) {
                stage.on_failure(route, FailureReason::CellUnreachable, error);
            }
        };

        let outcome = Err(match rejection {
            PublishRejection::Paused => DeliverError::NO_QUORUM,
            PublishRejection::WindowFull => {
                self.load.on_publisher_slowed();
                self.load.metrics.publishes_refused.increment(1);
                DeliverError::Overloaded
            }
            PublishRejection::LinkFull => {
                record_link_failure(None, LINK_FULL);
                self.load.metrics.publishes_refused.increment(1);
                DeliverError::Overloaded
            }
            PublishRejection::Abandoned => {
                record_link_failure(Some("sendToGroup"), ABANDONED_ON_SLOW_LINK);
                DeliverError::Overloaded
            }
        });

        if let Some(part) = source.part() {
            part.cut_short();
        }
        self.metrics.publishes.on_published(&outcome, offer.received_at.elapsed());
        if let Some(stage) = &stage {
            stage.on_published(&outcome);
        }
        let deliveries = 0;
        self.traffic.on_published(Instant::now(), &topic, offer.payload_bytes, deliveries);
        respond(outcome);
    }
}

impl NodeConditions<QueuedPublish> for Publishers {
    fn is_paused(&self) -> bool {
        let lease = self.consensus.lease();
        lease.is_paused() && !lease.serves_without_quorum()
    }

    fn is_behind(&self) -> bool {
        self.load.is_behind()
    }

    fn has_silent_peer(&self) -> bool {
        self.delivery.publisher().has_silent_peer()
    }

    fn connections(&self) -> u64 {
        self.consensus.replica().read(Directory::len)
    }

    fn link_capacity(&self, api: &str) -> LinkCapacity {
        self.forwarder.room(api)
    }

    /// Whether the publish is from a client that has left. The end of a stream that has begun is
    /// never abandoned, because the members must get it.
    fn is_abandoned(&self, QueuedPublish { source, .. }: &QueuedPublish) -> bool {
        !source.part().is_some_and(StreamPart::is_owed)
            && source.client().is_some_and(|sender| sender.read(|session| session.is_over()))
    }

    fn on_waiting(&self, publish: &mut QueuedPublish) {
        publish.waiting = Some(GaugeGuard::new(&self.load.metrics.publishes_waiting));
    }
}

impl RequestSource {
    /// When the outcome of a request that begins now must be known.
    pub fn deadline(&self) -> Instant {
        match self {
            RequestSource::Call { deadline }
            | RequestSource::Stream { deadline, .. }
            | RequestSource::OtherCell { deadline } => *deadline,
            RequestSource::Client { .. } => Instant::now() + PUBLISH_TIMEOUT,
        }
    }

    /// Describes the sender for the admission.
    fn origin(&self, spans_cells: bool) -> PublishOrigin {
        match *self {
            RequestSource::Call { deadline } => PublishOrigin::Call { deadline },
            RequestSource::Stream { deadline, .. } | RequestSource::OtherCell { deadline } => {
                PublishOrigin::Stream { deadline }
            }
            RequestSource::Client { ref sender, frame_bytes, .. } => {
                // With `user`, all connections of that user share one turn in the admission's
                // queue.
                let user = if spans_cells { sender.user_id() } else { None };
                PublishOrigin::Client { connection: sender.info.connection, user, frame_bytes }
            }
        }
    }

    fn client(&self) -> Option<&ConnectionHandle> {
        let RequestSource::Client { sender, .. } = self else { return None };
        Some(sender)
    }

    fn part(&self) -> Option<&StreamPart> {
        let RequestSource::Client { part, .. } = self else { return None };
        part.as_ref()
    }
}

/// Returns the size that a message counts with on a link to another cell.
fn bytes_on_link(body: &PostBody) -> usize {
    let PostBody::Typed(content) = body else { return body.bytes() };
    content.payload.len() + content.stream.as_deref().map_or(0, str::len)
}
