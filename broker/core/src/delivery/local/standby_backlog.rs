//! Counts the records that standbys have not confirmed, or the changes of standbys that are not committed.
//!
//! Work that adds many of them waits here. So it goes as fast as the standbys and the log, and other records find short queues.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use posthorn_types::sync::Mutex;

use crate::delivery::host::{BoxThen, Host, Then};

pub(crate) struct StandbyBacklog<H: Host> {
    host: Arc<H>,
    len_max: u64,
    begun: AtomicU64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    finished: u64,
    /// With the value that `finished` must reach. Later records do not prolong a wait. Each is a fan-out or a scan in progress.
    waiting: VecDeque<(u64, BoxThen<()>)>,
}

impl<H: Host> StandbyBacklog<H> {
    pub(super) fn new(host: &Arc<H>, len_max: usize) -> Arc<Self> {
        let (begun, state) = Default::default();
        Arc::new(StandbyBacklog { host: host.clone(), len_max: len_max as u64, begun, state })
    }

    pub(super) fn on_begun(&self, count: usize) {
        self.begun.fetch_add(count as u64, Ordering::Relaxed);
    }

    pub(super) fn on_finished(&self, count: usize) {
        let State { finished, waiting } = &mut *self.state.lock();
        *finished += count as u64;
        while let Some((_, then)) = waiting.pop_front_if(|(due, _)| due <= finished) {
            self.host.later(|| then(()));
        }
    }

    /// Returns `then` if there is room now. Otherwise calls it once there is.
    pub(crate) fn wait<F: Then<()>>(&self, then: F) -> Option<F> {
        let mut state = self.state.lock();
        let due = self.begun.load(Ordering::Relaxed).saturating_sub(self.len_max);
        if due <= state.finished || self.host.lease_status().is_paused() {
            return Some(then);
        }
        state.waiting.push_back((due, Box::new(then)));
        None
    }

    pub(super) fn begun(&self) -> u64 {
        self.begun.load(Ordering::Relaxed)
    }

    /// A paused node commits nothing, but still delivers what others publish.
    pub(super) fn review(&self) {
        if self.host.lease_status().is_paused() {
            self.state.lock().waiting.drain(..).for_each(|(_, then)| self.host.later(|| then(())));
        }
    }

    pub(super) fn len(&self) -> usize {
        let state = self.state.lock();
        (self.begun.load(Ordering::Relaxed) - state.finished) as usize + state.waiting.len()
    }
}
