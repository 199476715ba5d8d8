//! A *barrier* waits until this node's replica of the directory has applied everything committed so
//! far. It asks the leader how far that is. All waiting callers share one request.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use posthorn_cluster::directory::Directory;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::lease::state::LeaseState;
use crate::proposals::LeaderClient;
use crate::raft::state_machine::Replica;
use crate::raft::store::LogStore;

/// How many periods of `wait_max` a caller waits while this node has a lease and its replica keeps
/// up. Otherwise it waits for only one.
const WAIT_PERIODS_MAX: u32 = 3;
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// No quorum has responded: this node may be disconnected from the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("no quorum answered: this node may be disconnected from the cluster")]
pub struct NoQuorum;

/// The condition that a replica must meet to pass a barrier.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BarrierKind {
    /// It has applied everything that was committed.
    Everything,
    /// It has applied everything that was committed, and its disk has finished a sync.
    EverythingAndSync,
    /// It knows the current runs of all nodes. This needs no disk, unless they have changed.
    Runs,
}

type BarrierWaiter = oneshot::Sender<Result<(), NoQuorum>>;

/// A cheap handle to one kind of barrier. [`Barrier::serve`] must run for callers to pass.
#[derive(Clone)]
pub(crate) struct Barrier {
    /// Callers that arrived since the last request was sent. The response to an earlier request
    /// does not cover them.
    waiting: Arc<Mutex<Vec<BarrierWaiter>>>,
    /// Wakes the task in `serve` when a caller arrives.
    arrived: Arc<Notify>,
    wait_max: Duration,
    kind: BarrierKind,
}

impl Barrier {
    pub(crate) fn new(kind: BarrierKind, wait_max: Duration) -> Barrier {
        Barrier { waiting: Arc::default(), arrived: Arc::default(), wait_max, kind }
    }

    /// Returns once this replica meets the condition of this barrier's kind, for everything that
    /// was committed before the call.
    pub(crate) async fn wait(&self, lease: &LeaseState) -> Result<(), NoQuorum> {
        let (sender, mut receiver) = oneshot::channel();
        self.waiting.lock().push(sender);
        self.arrived.notify_one();

        for _ in 0..WAIT_PERIODS_MAX {
            match timeout(self.wait_max, &mut receiver).await {
                Ok(passed) => return passed.unwrap_or(Err(NoQuorum)),
                // This node has a lease, so there is a quorum, and the barrier is only slow.
                Err(_) if lease.held().is_some() && !lease.is_behind() => (),
                Err(_) => break,
            }
        }
        Err(NoQuorum)
    }

    /// Sends a request whenever a caller waits. Never returns.
    pub(crate) async fn serve(self, proposals: LeaderClient, replica: Replica, store: LogStore) {
        loop {
            self.arrived.notified().await;
            let waiting = std::mem::take(&mut *self.waiting.lock());
            if waiting.is_empty() {
                continue;
            }

            // A large cluster limits how often each node asks the leader.
            let next_at = proposals.pacing().between_barriers().map(|time| Instant::now() + time);
            // Only one kind of barrier needs a sync of the disk.
            let sync = async {
                self.kind != BarrierKind::EverythingAndSync || store.probe().await.is_ok()
            };
            let sync_and_catch_up = async {
                let (is_synced, ()) = tokio::join!(sync, self.catch_up(&proposals, &replica));
                is_synced
            };
            let outcome = match timeout(self.wait_max * WAIT_PERIODS_MAX, sync_and_catch_up).await {
                Ok(true) => Ok(()),
                Ok(false) | Err(_) => Err(NoQuorum),
            };
            for waiter in waiting {
                // The caller may have stopped waiting.
                let _ = waiter.send(outcome);
            }
            if let Some(next_at) = next_at {
                sleep_until(next_at).await;
            }
        }
    }

    /// Asks the leader, with retries, until the replica knows what this kind of barrier requires.
    async fn catch_up(&self, proposals: &LeaderClient, replica: &Replica) {
        loop {
            match proposals.read_index(self.wait_max).await {
                Ok(read) if self.kind != BarrierKind::Runs => {
                    replica.wait_applied(read.index).await;
                    return;
                }
                // The epoch counts joins and evictions. If it equals the leader's, this replica
                // knows the same runs.
                Ok(read) if read.epoch == Some(replica.read(Directory::epoch)) => return,
                Ok(_) | Err(_) => sleep(RETRY_PAUSE).await,
            }
        }
    }
}
