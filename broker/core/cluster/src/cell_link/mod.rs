//! The link over which one node forwards calls to another cell, which is a separate cluster. It
//! decides which streams to open, what to send on them, and the outcome of each call.
//!
//! ```text
//!               a stream opens
//! Connecting ───────────────────> Up ──── silence ────> Down
//!     │  ^─── the stream ends ────┘ ^── a stream opens ──┘ ^
//!     └────────────────── after `STREAM_WAIT_MAX` ─────────┘
//! ```
//!
//! The link sends calls on a *stream*, which ends at one node of the other cell (the *other side*).
//! Only the *current* stream takes new calls. The bytes that it has sent and the other side has not
//! read are limited to a *window*, so that no call grows old on its way. If the stream falls
//! silent, the link *dials* (tries to open) another, and goes on with the first that responds.
//!
//! A stream that is no longer current is an *earlier* one. It ends in these steps:
//!
//! 1. Each of its calls in flight *holds* its *order key*: later calls with that key wait in the
//!    queue, so that they cannot overtake it on the new stream (`replace_current`).
//! 2. A call releases its hold when the other side has queued it, or when it leaves the stream.
//! 3. If the stream is silent or closed, the link waits until the other side would reject its calls
//!    as too old. Then it *recalls* them: it takes them back, and repeats those that it may.
//! 4. The stream is closed once it has no calls left (`close_if_idle`).
//!
//! Invariants:
//!
//! * Each call ends once: with its response, or with [`LinkAction::Fail`] at its deadline at the
//!   latest.
//! * The other side never reads a call after the call has ended, or after it was sent again. To
//!   ensure that, the other side [rejects](may_read) old calls, and the link waits until a call is
//!   that old before it sends the call again.
//! * A call that the other cell may have read is sent again only if it is repeatable. Without a
//!   response, its outcome is unknown.
//! * Calls with one order key are first read in the order of their arrival. The exception is a
//!   repeated call whose rejection was lost.
//! * The link itself never reports that a client's connection is gone.
//!
//! Checked by `each_call_ends_once_in_time_in_order_and_with_a_true_outcome`.

mod queue;
mod stream;
#[cfg(test)]
mod tests;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use posthorn_types::backoff::Backoff;
use posthorn_types::message::outcome::CellFault;

pub use crate::cell_link::queue::LinkCall;
use crate::cell_link::queue::{LinkQueue, NumberedCall};
use crate::cell_link::stream::{InFlightCall, LinkStream, StreamHealth, WINDOW_INITIAL};

/// How long calls wait for a stream, after the start or after the end of the last one.
pub const STREAM_WAIT_MAX: Duration = Duration::from_secs(2);
/// A stream is closed if nothing arrives for this long after a ping.
pub const SILENCE_MAX: Duration = Duration::from_secs(5);
/// The other side rejects a call that may have been on its way for longer.
const TRANSIT_MAX: Duration = Duration::from_secs(3);
/// The most calls that can be queued or in flight.
pub const CALLS_MAX: usize = 64 * 1024;
/// The most bytes that these calls can have.
pub const BYTES_MAX: usize = 64 * 1024 * 1024;
/// The pauses between the attempts to open a stream.
const BACKOFF: Backoff = Backoff::from_millis(50, 1000);
/// How long an attempt to open a stream runs alone. A slower one may have met a dead node, so the
/// next one begins beside it.
const DIAL_STAGGER: Duration = Duration::from_millis(750);
/// Replaces `DIAL_STAGGER` once the link is down. More handshakes would keep an overloaded cell
/// from finishing any.
const DOWN_STAGGER: Duration = Duration::from_secs(3);
/// A batch takes no further call once it has this many.
const BATCH_CALLS: usize = 256;
/// A batch takes no further call once it has this many bytes.
const BATCH_BYTES: usize = 64 * 1024;
/// The shortest time between two searches for late calls. Each search visits all calls.
const DEADLINE_RESOLUTION: Duration = Duration::from_millis(20);

/// The state machine of the link to one cell. `Q` is a request, and `R` is the responder that gets
/// its outcome.
#[derive(Debug)]
pub struct Link<Q, R> {
    state: CellLinkPhase,
    /// Why there is no stream.
    fault: CellFault,
    /// Whether the link is closed for good, because the cell is no longer listed.
    is_closed: bool,
    /// The attempts to open a stream that are in progress, and when each began.
    dials: BTreeMap<StreamId, Instant>,
    /// The earliest time for the next attempt.
    next_dial_at: Instant,
    /// The number of attempts since a stream last worked.
    dial_count: u32,
    streams: BTreeMap<StreamId, LinkStream<Q, R>>,
    /// The last stream ID that was assigned.
    last_stream: u64,
    queue: LinkQueue<Q, R>,
    /// The number of the latest call. Calls are numbered in the order of their arrival.
    last_number: u64,
    /// The calls up to this number were given up by `withdraw`, and are never sent again.
    last_withdrawn: u64,
    /// The limit for the bytes that a stream has sent and the other side has not read.
    window: usize,
    /// The number of calls that have not ended.
    calls: usize,
    /// The total size of the calls that have not ended.
    bytes: usize,
    /// When to look for late calls.
    late_at: Option<Instant>,
    /// The round-trip time of the last ping.
    round_trip: Option<Duration>,
    actions: VecDeque<LinkAction<R>>,
}

/// Whether a link has a stream for new calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CellLinkPhase {
    /// Calls wait for a stream. The link goes down at `until`.
    Connecting { until: Instant },
    /// Calls are sent on the `current` stream.
    Up { current: StreamId },
    /// Calls fail at once.
    Down,
}

/// Identifies a stream of one link, or the attempt to open it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId(pub u64);

/// An effect that the owner of a [`Link`] must perform.
#[derive(Debug, PartialEq, Eq)]
pub enum LinkAction<R> {
    /// Open a stream. Report [`Link::on_opened`] or [`Link::on_ended`] within a limited time.
    Dial(StreamId),
    /// Call [`Link::take_batch`] until it returns nothing.
    Write(StreamId),
    /// Close a stream, or abandon the attempt to open it.
    Close(StreamId),
    /// Report to this responder that its call has failed.
    Fail(R, CallFailure),
}

/// Why a call has no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallFailure {
    /// The other side has not read the call, and never will.
    Unreachable(CellFault),
    /// Too many calls wait. The other side has not read this one, and never will.
    Busy,
    /// The other side may have read the call.
    Unknown,
}

/// One message to the other cell.
#[derive(Debug, PartialEq, Eq)]
pub struct CallBatch<Q> {
    pub calls: Vec<SentCall<Q>>,
    pub has_ping: bool,
    /// Whether this stream is no longer the current one. Later calls may then be waiting until the
    /// other side reports that it has queued this stream's calls (`Link::on_queued`).
    pub is_replaced: bool,
    /// When the batch was sent, by the other side's clock. The true time is no earlier.
    pub sent_at: Duration,
}

/// A call in a batch.
#[derive(Debug, PartialEq, Eq)]
pub struct SentCall<Q> {
    /// The call's number within its stream.
    pub sequence: u64,
    /// The time until the call's deadline.
    pub time_left: Duration,
    pub request: Q,
}

/// A call whose response has arrived.
#[derive(Debug, PartialEq, Eq)]
pub struct CompletedCall<R> {
    pub responder: R,
    /// Whether the other side may have read an earlier attempt of the call. That attempt may then
    /// have had an effect, whatever this response says.
    pub is_repeated: bool,
}

/// How much more a link can take. The variants are ordered so that the fullest of several links has
/// the smallest value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LinkCapacity {
    /// The link is full while it replaces a stream that has failed.
    Stalled,
    Full,
    /// Less than the link's window is queued or unread.
    Free {
        window: usize,
    },
    /// There is no link to wait for.
    Unlimited,
}

/// Whether the receiver may perform a call. `age` is the time since [`CallBatch::sent_at`].
pub fn may_read(age: Duration, time_left: Duration) -> bool {
    age < time_left.min(TRANSIT_MAX)
}

impl<Q: Clone, R> Link<Q, R> {
    pub fn new(now: Instant) -> Link<Q, R> {
        Link {
            state: CellLinkPhase::Connecting { until: now + STREAM_WAIT_MAX },
            fault: CellFault::NoLink,
            is_closed: false,
            dials: BTreeMap::new(),
            next_dial_at: now,
            dial_count: 0,
            streams: BTreeMap::new(),
            last_stream: 0,
            queue: LinkQueue::new(),
            last_number: 0,
            last_withdrawn: 0,
            window: WINDOW_INITIAL,
            calls: 0,
            bytes: 0,
            late_at: None,
            round_trip: None,
            actions: VecDeque::new(),
        }
    }

    /// Queues a call. It fails at once if the link is down or has reached its limits.
    pub fn submit(&mut self, now: Instant, call: LinkCall<Q, R>) {
        if self.state == CellLinkPhase::Down {
            let failure = CallFailure::Unreachable(self.fault);
            self.actions.push_back(LinkAction::Fail(call.responder, failure));
            return;
        }
        if self.calls >= CALLS_MAX || self.bytes + call.bytes > BYTES_MAX {
            self.actions.push_back(LinkAction::Fail(call.responder, CallFailure::Busy));
            return;
        }

        self.calls += 1;
        self.bytes += call.bytes;
        self.late_at = Some(self.late_at.map_or(call.deadline, |at| at.min(call.deadline)));
        self.last_number += 1;
        // A call becomes *stale* (likely to expire on its way) `TRANSIT_MAX` before its deadline,
        // but not before half of its time is over.
        let stale_at = call.deadline - TRANSIT_MAX.min((call.deadline - now) / 2);
        self.queue.insert(NumberedCall {
            number: self.last_number,
            stale_at,
            is_repeated: false,
            call,
        });
        self.wake_current();
    }

    /// Gives up all calls so far. Those that were sent may still get their responses, for as long
    /// as the other side may read them.
    pub fn withdraw(&mut self, now: Instant) {
        let queued = self.queue.take(|_| true);
        self.fail(queued, CallFailure::Unreachable(CellFault::Absent));
        for sent in self.streams.values_mut().flat_map(|stream| stream.in_flight.values_mut()) {
            let readable_until = sent.mark.at + TRANSIT_MAX;
            sent.entry.call.deadline = sent.entry.call.deadline.min(readable_until);
        }
        self.last_withdrawn = self.last_number;
        self.fail_late(now);
    }

    /// Returns the next batch to write on a stream, or `None` if there is nothing to write.
    ///
    /// Call this only when the stream can be written. From now on, the other cell may read the
    /// calls.
    pub fn take_batch(&mut self, now: Instant, id: StreamId) -> Option<CallBatch<Q>> {
        let is_replaced = !self.is_current(id);
        let stream =
            self.streams.get_mut(&id).filter(|stream| stream.health != StreamHealth::Closed)?;

        let mut calls = Vec::new();
        let mut bytes = 0;
        let mut late = Vec::new();
        while !is_replaced
            && stream.has_capacity(self.window)
            && calls.len() < BATCH_CALLS
            && bytes < BATCH_BYTES
            && let Some(next) = self.queue.pop()
        {
            // While the queue is long, drop stale calls. Otherwise they would fill the link, and
            // expire on their way.
            let is_stale = next.stale_at <= now && self.queue.bytes() >= self.window;
            if is_stale || next.call.deadline <= now {
                late.push(next);
                continue;
            }
            bytes += next.call.bytes;
            calls.push(stream.send(now, next));
        }

        let has_ping = stream.take_ping(now, self.window);
        stream.is_writing = has_ping || !calls.is_empty();
        let batch = if stream.is_writing {
            Some(CallBatch { calls, has_ping, is_replaced, sent_at: stream.remote_clock(now) })
        } else {
            None
        };
        self.fail(late, CallFailure::Busy);
        batch
    }

    /// Makes a new stream the current one, after the other side has shown that it is the right
    /// cell. That side's clock for this stream must already be running.
    pub fn on_opened(&mut self, now: Instant, id: StreamId) {
        if self.dials.remove(&id).is_none() {
            return;
        }
        self.replace_current(CellLinkPhase::Up { current: id });
        self.streams.insert(id, LinkStream::new(now));
        self.reset_dials(now + BACKOFF.first);
        self.wake(id);
    }

    /// Reports that a stream has broken, or could not be opened.
    pub fn on_ended(&mut self, now: Instant, id: StreamId, fault: CellFault) {
        if self.dials.remove(&id).is_some() {
            self.fault = fault;
            self.actions.push_back(LinkAction::Close(id));
            return;
        }
        self.stop_using(now, id);
        if let Some(stream) = self.stream_if_open(id) {
            stream.health = StreamHealth::Closed;
            self.on_closed(now, id);
        }
    }

    /// Reports that something has arrived on a stream. `clock` is the other side's clock in the
    /// message, or zero if only a part of a message has arrived.
    pub fn on_heard(&mut self, now: Instant, id: StreamId, clock: Duration) {
        let Some(stream) = self.stream_if_open(id) else { return };
        let was_silent = stream.health != StreamHealth::Responsive;
        stream.on_heard(now, clock);
        if was_silent && !self.needs_stream() {
            self.reset_dials(now);
        }
        self.wake(id);
    }

    /// Completes the call whose response has arrived. Returns `None` if that call has already
    /// ended.
    pub fn on_response(
        &mut self,
        now: Instant,
        id: StreamId,
        sequence: u64,
    ) -> Option<CompletedCall<R>> {
        let stream = self.streams.get_mut(&id)?;
        let InFlightCall { entry, mark, held_order_key } = stream.in_flight.remove(&sequence)?;
        self.window = stream.on_read(now, mark, self.window);
        self.release_holds(id, held_order_key);
        Some(CompletedCall { is_repeated: entry.is_repeated, responder: self.end_call(entry.call) })
    }

    /// Reports that the other side has queued a call for its clients. No later call can overtake it
    /// now, so it no longer holds its order key.
    pub fn on_queued(&mut self, id: StreamId, sequence: u64) {
        let sent = self.streams.get_mut(&id).and_then(|stream| stream.in_flight.get_mut(&sequence));
        let hold = sent.and_then(|sent| sent.held_order_key.take());
        self.release_holds(id, hold);
    }

    /// Reports the response to a ping, which shows how far the other side has read.
    pub fn on_pong(&mut self, now: Instant, id: StreamId) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        let Some(mark) = stream.on_pong(now) else { return };
        self.window = stream.on_read(now, mark, self.window);
        self.round_trip = Some(now - mark.at);
        self.wake(id);
    }

    /// Reports that the other side asks for a new stream. The link uses this one until it has
    /// another.
    pub fn on_leaving(&mut self, id: StreamId) {
        if let Some(stream) = self.stream_if_open(id) {
            stream.is_leaving = true;
        }
    }

    /// Reports that the other side will never read the calls from `first_unread` on. They are
    /// queued again.
    pub fn on_stopped(&mut self, now: Instant, id: StreamId, first_unread: u64) {
        self.stop_using(now, id);
        for entry in self.take_sent(id, |sequence, _| sequence >= first_unread) {
            self.put_back(entry);
        }
    }

    /// Reports that the address or the credentials have changed, so that new calls need a new
    /// stream.
    pub fn on_reconfigured(&mut self, now: Instant) {
        self.reset_dials(now);
        self.replace_current(CellLinkPhase::Connecting { until: now + STREAM_WAIT_MAX });
    }

    /// Closes the link, because the cell is no longer listed. The calls that were sent may still
    /// get their responses. No other request may follow.
    pub fn close(&mut self) {
        self.reset_dials(self.next_dial_at);
        self.is_closed = true;
        self.fault = CellFault::NotListed;
        self.go_down();
    }

    /// Checks the streams' health, fails late calls, and dials, as far as each is due.
    pub fn handle_timeout(&mut self, now: Instant) {
        for id in Vec::from_iter(self.streams.keys().copied()) {
            self.check_health(now, id);
            if self.recall_at(id).is_some_and(|at| at <= now) {
                self.recall(id);
            }
        }

        if matches!(self.state, CellLinkPhase::Connecting { until } if until <= now) {
            self.go_down();
        }
        if self.late_at.is_some_and(|at| at <= now) {
            self.fail_late(now);
        }

        if self.dial_at().is_some_and(|at| at <= now) {
            self.last_stream += 1;
            let id = StreamId(self.last_stream);
            self.dials.insert(id, now);
            self.next_dial_at = now + BACKOFF.pause(self.dial_count);
            self.dial_count += 1;
            self.actions.push_back(LinkAction::Dial(id));
        }
    }

    pub fn poll_action(&mut self) -> Option<LinkAction<R>> {
        self.actions.pop_front()
    }

    pub fn poll_timeout(&self) -> Option<Instant> {
        debug_assert!(self.calls == 0 || self.late_at.is_some(), "calls wait without a deadline");
        debug_assert!(
            self.state != CellLinkPhase::Down || !self.queue.may_have_next(),
            "calls wait although the link is down"
        );

        let down_at = match self.state {
            CellLinkPhase::Connecting { until } => Some(until),
            CellLinkPhase::Up { .. } | CellLinkPhase::Down => None,
        };
        let stream_timeouts = self
            .streams
            .iter()
            .flat_map(|(id, stream)| [stream.poll_timeout(), self.recall_at(*id)]);
        stream_timeouts.chain([down_at, self.dial_at(), self.late_at]).flatten().min()
    }

    /// Returns whether callers should wait before they submit more. A link that is down counts as
    /// free, because its calls fail at once.
    pub fn capacity(&self) -> LinkCapacity {
        let current = self.current();
        if self.state == CellLinkPhase::Down {
            LinkCapacity::Free { window: self.window }
        } else if self.calls >= CALLS_MAX / 2 || self.bytes >= BYTES_MAX / 2 {
            LinkCapacity::Full
        } else if self.queue.bytes() + current.map_or(0, LinkStream::unread_bytes) < self.window {
            LinkCapacity::Free { window: self.window }
        // The window is full. That is normal, unless a stream is missing or has failed.
        } else if current.is_some()
            && self.streams.values().all(|stream| stream.health == StreamHealth::Responsive)
        {
            LinkCapacity::Full
        } else {
            LinkCapacity::Stalled
        }
    }

    pub fn state(&self) -> CellLinkPhase {
        self.state
    }

    /// Returns the number of calls that are queued or in flight.
    pub fn waiting(&self) -> usize {
        self.calls
    }

    /// Returns the round-trip time of the last ping.
    pub fn round_trip(&self) -> Option<Duration> {
        self.round_trip
    }

    /// Whether the link is closed, and all its calls have ended.
    pub fn is_finished(&self) -> bool {
        self.is_closed && self.streams.is_empty()
    }

    fn is_current(&self, id: StreamId) -> bool {
        self.state == CellLinkPhase::Up { current: id }
    }

    fn current(&self) -> Option<&LinkStream<Q, R>> {
        let CellLinkPhase::Up { current } = self.state else { return None };
        self.streams.get(&current)
    }

    /// Returns the stream with this ID, unless it is closed.
    fn stream_if_open(&mut self, id: StreamId) -> Option<&mut LinkStream<Q, R>> {
        self.streams.get_mut(&id).filter(|stream| stream.health != StreamHealth::Closed)
    }

    fn wake_current(&mut self) {
        if let CellLinkPhase::Up { current } = self.state {
            self.wake(current);
        }
    }

    /// Requests a write on a stream, if it has something to write and is not being written yet.
    fn wake(&mut self, id: StreamId) {
        let has_calls = self.is_current(id) && self.queue.may_have_next();
        let window = self.window;
        let Some(stream) = self.stream_if_open(id) else { return };
        if stream.is_writing {
            return;
        }
        if (has_calls && stream.has_capacity(window)) || stream.wants_ping(window) {
            stream.is_writing = true;
            self.actions.push_back(LinkAction::Write(id));
        }
    }

    /// Whether the current stream is missing, silent or about to end.
    fn needs_stream(&self) -> bool {
        self.current()
            .is_none_or(|stream| stream.is_leaving || stream.health != StreamHealth::Responsive)
    }

    /// Returns when to begin the next attempt to open a stream, if one is needed.
    fn dial_at(&self) -> Option<Instant> {
        if self.is_closed || !self.needs_stream() {
            return None;
        }
        let stagger = if self.state == CellLinkPhase::Down { DOWN_STAGGER } else { DIAL_STAGGER };
        self.dials.values().map(|at| *at + stagger).chain([self.next_dial_at]).max()
    }

    /// Abandons the attempts to open a stream, and resets their backoff. The next attempt may begin
    /// by `next_at_latest`.
    fn reset_dials(&mut self, next_at_latest: Instant) {
        self.actions.extend(std::mem::take(&mut self.dials).into_keys().map(LinkAction::Close));
        self.next_dial_at = self.next_dial_at.min(next_at_latest);
        self.dial_count = 0;
        self.fault = CellFault::NoLink;
    }

    /// Lets calls wait for a new stream, if `id` is the current one.
    fn stop_using(&mut self, now: Instant, id: StreamId) {
        if self.is_current(id) {
            self.replace_current(CellLinkPhase::Connecting { until: now + STREAM_WAIT_MAX });
        }
    }

    fn go_down(&mut self) {
        self.replace_current(CellLinkPhase::Down);
        let queued = self.queue.take(|_| true);
        self.fail(queued, CallFailure::Unreachable(self.fault));
    }

    /// Enters `state`. If there was a current stream, it becomes an earlier one, and its calls in
    /// flight hold back later calls with their order keys.
    fn replace_current(&mut self, state: CellLinkPhase) {
        let CellLinkPhase::Up { current } = std::mem::replace(&mut self.state, state) else {
            return;
        };
        if let Some(stream) = self.streams.get(&current) {
            for order_key in stream.in_flight.values().filter_map(|sent| sent.held_order_key) {
                self.queue.hold(order_key);
            }
        }
        self.close_if_idle(current);
    }

    /// Releases the order keys that calls on the stream `id` have held, so that later calls can
    /// follow. If the calls were the last ones of an earlier stream, that stream is closed.
    fn release_holds(&mut self, id: StreamId, order_keys: impl IntoIterator<Item = u64>) {
        // Calls on the current stream hold nothing back, because that stream keeps them in order.
        if !self.is_current(id) {
            for order_key in order_keys {
                self.queue.release(order_key);
            }
            self.close_if_idle(id);
        }
        self.wake_current();
    }

    /// Closes and forgets an earlier stream, if it has no calls in flight.
    fn close_if_idle(&mut self, id: StreamId) {
        if let Entry::Occupied(stream) = self.streams.entry(id)
            && stream.get().in_flight.is_empty()
            && stream.remove().health != StreamHealth::Closed
        {
            self.actions.push_back(LinkAction::Close(id));
        }
    }

    /// Advances a stream's timers, and acts on its new health.
    fn check_health(&mut self, now: Instant, id: StreamId) {
        let Some(stream) = self.stream_if_open(id) else { return };
        let before = stream.health;
        stream.handle_timeout(now);
        match stream.health {
            StreamHealth::Closed => self.on_closed(now, id),
            // The stream has just fallen silent. Delay the dial: this node itself may have been
            // suspended, and should first read what has arrived meanwhile.
            StreamHealth::Silent { .. } if before == StreamHealth::Responsive => {
                self.next_dial_at = self.next_dial_at.max(now + BACKOFF.first);
            }
            StreamHealth::Silent { .. } | StreamHealth::Responsive => self.wake(id),
        }
    }

    fn on_closed(&mut self, now: Instant, id: StreamId) {
        self.actions.push_back(LinkAction::Close(id));
        // Go down instead of waiting for a new stream. The calls have already waited through the
        // silence, and more waiting calls would use up capacity that their callers need for other
        // calls.
        if self.is_current(id) {
            self.go_down();
        }
        // If the stream was recalled while it was silent, it has kept the calls that cannot be
        // repeated. Recall it again at once, so that they fail.
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.recall_at.get_or_insert(now);
        }
    }

    /// Returns when to recall a stream. `None` unless it is an earlier one, and silent or closed.
    fn recall_at(&self, id: StreamId) -> Option<Instant> {
        let stream = self.streams.get(&id)?;
        if stream.health == StreamHealth::Responsive || self.is_current(id) {
            return None;
        }
        stream.recall_at
    }

    /// Takes back the repeatable calls of a failed stream, and queues them again. The other calls
    /// fail if the stream is closed. On a silent stream they stay, because it may still respond.
    fn recall(&mut self, id: StreamId) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        stream.recall_at = None;
        let is_closed = stream.health == StreamHealth::Closed;
        for entry in self.take_sent(id, |_, call| call.is_repeatable) {
            self.put_back(NumberedCall { is_repeated: true, ..entry });
        }
        if is_closed {
            let others = self.take_sent(id, |_, _| true);
            self.fail(others, CallFailure::Unknown);
        }
    }

    /// Removes the selected calls in flight from a stream, and releases their holds. `is_selected`
    /// gets each call with its sequence number.
    fn take_sent(
        &mut self,
        id: StreamId,
        is_selected: impl Fn(u64, &LinkCall<Q, R>) -> bool,
    ) -> Vec<NumberedCall<Q, R>> {
        let Some(LinkStream { in_flight, .. }) = self.streams.get_mut(&id) else {
            return Vec::new();
        };
        let taken =
            in_flight.extract_if(.., |sequence, sent| is_selected(*sequence, &sent.entry.call));
        let (entries, holds): (_, Vec<_>) =
            taken.map(|(_, sent)| (sent.entry, sent.held_order_key)).unzip();
        self.release_holds(id, holds.into_iter().flatten());
        entries
    }

    /// Queues a call again, or fails it if the link is down or the call was withdrawn.
    fn put_back(&mut self, entry: NumberedCall<Q, R>) {
        if self.state == CellLinkPhase::Down || entry.number <= self.last_withdrawn {
            self.fail([entry], CallFailure::Unreachable(self.fault));
            return;
        }
        self.queue.insert(entry);
        self.wake_current();
    }

    /// Fails all calls whose deadline has passed, and schedules the next search for such calls.
    fn fail_late(&mut self, now: Instant) {
        let is_heard =
            self.current().is_some_and(|stream| stream.health == StreamHealth::Responsive);
        // If the stream works, a queued call is late because the link is overloaded.
        let late = self.queue.take(|call| call.deadline <= now);
        self.fail(
            late,
            if is_heard { CallFailure::Busy } else { CallFailure::Unreachable(self.fault) },
        );

        for id in Vec::from_iter(self.streams.keys().copied()) {
            let late = self.take_sent(id, |_, call| call.deadline <= now);
            self.fail(late, CallFailure::Unknown);
        }

        let sent = self.streams.values().flat_map(|stream| stream.in_flight.values());
        let first_deadline =
            sent.map(|sent| sent.entry.call.deadline).chain(self.queue.first_deadline()).min();
        debug_assert_eq!(
            first_deadline.is_some(),
            self.calls > 0,
            "a call is lost, or has ended twice"
        );
        self.late_at = first_deadline.map(|deadline| deadline.max(now + DEADLINE_RESOLUTION));
    }

    /// Fails these calls. If the other side may have read an earlier attempt of a call, its outcome
    /// is always unknown.
    fn fail(
        &mut self,
        entries: impl IntoIterator<Item = NumberedCall<Q, R>>,
        failure: CallFailure,
    ) {
        for entry in entries {
            let failure = if entry.is_repeated { CallFailure::Unknown } else { failure };
            let responder = self.end_call(entry.call);
            self.actions.push_back(LinkAction::Fail(responder, failure));
        }
    }

    /// Stops counting a call, and returns its responder.
    fn end_call(&mut self, call: LinkCall<Q, R>) -> R {
        self.calls -= 1;
        self.bytes -= call.bytes;
        debug_assert!(self.calls > 0 || self.bytes == 0, "an idle link counts bytes");
        call.responder
    }
}
