//! Divides work for very many connections, so that no turn takes longer because the node is large.

use std::collections::VecDeque;
use std::mem;
use std::sync::Arc;

use posthorn_types::sync::Mutex;

use crate::delivery::host::{BoxThen, Host, Then};
use crate::delivery::local::standby_backlog::StandbyBacklog;

/// Runs one slice of a scan after the other.
pub(crate) struct Slices<H: Host> {
    host: Arc<H>,
    pub(crate) size: usize,
    /// Each slice waits for room in the first of these that is full.
    backlogs: Vec<Arc<StandbyBacklog<H>>>,
}

/// Jobs that wait for other nodes, of which only some are in progress at a time. There are a few for each connection at most.
pub(crate) struct Turns<H: Host> {
    slices: Arc<Slices<H>>,
    state: Mutex<State<H>>,
}

struct State<H: Host> {
    urgent: VecDeque<BoxThen<Turn<H>>>,
    others: VecDeque<BoxThen<Turn<H>>>,
    running: usize,
    running_max: usize,
    is_starting: bool,
}

/// A job in progress, until [`Turn::end`].
#[must_use]
pub(crate) struct Turn<H: Host>(Arc<Turns<H>>);

impl<H: Host> Slices<H> {
    pub(super) fn new(
        host: &Arc<H>,
        size: usize,
        backlogs: &[Arc<StandbyBacklog<H>>],
    ) -> Arc<Self> {
        Arc::new(Slices { host: host.clone(), size, backlogs: backlogs.to_vec() })
    }

    /// Visits the first slice at once.
    pub(crate) fn for_each<T>(
        self: &Arc<Self>,
        items: impl Iterator<Item = T> + Send + 'static,
        mut visit: impl FnMut(T) + Send + 'static,
    ) {
        self.fold(items, (), move |(), item| visit(item), drop);
    }

    /// The same with a sum, which `then` gets.
    pub(crate) fn fold<T, S: Send + 'static>(
        self: &Arc<Self>,
        mut items: impl Iterator<Item = T> + Send + 'static,
        mut sum: S,
        mut visit: impl FnMut(&mut S, T) + Send + 'static,
        then: impl Then<S>,
    ) {
        for _ in 0..self.size {
            let Some(item) = items.next() else { return then(sum) };
            visit(&mut sum, item);
        }
        let this = self.clone();
        self.next(Box::new(move |()| this.fold(items, sum, visit, then)));
    }

    /// Continues in a later turn.
    pub(crate) fn next(&self, then: BoxThen<()>) {
        let due = self.backlogs.iter().try_fold(then, |then, backlog| backlog.wait(then));
        due.into_iter().for_each(|then| self.host.later(|| then(())));
    }
}

impl<H: Host> Turns<H> {
    pub(crate) fn new(slices: &Arc<Slices<H>>, running_max: usize) -> Arc<Self> {
        let (urgent, others) = Default::default();
        let state = State { urgent, others, running: 0, running_max, is_starting: false };
        Arc::new(Turns { slices: slices.clone(), state: Mutex::new(state) })
    }

    /// The job begins in a later turn.
    pub(crate) fn push(self: &Arc<Self>, job: impl Then<Turn<H>>) {
        self.change(|state| state.others.push_back(Box::new(job)));
    }

    /// The same, ahead of all that are not urgent.
    pub(crate) fn push_urgent(self: &Arc<Self>, job: impl Then<Turn<H>>) {
        self.change(|state| state.urgent.push_back(Box::new(job)));
    }

    pub(crate) fn set_limit(self: &Arc<Self>, running_max: usize) {
        self.change(|state| state.running_max = running_max);
    }

    pub(crate) fn waiting(&self) -> usize {
        self.state.lock().waiting()
    }

    pub(crate) fn len(&self) -> usize {
        let state = self.state.lock();
        state.waiting() + state.running
    }

    fn change(self: &Arc<Self>, change: impl FnOnce(&mut State<H>)) {
        let mut state = self.state.lock();
        change(&mut state);
        if state.startable() > 0 && !mem::replace(&mut state.is_starting, true) {
            drop(state);
            let this = self.clone();
            self.slices.next(Box::new(move |()| this.start()));
        }
    }

    fn start(self: &Arc<Self>) {
        // A job costs more than a visit. A single one may add thousands of records.
        let Slices { size, backlogs, .. } = &*self.slices;
        let begun = || backlogs.iter().map(|backlog| backlog.begun()).sum::<u64>();
        let end = begun() + 4 * *size as u64;
        for _ in 0..size.div_ceil(4) {
            let Some(job) = self.state.lock().take() else { break };
            job(Turn(self.clone()));
            if begun() >= end {
                break;
            }
        }
        self.change(|state| state.is_starting = false);
    }
}

impl<H: Host> State<H> {
    fn take(&mut self) -> Option<BoxThen<Turn<H>>> {
        let queue = if self.urgent.is_empty() { &mut self.others } else { &mut self.urgent };
        let job = queue.pop_front_if(|_| self.running < self.running_max)?;
        self.running += 1;
        if queue.is_empty() {
            *queue = VecDeque::new();
        }
        Some(job)
    }

    fn waiting(&self) -> usize {
        self.urgent.len() + self.others.len()
    }

    fn startable(&self) -> usize {
        self.waiting().min(self.running_max.saturating_sub(self.running))
    }
}

impl<H: Host> Turn<H> {
    pub(crate) fn end(self) {
        self.0.change(|state| state.running -= 1);
    }
}
