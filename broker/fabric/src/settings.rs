//! Settings and limits of the *fabric*: the QUIC connections from this node to the other nodes, its
//! *peers*.
//!
//! The fabric carries *control calls* (such as Raft's messages) and *posts*. A *frame* is a message
//! that a node posts to a peer. The peer *acknowledges* a frame when it has received it, and later
//! sends its response, the *answer*. Frames travel through *lanes*, which are channels that keep
//! their order.

use std::net::SocketAddr;
use std::time::Duration;

use posthorn_types::ids::{CellId, ClusterName, NodeId};
use tokio::runtime::Handle;

use super::lane::{InFlightLimits, UNREPORTED_BYTES_MAX};
use super::tls::TlsFiles;
use crate::connections::hello::{PROTOCOL_VERSIONS, ProtocolVersions};

/// The identity, addresses, timeouts and limits of a node's fabric.
#[derive(Debug, Clone)]
pub struct FabricSettings {
    /// The UDP address for all traffic between nodes.
    pub listen: SocketAddr,
    /// The address at which other nodes should reach this one. `None` if this node advertises a DNS
    /// name instead of an IP address.
    pub advertised: Option<SocketAddr>,
    /// Whether a peer's DNS name may resolve to an address that is translated on the way (NAT),
    /// like that of a Kubernetes Service. This node then first asks for the peer's real address,
    /// from a temporary port (see `discovery::locate`). So responses must be able to reach any port
    /// of this node.
    pub names_may_be_translated: bool,
    pub node: NodeId,
    pub cluster: ClusterName,
    /// The files with the certificates and the key for TLS.
    pub files: TlsFiles,
    /// The name of this release, as people read it.
    pub software: String,
    /// The protocol versions that this node supports.
    pub versions: ProtocolVersions,
    /// The version beyond which the leader must not raise the cluster, if there is one.
    pub version_held: Option<u32>,
    /// How often the dialer of an idle connection sends a keep-alive.
    pub keep_alive: Duration,
    /// A connection is lost if nothing was received for this long.
    pub idle_timeout: Duration,
    /// In a large cluster, a connection that carries nothing is closed after one to two times this
    /// duration. `connections::idle_links` has the exceptions.
    pub unused_max: Duration,
    /// Maximum time from a connection's first packet until the peer has introduced itself, by
    /// sending its identity.
    pub dial_timeout: Duration,
    /// A lane without a connection is forgotten after this time. Frames that were sent on it and
    /// not answered then have an unknown outcome.
    ///
    /// Must be much longer than a node's *lease* (how long it may work without hearing from the
    /// leader). The leader evicts a node that stays away beyond its lease, and that node returns as
    /// a new run. Once the lane is forgotten, the new run is the only sign that the peer was away.
    pub lane_forgotten_after: Duration,
    /// How long a peer that was given up may be silent before the frames that were sent to it fail.
    /// Earlier silence counts too, so the frames for a crashed peer usually fail at once.
    pub last_answers_silence_max: Duration,
    pub limits: FabricLimits,
    /// The setting `cluster.generation`. Peers with another number are rejected.
    pub generation: u32,
    /// The *cell* (one of several linked clusters) of this node. Peers of another cell are
    /// rejected.
    pub cell: CellId,
    /// The runtime for control calls and their connections. Posts stay in the runtime that binds
    /// the fabric. `None` uses that runtime for both.
    pub control_plane: Option<Handle>,
    /// The number of threads in the runtime for posts.
    pub workers: usize,
}

/// Upper bounds for the connections, streams and memory of the fabric.
#[derive(Debug, Clone)]
pub struct FabricLimits {
    /// Concurrent handshakes. Further connections are rejected. Once a quarter of this limit is in
    /// use, peers must first prove that they can receive at their address.
    pub handshakes_max: usize,
    /// Accepted connections. Further ones are rejected.
    pub connections_max: usize,
    /// Peers that we connect to. Further ones are unreachable.
    pub peers_max: usize,
    /// Concurrent calls and uploads per connection. Further ones wait.
    pub streams_max: u32,
    /// Size of a request, an upload's header or a response. Larger ones are rejected.
    pub call_bytes_max: usize,
    /// Total size of the requests held for one connection. Further requests are read once earlier
    /// ones have been answered.
    pub call_bytes_held_max: usize,
    /// Size of a posted frame. Larger ones are rejected. A frame that exceeds the peer's limit is
    /// not sent.
    pub frame_bytes_max: usize,
    /// Size of the answer to a post. A larger answer is dropped, and the outcome of the post is
    /// unknown. The smaller limit of both sides applies.
    pub answer_bytes_max: usize,
    /// Frames held for a peer in all its lanes, either waiting or unanswered. Further posts are
    /// rejected.
    pub lane_frames_max: usize,
    /// Bytes of frames held for a peer, either waiting or not yet acknowledged. Further posts are
    /// rejected. A node with more than four lanes to each peer allows this much for every four
    /// lanes.
    pub lane_bytes_max: usize,
    /// Unanswered frames per lane. Further frames wait. The smaller limit of both sides applies.
    pub lane_unanswered_max: u64,
    /// Bytes of frames sent on a lane and not yet acknowledged. Further frames wait.
    pub lane_unreceived_bytes_max: usize,
}

/// A limit is out of range, or the limits contradict each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FabricLimitsError {
    #[error("{0} must be at least 1")]
    Zero(&'static str),
    #[error("{0} must be at most {1}")]
    TooLarge(&'static str, usize),
    #[error("call_bytes_held_max must be at least call_bytes_max")]
    CallOverHeld,
    #[error("lane_bytes_max must be at least frame_bytes_max")]
    FrameOverLane,
    #[error("lane_unreceived_bytes_max must be at least frame_bytes_max + {0}")]
    FrameOverWindow(usize),
    #[error("keep_alive must be less than half of idle_timeout, and neither may be zero")]
    KeepAlive,
}

impl FabricSettings {
    /// Returns the default settings for a node.
    pub fn new(
        listen: SocketAddr,
        node: NodeId,
        cluster: ClusterName,
        files: TlsFiles,
    ) -> FabricSettings {
        FabricSettings {
            listen,
            advertised: None,
            names_may_be_translated: false,
            node,
            cluster,
            files,
            software: concat!("posthorn ", env!("CARGO_PKG_VERSION")).to_owned(),
            versions: PROTOCOL_VERSIONS,
            version_held: None,
            keep_alive: Duration::from_secs(1),
            idle_timeout: Duration::from_secs(5),
            unused_max: Duration::from_secs(10),
            dial_timeout: Duration::from_secs(2),
            lane_forgotten_after: Duration::from_secs(60),
            last_answers_silence_max: Duration::from_secs(3),
            limits: FabricLimits::default(),
            generation: 0,
            cell: CellId::default(),
            control_plane: None,
            workers: Handle::try_current().map_or(1, |runtime| runtime.metrics().num_workers()),
        }
    }

    /// Validates the timeouts and the limits.
    pub(super) fn check(&self) -> Result<(), FabricLimitsError> {
        let is_keep_alive_valid =
            !self.keep_alive.is_zero() && self.keep_alive * 2 < self.idle_timeout;
        if !is_keep_alive_valid {
            return Err(FabricLimitsError::KeepAlive);
        }
        self.limits.check()
    }

    /// Returns how much of a lane may be in flight.
    pub(super) fn in_flight_limits(&self) -> InFlightLimits {
        InFlightLimits {
            unanswered_max: self.limits.lane_unanswered_max,
            unreceived_bytes_max: self.limits.lane_unreceived_bytes_max,
        }
    }
}

impl FabricLimits {
    fn check(&self) -> Result<(), FabricLimitsError> {
        let FabricLimits {
            handshakes_max,
            connections_max,
            peers_max,
            streams_max,
            call_bytes_max,
            call_bytes_held_max,
            frame_bytes_max,
            answer_bytes_max,
            lane_frames_max,
            lane_bytes_max,
            lane_unanswered_max,
            lane_unreceived_bytes_max,
        } = self.clone();

        // The name, the value and the maximum of each limit.
        let ranges = [
            ("handshakes_max", handshakes_max, 1 << 16),
            ("connections_max", connections_max, 1 << 20),
            ("peers_max", peers_max, 1 << 20),
            ("streams_max", streams_max as usize, 1 << 16),
            ("call_bytes_max", call_bytes_max, 1 << 28),
            ("call_bytes_held_max", call_bytes_held_max, 1 << 31),
            ("frame_bytes_max", frame_bytes_max, 1 << 28),
            ("answer_bytes_max", answer_bytes_max, 1 << 28),
            ("lane_frames_max", lane_frames_max, 1 << 28),
            ("lane_bytes_max", lane_bytes_max, 1 << 40),
            ("lane_unreceived_bytes_max", lane_unreceived_bytes_max, 1 << 40),
            ("lane_unanswered_max", usize::try_from(lane_unanswered_max).unwrap_or(0), 1 << 24),
        ];
        for (name, value, max) in ranges {
            if value == 0 {
                return Err(FabricLimitsError::Zero(name));
            }
            if value > max {
                return Err(FabricLimitsError::TooLarge(name, max));
            }
        }

        if call_bytes_held_max < call_bytes_max {
            return Err(FabricLimitsError::CallOverHeld);
        }
        if lane_bytes_max < frame_bytes_max {
            return Err(FabricLimitsError::FrameOverLane);
        }
        // The receiver may delay an acknowledgment for `UNREPORTED_BYTES_MAX` bytes. One more frame
        // must still fit.
        if lane_unreceived_bytes_max < frame_bytes_max + UNREPORTED_BYTES_MAX {
            return Err(FabricLimitsError::FrameOverWindow(UNREPORTED_BYTES_MAX));
        }
        Ok(())
    }
}

impl Default for FabricLimits {
    fn default() -> FabricLimits {
        FabricLimits {
            handshakes_max: 64,
            connections_max: 4096,
            peers_max: 1024,
            streams_max: 256,
            call_bytes_max: 8 * 1024 * 1024,
            call_bytes_held_max: 64 * 1024 * 1024,
            // A message of 1 MiB may take six times as much in JSON.
            frame_bytes_max: 7 * 1024 * 1024,
            answer_bytes_max: 1024 * 1024,
            lane_frames_max: 64 * 1024,
            lane_bytes_max: 64 * 1024 * 1024,
            // The answer to a broadcast may wait for replicated data that travels in the other
            // direction. The limit is high, so that this data does not find its lane full.
            lane_unanswered_max: 64 * 1024,
            lane_unreceived_bytes_max: 8 * 1024 * 1024,
        }
    }
}
