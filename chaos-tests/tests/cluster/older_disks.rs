//! Nodes start with older copies of their disks, with the disks of another cluster, or with empty
//! disks beside a running cluster. Nodes that disagree are never both ready.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use nix::sys::signal::Signal;
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::commands::run;
use posthorn_chaos::deployments::{ask, document, saying};
use posthorn_chaos::eventually;
use posthorn_proto::v1::block_clients_request::Clients;
use posthorn_proto::v1::deployment_service_client::DeploymentServiceClient;
use posthorn_proto::v1::{self, BlockClientsRequest, GetClusterRequest};

const GRANT: &str = "deployed_apis: { chat: { allow_anonymous: true } }\n";
const ONLY_COPY: &str = "may have the only copy of the latest deployments and bans";

#[tokio::test(flavor = "multi_thread")]
async fn the_newest_disk_survives_an_older_majority_and_a_new_generation_restores_it() {
    let mut cluster = Cluster::of(3).apis(GRANT).start().await;
    deploy(&cluster, "old").await;
    for node in [1, 2] {
        take_volume_snapshot(&cluster, node).await;
    }
    deploy(&cluster, "new").await;
    block_mallory(&cluster).await;
    let bans = cluster.await_value(0, "posthorn_bans_digest", |digest| digest != 0.0).await;
    for node in 0..3 {
        cluster.take(node).kill().await;
    }

    for node in [1, 2] {
        restore_volume_snapshot(&cluster, node);
    }
    cluster.bring_up([1, 2]).await;
    assert_eq!(ask(&cluster, 1, "/chat/prod").await, "old");
    assert_stops(&cluster, 0, ONLY_COPY).await;

    // The node remembers that, even without a leader.
    for node in [1, 2] {
        cluster.take(node).kill().await;
    }
    assert_stops(&cluster, 0, ONLY_COPY).await;

    for node in 0..3 {
        set_generation(&mut cluster, node, 1);
    }
    cluster.bring_up(0..3).await;
    let api = cluster.node(0).at("api").to_string();
    let restored = run(&api, "", &["apis", "restore", cluster.data_dir(0).to_str().unwrap()]).await;
    assert_eq!(restored.code, 0, "{restored:?}");
    for node in 0..3 {
        assert_eq!(ask(&cluster, node, "/chat/prod").await, "new");
        cluster.await_metric(node, "posthorn_bans_digest", bans).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_stops_if_a_longer_log_has_other_entries_with_the_same_terms_and_indexes() {
    let (mut cluster, applied) = lose_change_at_leader("", async |cluster| {
        deploy(cluster, "new").await;
    })
    .await;
    deploy(&cluster, "other").await;
    write_until(&cluster, "posthorn_raft_applied_index", applied).await;
    assert_stops(&cluster, 1, ONLY_COPY).await;

    // The operator gives the lost deployment up.
    fs::remove_dir_all(cluster.data_dir(1)).unwrap();
    cluster.bring_up([1]).await;
    assert_eq!(ask(&cluster, 1, "/chat/prod").await, "other");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_does_not_overwrite_a_ban_that_the_leader_has_lost() {
    let (cluster, applied) = lose_change_at_leader("  snapshot_entries: 10\n", block_mallory).await;
    write_until(&cluster, "posthorn_raft_log_first_index", applied).await;
    assert_stops(&cluster, 1, ONLY_COPY).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_does_not_overwrite_a_lost_deployment_even_after_the_leader_has_restarted() {
    let (mut cluster, applied) =
        lose_change_at_leader("  snapshot_entries: 10\n", async |cluster| {
            deploy(cluster, "new").await;
        })
        .await;
    for word in ["other", "another"] {
        deploy(&cluster, word).await;
    }
    write_until(&cluster, "posthorn_raft_log_first_index", applied).await;
    cluster.stop(0).await;
    cluster.bring_up([0]).await;
    assert_stops(&cluster, 1, ONLY_COPY).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_log_has_gone_backwards_stops_and_rejoins_with_an_empty_disk() {
    let mut cluster = Cluster::of(2).one_voter().apis(GRANT).start().await;
    take_volume_snapshot(&cluster, 1).await;
    let series = "posthorn_deployments_digest";
    let mut digest = cluster.await_value(0, series, |digest| digest != 0.0).await;
    for word in ["old", "new"] {
        deploy(&cluster, word).await;
        digest = cluster.await_value(0, series, |now| now != digest).await;
        cluster.await_metric(1, series, digest).await;
    }
    cluster.stop(1).await;
    restore_volume_snapshot(&cluster, 1);
    assert_stops(&cluster, 1, "the log has gone backwards").await;

    fs::remove_dir_all(cluster.data_dir(1)).unwrap();
    cluster.bring_up([1]).await;
    cluster.await_metric(1, series, digest).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn initial_voters_with_new_disks_join_the_cluster_that_has_outlived_them() {
    let mut cluster = Cluster::of(5).voters(3).prepare();
    for (node, zone) in ["a", "a", "a", "b", "c"].into_iter().enumerate() {
        cluster.set_launch(node, vec![("POSTHORN_NODE__ZONE".to_owned(), zone.to_owned())]);
    }
    cluster.bring_up(0..5).await;
    let has_spread_voters = |status: &v1::Cluster| {
        status.members.iter().all(|member| member.is_voter == [0, 3, 4].contains(&member.node_id))
    };
    for node in [3, 4] {
        cluster.await_status(node, "a voter in each zone", has_spread_voters).await;
    }

    // With any `peers`, the founder waits as long as it does on a real network.
    add_peer(&cluster, 0, 1);
    for node in 0..3 {
        cluster.take(node).kill().await;
        fs::remove_dir_all(cluster.data_dir(node)).unwrap();
    }
    cluster.bring_up(0..3).await;
    for node in 0..3 {
        assert_eq!(cluster_id(&cluster, node).await, cluster_id(&cluster, 3).await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_node_joins_the_cluster_of_the_initial_voters_although_a_peer_has_another() {
    let mut cluster = Cluster::of(3).one_voter().prepare();
    cluster.bring_up([0]).await;
    let address = cluster.node(0).at("fabric").to_string();
    let config = cluster.config(2).replace("- { id: 0,", "- { id: 2,");
    cluster.write_config(2, &config.replace(&address, "localhost:1"));
    cluster.bring_up([2]).await;
    assert_ne!(cluster_id(&cluster, 2).await, cluster_id(&cluster, 0).await);

    add_peer(&cluster, 1, 2);
    cluster.bring_up([1]).await;
    assert_eq!(cluster_id(&cluster, 1).await, cluster_id(&cluster, 0).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lowered_generation_serves_the_old_data_only_if_the_later_one_is_unused_or_moved_away() {
    let mut cluster = Cluster::of(2).one_voter().apis(GRANT).start().await;
    deploy(&cluster, "old").await;

    // One node has the higher number by mistake, and never joins a cluster with it.
    cluster.stop(1).await;
    set_generation(&mut cluster, 1, 1);
    cluster.spawn(1).await;
    cluster.take(1).kill().await;
    set_generation(&mut cluster, 1, 0);
    cluster.bring_up([1]).await;
    cluster.stop(1).await;

    cluster.stop(0).await;
    set_generation(&mut cluster, 0, 1);
    cluster.bring_up([0]).await;
    cluster.stop(0).await;
    set_generation(&mut cluster, 0, 0);
    assert_stops(&cluster, 0, "has the data of the later generation 1").await;

    // Release 0.8.0 writes no mark, and a cluster may have gone back deliberately with it.
    let mark = cluster.data_dir(0).join("generation-1/generation");
    fs::remove_file(&mark).unwrap();
    cluster.bring_up([0]).await;
    cluster.stop(0).await;
    fs::write(mark, "1").unwrap();

    fs::rename(cluster.data_dir(0).join("generation-1"), cluster.folder().join("moved")).unwrap();
    cluster.bring_up([0]).await;
    assert_eq!(ask(&cluster, 0, "/chat/prod").await, "old");
}

/// Returns a cluster whose only voter runs with a disk from before `change`, and in the same term
/// as then. The learner, which is stopped, has the change. Also returns an index after its log.
async fn lose_change_at_leader(keys: &str, change: impl AsyncFn(&Cluster)) -> (Cluster, f64) {
    let mut cluster = Cluster::of(2).one_voter().cluster_keys(keys).apis(GRANT).start().await;
    deploy(&cluster, "old").await;
    cluster.stop(1).await;
    take_volume_snapshot(&cluster, 0).await;
    cluster.take(0).kill().await;
    cluster.bring_up([0, 1]).await;
    change(&cluster).await;
    cluster.stop(1).await;
    let status = cluster.admin(0).await.get_cluster(GetClusterRequest {}).await.unwrap();
    let nodes = status.into_inner().cluster.unwrap().nodes;
    let last_index = nodes.iter().filter_map(|node| node.last_log_index).max().unwrap();
    cluster.take(0).kill().await;

    restore_volume_snapshot(&cluster, 0);
    cluster.bring_up([0]).await;
    (cluster, (last_index + 1) as f64)
}

/// Connects clients to node 0, which adds entries to the log, until a metric exceeds `index`.
async fn write_until(cluster: &Cluster, series: &str, index: f64) {
    eventually("a longer log", || async {
        ask(cluster, 0, "/chat/prod").await;
        cluster.metric(0, series).await.filter(|value| *value > index)
    })
    .await;
}

async fn assert_stops(cluster: &Cluster, node: usize, message: &str) {
    let (code, log) = cluster.start_expecting_exit(node).await;
    assert!(code == Some(6) && log.contains(message), "exit code {code:?}: {log}");
}

async fn take_volume_snapshot(cluster: &Cluster, node: usize) {
    cluster.node(node).pause().await;
    let mut copy = Command::new("cp");
    copy.arg("-a").arg(cluster.data_dir(node)).arg(snapshot_path(cluster, node));
    assert!(copy.status().unwrap().success());
    cluster.node(node).signal(Signal::SIGCONT);
}

fn restore_volume_snapshot(cluster: &Cluster, node: usize) {
    fs::remove_dir_all(cluster.data_dir(node)).unwrap();
    fs::rename(snapshot_path(cluster, node), cluster.data_dir(node)).unwrap();
}

fn snapshot_path(cluster: &Cluster, node: usize) -> PathBuf {
    cluster.folder().join(format!("volume-snapshot-{node}"))
}

async fn deploy(cluster: &Cluster, word: &str) {
    let mut service = DeploymentServiceClient::new(cluster.channel(0).await);
    service.deploy(document("chat", &saying(word))).await.unwrap();
}

async fn block_mallory(cluster: &Cluster) {
    let block = BlockClientsRequest {
        api_id: "chat".to_owned(),
        stage: "prod".to_owned(),
        clients: Some(Clients::UserId("mallory".to_owned())),
        ..BlockClientsRequest::default()
    };
    cluster.bans(0).await.block_clients(block).await.unwrap();
}

fn set_generation(cluster: &mut Cluster, node: usize, generation: u32) {
    let variable = ("POSTHORN_CLUSTER__GENERATION".to_owned(), generation.to_string());
    cluster.set_launch(node, vec![variable]);
}

/// Makes the running node `peer` the only entry in `cluster.peers` of `node`.
fn add_peer(cluster: &Cluster, node: usize, peer: usize) {
    let peers = format!("cluster:\n  peers: [\"{}\"]\n", cluster.node(peer).at("fabric"));
    cluster.write_config(node, &cluster.config(node).replacen("cluster:\n", &peers, 1));
}

async fn cluster_id(cluster: &Cluster, node: usize) -> String {
    let status = cluster.admin(node).await.get_cluster(GetClusterRequest {}).await.unwrap();
    status.into_inner().cluster.unwrap().cluster_id
}
