//! Whether a node may act for its connections.

use crate::ids::NodeRun;

/// The run of this node, and its lease.
#[derive(Debug, Clone, Copy, Default)]
pub struct LeaseStatus {
    /// The run that has this node's connections, paused or not.
    pub run: Option<NodeRun>,
    /// The run has a lease, so it has certainly not been evicted.
    pub is_held: bool,
    /// The run that has deregistered.
    pub left: Option<NodeRun>,
    pub serves_without_quorum: bool,
}

impl LeaseStatus {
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

/// The next step of an attempt that is ready to be written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    Write,
    /// Keep the place and the socket, and check again after `OwnerCheck::renew`.
    Renew,
    /// Write nothing, and leave the queue. The call begins again if `OwnerCheck::permit` is granted later.
    Withdraw,
}
