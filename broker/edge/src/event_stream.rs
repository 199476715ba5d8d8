//! The handshake of a client that asks for server-sent events.
//!
//! A browser gives up for good after any status but 200. So a temporary failure is sent as a stream
//! that ends at once, and says when to reconnect.
//!
//! An empty line is written only after an event. Some libraries report any other empty line as a
//! message without data.

use posthorn_engine::entry_points::StageAddress;
use posthorn_session::encodings::envelope::CLOSED_ID;
use tokio_util::task::TaskTracker;

use crate::Edge;
use crate::connect_options::last_event_id;
use crate::handshake::{self, ClientKind, HandshakeRequest};
use crate::limits::ClientKindLimits;
use crate::request::{HandshakeHead, HandshakeKind};
use crate::response::HttpResponse;
use crate::task::ConnectionTask;
use crate::transport::events::{EventStream, Framing};
use crate::transport::tcp::ByteStream;

const STREAM_HEADERS: [(&str, &str); 3] = [
    ("Content-Type", "text/event-stream"),
    ("Cache-Control", "no-cache, no-transform"),
    ("X-Accel-Buffering", "no"),
];

/// A client that asks for server-sent events.
struct EventClient {
    /// The headers that let the page read the response. `None` if the URL has no stage with
    /// server-sent events.
    cors: Option<Vec<(&'static str, String)>>,
    /// The hub that the URL names by mistake. Hubs have no server-sent events.
    hub: Option<String>,
}

/// Performs the handshake, and starts the task of the stream.
pub(super) async fn open<S: ByteStream>(
    edge: &Edge,
    mut request: Box<HandshakeRequest<S>>,
    hub: Option<String>,
    tasks: &TaskTracker,
) {
    let kind = EventClient { cors: cors_headers(edge, &request.head), hub };
    if let Some(response) = kind.immediate_response(&request.head) {
        response.send(&mut request.socket.stream).await;
        return;
    }

    let framing = if request.head.reads_chunks { Framing::Chunks } else { Framing::UntilClosed };
    let Some(mut handshake) = handshake::connect(edge, request, &kind).await else { return };
    let Some(client) = handshake.respond(200, &kind.opening(framing)).await else { return };
    let socket = EventStream::new(client.stream, framing, kind.limits(edge).connection.pong_max);
    ConnectionTask::new(handshake.guard, socket).spawn(client.permits, tasks);
}

fn cors_headers(edge: &Edge, head: &HandshakeHead) -> Option<Vec<(&'static str, String)>> {
    let stages = edge.engine.stages();
    let is_sse = true;
    let rules = &stages.for_plain_client(&head.host, &head.path, is_sse)?.clients.allowed_origins;
    let mut cors = vec![("Vary", "Origin".to_owned())];
    match (rules, head.header("origin")) {
        // Only pages whose origin the stage lists explicitly may send cookies.
        (Some(rules), Some(origin)) if rules.allows_explicitly(origin) => cors.extend([
            ("Access-Control-Allow-Origin", origin.to_owned()),
            ("Access-Control-Allow-Credentials", "true".to_owned()),
        ]),
        // Without the header, the browser hides the response from a page that is not allowed.
        (Some(rules), _) if !rules.allows_all() => (),
        _ => cors.push(("Access-Control-Allow-Origin", "*".to_owned())),
    }
    Some(cors)
}

impl ClientKind for EventClient {
    fn address<'a>(&'a self, head: &'a HandshakeHead) -> StageAddress<'a> {
        StageAddress { host: &head.host, path: &head.path, hub: self.hub.as_deref(), is_sse: true }
    }

    fn limits<'e>(&self, edge: &'e Edge) -> &'e ClientKindLimits {
        &edge.limits.event_stream
    }

    /// Adds the CORS headers to a response. A temporary failure (429 or 5xx) becomes a stream that
    /// only says when to reconnect.
    fn adapt(&self, mut response: HttpResponse) -> HttpResponse {
        let Some(cors) = &self.cors else { return response };
        if matches!(response.status, 429 | 500..) {
            let wait_ms = response.retry_after_s().unwrap_or(1).saturating_mul(1000);
            let text = format!(": status {}\n{}", response.status, retry_field(wait_ms));
            response = HttpResponse::empty(200).with_body(text);
            for (name, value) in STREAM_HEADERS {
                response = response.with_header(name, value);
            }
        }

        for (name, value) in cors {
            response = response.with_header(name, value);
        }
        response
    }
}

impl EventClient {
    /// Returns the response to a request that needs no connection: a CORS preflight, or a browser
    /// that reconnects after its connection was closed for good. `None` for other requests.
    fn immediate_response(&self, head: &HandshakeHead) -> Option<HttpResponse> {
        self.cors.as_ref()?;
        let response = match head.kind {
            HandshakeKind::Preflight => {
                let requested = head.header("access-control-request-headers").unwrap_or_default();
                HttpResponse::empty(204)
                    .with_header("Access-Control-Allow-Headers", requested)
                    .with_header("Access-Control-Max-Age", "600")
            }
            // A stream that a backend has closed ends with this ID. A 204 stops the browser.
            _ if last_event_id(head).as_deref() == Some(CLOSED_ID) => HttpResponse::empty(204),
            _ => return None,
        };
        Some(self.adapt(response))
    }

    /// Returns the first bytes of a stream: the response's head, and a `retry:` field that sets the
    /// client's delay before it reconnects.
    fn opening(&self, framing: Framing) -> Vec<u8> {
        let cors = self.cors.iter().flatten().map(|(name, value)| (*name, value.as_str()));
        let mut headers = String::new();
        for (name, value) in STREAM_HEADERS.into_iter().chain(cors).chain(framing.header()) {
            headers.push_str(&format!("{name}: {value}\r\n"));
        }
        let mut bytes =
            format!("HTTP/1.1 200 OK\r\n{headers}Connection: close\r\n\r\n").into_bytes();
        let retry_least_ms = 250;
        framing.append(retry_field(retry_least_ms).as_bytes(), &mut bytes);
        bytes
    }
}

/// Returns a `retry:` field with a random delay between `least_ms` and twice that, so that clients
/// do not reconnect together.
fn retry_field(least_ms: u64) -> String {
    let least_ms = least_ms.clamp(1, 3_600_000);
    format!("retry: {}\n", least_ms + getrandom::u64().unwrap_or_default() % least_ms)
}
