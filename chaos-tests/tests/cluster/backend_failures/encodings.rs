//! A compressed response fails a call only if its body would be used.

use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::server::{Reply, Request, Server};
use serde_json::{Value, json};

const TYPES: [&str; 4] = ["HTTP_EVENT", "HTTP_PROXY", "HTTP", "CLOUD_EVENT"];

#[tokio::test(flavor = "multi_thread")]
async fn an_encoded_body_fails_only_a_two_way_route() {
    let server = Server::start(respond).await;
    let apis = TYPES.map(|kind| (id_of(kind), api_of(kind, &server.url())));
    let apis = Value::Object(apis.into_iter().collect());
    let cluster = Cluster::of(1).apis(format!("apis: {apis}\n")).start().await;
    for kind in TYPES {
        let path = format!("/{}/prod", id_of(kind));
        let (mut client, _) = cluster.handshake(&path, &[]).await.unwrap();
        for encoding in ["compressed-content", "compressed-transfer"] {
            client.send(&json!({ "action": "tell", "case": encoding }).to_string()).await;
            client.send(r#"{"action":"ask"}"#).await;
            assert_eq!(client.text().await, "plain", "{kind}: {encoding}");

            client.send(&json!({ "action": "ask", "case": encoding }).to_string()).await;
            let frame = client.text().await;
            assert!(frame.contains("Internal server error"), "{kind}: {encoding}: {frame}");
        }
    }
}

fn id_of(kind: &str) -> String {
    kind.to_lowercase().replace('_', "-")
}

/// An API with the one-way route `tell` and the two-way route `ask`.
fn api_of(kind: &str, url: &str) -> Value {
    let mut backend = json!({ "integration_type": kind, "integration_uri": url });
    if kind == "HTTP" {
        backend["integration_responses"] = json!({ "$default": {} });
    }
    let target = "integrations/backend";
    json!({
        "routes": {
            "tell": { "target": target },
            "ask": { "target": target, "route_response_selection_expression": "$default" },
        },
        "integrations": { "backend": backend },
        "stages": { "prod": { "clients": ["plain"] } },
    })
}

fn respond(request: &Request) -> Reply {
    if request.text().contains("compressed-content") {
        return Reply::new(200, "Content-Encoding: gzip\r\n", [0x1f, 0x8b, 8, 0]);
    }
    if request.text().contains("compressed-transfer") {
        return Reply::raw(
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip, chunked\r\nConnection: close\r\n\r\n\
             1\r\n\x1f\r\n0\r\n\r\n",
        );
    }
    Reply::new(200, "Content-Type: text/plain\r\nContent-Encoding: Identity\r\n", "plain")
}
