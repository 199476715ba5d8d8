//! Records the calls that are rejected for their credentials or permissions, so that operators see
//! them in the metrics and in the node's list of recent failures.
//!
//! The records name only *stages* (instances of APIs) that are configured, never a name that a
//! caller has made up. So no caller can add a metric series or a kind of failure.

use std::net::IpAddr;
use std::sync::Arc;

use axum::http::Extensions;
use posthorn_api_gateway::failures::{FailedRequest, FailureKind, FailureReason, excerpt};
use posthorn_authorization::callers::{Caller, Denial, DenialLog, Denied};
use posthorn_base::clock::epoch_ms;
use posthorn_engine::entry_points::Engine;
use posthorn_stages::Stage;
use posthorn_telemetry::RejectionCause;
use posthorn_types::ids::ConnectionId;

use crate::checks::callers::remote::Remote;

pub(crate) const NO_CREDENTIALS: &str = "the call has no credentials";

/// Records rejected calls in the metrics and in the list of recent failures.
pub(crate) struct RejectionLog {
    engine: Arc<Engine>,
}

/// Marks a request as a call of the console. The console probes what its user may do, so its
/// rejections are not recorded.
#[derive(Clone)]
pub(crate) struct FromConsole;

/// A backend's call for the list of recent failures.
pub(crate) struct FailedCall<'a> {
    pub(crate) stage: Option<&'a Stage>,
    pub(crate) reason: FailureReason,
    /// The caller's address.
    pub(crate) address: Option<IpAddr>,
    /// The caller's principal, if it has authenticated.
    pub(crate) principal: Option<&'a str>,
    pub(crate) connection: Option<ConnectionId>,
    pub(crate) error: &'a str,
}

/// Counts a rejected call in the metrics.
pub(crate) fn count(engine: &Engine, stage: Option<&Arc<Stage>>, cause: RejectionCause) {
    let rejected = match stage {
        Some(stage) => &stage.metrics.calls_rejected,
        None => &engine.metrics().callers.rejected,
    };
    rejected.at(cause).increment(1);
}

impl RejectionLog {
    pub(crate) fn new(engine: Arc<Engine>) -> Arc<RejectionLog> {
        Arc::new(RejectionLog { engine })
    }

    /// Records a call whose caller could not be authenticated.
    ///
    /// `stage` is the stage that the request's path names. `fault` says why the credential is
    /// invalid, and is `None` if there was no credential.
    pub(crate) fn on_unauthenticated(
        &self,
        request: &Extensions,
        stage: Option<&Arc<Stage>>,
        fault: Option<&str>,
    ) {
        if request.get::<FromConsole>().is_some() {
            return;
        }

        let (cause, error) = match fault {
            Some(fault) => (RejectionCause::InvalidCredentials, fault),
            None => (RejectionCause::NoCredentials, NO_CREDENTIALS),
        };
        self.record(remote_ip(request), None, stage, cause, error);
    }

    /// Makes `caller` report its denials to this log from now on, unless the call comes from the
    /// console.
    pub(crate) fn watch_denials(self: &Arc<Self>, request: &Extensions, caller: &Caller) {
        if request.get::<FromConsole>().is_none() {
            caller.report_denials_to(self.clone(), remote_ip(request));
        }
    }

    /// Records that a principal lacks a permission. Use this if [`Self::watch_denials`] was not
    /// called for the request.
    pub(crate) fn on_denied(
        &self,
        request: &Extensions,
        principal: &str,
        stage: &Arc<Stage>,
        denied: Denied,
    ) {
        let cause = RejectionCause::Permission;
        self.record(remote_ip(request), Some(principal), Some(stage), cause, &denied.to_string());
    }

    fn record(
        &self,
        address: Option<IpAddr>,
        principal: Option<&str>,
        stage: Option<&Arc<Stage>>,
        cause: RejectionCause,
        error: &str,
    ) {
        count(&self.engine, stage, cause);
        let reason = match cause {
            RejectionCause::NoCredentials | RejectionCause::InvalidCredentials => {
                FailureReason::CallerCredentials
            }
            RejectionCause::Permission => FailureReason::CallerPermission,
            RejectionCause::Address => FailureReason::UnknownStage,
            RejectionCause::Body => FailureReason::PostFailed,
        };
        let stage = stage.map(Arc::as_ref);
        FailedCall { stage, reason, address, principal, connection: None, error }
            .list(&self.engine);
    }
}

impl FailedCall<'_> {
    pub(crate) fn list(self, engine: &Engine) {
        let FailedCall { stage, reason, address, principal, connection, error } = self;
        let api = stage.map(|stage| stage.identity.api_id.clone()).unwrap_or_default();
        let stage = stage.map(|stage| stage.identity.name.clone()).unwrap_or_default();
        let kind = FailureKind::in_stage(api, stage, None, reason);
        let from = address.map(|address| format!("from {address}: ")).unwrap_or_default();
        let principal = principal.map(|name| format!("principal `{name}`: ")).unwrap_or_default();
        let error = excerpt(&format!("{from}{principal}{error}"));
        let request =
            FailedRequest { at_ms: epoch_ms(), connection, error, ..FailedRequest::default() };
        engine.stages().failures.lock().record(kind, request);
    }
}

impl DenialLog for RejectionLog {
    fn record_denial(&self, principal: &str, address: Option<IpAddr>, denial: Denial<'_>) {
        let stages = self.engine.stages();
        let stage = stages.named(denial.api, denial.stage);
        self.record(address, Some(principal), stage, RejectionCause::Permission, denial.error);
    }
}

fn remote_ip(request: &Extensions) -> Option<IpAddr> {
    request.get::<Remote>().map(|remote| remote.ip)
}
