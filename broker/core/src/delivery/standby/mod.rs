//! Gives connections of this node a standby, and hands them over.
//!
//! A standby is named in the directory only when it could continue at once: it has a copy, has joined the connection's topics,
//! and everything that was published before has arrived at this node.

mod audit;
pub(crate) mod copies;
pub(crate) mod fail_over;
pub(crate) mod flush;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use posthorn_cluster::placement;
use posthorn_session::{Session, StandbyEvent};
use posthorn_types::connection::CloseCause;
use posthorn_types::ids::NodeRun;
use posthorn_types::message::outcome::Answered;

use crate::delivery::host::{BoxThen, Event, Host, Responder};
use crate::delivery::local::Local;
use crate::delivery::local::handle::Handle;
use crate::delivery::peers::Peers;
use crate::delivery::settings::{RETRY_PAUSE, REVIEW_INTERVAL};
use crate::delivery::standby::audit::StandbyAudit;
use crate::delivery::standby::flush::Flushes;
use crate::delivery::tally::Once;

/// Lost standbys that are replaced at the same time.
const CONCURRENT_MAX: usize = 256;
/// How often this node tries to hand a connection over.
const ATTEMPTS_MAX: u32 = 4;
/// How long a returning client waits until all runs have answered.
const ROLL_CALL_MAX: Duration = Duration::from_secs(1);

/// The owner's side. [`Copies`](copies::Copies) is the standby's side.
pub struct Standbys<H: Host> {
    host: Arc<H>,
    peers: Arc<Peers<H>>,
    local: Arc<Local<H>>,
    flushes: Arc<Flushes<H>>,
    state: Mutex<State<H>>,
}

struct State<H: Host> {
    /// The runs that have got copies.
    used: BTreeSet<NodeRun>,
    /// When to look for connections without a standby. `None` until one is to have a standby at all times.
    review_at: Option<Instant>,
    /// Connections that wait for a new standby, and how many are getting one.
    unprotected: Vec<Arc<Handle<H>>>,
    replacing: usize,
    audit: StandbyAudit,
}

impl<H: Host> Standbys<H> {
    pub(crate) fn new(
        host: &Arc<H>,
        peers: &Arc<Peers<H>>,
        local: &Arc<Local<H>>,
        flushes: &Arc<Flushes<H>>,
    ) -> Arc<Self> {
        let (used, unprotected, audit) = Default::default();
        Arc::new(Standbys {
            host: host.clone(),
            peers: peers.clone(),
            local: local.clone(),
            flushes: flushes.clone(),
            state: Mutex::new(State { used, review_at: None, unprotected, replacing: 0, audit }),
        })
    }

    /// Keeps a standby for the connection from now on, if its client is reliable.
    pub fn keep_standby(self: &Arc<Self>, handle: &Arc<Handle<H>>) {
        handle.with(|session, _| session.keep_protected());
        if handle.read(Session::needs_standby) {
            self.state.lock().review_at.get_or_insert(self.host.now());
            self.assign_standby(handle, Box::new(|_| ()));
        }
    }

    /// Closes a connection of this node, which is drained. If the client can return, another node gets a copy before.
    /// False if the connection is closing already.
    pub fn drain(self: &Arc<Self>, handle: Arc<Handle<H>>, cause: CloseCause) -> bool {
        // A handshake is rejected. Its copy would not follow a change of the user.
        if !handle.read(|session| session.is_reliable() && session.profile.is_visible) {
            return handle.close(cause);
        }
        self.assign_standby(&handle.clone(), Box::new(move |_| _ = handle.close(cause)));
        true
    }

    /// Gives a connection to its standby. Its client must have no socket. False if this node still has it.
    pub fn hand_over(self: &Arc<Self>, handle: &Arc<Handle<H>>, then: BoxThen<bool>) {
        self.try_hand_over(handle, 1, then);
    }

    /// Gives a connection to the run at which its client has returned, by making that run its standby first.
    /// The client must have no socket. False if this node still has the connection.
    pub fn move_to(self: &Arc<Self>, handle: &Arc<Handle<H>>, to: NodeRun, then: BoxThen<bool>) {
        if handle.read(|session| session.is_protected() && session.standby() == Some(to)) {
            return self.copy_and_move(handle, to, then);
        }
        // A new copy needs an answer from every run. If one hangs, the client must neither wait for its eviction nor lose
        // its standby meanwhile.
        if self.peers.other_runs().into_iter().any(|run| self.peers.is_silent(run)) {
            return then(false);
        }
        let (this, connection, then) = (self.clone(), handle.clone(), Once::new(then));
        let late = then.share();
        self.host
            .after(ROLL_CALL_MAX, move || late.take().into_iter().for_each(|then| then(false)));
        self.flushes.flush(Box::new(move |have_answered| match then.take() {
            Some(then) if have_answered => this.copy_and_move(&connection, to, then),
            Some(then) => then(false),
            None => (),
        }));
    }

    fn copy_and_move(self: &Arc<Self>, handle: &Arc<Handle<H>>, to: NodeRun, then: BoxThen<bool>) {
        let connection = handle.clone();
        let on_copied: BoxThen<bool> = Box::new(move |_| {
            if !connection.read(|session| session.is_protected() && session.standby() == Some(to)) {
                return then(connection.has_moved());
            }
            let (asked, settled) = (connection.clone(), connection.clone());
            let on_settled: Responder = Box::new(move |_| then(settled.has_moved()));
            let ask = move |_| Self::ask_to_take_over(&asked, on_settled);
            connection.with(|session, out| session.calls.when_quiet(Box::new(ask), out));
        });
        let (this, connection) = (self.clone(), handle.clone());
        let copy = move || this.try_standbys(&connection, vec![to], on_copied);
        match handle.read(Session::standby).filter(|standby| *standby != to) {
            Some(other) => Self::dismiss(handle, other, copy),
            None => copy(),
        }
    }

    /// Gives up a standby that has not failed. It keeps its copy for as long as the directory names it.
    fn dismiss(handle: &Arc<Handle<H>>, standby: NodeRun, then: impl FnOnce() + Send + 'static) {
        let connection = handle.clone();
        let on_removed = move |_| {
            connection.with(|session, out| session.end_copy(standby, out));
            then();
        };
        handle.with(|session, out| {
            session.on_standby(StandbyEvent::Failed(standby), out);
            session.when_settled(Box::new(on_removed), out);
        });
    }

    fn try_hand_over(self: &Arc<Self>, handle: &Arc<Handle<H>>, attempt: u32, then: BoxThen<bool>) {
        let (this, connection) = (self.clone(), handle.clone());
        let on_settled: Responder = Box::new(move |_| {
            if connection.has_moved()
                || attempt >= ATTEMPTS_MAX
                || this.candidates(&connection).is_empty()
            {
                return then(connection.has_moved());
            }
            // The client may have returned to the standby, which then began to take over just when this node replaced it.
            let (host, pause) = (this.host.clone(), RETRY_PAUSE * attempt * attempt);
            host.after(pause, move || this.try_hand_over(&connection, attempt + 1, then));
        });
        let connection = handle.clone();
        let on_protected = move |is_protected: bool| {
            let asked = connection.clone();
            // Wait for the calls in progress, so that the standby knows which requests of the client were handled.
            connection.with(|session, out| match is_protected {
                true => {
                    let ask = move |_| Self::ask_to_take_over(&asked, on_settled);
                    session.calls.when_quiet(Box::new(ask), out);
                }
                false => out.answer(on_settled, Ok(())),
            });
        };
        self.assign_standby(handle, Box::new(on_protected));
    }

    fn ask_to_take_over(handle: &Arc<Handle<H>>, on_settled: Responder) {
        let connection = handle.clone();
        let on_answer = move |answer: Answered| {
            if answer.is_err() {
                return connection.with(|session, out| session.when_settled(on_settled, out));
            }
            // Wait until this replica knows the new owner, too.
            connection.clone().when_owned(Box::new(move |is_own| {
                connection.with(|session, out| {
                    if !is_own {
                        session.on_standby(StandbyEvent::Moved, out);
                    }
                    session.when_settled(on_settled, out);
                });
            }));
        };
        handle.with(|session, out| session.hand_over(Box::new(on_answer), out));
    }

    /// Gives a connection a standby, unless it has one. Tells whether it has one then.
    fn assign_standby(self: &Arc<Self>, handle: &Arc<Handle<H>>, then: BoxThen<bool>) {
        let mut candidates = self.candidates(handle);
        candidates.reverse();
        self.clone().try_standbys(handle, candidates, then);
    }

    /// Copies the connection to one candidate after another, beginning with the last, until one is its standby.
    fn try_standbys(
        self: Arc<Self>,
        handle: &Arc<Handle<H>>,
        mut candidates: Vec<NodeRun>,
        then: BoxThen<bool>,
    ) {
        let Some(standby) = candidates.pop() else { return then(false) };
        self.state.lock().used.insert(standby);
        let (this, connection) = (self.clone(), handle.clone());
        let on_settled: Responder = Box::new(move |settled| match settled {
            Err(_) if !connection.is_over() => this.try_standbys(&connection, candidates, then),
            settled => then(settled.is_ok()),
        });
        let (now, connection) = (self.host.now(), handle.clone());
        handle.with(|session, out| {
            let Some(first) = session.next_copy() else {
                return session.when_settled(on_settled, out);
            };
            let on_flushed: BoxThen<bool> = Box::new(move |is_flushed| {
                connection.with(|session, out| {
                    session.on_standby(StandbyEvent::Flushed { first, is_flushed }, out);
                    session.when_settled(on_settled, out);
                });
            });
            let on_copied = move |copied: Answered| match copied {
                Ok(_) => self.flushes.flush(on_flushed),
                Err(_) => on_flushed(false),
            };
            session.copy_to(now, (standby, &handle.info), Box::new(on_copied), out);
        });
    }

    /// The nodes that can be the standby. Those in other zones come first, and those that do not answer at the moment last.
    fn candidates(&self, handle: &Handle<H>) -> Vec<NodeRun> {
        let (id, owner, now) = (handle.info.connection, handle.owner, self.host.now());
        let mut candidates =
            self.host.directory(|directory| placement::standbys(directory, id, owner));
        let (zones, silent) = (self.host.zones(), self.local.replicator.silent_standbys());
        candidates
            .sort_by_key(|run| (silent.avoids(*run, now), !zones.are_apart(owner.node, run.node)));
        candidates
    }

    /// Gives up standbys that were evicted, and replaces lost ones and those in this node's zone.
    pub(crate) fn review(self: &Arc<Self>) {
        let current = self.peers.current_runs();
        let (zones, is_paused) = (self.host.zones(), self.host.lease_status().is_paused());
        let is_apart = |run: &NodeRun| zones.are_apart(self.peers.node(), run.node);
        let (now, mut silent) = (self.host.now(), self.local.replicator.silent_standbys());
        silent.retain(&current);
        let elsewhere = current.iter().copied().filter(is_apart);
        let elsewhere = elsewhere.filter(|run| !silent.avoids(*run, now)).collect();
        drop(silent);
        let mut state = self.state.lock();
        let evicted: Vec<_> = state.used.extract_if(.., |run| !current.contains(run)).collect();
        let is_due = state.review_at.is_some_and(|at| at <= now);
        if is_due {
            state.review_at = Some(now + REVIEW_INTERVAL / 2);
        }
        let replaces = is_due && state.unprotected.is_empty() && !is_paused;
        let moves = replaces && state.audit.should_move(now, elsewhere);
        drop(state);
        for standby in evicted {
            for handle in self.local.registry.iter() {
                handle.with(|session, out| session.on_standby(StandbyEvent::Failed(standby), out));
            }
        }
        if !is_due {
            return;
        }
        let (mut lacking, mut unprotected) = (BTreeSet::new(), Vec::new());
        for handle in self.local.registry.iter() {
            let is_replaced = handle.read(|session| {
                if session.wants_standby() && !session.is_protected() {
                    lacking.insert(handle.info.connection);
                }
                let is_misplaced = |run| session.wants_standby() && !is_apart(&run);
                session.needs_standby() || moves && session.standby().is_some_and(is_misplaced)
            });
            unprotected.extend((replaces && is_replaced).then_some(handle));
        }
        let mut state = self.state.lock();
        state.unprotected.append(&mut unprotected);
        let lacking = state.audit.count_lacking(lacking);
        drop(state);
        self.host.on_event(Event::Unprotected(lacking));
        self.replace_standbys();
    }

    fn replace_standbys(self: &Arc<Self>) {
        let mut state = self.state.lock();
        while state.replacing < CONCURRENT_MAX
            && let Some(handle) = state.unprotected.pop()
        {
            state.replacing += 1;
            let (this, done) = (self.clone(), self.clone());
            let done = Box::new(move |_| {
                done.state.lock().replacing -= 1;
                done.replace_standbys();
            });
            self.host.after(Duration::ZERO, move || this.replace_standby(&handle, done));
        }
    }

    fn replace_standby(self: Arc<Self>, handle: &Arc<Handle<H>>, then: BoxThen<bool>) {
        let (zones, node) = (self.host.zones(), self.peers.node());
        let is_near = move |run: &NodeRun| !zones.are_apart(node, run.node);
        let has_better =
            |_: &NodeRun| self.candidates(handle).first().is_some_and(|best| !is_near(best));
        let Some(near) = handle.read(Session::standby).filter(&is_near).filter(has_better) else {
            return self.assign_standby(handle, then);
        };
        let (this, connection) = (self.clone(), handle.clone());
        let on_replaced = Box::new(move |is_protected| {
            if connection.read(Session::standby).as_ref().is_some_and(is_near) {
                // The other zones refuse copies. So the remaining connections keep theirs.
                let remaining = std::mem::take(&mut this.state.lock().unprotected);
                drop(remaining);
            }
            then(is_protected);
        });
        let connection = handle.clone();
        Self::dismiss(handle, near, move || self.assign_standby(&connection, on_replaced));
    }

    pub(crate) fn len(&self) -> usize {
        let state = self.state.lock();
        let waiting = state.unprotected.len() + state.replacing;
        drop(state);
        waiting + self.flushes.len()
    }
}

#[cfg(test)]
mod tests;
