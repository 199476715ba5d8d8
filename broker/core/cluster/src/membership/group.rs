//! The Raft group as its leader sees it, and the effect of membership changes on it.
//!
//! A member is identified by its data directory (`DiskId`), not by its node. So a node that returns
//! with a new disk is a different member.
//!
//! The cluster's replicated `Directory` records each node's current run, and the data directory
//! that this run uses.

use std::collections::{BTreeMap, BTreeSet};

use posthorn_types::ids::{DiskId, NodeId};

use crate::directory::Directory;
use crate::membership::MembershipChange;

/// The Raft group as its leader sees it at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftGroup {
    pub leader: DiskId,
    /// Two sets while a change of voters (joint consensus) is in progress, otherwise one.
    pub voters: Vec<BTreeSet<DiskId>>,
    /// Voters and learners, by data directory.
    pub members: BTreeMap<DiskId, GroupMember>,
}

/// A voter or a learner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GroupMember {
    pub node: NodeId,
    pub health: MemberHealth,
}

/// Whether a member is available, according to both Raft and the `Directory`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberHealth {
    /// The node's current run uses this data directory and responds to the leader. At most the last
    /// few log entries are missing.
    CaughtUp,
    /// The node's current run uses this data directory and responds, but its log is far behind.
    Behind,
    /// No run uses this data directory, or the run does not respond.
    Silent,
    /// The node's current run uses another member's data directory.
    Replaced,
}

/// How closely a member replicates the leader's log, as Raft reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicationProgress {
    /// The member has not responded recently.
    Unresponsive,
    FarBehind,
    /// At most the last few log entries are missing.
    UpToDate,
}

impl RaftGroup {
    /// Builds the view from what Raft and the `Directory` know about the members. `nodes` has the
    /// node of each member.
    pub fn observe(
        leader: DiskId,
        voters: Vec<BTreeSet<DiskId>>,
        nodes: &BTreeMap<DiskId, NodeId>,
        directory: &Directory,
        following: impl Fn(DiskId) -> ReplicationProgress,
    ) -> RaftGroup {
        let mut members = BTreeMap::new();
        for (&disk, &node) in nodes {
            let run = directory.current_run(node).and_then(|run| directory.run(run));
            let disk_in_use = run.map(|run| run.disk);
            let health = match (disk_in_use, following(disk)) {
                (Some(in_use), _) if in_use != disk && nodes.contains_key(&in_use) => {
                    MemberHealth::Replaced
                }
                (Some(in_use), ReplicationProgress::UpToDate) if in_use == disk => {
                    MemberHealth::CaughtUp
                }
                (Some(in_use), ReplicationProgress::FarBehind) if in_use == disk => {
                    MemberHealth::Behind
                }
                (Some(_) | None, _) => MemberHealth::Silent,
            };
            members.insert(disk, GroupMember { node, health });
        }
        RaftGroup { leader, voters, members }
    }

    /// Applies a change to this view of the group.
    pub fn apply(&mut self, change: MembershipChange) {
        match change {
            MembershipChange::Settle => self.settle(),
            MembershipChange::HandOver { to } => self.leader = to,
            MembershipChange::Dismiss(disk) => {
                self.members.remove(&disk);
            }
            MembershipChange::Promote(learner) => self.move_voters(None, Some(learner)),
            MembershipChange::Demote(voter) => self.move_voters(Some(voter), None),
            MembershipChange::Replace { voter, by } => self.move_voters(Some(voter), Some(by)),
        }
    }

    /// Whether the node is a member, with any data directory.
    pub fn has_node(&self, node: NodeId) -> bool {
        self.members.values().any(|member| member.node == node)
    }

    /// Ends the change of voters. If the leader is no longer a voter, another live voter becomes
    /// leader.
    fn settle(&mut self) {
        // The last set has the new voters.
        self.voters = self.voters.split_off(self.voters.len() - 1);
        let voters = self.voters.iter().flatten();
        if !voters.clone().any(|voter| *voter == self.leader) {
            let live = voters.copied().filter(|voter| self.is_live(*voter));
            // Prefer a voter that has caught up: `false` sorts first.
            let best = live.min_by_key(|voter| self.health(*voter) != Some(MemberHealth::CaughtUp));
            self.leader = best.unwrap_or(self.leader);
        }
    }

    /// Removes `demoted` from each set of voters, and adds `promoted` to each.
    fn move_voters(&mut self, demoted: Option<DiskId>, promoted: Option<DiskId>) {
        for voters in &mut self.voters {
            voters.retain(|voter| Some(*voter) != demoted);
            voters.extend(promoted);
        }
    }

    pub(crate) fn node(&self, disk: DiskId) -> Option<NodeId> {
        self.members.get(&disk).map(|member| member.node)
    }

    pub(crate) fn health(&self, disk: DiskId) -> Option<MemberHealth> {
        self.members.get(&disk).map(|member| member.health)
    }

    /// Whether a member runs and responds. The leader always counts as live, even if the
    /// `Directory` has no current run of it.
    pub(crate) fn is_live(&self, disk: DiskId) -> bool {
        let responds =
            matches!(self.health(disk), Some(MemberHealth::CaughtUp | MemberHealth::Behind));
        responds || disk == self.leader
    }
}

#[cfg(test)]
mod tests {
    use posthorn_types::ids::NodeRun;

    use super::*;
    use crate::directory::DirectoryCommand;

    #[test]
    fn member_health_depends_on_data_directory_and_replication() {
        let mut directory = Directory::default();
        for (node, disk) in [(0, 0), (1, 1), (2, 12), (3, 13)] {
            let run = NodeRun { node: NodeId(node), incarnation: 1 };
            let fabric_address = "node".into();
            directory.apply(&DirectoryCommand::Join { run, disk: DiskId(disk), fabric_address });
        }
        // Node 3 runs with a data directory that is not a member, and node 4 has no run.
        let nodes = [(0, 0), (1, 1), (2, 2), (12, 2), (3, 3), (4, 4)];
        let nodes = nodes.map(|(disk, node)| (DiskId(disk), NodeId(node))).into();
        let healths = |following: ReplicationProgress| -> Vec<MemberHealth> {
            let group =
                RaftGroup::observe(DiskId(0), Vec::new(), &nodes, &directory, |_| following);
            group.members.values().map(|member| member.health).collect()
        };
        use MemberHealth::{Behind, CaughtUp, Replaced, Silent};
        let closely = [CaughtUp, CaughtUp, Replaced, Silent, Silent, CaughtUp];
        assert_eq!(healths(ReplicationProgress::UpToDate), closely);
        let far_behind = [Behind, Behind, Replaced, Silent, Silent, Behind];
        assert_eq!(healths(ReplicationProgress::FarBehind), far_behind);
        let not = [Silent, Silent, Replaced, Silent, Silent, Silent];
        assert_eq!(healths(ReplicationProgress::Unresponsive), not);
    }
}
