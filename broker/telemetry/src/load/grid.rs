//! Aligns periodic tasks to a common grid of times. Waking an idle thread costs more than most of
//! these tasks do, so they share their wake-ups.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// The time from which all periods are counted.
static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Sleeps until [`next_tick`].
pub async fn tick(period: Duration) {
    sleep_until(next_tick(period)).await;
}

/// Returns the next time that is a multiple of the period. It is more than half a period away, so a
/// late task does not run twice in a row.
pub fn next_tick(period: Duration) -> Instant {
    *ORIGIN + next_multiple(ORIGIN.elapsed(), period)
}

/// Returns the first multiple of `period` that is more than half a period after `elapsed`.
fn next_multiple(elapsed: Duration, period: Duration) -> Duration {
    let earliest = elapsed + period / 2;
    let excess = earliest.as_nanos().checked_rem(period.as_nanos()).unwrap_or(0);
    earliest + period - Duration::from_nanos_u128(excess)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_task_keeps_its_phase_and_skips_a_tick_that_is_too_near() {
        let next = |ms| next_multiple(Duration::from_millis(ms), Duration::from_millis(100));
        assert_eq!(
            [0, 101, 149, 150, 1099].map(|ms| next(ms).as_millis()),
            [100, 200, 200, 300, 1200]
        );
    }
}
