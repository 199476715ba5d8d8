//! The publishes of this node that have *skipped* another node.
//!
//! If a [`NodeRun`] stops responding, other nodes can take over its members, and a publish succeeds
//! without it. The publish has then skipped that run, but may still arrive there later, out of
//! order. The run must drop it.
//!
//! So before a run applies this node's publishes, it asks for the numbers of the skipped ones. It
//! also asks for a *promise*: that no further publish skips it for a moment. Its next request
//! *confirms* the skips that it has learned of.
//!
//! Invariants:
//!
//! * No publish skips a run while a promise to it lasts.
//! * Each promise names all skipped publishes that the run has not confirmed.
//!
//! Checked by `no_publish_skips_a_run_during_a_promise` and
//! `a_skip_is_reported_until_the_run_confirms_it`.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use posthorn_cluster::leases::liveness::BootTime;
use posthorn_types::ids::NodeRun;

use crate::peers::rpc::{PromiseRequest, Reply, Verdict};

/// How long a skip is remembered. No request takes that long to reach a node that is not evicted.
pub(super) const AGE_MAX: Duration = Duration::from_secs(120);
/// The longest promise that a run can ask for.
pub(super) const PROMISE_MAX: Duration = Duration::from_secs(5);
/// The most skips for one run, whose numbers must fit into a response. Further publishes wait for
/// that run.
const SKIPS_MAX: usize = 100_000;

/// This publisher's skips and promises, for all other runs.
#[derive(Default)]
pub(super) struct Skips {
    runs: BTreeMap<NodeRun, SkippedRun>,
    /// Number of skips so far, of all runs.
    count: u64,
}

#[derive(Default)]
struct SkippedRun {
    promised_until: Option<BootTime>,
    /// The skips that the run has not confirmed, oldest first.
    skips: VecDeque<Skip>,
}

struct Skip {
    /// The value of [`Skips::count`] after this skip.
    sequence: u64,
    /// The number of the publish.
    publish: u64,
    at: BootTime,
}

impl Skips {
    /// Records that the publish with this number skips `run`. Returns `false` if that is not
    /// allowed now, so that the publish must wait.
    pub(super) fn try_skip(&mut self, now: BootTime, run: NodeRun, publish: u64) -> bool {
        let state = self.runs.entry(run).or_default();
        if Some(now) < state.promised_until || state.skips.len() >= SKIPS_MAX {
            return false;
        }
        self.count += 1;
        state.skips.push_back(Skip { sequence: self.count, publish, at: now });
        true
    }

    /// Whether `run` has an unconfirmed skip by the publish with this number.
    pub(super) fn contains(&self, run: NodeRun, publish: u64) -> bool {
        let Some(state) = self.runs.get(&run) else { return false };
        // The skip in question is usually among the latest.
        state.skips.iter().rev().any(|skip| skip.publish == publish)
    }

    /// Gives `run` a promise, and returns the response with the skips that it has not confirmed.
    pub(super) fn promise(
        &mut self,
        now: BootTime,
        run: NodeRun,
        request: PromiseRequest,
    ) -> Reply {
        let state = self.runs.entry(run).or_default();
        let duration = Duration::from_millis(request.duration_ms.into()).min(PROMISE_MAX);
        // Keep the promise for longer, because the clock of the run may be slower.
        state.promised_until = state.promised_until.max(Some(now + duration * 3 / 2));
        // `known` is the `last` of the previous response that the run has received.
        state.skips.retain(|skip| skip.sequence > request.known);
        let skipped = state.skips.iter().map(|skip| skip.publish).collect();
        Reply { skipped, last: self.count, ..Verdict::Done.into() }
    }

    pub(super) fn expire(&mut self, now: BootTime) {
        self.runs.retain(|_, state| {
            let old = state.skips.partition_point(|skip| skip.at + AGE_MAX <= now);
            state.skips.drain(..old);
            Some(now) < state.promised_until || !state.skips.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{HERE, OTHER};

    fn at(ms: u64) -> BootTime {
        BootTime(Duration::from_millis(ms))
    }

    #[test]
    fn no_publish_skips_a_run_during_a_promise() {
        let mut skips = Skips::default();
        skips.promise(at(0), OTHER, PromiseRequest { duration_ms: 100, known: 0 });
        skips.expire(at(149));
        assert!(!skips.try_skip(at(149), OTHER, 7));
        assert!(skips.try_skip(at(149), HERE, 7));
        assert!(skips.try_skip(at(150), OTHER, 7));
    }

    #[test]
    fn a_skip_is_reported_until_the_run_confirms_it() {
        let mut skips = Skips::default();
        let after = |known| PromiseRequest { duration_ms: 0, known };
        skips.try_skip(at(0), OTHER, 7);
        let first = skips.promise(at(1), OTHER, after(0));
        skips.try_skip(at(2), OTHER, 5);
        assert_eq!(skips.promise(at(3), OTHER, after(0)).skipped, [7, 5]);
        assert_eq!(skips.promise(at(4), OTHER, after(first.last)).skipped, [5]);
    }
}
