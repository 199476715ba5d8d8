//! Announces this node's address: at the start of a [`NodeRun`], the node connects to every other
//! node.
//!
//! From those connections the others learn the node's current address, whatever DNS says. They also
//! close their connections to its previous process.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use posthorn_fabric::{Fabric, Peer};
use posthorn_proto::cluster::v1::Method;
use posthorn_types::ids::{NodeId, NodeRun};
use tracing::info;

use crate::raft::state_machine::Replica;

/// How long the announcement waits for nodes that do not respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Calls the current run of each other node once. A failure is only logged.
pub(crate) async fn announce(fabric: &Fabric, replica: &Replica, local: NodeRun) {
    let others = other_runs(replica, local.node);
    join_all(others.iter().map(|peer| async {
        let method = Method::Discover as u8;
        if let Err(error) = fabric.call(peer, method, Bytes::new(), RESPONSE_TIMEOUT).await {
            info!(node = %peer.node, %error, "cannot announce this node's address to another node");
        }
    }))
    .await;
}

/// Returns how to reach the current run of each node other than `local`.
pub(crate) fn other_runs(replica: &Replica, local: NodeId) -> Vec<Peer> {
    replica.read(|directory| {
        let others = directory.current_runs().filter(|(run, _)| run.node != local);
        others.map(|(run, record)| crate::peer_of(run, record)).collect()
    })
}
