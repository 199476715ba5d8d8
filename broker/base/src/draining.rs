//! The state of this node's *drain*, which is its graceful shutdown. Everything that depends on the
//! drain shares it.
//!
//! Each [`CancellationToken`] here is a flag that can be awaited. Cancelling the token sets the
//! flag, for good.

use std::time::Instant;

use posthorn_cluster::drain::{RemainingWork, ShutdownPhase};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// A cheap handle to start the drain and to follow its progress.
#[derive(Debug, Clone, Default)]
pub struct Draining {
    begun: CancellationToken,
    /// Set if all other nodes stop, too.
    ends_cluster: CancellationToken,
    /// Set once the node closes its clients.
    closing: CancellationToken,
    /// Set once the node has stopped serving.
    leaving: CancellationToken,
    progress: watch::Sender<Option<DrainProgress>>,
}

/// How far a drain has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DrainProgress {
    pub phase: ShutdownPhase,
    pub left: RemainingWork,
    /// The latest time at which the node leaves.
    pub ends_by: Instant,
}

impl Draining {
    /// Starts the drain. It cannot be cancelled.
    pub fn begin(&self) {
        self.begun.cancel();
    }

    /// Starts the drain while all other nodes stop, too. So this node does not wait for a majority
    /// of them.
    pub fn begin_with_cluster(&self) {
        self.ends_cluster.cancel();
        self.begin();
    }

    pub fn has_begun(&self) -> bool {
        self.begun.is_cancelled()
    }

    /// Returns once the drain has begun.
    pub async fn begun(&self) {
        self.begun.cancelled().await;
    }

    /// Whether the drain was started with [`Draining::begin_with_cluster`].
    pub fn ends_cluster(&self) -> bool {
        self.ends_cluster.is_cancelled()
    }

    /// Returns the last reported progress. `None` before a drain was requested.
    pub fn progress(&self) -> Option<DrainProgress> {
        *self.progress.borrow()
    }

    /// Returns the last reported phase. `None` before a drain was requested.
    pub fn phase(&self) -> Option<ShutdownPhase> {
        self.progress().map(|progress| progress.phase)
    }

    pub fn watch(&self) -> watch::Receiver<Option<DrainProgress>> {
        self.progress.subscribe()
    }

    /// Returns once this node has begun to close its clients.
    pub async fn closing(&self) {
        self.closing.cancelled().await;
    }

    /// Returns once this node has stopped serving.
    pub async fn leaving(&self) {
        self.leaving.cancelled().await;
    }

    /// Publishes the drain's progress, and wakes the tasks that wait for a phase that it has
    /// reached.
    pub fn report(&self, progress: DrainProgress) {
        if progress.phase == ShutdownPhase::Leaving {
            self.leaving.cancel();
        }
        self.progress.send_if_modified(|reported| {
            let previous = reported.replace(progress);
            previous != Some(progress)
        });
        if progress.phase >= ShutdownPhase::Closing {
            self.closing.cancel();
        }
    }
}
