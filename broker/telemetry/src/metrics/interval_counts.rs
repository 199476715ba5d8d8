//! Counts the outcomes in each *stage* (an instance of an API, such as `chat/prod`) for the node
//! itself, which cannot read its Prometheus series. The stages' health and the console's charts
//! need them.
//!
//! The counts cover one *interval*, which ends with each call of [`end_interval`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use metrics::{Counter, CounterFn, Histogram, HistogramFn};
use parking_lot::Mutex;
use posthorn_api_gateway::outcome::Outcome;

use crate::metrics::close_causes::Closed;
use crate::registry::metric_registry::Label as _;
use crate::registry::striped_counter;

/// The upper bounds of the buckets for the durations of calls, in seconds. A last bucket has the
/// longer calls.
pub const DURATION_BOUNDS_S: [f64; 14] =
    [0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0];

/// An API and a stage.
pub type StageId = [String; 2];

/// The counts of all stages. They survive a reload. After a stage's metrics are dropped, its counts
/// stay until the end of the interval.
static ALL_COUNTS: Mutex<BTreeMap<StageId, Arc<SharedCounts>>> = Mutex::new(BTreeMap::new());

/// The counts of one stage in one interval. `N` is `u32` in a snapshot, and `AtomicU32` while they
/// are counted.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct IntervalCounts<N = u32> {
    pub posts: ByOutcome<N>,
    pub ends: ByOutcome<N>,
    /// The clients whose messages were not served, each at most once a minute.
    pub message_clients: ByOutcome<N>,
    /// The clients whose posts were not served, each at most once a minute.
    pub post_clients: ByOutcome<N>,
    /// The clients whose connections have not ended normally, each at most once a minute.
    pub end_clients: ByOutcome<N>,
    /// The ended connections, in the order of the values of [`Closed`].
    pub ends_by_cause: [N; Closed::ALL.len()],
    /// The calls of integrations, in the buckets of [`DURATION_BOUNDS_S`].
    pub calls_by_duration: [N; DURATION_BOUNDS_S.len() + 1],
    /// The handshakes that `$connect` has rejected.
    pub backend_rejections: N,
}

/// One value for each outcome.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct ByOutcome<N> {
    pub served: N,
    pub clients_choice: N,
    pub failed: N,
}

/// The counts of a stage, as all threads update them.
pub(crate) type SharedCounts = IntervalCounts<AtomicU32>;

/// A counter that updates both a series and the count of served posts.
struct ServedPosts {
    series: Counter,
    counts: Arc<SharedCounts>,
}

/// A histogram that updates both a series and `calls_by_duration`.
struct CallDurations {
    series: Histogram,
    counts: Arc<SharedCounts>,
}

/// Returns the counts since the end of the last interval, for each stage that has any.
pub fn open_interval() -> BTreeMap<StageId, IntervalCounts> {
    read_all(|count| count.load(Ordering::Relaxed))
}

/// Like [`open_interval`], and then begins a new interval. Forgets the stages whose metrics were
/// dropped.
pub fn end_interval() -> BTreeMap<StageId, IntervalCounts> {
    let counts = read_all(|count| count.swap(0, Ordering::Relaxed));
    ALL_COUNTS.lock().retain(|_, counts| Arc::strong_count(counts) > 1);
    counts
}

fn read_all(read: fn(&AtomicU32) -> u32) -> BTreeMap<StageId, IntervalCounts> {
    // Served posts are added to the counts only when their counter is exported.
    striped_counter::export_all();

    let mut stages = BTreeMap::new();
    for (id, shared) in ALL_COUNTS.lock().iter() {
        let counts = shared.snapshot(read);
        if counts != IntervalCounts::default() {
            stages.insert(id.clone(), counts);
        }
    }
    stages
}

impl<N> ByOutcome<N> {
    pub(crate) fn at(&self, outcome: Outcome) -> &N {
        match outcome {
            Outcome::Served => &self.served,
            Outcome::ClientsChoice => &self.clients_choice,
            Outcome::Failed => &self.failed,
        }
    }
}

impl SharedCounts {
    /// Returns the counts for an API and a stage. Creates them if they are new.
    pub(crate) fn for_stage(id: [&str; 2]) -> Arc<SharedCounts> {
        ALL_COUNTS.lock().entry(id.map(str::to_owned)).or_default().clone()
    }

    /// Returns a counter that increments both the series and the count of served posts.
    pub(crate) fn served_posts(self: &Arc<Self>, series: Counter) -> Counter {
        Counter::from_arc(Arc::new(ServedPosts { series, counts: self.clone() }))
    }

    /// Returns a histogram that also counts each sample in `calls_by_duration`.
    pub(crate) fn call_durations(self: &Arc<Self>, series: Histogram) -> Histogram {
        Histogram::from_arc(Arc::new(CallDurations { series, counts: self.clone() }))
    }

    /// Applies `read` to each count.
    fn snapshot(&self, read: fn(&AtomicU32) -> u32) -> IntervalCounts {
        let read_outcomes = |counts: &ByOutcome<AtomicU32>| ByOutcome {
            served: read(&counts.served),
            clients_choice: read(&counts.clients_choice),
            failed: read(&counts.failed),
        };
        IntervalCounts {
            posts: read_outcomes(&self.posts),
            ends: read_outcomes(&self.ends),
            message_clients: read_outcomes(&self.message_clients),
            post_clients: read_outcomes(&self.post_clients),
            end_clients: read_outcomes(&self.end_clients),
            ends_by_cause: self.ends_by_cause.each_ref().map(read),
            calls_by_duration: self.calls_by_duration.each_ref().map(read),
            backend_rejections: read(&self.backend_rejections),
        }
    }
}

impl CounterFn for ServedPosts {
    fn increment(&self, value: u64) {
        self.series.increment(value);
        self.counts.posts.served.fetch_add(value as u32, Ordering::Relaxed);
    }

    fn absolute(&self, value: u64) {
        // An absolute value says nothing about the current interval.
        self.series.absolute(value);
    }
}

impl HistogramFn for CallDurations {
    fn record(&self, seconds: f64) {
        self.series.record(seconds);
        let bucket = DURATION_BOUNDS_S.partition_point(|bound| *bound < seconds);
        self.counts.calls_by_duration[bucket].fetch_add(1, Ordering::Relaxed);
    }
}
