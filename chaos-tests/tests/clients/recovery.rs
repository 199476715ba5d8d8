//! Clients of the published SDKs lose their sockets and their nodes.

use std::process::Stdio;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use posthorn_chaos::backend::Backend;
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::hub_key::HUB_KEY;
use posthorn_chaos::reliable::{await_copies, start, start_with};
use posthorn_chaos::{tools, within};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::ChildStdin;

/// Runs SDK clients and publishers while `disturb` stops and starts nodes. Returns what they have seen.
async fn run_through_failures(
    cluster: &mut Cluster,
    clients: usize,
    disturb: impl AsyncFnOnce(&mut Cluster, &mut ChildStdin),
) -> Value {
    let mut command = tools::node("web-pubsub").await.command();
    let program = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clients/hubs/failures.mjs");
    let python = tools::python("web-pubsub").await.programs().join("python");
    command.args([program, HUB_KEY, &clients.to_string()]).arg(python);
    command.args((0..3).map(|index| format!("http://{}", cluster.node(index).at("edge"))));
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
    let mut program = command.spawn().unwrap();
    let mut lines = BufReader::new(program.stdout.take().unwrap()).lines();
    let mut next = async || within("a line", lines.next_line()).await.unwrap().unwrap();
    assert_eq!(next().await, "ready");
    let mut stdin = program.stdin.take().unwrap();
    disturb(cluster, &mut stdin).await;
    stdin.write_all(b"\n").await.unwrap();
    let result = next().await;
    println!("{result}");
    serde_json::from_str(&result).unwrap()
}

/// `FAILURES_S`, `FAILURES_CLIENTS` and `FAILURES_INTERVAL_S` make it longer.
#[tokio::test(flavor = "multi_thread")]
async fn clients_of_the_sdks_miss_nothing_when_nodes_fail_or_restart() {
    let backend = Backend::start(|_| (200, String::new())).await;
    let mut cluster = start_with(&backend, "", "connection_copies: 2").await;
    let setting =
        |name: &str, default| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let (seconds, clients) = (setting("FAILURES_S", 30), setting("FAILURES_CLIENTS", 30));
    let interval = Duration::from_secs(setting("FAILURES_INTERVAL_S", 0) as u64);
    let began = Instant::now();
    let result = run_through_failures(&mut cluster, clients, async |cluster, program| {
        for round in 0.. {
            await_copies(cluster, clients).await;
            if began.elapsed() > Duration::from_secs(seconds as u64) {
                return;
            }
            let next = tokio::time::Instant::now() + interval;
            let index = round % 3;
            match round % 2 {
                0 => cluster.take(index).kill().await,
                _ => {
                    cluster.node(index).signal(Signal::SIGTERM);
                    assert_eq!(cluster.take(index).wait().await.code(), Some(0));
                }
            }
            cluster.bring_up([index]).await;
            let line = format!("{index} http://{}\n", cluster.node(index).at("edge"));
            program.write_all(line.as_bytes()).await.unwrap();
            tokio::time::sleep_until(next).await;
        }
    })
    .await;
    let events = backend.drain().await;
    let contexts = events.iter().map(|event| &event["requestContext"]);
    let ended: Vec<_> = contexts.filter(|context| context["eventType"] != "CONNECT").collect();
    for fault in ["lost", "repeated", "disordered", "reconnected"] {
        assert_eq!(result[fault], 0, "{fault}");
    }
    assert!(ended.is_empty(), "backends notice nothing: {ended:#?}");
}

/// Runs a program whose proxy cuts the sockets of SDK clients, and connects each to the next node.
async fn run(command: tokio::process::Command) {
    let backend = Backend::start(|_| (200, String::new())).await;
    let cluster = start(&backend, ", unacknowledged_messages_max: 500").await;
    crate::hubs::run(command, &cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_of_the_javascript_sdk_miss_nothing_when_their_sockets_are_cut() {
    let mut command = tools::node("web-pubsub").await.command();
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clients/hubs/cuts.mjs"));
    run(command).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_of_the_python_sdk_miss_nothing_when_their_sockets_are_cut() {
    let mut command = tools::python("web-pubsub").await.command("python");
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clients/hubs/cuts.py"));
    run(command).await;
}
