//! Counts a rejected client for the stage that it has asked for, and lists the failures.

use posthorn_api_gateway::failures::FailureReason;
use posthorn_api_gateway::outcome::handshake::HandshakeEnd;
use posthorn_api_gateway::route::table::RouteKey;
use posthorn_engine::entry_points::StageAddress;
use posthorn_stages::Stage;
use posthorn_telemetry::{HandshakeOutcome, Newcomer, Refused};

use crate::Edge;

/// Records a client that is rejected before its credentials are checked.
pub(super) fn record_early(
    edge: &Edge,
    address: StageAddress<'_>,
    client: Newcomer<'_>,
    reason: Refused,
) {
    let handshakes = &edge.engine.handshakes;
    let Some(stage) = handshakes.find_stage(address) else { return };

    let is_blocked = || handshakes.bans.check_address(&stage, client.ip).is_err();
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

/// Records a client that is rejected with `status` after its credentials were accepted.
pub(super) fn record_late(stage: &Stage, client: Newcomer<'_>, reason: Refused, status: u16) {
    let metrics = &stage.metrics;
    match reason {
        Refused::ByBackend if status < 500 => metrics.on_backend_rejected(client, status),
        Refused::ByBackend | Refused::BackendFailed => {
            metrics.on_handshake(client, HandshakeOutcome::BackendFailed);
        }
        Refused::Revoked => metrics.on_handshake(client, HandshakeOutcome::Revoked),
        Refused::Blocked => metrics.on_handshake(client, HandshakeOutcome::Blocked),
        Refused::Parameters => metrics.on_handshake(client, HandshakeOutcome::Parameters),
        _ => {
            metrics.on_handshake(client, HandshakeOutcome::Unavailable);
            let error = "the connection was closed during its handshake, or could not be set up";
            stage.on_failure(Some("$connect"), FailureReason::Unavailable, error);
        }
    }
}
