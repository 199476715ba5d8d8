//! The commands of the directory's replicated log, and their results.
//!
//! A connection's *standby* is the [`NodeRun`] that keeps a copy of it, and takes over if the owner
//! fails. A *topic* is a target of publishes, such as a group. A *context* is the data that a
//! connection's `$disconnect` call needs.

use std::sync::Arc;

use posthorn_types::ids::{ConnectionId, DiskId, NodeId, NodeRun};
use posthorn_types::message::topic::TopicId;

use crate::bans::{Ban, BanKey};
use crate::deployments;
use crate::directory::assignments::AssignmentChange;
use crate::directory::gaps::GapMarkChange;
use crate::directory::shard::ConnectionContext;

/// Records that a run has its first connection of a topic, or has none any more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TopicChange {
    pub topic: TopicId,
    pub is_added: bool,
}

/// An entry of the replicated log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DirectoryCommand {
    /// A node has started or restarted.
    ///
    /// If the node's current run uses the same data directory, that run has ended, because the new
    /// process has locked the data directory; it is evicted first. If the current run uses another
    /// data directory, it may still be active, and the join is rejected until the leader has
    /// evicted it. So two processes configured as the same node cannot evict each other.
    Join { run: NodeRun, disk: DiskId, fabric_address: Arc<str> },
    /// A run has ended: it left, or the leader considers it dead.
    Evict { run: NodeRun },
    /// A run's connections and topics have changed.
    Update { run: NodeRun, update: RunUpdate },
    /// The cluster switches to this protocol version: from now on, the log may contain commands
    /// that need it.
    Raise { version: u32 },
    /// A node is about to lose its membership: because an operator removes it, or because it is
    /// absent.
    Dismiss { node: NodeId, is_removed: bool },
    /// Changes a ban, for a call that this run has received.
    ChangeBans { run: NodeRun, change: Box<BanChange> },
    /// Changes a deployed API, for a call that this run has received.
    ChangeDeployments { run: NodeRun, change: Box<deployments::DeploymentChange> },
}

/// Adds a ban, or lifts one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BanChange {
    Put(BanKey, Ban),
    Lift(BanKey),
}

/// The changes of a run since its last update.
///
/// A proposal that timed out may still be committed, and so may its repetition. The directory skips
/// updates that it has already applied. Otherwise a late `opened` would restore a connection that
/// has been closed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RunUpdate {
    /// The run's first update has number 1.
    pub number: u64,
    /// The run's new connections.
    pub opened: Vec<(ConnectionId, ConnectionContext)>,
    /// New contexts of the run's own connections.
    pub amended: Vec<(ConnectionId, ConnectionContext)>,
    /// Connections that the run takes over, as their standby.
    pub taken_over: Vec<ConnectionId>,
    /// New standbys of the run's own connections.
    pub standbys: Vec<(ConnectionId, Option<NodeRun>)>,
    /// The connections to remove: the run's own that have ended, and those of evicted runs for
    /// which it has called `$disconnect`.
    pub closed: Vec<ConnectionId>,
    /// Changes of the run's topics, in order. A topic may be added and removed several times.
    pub topics: Vec<TopicChange>,
    /// Changes of which runs keep the histories (the stored messages of topics).
    pub assignments: Vec<AssignmentChange>,
    /// Changes of the record of which runs must report missed messages to other cells (linked
    /// clusters).
    pub gap_marks: Vec<GapMarkChange>,
}

/// The result of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Applied {
    Joined,
    /// A run with another data directory is current and may still be active. Nothing changed.
    Occupied {
        current: u32,
    },
    /// The node has already had a run with this or a higher incarnation. Nothing changed.
    Superseded {
        latest: u32,
    },
    Evicted,
    Updated,
    /// Nothing changed: the update had been applied before, there was no ban to lift, or a change
    /// of deployments was rejected.
    Repeated,
    /// The run is not its node's current run. Nothing changed.
    Fenced,
    /// The protocol version is now at least the requested one.
    Raised,
    /// The API has reached its limit for bans.
    Full,
}

impl RunUpdate {
    /// Number of changes.
    pub fn len(&self) -> usize {
        let connections = self.opened.len() + self.taken_over.len() + self.closed.len();
        connections
            + self.amended.len()
            + self.standbys.len()
            + self.topics.len()
            + self.assignments.len()
            + self.gap_marks.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}
