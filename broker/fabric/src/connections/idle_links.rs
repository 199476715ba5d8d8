//! Decides when to close a connection to another node (a *peer*) that is not needed.
//!
//! An open connection costs a keep-alive each second, and the number of connections grows with the
//! square of the number of nodes. Between dozens of nodes, the keep-alives would take more CPU time
//! than the clients do. So a node keeps unused connections only to the five peers with the lowest
//! IDs, which are usually Raft's voters.
//!
//! Connections for *posts* (messages for clients) are worth keeping longer: a handshake costs as
//! much as dozens of posts, and every node posts to every other. So once five peers have such a
//! connection, those to further peers are *quiet*: they send few keep-alives, and stay open for
//! much longer. A quiet connection counts as lost if this node sends on it and the peer does not
//! respond.
//!
//! A connection also stays open while a caller waits for something on it ([`LinkUsers`]), and while
//! this node's certificates are about to expire.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use posthorn_base::clock::epoch_ms;
use posthorn_telemetry::Purpose;
use posthorn_telemetry::load::grid;
use posthorn_types::ids::{DiskId, NodeId};
use quinn::Connection;

/// The number of peers whose unused connections stay open, for each purpose.
pub(crate) const KEPT_PEERS: usize = 5;

/// The factor by which the keep-alive interval and the timeouts of a quiet connection are longer.
pub(crate) const QUIET_FACTOR: u32 = 30;

/// How long before a certificate expires all connections are kept open. After it has expired, a
/// closed connection cannot be opened again.
const EXPIRY_MARGIN_S: u64 = 2 * 24 * 60 * 60;

/// Identifies a peer by its node and its data directory.
type PeerId = (NodeId, DiskId);

/// Counts the open connections that this node has dialed, for each peer.
#[derive(Default)]
pub(crate) struct OpenLinks {
    control: Mutex<BTreeMap<PeerId, usize>>,
    posts: Mutex<BTreeMap<PeerId, usize>>,
}

/// A guard that counts one connection in [`OpenLinks`] until it is dropped.
pub(crate) struct OpenLink<'links> {
    /// The counts for the connection's purpose. `None` for relayed clients, which may be silent for
    /// hours, so their connection is never closed as unused.
    peers: Option<&'links Mutex<BTreeMap<PeerId, usize>>>,
    peer: PeerId,
}

/// Counts the callers that wait for something on a *link* (the task that owns a dialed connection).
/// Each caller holds a reference to the `Arc`.
#[derive(Default)]
pub(crate) struct LinkUsers(Arc<()>);

/// A handle through which a caller registers itself in [`LinkUsers`].
#[derive(Clone)]
pub(crate) struct LinkUsersHandle(Weak<()>);

/// A guard that keeps a link's connection open until it is dropped.
pub(crate) struct LinkInUse {
    _user: Option<Arc<()>>,
}

/// Whether this node's certificates are about to expire, so that all connections must stay open.
/// `expires_at_s` is in seconds since 1970, and `None` if they never expire.
pub(crate) fn certificates_expire_soon(expires_at_s: Option<u64>) -> bool {
    expires_at_s.is_some_and(|at_s| at_s <= epoch_ms() / 1000 + EXPIRY_MARGIN_S)
}

/// Returns once the peer has sent nothing for `silence_max`, although something was sent to it.
pub(crate) async fn wait_until_unresponsive(connection: &Connection, silence_max: Duration) {
    // Returns how many frames that need an acknowledgment were sent, and how many datagrams have
    // arrived.
    let counts = || {
        let stats = connection.stats();
        let sent = stats.frame_tx.stream + stats.frame_tx.reset_stream + stats.frame_tx.ping;
        (sent, stats.udp_rx.datagrams)
    };

    let (mut sent_before, mut received_before) = counts();
    // When we first saw that something was sent, since the peer was last heard.
    let mut silent_since: Option<Instant> = None;
    while silent_since.is_none_or(|since| since.elapsed() < silence_max) {
        grid::tick(silence_max / 5).await;
        let (sent, received) = counts();
        if received != received_before {
            silent_since = None;
        } else if silent_since.is_none() && sent > sent_before {
            silent_since = Some(Instant::now());
        }
        sent_before = sent;
        received_before = received;
    }
}

impl OpenLinks {
    /// Whether a new connection to `peer` is quiet. It is if it carries posts, and [`KEPT_PEERS`]
    /// other peers already have such connections.
    pub(crate) fn is_next_quiet(&self, purpose: Purpose, peer: PeerId) -> bool {
        let posts = self.posts.lock();
        purpose == Purpose::Posts
            && posts.keys().filter(|other| **other != peer).count() >= KEPT_PEERS
    }

    /// Returns the number of peers with a connection for posts.
    pub(crate) fn posted_peers(&self) -> usize {
        self.posts.lock().len()
    }

    /// Counts a connection until the returned guard is dropped.
    pub(crate) fn add(&self, purpose: Purpose, peer: PeerId) -> OpenLink<'_> {
        let peers = match purpose {
            Purpose::Control => Some(&self.control),
            Purpose::Posts => Some(&self.posts),
            Purpose::Clients => None,
        };
        if let Some(peers) = peers {
            *peers.lock().entry(peer).or_default() += 1;
        }
        OpenLink { peers, peer }
    }
}

impl OpenLink<'_> {
    /// Returns once the connection has carried nothing for `time`. Does not return while its peer
    /// is among the [`KEPT_PEERS`] with the lowest IDs.
    pub(crate) async fn wait_until_unused(&self, connection: &Connection, time: Duration) {
        let frames = || {
            let stats = connection.stats();
            stats.frame_tx.stream + stats.frame_rx.stream
        };
        loop {
            let before = frames();
            tokio::time::sleep(time).await;
            // A connection for relayed clients has no counts, so it is never closed here.
            let peers_with_lower_id =
                self.peers.map_or(0, |peers| peers.lock().range(..self.peer).count());
            if peers_with_lower_id >= KEPT_PEERS && frames() == before {
                return;
            }
        }
    }
}

impl Drop for OpenLink<'_> {
    fn drop(&mut self) {
        if let Some(peers) = self.peers
            && let Entry::Occupied(mut count) = peers.lock().entry(self.peer)
        {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

impl LinkUsers {
    pub(crate) fn handle(&self) -> LinkUsersHandle {
        LinkUsersHandle(Arc::downgrade(&self.0))
    }

    /// Whether no caller uses the link. The one remaining reference is that of `self`.
    pub(crate) fn are_none(&self) -> bool {
        Arc::strong_count(&self.0) == 1
    }
}

impl LinkUsersHandle {
    /// Registers a user of the link until the returned guard is dropped.
    pub(crate) fn add(&self) -> LinkInUse {
        LinkInUse { _user: self.0.upgrade() }
    }
}
