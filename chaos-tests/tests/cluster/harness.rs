//! Behaviour of the harness that other tests rely on.

use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::post;
use posthorn_chaos::process::{Process, spawn_dev};
use posthorn_proto::v1::{PostToConnectionRequest, WaitFor};
use tempfile::TempDir;
use tokio::process::Command;

#[tokio::test]
async fn a_client_answers_pings_behind_messages_that_the_test_has_not_read() {
    let cluster = Cluster::of(1).start().await;
    let mut client = cluster.client(0).await;
    let id = client.id().await;
    let texts = ["one", "two", "three"];
    for text in texts {
        let wait_for = WaitFor::Answered.into();
        let request = PostToConnectionRequest { wait_for, ..post(&id, text) };
        cluster.grpc(0).await.post_to_connection(request).await.unwrap();
    }
    client.stop_reading();
    cluster.post(0, &id, "later").await.unwrap();
    for text in texts.into_iter().chain(["later"]) {
        assert_eq!(client.text().await, text);
    }
}

#[tokio::test]
async fn a_client_that_has_stopped_reading_answers_no_ping() {
    let settings = "edge: { listen: '{ip}:0', ping_interval_s: 1, pong_timeout_s: 1 }";
    let cluster = Cluster::of(1).settings(settings).start().await;
    let mut client = cluster.client(0).await;
    client.stop_reading();
    cluster.await_metric(0, "posthorn_connections_closed_total{cause=\"unresponsive\"}", 1.0).await;
}

#[tokio::test]
#[should_panic(expected = "a broken invariant")]
async fn a_panic_in_the_log_of_a_node_fails_the_test() {
    let folder = TempDir::new().unwrap();
    Process::start_command(report_panic(), folder.path().join("log")).await.kill().await;
}

#[tokio::test]
#[should_panic(expected = "a broken invariant")]
async fn a_panic_in_the_output_of_dev_fails_the_test() {
    drop(spawn_dev(report_panic()).await);
}

/// No input makes a node panic, so a script stands in for it.
fn report_panic() -> Command {
    let report = "thread 'worker' panicked at broker/src/node.rs:1:1:\na broken invariant";
    let mut command = Command::new("sh");
    command.args(["-c", r#"echo "$0" >&2; echo listening; exec sleep 60"#, report]);
    command
}
