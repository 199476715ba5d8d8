//! Puts delivery, backends and protocols together. The client listener, the APIs and other nodes enter here.

pub mod balancer;
mod calls;
pub mod clients;
mod cut_off;
mod peers;
pub mod returning;
mod topics;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use posthorn_core::connection::CloseCause;
use posthorn_core::connection::outbox::OutboxLimits;
use posthorn_core::delivery::Settings;
use posthorn_core::gateway::event::connection_info::ConnectionInfo;
use posthorn_core::gateway::route::table::RouteKey;
use posthorn_core::ids::{ConnectionId, NodeRun};
use posthorn_core::message::outcome::Details;
use posthorn_core::session::budget::{Budget, BudgetLimits};
use posthorn_core::session::resend::ResendLimits;
use tokio::sync::{Mutex, Semaphore, mpsc};

use crate::backends::disconnects::DisconnectRetrier;
use crate::backends::inbound::Inbound;
use crate::backends::protocols::Protocols;
use crate::config::node::{EdgeSettings, SlowClients};
use crate::consensus::{Consensus, LeaseState};
use crate::delivery::driver::Driver;
use crate::delivery::listing::Listings;
use crate::delivery::online::Online;
use crate::delivery::presence::Presence;
use crate::delivery::publishers::Publishers;
use crate::delivery::{self, ConnectionHandle, Delivery};
use crate::draining::Draining;
use crate::fabric::{Fabric, PeerStream};
use crate::load::Load;
use crate::sessions::tail::TAILS_MAX;
use crate::stages::Stages;
use crate::striped_sum::StripedSum;
use crate::telemetry::Metrics;
use crate::web_pubsub::WebPubSub;

/// Time between two checks whether all connections have ended.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Relayed clients that wait to be accepted. Further ones are disconnected, and try again.
const RELAYED_MAX: usize = 1024;

/// The entry point for the client listener and the APIs of a node.
pub struct Gateway {
    pub publishers: Arc<Publishers>,
    delivery: Arc<Delivery>,
    presence: Arc<Presence>,
    online: Arc<Online>,
    inbound: Arc<Inbound>,
    protocols: Protocols,
    disconnects: Arc<DisconnectRetrier>,
    /// Connections that this node has taken over.
    taken_over: Mutex<mpsc::UnboundedReceiver<Arc<ConnectionHandle>>>,
    /// Empty, except in a long pause.
    unreachable_standbys: ArcSwap<BTreeSet<NodeRun>>,
    listings: Listings,
    consensus: Consensus,
    /// Clients that other nodes relay to this one.
    relayed: (mpsc::Sender<PeerStream>, Mutex<mpsc::Receiver<PeerStream>>),
    /// Permits for `tail` observers of this node's connections.
    tail_places: Arc<Semaphore>,
}

/// Limits enforced by the gateway.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Larger replies to a client's message are not sent. The client gets an error instead.
    pub reply_bytes_max: usize,
    /// The same for clients that speak a hub's protocol.
    pub hub_reply_bytes_max: usize,
    /// How long a failing `$disconnect` call is repeated.
    pub disconnect_retry_max: Duration,
    /// Maximum time for a standby to confirm a message.
    pub standby_timeout: Duration,
    pub history_bytes_max: u64,
    pub key_bytes_max: u64,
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
        edge: &EdgeSettings,
        limits: Limits,
        observers: (Arc<Load>, Arc<Metrics>),
    ) -> Arc<Gateway> {
        let Limits {
            reply_bytes_max,
            hub_reply_bytes_max,
            disconnect_retry_max,
            standby_timeout,
            history_bytes_max,
            key_bytes_max,
        } = limits;
        let (driver, taken_over) = Driver::new((consensus.clone(), fabric), stages, observers);
        let settings = Settings {
            node: consensus.node(),
            disk: consensus.disk(),
            standby_timeout,
            history_bytes_max,
            key_bytes_max,
            find_protocol: posthorn_core::protocol::named,
        };
        let delivery = Delivery::new(Arc::new(driver), budget(edge), settings);
        let (publishers, presence) = (Publishers::new(&delivery), Presence::new(&delivery));
        let inbound = Arc::new(Inbound::new(reply_bytes_max, hub_reply_bytes_max));
        let disconnects =
            DisconnectRetrier::new(&delivery, Inbound::clone(&inbound), disconnect_retry_max);
        let relayed = mpsc::channel(RELAYED_MAX);
        let online = Online::new(&delivery, &presence);
        let hubs = WebPubSub::new(&delivery, (&publishers, &presence, &online), &inbound);
        let gateway = Arc::new(Gateway {
            protocols: Protocols(vec![Box::new(hubs)]),
            online,
            delivery,
            publishers,
            presence,
            inbound,
            disconnects: Arc::new(disconnects),
            taken_over: Mutex::new(taken_over),
            unreachable_standbys: ArcSwap::default(),
            listings: Listings::new(consensus.clone()),
            consensus,
            relayed: (relayed.0, Mutex::new(relayed.1)),
            tail_places: Arc::new(Semaphore::new(TAILS_MAX)),
        });
        gateway.notify_of_members();
        gateway
    }

    /// Calls `$joined` and `$left` from now on.
    fn notify_of_members(self: &Arc<Gateway>) {
        let weak = Arc::downgrade(self);
        self.delivery.host.on_group.get_or_init(|| {
            Box::new(move |handle, group, has_joined| {
                let key = if has_joined { RouteKey::JOINED } else { RouteKey::LEFT };
                if let Some(gateway) = weak.upgrade() {
                    gateway.inbound.notify(&gateway.stages(), handle, key, Some(group));
                    if has_joined {
                        gateway.online.on_joined(handle, group);
                    }
                }
            })
        });
    }

    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.delivery.host.metrics
    }

    pub fn load(&self) -> &Arc<Load> {
        &self.delivery.host.load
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

    /// Calls `report` now and at each change with whether clients should connect to this node. Never returns.
    pub async fn on_readiness<F: Future<Output = ()>>(&self, mut report: impl FnMut(bool) -> F) {
        let (mut ready, mut draining) = (self.consensus.watch_ready(), self.draining().watch());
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
        &self.delivery.host.draining
    }

    pub fn stages(&self) -> Arc<Stages> {
        self.delivery.host.stages.load_full()
    }

    /// Replaces all stages, including those of open connections.
    pub fn set_stages(&self, stages: Stages) {
        self.delivery.host.stages.store(Arc::new(stages));
        self.online.on_reloaded();
    }

    /// Starts to close all connections of this node.
    pub fn close_all(&self, cause: &CloseCause) {
        self.delivery.registry.iter().for_each(|handle| _ = handle.close(cause.clone()));
    }

    /// Closes a connection of this node, which is drained. Returns false if it has ended or is already closing.
    pub fn drain(&self, id: ConnectionId, cause: CloseCause) -> bool {
        self.delivery
            .registry
            .get(id)
            .is_some_and(|handle| self.delivery.standbys.drain(handle, cause))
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
        self.delivery.registry.iter().map(|handle| handle.info.connection).collect()
    }

    /// Number of connections of this node, including those that are opening or closing.
    pub fn connections(&self) -> usize {
        self.delivery.connections()
    }

    /// Updates the gauge of bytes in outbound queues.
    pub fn measure_outboxes(&self) {
        self.metrics().edge.outbox_bytes.set(self.delivery.budget.bytes() as f64);
    }

    /// Calls `$disconnect` for connections that have ended. Never returns.
    pub async fn call_disconnects(self: Arc<Gateway>) {
        self.disconnects.clone().call_all().await;
    }

    /// Handles evictions of other runs: takes over their `$disconnect` calls, and fails requests that wait for them.
    /// Never returns.
    pub async fn follow_evictions(self: Arc<Gateway>) {
        let delivery = delivery::follow_evictions(self.delivery.clone());
        tokio::join!(self.disconnects.clone().inherit(), delivery);
    }

    /// Call this again and again during a drain. Returns how much other nodes still have to take.
    pub fn hand_over_histories(&self) -> usize {
        self.delivery.partitions.hand_over()
    }

    /// Number of this node's own connections that have ended and whose `$disconnect` call is not finished.
    pub fn disconnects_under_way(&self) -> usize {
        self.disconnects.of_own()
    }
}

fn budget(settings: &EdgeSettings) -> Arc<Budget> {
    let limits = BudgetLimits {
        outbox: OutboxLimits {
            bytes_max: settings.outbox_bytes_max as usize,
            messages_max: settings.outbox_messages_max as usize,
        },
        protocol_outbox_bytes_max: settings.for_hubs().outbox_bytes_max as usize,
        closes_slow_clients: settings.slow_clients == SlowClients::Close,
        unacknowledged: ResendLimits {
            messages_max: settings.unacknowledged_messages_max as usize,
            bytes_max: settings.unacknowledged_bytes_max as usize,
        },
        bytes_max: settings.outboxes_bytes_max.0,
    };
    Budget::new(limits, StripedSum::default())
}
