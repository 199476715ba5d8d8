//! Finds out when everything that other nodes have published so far has arrived at this node.
//!
//! A new standby has none of these messages. So its owner must have numbered them before the standby may take over.

use std::mem;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::delivery::Delivery;
use crate::delivery::host::{BoxThen, Host, Known, Then};
use crate::delivery::records::CHANGE_TIMEOUT;
use crate::delivery::tally::Tally;
use crate::ids::NodeRun;

/// Set during a round, with the callers that share the next one.
#[derive(Default)]
pub(super) struct Flushes(Mutex<Option<Vec<BoxThen<bool>>>>);

impl Flushes {
    pub(super) fn len(&self) -> usize {
        self.0.lock().as_ref().map_or(0, |next| next.len() + 1)
    }
}

impl<H: Host> Delivery<H> {
    pub(super) fn flush(self: &Arc<Self>, then: BoxThen<bool>) {
        let mut next = self.flushes.0.lock();
        let is_idle = next.is_none();
        next.get_or_insert_default().push(then);
        drop(next);
        if is_idle {
            self.begin_round();
        }
    }

    fn begin_round(self: &Arc<Self>) {
        let mut next = self.flushes.0.lock();
        next.take_if(|callers| callers.is_empty());
        let Some(callers) = next.as_mut().map(mem::take) else { return };
        drop(next);
        let delivery = self.clone();
        let all = Tally::new(true, move |is_done| {
            callers.into_iter().for_each(|then| then(is_done));
            delivery.begin_round();
        });
        let delivery = self.clone();
        // Then this replica knows every run that may have published.
        self.host.synchronize(None, move |known| {
            let host = &delivery.host;
            let Some(run) = host.standing().may_act().filter(|_| known == Known::Everything) else {
                return all.add(|is_done| *is_done = false);
            };
            let runs: Vec<_> =
                host.directory(|own| own.current_runs().map(|(run, _)| run).collect());
            for other in runs.into_iter().filter(|other| *other != run) {
                let (delivery, all) = (delivery.clone(), all.split());
                host.ask_flush(run, other, CHANGE_TIMEOUT, move |answer| {
                    // An evicted run publishes nothing.
                    let is_flushed = answer.unwrap_or_else(|| !delivery.is_current(other));
                    all.add(|is_done| *is_done &= is_flushed);
                });
            }
            all.finish();
        });
    }

    /// Another node asks for what this node has published. True once that has arrived there.
    pub fn on_flush(self: &Arc<Self>, to: NodeRun, then: impl Then<bool>) {
        let host = self.host.clone();
        // Then later messages also go to the standbys of that node.
        self.host.synchronize(None, move |known| {
            let Some(run) = host.standing().known().filter(|_| known == Known::Everything) else {
                return then(false);
            };
            let all = Tally::new(true, then);
            for lane in 0..H::LANES {
                let all = all.split();
                host.send_records(run, (to, lane), Vec::new(), CHANGE_TIMEOUT, |answer| {
                    all.add(|is_done| *is_done &= answer.is_some());
                });
            }
            all.finish();
        });
    }
}
