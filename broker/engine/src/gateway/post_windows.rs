//! Limits the unanswered posts to each destination, so that further ones wait instead of finding a
//! queue full. They wait in order of arrival, and a slow destination delays no other.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use posthorn_types::connection::outbox::Progress;
use posthorn_types::ids::{CellId, NodeId};
use posthorn_types::message::post::Post;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Both windows of a destination fill half of its lanes or its link. Publishes need the rest.
const WINDOW_BYTES: usize = 16 * 1024 * 1024;
/// The memory of a post beside its payload. It also limits their number.
const POST_BYTES: usize = 1024;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Destination {
    Node(NodeId),
    Cell(CellId),
    /// The queue of the posts that wait for the replica.
    Unknown,
}

/// Posts that wait for their clients have a second window, so that slow clients delay only these.
#[derive(Default)]
pub(super) struct PostWindows(Mutex<BTreeMap<(Destination, bool), Arc<Semaphore>>>);

/// The part of a window that one post needs.
pub(super) struct Claim {
    window: Arc<Semaphore>,
    bytes: u32,
}

/// Must be kept until the post is answered, even if its caller has left.
pub(super) type Room = OwnedSemaphorePermit;

impl PostWindows {
    pub(super) fn claim(&self, destination: Destination, post: &Post) -> Claim {
        let overhead = match destination {
            Destination::Node(_) | Destination::Cell(_) => POST_BYTES,
            // That queue takes a quarter as many posts.
            Destination::Unknown => 4 * POST_BYTES,
        };
        let mut windows = self.0.lock();
        let window = windows.entry((destination, post.progress != Progress::Accepted));
        Claim {
            window: window.or_insert_with(|| Arc::new(Semaphore::new(WINDOW_BYTES))).clone(),
            bytes: (post.body.bytes() + overhead).min(WINDOW_BYTES) as u32,
        }
    }
}

impl Claim {
    pub(super) fn take_now(&self) -> Option<Room> {
        self.window.clone().try_acquire_many_owned(self.bytes).ok()
    }

    pub(super) async fn take(self) -> Room {
        self.window.acquire_many_owned(self.bytes).await.expect("no window is closed")
    }
}
