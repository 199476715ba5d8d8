//! Many backends post at once. They call one small node, which forwards all posts to the bystanders of the large one.

use std::io;
use std::time::Instant;

use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use posthorn_proto::v1::connection_service_client::ConnectionServiceClient;
use posthorn_proto::v1::{PostToConnectionRequest, PostToConnectionsRequest};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Channel;

use super::bench::{Bench, Progress};
use super::{LARGE, SURVIVORS, hub, report_cost};
use crate::report::{count, rate};
use crate::size;
use crate::usage::Meter;

/// Each has its own HTTP/2 connection.
const BACKENDS: usize = 32;
/// Unanswered posts of a backend.
const IN_FLIGHT: usize = 32;

type Api = ConnectionServiceClient<Channel>;
type Posts = Vec<PostToConnectionRequest>;

pub async fn measure(bench: &mut Bench<'_>) -> io::Result<()> {
    run_phase(bench, "unary", size::pick(1000, 2), post_unary).await?;
    run_phase(bench, "streamed", size::pick(3000, 2), post_in_stream).await
}

async fn run_phase(
    bench: &mut Bench<'_>,
    kind: &str,
    posts_per_backend: usize,
    send: impl AsyncFn(Api, Posts) -> Result<(), Status>,
) -> io::Result<()> {
    let mut backends = Vec::new();
    for backend in 0..BACKENDS {
        let ids = bench.bystanders.ids_at(LARGE).iter().cycle().skip(backend * IN_FLIGHT);
        let posts = ids.take(posts_per_backend).map(|id| posthorn_chaos::post(id, "a post"));
        backends.push(send(bench.cluster.grpc(SURVIVORS[0]).await, posts.collect()));
    }
    let posts = (BACKENDS * posts_per_backend) as u64;
    let goal = bench.bystanders.unscheduled() + posts;
    bench.take_longest().await?;
    let meter = Meter::start(&bench.cluster);
    let before = bench.processor_times();
    let began = Instant::now();
    try_join_all(backends).await.map_err(io::Error::other)?;
    bench.wait("posting", || Ok(Progress::of(bench.bystanders.unscheduled(), goal))).await?;
    let what = format!("{} {kind} posts from {BACKENDS} backends", count(posts));
    bench.results.add(what, rate(posts, began.elapsed()), meter.stop());
    report_cost(bench, before, posts);
    bench.report_longest().await
}

async fn post_unary(api: Api, posts: Posts) -> Result<(), Status> {
    let call = |post| {
        let mut api = api.clone();
        async move { api.post_to_connection(hub::call(post)).await.map(drop) }
    };
    stream::iter(posts).map(Ok).try_for_each_concurrent(IN_FLIGHT, call).await
}

async fn post_in_stream(mut api: Api, posts: Posts) -> Result<(), Status> {
    let ended = || Status::aborted("the stream of posts has ended");
    let (requests, outgoing) = mpsc::channel(IN_FLIGHT);
    let call = api.post_to_connections(hub::call(ReceiverStream::new(outgoing)));
    let mut responses = call.await?.into_inner();
    for batch in posts.chunks(IN_FLIGHT) {
        for (sequence, post) in (0..).zip(batch) {
            let request = PostToConnectionsRequest { sequence, post: Some(post.clone()) };
            requests.send(request).await.map_err(|_| ended())?;
        }
        for _ in batch {
            let response = responses.message().await?.ok_or_else(ended)?;
            if response.code != 0 {
                return Err(Status::new(response.code.into(), response.message));
            }
        }
    }
    Ok(())
}
