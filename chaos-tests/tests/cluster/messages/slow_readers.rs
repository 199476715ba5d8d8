//! A connection that the node closes while accepted messages wait for its client.

use std::time::Duration;

use axum::Router;
use axum::routing::post;
use nix::sys::signal::Signal;
use posthorn_chaos::backend::{backend_api, id_in};
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::management::ManagementClient;
use posthorn_chaos::raw::{self, next_frame};
use posthorn_chaos::server::ServerTask;
use posthorn_chaos::within;
use posthorn_proto::v1::FailureReason;
use serde_json::Value;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::mpsc;

use super::{Backend, say};

const TEXT: u8 = 0x81;
const CLOSE: u8 = 0x88;
const PONG: u8 = 0x8a;
const DISCARDED: &str = "posthorn_messages_discarded_total";
/// A message of this size is written by itself.
const MESSAGE_BYTES: usize = 32_000;

/// Connects a client, and posts until its queue is full. Returns its socket, its ID and the number
/// of accepted posts.
async fn client_with_backlog(cluster: &Cluster, backend: &mut Backend) -> (TcpStream, String, u32) {
    // A fixed size keeps the client's kernel from taking the whole backlog.
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(64 * 1024).unwrap();
    let mut socket = socket.connect(cluster.node(0).at("edge")).await.unwrap();
    assert_eq!(raw::ask(&mut socket, raw::HANDSHAKE.as_bytes()).await.0, 101);
    socket.write_all(&raw::frame(TEXT, say("").as_bytes())).await.unwrap();
    let call = backend.call().await;
    let id = id_in(&call.event);
    call.answer("reply");
    assert_eq!(next_frame(&mut socket).await, Some((TEXT, "reply".into())));

    let mut accepted = 0;
    while cluster.post(0, &id, &"x".repeat(MESSAGE_BYTES)).await.is_ok() {
        accepted += 1;
    }
    (socket, id, accepted)
}

/// The series that counts the ends with an outcome.
fn ends(outcome: &str) -> String {
    format!(
        r#"posthorn_api_outcomes_total{{api="dev",stage="dev",kind="end",outcome="{outcome}"}}"#
    )
}

async fn delete(cluster: &Cluster, id: &str) {
    let api = ManagementClient::new(cluster.node(0).at("api"));
    assert_eq!(api.delete(&format!("/dev/@connections/{id}")).await.status, 204);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_would_miss_an_error_frame_is_closed() {
    let mut backend = Backend::start().await;
    let cluster = backend.cluster("", ", outbox_messages_max: 4").await;
    let (mut socket, id, _) = client_with_backlog(&cluster, &mut backend).await;

    // The kernel may still take some messages, so fill the queue before each unrouted message.
    let closed = r#"posthorn_connections_closed_total{cause="too_slow"}"#;
    for _ in 0..20 {
        while cluster.post(0, &id, &"x".repeat(MESSAGE_BYTES)).await.is_ok() {}
        socket.write_all(&raw::frame(TEXT, b"no route")).await.unwrap();
    }
    let code = within("a Close frame", async {
        loop {
            if let (CLOSE, payload) = next_frame(&mut socket).await.unwrap() {
                return u16::from_be_bytes([payload[0], payload[1]]);
            }
        }
    });
    assert_eq!(code.await, 1013);
    drop(socket);
    cluster.await_metric(0, closed, 1.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_close_waits_for_a_client_that_reads_slowly() {
    for code in [1012_u16, 1000] {
        let mut backend = Backend::start().await;
        let cluster = backend.cluster("", ", close_timeout_ms: 1000").await;
        let (mut socket, id, accepted) = client_with_backlog(&cluster, &mut backend).await;
        match code {
            1012 => cluster.node(0).signal(Signal::SIGTERM),
            _ => delete(&cluster, &id).await,
        }

        // The download takes five times the timeout.
        for number in 0..accepted {
            let first = next_frame(&mut socket).await.map(|(first, _)| first);
            assert_eq!(first, Some(TEXT), "message {number} of {accepted}");
            // If the node has closed its socket, this makes its kernel discard the rest.
            if number % 4 == 0 {
                socket.write_all(&raw::frame(PONG, b"")).await.ok();
            }
            tokio::time::sleep(Duration::from_secs(5) / accepted).await;
        }
        let (first, payload) = next_frame(&mut socket).await.unwrap();
        assert_eq!((first, &payload[..2]), (CLOSE, &code.to_be_bytes()[..]));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_close_counts_the_messages_that_a_stalled_client_misses() {
    let mut backend = Backend::start().await;
    let cluster = backend.cluster("", ", close_timeout_ms: 50").await;
    let (mut socket, id, accepted) = client_with_backlog(&cluster, &mut backend).await;
    delete(&cluster, &id).await;
    let discarded = cluster.await_value(0, DISCARDED, |count| count > 0.0).await;
    let is_listed = async || {
        let failures = cluster.failures(0).await;
        failures.iter().any(|(reason, _)| *reason == FailureReason::Discarded).then_some(())
    };
    posthorn_chaos::eventually("the failure", is_listed).await;

    // The sent messages include the reply, and the one that was being written.
    let sent = cluster.metric(0, "posthorn_messages_sent_total").await.unwrap();
    assert_eq!(discarded, f64::from(accepted) - (sent - 2.0));
    cluster.await_metric(0, &ends("failed"), 1.0).await;
    assert_eq!(cluster.metric(0, &ends("served")).await, Some(0.0));

    while let Some((first, _)) = next_frame(&mut socket).await {
        assert_eq!(first, TEXT, "a Close frame would claim that the client has all messages");
    }
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn the_kernel_keeps_nothing_for_a_client_that_the_node_has_given_up() {
    let mut backend = Backend::start().await;
    let cluster = backend.cluster("", ", close_timeout_ms: 50").await;
    let (socket, id, _) = client_with_backlog(&cluster, &mut backend).await;
    delete(&cluster, &id).await;
    let error = posthorn_chaos::eventually("a reset", || async { socket.take_error().unwrap() });
    assert_eq!(error.await.kind(), std::io::ErrorKind::ConnectionReset);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_logs_the_totals_of_its_lost_messages() {
    let mut backend = Backend::start().await;
    let mut cluster = backend.cluster("", ", close_timeout_ms: 500, finish_timeout_s: 1").await;
    let (mut socket, _, accepted) = client_with_backlog(&cluster, &mut backend).await;
    // The backend never responds to the first message, so the others wait.
    for _ in 0..15 {
        socket.write_all(&raw::frame(TEXT, say("").as_bytes())).await.unwrap();
    }
    let _call = backend.call().await;

    cluster.stop(0).await;
    let log = std::fs::read_to_string(cluster.config_path(0).with_extension("log")).unwrap();
    let number = |text: &str, key: &str| -> u32 {
        let line = log.lines().find(|line| line.contains(text)).expect(&log);
        line.split(' ').find_map(|word| word.strip_prefix(key)).expect(line).parse().unwrap()
    };
    let discarded = number("the shutdown has lost messages", "discarded=");
    assert!((1..=accepted).contains(&discarded), "{discarded} of {accepted}");
    assert_eq!(discarded, number("discarded accepted messages", "count="));
    // The log has a line for only ten of these.
    assert_eq!(number("the shutdown has lost messages", "dropped="), 14, "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_leaves_its_messages_behind_is_counted_but_not_listed() {
    let mut backend = Backend::start().await;
    let cluster = backend.cluster("", "").await;
    let (socket, ..) = client_with_backlog(&cluster, &mut backend).await;
    drop(socket);
    cluster.await_value(0, DISCARDED, |count| count > 0.0).await;
    cluster.await_metric(0, &ends("client"), 1.0).await;
    let failures = cluster.failures(0).await;
    assert!(failures.iter().all(|(reason, _)| *reason != FailureReason::Discarded), "{failures:?}");
}

/// The overflow also makes the client's join fail. In some handshakes, the node notices that first.
#[tokio::test(flavor = "multi_thread")]
async fn a_queue_that_overflows_during_the_handshake_is_the_cause_of_the_disconnect() {
    let (sender, mut events) = mpsc::unbounded_channel();
    let accept = post(async move |body: String| {
        // The test may have ended.
        let _ = sender.send(serde_json::from_str::<Value>(&body).unwrap());
        [("posthorn-user-id", "ann"), ("posthorn-groups", "room")]
    });
    let backend = ServerTask::router(Router::new().route("/", accept)).await;
    let stage = "dev: { history: [{ groups: room }] }";
    let apis = backend_api(&backend.url()).replace("dev: {}", stage);
    let edge = "edge: { listen: '{ip}:0', outbox_messages_max: 1, slow_clients: close }\n";
    let cluster = Cluster::of(1).apis(apis).settings(edge).start().await;

    let flood = async || {
        let api = ManagementClient::new(cluster.node(0).at("api"));
        loop {
            api.post("/dev/@users/ann", b"news").await;
        }
    };
    let handshakes = async {
        let mut rejected = 0;
        for attempt in 0.. {
            if attempt >= 100 && rejected > 0 {
                break;
            }
            assert!(attempt < 2000, "no queue has overflowed during a handshake");
            let mut socket = TcpStream::connect(cluster.node(0).at("edge")).await.unwrap();
            let (status, _) = raw::ask(&mut socket, raw::HANDSHAKE.as_bytes()).await;
            drop(socket);
            let connect = within("$connect", events.recv()).await.unwrap();
            let disconnect = within("$disconnect", events.recv()).await.unwrap();
            assert_eq!(id_in(&disconnect), id_in(&connect));
            if status != 101 {
                let reason = &disconnect["requestContext"]["disconnectReason"];
                assert_eq!((status, reason.as_str()), (503, Some("Client reads too slowly")));
                rejected += 1;
            }
        }
    };
    tokio::select! {
        () = handshakes => (),
        _ = futures_util::future::join_all((0..3).map(|_| flood())) => unreachable!(),
    }
}
