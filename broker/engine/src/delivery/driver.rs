//! Implements the trait [`Host`], through which the core's `Delivery` uses this node's clock, Raft
//! log, network and tasks. It makes no decisions.
//!
//! Requests to other nodes travel over the *fabric*, which is QUIC. They are addressed to a
//! [`NodeRun`]. Requests in the same *lane* arrive in order.

use std::collections::BTreeMap;
use std::panic::Location;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use posthorn_base::batch::Batches;
use posthorn_base::clock::{boot_now, epoch_ms};
use posthorn_base::draining::Draining;
use posthorn_cluster::directory::Directory;
use posthorn_cluster::directory::update_batcher::{ChangeNumber, DirectoryChange};
use posthorn_cluster::leases::liveness::BootTime;
use posthorn_cluster::membership::zones::Zones;
use posthorn_consensus::Consensus;
use posthorn_delivery::handle::Handle;
use posthorn_delivery::host::{
    BoxThen, DeliveryEvent, Host, LeaseStatus, Responder, Synchronized, Then,
};
use posthorn_delivery::request::{Broadcast, PeerRequest, PeerResponse, Reply, ResponseHandler};
use posthorn_fabric::{Destination, Fabric, LANES};
use posthorn_session::Accepted;
use posthorn_session::messages::outgoing::Outgoing;
use posthorn_telemetry::load::Load;
use posthorn_telemetry::{Metrics, Posted, api_history_bytes};
use posthorn_types::connection_info::ConnectionInfo;
use posthorn_types::ids::{NodeId, NodeRun};
use posthorn_types::message::command::{AudienceRequest, ConnectionRequest};
use posthorn_types::message::history::HistoryRule;
use posthorn_types::message::outcome::{DeliverError, PostError, Reached};
use posthorn_types::message::topic::Topic;
use posthorn_types::probe::{Probe, Section};
use prost::Message as _;
use tokio::sync::mpsc;

use crate::delivery::wire::{answers, records};
use crate::delivery::{events, trace, wire};
use crate::services::{CurrentStages, Services};
use crate::sessions::Attachment;
use crate::sessions::tail::{MessagePreview, TailEventKind};

/// The extra delay of a publisher when the queues of clients are completely full, or memory is
/// short. Below that, the delay grows with the square of the queues' fullness.
const FULL_DELAY: Duration = Duration::from_secs(4);
/// How long a publish waits for this node's replica of the directory if the replica is behind. The
/// wait is short, because new copies of connections at all nodes wait for that publish.
const BEHIND_WAIT_MAX: Duration = Duration::from_millis(750);

/// The real environment of the core's delivery. The simulation has another.
pub struct Driver {
    consensus: Consensus,
    fabric: Fabric,
    stages: CurrentStages,
    draining: Arc<Draining>,
    load: Arc<Load>,
    metrics: Arc<Metrics>,
    /// Called when an open connection has joined or left a group. The arguments are the connection,
    /// the group's name, and whether it has joined.
    pub on_group: OnceLock<Box<OnGroup>>,
    /// Passes the connections that this node has taken over to the listeners for clients. The queue
    /// is bounded by the number of copies.
    taken_over: mpsc::UnboundedSender<Arc<Handle<Driver>>>,
    /// Runs short tasks one after the other, on the thread that wakes them.
    batches: Batches,
    /// Runs the steps of long work as ordinary Tokio tasks, on any thread.
    workers: tokio::runtime::Handle,
}

/// The callback in [`Driver::on_group`].
type OnGroup = dyn Fn(&Arc<Handle<Driver>>, &str, bool) + Send + Sync;

impl Driver {
    /// Creates the driver, and a receiver for the connections that this node takes over.
    pub fn new(services: &Services) -> (Driver, mpsc::UnboundedReceiver<Arc<Handle<Driver>>>) {
        let (taken_over, receiver) = mpsc::unbounded_channel();
        let Services { consensus, fabric, stages, draining, load, metrics } = services.clone();
        let driver = Driver {
            consensus,
            fabric,
            stages,
            draining,
            load,
            metrics,
            on_group: OnceLock::new(),
            taken_over,
            batches: Batches::current(),
            workers: tokio::runtime::Handle::current(),
        };
        (driver, receiver)
    }

    /// Waits until the run's lease is renewed, or the run has ended.
    pub async fn wait_to_act(&self, run: NodeRun) {
        self.consensus.lease().wait_to_act(run).await;
    }

    /// Sends an encoded request to another run, and calls `then` with its encoded response. Frames
    /// with the same `lane` arrive in order.
    fn send_frame(
        &self,
        to: NodeRun,
        lane: u64,
        frame: Bytes,
        timeout: Duration,
        then: impl Then<Result<Bytes, PostError>>,
    ) {
        let Some(peer) = self.consensus.peer(to) else {
            then(Err(PostError::NotSent));
            return;
        };
        let destination = Destination { incarnation: to.incarnation, order_key: lane };
        self.fabric.post(&peer, destination, frame, then, timeout);
    }

    /// Sends a command for one connection to its owner.
    fn forward(
        &self,
        to: NodeRun,
        lane: u64,
        request: &ConnectionRequest,
        timeout: Duration,
        handler: impl ResponseHandler,
    ) {
        let connection = request.connection;
        let post = request.command.post();
        let mut span = trace::begin_forwarding(post, to.node);
        // Only posts are counted in the metrics.
        let measurement =
            if post.is_some() { Some((self.metrics.clone(), Instant::now())) } else { None };
        let frame = wire::encode_request(Some(to), request, &span);

        self.send_frame(to, lane, frame, timeout, move |response| {
            let outcome = match response {
                Ok(response) => answers::decode_response(connection, response),
                Err(error) => Err(handler.explain(error)),
            };
            if let Some((metrics, started)) = measurement {
                metrics.posts.forwarded.at(outcome_label(&outcome)).increment(1);
                metrics.posts.forward_seconds.at(outcome_label(&outcome)).record(started.elapsed());
            }
            trace::end(&mut span, &outcome);
            handler.on_response(Ok(PeerResponse::Connection(outcome)));
        });
    }

    /// Sends a command for a group, a user or a stage to another node, which applies it to its own
    /// connections.
    fn broadcast(
        &self,
        to: NodeRun,
        lane: u64,
        broadcast: &Broadcast,
        timeout: Duration,
        handler: impl ResponseHandler,
    ) {
        let mut span = trace::begin_forwarding(broadcast.request.command.post(), to.node);
        let frame = wire::encode_broadcast(to, broadcast, &span);

        self.send_frame(to, lane, frame, timeout, move |response| {
            let decoded = response.map(|response| answers::decode_reached(to, &response));
            match &decoded {
                Ok(Ok(reached)) => trace::end_publishing(&mut span, reached),
                Ok(Err(_)) | Err(_) => trace::end_publishing(&mut span, &Reached::unknown_node()),
            }
            drop(span);
            handler.on_response(decoded.map(PeerResponse::Broadcast));
        });
    }
}

impl Host for Driver {
    type Attachment = Attachment;
    const LANES: u64 = LANES as u64;

    fn lanes(&self) -> u64 {
        self.fabric.lanes() as u64
    }

    fn now(&self) -> Instant {
        Instant::now()
    }

    fn epoch_s(&self) -> u64 {
        epoch_ms() / 1000
    }

    fn epoch_ms(&self) -> u64 {
        epoch_ms()
    }

    fn boot_time(&self) -> BootTime {
        boot_now()
    }

    #[track_caller]
    fn after(&self, delay: Duration, then: impl FnOnce() + Send + 'static) {
        if delay.is_zero() {
            self.batches.spawn(async { then() });
        } else {
            self.batches.spawn(async move {
                tokio::time::sleep(delay).await;
                then();
            });
        }
    }

    #[track_caller]
    fn after_yield(&self, then: impl FnOnce() + Send + 'static) {
        let site = Location::caller();
        self.workers.spawn(async move {
            tokio::task::yield_now().await;
            let _probe = Probe::begin(Section::Poll, site);
            then();
        });
    }

    fn lease_status(&self) -> LeaseStatus {
        self.consensus.lease().status()
    }

    #[track_caller]
    fn directory<T>(&self, read: impl FnOnce(&Directory) -> T) -> T {
        self.consensus.replica().read(read)
    }

    fn zones(&self) -> Arc<Zones> {
        self.consensus.zones()
    }

    fn is_behind(&self, node: NodeId) -> bool {
        self.consensus.is_behind(node)
    }

    fn change(&self, run: NodeRun, change: DirectoryChange) -> Option<ChangeNumber> {
        self.consensus.registrar().change(run, change)
    }

    #[track_caller]
    fn when_committed(&self, run: NodeRun, change: Option<ChangeNumber>, then: impl Then<bool>) {
        let committed = self.consensus.registrar().committed(run, change);
        self.batches.spawn(async { then(committed.await) });
    }

    fn synchronize(&self, timeout: Option<Duration>, then: impl Then<Synchronized>) {
        self.metrics.publishes.synchronizations.increment(1);
        let consensus = self.consensus.clone();
        self.batches.spawn(async move {
            // If the full synchronization takes longer than `timeout`, it is enough to know the
            // current runs. Without a timeout, this yields `None`.
            let knows_runs = async {
                tokio::time::sleep(timeout?).await;
                consensus.runs_barrier().await.ok()
            };
            // A caller with a timeout gives up early if the replica is known to be behind.
            let may_give_up = timeout.is_some() && consensus.lease().is_behind();
            let give_up = async { tokio::time::sleep(BEHIND_WAIT_MAX).await };

            then(tokio::select! {
                // `barrier` returns once the replica has all that was committed before the call.
                passed = consensus.barrier() => {
                    passed.map_or(Synchronized::Nothing, |()| Synchronized::Everything)
                }
                Some(()) = knows_runs => Synchronized::Runs,
                () = give_up, if may_give_up => Synchronized::Nothing,
            });
        });
    }

    fn prove_replica(&self, then: impl Then<bool>) {
        let consensus = self.consensus.clone();
        self.batches.spawn(async move { then(consensus.prove_replica().await.is_ok()) });
    }

    fn send(
        &self,
        to: NodeRun,
        lane: u64,
        request: PeerRequest<'_>,
        timeout: Duration,
        handler: impl ResponseHandler,
    ) {
        // Three kinds of request are sent in their own way, and return early. Each other kind
        // yields its frame, and the function that decodes its response.
        let (frame, decode): (_, fn(Bytes) -> Result<PeerResponse, PostError>) = match request {
            PeerRequest::Connection(request) => {
                self.forward(to, lane, &request, timeout, handler);
                return;
            }
            PeerRequest::Broadcast(broadcast) => {
                self.broadcast(to, lane, &broadcast, timeout, handler);
                return;
            }
            PeerRequest::Watch(request) => (wire::encode_watch_request(to, &request), |response| {
                Ok(PeerResponse::Watch(answers::decode_outcome(&response)))
            }),
            PeerRequest::Records(from, batch) => {
                (records::encode_records(to, from, &batch), |response| {
                    records::decode_rejected(&response)
                        .map(PeerResponse::Records)
                        .ok_or(PostError::Unknown)
                })
            }
            PeerRequest::Flush(from) => (wire::encode_flush(to, from), |response| {
                Ok(PeerResponse::Flush(answers::decode_outcome(&response).is_ok()))
            }),
            PeerRequest::Rpc(rpc) => (wire::encode_rpc(to, &rpc), |response| {
                Reply::decode(response).map(PeerResponse::Rpc).map_err(|_| PostError::Unknown)
            }),
            PeerRequest::Probe => {
                let consensus = self.consensus.clone();
                self.batches.spawn(async move {
                    let is_reachable = consensus.reaches(to, timeout).await;
                    handler.on_response(if is_reachable {
                        Ok(PeerResponse::Probe)
                    } else {
                        Err(PostError::Unknown)
                    });
                });
                return;
            }
        };
        self.send_frame(to, lane, frame, timeout, move |response| {
            handler.on_response(response.and_then(decode));
        });
    }

    fn wake(&self, handle: &Handle<Driver>) {
        handle.attachment.waker.wake();
    }

    fn publish_delay(&self, fullness: f64) -> Duration {
        let fullness = if self.load.is_short_of_memory() { 1.0 } else { fullness };
        self.load.delay() + FULL_DELAY.mul_f64(fullness * fullness)
    }

    fn on_group(&self, handle: &Arc<Handle<Self>>, group: &str, has_joined: bool) {
        if let Some(notify) = self.on_group.get() {
            notify(handle, group, has_joined);
        }
    }

    // Inlined, because a broadcast calls this for each member.
    #[inline]
    fn on_queued(
        &self,
        handle: &Handle<Driver>,
        outgoing: &Outgoing<'_>,
        outcome: Result<Accepted, DeliverError>,
    ) -> Option<Responder> {
        match outcome {
            // A repeated message was counted the first time.
            Ok(Accepted { is_repeated: true, .. }) => (),
            Ok(_) => handle.attachment.metrics.unrouted.messages_sent.increment(1),
            // Show the rejection to the observers of the connection (`posthorn tail`).
            Err(why) => handle.attachment.tails.show(|with_payload| TailEventKind::Refused {
                message: MessagePreview::of(&outgoing.post.body.plain(), with_payload),
                why,
            }),
        }

        // The rest is only for posts to one connection.
        if outgoing.topic.is_some() {
            return None;
        }
        handle.attachment.metrics.on_posted(&outcome);
        if outgoing.post.trace.is_some() {
            trace::on_queued(outgoing.post, &handle.info, outcome)
        } else {
            None
        }
    }

    fn on_fan_out(&self, request: &AudienceRequest) -> Option<BoxThen<Reached>> {
        trace::begin_publishing(request)
    }

    fn on_event(&self, event: DeliveryEvent) {
        events::record(&self.metrics, event);
    }

    // ---- only for histories and standbys ----

    fn history(&self, topic: &Topic) -> Option<HistoryRule> {
        self.stages.load().named(&topic.api, &topic.stage)?.topics.history(&topic.audience)
    }

    fn history_shares(&self) -> BTreeMap<Arc<str>, u64> {
        self.stages.load().history_shares.clone()
    }

    fn on_history_bytes(&self, api: &str, bytes: u64) {
        api_history_bytes(api).set(bytes as f64);
    }

    fn attach_copy(&self, info: &ConnectionInfo) -> Option<Attachment> {
        let stages = self.stages.load();
        let stage = stages.of(info)?;
        // A draining node takes no new copies.
        if self.draining.phase().is_some() {
            return None;
        }
        // Only reliable clients, which can resume their connection, have copies.
        let is_reliable = true;
        Some(Attachment::new(stage.metrics.clone(), is_reliable))
    }

    fn on_taken_over(&self, handle: Arc<Handle<Self>>) {
        // The receiver lives as long as the node.
        let _ = self.taken_over.send(handle);
    }
}

/// The label of an outcome in metrics.
pub fn outcome_label<T>(outcome: &Result<T, DeliverError>) -> Posted {
    match outcome.as_ref().map_err(|error| *error) {
        Ok(_) => Posted::Ok,
        Err(DeliverError::Gone) => Posted::Gone,
        Err(DeliverError::TooSlow) => Posted::TooSlow,
        Err(DeliverError::KeyReused) => Posted::KeyReused,
        Err(DeliverError::BUSY | DeliverError::Overloaded) => Posted::Busy,
        Err(DeliverError::Unavailable(_)) => Posted::Unavailable,
        // A message for one connection never fails with `TooManyGroups` or `History`.
        Err(DeliverError::TooManyGroups | DeliverError::History(_) | DeliverError::Unknown) => {
            Posted::Unknown
        }
    }
}
