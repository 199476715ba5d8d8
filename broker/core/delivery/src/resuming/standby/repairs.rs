//! Finds the connections of this node that have lost their standby, and decides when copies move to
//! better standbys.
//!
//! A *standby* is the [`NodeRun`] that keeps a *copy* of a connection, and takes over if this node
//! fails. A run is *evicted* when the cluster removes it. The *directory*, of which each node has a
//! replica, records the standby of each connection.
//!
//! The work is done in *scans*, which visit a few connections at a time in the background. `fold`
//! starts a scan, and passes the count that it has built to a final callback.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use posthorn_session::{Session, StandbyEvent};
use posthorn_types::ids::NodeRun;
use posthorn_types::sync::Mutex;
use tracing::debug;

use crate::host::{DeliveryEvent, Host};
use crate::local::LocalConnections;
use crate::local::handle::Handle;
use crate::local::replicator::apply_standby_event;
use crate::peers::Peers;
use crate::resuming::standby::Standbys;
use crate::resuming::standby::audit::StandbyAudit;
use crate::resuming::standby::candidates::{StandbyCandidates, StandbyFitness};
use crate::resuming::standby::copy_moves::CopyMoves;
use crate::settings::REVIEW_INTERVAL;

/// Periodically replaces lost standbys, and starts the moves of copies to better ones.
pub(crate) struct StandbyRepairs<H: Host> {
    host: Arc<H>,
    peers: Arc<Peers<H>>,
    local: Arc<LocalConnections<H>>,
    standbys: Arc<Standbys<H>>,
    candidates: Arc<StandbyCandidates<H>>,
    moves: Arc<CopyMoves<H>>,
    /// Schedules the moves of copies to other zones.
    audit: Mutex<StandbyAudit>,
    scan: Mutex<RepairScan>,
}

/// The schedule of the scan for connections without a standby.
#[derive(Default)]
struct RepairScan {
    next_at: Option<Instant>,
    is_running: bool,
}

impl<H: Host> StandbyRepairs<H> {
    pub(crate) fn new(
        host: &Arc<H>,
        peers: &Arc<Peers<H>>,
        local: &Arc<LocalConnections<H>>,
        standbys: &Arc<Standbys<H>>,
    ) -> Arc<Self> {
        Arc::new(StandbyRepairs {
            host: host.clone(),
            peers: peers.clone(),
            local: local.clone(),
            standbys: standbys.clone(),
            candidates: standbys.candidates.clone(),
            moves: CopyMoves::new(host, peers, local, standbys),
            audit: Mutex::default(),
            scan: Mutex::default(),
        })
    }

    /// Does the periodic work: gives up the standbys that were evicted. If a scan is due, also
    /// moves copies and makes new ones.
    pub(crate) fn review(self: &Arc<Self>) {
        let current = self.peers.current_runs();
        let evicted_standbys = self.candidates.retain(&current);
        for standby in evicted_standbys {
            self.on_evicted(standby);
        }
        self.moves.retain(&current);

        let now = self.host.now();
        let starts_scan = self.scan.lock().begin_if_due(now);
        if !starts_scan {
            return;
        }
        // Make no copies while earlier ones still wait, this node's lease has expired, or it could
        // not record a standby in the cluster's directory.
        let may_copy = !self.standbys.are_copies_waiting()
            && !self.host.lease_status().is_paused()
            && self.candidates.can_name_standbys();
        let has_pending_moves = || self.moves.len() > 0;
        if may_copy && !has_pending_moves() {
            self.move_misplaced_copies(now, &current);
        }
        self.review_unprotected(may_copy);
    }

    /// Notes that a run is shutting down. Returns `true` once the run may leave, as far as this
    /// node's connections are concerned.
    pub(crate) fn on_leaving(&self, run: NodeRun) -> bool {
        self.moves.on_leaving(run)
    }

    /// Counts the moves and the connections without a standby.
    pub(crate) fn len(&self) -> usize {
        self.moves.len() + self.local.unprotected.len()
    }

    /// Notifies all sessions that `standby` has left the cluster.
    fn on_evicted(&self, standby: NodeRun) {
        let replicator = self.local.replicator.clone();
        let event = StandbyEvent::Failed(standby);
        let reason = "it has left the cluster";
        let notify = move |lost: &mut usize, handle: Arc<Handle<H>>| {
            let has_lost_copy =
                handle.with(|session, out| apply_standby_event(session, event, out));
            if has_lost_copy {
                debug!(connection = %handle.info.connection, %standby, reason, "lost a standby");
                *lost += 1;
            }
        };
        self.local.repairing.fold(self.local.registry.iter(), 0, notify, move |lost| {
            replicator.report_lost(standby, lost, reason);
        });
    }

    /// Moves copies to other zones, and away from runs whose replica of the directory is behind.
    fn move_misplaced_copies(&self, now: Instant, current: &BTreeSet<NodeRun>) {
        let runs_with_copies = self.candidates.used();
        if runs_with_copies.is_empty() {
            return;
        }
        let is_in_other_zone =
            |run: &NodeRun| self.candidates.fitness(*run) == StandbyFitness::Apart;
        let in_other_zones = current.iter().copied().filter(is_in_other_zone).collect();
        let should_move = self.audit.lock().should_move(now, in_other_zones);
        if should_move {
            let from_any_run = None;
            self.moves.begin(from_any_run, drop);
        }
        for run in runs_with_copies.into_iter().filter(|run| self.host.is_behind(run.node)) {
            self.moves.begin(Some(run), drop);
        }
    }

    /// Scans the connections without a standby, and reports how many of them already lacked one in
    /// the previous scan. If `may_copy` is set, also queues a new copy for each that needs one.
    /// Finally schedules the next scan.
    fn review_unprotected(self: &Arc<Self>, may_copy: bool) {
        let this = self.clone();
        let visit = move |lacking: &mut usize, (id, was_seen)| {
            if was_seen {
                *lacking += 1;
            }
            if may_copy
                && let Some(handle) = this.local.registry.get(id)
                && handle.read(Session::should_begin_copy)
            {
                this.standbys.schedule_assignment(handle);
            }
        };
        let this = self.clone();
        self.local.slices.fold(self.local.unprotected.clone().review(), 0, visit, move |lacking| {
            this.host.on_event(DeliveryEvent::Unprotected(lacking));
            let next_at = Some(this.host.now() + REVIEW_INTERVAL / 2);
            *this.scan.lock() = RepairScan { next_at, is_running: false };
        });
    }
}

impl RepairScan {
    /// Returns whether a scan is due and none is running. If so, it counts as running.
    fn begin_if_due(&mut self, now: Instant) -> bool {
        let is_due = self.next_at.is_none_or(|at| at <= now);
        if !is_due || self.is_running {
            return false;
        }
        self.is_running = true;
        true
    }
}
