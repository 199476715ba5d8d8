//! Decides whether another *cell* (a linked cluster) is *absent*, so that callers no longer wait
//! for it.
//!
//! A cell is absent if it has made no progress for a while. Only a call that succeeds there counts
//! as progress, because a cell may respond to pings, and yet have no quorum. A short call, the
//! *probe*, is sent every second. So a working cell makes progress even if all other calls take
//! long.

use std::time::{Duration, Instant};

/// A cell is absent after this time without progress.
pub(super) const STALL_MAX: Duration = Duration::from_secs(5);
/// How often [`CellLiveness::on_tick`] is called.
pub(super) const TICK: Duration = Duration::from_millis(200);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Tracks whether one cell makes progress, and when to probe it.
#[derive(Debug)]
pub(super) struct CellLiveness {
    /// The time without progress, up to `counted_at`. Pauses of this node do not count.
    stalled: Duration,
    counted_at: Instant,
    next_probe_at: Instant,
    /// `None` while the cell is absent.
    present_since: Option<Instant>,
}

impl CellLiveness {
    pub(super) fn new(now: Instant) -> CellLiveness {
        CellLiveness {
            stalled: Duration::ZERO,
            counted_at: now,
            next_probe_at: now,
            present_since: Some(now),
        }
    }

    /// Records that a call has succeeded. Returns true if the cell was absent until now.
    pub(super) fn on_progress(&mut self, now: Instant) -> bool {
        let was_absent = self.present_since.is_none();
        self.stalled = Duration::ZERO;
        self.counted_at = now;
        self.present_since.get_or_insert(now);
        was_absent
    }

    /// Counts the time without progress. Returns true if the cell has just become absent.
    pub(super) fn on_tick(&mut self, now: Instant) -> bool {
        let elapsed = now - self.counted_at;
        self.counted_at = now;
        // A late tick means that this node was paused, which says nothing about the cell.
        self.stalled += elapsed.min(2 * TICK);

        let has_become_absent = self.stalled >= STALL_MAX && self.present_since.is_some();
        if has_become_absent {
            self.present_since = None;
        }
        has_become_absent
    }

    /// Whether to send a probe now. If so, this also schedules the next one.
    pub(super) fn take_probe(&mut self, now: Instant) -> bool {
        let is_due = now >= self.next_probe_at;
        if is_due {
            self.next_probe_at = now + PROBE_INTERVAL;
        }
        is_due
    }

    pub(super) fn present_since(&self) -> Option<Instant> {
        self.present_since
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cell_is_absent_from_five_seconds_after_its_last_progress_until_its_next() {
        let start = Instant::now();
        let mut liveness = CellLiveness::new(start);
        let mut events = Vec::new();
        for tick in 0..60 {
            let now = start + TICK * tick;
            if [1, 3, 50].contains(&tick) && liveness.on_progress(now) {
                events.push(("present", tick));
            }
            if liveness.on_tick(now) {
                events.push(("absent", tick));
            }
        }
        assert_eq!(events, [("absent", 28), ("present", 50)]);
    }

    #[test]
    fn a_pause_of_this_node_makes_no_cell_absent() {
        let start = Instant::now();
        assert!(!CellLiveness::new(start).on_tick(start + 2 * STALL_MAX));
    }
}
