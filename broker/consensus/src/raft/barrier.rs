//! Checks that this replica has applied everything committed so far. All waiting callers share one
//! request to the leader.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use posthorn_cluster::directory::Directory;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::lease::state::LeaseState;
use crate::proposals::Proposals;
use crate::raft::machine::Replica;
use crate::raft::store::LogStore;

/// A node that is well waits this many times as long.
const PATIENCE: u32 = 3;
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// No quorum answered: this node may be disconnected from the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("no quorum answered: this node may be disconnected from the cluster")]
pub struct NoQuorum;

/// The part of the directory that a replica must know to pass.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Knows {
    Everything,
    /// The same, and its disk must finish a sync.
    Provably,
    /// The current runs. This needs no disk, unless they have changed.
    Runs,
}

type Waiter = oneshot::Sender<Result<(), NoQuorum>>;

#[derive(Clone)]
pub(crate) struct Barrier {
    /// Callers that arrived since the last request was sent. The answer to an earlier request does
    /// not cover them.
    waiting: Arc<Mutex<Vec<Waiter>>>,
    came: Arc<Notify>,
    wait_max: Duration,
    knows: Knows,
}

impl Barrier {
    pub(crate) fn new(knows: Knows, wait_max: Duration) -> Barrier {
        Barrier { waiting: Arc::default(), came: Arc::default(), wait_max, knows }
    }

    /// Returns once this replica has applied everything that was committed before the call.
    pub(crate) async fn wait(&self, lease: &LeaseState) -> Result<(), NoQuorum> {
        let (sender, mut receiver) = oneshot::channel();
        self.waiting.lock().push(sender);
        self.came.notify_one();
        for _ in 0..PATIENCE {
            match timeout(self.wait_max, &mut receiver).await {
                Ok(passed) => return passed.unwrap_or(Err(NoQuorum)),
                // There is a quorum, so this is only slow.
                Err(_) if lease.held().is_some() && !lease.is_behind() => (),
                Err(_) => break,
            }
        }
        Err(NoQuorum)
    }

    /// Sends a request whenever a caller waits. Never returns.
    pub(crate) async fn serve(self, proposals: Proposals, replica: Replica, store: LogStore) {
        loop {
            self.came.notified().await;
            let waiting = std::mem::take(&mut *self.waiting.lock());
            if waiting.is_empty() {
                continue;
            }
            let next_at = proposals.pacing().between_barriers().map(|time| Instant::now() + time);
            let synced = async { self.knows != Knows::Provably || store.probe().await.is_ok() };
            let passed = async { tokio::join!(synced, self.pass(&proposals, &replica)).0 };
            let passed = timeout(self.wait_max * PATIENCE, passed).await;
            let passed = if passed == Ok(true) { Ok(()) } else { Err(NoQuorum) };
            for waiter in waiting {
                // The caller may have stopped waiting.
                let _ = waiter.send(passed);
            }
            if let Some(next_at) = next_at {
                sleep_until(next_at).await;
            }
        }
    }

    async fn pass(&self, proposals: &Proposals, replica: &Replica) {
        loop {
            let epoch = || Some(replica.read(Directory::epoch));
            match proposals.read_index(self.wait_max).await {
                Ok(read) if self.knows != Knows::Runs => {
                    replica.wait_applied(read.index).await;
                    return;
                }
                Ok(read) if read.epoch == epoch() => return,
                Ok(_) | Err(_) => sleep(RETRY_PAUSE).await,
            }
        }
    }
}
