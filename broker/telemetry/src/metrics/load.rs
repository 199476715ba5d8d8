//! Metrics of overload, and of *pauses*. A node renews its *lease* with the cluster's leader, and
//! is paused while that has expired. It then does not act for its clients, unless it is configured
//! to serve without a quorum. The help texts in the constructor explain the fields.

use metrics::{Counter, Gauge, Histogram};

use crate::registry::metric_registry::{MEMORY_LIMIT, MEMORY_USED, Registry};

/// The handles of the metrics of pauses and overload.
#[derive(Clone)]
pub struct LoadMetrics {
    pub is_paused: Gauge,
    pub is_stalled: Gauge,
    pub pauses: Counter,
    pub is_overloaded: Gauge,
    pub delay_seconds: Histogram,
    pub publishes_waiting: Gauge,
    pub publishes_refused: Counter,
}

impl LoadMetrics {
    /// Creates the handles, and describes the two gauges of memory that the exporter sets.
    pub(crate) fn new(registry: &mut Registry) -> LoadMetrics {
        registry.describe_gauges(
            MEMORY_USED,
            Vec::new(),
            "Memory that this node's container or service uses, with socket buffers and without \
             cached files. If it has no limit, the resident memory of the process.",
        );
        registry.describe_gauges(
            MEMORY_LIMIT,
            Vec::new(),
            "The memory limit of this node's container or service, or else the machine's memory. \
             0 if the system shows neither.",
        );
        LoadMetrics {
            is_stalled: registry.gauge(
                "posthorn_replica_stalled",
                "1 while this node rejects new clients because its replica of the connection directory \
                 lags behind the Raft log.",
            ),
            is_paused: registry.gauge(
                "posthorn_paused",
                "1 while this node has no lease and keeps its connections.",
            ),
            pauses: registry
                .counter("posthorn_pauses_total", "Pauses of this node because its lease ended."),
            is_overloaded: registry.gauge(
                "posthorn_overloaded",
                "1 while this node slows or rejects publishers or new clients because of its load.",
            ),
            delay_seconds: registry.seconds(
                "posthorn_scheduling_delay_seconds",
                "Time that work for clients waits for a thread, measured ten times a second.",
            ),
            publishes_waiting: registry.gauge(
                "posthorn_publishes_waiting",
                "Publishes that wait at this node because of overload or a pause.",
            ),
            publishes_refused: registry.counter(
                "posthorn_publishes_refused_total",
                "Publishes that this node rejected because of overload.",
            ),
        }
    }
}
