//! Failure detection by the leader, and the lease that limits how long a run may act without the
//! leader.
//!
//! A [`NodeRun`] sends regular heartbeats (*beats*) to the leader. If they stop, the leader
//! *evicts* the run, and other nodes take over its work. The run must have stopped acting by then,
//! even if it cannot reach anyone. So it acts only while it has a *lease*, which each acknowledged
//! heartbeat renews.
//!
//! A run stops acting `lease_max` after it *sent* its last acknowledged heartbeat. The leader
//! evicts it `node_timeout` after it *received* that heartbeat. Since `lease_max < node_timeout`,
//! no run is evicted while it still acts, as long as no node's clock runs faster than another's by
//! more than the factor `node_timeout / lease_max`.
//!
//! Evicting later is always safe. So the leader waits longer whenever the silence may not be the
//! run's fault.
//!
//! The lease is 3 s and the leader's timeout 5 s. This is long enough for pauses of a busy machine,
//! an election, and clocks whose rates differ by half. It is short enough to begin a dead node's
//! `$disconnect` calls within seconds.

use std::collections::BTreeMap;
use std::ops::Add;
use std::time::Duration;

use posthorn_types::ids::NodeRun;
use tracing::debug;

use crate::membership::zones::Zones;

/// A point in time on this node's monotonic clock, which also counts while the machine is
/// suspended. Values of different nodes cannot be compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct BootTime(pub Duration);

/// The leader's side: detects runs that have sent no heartbeat for too long.
///
/// Each new leader starts with a new detector. It has not received any heartbeats yet, so it must
/// not consider the runs dead.
#[derive(Debug)]
pub struct FailureDetector {
    node_timeout: Duration,
    runs: BTreeMap<NodeRun, Silence>,
}

/// For how long one run has sent no heartbeat.
#[derive(Debug, Clone, Copy)]
struct Silence {
    /// Time since the last heartbeat in which the leader could have received one.
    counted: Duration,
    /// The time up to which `counted` is up to date.
    counted_until: BootTime,
    /// Whether many runs were silent at the same time, which extends the timeout.
    is_one_of_many: bool,
    /// Whether the timeout has expired, so that the run's eviction may have been proposed.
    has_timed_out: bool,
}

/// The fewest checks that it takes to evict a run: the time between two checks counts as silence
/// for at most `node_timeout / CHECKS_MIN`. A longer interval means that the leader was stalled or
/// had no quorum, and so could not have received heartbeats.
const CHECKS_MIN: u32 = 20;
/// If at least two runs and more than this percentage of all runs are silent, the cause is more
/// likely the network or the leader than those runs. They then get a longer timeout.
///
/// The exception is that all silent runs are in one of several zones. The likely cause is then a
/// failure of that zone. Waiting would also be risky: connections whose backup copies were on those
/// runs get new copies only after the eviction.
const MANY_PERCENT: usize = 15;
/// The factor by which the timeout grows if many runs are silent.
const MANY_FACTOR: u32 = 4;

/// A run's side: how long it may act without an acknowledgement from a leader that has a quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lease {
    lease_max: Duration,
    sent_at: BootTime,
}

impl Add<Duration> for BootTime {
    type Output = BootTime;

    fn add(self, duration: Duration) -> BootTime {
        BootTime(self.0 + duration)
    }
}

impl FailureDetector {
    pub fn new(node_timeout: Duration) -> FailureDetector {
        FailureDetector { node_timeout, runs: BTreeMap::new() }
    }

    /// Sets the current runs. New ones are watched from `now` on; others are forgotten.
    pub fn watch(&mut self, now: BootTime, runs: impl Iterator<Item = NodeRun>) {
        self.runs = runs
            .map(|run| (run, self.runs.get(&run).copied().unwrap_or(Silence::since(now))))
            .collect();
    }

    /// Records a heartbeat of a current run. Call this before you acknowledge it, so that the run
    /// is watched.
    ///
    /// Returns false if the heartbeat came too late. Do not acknowledge it then: the run may be
    /// evicted at any moment.
    pub fn on_beat(&mut self, now: BootTime, run: NodeRun) -> bool {
        let is_in_time = self.runs.get(&run).is_none_or(|silence| !silence.has_timed_out);
        if is_in_time {
            self.runs.insert(run, Silence::since(now));
        }
        is_in_time
    }

    /// Returns the runs to evict. Call this often, and only while the leader has a quorum. A run is
    /// returned again until it is no longer watched, because a proposed eviction may not have been
    /// committed.
    pub fn check(&mut self, now: BootTime, zones: &Zones) -> Vec<NodeRun> {
        let node_timeout = self.node_timeout;
        // Add the time since the last check to each run's silence.
        for silence in self.runs.values_mut() {
            let elapsed = now.0.saturating_sub(silence.counted_until.0);
            silence.counted += elapsed.min(node_timeout / CHECKS_MIN);
            silence.counted_until = silence.counted_until.max(now);
        }

        // Decide whether many runs are silent together. A run counts after half of the timeout, so
        // that this is known before the first of them would be evicted.
        let is_late = |silence: &Silence| silence.counted >= node_timeout / 2;
        let late_nodes =
            self.runs.iter().filter(|(_, silence)| is_late(silence)).map(|(run, _)| run.node);
        let late_count = late_nodes.clone().count();
        let are_many = late_count >= 2
            && late_count * 100 > self.runs.len() * MANY_PERCENT
            && !zones.is_one_of_several(late_nodes);

        for (run, silence) in &mut self.runs {
            // `is_one_of_many` stays set until the run's next heartbeat. Otherwise the last run to
            // recover would lose its longer timeout, and be evicted, as soon as the others are
            // back.
            if are_many && is_late(silence) && !silence.is_one_of_many {
                debug!(%run, late_count, reason = "many runs are silent", "delaying an eviction");
                silence.is_one_of_many = true;
            }
            let factor = if silence.is_one_of_many { MANY_FACTOR } else { 1 };
            let timeout = node_timeout * factor;
            if silence.counted >= timeout && !silence.has_timed_out {
                debug!(%run, ?timeout, reason = "no heartbeat in time", "evicting a run");
                silence.has_timed_out = true;
            }
        }
        self.runs.iter().filter(|(_, silence)| silence.has_timed_out).map(|(run, _)| *run).collect()
    }
}

impl Silence {
    fn since(now: BootTime) -> Silence {
        Silence {
            counted: Duration::ZERO,
            counted_until: now,
            is_one_of_many: false,
            has_timed_out: false,
        }
    }
}

impl Lease {
    pub fn new(lease_max: Duration, sent_at: BootTime) -> Lease {
        Lease { lease_max, sent_at }
    }

    /// Extends the lease, because the heartbeat sent at `sent_at` was acknowledged.
    /// Acknowledgements may arrive out of order.
    pub fn on_acknowledged(&mut self, sent_at: BootTime) {
        self.sent_at = self.sent_at.max(sent_at);
    }

    pub fn ends_at(&self) -> BootTime {
        self.sent_at + self.lease_max
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use posthorn_types::ids::NodeId;

    use super::*;

    const NODE_TIMEOUT: Duration = Duration::from_secs(20);

    #[test]
    fn a_silent_run_is_reported_until_it_is_no_longer_watched() {
        let mut detector = watching(3);
        assert_eq!(pass(&mut detector, 1..20, 1..3), []);
        assert_eq!(pass(&mut detector, 20..21, 1..3), [run(0)]);
        assert!(!detector.on_beat(at(21), run(0)), "its eviction may have been proposed");
        assert_eq!(detector.check(at(21), &Zones::default()), [run(0)]);
        detector.watch(at(21), (1..3).map(run));
        assert_eq!(detector.check(at(22), &Zones::default()), []);
    }

    #[test]
    fn a_leader_does_not_count_the_time_in_which_it_was_stalled() {
        let mut detector = watching(3);
        assert_eq!(pass(&mut detector, 1..10, 1..3), []);
        assert_eq!(pass(&mut detector, 500..510, 1..3), []);
        assert_eq!(pass(&mut detector, 510..511, 1..3), [run(0)]);
    }

    #[test]
    fn runs_that_fall_silent_together_get_more_time_if_they_are_many() {
        let mut detector = watching(5);
        assert_eq!(pass(&mut detector, 1..50, 2..5), []);
        assert_eq!(pass(&mut detector, 50..80, 1..5), [], "one of them has returned");
        assert_eq!(pass(&mut detector, 80..81, 1..5), [run(0)]);
        assert_eq!(pass(&mut watching(20), 1..21, 2..20), [run(0), run(1)]);
    }

    #[test]
    fn the_runs_of_one_zone_get_no_more_time_than_one_run() {
        assert_eq!(pass(&mut watching(5), 1..21, 0..3), [run(3), run(4)]);
    }

    #[test]
    fn a_late_acknowledgement_does_not_shorten_the_lease() {
        let mut lease = Lease::new(Duration::from_secs(2), at(0));
        lease.on_acknowledged(at(1));
        lease.on_acknowledged(at(0));
        assert_eq!(lease.ends_at(), at(3));
    }

    fn watching(runs: u32) -> FailureDetector {
        let mut detector = FailureDetector::new(NODE_TIMEOUT);
        detector.watch(at(0), (0..runs).map(run));
        detector
    }

    /// Checks once a second while some nodes send heartbeats. Returns the last result.
    fn pass(
        detector: &mut FailureDetector,
        seconds: Range<u64>,
        alive: Range<u32>,
    ) -> Vec<NodeRun> {
        let mut zones = Zones::default();
        zones.merge((0..).map(NodeId).zip(["a", "b", "a", "c", "c"].map(str::to_owned)));
        let mut to_evict = Vec::new();
        for second in seconds {
            assert!(alive.clone().all(|node| detector.on_beat(at(second), run(node))));
            to_evict = detector.check(at(second), &zones);
        }
        to_evict
    }

    fn at(second: u64) -> BootTime {
        BootTime(Duration::from_secs(second))
    }

    fn run(node: u32) -> NodeRun {
        NodeRun { node: NodeId(node), incarnation: 1 }
    }
}
