//! The memory of a node for idempotency keys, shared fairly between APIs, and between the tables of one API.
//!
//! Each API has an account for each kind of key. A table may grow while it and its account together hold at most
//! `FREE_MULTIPLE` times as much as is free. So a large table stops growing before a small one, and a busy API before a quiet one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;

const FREE_MULTIPLE: u64 = 7;

pub struct KeyBudget {
    node: Arc<Node>,
    /// For each API that has needed the budget: the bytes of each kind.
    apis: Mutex<BTreeMap<Arc<str>, Arc<PerKind>>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyKind {
    /// Of the posts to one connection.
    Post,
    /// Of the publishes that have reached this node.
    Publish,
    /// Of the publishes that have reached one connection that can move.
    Carried,
}

/// The part of the budget that one table uses. It is returned when this is dropped.
#[derive(Debug)]
pub(super) struct Share {
    node: Arc<Node>,
    api: Arc<PerKind>,
    kind: KeyKind,
    bytes: u64,
}

#[derive(Debug, Default)]
struct Node {
    bytes_max: u64,
    bytes: AtomicU64,
    dropped: PerKind,
}

type PerKind = [AtomicU64; KeyKind::ALL.len()];

impl KeyKind {
    pub const ALL: [KeyKind; 3] = [KeyKind::Post, KeyKind::Publish, KeyKind::Carried];

    /// Every table may keep this many keys. They do not count in the budget.
    pub const fn allowance(self) -> usize {
        match self {
            KeyKind::Post => 64,
            KeyKind::Publish | KeyKind::Carried => 128,
        }
    }
}

impl KeyBudget {
    pub fn new(bytes_max: u64) -> KeyBudget {
        KeyBudget { node: Arc::new(Node { bytes_max, ..Node::default() }), apis: Mutex::default() }
    }

    pub fn bytes(&self) -> u64 {
        self.node.bytes.load(Relaxed)
    }

    /// The number of keys that were dropped before their time, since the last call.
    pub fn take_dropped(&self, kind: KeyKind) -> u64 {
        self.node.dropped[kind as usize].swap(0, Relaxed)
    }

    pub(super) fn on_dropped(&self, kind: KeyKind, keys: usize) {
        self.node.dropped[kind as usize].fetch_add(keys as u64, Relaxed);
    }

    pub(super) fn share(&self, api: &Arc<str>, kind: KeyKind) -> Share {
        let api = self.apis.lock().entry(api.clone()).or_default().clone();
        Share { node: self.node.clone(), api, kind, bytes: 0 }
    }
}

impl Share {
    /// The most that the table may use, if the others stay as they are.
    pub(super) fn bytes_max(&self) -> u64 {
        let of_others = |all: &AtomicU64| all.load(Relaxed).saturating_sub(self.bytes);
        let free = self.node.bytes_max.saturating_sub(of_others(&self.node.bytes));
        let account = of_others(&self.api[self.kind as usize]);
        // The table's bytes count for itself and for its account, and are no longer free.
        free.saturating_mul(FREE_MULTIPLE).saturating_sub(account) / (FREE_MULTIPLE + 2)
    }

    pub(super) fn set(&mut self, bytes: u64) {
        if bytes != self.bytes {
            for sum in [&self.node.bytes, &self.api[self.kind as usize]] {
                sum.fetch_add(bytes.wrapping_sub(self.bytes), Relaxed);
            }
            self.bytes = bytes;
        }
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.set(0);
    }
}
