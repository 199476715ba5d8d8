//! Everything that delivery needs from outside: the clock, the log, other nodes, and the tasks of connections.
//!
//! A node implements [`Host`] with its threads and sockets, and the simulation with a queue of events.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;

use crate::cluster::directory::Directory;
use crate::cluster::liveness::BootTime;
use crate::cluster::update_batcher::{Change, ChangeNumber};
use crate::cluster::zones::Zones;
use crate::delivery::handle::Handle;
use crate::delivery::watches::request::WatchRequest;
use crate::gateway::event::connection_info::ConnectionInfo;
use crate::ids::NodeRun;
use crate::limits::key_budget::KeyKind;
use crate::message::command::{AudienceRequest, ConnectionRequest};
use crate::message::history::{Gap, Rule};
use crate::message::outcome::{Answered, DeliverError, Outcome, Reached};
use crate::message::publication::PublicationId;
use crate::message::topic::Topic;
use crate::session::Accepted;
use crate::session::outgoing::Outgoing;
use crate::session::protocol::Protocol;
use crate::session::record::{Numbered, Refused};

/// Continues with a result: once, on any thread, and without blocking.
pub trait Then<T>: FnOnce(T) + Send + 'static {}

impl<T, F: FnOnce(T) + Send + 'static> Then<T> for F {}

pub type BoxThen<T> = Box<dyn FnOnce(T) + Send>;

/// Gets the outcome of a command for one connection.
pub type Responder = BoxThen<Answered>;

/// A continuation is called after the method has returned. Only a request for another node may be refused at once.
///
/// Requests for one run arrive in the order of the calls if they share a lane: by their connection, by their topic, or by its
/// number.
pub trait Host: Sized + Send + Sync + 'static {
    /// The host's own part of each connection.
    type Attachment: Send + Sync;
    /// The connections that have got one published message, and must be woken.
    type Recipients: Default;
    const LANES: u64;

    fn now(&self) -> Instant;

    /// The clock for leases.
    fn boot_time(&self) -> BootTime;

    fn after(&self, delay: Duration, then: impl FnOnce() + Send + 'static);

    // ---- the cluster ----

    fn standing(&self) -> Standing;

    /// Reads this node's replica.
    fn directory<T>(&self, read: impl FnOnce(&Directory) -> T) -> T;

    fn zones(&self) -> Arc<Zones>;

    /// Queues a change of the directory. `None` if the run is over.
    fn change(&self, run: NodeRun, change: Change) -> Option<ChangeNumber>;

    /// True once a change and all earlier ones are committed. False if the run ends first.
    fn when_committed(&self, run: NodeRun, change: Option<ChangeNumber>, then: impl Then<bool>);

    /// Waits until the replica has all that was committed before the call. After `patience`, the runs are enough.
    fn synchronize(&self, patience: Option<Duration>, then: impl Then<Known>);

    // ---- other nodes ----

    /// `explain` names the outcome of a request without an answer.
    fn forward(
        &self,
        to: NodeRun,
        request: &ConnectionRequest,
        timeout: Duration,
        explain: impl FnOnce(Lost) -> DeliverError + Send + 'static,
        responder: Responder,
    );

    /// The inner error is the answer of a node that did not apply the request.
    fn spread(
        &self,
        to: NodeRun,
        spread: &Spread,
        timeout: Duration,
        then: impl Then<Result<Result<Reached, DeliverError>, Lost>>,
    );

    /// Sends records of the run `from`. `None` if the standby did not answer.
    fn send_records(
        &self,
        from: NodeRun,
        to: (NodeRun, u64),
        records: Vec<Numbered>,
        timeout: Duration,
        then: impl Then<Option<Refused>>,
    );

    /// Asks a run for everything that it has published to `from`. `None` if it did not answer.
    fn ask_flush(
        &self,
        from: NodeRun,
        to: NodeRun,
        timeout: Duration,
        then: impl Then<Option<bool>>,
    );

    /// Carries a question of delivery itself to [`Delivery::on_question`](super::Delivery::on_question), and its reply back.
    fn ask(
        &self,
        to: (NodeRun, u64),
        question: Bytes,
        timeout: Duration,
        then: impl Then<Result<Bytes, Lost>>,
    );

    /// Carries a request to [`Watches::on_request`](super::watches::Watches::on_request). Without an answer, the outcome is unknown.
    fn send_watch_request(
        &self,
        to: NodeRun,
        request: &WatchRequest,
        timeout: Duration,
        then: impl Then<Outcome>,
    );

    /// Whether the process of a run answers, however busy it is.
    fn probe(&self, run: NodeRun, timeout: Duration, then: impl Then<bool>);

    // ---- connections ----

    /// `None` if the topic has no history.
    fn history(&self, topic: &Topic) -> Option<Rule>;

    /// The connection's task has work.
    fn wake(&self, handle: &Handle<Self>);

    fn add_recipient(&self, recipients: &mut Self::Recipients, handle: &Arc<Handle<Self>>);

    /// `fullness` says how much they have used of their room, from 0 to 1. Returns how far this node is behind.
    fn wake_recipients(
        &self,
        topic: &Topic,
        recipients: Self::Recipients,
        fullness: f64,
    ) -> Duration;

    fn protocol(&self, name: &str) -> Option<&'static dyn Protocol>;

    /// `None` if this node holds no copy of such a connection.
    fn attach_copy(&self, info: &ConnectionInfo) -> Option<Self::Attachment>;

    /// The connection needs a task. Its client has no socket yet.
    fn on_taken_over(&self, handle: Arc<Handle<Self>>);

    // ---- observers, which are called under locks ----

    /// A backend's message has reached a session. A returned responder learns when it is written.
    fn on_queued(
        &self,
        _handle: &Handle<Self>,
        _outgoing: &Outgoing<'_>,
        _outcome: Result<Accepted, DeliverError>,
    ) -> Option<Responder> {
        None
    }

    /// A publish begins at this node's members. The result gets its outcome.
    fn on_fan_out(&self, _request: &AudienceRequest) -> Option<BoxThen<Reached>> {
        None
    }

    /// An open connection has joined or left a group.
    fn on_group(&self, _handle: &Arc<Handle<Self>>, _group: &str, _has_joined: bool) {}

    fn on_report(&self, _report: Report) {}
}

/// The run of this node, and its lease.
#[derive(Debug, Clone, Copy, Default)]
pub struct Standing {
    /// The run that has this node's connections, paused or not.
    pub run: Option<NodeRun>,
    /// The run has a lease, so it has certainly not been evicted.
    pub is_held: bool,
    /// The run that has deregistered.
    pub left: Option<NodeRun>,
    pub serves_without_quorum: bool,
}

/// How much a replica knows of what was committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Known {
    Everything,
    /// The current runs.
    Runs,
    /// There is no quorum.
    Nothing,
}

/// Why a request for another node has no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lost {
    /// Not sent: too many others wait.
    Busy,
    /// Not sent, whether or not the node is alive.
    Refused,
    /// Not sent: the node was not reached in time, or was evicted.
    NotSent,
    /// It may have arrived.
    Unknown,
}

/// A request on its way to the nodes of a topic.
pub struct Spread {
    pub request: AudienceRequest,
    pub publication: Option<PublicationId>,
    /// For the host, so that it encodes the request once.
    pub encoded: OnceLock<Bytes>,
}

/// Facts for metrics and the log.
#[derive(Debug, Clone, Copy)]
pub enum Report {
    /// A connection now would, or no longer would, continue at another node.
    Protected(bool),
    /// This many connections should have a standby, but have had none since the previous report.
    Unprotected(usize),
    /// This node has this many copies.
    Copies(usize),
    /// This run begins to take over this many connections of evicted runs.
    Orphans(NodeRun, usize),
    /// The histories at this node, as home or standby, their memory, and those that no other node has.
    Histories { count: usize, bytes: u64, unprotected: usize },
    /// Old messages were dropped to stay within the budget for histories.
    Trimmed,
    /// A reader was told that it has missed messages.
    Missed(Gap),
    /// Idempotency keys use this much of their budget.
    KeyBytes(u64),
    /// This many more were dropped before their time.
    KeysDropped(KeyKind, u64),
}

impl Standing {
    pub fn held(self) -> Option<NodeRun> {
        self.run.filter(|_| self.is_held)
    }

    /// The run under which this node may accept a message right now.
    pub fn may_act(self) -> Option<NodeRun> {
        if self.serves_without_quorum { self.run } else { self.held() }
    }

    /// The run whose connections this node knows completely.
    pub fn known(self) -> Option<NodeRun> {
        self.held().or(self.left)
    }

    pub fn is_paused(self) -> bool {
        self.run.is_some() && !self.is_held
    }
}
