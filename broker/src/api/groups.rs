//! The gRPC service for groups and users.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_core::auth::principal::Verb;
use posthorn_core::auth::scope::Scope;
use posthorn_core::connection::outbox::Progress;
use posthorn_core::ids::ConnectionId;
use posthorn_core::message::command::{AudienceRequest, Change, Command};
use posthorn_core::message::content::{Content, DataType};
use posthorn_core::message::filter::Filter;
use posthorn_core::message::member_page::MemberPage;
use posthorn_core::message::outcome::DeliverError;
use posthorn_core::message::outcome::Reached;
use posthorn_core::message::post::{Body, Post};
use posthorn_core::message::tags::Tags;
use posthorn_core::message::topic::{Audience as Members, Topic};
use posthorn_core::protocol::web_pubsub::upstream::TTL_MAX_S;
use posthorn_core::trace::TraceContext;
use posthorn_proto::v1::audience::Members as WireMembers;
use posthorn_proto::v1::group_service_server::GroupService;
use posthorn_proto::v1::publish_request::Payload;
use posthorn_proto::v1::{
    AddToGroupsRequest, AddToGroupsResponse, Audience, CloseConnectionsRequest,
    CloseConnectionsResponse, CountConnectionsRequest, CountConnectionsResponse,
    ListMembersRequest, ListMembersResponse, Member, PublishManyRequest, PublishManyResponse,
    PublishRequest, PublishResponse, Reached as WireReached, RemoveFromGroupsRequest,
    RemoveFromGroupsResponse, SetTagsRequest, SetTagsResponse, WatchMembersRequest,
    WatchMembersResponse,
};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::api::call_span::{begin_grpc, begin_in_stream, end_grpc, end_in_stream};
use crate::api::connections::{UNREAD_MAX, close_frame_of, deadline_of, id_of, progress_of};
use crate::api::guard::caller_of;
use crate::api::status::{ApiError, BadRequest};
use crate::api::watch;
use crate::auth::callers::{Caller, Denied};
use crate::config::node::ApiSettings;
use crate::delivery::publishers::Publisher;
use crate::gateway::Gateway;

const PUBLISH: &str = "posthorn.v1.GroupService/Publish";
const PUBLISH_MANY: &str = "posthorn.v1.GroupService/PublishMany";
const GROUP_BYTES_MAX: usize = 1024;
const GROUPS_MAX: usize = 100;
const EXCEPT_MAX: usize = 1000;
/// Members per page if the caller names no number.
const PAGE_DEFAULT: usize = 100;

pub(super) struct Groups {
    gateway: Arc<Gateway>,
    payload_bytes_max: usize,
    timeout: Duration,
    stream_posts_in_flight_max: usize,
}

impl Groups {
    pub(super) fn new(gateway: Arc<Gateway>, settings: &ApiSettings) -> Groups {
        Groups {
            gateway,
            payload_bytes_max: settings.payload_bytes_max as usize,
            timeout: settings.post_timeout_ms.0,
            stream_posts_in_flight_max: settings.stream_posts_in_flight_max as usize,
        }
    }

    /// Authorizes a call, sends its command to the audience, and waits for the outcome.
    async fn call<T>(
        &self,
        request: Request<T>,
        verb: Verb,
        parse: impl FnOnce(T) -> Result<(Option<Audience>, Command), BadRequest>,
    ) -> Result<Reached, Status> {
        let (caller, deadline) = (caller_of(&request)?, deadline_of(&request, self.timeout));
        let charged = caller.take().and_then(|()| self.gateway.charge_call());
        charged.map_err(ApiError::from)?;
        let (audience, command) = parse(request.into_inner()).map_err(ApiError::from)?;
        let target = Target::new(&caller, verb, audience)?;
        let (respond, reached) = oneshot::channel();
        // The caller may have stopped waiting.
        target.send(&self.gateway, command, Publisher::Call { deadline }, |reached| {
            let _ = respond.send(reached);
        });
        let reached = tokio::time::timeout_at(deadline.into(), reached).await;
        let reached = reached.ok().and_then(Result::ok).unwrap_or(Err(DeliverError::Unknown));
        Ok(reached.map_err(ApiError::from)?)
    }
}

#[tonic::async_trait]
impl GroupService for Groups {
    async fn publish(
        &self,
        request: Request<PublishRequest>,
    ) -> Result<Response<PublishResponse>, Status> {
        let span = begin_grpc(PUBLISH, request.metadata());
        let publish = |request| publish_of(request, self.payload_bytes_max, span.context());
        let reached = self.call(request, Verb::Post, publish).await;
        end_grpc(span, &reached);
        let reached = reached?;
        Ok(Response::new(PublishResponse { reached: Some(reached_of(&reached)) }))
    }

    type PublishManyStream = ReceiverStream<Result<PublishManyResponse, Status>>;

    async fn publish_many(
        &self,
        request: Request<Streaming<PublishManyRequest>>,
    ) -> Result<Response<Self::PublishManyStream>, Status> {
        // Each request reserves its place in the channel of responses before it is read.
        let (answers, answered) = mpsc::channel(self.stream_posts_in_flight_max);
        let stream = PublishStream {
            gateway: self.gateway.clone(),
            caller: caller_of(&request)?,
            payload_bytes_max: self.payload_bytes_max,
            timeout: self.timeout,
            answers,
        };
        tokio::spawn(stream.run(request.into_inner()));
        Ok(Response::new(ReceiverStream::new(answered)))
    }

    async fn add_to_groups(
        &self,
        request: Request<AddToGroupsRequest>,
    ) -> Result<Response<AddToGroupsResponse>, Status> {
        let add = |AddToGroupsRequest { audience, groups }| {
            Ok((audience, Command::Change(Change::AddToGroups(groups_of(groups)?))))
        };
        let reached = self.call(request, Verb::Group, add).await?;
        Ok(Response::new(AddToGroupsResponse { reached: Some(reached_of(&reached)) }))
    }

    async fn remove_from_groups(
        &self,
        request: Request<RemoveFromGroupsRequest>,
    ) -> Result<Response<RemoveFromGroupsResponse>, Status> {
        let remove = |RemoveFromGroupsRequest { audience, groups }| {
            Ok((audience, Command::Change(Change::RemoveFromGroups(groups_of(groups)?))))
        };
        let reached = self.call(request, Verb::Group, remove).await?;
        Ok(Response::new(RemoveFromGroupsResponse { reached: Some(reached_of(&reached)) }))
    }

    async fn set_tags(
        &self,
        request: Request<SetTagsRequest>,
    ) -> Result<Response<SetTagsResponse>, Status> {
        let set = |SetTagsRequest { audience, tags }| {
            let mut checked = Tags::default();
            for (name, value) in &tags {
                checked.set(name, value).map_err(BadRequest::Tag)?;
            }
            let tags = tags.into_iter().map(|(name, value)| (name.into(), value.into()));
            Ok((audience, Command::Change(Change::SetTags(tags.collect()))))
        };
        let reached = self.call(request, Verb::Group, set).await?;
        Ok(Response::new(SetTagsResponse { reached: Some(reached_of(&reached)) }))
    }

    async fn close_connections(
        &self,
        request: Request<CloseConnectionsRequest>,
    ) -> Result<Response<CloseConnectionsResponse>, Status> {
        let close = |CloseConnectionsRequest { audience, close_code, close_reason }| {
            let frame = close_frame_of(close_code, &close_reason)?;
            Ok((audience, Command::Change(Change::Close(frame))))
        };
        let reached = self.call(request, Verb::Delete, close).await?;
        Ok(Response::new(CloseConnectionsResponse { reached: Some(reached_of(&reached)) }))
    }

    async fn count_connections(
        &self,
        request: Request<CountConnectionsRequest>,
    ) -> Result<Response<CountConnectionsResponse>, Status> {
        let count = |CountConnectionsRequest { audience }| Ok((audience, Command::Get));
        let Reached { accepted, nodes_unknown, .. } = self.call(request, Verb::List, count).await?;
        let (connections, unknown_nodes) = (accepted, nodes_unknown);
        Ok(Response::new(CountConnectionsResponse { connections, unknown_nodes }))
    }

    async fn list_members(
        &self,
        request: Request<ListMembersRequest>,
    ) -> Result<Response<ListMembersResponse>, Status> {
        let members_max = match usize::try_from(request.get_ref().page_size) {
            Ok(0) => PAGE_DEFAULT,
            Ok(page_size) => page_size.min(MemberPage::MEMBERS_MAX),
            Err(_) => {
                let rule = BadRequest::Invalid("page_size: must not be negative");
                return Err(ApiError::from(rule).into());
            }
        };
        let list = |ListMembersRequest { audience, page_token, .. }| {
            let members = audience.as_ref().and_then(|audience| audience.members.as_ref());
            if let Some(WireMembers::ConnectionId(_)) = members {
                let rule = "audience.connection_id: use GetConnection for one connection";
                return Err(BadRequest::Invalid(rule));
            }
            let after = Some(&*page_token).filter(|token| !token.is_empty());
            let after = after.map(str::parse).transpose();
            let after =
                after.map_err(|_| BadRequest::Invalid("page_token: not one of this call"))?;
            Ok((audience, Command::List { after, members_max }))
        };
        let reached = self.call(request, Verb::List, list).await?;
        let (members, next) = reached.members.finish(members_max);
        let members = members.into_iter().map(|(connection, user)| Member {
            connection_id: connection.to_string(),
            user_id: user.map(String::from),
        });
        Ok(Response::new(ListMembersResponse {
            members: members.collect(),
            next_page_token: next.map(|next| next.to_string()).unwrap_or_default(),
            unknown_nodes: reached.nodes_unknown,
        }))
    }

    type WatchMembersStream = ReceiverStream<Result<WatchMembersResponse, Status>>;

    async fn watch_members(
        &self,
        request: Request<WatchMembersRequest>,
    ) -> Result<Response<Self::WatchMembersStream>, Status> {
        let caller = caller_of(&request)?;
        caller.take().and_then(|()| self.gateway.charge_call()).map_err(ApiError::from)?;
        let target = Target::new(&caller, Verb::List, request.into_inner().audience)?;
        let topic = topic_of(target).map_err(ApiError::from)?;
        let watch = self.gateway.watch_members(topic).await.map_err(ApiError::from)?;
        let (responses, responded) = mpsc::channel(watch::RESPONSES_MAX);
        tokio::spawn(watch::show(self.gateway.clone(), watch, responses));
        Ok(Response::new(ReceiverStream::new(responded)))
    }
}

/// The topic of an audience. Exceptions and filters are not supported.
fn topic_of(target: Target) -> Result<Topic, BadRequest> {
    match target {
        Target::Audience { topic, except, filter: None } if except.is_empty() => Ok(topic),
        Target::Audience { .. } => {
            Err(BadRequest::Invalid("audience: exceptions and filters are not supported here"))
        }
        Target::Connection { .. } => {
            let rule = "audience.connection_id: use GetConnection for one connection";
            Err(BadRequest::Invalid(rule))
        }
    }
}

/// One stream of messages.
struct PublishStream {
    gateway: Arc<Gateway>,
    caller: Caller,
    payload_bytes_max: usize,
    timeout: Duration,
    answers: mpsc::Sender<Result<PublishManyResponse, Status>>,
}

impl PublishStream {
    /// Publishes in order until the caller ends the stream or disconnects.
    async fn run(self, mut requests: Streaming<PublishManyRequest>) {
        let mut leaving = std::pin::pin!(self.gateway.draining().leaving());
        while let Ok(Ok(place)) =
            tokio::time::timeout(UNREAD_MAX, self.answers.clone().reserve_owned()).await
        {
            let request = tokio::select! {
                request = requests.message() => request,
                () = &mut leaving => Err(ApiError::draining().into()),
            };
            let PublishManyRequest { sequence, publish } = match request {
                Ok(Some(request)) => request,
                Ok(None) => return,
                Err(status) => {
                    drop(place.send(Err(status)));
                    return;
                }
            };
            let span = begin_in_stream(PUBLISH_MANY);
            let trace = span.context();
            let answer = move |reached: Result<Reached, ApiError>| {
                end_in_stream(span, &reached);
                drop(place.send(Ok(answer_of(sequence, reached))));
            };
            match self.accept(publish.unwrap_or_default(), trace) {
                Ok((target, command)) => {
                    let deadline = Instant::now() + self.timeout;
                    let answer = |reached: Result<_, _>| answer(reached.map_err(ApiError::from));
                    let (waiting, begun) = oneshot::channel();
                    target.send(
                        &self.gateway,
                        command,
                        Publisher::Stream { deadline, waiting },
                        answer,
                    );
                    // Nothing is ever sent: the channel closes.
                    let _ = begun.await;
                }
                Err(error) => answer(Err(error)),
            }
        }
    }

    fn accept(
        &self,
        publish: PublishRequest,
        trace: Option<TraceContext>,
    ) -> Result<(Target, Command), ApiError> {
        self.caller.take().and_then(|()| self.gateway.charge_call())?;
        let (audience, command) = publish_of(publish, self.payload_bytes_max, trace)?;
        Ok((Target::new(&self.caller, Verb::Post, audience)?, command))
    }
}

fn answer_of(sequence: u64, reached: Result<Reached, ApiError>) -> PublishManyResponse {
    match reached {
        Ok(reached) => {
            let reached = Some(reached_of(&reached));
            PublishManyResponse { sequence, reached, ..Default::default() }
        }
        Err(ApiError { code, reason, message, retry_after: _ }) => PublishManyResponse {
            sequence,
            code: code.into(),
            reason: reason.to_owned(),
            message,
            reached: None,
        },
    }
}

fn publish_of(
    request: PublishRequest,
    payload_bytes_max: usize,
    trace: Option<TraceContext>,
) -> Result<(Option<Audience>, Command), BadRequest> {
    let progress = progress_of(request.wait_for());
    let content = match request.payload {
        Some(Payload::Text(text)) => Content::new(DataType::Text, text),
        Some(Payload::Binary(payload)) => Content::new(DataType::Binary, payload),
        None => Content::new(DataType::Text, ""),
    };
    if request.ttl_s > TTL_MAX_S {
        return Err(BadRequest::Invalid("ttl_s: must be at most 300"));
    }
    if request.ttl_s > 0 && progress != Progress::Accepted {
        return Err(BadRequest::Invalid("ttl_s: cannot be combined with wait_for"));
    }
    let content = content.with_time_to_live(request.ttl_s);
    let bytes = content.payload.len();
    if bytes > payload_bytes_max {
        return Err(BadRequest::PayloadTooLarge { bytes, bytes_max: payload_bytes_max });
    }
    let post = Post { progress, trace: trace.map(Box::new), ..Post::from(Body::Typed(content)) };
    Ok((request.audience, Command::Post(post)))
}

/// The connections that a call is for.
pub(super) enum Target {
    Audience { topic: Topic, except: BTreeSet<ConnectionId>, filter: Option<Filter> },
    Connection { id: ConnectionId, scope: Scope },
}

impl Target {
    /// Validates the audience, and checks that the caller has the permission for its stage.
    fn new(caller: &Caller, verb: Verb, audience: Option<Audience>) -> Result<Target, ApiError> {
        let Audience { api_id, stage, members, except_connection_ids, filter } =
            audience.unwrap_or_default();
        if api_id.is_empty() || stage.is_empty() {
            return Err(BadRequest::Invalid("audience: api_id and stage are required").into());
        }
        if !caller.may(verb, &api_id, &stage) {
            return Err(Denied(verb).into());
        }
        if except_connection_ids.len() > EXCEPT_MAX {
            let rule = "audience.except_connection_ids: must have at most 1,000 entries";
            return Err(BadRequest::Invalid(rule).into());
        }
        let except = except_connection_ids.iter().map(|id| id_of(id));
        let except = except.collect::<Result<_, _>>()?;
        let filter = Some(&*filter).filter(|filter| !filter.is_empty());
        let filter = filter.map(str::parse).transpose().map_err(BadRequest::Filter)?;
        let audience = match members {
            None => Members::Everyone,
            Some(WireMembers::UserId(user)) if user.is_empty() => {
                return Err(BadRequest::Invalid("audience.user_id: must not be empty").into());
            }
            Some(WireMembers::UserId(user)) => Members::User(user.into()),
            Some(WireMembers::Group(group)) => Members::Group(group_of(group)?),
            Some(WireMembers::ConnectionId(id)) => {
                let scope = caller.scope(verb)?.within_stage(api_id.into(), stage.into());
                return Ok(Target::Connection { id: id_of(&id)?, scope });
            }
        };
        let topic = Topic { api: api_id.into(), stage: stage.into(), audience };
        Ok(Target::Audience { topic, except, filter })
    }

    pub(super) fn send(
        self,
        gateway: &Gateway,
        command: Command,
        publisher: Publisher,
        respond: impl FnOnce(Result<Reached, DeliverError>) + Send + 'static,
    ) {
        match self {
            Target::Audience { topic, except, filter } => {
                let request =
                    AudienceRequest { topic, except, filter, command, taken_over_after: None };
                gateway.publishers.send(request, publisher, Box::new(respond));
            }
            Target::Connection { id, scope } => {
                gateway.send_to_connection(id, scope, command, publisher.deadline(), respond);
            }
        }
    }
}

fn groups_of(groups: Vec<String>) -> Result<Vec<Arc<str>>, BadRequest> {
    if groups.is_empty() || groups.len() > GROUPS_MAX {
        return Err(BadRequest::Invalid("groups: must have 1 to 100 names"));
    }
    groups.into_iter().map(group_of).collect()
}

fn group_of(name: String) -> Result<Arc<str>, BadRequest> {
    if name.trim().is_empty() || name.len() > GROUP_BYTES_MAX {
        return Err(BadRequest::Invalid(
            "group: a name has 1 to 1,024 bytes, not only white space",
        ));
    }
    Ok(name.into())
}

fn reached_of(Reached { accepted, rejected, nodes_unknown, .. }: &Reached) -> WireReached {
    WireReached { accepted: *accepted, rejected: *rejected, unknown_nodes: *nodes_unknown }
}
