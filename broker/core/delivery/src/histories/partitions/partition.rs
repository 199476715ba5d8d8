//! One *partition* at one node. A partition is a set of histories (stored messages of topics) that
//! the same two nodes keep: its *primary*, and its *standby*, which takes over if the primary
//! fails.
//!
//! The primary sends each change to its standby as a numbered *record*. It *holds* the call that
//! made the change until the standby has confirmed that record. A record consists of *parts*, each
//! of which changes one history. A new standby first gets an initial copy of all histories, piece
//! by piece. The cluster's directory then *names* it: only from then on is it the partition's
//! standby.
//!
//! The *term* grows whenever the partition gets another primary. Records are numbered within a
//! term, and a standby accepts them only in order.
//!
//! Times are in seconds.

use std::collections::VecDeque;
use std::ops::Bound;

use posthorn_cluster::directory::assignments::AssignmentStep;
use posthorn_types::ids::NodeRun;
use posthorn_types::message::topic::Topic;

use crate::histories::partitions::early_entries::{Overtaker, Overtakers};
use crate::histories::partitions::histories::HistoryStore;
use crate::histories::partitions::interruptions::Interruptions;
use crate::histories::partitions::origins::StampSequence;
use crate::host::BoxThen;
use crate::peers::rpc::{Part, Record, SequenceState, Verdict};

/// A new standby gets about this many bytes in one record.
const COPY_PIECE_BYTES: usize = 64 * 1024;

/// A set of histories that share a primary and a standby, as this node has it.
#[derive(Default)]
pub(super) struct Partition {
    /// The [`NodeRun`] of this node to which all other fields belong.
    pub(super) run: Option<NodeRun>,
    pub(super) role: PartitionRole,
    pub(super) term: u64,
    /// The number of the last record in this term.
    pub(super) last_record_number: u64,
    pub(super) store: HistoryStore,
    /// Numbers the entries that are sent to other cells (linked clusters).
    pub(super) sequence: StampSequence,
    /// The *overtakers*: calls of other cells that wait, because their entries have arrived before
    /// earlier ones.
    pub(super) overtakers: Overtakers,
    /// The histories that publishes have bypassed, and whose readers must be told so.
    pub(super) interruptions: Interruptions,
    /// Set while the directory names neither a primary nor a standby: the term, and the time at
    /// which this node first saw that.
    pub(super) vacancy: Option<(u64, u32)>,
    /// At a primary: the links to the standby, and to the run that is to become it.
    pub(super) links: Vec<StandbyLink>,
    /// The callbacks of the calls that wait for the standby, each with the number of its record. A
    /// callback gets true once the standby has that record, or false if this node is no longer the
    /// primary.
    pub(super) held: VecDeque<(u64, BoxThen<bool>)>,
    /// The calls that were held when the partition was cleared. They get false at the next release.
    abandoned: Vec<BoxThen<bool>>,
    /// The change of the directory that this run has proposed, until this node's replica of the
    /// directory shows its outcome.
    pub(super) proposed: Option<AssignmentStep>,
    /// Whether the primary accepts no calls, so that it can exchange roles with its standby (a
    /// *swap*).
    pub(super) is_swapping: bool,
    /// When this node, as a standby, last got a record.
    pub(super) heard_at: u32,
}

/// This node's role for a partition.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) enum PartitionRole {
    #[default]
    None,
    Primary,
    /// This node is the standby, or is to become it.
    Copy,
}

/// A primary's knowledge of how much one standby has.
pub(super) struct StandbyLink {
    pub(super) run: NodeRun,
    /// Where the initial copy continues. `None` once all of it was sent.
    cursor: Option<CopyCursor>,
    /// The number of the record with the latest piece of the initial copy.
    pub(super) last_piece_number: u64,
    /// The partition's record number when this link was made. Responses to earlier records are for
    /// another link.
    pub(super) since: u64,
    /// The number of the last record that was sent.
    sent: Option<u64>,
    /// The number of the last record that the standby has confirmed.
    pub(super) confirmed: u64,
    /// Whether the directory names the run as the standby.
    pub(super) is_named: bool,
    pub(super) has_failed: bool,
}

/// The progress of an initial copy: the histories before `topic` were sent, and that one up to
/// `offset`.
#[derive(Default)]
struct CopyCursor {
    topic: Option<Topic>,
    offset: u64,
}

/// Records with their receivers. The field `partition` of these records is not set yet.
pub(super) type OutgoingRecords = Vec<(NodeRun, Record)>;

impl Partition {
    /// Drops all histories. A proposal stays, because its outcome is still to come.
    pub(super) fn clear(&mut self) {
        self.abandoned.extend(self.held.drain(..).map(|(_, then)| then));
        self.store.clear();
        self.interruptions = Interruptions::default();
        self.sequence = StampSequence::default();
        self.links.clear();
        self.is_swapping = false;
        self.role = PartitionRole::None;
        self.last_record_number = 0;
    }

    /// Sets this node's current run. If that has changed, drops everything.
    pub(super) fn set_run(&mut self, run: Option<NodeRun>) {
        if self.run != run {
            self.run = run;
            self.clear();
            self.term = 0;
            self.proposed = None;
        }
    }

    /// Whether this node is the primary, and has no working standby.
    pub(super) fn is_alone(&self) -> bool {
        self.role == PartitionRole::Primary
            && !self.links.iter().any(|link| link.is_named && !link.has_failed)
    }

    /// Removes the held calls that may continue, each with whether it has succeeded.
    ///
    /// `leased_run` is this node's run if it holds its lease. Without a lease, the node may have
    /// been evicted, so no call succeeds.
    pub(super) fn take_released_calls(
        &mut self,
        leased_run: Option<NodeRun>,
    ) -> Vec<(BoxThen<bool>, bool)> {
        let mut released: Vec<_> = self.abandoned.drain(..).map(|then| (then, false)).collect();

        // Only the standbys that were sent the whole initial copy must confirm.
        let whole = || self.links.iter().filter(|link| link.is_whole());
        // If the only such standby is not named yet, hold the responses until the directory names
        // it.
        let awaits_naming = whole().next().is_some() && !whole().any(|link| link.is_named);
        let has_lease = leased_run.is_some() && leased_run == self.run;
        if has_lease && !awaits_naming {
            // A primary without such a standby waits for nobody.
            let confirmed = whole().map(|link| link.confirmed).min().unwrap_or(u64::MAX);
            while let Some((_, then)) = self.held.pop_front_if(|(number, _)| *number <= confirmed) {
                released.push((then, true));
            }
        }
        released
    }

    /// Removes the overtakers that must wait no longer, and returns them with the reason for their
    /// rejection: all of them if this node is not the primary, and otherwise those that have waited
    /// too long.
    pub(super) fn take_rejected_overtakers(&mut self, now: u32) -> (Vec<Overtaker>, Verdict) {
        if self.role != PartitionRole::Primary {
            return (self.overtakers.take_all(), Verdict::Refused);
        }
        // The number of the newest entry that a history has from a cell.
        let newest_of = |topic: &Topic, cell| {
            self.store.get(topic).map_or(0, |history| history.origins.get(cell).newest.number)
        };
        (self.overtakers.take_late(now, newest_of), Verdict::Early)
    }

    /// Makes the next record for each standby that needs it. `part` is a change of the history of
    /// `topic`. If it is `None`, the records are empty, and only ask the standby to confirm that
    /// this node is still the primary.
    pub(super) fn make_records(
        &mut self,
        now: u32,
        topic: &Topic,
        part: Option<&Part>,
    ) -> OutgoingRecords {
        self.last_record_number += 1;
        // A part with the epoch 0 removes its history. One with `deletes` deletes the earlier
        // messages.
        let erases_history = part.is_some_and(|part| part.deletes || part.epoch == 0);

        let mut records = OutgoingRecords::new();
        for link in self.links.iter_mut().filter(|link| !link.has_failed) {
            // If the link has a cursor, its initial copy is still in progress.
            if let Some(cursor) = &mut link.cursor {
                // A history that is erased in the middle of its copy is copied again. The standby
                // needs the change too, because it may have a piece of that history already.
                let restarts_copy = cursor.topic.as_ref() == Some(topic) && erases_history;
                if restarts_copy {
                    cursor.offset = 0;
                }
                // Histories are copied in the order of their topics. A change of one that is not
                // completely copied yet is skipped, because the copy will include it.
                let is_history_copied = cursor.topic.as_ref() > Some(topic);
                let needs_record = part.is_some() && (is_history_copied || restarts_copy);
                if !needs_record {
                    continue;
                }
            }
            let parts = part.into_iter().cloned().collect();
            records.push(link.make_record(
                self.term,
                self.last_record_number,
                self.sequence.state(now),
                parts,
            ));
        }
        records
    }

    /// Makes the next record of each initial copy whose last record was confirmed.
    pub(super) fn continue_copies(&mut self, now: u32) -> OutgoingRecords {
        let mut records = OutgoingRecords::new();
        for link in &mut self.links {
            if link.has_failed || link.confirmed < link.last_piece_number {
                continue;
            }
            let Some(CopyCursor { topic, mut offset }) = link.cursor.take() else { continue };
            // Fill the record with parts, from the cursor on, until it is full or no history is
            // left.
            let mut next_history =
                self.store.first_from(topic.as_ref().map_or(Bound::Unbounded, Bound::Included));
            let mut bytes_left = COPY_PIECE_BYTES;
            let mut parts = Vec::new();
            while let Some((topic, history)) = next_history {
                let part = history.part_for_new_standby(now, topic, offset, &mut bytes_left);
                offset = part.end();
                parts.push(Part {
                    unused_s: now.saturating_sub(history.used_at),
                    age_s: now.saturating_sub(history.created_at),
                    ..part
                });
                // This history is complete, so go on with the next one.
                if offset == history.last {
                    next_history = self.store.first_from(Bound::Excluded(topic));
                    offset = 0;
                }
                if bytes_left == 0 {
                    break;
                }
            }

            link.cursor =
                next_history.map(|(topic, _)| CopyCursor { topic: Some(topic.clone()), offset });
            self.last_record_number += 1;
            link.last_piece_number = self.last_record_number;
            records.push(link.make_record(
                self.term,
                self.last_record_number,
                self.sequence.state(now),
                parts,
            ));
        }
        records
    }

    /// Applies a record of the primary at its standby.
    pub(super) fn on_record(&mut self, now: u32, record: &Record) -> Verdict {
        let local = (self.term, self.last_record_number);
        let incoming = (record.term, record.number);
        match record.previous {
            // This run is about to become the primary, so it must confirm nothing more to the old
            // primary.
            _ if matches!(
                self.proposed,
                Some(AssignmentStep::Claim | AssignmentStep::TakeOver)
            ) =>
            {
                return Verdict::Refused;
            }
            // A record without a predecessor begins a new initial copy. It must be newer than this
            // node's state, and a primary yields only to a later term.
            None if incoming > local
                && (self.role != PartitionRole::Primary || record.term > self.term) =>
            {
                self.clear();
            }
            // The record follows the last one that this node has.
            Some(previous)
                if self.role == PartitionRole::Copy && local == (record.term, previous) => {}
            None | Some(_) => return Verdict::Refused,
        }

        self.term = record.term;
        self.last_record_number = record.number;
        self.role = PartitionRole::Copy;
        self.heard_at = now;
        self.sequence = StampSequence::from_state(now, record.sequence.unwrap_or_default());
        for part in &record.parts {
            self.interruptions.on_part(&self.store, part);
            self.store.apply(now, part);
        }
        Verdict::Done
    }
}

impl StandbyLink {
    /// A link to a run that has nothing yet.
    pub(super) fn new(run: NodeRun, since: u64) -> StandbyLink {
        StandbyLink {
            cursor: Some(CopyCursor::default()),
            since,
            sent: None,
            is_named: false,
            ..StandbyLink::to_former_primary(run)
        }
    }

    /// A link after a swap, when the former primary has exactly the same histories as this node.
    pub(super) fn to_former_primary(run: NodeRun) -> StandbyLink {
        StandbyLink {
            run,
            cursor: None,
            last_piece_number: 0,
            since: 0,
            sent: Some(0),
            confirmed: 0,
            is_named: true,
            has_failed: false,
        }
    }

    /// Whether the standby has been sent the whole initial copy.
    pub(super) fn is_whole(&self) -> bool {
        self.cursor.is_none()
    }

    /// Whether the standby has confirmed everything.
    pub(super) fn has_caught_up(&self) -> bool {
        self.is_whole() && self.sent == Some(self.confirmed)
    }

    /// Returns the next record for this link, with its receiver.
    fn make_record(
        &mut self,
        term: u64,
        number: u64,
        sequence: Option<SequenceState>,
        parts: Vec<Part>,
    ) -> (NodeRun, Record) {
        let previous = self.sent.replace(number);
        (self.run, Record { partition: 0, term, number, previous, parts, sequence })
    }
}
