//! Lets the copies at this node share a payload that arrives in many requests. So it takes memory once, as at their owner.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::{Arc, LazyLock, Weak};

use bytes::Bytes;
use posthorn_session::budget::Budget;
use posthorn_types::connection::message::Message;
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
    /// The same message, with a payload that counts in the budget.
    pub(super) fn share(&self, message: Message, budget: &Arc<Budget>) -> Message {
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
