//! Traces of requests, as an application and a collector with OpenTelemetry's own libraries see them.

use std::process::Stdio;

use posthorn_chaos::audiences::{audience, group};
use posthorn_chaos::backend::backend_api;
use posthorn_chaos::certificates::Authority;
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::management::ManagementClient;
use posthorn_chaos::readers::Events;
use posthorn_chaos::server::{Reply, Request, Server};
use posthorn_chaos::{post, tools, within};
use posthorn_proto::v1::publish_request::Payload;
use posthorn_proto::v1::{AddToGroupsRequest, PublishRequest};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader, Lines};
use tokio::net::TcpListener;
use tokio::process::{Child, ChildStdout};

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
const SAMPLED: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
/// No program listens there.
const NOWHERE: &str = "http://127.0.0.1:1";

/// The program that is the application and the collector.
struct Observer {
    _process: Child,
    lines: Lines<BufReader<ChildStdout>>,
    /// Its certificate is that of `localhost`.
    addresses: Value,
    /// Has the collector's authority in `ca.pem`.
    folder: TempDir,
    /// The spans so far.
    spans: Vec<Value>,
}

impl Observer {
    async fn start() -> Observer {
        let mut command = tools::python("opentelemetry").await.command("python");
        command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clients/tracing/observer.py"));
        let (authority, folder) = (Authority::new(), TempDir::new().unwrap());
        authority.issue(&["localhost"]).write(folder.path(), "collector");
        std::fs::write(folder.path().join("ca.pem"), authority.pem()).unwrap();
        command.arg(folder.path());
        let mut process = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let first = within("the addresses", lines.next_line()).await.unwrap().unwrap();
        let addresses = serde_json::from_str(&first).unwrap();
        Observer { _process: process, lines, addresses, folder, spans: Vec::new() }
    }

    fn at(&self, protocol: &str) -> &str {
        self.addresses[protocol].as_str().unwrap()
    }

    /// The first span that fits, once it has arrived.
    async fn span(&mut self, what: &str, fits: impl Fn(&Value) -> bool) -> Value {
        loop {
            if let Some(span) = self.spans.iter().find(|span| fits(span)) {
                return span.clone();
            }
            let line = within(what, self.lines.next_line()).await.unwrap().unwrap();
            self.spans.push(serde_json::from_str(&line).unwrap());
        }
    }

    async fn named(&mut self, name: &str, parent: &Value) -> Value {
        let fits = |span: &Value| span["name"] == name && span["parent"] == parent["span"];
        self.span(name, fits).await
    }
}

fn settings(endpoint: &str, more: &str) -> String {
    format!("tracing: {{ endpoint: '{endpoint}', {more} }}\n")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_and_the_answer_through_another_node_are_one_trace() {
    let mut observer = Observer::start().await;
    let log = r#"access_log_settings: { destination: access.log, format: "$context.requestId $context.traceId" }"#;
    let apis = backend_api(&format!("{}/events", observer.at("http")))
        .replace("dev: {}", &format!("dev: {{ {log} }}"));
    let settings = settings(observer.at("grpc"), "sample_ratio: 1");
    let cluster = Cluster::of(3).apis(apis).settings(settings).steady().start().await;
    let mut client = cluster.client(0).await;
    let connections = format!("http://{}/dev/@connections/", cluster.node(1).at("api"));
    let text = "a secret";
    client
        .send(&json!({ "action": "x", "text": text, "connections": connections }).to_string())
        .await;
    assert_eq!(client.text().await, text);

    let handshake = observer.named("GET /dev", &json!({ "span": "" })).await;
    let connect = observer.named("$connect", &handshake).await;
    let call = observer.named("POST", &connect).await;
    observer.named("work", &call).await;

    let message = observer.named("message $default", &json!({ "span": "" })).await;
    let call = observer.named("POST", &message).await;
    let work = observer.named("work", &call).await;
    let answer = observer.named("post", &work).await;
    let api = observer.named("POST /@connections/{connectionId}", &answer).await;
    let forward = observer.named("forward", &api).await;
    let deliver = observer.named("deliver", &forward).await;
    let nodes =
        [&message, &call, &api, &forward, &deliver].map(|span| span["node"].as_str().unwrap());
    assert_eq!(nodes, ["node-0", "node-0", "node-1", "node-1", "node-0"]);
    let trace = message["trace"].as_str().unwrap();
    for span in [&call, &work, &answer, &api, &forward, &deliver] {
        assert_eq!((span["trace"].as_str(), &span["error"]), (Some(trace), &Value::Null));
    }
    let attributes = &deliver["attributes"];
    assert_eq!(attributes["posthorn.connection_id"], api["attributes"]["posthorn.connection_id"]);
    assert_eq!(
        (&attributes["posthorn.api"], &attributes["posthorn.stage"]),
        (&json!("dev"), &json!("dev"))
    );
    let spans = format!("{:?}", observer.spans);
    assert!(!spans.contains(text), "{spans}");

    let log = std::fs::read_to_string(cluster.folder().join("access.log")).unwrap();
    let request = message["attributes"]["posthorn.request_id"].as_str().unwrap();
    assert!(log.contains(&format!("{request} {trace}")), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_tls_message_to_a_collector_fits_into_one_packet() {
    let collector = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("https://{}", collector.local_addr().unwrap());
    let cluster = Cluster::of(1).settings(settings(&endpoint, "sample_ratio: 1")).start().await;
    let _client = cluster.client(0).await;

    let (mut socket, _) = within("the export", collector.accept()).await.unwrap();
    let mut record_header = [0; 5];
    within("the first message", socket.read_exact(&mut record_header)).await.unwrap();
    let bytes = u16::from_be_bytes([record_header[3], record_header[4]]);
    assert!((1..=536).contains(&bytes), "{bytes} bytes");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_handshake_of_an_event_stream_is_traced_as_a_success() {
    let mut observer = Observer::start().await;
    let apis = backend_api(&format!("{}/events", observer.at("http")))
        .replace("dev: {}", "dev: { clients: [sse] }");
    let settings = settings(observer.at("grpc"), "sample_ratio: 1");
    let cluster = Cluster::of(1).apis(apis).settings(settings).start().await;
    let events = Events::open(cluster.node(0).at("edge"), "", "").await.unwrap();
    assert!(events.head.starts_with("HTTP/1.1 200"), "{}", events.head);

    let handshake = observer.named("GET /dev", &json!({ "span": "" })).await;
    assert_eq!(handshake["error"], Value::Null);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trace_shows_why_a_message_did_not_arrive() {
    let mut observer = Observer::start().await;
    let apis = backend_api(NOWHERE);
    // The collector can also be called by HTTP.
    let folder = tempfile::tempdir().unwrap();
    let secret = folder.path().join("secret");
    std::fs::write(&secret, "Bearer abc\n").unwrap();
    let more = format!(
        "protocol: http, sample_ratio: 0, service_name: 'broker-{{id}}', \
         attributes: {{ deployment.environment.name: test }}, \
         headers: {{ authorization: {{ value_file: '{}' }} }}",
        secret.display()
    );
    let apis = apis.replace("      $connect: { target: integrations/backend }\n", "");
    let settings = settings(observer.at("http"), &more);
    let cluster = Cluster::of(1).apis(apis).settings(settings).start().await;
    let mut grpc = cluster.grpc(0).await;
    let mut request = tonic::Request::new(post("AAAAAAAAAAAAAAAAAAAAAA", "x"));
    request.metadata_mut().insert("traceparent", SAMPLED.parse().unwrap());
    grpc.post_to_connection(request).await.unwrap_err();
    let rpc = "posthorn.v1.ConnectionService/PostToConnection";
    let failed = observer.named(rpc, &json!({ "span": "00f067aa0ba902b7" })).await;
    assert_eq!(
        (&failed["trace"], &failed["error"]),
        (&json!(TRACE), &json!("the connection has ended"))
    );
    assert_eq!(failed["attributes"]["rpc.response.status_code"], "NotFound");
    assert_eq!(
        (&failed["service"], &failed["protocol"]),
        (&json!("broker-0"), &json!("http Bearer abc"))
    );
    assert_eq!(failed["resource"]["deployment.environment.name"], "test");
}

#[tokio::test(flavor = "multi_thread")]
async fn grpc_backends_continue_traces_and_collectors_can_use_tls() {
    let mut observer = Observer::start().await;
    let apis = backend_api(observer.at("grpc")).replace("HTTP_EVENT", "GRPC");
    for protocol in ["grpc", "http"] {
        let authority = observer.folder.path().join("ca.pem");
        let more = format!(
            "sample_ratio: 1, service_name: {protocol}, protocol: {protocol}, ca_file: '{}'",
            authority.display()
        );
        let settings = settings(observer.at(&format!("{protocol}_tls")), &more);
        let cluster = Cluster::of(1).apis(apis.clone()).settings(settings).start().await;
        let mut client = cluster.client(0).await;
        client.send("x").await;
        let is_message =
            |span: &Value| span["name"] == "message $default" && span["service"] == protocol;
        let message = observer.span("the message", is_message).await;
        let method = "posthorn.v1.IntegrationService/HandleEvent";
        let call = observer.named(method, &message).await;
        let work = observer.named("work", &call).await;
        assert_eq!((&work["trace"], &call["error"]), (&message["trace"], &Value::Null));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn published_messages_are_followed_to_each_node() {
    let mut observer = Observer::start().await;
    let settings = settings(observer.at("grpc"), "sample_ratio: 0");
    let cluster = Cluster::of(3).settings(settings).steady().start().await;
    let mut clients = [cluster.client(0).await, cluster.client(2).await];
    let mut groups = cluster.groups(0).await;
    let (audience, news) = (Some(audience(None)), vec!["news".to_owned()]);
    groups
        .add_to_groups(AddToGroupsRequest { audience, groups: news, ..Default::default() })
        .await
        .unwrap();
    let audience = Some(group("news"));
    let payload = Some(Payload::Text("hello".to_owned()));
    let mut request =
        tonic::Request::new(PublishRequest { audience, payload, ..Default::default() });
    request.metadata_mut().insert("traceparent", SAMPLED.parse().unwrap());
    groups.publish(request).await.unwrap();
    for client in &mut clients {
        assert_eq!(client.text().await, "hello");
    }
    let caller = json!({ "span": "00f067aa0ba902b7" });
    let publish = observer.named("posthorn.v1.GroupService/Publish", &caller).await;
    let local = observer.named("deliver to members", &publish).await;
    // A node whose replica is behind also forwards to nodes without members.
    let is_remote = |span: &Value| span["name"] == local["name"] && span["node"] == "node-2";
    let remote = observer.span("the delivery at node 2", is_remote).await;
    let forward = observer.span("its parent", |span| span["span"] == remote["parent"]).await;
    assert_eq!((&forward["name"], &forward["parent"]), (&json!("forward"), &publish["span"]));
    for (delivered, node) in [(local, "node-0"), (remote, "node-2")] {
        assert_eq!((&delivered["node"], &delivered["trace"]), (&json!(node), &json!(TRACE)));
        let attributes = &delivered["attributes"];
        assert_eq!(
            (&attributes["posthorn.accepted"], &attributes["posthorn.rejected"]),
            (&json!(1), &json!(0))
        );
    }
}

/// An API with a route for each type of integration that calls a server.
fn every_integration(server: &Server) -> String {
    let url = server.url();
    let route = |name| {
        format!(
            "      {name}: {{ target: integrations/{name}, route_response_selection_expression: $default }}\n"
        )
    };
    let routes: String = ["event", "proxy", "custom", "cloud", "lambda"].map(route).concat();
    format!(
        "apis:\n  dev:\n    route_selection_expression: $request.body.action\n    routes:\n      \
         $connect: {{ target: integrations/proxy }}\n{routes}    integrations:\n      \
         event: {{ integration_type: HTTP_EVENT, integration_uri: '{url}' }}\n      \
         proxy: {{ integration_type: HTTP_PROXY, integration_method: POST, integration_uri: '{url}' }}\n      \
         custom: {{ integration_type: HTTP, integration_method: POST, integration_uri: '{url}', integration_responses: {{ $default: {{}} }} }}\n      \
         cloud: {{ integration_type: CLOUD_EVENT, integration_uri: '{url}' }}\n      \
         lambda: {{ integration_type: AWS_PROXY, integration_uri: 'arn:aws:lambda:us-east-1:000000000000:function:f' }}\n    \
         stages:\n      dev: {{}}\n"
    )
}

/// The headers with trace context that a backend gets when a client connects and sends a message on each route.
async fn contexts(settings: &str) -> Vec<[Option<String>; 3]> {
    let server = Server::start(|_: &Request| Reply::new(200, "", r#"{"body":"x"}"#)).await;
    let settings = format!("aws: {{ lambda_endpoint: '{}' }}\n{settings}", server.url());
    let apis = every_integration(&server);
    let cluster = Cluster::of(1).apis(apis).settings(settings).start().await;
    let headers = [("traceparent", SAMPLED), ("tracestate", "other=1")];
    let (mut client, _) = cluster.handshake("/dev", &headers).await.unwrap();
    let of = |request: &Request| {
        ["traceparent", "tracestate", "x-amzn-trace-id"]
            .map(|name| request.header(name).map(str::to_owned))
    };
    let mut contexts = vec![of(&server.request().await)];
    for route in ["event", "proxy", "custom", "cloud", "lambda"] {
        client.send(&json!({ "action": route }).to_string()).await;
        client.next().await.unwrap();
        contexts.push(of(&server.request().await));
    }
    contexts
}

#[tokio::test(flavor = "multi_thread")]
async fn backends_get_trace_context_only_if_the_node_records_traces() {
    let silent = contexts("").await;
    // The client's own headers are passed on.
    assert_eq!(silent[0][0].as_deref(), Some(SAMPLED));
    assert!(silent[1..].iter().flatten().all(Option::is_none), "{silent:?}");

    let traced = contexts(&settings(NOWHERE, "sample_ratio: 0")).await;
    for [traceparent, tracestate, _] in &traced[..5] {
        // A client chooses neither the trace nor whether it is recorded.
        let traceparent = traceparent.as_deref().unwrap();
        assert!(traceparent.ends_with("-00") && !traceparent.contains(TRACE), "{traceparent}");
        assert_eq!(*tracestate, None);
    }
    let [traceparent, _, x_ray] = &traced[5];
    assert_eq!(*traceparent, None);
    assert!(x_ray.as_deref().unwrap().ends_with(";Sampled=0"), "{x_ray:?}");
}

/// Nothing else changes if the collector cannot be reached.
#[tokio::test(flavor = "multi_thread")]
async fn traces_of_clients_are_continued_if_they_are_trusted() {
    let traced = contexts(&settings(NOWHERE, "sample_ratio: 1, follow_clients: true")).await;
    let [traceparent, tracestate, _] = &traced[0];
    let traceparent = traceparent.as_deref().unwrap();
    assert!(traceparent.contains(TRACE) && traceparent != SAMPLED, "{traceparent}");
    assert_eq!(tracestate.as_deref(), Some("other=1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn spans_are_dropped_and_counted_if_the_collector_is_away() {
    let settings = settings(NOWHERE, "sample_ratio: 1");
    let cluster = Cluster::of(1).settings(settings).start().await;
    let mut client = cluster.client(0).await;
    let id = client.id().await;
    cluster.post(0, &id, "hello").await.unwrap();
    assert_eq!(client.text().await, "hello");
    // The handshake, a message and its reply, a call, and its delivery.
    let dropped = r#"posthorn_spans_dropped_total{cause="not_exported"}"#;
    cluster.await_metric(0, dropped, 5.0).await;
    let callers = ManagementClient::new(cluster.node(0).at("api"));
    assert_eq!(callers.post(&format!("/dev/@connections/{id}"), b"again").await.status, 200);
    assert_eq!(client.text().await, "again");
    cluster.await_log(0, "cannot send spans to the collector").await;
}

/// The collector rejects each span of the kind `SERVER` that has this service name.
#[tokio::test(flavor = "multi_thread")]
async fn spans_that_the_collector_rejects_in_a_successful_response_count_as_dropped() {
    for protocol in ["grpc", "http"] {
        let mut observer = Observer::start().await;
        let more = format!("protocol: {protocol}, sample_ratio: 1, service_name: over-quota");
        let apis = backend_api(&format!("{}/events", observer.at("http")));
        let settings = settings(observer.at(protocol), &more);
        let cluster = Cluster::of(1).apis(apis).settings(settings).start().await;
        let _client = cluster.client(0).await;

        let handshake = observer.named("GET /dev", &json!({ "span": "" })).await;
        let connect = observer.named("$connect", &handshake).await;
        let call = observer.named("POST", &connect).await;
        let is_rejected = [handshake, connect, call].map(|span| span["kind"] == "SPAN_KIND_SERVER");
        assert_eq!(is_rejected, [true, false, false]);
        let dropped = r#"posthorn_spans_dropped_total{cause="not_exported"}"#;
        cluster.await_metric(0, dropped, 1.0).await;
        cluster.await_metric(0, "posthorn_spans_exported_total", 2.0).await;
        cluster.await_log(0, "quota exceeded").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_collector_gets_headers_that_are_not_ascii_and_a_setting_replaces_a_variable() {
    let collector = Server::start(|_: &Request| Reply::new(200, "", "")).await;
    let more = "protocol: http, sample_ratio: 1, headers: { x-team: { value_env: TEAM } }";
    let cluster = Cluster::of(1)
        .settings(settings(&collector.url(), more))
        .variable("TEAM", "café")
        .variable("OTEL_EXPORTER_OTLP_HEADERS", "x-team=other, x-owner=Zo%C3%AB")
        .start()
        .await;
    let _client = cluster.client(0).await;
    let request = collector.request().await;
    assert_eq!((request.header("x-team"), request.header("x-owner")), (Some("café"), Some("Zoë")));
}

#[tokio::test(flavor = "multi_thread")]
async fn spans_have_no_text_that_is_mapped_into_a_backends_url() {
    let collector = Server::start(|_: &Request| Reply::new(200, "", "")).await;
    let backend = Server::start(|_: &Request| Reply::new(200, "", "")).await;
    let apis = json!({ "dev": {
        "route_selection_expression": "$request.body.action",
        "routes": { "$default": { "target": "integrations/backend" } },
        "integrations": { "backend": {
            "integration_type": "HTTP_PROXY",
            "integration_method": "POST",
            "integration_uri": format!("http://{}/{{word}}", backend.address()),
            "request_parameters": {
                "integration.request.path.word": "route.request.body.word",
                "integration.request.querystring.word": "route.request.body.word",
            },
        } },
        "stages": { "dev": {} },
    } });
    let settings = settings(&collector.url(), "protocol: http, sample_ratio: 1");
    let cluster = Cluster::of(1).apis(format!("apis: {apis}\n")).settings(settings).start().await;
    let mut client = cluster.client(0).await;
    client.send(r#"{"word":"private"}"#).await;
    assert_eq!(backend.request().await.target, "/private?word=private");

    // The span of the message ends last.
    let mut exported = String::new();
    while !exported.contains("message $default") {
        exported += &String::from_utf8_lossy(&collector.request().await.body);
    }
    assert!(exported.contains("server.address") && !exported.contains("private"), "{exported}");
}
