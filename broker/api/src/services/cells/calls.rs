//! Authorizes the calls that another *cell* (a linked cluster) forwards to this node, and performs
//! them. The other cell is the *sender*, and its stream is a *link*.
//!
//! Two identities matter, and each has a *scope*: the *stages* (instances of APIs) that it may
//! reach. The *original caller* is the backend that made the call in the other cell, and its scope
//! comes with the call. The *link's principal* is the identity with which the other cell has
//! authenticated here.
//!
//! Invariants:
//!
//! * No call is forwarded again. A call for a connection is performed only if the connection's ID
//!   belongs to this cell.
//! * A call reaches a connection only if both its original caller and the link's principal may.
//! * If only the link's principal lacks the permission, the response says so. It never says that
//!   the connection is gone.
//! * A call is charged to the account's rate limit only in the cell where it enters. If this cell
//!   rejected it for that limit, it would already have had an effect in the other cell.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use posthorn_auth::principal::Verb;
use posthorn_auth::scope::Scope;
use posthorn_authorization::callers::{Caller, Denial, Denied};
use posthorn_base::batch;
use posthorn_cluster::cell_link::may_read;
use posthorn_engine::cells::{stage_wire, wire};
use posthorn_engine::delivery::wire::for_cells::decode_for_connection;
use posthorn_engine::entry_points::{Engine, FoundConnection};
use posthorn_proto::cluster::v1::cell_answer::Failure;
use posthorn_proto::cluster::v1::cell_call::Action;
use posthorn_proto::cluster::v1::{CellAnswer, CellCall, FilteredCommand};
use posthorn_telemetry::CellMetrics;
use posthorn_types::ids::{ConnectionId, NodeRun};
use posthorn_types::message::command::{AudienceRequest, Command, ConnectionRequest};
use posthorn_types::message::outcome::{CommandOutcome, CommandResult, DeliverError};
use posthorn_types::message::topic::{Audience, Topic};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::checks::inputs::fields::TIMEOUT_MAX;
use crate::services::cells::barrier::QueueBarrier;
use crate::services::cells::replies::{LinkReply, ResponseSlot};
use crate::services::cells::stage_calls::PermittedStageCall;

/// Performs the calls of one stream.
pub(super) struct LinkCallHandler {
    link: Arc<LinkContext>,
    metrics: CellMetrics,
    replies: mpsc::Sender<LinkReply>,
    /// The stages that the link's principal may reach.
    link_scope: Scope,
    /// The access of the last call. A call that carries no scope reuses it. `None` before the first
    /// scope, and after a malformed one.
    access: Option<Arc<CallAccess>>,
    /// Cancelled once the sender may have replaced this stream with another.
    pub(super) stream_replaced: CancellationToken,
}

/// The link's principal, and the engine that performs its calls.
struct LinkContext {
    engine: Arc<Engine>,
    principal: Caller,
}

/// A call that is valid and authorized.
enum AcceptedCall {
    /// A command for one connection, which is not sent yet.
    Command(ConnectionRequest, Arc<CallAccess>),
    /// Any other call, as the future of its response.
    Begun(BoxFuture<'static, CellAnswer>),
}

/// The connections that a command may reach.
struct CallAccess {
    link: Arc<LinkContext>,
    /// The scope of the original caller.
    caller_scope: Scope,
    /// The scope of the link's principal.
    link_scope: Scope,
    /// The intersection of the two.
    effective_scope: Scope,
}

impl LinkCallHandler {
    pub(super) fn new(
        engine: Arc<Engine>,
        caller: Caller,
        metrics: CellMetrics,
        replies: mpsc::Sender<LinkReply>,
    ) -> LinkCallHandler {
        LinkCallHandler {
            link: Arc::new(LinkContext { engine, principal: caller }),
            metrics,
            replies,
            // An empty scope, until `refresh_permissions` is called.
            link_scope: Scope::everyone().within_apis(Arc::default()),
            access: None,
            stream_replaced: CancellationToken::new(),
        }
    }

    /// Reads the current permissions of the link's principal, which a reload may change. Returns
    /// `None` if it has lost the permission `cell`.
    pub(super) fn refresh_permissions(&mut self) -> Option<()> {
        let permitted = self.link.principal.scope(Verb::Cell).ok()?;
        if permitted != self.link_scope {
            self.link_scope = permitted;
            self.access = self.access.as_ref().map(|old| self.access_for(old.caller_scope.clone()));
        }
        Some(())
    }

    /// Starts one call, whose response goes to `slot`. The call begins before this returns, so
    /// calls keep their order.
    pub(super) fn perform(&mut self, sent_at: Instant, call: CellCall, mut slot: ResponseSlot) {
        if let Some(scope) = call.scope {
            self.access = wire::decode_scope(scope).map(|scope| self.access_for(scope));
        }
        let Some(action) = call.action else {
            // The action is unknown to this release.
            slot.respond(wire::encode_failure(Failure::Unsupported));
            return;
        };

        let time_left = Duration::from_millis(call.timeout_ms.into()).min(TIMEOUT_MAX);
        let is_probe = matches!(action, Action::Probe(_));
        let is_throttled = !is_probe && !self.charge();
        // A call that has used up too much of its time on the way is not started.
        if is_throttled || !may_read(sent_at.elapsed(), time_left) {
            slot.respond(wire::encode_response(&Err(DeliverError::BUSY), None));
            return;
        }

        let deadline = sent_at + time_left;
        let (call_to_run, barrier) = match self.accept(action, deadline) {
            Ok(accepted) => accepted,
            Err(failure) => {
                slot.respond(wire::encode_failure(failure));
                return;
            }
        };
        let barrier = barrier.map(|barrier| (barrier, slot.watch()));
        match call_to_run {
            AcceptedCall::Command(request, access) => {
                access.send_command(&self.link.engine, request, deadline, slot);
            }
            AcceptedCall::Begun(response) => batch::spawn(async move {
                let response = match tokio::time::timeout_at(deadline.into(), response).await {
                    Ok(response) => response,
                    Err(_) => wire::encode_response(&Err(DeliverError::Unknown), None),
                };
                slot.respond(response);
            }),
        }
        if let Some((barrier, responded)) = barrier {
            batch::spawn(self.report_queued(call.sequence, barrier, responded, deadline));
        }
    }

    /// Returns a task that tells the sender when the message of call `sequence` is queued at its
    /// clients' nodes. `barrier` detects that moment.
    ///
    /// The sender needs the report only after it has replaced this stream, so that calls on the new
    /// stream cannot overtake this call. So the task first waits for the replacement. It ends early
    /// if the call gets its response.
    fn report_queued(
        &self,
        sequence: u64,
        barrier: QueueBarrier,
        responded: CancellationToken,
        deadline: Instant,
    ) -> impl Future<Output = ()> + Send + use<> {
        let link = self.link.clone();
        let replaced = self.stream_replaced.clone();
        let replies = self.replies.clone();
        let report = responded.run_until_cancelled_owned(async move {
            replaced.cancelled().await;
            if barrier.pass(&link.engine, deadline).await {
                drop(replies.send(LinkReply::Queued { sequence }).await);
            }
        });
        report.map(drop)
    }

    /// Combines the scope of an original caller with that of the link's principal.
    fn access_for(&self, caller_scope: Scope) -> Arc<CallAccess> {
        let effective_scope = caller_scope.clone().and(&self.link_scope);
        Arc::new(CallAccess {
            link: self.link.clone(),
            caller_scope,
            link_scope: self.link_scope.clone(),
            effective_scope,
        })
    }

    /// Counts a call, and charges it to the rate limit of the link's principal. Returns `false` if
    /// that limit is reached.
    fn charge(&self) -> bool {
        self.metrics.received.increment(1);
        self.link.principal.take().is_ok()
    }

    /// Validates and authorizes a call. If its response waits for the clients of a message, this
    /// also returns the `QueueBarrier` that shows when the message is queued.
    fn accept(
        &self,
        action: Action,
        deadline: Instant,
    ) -> Result<(AcceptedCall, Option<QueueBarrier>), Failure> {
        let access = self.access.as_ref().ok_or(Failure::Unsupported)?;
        let engine = &self.link.engine;
        let authorize_stage = || {
            let stage = self.permitted_stage(&access.caller_scope);
            stage.map(|stage| PermittedStageCall { engine: engine.clone(), stage, deadline })
        };

        let mut barrier = None;
        // The future of the call's response. `None` if the call is not supported.
        let response = match action {
            Action::Command(command) => {
                let request = self.decode_request(&command)?;
                barrier = QueueBarrier::after_post(&request);
                return Ok((AcceptedCall::Command(request, access.clone()), barrier));
            }
            Action::Filtered(filtered) => {
                let call = authorize_stage()?;
                let request = self.filtered_request(call.stage.clone(), &filtered)?;
                barrier = QueueBarrier::after_publish(&request);
                Some(call.send_command(request))
            }
            // The notice that a retried call for one connection has finished.
            Action::Finished(finished) if finished.audience.is_none() => {
                let connection = ConnectionId::try_from(&*finished.connection_id);
                self.check_cell(connection.map_err(|_| Failure::Unsupported)?)?;
                authorize_stage()?.begin(Action::Finished(finished))
            }
            // A node is *paused* if it has lost contact with its leader. It then fails all the
            // actions below, although some could succeed. Otherwise the sender would keep using
            // this cell, while all calls for this cell's histories (stored messages) fail.
            _ if engine.lease().is_paused() => return Err(Failure::NoQuorum),
            Action::Probe(_) => {
                let scope = access.caller_scope.clone().and(&self.link_scope);
                Some(probe(engine.clone(), scope, deadline).boxed())
            }
            action => {
                if let Action::Audience(command) = &action {
                    barrier = wire::awaited_publish(command)
                        .as_ref()
                        .and_then(QueueBarrier::after_publish);
                }
                authorize_stage()?.begin(action)
            }
        };
        Ok((AcceptedCall::Begun(response.ok_or(Failure::Unsupported)?), barrier))
    }

    /// Decodes a command for one connection with a filter into a request for the whole `stage`.
    fn filtered_request(
        &self,
        stage: Topic,
        filtered: &FilteredCommand,
    ) -> Result<AudienceRequest, Failure> {
        let mut command = self.decode_request(&filtered.command)?.command;
        if let Some(post) = command.post_mut() {
            let wait_max = Duration::from_millis(filtered.wait_max_ms.into());
            post.wait_max = Some(wait_max).filter(|time| !time.is_zero());
        }
        let filter = Some(filtered.filter.parse().map_err(|_| Failure::Unsupported)?);
        Ok(AudienceRequest { filter, ..AudienceRequest::new(stage, command) })
    }

    /// Decodes a command for one connection, which must belong to this cell.
    fn decode_request(&self, command: &[u8]) -> Result<ConnectionRequest, Failure> {
        let request = decode_for_connection(command).ok_or(Failure::Unsupported)?;
        self.check_cell(request.connection)?;
        Ok(request)
    }

    /// Fails unless the connection's ID belongs to this cell.
    fn check_cell(&self, connection: ConnectionId) -> Result<(), Failure> {
        if connection.cell() != Some(self.link.engine.cells.local()) {
            return Err(Failure::AnotherCell);
        }
        Ok(())
    }

    /// Returns the topic of the stage that `scope` names. Fails unless `scope` names one stage and
    /// covers it, and the link's principal may reach that stage.
    fn permitted_stage(&self, scope: &Scope) -> Result<Topic, Failure> {
        let (api, stage) = scope.api().zip(scope.stage()).ok_or(Failure::Unsupported)?;
        if !scope.covers_stage(api, stage) {
            return Err(Failure::Unsupported);
        }
        if !self.link_scope.covers_stage(api, stage) {
            return Err(self.link.deny(api, stage));
        }
        Ok(Topic { api: api.into(), stage: stage.into(), audience: Audience::Everyone })
    }
}

impl CallAccess {
    /// Sends a command to its connection, within both scopes. The response goes to `slot`.
    fn send_command(
        self: Arc<CallAccess>,
        engine: &Arc<Engine>,
        request: ConnectionRequest,
        deadline: Instant,
        slot: ResponseSlot,
    ) {
        let connection = request.connection;
        let scope = self.effective_scope.clone();
        let respond = move |outcome: CommandOutcome, owner: Option<NodeRun>| {
            slot.respond(match outcome {
                // The connection exists, so report the missing permission instead of `Gone`. The
                // empty strings stand for the API and the stage, which the denial does not name.
                Err(DeliverError::Gone) if self.is_hidden_from_link(connection) => {
                    wire::encode_failure(self.link.deny("", ""))
                }
                outcome => wire::encode_response(&outcome, owner),
            });
        };

        if !matches!(request.command, Command::Get) {
            let responder = |outcome| respond(outcome, None);
            engine.calls.attempt_then(request, scope, deadline, None, responder);
            return;
        }

        // A `Get` takes another path, because its response also names the connection's node.
        let engine = engine.clone();
        tokio::spawn(async move {
            match engine.calls.get(connection, scope, deadline).await {
                Ok(FoundConnection { info, details, owner }) => {
                    respond(Ok(CommandResult::Found { info, details }), Some(owner));
                }
                Err(error) => respond(Err(error), None),
            }
        });
    }

    /// Whether the connection exists for the original caller, but not for the link's principal.
    fn is_hidden_from_link(&self, connection: ConnectionId) -> bool {
        let calls = &self.link.engine.calls;
        calls.is_outside(connection, &self.link_scope)
            && !calls.is_outside(connection, &self.caller_scope)
    }
}

impl LinkContext {
    /// Records that the link's principal lacks the permission for a stage, and returns the failure
    /// for the sender.
    fn deny(&self, api: &str, stage: &str) -> Failure {
        self.principal.on_denied(Denial { api, stage, error: &Denied(Verb::Cell).to_string() });
        Failure::NotPermitted
    }
}

/// Responds to a *probe*, with which the other cell checks that this cell works. It first waits
/// until this node has caught up with its cluster.
async fn probe(engine: Arc<Engine>, scope: Scope, deadline: Instant) -> CellAnswer {
    let synchronized = engine.topics.synchronize(deadline).await;
    stage_wire::encode_reached(&synchronized.map(|()| engine.all_cells.on_probe(&scope)))
}
