//! Builds the [`Engine`] from the components that deliver messages and call backends. The listener
//! for clients, the APIs and other nodes call the components in this module.
//!
//! The `Engine` also offers what concerns the node as a whole: its readiness, its *stages*
//! (instances of APIs), its background tasks, and the steps of a *drain* (a graceful shutdown).

mod arrivals;
pub mod balancer;
mod ban_checks;
mod calls;
pub mod clients;
mod cut_off;
pub mod handshakes;
pub mod hub_clients;
mod peers;
mod post_windows;
pub mod returning;
mod router;
mod stage_address;
pub mod tls_failures;
mod topics;

use std::sync::Arc;
use std::time::Duration;

use posthorn_api_gateway::route::table::RouteKey;
use posthorn_base::count_limit::CountLimit;
use posthorn_base::draining::Draining;
use posthorn_base::striped_sum::StripedSum;
use posthorn_cluster::drain::ShutdownPhase;
use posthorn_config::node::{EdgeSettings, SlowClients};
use posthorn_consensus::{Consensus, LeaseState};
use posthorn_delivery::{ClusterSizes, DeliverySettings, HISTORY_UNUSED_MAX, SLICE};
use posthorn_fabric::Fabric;
use posthorn_session::messages::budget::{Budget, BudgetLimits, SlowClientPolicy};
use posthorn_session::messages::resend::ResendLimits;
use posthorn_stages::Stages;
use posthorn_telemetry::Metrics;
use posthorn_telemetry::load::Load;
use posthorn_types::close::{CloseCause, CloseFrame};
use posthorn_types::queues::outbox::OutboxLimits;
use tokio::sync::mpsc;

use crate::backends::disconnects::DisconnectRetrier;
use crate::backends::dropped::DroppedMessages;
use crate::backends::inbound::Inbound;
use crate::backends::replies::ReplyLimits;
use crate::bans::BanService;
use crate::cells::{AllCells, Cells};
use crate::delivery::driver::Driver;
use crate::delivery::online::OnlineLists;
use crate::delivery::presence::Presence;
use crate::delivery::publishers::Publishers;
use crate::delivery::recent_traffic::EndedTraffic;
use crate::delivery::{self, Delivery};
pub use crate::entry_points::arrivals::{ArrivalWait, Arrivals};
pub use crate::entry_points::calls::queries::FoundConnection;
pub use crate::entry_points::calls::{Calls, WindowFull};
pub use crate::entry_points::clients::Clients;
pub use crate::entry_points::cut_off::CutOffMonitor;
pub use crate::entry_points::handshakes::Handshakes;
pub use crate::entry_points::peers::PeerService;
pub use crate::entry_points::returning::ResumingClients;
use crate::entry_points::router::Router;
pub use crate::entry_points::stage_address::StageAddress;
pub use crate::entry_points::topics::Topics;
use crate::services::{CurrentStages, Services};
use crate::web_pubsub::WebPubSub;

/// The maximum number of clients that other nodes relay to this one, and that wait to be accepted.
/// Further ones are disconnected, and try again.
const RELAYED_MAX: usize = 16 * 1024;

/// The components that the listeners call, and the state of the node as a whole. Its components
/// from this module do not call each other, or this type.
pub struct Engine {
    /// Sends commands to groups, users and stages.
    pub publishers: Arc<Publishers>,
    /// Lets a publish wait until its message has arrived at a client.
    pub arrivals: Arc<Arrivals>,
    /// Sends commands to single connections.
    pub calls: Calls,
    /// The links to other *cells*: the other clusters that serve the same APIs.
    pub cells: Arc<Cells>,
    /// Makes the calls of a stage in all cells.
    pub all_cells: Arc<AllCells>,
    /// Reads the members and the message histories of groups, users and stages.
    pub topics: Topics,
    pub bans: BanService,
    pub handshakes: Handshakes,
    pub clients: Clients,
    /// Finds the connections that clients want to resume.
    pub returning: ResumingClients,
    /// Sends clients away while this node may be cut off from the cluster.
    pub cut_off: Arc<CutOffMonitor>,
    /// Handles the requests of other nodes.
    pub peers: Arc<PeerService>,
    pub(crate) delivery: Arc<Delivery>,
    online: Arc<OnlineLists>,
    inbound: Arc<Inbound>,
    disconnects: Arc<DisconnectRetrier>,
    consensus: Consensus,
    fabric: Fabric,
    stages: CurrentStages,
    draining: Arc<Draining>,
    load: Arc<Load>,
    metrics: Arc<Metrics>,
}

/// Limits enforced by the engine.
#[derive(Debug, Clone, Copy)]
pub struct EngineLimits {
    /// The size limit of a reply to a client's message. Larger replies are not sent: the client
    /// gets an error instead.
    pub reply_bytes_max: usize,
    /// Replaces `reply_bytes_max` for the reply of a webhook, and for the reply to an event of a
    /// client of a *hub* (an endpoint for Web PubSub's client libraries).
    pub hub_reply_bytes_max: usize,
    /// How long a failing `$disconnect` call is repeated.
    pub disconnect_retry_max: Duration,
    /// How long a *standby* (a node that keeps a copy of a connection) may confirm nothing and
    /// ignore probes before it counts as failed.
    pub standby_timeout: Duration,
    /// The memory for the histories at this node.
    pub history_bytes_max: u64,
    /// The memory for the idempotency keys at this node.
    pub key_bytes_max: u64,
    /// The maximum number of open streams in which backends send requests.
    pub streams_max: u64,
}

impl Engine {
    pub fn new(
        services: Services,
        edge: &EdgeSettings,
        limits: EngineLimits,
        drain_frame: CloseFrame,
    ) -> Arc<Engine> {
        let (driver, taken_over) = Driver::new(&services);
        let driver = Arc::new(driver);
        let settings = DeliverySettings {
            node: services.consensus.node(),
            disk: services.consensus.disk(),
            standby_timeout: limits.standby_timeout,
            recovery_timeout: edge.recovery_timeout_s.0,
            slice: SLICE,
            sizes: ClusterSizes::default(),
            workers: tokio::runtime::Handle::current().metrics().num_workers(),
            history_bytes_max: limits.history_bytes_max,
            history_unused_max: HISTORY_UNUSED_MAX,
            key_bytes_max: limits.key_bytes_max,
            find_protocol: posthorn_session::encodings::named,
        };
        let delivery = Delivery::new(driver.clone(), &budget(edge), settings);

        let cells = Arc::new(Cells::new(&services));
        let all_cells = AllCells::new(&delivery, &cells);
        let publishers = Publishers::new(&services, &delivery, all_cells.clone());
        let presence = Presence::new(&delivery);
        let dropped = DroppedMessages::new(services.metrics.clone());
        let reply_limits = ReplyLimits {
            bytes_max: limits.reply_bytes_max,
            hub_bytes_max: limits.hub_reply_bytes_max,
        };
        let inbound = Arc::new(Inbound::new(reply_limits, dropped));
        let disconnects =
            Arc::new(DisconnectRetrier::new(&services, &delivery, limits.disconnect_retry_max));
        let (relayed_sender, relayed_receiver) = mpsc::channel(RELAYED_MAX);
        let online = OnlineLists::new(&services, &delivery, &presence);
        let hubs = Arc::new(WebPubSub::new(
            &services,
            &delivery,
            &publishers,
            &presence,
            &online,
            &inbound,
        ));

        let is_balanced = edge.balance.is_some();
        let router = Router { delivery: delivery.clone(), cells: cells.clone(), is_balanced };

        let engine = Arc::new(Engine {
            publishers,
            arrivals: Arrivals::new(&services, &delivery, &all_cells),
            calls: Calls::new(&services, router, limits.streams_max),
            topics: Topics::new(&services, &delivery, &cells, presence),
            cells,
            all_cells,
            bans: BanService::new(&services, &delivery),
            handshakes: Handshakes::new(&services, &delivery, &inbound),
            clients: Clients {
                consensus: services.consensus.clone(),
                stages: services.stages.clone(),
                metrics: services.metrics.clone(),
                delivery: delivery.clone(),
                inbound: inbound.clone(),
                hubs,
                online: online.clone(),
                disconnects: disconnects.clone(),
                finishing: CountLimit::default(),
                discarded: 0.into(),
                ended: EndedTraffic::default(),
                taken_over: taken_over.into(),
                size_limits: hub_clients::describe_size_limits(edge),
                drain_cause: CloseCause::Drained(Arc::new(drain_frame)),
            },
            returning: ResumingClients::new(&services, &delivery, relayed_receiver),
            cut_off: Arc::new(CutOffMonitor::new(&services, &delivery)),
            peers: Arc::new(PeerService::new(&delivery, relayed_sender)),
            delivery,
            online,
            inbound,
            disconnects,
            consensus: services.consensus,
            fabric: services.fabric,
            stages: services.stages,
            draining: services.draining,
            load: services.load,
            metrics: services.metrics,
        });

        engine.register_membership_callback(&driver);
        let stages = engine.stages.load_full();
        engine.topics.set_stages(&stages);
        stages.show_served(&stages);
        engine
    }

    /// Registers the callback that calls `$joined` or `$left` when an open connection joins or
    /// leaves a group. It also sends a new member the list of online users.
    fn register_membership_callback(self: &Arc<Engine>, driver: &Driver) {
        let weak = Arc::downgrade(self);
        driver.on_group.get_or_init(|| {
            Box::new(move |handle, group, has_joined| {
                let Some(engine) = weak.upgrade() else { return };
                let key = if has_joined { RouteKey::JOINED } else { RouteKey::LEFT };
                engine.inbound.notify(&engine.stages(), handle, key, Some(group));
                if has_joined {
                    engine.online.on_joined(handle, group);
                }
            })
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
        let metrics = self.metrics().clone();
        // The flush has its own timeout.
        let _ = tokio::task::spawn_blocking(move || metrics.access_logs.flush()).await;
    }

    /// Calls `report` with whether clients should connect to this node: now, and at each change.
    /// Never returns.
    pub async fn on_readiness<F: Future<Output = ()>>(&self, mut report: impl FnMut(bool) -> F) {
        let mut ready = self.consensus.watch_ready();
        let mut draining = self.draining().watch();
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

    /// Replaces all stages, including those of open connections.
    pub fn set_stages(&self, stages: Stages) {
        let previous = self.stages.load_full();
        let stages = Arc::new(stages);
        // `Topics::set_stages` makes the stages the current ones.
        self.topics.set_stages(&stages);
        stages.show_served(&previous);
        self.online.on_reloaded();
    }

    /// Number of connections of this node, including those that are opening or closing.
    pub fn connections(&self) -> usize {
        self.delivery.connections()
    }

    /// Updates the gauges of bytes in outbound queues, and in the calls that fill them.
    pub fn measure_outboxes(&self) {
        self.metrics().edge.outbox_bytes.set(self.delivery.budget().bytes() as f64);
        self.metrics().callers.bytes.set(self.calls.memory.bytes() as f64);
    }

    /// Calls `$disconnect` for connections that have ended. Never returns.
    pub async fn call_disconnects(self: Arc<Engine>) {
        self.disconnects.clone().call_all().await;
    }

    /// Handles the evictions of other runs: takes over their `$disconnect` calls, and fails
    /// requests that wait for them. Never returns.
    pub async fn follow_evictions(self: Arc<Engine>) {
        let delivery = delivery::follow_evictions(&self.delivery, &self.consensus, &self.fabric);
        tokio::join!(self.disconnects.clone().inherit(), delivery);
    }

    /// Hands this node's histories over to other nodes. Call this repeatedly during a drain.
    /// Returns how much other nodes still have to take.
    pub fn hand_over_histories(&self) -> usize {
        self.delivery.partitions().hand_over()
    }

    /// Like [`Engine::hand_over_histories`], for this node's copies of other nodes' connections.
    pub fn hand_over_copies(&self) -> usize {
        self.delivery.leaving().hand_over_copies()
    }

    /// Returns how many sockets a drain may close now, without overloading the nodes to which their
    /// clients reconnect. Call this repeatedly during a drain.
    pub fn room_at_successors(&self) -> usize {
        self.delivery.successors().poll_capacity()
    }

    /// The number of other nodes' connections for which this node is the standby.
    pub fn copies(&self) -> usize {
        self.delivery.copies().count()
    }

    /// Number of this node's own connections that have ended and whose `$disconnect` call is not
    /// finished.
    pub fn disconnects_under_way(&self) -> usize {
        self.disconnects.of_own()
    }

    /// Number of connections that have moved away while a publisher waits for them.
    pub fn awaited_elsewhere(&self) -> usize {
        self.delivery.local().awaited_elsewhere()
    }

    /// Whether this node's drain has reached the phase in which its connections must move or end.
    pub fn is_leaving(&self) -> bool {
        self.draining().phase() >= Some(ShutdownPhase::Closing)
    }

    /// Whether load balancers should send new clients to this node.
    pub fn is_ready(&self) -> bool {
        !self.draining().has_begun() && self.consensus.not_ready().is_none()
    }

    /// Returns the cluster's ID. `None` before this node belongs to a cluster.
    pub fn cluster_id(&self) -> Option<[u8; 16]> {
        self.consensus.cluster_id()
    }
}

/// Creates the node's memory budget for the outgoing messages of all connections.
fn budget(settings: &EdgeSettings) -> Arc<Budget> {
    let limits = BudgetLimits {
        outbox: OutboxLimits {
            bytes_max: settings.outbox_bytes_max as usize,
            messages_max: settings.outbox_messages_max as usize,
        },
        protocol_outbox_bytes_max: settings.for_hubs().outbox_bytes_max as usize,
        slow_clients: match settings.slow_clients {
            SlowClients::CloseOnGap => SlowClientPolicy::CloseOnGap,
            SlowClients::Close => SlowClientPolicy::Close,
            SlowClients::Refuse => SlowClientPolicy::Refuse,
        },
        unacknowledged: ResendLimits {
            messages_max: settings.unacknowledged_messages_max as usize,
            bytes_max: settings.unacknowledged_bytes_max as usize,
        },
        bytes_max: settings.outboxes_bytes_max.0,
    };
    Budget::new(limits, StripedSum::default())
}
