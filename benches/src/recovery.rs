//! Measures the recovery time after the loss of the leader, and of another node.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use posthorn_chaos::cluster::Cluster;
use posthorn_proto::v1::connection_service_client::ConnectionServiceClient;
use tokio::task::JoinHandle;
use tonic::Code;
use tonic::transport::Channel;

use crate::LoadError;
use crate::client::{Client, edge};
use crate::report::{Figure, Times, count};
use crate::size::Size;

const ROUNDS: Size<usize> = Size { full: 7, smoke: 1 };
const POST_INTERVAL: Duration = Duration::from_millis(1);
const RETRY_PAUSE: Duration = Duration::from_millis(2);
/// Lets the load start before the loss, and late responses arrive after it.
const LEAD_IN: Duration = Duration::from_millis(300);

/// Posts messages one at a time, through a surviving node to a client of another.
pub struct Posting {
    stop: Arc<AtomicBool>,
    task: JoinHandle<Posts>,
}

#[derive(Default)]
pub struct Posts {
    pub sent: u64,
    pub failed: u64,
    pub times: Times,
}

/// The results of losses, by round.
#[derive(Default)]
struct Losses {
    recovered: Vec<Duration>,
    posts: Posts,
}

pub async fn run(cluster: &mut Cluster) -> Result<Vec<Figure>, LoadError> {
    let (mut leaders, mut others) = (Losses::default(), Losses::default());
    for _ in 0..ROUNDS.get() {
        lose_leader(cluster, &mut leaders).await?;
        lose_owner(cluster, &mut others).await?;
    }
    let mut figures = leaders.figures("leader lost, until a connect elsewhere", "an election");
    let limit = "`node_timeout_ms`, 5 s, counted from its last beat";
    figures.extend(others.figures("node lost, until NOT_FOUND for its clients", limit));
    Ok(figures)
}

async fn lose_leader(cluster: &mut Cluster, losses: &mut Losses) -> Result<(), LoadError> {
    let leader = cluster.leader().await;
    let (one, other) = ((leader + 1) % cluster.len(), (leader + 2) % cluster.len());
    let posting = Posting::start(cluster, one, other).await?;
    let lost_at = kill(cluster, leader).await;
    while Client::connect(edge(cluster, one)).await.is_err() {
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    losses.recovered.push(lost_at.elapsed());
    losses.posts.add(posting.stop().await);
    cluster.bring_up([leader]).await;
    Ok(())
}

async fn lose_owner(cluster: &mut Cluster, losses: &mut Losses) -> Result<(), LoadError> {
    let leader = cluster.leader().await;
    let (owner, other) = ((leader + 1) % cluster.len(), (leader + 2) % cluster.len());
    let mut lost = Client::connect(edge(cluster, owner)).await?;
    let id = lost.id().await?;
    let posting = Posting::start(cluster, leader, other).await?;
    let mut grpc = cluster.grpc(other).await;
    let lost_at = kill(cluster, owner).await;
    loop {
        let asked = posthorn_proto::v1::GetConnectionRequest { connection_id: id.clone() };
        match grpc.get_connection(asked).await {
            Err(status) if status.code() == Code::NotFound => break,
            Ok(_) | Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
        }
    }
    losses.recovered.push(lost_at.elapsed());
    losses.posts.add(posting.stop().await);
    cluster.bring_up([owner]).await;
    Ok(())
}

async fn kill(cluster: &mut Cluster, node: usize) -> Instant {
    tokio::time::sleep(LEAD_IN).await;
    let process = cluster.take(node);
    let lost_at = Instant::now();
    process.kill().await;
    lost_at
}

impl Posting {
    pub async fn start(cluster: &Cluster, through: usize, to: usize) -> Result<Posting, LoadError> {
        let mut client = Client::connect(edge(cluster, to)).await?;
        let id = client.id().await?;
        let grpc = cluster.grpc(through).await;
        let stop = Arc::new(AtomicBool::new(false));
        let task = tokio::spawn({
            let stop = stop.clone();
            async move {
                let reading = tokio::spawn(async move { while client.next().await.is_ok() {} });
                let posts = post_until(grpc, &id, &stop).await;
                reading.abort();
                posts
            }
        });
        Ok(Posting { stop, task })
    }

    pub async fn stop(self) -> Posts {
        tokio::time::sleep(LEAD_IN).await;
        self.stop.store(true, Ordering::Relaxed);
        self.task.await.unwrap_or_default()
    }
}

async fn post_until(
    mut grpc: ConnectionServiceClient<Channel>,
    id: &str,
    stop: &AtomicBool,
) -> Posts {
    let mut posts = Posts::default();
    while !stop.load(Ordering::Relaxed) {
        let post = posthorn_chaos::post(id, &"x".repeat(64));
        let posted = Instant::now();
        let is_failed = grpc.post_to_connection(post).await.is_err();
        posts.times.record(posted.elapsed());
        posts.sent += 1;
        posts.failed += u64::from(is_failed);
        tokio::time::sleep(POST_INTERVAL).await;
    }
    posts
}

impl Posts {
    fn add(&mut self, other: Posts) {
        let Posts { sent, failed, times } = other;
        self.sent += sent;
        self.failed += failed;
        self.times.merge(&times);
    }
}

impl Losses {
    fn figures(mut self, what: &str, limit: &str) -> Vec<Figure> {
        self.recovered.sort();
        let middle = self.recovered[self.recovered.len() / 2];
        let worst = self.recovered[self.recovered.len() - 1];
        let Posts { sent, failed, times } = self.posts;
        vec![
            Figure {
                what: what.to_owned(),
                value: format!("p50 {} ms, worst {} ms", middle.as_millis(), worst.as_millis()),
                limit: format!("{limit}; {} times", ROUNDS.get()),
            },
            Figure {
                what: "  posts to other nodes' clients meanwhile".to_owned(),
                value: times.to_string(),
                limit: format!("{} of {} failed", count(failed), count(sent)),
            },
        ]
    }
}
