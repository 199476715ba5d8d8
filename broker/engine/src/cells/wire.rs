//! How cells encode their calls and answers. Commands and their outcomes are encoded as between nodes.

use std::sync::Arc;

use posthorn_auth::scope::{Scope, ScopeParts};
use posthorn_cluster::cell_link::Batch;
use posthorn_proto::cluster::v1::cell_answer::{Counts, Failure};
use posthorn_proto::cluster::v1::cell_call::Action;
use posthorn_proto::cluster::v1::cell_scope::Names;
use posthorn_proto::cluster::v1::{
    AudienceCommand, CellAnswer, CellCall, CellCalls, CellHello, CellScope, OwnerRequest,
    audience_request, owner_request,
};
use posthorn_types::ids::{CellId, ConnectionId, NodeRun};
use posthorn_types::message::command::AudienceRequest;
use posthorn_types::message::history::HistoryError;
use posthorn_types::message::outcome::{Answered, CellFault, DeliverError, Reached, Unavailable};
use posthorn_types::message::topic::Topic;
use prost::Message as _;

use crate::delivery::wire::for_cells::decode_for_audience;
use crate::delivery::wire::{answers, encode_run};

/// The versions of `cell.proto` that this release supports.
pub const VERSION_MIN: u32 = 1;
pub const VERSION_MAX: u32 = 2;
/// By this name of HTTP/2 in the TLS handshake, the API listener recognizes a link, and gives it a larger window.
pub const LINK_PROTOCOL: &str = "h2-posthorn-cell";
/// The unread bytes of a link in each direction, and so the most that it carries in one round trip.
pub const WINDOW_BYTES: u32 = 4 * 1024 * 1024;
/// As between nodes.
pub(super) const CALL_BYTES_MAX: usize = 7 * 1024 * 1024;
/// The largest call, and the rest of its batch with their scopes.
pub const MESSAGE_BYTES_MAX: usize = 16 * 1024 * 1024;

/// The content of a call.
#[derive(Clone)]
pub(super) struct Request {
    pub(super) action: Action,
    pub(super) scope: Scope,
}

/// Encodes the messages of one stream.
#[derive(Default)]
pub(super) struct Encoder {
    last_scope: Option<Scope>,
}

impl Encoder {
    pub(super) fn encode(&mut self, batch: Batch<Arc<Request>>) -> CellCalls {
        let calls = batch.calls.into_iter().map(|sent| {
            let Request { action, scope } = &*sent.request;
            let is_new = self.last_scope.as_ref() != Some(scope);
            if is_new {
                self.last_scope = Some(scope.clone());
            }
            CellCall {
                sequence: sent.sequence,
                timeout_ms: sent.time_left.as_millis() as u32,
                scope: is_new.then(|| encode_scope(scope)),
                action: Some(action.clone()),
            }
        });
        CellCalls {
            hello: None,
            calls: calls.collect(),
            ping: batch.has_ping,
            is_replaced: batch.is_replaced,
            sent_at_us: Some(batch.sent_at.as_micros() as u64),
        }
    }
}

pub fn has_common_version(hello: &CellHello) -> bool {
    hello.version_min.max(VERSION_MIN) <= hello.version_max.min(VERSION_MAX)
}

/// The stage of a topic.
pub(super) fn scope_of(topic: &Topic) -> Scope {
    Scope::everyone().within_stage(topic.api.clone(), topic.stage.clone())
}

pub(super) fn encode_scope(scope: &Scope) -> CellScope {
    let ScopeParts { api, stage, apis, permitted } = scope.parts();
    let names = |all| Names { all };
    CellScope { api, stage, apis: apis.map(names), permitted: permitted.map(names) }
}

/// None if it is malformed.
pub fn decode_scope(CellScope { api, stage, apis, permitted }: CellScope) -> Option<Scope> {
    let all = |names: Names| names.all;
    Scope::from_parts(ScopeParts { api, stage, apis: apis.map(all), permitted: permitted.map(all) })
}

/// The request, if it is a publish that waits for its clients. No other is copied.
pub fn awaited_publish(command: &AudienceCommand) -> Option<AudienceRequest> {
    let request = OwnerRequest::decode(command.request.clone()).ok()?;
    let owner_request::Command::Audience(audience) = request.command? else { return None };
    let audience_request::Command::Publish(publish) = audience.command? else { return None };
    (publish.progress != 0).then(|| decode_for_audience(&command.request).ok())?
}

pub fn encode_failure(failure: Failure) -> CellAnswer {
    CellAnswer { failure: failure.into(), ..CellAnswer::default() }
}

/// `owner` is for the answer to a get.
pub fn encode_answer(answered: &Answered, owner: Option<NodeRun>) -> CellAnswer {
    match answered {
        Err(DeliverError::NO_QUORUM) => encode_failure(Failure::NoQuorum),
        Err(DeliverError::OWNER_UNREACHABLE) => encode_failure(Failure::OwnerUnreachable),
        Err(DeliverError::NO_PRIMARY) => encode_failure(Failure::NoPrimary),
        Err(DeliverError::Overloaded) => encode_failure(Failure::Overloaded),
        Err(DeliverError::History(HistoryError::NotKept)) => encode_failure(Failure::NoHistory),
        Ok(_)
        | Err(
            DeliverError::Gone
            | DeliverError::TooSlow
            | DeliverError::KeyReused
            | DeliverError::TooManyGroups
            | DeliverError::History(_)
            | DeliverError::MOVED
            | DeliverError::FENCED
            | DeliverError::BUSY
            | DeliverError::Unavailable(Unavailable::Cell(..))
            | DeliverError::Unknown,
        ) => CellAnswer {
            reply: answers::encode_answer(answered),
            owner: owner.map(encode_run),
            ..CellAnswer::default()
        },
    }
}

/// None unless a history has rejected a publish for good.
pub(super) fn encode_rejection(error: DeliverError) -> Option<CellAnswer> {
    Some(encode_failure(match error {
        DeliverError::History(HistoryError::Ended) => Failure::HistoryEnded,
        DeliverError::History(HistoryError::TooLarge) => Failure::TooLargeForHistory,
        DeliverError::History(HistoryError::NeedsKey) => Failure::NeedsKey,
        DeliverError::History(HistoryError::NoRoom) => Failure::NoRoom,
        DeliverError::KeyReused => Failure::KeyReused,
        DeliverError::History(
            HistoryError::NotKept
            | HistoryError::NotForAll
            | HistoryError::NoValues
            | HistoryError::OnlyValues
            | HistoryError::NeedsEnvelope
            | HistoryError::NoVersions,
        )
        | DeliverError::Gone
        | DeliverError::TooSlow
        | DeliverError::TooManyGroups
        | DeliverError::Overloaded
        | DeliverError::Unavailable(_)
        | DeliverError::Unknown => return None,
    }))
}

/// The reverse of [`encode_failure`].
pub(super) fn without_failure(
    cell: CellId,
    answer: CellAnswer,
) -> Result<CellAnswer, DeliverError> {
    Err(match Failure::try_from(answer.failure) {
        Ok(Failure::None) => return Ok(answer),
        Ok(Failure::NoQuorum) => DeliverError::NO_QUORUM,
        Ok(Failure::OwnerUnreachable) => DeliverError::OWNER_UNREACHABLE,
        Ok(Failure::NoPrimary) => DeliverError::NO_PRIMARY,
        Ok(Failure::Overloaded) => DeliverError::Overloaded,
        Ok(Failure::NoHistory) => DeliverError::History(HistoryError::NotKept),
        Ok(Failure::HistoryEnded) => DeliverError::History(HistoryError::Ended),
        Ok(Failure::TooLargeForHistory) => DeliverError::History(HistoryError::TooLarge),
        Ok(Failure::NeedsKey) => DeliverError::History(HistoryError::NeedsKey),
        Ok(Failure::NoRoom) => DeliverError::History(HistoryError::NoRoom),
        Ok(Failure::KeyReused) => DeliverError::KeyReused,
        Ok(Failure::NotPermitted) => DeliverError::of_cell(cell, CellFault::NotPermitted),
        Ok(Failure::AnotherCell) => DeliverError::of_cell(cell, CellFault::WrongAddress),
        Ok(Failure::Unsupported) => DeliverError::of_cell(cell, CellFault::Incompatible),
        Err(_) => DeliverError::Unknown,
    })
}

/// Whether it says that nothing was done, for a reason that an earlier attempt may not have met.
pub(super) fn denies_effect(cell: CellId, answer: &CellAnswer) -> bool {
    let answer = without_failure(cell, answer.clone());
    let any = ConnectionId::from_random([0; 16]);
    let outcome = answer.and_then(|answer| answers::decode_answer(any, answer.reply));
    matches!(outcome, Err(DeliverError::Overloaded | DeliverError::Unavailable(_)))
}

pub fn encode_reached(reached: &Result<Reached, DeliverError>) -> CellAnswer {
    match *reached {
        Ok(Reached { accepted, rejected, closed, nodes_unknown, is_repeated, .. }) => {
            let unknown_nodes = nodes_unknown;
            let counts = Counts { accepted, rejected, closed, unknown_nodes, is_repeated };
            CellAnswer { counts: Some(counts), ..CellAnswer::default() }
        }
        Err(error) => encode_answer(&Err(error), None),
    }
}

pub(super) fn decode_reached(
    connection: ConnectionId,
    answer: CellAnswer,
) -> Result<Reached, DeliverError> {
    answers::decode_answer(connection, answer.reply)?;
    answer.counts.map(decode_counts).ok_or(DeliverError::Unknown)
}

pub(super) fn decode_counts(counts: Counts) -> Reached {
    let Counts { accepted, rejected, closed, unknown_nodes: nodes_unknown, is_repeated } = counts;
    Reached { accepted, rejected, closed, nodes_unknown, is_repeated, ..Reached::default() }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use posthorn_cluster::cell_link::Sent;

    use super::*;

    #[test]
    fn an_error_of_the_owning_cell_arrives_unchanged() {
        let connection = ConnectionId::from_random([1; 16]);
        for error in [
            DeliverError::Gone,
            DeliverError::TooSlow,
            DeliverError::KeyReused,
            DeliverError::TooManyGroups,
            DeliverError::Overloaded,
            DeliverError::History(HistoryError::NeedsEnvelope),
            DeliverError::History(HistoryError::NotKept),
            DeliverError::MOVED,
            DeliverError::OWNER_UNREACHABLE,
            DeliverError::BUSY,
            DeliverError::FENCED,
            DeliverError::NO_PRIMARY,
            DeliverError::NO_QUORUM,
            DeliverError::Unknown,
        ] {
            let answer = without_failure(CellId::default(), encode_reached(&Err(error)));
            assert_eq!(answer.and_then(|answer| decode_reached(connection, answer)), Err(error));
        }
        let later = CellAnswer { failure: 1000, ..CellAnswer::default() };
        assert_eq!(without_failure(CellId::default(), later), Err(DeliverError::Unknown));
    }

    #[test]
    fn only_a_temporary_error_may_hide_the_effect_of_an_earlier_attempt() {
        let errors = [DeliverError::BUSY, DeliverError::Overloaded, DeliverError::KeyReused];
        let denies = |error| denies_effect(CellId::default(), &encode_answer(&Err(error), None));
        assert_eq!(errors.map(denies), [true, true, false]);
    }

    #[test]
    fn a_stream_repeats_a_scope_only_after_another() {
        let chat = Scope::everyone().within_api("chat".into());
        let scopes = [Scope::everyone(), Scope::everyone(), chat.clone(), chat, Scope::everyone()];
        let mut encoder = Encoder::default();
        let encoded = scopes.map(|scope| {
            let request = Arc::new(Request { action: Action::Command("".into()), scope });
            let sent = Sent { sequence: 0, time_left: Duration::from_secs(1), request };
            let batch = Batch {
                calls: vec![sent],
                has_ping: false,
                is_replaced: false,
                sent_at: Duration::ZERO,
            };
            let call = encoder.encode(batch).calls.remove(0);
            call.scope.map(|scope| scope.api.unwrap_or_default())
        });
        let expected = [Some(""), None, Some("chat"), None, Some("")];
        assert_eq!(encoded.each_ref().map(Option::as_deref), expected);
    }
}
