//! Sends a backend's command to the node that owns its connection. The usual command is a *post*: a
//! message for the client.
//!
//! The owner is a *run* (one lifetime of a node). It is looked up in this node's *replica* of the
//! cluster's directory of connections. Two things make that hard:
//!
//! * The replica may be behind, and lack a new connection. So a request for an unknown connection
//!   waits for a *barrier*, which *synchronizes* the replica with all that is committed.
//! * A connection can *move*: its *standby* (the node that keeps a *copy* of it) takes it over. The
//!   former owner then rejects requests with `MOVED`. So this node tracks each connection's
//!   *flight*: its requests that have no outcome yet. [`flights`] *holds* a rejected request and
//!   the later ones, and they are sent to the new owner in order.
//!
//! The sender's *scope* is the set of connections that it may access. Besides `MOVED`, a request
//! that was not delivered may fail with:
//!
//! * `NO_QUORUM`: the barrier has failed, or the request's deadline has passed while it waited.
//! * `FENCED`: the receiving node may not act as the owner, as when its *lease* (its permission to
//!   act) has ended.
//! * `BUSY`: a queue is full.
//!
//! Invariants:
//!
//! * A request is forwarded or queued at once. So two messages from one sender to one connection
//!   keep their order.
//! * Only the owner can say that a connection is *gone*, or this node after it has synchronized its
//!   replica.
//! * A connection outside the sender's scope looks like one that does not exist: the response and
//!   its delay are the same.
//! * A request that still waits for synchronization at its deadline is never sent, and is reported
//!   as not delivered.
//! * When the owner is evicted, requests that were not sent yet are reported as gone, unless a
//!   standby continues the connection. Requests that were sent have an unknown outcome, unless the
//!   owner still responds, as it does after a drain.
//! * A request is sent again only if it was rejected because its connection moves.
//! * Only the node that the backend has called routes a request. Another node applies it, or
//!   responds that the connection has moved.
//!
//! Checked by the simulation, for example in `assert_outcomes_hold`.

mod barrier_queue;
mod flights;
pub(crate) mod retry;

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_auth::scope::Scope;
use posthorn_session::Session;
use posthorn_types::ids::{ConnectionId, DiskId, NodeRun};
use posthorn_types::message::command::{Command, ConnectionRequest};
use posthorn_types::message::outcome::{CommandOutcome, DeliverError, PostError, PostRefused};

use crate::commands::Commands;
use crate::host::{Host, Responder, Synchronized};
use crate::local::handle::Handle;
use crate::local::registry::ConnectionRegistry;
use crate::peers::Peers;
use crate::peers::request::{PeerRequest, PeerResponse, ResponseHandler};
use crate::posts::barrier_queue::BarrierQueue;
use crate::posts::flights::{AttemptOutcome, Flights, Hold, RetryStep, Ticket};
use crate::resuming::standby::copies::Copies;

/// How often the deadlines of waiting requests are checked.
const DEADLINE_RESOLUTION: Duration = Duration::from_millis(50);
/// How long requests are held for a connection that moves. Afterwards they are reported as not
/// delivered.
const MOVE_MAX: Duration = Duration::from_secs(5);
/// How long held requests wait for the former owner to respond to earlier requests. A former owner
/// that has not noticed the move never responds. The time is less than [`MOVE_MAX`], so that the
/// held requests still go to the new owner in time.
const RESPONSE_WAIT_MAX: Duration = Duration::from_millis(4500);
/// The shortest pause before a held request is tried again.
const FIRST_PAUSE: Duration = Duration::from_millis(1);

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
    /// This node is taking the connection over, or had it in an earlier run.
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
    /// Identifies this attempt within the connection's flight.
    ticket: Ticket,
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
    /// Whether another node has forwarded the request. Such a request is never forwarded again. It
    /// is held here only while this node takes the connection over, or behind other held requests.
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
                late.fail(DeliverError::NO_QUORUM);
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
        // Do not compare `owner` with this node's run yet: a later run of this node may have taken
        // the connection over.
        let mut handle = self.registry.get(connection);
        let is_arriving = handle.is_none() && self.prioritize_takeover(connection);
        // Look again: a connection that was taken over is registered before its copy is removed.
        if handle.is_none() {
            handle = self.registry.get(connection);
        }
        let is_behind_held_requests = self.flights.is_blocked(connection)
            && handle.as_ref().is_some_and(|handle| !handle.has_moved());

        if is_arriving || is_behind_held_requests {
            // Hold the request. If it were rejected, the sender's next request could overtake it.
            let pending = PendingRequest {
                request: request.clone(),
                scope: Scope::everyone(),
                deadline: self.host.now() + MOVE_MAX,
                rejections: 0,
                is_from_peer: true,
                responder,
            };
            // Without a target, the request is not sent now. It is held, or fails if too many are.
            let target = None;
            self.enter_flight(target, Box::new(pending));
            return;
        }
        if let Some(handle) = handle {
            self.deliver(&handle, &request.command, responder);
            return;
        }

        // The connection is not here. Only a run that knows all its connections may say that it is
        // gone: one that holds its lease, or has left the cluster. `known` returns such a run.
        match self.host.lease_status().known() {
            Some(run) if run == owner => responder(Err(self.error_for_absent(connection))),
            // The request is for an earlier run of this node. This replica may not know yet whether
            // that run's connection has moved.
            Some(run) if run.node == owner.node && owner.incarnation < run.incarnation => {
                let this = self.clone();
                self.host.synchronize(None, move |synchronized| {
                    responder(Err(match synchronized {
                        Synchronized::Everything => this.error_for_absent(connection),
                        Synchronized::Runs | Synchronized::Nothing => DeliverError::FENCED,
                    }));
                });
            }
            Some(_) | None => responder(Err(DeliverError::FENCED)),
        }
    }

    /// Looks a connection up among this node's connections, and then in its replica.
    pub fn find(&self, id: ConnectionId, scope: &Scope) -> Location<H> {
        if let Some(handle) = self.registry.get(id) {
            return Location::local(handle, scope);
        }

        // The `holder` is the owner, or the standby if the owner was evicted. If it is a run of
        // this node, the closure returns `Ok`, and the search goes on below. Otherwise `Err` has
        // the location.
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
        let (holder, owner, standby) = match found {
            Ok(runs) => runs,
            Err(location) => return location,
        };

        // The run of this node that can tell whether the connection has ended. After this node has
        // left the cluster, `lease.known()` still returns its run, and `lease.run` does not. That
        // run may not have notified a standby of the connection's end, so the standby may still
        // continue the connection. Therefore it counts only for connections without a standby.
        let lease = self.host.lease_status();
        let local_run = if standby.is_some() { lease.run } else { lease.known() };
        if self.copies.has(id) || local_run != Some(holder) {
            return Location::Moving { owner, standby };
        }

        // Look again: a connection that was taken over is registered before its copy is removed.
        match self.registry.get(id) {
            Some(handle) => Location::local(handle, scope),
            None => Location::Nowhere,
        }
    }

    /// Delivers, forwards, holds or fails a request. Returns it instead, with the reason, if it
    /// must wait until the replica is synchronized.
    fn try_send(
        self: &Arc<Self>,
        pending: Box<PendingRequest>,
    ) -> Option<(Box<PendingRequest>, WaitReason)> {
        let id = pending.request.connection;
        let location = self.find(id, &pending.scope);
        match &location {
            Location::Foreign => return Some((pending, WaitReason::Foreign)),
            Location::Nowhere => return Some((pending, WaitReason::Unknown)),
            // Only the connection of a reliable client (one that can resume) ever moves. Others
            // need no tracking.
            Location::Here(handle) if !handle.read(Session::is_reliable) => {
                self.deliver(handle, &pending.request.command, pending.responder);
            }
            // An earlier run of this node had the connection, and this node does not take it over.
            Location::Moving { .. } if !self.copies.continues(id) => {
                pending.fail(DeliverError::MOVED);
            }
            Location::Here(_) | Location::At { .. } | Location::Moving { .. } => {
                let (ticket, pending) = self.enter_flight(location.run(), pending)?;
                self.dispatch(&location, ticket, pending);
            }
        }
        None
    }

    /// Adds a request to its connection's flight. Returns the request with its ticket if it can go
    /// to `target` now. Otherwise returns `None`: the request is held, or has failed because too
    /// many are held.
    fn enter_flight(
        self: &Arc<Self>,
        target: Option<NodeRun>,
        pending: Box<PendingRequest>,
    ) -> Option<(Ticket, Box<PendingRequest>)> {
        let id = pending.request.connection;
        match self.flights.enter(id, target, pending) {
            Ok(admitted) => Some(admitted),
            Err(hold) => {
                self.apply_hold_decision(id, hold, Err(DeliverError::BUSY));
                None
            }
        }
    }

    /// Applies or forwards a request that its flight has admitted.
    fn dispatch(
        self: &Arc<Self>,
        location: &Location<H>,
        ticket: Ticket,
        pending: Box<PendingRequest>,
    ) {
        let request = pending.request.clone();
        let posts = self.clone();
        match *location {
            Location::Here(ref handle) => {
                let responder = move |outcome| posts.on_outcome(ticket, pending, outcome);
                self.deliver(handle, &request.command, Box::new(responder));
            }
            Location::At { owner, .. } if !pending.is_from_peer => {
                let timeout = pending.deadline.saturating_duration_since(self.host.now());
                let lane = request.connection.hash64();
                let request = PeerRequest::Connection(Cow::Borrowed(&request));
                self.host.send(
                    owner,
                    lane,
                    request,
                    timeout,
                    ForwardedRequest { posts, owner, ticket, pending },
                );
            }
            // The connection cannot take the request now, or a peer's request would need a second
            // hop. Treat that like an owner's rejection.
            Location::At { .. }
            | Location::Moving { .. }
            | Location::Foreign
            | Location::Nowhere => {
                self.on_outcome(ticket, pending, Err(DeliverError::MOVED));
            }
        }
    }

    /// Handles the outcome of one attempt. A request whose connection has moved is held for another
    /// attempt.
    fn on_outcome(
        self: &Arc<Self>,
        ticket: Ticket,
        mut pending: Box<PendingRequest>,
        outcome: CommandOutcome,
    ) {
        let id = pending.request.connection;
        let command = &pending.request.command;
        let effect = match outcome {
            Err(DeliverError::MOVED) if !pending.is_from_peer => AttemptOutcome::Moved,
            // The flight keeps only posts in order, so only they count as an effect. Other commands
            // have no order, and a former owner responds to some of them at once.
            Ok(_) | Err(DeliverError::Unknown) if command.post().is_some() => {
                AttemptOutcome::PossibleEffect
            }
            Ok(_) | Err(_) => AttemptOutcome::NoEffect,
        };
        if effect == AttemptOutcome::Moved {
            pending.rejections += 1;
        }
        let hold = self.flights.on_outcome(id, ticket, effect, pending);
        self.apply_hold_decision(id, hold, outcome);
    }

    /// Acts on a decision of [`Flights`] about a request. If the request is not held, its sender
    /// gets `outcome`.
    fn apply_hold_decision(
        self: &Arc<Self>,
        id: ConnectionId,
        hold: Hold<Box<PendingRequest>>,
        outcome: CommandOutcome,
    ) {
        match hold {
            Hold::First => self.clone().schedule_retry(id, self.host.now()),
            // The retry that the first held request has scheduled also sends this one.
            Hold::Behind => (),
            Hold::Release(pending) => (pending.responder)(outcome),
            // The flight had stopped waiting for this request, so it may have had its effect after
            // later ones.
            Hold::Unordered(pending) => pending.fail(DeliverError::Unknown),
        }
    }

    /// Schedules the next attempt to send the requests that are held for a connection. The first
    /// was held at `held_since`, and the pause grows with the time since then.
    fn schedule_retry(self: Arc<Self>, id: ConnectionId, held_since: Instant) {
        self.prioritize_takeover(id);
        let pause = ((self.host.now() - held_since) / 2).clamp(FIRST_PAUSE, DEADLINE_RESOLUTION);
        self.host.clone().after(pause, move || self.retry_held(id, held_since));
    }

    /// Sends the held requests of a connection if it can take them, and gives up those that have
    /// waited too long. The first was held at `held_since`.
    fn retry_held(self: Arc<Self>, id: ConnectionId, held_since: Instant) {
        let now = self.host.now();
        let is_arriving = self.copies.is_arriving(id);
        let location = match self.find(id, &Scope::everyone()) {
            // This node is taking the connection over. Other nodes may know of that before this
            // node's replica does, so the replica's owner is out of date.
            Location::At { owner, standby } if is_arriving => Location::Moving { owner, standby },
            location => location,
        };
        let has_ended = matches!(location, Location::Nowhere);
        let is_elsewhere = matches!(location, Location::At { .. });

        // Whether to stop waiting for a run's responses to earlier requests. Asking also starts a
        // check of whether the run is still alive.
        let is_lost = |run: NodeRun| {
            let is_unresponsive = if run.node == self.peers.node() {
                !self.peers.is_current(run)
            } else {
                // The end of a peer's run is no reason to stop waiting: the peer still responds
                // after a drain, and otherwise the requests to it fail by themselves.
                self.peers.monitor.suspect(run);
                self.peers.is_silent(run)
            };
            is_unresponsive || now >= held_since + RESPONSE_WAIT_MAX
        };
        // Whether to stop holding a request.
        let must_give_up = |pending: &PendingRequest| {
            let needs_second_hop = pending.is_from_peer && is_elsewhere;
            // Give up before the deadline, so that the sender learns in time that the request was
            // not delivered.
            let is_deadline_near = || pending.deadline <= now + 2 * DEADLINE_RESOLUTION;
            has_ended || needs_second_hop || now >= held_since + MOVE_MAX || is_deadline_near()
        };
        for failed in self.flights.begin_retry(id, is_lost, |pending| must_give_up(pending)) {
            if has_ended {
                // Only a barrier can prove that the connection is gone.
                self.wait_for_barrier(*failed, WaitReason::Unknown);
            } else {
                failed.fail(DeliverError::MOVED);
            }
        }

        loop {
            match self
                .flights
                .next_retry_step(id, location.run(), |pending| now >= held_since + pending.pause())
            {
                RetryStep::Send(ticket, pending) => self.dispatch(&location, ticket, pending),
                RetryStep::Wait => {
                    self.schedule_retry(id, held_since);
                    return;
                }
                RetryStep::Done => return,
            }
        }
    }

    /// Applies a command to a local connection, if the run that owns it may still act.
    fn deliver(self: &Arc<Self>, handle: &Arc<Handle<H>>, command: &Command, responder: Responder) {
        if self.host.lease_status().may_act() == Some(handle.owner) {
            self.commands.apply(handle, command, responder);
        } else {
            responder(Err(DeliverError::FENCED));
        }
    }

    /// Returns whether this node is about to take the connection over. If so, starts that takeover
    /// now, ahead of the queued ones.
    fn prioritize_takeover(&self, connection: ConnectionId) -> bool {
        let is_arriving = self.copies.is_arriving(connection);
        if is_arriving {
            self.copies.take_over(connection, Box::new(drop));
        }
        is_arriving
    }

    /// The error for a connection that is not where it was expected: `Gone` if this node finds no
    /// trace of it, and otherwise `MOVED`.
    fn error_for_absent(&self, connection: ConnectionId) -> DeliverError {
        match self.find(connection, &Scope::everyone()) {
            Location::Nowhere if !self.copies.has(connection) => DeliverError::Gone,
            _ => DeliverError::MOVED,
        }
    }

    /// Queues a request until the replica is synchronized.
    fn wait_for_barrier(self: &Arc<Self>, pending: PendingRequest, reason: WaitReason) {
        let connection = pending.request.connection;
        let needs = match self.barrier_queue(reason).push(connection, pending.deadline, pending) {
            Ok(needs) => needs,
            Err(pending) => {
                pending.fail(DeliverError::BUSY);
                return;
            }
        };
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
            let is_late = pending.deadline <= self.host.now();
            pending.fail(if is_late { DeliverError::NO_QUORUM } else { DeliverError::Gone });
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
                if synchronized != Synchronized::Everything || pending.deadline <= self.host.now() {
                    pending.fail(DeliverError::NO_QUORUM);
                } else if let Some((pending, _)) = self.try_send(Box::new(pending)) {
                    pending.fail(DeliverError::Gone);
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
                pending.fail(DeliverError::NO_QUORUM);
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
        self.posts.on_outcome(self.ticket, self.pending, outcome);
    }

    fn explain(&self, error: PostError) -> DeliverError {
        let ForwardedRequest { posts, owner, pending, .. } = self;
        match error {
            PostError::Refused(PostRefused::LaneFull) => DeliverError::BUSY,
            // The owner has been evicted or has left. A standby may continue the connection.
            PostError::NotSent if !posts.peers.is_current(*owner) => {
                posts.error_for_absent(pending.request.connection)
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

    /// The run to which a request can be sent now, if there is one.
    fn run(&self) -> Option<NodeRun> {
        match self {
            Location::Here(handle) => Some(handle.owner),
            Location::At { owner, .. } => Some(*owner),
            Location::Moving { .. } | Location::Foreign | Location::Nowhere => None,
        }
    }
}

impl PendingRequest {
    /// How long the request must be held before it goes to the same run again. The time doubles
    /// after every two rejections, because this replica may be slow to learn of a move. The cap
    /// keeps the shift from overflowing.
    fn pause(&self) -> Duration {
        FIRST_PAUSE.saturating_mul(1 << (self.rejections.min(26) / 2))
    }

    fn fail(self, error: DeliverError) {
        (self.responder)(Err(error));
    }
}

#[cfg(test)]
mod tests;
