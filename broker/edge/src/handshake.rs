//! Performs the handshake of a new client, from its request to the response.
//!
//! 1. [`accept`] applies the listener's limits, finds the stage, and authorizes the client.
//! 2. [`PendingHandshake`] registers the connection in the directory, calls the backend's
//!    `$connect` route, and responds. The state machine [`Connection`] decides that order.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Instant;

use posthorn_api_gateway::address::SHARED_STAGE;
use posthorn_api_gateway::failures::FailureReason;
use posthorn_authorization::clients::AcceptedClient;
use posthorn_authorization::refusal::{ClientRejection, RejectedHandshake};
use posthorn_base::ids::request;
use posthorn_connection::compression::DeflateParameters;
use posthorn_connection::{Action, Connection};
use posthorn_engine::backends::connect_answer::ConnectResponse;
use posthorn_engine::entry_points::StageAddress;
use posthorn_engine::entry_points::handshakes::{Admitted, HandshakeAdmission, OpeningConnection};
use posthorn_session::profile::ConnectOptions;
use posthorn_session::requests::login::Login;
use posthorn_stages::{Stage, request_record};
use posthorn_telemetry::{Newcomer, Refused, TraceSpan};
use posthorn_types::close::CloseCause;
use posthorn_types::connect_outcome::ConnectOutcome;
use posthorn_types::connection_info::ConnectionInfo;
use posthorn_types::message::websocket::Message;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio_util::task::TaskTracker;
use tracing::debug;

use crate::client_info::{handshake_parts, new_connection_info};
use crate::connect_options::parse_connect_options;
use crate::crowded::crowded_response;
use crate::guard::{ConnectionGuard, expire_with_login};
use crate::http::{self, ClientOrigin};
use crate::limits::ClientKindLimits;
use crate::permits::Permits;
use crate::request::{HandshakeHead, switching_protocols};
use crate::response::{HttpResponse, count_rejection, reject};
use crate::task::ConnectionTask;
use crate::transport::compression::Compression;
use crate::transport::tcp::ByteStream;
use crate::transport::websocket::WebSocket;
use crate::transport::{Output, Transport as _};
use crate::{Edge, Peer, handshake_span, rejections};

/// How much a client may send before the response. The rest stays in the socket.
const EARLY_BYTES_MAX: usize = 4096;

/// The parts of a handshake that depend on the kind of client. The defaults are for a plain one.
pub(super) trait ClientKind: Sync {
    fn address<'a>(&'a self, head: &'a HandshakeHead) -> StageAddress<'a> {
        StageAddress::plain(&head.host, &head.path)
    }

    fn limits<'e>(&self, edge: &'e Edge) -> &'e ClientKindLimits {
        &edge.limits.plain
    }

    /// Decides whether the connection ends when the client's credentials expire. That is optional
    /// if it has a maximum lifetime, because it then ends anyway.
    fn apply_credentials(
        &self,
        edge: &Edge,
        info: &ConnectionInfo,
        credentials: &mut AcceptedClient,
        machine: &mut Connection,
    ) {
        if !machine.has_lifetime() {
            let login = assumed_login(edge, info, credentials).or(credentials.login.take());
            expire_with_login(machine, login.as_ref(), Instant::now());
        } else if credentials.must_end_with_login {
            expire_with_login(machine, credentials.login.as_ref(), Instant::now());
        }
    }

    /// Returns a rejection in the form that the client understands.
    fn adapt(&self, rejection: HttpResponse) -> HttpResponse {
        rejection
    }
}

/// A client that opens a WebSocket at a stage's own URL.
struct PlainClient;

impl ClientKind for PlainClient {}

/// The handshake of a new client, from its authorization until the response.
pub(super) struct PendingHandshake<S> {
    started_at: Instant,
    /// Dropping the guard cleans up after the connection, even if the handshake is cancelled.
    pub(super) guard: ConnectionGuard,
    /// `None` once the client has disconnected.
    socket: Option<ClientSocket<S>>,
    stage: Arc<Stage>,
    /// The client's `Sec-WebSocket-Key`.
    websocket_key: String,
    compression: Option<DeflateParameters>,
    /// `None` once `$connect` has been called.
    opening: Option<OpeningConnection>,
    /// The request to the directory or the backend that is in progress.
    in_flight: Option<Pin<Box<dyn Future<Output = HandshakeEvent> + Send>>>,
    /// The response of `$connect`, once it is known.
    pub(super) connect_response: Option<Box<ConnectResponse>>,
    /// Whether the client has got a rejection. The handshake may then still wait for `$connect`.
    is_rejected: bool,
    span: TraceSpan,
}

/// A request for a connection, and the socket on which it has arrived.
pub(super) struct HandshakeRequest<S> {
    pub(super) socket: ClientSocket<S>,
    pub(super) head: HandshakeHead,
    pub(super) origin: ClientOrigin,
    started_at: Instant,
}

/// The socket of a client whose request was read.
pub(super) struct ClientSocket<S> {
    pub(super) stream: S,
    pub(super) permits: Permits,
    /// The bytes that the client has sent after its request.
    pub(super) early_bytes: Vec<u8>,
}

/// Everything that can happen during a handshake.
enum HandshakeEvent {
    /// The registration has ended. The value says whether it has succeeded.
    Registered(bool),
    /// The call of `$connect` has ended.
    ConnectEnded(Box<ConnectResponse>),
    /// The node or a backend wants to close the connection before it is open.
    CloseRequested(CloseCause),
    /// The client has disconnected.
    ClientLeft,
}

impl<S: ByteStream> HandshakeRequest<S> {
    /// Reads a request for a connection. Returns `None` if the socket ends without one.
    pub(super) async fn read(
        edge: &Edge,
        mut stream: S,
        peer: Peer,
        deadline: tokio::time::Instant,
        mut permits: Permits,
    ) -> Option<Box<HandshakeRequest<S>>> {
        let (head, early_bytes) =
            http::next_handshake(edge, &mut stream, peer, deadline, &mut permits).await?;
        let started_at = Instant::now();
        let origin = http::client_origin(&edge.proxies, &head.headers, peer);
        let socket = ClientSocket { stream, permits, early_bytes };
        Some(Box::new(HandshakeRequest { socket, head, origin, started_at }))
    }
}

/// Performs the handshake of a plain client, and starts the task of its connection.
pub(super) async fn open<S: ByteStream>(
    edge: &Edge,
    request: Box<HandshakeRequest<S>>,
    tasks: &TaskTracker,
) {
    let Some(handshake) = connect(edge, request, &PlainClient).await else { return };
    let first_message = None;
    handshake.upgrade(edge, &PlainClient, first_message, tasks).await;
}

/// Performs a handshake up to its response. Returns `None` if the client has left or was rejected.
pub(super) async fn connect<S: ByteStream>(
    edge: &Edge,
    request: Box<HandshakeRequest<S>>,
    kind: &dyn ClientKind,
) -> Option<Box<PendingHandshake<S>>> {
    // Boxed, so that it takes no memory while the backend is called.
    let mut handshake = Box::pin(accept(edge, request, kind)).await?;
    if !handshake.run(kind).await {
        return None;
    }
    handshake.guard.on_opened();
    Some(handshake)
}

/// Admits and authorizes a client, and creates its connection.
async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
    edge: &Edge,
    mut request: Box<HandshakeRequest<S>>,
    kind: &dyn ClientKind,
) -> Option<Box<PendingHandshake<S>>> {
    let engine = &edge.engine;
    let head = &request.head;
    let address = kind.address(head);
    let ClientSocket { stream, permits, early_bytes } = &mut request.socket;

    let admitted = admit(edge, head, &request.origin, address, permits).await;
    let (admitted, info, options) = match admitted {
        Ok(admitted) => admitted,
        Err((reason, response)) => {
            let client = Newcomer { ip: request.origin.ip, user_agent: head.user_agent() };
            rejections::record_early(edge, address, client, reason);
            reject(edge, stream, reason, kind.adapt(response)).await;
            return None;
        }
    };

    // Authorize the client, unless it leaves first.
    let mut parts = handshake_parts(head.clone(), request.origin);
    let span = handshake_span::begin(&mut parts, &info);
    let limits = kind.limits(edge);
    let mut machine = Connection::new(limits.connection.clone(), limits.random_lifetime());
    let stage = &admitted.stage;
    let authorized = tokio::select! {
        // Most clients are authorized at once, and their sockets need not be polled.
        biased;
        authorized = engine.handshakes.authorize(address, stage, &info, &mut parts) => authorized,
        () = wait_for_disconnect(stream, early_bytes) => {
            count_rejection(engine, Refused::ClientLeft, Some(info.connection));
            let waited = request.started_at.elapsed();
            stage.on_abandoned(&info, waited, Some(FailureReason::Authorizer));
            return None;
        }
    };
    let mut client = match authorized {
        Ok(client) => client,
        Err(rejection) => {
            // Release the stage's permit first, because the client may be slow to read.
            drop(permits.stage.take());
            handshake_span::end_rejected(span, &rejection.refusal);
            count_rejection(engine, rejection.refusal.label, Some(info.connection));
            kind.adapt(HttpResponse::from_rejection(&rejection, &info)).send(stream).await;
            return None;
        }
    };

    kind.apply_credentials(edge, &info, &mut client.credentials, &mut machine);
    let opening = engine.handshakes.begin(&admitted, client, info, parts, options);
    Some(Box::new(PendingHandshake {
        started_at: request.started_at,
        guard: ConnectionGuard::new(machine, engine.clone(), opening.joining.handle.clone()),
        socket: Some(request.socket),
        opening: Some(opening),
        stage: admitted.stage,
        compression: edge.negotiate_compression(&request.head.extensions),
        websocket_key: request.head.key,
        in_flight: None,
        connect_response: None,
        is_rejected: false,
        span,
    }))
}

/// Applies the limits of the listener, the node and the stage, and describes the new connection.
/// The error has the reason of the rejection, and the response for the client.
async fn admit(
    edge: &Edge,
    head: &HandshakeHead,
    origin: &ClientOrigin,
    address: StageAddress<'_>,
    permits: &mut Permits,
) -> Result<(Admitted, ConnectionInfo, ConnectOptions), (Refused, HttpResponse)> {
    let over_limit = |reason| (reason, edge.admission.limit_response(reason));
    let handshakes = &edge.engine.handshakes;
    let is_banned = handshakes
        .find_stage_and_count(address, origin.ip)
        .is_some_and(|stage| handshakes.bans.check_address(&stage, origin.ip).is_err());
    if is_banned {
        // The client will fail its authorization. It must not use up the rate of new clients that
        // it shares with others, so only its permits are checked.
        permits.attribute_new(origin.ip).map_err(over_limit)?;
    } else {
        edge.admission.admit_new(permits, origin.ip).map_err(over_limit)?;
    }

    let load = edge.engine.load();
    if load.is_short_of_memory() {
        return Err(over_limit(Refused::Memory));
    }
    // An overloaded node gets a moment to catch up, before it rejects the client.
    if load.is_behind() && !Box::pin(load.catches_up()).await {
        return Err(over_limit(Refused::Overloaded));
    }

    let client = Newcomer { ip: origin.ip, user_agent: head.user_agent() };
    let admitted = match handshakes.admit(client, address) {
        HandshakeAdmission::Admitted(admitted) => admitted,
        HandshakeAdmission::UnknownStage => {
            // If several APIs have a stage at this address, the message says so.
            let is_shared = !edge.engine.stages().sharing(&head.host, &head.path).is_empty();
            let message = if is_shared { SHARED_STAGE } else { "Forbidden" };
            return Err((Refused::UnknownStage, HttpResponse::message(403, message)));
        }
        HandshakeAdmission::Draining => return Err((Refused::Draining, HttpResponse::retry(503))),
        HandshakeAdmission::NotReady => return Err(over_limit(Refused::NotReady)),
    };

    // A *crowded* node has more than its share of the cluster's clients.
    if edge.balancer.as_ref().is_some_and(|balancer| balancer.is_crowded()) {
        return Err((Refused::Balance, crowded_response(edge)));
    }
    let stage = &admitted.stage;
    permits.stage = stage.connections.enter(stage.connections_max);
    if permits.stage.is_none() {
        return Err(over_limit(Refused::TooManyOfStage));
    }

    let Some(mut info) = new_connection_info(&edge.engine, head, stage, origin) else {
        return Err((Refused::NotReady, HttpResponse::message(503, "Service Unavailable")));
    };
    // Only the connections of hubs can move.
    info.connection = info.connection.with_pin(address.hub.is_none());
    match parse_connect_options(&edge.engine, head, address, stage, &info) {
        Ok(options) => Ok((admitted, info, options)),
        Err(message) => {
            let no_trace = None;
            let refusal = ClientRejection::bad_parameter(message);
            let rejection = RejectedHandshake { request: request(no_trace), refusal };
            request_record::record_rejection(stage, &info, &rejection);
            Err((Refused::Parameters, HttpResponse::message(400, message)))
        }
    }
}

/// Returns a login for credentials without a known expiry. They count for as long as a plain client
/// could keep them.
pub(super) fn assumed_login(
    edge: &Edge,
    info: &ConnectionInfo,
    credentials: &AcceptedClient,
) -> Option<Login> {
    if !credentials.has_unknown_expiry {
        return None;
    }
    let lifetime = edge.limits.plain.random_lifetime()?;
    Some(Login::until(info.connected_at_ms / 1000 + lifetime.as_secs()))
}

/// Returns when the client disconnects. Appends what it sends until then to `early`.
async fn wait_for_disconnect<S: AsyncRead + Unpin>(stream: &mut S, early: &mut Vec<u8>) {
    while early.len() < EARLY_BYTES_MAX {
        match stream.read_buf(early).await {
            Ok(0) | Err(_) => return,
            Ok(_) => (),
        }
    }
    // The buffer is full, so a disconnect can no longer be noticed.
    std::future::pending::<()>().await;
}

impl<S: ByteStream> PendingHandshake<S> {
    /// Performs the state machine's actions. Returns whether the connection is to be opened.
    async fn run(&mut self, kind: &dyn ClientKind) -> bool {
        loop {
            while let Some(action) = self.guard.machine.poll_action() {
                // A registration or a call of `$connect` is only started, and ends with an event.
                match action {
                    Action::Register => self.register(),
                    Action::CallConnect => self.call_connect(),
                    Action::Upgrade => return self.socket.is_some(),
                    Action::Reject { status } => self.reject(status, kind).await,
                    Action::Retire { disconnect } => self.guard.retire(disconnect),
                    Action::Drop => return false,
                    // The others occur only after the handshake.
                    _ => (),
                }
            }
            let event = self.next_event().await;
            self.apply(event);
        }
    }

    fn register(&mut self) {
        let registered = self.guard.engine.handshakes.register(&self.guard.handle);
        self.in_flight = Some(Box::pin(async { HandshakeEvent::Registered(registered.await) }));
    }

    fn call_connect(&mut self) {
        // The state machine asks for this only once.
        let Some(opening) = self.opening.take() else { return };
        let response = self.guard.engine.handshakes.call_connect(self.stage.clone(), opening);
        self.in_flight =
            Some(Box::pin(async { HandshakeEvent::ConnectEnded(Box::new(response.await)) }));
    }

    /// Waits for the next event. Keeps what the client sends meanwhile.
    async fn next_event(&mut self) -> HandshakeEvent {
        let completed = async {
            match &mut self.in_flight {
                Some(request) => request.await,
                None => std::future::pending().await,
            }
        };
        let client_left = async {
            match &mut self.socket {
                Some(socket) => {
                    wait_for_disconnect(&mut socket.stream, &mut socket.early_bytes).await;
                }
                None => std::future::pending().await,
            }
        };
        let guard = &self.guard;
        tokio::select! {
            event = completed => event,
            cause = std::future::poll_fn(|cx| guard.poll_close_request(cx)) => HandshakeEvent::CloseRequested(cause),
            () = client_left => HandshakeEvent::ClientLeft,
        }
    }

    /// Passes an event to the state machine.
    fn apply(&mut self, event: HandshakeEvent) {
        let now = Instant::now();
        match event {
            HandshakeEvent::Registered(is_registered) => {
                self.in_flight = None;
                if is_registered {
                    self.guard.machine.on_registered();
                } else {
                    // A registration fails only if the cluster has evicted (*fenced*) this node.
                    self.guard.machine.on_fenced(now);
                }
            }
            HandshakeEvent::CloseRequested(CloseCause::Fenced) => self.guard.machine.on_fenced(now),
            HandshakeEvent::CloseRequested(cause) => self.guard.machine.close(now, cause),
            HandshakeEvent::ConnectEnded(response) => {
                self.in_flight = None;
                let verdict = response.verdict;
                self.connect_response = Some(response);
                self.on_verdict(now, verdict);
            }
            HandshakeEvent::ClientLeft => {
                // This frees the client's permits, even if a request to the backend is still in
                // progress.
                self.socket = None;
                if !self.is_rejected {
                    let connection = self.guard.handle.info.connection;
                    debug!(%connection, reason = "client_left", "abandoned a handshake");
                    self.stage.on_abandoned(&self.guard.handle.info, now - self.started_at, None);
                }
                self.guard.machine.on_ended(now, CloseCause::Lost);
            }
        }
    }

    /// Passes the outcome of `$connect` to the state machine.
    ///
    /// An accepted client cannot join its groups once its session is closed, for example because
    /// its queue has overflowed. The outcome is then `Unknown`, and the request to close has the
    /// real cause. That request can arise while the call is being polled, so no order of polling in
    /// `next_event` would always report it first.
    fn on_verdict(&mut self, now: Instant, verdict: ConnectOutcome) {
        let ConnectOutcome::Unknown { status } = verdict else {
            self.guard.machine.on_verdict(now, verdict);
            return;
        };
        // Shut the session first, so that its queue cannot overflow after this check.
        self.guard.shut();
        match self.guard.handle.with(|session, _| session.take_close_request()) {
            Some(CloseCause::Fenced) | None => self.guard.machine.on_verdict(now, verdict),
            Some(cause) => self.guard.machine.on_closed_while_connecting(now, status, cause),
        }
    }

    /// Rejects the client with `status`, and counts the rejection. If the call of `$connect` has
    /// ended, its response determines the rest of the rejection.
    async fn reject(&mut self, status: u16, kind: &dyn ClientKind) {
        // A client that has left needs no response.
        let Some(socket) = &mut self.socket else { return };
        self.is_rejected = true;
        handshake_span::end_failed(&mut self.span, status);
        let (reason, response) = match self.connect_response.take() {
            Some(outcome) => (outcome.label, HttpResponse::from_backend(status, *outcome)),
            None => (Refused::NotReady, HttpResponse::retry(status)),
        };
        let info = &self.guard.handle.info;
        count_rejection(&self.guard.engine, reason, Some(info.connection));
        rejections::record_late(&self.stage, info.into(), reason, status);

        // Stop accepting messages for the client before it can read the rejection.
        self.guard.shut();
        kind.adapt(response).send(&mut socket.stream).await;
    }

    /// Responds with the status 101, and starts the task of the WebSocket.
    pub(super) async fn upgrade(
        mut self: Box<Self>,
        edge: &Edge,
        kind: &dyn ClientKind,
        first_message: Option<Message>,
        tasks: &TaskTracker,
    ) {
        let subprotocol = self.connect_response.take().and_then(|outcome| outcome.subprotocol);
        let response =
            switching_protocols(&self.websocket_key, subprotocol.as_deref(), self.compression);
        let Some(client) = self.respond(101, response.as_bytes()).await else { return };

        let compression = self.compression.map(Compression::new).unwrap_or_default();
        let limits = kind.limits(edge).socket.clone();
        let mut socket = WebSocket::new(client.stream, client.early_bytes, limits, compression);
        if let Some(message) = first_message {
            socket.queue(Output::Message(&message, None));
        }
        ConnectionTask::new(self.guard, socket).spawn(client.permits, tasks);
    }

    /// Sends the response that opens the connection, and returns the client's socket.
    pub(super) async fn respond(&mut self, status: u16, bytes: &[u8]) -> Option<ClientSocket<S>> {
        let socket = self.socket.as_mut()?;
        handshake_span::end_opened(std::mem::take(&mut self.span), status);
        // If writing fails, the connection's task notices it when it reads.
        let _ = socket.stream.write_all(bytes).await;
        let _ = socket.stream.flush().await;
        socket.permits.handshake = None;
        self.guard.engine.metrics().edge.handshake_seconds.record(self.started_at.elapsed());
        self.socket.take()
    }
}
