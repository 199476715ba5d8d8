//! Admits the publishes of one API at one node by their cost.
//!
//! A publish occupies a part of the window until its nodes have answered, and then for as long as they say that they are
//! behind. So the rate follows the slowest node. While the window is full, publishes wait, and their senders take turns.
//!
//! * The publishes of one sender begin in order.
//! * A publish that waits for a silent node, or for its clients, occupies the window only briefly.
//! * No single publish fills the window, however many members it has.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeBounds;
use std::time::{Duration, Instant};

use crate::connection::outbox::Progress;

/// Room for several broadcasts, so that a client gets them with one write.
pub const WINDOW: u64 = 64 * 1024 * 1024;
/// Publishes that cost less need no room unless the node is behind. Then they cost this much.
const SMALL: u64 = WINDOW / 1024;
/// The cost of queueing a message for a client, in bytes of payload.
const MEMBER_COST: u64 = 256;
/// How long a publish without an answer occupies the window, unless the nodes are known to work on it.
const UNANSWERED_MAX: Duration = Duration::from_secs(1);
const BUSY_MAX: Duration = Duration::from_secs(60);
const WAITING_MAX: usize = 64 * 1024;

/// `S` identifies a sender, and `T` is a publish.
#[derive(Debug)]
pub struct PublishWindow<S, T> {
    charges: BTreeMap<Ticket, Charge>,
    used: u64,
    tickets: u64,
    /// A queue stays until its sender's next turn, even if it is empty. By then, its last publish has begun.
    queues: BTreeMap<S, VecDeque<T>>,
    turns: VecDeque<S>,
    waiting: usize,
}

#[derive(Debug)]
struct Charge {
    cost: u64,
    until: Instant,
    /// It stays beyond `until`.
    awaits_nodes: bool,
}

/// Identifies a publish in the window.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(u64);

/// None if the publish needs no room in the window.
pub fn cost(members: u64, payload_bytes: usize, is_behind: bool) -> Option<u64> {
    let cost = members.saturating_mul(payload_bytes as u64 + MEMBER_COST);
    (is_behind || cost >= SMALL).then_some(cost.clamp(SMALL, WINDOW / 2))
}

impl<S, T> Default for PublishWindow<S, T> {
    fn default() -> PublishWindow<S, T> {
        let (charges, queues, turns) = Default::default();
        PublishWindow { charges, used: 0, tickets: 0, queues, turns, waiting: 0 }
    }
}

impl<S: Ord + Copy, T> PublishWindow<S, T> {
    /// Whether a publish may begin at once.
    pub fn admits(&mut self, now: Instant, sender: S, cost: Option<u64>) -> bool {
        match cost {
            None => !self.queues.contains_key(&sender),
            Some(_) => self.queues.is_empty() && self.has_room(now),
        }
    }

    /// The publishes that have begun may be waiting for a node that is dead.
    pub fn on_silent_node(&mut self) {
        self.charges.values_mut().for_each(|charge| charge.awaits_nodes = false);
    }

    /// A publish begins, whose sender waits for this progress.
    pub fn charge(&mut self, now: Instant, cost: u64, progress: Progress) -> Ticket {
        self.tickets += 1;
        self.used += cost;
        self.charges.insert(
            Ticket(self.tickets),
            Charge {
                cost,
                until: now + UNANSWERED_MAX,
                awaits_nodes: progress == Progress::Accepted,
            },
        );
        Ticket(self.tickets)
    }

    /// All nodes have answered. The slowest is behind by `busy`.
    pub fn on_answered(&mut self, now: Instant, ticket: Ticket, cost: u64, busy: Duration) {
        self.used -= self.charges.remove(&ticket).map_or(0, |charge| charge.cost);
        if !busy.is_zero() {
            self.used += cost;
            self.charges.insert(
                ticket,
                Charge { cost, until: now + busy.min(BUSY_MAX), awaits_nodes: false },
            );
        }
    }

    /// Queues a publish. Returns it if too many wait, and its sender has used its allowance.
    pub fn wait(&mut self, sender: S, allowance: usize, publish: T) -> Result<(), T> {
        if self.waiting >= WAITING_MAX
            && self.queues.get(&sender).map_or(0, VecDeque::len) >= allowance
        {
            return Err(publish);
        }
        if !self.queues.contains_key(&sender) {
            self.turns.push_back(sender);
        }
        self.queues.entry(sender).or_default().push_back(publish);
        self.waiting += 1;
        Ok(())
    }

    /// The next publish for which there is room. Begin it before you call this again.
    pub fn take_next(&mut self, now: Instant) -> Option<T> {
        while let Some(&sender) = self.turns.front() {
            if self.queues.get(&sender).is_none_or(VecDeque::is_empty) {
                self.queues.remove(&sender);
                self.turns.pop_front();
            } else if self.has_room(now) {
                self.turns.rotate_left(1);
                self.waiting -= 1;
                return self.queues.get_mut(&sender)?.pop_front();
            } else {
                break;
            }
        }
        None
    }

    /// Removes the publishes that cannot wait any longer.
    pub fn take_late(
        &mut self,
        senders: impl RangeBounds<S>,
        is_late: impl Fn(&T) -> bool,
    ) -> Vec<T> {
        let mut late = Vec::new();
        for (_, queue) in
            self.queues.range_mut(senders).filter(|(_, queue)| queue.iter().any(&is_late))
        {
            let (taken, kept) = queue.drain(..).partition(&is_late);
            *queue = kept;
            late.extend::<VecDeque<T>>(taken);
        }
        self.waiting -= late.len();
        late
    }

    pub fn has_queues(&self) -> bool {
        !self.queues.is_empty()
    }

    /// Whether it holds nothing any more.
    pub fn is_idle(&mut self, now: Instant) -> bool {
        self.expire(now);
        self.charges.is_empty() && self.queues.is_empty()
    }

    pub fn has_room(&mut self, now: Instant) -> bool {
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
        let (mut window, now) = (PublishWindow::<char, u32>::default(), Instant::now());
        let (large, busy) = (cost(1_000_000, 1000, false), Duration::from_secs(2));
        let ticket = window.charge(now, WINDOW, Progress::Accepted);
        assert!(!window.admits(now, 'a', large));
        assert!(window.admits(now, 'a', cost(3, 1000, false)));
        assert!(!window.admits(now, 'a', cost(3, 1000, true)));
        assert!(!window.admits(now + UNANSWERED_MAX * 9, 'a', large), "slow is not dead");
        window.on_silent_node();
        assert!(window.admits(now + UNANSWERED_MAX, 'a', large));
        let now = now + UNANSWERED_MAX;
        window.on_answered(now, ticket, WINDOW, busy);
        assert!(!window.admits(now + busy / 2, 'a', large));
        assert!(window.is_idle(now + busy));
    }

    #[test]
    fn one_broadcast_to_a_large_node_leaves_room_for_others() {
        let (mut window, now) = (PublishWindow::<char, u32>::default(), Instant::now());
        window.charge(now, cost(1_000_000, 100_000, false).unwrap(), Progress::Accepted);
        assert!(window.admits(now, 'b', cost(1000, 100, false)));
    }

    #[test]
    fn a_sender_has_its_allowance_however_many_others_wait() {
        let mut window = PublishWindow::default();
        while window.wait('a', 0, 0).is_ok() {}
        assert_eq!([1, 2, 3].map(|one| window.wait('b', 2, one)), [Ok(()), Ok(()), Err(3)]);
    }

    #[test]
    fn senders_take_turns_and_keep_their_order() {
        let (mut window, now) = (PublishWindow::default(), Instant::now());
        let ticket = window.charge(now, WINDOW, Progress::Accepted);
        for (sender, publish) in [('a', 1), ('a', 2), ('a', 3), ('a', 4), ('b', 5)] {
            window.wait(sender, 0, publish).unwrap();
        }
        assert_eq!((window.take_next(now), window.take_late(.., |one| *one == 2)), (None, vec![2]));
        window.on_answered(now, ticket, WINDOW, Duration::ZERO);
        assert_eq!([(); 4].map(|()| window.take_next(now)), [1, 5, 3, 4].map(Some));
        assert!(!window.admits(now, 'a', None), "the last one may not have begun");
        assert_eq!(window.take_next(now), None);
        assert!(window.is_idle(now));
    }
}
