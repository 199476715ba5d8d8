//! The audit log: one line for each call that closes, bans or administers.
//!
//! The line is written when its [`Audit`] is dropped. So it is there also if the caller leaves before the answer.

use std::fmt::Display;
use std::net::IpAddr;

use axum::http::Extensions;
use posthorn_runtime::telemetry::AUDIT;
use tonic::{Request, Status};
use tracing::info;

use crate::authentication::caller_of;
use crate::listener::Remote;

/// A filter or a name can have kilobytes.
const AUDIENCE_BYTES_MAX: usize = 2048;

#[must_use]
pub(super) struct Audit {
    principal: String,
    address: Option<IpAddr>,
    call: &'static str,
    audience: String,
    /// The connections that the call has closed.
    count: Option<u64>,
    outcome: String,
}

impl Audit {
    /// `extensions` are those of the request.
    pub(super) fn new(principal: &str, extensions: &Extensions, call: &'static str) -> Audit {
        Audit {
            principal: principal.to_owned(),
            address: extensions.get::<Remote>().map(|remote| remote.ip),
            call,
            audience: String::new(),
            count: None,
            outcome: "rejected".to_owned(),
        }
    }

    pub(super) fn of_grpc<T>(request: &Request<T>, call: &'static str) -> Result<Audit, Status> {
        Ok(Audit::new(caller_of(request)?.name(), request.extensions(), call))
    }

    /// Call this before the first check, with the audience of the request. Then a rejected call has one, too.
    pub(super) fn about(mut self, audience: impl Display) -> Audit {
        self.audience = audience.to_string();
        self.audience.truncate(self.audience.floor_char_boundary(AUDIENCE_BYTES_MAX));
        self
    }

    /// The call is valid and allowed, and begins to act.
    pub(super) fn begin(mut self) -> Audit {
        "unknown: the caller has left".clone_into(&mut self.outcome);
        self
    }

    pub(super) fn end<T, E: Display>(mut self, result: Result<T, E>) -> Result<T, E> {
        self.outcome = result.as_ref().map_or_else(E::to_string, |_| "ok".to_owned());
        result
    }

    /// The same for a call that closes connections.
    pub(super) fn end_counted<T, E: Display>(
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
        let Audit { principal, address, call, audience, count, outcome } = &*self;
        let address = address.map(tracing::field::display);
        info!(target: AUDIT, principal, address, call, audience, count, outcome, "audited a call");
    }
}
