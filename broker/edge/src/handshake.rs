//! Performs one handshake, from the first byte to the response. The state machine [`Connection`]
//! decides the order of the last steps.
//!
//! 1. [`accept`] reads the request, applies the listener's limits, finds the *stage* (an instance
//!    of an API, such as `chat/prod`), and authorizes the client. The client of a *hub* (a stage's
//!    endpoint for Web PubSub's protocols) may instead ask to resume an earlier connection. It
//!    then continues in `resume`.
//! 2. [`PendingHandshake`] *registers* the connection: it commits the ID to the *directory*, the
//!    cluster's table of all connections. Then it calls the backend's `$connect` route, and
//!    responds to the client.
//!
//! `$connect` waits for the registration. If they ran in parallel, a node could crash after the
//! backend accepted the client and before the commit, and no node would call `$disconnect`. The
//! wait costs one commit. In return, a backend can post to the new ID from its `$connect` handler.

use std::future::Future;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Instant;

use posthorn_api_gateway::address::{SHARED_STAGE, without_default_port};
use posthorn_api_gateway::event::handshake::HandshakeParts;
use posthorn_api_gateway::failures::FailureReason;
use posthorn_authorization::clients;
use posthorn_authorization::hubs::{self, HubClient};
use posthorn_authorization::refusal::{ClientRejection, RejectedHandshake};
use posthorn_base::clock::epoch_ms;
use posthorn_base::ids::request;
use posthorn_connection::compression::DeflateParameters;
use posthorn_connection::{Action, Connection};
use posthorn_engine::backends::connect_answer::ConnectResponse;
use posthorn_engine::bans::TokenAge;
use posthorn_engine::delivery::Joining;
use posthorn_engine::entry_points::handshakes::{Admitted, AuthorizedClient, HandshakeAdmission};
use posthorn_session::profile::ConnectOptions;
use posthorn_session::requests::login::Login;
use posthorn_stages::{Stage, request_record};
use posthorn_telemetry::{HandshakeOutcome, Newcomer, Refused, TraceSpan};
use posthorn_types::close::CloseCause;
use posthorn_types::connect_outcome::ConnectOutcome;
use posthorn_types::connection_info::ConnectionInfo;
use posthorn_types::ids::{CellId, ConnectionId};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::connect_options::parse_connect_options;
use crate::crowded::crowded_response;
use crate::event_stream::EventRequest;
use crate::guard::{ConnectionGuard, expire_with_login};
use crate::http::{self, ClientOrigin};
use crate::permits::Permits;
use crate::request::{HandshakeHead, HandshakeKind, switching_protocols};
use crate::response::{HttpResponse, reject};
use crate::resume::{ClientSocket, EstablishedClient, reject_permanently, resume};
use crate::resuming_client::{ResumeRejection, ResumingClient};
use crate::task::ConnectionTask;
use crate::transport::compression::Compression;
use crate::transport::events::EventStream;
use crate::transport::tcp::OverTcp;
use crate::transport::websocket::WebSocket;
use crate::transport::{Output, Transport as _};
use crate::{Edge, Peer, early_rejection, handshake_span};

/// How much a client may send before the response. The rest stays in the socket.
const EARLY_BYTES_MAX: usize = 4096;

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

/// A request that was not rejected.
enum AcceptedRequest<S> {
    /// A new client, which is authorized. Its connection is not registered yet.
    New(Box<PendingHandshake<S>>),
    /// A client that has resumed its connection, and whose handshake is complete.
    Resumed(EstablishedClient<S>),
}

/// The handshake of a new client, from its authorization until the response.
struct PendingHandshake<S> {
    started_at: Instant,
    /// Holds the connection's state machine and its handle. Dropping it cleans up after the
    /// connection, even if the handshake is cancelled or panics.
    guard: ConnectionGuard,
    /// The client's socket, and the permits that it occupies. None once the client has
    /// disconnected.
    client: Option<(S, Permits)>,
    /// The bytes that the client has sent after its request.
    early_bytes: Vec<u8>,
    stage: Arc<Stage>,
    /// Whether the client has connected to a hub.
    is_of_hub: bool,
    /// Set if the client asks for server-sent events instead of a WebSocket.
    sse_request: Option<EventRequest>,
    /// The client's `Sec-WebSocket-Key`.
    websocket_key: String,
    /// The compression that was negotiated with the client.
    compression: Option<DeflateParameters>,
    /// The arguments for the call of `$connect`. `None` once it has been called.
    ///
    /// * `HandshakeParts` has the request's headers, path and query.
    /// * `Joining` is the connection, which is still joining its groups.
    /// * `TokenAge` is the age of the client's token.
    connect_arguments: Option<(HandshakeParts, Joining, TokenAge)>,
    /// The request to the directory or the backend that is in progress.
    in_flight: Option<Pin<Box<dyn Future<Output = HandshakeEvent> + Send>>>,
    /// The response of `$connect`, once it is known.
    connect_response: Option<Box<ConnectResponse>>,
    /// Whether the client has got a rejection. The handshake may then still wait for `$connect`.
    is_rejected: bool,
    span: TraceSpan,
}

/// Reads a request and responds to it. Returns the established connection, or `None` if the request
/// has opened none.
pub(super) async fn open<S>(
    edge: &Edge,
    stream: S,
    peer: Peer,
    deadline: tokio::time::Instant,
    permits: Permits,
) -> Option<EstablishedClient<S>>
where
    S: AsyncRead + AsyncWrite + OverTcp + Unpin + Send + 'static,
{
    // Boxed, so that each step takes memory only while it runs.
    let accepted = Box::pin(accept(edge, stream, peer, deadline, permits)).await?;
    match accepted {
        AcceptedRequest::New(handshake) => Box::pin(handshake.run(edge)).await,
        AcceptedRequest::Resumed(resumed) => Some(resumed),
    }
}

/// Reads a request and authorizes its client. Returns `None` if the socket is finished: the client
/// has left, or it has got a response that opens no connection.
///
/// The phases are:
///
/// 1. Read the request.
/// 2. Apply the listener's limits. A resuming client then continues in `accept_resuming`.
/// 3. Admit the client to its stage.
/// 4. Authorize the client.
/// 5. Create the connection.
///
/// Three checks are called "admit". In phase 2, `edge.admission.admit_new` or `admit_exempt`
/// applies the listener's limits. Phase 3 is this file's `admit`, which checks the node's load and
/// the stage's limit. It calls the engine's `handshakes.admit`, which finds the stage and decides
/// whether this node takes new clients for it.
async fn accept<S>(
    edge: &Edge,
    mut stream: S,
    peer: Peer,
    deadline: tokio::time::Instant,
    mut permits: Permits,
) -> Option<AcceptedRequest<S>>
where
    S: AsyncRead + AsyncWrite + OverTcp + Unpin + Send + 'static,
{
    // Read the request.
    let (head, mut early) =
        http::next_handshake(edge, &mut stream, peer, deadline, &mut permits).await?;
    let started_at = Instant::now();
    let query = head.query.as_deref().unwrap_or_default();
    let hub = hubs::parse_hub_name(&head.path, query);
    let origin = http::client_origin(&edge.proxies, &head.headers, peer);
    let events = EventRequest::from_head(edge, &head);
    if let Some(response) = events.as_ref().and_then(|events| events.immediate_response(&head)) {
        response.send(&mut stream).await;
        return None;
    }

    // Apply the limits. A rejection is sent only later, because a resuming client must first be
    // identified.
    let within_limits = apply_limits(edge, &head, origin.ip, hub.as_deref(), &mut permits);
    if let Some(hub) = &hub
        && ResumingClient::is_request(&head)
    {
        let socket = ClientSocket { permits, stream, early_bytes: early };
        let resumed = accept_resuming(edge, socket, head, origin, hub, within_limits);
        return Box::pin(resumed).await.map(AcceptedRequest::Resumed);
    }

    // Admit a new client to its stage. A `Refused` is the reason by which metrics count a
    // rejection.
    let admitted = match within_limits {
        Ok(()) => admit(edge, &head, &origin, hub.as_deref(), &mut permits).await,
        Err(reason) => Err((reason, edge.admission.limit_response(reason))),
    };
    let (Admitted { stage, owner }, mut info, options) = match admitted {
        Ok(admitted) => admitted,
        Err((reason, response)) => {
            let client = Newcomer { ip: origin.ip, user_agent: user_agent_of(&head) };
            early_rejection::record(edge, &head, hub.as_deref(), client, reason);
            let response = adapt_for_sse(events.as_ref(), response);
            reject(edge, &mut stream, reason, response).await;
            return None;
        }
    };

    // Authorize the client, unless it leaves first.
    let mut parts = handshake_parts(head.clone(), origin);
    let span = handshake_span::begin(&mut parts, &info);
    let limits =
        if events.is_some() { &edge.event_stream_limits } else { edge.limits(hub.is_some()) };
    let mut machine = Connection::new(limits.connection.clone(), limits.random_lifetime());
    let authorized = tokio::select! {
        // Check authorization first: for most clients it is ready at once, and the socket need not
        // be polled.
        biased;
        authorized = edge.engine.handshakes.authorize(&stage, &info, &mut parts, hub.as_deref()) => authorized,
        () = wait_for_disconnect(&mut stream, &mut early) => {
            on_left_unauthorized(edge, &stage, &info, started_at);
            return None;
        }
    };
    let (credentials, token_age) = match authorized {
        Ok(authorized) => authorized,
        Err(rejection) => {
            // Release the stage's permit first, because the client may be slow to read the
            // response.
            drop(permits.stage.take());
            handshake_span::end_rejected(span, &rejection.refusal);
            let response =
                adapt_for_sse(events.as_ref(), HttpResponse::from_rejection(&rejection, &info));
            reject(edge, &mut stream, rejection.refusal.label, response).await;
            return None;
        }
    };

    // Create the connection, which `PendingHandshake::run` then registers.
    let hub_client = apply_credentials(edge, credentials, &mut machine, &mut info, &mut parts);
    let request = AuthorizedClient { hub_client, options, groups: &parts.groups };
    let joining = edge.engine.handshakes.begin(info, owner, &stage, request);
    let handshake = PendingHandshake {
        started_at,
        guard: ConnectionGuard::new(machine, edge.engine.clone(), joining.handle.clone()),
        client: Some((stream, permits)),
        early_bytes: early,
        connect_arguments: Some((parts, joining, token_age)),
        stage,
        is_of_hub: hub.is_some(),
        sse_request: events,
        websocket_key: head.key,
        compression: edge.negotiate_compression(&head.extensions),
        in_flight: None,
        connect_response: None,
        is_rejected: false,
        span,
    };
    Some(AcceptedRequest::New(Box::new(handshake)))
}

/// Records that a client has disconnected while it was being authorized.
fn on_left_unauthorized(edge: &Edge, stage: &Stage, info: &ConnectionInfo, started_at: Instant) {
    edge.engine.metrics().edge.refused.at(Refused::ClientLeft).increment(1);
    stage.on_abandoned(info, started_at.elapsed(), Some(FailureReason::Authorizer));
}

/// Applies the listener's limits to a client whose request was read. Also counts the handshake for
/// its stage and address, which operators can see.
fn apply_limits(
    edge: &Edge,
    head: &HandshakeHead,
    address: IpAddr,
    hub: Option<&str>,
    permits: &mut Permits,
) -> Result<(), Refused> {
    let handshakes = &edge.engine.handshakes;
    let is_sse = head.kind != HandshakeKind::WebSocket;
    let stage = handshakes.find_stage(&head.host, &head.path, hub, is_sse);
    if let Some(stage) = &stage {
        handshakes.count(stage, address);
    }
    // The limits for new clients do not apply to a client that resumes its connection.
    if hub.is_some() && ResumingClient::is_request(head) {
        return edge.admission.admit_exempt(permits, address);
    }
    let Some(stage) = stage else { return edge.admission.admit_new(permits, address) };
    if handshakes.check_address(&stage, address).is_err() {
        // The address is blocked, so the client will fail its authorization. It must not use up the
        // rate of new clients that it shares with others. So check only its permits:
        // `attribute_new` counts them towards its address. It fails if the address has too many, or
        // if the socket has arrived beyond a limit.
        return permits.attribute_new(address);
    }

    edge.admission.admit_new(permits, address)
}

/// Stores the result of a client's authorization in its new connection. Returns the part of the
/// result that only clients of hubs have.
fn apply_credentials(
    edge: &Edge,
    mut credentials: clients::AcceptedClient,
    machine: &mut Connection,
    info: &mut ConnectionInfo,
    parts: &mut HandshakeParts,
) -> Option<HubClient> {
    // A hub's client may resume its connection, so a lifetime does not end its access.
    let ends_anyway = machine.has_lifetime() && credentials.hub.is_none();
    // Credentials without a known expiry count for as long as a plain client could keep them.
    if credentials.has_unknown_expiry
        && !ends_anyway
        && let Some(lifetime) = edge.plain_websocket_limits.random_lifetime()
    {
        let login = Login::until(info.connected_at_ms / 1000 + lifetime.as_secs());
        if let Some(hub) = &mut credentials.hub {
            hub.login = Some(login.clone());
        }
        credentials.login = Some(login);
    }
    if credentials.must_end_with_login || !ends_anyway {
        expire_with_login(machine, credentials.login.as_ref(), Instant::now());
    }
    info.authorized = credentials.authorized.map(Box::new);
    info.api_key = credentials.api_key.map(Box::new);
    info.signer = credentials.signer;
    parts.authorizer_latency_ms = credentials.authorizer_latency_ms;
    if credentials.hub.as_ref().is_some_and(HubClient::is_reliable) {
        machine.allow_recovery();
    }
    credentials.hub
}

/// Authorizes a client that asks to resume a connection, and continues that connection.
/// `within_limits` is the result of [`apply_limits`]. Returns `None` if the client was rejected.
async fn accept_resuming<S>(
    edge: &Edge,
    mut socket: ClientSocket<S>,
    head: HandshakeHead,
    origin: ClientOrigin,
    hub: &str,
    within_limits: Result<(), Refused>,
) -> Option<EstablishedClient<S>>
where
    S: AsyncRead + AsyncWrite + OverTcp + Unpin + Send + 'static,
{
    let mut resuming = ResumingClient::new(&head);
    let address = origin.ip;
    let parts = handshake_parts(head, origin);

    if let Err(label) = within_limits {
        // The client is not at fault. If its token is verified, let its connection wait longer for
        // the next attempt.
        resuming.identify(&edge.engine, hub, &parts);
        resuming.on_rejected(&edge.engine);
        reject(edge, &mut socket.stream, label, edge.admission.limit_response(label)).await;
        return None;
    }

    match resuming.authorize(&edge.engine, hub, &parts, address) {
        Ok(scope) => return resume(edge, socket, resuming, scope).await,
        Err(ResumeRejection::Permanent) => reject_permanently(edge, socket.stream, &resuming).await,
        Err(ResumeRejection::ApiMissing) => {
            let response =
                HttpResponse::message(503, "Service Unavailable").with_header("Retry-After", "1");
            reject(edge, &mut socket.stream, Refused::UnknownStage, response).await;
        }
        Err(ResumeRejection::ByPolicy(ClientRejection {
            status,
            message,
            retry_after,
            label,
            ..
        })) => {
            let response = HttpResponse::message(status, &message).with_retry_after(retry_after);
            reject(edge, &mut socket.stream, label, response).await;
        }
    }
    None
}

/// Adapts a rejection for a client of server-sent events. For other clients, it stays as it is.
fn adapt_for_sse(events: Option<&EventRequest>, response: HttpResponse) -> HttpResponse {
    match events {
        Some(events) => events.adapt(response),
        None => response,
    }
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

/// Finds the request's stage, acquires a permit of that stage, and describes the new connection.
///
/// The error has the reason by which metrics count the rejection, and the response for the client.
async fn admit(
    edge: &Edge,
    head: &HandshakeHead,
    origin: &ClientOrigin,
    hub: Option<&str>,
    permits: &mut Permits,
) -> Result<(Admitted, ConnectionInfo, ConnectOptions), (Refused, HttpResponse)> {
    let load = edge.engine.load();
    if load.is_short_of_memory() {
        return Err((Refused::Memory, edge.admission.limit_response(Refused::Memory)));
    }
    // An overloaded node gets a moment to catch up, before it rejects the client.
    if load.is_behind() && !Box::pin(load.catches_up()).await {
        return Err((Refused::Overloaded, edge.admission.limit_response(Refused::Overloaded)));
    }

    let newcomer = Newcomer { ip: origin.ip, user_agent: user_agent_of(head) };
    let is_sse = head.kind != HandshakeKind::WebSocket;
    let admitted = match edge.engine.handshakes.admit(newcomer, &head.host, &head.path, hub, is_sse)
    {
        HandshakeAdmission::Admitted(admitted) => admitted,
        HandshakeAdmission::UnknownStage => {
            // If several APIs have a stage at this address, the message says so.
            let is_shared = !edge.engine.stages().sharing(&head.host, &head.path).is_empty();
            let message = if is_shared { SHARED_STAGE } else { "Forbidden" };
            return Err((Refused::UnknownStage, HttpResponse::message(403, message)));
        }
        HandshakeAdmission::Draining => {
            let response =
                HttpResponse::message(503, "Service Unavailable").with_header("Retry-After", "1");
            return Err((Refused::Draining, response));
        }
        HandshakeAdmission::NotReady => {
            return Err((Refused::NotReady, edge.admission.limit_response(Refused::NotReady)));
        }
    };

    // A *crowded* node has more than its share of the cluster's clients.
    if edge.balancer.as_ref().is_some_and(|balancer| balancer.is_crowded()) {
        return Err((Refused::Balance, crowded_response(edge)));
    }
    permits.stage = admitted.stage.connections.enter(admitted.stage.connections_max);
    if permits.stage.is_none() {
        return Err((
            Refused::TooManyOfStage,
            edge.admission.limit_response(Refused::TooManyOfStage),
        ));
    }

    let Some(info) = new_connection_info(edge.engine.cells.local(), head, &admitted.stage, origin)
    else {
        return Err((Refused::NotReady, HttpResponse::message(503, "Service Unavailable")));
    };
    match parse_connect_options(&edge.engine, head, &admitted.stage, &info, hub.is_some()) {
        Ok(options) => Ok((admitted, info, options)),
        Err(message) => {
            let rejection = RejectedHandshake {
                // A new request ID and the current time. `None` means that there is no trace.
                request: request(None),
                refusal: ClientRejection::bad_parameter(message),
            };
            request_record::record_rejection(&admitted.stage, &info, &rejection);
            Err((Refused::Parameters, HttpResponse::message(400, message)))
        }
    }
}

/// Describes the new connection, and gives it a random ID that also names its `cell` (this cluster,
/// among several linked ones). Returns `None` if the system has no random bits, because the ID
/// could then be guessed.
fn new_connection_info(
    cell: CellId,
    head: &HandshakeHead,
    stage: &Stage,
    origin: &ClientOrigin,
) -> Option<ConnectionInfo> {
    let mut bits = [0; ConnectionId::BYTES];
    getrandom::fill(&mut bits).ok()?;
    let domain_name = without_default_port(&head.host, origin.is_secure);
    Some(ConnectionInfo {
        connection: ConnectionId::in_cell(cell, bits),
        endpoint: stage.endpoint(&head.host, domain_name),
        source_ip: origin.ip,
        user_agent: user_agent_of(head).map(Into::into),
        connected_at_ms: epoch_ms(),
        api_key: None,
        authorized: None,
        signer: None,
    })
}

fn user_agent_of(head: &HandshakeHead) -> Option<&str> {
    let (_, value) =
        head.headers.iter().find(|(name, _)| name.eq_ignore_ascii_case("user-agent"))?;
    Some(value)
}

/// Collects the parts of a request that authorizers and `$connect` receive.
fn handshake_parts(head: HandshakeHead, origin: ClientOrigin) -> HandshakeParts {
    let ClientOrigin { ip: _, addresses, port, is_secure } = origin;
    HandshakeParts {
        headers: head.headers,
        path: head.path,
        query: head.query.unwrap_or_default(),
        subprotocols: head.subprotocols,
        subprotocol_default: None,
        addresses,
        port,
        is_secure,
        authorizer_latency_ms: None,
        claims: Vec::new(),
        groups: Vec::new(),
        cookie_removal: None,
        trace: None,
    }
}

impl<S> PendingHandshake<S>
where
    S: AsyncRead + AsyncWrite + OverTcp + Unpin + Send + 'static,
{
    /// Performs the state machine's actions until the handshake ends. Returns the connection if it
    /// was opened.
    async fn run(mut self: Box<Self>, edge: &Edge) -> Option<EstablishedClient<S>> {
        loop {
            while let Some(action) = self.guard.machine.poll_action() {
                match action {
                    Action::Upgrade => return self.upgrade(edge).await,
                    Action::Drop => return None,
                    action => self.perform(action).await,
                }
            }
            let event = self.next_event().await;
            self.apply(event);
        }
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
            match &mut self.client {
                Some((stream, _)) => wait_for_disconnect(stream, &mut self.early_bytes).await,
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
                    // A registration fails only if it can never complete, because the node's run
                    // (its lifetime in the cluster) has ended. That is the case of a *fenced* node,
                    // one that is evicted from the cluster. The client gets a 503.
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
                self.client = None;
                if !self.is_rejected {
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

    /// Performs an action of the state machine. A registration or a call of `$connect` is only
    /// started, and ends with an event.
    async fn perform(&mut self, action: Action) {
        match action {
            Action::Register => {
                let registered = self.guard.engine.handshakes.register(&self.guard.handle);
                self.in_flight =
                    Some(Box::pin(async { HandshakeEvent::Registered(registered.await) }));
            }
            Action::CallConnect => {
                // The state machine asks for this only once.
                let Some((parts, joining, token_age)) = self.connect_arguments.take() else {
                    return;
                };
                let stage = self.stage.clone();
                let response =
                    self.guard.engine.handshakes.call_connect(stage, joining, parts, token_age);
                self.in_flight = Some(Box::pin(async {
                    HandshakeEvent::ConnectEnded(Box::new(response.await))
                }));
            }
            Action::Reject { status } => self.reject(status).await,
            Action::Retire { disconnect } => self.guard.retire(disconnect),
            // `run` performs `Upgrade` and `Drop`. The others occur only after the handshake.
            Action::Upgrade
            | Action::Discard(_)
            | Action::EndOutput
            | Action::Ping
            | Action::SendClose(_)
            | Action::Suspend
            | Action::Forget
            | Action::Drop => (),
        }
    }

    /// Rejects the client with `status`, and counts the rejection. If the call of `$connect` has
    /// ended, its response determines the rest of the rejection.
    async fn reject(&mut self, status: u16) {
        // A client that has left needs no response.
        let Some((stream, _)) = &mut self.client else { return };
        self.is_rejected = true;
        handshake_span::end_failed(&mut self.span, status);
        let (label, response) = match self.connect_response.take() {
            Some(outcome) => (outcome.label, HttpResponse::from_backend(status, *outcome)),
            None => {
                let response = HttpResponse::message(status, "Service Unavailable")
                    .with_header("Retry-After", "1");
                (Refused::NotReady, response)
            }
        };

        self.guard.engine.metrics().edge.refused.at(label).increment(1);
        let metrics = &self.stage.metrics;
        let client = Newcomer::from(&self.guard.handle.info);
        match label {
            Refused::ByBackend if status < 500 => metrics.on_backend_rejected(client, status),
            Refused::ByBackend | Refused::BackendFailed => {
                metrics.on_handshake(client, HandshakeOutcome::BackendFailed);
            }
            Refused::Revoked => metrics.on_handshake(client, HandshakeOutcome::Revoked),
            Refused::Blocked => metrics.on_handshake(client, HandshakeOutcome::Blocked),
            Refused::Parameters => metrics.on_handshake(client, HandshakeOutcome::Parameters),
            _ => {
                metrics.on_handshake(client, HandshakeOutcome::Unavailable);
                let error =
                    "the connection was closed during its handshake, or could not be set up";
                self.stage.on_failure(Some("$connect"), FailureReason::Unavailable, error);
            }
        }

        // Stop accepting messages for the client before it can read the rejection.
        self.guard.shut();
        adapt_for_sse(self.sse_request.as_ref(), response).send(stream).await;
    }

    /// Sends the response that opens the connection, and returns the connection's task. Returns
    /// `None` if the client has already left.
    async fn upgrade(mut self: Box<Self>, edge: &Edge) -> Option<EstablishedClient<S>> {
        let (mut stream, mut permits) = self.client.take()?;
        let subprotocol = self.connect_response.take().and_then(|outcome| outcome.subprotocol);
        let (status, response) = match &self.sse_request {
            Some(events) => (200, events.opening()),
            None => (
                101,
                switching_protocols(&self.websocket_key, subprotocol.as_deref(), self.compression)
                    .into_bytes(),
            ),
        };

        // Some protocols begin with a greeting, which is sent after the response.
        let greeting = self.guard.on_opened();
        handshake_span::end_opened(&mut self.span, status);
        drop(self.span);
        // If writing fails, the connection's task notices it when it reads.
        let _ = stream.write_all(&response).await;
        let _ = stream.flush().await;
        permits.handshake = None;
        edge.engine.metrics().edge.handshake_seconds.record(self.started_at.elapsed());

        if let Some(events) = &self.sse_request {
            let socket = EventStream::new(
                stream,
                events.framing,
                edge.event_stream_limits.connection.pong_max,
            );
            return Some(EstablishedClient::Events(Box::new((
                ConnectionTask::new(self.guard, socket),
                permits,
            ))));
        }

        let compression = self.compression.map(Compression::new).unwrap_or_default();
        let mut socket = WebSocket::new(
            stream,
            self.early_bytes,
            edge.limits(self.is_of_hub).socket.clone(),
            compression,
        );
        if let Some(greeting) = greeting {
            socket.queue(Output::Message(&greeting, None));
        }
        // `Local` is a WebSocket whose connection this node owns, and does not relay.
        Some(EstablishedClient::Local(Box::new((ConnectionTask::new(self.guard, socket), permits))))
    }
}
