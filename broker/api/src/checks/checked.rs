//! Wraps a gRPC service in the checks that precede each call: first authentication, then the
//! [`Intake`] (rate limits, memory and sizes).
//!
//! All checks are one service, because axum would clone and box a separate layer for each check and
//! call.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::Router;
use axum::extract::Request;
use axum::http::HeaderValue;
use axum::response::{IntoResponse, Response};
use futures_util::future::BoxFuture;
use tonic::codegen::Service;
use tonic::server::NamedService;
use tonic::{Code, Status};

use crate::checks::bodies::framing::ENCODING;
use crate::checks::callers::authentication::Authenticator;
use crate::checks::grpc_status::{BadRequest, DECODE_ERROR};
use crate::checks::intake::Intake;
use crate::checks::posts::grpc::{PostCall, faulty_request};

/// The checks that precede each gRPC call.
#[derive(Clone)]
pub(crate) struct CallChecks {
    /// `None` for a service that needs no credentials.
    pub(crate) authenticator: Option<Authenticator>,
    pub(crate) intake: Intake,
}

/// A gRPC service `S` that receives only the calls that have passed the checks.
#[derive(Clone)]
pub(crate) struct CheckedService<S> {
    checks: Arc<CallChecks>,
    service: S,
}

impl CallChecks {
    /// Wraps `service` in these checks.
    pub(crate) fn wrap<S>(&self, service: S) -> CheckedService<S> {
        CheckedService { checks: Arc::new(self.clone()), service }
    }

    /// Returns a router that passes all methods of a gRPC service through these checks.
    pub(crate) fn router_for<S>(&self, service: S) -> Router
    where
        S: NamedService + Service<Request, Error = Infallible> + Clone + Send + Sync + 'static,
        S::Response: IntoResponse,
        S::Future: Send + 'static,
    {
        Router::new().route_service(&format!("/{}/{{*method}}", S::NAME), self.wrap(service))
    }
}

impl<S> Service<Request> for CheckedService<S>
where
    S: Service<Request, Error = Infallible> + Clone + Send + 'static,
    S::Response: IntoResponse,
    S::Future: Send + 'static,
{
    type Response = Response;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response, Infallible>>;

    /// The services of tonic are always ready.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request) -> Self::Future {
        let CheckedService { checks, mut service } = self.clone();
        Box::pin(async move {
            let mut post = PostCall::from_request(&request);
            let mut authenticated = None;
            if let Some(authenticator) = &checks.authenticator {
                match authenticator.authenticate(&mut request, post).await {
                    Ok(call) => authenticated = Some(call),
                    Err(rejection) => return Ok(*rejection),
                }
            }

            let has_encoding = request.headers().contains_key(ENCODING);
            let mut response = match checks.intake.accept(&mut request) {
                // The binding keeps the call's memory charge until the service has responded.
                Ok(_charge) => correct_decode_error(service.call(request).await.into_response()),
                // Boxed, so that the futures of other calls stay small.
                Err(error) => {
                    if let Some(post) = &mut post {
                        Box::pin(post.find_connection(request.body_mut())).await;
                    }
                    Box::pin(checks.intake.reject(request, error)).await
                }
            };

            // A caller that compresses its request learns which encodings are supported.
            if has_encoding {
                let accepted = HeaderValue::from_static("identity,gzip");
                response.headers_mut().insert("grpc-accept-encoding", accepted);
            }
            if let Some(call) = authenticated {
                call.on_response(&checks.intake.engine, post, &mut response);
            }
            Ok(response)
        })
    }
}

/// Replaces tonic's response to a request that it cannot decode, and returns any other unchanged.
///
/// tonic's status `INTERNAL` would tell the caller that the node is at fault, and that the outcome
/// is unknown. But the request had no effect, and is the caller's mistake, such as half an emoji.
fn correct_decode_error(response: Response) -> Response {
    let Some(status) = response.extensions().get::<Status>() else { return response };
    if status.code() != Code::Internal || !status.message().starts_with(DECODE_ERROR) {
        return response;
    }
    faulty_request(BadRequest::Protobuf(status.message().to_owned()), None).into_http()
}
