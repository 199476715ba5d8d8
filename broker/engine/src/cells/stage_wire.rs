//! Encodes the calls that one *cell* (cluster) sends to another for a *stage* (one instance of an
//! API, such as `chat/prod`), and the responses to them.
//!
//! A call addresses an *audience*: a group, a user or the whole stage. Some calls concern the
//! audience's *history*, which keeps its recent messages. A *position* identifies a message in a
//! history.
//!
//! The sibling module `wire` encodes the basic parts of a response: counts and errors.

use std::time::Duration;

use bytes::Bytes;
pub use posthorn_delivery::cells::calls::links::StageCall;
use posthorn_proto::cluster::v1::cell_answer::Counts;
use posthorn_proto::cluster::v1::cell_audience::Members;
use posthorn_proto::cluster::v1::cell_call::Action;
use posthorn_proto::cluster::v1::history_page::Gap as WireGap;
use posthorn_proto::cluster::v1::{
    ArrivalQuestion, AudienceCommand, AudienceDetails, CellAnswer, CellAudience, FinishedAttempt,
    HistoryDeletion, HistoryExchange, HistoryPage, HistoryRead,
};
use posthorn_session::histories::page::Page;
use posthorn_types::message::command::AudienceRequest;
use posthorn_types::message::history::{Gap, HistoryError, Start};
use posthorn_types::message::idempotency::IdempotencyKey;
use posthorn_types::message::outcome::{DeliverError, OtherCells, Reached};
use posthorn_types::message::post::{PostBody, Stamping};
use posthorn_types::message::topic::{Audience, Topic};
use prost::Message as _;

use crate::cells::wire;
use crate::delivery::wire::{
    answers, decode_position, decode_publish, encode_position, encode_publish, for_cells,
};

/// Encodes a call as the action of a protobuf `CellCall`.
pub(crate) fn encode_call(call: StageCall) -> Action {
    match call {
        StageCall::Exchange { audience, exchange } => Action::Exchange(HistoryExchange {
            audience: Some(encode_audience(&audience)),
            exchange,
        }),
        StageCall::Finished { audience, key, is_publish } => {
            let audience = Some(encode_audience(&audience));
            Action::Finished(FinishedAttempt { audience, key, is_publish, ..Default::default() })
        }
        StageCall::Deletion { audience, key } => {
            Action::Deletion(HistoryDeletion { audience: Some(encode_audience(&audience)), key })
        }
        StageCall::Read { audience, start, messages_max } => {
            let audience = Some(encode_audience(&audience));
            let read = HistoryRead { audience, messages_max, ..HistoryRead::default() };
            Action::Read(match start {
                Start::Last(last) => HistoryRead { last, ..read },
                Start::After(after) => HistoryRead { after: Some(encode_position(after)), ..read },
            })
        }
        StageCall::Awaited { position, has_members, wait } => Action::Awaited(ArrivalQuestion {
            position: Some(encode_position(position)),
            has_members,
            wait_ms: wait.as_millis() as u32,
        }),
    }
}

/// Decodes a [`StageCall`]. Returns `None` if the action is malformed, or is another kind of call.
pub fn decode_call(action: Action) -> Option<StageCall> {
    Some(match action {
        Action::Exchange(HistoryExchange { audience, exchange }) => {
            StageCall::Exchange { audience: decode_audience(audience?), exchange }
        }
        Action::Finished(FinishedAttempt { audience, key, is_publish, .. }) => {
            let audience = decode_audience(audience.unwrap_or_default());
            StageCall::Finished { audience, key, is_publish }
        }
        Action::Deletion(HistoryDeletion { audience, key }) => {
            StageCall::Deletion { audience: decode_audience(audience?), key }
        }
        Action::Read(HistoryRead { audience, after, last, messages_max }) => {
            let start = match after {
                Some(position) => Start::After(decode_position(position)),
                None => Start::Last(last),
            };
            StageCall::Read { audience: decode_audience(audience?), start, messages_max }
        }
        Action::Awaited(ArrivalQuestion { position, has_members, wait_ms }) => {
            let wait = Duration::from_millis(wait_ms.into());
            StageCall::Awaited { position: decode_position(position?), has_members, wait }
        }
        Action::Command(_)
        | Action::Filtered(_)
        | Action::Audience(_)
        | Action::Ban(_)
        | Action::Probe(_) => return None,
    })
}

/// Encodes a command for an audience. It uses the encoding between the nodes of one cell. That
/// encoding lacks some fields of a publish, so these are added separately.
pub(super) fn encode_command(request: &AudienceRequest) -> Action {
    let mut command = AudienceCommand {
        request: for_cells::encode_for_audience(request),
        ..AudienceCommand::default()
    };
    if let Some(post) = request.command.post() {
        command.idempotency_key = encode_key(post.idempotency_key);
        command.wait_max_ms = post.wait_max.map_or(0, |time| time.as_millis() as u32);
        command.is_last = post.is_last;
        command.is_awaited = post.is_awaited;
        command.is_transient = post.body.is_transient();
        if let Some(Stamping::Given(stamp)) = post.stamping.as_deref() {
            command.stamp = stamp.clone();
        }
    }
    Action::Audience(command)
}

/// Decodes a command for an audience. Returns `None` if it is malformed, or if its API and stage
/// are not those of the topic `stage`.
pub fn decode_command(stage: &Topic, command: &AudienceCommand) -> Option<AudienceRequest> {
    let mut request = for_cells::decode_for_audience(&command.request)?;
    if let Some(post) = request.command.post_mut() {
        let wait_max = Duration::from_millis(command.wait_max_ms.into());
        post.idempotency_key = decode_key(&command.idempotency_key);
        post.wait_max = if wait_max.is_zero() { None } else { Some(wait_max) };
        post.is_last = command.is_last;
        post.is_awaited = command.is_awaited;
        if !command.stamp.is_empty() {
            post.stamping = Some(Box::new(Stamping::Given(Bytes::copy_from_slice(&command.stamp))));
        }
        if let PostBody::Typed(content) = &mut post.body {
            content.is_transient = command.is_transient;
            // Drop the message's position in the sender's history, because each cell assigns its
            // own positions.
            content.mark = None;
        }
    }

    if request.topic.api != stage.api || request.topic.stage != stage.stage {
        return None;
    }
    Some(request)
}

/// Encodes an idempotency key. `None` is encoded as no bytes.
pub(crate) fn encode_key(key: Option<IdempotencyKey>) -> Bytes {
    key.map(|key| Bytes::copy_from_slice(key.as_bytes())).unwrap_or_default()
}

/// Decodes an idempotency key. Returns `None` unless `key` has the length of one.
pub(crate) fn decode_key(key: &[u8]) -> Option<IdempotencyKey> {
    key.try_into().ok()
}

/// Encodes the outcome of a command for an audience: the counts of connections, and details such
/// as the members and the message's position.
pub fn encode_reached(outcome: &Result<Reached, DeliverError>) -> CellAnswer {
    let reached = match outcome {
        Ok(reached) => reached,
        Err(error) => return wire::encode_error(*error),
    };

    let (members, members_end) = answers::encode_members(&reached.members);
    let details = AudienceDetails {
        members,
        members_end,
        members_seen: reached.members_seen,
        position: reached.position.map(encode_position),
        has_arrived: reached.has_arrived,
        replication: reached.replication(),
        is_early: reached.is_early(),
    };
    let Reached { accepted, rejected, closed, nodes_unknown, is_repeated, .. } = *reached;
    let counts = Counts { accepted, rejected, closed, unknown_nodes: nodes_unknown, is_repeated };
    CellAnswer { counts: Some(counts), ..with_details(&details) }
}

/// Decodes the result of [`encode_reached`] for a command that has succeeded. Returns `None` if it
/// is malformed.
pub(super) fn decode_reached(response: &CellAnswer) -> Option<Reached> {
    let details = AudienceDetails::decode(&*response.details).ok()?;
    let AudienceDetails { replication, is_early, .. } = details;
    let other_cells = OtherCells { replication, is_early, ..OtherCells::default() };
    // `Reached` has this part only if one of its fields is set.
    let other_cells =
        if other_cells == OtherCells::default() { None } else { Some(Box::new(other_cells)) };
    Some(Reached {
        other_cells,
        members: answers::decode_members(details.members, &details.members_end)?,
        members_seen: details.members_seen,
        position: details.position.map(decode_position),
        has_arrived: details.has_arrived,
        ..wire::decode_counts(response.counts.unwrap_or_default())
    })
}

/// Encodes a page of a history. The encoding has no form for a history that keeps only the latest
/// value of each key, so such a page is sent as the error `NotKept`.
pub fn encode_page(page: Result<Page, DeliverError>) -> CellAnswer {
    let page = match page {
        Ok(page) if page.values.is_none() => page,
        Ok(_) => return wire::encode_error(DeliverError::History(HistoryError::NotKept)),
        Err(error) => return wire::encode_error(error),
    };
    let gap = match page.gap {
        None => WireGap::None,
        Some(Gap::Expired) => WireGap::Expired,
        Some(Gap::Lost) => WireGap::Lost,
    };
    let page = HistoryPage {
        from: Some(encode_position(page.from)),
        last: page.last,
        has_ended: page.has_ended,
        gap: gap.into(),
        messages: page.messages.iter().map(|(post, _)| encode_publish(post)).collect(),
    };
    with_details(&page)
}

/// Decodes a page of a history. Returns `None` if it is malformed.
pub(crate) fn decode_page(response: CellAnswer) -> Option<Page> {
    let page = HistoryPage::decode(response.details).ok()?;
    let gap = match WireGap::try_from(page.gap).ok()? {
        WireGap::None => None,
        WireGap::Expired => Some(Gap::Expired),
        WireGap::Lost => Some(Gap::Lost),
    };
    // The encoding omits the connections that a message excludes, so each gets an empty set.
    let messages =
        page.messages.into_iter().map(|message| Some((decode_publish(message)?, [].into())));
    Some(Page {
        from: decode_position(page.from?),
        last: page.last,
        has_ended: page.has_ended,
        gap,
        messages: messages.collect::<Option<_>>()?,
        values: None,
    })
}

/// Returns the response as it is, or [`DeliverError::Unknown`] if its field `reply` has any error.
pub(super) fn without_error(response: CellAnswer) -> Result<CellAnswer, DeliverError> {
    match answers::decode_outcome(&response.reply) {
        Ok(()) => Ok(response),
        Err(_) => Err(DeliverError::Unknown),
    }
}

fn with_details(details: &impl prost::Message) -> CellAnswer {
    CellAnswer { details: details.encode_to_vec().into(), ..CellAnswer::default() }
}

fn encode_audience(audience: &Audience) -> CellAudience {
    let members = match audience {
        Audience::Everyone => None,
        Audience::Group(group) => Some(Members::Group(group.to_string())),
        Audience::User(user) => Some(Members::User(user.to_string())),
    };
    CellAudience { members }
}

fn decode_audience(audience: CellAudience) -> Audience {
    match audience.members {
        None => Audience::Everyone,
        Some(Members::Group(group)) => Audience::Group(group.into()),
        Some(Members::User(user)) => Audience::User(user.into()),
    }
}
