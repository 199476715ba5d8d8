//! A *flush* waits until everything that any node has published so far has reached this node's
//! connections.
//!
//! It is needed when a connection gets a new *standby*: a node that keeps a copy of it, in order to
//! take over. The new copy gets only later publishes directly. Earlier publishes may still be on
//! their way to this node, the owner. The standby may take over only after the owner has received
//! them, and has passed them on.
//!
//! A publish may first wait for a *barrier*, which brings its node's replica of the cluster's
//! directory up to date. It then travels in a *lane*, one of several ordered channels between two
//! [`NodeRun`]s. A flush must wait for both.
//!
//! Many flushes share one *round* of requests, which has these steps:
//!
//! 1. `begin_round` waits until this node's replica is up to date, so that it knows every run that
//!    may have published.
//! 2. `ask_runs` waits for the responses of all other runs, and for this node's own publishes that
//!    still wait for a barrier.
//! 3. At each other run, `on_flush` waits for the publishes that still wait for a barrier there.
//!    Then `flush_lanes` waits until all lanes to the asking run have delivered what they had.
//! 4. `finish_round` waits until the publishes that have arrived have passed the
//!    [gate](super::gate), which may delay them.
//! 5. `notify_callers` waits until the publishes are applied to the members of large groups, and
//!    calls the callers, a few at a time.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;

use posthorn_types::ids::NodeRun;
use posthorn_types::sync::Mutex;

use crate::groups::interest::Interest;
use crate::host::{BoxThen, Host, Synchronized, Then};
use crate::local::LocalConnections;
use crate::peers::request::{PeerRequest, PeerResponse};
use crate::peers::{DEFAULT_LANE, Peers};
use crate::resuming::standby::gate::PublishGate;
use crate::settings::CHANGE_TIMEOUT;
use crate::tally::Tally;

/// Performs this node's flushes, one round at a time, and responds to those of other nodes.
pub(crate) struct Flushes<H: Host> {
    host: Arc<H>,
    peers: Arc<Peers<H>>,
    local: Arc<LocalConnections<H>>,
    interest: Arc<Interest<H>>,
    gate: Arc<PublishGate<H>>,
    /// The callers that share the next round. It is `Some` while a round is in progress.
    next_callers: Mutex<Option<FlushCallers>>,
}

/// The callbacks of flushes, by API.
type FlushCallers = BTreeMap<Arc<str>, Vec<BoxThen<bool>>>;

impl<H: Host> Flushes<H> {
    pub(crate) fn new(
        host: &Arc<H>,
        peers: &Arc<Peers<H>>,
        local: &Arc<LocalConnections<H>>,
        interest: &Arc<Interest<H>>,
        gate: &Arc<PublishGate<H>>,
    ) -> Arc<Self> {
        Arc::new(Flushes {
            host: host.clone(),
            peers: peers.clone(),
            local: local.clone(),
            interest: interest.clone(),
            gate: gate.clone(),
            next_callers: Mutex::default(),
        })
    }

    /// Calls `then` with `true` once all earlier publishes for an API have reached this node's
    /// members, or with `false` if that is not certain.
    pub(super) fn flush(self: &Arc<Self>, api: Arc<str>, then: BoxThen<bool>) {
        let mut next_callers = self.next_callers.lock();
        let is_idle = next_callers.is_none();
        next_callers.get_or_insert_default().entry(api).or_default().push(then);
        drop(next_callers);
        if is_idle {
            self.begin_round();
        }
    }

    /// Begins a round for the callers that wait, if there are any.
    fn begin_round(self: &Arc<Self>) {
        let mut next_callers = self.next_callers.lock();
        if next_callers.as_ref().is_some_and(BTreeMap::is_empty) {
            // No caller waits, so become idle.
            *next_callers = None;
        }
        // Take the callers, and leave an empty map, which shows that a round is in progress.
        let Some(callers) = next_callers.as_mut().map(mem::take) else { return };
        drop(next_callers);

        // A `Tally` combines the results of several waits, and calls back when the last has ended.
        let this = self.clone();
        let flushed = Tally::new(true, move |is_flushed| this.finish_round(callers, is_flushed));
        let this = self.clone();
        self.host.synchronize(None, move |synchronized| this.ask_runs(synchronized, flushed));
    }

    /// Asks all other runs to respond once their publishes have arrived. Any failure makes
    /// `flushed` false. It is also false if this node may not act, or if its replica is not up to
    /// date.
    fn ask_runs(self: &Arc<Self>, synchronized: Synchronized, flushed: Tally<bool>) {
        let host = &self.host;
        let run = match host.lease_status().may_act() {
            Some(run) if synchronized == Synchronized::Everything => run,
            Some(_) | None => {
                flushed.add(|is_flushed| *is_flushed = false);
                return;
            }
        };

        let runs: Vec<_> =
            host.directory(|directory| directory.current_runs().map(|(run, _)| run).collect());
        for other in runs.into_iter().filter(|other| *other != run) {
            let this = self.clone();
            let flushed = flushed.split();
            host.send(
                other,
                DEFAULT_LANE,
                PeerRequest::Flush(run),
                CHANGE_TIMEOUT,
                move |response| {
                    let is_run_flushed = match response {
                        Ok(PeerResponse::Flush(is_run_flushed)) => is_run_flushed,
                        // There is no valid response. That is harmless only if the run was evicted:
                        // its publishes do not count as complete, so they need not arrive.
                        _ => !this.peers.is_current(other),
                    };
                    flushed.add(|is_flushed| *is_flushed &= is_run_flushed);
                },
            );
        }
        // This node's own publishes may still wait for a barrier, too.
        self.interest.barriers.when_ended(|()| flushed.finish());
    }

    /// Notifies a round's callers once the publishes have passed the gate. The next round begins at
    /// once.
    fn finish_round(self: &Arc<Self>, callers: FlushCallers, is_flushed: bool) {
        let local = self.local.clone();
        self.gate.when_passed(move |()| Self::notify_callers(&local, callers, is_flushed));
        self.begin_round();
    }

    /// Calls the callers of each API, once all publishes for that API that have arrived so far are
    /// applied.
    fn notify_callers(local: &LocalConnections<H>, callers: FlushCallers, is_flushed: bool) {
        for (api, api_callers) in callers {
            // A caller may send records to a standby, and assign it in the directory. This scanner
            // calls the callers only as fast as such changes are confirmed.
            let paced = local.repairing.clone();
            local.rounds.when_applied(&api, move |()| {
                paced.for_each(api_callers.into_iter(), move |then| then(is_flushed));
            });
        }
    }

    /// Handles the flush of the run `to`. Calls `then` with `true` once all that this node has
    /// published has arrived there.
    pub(crate) fn on_flush(self: &Arc<Self>, to: NodeRun, then: impl Then<bool>) {
        let host = self.host.clone();
        // This node's replica may be behind, and not know the new standby yet. That is harmless,
        // because later publishes find the standby through their own barriers.
        self.interest.barriers.when_ended(move |()| Self::flush_lanes(&host, to, then));
    }

    /// Sends an empty request through each lane to `to`, and calls `then` with whether all have got
    /// a response. A lane keeps its order, so the response shows that all earlier requests have
    /// arrived.
    fn flush_lanes(host: &H, to: NodeRun, then: impl Then<bool>) {
        // The requests name this node's run, which must hold a lease or have deregistered.
        let Some(run) = host.lease_status().known() else {
            then(false);
            return;
        };
        let latest_known = host.directory(|directory| directory.latest_incarnation(to.node));
        if latest_known < Some(to.incarnation) {
            // Nothing was sent to a run that this replica has never known.
            then(true);
            return;
        }

        let flushed = Tally::new(true, then);
        for lane in 0..host.lanes() {
            let flushed = flushed.split();
            let empty = PeerRequest::Records(run, Cow::default());
            host.send(to, lane, empty, CHANGE_TIMEOUT, |response| {
                flushed.add(|is_flushed| {
                    *is_flushed &= matches!(response, Ok(PeerResponse::Records(_)));
                });
            });
        }
        flushed.finish();
    }

    /// Counts the round in progress and the APIs that wait for the next. It is zero if no flush is
    /// pending.
    pub(super) fn len(&self) -> usize {
        self.next_callers.lock().as_ref().map_or(0, |next_callers| next_callers.len() + 1)
    }
}
