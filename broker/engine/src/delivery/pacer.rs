//! Wakes the members of a large audience a few at a time.
//!
//! Queueing a message for a client is cheap, and writing it is not. If a broadcast woke all connections at once, any other work
//! would wait behind them. Each API has one task that wakes its connections, and lets others run in between. The further it is
//! behind, the more messages a connection writes at once.

use std::collections::{HashMap, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use posthorn_core::delivery::handle::Handle;
use posthorn_core::delivery::host::Host;

use crate::sessions::Attachment;

/// Connections that are woken together.
const SLICE: usize = 64;

/// By API, while its task runs. A connection is in the queue at most once.
pub(super) struct Pacer<H: Host>(Mutex<HashMap<Arc<str>, VecDeque<(Instant, Handles<H>)>>>);

type Handles<H> = Vec<Arc<Handle<H>>>;

/// The connections that have got one message.
pub struct Recipients<H: Host> {
    count: usize,
    handles: Handles<H>,
}

impl<H: Host> Default for Pacer<H> {
    fn default() -> Pacer<H> {
        Pacer(Mutex::default())
    }
}

impl<H: Host> Default for Recipients<H> {
    fn default() -> Recipients<H> {
        Recipients { count: 0, handles: Vec::new() }
    }
}

impl<H: Host<Attachment = Attachment>> Recipients<H> {
    /// The first few are woken at once.
    pub(super) fn add(&mut self, handle: &Arc<Handle<H>>) {
        self.count += 1;
        if self.count <= SLICE {
            handle.attachment.waker.wake();
        } else if handle.attachment.waker.defer() {
            self.handles.push(handle.clone());
        }
    }
}

impl<H: Host<Attachment = Attachment>> Pacer<H> {
    /// Returns for how long other connections of the API have been waiting.
    pub(super) fn wake(self: &Arc<Self>, api: &Arc<str>, recipients: Recipients<H>) -> Duration {
        let Recipients { count, handles } = recipients;
        if count <= SLICE {
            return Duration::ZERO;
        }
        let (mut queues, now) = (self.0.lock(), Instant::now());
        let is_new = !queues.contains_key(api);
        let queue = queues.entry(api.clone()).or_default();
        let behind = queue.front().map_or(Duration::ZERO, |(since, _)| now - *since);
        if !handles.is_empty() {
            queue.push_back((now, handles));
        }
        drop(queues);
        if is_new {
            let (pacer, api) = (self.clone(), api.clone());
            tokio::spawn(poll_fn(move |context| {
                let Some(slice) = pacer.take(&api) else { return Poll::Ready(()) };
                slice.iter().for_each(|handle| handle.attachment.waker.wake_deferred());
                // Unlike `yield_now`, this queues the task behind those that it has woken.
                context.waker().wake_by_ref();
                Poll::Pending
            }));
        }
        behind
    }

    fn take(&self, api: &str) -> Option<Handles<H>> {
        let mut queues = self.0.lock();
        let queue = queues.get_mut(api)?;
        let Some((_, handles)) = queue.front_mut() else {
            queues.remove(api);
            return None;
        };
        let slice = handles.split_off(handles.len().saturating_sub(SLICE));
        queue.pop_front_if(|(_, handles)| handles.is_empty());
        Some(slice)
    }
}
