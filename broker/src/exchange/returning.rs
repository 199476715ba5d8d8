//! Finds the connection of a client that returns with another socket.
//!
//! The connection stays at its owner. If the client returns to another node, that node relays its bytes. If the owner does not
//! answer, its standby takes the connection over.

use std::sync::Arc;
use std::time::Duration;

use posthorn_core::cluster::placement::{self, Route};
use posthorn_core::gateway::event::connection_info::Endpoint;
use posthorn_core::ids::{ConnectionId, NodeRun};
use posthorn_core::protocol::web_pubsub::reconnection_token;

use crate::exchange::Gateway;
use crate::exchange::registry::ConnectionHandle;
use crate::fabric::PeerStream;
use posthorn_core::auth::scope::Scope;

/// Maximum time to reach another node.
const RELAY_TIMEOUT: Duration = Duration::from_secs(3);

/// Where the connection of a returning client is.
pub enum Whereabouts {
    Here(Arc<ConnectionHandle>),
    At {
        owner: NodeRun,
        standby: Option<NodeRun>,
    },
    /// It has ended, or belongs to another hub.
    Gone,
    /// This node cannot find out at the moment.
    Unknown,
}

impl Gateway {
    /// Whether a client may continue a connection. `token` is absent if a node of release 0.2 relays it and has checked it.
    pub fn may_return(&self, handle: &ConnectionHandle, token: Option<&str>) -> bool {
        let Some(hub) = &handle.hub else { return false };
        let Some(issued) = &hub.reconnection_token else { return false };
        let Endpoint { api_id, stage, .. } = &*handle.info.endpoint;
        let may_connect = |principal| self.stages().hub_keys.may_connect(principal, api_id, stage);
        token.is_none_or(|token| reconnection_token::is_same(token, issued))
            && hub.principal.as_deref().is_none_or(may_connect)
    }

    /// Synchronizes the replica first, unless the connection is here or, if `replica_may_do`, the replica knows where it is.
    pub async fn find(&self, id: ConnectionId, scope: &Scope, replica_may_do: bool) -> Whereabouts {
        match self.find_now(id, scope) {
            Some(found @ Whereabouts::Here(_)) => return found,
            Some(found @ Whereabouts::At { .. }) if replica_may_do => return found,
            // It may have moved since this replica was synchronized.
            Some(_) | None => (),
        }
        match self.consensus.barrier().await {
            Ok(()) => self.find_now(id, scope).unwrap_or(Whereabouts::Gone),
            Err(_) => Whereabouts::Unknown,
        }
    }

    /// `None` if this replica does not know the connection. It may be behind.
    fn find_now(&self, id: ConnectionId, scope: &Scope) -> Option<Whereabouts> {
        if let Some(handle) = self.registry.get(id).filter(|handle| !handle.has_moved()) {
            let is_covered = scope.covers(&handle.info);
            return Some(if is_covered { Whereabouts::Here(handle) } else { Whereabouts::Gone });
        }
        let disk = self.consensus.disk();
        self.consensus.replica().read(|directory| {
            let entry = directory.entry(id);
            if entry.is_some_and(|entry| !scope.covers_encoded(entry.common)) {
                return Some(Whereabouts::Gone);
            }
            let standby = entry.and_then(|entry| entry.standby);
            match placement::route(directory, id, disk) {
                Route::To { owner, .. } => Some(Whereabouts::At { owner, standby }),
                // This node is taking it over, or just has.
                Route::Ended if self.copies.continues(id) => Some(Whereabouts::Unknown),
                // An earlier process of this node was the owner.
                Route::Ended => Some(match (entry, standby) {
                    (Some(entry), Some(_)) => Whereabouts::At { owner: entry.owner, standby },
                    (Some(_) | None, _) => Whereabouts::Gone,
                }),
                Route::Unknown => None,
            }
        })
    }

    /// Whether this node may still decide about a connection that it had.
    pub fn may_act_for(&self, handle: &ConnectionHandle) -> bool {
        self.consensus.lease().held() == Some(handle.owner)
    }

    /// Whether a run is that of this node.
    pub fn is_own(&self, run: NodeRun) -> bool {
        self.consensus.known_run() == Some(run)
    }

    /// Opens a stream to another node for the bytes of a client. `None` if the node cannot be reached.
    pub async fn relay_to(&self, run: NodeRun) -> Option<PeerStream> {
        let peer = self.consensus.peer(run).filter(|peer| peer.disk != self.consensus.disk())?;
        self.fabric.open_client(&peer, RELAY_TIMEOUT).await.ok()
    }

    /// Takes the next client that another node relays. Only one task may call this.
    pub async fn relayed(&self) -> Option<PeerStream> {
        self.relayed.1.lock().await.recv().await
    }
}
