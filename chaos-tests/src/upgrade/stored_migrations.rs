//! Stored deployments with the settings that release 0.9.0 has and today's does not, and with the
//! two settings that it stores as tags.

use std::fs;

use serde_json::{Value, json};

use super::exports;
use crate::cluster::Cluster;
use crate::deployments::{Deployer, ask, saying};

/// The prefix of the APIs that are deployed among the first entries.
pub(super) const IN_SNAPSHOT: &str = "deployed-migrated-early";
/// The prefix of the APIs that are deployed among the last entries.
pub(super) const IN_LOG: &str = "deployed-migrated-late";

/// The names in `legacy` without which a stage is served.
const DROPPED: [&str; 15] = [
    "guessed_reply_types",
    "publishes_as_text",
    "connect_redirects",
    "repeated_changes",
    "unpaced_histories",
    "replies_to_send",
    "joins_outlive_removals",
    "leave_ends_grants",
    "null_filters",
    "unfiltered_connections",
    "ignored_parameters",
    "ignored_message_headers",
    "unchecked_replies",
    "groups_despite_denials",
    "webhook_ids_per_attempt",
];
/// The names in `legacy` without which a stage could give more access.
const UNSERVED: [&str; 2] = ["null_references", "no_groups_from_objects"];
const STAGES_PER_API: usize = 10;

/// A stage with settings that need a migration.
struct Stage {
    name: &'static str,
    settings: Value,
}

/// Gives a stage of a node's file old settings too, so that its saved definitions have them.
pub(super) fn add_to_file(cluster: &Cluster, node: usize) {
    let config = cluster.config(node);
    let changed = config
        .replace("{ guarded: {", "{ guarded: { legacy: [null_filters], legacy_events: true, ");
    assert_ne!(changed, config);
    fs::write(cluster.config_path(node), changed).unwrap();
}

pub(super) async fn add_entries(cluster: &Cluster, prefix: &str) {
    let deployer = Deployer::at(cluster, 0).await;
    for (number, stages) in stages().chunks(STAGES_PER_API).enumerate() {
        let mut api = saying("migrated");
        api["stages"] = stages.iter().map(|stage| (stage.name, stage.settings.clone())).collect();
        deployer.deploy(&format!("{prefix}-{number}"), &api).await;
    }
}

pub(super) async fn assert_are_migrated(cluster: &Cluster) {
    for prefix in [IN_SNAPSHOT, IN_LOG] {
        for (index, stage) in stages().iter().enumerate() {
            let path = format!("/{prefix}-{}/{}", index / STAGES_PER_API, stage.name);
            let expected = if UNSERVED.contains(&stage.name) { "503" } else { "migrated" };
            for node in cluster.running() {
                assert_eq!(ask(cluster, node, &path).await, expected, "{path} at node {node}");
            }
        }
    }

    // Each prefix has three further stages. Like all others, they omit `clients` beside a hub key.
    for (kind, count) in [("outdated", DROPPED.len() + 3), ("unserved", UNSERVED.len())] {
        let series = format!(r#"posthorn_deployment_problems{{kind="{kind}"}}"#);
        cluster.await_metric(0, &series, 2.0 * count as f64).await;
    }

    // The cluster still has the original documents.
    let recorded = exports::read(&cluster.folder().join(exports::FILE));
    let exported = exports::export(cluster, 0).await;
    for part in ["stages", "apis"] {
        assert_eq!(migrated_entries(&exported[part]), migrated_entries(&recorded[part]));
    }
}

/// Whether an entry of an export's `stages` is one that today's release does not serve.
pub(super) fn is_unserved(stage: &Value) -> bool {
    UNSERVED.iter().any(|name| stage["stage"] == *name)
}

/// Returns the entries of a list in an export that belong to the APIs of this file.
fn migrated_entries(list: &Value) -> Vec<&Value> {
    let entries = list.as_array().unwrap().iter();
    let entries: Vec<_> =
        entries.filter(|entry| entry["api_id"].as_str().unwrap().contains("-migrated-")).collect();
    assert!(!entries.is_empty());
    entries
}

fn stages() -> Vec<Stage> {
    let names = DROPPED.into_iter().chain(UNSERVED);
    let mut stages: Vec<_> =
        names.map(|name| Stage { name, settings: json!({ "legacy": [name] }) }).collect();
    stages.extend([
        Stage { name: "no_names", settings: json!({ "legacy": [] }) },
        Stage { name: "legacy_events", settings: json!({ "legacy_events": true }) },
        Stage { name: "step_limit_factor", settings: json!({ "step_limit_factor": 3 }) },
    ]);
    stages
}
