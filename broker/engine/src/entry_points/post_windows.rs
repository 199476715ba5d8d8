//! Limits the posts that are in flight to each destination, such as another node. Further posts
//! then wait, instead of finding a queue full.
//!
//! Each destination has a *window*: a number of bytes, of which a post acquires its share as a
//! permit. Posts wait in order of arrival, and a slow destination delays no other.
//!
//! # What slows a backend
//!
//! A post passes three limits. When a later limit is reached, posts pile up in the earlier ones,
//! until the caller cannot send any more.
//!
//! * HTTP/2's windows count the bytes that have arrived, until their call reads them. They are in
//!   `core/types/limits/receive_window`, and `api/listeners/http2` runs them.
//! * The memory for calls counts requests that were read, and unread responses. It is in
//!   `core/types/limits/call_memory`, and `api/checks/bodies/call_charge` charges it.
//! * The window of a destination, in this module, counts its posts until they have a response.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use posthorn_types::message::post::Post;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::entry_points::router::PostDestination;

/// The size of each window. It is a quarter of what the channels to a destination can hold,
/// because publishes need the rest.
const WINDOW_BYTES: usize = 16 * 1024 * 1024;
/// The memory of a post beside its payload. It also limits the number of posts in a window.
const POST_BYTES: usize = 1024;
/// How often a post that waits for its client checks whether its window is filling up.
const DEMAND_INTERVAL: Duration = Duration::from_millis(50);

/// The window of each destination.
#[derive(Default)]
pub(super) struct PostWindows(Mutex<BTreeMap<PostDestination, Arc<Semaphore>>>);

/// The part of a window that one post needs, and has not acquired yet.
pub(super) struct WindowRequest {
    window: Arc<Semaphore>,
    bytes: u32,
}

/// The space of one post in a window. It is kept until the destination has the post, or the post
/// has failed.
pub(super) type WindowPermit = OwnedSemaphorePermit;

impl PostWindows {
    /// Returns what a post needs from the window of its destination. Creates the window if there is
    /// none.
    pub(super) fn request(&self, destination: PostDestination, post: &Post) -> WindowRequest {
        // The queue for unknown connections holds only a quarter as many posts, so each counts four
        // times.
        let overhead =
            if destination == PostDestination::Unknown { 4 * POST_BYTES } else { POST_BYTES };
        let mut windows = self.0.lock();
        let window = windows.entry(destination);
        WindowRequest {
            window: window.or_insert_with(|| Arc::new(Semaphore::new(WINDOW_BYTES))).clone(),
            bytes: (post.body.bytes() + overhead).min(WINDOW_BYTES) as u32,
        }
    }
}

impl WindowRequest {
    pub(super) fn must_wait(&self) -> bool {
        self.window.available_permits() < self.bytes as usize
    }

    pub(super) fn try_acquire(&self) -> Option<WindowPermit> {
        self.window.clone().try_acquire_many_owned(self.bytes).ok()
    }

    pub(super) async fn acquire(self) -> WindowPermit {
        self.window.acquire_many_owned(self.bytes).await.expect("no window is closed")
    }
}

/// Returns once the permit's window is more than half full, so that other posts may soon need its
/// space.
pub(super) async fn wait_for_demand(permit: &WindowPermit) {
    loop {
        tokio::time::sleep(DEMAND_INTERVAL).await;
        if permit.semaphore().available_permits() < WINDOW_BYTES / 2 {
            return;
        }
    }
}
