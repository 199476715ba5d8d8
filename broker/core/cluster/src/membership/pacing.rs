//! How often a node repeats its requests while it has no leader.
//!
//! All nodes lose their leader together, and ask the same few voters. If the number of requests
//! grew with the cluster, they would keep busy voters from holding an election. So each node of a
//! large cluster asks less often.
//!
//! A *beat* is a node's heartbeat to the leader. A *barrier* is a request for the leader to confirm
//! how far the log is committed.

use std::time::Duration;

use posthorn_types::backoff::Backoff;

/// Up to this many members, nodes ask at full speed.
const SMALL_CLUSTER_MAX: u32 = 5;
/// Up to this many nodes, a node that publishes may ask all of them for a publisher lease, and a
/// node that watches a group's members asks all of them for their members. In a larger cluster,
/// that would be too many requests.
pub const ASKED_RUNS_MAX: usize = 16;
/// The leader's time for one barrier, so that all nodes together ask for 10,000 a second at most.
const BARRIER_TIME: Duration = Duration::from_micros(100);

/// Scales the pauses between requests to the size of the cluster.
#[derive(Debug, Clone, Copy)]
pub struct Pacing {
    pub members: u32,
}

impl Pacing {
    /// Returns the pause after a number of failures in a row. It begins with `shortest` and
    /// doubles, up to a limit that grows with the cluster.
    pub fn after_failures(self, shortest: Duration, failures: u32) -> Duration {
        let backoff = Backoff { first: shortest, max: shortest * (self.excess() + 1) };
        backoff.pause(failures.saturating_sub(1))
    }

    /// Returns the time to add to an interval, and to wait before the first request. It is zero in
    /// a small cluster, and else 50 to 150 % of `interval` for each further member. `jitter` is a
    /// random number that keeps the nodes apart.
    pub fn added_to(self, interval: Duration, jitter: u64) -> Duration {
        interval * self.excess() * (50 + (jitter % 100) as u32) / 100
    }

    /// Whether a node that has lost its lease also sends its beat number `beat` to a node other
    /// than the leader. That may need a new connection, so a larger cluster does it less often.
    pub fn asks_peer(self, beat: u32) -> bool {
        beat.is_multiple_of(self.members.div_ceil(SMALL_CLUSTER_MAX).max(1))
    }

    /// Returns the least time from one barrier of a node to its next, or `None` in a cluster that
    /// needs no limit. Above `ASKED_RUNS_MAX`, a node that keeps publishing needs one barrier after
    /// another.
    pub fn between_barriers(self) -> Option<Duration> {
        if self.members as usize <= ASKED_RUNS_MAX {
            return None;
        }
        Some(BARRIER_TIME * self.members)
    }

    /// Returns by how many members the cluster exceeds a small one.
    fn excess(self) -> u32 {
        self.members.saturating_sub(SMALL_CLUSTER_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(200);

    #[test]
    fn a_small_cluster_asks_at_full_speed() {
        for pacing in (0..=SMALL_CLUSTER_MAX).map(|members| Pacing { members }) {
            assert_eq!(pacing.after_failures(INTERVAL, u32::MAX), INTERVAL);
            assert_eq!(pacing.added_to(INTERVAL, 99), Duration::ZERO);
            assert!((0..10).all(|beat| pacing.asks_peer(beat)));
        }
    }

    #[test]
    fn all_nodes_of_a_large_cluster_ask_no_more_often_than_those_of_a_small_one() {
        for members in SMALL_CLUSTER_MAX..1000 {
            let pacing = Pacing { members };
            assert_eq!(pacing.after_failures(INTERVAL, 1), INTERVAL);
            for pause in
                [pacing.after_failures(INTERVAL, 20), INTERVAL + pacing.added_to(INTERVAL, 0)]
            {
                assert!(INTERVAL * members <= pause * SMALL_CLUSTER_MAX, "{members}");
            }
            let asking = (0..members).filter(|beat| pacing.asks_peer(*beat)).count();
            assert!((1..=SMALL_CLUSTER_MAX as usize).contains(&asking), "{members}");
        }
    }
}
