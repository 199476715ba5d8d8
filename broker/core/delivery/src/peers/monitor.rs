//! Notices within about half a second that a node has stopped answering, long before it is evicted.
//!
//! A run is *silent* if requests have had no answer for a moment, and its control plane does not answer either. So a node that is
//! only busy is not. Nothing is unsafe if this is wrong: it only starts changes that the directory decides.
//!
//! These changes move the histories and the copied connections of the silent node.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_types::ids::NodeRun;
use posthorn_types::sync::Mutex;

use crate::host::{BoxThen, Host, Then};
use crate::peers::request::PeerRequest;
use crate::peers::{Listener, PeerEvent};

const CHECK_INTERVAL: Duration = Duration::from_millis(50);
const UNANSWERED_MAX: Duration = Duration::from_millis(100);
const PROBE_TIMEOUT: Duration = Duration::from_millis(400);
/// For a silent run, which may only be slow.
const LATER_PROBE_TIMEOUT: Duration = Duration::from_millis(1600);

/// Watches the runs from which this node expects a reply.
pub struct PeerMonitor<H: Host> {
    host: Arc<H>,
    runs: Mutex<BTreeMap<NodeRun, Watched>>,
    pending: Mutex<PendingRequests>,
    listener: Listener,
}

#[derive(Default)]
struct Watched {
    unanswered_since: Option<Instant>,
    is_silent: bool,
}

#[derive(Default)]
struct PendingRequests {
    /// The number of requests so far.
    count: u64,
    /// For each request without a reply, the step to take if its run turns out to be silent.
    hooks: BTreeMap<Expected, BoxThen<()>>,
}

/// Identifies a request whose reply is expected.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Expected(NodeRun, u64);

impl<H: Host> PeerMonitor<H> {
    pub(crate) fn new(host: &Arc<H>, listener: Listener) -> Arc<Self> {
        Arc::new(PeerMonitor {
            host: host.clone(),
            runs: Mutex::default(),
            pending: Mutex::default(),
            listener,
        })
    }

    /// A request is sent to a run. Call [`PeerMonitor::on_outcome`] at its end.
    pub(crate) fn expect(self: &Arc<Self>, run: NodeRun, on_silent: impl Then<()>) -> Expected {
        let mut runs = self.runs.lock();
        let watched = runs.entry(run).or_insert_with(|| {
            self.clone().watch(run);
            Watched::default()
        });
        watched.unanswered_since.get_or_insert_with(|| self.host.now());
        let PendingRequests { count, hooks } = &mut *self.pending.lock();
        *count += 1;
        match watched.is_silent {
            true => self.host.after(Duration::ZERO, || on_silent(())),
            false => _ = hooks.insert(Expected(run, *count), Box::new(on_silent)),
        }
        Expected(run, *count)
    }

    pub(crate) fn on_outcome(&self, expected: Expected, is_answer: bool) {
        let hook = self.pending.lock().hooks.remove(&expected);
        drop(hook);
        if is_answer {
            self.on_heard(expected.0);
        }
    }

    /// Finds out whether a run is silent.
    pub(crate) fn suspect(self: &Arc<Self>, run: NodeRun) {
        self.on_outcome(self.expect(run, |()| ()), false);
    }

    /// Asks a run for a sign of life, unless one comes anyway. The result tells whether one has come, and the run has not
    /// fallen silent since.
    pub fn listen_to(self: &Arc<Self>, run: NodeRun) -> impl Fn() -> bool + use<H> {
        self.suspect(run);
        let (this, began) = (self.clone(), self.host.now());
        move || {
            let since = this.runs.lock().get(&run).and_then(|watched| watched.unanswered_since);
            this.suspect(run);
            since.is_none_or(|since| since > began)
                && !this.is_silent(run)
                && this.host.directory(|all| all.is_current(run))
        }
    }

    pub(crate) fn is_silent(&self, run: NodeRun) -> bool {
        self.runs.lock().get(&run).is_some_and(|watched| watched.is_silent)
    }

    pub(crate) fn is_any_silent(&self) -> bool {
        self.runs.lock().values().any(|watched| watched.is_silent)
    }

    fn on_heard(&self, run: NodeRun) {
        let mut runs = self.runs.lock();
        let is_awaited = self.pending.lock().hooks.range(all_of(run)).next().is_some();
        if let Some(watched) = runs.get_mut(&run) {
            *watched =
                Watched { unanswered_since: is_awaited.then(|| self.host.now()), is_silent: false };
        }
    }

    /// Runs for as long as the run is watched.
    fn watch(self: Arc<Self>, run: NodeRun) {
        self.host.clone().after(CHECK_INTERVAL, move || {
            let is_current = self.host.directory(|directory| directory.is_current(run));
            let mut runs = self.runs.lock();
            let since = runs.get(&run).and_then(|watched| watched.unanswered_since);
            // The requests for a run that has ended fail by themselves.
            let Some(since) = since.filter(|_| is_current) else {
                runs.remove(&run);
                return;
            };
            drop(runs);
            if self.host.now() < since + UNANSWERED_MAX {
                return self.watch(run);
            }
            let timeout = if self.is_silent(run) { LATER_PROBE_TIMEOUT } else { PROBE_TIMEOUT };
            self.host.clone().send(run, 0, PeerRequest::Probe, timeout, move |reply| {
                match reply {
                    Ok(_) => self.on_heard(run),
                    Err(_) => self.on_unanswered(run, since),
                }
                self.watch(run);
            });
        });
    }

    fn on_unanswered(self: &Arc<Self>, run: NodeRun, since: Instant) {
        let mut runs = self.runs.lock();
        let watched = runs.get_mut(&run).filter(|watched| watched.unanswered_since == Some(since));
        if watched.is_none_or(|watched| mem::replace(&mut watched.is_silent, true)) {
            return;
        }
        let hooks: Vec<_> =
            self.pending.lock().hooks.extract_if(all_of(run), |_, _| true).collect();
        drop(runs);
        (self.listener)(PeerEvent::Silent);
        hooks.into_iter().for_each(|(_, on_silent)| on_silent(()));
    }

    pub(crate) fn len(&self) -> usize {
        self.runs.lock().len()
    }
}

fn all_of(run: NodeRun) -> std::ops::RangeInclusive<Expected> {
    Expected(run, 0)..=Expected(run, u64::MAX)
}
