//! Decides whether another cell is *absent*, so that publishes skip it.
//!
//! Only a call that succeeds there counts as progress. A cell may answer pings, and yet have no quorum. Probes stand in for calls
//! while there are none, so a call that rightly takes long does not make its cell absent.

use std::mem;
use std::time::{Duration, Instant};

/// A cell is absent after this time without progress.
pub const STALL_MAX: Duration = Duration::from_secs(5);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct Attendance {
    progress_at: Instant,
    next_probe_at: Instant,
    is_absent: bool,
}

impl Attendance {
    pub fn new(now: Instant) -> Attendance {
        Attendance { progress_at: now, next_probe_at: now, is_absent: false }
    }

    /// True if the cell was absent until now.
    pub fn on_progress(&mut self, now: Instant) -> bool {
        self.progress_at = now;
        self.next_probe_at = now + PROBE_INTERVAL;
        mem::take(&mut self.is_absent)
    }

    /// True if the cell has just become absent.
    pub fn handle_timeout(&mut self, now: Instant) -> bool {
        now >= self.progress_at + STALL_MAX && !mem::replace(&mut self.is_absent, true)
    }

    /// Whether to send a probe now.
    pub fn take_probe(&mut self, now: Instant) -> bool {
        let is_due = now >= self.next_probe_at;
        if is_due {
            self.next_probe_at = now + PROBE_INTERVAL;
        }
        is_due
    }

    pub fn is_absent(&self) -> bool {
        self.is_absent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cell_is_absent_from_five_seconds_after_its_last_progress_until_its_next() {
        let start = Instant::now();
        let mut attendance = Attendance::new(start);
        let mut events = Vec::new();
        for tick in 0..24 {
            let now = start + Duration::from_millis(500 * tick);
            if [1, 2, 3, 20].contains(&tick) && attendance.on_progress(now) {
                events.push(format!("present at {tick}"));
            }
            if attendance.handle_timeout(now) {
                events.push(format!("absent at {tick}"));
            }
            if attendance.take_probe(now) {
                events.push(tick.to_string());
            }
        }
        let expected = "0, 5, 7, 9, 11, absent at 13, 13, 15, 17, 19, present at 20, 22";
        assert_eq!(events.join(", "), expected);
    }
}
