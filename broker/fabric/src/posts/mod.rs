//! The tasks that transmit *posts* from this node to another node (a *peer*) over QUIC streams.
//!
//! A post is a *frame* of bytes, to which the peer responds with an *answer*. Its *order key*
//! selects one of the *lanes* to the peer, each of which keeps the order of its frames (see
//! `lane`).

mod receiver;
mod sender;
mod service;
mod stream;

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use posthorn_base::count_limit::CountLimit;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::common::FabricCommon;
use super::lane::{LANES, LaneUsage, PostError, PostRefused};
use crate::connections::link::Link;
use crate::datagrams::planes::Plane;
use crate::{Destination, Peer};
pub(super) use receiver::InboundLanes;
use sender::{LaneInputs, LaneTask, PostedFrame};
pub use service::{PeerStream, PostService, Reply};

/// The callback for the outcome of a post: the service's answer, or how far the frame got. It is
/// called once. It must not block, because it is called by the lane's task, or at once if the post
/// is rejected.
pub type PostResponder = Box<dyn FnOnce(Result<Bytes, PostError>) + Send>;

/// The queue through which posts reach the task of one lane.
type LaneQueue = mpsc::Sender<PostedFrame>;

/// The lanes to one peer.
pub(super) struct Lanes {
    budget: Arc<PeerBudget>,
    common: Arc<FabricCommon>,
    /// The connections for posts to this peer, among which the lanes are divided.
    links: Arc<[Link]>,
    peer: Peer,
    /// The queue of each lane. The tasks of all lanes start when the first frame is posted.
    queues: OnceLock<Vec<LaneQueue>>,
    /// The lowest incarnation of the peer whose frames are still sent (see `give_up`). An
    /// *incarnation* is the number of one run of the peer.
    live_incarnation: watch::Sender<u32>,
}

/// Limits the frames and bytes that are held for a peer in all its lanes.
pub(super) struct PeerBudget {
    frames_max: u64,
    bytes_max: u64,
    frames: CountLimit,
    bytes: CountLimit,
}

impl Lanes {
    /// Creates the lanes to a peer. Their tasks start when they are first needed.
    pub(super) fn new(common: &Arc<FabricCommon>, links: Arc<[Link]>, peer: &Peer) -> Lanes {
        let limits = &common.settings.limits;
        let budget = Arc::new(PeerBudget {
            frames_max: limits.lane_frames_max as u64,
            // `lane_bytes_max` is the limit for `LANES` lanes, and `width.lanes` is this node's
            // full number of lanes. The limit grows with that number, because each lane may be
            // filled with the copies of connections that this node replicates to the peer.
            bytes_max: (limits.lane_bytes_max * common.width.lanes / LANES) as u64,
            frames: CountLimit::default(),
            bytes: CountLimit::default(),
        });
        Lanes {
            budget,
            common: common.clone(),
            links,
            peer: peer.clone(),
            queues: OnceLock::new(),
            live_incarnation: watch::Sender::new(0),
        }
    }

    /// Stops sending the frames that were posted to this incarnation of the peer or an earlier one.
    pub(super) fn give_up(&self, incarnation: u32) {
        let first_live = incarnation.saturating_add(1);
        self.live_incarnation.send_if_modified(|current| {
            let is_later = first_live > *current;
            *current = first_live.max(*current);
            is_later
        });
    }

    /// Whether no frames are held for the peer.
    pub(super) fn are_empty(&self) -> bool {
        self.budget.frames.count() == 0
    }

    /// Queues a frame in the lane of its order key. If it is rejected, returns the reason and
    /// `reply`, which has not been called.
    pub(super) fn post(
        &self,
        address: &Arc<str>,
        Destination { incarnation, order_key }: Destination,
        frame: Bytes,
        reply: PostResponder,
        deadline: Instant,
    ) -> Result<(), (PostRefused, PostResponder)> {
        let bytes = frame.len();
        if !self.budget.try_acquire(bytes) {
            return Err((PostRefused::LaneFull, reply));
        }

        let address = address.clone();
        let posted =
            PostedFrame { address, frame, deadline: deadline.into_std(), incarnation, reply };
        match self.queue_for(order_key).try_send(posted) {
            Ok(()) => Ok(()),
            Err(error) => {
                self.budget.release(LaneUsage { frames: 1, bytes });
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

    /// Returns the queue of the lane for `order_key`. The first call starts the lanes.
    fn queue_for(&self, order_key: u64) -> &LaneQueue {
        let spawn_all = || (0..self.common.width.lanes).map(|lane| self.spawn(lane)).collect();
        let queues = self.queues.get_or_init(spawn_all);
        &queues[(order_key % queues.len() as u64) as usize]
    }

    /// Starts the task of a lane, and returns its queue.
    fn spawn(&self, lane: usize) -> LaneQueue {
        // The queue has space for all frames that the budget accepts, so the budget is the
        // effective limit.
        let (queue, posted) = mpsc::channel(self.common.settings.limits.lane_frames_max);
        let inputs = LaneInputs {
            budget: self.budget.clone(),
            posted,
            first_live_incarnation: self.live_incarnation.subscribe(),
        };
        let Peer { node, address, .. } = self.peer.clone();
        let task = LaneTask::new(&self.common, &self.links, inputs, node, lane, address);
        self.common.tasks.spawn(Plane::Data, task.run());
        queue
    }
}

impl PeerBudget {
    /// Charges one frame of this size, and returns whether it fits. If not, nothing is charged.
    fn try_acquire(&self, bytes: usize) -> bool {
        if !self.frames.try_add(1, self.frames_max) {
            return false;
        }
        let fits = self.bytes.try_add(bytes as u64, self.bytes_max);
        if !fits {
            self.frames.subtract(1);
        }
        fits
    }

    fn release(&self, held: LaneUsage) {
        self.frames.subtract(held.frames as u64);
        self.bytes.subtract(held.bytes as u64);
    }
}

/// Converts a size limit to the `u32` in which it is sent to the peer. All limits are far below
/// 2^32.
fn wire_size(bytes: usize) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX)
}
