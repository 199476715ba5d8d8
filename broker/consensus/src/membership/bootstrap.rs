//! How a node without a cluster finds one, or forms it.
//!
//! The *initial voters* are the nodes that the configuration names for forming the cluster. Only
//! the one with the lowest node ID, the *founder*, may form it. It does so only when every initial
//! voter has responded, and no node that responds knows of an existing cluster. So the cluster
//! cannot be formed twice, in whatever order nodes start: a node that lost its disk meets at least
//! one voter that remembers the cluster.
//!
//! If all initial voters lose their disks after the cluster has grown, none of them remembers it.
//! They find it through `cluster.peers`, or because its nodes call them. So the founder waits
//! before it forms a new cluster. [`ClusterSearch`] decides what follows from the responses.

use std::collections::BTreeMap;
use std::time::Duration;

use posthorn_cluster::membership::search::{ClusterSearch, SearchStep};
use posthorn_config::node::Voter;
use posthorn_types::ids::NodeId;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::membership::seeds::{DiscoveredNode, Seeds, is_loopback};
use crate::raft::store::LogStore;
use crate::raft::types::{ClusterId, RaftId, RaftMember};

const ASK_INTERVAL: Duration = Duration::from_millis(200);
/// How long a sole initial voter asks `cluster.peers`. A new pod's network and DNS may be late.
const PEERS_WAIT: Duration = Duration::from_secs(10);
/// How long any other founder waits for an existing cluster. A leader repeats a failed call within
/// four seconds.
const CALL_WAIT: Duration = Duration::from_secs(5);
/// The wait of a founder that only its own machine can call. A leader calls it more often.
const LOOPBACK_CALL_WAIT: Duration = Duration::from_millis(400);

/// The task that finds or forms this node's cluster at the start.
pub(crate) struct Bootstrap {
    pub(crate) raft_id: RaftId,
    /// The address at which other nodes reach this node's *fabric* (the transport between nodes).
    pub(crate) fabric_address: std::sync::Arc<str>,
    /// Asks the other known nodes for their cluster.
    pub(crate) seeds: Seeds,
    pub(crate) store: LogStore,
}

/// Why a node cannot join or form its cluster. Not retried.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BootstrapError {
    #[error(transparent)]
    Store(#[from] std::io::Error),
    #[error("cannot generate a cluster ID: the system's random number generator failed: {0}")]
    Random(#[from] getrandom::Error),
}

impl Bootstrap {
    /// Returns once this node knows its cluster.
    pub(crate) async fn run(self) -> Result<(), BootstrapError> {
        // A node stores the cluster's ID before its log begins. Without a log it starts over, even
        // with a stored ID: forming may have failed, or the other nodes may now report another ID.
        if let Some(cluster) = self.store.identity().cluster_id
            && matches!(self.seeds.raft.is_initialized().await, Ok(true))
        {
            self.seeds.fabric.set_cluster_id(cluster.0);
            return Ok(());
        }

        let wait = self.delay_before_forming();
        if let Some(wait) = wait.filter(|wait| !wait.is_zero()) {
            info!(?wait, "looking for an existing cluster before forming one");
        }
        let initial_voters = self.seeds.initial_voters.iter().map(|voter| voter.id).collect();
        let mut search = ClusterSearch::new(initial_voters, wait);
        let mut has_warned = false;

        let began_at = Instant::now();
        let mut interval = tokio::time::interval(ASK_INTERVAL);
        loop {
            interval.tick().await;
            let round_began_at = began_at.elapsed();
            let nodes = self.discover().await;
            let reports = nodes.iter().map(|(id, node)| (*id, node.cluster.map(|id| id.0)));
            match search.on_round(round_began_at, &reports.collect()) {
                SearchStep::Join(cluster) => {
                    info!("found an existing cluster");
                    return self.adopt_cluster_id(ClusterId(cluster)).await;
                }
                SearchStep::Form => return self.form(&nodes).await,
                SearchStep::Undecided if !has_warned => {
                    has_warned = true;
                    let in_clusters = nodes.values().filter(|node| node.cluster.is_some());
                    let nodes: Vec<_> = in_clusters.map(|found| found.node.0).collect();
                    warn!(
                        ?nodes,
                        "cannot join yet: these nodes belong to different clusters; stop those \
                         with the disks of an earlier cluster"
                    );
                }
                SearchStep::Undecided | SearchStep::AskAgain => (),
            }
        }
    }

    /// Returns how long this node looks for an existing cluster before it forms one, or `None` if
    /// it is not the founder. A single node that other machines cannot call does not wait, as in
    /// `posthorn dev`.
    fn delay_before_forming(&self) -> Option<Duration> {
        let Seeds { node, initial_voters, peers, .. } = &self.seeds;
        if !is_first_initial_voter(*node, initial_voters) {
            return None;
        }
        let is_sole_voter = initial_voters.len() == 1;
        if !peers.is_empty() {
            return Some(if is_sole_voter { PEERS_WAIT } else { CALL_WAIT });
        }
        if is_loopback(&self.fabric_address) {
            return Some(if is_sole_voter { Duration::ZERO } else { LOOPBACK_CALL_WAIT });
        }
        Some(CALL_WAIT)
    }

    /// Asks all known nodes for their cluster. The result includes this node, without a cluster.
    async fn discover(&self) -> BTreeMap<NodeId, DiscoveredNode> {
        let local = DiscoveredNode {
            node: self.seeds.node,
            raft_id: self.raft_id,
            fabric_address: self.fabric_address.clone(),
            cluster: None,
            leader: None,
        };
        let mut nodes = BTreeMap::from([(local.node, local)]);
        for found in self.seeds.ask().await {
            // Two processes may respond with one ID. Never overlook one that has a cluster.
            if nodes.get(&found.node).is_none_or(|known| known.cluster.is_none()) {
                nodes.insert(found.node, found);
            }
        }
        nodes
    }

    /// Forms a new cluster of the initial voters among `nodes`, with a random ID.
    async fn form(&self, nodes: &BTreeMap<NodeId, DiscoveredNode>) -> Result<(), BootstrapError> {
        let mut cluster = ClusterId([0; ClusterId::BYTES]);
        getrandom::fill(&mut cluster.0)?;
        self.adopt_cluster_id(cluster).await?;
        let mut members = BTreeMap::new();
        for voter in self.seeds.initial_voters.iter().filter_map(|voter| nodes.get(&voter.id)) {
            let fabric_address = voter.fabric_address.clone();
            members.insert(voter.raft_id, RaftMember { node: voter.node, fabric_address });
        }
        let voters = members.len();
        match self.seeds.raft.initialize(members).await {
            Ok(()) => info!(voters, "formed the cluster"),
            Err(error) => warn!(%error, "cannot form the cluster"),
        }
        Ok(())
    }

    /// Stores the cluster's ID, and passes it to the fabric.
    async fn adopt_cluster_id(&self, cluster: ClusterId) -> Result<(), BootstrapError> {
        self.store.save_cluster(cluster).await?;
        self.seeds.fabric.set_cluster_id(cluster.0);
        Ok(())
    }
}

/// Whether a node is the founder: the initial voter with the lowest ID. Only the founder may form
/// the cluster, so only it can have a cluster ID before the cluster exists.
pub(crate) fn is_first_initial_voter(node: NodeId, initial_voters: &[Voter]) -> bool {
    initial_voters.iter().map(|voter| voter.id).min() == Some(node)
}
