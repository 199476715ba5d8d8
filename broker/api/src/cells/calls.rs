//! Authorizes the calls of another cell, and performs them.
//!
//! Invariants:
//!
//! * A call is performed only if its connection's ID is of this cell. So it is never forwarded again.
//! * It reaches a connection only if both its original caller and the link's principal may.
//! * If only the link's principal lacks the permission, the answer says so. It never says that the connection is gone.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use posthorn_auth::principal::Verb;
use posthorn_auth::scope::Scope;
use posthorn_cluster::cell_link::may_read;
use posthorn_core::delivery::host::Then;
use posthorn_engine::cells::wire;
use posthorn_engine::delivery::later;
use posthorn_engine::delivery::publishers::Source;
use posthorn_engine::delivery::wire::decode_connection_request;
use posthorn_engine::gateway::{Found, Gateway};
use posthorn_proto::cluster::v1::cell_answer::Failure;
use posthorn_proto::cluster::v1::cell_call::Action;
use posthorn_proto::cluster::v1::{CellAnswer, CellCall, FilteredCommand, FinishedAttempt};
use posthorn_routing::auth::callers::{Caller, Denial, Denied};
use posthorn_types::ids::{ConnectionId, NodeRun};
use posthorn_types::message::command::{AudienceRequest, Command, ConnectionRequest};
use posthorn_types::message::outcome::{Answered, CommandResult, DeliverError};
use posthorn_types::message::topic::{Audience, Topic};

use crate::connections::TIMEOUT_MAX;

/// Performs the calls of one stream.
pub(super) struct Performer {
    link: Arc<Link>,
    /// Of the last call. None if it was malformed.
    scope: Option<Scope>,
}

struct Link {
    gateway: Arc<Gateway>,
    caller: Caller,
}

/// A call that is valid and authorized.
enum Work {
    Command(ConnectionRequest, Access),
    Filtered(AudienceRequest),
    Finished(Topic, FinishedAttempt),
}

/// The connections that a command may reach.
struct Access {
    of_caller: Scope,
    of_link: Scope,
}

impl Performer {
    pub(super) fn new(gateway: Arc<Gateway>, caller: Caller) -> Performer {
        Performer { link: Arc::new(Link { gateway, caller }), scope: None }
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
        let Link { gateway, caller } = &*self.link;
        let time_left = Duration::from_millis(call.timeout_ms.into()).min(TIMEOUT_MAX);
        if !may_read(sent_at.elapsed(), time_left)
            || caller.take().and_then(|()| gateway.calls.charge_call(caller)).is_err()
        {
            return respond(wire::encode_answer(&Err(DeliverError::BUSY), None));
        }
        let deadline = sent_at + time_left;
        match self.accept(call.action, permitted) {
            Err(failure) => respond(wire::encode_failure(failure)),
            Ok(Work::Command(request, access)) => {
                self.link.clone().command(request, access, deadline, respond);
            }
            Ok(Work::Filtered(request)) => {
                let source = Source::Call { deadline };
                let publishers = gateway.publishers.clone();
                let reached = later(move |then| publishers.send(request, source, then));
                tokio::spawn(async move {
                    let reached = tokio::time::timeout_at(deadline.into(), reached).await;
                    let reached = reached.ok().flatten().unwrap_or(Err(DeliverError::Unknown));
                    respond(wire::encode_reached(&reached));
                });
            }
            Ok(Work::Finished(stage, FinishedAttempt { key, is_publish, .. })) => {
                let gateway = gateway.clone();
                tokio::spawn(async move {
                    let finished = match is_publish {
                        true => gateway.topics.finish_publish(&stage, key, deadline).await,
                        false => gateway.topics.finish_change(&stage.api, key, deadline).await,
                    };
                    respond(wire::encode_answer(&finished.map(|()| CommandResult::Done), None));
                });
            }
        }
    }

    fn accept(&self, action: Option<Action>, permitted: &Scope) -> Result<Work, Failure> {
        let scope = self.scope.as_ref().ok_or(Failure::Unsupported)?;
        match action.ok_or(Failure::Unsupported)? {
            Action::Command(command) => {
                let access = Access { of_caller: scope.clone(), of_link: permitted.clone() };
                Ok(Work::Command(self.request_of(&command)?, access))
            }
            Action::Filtered(FilteredCommand { command, filter, wait_max_ms }) => {
                let mut command = self.request_of(&command)?.command;
                if let Command::Post(post) = &mut command {
                    post.wait_max =
                        (wait_max_ms > 0).then(|| Duration::from_millis(wait_max_ms.into()));
                }
                let filter = Some(filter.parse().map_err(|_| Failure::Unsupported)?);
                let request = AudienceRequest::new(self.stage_of(scope, permitted)?, command);
                Ok(Work::Filtered(AudienceRequest { filter, ..request }))
            }
            Action::Finished(finished) => {
                let connection = ConnectionId::try_from(&*finished.connection_id);
                self.check_cell(connection.map_err(|_| Failure::Unsupported)?)?;
                Ok(Work::Finished(self.stage_of(scope, permitted)?, finished))
            }
        }
    }

    fn request_of(&self, command: &[u8]) -> Result<ConnectionRequest, Failure> {
        // Without the copy, a message that waits for its client would keep its whole batch in memory.
        let request = decode_connection_request(Bytes::copy_from_slice(command));
        let request = request.map_err(|_| Failure::Unsupported)?;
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
