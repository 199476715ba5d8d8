//! Holds the entries that arrive out of order from another *cell* (a linked cluster), until the
//! earlier ones arrive.
//!
//! A *history* stores the messages of a topic as numbered *entries*, and must append those of each
//! cell in order. But each node of another cell forwards entries over its own link. So in a busy
//! history, an entry often overtakes earlier ones. The call with such an entry is an *overtaker*.
//!
//! A rejected entry would have to cross the link again. So overtakers wait here, as long as their
//! history makes progress. Their senders limit their total size. Times are in seconds.

use std::collections::BTreeMap;

use posthorn_types::message::topic::Topic;

use crate::host::BoxThen;
use crate::peers::rpc::{Call, EntryId, Reply};

/// The most calls that wait in one partition.
const WAITING_MAX: usize = 16 * 1024;
/// How long entries wait while their history gets nothing from their cell. Before this time is
/// over, the node that stores the history in that cell begins to resend the missing entries. If
/// that node has no link, the forwarding node must do so after the rejection.
const STALL_MAX_S: u32 = 5;
/// How long an entry waits at most. By then, its call has been repeated or given up.
const AGE_MAX_S: u32 = 15;

/// The calls with early entries that wait in one partition.
#[derive(Default)]
pub(super) struct Overtakers {
    /// The calls by topic, and by the number of their cell.
    queues: BTreeMap<(Topic, u32), OvertakerQueue>,
    len: usize,
}

/// The waiting calls of one cell for one history, by the numbers of their entries.
struct OvertakerQueue {
    by_number: BTreeMap<u64, Overtaker>,
    /// The newest number that the history had of that cell at the last review.
    newest: Option<u64>,
    /// When that number last changed.
    progress_at: u32,
}

/// A call whose entry is early.
pub(super) struct Overtaker {
    pub(super) since: u32,
    pub(super) call: Call,
    pub(super) then: BoxThen<Reply>,
}

impl Overtakers {
    /// Keeps a call whose entry has this ID. Returns a call that must be rejected: this one if too
    /// many wait, or an earlier attempt of it.
    pub(super) fn hold(
        &mut self,
        topic: &Topic,
        id: EntryId,
        call: Overtaker,
    ) -> Option<Overtaker> {
        if self.len >= WAITING_MAX {
            return Some(call);
        }
        let empty =
            OvertakerQueue { by_number: BTreeMap::new(), newest: None, progress_at: call.since };
        let queue = self.queues.entry((topic.clone(), id.cell)).or_insert(empty);
        let earlier = queue.by_number.insert(id.number, call);
        if earlier.is_none() {
            self.len += 1;
        }
        earlier
    }

    /// Removes a call for this topic that is ready now. Only the lowest-numbered entry of each cell
    /// can be ready.
    pub(super) fn take_ready(
        &mut self,
        topic: &Topic,
        is_ready: impl Fn(&Call) -> bool,
    ) -> Option<Overtaker> {
        let queues = self.queues.range_mut((topic.clone(), 0)..=(topic.clone(), u32::MAX));
        let mut oldest = queues.filter_map(|(_, queue)| queue.by_number.first_entry());
        let ready = oldest.find(|entry| is_ready(&entry.get().call))?;
        self.len -= 1;
        Some(ready.remove())
    }

    /// Removes the calls that have waited too long. `newest_of` returns the newest number that a
    /// history has of a cell.
    pub(super) fn take_late(
        &mut self,
        now: u32,
        newest_of: impl Fn(&Topic, u32) -> u64,
    ) -> Vec<Overtaker> {
        let mut late = Vec::new();
        self.queues.retain(|(topic, cell), queue| {
            let newest = newest_of(topic, *cell);
            if queue.newest.is_some_and(|before| before != newest) {
                queue.progress_at = now;
            }
            queue.newest = Some(newest);
            let is_stalled = now >= queue.progress_at + STALL_MAX_S;
            let is_late =
                |_: &u64, call: &mut Overtaker| is_stalled || now >= call.since + AGE_MAX_S;
            late.extend(queue.by_number.extract_if(.., is_late).map(|(_, call)| call));
            !queue.by_number.is_empty()
        });
        self.len -= late.len();
        late
    }

    /// Removes all calls, because this node no longer stores their histories as the primary.
    pub(super) fn take_all(&mut self) -> Vec<Overtaker> {
        let queues = std::mem::take(self).queues.into_values();
        queues.flat_map(|queue| queue.by_number.into_values()).collect()
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }
}
