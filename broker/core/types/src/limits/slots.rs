//! Limits the connections of a listener, and decides which of them to close for a new one.
//!
//! Every connection takes a slot. If none is free, a new connection replaces an idle one, or
//! waits. The last quarter of the slots is for connections that close after one call, so the
//! waiting ones get their turn.
//!
//! A *stranger* is a connection without an authenticated call. A burst of calls looks like a flood
//! of strangers at first, because an event loop opens all its sockets before it writes. So
//! strangers are replaced only when the listener makes no progress, or many have ended as
//! strangers. Then the network with the most loses its oldest.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use crate::network::Network;

/// A flood is over once no stranger has failed for this long.
const FLOOD_END: Duration = Duration::from_secs(10);
/// A connection that has been idle for this long makes way before the listener is full.
const STALE: Duration = Duration::from_secs(30);

/// Identifies a connection. IDs increase with each connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SlotId(u64);

/// The slots of one listener. `H` is a handle by which a connection can be closed.
#[derive(Debug)]
pub struct Slots<H> {
    max: usize,
    /// How long new connections wait without any progress.
    patience: Duration,
    /// When a connection last got a slot or authenticated.
    progressed_at: Instant,
    last: u64,
    handles: BTreeMap<SlotId, H>,
    strangers: Strangers,
    idle_since: BTreeMap<SlotId, Instant>,
    /// The same connections, the one that has been idle the longest first.
    idle: BTreeSet<(Instant, SlotId)>,
    /// The strangers that have failed at a crowded listener, less those that have authenticated.
    failed: usize,
    failed_at: Instant,
}

#[derive(Debug, Default)]
struct Strangers {
    all: BTreeMap<SlotId, Network>,
    networks: BTreeMap<Network, BTreeSet<SlotId>>,
    /// The same networks by rank. The last one is the next to lose a connection.
    order: BTreeSet<(Rank, Network)>,
}

/// Orders networks by number of connections, then by the age of the oldest.
type Rank = (usize, Reverse<Option<SlotId>>);

/// The fate of a new connection.
#[derive(Debug, PartialEq, Eq)]
pub enum Entry<H> {
    /// `displaced` had the slot before, and must be closed now.
    Opened { id: SlotId, displaced: Option<H> },
    /// Ask again at this time, or when a connection has changed.
    Wait(Instant),
    /// Busy callers hold all slots.
    Refused,
}

/// Whether a connection may stay open after its first call.
#[derive(Debug, PartialEq, Eq)]
pub enum Tenure<H> {
    Stays { displaced: Option<H> },
    OneCall,
}

impl<H> Slots<H> {
    pub fn new(now: Instant, max: usize, patience: Duration) -> Slots<H> {
        Slots {
            max,
            patience,
            progressed_at: now,
            last: 0,
            handles: BTreeMap::new(),
            strangers: Strangers::default(),
            idle_since: BTreeMap::new(),
            idle: BTreeSet::new(),
            failed: 0,
            failed_at: now,
        }
    }

    pub fn open(&mut self, now: Instant, address: IpAddr, handle: H) -> Entry<H> {
        let mut displaced = None;
        if self.handles.len() >= self.max {
            let stuck_at = self.progressed_at + self.patience;
            match self.dispensable(now, now >= stuck_at) {
                Some(id) => displaced = self.remove(now, id),
                None if now < stuck_at => return Entry::Wait(stuck_at),
                None => return Entry::Refused,
            }
        }
        self.progressed_at = now;
        self.last += 1;
        let id = SlotId(self.last);
        self.handles.insert(id, handle);
        self.strangers.insert(id, Network::of_site(address));
        debug_assert!(self.handles.len() <= self.max);
        Entry::Opened { id, displaced }
    }

    /// A connection that was displaced does not get its slot back.
    pub fn on_authenticated(&mut self, now: Instant, id: SlotId) -> Tenure<H> {
        if !self.strangers.remove(id) {
            return Tenure::OneCall;
        }
        self.progressed_at = now;
        self.failed = self.failed.saturating_sub(1);
        if self.handles.len() - self.strangers.all.len() <= self.uncrowded_max() {
            return Tenure::Stays { displaced: None };
        }
        match self.idle.first() {
            Some(&(since, stale)) if now >= since + STALE => {
                Tenure::Stays { displaced: self.remove(now, stale) }
            }
            Some(_) | None => Tenure::OneCall,
        }
    }

    /// An authenticated connection has had no call for some seconds.
    pub fn on_idle(&mut self, now: Instant, id: SlotId) {
        if self.handles.contains_key(&id) {
            self.idle.insert((*self.idle_since.entry(id).or_insert(now), id));
        }
    }

    pub fn on_used(&mut self, id: SlotId) {
        if let Some(since) = self.idle_since.remove(&id) {
            self.idle.remove(&(since, id));
        }
    }

    /// Frees a slot.
    pub fn remove(&mut self, now: Instant, id: SlotId) -> Option<H> {
        if self.strangers.remove(id) && self.handles.len() > self.uncrowded_max() {
            self.on_failed(now, 1);
        }
        self.on_used(id);
        self.handles.remove(&id)
    }

    fn uncrowded_max(&self) -> usize {
        self.max - self.max / 4
    }

    /// The connection that makes way for a new one.
    fn dispensable(&mut self, now: Instant, is_stuck: bool) -> Option<SlotId> {
        let strangers = self.strangers.all.len();
        // Otherwise a flood would close all idle connections of backends.
        if let Some((_, idle)) = self.idle.first().filter(|_| strangers <= self.max / 8) {
            return Some(*idle);
        }
        let stranger = self.strangers.most_dispensable()?;
        if is_stuck {
            self.on_failed(now, strangers);
        }
        (is_stuck || self.recently_failed(now) > self.max / 8).then_some(stranger)
    }

    fn on_failed(&mut self, now: Instant, strangers: usize) {
        self.failed = (self.recently_failed(now) + strangers).min(self.max);
        self.failed_at = now;
    }

    fn recently_failed(&self, now: Instant) -> usize {
        if now < self.failed_at + FLOOD_END { self.failed } else { 0 }
    }
}

impl Strangers {
    fn insert(&mut self, id: SlotId, network: Network) {
        self.all.insert(id, network);
        self.change(network, |ids| ids.insert(id));
    }

    /// False if it was no stranger.
    fn remove(&mut self, id: SlotId) -> bool {
        let Some(network) = self.all.remove(&id) else { return false };
        self.change(network, |ids| ids.remove(&id));
        true
    }

    fn most_dispensable(&self) -> Option<SlotId> {
        let (_, network) = self.order.last()?;
        self.networks.get(network)?.first().copied()
    }

    /// Adds or removes a connection of a network, and updates its place in the order.
    fn change(&mut self, network: Network, change: impl FnOnce(&mut BTreeSet<SlotId>) -> bool) {
        let mut ids = self.networks.remove(&network).unwrap_or_default();
        self.order.remove(&(rank(&ids), network));
        change(&mut ids);
        if !ids.is_empty() {
            self.order.insert((rank(&ids), network));
            self.networks.insert(network, ids);
        }
    }
}

fn rank(ids: &BTreeSet<SlotId>) -> Rank {
    (ids.len(), Reverse(ids.first().copied()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATIENCE: Duration = Duration::from_secs(5);
    const BACKEND: u8 = 1;
    const STRANGER: u8 = 2;

    /// The handle of a connection is the number of its ID.
    struct Listener {
        slots: Slots<u64>,
        now: Instant,
    }

    impl Listener {
        fn filled_by(hosts: &[u8]) -> Listener {
            let now = Instant::now();
            let mut listener = Listener { slots: Slots::new(now, hosts.len(), PATIENCE), now };
            hosts.iter().for_each(|host| assert_eq!(listener.displaced_by(*host), None));
            listener
        }

        fn open(&mut self, host: u8) -> Entry<u64> {
            self.slots.open(self.now, [192, 0, 2, host].into(), self.slots.last + 1)
        }

        fn displaced_by(&mut self, host: u8) -> Option<u64> {
            let Entry::Opened { displaced, .. } = self.open(host) else { panic!("no slot") };
            displaced
        }

        fn authenticate(&mut self, id: u64) -> Tenure<u64> {
            self.slots.on_authenticated(self.now, SlotId(id))
        }

        fn close(&mut self, id: u64) {
            self.slots.remove(self.now, SlotId(id));
        }
    }

    #[test]
    fn a_slow_burst_waits_and_passes_through_the_last_slots() {
        let mut listener = Listener::filled_by(&[BACKEND; 8]);
        for id in 1..100 {
            listener.now += PATIENCE / 2;
            assert!(matches!(listener.open(BACKEND), Entry::Wait(_)));
            assert_eq!(listener.authenticate(id) == Tenure::OneCall, id > 6);
            if id > 6 {
                listener.close(id);
                assert_eq!(listener.displaced_by(BACKEND), None);
            }
        }
    }

    #[test]
    fn a_flood_delays_callers_once_and_then_loses_its_own_connections() {
        let mut listener = Listener::filled_by(&[BACKEND, STRANGER, STRANGER, STRANGER]);
        assert_eq!(listener.open(STRANGER), Entry::Wait(listener.now + PATIENCE));
        listener.now += PATIENCE;
        (2..50).for_each(|oldest| assert_eq!(listener.displaced_by(STRANGER), Some(oldest)));
        assert_eq!(listener.authenticate(1), Tenure::Stays { displaced: None });
        assert_eq!(listener.authenticate(2), Tenure::OneCall);
        listener.slots.on_idle(listener.now, SlotId(1));
        assert_eq!(listener.displaced_by(BACKEND), Some(50));
    }

    #[test]
    fn strangers_that_come_and_go_are_a_flood_until_they_stop() {
        let mut listener = Listener::filled_by(&[STRANGER; 16]);
        for id in 1..=3 {
            listener.close(id);
            assert_eq!(listener.displaced_by(STRANGER), None);
        }
        assert_eq!(listener.displaced_by(BACKEND), Some(4));
        listener.now += FLOOD_END;
        listener.authenticate(5);
        assert!(matches!(listener.open(BACKEND), Entry::Wait(_)));
    }

    #[test]
    fn between_equal_networks_the_oldest_connection_is_displaced() {
        let mut listener = Listener::filled_by(&[5, 9, 1]);
        listener.now += PATIENCE;
        assert_eq!([7, 3].map(|host| listener.displaced_by(host)), [Some(1), Some(2)]);
    }

    #[test]
    fn callers_lose_their_slots_only_while_they_are_idle() {
        let mut listener = Listener::filled_by(&[BACKEND; 4]);
        for id in 1..=4 {
            listener.authenticate(id);
        }
        listener.now += PATIENCE;
        assert_eq!(listener.open(BACKEND), Entry::Refused);
        for id in [1, 4, 2, 3] {
            listener.slots.on_idle(listener.now, SlotId(id));
            listener.now += STALE;
        }
        listener.slots.on_used(SlotId(1));
        assert_eq!(listener.displaced_by(BACKEND), Some(4));
        assert_eq!(listener.authenticate(5), Tenure::Stays { displaced: Some(2) });
        assert_eq!(listener.displaced_by(STRANGER), None);
        (1..=6).for_each(|id| listener.close(id));
        let Slots { handles, strangers, idle_since, idle, .. } = listener.slots;
        assert_eq!(handles.len() + idle_since.len() + idle.len(), 0);
        assert_eq!(strangers.all.len() + strangers.networks.len() + strangers.order.len(), 0);
    }
}
