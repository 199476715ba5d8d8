//! Metrics of the backends and operators that call a node, and of the listeners that they connect
//! to. The help texts in the constructors explain the fields.

use metrics::{Counter, Gauge};
use posthorn_api_gateway::outcome::Outcome;

use crate::metrics::outcomes::FrequentOutcomes;
use crate::registry::metric_registry::{ByLabel, Registry, label};

pub(crate) const CALLS_REJECTED: &str = "posthorn_api_calls_rejected_total";

/// Metrics of the calls that are rejected or ended, and of the memory of calls.
pub struct CallerMetrics {
    /// Counts the rejected calls that name no configured *stage* (an instance of an API). It shares
    /// its metric with the counters of each stage, so it has empty labels `api` and `stage`.
    pub rejected: ByLabel<RejectionCause, Counter>,
    pub revoked: ByLabel<RevocationCause, Counter>,
    pub bans_rejected: Counter,
    pub busy: Counter,
    pub bytes: Gauge,
    posts_without_stage: FrequentOutcomes,
}

/// Metrics of the connections of one HTTP listener.
#[derive(Clone)]
pub struct ListenerMetrics {
    pub connections: Gauge,
    pub refused: ByLabel<ConnectionRefused, Counter>,
    pub idle_closed: Counter,
}

label! {
    /// Why a connection of an HTTP listener was closed without an authenticated call.
    ConnectionRefused {
        Full => "full",
        Displaced => "displaced",
        Unauthenticated => "unauthenticated",
    }
}

label! {
    /// The kind of access that a caller has lost while its call was open, which ends the call.
    RevocationCause {
        Credential => "credential",
        Permission => "permission",
    }
}

label! {
    /// Why a backend's call was rejected.
    RejectionCause {
        NoCredentials => "no_credentials",
        InvalidCredentials => "invalid_credentials",
        Permission => "permission",
        Address => "address",
        Body => "body",
    }
}

impl CallerMetrics {
    pub(crate) fn new(registry: &mut Registry) -> CallerMetrics {
        CallerMetrics {
            bans_rejected: registry.counter(
                "posthorn_bans_rejected_total",
                "Revocations and blocks that have failed because their API has too many bans.",
            ),
            busy: registry.counter(
                "posthorn_api_calls_busy_total",
                "Calls that got `BUSY` or 503 because this node had no memory left for calls or \
                 too many open streams, or because a post waited in vain behind earlier ones for \
                 the same node.",
            ),
            bytes: registry.gauge(
                "posthorn_api_call_bytes",
                "Memory of the backends' calls in progress, beyond 64 KiB for each connection. \
                 The limit is 192 MiB.",
            ),
            rejected: ByLabel::new(
                |cause| metrics::counter!(CALLS_REJECTED, "api" => "", "stage" => "", "cause" => cause),
            ),
            revoked: registry.counters(
                "posthorn_calls_revoked_total",
                "cause",
                "Streams and other open calls that this node has ended, because their caller's \
                 credential is no longer accepted, or because it has lost a permission.",
            ),
            posts_without_stage: FrequentOutcomes::for_posts_without_stage(),
        }
    }

    /// Counts a post whose stage is unknown.
    pub fn on_post(&self, outcome: Outcome) {
        self.posts_without_stage.count(outcome);
    }
}

impl ListenerMetrics {
    /// Creates the metrics of the listener for backends.
    pub(crate) fn for_api(registry: &mut Registry) -> ListenerMetrics {
        ListenerMetrics {
            connections: registry
                .gauge("posthorn_api_connections", "Connections to the API open at this node."),
            refused: registry.counters(
                "posthorn_api_connections_refused_total",
                "cause",
                "Connections to the API closed before a caller authenticated: `full` were \
                 rejected because busy callers held all slots; `displaced` made room \
                 for a newer connection; `unauthenticated` were open for too long.",
            ),
            idle_closed: registry.counter(
                "posthorn_api_idle_connections_closed_total",
                "Idle connections of authenticated callers that made room for newer ones.",
            ),
        }
    }

    /// Creates the metrics of the admin listener.
    pub(crate) fn for_admin(registry: &mut Registry) -> ListenerMetrics {
        ListenerMetrics {
            connections: registry.gauge(
                "posthorn_admin_connections",
                "Connections to the admin listener open at this node.",
            ),
            refused: registry.counters(
                "posthorn_admin_connections_refused_total",
                "cause",
                "Connections to the admin listener that this node closed: `displaced` made room \
                 for a newer connection; `unauthenticated` were open for too long, which is \
                 harmless because Prometheus reconnects.",
            ),
            // This listener has no such metric.
            idle_closed: Counter::noop(),
        }
    }
}
