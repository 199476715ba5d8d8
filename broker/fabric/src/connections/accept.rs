//! Accepts connections from *peers* (the other nodes of the cluster) and dispatches their streams.
//!
//! A new connection goes through the TLS handshake and then the *introduction*, in which both nodes
//! exchange their identities (see `hello`). Its *purpose* decides who handles its streams:
//!
//! * control calls,
//! * *posts* (messages for clients), or
//! * *relayed clients*, which have reconnected to the peer while this node has their connection.
//!
//! The node has QUIC endpoints for two *planes*, which run on separate threads: one plane for
//! control calls, and one for data. [`Acceptor::run`] is called once for each endpoint.

use std::sync::Arc;

use posthorn_base::batch::take_turns;
use posthorn_telemetry::{GaugeGuard, Label as _, Purpose, RefusalCause};
use posthorn_types::ids::NodeId;
use quinn::{Connection, ConnectionError, Endpoint, Incoming, VarInt};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::peering::{CloseWatcher, Established, IntroductionError, introduce_as_acceptor};
use super::traffic::TrafficCounter;
use super::wire::purpose_of;
use crate::common::FabricCommon;
use crate::control::{self, ControlService};
use crate::datagrams::endpoint;
use crate::datagrams::planes::Plane;
use crate::discovery::locate;
use crate::lane::LANES_MAX;
use crate::posts::{InboundLanes, PostService};
use crate::tls::{RejectionSlot, TlsIdentity, peer_chain};

/// The most open streams on a connection for posts. Each *lane* (an ordered channel of posts) has
/// one stream, but its old stream may still be open while the new one starts.
const POSTS_STREAMS_MAX: u32 = 2 * LANES_MAX as u32;
/// The initial limit of streams on a connection for relayed clients. It grows by up to two for each
/// client connection of this node. Further clients wait.
const CLIENTS_STREAMS_MIN: u32 = 16 * 1024;

/// The TLS alert `certificate_required` (RFC 8446) as a QUIC error code (RFC 9001).
const ALERT_CERTIFICATE_REQUIRED: u64 = 0x100 + 116;

/// Accepts the connections of peers, and passes their streams to the services of this node.
pub(crate) struct Acceptor {
    pub(crate) common: Arc<FabricCommon>,
    pub(crate) control: Arc<dyn ControlService>,
    /// The receiving side of the lanes, through which peers send posts.
    pub(crate) inbound_lanes: Arc<InboundLanes>,
    /// The service that takes the streams of relayed clients.
    pub(crate) posts: Arc<dyn PostService>,
    /// Limits concurrent handshakes. Further connections are rejected.
    handshakes: Arc<Semaphore>,
    /// Limits accepted connections. Further ones are rejected.
    connections: Arc<Semaphore>,
}

/// Why a connection was not accepted.
#[derive(Debug, thiserror::Error)]
enum AcceptError {
    /// We rejected the peer before its introduction.
    #[error("{}", .0.name())]
    Rejected(RefusalCause),
    /// The peer gave up, or rejected us.
    #[error("{0}")]
    Lost(ConnectionError),
    #[error("{0}")]
    Introduction(#[from] IntroductionError),
}

impl Acceptor {
    pub(crate) fn new(
        common: &Arc<FabricCommon>,
        control: Arc<dyn ControlService>,
        posts: Arc<dyn PostService>,
        inbound_lanes: Arc<InboundLanes>,
    ) -> Acceptor {
        let limits = &common.settings.limits;
        Acceptor {
            common: common.clone(),
            control,
            posts,
            inbound_lanes,
            handshakes: Arc::new(Semaphore::new(limits.handshakes_max)),
            connections: Arc::new(Semaphore::new(limits.connections_max)),
        }
    }

    /// Accepts the connections of one endpoint until the fabric closes.
    pub(crate) async fn run(self: Arc<Self>, plane: Plane, endpoint: Endpoint) {
        let closing = self.common.closing.clone();
        loop {
            let incoming = tokio::select! {
                () = closing.cancelled() => return,
                incoming = endpoint.accept() => incoming,
            };
            let Some(incoming) = incoming else { return };
            self.admit(plane, incoming);
            take_turns().await;
        }
    }

    /// Applies the limits to a new connection, and spawns a task for it if it may proceed.
    fn admit(self: &Arc<Self>, plane: Plane, incoming: Incoming) {
        let metrics = &self.common.metrics;
        let handshakes_max = self.common.settings.limits.handshakes_max;
        // Once a quarter of the handshakes is in use, a peer must first prove its address with a
        // QUIC Retry. So packets with a forged source address can occupy at most that quarter.
        let free_handshakes = self.handshakes.available_permits();
        let is_busy = free_handshakes <= handshakes_max - handshakes_max / 4;
        if is_busy && !incoming.remote_address_validated() && incoming.may_retry() {
            metrics.retries_demanded.increment(1);
            // `retry` cannot fail: `may_retry` was checked above.
            let _ = incoming.retry();
            return;
        }

        let Ok(handshake_permit) = self.handshakes.clone().try_acquire_owned() else {
            metrics.refused.at(RefusalCause::TooMany).increment(1);
            incoming.refuse();
            return;
        };
        let Ok(connection_permit) = self.connections.clone().try_acquire_owned() else {
            metrics.refused.at(RefusalCause::TooMany).increment(1);
            incoming.refuse();
            return;
        };

        let acceptor = self.clone();
        self.common.tasks.spawn(
            plane,
            acceptor.run_connection(plane, incoming, handshake_permit, connection_permit),
        );
    }

    /// The task of one incoming connection: establishes it, and serves it until it ends.
    async fn run_connection(
        self: Arc<Self>,
        plane: Plane,
        incoming: Incoming,
        handshake_permit: OwnedSemaphorePermit,
        connection_permit: OwnedSemaphorePermit,
    ) {
        let remote = incoming.remote_address();
        let time_max = self.common.settings.dial_timeout;
        let outcome = timeout(time_max, self.establish(plane, incoming)).await;
        drop(handshake_permit);

        let metrics = &self.common.metrics;
        let error = match outcome {
            // The peer has only asked for this node's address.
            Ok(Ok(None)) => return,
            Ok(Ok(Some((purpose, established)))) => {
                metrics.accepted.at(purpose).increment(1);
                self.supervise(purpose, established).await;
                drop(connection_permit);
                return;
            }
            Ok(Err(error)) => error,
            // The handshake and the introduction have taken too long.
            Err(_) => AcceptError::Rejected(RefusalCause::FailedHandshake),
        };

        match &error {
            AcceptError::Introduction(IntroductionError::Rejected(rejection)) => {
                metrics.refused.at(rejection.cause).increment(1);
                tracing::warn!(%remote, %error, "rejected a node");
                return;
            }
            AcceptError::Rejected(cause) => metrics.refused.at(*cause).increment(1),
            AcceptError::Lost(_) | AcceptError::Introduction(IntroductionError::Lost(_)) => {}
        }
        // Anyone can cause this, as often as they like, so it is counted but logged at debug level
        // only.
        tracing::debug!(%remote, %error, "did not accept a connection");
    }

    /// Performs the TLS handshake and the introduction. Returns `None` if the peer has only asked
    /// for this node's address.
    async fn establish(
        &self,
        plane: Plane,
        incoming: Incoming,
    ) -> Result<Option<(Purpose, Established)>, AcceptError> {
        let failed = |_| AcceptError::Rejected(RefusalCause::FailedHandshake);
        // If our TLS verifier rejects the peer's certificate, it stores the cause here.
        let rejection_slot = RejectionSlot::default();
        let tls_identity = self.common.tls_identity();
        let crypto = tls_identity.server_config(rejection_slot.clone()).map_err(failed)?;
        let config = endpoint::server_config(&self.common.settings, plane, crypto);

        let to_accept_error = |error| handshake_error(error, rejection_slot.get().copied());
        let connecting = incoming.accept_with(Arc::new(config)).map_err(to_accept_error)?;
        let connection = connecting.await.map_err(to_accept_error)?;
        let node = certified_node(&connection, &tls_identity).map_err(AcceptError::Rejected)?;

        if locate::is_address_request(&connection) {
            locate::respond(&self.common, &connection).await.map_err(IntroductionError::Lost)?;
            return Ok(None);
        }

        let purpose =
            purpose_of(&connection).ok_or(AcceptError::Rejected(RefusalCause::FailedHandshake))?;
        let established = introduce_as_acceptor(&self.common, connection, node).await?;
        Ok(Some((purpose, established)))
    }

    /// Serves an established connection and measures it, until it ends or this node has a reason to
    /// close it.
    async fn supervise(&self, purpose: Purpose, established: Established) {
        let _open = GaugeGuard::new(self.common.metrics.connections.at(purpose));
        let mut watch = CloseWatcher::new(&self.common, &established);
        let connection = established.connection.clone();
        // Measure round trips only on control connections. On the others, they also depend on how
        // busy this node's or the peer's worker threads are.
        let _round_trip_guard = if purpose == Purpose::Control {
            Some(self.common.round_trips.add(established.peer.node, &connection))
        } else {
            None
        };
        let mut traffic = TrafficCounter::new(&connection, &self.common.metrics);
        tokio::select! {
            () = self.accept_streams(purpose, established) => {}
            code = watch.wait_for_reason() => connection.close(code.into(), b""),
            never = traffic.count() => match never {},
        }
    }

    /// Accepts streams until the connection ends. The task of each stream then runs to its own end.
    async fn accept_streams(
        &self,
        purpose: Purpose,
        Established { connection, peer, .. }: Established,
    ) {
        let limits = &self.common.settings.limits;
        let mut streams_max = match purpose {
            Purpose::Control => limits.streams_max,
            Purpose::Posts => POSTS_STREAMS_MAX,
            Purpose::Clients => {
                // Lift the connection's flow-control window, and leave only that of each stream. So
                // a slow client does not delay the others.
                connection.set_receive_window(VarInt::MAX);
                CLIENTS_STREAMS_MIN
            }
        };
        connection.set_max_concurrent_bi_streams(streams_max.into());

        // Limits the bytes of the requests that this connection has in memory.
        let request_bytes = Arc::new(Semaphore::new(limits.call_bytes_held_max));
        while let Ok(streams) = connection.accept_bi().await {
            let closing = self.common.closing.clone();
            let peer = peer.clone();
            match purpose {
                Purpose::Control => {
                    let common = self.common.clone();
                    let service = self.control.clone();
                    let call =
                        control::serve(common, service, request_bytes.clone(), peer, streams);
                    self.common.tasks.spawn(Plane::Control, async move {
                        closing.run_until_cancelled(call).await;
                    });
                }
                Purpose::Clients => {
                    // Raise the limit of streams as they are used, because QUIC allocates memory
                    // for each stream that it allows. Each new stream adds two, not one: QUIC
                    // announces a new limit to the peer only after it has grown by an eighth, so
                    // the limit must stay ahead.
                    //
                    // The peer may relay all clients of this node, which `posts.connections()`
                    // counts. So stop after adding two streams for each of them.
                    let added_streams = (streams_max - CLIENTS_STREAMS_MIN) as usize;
                    if added_streams < 2 * self.posts.connections() {
                        streams_max += 2;
                        connection.set_max_concurrent_bi_streams(streams_max.into());
                    }
                    let (send, recv) = streams;
                    self.posts.on_client(&peer, tokio::io::join(recv, send));
                    take_turns().await;
                }
                Purpose::Posts => {
                    let attach = self.inbound_lanes.clone().attach(peer, streams);
                    self.common.tasks.spawn(Plane::Data, async move {
                        closing.run_until_cancelled(attach).await;
                    });
                }
            }
        }
    }
}

/// Returns the node that the peer's certificate names.
pub(crate) fn certified_node(
    connection: &Connection,
    tls_identity: &TlsIdentity,
) -> Result<NodeId, RefusalCause> {
    let chain = peer_chain(connection)?;
    let certificate = chain.first().ok_or(RefusalCause::NoCertificate)?;
    tls_identity.holder(certificate)
}

/// Converts the error of a TLS handshake. `rejected_for` is the cause for which we rejected the
/// peer's certificate, if we did.
fn handshake_error(error: ConnectionError, rejected_for: Option<RefusalCause>) -> AcceptError {
    if let Some(cause) = rejected_for {
        return AcceptError::Rejected(cause);
    }
    match &error {
        // This node has sent the TLS alert. An alert from the peer would arrive as
        // `ConnectionClosed` instead.
        ConnectionError::TransportError(alert) => match u64::from(alert.code) {
            ALERT_CERTIFICATE_REQUIRED => AcceptError::Rejected(RefusalCause::NoCertificate),
            _ => AcceptError::Rejected(RefusalCause::FailedHandshake),
        },
        ConnectionError::ConnectionClosed(_)
        | ConnectionError::ApplicationClosed(_)
        | ConnectionError::VersionMismatch
        | ConnectionError::Reset
        | ConnectionError::TimedOut
        | ConnectionError::LocallyClosed
        | ConnectionError::CidsExhausted => AcceptError::Lost(error),
    }
}
