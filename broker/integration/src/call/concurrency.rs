//! Limits the calls of one backend: how many are in progress, how many wait, and for how long. So a
//! slow backend affects only its own routes.

use std::time::Duration;

use metrics::Gauge;
use posthorn_config::api::ConcurrencyLimits;
use posthorn_telemetry::GaugeGuard;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::CallError;

/// The limits of one backend, with a queue for the calls that exceed them.
pub(crate) struct ConcurrencyLimiter {
    /// Permits for calls in progress.
    calls: Semaphore,
    /// Permits for queued calls.
    queue: Semaphore,
    queue_timeout: Duration,
    /// The number of queued calls for all backends.
    waiting: Gauge,
}

impl ConcurrencyLimiter {
    pub(crate) fn new(settings: ConcurrencyLimits, waiting: Gauge) -> ConcurrencyLimiter {
        let ConcurrencyLimits { concurrency_max, queue_max, queue_timeout } = settings;
        ConcurrencyLimiter {
            calls: Semaphore::new(concurrency_max),
            queue: Semaphore::new(queue_max),
            queue_timeout,
            waiting,
        }
    }

    /// Waits for a permit to call the backend, unless the queue is full.
    pub(crate) async fn acquire(&self) -> Result<SemaphorePermit<'_>, CallError> {
        if let Ok(permit) = self.calls.try_acquire() {
            return Ok(permit);
        }

        let _queued = self.queue.try_acquire().map_err(|_| CallError::Overloaded)?;
        let _waiting = GaugeGuard::new(&self.waiting);
        match tokio::time::timeout(self.queue_timeout, self.calls.acquire()).await {
            Ok(Ok(permit)) => Ok(permit),
            // The semaphore is never closed.
            Ok(Err(_)) => Err(CallError::Overloaded),
            Err(_) => Err(CallError::QueuedTooLong(self.queue_timeout)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn calls_over_the_concurrency_limit_are_queued_then_rejected() {
        let queue_timeout = Duration::from_millis(10);
        let settings = ConcurrencyLimits { concurrency_max: 1, queue_max: 1, queue_timeout };
        let limiter = ConcurrencyLimiter::new(settings, Gauge::noop());
        let first = limiter.acquire().await.expect("a permit");
        let (second, third) = tokio::join!(limiter.acquire(), limiter.acquire());
        let error_text = |result: Result<_, CallError>| result.map(|_| ()).unwrap_err().to_string();
        assert_eq!(
            error_text(second),
            "timed out after 10 ms in the queue: the concurrency limit is reached"
        );
        assert_eq!(error_text(third), "the concurrency limit is reached, and the queue is full");
        drop(first);
        assert!(limiter.acquire().await.is_ok(), "the permit was released");
    }
}
