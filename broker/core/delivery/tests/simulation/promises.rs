//! The invariants: checked at each step, at the end of each drain, and once all faults are over.

use std::collections::BTreeSet;
use std::sync::Arc;

use posthorn_cluster::directory::placement::{self, Located};
use posthorn_cluster::drain::RemainingWork;
use posthorn_session::Session;
use posthorn_types::connect_outcome::ConnectOutcome;
use posthorn_types::ids::{ConnectionId, DiskId, NodeId, NodeRun};
use posthorn_types::message::permissions::Permission;
use posthorn_types::message::topic::TopicId;

use crate::coverage::Happened;
use crate::host::Handle;
use crate::process::SimulatedProcess;
use crate::world::{BackendCalls, World};

impl World {
    /// Checks the invariants that hold at each step.
    pub(crate) fn assert_promises(&self) {
        self.raft.assert_one_voter_a_node();
        for (index, machine) in self.machines.iter().enumerate() {
            let Some(process) = &machine.process else { continue };
            let Some(run) = process.may_act(self.boot(index)) else { continue };
            assert!(self.truth.is_current(run), "{run} acts although it was evicted");
            for (id, task) in &process.connections {
                // An owner may not have noticed yet that its standby has taken over.
                if task.upgraded
                    && task.handle.owner == run
                    && !task.handle.read(Session::had_standby)
                {
                    let located = placement::locate(&self.truth, *id);
                    assert_eq!(located, Located::At(run), "{id} is open but not in the directory");
                }
            }
        }
        self.living().for_each(|handle| self.assert_outcomes_hold(handle));
    }

    /// The open connections, at the nodes that own them.
    pub(crate) fn living(&self) -> impl Iterator<Item = &Arc<Handle>> {
        let tasks = self.processes().flat_map(|process| process.connections.values());
        tasks.filter(|task| task.upgraded).map(|task| &task.handle).filter(|handle| {
            let owner =
                self.truth.entry(handle.info.connection).and_then(|entry| self.truth.holder(entry));
            owner == Some(handle.owner) && self.truth.is_current(handle.owner) && !handle.is_over()
        })
    }

    /// Checks that all that backends have learned about a connection is true, wherever it is now.
    fn assert_outcomes_hold(&self, handle: &Handle) {
        let id = handle.info.connection;
        let run = handle.owner;
        let Some(client) = self.clients.get(&id) else { return };
        assert_eq!(client.death_cause, None, "{id} lives at {run}");
        handle.read(|Session { profile, .. }| {
            for (group, is_member) in &client.groups {
                assert_eq!(
                    profile.groups().contains(group),
                    *is_member,
                    "{id} at {run} in {group}"
                );
            }
            let allowed =
                client.revoked.iter().find(|group| profile.may(Permission::SendToGroup, group));
            assert_eq!(allowed, None, "{id} has a revoked permission again at {run}");
        });
    }

    /// Checks that no node serves a connection for which another node calls `$disconnect`. A node
    /// that still has the socket must be paused, or have lost the connection before.
    pub(crate) fn assert_not_served(&self, id: ConnectionId) {
        for (index, machine) in self.machines.iter().enumerate() {
            let Some(process) = &machine.process else { continue };
            let task = process.connections.get(&id);
            let run = process.may_act(self.boot(index));
            let serves = task.is_some_and(|task| {
                run == Some(task.handle.owner) && !task.handle.read(Session::had_standby)
            });
            assert!(!serves, "{id}: another node called $disconnect for an open connection");
        }
    }

    /// Checks that a connection for which `$disconnect` is called has no living standby that should
    /// have continued it.
    pub(crate) fn assert_not_lost(&self, id: ConnectionId) {
        let holder = self.truth.entry(id).and_then(|entry| self.truth.holder(entry));
        let is_alive = self.processes().any(|process| holder.is_some() && process.run() == holder);
        let may_end = self.clients.get(&id).is_none_or(|client| client.has_ended);
        assert!(!is_alive || may_end, "{id} has ended, although {holder:?} was its standby");
    }

    /// Describes everything that nodes still hold, and the calls without an outcome.
    pub(crate) fn leftovers(&self) -> Vec<String> {
        let mut leftovers = Vec::new();
        for process in self.processes() {
            let protected = ("protected", process.state.lock().protected as usize);
            let counters = process.delivery.counters().into_iter().chain([protected]);
            let counters = counters.chain(process.delivery.watches().counters());
            let counters = counters.filter(|(_, count)| *count != 0);
            leftovers.extend(
                counters.map(|(name, count)| format!("{count} {name} at {}", process.node)),
            );
        }

        let topics = self.truth.current_runs().filter(|(_, run)| run.topics().next().is_some());
        leftovers.extend(topics.map(|(run, _)| format!("topics of {run}")));
        leftovers.extend(self.truth.entries().map(|(id, _)| format!("the entry of {id}")));
        leftovers
            .extend(self.calls.iter().filter(|call| call.is_open).map(|call| format!("{call:?}")));
        leftovers
    }

    pub(crate) fn processes(&self) -> impl Iterator<Item = &SimulatedProcess> {
        self.machines.iter().filter_map(|machine| machine.process.as_ref())
    }

    /// Checks that a run which closes its connections was evicted, or has had a beat rejected.
    pub(crate) fn assert_given_up(&self, run: NodeRun) {
        let is_given_up = self.truth.is_over(run) || self.rejected.contains(&run);
        assert!(is_given_up, "{run} closed its connections although it could have continued");
    }

    /// Checks that after a complete drain, each backend has received its `$disconnect` calls, and
    /// the directory has no entries of the run.
    pub(crate) fn assert_drained(&mut self, run: Option<NodeRun>, left: RemainingWork) {
        if run.is_none() || left.connections > 0 || left.unsettled > 0 {
            self.coverage.count(Happened::DrainedInPart);
            return;
        }
        self.coverage.count(Happened::Drained);
        for (id, called) in self.backend.iter().filter(|(_, called)| called.by == run) {
            let owner = self.truth.entry(*id).map(|entry| entry.owner);
            assert_ne!(owner, run, "{id}: drained, but still in the directory");
            let is_settled = !called.is_owed() || called.disconnects > 0 || owner.is_some();
            assert!(is_settled, "{id}: drained without $disconnect");
        }
    }

    /// Checks that the directory contains exactly the open connections, that every `$disconnect`
    /// was called, and that the members and voters are the wanted ones. Call this once all faults
    /// are over.
    pub(crate) fn assert_settled(&self) {
        for process in self.processes() {
            let node = process.node;
            let replica = &process.state.lock().replica;
            assert!(!process.is_draining(), "the drain of {node} does not end");
            assert!(*replica == self.truth, "the replica of {node} differs from the log");
        }

        let open: BTreeSet<_> = self.living().map(|handle| handle.info.connection).collect();
        let held: BTreeSet<_> = self.truth.entries().map(|(id, _)| id).collect();
        assert_eq!(held, open, "the directory does not match the open connections");

        for handle in self.living() {
            let id = handle.info.connection;
            let run = handle.owner;
            let audiences = handle.read(|session| session.profile.audiences(&handle.info));
            let is_found =
                |topic: TopicId| self.truth.runs_with_topic(topic).any(|(other, _)| other == run);
            let mut topics = audiences.into_iter().map(|audience| handle.topic(audience).id());
            assert!(topics.all(is_found), "a message for a topic of {id} would not reach it");
            let client = &self.clients[&id];
            let missing: Vec<_> = client.owed.keys().map(|call| &self.calls[*call]).collect();
            assert!(client.at.is_none() || missing.is_empty(), "{id} never got {missing:?}");
        }

        for (id, called) in &self.backend {
            let is_settled = !called.is_owed() || open.contains(id) || called.disconnects > 0;
            assert!(is_settled, "{id}: no $disconnect");
        }
        self.assert_group();
    }

    /// Checks that Raft's members are the wanted nodes, and that its voters are those with the
    /// lowest IDs.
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

impl BackendCalls {
    /// Whether the backend must get a `$disconnect`, because it may have accepted the client.
    fn is_owed(&self) -> bool {
        matches!(self.verdict, Some(ConnectOutcome::Accepted | ConnectOutcome::Unknown { .. }))
    }
}
