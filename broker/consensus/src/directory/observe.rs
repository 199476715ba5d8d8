//! Updates the gauges of the directory and of raft.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::async_runtime::WatchReceiver as _;
use posthorn_telemetry::Metrics;
use posthorn_types::ids::NodeRun;

use crate::Consensus;
use crate::raft::types::RaftId;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The state of the task that updates the gauges.
struct DirectoryObserver {
    consensus: Consensus,
    metrics: Arc<Metrics>,
    /// The last known leader.
    leader: Option<RaftId>,
    /// When this node first saw each evicted [`NodeRun`] that still has connections in the
    /// directory. Those connections are called *orphans*.
    orphaned_since: BTreeMap<NodeRun, Instant>,
}

/// Updates the gauges every second, and counts each change of leader. Never returns.
pub(crate) async fn observe(consensus: Consensus, metrics: Arc<Metrics>) {
    let mut raft = consensus.raft.server_metrics();
    let mut observer =
        DirectoryObserver { consensus, metrics, leader: None, orphaned_since: BTreeMap::new() };
    let mut interval = tokio::time::interval(CHECK_INTERVAL);
    loop {
        tokio::select! {
            _ = interval.tick() => observer.update_gauges(),
            // Fails when raft ends, which is when the node ends.
            Ok(()) = raft.changed() => observer.on_leader(raft.borrow_watched().current_leader),
        }
    }
}

impl DirectoryObserver {
    fn update_gauges(&mut self) {
        let DirectoryObserver { consensus, metrics, .. } = self;
        let (entries, orphans) = consensus.replica.read(|directory| {
            (directory.len(), directory.runs_with_orphans().collect::<BTreeMap<_, _>>())
        });
        metrics.load.is_paused.set(f64::from(u8::from(consensus.lease().is_paused())));
        metrics.load.is_stalled.set(f64::from(u8::from(consensus.lease().is_behind())));

        let metrics = &metrics.directory;
        metrics.entries.set(entries as f64);
        metrics.orphans.set(orphans.values().sum::<u64>() as f64);

        // A gauge cannot hold 64 bits exactly.
        let digests = *consensus.replica.watch_digests().borrow();
        metrics.deployments_digest.set(f64::from(digests.deployments as u32));
        metrics.bans_digest.set(f64::from(digests.bans as u32));

        let raft = consensus.raft_status();
        let index = |index: Option<u64>| index.unwrap_or_default();
        metrics.applied_index.set(index(raft.applied_index) as f64);
        let lag = index(raft.committed_index).saturating_sub(index(raft.applied_index));
        metrics.lag_entries.set(lag as f64);
        let log_entries = match raft.last_log_index {
            Some(last) => {
                let purged_entries = raft.purged_index.map_or(0, |purged| purged + 1);
                (last + 1).saturating_sub(purged_entries)
            }
            None => 0,
        };
        metrics.log_entries.set(log_entries as f64);
        metrics.snapshot_index.set(index(raft.snapshot_index) as f64);
        metrics.term.set(raft.term as f64);
        metrics.voters.set(raft.members.iter().filter(|member| member.is_voter).count() as f64);
        let is_ready = consensus.lease().held().is_some() && !consensus.lease().is_behind();
        metrics.is_ready.set(f64::from(u8::from(is_ready)));

        let now = Instant::now();
        self.orphaned_since.retain(|run, _| orphans.contains_key(run));
        for run in orphans.into_keys() {
            self.orphaned_since.entry(run).or_insert(now);
        }
        let oldest = self.orphaned_since.values().min().map(|since| now - *since);
        metrics.orphans_oldest_seconds.set(oldest.unwrap_or_default().as_secs_f64());
    }

    /// Counts a change to another leader. The loss of a leader does not count.
    fn on_leader(&mut self, leader: Option<RaftId>) {
        if leader.is_some() && leader != self.leader {
            self.leader = leader;
            self.metrics.directory.leader_changes.increment(1);
        }
    }
}
