//! A snapshot of this node's lease, which decides whether the node may act for its connections.
//!
//! A [`NodeRun`] renews its *lease* with the leader, and cannot be evicted while it holds one. A
//! run whose lease has expired is *paused*: it keeps its sockets, but stops acting.

use crate::ids::NodeRun;

/// The current run of this node, and the state of its lease.
#[derive(Debug, Clone, Copy, Default)]
pub struct LeaseStatus {
    /// The run that has this node's connections, paused or not.
    pub run: Option<NodeRun>,
    /// Whether the run holds a lease, and so has certainly not been evicted.
    pub is_held: bool,
    /// The run that has deregistered from the cluster, if any.
    pub left: Option<NodeRun>,
    /// Whether the node is configured to go on serving its clients while it is paused.
    pub serves_without_quorum: bool,
}

impl LeaseStatus {
    /// Returns the current run if it holds a lease.
    pub fn held(self) -> Option<NodeRun> {
        if self.is_held { self.run } else { None }
    }

    /// Returns the run under which this node may accept a message right now, if any.
    pub fn may_act(self) -> Option<NodeRun> {
        if self.serves_without_quorum { self.run } else { self.held() }
    }

    /// Returns the run for which this node knows for certain which connections exist: a run that
    /// holds a lease, or else one that has deregistered.
    pub fn known(self) -> Option<NodeRun> {
        self.held().or(self.left)
    }

    /// Whether there is a run, but its lease has expired.
    pub fn is_paused(self) -> bool {
        self.run.is_some() && !self.is_held
    }
}

/// The decision whether a call to a backend may be written now. It is taken directly before each
/// attempt, because the node may have lost its lease or the connection while the call waited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteDecision {
    /// Write the request now.
    Write,
    /// Do not write yet. The call keeps its place in the queue of calls and its socket to the
    /// backend, and checks again after `OwnerCheck::renew`.
    Renew,
    /// Write nothing, and leave the queue of calls. The call begins again if `OwnerCheck::permit`
    /// is granted later.
    Withdraw,
}
