//! Calls `$disconnect` at least once for every connection that the backend may have accepted.
//!
//! * The directory keeps a connection until the backend has responded to its `$disconnect`. If this
//!   node dies first, another node makes the call: see `orphans`.
//! * `$disconnect` is the last event of a connection: it waits until all messages of the client
//!   were handled. So no later message recreates state that the backend has deleted.
//! * [`Backlog`] decides when to make each call, how many at once, and when to give up.

mod orphans;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use posthorn_api_gateway::call::{AfterDisconnect, DisconnectRetries};
use posthorn_api_gateway::event::context::EventOrigin;
use posthorn_api_gateway::route::table::RouteKey;
use posthorn_base::count_limit::{CountLimit, CountPermit};
use posthorn_base::ids::random;
use posthorn_cluster::directory::ConnectionContext;
use posthorn_cluster::disconnect_backlog::{Backlog, BacklogCall, BacklogLimits};
use posthorn_consensus::Consensus;
use posthorn_integration::Gate;
use posthorn_stages::Stages;
use posthorn_telemetry::{Metrics, SpanKind, TraceSpan};
use posthorn_types::close::CloseCause;
use posthorn_types::connection_info::{ConnectionInfo, ConnectionInfoError};
use posthorn_types::ids::ConnectionId;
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

        let PendingDisconnect { origin, cause, client_facts, trace, retries, .. } = pending;
        let mut span =
            TraceSpan::begin(SpanKind::Internal, RouteKey::DISCONNECT, trace.get().copied());
        if let Some(first) = span.context() {
            // `set` fails for later attempts, which keep the first attempt's span as their parent.
            let _ = trace.set(first);
        }
        if let Some(span) = span.recording() {
            span.set("posthorn.attempt", i64::from(*failures) + 1);
        }

        let facts = client_facts.as_deref();
        let call = DisconnectCall { info: &info, origin: *origin, cause, facts, retries };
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
                let DisconnectRetrier { consensus, metrics, .. } = &*self.retrier;
                consensus.registrar().close(call.pending.origin.run, call.pending.connection);
                if call.pending.local_permit.is_none() {
                    metrics.directory.disconnects.orphans_settled.increment(1);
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
