//! Gives connections of this node a standby, and hands them over.
//!
//! A standby is named in the directory only when it could continue at once: it has a copy, has joined the connection's topics,
//! and everything that was published before has arrived at this node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::cluster::{placement, update_batcher};
use crate::connection::CloseCause;
use crate::delivery::handle::Handle;
use crate::delivery::host::{BoxThen, Host, Report, Responder};
use crate::delivery::standby_audit::StandbyAudit;
use crate::delivery::{Delivery, RETRY_PAUSE, REVIEW_INTERVAL};
use crate::ids::NodeRun;
use crate::message::outcome::Answered;
use crate::session::protection::Change;
use crate::session::{Session, StandbyEvent};

/// How long a node that did not answer is avoided.
const SILENCE: Duration = Duration::from_secs(10);
/// Lost standbys that are replaced at the same time.
const CONCURRENT_MAX: usize = 256;
/// How often this node tries to hand a connection over.
const ATTEMPTS_MAX: u32 = 4;

pub(super) struct Standbys<H: Host>(Mutex<State<H>>);

struct State<H: Host> {
    /// The runs that have got copies.
    used: BTreeSet<NodeRun>,
    /// When a node last did not answer.
    silent: BTreeMap<NodeRun, Instant>,
    /// When to look for connections without a standby. `None` until one is to have a standby at all times.
    review_at: Option<Instant>,
    /// Connections that wait for a new standby, and how many are getting one.
    unprotected: Vec<Arc<Handle<H>>>,
    replacing: usize,
    audit: StandbyAudit,
}

impl<H: Host> Default for Standbys<H> {
    fn default() -> Standbys<H> {
        let (used, silent, unprotected) = (BTreeSet::new(), BTreeMap::new(), Vec::new());
        let (review_at, audit) = (None, StandbyAudit::default());
        Standbys(Mutex::new(State { used, silent, review_at, unprotected, replacing: 0, audit }))
    }
}

impl<H: Host> State<H> {
    fn avoids(&self, run: NodeRun, now: Instant) -> bool {
        self.silent.get(&run).is_some_and(|at| now < *at + SILENCE)
    }
}

impl<H: Host> Standbys<H> {
    pub(super) fn on_silent(&self, standby: NodeRun, now: Instant) {
        self.0.lock().silent.insert(standby, now);
    }

    pub(super) fn len(&self) -> usize {
        let state = self.0.lock();
        state.unprotected.len() + state.replacing
    }
}

impl<H: Host> Delivery<H> {
    /// Keeps a standby for the connection from now on, if its client is reliable.
    pub fn keep_protected(self: &Arc<Self>, handle: &Arc<Handle<H>>) {
        handle.with(|session, _| session.keep_protected());
        if handle.read(Session::needs_standby) {
            self.standbys.0.lock().review_at.get_or_insert(self.host.now());
            self.protect(handle, Box::new(|_| ()));
        }
    }

    /// Closes a connection of this node, which is drained. If the client can return, another node gets a copy before.
    /// False if the connection is closing already.
    pub fn drain(self: &Arc<Self>, handle: Arc<Handle<H>>, cause: CloseCause) -> bool {
        // A handshake is rejected. Its copy would not follow a change of the user.
        if !handle.read(|session| session.is_reliable() && session.profile.is_visible) {
            return handle.close(cause);
        }
        self.protect(&handle.clone(), Box::new(move |_| _ = handle.close(cause)));
        true
    }

    /// Gives a connection to its standby. Its client must have no socket. False if this node still has it.
    pub fn hand_over(self: &Arc<Self>, handle: &Arc<Handle<H>>, then: BoxThen<bool>) {
        self.try_hand_over(handle, 1, then);
    }

    fn try_hand_over(self: &Arc<Self>, handle: &Arc<Handle<H>>, attempt: u32, then: BoxThen<bool>) {
        let (delivery, own) = (self.clone(), handle.clone());
        let on_settled: Responder = Box::new(move |_| {
            if own.has_moved() || attempt >= ATTEMPTS_MAX || delivery.candidates(&own).is_empty() {
                return then(own.has_moved());
            }
            // The client may have returned to the standby, which then began to take over just when this node replaced it.
            let (host, pause) = (delivery.host.clone(), RETRY_PAUSE * attempt * attempt);
            host.after(pause, move || delivery.try_hand_over(&own, attempt + 1, then));
        });
        let (delivery, own) = (self.clone(), handle.clone());
        let on_protected = move |is_protected: bool| {
            let asked = own.clone();
            // Then the standby knows which requests of the client were handled.
            own.with(|session, out| match is_protected {
                true => {
                    let ask = move |_| delivery.ask_to_take_over(&asked, on_settled);
                    session.calls.when_quiet(Box::new(ask), out);
                }
                false => out.answer(on_settled, Ok(())),
            });
        };
        self.protect(handle, Box::new(on_protected));
    }

    pub(super) fn ask_to_take_over(
        self: Arc<Self>,
        handle: &Arc<Handle<H>>,
        on_settled: Responder,
    ) {
        let own = handle.clone();
        let on_answer = move |answer: Answered| {
            if answer.is_err() {
                return own.with(|session, out| session.when_settled(on_settled, out));
            }
            // Then this replica knows the new owner, too.
            self.when_owned(
                own.clone(),
                Box::new(move |is_own| {
                    own.with(|session, out| {
                        if !is_own {
                            session.on_standby(StandbyEvent::Moved, out);
                        }
                        session.when_settled(on_settled, out);
                    });
                }),
            );
        };
        handle.with(|session, out| session.hand_over(Box::new(on_answer), out));
    }

    /// Gives a connection a standby, unless it has one. Tells whether it has one then.
    fn protect(self: &Arc<Self>, handle: &Arc<Handle<H>>, then: BoxThen<bool>) {
        let mut candidates = self.candidates(handle);
        candidates.reverse();
        self.clone().try_standbys(handle, candidates, then);
    }

    /// Begins with the last of the candidates.
    pub(super) fn try_standbys(
        self: Arc<Self>,
        handle: &Arc<Handle<H>>,
        mut candidates: Vec<NodeRun>,
        then: BoxThen<bool>,
    ) {
        let Some(standby) = candidates.pop() else { return then(false) };
        self.standbys.0.lock().used.insert(standby);
        let (delivery, own) = (self.clone(), handle.clone());
        let on_settled: Responder = Box::new(move |settled| match settled {
            Err(_) if !own.is_over() => delivery.try_standbys(&own, candidates, then),
            settled => then(settled.is_ok()),
        });
        let (now, own) = (self.host.now(), handle.clone());
        handle.with(|session, out| {
            let Some(first) = session.next_copy() else {
                return session.when_settled(on_settled, out);
            };
            let on_flushed: BoxThen<bool> = Box::new(move |is_flushed| {
                own.with(|session, out| {
                    session.on_standby(StandbyEvent::Flushed { first, is_flushed }, out);
                    session.when_settled(on_settled, out);
                });
            });
            let on_copied = move |copied: Answered| match copied {
                Ok(_) => self.flush(on_flushed),
                Err(_) => on_flushed(false),
            };
            session.copy_to(now, (standby, &handle.info), Box::new(on_copied), out);
        });
    }

    /// The nodes that can be the standby. Those in other zones come first, and those that do not answer at the moment last.
    fn candidates(&self, handle: &Handle<H>) -> Vec<NodeRun> {
        let (id, owner, now) = (handle.info.connection, handle.owner, self.host.now());
        let mut candidates = self.host.directory(|own| placement::standbys(own, id, owner));
        let (zones, state) = (self.host.zones(), self.standbys.0.lock());
        candidates
            .sort_by_key(|run| (state.avoids(*run, now), !zones.are_apart(owner.node, run.node)));
        candidates
    }

    /// Changes the directory as a session asks. Call this while it is locked.
    pub(super) fn change_standby(self: &Arc<Self>, handle: &Arc<Handle<H>>, change: Change) {
        let standby = match change {
            Change::Name(standby) => Some(standby),
            Change::Remove => None,
        };
        let (id, run) = (handle.info.connection, handle.owner);
        let number = self.host.change(run, update_batcher::Change::Standby(id, standby));
        let (delivery, handle) = (self.clone(), handle.clone());
        self.host.when_committed(run, number, move |is_committed| {
            let own = handle.clone();
            let report = move |event| own.with(|session, out| session.on_standby(event, out));
            let report_owner =
                |is_own| if is_own { StandbyEvent::Removed } else { StandbyEvent::Moved };
            match (standby, is_committed) {
                (Some(standby), true) => report(StandbyEvent::Named(standby)),
                // The run is over, so the connection is about to be closed.
                (Some(_), false) => (),
                (None, true) => {
                    delivery.when_owned(handle, Box::new(move |own| report(report_owner(own))));
                }
                (None, false) => report(StandbyEvent::Moved),
            }
        });
    }

    /// Gives up standbys that were evicted, and replaces lost ones and those in this node's zone.
    pub(super) fn review_standbys(self: &Arc<Self>) {
        let current: BTreeSet<_> =
            self.host.directory(|directory| directory.current_runs().map(|(run, _)| run).collect());
        let (zones, is_paused) = (self.host.zones(), self.host.standing().is_paused());
        let is_apart = |run: &NodeRun| zones.are_apart(self.settings.node, run.node);
        let (now, mut state) = (self.host.now(), self.standbys.0.lock());
        let evicted: Vec<_> = state.used.extract_if(.., |run| !current.contains(run)).collect();
        state.silent.retain(|run, _| current.contains(run));
        let is_due = state.review_at.is_some_and(|at| at <= now);
        if is_due {
            state.review_at = Some(now + REVIEW_INTERVAL / 2);
        }
        let replaces = is_due && state.unprotected.is_empty() && !is_paused;
        let elsewhere = current.iter().copied().filter(is_apart);
        let elsewhere = elsewhere.filter(|run| !state.avoids(*run, now)).collect();
        let moves = replaces && state.audit.should_move(now, elsewhere);
        drop(state);
        for standby in evicted {
            for handle in self.registry.iter() {
                handle.with(|session, out| session.on_standby(StandbyEvent::Failed(standby), out));
            }
        }
        if !is_due {
            return;
        }
        let (mut lacking, mut unprotected) = (BTreeSet::new(), Vec::new());
        for handle in self.registry.iter() {
            let is_replaced = handle.read(|session| {
                if session.wants_standby() && !session.is_protected() {
                    lacking.insert(handle.info.connection);
                }
                let is_misplaced = |run| session.wants_standby() && !is_apart(&run);
                session.needs_standby() || moves && session.standby().is_some_and(is_misplaced)
            });
            unprotected.extend((replaces && is_replaced).then_some(handle));
        }
        let mut state = self.standbys.0.lock();
        state.unprotected.append(&mut unprotected);
        let lacking = state.audit.count_lacking(lacking);
        drop(state);
        self.host.on_report(Report::Unprotected(lacking));
        self.replace_standbys();
    }

    fn replace_standbys(self: &Arc<Self>) {
        let mut state = self.standbys.0.lock();
        while state.replacing < CONCURRENT_MAX
            && let Some(handle) = state.unprotected.pop()
        {
            state.replacing += 1;
            let (delivery, done) = (self.clone(), self.clone());
            let done = Box::new(move |_| {
                done.standbys.0.lock().replacing -= 1;
                done.replace_standbys();
            });
            self.host.after(Duration::ZERO, move || delivery.replace_standby(&handle, done));
        }
    }

    fn replace_standby(self: Arc<Self>, handle: &Arc<Handle<H>>, then: BoxThen<bool>) {
        let (zones, node) = (self.host.zones(), self.settings.node);
        let is_near = move |run: &NodeRun| !zones.are_apart(node, run.node);
        let has_better =
            |_: &NodeRun| self.candidates(handle).first().is_some_and(|own| !is_near(own));
        let Some(near) = handle.read(Session::standby).filter(&is_near).filter(has_better) else {
            return self.protect(handle, then);
        };
        let (delivery, own) = (self.clone(), handle.clone());
        let on_replaced = Box::new(move |is_protected| {
            if own.read(Session::standby).as_ref().is_some_and(is_near) {
                // The other zones refuse copies. So the remaining connections keep theirs.
                let remaining = std::mem::take(&mut delivery.standbys.0.lock().unprotected);
                drop(remaining);
            }
            then(is_protected);
        });
        let own = handle.clone();
        handle.with(|session, out| {
            session.on_standby(StandbyEvent::Failed(near), out);
            session.when_settled(Box::new(move |_| self.protect(&own, on_replaced)), out);
        });
    }
}
