//! Remembers that a backend has closed a connection for good, for a client that has missed the Close frame.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use posthorn_types::connection::CloseFrame;
use posthorn_types::hash::Sha256;
use posthorn_types::sync::Mutex;

use crate::delivery::host::Host;
use crate::delivery::peers::Peers;
use crate::delivery::peers::rpc::{Close, Closes, Rpc};

/// The oldest is forgotten first.
const KEPT_MAX: usize = 100_000;
const BATCH_MAX: usize = 1000;
const SEND_TIMEOUT: Duration = Duration::from_secs(30);

pub struct FinalCloses<H: Host> {
    host: Arc<H>,
    peers: Arc<Peers<H>>,
    kept: Mutex<Kept>,
    /// Bounded by this node's connections.
    unsent: Mutex<Vec<Close>>,
}

/// By the hash of the reconnection token, so that only the client learns the reason.
#[derive(Default)]
struct Kept {
    frames: BTreeMap<u64, CloseFrame>,
    order: VecDeque<u64>,
}

impl<H: Host> FinalCloses<H> {
    pub(crate) fn new(host: &Arc<H>, peers: &Arc<Peers<H>>) -> Arc<Self> {
        let (kept, unsent) = Default::default();
        Arc::new(FinalCloses { host: host.clone(), peers: peers.clone(), kept, unsent })
    }

    pub fn get(&self, token: &str) -> Option<CloseFrame> {
        self.kept.lock().frames.get(&hash(token)).cloned()
    }

    /// A connection of this node was closed.
    pub(crate) fn add(self: &Arc<Self>, token: &str, frame: CloseFrame) {
        let close =
            Close { token: hash(token), code: frame.code.into(), reason: frame.reason.to_string() };
        self.kept.lock().insert(close.token, frame);
        let mut unsent = self.unsent.lock();
        unsent.push(close);
        if unsent.len() == 1 {
            let this = self.clone();
            self.host.after(Duration::ZERO, move || this.send());
        }
    }

    fn send(&self) {
        let unsent = mem::take(&mut *self.unsent.lock());
        for run in self.peers.other_runs() {
            for batch in unsent.chunks(BATCH_MAX) {
                self.peers.call(
                    run,
                    0,
                    Rpc::Closed(Closes { all: batch.to_vec() }),
                    SEND_TIMEOUT,
                    drop,
                );
            }
        }
    }

    pub(crate) fn on_closed(&self, closes: Closes) {
        let mut kept = self.kept.lock();
        for Close { token, code, reason } in closes.all {
            kept.insert(token, CloseFrame { code: code as u16, reason: reason.into() });
        }
    }
}

impl Kept {
    fn insert(&mut self, token: u64, frame: CloseFrame) {
        if self.frames.insert(token, frame).is_none() {
            self.order.push_back(token);
        }
        if self.order.len() > KEPT_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.frames.remove(&oldest);
        }
    }
}

fn hash(token: &str) -> u64 {
    Sha256::of(token.as_bytes()).0.first_chunk().copied().map_or(0, u64::from_le_bytes)
}
