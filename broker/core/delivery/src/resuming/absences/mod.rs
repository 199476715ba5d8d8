//! Decides from when the *reconnect timeout* of a client without a socket counts.
//!
//! A connection ends if its client does not resume within that timeout. But the timeout must not
//! run while it is the cluster that keeps the client waiting, for example after a node has failed.
//!
//! A node cannot distinguish a client that has left from one that waits in the queue of a load
//! balancer. But it sees whether other clients keep resuming. The timeout begins again whenever one
//! of these is true:
//!
//! * This node is still taking over the connections of an evicted node.
//! * Many resuming clients wait at this node, or another node has just rejected many.
//! * There is a [rush](rushes): many clients that left no later than this one are only now coming
//!   back.
//! * Some node has rejected an attempt of this client, because it could not serve it at that
//!   moment.
//!
//! None of these stays true for ever, so a client that never reconnects still times out.

mod rejections;
mod rushes;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_session::Session;
use posthorn_types::ids::ConnectionId;
use posthorn_types::sync::Mutex;

use crate::host::Host;
use crate::local::LocalConnections;
use crate::local::backlog::BacklogGuard;
use crate::local::handle::Handle;
use crate::peers::Peers;
use crate::resuming::absences::rejections::RejectionReporter;
use crate::resuming::absences::rushes::{RESUMES_MIN, Rushes};

/// Computes when the reconnect timeouts of this node's absent clients begin.
pub struct Absences<H: Host> {
    host: Arc<H>,
    local: Arc<LocalConnections<H>>,
    rejections: Arc<RejectionReporter<H>>,
    recovery_timeout: Duration,
    rushes: Mutex<Rushes>,
    /// When the clients of this node's connections were last rejected.
    rejected_at: Mutex<BTreeMap<ConnectionId, Instant>>,
}

impl<H: Host> Absences<H> {
    pub(crate) fn new(
        host: &Arc<H>,
        peers: &Arc<Peers<H>>,
        local: &Arc<LocalConnections<H>>,
        recovery_timeout: Duration,
    ) -> Arc<Self> {
        Arc::new(Absences {
            host: host.clone(),
            local: local.clone(),
            rejections: RejectionReporter::new(host, peers),
            recovery_timeout,
            rushes: Mutex::new(Rushes::new(recovery_timeout)),
            rejected_at: Mutex::default(),
        })
    }

    /// The time from which a client's reconnect timeout counts. `None` if the client has a socket.
    pub fn counts_from(&self, handle: &Handle<H>) -> Option<Instant> {
        let left_at = handle.read(Session::away_since)?;
        let rejected_at = self.rejected_at.lock().get(&handle.info.connection).copied();
        // `None` is less than any time, so this is the later of the two.
        rejected_at.max(Some(self.rushes.lock().counts_from(left_at)))
    }

    /// Counts a client as resuming, until the result is dropped. While many clients are resuming,
    /// bulk work gives way to them: broadcasts, the copying of connections, and other nodes'
    /// shutdowns.
    pub fn begin_resume(&self) -> BacklogGuard<H> {
        self.local.backlogs.resumes.begin()
    }

    /// Notes that a client has reconnected. Call this before its session is resumed.
    pub fn on_reconnected(&self, now: Instant, handle: &Handle<H>) {
        if let Some(left_at) = handle.read(Session::away_since) {
            self.rushes.lock().on_reconnected(now, left_at);
        }
    }

    /// Notifies a connection's owner, at whichever node, that this node could not serve its client.
    /// The client must have proved its right to the connection.
    pub fn on_rejected(&self, connection: ConnectionId) {
        self.rejections.report(connection);
    }

    /// Handles the report that some node has rejected the clients of these connections.
    /// `connections` has the bytes of their IDs, one after the other.
    pub(crate) fn on_reported(&self, connections: &[u8]) {
        let now = self.host.now();
        let ids = connections.chunks(ConnectionId::BYTES).flat_map(ConnectionId::try_from);
        let local_ids: Vec<_> = ids.filter(|id| self.local.registry.get(*id).is_some()).collect();
        if local_ids.len() >= RESUMES_MIN {
            self.rushes.lock().on_slow(now);
        }
        self.rejected_at.lock().extend(local_ids.into_iter().map(|id| (id, now)));
    }

    /// Call this regularly while connections of an evicted node wait for their takeover.
    pub(crate) fn on_taking_over(&self) {
        self.rushes.lock().on_slow(self.host.now());
    }

    pub(crate) fn review(&self) {
        let now = self.host.now();
        if !self.local.backlogs.resumes.has_capacity() {
            self.rushes.lock().on_slow(now);
        }
        self.rushes.lock().review(now);
        self.rejected_at.lock().retain(|_, at| now < *at + self.recovery_timeout);
    }
}
