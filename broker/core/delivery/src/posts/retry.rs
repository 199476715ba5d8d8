//! Decides whether a backend's call repeats a command that was not delivered, and after which
//! pause.
//!
//! A command can fail for a short time while its connection moves to another node. Usually
//! [`Posts`](super::Posts) hides that: it holds a command that the owner rejects as moved, and
//! sends it again in order. But the call still sees a failure in these cases:
//!
//! * The owner responds with `FENCED` (it may not act), as before its standby takes over.
//! * The owner cannot be reached, or the command could not be held.
//! * The connection belongs to another cell (a linked cluster), so the command does not pass this
//!   node's `Posts`.
//!
//! A [`Retry`] covers these cases. Later commands for the connection do not wait for it, and may
//! overtake the repeated command. So it is only for callers that wait for each outcome, not for
//! streams.

use std::time::{Duration, Instant};

use posthorn_types::backoff::Backoff;
use posthorn_types::message::outcome::DeliverError;

/// How long a call repeats its command.
const RETRY_TIME_MAX: Duration = Duration::from_secs(1);
const BACKOFF: Backoff = Backoff::from_millis(2, 125);

/// Exponential backoff for one call to a connection that may be moving.
#[derive(Debug)]
pub struct Retry {
    ends_at: Instant,
    pauses: u32,
}

impl Retry {
    /// Starts the backoff before the first attempt of a call with this deadline.
    pub fn new(now: Instant, deadline: Instant) -> Retry {
        Retry { ends_at: deadline.min(now + RETRY_TIME_MAX), pauses: 0 }
    }

    /// Whether a move can cause this error. The command was then certainly not delivered.
    pub fn is_retryable(error: DeliverError) -> bool {
        matches!(
            error,
            DeliverError::MOVED | DeliverError::OWNER_UNREACHABLE | DeliverError::FENCED
        )
    }

    /// Returns the pause before the next attempt, or `None` if the call must give up.
    pub fn next_pause(&mut self, now: Instant) -> Option<Duration> {
        let pause = BACKOFF.pause(self.pauses);
        // Leave the last attempt as much time as its pause.
        if now + 2 * pause >= self.ends_at {
            return None;
        }
        self.pauses += 1;
        Some(pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The pauses of a call whose attempts all fail at once.
    fn pauses_ms(timeout_ms: u64) -> Vec<u128> {
        let mut now = Instant::now();
        let mut retry = Retry::new(now, now + Duration::from_millis(timeout_ms));
        let mut pauses = Vec::new();
        while let Some(pause) = retry.next_pause(now) {
            pauses.push(pause.as_millis());
            now += pause;
        }
        pauses
    }

    #[test]
    fn pauses_double_up_to_a_limit_and_end_within_a_second() {
        assert_eq!(pauses_ms(10_000), [2, 4, 8, 16, 32, 64, 125, 125, 125, 125, 125]);
    }

    #[test]
    fn the_last_attempt_has_time_before_the_deadline() {
        assert_eq!(pauses_ms(22), [2, 4]);
        assert_eq!(pauses_ms(23), [2, 4, 8]);
    }

    #[test]
    fn only_errors_that_a_move_can_cause_are_retryable() {
        for error in [DeliverError::MOVED, DeliverError::OWNER_UNREACHABLE, DeliverError::FENCED] {
            assert!(Retry::is_retryable(error), "{error}");
        }
        for error in
            [DeliverError::Unknown, DeliverError::Gone, DeliverError::BUSY, DeliverError::NO_QUORUM]
        {
            assert!(!Retry::is_retryable(error), "{error}");
        }
    }
}
