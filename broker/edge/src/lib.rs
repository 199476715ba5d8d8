//! The *edge*: the listener for clients. It accepts sockets, performs their handshakes, and runs
//! one task for each open connection. It can also accept calls of the `@connections` API.
//!
//! A socket passes these modules in order:
//!
//! 1. `admission` applies the listener's limits, and gives the socket its *permits*. These are
//!    guards that count it towards the limits until they are dropped.
//! 2. `proxy_protocol` reads a load balancer's header, and this file performs the TLS handshake.
//! 3. `handshake` reads the HTTP request, authorizes the client, and responds.
//! 4. `task` reads and writes the socket of the open connection.
//!
//! A *hub* is an endpoint for client libraries that speak the protocols of Azure Web PubSub. Its
//! *reliable* clients may lose their socket, and *resume* their connection on a new one (`resume`).
//! Until then, the connection is *suspended* (`suspension`). If the client reconnects to a node
//! that does not own the connection, that node *relays* its bytes to the owner (`relay`).

mod admission;
mod connect_options;
mod crowded;
mod early_rejection;
mod event_stream;
#[doc(hidden)]
pub mod fuzz;
mod guard;
mod handshake;
mod handshake_span;
mod http;
mod invalid_handshake;
mod js_library;
mod limits;
mod lingering_close;
mod memory_listener;
mod permits;
mod proxy_protocol;
mod relay;
mod request;
mod response;
mod resume;
mod resuming_client;
mod suspension;
mod task;
mod transport;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};

use posthorn_api::EdgeCalls;
use posthorn_api_gateway::proxies::Proxies;
use posthorn_base::descriptors::Backoff;
use posthorn_base::probed::probed;
use posthorn_config::node::{CompressionSetting, EdgeSettings};
use posthorn_connection::Connection;
use posthorn_connection::compression::DeflateParameters;
use posthorn_engine::entry_points::balancer::Balancer;
use posthorn_engine::entry_points::{Engine, tls_failures};
use posthorn_fabric::PeerStream;
use posthorn_telemetry::{Refused, TlsListener};
use posthorn_tls::{ServerTls, TlsStream, begins_with_tls};
use posthorn_types::probe::Probe;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::Instrument as _;

use crate::admission::ListenerAdmission;
use crate::guard::ConnectionGuard;
use crate::limits::ClientKindLimits;
#[doc(hidden)]
pub use crate::memory_listener::MemoryListener;
use crate::permits::Permits;
use crate::resume::{EstablishedClient, accept_relayed};
use crate::task::ConnectionTask;
use crate::transport::Transport;
use crate::transport::tcp::OverTcp;

/// The length of the queue of sockets that wait to be accepted. The kernel lowers it to its own
/// limit, `net.core.somaxconn` on Linux.
const BACKLOG: u32 = 32_767;
/// The number of worker threads that one accepting task keeps busy. A new client wakes every
/// accepting task, so a task for each worker would only cost time.
const WORKERS_PER_ACCEPTOR: usize = 8;
/// Protocols offered over TLS (ALPN). A WebSocket handshake is an HTTP/1.1 request.
pub const PROTOCOLS: &[&str] = &["http/1.1"];

/// The validated settings of the edge, and the state that its tasks share.
pub struct Edge {
    engine: Arc<Engine>,
    /// The TLS configuration. `None` if the listener accepts only plain text.
    tls: Option<Arc<ServerTls>>,
    /// Whether plain text is accepted in addition to TLS.
    accepts_plain_text: bool,
    /// The limits for WebSocket clients that do not connect to a hub.
    plain_websocket_limits: ClientKindLimits,
    /// The limits for clients of hubs.
    hub_limits: ClientKindLimits,
    /// The limits for clients that receive server-sent events.
    event_stream_limits: ClientKindLimits,
    compression: CompressionSetting,
    admission: ListenerAdmission,
    /// Evens out the number of clients between the nodes. `None` without `edge.balance`.
    pub balancer: Option<Arc<Balancer>>,
    /// The trusted proxies, which may report the address of a client.
    proxies: Proxies,
    /// Whether the connections of trusted proxies begin with the PROXY protocol.
    has_proxy_protocol: bool,
    /// The handler for calls of the `@connections` API. `None` if the edge does not accept them.
    calls: Option<EdgeCalls>,
}

/// The client's end of a connection, and how it connected.
#[derive(Debug, Clone, Copy)]
struct Peer {
    address: SocketAddr,
    /// The address that the client has connected to.
    local: SocketAddr,
    /// Whether the client uses TLS: to this node, or to its proxy.
    is_secure: bool,
    /// Whether the request's `X-Forwarded` headers may come from a proxy. False after a PROXY
    /// header that names no client: the peer's address is then that of a trusted proxy, but the
    /// client has written the headers itself.
    may_have_proxy_headers: bool,
}

impl Edge {
    /// Creates the edge. `files_max` is the clients' share of the process's open files.
    pub fn new(
        settings: &EdgeSettings,
        tls: Option<Arc<ServerTls>>,
        engine: Arc<Engine>,
        files_max: u64,
        calls: Option<EdgeCalls>,
    ) -> Arc<Edge> {
        let handshakes = engine.metrics().edge.handshakes.clone();
        Arc::new(Edge {
            admission: ListenerAdmission::new(settings, files_max, handshakes),
            balancer: settings.balance.map(|balance| Balancer::new(engine.clone(), balance)),
            engine,
            tls,
            accepts_plain_text: settings.insecure,
            plain_websocket_limits: ClientKindLimits::new(settings),
            hub_limits: ClientKindLimits::new(&settings.for_hubs()),
            event_stream_limits: ClientKindLimits::new(&settings.for_events()),
            compression: settings.compression,
            proxies: settings.trusted_proxies.clone(),
            has_proxy_protocol: settings.proxy_protocol,
            calls,
        })
    }

    /// Replaces the limits that apply until a connection is open.
    pub fn set_limits(&self, settings: &EdgeSettings) {
        self.admission.set_limits(settings);
    }

    /// Returns the limits for a WebSocket client, which depend on whether it connects to a hub.
    fn limits(&self, is_of_hub: bool) -> &ClientKindLimits {
        if is_of_hub { &self.hub_limits } else { &self.plain_websocket_limits }
    }

    /// Negotiates compression from the extensions that a client offers. Returns `None` if its
    /// messages will not be compressed.
    fn negotiate_compression(&self, extensions: &str) -> Option<DeflateParameters> {
        let keeps_context = match self.compression {
            CompressionSetting::None => return None,
            CompressionSetting::Message => false,
            // A message may refer to earlier ones.
            CompressionSetting::Connection => true,
        };
        DeflateParameters::negotiate(extensions, keeps_context)
    }

    /// Accepts connections until the node stops the listener. Open connections continue.
    pub async fn serve(
        self: Arc<Edge>,
        listener: TcpListener,
        tasks: TaskTracker,
        stop: CancellationToken,
    ) {
        let workers = tokio::runtime::Handle::current().metrics().num_workers();
        let listener = Arc::new(listener);

        let mut acceptors = JoinSet::new();
        for _ in 0..workers.div_ceil(WORKERS_PER_ACCEPTOR) {
            let acceptor = self.clone().accept_all(listener.clone(), tasks.clone(), stop.clone());
            acceptors.spawn(probed(acceptor));
        }
        acceptors.join_all().await;
    }

    /// Accepts sockets until `stop` is cancelled. Also starts the tasks for clients that other
    /// nodes relay, and for connections that this node has taken over from another node. Those
    /// connections have no socket yet, so they begin as suspended.
    async fn accept_all(
        self: Arc<Edge>,
        listener: Arc<TcpListener>,
        tasks: TaskTracker,
        stop: CancellationToken,
    ) {
        let mut backoff = Backoff::new("accept clients");
        loop {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                Some(stream) = self.engine.returning.relayed() => {
                    self.clone().accept_relayed(stream, &tasks);
                    continue;
                }
                Some((handle, stage_permit)) = self.engine.clients.taken_over() => {
                    let now = std::time::Instant::now();
                    let limits = self.hub_limits.connection.clone();
                    let lifetime_max = self.hub_limits.random_lifetime();
                    let connection = Connection::taken_over(now, limits, lifetime_max);
                    let guard = ConnectionGuard::resumed(connection, self.engine.clone(), handle);
                    tasks.spawn(probed(suspension::wait(guard, stage_permit)));
                    continue;
                }
                () = stop.cancelled() => return,
            };

            match accepted {
                Ok((stream, address)) => {
                    backoff.on_success();
                    self.clone().accept(stream, address, &tasks);
                }
                Err(error) => backoff.wait(&error).await,
            }
        }
    }

    /// Acquires the permits for a new socket, reads its PROXY header if one is expected, and starts
    /// its handshake.
    fn accept(self: Arc<Edge>, stream: TcpStream, address: SocketAddr, tasks: &TaskTracker) {
        let permits = match self.acquire_permits(address) {
            Ok(permits) => permits,
            Err(reason) => {
                // With TLS, the socket is only dropped: a response would need a TLS handshake,
                // which costs as much as accepting the connection.
                if self.tls.is_none() {
                    self.admission.reject_socket(stream, reason, tasks);
                }
                return;
            }
        };

        // A socket whose local address cannot be read is unusable, so it is dropped.
        let Ok(local) = stream.local_addr() else { return };
        // Messages are small, so do not delay them.
        let _ = stream.set_nodelay(true);
        let deadline = self.handshake_deadline(&permits);
        let peer = Peer { address, local, is_secure: false, may_have_proxy_headers: true };

        if !self.has_proxy_protocol || !self.proxies.is_trusted(address.ip()) {
            self.spawn_handshake(stream, peer, deadline, tasks, permits);
            return;
        }

        // The socket comes from a trusted proxy. Read its PROXY header before the handshake.
        let mut stream = stream;
        let tracker = tasks.clone();
        tasks.spawn(async move {
            let read = tokio::time::timeout_at(deadline, proxy_protocol::read(&mut stream, peer));
            match read.await.unwrap_or(Err(Refused::TimedOut)) {
                Ok(peer) => self.spawn_handshake(stream, peer, deadline, &tracker, permits),
                Err(reason) => self.engine.metrics().edge.refused.at(reason).increment(1),
            }
        });
    }

    /// Acquires the permits for a new socket. If there are none, it counts the rejection.
    fn acquire_permits(&self, address: SocketAddr) -> Result<Permits, Refused> {
        let permits = self.admission.acquire_permits(address.ip(), &self.proxies);
        permits.inspect_err(|reason| self.engine.metrics().edge.refused.at(*reason).increment(1))
    }

    /// Returns the time by which a new socket must have sent its request.
    fn handshake_deadline(&self, permits: &Permits) -> Instant {
        Instant::now() + self.admission.handshake_timeout(permits)
    }

    /// Starts the TLS handshake, or else the HTTP handshake, in a new task.
    fn spawn_handshake(
        self: Arc<Edge>,
        stream: TcpStream,
        peer: Peer,
        deadline: Instant,
        tasks: &TaskTracker,
        permits: Permits,
    ) {
        let tracker = tasks.clone();
        // Separate tasks, so that plain-text connections do not need the memory of TLS.
        match self.tls.clone() {
            None => {
                tasks.spawn(probed(self.open_connection(stream, peer, deadline, tracker, permits)))
            }
            Some(tls) => tasks.spawn(probed(async move {
                // If both are allowed, the client's first bytes show whether it uses TLS.
                if self.accepts_plain_text {
                    match tokio::time::timeout_at(deadline, begins_with_tls(&stream)).await {
                        Ok(Ok(true)) => (),
                        // Plain text, or the socket could not be read.
                        Ok(Ok(false) | Err(_)) => {
                            self.open_connection(stream, peer, deadline, tracker, permits).await;
                            return;
                        }
                        Err(_) => {
                            self.engine.metrics().edge.refused.at(Refused::TimedOut).increment(1);
                            return;
                        }
                    }
                }

                if let Some(stream) = accept_tls(&self, &tls, stream, &peer, deadline).await {
                    let peer = Peer { is_secure: true, ..peer };
                    self.open_connection(stream, peer, deadline, tracker, permits).await;
                }
            })),
        };
    }

    /// Performs the HTTP handshake. If it opens a connection, this starts the task that serves it.
    async fn open_connection<S>(
        self: Arc<Edge>,
        stream: S,
        peer: Peer,
        deadline: Instant,
        tasks: TaskTracker,
        permits: Permits,
    ) where
        S: AsyncRead + AsyncWrite + OverTcp + Unpin + Send + 'static,
    {
        match handshake::open(&self, stream, peer, deadline, permits).await {
            Some(EstablishedClient::Local(opened)) => {
                let (task, permits) = *opened;
                spawn_connection(task, permits, &tasks);
            }
            Some(EstablishedClient::Events(opened)) => {
                let (task, permits) = *opened;
                spawn_connection(task, permits, &tasks);
            }
            Some(EstablishedClient::Relayed(relay)) => {
                tasks.clone().spawn(probed(async move {
                    // If the connection moves to this node, it continues on the same socket.
                    if let Some((task, permits)) = relay.run(&self).await {
                        spawn_connection(task, permits, &tasks);
                    }
                }));
            }
            // The request has opened no connection, and any response was already sent.
            None => (),
        }
    }

    /// Accepts a client that another node relays, because this node owns the client's connection.
    fn accept_relayed(self: Arc<Edge>, stream: PeerStream, tasks: &TaskTracker) {
        let tracker = tasks.clone();
        tasks.spawn(probed(async move {
            if let Some((task, permits)) = accept_relayed(&self, stream).await {
                let span = task.span();
                tracker.spawn(probed(relay::owner::serve(task, permits)).instrument(span));
            }
        }));
    }
}

/// Runs an open connection in a new task, which frees the memory that the handshake needed.
fn spawn_connection<T: Transport>(task: ConnectionTask<T>, permits: Permits, tasks: &TaskTracker) {
    let span = task.span();
    let future = serve_connection(task, permits, tasks.clone());

    // Even a disabled span would make the future of every connection larger.
    if span.is_disabled() {
        tasks.spawn(future);
    } else {
        tasks.spawn(future.instrument(span));
    }
}

/// Serves a connection until its socket ends. If the client may resume, the connection then waits
/// for it in another task.
///
/// Every idle connection stores this future. So its rare parts are boxed, and it is not an
/// `async fn`, because those store their arguments twice.
fn serve_connection<T: Transport>(
    mut task: ConnectionTask<T>,
    permits: Permits,
    tasks: TaskTracker,
) -> impl Future<Output = ()> + Send {
    let Permits { socket, stage, handshake: _, exceeded: _ } = permits;
    async move {
        let may_resume = std::future::poll_fn(|cx| poll_probed(&mut task, cx)).await;
        if may_resume {
            tasks.spawn(probed(suspension::wait(task.into_guard(), stage)));
        } else {
            Box::pin(task.finish()).await;
            drop((task, stage));
        }
        drop(socket);
    }
}

/// Polls the task under a [`Probe`], which lets benchmarks measure how long a poll takes. Unlike
/// [`probed`], this adds nothing to the future of an idle connection. The result says whether the
/// client may resume.
fn poll_probed<T: Transport>(task: &mut ConnectionTask<T>, cx: &mut Context<'_>) -> Poll<bool> {
    let _probe = Probe::poll();
    task.poll_end(cx)
}

/// Performs the TLS handshake. Returns `None` if it times out or fails. After a failure, the client
/// has received an alert.
async fn accept_tls(
    edge: &Edge,
    tls: &ServerTls,
    stream: TcpStream,
    peer: &Peer,
    deadline: Instant,
) -> Option<TlsStream<TcpStream>> {
    let rejections = &edge.engine.metrics().edge.refused;
    match tokio::time::timeout_at(deadline, tls.accept(stream)).await {
        Ok(Ok(stream)) => Some(stream),
        Ok(Err((failure, mut stream))) => {
            let from = peer.address.ip();
            tls_failures::on_handshake_failed(&edge.engine, TlsListener::Edge, from, &failure);
            rejections.at(Refused::Tls).increment(1);
            lingering_close::close(&mut stream).await;
            None
        }
        Err(_) => {
            rejections.at(Refused::TimedOut).increment(1);
            None
        }
    }
}

/// Opens the clients' listener.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => tokio::net::TcpSocket::new_v4()?,
        SocketAddr::V6(_) => tokio::net::TcpSocket::new_v6()?,
    };

    // `[::]` includes IPv4, whatever the system's default is.
    if address.is_ipv6() {
        socket2::SockRef::from(&socket).set_only_v6(false)?;
    }
    // Lets a restarted node bind at once, while the kernel still remembers its old connections.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}
