//! Lets the copies at this node share a payload that arrives in many requests. So it takes memory once, as at their owner.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::mem;
use std::sync::{Arc, LazyLock, Weak};

use bytes::Bytes;
use posthorn_session::messages::budget::Budget;
use posthorn_session::record::{Numbered, RECENT_MESSAGES, Record};
use posthorn_types::connection::message::Message;
use posthorn_types::message::frame::SharedFrame;
use posthorn_types::sync::Mutex;

/// A payload replaces the one in its slot.
const SLOTS: usize = 16 * 1024;

/// It keeps no payload alive.
pub(super) struct Payloads(LazyLock<Vec<Mutex<Weak<Bytes>>>>);

struct Shared(Arc<Bytes>);

impl Default for Payloads {
    fn default() -> Payloads {
        Payloads(LazyLock::new(|| (0..SLOTS).map(|_| Mutex::default()).collect()))
    }
}

impl Payloads {
    /// Gives the messages of a request payloads that count in the budget.
    pub(super) fn share(&self, records: &mut [Numbered], budget: &Arc<Budget>) {
        // Each frame as it has arrived, and its replacement.
        let mut known: Vec<(SharedFrame, SharedFrame)> = Vec::new();
        for Numbered { record, .. } in records {
            let Record::Message(message) = record else { continue };
            let mut recent = known.iter().rev().take(RECENT_MESSAGES);
            if let Some((_, shared)) =
                recent.find(|(arrived, _)| arrived.is_clone_of(&message.frame))
            {
                message.frame = shared.clone();
                continue;
            }
            let shared = message.frame.clone().map(|message| self.share_one(message, budget));
            known.push((mem::replace(&mut message.frame, shared.clone()), shared));
        }
    }

    fn share_one(&self, message: Message, budget: &Arc<Budget>) -> Message {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(&message.payload);
        let mut slot = self.0[hash as usize % SLOTS].lock();
        let payload =
            slot.upgrade().filter(|known| **known == message.payload).unwrap_or_else(|| {
                // Copied, so that it does not keep the other records in memory.
                Arc::new(
                    budget.charge(Message::new(message.kind, message.payload.to_vec())).payload,
                )
            });
        *slot = Arc::downgrade(&payload);
        Message { payload: Bytes::from_owner(Shared(payload)), is_charged: true, ..message }
    }
}

impl AsRef<[u8]> for Shared {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}
