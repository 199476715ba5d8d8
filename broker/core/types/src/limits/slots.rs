//! Limits the connections of a listener, and decides which of them to close for a new one.
//!
//! Every connection takes a slot. If none is free, a new connection replaces an unauthenticated one: the oldest of the
//! network with the most unauthenticated connections. So an unauthenticated client that opens many connections loses
//! its own, and does not affect callers that authenticate at once.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::network::Network;

/// Identifies a connection. IDs increase with each connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SlotId(u64);

/// The slots of one listener. `H` is a handle by which a connection can be closed.
#[derive(Debug)]
pub struct Slots<H> {
    max: usize,
    last: u64,
    /// Connections of authenticated callers.
    authenticated: BTreeSet<SlotId>,
    /// Unauthenticated connections, with their networks.
    strangers: BTreeMap<SlotId, (Network, H)>,
    /// The unauthenticated connections of each network.
    networks: BTreeMap<Network, BTreeSet<SlotId>>,
    /// The same networks by rank. The last one is the next to lose a connection.
    order: BTreeSet<(Rank, Network)>,
}

/// Orders networks by number of connections, then by the age of the oldest.
type Rank = (usize, Reverse<Option<SlotId>>);

/// A connection that has a slot.
#[derive(Debug, PartialEq, Eq)]
pub struct Opened<H> {
    pub id: SlotId,
    /// The connection that had the slot before and must be closed now.
    pub displaced: Option<H>,
}

impl<H> Slots<H> {
    pub fn new(max: usize) -> Slots<H> {
        Slots {
            max,
            last: 0,
            authenticated: BTreeSet::new(),
            strangers: BTreeMap::new(),
            networks: BTreeMap::new(),
            order: BTreeSet::new(),
        }
    }

    /// Returns None if authenticated callers hold all slots.
    pub fn open(&mut self, address: IpAddr, handle: H) -> Option<Opened<H>> {
        let mut displaced = None;
        if self.authenticated.len() + self.strangers.len() >= self.max {
            displaced = Some(self.displace()?);
        }
        self.last += 1;
        let (id, network) = (SlotId(self.last), Network::of_site(address));
        self.strangers.insert(id, (network, handle));
        self.change(network, |ids| ids.insert(id));
        Some(Opened { id, displaced })
    }

    /// The connection keeps its slot until it closes. One that was displaced does not get it back.
    pub fn on_authenticated(&mut self, id: SlotId) {
        if self.remove_stranger(id).is_some() {
            self.authenticated.insert(id);
        }
    }

    pub fn on_closed(&mut self, id: SlotId) {
        if !self.authenticated.remove(&id) {
            self.remove_stranger(id);
        }
    }

    fn displace(&mut self) -> Option<H> {
        let (_, network) = self.order.last()?;
        let oldest = *self.networks.get(network)?.first()?;
        self.remove_stranger(oldest)
    }

    fn remove_stranger(&mut self, id: SlotId) -> Option<H> {
        let (network, handle) = self.strangers.remove(&id)?;
        self.change(network, |ids| ids.remove(&id));
        Some(handle)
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

    const HONEST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));
    const STRANGER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 2));

    #[test]
    fn unauthenticated_callers_displace_only_their_own_connections() {
        let mut slots = Slots::new(4);
        let honest = slots.open(HONEST, "honest").expect("a slot").id;
        let displaced: Vec<_> = ["a", "b", "c", "d", "e"]
            .into_iter()
            .map(|name| slots.open(STRANGER, name).expect("a slot").displaced)
            .collect();
        assert_eq!(displaced, [None, None, None, Some("a"), Some("b")]);
        slots.on_authenticated(honest);
        let other = slots.open(HONEST, "other").expect("a slot");
        assert_eq!(other.displaced, Some("c"));
        slots.on_closed(other.id);
        assert_eq!(slots.open(HONEST, "free").expect("a slot").displaced, None);
    }

    #[test]
    fn between_equal_networks_the_oldest_connection_is_displaced() {
        let mut slots = Slots::new(3);
        let displaced: Vec<_> = [5, 9, 1, 7, 3]
            .into_iter()
            .map(|host| slots.open([192, 0, 2, host].into(), host).expect("a slot").displaced)
            .collect();
        assert_eq!(displaced, [None, None, None, Some(5), Some(9)]);
    }

    #[test]
    fn authenticated_callers_keep_their_slots_until_they_close() {
        let mut slots = Slots::new(2);
        let ids = ["a", "b"].map(|name| slots.open(HONEST, name).expect("a slot").id);
        ids.into_iter().for_each(|id| slots.on_authenticated(id));
        assert_eq!(slots.open(STRANGER, "c"), None);
        slots.on_closed(ids[0]);
        let next = slots.open(STRANGER, "d").expect("a slot");
        assert_eq!(next.displaced, None);
        assert_eq!(slots.open(HONEST, "e").expect("a slot").displaced, Some("d"));
        // This connection was displaced before it authenticated.
        slots.on_authenticated(next.id);
        slots.on_closed(next.id);
        assert_eq!(slots.open(HONEST, "f").expect("a slot").displaced, Some("e"));
    }

    #[test]
    fn closed_connections_leave_no_state() {
        let mut slots = Slots::new(10);
        let open = |slots: &mut Slots<()>| slots.open(HONEST, ()).expect("a slot").id;
        let ids = [open(&mut slots), open(&mut slots), open(&mut slots)];
        slots.on_authenticated(ids[1]);
        ids.into_iter().for_each(|id| slots.on_closed(id));
        assert!(slots.strangers.is_empty() && slots.authenticated.is_empty());
        assert!(slots.networks.is_empty() && slots.order.is_empty());
    }
}
