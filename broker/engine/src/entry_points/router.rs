//! Decides whether a command for one connection stays in this cluster, or goes to another *cell*
//! (a linked cluster). The connection's ID names its cell. Without cells, every command stays.

use std::sync::Arc;
use std::time::Instant;

use posthorn_auth::scope::Scope;
use posthorn_delivery::Location;
use posthorn_delivery::host::Responder;
use posthorn_types::ids::{CellId, ConnectionId, NodeId};
use posthorn_types::message::command::ConnectionRequest;

use crate::cells::Cells;
use crate::delivery::Delivery;

/// The cause that operators see when a post finds no space in the window of its destination.
pub(super) const WINDOW_FULL: &str = "too many posts of backends are waiting for one node or cell";

/// Passes commands to this cluster's delivery, or to the link to another cell.
#[derive(Clone)]
pub(super) struct Router {
    pub(super) delivery: Arc<Delivery>,
    pub(super) cells: Arc<Cells>,
    /// Whether this cluster has `edge.balance`, which makes moves of connections routine.
    pub(super) is_balanced: bool,
}

/// Where a post goes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PostDestination {
    Node(NodeId),
    Cell(CellId),
    /// The connection's node is not known, so the post waits in a queue until this node's replica
    /// of the list of connections has caught up.
    Unknown,
}

impl Router {
    /// Sends a command, and calls `responder` with the outcome.
    pub(super) fn send(
        &self,
        request: ConnectionRequest,
        scope: Scope,
        deadline: Instant,
        responder: Responder,
    ) {
        match self.cells.remote(request.connection) {
            None => self.delivery.posts().send(request, scope, deadline, responder),
            Some(remote) => {
                remote.send(request.command, scope, deadline, |outcome, _| responder(outcome));
            }
        }
    }

    /// Returns where a post for the connection goes, or `None` for a client of this node.
    pub(super) fn destination(&self, id: ConnectionId, scope: &Scope) -> Option<PostDestination> {
        if let Some(remote) = self.cells.remote(id) {
            return Some(PostDestination::Cell(remote.cell()));
        }
        match self.delivery.posts().find(id, scope) {
            Location::Here(_) => None,
            Location::At { owner, .. } | Location::Moving { owner, .. } => {
                Some(PostDestination::Node(owner.node))
            }
            Location::Foreign | Location::Nowhere => Some(PostDestination::Unknown),
        }
    }

    /// Whether a command is repeated while its connection moves. Backends should not notice routine
    /// moves, and another cell may have `edge.balance` too.
    pub(super) fn may_retry(&self, id: ConnectionId) -> bool {
        self.is_balanced || self.cells.remote(id).is_some()
    }
}
