//! The audit log: one line for each call that closes, bans, deploys or administers.
//!
//! The line is written when its [`Audit`] is dropped. So it is written even if the caller leaves
//! before the response. A call that is rejected before its method runs gets its line from
//! [`expect`].

use std::fmt::Display;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::http::Extensions;
use posthorn_authorization::callers::Caller;
use posthorn_telemetry::{AUDIT, REJECTED_CALL};
use tonic::{Request, Status};
use tracing::info;

use crate::checks::callers::authentication::authenticated_caller;
use crate::checks::callers::remote::Remote;

/// The length at which the *audience* (the description of a call's target) is cut off. A filter or
/// a name can have kilobytes.
const AUDIENCE_BYTES_MAX: usize = 2048;
const REJECTED: &str = "rejected";

/// The gRPC methods that create an [`Audit`].
const METHODS: [&str; 14] = [
    "BlockClients",
    "CloseConnections",
    "CreateClientToken",
    "DeleteConnection",
    "DeleteHistory",
    "Deploy",
    "DrainNode",
    "GetDiagnostics",
    "LiftBan",
    "RemoveNode",
    "RemoveStage",
    "RestoreBans",
    "RevokeTokens",
    "Tail",
];

/// The pending line of one call in the audit log, which is written when this is dropped. The
/// outcome is `rejected` until [`Audit::begin`] is called.
#[must_use]
pub(crate) struct Audit {
    principal: String,
    address: Option<IpAddr>,
    call: &'static str,
    /// A description of the call's target.
    audience: String,
    /// The number of connections that the call has closed.
    count: Option<u64>,
    outcome: String,
    /// Whether another `Audit` of the same request writes the line instead.
    is_replaced: AtomicBool,
}

/// Attaches a provisional [`Audit`] to a request. When the request is dropped, it is logged as
/// rejected, unless its method has created another `Audit`.
pub(crate) fn expect(
    request: &mut Extensions,
    principal: &str,
    call: &'static str,
    audience: &str,
) {
    let audit = Audit::new(principal, request, call).with_audience(audience);
    request.insert(Arc::new(audit));
}

/// Like [`expect`], for a gRPC call whose method is audited. The audience stays empty, because it
/// is in the unread body.
pub(crate) fn expect_grpc(request: &mut axum::extract::Request) {
    let method = request.uri().path().rsplit('/').next().unwrap_or_default();
    if let Some(call) = METHODS.into_iter().find(|call| *call == method)
        && let Some(caller) = request.extensions().get::<Caller>().cloned()
    {
        expect(request.extensions_mut(), caller.name(), call, "");
    }
}

impl Audit {
    /// Begins the line for a call, and replaces the provisional one in the request's `extensions`.
    pub(crate) fn new(principal: &str, extensions: &Extensions, call: &'static str) -> Audit {
        if let Some(expected) = extensions.get::<Arc<Audit>>() {
            expected.is_replaced.store(true, Ordering::Relaxed);
        }
        Audit {
            principal: principal.to_owned(),
            address: extensions.get::<Remote>().map(|remote| remote.ip),
            call,
            audience: String::new(),
            count: None,
            outcome: REJECTED.to_owned(),
            is_replaced: AtomicBool::new(false),
        }
    }

    pub(crate) fn for_grpc<T>(request: &Request<T>, call: &'static str) -> Result<Audit, Status> {
        debug_assert!(METHODS.iter().any(|method| call.starts_with(method)), "{call}");
        Ok(Audit::new(authenticated_caller(request)?.name(), request.extensions(), call))
    }

    /// Sets the audience. Call this before the first check, so that the line of a rejected call has
    /// the audience too.
    pub(crate) fn with_audience(mut self, audience: impl Display) -> Audit {
        self.audience = audience.to_string();
        self.audience.truncate(self.audience.floor_char_boundary(AUDIENCE_BYTES_MAX));
        self
    }

    /// Records that the call is valid and allowed, and begins to act. Its outcome is unknown until
    /// [`Audit::end`] is called.
    pub(crate) fn begin(mut self) -> Audit {
        "unknown: the caller has left".clone_into(&mut self.outcome);
        self
    }

    /// Writes the line with the call's outcome, and passes `result` through.
    pub(crate) fn end<T, E: Display>(mut self, result: Result<T, E>) -> Result<T, E> {
        self.outcome = match &result {
            Ok(_) => "ok".to_owned(),
            Err(error) => error.to_string(),
        };
        result
    }

    /// Like [`Audit::end`], for a call that closes connections. `count` extracts their number.
    pub(crate) fn end_counted<T, E: Display>(
        mut self,
        result: Result<T, E>,
        count: impl FnOnce(&T) -> u64,
    ) -> Result<T, E> {
        self.count = result.as_ref().ok().map(count);
        self.end(result)
    }
}

impl Drop for Audit {
    fn drop(&mut self) {
        let Audit { principal, address, call, audience, count, outcome, is_replaced } = &*self;
        if is_replaced.load(Ordering::Relaxed) {
            return;
        }
        let address = address.map(tracing::field::display);
        // Rejected calls have their own event name, by which the logger recognizes them.
        if outcome == REJECTED {
            info!(name: REJECTED_CALL, target: AUDIT, { principal, address, call, audience, outcome }, "audited a call");
        } else {
            info!(target: AUDIT, principal, address, call, audience, count, outcome, "audited a call");
        }
    }
}
