//! Requests snapshots, which limit the size of the log, and measures disk usage.
//!
//! Entries differ in size by a factor of a thousand, so this module counts their bytes as well as
//! their number. A snapshot also waits until the log has become as large as the last snapshot. So
//! the disk writes each byte of the replicated state only a few times, however large that state is.
//!
//! After a snapshot, Raft keeps some of the entries that it covers, for slow followers. If the log
//! is still too large, this module purges those, too.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use posthorn_config::node::ClusterSettings;
use posthorn_telemetry::Metrics;
use tracing::warn;

use crate::Consensus;
use crate::raft::data_dir::free_bytes;
use crate::raft::snapshot::Snapshots;
use crate::raft::store::LogStore;
use crate::raft::types::{Raft, RaftId};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Smaller snapshots are cheap, so they need not wait for the log to become as large.
const SMALL_SNAPSHOT_BYTES: u64 = 1024 * 1024;
/// The data directory is measured once in this many checks of the log.
const CHECKS_PER_MEASUREMENT: u32 = 10;
/// Old log entries are freed from memory once in this many checks. They stay on the disk. Each
/// release frees only the entries stored before the previous one, so an entry stays in memory for
/// at least one such period, unless the store exceeds its limits for memory. By then, followers
/// that keep up have received it.
const CHECKS_PER_RELEASE: u32 = 4;

/// The task that keeps the log small, and reports the sizes on disk.
pub(crate) struct Compaction {
    raft: Raft,
    store: LogStore,
    snapshots: Snapshots,
    data_dir: PathBuf,
    limits: SnapshotThresholds,
    metrics: Arc<Metrics>,
}

/// How large the log after the last snapshot may grow before the next snapshot is due.
struct SnapshotThresholds {
    entries: u64,
    bytes: u64,
    /// The size that the log must also reach, in percent of the last snapshot's size.
    percent: u64,
}

impl Compaction {
    pub(crate) fn new(
        consensus: &Consensus,
        store: &LogStore,
        snapshots: Snapshots,
        data_dir: PathBuf,
        settings: &ClusterSettings,
        metrics: Arc<Metrics>,
    ) -> Compaction {
        let raft = consensus.raft.clone();
        let store = store.clone();
        let limits = SnapshotThresholds::new(settings, store.identity().raft_id);
        Compaction { raft, store, snapshots, data_dir, limits, metrics }
    }

    /// Checks the log regularly. Never returns.
    pub(crate) async fn run(self) {
        let mut interval = tokio::time::interval(CHECK_INTERVAL);
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut checks = 0;
        loop {
            interval.tick().await;
            if checks % CHECKS_PER_MEASUREMENT == 0 {
                self.measure().await;
            }
            if checks % CHECKS_PER_RELEASE == 0 {
                self.store.release_old_entries();
            }
            checks += 1;
            self.compact().await;
        }
    }

    /// Requests a snapshot or a purge of the log, if one is due.
    async fn compact(&self) {
        let (applied, snapshot, purged) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let applied = metrics.last_applied.map_or(0, |last| last.index + 1);
            (applied, metrics.snapshot, metrics.purged)
        };
        // The number of entries that the last snapshot covers.
        let covered = snapshot.map_or(0, |last| last.index + 1);
        let log_bytes = self.store.log_bytes(0); // The whole log.
        let uncovered_bytes = self.store.log_bytes(covered);
        let uncovered_entries = applied.saturating_sub(covered);
        let snapshot_bytes = self.snapshots.current().map_or(0, |last| last.snapshot.bytes());

        self.metrics.storage.log_bytes.set(log_bytes as f64);
        let purged_entries = purged.map_or(0, |last| last.index + 1);
        self.metrics.storage.log_first_index.set(purged_entries as f64);

        let requested = if self.limits.exceeded(uncovered_entries, uncovered_bytes, snapshot_bytes)
        {
            self.raft.trigger().snapshot().await
        } else if let Some(last) = snapshot
            && log_bytes > self.limits.bytes.max(snapshot_bytes)
            && purged < snapshot
        {
            // The log is too large, and still has entries that the snapshot covers.
            self.raft.trigger().purge_log(last.index).await
        } else {
            Ok(())
        };
        if let Err(error) = requested {
            warn!(%error, "cannot compact the log");
        }
    }

    /// Updates the gauges for the used and the free space.
    async fn measure(&self) {
        let dir = self.data_dir.clone();
        let sizes = move || Ok::<_, io::Error>((bytes_below(&dir)?, free_bytes(&dir)?));
        match tokio::task::spawn_blocking(sizes).await {
            Ok(Ok((used, free))) => {
                self.metrics.storage.data_dir_bytes.set(used as f64);
                self.metrics.storage.disk_free_bytes.set(free as f64);
            }
            Ok(Err(error)) => warn!(%error, "cannot measure the data directory"),
            // The runtime is shutting down.
            Err(_) => (),
        }
    }
}

impl SnapshotThresholds {
    /// Derives the thresholds from the settings. The random `raft_id` varies them, so that the
    /// nodes write their snapshots at different times.
    fn new(settings: &ClusterSettings, raft_id: RaftId) -> SnapshotThresholds {
        let entries = settings.snapshot_entries;
        SnapshotThresholds {
            entries: entries + raft_id % (entries / 2),
            bytes: settings.snapshot_bytes,
            percent: 100 + raft_id % 25,
        }
    }

    /// Whether a snapshot is due for a log that has this many entries and bytes after the last one.
    fn exceeded(&self, entries: u64, bytes: u64, last_snapshot_bytes: u64) -> bool {
        let is_due = entries >= self.entries || bytes > self.bytes;
        // The log must also be about as large as the last snapshot (`percent` of it), so that a
        // large state is not rewritten for a small log. It may fall short by
        // `SMALL_SNAPSHOT_BYTES`, so a small snapshot never waits.
        is_due && bytes + SMALL_SNAPSHOT_BYTES >= last_snapshot_bytes * self.percent / 100
    }
}

/// Returns the total size of the files below a directory. Ignores files that disappear meanwhile.
fn bytes_below(dir: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => bytes += bytes_below(&entry.path())?,
            Ok(metadata) => bytes += metadata.len(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => (),
            Err(error) => return Err(error),
        }
    }
    Ok(bytes)
}
