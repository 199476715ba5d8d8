//! Implements `posthorn.v1.GroupService`: the calls for groups, users and whole *stages* (instances
//! of APIs, such as `chat/prod`).
//!
//! The connections that a call applies to are its *audience*. A caller may retry a call, and each
//! try is an *attempt*. Some audiences also have a *history*, which keeps their recent messages or
//! the latest value of each key.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use posthorn_auth::principal::Verb;
use posthorn_authorization::callers::Caller;
use posthorn_config::node::ApiSettings;
use posthorn_engine::entry_points::Engine;
use posthorn_proto::v1::audience::Members as WireMembers;
use posthorn_proto::v1::group_service_server::GroupService;
use posthorn_proto::v1::{
    AddToGroupsRequest, AddToGroupsResponse, Audience, CloseConnectionsRequest,
    CloseConnectionsResponse, CountConnectionsRequest, CountConnectionsResponse,
    DeleteHistoryRequest, DeleteHistoryResponse, ListMembersRequest, ListMembersResponse, Member,
    PublishBatchRequest, PublishBatchResponse, PublishManyRequest, PublishManyResponse,
    PublishRequest, PublishResponse, ReadHistoryRequest, ReadHistoryResponse, ReadValuesRequest,
    ReadValuesResponse, RemoveFromGroupsRequest, RemoveFromGroupsResponse, SetTagsRequest,
    SetTagsResponse, WatchMembersRequest, WatchMembersResponse,
};
use posthorn_types::message::command::{Command, ConnectionChange};
use posthorn_types::message::member_page::MemberPage;
use posthorn_types::message::outcome::Reached;
use posthorn_types::message::tags::Tags;
use posthorn_types::trace::TraceContext;
use tonic::{Request, Response, Status, Streaming};

use crate::calls::attempt::Attempt;
use crate::calls::call_span::{begin_grpc, end_grpc};
use crate::calls::publish::{PublishStream, to_wire_reached};
use crate::calls::responses::Responses;
use crate::calls::target::{CallTarget, describe, parse_group, require_plain_topic};
use crate::calls::{history, publish, request_streams, values};
use crate::checks::bodies::request_cost::MESSAGES_MAX;
use crate::checks::callers::audit::Audit;
use crate::checks::callers::authentication::authenticated_caller;
use crate::checks::grpc_status::{ApiError, BadRequest, invalid};
use crate::checks::inputs::call_headers::{MessageContext, MessageHeaders};
use crate::checks::inputs::fields::{TIMEOUT_MAX, parse_close_frame, request_deadline};
use crate::checks::posts::grpc::recorded;
use crate::services::grpc_service::grpc_service;
use crate::services::watch;

const PUBLISH: &str = "posthorn.v1.GroupService/Publish";
const PUBLISH_BATCH: &str = "posthorn.v1.GroupService/PublishBatch";
/// The most groups that one call may name.
const GROUPS_MAX: usize = 100;
/// Members per page if the caller names no number.
const PAGE_DEFAULT: usize = 100;

/// The implementation of `GroupService`.
pub(crate) struct GroupApi {
    engine: Arc<Engine>,
    payload_bytes_max: usize,
    /// The default timeout of a *post*, which is a message to one connection.
    post_timeout: Duration,
    stream_posts_in_flight_max: usize,
}

grpc_service! {
    impl GroupService for GroupApi {
        type PublishManyStream = Responses<PublishManyResponse>;
        type WatchMembersStream = Responses<WatchMembersResponse>;
        fn publish(PublishRequest) -> PublishResponse;
        fn publish_many(Streaming<PublishManyRequest>) -> Responses<PublishManyResponse>;
        fn publish_batch(PublishBatchRequest) -> PublishBatchResponse;
        fn add_to_groups(AddToGroupsRequest) -> AddToGroupsResponse;
        fn remove_from_groups(RemoveFromGroupsRequest) -> RemoveFromGroupsResponse;
        fn set_tags(SetTagsRequest) -> SetTagsResponse;
        fn close_connections(CloseConnectionsRequest) -> CloseConnectionsResponse;
        fn count_connections(CountConnectionsRequest) -> CountConnectionsResponse;
        fn list_members(ListMembersRequest) -> ListMembersResponse;
        fn watch_members(WatchMembersRequest) -> Responses<WatchMembersResponse>;
        fn read_history(ReadHistoryRequest) -> ReadHistoryResponse;
        fn read_values(ReadValuesRequest) -> ReadValuesResponse;
        fn delete_history(DeleteHistoryRequest) -> DeleteHistoryResponse;
    }
}

impl GroupApi {
    pub(crate) fn new(engine: Arc<Engine>, settings: &ApiSettings) -> GroupApi {
        GroupApi {
            engine,
            payload_bytes_max: settings.payload_bytes_max as usize,
            post_timeout: settings.post_timeout_ms.0,
            stream_posts_in_flight_max: settings.stream_posts_in_flight_max as usize,
        }
    }

    /// Authorizes a call, sends its command to the audience, and waits for the outcome. `parse`
    /// extracts the audience and the command from the request.
    async fn send_command<T>(
        &self,
        request: Request<T>,
        verb: Verb,
        parse: impl FnOnce(T) -> Result<(Option<Audience>, Command), BadRequest>,
    ) -> Result<Reached, Status> {
        let (caller, attempt) = self.caller_and_attempt(&request)?;
        let (audience, command) = parse(request.into_inner()).map_err(ApiError::from)?;
        let engine = &self.engine;
        let target =
            CallTarget::in_known_stage(engine, &caller, verb, audience, attempt.deadline).await?;
        let reached = attempt.call(engine, target, command).await;
        Ok(reached.map_err(ApiError::from)?)
    }

    /// Returns the caller of a request, and the attempt that its headers describe. The default
    /// timeout is longer than that of a post, because an audience may have all connections of the
    /// cluster.
    fn caller_and_attempt<T>(&self, request: &Request<T>) -> Result<(Caller, Attempt), Status> {
        let caller = authenticated_caller(request)?;
        let attempt = Attempt::from_headers(
            caller.name(),
            request.metadata().as_ref(),
            request_deadline(request, self.engine.topics.timeout(self.post_timeout)),
        );
        Ok((caller, attempt))
    }

    async fn publish(
        &self,
        request: Request<PublishRequest>,
    ) -> Result<Response<PublishResponse>, Status> {
        let span = begin_grpc(PUBLISH, request.metadata());
        let engine = &self.engine;
        let trace = span.context();
        let reached = async {
            let (caller, attempt) = self.caller_and_attempt(&request)?;
            let headers = MessageHeaders::from_request(&request).map_err(ApiError::from)?;
            // The wait for the message's arrival at a client has its own deadline, because it may
            // outlast the attempt's default timeout.
            let waits_for_arrival = request.get_ref().arrival_wait_ms > 0;
            let arrival_deadline = if waits_for_arrival {
                Some(request_deadline(&request, TIMEOUT_MAX))
            } else {
                None
            };
            let mut publish = request.into_inner();
            headers.apply(&mut publish, MessageContext::Alone).map_err(ApiError::from)?;
            let publish =
                publish::accept(engine, (&caller, self.payload_bytes_max), publish, trace)
                    .map_err(|error| recorded(error.into()))?;
            let reached = publish.call(engine, attempt, arrival_deadline).await;
            reached.map_err(|error| recorded(ApiError::from(error).into()))
        };
        let reached = reached.await;
        end_grpc(span, &reached);
        Ok(Response::new(publish::to_publish_response(&reached?)))
    }

    async fn publish_many(
        &self,
        request: Request<Streaming<PublishManyRequest>>,
    ) -> Result<Response<Responses<PublishManyResponse>>, Status> {
        let stream = PublishStream {
            engine: self.engine.clone(),
            caller: authenticated_caller(&request)?,
            payload_bytes_max: self.payload_bytes_max,
            timeout: self.post_timeout,
            headers: MessageHeaders::from_request(&request).map_err(ApiError::from)?,
        };
        let draining = self.engine.draining().clone();
        let in_flight_max = self.stream_posts_in_flight_max;
        let responses = request_streams::serve(&request, in_flight_max, draining, |requests| {
            stream.run(requests)
        });
        Ok(Response::new(responses))
    }

    async fn publish_batch(
        &self,
        request: Request<PublishBatchRequest>,
    ) -> Result<Response<PublishBatchResponse>, Status> {
        let span = begin_grpc(PUBLISH_BATCH, request.metadata());
        let results = self.publish_all(request, span.context()).await;
        end_grpc(span, &results);
        Ok(Response::new(PublishBatchResponse { results: results? }))
    }

    /// Performs the publishes of a batch, and returns the outcome of each.
    async fn publish_all(
        &self,
        request: Request<PublishBatchRequest>,
        trace: Option<TraceContext>,
    ) -> Result<Vec<PublishManyResponse>, Status> {
        let (caller, attempt) = self.caller_and_attempt(&request)?;
        let headers = MessageHeaders::from_request(&request).map_err(ApiError::from)?;
        let arrival_deadline = Some(request_deadline(&request, TIMEOUT_MAX));
        let engine = &*self.engine;
        let publishes = request.into_inner().publishes;
        if !(1..=MESSAGES_MAX).contains(&publishes.len()) {
            return Err(invalid("publishes: must have 1 to 1,000 entries"));
        }

        let mut calls = Vec::new();
        let mut charged = Ok(());
        for (index, mut publish) in (0..).zip(publishes) {
            // Each publish takes a token from the caller's rate limit, and one from the account's.
            // The call itself has paid for the first publish. Once a publish is throttled, all
            // later ones are too, so that none overtakes it.
            if index > 0 && charged.is_ok() {
                charged = caller.take().and_then(|()| engine.calls.charge_call(&caller));
            }
            let accepted = charged.map_err(ApiError::from).and_then(|()| {
                headers
                    .apply(&mut publish, MessageContext::InBatch { index })
                    .map_err(|fault| publish::reject(engine, &caller, &publish, fault))?;
                publish::accept(engine, (&caller, self.payload_bytes_max), publish, trace)
            });
            calls.push(async move {
                let reached = match accepted {
                    Ok(publish) => publish
                        .call(engine, attempt, arrival_deadline)
                        .await
                        .map_err(ApiError::from),
                    Err(error) => Err(error),
                };
                publish::to_stream_response(index, reached)
            });
        }

        // `join_all` begins the publishes in their order.
        Ok(join_all(calls).await)
    }

    async fn add_to_groups(
        &self,
        request: Request<AddToGroupsRequest>,
    ) -> Result<Response<AddToGroupsResponse>, Status> {
        let parse = |AddToGroupsRequest { audience, groups, history_after, history_last }| {
            let groups = parse_groups(groups)?;
            let replay =
                history::parse_replay(audience.as_ref(), &groups, &history_after, history_last)?;
            Ok((audience, Command::Change(ConnectionChange::AddToGroups(groups, replay))))
        };
        let reached = self.send_command(request, Verb::Group, parse).await?;
        Ok(Response::new(AddToGroupsResponse { reached: Some(to_wire_reached(&reached)) }))
    }

    async fn remove_from_groups(
        &self,
        request: Request<RemoveFromGroupsRequest>,
    ) -> Result<Response<RemoveFromGroupsResponse>, Status> {
        let parse = |RemoveFromGroupsRequest { audience, groups }| {
            Ok((
                audience,
                Command::Change(ConnectionChange::RemoveFromGroups(parse_groups(groups)?)),
            ))
        };
        let reached = self.send_command(request, Verb::Group, parse).await?;
        Ok(Response::new(RemoveFromGroupsResponse { reached: Some(to_wire_reached(&reached)) }))
    }

    async fn set_tags(
        &self,
        request: Request<SetTagsRequest>,
    ) -> Result<Response<SetTagsResponse>, Status> {
        let parse = |SetTagsRequest { audience, tags }| {
            // `checked` only validates the names and values, and is then discarded.
            let mut checked = Tags::default();
            for (name, value) in &tags {
                checked.set(name, value).map_err(BadRequest::Tag)?;
            }
            let tags = tags.into_iter().map(|(name, value)| (name.into(), value.into()));
            Ok((audience, Command::Change(ConnectionChange::SetTags(tags.collect()))))
        };
        let reached = self.send_command(request, Verb::Group, parse).await?;
        Ok(Response::new(SetTagsResponse { reached: Some(to_wire_reached(&reached)) }))
    }

    async fn close_connections(
        &self,
        request: Request<CloseConnectionsRequest>,
    ) -> Result<Response<CloseConnectionsResponse>, Status> {
        let (caller, attempt) = self.caller_and_attempt(&request)?;
        let audit = Audit::for_grpc(&request, "CloseConnections")?;
        let CloseConnectionsRequest { audience, close_code, close_reason } = request.into_inner();
        let audit = audit.with_audience(describe(audience.as_ref()));
        let frame = parse_close_frame(close_code, &close_reason).map_err(ApiError::from)?;
        let engine = &self.engine;
        let target =
            CallTarget::in_known_stage(engine, &caller, Verb::Delete, audience, attempt.deadline)
                .await?;

        let audit = audit.begin();
        let reached =
            attempt.call(engine, target, Command::Change(ConnectionChange::Close(frame))).await;
        let reached =
            audit.end_counted(reached, |reached| reached.accepted).map_err(ApiError::from)?;
        Ok(Response::new(CloseConnectionsResponse { reached: Some(to_wire_reached(&reached)) }))
    }

    async fn count_connections(
        &self,
        request: Request<CountConnectionsRequest>,
    ) -> Result<Response<CountConnectionsResponse>, Status> {
        // `Get` changes nothing. Every connection of the audience accepts it, so `accepted` is
        // their count.
        let parse = |CountConnectionsRequest { audience }| Ok((audience, Command::Get));
        let reached = self.send_command(request, Verb::List, parse).await?;
        Ok(Response::new(CountConnectionsResponse {
            connections: reached.accepted,
            unknown_nodes: reached.nodes_unknown,
            unreached_cells: reached.unreached_cells(),
            absent_cells: reached.absent_cells(),
        }))
    }

    async fn list_members(
        &self,
        request: Request<ListMembersRequest>,
    ) -> Result<Response<ListMembersResponse>, Status> {
        let members_max = match usize::try_from(request.get_ref().page_size) {
            Ok(0) => PAGE_DEFAULT,
            Ok(page_size) => page_size.min(MemberPage::MEMBERS_MAX),
            Err(_) => return Err(invalid("page_size: must not be negative")),
        };

        let parse = |ListMembersRequest { audience, page_token, .. }| {
            let members = audience.as_ref().and_then(|audience| audience.members.as_ref());
            if let Some(WireMembers::ConnectionId(_)) = members {
                let message = "audience.connection_id: use GetConnection for one connection";
                return Err(BadRequest::Invalid(message));
            }
            let after = if page_token.is_empty() {
                None
            } else {
                let invalid = BadRequest::Invalid("page_token: not one of this call");
                Some(page_token.parse().map_err(|_| invalid)?)
            };
            Ok((audience, Command::List { after, members_max }))
        };
        let reached = self.send_command(request, Verb::List, parse).await?;

        let unreached_cells = reached.unreached_cells();
        let absent_cells = reached.absent_cells();
        let (members, next) = reached.members.finish(members_max);
        let members = members.into_iter().map(|(connection, user)| Member {
            connection_id: connection.to_string(),
            user_id: user.map(String::from),
        });
        Ok(Response::new(ListMembersResponse {
            members: members.collect(),
            next_page_token: next.map(|next| next.to_string()).unwrap_or_default(),
            unknown_nodes: reached.nodes_unknown,
            unreached_cells,
            absent_cells,
        }))
    }

    async fn watch_members(
        &self,
        request: Request<WatchMembersRequest>,
    ) -> Result<Response<Responses<WatchMembersResponse>>, Status> {
        let (caller, attempt) = self.caller_and_attempt(&request)?;
        let audience = request.into_inner().audience;
        let target = CallTarget::in_known_stage(
            &self.engine,
            &caller,
            Verb::List,
            audience,
            attempt.deadline,
        )
        .await?;
        let topic = require_plain_topic(target).map_err(ApiError::from)?;
        // A *cell* is one of several linked clusters. Reject a stage that spans all cells, because
        // the watch would show the members of only this one.
        if self.engine.cells.is_spanned_by(&topic.api, &topic.stage) {
            return Err(ApiError::all_cells().into());
        }
        let watch = self.engine.topics.watch_members(topic).await.map_err(ApiError::from)?;
        Ok(Response::new(watch::stream_members(self.engine.clone(), watch)))
    }

    async fn read_history(
        &self,
        request: Request<ReadHistoryRequest>,
    ) -> Result<Response<ReadHistoryResponse>, Status> {
        let (caller, attempt) = self.caller_and_attempt(&request)?;
        let page =
            history::read(&self.engine, &caller, request.into_inner(), attempt.deadline).await?;
        Ok(Response::new(history::to_read_response(&page)))
    }

    async fn read_values(
        &self,
        request: Request<ReadValuesRequest>,
    ) -> Result<Response<ReadValuesResponse>, Status> {
        let (caller, attempt) = self.caller_and_attempt(&request)?;
        let page =
            values::read(&self.engine, &caller, request.into_inner(), attempt.deadline).await?;
        Ok(Response::new(page.into()))
    }

    async fn delete_history(
        &self,
        request: Request<DeleteHistoryRequest>,
    ) -> Result<Response<DeleteHistoryResponse>, Status> {
        let (caller, attempt) = self.caller_and_attempt(&request)?;
        let audit = Audit::for_grpc(&request, "DeleteHistory")?;
        let audience = request.into_inner().audience;
        Ok(Response::new(history::delete(&self.engine, &caller, audience, attempt, audit).await?))
    }
}

/// Validates the names in a request's field `groups`.
pub(crate) fn parse_groups(groups: Vec<String>) -> Result<Vec<Arc<str>>, BadRequest> {
    if groups.is_empty() || groups.len() > GROUPS_MAX {
        return Err(BadRequest::Invalid("groups: must have 1 to 100 names"));
    }
    groups.into_iter().map(parse_group).collect()
}
