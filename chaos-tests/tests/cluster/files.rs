//! The limit of open files: each kind of connection has its share, and none uses the reserve for the disk.

use std::process::Command;

use posthorn_chaos::backend::echo_api_with;
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::eventually;
use posthorn_chaos::process::{Launch, Process};
use tokio::net::{TcpListener, TcpStream};

const FILES_MAX: u32 = 256;
const SNAPSHOT_INDEX: &str = "posthorn_raft_snapshot_index";

#[tokio::test(flavor = "multi_thread")]
async fn connections_cannot_use_up_the_files_that_snapshots_need() {
    // A backend that accepts every call and never replies.
    let backend = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let uri = format!("http://{}/", backend.local_addr().unwrap());
    let apis = echo_api_with("slow", &uri);
    let cluster = Cluster::of(1).apis(apis).launch(launch(Some(FILES_MAX))).start().await;
    let node = cluster.node(0);

    // Open more connections of each kind than there are files.
    let mut idle = Vec::new();
    for listener in ["api", "admin"] {
        for _ in 0..FILES_MAX {
            idle.push(TcpStream::connect(node.at(listener)).await.unwrap());
        }
    }
    let mut waiting = Vec::new();
    for _ in 0..FILES_MAX / 4 {
        let mut client = cluster.client(0).await;
        client.send(r#"{"action":"slow"}"#).await;
        waiting.push(client);
    }
    let mut clients = Vec::new();
    while let Ok(client) = cluster.try_client(0).await {
        clients.push(client);
    }
    assert!(clients.len() < FILES_MAX as usize);

    let before = eventually("metrics", || cluster.metric(0, SNAPSHOT_INDEX)).await;
    eventually("another snapshot", || {
        assert!(node.files() < FILES_MAX as usize, "{}", node.files());
        drop(clients.pop());
        async { (cluster.metric(0, SNAPSHOT_INDEX).await? > before).then_some(()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_waits_for_a_free_file_and_the_node_keeps_running() {
    let cluster = Cluster::of(1).launch(launch(None)).start().await;
    let mut clients = Vec::new();
    for _ in 0..100 {
        clients.push(cluster.client(0).await);
    }
    let node = cluster.node(0);
    allow_files(node, "3:");
    eventually("an attempt at a snapshot", || {
        drop(clients.pop());
        async { node.log().contains("cannot write a snapshot").then_some(()) }
    })
    .await;
    allow_files(node, "20000:");
    cluster.await_log(0, "can write a snapshot again").await;
    let mut client = cluster.client(0).await;
    assert_eq!(client.id().await.len(), 22);
}

/// Frequent snapshots, so that a few clients cause one.
fn launch(files_max: Option<u32>) -> Launch {
    let setting = ("POSTHORN_CLUSTER__SNAPSHOT_ENTRIES".to_owned(), "10".to_owned());
    Launch { environment: vec![setting], files_max, ..Launch::default() }
}

/// Changes the soft limit of a running node. Open files stay open.
fn allow_files(node: &Process, limit: &str) {
    let (pid, limit) = (format!("--pid={}", node.pid()), format!("--nofile={limit}"));
    assert!(Command::new("prlimit").args([pid, limit]).status().unwrap().success());
}
