//! Ranks the other nodes as standbys for this node's connections, and remembers which of them have
//! copies.
//!
//! A *standby* keeps a *copy* of a connection, and takes over if this node fails.

use std::collections::BTreeSet;
use std::sync::Arc;

use posthorn_cluster::directory::placement;
use posthorn_session::Session;
use posthorn_types::ids::NodeRun;
use posthorn_types::sync::Mutex;

use crate::host::Host;
use crate::local::LocalConnections;
use crate::local::handle::Handle;
use crate::peers::Peers;

/// The other runs, as possible standbys.
pub(super) struct StandbyCandidates<H: Host> {
    host: Arc<H>,
    peers: Arc<Peers<H>>,
    local: Arc<LocalConnections<H>>,
    /// The runs that have got copies.
    used: Mutex<BTreeSet<NodeRun>>,
    /// The runs that are being drained (shut down gracefully).
    leaving: Mutex<BTreeSet<NodeRun>>,
}

/// How well a run suits as a standby, the best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum StandbyFitness {
    /// The run is in another zone.
    Apart,
    /// The run is not known to be in another zone.
    Near,
    /// The run has recently failed to respond. `is_near` says that it would otherwise be `Near`.
    Avoided { is_near: bool },
    /// The run is being drained, or its replica of the cluster's directory is behind.
    Leaving,
}

impl<H: Host> StandbyCandidates<H> {
    pub(super) fn new(
        host: &Arc<H>,
        peers: &Arc<Peers<H>>,
        local: &Arc<LocalConnections<H>>,
    ) -> Arc<Self> {
        Arc::new(StandbyCandidates {
            host: host.clone(),
            peers: peers.clone(),
            local: local.clone(),
            used: Mutex::default(),
            leaving: Mutex::default(),
        })
    }

    /// Returns the runs that can be a connection's standby, the best first. Among runs with equal
    /// fitness, the one that has the client's socket and relays it to this node comes first.
    pub(super) fn ranked_for(&self, handle: &Handle<H>) -> Vec<NodeRun> {
        let id = handle.info.connection;
        let mut candidates =
            self.host.directory(|directory| placement::standbys(directory, id, handle.owner));
        candidates.retain(|run| !self.host.is_behind(run.node));
        let relay = handle.read(Session::relay);
        candidates.sort_by_cached_key(|run| (self.fitness(*run), relay != Some(run.node)));
        candidates
    }

    pub(super) fn fitness(&self, run: NodeRun) -> StandbyFitness {
        let is_near = !self.host.zones().are_apart(self.peers.node(), run.node);
        if self.leaving.lock().contains(&run) || self.host.is_behind(run.node) {
            StandbyFitness::Leaving
        } else if self.local.replicator.failed_standbys().avoids(run, self.host.now()) {
            StandbyFitness::Avoided { is_near }
        } else if is_near {
            StandbyFitness::Near
        } else {
            StandbyFitness::Apart
        }
    }

    /// Whether this node can record a new standby in the directory. While its replica is behind, it
    /// could not finish that change.
    pub(super) fn can_name_standbys(&self) -> bool {
        !self.host.is_behind(self.peers.node())
    }

    /// Notes that `run` has got a copy.
    pub(super) fn on_used(&self, run: NodeRun) {
        self.used.lock().insert(run);
    }

    pub(super) fn used(&self) -> BTreeSet<NodeRun> {
        self.used.lock().clone()
    }

    /// Notes that `run` is drained. Returns `false` if that was already known.
    pub(super) fn on_leaving(&self, run: NodeRun) -> bool {
        self.leaving.lock().insert(run)
    }

    /// Forgets the runs that are not in `current`. Returns those of them that had copies.
    pub(super) fn retain(&self, current: &BTreeSet<NodeRun>) -> Vec<NodeRun> {
        self.local.replicator.failed_standbys().retain(current);
        self.leaving.lock().retain(|run| current.contains(run));
        self.used.lock().extract_if(.., |run| !current.contains(run)).collect()
    }
}
