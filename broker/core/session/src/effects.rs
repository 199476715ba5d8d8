//! The work that a session leaves to its caller, because the session itself does no I/O.
//!
//! Some of this work concerns the connection's *standby*: another node that keeps a copy of the
//! connection, and can take it over. The standby gets each change as a *record*. The *directory*,
//! the cluster's replicated list of connections, names the standby.

use posthorn_types::ids::NodeRun;
use posthorn_types::message::outcome::{CommandOutcome, CommandResult, DeliverError, Outcome};
use posthorn_types::queues::outbox::{Outbox, OutboxPosition, Progress};
use smallvec::SmallVec;

use crate::record::Record;

/// The work that the caller must do after it has called methods of a session. `R` identifies a
/// caller that waits for an outcome.
pub struct Effects<R> {
    /// Records to send to standbys. They must be sent in this order, and before the records of the
    /// session's next call.
    pub records: SmallVec<OutgoingRecord, 1>,
    /// A change to write to the directory. It must be written before the change of the next call.
    pub change: Option<StandbyChange>,
    /// Callers whose wait has ended, each with its outcome.
    pub responses: SmallVec<(R, CommandOutcome), 1>,
    /// Whether the connection's task must be woken, because it has work.
    pub wakes: bool,
    /// Whether the client has acknowledged messages, and the standby does not know that yet. The
    /// caller must then call `Session::replicate_old_ack` after some seconds.
    pub has_unreplicated_ack: bool,
}

/// A change of a connection's standby in the directory. Its result goes back to the session as a
/// `StandbyEvent`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StandbyChange {
    /// Names this [`NodeRun`] as the standby.
    Name(NodeRun),
    /// Replaces the present standby by `standby`, whose copy begins with the record number `first`.
    Replace { standby: NodeRun, first: u64 },
    /// Removes the standby.
    Remove,
}

/// A record to send, with its receiver and its number among the records for that receiver.
pub struct OutgoingRecord {
    pub standby: NodeRun,
    pub number: u64,
    pub record: Record,
}

impl<R> Default for Effects<R> {
    fn default() -> Effects<R> {
        Effects {
            records: SmallVec::new(),
            change: None,
            responses: SmallVec::new(),
            wakes: false,
            has_unreplicated_ack: false,
        }
    }
}

impl<R> Effects<R> {
    pub fn respond(&mut self, caller: R, outcome: Outcome) {
        self.responses.push((caller, outcome.map(|()| CommandResult::Done)));
    }

    pub fn respond_to_all(&mut self, callers: impl IntoIterator<Item = R>, outcome: Outcome) {
        for caller in callers {
            self.respond(caller, outcome);
        }
    }

    /// Responds to a caller once its message at `position` has reached this `progress`, such as
    /// being written. If too many callers wait already, responds at once that the outcome is
    /// unknown.
    pub(crate) fn respond_when(
        &mut self,
        outbox: &mut Outbox<R>,
        position: OutboxPosition,
        progress: Progress,
        caller: R,
    ) {
        if !outbox.may_wait(position, progress) {
            self.respond(caller, Err(DeliverError::Unknown));
            return;
        }
        // If the message has already reached `progress`, `wait` returns the caller, which gets its
        // response now. Otherwise the outbox keeps the caller, and returns `None`.
        self.respond_to_all(outbox.wait(position, progress, caller), Ok(()));
    }
}
