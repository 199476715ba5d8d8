//! Moves the copies of this node's connections to better standbys.
//!
//! A *standby* is the [`NodeRun`] that keeps a *copy* of a connection, and takes over if this node
//! fails. A copy should move if its standby is being *drained* (shut down gracefully), is behind
//! with the cluster's directory, or is in this node's zone.
//!
//! During a move, the connection takes memory at three nodes. So only a few copies move at a time.
//! A scan moves no further copies after the better runs have rejected one.
//!
//! The steps of a move:
//!
//! 1. `begin` scans the connections, a *slice* (batch) at a time, for those that could have a
//!    better standby.
//! 2. `queue_move` waits while too many other copies are moving.
//! 3. `move_copy` waits for its turn among all new copies.
//! 4. `replace_standby` waits until a better run is the standby, or all have failed. The parent
//!    module has the steps for such a new standby.
//!
//! For a drained run, `vacate` waits for these steps. `find_remaining` then looks for copies that
//! are still there, and repeats everything after a pause.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use posthorn_session::Session;
use posthorn_types::ids::NodeRun;
use posthorn_types::sync::Mutex;
use tracing::debug;

use crate::host::{Host, Then};
use crate::local::LocalConnections;
use crate::local::backlog::BacklogGuard;
use crate::local::handle::Handle;
use crate::local::jobs::JobQueue;
use crate::peers::Peers;
use crate::resuming::standby::Standbys;
use crate::resuming::standby::candidates::{StandbyCandidates, StandbyFitness};
use crate::settings::REVIEW_INTERVAL;
use crate::tally::Tally;

/// At most `1 / MOVING_SHARE` of the connections move their copies at a time, or one slice of
/// connections if that is more.
pub(super) const MOVING_SHARE: usize = 32;

/// Replaces the standbys of local connections by better ones.
pub(super) struct CopyMoves<H: Host> {
    host: Arc<H>,
    peers: Arc<Peers<H>>,
    local: Arc<LocalConnections<H>>,
    standbys: Arc<Standbys<H>>,
    candidates: Arc<StandbyCandidates<H>>,
    /// Limits the moves in progress.
    jobs: Arc<JobQueue<H>>,
    /// The drained runs that need not wait for this node's copies any longer.
    vacated: Mutex<BTreeSet<NodeRun>>,
}

impl<H: Host> CopyMoves<H> {
    pub(super) fn new(
        host: &Arc<H>,
        peers: &Arc<Peers<H>>,
        local: &Arc<LocalConnections<H>>,
        standbys: &Arc<Standbys<H>>,
    ) -> Arc<Self> {
        Arc::new(CopyMoves {
            host: host.clone(),
            peers: peers.clone(),
            local: local.clone(),
            standbys: standbys.clone(),
            candidates: standbys.candidates.clone(),
            jobs: JobQueue::new(host, &local.repairing, local.repairing.size),
            vacated: Mutex::default(),
        })
    }

    /// Moves the copies for which there is a better run, and calls `then` once all moves have
    /// ended. It moves only those at the run `from`, or those at any run for `None`.
    pub(super) fn begin(self: &Arc<Self>, from: Option<NodeRun>, then: impl Then<()>) {
        let LocalConnections { registry, slices, .. } = &*self.local;
        self.jobs.set_limit(slices.size.max(registry.len() / MOVING_SHARE));

        let this = self.clone();
        // Shared by all moves of this scan. It is set once the better runs have rejected a copy.
        let is_rejected = Arc::new(AtomicBool::new(false));
        // Each move takes a share of the tally, which calls `then` once all shares are finished.
        let visit = move |all_moves: &mut Tally<()>, handle: Arc<Handle<H>>| {
            let is_selected = from.is_none() || from == handle.read(Session::standby);
            if is_selected && !this.better_runs(&handle).is_empty() {
                this.queue_move(handle, is_rejected.clone(), all_moves.split());
            }
        };
        slices.fold(registry.iter(), Tally::new((), then), visit, Tally::finish);
    }

    /// Notes that a run is being drained, and starts to move the copies away from it. Returns
    /// `true` once the run may leave, as far as this node's connections are concerned.
    pub(super) fn on_leaving(self: &Arc<Self>, run: NodeRun) -> bool {
        let is_first_notice = self.candidates.on_leaving(run);
        if is_first_notice {
            // Only a run that has got copies needs to be vacated.
            if self.candidates.used().contains(&run) {
                let this = self.clone();
                self.host.after_yield(move || this.vacate(run));
            } else {
                self.on_vacated(run);
            }
        }
        self.vacated.lock().contains(&run)
    }

    /// Forgets the runs that are not in `current`.
    pub(super) fn retain(&self, current: &BTreeSet<NodeRun>) {
        self.vacated.lock().retain(|run| current.contains(run));
    }

    /// Counts the moves that wait or are in progress. It is zero if there are none.
    pub(super) fn len(&self) -> usize {
        self.jobs.len()
    }

    /// Moves copies away from a run. Repeats that while some are left, as long as the run is in the
    /// cluster and another run could take them.
    fn vacate(self: Arc<Self>, run: NodeRun) {
        let others = self.peers.other_runs();
        if others.contains(&run)
            && others.iter().any(|other| self.candidates.fitness(*other) != StandbyFitness::Leaving)
        {
            self.clone().begin(Some(run), move |()| self.find_remaining(run));
        } else {
            self.on_vacated(run);
        }
    }

    /// Scans for connections that still depend on `run`. If there are any, vacates it again after a
    /// pause.
    fn find_remaining(self: Arc<Self>, run: NodeRun) {
        let check = move |is_any_left: &mut bool, handle: Arc<Handle<H>>| {
            if handle.read(|session| session.wants_standby() && session.may_depend_on(run)) {
                *is_any_left = true;
            }
        };
        let local = self.local.clone();
        let is_any_left = false;
        local.slices.fold(local.registry.iter(), is_any_left, check, move |is_any_left| {
            if is_any_left {
                self.host.clone().after(REVIEW_INTERVAL, move || self.vacate(run));
            } else {
                self.on_vacated(run);
            }
        });
    }

    fn on_vacated(&self, run: NodeRun) {
        self.vacated.lock().insert(run);
    }

    /// Queues the move of one copy, and finishes `done` once it has ended. `is_rejected` is set
    /// once the better runs have rejected a copy of the same scan.
    fn queue_move(
        self: &Arc<Self>,
        handle: Arc<Handle<H>>,
        is_rejected: Arc<AtomicBool>,
        done: Tally<()>,
    ) {
        let this = self.clone();
        self.jobs.push(move |move_slot| {
            this.move_copy(handle, is_rejected, |()| {
                drop(move_slot);
                done.finish();
            });
        });
    }

    /// Waits for a turn among all new copies, and then replaces the standby.
    fn move_copy(
        self: Arc<Self>,
        handle: Arc<Handle<H>>,
        is_rejected: Arc<AtomicBool>,
        then: impl Then<()>,
    ) {
        self.standbys.clone().schedule_copy(move |copy_turn| {
            self.replace_standby(&handle, is_rejected, copy_turn, then);
        });
    }

    /// Tries the better runs as the connection's standby, unless there are none by now or they have
    /// rejected another copy.
    fn replace_standby(
        &self,
        handle: &Arc<Handle<H>>,
        is_rejected: Arc<AtomicBool>,
        copy_turn: BacklogGuard<H>,
        then: impl Then<()>,
    ) {
        let runs = self.better_runs(handle);
        if runs.is_empty() || is_rejected.load(Ordering::Relaxed) {
            then(());
            return;
        }

        if let Some(standby) = handle.read(Session::standby) {
            debug!(
                connection = %handle.info.connection,
                %standby,
                fitness = ?self.candidates.fitness(standby),
                reason = "another node is fitter",
                "replacing a standby"
            );
        }
        let connection = handle.clone();
        let on_settled = move |is_replaced: bool| {
            // A connection that has ended says nothing about the better runs.
            if !is_replaced && !connection.is_over() {
                is_rejected.store(true, Ordering::Relaxed);
            }
            then(());
        };
        self.standbys.replace_standby(handle, runs, Some(copy_turn), Box::new(on_settled));
    }

    /// The runs that would be better than the connection's standby, the best first.
    fn better_runs(&self, handle: &Handle<H>) -> Vec<NodeRun> {
        let standby =
            handle.read(|session| if session.wants_standby() { session.standby() } else { None });
        // The worst fitness that would be an improvement. From best to worst, a run is `Apart` (in
        // another zone), `Near` (not known to be), `Avoided` (has recently failed to respond) or
        // `Leaving` (drained, or behind with the directory).
        let worst_accepted = match standby.map(|run| self.candidates.fitness(run)) {
            // There is no copy to move, or it is in another zone already.
            None | Some(StandbyFitness::Apart | StandbyFitness::Avoided { is_near: false }) => {
                return Vec::new();
            }
            Some(StandbyFitness::Near | StandbyFitness::Avoided { is_near: true }) => {
                StandbyFitness::Apart
            }
            Some(StandbyFitness::Leaving) => StandbyFitness::Near,
        };

        // A new copy is complete only after a response from every run (the *flush* in the parent
        // module). So it cannot succeed while any run fails to respond.
        let can_copy = !self.peers.monitor.is_any_silent() && self.candidates.can_name_standbys();
        let mut runs = self.candidates.ranked_for(handle);
        runs.retain(|run| can_copy && self.candidates.fitness(*run) <= worst_accepted);
        runs
    }
}
