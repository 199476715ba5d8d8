//! Discovers the cluster and its leader by asking *seed* nodes.
//!
//! The seeds are the *initial voters* (the nodes that the configuration names for forming the
//! cluster), the voters in this node's log, and the nodes at `cluster.peers`. An initial voter with
//! an empty log also asks the *callers*: the nodes that have connected to it.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use openraft::async_runtime::{Instant as _, WatchReceiver as _};
use parking_lot::Mutex;
use posthorn_config::node::{ClusterSettings, Voter};
use posthorn_fabric::{Fabric, Peer};
use posthorn_proto::cluster::v1 as wire;
use posthorn_proto::cluster::v1::Method;
use posthorn_types::ids::{DiskId, NodeId};
use prost::Message as _;
use tokio::time::{Instant, sleep_until};
use tracing::debug;

use crate::raft::types::{ClusterId, Raft, RaftId};

const ASK_TIMEOUT: Duration = Duration::from_secs(1);
/// How often the leader calls an absent initial voter.
const CALL_INTERVAL: Duration = Duration::from_secs(1);
/// How often the leader calls an absent initial voter at a loopback address. Such a voter waits
/// only briefly before it forms a new cluster.
const LOOPBACK_CALL_INTERVAL: Duration = Duration::from_millis(300);

/// A cheap handle for asking the seed nodes.
#[derive(Clone)]
pub(crate) struct Seeds {
    pub(crate) node: NodeId,
    pub(crate) raft: Raft,
    pub(crate) initial_voters: Arc<[Voter]>,
    /// The addresses of `cluster.peers`, as `host:port`. Each name may resolve to several nodes.
    pub(crate) peers: Arc<[Arc<str>]>,
    pub(crate) fabric: Fabric,
    /// A member that has not responded to the leader for this long is absent.
    silence_max: Duration,
    /// The nodes that the last call of `ask` has found, and that are trusted. See `nodes_to_trust`.
    found: Arc<Mutex<BTreeSet<NodeId>>>,
}

/// A node's response about itself and its cluster.
#[derive(Debug, Clone)]
pub(crate) struct DiscoveredNode {
    pub(crate) node: NodeId,
    pub(crate) raft_id: RaftId,
    pub(crate) fabric_address: Arc<str>,
    /// The node's cluster. `None` if it knows of none.
    pub(crate) cluster: Option<ClusterId>,
    pub(crate) leader: Option<Peer>,
}

impl Seeds {
    pub(crate) fn new(
        node: NodeId,
        settings: &ClusterSettings,
        raft: Raft,
        fabric: Fabric,
    ) -> Seeds {
        let initial_voters = settings.initial_voters.clone().into();
        let peers = settings.peers.clone().into();
        let silence_max = settings.election_timeout_ms.0;
        Seeds { node, raft, initial_voters, peers, fabric, silence_max, found: Arc::default() }
    }

    /// Asks all seeds at once. Omits those that do not respond in time.
    pub(crate) async fn ask(&self) -> Vec<DiscoveredNode> {
        let seeds = self.seed_addresses();
        let callers = &self.caller_addresses() - &seeds;
        let (mut responses, from_callers) =
            tokio::join!(self.ask_all(&seeds), self.ask_all(&callers));
        // A caller may be a node that was removed, so it counts only if no seed knows a leader.
        if responses.iter().all(|response| response.leader.is_none()) {
            responses.extend(from_callers);
        }
        *self.found.lock() = self.nodes_to_trust(&responses);
        responses
    }

    /// While this node leads, regularly calls each initial voter that does not respond, or is no
    /// longer a member. Never returns, unless this node is the only initial voter.
    ///
    /// If the initial voters start with new disks, they ask their callers, and so find this
    /// cluster. Otherwise they would form a second one.
    pub(crate) async fn call_absent_initial_voters(self) {
        let others = self.initial_voters.iter().filter(|voter| voter.id != self.node);
        join_all(others.map(|voter| self.call_while_absent(voter))).await;
    }

    async fn call_while_absent(&self, voter: &Voter) {
        let interval =
            if is_loopback(&voter.address) { LOOPBACK_CALL_INTERVAL } else { CALL_INTERVAL };
        let mut server = self.raft.server_metrics();
        loop {
            while !server.borrow_and_update().state.is_leader() {
                if server.changed().await.is_err() {
                    return;
                }
            }
            let next_at = Instant::now() + interval;
            if self.is_absent(voter.id) {
                self.ask_at(&voter.address, interval).await;
            }
            sleep_until(next_at).await;
        }
    }

    /// Whether this node leads, and no member on `node` has responded to it recently.
    fn is_absent(&self, node: NodeId) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let Some(heartbeats) = &metrics.heartbeat else { return false };
        let members = metrics.membership_config.membership().nodes();
        let mut heard_at = members
            .filter(|(_, member)| member.node == node)
            .filter_map(|(raft_id, _)| *heartbeats.get(raft_id)?);
        heard_at.all(|at| at.into_inner().elapsed() > self.silence_max)
    }

    /// Whether the last call of [`Seeds::ask`] has found `node`, which may then send Raft requests
    /// without being a known member. While this node knows no members, initial voters also count.
    pub(crate) fn has_found(&self, node: NodeId) -> bool {
        self.found.lock().contains(&node)
            || (self.members().is_empty()
                && self.initial_voters.iter().any(|voter| voter.id == node))
    }

    /// Returns the nodes that responded, and the leaders that they name. If any member responded,
    /// the responses of non-members are ignored, since those nodes may have been removed.
    fn nodes_to_trust(&self, responses: &[DiscoveredNode]) -> BTreeSet<NodeId> {
        let members = self.members();
        let has_member_responded =
            responses.iter().any(|response| members.contains(&response.node));

        let mut nodes = BTreeSet::new();
        for response in responses {
            if has_member_responded && !members.contains(&response.node) {
                continue;
            }
            nodes.insert(response.node);
            if let Some(leader) = &response.leader {
                nodes.insert(leader.node);
            }
        }
        nodes
    }

    /// The members according to this node's log.
    fn members(&self) -> BTreeSet<NodeId> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().nodes().map(|(_, member)| member.node).collect()
    }

    async fn ask_all(&self, addresses: &BTreeSet<Arc<str>>) -> Vec<DiscoveredNode> {
        let calls = addresses.iter().map(|address| self.ask_at(address, ASK_TIMEOUT));
        join_all(calls).await.into_iter().flatten().collect()
    }

    /// Asks all nodes to which an address resolves.
    async fn ask_at(&self, name: &str, timeout: Duration) -> Vec<DiscoveredNode> {
        let method = Method::Discover as u8;
        match self.fabric.ask_all_at(name, method, Bytes::new(), timeout).await {
            Ok(responses) => responses
                .into_iter()
                .filter_map(|(peer, response)| DiscoveredNode::decode(peer.node, response))
                .collect(),
            Err(error) => {
                debug!(name, %error, "cannot reach the nodes behind a seed address");
                Vec::new()
            }
        }
    }

    /// Returns the addresses of all seeds.
    ///
    /// The configuration, the log and DNS may all be outdated. So an initial voter that has
    /// connected to this node is also asked at the address it came from.
    fn seed_addresses(&self) -> BTreeSet<Arc<str>> {
        let mut addresses: BTreeSet<Arc<str>> = self.peers.iter().cloned().collect();
        for Voter { id, address } in
            self.initial_voters.iter().filter(|voter| voter.id != self.node)
        {
            addresses.insert(address.clone());
            addresses
                .extend(self.fabric.met_at(*id).iter().map(|seen_at| seen_at.to_string().into()));
        }

        // The other voters in this node's log.
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let voters = membership.voter_ids().filter_map(|voter| membership.get_node(&voter));
        let others = voters.filter(|voter| voter.node != self.node);
        addresses.extend(others.map(|voter| voter.fabric_address.clone()));
        addresses
    }

    /// Returns the addresses of all nodes that this one has seen, if it is an initial voter with an
    /// empty log.
    fn caller_addresses(&self) -> BTreeSet<Arc<str>> {
        let is_initial_voter = self.initial_voters.iter().any(|voter| voter.id == self.node);
        if !is_initial_voter || !self.members().is_empty() {
            return BTreeSet::new();
        }
        self.fabric.all_met_at().iter().map(|seen_at| seen_at.to_string().into()).collect()
    }
}

impl DiscoveredNode {
    /// Decodes the response of `node`. `None` if it is malformed.
    fn decode(node: NodeId, response: Bytes) -> Option<DiscoveredNode> {
        let response = wire::DiscoverAnswer::decode(response).ok()?;
        let wire::DiscoverAnswer { raft_id, cluster_id, leader, leader_raft_id, fabric_address } =
            response;
        let cluster = <[u8; ClusterId::BYTES]>::try_from(&*cluster_id).ok().map(ClusterId);
        let leader = leader.map(|member| Peer {
            node: NodeId(member.node),
            disk: DiskId(leader_raft_id),
            address: member.fabric_address.into(),
        });
        Some(DiscoveredNode {
            node,
            raft_id,
            fabric_address: fabric_address.into(),
            cluster,
            leader,
        })
    }
}

/// Whether only this machine can reach an address, which has the form `host:port`.
pub(crate) fn is_loopback(address: &str) -> bool {
    address.starts_with("localhost:")
        || address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
}
