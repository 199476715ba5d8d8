//! The HTTP listener of the API and of the admin endpoints: HTTP/1.1 and HTTP/2 on one port.
//!
//! Each connection needs one of the listener's *slots* (see [`SharedSlots`]). If all are taken, a
//! new connection waits, *displaces* another (takes its slot), or is rejected.
//!
//! A connection either closes *gracefully*, so that its calls can finish, or is *cut*: the listener
//! stops serving it at once.
//!
//! Invariants:
//!
//! * A listener never has more sockets open than its share of the process's open files. Further
//!   ones wait in the kernel's backlog.
//! * It closes no connection with an authenticated call in progress to free a slot for another.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::BoxError;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use posthorn_authorization::callers::CertificateNames;
use posthorn_base::batch;
use posthorn_base::descriptors::ShortageRetry;
use posthorn_engine::cells::wire::LINK_PROTOCOL;
use posthorn_engine::entry_points::tls_failures;
use posthorn_telemetry::{ConnectionRefused, GaugeGuard, ListenerMetrics, TlsListener};
use posthorn_tls::{ServerTls, client_names};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::debug;

use crate::checks::callers::remote::Remote;
use crate::checks::callers::slot::{ConnectionSlot, SharedSlots};
use crate::listeners::http1::{self, LAST_REQUEST_WAIT};
use crate::listeners::http2::window::{ConnectionWindow, WindowTotals};
use crate::listeners::http2::{self, PREFACE};
use crate::listeners::peer::{CallerConnection, ListenerRoutes};
use crate::listeners::wire::{CallerSocket, Socket, SocketControl};

/// How long a connection may stay open before its first authenticated call. A connection that only
/// makes health checks, which need no credentials, is closed too. Its caller reconnects.
const UNAUTHENTICATED_MAX: Duration = Duration::from_secs(30);
/// How long new connections wait for a slot while the API's listener is full and makes no progress.
const SLOT_WAIT_MAX: Duration = Duration::from_secs(5);
/// Upper bound of the *spare* sockets. These have no slot, because they are being rejected or
/// closed.
const SPARE_MAX: usize = 256;
/// How long a connection without an authenticated call in progress may take to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The response to an HTTP/1.1 request that may be in flight while its connection closes.
const NOT_PROCESSED: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\nretry-after: 1\r\n\
                               connection: close\r\ncontent-length: 0\r\n\r\n";

/// A listener, and the state that its connections share.
pub(crate) struct HttpListener {
    /// Name for the log.
    name: &'static str,
    routes: ListenerRoutes,
    tls: Option<Arc<ServerTls>>,
    /// The age at which gRPC libraries are asked to replace a connection.
    age_max: Option<Duration>,
    slots: Arc<SharedSlots>,
    /// One permit per socket.
    sockets: Arc<Semaphore>,
    /// The totals from which the HTTP/2 flow-control windows are sized.
    windows: Arc<WindowTotals>,
    metrics: ListenerMetrics,
    /// The tasks of the open connections.
    tasks: TaskTracker,
    /// Cancelled when the listener must stop.
    stopping: CancellationToken,
}

/// A connection after its TLS handshake, if it has one.
struct AcceptedSocket {
    socket: Box<dyn Socket>,
    /// The names in the caller's TLS certificate, if it has any.
    certified: Option<CertificateNames>,
    /// Whether the caller has negotiated the protocol for links between *cells* (linked clusters).
    is_link: bool,
}

impl HttpListener {
    /// Creates a listener. `sockets_max` is its share of the process's open files.
    pub(crate) fn new(
        name: &'static str,
        routes: ListenerRoutes,
        tls: Option<Arc<ServerTls>>,
        sockets_max: usize,
        age_max: Option<Duration>,
        metrics: ListenerMetrics,
    ) -> Arc<HttpListener> {
        let spare_sockets = (sockets_max / 8).clamp(1, SPARE_MAX);
        // One further socket is for the connection that was just accepted, and waits for a slot.
        let slots_max = sockets_max.saturating_sub(spare_sockets + 1);
        let slot_wait_max = match routes {
            ListenerRoutes::Api(_) => SLOT_WAIT_MAX,
            // Health probes cannot wait.
            ListenerRoutes::Admin(_) => Duration::ZERO,
        };
        Arc::new(HttpListener {
            name,
            routes,
            tls,
            age_max,
            slots: SharedSlots::new(slots_max, slot_wait_max),
            sockets: Arc::new(Semaphore::new(sockets_max)),
            windows: Arc::default(),
            metrics,
            tasks: TaskTracker::new(),
            stopping: CancellationToken::new(),
        })
    }

    /// Accepts connections until `stop` resolves, then waits for the requests in progress.
    pub(crate) async fn serve(
        self: Arc<HttpListener>,
        listener: TcpListener,
        stop: impl Future<Output = ()>,
    ) {
        let cancel_on_stop = async {
            stop.await;
            self.stopping.cancel();
        };
        tokio::join!(self.accept(listener), cancel_on_stop);
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Accepts connections, and spawns a task for each.
    ///
    /// Returns once the listener is stopping and the kernel's backlog is empty. If it returned
    /// earlier, the kernel would reset the connections in the backlog, although they have sent
    /// their requests.
    async fn accept(self: &Arc<HttpListener>, listener: TcpListener) {
        let mut backoff = ShortageRetry::new("accept callers");
        // Wait for a socket permit, because a displaced connection may take a moment to close.
        while let Ok(permit) = self.sockets.clone().acquire_owned().await {
            let accepted = tokio::select! {
                biased;
                accepted = listener.accept() => accepted,
                () = self.stopping.cancelled() => return,
            };
            let (stream, remote) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    backoff.wait(&error).await;
                    continue;
                }
            };
            backoff.on_success();

            // Responses are small, so do not delay them.
            let _ = stream.set_nodelay(true);
            let slot = self.slots.acquire(remote.ip()).await;
            let this = self.clone();
            batch::spawn(self.tasks.track_future(async move {
                let _open = GaugeGuard::new(&this.metrics.connections);
                if let Err(error) = this.serve_connection(stream, remote.ip(), &slot).await {
                    debug!(error, "a connection to {} failed", this.name);
                }
                drop(permit);
            }));
        }
    }

    /// Serves one connection until either side closes it.
    async fn serve_connection(
        &self,
        stream: TcpStream,
        ip: IpAddr,
        slot: &Arc<ConnectionSlot>,
    ) -> Result<(), BoxError> {
        if slot.is_rejected() {
            self.metrics.refused.at(ConnectionRefused::Full).increment(1);
        }

        // Cancelled when the connection should close gracefully.
        let closing = &CancellationToken::new();
        // `supervisor.next()` resolves when the connection must be cut. `FuturesUnordered` polls
        // the supervisor's timers only when one of them fires, instead of with each request.
        let mut supervisor = FuturesUnordered::from_iter([self.supervise(slot, closing)]);
        let AcceptedSocket { mut socket, certified, is_link } = tokio::select! {
            biased;
            accepted = self.accept_tls(stream, ip) => accepted?,
            _ = supervisor.next() => return Ok(()),
            () = self.stopping.cancelled() => return Ok(()),
        };

        let remote = Remote { ip, is_secure: self.tls.is_some() };
        let peer =
            CallerConnection { routes: &self.routes, remote, certified, is_link, slot, closing };
        let mut first_bytes = Vec::with_capacity(PREFACE.len());
        // Biased, so that a request that has arrived is served before the connection is cut.
        // `linger` is how long the caller may take to close its side.
        let (must_skip_503, linger) = tokio::select! {
            biased;
            served = self.serve_requests(&mut *socket, &mut first_bytes, &peer) => {
                let is_close_announced = served?;
                (is_close_announced, CLOSE_TIMEOUT)
            }
            // An HTTP/2 caller could not read the 503, which is in HTTP/1.1.
            _ = supervisor.next() => (first_bytes == PREFACE, Duration::ZERO),
        };

        // A caller that does not expect the close may have a request in flight. At the API's
        // listener, it gets a 503.
        let is_closed_before_first_request = first_bytes.is_empty() && closing.is_cancelled();
        let is_close_unexpected = is_closed_before_first_request
            || slot.is_rejected()
            || slot.displacement.is_cancelled()
            || (self.stopping.is_cancelled() && !slot.is_idle());
        let owes_response =
            is_close_unexpected && !must_skip_503 && matches!(self.routes, ListenerRoutes::Api(_));
        // Only HTTP/2 callers get the whole `linger`, and only while the listener is not stopping.
        let linger_max = if first_bytes == PREFACE && !self.stopping.is_cancelled() {
            linger
        } else {
            linger.min(LAST_REQUEST_WAIT)
        };
        match timeout(linger_max, close(&mut *socket, owes_response)).await {
            Ok(closed) => Ok(closed?),
            // The caller need not close its side.
            Err(_) => Ok(()),
        }
    }

    /// Detects the version of HTTP from the bytes that it reads into `first_bytes`, and serves the
    /// connection's requests. Returns whether the caller was notified to send no more requests.
    async fn serve_requests(
        &self,
        socket: &mut dyn Socket,
        first_bytes: &mut Vec<u8>,
        peer: &CallerConnection<'_>,
    ) -> Result<bool, BoxError> {
        let last_request_wait_over = async {
            self.stopping.cancelled().await;
            sleep(LAST_REQUEST_WAIT).await;
        };
        tokio::select! {
            biased;
            read = read_http_version(socket, first_bytes) => read?,
            () = last_request_wait_over => return Ok(false),
        }

        let control = SocketControl::default();
        let wire = CallerSocket::new(first_bytes, socket, &control);
        if first_bytes != PREFACE {
            return Ok(Box::pin(http1::serve(wire, peer)).await?);
        }
        Box::pin(http2::serve(wire, peer, ConnectionWindow::new(self.windows.clone()))).await?;
        Ok(true)
    }

    /// Watches a connection's slot and timers. Cancels `closing` when the connection should close
    /// gracefully, and returns when it must be cut.
    async fn supervise(&self, slot: &ConnectionSlot, closing: &CancellationToken) {
        if slot.is_rejected() {
            sleep(CLOSE_TIMEOUT).await;
            return;
        }

        // Close gracefully when the listener stops or the connection is too old. That never cuts
        // a call. But a listener that stops does not wait for a caller that ignores the close.
        let planned_close = async {
            self.stopping.run_until_cancelled(slot.wait_until_too_old(self.age_max)).await;
            closing.cancel();
            self.stopping.cancelled().await;
            loop {
                let had_calls = slot.has_calls();
                sleep(CLOSE_TIMEOUT).await;
                if !had_calls && !slot.has_calls() {
                    break;
                }
            }
        };
        let cause = tokio::select! {
            () = slot.displacement.cancelled() => ConnectionRefused::Displaced,
            () = slot.wait_for_auth_timeout(UNAUTHENTICATED_MAX) => ConnectionRefused::Unauthenticated,
            never = slot.watch_idleness() => match never {},
            () = planned_close => return,
        };

        closing.cancel();
        // An authenticated connection cannot expire, so it was displaced.
        if slot.is_authenticated() {
            self.metrics.idle_closed.increment(1);
        } else {
            self.metrics.refused.at(cause).increment(1);
        }

        // Wait for the graceful close. A displacement ends this wait at once, so that a flood of
        // connections cannot use up the spare sockets.
        slot.displacement.run_until_cancelled(sleep(CLOSE_TIMEOUT)).await;
        // Even a displaced connection may finish its calls if it is authenticated.
        while slot.is_authenticated() {
            sleep(CLOSE_TIMEOUT).await;
            if !slot.has_calls() {
                return;
            }
        }
    }

    /// Performs the TLS handshake if the listener uses TLS. Only that of the API can.
    async fn accept_tls(&self, stream: TcpStream, ip: IpAddr) -> Result<AcceptedSocket, BoxError> {
        let (Some(tls), ListenerRoutes::Api(api)) = (&self.tls, &self.routes) else {
            return Ok(AcceptedSocket {
                socket: Box::new(stream),
                certified: None,
                is_link: false,
            });
        };
        let stream = tls.accept(stream).await.map_err(|(failure, _)| {
            tls_failures::on_handshake_failed(&api.engine, TlsListener::Api, ip, &failure);
            failure.error
        })?;

        let names = client_names(stream.session());
        let certified = if names.is_empty() { None } else { Some(CertificateNames(names.into())) };
        let is_link = stream.session().alpn_protocol() == Some(LINK_PROTOCOL.as_bytes());
        Ok(AcceptedSocket { socket: Box::new(stream), certified, is_link })
    }
}

/// Reads into `first_bytes` until they are the preface of HTTP/2, or differ from it.
async fn read_http_version(socket: &mut dyn Socket, first_bytes: &mut Vec<u8>) -> io::Result<()> {
    let mut preface = socket.take(PREFACE.len() as u64);
    while PREFACE.starts_with(first_bytes) && preface.read_buf(first_bytes).await? > 0 {}
    Ok(())
}

/// Closes this side of the socket, and waits for the caller to close its side. If `owes_response`,
/// first sends a 503.
///
/// A fully closed socket would react to further bytes with a reset, which may overtake the last
/// responses.
async fn close(socket: &mut dyn Socket, owes_response: bool) -> io::Result<()> {
    if owes_response {
        socket.write_all(NOT_PROCESSED).await?;
    }
    socket.shutdown().await?;
    let mut discarded = [0; 1024];
    while socket.read(&mut discarded).await? > 0 {
        batch::take_turns().await;
    }
    Ok(())
}
