//! Notices within about half a second that a node has stopped answering, long before it is evicted.
//!
//! A run is *silent* if requests have had no answer for a moment, and its control plane does not answer either. So a node that is
//! only busy is not. Nothing is unsafe if this is wrong: it only starts changes that the directory decides.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::delivery::Delivery;
use crate::delivery::host::{BoxThen, Host, Lost, Then};
use crate::delivery::question::{Question, Reply};
use crate::ids::NodeRun;

const CHECK_INTERVAL: Duration = Duration::from_millis(50);
const UNANSWERED_MAX: Duration = Duration::from_millis(100);
const PROBE_TIMEOUT: Duration = Duration::from_millis(400);

/// The runs that are watched.
#[derive(Default)]
pub(super) struct Silence(Mutex<BTreeMap<NodeRun, Watched>>);

#[derive(Default)]
struct Watched {
    unanswered_since: Option<Instant>,
    is_silent: bool,
}

/// A result that the first of several events takes.
pub(super) struct Once<T>(Arc<Mutex<Option<T>>>);

/// The steps to take for the open requests if their run turns out to be silent.
#[derive(Default)]
pub(super) struct Hooks(Mutex<(u64, BTreeMap<Expected, BoxThen<()>>)>);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Expected(NodeRun, u64);

impl<H: Host> Delivery<H> {
    /// A request is sent to a run. Call [`Delivery::on_outcome`] at its end.
    pub(super) fn expect(self: &Arc<Self>, run: NodeRun, on_silent: impl Then<()>) -> Expected {
        let mut runs = self.silence.0.lock();
        let watched = runs.entry(run).or_insert_with(|| {
            self.clone().watch(run);
            Watched::default()
        });
        watched.unanswered_since.get_or_insert_with(|| self.host.now());
        let (count, hooks) = &mut *self.hooks.0.lock();
        *count += 1;
        match watched.is_silent {
            true => self.host.after(Duration::ZERO, || on_silent(())),
            false => _ = hooks.insert(Expected(run, *count), Box::new(on_silent)),
        }
        Expected(run, *count)
    }

    pub(super) fn on_outcome(&self, expected: Expected, is_answer: bool) {
        let hook = self.hooks.0.lock().1.remove(&expected);
        drop(hook);
        if is_answer {
            self.on_heard(expected.0);
        }
    }

    /// Like [`Delivery::ask`], but gives up once the run is silent.
    pub(super) fn ask_unless_silent(
        self: &Arc<Self>,
        to @ (run, _): (NodeRun, u64),
        question: Question,
        timeout: Duration,
        then: impl Then<Result<Reply, Lost>>,
    ) {
        if run.node == self.settings.node {
            return self.ask(to, question, timeout, then);
        }
        if self.is_silent(run) {
            return self.host.after(Duration::ZERO, || then(Err(Lost::NotSent)));
        }
        let (delivery, then) = (self.clone(), Once::new(then));
        let early = then.share();
        let expected = self.expect(run, move |()| {
            early.take().into_iter().for_each(|then| then(Err(Lost::Unknown)));
        });
        self.ask(to, question, timeout, move |reply| {
            delivery.on_outcome(expected, reply.is_ok());
            if let Some(then) = then.take() {
                then(reply);
            }
        });
    }

    /// Finds out whether a run is silent.
    pub(super) fn suspect(self: &Arc<Self>, run: NodeRun) {
        self.on_outcome(self.expect(run, |()| ()), false);
    }

    pub(super) fn is_silent(&self, run: NodeRun) -> bool {
        self.silence.0.lock().get(&run).is_some_and(|watched| watched.is_silent)
    }

    fn on_heard(&self, run: NodeRun) {
        let mut runs = self.silence.0.lock();
        let is_awaited = self.hooks.0.lock().1.range(all_of(run)).next().is_some();
        if let Some(watched) = runs.get_mut(&run) {
            *watched =
                Watched { unanswered_since: is_awaited.then(|| self.host.now()), is_silent: false };
        }
    }

    /// Runs for as long as the run is watched.
    fn watch(self: Arc<Self>, run: NodeRun) {
        self.host.clone().after(CHECK_INTERVAL, move || {
            let (is_current, mut runs) = (self.is_current(run), self.silence.0.lock());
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
            self.host.clone().probe(run, PROBE_TIMEOUT, move |has_answered| {
                match has_answered {
                    true => self.on_heard(run),
                    false => self.on_unanswered(run, since),
                }
                self.watch(run);
            });
        });
    }

    fn on_unanswered(self: &Arc<Self>, run: NodeRun, since: Instant) {
        let mut runs = self.silence.0.lock();
        let watched = runs.get_mut(&run).filter(|watched| watched.unanswered_since == Some(since));
        if watched.is_none_or(|watched| mem::replace(&mut watched.is_silent, true)) {
            return;
        }
        let hooks: Vec<_> = self.hooks.0.lock().1.extract_if(all_of(run), |_, _| true).collect();
        drop(runs);
        self.steer_all(0);
        hooks.into_iter().for_each(|(_, on_silent)| on_silent(()));
    }
}

impl Silence {
    pub(super) fn len(&self) -> usize {
        self.0.lock().len()
    }
}

impl<T> Once<T> {
    pub(super) fn new(value: T) -> Once<T> {
        Once(Arc::new(Mutex::new(Some(value))))
    }

    pub(super) fn share(&self) -> Once<T> {
        Once(self.0.clone())
    }

    pub(super) fn take(&self) -> Option<T> {
        self.0.lock().take()
    }
}

fn all_of(run: NodeRun) -> std::ops::RangeInclusive<Expected> {
    Expected(run, 0)..=Expected(run, u64::MAX)
}
