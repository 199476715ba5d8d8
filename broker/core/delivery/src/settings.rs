//! The settings and times that several components of this crate share.

use std::time::Duration;

use posthorn_cluster::directory::Directory;
use posthorn_cluster::membership::pacing::ASKED_RUNS_MAX;
use posthorn_session::protocol::Protocol;
use posthorn_types::ids::{DiskId, NodeId};

/// How often to call [`Delivery::review`](super::Delivery::review).
pub const REVIEW_INTERVAL: Duration = Duration::from_secs(1);
/// The number of connections that a scan visits before it yields its thread. That takes a fraction
/// of a millisecond.
pub const SLICE: usize = 256;
/// How long clients can still continue from their positions in a history (a topic's stored
/// messages) that has become empty and has no members. The time is long enough for users who come
/// back the next morning, or for their next shift.
pub const HISTORY_UNUSED_MAX: Duration = Duration::from_secs(24 * 3600);
/// The usual pause before a failed step is tried again.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Maximum time for a node to respond to a request for which it must change the cluster's directory
/// of connections.
pub(super) const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The settings of one node's [`Delivery`](super::Delivery).
#[derive(Debug, Clone, Copy)]
pub struct DeliverySettings {
    pub node: NodeId,
    /// Identifies the node's data directory. A node that was replaced has a new one, and does not
    /// have its predecessor's connections.
    pub disk: DiskId,
    /// A standby (the node that keeps a copy of a connection) counts as failed if it confirms no
    /// update of its copies for this long, and does not respond to probes either. A standby that
    /// responds to probes gets five times as long.
    pub standby_timeout: Duration,
    /// The reconnect timeout: how long a connection waits for its client to resume.
    pub recovery_timeout: Duration,
    /// The number of connections that a scan visits before it yields its thread. The limits for the
    /// backlogs of unfinished work are derived from it. A real node uses [`SLICE`].
    pub slice: usize,
    /// The number of threads that can work together on delivering one publish to this node's
    /// connections.
    pub workers: usize,
    pub sizes: ClusterSizes,
    /// The memory for all histories at this node.
    pub history_bytes_max: u64,
    /// How long an empty history without members keeps its positions valid. A real node uses
    /// [`HISTORY_UNUSED_MAX`].
    pub history_unused_max: Duration,
    /// The memory for idempotency keys.
    pub key_bytes_max: u64,
    /// Finds a client protocol by the name that the copy of a connection contains.
    pub find_protocol: FindProtocol,
}

/// The sizes beyond which a cluster works differently, counted in runs (one for each running node).
/// The simulation lowers them.
#[derive(Debug, Clone, Copy)]
pub struct ClusterSizes {
    /// Up to this many runs, a client's handshake notifies all runs directly of the topics that the
    /// client joins. In a larger cluster, that would cost more than waiting for a second commit of
    /// the directory.
    pub notified_runs_max: usize,
    /// Up to this many runs, a publisher may ask all runs for a publisher lease, and a watch of a
    /// topic's members asks all runs for their members.
    pub asked_runs_max: usize,
}

impl Default for ClusterSizes {
    fn default() -> ClusterSizes {
        ClusterSizes { notified_runs_max: 8, asked_runs_max: ASKED_RUNS_MAX }
    }
}

/// Looks up a client protocol by its name.
pub type FindProtocol = fn(&str) -> Option<&'static dyn Protocol>;

/// The time that a publish may take beyond its usual limit, in case all connections of the cluster
/// get it: 100 µs for each connection, and at most 50 s.
pub(super) fn fan_out_time(directory: &Directory) -> Duration {
    Duration::from_micros(100 * directory.len()).min(Duration::from_secs(50))
}
