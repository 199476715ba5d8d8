//! Nodes of both releases serve, store and roll back each other's deployments.

use std::fs;

use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::deployments::{Deployer, ask, document, granting, saying, stored};
use posthorn_chaos::process::Launch;
use posthorn_chaos::releases::LAST;
use posthorn_proto::v1::DeployRequest;
use serde_json::json;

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

#[tokio::test(flavor = "multi_thread")]
async fn a_file_keeps_hiding_a_deployment_after_an_upgrade_and_no_other_file_begins_to() {
    let builder = granting(2, "'*': {}").one_voter().settings("api_files: [teams]\n");
    let mut cluster = builder.launch(LAST.launch()).prepare();
    let teams = cluster.folder().join("teams");
    let add_file = |id: &str| {
        let file = json!({ "apis": { id: saying("file") } });
        fs::write(teams.join(format!("{id}.yaml")), file.to_string()).unwrap();
    };
    fs::create_dir(&teams).unwrap();
    add_file("shop");
    cluster.bring_up(0..2).await;
    let deployer = Deployer::at(&cluster, 0).await;
    deployer.deploy("chat", &saying("deployed")).await;
    let hidden = DeployRequest { behind_file: true, ..document("shop", &saying("deployed")) };
    deployer.send(hidden).await.unwrap();

    // The first round upgrades the nodes. In each round, node 1 loses its disk.
    for round in 0..2 {
        for node in 0..2 {
            cluster.stop(node).await;
            if node == 1 {
                fs::remove_dir_all(cluster.data_dir(node)).unwrap();
            }
            if round == 1 && node == 0 {
                add_file("chat");
            }
            cluster.equip(node, Launch::default());
            cluster.bring_up([node]).await;
            assert_all_reply(&cluster, "deployed").await;
            assert_eq!(ask(&cluster, node, "/shop/prod").await, "file", "node {node}");
        }
    }
    for node in 0..2 {
        cluster.await_metric(node, r#"posthorn_deployment_problems{kind="conflict"}"#, 1.0).await;
    }
    assert_all_reply(&cluster, "deployed").await;
}

async fn assert_all_reply(cluster: &Cluster, word: &str) {
    for node in cluster.running() {
        assert_eq!(ask(cluster, node, "/chat/prod").await, word, "node {node}");
    }
}
