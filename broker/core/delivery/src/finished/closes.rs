//! Remembers *final closes*: those by which a backend has closed a connection for good. A client
//! that has missed the Close frame learns of it when it tries to resume, at any node.
//!
//! The node that has the connection notifies all current [`NodeRun`]s. A run *fetches* the closes
//! from another run, page by page, in two cases:
//!
//! * It is new, and so has missed the earlier closes.
//! * It has *paused*: it was without its lease (the cluster's permission to act), as in a stall. A
//!   client may then reconnect before the run has read the notifications from that time.
//!
//! The *key* of a close is a hash of the client's reconnection token. On the wire, the key is the
//! field `Close::token`.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_types::close::CloseFrame;
use posthorn_types::hash::Sha256;
use posthorn_types::ids::NodeRun;
use posthorn_types::sync::Mutex;

use crate::host::{Host, LeaseStatus};
use crate::peers::rpc::{Close, Closes, Reply, Rpc, Verdict};
use crate::peers::{DEFAULT_LANE, Peers};
use crate::settings::{CHANGE_TIMEOUT, REVIEW_INTERVAL};

/// The most closes that a node remembers. The oldest is forgotten first.
const KEPT_MAX: usize = 100_000;
/// The most closes in one request or response.
const BATCH_MAX: usize = 1000;
/// The key at which a fetch from one source begins.
const FIRST_KEY: u64 = 0;
const SEND_TIMEOUT: Duration = Duration::from_secs(30);

/// The recent final closes of the whole cluster, as this node knows them.
pub struct FinalCloses<H: Host> {
    host: Arc<H>,
    peers: Arc<Peers<H>>,
    kept: Mutex<KeptCloses>,
    /// The local closes that the other runs do not have yet. This node's connections bound their
    /// number.
    unsent: Mutex<Vec<Close>>,
    fetch: Mutex<CloseFetch>,
}

/// The facts that a client needs about the final close of its connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FinalClose {
    pub frame: CloseFrame,
    /// The sequence number of the last message that the client should have got. A client that has
    /// not got this message has missed some.
    pub last_owed: Option<u64>,
}

/// The error that this node may still lack some closes, such as those from before its run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StillFetching;

/// The closes by their keys. Only the client with the matching token can learn the reason for a
/// close.
#[derive(Default)]
struct KeptCloses {
    closes: BTreeMap<u64, FinalClose>,
    /// The keys of `closes`, oldest first.
    order: VecDeque<u64>,
}

/// The state of fetching earlier closes from other runs.
#[derive(Default)]
struct CloseFetch {
    /// The last run of this node for which a fetch has begun.
    run: Option<NodeRun>,
    /// The number of fetches in progress.
    in_progress: usize,
    /// The time of the last call of `review` at which this node had its lease. A long gap shows a
    /// pause.
    active_at: Option<Instant>,
}

impl<H: Host> FinalCloses<H> {
    pub(crate) fn new(host: &Arc<H>, peers: &Arc<Peers<H>>) -> Arc<Self> {
        Arc::new(FinalCloses {
            host: host.clone(),
            peers: peers.clone(),
            kept: Mutex::default(),
            unsent: Mutex::default(),
            fetch: Mutex::default(),
        })
    }

    /// Looks up the final close of the connection with this reconnection token. Fails if none is
    /// known, but this node may still lack some.
    pub fn get(self: &Arc<Self>, token: &str) -> Result<Option<FinalClose>, StillFetching> {
        // Without a run, this node gets no notifications and cannot fetch. But its replica of the
        // cluster's directory may still show that a connection has ended, so an unknown close
        // proves nothing.
        let has_run = self.host.lease_status().run.is_some();
        self.review();
        let is_fetching = !has_run || self.fetch.lock().in_progress > 0;
        match self.kept.lock().closes.get(&key_for_token(token)) {
            None if is_fetching => Err(StillFetching),
            close => Ok(close.cloned()),
        }
    }

    /// Remembers the final close of a local connection, and schedules its sending to all other
    /// runs.
    pub(crate) fn add(self: &Arc<Self>, token: &str, close: FinalClose) {
        let key = key_for_token(token);
        let encoded = close.encode(key);
        self.kept.lock().insert(key, close);
        let mut unsent = self.unsent.lock();
        unsent.push(encoded);
        // The first unsent close schedules the sending. Further ones join its batch.
        if unsent.len() == 1 {
            let this = self.clone();
            self.host.after(Duration::ZERO, move || this.send_unsent());
        }
    }

    fn send_unsent(&self) {
        let unsent = mem::take(&mut *self.unsent.lock());
        for run in self.peers.other_runs() {
            for batch in unsent.chunks(BATCH_MAX) {
                let rpc = Rpc::Closed(Closes { all: batch.to_vec() });
                self.peers.call(run, DEFAULT_LANE, rpc, SEND_TIMEOUT, drop);
            }
        }
    }

    /// Remembers closes that another run has sent.
    pub(crate) fn on_closed(&self, closes: Vec<Close>) {
        let mut kept = self.kept.lock();
        for Close { token: key, code, reason, last_owed } in closes {
            let frame = CloseFrame { code: code as u16, reason: reason.into() };
            kept.insert(key, FinalClose { frame, last_owed });
        }
    }

    /// Begins to fetch if this node has a new run, or has paused. It is called every
    /// `REVIEW_INTERVAL`, and before each look-up.
    pub(crate) fn review(self: &Arc<Self>) {
        let LeaseStatus { run, is_held, .. } = self.host.lease_status();
        let now = self.host.now();
        let mut fetch = self.fetch.lock();
        let mut has_paused = false;
        if is_held {
            let previous = fetch.active_at.replace(now);
            has_paused = previous.is_some_and(|at| now > at + 2 * REVIEW_INTERVAL);
        }
        if run.is_none() {
            return;
        }
        let is_new_run = fetch.run != run;
        fetch.run = run;
        if !is_new_run && !has_paused {
            return;
        }
        fetch.in_progress += 1;
        drop(fetch);

        let sources = self.peers.other_runs().into_iter().collect();
        self.clone().fetch_from(sources, FIRST_KEY);
    }

    /// Asks the last of the `sources` for a page of its closes, from `first_key` on. The fetch ends
    /// when no source is left.
    fn fetch_from(self: Arc<Self>, sources: Vec<NodeRun>, first_key: u64) {
        let Some(&source) = sources.last() else {
            self.fetch.lock().in_progress -= 1;
            return;
        };
        let rpc = Rpc::ClosesFrom(first_key);
        self.peers.clone().call_unless_silent(
            source,
            DEFAULT_LANE,
            rpc,
            CHANGE_TIMEOUT,
            move |response| {
                // A failure counts as an empty last page.
                self.on_page(sources, response.unwrap_or_default());
            },
        );
    }

    /// Keeps a page of closes, and fetches the next one. After a source's last page, the fetch is
    /// complete, unless that source may lack some closes itself. Then it goes on with the next
    /// source.
    fn on_page(self: Arc<Self>, mut sources: Vec<NodeRun>, page: Reply) {
        let source_has_all = page.verdict() == Verdict::Done;
        // Only a full page can have a successor.
        let next_key = page.closes.get(BATCH_MAX - 1).and_then(|last| last.token.checked_add(1));
        self.on_closed(page.closes);

        if next_key.is_none() {
            if source_has_all {
                sources.clear();
            } else {
                sources.pop();
            }
        }
        self.fetch_from(sources, next_key.unwrap_or(FIRST_KEY));
    }

    /// Responds to another run's fetch with the closes from `first_key` on. The verdict is
    /// `Unknown` if this node may lack some itself.
    pub(crate) fn page_from(self: &Arc<Self>, first_key: u64) -> Reply {
        self.review();
        let has_all = self.fetch.lock().in_progress == 0;
        let kept = self.kept.lock();
        let page = kept.closes.range(first_key..).take(BATCH_MAX);
        let closes = page.map(|(key, close)| close.encode(*key)).collect();
        Reply { closes, ..Reply::from(if has_all { Verdict::Done } else { Verdict::Unknown }) }
    }
}

impl FinalClose {
    fn encode(&self, key: u64) -> Close {
        let FinalClose { frame: CloseFrame { code, reason }, last_owed } = self;
        Close {
            token: key,
            code: (*code).into(),
            reason: reason.to_string(),
            last_owed: *last_owed,
        }
    }
}

impl KeptCloses {
    fn insert(&mut self, key: u64, close: FinalClose) {
        if self.closes.insert(key, close).is_none() {
            self.order.push_back(key);
        }
        if self.order.len() > KEPT_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.closes.remove(&oldest);
        }
    }
}

/// The key for a reconnection token: the first 8 bytes of its SHA-256 hash.
fn key_for_token(token: &str) -> u64 {
    Sha256::digest(token.as_bytes()).0.first_chunk().copied().map_or(0, u64::from_le_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::*;

    #[test]
    fn a_node_that_has_not_joined_denies_no_close() {
        let node = node(&[OTHER]);
        node.host.has_run.store(false, std::sync::atomic::Ordering::SeqCst);
        assert_eq!(node.closes.get("token"), Err(StillFetching));
    }

    #[test]
    fn a_node_that_has_paused_asks_before_it_denies_a_close() {
        let node = node(&[HERE, OTHER]);
        for _ in 0..2 {
            assert_eq!(node.closes.get("token"), Err(StillFetching));
            node.host.reply("rpc", rpc_reply(Verdict::Done));
            assert_eq!(node.closes.get("token"), Ok(None));
            node.host.pass_ms(3000);
        }
    }
}
