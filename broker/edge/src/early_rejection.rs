//! Counts a new client that a node rejects before it looks at the client's credentials, for the
//! *stage* (an instance of an API, such as `chat/prod`) that the client has asked for.

use posthorn_api_gateway::failures::FailureReason;
use posthorn_api_gateway::outcome::handshake::HandshakeEnd;
use posthorn_api_gateway::route::table::RouteKey;
use posthorn_telemetry::{HandshakeOutcome, Newcomer, Refused};

use crate::Edge;
use crate::request::{HandshakeHead, HandshakeKind};

/// Counts a rejection for the handshake's stage, and lists it if it is a failure. `hub` is the name
/// in the path of a hub's client.
pub(super) fn record(
    edge: &Edge,
    head: &HandshakeHead,
    hub: Option<&str>,
    client: Newcomer<'_>,
    reason: Refused,
) {
    let is_sse = head.kind != HandshakeKind::WebSocket;
    let Some(stage) = edge.engine.handshakes.find_stage(&head.host, &head.path, hub, is_sse) else {
        return;
    };

    let is_blocked = || edge.engine.handshakes.check_address(&stage, client.ip).is_err();
    let cause = match reason {
        // A blocked client that floods the node must not make its stage fail.
        Refused::TooFast
        | Refused::TooManyHandshakes
        | Refused::TooManyOfAddress
        | Refused::TooManyOfStage
            if is_blocked() =>
        {
            stage.metrics.on_early_rejection(client, HandshakeEnd::Banned);
            return;
        }
        Refused::Draining | Refused::Balance => {
            stage.metrics.outcomes.on_handshake(client, HandshakeEnd::SentElsewhere);
            return;
        }
        Refused::TooManyOfStage => {
            stage.metrics.on_handshake(client, HandshakeOutcome::StageFull);
            let error = "the stage has reached its `connections_max` at this node";
            stage.on_failure(Some(RouteKey::CONNECT), FailureReason::Unavailable, error);
            return;
        }
        Refused::TooFast => {
            let error = format!("`edge.connects_per_s_max` is exceeded: from {}", client.ip);
            let end = HandshakeEnd::Throttled;
            stage.on_handshake_failed(client, end, FailureReason::Throttled, &error);
            return;
        }
        Refused::NotReady => "the node is not ready: `posthorn cluster status` says why",
        Refused::TooMany => "the node has reached `edge.connections_max`, or its limit of files",
        Refused::TooManyHandshakes => "the node has reached `edge.handshakes_max`",
        Refused::TooManyOfAddress => {
            "the address has reached its limit. If it is a proxy's, add it to `edge.trusted_proxies`"
        }
        Refused::Memory => "the node is short of memory",
        Refused::Overloaded => "the node is overloaded",
        // The checks that decide on these have already counted the client.
        Refused::UnknownStage | Refused::Parameters => return,
        // These occur before the request is known, or later in the handshake.
        Refused::Malformed
        | Refused::NotWebSocket
        | Refused::TimedOut
        | Refused::Tls
        | Refused::ClientLeft
        | Refused::Origin
        | Refused::Unauthorized
        | Refused::Throttled
        | Refused::Revoked
        | Refused::Blocked
        | Refused::ByBackend
        | Refused::BackendFailed
        | Refused::NotRecoverable => return,
    };
    let error = format!("{cause}: from {}", client.ip);
    let end = HandshakeEnd::NodeUnavailable;
    stage.on_handshake_failed(client, end, FailureReason::Unavailable, &error);
}
