//! Exponential backoff.

use std::time::Duration;

/// The pauses between the attempts of an operation. They double from `first` up to `max`.
#[derive(Debug, Clone, Copy)]
pub struct Backoff {
    pub first: Duration,
    pub max: Duration,
}

impl Backoff {
    pub const fn from_millis(first: u64, max: u64) -> Backoff {
        Backoff { first: Duration::from_millis(first), max: Duration::from_millis(max) }
    }

    /// Returns the pause that follows `earlier_pauses` others in a row.
    pub fn pause(self, earlier_pauses: u32) -> Duration {
        self.first.saturating_mul(2_u32.saturating_pow(earlier_pauses)).min(self.max)
    }

    /// Like [`Backoff::pause`], but the random number `jitter` shortens the pause by up to half.
    pub fn pause_with_jitter(self, earlier_pauses: u32, jitter: u8) -> Duration {
        self.pause(earlier_pauses).mul_f64(0.5 + f64::from(jitter) / 512.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_maximum_and_jitter_shortens_them() {
        let backoff = Backoff::from_millis(25, 1000);
        let pauses = [0, 1, 5, 6, 32, u32::MAX].map(|count| backoff.pause(count).as_millis());
        assert_eq!(pauses, [25, 50, 800, 1000, 1000, 1000]);
        let pauses = [0, 255].map(|jitter| backoff.pause_with_jitter(6, jitter).as_millis());
        assert_eq!(pauses, [500, 998]);
    }
}
