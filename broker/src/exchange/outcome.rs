//! The outcome of sending a message to a client.

use std::sync::Arc;

use posthorn_core::connection::outbox::Unfinished;
use posthorn_core::gateway::event::connection_info::ConnectionInfo;

use crate::exchange::details::Details;
use crate::telemetry::Posted;

/// Whether a message got as far as its sender requested.
pub type Outcome = Result<(), DeliverError>;

/// Called once with the outcome of a request to a connection, now or later, on any thread.
pub type Responder = Box<dyn FnOnce(Result<CommandResult, DeliverError>) + Send>;

/// The result of a successful request to a connection.
#[derive(Debug, Clone)]
pub enum CommandResult {
    Done,
    /// The client does not have the permission after the action.
    LacksPermission,
    Found {
        info: Arc<ConnectionInfo>,
        details: Box<Details>,
    },
}

/// Why a message did not get as far as its sender requested.
///
/// Each variant says what is known about the message, because the sender's next step depends on that.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DeliverError {
    /// Not delivered, and never will be: the connection has ended.
    #[error("the connection has ended")]
    Gone,
    /// Not delivered: the connection's outbound queue is full.
    #[error("the client reads too slowly: its outbound queue is full")]
    TooSlow,
    /// Not delivered: the idempotency key was already used for a different message.
    #[error("the idempotency key was already used for a different message")]
    KeyReused,
    /// Not added: the connection has the maximum number of groups, tags or permissions of its own.
    #[error("the connection has too many groups, tags or permissions of its own")]
    TooManyGroups,
    /// Not delivered to anyone.
    #[error("the API publishes more than the nodes can deliver: try again later")]
    Overloaded,
    /// Not delivered. The connection may still be open.
    #[error("{0}")]
    Unavailable(Unavailable),
    /// May have been delivered: the owner did not answer in time.
    #[error("the node that owns the connection did not answer in time")]
    Unknown,
}

/// Why a connection cannot be reached at the moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Unavailable {
    #[error("the node that owns the connection cannot be reached")]
    OwnerUnreachable,
    #[error("this node is not part of a quorum")]
    NoQuorum,
    /// The owner's lease has expired.
    #[error("the node that owns the connection has lost its lease")]
    Fenced,
    /// A queue or concurrency limit is reached.
    #[error("too many requests are waiting to be delivered")]
    Busy,
}

impl DeliverError {
    /// Another node has the connection, or is about to.
    pub const MOVED: DeliverError = DeliverError::Unavailable(Unavailable::OwnerUnreachable);

    pub fn label(self) -> Posted {
        match self {
            DeliverError::Gone => Posted::Gone,
            DeliverError::TooSlow => Posted::TooSlow,
            DeliverError::KeyReused => Posted::KeyReused,
            // No message has this outcome.
            DeliverError::TooManyGroups => Posted::Unknown,
            DeliverError::Unavailable(Unavailable::Busy) | DeliverError::Overloaded => Posted::Busy,
            DeliverError::Unavailable(
                Unavailable::OwnerUnreachable | Unavailable::NoQuorum | Unavailable::Fenced,
            ) => Posted::Unavailable,
            DeliverError::Unknown => Posted::Unknown,
        }
    }
}

impl From<Unfinished> for DeliverError {
    fn from(unfinished: Unfinished) -> DeliverError {
        match unfinished {
            Unfinished::NotSent => DeliverError::Gone,
            Unfinished::PerhapsSent => DeliverError::Unknown,
        }
    }
}

/// The outcome's label in metrics.
pub fn label<T>(outcome: &Result<T, DeliverError>) -> Posted {
    outcome.as_ref().map_or_else(|error| error.label(), |_| Posted::Ok)
}
