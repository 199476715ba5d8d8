//! API Gateway's `@connections` API over HTTP, as AWS's SDKs call it. AWS calls it the *management
//! API*. The path before `@connections` selects a *stage*: an instance of an API, such as
//! `chat/prod`.
//!
//! A request is checked in this order: path and method, authentication, rate limit, stage,
//! permission for the stage, connection. Connections of other APIs, and of stages for which the
//! caller lacks the permission, look as if they did not exist.
//!
//! Lambda functions build their URL from an event's host and stage, without the API. If several
//! APIs have a stage of that name, the address is *shared*. It then reaches the connections of each
//! of these APIs for which the caller has the permission.

mod address;
mod body;
mod call;
pub(crate) mod fuzz;
mod identity;
mod path;
mod response;
mod topics;
mod wrong_paths;

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method};
use axum::response::Response;
use posthorn_api_gateway::event::context;
use posthorn_auth::principal::Verb;
use posthorn_auth::scope::Scope;
use posthorn_authorization::StageIdentity;
use posthorn_authorization::callers::{Caller, Callers, Denial, Denied, KnownCallers};
use posthorn_base::ids;
use posthorn_config::node::{ApiCallers, ApiSettings};
use posthorn_engine::entry_points::{Engine, WindowFull};
use posthorn_stages::Stage;
use posthorn_telemetry::TraceSpan;
use posthorn_types::close::CloseFrame;
use posthorn_types::ids::ConnectionId;
use posthorn_types::message::idempotency::IdempotencyKey;
use posthorn_types::message::outcome::DeliverError;
use posthorn_types::message::post::Post;
use posthorn_types::message::websocket::{Message, MessageKind};
use posthorn_types::text;
use tonic::Status;

use crate::calls::call_span::{begin_http, end_http, set_connection_id};
use crate::checks::bodies::call_charge::CallCharge;
use crate::checks::callers::audit::Audit;
use crate::checks::callers::hosts::request_host;
use crate::checks::callers::rejections::RejectionLog;
use crate::checks::callers::remote::{Remote, log_rejected_credential};
use crate::checks::callers::slot::on_authenticated;
use crate::checks::grpc_status::{ApiError, is_grpc};
use crate::checks::http_request::{
    HttpRequest, check_content_encoding, data_type_from_headers, typed_post,
};
use crate::checks::inputs::call_headers::IDEMPOTENCY_KEY;
use crate::checks::inputs::fields::IDEMPOTENCY_KEY_BYTES_MAX;
use crate::checks::inputs::queries;
use crate::checks::posts::record::PostRecord;
use crate::services::management::address::BackendAddress;
use crate::services::management::body::ManagementBodies;
use crate::services::management::call::{LoggedCall, attach_provisional_audit};
use crate::services::management::identity::ClaimedIdentity;
use crate::services::management::path::{ManagementPath, PathResource};
pub(crate) use crate::services::management::path::{is_for_connections, is_for_one_connection};
use crate::services::management::response::{ManagementRejection, ManagementSuccess};

/// The headers that can have a request's idempotency key, in order of precedence. The last two have
/// an ID that AWS's SDKs create for each call, and repeat in its retries. The SDKs for PHP and
/// Android use the name with `aws`.
const KEY_HEADERS: [&str; 3] = [IDEMPOTENCY_KEY, "amz-sdk-invocation-id", "aws-sdk-invocation-id"];

/// Serves the management API at one listener.
pub(crate) struct ManagementApi {
    engine: Arc<Engine>,
    callers: Arc<Callers>,
    rejections: Arc<RejectionLog>,
    /// Which callers this listener accepts. It can only restrict those that the node's settings
    /// accept.
    allowed_callers: ApiCallers,
    bodies: ManagementBodies,
    timeout: Duration,
}

/// The records of one request. [`ManagementApi::respond`] begins each as soon as it knows enough,
/// and [`handle`] ends them, whatever the outcome is.
#[derive(Default)]
struct CallRecords {
    /// Counts the request if it is a *post*: a message for one connection. Begins before any check.
    post: Option<PostRecord>,
    /// The line in the access log. Begins once the stage is known.
    access_log: Option<LoggedCall>,
    /// Begins once the caller has authenticated.
    span: TraceSpan,
}

impl ManagementApi {
    pub(crate) fn new(
        settings: &ApiSettings,
        engine: Arc<Engine>,
        callers: Arc<Callers>,
        allowed_callers: ApiCallers,
    ) -> ManagementApi {
        ManagementApi {
            rejections: RejectionLog::new(engine.clone()),
            bodies: ManagementBodies::new(engine.clone(), settings.payload_bytes_max as usize),
            engine,
            callers,
            allowed_callers,
            timeout: settings.post_timeout_ms.0,
        }
    }

    /// Checks and performs one request.
    async fn respond(
        &self,
        request: Request,
        records: &mut CallRecords,
    ) -> Result<ManagementSuccess, ManagementRejection> {
        let (mut head, body) = request.into_parts();
        let Some(target) = ManagementPath::parse(head.uri.path()) else {
            // Boxed, so that the futures of other requests stay small.
            return Err(Box::pin(self.reject_malformed_path(&head, body, &mut records.post)).await);
        };
        let verb = target.required_verb(&head.method)?;
        let host = request_host(&head).to_owned();
        let prefix = target.prefix.clone();
        let mut address = BackendAddress::resolve(&self.engine, &host, &prefix);
        let stage = address.unique_stage();

        // Rejected calls are logged, too. The response does not reveal whether the stage exists.
        let is_connection = target.resource == PathResource::Connection;
        if is_connection {
            let id = target.connection();
            records.access_log = stage.and_then(|stage| LoggedCall::new(stage, id?, &head));
            if verb == Verb::Post {
                records.post = Some(self.begin_post(&head, id, stage));
            }
        }
        let (caller, body) = self.authenticate(&head, body, stage, records.post.as_mut()).await?;
        // From here on, a deletion appears in the audit log even if it is rejected.
        attach_provisional_audit(verb, &caller, &mut head, &target);
        records.span = begin_http(&head, target.resource.route());
        if is_connection {
            set_connection_id(&mut records.span, &target.id);
        }

        // Apply the caller's rate limit, and then the account's. Reserve memory for the call until
        // it ends.
        caller.take().map_err(ManagementRejection::Throttled)?;
        self.engine.calls.charge_call(&caller).map_err(ManagementRejection::Throttled)?;
        let _memory_charge = CallCharge::new(&self.engine, &head.extensions, body.len())
            .map_err(|_| ManagementRejection::NoCapacity)?;

        let request = HttpRequest { head: &head, body, trace: records.span.context() };
        if !is_connection {
            // The path has `@groups` or `@users`. This future is almost twice as large as a post's.
            return Box::pin(self.act_on_topic(&address, target, &caller, request)).await;
        }
        address.widen_if_empty(&caller);
        self.act_on_connection(&address, &target, &caller, request, records).await
    }

    /// Begins the record of a post. `stage` is the one that its address selects.
    fn begin_post(
        &self,
        head: &Parts,
        connection: Option<ConnectionId>,
        stage: Option<&Arc<Stage>>,
    ) -> PostRecord {
        let mut post = PostRecord::begin(&self.engine, head, connection);
        post.set_addressed_stage(stage);
        post
    }

    /// Authenticates the caller, and returns it with the request's body. The body is read here,
    /// because a signature covers it.
    async fn authenticate(
        &self,
        head: &Parts,
        body: Body,
        stage: Option<&Arc<Stage>>,
        mut post: Option<&mut PostRecord>,
    ) -> Result<(Caller, Bytes), ManagementRejection> {
        let known = self.callers.known();
        let on_rejected = |rejection: &ManagementRejection, post: Option<&mut PostRecord>| {
            let fault = rejection.credential_fault();
            match post {
                Some(post) => post.on_unauthenticated(fault.as_deref()),
                None => {
                    self.rejections.on_unauthenticated(&head.extensions, stage, fault.as_deref());
                }
            }
        };
        let identity = match self.anonymous_caller(&known) {
            Some(anyone) => ClaimedIdentity::Known(anyone),
            None => identity::precheck(&known, head)
                .await
                .inspect_err(|rejection| on_rejected(rejection, post.as_deref_mut()))?,
        };
        if let (Some(post), ClaimedIdentity::Known(caller)) = (&mut post, &identity) {
            post.set_caller(caller);
        }

        // A signature of a request without a body covers the empty body.
        let body = self.bodies.read(head, body, &identity).await?;
        let caller = identity.confirm(&known, head, &body);
        let caller = caller
            .map_err(ManagementRejection::Unauthenticated)
            .inspect_err(|rejection| on_rejected(rejection, post.as_deref_mut()))?;

        if let Some(post) = post {
            post.set_caller(&caller);
        }
        self.rejections.watch_denials(&head.extensions, &caller);
        on_authenticated(&head.extensions);
        Ok((caller, body))
    }

    /// Authorizes and performs a call for one connection. If several APIs share the address, the
    /// response does not reveal them.
    async fn act_on_connection(
        &self,
        address: &BackendAddress<'_>,
        target: &ManagementPath,
        caller: &Caller,
        request: HttpRequest<'_>,
        records: &mut CallRecords,
    ) -> Result<ManagementSuccess, ManagementRejection> {
        let head = request.head;
        let verb = target.required_verb(&head.method)?;
        let mut permitted_stages: Vec<_> = address.served().collect();
        permitted_stages
            .retain(|stage| caller.may(verb, &stage.identity.api_id, &stage.identity.name));
        let caller_scope = if permitted_stages.is_empty() { None } else { caller.scope(verb).ok() };
        // The caller has no permission for any stage at this address, or there is no such stage.
        let Some(caller_scope) = caller_scope else {
            Box::pin(self.fail_if_served_elsewhere(address, target, caller)).await?;
            let api = address.unique_stage().map_or("*", |only| &only.identity.api_id);
            return Err(match address.served().next() {
                Some(first) => deny(caller, verb, &head.method, api, first),
                None => self.reject_address(address, head, target, caller),
            });
        };

        // As with API Gateway, the path of one stage reaches the connections of all stages of its
        // API. The caller needs the permission for the connection's stage.
        let scope = match address.unique_stage() {
            Some(only) => caller_scope.clone().within_api(only.identity.api_id.clone()),
            None => {
                let apis = permitted_stages.iter().map(|stage| stage.identity.api_id.clone());
                caller_scope.clone().within_apis(apis.collect())
            }
        };

        let id = parse_connection_id(target)?;
        // Look for the connection's stage both before and after the call: this node may forget the
        // connection during the call, or only then learn of it.
        let stage = self.stage_for_log(&permitted_stages, id);
        let outcome = match queries::check_for_connection(head) {
            Ok(()) => self.perform_on_connection(id, scope.clone(), caller, request).await,
            Err(fault) => Err(ApiError::from(fault).into()),
        };

        // With such an address, `respond` could not choose the stage for the access log.
        if address.is_shared() || address.is_empty() {
            let stage = stage.or_else(|| self.stage_for_log(&permitted_stages, id));
            if let Some(stage) = stage {
                records.access_log = LoggedCall::new(stage, id, head);
            }
        }
        // The connection may only seem gone, because this node does not serve its stage yet.
        if let Err(ManagementRejection::Undelivered(DeliverError::Gone)) = outcome {
            let is_at_other_host = address.is_empty() && address.misses(id, &caller_scope);
            let deadline = Instant::now() + self.timeout;
            Box::pin(address.fail_if_stage_unserved(caller, caller_scope, id, deadline)).await?;
            if is_at_other_host {
                return Err(self.reject_address(address, head, target, caller));
            }
        }

        if let Some(post) = &mut records.post {
            match &outcome {
                Ok(_) => post.on_outcome(Ok(()), &scope),
                Err(ManagementRejection::Undelivered(error)) => {
                    post.on_outcome(Err(*error), &scope);
                }
                // `handle` ends the record with the rejection.
                Err(_) => (),
            }
        }
        outcome
    }

    /// Returns the stage whose access log gets a call for the connection `id`. Among several
    /// `stages`, it is the connection's own, or else one of its API.
    fn stage_for_log<'s>(
        &self,
        stages: &[&'s Arc<Stage>],
        id: ConnectionId,
    ) -> Option<&'s Arc<Stage>> {
        if let [only] = stages {
            return Some(*only);
        }
        let actual = self.engine.calls.stage_of(id)?;
        let of_api = stages.iter().copied().filter(|stage| stage.identity.api_id == actual.api);
        of_api.max_by_key(|stage| stage.identity.name == actual.stage)
    }

    /// Returns the anonymous caller, if both the API and this listener need no credential.
    fn anonymous_caller(&self, known: &KnownCallers) -> Option<Caller> {
        let anyone = known.anyone();
        if self.allowed_callers == ApiCallers::Anyone { anyone } else { None }
    }

    /// Posts to, gets or closes the connection `id`, which must lie within `scope`.
    async fn perform_on_connection(
        &self,
        id: ConnectionId,
        scope: Scope,
        caller: &Caller,
        HttpRequest { head, body, trace }: HttpRequest<'_>,
    ) -> Result<ManagementSuccess, ManagementRejection> {
        let deadline = Instant::now() + self.timeout;
        let outcome = match head.method {
            Method::POST => {
                let trace = trace.map(Box::new);
                let post = Arc::new(Post { trace, ..parse_post(caller, head, body)? });
                let sent = self.engine.calls.try_post(id, scope, post, deadline).await;
                let outcome = sent.map_err(|WindowFull| ManagementRejection::NoCapacity)?;
                outcome.map(|()| ManagementSuccess::Posted)
            }
            Method::GET => {
                let found = self.engine.calls.get(id, scope, deadline).await;
                found.map(|found| ManagementSuccess::Found(Box::new(found)))
            }
            Method::DELETE => {
                let frame = CloseFrame { code: 1000, reason: "Connection Closed Normally".into() };
                let audit = Audit::new(caller.name(), &head.extensions, "DeleteConnection");
                let audit = audit.with_audience(format_args!("connection {id}")).begin();
                let closed = self.engine.calls.close(id, scope, frame, deadline).await;
                let closed_count = |_: &()| 1;
                audit.end_counted(closed, closed_count).map(|()| ManagementSuccess::Deleted)
            }
            _ => return Err(ManagementRejection::MethodNotAllowed),
        };
        outcome.map_err(ManagementRejection::Undelivered)
    }
}

/// Handles all requests that are not for a gRPC service.
pub(crate) async fn handle(
    State(management): State<Arc<ManagementApi>>,
    request: Request,
) -> Response {
    if is_grpc(request.headers()) {
        return Status::unimplemented("there is no such service").into_http();
    }

    let request_meta = ids::request(None);
    let remote = request.extensions().get::<Remote>().copied();
    let mut records = CallRecords::default();
    let outcome = management.respond(request, &mut records).await;
    let CallRecords { post, access_log, span } = records;
    if let (Some(mut post), Err(rejection)) = (post, &outcome) {
        rejection.end_post(&mut post, management.bodies.bytes_max);
    }

    let fault = outcome.as_ref().err().and_then(ManagementRejection::credential_fault);
    if let Some(fault) = &fault {
        log_rejected_credential(remote.as_ref(), fault);
    }
    let response = match outcome {
        Ok(success) => success.into_response(request_meta.id),
        Err(rejection) => rejection.into_response(request_meta.id),
    };

    let request_meta = context::RequestMeta { trace: span.context(), ..request_meta };
    end_http(span, response.status());
    if let Some(access_log) = access_log {
        access_log.log(request_meta, &response, fault.as_deref());
    }
    response
}

/// Parses the connection ID in the path. An ID in API Gateway's own format counts as a connection
/// that is gone.
fn parse_connection_id(target: &ManagementPath) -> Result<ConnectionId, ManagementRejection> {
    match target.id.parse() {
        Ok(id) => Ok(id),
        Err(_) if ConnectionId::is_api_gateway_id(&target.id) => {
            Err(ManagementRejection::Undelivered(DeliverError::Gone))
        }
        Err(_) => Err(ManagementRejection::InvalidConnectionId(target.id.clone())),
    }
}

/// Builds the post from a request's body, its data type and its idempotency key.
fn parse_post(caller: &Caller, head: &Parts, body: Bytes) -> Result<Post, ManagementRejection> {
    check_content_encoding(&head.headers).map_err(ApiError::from)?;
    let post = match data_type_from_headers(&head.headers).map_err(ApiError::from)? {
        Some(data_type) => typed_post(data_type, body).map_err(ApiError::from)?,
        None if str::from_utf8(&body).is_ok() => Post::new(Message::new(MessageKind::Text, body)),
        None => Post::new(Message::binary(body)),
    };

    let idempotency_key = match find_idempotency_key(&head.headers) {
        None => None,
        Some((_, key)) if key.len() <= IDEMPOTENCY_KEY_BYTES_MAX => {
            Some(IdempotencyKey::new(caller.name(), &key))
        }
        Some((header, _)) => return Err(ManagementRejection::InvalidIdempotencyKey(header)),
    };
    Ok(Post { idempotency_key, ..post })
}

/// Returns the name of the header with a request's idempotency key, and the key. The caller's own
/// key takes precedence over that of its SDK.
fn find_idempotency_key(headers: &HeaderMap) -> Option<(&'static str, Cow<'_, str>)> {
    KEY_HEADERS.into_iter().find_map(|name| {
        let key = headers.get(name).filter(|key| !key.is_empty())?;
        Some((name, text::decode(key.as_bytes())))
    })
}

/// Records a denied call, and returns its rejection in API Gateway's words. The account is masked,
/// and the resource has a placeholder for the connection ID.
fn deny(
    caller: &Caller,
    verb: Verb,
    method: &Method,
    api_id: &str,
    stage: &Stage,
) -> ManagementRejection {
    let StageIdentity { name, region, account_id, .. } = &*stage.identity;
    caller.on_denied(Denial { api: api_id, stage: name, error: &Denied(verb).to_string() });
    // Only the last four digits are shown.
    let account = &account_id[account_id.len().saturating_sub(4)..];
    ManagementRejection::Denied(format!(
        "User: {} is not authorized to perform: execute-api:ManageConnections on resource: \
         arn:aws:execute-api:{region}:********{account}:{api_id}/{name}/{method}/@connections/\
         {{connectionId}} because no permission allows the execute-api:ManageConnections action",
        caller.name()
    ))
}
