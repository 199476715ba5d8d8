//! Moves copies away from standbys that are drained, behind, or in this node's zone.
//!
//! A connection has a third copy meanwhile. So only a few move at a time, and none once the better runs refuse them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use posthorn_session::Session;
use posthorn_types::ids::NodeRun;
use posthorn_types::sync::Mutex;

use crate::host::{Host, Then};
use crate::local::Local;
use crate::local::handle::Handle;
use crate::local::jobs::Jobs;
use crate::peers::Peers;
use crate::settings::REVIEW_INTERVAL;
use crate::standby::Standbys;
use crate::standby::candidates::{Candidates, Fitness};
use crate::tally::Tally;

/// The copy of one in this many connections moves at a time, or one slice of them.
pub(super) const MOVING_SHARE: usize = 32;

pub(super) struct Moves<H: Host> {
    host: Arc<H>,
    peers: Arc<Peers<H>>,
    local: Arc<Local<H>>,
    standbys: Arc<Standbys<H>>,
    candidates: Arc<Candidates<H>>,
    jobs: Arc<Jobs<H>>,
    /// The runs that are drained, once the copies have moved away from them.
    vacated: Mutex<BTreeSet<NodeRun>>,
}

impl<H: Host> Moves<H> {
    pub(super) fn new(
        host: &Arc<H>,
        peers: &Arc<Peers<H>>,
        local: &Arc<Local<H>>,
        standbys: &Arc<Standbys<H>>,
    ) -> Arc<Self> {
        Arc::new(Moves {
            host: host.clone(),
            peers: peers.clone(),
            local: local.clone(),
            standbys: standbys.clone(),
            candidates: standbys.candidates.clone(),
            jobs: Jobs::new(host, &local.repairing, local.repairing.size),
            vacated: Mutex::default(),
        })
    }

    /// Moves the copies for which there is a better run: those at one run, or at any.
    pub(super) fn begin(self: &Arc<Self>, from: Option<NodeRun>, then: impl Then<()>) {
        let Local { registry, slices, .. } = &*self.local;
        self.jobs.set_limit(slices.size.max(registry.len() / MOVING_SHARE));
        let this = self.clone();
        let is_refused = Arc::new(AtomicBool::new(false));
        let visit = move |all: &mut Tally<()>, handle: Arc<Handle<H>>| {
            let is_meant = from.is_none() || from == handle.read(Session::standby);
            if is_meant && !this.better_runs(&handle).is_empty() {
                let moves = this.clone();
                let is_refused = is_refused.clone();
                let all = all.split();
                this.jobs.push(move |place| {
                    moves.move_copy(handle, is_refused, |()| {
                        drop(place);
                        all.finish();
                    });
                });
            }
        };
        slices.fold(registry.iter(), Tally::new((), then), visit, Tally::finish);
    }

    /// A run is drained. True once it need not wait for this node's connections any longer.
    pub(super) fn on_leaving(self: &Arc<Self>, run: NodeRun) -> bool {
        if self.candidates.on_leaving(run) {
            let this = self.clone();
            match self.candidates.used().contains(&run) {
                true => self.host.later(move || this.vacate(run)),
                false => self.on_vacated(run),
            }
        }
        self.vacated.lock().contains(&run)
    }

    pub(super) fn retain(&self, current: &BTreeSet<NodeRun>) {
        self.vacated.lock().retain(|run| current.contains(run));
    }

    pub(super) fn len(&self) -> usize {
        self.jobs.len()
    }

    /// Moves copies away from a run, again and again while some are left and another run stays.
    fn vacate(self: Arc<Self>, run: NodeRun) {
        let others = self.peers.other_runs();
        let stays = |other: &NodeRun| self.candidates.fitness(*other) != Fitness::Leaving;
        match others.contains(&run) && others.iter().any(stays) {
            true => self.clone().begin(Some(run), move |()| self.find_remaining(run)),
            false => self.on_vacated(run),
        }
    }

    fn find_remaining(self: Arc<Self>, run: NodeRun) {
        let is_there = move |own: &Session<_>| own.wants_standby() && own.may_depend_on(run);
        let find =
            move |is_any: &mut bool, handle: Arc<Handle<H>>| *is_any |= handle.read(is_there);
        let local = self.local.clone();
        local.slices.fold(local.registry.iter(), false, find, move |is_any| match is_any {
            true => self.host.clone().after(REVIEW_INTERVAL, move || self.vacate(run)),
            false => self.on_vacated(run),
        });
    }

    fn on_vacated(&self, run: NodeRun) {
        self.vacated.lock().insert(run);
    }

    /// `is_refused` is set once the better runs have refused a copy of the same scan.
    fn move_copy(
        self: Arc<Self>,
        handle: Arc<Handle<H>>,
        is_refused: Arc<AtomicBool>,
        then: impl Then<()>,
    ) {
        self.standbys.clone().in_turn(move |job| {
            let runs = self.better_runs(&handle);
            if runs.is_empty() || is_refused.load(Ordering::Relaxed) {
                return then(());
            }
            let connection = handle.clone();
            let on_settled = move |is_replaced: bool| {
                is_refused.fetch_or(!is_replaced && !connection.is_over(), Ordering::Relaxed);
                then(());
            };
            self.standbys.replace_standby(&handle, runs, Some(job), Box::new(on_settled));
        });
    }

    /// The runs that would be better than the connection's standby, the best first.
    fn better_runs(&self, handle: &Handle<H>) -> Vec<NodeRun> {
        let standby = handle.read(|session| session.standby().filter(|_| session.wants_standby()));
        let needed = match standby.map(|run| self.candidates.fitness(run)) {
            None | Some(Fitness::Apart | Fitness::Avoided { is_near: false }) => return Vec::new(),
            Some(Fitness::Near | Fitness::Avoided { is_near: true }) => Fitness::Apart,
            Some(Fitness::Leaving) => Fitness::Near,
        };
        // A new copy needs an answer from every run.
        let can_copy = !self.peers.monitor.is_any_silent() && self.candidates.can_be_named();
        let mut runs = self.candidates.of(handle);
        runs.retain(|run| can_copy && self.candidates.fitness(*run) <= needed);
        runs
    }
}
