//! Tracks whether this node may *act* (accept messages and start calls), and under which run. Any
//! thread can read this state at any time.
//!
//! A [`NodeRun`]'s *lease* is the time for which it may act without hearing from a leader. A run
//! whose lease has ended is *paused*.
//!
//! Each read compares the lease's end with the clock, so a late timer cannot extend a lease.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use posthorn_base::clock::boot_now;
use posthorn_cluster::leases::liveness::BootTime;
use posthorn_cluster::leases::run_lifecycle::RunPhase;
use posthorn_cluster::membership::promotions::PromotionWait;
use posthorn_types::ids::{NodeId, NodeRun};
use posthorn_types::lease::LeaseStatus;
use tokio::sync::{Notify, watch};

/// This node's current run and its lease, shared between all threads.
pub struct LeaseState {
    node: NodeId,
    /// Whether the node acts even while it is paused (`cluster.serve_without_quorum`).
    serves_without_quorum: bool,
    /// The incarnation of the current run. 0 between two runs.
    incarnation: AtomicU32,
    /// When the lease ends, in microseconds of the boot clock.
    ends_at: AtomicU64,
    /// The incarnation of the run that has deregistered at shutdown. 0 before that.
    left_incarnation: AtomicU32,
    /// When the last pause ended.
    resumed_at: Mutex<Option<Instant>>,
    /// Notified when the lease is extended or the run ends.
    changed: Notify,
    /// Whether the node is *ready*: it held the lease at the last call of `notify_watchers`.
    ready: watch::Sender<bool>,
    /// The phase of the run. `None` until the node belongs to a cluster.
    pub(super) phase: Mutex<Option<RunPhase>>,
    /// Whether the node is shutting down.
    pub(crate) is_leaving: AtomicBool,
    /// Whether this node's replica does not keep up with Raft's log.
    pub(super) is_behind: AtomicBool,
    /// The wait of this process until the cluster's voters are complete.
    pub(crate) promotion_wait: Mutex<PromotionWait>,
    /// The highest log index that a leader has reported as applied, or 0.
    pub(crate) leader_index: AtomicU64,
}

impl LeaseState {
    pub(crate) fn new(node: NodeId, serves_without_quorum: bool) -> LeaseState {
        LeaseState {
            node,
            serves_without_quorum,
            incarnation: AtomicU32::new(0),
            ends_at: AtomicU64::new(0),
            left_incarnation: AtomicU32::new(0),
            resumed_at: Mutex::new(None),
            changed: Notify::new(),
            ready: watch::Sender::new(false),
            phase: Mutex::new(None),
            is_leaving: AtomicBool::new(false),
            is_behind: AtomicBool::new(false),
            promotion_wait: Mutex::default(),
            leader_index: AtomicU64::new(0),
        }
    }

    /// Returns the run that has this node's connections, paused or not.
    pub fn run(&self) -> Option<NodeRun> {
        self.load_run(&self.incarnation)
    }

    /// Returns the run while it has a lease. It has then certainly not been evicted.
    pub fn held(&self) -> Option<NodeRun> {
        let is_valid = micros(boot_now()) < self.ends_at.load(Ordering::SeqCst);
        if is_valid { self.run() } else { None }
    }

    pub fn status(&self) -> LeaseStatus {
        let held = self.held();
        LeaseStatus {
            run: held.or_else(|| self.run()),
            is_held: held.is_some(),
            left: self.left(),
            serves_without_quorum: self.serves_without_quorum,
        }
    }

    /// Returns the run under which this node may accept a message or start a call right now.
    pub fn may_act(&self) -> Option<NodeRun> {
        if self.serves_without_quorum { self.run() } else { self.held() }
    }

    /// Waits until this node may act as `run`, and returns true. Returns false if the run ends
    /// instead.
    pub async fn wait_to_act(&self, run: NodeRun) -> bool {
        loop {
            // Subscribe before the checks, so that no change after them is missed.
            let changed = self.changed.notified();
            if self.may_act() == Some(run) {
                return true;
            }
            if self.run() != Some(run) {
                return false;
            }
            changed.await;
        }
    }

    /// Whether this node's replica does not keep up with Raft's log.
    pub fn is_behind(&self) -> bool {
        self.is_behind.load(Ordering::Relaxed)
    }

    /// Whether there is a run, but its lease has ended.
    pub fn is_paused(&self) -> bool {
        self.held().is_none() && self.run().is_some()
    }

    /// Returns the last moment at which this node was paused. During a pause, that is now.
    pub fn last_paused_at(&self) -> Option<Instant> {
        if self.is_paused() { Some(Instant::now()) } else { *self.resumed_at.lock() }
    }

    pub fn serves_without_quorum(&self) -> bool {
        self.serves_without_quorum
    }

    /// Returns the run that has deregistered at shutdown, if any.
    pub fn left(&self) -> Option<NodeRun> {
        self.load_run(&self.left_incarnation)
    }

    /// Ends the run and its lease, and records that it has deregistered.
    pub(crate) fn leave(&self, run: NodeRun) {
        self.left_incarnation.store(run.incarnation, Ordering::SeqCst);
        self.end();
    }

    pub(crate) fn watch_ready(&self) -> watch::Receiver<bool> {
        self.ready.subscribe()
    }

    pub(crate) fn phase(&self) -> Option<RunPhase> {
        *self.phase.lock()
    }

    /// Starts a run with its first lease.
    pub(super) fn begin(&self, run: NodeRun, ends_at: BootTime) {
        self.ends_at.store(micros(ends_at), Ordering::SeqCst);
        self.incarnation.store(run.incarnation, Ordering::SeqCst);
        self.notify_watchers();
    }

    /// Moves the end of the lease. Returns whether this has ended a pause.
    pub(super) fn extend(&self, ends_at: BootTime) -> bool {
        let was_paused = self.is_paused();
        if was_paused {
            *self.resumed_at.lock() = Some(Instant::now());
        }
        self.ends_at.store(micros(ends_at), Ordering::SeqCst);
        self.notify_watchers();
        was_paused
    }

    /// Ends the current run.
    pub(super) fn end(&self) {
        self.incarnation.store(0, Ordering::SeqCst);
        self.notify_watchers();
    }

    /// Updates the readiness, and wakes the tasks that wait for a change.
    pub(super) fn notify_watchers(&self) {
        self.ready.send_if_modified(|is_ready| {
            let was_ready = *is_ready;
            *is_ready = self.held().is_some();
            *is_ready != was_ready
        });
        self.changed.notify_waiters();
    }

    /// Loads an incarnation as a run of this node. 0 stands for none.
    fn load_run(&self, incarnation: &AtomicU32) -> Option<NodeRun> {
        let incarnation = incarnation.load(Ordering::SeqCst);
        if incarnation == 0 {
            return None;
        }
        Some(NodeRun { node: self.node, incarnation })
    }
}

fn micros(time: BootTime) -> u64 {
    u64::try_from(time.0.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt as _;

    use super::*;

    const RUN: NodeRun = NodeRun { node: NodeId(3), incarnation: 7 };
    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn a_node_without_a_lease_waits_until_it_is_renewed_or_the_run_ends() {
        for is_renewed in [true, false] {
            let lease = LeaseState::new(RUN.node, false);
            lease.begin(RUN, boot_now());
            assert_eq!((lease.may_act(), lease.run()), (None, Some(RUN)));
            let mut waiting = Box::pin(lease.wait_to_act(RUN));
            assert_eq!(waiting.as_mut().now_or_never(), None);
            if is_renewed {
                assert!(lease.extend(boot_now() + HOUR));
            } else {
                lease.end();
            }
            assert_eq!(waiting.now_or_never(), Some(is_renewed));
        }
    }

    #[test]
    fn a_run_that_has_deregistered_no_longer_acts() {
        let lease = LeaseState::new(RUN.node, true);
        lease.begin(RUN, boot_now() + HOUR);
        lease.leave(RUN);
        lease.extend(boot_now() + HOUR);
        assert_eq!((lease.may_act(), lease.left()), (None, Some(RUN)));
    }
}
