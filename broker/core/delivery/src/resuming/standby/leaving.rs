//! Asks the other nodes to move the copies of their connections away from this node, while it is
//! being *drained* (shut down gracefully).
//!
//! This node is the *standby* of these connections: it keeps their copies, in order to take over if
//! their owner fails. Without the request, all these connections would lose their copy together
//! when this node leaves, and would be unprotected until each gets a new one.

use std::collections::BTreeMap;
use std::sync::Arc;

use posthorn_types::ids::NodeRun;
use posthorn_types::sync::Mutex;

use crate::host::Host;
use crate::peers::rpc::{Rpc, is_done};
use crate::peers::{DEFAULT_LANE, Peers};
use crate::resuming::standby::Standbys;
use crate::resuming::standby::copies::Copies;
use crate::settings::{CHANGE_TIMEOUT, RETRY_PAUSE};

/// Tracks which runs have moved their copies away from this node during its drain.
pub struct LeavingStandby<H: Host> {
    host: Arc<H>,
    peers: Arc<Peers<H>>,
    standbys: Arc<Standbys<H>>,
    copies: Arc<Copies<H>>,
    /// The runs that were asked, and whether each has finished.
    asked: Mutex<BTreeMap<NodeRun, bool>>,
}

impl<H: Host> LeavingStandby<H> {
    pub(crate) fn new(
        host: &Arc<H>,
        peers: &Arc<Peers<H>>,
        standbys: &Arc<Standbys<H>>,
        copies: &Arc<Copies<H>>,
    ) -> Arc<Self> {
        Arc::new(LeavingStandby {
            host: host.clone(),
            peers: peers.clone(),
            standbys: standbys.clone(),
            copies: copies.clone(),
            asked: Mutex::default(),
        })
    }

    /// Asks each other run to move its copies, and returns a count of what the drain must still
    /// wait for. Call this repeatedly during a drain, until it returns 0: then no copy is moving to
    /// or from another node.
    pub fn hand_over_copies(self: &Arc<Self>) -> usize {
        // Without a lease, there is nothing to wait for.
        if !self.host.lease_status().is_held {
            return 0;
        }

        let others = self.peers.other_runs();
        // This node's own connections that are still moving to other nodes.
        let mut pending = self.standbys.departing();
        // An owner may just have been evicted. This node must then take its connections over first.
        if self.copies.may_have_orphans() {
            pending += 1;
        }
        let mut asked = self.asked.lock();
        for run in others {
            let has_finished = *asked.entry(run).or_insert_with(|| {
                self.ask(run);
                false
            });
            // If no copy is left here, do not wait for the run to finish. Its last copies may still
            // be on their way to their new standby, but this node cannot help with that.
            if !has_finished && !self.copies.by_id.is_empty() {
                pending += 1;
            }
        }
        pending
    }

    /// Asks a run to move its copies. If the run does not respond that it has finished, it is
    /// removed from `asked` after a pause, so that the next call asks it again.
    fn ask(self: &Arc<Self>, run: NodeRun) {
        let this = self.clone();
        self.peers.call_unless_silent(
            run,
            DEFAULT_LANE,
            Rpc::Leaving(()),
            CHANGE_TIMEOUT,
            move |response| {
                if is_done(&response) {
                    this.asked.lock().insert(run, true);
                } else {
                    this.host.clone().after(RETRY_PAUSE, move || {
                        this.asked.lock().remove(&run);
                    });
                }
            },
        );
    }
}
