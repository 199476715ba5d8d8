//! Metrics of the *fabric*: the connections between nodes. The help texts in the constructors
//! explain the fields.
//!
//! A *post* is a backend's message for one client. A node forwards it to the client's *owner*, the
//! node that holds the client's connection. Posts travel in *frames* on a *lane*, an ordered
//! channel from one node to another. *Control calls* are requests such as Raft's messages.

use metrics::{Counter, Gauge};

use crate::registry::metric_registry::{ByLabel, Registry, label};

/// Metrics of the connections between nodes, and of their control calls and lanes.
#[derive(Clone)]
pub struct FabricMetrics {
    pub connections: ByLabel<Purpose, Gauge>,
    pub dialed: ByLabel<Purpose, Counter>,
    pub accepted: ByLabel<Purpose, Counter>,
    pub dials_failed: Counter,
    pub refused: ByLabel<RefusalCause, Counter>,
    pub retries_demanded: Counter,
    pub bytes: ByLabel<Direction, Counter>,
    pub calls: ByLabel<Direction, Counter>,
    pub frames: ByLabel<Direction, Counter>,
    pub answers: ByLabel<Direction, Counter>,
    pub lane_bytes: ByLabel<Direction, Counter>,
    pub lanes_resumed: Counter,
    pub lanes_lost: Counter,
    pub lanes_full: Counter,
    pub lanes_broken: Counter,
    pub paths: PathMetrics,
}

/// Metrics of the datagrams that travel through a third node, or through another thread.
#[derive(Clone)]
pub struct PathMetrics {
    pub links_broken: Gauge,
    pub datagrams_carried: Counter,
    pub datagrams_handed_over: Counter,
}

label! {
    /// The purpose of a connection between two nodes. Each has its own connection, so that bulk
    /// traffic never delays a heartbeat.
    Purpose {
        Control => "control",
        Posts => "posts",
        /// The bytes of clients that have reconnected to one node, while another node owns their
        /// connection.
        Clients => "clients",
    }
}

label! {
    /// Why another node was rejected, whichever side dialed.
    RefusalCause {
        NoCertificate => "no_certificate",
        /// The certificate was not issued by our authority, or not for this use.
        UntrustedCertificate => "untrusted_certificate",
        /// The certificate has expired or is not valid yet.
        ExpiredCertificate => "expired_certificate",
        RevokedCertificate => "revoked_certificate",
        /// The certificate names no node, or several.
        NoNodeName => "no_node_name",
        /// The certificate names a node of a cluster with another name.
        AnotherClusterName => "another_cluster_name",
        /// The certificate names another node than the dialed one, or than the peer's
        /// *introduction* (its first message) does.
        AnotherNode => "another_node",
        /// No common protocol version.
        Version => "version",
        /// The peer has another cluster ID.
        AnotherCluster => "another_cluster",
        /// The peer has another `cluster.generation`.
        AnotherGeneration => "another_generation",
        /// The peer has another `cell.id`.
        AnotherCell => "another_cell",
        /// The introduction was invalid or did not arrive in time.
        MalformedHello => "malformed_hello",
        /// TLS or QUIC failed before another cause was known.
        FailedHandshake => "failed_handshake",
        /// A limit on connections is reached.
        TooMany => "too_many",
        /// The node may not make this request.
        NotAuthorized => "not_authorized",
    }
}

label! {
    /// The direction of traffic, as seen from this node.
    Direction {
        Sent => "sent",
        Received => "received",
    }
}

impl FabricMetrics {
    pub fn new(registry: &mut Registry) -> FabricMetrics {
        FabricMetrics {
            connections: registry.gauges(
                "posthorn_fabric_connections",
                "purpose",
                "Open connections to and from other nodes.",
            ),
            dialed: registry.counters(
                "posthorn_fabric_connections_dialed_total",
                "purpose",
                "Connections that this node established to other nodes.",
            ),
            accepted: registry.counters(
                "posthorn_fabric_connections_accepted_total",
                "purpose",
                "Connections that this node accepted from other nodes.",
            ),
            dials_failed: registry
                .counter("posthorn_fabric_dials_failed_total", "Failed connection attempts to other nodes."),
            refused: registry.counters(
                "posthorn_peers_refused_total",
                "cause",
                "Connections and requests from other nodes that this node rejected, by cause.",
            ),
            retries_demanded: registry.counter(
                "posthorn_fabric_address_proofs_demanded_total",
                "Connection attempts that had to prove their source address first (QUIC Retry).",
            ),
            bytes: registry.counters(
                "posthorn_fabric_bytes_total",
                "direction",
                "Bytes of all UDP datagrams between nodes. Up to five seconds old.",
            ),
            calls: registry.counters(
                "posthorn_fabric_calls_total",
                "direction",
                "Control calls and uploads between nodes.",
            ),
            frames: registry.counters(
                "posthorn_fabric_frames_total",
                "direction",
                "Frames with posts between nodes. A resent frame counts again.",
            ),
            answers: registry.counters(
                "posthorn_fabric_answers_total",
                "direction",
                "Responses to frames. A resent response counts again.",
            ),
            lane_bytes: registry.counters(
                "posthorn_fabric_lane_bytes_total",
                "direction",
                "Bytes of posts and their responses between nodes.",
            ),
            lanes_resumed: registry.counter(
                "posthorn_fabric_lanes_resumed_total",
                "Lanes (ordered channels for posts to another node) that resumed after a lost connection.",
            ),
            lanes_lost: registry.counter(
                "posthorn_fabric_lanes_lost_total",
                "Lanes to other nodes whose session was lost with posts in progress.",
            ),
            lanes_full: registry.counter(
                "posthorn_fabric_lanes_full_total",
                "Posts rejected because the lane to the owner's node was full.",
            ),
            lanes_broken: registry.counter(
                "posthorn_fabric_lanes_broken_total",
                "Lane streams closed because the other node violated the protocol.",
            ),
            paths: PathMetrics::new(registry),
        }
    }
}

impl PathMetrics {
    fn new(registry: &mut Registry) -> PathMetrics {
        PathMetrics {
            links_broken: registry.gauge(
                "posthorn_fabric_links_broken",
                "Other nodes whose datagrams reach this node only through a third node.",
            ),
            datagrams_carried: registry.counter(
                "posthorn_fabric_datagrams_carried_total",
                "Datagrams that this node passed on between two other nodes.",
            ),
            datagrams_handed_over: registry.counter(
                "posthorn_fabric_datagrams_handed_over_total",
                "Datagrams that Raft's thread received for the workers, or the reverse. It grows with the posts only \
                 while a link is broken, or if the system cannot give the workers a socket of their own.",
            ),
        }
    }
}
