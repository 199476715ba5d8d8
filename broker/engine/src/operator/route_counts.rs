//! Counts the requests of each route in the last minutes, as the difference between two readings of
//! the routes' totals.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;
use posthorn_proto::cluster::v1::RouteCount;
use posthorn_telemetry::{RouteId, RouteTotals, route_totals};

/// The time between two readings.
const INTERVAL: Duration = Duration::from_secs(60);
/// The number of readings that are kept. The oldest is then five to six minutes old.
const READINGS_MAX: usize = 6;

/// The last readings of all routes' totals.
pub(super) struct RecentRoutes {
    /// The oldest reading is first.
    readings: Mutex<VecDeque<BTreeMap<RouteId, RouteTotals>>>,
}

impl RecentRoutes {
    pub(super) fn new() -> RecentRoutes {
        // The first reading is empty, because all totals begin at zero.
        RecentRoutes { readings: Mutex::new([BTreeMap::new()].into()) }
    }

    /// Takes a reading in each interval. Never returns.
    pub(super) async fn follow(&self) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            self.take_reading();
        }
    }

    /// Returns the requests since the oldest reading, for each route that has any.
    pub(super) fn counts(&self) -> Vec<RouteCount> {
        let readings = self.readings.lock();
        let counts = route_totals().into_iter().map(|(id, totals)| {
            let before = readings.front().and_then(|oldest| oldest.get(&id));
            let growth = totals.since(&before.copied().unwrap_or_default());
            let [api_id, stage, route] = id;
            let count = count_requests(&route, &growth);
            RouteCount { api_id, stage, route, ..count }
        });
        counts.filter(|count| count.requests > 0).collect()
    }

    fn take_reading(&self) {
        let mut readings = self.readings.lock();
        if readings.len() == READINGS_MAX {
            readings.pop_front();
        }
        readings.push_back(route_totals());
    }
}

/// Computes a route's requests and failures from the growth of its totals. `route` is empty for
/// messages without a route. The names in the result are not set.
pub(super) fn count_requests(route: &str, growth: &RouteTotals) -> RouteCount {
    let RouteTotals { received, calls, accepted_handshakes, rejected_handshakes, .. } = *growth;
    // Every message without a route is a failure. The `failures` of the empty route are not used,
    // because they include rejected handshakes, which count for `$connect`.
    let failures = if route.is_empty() { received } else { growth.failures };
    let failures = failures.max(rejected_handshakes);
    // No single total counts the requests of every kind of route, so take the largest. For example,
    // `$disconnect` has calls but no messages.
    let requests = received.max(accepted_handshakes + rejected_handshakes).max(calls).max(failures);
    let calls_s = Duration::from_micros(growth.calls_us).as_secs_f64();
    RouteCount { requests, failures, calls, calls_s, ..RouteCount::default() }
}

#[cfg(test)]
mod tests {
    use posthorn_telemetry::{SeriesOwner, StageMetrics};

    use super::*;

    #[test]
    fn counts_have_the_recent_requests_before_and_after_a_reload() {
        let recent = RecentRoutes::new();
        let owner = || SeriesOwner::of(["recent", "s", "say"], true);
        let route = StageMetrics::new("recent", "s").route("say", owner());
        route.messages_received.increment(100);
        (0..READINGS_MAX).for_each(|_| recent.take_reading());
        route.messages_received.increment(15);
        let reloaded = StageMetrics::new("recent", "s").route("say", owner());
        drop(route);
        reloaded.messages_received.increment(5);
        reloaded.execution_errors.increment(2);
        reloaded.integration_latency.record(1.5);
        let expected = RouteCount {
            api_id: "recent".into(),
            stage: "s".into(),
            route: "say".into(),
            requests: 20,
            failures: 2,
            calls: 1,
            calls_s: 1.5,
        };
        assert_eq!(recent.counts(), [expected]);
    }
}
