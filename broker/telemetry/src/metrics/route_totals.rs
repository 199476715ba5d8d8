//! Counts requests by route, in *totals* that the node itself can read. It cannot read its
//! Prometheus series.
//!
//! A *route* passes one kind of message to an *integration* (a backend), and belongs to a *stage*
//! (an instance of an API, such as `chat/prod`). Many handles of a route's metrics are wrappers
//! that update both their series and a field of the totals.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use metrics::{Counter, CounterFn, Gauge, GaugeFn, Histogram, HistogramFn};
use parking_lot::Mutex;

use crate::registry::striped_counter;

/// An API, a stage, and a route key.
pub type RouteId = [String; 3];

/// The totals of all routes. They survive a reload. After a route's metrics are dropped, its totals
/// stay until the next call of [`final_route_totals`].
static ALL_TOTALS: Mutex<BTreeMap<RouteId, Arc<SharedTotals>>> = Mutex::new(BTreeMap::new());

/// The counts of one route. `N` is `u64` in a snapshot, and `AtomicU64` while they are counted.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct RouteTotals<N = u64> {
    /// The messages from clients. For `$connect`, the handshakes that have reached it.
    pub received: N,
    /// The messages to clients.
    pub sent: N,
    /// The errors of clients, of the integration, and of calling it.
    pub failures: N,
    /// The number of integration calls.
    pub calls: N,
    /// The total duration of these calls, in microseconds.
    pub calls_us: N,
    /// The accepted handshakes. Handshakes count for `$connect`, even in a stage without that
    /// route.
    pub accepted_handshakes: N,
    pub rejected_handshakes: N,
    /// The open connections. This field and the following ones describe a whole stage. They are
    /// counted in the stage's entry with the empty route key.
    pub connections: N,
    /// The messages that backends have sent successfully, to one connection or to many.
    pub deliveries: N,
    pub handshake_clients: ClientTotals<N>,
    pub message_clients: ClientTotals<N>,
}

/// The number of clients by the outcome of their requests.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct ClientTotals<N = u64> {
    pub served: N,
    pub rejected: N,
    pub failed: N,
}

/// The totals of a route, as all threads update them.
pub(crate) type SharedTotals = RouteTotals<AtomicU64>;
/// Selects one field of the totals.
pub(crate) type TotalsField = fn(&SharedTotals) -> &AtomicU64;

/// A counter that updates both a series and a field of the totals.
struct TotalledCounter {
    series: Counter,
    totals: Arc<SharedTotals>,
    field: TotalsField,
}

/// A gauge that updates both a series and the field `connections`.
struct TotalledConnections {
    series: Gauge,
    totals: Arc<SharedTotals>,
}

/// A histogram that updates both a series and the fields `calls` and `calls_us`.
struct TotalledLatency {
    series: Histogram,
    totals: Arc<SharedTotals>,
}

/// Returns the totals of all routes that have had a request.
pub fn route_totals() -> BTreeMap<RouteId, RouteTotals> {
    // Some counters add to the totals only when they are exported.
    striped_counter::export_all();
    ALL_TOTALS
        .lock()
        .iter()
        .map(|(id, totals)| (id, totals.read()))
        .filter(|(_, totals)| *totals != RouteTotals::default())
        .map(|(id, totals)| (id.clone(), totals))
        .collect()
}

/// Like [`route_totals`], and then forgets the routes whose metrics were dropped. A node calls it
/// regularly.
pub fn final_route_totals() -> BTreeMap<RouteId, RouteTotals> {
    let totals = route_totals();
    ALL_TOTALS.lock().retain(|_, totals| Arc::strong_count(totals) > 1);
    totals
}

impl RouteTotals {
    /// Returns the growth of the counters since `before`, with the current number of connections.
    #[must_use]
    pub fn since(&self, before: &RouteTotals) -> RouteTotals {
        // A route that was removed and added again has begun at zero.
        let growth = |now: &u64, before: &u64| now.checked_sub(*before).unwrap_or(*now);
        RouteTotals { connections: self.connections, ..self.combine(before, growth) }
    }
}

impl<N> RouteTotals<N> {
    /// Applies `with` to each pair of corresponding fields.
    fn combine(&self, other: &Self, with: impl Fn(&N, &N) -> u64) -> RouteTotals {
        let clients = |left: &ClientTotals<N>, right: &ClientTotals<N>| ClientTotals {
            served: with(&left.served, &right.served),
            rejected: with(&left.rejected, &right.rejected),
            failed: with(&left.failed, &right.failed),
        };
        RouteTotals {
            received: with(&self.received, &other.received),
            sent: with(&self.sent, &other.sent),
            failures: with(&self.failures, &other.failures),
            calls: with(&self.calls, &other.calls),
            calls_us: with(&self.calls_us, &other.calls_us),
            accepted_handshakes: with(&self.accepted_handshakes, &other.accepted_handshakes),
            rejected_handshakes: with(&self.rejected_handshakes, &other.rejected_handshakes),
            connections: with(&self.connections, &other.connections),
            deliveries: with(&self.deliveries, &other.deliveries),
            handshake_clients: clients(&self.handshake_clients, &other.handshake_clients),
            message_clients: clients(&self.message_clients, &other.message_clients),
        }
    }
}

impl SharedTotals {
    /// Returns the totals for an API, a stage and a route key. Creates them if they are new.
    pub(crate) fn for_route(id: [&str; 3]) -> Arc<SharedTotals> {
        ALL_TOTALS.lock().entry(id.map(str::to_owned)).or_default().clone()
    }

    /// Returns a counter that increments both the series and the field.
    pub(crate) fn counter(self: &Arc<Self>, series: Counter, field: TotalsField) -> Counter {
        Counter::from_arc(Arc::new(TotalledCounter { series, totals: self.clone(), field }))
    }

    /// Returns a histogram that also counts each sample as a call.
    pub(crate) fn latency(self: &Arc<Self>, series: Histogram) -> Histogram {
        Histogram::from_arc(Arc::new(TotalledLatency { series, totals: self.clone() }))
    }

    /// Returns a gauge that also changes the field `connections`.
    pub(crate) fn gauge(self: &Arc<Self>, series: Gauge) -> Gauge {
        Gauge::from_arc(Arc::new(TotalledConnections { series, totals: self.clone() }))
    }

    /// Returns a snapshot of the current values.
    fn read(&self) -> RouteTotals {
        // `combine` visits every field. Its second operand is not needed here.
        self.combine(self, |total, _| total.load(Ordering::Relaxed))
    }
}

impl CounterFn for TotalledCounter {
    fn increment(&self, value: u64) {
        self.series.increment(value);
        (self.field)(&self.totals).fetch_add(value, Ordering::Relaxed);
    }

    fn absolute(&self, value: u64) {
        self.series.absolute(value);
        (self.field)(&self.totals).fetch_max(value, Ordering::Relaxed);
    }
}

impl GaugeFn for TotalledConnections {
    fn increment(&self, value: f64) {
        self.series.increment(value);
        self.totals.connections.fetch_add(value as u64, Ordering::Relaxed);
    }

    fn decrement(&self, value: f64) {
        self.series.decrement(value);
        self.totals.connections.fetch_sub(value as u64, Ordering::Relaxed);
    }

    fn set(&self, value: f64) {
        self.series.set(value);
        self.totals.connections.store(value as u64, Ordering::Relaxed);
    }
}

impl HistogramFn for TotalledLatency {
    fn record(&self, seconds: f64) {
        self.series.record(seconds);
        self.totals.calls.fetch_add(1, Ordering::Relaxed);
        self.totals.calls_us.fetch_add((seconds * 1e6) as u64, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_requests_of_a_removed_route_are_read_once() {
        let id = ["removed", "prod", "say"];
        SharedTotals::for_route(id)
            .counter(Counter::noop(), |totals| &totals.received)
            .increment(3);
        let received =
            || final_route_totals().get(&id.map(str::to_owned)).map(|totals| totals.received);
        assert_eq!([received(), received()], [Some(3), None]);
    }
}
