//! Removes a node from the cluster permanently when an operator requests it.

use posthorn_consensus::RemovalError;
use posthorn_types::ids::NodeId;

use crate::operator::{Operator, OperatorError};

impl Operator {
    pub async fn remove(&self, node: NodeId) -> Result<(), OperatorError> {
        self.consensus.remove(node).await.map_err(|error| match error {
            RemovalError::NoMember => OperatorError::UnknownNode(node),
            RemovalError::Refused => OperatorError::Indispensable(node),
            RemovalError::NoLeader(why) => OperatorError::NoLeader(why),
            RemovalError::Unknown(why) => OperatorError::Unknown(node, why),
        })
    }
}
