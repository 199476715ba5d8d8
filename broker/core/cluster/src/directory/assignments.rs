//! Records which runs keep the histories of which topics. This is a part of the directory.
//!
//! A *history* is the stored messages of a *topic* (a group or another target of publishes). Topics
//! are hashed into *partitions*. The *primary* of a partition is the [`NodeRun`] that numbers its
//! messages. The *standby* keeps a copy, to take over if the primary fails. A standby is named only
//! while it has every message that the primary has delivered or acknowledged.

use std::collections::BTreeMap;
use std::sync::Arc;

use posthorn_types::ids::NodeRun;
use posthorn_types::message::topic::TopicId;

/// One of the 256 partitions.
pub type PartitionId = u8;

/// The assignments of the partitions that were ever used. Cloning is cheap.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Assignments(pub Arc<BTreeMap<PartitionId, Assignment>>);

/// The primary and the standby of one partition. These runs may have ended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Assignment {
    /// A number that grows with each new primary.
    pub term: u64,
    pub primary: Option<NodeRun>,
    pub standby: Option<NodeRun>,
}

/// A run's request to change an assignment. It has no effect if the partition's term is no longer
/// `term`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AssignmentChange {
    pub partition: PartitionId,
    pub term: u64,
    pub step: AssignmentStep,
}

/// How an assignment changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AssignmentStep {
    /// The run becomes the primary, without any history, if the primary and the standby have both
    /// ended.
    Claim,
    /// The standby becomes the primary, without a standby of its own.
    TakeOver,
    /// The primary names another standby, or none.
    Standby(Option<NodeRun>),
    /// The primary and its standby exchange their roles. If the standby has ended, the primary
    /// stays, in a new term.
    Swap,
}

/// Returns the partition that has a topic's history.
pub fn partition_of(TopicId(hash): TopicId) -> PartitionId {
    // Mix the hash first, because the last bytes of a name have little effect on its higher bits.
    (hash.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 56) as PartitionId
}

impl Assignments {
    /// Applies a change that `run` has proposed. Does nothing if the term has changed, or the run
    /// lacks the role for this step.
    pub(crate) fn apply(
        &mut self,
        run: NodeRun,
        AssignmentChange { partition, term, step }: AssignmentChange,
        is_current: impl Fn(&NodeRun) -> bool,
    ) {
        let before = self.0.get(&partition).copied().unwrap_or_default();
        if term != before.term {
            return;
        }

        let primary = before.primary.filter(&is_current);
        let standby = before.standby.filter(&is_current);
        let next_term =
            |primary, standby| Assignment { term: term + 1, primary: Some(primary), standby };
        let after = match step {
            AssignmentStep::Claim if primary.is_none() && standby.is_none() => next_term(run, None),
            AssignmentStep::TakeOver if standby == Some(run) => next_term(run, None),
            AssignmentStep::Standby(standby) if primary == Some(run) => {
                Assignment { standby, ..before }
            }
            AssignmentStep::Swap if primary == Some(run) => match standby {
                Some(standby) => next_term(standby, Some(run)),
                None => next_term(run, None),
            },
            AssignmentStep::Claim
            | AssignmentStep::TakeOver
            | AssignmentStep::Standby(_)
            | AssignmentStep::Swap => return,
        };
        Arc::make_mut(&mut self.0).insert(partition, after);
    }
}
