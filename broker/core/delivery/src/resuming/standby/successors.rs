//! Paces a *drain* (the graceful shutdown of this node), so that its clients do not overload the
//! other nodes.
//!
//! The drain closes each client's socket, and the client resumes at another node. Its connection
//! moves to its *standby*, the node that keeps a copy of it. If all sockets closed at once, the
//! clients would queue up without a connection. It is better that they stay connected here until it
//! is their turn.
//!
//! So only a limited number of closes may be *unserved*. To learn that closes are served, this node
//! sends a request to each other [`NodeRun`]. The response has no content: its timing is the
//! signal. A run delays it for as long as too many resuming clients wait there. When all runs have
//! responded, the closes from before the request count as served.

use std::sync::Arc;

use posthorn_types::ids::NodeRun;
use posthorn_types::sync::Mutex;

use crate::host::Host;
use crate::peers::rpc::Rpc;
use crate::peers::{DEFAULT_LANE, Peers};
use crate::resuming::standby::Standbys;
use crate::settings::CHANGE_TIMEOUT;
use crate::tally::Tally;

/// Paces a drain by the capacity of the nodes that get its connections.
pub struct Successors<H: Host> {
    peers: Arc<Peers<H>>,
    /// Counts the drain's closes, and the connections that are still moving to their standbys.
    standbys: Arc<Standbys<H>>,
    /// The most closes that may be unserved. It also limits the connections that are still moving
    /// to their standbys.
    capacity_max: usize,
    state: Mutex<SuccessorsState>,
}

#[derive(Default)]
struct SuccessorsState {
    /// The number of closes that count as served: those before the last request to which all runs
    /// have responded.
    served: usize,
    /// Whether a request is in flight.
    is_asking: bool,
}

impl<H: Host> Successors<H> {
    pub(crate) fn new(
        peers: &Arc<Peers<H>>,
        standbys: &Arc<Standbys<H>>,
        capacity_max: usize,
    ) -> Arc<Self> {
        Arc::new(Successors {
            peers: peers.clone(),
            standbys: standbys.clone(),
            capacity_max,
            state: Mutex::default(),
        })
    }

    /// Returns how many sockets a drain may close now, and asks the other runs for more if needed.
    /// Call this repeatedly during a drain.
    pub fn poll_capacity(self: &Arc<Self>) -> usize {
        if self.is_any_standby_silent() {
            return 0;
        }

        let closed = self.standbys.drained();
        let mut state = self.state.lock();
        let unserved = closed.saturating_sub(state.served);
        // Ask when half of the capacity is used, so that the responses usually come before it runs
        // out.
        let should_ask = unserved >= self.capacity_max / 2 && !state.is_asking;
        if should_ask {
            state.is_asking = true;
        }
        drop(state);

        if should_ask {
            self.request_capacity(closed);
        }
        self.capacity_max.saturating_sub(unserved.max(self.standbys.departing()))
    }

    /// Whether a standby of this node's connections is *silent*: it has stopped responding. It can
    /// take no connection until it responds again or is evicted, so the drain must wait.
    fn is_any_standby_silent(&self) -> bool {
        let is_silent = |run: NodeRun| self.peers.is_silent(run) && self.peers.is_current(run);
        self.standbys.candidates.used().into_iter().any(is_silent)
    }

    /// Asks all other runs to respond when they have capacity. Once all have responded or failed,
    /// the first `closed` closes count as served.
    ///
    /// The request to a silent run fails quickly, so that run holds the drain up only for a moment.
    /// If it is a standby, [`Successors::poll_capacity`] stops the drain anyway.
    fn request_capacity(self: &Arc<Self>, closed: usize) {
        let this = self.clone();
        let responses = Tally::new((), move |()| {
            *this.state.lock() = SuccessorsState { served: closed, is_asking: false };
        });
        for run in self.peers.other_runs() {
            let responses = responses.split();
            self.peers.call_unless_silent(run, DEFAULT_LANE, Rpc::Room(()), CHANGE_TIMEOUT, |_| {
                responses.finish();
            });
        }
        responses.finish();
    }
}
