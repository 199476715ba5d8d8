//! The status of the whole cluster. It combines the status that each node reports with this node's
//! *replica* of the directory, which lists the runs of the cluster's nodes and their connections.
//!
//! Nodes that do not respond are shown as unreachable, and do not delay the others beyond a
//! timeout.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use posthorn_consensus::RaftStatus;
use posthorn_fabric::{CallError, Peer};
use posthorn_proto::cluster::v1::Method;
use posthorn_proto::v1::{Cluster, NodeState, NodeStatus, RaftMember, Run};
use posthorn_types::ids::{CellId, DiskId, NodeId, NodeRun};
use prost::Message as _;

use crate::operator::{Operator, OperatorError};

/// How long other nodes may take to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A [`NodeRun`] according to this node's replica.
struct SurveyedRun {
    run: NodeRun,
    disk: DiskId,
    fabric_address: Arc<str>,
    /// False once the run was *evicted*: the cluster has declared it over.
    is_current: bool,
    connections: u64,
}

impl Operator {
    /// Returns the status of the cluster and of all its nodes.
    pub async fn survey(&self) -> Cluster {
        let raft = self.consensus.raft_status();
        let runs = self.known_runs();
        let peers = self.all_nodes(&raft, &runs);
        let mut nodes = join_all(peers.values().map(|peer| self.fetch_status(peer))).await;

        let leader = find_leader(&nodes);
        let committed = leader.and_then(|leader| leader.committed_index);
        let leader_node_id = leader.map(|leader| leader.node_id);
        for node in &mut nodes {
            node.lag = committed
                .zip(node.applied_index)
                .map(|(committed, applied)| committed.saturating_sub(applied));
        }

        let connections_of = |runs: &[&SurveyedRun]| runs.iter().map(|run| run.connections).sum();
        let (current, evicted): (Vec<_>, Vec<_>) = runs.iter().partition(|run| run.is_current);
        Cluster {
            cluster_id: self.consensus.cluster_id().map_or_else(String::new, hex),
            name: self.cluster.to_string(),
            asked_node_id: self.consensus.node().0,
            leader_node_id,
            term: nodes.iter().map(|node| node.term).max().unwrap_or_default(),
            connections: connections_of(&current),
            orphans: connections_of(&evicted),
            cell_id: self.engine.cells.configured().map(CellId::number),
            members: raft.members.iter().map(encode_member).collect(),
            runs: runs.iter().map(|run| encode_run(run, &nodes)).collect(),
            nodes,
        }
    }

    /// All nodes that are members of the Raft group or have a current run, and this one.
    pub(super) fn nodes(&self) -> BTreeMap<NodeId, Peer> {
        self.all_nodes(&self.consensus.raft_status(), &self.known_runs())
    }

    fn all_nodes(&self, raft: &RaftStatus, runs: &[SurveyedRun]) -> BTreeMap<NodeId, Peer> {
        let mut peers = known_peers(raft, runs);
        let node = self.consensus.node();
        let local = Peer { node, disk: DiskId(raft.raft_id), address: "".into() };
        peers.entry(node).or_insert(local);
        peers
    }

    /// The address of a node, according to this node's replica.
    pub(super) fn peer(&self, node: NodeId) -> Result<Peer, OperatorError> {
        let mut peers = known_peers(&self.consensus.raft_status(), &self.known_runs());
        peers.remove(&node).ok_or(OperatorError::UnknownNode(node))
    }

    /// Returns all runs in this node's replica, including evicted ones.
    fn known_runs(&self) -> Vec<SurveyedRun> {
        self.consensus.replica().read(|directory| {
            let header = directory.header();
            let runs = header.runs.into_iter().map(|(run, entry)| SurveyedRun {
                run,
                disk: entry.disk,
                fabric_address: entry.fabric_address,
                is_current: entry.evicted_at.is_none(),
                connections: directory.connections_of(run),
            });
            runs.collect()
        })
    }

    /// Returns the status of a node, or one that says why it is unreachable.
    async fn fetch_status(&self, peer: &Peer) -> NodeStatus {
        if peer.node == self.consensus.node() {
            return NodeStatus { address: peer.address.to_string(), ..self.local_status() };
        }
        let method = Method::Status as u8;
        let reported = match self.fabric.call(peer, method, Bytes::new(), RESPONSE_TIMEOUT).await {
            Ok(response) => NodeStatus::decode(response)
                .map_err(|error| format!("its reply is malformed: {error}")),
            Err(error) => Err(describe_error(&error)),
        };

        let node_id = peer.node.0;
        let address = peer.address.to_string();
        match reported {
            Ok(status) => NodeStatus { node_id, address, ..status },
            Err(why) => NodeStatus {
                node_id,
                address,
                state: NodeState::Unreachable.into(),
                not_ready_because: why,
                ..NodeStatus::default()
            },
        }
    }
}

/// The address of each node that is a member or has a current run. A run's address is preferred,
/// because a member's may be older.
fn known_peers(raft: &RaftStatus, runs: &[SurveyedRun]) -> BTreeMap<NodeId, Peer> {
    let members = raft.members.iter().map(|member| Peer {
        node: member.node,
        disk: DiskId(member.raft_id),
        address: member.fabric_address.clone(),
    });
    let current = runs.iter().filter(|surveyed| surveyed.is_current).map(|surveyed| {
        let SurveyedRun { run, disk, fabric_address, .. } = surveyed;
        Peer { node: run.node, disk: *disk, address: fabric_address.clone() }
    });
    members.chain(current).map(|peer| (peer.node, peer)).collect()
}

/// Describes why a node's status is missing.
fn describe_error(error: &CallError) -> String {
    match error {
        CallError::Unreachable(error) => format!("it cannot be reached: {error}"),
        CallError::Unknown(error) => format!("it does not answer: {error}"),
        CallError::Refused(rejection) => format!("it rejected the request: {}", rejection.message),
        CallError::TooLarge(_) => error.to_string(),
    }
}

/// The leader with the latest term, among the nodes that report to lead.
fn find_leader(nodes: &[NodeStatus]) -> Option<&NodeStatus> {
    nodes.iter().filter(|node| node.is_leading).max_by_key(|node| node.term)
}

fn encode_member(member: &posthorn_consensus::MemberStatus) -> RaftMember {
    RaftMember {
        raft_id: member.raft_id,
        node_id: member.node.0,
        address: member.fabric_address.to_string(),
        is_voter: member.is_voter,
    }
}

/// Converts a run for the API. The state of a current run is the one that its node reports.
fn encode_run(surveyed: &SurveyedRun, nodes: &[NodeStatus]) -> Run {
    let SurveyedRun { run, fabric_address, is_current, connections, .. } = surveyed;
    let node = nodes.iter().find(|node| node.node_id == run.node.0);
    let state = match (is_current, node) {
        (false, _) => NodeState::Gone,
        (true, Some(node)) => node.state(),
        (true, None) => NodeState::Unreachable,
    };
    Run {
        node_id: run.node.0,
        incarnation: run.incarnation,
        state: state.into(),
        connections: *connections,
        address: fabric_address.to_string(),
    }
}

fn hex(id: [u8; 16]) -> String {
    id.iter().map(|byte| format!("{byte:02x}")).collect()
}
