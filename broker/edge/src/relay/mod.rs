//! Relays a client's bytes to and from the node that owns its connection, until the connection has
//! moved to this node.
//!
//! A relay begins when a client loses its socket, and resumes its connection at a node that does
//! not own it. To save the extra hop, the owner later hands the connection over to this node. That
//! is called a *swap*, and the client notices nothing of it:
//!
//! 1. The owner stops between two messages in each direction, and sends the byte [`MOVED`] in the
//!    place of a frame.
//! 2. This node stops forwarding the client's bytes.
//! 3. The owner sends the socket's state, with the client's bytes that it has not read.
//! 4. This node continues the connection on the client's socket.
//!
//! `ClientHeader` describes the format, and [`owner`] is the other side.

pub(super) mod owner;
mod scanner;

use std::time::{Duration, Instant};

use posthorn_auth::scope::Scope;
use posthorn_engine::entry_points::returning::Whereabouts;
use posthorn_engine::sessions::recovery::ReleasedConnection;
use posthorn_fabric::PeerStream;
use posthorn_proto::cluster::v1::SocketState;
use posthorn_session::Session;
use posthorn_telemetry::GaugeGuard;
use prost::Message as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::Notify;

use crate::Edge;
use crate::guard::ConnectionGuard;
use crate::permits::Permits;
use crate::relay::scanner::FrameScanner;
use crate::resume::REJECTION_TIMEOUT;
use crate::resuming_client::ResumingClient;
use crate::task::ConnectionTask;
use crate::transport::compression::Compression;
use crate::transport::tcp::ByteStream;
use crate::transport::websocket::WebSocket;

/// The byte that ends the owner's frames, because the connection has moved. No valid frame begins
/// with it, and it never occurs in UTF-8 text.
const MOVED: u8 = 255;
/// The size limit of the socket's state that the former owner sends. The state includes the
/// client's unread bytes, but the stream's flow control keeps those far below this limit.
const STATE_BYTES_MAX: u32 = 1024 * 1024;
/// After a swap, the maximum time for the socket's state to reach the relaying node. That node must
/// first pass on the former owner's last messages. A client that takes them too slowly loses its
/// socket, and reconnects.
pub(super) const SOCKET_HANDOVER_MAX: Duration = Duration::from_secs(60);
/// A node that shuts down ends its relays after random delays, so that their clients do not
/// reconnect together. The longest delay is this interval times the number of the node's own
/// connections. By default, the node closes its own connections over the same time.
const SHUTDOWN_SPREAD_PER_CONNECTION: Duration = Duration::from_micros(200);
/// The buffer of each direction grows between these sizes whenever a read fills it.
const BUFFER_BYTES_MIN: usize = 256;
const BUFFER_BYTES_MAX: usize = 4096;

/// A client's socket at this node, and the stream to the node that owns its connection.
pub(super) struct Relay<S> {
    pub(super) client: ResumingClient,
    pub(super) socket: S,
    pub(super) owner: PeerStream,
    /// The first bytes of the owner's response, which the client has not got yet.
    pub(super) first_bytes: Vec<u8>,
    pub(super) permits: Permits,
}

impl<S: ByteStream> Relay<S> {
    /// Relays bytes until the connection has moved to this node, and then returns its task.
    ///
    /// Returns `None` if either side has ended, or this node shuts down. The owner then keeps the
    /// connection for a while, so that the client can resume again.
    pub(super) async fn run(
        mut self: Box<Self>,
        edge: &Edge,
    ) -> Option<(ConnectionTask<WebSocket<S>>, Permits)> {
        let engine = &edge.engine;
        let _relay_gauge = GaugeGuard::new(&engine.metrics().edge.relayed);
        let _relay_registration = engine.returning.begin_relay(self.client.connection);

        let shutdown = async {
            engine.draining().closing().await;
            let intervals =
                getrandom::u32().unwrap_or_default() % (engine.connections() as u32 + 1);
            tokio::time::sleep(SHUTDOWN_SPREAD_PER_CONNECTION * intervals).await;
        };
        let state = tokio::select! {
            state = self.copy() => state?,
            // The client reconnects through another node.
            () = shutdown => return None,
        };
        Box::pin(self.attach(edge, state)).await
    }

    /// Copies bytes in both directions. Returns the socket's state if the connection has moved to
    /// this node, and `None` if either side has ended.
    async fn copy(&mut self) -> Option<SocketState> {
        let (from_client, to_client) = tokio::io::split(&mut self.socket);
        let (from_owner, to_owner) = tokio::io::split(&mut self.owner);
        let moved = Notify::new();
        let mut to_owner_copy = std::pin::pin!(copy_to_owner(from_client, to_owner, &moved));
        let mut to_client_copy =
            std::pin::pin!(copy_to_client(from_owner, to_client, &mut self.first_bytes, &moved));

        tokio::select! {
            ended = &mut to_owner_copy => {
                // `None` is an error. After a clean end, the owner may still send more.
                ended?;
                to_client_copy.await
            }
            state = &mut to_client_copy => {
                // Let the other direction finish, but not for long: a client that the owner has
                // rejected must not keep its permits.
                let _ = tokio::time::timeout(REJECTION_TIMEOUT, to_owner_copy).await;
                state
            }
        }
    }

    /// Continues the connection, which this node now owns, on the client's socket. Returns `None`
    /// if that is no longer possible.
    async fn attach(
        self,
        edge: &Edge,
        state: SocketState,
    ) -> Option<(ConnectionTask<WebSocket<S>>, Permits)> {
        let Relay { client, socket, mut permits, .. } = self;
        let compression = Compression::from_state(&client.extensions, state.compression)?;
        // If this node's replica of the cluster's directory names another owner, give up without
        // waiting for the replica to become current.
        let trusts_replica = true;
        let found =
            edge.engine.returning.find(client.connection, &Scope::everyone(), trusts_replica).await;
        let Whereabouts::Here(handle) = found else { return None };

        let ReleasedConnection { mut machine, stage_permit } = loop {
            // The client may have given this socket up, and reconnected with another.
            if !handle.read(Session::awaits_socket) {
                return None;
            }
            // Ask the task that keeps the connection to release it. This may time out, because
            // after a failover that task may start late.
            if let Some(released) = handle.attachment.recover().await {
                break released;
            }
        };

        permits.stage = stage_permit;
        let now = Instant::now();
        machine.on_resumed(now);
        let guard = ConnectionGuard::resumed(machine, edge.engine.clone(), handle.clone());
        edge.engine.clients.on_followed(&handle, now);
        let socket = WebSocket::new(
            socket,
            state.unread.into(),
            edge.limits.hub.socket.clone(),
            compression,
        );
        Some((ConnectionTask::new(guard, socket), permits))
    }
}

/// Copies the client's bytes to the owner, until the client's stream ends or `moved` is notified.
/// Every byte that was read is written before that. Returns `None` after an error.
async fn copy_to_owner(
    mut client: impl AsyncRead + Unpin,
    mut owner: impl AsyncWrite + Unpin,
    moved: &Notify,
) -> Option<()> {
    let mut buffer = Vec::new();
    loop {
        let read = tokio::select! {
            biased;
            // Treat a move like the end of the client's stream.
            () = moved.notified() => 0,
            read = client.read_buf(prepare_for_read(&mut buffer)) => read.ok()?,
        };
        if read == 0 {
            return owner.shutdown().await.ok();
        }
        owner.write_all(&buffer).await.ok()?;
    }
}

/// Copies the owner's bytes to the client, beginning with those in `buffer`.
///
/// If the connection has moved, this notifies `moved` and returns the socket's state. Otherwise it
/// shuts the client's socket down.
async fn copy_to_client(
    mut owner: impl AsyncRead + Unpin,
    mut client: impl AsyncWrite + Unpin,
    buffer: &mut Vec<u8>,
    moved: &Notify,
) -> Option<SocketState> {
    let mut scanner = FrameScanner::default();
    let frames = async {
        loop {
            let moved_at = scanner.find_end(buffer);
            client.write_all(&buffer[..moved_at.unwrap_or(buffer.len())]).await.ok()?;
            client.flush().await.ok()?;
            if let Some(moved_at) = moved_at {
                moved.notify_one();
                return read_state((&buffer[moved_at + 1..]).chain(&mut owner)).await;
            }
            if owner.read_buf(prepare_for_read(buffer)).await.ok()? == 0 {
                return None;
            }
        }
    };

    let state = frames.await;
    if state.is_none() {
        let _ = tokio::time::timeout(REJECTION_TIMEOUT, client.shutdown()).await;
    }
    state
}

/// Clears the buffer for the next read, and makes it hold at least twice as much as the last read,
/// within the limits.
fn prepare_for_read(buffer: &mut Vec<u8>) -> &mut Vec<u8> {
    let wanted = (2 * buffer.len()).clamp(BUFFER_BYTES_MIN, BUFFER_BYTES_MAX);
    buffer.clear();
    buffer.reserve_exact(wanted);
    buffer
}

/// Reads the socket's state that follows [`MOVED`]: its length, and then the message.
async fn read_state(mut owner: impl AsyncRead + Unpin) -> Option<SocketState> {
    let length = owner.read_u32().await.ok().filter(|length| *length < STATE_BYTES_MAX)?;
    let mut state = vec![0; length as usize];
    owner.read_exact(&mut state).await.ok()?;
    SocketState::decode(&*state).ok()
}
