//! Keeps a connection alive while its client tries to resume, but this node cannot serve it.
//!
//! A client that has lost its socket must resume within the *reconnect timeout*, or the node that
//! owns its connection ends it. The client may reconnect to any node, and that node may have to
//! reject the attempt for the moment. That is not the client's fault, but the owner would not know
//! of the attempt. So this node reports it to the owner, which starts the timeout again.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;

use posthorn_types::ids::{ConnectionId, NodeRun};
use posthorn_types::sync::Mutex;

use crate::host::Host;
use crate::peers::rpc::Rpc;
use crate::peers::{DEFAULT_LANE, Peers};
use crate::settings::{CHANGE_TIMEOUT, RETRY_PAUSE};

/// The most connections in one report. A further client is reported at its next attempt.
const CONNECTIONS_MAX: usize = 4096;

/// Collects rejected clients for a moment, and reports them in one request to each owner.
pub(super) struct RejectionReporter<H: Host> {
    host: Arc<H>,
    peers: Arc<Peers<H>>,
    unreported: Mutex<BTreeSet<ConnectionId>>,
}

impl<H: Host> RejectionReporter<H> {
    pub(super) fn new(host: &Arc<H>, peers: &Arc<Peers<H>>) -> Arc<Self> {
        let unreported = Mutex::default();
        Arc::new(RejectionReporter { host: host.clone(), peers: peers.clone(), unreported })
    }

    /// Adds a connection to the next report. The first connection schedules that report.
    pub(super) fn report(self: &Arc<Self>, connection: ConnectionId) {
        let mut unreported = self.unreported.lock();
        if unreported.is_empty() {
            let this = self.clone();
            self.host.after(RETRY_PAUSE, move || this.send());
        }
        if unreported.len() < CONNECTIONS_MAX {
            unreported.insert(connection);
        }
    }

    /// Sends each owner the IDs of its connections. A lost report is not repeated, because the
    /// client's next rejected attempt causes a new one.
    fn send(&self) {
        let connections = mem::take(&mut *self.unreported.lock());
        let mut by_owner = BTreeMap::<NodeRun, Vec<u8>>::new();
        for id in connections {
            // If the owner was evicted, `holder` gives the node that takes the connection over. If
            // there is none, the connection has ended.
            if let Some(owner) =
                self.host.directory(|directory| directory.holder(directory.entry(id)?))
            {
                by_owner.entry(owner).or_default().extend(id.as_bytes());
            }
        }
        for (owner, ids) in by_owner {
            self.peers.call(owner, DEFAULT_LANE, Rpc::Rejected(ids), CHANGE_TIMEOUT, drop);
        }
    }
}
