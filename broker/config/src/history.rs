//! The memory for histories at a node.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The histories at this node. Stages say which groups and users have one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct HistorySettings {
    /// Memory for all histories of which this node has a copy. Near the limit, the largest lose their oldest messages.
    /// The default [grows with the node](operating.md#large-nodes).
    pub bytes_max: u64,
}

impl Default for HistorySettings {
    fn default() -> HistorySettings {
        HistorySettings { bytes_max: 256 * 1024 * 1024 }
    }
}
