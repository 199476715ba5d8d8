//! Remembers the nodes that cannot connect to us, or we to them, because of their protocol version
//! or their cluster ID.

use std::collections::BTreeMap;

use posthorn_telemetry::RefusalCause;
use posthorn_types::ids::NodeId;
use tokio::sync::watch;

use super::hello::Rejection;

/// The number of nodes that are remembered. Further ones are ignored.
const NODES_MAX: usize = 1024;

/// The reason why each incompatible node was rejected. An entry is the same whichever side rejected
/// the other.
#[derive(Debug, Default)]
pub(crate) struct IncompatibleNodes(watch::Sender<BTreeMap<NodeId, Rejection>>);

impl IncompatibleNodes {
    pub(crate) fn subscribe(&self) -> watch::Receiver<BTreeMap<NodeId, Rejection>> {
        self.0.subscribe()
    }

    /// Records a rejection, if its cause is the protocol version or the cluster ID.
    pub(crate) fn on_rejected(&self, node: NodeId, rejection: &Rejection) {
        if !matches!(rejection.cause, RefusalCause::Version | RefusalCause::AnotherCluster) {
            return;
        }
        self.0.send_if_modified(|rejections| {
            if rejections.len() >= NODES_MAX && !rejections.contains_key(&node) {
                return false;
            }
            let previous = rejections.insert(node, rejection.clone());
            previous.as_ref() != Some(rejection)
        });
    }

    /// Removes a node that connected successfully.
    pub(crate) fn on_established(&self, node: NodeId) {
        self.0.send_if_modified(|rejections| rejections.remove(&node).is_some());
    }
}
