//! The outcomes of commands: for one connection, for all connections of a *topic* (such as a
//! group), and for a request to another node.
//!
//! The *owner* of a connection is the node that holds it. Its *standby* is a node that keeps a
//! *copy* of it, and takes over if the owner fails. A *cell* is one of several linked clusters. A
//! topic's *history* stores its recent messages, or the latest *value* of each key.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use smallvec::SmallVec;

use crate::connection_info::ConnectionInfo;
use crate::ids::{CellId, NodeId, NodeRun};
use crate::message::history::{HistoryError, Position};
use crate::message::member_page::MemberPage;
use crate::message::movable::MovableMembers;

/// Whether a message got as far as its sender requested.
pub type Outcome = Result<(), DeliverError>;

/// The outcome of a command for one connection.
pub type CommandOutcome = Result<CommandResult, DeliverError>;

/// The result of a successful request to a connection.
#[derive(Debug, Clone)]
pub enum CommandResult {
    /// The command has taken effect.
    Done,
    /// The change was skipped, because a call with the same idempotency key has succeeded.
    Repeated,
    /// The client does not have the permission after the action.
    LacksPermission,
    /// The description of the connection, for a `Get` command.
    Found { info: Arc<ConnectionInfo>, details: Box<ConnectionDetails> },
}

/// Why a message did not get as far as its sender requested.
///
/// Each variant says what is known about the message, because the sender's next step depends on
/// that.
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
    /// Not delivered to anyone: the publish was rejected to protect the nodes.
    #[error("the API publishes more than the nodes can deliver: try again later")]
    Overloaded,
    /// Not delivered to anyone: the topic's history does not accept the call.
    #[error("{0}")]
    History(HistoryError),
    /// Not delivered. The connection may still be open.
    #[error("{0}")]
    Unavailable(Unavailable),
    /// May have been delivered: the owner did not respond in time, or could not confirm the
    /// delivery.
    #[error(
        "the node that owns the connection did not answer in time, or the client left before the delivery was confirmed"
    )]
    Unknown,
}

/// Why a connection cannot be reached at the moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Unavailable {
    #[error("the node that owns the connection cannot be reached")]
    OwnerUnreachable,
    /// Another node has the connection, or is about to.
    #[error("the connection is moving to another node")]
    Moved,
    /// This node has no contact with a majority of the cluster.
    #[error("this node is not part of a quorum")]
    NoQuorum,
    /// The owner's lease, its permission to act for its connections, has expired.
    #[error("the node that owns the connection has lost its lease")]
    Fenced,
    /// The nodes that keep the topic's history are not available.
    #[error("the nodes of the history cannot be reached")]
    NoPrimary,
    /// A queue or concurrency limit is reached.
    #[error("too many requests are waiting to be delivered")]
    Busy,
    /// The connection is in another cell, which the call has not reached.
    #[error("cell {0} cannot be reached: {1}")]
    Cell(CellId, CellFault),
}

/// Why a call has not reached another cell.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CellFault {
    #[error("it is not listed in `cell.others`")]
    NotListed,
    #[error("there is no link to it")]
    NoLink,
    #[error("it does not answer, or has no quorum")]
    Absent,
    #[error("it has rejected this cell's credentials")]
    Credentials,
    #[error("this cell lacks the permission `cell` for the stage there")]
    NotPermitted,
    #[error("its address leads to another cell, or to a cluster that is not a cell")]
    WrongAddress,
    #[error(
        "its release or protocol version is incompatible: upgrade it, or remove `cluster.protocol_version_max` there"
    )]
    Incompatible,
    #[error("the message has more than 7 MiB")]
    TooLarge,
}

/// Why a request of any kind that was sent to another node has no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PostError {
    /// Not sent: this node rejected the request at once, whether or not the peer is alive.
    #[error("{0}")]
    Refused(#[from] PostRefused),
    /// Not delivered, and never will be. For example, the peer was not reached in time, or was
    /// evicted.
    #[error("not sent")]
    NotSent,
    /// May have been delivered, or may still be.
    #[error("may have been delivered")]
    Unknown,
}

/// Why a request for another node was rejected at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PostRefused {
    /// The limit on frames or bytes held for this peer is reached.
    #[error("the peer's lanes are full")]
    LaneFull,
    #[error("the frame of {0} bytes exceeds `frame_bytes_max`")]
    TooLarge(usize),
    #[error("the limit of peers is reached")]
    TooManyPeers,
    #[error("the fabric is closed")]
    Closed,
}

/// The properties of a connection that only its owner knows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectionDetails {
    pub last_active_at_ms: u64,
    pub user_id: Option<String>,
    /// The connection's groups: the first 100 in the order of their names.
    pub groups: Vec<String>,
    /// Set if the client can resume the connection.
    pub session: Option<SessionDetails>,
    /// For how long messages have been waiting for the client in a history.
    pub behind: Option<Duration>,
    /// The connection's first 100 roles.
    pub roles: Vec<String>,
    /// Whether the handshake is not complete, or a backend's close waits for the client.
    pub is_opening_or_closing: bool,
}

/// The state of a connection that its client can resume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SessionDetails {
    /// How long the client has had no socket. `None` while it has one.
    pub disconnected_for: Option<Duration>,
    /// The number of messages that the client has not acknowledged.
    pub unacknowledged: usize,
    /// The node that can continue the connection.
    pub standby: Option<NodeId>,
}

/// The result of a request for a topic: how many connections it has reached, and related facts.
/// Each node responds with one, and [`Reached::add`] sums them up.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reached {
    /// The number of connections that have accepted the request.
    pub accepted: u64,
    /// The number of connections that have rejected it, for example because their outbound queue is
    /// full.
    pub rejected: u64,
    /// How many of the `rejected` connections are closed as a result. Their clients then know that
    /// they may have missed something.
    pub closed: u64,
    /// The number of nodes that did not respond. The request may have reached their connections.
    pub nodes_unknown: u32,
    /// For lists only: the members that were found.
    pub members: MemberPage,
    /// For publishes only: the number of members that were looked at, including copies and those
    /// that a filter left out.
    pub members_seen: u64,
    /// For publishes only: how long to slow the publisher down, because a node is behind or its
    /// clients' queues are filling. It is the longest delay that any node asks for.
    pub publisher_delay: Duration,
    /// For publishes only: the position of the message in the history of its topic. If it has one,
    /// no reader can miss the message without noticing.
    pub position: Option<Position>,
    /// For publishes only: the runs that have responded.
    pub responded: SmallVec<NodeRun, 2>,
    /// For publishes only: for each owner, how many copies of its connections have the message.
    pub copies: Vec<(NodeRun, u64)>,
    /// Not for publishes: the runs that have copies of members. Each comes with the number of
    /// connections that it had taken over when it responded.
    pub standbys: Vec<(NodeRun, u64)>,
    /// Not for publishes: whether any member may have left its node before the request had its
    /// effect. The request must then be repeated.
    pub is_incomplete: bool,
    /// Not for publishes: the members that can move to another node, and so may be missed or
    /// counted twice.
    pub movable: MovableMembers,
    /// For commands that change members: whether the change was skipped, because a call with the
    /// same idempotency key has succeeded.
    pub is_repeated: bool,
    /// For publishes that set a value: whether the value was ignored, because the stored one
    /// already has this version or a later one.
    pub is_outdated: bool,
    /// For messages whose publisher waits for their arrival: whether a client has acknowledged the
    /// message.
    pub has_arrived: bool,
    /// The results that concern other cells. Boxed, because most clusters have none.
    pub other_cells: Option<Box<OtherCells>>,
}

/// The part of a [`Reached`] that concerns other cells.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OtherCells {
    /// The number of cells that the request was not sent to, because the stage's settings limit it
    /// to one cell.
    pub unreached: u32,
    /// The number of unreachable cells that the request has skipped.
    pub absent: u32,
    /// The positions of the message in the histories of other cells.
    pub kept: Vec<KeptInCell>,
    /// An encoded message for the replication of histories between cells. It is opaque here.
    pub replication: Bytes,
    /// Whether a message from another cell was not stored, because earlier ones are missing.
    pub is_early: bool,
}

/// The position of a published message in the history of another cell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeptInCell {
    pub cell: CellId,
    pub position: Position,
    /// Whether the topic may have members in that cell.
    pub has_members: bool,
}

impl DeliverError {
    pub const MOVED: DeliverError = DeliverError::Unavailable(Unavailable::Moved);
    pub const OWNER_UNREACHABLE: DeliverError =
        DeliverError::Unavailable(Unavailable::OwnerUnreachable);
    pub const BUSY: DeliverError = DeliverError::Unavailable(Unavailable::Busy);
    pub const FENCED: DeliverError = DeliverError::Unavailable(Unavailable::Fenced);
    pub const NO_PRIMARY: DeliverError = DeliverError::Unavailable(Unavailable::NoPrimary);
    pub const NO_QUORUM: DeliverError = DeliverError::Unavailable(Unavailable::NoQuorum);

    /// Returns the error for a call that has not reached `cell`.
    pub fn cell_unavailable(cell: CellId, fault: CellFault) -> DeliverError {
        DeliverError::Unavailable(Unavailable::Cell(cell, fault))
    }
}

impl Reached {
    /// Returns the result for one node that did not respond.
    pub fn unknown_node() -> Reached {
        Reached { nodes_unknown: 1, ..Reached::default() }
    }

    /// Converts the outcome of a command for one connection into the result for an audience of one.
    ///
    /// A connection that has ended or has rejected a message only affects the counts. The call
    /// fails if the connection was not reached, if the outcome is unknown, or if the connection has
    /// too many groups.
    pub fn from_outcome(outcome: CommandOutcome) -> Result<Reached, DeliverError> {
        if let Err(
            error @ (DeliverError::Unavailable(_)
            | DeliverError::Unknown
            | DeliverError::TooManyGroups),
        ) = outcome
        {
            return Err(error);
        }
        let mut reached = Reached::default();
        reached.count_command(outcome);
        Ok(reached)
    }

    /// Returns a result that only carries a message for the replication of histories between cells.
    pub fn from_replication(replication: Bytes) -> Reached {
        let other_cells = OtherCells { replication, ..OtherCells::default() };
        Reached { other_cells: Some(Box::new(other_cells)), ..Reached::default() }
    }

    /// Returns [`OtherCells::replication`], or no bytes if there is none.
    pub fn replication(&self) -> Bytes {
        self.other_cells.as_ref().map(|cells| cells.replication.clone()).unwrap_or_default()
    }

    /// Whether a message from another cell was not stored, because earlier ones are missing.
    pub fn is_early(&self) -> bool {
        self.other_cells.as_ref().is_some_and(|cells| cells.is_early)
    }

    /// Adds the result of another node. A member that both have reached is counted once.
    /// `position`, `is_outdated`, `has_arrived` and `other_cells` keep the values of `self`.
    pub fn add(&mut self, other: Reached) {
        let counted_twice = self.movable.merge(other.movable);
        self.accepted += other.accepted.saturating_sub(counted_twice);
        self.rejected += other.rejected;
        self.closed += other.closed;
        self.is_incomplete |= other.is_incomplete;
        self.is_repeated |= other.is_repeated;
        self.standbys.extend(other.standbys);
        self.responded.extend(other.responded);
        for (owner, count) in other.copies {
            self.count_copies(owner, count);
        }
        self.nodes_unknown += other.nodes_unknown;
        self.members_seen += other.members_seen;
        self.publisher_delay = self.publisher_delay.max(other.publisher_delay);
        self.members.merge(other.members);
    }

    /// Adds the result of another cell. `position` and `members_seen` remain those of this cell.
    /// The other cell's position goes to [`OtherCells::kept`].
    pub fn add_cell(&mut self, cell: CellId, other: Reached) {
        let has_members = other.may_have_members();
        if let Some(position) = other.position {
            self.other_cells_mut().kept.push(KeptInCell { cell, position, has_members });
        }
        self.add(Reached { members_seen: 0, ..other });
    }

    pub fn other_cells_mut(&mut self) -> &mut OtherCells {
        self.other_cells.get_or_insert_default()
    }

    /// Returns [`OtherCells::unreached`], or `None` if it is 0.
    pub fn unreached_cells(&self) -> Option<u32> {
        self.other_cells.as_ref().map(|cells| cells.unreached).filter(|count| *count > 0)
    }

    /// Returns [`OtherCells::absent`], or `None` if it is 0.
    pub fn absent_cells(&self) -> Option<u32> {
        self.other_cells.as_ref().map(|cells| cells.absent).filter(|count| *count > 0)
    }

    /// Whether the topic of a publish may have members. Copies count as members, so a connection
    /// that is moving is not missed.
    pub fn may_have_members(&self) -> bool {
        self.members_seen > 0 || self.nodes_unknown > 0
    }

    /// Whether every member has the message, or will learn that it has missed it.
    pub fn has_no_hidden_loss(&self) -> bool {
        self.nodes_unknown == 0 || self.position.is_some()
    }

    /// Fails with `DeliverError::Unknown` if a member may have missed the message without noticing.
    /// This is for callers that repeat a call until it succeeds.
    pub fn require_no_hidden_loss(self) -> Result<Reached, DeliverError> {
        if self.has_no_hidden_loss() { Ok(self) } else { Err(DeliverError::Unknown) }
    }

    /// Records that `count` more copies of the connections of `owner` have the message.
    pub fn count_copies(&mut self, owner: NodeRun, count: u64) {
        match self.copies.iter_mut().find(|(run, _)| *run == owner) {
            Some((_, sum)) => *sum += count,
            None => self.copies.push((owner, count)),
        }
    }

    /// Adds to `accepted` the connections that get the message from their standby: those whose copy
    /// has the message, and whose owner has not responded. It adds none while the outcome at any
    /// node is unknown.
    pub fn with_standbys(mut self) -> Reached {
        let of_failed_owners =
            self.copies.iter().filter(|(owner, _)| !self.responded.contains(owner));
        if self.nodes_unknown == 0 {
            self.accepted += of_failed_owners.map(|(_, count)| count).sum::<u64>();
        }
        self
    }

    /// Counts the outcome of a command for one connection.
    pub fn count_command(&mut self, outcome: CommandOutcome) {
        self.is_repeated |= matches!(outcome, Ok(CommandResult::Repeated));
        self.count(outcome.map(drop));
    }

    /// Counts one connection as accepted or rejected.
    pub fn count(&mut self, outcome: Result<(), DeliverError>) {
        match outcome {
            Ok(()) => self.accepted += 1,
            // The connection has ended in the meantime, so it does not count.
            Err(DeliverError::Gone) => (),
            Err(_) => self.rejected += 1,
        }
    }
}
