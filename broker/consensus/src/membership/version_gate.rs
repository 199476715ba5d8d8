//! Keeps runs from joining at a protocol version, or beside a node, that this release cannot work
//! with. The rules are in [`posthorn_cluster::membership::versions`].
//!
//! A new cluster starts at version 1, and a stored one may have any version. Before a node joins,
//! it asks the leader for an index of the log. So the leader raises the version before it responds,
//! and the node checks the version once it has applied that index.
//!
//! A new cluster goes straight to the highest version that all members support. It forms only after
//! all initial voters have responded, and each has named its versions when it connected. In all
//! other cases, the leader raises a low version only to the lowest supported one. The module
//! `versions` raises it further once all members have joined.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver as _;
use posthorn_cluster::directory::{Directory, DirectoryCommand};
use posthorn_cluster::membership::versions::{
    JoinStep, PeerRelease, VersionRefusal, check_join, check_raise_to_min,
};
use posthorn_fabric::{Fabric, Peer};
use posthorn_proto::cluster::v1::Method;
use posthorn_telemetry::RefusalCause;
use posthorn_types::ids::{DiskId, NodeId};
use tracing::info;

use crate::membership::announcement::other_runs;
use crate::raft::requests::{LeaderRequestError, commit, read_index};
use crate::raft::state_machine::Replica;
use crate::raft::types::Raft;

/// How long to wait for a node whose release is not known yet. After that, it counts as down.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// A cheap handle that checks the version before a run joins, and raises it on the leader.
#[derive(Clone)]
pub(crate) struct VersionGate {
    pub(crate) raft: Raft,
    pub(crate) replica: Replica,
    fabric: Fabric,
    /// Why this node must stop, once that is decided.
    refusal: Arc<OnceLock<String>>,
}

impl VersionGate {
    pub(crate) fn new(raft: Raft, replica: Replica, fabric: Fabric) -> VersionGate {
        VersionGate { raft, replica, fabric, refusal: Arc::default() }
    }

    /// Returns the lowest version that this node supports.
    fn version_min(&self) -> u32 {
        self.fabric.identity().versions.min
    }

    /// Whether the replica's version is below the lowest one that this node supports.
    pub(crate) fn is_too_low(&self) -> bool {
        self.replica.read(Directory::version) < self.version_min()
    }

    /// Returns why this node must stop, if it has refused its cluster.
    pub(crate) fn refusal(&self) -> Option<&str> {
        self.refusal.get().map(String::as_str)
    }

    /// Returns an index of the log that covers everything committed so far, including a raise to a
    /// supported version. Fails unless this node leads.
    pub(crate) async fn raise_and_read_index(&self) -> Result<u64, LeaderRequestError> {
        if self.is_too_low() || !self.replica.read(Directory::has_had_runs) {
            // Catch up first: after a restart, the replica of an old cluster is empty, too.
            self.replica.wait_applied(read_index(&self.raft).await?).await;
            self.raise_if_new().await?;
            if self.is_too_low() {
                self.raise_to_min().await?;
            }
        }
        read_index(&self.raft).await
    }

    /// Fails unless a run of this node may join now. The replica must have applied the index that
    /// the leader has last returned.
    pub(crate) async fn check_join(&self) -> Result<(), LeaderRequestError> {
        // At this node's latest version, no node that serves can be outdated.
        let running = if self.is_latest() {
            Vec::new()
        } else {
            other_runs(&self.replica, self.fabric.identity().node)
        };
        let peers = self.releases_of(running).await;
        match self.replica.read(|directory| check_join(directory, self.version_min(), &peers)) {
            Ok(JoinStep::Join) => Ok(()),
            Ok(JoinStep::AwaitRaise) => Err(LeaderRequestError::NoLeader(
                "the leader has not raised the protocol version yet".to_owned(),
            )),
            Err(refusal) => Err(self.refuse(refusal)),
        }
    }

    /// Refuses the cluster if its leader has not responded because it is outdated. This node would
    /// otherwise wait forever.
    pub(crate) fn on_leader_unreachable(&self, leader: &Peer) {
        if !self.is_latest() && self.release_of(leader) == PeerRelease::Incompatible {
            self.refuse(VersionRefusal::IncompatibleNode(leader.node));
        }
    }

    /// Records that this node must stop. Returns the error for the request that has shown it.
    fn refuse(&self, refusal: VersionRefusal) -> LeaderRequestError {
        let reason = self.refusal.get_or_init(|| match refusal {
            VersionRefusal::LowVersion(version) => format!(
                "the cluster uses protocol version {version}, but this release supports {}",
                self.fabric.identity().versions
            ),
            VersionRefusal::IncompatibleNode(node) => self
                .version_rejection(node)
                .unwrap_or_else(|| format!("node {node} runs an incompatible release")),
        });
        LeaderRequestError::NoLeader(reason.clone())
    }

    /// Returns what is known of the releases of these nodes, after calling those that this node has
    /// not met.
    async fn releases_of(&self, peers: Vec<Peer>) -> Vec<(NodeId, PeerRelease)> {
        join_all(peers.iter().map(|peer| async {
            if self.release_of(peer) == PeerRelease::Unknown {
                // Connecting reveals the release, so the response does not matter.
                let method = Method::Discover as u8;
                drop(self.fabric.call(peer, method, Bytes::new(), PROBE_TIMEOUT).await);
            }
            (peer.node, self.release_of(peer))
        }))
        .await
    }

    /// Returns the members of the Raft group, except this node.
    fn other_members(&self) -> Vec<Peer> {
        let local = self.fabric.identity().disk;
        let membership = self.raft.metrics().borrow_watched().membership_config.clone();
        let members = membership.membership().nodes().map(|(raft_id, member)| Peer {
            node: member.node,
            disk: DiskId(*raft_id),
            address: member.fabric_address.clone(),
        });
        members.filter(|member| member.disk != local).collect()
    }

    /// Raises the version to the highest that all members support, if no run has ever joined.
    async fn raise_if_new(&self) -> Result<(), LeaderRequestError> {
        let (used, has_had_runs) =
            self.replica.read(|directory| (directory.version(), directory.has_had_runs()));
        match self.supported_by_all() {
            Some(version) if version > used && !has_had_runs => {
                commit(&self.raft, DirectoryCommand::Raise { version }.into()).await.map(drop)
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Raises the cluster to the lowest version that this release supports, without the members
    /// that are down. Stops this node instead if a member still runs an older release.
    ///
    /// The replica must have everything that is committed.
    async fn raise_to_min(&self) -> Result<(), LeaderRequestError> {
        let version = self.version_min();
        let members = self.releases_of(self.other_members()).await;
        self.replica
            .read(|directory| {
                // A concurrent request may have raised the version meanwhile.
                if directory.version() >= version {
                    return Ok(());
                }
                check_raise_to_min(directory, version, &members)
            })
            .map_err(|refusal| self.refuse(refusal))?;

        info!(version, "raising the cluster to the lowest supported protocol version");
        commit(&self.raft, DirectoryCommand::Raise { version }.into()).await.map(drop)
    }

    /// Returns the highest version that every member supports and does not hold back. `None` if
    /// this node has not met all of them.
    fn supported_by_all(&self) -> Option<u32> {
        let mut version = self.fabric.identity().accepted_versions().max;
        for member in self.other_members() {
            version = version.min(self.fabric.versions_of(member.node, member.disk)?.max);
        }
        Some(version)
    }

    /// Whether the replica's version is the highest one that this node supports.
    fn is_latest(&self) -> bool {
        self.replica.read(Directory::version) >= self.fabric.identity().versions.max
    }

    fn release_of(&self, peer: &Peer) -> PeerRelease {
        if self.version_rejection(peer.node).is_some() {
            return PeerRelease::Incompatible;
        }
        match self.fabric.versions_of(peer.node, peer.disk) {
            Some(versions) => PeerRelease::Connected { version_min: versions.min },
            None => PeerRelease::Unknown,
        }
    }

    /// Returns why the last connection with a node failed, if that was because of its versions.
    fn version_rejection(&self, node: NodeId) -> Option<String> {
        let rejection = self.fabric.watch_refusals().borrow().get(&node).cloned()?;
        if rejection.cause == RefusalCause::Version { Some(rejection.reason) } else { None }
    }
}
