//! Nodes of this and the next release in one cluster: all messages work both ways, nodes can be
//! upgraded one at a time, and incompatible releases report a clear error.

use nix::sys::signal::Signal;
use posthorn_chaos::client::Client;
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::process::Launch;
use posthorn_chaos::{commands, eventually};
use tonic::Code;

const EXIT_STORE: Option<i32> = Some(6);
const EXIT_INCOMPATIBLE: Option<i32> = Some(8);

const THIS: &str = "1..1";
const NEXT: &str = "1..2";
/// A release that no longer supports version 1.
const LATER: &str = "2..2";

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_can_be_downgraded_until_all_nodes_are_upgraded() {
    let mut cluster = Cluster::of(3).prepare();
    for node in 0..3 {
        cluster.set_launch(node, speaking(if node == 2 { NEXT } else { THIS }));
    }
    cluster.bring_up(0..3).await;
    assert_whole(&cluster).await;
    assert_eq!(version_of(&cluster, 2).await, 1.0, "two members do not support the next version");

    // If there is no common version, both nodes log one line with both ranges. Only the new node exits.
    let refused = "no common protocol version: node ";
    terminate(&mut cluster, 2).await;
    cluster.set_launch(2, speaking(LATER));
    let (code, error) = cluster.start_expecting_exit(2).await;
    assert_eq!(code, EXIT_INCOMPATIBLE, "{error}");
    let last = error.lines().last().unwrap();
    let reason = "posthorn: this release does not work with the cluster: ";
    assert!(last.starts_with(&format!("{reason}{refused}")), "{last}");
    assert!(last.contains("supports 1 to 1") && last.contains("supports 2 to 2"), "{last}");
    eventually("the rejection to be counted", || async {
        let series = r#"posthorn_peers_refused_total{cause="version"}"#;
        let counts = (cluster.metric(0, series).await?, cluster.metric(1, series).await?);
        (counts.0 + counts.1 > 0.0).then_some(())
    })
    .await;
    let is_logged = |node| cluster.node(node).log().contains(refused);
    eventually("a line in a log", || async { [0, 1].into_iter().any(is_logged).then_some(()) })
        .await;

    // Upgrade, downgrade and upgrade one node, while the others stay at this release.
    for versions in [THIS, NEXT] {
        cluster.set_launch(2, speaking(versions));
        cluster.bring_up([2]).await;
        assert_whole(&cluster).await;
        if versions == THIS {
            terminate(&mut cluster, 2).await;
        }
    }
    for node in [0, 1] {
        terminate(&mut cluster, node).await;
        cluster.set_launch(node, speaking(NEXT));
        cluster.bring_up([node]).await;
        assert_whole(&cluster).await;
    }

    // All nodes are upgraded. The cluster uses the next version, and downgrades are no longer possible.
    for node in 0..3 {
        cluster.await_metric(node, "posthorn_protocol_version", 2.0).await;
    }
    terminate(&mut cluster, 1).await;
    cluster.set_launch(1, speaking(THIS));
    let (code, error) = cluster.start_expecting_exit(1).await;
    assert_eq!(code, EXIT_STORE, "{error}");
    let last = error.lines().last().unwrap();
    let expected = "requires protocol version 2, but this release supports only versions up to 1: \
                    start a later release";
    assert!(last.contains(expected), "{last}");
    // A downgrade fails with an empty disk, too.
    let data = cluster.folder().join("data-1");
    let kept = cluster.folder().join("kept");
    std::fs::rename(&data, &kept).unwrap();
    cluster.set_launch(1, speaking(THIS));
    let (code, error) = cluster.start_expecting_exit(1).await;
    assert_eq!(code, EXIT_INCOMPATIBLE, "{error}");
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&kept, &data).unwrap();
    // A later release may drop version 1.
    cluster.set_launch(1, speaking(LATER));
    cluster.bring_up([1]).await;
    assert_whole(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_node_holds_the_version_also_while_it_is_down_but_cannot_lower_it() {
    // The lowest value counts, from the first start on. Node 0 forms the cluster, and has none.
    let mut cluster = Cluster::of(3).steady().prepare();
    cluster.set_launch(1, holding("6"));
    cluster.set_launch(2, holding("5"));
    cluster.bring_up(0..3).await;
    assert_version_stays(&cluster, 5.0).await;

    terminate(&mut cluster, 2).await;
    assert_version_stays(&cluster, 5.0).await;
    cluster.set_launch(2, Launch::default());
    cluster.bring_up([2]).await;
    assert_version_stays(&cluster, 6.0).await;
    let status = status_text(&cluster).await;
    let expected = "protocol version 6: the way back is open to 0.7.0, and no further\n  it closes \
                    when you raise or remove `cluster.protocol_version_max` at node 1, or when \
                    only nodes 0, 2 would remain in the cluster\n";
    assert!(status.contains(expected), "{status}");

    // A node with a lower value still joins, with its own disk and with a new one.
    cluster.set_launch(2, holding("5"));
    for has_new_disk in [false, true] {
        terminate(&mut cluster, 2).await;
        if has_new_disk {
            std::fs::remove_dir_all(cluster.data_dir(2)).unwrap();
        }
        cluster.bring_up([2]).await;
        cluster.await_metric(2, "posthorn_protocol_version", 6.0).await;
    }
    cluster.await_log(2, "cannot lower the cluster's version").await;
    let status = status_text(&cluster).await;
    assert!(status.contains("is lower at node 2, but the version is never lowered"), "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_value_that_would_hold_nothing_is_rejected() {
    let mut cluster = Cluster::of(1).prepare();
    for value in ["0", "70", "0.7.0", ""] {
        cluster.set_launch(0, holding(value));
        let (code, error) = cluster.start_expecting_exit(0).await;
        assert_eq!(code, Some(2), "{value}: {error}");
        assert!(error.contains("cluster.protocol_version_max: "), "{value}: {error}");
    }
}

/// Checks that the running nodes reach a version, and keep it while the leader has time to raise it.
async fn assert_version_stays(cluster: &Cluster, version: f64) {
    for node in cluster.running() {
        cluster.await_metric(node, "posthorn_protocol_version", version).await;
    }
    cluster.await_renewals(3).await;
    assert_eq!(version_of(cluster, cluster.leader().await).await, version);
}

async fn status_text(cluster: &Cluster) -> String {
    commands::output_of(&cluster.node(0).at("api").to_string(), "cluster status").await
}

fn holding(version: &str) -> Launch {
    vec![("POSTHORN_CLUSTER__PROTOCOL_VERSION_MAX".to_owned(), version.to_owned())].into()
}

/// Checks that clients of each node receive posts through all nodes, and get replies to their messages.
async fn assert_whole(cluster: &Cluster) {
    let mut clients: Vec<Client> = Vec::new();
    for node in 0..cluster.len() {
        clients.push(cluster.client(node).await);
    }
    for client in &mut clients {
        let id = client.id().await;
        for through in 0..cluster.len() {
            let text = format!("through {through}");
            // After a failure, a node waits before it connects to the peer again.
            eventually("the post to reach its owner", || async {
                match cluster.post(through, &id, &text).await {
                    Err(status) if status.code() == Code::Unavailable => None,
                    outcome => {
                        outcome.unwrap();
                        Some(())
                    }
                }
            })
            .await;
            assert_eq!(client.text().await, text);
        }
    }
}

async fn version_of(cluster: &Cluster, node: usize) -> f64 {
    eventually("a version", || cluster.metric(node, "posthorn_protocol_version")).await
}

async fn terminate(cluster: &mut Cluster, node: usize) {
    let node = cluster.take(node);
    node.signal(Signal::SIGTERM);
    assert_eq!(node.wait().await.code(), Some(0));
}

fn speaking(versions: &str) -> Launch {
    let arguments = vec!["--protocol-versions".to_owned(), versions.to_owned()];
    Launch { arguments, ..Launch::default() }
}
