//! Starts all parts of a node in order of their dependencies, and stops them in reverse order.
//!
//! [`Node::start`] opens the listeners and the data directory. [`Node::run`] then serves until the
//! node is *drained* (shut down gracefully) or fails.
//!
//! The *edge* is the listener for clients, the *engine* connects them with backends, and the
//! *fabric* connects the nodes. The *control plane* is a separate thread for Raft, and for the
//! messages by which the node shows the leader that it is alive. If the cluster has evicted this
//! node's run as failed, the run is *fenced*: it must close its connections.

mod control_plane;
mod drain;
mod files;
mod runbook;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{join_all, join3};
use posthorn_api::{self as api, Admin, Api, EdgeCalls};
use posthorn_authorization::callers::Callers;
use posthorn_base::descriptors::Shares;
use posthorn_base::draining::Draining;
use posthorn_base::probed::probed;
use posthorn_config::Config;
use posthorn_config::node::NodeSettings;
use posthorn_consensus::{Consensus, ConsensusFailure, FenceRequest, StartError, StartedConsensus};
use posthorn_edge::{self as edge, Edge, MemoryListener};
use posthorn_engine::entry_points::{Engine, EngineLimits};
use posthorn_engine::operator::{LoadedFiles, Operator};
use posthorn_engine::services::Services;
use posthorn_fabric::{Fabric, FabricError, FabricSettings, ProtocolVersions};
use posthorn_integration::network::egress::EgressPolicy;
use posthorn_integration::network::forward_proxy::ForwardProxy;
use posthorn_stages::{ReloadState, Stages};
use posthorn_telemetry::load::Load;
use posthorn_telemetry::{Exporter, Metrics, Registry, SpanExportError, SpanSender};
use posthorn_tls::{BackendTls, ServerTls, TlsError};
use posthorn_types::close::CloseCause;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{info, warn};

use crate::node::control_plane::ControlPlane;
pub use crate::node::files::CertificateWarning;
use crate::node::files::{backend_tls, collector_roots, fabric_files, listener_tls, load_cell};
use crate::reload::{
    ConfigReloader, ReloadReports, ReloadTargets, WatchedFiles, follow_other_nodes,
    save_definitions,
};

/// Maximum time for background tasks to finish during shutdown. The API calls of a node that has
/// failed get the same time.
const TASK_GRACE: Duration = Duration::from_secs(5);
/// Maximum time that the API listener waits while the node asks the others which API files to
/// serve. It is limited because operators must also reach a node that cannot join.
const API_DELAY_MAX: Duration = Duration::from_secs(10);
/// Maximum time for a fenced run's connections to end, in addition to the time that each may take
/// to close.
const FENCE_GRACE: Duration = Duration::from_secs(10);

/// A node that listens on its ports, but has not contacted any other node yet.
pub struct Node {
    config: Config,
    listening: Listening,
    listeners: Listeners,
    /// How the limit of open files is divided among clients, API callers and backends.
    descriptor_shares: Shares,
    exporter: Exporter,
    fabric: Fabric,
    engine: Arc<Engine>,
    /// Raft, which is running, and its background tasks, which are not yet.
    started_consensus: StartedConsensus,
    edge_tls: Option<Arc<ServerTls>>,
    api_tls: Option<Arc<ServerTls>>,
    callers: Arc<Callers>,
    /// TLS settings that are reloaded when their files change.
    watched_certificates: Vec<WatchedFiles>,
    reload_state: ReloadState,
    /// Sends spans to the collector. `None` if the node records no traces.
    span_sender: Option<SpanSender>,
    control_plane: ControlPlane,
    /// Where to send the listener for clients without sockets. Only benchmarks set it.
    memory_listener: Option<oneshot::Sender<MemoryListener>>,
}

/// The addresses on which a node listens, including ports chosen by the system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Listening {
    pub edge: SocketAddr,
    pub api: SocketAddr,
    pub admin: SocketAddr,
    pub fabric: SocketAddr,
}

/// The node's three TCP listeners, which are open but do not accept connections yet.
struct Listeners {
    edge: TcpListener,
    api: TcpListener,
    admin: TcpListener,
}

/// The limits of a shutdown's last two waits. Each wait ends as soon as its work is done.
struct LastWaits {
    /// How long the API calls in progress may take.
    calls_max: Duration,
    /// How long the node responds to the other nodes after it has left the cluster, until they know
    /// that. `None` if it does not wait for them.
    linger_max: Option<Duration>,
}

/// Why a node does not start or cannot continue.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    #[error("{key}: cannot listen on {address}: {error}")]
    Listen { key: &'static str, address: SocketAddr, error: std::io::Error },
    #[error("fabric: {0}")]
    Fabric(#[source] FabricError),
    #[error("node.data_dir: {0}")]
    Store(Arc<str>),
    #[error("this release does not work with the cluster: {0}")]
    Incompatible(Arc<str>),
    #[error("this node was removed from the cluster: if you restart it, it asks to join again")]
    Removed,
    #[error("raft: {0}")]
    Raft(String),
    #[error("metrics: {0}")]
    Metrics(String),
    #[error("tracing: {0}")]
    Tracing(#[from] SpanExportError),
    #[error("{key}: {error}")]
    Tls { key: &'static str, error: TlsError },
}

impl From<ConsensusFailure> for NodeError {
    fn from(failure: ConsensusFailure) -> NodeError {
        match failure {
            ConsensusFailure::Store(error) => NodeError::Store(error),
            ConsensusFailure::Incompatible(error) => NodeError::Incompatible(error),
            ConsensusFailure::Removed => NodeError::Removed,
        }
    }
}

impl Node {
    /// Builds all parts of a node, and opens its ports. `versions` are the versions of the protocol
    /// between nodes that it supports.
    pub async fn start(config: Config, versions: ProtocolVersions) -> Result<Node, NodeError> {
        let shares = Shares::claim();
        let exporter =
            Exporter::install().map_err(|error| NodeError::Metrics(error.to_string()))?;
        let metrics = Arc::new(Metrics::new(&mut Registry::default()));
        let spans = start_tracing(&config, &metrics)?;

        // Load the certificates.
        let mut watched_certificates = Vec::new();
        let edge_tls = config
            .edge
            .tls
            .as_ref()
            .map(|tls| listener_tls("edge.tls", tls, edge::PROTOCOLS, &mut watched_certificates))
            .transpose()?;
        let api_tls = config
            .api
            .tls
            .as_ref()
            .map(|tls| listener_tls("api.tls", tls, api::PROTOCOLS, &mut watched_certificates))
            .transpose()?;
        let backend_tls = backend_tls(&config, &mut watched_certificates)?;

        // Open the ports and the data directory.
        let listeners = Listeners::open(&config)?;
        let load = Load::new(metrics.load.clone());
        let (control_plane, fabric, started) =
            start_control_plane(&config, versions, load.clone(), metrics.clone()).await?;
        watched_certificates.push(WatchedFiles::new(Arc::new(fabric.clone())));
        let listening = listeners.listening(fabric.local_address())?;

        // Build the stages (the instances of the APIs), and the engine that serves them.
        let egress = egress_policy(&config, listening, shares.backends, &backend_tls);
        let reload_state = ReloadState::new(config.aws.clone(), egress);
        let stages = Stages::new(&config, &reload_state, &metrics);
        let key_sets = reload_state.key_sets();
        let callers = Arc::new(Callers::new(&config.principals, &config.api, key_sets));

        let limits = EngineLimits {
            reply_bytes_max: config.api.payload_bytes_max as usize,
            hub_reply_bytes_max: config.api.hub_payload_bytes_max() as usize,
            disconnect_retry_max: config.cluster.disconnect_retry_max_s.0,
            standby_timeout: config.cluster.node_timeout_ms.0 / 5,
            history_bytes_max: config.history.bytes_max,
            key_bytes_max: config.api.idempotency_keys_bytes_max,
            streams_max: config.streams_max(),
        };
        let consensus = started.consensus.clone();
        let services = Services::new(consensus, fabric.clone(), stages, load, metrics);
        let engine = Engine::new(services, &config.edge, limits, config.drain.close_frame());
        engine.cells.configure(load_cell(&config)?.as_ref());

        save_definitions(&config);
        Ok(Node {
            config,
            listening,
            listeners,
            descriptor_shares: shares,
            exporter,
            fabric,
            engine,
            started_consensus: started,
            edge_tls,
            api_tls,
            callers,
            watched_certificates,
            reload_state,
            span_sender: spans,
            control_plane,
            memory_listener: None,
        })
    }

    pub fn listening(&self) -> Listening {
        self.listening
    }

    /// Returns the handle to Raft, for benchmarks that add connections without sockets.
    #[doc(hidden)]
    pub fn consensus(&self) -> Consensus {
        self.started_consensus.consensus.clone()
    }

    /// Lets benchmarks connect up to `clients_max` more clients, which need no open file. The
    /// returned channel gets their listener once the node runs.
    #[doc(hidden)]
    pub fn listen_in_memory(&mut self, clients_max: u64) -> oneshot::Receiver<MemoryListener> {
        let (sender, listener) = oneshot::channel();
        self.descriptor_shares.clients = self.descriptor_shares.clients.saturating_add(clients_max);
        self.memory_listener = Some(sender);
        listener
    }

    /// Returns the handle with which to shut the node down gracefully.
    pub fn draining(&self) -> &Draining {
        self.engine.draining()
    }

    /// Serves until a drain is requested, then shuts down gracefully. `hangups` changes with each
    /// SIGHUP.
    pub async fn run(self, hangups: watch::Receiver<()>) -> Result<(), NodeError> {
        let Node { config, listening, listeners, exporter, fabric, engine, .. } = self;
        let shares = self.descriptor_shares;
        let started = self.started_consensus;
        let digest = &config.definitions.digest;
        info!(node = %config.node.id, ?listening, ?shares, %digest, "started");
        let Listeners { edge: edge_listener, api: api_listener, admin: admin_listener } = listeners;
        let background = TaskTracker::new();
        let clients = TaskTracker::new();
        let api_calls = TaskTracker::new();
        // At shutdown, the listeners for clients and backends stop first, and everything else last.
        let stop_serving = CancellationToken::new();
        let stop_all = CancellationToken::new();

        // Start the cluster's side: the fabric, Raft and the engine's tasks.
        let loaded_files = LoadedFiles::new(config.clone());
        let operator =
            new_operator(&loaded_files, &exporter, &started, &engine, &fabric, self.reload_state);
        let metrics = engine.metrics().clone();
        // The authorizer checks the requests of other nodes. It passes control calls to the
        // operator, and posts to the engine. So the fabric gets it in both roles.
        let authorizer = started.authorize(operator.clone(), engine.peers.clone(), metrics);
        fabric.serve(authorizer.clone(), authorizer).map_err(NodeError::Fabric)?;
        let consensus = started.consensus.clone();
        let mut failure = started.failure.clone();
        let fences = self.control_plane.within(|| started.run(&background, &stop_all));
        spawn_engine_tasks(&background, &stop_all, &config, &engine, fences);
        spawn_counting_tasks(&background, &stop_all, &exporter, &operator);
        if let Some(spans) = self.span_sender {
            background.spawn(spans.run(stop_all.clone()));
        }

        // Start the listener for clients, and the reloads that update it.
        let callers = self.callers;
        let edge_calls = edge_calls(&config, &engine, &callers, &api_calls);
        let edge =
            Edge::new(&config.edge, self.edge_tls, engine.clone(), shares.clients, edge_calls);
        let targets = ReloadTargets {
            engine: engine.clone(),
            callers: callers.clone(),
            edge: edge.clone(),
            stage_keeper: operator.deployer.serving().clone(),
            loaded_files,
        };
        // The listeners for clients and backends wait for this token. It is cancelled once the node
        // knows its APIs, or stops serving.
        let apis_known = stop_serving.child_token();
        let files = self.watched_certificates;
        spawn(
            &background,
            &stop_all,
            watch_files(files, targets, &hangups, &operator, &apis_known),
        );
        if let Some(balancer) = edge.balancer.clone() {
            spawn(&background, &stop_all, balancer.run(config.drain.close_frame()));
        }
        if let Some(sender) = self.memory_listener {
            let _ = sender.send(MemoryListener {
                edge: edge.clone(),
                local: listening.edge,
                tasks: clients.clone(),
                stop: stop_serving.clone(),
            });
        }
        let accepting = edge.serve(edge_listener, clients.clone(), stop_serving.clone());
        background.spawn(probed(cancelled(&apis_known).then(|()| accepting)));

        // Start the listeners for backends and operators.
        let api =
            Api::new(&config.api, self.api_tls, engine.clone(), callers.clone(), operator.clone());
        let console = api.console(&config, listening.edge, callers.clone());
        let accepting = api.serve(api_listener, shares.api, cancelled(&stop_serving));
        let api_delay = tokio::time::timeout(API_DELAY_MAX, cancelled(&apis_known));
        api_calls.spawn(api_delay.then(|_| accepting));
        let metrics = engine.metrics().admin.clone();
        let admin =
            Admin::new(&config.admin, operator.clone(), exporter, callers, console, metrics);
        let admin = admin.with_runbook(runbook::page);
        background.spawn(admin.serve(admin_listener, shares.admin, cancelled(&stop_all)));

        // Serve until the drain has finished, or consensus fails.
        let drain = drain::DrainDriver::new(&config, &engine, &consensus);
        let low_disk = OnceLock::new();
        let failed = tokio::select! {
            () = probed(drain.run()) => None,
            never = drain_if_disk_is_low(&config.node, &operator, &engine, &low_disk) => match never {},
            failure = wait_for_failure(&mut failure) => Some(failure),
        };
        if failed.is_some() {
            // Other nodes call `$disconnect` once this run has left.
            drain.close_all().await;
        }

        stop_serving.cancel();
        let waits = LastWaits::new(&config, failed.as_ref());
        wait_for_tasks(&api_calls, waits.calls_max, "API calls").await;
        stop_consensus(&engine, &consensus, &fabric, waits.linger_max).await;
        stop_all.cancel();
        wait_for_tasks(&background, TASK_GRACE, "background tasks").await;
        drain.warn_of_losses();
        fabric.close().await;
        engine.flush_access_logs().await;
        info!("stopped");

        match failed.or(low_disk.into_inner()) {
            Some(failure) => Err(failure.into()),
            None => Ok(()),
        }
    }
}

impl LastWaits {
    fn new(config: &Config, failed: Option<&ConsensusFailure>) -> LastWaits {
        match failed {
            // A planned shutdown cuts no call short. Each call ends at its own deadline, and a node
            // that is silent for longer than the timeout has failed.
            None | Some(ConsensusFailure::Removed) => LastWaits {
                calls_max: api::TIMEOUT_MAX + config.api.post_timeout_ms.0,
                linger_max: Some(config.cluster.node_timeout_ms.0),
            },
            Some(ConsensusFailure::Store(_) | ConsensusFailure::Incompatible(_)) => {
                LastWaits { calls_max: TASK_GRACE, linger_max: None }
            }
        }
    }
}

impl Listeners {
    fn open(config: &Config) -> Result<Listeners, NodeError> {
        let open = |key, address| {
            edge::listen(address).map_err(|error| NodeError::Listen { key, address, error })
        };
        Ok(Listeners {
            edge: open("edge.listen", config.edge.listen)?,
            api: open("api.listen", config.api.listen)?,
            admin: open("admin.listen", config.admin.listen)?,
        })
    }

    /// Returns the addresses that the listeners have got.
    fn listening(&self, fabric: SocketAddr) -> Result<Listening, NodeError> {
        let address_of = |key, listener: &TcpListener| {
            // The address is only for the error, where it is unknown.
            let address = SocketAddr::from(([0, 0, 0, 0], 0));
            listener.local_addr().map_err(|error| NodeError::Listen { key, address, error })
        };
        Ok(Listening {
            edge: address_of("edge.listen", &self.edge)?,
            api: address_of("api.listen", &self.api)?,
            admin: address_of("admin.listen", &self.admin)?,
            fabric,
        })
    }
}

/// Starts the thread for Raft and leases, binds the fabric's port, and opens the data directory.
async fn start_control_plane(
    config: &Config,
    versions: ProtocolVersions,
    load: Arc<Load>,
    metrics: Arc<Metrics>,
) -> Result<(ControlPlane, Fabric, StartedConsensus), NodeError> {
    let control_plane = ControlPlane::start()
        .map_err(|error| NodeError::Raft(format!("cannot start its thread: {error}")))?;
    load.set_memory_percent_max(config.edge.memory_percent_max.0);
    control_plane.handle.spawn(load.clone().measure(Handle::current()));

    let mut settings = fabric_settings(config, versions);
    settings.control_plane = Some(control_plane.handle.clone());
    let fabric = Fabric::bind(settings, metrics.fabric.clone()).map_err(NodeError::Fabric)?;

    let node = config.node.clone();
    let cluster = config.cluster.clone();
    let address = config.fabric.advertise.clone();
    let consensus_fabric = fabric.clone();
    let starting = async move {
        Consensus::start(&node, &cluster, address, consensus_fabric, load, metrics).await
    };
    let started = control_plane.run(Box::pin(starting)).await.map_err(|error| match error {
        StartError::Raft(error) => NodeError::Raft(error),
        StartError::DataDir(_)
        | StartError::Store(_)
        | StartError::Snapshot(_)
        | StartError::Loading { .. }
        | StartError::Opening(_) => NodeError::Store(error.to_string().into()),
    })?;
    Ok((control_plane, fabric, started))
}

/// Leaves the cluster, unless the whole cluster is stopping, and then stops Raft.
async fn stop_consensus(
    engine: &Engine,
    consensus: &Consensus,
    fabric: &Fabric,
    linger_max: Option<Duration>,
) {
    if !engine.draining().ends_cluster() {
        leave(consensus, fabric, linger_max).await;
    }
    consensus.shut_down().await;
}

fn new_operator(
    loaded_files: &Arc<LoadedFiles>,
    exporter: &Exporter,
    started: &StartedConsensus,
    engine: &Arc<Engine>,
    fabric: &Fabric,
    reload_state: ReloadState,
) -> Arc<Operator> {
    Operator::new(
        loaded_files.clone(),
        exporter.clone(),
        started,
        engine.clone(),
        fabric.clone(),
        reload_state,
    )
}

/// Returns a task that reloads the certificates and the configuration, and serves the APIs that
/// teams deploy to the running cluster.
///
/// The task cancels `apis_known` once it has asked the other nodes. Until then, the node may lack
/// APIs that they serve, so new sockets wait.
fn watch_files(
    mut watched: Vec<WatchedFiles>,
    targets: ReloadTargets,
    hangups: &watch::Receiver<()>,
    operator: &Arc<Operator>,
    apis_known: &CancellationToken,
) -> impl Future<Output = ()> + Send + use<> {
    let engine = targets.engine.clone();
    let reports = ReloadReports { engine, loaded_files: targets.loaded_files.clone() };
    let serving = targets.stage_keeper.clone();
    let reloader = Arc::new(ConfigReloader::new(targets));
    // Select the API files again when a deployment takes or gives up the ID of a file's API.
    let reselecting = reloader.clone();
    let updating_stages = serving.run(Arc::new(move || reselecting.reselect(None)));
    watched.push(WatchedFiles::new(reloader.clone()));
    let watching =
        watched.into_iter().map(|files| files.keep_fresh(hangups.clone(), reports.clone()));
    let following = follow_other_nodes(reloader, operator.clone(), apis_known.clone());
    join3(join_all(watching), following, updating_stages).map(drop)
}

/// Creates the handler of the `@connections` API at the clients' listener, if that is enabled. The
/// node waits for `calls` when it stops.
fn edge_calls(
    config: &Config,
    engine: &Arc<Engine>,
    callers: &Arc<Callers>,
    calls: &TaskTracker,
) -> Option<EdgeCalls> {
    EdgeCalls::new(&config.edge, &config.api, engine.clone(), callers.clone(), calls.clone())
}

/// Spawns the tasks that handle failures in the cluster, and the task that calls `$disconnect`.
fn spawn_engine_tasks(
    tasks: &TaskTracker,
    stop: &CancellationToken,
    config: &Config,
    engine: &Arc<Engine>,
    fences: mpsc::Receiver<FenceRequest>,
) {
    let closing_max = config.edge.close_timeout_ms.0 + FENCE_GRACE;
    spawn(tasks, stop, close_fenced_runs(fences, engine.clone(), closing_max));
    spawn(tasks, stop, engine.clone().call_disconnects());
    spawn(tasks, stop, engine.clone().follow_evictions());
    // A node that is cut off disconnects clients so that they resume at another node. It must do so
    // well before their time to resume ends.
    let failover = config.cluster.pause_failover_s.0.min(config.edge.recovery_timeout_s.0 * 2 / 3);
    spawn(tasks, stop, engine.cut_off.clone().handle_pauses(failover));
}

/// Spawns the tasks that maintain the metrics and the operators' counters.
fn spawn_counting_tasks(
    tasks: &TaskTracker,
    stop: &CancellationToken,
    exporter: &Exporter,
    operator: &Arc<Operator>,
) {
    spawn(tasks, stop, exporter.clone().run_upkeep());
    spawn(tasks, stop, operator.clone().count_messages());
    spawn(tasks, stop, operator.clone().count_requests());
    spawn(tasks, stop, operator.clone().track_departures());
}

/// Spawns a task that is dropped when `stop` is cancelled.
#[track_caller]
fn spawn(
    tasks: &TaskTracker,
    stop: &CancellationToken,
    task: impl Future<Output = ()> + Send + 'static,
) {
    let stop = stop.clone();
    let task = probed(task);
    tasks.spawn(async move { stop.run_until_cancelled(task).await });
}

/// Leaves the cluster, and waits up to `linger_max` until the other nodes know.
async fn leave(consensus: &Consensus, fabric: &Fabric, linger_max: Option<Duration>) {
    consensus.leave().await;
    // `given_up` returns once each other node has stopped sending to this one, or is gone.
    if let Some(linger_max) = linger_max
        && tokio::time::timeout(linger_max, fabric.given_up()).await.is_err()
    {
        warn!("some nodes may not know yet that this node has left");
    }
}

/// Waits for `tasks`, at most for `time_max`. `what` names them in the log.
async fn wait_for_tasks(tasks: &TaskTracker, time_max: Duration, what: &str) {
    tasks.close();
    if tokio::time::timeout(time_max, tasks.wait()).await.is_err() {
        warn!(left = tasks.len(), "aborted {what} that did not finish in time");
    }
}

fn cancelled(token: &CancellationToken) -> impl Future<Output = ()> + Send + 'static {
    token.clone().cancelled_owned()
}

/// Closes a fenced run's connections, each time a run is fenced.
async fn close_fenced_runs(
    mut fences: mpsc::Receiver<FenceRequest>,
    engine: Arc<Engine>,
    closing_max: Duration,
) {
    while let Some(FenceRequest { run, done }) = fences.recv().await {
        let closed = engine.connections();
        let left = engine.clients.close_all_within(closing_max, &CloseCause::Fenced).await;
        if left > 0 {
            // This is harmless: connections of a fenced run accept no messages and call no backend.
            warn!(%run, left, "connections of a fenced run did not close in time");
        }
        info!(%run, closed, "closed the connections of a fenced run");
        // The receiver is gone if the node is shutting down.
        let _ = done.send(());
    }
}

/// Starts to drain the node when its disk is almost full, and stores the reason in `low`. Never
/// returns.
async fn drain_if_disk_is_low(
    settings: &NodeSettings,
    operator: &Operator,
    engine: &Engine,
    low: &OnceLock<ConsensusFailure>,
) -> Infallible {
    let why = operator.disk_is_low(&settings.data_dir, settings.disk_free_bytes_min).await;
    // This cannot fail, because only this function sets it.
    drop(low.set(ConsensusFailure::Store(why.into())));
    engine.draining().begin();
    std::future::pending().await
}

/// Waits until consensus has failed. Never returns if it does not.
async fn wait_for_failure(
    failure: &mut watch::Receiver<Option<ConsensusFailure>>,
) -> ConsensusFailure {
    loop {
        if let Some(failure) = failure.borrow_and_update().clone() {
            return failure;
        }
        if failure.changed().await.is_err() {
            // The sender is gone, so no failure can be reported any more.
            std::future::pending::<()>().await;
        }
    }
}

/// Begins to record traces, if there is a collector.
fn start_tracing(config: &Config, metrics: &Metrics) -> Result<Option<SpanSender>, NodeError> {
    let Some((settings, roots)) = config.tracing.as_ref().zip(collector_roots(config)?) else {
        return Ok(None);
    };
    let node = (&config.cluster.name, config.node.id);
    Ok(Some(SpanSender::start(settings, node, roots, metrics.spans.clone())?))
}

/// Returns the policy for the node's connections to backends.
fn egress_policy(
    config: &Config,
    listening: Listening,
    connections_max: usize,
    tls: &Arc<BackendTls>,
) -> EgressPolicy {
    let Listening { edge, api, admin, fabric: _ } = listening;
    let denied = config.integrations.denied_addresses.clone();
    let own_listeners = vec![edge, api, admin];
    EgressPolicy::new(denied, own_listeners, connections_max).with(tls, ForwardProxy::from_env())
}

// The configuration cannot depend on the fabric, so it repeats these numbers.
const _: () = {
    use posthorn_config::node::ClusterSettings;
    use posthorn_fabric::PROTOCOL_VERSIONS;

    assert!(ClusterSettings::PROTOCOL_VERSION_MIN == PROTOCOL_VERSIONS.min);
    assert!(ClusterSettings::PROTOCOL_VERSION_LATEST == PROTOCOL_VERSIONS.max);
};

fn fabric_settings(config: &Config, versions: ProtocolVersions) -> FabricSettings {
    let fabric = &config.fabric;
    let files = fabric_files(config);
    let name = config.cluster.name.clone();
    let settings = FabricSettings::new(fabric.listen, config.node.id, name, files);
    FabricSettings {
        advertised: fabric.advertise.parse().ok(),
        // Kubernetes sets this in every pod. Elsewhere, a firewall may allow only the fabric's
        // port.
        names_may_be_translated: std::env::var_os("KUBERNETES_SERVICE_HOST").is_some(),
        versions,
        version_held: config.cluster.protocol_version_max,
        generation: config.cluster.generation,
        cell: config.cell_id(),
        keep_alive: fabric.keep_alive_ms.0,
        idle_timeout: fabric.idle_timeout_ms.0,
        last_answers_silence_max: config.cluster.lease_ms.0,
        ..settings
    }
}
