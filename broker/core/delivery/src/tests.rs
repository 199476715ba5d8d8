//! One node for the unit tests of the components. The test plays the other nodes, and lets time
//! pass.

use std::mem;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use posthorn_cluster::directory::update_batcher::{ChangeNumber, DirectoryChange, UpdateBatcher};
use posthorn_cluster::directory::{self, Directory, VERSION_MIN};
use posthorn_cluster::leases::liveness::BootTime;
use posthorn_cluster::membership::zones::Zones;
use posthorn_session::Accepted;
use posthorn_session::messages::budget::{BudgetLimits, SlowClientPolicy, Sum};
use posthorn_session::messages::outgoing::Outgoing;
use posthorn_session::profile::{ConnectOptions, GroupClientState};
use posthorn_types::connection_info::{ConnectionInfo, StageEndpoint};
use posthorn_types::ids::{ConnectionId, DiskId, NodeId};
use posthorn_types::message::command::{AudienceRequest, Command};
use posthorn_types::message::history::{HistoryRule, Retention};
use posthorn_types::message::outcome::{DeliverError, PostError, Reached};
use posthorn_types::message::post::Post;
use posthorn_types::message::publication::PublicationId;
use posthorn_types::message::topic::{Audience, Topic};
use posthorn_types::message::websocket::Message;
use posthorn_types::queues::outbox::OutboxLimits;

use super::handle::Handle;
use super::host::{LeaseStatus, Responder, Synchronized};
use super::joining::NewConnection;
use super::request::{Broadcast, BroadcastOutcome, ResponseHandler};
use super::*;

pub(super) const HERE: NodeRun = NodeRun { node: NodeId(0), incarnation: 1 };
pub(super) const OTHER: NodeRun = NodeRun { node: NodeId(1), incarnation: 1 };
/// The only group with a history.
pub(super) const KEPT: &str = "kept";
pub(super) const RETENTION: Retention =
    Retention { age_max_s: 60, messages_max: 9, bytes_max: 999, keys_max: 0 };

/// A host with virtual time. Commits and synchronizations succeed in the next turn.
pub(super) struct TestHost {
    start: Instant,
    pub(super) is_paused: AtomicBool,
    pub(super) lacks_history: AtomicBool,
    pub(super) has_run: AtomicBool,
    pub(super) has_slow_replica: AtomicBool,
    state: Mutex<TestHostState>,
}

#[derive(Default)]
struct TestHostState {
    elapsed: Duration,
    timers: Vec<(Duration, Box<dyn FnOnce() + Send>)>,
    directory: Directory,
    batcher: UpdateBatcher,
    /// The node whose replica is behind.
    behind: Option<NodeId>,
    /// The messages that were queued in this turn, and the most in any.
    queued: usize,
    queued_max: usize,
    before_fan_out: Option<Box<dyn FnOnce() + Send>>,
    /// The requests without a response: the kind of each, and its handler.
    sent: Vec<(&'static str, BoxThen<Result<PeerResponse, PostError>>)>,
}

/// Collects the results that callbacks get.
pub(super) struct Results<T>(Arc<Mutex<Vec<T>>>);

struct Counter(AtomicI64);

/// Creates the run [`HERE`] in a cluster of these runs.
pub(super) fn node(runs: &[NodeRun]) -> Arc<Delivery<TestHost>> {
    let host = Arc::new(TestHost {
        start: Instant::now(),
        is_paused: false.into(),
        lacks_history: false.into(),
        has_run: true.into(),
        has_slow_replica: false.into(),
        state: Mutex::default(),
    });
    host.commit(&directory::DirectoryCommand::Raise { version: VERSION_MIN });
    for &run in runs {
        let disk = DiskId(run.node.0.into());
        host.commit(&directory::DirectoryCommand::Join { run, disk, fabric_address: "".into() });
    }
    let limits = BudgetLimits {
        outbox: OutboxLimits { bytes_max: 9999, messages_max: 99 },
        protocol_outbox_bytes_max: 9999,
        slow_clients: SlowClientPolicy::CloseOnGap,
        unacknowledged: Default::default(),
        bytes_max: None,
    };
    let settings = DeliverySettings {
        node: HERE.node,
        disk: DiskId(0),
        standby_timeout: Duration::from_secs(1),
        recovery_timeout: Duration::from_secs(30),
        slice: 8,
        workers: 2,
        sizes: ClusterSizes::default(),
        history_bytes_max: 1 << 20,
        history_unused_max: HISTORY_UNUSED_MAX,
        key_bytes_max: 1 << 20,
        find_protocol: posthorn_session::encodings::named,
    };
    Delivery::new(host, &Budget::new(limits, Counter(AtomicI64::new(0))), settings)
}

/// Opens the connection of a reliable client, in one group.
pub(super) fn open(node: &Delivery<TestHost>, id: u8, group: &str) -> Arc<Handle<TestHost>> {
    let name = "json.reliable.webpubsub.azure.v1";
    let protocol = posthorn_session::encodings::named(name);
    let client = Some(GroupClientState {
        protocol,
        subprotocol: name.into(),
        ..GroupClientState::default()
    });
    let options = ConnectOptions::default();
    let connection = NewConnection {
        info: info(id),
        owner: HERE,
        group_client: client,
        options,
        attachment: (),
    };
    let handle = node.commands.open(connection, [group.into()]).handle;
    node.members().show(&handle);
    handle
}

/// Opens connections in the group `room`, each with a standby.
pub(super) fn open_protected(node: &Delivery<TestHost>, count: u8) -> Vec<Arc<Handle<TestHost>>> {
    let handles: Vec<_> = (0..count).map(|id| open(node, id, "room")).collect();
    for handle in &handles {
        node.host.change(
            HERE,
            DirectoryChange::Opened(handle.info.connection, handle.info.encode().into()),
        );
        node.standbys.keep_standby(handle);
    }
    node.host.confirm_all();
    node.gate.assume_promise();
    handles
}

/// A publish of [`OTHER`] arrives for the group `room`. The result is the number of members that
/// have accepted it.
pub(super) fn receive(
    node: &Delivery<TestHost>,
    number: u64,
    key: Option<u64>,
    text: &'static str,
    results: &Results<Result<u64, DeliverError>>,
) {
    receive_request(node, number, key, publish("room", text), results);
}

pub(super) fn receive_request(
    node: &Delivery<TestHost>,
    number: u64,
    key: Option<u64>,
    request: AudienceRequest,
    results: &Results<Result<u64, DeliverError>>,
) {
    let publication =
        Some(PublicationId { publisher: OTHER, topic: request.topic.id(), number, key });
    let then = results.map(|total: BroadcastOutcome| total.map(|reached| reached.accepted));
    node.receiver.on_request(
        HERE,
        &Broadcast { request, publication, encoded: Default::default() },
        then,
    );
}

pub(super) fn info(id: u8) -> ConnectionInfo {
    let [api_id, stage, domain_name, host] = ["api", "stage", "host", "host"].map(Arc::from);
    ConnectionInfo {
        connection: ConnectionId::from_random([id; 16]),
        endpoint: Arc::new(StageEndpoint { api_id, stage, domain_name, host }),
        source_ip: [127, 0, 0, 1].into(),
        user_agent: None,
        connected_at_ms: 0,
        api_key: None,
        authorized: None,
        signer: None,
    }
}

pub(super) fn group(name: &str) -> Topic {
    Topic { api: "api".into(), stage: "stage".into(), audience: Audience::Group(name.into()) }
}

pub(super) fn publish(name: &str, text: &'static str) -> AudienceRequest {
    AudienceRequest::new(group(name), Command::Post(Post::new(Message::text(text)).into()))
}

pub(super) fn rpc_reply(reply: impl Into<Reply>) -> Result<PeerResponse, PostError> {
    Ok(PeerResponse::Rpc(reply.into()))
}

impl TestHost {
    pub(super) fn commit(&self, command: &directory::DirectoryCommand) {
        self.state.lock().directory.apply(command);
    }

    /// Commits the first change of [`OTHER`].
    pub(super) fn commit_other(&self, change: DirectoryChange) {
        let mut batcher = UpdateBatcher::default();
        batcher.push(change);
        let update = batcher.poll_update().unwrap().clone();
        self.commit(&directory::DirectoryCommand::Update { run: OTHER, update });
    }

    /// Makes the replica of a run count as behind.
    pub(super) fn fall_behind(&self, run: NodeRun) {
        self.state.lock().behind = Some(run.node);
    }

    pub(super) fn before_next_fan_out(&self, job: impl FnOnce() + Send + 'static) {
        self.state.lock().before_fan_out = Some(Box::new(job));
    }

    pub(super) fn most_queued_in_a_turn(&self) -> usize {
        self.state.lock().queued_max
    }

    /// Plays a healthy standby, until no records or flushes are left.
    pub(super) fn confirm_all(&self) {
        while let Some(kind) =
            self.sent().into_iter().find(|kind| ["records", "flush"].contains(kind))
        {
            let response = if kind == "flush" {
                PeerResponse::Flush(true)
            } else {
                PeerResponse::Records(Vec::new())
            };
            self.reply(kind, Ok(response));
        }
    }

    /// One second after the start.
    pub(super) fn deadline(&self) -> Instant {
        self.start + Duration::from_secs(1)
    }

    /// Lets time pass: commits this node's changes, and runs the timers that are due.
    pub(super) fn pass_ms(&self, ms: u64) {
        let end = self.state.lock().elapsed + Duration::from_millis(ms);
        loop {
            let mut state = self.state.lock();
            state.batcher.poll_update();
            if let Some(update) = state.batcher.on_committed() {
                state.directory.apply(&directory::DirectoryCommand::Update { run: HERE, update });
            }
            state.timers.sort_by_key(|(at, _)| *at);
            if state.timers.first().is_none_or(|(at, _)| *at > end) {
                state.elapsed = end;
                return;
            }
            let (at, job) = state.timers.remove(0);
            state.elapsed = at;
            state.queued = 0;
            drop(state);
            job();
        }
    }

    /// The kinds of the requests that have no response yet.
    pub(super) fn sent(&self) -> Vec<&'static str> {
        self.pass_ms(0);
        self.state.lock().sent.iter().map(|(kind, _)| *kind).collect()
    }

    /// Responds to the oldest request of a kind.
    pub(super) fn reply(&self, kind: &str, reply: Result<PeerResponse, PostError>) {
        let index = self.sent().iter().position(|sent| *sent == kind).expect("no such request");
        self.reply_at(index, reply);
    }

    /// Responds to the latest request of this kind, ahead of the earlier ones.
    pub(super) fn reply_to_latest(&self, kind: &str, reply: Result<PeerResponse, PostError>) {
        let index = self.sent().iter().rposition(|sent| *sent == kind).expect("no such request");
        self.reply_at(index, reply);
    }

    fn reply_at(&self, index: usize, reply: Result<PeerResponse, PostError>) {
        let (_, then) = self.state.lock().sent.remove(index);
        then(reply);
        self.pass_ms(0);
    }
}

impl Host for TestHost {
    type Attachment = ();
    const LANES: u64 = 2;

    fn now(&self) -> Instant {
        self.start + self.boot_time().0
    }

    fn epoch_s(&self) -> u64 {
        0
    }

    fn boot_time(&self) -> BootTime {
        BootTime(self.state.lock().elapsed)
    }

    fn after(&self, delay: Duration, then: impl FnOnce() + Send + 'static) {
        let state = &mut *self.state.lock();
        state.timers.push((state.elapsed + delay, Box::new(then)));
    }

    fn after_yield(&self, then: impl FnOnce() + Send + 'static) {
        self.after(Duration::ZERO, then);
    }

    fn lease_status(&self) -> LeaseStatus {
        let is_held = !self.is_paused.load(Ordering::SeqCst);
        let run = self.has_run.load(Ordering::SeqCst).then_some(HERE);
        LeaseStatus { run, is_held, ..LeaseStatus::default() }
    }

    fn directory<T>(&self, read: impl FnOnce(&Directory) -> T) -> T {
        read(&self.state.lock().directory)
    }

    fn zones(&self) -> Arc<Zones> {
        Arc::default()
    }

    fn is_behind(&self, node: NodeId) -> bool {
        self.state.lock().behind == Some(node)
    }

    fn change(&self, _: NodeRun, change: DirectoryChange) -> Option<ChangeNumber> {
        Some(self.state.lock().batcher.push(change))
    }

    fn when_committed(&self, _: NodeRun, _: Option<ChangeNumber>, then: impl Then<bool>) {
        self.after(Duration::ZERO, || then(true));
    }

    fn synchronize(&self, _: Option<Duration>, then: impl Then<Synchronized>) {
        let is_slow = self.has_slow_replica.load(Ordering::SeqCst);
        let known = if is_slow { Synchronized::Runs } else { Synchronized::Everything };
        self.after(Duration::ZERO, move || then(known));
    }

    fn prove_replica(&self, then: impl Then<bool>) {
        let keeps_up = !self.is_behind(HERE.node);
        self.after(Duration::ZERO, move || then(keeps_up));
    }

    fn send(
        &self,
        _: NodeRun,
        _: u64,
        request: PeerRequest<'_>,
        _: Duration,
        handler: impl ResponseHandler,
    ) {
        let kind = match request {
            PeerRequest::Connection(..) => "connection",
            PeerRequest::Broadcast(..) => "broadcast",
            PeerRequest::Watch(..) => "watch",
            PeerRequest::Records(..) => "records",
            PeerRequest::Flush(..) => "flush",
            PeerRequest::Rpc(..) => "rpc",
            PeerRequest::Probe => "probe",
        };
        self.state.lock().sent.push((kind, Box::new(|reply| handler.on_response(reply))));
    }

    fn history(&self, topic: &Topic) -> Option<HistoryRule> {
        let is_kept = *topic == group(KEPT) && !self.lacks_history.load(Ordering::SeqCst);
        is_kept.then_some(HistoryRule { retention: RETENTION, replay: 0 })
    }

    fn wake(&self, _: &Handle<Self>) {}

    fn publish_delay(&self, _: f64) -> Duration {
        Duration::ZERO
    }

    fn attach_copy(&self, _: &ConnectionInfo) -> Option<()> {
        Some(())
    }

    fn on_taken_over(&self, _: Arc<Handle<Self>>) {}

    fn on_fan_out(&self, _: &AudienceRequest) -> Option<BoxThen<Reached>> {
        let job = self.state.lock().before_fan_out.take();
        if let Some(job) = job {
            job();
        }
        None
    }

    fn on_queued(
        &self,
        _: &Handle<Self>,
        _: &Outgoing<'_>,
        _: Result<Accepted, DeliverError>,
    ) -> Option<Responder> {
        let state = &mut *self.state.lock();
        state.queued += 1;
        state.queued_max = state.queued_max.max(state.queued);
        None
    }
}

impl<T: Send + 'static> Results<T> {
    pub(super) fn new() -> Results<T> {
        Results(Arc::default())
    }

    /// Returns a callback that collects its result.
    pub(super) fn push(&self) -> BoxThen<T> {
        self.map(|result| result)
    }

    /// Returns a callback that collects only a part of its result.
    pub(super) fn map<U: 'static>(&self, part: fn(U) -> T) -> BoxThen<U> {
        let results = self.0.clone();
        Box::new(move |result| results.lock().push(part(result)))
    }

    pub(super) fn take(&self) -> Vec<T> {
        mem::take(&mut self.0.lock())
    }
}

impl Sum for Counter {
    fn add(&self, by: i64) {
        self.0.fetch_add(by, Ordering::Relaxed);
    }

    fn total(&self) -> i64 {
        self.0.load(Ordering::Relaxed)
    }
}
