//! Answers the leader's heartbeats while the disk is busy.
//!
//! openraft answers a heartbeat only when all earlier entries are on the disk. With slow disks, the leader would lose its
//! quorum and every node its lease. But the answer promises only this: the node has not voted for a later leader, and its disk
//! has the leader's log up to `prev_log_id`. If an earlier answer has promised the second part, no write is needed.

use std::time::Duration;

use openraft::error::RaftError;
use parking_lot::Mutex;

use super::types::{AppendRequest, AppendResponse, LogId, Raft, RaftVote, TypeConfig};

/// Most heartbeats are answered sooner, without any extra work.
const DISK_WAIT_MAX: Duration = Duration::from_millis(2);

#[derive(Default)]
pub(crate) struct Follower {
    /// A leader's vote and its last entry that are known to be on the disk.
    stored: Mutex<Option<(RaftVote, Option<LogId>)>>,
}

impl Follower {
    pub(crate) async fn append(
        &self,
        raft: &Raft,
        request: AppendRequest,
    ) -> Result<AppendResponse, RaftError<TypeConfig>> {
        let vote = request.vote;
        let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
        let covers = |(voted, stored): (RaftVote, Option<LogId>)| voted == vote && last <= stored;
        let needs_no_write = request.entries.is_empty() && self.stored.lock().is_some_and(covers);
        let still_follows = async {
            tokio::time::sleep(DISK_WAIT_MAX).await;
            // Raft handles this after the heartbeat, which has restarted the time in which it votes for no other node.
            raft.with_raft_state(move |state| *state.vote_ref() == vote).await
        };
        let response = tokio::select! {
            biased;
            response = raft.append_entries(request) => response?,
            Ok(true) = still_follows, if needs_no_write => return Ok(AppendResponse::Success),
        };
        let mut stored = self.stored.lock();
        if response == AppendResponse::Success && !stored.is_some_and(covers) {
            *stored = Some((vote, last));
        }
        Ok(response)
    }
}
