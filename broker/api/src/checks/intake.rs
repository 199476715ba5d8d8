//! The *intake*: the checks of an authenticated gRPC or JSON call before its body is read.
//!
//! The intake charges the call to the rate limits and to the node's memory for calls, and checks
//! its headers and its query. So a request whose body does not parse is throttled like any other. A
//! stream of *posts* (messages to one connection) or publishes is charged for each of its requests
//! instead.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use http_body_util::{BodyExt as _, Limited};
use posthorn_auth::principal::Verb;
use posthorn_authorization::callers::{Caller, Denied};
use posthorn_engine::entry_points::Engine;
use tonic::Status;

use crate::checks::bodies::Transcoded;
use crate::checks::bodies::call_charge::CallCharge;
use crate::checks::bodies::framing;
use crate::checks::bodies::request_sizes::RequestSizes;
use crate::checks::callers::audit;
use crate::checks::descriptors::{
    ADMIN_SERVICE, BAN_SERVICE, CELL_SERVICE, CONNECTION_SERVICE, DEPLOYMENT_SERVICE, service_name,
};
use crate::checks::grpc_status::ApiError;
use crate::checks::inputs::queries;

/// How long a rejection waits for the body of its request.
const REJECTED_BODY_WAIT_MAX: Duration = Duration::from_secs(1);

/// Accepts or rejects a call before its body is read.
#[derive(Clone)]
pub(crate) struct Intake {
    pub(crate) engine: Arc<Engine>,
    pub(crate) sizes: RequestSizes,
}

/// Reads and discards the body of a rejected request. Otherwise its connection might close, and a
/// caller that is still sending would not get the error.
pub(crate) async fn drop_body(body: Body, bytes_max: usize) {
    let mut rest = Limited::new(body, bytes_max);
    let _ = tokio::time::timeout(REJECTED_BODY_WAIT_MAX, async {
        while let Some(Ok(_)) = rest.frame().await {}
    })
    .await;
}

impl Intake {
    /// Checks a call, and prepares it for its gRPC service.
    ///
    /// Returns the call's memory charge, if it has one. Keep it until the service has responded.
    pub(crate) fn accept(
        &self,
        request: &mut Request,
    ) -> Result<Option<Arc<CallCharge>>, ApiError> {
        // If the method is audited, a rejection by the checks below gets a line in the audit log.
        audit::expect_grpc(request);
        self.check(request)?;
        let charge = self.charge_memory(request)?;
        framing::limit_messages(request, self.sizes.for_path(request.uri().path()));
        Ok(charge)
    }

    /// Discards the body of a rejected call, unless it is transcoded, and returns the response with
    /// the error.
    pub(crate) async fn reject(&self, request: Request, error: ApiError) -> Response {
        // Reading a transcoded body would convert it, which is needless work for a rejected call.
        if request.extensions().get::<Transcoded>().is_none() {
            let bytes_max = framing::PREFIX_BYTES + self.sizes.for_path(request.uri().path());
            drop_body(request.into_body(), bytes_max).await;
        }
        Status::from(error).into_http()
    }

    /// Charges the call to the node's memory, and adds the charge to the request's extensions.
    ///
    /// Returns `None` for health checks, which have no caller. Also returns `None` for calls of
    /// other *cells* (linked clusters), which have their own limits.
    fn charge_memory(&self, request: &mut Request) -> Result<Option<Arc<CallCharge>>, ApiError> {
        let path = request.uri().path();
        let extensions = request.extensions();
        if extensions.get::<Caller>().is_none() || service_name(path) == CELL_SERVICE {
            return Ok(None);
        }

        let charge = if framing::takes_stream(path) {
            CallCharge::for_stream(&self.engine, extensions)?
        } else {
            let extra_bytes = 0;
            CallCharge::new(&self.engine, extensions, extra_bytes)?
        };
        let charge = Arc::new(charge);
        request.extensions_mut().insert(charge.clone());
        Ok(Some(charge))
    }

    /// Checks the permission and the rate limits of a call with a single request, and the query and
    /// headers of any call.
    fn check(&self, request: &Request) -> Result<(), ApiError> {
        // A health check has no caller.
        let Some(caller) = request.extensions().get::<Caller>() else { return Ok(()) };
        let path = request.uri().path();

        if !framing::takes_stream(path) {
            authorize(caller, path)?;
            // The caller's own rate limit.
            caller.take()?;
            // The rate limit that all backends share. Operators' services are exempt, so that
            // backends that use it up cannot lock an operator out.
            if ![ADMIN_SERVICE, BAN_SERVICE, DEPLOYMENT_SERVICE].contains(&service_name(path)) {
                self.engine.calls.charge_call(caller)?;
            }
        }

        Ok(queries::check_for_call(request)?)
    }
}

/// Rejects a call whose path alone shows that the caller lacks the permission. Such a call is not
/// charged to the rate limits. The method checks the permission again.
fn authorize(caller: &Caller, path: &str) -> Result<(), Denied> {
    let method = path.rsplit('/').next().unwrap_or_default();
    let verb = match (service_name(path), method) {
        // Every method of this service needs at least the permission `inspect`. A denial names the
        // permission `admin`.
        (ADMIN_SERVICE, _) => {
            return caller.scope(Verb::Inspect).map(drop).map_err(|_| Denied(Verb::Admin));
        }
        // Reading deployments needs either `inspect` or `deploy`.
        (DEPLOYMENT_SERVICE, "GetDeployment" | "ListDeployments")
            if caller.scope(Verb::Inspect).is_ok() =>
        {
            return Ok(());
        }
        (DEPLOYMENT_SERVICE, _) => Verb::Deploy,
        (CONNECTION_SERVICE, "PostToConnection") => Verb::Post,
        (CONNECTION_SERVICE, "GetConnection") => Verb::Get,
        (CONNECTION_SERVICE, "ListConnections") => Verb::List,
        (CONNECTION_SERVICE, "DeleteConnection") => Verb::Delete,
        // For other methods, only the method itself checks the permission.
        _ => return Ok(()),
    };
    caller.scope(verb).map(drop)
}
