//! The precedence of deployed APIs over files, in stored data.
//!
//! The release deploys pairs of APIs, one of each pair with `--behind-file`. Today's binary then
//! starts with a file for every ID. Only the stored precedence says which definition it must serve.

use std::fs;

use posthorn_proto::v1::DeployRequest;
use serde_json::json;

use crate::cluster::Cluster;
use crate::deployments::{Deployer, ask, document, saying};

/// The folder of the API files. It is empty while the release runs.
pub(super) const FOLDER: &str = "teams";
pub(super) const SETTINGS: &str = "api_files: [teams]\n";

/// The pair that is deployed among the first entries.
pub(super) const IN_SNAPSHOT: ApiPair =
    ApiPair { before_file: "deployed-early-before", behind_file: "deployed-early-behind" };
/// The pair that is deployed among the last entries.
pub(super) const IN_LOG: ApiPair =
    ApiPair { before_file: "deployed-late-before", behind_file: "deployed-late-behind" };

/// The IDs of two deployed APIs with opposite precedence.
#[derive(Clone, Copy)]
pub(super) struct ApiPair {
    before_file: &'static str,
    behind_file: &'static str,
}

pub(super) async fn add_entries(cluster: &Cluster, pair: ApiPair) {
    let deployer = Deployer::at(cluster, 0).await;
    let api = saying("deployed");
    deployer.deploy(pair.before_file, &api).await;
    let request = DeployRequest { behind_file: true, ..document(pair.behind_file, &api) };
    deployer.send(request).await.unwrap();
}

/// Writes a file for the ID of each deployed API.
pub(super) fn add_files(cluster: &Cluster) {
    for pair in [IN_SNAPSHOT, IN_LOG] {
        for id in [pair.before_file, pair.behind_file] {
            let file = cluster.folder().join(FOLDER).join(format!("{id}.yaml"));
            fs::write(file, json!({ "apis": { id: saying("file") } }).to_string()).unwrap();
        }
    }
}

pub(super) async fn assert_is_kept(cluster: &Cluster) {
    for pair in [IN_SNAPSHOT, IN_LOG] {
        for (id, expected) in [(pair.before_file, "deployed"), (pair.behind_file, "file")] {
            for node in cluster.running() {
                let reply = ask(cluster, node, &format!("/{id}/prod")).await;
                assert_eq!(reply, expected, "{id} at node {node}");
            }
        }
    }
}
