//! A drain leaves no call without a definite outcome, and takes no longer than its calls need.

use std::time::Duration;

use nix::sys::signal::Signal;
use posthorn_chaos::audiences::audience;
use posthorn_chaos::backend::Backend;
use posthorn_chaos::client::Client;
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::hub_client::HubClient;
use posthorn_chaos::{authorized, eventually, post, reliable, within};
use posthorn_proto::v1::publish_request::Payload;
use posthorn_proto::v1::{PostToConnectionRequest, PublishRequest, WaitFor};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::time::sleep;
use tonic::Request;

const PHASE: &str = "posthorn_drain_phase";
const SENT: &str = "posthorn_messages_sent_total";

#[tokio::test(flavor = "multi_thread")]
async fn calls_that_wait_for_a_client_outlast_the_drain_of_the_called_node() {
    let mut cluster = Cluster::of(2).one_voter().start().await;
    let (mut client, id) = paused_client(&cluster, 0).await;
    let (mut grpc, mut groups) = (cluster.grpc(1).await, cluster.groups(1).await);

    let draining = async {
        cluster.await_metric(0, SENT, 3.0).await;
        cluster.node(1).signal(Signal::SIGTERM);
        cluster.await_metric(1, PHASE, 4.0).await;
        // This outlasts the time that a caller without calls has for its close.
        sleep(Duration::from_secs(6)).await;
        read_and_answer(&mut client, 2).await;
    };
    let (posted, published, ()) = tokio::join!(
        grpc.post_to_connection(waiting_post(&id)),
        groups.publish(patient(waiting_publish())),
        draining
    );
    posted.unwrap();
    let reached = published.unwrap().into_inner().reached.unwrap();
    assert_eq!((reached.accepted, reached.unknown_nodes), (1, 0));
    assert_eq!(cluster.take(1).wait().await.code(), Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_publish_waits_for_a_member_that_a_drain_moves() {
    let backend = Backend::start(reliable::echo).await;
    let cluster = reliable::start(&backend, ", close_timeout_ms: 30000").await;
    let mut member = HubClient::connect(&cluster, 0).await;
    // The member misses the drain's Close frame for now, so its connection cannot move yet.
    member.client.stop_reading();
    cluster.node(0).signal(Signal::SIGTERM);
    cluster.await_metric(0, PHASE, 2.0).await;
    sleep(Duration::from_millis(1500)).await;

    let mut groups = cluster.groups(1).await;
    let mut request = authorized(reliable::TOKEN, waiting_publish());
    request.set_timeout(Duration::from_secs(60));
    let published = tokio::spawn(async move { groups.publish(request).await });
    sleep(Duration::from_millis(500)).await;
    assert!(!published.is_finished(), "{:?}", published.await);

    assert_eq!(member.client.closed().await.0, 1012);
    member.client.close().await;
    // The node must stay until it can respond to the publisher.
    cluster.await_metric(0, PHASE, 3.0).await;
    sleep(Duration::from_millis(500)).await;
    assert!(!cluster.node(0).log().contains("deregistered from the cluster"));

    let socket = eventually("the member to resume", || async {
        member.try_reconnect(&cluster, 2).await.ok()
    });
    member.client = socket.await;
    assert_eq!(member.data().await, "hello");
    let reached = published.await.unwrap().unwrap().into_inner().reached.unwrap();
    assert_eq!((reached.accepted, reached.rejected, reached.unknown_nodes), (1, 0, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_post_that_waits_for_a_client_outlasts_the_close_timeout_of_a_drain() {
    let edge = "edge: { listen: '{ip}:0', close_timeout_ms: 200 }\n";
    let cluster = Cluster::of(1).settings(edge).start().await;
    let (mut client, id) = paused_client(&cluster, 0).await;
    let mut grpc = cluster.grpc(0).await;

    let draining = async {
        cluster.await_metric(0, SENT, 2.0).await;
        cluster.node(0).signal(Signal::SIGTERM);
        sleep(Duration::from_secs(2)).await;
        assert_eq!(client.text().await, "hello");
        assert_eq!(client.closed().await.0, 1012);
    };
    let (posted, ()) = tokio::join!(grpc.post_to_connection(waiting_post(&id)), draining);
    posted.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_has_left_waits_for_a_peer_that_stalls() {
    let timeouts = "  lease_ms: 20000\n  node_timeout_ms: 30000\n";
    let mut cluster = Cluster::of(3).one_voter().cluster_keys(timeouts).start().await;
    let mut client = cluster.client(1).await;
    let id = client.id().await;
    cluster.post(2, &id, "hello").await.unwrap();
    drop(client);

    // Node 2 may send further posts until it learns that their owner has left.
    cluster.node(2).pause().await;
    cluster.node(1).signal(Signal::SIGTERM);
    cluster.await_log(1, "deregistered from the cluster").await;
    sleep(Duration::from_millis(1500)).await;
    let log = cluster.node(1).log();
    cluster.node(2).signal(Signal::SIGCONT);
    assert!(!log.contains("some nodes may not know yet"), "{log}");
    assert_eq!(cluster.take(1).wait().await.code(), Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_does_not_wait_for_a_silent_caller_without_calls() {
    let mut cluster = Cluster::of(1).start().await;
    let mut caller = TcpStream::connect(cluster.node(0).at("api")).await.unwrap();
    let empty_settings = b"\0\0\0\x04\0\0\0\0\0";
    caller.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
    caller.write_all(empty_settings).await.unwrap();
    within("the node's settings", caller.readable()).await.unwrap();

    cluster.node(0).signal(Signal::SIGTERM);
    // Keep the caller alive for the node, which would otherwise give it up after a while.
    let has_left = eventually("the node to leave", || async {
        // The node may have closed the socket.
        let _ = caller.try_write(empty_settings);
        cluster.node(0).log().contains("deregistered from the cluster").then_some(())
    });
    tokio::time::timeout(Duration::from_secs(25), has_left).await.unwrap();
    assert_eq!(cluster.take(0).wait().await.code(), Some(0));
}

/// Connects a client that reads only when the test does. Returns it with its ID.
async fn paused_client(cluster: &Cluster, node: usize) -> (Client, String) {
    let mut client = cluster.client(node).await;
    let id = client.id().await;
    client.stop_reading();
    (client, id)
}

/// Reads messages, and then exchanges one more, so that the Pings behind them get their Pongs.
async fn read_and_answer(client: &mut Client, count: usize) {
    for _ in 0..count {
        assert_eq!(client.text().await, "hello");
    }
    client.id().await;
}

fn waiting_publish() -> PublishRequest {
    PublishRequest {
        audience: Some(audience(None)),
        payload: Some(Payload::Text("hello".to_owned())),
        wait_for: WaitFor::Answered.into(),
        ..PublishRequest::default()
    }
}

fn waiting_post(id: &str) -> Request<PostToConnectionRequest> {
    patient(PostToConnectionRequest { wait_for: WaitFor::Answered.into(), ..post(id, "hello") })
}

fn patient<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(Duration::from_secs(60));
    request
}
