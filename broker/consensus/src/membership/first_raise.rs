//! Raises the protocol version of a new cluster before its first run joins. A *run* is one lifetime
//! of a node in the cluster.
//!
//! A new cluster starts at the lowest version, at which newer features are off. No node should
//! begin to serve at that version if all members support a higher one. Before a node joins, it asks
//! the leader for an index of the log. So the leader raises the version before it responds. The
//! node's `Join` then follows the raise in the log, and the node serves only once it has applied
//! that `Join`.
//!
//! The raise never waits for a member. A cluster forms only after all initial voters have
//! responded, and each has named its versions when it connected. If the leader nevertheless does
//! not know a member's versions, the version stays until the module `versions` raises it.

use openraft::async_runtime::WatchReceiver as _;
use posthorn_cluster::directory::{Directory, DirectoryCommand};
use posthorn_fabric::Fabric;
use posthorn_types::ids::DiskId;

use crate::raft::requests::{LeaderRequestError, commit};
use crate::raft::state_machine::Replica;
use crate::raft::types::Raft;

/// Performs the first raise on the leader.
#[derive(Clone)]
pub(crate) struct FirstRaise {
    pub(crate) raft: Raft,
    pub(crate) replica: Replica,
    pub(crate) fabric: Fabric,
}

impl FirstRaise {
    /// Raises the version to the highest that all members support, if no run has ever joined.
    ///
    /// Call this only on the leader. The log must be committed up to `index`.
    pub(crate) async fn raise_if_new(&self, index: u64) -> Result<(), LeaderRequestError> {
        if self.has_had_runs() {
            return Ok(());
        }

        // Check again after catching up: after a restart, the replica of an old cluster is empty,
        // too.
        self.replica.wait_applied(index).await;
        let used = self.replica.read(Directory::version);
        match self.supported_by_all() {
            Some(version) if version > used && !self.has_had_runs() => {
                commit(&self.raft, DirectoryCommand::Raise { version }.into()).await.map(drop)
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Whether any run has joined. The epoch counts joins and evictions.
    fn has_had_runs(&self) -> bool {
        self.replica.read(Directory::epoch) > 0
    }

    /// Returns the highest version that every member supports and does not hold back. `None` if
    /// this node has not met all of them.
    fn supported_by_all(&self) -> Option<u32> {
        let local = self.fabric.identity();
        let membership = self.raft.metrics().borrow_watched().membership_config.clone();

        let mut version = local.accepted_versions().max;
        for (raft_id, member) in membership.membership().nodes() {
            if *raft_id != local.disk.0 {
                let supported = self.fabric.versions_of(member.node, DiskId(*raft_id))?;
                version = version.min(supported.max);
            }
        }
        Some(version)
    }
}
