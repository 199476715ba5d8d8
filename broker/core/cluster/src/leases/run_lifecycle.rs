//! Decides when a process may act as a run of its node, and when it must stop.
//!
//! A [`NodeRun`] may act while it has a *lease*, which it renews with heartbeats to the leader.
//! Without them, the leader *evicts* it as failed. A process whose run was evicted *fences* the
//! run, which means closing everything that the run owns, and then begins a new one.
//!
//! ```text
//!             persisted         joined        acknowledged           lease ended
//!  Persisting --------> Joining ------> Proving ---------> Serving <=============> Paused
//!      ^                   |               |                  |      acknowledged    |
//!      |  a later run      |               |     evicted      |                      | evicted, or
//!      +-------------------+               v                  v                      v too long
//!      +------------------------------- Fencing <------------------------------------+
//!                 everything closed
//! ```
//!
//! `leave` leads from every state to Left, which is final.
//!
//! * An incarnation is saved to disk before it is used, so that no two runs have the same one.
//! * A run serves only after a heartbeat has been acknowledged. Joining alone is not enough: the
//!   join may have been committed long before its response arrived.
//! * An ended lease only pauses the run. It continues once a leader acknowledges a recent
//!   heartbeat, which proves that the run was not evicted. So work that needs the lease must wait
//!   during a pause, and not be dropped.
//! * A new run begins only after everything that the last one owned has ended.

use std::collections::VecDeque;
use std::time::Duration;

use posthorn_types::ids::{NodeId, NodeRun};
use tracing::debug;

use crate::directory::Applied;
use crate::leases::liveness::{BootTime, Lease};

/// The state machine for the successive runs of one process.
#[derive(Debug)]
pub struct RunLifecycle {
    node: NodeId,
    timing: LeaseTiming,
    state: LifecycleState,
    actions: VecDeque<RunAction>,
}

/// The intervals and limits of a run's lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaseTiming {
    /// How long the run may act after it sent a heartbeat that was acknowledged. It must be shorter
    /// than the leader's node timeout, by the factor that clock rates may differ.
    pub lease_max: Duration,
    /// Time between two heartbeats.
    pub beat_interval: Duration,
    /// Time between two attempts to join.
    pub join_interval: Duration,
    /// How long the run keeps its connections without a lease.
    pub pause_max: Duration,
}

/// The states of the diagram above. `attempt_at` is the time of the next attempt to join, `beat_at`
/// that of the next heartbeat, and `until` the end of the pause.
#[derive(Debug)]
enum LifecycleState {
    Persisting { run: NodeRun },
    Joining { run: NodeRun, attempt_at: BootTime },
    Proving { run: NodeRun, beat_at: BootTime },
    Serving { run: NodeRun, beat_at: BootTime, lease: Lease },
    Paused { run: NodeRun, beat_at: BootTime, until: BootTime },
    Fencing { run: NodeRun },
    Left,
}

/// Summary of the state, for status reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunPhase {
    /// The process may not accept connections yet.
    Joining,
    Serving,
    /// The run has no lease, and keeps its connections.
    Paused,
    /// Everything that the last run owned is being closed.
    Fencing,
    /// The process is shutting down.
    Left,
}

/// An effect that the owner of a [`RunLifecycle`] must perform.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunAction {
    /// Write the incarnation to disk, then call [`RunLifecycle::on_persisted`].
    Persist { incarnation: u32 },
    /// Propose to join. Report the result to [`RunLifecycle::on_join`].
    Join { run: NodeRun },
    /// Send a heartbeat to the leader. Report its response to [`RunLifecycle::on_acknowledged`] or
    /// [`RunLifecycle::on_evicted`].
    Beat { run: NodeRun },
    /// Accept connections from now on, until the lease ends.
    Serve { run: NodeRun, ends_at: BootTime },
    /// The lease now ends at `ends_at`. If the run was paused, it continues.
    Extend { run: NodeRun, ends_at: BootTime },
    /// The lease has ended. Keep everything, and send heartbeats to other nodes, too: they may know
    /// of an eviction.
    Pause { run: NodeRun },
    /// Close everything that the run owns, then call [`RunLifecycle::on_ended`].
    Fence { run: NodeRun },
}

impl RunLifecycle {
    /// Begins the first run of this process. `on_disk` is the last incarnation saved in the data
    /// directory, which must be locked.
    pub fn new(node: NodeId, on_disk: Option<u32>, timing: LeaseTiming) -> RunLifecycle {
        let run = NodeRun { node, incarnation: on_disk.map_or(1, |last| last + 1) };
        let state = LifecycleState::Persisting { run };
        let actions = VecDeque::from([RunAction::Persist { incarnation: run.incarnation }]);
        RunLifecycle { node, timing, state, actions }
    }

    /// Reports that the new incarnation is on disk, so that the run can join.
    pub fn on_persisted(&mut self, now: BootTime) {
        if let LifecycleState::Persisting { run } = self.state {
            self.attempt_join(now, run);
        }
    }

    /// Reports the result of the proposal to join as `run`. If it is unknown, do not call this: the
    /// join is proposed again after a while.
    pub fn on_join(&mut self, now: BootTime, run: NodeRun, applied: Applied) {
        let is_joining =
            matches!(self.state, LifecycleState::Joining { run: current, .. } if current == run);
        if !is_joining {
            return;
        }
        match applied {
            Applied::Joined => {
                self.state = LifecycleState::Proving { run, beat_at: now };
                self.beat(now);
            }
            // This incarnation was used before, so try again with a higher one.
            Applied::Superseded { latest } => self.persist(latest + 1),
            // Another process runs as this node, or did until recently. Only the leader may evict
            // it, so wait for the next attempt.
            Applied::Occupied { .. } => (),
            // A join never has these results.
            Applied::Evicted
            | Applied::Updated
            | Applied::Repeated
            | Applied::Fenced
            | Applied::Full
            | Applied::Raised => (),
        }
    }

    /// Reports that the leader has acknowledged the heartbeat sent at `sent_at`.
    pub fn on_acknowledged(&mut self, now: BootTime, run: NodeRun, sent_at: BootTime) {
        let granted = Lease::new(self.timing.lease_max, sent_at);
        // A response that took longer than the lease grants nothing. Another heartbeat follows.
        if granted.ends_at() <= now {
            let took = now.0 - sent_at.0;
            debug!(%run, ?took, reason = "the response came too late", "not renewing the lease");
            return;
        }

        match &mut self.state {
            LifecycleState::Paused { run: current, beat_at, .. } if *current == run => {
                self.state = LifecycleState::Serving { run, beat_at: *beat_at, lease: granted };
                self.actions.push_back(RunAction::Extend { run, ends_at: granted.ends_at() });
            }
            LifecycleState::Proving { run: current, beat_at } if *current == run => {
                self.state = LifecycleState::Serving { run, beat_at: *beat_at, lease: granted };
                self.actions.push_back(RunAction::Serve { run, ends_at: granted.ends_at() });
            }
            LifecycleState::Serving { run: current, lease, .. } if *current == run => {
                lease.on_acknowledged(sent_at);
                self.actions.push_back(RunAction::Extend { run, ends_at: lease.ends_at() });
            }
            // The acknowledgement is for another run, or for one that has ended.
            LifecycleState::Persisting { .. }
            | LifecycleState::Joining { .. }
            | LifecycleState::Proving { .. }
            | LifecycleState::Serving { .. }
            | LifecycleState::Paused { .. }
            | LifecycleState::Fencing { .. }
            | LifecycleState::Left => (),
        }
    }

    /// Reports that the run has been evicted, or is about to be.
    pub fn on_evicted(&mut self, run: NodeRun) {
        match self.state {
            LifecycleState::Proving { run: current, .. }
            | LifecycleState::Serving { run: current, .. }
            | LifecycleState::Paused { run: current, .. }
                if current == run =>
            {
                self.fence(run, "it is evicted, or about to be");
            }
            LifecycleState::Persisting { .. }
            | LifecycleState::Joining { .. }
            | LifecycleState::Proving { .. }
            | LifecycleState::Serving { .. }
            | LifecycleState::Paused { .. }
            | LifecycleState::Fencing { .. }
            | LifecycleState::Left => (),
        }
    }

    /// Reports that everything that the fenced run owned has ended, so that the next run can begin.
    pub fn on_ended(&mut self) {
        if let LifecycleState::Fencing { run } = self.state {
            self.persist(run.incarnation + 1);
        }
    }

    /// Shuts down: no new run begins, and no more heartbeats are sent.
    pub fn leave(&mut self) {
        self.state = LifecycleState::Left;
        self.actions.clear();
    }

    pub fn handle_timeout(&mut self, now: BootTime) {
        match self.state {
            LifecycleState::Serving { run, lease, .. } if lease.ends_at() <= now => {
                self.pause(now, run);
            }
            LifecycleState::Paused { run, until, .. } if until <= now => {
                self.fence(run, "it has had no lease for too long");
            }
            LifecycleState::Serving { beat_at, .. }
            | LifecycleState::Proving { beat_at, .. }
            | LifecycleState::Paused { beat_at, .. }
                if beat_at <= now =>
            {
                self.beat(now);
            }
            LifecycleState::Joining { run, attempt_at } if attempt_at <= now => {
                self.attempt_join(now, run);
            }
            LifecycleState::Serving { .. }
            | LifecycleState::Proving { .. }
            | LifecycleState::Joining { .. }
            | LifecycleState::Persisting { .. }
            | LifecycleState::Paused { .. }
            | LifecycleState::Fencing { .. }
            | LifecycleState::Left => (),
        }
    }

    pub fn poll_timeout(&self) -> Option<BootTime> {
        match self.state {
            LifecycleState::Serving { beat_at, lease, .. } => Some(beat_at.min(lease.ends_at())),
            LifecycleState::Paused { beat_at, until, .. } => Some(beat_at.min(until)),
            LifecycleState::Proving { beat_at, .. } => Some(beat_at),
            LifecycleState::Joining { attempt_at, .. } => Some(attempt_at),
            LifecycleState::Persisting { .. }
            | LifecycleState::Fencing { .. }
            | LifecycleState::Left => None,
        }
    }

    pub fn poll_action(&mut self) -> Option<RunAction> {
        self.actions.pop_front()
    }

    /// Returns this process's run, while it holds a lease.
    pub fn serving(&self) -> Option<NodeRun> {
        match self.state {
            LifecycleState::Serving { run, .. } => Some(run),
            LifecycleState::Persisting { .. }
            | LifecycleState::Joining { .. }
            | LifecycleState::Proving { .. }
            | LifecycleState::Paused { .. }
            | LifecycleState::Fencing { .. }
            | LifecycleState::Left => None,
        }
    }

    pub fn phase(&self) -> RunPhase {
        match self.state {
            LifecycleState::Persisting { .. }
            | LifecycleState::Joining { .. }
            | LifecycleState::Proving { .. } => RunPhase::Joining,
            LifecycleState::Serving { .. } => RunPhase::Serving,
            LifecycleState::Paused { .. } => RunPhase::Paused,
            LifecycleState::Fencing { .. } => RunPhase::Fencing,
            LifecycleState::Left => RunPhase::Left,
        }
    }

    fn persist(&mut self, incarnation: u32) {
        let run = NodeRun { node: self.node, incarnation };
        self.state = LifecycleState::Persisting { run };
        self.actions.push_back(RunAction::Persist { incarnation });
    }

    fn attempt_join(&mut self, now: BootTime, run: NodeRun) {
        let attempt_at = now + self.timing.join_interval;
        self.state = LifecycleState::Joining { run, attempt_at };
        self.actions.push_back(RunAction::Join { run });
    }

    fn beat(&mut self, now: BootTime) {
        if let LifecycleState::Serving { run, beat_at, .. }
        | LifecycleState::Proving { run, beat_at }
        | LifecycleState::Paused { run, beat_at, .. } = &mut self.state
        {
            *beat_at = now + self.timing.beat_interval;
            self.actions.push_back(RunAction::Beat { run: *run });
        }
    }

    /// Pauses the run. `pause_max` counts from now, because a process that was frozen has not yet
    /// tried to renew its lease.
    fn pause(&mut self, now: BootTime, run: NodeRun) {
        self.state =
            LifecycleState::Paused { run, beat_at: now, until: now + self.timing.pause_max };
        self.actions.push_back(RunAction::Pause { run });
        self.beat(now);
    }

    fn fence(&mut self, run: NodeRun, reason: &str) {
        debug!(%run, reason, "fencing this node's run");
        self.state = LifecycleState::Fencing { run };
        self.actions.push_back(RunAction::Fence { run });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMING: LeaseTiming = LeaseTiming {
        lease_max: Duration::from_secs(4),
        beat_interval: Duration::from_secs(1),
        join_interval: Duration::from_secs(2),
        pause_max: Duration::from_secs(60),
    };

    #[test]
    fn after_leaving_no_new_run_begins() {
        let mut run_lifecycle = RunLifecycle::new(NodeId(0), Some(6), TIMING);
        run_lifecycle.on_persisted(at(0));
        run_lifecycle.on_join(at(0), run(7), Applied::Joined);
        run_lifecycle.on_acknowledged(at(0), run(7), at(0));
        run_lifecycle.leave();
        run_lifecycle.on_evicted(run(7));
        run_lifecycle.on_ended();
        run_lifecycle.handle_timeout(at(100));
        assert_eq!((drain(&mut run_lifecycle), run_lifecycle.poll_timeout()), (Vec::new(), None));
        assert_eq!(run_lifecycle.serving(), None);
    }

    #[test]
    fn a_run_serves_after_its_first_acknowledged_heartbeat() {
        let mut run_lifecycle = RunLifecycle::new(NodeId(0), Some(6), TIMING);
        assert_eq!(drain(&mut run_lifecycle), [RunAction::Persist { incarnation: 7 }]);
        run_lifecycle.on_persisted(at(0));
        assert_eq!(drain(&mut run_lifecycle), [RunAction::Join { run: run(7) }]);
        run_lifecycle.handle_timeout(at(2));
        assert_eq!(drain(&mut run_lifecycle), [RunAction::Join { run: run(7) }]);

        run_lifecycle.on_join(at(3), run(7), Applied::Joined);
        assert_eq!(drain(&mut run_lifecycle), [RunAction::Beat { run: run(7) }]);
        assert_eq!(run_lifecycle.serving(), None);
        run_lifecycle.on_acknowledged(at(7), run(7), at(3));
        assert_eq!(run_lifecycle.serving(), None, "the lease of that heartbeat has expired");
        run_lifecycle.on_acknowledged(at(5), run(7), at(4));
        assert_eq!(drain(&mut run_lifecycle), [RunAction::Serve { run: run(7), ends_at: at(8) }]);
        assert_eq!(run_lifecycle.serving(), Some(run(7)));
        run_lifecycle.on_acknowledged(at(7), run(7), at(5));
        assert_eq!(drain(&mut run_lifecycle), [RunAction::Extend { run: run(7), ends_at: at(9) }]);
    }

    #[test]
    fn a_paused_run_continues_after_a_recent_heartbeat_was_acknowledged() {
        let mut run_lifecycle = serving(at(0));
        run_lifecycle.handle_timeout(at(100));
        assert_eq!(
            drain(&mut run_lifecycle),
            [RunAction::Pause { run: run(1) }, RunAction::Beat { run: run(1) }]
        );
        run_lifecycle.on_acknowledged(at(101), run(1), at(3));
        assert_eq!((drain(&mut run_lifecycle), run_lifecycle.phase()), (vec![], RunPhase::Paused));
        run_lifecycle.on_acknowledged(at(101), run(1), at(100));
        assert_eq!(
            drain(&mut run_lifecycle),
            [RunAction::Extend { run: run(1), ends_at: at(104) }]
        );
        assert_eq!(run_lifecycle.serving(), Some(run(1)));
    }

    #[test]
    fn a_long_pause_ends_the_run_and_the_next_begins_once_everything_is_closed() {
        let mut run_lifecycle = serving(at(0));
        run_lifecycle.handle_timeout(at(4));
        drain(&mut run_lifecycle);
        run_lifecycle.handle_timeout(at(63));
        assert_eq!(drain(&mut run_lifecycle), [RunAction::Beat { run: run(1) }]);
        run_lifecycle.handle_timeout(at(64));
        assert_eq!(drain(&mut run_lifecycle), [RunAction::Fence { run: run(1) }]);

        run_lifecycle.on_acknowledged(at(64), run(1), at(63));
        assert_eq!(drain(&mut run_lifecycle), [], "the run is over");
        run_lifecycle.on_ended();
        run_lifecycle.on_persisted(at(65));
        let rejoin = RunAction::Join { run: run(2) };
        assert_eq!(drain(&mut run_lifecycle), [RunAction::Persist { incarnation: 2 }, rejoin]);
    }

    #[test]
    fn fencing_of_another_run_is_ignored() {
        let mut run_lifecycle = serving(at(0));
        run_lifecycle.on_evicted(run(9));
        assert_eq!(drain(&mut run_lifecycle), []);
        run_lifecycle.on_evicted(run(1));
        assert_eq!(drain(&mut run_lifecycle), [RunAction::Fence { run: run(1) }]);
    }

    #[test]
    fn after_disk_loss_the_incarnation_continues_from_the_directory() {
        let mut run_lifecycle = RunLifecycle::new(NodeId(0), None, TIMING);
        run_lifecycle.on_persisted(at(0));
        run_lifecycle.on_join(at(0), run(1), Applied::Superseded { latest: 8 });
        run_lifecycle.on_persisted(at(1));
        let actions = [
            RunAction::Persist { incarnation: 1 },
            RunAction::Join { run: run(1) },
            RunAction::Persist { incarnation: 9 },
            RunAction::Join { run: run(9) },
        ];
        assert_eq!(drain(&mut run_lifecycle), actions);
    }

    #[test]
    fn a_second_process_of_a_node_waits() {
        let mut run_lifecycle = RunLifecycle::new(NodeId(0), None, TIMING);
        run_lifecycle.on_persisted(at(0));
        run_lifecycle.on_join(at(0), run(1), Applied::Occupied { current: 8 });
        assert_eq!(run_lifecycle.poll_timeout(), Some(at(2)));
        assert_eq!(run_lifecycle.serving(), None);
    }

    fn serving(now: BootTime) -> RunLifecycle {
        let mut run_lifecycle = RunLifecycle::new(NodeId(0), None, TIMING);
        run_lifecycle.on_persisted(now);
        run_lifecycle.on_join(now, run(1), Applied::Joined);
        run_lifecycle.on_acknowledged(now, run(1), now);
        drain(&mut run_lifecycle);
        run_lifecycle
    }

    fn run(incarnation: u32) -> NodeRun {
        NodeRun { node: NodeId(0), incarnation }
    }

    fn at(second: u64) -> BootTime {
        BootTime(Duration::from_secs(second))
    }

    fn drain(run_lifecycle: &mut RunLifecycle) -> Vec<RunAction> {
        std::iter::from_fn(|| run_lifecycle.poll_action()).collect()
    }
}
