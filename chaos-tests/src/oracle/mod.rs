//! Checks a history against the guarantees.
//!
//! Pure code, so that a saved history can be checked again.

mod counters;
mod delivery;
mod directory;
mod ledger;
mod lifecycle;
mod scenario;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt;

use crate::history::{Outcome, Record};
pub use crate::oracle::counters::Counted;
pub use crate::oracle::ledger::ledger;
use crate::oracle::scenario::Scenario;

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
    /// An open connection is always found. A connection reported as gone stays gone.
    Reachable,
    /// A node's counters match what others observed.
    TruthInMetrics,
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
    violations
}

/// Returns all differences between a process's counters and the history.
pub fn check_counters(records: &[Record], counted: &Counted) -> Vec<Violation> {
    let mut violations = Vec::new();
    counters::check(records, counted, &mut violations);
    violations
}

/// The number of messages posted and accepted after this time that their clients have not received.
/// Clients that left by themselves do not count. Nor do publishes for a client that got a Close frame: they succeed without it
/// while that frame is on its way.
pub fn lost(records: &[Record], since: u64) -> usize {
    let scenario = Scenario::of(records);
    let stayed =
        scenario.connections.values().filter(|connection| connection.close_begun_at.is_none());
    let publishers: &BTreeSet<_> = &scenario.published.iter().map(|post| post.sender).collect();
    let lost = stayed.flat_map(|connection| {
        let was_closed = matches!(connection.closed, Some((_, Some(_))));
        connection.posts.iter().filter(move |post| {
            post.begun_at >= since
                && !(was_closed && publishers.contains(&post.sender))
                && matches!(post.ended, Some((_, Outcome::Ok)))
                && !connection.received.contains(&(post.sender, post.sequence))
        })
    });
    lost.count()
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Violation { promise, connection, what } = self;
        write!(f, "{promise:?}: {connection}: {what}")
    }
}
