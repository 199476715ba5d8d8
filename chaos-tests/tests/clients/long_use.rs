//! The published SDKs use a hub for long and at large, always through another node. Afterwards nothing is left.
//!
//! `LONG_USE_REQUESTS` and `LONG_USE_MEMBERS` make the tests larger.

use std::collections::BTreeSet;

use posthorn_chaos::audiences::audience_in;
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::hub_key::HUB_KEY;
use posthorn_chaos::hubs::HUB_API;
use posthorn_chaos::{tools, within};
use posthorn_proto::v1::WatchMembersRequest;
use posthorn_proto::v1::audience::Members;
use posthorn_proto::v1::watch_members_response::News;

const SETTINGS: &str = "
edge: { listen: '{ip}:0' }
api: { listen: '{ip}:0', allow_anonymous: true }
principals: { app: { permissions: ['chat/*/*'], hub_keys: [{ key_file: hub.key }] } }
";

const GAUGES: [&str; 10] = [
    "posthorn_connections",
    "posthorn_connections_suspended",
    "posthorn_connections_protected",
    "posthorn_connection_copies",
    "posthorn_outbox_bytes",
    "posthorn_handshakes",
    "posthorn_integration_calls_in_flight",
    "posthorn_directory_entries",
    "posthorn_disconnects_pending",
    "posthorn_publishes_waiting",
];

async fn start() -> Cluster {
    let apis = HUB_API.replace("live: {}", "live: { clients: [hub], connection_copies: 2 }");
    Cluster::of(3).apis(apis).settings(SETTINGS).steady().start().await
}

fn setting(name: &str, default: usize) -> usize {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

/// The program ends by itself if it makes no progress.
async fn run(cluster: &Cluster, part: &str, count: usize) {
    let mut command = tools::node("web-pubsub").await.command();
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clients/hubs/long_use.mjs"));
    command.args([part, &count.to_string(), HUB_KEY]);
    command.args((0..3).map(|index| format!("http://{}", cluster.node(index).at("edge"))));
    let output = command.output().await.unwrap();
    print!("{}", String::from_utf8_lossy(&output.stdout));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    for (node, gauge) in (0..3).flat_map(|node| GAUGES.map(|gauge| (node, gauge))) {
        cluster.await_metric(node, gauge, 0.0).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_connection_makes_many_requests_of_each_kind() {
    let cluster = start().await;
    run(&cluster, "requests", setting("LONG_USE_REQUESTS", 100)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_group_is_listed_watched_and_closed() {
    let members = setting("LONG_USE_MEMBERS", 300);
    let cluster = start().await;
    let audience = Some(audience_in("chat", "live", Some(Members::Group("room".to_owned()))));
    let mut groups = cluster.groups(2).await;
    let mut watch = groups.watch_members(WatchMembersRequest { audience }).await.unwrap();
    let watching = async {
        let (mut present, mut left) = (BTreeSet::new(), 0);
        while left < members {
            match within("a change", watch.get_mut().message())
                .await
                .unwrap()
                .unwrap()
                .news
                .unwrap()
            {
                News::Members(list) => {
                    present.extend(list.members.into_iter().map(|one| one.user_id));
                }
                News::Joined(member) => assert!(present.insert(member.user_id)),
                News::Left(member) => {
                    assert!(present.remove(&member.user_id));
                    left += 1;
                }
            }
        }
        assert!(present.is_empty());
    };
    tokio::join!(run(&cluster, "members", members), watching);
}
