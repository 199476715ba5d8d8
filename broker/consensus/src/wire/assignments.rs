//! Converts assignments to and from their messages, for the log and for snapshots. An
//! [`Assignment`] names the nodes that store the messages of one partition of the topics. The
//! protocol calls its primary node `home`.

use posthorn_cluster::directory::assignments::{
    Assignment, AssignmentChange, AssignmentStep, PartitionId,
};
use posthorn_proto::cluster::v1 as proto;
use posthorn_proto::cluster::v1::home_change::Step as WireStep;

use super::{Wire, WireError, optional};

impl Wire for AssignmentChange {
    type Message = proto::HomeChange;
    const NAME: &'static str = "HomeChange";

    fn to_message(&self) -> proto::HomeChange {
        let (step, standby) = match self.step {
            AssignmentStep::Claim => (WireStep::Claim, None),
            AssignmentStep::TakeOver => (WireStep::TakeOver, None),
            AssignmentStep::Standby(run) => (WireStep::Standby, run.map(|run| run.to_message())),
            AssignmentStep::Swap => (WireStep::Swap, None),
        };
        proto::HomeChange {
            partition: self.partition.into(),
            term: self.term,
            step: step.into(),
            standby,
        }
    }

    fn from_message(message: proto::HomeChange) -> Result<AssignmentChange, WireError> {
        let step = match message.step() {
            WireStep::Claim => AssignmentStep::Claim,
            WireStep::TakeOver => AssignmentStep::TakeOver,
            WireStep::Standby => AssignmentStep::Standby(optional(message.standby)?),
            WireStep::Swap => AssignmentStep::Swap,
            WireStep::Unspecified => {
                return Err(WireError::wrong(Self::NAME, "step", message.step));
            }
        };
        Ok(AssignmentChange { partition: partition(message.partition)?, term: message.term, step })
    }
}

impl Wire for Assignment {
    type Message = proto::Assignment;
    const NAME: &'static str = "Assignment";

    fn to_message(&self) -> proto::Assignment {
        let home = self.primary.map(|run| run.to_message());
        let standby = self.standby.map(|run| run.to_message());
        proto::Assignment { term: self.term, home, standby }
    }

    fn from_message(message: proto::Assignment) -> Result<Assignment, WireError> {
        Ok(Assignment {
            term: message.term,
            primary: optional(message.home)?,
            standby: optional(message.standby)?,
        })
    }
}

/// Converts a partition's number, and fails if it is out of range.
pub(super) fn partition(number: u32) -> Result<PartitionId, WireError> {
    number.try_into().map_err(|_| WireError::wrong(Assignment::NAME, "partition", number))
}
