//! The definitions of the broker's metrics.
//!
//! Each struct holds the handles of a group of metrics. Its constructor has the name and the help
//! text of each, which explain the fields. `label!` declares an enum of the values of one label.
//!
//! The help texts use the terms of the manual's glossary. In particular, the *owner* of a
//! connection is the node that holds it, and a *standby copy* at another node lets the connection
//! survive the owner's failure.

pub(super) mod api_limits;
pub(super) mod apis;
pub(super) mod arithmetic;
pub(super) mod callers;
pub(super) mod cells;
pub(super) mod clients;
mod close_causes;
pub(super) mod deployments;
pub(super) mod fabric;
pub(super) mod floods;
pub(super) mod interval_counts;
pub(super) mod load;
pub(super) mod loaded_files;
pub(super) mod outcomes;
pub(super) mod publishes;
pub(super) mod route_totals;
mod sources;
pub(super) mod storage;
pub(super) mod tls;

use metrics::{Counter, Gauge, Histogram};

use crate::logging::access_log::AccessLogs;
use crate::logging::log_limit;
use crate::metrics::callers::{CallerMetrics, ListenerMetrics};
pub use crate::metrics::close_causes::Closed;
use crate::metrics::fabric::FabricMetrics;
use crate::metrics::load::LoadMetrics;
use crate::metrics::publishes::PublishMetrics;
use crate::metrics::storage::StorageMetrics;
use crate::metrics::tls::TlsMetrics;
use crate::registry::metric_registry::{ByLabel, Registry, Values, label};
use crate::registry::striped_counter::StripedCounter;
use crate::traces::span_export::SpanMetrics;

/// The handles of all series. It also holds the access logs, because they are needed in the same
/// places.
pub struct Metrics {
    pub edge: EdgeMetrics,
    pub tls: TlsMetrics,
    /// The listener for backends.
    pub api: ListenerMetrics,
    /// The listener for metrics and the console.
    pub admin: ListenerMetrics,
    pub callers: CallerMetrics,
    pub integrations: IntegrationMetrics,
    pub posts: PostMetrics,
    pub publishes: PublishMetrics,
    pub directory: DirectoryMetrics,
    pub drain: DrainMetrics,
    pub load: LoadMetrics,
    pub fabric: FabricMetrics,
    pub storage: StorageMetrics,
    pub access_logs: AccessLogs,
    pub reloads: ReloadMetrics,
    pub spans: SpanMetrics,
}

/// Metrics of the *edge*: the clients' handshakes, connections and messages.
pub struct EdgeMetrics {
    pub connections: Gauge,
    pub opened: Counter,
    pub closed: ByLabel<Closed, Counter>,
    pub refused: ByLabel<Refused, Counter>,
    pub messages_received: StripedCounter,
    pub messages_sent: StripedCounter,
    pub messages_discarded: Counter,
    pub outbox_bytes: Gauge,
    pub handshakes: Gauge,
    pub handshake_seconds: Histogram,
    pub crowded: Gauge,
    pub relayed: Gauge,
    pub suspended: Gauge,
    pub recovered: Counter,
    pub copies: Gauge,
    pub protected: Gauge,
    pub unprotected: Gauge,
    pub taken_over: Counter,
}

/// Metrics of the calls to backends.
pub struct IntegrationMetrics {
    pub calls: ByLabel<Called, Counter>,
    pub call_seconds: Histogram,
    pub in_flight: Gauge,
    pub messages_dropped: Counter,
    pub waiting: Gauge,
}

/// Metrics of posts, which are messages from a backend to one connection.
pub struct PostMetrics {
    pub outcomes: ByLabel<Posted, Counter>,
    pub forwarded: ByLabel<Posted, Counter>,
    pub forward_seconds: ByLabel<Posted, Histogram>,
}

/// Metrics of `$disconnect` calls.
pub struct DisconnectMetrics {
    pub orphans_settled: Counter,
    pub pending: Gauge,
    pub given_up: Counter,
}

/// Metrics of the connection directory (the list of all connections and their owners), and of Raft,
/// which replicates it. An *orphan* is a connection of a failed node whose `$disconnect` call is
/// still due.
pub struct DirectoryMetrics {
    pub entries: Gauge,
    pub orphans: Gauge,
    pub disconnects: DisconnectMetrics,
    pub evictions: Counter,
    pub membership_steps: ByLabel<MembershipStep, Counter>,
    pub commit_seconds: Histogram,
    pub update_changes: Histogram,
    pub orphans_oldest_seconds: Gauge,
    pub lag_entries: Gauge,
    pub applied_index: Gauge,
    pub log_entries: Gauge,
    pub snapshot_index: Gauge,
    pub term: Gauge,
    pub leader_changes: Counter,
    pub is_leader: Gauge,
    pub voters: Gauge,
    pub is_ready: Gauge,
    pub protocol_version: Gauge,
    pub deployments_digest: Gauge,
    pub bans_digest: Gauge,
}

/// Metrics of a node's graceful shutdown.
pub struct DrainMetrics {
    pub phase: Gauge,
    pub connections_left: Gauge,
    pub closes: Counter,
}

/// Metrics of reloading the configuration and the certificates.
pub struct ReloadMetrics {
    pub definitions: ByLabel<Reloaded, Counter>,
    pub definitions_invalid: Gauge,
    pub certificates: ByLabel<Reloaded, Counter>,
}

label! {
    /// Why a handshake did not get the status 101.
    Refused {
        Malformed => "malformed",
        NotWebSocket => "not_websocket",
        UnknownStage => "unknown_stage",
        Origin => "origin",
        NotRecoverable => "not_recoverable",
        Unauthorized => "unauthorized",
        Parameters => "parameters",
        Throttled => "throttled",
        ByBackend => "by_backend",
        BackendFailed => "backend_failed",
        NotReady => "not_ready",
        Draining => "draining",
        Balance => "balance",
        TooFast => "too_fast",
        TooMany => "too_many",
        TooManyHandshakes => "too_many_handshakes",
        Memory => "memory",
        Overloaded => "overloaded",
        TooManyOfAddress => "too_many_of_address",
        TooManyOfStage => "too_many_of_stage",
        TimedOut => "timed_out",
        Tls => "tls",
        ClientLeft => "client_left",
        Revoked => "revoked",
        Blocked => "blocked",
    }
}

label! {
    /// The outcome of an integration call, which is a call to a backend.
    Called {
        Answered => "answered",
        Failed => "failed",
        TimedOut => "timed_out",
        Overloaded => "overloaded",
        QueuedTooLong => "queued_too_long",
    }
}

label! {
    /// The outcome of a post.
    Posted {
        Ok => "ok",
        Gone => "gone",
        TooSlow => "too_slow",
        KeyReused => "key_reused",
        Busy => "busy",
        Unavailable => "unavailable",
        Unknown => "unknown",
    }
}

label! {
    /// The kind of a change of the cluster's Raft membership.
    MembershipStep {
        Admit => "admit",
        Move => "move",
        Settle => "settle",
        HandOver => "hand_over",
        Promote => "promote",
        Demote => "demote",
        Replace => "replace",
        Dismiss => "dismiss",
    }
}

label! {
    /// The outcome of a reload.
    Reloaded {
        Applied => "applied",
        Refused => "refused",
    }
}

impl Metrics {
    /// Creates all handles. Install the recorder first; otherwise the handles record nothing.
    pub fn new(registry: &mut Registry) -> Metrics {
        // `begin` starts a section of the documentation, which lasts until the next `begin`.
        apis::describe(registry.begin("APIs"));
        crate::metrics::api_limits::describe(registry);
        crate::metrics::cells::describe(registry.begin("Cells"));
        log_limit::describe(registry.begin("Log"));
        crate::logging::streams::register_metrics(registry);
        Metrics {
            edge: EdgeMetrics::new(registry.begin("Clients")),
            tls: TlsMetrics::new(registry),
            api: ListenerMetrics::for_api(registry.begin("Callers")),
            admin: ListenerMetrics::for_admin(registry),
            callers: CallerMetrics::new(registry),
            integrations: IntegrationMetrics::new(registry.begin("Integrations")),
            posts: PostMetrics::new(registry.begin("Posts")),
            publishes: PublishMetrics::new(registry.begin("Publishes and histories")),
            directory: DirectoryMetrics::new(registry.begin("Directory and Raft")),
            load: LoadMetrics::new(registry.begin("Pauses and overload")),
            storage: StorageMetrics::new(registry.begin("Disk")),
            fabric: FabricMetrics::new(registry.begin("Between nodes")),
            drain: DrainMetrics::new(registry.begin("Shutdown")),
            access_logs: AccessLogs::new(registry.begin("Access logs")),
            reloads: ReloadMetrics::new(registry.begin("Reloads")),
            spans: SpanMetrics::new(registry.begin("Traces")),
        }
    }
}

impl EdgeMetrics {
    fn new(registry: &mut Registry) -> EdgeMetrics {
        EdgeMetrics {
            connections: registry
                .gauge("posthorn_connections", "WebSocket connections open at this node."),
            opened: registry.counter(
                "posthorn_connections_opened_total",
                "Handshakes that this node accepted with 101.",
            ),
            closed: registry.counters(
                "posthorn_connections_closed_total",
                "cause",
                "Connections of this node that ended, by cause.",
            ),
            refused: registry.counters(
                "posthorn_handshakes_refused_total",
                "cause",
                "Handshakes that this node did not accept with 101, by cause.",
            ),
            messages_received: registry.striped_counter(
                "posthorn_messages_received_total",
                "Messages received from clients.",
            ),
            messages_sent: registry.striped_counter(
                "posthorn_messages_sent_total",
                "Messages written to clients' sockets.",
            ),
            messages_discarded: registry.counter(
                "posthorn_messages_discarded_total",
                "Messages that were accepted for a client, but not sent before its connection \
                 ended.",
            ),
            outbox_bytes: registry.gauge(
                "posthorn_outbox_bytes",
                "Bytes of messages that wait to be written to clients' sockets, plus 64 bytes \
                 per message.",
            ),
            handshakes: registry
                .gauge("posthorn_handshakes", "Client handshakes in progress at this node."),
            handshake_seconds: registry.seconds(
                "posthorn_handshake_seconds",
                "Time from a complete handshake request to its 101 response, including the \
                 backend's time.",
            ),
            crowded: registry.gauge(
                "posthorn_crowded",
                "1 while this node sends clients to other nodes, because of `edge.balance`.",
            ),
            relayed: registry.gauge(
                "posthorn_clients_relayed",
                "Clients whose bytes this node relays to the owner of their connection.",
            ),
            suspended: registry.gauge(
                "posthorn_connections_suspended",
                "Connections of this node whose clients have lost their sockets and may resume.",
            ),
            recovered: registry.counter(
                "posthorn_connections_recovered_total",
                "Times that a client has resumed its connection at this node.",
            ),
            copies: registry.gauge(
                "posthorn_connection_copies",
                "Standby copies of other nodes' connections at this node.",
            ),
            protected: registry.gauge(
                "posthorn_connections_protected",
                "Connections of this node that continue at another node if this one fails.",
            ),
            unprotected: registry.gauge(
                "posthorn_connections_unprotected",
                "Connections of this node that should have a standby copy, but have had none for a second or more.",
            ),
            taken_over: registry.counter(
                "posthorn_connections_taken_over_total",
                "Connections that this node has taken over from another node.",
            ),
        }
    }
}

impl IntegrationMetrics {
    fn new(registry: &mut Registry) -> IntegrationMetrics {
        IntegrationMetrics {
            calls: registry.counters(
                "posthorn_integration_calls_total",
                "outcome",
                "Integration calls, by outcome.",
            ),
            call_seconds: registry
                .seconds("posthorn_integration_call_seconds", "Duration of integration calls."),
            messages_dropped: registry.counter(
                "posthorn_messages_dropped_total",
                "Clients' messages that reached no backend because their connection or node ended.",
            ),
            in_flight: registry
                .gauge("posthorn_integration_calls_in_flight", "Integration calls in progress."),
            waiting: registry.gauge(
                "posthorn_integration_calls_waiting",
                "Integration calls that wait because the integration's concurrency limit is \
                 reached.",
            ),
        }
    }
}

impl PostMetrics {
    fn new(registry: &mut Registry) -> PostMetrics {
        PostMetrics {
            outcomes: registry.counters(
                "posthorn_posts_total",
                "outcome",
                "Posts that backends sent to this node, by the outcome reported to them. \
                 `unknown` includes posts whose caller has given up.",
            ),
            forwarded: registry.counters(
                "posthorn_posts_forwarded_total",
                "outcome",
                "Posts that this node forwarded to the node that owns the connection, by \
                 outcome.",
            ),
            forward_seconds: registry.seconds_by(
                "posthorn_posts_forward_seconds",
                "outcome",
                "Time from forwarding a post to learning its outcome, by outcome.",
            ),
        }
    }
}

impl DisconnectMetrics {
    fn new(registry: &mut Registry) -> DisconnectMetrics {
        DisconnectMetrics {
            orphans_settled: registry.counter(
                "posthorn_orphans_settled_total",
                "$disconnect calls that this node completed for connections of ended node processes.",
            ),
            pending: registry.gauge(
                "posthorn_disconnects_pending",
                "$disconnect calls due at this node, including those in progress.",
            ),
            given_up: registry.counter(
                "posthorn_disconnects_given_up_total",
                "$disconnect calls that have failed and are no longer retried.",
            ),
        }
    }
}

impl DirectoryMetrics {
    fn new(registry: &mut Registry) -> DirectoryMetrics {
        DirectoryMetrics {
            entries: registry.gauge(
                "posthorn_directory_entries",
                "Connections of the whole cluster in this node's replica.",
            ),
            orphans: registry.gauge(
                "posthorn_directory_orphans",
                "Connections of ended node processes whose $disconnect call is still due, in the whole cluster.",
            ),
            disconnects: DisconnectMetrics::new(registry),
            evictions: registry.counter(
                "posthorn_evictions_total",
                "Node processes that this node evicted as leader because they stopped sending heartbeats.",
            ),
            membership_steps: registry.counters(
                "posthorn_membership_steps_total",
                "step",
                "Membership changes that this node made as leader, by kind.",
            ),
            commit_seconds: registry.seconds(
                "posthorn_directory_commit_seconds",
                "Time from proposing a directory update to its commit.",
            ),
            update_changes: registry.sizes(
                "posthorn_directory_update_changes",
                "Opened and closed connections per directory update.",
            ),
            orphans_oldest_seconds: registry.gauge(
                "posthorn_directory_orphans_oldest_seconds",
                "Time since this node first saw the oldest ended node process that still has $disconnect calls due.",
            ),
            lag_entries: registry.gauge(
                "posthorn_directory_lag_entries",
                "Committed log entries that this node's replica has not applied yet.",
            ),
            applied_index: registry.gauge(
                "posthorn_raft_applied_index",
                "The index of the last log entry that this node's replica applied.",
            ),
            log_entries: registry.gauge("posthorn_raft_log_entries", "Entries in this node's Raft log."),
            snapshot_index: registry.gauge(
                "posthorn_raft_snapshot_index",
                "The index of the last log entry in this node's newest snapshot.",
            ),
            term: registry.gauge("posthorn_raft_term", "This node's current Raft term."),
            leader_changes: registry.counter(
                "posthorn_raft_leader_changes_total",
                "Leader changes that this node has seen.",
            ),
            is_leader: registry
                .gauge("posthorn_raft_is_leader", "1 while this node is the leader."),
            voters: registry.gauge(
                "posthorn_raft_voters",
                "Voters of the cluster, including those that are down, as far as this node knows.",
            ),
            is_ready: registry.gauge(
                "posthorn_ready",
                "1 while this node is part of a quorum and can register connections.",
            ),
            protocol_version: registry.gauge(
                "posthorn_protocol_version",
                "The protocol version that the cluster uses, as far as this node knows.",
            ),
            deployments_digest: registry.gauge(
                "posthorn_deployments_digest",
                "A hash of this node's copy of the deployments. It is the same at all nodes that \
                 have caught up.",
            ),
            bans_digest: registry.gauge(
                "posthorn_bans_digest",
                "A hash of this node's copy of the bans. It is the same at all nodes that have \
                 caught up.",
            ),
        }
    }
}

impl DrainMetrics {
    fn new(registry: &mut Registry) -> DrainMetrics {
        DrainMetrics {
            phase: registry.gauge(
                "posthorn_drain_phase",
                "0 while this node serves. During a drain: 1 while load balancers notice, 2 \
                 while clients are closed, 3 while the last $disconnect calls complete, 4 while \
                 the node leaves the cluster.",
            ),
            connections_left: registry.gauge(
                "posthorn_drain_connections_left",
                "Connections that are still open during a drain of this node.",
            ),
            closes: registry.counter(
                "posthorn_drain_closes_total",
                "Clients that this node asked to disconnect during a drain.",
            ),
        }
    }
}

/// The name of the gauge that shows when the certificates of each section expire.
const CERTIFICATES_EXPIRE: &str = "posthorn_certificate_expiry_timestamp_seconds";

impl ReloadMetrics {
    /// Records when the certificates of a section of the configuration expire. `expires_at_s` is
    /// `None` if they never expire. `outcome` is `None` for the first load, and is counted for a
    /// reload.
    pub fn on_certificates(
        &self,
        section: &'static str,
        outcome: Option<Reloaded>,
        expires_at_s: Option<u64>,
    ) {
        if let Some(outcome) = outcome {
            self.certificates.at(outcome).increment(1);
        }
        let at_s = expires_at_s.map_or(f64::INFINITY, |at_s| at_s as f64);
        metrics::gauge!(CERTIFICATES_EXPIRE, "section" => section).set(at_s);
    }

    fn new(registry: &mut Registry) -> ReloadMetrics {
        crate::metrics::loaded_files::describe(registry);
        crate::metrics::deployments::describe(registry);
        registry.describe_gauges(
            CERTIFICATES_EXPIRE,
            vec![("section", Values::Closed(vec!["fabric", "edge.tls", "api.tls", "integrations"]))],
            "When the first certificate of a section of the configuration expires, in seconds since 1970.",
        );
        ReloadMetrics {
            definitions: registry.counters(
                "posthorn_config_reloads_total",
                "outcome",
                "Reloads of changed configuration files, by outcome.",
            ),
            definitions_invalid: registry.gauge(
                "posthorn_config_invalid",
                "1 while the configuration's files are invalid and the node serves earlier definitions, otherwise 0.",
            ),
            certificates: registry.counters(
                "posthorn_certificate_reloads_total",
                "outcome",
                "Reloads of changed certificate files, by outcome.",
            ),
        }
    }
}
