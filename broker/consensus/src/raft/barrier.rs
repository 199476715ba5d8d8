//! Checks that this replica has applied everything committed so far. All waiting callers share one
//! request to the leader.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use posthorn_cluster::directory::Directory;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::proposals::Proposals;
use crate::raft::machine::Replica;

const ATTEMPTS: u32 = 20;
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// No quorum answered: this node may be disconnected from the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("no quorum answered: this node may be disconnected from the cluster")]
pub struct NoQuorum;

/// The part of the directory that a replica must know to pass.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Knows {
    Everything,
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
    pub(crate) async fn wait(&self) -> Result<(), NoQuorum> {
        let (sender, receiver) = oneshot::channel();
        self.waiting.lock().push(sender);
        self.came.notify_one();
        timeout(self.wait_max, receiver).await.map_err(|_| NoQuorum)?.unwrap_or(Err(NoQuorum))
    }

    /// Sends a request whenever a caller waits. Never returns.
    pub(crate) async fn serve(self, proposals: Proposals, replica: Replica) {
        loop {
            self.came.notified().await;
            let waiting = std::mem::take(&mut *self.waiting.lock());
            if waiting.is_empty() {
                continue;
            }
            let next_at = proposals.pacing().between_barriers().map(|time| Instant::now() + time);
            let passed = timeout(self.wait_max, self.pass(&proposals, &replica)).await;
            let passed = passed.unwrap_or(Err(NoQuorum));
            for waiter in waiting {
                // The caller may have stopped waiting.
                let _ = waiter.send(passed);
            }
            if let Some(next_at) = next_at {
                sleep_until(next_at).await;
            }
        }
    }

    async fn pass(&self, proposals: &Proposals, replica: &Replica) -> Result<(), NoQuorum> {
        for _ in 0..ATTEMPTS {
            let epoch = || Some(replica.read(Directory::epoch));
            match proposals.read_index(self.wait_max).await {
                Ok(read) if self.knows == Knows::Everything => {
                    replica.wait_applied(read.index).await;
                    return Ok(());
                }
                Ok(read) if read.epoch == epoch() => return Ok(()),
                Ok(_) | Err(_) => sleep(RETRY_PAUSE).await,
            }
        }
        Err(NoQuorum)
    }
}
