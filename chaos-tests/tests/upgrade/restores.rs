//! Restores between this release and release 0.8.0.

use std::fs;
use std::path::Path;

use posthorn_auth::hash::Sha256;
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::commands::CommandOutput;
use posthorn_chaos::deployments::{Deployer, ask, granting, saying};
use posthorn_chaos::process::binary;
use posthorn_chaos::releases::V0_8;
use posthorn_chaos::within;
use tokio::process::Command;

const OPERATOR: &str = "restorer";

#[tokio::test(flavor = "multi_thread")]
async fn the_old_release_reads_a_restored_history_but_is_never_given_one_to_serve() {
    let old = V0_8.launch();
    let old_binary = old.release.clone().unwrap();
    let hash = Sha256::digest(OPERATOR.as_bytes());
    let operator = format!(
        "  {OPERATOR}: {{ permissions: ['*/*/deploy', '*/*/admin'], token_sha256: ['{hash}'] }}\n"
    );
    let mut cluster = granting(2, "chat: {}").settings(operator).one_voter().prepare();
    cluster.bring_up([0]).await;
    let deployer = Deployer::at(&cluster, 0).await;
    for word in ["one", "two"] {
        deployer.deploy("chat", &saying(word)).await;
    }
    let new = binary();
    run(&new, &cluster, 0, "bans block --api-id chat --stage prod --user eve").await;
    run(&new, &cluster, 0, "apis export --output all.json").await;
    let bans = run(&new, &cluster, 0, "bans list --json").await.stdout;

    // A node of the old release replays the log of a complete restore.
    cluster.take(0).kill().await;
    fs::remove_dir_all(cluster.data_dir(0)).unwrap();
    cluster.bring_up([0]).await;
    run(&new, &cluster, 0, "apis restore all.json").await;
    cluster.set_launch(1, old);
    cluster.bring_up([1]).await;
    let (at_new, at_old) = (Deployer::at(&cluster, 0).await, Deployer::at(&cluster, 1).await);
    assert_eq!(at_old.api("chat").await, at_new.api("chat").await);
    assert_eq!(run(&new, &cluster, 1, "bans list --json").await.stdout, bans);
    run(&old_binary, &cluster, 1, "rollback chat/prod").await;
    assert_eq!(ask(&cluster, 1, "/chat/prod").await, "one");

    // With such a node, each combination of command and node restores only the current deployment.
    for (program, node, warning) in [
        (&new, 0, "is restored without its earlier deployments"),
        (&new, 1, "the node has an earlier release"),
        (&old_binary, 1, ""),
    ] {
        at_new.remove("chat", "prod").await.unwrap();
        let restored = run(program, &cluster, node, "apis restore all.json").await;
        assert!(restored.stderr.contains(warning), "{restored:?}");
        assert_eq!(ask(&cluster, 1, "/chat/prod").await, "two");
        assert_eq!(at_old.api("chat").await.deployments.len(), 1);
    }
}

/// Runs a command in the cluster's folder. It must succeed.
async fn run(program: &Path, cluster: &Cluster, node: usize, words: &str) -> CommandOutput {
    let mut command = Command::new(program);
    command.args(words.split(' ')).current_dir(cluster.folder()).env("POSTHORN_TOKEN", OPERATOR);
    command.arg("--api").arg(cluster.node(node).at("api").to_string());
    let ended: CommandOutput = within(words, command.kill_on_drop(true).output())
        .await
        .expect("the command starts")
        .into();
    assert_eq!(ended.code, 0, "{words}: {ended:?}");
    ended
}
