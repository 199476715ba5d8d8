//! Errors of the `@connections` API and of gRPC when nodes fail. If an SDK then retries, the message arrives once.

use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use posthorn_auth::hash::Sha256;
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::management::{ManagementClient, ManagementResponse};
use posthorn_chaos::{authorized, eventually};
use posthorn_proto::v1::connection_service_client::ConnectionServiceClient;
use posthorn_proto::v1::post_to_connection_request::Payload;
use posthorn_proto::v1::{FailureReason, GetConnectionRequest, PostToConnectionRequest, WaitFor};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tonic::transport::Channel;
use tonic::{Code, Request};
use tonic_types::StatusExt as _;
use tungstenite::Message;

/// The longest time that a node waits for another.
const DEADLINE: Duration = Duration::from_secs(60);
const UNKNOWN: &str = "AAAAAAAAAAAAAAAAAAAAAA";

async fn post(
    api: &ManagementClient,
    id: &str,
    invocation: &str,
    body: &[u8],
) -> ManagementResponse {
    let headers = [("amz-sdk-invocation-id", invocation), ("amz-sdk-request", "attempt=1")];
    api.call("POST", &format!("/dev/@connections/{id}"), &headers, body).await
}

/// Retries like an SDK, until the post is accepted.
async fn repeat(api: &ManagementClient, id: &str, invocation: &str, body: &[u8]) {
    eventually("the owner to accept the post", || async {
        let reply = post(api, id, invocation, body).await;
        assert!(matches!(reply.status, 200 | 503 | 504), "{reply:?}");
        (reply.status == 200).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_header_idempotency_key_wins_over_the_invocation_id() {
    let cluster = Cluster::of(3).steady().start().await;
    let mut client = cluster.client(0).await;
    let path = format!("/dev/@connections/{}", client.id().await);
    let long = "k".repeat(129);
    for (node, key, invocation, body, status) in [
        (0, "a", "", "once", 200),
        (1, "a", "1", "once", 200),
        (1, "a", "2", "other", 409),
        (0, &*long, "", "other", 400),
        (0, "b", "1", "end", 200),
    ] {
        let headers = [("idempotency-key", key), ("amz-sdk-invocation-id", invocation)];
        let api = ManagementClient::new(cluster.node(node).at("api"));
        let reply = api.call("POST", &path, &headers, body.as_bytes()).await;
        assert_eq!(reply.status, status, "{reply:?}");
    }
    assert_eq!([client.text().await, client.text().await], ["once", "end"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn both_names_of_the_invocation_id_are_keys() {
    let cluster = Cluster::of(1).start().await;
    let mut client = cluster.client(0).await;
    let path = format!("/dev/@connections/{}", client.id().await);
    let api = ManagementClient::new(cluster.node(0).at("api"));
    for header in ["amz-sdk-invocation-id", "aws-sdk-invocation-id"] {
        for text in ["once", "once", "end"] {
            let invocation = format!("{header}-{text}");
            let reply = api.call("POST", &path, &[(header, &invocation)], text.as_bytes()).await;
            assert_eq!(reply.status, 200, "{reply:?}");
        }
        assert_eq!([client.text().await, client.text().await], ["once", "end"], "{header}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_post_whose_socket_was_closed_while_the_node_stalled_counts_as_failed() {
    let cluster = Cluster::of(1).steady().start().await;
    let mut client = cluster.client(0).await;
    let id = client.id().await;
    let request = format!(
        "POST /dev/@connections/{id} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\nx"
    );
    let mut socket = TcpStream::connect(cluster.node(0).at("api")).await.unwrap();
    socket.write_all(request.as_bytes()).await.unwrap();
    assert_eq!(client.text().await, "x");
    socket.readable().await.unwrap();

    cluster.node(0).pause().await;
    socket.write_all(request.as_bytes()).await.unwrap();
    socket.shutdown().await.unwrap();
    cluster.node(0).signal(Signal::SIGCONT);
    assert_eq!(cluster.await_failures(0, 1).await, [(FailureReason::PostFailed, String::new())]);
    cluster.post(0, &id, "next").await.unwrap();
    assert_eq!(client.text().await, "next");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_outbound_queue_rejects_posts_with_a_retry_delay() {
    let settings = "edge: { listen: \"{ip}:0\", outbox_bytes_max: 262144 }";
    let cluster = Cluster::of(1).settings(settings).start().await;
    let mut client = cluster.client(0).await;
    let id = client.id().await;
    let api = ManagementClient::new(cluster.node(0).at("api"));
    let large = vec![b'x'; 128 * 1024];
    // First the kernel's buffers fill, then the queue.
    client.stop_reading();
    let mut posted = 0;
    let refused = loop {
        let reply = post(&api, &id, &posted.to_string(), &large).await;
        if reply.status != 200 {
            break reply;
        }
        posted += 1;
        assert!(posted < 2000, "the node has not rejected any post");
    };
    assert_eq!((refused.status, refused.parts().1), (429, "LimitExceededException"));
    assert_eq!(refused.header("retry-after"), Some("1"));
    let mut more = 0;
    let request = PostToConnectionRequest {
        connection_id: id.clone(),
        payload: Some(Payload::Binary(large.into())),
        ..Default::default()
    };
    let mut grpc = cluster.grpc(0).await;
    let status = loop {
        // The kernel may have accepted more data in the meantime.
        match grpc.post_to_connection(request.clone()).await {
            Ok(_) => more += 1,
            Err(status) => break status,
        }
        assert!(more < 100, "the node has not rejected any post");
    };
    assert_eq!(status.code(), Code::ResourceExhausted);
    assert!(status.get_details_retry_info().unwrap().retry_delay.is_some());
    for _ in 0..posted {
        assert_eq!(client.text().await.len(), 128 * 1024);
    }
    for _ in 0..more {
        assert!(client.next().await.unwrap().is_binary());
    }
    // A rejected post may be retried with the same key, but not with another payload.
    assert_eq!(post(&api, &id, &posted.to_string(), b"again").await.status, 200);
    let reused = post(&api, &id, &posted.to_string(), b"other").await;
    assert_eq!((reused.status, reused.parts().1), (409, "ConflictException"));
    assert_eq!(post(&api, &id, &"k".repeat(129), b"x").await.status, 400);
    assert_eq!(client.text().await, "again");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_post_whose_caller_gives_up_counts_as_unknown() {
    let settings = "api: { listen: \"{ip}:0\", allow_anonymous: true, post_timeout_ms: 600000 }";
    let cluster = Cluster::of(1).settings(settings).start().await;
    let mut client = cluster.client(0).await;
    let request = PostToConnectionRequest {
        wait_for: WaitFor::Answered.into(),
        ..posthorn_chaos::post(&client.id().await, "unread")
    };
    client.stop_reading();
    let mut grpc = cluster.grpc(0).await;
    let queued = r#"posthorn_api_posts_total{api="dev",stage="dev",outcome="ok"}"#;
    tokio::select! {
        posted = grpc.post_to_connection(request) => panic!("{posted:?}"),
        () = cluster.await_metric(0, queued, 1.0) => (),
    }
    cluster.await_metric(0, r#"posthorn_posts_total{outcome="unknown"}"#, 1.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_owner_is_reported_as_busy_by_every_node() {
    let settings = "edge: { listen: \"{ip}:0\", outboxes_bytes_max: 10000 }";
    let cluster = Cluster::of(3).settings(settings).steady().start().await;
    let mut client = cluster.client(0).await;
    let request = PostToConnectionRequest {
        connection_id: client.id().await,
        payload: Some(Payload::Binary(vec![0; 20_000].into())),
        ..Default::default()
    };
    for asked in [0, 1] {
        let posted = cluster.grpc(asked).await.post_to_connection(request.clone()).await;
        let reason = posted.unwrap_err().get_details_error_info().unwrap().reason;
        assert_eq!(reason, "BUSY", "at node {asked}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_post_can_be_retried_and_nothing_is_gone_without_a_quorum() {
    let settings = "api: { listen: \"{ip}:0\", post_timeout_ms: 300 }\n\
        principals:\n  all:\n    permissions: ['*/*/*']\n    \
        token_sha256: [5ef5ef0364b6939c4ca61f34b393f7b368d1be8619647aaf83d5b395919ab629]\n  stranger:\n    \
        permissions: [elsewhere/dev/post]\n    \
        token_sha256: [8aca4f36774f82a67c507cb9c96679482e2cc767f2d38502269557a566b092fb]\n";
    let mut cluster = Cluster::of(3).settings(settings).start().await;
    let mut client = cluster.client(2).await;
    let id = client.id().await;
    let at = |index: usize| ManagementClient::new(cluster.node(index).at("api"));
    let [api, other] = [0, 1].map(|index| at(index).with_token("all"));
    for api in [&api, &other] {
        repeat(api, &id, "first", &[0xff]).await;
    }
    assert_eq!(
        client.next().await.unwrap(),
        Message::binary(vec![0xff]),
        "the post arrives once and unchanged"
    );

    // The owner is paused. It may have received the post, so a retry must not deliver it twice.
    cluster.node(2).pause().await;
    let unknown = post(&api, &id, "second", b"second").await;
    cluster.node(2).signal(Signal::SIGCONT);
    assert_eq!((unknown.status, unknown.parts().1), (504, "GatewayTimeoutException"));
    for api in [&other, &api] {
        repeat(api, &id, "second", b"second").await;
    }
    repeat(&api, &id, "third", b"third").await;
    assert_eq!([client.text().await, client.text().await], ["second", "third"]);

    // Without a quorum, the node cannot know which connections exist, so it must not report them as gone.
    for index in [1, 2] {
        cluster.take(index).kill().await;
    }
    eventually("the node to notice the lost quorum", || async {
        let get = GetConnectionRequest { connection_id: UNKNOWN.to_owned() };
        let mut request = authorized("all", get);
        request.set_timeout(Duration::from_secs(10));
        let status = cluster.grpc(0).await.get_connection(request).await.unwrap_err();
        assert_ne!(status.code(), Code::NotFound);
        (status.get_details_error_info()?.reason == "NO_QUORUM").then_some(())
    })
    .await;
    let reply = api.get(&format!("/dev/@connections/{id}")).await;
    assert!(matches!(reply.status, 503 | 504), "{reply:?}");
    // The node knows no owner for this ID, so it cannot have sent the post: the result is
    // *unavailable*, not *unknown*. Callers without permission get the same error.
    let reply = post(&api, UNKNOWN, "fourth", b"x").await;
    assert_eq!((reply.status, reply.parts().1), (503, "ServiceUnavailableException"), "{reply:?}");
    for id in [UNKNOWN, &id] {
        let request = authorized("stranger", posthorn_chaos::post(id, ""));
        let status = cluster.grpc(0).await.post_to_connection(request).await.unwrap_err();
        let reason = status.get_details_error_info().map(|info| info.reason);
        assert_eq!((status.code(), reason.as_deref()), (Code::Unavailable, Some("NO_QUORUM")));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn idempotency_keys_of_different_callers_are_independent() {
    let principal = |name: &str| {
        let hash = Sha256::digest(name.as_bytes());
        format!("  {name}:\n    permissions: ['*/*/post']\n    token_sha256: [{hash}]\n")
    };
    let settings = format!("principals:\n{}{}", principal("ada"), principal("bob"));
    let cluster = Cluster::of(3).settings(settings).steady().start().await;
    let mut client = cluster.client(2).await;
    let id = client.id().await;
    let by_grpc = async |node: usize, caller: &str| {
        let post = PostToConnectionRequest {
            idempotency_key: "key".to_owned(),
            ..posthorn_chaos::post(&id, "by gRPC")
        };
        cluster.grpc(node).await.post_to_connection(authorized(caller, post)).await.unwrap();
    };
    let by_http = async |node: usize, caller: &str| {
        let api = ManagementClient::new(cluster.node(node).at("api")).with_token(caller);
        assert_eq!(post(&api, &id, "invocation", b"by HTTP").await.status, 200);
    };
    // At the owner and at other nodes. The second call of each caller is a repetition.
    for (node, caller) in [(2, "ada"), (0, "bob"), (1, "ada"), (2, "bob")] {
        by_grpc(node, caller).await;
        by_http(node, caller).await;
    }
    let api = ManagementClient::new(cluster.node(2).at("api")).with_token("ada");
    assert_eq!(post(&api, &id, "last", b"last").await.status, 200);
    for expected in ["by gRPC", "by HTTP", "by gRPC", "by HTTP", "last"] {
        assert_eq!(client.text().await, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_debug_log_says_why_a_post_was_rejected_and_has_no_secret() {
    let token = "secret-token";
    let hash = Sha256::digest(token.as_bytes());
    let settings = format!(
        "log: {{ filter: \"info,openraft=error,posthorn=debug\" }}\n\
         principals:\n  ada:\n    permissions: ['*/*/post']\n    token_sha256: [{hash}]\n"
    );
    let cluster = Cluster::of(1).settings(settings).start().await;
    let mut client = cluster.client(0).await;
    let id = client.id().await;
    let api = ManagementClient::new(cluster.node(0).at("api")).with_token(token);
    assert_eq!(post(&api, &id, "key", b"secret-payload 1").await.status, 200);
    assert_eq!(post(&api, &id, "key", b"secret-payload 2").await.status, 409);
    assert_eq!(post(&api, UNKNOWN, "key", b"secret-payload 3").await.status, 410);

    let log = cluster.await_log(0, "rejecting a post or command").await;
    let rejections: Vec<_> = log.lines().filter(|line| line.contains("rejecting a post")).collect();
    let [reused, gone] = rejections[..] else { panic!("{rejections:#?}") };
    assert!(reused.contains(&id) && reused.contains("key was already used"), "{reused}");
    assert!(gone.contains(UNKNOWN) && gone.contains("directory does not have"), "{gone}");
    assert!(!log.contains("secret-payload") && !log.contains(token), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn posts_to_an_evicted_node_fail_before_their_deadline() {
    let mut cluster = Cluster::of(3).start().await;
    let mut client = cluster.client(2).await;
    let id = client.id().await;
    let [one, other] = [cluster.grpc(0).await, cluster.grpc(1).await];
    cluster.take(2).kill().await;
    let post = |grpc: &ConnectionServiceClient<Channel>| {
        let mut grpc = grpc.clone();
        let mut request = Request::new(posthorn_chaos::post(&id, ""));
        request.set_timeout(DEADLINE);
        async move { grpc.post_to_connection(request).await.unwrap_err().code() }
    };
    let began = Instant::now();
    let (first, second) = tokio::join!(post(&one), post(&other));
    for code in [first, second] {
        // The node may have received the post before it died.
        assert!(matches!(code, Code::DeadlineExceeded | Code::NotFound), "{code:?}");
    }
    assert!(began.elapsed() < DEADLINE / 2, "both posts fail before their deadline");
    assert_eq!(post(&one).await, Code::NotFound);
}

/// After a restart, the former leader does not know how far the log was committed. Without a new
/// election, it would report connections as gone that were opened just before.
#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_leader_leads_again_only_after_an_election() {
    let mut cluster = Cluster::of(3).start().await;
    let term = leaders_term(&cluster, 0.0).await;
    // Kill all at once, so that no other node is elected in between.
    let processes: Vec<_> = (0..cluster.len()).map(|node| cluster.take(node)).collect();
    processes.iter().for_each(|process| process.signal(Signal::SIGKILL));
    for process in processes {
        process.wait().await;
    }
    cluster.bring_up(0..cluster.len()).await;
    leaders_term(&cluster, term).await;
}

/// Waits until the leader's term is above `than`.
async fn leaders_term(cluster: &Cluster, than: f64) -> f64 {
    let leader = cluster.leader().await;
    cluster.await_value(leader, "posthorn_raft_term", |term| term > than).await
}
