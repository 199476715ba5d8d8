//! A message that is expensive to validate gets its result, and keeps its place among the others.

use posthorn_chaos::cells::TOKEN;
use posthorn_chaos::deployments::{Deployer, connect, granting, saying};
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
    // After the first wide tree, the node validates this route's messages outside their task.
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
async fn a_message_beyond_the_limit_is_rejected_and_listed() {
    let cluster = granting(1, "notes: {}").start().await;
    let schema = json!({ "items": { "not": { "enum": (0..4000).collect::<Value>() } } });
    let mut api = saying("hello");
    api["models"] = json!({ "Numbers": { "schema": schema } });
    api["routes"]["$default"]["request_models"] = json!({ "$default": "Numbers" });
    Deployer::at(&cluster, 0).await.deploy("notes", &api).await;

    let mut client = connect(&cluster, 0, "/notes/prod").await.unwrap();
    client.send(&json!(vec![0.5; 20_000]).to_string()).await;
    assert_eq!(client.json().await["message"], "Bad request body");
    client.send("[0.5]").await;
    assert_eq!(client.text().await, "hello");
    eventually("the failure", || async {
        let request = authorized(TOKEN, ListFailuresRequest::default());
        let failures = cluster.admin(0).await.list_failures(request).await.unwrap();
        format!("{failures:?}").contains("the validation is too expensive").then_some(())
    })
    .await;
}

fn tree(depth: usize, width: usize, leaf: &str) -> Value {
    let parent = |children: Vec<Value>| json!({ "type": "list", "children": children });
    let lowest = parent(vec![json!({ "type": leaf }); width]);
    (1..depth).fold(lowest, |child, _| parent(vec![child]))
}
