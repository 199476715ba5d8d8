//! The recent receipts at one node, and the nodes that wait for further ones.
//!
//! A *receipt* says that a client has acknowledged a message. The message is identified by its
//! *position* in the history that stores it. A publisher's node asks for the receipt repeatedly,
//! and is identified by its [`NodeRun`]. The receipt and the request may arrive here in either
//! order.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use posthorn_types::ids::NodeRun;
use posthorn_types::message::history::Position;
use posthorn_types::message::idempotency::AGE_MAX;
use smallvec::SmallVec;

/// Beyond this many receipts, the oldest is forgotten. Only a publisher that retries its publish
/// can then miss it.
const RECEIPTS_MAX: usize = 100_000;
/// The most positions that runs can wait for. For further ones, a run learns of the receipt only
/// when it asks again.
const WANTED_MAX: usize = 100_000;
/// How long a run's request is remembered. It outlasts the pause between two requests of a run.
const WANTED_FOR: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct KeptReceipts {
    receipts: BTreeSet<Position>,
    /// The receipts, oldest first. A receipt lasts as long as an idempotency key.
    order: VecDeque<Receipt>,
    wanted: BTreeMap<Position, WantedReceipt>,
}

struct Receipt {
    position: Position,
    at: Instant,
}

/// The runs that have asked for a receipt which has not come yet.
struct WantedReceipt {
    by: SmallVec<NodeRun, 2>,
    asked_at: Instant,
}

impl KeptReceipts {
    /// Keeps a receipt, and returns the runs that wait for it.
    pub(super) fn on_receipt(&mut self, now: Instant, position: Position) -> SmallVec<NodeRun, 2> {
        if self.receipts.insert(position) {
            self.order.push_back(Receipt { position, at: now });
        }
        if self.order.len() > RECEIPTS_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.receipts.remove(&oldest.position);
        }
        self.wanted.remove(&position).map(|wanted| wanted.by).unwrap_or_default()
    }

    /// Returns whether the receipt for `position` is here. Otherwise `run` waits for it from now
    /// on.
    pub(super) fn on_request(&mut self, now: Instant, run: NodeRun, position: Position) -> bool {
        if self.receipts.contains(&position) {
            return true;
        }
        if self.wanted.len() < WANTED_MAX {
            let new = WantedReceipt { by: SmallVec::new(), asked_at: now };
            let wanted = self.wanted.entry(position).or_insert(new);
            wanted.asked_at = now;
            if !wanted.by.contains(&run) {
                wanted.by.push(run);
            }
        }
        false
    }

    pub(super) fn expire(&mut self, now: Instant) {
        while let Some(old) = self.order.pop_front_if(|receipt| receipt.at + AGE_MAX < now) {
            self.receipts.remove(&old.position);
        }
        if self.order.is_empty() {
            // Free the queue's memory.
            self.order = VecDeque::new();
        }
        self.wanted.retain(|_, wanted| now < wanted.asked_at + WANTED_FOR);
    }
}

#[cfg(test)]
mod tests {
    use posthorn_types::message::topic::TopicId;

    use super::*;
    use crate::tests::{HERE, OTHER};

    fn at(offset: usize) -> Position {
        Position { topic: TopicId(1), epoch: 2, offset: offset as u64 }
    }

    #[test]
    fn a_receipt_goes_once_to_each_run_that_has_just_asked_for_its_message() {
        let now = Instant::now();
        let mut kept = KeptReceipts::default();
        for run in [HERE, OTHER, HERE] {
            assert!(!kept.on_request(now, run, at(1)));
        }
        assert!(!kept.on_request(now, HERE, at(3)));
        assert_eq!(kept.on_receipt(now, at(2))[..], []);
        assert_eq!(kept.on_receipt(now, at(1))[..], [HERE, OTHER]);
        assert_eq!(kept.on_receipt(now, at(1))[..], []);
        kept.expire(now + WANTED_FOR);
        assert_eq!(kept.on_receipt(now, at(3))[..], []);
    }

    #[test]
    fn receipts_are_limited_in_number_and_age() {
        let now = Instant::now();
        let mut kept = KeptReceipts::default();
        for offset in 0..=RECEIPTS_MAX {
            kept.on_receipt(now, at(offset));
        }
        assert!(!kept.on_request(now, HERE, at(0)));
        kept.expire(now + AGE_MAX);
        assert!(kept.on_request(now, HERE, at(1)));
        kept.expire(now + AGE_MAX + WANTED_FOR);
        assert!(kept.receipts.is_empty() && kept.wanted.is_empty());
    }
}
