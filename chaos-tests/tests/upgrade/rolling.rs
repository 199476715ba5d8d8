//! A rolling upgrade behind a load balancer, under load.

use std::sync::Arc;
use std::time::Duration;

use posthorn_chaos::backend::backend_api;
use posthorn_chaos::balancer::Balancer;
use posthorn_chaos::cluster::{Cluster, Options};
use posthorn_chaos::eventually;
use posthorn_chaos::history::{Event, History, Outcome};
use posthorn_chaos::hub_key::HUB_KEY;
use posthorn_chaos::load::{Listeners, Load, Plan};
use posthorn_chaos::members::{Members, Report};
use posthorn_chaos::oracle::{self, End};
use posthorn_chaos::process::Launch;
use posthorn_chaos::recorder::Recorder;
use posthorn_chaos::releases::V0_2;
use posthorn_core::auth::hash::Sha256;

const TOKEN: &str = "the-token-of-the-backend-in-this-test";
const CLIENTS: usize = 30;
const DELIVERY_MAX: Duration = Duration::from_secs(3);

#[tokio::test(flavor = "multi_thread")]
async fn nodes_go_from_the_last_release_to_this_one_and_back_and_clients_lose_nothing() {
    let (old, new) = (V0_2.launch(), Launch::default());
    let history = Arc::new(History::default());
    let recorder = Arc::new(Recorder::start(([127, 0, 0, 1], 0).into(), history.clone()).await);
    let mut cluster = start(&recorder, &old).await;
    let edge = Balancer::start(&cluster, "edge").await;
    let api = Balancer::start(&cluster, "api").await;
    let listeners = Listeners { edge: edge.address, api: api.address };
    let plan = Plan {
        clients_per_node: CLIENTS / 3,
        post_interval: Duration::from_millis(20),
        stay: Some(Duration::from_secs(8)),
        token: Some(TOKEN),
    };
    let mut load = Load::start(vec![listeners; 3], history.clone(), recorder, &plan);
    let members = Members::start(listeners, TOKEN, HUB_KEY, CLIENTS);
    let settle = async || {
        let is_settled = async || members.are_safe().await && load.is_at_home();
        eventually("all clients and copies", || async { is_settled().await.then_some(()) }).await;
    };

    let there_and_back = [(0, &new), (1, &new), (1, &old), (0, &old)];
    for (node, release) in there_and_back.into_iter().chain([2, 1, 0].map(|node| (node, &new))) {
        settle().await;
        cluster.stop(node).await;
        cluster.equip(node, release.clone());
        cluster.bring_up([node]).await;
    }
    settle().await;
    // So that the report covers the last step.
    tokio::time::sleep(DELIVERY_MAX).await;
    let Report { accepted, missing, disordered, ended, refused } = members.report(DELIVERY_MAX);
    load.end().await;
    cluster.await_metric(0, "posthorn_directory_entries", CLIENTS as f64).await;

    let records = history.records();
    let count = |is: fn(&Event) -> bool| records.iter().filter(|one| is(&one.event)).count();
    let posts = count(|event| matches!(event, Event::PostEnd { outcome: Outcome::Ok, .. }));
    let connects = count(|event| matches!(event, Event::Opened { .. }));
    let failed = count(|event| matches!(event, Event::OpenFailed { .. }));
    let lost = oracle::lost(&records, 0);
    println!(
        "{CLIENTS} plain clients: {posts} posts, {lost} lost; {connects} connects, {failed} refused"
    );
    println!(
        "{CLIENTS} clients with two copies: {accepted} messages each, {missing} missing, \
         {disordered} repeated or late; {refused} returns refused, {ended} connections ended"
    );
    assert_eq!(oracle::check(&records, End::InPeace), []);
    assert!(posts > 0 && accepted > 0 && connects > CLIENTS);
    assert_eq!([lost, failed, missing, disordered, refused, ended], [0; 6]);
}

async fn start(recorder: &Recorder, release: &Launch) -> Cluster {
    let hub = "  hub:\n    route_selection_expression: $request.body.action\n    \
               stages: { hub: { connection_copies: 2 } }\n";
    let settings = format!(
        "drain: {{ grace_s: 1, window_s: 1 }}\n\
         principals:\n  app:\n    permissions: ['*/*/*']\n    token_sha256: [{}]\n    \
         hub_keys: [{{ key_file: hub.key }}]\n",
        Sha256::of(TOKEN.as_bytes())
    );
    let apis = backend_api(&recorder.url()) + hub;
    let mut cluster = Cluster::prepare(Options { nodes: 3, apis, settings });
    std::fs::write(cluster.folder().join("hub.key"), HUB_KEY).unwrap();
    for node in 0..3 {
        cluster.fix_ports(node);
        cluster.equip(node, release.clone());
    }
    cluster.bring_up(0..3).await;
    cluster
}
