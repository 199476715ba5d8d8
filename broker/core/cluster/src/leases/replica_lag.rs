//! Notices that this node's replica of the *directory* (the cluster's state, replicated through a
//! log) does not keep up, for example because its disk hangs.
//!
//! The leader's response to each *beat* (heartbeat) says how far the leader has applied the log.
//! The *lag* is the time that the replica needs to reach that index. Only time in which the leader
//! advances counts, so no node is blamed while all disks hang.
//!
//! * After a lag of half the node timeout, the replica counts as *behind*.
//! * It recovers after several *proofs* in a row. A proof is a new index that it reaches within a
//!   quarter of the node timeout.
//! * If its lags add up to four node timeouts before it keeps up again, the node gives up its run.
//!
//! Other modules deal with the effects of a lag:
//!
//! * A node whose replica cannot catch up sends its publishes to all nodes, because it does not
//!   know which have recipients. Once it is behind, it says so in its beats, and the leader's
//!   responses inform the others.
//! * Before a node takes over stored messages or a connection from a living node, it waits until
//!   its replica is current and its disk has synced. It could finish neither takeover without its
//!   replica.

use std::time::Duration;

use crate::leases::liveness::BootTime;

/// A replica that is behind recovers after this many proofs in a row. One would be too few, because
/// a throttled disk catches up now and then.
const PROOFS_TO_RECOVER: u32 = 3;

/// Measures the lag of this node's replica, and decides whether it is behind.
#[derive(Debug)]
pub struct ReplicaLag {
    node_timeout: Duration,
    /// The highest log index that the leader has reported.
    leader_index: u64,
    /// The time of the leader's last response.
    responded_at: BootTime,
    /// The index that the replica must reach next.
    awaited_index: u64,
    /// The lag since the leader reported `awaited_index`.
    lag: Duration,
    /// How many more proofs the replica needs to recover. Zero unless it is behind.
    proofs_owed: u32,
    /// The sum of the lags since the replica last kept up.
    total_lag: Duration,
}

/// The action that a node must take because its replica lags.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LagRemedy {
    /// Propose a change, unless a proposal is in flight. In an idle cluster the leader's index
    /// stands still, and the lag could not be measured.
    Probe,
    /// End the run, so that other nodes take over its connections.
    GiveUp,
}

impl ReplicaLag {
    /// Creates a meter without any lag. All its thresholds derive from `node_timeout`.
    pub fn new(node_timeout: Duration) -> ReplicaLag {
        ReplicaLag {
            node_timeout,
            leader_index: 0,
            responded_at: BootTime(Duration::ZERO),
            awaited_index: 0,
            lag: Duration::ZERO,
            proofs_owed: 0,
            total_lag: Duration::ZERO,
        }
    }

    /// Handles the leader's response to a beat, and returns the action to take, if any.
    ///
    /// `leader_index` and `own_index` say how far the leader and this replica have applied the log.
    pub fn on_response(
        &mut self,
        now: BootTime,
        leader_index: u64,
        own_index: u64,
    ) -> Option<LagRemedy> {
        let has_leader_advanced = leader_index > self.leader_index;
        let since_response = now.0.saturating_sub(self.responded_at.0);
        self.leader_index = self.leader_index.max(leader_index);
        self.responded_at = now;

        if own_index >= self.awaited_index {
            return self.on_caught_up(leader_index);
        }
        if has_leader_advanced {
            // Limit what one response adds: a long time without one may be the fault of the leader
            // or the network.
            let added_lag = since_response.min(self.proof_lag_max());
            self.lag += added_lag;
            self.total_lag += added_lag;
        }
        Some(self.on_lagging())
    }

    /// Starts the next measurement, after the replica has reached `awaited_index`.
    fn on_caught_up(&mut self, leader_index: u64) -> Option<LagRemedy> {
        let is_proof = self.lag < self.proof_lag_max() && leader_index > self.awaited_index;
        if is_proof {
            self.proofs_owed = self.proofs_owed.saturating_sub(1);
        }
        self.awaited_index = self.leader_index;
        self.lag = Duration::ZERO;
        if self.is_behind() {
            return Some(LagRemedy::Probe);
        }
        self.total_lag = Duration::ZERO;
        None
    }

    /// Marks the replica as behind if `lag` is too long. Gives up if `total_lag` is too long.
    fn on_lagging(&mut self) -> LagRemedy {
        // A replica that is already behind loses its proofs as soon as it is too slow for another
        // one.
        let lag_max = if self.is_behind() { self.proof_lag_max() } else { self.node_timeout / 2 };
        if self.lag >= lag_max {
            self.proofs_owed = PROOFS_TO_RECOVER;
        }
        if self.total_lag < self.node_timeout * 4 {
            return LagRemedy::Probe;
        }
        self.total_lag = Duration::ZERO;
        LagRemedy::GiveUp
    }

    /// Returns the time within which a replica must catch up to prove that it keeps up.
    fn proof_lag_max(&self) -> Duration {
        self.node_timeout / 4
    }

    pub fn is_behind(&self) -> bool {
        self.proofs_owed > 0
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    #[test]
    fn a_replica_that_stands_still_steps_aside_and_then_ends_its_run() {
        let mut lag = ReplicaLag::new(Duration::from_secs(5));
        assert_eq!(pass(&mut lag, 1..4, |second| (second, 0)), (Some(LagRemedy::Probe), false));
        assert_eq!(pass(&mut lag, 4..21, |second| (second, 0)), (Some(LagRemedy::Probe), true));
        assert_eq!(pass(&mut lag, 21..22, |second| (second, 0)), (Some(LagRemedy::GiveUp), true));
        assert_eq!(
            pass(&mut lag, 22..25, |second| (second, second)),
            (Some(LagRemedy::Probe), true)
        );
        assert_eq!(pass(&mut lag, 25..26, |second| (second, second - 1)), (None, false));
    }

    #[test]
    fn a_replica_that_catches_up_only_now_and_then_ends_its_run_too() {
        let mut lag = ReplicaLag::new(Duration::from_secs(5));
        let seen: Vec<_> = (1..30)
            .map(|at| pass(&mut lag, at..at + 1, |second| (second, second / 8 * 8)))
            .collect();
        assert!(seen[3..].iter().all(|(_, is_behind)| *is_behind));
        assert!(seen.contains(&(Some(LagRemedy::GiveUp), true)));
    }

    #[test]
    fn neither_a_stall_of_all_nor_a_small_lag_counts() {
        let mut lag = ReplicaLag::new(Duration::from_secs(5));
        assert!(!pass(&mut lag, 1..100, |_| (1, 0)).1);
        assert!(!pass(&mut lag, 200..201, |_| (2, 0)).1, "another disk is the first to recover");
        assert!(!pass(&mut lag, 201..300, |second| (second, second - 2)).1);
    }

    /// Delivers one response a second. Returns the last remedy, and whether the replica is behind
    /// then.
    fn pass(
        lag: &mut ReplicaLag,
        seconds: Range<u64>,
        indexes: fn(u64) -> (u64, u64),
    ) -> (Option<LagRemedy>, bool) {
        let mut remedy = None;
        for second in seconds {
            let (at_leader, applied) = indexes(second);
            remedy = lag.on_response(BootTime(Duration::from_secs(second)), at_leader, applied);
        }
        (remedy, lag.is_behind())
    }
}
