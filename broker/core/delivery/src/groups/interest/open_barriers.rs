//! Tracks the publishes of this node that may yet go to further nodes.
//!
//! A publish goes at once to the nodes that are known to have recipients. It then waits until this
//! node's replica of the cluster's directory is up to date, and goes to any nodes that have
//! appeared. During that wait, the publish has an open *barrier*.
//!
//! Another node asks for a [flush](crate::resuming::standby::flush) when it must be sure that all
//! earlier publishes have reached it. So a flush waits for the barriers that are open when it
//! arrives.

use std::collections::{BTreeSet, VecDeque};

use posthorn_types::sync::Mutex;

use crate::host::{BoxThen, Then};

/// The barriers of this node's pending publishes, numbered in the order in which they have begun.
#[derive(Default)]
pub(crate) struct OpenBarriers(Mutex<BarrierState>);

#[derive(Default)]
struct BarrierState {
    /// The number of the newest barrier.
    begun: u64,
    open: BTreeSet<u64>,
    /// The callers of `when_ended`, each with the number of the last barrier that it waits for,
    /// sorted by that number. The queue is short, because each other node asks for only one flush
    /// at a time.
    waiting: VecDeque<(u64, BoxThen<()>)>,
}

impl OpenBarriers {
    /// Opens a barrier, and returns its number for [`OpenBarriers::end`].
    pub(crate) fn begin(&self) -> u64 {
        let BarrierState { begun, open, .. } = &mut *self.0.lock();
        *begun += 1;
        open.insert(*begun);
        *begun
    }

    /// Closes a barrier. Call this once the publish has gone to all runs.
    pub(crate) fn end(&self, number: u64) {
        let mut state = self.0.lock();
        state.open.remove(&number);
        // A caller is due once no barrier up to its last one is open. If none is open, all are due.
        let oldest = state.open.first().copied().unwrap_or(u64::MAX);
        let count = state.waiting.partition_point(|(last, _)| *last < oldest);
        let due: Vec<_> = state.waiting.drain(..count).collect();
        drop(state);

        for (_, then) in due {
            then(());
        }
    }

    /// Continues once all barriers that are open now have ended.
    pub(crate) fn when_ended(&self, then: impl Then<()>) {
        let mut state = self.0.lock();
        if let Some(last) = state.open.last().copied() {
            let index = state.waiting.partition_point(|(other, _)| *other <= last);
            state.waiting.insert(index, (last, Box::new(then)));
            return;
        }
        drop(state);
        then(());
    }
}
