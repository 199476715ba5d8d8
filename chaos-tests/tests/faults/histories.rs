//! Publishers repeat their calls and readers join late, while nodes are killed, paused and cut off.

use std::sync::Arc;

use nix::sys::signal::Signal;
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::hosts::{Cut, Host, Hosts, Traffic};
use posthorn_chaos::readers::{self, Rooms};
use posthorn_chaos::server::Server;

#[test]
fn no_message_of_a_history_is_lost_doubled_or_out_of_order() {
    let _alone = crate::PROCESSORS.blocking_lock();
    let hosts = Arc::new(Hosts::build(3));
    hosts.run_outside(async || {
        let backend = Server::start_at((hosts.address(Host::Outside), 0).into(), readers::answer).await;
        let settings = "edge: { listen: '{ip}:0', insecure: true }\napi: { listen: '{ip}:0', insecure: true, allow_anonymous: true }\n";
        let apis = readers::apis(&backend.url(), "");
        let mut cluster = Cluster::of(3).on(&hosts).apis(apis).settings(settings).start().await;
        let mut rooms = Rooms::open(&cluster);
        rooms.go_on().await;
        rooms.go_on().await;
        for node in 0..3 {
            cluster.take(node).kill().await;
            println!("node {node} killed: the longest publish took {:?}", rooms.go_on().await);
            cluster.bring_up([node]).await;
            rooms.look_at(&cluster);
            recover(&cluster, &mut rooms).await;

            cluster.node(node).pause().await;
            println!("node {node} paused: {:?}", rooms.go_on().await);
            cluster.node(node).signal(Signal::SIGCONT);
            recover(&cluster, &mut rooms).await;

            let link = |step| Cut::between(Host::Node(node), Host::Node((node + step) % 3), Traffic::Fabric);
            hosts.cut(&[1, 2].map(link).concat());
            println!("node {node} cut off: {:?}", rooms.go_on().await);
            hosts.heal();
            recover(&cluster, &mut rooms).await;
        }
        rooms.finish().await;
    });
}

/// Waits until another node may fail.
async fn recover(cluster: &Cluster, rooms: &mut Rooms) {
    rooms.go_on().await;
    for node in 0..3 {
        cluster.wait_ready(node).await;
        cluster.await_metric(node, "posthorn_histories_unprotected", 0.0).await;
    }
}
