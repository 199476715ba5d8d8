//! The setting `accept_without_status_code`, which `posthorn import` writes.

use posthorn_chaos::client::Client;
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::lambda::Lambda;
use serde_json::{Value, json};

use super::{posthorn, text};

#[tokio::test(flavor = "multi_thread")]
async fn a_response_without_a_status_accepts_a_client_only_with_the_setting() {
    let harmless =
        [json!({}), json!({ "headers": { "a": "b" }, "body": "", "isBase64Encoded": false })];
    let doubtful = [
        Value::Null,
        json!({ "status": 403 }),
        json!({ "allow": false }),
        json!({ "statusCode": null }),
        json!({ "body": "", "error": "no" }),
    ];
    let responses = [&harmless[..], &doubtful].concat();
    let count = responses.len();
    let lambda = Lambda::start(move |_, event| {
        let index = event["queryStringParameters"]["response"].as_str().unwrap();
        Ok(responses[index.parse::<usize>().unwrap()].clone())
    })
    .await;
    let api = |setting: &str| {
        format!(
            "{{ routes: {{ $connect: {{ target: integrations/door }} }}, stages: {{ dev: {{ clients: [plain] }} }}, \
             integrations: {{ door: {{ integration_type: AWS_PROXY, integration_uri: door, {setting} }} }} }}"
        )
    };
    let lenient = api("accept_without_status_code: true");
    let apis = format!("apis: {{ strict: {}, lenient: {lenient} }}\n", api(""));
    let settings = format!("aws: {{ lambda_endpoint: \"{}\" }}", lambda.endpoint());
    let cluster = Cluster::of(1).apis(apis).settings(settings).start().await;
    let status = async |api: &str, index: usize| {
        let url = format!("ws://{}/{api}/dev?response={index}", cluster.node(0).at("edge"));
        Client::handshake(&url, &[]).await.map_or_else(|refused| refused.status, |_| 101)
    };

    assert_eq!(status("strict", 0).await, 500);
    cluster.await_log(0, "accept_without_status_code").await;
    let listed = posthorn(&["failures", "--json", "--api", &cluster.node(0).at("api").to_string()]);
    assert!(text(&listed.stdout).contains("accept_without_status_code"), "{listed:?}");
    for index in 0..count {
        let expected = if index < harmless.len() { 101 } else { 500 };
        assert_eq!(status("lenient", index).await, expected, "response {index}");
        assert_eq!(status("strict", index).await, 500, "response {index}");
    }
}
