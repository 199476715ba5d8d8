//! The part of `posthorn cluster status` about the APIs that teams have deployed to the running
//! cluster. It is empty for a cluster without them.

use std::collections::BTreeMap;

use posthorn_proto::v1::{DeploymentProblem, NodeStatus};
use serde_json::{Map, Value, json};

use crate::cli::print::{self, non_empty, plain};

/// Returns the fields that a node's JSON gets for its deployments.
pub(super) fn json_of(node: &NodeStatus) -> Map<String, Value> {
    if node.deployments_digest.is_empty() && node.deployment_problems.is_empty() {
        return Map::new();
    }
    let given = |text: &String| json!(non_empty(text));
    let problems = node.deployment_problems.iter().map(|DeploymentProblem { api_id, stage, kind, text }| {
        json!({ "api": given(api_id), "stage": given(stage), "kind": kind, "text": text })
    });
    Map::from_iter([
        ("deployments_digest".to_owned(), given(&node.deployments_digest)),
        ("deployment_problems".to_owned(), problems.collect()),
    ])
}

/// Returns a line for each digest and each problem, with the nodes that report it.
pub(super) fn remarks(nodes: &[NodeStatus]) -> Vec<String> {
    let mut reporters: BTreeMap<String, Vec<u32>> = BTreeMap::new();
    for node in nodes {
        let mut remarks: Vec<_> = node.deployment_problems.iter().map(text_of).collect();
        let digest = &node.deployments_digest;
        if !digest.is_empty() {
            remarks.push(format!("deployments: {digest}"));
        }
        for remark in remarks {
            reporters.entry(plain(&remark)).or_default().push(node.node_id);
        }
    }

    reporters.iter().map(|(remark, ids)| format!("{remark} (at {})", print::nodes(ids))).collect()
}

fn text_of(DeploymentProblem { api_id, stage, kind, text }: &DeploymentProblem) -> String {
    match (&**api_id, &**stage) {
        ("", _) => format!("{kind}: {text}"),
        (_, "") => format!("{kind}: {api_id}: {text}"),
        _ => format!("{kind}: {api_id}/{stage}: {text}"),
    }
}
