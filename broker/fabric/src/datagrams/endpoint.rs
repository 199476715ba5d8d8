//! The QUIC endpoints of a node, and the configuration of their connections.
//!
//! The *control plane* has one endpoint, for Raft and other control calls. The *data plane* has one
//! or more endpoints, its *shards* (see `planes`). It carries *posts* (ordered messages between
//! nodes) and the bytes of clients that one node relays to another.
//!
//! A *quiet* connection sends few keep-alives, and has longer timeouts (see `idle_links`).

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use std::{fmt, io};

use posthorn_telemetry::Purpose;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{
    AsyncTimer, AsyncUdpSocket, ClientConfig, Endpoint, EndpointConfig, IdleTimeout,
    MtuDiscoveryConfig, Runtime, ServerConfig, TokioRuntime, TransportConfig, VarInt,
};
use tokio::time::{Sleep, sleep_until};

use super::planes::{self, EndpointIdGenerator, EndpointIndex, Plane};
use super::socket::{DATAGRAM_BYTES_MAX, ForwardingSocket};
use super::udp::QuicUdpSocket;
use crate::common::{FabricCommon, TaskSpawner};
use crate::connections::idle_links::QUIET_FACTOR;
use crate::settings::FabricSettings;

/// Limits on incoming connections that are not yet handled, and on their buffered bytes. Further
/// ones are rejected.
const INCOMING_MAX: usize = 256;
const INCOMING_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Flow control: how much a peer may send before we read it, per stream and per connection.
const STREAM_WINDOW_BYTES: u32 = 1024 * 1024;
const CONNECTION_WINDOW_BYTES: u32 = 16 * 1024 * 1024;

/// The flow control window of the stream of one relayed client. The QUIC connection that carries
/// these streams has no overall window, so that a slow client does not delay the others.
const CLIENT_WINDOW_BYTES: u32 = 64 * 1024;

/// Bytes buffered until the peer has acknowledged them. Kept small for posts: a post that still
/// waits in its *lane* (the queue for the peer) can be withdrawn, but one in this buffer cannot.
const POSTS_SEND_BYTES: u64 = 2 * 1024 * 1024;
const CONTROL_SEND_BYTES: u64 = 4 * 1024 * 1024;
const CLIENTS_SEND_BYTES: u64 = 64 * 1024 * 1024;

/// The round-trip time that is assumed before one is measured. The first packet is repeated after
/// three times as long, and an unfinished connection takes nine times as long to close. QUIC's
/// default is meant for the internet, and is too long for a cluster.
const INITIAL_RTT: Duration = Duration::from_millis(50);

/// The upper limit for the size of a datagram with posts. Only a network with jumbo frames reaches
/// it. QUIC finds the size for each path by a binary search between 1,200 bytes and this limit. It
/// returns to 1,200 bytes if large datagrams get lost.
///
/// The value meets two conditions:
///
/// * quinn sends up to ten datagrams in one system call, and together they must fit into 64 KiB.
/// * On Ethernet, the search ends at 1,452 of the 1,472 possible bytes. That leaves 20 for the
///   header that a datagram needs to travel through a third node (see `carried_datagram`).
const POSTS_DATAGRAM_BYTES_MAX: u16 = 5_250;

/// The number of streams that a peer may open before it has introduced itself.
const STREAMS_BEFORE_HELLO_MAX: u32 = 1;

/// All QUIC endpoints of the node.
#[derive(Clone)]
pub(crate) struct Endpoints {
    pub(crate) control: Endpoint,
    /// The shards of the data plane.
    data: Vec<Endpoint>,
}

/// The kind of connection to dial.
#[derive(Clone, Copy)]
pub(crate) struct DialOptions {
    pub(crate) purpose: Purpose,
    /// Whether the connection sends few keep-alives, and has longer timeouts.
    pub(crate) is_quiet: bool,
    /// Selects the endpoint for data at both ends.
    pub(crate) shard: u8,
}

/// Runs the tasks that quinn spawns on the runtime of their plane, and tracks them, so that the
/// node also waits for them when it closes its connections.
struct TrackedRuntime {
    tasks: TaskSpawner,
    plane: Plane,
}

/// A timer that is replaced whenever it is reset, to avoid needless wake-ups. Tokio's own timer
/// still wakes its thread at the old time after it was postponed, and every acknowledgement
/// postpones QUIC's timer.
#[derive(Debug)]
struct ReplacingTimer(Pin<Box<Sleep>>);

impl DialOptions {
    /// The options of a connection for control calls.
    pub(crate) const CONTROL: DialOptions =
        DialOptions { purpose: Purpose::Control, is_quiet: false, shard: 0 };
}

impl Endpoints {
    /// Binds the node's sockets, and creates an endpoint for each. Must be called inside the
    /// runtime of the workers. `reset_seed` is the secret for stateless resets (see
    /// `endpoint_config`).
    pub(crate) fn bind(
        common: &FabricCommon,
        crypto: QuicServerConfig,
        reset_seed: &[u8; 32],
    ) -> io::Result<Endpoints> {
        let (control_socket, data_sockets) =
            planes::bind(common.settings.listen, common.width.shards)?;
        let data: Vec<_> = match data_sockets {
            Ok(sockets) => sockets
                .into_iter()
                .map(|socket| {
                    let is_read = true;
                    QuicUdpSocket::new(socket, is_read)
                })
                .collect::<io::Result<_>>()?,
            Err(error) => {
                // There is then one shard, which only sends on the control socket. The control
                // endpoint hands over the datagrams that it receives for the shard.
                tracing::info!(%error, "the workers get no UDP socket: Raft's thread receives for them");
                let is_read = false;
                vec![QuicUdpSocket::new(control_socket.try_clone()?, is_read)?]
            }
        };

        let server = server_config(&common.settings, Plane::Control, crypto);
        let shards = data.len() as u8;
        let create_endpoint = |number, udp| {
            let endpoint_index = EndpointIndex { number, shards };
            let (config, cid_key) = endpoint_config(endpoint_index, reset_seed);
            let routes = common.routes.clone();
            let metrics = common.metrics.clone();
            let ids = EndpointIdGenerator::new(endpoint_index, cid_key);
            let socket =
                Arc::new(ForwardingSocket::new(udp, endpoint_index, ids, routes, metrics)?);
            let runtime = Arc::new(TrackedRuntime {
                tasks: common.tasks.clone(),
                plane: endpoint_index.plane(),
            });
            Endpoint::new_with_abstract_socket(config, Some(server.clone()), socket, runtime)
        };

        // `QuicUdpSocket::new` registers a socket with the current runtime. That was the workers'
        // runtime for the data sockets above. Enter the control plane's runtime for the control
        // socket.
        let _entered = common.tasks.control_plane.enter();
        let is_read = true;
        let control = create_endpoint(0, QuicUdpSocket::new(control_socket, is_read)?)?;
        // The control endpoint has the number 0, and the shards follow. Their tasks still run on
        // the workers, because `TrackedRuntime` spawns them there.
        let data = (1..).zip(data).map(|(number, udp)| create_endpoint(number, udp));
        Ok(Endpoints { control, data: data.collect::<io::Result<_>>()? })
    }

    /// Returns the endpoint of a plane. For the data plane, `shard` selects one, modulo their
    /// number.
    pub(crate) fn get(&self, plane: Plane, shard: u8) -> &Endpoint {
        match plane {
            Plane::Control => &self.control,
            Plane::Data => &self.data[usize::from(shard) % self.data.len()],
        }
    }

    /// Returns all endpoints, each with its plane.
    pub(crate) fn into_all(self) -> impl Iterator<Item = (Plane, Endpoint)> {
        let data = self.data.into_iter().map(|endpoint| (Plane::Data, endpoint));
        data.chain([(Plane::Control, self.control)])
    }
}

/// Returns the configuration for the connections that an endpoint of this plane accepts.
pub(crate) fn server_config(
    settings: &FabricSettings,
    plane: Plane,
    crypto: QuicServerConfig,
) -> ServerConfig {
    // The shorter idle timeout of both ends applies. So accept connections for data with the long
    // timeout of a quiet connection, and let the dialer decide. The purpose is not known before the
    // handshake, so all accepted connections begin with the windows for posts.
    let is_quiet = plane == Plane::Data;
    let mut transport = transport_config(settings, Purpose::Posts, is_quiet);
    transport.max_concurrent_bidi_streams(STREAMS_BEFORE_HELLO_MAX.into());

    let mut config = ServerConfig::with_crypto(Arc::new(crypto));
    config
        .transport_config(Arc::new(transport))
        .max_incoming(INCOMING_MAX)
        .incoming_buffer_size_total(INCOMING_BYTES_MAX);
    // Send no tokens that would let a peer skip address validation on its next connection.
    // Connections are few, so they would save little.
    config.validation_token.sent(0);
    config
}

/// Returns the configuration for dialing a connection.
pub(crate) fn client_config(
    settings: &FabricSettings,
    DialOptions { purpose, is_quiet, shard }: DialOptions,
    crypto: QuicClientConfig,
) -> ClientConfig {
    let mut transport = transport_config(settings, purpose, is_quiet);
    // Only the dialer opens streams.
    transport
        .max_concurrent_bidi_streams(0_u32.into())
        .keep_alive_interval(Some(settings.keep_alive * if is_quiet { QUIET_FACTOR } else { 1 }));
    if purpose == Purpose::Posts {
        let mut discovery = MtuDiscoveryConfig::default();
        discovery.upper_bound(POSTS_DATAGRAM_BYTES_MAX);
        transport.mtu_discovery_config(Some(discovery));
    }

    let mut config = ClientConfig::new(Arc::new(crypto));
    config.transport_config(Arc::new(transport));
    // The first connection ID selects the plane and the shard at the peer.
    config.initial_dst_cid_provider(Arc::new(move || Plane::for_purpose(purpose).first_id(shard)));
    config
}

/// Returns the timeouts and windows that dialed and accepted connections have in common.
fn transport_config(
    settings: &FabricSettings,
    purpose: Purpose,
    is_quiet: bool,
) -> TransportConfig {
    let idle = settings.idle_timeout * if is_quiet { QUIET_FACTOR } else { 1 };
    let idle = IdleTimeout::try_from(idle).unwrap_or(VarInt::MAX.into());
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

/// Returns the configuration of an endpoint, and the key of its connection IDs.
///
/// A killed process cannot close its connections. The node's next process derives the same key for
/// stateless resets (RFC 9000, 10.3), so it can reset the old connections at once. Otherwise peers
/// would have to wait for the idle timeout.
fn endpoint_config(endpoint_index: EndpointIndex, reset_seed: &[u8; 32]) -> (EndpointConfig, u64) {
    let reset_key = aws_lc_rs::hmac::Key::new(aws_lc_rs::hmac::HMAC_SHA256, reset_seed);
    let cid_seed = aws_lc_rs::hmac::sign(&reset_key, b"posthorn connection ids");
    let mut cid_key = [0; 8];
    cid_key.copy_from_slice(&cid_seed.as_ref()[..8]);
    let cid_key = u64::from_le_bytes(cid_key);

    let mut config = EndpointConfig::new(Arc::new(reset_key));
    config.cid_generator(move || Box::new(EndpointIdGenerator::new(endpoint_index, cid_key)));
    config.max_udp_payload_size(DATAGRAM_BYTES_MAX).expect("QUIC allows this size");
    (config, cid_key)
}

impl Runtime for TrackedRuntime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        match self.plane {
            Plane::Control => Box::pin(ReplacingTimer(Box::pin(sleep_until(at.into())))),
            // For a busy connection, postponing a timer is cheaper than replacing it.
            Plane::Data => TokioRuntime.new_timer(at),
        }
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.tasks.spawn(self.plane, future);
    }

    fn wrap_udp_socket(&self, socket: std::net::UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}

impl AsyncTimer for ReplacingTimer {
    fn reset(mut self: Pin<&mut Self>, at: Instant) {
        self.0.set(sleep_until(at.into()));
    }

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        Future::poll(self.0.as_mut(), cx)
    }
}

impl fmt::Debug for TrackedRuntime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TrackedRuntime").finish_non_exhaustive()
    }
}
