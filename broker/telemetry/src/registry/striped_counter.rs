//! A counter for events that happen with every message. It is *striped*: threads add to separate
//! parts of it, so that they do not contend for one cache line. The sum reaches its Prometheus
//! series only when it is exported.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use metrics::Counter;
use parking_lot::Mutex;
use posthorn_base::striped_sum::StripedSum;
use posthorn_types::sum::Sum as _;

/// All counters, for [`export_all`].
static ALL_COUNTERS: Mutex<Vec<Weak<StripedCount>>> = Mutex::new(Vec::new());

/// A counter that many threads can increment cheaply. Clones share the same count.
#[derive(Clone)]
pub struct StripedCounter(Arc<StripedCount>);

/// The state that the clones of a counter share.
struct StripedCount {
    sum: StripedSum,
    series: Counter,
    /// The part of the sum that the series already contains.
    exported: AtomicU64,
}

impl StripedCounter {
    /// Creates a counter that is exported to `series`. Several counters may have the same series,
    /// which then contains their sum.
    pub(crate) fn new(series: Counter) -> StripedCounter {
        let count = Arc::new(StripedCount {
            sum: StripedSum::default(),
            series,
            exported: AtomicU64::new(0),
        });
        ALL_COUNTERS.lock().push(Arc::downgrade(&count));
        StripedCounter(count)
    }

    pub fn increment(&self, by: u64) {
        self.0.sum.add(by.cast_signed());
    }

    /// Returns the sum since the counter was created.
    pub fn total(&self) -> u64 {
        self.0.total()
    }
}

impl StripedCount {
    fn total(&self) -> u64 {
        self.sum.total().cast_unsigned()
    }

    /// Adds to the series what was counted since the last export.
    fn export(&self) {
        let total = self.total();
        // `fetch_max` makes sure that concurrent exports add each part only once.
        let exported = self.exported.fetch_max(total, Ordering::Relaxed);
        self.series.increment(total.saturating_sub(exported));
    }
}

impl Drop for StripedCount {
    fn drop(&mut self) {
        self.export();
    }
}

/// Adds everything that was counted to the series, and frees the counters that were dropped. Call
/// it before the series are rendered.
pub(crate) fn export_all() {
    ALL_COUNTERS.lock().retain(|count| match count.upgrade() {
        Some(count) => {
            count.export();
            true
        }
        None => false,
    });
}

#[cfg(test)]
mod tests {
    use metrics_exporter_prometheus::PrometheusBuilder;

    use super::*;

    #[test]
    fn the_series_has_the_sum_of_all_threads_and_of_all_counters() {
        let recorder = PrometheusBuilder::new().build_recorder();
        let series = || metrics::with_local_recorder(&recorder, || metrics::counter!("seen"));
        let counter = StripedCounter::new(series());
        let replaced = StripedCounter::new(series());
        std::thread::scope(|scope| {
            for _ in 0..16 {
                scope.spawn(|| {
                    counter.increment(1);
                    replaced.increment(2);
                });
            }
        });
        let exported = || {
            export_all();
            recorder.handle().render().trim().rsplit('\n').next().map(str::to_owned)
        };
        assert_eq!(exported().as_deref(), Some("seen 48"));
        counter.increment(1);
        replaced.increment(1);
        let count = Arc::downgrade(&replaced.0);
        drop(replaced);
        assert_eq!(exported().as_deref(), Some("seen 50"));
        assert!(!ALL_COUNTERS.lock().iter().any(|other| other.ptr_eq(&count)), "it is freed");
        assert_eq!((exported().as_deref(), counter.total()), (Some("seen 50"), 17));
    }
}
