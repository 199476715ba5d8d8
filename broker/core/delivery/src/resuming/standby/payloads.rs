//! Stores each message payload only once, however many copies of connections at this node have it.
//!
//! This node is the *standby* for connections of other nodes: it keeps a *copy* of each, with its
//! unacknowledged messages. The owners send these messages in *records*. A broadcast takes memory
//! only once at the owner, but it arrives here in many requests. There are two ways to share it
//! again:
//!
//! * **By content.** A payload that equals one in a cache is replaced by the cached one.
//! * **By name.** An owner that sends the same *frame* (an encoded message) repeatedly gives it a
//!   *name*, which is a number. One record brings both the name and the frame. Later records only
//!   have the name and an empty frame.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::mem;
use std::sync::{Arc, LazyLock, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use posthorn_session::messages::budget::Budget;
use posthorn_session::record::{MessageRecord, NumberedRecord, RECENT_MESSAGES, Record};
use posthorn_types::ids::NodeRun;
use posthorn_types::message::frame::SharedFrame;
use posthorn_types::message::websocket::Message;
use posthorn_types::sync::Mutex;

/// The size of the cache of payloads. A payload's hash selects its slot, where it replaces any
/// other.
const SLOTS: usize = 16 * 1024;
/// A named frame is kept for at least this long after its last use. The node that has given the
/// name stops using it sooner.
const UNUSED_MAX: Duration = Duration::from_secs(5);
/// The most names in one generation of [`NamedFrames`]. Further names are not remembered. A later
/// record that has only such a name is rejected, and the owner then sends that connection's copy
/// again.
const NAMES_MAX: usize = 1 << 20;
/// The `frame_name` of a record whose frame has no name.
const NO_NAME: u64 = 0;

/// Deduplicates the payloads of the messages in records.
pub(super) struct SharedPayloads {
    /// The cache of payloads, by hash. It keeps no payload alive.
    slots: LazyLock<Vec<Mutex<Weak<Bytes>>>>,
    named: Mutex<NamedFrames>,
}

/// The frames that owners have [named](crate::local::frame_names), by the owner's run and the name.
/// They count in the node's memory budget.
///
/// There are two generations. Each *rotation* drops `old`, and makes `new` the old one.
#[derive(Default)]
struct NamedFrames {
    /// The frames that were used since `rotated_at`.
    new: BTreeMap<(NodeRun, u64), SharedFrame>,
    /// The frames that were not used since `rotated_at`. The next rotation drops them.
    old: BTreeMap<(NodeRun, u64), SharedFrame>,
    rotated_at: Option<Instant>,
}

/// Lets a [`Bytes`] keep a cached payload alive.
struct PayloadOwner(Arc<Bytes>);

impl Default for SharedPayloads {
    fn default() -> SharedPayloads {
        SharedPayloads {
            slots: LazyLock::new(|| (0..SLOTS).map(|_| Mutex::default()).collect()),
            named: Mutex::default(),
        }
    }
}

impl SharedPayloads {
    /// Replaces the payloads in a request's messages by shared ones that count in the memory
    /// budget. Also gives each message that has a name its frame.
    ///
    /// Afterwards, a message still has a name only if that name is unknown. The caller must reject
    /// such a message.
    pub(super) fn share(
        &self,
        owner: NodeRun,
        records: &mut [NumberedRecord],
        budget: &Arc<Budget>,
    ) {
        // Pairs of a frame as it has arrived, and its shared replacement. A request often repeats a
        // frame, which then needs no hashing.
        let mut replacements: Vec<(SharedFrame, SharedFrame)> = Vec::new();
        for NumberedRecord { record, .. } in records {
            let Record::Message(message) = record else { continue };
            if message.frame_name != NO_NAME {
                self.resolve_name(owner, message, budget);
                continue;
            }

            let mut recent = replacements.iter().rev().take(RECENT_MESSAGES);
            if let Some((_, shared)) =
                recent.find(|(arrived, _)| arrived.is_clone_of(&message.frame))
            {
                message.frame = shared.clone();
                continue;
            }

            let shared = message.frame.clone().map(|message| self.share_one(message, budget));
            let arrived = mem::replace(&mut message.frame, shared.clone());
            replacements.push((arrived, shared));
        }
    }

    /// Drops the named frames that have not been used for a while.
    pub(super) fn review(&self, now: Instant) {
        let mut named = self.named.lock();
        if named.rotated_at.is_none_or(|at| at + UNUSED_MAX <= now) {
            named.old = mem::take(&mut named.new);
            named.rotated_at = Some(now);
        }
    }

    /// Gives a message the frame that its name stands for, and clears the name. If the message has
    /// brought the frame itself, remembers the frame under that name. If the name is unknown,
    /// leaves the message as it is.
    fn resolve_name(&self, owner: NodeRun, message: &mut MessageRecord, budget: &Arc<Budget>) {
        let key = (owner, message.frame_name);
        let included_frame = if message.frame.bytes() > 0 {
            Some(message.frame.clone().map(|arrived| self.share_one(arrived, budget)))
        } else {
            None
        };
        let NamedFrames { new, old, .. } = &mut *self.named.lock();
        if let Some(frame) = new.get(&key) {
            message.frame = frame.clone();
        } else if let Some(frame) = included_frame.or_else(|| old.remove(&key)) {
            // The name is new, or moves up from the old generation because it is still in use.
            if new.len() < NAMES_MAX {
                new.insert(key, frame.clone());
            }
            message.frame = frame;
        } else {
            // The name is unknown.
            return;
        }
        message.frame_name = NO_NAME;
    }

    /// Returns the message with a shared payload: an equal one from the cache, or else a new one
    /// that counts in the budget.
    fn share_one(&self, message: Message, budget: &Arc<Budget>) -> Message {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(&message.payload);
        let mut slot = self.slots[hash as usize % SLOTS].lock();
        let payload = match slot.upgrade().filter(|cached| **cached == message.payload) {
            Some(cached) => cached,
            None => {
                // Copy the payload, so that it does not keep the request's other records in memory.
                let copied = Message::new(message.kind, message.payload.to_vec());
                Arc::new(budget.charge(copied).payload)
            }
        };
        *slot = Arc::downgrade(&payload);
        Message { payload: Bytes::from_owner(PayloadOwner(payload)), is_charged: true, ..message }
    }
}

impl AsRef<[u8]> for PayloadOwner {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}
