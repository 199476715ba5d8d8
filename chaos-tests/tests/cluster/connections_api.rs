//! The `@connections` API over HTTP, byte for byte, and the authorization of its callers and of gRPC's.

use std::path::Path;

use posthorn_auth::hash::Sha256;
use posthorn_chaos::backend::Backend;
use posthorn_chaos::client::Client;
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::management::{ManagementClient, ManagementResponse, now_ms};
use posthorn_chaos::process::binary;
use posthorn_chaos::{authorized, post, within};
use posthorn_proto::v1::{DeleteConnectionRequest, GetConnectionRequest, PostToConnectionsRequest};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_stream::StreamExt as _;
use tonic::transport::Channel;
use tonic::{Code, Request};
use tonic_types::StatusExt as _;
use tungstenite::Message;

const SECRET: &str = "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY";
const UNKNOWN: &str = "AAAAAAAAAAAAAAAAAAAAAA";

/// Two APIs, the first with two stages.
fn apis(disconnect: &str) -> String {
    let api = |id: &str, stages: &str, more: &str| {
        format!(
            "  {id}:\n    route_selection_expression: $request.body.action\n    routes:\n      \
             whoami: {{ target: integrations/whoami, route_response_selection_expression: $default }}\n\
             {more}    integrations:\n      \
             whoami: {{ integration_type: MOCK, mock_response: {{ body: $context.connectionId }} }}\n      \
             backend: {{ integration_type: HTTP_EVENT, integration_uri: '{disconnect}' }}\n    \
             stages: {stages}\n"
        )
    };
    let chat = api(
        "chat",
        "{ dev: {}, prod: {} }",
        "      $disconnect: { target: integrations/backend }\n",
    );
    format!("apis:\n{chat}{}", api("game", "{ live: {} }", ""))
}

/// Principals, each with its name as the token.
fn principals() -> String {
    let one = |name: &str, permissions: &str, more: &str| {
        let hash = Sha256::digest(name.as_bytes());
        format!("  {name}:\n    permissions: [{permissions}]\n    token_sha256: [{hash}]\n{more}")
    };
    let key = "    access_keys: [{ access_key_id: AKIDALL, secret_access_key_file: secret }]\n";
    let game = "    access_keys: [{ access_key_id: AKIDGAME, secret_access_key_file: secret }]\n";
    let slow = "    throttling_rate_limit: 0.001\n    throttling_burst_limit: 2\n";
    [
        "principals:\n".to_owned(),
        one("all", "'*/*/*'", key),
        one("chat", "chat/dev/post, chat/dev/get", ""),
        one("game", "'game/*/*'", game),
        one("slow", "'*/*/post'", slow),
        one("root", "'*/*/admin'", ""),
    ]
    .concat()
}

async fn start(nodes: usize, disconnect: &str, api: &str, more: &str) -> Cluster {
    let settings = format!("api: {{ listen: \"{{ip}}:0\"{api} }}\n{more}{}", principals());
    let builder = Cluster::of(nodes).steady().apis(apis(disconnect)).settings(settings);
    builder.file("secret", format!("{SECRET}\n")).start().await
}

fn management(cluster: &Cluster, index: usize) -> ManagementClient {
    ManagementClient::new(cluster.node(index).at("api"))
}

async fn connect(cluster: &Cluster, index: usize, path: &str) -> (Client, String) {
    let url = format!("ws://{}{path}", cluster.node(index).at("edge"));
    let mut client = Client::connect(&url).await.unwrap();
    let id = client.id().await;
    (client, id)
}

#[tokio::test(flavor = "multi_thread")]
async fn post_get_and_delete_respond_like_api_gateway() {
    let backend = Backend::start(|_| (200, String::new())).await;
    let cluster = start(3, &backend.url(), "", "").await;
    let (mut client, id) = connect(&cluster, 0, "/dev").await;
    for index in 0..cluster.len() {
        let api = management(&cluster, index).with_key("AKIDALL", SECRET);
        for (prefix, at) in [("/dev", "@"), ("/dev", "%40"), ("/chat/prod", "@")] {
            let path = format!("{prefix}/{at}connections/{id}");
            let posted = api.post(&path, format!("{prefix} {at} {index}").as_bytes()).await;
            assert_eq!(posted.parts(), (200, "", ""));
            assert_named(&posted);
            assert_eq!(posted.header("content-length"), Some("0"));
            assert_eq!(client.text().await, format!("{prefix} {at} {index}"));
        }
        let path = format!("/dev/@connections/{id}");
        assert_eq!(api.post(&path, b"").await.parts(), (200, "", ""));
        assert_eq!(client.next().await.unwrap(), Message::text(""));
        assert_eq!(api.post(&path, &[0, b'a', 0xff, 0xfe, 0x80]).await.status, 200);
        assert_eq!(client.next().await.unwrap(), Message::binary(vec![0, b'a', 0xff, 0xfe, 0x80]));
        let large = vec![b'x'; 128 * 1024];
        assert_eq!(api.post(&path, &large).await.status, 200);
        assert_eq!(client.text().await.len(), large.len());

        let shown = api.get(&path).await;
        assert_eq!(shown.status, 200);
        assert_named(&shown);
        let value: serde_json::Value = serde_json::from_str(&shown.body).unwrap();
        let [connected_at, last_active_at] =
            ["connectedAt", "lastActiveAt"].map(|key| value[key].as_str().unwrap().to_owned());
        let expected = format!(
            "{{\n  \"identity\" : {{\n    \"sourceIp\" : \"127.0.0.1\",\n    \
             \"userAgent\" : \"\"\n  }},\n  \"connectedAt\" : \"{connected_at}\",\n  \
             \"lastActiveAt\" : \"{last_active_at}\"\n}}"
        );
        assert_eq!(shown.body, expected);
        assert!(connected_at.len() == 24 && connected_at.ends_with('Z'), "{connected_at}");
        assert!(last_active_at >= connected_at);
        assert_eq!(api.get(&path).await.body, shown.body, "GET must not change the connection");
    }
    // Delete it through the other stage of the API, over HTTP/2.
    let api = management(&cluster, 2).with_key("AKIDALL", SECRET);
    let path = format!("/prod/@connections/{id}");
    let deleted = api.clone().by_http_2().delete(&path).await;
    assert_eq!(deleted.parts(), (204, "", ""));
    assert_named(&deleted);
    assert_eq!(deleted.header("content-length"), None);
    assert_eq!(client.closed().await, (1000, "Connection Closed Normally".to_owned()));
    let context = backend.event_of("DISCONNECT").await["requestContext"].clone();
    assert_eq!(context["disconnectStatusCode"], 1000);
    assert_eq!(context["disconnectReason"], "Connection Closed Normally");
    for method in ["GET", "POST", "DELETE"] {
        for id in [&id, UNKNOWN] {
            let path = format!("/dev/@connections/{id}");
            let gone = api.call(method, &path, &[], b"").await;
            assert_eq!(gone.parts(), (410, "GoneException", ""), "{method} {id}");
            assert_eq!(gone.header("content-length"), Some("0"));
            assert_named(&gone);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_requests_are_rejected_and_reach_no_client() {
    let cluster = start(1, "http://127.0.0.1:9/", "", "").await;
    let (mut client, id) = connect(&cluster, 0, "/dev").await;
    let api = management(&cluster, 0).with_token("all");
    let good = format!("/dev/@connections/{id}");

    let bad_id = |echo: &str| format!(r#"{{"message":"Invalid connectionId: {echo}"}}"#);
    let long = "x".repeat(10_000);
    for (written, echo) in [
        ("AAAAAAAAAAAAAAAA", "AAAAAAAAAAAAAAAA".to_owned()),
        ("A", "A".to_owned()),
        ("%22%5C%0A%1b", r#"\"\\\n\u001b"#.to_owned()),
        ("a%2Fb", "a/b".to_owned()),
        ("%2541AAAAAAAAAAAAAAAAAAAAA", "%41AAAAAAAAAAAAAAAAAAAAA".to_owned()),
        ("AAAAAAAAAAAAAAAAAAAAAB", "AAAAAAAAAAAAAAAAAAAAAB".to_owned()),
        (&long, "x".repeat(64)),
    ] {
        for method in ["GET", "POST", "DELETE"] {
            let refused = api.call(method, &format!("/dev/@connections/{written}"), &[], b"").await;
            assert_eq!(refused.parts(), (400, "BadRequestException", &*bad_id(&echo)));
        }
    }
    // API Gateway's own IDs: an application that migrates with its table of connections gets `GoneException` for them.
    for id in ["L0SM9cOFvHcCIhw=", "L0SM9cOFvHcCIhw%3D", "gbgHN0-zjQAYKEjhgA%3D%3D"] {
        for method in ["GET", "POST", "DELETE"] {
            let refused = api.call(method, &format!("/dev/@connections/{id}"), &[], b"").await;
            assert_eq!(refused.parts(), (410, "GoneException", ""), "{id}");
        }
    }
    let forbidden = (403, "ForbiddenException", r#"{"message":"Forbidden"}"#);
    for path in [
        "/",
        "/dev",
        "/dev/@connections",
        "/dev/@connections/",
        &format!("///@connections/{id}"),
        &format!("/%64ev%2F/@connections/{id}"),
        &format!("/dev/%2540connections/{id}"),
        &format!("/unknown/@connections/{id}"),
        &format!("/chat/live/@connections/{id}"),
    ] {
        let refused = api.post(path, b"x").await;
        if path.contains('@') {
            assert_eq!((refused.status, refused.parts().1), (forbidden.0, forbidden.1), "{path}");
            assert!(refused.body.contains("/@connections/{connectionId}"), "{refused:?}");
        } else {
            assert_eq!(refused.parts(), forbidden, "{path}");
        }
    }
    for method in ["HEAD", "OPTIONS", "PUT", "PATCH", "TRACE", "FROB"] {
        let refused = api.call(method, &good, &[], b"").await;
        assert_eq!(refused.status, 405, "{method}");
        assert_eq!(refused.header("allow"), Some("DELETE, GET, POST"));
        assert!(refused.header("content-length").is_some(), "{method}");
        assert_eq!(refused.header("access-control-allow-origin"), None);
    }
    // A connection of another API does not exist at this path.
    let (mut other, other_id) = connect(&cluster, 0, "/game/live").await;
    let gone = api.post(&format!("/dev/@connections/{other_id}"), b"x").await;
    assert_eq!(gone.parts(), (410, "GoneException", ""));
    assert_eq!(other.id().await, other_id);

    assert_bodies_and_heads_are_bounded(&cluster, &api, &good).await;
    assert_eq!(api.post(&good, b"after").await.status, 200);
    assert_eq!(client.text().await, "after", "no rejected request reached the client");
}

async fn assert_bodies_and_heads_are_bounded(
    cluster: &Cluster,
    api: &ManagementClient,
    good: &str,
) {
    // Too large by one byte, far too large, and endless.
    let refused = api.post(good, &vec![b'x'; 128 * 1024 + 1]).await;
    assert_eq!(refused.parts(), (413, "PayloadTooLargeException", ""));
    let head = |length: &str| {
        format!("POST {good} HTTP/1.1\r\nHost: h\r\nAuthorization: Bearer all\r\n{length}\r\n\r\n")
    };
    let announced = exchange(cluster, head("Content-Length: 10000000000").as_bytes()).await;
    assert!(announced.starts_with("HTTP/1.1 413 "), "{announced}");
    let mut endless = head("Transfer-Encoding: chunked").into_bytes();
    for _ in 0..40 {
        endless.extend(b"10000\r\n");
        endless.resize(endless.len() + 0x10000, b'x');
        endless.extend(b"\r\n");
    }
    let refused = exchange(cluster, &endless).await;
    assert!(refused.starts_with("HTTP/1.1 413 "), "{refused}");
    for (what, request, status) in [
        ("a header too large", head(&format!("X: {}", "x".repeat(40_000))), "431"),
        ("too many headers", head(&"X: y\r\n".repeat(200)), "431"),
        ("a header with a line break", head("X: a\nb: c\0"), "400"),
        ("two lengths", head("Content-Length: 1\r\nContent-Length: 2"), "400"),
        ("length and chunks", head("Content-Length: 1\r\nTransfer-Encoding: chunked, x"), "400"),
        (
            "a TLS handshake",
            "\x16\x03\x01\x02\0\x01\0\x01\x03\x03 and the rest is missing".into(),
            "400",
        ),
        ("a body that breaks off", format!("{}abc", head("Content-Length: 9")), "400"),
    ] {
        let answer = exchange(cluster, request.as_bytes()).await;
        assert!(answer.starts_with(&format!("HTTP/1.1 {status} ")), "{what}: {answer}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_callers_with_valid_credentials_and_permissions_are_accepted() {
    let cluster = start(1, "http://127.0.0.1:9/", "", "").await;
    let (mut client, id) = connect(&cluster, 0, "/dev").await;
    let (_game, game_id) = connect(&cluster, 0, "/live").await;
    let (mut prod, prod_id) = connect(&cluster, 0, "/prod").await;
    let (path, open) = (format!("/dev/@connections/{id}"), management(&cluster, 0));
    let missing = "MissingAuthenticationTokenException";
    let message = r#"{"message":"Missing Authentication Token"}"#;
    assert_eq!(open.post(&path, b"x").await.parts(), (403, missing, message));
    // Unauthenticated callers cannot find out which stages and connections exist.
    for path in ["/unknown/@connections/A", "/dev/@connections/A", "/game/live/@connections/A"] {
        assert_eq!(open.get(path).await.parts(), (403, missing, message));
    }
    let unknown = "UnrecognizedClientException";
    let token = open.clone().with_token("guess").post(&path, b"x").await;
    assert_eq!(token.parts().1, unknown);
    assert_eq!(
        open.clone().with_key("AKIDNONE", SECRET).post(&path, b"x").await.parts().1,
        unknown
    );
    let invalid = "InvalidSignatureException";
    let wrong = open.clone().with_key("AKIDALL", "wrong").post(&path, b"x").await;
    assert_eq!((wrong.status, wrong.parts().1), (403, invalid));

    assert_bad_signatures_are_refused(&open, &path).await;

    // A valid key for another API, stage or method.
    for (caller, path) in [
        (open.clone().with_key("AKIDGAME", SECRET), &path),
        (open.clone().with_token("chat"), &format!("/prod/@connections/{id}")),
        (open.clone().with_token("root"), &path),
    ] {
        let denied = caller.post(path, b"x").await;
        assert_eq!((denied.status, denied.parts().1), (403, "AccessDeniedException"));
        assert!(denied.body.starts_with(r#"{"Message":"User: "#), "{}", denied.body);
        assert!(
            denied.body.contains("/POST/@connections/{connectionId} because"),
            "{}",
            denied.body
        );
    }
    let chat = open.clone().with_token("chat");
    let denied = chat.delete(&path).await;
    assert_eq!(
        denied.body,
        r#"{"Message":"User: chat is not authorized to perform: execute-api:ManageConnections on resource: arn:aws:execute-api:us-east-1:********0000:chat/dev/DELETE/@connections/{connectionId} because no permission allows the execute-api:ManageConnections action"}"#
    );
    // The caller may use the stage of the path. Connections of other stages and APIs do not exist.
    for id in [&*prod_id, &*game_id, UNKNOWN] {
        for method in ["POST", "GET"] {
            let path = format!("/dev/@connections/{id}");
            let gone = chat.call(method, &path, &[], b"x").await;
            assert_eq!(gone.parts(), (410, "GoneException", ""), "{method} {id}");
        }
    }
    // A caller with permission for both stages reaches both through either path.
    let all = open.clone().with_token("all");
    let posted = all.post(&format!("/dev/@connections/{prod_id}"), b"all").await;
    assert_eq!(posted.status, 200);
    assert_eq!(prod.text().await, "all", "no earlier message arrived");
    let slow = open.clone().with_token("slow");
    assert_eq!(
        [slow.post(&path, b"1").await.status, slow.post(&path, b"2").await.status],
        [200, 200]
    );
    let limited = slow.post(&path, b"3").await;
    let too_many = r#"{"message":"Too Many Requests"}"#;
    assert_eq!(limited.parts(), (429, "LimitExceededException", too_many));
    assert!(limited.header("retry-after").unwrap().parse::<u64>().unwrap() > 1);
    let signer = open.clone().with_key("AKIDALL", SECRET);
    assert_eq!(signer.post(&path, b"signed").await.status, 200);
    assert_eq!(chat.post(&path, b"by token").await.status, 200);
    for expected in ["1", "2", "signed", "by token"] {
        assert_eq!(client.text().await, expected);
    }
    assert!(!cluster.node(0).log().contains(SECRET));
}

async fn assert_bad_signatures_are_refused(open: &ManagementClient, path: &str) {
    let invalid = "InvalidSignatureException";
    let signer = open.clone().with_key("AKIDALL", SECRET);
    let sign = |headers: &[(&str, &str)], body: &[u8], now_ms| {
        signer.signature("POST", path, headers, body, now_ms)
    };
    let hash = Sha256::digest(b"x").to_string();
    let hour = 60 * 60 * 1000;
    let (fresh, unsigned) = (now_ms(), [("x-amz-content-sha256", "UNSIGNED-PAYLOAD")]);
    for (what, headers, mut signature, body) in [
        ("an hour ago", &[][..], sign(&[], b"x", fresh - hour), "x"),
        ("in an hour", &[], sign(&[], b"x", fresh + hour), "x"),
        ("another body", &[], sign(&[], b"x", fresh), "y"),
        (
            "another hash",
            &[("x-amz-content-sha256", &*hash)],
            sign(&[("x-amz-content-sha256", &hash)], b"x", fresh),
            "y",
        ),
        ("no hash", &unsigned, sign(&unsigned, b"x", fresh), "x"),
        ("a signed header that is not sent", &[], sign(&[("x-more", "1")], b"x", fresh), "x"),
        (
            "another value of a signed header",
            &[("x-more", "2")],
            sign(&[("x-more", "1")], b"x", fresh),
            "x",
        ),
    ] {
        let mut all: Vec<_> = headers.to_vec();
        all.extend(signature.iter_mut().map(|(name, value)| (*name, value.as_str())));
        let refused = open.call("POST", path, &all, body.as_bytes()).await;
        assert_eq!((refused.status, refused.parts().1), (403, invalid), "{what}: {}", refused.body);
        assert!(!refused.body.contains(SECRET));
    }
    // A signature for another path or method.
    for (method, other) in [("POST", "/prod/@connections/x"), ("GET", path)] {
        let signature = signer.signature(method, other, &[], b"x", fresh);
        let all: Vec<_> = signature.iter().map(|(name, value)| (*name, value.as_str())).collect();
        assert_eq!(open.call("POST", path, &all, b"x").await.parts().1, invalid);
    }
    let garbled = [("authorization", "AWS4-HMAC-SHA256 Credential=x")];
    let refused = open.call("POST", path, &garbled, b"x").await;
    assert_eq!((refused.status, refused.parts().1), (403, "IncompleteSignatureException"));
}

#[tokio::test(flavor = "multi_thread")]
async fn grpc_callers_cannot_see_connections_outside_their_permissions() {
    let cluster = start(3, "http://127.0.0.1:9/", "", "").await;
    let (mut chat_client, chat) = connect(&cluster, 0, "/dev").await;
    let (mut prod_client, prod) = connect(&cluster, 1, "/prod").await;
    for index in 0..cluster.len() {
        let mut grpc = cluster.grpc(index).await;
        for token in [None, Some("guess"), Some("")] {
            let status = grpc.post_to_connection(by(token, post(&chat, "x"))).await.unwrap_err();
            assert_eq!(reason(&status), (Code::Unauthenticated, "UNAUTHENTICATED".to_owned()));
            let stream = by(token, tokio_stream::iter([streamed(1, &chat, "x")]));
            let status = grpc.post_to_connections(stream).await.unwrap_err();
            assert_eq!(status.code(), Code::Unauthenticated);
        }
        for status in [
            grpc.post_to_connection(by(Some("root"), post(&chat, "x"))).await.unwrap_err(),
            grpc.delete_connection(by(Some("chat"), delete(&chat))).await.unwrap_err(),
            grpc.get_connection(by(Some("slow"), get("no ID"))).await.unwrap_err(),
        ] {
            assert_eq!(reason(&status), (Code::PermissionDenied, "PERMISSION_DENIED".to_owned()));
        }
        // A connection outside the caller's permissions looks like one that does not exist.
        let mut reported = Vec::new();
        for id in [&*prod, UNKNOWN] {
            let posted = grpc.post_to_connection(by(Some("chat"), post(id, "x"))).await;
            let got = grpc.get_connection(by(Some("chat"), get(id))).await;
            reported.push([posted.unwrap_err(), got.unwrap_err()].map(|status| {
                (status.code(), status.message().to_owned(), status.details().to_vec())
            }));
        }
        assert_eq!(reported[0], reported[1]);
        assert_eq!(reported[0][0].0, Code::NotFound);
        let posts =
            [streamed(1, &prod, "x"), streamed(2, UNKNOWN, "x"), streamed(3, &chat, "stream")];
        let stream = by(Some("chat"), tokio_stream::iter(posts));
        let answers = grpc.post_to_connections(stream).await.unwrap().into_inner();
        let mut answers: Vec<_> = answers.map(Result::unwrap).collect().await;
        answers.sort_by_key(|answer| answer.sequence);
        let reasons: Vec<_> = answers.iter().map(|answer| &*answer.reason).collect();
        assert_eq!(reasons, ["CONNECTION_GONE", "CONNECTION_GONE", ""]);
        assert_eq!(chat_client.text().await, "stream");
        grpc.post_to_connection(by(Some("all"), post(&prod, "all"))).await.unwrap();
        assert_eq!(prod_client.text().await, "all", "no earlier message arrived");
    }
    // Each post of a stream counts as a call.
    let posts: Vec<_> = (0..5).map(|number| streamed(number, &chat, "slow")).collect();
    let stream = by(Some("slow"), tokio_stream::iter(posts));
    let answers = cluster.grpc(0).await.post_to_connections(stream).await.unwrap().into_inner();
    let answers: Vec<_> = answers.map(Result::unwrap).collect().await;
    let throttled = answers.iter().filter(|answer| answer.reason == "THROTTLED").count();
    assert_eq!((answers.len(), throttled), (5, 3));
    // The health service needs no credentials.
    let channel = format!("http://{}", cluster.node(0).at("api"));
    let channel = Channel::from_shared(channel).unwrap().connect().await.unwrap();
    let mut health = tonic_health::pb::health_client::HealthClient::new(channel);
    health.check(tonic_health::pb::HealthCheckRequest::default()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_at_a_public_address_require_the_admin_permission() {
    let settings = format!("admin: {{ listen: \"0.0.0.0:0\" }}\n{}", principals());
    let settings = settings.replace("file: secret", "env: PATH");
    let apis = apis("http://127.0.0.1:9/");
    let cluster = Cluster::of(1).apis(apis).settings(settings).start().await;
    let admin = ManagementClient::new(cluster.node(0).at("admin"));
    for path in ["/livez", "/readyz"] {
        assert_eq!(admin.get(path).await.status, 200, "{path}");
    }
    for (token, status) in
        [(None, 401), (Some("guess"), 401), (Some("all"), 403), (Some("root"), 200)]
    {
        let admin = token.map_or(admin.clone(), |token| admin.clone().with_token(token));
        assert_eq!(admin.get("/metrics").await.status, status, "{token:?}");
    }
}

#[test]
fn insecure_public_listeners_and_invalid_principals_are_rejected() {
    let builder = Cluster::of(1).apis(apis("http://127.0.0.1:9/"));
    let cluster =
        builder.settings(format!("api: {{ listen: \"{{ip}}:0\" }}\n{}", principals())).prepare();
    std::fs::write(cluster.folder().join("secret"), SECRET).unwrap();
    let (good, path) = (cluster.config(0), cluster.config_path(0));
    let ip = good.split("admin: { listen: \"").nth(1).unwrap().split(':').next().unwrap();
    let listen = |listener: &str| format!("{listener}: {{ listen: \"{ip}:0\"");
    let exposed = |listener: &str| format!("{listener}: {{ listen: \"0.0.0.0:0\"");
    let insecure = |listener: &str| format!("{}, insecure: true", exposed(listener));
    let check = |from: &str, to: &str| {
        assert!(good.contains(from), "{from}");
        std::fs::write(&path, good.replacen(from, to, 1)).unwrap();
        outcome(&path)
    };
    assert_eq!(check("", ""), (Some(0), String::new()));
    for listener in ["edge", "api"] {
        let (status, error) = check(&listen(listener), &exposed(listener));
        let expected = format!(
            ": {listener}.listen: `0.0.0.0:0` can be reached from other machines and has no TLS: configure \
             {listener}.tls, or set {listener}.insecure: true\n"
        );
        assert_eq!(status, Some(2));
        assert!(error.ends_with(&expected) && error.lines().count() == 1, "{error}");
        assert_eq!(check(&listen(listener), &insecure(listener)), (Some(0), String::new()));
    }
    let tls = format!("{}, tls: {{ cert_file: node-0.pem, key_file: node-0.key }}", exposed("api"));
    assert_eq!(check(&listen("api"), &tls), (Some(0), String::new()));
    let anonymous = format!("{}, allow_anonymous: true", listen("api"));
    let (status, error) = check(&listen("api"), &anonymous);
    let expected = ": api.allow_anonymous: cannot be combined with principals: ";
    assert!(status == Some(2) && error.contains(expected), "{error}");
    // The configuration is valid, because a principal may administer.
    assert_eq!(check(&listen("admin"), &exposed("admin")), (Some(0), String::new()));
    for (from, to, expected) in [
        ("*/*/admin", "*/*/post", ""),
        ("chat/dev/post", "chat/dev/pots", "principals.chat.permissions[0]: `chat/dev/pots` is"),
        (
            "token_sha256: [",
            "token_sha256: [7, ",
            "principals.all.token_sha256[0]: a SHA-256 hash has",
        ),
        ("token_sha256", "tokens", "unknown field `tokens`"),
        ("file: secret", "file: none", "principals.all.access_keys[0].secret_access_key_file: "),
        ("file: secret", "env: NOWHERE_1", "the environment variable `NOWHERE_1` is missing"),
        (", secret_access_key_file: secret", "", "needs either a secret_access_key_file or a"),
        ("AKIDGAME", "AKIDALL", "principals: the access key ID `AKIDALL` is used twice"),
        (
            "_rate_limit: 0.001",
            "_rate_limit: -1",
            "principals.slow.throttling_rate_limit: must be 0, or",
        ),
        ("    throttling_burst_limit: 2\n", "", "requires throttling_burst_limit"),
    ] {
        let (status, error) = check(from, to);
        if expected.is_empty() {
            assert_eq!(status, Some(0), "{error}");
            continue;
        }
        assert_eq!((status, error.lines().count()), (Some(2), 1), "{from} -> {to}: {error}");
        assert!(error.contains(expected), "{from} -> {to}: {error}");
        assert!(!error.contains(SECRET));
    }
    let (from, to) = (listen("admin"), exposed("admin"));
    let nobody = good.replace("*/*/admin", "*/*/post").replace(&from, &to);
    std::fs::write(&path, nobody).unwrap();
    let (_, error) = outcome(&path);
    assert!(error.contains("no principal has the permission */*/admin"), "{error}");
}

/// The exit code and output of `posthorn check`.
fn outcome(config: &Path) -> (Option<i32>, String) {
    let output = std::process::Command::new(binary()).arg("check").arg(config).output().unwrap();
    (output.status.code(), String::from_utf8(output.stderr).unwrap())
}

fn by<T>(token: Option<&str>, message: T) -> Request<T> {
    match token {
        Some(token) => authorized(token, message),
        None => Request::new(message),
    }
}

fn streamed(sequence: u64, id: &str, text: &str) -> PostToConnectionsRequest {
    PostToConnectionsRequest { sequence, post: Some(post(id, text)) }
}

fn get(id: &str) -> GetConnectionRequest {
    GetConnectionRequest { connection_id: id.to_owned() }
}

fn delete(id: &str) -> DeleteConnectionRequest {
    DeleteConnectionRequest { connection_id: id.to_owned(), ..Default::default() }
}

fn reason(status: &tonic::Status) -> (Code, String) {
    let info = status.get_details_error_info();
    (status.code(), info.map(|info| info.reason).unwrap_or_default())
}

fn assert_named(reply: &ManagementResponse) {
    assert_eq!(reply.header("content-type"), Some("application/json"));
    let request_id = reply.header("x-amzn-requestid").unwrap();
    assert_eq!(request_id.split('-').map(str::len).collect::<Vec<_>>(), [8, 4, 4, 4, 12]);
    assert_eq!(reply.header("x-amz-apigw-id").unwrap().len(), 16);
    assert!(reply.header("x-amzn-trace-id").unwrap().starts_with("Root=1-"));
    assert!(reply.header("date").is_some());
}

/// Sends bytes, and returns the response.
async fn exchange(cluster: &Cluster, bytes: &[u8]) -> String {
    let mut stream = TcpStream::connect(cluster.node(0).at("api")).await.unwrap();
    // The node may respond and close before it has read everything.
    let _ = stream.write_all(bytes).await;
    let _ = stream.shutdown().await;
    let mut answer = Vec::new();
    let _ = within("an answer", stream.read_to_end(&mut answer)).await;
    String::from_utf8_lossy(&answer).into_owned()
}
