//! Nodes go from the last release to this one and back, under load.

use std::process::Command;

use posthorn_chaos::cluster::{Cluster, Options};
use posthorn_chaos::process::Launch;
use posthorn_chaos::releases::LAST;
use posthorn_chaos::upgrade::roll;

#[tokio::test(flavor = "multi_thread")]
async fn nodes_go_from_the_last_release_to_this_one_and_back_and_clients_lose_nothing() {
    roll::with_posts(LAST).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn event_streams_get_whole_histories_while_nodes_change_their_release() {
    roll::with_histories(LAST).await;
}

/// Both successors are of the other release than the leader, or one of each.
#[tokio::test(flavor = "multi_thread")]
async fn nodes_of_both_releases_elect_each_other_and_hand_over() {
    let (old, mut cluster) = (LAST.launch(), Cluster::prepare_steady(Options::default()));
    cluster.equip(0, old.clone());
    cluster.bring_up(0..3).await;
    let (mut is_old, launches) = ([true, false, false], [Launch::default(), old]);
    for round in 0..4 {
        let leader = cluster.leader().await;
        for (step, other) in [(1, true), (2, round < 2)] {
            let node = (leader + step) % 3;
            is_old[node] = is_old[leader] != other;
            cluster.stop(node).await;
            cluster.equip(node, launches[usize::from(is_old[node])].clone());
            cluster.bring_up([node]).await;
        }
        if round == 3 {
            cluster.take(leader).kill().await;
        } else {
            cluster.stop(leader).await;
            let log =
                std::fs::read_to_string(cluster.config_path(leader).with_extension("log")).unwrap();
            assert!(
                log.contains("handed leadership over") && !log.contains("no other node leads"),
                "{log}"
            );
        }
        cluster.client(cluster.leader().await).await;
        cluster.bring_up([leader]).await;
    }
}

#[test]
fn the_last_release_states_its_version() {
    let binary = LAST.launch().release.expect("a release has a binary");
    let output = Command::new(binary).arg("version").output().expect("the binary starts");
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(printed.contains(LAST.version), "{output:?}");
    assert!(printed.contains(&format!(" to {}", LAST.protocol)), "{output:?}");
}
