//! Stops openraft's ticker while it has nothing to do. It ticks five times for each heartbeat, and each tick wakes the thread.
//!
//! A tick does two things: a leader sends a heartbeat if one is due, and another node starts an election if one is due.
//!
//! Invariants:
//!
//! * While the ticker is stopped at a leader, this module sends the heartbeats.
//! * At other nodes, the ticker runs whenever an election can be due.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use openraft::error::Fatal;
use openraft::{Instant as _, ServerState};
use posthorn_runtime::load::grid;
use tokio::time::{Instant, sleep_until};

use super::types::{Raft, TypeConfig};

/// How often a follower checks that heartbeats arrive.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Dropping it starts the ticker again.
pub(crate) struct Ticker(pub(crate) Raft);

impl Ticker {
    /// Returns when raft has stopped.
    pub(crate) async fn run(self) {
        let mut server = self.0.server_metrics();
        loop {
            let (state, has_leader) = {
                let server = server.borrow_and_update();
                (server.state, server.current_leader.is_some())
            };
            let step = async {
                match state {
                    ServerState::Leader => self.lead().await,
                    ServerState::Follower | ServerState::Learner if has_leader => {
                        self.follow().await
                    }
                    _ => {
                        self.0.runtime_config().tick(true);
                        std::future::pending().await
                    }
                }
            };
            tokio::select! {
                Ok(()) = server.changed() => (),
                _ = step => return,
            }
        }
    }

    async fn lead(&self) -> Result<(), Fatal<TypeConfig>> {
        let interval = Duration::from_millis(self.0.config().heartbeat_interval);
        self.0.runtime_config().tick(false);
        loop {
            self.0.trigger().heartbeat().await?;
            grid::tick(interval).await;
        }
    }

    async fn follow(&self) -> Result<(), Fatal<TypeConfig>> {
        // Without the leader's lease, which ends early if the leader hands over.
        let silence_min = Duration::from_millis(self.0.config().election_timeout_min);
        loop {
            let heard_at = self.0.with_raft_state(|state| state.vote_last_modified()).await?;
            let check_at = grid::next_tick(CHECK_INTERVAL);
            let unchecked = check_at - Instant::now();
            let may_elect = heard_at.is_none_or(|at| at.elapsed() + unchecked > silence_min);
            self.0.runtime_config().tick(may_elect);
            sleep_until(check_at).await;
        }
    }
}

impl Drop for Ticker {
    fn drop(&mut self) {
        self.0.runtime_config().tick(true);
    }
}
