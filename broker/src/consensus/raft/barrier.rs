//! Checks that this replica has applied everything committed so far. All waiting callers share one
//! request to the leader.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{sleep, timeout};

use crate::consensus::proposals::Proposals;
use crate::consensus::raft::machine::Replica;

const ATTEMPTS: u32 = 20;
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// No quorum answered: this node may be disconnected from the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("no quorum answered: this node may be disconnected from the cluster")]
pub struct NoQuorum;

type Waiter = oneshot::Sender<Result<(), NoQuorum>>;

#[derive(Clone)]
pub(crate) struct Barrier {
    /// Callers that arrived since the last request was sent. The answer to an earlier request does
    /// not cover them.
    waiting: Arc<Mutex<Vec<Waiter>>>,
    came: Arc<Notify>,
    wait_max: Duration,
}

impl Barrier {
    pub(crate) fn new(wait_max: Duration) -> Barrier {
        Barrier { waiting: Arc::default(), came: Arc::default(), wait_max }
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
            let passed = timeout(self.wait_max, self.pass(&proposals, &replica)).await;
            let passed = passed.unwrap_or(Err(NoQuorum));
            for waiter in waiting {
                // The caller may have stopped waiting.
                let _ = waiter.send(passed);
            }
        }
    }

    async fn pass(&self, proposals: &Proposals, replica: &Replica) -> Result<(), NoQuorum> {
        for _ in 0..ATTEMPTS {
            if let Ok(index) = proposals.read_index(self.wait_max).await {
                replica.wait_applied(index).await;
                return Ok(());
            }
            sleep(RETRY_PAUSE).await;
        }
        Err(NoQuorum)
    }
}
