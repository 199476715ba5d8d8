//! The calls of backends and operators for single connections, at whichever node.
//!
//! All commands take the same path. Each step adds one thing, and a caller enters at the first step
//! that it needs:
//!
//! 1. `call` waits for space in the send window (`post_windows`), and repeats the command if
//!    [`Retry`] says so.
//! 2. `attempt` ends the wait at the deadline, and releases the space. `attempt_then` does the same
//!    for callers that must not wait, such as streams.
//! 3. `send` passes the command to the [`Router`], and so to the core's delivery.

pub(super) mod queries;

use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_api_gateway::failures::{FailedRequest, FailureKind, FailureReason};
use posthorn_auth::scope::Scope;
use posthorn_auth::throttle::{Sender, Throttled};
use posthorn_authorization::callers::Caller;
use posthorn_authorization::throttles::sender_id;
use posthorn_base::clock::epoch_ms;
use posthorn_base::count_limit::{CountLimit, CountPermit};
use posthorn_consensus::Consensus;
use posthorn_delivery::Retry;
use posthorn_delivery::host::Responder;
use posthorn_telemetry::{Metrics, Posted};
use posthorn_types::close::CloseFrame;
use posthorn_types::ids::ConnectionId;
use posthorn_types::limits::call_memory::CallMemory;
use posthorn_types::message::command::{
    Command, ConnectionChange, ConnectionRequest, PermissionCommand,
};
use posthorn_types::message::outcome::{CommandOutcome, CommandResult, DeliverError, Outcome};
use posthorn_types::message::post::Post;
use posthorn_types::queues::outbox::Progress;
use tokio::sync::{Semaphore, oneshot};
use tracing::debug;

use crate::delivery::driver::outcome_label;
use crate::delivery::listing::Listings;
use crate::entry_points::post_windows::{
    PostWindows, WindowPermit, WindowRequest, wait_for_demand,
};
use crate::entry_points::router::{Router, WINDOW_FULL};
use crate::services::{CurrentStages, Services};
use crate::sessions::tail::TAILS_MAX;

/// A post was not sent, because its send window stayed full. It is already among the node's
/// failures.
#[derive(Debug, Clone, Copy)]
pub struct WindowFull;

impl From<WindowFull> for DeliverError {
    fn from(WindowFull: WindowFull) -> DeliverError {
        DeliverError::BUSY
    }
}

/// Posts to connections, and reads, lists and closes them. The reading calls are in `queries`.
pub struct Calls {
    consensus: Consensus,
    stages: CurrentStages,
    metrics: Arc<Metrics>,
    router: Router,
    /// The memory that the calls of backends take.
    pub memory: Arc<CallMemory>,
    /// The open streams in which backends send requests.
    streams: CountLimit,
    streams_max: u64,
    windows: PostWindows,
    listings: Listings,
    /// Limits the number of tails, with which operators observe this node's connections.
    tail_permits: Arc<Semaphore>,
}

/// Counts a post and its outcome when it is dropped. So a post is counted, as `Unknown`, even if
/// its caller gives up and drops the future.
struct CountedPost<'m> {
    metrics: &'m Metrics,
    outcome: Posted,
}

impl Drop for CountedPost<'_> {
    fn drop(&mut self) {
        self.metrics.posts.outcomes.at(self.outcome).increment(1);
    }
}

impl Calls {
    pub(super) fn new(services: &Services, router: Router, streams_max: u64) -> Calls {
        Calls {
            consensus: services.consensus.clone(),
            stages: services.stages.clone(),
            metrics: services.metrics.clone(),
            router,
            memory: Arc::default(),
            streams: CountLimit::default(),
            streams_max,
            windows: PostWindows::default(),
            listings: Listings::new(services.consensus.clone()),
            tail_permits: Arc::new(Semaphore::new(TAILS_MAX)),
        }
    }

    /// Counts a stream in which a backend sends requests. `None` if `api.streams_max` is reached.
    pub fn open_stream(&self) -> Option<CountPermit> {
        self.streams.enter(Some(self.streams_max))
    }

    /// Takes a token from the account's rate limit for a call of the management API.
    pub fn charge_call(&self, caller: &Caller) -> Result<(), Throttled> {
        let stages = self.stages.load();
        let Some(account) = stages.account() else { return Ok(()) };
        account.take(Instant::now(), Sender { client: Some(sender_id(&caller.name())), api: None })
    }

    /// Shows operators why a call is rejected as busy, and returns its error.
    pub fn on_busy(&self, cause: &str) -> DeliverError {
        self.metrics.callers.busy.increment(1);
        let kind = FailureKind::without_stage(None, FailureReason::QueueFull);
        let request =
            FailedRequest { at_ms: epoch_ms(), error: cause.into(), ..Default::default() };
        self.stages.load().failures.lock().record(kind, request);
        DeliverError::BUSY
    }

    /// Sends a message to a client, and waits for the outcome.
    pub async fn post(
        &self,
        id: ConnectionId,
        scope: Scope,
        post: Arc<Post>,
        deadline: Instant,
    ) -> Outcome {
        self.try_post(id, scope, post, deadline).await?
    }

    /// Like [`Calls::post`], but tells a full send window from the outcomes of a delivery.
    pub async fn try_post(
        &self,
        id: ConnectionId,
        scope: Scope,
        post: Arc<Post>,
        deadline: Instant,
    ) -> Result<Outcome, WindowFull> {
        let request = ConnectionRequest { connection: id, command: Command::Post(post) };
        let mut counted = CountedPost { metrics: &self.metrics, outcome: Posted::Unknown };
        let outcome = self.call(request, scope, deadline).await;
        counted.outcome = outcome_label(outcome.as_ref().unwrap_or(&Err(DeliverError::BUSY)));
        Ok(outcome?.map(|_| ()))
    }

    /// Sends a message of a stream to a client, and calls `respond` with the outcome.
    ///
    /// Returns once the send window has space for the message. The timeout begins then, and a later
    /// message cannot overtake this one.
    pub async fn post_then(
        &self,
        id: ConnectionId,
        scope: Scope,
        post: Arc<Post>,
        timeout: Duration,
        respond: impl FnOnce(Outcome) + Send + 'static,
    ) {
        let permit = match self.window_request(id, &scope, &post) {
            Some(space) => {
                if space.must_wait() {
                    debug!(connection = %id, reason = "the send window is full", "a post waits");
                }
                Some(space.acquire().await)
            }
            None => None,
        };
        let request = ConnectionRequest { connection: id, command: Command::Post(post) };
        let metrics = self.metrics.clone();
        let responder = move |outcome: CommandOutcome| {
            metrics.posts.outcomes.at(outcome_label(&outcome)).increment(1);
            respond(outcome.map(|_| ()));
        };
        self.attempt_then(request, scope, Instant::now() + timeout, permit, responder);
    }

    /// Closes a connection with `frame`, and waits for the outcome.
    pub async fn close(
        &self,
        id: ConnectionId,
        scope: Scope,
        frame: CloseFrame,
        deadline: Instant,
    ) -> Outcome {
        let request = ConnectionRequest {
            connection: id,
            command: Command::Change(ConnectionChange::Close(frame)),
        };
        self.call(request, scope, deadline).await?.map(|_| ())
    }

    /// Checks or changes what a client may do with a group. Returns whether it has the permission
    /// afterwards.
    pub async fn permission(
        &self,
        id: ConnectionId,
        scope: Scope,
        command: PermissionCommand,
        deadline: Instant,
    ) -> Result<bool, DeliverError> {
        let command = Command::Change(ConnectionChange::Permission(command));
        let request = ConnectionRequest { connection: id, command };
        let outcome = self.call(request, scope, deadline).await??;
        Ok(!matches!(outcome, CommandResult::LacksPermission))
    }

    /// Sends a command, and waits for its outcome. Repeats it if its connection may be moving.
    async fn call(
        &self,
        request: ConnectionRequest,
        scope: Scope,
        deadline: Instant,
    ) -> Result<CommandOutcome, WindowFull> {
        if !self.router.may_retry(request.connection) {
            let permit = self.acquire_permit(&request, &scope, deadline).await?;
            return Ok(self.attempt(request, scope, deadline, permit).await);
        }

        let mut retry = Retry::new(Instant::now(), deadline);
        loop {
            let permit = self.acquire_permit(&request, &scope, deadline).await?;
            let error = match self.attempt(request.clone(), scope.clone(), deadline, permit).await {
                Err(error) if Retry::is_retryable(error) => error,
                outcome => return Ok(outcome),
            };
            let Some(pause) = retry.next_pause(Instant::now()) else { return Ok(Err(error)) };
            debug!(connection = %request.connection, reason = %error, "repeating a command");
            tokio::time::sleep(pause).await;
        }
    }

    /// Reserves space for a post in the send window of its destination.
    ///
    /// Returns `None` if the request needs no space, because it is not a post or its client is
    /// connected to this node. Fails if the window stays full.
    async fn acquire_permit(
        &self,
        request: &ConnectionRequest,
        scope: &Scope,
        deadline: Instant,
    ) -> Result<Option<WindowPermit>, WindowFull> {
        let Some(post) = request.command.post() else { return Ok(None) };
        let connection = request.connection;
        let Some(space) = self.window_request(connection, scope, post) else {
            return Ok(None);
        };

        if let Some(permit) = space.try_acquire() {
            return Ok(Some(permit));
        }
        if self.memory.is_short() {
            return Err(self.on_window_full(connection, "the window is full, and memory is short"));
        }
        debug!(%connection, reason = "the send window is full", "a post waits");

        // Wait for only half of the remaining time. The caller then still learns that nothing was
        // sent, and a post that is sent has time for its response.
        let wait_max = deadline.saturating_duration_since(Instant::now()) / 2;
        // Boxed, so that the futures of other posts stay small.
        match Box::pin(tokio::time::timeout(wait_max, space.acquire())).await {
            Ok(permit) => Ok(Some(permit)),
            Err(_) => Err(self.on_window_full(connection, "the send window has stayed full")),
        }
    }

    fn on_window_full(&self, connection: ConnectionId, reason: &str) -> WindowFull {
        debug!(%connection, reason, "rejecting a post");
        self.on_busy(WINDOW_FULL);
        WindowFull
    }

    /// The space that a post needs in the send window of its destination.
    ///
    /// Returns `None` for a client of this node, whose queue takes or rejects the post at once.
    fn window_request(
        &self,
        id: ConnectionId,
        scope: &Scope,
        post: &Post,
    ) -> Option<WindowRequest> {
        Some(self.windows.request(self.router.destination(id, scope)?, post))
    }

    /// Sends a command once, and calls `respond` with the outcome, even if the client never reads
    /// or replies.
    ///
    /// `permit` is the command's space in the send window, if it has reserved any.
    pub fn attempt_then(
        &self,
        request: ConnectionRequest,
        scope: Scope,
        deadline: Instant,
        permit: Option<WindowPermit>,
        respond: impl FnOnce(CommandOutcome) + Send + 'static,
    ) {
        if waits_for_client(&request) {
            let outcome = self.attempt(request, scope, deadline, permit);
            tokio::spawn(async move { respond(outcome.await) });
            return;
        }

        // The outcome does not depend on the client, so it needs no task to watch the deadline.
        let responder = Box::new(|outcome| {
            drop(permit);
            respond(outcome);
        });
        self.send(request, scope, deadline, responder);
    }

    /// Sends a command once, before the returned future is polled. The future resolves to the
    /// outcome, at the deadline at the latest.
    fn attempt(
        &self,
        request: ConnectionRequest,
        scope: Scope,
        deadline: Instant,
        mut permit: Option<WindowPermit>,
    ) -> impl Future<Output = CommandOutcome> + Send + use<> {
        let connection = request.connection;
        let delivery = self.router.delivery.clone();

        // Usually the permit is held until the outcome is known. But a post that waits for a slow
        // client would hold it too long, so that permit may be released early.
        let mut early_release = None;
        if waits_for_client(&request)
            && let Some(permit) = permit.take()
        {
            let release = self.release_when_received(permit, connection, scope.clone(), deadline);
            // Boxed, so that the futures of other requests stay small.
            early_release = Some(Box::pin(release));
        }

        let (sender, mut receiver) = oneshot::channel();
        let responder = Box::new(|outcome| {
            drop(permit);
            drop(sender.send(outcome));
        });
        self.send(request, scope, deadline, responder);

        async move {
            if let Some(early_release) = early_release {
                tokio::select! {
                    received = &mut receiver => {
                        return received.unwrap_or(Err(DeliverError::Unknown));
                    }
                    _ = early_release => (),
                }
            }
            if let Ok(received) = tokio::time::timeout_at(deadline.into(), &mut receiver).await {
                return received.unwrap_or(Err(DeliverError::Unknown));
            }
            // The deadline has passed. If the request is still queued at this node, withdraw it, so
            // that the caller learns that it was not sent.
            delivery.posts().withdraw_late(connection);
            receiver.try_recv().unwrap_or(Err(DeliverError::Unknown))
        }
    }

    /// Releases the permit of a post that waits for its client, once other posts need the space and
    /// the owner has received the post. So slow clients fill no window.
    ///
    /// Owners do not confirm the receipt of a post. But commands for one connection keep their
    /// order. So this sends a `Get` after the post, and the response proves that the post was
    /// received.
    fn release_when_received(
        &self,
        permit: WindowPermit,
        connection: ConnectionId,
        scope: Scope,
        deadline: Instant,
    ) -> impl Future<Output: Send> + Send + use<> {
        let router = self.router.clone();
        tokio::time::timeout_at(deadline.into(), async move {
            wait_for_demand(&permit).await;
            let request = ConnectionRequest { connection, command: Command::Get };
            let (sender, responded) = oneshot::channel::<()>();
            router.send(request, scope, deadline, Box::new(|_| drop(sender)));
            let _ = responded.await;
            drop(permit);
        })
    }

    /// Sends a command, and calls `responder` with the outcome. Commands for one connection arrive
    /// in the order of the calls.
    ///
    /// The command is not counted as a post. If it waits for its client, `responder` may be called
    /// after the deadline.
    pub fn send(
        &self,
        request: ConnectionRequest,
        scope: Scope,
        deadline: Instant,
        responder: Responder,
    ) {
        self.router.send(request, scope, deadline, responder);
    }
}

/// Whether the request is a post whose outcome depends on its client. The owner then replies only
/// after the client has read or answered the message, which may never happen.
pub(super) fn waits_for_client(request: &ConnectionRequest) -> bool {
    request.command.post().is_some_and(|post| post.progress != Progress::Accepted)
}
