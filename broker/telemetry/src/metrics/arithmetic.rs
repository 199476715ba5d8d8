//! Equations between a node's metrics, for documentation and tests.

/// A relation between metrics. It holds only for an idle node, because the series are not read at
/// the same moment.
#[derive(Debug, Clone, Copy)]
pub struct Equation {
    /// Sums and differences of series, with `=` or `>=` between them. A name stands for the sum of
    /// all series with that name. A name with a label stands for the sum of those that have the
    /// label.
    pub text: &'static str,
    /// An explanation of the equation, for the manual.
    pub meaning: &'static str,
}

/// All equations that a node's metrics satisfy.
pub const ARITHMETIC: &[Equation] = &[
    Equation {
        text: "posthorn_connections_opened_total - posthorn_connections_closed_total \
               = posthorn_connections",
        meaning: "opened minus closed connections are the open ones",
    },
    Equation {
        text: "posthorn_api_client_connections = posthorn_connections",
        meaning: "each connection belongs to a stage",
    },
    Equation {
        text: "posthorn_messages_received_total >= posthorn_api_messages_total{direction=\"received\"}",
        meaning: "the difference is binary messages that their stage rejects",
    },
    Equation {
        text: "posthorn_api_messages_total{direction=\"sent\"} >= posthorn_messages_sent_total",
        meaning: "the difference is messages whose client disconnected before they were written",
    },
    Equation {
        text: "posthorn_integration_calls_total = posthorn_integration_call_seconds_count",
        meaning: "each completed call is counted with its duration",
    },
    Equation {
        text: "posthorn_posts_forwarded_total >= posthorn_posts_forward_seconds_count",
        meaning: "the difference is posts rejected because the lane to the owner's node was full",
    },
    Equation {
        text: "posthorn_integration_calls_total = posthorn_api_integration_latency_seconds_count",
        meaning: "each call belongs to a route; authorizers are not integrations",
    },
    Equation {
        text: "posthorn_fabric_connections_dialed_total + posthorn_fabric_connections_accepted_total \
               >= posthorn_fabric_connections",
        meaning: "the difference is connections that have ended",
    },
    Equation {
        text: "posthorn_raft_log_entries >= posthorn_raft_applied_index - posthorn_raft_snapshot_index",
        meaning: "every entry that is not in a snapshot is in the log",
    },
    Equation {
        text: "posthorn_directory_entries - posthorn_directory_orphans = posthorn_connections",
        meaning: "with the right side summed over all nodes: the directory has every connection",
    },
    Equation {
        text: "posthorn_raft_is_leader = 1",
        meaning: "with the left side summed over all nodes: exactly one node leads",
    },
];
