//! The HTTP listener of the API and of the admin endpoints: HTTP/1.1 and HTTP/2 on one port.
//!
//! Invariants:
//!
//! * A listener never has more sockets open than its share of the process's open files.
//! * Unauthenticated clients cannot lock callers out. If all slots are taken, a new connection
//!   replaces one without an authenticated call ([`Slots`]). If there is none, the new connection is
//!   rejected with a status.

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderValue, StatusCode, Version, header};
use axum::response::{IntoResponse as _, Response};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _, TryFutureExt as _};
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use parking_lot::Mutex;
use posthorn_base::batch::{self, OnCurrent};
use posthorn_base::descriptors::Backoff;
use posthorn_engine::cells::wire::{LINK_PROTOCOL, WINDOW_BYTES};
use posthorn_routing::auth::callers::Certified;
use posthorn_runtime::telemetry::{ConnectionRefused, GaugeGuard, ListenerMetrics};
use posthorn_runtime::tls::{ServerTls, client_names};
use posthorn_types::limits::slots::{Opened, Slots};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, OwnedSemaphorePermit as Permit, Semaphore};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;
use tonic::codegen::Service as _;
use tracing::debug;

use crate::checks::grpc_status::is_grpc;
use crate::checks::log_target;
use crate::checks::remote::Remote;
use crate::checks::slot::{SharedSlots, Slot};
use crate::listeners::dispatcher::Dispatcher;
use crate::listeners::late_streams::LateStreams;
use crate::listeners::turns::{RESETS_MAX, Turns};

/// Maximum number of concurrent streams of one HTTP/2 connection.
const STREAMS_MAX: u32 = 1024;
/// Maximum size of a request's headers, for HTTP/1.1 and HTTP/2.
const HEADER_BYTES_MAX: u32 = 16 * 1024;
/// Unread bytes that a caller may send, per stream and per connection. The library treats thousands
/// of small buffered frames as an attack; the larger the connection's window, the more it allows. A
/// stream of posts with one frame each must fill the stream's window before it reaches that limit.
const STREAM_WINDOW_BYTES: u32 = 256 * 1024;
const CONNECTION_WINDOW_BYTES: u32 = 4 * 1024 * 1024;
/// Interval between HTTP/2 Pings.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum time for the headers of an HTTP/1.1 request, counted from the end of the previous one.
/// It also closes idle connections.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum duration of a TLS handshake.
const TLS_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a client may take to send enough bytes to tell which HTTP version it speaks.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);
/// Length of the HTTP/2 preface (RFC 9113 section 3.4). A request line of HTTP/1.1 and its headers
/// are at least as long.
const PREFACE_BYTES: usize = 24;
/// How long a connection may stay open without an authenticated call. Health checks need no
/// credentials and do not count: their callers reconnect.
const UNAUTHENTICATED_MAX: Duration = Duration::from_secs(30);
/// Maximum number of connections that are being rejected with a status. Further ones are closed
/// without one.
const REFUSALS_MAX: usize = 256;
/// How much of a rejected request's body is read.
const DROPPED_BYTES_MAX: usize = 128 * 1024;
/// Maximum duration of a rejection, and of the requests in progress on a connection that must
/// close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A listener, and the state that its connections share.
pub(crate) struct HttpListener {
    /// Name for the log.
    name: &'static str,
    builder: Builder<OnCurrent>,
    /// For the links of other cells. They send batches over long distances, so one stream may use the connection's whole window.
    link_builder: Builder<OnCurrent>,
    routes: Routes,
    tls: Option<Arc<ServerTls>>,
    /// The age at which gRPC's libraries are asked to replace a connection.
    age_max: Option<Duration>,
    slots: SharedSlots,
    /// One permit per socket.
    sockets: Arc<Semaphore>,
    refusals: Arc<Semaphore>,
    metrics: ListenerMetrics,
    tasks: TaskTracker,
    ending: CancellationToken,
}

#[derive(Clone)]
pub(crate) enum Routes {
    Api(Arc<Dispatcher>),
    Admin(Router),
}

/// A connection after its TLS handshake, if it has one.
struct Accepted {
    stream: Box<dyn Socket>,
    certified: Option<Certified>,
    is_link: bool,
}

/// Why the listener closes a connection.
enum End {
    NoPreface,
    Shutdown,
    Aged,
    Unauthenticated,
}

/// A connection, with or without TLS.
pub trait Socket: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Socket for S {}

impl HttpListener {
    /// `sockets_max` is the listener's share of the process's open files.
    pub(crate) fn new(
        name: &'static str,
        routes: Routes,
        tls: Option<Arc<ServerTls>>,
        sockets_max: usize,
        age_max: Option<Duration>,
        metrics: ListenerMetrics,
    ) -> Arc<HttpListener> {
        let refusals_max = (sockets_max / 8).clamp(1, REFUSALS_MAX);
        // One more socket is accepted before it gets a slot or is rejected.
        let slots_max = sockets_max.saturating_sub(refusals_max + 1);
        Arc::new(HttpListener {
            name,
            builder: builder(STREAM_WINDOW_BYTES),
            link_builder: builder(WINDOW_BYTES),
            routes,
            tls,
            age_max,
            slots: Arc::new(Mutex::new(Slots::new(slots_max))),
            sockets: Arc::new(Semaphore::new(sockets_max)),
            refusals: Arc::new(Semaphore::new(refusals_max)),
            metrics,
            tasks: TaskTracker::new(),
            ending: CancellationToken::new(),
        })
    }

    /// Accepts connections until `stop` resolves, then waits for the requests in progress.
    pub(crate) async fn serve(
        self: Arc<HttpListener>,
        listener: TcpListener,
        stop: impl Future<Output = ()>,
    ) {
        tokio::select! {
            () = self.clone().accept(listener) => (),
            () = stop => (),
        }
        self.ending.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }

    async fn accept(self: Arc<HttpListener>, listener: TcpListener) {
        let mut backoff = Backoff::new("accept callers");
        loop {
            // A replaced connection may take a moment to close.
            let Ok(socket) = self.sockets.clone().acquire_owned().await else { return };
            match listener.accept().await {
                Ok((stream, remote)) => {
                    backoff.on_success();
                    // Responses are small, so do not delay them.
                    let _ = stream.set_nodelay(true);
                    self.clone().serve_connection(stream, remote.ip(), socket);
                }
                Err(error) => backoff.wait(&error).await,
            }
        }
    }

    /// Gives the connection a slot, or rejects it.
    fn serve_connection(
        self: Arc<HttpListener>,
        stream: TcpStream,
        remote: IpAddr,
        socket: Permit,
    ) {
        let displacement = CancellationToken::new();
        let opened = self.slots.lock().open(remote, displacement.clone());
        let Some(Opened { id, displaced }) = opened else {
            return self.refuse(stream, socket);
        };
        if let Some(displaced) = displaced {
            displaced.cancel();
        }
        let slot = Slot::new(self.slots.clone(), id);
        let tasks = self.tasks.clone();
        batch::spawn(tasks.track_future(async move {
            let _open = GaugeGuard::new(&self.metrics.connections);
            let remote = Remote { ip: remote, is_secure: self.tls.is_some() };
            let served = self.converse(stream, remote, slot);
            if displacement.run_until_cancelled(served).await.is_none() {
                self.metrics.refused.at(ConnectionRefused::Displaced).increment(1);
            }
            drop(socket);
        }));
    }

    /// Serves one connection until either side closes it.
    async fn converse(&self, stream: TcpStream, remote: Remote, slot: Arc<Slot>) {
        let Some(Accepted { stream, certified, is_link }) = self.secure(stream).await else {
            return;
        };
        let routes = self.routes.clone();
        let of_requests = slot.clone();
        let service = service_fn(move |request: Request<Incoming>| {
            let mut request = request.map(Body::new);
            request.extensions_mut().insert(remote);
            request.extensions_mut().insert(of_requests.clone());
            if let Some(certified) = &certified {
                request.extensions_mut().insert(certified.clone());
            }
            match &routes {
                Routes::Api(dispatcher) => dispatcher.respond(request),
                Routes::Admin(router) => {
                    router.clone().call(request).map_ok(without_needless_length).boxed()
                }
            }
        });
        let received = Arc::new(AtomicUsize::new(0));
        let counter = received.clone();
        let mut late_streams = LateStreams::default();
        let on_read = move |bytes: &mut [u8]| {
            late_streams.on_read(bytes);
            counter.fetch_add(bytes.len(), Ordering::Relaxed);
        };
        let turns = Turns::default();
        let io = TokioIo::new(turns.limit(stream, on_read));
        let builder = if is_link { &self.link_builder } else { &self.builder };
        let mut connection = std::pin::pin!(builder.serve_connection(io, service));
        // The set polls the timers only when one of them wakes it, instead of with each request.
        let mut end = FuturesUnordered::from_iter([self.end(&slot, &received)]);
        let ended = tokio::select! {
            ended = turns.run(connection.as_mut()) => ended,
            Some(end) = end.next() => {
                connection.as_mut().graceful_shutdown();
                let rest = turns.run(connection.as_mut());
                match end {
                    End::NoPreface => Err("the first bytes did not arrive in time".into()),
                    End::Shutdown => rest.await,
                    End::Aged => {
                        let ended = rest.await;
                        // A closed socket would answer the caller's next frame with a reset, which may overtake the last responses.
                        self.ending.run_until_cancelled(tokio::time::sleep(CLOSE_TIMEOUT)).await;
                        ended
                    }
                    End::Unauthenticated => {
                        self.metrics.refused.at(ConnectionRefused::Unauthenticated).increment(1);
                        tokio::time::timeout(CLOSE_TIMEOUT, rest).await.unwrap_or(Ok(()))
                    }
                }
            }
        };
        if let Err(error) = ended {
            debug!(target: log_target::LISTENER, error, "a connection to {} failed", self.name);
        }
    }

    async fn end(&self, slot: &Slot, received: &AtomicUsize) -> End {
        tokio::select! {
            () = preface_missing(received) => End::NoPreface,
            () = self.ending.cancelled() => End::Shutdown,
            () = slot.aged(self.age_max) => End::Aged,
            () = slot.expired(UNAUTHENTICATED_MAX) => End::Unauthenticated,
        }
    }

    /// Answers the first request with a status that asks the caller to retry, if it arrives in
    /// time.
    fn refuse(self: Arc<HttpListener>, stream: TcpStream, socket: Permit) {
        self.metrics.refused.at(ConnectionRefused::Full).increment(1);
        let Ok(refusal) = self.refusals.clone().try_acquire_owned() else { return };
        let tasks = self.tasks.clone();
        tasks.spawn(async move {
            // A client that sends no request in time gets no response.
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.answer_busy(stream)).await;
            drop((refusal, socket));
        });
    }

    async fn answer_busy(&self, stream: TcpStream) {
        let Some(Accepted { stream, .. }) = self.secure(stream).await else { return };
        let answered = Arc::new(Notify::new());
        let answering = answered.clone();
        let service = service_fn(move |request: Request<Incoming>| {
            let answering = answering.clone();
            async move {
                let response = busy(&request);
                if request.version() < Version::HTTP_2 {
                    // Read the body: closing a socket with unread bytes discards the response.
                    let _ = Limited::new(request.into_body(), DROPPED_BYTES_MAX).collect().await;
                }
                answering.notify_one();
                Ok::<_, Infallible>(response)
            }
        });
        let io = TokioIo::new(stream);
        let mut connection = std::pin::pin!(self.builder.serve_connection(io, service));
        tokio::select! {
            _ = &mut connection => return,
            () = answered.notified() => connection.as_mut().graceful_shutdown(),
        }
        // The connection is rejected, whatever the result.
        let _ = connection.await;
    }

    /// Performs the TLS handshake if the listener uses TLS. None if it fails.
    async fn secure(&self, stream: TcpStream) -> Option<Accepted> {
        let Some(tls) = &self.tls else {
            return Some(Accepted { stream: Box::new(stream), certified: None, is_link: false });
        };
        let shaken = tokio::time::timeout(TLS_TIMEOUT, tls.accept(stream));
        let shaken = tokio::select! {
            shaken = shaken => shaken,
            () = self.ending.cancelled() => return None,
        };
        match shaken {
            Ok(Ok(stream)) => {
                let names = client_names(stream.session());
                let certified = (!names.is_empty()).then(|| Certified(names.into()));
                let is_link = stream.session().alpn_protocol() == Some(LINK_PROTOCOL.as_bytes());
                Some(Accepted { stream: Box::new(stream), certified, is_link })
            }
            Ok(Err((error, _))) => {
                debug!(target: log_target::LISTENER, %error, "a TLS handshake with {} failed", self.name);
                None
            }
            Err(_) => {
                debug!(target: log_target::LISTENER, "a TLS handshake with {} took too long", self.name);
                None
            }
        }
    }
}

/// Returns when the connection must close because too few bytes were received in time.
async fn preface_missing(received: &AtomicUsize) {
    tokio::time::sleep(PREFACE_TIMEOUT).await;
    if received.load(Ordering::Relaxed) >= PREFACE_BYTES {
        std::future::pending::<()>().await;
    }
}

fn builder(stream_window_bytes: u32) -> Builder<OnCurrent> {
    let mut builder = Builder::new(OnCurrent);
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(HEADER_BYTES_MAX as usize);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(STREAMS_MAX)
        .max_pending_accept_reset_streams(RESETS_MAX)
        .max_header_list_size(HEADER_BYTES_MAX)
        .initial_stream_window_size(stream_window_bytes)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .keep_alive_interval(KEEPALIVE_INTERVAL);
    builder
}

/// The response if the listener is full. The request was not processed, so a retry is safe.
fn busy(request: &Request<Incoming>) -> Response {
    let message = "this node has too many connections";
    if is_grpc(request.headers()) {
        return Status::unavailable(message).into_http();
    }
    let mut response = (StatusCode::SERVICE_UNAVAILABLE, message).into_response();
    response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
    response
}

/// Removes the `Content-Length` that axum adds to responses without content, which RFC 9110 section
/// 8.6 forbids.
pub(crate) fn without_needless_length(mut response: Response) -> Response {
    if response.status() == StatusCode::NO_CONTENT {
        response.headers_mut().remove(header::CONTENT_LENGTH);
    }
    response
}
