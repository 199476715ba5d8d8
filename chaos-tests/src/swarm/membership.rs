//! Checks a cell's membership when a node has become ready with a new disk.
//!
//! No client or backend notices a second cluster or a dead vote until the next fault. So these checks ask the node.

use posthorn_proto::v1::{self, GetClusterRequest};

use crate::cells::TOKEN;
use crate::cluster::Cluster;
use crate::{authorized, eventually};

/// What a cell was like before its current faults.
pub(super) struct Membership(v1::Cluster);

impl Membership {
    /// Waits until the cell has all its voters, so that it survives the loss of a disk.
    pub(super) async fn of(cluster: &Cluster) -> Membership {
        let voters_min = cluster.len().min(3);
        let is_complete = |status: &v1::Cluster| {
            status.members.iter().filter(|member| member.is_voter).count() >= voters_min
        };
        let complete = || async { status_at(cluster, 0).await.filter(is_complete) };
        Membership(eventually("all voters", complete).await)
    }

    /// # Panics
    ///
    /// If the node becomes ready in another cluster, or while its lost disk has a vote.
    pub(super) async fn check_new_disk(&self, cluster: &Cluster, node: usize) {
        let Membership(before) = self;
        cluster.wait_ready(node).await;
        let now = eventually("the cluster's status", || status_at(cluster, node)).await;
        assert_eq!(now.cluster_id, before.cluster_id, "node {node} has formed a second cluster");
        for lost in before.members.iter().filter(|member| member.node_id as usize == node) {
            let votes = now.members.iter().any(|one| one.raft_id == lost.raft_id && one.is_voter);
            assert!(!votes, "node {node} is ready, but its lost disk is still a voter");
        }
    }
}

async fn status_at(cluster: &Cluster, node: usize) -> Option<v1::Cluster> {
    let request = authorized(TOKEN, GetClusterRequest {});
    cluster.admin(node).await.get_cluster(request).await.ok()?.into_inner().cluster
}
