//! Calls backends for client events: `$connect`, messages and `$disconnect`.
//!
//! Calls wait while this node is paused, because another node may be responsible for the connection by now. They are dropped
//! once it is: see [`OwnerCheck`].

use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_api_gateway::access_log::EventType;
use posthorn_api_gateway::event::context::{Origin, Request};
use posthorn_api_gateway::event::handshake::HandshakeParts;
use posthorn_api_gateway::event::ids::{MessageId, RequestId};
use posthorn_api_gateway::event::proxy::{
    ConnectEvent, DisconnectEvent, Event, HubFacts, MessageEvent,
};
use posthorn_api_gateway::model::ValidationError;
use posthorn_api_gateway::route::error_frame::{ErrorFrame, client_request_id};
use posthorn_api_gateway::route::table::{RouteKey, Selected};
use posthorn_base::batch;
use posthorn_base::ids::{random, request, x_ray_id};
use posthorn_config::api::{BinaryMessages, LegacyBehaviour};
use posthorn_delivery::owner_check::OwnerCheck;
use posthorn_integration::{Answer, CallError, Gate, cloud_event};
use posthorn_routing::stages::request_record::RequestRecord;
use posthorn_routing::stages::{Route, Stage, Stages};
use posthorn_runtime::telemetry::{RouteMetrics, SpanKind, TraceSpan};
use posthorn_types::connection::message::{Message, MessageKind};
use posthorn_types::connection::{CloseCause, Verdict};
use posthorn_types::connection_info::ConnectionInfo;
use posthorn_types::message::post::Body;
use posthorn_types::trace::TraceContext;
use tracing::field::display;
use tracing::info;

use crate::backends::connect_answer::{ConnectAnswer, interpret};
use crate::backends::dropped::Dropped;
use crate::backends::facts::{ClientFacts, next_origin, set_connection_state};
use crate::backends::gate::OwnerGate;
use crate::backends::in_flight::{InFlight, Place};
use crate::backends::reply_types;
use crate::backends::throttling::Limits;
use crate::delivery::ConnectionHandle;
use crate::sessions::tail::{MessagePreview, TailEventKind};

/// How often a Lambda function is called again after a timeout. Lambda itself repeats asynchronous events as often.
const FUNCTION_REPETITIONS_MAX: u32 = 2;

/// One attempt to tell the backend that a connection has ended.
pub(super) struct DisconnectCall<'a> {
    pub(super) info: &'a ConnectionInfo,
    pub(super) origin: Origin,
    pub(super) cause: &'a CloseCause,
    pub(super) hub: Option<&'a ClientFacts>,
    /// The number of earlier attempts that failed.
    pub(super) failures: u32,
}

/// Why a message reaches no integration.
#[derive(Clone, Copy)]
enum Rejected<'a> {
    NoRoute,
    /// This node cannot serve the deployment of the stage.
    Unserved,
    Throttled(&'a str),
    Invalid(&'a ValidationError),
}

#[derive(Clone)]
pub struct Inbound {
    /// Larger replies are not sent. The client gets an error instead.
    reply_bytes_max: usize,
    hub_reply_bytes_max: usize,
    pub dropped: Arc<Dropped>,
}

impl Inbound {
    pub fn new(reply_bytes_max: usize, hub_reply_bytes_max: usize, dropped: Dropped) -> Inbound {
        Inbound { reply_bytes_max, hub_reply_bytes_max, dropped: Arc::new(dropped) }
    }

    /// Calls `$connect`.
    pub fn connect(
        &self,
        stage: Arc<Stage>,
        handle: Arc<ConnectionHandle>,
        parts: HandshakeParts,
    ) -> impl Future<Output = ConnectAnswer> + Send + 'static {
        let gate: Arc<dyn Gate> = Arc::new(OwnerGate(OwnerCheck::of_call(&handle)));
        async move {
            let (info, owner) = (&handle.info, handle.owner);
            stage.metrics.connects.increment(1);
            let Some(route) = stage.routes.connect() else {
                let request = request(parts.trace);
                let record = RequestRecord::new(&stage, info, request, EventType::Connect);
                record.with_route(Some(RouteKey::CONNECT)).end(200, None);
                return ConnectAnswer::accepted(parts.subprotocol_default);
            };
            let span = TraceSpan::child(SpanKind::Internal, RouteKey::CONNECT, parts.trace);
            let request = request(span.context().or(parts.trace));
            if !gate.wait().await {
                let verdict = Verdict::Refused { status: 503 };
                return ConnectAnswer::failed(verdict, info, request.id);
            }
            let headers = parts.headers();
            let trace_id = x_ray_id(request.trace);
            let event = Event::Connect(ConnectEvent {
                info,
                request,
                handshake: parts.handshake(&headers, &trace_id),
                authorizer_latency_ms: parts.authorizer_latency_ms,
                stage_variables: &stage.identity.variables,
                origin: Some(Origin { run: owner, sequence: 1 }),
                shows_origin: stage.has_legacy_events,
            });
            let mut record = RequestRecord::of(&stage, &event).with_span(span);
            let answer = match record.call(route, &event, &gate).await {
                // Its `Location` is an address of the backend.
                Ok(Answer { status: 300..400, .. })
                    if handle.attachment.protocol_state.get().is_some()
                        && !stage.legacy.has(LegacyBehaviour::ConnectRedirects) =>
                {
                    ConnectAnswer::failed(Verdict::Refused { status: 502 }, info, request.id)
                }
                Ok(answer) => interpret(&stage, &handle, &parts, answer).unwrap_or_else(|error| {
                    record.on_unusable(&error);
                    log_failure(info, Some(RouteKey::CONNECT), request, &error);
                    ConnectAnswer::failed(Verdict::Refused { status: 500 }, info, request.id)
                }),
                Err(error) => {
                    log_failure(info, Some(RouteKey::CONNECT), request, &error);
                    let status = error.status();
                    let verdict = match error {
                        CallError::Overloaded
                        | CallError::QueuedTooLong(_)
                        | CallError::NotCalled(_)
                        | CallError::Withdrawn
                        | CallError::NotMapped(_)
                        | CallError::NoTemplate => Verdict::Refused { status },
                        CallError::Failed(_)
                        | CallError::FunctionError(_)
                        | CallError::ErrorStatus(_)
                        | CallError::BadAnswer(_)
                        | CallError::TimedOut(_) => Verdict::Unknown { status },
                    };
                    ConnectAnswer::failed(verdict, info, request.id)
                }
            };
            record.end(answer.verdict.status(), answer.failure);
            answer
        }
    }

    /// Passes a client's message to its route: the one with the name of the event, if the client names one.
    pub fn dispatch(
        self: &Arc<Inbound>,
        stages: &Stages,
        // The message counts as handled when this is dropped: at the end of this function, or of the integration call.
        in_flight: InFlight,
    ) {
        let InFlight { handle, message, event, .. } = &in_flight;
        let stage = stages.of(&handle.info);
        if message.kind == MessageKind::Binary
            && stage.is_some_and(|stage| stage.binary_messages == BinaryMessages::Refuse)
        {
            show_received(handle, message, None);
            handle.close(CloseCause::BinaryRefused);
            return;
        }
        let selected = stage.map(|stage| match event.as_deref() {
            Some((name, _)) => (stage, stage.routes.with_key(name)),
            None => (stage, stage.routes.select(message)),
        });
        let (stage, key, route) = match selected {
            Some((stage, Selected::Route { key, value })) => (stage, key.as_str(), value),
            Some((stage, Selected::Default(value))) => (stage, RouteKey::DEFAULT, value),
            Some((_, Selected::None)) | None => {
                return refuse_unrouted(stage, stages, &in_flight);
            }
        };
        show_received(handle, message, Some(key));
        let metrics = &route.metrics;
        metrics.messages_received.increment(1);
        if let Err(cause) = Limits::of_route(stage, route).take(handle) {
            return refuse(
                Some(stage),
                Some(key),
                &in_flight,
                metrics,
                Rejected::Throttled(&cause),
            );
        }
        let validation_error =
            route.request_models.as_ref().and_then(|models| models.validate_message(message).err());
        if let Some(validation_error) = validation_error {
            let rejected = Rejected::Invalid(&validation_error);
            refuse(Some(stage), Some(key), &in_flight, metrics, rejected);
        } else if let Some(answer) = route.integration.answer_now(&handle.info, Some(message)) {
            let started = handle.attachment.tails.is_on().then(Instant::now);
            let mut span = begin_span();
            let replied = reply(&in_flight, route, answer, span.context(), self);
            let reported = replied.is_err().then_some((500, "Internal server error"));
            show_handled(handle, Some(key), reported, started);
            if stage.access_log.is_some() || replied.is_err() || span.recording().is_some() {
                let request = request(span.context());
                let failed = replied.err().map(|error| {
                    log_failure(&handle.info, Some(key), request, &error);
                    ErrorFrame::InternalServerError(request.id)
                });
                let record = RequestRecord::new(stage, &handle.info, request, EventType::Message);
                end(record.with_route(Some(key)).with_span(span), &in_flight, metrics, failed);
            }
        } else {
            self.call(stage, key, route, in_flight);
        }
    }

    /// Calls the integration of a route, in order unless the route is concurrent.
    pub fn call(
        self: &Arc<Inbound>,
        stage: &Arc<Stage>,
        key: &str,
        route: &Route,
        in_flight: InFlight,
    ) {
        let handle = &in_flight.handle;
        let span = begin_span();
        let call = MessageCall {
            inbound: self.clone(),
            stage: stage.clone(),
            key: key.to_owned(),
            route: route.clone(),
            origin: next_origin(handle),
            gate: Arc::new(OwnerGate(OwnerCheck::of_call(handle))),
            place: (!route.is_concurrent).then(|| in_flight.take_place()),
            request: request(span.context()),
            span,
            in_flight,
        };
        batch::spawn(call.run());
    }

    /// Calls `$disconnect` once. An error means that the call should be repeated.
    pub(super) async fn disconnect(
        &self,
        stages: &Stages,
        call: DisconnectCall<'_>,
        gate: &Arc<dyn Gate>,
        span: TraceSpan,
    ) -> Result<(), CallError> {
        let DisconnectCall { info, origin, cause, hub, failures } = call;
        let Some(stage) = stages.of(info) else {
            let (api_id, stage) = (&info.endpoint.api_id, &info.endpoint.stage);
            // Otherwise the removal would wait for calls that this node cannot make.
            if stages.is_closing(api_id, stage) {
                stages.on_given_up(&[api_id.clone(), stage.clone()], info.connection);
                return Ok(());
            }
            let unknown = format!("this node's configuration has no stage `{stage}` of `{api_id}`");
            return Err(CallError::NotCalled(unknown));
        };
        let Some(route) = stage.routes.disconnect() else { return Ok(()) };
        let request = request(span.context());
        let event = Event::Disconnect(DisconnectEvent {
            info,
            request,
            status_code: cause.code(),
            reason: cause.reason(),
            stage_variables: &stage.identity.variables,
            origin: Some(origin),
            shows_origin: stage.has_legacy_events,
            hub: hub.map_or(
                HubFacts { user_id: info.user_id(), ..HubFacts::default() },
                ClientFacts::for_event,
            ),
        });
        let mut record = RequestRecord::of(stage, &event).with_span(span);
        let called = record.call(route, &event, gate).await;
        record.end(called.as_ref().map_or_else(CallError::status, |answer| answer.status), None);
        match called {
            Err(error)
                if !is_worth_another_call(&error, route.integration.is_function(), failures) =>
            {
                let (api, connection) = (&info.endpoint.api_id, info.connection);
                let (trace, request) = (request.trace_id().map(display), request.id);
                info!(%api, %connection, %request, trace, %error, "$disconnect failed and is not called again");
                Ok(())
            }
            Err(error) => Err(error),
            Ok(Answer { status: status @ (300..400 | 429 | 500..), .. }) => {
                Err(CallError::Failed(format!("the backend answered with status {status}")))
            }
            _ => Ok(()),
        }
    }
}

/// Whether to call `$disconnect` again after this error. A Lambda function that has run is not called again, even if it
/// failed. API Gateway does the same.
fn is_worth_another_call(error: &CallError, is_function: bool, failures: u32) -> bool {
    match error {
        // The result would be the same.
        CallError::NotMapped(_) | CallError::NoTemplate | CallError::FunctionError(_) => false,
        // The function may still be running, or may never have received the event.
        CallError::TimedOut(_) if is_function => failures < FUNCTION_REPETITIONS_MAX,
        CallError::Overloaded
        | CallError::QueuedTooLong(_)
        | CallError::NotCalled(_)
        | CallError::Withdrawn
        | CallError::TimedOut(_)
        | CallError::Failed(_)
        | CallError::ErrorStatus(_)
        | CallError::BadAnswer(_) => true,
    }
}

/// A call of an integration for one message.
struct MessageCall {
    inbound: Arc<Inbound>,
    stage: Arc<Stage>,
    key: String,
    route: Route,
    origin: Origin,
    gate: Arc<dyn Gate>,
    /// Set if the route handles messages in order.
    place: Option<Place>,
    request: Request,
    span: TraceSpan,
    in_flight: InFlight,
}

impl MessageCall {
    async fn run(mut self) {
        if let Some(place) = &mut self.place {
            place.begin().await;
        }
        // Boxed to save memory while the message waits for the earlier ones.
        let span = std::mem::take(&mut self.span);
        Box::pin(self.call(span)).await;
    }

    async fn call(&self, span: TraceSpan) {
        let MessageCall { stage, key, route, request, in_flight, gate, .. } = self;
        let InFlight { handle, message, .. } = in_flight;
        if let Err(cause) = self.inbound.dropped.pass(&**gate).await {
            if !in_flight.is_notification {
                self.inbound.dropped.report(Some(stage), &handle.info, key, cause);
            }
            // Dropping a ticket answers with an error.
            if in_flight.ticket.is_none() {
                reply_error(in_flight, &route.metrics, ErrorFrame::InternalServerError(request.id));
            }
            return;
        }
        let client = handle.read(|session| ClientFacts::new(&session.profile, &handle.info));
        let event = Event::Message(MessageEvent {
            info: &handle.info,
            request: *request,
            route_key: key,
            message_id: MessageId::from_random(random(), handle.info.connection),
            message,
            stage_variables: &stage.identity.variables,
            origin: Some(self.origin),
            shows_origin: stage.has_legacy_events,
            hub: HubFacts {
                event: in_flight.event.as_deref().map(|(name, content)| (&**name, content)),
                idempotency_key: in_flight.idempotency_key.as_deref(),
                ..client.for_event()
            },
        });
        let mut record = RequestRecord::of(stage, &event).with_span(span);
        let started = Some(Instant::now());
        let called = match record.call(route, &event, gate).await {
            Ok(Answer { status: status @ 500.., is_mapped: false, .. }) => {
                Err(CallError::ErrorStatus(status))
            }
            Ok(Answer { status: status @ (..200 | 300..400), is_mapped: false, .. })
                if in_flight.event.is_some() =>
            {
                Err(CallError::ErrorStatus(status))
            }
            Ok(answer) => self.reply(answer).inspect_err(|error| record.on_unusable(error)),
            // Dropping the ticket tells the client that it may repeat the request.
            Err(error @ CallError::Withdrawn) if in_flight.ticket.is_some() => {
                return record.end(error.status(), None);
            }
            Err(error) => Err(error),
        };
        let failed = called.err().map(|error| {
            log_failure(&handle.info, Some(key), *request, &error);
            frame_of(&error, request.id)
        });
        let reported = failed.map(|frame| (frame.status(), frame.failure().message));
        show_handled(handle, Some(key), reported, started);
        end(record, in_flight, &route.metrics, failed);
    }

    fn reply(&self, mut answer: Answer) -> Result<(), CallError> {
        if self.route.is_two_way {
            answer = reply_types::typed(&self.stage, &self.key, &self.in_flight, answer)?;
        }
        reply(&self.in_flight, &self.route, answer, self.request.trace, &self.inbound)
    }
}

/// Each message of a client begins a trace: one for each connection would never end.
pub(super) fn begin_span() -> TraceSpan {
    TraceSpan::begin(SpanKind::Server, "message", None)
}

/// Reports to the client that no route matches its message.
fn refuse_unrouted(stage: Option<&Arc<Stage>>, stages: &Stages, in_flight: &InFlight) {
    let InFlight { handle, message, .. } = in_flight;
    show_received(handle, message, None);
    let metrics = &handle.attachment.metrics.unrouted;
    metrics.messages_received.increment(1);
    let cause = Limits::of_unrouted(stage.map(Arc::as_ref), stages.account()).take(handle).err();
    let is_unserved = stages.is_unserved(&handle.info.endpoint.api_id, &handle.info.endpoint.stage);
    let unrouted = if is_unserved { Rejected::Unserved } else { Rejected::NoRoute };
    let rejected = cause.as_deref().map_or(unrouted, Rejected::Throttled);
    refuse(stage, None, in_flight, metrics, rejected);
}

/// Reports an error to the client for a message that reached no integration.
fn refuse(
    stage: Option<&Arc<Stage>>,
    key: Option<&str>,
    in_flight: &InFlight,
    metrics: &RouteMetrics,
    rejected: Rejected<'_>,
) {
    let InFlight { handle, .. } = in_flight;
    let span = begin_span();
    let request = request(span.context());
    let frame = match rejected {
        Rejected::NoRoute => ErrorFrame::Forbidden(request.id),
        Rejected::Unserved => ErrorFrame::InternalServerError(request.id),
        Rejected::Throttled(_) => ErrorFrame::TooManyRequests(request.id),
        Rejected::Invalid(_) => {
            ErrorFrame::BadRequestBody(MessageId::from_random(random(), handle.info.connection))
        }
    };
    metrics.client_errors.increment(1);
    let reported = (frame.status(), frame.failure().message);
    log_refusal(&handle.info, key, request, reported.1);
    show_handled(handle, key, Some(reported), None);
    reply_error(in_flight, metrics, frame);
    if let Some(stage) = stage {
        let record = RequestRecord::new(stage, &handle.info, request, EventType::Message);
        let record = record.with_route(key).with_span(span);
        let is_plain = matches!(rejected, Rejected::NoRoute) && in_flight.event.is_none();
        let selected = is_plain.then(|| stage.routes.key_in(&in_flight.message)).flatten();
        let selected = selected.map(|key| format!("Forbidden: the route key is `{key:.128}`"));
        let record = match rejected {
            Rejected::NoRoute if selected.is_some() => {
                record.with_cause(selected.as_deref().unwrap_or_default())
            }
            Rejected::NoRoute | Rejected::Unserved => {
                record.with_event_name(in_flight.event.as_deref().map(|(name, _)| &**name))
            }
            Rejected::Throttled(cause) => record.with_cause(cause),
            Rejected::Invalid(ValidationError(why)) => record.with_validation_error(Some(why)),
        };
        record.end(frame.status(), Some(frame.failure()));
    }
}

/// Logs a message's outcome, and sends the client an error if there was one.
fn end(
    record: RequestRecord<'_>,
    in_flight: &InFlight,
    metrics: &RouteMetrics,
    failed: Option<ErrorFrame>,
) {
    record.end(failed.map_or(200, ErrorFrame::status), failed.map(ErrorFrame::failure));
    if let Some(frame) = failed {
        reply_error(in_flight, metrics, frame);
    }
}

/// Sends the integration's response to the client, if the route is two-way and the response is not too large.
fn reply(
    in_flight: &InFlight,
    route: &Route,
    answer: Answer,
    trace: Option<TraceContext>,
    inbound: &Inbound,
) -> Result<(), CallError> {
    if let Some(state) = cloud_event::state_in(&answer.headers) {
        set_connection_state(&in_flight.handle, state);
    }
    let body = answer.body.filter(|_| route.is_two_way);
    let bytes = body.as_ref().map_or(0, |body| body.payload.len());
    let is_of_hub = in_flight.event.is_some() || route.integration.is_webhook();
    let bytes_max = if is_of_hub { inbound.hub_reply_bytes_max } else { inbound.reply_bytes_max };
    if bytes > bytes_max {
        let error = format!("the response has {bytes} bytes; at most {bytes_max} are allowed");
        return Err(CallError::BadAnswer(error));
    }
    let mut span = match body {
        Some(_) => TraceSpan::child(SpanKind::Producer, "reply", trace),
        None => TraceSpan::default(),
    };
    let body = body.map(|body| Body::Unchecked(body, answer.data_type));
    let body = match (body, answer.metadata.filter(|_| in_flight.event.is_some())) {
        (Some(body), Some(metadata)) => {
            Some(Body::Typed(body.content().into_owned().with_metadata(metadata)))
        }
        (body, _) => body,
    };
    let replied = in_flight.on_replied((answer.status, body), &route.metrics);
    if let (Some(span), Err(error)) = (span.recording(), replied) {
        span.fail(error.to_string());
    }
    Ok(())
}

/// Logs a failure with the IDs that the client received.
pub(super) fn log_failure(
    info: &ConnectionInfo,
    route: Option<&str>,
    request: Request,
    error: &dyn std::fmt::Display,
) {
    let (api, connection) = (&info.endpoint.api_id, info.connection);
    let (trace, request) = (request.trace_id().map(display), request.id);
    info!(%api, route, %connection, %request, trace, %error, "an integration failed");
}

/// Does not log why a message does not match its model, because that text quotes the message.
fn log_refusal(info: &ConnectionInfo, route: Option<&str>, request: Request, error: &str) {
    let (api, connection) = (&info.endpoint.api_id, info.connection);
    let (trace, request) = (request.trace_id().map(display), request.id);
    info!(%api, route, %connection, %request, trace, error, "rejected a client's message");
}

fn frame_of(error: &CallError, request: RequestId) -> ErrorFrame {
    match error {
        CallError::TimedOut(_) => ErrorFrame::TimedOut(request),
        CallError::NoTemplate
        | CallError::Overloaded
        | CallError::QueuedTooLong(_)
        | CallError::NotCalled(_)
        | CallError::Withdrawn
        | CallError::NotMapped(_)
        | CallError::Failed(_)
        | CallError::FunctionError(_)
        | CallError::ErrorStatus(_)
        | CallError::BadAnswer(_) => ErrorFrame::InternalServerError(request),
    }
}

pub fn reply_error(in_flight: &InFlight, metrics: &RouteMetrics, frame: ErrorFrame) {
    let InFlight { handle, message, .. } = in_flight;
    if in_flight.is_notification {
        return;
    }
    if let Some(ticket) = &in_flight.ticket {
        return ticket.on_failed(frame);
    }
    let text = frame.text(handle.info.connection, client_request_id(message));
    // The message is lost if the client's queue is full.
    if handle.reply(Body::Unchecked(Message::text(text), None)).is_ok() {
        metrics.messages_sent.increment(1);
    }
}

/// Shows a received message to observers.
pub fn show_received(handle: &ConnectionHandle, message: &Message, route: Option<&str>) {
    handle.attachment.tails.show(|with_payload| TailEventKind::Received {
        message: MessagePreview::of(message, with_payload),
        route: route.map(Into::into),
    });
}

/// Shows a message's outcome to observers. `reported` is the error that the client received, if any.
pub(super) fn show_handled(
    handle: &ConnectionHandle,
    route: Option<&str>,
    reported: Option<(u16, &str)>,
    started: Option<Instant>,
) {
    handle.attachment.tails.show(|_| TailEventKind::Handled {
        route: route.map(Into::into),
        status: reported.map_or(200, |(status, _)| status),
        error: reported.map(|(_, error)| error.into()),
        latency: started.map_or(Duration::ZERO, |started| started.elapsed()),
    });
}
