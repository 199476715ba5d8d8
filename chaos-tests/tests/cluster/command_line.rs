//! The command line in an operator's daily work: the environment variables, and the output of
//! `failures` and `cluster status`.

use std::process::Stdio;

use posthorn_auth::hash::Sha256;
use posthorn_chaos::certificates::Authority;
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::commands::{CommandOutput, failure_rows, output_of};
use posthorn_chaos::process::binary;
use posthorn_chaos::within;
use tokio::process::Command;

const TOKEN: &str = "the token of the operator";
const API: &str = "POSTHORN_API";
const NAME: &str = "POSTHORN_SERVER_NAME";

#[tokio::test(flavor = "multi_thread")]
async fn variables_lead_to_a_node_whose_certificate_lacks_its_address() {
    let tls = "tls: { cert_file: one.pem, key_file: one.key }";
    let settings = format!(
        "edge: {{ listen: '{{ip}}:0', {tls} }}\napi: {{ listen: '{{ip}}:0', {tls} }}\n\
         principals: {{ operator: {{ permissions: ['*/*/admin'], token_sha256: ['{}'] }} }}\n",
        Sha256::digest(TOKEN.as_bytes())
    );
    let mut cluster = Cluster::of(1).settings(settings).prepare();
    let authority = Authority::new();
    authority.issue(&["nodes.test"]).write(cluster.folder(), "one");
    let ca_file = cluster.folder().join("authority.pem");
    std::fs::write(&ca_file, authority.pem()).unwrap();
    cluster.bring_up([0]).await;

    let [api, edge] = ["api", "edge"].map(|listener| cluster.node(0).at(listener).to_string());
    for (changed, options, code, expected) in [
        (None, &[][..], 0, "cluster test"),
        (Some((NAME, "other.test")), &["--server-name", "nodes.test"], 0, "cluster test"),
        (Some((API, &*edge)), &["--api", &api], 0, "cluster test"),
        (Some((API, &*edge)), &[], 3, "port for clients"),
        (Some((NAME, "other.test")), &[], 3, "set --server-name or POSTHORN_SERVER_NAME"),
        (Some((NAME, "nodes.test:8081")), &[], 2, "expected a host without a port"),
        (Some((API, "")), &[], 2, "'POSTHORN_API' must not be empty"),
        (Some(("POSTHORN_CA_FILE", "")), &[], 2, "'POSTHORN_CA_FILE' must not be empty"),
    ] {
        let mut command = Command::new(binary());
        command.args(["cluster", "status"]).args(options).env("POSTHORN_CA_FILE", &ca_file);
        command.envs([(API, &*api), (NAME, "nodes.test"), ("POSTHORN_TOKEN", TOKEN)]).envs(changed);
        let ended = CommandOutput::from(within("the command", command.output()).await.unwrap());
        let printed = format!("{}{}", ended.stdout, ended.stderr);
        assert!(ended.code == code && printed.contains(expected), "{changed:?}: {ended:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn connect_trusts_the_authority_in_the_variable_besides_the_public_ones() {
    let settings = "edge: { listen: '{ip}:0', insecure: true, tls: { cert_file: one.pem, key_file: one.key } }";
    let mut cluster = Cluster::of(1).settings(settings).prepare();
    let authority = Authority::new();
    authority.issue(&[&cluster.ip(0).to_string()]).write(cluster.folder(), "one");
    std::fs::write(cluster.folder().join("own.pem"), authority.pem()).unwrap();
    std::fs::write(cluster.folder().join("other.pem"), Authority::new().pem()).unwrap();
    cluster.bring_up([0]).await;

    // `SSL_CERT_FILE` stands in for the public authorities.
    for (scheme, variable, public, options, code, expected) in [
        ("wss", "own.pem", "other.pem", &[][..], 0, ""),
        ("wss", "other.pem", "own.pem", &[], 0, ""),
        ("wss", "other.pem", "other.pem", &[], 3, "--ca-file FILE or POSTHORN_CA_FILE"),
        ("wss", "own.pem", "own.pem", &["--ca-file", "other.pem"], 3, "certificate"),
        ("wss", "missing.pem", "own.pem", &[], 2, "POSTHORN_CA_FILE: "),
        ("wss", "", "own.pem", &[], 2, "'POSTHORN_CA_FILE' must not be empty"),
        ("ws", "own.pem", "own.pem", &[], 0, ""),
    ] {
        let url = format!("{scheme}://{}/dev", cluster.node(0).at("edge"));
        let mut command = Command::new(binary());
        command.args(["connect", &url]).args(options).current_dir(cluster.folder());
        command.env("POSTHORN_CA_FILE", variable).env("SSL_CERT_FILE", public).stdin(Stdio::null());
        let ended = CommandOutput::from(within("the command", command.output()).await.unwrap());
        let case = format!("{scheme} {variable} {public}: {ended:?}");
        assert!(ended.code == code && ended.stderr.contains(expected), "{case}");
        assert!(!ended.stderr.contains("warning"), "{case}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn failures_fit_120_columns_with_their_whole_errors() {
    let long = "a".repeat(128);
    let apis = format!("apis: {{ {long}: {{ stages: {{ prod: {{ clients: [plain] }} }} }} }}");
    let cluster = Cluster::of(1).apis(apis).start().await;
    let token = "t".repeat(20_000);
    let path = format!("/{long}/prod");
    let rejected = cluster.handshake(&path, &[("authorization", &token)]).await.err().unwrap();
    assert_eq!(rejected.status, 431);
    cluster.await_failures(0, 1).await;

    let listed = output_of(&cluster.node(0).at("api").to_string(), "failures").await;
    assert!(listed.lines().all(|line| line.chars().count() <= 120), "{listed}");
    let rows = failure_rows(&listed);
    let row = rows.lines().nth(1).unwrap();
    for part in
        ["s ago", "aaa…", "invalid handshake", "edge.header_bytes_max", "has probably grown"]
    {
        assert!(row.contains(part), "{listed}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_status_of_a_new_cluster_mentions_no_other_release() {
    let cluster = Cluster::of(1).start().await;
    let status = output_of(&cluster.node(0).at("api").to_string(), "cluster status").await;
    assert!(status.contains("STARTS  CONNECTIONS") && !status.contains("way back"), "{status}");
}
