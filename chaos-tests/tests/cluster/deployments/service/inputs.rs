//! Invalid requests get a short error that names the mistake, and change nothing.

use posthorn_chaos::deployments::{
    DEPLOYER, Deployer, ask, call_within, document, granting, rejected, saying, stored, with_routes,
};
use posthorn_chaos::management::ManagementClient;
use posthorn_proto::v1::DeployRequest;
use posthorn_proto::v1::deploy_request::Source;
use serde_json::{Value, json};
use tonic::Code;

use super::api;

#[tokio::test]
async fn an_invalid_request_names_its_mistake_and_changes_nothing() {
    let cluster = granting(1, "'*': { functions: [login] }").start().await;
    let deployer = Deployer::at(&cluster, 0).await;
    let largest = file(&with_routes("good", 300));
    let body = json!({ "apiId": "chat", "document": largest, "stages": ["prod"] });
    let accepted = call_within(&cluster, 0, "Deploy", &body, 60_000).await;
    assert_eq!(accepted.status, 200, "{}", accepted.body);
    let before = deployer.list("").await.unwrap();

    let good = document("chat", &saying("new"));
    let documents = invalid_documents().into_iter().map(|(text, part)| {
        (DeployRequest { source: Some(Source::Document(text)), ..good.clone() }, part)
    });
    let others = [
        (DeployRequest { source: None, ..good.clone() }, "document"),
        (DeployRequest { api_id: String::new(), ..good.clone() }, "api_id"),
        (DeployRequest { stages: Vec::new(), ..good.clone() }, "stages"),
        (DeployRequest { stages: vec!["prod".into(), "beta".into()], ..good.clone() }, "beta"),
        (DeployRequest { note: "ü".repeat(129), ..good.clone() }, "note"),
        (DeployRequest { expected_revision: "newest".into(), ..good.clone() }, "expected_revision"),
        (stored("chat", 1, "beta"), "beta"),
        (stored("chat", 1, &"x".repeat(100_000)), "stage"),
        (document("a/b", &saying("new")), "api"),
        (document("api", &saying("new")), "reserved"),
        (document("client", &saying("new")), "reserved"),
    ];
    let mut wrong = Vec::new();
    for (row, (request, part)) in documents.chain(others).enumerate() {
        let result = deployer.send(request).await;
        let is_right = result.as_ref().is_err_and(|status| {
            let text = status.message();
            status.code() == Code::InvalidArgument && text.contains(part) && text.len() < 4096
        });
        if !is_right {
            wrong.push(format!("row {row} lacks `{part}`: {:.400}", format!("{result:?}")));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    for api_id in ["chat", "other"] {
        rejected(deployer.send(stored(api_id, u64::MAX, "prod")).await, "UNKNOWN_DEPLOYMENT");
        rejected(deployer.get(api_id, 2).await, "UNKNOWN_DEPLOYMENT");
        rejected(deployer.remove(api_id, "beta").await, "UNKNOWN_STAGE");
    }
    for (method, body, part) in [
        ("Deploy", json!({ "apiId": "chat", "document": "x".repeat(5_000_000) }), "bytes"),
        ("Deploy", json!({ "apiId": "chat", "deployment": 1, "dryRnu": true }), "dryRnu"),
        ("RemoveStage", json!({ "apiId": "chat", "stage": "x".repeat(20_000) }), "16384"),
        ("RemoveStage", json!({ "apiId": "chat", "stage": null }), "stage"),
    ] {
        let reply = call_within(&cluster, 0, method, &body, 60_000).await;
        assert!(reply.status == 400 && reply.body.contains(part), "{part}: {reply:?}");
    }
    assert_eq!(deployer.list("").await.unwrap(), before);
    assert_eq!(ask(&cluster, 0, "/chat/prod").await, "good");
}

#[tokio::test]
async fn a_call_of_api_gateways_own_service_names_the_commands_to_use() {
    let cluster = granting(1, "chat: {}").start().await;
    let nobody = ManagementClient::new(cluster.node(0).at("api"));
    for caller in [nobody.clone().with_token(DEPLOYER), nobody.with_key("AKIDUNKNOWN", "secret")] {
        for (method, path) in [("POST", "/v2/apis"), ("GET", "/v2/apis/chat/routes")] {
            let reply = caller.call(method, path, &[], b"").await;
            assert!((400..500).contains(&reply.status), "{reply:?}");
            for command in ["posthorn import", "posthorn deploy"] {
                assert!(reply.body.contains(command), "{reply:?}");
            }
        }
    }
}

/// Each with a part of its error.
fn invalid_documents() -> Vec<(String, &'static str)> {
    let changed = |more: &str| file(&api("new", more));
    let yaml = |more: &str| format!("apis:\n  chat:\n    stages: {{ prod: {{}} }}\n{more}\n");
    let repeated =
        |count: usize, entry: fn(usize) -> String| Vec::from_iter((0..count).map(entry)).join(", ");
    let login = "authorizers: { login: { authorizer_uri: login } }";
    let aliases = repeated(40, |at| format!("t{at}: *long"));
    let nested = repeated(40, |at| format!("&a{} [*a{at}, *a{at}]", at + 1));
    let dangling = repeated(200, |at| format!("r{at}: {{ target: integrations/none }}"));
    let lists = repeated(150, |at| format!("n{at}: [{at}]"));
    let rules = repeated(101, |at| format!("{{ groups: g{at} }}"));
    let responses = repeated(101, |at| format!("/{at}/: {{}}"));
    vec![
        (changed("stages: { prod: { clients: [hub, { anonymous: null }] } }"), "prod.clients[1]"),
        (changed(&format!("tags: {{ {lists} }}")), "expected a string"),
        (changed(&format!("stages: {{ prod: {{ history: [{rules}] }} }}")), "prod.history"),
        (
            changed(&format!(
                "integrations: {{ say: {{ integration_responses: {{ {responses} }} }} }}"
            )),
            "at most 100",
        ),
        (String::new(), "apis"),
        ("null".into(), "apis"),
        ("apis: { chat: null }".into(), "apis.chat"),
        ("apis: {\n chat: [".into(), "line 2"),
        ("[".repeat(100_000), ""),
        (yaml("").replace("chat", "shop"), "chat"),
        (yaml("  shop: { stages: { prod: {} } }"), "apis"),
        (yaml("    stages: { prod: {} }"), "stages"),
        (yaml("domain_names: { a.localhost: { api_mappings: [] } }"), "domain_names"),
        (yaml("principals: { me: { permissions: ['*/*/admin'] } }"), "principals"),
        (yaml("api_keys: { mine: { value_file: hub.key } }"), "api_keys"),
        (yaml("usage_plans: { mine: {} }"), "usage_plans"),
        (yaml("deployed_apis: { chat: { functions: ['*'] } }"), "deployed_apis"),
        (
            yaml(&format!("    {login}\n    routes:\n      $connect:\n        authorizer_id:")),
            "$connect.authorizer_id",
        ),
        (
            changed(&format!("{login}, routes: {{ $connect: {{ authorizer_id: null }} }}")),
            "$connect.authorizer_id",
        ),
        (changed("stages: { prod: { allowed_origins: null } }"), "prod.allowed_origins"),
        (changed("routes: { a: { targte: integrations/say } }"), "apis.chat.routes.a"),
        (changed("stages: { prod: { connection_copies: many } }"), "prod.connection_copies"),
        (changed("route_selection_expression: '${request'"), "chat.route_selection_expression"),
        (changed(&format!("routes: {{ {dangling} }}")), "apis.chat.routes.r0.target"),
        (file(&json!({ "ü".repeat(20_000): 1 })), "apis.chat"),
        (changed("models: { A: { schema: { pattern: '((a{999}){999}){999}' } } }"), "models.A"),
        (file(&with_routes("new", 301)), "300"),
        (yaml(&format!("    description: {}", "x".repeat(263_000))), "262144"),
        (yaml(&format!("    tags: {{ a: &long {}, {aliases} }}", "x".repeat(8000))), "262144"),
        (yaml(&format!("    ip_address_type: [&a0 x, {nested}]")), ""),
    ]
}

fn file(api: &Value) -> String {
    json!({ "apis": { "chat": api } }).to_string()
}
