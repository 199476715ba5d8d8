//! The configurations that pages show are valid, also according to the schema for editors.
//!
//! A YAML block is a part of a node's configuration or, if it is indented, a part of an API. The
//! test adds the rest from a minimal node with the APIs `chat` and `news`, and creates the files
//! that the block names.

use std::path::Path;
use std::process::Command;

use posthorn::config::schema;
use posthorn_chaos::placeholders::fill_token_hashes;
use posthorn_chaos::process::binary;
use posthorn_chaos::tools;
use serde_json::{Map, Value, json};
use tempfile::TempDir;

use crate::{pages, root};

/// It can sign events, and is long enough for HS256.
const SECRET: &str = "whsec_c2VjcmV0IG9mIHRoZSBtYW51YWwncyBleGFtcGxlcyEh";

#[test]
fn documented_configurations_are_valid() {
    let folder = TempDir::with_prefix("posthorn-").expect("a folder can be created");
    let identity = folder.path().join("certs");
    let certs = ["certs", "--cluster", "docs", "--nodes", "1", "--dir"];
    let made =
        Command::new(binary()).args(certs).arg(&identity).output().expect("the binary starts");
    assert!(made.status.success(), "{made:?}");
    std::fs::write(folder.path().join("secret"), SECRET).expect("a file can be written");

    let schema = jsonschema::validator_for(&schema::of_node()).expect("the schema is valid");
    let pages = pages::all();
    let blocks = pages.iter().flat_map(|page| &page.blocks);
    let blocks = blocks.filter(|block| block.language == "yaml");
    let mut count = 0;
    for block in blocks {
        let written: Value = match serde_saphyr::from_str(&block.text) {
            Ok(written) => written,
            Err(error) => panic!("{block}: {error}"),
        };
        let written = match &block.marks[..] {
            // A file of another program.
            [mark] if mark == "other" => continue,
            // Values of the Helm chart, which contain the nodes' configuration.
            [mark] if mark == "values" => written.get("config").cloned().unwrap_or(json!({})),
            [mark] if mark == "stage" => {
                json!({ "apis": { "chat": { "stages": { "shown": written } } } })
            }
            _ if block.text.starts_with(' ') => json!({ "apis": { "chat": written } }),
            _ => written,
        };
        count += 1;
        let mut config = plain_node(folder.path());
        lay_over(&mut config, written);
        let mut variables = Vec::new();
        fill(&mut config, &identity, &mut variables);
        let file = folder.path().join("node.yaml");
        let text = fill_token_hashes(&config.to_string());
        std::fs::write(&file, text).expect("a file can be written");
        let checked = Command::new(binary()).arg("check").arg(&file).envs(variables).output();
        let checked = checked.expect("the binary can be started");
        let error = String::from_utf8_lossy(&checked.stderr);
        assert!(checked.status.success(), "{block}: {error}\n{config:#}");
        if let Err(error) = schema.validate(&config) {
            panic!("{block}: {}: {error}", error.instance_path());
        }
    }
    assert!(count > 10, "found only {count} configurations");
}

#[tokio::test]
async fn documented_charts_and_overlays_can_be_rendered() {
    let kubernetes = tools::kubernetes().await;
    let folder = TempDir::with_prefix("posthorn-").expect("a folder can be created");
    let base = folder.path().join("posthorn/deploy/kubernetes");
    copy(&root().join("deploy/kubernetes"), &base);
    let (values, overlay) = (folder.path().join("values.yaml"), folder.path().join("overlay"));
    std::fs::create_dir(&overlay).expect("a folder can be created");
    let pages = pages::all();
    let blocks = pages.iter().flat_map(|page| &page.blocks);
    let (mut charts, mut overlays) = (0, 0);
    for block in blocks.filter(|block| block.language == "yaml") {
        let output = if block.marks == ["values"] {
            charts += 1;
            std::fs::write(&values, &block.text).expect("a file can be written");
            let mut helm = kubernetes.command("helm");
            helm.args(["template", "posthorn", "--namespace", "chat", "--values"]);
            helm.arg(&values).arg(root().join("deploy/helm/posthorn")).output().await
        } else if block.text.starts_with("# kustomization.yaml") {
            overlays += 1;
            let written = std::fs::write(overlay.join("kustomization.yaml"), &block.text);
            written.expect("a file can be written");
            std::fs::write(overlay.join("posthorn.yaml"), "mine").expect("a file can be written");
            kubernetes.command("kubectl").arg("kustomize").arg(&overlay).output().await
        } else {
            continue;
        };
        let output = output.expect("the program runs");
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{block}: {error}");
        let rendered = String::from_utf8_lossy(&output.stdout);
        let is_whole =
            rendered.contains("kind: StatefulSet") && rendered.contains("namespace: chat");
        assert!(is_whole, "{block}: {rendered}");
        assert!(overlays == 0 || rendered.contains("posthorn.yaml: mine"), "{block}: {rendered}");
    }
    assert!(charts > 0 && overlays > 0, "found {charts} charts and {overlays} overlays");
}

/// A valid configuration that any sections can be added to.
fn plain_node(folder: &Path) -> Value {
    json!({
        "node": { "id": 0, "data_dir": folder.join("data") },
        "cluster": { "name": "docs", "initial_voters": [{ "id": 0, "address": "localhost:7946" }] },
        "fabric": { "advertise": "localhost:7946", "ca_file": "", "cert_file": "", "key_file": "" },
        "edge": { "listen": "127.0.0.1:8080" },
        "api": { "listen": "127.0.0.1:8081" },
        "apis": { "chat": {
            "integrations": { "backend": {
                "integration_type": "HTTP_EVENT",
                "integration_uri": "http://127.0.0.1:9000/",
            } },
            "routes": { "$default": { "target": "integrations/backend" } },
            "stages": { "prod": {} },
        }, "news": { "stages": { "prod": {} } } },
    })
}

/// Merges `written` into `there`, key by key.
fn lay_over(there: &mut Value, written: Value) {
    match (there, written) {
        (Value::Object(there), Value::Object(written)) => {
            for (key, value) in written {
                lay_over(there.entry(key).or_insert(Value::Null), value);
            }
        }
        (there, written) => *there = written,
    }
}

/// Replaces names of files and variables by existing ones.
fn fill(config: &mut Value, identity: &Path, variables: &mut Vec<(String, String)>) {
    let nodes = identity.join("nodes");
    match config {
        Value::Object(members) => {
            name_node(members);
            for (key, value) in members {
                let file = match &**key {
                    "ca_file" => nodes.join("ca.pem"),
                    "cert_file" => nodes.join("node-0.pem"),
                    "key_file" => nodes.join("node-0.key"),
                    "secret_access_key_file" | "value_file" | "secret_file" | "token_file" => {
                        identity.join("../secret")
                    }
                    "signing_secret_files" => {
                        let files = value.as_array_mut().expect("a list of files");
                        files.fill(json!(identity.join("../secret")));
                        continue;
                    }
                    "value_env" | "secret_access_key_env" => {
                        let name = value.as_str().unwrap_or_default().to_owned();
                        variables.push((name, SECRET.to_owned()));
                        continue;
                    }
                    _ => {
                        fill(value, identity, variables);
                        continue;
                    }
                };
                *value = json!(file);
            }
        }
        Value::Array(elements) => {
            for element in elements {
                fill(element, identity, variables);
            }
        }
        _ => (),
    }
}

/// The certificate is for node 0 of the cluster `docs`.
fn name_node(members: &mut Map<String, Value>) {
    if let Some(node) = members.get_mut("node").and_then(Value::as_object_mut) {
        node.insert("id".to_owned(), json!(0));
    }
    if let Some(cluster) = members.get_mut("cluster").and_then(Value::as_object_mut) {
        cluster.insert("name".to_owned(), json!("docs"));
    }
}

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("a folder can be created");
    for entry in std::fs::read_dir(from).expect("a folder can be listed") {
        let entry = entry.expect("an entry can be read");
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        match from.is_dir() {
            true => copy(&from, &to),
            false => drop(std::fs::copy(from, to).expect("a file can be copied")),
        }
    }
}
