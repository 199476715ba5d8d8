//! Removes a node from the cluster: finds the leader and asks it, with retries.

use std::time::Duration;

use posthorn_cluster::membership::RemoveError;
use posthorn_proto::cluster::v1 as wire;
use posthorn_proto::cluster::v1::Method;
use posthorn_types::ids::NodeId;
use prost::Message as _;
use tokio::time::{Instant, sleep};

use crate::Consensus;
use crate::membership::members::RemovalOutcome;
use crate::proposals::LeaderLocation;
use crate::raft::requests::{LeaderRequestError, unknown};
use crate::wire::Wire as _;

/// The limit for all attempts. It is long enough for a leader that removes itself to hand over
/// first, and for its successor to continue.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The limit for one attempt. It is longer than the leader's own timeout.
const ASK_TIMEOUT: Duration = Duration::from_secs(12);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Why a node was not removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RemovalError {
    /// The node is not a member of the cluster.
    NoMember,
    /// Without the node, the cluster would lose its quorum.
    Refused,
    /// Not removed: there is no leader.
    NoLeader(String),
    /// The node may have been removed.
    Unknown(String),
}

impl Consensus {
    /// Removes a node from the cluster. Returns when it is no longer a member.
    pub async fn remove(&self, node: NodeId) -> Result<(), RemovalError> {
        let deadline = Instant::now() + TIMEOUT;
        // An earlier leader may have completed the removal before the next one is asked.
        let mut may_be_done = false;
        loop {
            let error = match self.ask_to_remove(node).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(RemoveError::NoMember)) if may_be_done => return Ok(()),
                Ok(Err(RemoveError::NoMember)) => return Err(RemovalError::NoMember),
                Ok(Err(RemoveError::NoQuorum)) => return Err(RemovalError::Refused),
                Err(error) => error,
            };
            may_be_done |= matches!(error, LeaderRequestError::Unknown(_));
            if Instant::now() >= deadline {
                return Err(match error {
                    LeaderRequestError::NoLeader(why) => RemovalError::NoLeader(why),
                    LeaderRequestError::NotAMember => RemovalError::NoLeader(error.to_string()),
                    LeaderRequestError::Unknown(why) => RemovalError::Unknown(why),
                });
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Makes one attempt, at the leader that this node knows.
    async fn ask_to_remove(&self, node: NodeId) -> Result<RemovalOutcome, LeaderRequestError> {
        match self.proposals.leader()? {
            LeaderLocation::Local => self.members.remove(node).await,
            LeaderLocation::Remote(peer) => {
                let request = wire::RemoveRequest { node: node.0 }.encode_to_vec().into();
                let response =
                    self.proposals.call(&peer, Method::Remove, request, ASK_TIMEOUT).await?;
                RemovalOutcome::from_bytes(response).map_err(unknown)
            }
        }
    }
}
