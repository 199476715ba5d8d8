//! Each invalid publish is counted and listed once, whichever check has rejected it. So is
//! any other call whose body the node cannot read.

use posthorn_auth::hash::Sha256;
use posthorn_chaos::audiences::group;
use posthorn_chaos::hub_key::hub_token;
use posthorn_chaos::readers;
use posthorn_proto::v1::publish_request::Payload;
use posthorn_proto::v1::{FailureReason, ListFailuresRequest, PublishManyRequest, PublishRequest};
use serde_json::json;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

use crate::stage::{self, Stage};

const PUBLISH: &str = "/posthorn.v1.GroupService/Publish";
const BATCH: &str = "/posthorn.v1.GroupService/PublishBatch";
const ADD: &str = "/posthorn.v1.GroupService/AddToGroups";
const TOKEN: &str = "a-token-that-is-long-enough-for-a-backend";
const PAYLOAD: &str = "private words";

#[tokio::test(flavor = "multi_thread")]
async fn each_invalid_publish_is_counted_and_listed_once() {
    let stage = Stage::start_steady(1).await;
    let to = |group: &str| json!({ "apiId": "dev", "stage": "dev", "group": group });
    let mut filtered = to("chat");
    filtered["filter"] = "userId eq".into();
    let mut count = 0;
    for (path, request) in [
        (PUBLISH, json!({ "text": PAYLOAD })),
        (PUBLISH, json!({ "audience": { "apiId": "dev", "stage": "dev" } })),
        (PUBLISH, json!({ "audience": { "apiId": "dev", "stage": "dev", "userId": null } })),
        (PUBLISH, json!({ "audience": to("") })),
        (PUBLISH, json!({ "audience": filtered })),
        (PUBLISH, json!({ "audience": to("chat"), "ttlS": PAYLOAD })),
        (PUBLISH, json!({ "audience": to("chat"), "ttlS": 301 })),
        (PUBLISH, json!({ "audience": to("chat"), "json": PAYLOAD })),
        (PUBLISH, json!({ "audience": to("chat"), "text": "x".repeat(140_000) })),
        // This group has a history.
        (PUBLISH, json!({ "audience": to("room-1"), "ttlS": 1 })),
        (BATCH, json!({ "publishes": [] })),
        (BATCH, json!({ "publishes": [{ "audience": to("chat") }, { "audience": to("") }] })),
        ("/dev/@groups/chat?ttl_s=301", json!(PAYLOAD)),
        ("/api/hubs/dev/:send?filter=userId", json!(PAYLOAD)),
        ("/dev/@groups/chat", json!("x".repeat(140_000))),
        ("/dev/@users/ada", json!("x".repeat(140_000))),
    ] {
        let api = stage.api(0).with_token(&hub_token(path.split('?').next().unwrap(), &json!({})));
        let headers = [("content-type", "application/json")];
        api.call("POST", path, &headers, request.to_string().as_bytes()).await;
        count += 1;
        assert_recorded(&stage, count).await;
    }

    let mut grpc = stage.grpc(0).await;
    for bytes in [140_000, 1_000_000] {
        let publish = PublishRequest {
            audience: Some(group("chat")),
            payload: Some(Payload::Text("x".repeat(bytes))),
            ..PublishRequest::default()
        };
        grpc.publish(publish.clone()).await.unwrap_err();
        let request = PublishManyRequest { sequence: 1, publish: Some(publish) };
        let responses = grpc.publish_many(futures_util::stream::iter([request])).await;
        assert_ne!(responses.unwrap().into_inner().message().await.unwrap().unwrap().code, 0);
        count += 2;
        assert_recorded(&stage, count).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_call_whose_body_cannot_be_read_is_counted_and_listed_once() {
    let settings = json!({ "app": {
        "permissions": ["dev/dev/*", "*/*/inspect"],
        "hub_keys": [{ "key_env": "HUB_KEY" }],
        "access_keys": [{ "access_key_id": "AKIDAPP", "secret_access_key_file": "app.key" }],
        "token_sha256": [Sha256::digest(TOKEN.as_bytes()).to_string()],
    } });
    let settings =
        format!("api: {{ listen: '{{ip}}:0', payload_bytes_max: 2000 }}\nprincipals: {settings}");
    let secret = "a-secret-that-is-long-enough-for-a-key";
    let builder = stage::builder(1, &settings).file("app.key", secret);
    let stage = Stage::start_as(builder.steady(), |backend| readers::apis(backend, "")).await;

    let large = "x".repeat(100_000);
    let signed = || stage.api(0).with_key("AKIDAPP", secret);
    let backend = || stage.api(0).with_token(TOKEN);
    let hub = |path| stage.api(0).with_token(&hub_token(path, &json!({})));
    let (send, add) = ("/api/hubs/dev/:send", "/api/hubs/dev/:addToGroups");
    let (mut publishes, mut others) = (0, 0);
    for (api, method, path, body, status, is_publish) in [
        (signed(), "POST", "/dev/@groups/chat", &*large, 413, true),
        (backend(), "POST", "/dev/@users/ada", &large, 413, true),
        (backend(), "PUT", "/dev/@groups/chat/users/ada", &large, 413, false),
        (backend(), "DELETE", "/dev/@connections/AAAAAAAAAAAAAAAAAAAAAA", &large, 413, false),
        (hub(send), "POST", send, &large, 400, true),
        (hub(add), "POST", add, &large, 400, false),
        (backend(), "POST", ADD, &json!({ "groups": [large] }).to_string(), 400, false),
        (backend(), "POST", ADD, PAYLOAD, 400, false),
    ] {
        let headers = [("content-type", "application/json")];
        assert_eq!(
            api.call(method, path, &headers, body.as_bytes()).await.status,
            status,
            "{path}"
        );
        *(if is_publish { &mut publishes } else { &mut others }) += 1;
        assert_counts(&stage, publishes, others).await;
    }

    // A body that breaks off.
    let mut socket = TcpStream::connect(stage.cluster.node(0).at("api")).await.unwrap();
    let request = format!(
        "POST /dev/@groups/chat HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {TOKEN}\r\n\
         Transfer-Encoding: chunked\r\n\r\n1\r\nx\r\nno size\r\n"
    );
    socket.write_all(request.as_bytes()).await.unwrap();
    assert_counts(&stage, publishes + 1, others).await;
}

async fn assert_counts(stage: &Stage, publishes: u32, others: u32) {
    let refused = r#"posthorn_publishes_total{outcome="refused"}"#;
    stage.cluster.await_metric(0, refused, publishes.into()).await;
    let rejected = r#"posthorn_api_calls_rejected_total{api="dev",stage="dev",cause="body"}"#;
    assert_eq!(stage.cluster.metric(0, rejected).await.unwrap_or(0.0), f64::from(others));

    // The manual's entry for the alert searches for this word.
    let request = json!({ "apiId": "dev", "text": "caller" }).to_string();
    let api = stage.api(0).with_token(TOKEN);
    let headers = [("content-type", "application/json")];
    let path = "/posthorn.v1.AdminService/ListFailures";
    let listed = api.call("POST", path, &headers, request.as_bytes()).await.body;
    assert!(!listed.contains(PAYLOAD), "{listed}");
    let listed: serde_json::Value = serde_json::from_str(&listed).unwrap();
    assert_eq!(listed["failures"][0]["count"], (publishes + others).to_string(), "{listed}");
}

async fn assert_recorded(stage: &Stage, count: u32) {
    let refused = r#"posthorn_publishes_total{outcome="refused"}"#;
    stage.cluster.await_metric(0, refused, count.into()).await;
    let listed = stage.cluster.admin(0).await.list_failures(ListFailuresRequest::default()).await;
    let failures = listed.unwrap().into_inner().failures;
    let invalid = failures.iter().filter(|failure| failure.reason() == FailureReason::PostFailed);
    assert_eq!(invalid.map(|failure| failure.count).sum::<u64>(), u64::from(count), "{failures:?}");
    assert!(!format!("{failures:?}").contains(PAYLOAD), "{failures:?}");
}
