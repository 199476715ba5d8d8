//! Metrics of the links to other *cells*, which are independent clusters that reach each other's
//! clients. The help texts in `describe` explain the series. A *history* there is the list of
//! stored messages that clients can fetch later.

use metrics::{Counter, Gauge};
use posthorn_types::ids::CellId;

use crate::registry::metric_registry::{ByLabel, Registry, Values, label};

const UNREACHABLE: &str = "posthorn_cell_unreachable";
const CALLS: &str = "posthorn_cell_calls_total";
const WAITING: &str = "posthorn_cell_calls_waiting";
const ROUND_TRIP: &str = "posthorn_cell_round_trip_seconds";
const RECEIVED: &str = "posthorn_cell_calls_received_total";
const ABSENT: &str = "posthorn_cell_absent";
const SKIPPED: &str = "posthorn_cell_calls_skipped_total";
const RESETS: &str = "posthorn_cell_histories_reset_total";
const OWED: &str = "posthorn_cell_histories_owed";

label! {
    /// How a call to another cell has ended.
    CellOutcome {
        Answered => "answered",
        Unreachable => "unreachable",
        Busy => "busy",
        Unknown => "unknown",
    }
}

/// The series that describe the link to one other cell.
#[derive(Clone)]
pub struct CellMetrics {
    pub unreachable: Gauge,
    pub calls: ByLabel<CellOutcome, Counter>,
    pub waiting: Gauge,
    pub round_trip_seconds: Gauge,
    pub received: Counter,
    pub absent: Gauge,
    pub skipped: Counter,
    pub histories_reset: Counter,
    pub histories_owed: Gauge,
}

/// Describes the series. Call this once, before any handle is created.
pub(crate) fn describe(registry: &mut Registry) {
    let cell = || ("cell", Values::Configured("numbers of other cells"));
    let help = "1 while this node has no link to a listed cell, so that calls for its clients fail immediately.";
    registry.describe_gauges(UNREACHABLE, vec![cell()], help);
    let help = "Calls to another cell, by outcome. `answered` includes that cell's own errors.";
    registry.describe_counters(
        CALLS,
        vec![cell(), ("outcome", Values::from_label::<CellOutcome>())],
        help,
    );
    let help = "Calls to another cell that are queued or in flight.";
    registry.describe_gauges(WAITING, vec![cell()], help);
    let help = "Round-trip time of the last ping to another cell.";
    registry.describe_gauges(ROUND_TRIP, vec![cell()], help);
    let help = "Calls that another cell has sent to this node.";
    registry.describe_counters(RECEIVED, vec![cell()], help);
    let help = "1 while publishes of a stage with `cells: all` skip another cell, because calls to it make no progress.";
    registry.describe_gauges(ABSENT, vec![cell()], help);
    let help = "Calls for a group, a user or a stage that have skipped an unreachable cell.";
    registry.describe_counters(SKIPPED, vec![cell()], help);
    let help = "Histories whose readers get a reset, because messages of another cell may be permanently lost.";
    registry.describe_counters(RESETS, vec![cell()], help);
    let help = "Histories on this node with messages that another cell has not confirmed yet. Retire a cell only when this is 0 on all its nodes.";
    registry.describe_gauges(OWED, vec![cell()], help);
}

impl CellMetrics {
    pub fn new(cell: CellId) -> CellMetrics {
        let calls =
            |outcome| metrics::counter!(CALLS, "cell" => cell.to_string(), "outcome" => outcome);
        CellMetrics {
            unreachable: metrics::gauge!(UNREACHABLE, "cell" => cell.to_string()),
            calls: ByLabel::new(calls),
            waiting: metrics::gauge!(WAITING, "cell" => cell.to_string()),
            round_trip_seconds: metrics::gauge!(ROUND_TRIP, "cell" => cell.to_string()),
            received: metrics::counter!(RECEIVED, "cell" => cell.to_string()),
            absent: metrics::gauge!(ABSENT, "cell" => cell.to_string()),
            skipped: metrics::counter!(SKIPPED, "cell" => cell.to_string()),
            histories_owed: metrics::gauge!(OWED, "cell" => cell.to_string()),
            histories_reset: metrics::counter!(RESETS, "cell" => cell.to_string()),
        }
    }
}
