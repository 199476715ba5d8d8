//! Metrics of this node's data directory and disk. The help texts in the constructor explain the
//! fields.

use metrics::{Counter, Gauge, Histogram};

use crate::registry::metric_registry::Registry;

/// The handles of the metrics of Raft's log, the snapshots and the disk.
pub struct StorageMetrics {
    pub log_bytes: Gauge,
    pub log_first_index: Gauge,
    pub data_dir_bytes: Gauge,
    pub disk_free_bytes: Gauge,
    pub disk_reserve_bytes: Gauge,
    pub disk_is_low: Gauge,
    pub snapshot_bytes: Gauge,
    pub snapshot_seconds: Histogram,
    pub snapshots_received: Counter,
}

impl StorageMetrics {
    pub(crate) fn new(registry: &mut Registry) -> StorageMetrics {
        StorageMetrics {
            log_bytes: registry.gauge(
                "posthorn_raft_log_bytes",
                "Approximate size of the entries in this node's Raft log, in bytes.",
            ),
            log_first_index: registry.gauge(
                "posthorn_raft_log_first_index",
                "The index of the first entry in this node's Raft log.",
            ),
            data_dir_bytes: registry.gauge(
                "posthorn_data_dir_bytes",
                "Size of all files in this node's data directory, in bytes.",
            ),
            disk_free_bytes: registry.gauge(
                "posthorn_disk_free_bytes",
                "Free bytes on the disk of this node's data directory.",
            ),
            disk_reserve_bytes: registry.gauge(
                "posthorn_disk_reserve_bytes",
                "The value of node.disk_free_bytes_min: with less free space, this node shuts down.",
            ),
            disk_is_low: registry.gauge(
                "posthorn_disk_is_low",
                "1 while the disk has less free space than node.disk_free_bytes_min.",
            ),
            snapshot_bytes: registry.gauge(
                "posthorn_snapshot_bytes",
                "Size of this node's newest snapshot of the connection directory, in bytes.",
            ),
            snapshot_seconds: registry.seconds(
                "posthorn_snapshot_seconds",
                "Time to write a snapshot of the connection directory to the disk.",
            ),
            snapshots_received: registry.counter(
                "posthorn_snapshots_received_total",
                "Snapshots from the leader that replaced this node's connection directory.",
            ),
        }
    }
}
