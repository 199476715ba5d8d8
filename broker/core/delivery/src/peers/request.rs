//! The requests between nodes, and their responses. The `Host` encodes and sends them.
//!
//! A request is addressed to a [`NodeRun`]. A *topic* is the target of a publish, such as a group.
//! A *watch* shows the members of a topic at all nodes.

use std::borrow::Cow;
use std::sync::OnceLock;

use bytes::Bytes;
use posthorn_session::record::{NumberedRecord, RejectedRecords};
use posthorn_types::ids::NodeRun;
use posthorn_types::message::command::{AudienceRequest, ConnectionRequest};
use posthorn_types::message::member_view::MemberUpdate;
use posthorn_types::message::outcome::{CommandOutcome, DeliverError, Outcome, PostError, Reached};
use posthorn_types::message::publication::PublicationId;
use posthorn_types::message::topic::Topic;

pub use crate::peers::rpc::{Envelope, Reply};

/// A request for a run of another node. Large parts are in a `Cow`: the sender only borrows them,
/// and the receiver owns what it has decoded.
pub enum PeerRequest<'a> {
    /// A command for one connection of the receiver.
    Connection(Cow<'a, ConnectionRequest>),
    /// A command for the receiver's members of a topic.
    Broadcast(Cow<'a, Broadcast>),
    /// Starts or stops a watch of a topic's members, or reports members to a watch.
    Watch(Cow<'a, WatchRequest>),
    /// Changes of connections that the given run owns. The receiver is their *standby*: it keeps
    /// copies of them, and takes over if the owner fails.
    Records(NodeRun, Cow<'a, [NumberedRecord]>),
    /// Asks the receiver to respond once all of the receiver's publishes have arrived at the given
    /// run.
    Flush(NodeRun),
    /// Any other request, such as those for topics, histories and finished calls.
    Rpc(Envelope),
    /// Asks whether the process is alive. A node responds on a separate thread, however many other
    /// requests are queued.
    Probe,
}

/// The response to the [`PeerRequest`] of the same name.
pub enum PeerResponse {
    Connection(CommandOutcome),
    Broadcast(BroadcastOutcome),
    Watch(Outcome),
    /// The records that the standby has rejected.
    Records(RejectedRecords),
    /// True if everything has arrived.
    Flush(bool),
    Rpc(Reply),
    Probe,
}

/// The members that a broadcast has reached, or why it was rejected.
pub type BroadcastOutcome = Result<Reached, DeliverError>;

/// Receives the response to a request, or the reason why there is none. Most handlers are closures.
pub trait ResponseHandler: Send + 'static {
    fn on_response(self, response: Result<PeerResponse, PostError>);

    /// Returns the error that the backend gets if a [`PeerRequest::Connection`] fails with
    /// `_error`. A host calls this if it needs that error for its metrics, and then passes the
    /// error to `on_response` as if the receiver had responded with it.
    fn explain(&self, _error: PostError) -> DeliverError {
        DeliverError::Unknown
    }
}

impl<F: FnOnce(Result<PeerResponse, PostError>) + Send + 'static> ResponseHandler for F {
    fn on_response(self, response: Result<PeerResponse, PostError>) {
        self(response);
    }
}

/// A request on its way to the nodes of a topic.
#[derive(Clone)]
pub struct Broadcast {
    pub request: AudienceRequest,
    /// Identifies the publish, if the request is one. Other requests may have an ID too.
    pub publication: Option<PublicationId>,
    /// A cache for the host, so that it encodes the request only once for all nodes.
    pub encoded: OnceLock<Bytes>,
}

/// A request between a node that watches a topic and a run that reports its members of that topic.
#[derive(Debug, Clone)]
pub enum WatchRequest {
    /// Asks the receiver to report its members of `topic` to `watcher`, or to stop that if `ends`
    /// is set.
    Watch { topic: Topic, watcher: Watcher, ends: bool },
    /// Reports members at `run` to the watch with the number `watch`.
    Update { watch: u64, run: NodeRun, update: MemberUpdate },
}

/// Identifies a watch: the run that has it, and its number there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Watcher {
    pub run: NodeRun,
    pub watch: u64,
}

impl WatchRequest {
    /// The number of the watch at its node.
    pub fn watch(&self) -> u64 {
        match self {
            WatchRequest::Watch { watcher, .. } => watcher.watch,
            WatchRequest::Update { watch, .. } => *watch,
        }
    }
}
