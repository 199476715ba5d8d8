//! Keeps the last hour of each *stage's* traffic at this node. A stage is one instance of an API,
//! such as `chat/prod`.
//!
//! The metrics have running *totals* for each route. Every 15 seconds, this module stores how much
//! they have grown, summed over the routes of each stage, together with the stage's outcomes. Such
//! an *interval* is the source of:
//!
//! * The console's charts. A *point* has the numbers of connections, handshakes, messages, errors
//!   and calls of backends. The *details* have the ends of connections, posts and latencies.
//! * The sums of outcomes, from which `health` decides whether the stage is failing.
//! * The activity in each minute, from which `activity` decides whether it has gone quiet.
//!
//! Intervals end at multiples of their length on the wall clock, so that the points of all nodes
//! can be added.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;
use posthorn_api_gateway::route::table::RouteKey;
use posthorn_base::clock::epoch_ms;
use posthorn_proto::cluster::v1::{ClientCounts, MinuteActivity, OutcomeCounts, StageCount};
use posthorn_proto::v1::{TrafficDetails, TrafficPoint};
use posthorn_telemetry::{
    ByOutcome, ClientTotals, Closed, IntervalCounts, Label as _, RouteId, RouteTotals, StageId,
    end_interval, final_route_totals, open_interval, route_totals,
};

use crate::operator::activity::MINUTES;
use crate::operator::route_counts::count_requests;

pub(super) const INTERVAL_S: u32 = 15;
const INTERVAL_MS: u64 = INTERVAL_S as u64 * 1000;
const MINUTE_MS: i64 = 60_000;

/// The counts of the metrics at one moment.
#[derive(Default)]
struct Reading {
    /// The running totals of each route.
    totals: BTreeMap<RouteId, RouteTotals>,
    /// The outcomes in each stage since the end of the latest interval.
    outcomes: BTreeMap<StageId, IntervalCounts>,
}

/// The traffic of each stage in the intervals of the last hour.
#[derive(Default)]
pub(super) struct TrafficHistory {
    state: Mutex<TrafficIntervals>,
}

/// The stored intervals, and the totals from which the next one is computed.
#[derive(Default)]
struct TrafficIntervals {
    /// The totals at the end of the latest interval.
    totals: BTreeMap<RouteId, RouteTotals>,
    /// The intervals of each stage that had traffic, with the oldest first.
    stages: BTreeMap<StageId, VecDeque<TrafficInterval>>,
}

/// The traffic of one stage in one interval.
#[derive(Default, Clone, Copy, PartialEq)]
struct TrafficInterval {
    point: TrafficPoint,
    /// The number of clients by the outcome of their handshakes.
    handshakes: ClientTotals,
    /// The number of clients by the outcome of their messages.
    messages: ClientTotals,
    outcomes: IntervalCounts,
    accepted_handshakes: u64,
    /// The posts and publishes of backends that have succeeded.
    pushes: u64,
    /// The messages that routes have sent to clients.
    replies: u64,
}

impl TrafficHistory {
    /// Records the traffic at the end of each interval. Never returns.
    pub(super) async fn record_forever(&self) {
        loop {
            let end_ms = wait_for_end_of_interval().await;
            let mut state = self.state.lock();
            let reading = Reading { totals: final_route_totals(), outcomes: end_interval() };
            state.end_interval(reading, end_ms);
        }
    }

    /// Returns the recent counts of each stage. Only the stages of the API `charted_api` get
    /// points and details.
    pub(super) fn counts(&self, charted_api: &str) -> Vec<StageCount> {
        let state = self.state.lock();
        let reading = Reading { totals: route_totals(), outcomes: open_interval() };
        state.counts(&reading, epoch_ms().cast_signed(), charted_api)
    }
}

impl TrafficIntervals {
    /// Stores the interval that ends at `end_ms`, and forgets those that are older than an hour.
    fn end_interval(&mut self, reading: Reading, end_ms: i64) {
        for (stage, mut interval) in self.open_intervals(&reading) {
            let intervals = self.stages.entry(stage).or_default();
            // If the clock was set back, the same interval can end twice. The later one is kept.
            intervals.retain(|earlier| earlier.point.end_ms < end_ms);
            interval.point.end_ms = end_ms;
            intervals.push_back(interval);
        }

        self.totals = reading.totals;
        self.stages.retain(|_, intervals| {
            intervals.retain(|interval| interval.point.end_ms > end_ms - 60 * MINUTE_MS);
            !intervals.is_empty()
        });
    }

    /// Returns the traffic since the end of the latest interval, for each stage that has any.
    fn open_intervals(&self, reading: &Reading) -> BTreeMap<StageId, TrafficInterval> {
        let mut intervals = BTreeMap::<StageId, TrafficInterval>::new();
        for (id @ [api, stage, route], current) in &reading.totals {
            let growth = current.since(&self.totals.get(id).copied().unwrap_or_default());
            intervals.entry([api.clone(), stage.clone()]).or_default().add(route, &growth);
        }
        for (id, outcomes) in &reading.outcomes {
            intervals.entry(id.clone()).or_default().outcomes = *outcomes;
        }
        intervals.retain(|_, interval| *interval != TrafficInterval::default());
        intervals
    }

    /// Sums up the clients of the stored intervals and of the *open* interval, which has not ended
    /// yet, for each stage.
    fn counts(&self, reading: &Reading, now_ms: i64, charted_api: &str) -> Vec<StageCount> {
        let mut counts = BTreeMap::<StageId, StageCount>::new();
        for (id, intervals) in &self.stages {
            let count = counts.entry(id.clone()).or_default();
            for interval in intervals {
                interval.add_to(count, now_ms - interval.point.end_ms);
            }
            let [api, _] = id;
            if api == charted_api {
                count.points = intervals.iter().map(|interval| interval.point).collect();
                count.details = intervals.iter().filter_map(TrafficInterval::details).collect();
            }
        }
        for (id, interval) in self.open_intervals(reading) {
            let count = counts.entry(id).or_default();
            let age_ms = 0;
            interval.add_to(count, age_ms);
            count.connections = interval.point.connections;
        }
        counts
            .into_iter()
            .map(|([api_id, stage], count)| StageCount { api_id, stage, ..count })
            .collect()
    }
}

impl TrafficInterval {
    /// Adds the growth of one route's totals. The totals that describe the whole stage are kept
    /// under the empty route key, together with the messages that have no route.
    fn add(&mut self, route: &str, growth: &RouteTotals) {
        let count = count_requests(route, growth);
        let point = &mut self.point;
        // Unlike the other fields, `connections` is the current number, not a growth.
        point.connections += growth.connections;
        point.handshakes += growth.accepted_handshakes + growth.rejected_handshakes;
        // For `$connect`, `received` counts handshakes instead of messages.
        if route != RouteKey::CONNECT {
            point.messages_received += growth.received;
        }
        point.messages_sent += growth.sent;
        point.errors += count.failures;
        point.calls += count.calls;
        point.calls_s += count.calls_s;
        self.accepted_handshakes += growth.accepted_handshakes;
        if route.is_empty() {
            self.handshakes = growth.handshake_clients;
            self.messages = growth.message_clients;
            self.pushes = growth.deliveries;
        } else {
            self.replies += growth.sent;
        }
    }

    /// Adds the interval to those sums of `count` for which it is recent enough. `age_ms` is the
    /// time since the interval's end.
    fn add_to(&self, count: &mut StageCount, age_ms: i64) {
        let IntervalCounts { posts, ends, message_clients, post_clients, end_clients, .. } =
            self.outcomes;
        add_clients(count.handshakes.get_or_insert_default(), self.handshakes, age_ms);
        add_clients(count.messages.get_or_insert_default(), self.messages, age_ms);
        add_unserved(count.unserved_senders.get_or_insert_default(), message_clients, age_ms);
        add_outcomes(count.posts.get_or_insert_default(), posts, post_clients, age_ms);
        add_outcomes(count.ends.get_or_insert_default(), ends, end_clients, age_ms);
        if age_ms < 2 * MINUTE_MS {
            count.has_deliveries |= self.pushes > 0;
            count.has_backend_rejections |= self.outcomes.backend_rejections > 0;
        }

        // The age is negative if the clock was set back.
        let minutes_ago = usize::try_from(age_ms / MINUTE_MS).unwrap_or(0);
        if minutes_ago < MINUTES {
            count.minutes.resize(MINUTES, MinuteActivity::default());
            let minute = &mut count.minutes[minutes_ago];
            minute.connections = minute.connections.max(self.point.connections);
            minute.handshakes += self.accepted_handshakes;
            minute.pushes += self.pushes;
            minute.replies += self.replies;
        }
    }

    /// Returns the interval's details for the charts. `None` if it has none.
    fn details(&self) -> Option<TrafficDetails> {
        let IntervalCounts { posts, ends_by_cause, calls_by_duration, .. } = self.outcomes;
        let ends = Closed::ALL.iter().map(|cause| cause.name()).zip(ends_by_cause);
        let posts =
            [("served", posts.served), ("client", posts.clients_choice), ("failed", posts.failed)];
        let mut details = TrafficDetails {
            ends: without_zeros(ends).collect(),
            posts: without_zeros(posts).collect(),
            ..TrafficDetails::default()
        };
        if calls_by_duration.iter().any(|calls| *calls > 0) {
            details.calls_by_duration = calls_by_duration.map(u64::from).to_vec();
        }

        if details == TrafficDetails::default() {
            return None;
        }
        Some(TrafficDetails { end_ms: self.point.end_ms, ..details })
    }
}

/// Waits until the current interval ends, and returns that time in milliseconds since 1970.
pub(super) async fn wait_for_end_of_interval() -> i64 {
    let rest_ms = INTERVAL_MS - epoch_ms() % INTERVAL_MS;
    tokio::time::sleep(Duration::from_millis(rest_ms)).await;
    // The timer can be a little early, so round to the nearest end of an interval.
    ((epoch_ms() + INTERVAL_MS / 2) / INTERVAL_MS * INTERVAL_MS).cast_signed()
}

/// Adds the clients of an interval to the sums for the last two and five minutes.
fn add_clients(sum: &mut ClientCounts, clients: ClientTotals, age_ms: i64) {
    if age_ms < 2 * MINUTE_MS {
        sum.served += clients.served;
        sum.rejected += clients.rejected;
        sum.failed += clients.failed;
    }
    if age_ms < 5 * MINUTE_MS {
        sum.rejected_in_five_minutes += clients.rejected;
        sum.failed_in_five_minutes += clients.failed;
    }
}

/// Adds the posts or ends of an interval, and their unserved clients, to the sums.
fn add_outcomes(
    sum: &mut OutcomeCounts,
    events: ByOutcome<u32>,
    clients: ByOutcome<u32>,
    age_ms: i64,
) {
    if age_ms < 2 * MINUTE_MS {
        sum.served += u64::from(events.served);
        sum.clients_choice += u64::from(events.clients_choice);
        sum.failed += u64::from(events.failed);
    }
    sum.served_in_hour += u64::from(events.served);
    add_unserved(sum.clients.get_or_insert_default(), clients, age_ms);
}

/// Like [`add_clients`], for counts that have only the clients who were not served.
fn add_unserved(sum: &mut ClientCounts, clients: ByOutcome<u32>, age_ms: i64) {
    let clients = ClientTotals {
        served: 0,
        rejected: u64::from(clients.clients_choice),
        failed: u64::from(clients.failed),
    };
    add_clients(sum, clients, age_ms);
}

/// Converts named counts to the entries of a map, and leaves out the zeros.
fn without_zeros(
    counts: impl IntoIterator<Item = (&'static str, u32)>,
) -> impl Iterator<Item = (String, u64)> {
    let counts = counts.into_iter().filter(|(_, count)| *count > 0);
    counts.map(|(name, count)| (name.to_owned(), u64::from(count)))
}

/// Adds the details of one stage at all nodes.
pub(super) fn sum_of_details(nodes: &[StageCount]) -> Vec<TrafficDetails> {
    let mut sums = BTreeMap::<i64, TrafficDetails>::new();
    for details in nodes.iter().flat_map(|node| &node.details) {
        let sum = sums.entry(details.end_ms).or_default();
        sum.end_ms = details.end_ms;
        for (cause, count) in &details.ends {
            *sum.ends.entry(cause.clone()).or_default() += count;
        }
        for (outcome, count) in &details.posts {
            *sum.posts.entry(outcome.clone()).or_default() += count;
        }
        let buckets = sum.calls_by_duration.len().max(details.calls_by_duration.len());
        sum.calls_by_duration.resize(buckets, 0);
        for (sum, count) in sum.calls_by_duration.iter_mut().zip(&details.calls_by_duration) {
            *sum += count;
        }
    }
    sums.into_values().collect()
}

/// Adds the points of one stage at all nodes.
pub(super) fn sum_of_points(nodes: &[StageCount]) -> Vec<TrafficPoint> {
    let mut sums = BTreeMap::<i64, TrafficPoint>::new();
    for point in nodes.iter().flat_map(|node| &node.points) {
        let sum = sums.entry(point.end_ms).or_default();
        sum.end_ms = point.end_ms;
        sum.connections += point.connections;
        sum.handshakes += point.handshakes;
        sum.messages_received += point.messages_received;
        sum.messages_sent += point.messages_sent;
        sum.errors += point.errors;
        sum.calls += point.calls;
        sum.calls_s += point.calls_s;
    }
    sums.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two clients are connected. In each interval, one of them sends three messages without a
    /// route.
    fn totals(intervals: u64) -> Reading {
        let unrouted = RouteTotals {
            connections: 2,
            received: 3 * intervals,
            failures: 3 * intervals,
            message_clients: ClientTotals { failed: intervals, ..ClientTotals::default() },
            ..RouteTotals::default()
        };
        let totals = [(["chat", "prod", ""].map(str::to_owned), unrouted)].into();
        Reading { totals, outcomes: BTreeMap::new() }
    }

    #[test]
    fn a_stage_keeps_an_hour_of_points_and_is_forgotten_an_hour_after_its_last_traffic() {
        let mut state = TrafficIntervals::default();
        let end_ms = |interval: u64| (interval * INTERVAL_MS).cast_signed();
        (1..=300).for_each(|interval| state.end_interval(totals(interval), end_ms(interval)));
        let counts = state.counts(&totals(301), end_ms(300) + 1, "chat");
        let [count] = &counts[..] else { panic!("{counts:?}") };
        let point = |interval| TrafficPoint {
            end_ms: end_ms(interval),
            connections: 2,
            messages_received: 3,
            errors: 3,
            ..TrafficPoint::default()
        };
        assert_eq!(count.points, (61..=300).map(point).collect::<Vec<_>>());
        let failed = ClientCounts { failed: 9, failed_in_five_minutes: 21, ..Default::default() };
        assert_eq!((count.connections, count.messages), (2, Some(failed)));
        assert_eq!(count.minutes, [MinuteActivity { connections: 2, ..Default::default() }; 30]);
        assert_eq!(state.counts(&totals(301), end_ms(300), "other")[0].points, []);
        state.end_interval(Reading::default(), end_ms(540));
        assert_eq!(state.counts(&Reading::default(), end_ms(540), "chat"), []);
    }
}
