//! The link from one node to another cell: its streams, and the outcomes of its calls.
//!
//! ```text
//!               a stream opens
//! Connecting ───────────────────> Up ──── silence ────> Down
//!     │  ^─── the stream ends ────┘ ^── a stream opens ──┘ ^
//!     └─────────────────────── after `PATIENCE` ───────────┘
//! ```
//!
//! Only the *current* stream takes calls. Earlier ones stay open until their calls are answered.
//!
//! Invariants:
//!
//! * Each call ends once: with its answer, or with [`Action::Fail`] at its deadline at the latest.
//! * A call that the other cell may have read is never sent again. Without an answer, its outcome is unknown.
//! * Calls with one order key are read in the order of their arrival, even if the earlier one was given up. For that, the other
//!   side [rejects](may_read) old calls, and later ones wait until it would.
//! * The link never says that a connection is gone.
//!
//! Checked by `each_call_ends_once_in_time_in_order_and_with_a_true_outcome`.

mod queue;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use posthorn_types::message::outcome::CellFault;

pub use crate::cell_link::queue::Call;
use crate::cell_link::queue::{Numbered, Queue};

/// How long calls wait for a stream, after the start or after the end of the last one.
pub const PATIENCE: Duration = Duration::from_secs(2);
/// A stream is given up after this time without a message.
pub const SILENCE_MAX: Duration = Duration::from_secs(5);
/// The other side rejects a call that may have been on its way for longer.
const TRANSIT_MAX: Duration = Duration::from_secs(3);
/// Limits for the calls that are queued or unanswered.
pub const CALLS_MAX: usize = 64 * 1024;
pub const BYTES_MAX: usize = 64 * 1024 * 1024;
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// The time from one attempt to open a stream to the next. It doubles with each failure.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// A batch takes no further call once it has this many, or this many bytes.
const BATCH_CALLS: usize = 256;
const BATCH_BYTES: usize = 64 * 1024;
/// All calls are visited to find the late ones, so that happens at most this often.
const DEADLINE_RESOLUTION: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub struct Link<Q, R> {
    state: State,
    /// Why there is no stream.
    fault: CellFault,
    dialing: Dialing,
    /// The earliest time for the next attempt, and the pause after it.
    next_dial_at: Instant,
    pause: Duration,
    streams: BTreeMap<StreamId, Stream<Q, R>>,
    last_stream: u64,
    queue: Queue<Q, R>,
    last_number: u64,
    /// The order keys of calls that were given up, and until when the other side may still read those.
    given_up: Vec<GivenUp>,
    /// Of the calls that have not ended.
    calls: usize,
    bytes: usize,
    /// When to look for late calls.
    late_at: Option<Instant>,
    round_trip: Option<Duration>,
    actions: VecDeque<Action<R>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// Calls wait.
    Connecting {
        until: Instant,
    },
    Up {
        current: StreamId,
    },
    /// Calls fail at once.
    Down,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId(pub u64);

#[derive(Debug, PartialEq, Eq)]
pub enum Action<R> {
    /// Open a stream. Report [`Link::on_opened`] or [`Link::on_ended`] within a limited time.
    Dial(StreamId),
    /// Call [`Link::take_batch`] until it returns nothing.
    Write(StreamId),
    /// Close a stream, or abandon the attempt to open it.
    Close(StreamId),
    Fail(R, Lost),
}

/// Why a call has no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lost {
    /// Not read, and never will be.
    Unreachable(CellFault),
    /// The same, because too many calls wait.
    Busy,
    /// It may have been read.
    Unknown,
}

/// One message to the other cell.
#[derive(Debug, PartialEq, Eq)]
pub struct Batch<Q> {
    pub calls: Vec<Sent<Q>>,
    pub has_ping: bool,
    /// By the other side's clock. The true time is no earlier.
    pub sent_at: Duration,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Sent<Q> {
    pub sequence: u64,
    pub time_left: Duration,
    pub request: Q,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Dialing {
    Idle,
    Wanted,
    InProgress(StreamId),
    /// The cell is no longer listed.
    Never,
}

#[derive(Debug)]
struct Stream<Q, R> {
    /// By sequence number.
    unanswered: BTreeMap<u64, Numbered<Q, R>>,
    next_sequence: u64,
    heard_at: Instant,
    /// The other side's clock in the message that arrived then.
    clock: Duration,
    /// Of its last call.
    sent_at: Instant,
    ping: Ping,
    /// From [`Action::Write`] until there is nothing to write.
    is_writing: bool,
}

#[derive(Debug)]
struct GivenUp {
    order_keys: Vec<u64>,
    until: Instant,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ping {
    DueAt(Instant),
    Due,
    SentAt(Instant),
}

/// Whether the receiver may perform a call. `age` is the time since [`Batch::sent_at`].
pub fn may_read(age: Duration, time_left: Duration) -> bool {
    age < time_left.min(TRANSIT_MAX)
}

impl<Q: Clone, R> Link<Q, R> {
    pub fn new(now: Instant) -> Link<Q, R> {
        Link {
            state: State::Connecting { until: now + PATIENCE },
            fault: CellFault::NoLink,
            dialing: Dialing::Wanted,
            next_dial_at: now,
            pause: PAUSE_MIN,
            streams: BTreeMap::new(),
            last_stream: 0,
            queue: Queue::new(),
            last_number: 0,
            given_up: Vec::new(),
            calls: 0,
            bytes: 0,
            late_at: None,
            round_trip: None,
            actions: VecDeque::new(),
        }
    }

    pub fn submit(&mut self, call: Call<Q, R>) {
        if self.state == State::Down {
            let lost = Lost::Unreachable(self.fault);
            return self.actions.push_back(Action::Fail(call.responder, lost));
        }
        if self.calls >= CALLS_MAX || self.bytes + call.bytes > BYTES_MAX {
            return self.actions.push_back(Action::Fail(call.responder, Lost::Busy));
        }
        self.calls += 1;
        self.bytes += call.bytes;
        self.late_at = Some(self.late_at.map_or(call.deadline, |at| at.min(call.deadline)));
        self.last_number += 1;
        self.queue.insert(Numbered { number: self.last_number, call });
        self.wake_current();
    }

    /// Call this only when the stream has room. From now on, the other cell may read the calls.
    pub fn take_batch(&mut self, now: Instant, id: StreamId) -> Option<Batch<Q>> {
        let is_current = self.is_current(id);
        let stream = self.streams.get_mut(&id)?;
        let sent_at = stream.clock + (now - stream.heard_at);
        let mut batch = Batch { calls: Vec::new(), has_ping: stream.ping == Ping::Due, sent_at };
        if batch.has_ping {
            stream.ping = Ping::SentAt(now);
        }
        let mut bytes = 0;
        let mut late = Vec::new();
        while is_current
            && batch.calls.len() < BATCH_CALLS
            && bytes < BATCH_BYTES
            && let Some(next) = self.queue.pop()
        {
            if next.call.deadline <= now {
                late.push(next.call);
                continue;
            }
            bytes += next.call.bytes;
            batch.calls.push(stream.send(now, next));
        }
        let has_content = batch.has_ping || !batch.calls.is_empty();
        stream.is_writing = has_content;
        self.fail(late, Lost::Busy);
        has_content.then_some(batch)
    }

    /// The other side has shown that it is the right cell. Its clock for this stream has begun before.
    pub fn on_opened(&mut self, now: Instant, id: StreamId) {
        if self.dialing != Dialing::InProgress(id) {
            return;
        }
        self.replace_current(State::Up { current: id });
        self.streams.insert(id, Stream::new(now));
        self.dialing = Dialing::Idle;
        self.fault = CellFault::NoLink;
        self.pause = PAUSE_MIN;
        self.next_dial_at = self.next_dial_at.min(now + PAUSE_MIN);
        self.wake(id);
    }

    /// A stream has broken, or could not be opened.
    pub fn on_ended(&mut self, now: Instant, id: StreamId, fault: CellFault) {
        if self.dialing == Dialing::InProgress(id) {
            self.dialing = Dialing::Wanted;
            self.fault = fault;
            return self.actions.push_back(Action::Close(id));
        }
        if self.is_current(id) {
            self.reconnect(now);
        }
        self.give_up(id);
    }

    /// Any message has arrived, with the other side's clock.
    pub fn on_heard(&mut self, now: Instant, id: StreamId, clock: Duration) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.heard_at = now;
            stream.clock = clock;
        }
    }

    /// Returns the responder, unless the call has ended.
    pub fn on_answer(&mut self, id: StreamId, sequence: u64) -> Option<R> {
        let call = self.streams.get_mut(&id)?.unanswered.remove(&sequence)?.call;
        self.on_settled(id, call.order_key);
        Some(self.end(call))
    }

    pub fn on_pong(&mut self, now: Instant, id: StreamId) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        if let Ping::SentAt(sent_at) = stream.ping {
            stream.ping = Ping::DueAt(now + PING_INTERVAL);
            self.round_trip = Some(now - sent_at);
        }
    }

    /// The other side asks for a new stream. The link uses this one until then.
    pub fn on_leaving(&mut self, id: StreamId) {
        if self.is_current(id) {
            self.want_stream();
        }
    }

    /// The other side will never read the calls from this sequence number on. So they can be sent again.
    pub fn on_stopped(&mut self, now: Instant, id: StreamId, first_unread: u64) {
        if self.is_current(id) {
            self.reconnect(now);
        }
        let Some(stream) = self.streams.get_mut(&id) else { return };
        for unread in stream.unanswered.split_off(&first_unread).into_values() {
            let order_key = unread.call.order_key;
            self.queue.insert(unread);
            self.on_settled(id, order_key);
        }
        if self.state == State::Down {
            self.go_down();
        }
    }

    /// The address or the credentials have changed, so new calls need a new stream.
    pub fn on_reconfigured(&mut self, now: Instant) {
        self.set_dialing(Dialing::Wanted);
        self.next_dial_at = now;
        self.pause = PAUSE_MIN;
        self.fault = CellFault::NoLink;
        self.reconnect(now);
    }

    /// The cell is no longer listed. The calls that were sent may still get their answers. No other request may follow.
    pub fn close(&mut self) {
        self.set_dialing(Dialing::Never);
        self.fault = CellFault::NotListed;
        self.go_down();
    }

    pub fn handle_timeout(&mut self, now: Instant) {
        for id in Vec::from_iter(self.streams.keys().copied()) {
            self.check_stream(now, id);
        }
        if matches!(self.state, State::Connecting { until } if until <= now) {
            self.go_down();
        }
        for GivenUp { order_keys, .. } in self.given_up.extract_if(.., |calls| calls.until <= now) {
            order_keys.into_iter().for_each(|order_key| self.queue.release(order_key));
        }
        self.wake_current();
        if self.late_at.is_some_and(|at| at <= now) {
            self.fail_late(now);
        }
        if self.dialing == Dialing::Wanted && self.next_dial_at <= now {
            self.last_stream += 1;
            let id = StreamId(self.last_stream);
            self.dialing = Dialing::InProgress(id);
            self.next_dial_at = now + self.pause;
            self.pause = (2 * self.pause).min(PAUSE_MAX);
            self.actions.push_back(Action::Dial(id));
        }
    }

    pub fn poll_action(&mut self) -> Option<Action<R>> {
        self.actions.pop_front()
    }

    pub fn poll_timeout(&self) -> Option<Instant> {
        debug_assert!(self.calls == 0 || self.late_at.is_some(), "calls wait without a deadline");
        debug_assert!(
            self.state != State::Down || !self.queue.may_have_next(),
            "calls wait although the link is down"
        );
        let patience = match self.state {
            State::Connecting { until } => Some(until),
            State::Up { .. } | State::Down => None,
        };
        let dial = (self.dialing == Dialing::Wanted).then_some(self.next_dial_at);
        let streams = self.streams.values().map(Stream::next_check_at);
        let holds = self.given_up.iter().map(|calls| calls.until);
        [patience, dial, self.late_at].into_iter().flatten().chain(streams).chain(holds).min()
    }

    pub fn state(&self) -> State {
        self.state
    }

    /// The number of calls that are queued or unanswered.
    pub fn waiting(&self) -> usize {
        self.calls
    }

    /// Of the last ping.
    pub fn round_trip(&self) -> Option<Duration> {
        self.round_trip
    }

    /// Whether it is closed, and all its calls have ended.
    pub fn is_finished(&self) -> bool {
        self.dialing == Dialing::Never && self.streams.is_empty()
    }

    fn is_current(&self, id: StreamId) -> bool {
        self.state == State::Up { current: id }
    }

    fn wake_current(&mut self) {
        if let State::Up { current } = self.state
            && self.queue.may_have_next()
        {
            self.wake(current);
        }
    }

    fn wake(&mut self, id: StreamId) {
        if let Some(stream) = self.streams.get_mut(&id).filter(|stream| !stream.is_writing) {
            stream.is_writing = true;
            self.actions.push_back(Action::Write(id));
        }
    }

    fn want_stream(&mut self) {
        if self.dialing == Dialing::Idle {
            self.dialing = Dialing::Wanted;
        }
    }

    fn set_dialing(&mut self, dialing: Dialing) {
        if let Dialing::InProgress(id) = std::mem::replace(&mut self.dialing, dialing) {
            self.actions.push_back(Action::Close(id));
        }
    }

    fn reconnect(&mut self, now: Instant) {
        self.replace_current(State::Connecting { until: now + PATIENCE });
        self.want_stream();
    }

    fn go_down(&mut self) {
        self.replace_current(State::Down);
        self.want_stream();
        let queued = self.queue.take(|_| true);
        self.fail(queued, Lost::Unreachable(self.fault));
    }

    /// The current stream, if there is one, becomes an earlier one.
    fn replace_current(&mut self, state: State) {
        let State::Up { current } = std::mem::replace(&mut self.state, state) else { return };
        let sent = self.streams.get(&current).into_iter().flat_map(|own| own.unanswered.values());
        sent.for_each(|sent| self.queue.hold(sent.call.order_key));
        self.close_if_done(current);
    }

    /// A call has been removed from its stream.
    fn on_settled(&mut self, id: StreamId, order_key: u64) {
        if !self.is_current(id) {
            self.queue.release(order_key);
            self.close_if_done(id);
            self.wake_current();
        }
    }

    fn close_if_done(&mut self, id: StreamId) {
        if self.streams.get(&id).is_some_and(|stream| stream.unanswered.is_empty()) {
            self.streams.remove(&id);
            self.actions.push_back(Action::Close(id));
        }
    }

    fn check_stream(&mut self, now: Instant, id: StreamId) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        if stream.heard_at + SILENCE_MAX <= now {
            // Calls have waited long enough. More would take up the room of their callers' other calls.
            if self.is_current(id) {
                self.go_down();
            }
            self.give_up(id);
        } else if matches!(stream.ping, Ping::DueAt(at) if at <= now) {
            stream.ping = Ping::Due;
            self.wake(id);
        }
    }

    /// Closes a stream that is not the current one. Its calls still hold later ones back.
    fn give_up(&mut self, id: StreamId) {
        debug_assert!(!self.is_current(id), "later calls could overtake those that are given up");
        let Some(stream) = self.streams.remove(&id) else { return };
        self.actions.push_back(Action::Close(id));
        let calls: Vec<_> = stream.unanswered.into_values().map(|sent| sent.call).collect();
        let order_keys = calls.iter().map(|call| call.order_key).collect();
        self.given_up.push(GivenUp { order_keys, until: stream.sent_at + TRANSIT_MAX });
        self.fail(calls, Lost::Unknown);
    }

    fn fail_late_of(&mut self, now: Instant, id: StreamId) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        let calls = stream.unanswered.extract_if(.., |_, sent| sent.call.deadline <= now);
        let calls: Vec<_> = calls.map(|(_, sent)| sent.call).collect();
        calls.iter().for_each(|call| self.on_settled(id, call.order_key));
        self.fail(calls, Lost::Unknown);
    }

    fn fail_late(&mut self, now: Instant) {
        let lost = match self.state {
            State::Up { .. } => Lost::Busy,
            State::Connecting { .. } | State::Down => Lost::Unreachable(self.fault),
        };
        let late = self.queue.take(|call| call.deadline <= now);
        self.fail(late, lost);
        for id in Vec::from_iter(self.streams.keys().copied()) {
            self.fail_late_of(now, id);
        }
        let sent = self.streams.values().flat_map(|stream| stream.unanswered.values());
        let first = sent.map(|sent| sent.call.deadline).chain(self.queue.first_deadline()).min();
        debug_assert_eq!(first.is_some(), self.calls > 0, "a call is lost, or has ended twice");
        self.late_at = first.map(|first| first.max(now + DEADLINE_RESOLUTION));
    }

    fn fail(&mut self, calls: Vec<Call<Q, R>>, lost: Lost) {
        for call in calls {
            let responder = self.end(call);
            self.actions.push_back(Action::Fail(responder, lost));
        }
    }

    fn end(&mut self, call: Call<Q, R>) -> R {
        self.calls -= 1;
        self.bytes -= call.bytes;
        debug_assert!(self.calls > 0 || self.bytes == 0, "an idle link counts bytes");
        call.responder
    }
}

impl<Q: Clone, R> Stream<Q, R> {
    fn new(now: Instant) -> Stream<Q, R> {
        Stream {
            unanswered: BTreeMap::new(),
            next_sequence: 0,
            heard_at: now,
            clock: Duration::ZERO,
            sent_at: now,
            ping: Ping::Due,
            is_writing: false,
        }
    }

    fn send(&mut self, now: Instant, next: Numbered<Q, R>) -> Sent<Q> {
        debug_assert!(
            self.unanswered.last_key_value().is_none_or(|(_, last)| {
                last.call.order_key != next.call.order_key || last.number < next.number
            }),
            "a call has overtaken one with the same order key"
        );
        let sent = Sent {
            sequence: self.next_sequence,
            time_left: next.call.deadline - now,
            request: next.call.request.clone(),
        };
        self.next_sequence += 1;
        self.sent_at = now;
        self.unanswered.insert(sent.sequence, next);
        sent
    }

    fn next_check_at(&self) -> Instant {
        let silent_at = self.heard_at + SILENCE_MAX;
        match self.ping {
            Ping::DueAt(at) => at.min(silent_at),
            Ping::Due | Ping::SentAt(_) => silent_at,
        }
    }
}
