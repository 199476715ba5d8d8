//! The responses to requests for server-sent events.
//!
//! A browser gives up for good after any status but 200. So a failure that may pass is a stream that ends at once, and says when
//! to return.

use posthorn_core::protocol::envelope::CLOSED_ID;

use crate::edge::Edge;
use crate::edge::reply::Reply;
use crate::edge::request::{Head, Kind};

const STREAM_HEADERS: [(&str, &str); 3] = [
    ("Content-Type", "text/event-stream"),
    ("Cache-Control", "no-cache, no-transform"),
    ("X-Accel-Buffering", "no"),
];

/// A request for events at a stage that allows them.
pub(super) struct EventRequest {
    /// The headers that let the page read the response.
    cors: Vec<(&'static str, String)>,
}

impl EventRequest {
    pub(super) fn of(edge: &Edge, head: &Head) -> Option<EventRequest> {
        let stages = (head.kind != Kind::WebSocket).then(|| edge.gateway.stages())?;
        let rules = &stages.for_plain_client(&head.host, &head.path, true)?.clients.allowed_origins;
        let mut cors = vec![("Vary", "Origin".to_owned())];
        match (rules, head.header("origin")) {
            (None, _) => cors.push(("Access-Control-Allow-Origin", "*".to_owned())),
            // Cookies count only for pages that the stage names.
            (Some(rules), Some(origin)) if rules.check(origin).is_ok() => cors.extend([
                ("Access-Control-Allow-Origin", origin.to_owned()),
                ("Access-Control-Allow-Credentials", "true".to_owned()),
            ]),
            (Some(_), _) => (),
        }
        Some(EventRequest { cors })
    }

    /// The response to a request that opens no connection, and is no failure.
    pub(super) fn short_reply(&self, head: &Head) -> Option<Reply> {
        let reply = match head.kind {
            Kind::Preflight => {
                let asked = head.header("access-control-request-headers").unwrap_or_default();
                Reply::empty(204)
                    .with("Access-Control-Allow-Headers", asked)
                    .with("Access-Control-Max-Age", "600")
            }
            _ if last_event_id(head) == Some(CLOSED_ID) => Reply::empty(204),
            _ => return None,
        };
        Some(self.adapt(reply))
    }

    pub(super) fn adapt(&self, mut reply: Reply) -> Reply {
        if matches!(reply.status, 429 | 500..) {
            let wait_ms = reply.retry_after_s().unwrap_or(1).saturating_mul(1000);
            let text = format!(": status {}\n{}", reply.status, retry(wait_ms));
            let stream = |reply: Reply, (name, value)| reply.with(name, value);
            reply = STREAM_HEADERS.into_iter().fold(Reply::empty(200), stream).with_body(text);
        }
        self.cors.iter().fold(reply, |reply, (name, value)| reply.with(name, value))
    }

    /// The beginning of a stream. It ends with its socket.
    pub(super) fn opening(&self) -> String {
        let cors = self.cors.iter().map(|(name, value)| (*name, value.as_str()));
        let line = |all: String, (name, value): (&str, &str)| format!("{all}{name}: {value}\r\n");
        let headers = STREAM_HEADERS.into_iter().chain(cors).fold(String::new(), line);
        format!("HTTP/1.1 200 OK\r\n{headers}Connection: close\r\n\r\n{}", retry(250))
    }
}

pub(super) fn last_event_id(head: &Head) -> Option<&str> {
    head.header("last-event-id").filter(|_| head.kind == Kind::Events)
}

/// Up to twice as long, so that clients do not return together.
fn retry(least_ms: u64) -> String {
    let least_ms = least_ms.clamp(1, 3_600_000);
    format!("retry: {}\n\n", least_ms + getrandom::u64().unwrap_or_default() % least_ms)
}
