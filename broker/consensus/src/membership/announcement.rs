//! At the start of a run, a node connects to every other node.
//!
//! From that connection the others learn its current address, whatever DNS answers. They also close
//! their connections to its previous process.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use posthorn_fabric::{Fabric, Peer};
use posthorn_proto::cluster::v1::Method;
use posthorn_types::ids::NodeRun;
use tracing::info;

use crate::raft::machine::Replica;

/// How long the announcement waits for nodes that do not answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) async fn announce(fabric: &Fabric, replica: &Replica, own: NodeRun) {
    let others: Vec<Peer> = replica.read(|directory| {
        let others = directory.current_runs().filter(|(run, _)| run.node != own.node);
        let peers = others.map(|(run, known)| Peer {
            node: run.node,
            disk: known.disk,
            address: known.fabric_address.clone(),
        });
        peers.collect()
    });
    join_all(others.iter().map(|peer| async {
        let method = Method::Discover as u8;
        if let Err(error) = fabric.call(peer, method, Bytes::new(), ANSWER_TIMEOUT).await {
            info!(node = %peer.node, %error, "cannot announce this node's address to another node");
        }
    }))
    .await;
}
