//! Replaces the standbys of this node's connections: lost ones, those that are drained or behind, and those in this node's zone.
//!
//! A connection has no second copy while that moves. So only a few move at a time, and none once the better runs refuse them.

use std::collections::BTreeSet;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use posthorn_session::{Session, StandbyEvent};
use posthorn_types::ids::NodeRun;
use posthorn_types::sync::Mutex;

use crate::delivery::host::{Event, Host, Then};
use crate::delivery::local::Local;
use crate::delivery::local::handle::Handle;
use crate::delivery::local::replicator::loses_copy;
use crate::delivery::local::slices::Turns;
use crate::delivery::peers::Peers;
use crate::delivery::settings::REVIEW_INTERVAL;
use crate::delivery::standby::audit::StandbyAudit;
use crate::delivery::standby::{Fitness, Standbys};
use crate::delivery::tally::Tally;

/// The copy of one in this many connections moves at a time, or one slice of them.
const MOVING_SHARE: usize = 32;

pub(crate) struct Repairs<H: Host> {
    host: Arc<H>,
    peers: Arc<Peers<H>>,
    local: Arc<Local<H>>,
    standbys: Arc<Standbys<H>>,
    moves: Arc<Turns<H>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// When to look at the connections without a standby again.
    review_at: Option<Instant>,
    is_reviewing: bool,
    audit: StandbyAudit,
    /// The runs that are drained, once the copies have moved away from them.
    vacated: BTreeSet<NodeRun>,
}

impl<H: Host> Repairs<H> {
    pub(crate) fn new(
        host: &Arc<H>,
        peers: &Arc<Peers<H>>,
        local: &Arc<Local<H>>,
        standbys: &Arc<Standbys<H>>,
    ) -> Arc<Self> {
        Arc::new(Repairs {
            host: host.clone(),
            peers: peers.clone(),
            local: local.clone(),
            standbys: standbys.clone(),
            moves: Turns::new(&local.repairing, local.repairing.size),
            state: Mutex::default(),
        })
    }

    pub(crate) fn review(self: &Arc<Self>) {
        let (current, now) = (self.peers.current_runs(), self.host.now());
        self.local.replicator.silent_standbys().retain(&current);
        self.standbys.leaving.lock().retain(|run| current.contains(run));
        let evicted: Vec<_> =
            self.standbys.used.lock().extract_if(.., |run| !current.contains(run)).collect();
        evicted.into_iter().for_each(|standby| self.on_evicted(standby));
        let is_apart = |run: &NodeRun| self.standbys.fitness(*run) == Fitness::Apart;
        let elsewhere = current.iter().copied().filter(is_apart).collect();
        let replaces = self.standbys.paced.waiting() == 0
            && !self.host.lease_status().is_paused()
            && !self.standbys.is_behind();
        let may_move = replaces && self.moves.len() == 0 && !self.standbys.used.lock().is_empty();
        let behind = current.iter().copied().filter(|run| self.host.is_behind(run.node));
        let behind: Vec<_> =
            behind.filter(|run| may_move && self.standbys.used.lock().contains(run)).collect();
        let mut state = self.state.lock();
        state.vacated.retain(|run| current.contains(run));
        if state.review_at.is_some_and(|at| now < at) || mem::replace(&mut state.is_reviewing, true)
        {
            return;
        }
        let moves = may_move && state.audit.should_move(now, elsewhere);
        drop(state);
        if moves {
            self.move_copies(None, drop);
        }
        behind.into_iter().for_each(|run| self.move_copies(Some(run), drop));
        self.review_unprotected(replaces);
    }

    /// A run is drained. True once it need not wait for this node's connections any longer.
    pub(crate) fn on_leaving(self: &Arc<Self>, run: NodeRun) -> bool {
        if self.standbys.leaving.lock().insert(run) {
            let this = self.clone();
            match self.standbys.used.lock().contains(&run) {
                true => self.host.later(move || this.vacate(run)),
                false => _ = self.state.lock().vacated.insert(run),
            }
        }
        self.state.lock().vacated.contains(&run)
    }

    pub(crate) fn len(&self) -> usize {
        self.moves.len() + self.local.unprotected.len()
    }

    /// Moves copies away from a run, again and again while some are left and another run stays.
    fn vacate(self: Arc<Self>, run: NodeRun) {
        let others = self.peers.other_runs();
        if !others.contains(&run)
            || others.iter().all(|other| self.standbys.fitness(*other) == Fitness::Leaving)
        {
            self.state.lock().vacated.insert(run);
            return;
        }
        self.clone().move_copies(Some(run), move |()| {
            let find = move |is_used: &mut bool, handle: Arc<Handle<H>>| {
                *is_used |= handle
                    .read(|session| session.wants_standby() && session.standby() == Some(run));
            };
            self.local.slices.clone().fold(
                self.local.registry.iter(),
                false,
                find,
                move |is_used| match is_used {
                    true => self.host.clone().after(REVIEW_INTERVAL, move || self.vacate(run)),
                    false => _ = self.state.lock().vacated.insert(run),
                },
            );
        });
    }

    fn on_evicted(&self, standby: NodeRun) {
        let replicator = self.local.replicator.clone();
        let tell = move |lost: &mut usize, handle: Arc<Handle<H>>| {
            *lost += usize::from(
                handle.with(|session, out| loses_copy(session, StandbyEvent::Failed(standby), out)),
            );
        };
        self.local.repairing.fold(self.local.registry.iter(), 0, tell, move |lost| {
            replicator.report_lost(standby, lost, "it has left the cluster");
        });
    }

    /// Counts the connections without a standby. If it `replaces` these, they wait for their turn.
    fn review_unprotected(self: &Arc<Self>, replaces: bool) {
        let (this, done) = (self.clone(), self.clone());
        let count = move |lacking: &mut usize, (id, was_seen)| {
            *lacking += usize::from(was_seen);
            let handle = replaces.then(|| this.local.registry.get(id)).flatten();
            if let Some(handle) = handle.filter(|handle| handle.read(Session::needs_standby)) {
                this.standbys.assign_in_turn(handle, Box::new(drop));
            }
        };
        self.local.slices.fold(self.local.unprotected.clone().review(), 0, count, move |lacking| {
            done.host.on_event(Event::Unprotected(lacking));
            let (now, mut state) = (done.host.now(), done.state.lock());
            (state.review_at, state.is_reviewing) = (Some(now + REVIEW_INTERVAL / 2), false);
        });
    }

    /// Moves the copies for which there is a better run: those at one run, or at any.
    fn move_copies(self: &Arc<Self>, from: Option<NodeRun>, then: impl Then<()>) {
        let Local { registry, slices, .. } = &*self.local;
        self.moves.set_limit(slices.size.max(registry.len() / MOVING_SHARE));
        let (this, is_refused) = (self.clone(), Arc::new(AtomicBool::new(false)));
        let visit = move |all: &mut Tally<()>, handle: Arc<Handle<H>>| {
            if this
                .misplaced(&handle)
                .is_some_and(|standby| from.is_none_or(|from| from == standby))
            {
                let (mover, all, is_refused) = (this.clone(), all.split(), is_refused.clone());
                this.moves.push(move |turn| {
                    mover.move_copy(&handle, is_refused, move |()| {
                        turn.end();
                        all.finish();
                    });
                });
            }
        };
        slices.fold(registry.iter(), Tally::new((), then), visit, Tally::finish);
    }

    fn move_copy(
        self: Arc<Self>,
        handle: &Arc<Handle<H>>,
        is_refused: Arc<AtomicBool>,
        then: impl Then<()>,
    ) {
        let Some(former) = self.misplaced(handle).filter(|_| !is_refused.load(Ordering::Relaxed))
        else {
            return then(());
        };
        let (standbys, connection, copied) =
            (self.standbys.clone(), handle.clone(), handle.clone());
        let on_replaced = Box::new(move |_| {
            if copied.read(Session::needs_standby) || self.misplaced(&copied).is_some() {
                is_refused.store(true, Ordering::Relaxed);
            }
            then(());
        });
        Standbys::dismiss(handle, former, move || standbys.assign_in_turn(connection, on_replaced));
    }

    /// The connection's standby, if another run would be better.
    fn misplaced(&self, handle: &Handle<H>) -> Option<NodeRun> {
        let standby =
            handle.read(|session| session.standby().filter(|_| session.wants_standby()))?;
        let needed = match self.standbys.fitness(standby) {
            Fitness::Apart | Fitness::Avoided { is_near: false } => return None,
            Fitness::Near | Fitness::Avoided { is_near: true } => Fitness::Apart,
            Fitness::Leaving => Fitness::Near,
        };
        let best = *self.standbys.candidates(handle).first()?;
        // A new copy needs an answer from every run.
        (self.standbys.fitness(best) <= needed
            && !self.peers.monitor.is_any_silent()
            && !self.standbys.is_behind())
        .then_some(standby)
    }
}
