//! Makes one attempt to call `$disconnect`, which notifies the backend that a connection has ended.
//! `disconnects` repeats the attempt.

use std::sync::Arc;

use parking_lot::Mutex;
use posthorn_api_gateway::call::{AfterDisconnect, CallError, DisconnectRetries};
use posthorn_api_gateway::event::context::EventOrigin;
use posthorn_api_gateway::event::proxy::{DisconnectEvent, Event, HubFacts};
use posthorn_base::ids::request;
use posthorn_integration::Gate;
use posthorn_stages::Stages;
use posthorn_stages::request_record::RequestRecord;
use posthorn_telemetry::TraceSpan;
use posthorn_types::close::CloseCause;
use posthorn_types::connection_info::ConnectionInfo;
use tracing::field::display;
use tracing::info;

use crate::backends::call::call_backend;
use crate::backends::facts::ClientFacts;

/// The arguments of one attempt to call `$disconnect`.
pub(super) struct DisconnectCall<'a> {
    pub(super) info: &'a ConnectionInfo,
    /// This node's run, and the event's sequence number within the connection.
    pub(super) origin: EventOrigin,
    pub(super) cause: &'a CloseCause,
    /// The client's user, tags and state. `None` if `info` has all that is known.
    pub(super) facts: Option<&'a ClientFacts>,
    /// Decides whether the call is repeated. It counts the earlier timeouts of a Lambda function.
    pub(super) retries: &'a Mutex<DisconnectRetries>,
}

impl DisconnectCall<'_> {
    /// Calls the backend, and returns whether the call is done, is to be repeated, or is given up.
    pub(super) async fn run(
        self,
        stages: &Stages,
        gate: &Arc<dyn Gate>,
        span: TraceSpan,
    ) -> AfterDisconnect {
        let DisconnectCall { info, origin, cause, facts, retries } = self;
        let Some(stage) = stages.of(info) else { return without_stage(stages, info) };
        let Some(route) = stage.routes.disconnect() else { return AfterDisconnect::Done };

        let request = request(span.context());
        let hub = match facts {
            Some(facts) => facts.for_event(),
            None => HubFacts { user_id: info.user_id(), ..HubFacts::default() },
        };
        let event = Event::Disconnect(DisconnectEvent {
            info,
            request,
            status_code: cause.code(),
            reason: cause.reason(),
            stage_variables: &stage.identity.variables,
            origin: Some(origin),
            hub,
        });

        let mut record = RequestRecord::of(stage, &event).with_span(span);
        let report = call_backend(route, &event, gate, &mut record).await;
        let status =
            report.result.as_ref().map_or_else(CallError::status, |response| response.status);
        record.end(status, None);

        // A state machine that has run and failed is like a function: a retry would repeat the
        // effects of its earlier steps.
        let has_failed_execution = route.integration.runs_state_machine()
            && matches!(report.result, Err(CallError::FunctionError(_)));
        let is_function = route.integration.is_function() || has_failed_execution;
        let next = retries.lock().on_called(report.end(), is_function);
        let message = match next {
            AfterDisconnect::Done => return next,
            AfterDisconnect::Repeat => "$disconnect was not answered",
            AfterDisconnect::GiveUp => "$disconnect failed and is not called again",
        };
        let error = report.result.err().unwrap_or(CallError::ErrorStatus(status));
        let api = &info.endpoint.api_id;
        let trace = request.trace_id().map(display);
        info!(%api, connection = %info.connection, request = %request.id, trace, %error, "{message}");
        next
    }
}

/// Decides what happens to the `$disconnect` of a connection whose stage this node lacks. The call
/// is usually repeated, because a new configuration may be about to arrive.
fn without_stage(stages: &Stages, info: &ConnectionInfo) -> AfterDisconnect {
    let api = &info.endpoint.api_id;
    let stage = &info.endpoint.stage;
    // If the stage is being removed, the removal would wait for calls that this node cannot make.
    if stages.is_closing(api, stage) {
        return AfterDisconnect::GiveUp;
    }
    let error = format!("this node's configuration has no stage `{stage}` of `{api}`");
    info!(%api, connection = %info.connection, %error, "$disconnect was not answered");
    AfterDisconnect::Repeat
}
