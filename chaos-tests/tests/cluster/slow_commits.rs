//! Commits take seconds when many clients return at once. The cluster must still make progress.

use std::cell::RefCell;
use std::collections::BTreeSet;

use futures_util::future::join_all;
use posthorn_chaos::cluster::{Cluster, Founding, Options};
use posthorn_chaos::disk::DiskFaults;
use posthorn_chaos::eventually;

const LEADER: usize = 0;

#[tokio::test]
async fn clients_connect_although_each_commit_takes_seconds() {
    let cluster = slow_cluster(2).await;
    join_all([LEADER, 1].map(async |node| cluster.client(node).await.id().await)).await;
}

#[tokio::test]
async fn nodes_that_fail_together_share_the_commits_of_their_evictions() {
    const FAILED: usize = 4;
    let mut cluster = slow_cluster(1 + FAILED as u32).await;
    join_all((1..=FAILED).map(|node| cluster.take(node).kill())).await;
    let counts = RefCell::new(BTreeSet::new());
    eventually("all evictions", || async {
        let count = cluster.metric(LEADER, "posthorn_evictions_total").await? as usize;
        counts.borrow_mut().insert(count);
        (count >= FAILED).then_some(())
    })
    .await;
    let counts = counts.into_inner();
    assert!(counts.range(1..).count() < FAILED, "evicted one by one: {counts:?}");
}

/// The only voter has a slow disk.
async fn slow_cluster(nodes: u32) -> Cluster {
    let founding = Founding { voters: 1, keys: "  voters_max: 1\n".to_owned() };
    let mut cluster = Cluster::prepare_founded(Options { nodes, ..Options::default() }, founding);
    let faults = DiskFaults::build(cluster.folder());
    cluster.equip(LEADER, faults.environment(LEADER));
    cluster.bring_up(0..cluster.len()).await;
    faults.begin(LEADER, "slow-sync", "2500");
    cluster
}
