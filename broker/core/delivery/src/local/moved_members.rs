//! Continues a publisher's wait for a member whose connection has moved to another node.
//!
//! The new owner has the message, but may have got it as the standby. It has then responded to the
//! publisher without waiting for the client. So the former owner asks it to wait now.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use posthorn_types::ids::ConnectionId;
use posthorn_types::queues::outbox::Progress;

use crate::host::{Host, Then};
use crate::peers::Peers;
use crate::peers::rpc::{ProgressWait, Rpc, is_done};

/// The longest time that a backend's call may take.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// Asks the new owners of connections.
pub(crate) struct MovedMembers<H: Host> {
    pub(super) host: Arc<H>,
    pub(super) peers: Arc<Peers<H>>,
    /// The number of waits that have no outcome yet.
    pub(super) pending: AtomicUsize,
}

impl<H: Host> MovedMembers<H> {
    /// Calls `then` with whether all messages for the client so far have reached `progress`.
    pub(crate) fn wait(
        self: Arc<Self>,
        id: ConnectionId,
        progress: Progress,
        then: impl Then<bool>,
    ) {
        self.pending.fetch_add(1, Ordering::SeqCst);
        let this = self.clone();
        let then = move |has_reached| {
            then(has_reached);
            this.pending.fetch_sub(1, Ordering::SeqCst);
        };
        self.host.clone().synchronize(None, move |_| {
            let owner = self.host.directory(|directory| directory.holder(directory.entry(id)?));
            let Some(owner) = owner.filter(|run| run.node != self.peers.node()) else {
                return then(false);
            };
            let request = ProgressWait {
                connection: id.as_bytes().to_vec(),
                needs_answer: progress == Progress::Answered,
            };
            let on_reply = move |reply| then(is_done(&reply));
            self.peers.call(owner, id.hash64(), Rpc::WaitFor(request), WAIT_MAX, on_reply);
        });
    }
}
