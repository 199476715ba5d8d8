//! Knows which publishes of this node still wait for its replica, and so may yet go to further nodes.

use std::collections::{BTreeSet, VecDeque};

use posthorn_types::sync::Mutex;

use crate::host::{BoxThen, Then};

#[derive(Default)]
pub(crate) struct OpenBarriers(Mutex<State>);

#[derive(Default)]
struct State {
    begun: u64,
    open: BTreeSet<u64>,
    /// With the last barrier that each waits for. Each run asks for one flush at a time.
    waiting: VecDeque<(u64, BoxThen<()>)>,
}

impl OpenBarriers {
    /// Returns the number for [`OpenBarriers::end`].
    pub(crate) fn begin(&self) -> u64 {
        let State { begun, open, .. } = &mut *self.0.lock();
        *begun += 1;
        open.insert(*begun);
        *begun
    }

    /// Call this once the publish has gone to all runs.
    pub(crate) fn end(&self, number: u64) {
        let mut state = self.0.lock();
        state.open.remove(&number);
        let oldest = state.open.first().copied().unwrap_or(u64::MAX);
        let count = state.waiting.partition_point(|(last, _)| *last < oldest);
        let due: Vec<_> = state.waiting.drain(..count).collect();
        drop(state);
        due.into_iter().for_each(|(_, then)| then(()));
    }

    /// Continues once all that are open now have ended.
    pub(crate) fn when_ended(&self, then: impl Then<()>) {
        let mut state = self.0.lock();
        if let Some(last) = state.open.last().copied() {
            let place = state.waiting.partition_point(|(other, _)| *other <= last);
            return state.waiting.insert(place, (last, Box::new(then)));
        }
        drop(state);
        then(());
    }
}
