//! Collects the changes that this [`NodeRun`] has to write to the directory (the replicated record
//! of all connections), and batches them into updates.
//!
//! Only one update is in flight at a time, so updates cannot overtake each other. Connections that
//! open or close meanwhile are batched in the next update: one Raft log entry for all of them.
//!
//! There are two separate counts. Updates are numbered, so that one that is proposed twice takes
//! effect once. Changes are numbered too, so that a caller can tell when its change is committed.

use std::collections::VecDeque;

use posthorn_types::ids::{ConnectionId, NodeRun};

use crate::directory::assignments::AssignmentChange;
use crate::directory::{ConnectionContext, RunUpdate, TopicChange};

/// Maximum number of changes per update. Enough to commit a burst of new connections at once, and
/// small enough that replicating the update does not delay heartbeats.
const CHANGES_MAX: usize = 1024;
/// An update takes no more changes once its contexts have this many bytes, so its last change may
/// exceed the limit. A *context* is the data for a connection's `$disconnect` call.
const CONTEXT_BYTES_MAX: usize = 256 * 1024;

/// The queue of a run's uncommitted changes.
#[derive(Debug, Default)]
pub struct UpdateBatcher {
    /// Number of the update in flight, or of the last one committed.
    update_number: u64,
    in_flight: Option<RunUpdate>,
    /// The changes for later updates. They are bounded by the number of connections that open and
    /// close, which admission limits.
    waiting: VecDeque<DirectoryChange>,
    /// The number of the last change that was queued.
    last_queued_change: ChangeNumber,
    /// The number of the last change that was committed.
    committed: ChangeNumber,
}

/// The position of a change among all changes of a run. They are committed in this order.
pub type ChangeNumber = u64;

/// One change that a run writes to the directory.
#[derive(Debug)]
pub enum DirectoryChange {
    Opened(ConnectionId, ConnectionContext),
    /// A connection of this run gets another context.
    Amended(ConnectionId, ConnectionContext),
    /// This run takes over a connection for which it was the *standby* (the run that keeps a copy).
    TakenOver(ConnectionId),
    /// This run takes over a connection, and the former owner becomes its standby at the same
    /// moment. This counts as two changes.
    Swapped(ConnectionId, NodeRun),
    /// A connection of this run gets another standby, or none.
    Standby(ConnectionId, Option<NodeRun>),
    Closed(ConnectionId),
    /// This run has its first connection of a topic (such as a group), or has none any more.
    Topic(TopicChange),
    Assignment(AssignmentChange),
}

impl UpdateBatcher {
    /// Queues the entry for a new connection.
    pub fn on_open(
        &mut self,
        connection: ConnectionId,
        context: ConnectionContext,
    ) -> ChangeNumber {
        self.push(DirectoryChange::Opened(connection, context))
    }

    /// Queues the removal of a connection's entry. Either a connection of this run has ended, or
    /// this run has called `$disconnect` for a connection of a run that the cluster has evicted.
    pub fn on_close(&mut self, connection: ConnectionId) -> ChangeNumber {
        self.push(DirectoryChange::Closed(connection))
    }

    /// Returns the update to propose now, unless one is in flight or there are no changes.
    pub fn poll_update(&mut self) -> Option<&RunUpdate> {
        if self.in_flight.is_some() || self.waiting.is_empty() {
            return None;
        }
        self.update_number += 1;
        let update = self.take_changes();
        Some(self.in_flight.insert(update))
    }

    /// The update in flight. If the result of a proposal is unknown, propose the same update again,
    /// with the same number.
    pub fn in_flight(&self) -> Option<&RunUpdate> {
        self.in_flight.as_ref()
    }

    /// Reports that the update in flight was committed, and returns it.
    pub fn on_committed(&mut self) -> Option<RunUpdate> {
        let update = self.in_flight.take()?;
        self.committed += update.len() as ChangeNumber;
        Some(update)
    }

    /// Returns the number of the last committed change. All earlier changes are committed too.
    pub fn committed(&self) -> ChangeNumber {
        self.committed
    }

    /// Number of changes waiting for the next update.
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Queues a change, and returns its number. It is committed once [`UpdateBatcher::committed`]
    /// reaches that.
    pub fn push(&mut self, change: DirectoryChange) -> ChangeNumber {
        // A swap puts two changes in the update: the takeover, and the new standby.
        let change_count = if matches!(change, DirectoryChange::Swapped(..)) { 2 } else { 1 };
        self.last_queued_change += change_count;
        self.waiting.push_back(change);
        self.last_queued_change
    }

    /// Moves waiting changes into a new update, up to its limits.
    fn take_changes(&mut self) -> RunUpdate {
        let mut update = RunUpdate { number: self.update_number, ..RunUpdate::default() };
        let mut context_bytes = 0;
        while update.len() < CHANGES_MAX && context_bytes < CONTEXT_BYTES_MAX {
            match self.waiting.pop_front() {
                Some(DirectoryChange::Opened(connection, context)) => {
                    context_bytes += context.len();
                    update.opened.push((connection, context));
                }
                Some(DirectoryChange::Amended(connection, context)) => {
                    context_bytes += context.len();
                    update.amended.push((connection, context));
                }
                Some(DirectoryChange::TakenOver(connection)) => update.taken_over.push(connection),
                Some(DirectoryChange::Swapped(connection, former)) => {
                    update.taken_over.push(connection);
                    update.standbys.push((connection, Some(former)));
                }
                Some(DirectoryChange::Standby(connection, standby)) => {
                    update.standbys.push((connection, standby));
                }
                Some(DirectoryChange::Closed(connection)) => update.closed.push(connection),
                Some(DirectoryChange::Topic(change)) => update.topics.push(change),
                Some(DirectoryChange::Assignment(change)) => update.assignments.push(change),
                None => break,
            }
        }
        update
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_during_an_update_go_into_the_next_one() {
        let mut update_batcher = UpdateBatcher::default();
        assert_eq!(update_batcher.poll_update(), None, "no changes");
        update_batcher.on_open(id(1), context());
        assert_eq!(update_batcher.poll_update(), Some(&update(1, &[1], &[])));

        update_batcher.on_open(id(2), context());
        update_batcher.on_close(id(1));
        assert_eq!(update_batcher.poll_update(), None, "one is in flight");
        assert_eq!(
            update_batcher.in_flight(),
            Some(&update(1, &[1], &[])),
            "the same, not a new one"
        );

        assert_eq!(update_batcher.on_committed(), Some(update(1, &[1], &[])));
        assert_eq!(update_batcher.poll_update(), Some(&update(2, &[2], &[1])));
    }

    #[test]
    fn the_size_of_an_update_is_limited() {
        let mut update_batcher = UpdateBatcher::default();
        for _ in 0..=CHANGES_MAX {
            update_batcher.on_close(id(1));
        }
        assert_eq!(
            update_batcher.poll_update().map(|update| update.closed.len()),
            Some(CHANGES_MAX)
        );
        update_batcher.on_committed();
        assert_eq!(update_batcher.poll_update().map(|update| update.closed.len()), Some(1));
        update_batcher.on_committed();

        for number in 0..3 {
            update_batcher
                .on_open(id(number), ConnectionContext::from(vec![0; CONTEXT_BYTES_MAX / 2]));
        }
        assert_eq!(update_batcher.poll_update().map(|update| update.opened.len()), Some(2));
    }

    fn update(number: u64, opened: &[u8], closed: &[u8]) -> RunUpdate {
        let opened = opened.iter().map(|number| (id(*number), context())).collect();
        let closed = closed.iter().copied().map(id).collect();
        RunUpdate { number, opened, closed, ..RunUpdate::default() }
    }

    fn id(number: u8) -> ConnectionId {
        ConnectionId::from_random([number; 16])
    }

    fn context() -> ConnectionContext {
        ConnectionContext::from(*b"context")
    }
}
