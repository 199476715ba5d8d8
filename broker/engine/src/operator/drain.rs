//! Drains a node, which shuts it down gracefully, when an operator requests it. A drain is rejected
//! if the other nodes would lose their quorum.
//!
//! Two operators might drain two nodes at once, through different nodes. Each check would count on
//! the other node for the quorum. So the leader checks all drains. It remembers each drain that it
//! has allowed for ten seconds, by which time the drained node reports the drain itself.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use posthorn_fabric::CallError;
use posthorn_proto::cluster::v1::{CheckDrainAnswer, CheckDrainRequest, Method};
use posthorn_proto::v1::{Cluster, NodeState, NodeStatus};
use posthorn_types::ids::NodeId;
use prost::Message as _;

use crate::operator::{Operator, OperatorError};

/// How long the node may take to confirm that the drain has begun.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time for the leader to check a drain. It must exceed the time for which the leader waits
/// for the status of other nodes.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// How long an allowed drain is remembered. By then, it has begun or failed.
const PENDING_TIME: Duration = Duration::from_secs(10);

/// The drains that this node has allowed: the latest one for each node ID.
#[derive(Default)]
pub(super) struct AllowedDrains(BTreeMap<u32, AllowedDrain>);

/// A drain that was allowed, and that its node may not report yet.
struct AllowedDrain {
    /// Identifies the node's run when the drain was allowed. The drain is over once the node
    /// reports another incarnation.
    incarnation: u32,
    at: Instant,
}

impl Operator {
    /// Fails if the other nodes would stop working without `node`. The leader decides that. If no
    /// leader responds, this node decides.
    pub async fn check_drain(&self, node: NodeId) -> Result<(), OperatorError> {
        // This fails if the node is unknown.
        self.peer(node)?;
        let is_allowed = match self.check_drain_at_leader(node).await {
            Some(response) => response.is_allowed,
            None => self.allow_drain(node).await,
        };
        if !is_allowed {
            return Err(OperatorError::NeededForQuorum(node));
        }
        Ok(())
    }

    /// Checks a drain for another node, and returns the encoded response.
    pub(super) async fn respond_to_drain_check(&self, request: Bytes) -> Bytes {
        let is_allowed = match CheckDrainRequest::decode(request) {
            Ok(request) => self.allow_drain(NodeId(request.node)).await,
            Err(_) => false,
        };
        CheckDrainAnswer { is_allowed }.encode_to_vec().into()
    }

    /// Returns once the drain of a node has begun. Repeating the request has no effect.
    pub async fn drain(&self, node: NodeId) -> Result<(), OperatorError> {
        let peer = self.peer(node)?;
        if node == self.consensus.node() {
            self.engine.draining().begin();
            return Ok(());
        }

        let method = Method::Drain as u8;
        let begun = self.fabric.call(&peer, method, Bytes::new(), BEGIN_TIMEOUT).await;
        begun.map(drop).map_err(|error| match error {
            CallError::Unreachable(_) => OperatorError::Unreachable(node, error.to_string()),
            CallError::Refused(rejection) => OperatorError::from_rejection(node, &rejection),
            CallError::Unknown(_) | CallError::TooLarge(_) => {
                OperatorError::Unknown(node, error.to_string())
            }
        })
    }

    /// Asks the leader to check a drain. Returns `None` if no leader responds, or if this node
    /// leads.
    async fn check_drain_at_leader(&self, NodeId(node): NodeId) -> Option<CheckDrainAnswer> {
        let leader = self.consensus.raft_status().leader?;
        if leader == self.consensus.node() {
            return None;
        }

        let peer = self.peer(leader).ok()?;
        let request = CheckDrainRequest { node }.encode_to_vec().into();
        let response =
            self.fabric.call(&peer, Method::CheckDrain as u8, request, CHECK_TIMEOUT).await;
        CheckDrainAnswer::decode(response.ok()?).ok()
    }

    /// Decides at this node whether `node` may be drained, and remembers it if so.
    async fn allow_drain(&self, node: NodeId) -> bool {
        let cluster = self.survey().await;
        self.allowed_drains.lock().allow(node, cluster, Instant::now())
    }
}

impl AllowedDrains {
    /// Records a drain and returns true, unless it would end the quorum together with those that
    /// were allowed before.
    fn allow(&mut self, node: NodeId, mut cluster: Cluster, now: Instant) -> bool {
        self.0.retain(|_, allowed| now < allowed.at + PENDING_TIME);
        // Count the nodes whose drains were allowed as draining, even if they do not report that
        // yet.
        for status in &mut cluster.nodes {
            let allowed = self.0.get(&status.node_id);
            if allowed.is_some_and(|allowed| allowed.incarnation == status.incarnation) {
                status.set_state(NodeState::Draining);
            }
        }

        if ends_quorum(node, &cluster) {
            return false;
        }
        if let Some(status) = cluster.nodes.iter().find(|status| status.node_id == node.0) {
            self.0.insert(node.0, AllowedDrain { incarnation: status.incarnation, at: now });
        }
        true
    }
}

/// Whether draining `node` would end the quorum.
///
/// A node whose disk hangs still responds, but confirms no entry of the Raft log. So the quorum
/// must also hold without such nodes.
fn ends_quorum(node: NodeId, cluster: &Cluster) -> bool {
    let mut staying: Vec<_> = cluster
        .nodes
        .iter()
        .filter(|status| !matches!(status.state(), NodeState::Unreachable | NodeState::Draining))
        .collect();
    if is_needed(node, cluster, &staying) {
        return true;
    }

    staying.retain(|status| !is_behind(status));
    is_needed(node, cluster, &staying)
}

/// Whether a node is running, but has fallen behind the Raft log.
fn is_behind(status: &NodeStatus) -> bool {
    !status.is_ready && matches!(status.state(), NodeState::Serving | NodeState::Fenced)
}

/// Whether the `staying` nodes have a quorum only with the vote of `node`. False if no other node
/// runs, or if the quorum is lost or about to be lost anyway.
fn is_needed(NodeId(node): NodeId, cluster: &Cluster, staying: &[&NodeStatus]) -> bool {
    let voters: Vec<_> = cluster.members.iter().filter(|member| member.is_voter).collect();
    // A node that has lost its disk has another raft ID, and no vote.
    let staying_voters: Vec<_> = voters
        .iter()
        .filter(|voter| staying.iter().any(|status| status.raft_id == voter.raft_id))
        .map(|voter| voter.node_id)
        .collect();
    let quorum = voters.len() / 2 + 1;
    // With exactly a quorum of votes, each of them is needed.
    staying.len() > 1 && staying_voters.len() == quorum && staying_voters.contains(&node)
}

#[cfg(test)]
mod tests {
    use NodeState::{Draining, Joining, Serving, Unreachable};
    use posthorn_proto::v1::RaftMember;

    use super::*;

    #[test]
    fn only_a_voter_that_a_quorum_depends_on_must_stay() {
        for (voters, states, needed) in [
            (1, &[Serving][..], &[][..]),
            (1, &[Serving, Serving], &[0]),
            (1, &[Serving, Unreachable], &[]),
            (3, &[Serving, Serving, Serving], &[]),
            (3, &[Serving, Serving, Unreachable], &[0, 1]),
            (3, &[Serving, Joining, Draining, Serving], &[0, 1]),
            (3, &[Serving, Unreachable, Unreachable, Serving], &[]),
            (5, &[Serving, Serving, Serving, Serving, Unreachable], &[]),
            (5, &[Serving, Serving, Serving, Draining, Unreachable], &[0, 1, 2]),
        ] {
            let cluster = cluster_of(voters, states);
            let found: Vec<u32> =
                (0..5).filter(|node| ends_quorum(NodeId(*node), &cluster)).collect();
            assert_eq!(found, needed, "{states:?}");
        }
    }

    #[test]
    fn an_allowed_drain_counts_until_its_node_has_restarted_or_its_time_is_over() {
        let now = Instant::now();
        let before = cluster_of(3, &[Serving; 3]);
        let mut restarted = before.clone();
        restarted.nodes[2].incarnation += 1;
        for (cluster, later, is_allowed) in
            [(&before, now, false), (&restarted, now, true), (&before, now + PENDING_TIME, true)]
        {
            let mut drains = AllowedDrains::default();
            assert!(drains.allow(NodeId(2), before.clone(), now));
            assert!(drains.allow(NodeId(2), before.clone(), now), "a repetition");
            assert_eq!(drains.allow(NodeId(1), cluster.clone(), later), is_allowed);
        }
    }

    /// Returns a cluster with nodes in these states, of which the first `voters` vote.
    fn cluster_of(voters: u32, states: &[NodeState]) -> Cluster {
        let mut cluster = Cluster::default();
        for (node_id, state) in (0..).zip(states) {
            let raft_id = u64::from(node_id) + 1;
            let is_voter = node_id < voters;
            let state = i32::from(*state);
            cluster.members.push(RaftMember { raft_id, node_id, is_voter, ..<_>::default() });
            cluster.nodes.push(NodeStatus { raft_id, node_id, state, ..<_>::default() });
        }
        cluster
    }
}
