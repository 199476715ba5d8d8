//! Checks a history against the guarantees.
//!
//! Pure code, so that a saved history can be checked again.

mod change;
mod counters;
mod delivery;
mod directory;
mod inbox;
mod ledger;
mod lifecycle;
mod publishes;
mod routing;
mod scenario;
#[cfg(test)]
mod tests;

use std::fmt;

use crate::history::Record;
pub use crate::oracle::change::{Change, Shutdown, Verdict};
pub use crate::oracle::counters::Counted;
pub use crate::oracle::inbox::Inbox;
pub use crate::oracle::ledger::ledger;
pub use crate::oracle::publishes::ExactCounts;
use crate::oracle::scenario::{Connection, Scenario};

/// A violated guarantee.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    pub promise: Promise,
    /// The connection's ID, or the node.
    pub connection: String,
    pub what: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Promise {
    /// The messages that a connection receives from one sender are a prefix of the accepted ones.
    Prefix,
    /// Messages are received in order, and none twice.
    OnceAndInOrder,
    /// No message reaches another connection, and no connection ID is reused.
    NeverToAStranger,
    /// Only one run at a time acts for a connection, and none after its end.
    OneOwner,
    /// One `$connect` and at least one `$disconnect`, with the same context.
    Lifecycle,
    /// A client's message fails only if its node is fenced, or cannot reach the backend.
    Routed,
    /// An open connection is always found. A connection reported as gone stays gone.
    Reachable,
    /// A node's counters match what others observed.
    TruthInMetrics,
    /// A publish counts as accepted exactly the clients that got it.
    TruthInCounts,
}

/// Whether the cluster was idle at the end of the history, with nothing in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    InPeace,
    Midway,
}

/// Returns all violations in a history.
pub fn check(records: &[Record], end: End) -> Vec<Violation> {
    let scenario = Scenario::of(records);
    let mut violations = Vec::new();
    violations.extend(scenario.invented());
    for connection in scenario.connections.values() {
        delivery::check(connection, end, &mut violations);
        lifecycle::check(connection, end, &mut violations);
        directory::check(connection, &mut violations);
    }
    publishes::check(&scenario, &mut violations);
    violations.extend(routing::check(records, &scenario, end));
    violations
}

/// Returns all differences between a process's counters and the history.
pub fn check_counters(records: &[Record], counted: &Counted) -> Vec<Violation> {
    let mut violations = Vec::new();
    counters::check(records, counted, &mut violations);
    violations
}

/// The number of messages sent and accepted after this time that their clients have not received. Clients that left by themselves
/// do not count.
///
/// A publish succeeds without a connection that its node has begun to close. So for a client that got a Close frame, a publish counts
/// only if a later post was still accepted. [`check`] finds the loss of the others, by the counts in their responses.
pub fn lost(records: &[Record], since: u64) -> usize {
    let scenario = Scenario::of(records);
    let stayed =
        scenario.connections.values().filter(|connection| connection.close_begun_at.is_none());
    stayed.flat_map(Connection::missing).filter(|post| post.begun_at >= since).count()
}

/// How many of the publishes after this time [`check`] compares with an exact number of clients, and not only with bounds.
pub fn exact_counts(records: &[Record], since: u64) -> ExactCounts {
    publishes::exact(&Scenario::of(records), since)
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Violation { promise, connection, what } = self;
        write!(f, "{promise:?}: {connection}: {what}")
    }
}
