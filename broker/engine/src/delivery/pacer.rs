//! Wakes the members of a large audience a few at a time.
//!
//! Queueing a message for a client is cheap, and writing it is not. If a broadcast woke all connections at once, any other work
//! would wait behind them. Each API has up to one task for each thread that wakes its connections, and lets others run in between.
//! The further these are behind, the more messages a connection writes at once.

use std::collections::{HashMap, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use posthorn_core::delivery::handle::Handle;
use posthorn_core::delivery::host::Host;
use posthorn_types::sync::Mutex;
use tokio::runtime;

use crate::sessions::Attachment;

/// Connections that are woken together.
const SLICE: usize = 64;

/// A further task begins if this many connections wait for each.
const WAITING_PER_TASK: usize = 1024;

/// By API, while it has a task.
pub(super) struct Pacer<H: Host>(Mutex<HashMap<Arc<str>, Queue<H>>>);

struct Queue<H: Host> {
    /// A connection is here at most once.
    waiting: VecDeque<(Instant, Recipients<H>)>,
    len: usize,
    tasks: usize,
}

/// Connections that have got a message.
pub struct Recipients<H: Host>(Vec<Arc<Handle<H>>>);

impl<H: Host> Default for Pacer<H> {
    fn default() -> Pacer<H> {
        Pacer(Mutex::default())
    }
}

impl<H: Host> Default for Recipients<H> {
    fn default() -> Recipients<H> {
        Recipients(Vec::new())
    }
}

impl<H: Host<Attachment = Attachment>> Recipients<H> {
    pub(super) fn add(&mut self, handle: &Arc<Handle<H>>) {
        if handle.attachment.waker.defer() {
            self.0.push(handle.clone());
        }
    }
}

impl<H: Host<Attachment = Attachment>> Pacer<H> {
    /// Returns for how long other connections of the API have been waiting.
    pub(super) fn wake(
        self: &Arc<Self>,
        api: &Arc<str>,
        recipients: Recipients<H>,
        workers: &runtime::Handle,
    ) -> Duration {
        let (mut queues, now) = (self.0.lock(), Instant::now());
        let first = queues.get(api).and_then(|queue| queue.waiting.front());
        let behind = first.map_or(Duration::ZERO, |(since, _)| now - *since);
        if recipients.0.is_empty() {
            return behind;
        }
        let queue = queues.entry(api.clone()).or_insert(Queue {
            waiting: VecDeque::new(),
            len: 0,
            tasks: 0,
        });
        queue.len += recipients.0.len();
        queue.waiting.push_back((now, recipients));
        if queue.len > queue.tasks * WAITING_PER_TASK
            && queue.tasks < workers.metrics().num_workers()
        {
            queue.tasks += 1;
            drop(queues);
            let (pacer, api) = (self.clone(), api.clone());
            workers.spawn(poll_fn(move |context| {
                let Some(slice) = pacer.take(&api) else { return Poll::Ready(()) };
                slice.iter().for_each(|handle| handle.attachment.waker.wake_deferred());
                // Unlike `yield_now`, this queues the task behind those that it has woken.
                context.waker().wake_by_ref();
                Poll::Pending
            }));
        }
        behind
    }

    /// After `None`, the task must end.
    fn take(&self, api: &str) -> Option<Vec<Arc<Handle<H>>>> {
        let mut queues = self.0.lock();
        let queue = queues.get_mut(api)?;
        let Some((_, Recipients(handles))) = queue.waiting.front_mut() else {
            queue.tasks -= 1;
            if queue.tasks == 0 {
                queues.remove(api);
            }
            return None;
        };
        let slice = handles.split_off(handles.len().saturating_sub(SLICE));
        queue.waiting.pop_front_if(|(_, Recipients(handles))| handles.is_empty());
        queue.len -= slice.len();
        Some(slice)
    }
}
