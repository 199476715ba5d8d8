//! Sends requests to the Raft leader, from any node: proposals of commands for the log, requests
//! for the committed index, and heartbeats (*beats*). If this node is the leader, the request is a
//! local call. Each function makes one attempt, and the caller decides whether to retry.
//!
//! A run's beats renew its *lease*, which is its permission to act. The leader's response also has
//! news of the other nodes: their zones, which are shutting down, and which lag behind the log.
//! [`LeaderClient`] keeps that news for queries.
//!
//! `LeaderClient` also gives access to this node's own leadership, so that a node can hand it over
//! before a shutdown.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver as _;
use parking_lot::Mutex;
use posthorn_cluster::directory::{Applied, DirectoryCommand};
use posthorn_cluster::membership::pacing::Pacing;
use posthorn_cluster::membership::zones::Zones;
use posthorn_fabric::{CallError, Fabric, Peer, Refusal};
use posthorn_proto::cluster::v1 as wire;
use posthorn_proto::cluster::v1::Method;
use posthorn_types::ids::{DiskId, NodeId};
use prost::Message as _;

use crate::lease::leader::Leadership;
use crate::raft::elections::Elections;
use crate::raft::requests::{LeaderRequestError, commit, not_leading, unknown};
use crate::raft::types::{ClusterId, Raft};
use crate::rejections::{NOT_A_MEMBER, NOT_LEADER};
use crate::wire::Wire;

/// A cheap handle for requests to the current leader, which may be this node.
#[derive(Clone)]
pub(crate) struct LeaderClient {
    raft: Raft,
    /// The connections to other nodes.
    fabric: Fabric,
    /// Handles the requests while this node is the leader. It also stores the known zones, whether
    /// or not this node leads.
    leadership: Leadership,
    /// Knows who the current leader is.
    pub(crate) elections: Elections,
    /// The leader's last response to a beat, not counting those that say that the run is over.
    last_beat_response: Arc<Mutex<wire::BeatAnswer>>,
}

/// Where the leader is.
pub(crate) enum LeaderLocation {
    Local,
    Remote(Peer),
}

impl LeaderClient {
    pub(crate) fn new(
        raft: Raft,
        fabric: Fabric,
        leadership: Leadership,
        elections: Elections,
    ) -> LeaderClient {
        LeaderClient { raft, fabric, leadership, elections, last_beat_response: Arc::default() }
    }

    /// Proposes a command. Returns when it is committed and applied.
    pub(crate) async fn propose(
        &self,
        command: DirectoryCommand,
        timeout: Duration,
    ) -> Result<Applied, LeaderRequestError> {
        self.unless_deposed(self.propose_to_leader(command, timeout)).await
    }

    /// Asks the leader for a read index. A replica that has applied the log up to that index has
    /// seen everything that was committed before the call.
    pub(crate) async fn read_index(
        &self,
        timeout: Duration,
    ) -> Result<wire::ReadIndexAnswer, LeaderRequestError> {
        self.unless_deposed(self.ask_leader_for_index(timeout)).await
    }

    /// Cancels a request once another node becomes the leader: a deposed leader may never respond,
    /// and the caller can retry at once.
    async fn unless_deposed<T>(
        &self,
        request: impl Future<Output = Result<T, LeaderRequestError>>,
    ) -> Result<T, LeaderRequestError> {
        let deposed = self.elections.wait_for_other_leader(self.elections.leader());
        tokio::select! {
            // A response counts, even if another node leads by now.
            biased;
            response = request => response,
            () = deposed => Err(unknown("another node has become the leader")),
        }
    }

    async fn propose_to_leader(
        &self,
        command: DirectoryCommand,
        timeout: Duration,
    ) -> Result<Applied, LeaderRequestError> {
        match self.leader()? {
            LeaderLocation::Local => {
                match tokio::time::timeout(timeout, commit(&self.raft, command.into())).await {
                    Ok(result) => result,
                    // The command may still be committed, so its outcome is unknown.
                    Err(_) => Err(unknown("timed out waiting for the commit")),
                }
            }
            LeaderLocation::Remote(peer) => {
                let request = command.to_bytes();
                let response = self.call(&peer, Method::Propose, request, timeout).await?;
                Applied::from_bytes(response).map_err(unknown)
            }
        }
    }

    async fn ask_leader_for_index(
        &self,
        timeout: Duration,
    ) -> Result<wire::ReadIndexAnswer, LeaderRequestError> {
        match self.leader()? {
            LeaderLocation::Local => {
                match tokio::time::timeout(timeout, self.leadership.read_index()).await {
                    Ok(result) => result,
                    // A read has no effect, so a timeout only means that there is no working
                    // leader.
                    Err(_) => Err(LeaderRequestError::NoLeader(
                        "timed out waiting for a quorum".to_owned(),
                    )),
                }
            }
            LeaderLocation::Remote(peer) => {
                let response = self.call(&peer, Method::ReadIndex, Bytes::new(), timeout).await?;
                wire::ReadIndexAnswer::decode(response).map_err(unknown)
            }
        }
    }

    /// Sends a run's heartbeat, and stores the news in the response. Returns the index up to which
    /// the leader has applied the log, or `None` if the run is over, because it has been evicted or
    /// is about to be.
    pub(crate) async fn send_beat(
        &self,
        leader: LeaderLocation,
        beat: wire::BeatRequest,
        timeout: Duration,
    ) -> Result<Option<u64>, LeaderRequestError> {
        let mut response = match leader {
            LeaderLocation::Local => {
                self.leadership.handle_beat(beat).await.ok_or_else(not_leading)?
            }
            LeaderLocation::Remote(peer) => {
                let encoded =
                    self.call(&peer, Method::Beat, beat.encode_to_vec().into(), timeout).await?;
                wire::BeatAnswer::decode(encoded).map_err(unknown)?
            }
        };

        if !response.zones.is_empty() {
            let zones = std::mem::take(&mut response.zones)
                .into_iter()
                .map(|(node, zone)| (NodeId(node), zone));
            Arc::make_mut(&mut self.leadership.known_zones.lock()).merge(zones);
        }
        // The run is no longer the node's current one.
        if !response.is_current {
            return Ok(None);
        }

        let applied_index = response.applied_index;
        *self.last_beat_response.lock() = response;
        Ok(Some(applied_index))
    }

    /// Whether the leader last reported that `node` is shutting down.
    pub(crate) fn is_leaving(&self, node: NodeId) -> bool {
        self.last_beat_response.lock().leaving.contains(&node.0)
    }

    /// Whether the leader last reported that the replica of `node` does not keep up.
    pub(crate) fn is_behind(&self, node: NodeId) -> bool {
        self.last_beat_response.lock().behind.contains(&node.0)
    }

    /// Whether the leader last reported that it is about to give some learner a vote.
    pub(crate) fn has_promotion_left(&self) -> bool {
        self.last_beat_response.lock().has_promotion_left
    }

    /// Returns the zones of the nodes, as the responses to beats have reported them.
    pub(crate) fn zones(&self) -> Arc<Zones> {
        self.leadership.known_zones.lock().clone()
    }

    pub(crate) fn cluster_id(&self) -> Option<[u8; ClusterId::BYTES]> {
        self.fabric.cluster_id()
    }

    /// Hands leadership to another voter whenever this node leads. Never returns.
    pub(crate) async fn keep_handing_over(&self) {
        self.leadership.hand_over_always().await;
    }

    /// Hands leadership to another voter, if this node leads.
    pub(crate) async fn hand_over(&self) {
        self.leadership.hand_over_to_any().await;
    }

    /// Whether this node leads, and a quorum has followed it recently.
    pub(crate) fn is_leading(&self) -> bool {
        self.leadership.leading_term().is_some()
    }

    /// Returns the pacing of retries for the current size of the cluster.
    pub(crate) fn pacing(&self) -> Pacing {
        let metrics = self.raft.metrics();
        let members = metrics.borrow_watched().membership_config.membership().nodes().count();
        Pacing { members: members as u32 }
    }

    /// Returns where the leader is. Fails if this node knows none.
    pub(crate) fn leader(&self) -> Result<LeaderLocation, LeaderRequestError> {
        let leader = self.elections.leader();
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let no_leader = || LeaderRequestError::NoLeader("this node knows no leader".to_owned());
        let (_term, raft_id) = leader.ok_or_else(no_leader)?;
        if raft_id == metrics.id {
            return Ok(LeaderLocation::Local);
        }
        let member = metrics.membership_config.membership().get_node(&raft_id);
        let member = member.ok_or_else(no_leader)?;
        let address = member.fabric_address.clone();
        // A node's raft ID is also the ID of its data directory.
        Ok(LeaderLocation::Remote(Peer { node: member.node, disk: DiskId(raft_id), address }))
    }

    /// Makes one call to a peer that is expected to lead. Fails with `NoLeader` if the peer is
    /// unreachable or does not lead: the call then had no effect. Fails with `Unknown` if it may
    /// have had one.
    pub(crate) async fn call(
        &self,
        peer: &Peer,
        method: Method,
        request: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, LeaderRequestError> {
        let response = self.fabric.call(peer, method as u8, request, timeout).await;
        response.map_err(|error| match error {
            CallError::Unreachable(_) | CallError::Refused(Refusal { code: NOT_LEADER, .. }) => {
                LeaderRequestError::NoLeader(error.to_string())
            }
            CallError::Refused(Refusal { code: NOT_A_MEMBER, .. }) => {
                LeaderRequestError::NotAMember
            }
            CallError::Refused(_) | CallError::Unknown(_) | CallError::TooLarge(_) => {
                unknown(error)
            }
        })
    }
}
