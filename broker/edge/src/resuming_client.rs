//! A client that has lost its socket, and asks to resume its connection to a hub. The engine and
//! the log call it a *returning* client.
//!
//! The node that the client reaches checks it with [`ResumingClient::authorize`]. If another node
//! owns the connection, the first node *relays* the client's bytes to that owner. It first sends a
//! header that describes the client, which this file encodes and reads.
//!
//! The client's reconnection token replaces its credentials. The rate limits for new clients apply
//! only if this node cannot verify the token's signature.

use std::net::IpAddr;

use posthorn_api_gateway::event::handshake::HandshakeParts;
use posthorn_api_gateway::failures::FailureReason;
use posthorn_auth::scope::Scope;
use posthorn_authorization::hubs::{self, ReconnectionSignature};
use posthorn_authorization::refusal::ClientRejection;
use posthorn_engine::entry_points::{Engine, StageAddress};
use posthorn_fabric::PeerStream;
use posthorn_proto::cluster::v1::ClientHeader;
use posthorn_session::encodings::web_pubsub::subprotocol::Subprotocol;
use posthorn_types::ids::{ConnectionId, NodeId};
use prost::Message as _;
use tokio::io::AsyncReadExt as _;
use tracing::info;

use crate::request::HandshakeHead;

/// The size limit of the header that precedes a relayed client's bytes.
const HEADER_BYTES_MAX: usize = 1024;
/// Longer offers of extensions are ignored, so that they fit into the header.
const EXTENSIONS_BYTES_MAX: usize = 512;

/// A client that asks to resume a connection.
pub(super) struct ResumingClient {
    pub(super) connection: ConnectionId,
    /// The client's reconnection token. Empty until it is read from the client's request.
    pub(super) token: String,
    /// Whether the node that the client has reached could verify the token's signature.
    signature: ReconnectionSignature,
    /// The client's `Sec-WebSocket-Key`.
    pub(super) key: String,
    pub(super) subprotocol: String,
    /// Extensions that the client offers, separated by commas.
    pub(super) extensions: String,
    /// The node that relays the client, if it can later take the connection over while the client
    /// keeps its socket.
    pub(super) relay: Option<NodeId>,
    /// Whether the node that the client has reached has too many clients.
    pub(super) is_crowded: bool,
}

/// Why a client may not resume its connection at this node.
pub(super) enum ResumeRejection {
    /// The client can never have this connection, and should open a new one.
    Permanent,
    /// This node lacks the API, so the client should try another node.
    ApiMissing,
    /// The client is rejected as a new client would be: for its origin, its address or its rate.
    ByPolicy(ClientRejection),
}

impl ResumingClient {
    /// Whether a request to a hub asks to resume a connection.
    pub(super) fn is_request(head: &HandshakeHead) -> bool {
        head.query.as_deref().and_then(hubs::parse_resume_request).is_some()
    }

    /// Reads the client's WebSocket headers. Its connection and its token are not known before
    /// [`ResumingClient::authorize`].
    pub(super) fn new(head: &HandshakeHead) -> ResumingClient {
        let subprotocol = head.subprotocols.iter().find(|name| Subprotocol::named(name).is_some());
        let extensions = if head.extensions.len() <= EXTENSIONS_BYTES_MAX {
            head.extensions.clone()
        } else {
            String::new()
        };
        ResumingClient {
            connection: placeholder_id(),
            token: String::new(),
            signature: ReconnectionSignature::Unverified,
            key: head.key.clone(),
            subprotocol: subprotocol.cloned().unwrap_or_default(),
            extensions,
            relay: None,
            is_crowded: false,
        }
    }

    /// Checks the client's origin, address and token, and stores its connection ID and token.
    /// Returns the scope in which its connection must be: the stage that has the hub.
    pub(super) fn authorize(
        &mut self,
        engine: &Engine,
        hub: &str,
        parts: &HandshakeParts,
        address: IpAddr,
    ) -> Result<Scope, ResumeRejection> {
        let stages = engine.stages();
        if stages.hub(hub).is_none() {
            // The hub's stage may be so new that this node knows of it only from the cluster's
            // entry for the connection. Another node may then serve the client.
            let id = hubs::parse_resume_request(&parts.query).and_then(|(id, _)| id.parse().ok());
            let target = id.and_then(|id| engine.calls.stage_of(id));
            let is_stage_missing =
                target.is_some_and(|target| stages.named(&target.api, &target.stage).is_none());
            if is_stage_missing || engine.handshakes.may_lack_stage(StageAddress::of_hub(hub)) {
                return Err(ResumeRejection::ApiMissing);
            }
        }

        let stage = stages.for_hub_client(hub).ok_or(ResumeRejection::Permanent)?;
        stage.clients.check_origin(parts).map_err(ResumeRejection::ByPolicy)?;
        let (id, token) =
            hubs::parse_resume_request(&parts.query).ok_or(ResumeRejection::Permanent)?;
        let connection = id.parse().map_err(|_| ResumeRejection::Permanent)?;

        if let Err(rejection) = engine.handshakes.bans.check_address(stage, address) {
            let details = rejection.reason.as_deref().unwrap_or_default();
            stage.on_failure(Some("$connect"), FailureReason::Banned, details);
            // The address is banned. If a backend has also closed the connection, reject the client
            // as `Permanent`, so that it still gets the Close frame that it has missed.
            let is_closed = matches!(engine.returning.final_close(&token), Ok(Some(_)));
            self.token = token;
            return Err(if is_closed {
                ResumeRejection::Permanent
            } else {
                ResumeRejection::ByPolicy(rejection)
            });
        }

        // The token of another cell's connection may be signed with that cluster's ID, so it would
        // look forged.
        if let Some(remote) = engine.cells.remote(connection) {
            info!(%connection, cell = %remote.cell(), "rejected a returning client of another cell");
            return Err(ResumeRejection::Permanent);
        }

        let identity = &stage.identity;
        let accepted =
            stages.hub_keys.accept_recovery(identity, hub, connection, &token, engine.cluster_id());
        self.signature = accepted.map_err(|reason| {
            info!(api = %identity.api_id, %connection, %reason, "rejected a returning client");
            ResumeRejection::Permanent
        })?;
        if self.signature == ReconnectionSignature::Unverified {
            stage.clients.check_rate(address).map_err(ResumeRejection::ByPolicy)?;
        }

        self.connection = connection;
        self.token = token;
        Ok(Scope::everyone().within_stage(identity.api_id.clone(), identity.name.clone()))
    }

    /// Reads the connection ID and verifies the token of a client that is rejected anyway, so that
    /// [`ResumingClient::on_rejected`] can act on them. This uses up no rate limit.
    pub(super) fn identify(&mut self, engine: &Engine, hub: &str, parts: &HandshakeParts) {
        let stages = engine.stages();
        let Some(stage) = stages.for_hub_client(hub) else { return };
        let Some((id, token)) = hubs::parse_resume_request(&parts.query) else { return };
        let Ok(connection) = id.parse() else { return };
        if engine.cells.remote(connection).is_some() {
            return;
        }

        let keys = &stages.hub_keys;
        let accepted =
            keys.accept_recovery(&stage.identity, hub, connection, &token, engine.cluster_id());
        self.connection = connection;
        self.signature = accepted.unwrap_or(ReconnectionSignature::Unverified);
    }

    /// The connection that the client asks for. `None` until the client is identified.
    pub(super) fn known_connection(&self) -> Option<ConnectionId> {
        Some(self.connection).filter(|id| *id != placeholder_id())
    }

    /// Call this if this node cannot serve the client now. It restarts the time for which the
    /// connection waits for its client. That needs a verified token, because nothing else shows
    /// that the connection is the client's own.
    pub(super) fn on_rejected(&self, engine: &Engine) {
        if self.signature == ReconnectionSignature::Verified {
            engine.returning.on_rejected(self.connection);
        }
    }

    /// Encodes the header for the node to which the client is relayed. `take_over` asks that node
    /// to take the connection over.
    pub(super) fn encode(&self, take_over: bool) -> Vec<u8> {
        let mut header = ClientHeader {
            key: self.key.clone(),
            subprotocol: self.subprotocol.clone(),
            take_over,
            extensions: self.extensions.clone(),
            reconnection_token: Some(self.token.clone()),
            is_crowded: self.is_crowded,
            relay: self.relay.map(|node| node.0),
            ..ClientHeader::default()
        };
        let id = self.connection.as_bytes().to_vec().into();
        // The field of the ID shows whether its token is verified.
        match self.signature {
            ReconnectionSignature::Verified => header.connection_id = id,
            ReconnectionSignature::Unverified => header.unverified_connection_id = id,
        }
        header.encode_to_vec()
    }

    /// Reads the header of a relayed client. Also returns whether this node is asked to take the
    /// connection over.
    pub(super) async fn read(stream: &mut PeerStream) -> Option<(ResumingClient, bool)> {
        let length = usize::from(stream.read_u16().await.ok()?);
        if length > HEADER_BYTES_MAX {
            return None;
        }
        let mut header = vec![0; length];
        stream.read_exact(&mut header).await.ok()?;

        let header = ClientHeader::decode(&*header).ok()?;
        let ClientHeader { key, subprotocol, extensions, reconnection_token, .. } = header;
        // Only one of the two ID fields is set: see `encode`.
        let (id, signature) = if header.connection_id.is_empty() {
            (header.unverified_connection_id, ReconnectionSignature::Unverified)
        } else {
            (header.connection_id, ReconnectionSignature::Verified)
        };
        let connection = ConnectionId::try_from(&*id).ok()?;
        let client = ResumingClient {
            connection,
            token: reconnection_token?,
            signature,
            key,
            subprotocol,
            extensions,
            relay: header.relay.map(NodeId),
            is_crowded: header.is_crowded,
        };
        Some((client, header.take_over))
    }
}

fn placeholder_id() -> ConnectionId {
    ConnectionId::from_random([0; ConnectionId::BYTES])
}
