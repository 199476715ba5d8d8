//! Combines the results of one call in all *cells* (linked clusters) into the result for its
//! caller.
//!
//! A cell is *absent* once no call has succeeded there for a few seconds (see `liveness`). Most
//! calls may skip an absent cell, but some must succeed everywhere: see [`RequiredCells`]. One of
//! these is an *end*: a message that ends its topic's *history* (its stored messages), so that the
//! history accepts no more.
//!
//! The error `Unknown` tells the caller that the call may or may not have had an effect.

use posthorn_types::ids::CellId;
use posthorn_types::message::command::{Command, ConnectionChange};
use posthorn_types::message::history::HistoryError;
use posthorn_types::message::outcome::{CellFault, DeliverError, Reached, Unavailable};

/// The other cell keeps no history for the topic.
pub(crate) const NOT_KEPT: CellFailure =
    CellFailure::Failed(DeliverError::History(HistoryError::NotKept));
/// The history has already ended.
pub(crate) const ENDED: DeliverError = DeliverError::History(HistoryError::Ended);

/// The cells without which a call fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequiredCells {
    /// All cells. The call takes something away from clients, so it must not succeed in only some
    /// cells.
    All,
    /// All cells that are not absent. The call skips the others.
    Present,
    /// No cell. One that fails counts as a node that has not responded.
    None,
}

/// The outcome of a call in one other cell.
pub type CellOutcome = Result<Reached, CellFailure>;

/// Why a call has no result from another cell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CellFailure {
    /// The call had no effect, because the cell was absent or lacks the history of the message.
    Skipped,
    /// The cell has become absent since the call was sent.
    GivenUp,
    Failed(DeliverError),
}

impl RequiredCells {
    /// Returns the cells that a command needs.
    pub fn of(command: &Command) -> RequiredCells {
        match command {
            Command::Get | Command::List { .. } => RequiredCells::None,
            // A cell that missed the end of a history would go on with it.
            Command::Post(post) if post.is_last => RequiredCells::All,
            Command::Post(_) => RequiredCells::Present,
            Command::Change(change) | Command::Keyed(_, change) => match change {
                ConnectionChange::AddToGroups(..) => RequiredCells::Present,
                ConnectionChange::RemoveFromGroups(_)
                | ConnectionChange::SetTags(_)
                | ConnectionChange::Close(_)
                | ConnectionChange::Permission(_) => RequiredCells::All,
            },
        }
    }

    /// Combines the outcome in this cell with those in the others.
    pub(crate) fn combine(
        self,
        local: Result<Reached, DeliverError>,
        remote: Vec<(CellId, CellOutcome)>,
    ) -> Result<Reached, DeliverError> {
        // Handle a rejected end first. It is the only call that both needs all cells and can be
        // rejected by a history.
        let is_rejected_elsewhere = local.is_ok()
            && remote.iter().any(|(_, outcome)| {
                matches!(outcome, Err(CellFailure::Failed(DeliverError::History(_))))
            });
        if self == RequiredCells::All && (local == Err(ENDED) || is_rejected_elsewhere) {
            return Err(error_for_rejected_end(&remote));
        }

        let mut total = local.map_err(|error| error_for_local_failure(error, &remote))?;
        let absent = remote.iter().find(|(_, outcome)| {
            matches!(outcome, Err(CellFailure::Skipped | CellFailure::GivenUp))
        });
        if self == RequiredCells::All
            && let Some((cell, _)) = absent
        {
            return Err(DeliverError::cell_unavailable(*cell, CellFault::Absent));
        }

        for (cell, outcome) in remote {
            match outcome {
                Ok(reached) => total.add_cell(cell, reached),
                Err(CellFailure::Failed(error)) if is_misconfigured(error) => return Err(error),
                // The caller needs all cells, so tell it which one is unavailable.
                Err(CellFailure::Failed(
                    error @ DeliverError::Unavailable(Unavailable::Cell(..)),
                )) if self == RequiredCells::All => {
                    return Err(error);
                }
                Err(CellFailure::Failed(_)) if self == RequiredCells::None => {
                    total.nodes_unknown += 1;
                }
                // The call has succeeded in this cell, but not in one that it needs.
                Err(CellFailure::Failed(_)) => return Err(DeliverError::Unknown),
                Err(CellFailure::Skipped | CellFailure::GivenUp) => {
                    total.other_cells_mut().absent += 1;
                }
            }
        }
        Ok(total)
    }
}

/// Whether an error says that no repetition can succeed, so that the caller must see its cause.
fn is_misconfigured(error: DeliverError) -> bool {
    let DeliverError::Unavailable(Unavailable::Cell(_, fault)) = error else { return false };
    matches!(fault, CellFault::NotPermitted | CellFault::Incompatible | CellFault::TooLarge)
}

/// Whether an error comes from a cell that works, and that would respond the same again.
pub(crate) fn is_lasting(error: DeliverError) -> bool {
    is_misconfigured(error) || matches!(error, DeliverError::History(_) | DeliverError::KeyReused)
}

/// Returns the error for an end that some cell has rejected, although the history has now ended in
/// this cell.
///
/// `ENDED` tells the caller to stop repeating the call. So it is returned only if the history has
/// ended in all cells.
fn error_for_rejected_end(remote: &[(CellId, CellOutcome)]) -> DeliverError {
    let unfinished = remote.iter().find_map(|(cell, outcome)| match outcome {
        Ok(_) | Err(CellFailure::Failed(ENDED)) => None,
        Err(CellFailure::Failed(error @ DeliverError::History(_))) => Some(*error),
        Err(CellFailure::Skipped | CellFailure::GivenUp) => {
            Some(DeliverError::cell_unavailable(*cell, CellFault::Absent))
        }
        Err(CellFailure::Failed(error @ DeliverError::Unavailable(Unavailable::Cell(..)))) => {
            Some(*error)
        }
        Err(CellFailure::Failed(_)) => Some(DeliverError::Unknown),
    });
    unfinished.unwrap_or(ENDED)
}

/// Returns the error for a call that has failed in this cell.
///
/// Most temporary errors promise the caller that nothing was done. Such an error becomes `Unknown`
/// if the call may have had an effect in another cell.
fn error_for_local_failure(error: DeliverError, remote: &[(CellId, CellOutcome)]) -> DeliverError {
    // `ENDED` would say that the message was rejected, but another cell has accepted it.
    if error == ENDED && remote.iter().any(|(_, outcome)| outcome.is_ok()) {
        return DeliverError::Unknown;
    }

    let is_temporary = matches!(error, DeliverError::Overloaded | DeliverError::Unavailable(_));
    let admits_effect =
        matches!(error, DeliverError::Unavailable(Unavailable::NoQuorum | Unavailable::Cell(..)));
    let promises_no_effect = is_temporary && !admits_effect;
    // A cell that has failed with the same error makes the same promise.
    let had_no_effect = |(_, outcome): &(CellId, CellOutcome)| {
        matches!(outcome, Err(CellFailure::Skipped)) || *outcome == Err(CellFailure::Failed(error))
    };
    if promises_no_effect && !remote.iter().all(had_no_effect) {
        return DeliverError::Unknown;
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    const OVERLOADED: DeliverError = DeliverError::Overloaded;

    #[test]
    fn a_missing_cell_counts_by_the_need_of_the_call() {
        let cell = CellId::default();
        let one = || Reached { accepted: 1, ..Reached::default() };
        let totals = |missing| {
            [RequiredCells::All, RequiredCells::Present, RequiredCells::None].map(|need| {
                let total = need.combine(Ok(one()), vec![(cell, Ok(one())), (cell, Err(missing))]);
                total.map(|total| (total.accepted, total.nodes_unknown, total.absent_cells()))
            })
        };
        let absent = Ok((2, 0, Some(1)));
        for missing in [CellFailure::Skipped, CellFailure::GivenUp] {
            let unreachable = Err(DeliverError::cell_unavailable(cell, CellFault::Absent));
            assert_eq!(totals(missing), [unreachable, absent, absent]);
        }
        let unknown = Err(DeliverError::Unknown);
        assert_eq!(totals(CellFailure::Failed(OVERLOADED)), [unknown, unknown, Ok((2, 1, None))]);
        let denied = DeliverError::cell_unavailable(cell, CellFault::NotPermitted);
        assert_eq!(totals(CellFailure::Failed(denied)), [Err(denied); 3]);
    }

    #[test]
    fn a_rejection_here_is_unknown_if_another_cell_may_have_accepted() {
        let parts = [
            Err(CellFailure::Skipped),
            Err(CellFailure::Failed(OVERLOADED)),
            Err(CellFailure::GivenUp),
            Ok(Reached::default()),
        ];
        let errors = parts.map(|part| {
            RequiredCells::Present
                .combine(Err(OVERLOADED), vec![(CellId::default(), part)])
                .unwrap_err()
        });
        assert_eq!(errors, [OVERLOADED, OVERLOADED, DeliverError::Unknown, DeliverError::Unknown]);
        let after_end =
            |part| RequiredCells::Present.combine(Err(ENDED), vec![(CellId::default(), part)]);
        assert_eq!(after_end(Err(CellFailure::Failed(ENDED))), Err(ENDED));
        assert_eq!(after_end(Ok(Reached::default())), Err(DeliverError::Unknown));
    }

    #[test]
    fn a_repeated_end_is_final_only_if_the_history_has_ended_everywhere() {
        let cell = CellId::default();
        let repeated = |missing| RequiredCells::All.combine(Err(ENDED), vec![(cell, Err(missing))]);
        let unreachable = DeliverError::cell_unavailable(cell, CellFault::Absent);
        assert_eq!(repeated(CellFailure::Skipped), Err(unreachable));
        assert_eq!(repeated(CellFailure::Failed(OVERLOADED)), Err(DeliverError::Unknown));
        assert_eq!(repeated(CellFailure::Failed(ENDED)), Err(ENDED));
    }

    #[test]
    fn an_end_that_no_repetition_can_help_gets_a_final_answer() {
        let end = |local, part| RequiredCells::All.combine(local, vec![(CellId::default(), part)]);
        let accepted = Reached::default;
        assert_eq!(end(Ok(accepted()), Err(CellFailure::Failed(ENDED))), Err(ENDED));
        assert_eq!(end(Err(ENDED), Ok(accepted())), Err(ENDED));
        let not_kept = DeliverError::History(HistoryError::NotKept);
        assert_eq!(end(Ok(accepted()), Err(CellFailure::Failed(not_kept))), Err(not_kept));
        assert_eq!(end(Err(ENDED), Err(CellFailure::Failed(not_kept))), Err(not_kept));
    }

    #[test]
    fn the_answer_of_a_history_does_not_wait_for_the_absence_of_its_cell() {
        assert_eq!([ENDED, OVERLOADED].map(is_lasting), [true, false]);
    }
}
