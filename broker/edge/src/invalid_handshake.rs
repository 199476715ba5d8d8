//! Counts a request that is meant as a WebSocket handshake, but is invalid, for the stage that it
//! names.
//!
//! A misconfigured proxy or a token that is too long makes the handshakes of all clients invalid,
//! and operators must see that. Requests without any header of a handshake are not counted, because
//! health checks and scanners send those.
//!
//! Such a request may be incomplete, so this module reads what it can, and validates nothing.

use posthorn_api_gateway::failures::FailureReason;
use posthorn_api_gateway::outcome::handshake::HandshakeEnd;
use posthorn_authorization::hubs;
use posthorn_engine::entry_points::StageAddress;
use posthorn_stages::wrong_address::WrongAddress;
use posthorn_telemetry::Newcomer;

use crate::http::client_origin;
use crate::request::{HEADERS_MAX, HeadError, Headers};
use crate::{Edge, Peer};

/// The readable parts of an invalid request.
struct PartialHead<'a> {
    path: &'a str,
    query: &'a str,
    headers: Headers,
}

/// Counts and lists an invalid request, if it is a handshake for a stage. `bytes` is the part of
/// the request that was read.
pub(super) fn record(edge: &Edge, peer: Peer, bytes: &[u8], error: HeadError) {
    let text = String::from_utf8_lossy(bytes);
    let Some(head) = PartialHead::parse(&text) else { return };
    if !head.is_handshake(error) {
        return;
    }

    let origin = client_origin(&edge.proxies, &head.headers, peer);
    let (status, _) = error.status();
    let explanation = format!("status {status} for {}: {error}", origin.ip);

    let host = head.header("host").unwrap_or_default().to_ascii_lowercase();
    let hub = hubs::parse_hub_name(head.path, head.query);
    let address = StageAddress { hub: hub.as_deref(), ..StageAddress::plain(&host, head.path) };
    let Some(stage) = edge.engine.handshakes.find_stage(address) else {
        // The node may have stopped reading before `Host`, which selects a custom domain's stage.
        if error == HeadError::UrlTooLong {
            let stages = edge.engine.stages();
            WrongAddress::new(&stages, &host, head.path, None).record_stranger(&explanation);
        }
        return;
    };

    let client = Newcomer { ip: origin.ip, user_agent: head.header("user-agent") };
    if edge.engine.handshakes.bans.check_address(&stage, origin.ip).is_err() {
        stage.metrics.on_early_rejection(client, HandshakeEnd::Banned);
        return;
    }
    stage.on_handshake_failed(
        client,
        HandshakeEnd::Invalid,
        FailureReason::InvalidHandshake,
        &explanation,
    );
}

impl<'a> PartialHead<'a> {
    /// Returns `None` if the text does not begin with a method and a URL.
    fn parse(text: &'a str) -> Option<PartialHead<'a>> {
        let mut lines = text.lines().take_while(|line| !line.is_empty());
        let url = lines.next()?.split(' ').nth(1)?;
        let (path, query) = url.split_once('?').unwrap_or((url, ""));

        let pairs = lines.take(HEADERS_MAX).filter_map(|line| line.split_once(':'));
        let headers = pairs.map(|(name, value)| (name.to_owned(), value.trim().to_owned()));
        Some(PartialHead { path, query, headers: headers.collect() })
    }

    /// Whether the client wants a WebSocket.
    fn is_handshake(&self, error: HeadError) -> bool {
        match error {
            HeadError::Ended => false,
            // The node may have stopped reading before the headers that would show it. But health
            // checks are short.
            HeadError::UrlTooLong | HeadError::HeadersTooLarge => true,
            HeadError::Malformed(_)
            | HeadError::NotGet
            | HeadError::NotWebSocket
            | HeadError::UpgradeRemoved
            | HeadError::WrongVersion => {
                let upgrade = self.header("upgrade").unwrap_or_default();
                upgrade.eq_ignore_ascii_case("websocket")
                    || self.header("sec-websocket-key").is_some()
            }
        }
    }

    fn header(&self, name: &str) -> Option<&str> {
        let (_, value) = self.headers.iter().find(|(other, _)| other.eq_ignore_ascii_case(name))?;
        Some(value)
    }
}
