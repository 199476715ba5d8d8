//! Connections that move between nodes: away from a node that is drained, and from a failed node to this one.

use std::sync::Arc;

use posthorn_core::cluster::drain::Phase;
use posthorn_core::connection::CloseCause;
use posthorn_core::ids::{ConnectionId, NodeRun};
use tracing::info;

use crate::exchange::Gateway;
use crate::exchange::records::{Numbered, encode_refused};
use crate::exchange::registry::ConnectionHandle;
use crate::fabric::Reply;
use crate::stages::count_limit::CountPermit;

impl Gateway {
    /// Whether this node is drained, and its connections must move or end.
    pub fn is_leaving(&self) -> bool {
        self.draining.phase() >= Some(Phase::Closing)
    }

    /// Closes a connection of this node, which is drained. If the client can return, another node gets a copy before.
    /// Returns false if the connection has ended or is already closing.
    pub fn drain(&self, id: ConnectionId, cause: CloseCause) -> bool {
        let Some(handle) = self.registry.get(id) else { return false };
        if !handle.protocol().is_some_and(|protocol| protocol.is_reliable()) {
            return handle.close(cause).is_ok();
        }
        let protector = self.protector.clone();
        tokio::spawn(async move {
            protector.protect(&handle).await;
            // An error means that it has ended meanwhile.
            let _ = handle.close(cause);
        });
        true
    }

    /// Gives a connection whose client has no socket to another node. Returns false if no other node can take it.
    pub async fn hand_over(&self, handle: &Arc<ConnectionHandle>) -> bool {
        let has_moved = self.protector.hand_over(handle).await;
        if !has_moved {
            let connection = handle.info.connection;
            info!(api = %handle.info.endpoint.api_id, %connection, "no other node could continue a connection");
        }
        has_moved
    }

    /// Another node has the connection.
    pub fn forget(&self, handle: &ConnectionHandle) {
        handle.hide();
        // The client finds the connection at the other node.
        drop(handle.take_recovery_request());
        handle.tails.end(None);
        self.let_go(handle);
    }

    /// Takes a connection over for a client that returns, if this node has a copy and the client may have it.
    pub async fn take_over(&self, id: ConnectionId, token: Option<&str>) {
        if self.copies.get(id).is_some_and(|copy| self.may_return(&copy, token)) {
            self.copies.take_over(id).await;
        }
    }

    /// The next connection that this node has taken over, and its place in the stage. Only one task may call this.
    pub async fn taken_over(&self) -> Option<(Arc<ConnectionHandle>, Option<CountPermit>)> {
        let handle = self.taken_over.lock().await.recv().await?;
        self.metrics.edge.taken_over.increment(1);
        self.metrics.edge.connections.increment(1);
        self.hub_requests.states.on_taken_over(&handle);
        self.protect_if_wanted(&handle);
        // It is not a new client, so the limit does not apply.
        let place = self.stages().of(&handle.info).and_then(|stage| stage.connections.enter(None));
        Some((handle, place))
    }

    /// Begins to give the connection a standby if its stage says so.
    pub(super) fn protect_if_wanted(&self, handle: &Arc<ConnectionHandle>) {
        let stages = self.stages();
        let copies = stages.of(&handle.info).map_or(1, |stage| stage.connection_copies);
        let is_reliable = handle.protocol().is_some_and(|protocol| protocol.is_reliable());
        if is_reliable && copies > 1 {
            self.protector.keep_protected(handle.clone());
        }
    }

    pub(super) fn on_records(&self, owner: NodeRun, records: Vec<Numbered>, reply: Reply) {
        // A node that is drained accepts no new copies.
        let stages = self.draining.phase().is_none().then(|| self.stages());
        let respond = move |refused| reply.send(encode_refused(&refused));
        self.copies.on_records(stages.as_deref(), (owner, records), respond);
    }
}
