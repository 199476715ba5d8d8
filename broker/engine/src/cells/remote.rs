//! The calls for one connection of another *cell* (cluster). A call is queued at once on the *link*
//! (gRPC stream) to that cell, so calls keep their order. Each call ends by its deadline.
//!
//! If the stream fails, the link does not repeat a message for the client, or a command that
//! changes the connection. A second attempt might report the connection as gone, although the first
//! attempt has reached it.

use std::time::Instant;

use posthorn_auth::scope::Scope;
use posthorn_delivery::host::Then;
use posthorn_proto::cluster::v1::cell_call::Action;
use posthorn_proto::cluster::v1::{CellAnswer, FilteredCommand, FinishedAttempt};
use posthorn_telemetry::{SpanKind, TraceSpan};
use posthorn_types::ids::{CellId, ConnectionId, NodeRun};
use posthorn_types::message::command::{AudienceRequest, Command, ConnectionRequest};
use posthorn_types::message::outcome::{CommandOutcome, DeliverError, Outcome, Reached};
use posthorn_types::message::topic::Topic;

use crate::cells::Cells;
use crate::cells::link::OutgoingCall;
use crate::cells::report::{CallSubject, CallWaiter};
use crate::cells::wire::{self, CallContent, stage_scope};
use crate::delivery::wire::{answers, decode_run, encode_id, encode_request};
use crate::delivery::{await_callback, trace};

/// A connection that belongs to another cell.
#[derive(Clone, Copy)]
pub struct RemoteConnection<'c> {
    pub(super) cells: &'c Cells,
    pub(super) cell: CellId,
    pub(super) connection: ConnectionId,
}

impl RemoteConnection<'_> {
    pub fn cell(self) -> CellId {
        self.cell
    }

    /// Whether the operator has marked the connection's cell as gone for good.
    pub fn is_retired(self) -> bool {
        self.cells.is_retired(self.cell)
    }

    /// Sends a command to the connection, and calls `respond` with the outcome. After
    /// `Command::Get`, `respond` also gets the [`NodeRun`] that owns the connection in the other
    /// cell.
    pub fn send(
        self,
        command: Command,
        scope: Scope,
        deadline: Instant,
        respond: impl FnOnce(CommandOutcome, Option<NodeRun>) + Send + 'static,
    ) {
        let connection = self.connection;
        let mut span = self.begin_span(&command);
        let is_repeatable = matches!(command, Command::Get);
        // The other cell finds the owner itself.
        let owner = None;
        let command = encode_request(owner, &ConnectionRequest { connection, command }, &span);

        let call = self.build_call(Action::Command(command), scope, deadline, move |response| {
            let owner = response.as_ref().ok().and_then(|response| response.owner.map(decode_run));
            let outcome =
                response.and_then(|response| answers::decode_response(connection, response.reply));
            trace::end(&mut span, &outcome);
            drop(span);
            respond(outcome, owner);
        });
        self.submit(OutgoingCall { is_repeatable, ..call });
    }

    /// Sends a request that addresses a whole stage (one instance of an API), but whose filter can
    /// match only this connection. `respond` gets the number of connections that were reached.
    pub fn send_filtered(
        self,
        request: AudienceRequest,
        deadline: Instant,
        respond: impl Then<Result<Reached, DeliverError>>,
    ) {
        let AudienceRequest { topic, filter, command, .. } = request;
        let connection = self.connection;
        let mut span = self.begin_span(&command);
        let wait_max = command.post().and_then(|post| post.wait_max);
        // The other cell finds the owner itself.
        let owner = None;
        let filtered = FilteredCommand {
            command: encode_request(owner, &ConnectionRequest { connection, command }, &span),
            filter: filter.map(|filter| filter.to_string()).unwrap_or_default(),
            wait_max_ms: wait_max.map_or(0, |time| time.as_millis() as u32),
        };

        let call = self.build_call(
            Action::Filtered(filtered),
            stage_scope(&topic),
            deadline,
            move |response| {
                let reached = match response {
                    // The cell is retired, so the request has reached no connection.
                    Err(DeliverError::Gone) => Ok(Reached::default()),
                    response => {
                        response.and_then(|response| wire::decode_reached(connection, response))
                    }
                };
                trace::end(&mut span, &reached);
                drop(span);
                respond(reached);
            },
        );
        self.submit(call);
    }

    /// Reports to the connection's cell that a change of the connection is finished, so that no
    /// other attempt with the idempotency key `key` has an effect there. `stage` is any topic of
    /// the connection's stage.
    pub async fn finish_change(self, stage: &Topic, key: u64, deadline: Instant) -> Outcome {
        let finished = FinishedAttempt { key, is_publish: false, ..FinishedAttempt::default() };
        self.finish(finished, stage_scope(stage), deadline).await
    }

    /// Like [`RemoteConnection::finish_change`], for a message that was sent with
    /// [`RemoteConnection::send_filtered`].
    pub async fn finish_publish(self, stage: &Topic, key: u64, deadline: Instant) -> Outcome {
        let finished = FinishedAttempt { key, is_publish: true, ..FinishedAttempt::default() };
        self.finish(finished, stage_scope(stage), deadline).await
    }

    /// Notifies the connection's cell that a call with an idempotency key is finished.
    async fn finish(self, finished: FinishedAttempt, scope: Scope, deadline: Instant) -> Outcome {
        let connection_id = encode_id(self.connection);
        let action = Action::Finished(FinishedAttempt { connection_id, ..finished });
        let response = await_callback(|then| {
            self.submit(OutgoingCall {
                is_repeatable: true,
                ..self.build_call(action, scope, deadline, then)
            });
        });

        match response.await {
            Some(Ok(response)) => answers::decode_outcome(&response.reply),
            // The cell is retired, so no attempt can have an effect there.
            Some(Err(DeliverError::Gone)) => Ok(()),
            // The call that is being finished has had its effect, so the error must not say that
            // nothing was done.
            Some(Err(_)) | None => Err(DeliverError::Unknown),
        }
    }

    /// Begins the tracing span for forwarding `command` to the other cell.
    fn begin_span(self, command: &Command) -> TraceSpan {
        let parent = command.post().and_then(|post| post.trace.as_deref().copied());
        let mut span = TraceSpan::child(SpanKind::Client, "forward", parent);
        if let Some(span) = span.recording() {
            span.set("posthorn.peer", format!("cell-{}", self.cell));
        }
        span
    }

    /// Builds a call for this connection, which is not repeated. `respond` gets
    /// [`DeliverError::Gone`] only if the cell is retired.
    fn build_call(
        self,
        action: Action,
        scope: Scope,
        deadline: Instant,
        respond: impl Then<Result<CellAnswer, DeliverError>>,
    ) -> OutgoingCall {
        let subject = CallSubject::Connection(self.connection);
        OutgoingCall {
            order_key: self.connection.hash64(),
            request: CallContent { action, scope },
            deadline,
            is_repeatable: false,
            waiter: CallWaiter { subject, respond: Box::new(respond) },
        }
    }

    /// Queues a call on the main link to the cell.
    fn submit(self, call: OutgoingCall) {
        // With an API, the call would take that API's own link.
        let api = None;
        self.cells.submit(self.cell, api, call);
    }
}
