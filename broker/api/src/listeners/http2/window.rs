//! Counts what [`Usage`] needs to size the windows of a listener's connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use posthorn_types::limits::receive_window::{INITIAL_BYTES, Usage};

use crate::listeners::peer::Peer;

/// The totals of one listener.
#[derive(Default)]
pub(crate) struct Windows {
    unread: AtomicUsize,
    authenticated: AtomicUsize,
}

/// The window of one connection.
pub(crate) struct Window {
    unread: Arc<Unread>,
    bytes: usize,
    is_authenticated: bool,
}

/// The bytes that have arrived on one connection, and that their calls have not taken.
pub(super) struct Unread {
    own: AtomicUsize,
    all: Arc<Windows>,
}

impl Window {
    pub(crate) fn new(all: Arc<Windows>) -> Window {
        let unread = Arc::new(Unread { own: AtomicUsize::new(0), all });
        Window { unread, bytes: INITIAL_BYTES, is_authenticated: false }
    }

    pub(super) fn unread(&self) -> Arc<Unread> {
        self.unread.clone()
    }

    /// Returns the size if it has changed.
    pub(super) fn resize(&mut self, peer: &Peer<'_>) -> Option<u32> {
        let Unread { own, all } = &*self.unread;
        if !self.is_authenticated && peer.slot.is_authenticated() {
            self.is_authenticated = true;
            all.authenticated.fetch_add(1, Ordering::Relaxed);
        }
        let usage = Usage {
            is_authenticated: self.is_authenticated,
            own_unread: own.load(Ordering::Relaxed),
            all_unread: all.unread.load(Ordering::Relaxed),
            // A link needs a whole share for its distance, and there are few.
            sharers: if peer.is_link { 1 } else { all.authenticated.load(Ordering::Relaxed) },
        };
        let before = self.bytes;
        self.bytes = usage.window(before);
        (self.bytes != before).then_some(self.bytes as u32)
    }
}

impl Drop for Window {
    fn drop(&mut self) {
        self.unread.all.authenticated.fetch_sub(self.is_authenticated.into(), Ordering::Relaxed);
    }
}

impl Unread {
    pub(super) fn add(&self, bytes: usize) {
        self.own.fetch_add(bytes, Ordering::Relaxed);
        self.all.unread.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn remove(&self, bytes: usize) {
        self.own.fetch_sub(bytes, Ordering::Relaxed);
        self.all.unread.fetch_sub(bytes, Ordering::Relaxed);
    }
}
