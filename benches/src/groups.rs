//! Measures publishing to groups: deliveries per second, counted by the receivers, and their cost for the nodes.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use posthorn_chaos::audiences::audience;
use posthorn_chaos::cluster::Cluster;
use posthorn_proto::v1::audience::Members;
use posthorn_proto::v1::group_service_client::GroupServiceClient;
use posthorn_proto::v1::publish_request::Payload;
use posthorn_proto::v1::{AddToGroupsRequest, PublishManyRequest, PublishRequest};
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use crate::LoadError;
use crate::client::{Client, edge};
use crate::report::{Figure, Times, count, rate};
use crate::size::{self, Size};
use crate::usage::Meter;

const CLIENTS: Size<u64> = Size { full: 10_000, smoke: 30 };
/// Connections that open or join at once.
const CONCURRENT: usize = 64;
const GROUP_MEMBERS: u64 = 10;
pub const PAYLOAD_BYTES: usize = 64;
const MEASURED: Size<Duration> = size::seconds(10);

/// The number of messages that all clients have received.
#[derive(Default)]
pub struct Received {
    pub count: AtomicU64,
    awaited: AtomicU64,
    reached: Notify,
}

/// The messages that one publisher sends.
struct Stream {
    what: &'static str,
    groups: Range<u64>,
    members: u64,
    /// Messages that some members have not received yet.
    in_flight: u64,
}

fn streams() -> [Stream; 3] {
    [
        Stream { what: "one at a time", groups: 0..1, members: CLIENTS.get(), in_flight: 1 },
        Stream { what: "eight in flight", groups: 0..1, members: CLIENTS.get(), in_flight: 8 },
        Stream {
            what: "512 in flight",
            groups: 1..CLIENTS.get() / GROUP_MEMBERS + 1,
            members: GROUP_MEMBERS,
            in_flight: 512,
        },
    ]
}

pub async fn run(cluster: &Cluster) -> Result<Vec<Figure>, LoadError> {
    let address = format!("http://{}", cluster.node(0).at("api"));
    let grpc = GroupServiceClient::connect(address).await.map_err(std::io::Error::other)?;
    let received = Arc::<Received>::default();
    let _clients = connect_all(cluster, &grpc, &received).await?;
    let mut figures = Vec::new();
    for stream in streams() {
        figures.extend(measure(cluster, grpc.clone(), &received, stream).await?);
    }
    Ok(figures)
}

/// Every client joins group 0, and one of the small groups.
async fn connect_all(
    cluster: &Cluster,
    grpc: &GroupServiceClient<Channel>,
    received: &Arc<Received>,
) -> Result<JoinSet<()>, LoadError> {
    let connected = stream::iter(0..CLIENTS.get()).map(async |number| {
        let node = number as usize % cluster.len();
        let mut client = Client::connect(edge(cluster, node)).await?;
        let members = Some(Members::ConnectionId(client.id().await?));
        let groups = vec![name(0), name(1 + number / GROUP_MEMBERS)];
        let request =
            AddToGroupsRequest { audience: Some(audience(members)), groups, ..Default::default() };
        grpc.clone().add_to_groups(request).await?;
        Ok::<_, LoadError>(client)
    });
    let clients: Vec<_> = connected.buffer_unordered(CONCURRENT).try_collect().await?;
    let mut tasks = JoinSet::new();
    for mut client in clients {
        let received = received.clone();
        tasks.spawn(async move {
            while client.next().await.is_ok() {
                let mut count = 1;
                while matches!(client.take(), Ok(Some(_))) {
                    count += 1;
                }
                received.add(count);
            }
        });
    }
    Ok(tasks)
}

async fn measure(
    cluster: &Cluster,
    mut grpc: GroupServiceClient<Channel>,
    received: &Received,
    Stream { what, groups, members, in_flight }: Stream,
) -> Result<[Figure; 2], LoadError> {
    let (requests, outgoing) = mpsc::channel(in_flight as usize);
    let mut responses = grpc.publish_many(ReceiverStream::new(outgoing)).await?.into_inner();
    let answered = tokio::spawn(async move {
        let mut rejected = 0;
        while let Some(response) = responses.message().await? {
            rejected += response.reached.map_or(members, |reached| reached.rejected);
        }
        Ok::<_, LoadError>(rejected)
    });
    let (meter, began, mut times) = (Meter::start(cluster), Instant::now(), Times::default());
    let (before, mut sent) = (received.count.load(Ordering::SeqCst), 0);
    for (sequence, group) in (0..).zip(groups.clone().cycle()) {
        if began.elapsed() > MEASURED.get() {
            break;
        }
        let sent_at = Instant::now();
        let request = PublishManyRequest { sequence, publish: Some(publish_to(name(group))) };
        requests.send(request).await.map_err(std::io::Error::other)?;
        sent += 1;
        received.reach(before + (sent + 1u64).saturating_sub(in_flight) * members).await;
        times.record(sent_at.elapsed());
    }
    received.reach(before + sent * members).await;
    let (elapsed, usage) = (began.elapsed(), meter.stop());
    drop(requests);
    let rejected = answered.await.map_err(std::io::Error::other)??;
    let (deliveries, groups) = (sent * members, groups.end - groups.start);
    let cost = usage.of_nodes() * elapsed.as_secs_f64() * 1e6 / deliveries as f64;
    let (groups, members) = (count(groups), count(members));
    Ok([
        Figure {
            what: format!("deliveries to {groups} × {members} members, {what}"),
            value: rate(deliveries, elapsed),
            limit: usage.to_string(),
        },
        Figure {
            what: "  processor time of the nodes for each".to_owned(),
            value: format!("{cost:.1} µs"),
            limit: match in_flight {
                1 => format!("until all have it: {times}; {} rejected", count(rejected)),
                _ => format!("{} rejected", count(rejected)),
            },
        },
    ])
}

fn name(group: u64) -> String {
    format!("group-{group}")
}

/// A message to a group.
pub fn publish_to(group: String) -> PublishRequest {
    PublishRequest {
        audience: Some(audience(Some(Members::Group(group)))),
        payload: Some(Payload::Text("x".repeat(PAYLOAD_BYTES))),
        ..PublishRequest::default()
    }
}

impl Received {
    pub fn add(&self, count: u64) {
        if self.count.fetch_add(count, Ordering::SeqCst) + count
            >= self.awaited.load(Ordering::SeqCst)
        {
            self.reached.notify_one();
        }
    }

    /// Waits until the clients have received this many messages.
    pub async fn reach(&self, count: u64) {
        self.awaited.store(count, Ordering::SeqCst);
        while self.count.load(Ordering::SeqCst) < count {
            self.reached.notified().await;
        }
    }
}
