//! Resumes the connection of a *reliable* client: one that can lose its socket, reconnect to any
//! node, and continue the same connection.
//!
//! The client proves with a token that the connection is its own. If this node owns the connection,
//! the task that has it *releases* it to the new socket. If another node is the owner, this node
//! *relays* the client's bytes, and the owner responds to the handshake ([`accept_relayed`]). If
//! the owner does not respond, the connection's standby takes it over and responds.
//!
//! A client that cannot resume is rejected in one of two ways:
//!
//! * If the connection has ended, the client gets a 101 and a Close frame. Only this makes client
//!   libraries open a new connection at once.
//! * If the connection cannot be reached at the moment, the client gets an HTTP error, after which
//!   it tries again. The time for which the connection waits for the client then restarts.
//!
//! Besides, a *crowded* node (one with too many of the cluster's clients) may *defer* a client: it
//! responds with a 503, so that the client tries another node.

use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_auth::scope::Scope;
use posthorn_base::probed::probed;
use posthorn_connection::Connection;
use posthorn_engine::delivery::{ConnectionHandle, await_callback};
use posthorn_engine::entry_points::returning::Whereabouts;
use posthorn_engine::sessions::recovery::ReleasedConnection;
use posthorn_fabric::PeerStream;
use posthorn_session::encodings;
use posthorn_session::histories::owed::notice_after_close;
use posthorn_telemetry::Refused;
use posthorn_types::close::CloseFrame;
use posthorn_types::ids::NodeRun;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{Instrument as _, info};

use crate::guard::ConnectionGuard;
use crate::handshake::ClientSocket;
use crate::permits::Permits;
use crate::relay::{self, Relay};
use crate::request::switching_protocols;
use crate::response::{HttpResponse, count_rejection};
use crate::resuming_client::ResumingClient;
use crate::task::ConnectionTask;
use crate::transport::compression::Compression;
use crate::transport::tcp::ByteStream;
use crate::transport::websocket::WebSocket;
use crate::transport::{Output, Transport as _};
use crate::{Edge, crowded, suspension};

/// Maximum time to find a connection that is moving.
const SEARCH_MAX: Duration = Duration::from_secs(5);
/// The pause between two attempts to find a connection.
const RETRY_PAUSE: Duration = Duration::from_millis(30);
/// Maximum time for the owner to show that it is alive, before the standby is asked.
const OWNER_SILENCE_MAX: Duration = Duration::from_millis(300);
/// Maximum time for a node to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// An owner without a standby gets up to this many further periods of [`PROLONGATION`] to respond,
/// while it shows that it is alive.
const PROLONGATIONS_MAX: usize = 12;
const PROLONGATION: Duration = Duration::from_secs(1);
/// Maximum time for a client to read that its connection cannot be resumed.
pub(super) const REJECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time for a peer to send the header of a relayed client.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a connection of this node cannot continue with another socket.
enum ReleaseError {
    /// The connection has ended, it is not this client's, or the client wants another subprotocol.
    Over,
    /// The connection's task is busy, this node may be cut off from the cluster, or a later socket
    /// of the same client has asked for the connection.
    Busy,
    /// Another node has the connection, or is about to get it.
    Moved,
}

/// Why a client does not get its connection at this node.
enum ResumeFailure {
    /// The connection cannot be resumed any more.
    Permanent,
    /// The client should try again.
    Temporary,
    /// The client should try a node with fewer clients.
    Deferred,
}

/// The stream to the node that has responded to a client that this node relays.
struct RelayResponse {
    stream: PeerStream,
    /// The first bytes of that node's response.
    first_bytes: Vec<u8>,
}

/// Finds the connection that an authorized client asks to resume, and continues it on the client's
/// socket in a new task.
pub(super) async fn resume<S: ByteStream>(
    edge: &Arc<Edge>,
    ClientSocket { mut stream, early_bytes: early, mut permits }: ClientSocket<S>,
    mut client: ResumingClient,
    scope: Scope,
    tasks: &TaskTracker,
) {
    if edge.engine.is_leaving() {
        return reject_temporarily(edge, &mut stream, &client, Refused::Draining).await;
    }

    client.is_crowded = edge.balancer.as_ref().is_some_and(|balancer| balancer.is_crowded());
    // If the client is relayed, its connection can later move to this node.
    client.relay = Some(edge.engine.returning.node());

    let began = Instant::now();
    let mut is_first_attempt = true;
    let waiting = edge.engine.returning.begin();
    let failure = loop {
        if !is_first_attempt && began.elapsed() >= SEARCH_MAX {
            break ResumeFailure::Temporary;
        }
        // The first attempt trusts this node's replica of the directory, which may name an outdated
        // owner. Later attempts wait until the replica is current.
        let trusts_replica = is_first_attempt;
        match edge.engine.returning.find(client.connection, &scope, trusts_replica).await {
            Whereabouts::Here(handle)
                if is_first_attempt && crowded::should_defer(edge, &client, &handle) =>
            {
                break ResumeFailure::Deferred;
            }
            Whereabouts::Here(handle) => match release(edge, &client, &handle).await {
                Ok(released) => {
                    let socket = ClientSocket { permits, stream, early_bytes: early };
                    let (task, permits) = attach(edge, socket, &client, handle, released).await;
                    return task.spawn(permits, tasks);
                }
                Err(ReleaseError::Over) => break ResumeFailure::Permanent,
                Err(ReleaseError::Busy) => break ResumeFailure::Temporary,
                Err(ReleaseError::Moved) => (),
            },
            Whereabouts::At { owner, standby } => {
                let responded = relay_to_owner(edge, &client, &early, owner, standby).await;
                if let Some(RelayResponse { stream: owner, first_bytes: first }) = responded {
                    // Instead of a response for the client, the owner may tell this node to defer
                    // it.
                    if first.starts_with(&[crowded::DEFERRED]) {
                        break ResumeFailure::Deferred;
                    }
                    // The handshake is complete, so it no longer counts against the limit.
                    permits.handshake = None;
                    let relay =
                        Relay { client, socket: stream, owner, first_bytes: first, permits };
                    return spawn_relay(edge.clone(), Box::new(relay), tasks.clone());
                }
            }
            Whereabouts::Gone => break ResumeFailure::Permanent,
            Whereabouts::Unknown => (),
        }

        // The connection may be moving.
        is_first_attempt = false;
        tokio::time::sleep(RETRY_PAUSE).await;
    };

    // Stop counting the client as waiting, because it may be slow to read the response.
    drop(waiting);
    match failure {
        ResumeFailure::Permanent => reject_permanently(edge, stream, &client).await,
        ResumeFailure::Temporary => {
            reject_temporarily(edge, &mut stream, &client, Refused::NotReady).await;
        }
        ResumeFailure::Deferred => {
            let response = crowded::crowded_response(edge);
            count_rejection(&edge.engine, Refused::Balance, Some(client.connection));
            response.send(&mut stream).await;
        }
    }
}

fn spawn_relay<S: ByteStream>(edge: Arc<Edge>, relay: Box<Relay<S>>, tasks: TaskTracker) {
    tasks.clone().spawn(probed(async move {
        // If the connection moves to this node, it continues on the same socket.
        if let Some((task, permits)) = relay.run(&edge).await {
            task.spawn(permits, &tasks);
        }
    }));
}

/// Starts the tasks for clients that other nodes relay, and for connections that this node has
/// taken over. Those connections have no socket yet, so they begin as suspended.
pub(super) async fn accept_from_nodes(
    edge: Arc<Edge>,
    tasks: TaskTracker,
    stop: CancellationToken,
) {
    loop {
        tokio::select! {
            Some(stream) = edge.engine.returning.relayed() => {
                let edge = edge.clone();
                let tracker = tasks.clone();
                tasks.spawn(probed(async move {
                    if let Some((task, permits)) = accept_relayed(&edge, stream).await {
                        let span = task.span();
                        tracker.spawn(probed(relay::owner::serve(task, permits)).instrument(span));
                    }
                }));
            }
            Some((handle, stage_permit)) = edge.engine.clients.taken_over() => {
                let limits = edge.limits.hub.connection.clone();
                let lifetime_max = edge.limits.hub.random_lifetime();
                let machine = Connection::taken_over(Instant::now(), limits, lifetime_max);
                let guard = ConnectionGuard::resumed(machine, edge.engine.clone(), handle);
                tasks.spawn(probed(suspension::wait(guard, stage_permit)));
            }
            () = stop.cancelled() => return,
        }
    }
}

/// Checks that the client may resume a local connection, and asks the connection's task to release
/// it.
async fn release(
    edge: &Edge,
    client: &ResumingClient,
    handle: &Arc<ConnectionHandle>,
) -> Result<ReleasedConnection, ReleaseError> {
    let reliable_protocol =
        handle.read(|session| session.profile.protocol().filter(|protocol| protocol.is_reliable()));
    let is_same_protocol = reliable_protocol
        .is_some_and(|protocol| protocol.name().eq_ignore_ascii_case(&client.subprotocol));
    if !is_same_protocol {
        return Err(ReleaseError::Over);
    }
    if !edge.engine.returning.may_return(handle, &client.token) {
        let api = &handle.info.endpoint.api_id;
        let connection = client.connection;
        let reason = "wrong reconnection token, expired login, or a principal that may not connect";
        info!(%api, %connection, reason, "rejected a returning client");
        return Err(ReleaseError::Over);
    }

    // A node that shuts down moves a connection only after the connection's backend calls have
    // ended. Until then, the client gets a temporary error. Not responding would make the standby
    // take over at once, and those calls would be lost.
    let awaits_calls = edge.engine.is_leaving()
        && handle.read(|session| session.calls.in_flight() > 0 && !session.has_moved());
    if awaits_calls || edge.engine.cut_off.is_cut_off(handle) {
        return Err(ReleaseError::Busy);
    }

    handle.with(|session, out| {
        // The connection may have just moved to this node, and wait for the socket that this node
        // was relaying. A client that reconnects has given that socket up, so stop waiting for it.
        if session.awaits_socket() {
            session.suspend(Instant::now(), out);
        }
    });
    if !handle.is_over()
        && let Some(released) = handle.attachment.recover().await
    {
        return Ok(released);
    }

    // The connection was not released. Find out why.
    if handle.has_moved() || !edge.engine.returning.may_act_for(handle) {
        return Err(ReleaseError::Moved);
    }
    if !handle.is_over() {
        return Err(ReleaseError::Busy);
    }

    // The connection is over at this node. Wait until it is certain that no other node continues
    // it.
    let outcome_if_ended = Ok(());
    let ended = await_callback(|then| {
        handle.with(|session, out| session.when_ended(then, outcome_if_ended, out));
    });
    Err(match tokio::time::timeout(RESPONSE_TIMEOUT, ended).await {
        Ok(Some(Ok(_))) => ReleaseError::Over,
        // Another node has taken the connection over, or this node is stopping.
        Ok(_) => ReleaseError::Moved,
        // The time is up, and the outcome is still open.
        Err(_) => ReleaseError::Busy,
    })
}

/// Responds with a 101, and continues a released connection on the new socket.
async fn attach<S: ByteStream>(
    edge: &Edge,
    ClientSocket { mut stream, early_bytes: early, mut permits }: ClientSocket<S>,
    client: &ResumingClient,
    handle: Arc<ConnectionHandle>,
    ReleasedConnection { mut machine, stage_permit }: ReleasedConnection,
) -> (ConnectionTask<WebSocket<S>>, Permits) {
    permits.stage = stage_permit;
    permits.handshake = None;
    let now = Instant::now();
    machine.on_resumed(now);
    let guard = ConnectionGuard::resumed(machine, edge.engine.clone(), handle.clone());

    // The node that relays the client, unless the client is connected to this node directly.
    let relay = client.relay.filter(|node| *node != handle.owner.node);
    let agreement = edge.negotiate_compression(&client.extensions);
    let response = switching_protocols(&client.key, Some(&client.subprotocol), agreement);
    // If writing fails, the task notices it when it reads, and the client may reconnect again.
    let _ = stream.write_all(response.as_bytes()).await;
    let _ = stream.flush().await;
    edge.engine.clients.on_recovered(&handle, relay, now);

    let mut compression = agreement.map(Compression::new).unwrap_or_default();
    if relay.is_some() {
        compression.make_movable();
    }
    let socket = WebSocket::new(stream, early, edge.limits.hub.socket.clone(), compression);
    (ConnectionTask::new(guard, socket), permits)
}

/// Continues a local connection for a client that another node relays. If the connection is no
/// longer local, the stream ends without a response, and the other node looks for it again.
async fn accept_relayed(
    edge: &Edge,
    mut stream: PeerStream,
) -> Option<(ConnectionTask<WebSocket<PeerStream>>, Permits)> {
    let header = tokio::time::timeout(HEADER_TIMEOUT, ResumingClient::read(&mut stream)).await;
    let (client, takes_over) = header.ok()??;
    if takes_over {
        edge.engine.returning.take_over(client.connection, &client.token).await;
    }

    // The relaying node has already checked that the client may access this connection's hub, so
    // the scope need not restrict the search.
    let trusts_replica = true;
    match edge.engine.returning.find(client.connection, &Scope::everyone(), trusts_replica).await {
        Whereabouts::Here(handle) if crowded::should_defer(edge, &client, &handle) => {
            let _ = stream.write_u8(crowded::DEFERRED).await;
        }
        Whereabouts::Here(handle) => match release(edge, &client, &handle).await {
            Ok(released) => {
                let socket =
                    ClientSocket { permits: Permits::default(), stream, early_bytes: Vec::new() };
                let attached = attach(edge, socket, &client, handle, released);
                return Some(attached.await);
            }
            Err(ReleaseError::Over) => reject_permanently(edge, stream, &client).await,
            Err(ReleaseError::Busy) => {
                reject_temporarily(edge, &mut stream, &client, Refused::NotReady).await;
            }
            Err(ReleaseError::Moved) => (),
        },
        Whereabouts::Gone => reject_permanently(edge, stream, &client).await,
        Whereabouts::At { .. } | Whereabouts::Unknown => (),
    }
    None
}

/// Asks the owner to respond to the client. If it does not, asks the standby to take the connection
/// over.
///
/// Returns `None` if no other node has responded. The caller then looks for the connection again.
async fn relay_to_owner(
    edge: &Edge,
    client: &ResumingClient,
    early: &[u8],
    owner: NodeRun,
    standby: Option<NodeRun>,
) -> Option<RelayResponse> {
    let standby = standby.filter(|standby| *standby != owner);
    // Only with a standby can the owner's silence end the first wait early. Without one,
    // `wait_while_alive` checks the owner afterwards.
    let is_alive =
        if standby.is_some() { Some(edge.engine.returning.listen_to(owner)) } else { None };
    let give_up_on_owner = async {
        let began = Instant::now();
        tokio::time::sleep(OWNER_SILENCE_MAX).await;
        // The extra time that a response may take on a slow link.
        let allowance = edge.engine.returning.allowance(owner);
        tokio::time::sleep(allowance).await;
        // Keep waiting while the owner shows signs of life. A takeover from an owner that is only
        // busy would leave the connection without a standby copy, and add to the load.
        while began.elapsed() < RESPONSE_TIMEOUT + allowance
            && is_alive.as_ref().is_none_or(|is_alive| is_alive())
        {
            tokio::time::sleep(OWNER_SILENCE_MAX).await;
        }
        if standby.is_none() {
            wait_while_alive(edge, owner).await;
        }
    };

    let take_over = false;
    let responded = tokio::select! {
        biased;
        responded = open_relay(edge, client, early, owner, take_over) => responded,
        () = give_up_on_owner => None,
    };
    if responded.is_some() {
        return responded;
    }

    let standby = standby?;
    if edge.engine.returning.is_own(standby) {
        // If this succeeds, the next attempt finds the connection at this node.
        edge.engine.returning.take_over(client.connection, &client.token).await;
        return None;
    }
    let take_over = true;
    let responded = open_relay(edge, client, early, standby, take_over);
    tokio::time::timeout(RESPONSE_TIMEOUT, responded).await.ok()?
}

/// Waits while the owner shows that it is alive, for at most [`PROLONGATIONS_MAX`] periods.
///
/// Waiting is better than another attempt, which would join the end of the same queue, and make the
/// owner send the client's messages once more.
async fn wait_while_alive(edge: &Edge, owner: NodeRun) {
    for _ in 0..PROLONGATIONS_MAX {
        let is_alive = edge.engine.returning.listen_to(owner);
        tokio::time::sleep(PROLONGATION).await;
        if !is_alive() {
            return;
        }
    }
}

/// Opens a stream to the node `to`, sends it the client's header and early bytes, and waits for the
/// first bytes of its response. Returns `None` if the stream fails or ends before that.
async fn open_relay(
    edge: &Edge,
    client: &ResumingClient,
    early: &[u8],
    to: NodeRun,
    take_over: bool,
) -> Option<RelayResponse> {
    let mut stream = edge.engine.returning.relay_to(to).await?;
    let header = client.encode(take_over);
    stream.write_u16(u16::try_from(header.len()).ok()?).await.ok()?;
    stream.write_all(&header).await.ok()?;
    stream.write_all(early).await.ok()?;
    stream.flush().await.ok()?;

    let mut first = Vec::new();
    let read = stream.read_buf(&mut first).await.ok()?;
    if read == 0 {
        return None;
    }
    Some(RelayResponse { stream, first_bytes: first })
}

/// Rejects a client with a 503, so that it tries again.
async fn reject_temporarily<S: AsyncRead + AsyncWrite + Unpin>(
    edge: &Edge,
    stream: &mut S,
    client: &ResumingClient,
    reason: Refused,
) {
    client.on_rejected(&edge.engine);
    count_rejection(&edge.engine, reason, client.known_connection());
    HttpResponse::retry(503).send(stream).await;
}

/// Notifies a client that its connection has ended, with a 101 and a Close frame. The client then
/// opens a new connection, unless a backend has closed the old one for good.
pub(super) async fn reject_permanently<S: ByteStream>(
    edge: &Edge,
    mut stream: S,
    client: &ResumingClient,
) {
    // A client that was rejected before its token was read has no close to look up.
    let final_close = if client.token.is_empty() {
        Ok(None)
    } else {
        edge.engine.returning.final_close(&client.token)
    };
    let Ok(close) = final_close else {
        // This node does not know yet whether a backend has closed the connection.
        reject_temporarily(edge, &mut stream, client, Refused::NotReady).await;
        return;
    };
    count_rejection(&edge.engine, Refused::NotRecoverable, client.known_connection());
    let subprotocol = Some(&*client.subprotocol).filter(|name| !name.is_empty());
    let response = switching_protocols(&client.key, subprotocol, None);
    // After a close by a backend, a notice tells the client if it has missed messages.
    let notice = close.as_ref().and_then(|close| {
        notice_after_close(encodings::named(&client.subprotocol)?, close.last_owed?)
    });
    let frame = close.map(|close| close.frame).unwrap_or_else(|| CloseFrame {
        code: 1008,
        reason: "The connection cannot be recovered".into(),
    });

    let send_rejection = async {
        stream.write_all(response.as_bytes()).await.ok()?;
        let limits = edge.limits.hub.socket.clone();
        let mut socket = WebSocket::new(stream, Vec::new(), limits, Compression::None);
        if let Some(notice) = &notice {
            socket.queue(Output::Message(notice, None));
        }
        socket.queue(Output::Close(&frame));
        socket.finish().await;
        Some(())
    };
    // A client that does not read in time misses the Close frame, and tries again.
    let _ = tokio::time::timeout(REJECTION_TIMEOUT, send_rejection).await;
}
