//! The default limits fit browsers.

use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::tools;

#[tokio::test(flavor = "multi_thread")]
async fn chromium_sends_a_message_of_128_kib() {
    let settings = "admin: { listen: '{ip}:0', console: true }\n";
    let cluster = Cluster::of(1).settings(settings).start().await;
    let page = format!("http://{}", cluster.node(0).at("admin"));
    tools::browse("large_messages.mjs", &page, &[&cluster.url(0)]).await;
}
