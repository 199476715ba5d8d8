//! When a failed call of a webhook is repeated.

use std::time::Duration;

/// The time before each repetition.
const WAITS: [Duration; 3] =
    [Duration::from_secs(1), Duration::from_secs(3), Duration::from_secs(5)];

/// The repetitions of one call so far.
#[derive(Debug, Default)]
pub struct Retries(usize);

impl Retries {
    /// The time until the next attempt. `None` if the status is the result of the call.
    pub fn on_status(&mut self, status: u16) -> Option<Duration> {
        matches!(status, 408 | 500..).then(|| self.on_unreachable())?
    }

    /// The same, after an attempt that was not sent.
    pub fn on_unreachable(&mut self) -> Option<Duration> {
        self.0 += 1;
        WAITS.get(self.0 - 1).copied()
    }
}
