//! Everything that delivery needs from outside: the clock, the cluster's directory, other nodes,
//! and the tasks of connections.
//!
//! A node implements [`Host`] with its threads and sockets, and the simulation with a queue of
//! events.
//!
//! This crate has no async code. A function that must wait takes a callback instead, which is
//! usually named `then`: see [`Then`]. A *turn* is one uninterrupted piece of work on a thread,
//! such as one callback.
//!
//! The nodes share a *directory* of all connections and their owners, which Raft's log replicates.
//! Each node reads its own *replica*. A [`NodeRun`] may act only while it has a *lease*, which it
//! renews with the leader. A *standby* is a node that keeps a *copy* of another node's connection,
//! and takes over if the owner fails. A *history* stores the recent messages of a topic, such as a
//! group.
//!
//! `Delivery` is generic over its `Host`, although each program then compiles it again. With a
//! trait object, a delivery to a busy group takes about 6 % more CPU time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_cluster::directory::Directory;
use posthorn_cluster::directory::update_batcher::{ChangeNumber, DirectoryChange};
use posthorn_cluster::leases::liveness::BootTime;
use posthorn_cluster::membership::zones::Zones;
use posthorn_session::Accepted;
use posthorn_session::messages::outgoing::Outgoing;
use posthorn_types::connection_info::ConnectionInfo;
use posthorn_types::ids::{NodeId, NodeRun};
pub use posthorn_types::lease::LeaseStatus;
use posthorn_types::limits::key_budget::KeyKind;
use posthorn_types::message::command::AudienceRequest;
use posthorn_types::message::history::{Gap, HistoryRule};
use posthorn_types::message::outcome::{CommandOutcome, DeliverError, Reached};
use posthorn_types::message::topic::Topic;

use crate::local::handle::Handle;
use crate::peers::request::{PeerRequest, ResponseHandler};

/// A callback that receives the result of an operation that may have to wait. It takes the place of
/// `.await` in this crate.
///
/// This is only a short name for the bound `FnOnce(T) + Send + 'static`, so any such closure
/// implements it. It is called at most once, on any thread, and must not block. For example,
/// `host.synchronize(None, move |known| ...)` returns at once, and calls the closure when the
/// replica is up to date.
///
/// Futures would need no runtime here, and would keep the simulation deterministic. But each task
/// costs two allocations, and each wait one more than a callback. With futures, a handover takes
/// about 30 % more allocations, and a queued copy six times the memory.
pub trait Then<T>: FnOnce(T) + Send + 'static {}

impl<T, F: FnOnce(T) + Send + 'static> Then<T> for F {}

/// A boxed [`Then`]: a callback that can be stored in a queue, or passed to a function that is not
/// generic.
pub type BoxThen<T> = Box<dyn FnOnce(T) + Send>;

/// A boxed callback that receives the outcome of an operation on one connection, such as a post.
///
/// It is the type `R` of `Session<R>`. A session stores the responder of each caller that waits,
/// and later returns it in its effects, together with the outcome. [`Handle::with`] then calls it.
pub type Responder = BoxThen<CommandOutcome>;

/// The environment of one node: its clocks, timers, directory and network, and the tasks of its
/// connections.
///
/// A method never calls its `then` or `handler` before the method has returned. The exception is
/// [`Host::send`], which may reject a request at once, and always does so if the lanes are full.
pub trait Host: Sized + Send + Sync + 'static {
    /// The data that the host keeps with each connection, in its [`Handle`].
    type Attachment: Send + Sync;
    /// The minimum number of lanes to each run. A *lane* is a channel that keeps its requests in
    /// order.
    const LANES: u64;

    /// The number of lanes to each run, which never changes. A caller of [`Host::send`] uses all
    /// lanes if it passes each value in `0..lanes()` as `lane`.
    fn lanes(&self) -> u64 {
        Self::LANES
    }

    fn now(&self) -> Instant;

    /// The clock for leases.
    fn boot_time(&self) -> BootTime;

    /// Seconds since 1970, which decide whether a ban has expired.
    fn epoch_s(&self) -> u64;

    /// Milliseconds since 1970, which order the connections of a user in a presence list.
    fn epoch_ms(&self) -> u64 {
        self.epoch_s() * 1000
    }

    /// Calls `then` once `delay` has passed.
    fn after(&self, delay: Duration, then: impl FnOnce() + Send + 'static);

    /// Continues a long piece of work by calling `then` on any thread. Sockets, timers and the
    /// tasks that were woken so far get a turn first.
    fn after_yield(&self, then: impl FnOnce() + Send + 'static);

    // ---- the cluster ----

    /// This node's current run, and whether it has its lease.
    fn lease_status(&self) -> LeaseStatus;

    /// Calls `read` with this node's replica of the directory.
    fn directory<T>(&self, read: impl FnOnce(&Directory) -> T) -> T;

    /// The zones of the cluster's nodes.
    fn zones(&self) -> Arc<Zones>;

    /// Whether the replica of a node, which may be this one, does not keep up with the log.
    fn is_behind(&self, node: NodeId) -> bool;

    /// Queues a change of the directory on behalf of `run`. Returns its number, or `None` if the
    /// run is over.
    fn change(&self, run: NodeRun, change: DirectoryChange) -> Option<ChangeNumber>;

    /// Calls `then` with `true` once `change` and all earlier changes are committed, or with
    /// `false` if the run ends first. `change` is the result of `Host::change`, so `None` means
    /// that the run is over.
    fn when_committed(&self, run: NodeRun, change: Option<ChangeNumber>, then: impl Then<bool>);

    /// Waits for a *barrier*: until the replica has all that was committed before this call. Once
    /// `timeout` has passed, the wait also ends with the weaker result [`Synchronized::Runs`].
    fn synchronize(&self, timeout: Option<Duration>, then: impl Then<Synchronized>);

    /// Checks that this node's replica and disk keep up with the log.
    ///
    /// Calls `then` with `true` once the replica has all that was committed before this call, and
    /// the disk has finished a later sync. Call this before a change of the directory that cannot
    /// be undone, and that is complete only when this node's replica shows it.
    fn prove_replica(&self, then: impl Then<bool>);

    /// Sends a request to [`Delivery::on_request`](super::Delivery::on_request) at another node,
    /// and passes the response to `handler`. Requests for one run with the same `lane` arrive in
    /// the order of the calls.
    fn send(
        &self,
        to: NodeRun,
        lane: u64,
        request: PeerRequest<'_>,
        timeout: Duration,
        handler: impl ResponseHandler,
    );

    // ---- connections ----

    /// The rule for a topic's history in this node's settings, or `None` if they give it no
    /// history. [`HistoryRules`](super::HistoryRules) adds the rules of the other nodes.
    fn history(&self, topic: &Topic) -> Option<HistoryRule>;

    /// The bytes that this node's settings set aside for the histories of single APIs.
    fn history_shares(&self) -> BTreeMap<Arc<str>, u64> {
        BTreeMap::new()
    }

    /// Wakes the connection's task, which has work to do.
    fn wake(&self, handle: &Handle<Self>);

    /// How much to slow a publisher. `fullness` says how full the queues of its recipients are,
    /// from 0 to 1.
    fn publish_delay(&self, fullness: f64) -> Duration;

    /// Creates the attachment for a copy of another node's connection. Returns `None` if this node
    /// does not hold copies of such connections.
    fn attach_copy(&self, info: &ConnectionInfo) -> Option<Self::Attachment>;

    // ---- notifications: most are called while a lock is held, and must not block ----

    /// This node has taken a connection over, and the host must start a task for it. The client has
    /// no socket here yet.
    fn on_taken_over(&self, handle: Arc<Handle<Self>>);

    /// An open connection has joined or left a group.
    fn on_group(&self, _handle: &Arc<Handle<Self>>, _group: &str, _has_joined: bool) {}

    /// A backend's message has reached a session. The host may return a callback, which is called
    /// when the message is written.
    fn on_queued(
        &self,
        _handle: &Handle<Self>,
        _outgoing: &Outgoing<'_>,
        _outcome: Result<Accepted, DeliverError>,
    ) -> Option<Responder> {
        None
    }

    /// A publish is about to be queued for this node's members. The host may return a callback,
    /// which is called with the outcome.
    fn on_fan_out(&self, _request: &AudienceRequest) -> Option<BoxThen<Reached>> {
        None
    }

    /// Reports the memory that an API's histories take at this node, as primary or standby.
    fn on_history_bytes(&self, _api: &str, _bytes: u64) {}

    /// Reports an event for the metrics or the log.
    fn on_event(&self, _event: DeliveryEvent) {}
}

/// How much of the committed log a replica is known to have after [`Host::synchronize`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Synchronized {
    /// All that was committed before the call.
    Everything,
    /// Only which runs are current.
    Runs,
    /// Nothing is certain, because there is no quorum or the replica is behind.
    Nothing,
}

/// An event of delivery that the node records in its metrics or its log.
#[derive(Debug, Clone, Copy)]
pub enum DeliveryEvent {
    /// A connection has become protected (`true`) or unprotected. A *protected* connection would
    /// continue at another node if this one failed.
    Protected(bool),
    /// This many connections should have a standby, but have had none since the previous report.
    Unprotected(usize),
    /// This many connections have just lost their copy at this standby.
    CopiesLost { standby: NodeRun, connections: usize, reason: &'static str },
    /// This node has this many copies.
    Copies(usize),
    /// This run begins to take over this many connections of runs that were evicted from the
    /// cluster.
    Orphans(NodeRun, usize),
    /// `count` is the number of histories at this node, as primary or standby, and `bytes` is their
    /// memory. `unprotected` is the number of histories that no other node has.
    Histories { count: usize, bytes: u64, unprotected: usize },
    /// Other nodes have this many rules for histories that this one lacks.
    ForeignRules(usize),
    /// Old messages were dropped to stay within the budget for histories.
    Trimmed,
    /// A client that reads a history was notified that it has missed messages.
    Missed(Gap),
    /// Idempotency keys use this much of their budget.
    KeyBytes(u64),
    /// This many more idempotency keys were dropped before they had expired.
    KeysDropped(KeyKind, u64),
}
