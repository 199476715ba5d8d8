//! The REST API of hubs, at `/api/hubs/{hub}/…`. It is compatible with that of Azure Web PubSub. A
//! *hub* is the endpoint of a *stage* (an instance of an API) for Web PubSub's libraries.
//!
//! Callers authenticate with a token that is signed with an *access key*, which belongs to a
//! principal. The SDKs treat every status but the documented one as an error, so each operation has
//! exactly one status for success.
//!
//! A stage may span several *cells* (linked clusters). Two response headers count the cells that a
//! call has not gone to. Cells are *unreached* if the stage is not configured to span them. They
//! are *absent* if it is, but they were skipped because no call has succeeded there for a few
//! seconds.

mod inputs;
mod operation;
mod response;

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, Version, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{any, head};
use posthorn_api_gateway::media_type::MediaType;
use posthorn_auth::hub::client_token::HubAccessKey;
use posthorn_auth::principal::{Principal, Verb};
use posthorn_auth::throttle::Throttled;
use posthorn_authorization::callers::{Caller, Callers, Denied, find_bearer_token};
use posthorn_base::clock::epoch_ms;
use posthorn_config::api::HUB_STAGE;
use posthorn_config::node::ApiSettings;
use posthorn_engine::entry_points::{Engine, StageAddress};
use posthorn_proto::v1;
use posthorn_session::encodings::web_pubsub::upstream::TTL_MAX_S;
use posthorn_stages::Stage;
use posthorn_types::close::CloseFrame;
use posthorn_types::http_fields::HttpFields;
use posthorn_types::ids::ConnectionId;
use posthorn_types::message::command::{Command, ConnectionChange, PermissionCommand};
use posthorn_types::message::content::{Content, DataType, parse_metadata};
use posthorn_types::message::filter::FilterError;
use posthorn_types::message::member_page::MemberPage;
use posthorn_types::message::outcome::{DeliverError, Reached};
use posthorn_types::message::permissions::{Permission, PermissionAction};
use posthorn_types::message::post::{self, Post};
use posthorn_types::message::topic::{Audience, Topic};
use serde_json::json;
use tracing::info;

use crate::calls::attempt::Attempt;
use crate::calls::bursts::PublishBursts;
use crate::calls::call_span::{begin_http, end_http};
use crate::calls::target::{CallTarget, Extent, describe};
use crate::checks::bodies::call_charge::CallCharge;
use crate::checks::bodies::{self, BodyCharge, BodyError};
use crate::checks::callers::audit::{self, Audit};
use crate::checks::callers::rejections::RejectionLog;
use crate::checks::callers::slot::on_authenticated;
use crate::checks::http_request::{HttpRequest, data_type_from_headers, with_unreached_cells};
use crate::checks::invalid_calls::{self, RejectedBody};
use crate::checks::stages::known_stages::{KnownStages, StageDoubt};
use crate::checks::stages::misdirected::MisdirectedCall;
use crate::services::hubs::inputs::{GroupChange, parse_group};
use crate::services::hubs::operation::{HubOperation, HubSelector};
use crate::services::hubs::response::HubRejection;

const ROUTE: &str = "/api/hubs/{hub}/{*operation}";
/// Maximum time for a body to arrive.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest lifetime of a client's token: one year.
const TOKEN_MINUTES_MAX: u64 = 365 * 24 * 60;
/// The accepted values of the parameter `api-version`.
const VERSIONS: [&str; 5] = ["2021-10-01", "2022-11-01", "2023-07-01", "2024-01-01", "2024-12-01"];

/// Serves the REST API of hubs.
pub(crate) struct HubApi {
    engine: Arc<Engine>,
    callers: Arc<Callers>,
    rejections: Arc<RejectionLog>,
    bursts: PublishBursts,
    payload_bytes_max: usize,
    timeout: Duration,
}

/// Returns all routes of this API, including its health check.
pub(crate) fn router(hubs: Arc<HubApi>) -> Router {
    health().route(ROUTE, any(handle).with_state(hubs))
}

/// Returns the route of this API's health check, which needs no credential.
pub(crate) fn health() -> Router {
    Router::new().route("/api/health", head(async || StatusCode::OK))
}

/// Whether a path matches [`ROUTE`].
pub(crate) fn is_route(path: &str) -> bool {
    let parts = path.strip_prefix("/api/hubs/").and_then(|rest| rest.split_once('/'));
    parts.is_some_and(|(hub, operation)| !hub.is_empty() && !operation.is_empty())
}

pub(crate) async fn handle(State(hubs): State<Arc<HubApi>>, request: Request) -> Response {
    hubs.respond(request).await.unwrap_or_else(HubRejection::into_response)
}

impl HubApi {
    pub(crate) fn new(
        settings: &ApiSettings,
        engine: Arc<Engine>,
        callers: Arc<Callers>,
    ) -> Arc<HubApi> {
        let payload_bytes_max = settings.hub_payload_bytes_max() as usize;
        let rejections = RejectionLog::new(engine.clone());
        Arc::new(HubApi {
            engine,
            callers,
            rejections,
            bursts: PublishBursts::default(),
            payload_bytes_max,
            timeout: settings.post_timeout_ms.0,
        })
    }

    /// Authenticates a request, reads its body, applies the rate limits, finds its hub, and
    /// performs its operation.
    async fn respond(&self, request: Request) -> Result<Response, HubRejection> {
        let (mut head, body) = request.into_parts();
        let known_stages = KnownStages::snapshot(&self.engine);
        let stages = &known_stages.stages;
        let path = head.uri.path();

        // The path is `/api/hubs/{hub}/…`.
        let addressed_stage = || stages.hub(path.split('/').nth(3)?);
        let unauthorized = |fault: Option<&str>| {
            self.rejections.on_unauthenticated(&head.extensions, addressed_stage(), fault);
            HubRejection::Unauthorized
        };
        let token = find_bearer_token(&head.headers).ok_or_else(|| unauthorized(None))?;
        let accepted = stages.hub_keys.accept_call(token, path, epoch_ms() / 1000);
        let (principal, key) = accepted.map_err(|reason| {
            info!(path, %reason, "rejected a caller's token");
            unauthorized(Some(&reason.to_string()))
        })?;

        let parsed = operation::parse(&head.method, path);
        let caller = self.callers.known().caller(principal);
        let (body, _charge) = self.read_body(&head, body).await.map_err(|error| {
            let is_publish = matches!(parsed, Ok((_, HubOperation::Send(_))));
            RejectedBody {
                caller: Some(&caller),
                stage: addressed_stage(),
                is_publish,
                call: ROUTE,
            }
            .record_http(&self.engine, error);
            match error {
                BodyError::Busy => HubRejection::Unavailable(DeliverError::BUSY),
                BodyError::TooLarge { .. } | BodyError::Incomplete | BodyError::Timeout => {
                    HubRejection::bad_request(error.to_string())
                }
            }
        })?;
        on_authenticated(&head.extensions);

        // A close is audited even if it is throttled, so the path is parsed before the rate limits
        // apply. An invalid path is reported only after them.
        if let Ok((_, HubOperation::Close(_))) = parsed {
            audit::expect(&mut head.extensions, &principal.name, "CloseConnections", path);
        }
        // Charge the caller's own rate limit, and then that of the whole account.
        caller.take().map_err(HubRejection::Throttled)?;
        self.engine.calls.charge_call(&caller).map_err(HubRejection::Throttled)?;
        let (hub, operation) = parsed?;

        let Some(stage) = stages.hub(&hub) else {
            return Err(Box::pin(self.reject_unknown_hub(
                &known_stages,
                &hub,
                &operation,
                &caller,
            ))
            .await);
        };
        let query = HttpFields::from_query(head.uri.query().unwrap_or_default());
        let is_send = matches!(operation, HubOperation::Send(_));
        let record_invalid = |rejection: &HubRejection| {
            if is_send && let HubRejection::BadRequest(error) = rejection {
                invalid_calls::record(&self.engine, &caller, Verb::Post, Some(stage), error);
            }
        };
        inputs::check(&operation, &head.headers, &query).inspect_err(record_invalid)?;

        let record_denial = |rejection: &HubRejection| {
            if let HubRejection::Forbidden(verb) = rejection {
                self.rejections.on_denied(&head.extensions, &principal.name, stage, Denied(*verb));
            }
        };
        if let HubOperation::GenerateToken = operation {
            return client_token(&head, &query, &hub, principal, key, stage)
                .inspect_err(record_denial);
        }

        let span = begin_http(&head, ROUTE);
        let request = HttpRequest { head: &head, body, trace: span.context() };
        let unreached = self.engine.cells.unreached(&stage.identity.api_id, &stage.identity.name);
        let unreached = if operation.is_for_many() { unreached } else { None };

        let is_publish = is_send && operation.is_for_many();
        // Let concurrent publishes begin together. The requests of an HTTP/2 connection already
        // arrive together.
        let waits_for_burst = is_publish && head.version < Version::HTTP_2;
        let _in_progress = if waits_for_burst { Some(self.bursts.gather().await) } else { None };

        let outcome = self.perform(principal, stage, operation, query, request).await;
        let response = outcome
            .inspect_err(record_denial)
            .inspect_err(record_invalid)
            .unwrap_or_else(HubRejection::into_response);
        end_http(span, response.status());
        Ok(with_unreached_cells(response, unreached))
    }

    /// Reads the whole body, and charges the call to the node's memory.
    async fn read_body(&self, head: &Parts, body: Body) -> Result<(Bytes, CallCharge), BodyError> {
        let mut charge = BodyCharge::new(&self.engine, &head.extensions);
        let read = bodies::read(body, self.payload_bytes_max, move |bytes| charge.cover(bytes));
        let body = tokio::time::timeout(BODY_TIMEOUT, read).await;
        let body = body.map_err(|_| BodyError::Timeout)??;
        let charge = CallCharge::new(&self.engine, &head.extensions, body.len());
        Ok((body, charge.map_err(|_| BodyError::Busy)?))
    }

    /// Returns the rejection for a hub that this node does not serve. It is a temporary error
    /// unless the node is sure that the hub does not exist.
    async fn reject_unknown_hub(
        &self,
        known: &KnownStages<'_>,
        hub: &str,
        operation: &HubOperation,
        caller: &Caller,
    ) -> HubRejection {
        // The empty arguments are the host and the path, which a hub does not need.
        if self.engine.handshakes.may_lack_stage(StageAddress::of_hub(hub)) {
            return HubRejection::Unavailable(DeliverError::BUSY);
        }

        // The name of a hub is `API.STAGE`, or only `API`.
        let api_and_stage = hub.split_once('.').or(Some((hub, HUB_STAGE)));
        let id = operation.connection().and_then(|id| id.parse().ok());
        let deadline = Instant::now() + self.timeout;
        match known.fail_if_served_elsewhere(caller, api_and_stage, id, deadline).await {
            Ok(()) => (),
            Err(StageDoubt::Unserved) => return HubRejection::Unavailable(DeliverError::BUSY),
            Err(StageDoubt::Other(error)) => return HubRejection::Unavailable(error),
        }

        if let HubOperation::Send(_) = operation {
            self.engine.metrics().publishes.on_unknown_stage();
        }
        MisdirectedCall::record_hub(&self.engine, hub, caller);
        HubRejection::NotFound("Error.Hub.NotExisted")
    }

    /// Authorizes and performs an operation on the hub `stage`.
    async fn perform(
        &self,
        principal: &Arc<Principal>,
        stage: &Stage,
        operation: HubOperation,
        query: HttpFields<'_>,
        HttpRequest { head, body, trace }: HttpRequest<'_>,
    ) -> Result<Response, HubRejection> {
        check_version(&query)?;
        let deadline = Instant::now() + self.engine.topics.timeout(self.timeout);
        let attempt = Attempt::from_headers(&principal.name, &head.headers, deadline);
        let call =
            HubCall { hubs: self, principal, stage, query, attempt, absent_cells: OnceLock::new() };

        let status = match operation {
            // This operation needs the caller's access key, so `respond` has already handled it.
            HubOperation::GenerateToken => return Err(HubRejection::NoSuchOperation),
            HubOperation::List(group) => {
                let page = call.list(&group, head.uri.path()).await?;
                return Ok(call.with_absent_cells(page));
            }
            HubOperation::Permission(action, permission, id) => {
                call.permission(action, permission, &id).await?
            }
            HubOperation::Send(target) => {
                let content = parse_content(&head.headers, body)?.with_time_to_live(call.ttl_s()?);
                let post = Post {
                    trace: trace.map(Box::new),
                    idempotency_key: attempt.key,
                    ..post::PostBody::Typed(content).into()
                };
                call.send(Verb::Post, target, Command::Post(post.into())).await?;
                StatusCode::ACCEPTED
            }
            HubOperation::Close(target) => {
                let reason: Arc<str> = call.query.last("reason").unwrap_or_default().into();
                let end = reason.floor_char_boundary(CloseFrame::REASON_BYTES_MAX);
                let frame = CloseFrame { code: 1000, reason: reason[..end].into() };
                let audit = Audit::new(&principal.name, &head.extensions, "CloseConnections");
                call.close(target, frame, audit).await?;
                StatusCode::NO_CONTENT
            }
            HubOperation::Exists(target) => {
                let not_found_code = target.not_found_code();
                require_found(&call.send(Verb::Get, target, Command::Get).await?, not_found_code)?
            }
            HubOperation::Join(target, group) => {
                let not_found_code = target.not_found_code();
                let join = Command::Change(ConnectionChange::join(vec![parse_group(&group)?]));
                require_found(&call.send(Verb::Group, target, join).await?, not_found_code)?
            }
            HubOperation::Leave(target, group) => {
                let groups = group.as_deref().map(parse_group).transpose()?.into_iter().collect();
                call.send(
                    Verb::Group,
                    target,
                    Command::Change(ConnectionChange::RemoveFromGroups(groups)),
                )
                .await?;
                StatusCode::NO_CONTENT
            }
            HubOperation::JoinMany | HubOperation::LeaveMany => {
                let GroupChange { groups, filter } = read_group_change(&head.headers, &body)?;
                let command = match operation {
                    HubOperation::JoinMany => Command::Change(ConnectionChange::join(groups)),
                    _ => Command::Change(ConnectionChange::RemoveFromGroups(groups)),
                };
                call.send_filtered(Verb::Group, HubSelector::Everyone, command, filter.as_deref())
                    .await?;
                StatusCode::OK
            }
        };
        Ok(call.with_absent_cells(status.into_response()))
    }
}

/// One call to a hub, whose caller has authenticated.
struct HubCall<'c> {
    hubs: &'c HubApi,
    principal: &'c Arc<Principal>,
    stage: &'c Stage,
    query: HttpFields<'c>,
    /// The deadline of this request, and the idempotency key that it shares with its retries.
    attempt: Attempt,
    /// The number of unreachable cells that the call has skipped, if there were any.
    absent_cells: OnceLock<u32>,
}

impl HubCall<'_> {
    /// Adds the header with the number of skipped cells, if there were any.
    fn with_absent_cells(&self, mut response: Response) -> Response {
        if let Some(count) = self.absent_cells.get() {
            response.headers_mut().insert("posthorn-absent-cells", (*count).into());
        }
        response
    }

    /// Sends a command to the connections that `selector` and the query's `filter` select.
    async fn send(
        &self,
        verb: Verb,
        selector: HubSelector,
        command: Command,
    ) -> Result<Reached, HubRejection> {
        self.send_filtered(verb, selector, command, self.query.last("filter")).await
    }

    /// Closes the selected connections, and writes the audit log.
    async fn close(
        &self,
        selector: HubSelector,
        frame: CloseFrame,
        audit: Audit,
    ) -> Result<(), HubRejection> {
        let filter = self.query.last("filter");
        let excluded = self.query.all("excluded").iter().flat_map(|ids| ids.split(','));
        let audit = audit.with_audience(describe(Some(&v1::Audience {
            api_id: self.stage.identity.api_id.to_string(),
            stage: self.stage.identity.name.to_string(),
            members: selector.members(),
            except_connection_ids: excluded.map(str::to_owned).collect(),
            filter: filter.unwrap_or_default().to_owned(),
        })));

        // A connection with an invalid ID does not exist, so there is nothing to close.
        let Some(target) = self.target(Verb::Delete, selector, filter)? else {
            return Ok(());
        };
        let audit = audit.begin();
        let close = Command::Change(ConnectionChange::Close(frame));
        let reached = self.attempt.call(&self.hubs.engine, target, close).await;
        require_complete(audit.end_counted(reached, |reached| reached.accepted)).map(drop)
    }

    /// Checks the permission `verb`, sends a command to the connections that `selector` and
    /// `filter` select, and waits for the outcome.
    async fn send_filtered(
        &self,
        verb: Verb,
        selector: HubSelector,
        command: Command,
        filter: Option<&str>,
    ) -> Result<Reached, HubRejection> {
        let target = self.target(verb, selector, filter)?;
        // A connection with an invalid ID does not exist.
        let Some(target) = target else { return Ok(Reached::default()) };

        let reached =
            require_complete(self.attempt.call(&self.hubs.engine, target, command).await)?;
        if let Some(count) = reached.absent_cells() {
            self.absent_cells.get_or_init(|| count);
        }
        Ok(reached)
    }

    /// Lists the members of a group in the order of their IDs. `path` is that of the request.
    async fn list(&self, group: &str, path: &str) -> Result<Response, HubRejection> {
        let page_size = self.number_in_query("maxpagesize", 1..=MemberPage::MEMBERS_MAX)?;
        let top = self.number_in_query("top", 1..=usize::MAX)?;
        let after = self.query.last("continuationToken").map(str::parse).transpose();
        let after =
            after.map_err(|_| HubRejection::bad_request("`continuationToken` is invalid"))?;
        let page_size = page_size.unwrap_or(MemberPage::MEMBERS_MAX);
        let members_max = page_size.min(top.unwrap_or(usize::MAX));

        let list = Command::List { after, members_max };
        let reached =
            self.send_filtered(Verb::List, HubSelector::Group(group.to_owned()), list, None);
        let (members, next) = reached.await?.members.finish(members_max);

        // `top` limits the members of all pages together.
        let remaining = top.map(|top| top - members.len());
        let next_link = match next {
            Some(next) if remaining != Some(0) => {
                let top = remaining.map(|top| format!("&top={top}")).unwrap_or_default();
                // A relative URL also works behind proxies that terminate TLS.
                Some(format!("{path}?maxpagesize={page_size}{top}&continuationToken={next}"))
            }
            _ => None,
        };

        let members = members.into_iter().map(
            |(connection, user)| json!({ "connectionId": connection.to_string(), "userId": user }),
        );
        let members: Vec<_> = members.collect();
        let body = json!({ "value": members, "nextLink": next_link });
        Ok(([(header::CONTENT_TYPE, "application/json")], body.to_string()).into_response())
    }

    /// Parses the query parameter `name`, which must lie in `range`. Returns `None` if it is
    /// absent.
    fn number_in_query(
        &self,
        name: &str,
        range: RangeInclusive<usize>,
    ) -> Result<Option<usize>, HubRejection> {
        let Some(text) = self.query.last(name) else { return Ok(None) };
        match text.parse() {
            Ok(number) if range.contains(&number) => Ok(Some(number)),
            _ => Err(HubRejection::bad_request(format!(
                "`{name}` must be a number from {} to {}",
                range.start(),
                range.end()
            ))),
        }
    }

    /// Checks, grants or revokes a permission of the connection `id`, for the group that the query
    /// names.
    async fn permission(
        &self,
        action: PermissionAction,
        permission: Permission,
        id: &str,
    ) -> Result<StatusCode, HubRejection> {
        let group = self
            .query
            .last("targetName")
            .ok_or(HubRejection::bad_request("`targetName` is missing"))?;
        let group = parse_group(group)?;

        // A change with an idempotency key is sent as a command, which uses the key so that a retry
        // has no second effect.
        if self.attempt.key.is_some() && action != PermissionAction::Check {
            let change =
                ConnectionChange::Permission(PermissionCommand { action, permission, group });
            let reached = self
                .send(Verb::Group, HubSelector::Connection(id.to_owned()), Command::Change(change))
                .await?;
            let is_granted = reached.accepted > 0 && action == PermissionAction::Grant;
            return if is_granted { Ok(StatusCode::OK) } else { status_if_missing(action) };
        }

        let Some(CallTarget::Connection { id, scope, .. }) =
            self.target(Verb::Group, HubSelector::Connection(id.to_owned()), None)?
        else {
            return status_if_missing(action);
        };
        let command = PermissionCommand { action, permission, group };
        let deadline = Instant::now() + self.hubs.timeout;
        match self.hubs.engine.calls.permission(id, scope, command, deadline).await {
            Ok(true) => Ok(StatusCode::OK),
            Ok(false) | Err(DeliverError::Gone) => status_if_missing(action),
            Err(error) => Err(HubRejection::Unavailable(error)),
        }
    }

    /// Checks the permission `verb`, and builds the target from `selector`, `filter` and the
    /// query's `excluded`.
    ///
    /// Returns `None` for a connection whose ID is invalid.
    fn target(
        &self,
        verb: Verb,
        selector: HubSelector,
        filter: Option<&str>,
    ) -> Result<Option<CallTarget>, HubRejection> {
        let identity = &self.stage.identity;
        let api = identity.api_id.clone();
        let stage = identity.name.clone();
        if !self.principal.may(verb, &api, &stage) {
            return Err(HubRejection::Forbidden(verb));
        }

        inputs::check_user(&selector)?;
        let filter = filter.filter(|filter| !filter.is_empty()).map(str::parse).transpose();
        let invalid = |error: FilterError| HubRejection::bad_request(error.to_string());
        let filter = filter.map_err(invalid)?;
        let except = self.query.all("excluded").iter().flat_map(|ids| ids.split(','));
        // An invalid ID can be skipped: no such connection exists, so it is left out anyway.
        let except: BTreeSet<ConnectionId> =
            except.filter_map(|id| id.trim().parse().ok()).collect();

        let audience = match selector {
            HubSelector::Everyone => Audience::Everyone,
            HubSelector::Group(group) => Audience::Group(parse_group(&group)?),
            HubSelector::User(user) => Audience::User(user.into()),
            HubSelector::Connection(id) => {
                let Ok(id) = id.parse() else { return Ok(None) };
                let whole_stage = Topic { api, stage, audience: Audience::Everyone };
                return CallTarget::for_connection(whole_stage, id, except, filter)
                    .map(Some)
                    .map_err(invalid);
            }
        };
        Ok(Some(CallTarget::Audience {
            topic: Topic { api, stage, audience },
            except,
            filter,
            extent: Extent::OfStage,
        }))
    }

    /// Parses the message's time to live from the query.
    fn ttl_s(&self) -> Result<u32, HubRejection> {
        match self.query.last("messageTtlSeconds").unwrap_or("0").parse() {
            Ok(ttl_s @ 0..=TTL_MAX_S) => Ok(ttl_s),
            _ => Err(HubRejection::bad_request("`messageTtlSeconds` must be 0 to 300")),
        }
    }
}

/// Converts the outcome of a command. It is an error if a node has not responded, unless the
/// message is in a history. It is also an error if a connection rejected the command and stays
/// open.
fn require_complete(reached: Result<Reached, DeliverError>) -> Result<Reached, HubRejection> {
    match reached.and_then(Reached::require_no_hidden_loss) {
        Ok(Reached { accepted, rejected, closed, .. }) if rejected > closed => {
            Err(HubRejection::Partial { accepted, rejected })
        }
        Ok(reached) => Ok(reached),
        Err(DeliverError::Overloaded) => {
            Err(HubRejection::Throttled(Throttled { retry_after: Some(Duration::from_secs(1)) }))
        }
        Err(error) => Err(HubRejection::Unavailable(error)),
    }
}

/// Returns 200 if the command has reached a connection, and otherwise 404 with `not_found_code`.
///
/// If a cell was skipped, the connections may be there. Then the outcome is unknown instead.
fn require_found(
    reached: &Reached,
    not_found_code: &'static str,
) -> Result<StatusCode, HubRejection> {
    match reached.accepted {
        0 if reached.absent_cells().is_some() => {
            Err(HubRejection::Unavailable(DeliverError::Unknown))
        }
        0 => Err(HubRejection::NotFound(not_found_code)),
        _ => Ok(StatusCode::OK),
    }
}

/// Returns the result of `action` if the connection does not exist, or does not have the
/// permission.
fn status_if_missing(action: PermissionAction) -> Result<StatusCode, HubRejection> {
    match action {
        PermissionAction::Revoke => Ok(StatusCode::NO_CONTENT),
        PermissionAction::Check | PermissionAction::Grant => {
            Err(HubRejection::NotFound("Info.Connection.NotExisted"))
        }
    }
}

/// Creates a token for a client, and signs it with the caller's access key.
fn client_token(
    head: &Parts,
    query: &HttpFields<'_>,
    hub: &str,
    principal: &Arc<Principal>,
    key: &HubAccessKey,
    stage: &Stage,
) -> Result<Response, HubRejection> {
    check_version(query)?;
    if !principal.may(Verb::Connect, &stage.identity.api_id, &stage.identity.name) {
        return Err(HubRejection::Forbidden(Verb::Connect));
    }

    if query
        .last("clientType")
        .is_some_and(|client_type| !client_type.eq_ignore_ascii_case("Default"))
    {
        return Err(HubRejection::bad_request("`clientType` must be Default"));
    }
    let minutes = query.last("minutesToExpire").unwrap_or("60").parse::<u64>().ok();
    let minutes = minutes.filter(|minutes| (1..=TOKEN_MINUTES_MAX).contains(minutes));
    let minutes =
        minutes.ok_or(HubRejection::bad_request("`minutesToExpire` must be 1 to 525600"))?;

    let host = head.headers.get(header::HOST).and_then(|host| host.to_str().ok());
    let mut claims = json!({
        "aud": format!("https://{}/client/hubs/{hub}", host.unwrap_or_default()),
        "exp": epoch_ms() / 1000 + minutes * 60,
        "iat": epoch_ms() / 1000,
    });
    for (claim, parameter) in [("role", "role"), ("webpubsub.group", "group")] {
        if !query.all(parameter).is_empty() {
            claims[claim] = json!(query.all(parameter));
        }
    }
    if let Some(user) = query.last("userId") {
        claims["sub"] = json!(user);
    }

    let body = json!({ "token": key.sign(&claims) }).to_string();
    Ok(([(header::CONTENT_TYPE, "application/json")], body).into_response())
}

fn check_version(query: &HttpFields<'_>) -> Result<(), HubRejection> {
    match query.all("api-version") {
        [] => Ok(()),
        [version] if VERSIONS.contains(&&**version) => Ok(()),
        _ => Err(HubRejection::bad_request(format!(
            "`api-version` must be one of {}",
            VERSIONS.join(", ")
        ))),
    }
}

/// Parses the body of a call that adds connections to groups or removes them. It must be JSON.
fn read_group_change(
    headers: &HeaderMap,
    body: &[u8],
) -> Result<GroupChange<Arc<str>>, HubRejection> {
    match media_type(headers).as_deref() {
        Some("application/json") => inputs::parse_group_change(body),
        Some(_) | None => Err(HubRejection::UnsupportedMediaType),
    }
}

/// Returns the media type from `Content-Type`, in lower case and without parameters.
fn media_type(headers: &HeaderMap) -> Option<String> {
    let content_type = headers.get(header::CONTENT_TYPE)?.to_str().ok()?;
    Some(content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase())
}

/// Builds the message to send from a request's body, its data type and its metadata headers.
fn parse_content(headers: &HeaderMap, body: Bytes) -> Result<Content, HubRejection> {
    const METADATA_PREFIX: &str = "x-webpubsub-metadata-";
    let data_type = match media_type(headers).as_deref() {
        Some("text/plain") => DataType::Text,
        Some("application/json") => DataType::Json,
        Some("application/octet-stream") | None => DataType::Binary,
        Some(_) => return Err(HubRejection::UnsupportedMediaType),
    };
    let data_type = data_type_from_headers(headers)?.unwrap_or(data_type);

    let metadata = headers.iter().filter_map(|(name, value)| {
        let name = name.as_str().strip_prefix(METADATA_PREFIX)?;
        Some((name.to_owned(), String::from_utf8_lossy(value.as_bytes()).into_owned()))
    });
    let metadata = parse_metadata(metadata.collect());
    let metadata = metadata.map_err(|error| HubRejection::bad_request(error.to_string()))?;

    let content = Content::parse(
        data_type,
        MediaType::from_header(headers.get(header::CONTENT_TYPE)).to_utf8(body),
    );
    Ok(content
        .map_err(|error| HubRejection::bad_request(error.to_string()))?
        .with_metadata(metadata))
}
