//! The requests that the leader makes to its local Raft instance, and the error of all requests to
//! a leader.

use openraft::ReadPolicy;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{ClientWriteError, RaftError};
use posthorn_cluster::directory::{Applied, DirectoryCommand};
use posthorn_types::ids::{DiskId, NodeId};

use crate::raft::types::{Proposal, Raft};

/// Why a request to the leader has failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum LeaderRequestError {
    /// Certainly not done: there is no leader, or it cannot be reached.
    #[error("the leader is not available: {0}")]
    NoLeader(String),
    /// Certainly not done: only members may send this request.
    #[error("this node is not a member of the cluster yet")]
    NotAMember,
    /// The request may or may not have been performed.
    #[error("the leader did not answer: {0}")]
    Unknown(String),
}

/// Appends a proposal to the log, and returns its result once it is committed and applied. Fails
/// unless this node leads. Only a member of the Raft group may propose to join.
pub(crate) async fn commit(raft: &Raft, proposal: Proposal) -> Result<Applied, LeaderRequestError> {
    if let DirectoryCommand::Join { run, disk, .. } = proposal.command()
        && node_of(raft, *disk) != Some(run.node)
    {
        return Err(LeaderRequestError::NotAMember);
    }

    match raft.client_write(proposal).await {
        Ok(written) => {
            written.data.ok_or_else(|| unknown("the command was applied without effect"))
        }
        // Another node leads. Right after an election, the leader itself also returns this, until a
        // quorum has acknowledged it.
        Err(RaftError::APIError(ClientWriteError::ForwardToLeader(error))) => {
            Err(LeaderRequestError::NoLeader(error.to_string()))
        }
        Err(error) => Err(unknown(error)),
    }
}

/// Returns the node of the member whose log is on this disk, as far as this node knows.
pub(crate) fn node_of(raft: &Raft, disk: DiskId) -> Option<NodeId> {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    metrics.membership_config.membership().get_node(&disk.0).map(|member| member.node)
}

/// Returns a log index that covers everything committed so far, after a quorum has confirmed that
/// this node leads.
pub(crate) async fn read_index(raft: &Raft) -> Result<u64, LeaderRequestError> {
    match raft.get_read_log_id(ReadPolicy::ReadIndex).await {
        Ok((read, _)) => Ok(read.index()),
        Err(error) => Err(LeaderRequestError::NoLeader(error.to_string())),
    }
}

pub(crate) fn not_leading() -> LeaderRequestError {
    LeaderRequestError::NoLeader("this node is not the leader".to_owned())
}

/// The error of a request that may have taken effect.
pub(crate) fn unknown(why: impl std::fmt::Display) -> LeaderRequestError {
    LeaderRequestError::Unknown(why.to_string())
}
