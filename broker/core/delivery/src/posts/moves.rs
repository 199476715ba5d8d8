//! Holds the requests for a connection that *moves*, and sends them to its new owner in order.
//!
//! Only the connection of a *reliable* client (one that can resume) ever moves. Its *standby*, the
//! node that keeps a *copy* of it, takes it over. The former owner then rejects requests with
//! `MOVED`. So this node tracks each connection's *flight*: its requests that have no outcome yet.
//! [`Flights`](crate::posts::flights::Flights) decides which of them are *held*.
//!
//! A forwarded request enters a flight unless its ID is pinned. The directory cannot decide that:
//! a connection without a standby can get one, and move while a request is on its way.

use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_auth::scope::Scope;
use posthorn_types::backoff::Backoff;
use posthorn_types::ids::{ConnectionId, NodeRun};
use posthorn_types::message::command::ConnectionRequest;
use posthorn_types::message::outcome::{CommandOutcome, DeliverError};
use tracing::debug;

use crate::host::{Host, Responder};
use crate::posts::flights::{AttemptOutcome, Hold, RetryStep, Ticket};
use crate::posts::{DEADLINE_RESOLUTION, Location, PendingRequest, Posts, WaitReason};

/// How long requests are held for a connection that moves. Afterwards they are reported as not
/// delivered.
pub(super) const MOVE_MAX: Duration = Duration::from_secs(5);
/// How long held requests wait for the former owner to respond to earlier requests. A former owner
/// that has not noticed the move never responds. The time is less than [`MOVE_MAX`], so that the
/// held requests still go to the new owner in time.
const RESPONSE_WAIT_MAX: Duration = Duration::from_millis(4500);
/// The pauses before a held request is tried again.
const BACKOFF: Backoff = Backoff::from_millis(1, 8192);

impl<H: Host> Posts<H> {
    /// Sends or holds a request for a connection that can move.
    pub(super) fn send_to_movable(
        self: &Arc<Self>,
        location: &Location<H>,
        pending: Box<PendingRequest>,
    ) {
        let id = pending.request.connection;
        if matches!(location, Location::Moving { .. }) && !self.copies.continues(id) {
            pending.fail(DeliverError::MOVED, "an earlier run of this node had the connection");
        } else if let Some((ticket, pending)) = self.enter_flight(location.run(), pending) {
            self.dispatch(location, ticket, pending);
        }
    }

    /// Holds or delivers another node's request for a connection that may be moving. Returns the
    /// responder instead if the connection is neither here nor arriving.
    pub(super) fn accept_during_move(
        self: &Arc<Self>,
        request: &ConnectionRequest,
        responder: Responder,
    ) -> Option<Responder> {
        let connection = request.connection;
        let handle = self.registry.get(connection);
        let is_arriving = handle.is_none() && self.prioritize_takeover(connection);
        // Look again: a connection that was taken over is registered before its copy is removed.
        let handle = handle.or_else(|| self.registry.get(connection));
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
            return None;
        }
        let Some(handle) = handle else { return Some(responder) };
        self.deliver(&handle, request, responder);
        None
    }

    /// Locates a connection that the registry lacks, although its `holder` is a run of this node.
    /// The holder is the owner, or the standby if the owner was evicted.
    pub(super) fn find_arriving(
        &self,
        id: ConnectionId,
        scope: &Scope,
        holder: NodeRun,
        owner: NodeRun,
        standby: Option<NodeRun>,
    ) -> Location<H> {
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
            Err(Hold::Release(pending)) => {
                pending.fail(DeliverError::BUSY, "too many requests are held for moves");
                None
            }
            Err(hold) => {
                let reason = match target {
                    Some(_) => "earlier requests for the moving connection have no outcome yet",
                    None => "the connection is moving to this node",
                };
                self.on_held(id, &hold, reason);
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
        match *location {
            Location::Here(ref handle) => {
                let request = pending.request.clone();
                let posts = self.clone();
                let responder = move |outcome| posts.on_outcome(ticket, pending, outcome);
                self.deliver(handle, &request, Box::new(responder));
            }
            Location::At { owner, .. } if !pending.is_from_peer => {
                self.forward(owner, pending, Some(ticket));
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
    pub(super) fn on_outcome(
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
        match self.flights.on_outcome(id, ticket, effect, pending) {
            Hold::Release(pending) => (pending.responder)(outcome),
            // The flight had stopped waiting for this request, so it may have had its effect after
            // later ones.
            Hold::Unordered(pending) => {
                pending.fail(DeliverError::Unknown, "the former owner has responded too late");
            }
            hold @ (Hold::First | Hold::Behind) => {
                self.on_held(id, &hold, "the connection is leaving its owner");
            }
        }
    }

    /// Logs why a request is held. The first held request schedules the retry for all of them.
    fn on_held(self: &Arc<Self>, id: ConnectionId, hold: &Hold<Box<PendingRequest>>, reason: &str) {
        debug!(connection = %id, reason, "holding a post or command");
        if matches!(hold, Hold::First) {
            self.clone().schedule_retry(id, self.host.now());
        }
    }

    /// Schedules the next attempt to send the requests that are held for a connection. The first
    /// was held at `held_since`, and the pause grows with the time since then.
    fn schedule_retry(self: Arc<Self>, id: ConnectionId, held_since: Instant) {
        self.prioritize_takeover(id);
        let pause = ((self.host.now() - held_since) / 2).clamp(BACKOFF.first, DEADLINE_RESOLUTION);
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
                failed.fail(DeliverError::MOVED, "the request could not follow the move in time");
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
    pub(super) fn error_for_absent(&self, connection: ConnectionId) -> DeliverError {
        match self.find(connection, &Scope::everyone()) {
            Location::Nowhere if !self.copies.has(connection) => DeliverError::Gone,
            _ => DeliverError::MOVED,
        }
    }
}

impl<H: Host> Location<H> {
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
    /// after every two rejections, because this replica may be slow to learn of a move.
    fn pause(&self) -> Duration {
        BACKOFF.pause(self.rejections / 2)
    }
}
