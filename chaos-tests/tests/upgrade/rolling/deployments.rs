//! Nodes of both releases serve, store and roll back each other's deployments.

use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::deployments::{Deployer, ask, granting, saying, stored};
use posthorn_chaos::process::Launch;
use posthorn_chaos::releases::LAST;

#[tokio::test(flavor = "multi_thread")]
async fn deployments_and_rollbacks_work_while_nodes_change_their_release() {
    let old = &LAST.launch();
    let new = &Launch::default();
    let mut cluster = granting(3, "chat: {}").steady().launch(old.clone()).start().await;
    let first = Deployer::at(&cluster, 0).await.deploy("chat", &saying("first")).await.deployment;
    let steps = [(0, new), (0, old), (2, new), (1, new), (0, new)];
    for (step, (node, release)) in steps.into_iter().enumerate() {
        cluster.stop(node).await;
        cluster.equip(node, release.clone());
        cluster.bring_up([node]).await;
        assert_all_reply(&cluster, "first").await;

        let word = format!("step {step}");
        Deployer::at(&cluster, node).await.deploy("chat", &saying(&word)).await;
        assert_all_reply(&cluster, &word).await;

        let other = Deployer::at(&cluster, (node + 2) % 3).await;
        other.send(stored("chat", first, "prod")).await.expect("the rollback succeeds");
        assert_all_reply(&cluster, "first").await;
    }
}

async fn assert_all_reply(cluster: &Cluster, word: &str) {
    for node in cluster.running() {
        assert_eq!(ask(cluster, node, "/chat/prod").await, word, "node {node}");
    }
}
