//! Decides which members of the Raft group are voters, which are learners, and which are removed.
//! It returns one step at a time.
//!
//! A member is identified by its data directory ([`DiskId`]), so a node that has lost its disk
//! joins as a new member. A *learner* gets the log, but does not vote.
//!
//! A member is *live* if it runs and responds to the leader. Otherwise it is unavailable: it is
//! *silent*, or its node runs with another data directory. It is *lost* in the second case, or once
//! it has been silent for too long.
//!
//! * The voters are the available members with the lowest node IDs, but each zone gets one voter
//!   before any zone gets a second. Their number is odd and at most
//!   [`MembershipRules::voters_max`].
//! * A silent voter keeps its vote, so that a restart changes nothing. Once it is lost, a live
//!   learner replaces it. Without such a learner it remains a voter: unavailability never reduces
//!   the number of voters.
//! * A step adds at most one voter and removes at most one, and leaves a majority of live voters.
//!   The number of voters is even only while a single voter hands leadership to its successor.
//! * A lost learner is removed.
//! * A node that an operator removes leaves the group whatever its state is.

pub mod candidates;
pub mod disagreement;
pub mod election_timer;
pub mod group;
pub mod pacing;
pub mod promotions;
pub mod search;
pub mod versions;
pub mod zones;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use posthorn_types::ids::{DiskId, NodeId};
use tracing::debug;

use crate::leases::liveness::BootTime;
use crate::membership::group::{GroupMember, MemberHealth, RaftGroup};

/// Settings chosen by the operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MembershipRules {
    pub voters_max: usize,
    /// How long a member may be unavailable before it is replaced or removed.
    pub absence_max: Duration,
}

/// A change of the membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MembershipChange {
    /// Finish a change of voters that an earlier leader began.
    Settle,
    /// Hand over leadership, because this leader is about to lose its vote.
    HandOver { to: DiskId },
    /// Make a learner a voter.
    Promote(DiskId),
    /// Make a voter a learner.
    Demote(DiskId),
    /// Make a learner a voter and this voter a learner, in one change.
    Replace { voter: DiskId, by: DiskId },
    /// Remove a learner from the group.
    Dismiss(DiskId),
}

/// Why an operator's request to remove a node is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RemoveError {
    #[error("the node is not a member of the cluster")]
    NoMember,
    #[error("removing the node would lose the quorum")]
    NoQuorum,
}

/// Minimum time that a node leads before it hands over because of a membership change.
const LEAD_MIN: Duration = Duration::from_secs(2);

/// Plans the changes of the membership. A leader has one for each term.
#[derive(Debug, Clone)]
pub struct MembershipPlanner {
    rules: MembershipRules,
    /// When this leader first saw the group.
    began_at: Option<BootTime>,
    /// When this leader first noticed that a member does not respond.
    silent_since: BTreeMap<DiskId, BootTime>,
    /// The nodes that an operator is removing.
    leaving: BTreeSet<NodeId>,
    /// The zone of each node that this leader has heard from. Empty for a node without a zone.
    zones: BTreeMap<NodeId, String>,
    /// The nodes that are shutting down.
    stopping: BTreeSet<NodeId>,
}

impl MembershipPlanner {
    /// Create a new one for each term: a new leader does not know how long members have been
    /// unavailable.
    pub fn new(rules: MembershipRules) -> MembershipPlanner {
        MembershipPlanner {
            rules,
            began_at: None,
            silent_since: BTreeMap::new(),
            leaving: BTreeSet::new(),
            zones: BTreeMap::new(),
            stopping: BTreeSet::new(),
        }
    }

    /// Notes which members are silent, and since when. Call this regularly with the leader's
    /// current view.
    pub fn on_seen(&mut self, now: BootTime, group: &RaftGroup) {
        self.began_at.get_or_insert(now);
        let silent =
            group.members.iter().filter(|(_, member)| member.health == MemberHealth::Silent);
        self.silent_since = silent
            .map(|(disk, _)| (*disk, self.silent_since.get(disk).copied().unwrap_or(now)))
            .collect();
    }

    /// Sets the zones of the nodes that this leader has heard from, itself included. A node without
    /// a zone has an empty one.
    pub fn on_zones(&mut self, zones: BTreeMap<NodeId, String>) {
        self.zones = zones;
    }

    /// Sets the nodes that are shutting down.
    pub fn on_stopping(&mut self, nodes: BTreeSet<NodeId>) {
        self.stopping = nodes;
    }

    /// Starts to remove a node. The next steps remove it, until `stop_removing` is called.
    pub fn remove(
        &mut self,
        now: BootTime,
        node: NodeId,
        group: &RaftGroup,
    ) -> Result<(), RemoveError> {
        if !group.has_node(node) {
            return Err(RemoveError::NoMember);
        }

        // Simulate the steps first, to see whether they can remove the node without losing the
        // quorum.
        let mut planned = self.clone();
        planned.leaving.insert(node);
        let mut future = group.clone();
        planned.apply_all_steps(now, &mut future);
        if future.has_node(node) {
            return Err(RemoveError::NoQuorum);
        }

        *self = planned;
        Ok(())
    }

    /// Stops removing a node, because it is gone or its removal was cancelled.
    pub fn stop_removing(&mut self, node: NodeId) {
        self.leaving.remove(&node);
    }

    pub fn is_leaving(&self, node: NodeId) -> bool {
        self.leaving.contains(&node)
    }

    /// Returns the next step, or `None` if there is none to take now.
    ///
    /// A new leader does not hand over during its first `LEAD_MIN`. Its predecessor may have handed
    /// over because an operator is removing the predecessor. Until the operator's request reaches
    /// the new leader, the new leader might hand leadership straight back.
    pub fn next_step(&self, now: BootTime, group: &RaftGroup) -> Option<MembershipChange> {
        let is_new = self.began_at.is_some_and(|began_at| now < began_at + LEAD_MIN);
        let step = self.wanted_step(now, group)?;
        match step {
            MembershipChange::HandOver { .. } if is_new => return None,
            MembershipChange::HandOver { .. } => self.log_dropped(now, group, step, group.leader),
            MembershipChange::Promote(learner) => self.log_chosen(group, learner),
            MembershipChange::Demote(disk) | MembershipChange::Dismiss(disk) => {
                self.log_dropped(now, group, step, disk);
            }
            MembershipChange::Replace { voter, by } => {
                self.log_dropped(now, group, step, voter);
                self.log_chosen(group, by);
            }
            MembershipChange::Settle => (),
        }
        Some(step)
    }

    fn log_chosen(&self, group: &RaftGroup, disk: DiskId) {
        let Some(node) = group.node(disk) else { return };
        let reason = "it has caught up, and ranks among the voters by zone and node ID";
        debug!(%node, zone = self.zones.get(&node), reason, "choosing a voter");
    }

    /// Logs why `step` takes the lead, the vote or the membership from `disk`.
    fn log_dropped(&self, now: BootTime, group: &RaftGroup, step: MembershipChange, disk: DiskId) {
        let Some(member @ GroupMember { node, health }) = group.members.get(&disk) else { return };
        let reason = if self.leaving.contains(node) {
            "an operator removes it"
        } else if *health == MemberHealth::Replaced {
            "it runs with another data directory"
        } else if self.is_lost(now, disk, member) {
            "it has been silent for too long"
        } else {
            "others rank higher, and the number of voters is odd and limited"
        };
        let is_stopping = self.stopping.contains(node);
        debug!(%node, zone = self.zones.get(node), is_stopping, ?step, reason, "dropping a member");
    }

    /// Applies all remaining steps to a view of the group, and returns them.
    fn apply_all_steps(&self, now: BootTime, group: &mut RaftGroup) -> Vec<MembershipChange> {
        let mut steps = Vec::new();
        // Upper bound for the steps that the group can need.
        for _ in 0..4 * group.members.len() + 4 {
            let Some(step) = self.wanted_step(now, group) else { break };
            group.apply(step);
            steps.push(step);
        }
        steps
    }

    /// Returns the next step towards the wanted voters that keeps a majority of live voters.
    fn wanted_step(&self, now: BootTime, group: &RaftGroup) -> Option<MembershipChange> {
        // With two sets of voters, a change is still in progress.
        let [voters] = &group.voters[..] else { return Some(MembershipChange::Settle) };
        for (disk, member) in &group.members {
            let is_learner = !voters.contains(disk);
            if is_learner
                && (self.leaving.contains(&member.node) || self.is_lost(now, *disk, member))
            {
                return Some(MembershipChange::Dismiss(*disk));
            }
        }

        // `coming` is the next learner to get a vote, and `going` has the voters that should lose
        // theirs.
        let wanted = self.wanted_voters(now, group, voters);
        let coming = wanted.difference(voters).copied().min_by_key(|disk| group.node(*disk));
        let mut going: Vec<_> = voters.difference(&wanted).copied().collect();
        if going.is_empty() {
            return promote_if_safe(group, voters, coming?);
        }

        // Choose the voter that loses its vote. Prefer the old data directory of the node that is
        // being added, so that no node ever has two votes. Next prefer unavailable voters, to keep
        // as many live ones as possible, and then the highest node ID.
        let coming_node = coming.and_then(|disk| group.node(disk));
        going.sort_by_key(|disk| {
            let node = group.node(*disk);
            (node != coming_node, group.is_live(*disk), Reverse(node))
        });
        let voter =
            going.into_iter().find(|voter| keeps_quorum(group, voters, Some(*voter), coming))?;

        // The leader must hand over before it loses its vote.
        if voter == group.leader {
            let successor = voters
                .intersection(&wanted)
                .copied()
                .filter(|successor| group.health(*successor) == Some(MemberHealth::CaughtUp))
                .min_by_key(|successor| group.node(*successor));
            return match successor {
                Some(to) => Some(MembershipChange::HandOver { to }),
                // No other voter can lead, so first add the new voter without removing the leader.
                None => promote_if_safe(group, voters, coming?),
            };
        }
        match coming {
            Some(by) => Some(MembershipChange::Replace { voter, by }),
            None => Some(MembershipChange::Demote(voter)),
        }
    }

    /// Returns the members that should be voters. Empty if there are no candidates.
    fn wanted_voters(
        &self,
        now: BootTime,
        group: &RaftGroup,
        voters: &BTreeSet<DiskId>,
    ) -> BTreeSet<DiskId> {
        // `candidates` has the voters that are not lost, and the learners that have caught up.
        let mut candidates = Vec::new();
        let mut lost = Vec::new();
        for (disk, member) in &group.members {
            if self.leaving.contains(&member.node) {
                continue;
            }
            let is_voter = voters.contains(disk);
            if is_voter && self.is_lost(now, *disk, member) {
                lost.push((member.node, *disk));
            } else if is_voter || member.health == MemberHealth::CaughtUp {
                candidates.push((member.node, *disk));
            }
        }
        // A node must not have two votes through two data directories.
        lost.retain(|(node, _)| !candidates.iter().any(|(other, _)| other == node));
        self.rank(&mut candidates, group, voters);
        lost.sort_unstable();

        // Lost voters keep the seats for which there is no candidate. If seats stay empty, the
        // number of voters must still be odd.
        let voters_max = self.rules.voters_max;
        let seats = round_down_to_odd(candidates.len().max(voters.len()).min(voters_max));
        let mut wanted: Vec<_> = candidates.into_iter().chain(lost).take(seats).collect();
        wanted.truncate(round_down_to_odd(wanted.len()));
        wanted.into_iter().map(|(_, disk)| disk).collect()
    }

    /// Sorts the candidates for a vote, the most suitable first.
    fn rank(&self, members: &mut [(NodeId, DiskId)], group: &RaftGroup, voters: &BTreeSet<DiskId>) {
        members.sort_unstable();

        // A new leader learns the zones from heartbeats. A missing zone matters if any node is
        // known to have a zone, or if it is that of a live voter.
        let has_zones = self.zones.values().any(|zone| !zone.is_empty());
        let awaits_zone = |(node, disk): &(NodeId, DiskId)| {
            !self.zones.contains_key(node)
                && (has_zones || (voters.contains(disk) && group.is_live(*disk)))
        };
        // While the zone of a voter is awaited, the ranking could still change. So all learners
        // rank behind the voters.
        let awaits_voter_zone = !self.zones.is_empty()
            && members
                .iter()
                .any(|member @ (_, disk)| voters.contains(disk) && awaits_zone(member));

        let mut members_per_zone = BTreeMap::new();
        let mut ranks = BTreeMap::new();
        for (index, member @ (node, disk)) in members.iter().enumerate() {
            let zone = self.zones.get(node).map_or("", String::as_str);
            let place_in_zone = members_per_zone.entry(zone).or_insert(0);
            *place_in_zone += 1;
            let must_wait = !voters.contains(disk) && (awaits_voter_zone || awaits_zone(member));
            // A Kubernetes StatefulSet that shrinks stops its highest IDs together and for good.
            // Rank such nodes last, so that the quorum is not lost with them.
            let has_high_id = index >= self.rules.voters_max;
            let may_not_return = has_high_id && self.stopping.contains(node);
            // Lower ranks come first. The sort is stable, so ties stay in the order of node IDs.
            ranks.insert(*disk, (may_not_return, must_wait, *place_in_zone));
        }
        members.sort_by_key(|(_, disk)| ranks.get(disk));
    }

    /// Whether a member has been silent for too long, or its node runs with another data directory.
    fn is_lost(&self, now: BootTime, disk: DiskId, member: &GroupMember) -> bool {
        match member.health {
            MemberHealth::CaughtUp | MemberHealth::Behind => false,
            MemberHealth::Replaced => true,
            MemberHealth::Silent => {
                let since = self.silent_since.get(&disk);
                since.is_some_and(|since| *since + self.rules.absence_max <= now)
            }
        }
    }
}

/// Returns the step that makes a learner a voter, unless that would lose the majority of live
/// voters.
fn promote_if_safe(
    group: &RaftGroup,
    voters: &BTreeSet<DiskId>,
    learner: DiskId,
) -> Option<MembershipChange> {
    if !keeps_quorum(group, voters, None, Some(learner)) {
        return None;
    }
    Some(MembershipChange::Promote(learner))
}

/// Whether most voters are live after `going` has lost its vote and `coming` has got one.
fn keeps_quorum(
    group: &RaftGroup,
    voters: &BTreeSet<DiskId>,
    going: Option<DiskId>,
    coming: Option<DiskId>,
) -> bool {
    let mut live = 0;
    let mut total = 0;
    for voter in voters.iter().filter(|voter| Some(**voter) != going).chain(&coming) {
        if group.is_live(*voter) {
            live += 1;
        }
        total += 1;
    }
    live * 2 > total
}

/// Returns the largest odd number up to `number`, or 0.
fn round_down_to_odd(number: usize) -> usize {
    if number.is_multiple_of(2) { number.saturating_sub(1) } else { number }
}

#[cfg(test)]
mod tests {
    use MemberHealth::{Behind, CaughtUp, Replaced, Silent};
    use proptest::prelude::*;

    use super::*;

    const RULES: MembershipRules =
        MembershipRules { voters_max: 3, absence_max: Duration::from_secs(300) };

    #[test]
    fn learners_with_the_lowest_node_ids_become_voters_in_pairs() {
        let mut group = group(&[0], &[(0, CaughtUp), (3, CaughtUp)]);
        assert_eq!(steps(RULES, &mut group), [], "two voters tolerate no more failures than one");
        group.members.insert(disk(1), GroupMember { node: NodeId(1), health: Behind });
        assert_eq!(steps(RULES, &mut group), [], "its log is far behind");
        set_health(&mut group, 1, CaughtUp);
        assert_eq!(
            steps(RULES, &mut group),
            [MembershipChange::Promote(disk(1)), MembershipChange::Promote(disk(3))]
        );

        group.members.insert(disk(2), GroupMember { node: NodeId(2), health: CaughtUp });
        let replace = MembershipChange::Replace { voter: disk(3), by: disk(2) };
        assert_eq!(steps(RULES, &mut group), [replace], "the lower node ID wins");
        let more = MembershipRules { voters_max: 5, ..RULES };
        assert_eq!(steps(more, &mut group), [], "four voters tolerate no more failures than three");
        group.members.insert(disk(4), GroupMember { node: NodeId(4), health: CaughtUp });
        assert_eq!(
            steps(more, &mut group),
            [MembershipChange::Promote(disk(3)), MembershipChange::Promote(disk(4))]
        );
        assert_eq!(
            steps(RULES, &mut group),
            [MembershipChange::Demote(disk(4)), MembershipChange::Demote(disk(3))]
        );
    }

    #[test]
    fn voters_are_spread_over_zones_once_their_zones_are_known() {
        let mut group = group(&[0, 1, 2], &[0, 1, 2, 3, 4].map(|node| (node, CaughtUp)));
        let knowing = |zones: &[&str]| {
            let mut membership = MembershipPlanner::new(RULES);
            membership
                .on_zones((0..).map(NodeId).zip(zones.iter().map(|&zone| zone.into())).collect());
            membership
        };
        let replace = MembershipChange::Replace { voter: disk(1), by: disk(4) };
        assert_eq!(run(&knowing(&["a", "a", "b", "b", "c"]), &mut group), [replace]);
        for zones in [&[""][..], &["a"], &["a", "a", "b", "b"]] {
            assert_eq!(run(&knowing(zones), &mut group), [], "a new leader knows {zones:?}");
        }
        let mut shrinking = knowing(&["a", "a", "b", "b", "c"]);
        shrinking.on_stopping([2, 3, 4].map(NodeId).into());
        assert_eq!(
            run(&shrinking, &mut group),
            [MembershipChange::Replace { voter: disk(4), by: disk(1) }]
        );
    }

    #[test]
    fn members_are_replaced_or_removed_only_after_a_long_absence() {
        let members = [(0, CaughtUp), (1, CaughtUp), (2, Silent), (3, CaughtUp), (4, Silent)];
        let mut group = group(&[0, 1, 2], &members);
        let mut membership = MembershipPlanner::new(RULES);
        membership.on_seen(at(10), &group);
        assert_eq!(membership.next_step(at(309), &group), None);

        set_health(&mut group, 4, CaughtUp);
        membership.on_seen(at(309), &group);
        set_health(&mut group, 4, Silent);
        membership.on_seen(at(310), &group);
        let replace = MembershipChange::Replace { voter: disk(2), by: disk(3) };
        assert_eq!(membership.next_step(at(310), &group), Some(replace));
        group.apply(replace);
        assert_eq!(membership.next_step(at(310), &group), Some(MembershipChange::Dismiss(disk(2))));
        group.apply(MembershipChange::Dismiss(disk(2)));
        assert_eq!(membership.next_step(at(609), &group), None);
        assert_eq!(membership.next_step(at(610), &group), Some(MembershipChange::Dismiss(disk(4))));
    }

    #[test]
    fn absence_never_reduces_the_number_of_voters() {
        let group = group(&[0, 1, 2], &[(0, CaughtUp), (1, CaughtUp), (2, Silent)]);
        let mut membership = MembershipPlanner::new(RULES);
        membership.on_seen(at(0), &group);
        assert_eq!(membership.next_step(at(1000), &group), None);
    }

    #[test]
    fn a_nodes_new_data_directory_replaces_the_lost_one() {
        let mut group = group(&[0, 1, 2], &[(0, CaughtUp), (1, CaughtUp), (2, Replaced)]);
        group.members.insert(disk(12), GroupMember { node: NodeId(2), health: Behind });
        assert_eq!(steps(RULES, &mut group), [], "no learner has caught up yet");
        set_health(&mut group, 12, CaughtUp);
        let replace = MembershipChange::Replace { voter: disk(2), by: disk(12) };
        assert_eq!(steps(RULES, &mut group), [replace, MembershipChange::Dismiss(disk(2))]);
    }

    #[test]
    fn no_node_ever_has_two_votes() {
        // Two data directories were lost. The first replacement to catch up is not that of the
        // highest node ID.
        let members = [(0, CaughtUp), (1, Replaced), (2, CaughtUp), (3, CaughtUp), (4, Replaced)];
        let mut group = group(&[0, 1, 2, 3, 4], &members);
        for (number, node, health) in [(11, 1, CaughtUp), (14, 4, Behind)] {
            group.members.insert(disk(number), GroupMember { node: NodeId(node), health });
        }
        let rules = MembershipRules { voters_max: 5, ..RULES };
        let replace = MembershipChange::Replace { voter: disk(1), by: disk(11) };
        assert_eq!(steps(rules, &mut group), [replace, MembershipChange::Dismiss(disk(1))]);

        // After a node is removed, a voter with a lost data directory is not kept.
        let mut membership = MembershipPlanner::new(RULES);
        let mut group = self::group(&[0, 1, 2], &[(0, CaughtUp), (1, Replaced), (2, CaughtUp)]);
        group.members.insert(disk(11), GroupMember { node: NodeId(1), health: CaughtUp });
        assert_eq!(membership.remove(at(0), NodeId(2), &group), Ok(()));
        run(&membership, &mut group);
        assert_eq!(group.voters, [BTreeSet::from([disk(0)])]);
        assert_eq!(group.members.len(), 2);
    }

    #[test]
    fn a_leader_hands_over_before_it_loses_its_vote() {
        let members = [(0, CaughtUp), (1, CaughtUp), (2, CaughtUp), (3, CaughtUp)];
        let mut group = group(&[1, 2, 3], &members);
        group.leader = disk(3);
        let steps = steps(RULES, &mut group);
        let replace = MembershipChange::Replace { voter: disk(3), by: disk(0) };
        assert_eq!(steps, [MembershipChange::HandOver { to: disk(1) }, replace]);
    }

    #[test]
    fn a_new_leader_does_not_hand_over_at_once() {
        // The previous leader handed over because it is being removed. This leader has not received
        // that request yet.
        let mut group = group(&[0, 1], &[(0, CaughtUp), (1, CaughtUp)]);
        group.leader = disk(1);
        let mut membership = MembershipPlanner::new(RULES);
        membership.on_seen(at(10), &group);
        assert_eq!(membership.next_step(at(11), &group), None);
        let back = MembershipChange::HandOver { to: disk(0) };
        assert_eq!(membership.next_step(at(12), &group), Some(back), "no removal was requested");
        assert_eq!(membership.remove(at(11), NodeId(0), &group), Ok(()));
        assert_eq!(membership.next_step(at(11), &group), Some(MembershipChange::Demote(disk(0))));
    }

    #[test]
    fn a_single_voter_keeps_its_vote_until_its_successor_leads() {
        let mut group = group(&[1], &[(0, CaughtUp), (1, CaughtUp)]);
        let expected = [
            MembershipChange::Promote(disk(0)),
            MembershipChange::HandOver { to: disk(0) },
            MembershipChange::Demote(disk(1)),
        ];
        assert_eq!(steps(RULES, &mut group), expected);
    }

    #[test]
    fn removing_a_node_keeps_the_number_of_voters_odd() {
        let mut group = group(&[0, 1, 2], &[(0, CaughtUp), (1, CaughtUp), (2, CaughtUp)]);
        let mut membership = MembershipPlanner::new(RULES);
        assert_eq!(membership.remove(at(0), NodeId(0), &group), Ok(()));
        let expected = [
            MembershipChange::Demote(disk(2)),
            MembershipChange::HandOver { to: disk(1) },
            MembershipChange::Demote(disk(0)),
            MembershipChange::Dismiss(disk(0)),
        ];
        assert_eq!(run(&membership, &mut group), expected);
        membership.stop_removing(NodeId(0));

        let unknown = Err(RemoveError::NoMember);
        assert_eq!(membership.remove(at(0), NodeId(0), &group), unknown);
        assert_eq!(membership.remove(at(0), NodeId(2), &group), Ok(()), "a learner");
        run(&membership, &mut group);
        let last = Err(RemoveError::NoQuorum);
        assert_eq!(membership.remove(at(0), NodeId(1), &group), last);
    }

    #[test]
    fn a_node_that_the_quorum_needs_cannot_be_removed() {
        let members = [(0, CaughtUp), (1, Behind), (2, Silent)];
        let mut membership = MembershipPlanner::new(RULES);
        let three = group(&[0, 1, 2], &members);
        let error = Err(RemoveError::NoQuorum);
        assert_eq!(membership.remove(at(0), NodeId(0), &three), error, "no other node could lead");
        assert!(!membership.is_leaving(NodeId(0)));
        assert_eq!(
            membership.remove(at(0), NodeId(2), &three),
            Ok(()),
            "a dead node can be removed"
        );
    }

    #[test]
    fn a_change_begun_by_an_earlier_leader_is_finished_first() {
        let mut group = group(&[0, 1, 2], &[(0, CaughtUp), (1, CaughtUp), (2, Replaced)]);
        group.voters.push(BTreeSet::from([disk(0), disk(1)]));
        assert_eq!(steps(RULES, &mut group)[0], MembershipChange::Settle);
    }

    proptest! {
        #[test]
        fn steps_end_and_never_lose_the_quorum(
            sights in proptest::collection::vec(0..4_usize, 1..10),
            voting in proptest::collection::vec(any::<bool>(), 10),
            old in proptest::collection::vec(any::<bool>(), 10),
            (joint, voters_max, is_late) in (any::<bool>(), 0..3_usize, any::<bool>()),
            leaving in proptest::option::of(0..10_u32),
        ) {
            let sights = sights.iter().map(|number| [CaughtUp, Behind, Silent, Replaced][*number]);
            let members: Vec<_> = (0_u32..).zip(sights).collect();
            let chosen = |flags: &[bool]| -> BTreeSet<DiskId> {
                let chosen = members.iter().filter(|(node, _)| flags[*node as usize]);
                chosen.map(|(node, _)| disk(*node)).collect()
            };
            let mut group = group(&[], &members);
            group.voters = vec![chosen(&voting)];
            if joint {
                group.voters.insert(0, chosen(&old));
            }
            // The leader must have a quorum.
            let leads = group.voters.iter().flatten().find(|voter| {
                group.health(**voter) == Some(CaughtUp)
            });
            let Some(leader) = leads.copied() else { return Ok(()) };
            group.leader = leader;
            prop_assume!(group.voters.iter().all(|voters| has_quorum(&group, voters)));

            let rules = MembershipRules { voters_max: [1, 3, 5][voters_max], ..RULES };
            let mut membership = MembershipPlanner::new(rules);
            membership.on_seen(at(0), &group);
            let now = at(if is_late { 1000 } else { 10 });
            if let Some(node) = leaving {
                let _ = membership.remove(now, NodeId(node), &group);
            }
            let mut steps = 0;
            while let Some(step) = membership.next_step(now, &group) {
                let before = group.clone();
                group.apply(step);
                prop_assert!(group.voters.iter().all(|voters| has_quorum(&group, voters)), "{step:?}");
                prop_assert!(group.members.contains_key(&group.leader));
                if step != MembershipChange::Settle {
                    let (old, new) = (&before.voters[0], &group.voters[0]);
                    prop_assert!(old.difference(new).count() <= 1 && new.difference(old).count() <= 1);
                }
                for voter in group.voters.iter().flatten() {
                    prop_assert!(group.members.contains_key(voter));
                }
                steps += 1;
                prop_assert!(steps <= 3 * members.len() + 4, "the steps do not end");
            }
            let voters = &group.voters[0];
            prop_assert!(group.members.values().all(|member| !membership.is_leaving(member.node)));
            if members.iter().all(|(_, health)| *health == CaughtUp) {
                let staying: Vec<_> = group.members.keys().copied().collect();
                let lowest = &staying[..round_down_to_odd(staying.len().min(rules.voters_max))];
                prop_assert!(voters.iter().eq(lowest), "{voters:?} of {staying:?}");
            }
        }
    }

    fn has_quorum(group: &RaftGroup, voters: &BTreeSet<DiskId>) -> bool {
        voters.iter().filter(|voter| group.is_live(**voter)).count() * 2 > voters.len()
    }

    /// Takes all steps and returns them.
    fn steps(rules: MembershipRules, group: &mut RaftGroup) -> Vec<MembershipChange> {
        run(&MembershipPlanner::new(rules), group)
    }

    fn run(membership: &MembershipPlanner, group: &mut RaftGroup) -> Vec<MembershipChange> {
        let step = || {
            let step = membership.next_step(at(0), group)?;
            group.apply(step);
            Some(step)
        };
        std::iter::from_fn(step).collect()
    }

    /// Node n has data directory n, and the first voter leads.
    fn group(voters: &[u32], members: &[(u32, MemberHealth)]) -> RaftGroup {
        let voters: BTreeSet<_> = voters.iter().copied().map(disk).collect();
        let leader = voters.first().copied().unwrap_or(disk(0));
        let member = |(node, health): &(u32, MemberHealth)| {
            (disk(*node), GroupMember { node: NodeId(*node), health: *health })
        };
        RaftGroup { leader, voters: vec![voters], members: members.iter().map(member).collect() }
    }

    fn set_health(group: &mut RaftGroup, number: u32, health: MemberHealth) {
        group.members.get_mut(&disk(number)).expect("the group has this member").health = health;
    }

    fn disk(number: u32) -> DiskId {
        DiskId(number.into())
    }

    fn at(second: u64) -> BootTime {
        BootTime(Duration::from_secs(second))
    }
}
