//! Chooses the nodes that can keep a *partition*: a set of histories (stored messages of topics)
//! that are placed together. A partition has a *primary* node, and a *standby* with a *copy*, to
//! which the primary sends each change in a *record*.
//!
//! Nodes are identified by their [`NodeRun`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_cluster::directory::assignments::PartitionId;
use posthorn_cluster::directory::placement;
use posthorn_types::ids::NodeRun;
use posthorn_types::sync::Mutex;

use crate::host::Host;
use crate::peers::Peers;

/// How long a run that has failed to hold a copy gets none.
const AVOID_DURATION: Duration = Duration::from_millis(500);

/// Lists the candidates for a partition. It leaves out runs that are silent, behind or leaving, or
/// have just failed.
pub(crate) struct PartitionCandidates<H: Host> {
    host: Arc<H>,
    peers: Arc<Peers<H>>,
    avoided: Mutex<AvoidedRuns>,
}

/// Runs that get no copies.
#[derive(Default)]
struct AvoidedRuns {
    /// The runs that are being drained, which means that they shut down gracefully.
    leaving: BTreeSet<NodeRun>,
    /// The runs that have not accepted a record, with the time of that failure.
    failed: BTreeMap<NodeRun, Instant>,
}

impl<H: Host> PartitionCandidates<H> {
    pub(crate) fn new(host: &Arc<H>, peers: &Arc<Peers<H>>) -> Arc<Self> {
        Arc::new(PartitionCandidates {
            host: host.clone(),
            peers: peers.clone(),
            avoided: Mutex::default(),
        })
    }

    /// The runs that can keep a partition now, the preferred one first.
    pub(crate) fn for_partition(&self, id: PartitionId) -> Vec<NodeRun> {
        let mut runs = self.host.directory(|directory| placement::candidates(directory, id));
        runs.retain(|run| !self.peers.is_unfit(*run));
        let now = self.host.now();
        let avoided = self.avoided.lock();
        let has_failed = |run| avoided.failed.get(run).is_some_and(|at| now < *at + AVOID_DURATION);
        runs.iter()
            .filter(|run| !avoided.leaving.contains(run) && !has_failed(run))
            .copied()
            .collect()
    }

    pub(crate) fn is_leaving(&self, run: NodeRun) -> bool {
        self.avoided.lock().leaving.contains(&run)
    }

    /// Records that a run is being drained.
    pub(crate) fn on_leaving(&self, run: NodeRun) {
        self.avoided.lock().leaving.insert(run);
    }

    /// Records that a run has not accepted a record.
    pub(crate) fn on_failed(&self, run: NodeRun) {
        self.avoided.lock().failed.insert(run, self.host.now());
    }

    pub(crate) fn forget_ended_runs(&self) {
        let mut avoided = self.avoided.lock();
        avoided.leaving.retain(|run| self.peers.is_current(*run));
        avoided.failed.retain(|run, _| self.peers.is_current(*run));
    }
}
