//! The documented client of a hub keeps its positions when it loses its connection.

use std::process::Stdio;

use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::hub_key::{HUB_KEY, HUB_PRINCIPAL, hub_key_variable};
use posthorn_chaos::server::Server;
use posthorn_chaos::{eventually, readers, tools, within};
use tokio::io::{AsyncBufReadExt as _, BufReader};

#[tokio::test(flavor = "multi_thread")]
async fn the_example_for_hubs_misses_and_repeats_nothing_when_its_node_is_killed() {
    let backend = Server::start(readers::answer).await;
    let mut options = readers::options(&backend.url(), "");
    options.apis = options.apis.replace("connection_copies: 2", "connection_copies: 1");
    options.settings = HUB_PRINCIPAL.to_owned();
    let mut cluster = Cluster::prepare(options);
    (0..3).for_each(|node| cluster.equip(node, vec![hub_key_variable()]));
    cluster.bring_up(0..3).await;

    let packages = ["@azure/web-pubsub@1.2.0", "@azure/web-pubsub-client@1.1.0"];
    let mut command = tools::node(&packages).await.command();
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clients/hubs/positions.mjs"));
    command
        .arg(HUB_KEY)
        .args([0, 1].map(|node| format!("http://{}", cluster.node(node).at("edge"))));
    let mut program = command.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut lines = BufReader::new(program.stdout.take().unwrap()).lines();
    let mut next = async || within("a line", lines.next_line()).await.unwrap();
    assert_eq!(next().await.as_deref(), Some("ready"), "see its errors above");
    for node in 0..3 {
        let alone = || cluster.metric(node, "posthorn_histories_unprotected");
        eventually("two copies", || async { alone().await.filter(|count| *count == 0.0) }).await;
    }
    cluster.take(0).kill().await;
    assert_eq!(next().await.as_deref(), Some("ok"), "see its errors above");
}
