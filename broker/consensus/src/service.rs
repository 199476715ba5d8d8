//! Serves the control calls of other nodes: Raft's messages, proposals, heartbeats (*beats*),
//! discovery, and changes of the membership.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use openraft::async_runtime::WatchReceiver as _;
use posthorn_cluster::directory::digests::DigestHistory;
use posthorn_fabric::{ControlService, PeerIdentity, Refusal, UploadReader};
use posthorn_proto::cluster::v1 as wire;
use posthorn_proto::cluster::v1::Method;
use posthorn_types::ids::{NodeId, NodeRun};
use prost::Message as _;
use tracing::info;

use crate::lease::leader::Leadership;
use crate::membership::members::{AdmitRequest, MembershipControl};
use crate::membership::versions::PeerVersions;
use crate::raft::elections::Elections;
use crate::raft::log_guard::{LeaderEvidence, LogGuard};
use crate::raft::requests::{LeaderRequestError, commit};
use crate::raft::snapshot::Snapshots;
use crate::raft::store::LogStore;
use crate::raft::types::{AppendRequest, Proposal, Raft, RaftId, Snapshot, SnapshotRequest};
use crate::rejections::{
    BAD_REQUEST, FAILED, NOT_A_MEMBER, NOT_LEADER, bad_request, failed, parse_method, rejection,
};
use crate::wire::Wire;

/// Dispatches each control call to the component that handles it.
pub(super) struct ConsensusService {
    pub(super) raft_id: RaftId,
    pub(super) fabric_address: Arc<str>,
    pub(super) raft: Raft,
    pub(super) elections: Elections,
    pub(super) store: LogStore,
    pub(super) log_guard: LogGuard,
    pub(super) leadership: Leadership,
    pub(super) members: MembershipControl,
    /// Whether this node may form the cluster, if there is none.
    pub(super) may_form: bool,
    pub(super) snapshots: Snapshots,
    pub(super) peer_versions: PeerVersions,
}

impl ControlService for ConsensusService {
    fn call(
        &self,
        from: PeerIdentity,
        method: u8,
        request: Bytes,
        body: Option<UploadReader>,
    ) -> BoxFuture<'_, Result<Bytes, Refusal>> {
        Box::pin(async move {
            match parse_method(method)? {
                Method::Append => self.append(from.node, request).await,
                Method::Vote => {
                    let request =
                        Wire::from_bytes(self.strip_raft_id(request)?).map_err(bad_request)?;
                    encode_response(self.elections.on_vote(request).await)
                }
                Method::PreVote => {
                    let request =
                        Wire::from_bytes(self.strip_raft_id(request)?).map_err(bad_request)?;
                    encode_response(self.elections.on_pre_vote(request).await)
                }
                Method::TransferLeader => {
                    let request =
                        Wire::from_bytes(self.strip_raft_id(request)?).map_err(bad_request)?;
                    encode_response(self.raft.handle_transfer_leader(request).await)
                }
                Method::Propose => {
                    let proposal = Proposal::from_encoded(request).map_err(bad_request)?;
                    let applied = commit(&self.raft, proposal).await;
                    applied.map(|applied| applied.to_bytes()).map_err(to_rejection)
                }
                Method::ReadIndex => {
                    let read_index = self.leadership.read_index().await.map_err(to_rejection)?;
                    Ok(read_index.encode_to_vec().into())
                }
                Method::Beat => self.handle_beat(&from, request).await,
                Method::Discover => Ok(self.discover()),
                Method::Admit => {
                    let request = AdmitRequest::from_bytes(request).map_err(bad_request)?;
                    let admission =
                        self.members.admit(from.node, request).await.map_err(to_rejection)?;
                    Ok(admission.to_bytes())
                }
                Method::Remove => {
                    let request = wire::RemoveRequest::decode(request).map_err(bad_request)?;
                    let node = NodeId(request.node);
                    info!(%node, asked_by = %from.node, "removing a node for an operator");
                    let removed = self.members.remove(node).await.map_err(to_rejection)?;
                    Ok(removed.to_bytes())
                }
                Method::Snapshot => {
                    let body =
                        body.ok_or_else(|| bad_request("a snapshot must be sent as an upload"))?;
                    self.receive_snapshot(from.node, request, body).await
                }
                // These methods do not belong to consensus.
                Method::Unspecified
                | Method::Status
                | Method::Drain
                | Method::CheckDrain
                | Method::Tail
                | Method::Groups
                | Method::Busiest
                | Method::RouteCounts
                | Method::Diagnostics
                | Method::Rollout
                | Method::Failures => Err(rejection(BAD_REQUEST, "unknown method")),
            }
        })
    }
}

impl ConsensusService {
    /// Passes a leader's entries or heartbeat to Raft, unless they disagree with this node's log.
    async fn append(&self, leader: NodeId, request: Bytes) -> Result<Bytes, Refusal> {
        let mut message =
            wire::RaftAppendRequest::decode(self.strip_raft_id(request)?).map_err(bad_request)?;
        let evidence = LeaderEvidence {
            node: leader,
            history: parse_history(message.history.take())?,
            acknowledged_index: message.acknowledged_index,
        };
        let request = AppendRequest::from_message(message).map_err(bad_request)?;
        self.log_guard.check_append(&request, &evidence).await?;
        self.elections.on_append(request.vote);
        encode_response(self.raft.append_entries(request).await)
    }

    /// Handles the heartbeat of a [`NodeRun`]. If the run is current, notes which protocol versions
    /// its node supports.
    async fn handle_beat(&self, from: &PeerIdentity, request: Bytes) -> Result<Bytes, Refusal> {
        let beat = wire::BeatRequest::decode(request).map_err(bad_request)?;
        let run = NodeRun { node: NodeId(beat.node), incarnation: beat.incarnation };
        let awaits_promotions = beat.awaits_promotions;
        let response = self.leadership.handle_beat(beat).await;
        let mut response =
            response.ok_or_else(|| rejection(NOT_LEADER, "this node is not the leader"))?;
        if response.is_current {
            self.peer_versions.on_heartbeat(run, from.accepted_versions());
        }
        response.has_promotion_left =
            awaits_promotions && self.members.has_promotion_left(run.node);
        Ok(response.encode_to_vec().into())
    }

    /// Removes the raft ID from the beginning of a request, and checks that it is this node's.
    /// Returns the rest. A node gets a new raft ID with each data directory, so it rejects messages
    /// that were meant for a disk that it has lost.
    fn strip_raft_id(&self, mut request: Bytes) -> Result<Bytes, Refusal> {
        let rest = request.split_off(8.min(request.len()));
        let prefix = request;
        match <[u8; 8]>::try_from(&*prefix).map(u64::from_be_bytes) {
            Ok(raft_id) if raft_id == self.raft_id => Ok(rest),
            Ok(_) | Err(_) => Err(rejection(BAD_REQUEST, "this node has another raft ID")),
        }
    }

    /// Returns the response to `Discover`: this node's identity, its cluster and its leader.
    fn discover(&self) -> Bytes {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.membership();

        // A node that may be forming a cluster does not report it before its log has begun, because
        // forming may still fail.
        let has_log = members.voter_ids().next().is_some();
        let cluster_id = match self.store.identity().cluster_id {
            Some(id) if has_log || !self.may_form => Bytes::copy_from_slice(&id.0),
            Some(_) | None => Bytes::new(),
        };
        let leader_raft_id = metrics.current_leader.unwrap_or_default();
        let leader = members.get_node(&leader_raft_id);
        let leader = leader.map(|leader| wire::RaftMember {
            node: leader.node.0,
            fabric_address: leader.fabric_address.to_string(),
        });
        let response = wire::DiscoverAnswer {
            raft_id: self.raft_id,
            cluster_id,
            leader,
            leader_raft_id,
            fabric_address: self.fabric_address.to_string(),
        };
        response.encode_to_vec().into()
    }

    /// Writes an uploaded snapshot to a file, and installs it unless it disagrees with this node's
    /// replica.
    async fn receive_snapshot(
        &self,
        leader: NodeId,
        header: Bytes,
        mut body: UploadReader,
    ) -> Result<Bytes, Refusal> {
        let mut message =
            wire::RaftSnapshotRequest::decode(self.strip_raft_id(header)?).map_err(bad_request)?;
        let history = parse_history(message.history.take())?;
        let evidence = LeaderEvidence { node: leader, history, acknowledged_index: None };
        let request = SnapshotRequest::from_message(message).map_err(bad_request)?;
        let mut file = self.snapshots.receive(request.bytes).await.map_err(failed)?;
        while let Some(chunk) = body.read().await.map_err(failed)? {
            file.write(&chunk).await.map_err(failed)?;
        }

        let (snapshot, version) = file.finish().await.map_err(failed)?;
        self.log_guard.check_snapshot(&request, &snapshot, &evidence).await?;
        self.store.save_version(version).await.map_err(failed)?;
        let SnapshotRequest { vote, meta, .. } = request;
        let installed = self.raft.install_full_snapshot(vote, Snapshot { meta, snapshot }).await;
        encode_response(installed)
    }
}

/// Converts a leader's history of digests.
fn parse_history(message: Option<wire::DigestHistory>) -> Result<DigestHistory, Refusal> {
    DigestHistory::from_message(message.unwrap_or_default()).map_err(bad_request)
}

/// Encodes Raft's response, or turns its error into a rejection.
fn encode_response<A: Wire, E: std::fmt::Display>(outcome: Result<A, E>) -> Result<Bytes, Refusal> {
    outcome.map(|response| response.to_bytes()).map_err(failed)
}

/// Turns the failure of a request to the leader into a rejection.
fn to_rejection(error: LeaderRequestError) -> Refusal {
    match error {
        LeaderRequestError::NoLeader(why) => rejection(NOT_LEADER, why),
        LeaderRequestError::NotAMember => rejection(NOT_A_MEMBER, error.to_string()),
        LeaderRequestError::Unknown(why) => rejection(FAILED, why),
    }
}
