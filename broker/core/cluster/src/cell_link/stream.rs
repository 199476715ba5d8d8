//! One stream of a link: its unanswered calls, how far the other side has read, and whether that side is silent.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::cell_link::queue::Entry;
use crate::cell_link::{SILENCE_MAX, Sent, TRANSIT_MAX};

pub(super) const PING_INTERVAL: Duration = Duration::from_millis(500);
/// A stream is silent if nothing arrives for four round trips after a ping, within these limits.
pub(super) const QUIET_MIN: Duration = Duration::from_millis(750);
const QUIET_MAX: Duration = Duration::from_millis(1500);
/// The window has the bytes that the other side reads in one round trip and this time.
const DELAY: Duration = Duration::from_millis(500);
pub(super) const WINDOW_INITIAL: usize = 256 * 1024;
const WINDOW_MIN: usize = 32 * 1024;
const WINDOW_MAX: usize = 16 * 1024 * 1024;

#[derive(Debug)]
pub(super) struct Stream<Q, R> {
    /// By sequence number.
    pub(super) unanswered: BTreeMap<u64, Unanswered<Q, R>>,
    pub(super) health: Health,
    /// The other side has asked for a new stream.
    pub(super) is_leaving: bool,
    /// From the action `Write` until there is nothing to write.
    pub(super) is_writing: bool,
    /// From then on, the other side rejects all calls so far. None once the link has acted on that.
    pub(super) readable_until: Option<Instant>,
    next_sequence: u64,
    written_bytes: u64,
    read_bytes: u64,
    ping: Ping,
    round_trip_min: Option<Duration>,
    /// When something last arrived, or a ping became due.
    quiet_since: Instant,
    /// At `clock_at`, the other side's clock showed at least this.
    clock: Duration,
    clock_at: Instant,
}

#[derive(Debug)]
pub(super) struct Unanswered<Q, R> {
    pub(super) entry: Entry<Q, R>,
    pub(super) mark: Mark,
    /// Its order key, while a call on another stream could overtake it.
    pub(super) hold: Option<u64>,
}

/// The state of a stream just after it has taken a call or a ping.
#[derive(Debug, Clone, Copy)]
pub(super) struct Mark {
    pub(super) at: Instant,
    written_bytes: u64,
    unread_bytes: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Health {
    Heard,
    /// It takes no calls, and is closed unless something arrives in time.
    Silent {
        until: Instant,
    },
    /// Its calls may still be on their way.
    Closed,
}

#[derive(Debug, Clone, Copy)]
enum Ping {
    DueAt(Instant),
    Due,
    Sent(Mark),
}

impl<Q: Clone, R> Stream<Q, R> {
    pub(super) fn new(now: Instant) -> Stream<Q, R> {
        Stream {
            unanswered: BTreeMap::new(),
            health: Health::Heard,
            is_leaving: false,
            is_writing: false,
            readable_until: None,
            next_sequence: 0,
            written_bytes: 0,
            read_bytes: 0,
            ping: Ping::Due,
            round_trip_min: None,
            quiet_since: now,
            clock: Duration::ZERO,
            clock_at: now,
        }
    }

    pub(super) fn send(&mut self, now: Instant, entry: Entry<Q, R>) -> Sent<Q> {
        let sent = Sent {
            sequence: self.next_sequence,
            time_left: entry.call.deadline - now,
            request: entry.call.request.clone(),
        };
        self.next_sequence += 1;
        self.written_bytes += entry.call.bytes as u64;
        self.readable_until = Some(now + TRANSIT_MAX);
        let hold = Some(entry.call.order_key);
        self.unanswered.insert(sent.sequence, Unanswered { entry, mark: self.mark(now), hold });
        sent
    }

    /// Whether a ping follows the calls so far.
    pub(super) fn take_ping(&mut self, now: Instant, window: usize) -> bool {
        let wants_ping = self.wants_ping(window);
        if wants_ping {
            self.ping = Ping::Sent(self.mark(now));
        }
        wants_ping
    }

    /// Answers may wait for clients. So only a pong is sure to make room in the window.
    pub(super) fn wants_ping(&self, window: usize) -> bool {
        match self.ping {
            Ping::DueAt(_) => self.unread_bytes() >= window / 2,
            Ping::Due => true,
            Ping::Sent(_) => false,
        }
    }

    /// Returns the mark of its ping.
    pub(super) fn on_pong(&mut self, now: Instant) -> Option<Mark> {
        let Ping::Sent(mark) = self.ping else { return None };
        let round_trip = now - mark.at;
        self.ping = Ping::DueAt(now + PING_INTERVAL);
        self.round_trip_min = Some(self.round_trip_min.unwrap_or(round_trip).min(round_trip));
        Some(mark)
    }

    /// The other side has read up to a mark. Returns the new window.
    pub(super) fn on_read(&mut self, now: Instant, mark: Mark, window: usize) -> usize {
        if mark.written_bytes <= self.read_bytes {
            return window;
        }
        self.read_bytes = mark.written_bytes;
        let target = DELAY + self.round_trip_min.unwrap_or_default().min(QUIET_MAX);
        let taken = now - mark.at;
        let fitting = (mark.unread_bytes as f64 * target.div_duration_f64(taken)) as usize;
        // If a few bytes are late, the cause is not their number.
        if taken <= target || mark.unread_bytes < WINDOW_MIN {
            return fitting.clamp(window, WINDOW_MAX);
        }
        fitting.clamp(WINDOW_MIN, window)
    }

    pub(super) fn on_heard(&mut self, now: Instant, clock: Duration) {
        self.health = Health::Heard;
        self.quiet_since = now;
        // A message that has waited, as in a pause of this node, must not make later calls look old.
        if clock > self.clock(now) {
            self.clock = clock;
            self.clock_at = now;
        }
    }

    /// Each step counts from the call that took the one before. So a pause of this node closes no stream.
    pub(super) fn handle_timeout(&mut self, now: Instant) {
        if self.poll_timeout().is_none_or(|at| now < at) {
            return;
        }
        match (self.health, self.ping) {
            (Health::Heard, Ping::DueAt(_)) => {
                self.ping = Ping::Due;
                self.quiet_since = now;
            }
            (Health::Heard, Ping::Due | Ping::Sent(_)) => {
                self.health = Health::Silent { until: now + SILENCE_MAX - self.quiet_max() };
            }
            (Health::Silent { .. } | Health::Closed, _) => self.health = Health::Closed,
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        match (self.health, self.ping) {
            (Health::Heard, Ping::DueAt(at)) | (Health::Silent { until: at }, _) => Some(at),
            (Health::Heard, Ping::Due | Ping::Sent(_)) => Some(self.quiet_since + self.quiet_max()),
            (Health::Closed, _) => None,
        }
    }

    /// A lower bound for the other side's clock, which may run 0.1 % slower.
    pub(super) fn clock(&self, now: Instant) -> Duration {
        let passed = now - self.clock_at;
        self.clock + passed.saturating_sub(passed / 1000)
    }

    pub(super) fn has_room(&self, window: usize) -> bool {
        self.health == Health::Heard && self.unread_bytes() < window
    }

    pub(super) fn unread_bytes(&self) -> usize {
        (self.written_bytes - self.read_bytes) as usize
    }

    fn quiet_max(&self) -> Duration {
        self.round_trip_min.map_or(QUIET_MAX, |time| (4 * time).clamp(QUIET_MIN, QUIET_MAX))
    }

    fn mark(&self, at: Instant) -> Mark {
        Mark { at, written_bytes: self.written_bytes, unread_bytes: self.unread_bytes() }
    }
}
