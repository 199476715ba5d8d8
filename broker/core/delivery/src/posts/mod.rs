//! Sends a backend's command to the node that owns its connection. The usual command is a *post*: a
//! message for the client.
//!
//! The owner is a [`NodeRun`]. It is looked up in this node's *replica* of the cluster's directory
//! of connections. The replica may be behind, and lack a new connection. So a request for an
//! unknown connection waits for a *barrier*, which *synchronizes* the replica with all that is
//! committed.
//!
//! The connection of a plain client stays at its node, and its ID says so: it is *pinned*. Others
//! can *move*, which [`moves`] handles.
//!
//! Invariants:
//!
//! * A request is forwarded or queued at once. So two messages from one sender to one connection
//!   keep their order.
//! * Only the owner can say that a connection is *gone*, or this node after it has synchronized its
//!   replica.
//! * A connection outside the sender's [`Scope`] looks like one that does not exist: the response
//!   and its delay are the same.
//! * A request that still waits for synchronization at its deadline is never sent, and is reported
//!   as not delivered.
//! * When the owner is evicted, requests that were not sent yet are reported as gone, unless the
//!   connection moves. Requests that were sent have an unknown outcome, unless the owner still
//!   responds, as it does after a drain.
//! * A request is sent again only if it was rejected because its connection moves.
//! * Only the node that the backend has called routes a request. Another node applies it, or
//!   responds that the connection has moved.
//!
//! Checked by the simulation, for example in `assert_outcomes_hold`.

mod barrier_queue;
mod flights;
mod moves;
pub(crate) mod retry;

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_auth::scope::Scope;
use posthorn_session::Session;
use posthorn_types::ids::{ConnectionId, DiskId, NodeRun};
use posthorn_types::message::command::ConnectionRequest;
use posthorn_types::message::outcome::{DeliverError, PostError, PostRefused};
use tracing::debug;

use crate::commands::Commands;
use crate::host::{Host, Responder, Synchronized};
use crate::local::handle::Handle;
use crate::local::registry::ConnectionRegistry;
use crate::peers::Peers;
use crate::peers::request::{PeerRequest, PeerResponse, ResponseHandler};
use crate::posts::barrier_queue::BarrierQueue;
use crate::posts::flights::{Flights, Ticket};
use crate::resuming::standby::copies::Copies;

/// How often the deadlines of waiting requests are checked.
const DEADLINE_RESOLUTION: Duration = Duration::from_millis(50);

/// Routes the commands for single connections.
pub struct Posts<H: Host> {
    host: Arc<H>,
    peers: Arc<Peers<H>>,
    registry: Arc<ConnectionRegistry<H>>,
    copies: Arc<Copies<H>>,
    commands: Arc<Commands<H>>,
    /// Identifies this node's data directory, and so the runs that belong to this node.
    disk: DiskId,
    /// Requests that wait until the replica is synchronized, indexed by [`WaitReason`].
    barrier_queues: [BarrierQueue<PendingRequest>; 2],
    /// Keeps requests in order while their connection moves.
    flights: Flights<Box<PendingRequest>>,
}

/// Where a connection is, as far as this node knows.
pub enum Location<H: Host> {
    /// This node has the connection.
    Here(Arc<Handle<H>>),
    /// Another node has the connection.
    At { owner: NodeRun, standby: Option<NodeRun> },
    /// The connection is moving to this node, or an earlier run of this node had it.
    Moving { owner: NodeRun, standby: Option<NodeRun> },
    /// The connection is outside the caller's scope.
    Foreign,
    /// The connection has ended, unless the replica is behind.
    Nowhere,
}

/// Why a request waits for a barrier.
#[derive(Clone, Copy)]
enum WaitReason {
    /// This replica does not know the connection.
    Unknown,
    /// The connection is outside the sender's scope. The request waits as long as one for an
    /// unknown connection, so that the sender cannot tell the difference. It has a separate queue,
    /// so that it does not delay permitted requests.
    Foreign,
}

/// A request in flight to another node. It handles that node's response.
struct ForwardedRequest<H: Host> {
    posts: Arc<Posts<H>>,
    owner: NodeRun,
    /// Identifies this attempt, if the connection can move.
    ticket: Option<Ticket>,
    pending: Box<PendingRequest>,
}

/// A request whose sender has no outcome yet. It is usually boxed, because it moves through several
/// closures and queues.
struct PendingRequest {
    request: ConnectionRequest,
    scope: Scope,
    deadline: Instant,
    /// How often the request was rejected because of a move.
    rejections: u32,
    /// Whether another node has forwarded the request. Such a request is never forwarded again.
    is_from_peer: bool,
    responder: Responder,
}

impl<H: Host> Posts<H> {
    pub(crate) fn new(
        host: &Arc<H>,
        peers: &Arc<Peers<H>>,
        registry: &Arc<ConnectionRegistry<H>>,
        copies: &Arc<Copies<H>>,
        commands: &Arc<Commands<H>>,
        disk: DiskId,
    ) -> Arc<Self> {
        Arc::new(Posts {
            host: host.clone(),
            peers: peers.clone(),
            registry: registry.clone(),
            copies: copies.clone(),
            commands: commands.clone(),
            disk,
            barrier_queues: Default::default(),
            flights: Flights::default(),
        })
    }

    /// Sends a command to its connection, at whichever node, and calls `responder` with the
    /// outcome. Requests for one connection arrive in the order of the calls.
    pub fn send(
        self: &Arc<Self>,
        request: ConnectionRequest,
        scope: Scope,
        deadline: Instant,
        responder: Responder,
    ) {
        let pending = Box::new(PendingRequest {
            request,
            scope,
            deadline,
            rejections: 0,
            is_from_peer: false,
            responder,
        });

        // The request must not overtake earlier ones for the same connection that wait for a
        // barrier.
        if self.barrier_queue(WaitReason::Unknown).has(pending.request.connection) {
            self.wait_for_barrier(*pending, WaitReason::Unknown);
        } else if let Some((pending, reason)) = self.try_send(pending) {
            self.wait_for_barrier(*pending, reason);
        }
    }

    /// Fails those requests for a connection that wait for a barrier and whose deadline has passed.
    pub fn withdraw_late(&self, connection: ConnectionId) {
        for queue in &self.barrier_queues {
            for late in queue.take_late(self.host.now(), connection) {
                late.fail_as_late();
            }
        }
    }

    /// Handles a request from another node. That node has checked the scope, and believes that the
    /// run `owner` has the connection.
    pub(crate) fn on_request(
        self: &Arc<Self>,
        owner: NodeRun,
        request: &ConnectionRequest,
        responder: Responder,
    ) {
        let connection = request.connection;
        // Do not compare `owner` with this node's run yet: the connection may have moved to a later
        // run of this node.
        if let Some(handle) = self.registry.get(connection)
            && !self.flights.is_blocked(connection)
        {
            self.deliver(&handle, request, responder);
            return;
        }
        let Some(responder) = self.accept_during_move(request, responder) else { return };

        // The connection is not here. Only a run that knows all its connections may say that it is
        // gone: one that holds its lease, or has left the cluster. `known` returns such a run.
        let fail = move |error| {
            reject(connection, responder, error, "this node does not have the connection");
        };
        match self.host.lease_status().known() {
            Some(run) if run == owner => fail(self.error_for_absent(connection)),
            // The request is for an earlier run of this node. This replica may not know yet whether
            // that run's connection has moved.
            Some(run) if run.node == owner.node && owner.incarnation < run.incarnation => {
                let this = self.clone();
                self.host.synchronize(None, move |synchronized| {
                    fail(match synchronized {
                        Synchronized::Everything => this.error_for_absent(connection),
                        Synchronized::Runs | Synchronized::Nothing => DeliverError::FENCED,
                    });
                });
            }
            Some(_) | None => fail(DeliverError::FENCED),
        }
    }

    /// Looks a connection up among this node's connections, and then in its replica.
    pub fn find(&self, id: ConnectionId, scope: &Scope) -> Location<H> {
        if let Some(handle) = self.registry.get(id) {
            return Location::local(handle, scope);
        }

        // The closure returns `Ok` if the replica places the connection at this node, although the
        // registry lacks it. Otherwise `Err` has the location.
        let found = self.host.directory(|directory| {
            let entry = directory.entry(id).ok_or(Location::Nowhere)?;
            if !scope.covers_encoded(entry.common) {
                return Err(Location::Foreign);
            }
            let holder = directory.holder(entry).ok_or(Location::Nowhere)?;
            if directory.run(holder).is_some_and(|run| run.disk == self.disk) {
                Ok((holder, entry.owner, entry.standby))
            } else {
                Err(Location::At { owner: holder, standby: entry.standby })
            }
        });
        match found {
            Ok((holder, owner, standby)) => self.find_arriving(id, scope, holder, owner, standby),
            Err(location) => location,
        }
    }

    /// Delivers, forwards, holds or fails a request. Returns it instead, with the reason, if it
    /// must wait until the replica is synchronized.
    fn try_send(
        self: &Arc<Self>,
        pending: Box<PendingRequest>,
    ) -> Option<(Box<PendingRequest>, WaitReason)> {
        let id = pending.request.connection;
        match self.find(id, &pending.scope) {
            Location::Foreign => return Some((pending, WaitReason::Foreign)),
            Location::Nowhere => return Some((pending, WaitReason::Unknown)),
            // A plain client of this node.
            Location::Here(handle) if !handle.read(Session::is_reliable) => {
                self.deliver(&handle, &pending.request, pending.responder);
            }
            // A plain client of another node.
            Location::At { owner, .. } if id.is_pinned() => self.forward(owner, pending, None),
            location => self.send_to_movable(&location, pending),
        }
        None
    }

    /// Sends a request to the node that owns its connection.
    fn forward(
        self: &Arc<Self>,
        owner: NodeRun,
        pending: Box<PendingRequest>,
        ticket: Option<Ticket>,
    ) {
        let request = pending.request.clone();
        let lane = request.connection.hash64();
        let timeout = pending.deadline.saturating_duration_since(self.host.now());
        let handler = ForwardedRequest { posts: self.clone(), owner, ticket, pending };
        let request = PeerRequest::Connection(Cow::Borrowed(&request));
        self.host.send(owner, lane, request, timeout, handler);
    }

    /// Applies a command to a local connection, if the run that owns it may still act.
    fn deliver(&self, handle: &Arc<Handle<H>>, request: &ConnectionRequest, responder: Responder) {
        if self.host.lease_status().may_act() == Some(handle.owner) {
            self.commands.apply(handle, &request.command, responder);
        } else {
            reject(request.connection, responder, DeliverError::FENCED, "this node has no lease");
        }
    }

    /// Queues a request until the replica is synchronized.
    fn wait_for_barrier(self: &Arc<Self>, pending: PendingRequest, reason: WaitReason) {
        let connection = pending.request.connection;
        let needs = match self.barrier_queue(reason).push(connection, pending.deadline, pending) {
            Ok(needs) => needs,
            Err(pending) => {
                pending.fail(DeliverError::BUSY, "too many requests wait for barriers");
                return;
            }
        };
        debug!(%connection, reason = reason.describe(), "a post or command waits for a barrier");
        if needs.barrier {
            self.begin_barrier(connection, reason);
        }
        if needs.timer {
            self.watch_deadlines(reason);
        }
    }

    /// Synchronizes the replica, and then decides about the requests that wait for a connection.
    fn begin_barrier(self: &Arc<Self>, connection: ConnectionId, reason: WaitReason) {
        let this = self.clone();
        self.host.synchronize(None, move |synchronized| {
            // A connection outside the sender's scope is reported like one that does not exist.
            let is_missing = matches!(reason, WaitReason::Foreign)
                || matches!(this.find(connection, &Scope::everyone()), Location::Nowhere);
            if synchronized == Synchronized::Everything && is_missing {
                this.report_gone(connection, reason);
            } else {
                this.send_or_fail_waiting(connection, reason, synchronized);
            }
        });
    }

    /// Fails the requests that arrived before the barrier began, because their connection is gone.
    /// Later requests wait for another barrier.
    fn report_gone(self: &Arc<Self>, connection: ConnectionId, reason: WaitReason) {
        let (covered, needs_barrier) = self.barrier_queue(reason).take_covered(connection);
        for pending in covered {
            if pending.deadline <= self.host.now() {
                pending.fail_as_late();
            } else {
                pending.fail(DeliverError::Gone, reason.describe());
            }
        }
        if needs_barrier {
            self.begin_barrier(connection, reason);
        }
    }

    /// Sends the requests that have waited for a barrier for this connection. Fails them instead if
    /// the barrier has failed, they are late, or the connection is still not found.
    fn send_or_fail_waiting(
        self: &Arc<Self>,
        connection: ConnectionId,
        reason: WaitReason,
        synchronized: Synchronized,
    ) {
        while let Some(waiting) = self.barrier_queue(reason).take(connection) {
            for pending in waiting {
                if synchronized != Synchronized::Everything {
                    pending.fail(DeliverError::NO_QUORUM, "the barrier has failed");
                } else if pending.deadline <= self.host.now() {
                    pending.fail_as_late();
                } else if let Some((pending, reason)) = self.try_send(Box::new(pending)) {
                    pending.fail(DeliverError::Gone, reason.describe());
                }
            }
        }
    }

    /// Fails waiting requests soon after their deadlines, for as long as the queue has any
    /// requests.
    fn watch_deadlines(self: &Arc<Self>, reason: WaitReason) {
        let this = self.clone();
        self.host.after(DEADLINE_RESOLUTION, move || {
            let (late, needs_timer) = this.barrier_queue(reason).on_timer(this.host.now());
            for pending in late {
                pending.fail_as_late();
            }
            if needs_timer {
                this.watch_deadlines(reason);
            }
        });
    }

    /// Counts the waiting requests and the flights. It is zero if there are none.
    pub(crate) fn len(&self) -> usize {
        self.barrier_queues.iter().map(BarrierQueue::len).sum::<usize>() + self.flights.len()
    }

    fn barrier_queue(&self, reason: WaitReason) -> &BarrierQueue<PendingRequest> {
        &self.barrier_queues[reason as usize]
    }
}

impl<H: Host> ResponseHandler for ForwardedRequest<H> {
    fn on_response(self, response: Result<PeerResponse, PostError>) {
        let outcome = match response {
            Ok(PeerResponse::Connection(outcome)) => outcome,
            Ok(_) => Err(DeliverError::Unknown),
            Err(error) => Err(self.explain(error)),
        };
        match self.ticket {
            None => (self.pending.responder)(outcome),
            Some(ticket) => self.posts.on_outcome(ticket, self.pending, outcome),
        }
    }

    fn explain(&self, error: PostError) -> DeliverError {
        let ForwardedRequest { posts, owner, pending, .. } = self;
        let connection = pending.request.connection;
        debug!(%connection, %owner, reason = ?error, "could not forward a post or command");
        match error {
            PostError::Refused(PostRefused::LaneFull) => DeliverError::BUSY,
            // The owner has been evicted or has left.
            PostError::NotSent if !posts.peers.is_current(*owner) => {
                posts.error_for_absent(connection)
            }
            PostError::NotSent | PostError::Refused(_) => DeliverError::OWNER_UNREACHABLE,
            PostError::Unknown => DeliverError::Unknown,
        }
    }
}

impl<H: Host> Location<H> {
    /// The location of a connection of this node, for a caller with this scope.
    fn local(handle: Arc<Handle<H>>, scope: &Scope) -> Location<H> {
        if scope.covers(&handle.info) { Location::Here(handle) } else { Location::Foreign }
    }
}

impl WaitReason {
    fn describe(self) -> &'static str {
        match self {
            WaitReason::Unknown => "the directory does not have the connection",
            WaitReason::Foreign => "the connection is outside the caller's scope",
        }
    }
}

impl PendingRequest {
    fn fail(self, error: DeliverError, reason: &'static str) {
        reject(self.request.connection, self.responder, error, reason);
    }

    fn fail_as_late(self) {
        self.fail(DeliverError::NO_QUORUM, "the deadline passed during the wait for a barrier");
    }
}

/// Logs why a request fails, and responds with the error.
#[cold]
fn reject(connection: ConnectionId, responder: Responder, error: DeliverError, reason: &str) {
    debug!(%connection, %error, reason, "rejecting a post or command");
    responder(Err(error));
}

#[cfg(test)]
mod tests;
