//! Makes this node a member of its cluster, reports its current address, and detects that an
//! operator has removed it.

use std::sync::Arc;
use std::time::Duration;

use posthorn_cluster::membership::candidates::JoinResponse;
use posthorn_fabric::Peer;
use posthorn_proto::cluster::v1::Method;
use posthorn_telemetry::load::grid;
use posthorn_types::ids::NodeId;
use tokio::time::Instant;
use tracing::{debug, info, warn};

use crate::Consensus;
use crate::lease::state::LeaseState;
use crate::membership::members::{AdmitRequest, MembershipControl};
use crate::membership::seeds::Seeds;
use crate::membership::version_gate::VersionGate;
use crate::proposals::{LeaderClient, LeaderLocation};
use crate::raft::store::LogStore;
use crate::raft::types::RaftId;
use crate::wire::Wire;

const ASK_INTERVAL: Duration = Duration::from_millis(200);
const ASK_TIMEOUT: Duration = Duration::from_secs(6);
/// A member that has had no lease (permission to act) for this long asks whether it is still a
/// member.
const RECHECK_AFTER: Duration = Duration::from_secs(2);

/// The task that asks the leader to admit this node to the Raft group.
pub(crate) struct JoinLoop {
    node: NodeId,
    raft_id: RaftId,
    fabric_address: Arc<str>,
    seeds: Seeds,
    proposals: LeaderClient,
    members: MembershipControl,
    version_gate: VersionGate,
    lease_state: Arc<LeaseState>,
}

impl JoinLoop {
    pub(crate) fn new(
        consensus: &Consensus,
        store: &LogStore,
        fabric_address: &Arc<str>,
        seeds: Seeds,
    ) -> JoinLoop {
        JoinLoop {
            node: consensus.node,
            raft_id: store.identity().raft_id,
            fabric_address: fabric_address.clone(),
            seeds,
            proposals: consensus.proposals.clone(),
            members: consensus.members.clone(),
            version_gate: consensus.version_gate.clone(),
            lease_state: consensus.lease_state.clone(),
        }
    }

    /// Asks for admission until this node is a member, and again whenever it may have lost its
    /// membership. Returns when an operator has removed it.
    pub(crate) async fn run(self) {
        let mut next_tick_at = tokio::time::Instant::now();
        let mut is_member = false;
        let mut last_admission = None;
        let mut had_lease_at = Instant::now();
        let mut asked_at = Instant::now();
        loop {
            tokio::time::sleep_until(next_tick_at).await;
            next_tick_at = grid::next_tick(ASK_INTERVAL);
            if self.lease_state.held().is_some() {
                had_lease_at = Instant::now();
            }

            // Once it is a member, this node asks again only after it has been without a lease for
            // a while. A large cluster adds an extra wait, because without a leader, each request
            // takes a handshake with every voter. The raft ID is random, so it serves as jitter.
            let extra_wait = self.proposals.pacing().added_to(ASK_INTERVAL, self.raft_id);
            let had_lease_recently = || had_lease_at.elapsed() < RECHECK_AFTER + extra_wait;
            let asked_recently = || asked_at.elapsed() < extra_wait;
            if is_member && (had_lease_recently() || asked_recently()) {
                continue;
            }
            let admission = self.request_admission(is_member).await;
            asked_at = Instant::now();
            let Some(admission) = admission else { continue };
            if last_admission != Some(admission) {
                self.log_admission(admission);
            }
            last_admission = Some(admission);
            match admission {
                // This node was removed, and may not rejoin.
                JoinResponse::Outside => return,
                JoinResponse::Member => {
                    is_member = true;
                    // Give the node time to get a lease before it asks again.
                    had_lease_at = Instant::now();
                }
                // This node cannot join yet, so it keeps asking.
                JoinResponse::Occupied | JoinResponse::Leaving => (),
            }
        }
    }

    fn log_admission(&self, admission: JoinResponse) {
        let raft_id = self.raft_id;
        match admission {
            JoinResponse::Member => info!(raft_id, "this node is a member of the cluster"),
            JoinResponse::Occupied => {
                warn!(
                    "cannot join yet: another process uses this node's ID with another data directory"
                );
            }
            JoinResponse::Leaving => warn!("cannot join yet: this node is being removed"),
            JoinResponse::Outside => {
                warn!(raft_id, "this node is no longer a member of the cluster");
            }
        }
    }

    /// Asks for admission: first the leader that this node knows, and then the leaders that the
    /// seeds report. *Seeds* are the nodes at which this node looks for its cluster. Returns `None`
    /// if no leader responds.
    async fn request_admission(&self, was_member: bool) -> Option<JoinResponse> {
        let request = AdmitRequest {
            raft_id: self.raft_id,
            fabric_address: self.fabric_address.clone(),
            was_member,
        };
        match self.proposals.leader() {
            // If this fails, go on to the seeds: this node may only believe that it leads. A leader
            // that lost its membership while it was cut off never learns of its successor.
            Ok(LeaderLocation::Local) => {
                if let Ok(admission) = self.members.admit(self.node, request.clone()).await {
                    return Some(admission);
                }
            }
            Ok(LeaderLocation::Remote(leader)) => {
                if let Some(admission) = self.ask_leader(&leader, &request).await {
                    return Some(admission);
                }
            }
            // This node knows no leader.
            Err(_) => (),
        }

        let leaders = self.seeds.ask().await.into_iter().filter_map(|found| found.leader);
        let mut asked: Vec<Peer> = Vec::new();
        for leader in leaders.filter(|leader| leader.node != self.node) {
            if asked.contains(&leader) {
                continue;
            }
            if let Some(admission) = self.ask_leader(&leader, &request).await {
                return Some(admission);
            }
            asked.push(leader);
        }
        None
    }

    async fn ask_leader(&self, leader: &Peer, request: &AdmitRequest) -> Option<JoinResponse> {
        let call = self.proposals.call(leader, Method::Admit, request.to_bytes(), ASK_TIMEOUT);
        let admission = match call.await {
            Ok(response) => JoinResponse::from_bytes(response).map_err(|error| error.to_string()),
            Err(error) => {
                self.version_gate.on_leader_unreachable(leader);
                Err(error.to_string())
            }
        };
        admission.inspect_err(|error| debug!(node = %leader.node, error, "cannot join")).ok()
    }
}
