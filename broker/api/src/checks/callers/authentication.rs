//! Authenticates gRPC callers before a service receives the call, and ends calls whose caller loses
//! its access.
//!
//! Both happen around the services, so they apply to every method, also for JSON calls and the
//! console. When a caller loses its access (a *revocation*):
//!
//! * The call's requests end with an error. The method still responds to those that it has read. So
//!   the caller knows that the others had no effect.
//! * A stream of responses that do not answer individual requests, such as the events of `Tail`,
//!   ends at once with that error.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode, Uri, Version};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use hyper::body::Frame;
use posthorn_auth::principal::Verb;
use posthorn_auth::scope::Scope;
use posthorn_authorization::callers::{
    Caller, Callers, CertificateNames, Denial, OpenCall, Revoked,
};
use posthorn_engine::entry_points::Engine;
use posthorn_proto::FILE_DESCRIPTOR_SET;
use posthorn_telemetry::{Metrics, RevocationCause};
use prost::Message as _;
use prost_reflect::prost_types::FileDescriptorSet;
use tonic::{Code, Status};
use tonic_types::StatusExt as _;
use tracing::info;

use crate::checks::bodies::framing::takes_stream;
use crate::checks::callers::rejections::RejectionLog;
use crate::checks::callers::remote::log_rejected_credential;
use crate::checks::callers::slot::{on_authenticated, on_grpc_call};
use crate::checks::grpc_status::ApiError;
use crate::checks::invalid_calls;
use crate::checks::posts::grpc::PostCall;

/// The paths of the methods that have one response for each request.
static REQUEST_RESPONSE_METHODS: LazyLock<BTreeSet<String>> =
    LazyLock::new(request_response_methods);

/// Authenticates gRPC calls.
#[derive(Clone)]
pub(crate) struct Authenticator {
    callers: Arc<Callers>,
    engine: Arc<Engine>,
    rejections: Arc<RejectionLog>,
}

/// Resolves to the final status of a call when its caller loses its access.
type Revocation = BoxFuture<'static, Status>;

/// An authenticated call whose response has not begun yet.
pub(crate) struct AuthenticatedCall {
    caller: Caller,
    uri: Uri,
    /// Set if a revocation must also end the responses, because they do not answer individual
    /// requests.
    revocation: Option<Revocation>,
}

/// The body of a call's requests or responses, which ends with an error at a revocation.
struct RevocableBody {
    body: Body,
    role: BodyRole,
    /// `None` after the revocation has ended the body.
    revocation: Option<Revocation>,
}

/// The direction that a [`RevocableBody`] carries.
#[derive(Clone, Copy)]
enum BodyRole {
    /// The only request of a call that has just authenticated. The revocation is not polled until
    /// the call has to wait for the request.
    FreshRequest,
    Requests,
    Responses,
}

impl Authenticator {
    pub(crate) fn new(callers: Arc<Callers>, engine: &Arc<Engine>) -> Authenticator {
        let rejections = RejectionLog::new(engine.clone());
        Authenticator { callers, engine: engine.clone(), rejections }
    }

    /// Authenticates a call, and adds the [`Caller`] to its request. The error is the response that
    /// rejects the call. `post` is set if the call is a *post*: a message for one connection.
    pub(crate) async fn authenticate(
        &self,
        request: &mut Request,
        post: Option<PostCall>,
    ) -> Result<AuthenticatedCall, Box<Response>> {
        if request.version() != Version::HTTP_2 {
            let mut response = Box::new(StatusCode::HTTP_VERSION_NOT_SUPPORTED.into_response());
            if let Some(mut post) = post {
                // Boxed, so that the futures of other calls stay small.
                Box::pin(post.find_connection(request.body_mut())).await;
                post.on_wrong_version(&self.engine, &mut response);
            }
            return Err(response);
        }

        let certified = request.extensions().get::<CertificateNames>().cloned();
        let unauthenticated = match self.callers.open_call(request.headers(), certified).await {
            Ok(call) => return Ok(self.watch_for_revocation(call, request)),
            Err(unauthenticated) => unauthenticated,
        };

        let reason = unauthenticated.reason();
        if let Some(reason) = &reason {
            log_rejected_credential(request.extensions().get(), reason);
        }
        let mut response: Box<Response> =
            Box::new(Status::from(ApiError::from(unauthenticated)).into_http());
        if let Some(mut post) = post {
            Box::pin(post.find_connection(request.body_mut())).await;
            post.on_unauthenticated(&self.engine, reason.as_deref(), &mut response);
        } else {
            self.rejections.on_unauthenticated(request.extensions(), None, reason.as_deref());
        }
        Err(response)
    }

    /// Records an authenticated call, and makes its requests end if the caller loses its access.
    fn watch_for_revocation(&self, call: OpenCall, request: &mut Request) -> AuthenticatedCall {
        on_authenticated(request.extensions());
        on_grpc_call(request.extensions(), request.headers());
        let caller = call.caller().clone();
        self.rejections.watch_denials(request.extensions(), &caller);
        request.extensions_mut().insert(caller.clone());

        // If there was no reload since the caller was authenticated, a single request that has
        // already arrived needs no further check.
        let is_fresh = call.is_current() && !takes_stream(request.uri().path());
        let side = if is_fresh { BodyRole::FreshRequest } else { BodyRole::Requests };
        let revocation =
            wait_for_revocation(call, request.uri().clone(), self.engine.metrics().clone()).boxed();
        let uri = request.uri().clone();
        if REQUEST_RESPONSE_METHODS.contains(request.uri().path()) {
            RevocableBody::wrap(request.body_mut(), side, revocation);
            return AuthenticatedCall { caller, uri, revocation: None };
        }

        let revocation = revocation.shared();
        RevocableBody::wrap(request.body_mut(), side, revocation.clone().boxed());
        AuthenticatedCall { caller, uri, revocation: Some(revocation.boxed()) }
    }
}

impl AuthenticatedCall {
    /// Reports a failed post, an invalid request or a denied call. Names the principal in a denial,
    /// and makes a stream of responses end if the caller loses its access.
    pub(crate) fn on_response(
        self,
        engine: &Arc<Engine>,
        post: Option<PostCall>,
        response: &mut Response,
    ) {
        match post {
            Some(post) => post.on_response(engine, &self.caller, response),
            None => {
                report_denial(&self.caller, response.headers());
                invalid_calls::on_response(engine, &self.caller, self.uri.path(), response);
            }
        }
        name_principal_in_denial(&self.caller, response.headers_mut());
        // A status in the headers is final, and no body may follow it.
        if let Some(revocation) = self.revocation
            && !response.headers().contains_key("grpc-status")
        {
            RevocableBody::wrap(response.body_mut(), BodyRole::Responses, revocation);
        }
    }
}

/// Returns the caller that `authenticate` has added to a request.
pub(crate) fn authenticated_caller<T>(request: &tonic::Request<T>) -> Result<Caller, Status> {
    let caller = request.extensions().get::<Caller>().cloned();
    caller.ok_or_else(|| Status::internal("the caller was not authenticated"))
}

/// Returns the stages for which the caller has the permission `verb`. Fails if there are none.
pub(crate) fn caller_scope<T>(request: &tonic::Request<T>, verb: Verb) -> Result<Scope, Status> {
    Ok(authenticated_caller(request)?.scope(verb).map_err(ApiError::from)?)
}

/// Reports a call that has failed for lack of a permission, unless its method has already reported
/// that with the API and the stage. Here, those names are not known.
fn report_denial(caller: &Caller, response: &HeaderMap) {
    if let Some(status) = denial_in(response)
        && !caller.has_denial()
    {
        caller.on_denied(Denial { api: "", stage: "", error: status.message() });
    }
}

/// Adds the principal to the message of a denial, if the caller has a JSON Web Token. Such a token
/// can match several principals, so its holder may not know which one it acts as.
fn name_principal_in_denial(caller: &Caller, response: &mut HeaderMap) {
    let Some(status) = denial_in(response) else { return };
    if !caller.has_jwt() {
        return;
    }
    let Some(principal) = caller.principal() else { return };
    let message = format!("{} (principal `{}`)", status.message(), principal.name);
    // The details repeat the message, and some clients require that both are equal.
    let named = Status::with_error_details(status.code(), message, status.get_error_details());
    // This cannot fail, because the values of the headers are encoded.
    let _ = named.add_header(response);
}

/// Returns the status in a response's headers, if it is `PERMISSION_DENIED`.
fn denial_in(response: &HeaderMap) -> Option<Status> {
    let code = Code::from_bytes(response.get("grpc-status")?.as_bytes());
    if code == Code::PermissionDenied { Status::from_header_map(response) } else { None }
}

/// Waits until the caller loses its access, logs and counts that, and returns the call's final
/// status.
async fn wait_for_revocation(mut call: OpenCall, uri: Uri, metrics: Arc<Metrics>) -> Status {
    let revoked = call.revoked().await;
    let caller = call.caller().name();
    let reason = revoked.reason();
    info!(caller, method = uri.path(), reason, "ended a call whose caller has lost its access");

    let (cause, error) = match revoked {
        Revoked::Credential(why) => (RevocationCause::Credential, ApiError::from(why)),
        Revoked::Permission(denied) => (RevocationCause::Permission, ApiError::from(denied)),
    };
    metrics.callers.revoked.at(cause).increment(1);
    let message = format!("the caller's access has changed during the call: {}", error.message);
    Status::from(ApiError { message, ..error })
}

/// Returns the paths of the methods that have one response for each request.
fn request_response_methods() -> BTreeSet<String> {
    let descriptors =
        FileDescriptorSet::decode(FILE_DESCRIPTOR_SET).expect("the descriptors are compiled in");
    let mut paths = BTreeSet::new();
    for file in &descriptors.file {
        for service in &file.service {
            for method in &service.method {
                if method.client_streaming() || !method.server_streaming() {
                    paths.insert(format!(
                        "/{}.{}/{}",
                        file.package(),
                        service.name(),
                        method.name()
                    ));
                }
            }
        }
    }
    paths
}

impl RevocableBody {
    /// Replaces `target` with a revocable body around it.
    fn wrap(target: &mut Body, side: BodyRole, revocation: Revocation) {
        let body = std::mem::take(target);
        *target = Body::new(RevocableBody { body, role: side, revocation: Some(revocation) });
    }
}

impl hyper::body::Body for RevocableBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let RevocableBody { body, role: side, revocation } = self.get_mut();
        if let BodyRole::FreshRequest = side {
            if let Poll::Ready(frame) = Pin::new(&mut *body).poll_frame(context) {
                return Poll::Ready(frame);
            }
            *side = BodyRole::Requests;
        }

        // A revocation takes precedence over data. After its error, the body has ended.
        let Some(pending) = revocation else { return Poll::Ready(None) };
        let Poll::Ready(status) = pending.poll_unpin(context) else {
            return Pin::new(body).poll_frame(context);
        };

        *revocation = None;
        Poll::Ready(Some(match side {
            // tonic passes on the status that it finds in an error of the body.
            BodyRole::FreshRequest | BodyRole::Requests => Err(axum::Error::new(status)),
            BodyRole::Responses => {
                let mut trailers = HeaderMap::new();
                let added = status.add_header(&mut trailers);
                added.map(|()| Frame::trailers(trailers)).map_err(axum::Error::new)
            }
        }))
    }
}
