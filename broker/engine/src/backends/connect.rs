//! Calls the `$connect` route for a new client, and turns the result into the outcome of its
//! handshake. The call waits while this node has no lease: see [`OwnerCheck`].

use std::sync::Arc;

use posthorn_api_gateway::access_log::EventType;
use posthorn_api_gateway::call::CallEnd;
use posthorn_api_gateway::event::context::{EventOrigin, RequestMeta};
use posthorn_api_gateway::event::handshake::HandshakeParts;
use posthorn_api_gateway::event::proxy::{ConnectEvent, Event};
use posthorn_api_gateway::failures::FailureReason;
use posthorn_api_gateway::route::table::RouteKey;
use posthorn_base::ids::{request, x_ray_id};
use posthorn_delivery::owner_check::OwnerCheck;
use posthorn_integration::{CallReport, Gate};
use posthorn_stages::Stage;
use posthorn_stages::request_record::RequestRecord;
use posthorn_telemetry::{SpanKind, TraceSpan};
use posthorn_types::connect_outcome::ConnectOutcome;

use crate::backends::call::call_backend;
use crate::backends::connect_answer::{ConnectResponse, interpret};
use crate::backends::gate::OwnerGate;
use crate::backends::inbound::{Inbound, log_failure};
use crate::delivery::ConnectionHandle;

impl Inbound {
    /// Calls `$connect`. If the stage has no such route, the client is accepted.
    pub fn connect(
        &self,
        stage: Arc<Stage>,
        handle: Arc<ConnectionHandle>,
        parts: HandshakeParts,
    ) -> impl Future<Output = ConnectResponse> + Send + 'static {
        let gate: Arc<dyn Gate> = Arc::new(OwnerGate(OwnerCheck::for_call(&handle)));
        async move {
            let info = &handle.info;
            stage.metrics.connects.increment(1);
            let Some(route) = stage.routes.connect() else {
                let request = request(parts.trace);
                let record = RequestRecord::new(&stage, info, request, EventType::Connect);
                record.with_route(Some(RouteKey::CONNECT)).end(200, None);
                return ConnectResponse::accepted(parts.subprotocol_default);
            };

            let span = TraceSpan::child(SpanKind::Internal, RouteKey::CONNECT, parts.trace);
            let request = request(span.context().or(parts.trace));
            // The gate fails if this node has lost the connection. The backend was not called.
            if !gate.wait().await {
                let verdict = ConnectOutcome::Rejected { status: 503 };
                return ConnectResponse::failed(verdict, info, request.id);
            }

            let headers = parts.headers();
            let trace_id = x_ray_id(request.trace);
            let event = Event::Connect(ConnectEvent {
                info,
                request,
                handshake: parts.handshake(&headers, &trace_id),
                authorizer_latency_ms: parts.authorizer_latency_ms,
                stage_variables: &stage.identity.variables,
                // `$connect` is the first event of a connection.
                origin: Some(EventOrigin { run: handle.owner, sequence: 1 }),
            });

            let mut record = RequestRecord::of(&stage, &event).with_span(span);
            let report = call_backend(route, &event, &gate, &mut record).await;
            let outcome = connect_outcome(&stage, &handle, &parts, request, report, &mut record);
            record.end(outcome.verdict.status(), outcome.failure);
            if let Some(removal) = &parts.cookie_removal {
                if outcome.verdict != ConnectOutcome::Accepted {
                    stage.on_rejected(info, RouteKey::CONNECT, FailureReason::Credentials, removal);
                } else if info.user_id().is_none_or(str::is_empty) && !route.integration.is_mock() {
                    // The backend may have taken a user with a cookie for a guest.
                    stage.warn(info, RouteKey::CONNECT, removal);
                }
            }
            outcome
        }
    }
}

/// Turns the result of the call to the backend into the outcome of the handshake, and logs a
/// failure.
fn connect_outcome(
    stage: &Stage,
    handle: &Arc<ConnectionHandle>,
    parts: &HandshakeParts,
    request: RequestMeta,
    report: CallReport,
    record: &mut RequestRecord<'_>,
) -> ConnectResponse {
    let info = &handle.info;
    let failed = |end: CallEnd<'_>, status| {
        ConnectResponse::failed(end.failed_handshake(status), info, request.id)
    };

    let response = match report.result {
        Ok(response) => response,
        Err(ref error) => {
            log_failure(info, Some(RouteKey::CONNECT), request, error);
            return failed(report.end(), error.status());
        }
    };
    let end = CallEnd::new(report.reach, Ok(response.status));

    // A redirect's `Location` is an address of the backend. It is not passed on to a hub's client
    // that has a subprotocol, or sends to a group.
    let is_hub_client = handle.attachment.protocol_state.get().is_some();
    if (300..400).contains(&response.status) && is_hub_client {
        return failed(end, 502);
    }

    // The API's definition has written the body of a template or of a mock for clients.
    let is_for_clients = response.is_templated
        || stage.routes.connect().is_some_and(|route| route.integration.is_mock());
    match interpret(stage, handle, parts, response) {
        Ok(outcome) if outcome.verdict == ConnectOutcome::Accepted => outcome,
        // The client is rejected. `failed_handshake` decides whether the backend may still have
        // accepted it.
        Ok(mut outcome) => {
            if outcome.verdict.status() >= 500 && !is_for_clients {
                outcome.hide_error(info, request.id);
            }
            outcome.verdict = end.failed_handshake(outcome.verdict.status());
            outcome
        }
        Err(error) => {
            record.on_unusable(&error);
            log_failure(info, Some(RouteKey::CONNECT), request, &error);
            failed(end, 500)
        }
    }
}
