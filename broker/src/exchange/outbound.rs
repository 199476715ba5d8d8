//! Delivers requests from backends to the node that owns the connection.
//!
//! * A request is forwarded or queued at once. So two messages from one sender to one connection keep their order.
//! * Only the owner can say that a connection is *gone*, or this node after it has synchronized its replica with the
//!   cluster.
//! * A connection outside the sender's scope looks like one that does not exist: the response and its delay are the
//!   same.
//! * A request that still waits for synchronization at its deadline is never sent, and is reported as not delivered.
//! * When the owner is evicted, requests to it fail at once. Those not sent yet are reported as gone, unless a standby
//!   continues the connection. The others are reported as unknown.
//! * Nothing is sent twice. A request passed to the fabric is not repeated, because only the fabric knows how far it
//!   got.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use posthorn_core::cluster::directory::StoredEntry;
use posthorn_core::cluster::placement::{self, Located, Route};
use posthorn_core::ids::{ConnectionId, NodeRun};
use tokio::sync::oneshot;

use crate::consensus::Consensus;
use crate::exchange::answers::decode_answer;
use crate::exchange::changes::{Changes, apply_permission};
use crate::exchange::copies::Copies;
use crate::exchange::delivery_trace::{self, begin_forwarding};
use crate::exchange::outcome::{CommandResult, DeliverError, Responder, Unavailable, label};
use crate::exchange::registry::{ConnectionHandle, ConnectionRegistry};
use crate::exchange::request::{ConnectionCommand, ConnectionRequest};
use crate::exchange::wire::encode_request;
use crate::fabric::{Fabric, Peer, PostError, PostRefused};
use crate::telemetry::{Metrics, TraceSpan};
use posthorn_core::auth::scope::Scope;

/// Maximum number of requests waiting in one queue. Further ones are rejected as busy.
const WAITING_MAX: usize = 16 * 1024;
/// How often deadlines are checked. A request may have an earlier deadline than those already in the queue.
const DEADLINE_RESOLUTION: Duration = Duration::from_millis(100);

pub struct Outbound {
    registry: Arc<ConnectionRegistry>,
    changes: Changes,
    copies: Arc<Copies>,
    consensus: Consensus,
    fabric: Fabric,
    metrics: Arc<Metrics>,
    /// Requests for connections that this replica does not know.
    unsettled: Queue,
    /// Requests for connections outside their sender's scope. They wait as long as requests for unknown connections,
    /// but separately, so that they delay no others.
    foreign: Queue,
}

/// Requests that wait until the replica is synchronized, in order of arrival.
#[derive(Default)]
struct Queue {
    waiting: Mutex<Waiting>,
    /// Number of connections that requests wait for. It is usually 0, and then the lock is not taken.
    connections: AtomicUsize,
}

#[derive(Default)]
struct Waiting {
    by_connection: HashMap<ConnectionId, Vec<PendingRequest>>,
    pending: usize,
}

/// Why a request waits.
#[derive(Clone, Copy)]
enum Reason {
    Unknown,
    Foreign,
}

/// The result of queuing a request.
enum Queued {
    /// The first request for its connection: the caller must start the synchronization.
    First,
    Behind,
    /// The queue is full.
    Refused(Box<PendingRequest>),
}

struct PendingRequest {
    request: ConnectionRequest,
    scope: Scope,
    deadline: Instant,
    responder: Responder,
}

/// The result of sending a request at once.
enum Tried {
    Sent,
    /// This replica does not know the connection.
    Unknown(PendingRequest),
    /// The connection is outside the sender's scope.
    Foreign(PendingRequest),
}

impl Outbound {
    pub(super) fn new(
        registry: Arc<ConnectionRegistry>,
        (changes, copies): (Changes, Arc<Copies>),
        consensus: Consensus,
        fabric: Fabric,
        metrics: Arc<Metrics>,
    ) -> Outbound {
        Outbound {
            registry,
            changes,
            copies,
            consensus,
            fabric,
            metrics,
            unsettled: Queue::default(),
            foreign: Queue::default(),
        }
    }

    /// Sends a request to the owner of its connection. Requests for one connection arrive in the order of the calls.
    pub fn send(
        self: &Arc<Outbound>,
        request: ConnectionRequest,
        scope: Scope,
        deadline: Instant,
        responder: Responder,
    ) {
        let pending = PendingRequest { request, scope, deadline, responder };
        let Some(pending) = self.unsettled.push_behind(pending) else { return };
        match self.try_send(pending) {
            Tried::Sent => (),
            Tried::Unknown(pending) => self.settle(pending, Reason::Unknown),
            Tried::Foreign(pending) => self.settle(pending, Reason::Foreign),
        }
    }

    /// Sends a request immediately, and returns a future with the outcome.
    pub fn ask(
        self: &Arc<Outbound>,
        request: ConnectionRequest,
        scope: Scope,
        deadline: Instant,
    ) -> impl Future<Output = Result<CommandResult, DeliverError>> + Send + use<> {
        let connection = request.connection;
        let (sender, mut answered) = oneshot::channel();
        self.send(request, scope, deadline, Box::new(|answer| drop(sender.send(answer))));
        let outbound = self.clone();
        async move {
            if let Ok(answer) = tokio::time::timeout_at(deadline.into(), &mut answered).await {
                return answer.unwrap_or(Err(DeliverError::Unknown));
            }
            // A request that is still queued was not sent, and gets that outcome now.
            outbound.withdraw_late(connection);
            answered.try_recv().unwrap_or(Err(DeliverError::Unknown))
        }
    }

    /// Sends a request to the owner that the directory names.
    fn try_send(self: &Arc<Outbound>, pending: PendingRequest) -> Tried {
        let connection = pending.request.connection;
        if let Some(handle) = self.registry.get(connection) {
            if !pending.scope.covers(&handle.info) {
                return Tried::Foreign(pending);
            }
            self.deliver(&handle, pending);
            return Tried::Sent;
        }
        let route = self.consensus.replica().read(|directory| {
            let is_foreign = |entry: StoredEntry<'_>| !pending.scope.covers_encoded(entry.common);
            if directory.entry(connection).is_some_and(is_foreign) {
                return None;
            }
            Some(placement::route(directory, connection, self.consensus.disk()))
        });
        let Some(route) = route else { return Tried::Foreign(pending) };
        match route {
            Route::To { owner, disk, address } => {
                self.forward(owner, &Peer { node: owner.node, disk, address }, pending);
            }
            // This node has just taken it over.
            Route::Ended if self.registry.get(connection).is_some() => {
                return self.try_send(pending);
            }
            Route::Ended => match self.absent(connection) {
                // It may have moved since this replica was synchronized.
                DeliverError::Gone => return Tried::Unknown(pending),
                error => (pending.responder)(Err(error)),
            },
            Route::Unknown => return Tried::Unknown(pending),
        }
        Tried::Sent
    }

    /// Applies a request to a connection of this node, unless this node's lease has expired.
    fn deliver(&self, handle: &Arc<ConnectionHandle>, pending: PendingRequest) {
        let PendingRequest { request, responder, .. } = pending;
        match self.consensus.may_act() {
            Some(_) if handle.has_moved() => responder(Err(DeliverError::MOVED)),
            Some(run) if run == handle.owner => self.apply(handle, request.command, responder),
            Some(_) | None => responder(Err(DeliverError::Unavailable(Unavailable::Fenced))),
        }
    }

    fn apply(
        &self,
        handle: &Arc<ConnectionHandle>,
        command: ConnectionCommand,
        responder: Responder,
    ) {
        match command {
            ConnectionCommand::Post(post) => {
                handle.post(Instant::now(), &post, responder);
            }
            ConnectionCommand::Get if !handle.is_open() => {
                responder(Err(handle.unless_moved(DeliverError::Gone)));
            }
            ConnectionCommand::Get => responder(Ok(CommandResult::Found {
                info: Arc::new(handle.info.clone()),
                details: Box::new(handle.details()),
            })),
            ConnectionCommand::Change(change) => {
                let lasting = self.changes.apply(handle, &change);
                tokio::spawn(async { responder(lasting.await.map(|()| CommandResult::Done)) });
            }
            ConnectionCommand::Permission(command) => {
                let lasting = apply_permission(handle, &command);
                tokio::spawn(async { responder(lasting.await) });
            }
        }
    }

    /// Handles a request from another node, which considers `owner` the owner of the connection.
    pub fn on_request(
        self: &Arc<Outbound>,
        owner: NodeRun,
        request: ConnectionRequest,
        responder: Responder,
    ) {
        // The sending node has already checked the scope.
        let pending = PendingRequest {
            request,
            scope: Scope::everyone(),
            deadline: Instant::now(),
            responder,
        };
        match self.registry.get(pending.request.connection) {
            // A later run of this node may have taken it over.
            Some(handle) => self.deliver(&handle, pending),
            None => match self.consensus.known_run() {
                // The handle is gone, so the connection has ended or moved.
                Some(run) if run == owner => {
                    (pending.responder)(Err(self.absent(pending.request.connection)));
                }
                Some(run) if run.node == owner.node && owner.incarnation < run.incarnation => {
                    // It belonged to an earlier run, and this replica may not know yet whether it has moved.
                    let outbound = self.clone();
                    tokio::spawn(async move {
                        let is_settled = outbound.ask_cluster().await;
                        let absent = outbound.absent(pending.request.connection);
                        let unsure = DeliverError::Unavailable(Unavailable::Fenced);
                        (pending.responder)(Err(if is_settled { absent } else { unsure }));
                    });
                }
                Some(_) | None => {
                    (pending.responder)(Err(DeliverError::Unavailable(Unavailable::Fenced)));
                }
            },
        }
    }

    /// Why a request cannot reach a connection that should be here.
    fn absent(&self, connection: ConnectionId) -> DeliverError {
        let replica = self.consensus.replica();
        let has_moved = replica.read(|directory| match placement::locate(directory, connection) {
            Located::At(run) => self.consensus.known_run() != Some(run),
            Located::Over | Located::Unknown => false,
        });
        // In the second case, this node is taking it over, or just has.
        match has_moved || self.copies.continues(connection) {
            true => DeliverError::MOVED,
            false => DeliverError::Gone,
        }
    }

    fn forward(self: &Arc<Outbound>, owner: NodeRun, peer: &Peer, pending: PendingRequest) {
        let PendingRequest { request, scope: _, deadline, responder } = pending;
        let (is_post, trace) = match &request.command {
            ConnectionCommand::Post(post) => (true, post.trace.as_deref().copied()),
            _ => (false, None),
        };
        let span = begin_forwarding(trace, owner.node);
        let frame = encode_request(owner, &request, &span);
        let mut forwarded = Forwarded {
            connection: request.connection,
            is_post,
            owner,
            started: Instant::now(),
            span,
        };
        let timeout = deadline.saturating_duration_since(Instant::now());
        let order = (owner.incarnation, request.connection.spread());
        let outbound = self.clone();
        let reply = move |outcome| {
            let answered = outbound.on_reply(&forwarded, outcome);
            delivery_trace::end(&mut forwarded.span, &answered);
            responder(answered);
        };
        self.fabric.post(peer, order, frame, reply, timeout);
    }

    /// The owner has answered a forwarded request, or never will.
    fn on_reply(
        &self,
        forwarded: &Forwarded,
        outcome: Result<Bytes, PostError>,
    ) -> Result<CommandResult, DeliverError> {
        let unreachable = DeliverError::Unavailable(Unavailable::OwnerUnreachable);
        let answered = match outcome {
            Ok(answer) => decode_answer(forwarded.connection, answer),
            Err(PostError::Refused(PostRefused::LaneFull)) => {
                Err(DeliverError::Unavailable(Unavailable::Busy))
            }
            Err(PostError::Refused(
                PostRefused::TooLarge(_) | PostRefused::TooManyPeers | PostRefused::Closed,
            )) => Err(unreachable),
            Err(PostError::NotSent) if !self.is_current(forwarded.owner) => {
                Err(self.absent(forwarded.connection))
            }
            Err(PostError::NotSent) => Err(unreachable),
            Err(PostError::Unknown) => Err(DeliverError::Unknown),
        };
        if forwarded.is_post {
            let (outcome, posts) = (label(&answered), &self.metrics.posts);
            posts.forwarded.at(outcome).increment(1);
            posts.forward_seconds.at(outcome).record(forwarded.started.elapsed());
        }
        answered
    }

    fn is_current(&self, run: NodeRun) -> bool {
        self.consensus.replica().read(|directory| directory.is_current(run))
    }

    /// Fails requests to runs that were evicted. Never returns.
    pub async fn give_up_the_evicted(self: Arc<Outbound>) {
        let mut epoch = self.consensus.replica().watch_epoch();
        let mut known = BTreeSet::new();
        loop {
            let current: BTreeSet<_> = self.consensus.replica().read(|directory| {
                directory.current_runs().map(|(run, known)| (run, known.disk)).collect()
            });
            for (run, disk) in known.difference(&current) {
                self.fabric.give_up(run.node, *disk, run.incarnation);
            }
            known = current;
            if epoch.changed().await.is_err() {
                return;
            }
        }
    }

    /// Queues a request for a connection that this replica does not know, or that the sender may not see. Once the
    /// replica is synchronized, the request is tried again or fails.
    fn settle(self: &Arc<Outbound>, pending: PendingRequest, reason: Reason) {
        let connection = pending.request.connection;
        match self.queue(reason).push(pending) {
            Queued::First => (),
            Queued::Behind => return,
            Queued::Refused(pending) => return reject_busy(*pending),
        }
        let outbound = self.clone();
        tokio::spawn(async move {
            let queue = outbound.queue(reason);
            let is_settled = queue.wait_for(outbound.ask_cluster(), connection).await;
            while let Some(pending) = queue.take(connection) {
                for pending in pending {
                    match reason {
                        Reason::Unknown => outbound.send_settled(pending, is_settled),
                        Reason::Foreign => reject_absent(pending, is_settled),
                    }
                }
            }
        });
    }

    fn queue(&self, reason: Reason) -> &Queue {
        match reason {
            Reason::Unknown => &self.unsettled,
            Reason::Foreign => &self.foreign,
        }
    }

    /// Synchronizes the replica. Returns true if it now has everything that was committed before the call.
    async fn ask_cluster(&self) -> bool {
        self.consensus.barrier().await.is_ok()
    }

    /// Fails the connection's queued requests whose deadline has passed.
    fn withdraw_late(&self, connection: ConnectionId) {
        self.unsettled.withdraw_late(connection);
        self.foreign.withdraw_late(connection);
    }

    fn send_settled(self: &Arc<Outbound>, pending: PendingRequest, is_settled: bool) {
        if !is_settled || pending.deadline <= Instant::now() {
            return reject_absent(pending, false);
        }
        match self.try_send(pending) {
            Tried::Sent => (),
            Tried::Unknown(pending) | Tried::Foreign(pending) => reject_absent(pending, true),
        }
    }
}

/// A request that was forwarded to a peer.
struct Forwarded {
    connection: ConnectionId,
    /// Only messages are counted in metrics.
    is_post: bool,
    owner: NodeRun,
    started: Instant,
    span: TraceSpan,
}

impl Queue {
    fn push(&self, pending: PendingRequest) -> Queued {
        let mut waiting = self.waiting.lock();
        let is_first = !waiting.by_connection.contains_key(&pending.request.connection);
        if let Some(pending) = waiting.push(pending) {
            return Queued::Refused(Box::new(pending));
        }
        if !is_first {
            return Queued::Behind;
        }
        self.connections.fetch_add(1, Ordering::AcqRel);
        Queued::First
    }

    /// Queues a request behind others for the same connection, so that it does not overtake them. Returns it if there
    /// are none.
    fn push_behind(&self, pending: PendingRequest) -> Option<PendingRequest> {
        if self.connections.load(Ordering::Acquire) == 0 {
            return Some(pending);
        }
        let mut waiting = self.waiting.lock();
        if !waiting.by_connection.contains_key(&pending.request.connection) {
            return Some(pending);
        }
        let refused = waiting.push(pending);
        drop(waiting);
        refused.into_iter().for_each(reject_busy);
        None
    }

    /// Takes all queued requests for a connection. If there are none, removes its queue, so that later requests are
    /// sent at once.
    fn take(&self, connection: ConnectionId) -> Option<Vec<PendingRequest>> {
        let mut waiting = self.waiting.lock();
        let pending = std::mem::take(waiting.by_connection.get_mut(&connection)?);
        if pending.is_empty() {
            waiting.by_connection.remove(&connection);
            self.connections.fetch_sub(1, Ordering::AcqRel);
            return None;
        }
        waiting.pending -= pending.len();
        Some(pending)
    }

    /// Waits for `answer`. Meanwhile, fails the connection's requests whose deadline passes.
    async fn wait_for<T>(&self, answer: impl Future<Output = T>, connection: ConnectionId) -> T {
        let mut answer = std::pin::pin!(answer);
        loop {
            let look_at = Instant::now() + DEADLINE_RESOLUTION;
            let look_at = self.next_deadline(connection).map_or(look_at, |next| next.min(look_at));
            tokio::select! {
                answer = &mut answer => return answer,
                () = tokio::time::sleep_until(look_at.into()) => self.withdraw_late(connection),
            }
        }
    }

    fn next_deadline(&self, connection: ConnectionId) -> Option<Instant> {
        let waiting = self.waiting.lock();
        waiting.by_connection.get(&connection)?.iter().map(|pending| pending.deadline).min()
    }

    /// Fails the connection's queued requests whose deadline has passed.
    fn withdraw_late(&self, connection: ConnectionId) {
        if self.connections.load(Ordering::Acquire) > 0 {
            let late = self.take_late(connection, Instant::now());
            late.into_iter().for_each(|pending| reject_absent(pending, false));
        }
    }

    fn take_late(&self, connection: ConnectionId, now: Instant) -> Vec<PendingRequest> {
        let mut waiting = self.waiting.lock();
        let Some(pending) = waiting.by_connection.get_mut(&connection) else { return Vec::new() };
        let late: Vec<_> = pending.extract_if(.., |pending| pending.deadline <= now).collect();
        waiting.pending -= late.len();
        late
    }
}

impl Waiting {
    /// Returns the request if the queue is full.
    fn push(&mut self, pending: PendingRequest) -> Option<PendingRequest> {
        if self.pending >= WAITING_MAX {
            return Some(pending);
        }
        self.pending += 1;
        self.by_connection.entry(pending.request.connection).or_default().push(pending);
        None
    }
}

fn reject_absent(pending: PendingRequest, is_settled: bool) {
    (pending.responder)(Err(match is_settled {
        true => DeliverError::Gone,
        false => DeliverError::Unavailable(Unavailable::NoQuorum),
    }));
}

fn reject_busy(pending: PendingRequest) {
    (pending.responder)(Err(DeliverError::Unavailable(Unavailable::Busy)));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_request_that_waits_for_synchronization_fails_at_its_deadline() {
        let (queue, connection) = (Queue::default(), ConnectionId::from_random([1; 16]));
        let (told, withdrawn) = oneshot::channel();
        let pending = PendingRequest {
            request: ConnectionRequest { connection, command: ConnectionCommand::Get },
            scope: Scope::everyone(),
            deadline: Instant::now(),
            responder: Box::new(|answered| {
                told.send(answered.map(|_| ())).expect("the test waits");
            }),
        };
        assert!(matches!(queue.push(pending), Queued::First));
        // The synchronization ends only after the deadline.
        let answered =
            tokio::time::timeout(Duration::from_secs(3), queue.wait_for(withdrawn, connection));
        let error = DeliverError::Unavailable(Unavailable::NoQuorum);
        assert_eq!(answered.await, Ok(Ok(Err(error))));
        assert!(queue.take(connection).is_none(), "the queue is empty");
    }
}
