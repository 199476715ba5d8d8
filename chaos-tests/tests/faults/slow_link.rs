//! A node that was away receives the log in large messages, which take longer than a heartbeat.

use std::sync::Arc;

use futures_util::future::join_all;
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::hosts::{Host, Hosts};

#[test]
fn a_node_behind_a_slow_link_catches_up_with_many_connects() {
    let hosts = Arc::new(Hosts::build(2));
    hosts.run_outside(async || {
        let settings = "edge: { listen: \"{ip}:0\", insecure: true }\n";
        let mut cluster = Cluster::of(2).on(&hosts).voters(1).settings(settings).start().await;
        cluster.take(1).kill().await;

        // Clients that connect together share an entry of the log. These add up to a megabyte.
        let user_agent = "x".repeat(500);
        let headers = [("user-agent", user_agent.as_str())];
        for _ in 0..10 {
            let opened = join_all((0..200).map(|_| cluster.handshake("/dev", &headers))).await;
            assert!(opened.iter().all(Result::is_ok));
        }
        let mut client = cluster.client(0).await;
        let id = client.id().await;

        hosts.limit_inbound(Host::Node(1), 10);
        cluster.bring_up([1]).await;
        cluster.post(1, &id, "caught up").await.expect("the node knows the connection");
        assert_eq!(client.text().await, "caught up");
    });
}
