//! The invariants: checked at each step, at the end of each drain, and once all faults are over.

use std::collections::BTreeSet;

use posthorn_core::cluster::drain::Left;
use posthorn_core::cluster::placement::{self, Located};
use posthorn_core::connection::Verdict;
use posthorn_core::ids::{ConnectionId, DiskId, NodeId, NodeRun};

use crate::coverage::Happened;
use crate::process::topic_of;
use crate::world::{Called, World};

impl World {
    pub(crate) fn assert_promises(&self) {
        self.raft.assert_one_voter_a_node();
        for (index, machine) in self.machines.iter().enumerate() {
            let Some(process) = &machine.process else { continue };
            let Some(run) = process.may_act(self.boot(index)) else { continue };
            assert!(self.truth.is_current(run), "{run} acts although it was evicted");
            for (id, client) in &process.connections {
                if client.upgraded {
                    let located = placement::locate(&self.truth, *id);
                    assert_eq!(located, Located::At(run), "{id} is open but not in the directory");
                    let is_found = self.truth.runs_with(topic_of(*id)).any(|(one, _)| one == run);
                    assert!(is_found, "a message for the topic of {id} would not reach it");
                }
            }
        }
    }

    /// Another node calls `$disconnect`. A node that still has the socket is paused.
    pub(crate) fn assert_not_served(&self, id: ConnectionId) {
        for (index, machine) in self.machines.iter().enumerate() {
            let Some(process) = &machine.process else { continue };
            let serves = process.connections.contains_key(&id)
                && process.may_act(self.boot(index)).is_some();
            assert!(!serves, "{id}: another node called $disconnect for an open connection");
        }
    }

    pub(crate) fn assert_given_up(&self, run: NodeRun) {
        let is_given_up = self.truth.is_over(run) || self.rejected.contains(&run);
        assert!(is_given_up, "{run} closed its connections although it could have continued");
    }

    /// After a complete drain, each backend has received its `$disconnect` calls, and the directory has no entries of
    /// the run.
    pub(crate) fn assert_drained(&mut self, run: Option<NodeRun>, left: Left) {
        if run.is_none() || left != (Left { connections: 0, unsettled: 0 }) {
            return self.coverage.count(Happened::DrainedInPart);
        }
        self.coverage.count(Happened::Drained);
        for (id, called) in self.backend.iter().filter(|(_, called)| called.by == run) {
            assert!(
                !called.is_owed() || called.disconnects > 0,
                "{id}: drained without $disconnect"
            );
            let held = self.truth.entry(*id);
            assert!(held.is_none(), "{id}: drained, but still in the directory: {held:?}");
        }
    }

    /// Once all faults are over, the directory contains exactly the open connections, every `$disconnect` was called,
    /// and the members and voters are the wanted ones.
    pub(crate) fn assert_settled(&self) {
        for process in self.machines.iter().filter_map(|machine| machine.process.as_ref()) {
            assert!(!process.is_draining(), "the drain of {} does not end", process.node);
            let node = process.node;
            assert!(process.replica == self.truth, "the replica of {node} differs from the log");
        }
        let open = |(id, called): (&ConnectionId, &Called)| called.open.then_some(*id);
        let opened: BTreeSet<_> = self.backend.iter().filter_map(open).collect();
        let held: BTreeSet<_> = self.truth.entries().map(|(id, _)| id).collect();
        assert_eq!(held, opened, "the directory does not match the open sockets");
        for (run, known) in self.truth.current_runs() {
            let own = self.truth.entries().filter(|(_, entry)| entry.owner == run);
            let topics: BTreeSet<_> = own.map(|(id, _)| topic_of(id)).collect();
            let known: BTreeSet<_> = known.topics().collect();
            assert_eq!(known, topics, "{run} has other topics than the directory says");
        }
        for (id, called) in &self.backend {
            assert!(
                !called.is_owed() || called.open || called.disconnects > 0,
                "{id}: no $disconnect"
            );
            assert!(
                !called.open || called.disconnects == 0,
                "{id}: $disconnect was called for an open connection"
            );
        }
        self.assert_group();
    }

    fn assert_group(&self) {
        let wanted = self.machines.iter().enumerate().filter(|(_, machine)| machine.is_wanted);
        let wanted: Vec<(NodeId, Option<DiskId>)> = wanted
            .map(|(index, machine)| (NodeId(index as u32), machine.disk.map(|disk| disk.id)))
            .collect();
        let members: BTreeSet<_> =
            self.raft.members.iter().map(|(disk, node)| (*node, Some(*disk))).collect();
        assert_eq!(
            members,
            wanted.iter().copied().collect(),
            "the members are not the wanted nodes"
        );
        let seats = wanted.len().min(self.voters_max);
        let seats = if seats.is_multiple_of(2) { seats - 1 } else { seats };
        let lowest = wanted.iter().take(seats).filter_map(|(_, disk)| *disk).collect();
        assert_eq!(
            self.raft.voters,
            [lowest],
            "the voters are not the members with the lowest node IDs: {:?}",
            self.raft
        );
    }
}

impl Called {
    fn is_owed(&self) -> bool {
        matches!(self.verdict, Some(Verdict::Accepted | Verdict::Unknown { .. }))
    }
}
