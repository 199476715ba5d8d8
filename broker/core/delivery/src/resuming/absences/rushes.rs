//! Notices that clients which have lost their sockets are kept waiting, so that their *reconnect
//! timeout* can begin again.
//!
//! When many clients reconnect together, some wait in queues that this node cannot see, such as a
//! load balancer's. The sign of that is a *rush*: many clients resume at once, long after they
//! left. Other clients that left with them are then probably still in a queue.
//!
//! A rush only counts for a client if the clients of the rush left before it, or at about the same
//! time. The number of such clients is finite. So a steady stream of ordinary resumes cannot keep
//! an absent client's connection alive for long.

use std::collections::{BinaryHeap, VecDeque};
use std::time::{Duration, Instant};

/// A rush is this many late resumes within [`WINDOW`]. Fewer resumes could not be what slows the
/// cluster.
pub(super) const RESUMES_MIN: usize = 25;
const WINDOW: Duration = Duration::from_secs(1);
/// A resume is late if the client was away for at least the reconnect timeout divided by this.
const LATE_SHARE: u32 = 3;
/// Clients have left together if they left within the reconnect timeout divided by this.
const TOGETHER_SHARE: u32 = 6;

/// The recent rushes, and the other signs that the cluster is slow.
pub(super) struct Rushes {
    recovery_timeout: Duration,
    /// The last time at which this node has seen that the cluster is slow. Clients that left before
    /// count as having left then.
    slow_at: Option<Instant>,
    /// The end of the current [`WINDOW`] in which late resumes are counted.
    window_ends_at: Option<Instant>,
    /// When the late clients of this window had left. It keeps only the earliest [`RESUMES_MIN`]
    /// times, with the latest of them on top.
    earliest: BinaryHeap<Instant>,
    /// The recent rushes, in ascending order of both `left_by` and `seen_at`.
    recent: VecDeque<Rush>,
}

struct Rush {
    /// Its clients had left by this time.
    left_by: Instant,
    seen_at: Instant,
}

impl Rushes {
    pub(super) fn new(recovery_timeout: Duration) -> Rushes {
        Rushes {
            recovery_timeout,
            slow_at: None,
            window_ends_at: None,
            earliest: BinaryHeap::new(),
            recent: VecDeque::new(),
        }
    }

    /// Notes that the cluster is keeping clients waiting.
    pub(super) fn on_slow(&mut self, now: Instant) {
        self.slow_at = Some(now);
    }

    /// Notes that a client which left at `left_at` has reconnected, and records a rush if enough
    /// are late.
    pub(super) fn on_reconnected(&mut self, now: Instant, left_at: Instant) {
        if now < left_at + self.recovery_timeout / LATE_SHARE {
            return;
        }

        if self.window_ends_at.is_none_or(|end| end <= now) {
            self.window_ends_at = Some(now + WINDOW);
            self.earliest.clear();
        }
        self.earliest.push(left_at);
        if self.earliest.len() > RESUMES_MIN {
            self.earliest.pop();
        }

        if self.earliest.len() == RESUMES_MIN
            && let Some(&left_by) = self.earliest.peek()
        {
            // The new rush makes those redundant whose clients left no earlier. It counts for every
            // client that they count for, and is more recent.
            while self.recent.pop_back_if(|last| last.left_by >= left_by).is_some() {}
            self.recent.push_back(Rush { left_by, seen_at: now });
        }
    }

    /// The last moment at which a client that left at `left_at` may have been kept waiting. Its
    /// reconnect timeout counts from then.
    pub(super) fn counts_from(&self, left_at: Instant) -> Instant {
        let left_at = self.slow_at.map_or(left_at, |at| at.max(left_at));
        // Find the most recent rush whose clients left before this client, or together with it.
        let together_until = left_at + self.recovery_timeout / TOGETHER_SHARE;
        let rush = self.recent.iter().rfind(|rush| rush.left_by <= together_until);
        rush.map_or(left_at, |rush| rush.seen_at.max(left_at))
    }

    /// Forgets the rushes that are older than the reconnect timeout.
    pub(super) fn review(&mut self, now: Instant) {
        let is_old = |first: &mut Rush| first.seen_at + self.recovery_timeout <= now;
        while self.recent.pop_front_if(is_old).is_some() {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    /// The second from which the absence of a client counts that left at `left_at_s`. During
    /// `seconds`, `per_s` others resume in each second, and `left_s` says when these left.
    fn counts_from_s(
        left_at_s: u64,
        per_s: u64,
        seconds: std::ops::Range<u64>,
        left_s: impl Fn(u64) -> u64,
    ) -> u64 {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut rushes = Rushes::new(TIMEOUT);
        for second in seconds {
            (0..per_s).for_each(|_| rushes.on_reconnected(at(second), at(left_s(second))));
        }
        (rushes.counts_from(at(left_at_s)) - start).as_secs()
    }

    #[test]
    fn the_time_counts_from_the_end_of_a_rush_however_long_it_lasts() {
        assert_eq!(counts_from_s(0, 25, 0..600, |_| 2), 599);
    }

    #[test]
    fn a_trickle_of_late_returns_prolongs_nothing() {
        assert_eq!(counts_from_s(0, 24, 0..600, |_| 0), 0);
    }

    #[test]
    fn a_stream_of_ordinary_returns_does_not_stop_the_time() {
        assert_eq!(counts_from_s(100, 1000, 20..600, |now| now - 5), 100);
        assert_eq!(counts_from_s(100, 1000, 20..600, |now| now - 12), 117);
    }

    #[test]
    fn clients_of_a_long_failover_count_for_each_other() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut rushes = Rushes::new(TIMEOUT);
        rushes.on_slow(at(60));
        assert_eq!(rushes.counts_from(start), at(60));
        (0..RESUMES_MIN).for_each(|_| rushes.on_reconnected(at(80), at(59)));
        assert_eq!(rushes.counts_from(start), at(80));
    }
}
