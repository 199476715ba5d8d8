//! Connects clients and backends: calls backends for client events, and delivers messages and commands from backends to
//! clients, on whichever node they are connected to.
//!
//! All retries between clients and backends happen in this module.

mod answers;
pub mod audience;
mod calls;
mod changes;
mod client_state;
pub mod connect_answer;
mod connection_state;
mod copies;
mod copying;
mod cut_off;
mod delivery_trace;
pub mod details;
mod disconnects;
mod fan_out;
mod feeds;
pub mod frames;
#[cfg(any(test, feature = "fuzz"))]
pub(crate) mod fuzz;
mod group_states;
mod group_streams;
mod groups;
mod hub_requests;
mod in_flight;
pub mod inbound;
pub mod listing;
mod members;
mod moves;
mod notifications;
pub mod outbound;
pub mod outboxes;
pub mod outcome;
mod pacer;
mod peer_requests;
pub mod post;
pub mod presence;
mod protector;
pub mod publishers;
mod records;
pub mod recovery;
pub mod registry;
pub mod request;
pub mod returning;
mod standby_link;
pub mod tail;
mod task_waker;
mod wire;

use std::collections::BTreeSet;
use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use posthorn_core::cluster::drain::Phase;
use posthorn_core::connection::message::Message;
use posthorn_core::connection::{CloseCause, Verdict};
use posthorn_core::gateway::event::connection_info::{ConnectionInfo, TAGS};
use posthorn_core::gateway::event::handshake::HandshakeParts;
use posthorn_core::gateway::route::table::RouteKey;
use posthorn_core::ids::{ConnectionId, NodeRun};
use posthorn_core::message::topic::Audience;
use tokio::sync::{Mutex, Semaphore, mpsc};

use crate::auth::clients::{Accepted, Rejection};
use crate::auth::hubs::HubClient;
use crate::consensus::{Consensus, LeaseState};
use crate::draining::Draining;
use crate::exchange::audience::Audiences;
use crate::exchange::changes::Changes;
use crate::exchange::connect_answer::ConnectAnswer;
use crate::exchange::copies::Copies;
use crate::exchange::details::Details;
use crate::exchange::disconnects::DisconnectRetrier;
use crate::exchange::fan_out::FanOut;
use crate::exchange::feeds::Feeds;
use crate::exchange::frames::{HubState, RawSender};
use crate::exchange::group_states::GroupStates;
use crate::exchange::group_streams::GroupStreams;
use crate::exchange::hub_requests::HubRequests;
use crate::exchange::inbound::Inbound;
use crate::exchange::listing::Listings;
use crate::exchange::members::Members;
use crate::exchange::outbound::Outbound;
use crate::exchange::outboxes::Outboxes;
use crate::exchange::presence::Presence;
use crate::exchange::protector::Protector;
use crate::exchange::publishers::Publishers;
use crate::exchange::registry::{ConnectionHandle, ConnectionRegistry};
use crate::exchange::tail::TAILS_MAX;
use crate::fabric::{Fabric, PeerStream};
use crate::load::Load;
use crate::stages::{Stage, Stages, request_record};
use crate::telemetry::Metrics;

/// Time between two checks whether all connections have ended.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Relayed clients that wait to be accepted. Further ones are disconnected, and try again.
const RELAYED_MAX: usize = 1024;

/// The entry point for the client listener and the APIs of a node.
pub struct Gateway {
    registry: Arc<ConnectionRegistry>,
    members: Arc<Members>,
    audiences: Arc<Audiences>,
    fan_out: Arc<FanOut>,
    publishers: Arc<Publishers>,
    presence: Arc<Presence>,
    outbound: Arc<Outbound>,
    inbound: Arc<Inbound>,
    hub_requests: HubRequests,
    disconnects: Arc<DisconnectRetrier>,
    copies: Arc<Copies>,
    protector: Arc<Protector>,
    /// Connections that this node has taken over.
    taken_over: Mutex<mpsc::UnboundedReceiver<Arc<ConnectionHandle>>>,
    /// Empty, except in a long pause.
    unreachable_standbys: ArcSwap<BTreeSet<NodeRun>>,
    load: Arc<Load>,
    listings: Listings,
    consensus: Consensus,
    fabric: Fabric,
    /// Clients that other nodes relay to this one.
    relayed: (mpsc::Sender<PeerStream>, Mutex<mpsc::Receiver<PeerStream>>),
    draining: Draining,
    stages: ArcSwap<Stages>,
    outboxes: Arc<Outboxes>,
    /// Permits for `tail` observers of this node's connections.
    tail_places: Arc<Semaphore>,
    metrics: Arc<Metrics>,
}

/// Limits enforced by the gateway.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Larger replies to a client's message are not sent. The client gets an error instead.
    pub reply_bytes_max: usize,
    /// How long a failing `$disconnect` call is repeated.
    pub disconnect_retry_max: Duration,
    /// Maximum time for a standby to confirm a message.
    pub standby_timeout: Duration,
}

/// Whether a handshake may continue.
pub enum Admission {
    Admitted(Admitted),
    UnknownStage,
    /// This node cannot register connections at the moment.
    NotReady,
    /// This node is draining and accepts no new connections.
    Draining,
}

/// The stage and the node run for a handshake that may continue.
pub struct Admitted {
    pub stage: Arc<Stage>,
    pub owner: NodeRun,
}

#[derive(Debug, Clone)]
pub struct Found {
    pub info: Arc<ConnectionInfo>,
    pub details: Box<Details>,
    pub owner: NodeRun,
}

impl Gateway {
    pub fn new(
        consensus: Consensus,
        fabric: Fabric,
        stages: Stages,
        outboxes: Arc<Outboxes>,
        limits: Limits,
        (load, metrics): (Arc<Load>, Arc<Metrics>),
    ) -> Arc<Gateway> {
        let registry = Arc::new(ConnectionRegistry::default());
        let feeds = Arc::<Feeds>::default();
        let members = Arc::new(Members::new(consensus.registrar().clone(), feeds.clone()));
        let presence = Presence::new(members.clone(), feeds, consensus.clone(), fabric.clone());
        let presence = Arc::new(presence);
        let states = Arc::new(GroupStates::new(presence.clone()));
        let Limits { reply_bytes_max, disconnect_retry_max, standby_timeout } = limits;
        let (copies, taken_over) =
            Copies::new(&registry, &members, &consensus, &outboxes, &metrics);
        let own = (&fabric, &metrics);
        let protector = Protector::new(&registry, &consensus, own, standby_timeout);
        let changes = Changes { members: members.clone(), protector: protector.clone() };
        let fan_out = FanOut::new(&changes, &copies, &consensus, &outboxes, &load);
        let audiences = Audiences::new(&fan_out, &consensus, &fabric);
        let publishers = Publishers::new(&audiences, &consensus, &load);
        let outbound = Outbound::new(
            registry.clone(),
            (changes, copies.clone()),
            consensus.clone(),
            fabric.clone(),
            metrics.clone(),
        );
        let relayed = mpsc::channel(RELAYED_MAX);
        let stages = ArcSwap::from_pointee(stages);
        let inbound = Arc::new(Inbound::new(consensus.clone(), reply_bytes_max));
        let hub_requests = HubRequests {
            members: members.clone(),
            publishers: publishers.clone(),
            inbound: inbound.clone(),
            states,
            streams: GroupStreams { publishers: publishers.clone() },
        };
        let gateway = Arc::new(Gateway {
            registry,
            members,
            audiences,
            fan_out,
            publishers,
            presence,
            outbound: Arc::new(outbound),
            disconnects: Arc::new(DisconnectRetrier::new(
                consensus.clone(),
                copies.clone(),
                Inbound::clone(&inbound),
                disconnect_retry_max,
                metrics.clone(),
            )),
            copies,
            protector,
            taken_over: Mutex::new(taken_over),
            hub_requests,
            inbound,
            unreachable_standbys: ArcSwap::default(),
            load,
            listings: Listings::new(consensus.clone()),
            consensus,
            fabric,
            relayed: (relayed.0, Mutex::new(relayed.1)),
            draining: Draining::default(),
            stages,
            outboxes,
            tail_places: Arc::new(Semaphore::new(TAILS_MAX)),
            metrics,
        });
        gateway.notify_of_members();
        gateway
    }

    /// Calls `$joined` and `$left` from now on.
    fn notify_of_members(self: &Arc<Gateway>) {
        let weak = Arc::downgrade(self);
        self.members.set_on_change(move |handle, group, has_joined| {
            let key = if has_joined { RouteKey::JOINED } else { RouteKey::LEFT };
            if let Some(gateway) = weak.upgrade() {
                gateway.inbound.notify(&gateway.stages(), handle, key, Some(group));
            }
        });
    }

    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.metrics
    }

    pub fn load(&self) -> &Arc<Load> {
        &self.load
    }

    pub fn lease(&self) -> &LeaseState {
        self.consensus.lease()
    }

    /// Waits until the access logs are written, or a timeout has passed.
    pub async fn flush_access_logs(&self) {
        let metrics = self.metrics.clone();
        // The flush has its own timeout.
        let _ = tokio::task::spawn_blocking(move || metrics.access_logs.flush()).await;
    }

    /// Calls `report` now and at each change with whether clients should connect to this node. Never returns.
    pub async fn on_readiness<F: Future<Output = ()>>(&self, mut report: impl FnMut(bool) -> F) {
        let (mut ready, mut draining) = (self.consensus.watch_ready(), self.draining.watch());
        loop {
            let is_ready = *ready.borrow_and_update() && draining.borrow_and_update().is_none();
            report(is_ready).await;
            // Both senders live as long as this node.
            tokio::select! {
                _ = ready.changed() => (),
                _ = draining.changed() => (),
            }
        }
    }

    /// The state of this node's drain.
    pub fn draining(&self) -> &Draining {
        &self.draining
    }

    pub fn stages(&self) -> Arc<Stages> {
        self.stages.load_full()
    }

    // ---- for the edge ----

    /// Finds the stage of a handshake. `hub` is the name in the path of a hub's client.
    pub fn admit(&self, host: &str, path: &str, hub: Option<&str>) -> Admission {
        let stages = self.stages();
        let stage = match hub {
            Some(hub) => stages.for_hub_client(hub),
            None => stages.for_plain_client(host, path),
        };
        let Some(stage) = stage else { return Admission::UnknownStage };
        if self.draining.phase() >= Some(Phase::Closing) {
            return Admission::Draining;
        }
        match self.lease().held() {
            Some(owner) => Admission::Admitted(Admitted { stage: stage.clone(), owner }),
            None => Admission::NotReady,
        }
    }

    /// Authorizes a client's handshake. Credentials for the broker itself are removed from `parts`.
    pub fn authorize<'a>(
        &self,
        stage: &'a Stage,
        info: &'a ConnectionInfo,
        parts: &'a mut HandshakeParts,
        hub: Option<&'a str>,
    ) -> impl Future<Output = Result<Accepted, Rejection>> + Send + use<'a> {
        let stages = self.stages();
        async move {
            let hub = hub.map(|hub| (&stages.hub_keys, hub));
            let authorized = stage.clients.authorize(info, parts, hub).await;
            authorized.inspect_err(|rejection| request_record::rejection(stage, info, rejection))
        }
    }

    /// Creates the handle of a new connection. From now on, this node accepts messages for it.
    pub fn begin(
        &self,
        owner: NodeRun,
        info: ConnectionInfo,
        stage: &Stage,
        client: Option<HubClient>,
    ) -> Arc<ConnectionHandle> {
        let groups = client.as_ref().map_or(Vec::new(), |client| client.token.groups.clone());
        let raw_sender = client.as_ref().and_then(RawSender::new).map(Box::new);
        let hub = (client.and_then(HubState::new).map(Box::new), raw_sender);
        let metrics = stage.metrics.clone();
        let handle =
            Arc::new(ConnectionHandle::new(info, owner, metrics, self.outboxes.clone(), hub));
        handle.parse_tags(handle.info.context(TAGS));
        self.registry.insert(handle.clone());
        let groups = groups.into_iter().map(|group| Audience::Group(group.into()));
        for audience in initial_topics(&handle.info).chain(groups) {
            // Changes are committed in this order, so the connection's own entry is the only one to wait for.
            drop(self.members.join(&handle, handle.topic(audience)));
        }
        handle
    }

    /// Adds a connection to the directory. Returns true once that and its groups are committed, and false if they never
    /// will be.
    pub fn register(
        &self,
        handle: &Arc<ConnectionHandle>,
    ) -> impl Future<Output = bool> + Send + 'static {
        let id = handle.info.connection;
        self.consensus.registrar().open(handle.owner, id, handle.info.encode().into())
    }

    /// Calls `$connect`, and adds the connection to the user and the groups that the backend answers.
    pub fn call_connect(
        &self,
        stage: Arc<Stage>,
        handle: &Arc<ConnectionHandle>,
        parts: HandshakeParts,
    ) -> impl Future<Output = ConnectAnswer> + Send + 'static {
        let connected = self.inbound.connect(stage, handle.clone(), parts);
        // Boxed, because the handshake keeps the future.
        let connected = Box::pin(connected);
        let (members, handle) = (self.members.clone(), handle.clone());
        async move {
            let mut answer = connected.await;
            if answer.verdict == Verdict::Accepted {
                members.on_connected(&handle, answer.user_id.as_deref(), &answer.groups).await;
                handle.parse_tags(answer.tags.as_deref());
                handle.on_connect_answer(answer.roles.as_deref(), answer.state.as_deref());
            }
            if let Some(hub) = &handle.hub {
                answer.subprotocol = Some(hub.subprotocol.to_string());
            }
            answer
        }
    }

    /// The handshake was answered with status 101.
    pub fn on_opened(&self, handle: &Arc<ConnectionHandle>) {
        self.members.on_opened(handle);
        self.protect_if_wanted(handle);
        self.inbound.notify(&self.stages(), handle, RouteKey::CONNECTED, None);
        self.metrics.edge.opened.increment(1);
        self.metrics.edge.connections.increment(1);
    }

    /// The client has returned to its connection with another socket. Queues what it has missed.
    pub fn on_recovered(&self, handle: &ConnectionHandle, now: Instant) {
        handle.on_resumed(now);
        if handle.has_open_streams()
            && let Some(message) = handle.first_message()
        {
            // The libraries continue their streams when they get it. If it is lost, the client returns again.
            let _ = handle.send_message(message);
        }
        self.hub_requests.states.on_recovered(handle);
        self.metrics.edge.recovered.increment(1);
    }

    /// Passes a client's message to its route.
    pub fn dispatch(&self, handle: &Arc<ConnectionHandle>, message: Message) {
        self.metrics.edge.messages_received.increment(1);
        let in_flight = handle.on_message(message);
        match (&handle.hub, &handle.raw_sender) {
            (Some(hub), _) => self.hub_requests.on_message(&self.stages.load(), hub, in_flight),
            (None, Some(sender)) => {
                self.hub_requests.on_raw_message(&self.stages.load(), sender, in_flight);
            }
            (None, None) => self.inbound.dispatch(&self.stages.load(), in_flight),
        }
    }

    /// A connection of this node has ended. Calls `$disconnect` if a cause is given, then removes the connection from
    /// the directory.
    pub fn retire(&self, handle: &Arc<ConnectionHandle>, disconnect: Option<CloseCause>) {
        self.let_go(handle);
        handle.tails.end(disconnect.as_ref());
        match disconnect {
            Some(cause) if handle.had_standby() => {
                let (disconnects, protector) = (self.disconnects.clone(), self.protector.clone());
                let (stages, handle) = (self.stages(), handle.clone());
                let reserved = disconnects.reserve();
                tokio::spawn(async move {
                    if protector.end(&handle).await {
                        disconnects.on_ended(&stages, handle, cause);
                    }
                    drop(reserved);
                });
            }
            Some(cause) => self.disconnects.on_ended(&self.stages(), handle.clone(), cause),
            None => self.consensus.registrar().close(handle.owner, handle.info.connection),
        }
    }

    /// An open connection has ended.
    pub fn on_closed(&self, cause: &CloseCause) {
        self.metrics.edge.connections.decrement(1);
        self.metrics.edge.closed.at(cause.into()).increment(1);
    }

    /// The socket of a connection was closed.
    pub fn let_go(&self, handle: &ConnectionHandle) {
        self.registry.remove(handle);
        self.hub_requests.streams.end_all(handle);
        self.members.leave_all(handle);
        self.hub_requests.states.unsubscribe_all(handle);
    }

    // ---- for the node ----

    /// Replaces all stages, including those of open connections.
    pub fn set_stages(&self, stages: Stages) {
        self.stages.store(Arc::new(stages));
    }

    /// Starts to close all connections of this node.
    pub fn close_all(&self, cause: &CloseCause) {
        self.registry.for_each(|handle| {
            // Connections that are already closing return an error.
            let _ = handle.close(cause.clone());
        });
    }

    /// Closes all connections of this node, and waits until they have ended or `time_max` has passed. Returns how many
    /// are left.
    pub async fn close_all_within(&self, time_max: Duration, cause: &CloseCause) -> usize {
        self.close_all(cause);
        let ended = async {
            while self.connections() > 0 {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        };
        // The remaining connections are counted in either case.
        let _ = tokio::time::timeout(time_max, ended).await;
        self.connections()
    }

    /// The connections of this node, in no particular order.
    pub fn connection_ids(&self) -> Vec<ConnectionId> {
        self.registry.ids()
    }

    /// Number of connections of this node, including those that are opening or closing.
    pub fn connections(&self) -> usize {
        self.registry.len()
    }

    /// Updates the gauge of bytes in outbound queues.
    pub fn measure_outboxes(&self) {
        self.metrics.edge.outbox_bytes.set(self.outboxes.bytes() as f64);
    }

    /// Calls `$disconnect` for connections that have ended. Never returns.
    pub async fn call_disconnects(self: Arc<Gateway>) {
        let gateway = self.clone();
        self.disconnects.clone().call_all(move || gateway.stages()).await;
    }

    /// Handles evictions of other runs: takes over their `$disconnect` calls, and fails requests that wait for them.
    /// Never returns.
    pub async fn follow_evictions(self: Arc<Gateway>) {
        tokio::join!(
            self.disconnects.clone().inherit(),
            self.outbound.clone().give_up_the_evicted(),
            self.copies.clone().follow_evictions(),
            self.protector.clone().follow_evictions(),
        );
    }

    /// Number of this node's own connections that have ended and whose `$disconnect` call is not finished.
    pub fn disconnects_under_way(&self) -> usize {
        self.disconnects.of_own()
    }
}

/// The topics that a connection belongs to from its start.
fn initial_topics(info: &ConnectionInfo) -> impl Iterator<Item = Audience> {
    let user = info.user_id().filter(|user| !user.is_empty());
    let groups = info.groups().map(|group| Audience::Group(group.into()));
    [Audience::Everyone]
        .into_iter()
        .chain(user.map(|user| Audience::User(user.into())))
        .chain(groups)
}
