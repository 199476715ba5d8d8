//! A hub's client at backends that speak gRPC, `HTTP_EVENT` and Lambda's events.

use std::sync::Arc;

use axum::Router;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::post;
use parking_lot::Mutex;
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::grpc::{GrpcBackend, message_event};
use posthorn_chaos::hub_client::open;
use posthorn_chaos::lambda::Lambda;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio_util::task::AbortOnDropHandle;

use super::harness::event;

#[tokio::test(flavor = "multi_thread")]
async fn events_carry_the_user_and_tags_and_a_functions_status_decides_a_join() {
    let (grpc, seen) = (GrpcBackend::start().await, Arc::new(Mutex::new(HeaderMap::new())));
    let lambda = Lambda::start(|_, event| match event["body"].as_str() {
        Some(r#"{"group":"open"}"#) => Ok(json!({ "statusCode": 200 })),
        Some(r#"{"group":"closed"}"#) => Ok(json!({ "statusCode": 403 })),
        _ => Ok(json!({})),
    })
    .await;
    let kept = seen.clone();
    let answer = move |headers: HeaderMap| async move {
        let status = if headers.contains_key("posthorn-event") {
            StatusCode::CONFLICT
        } else {
            StatusCode::OK
        };
        *kept.lock() = headers;
        (status, [("posthorn-user-id", "ann b"), ("posthorn-tags", "plan=pro+, lang=de")])
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (url, router) = (listener.local_addr().unwrap(), Router::new().route("/", post(answer)));
    let _serving =
        AbortOnDropHandle::new(tokio::spawn(axum::serve(listener, router).into_future()));
    let apis = format!(
        "apis:\n  dev:\n    route_selection_expression: $request.body.action\n    routes:\n      \
         $connect: {{ target: integrations/http }}\n      web: {{ target: integrations/http }}\n      \
         $default: {{ target: integrations/grpc }}\n      $disconnect: {{ target: integrations/grpc }}\n      \
         $mayJoin: {{ target: integrations/lambda, concurrent: true }}\n    integrations:\n      \
         http: {{ integration_type: HTTP_EVENT, integration_uri: 'http://{url}/' }}\n      \
         grpc: {{ integration_type: GRPC, integration_uri: '{}' }}\n      \
         lambda: {{ integration_type: AWS_PROXY, integration_uri: mayJoin }}\n    \
         stages: {{ dev: {{ hub_authorization: stage }} }}\n",
        grpc.url()
    );
    let settings = format!("aws: {{ lambda_endpoint: '{}' }}\n", lambda.endpoint());
    let cluster = Cluster::of(1).apis(apis).settings(settings).start().await;
    let mut client = open(&cluster, 0, "").await.unwrap();
    let mut ask = async |mut frame: Value, id: u32| {
        frame["ackId"] = id.into();
        client.send(&frame.to_string()).await;
        loop {
            let answer = client.json().await;
            if answer["ackId"] == id {
                return answer["error"]["name"].as_str().unwrap_or("ok").to_owned();
            }
        }
    };
    assert_eq!(ask(event("web", "1"), 1).await, "BadRequest");
    let headers = ["posthorn-user-id", "posthorn-tags", "posthorn-event"]
        .map(|name| seen.lock()[name].clone());
    assert_eq!(headers, ["ann%20b", "lang=de,plan=pro%2B", "web"]);
    for (id, group, outcome) in
        [(2, "open", "ok"), (3, "closed", "Forbidden"), (4, "silent", "InternalServerError")]
    {
        assert_eq!(ask(json!({ "type": "joinGroup", "group": group }), id).await, outcome);
    }
    assert_eq!(ask(event("order", "1"), 5).await, "ok");
    client.send(r#"{"type":"invoke","invocationId":"1","target":"event","event":"web"}"#).await;
    assert!(client.text().await.ends_with(r#""success":true,"status":409}"#));
    client.send("not JSON").await;
    client.closed().await;
    drop(client);
    let (message, disconnect) = (grpc.request().await, grpc.request().await);
    assert_eq!((&*message.route_key, &*message_event(&message).event), ("$default", "order"));
    for context in [message.context.unwrap(), disconnect.context.unwrap()] {
        assert_eq!(
            (&*context.user_id, &*context.tags["plan"], context.tags.len()),
            ("ann b", "pro+", 2)
        );
    }
}
