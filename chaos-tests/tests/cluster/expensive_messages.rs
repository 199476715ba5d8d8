//! A message that is expensive to route, validate or map gets its result, and keeps its place among the others.

use posthorn_chaos::cells::TOKEN;
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::deployments::{Deployer, connect, granting, saying};
use posthorn_chaos::server::{Reply, Server};
use posthorn_chaos::{authorized, eventually};
use posthorn_proto::v1::ListFailuresRequest;
use serde_json::{Value, json};

const KINDS: [&str; 6] = ["paragraph", "list", "item", "quote", "link", "text"];

#[tokio::test(flavor = "multi_thread")]
async fn valid_and_invalid_trees_get_their_results_in_order() {
    let cluster = granting(1, "notes: {}").start().await;
    let children = json!({ "type": "array", "items": { "$ref": "#" } });
    let kind = |kind| json!({ "properties": { "type": { "enum": [kind] }, "children": children } });
    let mut api = saying("hello");
    api["models"] = json!({ "Node": { "schema": { "oneOf": KINDS.map(kind) } } });
    api["routes"]["$default"]["request_models"] = json!({ "$default": "Node" });
    Deployer::at(&cluster, 0).await.deploy("notes", &api).await;

    let mut client = connect(&cluster, 0, "/notes/prod").await.unwrap();
    // The node validates the wide trees outside their connection's task.
    let shapes = [(1, 1), (30, 1), (1, 7000), (30, 1), (1, 1), (1, 7000), (1, 1)];
    for (depth, width) in shapes {
        client.send(&tree(depth, width, "text").to_string()).await;
        client.send(&tree(depth, width, "emoji").to_string()).await;
    }
    for shape in shapes {
        assert_eq!(client.text().await, "hello", "{shape:?}");
        assert_eq!(client.json().await["message"], "Bad request body", "{shape:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn expensive_validations_and_selections_change_no_reply_and_no_sequence_number() {
    let backend = Server::start(|request| {
        Reply::new(200, "", request.header("posthorn-sequence").unwrap_or_default())
    })
    .await;
    let cluster = granting(1, "notes: { backends: ['http://127.0.0.1:*'] }").start().await;
    let route = |target: &str| {
        json!({
            "target": format!("integrations/{target}"),
            "route_response_selection_expression": "$default",
            "request_models": { "$default": "Numbers" },
        })
    };
    let item = json!({ "allOf": vec![json!({ "type": "number" }); 8] });
    let closed = json!({ "status": 503, "body": "closed" });
    let api = json!({
        "route_selection_expression": "$request.body..to",
        "models": { "Numbers": { "schema": { "properties": { "list": { "items": item } } } } },
        "routes": { "[backend]": route("backend"), "[mock]": route("mock") },
        "integrations": {
            "backend": { "integration_type": "HTTP_EVENT", "integration_uri": backend.url() },
            "mock": { "integration_type": "MOCK", "mock_response": closed },
        },
        "stages": { "prod": { "clients": ["plain"] } },
    });
    Deployer::at(&cluster, 0).await.deploy("notes", &api).await;

    let mut client = connect(&cluster, 0, "/notes/prod").await.unwrap();
    let message = |to: &str, list: &Value| json!({ "to": to, "list": list }).to_string();
    let mut sequences = Vec::new();
    for length in [1, 50_000, 1] {
        let valid = json!(vec![0; length]);
        let mut invalid = valid.clone();
        invalid[length - 1] = "text".into();
        client.send(&message("mock", &valid)).await;
        client.send(&message("nowhere", &json!([]))).await;
        client.send(&message("backend", &invalid)).await;
        client.send(&message("backend", &valid)).await;
        client.send(&message("backend", &json!([]))).await;
        assert_eq!(client.text().await, "closed", "{length}");
        assert_eq!(client.json().await["message"], "Forbidden", "{length}");
        assert_eq!(client.json().await["message"], "Bad request body", "{length}");
        sequences.extend([client.json().await, client.json().await]);
    }
    assert_eq!(sequences, [2, 3, 4, 5, 6, 7]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stage_raises_its_limit_as_far_as_the_node_allows_and_the_failure_names_the_setting() {
    let edge = "edge: { listen: \"{ip}:0\", step_limit_factor_max: 2 }\n";
    let cluster = granting(1, "notes: {}").settings(edge).start().await;
    let template = "#set($text = $input.path('$.text'))\
                    #foreach($a in [1..$input.path('$.rounds')])#foreach($b in [1..100])\
                    #set($found = $text.contains('x'))#end#end{\"statusCode\": 200}";
    let mut api = saying("hello");
    api["integrations"]["say"] = json!({
        "integration_type": "MOCK",
        "request_templates": { "$default": template },
        "integration_responses": { "$default": { "response_templates": { "$default": "served" } } },
    });
    api["stages"]["large"] = json!({ "clients": ["plain"], "step_limit_factor": 100 });
    let warnings = Deployer::at(&cluster, 0).await.deploy("notes", &api).await.warnings;
    assert!(warnings.concat().contains("step_limit_factor: is limited to 2"), "{warnings:?}");

    let is_served = async |path: &str, rounds: u32| {
        let mut client = connect(&cluster, 0, path).await.unwrap();
        client.send(&json!({ "rounds": rounds, "text": "a".repeat(120_000) }).to_string()).await;
        client.text().await == "served"
    };
    let mut rounds = 1;
    while is_served("/notes/prod", rounds).await {
        rounds *= 2;
    }
    assert!(is_served("/notes/large", rounds).await, "{rounds}");
    assert!(!is_served("/notes/large", 2 * rounds).await, "{rounds}");
    await_failure(&cluster, "raise the stage's step_limit_factor").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_beyond_the_limit_of_its_model_is_rejected_and_listed() {
    let cluster = granting(1, "notes: {}").start().await;
    let mut api = saying("hello");
    api["models"] = json!({ "Pattern": { "schema": { "format": "regex" } } });
    api["routes"]["$default"]["request_models"] = json!({ "$default": "Pattern" });
    Deployer::at(&cluster, 0).await.deploy("notes", &api).await;

    let mut client = connect(&cluster, 0, "/notes/prod").await.unwrap();
    // Each name of a group is compared with all others.
    let groups: String = (0..11_000).map(|number| format!("(?<a{number}>)")).collect();
    client.send(&json!(groups).to_string()).await;
    assert_eq!(client.json().await["message"], "Bad request body");
    client.send("\"a+\"").await;
    assert_eq!(client.text().await, "hello");
    await_failure(&cluster, "the validation is too expensive").await;
}

async fn await_failure(cluster: &Cluster, text: &str) {
    eventually(text, || async {
        let request = authorized(TOKEN, ListFailuresRequest::default());
        let listed = cluster.admin(0).await.list_failures(request).await.unwrap().into_inner();
        let mut requests = listed.failures.iter().flat_map(|failure| &failure.requests);
        requests.any(|request| request.error.contains(text)).then_some(())
    })
    .await;
}

fn tree(depth: usize, width: usize, leaf: &str) -> Value {
    let parent = |children: Vec<Value>| json!({ "type": "list", "children": children });
    let lowest = parent(vec![json!({ "type": leaf }); width]);
    (1..depth).fold(lowest, |child, _| parent(vec![child]))
}
