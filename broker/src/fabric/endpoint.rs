//! The UDP socket and the configuration of QUIC on it.

use std::fmt;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{
    AsyncTimer, AsyncUdpSocket, ClientConfig, Endpoint, EndpointConfig, IdleTimeout, Runtime,
    ServerConfig, TokioRuntime, TransportConfig, VarInt,
};
use quinn_proto::HashedConnectionIdGenerator;
use socket2::{Domain, Protocol, Socket, Type};
use tokio_util::task::TaskTracker;

use super::common::Common;
use super::settings::FabricSettings;
use super::socket::ForwardingSocket;
use crate::telemetry::Purpose;

/// Requested size of the socket's buffers, large enough for a burst of datagrams. The kernel may
/// grant less.
const SOCKET_BUFFER_BYTES: usize = 4 * 1024 * 1024;

/// Limits on incoming connections that are not yet handled, and on their buffered bytes. Further
/// ones are refused.
const INCOMING_MAX: usize = 256;
const INCOMING_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Flow control: how much a peer may send before we read it, per stream and per connection.
const STREAM_WINDOW_BYTES: u32 = 1024 * 1024;
const CONNECTION_WINDOW_BYTES: u32 = 16 * 1024 * 1024;

/// The same for a client whose bytes are relayed. All clients together have no limit but this, so that a slow one does
/// not delay the others.
const CLIENT_WINDOW_BYTES: u32 = 64 * 1024;

/// Bytes buffered until the peer has acknowledged them. Kept small for posts, which should wait in
/// their lanes instead: once they are in this buffer, they cannot be withdrawn.
const POSTS_SEND_BYTES: u64 = 2 * 1024 * 1024;
const CONTROL_SEND_BYTES: u64 = 4 * 1024 * 1024;
const CLIENTS_SEND_BYTES: u64 = 64 * 1024 * 1024;

/// The round-trip time that is assumed before one is measured. The first packet is repeated after three times as long, and
/// an unfinished connection takes nine times as long to close. QUIC's default is for the internet.
const INITIAL_RTT: Duration = Duration::from_millis(50);

/// Streams that a peer may open before it has introduced itself.
const STRANGERS_STREAMS: u32 = 1;

/// Tracks the tasks that quinn spawns, so that closing the fabric waits for them too.
struct TrackedRuntime {
    inner: TokioRuntime,
    tasks: TaskTracker,
}

pub(super) fn bind(
    common: &Common,
    crypto: QuicServerConfig,
    reset_seed: &[u8; 32],
) -> io::Result<Endpoint> {
    let runtime = Arc::new(TrackedRuntime { inner: TokioRuntime, tasks: common.tasks.clone() });
    let socket = runtime.wrap_udp_socket(bind_socket(common.settings.listen)?)?;
    let socket = ForwardingSocket::new(socket, common.routes.clone(), common.metrics.clone())?;
    let (config, server) = (endpoint_config(reset_seed), server_config(&common.settings, crypto));
    Endpoint::new_with_abstract_socket(config, Some(server), Arc::new(socket), runtime)
}

pub(super) fn server_config(settings: &FabricSettings, crypto: QuicServerConfig) -> ServerConfig {
    let mut transport = transport(settings, Purpose::Posts);
    transport.max_concurrent_bidi_streams(STRANGERS_STREAMS.into());
    let mut config = ServerConfig::with_crypto(Arc::new(crypto));
    config
        .transport_config(Arc::new(transport))
        .max_incoming(INCOMING_MAX)
        .incoming_buffer_size_total(INCOMING_BYTES_MAX);
    // Tokens would let a peer skip address validation later. Connections are few, so this is not
    // worth it.
    config.validation_token.sent(0);
    config
}

pub(super) fn client_config(
    settings: &FabricSettings,
    purpose: Purpose,
    crypto: QuicClientConfig,
) -> ClientConfig {
    let mut transport = transport(settings, purpose);
    // Only the dialer opens streams.
    transport
        .max_concurrent_bidi_streams(0_u32.into())
        .keep_alive_interval(Some(settings.keep_alive));
    let mut config = ClientConfig::new(Arc::new(crypto));
    config.transport_config(Arc::new(transport));
    config
}

fn transport(settings: &FabricSettings, purpose: Purpose) -> TransportConfig {
    let idle = IdleTimeout::try_from(settings.idle_timeout).unwrap_or(VarInt::MAX.into());
    let send_bytes = match purpose {
        Purpose::Control => CONTROL_SEND_BYTES,
        Purpose::Posts => POSTS_SEND_BYTES,
        Purpose::Clients => CLIENTS_SEND_BYTES,
    };
    let (stream_window, connection_window) = match purpose {
        Purpose::Control | Purpose::Posts => {
            (STREAM_WINDOW_BYTES.into(), CONNECTION_WINDOW_BYTES.into())
        }
        Purpose::Clients => (CLIENT_WINDOW_BYTES.into(), VarInt::MAX),
    };
    let mut transport = TransportConfig::default();
    transport
        .initial_rtt(INITIAL_RTT)
        .max_concurrent_uni_streams(0_u32.into())
        .max_idle_timeout(Some(idle))
        .stream_receive_window(stream_window)
        .receive_window(connection_window)
        .send_window(send_bytes)
        .datagram_receive_buffer_size(None);
    transport
}

/// A killed process cannot close its connections. The node's next process derives the same key for
/// stateless resets (RFC 9000, 10.3), so it can reset the old connections at once. Otherwise
/// peers would have to wait for the idle timeout.
fn endpoint_config(reset_seed: &[u8; 32]) -> EndpointConfig {
    let reset_key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, reset_seed);
    let cid_seed = ring::hmac::sign(&reset_key, b"posthorn connection ids");
    let mut cid_key = [0; 8];
    cid_key.copy_from_slice(&cid_seed.as_ref()[..8]);
    let cid_key = u64::from_le_bytes(cid_key);
    let mut config = EndpointConfig::new(Arc::new(reset_key));
    config.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(cid_key)));
    config
}

fn bind_socket(listen: SocketAddr) -> io::Result<std::net::UdpSocket> {
    let socket = Socket::new(Domain::for_address(listen), Type::DGRAM, Some(Protocol::UDP))?;
    if listen.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    // Ignore errors: smaller buffers only reduce throughput.
    let _ = socket.set_recv_buffer_size(SOCKET_BUFFER_BYTES);
    let _ = socket.set_send_buffer_size(SOCKET_BUFFER_BYTES);
    socket.bind(&listen.into())?;
    Ok(socket.into())
}

impl Runtime for TrackedRuntime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        self.inner.new_timer(at)
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.tasks.spawn(future);
    }

    fn wrap_udp_socket(&self, socket: std::net::UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        self.inner.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        self.inner.now()
    }
}

impl fmt::Debug for TrackedRuntime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TrackedRuntime").finish_non_exhaustive()
    }
}
