//! Applies the end of Raft's log to a copy of the *directory* (the replicated state), without
//! asking a leader which entries are committed.
//!
//! A node learns that an entry is committed only after it has stored the entry, and it stores that
//! knowledge later still. So after a crash, a change whose caller was told of its success can lie
//! behind the stored commit index. A backup must have such changes, so all entries are applied. An
//! entry that never was committed belongs to a call with an unknown outcome, which may take effect.

use std::io;
use std::sync::{Arc, Weak};

use openraft::EntryPayload;
use posthorn_cluster::directory::Directory;

use super::{LogDamage, LogStore, READ_BYTES_MAX, StoreState};
use crate::raft::types::{LogId, LogPosition};

/// Replays the entries of one log. It does not keep the log open.
#[derive(Clone)]
pub(crate) struct LogReplay {
    store: Weak<StoreState>,
}

impl LogReplay {
    pub(crate) fn new(store: &LogStore) -> LogReplay {
        LogReplay { store: Arc::downgrade(&store.shared) }
    }

    /// Applies all entries that follow `applied`, the last entry that `directory` includes. Returns
    /// the position of the last entry that it includes then. Blocks.
    pub(crate) fn apply_after(
        &self,
        mut applied: Option<LogId>,
        directory: &mut Directory,
    ) -> io::Result<LogPosition> {
        let store = self.store.upgrade().ok_or_else(|| io::Error::other("the log is closed"))?;
        let end = store.view.lock().last().map_or(0, |last| last.index + 1);
        let mut next = applied.map_or(0, |applied| applied.index + 1);

        while next < end {
            let entries = store.read(next..end, READ_BYTES_MAX)?;
            if entries.first().is_none_or(|first| first.log_id.index != next) {
                return Err(io::Error::other(LogDamage::EntryMissing { index: next }));
            }
            next += entries.len() as u64;
            for entry in entries {
                // A snapshot from a later leader has overruled the entries of an earlier one.
                if Some(entry.log_id) < applied {
                    continue;
                }
                if let EntryPayload::Normal(proposal) = &entry.payload {
                    directory.apply(proposal.command());
                }
                applied = Some(entry.log_id);
            }
        }
        Ok(applied.into())
    }
}
