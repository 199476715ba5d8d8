//! Decides whether a client's publish succeeds, although another node has not responded to it.
//!
//! That node has probably restarted, so the cluster will soon declare the end of its [`NodeRun`].
//! Each of the run's connections then either ends, or continues at its *standby*: a node that keeps
//! a copy of the connection, and also gets the publish. Nobody has missed the message, so the
//! publish waits for the end of the run, and succeeds.
//!
//! There is one exception. A run asks for a [flush](crate::resuming::standby::flush) before it
//! gives a connection a new standby. If it has done so since the publish was sent, the new standby
//! may lack the message, and the outcome is unknown.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_types::ids::NodeRun;
use posthorn_types::sync::Mutex;

use crate::host::{Host, Then};

const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Waits for the end of runs whose response to a publish is lost.
pub(crate) struct LostResponses<H: Host> {
    host: Arc<H>,
    /// When the last two runs of each node last asked for a flush.
    flushed: Mutex<BTreeMap<NodeRun, Instant>>,
}

impl<H: Host> LostResponses<H> {
    pub(super) fn new(host: &Arc<H>) -> Arc<Self> {
        Arc::new(LostResponses { host: host.clone(), flushed: Mutex::default() })
    }

    /// Records that the run `by` has asked for a flush.
    pub(crate) fn on_flush(&self, by: NodeRun) {
        let now = self.host.now();
        let mut flushed = self.flushed.lock();
        // Keep only the node's two latest runs. `incarnation` counts the runs of a node.
        flushed
            .retain(|run, _| run.node != by.node || by.incarnation.abs_diff(run.incarnation) < 2);
        flushed.insert(by, now);
    }

    /// Continues with true if the run ends before `period.end`, and has not asked for a flush since
    /// `period.start`. Otherwise continues with false.
    pub(super) fn await_end(
        self: Arc<Self>,
        run: NodeRun,
        period: Range<Instant>,
        then: impl Then<bool>,
    ) {
        let has_ended = self.host.directory(|directory| !directory.is_current(run));
        let has_flushed = self.flushed.lock().get(&run).is_some_and(|at| period.start <= *at);
        if has_ended || has_flushed || self.host.now() >= period.end {
            then(has_ended && !has_flushed);
            return;
        }
        self.host.clone().after(CHECK_INTERVAL, move || self.await_end(run, period, then));
    }
}

#[cfg(test)]
mod tests {
    use posthorn_cluster::directory::DirectoryCommand;

    use super::*;
    use crate::request::PeerRequest;
    use crate::tests::*;

    #[test]
    fn the_end_of_a_run_settles_a_publish_only_if_it_has_not_flushed_since() {
        for flushes in [false, true] {
            let node = node(&[HERE, OTHER]);
            let results = Results::new();
            let time = node.host.now()..node.host.deadline();
            node.publisher.lost_responses.clone().await_end(OTHER, time, results.push());
            if flushes {
                node.on_request(HERE, PeerRequest::Flush(OTHER), drop);
            }
            node.host.commit(&DirectoryCommand::Evict { run: OTHER });
            node.host.pass_ms(200);
            assert_eq!(results.take(), [!flushes]);
        }
    }
}
