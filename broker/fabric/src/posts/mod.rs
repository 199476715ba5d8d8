//! The tasks that transmit the frames of lanes over QUIC streams.

mod receiver;
mod sender;
mod service;
mod stream;

use std::sync::Arc;

use bytes::Bytes;
use posthorn_base::count_limit::CountLimit;
use posthorn_types::ids::NodeId;
pub(super) use receiver::Sessions;
use sender::{Inbox, LaneTask, Posted};
pub use service::{PeerStream, PostService, Reply};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::common::Common;
use super::lane::{Held, LANES, PostError, PostRefused};
use super::link::Link;
use super::planes::Plane;
use crate::Destination;

/// Called once with the service's answer, or with how far the frame got. It must not block: it is called by the lane's
/// task, or at once if the post is refused.
pub type PostResponder = Box<dyn FnOnce(Result<Bytes, PostError>) + Send>;

/// The lanes to one peer.
pub(super) struct Lanes {
    budget: Arc<Budget>,
    queues: [mpsc::Sender<Posted>; LANES],
    /// The first incarnation of the peer that was not given up.
    current: watch::Sender<u32>,
}

/// The frames and bytes held for a peer in all its lanes.
pub(super) struct Budget {
    frames_max: u64,
    bytes_max: u64,
    frames: CountLimit,
    bytes: CountLimit,
}

impl Lanes {
    pub(super) fn start(
        common: &Arc<Common>,
        link: &Link,
        node: NodeId,
        address: &Arc<str>,
    ) -> Lanes {
        let limits = &common.settings.limits;
        let budget = Arc::new(Budget {
            frames_max: limits.lane_frames_max as u64,
            bytes_max: limits.lane_bytes_max as u64,
            frames: CountLimit::default(),
            bytes: CountLimit::default(),
        });
        let current = watch::Sender::new(0);
        let queues = std::array::from_fn(|lane| {
            // The budget is the effective limit: it never accepts more frames than this.
            let (queue, posted) = mpsc::channel(limits.lane_frames_max);
            let inbox = Inbox { budget: budget.clone(), posted, current: current.subscribe() };
            let task = LaneTask::new(common, link, inbox, node, lane, address.clone());
            common.tasks.spawn(Plane::Data, task.run());
            queue
        });
        Lanes { budget, queues, current }
    }

    /// Gives up all frames posted to this incarnation of the peer or an earlier one.
    pub(super) fn give_up(&self, incarnation: u32) {
        let next = incarnation.saturating_add(1);
        self.current
            .send_if_modified(|current| std::mem::replace(current, next.max(*current)) < next);
    }

    /// Whether no frames are held for the peer.
    pub(super) fn are_empty(&self) -> bool {
        self.budget.frames.count() == 0
    }

    pub(super) fn post(
        &self,
        address: &Arc<str>,
        Destination { incarnation, order_key }: Destination,
        frame: Bytes,
        reply: PostResponder,
        deadline: Instant,
    ) -> Result<(), (PostRefused, PostResponder)> {
        let bytes = frame.len();
        if !self.budget.take(bytes) {
            return Err((PostRefused::LaneFull, reply));
        }
        let lane = usize::try_from(order_key % LANES as u64).unwrap_or(0);
        let address = address.clone();
        let posted = Posted { address, frame, deadline: deadline.into_std(), incarnation, reply };
        match self.queues[lane].try_send(posted) {
            Ok(()) => Ok(()),
            Err(error) => {
                self.budget.give_back(Held { frames: 1, bytes });
                Err(match error {
                    mpsc::error::TrySendError::Full(posted) => {
                        (PostRefused::LaneFull, posted.reply)
                    }
                    mpsc::error::TrySendError::Closed(posted) => {
                        (PostRefused::Closed, posted.reply)
                    }
                })
            }
        }
    }
}

impl Budget {
    fn take(&self, bytes: usize) -> bool {
        if !self.frames.try_add(1, self.frames_max) {
            return false;
        }
        let fits = self.bytes.try_add(bytes as u64, self.bytes_max);
        if !fits {
            self.frames.subtract(1);
        }
        fits
    }

    fn give_back(&self, held: Held) {
        self.frames.subtract(held.frames as u64);
        self.bytes.subtract(held.bytes as u64);
    }
}

/// The limits on sizes are far below 2^32.
fn wire_size(bytes: usize) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX)
}
