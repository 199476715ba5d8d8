//! A backend that accepts every client and records each call in the history.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse;
use axum::routing::post;
use parking_lot::Mutex;
use serde_json::Value;

use crate::history::{Context, EVERYONE, Event, History, Kind};
use crate::server::{Serving, serve_router};

pub struct Recorder {
    desk: Arc<Desk>,
    serving: Serving,
}

struct Desk {
    history: Arc<History>,
    /// The response status of `$disconnect` calls.
    disconnect_status: AtomicU16,
    /// The connection IDs of clients, by client number.
    connections: Mutex<HashMap<u64, String>>,
}

impl Recorder {
    pub async fn start(address: SocketAddr, history: Arc<History>) -> Recorder {
        let disconnect_status = AtomicU16::new(200);
        let desk = Arc::new(Desk { history, disconnect_status, connections: Mutex::default() });
        let router = Router::new().route("/events", post(take)).with_state(desk.clone());
        let serving = Serving::start_at(address, |listener| serve_router(listener, router)).await;
        Recorder { desk, serving }
    }

    pub fn url(&self) -> String {
        format!("{}/events", self.serving.url())
    }

    /// The connection of the client with this number, once its `$connect` was called.
    pub fn connection_of(&self, client: u64) -> Option<String> {
        self.desk.connections.lock().get(&client).cloned()
    }

    pub fn answer_disconnects_with(&self, status: u16) {
        self.desk.disconnect_status.store(status, Ordering::SeqCst);
    }
}

/// Adds each client to the group of all clients.
async fn take(
    State(desk): State<Arc<Desk>>,
    headers: HeaderMap,
    body: String,
) -> impl IntoResponse {
    let event: Value = serde_json::from_str(&body).expect("an event is JSON");
    let context = &event["requestContext"];
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let connection = text(&context["connectionId"]);
    let (kind, status) = match context["eventType"].as_str() {
        Some("CONNECT") => {
            if let Some(client) = event["queryStringParameters"]["client"].as_str() {
                let client = client.parse().expect("the client's number is valid");
                desk.connections.lock().insert(client, connection.clone());
            }
            (Kind::Connect, 200)
        }
        Some("MESSAGE") => (Kind::Message, 200),
        Some("DISCONNECT") => (Kind::Disconnect, desk.disconnect_status.load(Ordering::SeqCst)),
        other => panic!("unknown event type: {other:?}"),
    };
    let mut authorizer = context.get("authorizer").cloned();
    if let Some(authorizer) = authorizer.as_mut().and_then(Value::as_object_mut) {
        // Only `$connect` events contain the authorizer's latency.
        authorizer.remove("integrationLatency");
    }
    let said = Context {
        identity: context["identity"].to_string(),
        connected_at: context["connectedAt"].as_u64().unwrap_or_default(),
        api_id: text(&context["apiId"]),
        stage: text(&context["stage"]),
        domain_name: text(&context["domainName"]),
        authorizer: authorizer.map_or(String::new(), |authorizer| authorizer.to_string()),
    };
    let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let run = header("posthorn-run").expect("the event has a run").to_owned();
    let sequence = header("posthorn-sequence").and_then(|number| number.parse().ok());
    let sequence = sequence.expect("the event has a sequence number");
    let message: Value = serde_json::from_str(&text(&event["body"])).unwrap_or_default();
    let in_query = || event["queryStringParameters"]["at"].as_str()?.parse().ok();
    let (context, sent_at) = (said, message["at"].as_u64().or_else(in_query));
    let called = Event::Called { kind, connection, run, sequence, context, status, sent_at };
    desk.history.record(called);
    (StatusCode::from_u16(status).expect("a status"), [("posthorn-groups", EVERYONE)])
}
