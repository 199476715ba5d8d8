//! The *edge*: the listener for clients. It accepts sockets, performs their handshakes, and runs
//! one task for each open connection. It can also accept calls of the `@connections` API.
//!
//! A socket passes these modules in order:
//!
//! 1. `admission` applies the listener's limits, and gives the socket its *permits*. These are
//!    guards that count it towards the limits until they are dropped.
//! 2. `proxy_protocol` reads a load balancer's header, and this file performs the TLS handshake.
//! 3. `http` reads the request, and `client_kind` decides what kind of client has sent it.
//! 4. `handshake` authorizes the client, and responds.
//! 5. `task` reads and writes the socket of the open connection.

mod admission;
mod client_info;
mod client_kind;
mod connect_options;
mod crowded;
mod event_stream;
#[doc(hidden)]
pub mod fuzz;
mod guard;
mod handshake;
mod handshake_span;
mod http;
mod hub_handshake;
mod invalid_handshake;
mod js_library;
mod limits;
mod lingering_close;
mod memory_listener;
mod permits;
mod proxy_protocol;
mod rejections;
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

use posthorn_api::EdgeCalls;
use posthorn_api_gateway::proxies::Proxies;
use posthorn_base::descriptors::ShortageRetry;
use posthorn_base::probed::probed;
use posthorn_config::node::{CompressionSetting, EdgeSettings};
use posthorn_connection::compression::DeflateParameters;
use posthorn_engine::entry_points::balancer::Balancer;
use posthorn_engine::entry_points::{Engine, tls_failures};
use posthorn_telemetry::{Refused, TlsListener};
use posthorn_tls::{ServerTls, TlsStream, begins_with_tls};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::admission::ListenerAdmission;
use crate::limits::LimitsByKind;
#[doc(hidden)]
pub use crate::memory_listener::MemoryListener;
use crate::permits::Permits;
use crate::response::count_rejection;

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
    limits: LimitsByKind,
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
            limits: LimitsByKind::new(settings),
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
            let from_nodes = resume::accept_from_nodes(self.clone(), tasks.clone(), stop.clone());
            acceptors.spawn(probed(from_nodes));
        }
        acceptors.join_all().await;
    }

    /// Accepts sockets until `stop` is cancelled.
    async fn accept_all(
        self: Arc<Edge>,
        listener: Arc<TcpListener>,
        tasks: TaskTracker,
        stop: CancellationToken,
    ) {
        let mut backoff = ShortageRetry::new("accept clients");
        while let Some(accepted) = stop.run_until_cancelled(listener.accept()).await {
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
                Err(reason) => count_rejection(&self.engine, reason, None),
            }
        });
    }

    /// Acquires the permits for a new socket. If there are none, it counts the rejection.
    fn acquire_permits(&self, address: SocketAddr) -> Result<Permits, Refused> {
        let permits = self.admission.acquire_permits(address.ip(), &self.proxies);
        permits.inspect_err(|reason| count_rejection(&self.engine, *reason, None))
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
                            count_rejection(&self.engine, Refused::TimedOut, None);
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
    match tokio::time::timeout_at(deadline, tls.accept(stream)).await {
        Ok(Ok(stream)) => Some(stream),
        Ok(Err((failure, mut stream))) => {
            let from = peer.address.ip();
            tls_failures::on_handshake_failed(&edge.engine, TlsListener::Edge, from, &failure);
            count_rejection(&edge.engine, Refused::Tls, None);
            lingering_close::close(&mut stream).await;
            None
        }
        Err(_) => {
            count_rejection(&edge.engine, Refused::TimedOut, None);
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
