//! The backend of the routes. It answers `$connect` as the client's query asks.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri};
use serde_json::{Value, json};

use super::{Shared, text};
use crate::swarm::history::{Event, Invocation};

/// The status with which `$connect` rejects an unwelcome client.
pub const UNWELCOME: u16 = 418;

pub(super) async fn answer(
    State(shared): State<Arc<Shared>>,
    uri: Uri,
    headers: HeaderMap,
    body: String,
) -> (StatusCode, HeaderMap, String) {
    let event: Value = serde_json::from_str(&body).expect("an event is JSON");
    let context = &event["requestContext"];
    let query = &event["queryStringParameters"];
    let message: Value = serde_json::from_str(&text(&event["body"])).unwrap_or_default();
    let run = headers.get("posthorn-run").and_then(|run| run.to_str().ok());
    let mut invocation = Invocation {
        id: text(&context["connectionId"]),
        route: text(&context["routeKey"]),
        origin: message["requestId"].as_u64(),
        run: run.unwrap_or_default().to_owned(),
        reason: text(&context["disconnectReason"]),
        status: if shared.backend_fails.load(Ordering::SeqCst) { 500 } else { 200 },
        edition: uri.path().trim_start_matches('/').parse().ok(),
    };
    let body = invocation.origin.map(|call| json!({ "reply": call }).to_string());
    let mut reply = HeaderMap::new();
    if let ("$connect", Ok(connection)) = (&*invocation.route, text(&query["dial"]).parse()) {
        invocation.origin = Some(connection);
        shared.ids.lock().insert(connection, invocation.id.clone());
        if query["unwelcome"].is_string() {
            invocation.status = UNWELCOME;
        }
        for (parameter, header) in [("user", "posthorn-user-id"), ("groups", "posthorn-groups")] {
            if let Some(value) = query[parameter].as_str() {
                reply.insert(header, value.parse().expect("names are plain text"));
            }
        }
    }
    let status = StatusCode::from_u16(invocation.status).expect("the status is valid");
    shared.history.record(Event::Backend(invocation));
    (status, reply, body.unwrap_or_default())
}
