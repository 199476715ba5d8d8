//! Clients with real sockets, which show how the crowd affects others.
//!
//! Bystanders stay and get posts. Visitors connect, join the group of the broadcasts, and close. Posts and visits follow a fixed
//! schedule, and their times count from it. So a node that stalls cannot hide by slowing the generator.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use posthorn_chaos::PATIENCE;
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::hub_client::UNRELIABLE;
use posthorn_chaos::raw::frame;
use posthorn_proto::v1::connection_service_client::ConnectionServiceClient;
use serde_json::Value;
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{interval, timeout};
use tonic::transport::Channel;

use super::{LARGE, NODES, SURVIVORS, hub};
use crate::client::{Client, edge};
use crate::report::Times;
use crate::{frames, size};

const POST_INTERVAL: Duration = Duration::from_millis(10);
const POSTS_PER_VISIT: u32 = 4;
const CONCURRENT: usize = 64;

pub struct Bystanders {
    shared: Arc<Shared>,
    _readers: JoinSet<()>,
}

/// Dropping it ends the posts and visits.
pub struct Schedule {
    running: oneshot::Sender<()>,
    task: JoinHandle<Latencies>,
}

#[derive(Default)]
pub struct Latencies {
    pub posts: Attempts,
    pub visits: Attempts,
}

#[derive(Default)]
pub struct Attempts {
    pub times: Times,
    pub failed: u64,
    pub last_error: Option<io::Error>,
}

#[derive(Default)]
struct Shared {
    /// These four are by node.
    edges: Vec<SocketAddr>,
    apis: Vec<ConnectionServiceClient<Channel>>,
    ids: [Vec<String>; 3],
    closed: [AtomicU32; 3],
    turns: AtomicU32,
    unscheduled: AtomicU64,
    /// Posts on their way, by text.
    awaited: Mutex<HashMap<String, oneshot::Sender<Instant>>>,
}

impl Bystanders {
    pub async fn connect(cluster: &Cluster, count: u32) -> io::Result<Bystanders> {
        let mut shared = Shared::default();
        for node in NODES {
            shared.edges.push(edge(cluster, node));
            shared.apis.push(cluster.grpc(node).await);
        }
        let nodes = [LARGE, SURVIVORS[0], LARGE, SURVIVORS[1]].into_iter().cycle();
        let opened = stream::iter((0..count).zip(nodes)).map(async |(number, node)| {
            let path = hub::path("bystander", number, "bystanders");
            let mut client = open(edge(cluster, node), &path).await?;
            io::Result::Ok((node, next_field(&mut client, "connectionId").await?, client))
        });
        let opened: Vec<_> = opened.buffer_unordered(CONCURRENT).try_collect().await?;
        opened.iter().for_each(|(node, id, _)| shared.ids[*node].push(id.clone()));
        let shared = Arc::new(shared);
        let readers = opened.into_iter().map(|(node, _, client)| shared.clone().read(node, client));
        Ok(Bystanders { _readers: readers.collect(), shared })
    }

    pub fn closed_at(&self, node: usize) -> u32 {
        self.shared.closed[node].load(Ordering::Relaxed)
    }

    pub fn ids_at(&self, node: usize) -> &[String] {
        &self.shared.ids[node]
    }

    /// The number of messages that have reached bystanders outside a schedule.
    pub fn unscheduled(&self) -> u64 {
        self.shared.unscheduled.load(Ordering::Relaxed)
    }

    /// Begins visits at these nodes, and posts to their bystanders. Posts enter at the two small nodes.
    pub fn schedule(&self, nodes: &'static [usize]) -> Schedule {
        let (running, stopped) = oneshot::channel();
        Schedule {
            running,
            task: tokio::spawn(self.shared.clone().follow_schedule(nodes, stopped)),
        }
    }
}

impl Schedule {
    /// Waits for the posts and visits that have begun.
    pub async fn finish(self) -> io::Result<Latencies> {
        drop(self.running);
        Ok(self.task.await?)
    }
}

impl Shared {
    async fn read(self: Arc<Shared>, node: usize, mut client: Client) {
        while let Ok(text) = next_field(&mut client, "data").await {
            if let Some(awaited) = self.awaited.lock().remove(&text) {
                // The post may have timed out.
                let _ = awaited.send(Instant::now());
            } else {
                self.unscheduled.fetch_add(1, Ordering::Relaxed);
            }
        }
        self.closed[node].fetch_add(1, Ordering::Relaxed);
    }

    async fn follow_schedule(
        self: Arc<Shared>,
        nodes: &[usize],
        mut stopped: oneshot::Receiver<()>,
    ) -> Latencies {
        let mut ticks = interval(POST_INTERVAL * size::pick(1, 5));
        let (mut posts, mut visits, mut latencies) =
            (JoinSet::new(), JoinSet::new(), Latencies::default());
        loop {
            let due = tokio::select! {
                due = ticks.tick(), if !stopped.is_terminated() => due.into_std(),
                _ = &mut stopped, if !stopped.is_terminated() => continue,
                Some(ended) = posts.join_next() => { latencies.posts.record(ended); continue }
                Some(ended) = visits.join_next() => { latencies.visits.record(ended); continue }
                else => return latencies,
            };
            let turn = self.turns.fetch_add(1, Ordering::Relaxed);
            let node = nodes[(turn / POSTS_PER_VISIT) as usize % nodes.len()];
            posts.spawn(time_since(due, self.clone().post(node, turn)));
            if turn.is_multiple_of(POSTS_PER_VISIT) {
                visits.spawn(time_since(due, visit(self.edges[node], turn)));
            }
        }
    }

    /// Returns when the client had the post.
    async fn post(self: Arc<Shared>, node: usize, turn: u32) -> io::Result<Instant> {
        let (text, (awaited, arrival)) = (format!("post {turn}"), oneshot::channel());
        let ids = &self.ids[node];
        let request = posthorn_chaos::post(&ids[turn as usize % ids.len()], &text);
        self.awaited.lock().insert(text, awaited);
        let mut api = self.apis[SURVIVORS[turn as usize % SURVIVORS.len()]].clone();
        let answer = api.post_to_connection(hub::call(request)).await;
        answer.map_err(|status| io::Error::other(status.message()))?;
        arrival.await.map_err(io::Error::other)
    }
}

impl Attempts {
    fn record(&mut self, ended: Result<io::Result<Duration>, tokio::task::JoinError>) {
        match ended.unwrap_or_else(|panic| Err(panic.into())) {
            Ok(time) => self.times.record(time),
            Err(error) => (self.failed, self.last_error) = (self.failed + 1, Some(error)),
        }
    }
}

async fn time_since(
    due: Instant,
    attempt: impl Future<Output = io::Result<Instant>>,
) -> io::Result<Duration> {
    Ok(timeout(PATIENCE, attempt).await?? - due)
}

/// Returns when the handshake was complete.
async fn visit(edge: SocketAddr, turn: u32) -> io::Result<Instant> {
    let mut client = open(edge, &hub::path("visitor", turn, hub::EVERYONE)).await?;
    let opened_at = Instant::now();
    client.send(&frame(0x80 | frames::CLOSE, &1000_u16.to_be_bytes())).await?;
    while client.next().await.is_ok() {}
    Ok(opened_at)
}

async fn open(edge: SocketAddr, path: &str) -> io::Result<Client> {
    Client::open(edge, path, &format!("Sec-WebSocket-Protocol: {UNRELIABLE}\r\n")).await
}

async fn next_field(client: &mut Client, name: &str) -> io::Result<String> {
    let frame: Value = serde_json::from_slice(&client.next().await?)?;
    Ok(frame[name].as_str().unwrap_or_default().to_owned())
}
