//! Holds back the publishes of a new process until it knows the other nodes' *rules*, which say for
//! which topics messages are stored in a history. An earlier publish could bypass such a history.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};

use posthorn_types::sync::Mutex;

use crate::host::BoxThen;

/// A queue of callbacks, which run in their order and without its lock.
#[derive(Default)]
pub(super) struct DeferredPublishes {
    /// Whether new callbacks are queued instead of run.
    is_holding: AtomicBool,
    queue: Mutex<CallbackQueue>,
}

#[derive(Default)]
struct CallbackQueue {
    /// The waiting callbacks. The limit for publishes in flight bounds their number.
    callbacks: VecDeque<BoxThen<()>>,
    /// Whether a thread is running the callbacks. A second thread would mix up their order.
    is_releasing: bool,
}

impl DeferredPublishes {
    pub(super) fn hold(&self) {
        self.is_holding.store(true, Ordering::Release);
    }

    pub(super) fn is_holding(&self) -> bool {
        self.is_holding.load(Ordering::Acquire)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.lock().callbacks.is_empty()
    }

    /// Queues the callback, or runs it if the queue was released. Returns whether it is the first
    /// that waits.
    pub(super) fn push(&self, callback: BoxThen<()>) -> bool {
        let mut queue = self.queue.lock();
        if !self.is_holding() {
            drop(queue);
            callback(());
            return false;
        }
        queue.callbacks.push_back(callback);
        queue.callbacks.len() == 1
    }

    /// Runs all callbacks, including those that are pushed meanwhile, and then stops holding.
    /// Returns at once if another call is already doing so.
    pub(super) fn release(&self) {
        let was_releasing = std::mem::replace(&mut self.queue.lock().is_releasing, true);
        if was_releasing {
            return;
        }
        while let Some(callback) = self.pop_or_finish() {
            callback(());
        }
    }

    /// Removes the next callback. If there is none, stops holding new ones.
    fn pop_or_finish(&self) -> Option<BoxThen<()>> {
        let mut queue = self.queue.lock();
        debug_assert!(queue.is_releasing, "two threads could run the callbacks");
        if queue.callbacks.is_empty() {
            queue.is_releasing = false;
            self.is_holding.store(false, Ordering::Release);
        }
        queue.callbacks.pop_front()
    }
}
