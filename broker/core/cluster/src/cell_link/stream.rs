//! One stream of a link to another cell (a separate cluster): its calls in flight, how far the
//! other side has read, and whether that side is silent.
//!
//! The *link* owns the streams to one cell. It sends new calls on its current stream, and replaces
//! that stream if it fails.
//!
//! The *window* limits the bytes that are sent and not yet read. A *mark* records how much had been
//! sent at the time of a call or a ping. The response to that call or ping shows how fast the other
//! side reads, and the window follows that speed.
//!
//! The stream also estimates the other side's clock. Calls are stamped with that estimate, so that
//! the other side can reject those that have been on their way for too long.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::cell_link::queue::NumberedCall;
use crate::cell_link::{SILENCE_MAX, SentCall, TRANSIT_MAX};

/// The time from a pong to the next ping.
pub(super) const PING_INTERVAL: Duration = Duration::from_millis(500);
/// A stream is silent if nothing arrives for four round trips after a ping, within these limits.
pub(super) const QUIET_MIN: Duration = Duration::from_millis(750);
const QUIET_MAX: Duration = Duration::from_millis(1500);
/// The window holds the bytes that the other side reads in one round trip plus this time.
const TARGET_DELAY: Duration = Duration::from_millis(500);
pub(super) const WINDOW_INITIAL: usize = 256 * 1024;
const WINDOW_MIN: usize = 32 * 1024;
const WINDOW_MAX: usize = 16 * 1024 * 1024;

/// The state of one stream. `Q` is a call's request, and `R` is the responder that gets its
/// outcome.
#[derive(Debug)]
pub(super) struct LinkStream<Q, R> {
    /// The calls that were sent and have no response yet, by sequence number.
    pub(super) in_flight: BTreeMap<u64, InFlightCall<Q, R>>,
    pub(super) health: StreamHealth,
    /// Whether the other side has asked for a new stream.
    pub(super) is_leaving: bool,
    /// Set from when the link emits `LinkAction::Write` until there is nothing more to write.
    pub(super) is_writing: bool,
    /// When the link may take the calls back if the stream has failed. From then on, the other side
    /// rejects them all as too old. `None` if there is nothing to take back.
    pub(super) recall_at: Option<Instant>,
    next_sequence: u64,
    written_bytes: u64,
    /// The part of `written_bytes` that the other side is known to have read.
    read_bytes: u64,
    ping: PingState,
    /// The shortest round trip of a ping so far.
    round_trip_min: Option<Duration>,
    /// When something last arrived, or a ping became due.
    quiet_since: Instant,
    /// A lower bound for the other side's clock at the time `sampled_at`.
    remote_clock_sample: Duration,
    sampled_at: Instant,
}

/// A call that was sent and has no response yet.
#[derive(Debug)]
pub(super) struct InFlightCall<Q, R> {
    pub(super) entry: NumberedCall<Q, R>,
    pub(super) mark: SendMark,
    /// The call's *order key*, which calls that must stay in order share. If this stream is
    /// replaced, later calls with that key wait, so that they cannot overtake this one. `None` once
    /// that is no longer possible.
    pub(super) held_order_key: Option<u64>,
}

/// The byte counts of a stream just after a call or a ping was sent.
#[derive(Debug, Clone, Copy)]
pub(super) struct SendMark {
    pub(super) at: Instant,
    written_bytes: u64,
    unread_bytes: usize,
}

/// Whether the other side of a stream still responds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StreamHealth {
    /// Something has arrived recently enough. The stream can take calls.
    Responsive,
    /// The stream takes no calls, and is closed at `until` unless something arrives.
    Silent { until: Instant },
    /// The stream is closed, but its calls may still be on their way.
    Closed,
}

/// The state of a stream's next or current ping.
#[derive(Debug, Clone, Copy)]
enum PingState {
    DueAt(Instant),
    Due,
    Sent(SendMark),
}

impl<Q: Clone, R> LinkStream<Q, R> {
    pub(super) fn new(now: Instant) -> LinkStream<Q, R> {
        LinkStream {
            in_flight: BTreeMap::new(),
            health: StreamHealth::Responsive,
            is_leaving: false,
            is_writing: false,
            recall_at: None,
            next_sequence: 0,
            written_bytes: 0,
            read_bytes: 0,
            ping: PingState::Due,
            round_trip_min: None,
            quiet_since: now,
            remote_clock_sample: Duration::ZERO,
            sampled_at: now,
        }
    }

    /// Records a call as in flight, and returns the data to write for it.
    pub(super) fn send(&mut self, now: Instant, entry: NumberedCall<Q, R>) -> SentCall<Q> {
        let sent = SentCall {
            sequence: self.next_sequence,
            time_left: entry.call.deadline - now,
            request: entry.call.request.clone(),
        };
        self.next_sequence += 1;
        self.written_bytes += entry.call.bytes as u64;
        self.recall_at = Some(now + TRANSIT_MAX);
        let held_order_key = Some(entry.call.order_key);
        let call = InFlightCall { entry, mark: self.mark(now), held_order_key };
        self.in_flight.insert(sent.sequence, call);
        sent
    }

    /// Returns whether to write a ping after the calls so far, and if so records it as sent.
    pub(super) fn take_ping(&mut self, now: Instant, window: usize) -> bool {
        let wants_ping = self.wants_ping(window);
        if wants_ping {
            self.ping = PingState::Sent(self.mark(now));
        }
        wants_ping
    }

    /// Whether a ping is due, or half of the window is unread. The response to a call may be
    /// delayed by slow clients, so only a pong is sure to show what was read and free the window.
    pub(super) fn wants_ping(&self, window: usize) -> bool {
        match self.ping {
            PingState::DueAt(_) => self.unread_bytes() >= window / 2,
            PingState::Due => true,
            PingState::Sent(_) => false,
        }
    }

    /// Records a pong, and returns the mark of its ping. `None` if no ping is in flight.
    pub(super) fn on_pong(&mut self, now: Instant) -> Option<SendMark> {
        let PingState::Sent(mark) = self.ping else { return None };
        let round_trip = now - mark.at;
        self.ping = PingState::DueAt(now + PING_INTERVAL);
        self.round_trip_min = Some(self.round_trip_min.unwrap_or(round_trip).min(round_trip));
        Some(mark)
    }

    /// Records that the other side has read up to `mark`. Returns the window, adapted to how long
    /// that took.
    pub(super) fn on_read(&mut self, now: Instant, mark: SendMark, window: usize) -> usize {
        if mark.written_bytes <= self.read_bytes {
            return window;
        }
        self.read_bytes = mark.written_bytes;

        let target = TARGET_DELAY + self.round_trip_min.unwrap_or_default().min(QUIET_MAX);
        let elapsed = now - mark.at;
        // The number of bytes that the other side would read in `target`, at the measured speed.
        let fitting_bytes = (mark.unread_bytes as f64 * target.div_duration_f64(elapsed)) as usize;
        // Shrink the window only if many bytes were read late. If only a few were unread, the
        // window did not cause the delay.
        let must_shrink = elapsed > target && mark.unread_bytes >= WINDOW_MIN;
        if must_shrink {
            fitting_bytes.clamp(WINDOW_MIN, window)
        } else {
            fitting_bytes.clamp(window, WINDOW_MAX)
        }
    }

    /// Records that something has arrived, with the other side's `clock`.
    pub(super) fn on_heard(&mut self, now: Instant, clock: Duration) {
        self.health = StreamHealth::Responsive;
        self.quiet_since = now;
        // Only move the estimate forward. A message that has waited, for example while this process
        // was suspended, has an old clock, which would make later calls look old.
        if clock > self.remote_clock(now) {
            self.remote_clock_sample = clock;
            self.sampled_at = now;
        }
    }

    /// Takes at most one step: a ping becomes due, or the stream falls silent, or it closes.
    ///
    /// The time until the next step counts from now. So a stream is not closed only because this
    /// process was suspended.
    pub(super) fn handle_timeout(&mut self, now: Instant) {
        if self.poll_timeout().is_none_or(|at| now < at) {
            return;
        }
        match (self.health, self.ping) {
            (StreamHealth::Responsive, PingState::DueAt(_)) => {
                self.ping = PingState::Due;
                self.quiet_since = now;
            }
            (StreamHealth::Responsive, PingState::Due | PingState::Sent(_)) => {
                // `SILENCE_MAX` includes the quiet time that has just passed.
                self.health = StreamHealth::Silent { until: now + SILENCE_MAX - self.quiet_max() };
            }
            (StreamHealth::Silent { .. } | StreamHealth::Closed, _) => {
                self.health = StreamHealth::Closed;
            }
        }
    }

    /// Returns when `handle_timeout` takes its next step. `None` if the stream is closed.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        match (self.health, self.ping) {
            (StreamHealth::Responsive, PingState::DueAt(at))
            | (StreamHealth::Silent { until: at }, _) => Some(at),
            (StreamHealth::Responsive, PingState::Due | PingState::Sent(_)) => {
                Some(self.quiet_since + self.quiet_max())
            }
            (StreamHealth::Closed, _) => None,
        }
    }

    /// Returns a lower bound for the other side's clock, which may run 0.1 % slower.
    pub(super) fn remote_clock(&self, now: Instant) -> Duration {
        let passed = now - self.sampled_at;
        self.remote_clock_sample + passed.saturating_sub(passed / 1000)
    }

    /// Whether the stream can take another call.
    pub(super) fn has_capacity(&self, window: usize) -> bool {
        self.health == StreamHealth::Responsive && self.unread_bytes() < window
    }

    pub(super) fn unread_bytes(&self) -> usize {
        (self.written_bytes - self.read_bytes) as usize
    }

    /// Returns how long nothing may arrive after a ping before the stream counts as silent.
    fn quiet_max(&self) -> Duration {
        self.round_trip_min.map_or(QUIET_MAX, |time| (4 * time).clamp(QUIET_MIN, QUIET_MAX))
    }

    fn mark(&self, at: Instant) -> SendMark {
        SendMark { at, written_bytes: self.written_bytes, unread_bytes: self.unread_bytes() }
    }
}
