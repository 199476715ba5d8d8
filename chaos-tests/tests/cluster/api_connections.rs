//! Connections to the API: unauthenticated connections do not block authenticated callers. Callers
//! beyond the limit get a status. Health checks need no credentials, and are limited.

use std::convert::Infallible;

use futures_util::stream;
use http_body_util::StreamBody;
use hyper::Request;
use hyper::body::{Bytes, Frame};
use hyper_util::client::legacy::Client as HttpClient;
use hyper_util::rt::TokioExecutor;
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::management::Management;
use posthorn_chaos::process::Launch;
use posthorn_chaos::{eventually, within};
use posthorn_proto::v1::connection_service_client::ConnectionServiceClient;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

/// A limit of open files that leaves the API a few dozen connections.
const FILES_MAX: u32 = 256;
const STRANGERS: usize = 200;
const CHANNELS: usize = 300;

#[tokio::test(flavor = "multi_thread")]
async fn unauthenticated_connections_do_not_block_authenticated_callers() {
    let builder = Cluster::of(1).launch(Launch { files_max: Some(FILES_MAX), ..Launch::default() });
    let cluster = builder.start().await;
    let mut client = cluster.client(0).await;
    let id = client.id().await;
    let api = cluster.node(0).at("api");
    let mut strangers = Vec::new();
    for _ in 0..STRANGERS {
        let mut stranger = TcpStream::connect(api).await.unwrap();
        let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
        stranger.write_all(preface).await.unwrap();
        strangers.push(stranger);
    }
    let mut channels = Vec::new();
    let refused = loop {
        let mut channel = within("a connection", cluster.grpc(0)).await;
        if let Err(refused) = post(&mut channel, &id).await {
            break refused;
        }
        channels.push(channel);
        assert!(channels.len() < FILES_MAX as usize);
    };
    assert_eq!(refused.code(), Code::Unavailable, "{refused:?}");
    assert!(channels.len() > 20, "{}", channels.len());
    let path = format!("/dev/@connections/{id}");
    let reply = Management::new(api).post(&path, b"x").await;
    assert_eq!((reply.status, reply.header("retry-after")), (503, Some("1")), "{reply:?}");
    for (cause, count) in [("displaced", STRANGERS as f64 / 2.0), ("full", 2.0)] {
        let series = format!("posthorn_api_connections_refused_total{{cause=\"{cause}\"}}");
        cluster.await_value(0, &series, |value| value >= count).await;
    }
    // Connected callers are served. Places of closed connections become free.
    post(&mut channels[0], &id).await.unwrap();
    drop(channels);
    eventually("a free place", || async {
        (Management::new(api).post(&path, b"x").await.status == 200).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hundreds_of_backends_keep_connections_open() {
    let cluster = Cluster::of(1).start().await;
    let mut client = cluster.client(0).await;
    let id = client.id().await;
    let mut channels = Vec::new();
    for _ in 0..CHANNELS {
        let mut channel = within("a connection", cluster.grpc(0)).await;
        post(&mut channel, &id).await.unwrap();
        assert_eq!(client.text().await, "x");
        channels.push(channel);
    }
    cluster.await_metric(0, "posthorn_api_connections", CHANNELS as f64).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn health_checks_are_limited_in_size_number_and_time() {
    let cluster = Cluster::of(1).start().await;
    let api = format!("http://{}", cluster.node(0).at("api"));
    let channel = Channel::from_shared(api.clone()).unwrap().connect().await.unwrap();
    let mut health = HealthClient::new(channel);
    health.check(HealthCheckRequest::default()).await.unwrap();
    let large = HealthCheckRequest { service: "x".repeat(2000) };
    assert_eq!(health.check(large).await.unwrap_err().code(), Code::InvalidArgument);

    let mut watches = Vec::new();
    let refused = loop {
        match health.watch(HealthCheckRequest::default()).await {
            Ok(watch) => watches.push(watch.into_inner()),
            Err(refused) => break refused,
        }
        assert!(watches.len() < 100, "the number of watches must be limited");
    };
    assert_eq!(refused.code(), Code::ResourceExhausted);
    assert!(watches[0].message().await.unwrap().is_some());
    drop(watches);
    eventually("a health check after the watches have ended", || async {
        health.clone().check(HealthCheckRequest::default()).await.ok()
    })
    .await;

    // A body that never ends.
    let body = StreamBody::new(stream::pending::<Result<Frame<Bytes>, Infallible>>());
    let request = Request::post(format!("{api}/grpc.health.v1.Health/Check"))
        .header("content-type", "application/grpc")
        .body(body)
        .unwrap();
    let client = HttpClient::builder(TokioExecutor::new()).http2_only(true).build_http();
    let response = within("a status", client.request(request)).await.unwrap();
    let status = Status::from_header_map(response.headers()).unwrap();
    assert_eq!(status.code(), Code::DeadlineExceeded);
}

async fn post(channel: &mut ConnectionServiceClient<Channel>, id: &str) -> Result<(), Status> {
    within("an answer", channel.post_to_connection(posthorn_chaos::post(id, "x"))).await.map(drop)
}
