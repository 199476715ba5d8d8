//! Drains a node when an operator requests it.

use std::time::Duration;

use bytes::Bytes;
use posthorn_fabric::CallError;
use posthorn_proto::cluster::v1::Method;
use posthorn_types::ids::NodeId;

use crate::operator::{Operator, OperatorError};

/// How long the node may take to confirm that the drain has begun.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(2);

impl Operator {
    /// Returns once the drain of a node has begun. Repeating the request has no effect.
    pub async fn drain(&self, node: NodeId) -> Result<(), OperatorError> {
        let peer = self.peer(node)?;
        if node == self.consensus.node() {
            self.gateway.draining().begin();
            return Ok(());
        }
        let method = Method::Drain as u8;
        let begun = self.fabric.call(&peer, method, Bytes::new(), BEGIN_TIMEOUT).await;
        begun.map(drop).map_err(|error| match error {
            CallError::Unreachable(_) => OperatorError::Unreachable(node, error.to_string()),
            CallError::Refused(refusal) => OperatorError::refused(node, &refusal),
            CallError::Unknown(_) | CallError::TooLarge(_) => {
                OperatorError::Unknown(node, error.to_string())
            }
        })
    }
}
