//! Converts the requests between nodes to and from Protocol Buffers.
//!
//! Every request is an `OwnerRequest`. Its field `owner` names the [`NodeRun`] that it is addressed
//! to, whatever the request is about. It has a command for one connection, a command for an
//! *audience* (a group, a user or a stage), or one of the nodes' internal requests. `answers`
//! encodes the responses. A decoder returns `None` for input that no release of Posthorn sends.
//!
//! A new internal request belongs in `delivery.proto`. The core uses the generated types of that
//! file, so it needs no code here. These are converted by hand, also between cells:
//!
//! * Posts and records, which would otherwise cost allocations for each message.
//! * Commands and their outcomes. The API and the sessions share these types, which hold parsed
//!   IDs, filters and durations. Their messages hold bytes, strings and numbers.
//! * The members of watches, because all watchers share one parsed member.

pub mod answers;
pub mod for_cells;
#[doc(hidden)]
pub mod fuzz;
mod packed;
mod post_frame;
pub mod records;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use posthorn_delivery::request::{Broadcast, Envelope, WatchRequest, Watcher};
use posthorn_proto::cluster::v1 as wire;
use posthorn_proto::cluster::v1::audience_request::{
    Audience as WireAudience, Command as TopicCommand,
};
use posthorn_proto::cluster::v1::owner_request::Command as WireCommand;
use posthorn_proto::cluster::v1::post_command::Payload;
use posthorn_telemetry::TraceSpan;
use posthorn_types::close::CloseFrame;
use posthorn_types::ids::{ConnectionId, NodeId, NodeRun};
use posthorn_types::message::command::ConnectionChange::{
    self, AddToGroups, Close, RemoveFromGroups, SetTags,
};
use posthorn_types::message::command::{
    AudienceRequest, Command, ConnectionRequest, PermissionCommand, TagChanges,
};
use posthorn_types::message::content::{Content, DataType, Metadata};
use posthorn_types::message::group_state::GroupState;
use posthorn_types::message::history::{HistoryMark, Position, Replay, ValueKey};
use posthorn_types::message::idempotency::IdempotencyKey;
use posthorn_types::message::member_page::MemberPage;
use posthorn_types::message::member_view::{Member, MemberEvent, MemberUpdate};
use posthorn_types::message::post::{Post, PostBody};
use posthorn_types::message::publication::PublicationId;
use posthorn_types::message::topic::{Audience, Topic, TopicId};
use posthorn_types::message::websocket::{Message, MessageKind};
use posthorn_types::queues::outbox::Progress;
use posthorn_types::trace::TraceContext;
use prost::Message as _;

use crate::delivery::trace;
use records::decode_records;

/// A request from another node.
pub type PeerRequest = posthorn_delivery::request::PeerRequest<'static>;

/// Encodes a command for one connection. `owner` is the run that holds the connection. It is `None`
/// in a request to another *cell* (a linked cluster), which finds the owner itself.
pub(crate) fn encode_request(
    owner: Option<NodeRun>,
    request: &ConnectionRequest,
    span: &TraceSpan,
) -> Bytes {
    let command = match &request.command {
        Command::Post(post) => return encode_post(owner, request.connection, post, span),
        Command::Get | Command::List { .. } => WireCommand::Get(wire::GetCommand {}),
        Command::Change(change) | Command::Keyed(_, change) => match change {
            AddToGroups(groups, replay) => WireCommand::AddToGroups(encode_join(groups, replay)),
            RemoveFromGroups(groups) => WireCommand::RemoveFromGroups(encode_groups(groups)),
            SetTags(tags) => WireCommand::SetTags(encode_tags(tags)),
            Close(frame) => WireCommand::Close(encode_close(frame)),
            ConnectionChange::Permission(PermissionCommand { action, permission, group }) => {
                WireCommand::Permission(wire::PermissionCommand {
                    action: (*action).into(),
                    permission: (*permission).into(),
                    group: group.to_string(),
                })
            }
        },
    };
    let request = wire::OwnerRequest {
        owner: owner.map(encode_run),
        connection_id: encode_id(request.connection),
        command: Some(command),
        publication: None,
        trace: trace::encode(span),
        change_key: request.command.change_key(),
    };
    request.encode_to_vec().into()
}

/// Encodes a command for an audience, without the run that it is for: see [`encode_broadcast`].
fn encode_audience_request(request: &AudienceRequest) -> Bytes {
    let AudienceRequest { topic, except, filter, command, taken_over_after, only } = request;
    let change_key = command.change_key();
    let command = match command {
        Command::Post(post) => Some(TopicCommand::Publish(encode_publish(post))),
        Command::Change(change) | Command::Keyed(_, change) => match change {
            AddToGroups(names, replay) => {
                Some(TopicCommand::AddToGroups(encode_join(names, replay)))
            }
            RemoveFromGroups(names) => Some(TopicCommand::RemoveFromGroups(encode_groups(names))),
            SetTags(tags) => Some(TopicCommand::SetTags(encode_tags(tags))),
            Close(frame) => Some(TopicCommand::Close(encode_close(frame))),
            // No API changes the permissions of an audience.
            ConnectionChange::Permission(_) => None,
        },
        Command::Get => None,
        Command::List { after, members_max } => Some(TopicCommand::List(wire::ListCommand {
            after: after.map(encode_id).unwrap_or_default(),
            members_max: *members_max as u32,
        })),
    };

    let request = wire::AudienceRequest {
        except: except.iter().copied().map(encode_id).collect(),
        filter: filter.as_ref().map_or(String::new(), ToString::to_string),
        command,
        taken_over_after: *taken_over_after,
        only: only.iter().flatten().copied().collect(),
        ..encode_topic(topic)
    };
    let command = Some(WireCommand::Audience(request));
    wire::OwnerRequest { command, change_key, ..Default::default() }.encode_to_vec().into()
}

/// Returns a request that has only the topic.
fn encode_topic(Topic { api, stage, audience }: &Topic) -> wire::AudienceRequest {
    let audience = match audience {
        Audience::Everyone => None,
        Audience::User(user) => Some(WireAudience::UserId(user.to_string())),
        Audience::Group(group) => Some(WireAudience::Group(group.to_string())),
    };
    wire::AudienceRequest {
        api_id: api.to_string(),
        stage: stage.to_string(),
        audience,
        ..Default::default()
    }
}

/// Encodes a request that begins, ends or updates a *watch*. A watch reports the members of a
/// group, and then each join and leave.
pub(super) fn encode_watch_request(to: NodeRun, request: &WatchRequest) -> Bytes {
    let command = match request {
        WatchRequest::Watch { topic, watcher, ends } => WireCommand::Watch(wire::WatchCommand {
            topic: Some(encode_topic(topic)),
            watcher: Some(encode_run(watcher.run)),
            watch: watcher.watch,
            ends: *ends,
        }),
        WatchRequest::Update { watch, run, update } => {
            let MemberUpdate { number, begins, is_complete, events, moved } = update;
            WireCommand::Members(wire::MemberUpdate {
                watch: *watch,
                run: Some(encode_run(*run)),
                number: *number,
                begins: *begins,
                is_complete: *is_complete,
                events: events.iter().map(encode_member_event).collect(),
                moved: moved.iter().copied().map(encode_id).collect(),
            })
        }
    };
    encode_command(to, command)
}

/// Encodes a request that has nothing but its receiver and its command.
fn encode_command(to: NodeRun, command: WireCommand) -> Bytes {
    let request = wire::OwnerRequest {
        owner: Some(encode_run(to)),
        command: Some(command),
        ..Default::default()
    };
    request.encode_to_vec().into()
}

fn encode_member_event(event: &MemberEvent) -> wire::MemberEvent {
    let member = event.member();
    let connection_id = encode_id(member.connection);
    let user_id = member.user.as_ref().map(ToString::to_string);
    let state = member.state.as_ref().map(|state| wire::GroupState {
        texts: state.texts.clone().unwrap_or_default(),
        is_cleared: state.texts.is_none(),
        updated_at_ms: state.updated_at_ms,
    });
    wire::MemberEvent {
        member: Some(wire::Member { connection_id, user_id }),
        has_left: matches!(event, MemberEvent::Left(_)),
        state,
        is_unlisted: member.is_unlisted,
        data: member.data.as_deref().cloned().unwrap_or_default(),
        data_since_ms: Some(member.data_since_ms),
    }
}

fn decode_watch(command: wire::WatchCommand) -> Option<WatchRequest> {
    let wire::WatchCommand { topic, watcher, watch, ends } = command;
    let topic = decode_audience_request(topic?, None)?.topic;
    Some(WatchRequest::Watch { topic, watcher: Watcher { run: decode_run(watcher?), watch }, ends })
}

fn decode_member_update(update: wire::MemberUpdate) -> Option<WatchRequest> {
    let wire::MemberUpdate { watch, run, number, begins, is_complete, events, moved } = update;
    let events = events.into_iter().map(decode_member_event).collect::<Option<_>>()?;
    let moved = moved.iter().map(decode_id).collect::<Option<_>>()?;
    let update = MemberUpdate { number, begins, is_complete, events, moved };
    Some(WatchRequest::Update { watch, run: decode_run(run?), update })
}

fn decode_member_event(event: wire::MemberEvent) -> Option<MemberEvent> {
    let wire::MemberEvent { member, has_left, state, is_unlisted, data, data_since_ms } = event;
    let wire::Member { connection_id, user_id } = member?;
    let connection = decode_id(&connection_id)?;
    let state = state.map(|wire::GroupState { texts, is_cleared, updated_at_ms }| {
        let texts = if is_cleared { None } else { Some(texts) };
        Arc::new(GroupState { texts, updated_at_ms })
    });
    let data = if data.is_empty() { None } else { Some(Arc::new(data)) };

    let user = user_id.map(Arc::from);
    let data_since_ms = data_since_ms.unwrap_or_default();
    let member = Member { connection, user, state, is_unlisted, data, data_since_ms };
    Some(if has_left { MemberEvent::Left(member) } else { MemberEvent::Joined(member) })
}

/// Encodes a *flush*: a request that `run` responds to once it has sent `requester` everything that
/// it has published so far.
pub(super) fn encode_flush(run: NodeRun, requester: NodeRun) -> Bytes {
    encode_command(run, WireCommand::Flush(encode_run(requester)))
}

/// Encodes one of the core's internal calls. It has its own format, and travels as the bytes of a
/// `Question`.
pub(super) fn encode_rpc(run: NodeRun, envelope: &Envelope) -> Bytes {
    encode_command(run, WireCommand::Question(envelope.encode_to_vec().into()))
}

/// Encodes the command of `broadcast` as a request to the run `owner`.
///
/// The command is encoded once for all runs. This function only puts the run, the publication's ID
/// and the span in front of it. That works because two concatenated Protocol Buffers decode as one
/// message.
pub(super) fn encode_broadcast(owner: NodeRun, broadcast: &Broadcast, span: &TraceSpan) -> Bytes {
    let encoded = broadcast.encoded.get_or_init(|| encode_audience_request(&broadcast.request));
    let head = wire::OwnerRequest {
        owner: Some(encode_run(owner)),
        publication: broadcast.publication.map(encode_publication),
        trace: trace::encode(span),
        ..Default::default()
    };

    let mut frame = Vec::with_capacity(head.encoded_len() + encoded.len());
    head.encode_raw(&mut frame);
    frame.extend_from_slice(encoded);
    frame.into()
}

/// Decodes a request of another node. Also returns the run to which it is addressed.
pub fn decode_request(frame: Bytes) -> Option<(NodeRun, PeerRequest)> {
    // The message is decoded in place, because it is large, and moving it would slow each post.
    let mut request = wire::OwnerRequest::default();
    request.merge(frame).ok()?;
    decode_for_owner(&mut request)
}

/// Converts a parsed request, and takes its command out of it. Also returns the run to which it is
/// addressed.
fn decode_for_owner(request: &mut wire::OwnerRequest) -> Option<(NodeRun, PeerRequest)> {
    let owner = decode_run(request.owner?);
    let trace = trace::decode(request.trace.take());
    let key = request.change_key;
    let change = |change| Command::Change(change).with_change_key(key);

    // The commands for one connection continue below the match. All others return at once.
    let command = match request.command.take()? {
        WireCommand::Post(post) => Command::Post(decode_post(post, trace)?),
        WireCommand::Get(wire::GetCommand {}) => Command::Get,
        WireCommand::AddToGroups(groups) => change(decode_join(groups)),
        WireCommand::RemoveFromGroups(groups) => change(RemoveFromGroups(decode_groups(groups))),
        WireCommand::SetTags(tags) => change(SetTags(decode_tags(tags))),
        WireCommand::Close(close) => change(Close(decode_close(close)?)),
        WireCommand::Permission(command) => {
            change(ConnectionChange::Permission(PermissionCommand {
                action: command.action.try_into().ok()?,
                permission: command.permission.try_into().ok()?,
                group: command.group.into(),
            }))
        }
        WireCommand::Audience(audience) => {
            let publication = optional(request.publication, decode_publication)?;
            let mut request = decode_audience_request(audience, trace)?;
            request.command = request.command.with_change_key(key);
            let broadcast = Broadcast { request, publication, encoded: OnceLock::new() };
            return Some((owner, PeerRequest::Broadcast(Cow::Owned(broadcast))));
        }
        WireCommand::Records(records) => {
            let (from, records) = decode_records(records)?;
            return Some((owner, PeerRequest::Records(from, records.into())));
        }
        WireCommand::Flush(requester) => {
            return Some((owner, PeerRequest::Flush(decode_run(requester))));
        }
        WireCommand::Question(question) => {
            // A malformed call becomes an empty one, which the core rejects in the call's own
            // format. The sender could not decode the usual response to a malformed request.
            return Some((owner, PeerRequest::Rpc(Envelope::decode(question).unwrap_or_default())));
        }
        WireCommand::Watch(watch) => {
            return Some((owner, PeerRequest::Watch(Cow::Owned(decode_watch(watch)?))));
        }
        WireCommand::Members(update) => {
            return Some((owner, PeerRequest::Watch(Cow::Owned(decode_member_update(update)?))));
        }
    };

    let connection = decode_id(&request.connection_id)?;
    Some((owner, PeerRequest::Connection(Cow::Owned(ConnectionRequest { connection, command }))))
}

fn decode_audience_request(
    request: wire::AudienceRequest,
    trace: Option<TraceContext>,
) -> Option<AudienceRequest> {
    let audience = match request.audience {
        None => Audience::Everyone,
        Some(WireAudience::UserId(user)) => Audience::User(user.into()),
        Some(WireAudience::Group(group)) => Audience::Group(group.into()),
    };
    let change = Command::Change;
    let command = match request.command {
        // `Get` is encoded as the absence of a command.
        None => Command::Get,
        Some(TopicCommand::Publish(publish)) => {
            Command::Post(Post { trace: trace.map(Box::new), ..decode_publish(publish)? }.into())
        }
        Some(TopicCommand::AddToGroups(groups)) => change(decode_join(groups)),
        Some(TopicCommand::RemoveFromGroups(groups)) => {
            change(RemoveFromGroups(decode_groups(groups)))
        }
        Some(TopicCommand::SetTags(tags)) => change(SetTags(decode_tags(tags))),
        Some(TopicCommand::Close(close)) => change(Close(decode_close(close)?)),
        Some(TopicCommand::List(wire::ListCommand { after, members_max })) => {
            let members_max = (members_max as usize).min(MemberPage::MEMBERS_MAX);
            Command::List { after: decode_cursor(&after)?, members_max }
        }
    };

    let wire::AudienceRequest { api_id, stage, except, filter, taken_over_after, only, .. } =
        request;
    let topic = Topic { api: api_id.into(), stage: stage.into(), audience };
    let except = except.iter().map(decode_id).collect::<Option<_>>()?;
    let filter = if filter.is_empty() { None } else { Some(filter.parse().ok()?) };
    let only = if only.is_empty() { None } else { Some(only.into_iter().collect()) };
    Some(AudienceRequest { topic, except, filter, command, taken_over_after, only })
}

pub(crate) fn encode_publish(post: &Post) -> wire::PublishCommand {
    let content = post.body.content();
    wire::PublishCommand {
        payload: content.payload.clone(),
        data_type: encode_data_type(Some(content.data_type)).into(),
        metadata: encode_metadata(&content.metadata),
        from_user: post.from_user.as_ref().map(ToString::to_string),
        progress: post.progress as u32,
        ttl_s: encode_ttl(post.time_to_live),
        stream: content.stream.as_ref().map(ToString::to_string),
        event: content.event.as_ref().map(ToString::to_string),
        position: content.mark.map(|mark| encode_position(mark.position)),
        is_last: content.mark.is_some_and(|mark| mark.is_last),
        is_awaited: content.mark.is_some_and(|mark| mark.is_awaited),
        key: content.key.as_ref().map(|key| key.name.to_string()),
        removes: content.key.as_ref().is_some_and(|key| key.is_removed),
    }
}

pub(crate) fn decode_publish(publish: wire::PublishCommand) -> Option<Post> {
    let data_type = decode_data_type(publish.data_type())?;
    let content = Content::new(data_type, publish.payload)
        .with_metadata(decode_metadata(publish.metadata))
        .with_event(publish.event)
        .with_time_to_live(publish.ttl_s);
    let mark = publish.position.map(|position| HistoryMark {
        position: decode_position(position),
        is_last: publish.is_last,
        is_awaited: publish.is_awaited,
    });
    let key = ValueKey::from_name(publish.key, publish.removes);
    let content = Content { stream: publish.stream.map(Arc::from), mark, key, ..content };
    Some(Post {
        from_user: publish.from_user.map(Box::from),
        progress: decode_progress(publish.progress)?,
        ..Post::from(PostBody::Typed(content))
    })
}

/// Encodes a post to one connection, without the allocations of the generated types.
fn encode_post(owner: Option<NodeRun>, id: ConnectionId, post: &Post, span: &TraceSpan) -> Bytes {
    let mut post_command = wire::PostCommand {
        progress: post.progress as u32,
        ttl_s: encode_ttl(post.time_to_live),
        ..Default::default()
    };
    let message = match &post.body {
        PostBody::Typed(content) => {
            post_command.set_data_type(encode_data_type(Some(content.data_type)));
            post_command.metadata = encode_metadata(&content.metadata);
            post_command.event = content.event.as_deref().map(str::to_owned);
            &content.plain()
        }
        PostBody::Unchecked(message, data_type) => {
            post_command.set_data_type(encode_data_type(*data_type));
            message
        }
        PostBody::Encoded(message) => message,
    };
    let owner = owner.map(encode_run);
    let head = wire::OwnerRequest { owner, trace: trace::encode(span), ..Default::default() };
    post_frame::encode(&head, id, message, post.idempotency_key, &post_command)
}

/// Encodes a time to live in whole seconds. 0 means no limit.
fn encode_ttl(time_to_live: Option<Duration>) -> u32 {
    time_to_live.map_or(0, |time_to_live| time_to_live.as_secs() as u32)
}

fn decode_progress(progress: u32) -> Option<Progress> {
    progress.cast_signed().try_into().ok()
}

fn encode_data_type(data_type: Option<DataType>) -> wire::DataType {
    match data_type {
        None => wire::DataType::Unspecified,
        Some(DataType::Text) => wire::DataType::Text,
        Some(DataType::Json) => wire::DataType::Json,
        Some(DataType::Binary) => wire::DataType::Binary,
        Some(DataType::Protobuf) => wire::DataType::Protobuf,
    }
}

fn decode_data_type(data_type: wire::DataType) -> Option<DataType> {
    match data_type {
        wire::DataType::Unspecified => None,
        wire::DataType::Text => Some(DataType::Text),
        wire::DataType::Json => Some(DataType::Json),
        wire::DataType::Binary => Some(DataType::Binary),
        wire::DataType::Protobuf => Some(DataType::Protobuf),
    }
}

fn decode_post(post: wire::PostCommand, trace: Option<TraceContext>) -> Option<Arc<Post>> {
    let data_type = decode_data_type(post.data_type());
    let message = match post.payload? {
        Payload::Text(payload) => Message::new(MessageKind::Text, payload),
        Payload::Binary(payload) => Message::new(MessageKind::Binary, payload),
    };
    let progress = decode_progress(post.progress)?;
    let idempotency_key = match &*post.idempotency_key {
        [] => None,
        key => Some(IdempotencyKey::try_from(key).ok()?),
    };
    let time_to_live =
        if post.ttl_s > 0 { Some(Duration::from_secs(post.ttl_s.into())) } else { None };
    let mut body = PostBody::Unchecked(message, data_type);
    // Only a typed body can carry metadata or the name of an event.
    if !post.metadata.is_empty() || post.event.is_some() {
        let content = body.content().into_owned().with_event(post.event);
        body = PostBody::Typed(content.with_metadata(decode_metadata(post.metadata)));
    }
    let trace = trace.map(Box::new);
    Some(Arc::new(Post { progress, idempotency_key, time_to_live, trace, ..Post::from(body) }))
}

fn encode_metadata(metadata: &Metadata) -> BTreeMap<String, String> {
    metadata.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect()
}

fn decode_metadata(metadata: BTreeMap<String, String>) -> Metadata {
    metadata.into_iter().map(|(key, value)| (key.into(), value.into())).collect()
}

pub(crate) fn encode_close(frame: &CloseFrame) -> wire::CloseCommand {
    wire::CloseCommand { code: frame.code.into(), reason: frame.reason.to_string() }
}

pub(crate) fn decode_close(close: wire::CloseCommand) -> Option<CloseFrame> {
    Some(CloseFrame { code: close.code.try_into().ok()?, reason: close.reason.into() })
}

fn encode_groups(groups: &[Arc<str>]) -> wire::GroupNames {
    wire::GroupNames {
        names: groups.iter().map(ToString::to_string).collect(),
        ..Default::default()
    }
}

/// Encodes the groups to join, and the earlier messages to replay from their histories.
fn encode_join(groups: &[Arc<str>], Replay { after, last }: &Replay) -> wire::GroupNames {
    let after = after.iter().copied().map(encode_position).collect();
    wire::GroupNames { after, last: *last, ..encode_groups(groups) }
}

fn decode_join(groups: wire::GroupNames) -> ConnectionChange {
    let replay = Replay {
        after: groups.after.iter().copied().map(decode_position).collect(),
        last: groups.last,
    };
    AddToGroups(decode_groups(groups), replay)
}

fn decode_groups(groups: wire::GroupNames) -> Vec<Arc<str>> {
    groups.names.into_iter().map(Arc::from).collect()
}

fn encode_tags(tags: &TagChanges) -> wire::TagChanges {
    let tags = tags.iter().map(|(name, value)| (name.to_string(), value.to_string()));
    wire::TagChanges { tags: tags.collect() }
}

fn decode_tags(changes: wire::TagChanges) -> TagChanges {
    changes.tags.into_iter().map(|(name, value)| (name.into(), value.into())).collect()
}

pub(crate) fn encode_run(run: NodeRun) -> wire::NodeRun {
    wire::NodeRun { node: run.node.0, incarnation: run.incarnation }
}

pub(crate) fn decode_run(wire::NodeRun { node, incarnation }: wire::NodeRun) -> NodeRun {
    NodeRun { node: NodeId(node), incarnation }
}

fn encode_publication(id: PublicationId) -> wire::PublicationId {
    let PublicationId { publisher, topic: TopicId(topic), number, key } = id;
    wire::PublicationId { publisher: Some(encode_run(publisher)), topic, number, key }
}

fn decode_publication(id: wire::PublicationId) -> Option<PublicationId> {
    let wire::PublicationId { publisher, topic, number, key } = id;
    Some(PublicationId { publisher: decode_run(publisher?), topic: TopicId(topic), number, key })
}

pub(crate) fn encode_position(Position { topic, epoch, offset }: Position) -> wire::Position {
    wire::Position { topic: topic.0, epoch, offset }
}

pub(crate) fn decode_position(wire::Position { topic, epoch, offset }: wire::Position) -> Position {
    Position { topic: TopicId(topic), epoch, offset }
}

pub(crate) fn encode_id(id: ConnectionId) -> Bytes {
    Bytes::copy_from_slice(id.as_bytes())
}

fn decode_id(id: &Bytes) -> Option<ConnectionId> {
    ConnectionId::try_from(&**id).ok()
}

/// Decodes the ID after which a list continues. It has no bytes if there is none.
fn decode_cursor(id: &Bytes) -> Option<Option<ConnectionId>> {
    if id.is_empty() { Some(None) } else { decode_id(id).map(Some) }
}

/// Decodes a field that may be absent. Returns `None` if it is present but malformed.
fn optional<T, U>(field: Option<T>, decode: impl FnOnce(T) -> Option<U>) -> Option<Option<U>> {
    field.map_or(Some(None), |field| decode(field).map(Some))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_for_one_connection_keeps_its_type_and_metadata() {
        let metadata = decode_metadata([("key".to_owned(), "value".to_owned())].into());
        let content = Content::new(DataType::Text, "1").with_metadata(metadata);
        let command = Command::Post(Post::from(PostBody::Typed(content.clone())).into());
        let request = ConnectionRequest { connection: ConnectionId::from_random([1; 16]), command };
        let owner = NodeRun { node: NodeId(1), incarnation: 1 };
        let decoded = decode_request(encode_request(Some(owner), &request, &TraceSpan::default()));
        let Some((_, PeerRequest::Connection(request))) = decoded else { panic!("not a request") };
        assert_eq!(*request.command.post().unwrap().body.content(), content);
    }

    #[test]
    fn enums_have_the_numbers_of_the_proto_file() {
        use posthorn_types::message::permissions::{Permission, PermissionAction};
        use wire::permission_command as generated;

        for number in -1..4 {
            assert_eq!(
                format!("{:?}", PermissionAction::try_from(number)),
                format!("{:?}", generated::Action::try_from(number))
            );
            assert_eq!(
                format!("{:?}", Permission::try_from(number)),
                format!("{:?}", generated::Permission::try_from(number))
            );
        }
        let known = [Progress::Accepted, Progress::Written, Progress::Answered];
        assert_eq!([0, 1, 2].map(decode_progress), known.map(Some));
        assert_eq!([3, u32::MAX].map(decode_progress), [None; 2]);
    }
}
