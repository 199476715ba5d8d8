//! Metrics of the callers of the API.

use metrics::Counter;

use crate::telemetry::metric_registry::{ByLabel, Registry, label};

pub(super) const CALLS_REJECTED: &str = "posthorn_api_calls_rejected_total";

pub struct CallerMetrics {
    /// Calls that name no configured stage.
    pub rejected: ByLabel<RejectionCause, Counter>,
    pub revoked: ByLabel<RevocationCause, Counter>,
    pub bans_rejected: Counter,
}

label! {
    /// The access that the caller of an open call has lost.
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
    }
}

impl CallerMetrics {
    pub(super) fn new(registry: &mut Registry) -> CallerMetrics {
        CallerMetrics {
            bans_rejected: registry.counter(
                "posthorn_bans_rejected_total",
                "Revocations and blocks that have failed because their API has too many bans.",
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
        }
    }
}
