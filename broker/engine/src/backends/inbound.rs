//! Calls backends for the messages of clients.
//!
//! A message passes these steps: route selection, rate limits, validation against the route's
//! models, the call of the integration, and on a two-way route the reply. If a step fails, the
//! client gets an error.
//!
//! If the client's protocol has its own form of replies, a message has a *ticket*, which sends the
//! reply in that form. A ticket that is dropped unused sends an error.
//!
//! Calls wait while this node has no lease, because another node may be responsible for the
//! connection by now. They are dropped once that is certain: see [`OwnerCheck`].
//!
//! The connection's task selects a message's route and validates it, within the small budget
//! `Allowance::Quick`. If that is not enough, the message is *deferred*: another task repeats the
//! work with the stage's full budget, and performs the remaining steps. The client's next message
//! waits for that task. So a deferral changes no result, no `sequence` number and no order.

use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_api_gateway::access_log::EventType;
use posthorn_api_gateway::call::ResponseExposure;
use posthorn_api_gateway::event::context::{EventOrigin, RequestMeta};
use posthorn_api_gateway::event::ids::MessageId;
use posthorn_api_gateway::event::proxy::{Event, MessageEvent};
use posthorn_api_gateway::model::ValidationError;
use posthorn_api_gateway::outcome::message::MessageEnd;
use posthorn_api_gateway::route::error_frame::{ErrorFrame, client_request_id};
use posthorn_api_gateway::route::repeated_members;
use posthorn_api_gateway::route::table::{RouteKey, SelectedRoute};
use posthorn_authorization::throttles::RateLimiter;
use posthorn_base::batch;
use posthorn_base::ids::{random, request};
use posthorn_config::api::BinaryMessages;
use posthorn_delivery::owner_check::OwnerCheck;
use posthorn_integration::http::cloud_event;
use posthorn_integration::{CallError, Gate, IntegrationResponse};
use posthorn_session::messages::outgoing::WhenFull;
use posthorn_stages::request_record::RequestRecord;
use posthorn_stages::{Route, Stage, Stages};
use posthorn_telemetry::{RouteMetrics, SpanKind, TraceSpan};
use posthorn_types::close::CloseCause;
use posthorn_types::connection_info::ConnectionInfo;
use posthorn_types::limits::budget::{Allowance, LIMIT_ADVICE, OverBudget};
use posthorn_types::message::outcome::DeliverError;
use posthorn_types::message::post::PostBody;
use posthorn_types::message::websocket::{Message, MessageKind};
use posthorn_types::trace::TraceContext;
use tracing::field::display;
use tracing::info;

use crate::backends::call::call_backend;
use crate::backends::dropped::{DropCause, DroppedMessages};
use crate::backends::facts::{ClientFacts, next_origin, set_connection_state};
use crate::backends::gate::OwnerGate;
use crate::backends::in_flight::{InFlight, MessageTurn};
use crate::backends::replies::{self, ReplyLimits};
use crate::backends::throttling::RateLimits;
use crate::delivery::ConnectionHandle;
use crate::sessions::tail::{MessagePreview, TailEventKind};

/// Why a message reaches no integration.
#[derive(Clone, Copy)]
enum MessageRejection<'a> {
    /// No route matches. The text, if any, tells operators why.
    NoRoute(Option<&'a str>),
    /// The stage was deployed to the cluster, but this node cannot serve that definition.
    Unserved,
    /// A rate limit is exceeded. The text tells operators which.
    Throttled(&'a str),
    /// The message repeats a member, or does not match the route's model.
    Invalid(&'a ValidationError),
}

/// The result of a route selection.
enum RouteSelection<'a> {
    Route {
        key: &'a str,
        route: &'a Route,
    },
    /// No route matches. The text, if any, tells operators why.
    Unrouted(Option<String>),
}

/// Passes the events of clients to backends, and their replies back.
pub struct Inbound {
    reply_limits: ReplyLimits,
    /// Reports the messages that reach no backend.
    pub dropped: Arc<DroppedMessages>,
}

impl Inbound {
    pub fn new(reply_limits: ReplyLimits, dropped: DroppedMessages) -> Inbound {
        Inbound { reply_limits, dropped: Arc::new(dropped) }
    }

    /// Drops a message that has arrived after the connection's close, and sends an error.
    pub fn reject_after_close(&self, stages: &Stages, in_flight: &InFlight) {
        let InFlight { handle, .. } = in_flight;
        self.dropped.report_closed(stages, &handle.info);
        let frame = ErrorFrame::InternalServerError(request(None).id);
        reply_error(in_flight, &handle.attachment.metrics.unrouted, frame);
    }

    /// Passes a client's message to its route. If the client names an event, that name is the
    /// route's key.
    pub fn dispatch(self: &Arc<Inbound>, stages: &Stages, in_flight: InFlight) {
        let InFlight { handle, message, event, .. } = &in_flight;
        let stage = stages.of(&handle.info);

        if message.kind == MessageKind::Binary
            && stage.is_some_and(|stage| stage.binary_messages == BinaryMessages::Refuse)
        {
            show_received(handle, message, None);
            let no_route = "";
            self.dropped.report(stage, &handle.info, no_route, DropCause::Binary);
            handle.close(CloseCause::BinaryRefused);
            return;
        }

        // This node does not have the connection's stage, so there are no routes.
        let Some(stage) = stage else {
            let endpoint = &handle.info.endpoint;
            let is_unserved = stages.is_unserved(&endpoint.api_id, &endpoint.stage);
            let rejection = if is_unserved {
                MessageRejection::Unserved
            } else {
                MessageRejection::NoRoute(None)
            };
            reject_unrouted(None, stages.account(), &in_flight, rejection);
            return;
        };

        let selection = match event.as_deref() {
            Some((name, _)) => {
                let no_explanation = || None;
                Ok(RouteSelection::new(&stage.routes.with_key(name), no_explanation))
            }
            None => RouteSelection::for_message(stage, message, Allowance::Quick),
        };
        match selection {
            Ok(selection) => self.on_selected(stage, selection, in_flight),
            Err(OverBudget) => self.defer_selection(stage.clone(), in_flight),
        }
    }

    /// Selects the route in another task, for a message for which that is expensive.
    fn defer_selection(self: &Arc<Inbound>, stage: Arc<Stage>, in_flight: InFlight) {
        let inbound = self.clone();
        let deferral = in_flight.defer();
        tokio::spawn(async move {
            let select =
                || RouteSelection::for_message(&stage, &in_flight.message, stage.allowance);
            let selection = stage.selections.run(select).await.unwrap_or_else(|error| {
                let why = format!("Forbidden: the selection expression {error}. {LIMIT_ADVICE}");
                RouteSelection::Unrouted(Some(why))
            });
            inbound.on_selected(&stage, selection, in_flight);
            drop(deferral);
        });
    }

    /// Applies the rate limits and the models of the selected route.
    fn on_selected(
        self: &Arc<Inbound>,
        stage: &Arc<Stage>,
        selection: RouteSelection<'_>,
        in_flight: InFlight,
    ) {
        let InFlight { handle, message, .. } = &in_flight;
        let (route_key, route) = match selection {
            RouteSelection::Route { key, route } => (key, route),
            RouteSelection::Unrouted(why) => {
                let rejection = MessageRejection::NoRoute(why.as_deref());
                reject_unrouted(Some(stage), stage.account.as_ref(), &in_flight, rejection);
                return;
            }
        };

        show_received(handle, message, Some(route_key));
        route.metrics.messages_received.increment(1);
        if let Err(cause) = RateLimits::of_route(stage, route).take(handle) {
            let rejection = MessageRejection::Throttled(&cause);
            reject(Some(stage), Some(route_key), &in_flight, &route.metrics, rejection);
            return;
        }

        match validate(route, message, Allowance::Quick) {
            Err(error) if error.is_over_budget() => {
                self.defer_validation(
                    stage.clone(),
                    route_key.to_owned(),
                    route.clone(),
                    in_flight,
                );
            }
            validated => self.on_validated(stage, route_key, route, validated, in_flight),
        }
    }

    /// Validates a message in another task, because that is expensive.
    fn defer_validation(
        self: &Arc<Inbound>,
        stage: Arc<Stage>,
        route_key: String,
        route: Route,
        in_flight: InFlight,
    ) {
        let inbound = self.clone();
        let deferral = in_flight.defer();
        tokio::spawn(async move {
            let work = || validate(&route, &in_flight.message, stage.allowance);
            let validated = route.integration.workload().run(work).await;
            inbound.on_validated(&stage, &route_key, &route, validated, in_flight);
            drop(deferral);
        });
    }

    /// Rejects an invalid message, and passes a valid one to its integration.
    fn on_validated(
        self: &Arc<Inbound>,
        stage: &Arc<Stage>,
        route_key: &str,
        route: &Route,
        validated: Result<(), ValidationError>,
        in_flight: InFlight,
    ) {
        let InFlight { handle, message, .. } = &in_flight;
        let metrics = &route.metrics;
        if let Err(error) = validated {
            let rejection = MessageRejection::Invalid(&error);
            reject(Some(stage), Some(route_key), &in_flight, metrics, rejection);
            return;
        }
        let Some(response) = &mut route.integration.answer_now(&handle.info, Some(message)) else {
            self.call(stage, route_key, route, in_flight);
            return;
        };

        // The integration has responded without a call, so the reply needs no task. Its latency is
        // measured only for operators who follow the connection live.
        let started = if handle.attachment.tails.is_on() { Some(Instant::now()) } else { None };
        let mut span = begin_span();
        let replied = reply(&in_flight, route, response, span.context(), self);
        let client_error =
            if replied.is_err() { Some((500, "Internal server error")) } else { None };
        show_handled(handle, Some(route_key), client_error, started);

        // Building a record is skipped if no access log, failure or trace would show it.
        let needs_record =
            stage.access_log.is_some() || replied.is_err() || span.recording().is_some();
        if !needs_record {
            stage.metrics.outcomes.on_message(&handle.info, MessageEnd::Handled);
            return;
        }

        let request = request(span.context());
        let error_frame = match replied {
            Ok(()) => None,
            Err(error) => {
                log_failure(&handle.info, Some(route_key), request, &error);
                Some(ErrorFrame::InternalServerError(request.id))
            }
        };
        let record = RequestRecord::new(stage, &handle.info, request, EventType::Message);
        finish_message(
            record.with_route(Some(route_key)).with_span(span),
            &in_flight,
            metrics,
            error_frame,
        );
    }

    /// Starts a task that calls the integration of a route. Unless the route is concurrent, the
    /// call waits for the connection's earlier ones.
    pub fn call(
        self: &Arc<Inbound>,
        stage: &Arc<Stage>,
        route_key: &str,
        route: &Route,
        in_flight: InFlight,
    ) {
        batch::spawn(MessageCall::new(self, stage, route_key, route, in_flight).run());
    }
}

impl<'a> RouteSelection<'a> {
    /// Converts the result of a route table. `why` explains to operators why no route matches.
    fn new(
        selected: &SelectedRoute<'a, Route>,
        why: impl FnOnce() -> Option<String>,
    ) -> RouteSelection<'a> {
        match *selected {
            SelectedRoute::Route { key, value } => {
                RouteSelection::Route { key: key.as_str(), route: value }
            }
            SelectedRoute::Default(route) => {
                RouteSelection::Route { key: RouteKey::DEFAULT, route }
            }
            SelectedRoute::None => {
                RouteSelection::Unrouted(why().map(|why| format!("Forbidden: {why}")))
            }
        }
    }

    /// Evaluates the stage's route selection expression.
    fn for_message(
        stage: &'a Stage,
        message: &Message,
        allowance: Allowance,
    ) -> Result<RouteSelection<'a>, OverBudget> {
        let selected = stage.routes.select_with(message, allowance)?;
        Ok(RouteSelection::new(&selected, || stage.routes.why_unrouted(message, allowance)))
    }
}

/// A call of an integration for one message.
struct MessageCall {
    inbound: Arc<Inbound>,
    stage: Arc<Stage>,
    /// The key of the route.
    key: String,
    route: Route,
    /// This node's run, and the event's sequence number.
    origin: EventOrigin,
    /// Lets the call proceed only while this node owns the connection.
    gate: Arc<dyn Gate>,
    /// Set if the route handles messages in order.
    turn: Option<MessageTurn>,
    request: RequestMeta,
    span: TraceSpan,
    in_flight: InFlight,
}

impl MessageCall {
    fn new(
        inbound: &Arc<Inbound>,
        stage: &Arc<Stage>,
        key: &str,
        route: &Route,
        in_flight: InFlight,
    ) -> MessageCall {
        let handle = &in_flight.handle;
        let span = begin_span();
        let origin = next_origin(handle);
        let gate = Arc::new(OwnerGate(OwnerCheck::for_call(handle)));
        let turn = if route.is_concurrent { None } else { Some(in_flight.take_place()) };
        MessageCall {
            inbound: inbound.clone(),
            stage: stage.clone(),
            key: key.to_owned(),
            route: route.clone(),
            origin,
            gate,
            turn,
            request: request(span.context()),
            span,
            in_flight,
        }
    }

    /// Waits for the message's turn, and makes the call.
    async fn run(mut self) {
        if let Some(turn) = &mut self.turn {
            tokio::select! {
                biased;
                () = turn.begin() => (),
                // The earlier message's call may still be running when the node exits. So stop
                // waiting, and let `call` report this message as dropped.
                () = self.inbound.dropped.stopped() => (),
            }
        }

        let span = std::mem::take(&mut self.span);
        // Boxed to save memory while the message waits for the earlier ones.
        Box::pin(self.call(span)).await;
    }

    /// Calls the integration, and sends the client its reply or an error.
    async fn call(&self, span: TraceSpan) {
        let MessageCall { stage, key, route, request, in_flight, gate, .. } = self;
        let InFlight { handle, message, .. } = in_flight;
        if let Err(cause) = self.inbound.dropped.wait_to_call(&**gate).await {
            if !in_flight.is_notification {
                self.inbound.dropped.report(Some(stage), &handle.info, key, cause);
            }
            // A ticket sends its own error when it is dropped.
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
            hub: client.for_message(in_flight),
        });

        let mut record = RequestRecord::of(stage, &event).with_span(span);
        let started = Some(Instant::now());
        // A failure consists of the error for the client, and the error for the log.
        let failure = match call_backend(route, &event, gate, &mut record).await.result {
            Ok(response) => {
                if let Some(frame) = self.exposure(&response).error(response.status, request.id) {
                    Some((frame, CallError::ErrorStatus(response.status)))
                } else if let Err(error) = self.reply(response) {
                    record.on_unusable(&error);
                    Some((error.frame(request.id), error))
                } else {
                    None
                }
            }
            // Dropping the ticket notifies the client that it may repeat the request.
            Err(error @ CallError::Withdrawn) if in_flight.ticket.is_some() => {
                record.end(error.status(), None);
                return;
            }
            Err(error) => Some((error.frame(request.id), error)),
        };

        if let Some((_, error)) = &failure {
            log_failure(&handle.info, Some(key), *request, error);
        }
        let error_frame = failure.map(|(frame, _)| frame);
        let client_error = error_frame.map(|frame| (frame.status(), frame.failure().message));
        show_handled(handle, Some(key), client_error, started);
        finish_message(record, in_flight, &route.metrics, error_frame);
    }

    /// Returns which part of the response the client gets to see. That decides whether an error
    /// status needs an error frame.
    fn exposure(&self, response: &IntegrationResponse) -> ResponseExposure {
        let has_body = response.body.as_ref().is_some_and(|body| !body.payload.is_empty());
        let is_sent = self.route.is_two_way && has_body;
        if is_sent && response.is_templated {
            ResponseExposure::Templated
        } else if self.in_flight.event.is_some() {
            ResponseExposure::Status
        } else if is_sent {
            ResponseExposure::Body
        } else {
            ResponseExposure::Nothing
        }
    }

    /// Gives the response its data type if the route is two-way, and passes it to [`reply`].
    fn reply(&self, mut response: IntegrationResponse) -> Result<(), CallError> {
        if self.route.is_two_way {
            response = replies::with_data_type(&self.in_flight, response)?;
        }
        reply(&self.in_flight, &self.route, &mut response, self.request.trace, &self.inbound)
    }
}

/// Begins the span of a client's message. Each message begins a trace, because a trace for a whole
/// connection would never end.
pub(super) fn begin_span() -> TraceSpan {
    TraceSpan::begin(SpanKind::Server, "message", None)
}

fn validate(route: &Route, message: &Message, allowance: Allowance) -> Result<(), ValidationError> {
    repeated_members::check(message, allowance)?;
    match &route.request_models {
        Some(models) => models.validate_message(message, allowance),
        None => Ok(()),
    }
}

/// Reports to the client that its message has no route, unless a rate limit rejects it first.
fn reject_unrouted(
    stage: Option<&Arc<Stage>>,
    account_limiter: Option<&RateLimiter>,
    in_flight: &InFlight,
    rejection: MessageRejection<'_>,
) {
    let InFlight { handle, message, .. } = in_flight;
    show_received(handle, message, None);
    let metrics = &handle.attachment.metrics.unrouted;
    metrics.messages_received.increment(1);

    match RateLimits::of_unrouted(stage.map(Arc::as_ref), account_limiter).take(handle) {
        Ok(()) => reject(stage, None, in_flight, metrics, rejection),
        Err(cause) => reject(stage, None, in_flight, metrics, MessageRejection::Throttled(&cause)),
    }
}

/// Reports an error to the client for a message that reached no integration.
fn reject(
    stage: Option<&Arc<Stage>>,
    route_key: Option<&str>,
    in_flight: &InFlight,
    metrics: &RouteMetrics,
    rejection: MessageRejection<'_>,
) {
    let InFlight { handle, .. } = in_flight;
    let span = begin_span();
    let request = request(span.context());
    let frame = match rejection {
        MessageRejection::NoRoute(_) => ErrorFrame::Forbidden(request.id),
        MessageRejection::Unserved => ErrorFrame::InternalServerError(request.id),
        MessageRejection::Throttled(_) => ErrorFrame::TooManyRequests(request.id),
        MessageRejection::Invalid(_) => {
            ErrorFrame::BadRequestBody(MessageId::from_random(random(), handle.info.connection))
        }
    };

    metrics.client_errors.increment(1);
    let message = frame.failure().message;
    log_rejection(&handle.info, route_key, request, message);
    show_handled(handle, route_key, Some((frame.status(), message)), None);
    reply_error(in_flight, metrics, frame);

    if let Some(stage) = stage {
        let record = RequestRecord::new(stage, &handle.info, request, EventType::Message);
        let record = record.with_route(route_key).with_span(span);
        let record = match rejection {
            MessageRejection::NoRoute(Some(why)) => record.with_cause(why),
            MessageRejection::NoRoute(None) | MessageRejection::Unserved => {
                record.with_event_name(in_flight.event.as_deref().map(|(name, _)| &**name))
            }
            MessageRejection::Throttled(cause) => record.with_cause(cause),
            // The message may be valid, so tell operators why that could not be decided. Such a
            // text quotes nothing of the message.
            MessageRejection::Invalid(error @ ValidationError(why)) if error.is_undecided() => {
                record.with_validation_error(Some(why)).with_cause(why)
            }
            MessageRejection::Invalid(ValidationError(why)) => {
                record.with_validation_error(Some(why))
            }
        };
        record.end(frame.status(), Some(frame.failure()));
    } else {
        handle.attachment.metrics.outcomes.on_message(&handle.info, MessageEnd::Rejected);
    }
}

/// Ends a message's record, and sends the client an error if there was one.
fn finish_message(
    record: RequestRecord<'_>,
    in_flight: &InFlight,
    metrics: &RouteMetrics,
    error_frame: Option<ErrorFrame>,
) {
    record.end(error_frame.map_or(200, ErrorFrame::status), error_frame.map(ErrorFrame::failure));
    if let Some(frame) = error_frame {
        reply_error(in_flight, metrics, frame);
    }
}

/// Stores the connection state that the integration's response sets, and sends the response to the
/// client if the route is two-way. Fails if the response is too large, or the client's queue has no
/// capacity for it.
///
/// Takes the body and the metadata out of `response`, which is cheaper than moving all of it.
fn reply(
    in_flight: &InFlight,
    route: &Route,
    response: &mut IntegrationResponse,
    trace: Option<TraceContext>,
    inbound: &Inbound,
) -> Result<(), CallError> {
    if let Some(state) = cloud_event::state_in(&response.headers) {
        set_connection_state(&in_flight.handle, state);
    }

    let body = if route.is_two_way { response.body.take() } else { None };
    inbound.reply_limits.check(in_flight, route, body.as_ref())?;

    let mut span = match body {
        Some(_) => TraceSpan::child(SpanKind::Producer, "reply", trace),
        None => TraceSpan::default(),
    };
    let body = body.map(|body| PostBody::Unchecked(body, response.data_type));
    let body = match (body, response.metadata.take()) {
        // Only the reply to an event can carry metadata.
        (Some(body), Some(metadata)) if in_flight.event.is_some() => {
            Some(PostBody::Typed(body.content().into_owned().with_metadata(metadata)))
        }
        (body, _) => body,
    };

    let replied = in_flight.on_replied((response.status, body), &route.metrics);
    if let (Some(span), Err(error)) = (span.recording(), replied) {
        span.fail(error.to_string());
    }
    match replied {
        // The client's queue is full. This is an error only without a ticket, because a ticket has
        // already responded to the request, and cannot respond again.
        Err(error @ (DeliverError::TooSlow | DeliverError::BUSY)) if in_flight.ticket.is_none() => {
            Err(CallError::BadAnswer(format!("the response has no room in the queue: {error}")))
        }
        _ => Ok(()),
    }
}

/// Logs a failure with the IDs that the client received.
pub(super) fn log_failure(
    info: &ConnectionInfo,
    route: Option<&str>,
    request: RequestMeta,
    error: &dyn std::fmt::Display,
) {
    let api = &info.endpoint.api_id;
    let connection = info.connection;
    let trace = request.trace_id().map(display);
    let request = request.id;
    info!(%api, route, %connection, %request, trace, %error, "an integration failed");
}

/// Logs a rejected message. It does not log why a message does not match its model, because that
/// text quotes the message.
fn log_rejection(info: &ConnectionInfo, route: Option<&str>, request: RequestMeta, error: &str) {
    let api = &info.endpoint.api_id;
    let connection = info.connection;
    let trace = request.trace_id().map(display);
    let request = request.id;
    info!(%api, route, %connection, %request, trace, error, "rejected a client's message");
}

/// Sends the client an error for its message, in its protocol if it has one. Sends nothing for a
/// notification such as `$joined`, because the client has not sent that message.
pub fn reply_error(in_flight: &InFlight, metrics: &RouteMetrics, frame: ErrorFrame) {
    let InFlight { handle, message, .. } = in_flight;
    if in_flight.is_notification {
        return;
    }
    if let Some(ticket) = &in_flight.ticket {
        ticket.on_failed(frame);
        return;
    }

    let text = frame.text(handle.info.connection, client_request_id(message));
    if handle.reply(PostBody::Unchecked(Message::text(text), None), WhenFull::Close).is_ok() {
        metrics.messages_sent.increment(1);
    }
}

/// Shows a received message to the operators who follow the connection live.
pub fn show_received(handle: &ConnectionHandle, message: &Message, route: Option<&str>) {
    handle.attachment.tails.show(|with_payload| TailEventKind::Received {
        message: MessagePreview::of(message, with_payload),
        route: route.map(Into::into),
    });
}

/// Shows a message's outcome to the operators who follow the connection. `client_error` is the
/// status and text of the error that the client received, if any.
pub(super) fn show_handled(
    handle: &ConnectionHandle,
    route: Option<&str>,
    client_error: Option<(u16, &str)>,
    started: Option<Instant>,
) {
    handle.attachment.tails.show(|_| TailEventKind::Handled {
        route: route.map(Into::into),
        status: client_error.map_or(200, |(status, _)| status),
        error: client_error.map(|(_, error)| error.into()),
        latency: started.map_or(Duration::ZERO, |started| started.elapsed()),
    });
}
