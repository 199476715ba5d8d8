//! The connections that a call is for, and how its command reaches them.
//!
//! A call names one connection, or a *topic*: a group, a user, or a whole *stage* (an instance of
//! an API, such as `chat/prod`). The connections may be in this *cell*, or in another of several
//! linked clusters.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use posthorn_auth::principal::Verb;
use posthorn_auth::scope::Scope;
use posthorn_authorization::callers::{Caller, Denial, Denied};
use posthorn_engine::cells::RemoteConnection;
use posthorn_engine::delivery::publishers::RequestSource;
use posthorn_engine::entry_points::Engine;
use posthorn_proto::v1::Audience;
use posthorn_proto::v1::audience::Members as WireMembers;
use posthorn_types::ids::{CellId, ConnectionId};
use posthorn_types::message::command::{AudienceRequest, Command, ConnectionRequest};
use posthorn_types::message::filter::{Filter, FilterError};
use posthorn_types::message::outcome::{DeliverError, Reached};
use posthorn_types::message::topic::{self, Topic};
use tokio::sync::oneshot;
use tonic::Code;

use crate::checks::grpc_status::{ApiError, BadRequest};
use crate::checks::inputs::fields::parse_connection_id;
use crate::checks::invalid_calls;

const GROUP_BYTES_MAX: usize = 1024;
const EXCEPT_MAX: usize = 1000;
const NO_MEMBERS: &str = "audience: name a group, a user or a connection. For the whole stage, \
                          the filter must be `true`, or begin with `true and`";

/// The connections that a call applies to.
pub(crate) enum CallTarget {
    /// The members of a group, a user or a stage, without those that `except` or `filter` excludes.
    Audience {
        topic: Topic,
        except: BTreeSet<ConnectionId>,
        filter: Option<Filter>,
        extent: Extent,
    },
    /// A single connection, which must lie within `scope`.
    Connection { api: Arc<str>, id: ConnectionId, scope: Scope },
}

/// The cells that a call for an audience goes to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Extent {
    /// The cells that the stage's setting `cells` names.
    OfStage,
    /// Only the cell of this connection. The call names the connection, and the audience's filter
    /// selects it.
    OfConnection(ConnectionId),
}

impl CallTarget {
    /// Validates the audience, and checks that the caller has the permission for its stage.
    pub(crate) fn new(
        caller: &Caller,
        verb: Verb,
        audience: Option<Audience>,
    ) -> Result<CallTarget, ApiError> {
        let Audience { api_id, stage, members, except_connection_ids, filter } =
            audience.unwrap_or_default();
        if api_id.is_empty() || stage.is_empty() {
            return Err(BadRequest::Invalid("audience: api_id and stage are required").into());
        }
        if !caller.may(verb, &api_id, &stage) {
            let error = ApiError::denied_for_stage(Denied(verb), &api_id, &stage);
            caller.on_denied(Denial { api: &api_id, stage: &stage, error: &error.message });
            return Err(error);
        }

        if except_connection_ids.len() > EXCEPT_MAX {
            let message = "audience.except_connection_ids: must have at most 1,000 entries";
            return Err(BadRequest::Invalid(message).into());
        }
        let except = except_connection_ids.iter().map(|id| parse_connection_id(id));
        let except = except.collect::<Result<_, _>>()?;
        let filter = Some(&*filter).filter(|filter| !filter.is_empty());
        let filter = filter.map(str::parse).transpose().map_err(BadRequest::Filter)?;

        let audience = match members {
            // A field is also absent if the caller's variable was undefined. That must not turn a
            // call for one user into one for all. Counts and lists reach no client.
            None if verb == Verb::List
                || filter.as_ref().is_some_and(Filter::names_whole_stage) =>
            {
                topic::Audience::Everyone
            }
            None => return Err(BadRequest::Invalid(NO_MEMBERS).into()),
            Some(WireMembers::UserId(user)) if user.is_empty() => {
                return Err(BadRequest::Invalid("audience.user_id: must not be empty").into());
            }
            Some(WireMembers::UserId(user)) => topic::Audience::User(user.into()),
            Some(WireMembers::Group(group)) => topic::Audience::Group(parse_group(group)?),
            Some(WireMembers::ConnectionId(id)) => {
                let whole_stage = Topic {
                    api: api_id.into(),
                    stage: stage.into(),
                    audience: topic::Audience::Everyone,
                };
                let id = parse_connection_id(&id)?;
                let target = CallTarget::for_connection(whole_stage, id, except, filter);
                return Ok(target.map_err(BadRequest::Filter)?);
            }
        };
        let topic = Topic { api: api_id.into(), stage: stage.into(), audience };
        Ok(CallTarget::Audience { topic, except, filter, extent: Extent::OfStage })
    }

    /// Returns the target for one connection of `stage`, for which the caller's permission must
    /// have been checked. The target matches nothing if `except` or `filter` excludes the
    /// connection.
    pub(crate) fn for_connection(
        stage: Topic,
        id: ConnectionId,
        except: BTreeSet<ConnectionId>,
        filter: Option<Filter>,
    ) -> Result<CallTarget, FilterError> {
        if filter.is_none() && !except.contains(&id) {
            let scope = Scope::everyone().within_stage(stage.api.clone(), stage.stage);
            return Ok(CallTarget::Connection { api: stage.api, id, scope });
        }

        // Only requests for a topic carry a filter to other nodes. So address the whole stage, and
        // select the connection in the filter. Filters travel as text, so extend the text.
        let text = match filter {
            Some(filter) => format!("connectionId eq '{id}' and ({filter})"),
            None => format!("connectionId eq '{id}'"),
        };
        let filter = Some(text.parse()?);
        Ok(CallTarget::Audience { topic: stage, except, filter, extent: Extent::OfConnection(id) })
    }

    /// Like [`CallTarget::new`], but it is an error if the stage does not exist.
    pub(crate) async fn in_known_stage(
        engine: &Engine,
        caller: &Caller,
        verb: Verb,
        audience: Option<Audience>,
        deadline: Instant,
    ) -> Result<CallTarget, ApiError> {
        let audience = audience.unwrap_or_default();
        let api = audience.api_id.clone();
        let stage = audience.stage.clone();
        let target = CallTarget::new(caller, verb, Some(audience)).inspect_err(|error| {
            if verb != Verb::List && error.code == Code::InvalidArgument {
                let stages = engine.stages();
                let stage = stages.named(&api, &stage).map(Arc::as_ref);
                invalid_calls::record(engine, caller, verb, stage, &error.message);
            }
        })?;
        if engine.topics.find_stage(&api, &stage, deadline).await? {
            return Ok(target);
        }

        // Report the mistake to operators, unless the call only lists connections.
        if verb != Verb::List {
            engine.topics.on_misdirected(&api, &stage);
        }
        Err(ApiError::unknown_stage(engine, &format!("{api}/{stage}")))
    }

    /// Like [`CallTarget::new`], for a publish. It is an error if the stage does not exist.
    pub(crate) fn for_publish(
        engine: &Engine,
        caller: &Caller,
        audience: Option<Audience>,
    ) -> Result<CallTarget, ApiError> {
        // Note this before `audience` is consumed, but report it only after the permission check.
        let unknown_stage = match &audience {
            Some(audience) if !engine.topics.has_stage(&audience.api_id, &audience.stage) => {
                Some((audience.api_id.clone(), audience.stage.clone()))
            }
            _ => None,
        };
        let target = CallTarget::new(caller, Verb::Post, audience)?;

        if let Some((api, stage)) = unknown_stage {
            engine.topics.on_misdirected(&api, &stage);
            return Err(ApiError::unknown_stage(engine, &format!("{api}/{stage}")));
        }
        Ok(target)
    }

    /// Returns the call's connection if it is in another cell and not in `except`. Returns `None`
    /// for all other calls.
    pub(crate) fn remote<'g>(&self, engine: &'g Engine) -> Option<RemoteConnection<'g>> {
        // An excluded connection gets nothing, so its cell need not be asked.
        let id = match self {
            CallTarget::Audience { extent: Extent::OfConnection(id), except, .. }
                if !except.contains(id) =>
            {
                *id
            }
            CallTarget::Audience { .. } => return None,
            CallTarget::Connection { id, .. } => *id,
        };
        engine.cells.remote(id)
    }

    /// Sends a command, and waits for its outcome.
    pub(crate) async fn call(
        self,
        engine: &Engine,
        command: Command,
        deadline: Instant,
    ) -> Result<Reached, DeliverError> {
        let (sender, receiver) = oneshot::channel();
        self.send(engine, command, RequestSource::Call { deadline }, |reached| {
            // The caller may have stopped waiting.
            drop(sender.send(reached));
        });

        match tokio::time::timeout_at(deadline.into(), receiver).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(_)) | Err(_) => Err(DeliverError::Unknown),
        }
    }

    /// Sends a command without waiting. `respond` is called with its outcome.
    pub(crate) fn send(
        self,
        engine: &Engine,
        command: Command,
        source: RequestSource,
        respond: impl FnOnce(Result<Reached, DeliverError>) + Send + 'static,
    ) {
        let remote = self.remote(engine);
        match self {
            CallTarget::Audience { topic, except, filter, extent } => {
                let unreached = match extent {
                    Extent::OfStage => engine.cells.unreached(&topic.api, &topic.stage),
                    Extent::OfConnection(_) => None,
                };
                let must_be_complete = fails_on_hidden_loss(&command);
                let respond = move |outcome: Result<Reached, _>| {
                    if must_be_complete {
                        respond(outcome.and_then(Reached::require_no_hidden_loss));
                    } else {
                        respond(outcome);
                    }
                };
                let respond = report_unreached_cells(unreached, respond);

                let request =
                    AudienceRequest { except, filter, ..AudienceRequest::new(topic, command) };
                match remote {
                    None if extent == Extent::OfStage => {
                        engine.publishers.send(request, source, Box::new(respond));
                    }
                    None => engine.publishers.send_within_cell(request, source, Box::new(respond)),
                    Some(remote) => remote.send_filtered(request, source.deadline(), respond),
                }
            }
            CallTarget::Connection { id, scope, .. } => {
                let request = ConnectionRequest { connection: id, command };
                let respond = |outcome| respond(Reached::from_outcome(outcome));
                engine.calls.attempt_then(request, scope, source.deadline(), None, respond);
            }
        }
    }
}

/// Makes `respond` report the number of other cells that the call has not gone to.
fn report_unreached_cells(
    unreached: Option<u32>,
    respond: impl FnOnce(Result<Reached, DeliverError>),
) -> impl FnOnce(Result<Reached, DeliverError>) {
    move |mut outcome| {
        if let (Ok(reached), Some(unreached)) = (&mut outcome, unreached) {
            reached.other_cells_mut().unreached = unreached;
        }
        respond(outcome);
    }
}

/// Whether a command fails if a member may have missed it without noticing. That is so if an
/// idempotency key makes a retry safe, unless the caller has limited the wait itself.
fn fails_on_hidden_loss(command: &Command) -> bool {
    command.post().is_some_and(|post| post.idempotency_key.is_some() && post.wait_max.is_none())
}

/// Describes an audience as the caller has sent it, for the audit log.
pub(crate) fn describe(audience: Option<&Audience>) -> String {
    let Some(Audience { api_id, stage, members, except_connection_ids, filter }) = audience else {
        return String::new();
    };
    let mut parts = vec![match members {
        None => format!("{api_id}/{stage} all"),
        Some(WireMembers::Group(group)) => format!("{api_id}/{stage} group {group}"),
        Some(WireMembers::UserId(user)) => format!("{api_id}/{stage} user {user}"),
        Some(WireMembers::ConnectionId(id)) => format!("{api_id}/{stage} connection {id}"),
    }];
    if !except_connection_ids.is_empty() {
        parts.push(format!("except {} connections", except_connection_ids.len()));
    }
    if !filter.is_empty() && filter != "true" {
        parts.push(format!("filter {filter}"));
    }
    parts.join(", ")
}

/// Returns the topic of a target. Fails for a single connection, and for an audience with
/// exceptions or a filter other than `true`.
pub(crate) fn require_plain_topic(target: CallTarget) -> Result<Topic, BadRequest> {
    match target {
        CallTarget::Audience { topic, except, filter, .. }
            if except.is_empty() && filter.as_ref().is_none_or(Filter::is_always_true) =>
        {
            Ok(topic)
        }
        CallTarget::Audience { .. } => {
            Err(BadRequest::Invalid("audience: exceptions and filters are not supported here"))
        }
        CallTarget::Connection { .. } => {
            let message = "audience.connection_id: use GetConnection for one connection";
            Err(BadRequest::Invalid(message))
        }
    }
}

/// Validates a request's optional field `cell`.
pub(crate) fn parse_cell(number: Option<u32>) -> Result<Option<CellId>, BadRequest> {
    let Some(number) = number else { return Ok(None) };
    let cell = CellId::new(number).ok_or(BadRequest::Invalid("cell: must be 0 to 20"))?;
    Ok(Some(cell))
}

/// Validates the name of a group.
pub(crate) fn parse_group(name: String) -> Result<Arc<str>, BadRequest> {
    if name.trim().is_empty() || name.len() > GROUP_BYTES_MAX {
        return Err(BadRequest::Invalid(
            "group: a name has 1 to 1,024 bytes, not only white space",
        ));
    }
    Ok(name.into())
}
