//! Keeps the order of frames whose key moves to another lane.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::Budget;
use super::sender::Posted;
use crate::lane::{Held, PostError};

/// Holds a new lane back until the peer has answered an empty frame in the lane that had its keys. Each earlier frame has then
/// been delivered, or never will be.
#[derive(Clone)]
pub(super) struct Fence {
    pub(super) former: mpsc::Sender<Posted>,
    pub(super) budget: Arc<Budget>,
}

impl Fence {
    pub(super) async fn pass(
        self,
        address: Arc<str>,
        incarnation: u32,
        deadline: Instant,
    ) -> Result<(), PostError> {
        let (answer, answered) = oneshot::channel();
        let posted = Posted {
            address,
            frame: Bytes::new(),
            deadline: deadline.into_std(),
            incarnation,
            reply: Box::new(|outcome| drop(answer.send(outcome))),
        };
        // The frames that wait for the fence may have used up the budget.
        let _ = self.budget.frames.try_add(1, u64::MAX);
        if self.former.try_send(posted).is_err() {
            self.budget.give_back(Held { frames: 1, bytes: 0 });
        }
        answered.await.unwrap_or(Err(PostError::NotSent)).map(drop)
    }
}
