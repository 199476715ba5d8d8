//! Records the outcome of each request of a client: a handshake, a message or a disconnect.
//!
//! A [`RequestRecord`] collects the facts while the request is handled. At its end, it counts the
//! request in the route's metrics, describes its tracing span, and writes the access log of its
//! *stage* (one instance of an API). A failure is also added to the node's *list of failures*,
//! which operators read. To *list* a request means to add it there.
//!
//! The methods of [`Stage`] at the end of this file are for callers that hold no record.

use std::sync::Arc;
use std::time::Duration;

use posthorn_api_gateway::access_log::failure::{Failure, ResponseType};
use posthorn_api_gateway::access_log::{
    AccessLogEntry, AccessLogFormat, EventType, IntegrationCall,
};
use posthorn_api_gateway::call::CallEnd;
use posthorn_api_gateway::event::context::RequestMeta;
use posthorn_api_gateway::event::ids::MessageId;
use posthorn_api_gateway::event::proxy::Event;
use posthorn_api_gateway::failures::{FailedRequest, FailureKind, FailureReason, excerpt};
use posthorn_api_gateway::outcome::handshake::HandshakeEnd;
use posthorn_api_gateway::outcome::message::MessageEnd;
use posthorn_api_gateway::route::table::RouteKey;
use posthorn_authorization::refusal::{ClientRejection, RejectedHandshake};
use posthorn_base::clock::epoch_ms;
use posthorn_base::ids::request;
use posthorn_integration::{CallError, CallReport, IntegrationResponse};
use posthorn_telemetry::{
    AccessLog, CallResult, HandshakeOutcome, Newcomer, Recording, Refused, RouteMetrics, TraceSpan,
};
use posthorn_types::connection_info::ConnectionInfo;
use tracing::{Span, debug_span, info};

use crate::{Route, Stage};

/// The duration above which a call is listed among the failures. The alert `PosthornBackendSlow`
/// has the same limit.
const SLOW: Duration = Duration::from_millis(2500);
/// The advice that is listed with the status 401, because backends also use it to reject a wrong
/// signature of this node.
const SIGNATURE_ADVICE: &str = "If all calls get 401, compare the signing secrets and the clocks";
/// The text that is listed instead of an AWS service's response. The response may quote a client,
/// and everyone who reads the list can see this text.
const SERVICE_ADVICE: &str = "answered by the AWS service. The node's log has the response";
/// The text that is listed instead of Lambda's response, if it has not run the function.
const LAMBDA_ADVICE: &str = "Lambda did not run the function. 403 means wrong credentials or \
                             permissions, and 429 throttling. The node's log has the response";

/// A stage's access log, and the format of its lines.
pub struct StageLog {
    pub log: Arc<AccessLog>,
    pub format: AccessLogFormat,
}

/// A client's request, until its outcome is recorded.
pub struct RequestRecord<'a> {
    stage: &'a Stage,
    info: &'a ConnectionInfo,
    request: RequestMeta,
    event_type: EventType,
    route_key: Option<&'a str>,
    /// The name that a client has given its event in one of Web PubSub's protocols, unless it
    /// equals the route's key.
    event_name: Option<&'a str>,
    validation_error: Option<&'a str>,
    /// The cause of a rejection, for operators only.
    cause: Option<&'a str>,
    message_id: Option<MessageId>,
    authorizer_error: Option<&'a str>,
    is_banned: bool,
    authorizer_latency_ms: Option<u64>,
    /// The close code and the reason, for `$disconnect`.
    closed: Option<(u16, &'a str)>,
    /// Set once the backend has been called.
    backend_call: Option<BackendCall<'a>>,
    span: TraceSpan,
}

/// The result of the call of a request's backend.
struct BackendCall<'a> {
    metrics: &'a RouteMetrics,
    /// The label with which the call is counted. `None` if the client's message was at fault, or if
    /// this node has withdrawn the call.
    result: Option<CallResult>,
    is_slow: bool,
    latency_ms: u64,
    /// The backend's status, if it has responded.
    status: Option<u16>,
    /// A function's `statusCode`, if the route ignores it.
    ignored_status: Option<u16>,
    error: Option<String>,
    failure: Option<FailureReason>,
}

impl<'a> RequestRecord<'a> {
    pub fn new(
        stage: &'a Stage,
        info: &'a ConnectionInfo,
        request: RequestMeta,
        event_type: EventType,
    ) -> RequestRecord<'a> {
        RequestRecord {
            stage,
            info,
            request,
            event_type,
            route_key: None,
            event_name: None,
            validation_error: None,
            cause: None,
            message_id: None,
            authorizer_error: None,
            is_banned: false,
            authorizer_latency_ms: None,
            closed: None,
            backend_call: None,
            span: TraceSpan::default(),
        }
    }

    /// Sets the key of the request's route. `None` if no route matches.
    pub fn with_route(self, key: Option<&'a str>) -> RequestRecord<'a> {
        RequestRecord { route_key: key, ..self }
    }

    /// Sets the name that a client has given its event.
    pub fn with_event_name(self, event_name: Option<&'a str>) -> RequestRecord<'a> {
        RequestRecord { event_name, ..self }
    }

    /// Sets why a message does not match its model, or which parameters a handshake lacks.
    pub fn with_validation_error(self, validation_error: Option<&'a str>) -> RequestRecord<'a> {
        RequestRecord { validation_error, ..self }
    }

    /// Sets what the list of failures says about a rejection.
    pub fn with_cause(self, cause: &'a str) -> RequestRecord<'a> {
        RequestRecord { cause: Some(cause), ..self }
    }

    /// Sets the span of the request. It ends with this record.
    pub fn with_span(self, span: TraceSpan) -> RequestRecord<'a> {
        RequestRecord { span, ..self }
    }

    /// Begins the record of the request for which `event` is sent to a backend.
    pub fn of(stage: &'a Stage, event: &Event<'a>) -> RequestRecord<'a> {
        match event {
            Event::Connect(event) => RequestRecord {
                route_key: Some("$connect"),
                authorizer_latency_ms: event.authorizer_latency_ms,
                ..RequestRecord::new(stage, event.info, event.request, EventType::Connect)
            },
            Event::Message(event) => RequestRecord {
                route_key: Some(event.route_key),
                event_name: event
                    .hub
                    .event
                    .map(|(name, _)| name)
                    .filter(|name| *name != event.route_key),
                message_id: Some(event.message_id),
                ..RequestRecord::new(stage, event.info, event.request, EventType::Message)
            },
            Event::Disconnect(event) => RequestRecord {
                route_key: Some("$disconnect"),
                closed: Some((event.status_code, event.reason)),
                ..RequestRecord::new(stage, event.info, event.request, EventType::Disconnect)
            },
        }
    }

    /// The span that identifies this request in the log while its backend is called.
    pub fn call_span(&self) -> Span {
        let api = &self.info.endpoint.api_id;
        let connection = self.info.connection;
        let request = self.request.id;
        debug_span!("call", %api, route = self.route_key, %connection, %request)
    }

    /// Records the result of the call of the route's backend.
    pub fn on_called(
        &mut self,
        route: &'a Route,
        event: &Event<'_>,
        report: &CallReport,
        latency: Duration,
    ) {
        let result = &report.result;
        // A response that reports a failure counts like that error, although the client gets it.
        let reported = result.as_ref().ok().and_then(|response| response.reported_failure.clone());
        let reported = reported.map(CallError::FunctionError);
        let error = reported.as_ref().or(result.as_ref().err());
        let end = match error {
            Some(error) => CallEnd::new(report.reach, Err(error)),
            None => report.end(),
        };
        if let Some(error) = &reported {
            info!(
                api = %self.info.endpoint.api_id, route = self.route_key,
                connection = %self.info.connection, request = %self.request.id, %error,
                "an integration failed"
            );
        }

        if !route.integration.is_mock() {
            route.metrics.integration_latency.record(latency);
        }
        match end.status() {
            Ok(400..) => route.metrics.integration_errors.increment(1),
            Ok(_) => (),
            Err(CallError::NoTemplate) => route.metrics.client_errors.increment(1),
            Err(_) => route.metrics.execution_errors.increment(1),
        }
        match result {
            Err(CallError::ServiceError { .. }) => self.cause = Some(SERVICE_ADVICE),
            Err(CallError::NotInvoked { .. }) => self.cause = Some(LAMBDA_ADVICE),
            Ok(_) | Err(_) => (),
        }

        // The client sees the response if it decides on a handshake or a join, or if a two-way
        // route sends it as the reply to a message.
        let is_seen_by_client =
            event.needs_decision() || (route.is_two_way && event.message().is_some());
        self.backend_call = Some(BackendCall {
            metrics: &route.metrics,
            result: call_result(end),
            is_slow: latency > SLOW,
            latency_ms: u64::try_from(latency.as_millis()).unwrap_or(u64::MAX),
            status: report.end().status().ok(),
            ignored_status: result.as_ref().ok().and_then(|response| response.ignored_status),
            error: error.map(ToString::to_string),
            failure: end.failure(is_seen_by_client),
        });
        if let (Some(span), Some(error)) = (self.span.recording(), error) {
            span.fail(error.summary());
        }

        // Warn if a function has returned an error status that the route ignores. A 4xx needs no
        // warning if the client gets the body, because the function may have rejected the message
        // on purpose.
        if let Ok(IntegrationResponse { ignored_status: Some(status @ 400..), body, .. }) = result
            && (*status >= 500 || !route.is_two_way || body.is_none())
        {
            self.warn_of_ignored(*status, event);
        }
    }

    /// Logs and lists a function's error status that the route ignores.
    fn warn_of_ignored(&self, status: u16, event: &Event<'_>) {
        info!(
            api = %self.info.endpoint.api_id, route = self.route_key, connection = %self.info.connection,
            request = %self.request.id, status, "ignored a function's statusCode"
        );
        self.stage.metrics.warnings.increment(1);
        let warning = format!(
            "the function returned statusCode {status}, which this route ignores: throw an error to fail the call"
        );
        let record = RequestRecord::of(self.stage, event).with_cause(&warning);
        record.list_failure(FailureReason::Warning, None);
    }

    /// Records that the backend has responded, but its response cannot be used.
    pub fn on_unusable(&mut self, error: &dyn std::fmt::Display) {
        if let Some(call) = &mut self.backend_call {
            call.error = Some(error.to_string());
        }
    }

    /// Ends the request: counts it, lists a failure, and writes the access log entry. `status` is
    /// what the client received, and `failure` the error if there was one.
    pub fn end(mut self, status: u16, failure: Option<Failure<'_>>) {
        self.describe_span(status, failure);
        if let Some(call) = &self.backend_call {
            call.count(status);
        }
        if self.is_message_of_client() {
            let end = match &self.backend_call {
                Some(call) => call.message_end(status),
                None if status >= 400 => MessageEnd::Rejected,
                None => MessageEnd::Handled,
            };
            self.stage.metrics.outcomes.on_message(self.info, end);
        }

        let may_be_listed =
            status >= 400 || self.backend_call.as_ref().is_some_and(BackendCall::is_always_listed);
        if may_be_listed && let Some(reason) = self.failure_reason(status, failure) {
            self.list_failure(reason, failure);
        }

        let Some(StageLog { log, format }) = &self.stage.access_log else { return };
        let integration = self.backend_call.as_ref().map(|call| IntegrationCall {
            latency_ms: call.latency_ms,
            status: call.status,
            error: call.error.as_deref(),
        });
        log.write(format.line(&AccessLogEntry {
            info: self.info,
            request: self.request,
            event_type: self.event_type,
            route_key: self.route_key,
            message_id: self.message_id,
            status,
            failure,
            validation_error: self.validation_error,
            authorizer_error: self.authorizer_error,
            authorizer_latency_ms: self.authorizer_latency_ms,
            integration,
            closed: self.closed,
        }));
    }

    /// Whether the request is a client's message. A notification such as `$joined` is not. Nor is a
    /// call of `$mayJoin`, because the request to join has its own outcome.
    fn is_message_of_client(&self) -> bool {
        self.event_type == EventType::Message
            && self.route_key != Some(RouteKey::MAY_JOIN)
            && !self.route_key.is_some_and(|key| RouteKey::NOTIFICATIONS.contains(&key))
    }

    /// Returns the reason under which the request is listed. `None` if nothing failed that belongs
    /// in the list.
    fn failure_reason(&self, status: u16, failure: Option<Failure<'_>>) -> Option<FailureReason> {
        // Backends' calls of the `@connections` API go only into the access log.
        if self.event_type == EventType::ConnectionApi {
            return None;
        }

        if let Some(BackendCall { failure, is_slow, .. }) = &self.backend_call {
            return match failure {
                // The call has had no error, but the client got a 5xx. So the response could not be
                // used.
                None | Some(FailureReason::Rejected(_)) if status >= 500 => {
                    Some(FailureReason::InvalidResponse)
                }
                None if *is_slow => Some(FailureReason::Slow),
                None => None,
                Some(reason) => Some(*reason),
            };
        }

        // No backend was called, so this node has rejected the request itself.
        let response_type = failure?.response_type?;
        if self.event_type == EventType::Connect {
            return match (response_type, status) {
                (ResponseType::AuthorizerFailure, _) => Some(FailureReason::Authorizer),
                (_, 400) => Some(FailureReason::InvalidParameter),
                _ if self.is_banned => Some(FailureReason::Banned),
                (_, 401 | 403) => Some(FailureReason::Credentials),
                _ => None,
            };
        }

        Some(match response_type {
            ResponseType::ResourceNotFound => FailureReason::NoRoute,
            ResponseType::Throttled => FailureReason::Throttled,
            ResponseType::IntegrationFailure => FailureReason::InvalidResponse,
            _ => FailureReason::InvalidMessage,
        })
    }

    /// Adds the request to the node's list of failures.
    fn list_failure(&self, reason: FailureReason, failure: Option<Failure<'_>>) {
        // These reasons are listed without the route's integration. The list can show the error
        // that the client got.
        let is_clients_fault = matches!(
            reason,
            FailureReason::Credentials
                | FailureReason::Banned
                | FailureReason::InvalidParameter
                | FailureReason::Warning
        );
        // The route, if the failure concerns its integration.
        let route = match self.route_key {
            Some(key) if reason != FailureReason::Authorizer && !is_clients_fault => {
                self.stage.routes.get(key)
            }
            _ => None,
        };
        let kind = FailureKind {
            api: self.info.endpoint.api_id.clone(),
            stage: self.info.endpoint.stage.clone(),
            route: self.route_key.map(Box::from),
            integration: route.map(|route| route.integration.id.clone()),
            reason,
        };

        // If the backend has rejected the request, name its address. A wrong path or host in the
        // settings would otherwise look like the backend's decision.
        let address = match (route, reason) {
            (Some(route), FailureReason::Rejected(_)) => {
                self.stage.integration_addresses.get(&route.integration.id)
            }
            _ => None,
        };
        let responder = address.map(|address| match reason {
            FailureReason::Rejected(401) => format!("answered by {address}. {SIGNATURE_ADVICE}"),
            _ => format!("answered by {address}"),
        });
        let client_error =
            if is_clients_fault { failure.map(|failure| failure.message) } else { None };
        // List the first explanation that is available.
        let error = self
            .cause
            .or(self.backend_call.as_ref().and_then(|call| call.error.as_deref()))
            .or(self.authorizer_error)
            .or(responder.as_deref())
            .or(client_error);

        // An event's name goes into the text, and not into `kind`. Clients choose the names, so
        // they could otherwise create any number of kinds.
        let event = self.event_name.map(|name| format!("event {name}"));
        let parts: Vec<_> = event.as_deref().into_iter().chain(error).collect();
        let request = FailedRequest {
            error: excerpt(&parts.join(": ")),
            at_ms: self.request.at_ms,
            connection: Some(self.info.connection),
            request: Some(self.request.id),
            duration_ms: self.backend_call.as_ref().map(|call| call.latency_ms),
        };
        self.stage.failures.lock().record(kind, request);
    }
}

impl BackendCall<'_> {
    /// Counts the call in its route's metrics. `status` is what the client received.
    fn count(&self, status: u16) {
        let Some(result) = self.result else { return };
        // The backend has succeeded, but the client got a 5xx. So the response could not be used.
        let is_unusable = result == CallResult::Ok && status >= 500;
        if is_unusable {
            self.metrics.execution_errors.increment(1);
        }
        let result = if is_unusable { CallResult::Failed } else { result };
        self.metrics.integration_calls.at(result).increment(1);
        if let Some(500..) = self.ignored_status {
            self.metrics.ignored_errors.increment(1);
        }
    }

    /// Returns how the message of this call has ended. `status` is what the client received.
    fn message_end(&self, status: u16) -> MessageEnd {
        let usable_status = if self.error.is_none() { self.status } else { None };
        match (usable_status, self.ignored_status) {
            (None, _) => MessageEnd::NoUsableResponse,
            (_, Some(ignored @ 400..)) => MessageEnd::IgnoredErrorStatus(ignored),
            (Some(error @ 400..), _) => MessageEnd::ErrorStatus(error),
            _ if status >= 400 => MessageEnd::NoUsableResponse,
            _ => MessageEnd::Handled,
        }
    }

    /// Whether the call is listed among the failures even if its client gets no error.
    fn is_always_listed(&self) -> bool {
        self.is_slow
            || matches!(
                self.failure,
                Some(
                    FailureReason::Status(..500)
                        | FailureReason::Rejected(_)
                        | FailureReason::FunctionError
                )
            )
    }
}

/// Returns the label with which a call is counted. `None` if it does not count.
fn call_result(end: CallEnd<'_>) -> Option<CallResult> {
    Some(match end.status() {
        Ok(500..) => CallResult::ServerError,
        Ok(400..) => CallResult::ClientError,
        // A redirect is a failure, because nodes do not follow it.
        Ok(300..) => CallResult::Failed,
        Ok(_) => CallResult::Ok,
        Err(CallError::NoTemplate | CallError::Withdrawn) => return None,
        Err(_) => CallResult::Failed,
    })
}

impl RequestRecord<'_> {
    /// Adds the request's route, IDs and outcome to its span.
    fn describe_span(&mut self, status: u16, failure: Option<Failure<'_>>) {
        let Some(span) = self.span.recording() else { return };
        if let Some(key) = self.route_key {
            if self.event_type == EventType::Message {
                span.rename(format!("message {key}"));
            }
            span.set("posthorn.route", key.to_owned());
        }
        set_connection(span, self.info);
        span.set("posthorn.request_id", self.request.id.to_string())
            .set("posthorn.status", i64::from(status));
        if let Some((code, _)) = self.closed {
            span.set("posthorn.close_code", i64::from(code));
        }

        if span.has_failed() {
            return;
        }
        if let Some(Failure { message, .. }) = failure {
            span.fail(message.to_owned());
        } else if status >= 400 {
            span.fail(format!("the backend answered with status {status}"));
        }
    }
}

/// Names a connection and its stage in a span.
pub fn set_connection(span: &mut Recording, info: &ConnectionInfo) {
    span.set("posthorn.api", info.endpoint.api_id.to_string())
        .set("posthorn.stage", info.endpoint.stage.to_string())
        .set("posthorn.connection_id", info.connection.to_string());
}

/// How a call of the `@connections` API has ended.
#[derive(Clone, Copy)]
pub struct CallOutcome<'a> {
    pub status: u16,
    pub error: Option<&'a str>,
    pub authorizer_error: Option<&'a str>,
}

impl Stage {
    /// Lists the failure of a request that has no route. `request_type` is its type in the client's
    /// protocol, and is listed in place of the route.
    pub fn on_rejected(
        &self,
        info: &ConnectionInfo,
        request_type: &str,
        reason: FailureReason,
        error: &str,
    ) {
        let trace = None;
        let record = RequestRecord::new(self, info, request(trace), EventType::Message);
        let failure = Failure { message: error, response_type: None };
        record.with_route(Some(request_type)).with_cause(error).list_failure(reason, Some(failure));
    }

    /// Lists a failure that belongs to no connection.
    pub fn on_failure(&self, route: Option<&str>, reason: FailureReason, error: &str) {
        let identity = &self.identity;
        let kind =
            FailureKind::in_stage(identity.api_id.clone(), identity.name.clone(), route, reason);
        let request =
            FailedRequest { at_ms: epoch_ms(), error: excerpt(error), ..FailedRequest::default() };
        self.failures.lock().record(kind, request);
    }

    /// Counts and lists a mistake that has not failed its request. `route_or_type` is the request's
    /// route, or its type in the client's protocol.
    pub fn warn(&self, info: &ConnectionInfo, route_or_type: &str, warning: &str) {
        self.metrics.warnings.increment(1);
        self.on_rejected(info, route_or_type, FailureReason::Warning, warning);
    }

    /// Counts and lists a handshake that has failed before it had a [`RequestRecord`].
    pub fn on_handshake_failed(
        &self,
        client: Newcomer<'_>,
        end: HandshakeEnd,
        reason: FailureReason,
        error: &str,
    ) {
        self.metrics.on_early_rejection(client, end);
        self.on_failure(Some(RouteKey::CONNECT), reason, error);
    }

    /// Records that a client has left its handshake. That is a failure if it had waited longer than
    /// `SLOW`.
    ///
    /// `reason_to_list` says what the client was waiting for. It is `None` if a call to the backend
    /// is still in progress, because that call lists its own failure.
    pub fn on_abandoned(
        &self,
        info: &ConnectionInfo,
        waited: Duration,
        reason_to_list: Option<FailureReason>,
    ) {
        if waited <= SLOW {
            self.metrics.outcomes.on_handshake(info.into(), HandshakeEnd::Left);
            return;
        }
        self.metrics.outcomes.on_handshake(info.into(), HandshakeEnd::GaveUp);
        if let Some(reason) = reason_to_list {
            let error =
                format!("the client left after {} ms without an answer", waited.as_millis());
            self.on_failure(Some(RouteKey::CONNECT), reason, &error);
        }
    }

    /// Logs a call of the `@connections` API. `info` describes the caller.
    pub fn log_call(
        &self,
        info: &ConnectionInfo,
        request: RequestMeta,
        route_key: &str,
        CallOutcome { status, error, authorizer_error }: CallOutcome<'_>,
    ) {
        let record = RequestRecord::new(self, info, request, EventType::ConnectionApi);
        let record = RequestRecord { route_key: Some(route_key), authorizer_error, ..record };
        record.end(status, error.map(|message| Failure { message, response_type: None }));
    }
}

/// Records a handshake that was rejected before any integration was called.
pub fn record_rejection(stage: &Stage, info: &ConnectionInfo, handshake: &RejectedHandshake) {
    let RejectedHandshake { request, refusal: rejection } = handshake;
    let ClientRejection { status, message, reason, response_type, .. } = rejection;

    match rejection.outcome() {
        HandshakeOutcome::InvalidCredentials if rejection.is_denial => {
            stage.metrics.on_denied(info.into());
        }
        outcome => stage.metrics.on_handshake(info.into(), outcome),
    }
    if (400..500).contains(status) {
        // Without a `$connect` route, the error counts among those that have no route.
        let connect = stage.routes.connect().map(|connect| &**connect.metrics);
        connect.unwrap_or(&stage.metrics.unrouted).client_errors.increment(1);
    }
    if *status == 429 {
        let error = format!("{message}: from {}", info.source_ip);
        stage.on_failure(Some("$connect"), FailureReason::Throttled, &error);
    }

    let record = RequestRecord::new(stage, info, *request, EventType::Connect);
    let lacks_parameters = *response_type == ResponseType::BadRequestParameters;
    let validation_error = if lacks_parameters { Some(&**message) } else { None };
    let mut record = record.with_route(Some("$connect")).with_validation_error(validation_error);
    record.authorizer_error = reason.as_deref();
    record.cause = rejection.cause.as_deref();
    record.is_banned = matches!(rejection.label, Refused::Revoked | Refused::Blocked);
    record.end(*status, Some(Failure { message, response_type: Some(*response_type) }));
}
