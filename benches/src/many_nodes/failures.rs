//! Stops nodes, and measures how long their clients are away and what the other clients notice.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use nix::sys::signal::Signal;

use super::{Fleet, PROGRESS_INTERVAL, STARTING_MAX, VOTERS};
use crate::LoadError;
use crate::recovery::Posting;
use crate::report::{Figure, count};

/// The loss of some nodes.
struct Loss {
    killed_at: Instant,
    clients: u64,
    /// The total of ended connections, once all clients have noticed the loss.
    ended: u64,
    /// The total of `$disconnect` calls, once all are made.
    calls: u64,
}

impl Fleet {
    pub(super) async fn kill(&mut self) -> Result<Vec<Figure>, LoadError> {
        let node = self.busiest(1).await[0];
        let what = "  a node is killed, until its clients are back";
        let loss = self.kill_now(&[node]).await?;
        let mut figures =
            vec![self.clients_back(&loss, what).await?, self.disconnects_called(&loss).await];
        let started_at = Instant::now();
        self.cluster.bring_up([node]).await;
        figures.push(seconds(
            "    until it is ready again",
            started_at.elapsed(),
            "from its start",
        ));
        Ok(figures)
    }

    pub(super) async fn restart(&mut self) -> Result<Figure, LoadError> {
        let node = self.busiest(1).await[0];
        let clients = self.owned(node).await;
        self.displaced += clients;
        let ended = self.held().await?.ended + clients;
        let began = Instant::now();
        self.cluster.node(node).signal(Signal::SIGTERM);
        self.cluster.take(node).wait().await;
        let stopped = format!("it stopped after {:.1} s", began.elapsed().as_secs_f64());
        self.all_back(ended).await?;
        let back = began.elapsed();
        self.cluster.bring_up([node]).await;
        Ok(seconds("  a node restarts, until its clients are back", back, &stopped))
    }

    /// Kills several nodes at once. The clients return to the others.
    pub(super) async fn storm(&mut self, victims: usize) -> Result<Vec<Figure>, LoadError> {
        let nodes = self.busiest(victims).await;
        let posting = Posting::start(&self.cluster, 0, 1).await?;
        let what = format!("  {victims} nodes are killed, until their clients are back");
        let loss = self.kill_now(&nodes).await?;
        let back = self.clients_back(&loss, &what).await?;
        let posts = posting.stop().await;
        let posts = Figure {
            what: "    posts between other nodes meanwhile".to_owned(),
            value: posts.times.to_string(),
            limit: format!("{} of {} failed", count(posts.failed), count(posts.sent)),
        };
        let called = self.disconnects_called(&loss).await;
        let others = Figure {
            what: "    connections of other nodes that ended".to_owned(),
            value: count(self.held().await?.ended - loss.ended),
            limit: format!("of {}", count(self.connections - loss.clients)),
        };
        for nodes in nodes.chunks(STARTING_MAX) {
            self.cluster.bring_up(nodes.iter().copied()).await;
        }
        Ok(vec![back, posts, called, others])
    }

    /// The nodes with the most clients, except the voters if other nodes started with them.
    async fn busiest(&self, nodes: usize) -> Vec<usize> {
        let first = if self.cluster.len() > VOTERS + 1 { VOTERS } else { 1 };
        let others = (first..self.cluster.len()).map(async |node| (self.owned(node).await, node));
        let mut others = join_all(others).await;
        others.sort_unstable();
        others.into_iter().rev().take(nodes).map(|(_, node)| node).collect()
    }

    async fn kill_now(&mut self, nodes: &[usize]) -> Result<Loss, LoadError> {
        let clients: u64 = join_all(nodes.iter().map(|node| self.owned(*node))).await.iter().sum();
        let (ended, calls) = (self.held().await?.ended + clients, self.backend.calls() + clients);
        self.displaced += clients;
        let killed_at = Instant::now();
        join_all(nodes.iter().map(|node| self.cluster.take(*node).kill())).await;
        Ok(Loss { killed_at, clients, ended, calls })
    }

    async fn clients_back(&mut self, loss: &Loss, what: &str) -> Result<Figure, LoadError> {
        self.all_back(loss.ended).await?;
        let clients = format!("{} clients, which reconnect at once", count(loss.clients));
        Ok(seconds(what, loss.killed_at.elapsed(), &clients))
    }

    async fn disconnects_called(&self, loss: &Loss) -> Figure {
        let entries = async || self.cluster.metric(0, "posthorn_directory_entries").await;
        // Calls may be repeated, so their number alone proves nothing.
        while self.backend.calls() < loss.calls || entries().await != Some(self.connections as f64)
        {
            tokio::time::sleep(PROGRESS_INTERVAL).await;
        }
        let what = "    until all $disconnect calls are made";
        seconds(what, loss.killed_at.elapsed(), "they begin with the eviction")
    }

    /// Waits until this many connections have ended since the start, and all are open again.
    async fn all_back(&mut self, ended: u64) -> Result<(), LoadError> {
        loop {
            let held = self.held().await?;
            if held.ended >= ended && held.open >= self.connections {
                return Ok(());
            }
            tokio::time::sleep(PROGRESS_INTERVAL).await;
        }
    }

    /// The number of connections of a node.
    async fn owned(&self, node: usize) -> u64 {
        self.cluster.metric(node, "posthorn_connections").await.unwrap_or_default() as u64
    }
}

fn seconds(what: &str, time: Duration, limit: &str) -> Figure {
    let value = format!("{:.1} s", time.as_secs_f64());
    Figure { what: what.to_owned(), value, limit: limit.to_owned() }
}
