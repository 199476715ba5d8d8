//! Lets concurrent publishes begin together, so that they share the packets to other nodes.
//!
//! A publish that finds another one in progress is probably part of a burst. It yields once, so
//! that the rest of the burst can be read and sent with it.

use std::sync::atomic::{AtomicUsize, Ordering};

/// Counts the publishes in progress, to detect that several arrive at once.
#[derive(Default)]
pub(crate) struct PublishBursts {
    in_progress: AtomicUsize,
}

/// A guard that counts one publish as in progress until it is dropped. Unlike a `CountPermit`, it
/// borrows its counter, which saves two atomic operations.
pub(crate) struct PublishInProgress<'b>(&'b PublishBursts);

impl PublishBursts {
    /// Counts a publish as in progress. If another one is in progress too, yields once, so that
    /// this thread first reads the requests that have arrived meanwhile.
    pub(crate) async fn gather(&self) -> PublishInProgress<'_> {
        let others = self.in_progress.fetch_add(1, Ordering::Relaxed);
        let guard = PublishInProgress(self);
        if others > 0 {
            tokio::task::yield_now().await;
        }
        guard
    }
}

impl Drop for PublishInProgress<'_> {
    fn drop(&mut self) {
        self.0.in_progress.fetch_sub(1, Ordering::Relaxed);
    }
}
