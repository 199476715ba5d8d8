//! Tracks the protocol version that the cluster uses, and stops this node if it does not support
//! it.
//!
//! A release supports a range of versions. The *directory*, the cluster's replicated state, records
//! the version in use. The leader raises it once the current [`NodeRun`] of every member supports a
//! later one. It is never lowered. Features of a version are used only once the cluster uses that
//! version. A version that is too low is raised before any run joins: see the module
//! `version_gate`.
//!
//! A node with `cluster.protocol_version_max` *holds* the version. For a raise, it counts as if its
//! release supported no later one.
//!
//! Invariants:
//!
//! * No member receives a command that it cannot read: every node that knows the version in use
//!   rejects connections from nodes that do not support it.
//! * If most voters reject a node, it stops and reports their reason. The exception is a node that
//!   holds a *lease*, the cluster's permission to serve clients: the lease shows that the cluster
//!   accepts it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use parking_lot::Mutex;
use posthorn_cluster::directory::{Directory, DirectoryCommand, VERSION_MIN};
use posthorn_config::node::ClusterSettings;
use posthorn_fabric::{Fabric, ProtocolVersions};
use posthorn_telemetry::load::grid;
use posthorn_telemetry::{Metrics, RefusalCause};
use posthorn_types::ids::{NodeId, NodeRun};
use tracing::{info, warn};

use crate::lease::state::LeaseState;
use crate::membership::version_gate::VersionGate;
use crate::proposals::LeaderClient;
use crate::raft::state_machine::Replica;
use crate::raft::types::Raft;
use crate::{Consensus, ConsensusFailure};

const CHECK_INTERVAL: Duration = Duration::from_millis(200);
const RAISE_TIMEOUT: Duration = Duration::from_secs(2);

/// The versions accepted by the runs that have sent heartbeats to this node.
#[derive(Clone, Default)]
pub(crate) struct PeerVersions {
    heard: Arc<Mutex<BTreeMap<NodeRun, ProtocolVersions>>>,
}

/// The task that follows the cluster's version, and raises it while this node leads.
pub(crate) struct VersionKeeper {
    node: NodeId,
    initial_voters: Vec<NodeId>,
    raft: Raft,
    replica: Replica,
    fabric: Fabric,
    proposals: LeaderClient,
    peer_versions: PeerVersions,
    version_gate: VersionGate,
    lease_state: Arc<LeaseState>,
    metrics: Arc<Metrics>,
}

impl PeerVersions {
    pub(crate) fn on_heartbeat(&self, run: NodeRun, versions: ProtocolVersions) {
        self.heard.lock().insert(run, versions);
    }

    /// Returns the versions that a current run supports, if it has sent a heartbeat. Also forgets
    /// the runs that have ended.
    fn supported_by(&self, directory: &Directory, run: NodeRun) -> Option<ProtocolVersions> {
        let mut heard = self.heard.lock();
        heard.retain(|run, _| directory.is_current(*run));
        heard.get(&run).copied()
    }
}

impl VersionKeeper {
    pub(crate) fn new(
        consensus: &Consensus,
        settings: &ClusterSettings,
        fabric: Fabric,
        peer_versions: PeerVersions,
        metrics: Arc<Metrics>,
    ) -> VersionKeeper {
        let Consensus { node, raft, replica, lease_state, proposals, version_gate, .. } =
            consensus.clone();
        let initial_voters = settings.initial_voters.iter().map(|voter| voter.id).collect();
        VersionKeeper {
            node,
            initial_voters,
            raft,
            replica,
            fabric,
            proposals,
            peer_versions,
            version_gate,
            lease_state,
            metrics,
        }
    }

    /// Runs until this node cannot work with its cluster, and returns why.
    pub(crate) async fn keep(self) -> ConsensusFailure {
        // No version is 0, so the first check always calls `use_version`.
        let mut version_in_use = 0;
        let mut version_watch = self.replica.watch_version();
        loop {
            let version = *version_watch.borrow_and_update();
            if version != version_in_use {
                version_in_use = version;
                if let Err(failure) = self.use_version(version) {
                    return failure;
                }
            }
            if let Some(reason) = self.version_gate.refusal() {
                return incompatible(reason);
            }
            if let Some(failure) = self.rejected_by_voters() {
                return failure;
            }
            if self.proposals.is_leading() {
                self.raise(version).await;
            }
            // Wait for the next check or a new version. `changed` cannot fail, because `self` holds
            // the replica.
            drop(
                tokio::time::timeout_at(grid::next_tick(CHECK_INTERVAL), version_watch.changed())
                    .await,
            );
        }
    }

    /// Switches this node to the cluster's version. Fails if it is newer than this release
    /// supports.
    fn use_version(&self, version: u32) -> Result<(), ConsensusFailure> {
        let identity = self.fabric.identity();
        let supported = identity.versions;
        if version > supported.max {
            let reason = format!(
                "the cluster uses protocol version {version}, but this release supports {supported}: \
                 start a later release"
            );
            return Err(ConsensusFailure::Incompatible(reason.into()));
        }
        info!(version, "the cluster uses this protocol version");
        if let Some(held) = identity.version_held.filter(|held| *held < version) {
            warn!(
                version,
                held, "`cluster.protocol_version_max` cannot lower the cluster's version"
            );
        }
        self.metrics.directory.protocol_version.set(f64::from(version));
        self.fabric.use_version(version);
        Ok(())
    }

    /// Proposes a higher version if all members support one. Call this only on the leader.
    async fn raise(&self, used: u32) {
        let Some(version) = self.supported_by_all().filter(|version| *version > used) else {
            return;
        };
        let raised =
            self.proposals.propose(DirectoryCommand::Raise { version }, RAISE_TIMEOUT).await;
        if let Err(error) = raised {
            warn!(version, %error, "cannot raise the cluster's protocol version");
        }
    }

    /// Returns the highest version that every member supports. `None` while any member has no run
    /// that has sent a heartbeat, because it may restart with its old release.
    fn supported_by_all(&self) -> Option<u32> {
        let metrics = self.raft.metrics();
        let membership = metrics.borrow_watched().membership_config.clone();
        let members: Vec<_> =
            membership.membership().nodes().map(|(_, member)| member.node).collect();
        self.replica.read(|directory| {
            // Each member must have a current run. Runs of nodes that are no longer members count,
            // too.
            let member_runs: Vec<_> = members
                .iter()
                .map(|member| directory.current_run(*member))
                .collect::<Option<_>>()?;
            let all_runs = directory.current_runs().map(|(run, _)| run);

            let mut highest_versions = Vec::new();
            for run in member_runs.into_iter().chain(all_runs) {
                let supported = if run.node == self.node {
                    self.fabric.identity().accepted_versions()
                } else {
                    self.peer_versions.supported_by(directory, run)?
                };
                highest_versions.push(supported.max);
            }
            highest_versions.into_iter().min()
        })
    }

    /// Returns the failure to report if most voters reject this node, and it holds no lease.
    fn rejected_by_voters(&self) -> Option<ConsensusFailure> {
        if self.lease_state.held().is_some() {
            return None;
        }

        let metrics = self.raft.metrics();
        let membership = metrics.borrow_watched().membership_config.clone();
        let known = membership.membership();
        let voters = known.voter_ids().filter_map(|id| known.get_node(&id));
        let voters: Vec<_> = voters.map(|member| member.node).collect();
        // A node that knows no membership yet uses the voters from its settings.
        let voters = if voters.is_empty() { &self.initial_voters } else { &voters };
        let other_voters = voters.iter().filter(|voter| **voter != self.node).count();

        let rejections = self.fabric.watch_refusals();
        let rejections = rejections.borrow();
        // Returns the first voter's rejection, if enough voters reject this node for this cause.
        let majority_rejection = |cause| {
            let rejecting: Vec<_> = voters
                .iter()
                .filter_map(|voter| rejections.get(voter))
                .filter(|rejection| rejection.cause == cause)
                .collect();
            let is_majority = rejecting.len() > voters.len() / 2;
            // With two voters, the other one alone is no majority. So a rejection of this node's
            // version by all other voters is enough, too, if there is at least one.
            let are_all_others =
                cause == RefusalCause::Version && rejecting.len() == other_voters.max(1);
            if is_majority || are_all_others { rejecting.first().copied() } else { None }
        };

        if let Some(rejection) = majority_rejection(RefusalCause::Version) {
            return Some(incompatible(&rejection.reason));
        }
        if majority_rejection(RefusalCause::AnotherCluster).is_some() {
            let reason = "the data directory belongs to another cluster than most voters. If they \
                have formed a new cluster with empty disks, it may have the only copy of the \
                deployments and bans, so keep it. To get them back, raise cluster.generation on all \
                nodes, and run `posthorn apis restore` with this data directory. If it is left over \
                from an earlier cluster, start this node with an empty one";
            return Some(ConsensusFailure::Store(reason.into()));
        }
        None
    }
}

/// Returns the failure of a node that does not work with the other nodes, and names the remedy.
fn incompatible(reason: &str) -> ConsensusFailure {
    let message = format!(
        "{reason}. Start this node with the release of the other nodes. Before an upgrade, all \
         nodes must run 0.9.0 or later, and `posthorn cluster status` must show protocol version \
         {VERSION_MIN} or later. For that, remove a lower `cluster.protocol_version_max`, restart \
         the nodes one at a time, and start or remove those that are down. Or stop all nodes, and \
         start them all with this release"
    );
    ConsensusFailure::Incompatible(message.into())
}
