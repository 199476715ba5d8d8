//! Notices within about half a second that a node has stopped responding, long before it is
//! evicted.
//!
//! A [`NodeRun`] is *silent* if requests to it have had no response for a moment, and a *probe*
//! gets none either. A probe is a request that only asks for a sign of life. Nodes respond to
//! probes on a separate thread, so a node that is only busy is not silent.
//!
//! A *sign of life* is a response of the run to a probe, or to a request that the monitor was told
//! to expect. It ends the silence.
//!
//! When a run falls silent, other components begin to move its work to other nodes: the histories
//! of messages that it stores, and its connections that have a copy elsewhere. A wrong suspicion is
//! safe, because each move takes effect only when the cluster's replicated directory commits it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_types::ids::NodeRun;
use posthorn_types::sync::Mutex;

use crate::host::{BoxThen, Host, Then};
use crate::peers::request::PeerRequest;
use crate::peers::{DEFAULT_LANE, PeerEvent, PeerEventListener};

/// How often each watched run is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// A run is probed once a request has been without a response for this long.
const PROBE_DELAY: Duration = Duration::from_millis(100);
/// A run is silent if a probe gets no response within this time.
const PROBE_TIMEOUT: Duration = Duration::from_millis(400);
/// The timeout for the probes of a run that is already silent. It is longer, because the run may
/// only be slow.
const LATER_PROBE_TIMEOUT: Duration = Duration::from_millis(1600);

/// Watches the runs from which this node expects a response.
pub struct PeerMonitor<H: Host> {
    host: Arc<H>,
    runs: Mutex<BTreeMap<NodeRun, WatchedRun>>,
    pending: Mutex<PendingRequests>,
    /// When a silent run has last responded while another one was silent too.
    outage_ended_at: Mutex<Option<Instant>>,
    listener: PeerEventListener,
}

/// The state of a run from which this node expects a response.
#[derive(Default)]
struct WatchedRun {
    /// Since when this node has been waiting for a sign of life. `None` if it waits for none.
    waiting_since: Option<Instant>,
    is_silent: bool,
}

/// The requests in flight to all watched runs.
#[derive(Default)]
struct PendingRequests {
    /// The number of requests so far, which is also the number of the latest one.
    count: u64,
    /// For each request in flight, the callback to call if its run turns out to be silent.
    on_silent_callbacks: BTreeMap<ExpectedResponse, BoxThen<()>>,
}

/// Identifies a request whose response is expected, by its run and its number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ExpectedResponse(NodeRun, u64);

impl<H: Host> PeerMonitor<H> {
    pub(crate) fn new(host: &Arc<H>, listener: PeerEventListener) -> Arc<Self> {
        Arc::new(PeerMonitor {
            host: host.clone(),
            runs: Mutex::default(),
            pending: Mutex::default(),
            outage_ended_at: Mutex::default(),
            listener,
        })
    }

    /// Notes that a request is sent to `run`. Calls `on_silent` if the run is silent already, or
    /// falls silent before the request ends. Call [`PeerMonitor::on_outcome`] when the request
    /// ends.
    pub(crate) fn expect_response(
        self: &Arc<Self>,
        run: NodeRun,
        on_silent: impl Then<()>,
    ) -> ExpectedResponse {
        let mut runs = self.runs.lock();
        let watched = runs.entry(run).or_insert_with(|| {
            self.clone().schedule_check(run);
            WatchedRun::default()
        });
        watched.waiting_since.get_or_insert_with(|| self.host.now());

        let PendingRequests { count, on_silent_callbacks: hooks } = &mut *self.pending.lock();
        *count += 1;
        if watched.is_silent {
            self.host.after(Duration::ZERO, || on_silent(()));
        } else {
            hooks.insert(ExpectedResponse(run, *count), Box::new(on_silent));
        }
        ExpectedResponse(run, *count)
    }

    /// Notes that a request has ended, with or without a response.
    pub(crate) fn on_outcome(&self, expected: ExpectedResponse, has_response: bool) {
        // The callback is dropped only after the lock is released.
        let on_silent = self.pending.lock().on_silent_callbacks.remove(&expected);
        drop(on_silent);
        if has_response {
            self.on_heard(expected.0);
        }
    }

    /// Starts to find out whether a run is silent, as if a request to it had failed.
    pub(crate) fn suspect(self: &Arc<Self>, run: NodeRun) {
        let expected = self.expect_response(run, |()| ());
        let has_response = false;
        self.on_outcome(expected, has_response);
    }

    /// Starts to wait for a sign of life from a run. The run is probed, unless it responds to
    /// another request first.
    ///
    /// Returns a function that checks three things: a sign has come since this call, the run is not
    /// silent, and it is still in the cluster. Each call of that function also starts the wait for
    /// a further sign.
    pub fn watch_for_sign_of_life(self: &Arc<Self>, run: NodeRun) -> impl Fn() -> bool + use<H> {
        self.suspect(run);
        let this = self.clone();
        let began = self.host.now();
        move || {
            let waiting_since =
                this.runs.lock().get(&run).and_then(|watched| watched.waiting_since);
            this.suspect(run);
            // A sign of life ends the wait, or restarts it at a later time.
            let was_heard = waiting_since.is_none_or(|since| since > began);
            was_heard
                && !this.is_silent(run)
                && this.host.directory(|directory| directory.is_current(run))
        }
    }

    pub(crate) fn is_silent(&self, run: NodeRun) -> bool {
        self.runs.lock().get(&run).is_some_and(|watched| watched.is_silent)
    }

    /// Calls `then` only if a run is still silent. Call this when the leader has just responded.
    ///
    /// If several runs were silent together, this node itself may have been cut off. Its links then
    /// return one by one, so the run first gets the time of one more probe.
    pub(crate) fn when_still_silent(self: &Arc<Self>, run: NodeRun, then: impl Then<()>) {
        let ended_at = *self.outage_ended_at.lock();
        let is_in_doubt = are_several_silent(&self.runs.lock())
            || ended_at.is_some_and(|at| self.host.now() < at + PROBE_TIMEOUT);
        let this = self.clone();
        let delay = if is_in_doubt { PROBE_TIMEOUT } else { Duration::ZERO };
        self.host.after(delay, move || {
            if this.is_silent(run) {
                then(());
            }
        });
    }

    pub(crate) fn is_any_silent(&self) -> bool {
        self.runs.lock().values().any(|watched| watched.is_silent)
    }

    /// Notes a sign of life. If further requests are in flight, their wait starts again.
    fn on_heard(&self, run: NodeRun) {
        let mut runs = self.runs.lock();
        let has_requests_in_flight =
            self.pending.lock().on_silent_callbacks.range(requests_to(run)).next().is_some();
        if runs.get(&run).is_some_and(|watched| watched.is_silent) && are_several_silent(&runs) {
            *self.outage_ended_at.lock() = Some(self.host.now());
        }
        if let Some(watched) = runs.get_mut(&run) {
            watched.waiting_since =
                if has_requests_in_flight { Some(self.host.now()) } else { None };
            watched.is_silent = false;
        }
    }

    /// Schedules the next check of a run. Each check schedules another, for as long as the run is
    /// watched.
    fn schedule_check(self: Arc<Self>, run: NodeRun) {
        self.host.clone().after(CHECK_INTERVAL, move || self.check(run));
    }

    /// Probes a run for which this node has waited too long, and forgets one for which it no longer
    /// waits.
    fn check(self: Arc<Self>, run: NodeRun) {
        let is_current = self.host.directory(|directory| directory.is_current(run));
        let mut runs = self.runs.lock();
        let since = match runs.get(&run).and_then(|watched| watched.waiting_since) {
            Some(since) if is_current => since,
            // Nothing is awaited any more, or the run has ended. Requests to a run that has ended
            // fail by themselves.
            _ => {
                runs.remove(&run);
                return;
            }
        };
        drop(runs);

        if self.host.now() < since + PROBE_DELAY {
            self.schedule_check(run);
            return;
        }

        let timeout = if self.is_silent(run) { LATER_PROBE_TIMEOUT } else { PROBE_TIMEOUT };
        self.host.clone().send(run, DEFAULT_LANE, PeerRequest::Probe, timeout, move |response| {
            match response {
                Ok(_) => self.on_heard(run),
                Err(_) => self.on_probe_failed(run, since),
            }
            self.schedule_check(run);
        });
    }

    /// Marks a run as silent after a failed probe, and calls the callbacks of its requests. `since`
    /// is the run's `waiting_since` when the probe was sent.
    fn on_probe_failed(self: &Arc<Self>, run: NodeRun, since: Instant) {
        let mut runs = self.runs.lock();
        let Some(watched) = runs.get_mut(&run) else { return };
        let was_heard = watched.waiting_since != Some(since);
        if was_heard || watched.is_silent {
            return;
        }
        watched.is_silent = true;
        let callbacks: Vec<_> = self
            .pending
            .lock()
            .on_silent_callbacks
            .extract_if(requests_to(run), |_, _| true)
            .collect();
        drop(runs);

        (self.listener)(PeerEvent::Silent);
        for (_, on_silent) in callbacks {
            on_silent(());
        }
    }

    /// The number of watched runs.
    pub(crate) fn len(&self) -> usize {
        self.runs.lock().len()
    }
}

fn are_several_silent(runs: &BTreeMap<NodeRun, WatchedRun>) -> bool {
    runs.values().filter(|watched| watched.is_silent).count() > 1
}

/// The range of keys that covers all requests to `run`.
fn requests_to(run: NodeRun) -> std::ops::RangeInclusive<ExpectedResponse> {
    ExpectedResponse(run, 0)..=ExpectedResponse(run, u64::MAX)
}

#[cfg(test)]
mod tests {
    use posthorn_types::ids::NodeId;
    use posthorn_types::message::outcome::PostError;

    use super::*;
    use crate::tests::*;

    const THIRD: NodeRun = NodeRun { node: NodeId(2), incarnation: 1 };

    /// Returns the monitor of a node to which these runs are silent.
    fn monitor_with_silent(runs: &[NodeRun]) -> Arc<PeerMonitor<TestHost>> {
        let monitor = node(&[HERE, OTHER, THIRD]).peers.monitor.clone();
        runs.iter().for_each(|run| monitor.suspect(*run));
        monitor.host.pass_ms(200);
        runs.iter().for_each(|_| monitor.host.reply("probe", Err(PostError::Unknown)));
        assert!(runs.iter().all(|run| monitor.is_silent(*run)));
        monitor
    }

    #[test]
    fn the_silence_of_a_single_run_is_believed_at_once() {
        let monitor = monitor_with_silent(&[OTHER]);
        let results = Results::new();
        monitor.when_still_silent(OTHER, results.map(|()| OTHER));
        monitor.host.pass_ms(0);
        assert_eq!(results.take(), [OTHER]);
    }

    #[test]
    fn a_node_that_was_cut_off_waits_for_its_other_links() {
        for (does_respond, expected) in [(true, vec![]), (false, vec![THIRD])] {
            let monitor = monitor_with_silent(&[OTHER, THIRD]);
            let results = Results::new();
            monitor.on_heard(OTHER);
            monitor.when_still_silent(THIRD, results.map(|()| THIRD));
            monitor.host.pass_ms(200);
            if does_respond {
                monitor.on_heard(THIRD);
            }
            monitor.host.pass_ms(200);
            assert_eq!(results.take(), expected);
        }
    }
}
