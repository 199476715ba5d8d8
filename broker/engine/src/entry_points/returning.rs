//! Finds the connection of a client that has reconnected with another socket, and wants to *resume*
//! that connection. The client has a *reconnect timeout* to do so.
//!
//! If the client reconnects to another node than the connection's *owner* (the node that holds it),
//! the new node *relays* the socket's bytes to the owner, until the connection has moved to the new
//! node. If the owner does not respond, its *standby* (the node with a copy) takes the connection
//! over. The module `resume` of the edge (the listener for clients) performs these steps.
//!
//! Each node looks owners and standbys up in its *replica* of the cluster's directory of
//! connections, which may be behind.
//!
//! The edge calls the methods of [`ResumingClients`] in this order:
//!
//! 1. `begin` counts the client as waiting.
//! 2. `find` looks for the connection. The edge repeats steps 2 to 5 while the connection moves.
//! 3. If this node is the owner, `may_return` authorizes the client, and the connection continues
//!    here. If the connection's task does not release it, `may_act_for` helps to find out why.
//! 4. If another node is the owner, `relay_to` opens a stream to it. `listen_to` and `allowance`
//!    decide how long to wait for its response. That node gets the stream from `relayed`, and
//!    performs steps 2 and 3. After its response, `begin_relay` counts the socket here.
//! 5. If the owner does not respond, the standby calls `take_over`. If `is_own` says that the
//!    standby is another node, the client is first relayed there.
//! 6. If the client must try again, `on_rejected` reports that. If its connection has ended,
//!    `final_close` selects the Close frame.
//!
//! While a client is away, the owner calls `absence_counts_from` and `is_relaying`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_auth::hub::reconnection_token;
use posthorn_auth::scope::Scope;
use posthorn_base::clock::epoch_ms;
use posthorn_consensus::Consensus;
use posthorn_delivery::{BacklogGuard, FinalClose, Location, StillFetching};
use posthorn_fabric::{Fabric, PeerStream};
use posthorn_types::connection_info::StageEndpoint;
use posthorn_types::ids::{ConnectionId, NodeId, NodeRun};
use tokio::sync::{Mutex, mpsc};

use crate::delivery::driver::Driver;
use crate::delivery::{ConnectionHandle, Delivery, await_callback};
use crate::services::{CurrentStages, Services};

/// Maximum time to reach another node, or to wait for a takeover in `find`.
const RELAY_TIMEOUT: Duration = Duration::from_secs(3);

/// Counts a resuming client among those that wait for the cluster, until it is dropped.
pub type PendingResume = BacklogGuard<Driver>;

/// Where the connection of a resuming client is.
pub enum Whereabouts {
    /// This node owns the connection.
    Here(Arc<ConnectionHandle>),
    /// Another run owns the connection.
    At { owner: NodeRun, standby: Option<NodeRun> },
    /// The connection has ended, or is outside the scope of the request.
    Gone,
    /// This node cannot find out at the moment.
    Unknown,
}

/// Serves clients that resume their connections.
pub struct ResumingClients {
    consensus: Consensus,
    fabric: Fabric,
    stages: CurrentStages,
    delivery: Arc<Delivery>,
    /// Clients that other nodes relay to this one.
    relayed: Mutex<mpsc::Receiver<PeerStream>>,
    /// The number of sockets that this node relays for each connection.
    relays: parking_lot::Mutex<BTreeMap<ConnectionId, usize>>,
}

/// Counts a socket that this node relays, until it is dropped.
pub struct RelayGuard<'c>(&'c ResumingClients, ConnectionId);

impl ResumingClients {
    pub(super) fn new(
        services: &Services,
        delivery: &Arc<Delivery>,
        relayed: mpsc::Receiver<PeerStream>,
    ) -> ResumingClients {
        ResumingClients {
            consensus: services.consensus.clone(),
            fabric: services.fabric.clone(),
            stages: services.stages.clone(),
            delivery: delivery.clone(),
            relayed: Mutex::new(relayed),
            relays: parking_lot::Mutex::default(),
        }
    }

    /// Whether a client may resume a connection: its token matches, its principal may still
    /// connect, and its login has not expired.
    pub fn may_return(&self, handle: &ConnectionHandle, token: &str) -> bool {
        let StageEndpoint { api_id, stage, .. } = &*handle.info.endpoint;
        let may_connect = |principal: &str| {
            self.stages.load_full().hub_keys.may_connect(principal, api_id, stage)
        };
        handle.read(|session| {
            let Some(client) = session.profile.client() else { return false };
            let Some(issued) = &client.reconnection_token else { return false };
            reconnection_token::is_same(token, issued)
                && client.principal.as_deref().is_none_or(may_connect)
                && !client.login.as_ref().is_some_and(|login| login.has_ended(epoch_ms()))
        })
    }

    /// Counts a resuming client as waiting for the cluster, until the result is dropped.
    pub fn begin(&self) -> PendingResume {
        self.delivery.absences().begin_resume()
    }

    /// Reports to the connection's owner, at whichever node, that this node has rejected the client
    /// with a temporary error. The owner then restarts the reconnect timeout, so that the client
    /// has time to try again. Call this only if the client has proved its right to the connection.
    pub fn on_rejected(&self, id: ConnectionId) {
        self.delivery.absences().on_rejected(id);
    }

    /// Returns the time from which the client's reconnect timeout counts: when the client left, or
    /// else the last later moment at which the cluster may have kept it from resuming.
    pub fn absence_counts_from(&self, handle: &ConnectionHandle) -> Option<Instant> {
        self.consensus.lease().last_paused_at().max(self.delivery.absences().counts_from(handle))
    }

    /// Returns the Close frame for a client that has missed it: a backend has closed the connection
    /// for good, and the client still tries to resume. `token` is the client's reconnection token.
    ///
    /// Returns `None` if there is no such close. Fails if this node cannot tell yet, because it has
    /// no run, or is still fetching the cluster's recent closes.
    pub fn final_close(&self, token: &str) -> Result<Option<FinalClose>, StillFetching> {
        self.delivery.closes().get(token)
    }

    /// Takes a connection over for a resuming client, if this node has a copy and the client may
    /// have it.
    pub async fn take_over(&self, id: ConnectionId, token: &str) {
        if self.delivery.copies().get(id).is_some_and(|copy| self.may_return(&copy, token)) {
            tracing::debug!(connection = %id, "a resuming client asks for a takeover");
            await_callback(|then| self.delivery.copies().take_over(id, then)).await;
        }
    }

    /// Finds a connection.
    ///
    /// Responds at once if this node owns the connection, or if `trusts_replica` is set and the
    /// replica names another owner. Otherwise it waits until the replica is current, and looks
    /// again.
    pub async fn find(&self, id: ConnectionId, scope: &Scope, trusts_replica: bool) -> Whereabouts {
        if self.delivery.copies().is_arriving(id) {
            // This node is about to take the connection over. Do that now, ahead of the connections
            // whose clients are still away.
            let taken_over = await_callback(|then| self.delivery.copies().take_over(id, then));
            if tokio::time::timeout(RELAY_TIMEOUT, taken_over).await.is_err() {
                return Whereabouts::Unknown;
            }
        }

        match self.find_now(id, scope) {
            Some(found @ Whereabouts::Here(_)) => return found,
            Some(found @ Whereabouts::At { .. }) if trusts_replica => return found,
            // The connection may have moved since this replica was synchronized.
            Some(_) | None => (),
        }
        match self.consensus.barrier().await {
            Ok(()) => self.find_now(id, scope).unwrap_or(Whereabouts::Gone),
            Err(_) => Whereabouts::Unknown,
        }
    }

    /// Finds a connection without waiting. Returns `None` if this node's replica does not know it,
    /// which may only mean that the replica is behind.
    fn find_now(&self, id: ConnectionId, scope: &Scope) -> Option<Whereabouts> {
        Some(match self.delivery.posts().find(id, scope) {
            Location::Here(handle) if !handle.has_moved() => Whereabouts::Here(handle),
            Location::At { owner, standby } => Whereabouts::At { owner, standby },
            // `Moving` means that this node is taking the connection over, or had it in an earlier
            // run. This is the second case: the standby at another node continues the connection.
            Location::Moving { owner, standby: standby @ Some(run) } if !self.is_own(run) => {
                Whereabouts::At { owner, standby }
            }
            // The connection has just left this node (`Here`), or is not ready at this node and has
            // no standby elsewhere (`Moving`). The caller must look again.
            Location::Here(_) | Location::Moving { .. } => Whereabouts::Unknown,
            // The connection is outside the client's scope, so it counts as ended.
            Location::Foreign => Whereabouts::Gone,
            // The connection has ended, or the replica does not have it yet.
            Location::Nowhere => return None,
        })
    }

    /// Whether this node may still decide about a connection that it had. The run that owned the
    /// connection must still have its *lease*, the cluster's permission to act.
    pub fn may_act_for(&self, handle: &ConnectionHandle) -> bool {
        self.consensus.lease().held() == Some(handle.owner)
    }

    pub fn node(&self) -> NodeId {
        self.consensus.node()
    }

    /// Records that this node relays a socket of the connection, until the result is dropped.
    pub fn begin_relay(&self, id: ConnectionId) -> RelayGuard<'_> {
        *self.relays.lock().entry(id).or_default() += 1;
        RelayGuard(self, id)
    }

    pub fn is_relaying(&self, id: ConnectionId) -> bool {
        self.relays.lock().contains_key(&id)
    }

    /// Whether `run` is this node's present run: the one that has the lease, or has just left the
    /// cluster. This is false for the node's earlier runs.
    pub fn is_own(&self, run: NodeRun) -> bool {
        self.consensus.known_run() == Some(run)
    }

    /// Begins to watch `run` for signs of life, and returns a function that says whether it is
    /// alive. That function returns true if the run has shown a sign since `listen_to` was called,
    /// has not become silent again, and is still in the cluster. Even a busy run shows such signs.
    pub fn listen_to(&self, run: NodeRun) -> impl Fn() -> bool + use<> {
        self.delivery.monitor().watch_for_sign_of_life(run)
    }

    /// Returns the extra time that a response of the run may spend on a slow link.
    pub fn allowance(&self, run: NodeRun) -> Duration {
        self.fabric.allowance(run.node)
    }

    /// Opens a stream to another node for the bytes of a client. `None` if the node cannot be
    /// reached.
    pub async fn relay_to(&self, run: NodeRun) -> Option<PeerStream> {
        // Never relay to this node itself. `is_own` would miss its earlier runs, so compare the
        // data directory (`disk`), which they share with the present one.
        let peer = self.consensus.peer(run).filter(|peer| peer.disk != self.consensus.disk())?;
        self.fabric.open_client(&peer, RELAY_TIMEOUT).await.ok()
    }

    /// Takes the next client that another node relays. Only one task may call this.
    pub async fn relayed(&self) -> Option<PeerStream> {
        self.relayed.lock().await.recv().await
    }
}

impl Drop for RelayGuard<'_> {
    fn drop(&mut self) {
        let RelayGuard(clients, id) = *self;
        let mut relays = clients.relays.lock();
        if let Some(count) = relays.remove(&id)
            && count > 1
        {
            relays.insert(id, count - 1);
        }
    }
}
