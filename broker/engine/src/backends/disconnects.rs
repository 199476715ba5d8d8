//! Calls `$disconnect` at least once for every connection that the backend may have accepted.
//!
//! This must also hold if the connection's node crashes. So each connection is listed in the
//! *directory*, which all nodes share, under the *run* (one lifetime of a node in the cluster) that
//! owns it. The connections of a dead run are *orphans*. The directory assigns each orphan to one
//! living run, its *successor*. A node makes the calls for its own connections, and for the orphans
//! whose successor it is.
//!
//! A connection may also have a *standby*: another node that keeps a copy of it, and can take it
//! over. A connection that is taken over has not ended, so it gets no call.
//!
//! * The directory keeps a connection until the backend has responded to its `$disconnect`. If this
//!   node dies first, another node makes the call.
//! * `$disconnect` is the last event of a connection: it waits until all messages of the client
//!   were handled. So no later message recreates state that the backend has deleted.
//! * [`Backlog`] decides when to make each call, how many at once, and when to give up.
//! * If this node's configuration lacks the connection's *stage* (one instance of an API, such as
//!   `chat/prod`), the call is retried, as if the backend had not responded. A new configuration
//!   may be about to arrive.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use posthorn_api_gateway::call::{AfterDisconnect, DisconnectRetries};
use posthorn_api_gateway::event::context::EventOrigin;
use posthorn_api_gateway::route::table::RouteKey;
use posthorn_base::count_limit::{CountLimit, CountPermit};
use posthorn_base::ids::random;
use posthorn_cluster::directory::orphan_scan::{OrphanScan, OrphanScanPart};
use posthorn_cluster::directory::{ConnectionContext, placement};
use posthorn_cluster::disconnect_backlog::{Backlog, BacklogCall, BacklogLimits};
use posthorn_consensus::Consensus;
use posthorn_integration::Gate;
use posthorn_stages::Stages;
use posthorn_telemetry::{Metrics, SpanKind, TraceSpan};
use posthorn_types::close::CloseCause;
use posthorn_types::connection_info::{ConnectionInfo, ConnectionInfoError};
use posthorn_types::ids::{ConnectionId, NodeRun};
use posthorn_types::message::outcome::CommandOutcome;
use posthorn_types::trace::TraceContext;
use tokio::sync::Notify;
use tracing::{info, warn};

use crate::backends::disconnect_call::DisconnectCall;
use crate::backends::facts::{ClientFacts, next_origin};
use crate::backends::gate::OwnerGate;
use crate::delivery::{ConnectionHandle, Delivery};
use crate::services::{CurrentStages, Services};

/// Maximum number of pending calls. Each takes about 200 bytes here, and as much in every node's
/// directory.
const ENTRIES_MAX: usize = 1_000_000;
/// How often to check for orphans that an earlier scan has left for later.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Queues the `$disconnect` calls that this node is responsible for, makes them, and retries them.
pub struct DisconnectRetrier {
    stages: CurrentStages,
    consensus: Consensus,
    delivery: Arc<Delivery>,
    metrics: Arc<Metrics>,
    backlog: Mutex<Backlog<StageId, PendingDisconnect>>,
    /// Notified when there may be calls to make.
    changed: Notify,
    /// Number of this node's own connections that have ended and whose `$disconnect` call is
    /// pending.
    local_pending: CountLimit,
}

/// An API and a stage.
type StageId = [Arc<str>; 2];

/// A connection that has ended and whose `$disconnect` call is pending.
struct PendingDisconnect {
    connection: ConnectionId,
    /// The encoded `ConnectionInfo`, as the directory stores it.
    context: ConnectionContext,
    /// The value of the API key, which the directory does not store.
    api_key: Option<Box<str>>,
    cause: CloseCause,
    /// The run that is responsible for the call, and the event's sequence number. No other run may
    /// make the call.
    origin: EventOrigin,
    /// The client's user, tags and state, which the directory may lack. For an orphan, only the
    /// user is known. `None` if there is nothing to add to `context`.
    client_facts: Option<Box<ClientFacts>>,
    /// The span of the first call, to which later calls belong.
    trace: OnceLock<TraceContext>,
    retries: Mutex<DisconnectRetries>,
    /// Counts the call among those for this node's own connections. `None` for an orphan.
    local_permit: Option<CountPermit>,
}

/// The outcome of one attempt to call `$disconnect`.
enum DisconnectOutcome {
    /// The call is complete, so the directory can forget the connection.
    Settled,
    /// The call has failed, and is not to be repeated.
    GivenUp,
    /// The call is to be repeated.
    Retry,
    /// This run is over, so another run is responsible for the call.
    NotOurs,
}

/// A call in progress. It counts as failed if this is dropped before the call was settled.
struct RunningDisconnect {
    retrier: Arc<DisconnectRetrier>,
    /// `None` once its outcome was reported to the backlog.
    call: Option<BacklogCall<StageId, PendingDisconnect>>,
}

impl DisconnectRetrier {
    /// Creates the retrier. It gives up a call that has not succeeded within `retry_max`.
    pub fn new(
        services: &Services,
        delivery: &Arc<Delivery>,
        retry_max: Duration,
    ) -> DisconnectRetrier {
        let limits = BacklogLimits { age_max: retry_max, entries_max: ENTRIES_MAX };
        DisconnectRetrier {
            stages: services.stages.clone(),
            consensus: services.consensus.clone(),
            delivery: delivery.clone(),
            metrics: services.metrics.clone(),
            backlog: Mutex::new(Backlog::new(limits)),
            changed: Notify::new(),
            local_pending: CountLimit::default(),
        }
    }

    /// Returns the number of this node's own connections (not orphans) whose `$disconnect` call is
    /// pending.
    pub fn of_own(&self) -> usize {
        self.local_pending.count() as usize
    }

    /// Queues the `$disconnect` call for a connection that has ended at this node, unless its
    /// standby has taken it over.
    pub fn on_ended(self: &Arc<Self>, handle: &Arc<ConnectionHandle>, cause: CloseCause) {
        let retrier = self.clone();
        let ended = handle.clone();
        let permit = self.local_pending.add();

        // `on_confirmed` gets `outcome_if_ended` once no standby can continue the connection. It
        // gets an error instead if another node has taken the connection over.
        let on_confirmed = move |confirmed: CommandOutcome| {
            // If the connection's run is over by now, the connection is an orphan, and its
            // successor makes the call.
            if confirmed.is_ok() && retrier.consensus.lease().run() == Some(ended.owner) {
                retrier.queue_after_messages(&ended, cause, permit);
            }
        };
        let outcome_if_ended = Ok(());
        handle
            .with(|session, out| session.when_ended(Box::new(on_confirmed), outcome_if_ended, out));
    }

    /// Queues the call once all messages of the client are handled. If the stage has no
    /// `$disconnect` route, this only removes the connection from the directory.
    fn queue_after_messages(
        self: Arc<Self>,
        handle: &Arc<ConnectionHandle>,
        cause: CloseCause,
        permit: CountPermit,
    ) {
        let stages = self.stages.load();
        if stages.of(&handle.info).is_some_and(|stage| stage.routes.disconnect().is_none()) {
            self.consensus.registrar().close(handle.owner, handle.info.connection);
            return;
        }

        let ended = handle.clone();
        let call = move |_| self.push(self.pending_call(&ended, cause, permit));
        handle.with(|session, out| session.calls.when_quiet(Box::new(call), out));
    }

    /// Makes the calls when they are due. Never returns.
    pub async fn call_all(self: Arc<DisconnectRetrier>) {
        loop {
            let stages = self.stages.load_full();
            let (calls, given_up, due) = {
                let mut backlog = self.backlog.lock();
                let calls = backlog.begin_calls(Instant::now(), |id| concurrency(&stages, id));
                self.metrics.directory.disconnects.pending.set(backlog.pending() as f64);
                (calls, backlog.take_given_up(), backlog.poll_timeout())
            };

            self.give_up(&stages, given_up);
            for call in calls {
                let in_progress = RunningDisconnect { retrier: self.clone(), call: Some(call) };
                tokio::spawn(in_progress.run(stages.clone()));
            }

            // More work may be due at once, so let other tasks run first.
            tokio::task::yield_now().await;
            let timer = tokio::time::sleep_until(due.unwrap_or_else(Instant::now).into());
            tokio::select! {
                () = self.changed.notified() => (),
                () = timer, if due.is_some() => (),
            }
        }
    }

    /// Watches the directory for orphans whose successor is this node, and queues their calls.
    /// Never returns.
    pub async fn inherit(self: Arc<DisconnectRetrier>) {
        // The directory's *epoch* changes when a run joins the cluster or is evicted from it.
        let mut epoch = self.consensus.replica().watch_epoch();
        let mut ready = self.consensus.watch_ready();
        // The run of this node for which `queued` and `completed_epoch` are valid.
        let mut scanned_run = None;
        // The orphans whose calls were queued, so that a later scan does not queue them again.
        let mut queued = BTreeSet::new();
        // The epoch in which a scan has left no orphan for later. This run gets further orphans
        // only in a new epoch, so it need not scan until then.
        let mut completed_epoch = None;
        loop {
            let current_epoch = *epoch.borrow_and_update();

            if let Some(run) = self.consensus.may_act() {
                // A new run starts afresh. The pending calls of this node's previous run are now
                // orphans, too.
                if scanned_run != Some(run) {
                    scanned_run = Some(run);
                    queued = BTreeSet::new();
                    completed_epoch = None;
                }

                // Scanning millions of entries would delay the other tasks of this thread.
                let retrier = self.clone();
                let scan = tokio::task::spawn_blocking(move || {
                    // An orphan leaves the directory when its call is finished.
                    let replica = retrier.consensus.replica();
                    queued.retain(|id| replica.read(|directory| directory.entry(*id).is_some()));

                    if completed_epoch == Some(current_epoch) {
                        return (queued, completed_epoch);
                    }
                    let is_complete = retrier.queue_orphans(run, &mut queued);
                    (queued, if is_complete { Some(current_epoch) } else { None })
                });
                // If the scan panics, `queued` is lost. Calls are then repeated, which backends
                // must expect.
                (queued, completed_epoch) = scan.await.unwrap_or_default();
            }

            tokio::select! {
                _ = epoch.changed() => (),
                _ = ready.changed() => (),
                () = tokio::time::sleep(CHECK_INTERVAL) => (),
            }
        }
    }

    /// Queues the calls for the orphans whose successor is `run`, and adds them to `queued`. Skips
    /// those that are in `queued` already. Returns false if some were left for later.
    fn queue_orphans(&self, run: NodeRun, queued: &mut BTreeSet<ConnectionId>) -> bool {
        let replica = self.consensus.replica();
        // Returns an orphan's context, and whether `run` is the orphan's standby. Returns `None`
        // unless `run` is the orphan's successor. A living standby is always the successor.
        let read_own_orphan = |id| {
            replica.read(|directory| {
                let entry = directory.entry(id)?;
                if placement::successor(directory, id, entry.owner) != Some(run) {
                    return None;
                }
                Some((entry.context(), directory.holder(entry) == Some(run)))
            })
        };

        let mut scan = OrphanScan::default();
        let parts = std::iter::from_fn(|| replica.read(|directory| scan.next_part(directory)));
        // Orphans that do not fit into the backlog stay in the directory until a later scan.
        let capacity = self.backlog.lock().capacity();
        let mut orphans = Vec::new();
        let mut is_complete = true;
        for id in parts.flat_map(OrphanScanPart::orphans).filter(|id| !queued.contains(id)) {
            let Some((context, is_standby)) = read_own_orphan(id) else { continue };
            // A standby that has its copy takes the connection over, and then no call is needed. A
            // later scan checks whether that has happened.
            if orphans.len() >= capacity || (is_standby && self.delivery.copies.continues(id)) {
                is_complete = false;
                continue;
            }
            // This standby has neither the copy nor the connection. It may have lost the copy. But
            // it may also have taken the connection over since the directory was read, and the
            // connection may have moved on or ended. So read the directory again.
            if is_standby && read_own_orphan(id).is_none() {
                continue;
            }
            // The user that `$connect` has assigned, in case the directory does not have it yet.
            let user = self.delivery.interest.early_joins.user(id);
            orphans.push(PendingDisconnect::for_orphan(id, context, user.as_deref(), run));
        }
        if !orphans.is_empty() {
            info!(orphans = orphans.len(), %run, "calling $disconnect for connections of dead runs");
            queued.extend(orphans.iter().map(|pending| pending.connection));
            for pending in orphans {
                self.push(pending);
            }
        }
        is_complete
    }

    /// Adds a call to the backlog, and wakes `call_all`.
    fn push(&self, pending: PendingDisconnect) {
        let stage = pending.stage();
        self.backlog.lock().push(Instant::now(), stage, pending);
        self.changed.notify_one();
    }

    /// Describes the call for a local connection that has ended.
    fn pending_call(
        &self,
        handle: &Arc<ConnectionHandle>,
        cause: CloseCause,
        permit: CountPermit,
    ) -> PendingDisconnect {
        let info = &handle.info;
        let facts = handle.read(|session| ClientFacts::new(&session.profile, info));
        PendingDisconnect {
            connection: info.connection,
            context: info.encode().into(),
            api_key: info.api_key.as_ref().and_then(|key| key.value.clone()),
            cause,
            origin: next_origin(handle),
            client_facts: if facts.differ_from(info) { Some(Box::new(facts)) } else { None },
            trace: OnceLock::new(),
            retries: Mutex::default(),
            local_permit: Some(permit),
        }
    }

    /// Makes one attempt of a call. Waits first if this node has lost contact with the cluster,
    /// because the call may have passed to another run.
    async fn attempt(
        &self,
        stages: &Stages,
        call: &BacklogCall<StageId, PendingDisconnect>,
    ) -> DisconnectOutcome {
        let BacklogCall { pending, failures, .. } = call;
        let check = self.delivery.check_for_disconnect(pending.origin.run);
        let gate: Arc<dyn Gate> = Arc::new(OwnerGate(check));
        if !gate.wait().await {
            return DisconnectOutcome::NotOurs;
        }

        let connection = pending.connection;
        let info = match pending.info() {
            Ok(info) => info,
            // A later release wrote the context. Retry, because this node may soon be upgraded.
            Err(error) => {
                info!(%connection, %error, "cannot read a connection's context");
                return DisconnectOutcome::Retry;
            }
        };

        let PendingDisconnect { origin, cause, client_facts: hub, trace, retries, .. } = pending;
        let mut span =
            TraceSpan::begin(SpanKind::Internal, RouteKey::DISCONNECT, trace.get().copied());
        if let Some(first) = span.context() {
            // `set` fails for later attempts, which keep the first attempt's span as their parent.
            let _ = trace.set(first);
        }
        if let Some(span) = span.recording() {
            span.set("posthorn.attempt", i64::from(*failures) + 1);
        }

        let call =
            DisconnectCall { info: &info, origin: *origin, cause, hub: hub.as_deref(), retries };
        match call.run(stages, &gate, span).await {
            AfterDisconnect::Done => DisconnectOutcome::Settled,
            AfterDisconnect::Repeat => DisconnectOutcome::Retry,
            AfterDisconnect::GiveUp => DisconnectOutcome::GivenUp,
        }
    }

    /// Removes the connections whose calls were given up from the directory, and logs one warning
    /// for each stage.
    fn give_up(&self, stages: &Stages, given_up: Vec<(StageId, PendingDisconnect)>) {
        // For each stage, the number of connections and the first of them.
        let mut summaries: BTreeMap<StageId, (usize, ConnectionId)> = BTreeMap::new();
        for (stage, pending) in given_up {
            stages.on_given_up(&stage, pending.connection);
            self.metrics.directory.disconnects.given_up.increment(1);
            self.consensus.registrar().close(pending.origin.run, pending.connection);
            let (connections, _) = summaries.entry(stage).or_insert((0, pending.connection));
            *connections += 1;
        }
        for ([api, stage], (connections, first)) in summaries {
            warn!(%api, %stage, connections, %first, "gave up calling $disconnect");
        }
    }
}

impl RunningDisconnect {
    /// Makes the attempt, and reports its outcome to the backlog.
    async fn run(mut self, stages: Arc<Stages>) {
        let Some(call) = &self.call else { return };
        match self.retrier.attempt(&stages, call).await {
            DisconnectOutcome::Settled => {
                let disconnects = &self.retrier;
                disconnects
                    .consensus
                    .registrar()
                    .close(call.pending.origin.run, call.pending.connection);
                if call.pending.local_permit.is_none() {
                    disconnects.metrics.directory.disconnects.orphans_settled.increment(1);
                }
                self.end();
            }
            DisconnectOutcome::GivenUp => {
                if let Some(call) = self.call.take() {
                    self.retrier.backlog.lock().give_up(call);
                }
            }
            DisconnectOutcome::NotOurs => self.end(),
            // Dropping `self` schedules the next attempt.
            DisconnectOutcome::Retry => (),
        }
    }

    /// Removes the call from the backlog, so that it is not repeated. The backlog counts it as a
    /// success.
    fn end(&mut self) {
        if let Some(call) = self.call.take() {
            self.retrier.backlog.lock().on_succeeded(&call.backend);
        }
    }
}

impl Drop for RunningDisconnect {
    fn drop(&mut self) {
        if let Some(call) = self.call.take() {
            let [jitter] = random();
            self.retrier.backlog.lock().on_failed(Instant::now(), jitter, call);
        }
        self.retrier.changed.notify_one();
    }
}

impl PendingDisconnect {
    /// Describes the call that `run` makes for an orphan. `user` is the user that `$connect` has
    /// assigned. If it is `None`, the user in `context` is used.
    fn for_orphan(
        connection: ConnectionId,
        context: ConnectionContext,
        user: Option<&str>,
        run: NodeRun,
    ) -> PendingDisconnect {
        let stored = ConnectionInfo::decode_with_user(connection, &context).ok();
        let user = user.or(stored.and_then(|(_, user)| user));
        let hub = user.map(|user| Box::new(ClientFacts::from_user(user)));
        PendingDisconnect {
            connection,
            context,
            api_key: None,
            cause: CloseCause::Lost,
            // The count of the connection's events was lost with its node, so it starts again.
            origin: EventOrigin { run, sequence: 1 },
            client_facts: hub,
            trace: OnceLock::new(),
            retries: Mutex::default(),
            local_permit: None,
        }
    }

    /// Returns the connection's API and stage. The names are empty if the context cannot be read.
    fn stage(&self) -> StageId {
        let (api, stage) = ConnectionInfo::peek_stage(&self.context).unwrap_or_default();
        [api.into(), stage.into()]
    }

    /// Decodes the connection's info, and adds the value of its API key.
    fn info(&self) -> Result<ConnectionInfo, ConnectionInfoError> {
        let mut info = ConnectionInfo::decode(self.connection, &self.context)?;
        if let Some(key) = &mut info.api_key {
            key.value.clone_from(&self.api_key);
        }
        Ok(info)
    }
}

/// Returns how many calls the integration of a stage's `$disconnect` accepts at once. Without the
/// stage or the route, no backend is called, so there is no limit.
fn concurrency(stages: &Stages, [api, stage]: &StageId) -> usize {
    let route = stages.named(api, stage).and_then(|stage| stage.routes.disconnect());
    route.map_or(usize::MAX, |route| route.integration.concurrency())
}
