//! Decides when to scan for copies of connections that should move to another zone.
//!
//! A connection's *copy* is kept at another node, its *standby*, so that the connection survives
//! its owner's failure. A copy in the owner's own zone does not survive the failure of that zone.
//! So such copies move as soon as a [`NodeRun`] in another zone can take them.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use posthorn_types::ids::NodeRun;

/// The time from a new run in another zone to the scan. It lets the new node settle, and copies
/// that are in progress finish.
const MOVE_DELAY: Duration = Duration::from_secs(2);
/// How often the scan is repeated. A node may have rejected copies, for example because it had no
/// capacity.
const MOVE_INTERVAL: Duration = Duration::from_secs(60);

/// Schedules the scans that move copies to other zones.
#[derive(Default)]
pub(super) struct StandbyAudit {
    /// The runs in other zones that can get copies.
    elsewhere: BTreeSet<NodeRun>,
    /// When the next scan is due.
    move_at: Option<Instant>,
}

impl StandbyAudit {
    /// Returns whether to move copies to other zones now, and if so schedules the next scan. A scan
    /// visits all connections, so it is rare. `elsewhere` has the runs in other zones that can get
    /// copies now.
    pub(super) fn should_move(&mut self, now: Instant, elsewhere: BTreeSet<NodeRun>) -> bool {
        let has_new_run = !elsewhere.is_subset(&self.elsewhere);
        if has_new_run {
            self.move_at = Some(now + MOVE_DELAY);
        }
        self.elsewhere = elsewhere;
        let is_due = !self.elsewhere.is_empty() && self.move_at.is_some_and(|at| at <= now);
        if is_due {
            self.move_at = Some(now + MOVE_INTERVAL);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use posthorn_types::ids::NodeId;

    use super::*;

    #[test]
    fn copies_move_soon_after_a_zone_returns_and_then_rarely() {
        let mut audit = StandbyAudit::default();
        let start = Instant::now();
        let run = NodeRun { node: NodeId(1), incarnation: 1 };
        let is_due = |second: &u64| {
            let elsewhere = (10..150).contains(second).then_some(run).into_iter().collect();
            audit.should_move(start + Duration::from_secs(*second), elsewhere)
        };
        assert_eq!((0..300).filter(is_due).collect::<Vec<_>>(), [12, 72, 132]);
    }
}
