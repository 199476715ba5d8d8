//! Encodes and decodes the response of a *cell* (cluster) to a call from another cell.
//!
//! A response has two fields for errors. `reply` has the outcomes that the node of a connection can
//! report, in the same encoding as between nodes. `failure` has the errors of the cell as a whole,
//! and those of *histories* (the stored messages of a group or user). If `failure` is set, `reply`
//! is empty. So a receiver must call [`decode_failure`] before it reads `reply`.

use posthorn_proto::cluster::v1::CellAnswer;
use posthorn_proto::cluster::v1::cell_answer::{Counts, Failure};
use posthorn_types::ids::{CellId, ConnectionId, NodeRun};
use posthorn_types::message::history::HistoryError;
use posthorn_types::message::outcome::{CellFault, CommandOutcome, DeliverError, Reached};

use crate::delivery::wire::{answers, encode_run};

/// The errors of a cell as a whole.
const CELL_ERRORS: [(Failure, DeliverError); 5] = [
    (Failure::NoQuorum, DeliverError::NO_QUORUM),
    (Failure::OwnerUnreachable, DeliverError::OWNER_UNREACHABLE),
    (Failure::NoPrimary, DeliverError::NO_PRIMARY),
    (Failure::Overloaded, DeliverError::Overloaded),
    (Failure::NoHistory, DeliverError::History(HistoryError::NotKept)),
];

/// The errors with which a history rejects a publish for good.
const REJECTIONS: [(Failure, DeliverError); 5] = [
    (Failure::HistoryEnded, DeliverError::History(HistoryError::Ended)),
    (Failure::TooLargeForHistory, DeliverError::History(HistoryError::TooLarge)),
    (Failure::NeedsKey, DeliverError::History(HistoryError::NeedsKey)),
    (Failure::NoRoom, DeliverError::History(HistoryError::NoRoom)),
    (Failure::KeyReused, DeliverError::KeyReused),
];

pub fn encode_failure(failure: Failure) -> CellAnswer {
    CellAnswer { failure: failure.into(), ..CellAnswer::default() }
}

/// Encodes the outcome of a command for one connection. `owner` is the run of the node that holds
/// the connection, which only `GetConnection` needs.
pub fn encode_response(outcome: &CommandOutcome, owner: Option<NodeRun>) -> CellAnswer {
    if let Err(error) = outcome
        && let Some((failure, _)) = CELL_ERRORS.iter().find(|(_, known)| known == error)
    {
        return encode_failure(*failure);
    }
    let reply = answers::encode_response(outcome);
    CellAnswer { reply, owner: owner.map(encode_run), ..CellAnswer::default() }
}

/// Encodes the error of a call for an audience.
pub(in crate::cells) fn encode_error(error: DeliverError) -> CellAnswer {
    match REJECTIONS.iter().find(|(_, known)| *known == error) {
        Some((failure, _)) => encode_failure(*failure),
        None => encode_response(&Err(error), None),
    }
}

/// Converts the response's field `failure` to an error. If that field is not set, returns the
/// response unchanged.
pub(in crate::cells) fn decode_failure(
    cell: CellId,
    response: CellAnswer,
) -> Result<CellAnswer, DeliverError> {
    Err(match Failure::try_from(response.failure) {
        Ok(Failure::None) => return Ok(response),
        Ok(Failure::NotPermitted) => DeliverError::cell_unavailable(cell, CellFault::NotPermitted),
        Ok(Failure::AnotherCell) => DeliverError::cell_unavailable(cell, CellFault::WrongAddress),
        Ok(Failure::Unsupported) => DeliverError::cell_unavailable(cell, CellFault::Incompatible),
        // A later release may send a failure that this one does not know.
        failure => {
            let known = CELL_ERRORS.iter().chain(&REJECTIONS).find(|row| Ok(row.0) == failure);
            known.map_or(DeliverError::Unknown, |(_, error)| *error)
        }
    })
}

/// Whether the call failed for a temporary reason. If it was a retry, an earlier attempt may still
/// have taken effect.
pub(in crate::cells) fn is_temporary_error(cell: CellId, response: &CellAnswer) -> bool {
    let response = decode_failure(cell, response.clone());
    // Only the kind of outcome matters, so any ID will do.
    let any_id = ConnectionId::from_random([0; 16]);
    let outcome = response.and_then(|response| answers::decode_response(any_id, response.reply));
    matches!(outcome, Err(DeliverError::Overloaded | DeliverError::Unavailable(_)))
}

/// Decodes the response to a filtered command for one connection: its error, or else its counts.
pub(in crate::cells) fn decode_reached(
    connection: ConnectionId,
    response: CellAnswer,
) -> Result<Reached, DeliverError> {
    answers::decode_response(connection, response.reply)?;
    response.counts.map(decode_counts).ok_or(DeliverError::Unknown)
}

pub(in crate::cells) fn decode_counts(counts: Counts) -> Reached {
    let Counts { accepted, rejected, closed, unknown_nodes: nodes_unknown, is_repeated } = counts;
    Reached { accepted, rejected, closed, nodes_unknown, is_repeated, ..Reached::default() }
}

#[cfg(test)]
mod tests {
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
            DeliverError::History(HistoryError::Ended),
            DeliverError::History(HistoryError::TooLarge),
            DeliverError::History(HistoryError::NeedsKey),
            DeliverError::History(HistoryError::NoRoom),
            DeliverError::MOVED,
            DeliverError::OWNER_UNREACHABLE,
            DeliverError::BUSY,
            DeliverError::FENCED,
            DeliverError::NO_PRIMARY,
            DeliverError::NO_QUORUM,
            DeliverError::Unknown,
        ] {
            let response = decode_failure(CellId::default(), encode_error(error));
            assert_eq!(
                response.and_then(|response| decode_reached(connection, response)),
                Err(error)
            );
        }
        let later = CellAnswer { failure: 1000, ..CellAnswer::default() };
        assert_eq!(decode_failure(CellId::default(), later), Err(DeliverError::Unknown));
    }

    #[test]
    fn only_a_temporary_error_may_hide_the_effect_of_an_earlier_attempt() {
        let errors = [DeliverError::BUSY, DeliverError::Overloaded, DeliverError::KeyReused];
        let denies =
            |error| is_temporary_error(CellId::default(), &encode_response(&Err(error), None));
        assert_eq!(errors.map(denies), [true, true, false]);
    }
}
