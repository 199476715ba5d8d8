//! Keeps a node that has just started from reporting that it is ready, until the voters are
//! complete.
//!
//! Operators replace the next disk as soon as a new node is ready. If the leader has not yet given
//! out all votes by then, that disk may have had the only one.
//!
//! A node asks with its *beats* (its heartbeats to the leader) whether a *promotion* is left: a
//! step that gives a learner a vote.
//!
//! * The leader reports only promotions that it can make with the nodes that run now. So a node
//!   never waits for another node to start.
//! * A process waits once, and for at most `WAIT_MAX`. Later promotions do not affect it.

use std::time::Duration;

use posthorn_types::ids::NodeId;

use crate::leases::liveness::BootTime;
use crate::membership::group::{MemberHealth, RaftGroup};
use crate::membership::{MembershipChange, MembershipPlanner};

/// Upper bound for the wait, in case the promotions do not succeed. They take a few commits.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// The wait of one process for the leader's promotions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum PromotionWait {
    /// No leader has responded yet.
    #[default]
    Unasked,
    /// All responses since this time have reported a promotion.
    Waiting { since: BootTime },
    /// A leader had no promotion left.
    Complete,
    /// A promotion was still left after `WAIT_MAX`.
    TimedOut,
}

impl PromotionWait {
    /// Handles the leader's response to a beat.
    pub fn on_response(&mut self, now: BootTime, has_promotion_left: bool) {
        match *self {
            PromotionWait::Complete | PromotionWait::TimedOut => (),
            _ if !has_promotion_left => *self = PromotionWait::Complete,
            PromotionWait::Unasked => *self = PromotionWait::Waiting { since: now },
            PromotionWait::Waiting { since } => {
                if now >= since + WAIT_MAX {
                    *self = PromotionWait::TimedOut;
                }
            }
        }
    }

    pub fn is_over(self) -> bool {
        matches!(self, PromotionWait::Complete | PromotionWait::TimedOut)
    }
}

impl MembershipPlanner {
    /// Whether the remaining steps give some learner a vote, once the log of the node that is
    /// `asking` has caught up.
    pub fn has_promotion_left(&self, now: BootTime, asking: NodeId, group: &RaftGroup) -> bool {
        let mut future = group.clone();
        for member in future.members.values_mut() {
            if member.node == asking && member.health == MemberHealth::Behind {
                member.health = MemberHealth::CaughtUp;
            }
        }

        self.apply_all_steps(now, &mut future).iter().any(|step| match step {
            // An unfinished change may be a promotion.
            MembershipChange::Settle
            | MembershipChange::Promote(_)
            | MembershipChange::Replace { .. } => true,
            MembershipChange::HandOver { .. }
            | MembershipChange::Demote(_)
            | MembershipChange::Dismiss(_) => false,
        })
    }
}

#[cfg(test)]
mod tests {
    use MemberHealth::{Behind, CaughtUp, Silent};
    use posthorn_types::ids::DiskId;

    use super::*;
    use crate::membership::MembershipRules;
    use crate::membership::group::GroupMember;

    #[test]
    fn a_promotion_is_left_only_if_the_running_nodes_allow_it() {
        // The first members vote, and the last one asks.
        for (voters, members, second, is_left) in [
            (1, &[CaughtUp, CaughtUp][..], 0, false),
            (1, &[CaughtUp, CaughtUp, CaughtUp], 0, true),
            (1, &[CaughtUp, CaughtUp, Behind], 0, true),
            (1, &[CaughtUp, Behind, CaughtUp], 0, false),
            (1, &[CaughtUp, Silent, CaughtUp], 0, false),
            (2, &[CaughtUp, CaughtUp, CaughtUp], 0, true),
            (3, &[CaughtUp, CaughtUp, CaughtUp], 0, false),
            (3, &[CaughtUp, CaughtUp, CaughtUp, CaughtUp, CaughtUp], 0, false),
            (3, &[CaughtUp, CaughtUp, Silent, CaughtUp], 299, false),
            (3, &[CaughtUp, CaughtUp, Silent, CaughtUp], 300, true),
        ] {
            let mut group = RaftGroup {
                leader: DiskId(0),
                voters: vec![(0..voters).map(DiskId).collect()],
                members: [].into(),
            };
            for (node, &health) in (0_u32..).zip(members) {
                let member = GroupMember { node: NodeId(node), health };
                group.members.insert(DiskId(node.into()), member);
            }
            let rules = MembershipRules { voters_max: 3, absence_max: Duration::from_secs(300) };
            let mut planner = MembershipPlanner::new(rules);
            planner.on_seen(at(0), &group);
            let asking = NodeId(members.len() as u32 - 1);
            let found = planner.has_promotion_left(at(second), asking, &group);
            assert_eq!(found, is_left, "{voters} voters of {members:?} after {second} s");
        }
    }

    #[test]
    fn a_process_waits_once_and_for_a_limited_time() {
        let mut wait = PromotionWait::default();
        assert!(!wait.is_over());
        wait.on_response(at(100), true);
        wait.on_response(at(129), true);
        assert!(!wait.is_over());

        let mut stalled = wait;
        stalled.on_response(at(130), true);
        assert!(stalled.is_over());

        wait.on_response(at(129), false);
        wait.on_response(at(129), true);
        assert!(wait.is_over());
    }

    fn at(second: u64) -> BootTime {
        BootTime(Duration::from_secs(second))
    }
}
