//! With the default settings, an outage of many seconds closes no client and loses no accepted message.

use std::time::Duration;

use futures_util::future::join_all;
use nix::sys::signal::Signal;
use posthorn_chaos::backend::Backend;
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::crowd::{Crowd, crowd_cluster, echo};
use posthorn_chaos::disk::DiskFaults;
use tokio::time::sleep;

/// Longer than the lease, and shorter than the leader's timeout.
const PAUSE: Duration = Duration::from_millis(3500);

#[tokio::test(flavor = "multi_thread")]
async fn processes_that_pause_for_longer_than_the_lease_keep_their_clients() {
    let run = async |nodes: &[usize]| {
        let (backend, cluster, _) = start(nodes.len()).await;
        let crowd = Crowd::gather(&cluster, &backend, nodes).await;
        for count in 1..=nodes.len() {
            crowd.goes_on().await;
            let paused = &nodes[nodes.len() - count..];
            paused.iter().for_each(|node| cluster.node(*node).signal(Signal::SIGSTOP));
            sleep(PAUSE).await;
            paused.iter().for_each(|node| cluster.node(*node).signal(Signal::SIGCONT));
            join_all(nodes.iter().map(|node| cluster.wait_ready(*node))).await;
        }
        assert_eq!(crowd.finish().await.sent_away, 0);
        cluster.await_value(0, "posthorn_pauses_total", |count| count >= 1.0).await;
    };
    tokio::join!(run(&[0]), run(&[0, 1, 2]));
}

#[tokio::test(flavor = "multi_thread")]
async fn two_voters_of_five_nodes_can_be_away_for_longer_than_the_timeout() {
    let (backend, cluster, _) = start(5).await;
    let crowd = Crowd::gather(&cluster, &backend, &[0, 1, 2, 3, 4]).await;
    // Without the two learners, the leader still has its quorum.
    for away in [[0, 1], [3, 4]] {
        crowd.goes_on().await;
        away.iter().for_each(|node| cluster.node(*node).signal(Signal::SIGSTOP));
        sleep(Duration::from_secs(8)).await;
        away.iter().for_each(|node| cluster.node(*node).signal(Signal::SIGCONT));
        join_all((0..5).map(|node| cluster.wait_ready(node))).await;
    }
    assert_eq!(crowd.finish().await.sent_away, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_quorum_for_45_seconds_answers_pings_and_continues() {
    let (backend, mut cluster, _) = start(3).await;
    let crowd = Crowd::gather(&cluster, &backend, &[2]).await;
    let leaving = cluster.client(2).await;
    let outage = sleep(Duration::from_secs(45));
    join_all([0, 1].map(|node| cluster.take(node).kill())).await;
    cluster.await_metric(2, "posthorn_paused", 1.0).await;
    backend.drain().await;
    drop(leaving);
    outage.await;
    crowd.until("Pongs", |seen| seen.unanswered_pings == 0).await;
    assert_eq!(backend.drain().await.first(), None, "a paused node calls no backend");
    cluster.bring_up([0, 1]).await;
    backend.event_of("DISCONNECT").await;
    assert_eq!(crowd.finish().await.sent_away, 1, "the standby might have taken over");
}

#[tokio::test(flavor = "multi_thread")]
async fn disks_that_hang_stop_only_what_needs_a_commit() {
    let run = async |hanging: &[usize]| {
        let (backend, cluster, disks) = start(3).await;
        let crowd = Crowd::gather(&cluster, &backend, &[0, 1, 2]).await;
        let leader = cluster.leader().await;
        let hanging = || hanging.iter().map(|place| (leader + place) % 3);
        hanging().for_each(|node| disks.begin(node, "slow-sync", "12000"));
        let commits = async { [cluster.client(leader).await, cluster.client(leader).await] };
        let meanwhile = async {
            sleep(PAUSE).await;
            hanging().for_each(|node| disks.end(node, "slow-sync"));
            sleep(Duration::from_secs(12) - PAUSE).await;
        };
        tokio::join!(commits, meanwhile);
        let seen = crowd.finish().await;
        assert_eq!((seen.failed, seen.sent_away), (0, 0), "{:?}", Vec::from_iter(hanging()));
    };
    tokio::join!(run(&[0, 1, 2]), run(&[1]));
}

async fn start(nodes: usize) -> (Backend, Cluster, DiskFaults) {
    let backend = Backend::start(echo).await;
    let mut cluster = crowd_cluster(nodes, &backend).voters(3).prepare();
    let disks = DiskFaults::build(cluster.folder());
    for node in 0..nodes {
        cluster.equip(node, disks.environment(node));
    }
    cluster.bring_up(0..nodes).await;
    (backend, cluster, disks)
}
