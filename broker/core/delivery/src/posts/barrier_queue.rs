//! Holds the requests for connections that this node does not know, in the order of their arrival.
//!
//! The requests wait for a *barrier*, which brings this node's replica of the directory up to date.
//! A connection that is still unknown afterwards is gone.
//!
//! That conclusion only holds for the requests that arrived before the barrier began, which the
//! barrier *covers*. A later request may be for a connection that was registered after the barrier
//! began. It needs another barrier.

use std::collections::BTreeMap;
use std::mem;
use std::ops::RangeBounds;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use posthorn_types::ids::ConnectionId;
use posthorn_types::sync::Mutex;

/// Maximum number of requests in one queue.
const WAITING_MAX: usize = 16 * 1024;

/// The requests that wait for barriers, by connection. `T` is a request.
pub(super) struct BarrierQueue<T> {
    waiting: Mutex<WaitingRequests<T>>,
    /// Number of connections that requests wait for. It is usually 0, and then the lock is not
    /// taken.
    connections: AtomicUsize,
}

/// The work that the caller must start for a new request.
pub(super) struct NeededWork {
    /// Whether the caller must begin a barrier for the connection.
    pub(super) barrier: bool,
    /// Whether the caller must start the timer that calls [`BarrierQueue::on_timer`].
    pub(super) timer: bool,
}

struct WaitingRequests<T> {
    /// The waiting requests, oldest first. A connection has an entry while its barrier is in
    /// progress, even if the entry is empty.
    by_connection: BTreeMap<ConnectionId, Vec<WaitingRequest<T>>>,
    count: usize,
    /// Whether the timer is running that looks for *late* requests, whose deadline has passed.
    is_timer_running: bool,
}

struct WaitingRequest<T> {
    request: T,
    deadline: Instant,
    /// Whether the barrier in progress covers the request.
    is_covered: bool,
}

impl<T> Default for BarrierQueue<T> {
    fn default() -> BarrierQueue<T> {
        let waiting =
            WaitingRequests { by_connection: BTreeMap::new(), count: 0, is_timer_running: false };
        BarrierQueue { waiting: Mutex::new(waiting), connections: AtomicUsize::new(0) }
    }
}

impl<T> BarrierQueue<T> {
    /// Whether a barrier is in progress for the connection, so that new requests must queue behind
    /// the waiting ones.
    pub(super) fn has(&self, connection: ConnectionId) -> bool {
        self.connections.load(Ordering::Acquire) > 0
            && self.waiting.lock().by_connection.contains_key(&connection)
    }

    /// Queues a request, and returns the work that the caller must start. Returns the request as
    /// the error if the queue is full.
    pub(super) fn push(
        &self,
        connection: ConnectionId,
        deadline: Instant,
        request: T,
    ) -> Result<NeededWork, T> {
        let mut waiting = self.waiting.lock();
        if waiting.count >= WAITING_MAX {
            return Err(request);
        }

        waiting.count += 1;
        let is_first = !waiting.by_connection.contains_key(&connection);
        let entry = WaitingRequest { request, deadline, is_covered: is_first };
        waiting.by_connection.entry(connection).or_default().push(entry);
        self.connections.store(waiting.by_connection.len(), Ordering::Release);
        let needs_timer = !waiting.is_timer_running;
        waiting.is_timer_running = true;
        Ok(NeededWork { barrier: is_first, timer: needs_timer })
    }

    /// Takes all requests for a connection. Call this until it returns `None`, which means that no
    /// request is left. Until then, [`BarrierQueue::has`] stays true, so that new requests do not
    /// overtake those that the caller is still sending.
    pub(super) fn take(&self, connection: ConnectionId) -> Option<Vec<T>> {
        let mut waiting = self.waiting.lock();
        let taken = mem::take(waiting.by_connection.get_mut(&connection)?);
        waiting.count -= taken.len();
        if taken.is_empty() {
            self.forget(&mut waiting, connection);
            return None;
        }
        Some(taken.into_iter().map(|entry| entry.request).collect())
    }

    /// Takes the requests that the last barrier covers. Also returns whether others remain, for
    /// which the caller must begin the next barrier.
    pub(super) fn take_covered(&self, connection: ConnectionId) -> (Vec<T>, bool) {
        let mut waiting = self.waiting.lock();
        let entries = waiting.by_connection.entry(connection).or_default();
        let covered = entries.extract_if(.., |entry| entry.is_covered);
        let covered: Vec<_> = covered.map(|entry| entry.request).collect();
        // The next barrier covers the remaining requests.
        for entry in entries.iter_mut() {
            entry.is_covered = true;
        }
        let needs_barrier = !entries.is_empty();
        waiting.count -= covered.len();
        if !needs_barrier {
            self.forget(&mut waiting, connection);
        }
        (covered, needs_barrier)
    }

    /// Takes those requests for a connection that are past their deadline.
    pub(super) fn take_late(&self, now: Instant, connection: ConnectionId) -> Vec<T> {
        self.waiting.lock().take_late(now, connection..=connection)
    }

    /// Takes all requests that are past their deadline. Also returns whether the caller must start
    /// the timer again.
    pub(super) fn on_timer(&self, now: Instant) -> (Vec<T>, bool) {
        let mut waiting = self.waiting.lock();
        let late = waiting.take_late(now, ..);
        waiting.is_timer_running = waiting.count > 0;
        (late, waiting.is_timer_running)
    }

    /// The number of waiting requests plus the number of barriers in progress.
    pub(super) fn len(&self) -> usize {
        let waiting = self.waiting.lock();
        waiting.count + waiting.by_connection.len()
    }

    fn forget(&self, waiting: &mut WaitingRequests<T>, connection: ConnectionId) {
        waiting.by_connection.remove(&connection);
        self.connections.store(waiting.by_connection.len(), Ordering::Release);
    }
}

impl<T> WaitingRequests<T> {
    fn take_late(&mut self, now: Instant, connections: impl RangeBounds<ConnectionId>) -> Vec<T> {
        let mut late = Vec::new();
        for (_, entries) in self.by_connection.range_mut(connections) {
            let entries = entries.extract_if(.., |entry| entry.deadline <= now);
            late.extend(entries.map(|entry| entry.request));
        }
        self.count -= late.len();
        late
    }
}
