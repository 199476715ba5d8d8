//! Gives connections of this node a standby, and hands them over to it.
//!
//! A connection of a *reliable* client (one that can resume on a new socket) should outlive its
//! node, the *owner*. So a *standby*, another node, has a *copy* of the connection, and gets the
//! same publishes. The standby takes over when the owner is evicted or *drained* (shut down
//! gracefully). It also takes over when the owner leaves a reconnecting client without a response:
//! for 300 ms if the owner does not respond to probes either, and otherwise for three seconds.
//! [`copies`] has the steps of such a takeover.
//!
//! The owner keeps the connection's state in a *session*. It sends each change to the standby in a
//! *record*, and holds back the change's effects until the standby has that record
//! (`core/session/copies/protection`). It calls backends and publishes for the client only with the
//! standby's permit (`core/session/copies/permit`).
//!
//! The owner also notifies the standby of the publishes that the client must not get: those that
//! came before the connection joined their group (`local/recent_publishes`,
//! `publish/missed_owners`), and those that did not match its former tags or groups.
//!
//! # A new standby
//!
//! A standby is *named* in the cluster's directory only when it could continue at once: it has a
//! copy, has joined the connection's topics (its groups, user and stage), and everything that was
//! published before has arrived at this node. A standby that is being replaced stays until then.
//!
//! 1. `schedule_copy` waits while many clients are resuming, or many copies are in progress. A copy
//!    for a connected client waits less, or not at all (`keep_standby`).
//! 2. `try_standbys` picks the next candidate. `copy_to` sends it the copy, and waits until the
//!    copy has joined the topics.
//! 3. `copy_to` then waits for a [`flush`], which shows that the earlier publishes have arrived
//!    here.
//! 4. `on_flushed` lets the session name the standby. It waits until the session has *settled*: it
//!    has a named standby, or has none.
//! 5. `on_copy_settled` reports the result, or goes on with the next candidate.
//!
//! # A handover
//!
//! 1. `try_hand_over` waits for the steps above, if the connection has no standby.
//! 2. `wait_until_quiet` waits for the connection's calls to backends that are in progress.
//! 3. `ask_to_take_over` waits for the standby, which responds after its takeover.
//! 4. `on_hand_over_response` waits until this node's replica of the directory shows the owner, and
//!    the session has settled.
//! 5. `on_hand_over_settled` reports the result after another flush, or tries again after a pause.

mod audit;
mod candidates;
pub(crate) mod copies;
mod copy_moves;
pub(crate) mod fail_over;
pub(crate) mod flush;
pub(crate) mod gate;
pub(crate) mod leaving;
mod payloads;
pub(crate) mod progress;
pub(crate) mod repairs;
mod skips;
pub(crate) mod stranded;
pub(crate) mod successors;
pub(crate) mod swaps;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use posthorn_session::{Session, StandbyEvent};
use posthorn_types::close::CloseCause;
use posthorn_types::ids::NodeRun;
use posthorn_types::message::outcome::CommandOutcome;
use tracing::debug;

use crate::host::{BoxThen, Host, Responder, Then};
use crate::local::LocalConnections;
use crate::local::backlog::{Backlog, BacklogGuard};
use crate::local::handle::Handle;
use crate::local::jobs::JobQueue;
use crate::peers::Peers;
use crate::resuming::standby::candidates::StandbyCandidates;
use crate::resuming::standby::copies::UNNAMED_MAX;
use crate::resuming::standby::flush::Flushes;
use crate::resuming::standby::gate::PublishGate;
use crate::settings::RETRY_PAUSE;

/// How many times this node tries to hand a connection over.
const ATTEMPTS_MAX: u32 = 4;
/// How long a handover waits for a handler before the publishes that wait for it fail.
const SLOW_HANDLER: Duration = Duration::from_secs(2);

/// The owner's side of replication: it finds standbys for this node's connections.
/// [`Copies`](copies::Copies) is the standby's side.
pub struct Standbys<H: Host> {
    host: Arc<H>,
    peers: Arc<Peers<H>>,
    candidates: Arc<StandbyCandidates<H>>,
    flushes: Arc<Flushes<H>>,
    /// Drops publishes that arrive late. Each new copy activates it.
    gate: Arc<PublishGate<H>>,
    /// Limits how many new copies are in progress, of those that no client waits for. Each holds a
    /// *job* of this queue until the standby has responded.
    paced: Arc<JobQueue<H>>,
    /// Most of those copies wait here before they enter `paced`. They give way to resuming clients,
    /// because a client that resumes may want its copy at another node.
    deferred: Arc<JobQueue<H>>,
    /// Counts the copies that wait in these two queues.
    queued_copies: Arc<Backlog<H>>,
    /// The number of reliable clients' connections that a drain has begun to close so far.
    drained_count: AtomicUsize,
    /// The number of connections of a drain that wait for a standby, or for its takeover.
    departing: AtomicUsize,
}

/// The search for one connection's standby.
struct StandbySearch {
    /// The runs that are still to be tried, the best first.
    runs: std::vec::IntoIter<NodeRun>,
    /// The present standby, if the search is for a replacement.
    replaced: Option<NodeRun>,
}

impl<H: Host> Standbys<H> {
    pub(crate) fn new(
        host: &Arc<H>,
        peers: &Arc<Peers<H>>,
        local: &Arc<LocalConnections<H>>,
        flushes: &Arc<Flushes<H>>,
        gate: &Arc<PublishGate<H>>,
    ) -> Arc<Self> {
        Arc::new(Standbys {
            host: host.clone(),
            peers: peers.clone(),
            candidates: StandbyCandidates::new(host, peers, local),
            flushes: flushes.clone(),
            gate: gate.clone(),
            paced: local.parallel_jobs(&local.copying),
            deferred: local.parallel_jobs(&local.slices.paced_by(&local.backlogs.resumes)),
            queued_copies: local.backlogs.repairs.clone(),
            drained_count: AtomicUsize::new(0),
            departing: AtomicUsize::new(0),
        })
    }

    /// Keeps a standby for the connection from now on, if its client is reliable.
    ///
    /// While the client is away, the copy waits for its turn. Call this again when the client
    /// resumes: then the copy overtakes those of absent clients.
    pub fn keep_standby(self: &Arc<Self>, handle: &Arc<Handle<H>>) {
        handle.with(|session, _| session.set_wants_standby());
        if !handle.read(Session::should_begin_copy) {
            // The connection may have got its standby from a swap, in which owner and standby
            // exchange roles. Note that this run has a copy.
            if let Some(standby) = handle.read(Session::standby) {
                self.candidates.on_used(standby);
            }
            return;
        }
        self.gate.stay_active();
        if handle.read(Session::is_suspended) {
            // The client is away.
            self.schedule_assignment(handle.clone());
        } else if !self.are_copies_waiting() {
            let no_job = None;
            self.assign_standby(handle, no_job, Box::new(drop));
        } else {
            // Clients may resume faster than a standby takes their copies. Without a limit, the
            // records of all other connections would wait behind these copies.
            let this = self.clone();
            let handle = handle.clone();
            let waiting = self.queued_copies.begin();
            self.paced.push_urgent(move |job| {
                drop(waiting);
                this.assign_standby(&handle, Some(job), Box::new(drop));
            });
        }
    }

    /// Closes a connection because this node is drained. If the client can resume, another node
    /// first gets a copy.
    ///
    /// Returns `false` only for a connection that gets no copy and was closing already.
    pub fn drain(self: &Arc<Self>, handle: Arc<Handle<H>>, cause: CloseCause) -> bool {
        // `is_visible` is false during the handshake. Such a connection gets no copy, because the
        // handshake may still change its user, which a copy would miss.
        if !handle.read(|session| session.is_reliable() && session.profile.is_visible) {
            return handle.close(cause);
        }

        self.drained_count.fetch_add(1, Ordering::Relaxed);
        let connection = handle.clone();
        let close = self.count_as_departing(move |_| {
            handle.close(cause);
        });
        let no_job = None;
        self.assign_standby(&connection, no_job, close);
        true
    }

    /// Gives a connection to its standby, and calls `then` with whether it has moved. Its client
    /// must have no socket.
    pub fn hand_over(self: &Arc<Self>, handle: &Arc<Handle<H>>, then: BoxThen<bool>) {
        let connection = handle.info.connection;
        debug!(%connection, reason = "this node is drained", "handing a connection over");
        let first_attempt = 1;
        self.try_hand_over(handle, first_attempt, self.count_as_departing(then));
    }

    /// Wraps a callback, so that the connection counts as `departing` until the callback has been
    /// called. A drain waits until this count is zero.
    fn count_as_departing(self: &Arc<Self>, then: impl Then<bool>) -> BoxThen<bool> {
        self.departing.fetch_add(1, Ordering::Relaxed);
        let this = self.clone();
        Box::new(move |result| {
            then(result);
            this.departing.fetch_sub(1, Ordering::Relaxed);
        })
    }

    /// Offers a copy to these runs in order, and makes the first that accepts it the standby. Calls
    /// `then` with whether one has accepted. If none does, the present standby stays. `job` is as
    /// for [`Self::assign_standby`].
    fn replace_standby(
        self: &Arc<Self>,
        handle: &Arc<Handle<H>>,
        mut runs: Vec<NodeRun>,
        job: Option<BacklogGuard<H>>,
        then: BoxThen<bool>,
    ) {
        let replaced = handle.read(Session::standby);
        runs.retain(|run| Some(*run) != replaced);
        self.clone().try_standbys(
            handle,
            StandbySearch { runs: runs.into_iter(), replaced },
            job,
            then,
        );
    }

    /// Makes one attempt at a handover. It begins by giving the connection a standby, unless it has
    /// one.
    fn try_hand_over(self: &Arc<Self>, handle: &Arc<Handle<H>>, attempt: u32, then: BoxThen<bool>) {
        let this = self.clone();
        let connection = handle.clone();
        let on_settled: Responder =
            Box::new(move |_| this.on_hand_over_settled(connection, attempt, then));

        let connection = handle.clone();
        let on_assigned = move |has_standby: bool| {
            if has_standby {
                Self::wait_until_quiet(&connection, on_settled);
            } else {
                // Without a standby, this attempt is over.
                connection.with(|_, out| out.respond(on_settled, Ok(())));
            }
        };
        let no_job = None;
        self.assign_standby(handle, no_job, Box::new(on_assigned));
    }

    /// Asks the standby to take over once no call to a backend is in progress. The standby then
    /// knows which requests of the client were handled.
    fn wait_until_quiet(handle: &Arc<Handle<H>>, on_settled: Responder) {
        let connection = handle.clone();
        let on_quiet = Box::new(move |_| Self::ask_to_take_over(&connection, on_settled));
        handle.with(|session, out| session.calls.when_quiet(on_quiet, out));
        Self::break_circular_wait(handle.clone());
    }

    /// The handover waits for a backend's handler, which may itself wait for a publish to this
    /// client, and so for the handover. Such publishes therefore fail while a handler is slow.
    fn break_circular_wait(handle: Arc<Handle<H>>) {
        let is_waiting = |session: &Session<_>| !session.is_over() && session.calls.in_flight() > 0;
        if !handle.read(is_waiting) {
            return;
        }
        handle.host().clone().after(SLOW_HANDLER, move || {
            if handle.read(is_waiting) {
                handle.with(Session::fail_late_publishers);
                Self::break_circular_wait(handle);
            }
        });
    }

    fn ask_to_take_over(handle: &Arc<Handle<H>>, on_settled: Responder) {
        let on_response = Self::hand_over_responder(handle, on_settled);
        handle.with(|session, out| session.hand_over(on_response, out));
    }

    /// Returns the callback for the standby's response to a request to take over. It calls
    /// `on_settled` once the session knows which node owns it.
    fn hand_over_responder(handle: &Arc<Handle<H>>, on_settled: Responder) -> Responder {
        let handle = handle.clone();
        Box::new(move |response| Self::on_hand_over_response(handle, &response, on_settled))
    }

    /// If the standby has taken over, waits until this replica knows the new owner too. Then waits
    /// until the session has settled.
    fn on_hand_over_response(
        handle: Arc<Handle<H>>,
        response: &CommandOutcome,
        on_settled: Responder,
    ) {
        if response.is_err() {
            handle.with(|session, out| session.when_settled(on_settled, out));
            return;
        }

        handle.clone().check_ownership(Box::new(move |is_owner| {
            handle.with(|session, out| {
                if !is_owner {
                    session.on_standby(StandbyEvent::Moved, out);
                }
                session.when_settled(on_settled, out);
            });
        }));
    }

    /// Ends a handover, or makes another attempt after a pause.
    fn on_hand_over_settled(
        self: Arc<Self>,
        handle: Arc<Handle<H>>,
        attempt: u32,
        then: BoxThen<bool>,
    ) {
        let connection = handle.info.connection;
        debug!(%connection, attempt, has_moved = handle.has_moved(), "a handover has ended");
        if handle.has_moved() {
            // A publish that has found the copy may still be on its way here. If its publisher
            // waits for the client, only this node can pass that wait on.
            let api = handle.info.endpoint.api_id.clone();
            return self.flushes.flush(api, Box::new(|_| then(true)));
        }
        if attempt >= ATTEMPTS_MAX || self.candidates.ranked_for(&handle).is_empty() {
            return then(false);
        }

        // A failure may be temporary. For example, the client may have reconnected to the standby,
        // and the standby began to take over just when this node replaced it.
        let pause = RETRY_PAUSE * attempt * attempt;
        self.host.clone().after(pause, move || self.try_hand_over(&handle, attempt + 1, then));
    }

    /// Gives a connection a standby unless it has one, and calls `then` with whether it has one
    /// afterwards. `job` is the copy's job in the queue `paced`, or `None` if it has not waited
    /// there.
    fn assign_standby(
        self: &Arc<Self>,
        handle: &Arc<Handle<H>>,
        job: Option<BacklogGuard<H>>,
        then: BoxThen<bool>,
    ) {
        let search =
            StandbySearch { runs: self.candidates.ranked_for(handle).into_iter(), replaced: None };
        self.clone().try_standbys(handle, search, job, then);
    }

    /// Gives a connection a standby when its turn comes.
    fn schedule_assignment(self: &Arc<Self>, handle: Arc<Handle<H>>) {
        let this = self.clone();
        self.schedule_copy(move |job| this.assign_standby(&handle, Some(job), Box::new(drop)));
    }

    /// Queues a copy that no client waits for. It waits in `deferred`, and then in `paced`. The
    /// callback `copy` gets the job in `paced`.
    fn schedule_copy(&self, copy: impl Then<BacklogGuard<H>>) {
        let paced = self.paced.clone();
        let waiting = self.queued_copies.begin();
        self.deferred.push(move |deferred_job| {
            paced.push(move |job| {
                drop((deferred_job, waiting));
                copy(job);
            });
        });
    }

    /// Copies the connection to one run after another, until one is its standby. Calls `then` with
    /// whether one is.
    fn try_standbys(
        self: Arc<Self>,
        handle: &Arc<Handle<H>>,
        mut search: StandbySearch,
        job: Option<BacklogGuard<H>>,
        then: BoxThen<bool>,
    ) {
        let Some(standby) = search.runs.next() else {
            then(false);
            return;
        };

        let this = self.clone();
        let connection = handle.clone();
        let is_paced = job.is_some();
        let replaced = search.replaced;
        let on_settled: Responder = Box::new(move |settled| {
            this.on_copy_settled(connection, &settled, search, is_paced, then);
        });
        self.copy_to(handle, standby, replaced, job, on_settled);
        // A periodic review looks for evicted runs among those that `on_used` has noted, forgets
        // them, and notifies their connections. Note the run only after the copy was sent. If a
        // review has just forgotten it, the next one then finds it again, and notifies this
        // connection too.
        self.candidates.on_used(standby);
    }

    /// Sends a copy to `standby`, and flushes once the copy has joined the connection's topics.
    /// Calls `on_settled` once the connection has a named standby, or has none.
    fn copy_to(
        &self,
        handle: &Arc<Handle<H>>,
        standby: NodeRun,
        replaced: Option<NodeRun>,
        job: Option<BacklogGuard<H>>,
        on_settled: Responder,
    ) {
        self.gate.on_copy();
        let now = self.host.now();
        let connection = handle.clone();
        let flushes = self.flushes.clone();
        let has_begun = handle.with(|session, out| {
            let Some(first_record) = session.first_record_of_next_copy(replaced) else {
                // No copy can begin, for example because the connection has ended or already has a
                // standby.
                session.when_settled(on_settled, out);
                return false;
            };

            let on_flushed: BoxThen<bool> = Box::new(move |is_flushed| {
                Self::on_flushed(&connection, now, first_record, is_flushed, on_settled);
            });
            let api = handle.info.endpoint.api_id.clone();
            let on_copied = move |copied: CommandOutcome| {
                drop(job);
                if copied.is_ok() { flushes.flush(api, on_flushed) } else { on_flushed(false) }
            };
            session.copy_to(now, (standby, &handle.info), Box::new(on_copied), out);
            true
        });
        if has_begun {
            debug!(
                connection = %handle.info.connection,
                %standby,
                fitness = ?self.candidates.fitness(standby),
                replaced = replaced.map(tracing::field::display),
                "chose a standby, and sent it a copy"
            );
        }
    }

    /// Reports the outcome of the flush to the session, which names the new standby after a
    /// success. The copy was sent at `copied_at`, and begins with the record numbered `first`.
    fn on_flushed(
        handle: &Arc<Handle<H>>,
        copied_at: Instant,
        first: u64,
        is_flushed: bool,
        on_settled: Responder,
    ) {
        if !is_flushed {
            let reason = "the standby has not accepted it, or the flush has failed";
            debug!(connection = %handle.info.connection, reason, "giving up a new copy");
        }
        // A standby drops a copy that is not named within `UNNAMED_MAX`. If the copy and its flush
        // have used a sixth of that time, check that the copy still exists.
        let was_slow = handle.host().now() > copied_at + UNNAMED_MAX / 6;
        handle.with(|session, out| {
            if was_slow && is_flushed {
                session.check_copy(out);
            }
            session.on_standby(StandbyEvent::Flushed { first, is_flushed }, out);
            session.when_settled(on_settled, out);
        });
    }

    /// Ends a search, or tries its next run. If the search `is_paced`, that attempt waits for its
    /// turn again.
    fn on_copy_settled(
        self: Arc<Self>,
        handle: Arc<Handle<H>>,
        settled: &CommandOutcome,
        search: StandbySearch,
        is_paced: bool,
        then: BoxThen<bool>,
    ) {
        // The search has succeeded if the connection now has another standby than before.
        let has_succeeded = settled.is_ok() && handle.read(Session::standby) != search.replaced;
        if has_succeeded || handle.is_over() || search.runs.len() == 0 {
            then(has_succeeded);
        } else if is_paced {
            self.paced.clone().push(move |job| self.try_standbys(&handle, search, Some(job), then));
        } else {
            let no_job = None;
            self.try_standbys(&handle, search, no_job, then);
        }
    }

    fn are_copies_waiting(&self) -> bool {
        self.paced.waiting() + self.deferred.waiting() > 0
    }

    fn drained(&self) -> usize {
        self.drained_count.load(Ordering::Relaxed)
    }

    fn departing(&self) -> usize {
        self.departing.load(Ordering::Relaxed)
    }

    /// Counts the new copies that wait for or hold a job, and the pending flushes. It is zero if
    /// there are none.
    pub(crate) fn len(&self) -> usize {
        self.paced.len() + self.deferred.len() + self.flushes.len()
    }
}

#[cfg(test)]
mod tests;
