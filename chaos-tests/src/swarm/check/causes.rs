//! The harm that the manual allows a fault to do.
//!
//! A fault counts from its beginning until the next recovery after its end. So two faults without a
//! recovery in between count as two at once.

use std::collections::BTreeSet;

use super::reach::Reach;
use crate::swarm::history::{Effect, Event, NEVER, Record, SECOND, Time};
use crate::swarm::plan::Plan;

/// No node is evicted, and no cell is absent, after a shorter silence. The limit is five seconds,
/// but it counts from the last sign of life until the next.
const LONG_SILENCE: Time = 3 * SECOND;
/// Nodes give up the copies at a peer that has been silent for half a second.
const SUSPECTED_AFTER: Time = SECOND * 2 / 5;
/// The time in which nodes replace the copies that a stall of the machine has cost.
pub(super) const AFTER_STALL: Time = 8 * SECOND;

pub(super) struct Causes<'a> {
    plan: &'a Plan,
    faults: Vec<Fault>,
    recoveries: Vec<Time>,
}

pub(super) struct Fault {
    pub(super) name: Time,
    /// `None` for a stall of the whole machine.
    pub(super) effect: Option<Effect>,
    pub(super) began: Time,
    ended: Time,
    recovered: Time,
    /// Whether its node is known to have been no leader.
    spares_leader: bool,
}

impl<'a> Causes<'a> {
    pub(super) fn of(plan: &'a Plan, records: &[Record]) -> Causes<'a> {
        let mut faults = Vec::<Fault>::new();
        let mut recoveries = Vec::new();
        let mut followers = BTreeSet::new();
        for &Record { at, ref event } in records {
            let new = Fault {
                name: at,
                effect: None,
                began: at,
                ended: NEVER,
                recovered: NEVER,
                spares_leader: false,
            };
            match *event {
                Event::Fault { effect, .. } => {
                    let mut fault = Fault { effect: Some(effect), ..new };
                    fault.spares_leader =
                        fault.node().is_some_and(|node| followers.contains(&node));
                    faults.push(fault);
                }
                Event::Followers(ref nodes) => followers.clone_from(nodes),
                Event::Stalled(began) => {
                    faults.push(Fault { began, ended: at, recovered: at + AFTER_STALL, ..new });
                }
                Event::FaultEnded(name) => {
                    faults.iter_mut().filter(|one| one.name == name).for_each(|one| one.ended = at);
                }
                Event::Recovered => {
                    recoveries.push(at);
                    let open = faults.iter_mut().filter(|one| one.recovered == NEVER);
                    open.filter(|one| one.ended < at).for_each(|one| one.recovered = at);
                }
                _ => (),
            }
        }
        Causes { plan, faults, recoveries }
    }

    pub(super) fn recovery_after(&self, time: Time) -> Time {
        self.recoveries.iter().copied().find(|at| *at > time).unwrap_or(NEVER)
    }

    pub(super) fn around(&self, from: Time, until: Time) -> impl Iterator<Item = &Fault> {
        self.faults.iter().filter(move |fault| fault.began <= until && from <= fault.recovered)
    }

    /// The time by which all nodes have run for `span` after `time`, without a silence or a stall.
    pub(super) fn after_running(&self, time: Time, span: Time) -> Time {
        let mut until = time.saturating_add(span);
        for fault in &self.faults {
            if matches!(fault.effect, None | Some(Effect::Silence(_)))
                && fault.began <= until
                && time <= fault.ended
            {
                until = until.max(fault.ended + span);
            }
        }
        until
    }

    /// Whether a fault may have had this effect.
    pub(super) fn has(&self, effect: Effect, from: Time, until: Time) -> bool {
        self.is_announced(effect, from, until) || self.is_announced(Effect::Unknown, from, until)
    }

    /// Whether the harness has announced a fault with exactly this effect.
    pub(super) fn is_announced(&self, effect: Effect, from: Time, until: Time) -> bool {
        self.around(from, until).any(|fault| fault.effect == Some(effect))
    }

    /// Whether a fault has touched the nodes that something needs, their links or their quorum.
    pub(super) fn may_disturb(&self, reach: &Reach, from: Time, until: Time) -> bool {
        let cells = BTreeSet::from_iter(reach.nodes.iter().map(|node| self.plan.cells[*node]));
        let is_near = |node: usize| cells.contains(&self.plan.cells[node]);
        self.around(from, until).any(|fault| match fault.effect {
            None | Some(Effect::Slowness | Effect::Unknown) => true,
            Some(Effect::Unreachable(node) | Effect::Unplugged(node)) => {
                reach.nodes.contains(&node)
            }
            Some(Effect::Harmless | Effect::BackendFails | Effect::BackendDown) => false,
            Some(Effect::CellsApart | Effect::CellLinksReset) => cells.len() > 1,
            Some(Effect::SlowCell(node)) => is_near(node),
            Some(Effect::Detour(node)) => {
                let lacks_third = self.around(from, until).any(|other| other.node().is_some());
                is_near(node) && (!reach.is_post || lacks_third)
            }
            Some(Effect::Restart(node) | Effect::Silence(node) | Effect::Crash(node)) => {
                reach.nodes.contains(&node)
                    || is_near(node) && (!fault.spares_leader || self.is_double(fault))
            }
        })
    }

    /// Whether a node has restarted in this time, and nothing else has disturbed the nodes. Each
    /// cell must also have kept its quorum and its copies.
    pub(super) fn are_only_planned(&self, from: Time, until: Time) -> bool {
        let is_restart = |fault: &Fault| matches!(fault.effect, Some(Effect::Restart(_)));
        let is_planned = |fault: &Fault| {
            fault.effect == Some(Effect::Harmless) || is_restart(fault) && !self.is_double(fault)
        };
        self.around(from, until).any(is_restart) && self.around(from, until).all(is_planned)
    }

    /// The first fault that may end a node's run without a handover.
    pub(super) fn failure_of(&self, node: usize, from: Time, until: Time) -> Option<&Fault> {
        self.around(from, until).find(|fault| self.may_end_run(fault, node))
    }

    /// Whether a node may have dropped a connection, with its socket and its queues. A lone restart
    /// is no reason, even of a cell's only node. Nor is a crash before the connection began.
    pub(super) fn may_cut(&self, node: usize, dialed: Time, from: Time, until: Time) -> bool {
        let cuts = [Effect::Unreachable(node), Effect::Unplugged(node)];
        if cuts.into_iter().any(|effect| self.has(effect, from, until)) {
            return true;
        }
        let has_peers = self.plan.nodes_of(self.plan.cells[node]).len() > 1;
        let mut faults = self.around(from, until).filter(|fault| self.may_end_run(fault, node));
        faults.any(|fault| match fault.effect {
            Some(Effect::Restart(_)) => has_peers && dialed < fault.ended,
            Some(Effect::Crash(_)) => dialed < fault.ended,
            _ => true,
        })
    }

    /// Whether a cell may lose both copies of a connection or a history.
    pub(super) fn may_lose_copies(&self, cell: usize, from: Time, until: Time) -> bool {
        self.around(from, until).any(|fault| match fault.node() {
            Some(node) => self.plan.cells[node] == cell && self.is_double(fault),
            None => fault.effect.is_none() && fault.is_long(),
        })
    }

    /// Whether a cell may count another as absent. One failed node of three is no reason.
    pub(super) fn may_lack_cell(&self, from: Time, until: Time) -> bool {
        let is_cut = |fault: &Fault| fault.effect == Some(Effect::CellsApart) && fault.is_long();
        self.around(from, until).any(is_cut)
            || (0..self.plan.cell_count()).any(|cell| self.may_lose_copies(cell, from, until))
    }

    fn may_end_run(&self, fault: &Fault, node: usize) -> bool {
        match fault.effect {
            Some(Effect::Crash(own)) => own == node,
            Some(Effect::Silence(own)) => own == node && (fault.is_long() || self.is_double(fault)),
            Some(Effect::Restart(own)) => own == node && self.is_double(fault),
            Some(Effect::Unknown) => true,
            Some(_) => false,
            None => fault.is_long(),
        }
    }

    /// Whether a node's fault is more than its cell must survive: the node is alone, or a second
    /// fault may have cost its copies.
    fn is_double(&self, fault: &Fault) -> bool {
        let Some(node) = fault.node() else { return false };
        let peers = self.plan.nodes_of(self.plan.cells[node]);
        let is_second = |other: &Fault| match other.node() {
            Some(node) => other.name != fault.name && peers.contains(&node),
            // A shutdown waits for slow peers.
            None if fault.effect == Some(Effect::Restart(node)) => false,
            None => other.effect.is_none() && other.ended - other.began >= SUSPECTED_AFTER,
        };
        peers.len() == 1 || self.around(fault.began, fault.recovered).any(is_second)
    }
}

impl Fault {
    pub(super) fn node(&self) -> Option<usize> {
        match self.effect? {
            Effect::Restart(node) | Effect::Silence(node) | Effect::Crash(node) => Some(node),
            _ => None,
        }
    }

    fn is_long(&self) -> bool {
        self.ended - self.began >= LONG_SILENCE
    }
}
