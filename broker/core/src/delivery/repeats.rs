//! Remembers the idempotency keys of the messages that this node has given to its members.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

use crate::connection::recent::{AGE_MAX, Fingerprint};

/// For each API. The oldest is dropped first.
const KEYS_MAX: usize = 256 * 1024;

#[derive(Default)]
pub(super) struct Repeats(Mutex<BTreeMap<Arc<str>, Keys>>);

#[derive(Default)]
struct Keys {
    by_key: BTreeMap<u64, First>,
    /// Oldest first.
    order: VecDeque<(u64, Instant)>,
}

/// The first attempt that arrived with a key.
#[derive(Clone, Copy)]
pub(super) struct First {
    pub(super) fingerprint: Fingerprint,
    /// The connections that this node had taken over by then. It has not seen the later ones.
    pub(super) takeovers: u64,
    pub(super) rejected: u64,
}

impl Repeats {
    /// The first attempt, unless this is the first.
    pub(super) fn on_attempt(
        &self,
        now: Instant,
        (api, key): (&Arc<str>, u64),
        own: First,
    ) -> Option<First> {
        let mut apis = self.0.lock();
        let keys = apis.entry(api.clone()).or_default();
        keys.expire(now);
        if let Some(first) = keys.by_key.get(&key) {
            return Some(*first);
        }
        keys.by_key.insert(key, own);
        keys.order.push_back((key, now));
        None
    }

    pub(super) fn on_rejected(&self, (api, key): (&Arc<str>, u64), rejected: u64) {
        if let Some(first) = self.0.lock().get_mut(api).and_then(|keys| keys.by_key.get_mut(&key)) {
            first.rejected = rejected;
        }
    }

    pub(super) fn expire(&self, now: Instant) {
        self.0.lock().retain(|_, keys| {
            keys.expire(now);
            !keys.order.is_empty()
        });
    }
}

impl Keys {
    fn expire(&mut self, now: Instant) {
        while let Some(&(key, at)) = self.order.front()
            && (self.order.len() > KEYS_MAX || now > at + AGE_MAX)
        {
            self.order.pop_front();
            self.by_key.remove(&key);
        }
    }
}
