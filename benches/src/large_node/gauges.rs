//! Follows the metrics of a node in the background, so that a busy node does not delay the generator.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use posthorn_chaos::cluster::http_get;
use tokio::sync::watch;

const INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, Default)]
pub struct Gauges {
    /// When the request for these values was sent.
    pub asked_at: Option<Instant>,
    pub protected: u64,
    /// The sum of all decreases of `protected`.
    pub copies_dropped: u64,
    pub copies: u64,
    pub relayed: u64,
    pub pauses: u64,
}

/// It ends when the receiver is dropped.
pub fn follow(admin: SocketAddr) -> watch::Receiver<Gauges> {
    let (gauges, receiver) = watch::channel(Gauges::default());
    tokio::spawn(async move {
        while !gauges.is_closed() {
            let asked_at = Instant::now();
            if let Some((200, text)) = http_get(&format!("http://{admin}/metrics")).await {
                let before = *gauges.borrow();
                gauges.send_replace(before.updated(asked_at, &text).unwrap_or(before));
            }
            tokio::time::sleep(INTERVAL).await;
        }
    });
    receiver
}

impl Gauges {
    /// None if a series is missing.
    fn updated(self, asked_at: Instant, text: &str) -> Option<Gauges> {
        let value = |series: &str| {
            let value = text.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
            Some(value?.parse::<f64>().ok()? as u64)
        };
        let protected = value("posthorn_connections_protected")?;
        Some(Gauges {
            asked_at: Some(asked_at),
            protected,
            copies_dropped: self.copies_dropped + self.protected.saturating_sub(protected),
            copies: value("posthorn_connection_copies")?,
            relayed: value("posthorn_clients_relayed")?,
            pauses: value("posthorn_pauses_total")?,
        })
    }
}
