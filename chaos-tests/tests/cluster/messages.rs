//! Messages of one client: their order at the backend, the errors that the client gets, and that it
//! stays connected meanwhile.

mod endings;
mod slow_readers;

use axum::Router;
use axum::extract::State;
use axum::routing::post;
use futures_util::StreamExt as _;
use posthorn_chaos::client::Client;
use posthorn_chaos::cluster::{Cluster, ClusterBuilder};
use posthorn_chaos::commands::{failure_rows, output_of};
use posthorn_chaos::raw::{self, next_frame};
use posthorn_chaos::server::ServerTask;
use posthorn_chaos::within;
use serde_json::Value;
use tokio::sync::{mpsc, oneshot};
use tungstenite::Message;

const PING: u8 = 0x89;

/// A backend whose replies are controlled by the test.
struct Backend {
    serving: ServerTask,
    calls: mpsc::UnboundedReceiver<Call>,
}

struct Call {
    event: Value,
    answer: oneshot::Sender<String>,
}

impl Backend {
    async fn start() -> Backend {
        async fn take(State(calls): State<mpsc::UnboundedSender<Call>>, body: String) -> String {
            let (answer, answered) = oneshot::channel();
            let event = serde_json::from_str(&body).unwrap();
            // The test may have ended.
            let _ = calls.send(Call { event, answer });
            answered.await.unwrap_or_default()
        }
        let (sender, calls) = mpsc::unbounded_channel();
        let router = Router::new().route("/", post(take)).with_state(sender);
        Backend { serving: ServerTask::router(router).await, calls }
    }

    async fn call(&mut self) -> Call {
        within("a call", self.calls.recv()).await.unwrap()
    }

    /// One node that calls this backend, with additional routes and settings of the edge.
    async fn cluster(&self, routes: &str, edge: &str) -> Cluster {
        self.builder(routes, edge).start().await
    }

    fn builder(&self, routes: &str, edge: &str) -> ClusterBuilder {
        let apis = format!(
            "apis:\n  dev:\n    route_selection_expression: $request.body.action\n    routes:\n      \
             say: {{ target: integrations/backend, route_response_selection_expression: $default }}\n\
             {routes}    \
             integrations:\n      \
             backend: {{ integration_type: HTTP_EVENT, integration_uri: \"{}\" }}\n      \
             pong: {{ integration_type: MOCK, mock_response: {{ body: pong }} }}\n    \
             stages: {{ dev: {{}} }}\n",
            self.serving.url()
        );
        let drain = "drain: { grace_s: 0, window_s: 0, disconnect_timeout_s: 1 }";
        let settings = format!("edge: {{ listen: \"{{ip}}:0\"{edge} }}\n{drain}");
        Cluster::of(1).apis(apis).settings(settings)
    }
}

impl Call {
    /// The message of the client.
    fn text(&self) -> &str {
        self.event["body"].as_str().unwrap()
    }

    fn answer(self, text: &str) {
        self.answer.send(text.to_owned()).unwrap();
    }
}

fn say(text: &str) -> String {
    format!(r#"{{"action":"say","text":"{text}"}}"#)
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_are_handled_in_order_except_on_concurrent_routes() {
    const SEARCH: &str = r#"{"action":"search"}"#;
    let mut backend = Backend::start().await;
    let routes = "      $disconnect: { target: integrations/backend }\n      \
        ping: { target: integrations/pong, route_response_selection_expression: $default }\n      \
        search: { target: integrations/backend, concurrent: true, route_response_selection_expression: \
        $default }\n";
    let cluster = backend.cluster(routes, "").await;
    let mut client = cluster.client(0).await;
    for text in [&*say("one"), &say("two"), &say("three"), SEARCH, r#"{"action":"ping"}"#] {
        client.send(text).await;
    }
    assert_eq!(client.text().await, "pong", "mock integrations do not wait");
    let mut calls = [backend.call().await, backend.call().await];
    calls.sort_by_key(|call| call.text() == SEARCH);
    let [one, search] = calls;
    assert_eq!([one.text(), search.text()], [&say("one"), SEARCH]);
    search.answer("found");
    assert_eq!(client.text().await, "found");
    assert!(backend.calls.try_recv().is_err(), "the second message waits for the first");

    one.answer("1");
    assert_eq!(client.text().await, "1");
    let two = backend.call().await;
    assert_eq!(two.text(), say("two"));
    // The remaining messages are handled although the client has gone. `$disconnect` follows them.
    client.close().await;
    two.answer("");
    let three = backend.call().await;
    assert_eq!(three.text(), say("three"));
    three.answer("");
    let disconnect = backend.call().await;
    assert_eq!(disconnect.event["requestContext"]["eventType"], "DISCONNECT");
    disconnect.answer("");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_with_a_slow_backend_is_not_closed_as_unresponsive() {
    let mut backend = Backend::start().await;
    // With one message in flight, the node does not read the client's socket, so it does not see Pongs.
    let edge = ", messages_in_flight_bytes_max: 1, ping_interval_s: 1, pong_timeout_s: 1";
    let cluster = backend.cluster("", edge).await;
    let mut client = cluster.client(0).await;
    client.send(&say("one")).await;
    let one = backend.call().await;
    let mut socket = client.into_frames();
    for number in 1..=4 {
        let ping = within("a Ping", socket.next()).await;
        assert!(matches!(ping, Some(Ok(Message::Ping(_)))), "{number}: {ping:?}");
    }
    one.answer("1");
    let answer = loop {
        match within("a reply", socket.next()).await.unwrap().unwrap() {
            Message::Ping(_) => (),
            other => break other,
        }
    };
    assert_eq!(answer, Message::text("1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_sends_no_pong_is_closed_although_pings_continue() {
    let settings = "edge: { listen: \"{ip}:0\", ping_interval_s: 1, pong_timeout_s: 3 }";
    let cluster = Cluster::of(1).settings(settings).start().await;
    let mut silent = raw::open(cluster.node(0).at("edge")).await;
    let mut pings = 0;
    while let Some((first, _)) = next_frame(&mut silent).await {
        assert_eq!(first, PING);
        pings += 1;
        assert!(pings <= 4, "the connection is still open 4 s after the first Ping");
    }
    assert!(pings > 1, "{pings}");
    let series = "posthorn_connections_closed_total{cause=\"unresponsive\"}";
    cluster.await_metric(0, series, 1.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_error_frame_says_which_message_failed() {
    let backend = Backend::start().await;
    let cluster = backend.cluster("", "").await;
    let mut client = cluster.client(0).await;
    for (request_id, repeated) in [("\"a1\"", Value::from("a1")), ("7", Value::from(7))] {
        let frame = error_frame(&mut client, &format!(r#","requestId":{request_id}"#)).await;
        assert_eq!(frame["clientRequestId"], repeated);
    }
    let frame = error_frame(&mut client, "").await;
    assert_eq!(frame.as_object().unwrap().len(), 3, "{frame}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_failure_of_a_message_with_too_many_levels_names_the_limit() {
    let backend = Backend::start().await;
    let cluster = backend.cluster("", "").await;
    let mut client = cluster.client(0).await;
    error_frame(&mut client, &format!(r#","deep":{}{}"#, "[".repeat(64), "]".repeat(64))).await;
    cluster.await_failures(0, 1).await;
    let failures = output_of(&cluster.node(0).at("api").to_string(), "failures").await;
    assert!(failure_rows(&failures).contains("more than 64 levels"), "{failures}");
}

/// The error frame for a message without a matching route.
async fn error_frame(client: &mut Client, more: &str) -> Value {
    client.send(&format!(r#"{{"action":"nothing"{more}}}"#)).await;
    let frame = client.json().await;
    assert_eq!(frame["message"], "Forbidden");
    frame
}
