//! A request that is too large fails alone, and a library that cannot follow a GOAWAY keeps its connection.

use std::time::{Duration, Instant};

use posthorn_chaos::audiences::audience;
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::{post, within};
use posthorn_proto::v1::publish_request::Payload;
use posthorn_proto::v1::{PostToConnectionsRequest, PublishManyRequest, PublishRequest};
use tokio_stream::StreamExt as _;
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

const PAYLOAD_BYTES_MAX: usize = 128 * 1024;
/// The sequence number and the size of each request. One is larger than the windows of HTTP/2, and than gRPC's usual limit.
const REQUESTS: [(u64, usize); 6] = [
    (0, 200_000),
    (1, 1),
    (2, PAYLOAD_BYTES_MAX + 1),
    (3, 5_000_000),
    (4, PAYLOAD_BYTES_MAX),
    (u64::MAX, 200_000),
];

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_is_too_large_fails_alone() {
    let cluster = Cluster::of(1).start().await;
    let mut client = cluster.client(0).await;
    let id = client.id().await;
    let mut connections = cluster.grpc(0).await;
    let mut groups = cluster.groups(0).await;
    let publish = |bytes: usize| PublishRequest {
        audience: Some(audience(None)),
        payload: Some(Payload::Text("x".repeat(bytes))),
        ..PublishRequest::default()
    };
    let too_large = (Code::InvalidArgument, "PAYLOAD_TOO_LARGE".to_owned());
    let parts = |status: Status| {
        assert!(status.message().contains("`api.payload_bytes_max`"), "{status}");
        (status.code(), status.get_details_error_info().unwrap().reason)
    };
    for (_, bytes) in REQUESTS.into_iter().filter(|(_, bytes)| *bytes > PAYLOAD_BYTES_MAX) {
        let posted = connections.post_to_connection(post(&id, &"x".repeat(bytes))).await;
        assert_eq!(parts(posted.unwrap_err()), too_large, "{bytes}");
        assert_eq!(parts(groups.publish(publish(bytes)).await.unwrap_err()), too_large, "{bytes}");
    }

    let posts = REQUESTS.map(|(sequence, bytes)| PostToConnectionsRequest {
        sequence,
        post: Some(post(&id, &"x".repeat(bytes))),
    });
    let answers = connections.post_to_connections(tokio_stream::iter(posts)).await.unwrap();
    let answers = answers.into_inner().map(Result::unwrap);
    let answers = answers.map(|own| (own.sequence, (Code::from(own.code), own.reason)));
    let posted: Vec<_> = within("the answers", answers.collect()).await;
    let publishes = REQUESTS
        .map(|(sequence, bytes)| PublishManyRequest { sequence, publish: Some(publish(bytes)) });
    let answers = groups.publish_many(tokio_stream::iter(publishes)).await.unwrap();
    let answers = answers.into_inner().map(Result::unwrap);
    let answers = answers.map(|own| (own.sequence, (Code::from(own.code), own.reason)));
    let published: Vec<_> = within("the answers", answers.collect()).await;
    let expected = REQUESTS.map(|(sequence, bytes)| match bytes > PAYLOAD_BYTES_MAX {
        true => (sequence, too_large.clone()),
        false => (sequence, (Code::Ok, String::new())),
    });
    for mut answers in [posted, published] {
        answers.sort_by_key(|(sequence, _)| *sequence);
        assert_eq!(answers, expected);
        assert_eq!([client.text().await.len(), client.text().await.len()], [1, PAYLOAD_BYTES_MAX]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tonic_keeps_its_connection_beyond_the_maximum_age() {
    let settings = "api: { listen: '{ip}:0', allow_anonymous: true, grpc_connection_age_max_s: 1 }";
    let cluster = Cluster::of(1).settings(settings).start().await;
    let mut client = cluster.client(0).await;
    let id = client.id().await;
    let (mut grpc, began) = (cluster.grpc(0).await, Instant::now());
    // After a GOAWAY, this would keep the old connection open, and tonic would send its next call there.
    let requests = tokio_stream::pending::<PostToConnectionsRequest>();
    let _answers = grpc.post_to_connections(requests).await.unwrap();
    while began.elapsed() < Duration::from_millis(1500) {
        grpc.post_to_connection(post(&id, "x")).await.unwrap();
        assert_eq!(client.text().await, "x");
    }
    // A second connection would have been counted before its first call was answered.
    assert_eq!(cluster.metric(0, "posthorn_api_connections").await, Some(1.0));
}
