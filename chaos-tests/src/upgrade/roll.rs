//! Rolling upgrades behind a load balancer, under load. Clients of a hub with two copies are part of each.

use std::sync::Arc;
use std::time::Duration;

use posthorn::fabric::PROTOCOL_VERSIONS;

use super::values::{self, Fleet};
use super::{PROCESSORS, TOKEN, principals};
use crate::backend::backend_api;
use crate::balancer::Balancer;
use crate::cluster::Cluster;
use crate::eventually;
use crate::history::{Event, History, Outcome};
use crate::hub_key::HUB_KEY;
use crate::load::{Listeners, Load, Plan};
use crate::members::{Members, Report};
use crate::oracle::{self, End};
use crate::process::Launch;
use crate::readers::{self, Rooms};
use crate::recorder::Recorder;
use crate::releases::Release;
use crate::reliable;
use crate::server::Server;

const CLIENTS: usize = 30;
const DELIVERY_MAX: Duration = Duration::from_secs(3);

/// A cluster that begins with an earlier release, and the clients of its hub.
struct Roll {
    cluster: Cluster,
    old: Release,
    listeners: Listeners,
    members: Members,
    _balancers: [Balancer; 2],
}

/// Plain clients connect, get posts and leave. None may be refused or lose a post.
pub async fn with_posts(release: Release) {
    let _alone = PROCESSORS.lock().await;
    let history = Arc::new(History::default());
    let recorder = Arc::new(Recorder::start(([127, 0, 0, 1], 0).into(), history.clone()).await);
    let mut roll = Roll::start(release, backend_api(&recorder.url())).await;
    let plan = Plan {
        clients_per_node: CLIENTS / 3,
        post_interval: Duration::from_millis(20),
        stay: Some(Duration::from_secs(8)),
        token: Some(TOKEN),
    };
    let mut load = Load::start(vec![roll.listeners; 3], history.clone(), recorder, &plan);
    roll.there_and_back(async |_| {
        eventually("all plain clients", || async { load.is_at_home().then_some(()) }).await;
    })
    .await;
    load.end().await;
    roll.cluster.await_metric(0, "posthorn_directory_entries", CLIENTS as f64).await;

    let records = history.records();
    let count = |is: fn(&Event) -> bool| records.iter().filter(|one| is(&one.event)).count();
    let posts = count(|event| matches!(event, Event::PostEnd { outcome: Outcome::Ok, .. }));
    let connects = count(|event| matches!(event, Event::Opened { .. }));
    let failed = count(|event| matches!(event, Event::OpenFailed { .. }));
    let lost = oracle::lost(&records, 0);
    println!(
        "{CLIENTS} plain clients: {posts} posts, {lost} lost; {connects} connects, {failed} refused"
    );
    assert_eq!(oracle::check(&records, End::InPeace), []);
    let exact = oracle::exact_counts(&records, 0);
    println!("publishes with an exact count: {exact:?}");
    assert!(exact.in_drains > 0, "no publish in a drain has an exact count");
    assert!(posts > 0 && connects > CLIENTS);
    assert_eq!([lost, failed], [0; 2]);
}

/// Backends publish to groups with histories, and more event streams join at each step. Each stream must get all
/// messages of its group, once and in one order.
pub async fn with_histories(release: Release) {
    let _alone = PROCESSORS.lock().await;
    let backend = Server::start(readers::answer).await;
    let mut roll = Roll::start(release, readers::apis(&backend.url(), "")).await;
    let mut rooms = Rooms::open_with(&roll.cluster, format!("Authorization: Bearer {TOKEN}\r\n"));
    roll.there_and_back(async |cluster| {
        println!("the longest publish took {:?}", rooms.go_on().await);
        for node in 0..3 {
            cluster.await_metric(node, "posthorn_histories_unprotected", 0.0).await;
        }
    })
    .await;
    rooms.finish().await;
}

/// Backends change and remove latest values, and more readers with two copies join at each step. No reader's value may
/// go back, and all readers must reach the last value of each key.
pub async fn with_values(release: Release) {
    let _alone = PROCESSORS.lock().await;
    let mut roll = Roll::start(release, values::API.to_owned()).await;
    let mut fleet = Fleet::start(roll.listeners);
    roll.there_and_back(async |cluster| {
        fleet.go_on().await;
        reliable::await_copies(cluster, CLIENTS + fleet.readers()).await;
        for node in 0..3 {
            cluster.await_metric(node, "posthorn_histories_unprotected", 0.0).await;
        }
    })
    .await;
    fleet.finish().await;
}

/// Leaders stop or fail. Both successors are of the other release than the leader, or one of each.
pub async fn with_elections(release: Release) {
    let old = release.launch();
    let mut cluster = Cluster::of(3).steady().prepare();
    cluster.equip(0, old.clone());
    cluster.bring_up(0..3).await;
    let (mut is_old, launches) = ([true, false, false], [Launch::default(), old]);
    for round in 0..4 {
        let leader = cluster.leader().await;
        for (step, other) in [(1, true), (2, round < 2)] {
            let node = (leader + step) % 3;
            is_old[node] = is_old[leader] != other;
            cluster.stop(node).await;
            cluster.equip(node, launches[usize::from(is_old[node])].clone());
            cluster.bring_up([node]).await;
        }
        if round == 3 {
            cluster.take(leader).kill().await;
        } else {
            cluster.stop(leader).await;
            let log =
                std::fs::read_to_string(cluster.config_path(leader).with_extension("log")).unwrap();
            assert!(
                log.contains("handed leadership over") && !log.contains("no other node leads"),
                "{log}"
            );
        }
        cluster.client(cluster.leader().await).await;
        cluster.bring_up([leader]).await;
    }
}

impl Roll {
    async fn start(release: Release, apis: String) -> Roll {
        let hub = "  hub:\n    route_selection_expression: $request.body.action\n    \
                   stages: { hub: { connection_copies: 2 } }\n";
        let settings = format!("drain: {{ grace_s: 1, window_s: 1 }}\n{}", principals());
        let old = release.launch();
        let mut cluster = Cluster::of(3).apis(apis + hub).settings(settings).prepare();
        for node in 0..3 {
            cluster.fix_ports(node);
            cluster.equip(node, old.clone());
        }
        cluster.bring_up(0..3).await;
        let edge = Balancer::start(&cluster, "edge").await;
        let api = Balancer::start(&cluster, "api").await;
        let listeners = Listeners { edge: edge.address, api: api.address };
        let members = Members::start(listeners, TOKEN, HUB_KEY, CLIENTS);
        Roll { cluster, old: release, listeners, members, _balancers: [edge, api] }
    }

    /// Upgrades two nodes, downgrades them, and upgrades all. `settle` waits until the next node may stop.
    async fn there_and_back(&mut self, mut settle: impl AsyncFnMut(&Cluster)) {
        let (old, new) = (self.old.launch(), Launch::default());
        let there_and_back = [(0, &new), (1, &new), (1, &old), (0, &old)];
        for (node, release) in there_and_back.into_iter().chain([2, 1, 0].map(|node| (node, &new)))
        {
            self.await_copies().await;
            settle(&self.cluster).await;
            self.await_protocol(self.old.protocol).await;
            self.cluster.stop(node).await;
            self.cluster.equip(node, release.clone());
            self.cluster.bring_up([node]).await;
        }
        self.await_protocol(PROTOCOL_VERSIONS.max).await;
        self.await_copies().await;
        settle(&self.cluster).await;
        // So that the report covers the last step.
        tokio::time::sleep(DELIVERY_MAX).await;
        let Report { accepted, missing, disordered, ended, refused } =
            self.members.report(DELIVERY_MAX);
        println!(
            "{CLIENTS} clients with two copies: {accepted} messages each, {missing} missing, \
             {disordered} repeated or late; {refused} returns refused, {ended} connections ended"
        );
        assert!(accepted > 0);
        assert_eq!([missing, disordered, refused, ended], [0; 4]);
    }

    async fn await_protocol(&self, version: u32) {
        for node in 0..3 {
            self.cluster.await_metric(node, "posthorn_protocol_version", version.into()).await;
        }
    }

    async fn await_copies(&self) {
        let are_safe = || async { self.members.are_safe().await.then_some(()) };
        eventually("all clients of the hub and their copies", are_safe).await;
    }
}
