//! The replicated *directory*, which records the node that owns each connection, and this node's
//! membership in the cluster. The directory is replicated by openraft, and stored in sled. Only
//! this crate uses these two.
//!
//! A [`NodeRun`] renews its *lease* (its permission to act) with *beats*, which are heartbeats to
//! the leader. An evicted run is *fenced*: its node must end everything that the run owned. Each
//! node has a *replica* of the directory.
//!
//! * Reads are local: [`Consensus::replica`]. [`Consensus::barrier`] waits until the replica has
//!   caught up.
//! * Writes go through the leader, in batches: [`Consensus::registrar`].
//! * A node may act only while it holds a lease, unless `cluster.serve_without_quorum` is set:
//!   [`Consensus::lease`].

mod directory;
#[doc(hidden)]
pub mod fuzz;
mod lease;
mod membership;
mod migration;
mod proposals;
mod raft;
mod rejections;
mod salvage;
mod service;
mod status;
mod wire;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{Fatal, RaftError};
use openraft::{Config as RaftConfig, SnapshotPolicy};
use posthorn_cluster::directory::{Applied, BanChange, DirectoryCommand, RunRecord};
use posthorn_cluster::leases::run_lifecycle::LeaseTiming;
use posthorn_cluster::membership::zones::Zones;
use posthorn_config::node::{ClusterSettings, NodeSettings};
use posthorn_fabric::{ControlService, Fabric, Peer, PostService};
use posthorn_proto::cluster::v1::Method;
use posthorn_telemetry::Metrics;
use posthorn_telemetry::load::Load;
use posthorn_types::ids::{CellId, DiskId, NodeId, NodeRun};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{debug, error, info, warn};

use directory::observe::observe;
pub use directory::registrar::Registrar;
use lease::leader::Leadership;
pub use lease::run::FenceRequest;
use lease::run::{LifecycleEvent, RunHolder};
pub use lease::state::LeaseState;
pub use membership::authorize::PeerAuthorizer;
use membership::bootstrap::{Bootstrap, is_first_initial_voter};
use membership::join_loop::JoinLoop;
use membership::members::MembershipControl;
pub use membership::removal::RemovalError;
use membership::seeds::Seeds;
use membership::version_gate::VersionGate;
use membership::versions::{PeerVersions, VersionKeeper};
use proposals::LeaderClient;
pub use raft::barrier::NoQuorum;
use raft::barrier::{Barrier, BarrierKind};
use raft::compaction::Compaction;
use raft::data_dir::{DataDir, check_generation};
pub use raft::data_dir::{DataDirError, free_bytes};
use raft::elections::Elections;
use raft::log_guard::LogGuard;
#[doc(hidden)]
pub use raft::measure;
use raft::network::{FabricNetwork, MemberAddresses};
pub use raft::snapshot::SnapshotError;
pub use raft::state_machine::Replica;
use raft::state_machine::StateMachine;
use raft::store::LogStore;
pub use raft::store::StoreError;
use raft::store::replay::LogReplay;
pub use raft::types::LogPosition;
use raft::types::Raft;
pub use rejections::NOT_A_MEMBER;
pub use salvage::{SalvageError, SalvagedDirectory, salvage_folder};
use service::ConsensusService;
pub use status::{MemberStatus, NotReady, RaftStatus};
pub use wire::Wire;

/// The most entries in one append message. The limit is high, because a follower gets only one
/// message for each round trip and disk sync, however slow these are.
const ENTRIES_PER_MESSAGE_MAX: u64 = 2048;
/// Upper bound for committing the end of this run at shutdown.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout for one attempt of [`Consensus::commit`].
const COMMIT_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// How long to wait for another process that uses the data directory: longer than most drains.
const DATA_DIR_WAIT_MAX: Duration = Duration::from_secs(120);
const DATA_DIR_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// A cheap handle to this node's part in the directory.
#[derive(Clone)]
pub struct Consensus {
    node: NodeId,
    disk: DiskId,
    raft: Raft,
    replica: Replica,
    /// Applies the entries that the replica lacks, for [`Consensus::salvage`].
    log_replay: LogReplay,
    /// Writes this run's changes to the directory, in batches.
    registrar: Registrar,
    barrier: Barrier,
    /// The barrier for [`Consensus::runs_barrier`].
    runs_barrier: Barrier,
    /// The barrier for [`Consensus::prove_replica`].
    proof_barrier: Barrier,
    /// This node's *zone*: a group of nodes that may fail together. Empty if it has none.
    zone: Arc<str>,
    load: Arc<Load>,
    lease_state: Arc<LeaseState>,
    /// Sends proposals and other requests to the leader.
    proposals: LeaderClient,
    members: MembershipControl,
    version_gate: VersionGate,
    /// Tells the task that keeps the lease about events such as a shutdown.
    lifecycle_events: mpsc::Sender<LifecycleEvent>,
}

/// The result of [`Consensus::start`]: Raft is running, but the background tasks are not yet.
pub struct StartedConsensus {
    pub consensus: Consensus,
    /// Serves control calls from other nodes.
    pub service: Arc<dyn ControlService>,
    /// The addresses at which this node looks for its cluster.
    seeds: Seeds,
    /// Requests to end everything that an evicted run owned. [`StartedConsensus::run`] returns it.
    fences: mpsc::Receiver<FenceRequest>,
    /// Set when this node cannot continue. The process must then end, and must not rely on its
    /// latest writes.
    pub failure: watch::Receiver<Option<ConsensusFailure>>,
    tasks: BackgroundTasks,
}

/// Why this node cannot continue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConsensusFailure {
    /// The data directory failed, belongs to another cluster, or disagrees with the leader's log.
    Store(Arc<str>),
    /// This release does not work with the cluster's protocol version, or with its other nodes.
    Incompatible(Arc<str>),
    /// The node was removed from the cluster. After a restart it asks to become a member again.
    Removed,
}

/// Why consensus could not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error("the log in {} cannot be loaded with its snapshots: {error}", dir.display())]
    Loading { dir: PathBuf, error: String },
    #[error("raft: {0}")]
    Raft(String),
    #[error("opening the data directory was interrupted: {0}")]
    Opening(#[from] tokio::task::JoinError),
}

/// The parts that [`StartedConsensus::run`] turns into background tasks.
struct BackgroundTasks {
    bootstrap: Bootstrap,
    join_loop: JoinLoop,
    leadership: Leadership,
    members: MembershipControl,
    /// Joins the cluster as a run, and keeps that run's lease.
    holder: RunHolder,
    lifecycle_events: mpsc::Receiver<LifecycleEvent>,
    /// The sender for `StartedConsensus::failure`.
    failure_sender: watch::Sender<Option<ConsensusFailure>>,
    /// Manages the protocol version that the cluster uses.
    versions: VersionKeeper,
    compaction: Compaction,
    log_guard: LogGuard,
    store: LogStore,
    metrics: Arc<Metrics>,
}

impl Consensus {
    /// Opens the store and starts Raft on it. Sends nothing to other nodes before
    /// [`StartedConsensus::run`].
    pub async fn start(
        node_settings: &NodeSettings,
        settings: &ClusterSettings,
        fabric_address: Arc<str>,
        fabric: Fabric,
        load: Arc<Load>,
        metrics: Arc<Metrics>,
    ) -> Result<StartedConsensus, StartError> {
        let node = node_settings.id;
        let data_dir = node_settings.data_dir.clone();
        let (store, machine) =
            open(node_settings, settings, fabric.cell(), fabric.identity().versions.max).await?;
        let replica = machine.replica();
        let snapshots = machine.snapshots().with_metrics(&metrics);
        let raft_id = store.identity().raft_id;
        fabric.set_disk(DiskId(raft_id));
        let raft = start_raft(settings, &data_dir, &fabric, store.clone(), machine).await?;

        let version_gate = VersionGate::new(raft.clone(), replica.clone(), fabric.clone());
        let leadership = Leadership::new(&version_gate, settings);
        let members = MembershipControl::new(&leadership, node_settings, settings, metrics.clone());
        let seeds = Seeds::new(node, settings, raft.clone(), fabric.clone());
        let elections = Elections::new(raft.clone(), settings.election_timeout_ms.0);
        let proposals =
            LeaderClient::new(raft.clone(), fabric.clone(), leadership.clone(), elections);
        let (fence_sender, fences) = mpsc::channel(1);
        let (lifecycle_events, lifecycle_receiver) = RunHolder::channel();
        let (failed, failure) = watch::channel(None);
        let peer_versions = PeerVersions::default();
        let log_guard = LogGuard::new(&store, &replica, node_settings, settings);

        let service = ConsensusService {
            raft_id,
            fabric_address: fabric_address.clone(),
            raft: raft.clone(),
            elections: proposals.elections.clone(),
            store: store.clone(),
            log_guard: log_guard.clone(),
            leadership: leadership.clone(),
            members: members.clone(),
            may_form: is_first_initial_voter(node, &settings.initial_voters),
            snapshots: snapshots.clone(),
            peer_versions: peer_versions.clone(),
        };
        let consensus = Consensus {
            node,
            disk: DiskId(raft_id),
            raft,
            replica,
            log_replay: LogReplay::new(&store),
            registrar: Registrar::default(),
            barrier: Barrier::new(BarrierKind::Everything, settings.lease_ms.0),
            runs_barrier: Barrier::new(BarrierKind::Runs, settings.lease_ms.0),
            proof_barrier: Barrier::new(BarrierKind::EverythingAndSync, settings.lease_ms.0),
            zone: node_settings.zone.as_deref().unwrap_or_default().into(),

            load,
            lease_state: Arc::new(LeaseState::new(node, settings.serve_without_quorum)),
            proposals,
            members: members.clone(),
            version_gate,
            lifecycle_events,
        };

        let holder =
            RunHolder::new(&consensus, &store, &fabric, &fabric_address, settings, fence_sender);
        let join_loop = JoinLoop::new(&consensus, &store, &fabric_address, seeds.clone());
        let bootstrap =
            Bootstrap { raft_id, fabric_address, seeds: seeds.clone(), store: store.clone() };
        let versions =
            VersionKeeper::new(&consensus, settings, fabric, peer_versions, metrics.clone());
        let compaction =
            Compaction::new(&consensus, &store, snapshots, data_dir, settings, metrics.clone());
        let tasks = BackgroundTasks {
            bootstrap,
            join_loop,
            leadership,
            members,
            holder,
            lifecycle_events: lifecycle_receiver,
            failure_sender: failed,
            versions,
            compaction,
            log_guard,
            store,
            metrics,
        };
        Ok(StartedConsensus {
            consensus,
            service: Arc::new(service),
            seeds,
            fences,
            failure,
            tasks,
        })
    }

    pub fn node(&self) -> NodeId {
        self.node
    }

    /// The data directory that this process holds.
    pub fn disk(&self) -> DiskId {
        self.disk
    }

    /// This node's copy of the directory. It may be behind.
    pub fn replica(&self) -> &Replica {
        &self.replica
    }

    /// Returns the zones of the nodes, as far as this node knows them.
    pub fn zones(&self) -> Arc<Zones> {
        self.proposals.zones()
    }

    /// Whether another node is shutting down. This node learns that after about two beats.
    pub fn is_leaving(&self, node: NodeId) -> bool {
        self.proposals.is_leaving(node)
    }

    /// Whether the replica of a node does not keep up with the log. For another node, this one
    /// learns that after about two beats.
    pub fn is_behind(&self, node: NodeId) -> bool {
        if node == self.node {
            self.lease_state.is_behind()
        } else {
            self.proposals.is_behind(node)
        }
    }

    pub fn registrar(&self) -> &Registrar {
        &self.registrar
    }

    /// Returns how to reach a run. `None` once the directory has dropped it, because it and all its
    /// connections have ended.
    pub fn peer(&self, run: NodeRun) -> Option<Peer> {
        self.replica.read(|directory| Some(peer_of(run, directory.run(run)?)))
    }

    pub fn lease(&self) -> &LeaseState {
        &self.lease_state
    }

    /// Whether the process of a run responds within `timeout`.
    pub async fn reaches(&self, run: NodeRun, timeout: Duration) -> bool {
        let Some(peer) = self.peer(run) else { return false };
        self.proposals.call(&peer, Method::Discover, Bytes::new(), timeout).await.is_ok()
    }

    /// Returns the run under which this node may accept a message or start a call right now.
    pub fn may_act(&self) -> Option<NodeRun> {
        self.lease_state.may_act()
    }

    /// Returns the run that has the lease, or that has just left. This node knows all open
    /// connections of that run. So a connection of that run, or of an earlier run of this node, is
    /// closed if this node does not have it.
    pub fn known_run(&self) -> Option<NodeRun> {
        self.lease_state.held().or_else(|| self.lease_state.left())
    }

    /// Returns a watch that is true while this node is part of a quorum and can register
    /// connections.
    pub fn watch_ready(&self) -> watch::Receiver<bool> {
        self.lease_state.watch_ready()
    }

    /// Returns once the replica has applied everything that was committed before the call. Fails
    /// after `cluster.lease_ms` if this node has no lease or its replica is behind, and otherwise
    /// after three times as long.
    pub async fn barrier(&self) -> Result<(), NoQuorum> {
        self.barrier.wait(&self.lease_state).await
    }

    /// Like [`Consensus::barrier`], but guarantees only that the replica knows the current runs. A
    /// replica with a slow disk passes it, too.
    pub async fn runs_barrier(&self) -> Result<(), NoQuorum> {
        self.runs_barrier.wait(&self.lease_state).await
    }

    /// Like [`Consensus::barrier`], but also shows that the disk works, even if nothing is being
    /// committed.
    pub async fn prove_replica(&self) -> Result<(), NoQuorum> {
        self.proof_barrier.wait(&self.lease_state).await
    }

    /// Commits a change of the bans, like [`Consensus::commit`].
    pub async fn change_bans(&self, run: NodeRun, change: BanChange) -> Option<Applied> {
        self.commit(run, DirectoryCommand::ChangeBans { run, change: Box::new(change) }).await
    }

    /// Commits a command of this run, and retries for as long as the run has its lease. The command
    /// must be safe to repeat.
    ///
    /// Returns `None` if the leader has not confirmed it. It may then still be committed.
    pub async fn commit(&self, run: NodeRun, command: DirectoryCommand) -> Option<Applied> {
        // Retry, so that an election does not fail the command. It may then be committed twice.
        while self.lease_state.held() == Some(run) {
            match self.proposals.propose(command.clone(), COMMIT_ATTEMPT_TIMEOUT).await {
                Ok(applied) => return Some(applied),
                Err(error) => debug!(%error, "cannot commit a change yet; retrying"),
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        None
    }

    /// Marks this node as leaving, and keeps it from standing for election while it has a lease.
    /// Without a lease it may stand again: the others may be unable to elect a leader, because only
    /// this node's log is complete. Never returns.
    pub async fn avoid_election(&self) {
        self.lease_state.is_leaving.store(true, Ordering::Relaxed);
        loop {
            self.raft.runtime_config().elect(self.lease_state.held().is_none());
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Hands leadership to another voter whenever this node leads. Never returns.
    pub async fn lead_no_longer(&self) {
        self.proposals.keep_handing_over().await;
    }

    /// Hands over leadership and ends this run in the directory. Other nodes clean up the
    /// connections that it still owned.
    pub async fn leave(&self) {
        // If the receiver is gone, no run ever began.
        let _ = self.lifecycle_events.send(LifecycleEvent::Leaving).await;
        self.proposals.hand_over().await;

        let Some(run) = self.lease_state.held() else { return };
        // End the lease before the run is evicted from the directory, so that this node never acts
        // for an evicted run.
        self.lease_state.leave(run);

        let deregister = async {
            loop {
                match self.proposals.propose(DirectoryCommand::Evict { run }, LEAVE_TIMEOUT).await {
                    Ok(_) => return,
                    Err(error) => debug!(%run, %error, "cannot deregister yet; retrying"),
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        };
        match tokio::time::timeout(LEAVE_TIMEOUT, deregister).await {
            Ok(()) => info!(%run, "deregistered from the cluster"),
            Err(_) => warn!(%run, "could not deregister from the cluster before shutdown"),
        }
    }

    /// Stops raft on this node.
    pub async fn shut_down(&self) {
        if let Err(error) = self.raft.shutdown().await {
            error!(%error, "raft did not shut down cleanly");
        }
    }
}

impl StartedConsensus {
    /// Wraps the services of this node: requests from other nodes are authorized before they reach
    /// them.
    pub fn authorize(
        &self,
        control: Arc<dyn ControlService>,
        posts: Arc<dyn PostService>,
        metrics: Arc<Metrics>,
    ) -> Arc<PeerAuthorizer> {
        Arc::new(PeerAuthorizer::new(&self.consensus, self.seeds.clone(), control, posts, metrics))
    }

    /// Spawns the tasks that keep this node in the cluster. For each [`FenceRequest`] in the
    /// returned channel, the caller must end everything that the run owned.
    pub fn run(
        self,
        tasks: &TaskTracker,
        stop: &CancellationToken,
    ) -> mpsc::Receiver<FenceRequest> {
        let StartedConsensus { consensus, seeds, fences, tasks: parts, .. } = self;
        let BackgroundTasks { bootstrap, join_loop, leadership, members, holder, .. } = parts;
        let BackgroundTasks { versions, compaction, log_guard, store, metrics, .. } = parts;
        let spawn = |task: futures_util::future::BoxFuture<'static, ()>| {
            let stop = stop.clone();
            tasks.spawn(async move { stop.run_until_cancelled(task).await });
        };

        // Leadership, membership and elections.
        spawn(Box::pin(leadership.watch_runs(metrics.clone())));
        spawn(Box::pin(members.govern()));
        spawn(Box::pin(seeds.call_absent_initial_voters()));
        let elections = consensus.proposals.elections.clone();
        // The error is dropped here, because `raft_failure` reports it.
        spawn(Box::pin(async { drop(elections.campaign().await) }));

        // The services behind this node's reads and writes.
        for barrier in [&consensus.barrier, &consensus.runs_barrier, &consensus.proof_barrier] {
            let proposals = consensus.proposals.clone();
            let replica = consensus.replica.clone();
            spawn(Box::pin(barrier.clone().serve(proposals, replica, store.clone())));
        }
        let registrar = consensus.registrar.clone();
        let events = consensus.lifecycle_events.clone();
        let on_fenced = move |run| drop(events.try_send(LifecycleEvent::Fenced(run)));
        spawn(Box::pin(registrar.serve(consensus.proposals.clone(), metrics.clone(), on_fenced)));

        // Metrics and snapshots.
        spawn(Box::pin(observe(consensus.clone(), metrics)));
        spawn(Box::pin(compaction.run()));
        spawn(Box::pin(log_guard.clone().save_commits()));

        // The last task runs everything that can fail for good, and reports the first failure.
        let BackgroundTasks { lifecycle_events, failure_sender: failed, .. } = parts;
        let lifecycle_sender = consensus.lifecycle_events.clone();
        let raft = consensus.raft.clone();
        spawn(Box::pin(async move {
            let store_failed =
                |error: &dyn std::fmt::Display| ConsensusFailure::Store(error.to_string().into());
            let membership = async {
                if let Err(error) = bootstrap.run().await {
                    return store_failed(&error);
                }
                tokio::select! {
                    error = holder.hold(lifecycle_sender, lifecycle_events) => store_failed(&error),
                    () = Box::pin(join_loop.run()) => ConsensusFailure::Removed,
                }
            };
            let failure = tokio::select! {
                failure = membership => failure,
                failure = store.failure() => store_failed(&failure),
                failure = log_guard.failure() => store_failed(&failure),
                failure = raft_failure(&raft) => store_failed(&failure),
                failure = versions.keep() => failure,
            };
            failed.send_replace(Some(failure));
        }));
        fences
    }
}

/// Resolves when raft stops by itself, for example because it cannot read or write a snapshot.
async fn raft_failure(raft: &Raft) -> String {
    let mut metrics = raft.metrics();
    loop {
        let state = metrics.borrow_watched().running_state.clone();
        if let Err(error) = state {
            return format!("raft stopped: {error}");
        }
        if metrics.changed().await.is_err() {
            return "raft stopped".to_owned();
        }
    }
}

/// Opens the data directory, with its log and its state machine. `version_max` is the highest
/// protocol version that this release supports.
///
/// The log is opened first, because its lock keeps other processes out of the directory.
async fn open(
    node_settings: &NodeSettings,
    settings: &ClusterSettings,
    cell: CellId,
    version_max: u32,
) -> Result<(LogStore, StateMachine), StartError> {
    let path = settings.folder_in(&node_settings.data_dir);
    let node = node_settings.id;
    let cluster = settings.name.clone();
    let free_bytes_min = node_settings.disk_free_bytes_min;
    let root = node_settings.data_dir.clone();
    let generation = settings.generation;
    let opening = move || {
        let data_dir = DataDir::check(&path, node, &cluster, free_bytes_min)?;
        check_generation(&root, generation, version_max)?;
        let store = open_log(&path, version_max)?;
        data_dir.write_owner_file()?;
        data_dir.mark_generation(generation)?;
        // The cell (this cluster's ID among linked clusters) is fixed once the node belongs to a
        // cluster.
        match store.identity().cluster_id {
            Some(_) => data_dir.check_cell(cell)?,
            None => data_dir.set_cell(cell)?,
        }
        Ok((store, StateMachine::open(&path)?))
    };
    tokio::task::spawn_blocking(opening).await?
}

/// Opens the log, and blocks while another process uses the directory. That happens when the
/// replacement of a force-deleted pod starts while the old process still drains.
fn open_log(data_dir: &Path, version_max: u32) -> Result<LogStore, StoreError> {
    let deadline = Instant::now() + DATA_DIR_WAIT_MAX;
    let mut has_logged = false;
    loop {
        match LogStore::open(data_dir, version_max) {
            Err(error @ StoreError::Locked { .. }) if Instant::now() < deadline => {
                if !has_logged {
                    warn!(%error, wait_max = ?DATA_DIR_WAIT_MAX, "waiting for the data directory");
                    has_logged = true;
                }
                std::thread::sleep(DATA_DIR_RETRY_INTERVAL);
            }
            opened => return opened,
        }
    }
}

/// Returns the peer at which `run` can be called. `record` is the directory's record of the run.
fn peer_of(run: NodeRun, record: &RunRecord) -> Peer {
    Peer { node: run.node, disk: record.disk, address: record.fabric_address.clone() }
}

/// Returns how long a leader counts itself as leading after it sent a heartbeat that a quorum has
/// acknowledged. This must exceed two round trips.
fn quorum_silence_max(settings: &ClusterSettings) -> Duration {
    (settings.lease_ms.0 / 2).max(settings.election_timeout_ms.0)
}

/// Starts raft on the opened store. The network reads members' current addresses from raft's own
/// metrics.
async fn start_raft(
    settings: &ClusterSettings,
    data_dir: &Path,
    fabric: &Fabric,
    store: LogStore,
    machine: StateMachine,
) -> Result<Raft, StartError> {
    let failed = |error: &dyn std::fmt::Display| StartError::Raft(error.to_string());
    let raft_id = store.identity().raft_id;
    let config = raft_config(settings).map_err(|error| failed(&error))?;
    let addresses = MemberAddresses::default();
    let network = FabricNetwork {
        fabric: fabric.clone(),
        addresses: addresses.clone(),
        replica: machine.replica(),
    };
    let raft = Raft::new(raft_id, Arc::new(config), network, store, machine).await;
    let raft = raft.map_err(|error| match error {
        RaftError::Fatal(Fatal::StorageError(error)) => {
            StartError::Loading { dir: settings.folder_in(data_dir), error: error.to_string() }
        }
        RaftError::Fatal(_) | RaftError::APIError(_) => failed(&error),
    })?;
    // This cannot fail, because no other place sets the addresses.
    let _ = addresses.set(raft.metrics());
    Ok(raft)
}

fn lease_timing(settings: &ClusterSettings) -> LeaseTiming {
    LeaseTiming {
        lease_max: settings.lease_ms.0,
        beat_interval: settings.lease_renew_interval_ms.0,
        pause_max: settings.pause_max_s.0,
        join_interval: settings.lease_renew_interval_ms.0,
    }
}

fn raft_config(settings: &ClusterSettings) -> Result<RaftConfig, openraft::ConfigError> {
    let millis = |duration: Duration| duration.as_millis() as u64;
    let silence_max = millis(quorum_silence_max(settings));
    let config = RaftConfig {
        cluster_name: settings.name.to_string(),
        heartbeat_interval: millis(settings.heartbeat_ms.0),
        // `Elections` usually starts an election first, and openraft's own timer is a fallback. The
        // timer also covers a leader that can send but not receive: each heartbeat waits for the
        // response to the last one, so that leader falls silent.
        election_timeout_min: silence_max * 4 / 5,
        election_timeout_max: silence_max,
        // Without pre-votes, a node that was disconnected returns with a higher term and deposes
        // the leader.
        enable_pre_vote: Some(true),
        // A restarted leader does not know how much was committed. Without an election, it would
        // serve an outdated directory.
        enable_leader_restore: Some(false),
        // `Compaction` requests the snapshots.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: settings.snapshot_entries / 5,
        max_payload_entries: ENTRIES_PER_MESSAGE_MAX,
        ..RaftConfig::default()
    };
    config.validate()
}
