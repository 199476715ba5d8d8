//! Measures posts per second from one node to clients of the two others, counted by the receivers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::eventually;
use posthorn_proto::v1::PostToConnectionsRequest;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;

use crate::LoadError;
use crate::client::{Client, edge};
use crate::report::{Figure, count, rate};
use crate::size::{self, Size};
use crate::usage::Meter;

const SENDER: usize = 0;
const RECEIVERS: [usize; 2] = [1, 2];
const CLIENTS: Size<usize> = Size { full: 200, smoke: 16 };
/// gRPC streams, each on a connection of its own.
const STREAMS: usize = 4;
/// Unanswered posts per stream.
const IN_FLIGHT: Size<usize> = Size { full: 2048, smoke: 16 };
const PAYLOAD_BYTES: usize = 64;
const WARM_UP: Size<Duration> = size::seconds(2);
const MEASURED: Size<Duration> = size::seconds(10);
/// How long accepted posts may still take to arrive after the last response.
const STRAGGLERS: Duration = Duration::from_secs(2);

/// Counters of senders and receivers.
#[derive(Default)]
struct Counts {
    received: AtomicU64,
    is_over: AtomicBool,
}

/// The responses to posts.
#[derive(Default)]
struct Answers {
    accepted: u64,
    refused: BTreeMap<String, u64>,
}

pub async fn run(cluster: &Cluster) -> Result<Vec<Figure>, LoadError> {
    let counts = Arc::new(Counts::default());
    let (ids, _receivers) = receivers(cluster, &counts).await?;
    let mut senders = JoinSet::new();
    for stream in 0..STREAMS {
        let grpc = cluster.grpc(SENDER).await;
        // Each stream posts to its own clients, at both nodes.
        let ids = ids.iter().skip(stream).step_by(STREAMS).cloned().collect();
        senders.spawn(Sender { grpc, ids, counts: counts.clone() }.run());
    }
    tokio::time::sleep(WARM_UP.get()).await;
    let (meter, started) = (Meter::start(cluster), Instant::now());
    let before = counts.received.load(Ordering::Relaxed);
    tokio::time::sleep(MEASURED.get()).await;
    // A busy machine may deliver nothing within a short measurement.
    eventually("a post to arrive", || async {
        (counts.received.load(Ordering::Relaxed) > before).then_some(())
    })
    .await;
    let received = counts.received.load(Ordering::Relaxed) - before;
    let (elapsed, usage) = (started.elapsed(), meter.stop());

    counts.is_over.store(true, Ordering::Relaxed);
    let mut answers = Answers::default();
    while let Some(ended) = senders.join_next().await {
        answers.add(ended.map_err(std::io::Error::other)??);
    }
    let missing = missing(&counts, answers.accepted).await;
    Ok(vec![
        Figure {
            what: format!("posts of {PAYLOAD_BYTES} bytes, across nodes"),
            value: rate(received, elapsed),
            limit: usage.to_string(),
        },
        Figure {
            what: "  accepted, but not received".to_owned(),
            value: count(missing),
            limit: answers.to_string(),
        },
    ])
}

/// Connects clients that count the messages they receive, and returns their IDs.
async fn receivers(
    cluster: &Cluster,
    counts: &Arc<Counts>,
) -> Result<(Vec<String>, JoinSet<()>), LoadError> {
    let (mut ids, mut receivers) = (Vec::new(), JoinSet::new());
    for number in 0..CLIENTS.get() {
        let node = RECEIVERS[number / STREAMS % RECEIVERS.len()];
        let mut client = Client::connect(edge(cluster, node)).await?;
        ids.push(client.id().await?);
        let counts = counts.clone();
        receivers.spawn(async move {
            while client.next().await.is_ok() {
                let mut received = 1;
                while matches!(client.take(), Ok(Some(_))) {
                    received += 1;
                }
                counts.received.fetch_add(received, Ordering::Relaxed);
            }
        });
    }
    Ok((ids, receivers))
}

struct Sender {
    grpc: Grpc,
    ids: Vec<String>,
    counts: Arc<Counts>,
}

type Grpc = posthorn_proto::v1::connection_service_client::ConnectionServiceClient<
    tonic::transport::Channel,
>;

impl Sender {
    /// Posts to its clients in turn until the time is over, then waits for the outstanding
    /// responses.
    async fn run(self) -> Result<Answers, LoadError> {
        let Sender { mut grpc, ids, counts } = self;
        let (requests, outgoing) = mpsc::channel(IN_FLIGHT.get());
        let places = Arc::new(Semaphore::new(IN_FLIGHT.get()));
        let free = places.clone();
        let feed = tokio::spawn(async move {
            for (sequence, id) in (0..).zip(ids.iter().cycle()) {
                let Ok(place) = free.acquire().await else { return };
                place.forget();
                let request = request(sequence, id);
                if counts.is_over.load(Ordering::Relaxed) || requests.send(request).await.is_err() {
                    return;
                }
            }
        });
        let mut incoming =
            grpc.post_to_connections(ReceiverStream::new(outgoing)).await?.into_inner();
        let mut answers = Answers::default();
        while let Some(answer) = incoming.message().await? {
            places.add_permits(1);
            match answer.code {
                0 => answers.accepted += 1,
                _ => *answers.refused.entry(answer.reason).or_default() += 1,
            }
        }
        feed.abort();
        Ok(answers)
    }
}

fn request(sequence: u64, id: &str) -> PostToConnectionsRequest {
    let post = Some(posthorn_chaos::post(id, &"x".repeat(PAYLOAD_BYTES)));
    PostToConnectionsRequest { sequence, post }
}

impl Answers {
    fn add(&mut self, other: Answers) {
        self.accepted += other.accepted;
        for (reason, count) in other.refused {
            *self.refused.entry(reason).or_default() += count;
        }
    }
}

impl std::fmt::Display for Answers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "of {} accepted", count(self.accepted))?;
        self.refused.iter().try_for_each(|(reason, n)| write!(f, ", {} {reason}", count(*n)))
    }
}

/// Returns how many accepted posts did not arrive.
async fn missing(counts: &Counts, accepted: u64) -> u64 {
    let deadline = Instant::now() + STRAGGLERS;
    loop {
        let missing = accepted.saturating_sub(counts.received.load(Ordering::Relaxed));
        if missing == 0 || Instant::now() > deadline {
            return missing;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
