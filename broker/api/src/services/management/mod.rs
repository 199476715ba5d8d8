//! API Gateway's `@connections` API over HTTP, as AWS's SDKs call it. AWS calls it the *management
//! API*. Posthorn adds `@groups` and `@users`, whose targets are *topics*. The path before these
//! words selects a *stage*: an instance of an API, such as `chat/prod`.
//!
//! A request is checked in this order: path and method, authentication, rate limit, stage,
//! permission for the stage, connection. Connections of other APIs, and of stages for which the
//! caller lacks the permission, look as if they did not exist.
//!
//! Lambda functions build their URL from an event's host and stage, without the API. If several
//! APIs have a stage of that name, the address is *shared*. It then reaches the connections of each
//! of these APIs for which the caller has the permission. It reaches the groups and users of at
//! most one stage. Among those for which the caller has permissions, that is the only one, or that
//! of the `default_api`, or the only one from a file unless a deployed API had the name first.

mod address;
mod body;
mod call;
pub(crate) mod fuzz;
mod identity;
mod path;
mod response;
mod topics;

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::http::header::SEC_WEBSOCKET_KEY;
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method};
use axum::response::Response;
use posthorn_api_gateway::address::SHARED_STAGE;
use posthorn_api_gateway::event::context;
use posthorn_api_gateway::outcome::post::PostEnd;
use posthorn_auth::principal::Verb;
use posthorn_auth::scope::Scope;
use posthorn_authorization::StageIdentity;
use posthorn_authorization::callers::{Caller, Callers, Denial, Denied, KnownCallers};
use posthorn_base::ids;
use posthorn_config::node::{ApiCallers, ApiSettings};
use posthorn_engine::entry_points::{Engine, WindowFull};
use posthorn_proto::v1::audience::Members;
use posthorn_stages::Stage;
use posthorn_stages::wrong_address::WrongAddress;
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
use crate::checks::callers::audit::{self, Audit};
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
use crate::checks::posts::named_connection;
use crate::checks::posts::record::{PostOrigin, PostRecord};
use crate::checks::stages::misdirected::MisdirectedCall;
use crate::services::management::address::BackendAddress;
use crate::services::management::body::ManagementBodies;
use crate::services::management::call::LoggedCall;
use crate::services::management::identity::ClaimedIdentity;
use crate::services::management::path::{ManagementPath, PathResource};
pub(crate) use crate::services::management::path::{is_for_connections, is_for_one_connection};
use crate::services::management::response::{ManagementRejection, ManagementSuccess};

/// The headers that can have a request's idempotency key, in order of precedence. The last two have
/// an ID that AWS's SDKs create for each call, and repeat in its retries. The SDKs for PHP and
/// Android use the name with `aws`.
const KEY_HEADERS: [&str; 3] = [IDEMPOTENCY_KEY, "amz-sdk-invocation-id", "aws-sdk-invocation-id"];
const NO_API_GATEWAY_V2: &str = "Posthorn does not have the ApiGatewayV2 API. Convert your definition with `posthorn import`, \
                                 and deploy it with `posthorn deploy`";
const WRONG_PORT: &str = "this port is for backends: clients connect to edge.listen";

/// Serves `@connections`, `@groups` and `@users` at one listener.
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

/// Where the outcome of a call for one connection is recorded.
struct CallRecords<'a> {
    /// The call's line in the access log.
    logged_call: &'a mut Option<LoggedCall>,
    /// `None` unless the call is a post.
    post: Option<&'a mut PostRecord>,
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
    ///
    /// Sets `logged_call` for the access log as soon as the stage is known, and `span` once the
    /// caller has authenticated. Sets `post` before any check, if the request is a *post*: a
    /// message for one connection.
    async fn respond(
        &self,
        request: Request,
        logged_call: &mut Option<LoggedCall>,
        span: &mut TraceSpan,
        post: &mut Option<PostRecord>,
    ) -> Result<ManagementSuccess, ManagementRejection> {
        let (mut head, body) = request.into_parts();
        let Some(target) = ManagementPath::parse(head.uri.path()) else {
            // Boxed, so that the futures of other requests stay small.
            return Err(Box::pin(self.reject_malformed_path(&head, body, post)).await);
        };
        let verb = required_verb(&head.method, &target)?;
        let id: Result<ConnectionId, _> = target.id.parse();
        let host = request_host(&head).to_owned();
        let prefix = target.prefix.clone();
        let mut address = BackendAddress::resolve(&self.engine, &host, &prefix);
        let stage = address.unique_stage();

        // Rejected calls are logged, too. The response does not reveal whether the stage exists.
        let is_connection = target.resource == PathResource::Connection;
        *logged_call = match (stage, &id) {
            (Some(stage), Ok(id)) if is_connection => LoggedCall::new(stage, *id, &head),
            _ => None,
        };
        if is_connection && verb == Verb::Post {
            *post = Some(self.begin_post(&head, id.ok(), stage));
        }
        let (caller, body) = self.authenticate(&head, body, stage, post.as_mut()).await?;
        // From here on, a deletion appears in the audit log even if it is rejected.
        attach_provisional_audit(verb, &caller, &mut head, &target);
        *span = begin_http(&head, target.resource.route());
        if is_connection {
            set_connection_id(span, &target.id);
        }

        // Apply the caller's rate limit, and then the account's. Reserve memory for the call until
        // it ends.
        caller.take().map_err(ManagementRejection::Throttled)?;
        self.engine.calls.charge_call(&caller).map_err(ManagementRejection::Throttled)?;
        let _memory_charge = CallCharge::new(&self.engine, &head.extensions, body.len())
            .map_err(|_| ManagementRejection::NoCapacity)?;

        let request = HttpRequest { head: &head, body, trace: span.context() };
        if is_connection {
            address.widen_if_empty(&caller);
            let records = CallRecords { logged_call, post: post.as_mut() };
            let outcome =
                self.act_on_connection(&address, &target, &caller, request, records).await;
            if let Some(post) = post
                && address.has_listed_call()
            {
                post.end_unlisted(PostEnd::UnservedAddress);
            }
            return outcome;
        }
        let Some(stage) =
            address.stage_for_topics(&caller).map_err(ManagementRejection::from_address_error)?
        else {
            // Blame the address only if no other node may accept the call.
            Box::pin(self.confirm_rejection(&address, &target, &caller)).await?;
            return Err(self.reject_address(&address, &head, &target, &caller));
        };
        // Boxed, because this future is almost twice as large as that of a post.
        Box::pin(self.act_on_topic(target, stage, &caller, request)).await
    }

    /// Begins the record of a post. `stage` is the one that its address selects.
    fn begin_post(
        &self,
        head: &Parts,
        connection: Option<ConnectionId>,
        stage: Option<&Arc<Stage>>,
    ) -> PostRecord {
        let origin = PostOrigin::new(&head.extensions);
        let mut post = PostRecord::new(self.engine.clone(), origin, None);
        post.set_addressed_stage(stage);
        if let Some(id) = connection {
            post.set_connection(id);
        }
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

    /// Returns the rejection for a path that has none of this API's forms. Only an authenticated
    /// caller gets advice on the right path.
    async fn reject_malformed_path(
        &self,
        head: &Parts,
        body: Body,
        post: &mut Option<PostRecord>,
    ) -> ManagementRejection {
        let stages = self.engine.stages();
        let path = head.uri.path().replace("%40", "@");
        let wrong = WrongAddress::new(&stages, request_host(head), &path, None);
        // A WebSocket client has connected to the wrong port.
        if head.headers.contains_key(SEC_WEBSOCKET_KEY) {
            wrong.record_stranger(WRONG_PORT);
            return ManagementRejection::UnknownPath;
        }
        // An AWS tool is calling the API that manages API definitions.
        if path.starts_with("/v2/") && PathResource::in_path(&path).is_none() {
            return ManagementRejection::WrongPath(NO_API_GATEWAY_V2.to_owned());
        }
        let Some(resource) = PathResource::in_path(&path) else {
            return ManagementRejection::UnknownPath;
        };
        if resource == PathResource::Connection && head.method == Method::POST {
            *post = Some(self.begin_post(head, named_connection::in_path(&path), None));
        }
        let Ok((caller, _)) = self.authenticate(head, body, None, post.as_mut()).await else {
            return ManagementRejection::UnknownPath;
        };

        let misdirected = MisdirectedCall::new(&stages, wrong, &caller);
        let advice = format!(
            "the path is malformed. Use {endpoint}{}, and give an SDK only {endpoint}",
            resource.route(),
            endpoint = misdirected.endpoint()
        );
        let connection = named_connection::in_path(&path);
        misdirected.record_with_connection(&self.engine, &caller, connection, &advice);
        ManagementRejection::WrongPath(advice)
    }

    /// Confirms that the caller has no stage at this address. Fails with a temporary error if
    /// another node may have one, so that the caller retries.
    async fn confirm_rejection(
        &self,
        address: &BackendAddress<'_>,
        target: &ManagementPath,
        caller: &Caller,
    ) -> Result<(), ManagementRejection> {
        let id = match &target.member {
            Some(Members::ConnectionId(id)) => id.parse().ok(),
            _ if target.resource == PathResource::Connection => target.id.parse().ok(),
            _ => None,
        };
        let deadline = Instant::now() + self.timeout;
        address
            .confirm_rejection(caller, id, deadline)
            .await
            .map_err(ManagementRejection::from_address_error)
    }

    /// Records a call whose path prefix selects no stage, and returns its rejection.
    fn reject_address(
        &self,
        address: &BackendAddress<'_>,
        head: &Parts,
        target: &ManagementPath,
        caller: &Caller,
    ) -> ManagementRejection {
        let stages = self.engine.stages();
        let wrong = WrongAddress::new(&stages, request_host(head), &target.prefix, None);
        let misdirected = MisdirectedCall::new(&stages, wrong, caller);
        let is_shared = address.is_shared() && !address.is_empty();
        let cause =
            if is_shared { "several APIs have a stage of this name" } else { misdirected.cause() };
        let advice = format!("{cause}. Use {}{}", misdirected.endpoint(), target.resource.route());

        if target.resource == PathResource::Connection {
            let connection = target.id.parse().ok();
            misdirected.record_with_connection(&self.engine, caller, connection, &advice);
            return ManagementRejection::WrongPath(advice);
        }

        let no_api_id = "";
        misdirected.record(&self.engine, [no_api_id, &target.prefix], &advice);
        if head.method == Method::POST {
            self.engine.metrics().publishes.on_unknown_stage();
        }
        let mut unknown = ApiError::unknown_stage(&self.engine, &target.prefix);
        if is_shared {
            SHARED_STAGE.clone_into(&mut unknown.message);
        }
        unknown.into()
    }

    /// Authorizes and performs a call for one connection. If several APIs share the address, the
    /// response does not reveal them.
    async fn act_on_connection(
        &self,
        address: &BackendAddress<'_>,
        target: &ManagementPath,
        caller: &Caller,
        request: HttpRequest<'_>,
        CallRecords { logged_call, post }: CallRecords<'_>,
    ) -> Result<ManagementSuccess, ManagementRejection> {
        let head = request.head;
        let verb = required_verb(&head.method, target)?;
        let mut permitted_stages: Vec<_> = address.served().collect();
        permitted_stages
            .retain(|stage| caller.may(verb, &stage.identity.api_id, &stage.identity.name));
        let caller_scope = if permitted_stages.is_empty() { None } else { caller.scope(verb).ok() };
        // The caller has no permission for any stage at this address, or there is no such stage.
        let Some(caller_scope) = caller_scope else {
            Box::pin(self.confirm_rejection(address, target, caller)).await?;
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
            Ok(()) => self.perform_on_connection(verb, id, scope.clone(), caller, request).await,
            Err(fault) => Err(ApiError::from(fault).into()),
        };

        // With such an address, `respond` could not choose the stage for the access log.
        if address.is_shared() || address.is_empty() {
            let stage = stage.or_else(|| self.stage_for_log(&permitted_stages, id));
            if let Some(stage) = stage {
                *logged_call = LoggedCall::new(stage, id, head);
            }
        }
        // The connection may only seem gone, because this node does not serve its stage yet.
        if let Err(ManagementRejection::Undelivered(DeliverError::Gone)) = outcome {
            let is_at_other_host = address.is_empty() && address.misses(id, &caller_scope);
            let gone =
                address.confirm_gone(caller, caller_scope, id, Instant::now() + self.timeout);
            Box::pin(gone).await.map_err(ManagementRejection::from_address_error)?;
            if is_at_other_host {
                return Err(self.reject_address(address, head, target, caller));
            }
        }

        if let Some(post) = post {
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
        verb: Verb,
        id: ConnectionId,
        scope: Scope,
        caller: &Caller,
        HttpRequest { head, body, trace }: HttpRequest<'_>,
    ) -> Result<ManagementSuccess, ManagementRejection> {
        let deadline = Instant::now() + self.timeout;
        let outcome = match verb {
            Verb::Post => {
                let trace = trace.map(Box::new);
                let post = Arc::new(Post { trace, ..parse_post(caller, head, body)? });
                let sent = self.engine.calls.try_post(id, scope, post, deadline).await;
                let outcome = sent.map_err(|WindowFull| ManagementRejection::NoCapacity)?;
                outcome.map(|()| ManagementSuccess::Posted)
            }
            Verb::Get => {
                let found = self.engine.calls.get(id, scope, deadline).await;
                found.map(|found| ManagementSuccess::Found(Box::new(found)))
            }
            Verb::Delete => {
                let frame = CloseFrame { code: 1000, reason: "Connection Closed Normally".into() };
                let audit = audit_for_delete(caller, head, id).begin();
                let closed = self.engine.calls.close(id, scope, frame, deadline).await;
                let closed_count = |_: &()| 1;
                audit.end_counted(closed, closed_count).map(|()| ManagementSuccess::Deleted)
            }
            Verb::List
            | Verb::Group
            | Verb::Connect
            | Verb::Admin
            | Verb::Metrics
            | Verb::Inspect
            | Verb::Operate
            | Verb::Deploy
            | Verb::Cell => {
                return Err(ManagementRejection::MethodNotAllowed);
            }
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
    let mut logged_call = None;
    let mut span = TraceSpan::default();
    let remote = request.extensions().get::<Remote>().copied();
    let mut post = None;
    let outcome = management.respond(request, &mut logged_call, &mut span, &mut post).await;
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
    if let Some(logged_call) = logged_call {
        logged_call.log(request_meta, &response, fault.as_deref());
    }
    response
}

/// Returns the permission that a request needs. Fails if its path does not support its method.
fn required_verb(method: &Method, target: &ManagementPath) -> Result<Verb, ManagementRejection> {
    match (method, &target.member) {
        (&Method::POST, None) => Ok(Verb::Post),
        (&Method::GET, None) => Ok(Verb::Get),
        (&Method::DELETE, None) => Ok(Verb::Delete),
        (_, None) => Err(ManagementRejection::MethodNotAllowed),
        (&Method::PUT | &Method::DELETE, Some(_)) => Ok(Verb::Group),
        (_, Some(_)) => Err(ManagementRejection::MemberMethodNotAllowed),
    }
}

/// Attaches a provisional line of the audit log to a request that deletes a connection or a
/// *history* (the stored messages of a topic). The line reports a rejection when the request is
/// dropped, unless the deletion has replaced it with its own.
fn attach_provisional_audit(
    verb: Verb,
    caller: &Caller,
    head: &mut Parts,
    target: &ManagementPath,
) {
    let (call, audience) = match (verb, target.resource, target.subresource) {
        (Verb::Delete, PathResource::Connection, _) => {
            ("DeleteConnection", format!("connection {}", target.id))
        }
        (Verb::Delete, _, Some(path::Subresource::History)) => {
            ("DeleteHistory", head.uri.path().to_owned())
        }
        _ => return,
    };
    audit::expect(&mut head.extensions, caller.name(), call, &audience);
}

fn audit_for_delete(caller: &Caller, head: &Parts, id: impl std::fmt::Display) -> Audit {
    let audit = Audit::new(caller.name(), &head.extensions, "DeleteConnection");
    audit.with_audience(format_args!("connection {id}"))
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
