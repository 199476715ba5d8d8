//! Answers other nodes' control calls.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use openraft::async_runtime::WatchReceiver as _;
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
use crate::raft::requests::{AskError, commit};
use crate::raft::snapshot::Snapshots;
use crate::raft::store::LogStore;
use crate::raft::types::{AppendRequest, Proposal, Raft, RaftId, Snapshot, SnapshotRequest};
use crate::refusals::{
    FAILED, MISTAKEN, NOT_A_MEMBER, NOT_LEADER, failed, method_of, mistaken, refusal,
};
use crate::wire::Wire;

pub(super) struct Service {
    pub(super) raft_id: RaftId,
    pub(super) fabric_address: Arc<str>,
    pub(super) raft: Raft,
    pub(super) elections: Elections,
    pub(super) store: LogStore,
    pub(super) leadership: Leadership,
    pub(super) members: MembershipControl,
    /// Whether this node may form the cluster, if there is none.
    pub(super) may_form: bool,
    pub(super) snapshots: Snapshots,
    pub(super) peer_versions: PeerVersions,
}

impl ControlService for Service {
    fn call(
        &self,
        from: PeerIdentity,
        method: u8,
        request: Bytes,
        body: Option<UploadReader>,
    ) -> BoxFuture<'_, Result<Bytes, Refusal>> {
        Box::pin(async move {
            match method_of(method)? {
                Method::Append => {
                    let request =
                        AppendRequest::from_bytes(self.ours(request)?).map_err(mistaken)?;
                    self.elections.on_append(request.vote);
                    answer(self.raft.append_entries(request).await)
                }
                Method::Vote => {
                    let request = Wire::from_bytes(self.ours(request)?).map_err(mistaken)?;
                    answer(self.elections.on_vote(request).await)
                }
                Method::PreVote => {
                    let request = Wire::from_bytes(self.ours(request)?).map_err(mistaken)?;
                    answer(self.elections.on_pre_vote(request).await)
                }
                Method::TransferLeader => {
                    let request = Wire::from_bytes(self.ours(request)?).map_err(mistaken)?;
                    answer(self.raft.handle_transfer_leader(request).await)
                }
                Method::Propose => {
                    let proposal = Proposal::from_encoded(request).map_err(mistaken)?;
                    let applied = commit(&self.raft, proposal).await;
                    applied.map(|applied| applied.to_bytes()).map_err(asked)
                }
                Method::ReadIndex => {
                    Ok(self.leadership.read_index().await.map_err(asked)?.encode_to_vec().into())
                }
                Method::Beat => self.answer_beat(&from, request).await,
                Method::Discover => Ok(self.discover()),
                Method::Admit => {
                    let request = AdmitRequest::from_bytes(request).map_err(mistaken)?;
                    let admission = self.members.admit(from.node, request).await.map_err(asked)?;
                    Ok(admission.to_bytes())
                }
                Method::Remove => {
                    let request = wire::RemoveRequest::decode(request).map_err(mistaken)?;
                    let node = NodeId(request.node);
                    info!(%node, asked_by = %from.node, "removing a node for an operator");
                    let removed = self.members.remove(node).await.map_err(asked)?;
                    Ok(removed.to_bytes())
                }
                Method::Snapshot => {
                    let body =
                        body.ok_or_else(|| mistaken("a snapshot must be sent as an upload"))?;
                    self.receive_snapshot(request, body).await
                }
                Method::Unspecified
                | Method::Status
                | Method::Drain
                | Method::CheckDrain
                | Method::Tail
                | Method::Groups
                | Method::Busiest
                | Method::RouteCounts
                | Method::Diagnostics
                | Method::EnforceBan
                | Method::Rollout
                | Method::Failures => Err(refusal(MISTAKEN, "unknown method")),
            }
        })
    }
}

impl Service {
    async fn answer_beat(&self, from: &PeerIdentity, request: Bytes) -> Result<Bytes, Refusal> {
        let beat = wire::BeatRequest::decode(request).map_err(mistaken)?;
        let run = NodeRun { node: NodeId(beat.node), incarnation: beat.incarnation };
        let answer = self.leadership.answer_beat(beat).await;
        let answer = answer.ok_or_else(|| refusal(NOT_LEADER, "this node is not the leader"))?;
        if answer.is_current {
            self.peer_versions.on_beat(run, from.versions);
        }
        Ok(answer.encode_to_vec().into())
    }

    /// Removes the raft ID from the beginning of a request, and checks that it is ours.
    fn ours(&self, mut request: Bytes) -> Result<Bytes, Refusal> {
        let raft_id = request.split_off(8.min(request.len()));
        let (raft_id, request) = (request, raft_id);
        match <[u8; 8]>::try_from(&*raft_id).map(u64::from_be_bytes) {
            Ok(raft_id) if raft_id == self.raft_id => Ok(request),
            Ok(_) | Err(_) => Err(refusal(MISTAKEN, "this node has another raft ID")),
        }
    }

    /// A node that may be forming a cluster does not report it before its log has begun, because
    /// forming may still fail.
    fn discover(&self) -> Bytes {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.membership();
        let has_log = members.voter_ids().next().is_some();
        let cluster_id = self.store.identity().cluster_id.filter(|_| has_log || !self.may_form);
        let cluster_id = cluster_id.map_or(Bytes::new(), |id| Bytes::copy_from_slice(&id.0));
        let leader_raft_id = metrics.current_leader.unwrap_or_default();
        let leader = members.get_node(&leader_raft_id);
        let leader = leader.map(|leader| wire::RaftMember {
            node: leader.node.0,
            fabric_address: leader.fabric_address.to_string(),
        });
        let answer = wire::DiscoverAnswer {
            raft_id: self.raft_id,
            cluster_id,
            leader,
            leader_raft_id,
            fabric_address: self.fabric_address.to_string(),
        };
        answer.encode_to_vec().into()
    }

    async fn receive_snapshot(
        &self,
        header: Bytes,
        mut body: UploadReader,
    ) -> Result<Bytes, Refusal> {
        let request = SnapshotRequest::from_bytes(self.ours(header)?).map_err(mistaken)?;
        let SnapshotRequest { vote, meta, bytes } = request;
        let mut file = self.snapshots.receive(bytes).await.map_err(failed)?;
        while let Some(chunk) = body.read().await.map_err(failed)? {
            file.write(&chunk).await.map_err(failed)?;
        }
        let (snapshot, version) = file.finish().await.map_err(failed)?;
        self.store.save_version(version).await.map_err(failed)?;
        let installed = self.raft.install_full_snapshot(vote, Snapshot { meta, snapshot }).await;
        answer(installed)
    }
}

fn answer<A: Wire, E: std::fmt::Display>(answer: Result<A, E>) -> Result<Bytes, Refusal> {
    answer.map(|answer| answer.to_bytes()).map_err(failed)
}

fn asked(error: AskError) -> Refusal {
    match error {
        AskError::NoLeader(why) => refusal(NOT_LEADER, why),
        AskError::NotAMember => refusal(NOT_A_MEMBER, error.to_string()),
        AskError::Unknown(why) => refusal(FAILED, why),
    }
}
