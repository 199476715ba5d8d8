//! Authenticates gRPC callers before a service receives the call.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{StatusCode, Version};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use posthorn_routing::auth::callers::{Caller, Callers, Certified};
use tonic::Status;

use crate::grpc_status::ApiError;
use crate::listener::log_refusal;
use crate::slot::{on_authenticated, on_grpc_call};

/// Rejects unauthenticated calls, and adds the [`Caller`] to the request of others.
pub(super) async fn authenticate(
    State(callers): State<Arc<Callers>>,
    mut request: Request,
    next: Next,
) -> Response {
    if request.version() != Version::HTTP_2 {
        return StatusCode::HTTP_VERSION_NOT_SUPPORTED.into_response();
    }
    let certified = request.extensions().get::<Certified>().cloned();
    match callers.known().identify(request.headers(), certified.as_ref()).await {
        Ok(caller) => {
            on_authenticated(request.extensions());
            on_grpc_call(request.extensions(), request.headers());
            request.extensions_mut().insert(caller);
            next.run(request).await
        }
        Err(unauthenticated) => {
            if let Some(reason) = unauthenticated.reason() {
                log_refusal(request.extensions().get(), &reason);
            }
            Status::from(ApiError::from(unauthenticated)).into_http()
        }
    }
}

/// The caller that `authenticate` added to a request.
pub(super) fn caller_of<T>(request: &tonic::Request<T>) -> Result<Caller, Status> {
    let caller = request.extensions().get::<Caller>().cloned();
    caller.ok_or_else(|| Status::internal("the caller was not authenticated"))
}
