//! Converts a node's responses to the requests of other nodes to and from Protocol Buffers. Each
//! response is an `OwnerReply`.
//!
//! A request has a command either for one connection, which goes to its *owner* (the node that
//! holds it), or for an *audience*: a group, a user or a whole stage.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use posthorn_proto::cluster::v1 as wire;
use posthorn_proto::cluster::v1::OwnerReply;
use posthorn_proto::cluster::v1::owner_reply::Outcome;
use posthorn_proto::v1;
use posthorn_types::connection_info::ConnectionInfo;
use posthorn_types::ids::{ConnectionId, NodeId, NodeRun};
use posthorn_types::message::history::HistoryError;
use posthorn_types::message::member_page::MemberPage;
use posthorn_types::message::movable::MovableMembers;
use posthorn_types::message::outcome::{
    CommandResult, ConnectionDetails, DeliverError, Reached, SessionDetails, Unavailable,
};
use prost::Message as _;

use super::{decode_cursor, decode_id, decode_run, encode_id, encode_run};

/// Encodes which of this node's connections a command for a group, a user or a stage has reached.
pub fn encode_reached(reached: &Reached) -> Bytes {
    // The reply has no field for `nodes_unknown`, so report the whole outcome as unknown.
    if reached.nodes_unknown > 0 {
        return encode_response(&Err(DeliverError::Unknown));
    }

    let copies = reached.copies.iter();
    let copies = copies
        .map(|(owner, count)| wire::Copies { owner: Some(encode_run(*owner)), count: *count });
    let (members, members_end) = encode_members(&reached.members);
    let MovableMembers { reached: movable, missed } = &reached.movable;
    let reply = OwnerReply {
        accepted: reached.accepted,
        rejected: reached.rejected,
        closed: reached.closed,
        // `missed` names the members that have left this node, perhaps before the command had its
        // effect. The receiver ignores `is_incomplete` if `missed` has any. So if unnamed members
        // may also be missing, send only `is_incomplete`.
        is_incomplete: reached.is_incomplete || !missed.is_empty(),
        missed: if reached.is_incomplete { Vec::new() } else { missed.iter().copied().collect() },
        movable: movable.iter().copied().collect(),
        is_repeated: reached.is_repeated,
        // Set only if this node keeps copies of members for their owners. It is the number of
        // connections that this node has taken over so far.
        takeovers: reached.standbys.first().map(|(_, takeovers)| *takeovers),
        members,
        members_end,
        members_seen: reached.members_seen,
        busy_ms: reached.publisher_delay.as_millis() as u32,
        copies: copies.collect(),
        ..Default::default()
    };
    reply.encode_to_vec().into()
}

/// Decodes the response of a [`NodeRun`] to a command for an audience. Fails if the node did not
/// apply the command, or if that is unknown.
pub fn decode_reached(run: NodeRun, response: &Bytes) -> Result<Reached, DeliverError> {
    let response = OwnerReply::decode(&response[..]).map_err(|_| DeliverError::Unknown)?;
    match Outcome::try_from(response.outcome) {
        Ok(Outcome::Ok) => reached_from_response(run, response).ok_or(DeliverError::Unknown),
        Ok(Outcome::Fenced) => Err(DeliverError::FENCED),
        Ok(Outcome::KeyReused) => Err(DeliverError::KeyReused),
        _ => Err(DeliverError::Unknown),
    }
}

/// Converts a successful response. Returns `None` if it is malformed.
fn reached_from_response(run: NodeRun, response: OwnerReply) -> Option<Reached> {
    let copies = response.copies.iter();
    let copies = copies.map(|copies| Some((decode_run(copies.owner?), copies.count)));
    Some(Reached {
        accepted: response.accepted,
        rejected: response.rejected,
        closed: response.closed,
        members: decode_members(response.members, &response.members_end)?,
        // Every member that has accepted was also seen, even if the response omits that count.
        members_seen: response.members_seen.max(response.accepted),
        publisher_delay: Duration::from_millis(response.busy_ms.into()),
        standbys: response.takeovers.map(|takeovers| (run, takeovers)).into_iter().collect(),
        // If `missed` names the missing members, no others are missing.
        is_incomplete: response.is_incomplete && response.missed.is_empty(),
        movable: MovableMembers {
            reached: response.movable.into_iter().collect(),
            missed: response.missed.into_iter().collect(),
        },
        is_repeated: response.is_repeated,
        copies: copies.collect::<Option<_>>()?,
        ..Reached::default()
    })
}

/// Encodes a page of members. Returns the members, and the encoded connection ID at which the page
/// ends.
pub(crate) fn encode_members(page: &MemberPage) -> (Vec<wire::Member>, Bytes) {
    let (members, end) = page.parts();
    let members = members.map(|(id, user)| wire::Member {
        connection_id: encode_id(id),
        user_id: user.map(str::to_owned),
    });
    (members.collect(), end.map(encode_id).unwrap_or_default())
}

pub(crate) fn decode_members(members: Vec<wire::Member>, end: &Bytes) -> Option<MemberPage> {
    let members = members.into_iter().map(|wire::Member { connection_id, user_id }| {
        Some((decode_id(&connection_id)?, user_id.map(Box::from)))
    });
    Some(MemberPage::from_parts(members.collect::<Option<Vec<_>>>()?, decode_cursor(end)?))
}

/// Encodes the outcome of a command for one connection.
pub fn encode_response(result: &Result<CommandResult, DeliverError>) -> Bytes {
    let reply = match result {
        // The most frequent response is encoded as an empty message.
        Ok(CommandResult::Done) => return Bytes::new(),
        Ok(CommandResult::Repeated) => OwnerReply { is_repeated: true, ..Default::default() },
        Ok(CommandResult::LacksPermission) => {
            OwnerReply { lacks_permission: true, ..Default::default() }
        }
        Ok(CommandResult::Found { info, details }) => {
            OwnerReply { connection: Some(encode_details(details, info)), ..Default::default() }
        }
        Err(error) => {
            let has_moved = *error == DeliverError::MOVED;
            OwnerReply { outcome: encode_error(*error).into(), has_moved, ..Default::default() }
        }
    };
    reply.encode_to_vec().into()
}

fn encode_error(error: DeliverError) -> Outcome {
    match error {
        DeliverError::Gone => Outcome::Gone,
        DeliverError::TooSlow => Outcome::TooSlow,
        DeliverError::KeyReused => Outcome::KeyReused,
        DeliverError::TooManyGroups => Outcome::TooManyGroups,
        DeliverError::BUSY | DeliverError::Overloaded => Outcome::Busy,
        DeliverError::History(HistoryError::NeedsEnvelope) => Outcome::NeedsEnvelope,
        // The connection has joined the group, but has no position in the group's history yet. So
        // the command has neither succeeded nor failed.
        DeliverError::NO_PRIMARY | DeliverError::History(_) => Outcome::Unknown,
        // On the wire, `Fenced` (the owner has lost its lease) also stands for `Moved`, which adds
        // `has_moved`. An owner never reports the other errors, which mean that it was not reached.
        DeliverError::FENCED
        | DeliverError::MOVED
        | DeliverError::OWNER_UNREACHABLE
        | DeliverError::NO_QUORUM
        | DeliverError::Unavailable(Unavailable::Cell(..)) => Outcome::Fenced,
        DeliverError::Unknown => Outcome::Unknown,
    }
}

/// Decodes whether a request that has no other result has succeeded.
pub fn decode_outcome(response: &Bytes) -> Result<(), DeliverError> {
    let response = OwnerReply::decode(&response[..]).map_err(|_| DeliverError::Unknown)?;
    match Outcome::try_from(response.outcome) {
        Ok(Outcome::Ok) => Ok(()),
        Ok(Outcome::Gone) => Err(DeliverError::Gone),
        _ => Err(DeliverError::Unknown),
    }
}

/// Returns the response to a request that cannot be decoded.
pub fn malformed_response() -> Bytes {
    let response = OwnerReply { outcome: Outcome::Malformed.into(), ..Default::default() };
    response.encode_to_vec().into()
}

/// Decodes the outcome of a command for one connection.
pub fn decode_response(
    connection_id: ConnectionId,
    response: Bytes,
) -> Result<CommandResult, DeliverError> {
    if response.is_empty() {
        return Ok(CommandResult::Done);
    }

    // If the response is unreadable, the request has arrived but its outcome is unknown.
    let response = OwnerReply::decode(response).map_err(|_| DeliverError::Unknown)?;
    // The same applies to outcomes that only later releases know.
    let outcome = Outcome::try_from(response.outcome).map_err(|_| DeliverError::Unknown)?;
    match outcome {
        Outcome::Ok => Ok(match response.connection {
            None if response.lacks_permission => CommandResult::LacksPermission,
            None if response.is_repeated => CommandResult::Repeated,
            None => CommandResult::Done,
            Some(details) => CommandResult::Found {
                info: ConnectionInfo::decode(connection_id, &details.context)
                    .map(Arc::new)
                    .map_err(|_| DeliverError::Unknown)?,
                details: Box::new(decode_details(details)),
            },
        }),
        Outcome::Gone => Err(DeliverError::Gone),
        Outcome::TooSlow => Err(DeliverError::TooSlow),
        Outcome::KeyReused => Err(DeliverError::KeyReused),
        Outcome::NeedsEnvelope => Err(DeliverError::History(HistoryError::NeedsEnvelope)),
        Outcome::TooManyGroups => Err(DeliverError::TooManyGroups),
        Outcome::Fenced if response.has_moved => Err(DeliverError::MOVED),
        Outcome::Fenced => Err(DeliverError::Unavailable(Unavailable::Fenced)),
        Outcome::Busy => Err(DeliverError::Unavailable(Unavailable::Busy)),
        // The nodes disagree: the owner does not know yet that this node joined, or this node does
        // not know yet that it was removed.
        Outcome::NotAMember => Err(DeliverError::Unavailable(Unavailable::OwnerUnreachable)),
        Outcome::Unknown | Outcome::Malformed => Err(DeliverError::Unknown),
    }
}

fn encode_details(details: &ConnectionDetails, info: &ConnectionInfo) -> wire::ConnectionDetails {
    wire::ConnectionDetails {
        context: info.encode().into(),
        last_active_at_ms: details.last_active_at_ms.cast_signed(),
        user_id: details.user_id.clone(),
        groups: details.groups.clone(),
        roles: details.roles.clone(),
        session: details.session.map(encode_session),
        behind_ms: details.behind.map(|time| time.as_millis() as u64),
        is_opening_or_closing: details.is_opening_or_closing,
    }
}

fn decode_details(details: wire::ConnectionDetails) -> ConnectionDetails {
    ConnectionDetails {
        last_active_at_ms: details.last_active_at_ms.cast_unsigned(),
        user_id: details.user_id,
        groups: details.groups,
        roles: details.roles,
        session: details.session.map(|session| SessionDetails {
            disconnected_for: session.away_ms.map(Duration::from_millis),
            unacknowledged: session.unacknowledged_messages as usize,
            standby: session.standby_node_id.map(NodeId),
        }),
        behind: details.behind_ms.map(Duration::from_millis),
        is_opening_or_closing: details.is_opening_or_closing,
    }
}

pub fn encode_session(
    SessionDetails { disconnected_for: away, unacknowledged, standby }: SessionDetails,
) -> v1::Session {
    v1::Session {
        away_ms: away.map(|away| u64::try_from(away.as_millis()).unwrap_or(u64::MAX)),
        unacknowledged_messages: u32::try_from(unacknowledged).unwrap_or(u32::MAX),
        standby_node_id: standby.map(|NodeId(node)| node),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_outcomes_decode_to_equal_values() {
        let connection = ConnectionId::from_random([7; ConnectionId::BYTES]);
        for error in [
            DeliverError::Gone,
            DeliverError::TooSlow,
            DeliverError::KeyReused,
            DeliverError::TooManyGroups,
            DeliverError::MOVED,
            DeliverError::Unavailable(Unavailable::Fenced),
            DeliverError::Unavailable(Unavailable::Busy),
            DeliverError::Unknown,
        ] {
            let response = decode_response(connection, encode_response(&Err(error)));
            assert_eq!(response.err(), Some(error));
        }
        assert!(matches!(
            decode_response(connection, encode_response(&Ok(CommandResult::Done))),
            Ok(CommandResult::Done)
        ));
    }

    #[test]
    fn missed_members_are_named_only_if_no_other_is_missing() {
        let run = NodeRun { node: NodeId(1), incarnation: 1 };
        for is_incomplete in [false, true] {
            let movable = MovableMembers { reached: [1].into(), missed: [2].into() };
            let response =
                encode_reached(&Reached { is_incomplete, movable, ..Reached::default() });
            assert!(OwnerReply::decode(&response[..]).unwrap().is_incomplete);
            let decoded = decode_reached(run, &response).unwrap();
            assert_eq!(decoded.is_incomplete, is_incomplete);
            assert_eq!(decoded.movable.reached, [1].into());
            assert_eq!(decoded.movable.missed.contains(&2), !is_incomplete);
        }
    }

    #[test]
    fn an_outcome_of_a_later_release_is_unknown() {
        let connection = ConnectionId::from_random([7; ConnectionId::BYTES]);
        let response = OwnerReply { outcome: 99, ..Default::default() }.encode_to_vec();
        let response = Bytes::from(response);
        assert_eq!(decode_outcome(&response), Err(DeliverError::Unknown));
        assert_eq!(decode_response(connection, response).err(), Some(DeliverError::Unknown));
    }
}
