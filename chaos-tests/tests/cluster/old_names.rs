//! Programs and configurations that were written for release 0.1 keep working.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use posthorn_chaos::backend::{Backend, backend_api};
use posthorn_chaos::client::Client;
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::process::binary;
use posthorn_proto::v1::GetClusterRequest;
use posthorn_proto::v1::admin_service_client::AdminServiceClient;
use serde_json::{Value, json};

#[tokio::test(flavor = "multi_thread")]
async fn old_settings_take_effect_with_one_warning_each() {
    let keys = "  patience_ms: 7000\n  beat_ms: 300\n  voter_absence_max_s: 99\n";
    let mut cluster = prepare(keys, "admin: { listen: \"{ip}:0\", insecure: true }");
    let config = run(&cluster, "config print node-0.yaml", &[]);
    let checked = run(&cluster, "check node-0.yaml", &[]);
    assert_eq!(checked.get("error"), Some(&Value::Null));
    assert_eq!(checked["warnings"].as_array().unwrap().len(), 4);
    cluster.bring_up([0]).await;
    for (section, old, new, value) in [
        ("cluster", "patience_ms", "node_timeout_ms", json!(7000)),
        ("cluster", "beat_ms", "lease_renew_interval_ms", json!(300)),
        ("cluster", "voter_absence_max_s", "voter_replace_after_s", json!(99)),
        ("admin", "insecure", "allow_anonymous", json!(true)),
    ] {
        assert_eq!(config[section][new], value);
        let warning = format!("{section}.{old}: is an old name: use {section}.{new}");
        assert_eq!(cluster.await_log(0, &warning).await.matches(&warning).count(), 1, "{warning}");
    }
}

#[test]
fn variables_win_over_the_file_and_new_names_over_old_ones() {
    let old = ("POSTHORN_CLUSTER__PATIENCE_MS", "8000");
    let new = ("POSTHORN_CLUSTER__NODE_TIMEOUT_MS", "9000");
    for (keys, variables, expected, advice) in [
        ("  node_timeout_ms: 6000\n", &[old][..], 8000, new.0),
        ("", &[new, old], 9000, new.0),
        ("  patience_ms: 7000\n", &[new], 9000, "cluster.node_timeout_ms"),
        ("  node_timeout_ms: 6000\n  patience_ms: 7000\n", &[], 6000, "cluster.node_timeout_ms"),
    ] {
        let cluster = prepare(keys, "");
        let config = run(&cluster, "config print node-0.yaml", variables);
        assert_eq!(config["cluster"]["node_timeout_ms"], expected);
        let checked = run(&cluster, "check node-0.yaml", variables);
        let [warning] = &checked["warnings"].as_array().unwrap()[..] else { panic!("{checked}") };
        assert_eq!(warning["rule"], format!("is an old name: use {advice}"));
    }
}

#[test]
fn the_error_of_check_names_the_setting_as_it_is_written() {
    let checked = run(&prepare("  patience_ms: soon\n", ""), "check node-0.yaml", &[]);
    let rule = checked["errors"][0]["rule"].as_str().unwrap();
    assert_eq!(checked["error"], format!("node-0.yaml:6:16: cluster.patience_ms: {rule}"));
}

#[tokio::test(flavor = "multi_thread")]
async fn orphans_are_also_reported_as_debts() {
    let status = Arc::new(AtomicU16::new(200));
    let answer = status.clone();
    let backend = Backend::start(move |_| (answer.load(Ordering::SeqCst), String::new())).await;
    let apis = backend_api(&backend.url());
    let mut cluster = Cluster::of(1).apis(apis).start().await;
    let _client = cluster.client(0).await;
    status.store(503, Ordering::SeqCst);
    cluster.take(0).kill().await;
    cluster.bring_up([0]).await;

    cluster.await_metric(0, "posthorn_directory_debts", 1.0).await;
    cluster.await_value(0, "posthorn_directory_debts_oldest_seconds", |age| age > 0.0).await;
    let api = cluster.node(0).at("api");
    let printed = run(&cluster, &format!("cluster status --api {api}"), &[]);
    assert_eq!([&printed["debts"], &printed["orphans"]], [1, 1]);
    let mut admin = AdminServiceClient::connect(format!("http://{api}")).await.unwrap();
    let reply = admin.get_cluster(GetClusterRequest {}).await.unwrap().into_inner();
    assert_eq!(reply.cluster.map(|cluster| [cluster.debts, cluster.orphans]), Some([1, 1]));
    status.store(200, Ordering::SeqCst);
    cluster.await_metric(0, "posthorn_debts_settled_total", 1.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_legacy_events_have_their_origin_and_no_port() {
    let backend = Backend::start(|_| (200, String::new())).await;
    let apis = backend_api(&backend.url()) + "      old: { legacy_events: true }\n";
    let cluster = Cluster::of(1).apis(apis).start().await;
    for (stage, domain_name) in [("old", "localhost"), ("dev", "localhost:8080")] {
        let url = format!("ws://localhost:8080/{stage}");
        let mut client = Client::connect_at(cluster.node(0).at("edge"), &url).await.unwrap();
        client.send("hello").await;
        client.close().await;
        for (kind, sequence) in [("CONNECT", 1), ("MESSAGE", 2), ("DISCONNECT", 3)] {
            let context = &backend.event_of(kind).await["requestContext"];
            let origin = (stage == "old").then(|| json!({ "run": "0/1", "sequence": sequence }));
            assert_eq!(context.get("posthorn"), origin.as_ref());
            assert_eq!(context["domainName"], domain_name);
        }
    }
}

/// Writes the configuration of one node. `keys` belong to the section `cluster`.
fn prepare(keys: &str, settings: &str) -> Cluster {
    Cluster::of(1).cluster_keys(keys).settings(settings).prepare()
}

fn run(cluster: &Cluster, words: &str, variables: &[(&str, &str)]) -> Value {
    let mut command = Command::new(binary());
    command.args(words.split(' ')).arg("--json").envs(variables.iter().copied());
    let output = command.current_dir(cluster.folder()).output().unwrap();
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"))
}
