//! A deployment takes a backend's secret from its folder of secrets, and no copy of it is kept.

use std::fs;
use std::path::Path;

use posthorn_chaos::client::Client;
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::deployments::{Deployer, document, granting, rejected};
use posthorn_chaos::server::{Reply, Request, Server};
use serde_json::{Value, json};

use super::{api, await_answer, await_problems, write};

#[tokio::test(flavor = "multi_thread")]
async fn only_the_backend_gets_the_secret_and_its_file_can_be_replaced() {
    let backend = Server::start(reply_with_keys).await;
    let mut cluster = start(&backend).await;
    let deployer = Deployer::at(&cluster, 0).await;
    let mut api = calling(&backend, "backend.header");
    let deployed = deployer.deploy("chat", &api).await;
    assert!(deployed.warnings.is_empty(), "{deployed:?}");

    // A client cannot replace the header, or add another spelling of it.
    let url = format!("ws://{}/chat/prod", cluster.node(0).at("edge"));
    let headers = [("x-api-key", "forged"), ("x_api_key", "forged")];
    let (mut client, _) = Client::handshake(&url, &headers).await.unwrap();
    assert_eq!(keys_in(&backend.request().await), "sesame-1");
    client.send("?").await;
    assert_eq!(client.text().await, "sesame-1");

    write(&cluster, "secrets/backend.header", "sesame-2\n");
    await_answer(&cluster, 0, "/chat/prod", "sesame-2").await;
    write(&cluster, "secrets/backend.header", "sesame-3\nsesame-4\n");
    await_problems(&cluster, 0, "secret", &["chat"]).await;
    await_answer(&cluster, 0, "/chat/prod", "sesame-2").await;
    write(&cluster, "secrets/backend.header", "sesame-ü");

    // Nor can a template replace it.
    let integration = &mut api["integrations"]["x"];
    integration["integration_type"] = "HTTP".into();
    integration["integration_responses"] = json!({ "$default": {} });
    integration["request_templates"] =
        json!({ "$default": "#set($context.requestOverride.header.X-Api-Key = 'forged')" });
    let changed = deployer.deploy("chat", &api).await;
    await_answer(&cluster, 0, "/chat/prod", "sesame-ü").await;

    let stored = deployer.get("chat", 2).await.unwrap();
    let shown = format!("{changed:?} {stored:?} {}", cluster.node(0).log());
    assert!(shown.contains("backend.header") && !shown.contains("sesame"), "{shown}");
    cluster.stop(0).await;
    assert!(any_file_contains(&cluster.data_dir(0), b"backend.header"));
    assert!(!any_file_contains(&cluster.data_dir(0), b"sesame"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deployment_can_send_only_the_header_files_of_its_folder() {
    let backend = Server::start(reply_with_keys).await;
    let cluster = start(&backend).await;
    write(&cluster, "other.header", "sesame");
    write(&cluster, "secrets/login.key", "sesame");
    write(&cluster, "secrets/lines.header", "sesame\r\nHost: other");
    let absolute = cluster.folder().join("other.header").display().to_string();
    let deployer = Deployer::at(&cluster, 0).await;
    for (id, file, expected) in [
        ("chat", "../other.header", "without a slash"),
        ("chat", &absolute, "without a slash"),
        ("chat", "login.key", "ends in .header"),
        ("chat", "Bearer sesame", "ends in .header"),
        ("chat", "missing.header", "missing.header"),
        ("chat", "lines.header", "one line"),
        ("shop", "backend.header", "has no secrets_folder"),
    ] {
        let result = deployer.send(document(id, &calling(&backend, file))).await;
        let message = rejected(result, "INVALID_DOCUMENT");
        assert!(message.contains(expected) && !message.contains("sesame"), "{file}: {message}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_secret_in_the_document_causes_a_warning() {
    let backend = Server::start(reply_with_keys).await;
    let cluster = start(&backend).await;
    let url = backend.url();
    let more = format!(
        r#"stages: {{ prod: {{ stage_variables: {{ key: sesame }} }} }},
        routes: {{ call: {{ target: integrations/x }} }},
        integrations: {{ x: {{
            integration_type: HTTP_PROXY, integration_uri: '{url}/?code=sesame',
            request_parameters: {{
                integration.request.header.Authorization: "'Bearer sesame'",
                integration.request.header.Content-Type: "'text/plain'",
                integration.request.header.X-Token: context.authorizer.token,
                integration.request.querystring.api_key: stageVariables.key }} }} }}"#
    );
    let deployed = Deployer::at(&cluster, 0).await.deploy("chat", &api("hello", &more)).await;

    let warnings = deployed.warnings.iter().filter(|line| line.contains("secret_header_files"));
    let keys: Vec<_> = warnings.map(|line| line.split_once(": ").unwrap().0).collect();
    let expected = [
        "integration_uri",
        "request_parameters.integration.request.header.Authorization",
        "request_parameters.integration.request.querystring.api_key",
    ];
    assert_eq!(keys, expected.map(|key| format!("apis.chat.integrations.x.{key}")));
    assert!(!format!("{deployed:?}").contains("sesame"), "{deployed:?}");
}

/// Starts a node at which `chat` has a folder of secrets, and `shop` has none.
async fn start(backend: &Server) -> Cluster {
    let backends = format!("backends: ['{}']", backend.url());
    let grants = format!("chat: {{ {backends}, secrets_folder: secrets }}, shop: {{ {backends} }}");
    let mut cluster = granting(1, &grants).prepare();
    write(&cluster, "secrets/backend.header", "sesame-1\n");
    cluster.bring_up([0]).await;
    cluster
}

/// An API that sends the content of `file` to the backend, in the header `X-Api-Key`.
fn calling(backend: &Server, file: &str) -> Value {
    json!({
        "routes": {
            "$connect": { "target": "integrations/x" },
            "$default": {
                "target": "integrations/x",
                "route_response_selection_expression": "$default",
            },
        },
        "integrations": { "x": {
            "integration_type": "HTTP_PROXY",
            "integration_uri": backend.url(),
            "secret_header_files": { "X-Api-Key": file },
        } },
        "stages": { "prod": { "clients": ["plain"] } },
    })
}

fn reply_with_keys(request: &Request) -> Reply {
    Reply::new(200, "", keys_in(request))
}

/// Returns the values of all spellings of `X-Api-Key`.
fn keys_in(request: &Request) -> String {
    let keys = request.headers.iter().filter(|(name, _)| name.replace('_', "-") == "x-api-key");
    keys.map(|(_, value)| value.as_str()).collect::<Vec<_>>().join(",")
}

fn any_file_contains(path: &Path, wanted: &[u8]) -> bool {
    if path.is_dir() {
        let mut entries = fs::read_dir(path).unwrap();
        return entries.any(|entry| any_file_contains(&entry.unwrap().path(), wanted));
    }
    fs::read(path).unwrap().windows(wanted.len()).any(|part| part == wanted)
}
