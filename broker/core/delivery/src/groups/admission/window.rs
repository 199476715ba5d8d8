//! Limits the total cost of the publishes that one API has in flight at one node. That limit is the
//! *window*.
//!
//! The cost of a publish grows with the number of its recipients (*members*) and the size of its
//! payload. The publish occupies that much of the window until the nodes with members have
//! responded. Each response says how far that node is behind with its work, and the publish stays
//! in the window for that much longer. So the rate of publishes follows the slowest node.
//!
//! * A publish occupies the window only briefly if it waits for a node that has stopped responding,
//!   or if its sender waits until the clients have the message.
//! * No single publish fills the window, however many members it has.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use posthorn_types::queues::outbox::Progress;

use crate::groups::admission::Ticket;

/// The size of the window. It holds several broadcasts, so that a client gets them with one write.
pub(super) const WINDOW: u64 = 64 * 1024 * 1024;
/// Publishes that cost less than this do not count in the window, unless the node is behind. Then
/// they cost this much.
const SMALL: u64 = WINDOW / 1024;
/// The cost of queueing a message for a client, in bytes of payload.
const MEMBER_COST: u64 = 256;
/// How long a publish without a response occupies the window, unless the nodes are known to work on
/// it.
const PENDING_MAX: Duration = Duration::from_secs(1);
/// How long a publish occupies the window at most after its nodes have responded.
const BUSY_MAX: Duration = Duration::from_secs(60);

/// The publishes that occupy an API's window.
#[derive(Debug, Default)]
pub(super) struct PublishWindow {
    charges: BTreeMap<Ticket, WindowCharge>,
    /// The sum of their costs.
    used: u64,
}

/// The part of the window that one publish occupies.
#[derive(Debug)]
struct WindowCharge {
    cost: u64,
    until: Instant,
    /// Whether the charge stays beyond `until`, until the nodes have responded.
    awaits_nodes: bool,
}

/// Returns the cost of a publish, or `None` if it is too small to count in the window.
pub(super) fn cost(members: u64, payload_bytes: usize, is_behind: bool) -> Option<u64> {
    let cost = members.saturating_mul(payload_bytes as u64 + MEMBER_COST);
    if cost < SMALL && !is_behind {
        return None;
    }
    Some(cost.clamp(SMALL, WINDOW / 2))
}

impl PublishWindow {
    /// Reports that a node has stopped responding. All current charges then expire at their
    /// `until`, even without a response, because their publishes may be waiting for a dead node.
    pub(super) fn on_silent_node(&mut self) {
        for charge in self.charges.values_mut() {
            charge.awaits_nodes = false;
        }
    }

    /// Charges a publish that begins. `progress` is how far the message must get before the nodes
    /// respond. If they also wait for the clients, a late response does not mean that they are
    /// busy, so the charge may expire.
    pub(super) fn charge(&mut self, now: Instant, ticket: Ticket, cost: u64, progress: Progress) {
        let awaits_nodes = progress == Progress::Accepted;
        self.used += cost;
        self.charges.insert(ticket, WindowCharge { cost, until: now + PENDING_MAX, awaits_nodes });
    }

    /// Ends the charge of a publish whose nodes have all responded. If the slowest is behind by
    /// `busy`, `cost` is charged for that long.
    pub(super) fn on_responded(&mut self, now: Instant, ticket: Ticket, cost: u64, busy: Duration) {
        self.used -= self.charges.remove(&ticket).map_or(0, |charge| charge.cost);
        if !busy.is_zero() {
            self.used += cost;
            self.charges.insert(
                ticket,
                WindowCharge { cost, until: now + busy.min(BUSY_MAX), awaits_nodes: false },
            );
        }
    }

    /// Whether no publish occupies the window any more.
    pub(super) fn is_idle(&mut self, now: Instant) -> bool {
        self.expire(now);
        self.charges.is_empty()
    }

    pub(super) fn has_capacity(&mut self, now: Instant) -> bool {
        if self.used >= WINDOW {
            self.expire(now);
        }
        self.used < WINDOW
    }

    fn expire(&mut self, now: Instant) {
        self.charges.retain(|_, charge| now < charge.until || charge.awaits_nodes);
        self.used = self.charges.values().map(|charge| charge.cost).sum();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_publish_occupies_the_window_until_its_nodes_have_caught_up_or_seem_dead() {
        let mut window = PublishWindow::default();
        let now = Instant::now();
        let busy = Duration::from_secs(2);
        window.charge(now, Ticket(1), WINDOW, Progress::Accepted);
        assert!(!window.has_capacity(now + PENDING_MAX * 9), "slow is not dead");
        window.on_silent_node();
        let now = now + PENDING_MAX;
        assert!(window.has_capacity(now));
        window.on_responded(now, Ticket(1), WINDOW, busy);
        assert!(!window.has_capacity(now + busy / 2));
        assert!(window.is_idle(now + busy));
    }

    #[test]
    fn no_broadcast_fills_the_window_and_a_small_one_counts_only_at_a_node_that_is_behind() {
        assert_eq!(cost(1_000_000, 100_000, false), Some(WINDOW / 2));
        assert_eq!([cost(3, 1000, false), cost(3, 1000, true)], [None, Some(SMALL)]);
    }
}
