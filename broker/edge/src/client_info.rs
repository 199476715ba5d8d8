//! Describes a new client for the directory, for authorizers and for `$connect`.

use posthorn_api_gateway::address::without_default_port;
use posthorn_api_gateway::event::handshake::HandshakeParts;
use posthorn_base::clock::epoch_ms;
use posthorn_engine::entry_points::Engine;
use posthorn_stages::Stage;
use posthorn_types::connection_info::ConnectionInfo;
use posthorn_types::ids::ConnectionId;

use crate::http::ClientOrigin;
use crate::request::HandshakeHead;

/// Describes a new connection, and gives it a random ID that also names its cell. Returns `None` if
/// the system has no random bits, because the ID could then be guessed.
pub(super) fn new_connection_info(
    engine: &Engine,
    head: &HandshakeHead,
    stage: &Stage,
    origin: &ClientOrigin,
) -> Option<ConnectionInfo> {
    let mut bits = [0; ConnectionId::BYTES];
    getrandom::fill(&mut bits).ok()?;
    let domain_name = without_default_port(&head.host, origin.is_secure);
    Some(ConnectionInfo {
        connection: ConnectionId::in_cell(engine.cells.local(), bits),
        endpoint: stage.endpoint(&head.host, domain_name),
        source_ip: origin.ip,
        user_agent: head.user_agent().map(Into::into),
        connected_at_ms: epoch_ms(),
        api_key: None,
        authorized: None,
        signer: None,
    })
}

/// Collects the parts of a request that authorizers and `$connect` receive.
pub(super) fn handshake_parts(head: HandshakeHead, origin: ClientOrigin) -> HandshakeParts {
    let ClientOrigin { ip: _, addresses, port, is_secure } = origin;
    HandshakeParts {
        headers: head.headers,
        path: head.path,
        query: head.query.unwrap_or_default(),
        subprotocols: head.subprotocols,
        subprotocol_default: None,
        addresses,
        port,
        is_secure,
        authorizer_latency_ms: None,
        claims: Vec::new(),
        groups: Vec::new(),
        cookie_removal: None,
        trace: None,
    }
}
