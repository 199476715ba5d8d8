//! One atomic word for each connection, which other threads read without the connection's lock.
//!
//! The word has one of two meanings:
//!
//! * For a connection that this node owns, it is the time of the last message.
//! * For a *copy* of another node's connection, which this node keeps in order to take over, it is
//!   the owner's [`NodeRun`]. That holds only while the copy is *at rest*, which means that no
//!   takeover has begun. A copy at rest gets large broadcasts from
//!   [the log](crate::local::broadcast_log), so a broadcast need not lock it.
//!
//! The two meanings can share a word, because a copy exchanges no messages with a client.

use std::sync::atomic::{AtomicU64, Ordering};

use posthorn_types::ids::NodeRun;

use crate::peers::rpc::{pack, unpack};

/// The bit that marks the word as a run instead of a time. No time in milliseconds has this bit.
const RESTING: u64 = 1 << 63;

/// The time of a connection's last message, or the run that has the connection while this is a copy
/// at rest.
pub(super) struct Activity(AtomicU64);

impl Activity {
    /// `copied_from` is the owner's run for a copy, and `None` for a connection of this node.
    pub(super) fn new(copied_from: Option<NodeRun>) -> Activity {
        match copied_from.map(pack) {
            Some(run) if run & RESTING == 0 => Activity(AtomicU64::new(run | RESTING)),
            // A connection begins with the time 0. So does a copy whose packed run needs the bit
            // `RESTING` itself. That copy never rests, which only costs time.
            Some(_) | None => Activity(AtomicU64::new(0)),
        }
    }

    /// The run that owns the connection, if this is a copy at rest.
    pub(super) fn resting_copy_of(&self) -> Option<NodeRun> {
        // The subtraction clears the bit `RESTING`, and fails if the bit is not set.
        self.0.load(Ordering::SeqCst).checked_sub(RESTING).map(unpack)
    }

    /// Makes a copy at rest an ordinary one. The word then holds the time 0.
    pub(super) fn end_rest(&self) {
        if self.resting_copy_of().is_some() {
            self.0.store(0, Ordering::SeqCst);
        }
    }

    pub(super) fn on_message(&self, now_ms: u64) {
        self.0.store(now_ms, Ordering::Release);
    }

    /// The time of the last message, in milliseconds since 1970-01-01 UTC. It is 0 before the first
    /// message at this node.
    pub(super) fn last_message_at_ms(&self) -> u64 {
        let word = self.0.load(Ordering::Acquire);
        if word < RESTING { word } else { 0 }
    }
}
