//! Breaks the link between one pair of machines for long, in one direction or both. Their datagrams
//! must then travel through a third machine.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use posthorn_cluster::paths::Paths;
use posthorn_delivery::REVIEW_INTERVAL;
use posthorn_types::ids::NodeId;

use crate::coverage::Happened;
use crate::world::World;

/// A sending machine and a receiving one.
type Direction = (usize, usize);

/// The broken link, and the paths that each machine knows around it.
#[derive(Default)]
pub(crate) struct BrokenLinks {
    broken: BTreeSet<Direction>,
    /// The broken directions whose last datagram found no other way.
    pub(crate) down: BTreeSet<Direction>,
    /// The machines that run and are not cut off, with the life of their process.
    sockets: BTreeMap<usize, (u64, Paths<usize>)>,
}

impl World {
    /// Breaks or repairs a link at random, and finds out whether datagrams get around it.
    pub(crate) fn turn_links(&mut self) {
        if self.now.subsec_millis() == 0 {
            for process in self.processes().filter(|process| process.delivery.budget().is_full()) {
                self.trace(format_args!("node {} has no room for copies", process.node));
            }
        }

        let links = &mut self.fabric.links;
        if self.is_calm && !self.is_gentle {
            // There may be no third node.
            links.broken.clear();
        } else if !self.is_calm
            && self.chance.one_in(if links.broken.is_empty() { 1500 } else { 900 })
        {
            let [first, second] =
                [(); 2].map(|()| self.chance.below(self.machines.len() as u64) as usize);
            let directions = self.chance.below(3) as usize;
            links.broken.clear();
            if first != second {
                links
                    .broken
                    .extend([(first, second), (second, first)].into_iter().take(directions));
            }
        }
        links.down.clear();
        let Some(&(first, second)) = links.broken.first() else {
            links.sockets.clear();
            return;
        };

        let now = self.start + self.now;
        let lives = self.machines.iter().map(|machine| match &machine.process {
            Some(process) if machine.cut_at.is_none() => Some(process.life),
            _ => None,
        });
        let has_changed = links.follow(lives);
        if has_changed || self.now.subsec_millis() == 0 {
            // All pairs exchange datagrams, so that each machine knows the others.
            let machines: Vec<_> = links.sockets.keys().copied().collect();
            for (count, from) in machines.iter().enumerate() {
                for to in &machines[..count] {
                    links.round_trip(now, (*from, *to));
                }
            }
        }

        // Only one end needs something from the other.
        let (from, to) =
            if self.now.as_secs() % 16 < 8 { (first, second) } else { (second, first) };
        if links.round_trip(now, (from, to)) {
            let is_both = links.broken.len() == 2;
            self.coverage.count(if is_both { Happened::Carried } else { Happened::CarriedOneWay });
        } else {
            links.down.clone_from(&links.broken);
        }
    }

    /// Checks that a broken link costs neither a post nor a second copy. Call this once all other
    /// faults are over.
    pub(crate) fn assert_linked(&mut self) {
        assert_eq!(self.fabric.links.down, BTreeSet::new(), "no way around a broken link");
        if !self.is_gentle {
            return;
        }

        // Another node may have gained its capacity after the last review, so wait for the next.
        let deadline = self.now + 2 * REVIEW_INTERVAL;
        while let Some(node) = self.node_that_should_find_standbys() {
            assert!(self.now < deadline, "connections of node {node} have no standby");
            self.trace(format_args!("waiting for node {node} to find standbys"));
            self.step();
        }
    }

    /// Returns a node whose connections lack a standby, although another node has capacity.
    fn node_that_should_find_standbys(&self) -> Option<NodeId> {
        for process in self.processes() {
            let node = process.node;
            let unprotected = process.state.lock().unprotected;
            let mut others = self.processes().filter(|other| other.node != node);
            let has_capacity = others.any(|other| !other.delivery.budget().is_full());
            // The gauge is as old as the last review, so also look at the connections.
            let lacks_standby = process
                .delivery
                .registry()
                .iter()
                .any(|handle| handle.read(|session| session.lacks_wanted_standby()));
            if unprotected > 0 && lacks_standby && has_capacity {
                return Some(node);
            }
        }
        None
    }
}

impl BrokenLinks {
    /// Gives each new process a socket, and drops the sockets of those that are gone. Returns true
    /// if there is a new one.
    fn follow(&mut self, lives: impl Iterator<Item = Option<u64>>) -> bool {
        let mut has_changed = false;
        for (index, life) in lives.enumerate() {
            let Some(life) = life else {
                self.sockets.remove(&index);
                continue;
            };
            if self.sockets.get(&index).is_none_or(|(known, _)| *known != life) {
                self.sockets.insert(index, (life, Paths::default()));
                has_changed = true;
            }
        }
        has_changed
    }

    /// Sends a datagram and its response. Returns true if both arrive.
    fn round_trip(&mut self, now: Instant, (from, to): Direction) -> bool {
        self.send(now, (from, to)) && self.send(now, (to, from))
    }

    /// Sends a datagram on the direct link, and copies through third machines. Returns true if any
    /// arrives.
    fn send(&mut self, now: Instant, (from, to): Direction) -> bool {
        let Some((_, paths)) = self.sockets.get_mut(&from) else { return false };
        paths.add(now, to);
        let copies = paths.on_sent(now, to);
        let mut has_arrived = self.pass(now, (from, to)).is_some();
        let Some(copies) = copies else { return has_arrived };
        for carrier in copies.carriers {
            if self.pass(now, (from, carrier)).is_some()
                && let Some(paths) = self.pass(now, (carrier, to))
            {
                paths.on_copy(now, from, carrier, copies.asks_for, &[]);
                has_arrived = true;
            }
        }
        has_arrived
    }

    /// Passes a datagram over a direct link. Returns the receiver's paths if it arrives.
    fn pass(&mut self, now: Instant, (from, to): Direction) -> Option<&mut Paths<usize>> {
        if self.broken.contains(&(from, to)) {
            return None;
        }
        let (_, paths) = self.sockets.get_mut(&to)?;
        paths.on_received(now, from, []);
        Some(paths)
    }
}
