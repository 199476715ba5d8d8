//! Completes the calls that this node sends to another *cell* (one of several linked clusters), and
//! records their outcomes for operators.
//!
//! A call's outcome is counted in the cell's metrics, and then passed to the caller. If the cell
//! could not be reached, the error is also added to the node's list of recent failures. Other
//! modules add errors to that list too, such as why there is no link to the cell.

use std::sync::Arc;

use posthorn_api_gateway::failures::{FailedRequest, FailureKind, FailureReason, excerpt};
use posthorn_base::clock::epoch_ms;
use posthorn_delivery::host::BoxThen;
use posthorn_proto::cluster::v1::CellAnswer;
use posthorn_telemetry::{CellMetrics, CellOutcome};
use posthorn_types::ids::{CellId, ConnectionId};
use posthorn_types::message::outcome::{DeliverError, Unavailable};

use crate::cells::wire;
use crate::services::CurrentStages;

/// Records the outcomes of the calls to one cell.
#[derive(Clone)]
pub(super) struct CellReporter {
    pub(super) cell: CellId,
    /// The cell's name, such as `cell 2`. The list of failures shows it in the field that usually
    /// names a backend's integration.
    name: Arc<str>,
    pub(super) metrics: CellMetrics,
    stages: CurrentStages,
}

/// The sender of a call, which waits for its outcome.
pub(super) struct CallWaiter {
    pub(super) subject: CallSubject,
    pub(super) respond: BoxThen<Result<CellAnswer, DeliverError>>,
}

/// The target of a call.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CallSubject {
    Connection(ConnectionId),
    /// A stage (one instance of an API), or one of its groups or users.
    Stage,
    /// A check whether the cell is reachable. It is not counted, because no caller has made it.
    Probe,
}

impl CellReporter {
    pub(super) fn new(cell: CellId, stages: &CurrentStages) -> CellReporter {
        let name = format!("cell {cell}").into();
        CellReporter { cell, name, metrics: CellMetrics::new(cell), stages: stages.clone() }
    }

    /// Counts a call's outcome, and passes it to the waiter. `response` is an error if the cell has
    /// not responded. A response in which the cell reports a failure reaches the waiter as an
    /// error, too.
    pub(super) fn finish(&self, waiter: CallWaiter, response: Result<CellAnswer, DeliverError>) {
        let has_response = response.is_ok();
        let response = response.and_then(|response| wire::decode_failure(self.cell, response));
        let connection = match waiter.subject {
            CallSubject::Connection(connection) => Some(connection),
            CallSubject::Stage => None,
            CallSubject::Probe => {
                (waiter.respond)(response);
                return;
            }
        };

        // The metric says whether the cell was reached, not whether the call has succeeded. The
        // order of the arms matters.
        let outcome = match response {
            // There is no link, or the cell has responded that it cannot take calls from this one,
            // for example because they are not permitted.
            Err(DeliverError::Unavailable(Unavailable::Cell(..))) => CellOutcome::Unreachable,
            Ok(_) => CellOutcome::Answered,
            // Any other error in a response shows that the cell was reached.
            Err(_) if has_response => CellOutcome::Answered,
            // The remaining errors arose at this node, without a response.
            Err(DeliverError::BUSY | DeliverError::Overloaded) => CellOutcome::Busy,
            Err(
                DeliverError::Gone
                | DeliverError::TooSlow
                | DeliverError::KeyReused
                | DeliverError::TooManyGroups
                | DeliverError::History(_)
                | DeliverError::Unavailable(_)
                | DeliverError::Unknown,
            ) => CellOutcome::Unknown,
        };
        self.metrics.calls.at(outcome).increment(1);
        if let Err(error) = &response
            && outcome != CellOutcome::Answered
        {
            self.record(connection, &error.to_string());
        }
        (waiter.respond)(response);
    }

    /// Adds an error to the node's list of failures. The entry belongs to the cell, so its API and
    /// stage are empty.
    pub(super) fn record(&self, connection: Option<ConnectionId>, error: &str) {
        let kind =
            FailureKind::without_stage(Some(self.name.clone()), FailureReason::CellUnreachable);
        let error = excerpt(error);
        let request = FailedRequest { at_ms: epoch_ms(), connection, error, ..Default::default() };
        self.stages.load().failures.lock().record(kind, request);
    }
}
