//! Authorizes the calls of another cell, and performs them.
//!
//! Invariants:
//!
//! * No call is forwarded again. One for a connection is performed only if its ID is of this cell.
//! * It reaches a connection only if both its original caller and the link's principal may.
//! * If only the link's principal lacks the permission, the answer says so. It never says that the connection is gone.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use posthorn_auth::principal::Verb;
use posthorn_auth::scope::Scope;
use posthorn_base::batch;
use posthorn_cluster::cell_link::may_read;
use posthorn_core::delivery::host::Then;
use posthorn_engine::cells::wire;
use posthorn_engine::delivery::wire::for_cells::decode_for_connection;
use posthorn_engine::gateway::{Found, Gateway};
use posthorn_proto::cluster::v1::cell_answer::Failure;
use posthorn_proto::cluster::v1::cell_call::Action;
use posthorn_proto::cluster::v1::{CellAnswer, CellCall, FilteredCommand};
use posthorn_routing::auth::callers::{Caller, Denial, Denied};
use posthorn_runtime::telemetry::CellMetrics;
use posthorn_types::ids::{ConnectionId, NodeRun};
use posthorn_types::message::command::{AudienceRequest, Command, ConnectionRequest};
use posthorn_types::message::outcome::{Answered, CommandResult, DeliverError};
use posthorn_types::message::topic::{Audience, Topic};

use crate::cells::stage_calls::Permitted;
use crate::connections::TIMEOUT_MAX;

/// Performs the calls of one stream.
pub(super) struct Performer {
    link: Arc<Link>,
    metrics: CellMetrics,
    /// Of the last call. None if it was malformed.
    scope: Option<Scope>,
}

struct Link {
    gateway: Arc<Gateway>,
    caller: Caller,
}

/// A call that is valid and authorized.
#[expect(clippy::large_enum_variant, reason = "a box would cost each post an allocation")]
enum Work {
    Command(ConnectionRequest, Access),
    Begun(BoxFuture<'static, CellAnswer>),
}

/// The connections that a command may reach.
struct Access {
    of_caller: Scope,
    of_link: Scope,
}

impl Performer {
    pub(super) fn new(gateway: Arc<Gateway>, caller: Caller, metrics: CellMetrics) -> Performer {
        Performer { link: Arc::new(Link { gateway, caller }), metrics, scope: None }
    }

    /// Begins at once, so calls keep their order. `permitted` has the stages of the link's principal.
    pub(super) fn perform(
        &mut self,
        sent_at: Instant,
        call: CellCall,
        permitted: &Scope,
        respond: impl Then<CellAnswer>,
    ) {
        if let Some(scope) = call.scope {
            self.scope = wire::decode_scope(scope);
        }
        let Some(action) = call.action else {
            return respond(wire::encode_failure(Failure::Unsupported));
        };
        let time_left = Duration::from_millis(call.timeout_ms.into()).min(TIMEOUT_MAX);
        let is_probe = matches!(action, Action::Probe(_));
        if !is_probe && !self.charge() || !may_read(sent_at.elapsed(), time_left) {
            return respond(wire::encode_answer(&Err(DeliverError::BUSY), None));
        }
        let deadline = sent_at + time_left;
        match self.accept(action, permitted, deadline) {
            Err(failure) => respond(wire::encode_failure(failure)),
            Ok(Work::Command(request, access)) => {
                self.link.clone().command(request, access, deadline, respond);
            }
            Ok(Work::Begun(answer)) => batch::spawn(async move {
                let answer = tokio::time::timeout_at(deadline.into(), answer).await;
                let late = |_| wire::encode_answer(&Err(DeliverError::Unknown), None);
                respond(answer.unwrap_or_else(late));
            }),
        }
    }

    /// False if the link's principal or the account is throttled.
    fn charge(&self) -> bool {
        let Link { gateway, caller } = &*self.link;
        self.metrics.received.increment(1);
        caller.take().and_then(|()| gateway.calls.charge_call(caller)).is_ok()
    }

    fn accept(
        &self,
        action: Action,
        permitted: &Scope,
        deadline: Instant,
    ) -> Result<Work, Failure> {
        let scope = self.scope.as_ref().ok_or(Failure::Unsupported)?;
        let gateway = &self.link.gateway;
        let in_stage = || {
            let stage = self.stage_of(scope, permitted);
            stage.map(|stage| Permitted { gateway: gateway.clone(), stage, deadline })
        };
        let begun = match action {
            Action::Command(command) => {
                let access = Access { of_caller: scope.clone(), of_link: permitted.clone() };
                return Ok(Work::Command(self.request_of(&command)?, access));
            }
            Action::Filtered(filtered) => {
                let call = in_stage()?;
                Some(call.command(self.filtered_request(call.stage.clone(), &filtered)?))
            }
            Action::Finished(finished) if finished.audience.is_none() => {
                let connection = ConnectionId::try_from(&*finished.connection_id);
                self.check_cell(connection.map_err(|_| Failure::Unsupported)?)?;
                in_stage()?.begin(Action::Finished(finished), &self.metrics)
            }
            // Some calls could still succeed. They would keep the sender from skipping this cell, whose histories fail.
            _ if gateway.lease().is_paused() => return Err(Failure::NoQuorum),
            Action::Probe(_) => Some(probe(gateway.clone(), deadline).boxed()),
            action => in_stage()?.begin(action, &self.metrics),
        };
        begun.map(Work::Begun).ok_or(Failure::Unsupported)
    }

    fn filtered_request(
        &self,
        stage: Topic,
        filtered: &FilteredCommand,
    ) -> Result<AudienceRequest, Failure> {
        let mut command = self.request_of(&filtered.command)?.command;
        if let Command::Post(post) = &mut command {
            let wait_max = Duration::from_millis(filtered.wait_max_ms.into());
            post.wait_max = Some(wait_max).filter(|time| !time.is_zero());
        }
        let filter = Some(filtered.filter.parse().map_err(|_| Failure::Unsupported)?);
        Ok(AudienceRequest { filter, ..AudienceRequest::new(stage, command) })
    }

    fn request_of(&self, command: &[u8]) -> Result<ConnectionRequest, Failure> {
        let request = decode_for_connection(command).map_err(|_| Failure::Unsupported)?;
        self.check_cell(request.connection).map(|()| request)
    }

    fn check_cell(&self, connection: ConnectionId) -> Result<(), Failure> {
        let is_own = connection.cell() == Some(self.link.gateway.cells.own());
        is_own.then_some(()).ok_or(Failure::AnotherCell)
    }

    /// The one stage that the scope covers.
    fn stage_of(&self, scope: &Scope, permitted: &Scope) -> Result<Topic, Failure> {
        let named = scope.api().zip(scope.stage());
        let named = named.filter(|(api, stage)| scope.covers_stage(api, stage));
        let (api, stage) = named.ok_or(Failure::Unsupported)?;
        if !permitted.covers_stage(api, stage) {
            return Err(self.link.deny(api, stage));
        }
        Ok(Topic { api: api.into(), stage: stage.into(), audience: Audience::Everyone })
    }
}

impl Link {
    fn command(
        self: Arc<Link>,
        request: ConnectionRequest,
        access: Access,
        deadline: Instant,
        respond: impl Then<CellAnswer>,
    ) {
        let connection = request.connection;
        let scope = access.of_caller.clone().and(&access.of_link);
        let gateway = self.gateway.clone();
        let respond = move |answered: Answered, owner: Option<NodeRun>| {
            respond(match answered {
                Err(DeliverError::Gone) if self.hides(connection, &access) => {
                    wire::encode_failure(self.deny("", ""))
                }
                answered => wire::encode_answer(&answered, owner),
            });
        };
        if !matches!(request.command, Command::Get) {
            let responder = Box::new(|answered| respond(answered, None));
            return gateway.calls.send_then(request, scope, deadline, responder);
        }
        tokio::spawn(async move {
            match gateway.calls.get(connection, scope, deadline).await {
                Ok(Found { info, details, owner }) => {
                    respond(Ok(CommandResult::Found { info, details }), Some(owner));
                }
                Err(error) => respond(Err(error), None),
            }
        });
    }

    /// Whether the connection exists for the original caller, but not for the link's principal.
    fn hides(&self, connection: ConnectionId, access: &Access) -> bool {
        let calls = &self.gateway.calls;
        calls.is_outside(connection, &access.of_link)
            && !calls.is_outside(connection, &access.of_caller)
    }

    fn deny(&self, api: &str, stage: &str) -> Failure {
        self.caller.on_denied(Denial { api, stage, error: &Denied(Verb::Cell).to_string() });
        Failure::NotPermitted
    }
}

async fn probe(gateway: Arc<Gateway>, deadline: Instant) -> CellAnswer {
    let synchronized = gateway.topics.synchronize(deadline).await;
    wire::encode_answer(&synchronized.map(|()| CommandResult::Done), None)
}
