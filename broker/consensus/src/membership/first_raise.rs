//! Raises the protocol version of a new cluster before its first run joins.
//!
//! A node asks the leader for an index of the log before it joins, and serves only once its replica has its own `Join`. The leader
//! answers after the raise. So no node of a new cluster is ever ready at a version that the leader is about to leave.
//!
//! Nothing waits for a member. A cluster forms only after all initial voters have answered, and each has named its versions
//! in its introduction. If the leader has not met a member, the version stays until `versions` raises it.

use openraft::async_runtime::WatchReceiver as _;
use posthorn_cluster::directory::{Command, Directory};
use posthorn_fabric::Fabric;
use posthorn_types::ids::DiskId;

use crate::raft::machine::Replica;
use crate::raft::requests::{AskError, commit};
use crate::raft::types::Raft;

#[derive(Clone)]
pub(crate) struct FirstRaise {
    pub(crate) raft: Raft,
    pub(crate) replica: Replica,
    pub(crate) fabric: Fabric,
}

impl FirstRaise {
    /// Called on the leader only. The log is committed up to `index`.
    pub(crate) async fn raise_if_new(&self, index: u64) -> Result<(), AskError> {
        if self.has_had_runs() {
            return Ok(());
        }
        // After a restart, the replica of an old cluster is empty, too.
        self.replica.wait_applied(index).await;
        let used = self.replica.read(Directory::version);
        match self.supported_by_all() {
            Some(version) if version > used && !self.has_had_runs() => {
                commit(&self.raft, Command::Raise { version }.into()).await.map(drop)
            }
            Some(_) | None => Ok(()),
        }
    }

    fn has_had_runs(&self) -> bool {
        self.replica.read(Directory::epoch) > 0
    }

    /// The highest version that every member supports. None if this node has not met all of them.
    fn supported_by_all(&self) -> Option<u32> {
        let own = self.fabric.identity();
        let membership = self.raft.metrics().borrow_watched().membership_config.clone();
        let mut others = membership.membership().nodes().filter(|(id, _)| **id != own.disk.0);
        others.try_fold(own.versions.max, |version, (id, member)| {
            Some(version.min(self.fabric.versions_of(member.node, DiskId(*id))?.max))
        })
    }
}
