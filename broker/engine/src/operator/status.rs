//! The status of this node, which it reports to operators and to other nodes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_base::draining::DrainProgress;
use posthorn_cluster::directory::Directory;
use posthorn_cluster::drain::ShutdownPhase;
use posthorn_consensus::NotReady;
use posthorn_proto::v1::{Drain, DrainPhase, MessageCounts, NodeState, NodeStatus};
use posthorn_telemetry::load::grid;
use posthorn_types::ids::CellId;

use crate::operator::Operator;

const COUNT_INTERVAL: Duration = Duration::from_secs(2);
/// The number of intervals whose counts are kept, which makes five minutes.
const COUNTS_MAX: usize = 150;

impl Operator {
    /// Records the numbers of received and sent messages in each interval. Never returns.
    pub async fn count_messages(self: Arc<Operator>) {
        let metrics = &self.engine.metrics().edge;
        let mut received_before = 0;
        let mut sent_before = 0;
        loop {
            grid::tick(COUNT_INTERVAL).await;
            let received = metrics.messages_received.total();
            let sent = metrics.messages_sent.total();
            let mut recent = self.recent_messages.lock();
            if recent.len() == COUNTS_MAX {
                recent.pop_front();
            }
            recent.push_back(MessageCounts {
                received: received - received_before,
                sent: sent - sent_before,
            });
            received_before = received;
            sent_before = sent;
        }
    }

    /// Returns this node's status.
    pub(super) fn local_status(&self) -> NodeStatus {
        let raft = self.consensus.raft_status();
        let not_ready = self.not_ready();
        let run = self.consensus.lease().run();
        let identity = self.fabric.identity();
        let protocol_version = self.consensus.replica().read(Directory::version);
        let metrics = &self.engine.metrics().edge;
        let uptime_ms = self.started_at.elapsed().as_millis();
        let (deployments_digest, deployment_problems) = self.deployer.serving().status();
        NodeStatus {
            deployments_digest,
            deployment_problems,
            node_id: self.consensus.node().0,
            // Filled in by the node that asked, which knows the address.
            address: String::new(),
            state: node_state(not_ready, self.consensus.lease().run().is_some()).into(),
            is_ready: not_ready.is_none(),
            not_ready_because: not_ready.map_or_else(String::new, |why| why.to_string()),
            incarnation: run.map_or(0, |run| run.incarnation),
            raft_id: raft.raft_id,
            term: raft.term,
            leader_node_id: raft.leader.map(|node| node.0),
            is_leading: raft.is_leading,
            applied_index: raft.applied_index,
            committed_index: raft.committed_index,
            // Filled in by the node that asked, which also knows the leader's index.
            lag: None,
            last_log_index: raft.last_log_index,
            purged_index: raft.purged_index,
            snapshot_index: raft.snapshot_index,
            connections: self.engine.connections() as u64,
            disconnects_under_way: self.engine.disconnects_under_way() as u64,
            software: self.fabric.software().to_owned(),
            protocol_version_min: identity.versions.min,
            protocol_version_max: identity.versions.max,
            // The replica of a node that has not joined yet may still be empty.
            protocol_version: run.map(|_| protocol_version),
            protocol_version_held: identity.version_held,
            uptime_ms: u64::try_from(uptime_ms).unwrap_or(u64::MAX),
            drain: self.engine.draining().progress().map(encode_drain),
            messages_received: metrics.messages_received.total(),
            is_overloaded: self.engine.load().is_overloaded(),
            messages_sent: metrics.messages_sent.total(),
            recent_messages: self.recent_messages.lock().iter().copied().collect(),
            cell_id: self.engine.cells.configured().map(CellId::number),
            departures: self.recent_departures(),
            cell_links: self.engine.cells.status(),
            ..self.loaded_files.status()
        }
    }
}

/// Returns the state that operators see. `has_run` says whether the node has joined the cluster and
/// was not evicted since.
fn node_state(not_ready: Option<NotReady>, has_run: bool) -> NodeState {
    match not_ready {
        // Operators have no state for a replica that is behind. Such a node keeps its connections
        // while it has its run, so it counts as serving. If the lag lasts, the node gives up the
        // run, and then counts as fenced.
        Some(NotReady::Behind) if has_run => NodeState::Serving,
        Some(NotReady::Fenced | NotReady::Behind) => NodeState::Fenced,
        Some(NotReady::Draining) => NodeState::Draining,
        Some(NotReady::Paused) => NodeState::Paused,
        None => NodeState::Serving,
        Some(
            NotReady::NoCluster | NotReady::NoLeader | NotReady::Joining | NotReady::NotAdmitted,
        ) => NodeState::Joining,
    }
}

fn encode_drain(progress: DrainProgress) -> Drain {
    let DrainProgress { phase, left, ends_by } = progress;
    let phase = match phase {
        ShutdownPhase::Announced => DrainPhase::Announced,
        ShutdownPhase::Closing => DrainPhase::Closing,
        ShutdownPhase::Settling => DrainPhase::Settling,
        ShutdownPhase::Leaving => DrainPhase::Leaving,
    };
    Drain {
        phase: phase.into(),
        connections_left: left.connections as u64,
        disconnects_left: left.unsettled as u64,
        ends_within_ms: ends_by.saturating_duration_since(Instant::now()).as_millis() as u64,
    }
}
