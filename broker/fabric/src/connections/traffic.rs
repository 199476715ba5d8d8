//! Counts the bytes of connections between nodes.

use std::convert::Infallible;
use std::time::Duration;

use posthorn_telemetry::load::grid;
use posthorn_telemetry::{Direction, FabricMetrics};
use quinn::Connection;

const COUNT_INTERVAL: Duration = Duration::from_secs(5);

/// Adds the bytes of a connection to the metrics: regularly, and a last time when it is dropped.
pub(crate) struct TrafficCounter<'metrics> {
    connection: Connection,
    metrics: &'metrics FabricMetrics,
    /// The sent bytes that were already added to the metrics.
    sent: u64,
    /// The received bytes that were already added to the metrics.
    received: u64,
}

impl<'metrics> TrafficCounter<'metrics> {
    pub(crate) fn new(connection: &Connection, metrics: &'metrics FabricMetrics) -> Self {
        TrafficCounter { connection: connection.clone(), metrics, sent: 0, received: 0 }
    }

    /// Updates the metrics every [`COUNT_INTERVAL`]. Never returns.
    pub(crate) async fn count(&mut self) -> Infallible {
        loop {
            grid::tick(COUNT_INTERVAL).await;
            self.add();
        }
    }

    /// Adds the bytes since the last call to the metrics.
    fn add(&mut self) {
        let stats = self.connection.stats();
        let sent = stats.udp_tx.bytes;
        let received = stats.udp_rx.bytes;
        self.metrics.bytes.at(Direction::Sent).increment(sent - self.sent);
        self.metrics.bytes.at(Direction::Received).increment(received - self.received);
        self.sent = sent;
        self.received = received;
    }
}

impl Drop for TrafficCounter<'_> {
    fn drop(&mut self) {
        self.add();
    }
}
