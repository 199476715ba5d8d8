//! Writes this node's changes to the replicated directory: new and closed connections, the topics
//! (such as groups) that they receive, and which nodes keep copies of them.
//!
//! A [`NodeRun`]'s changes are queued here, and proposed to the leader in batches called *updates*,
//! one at a time.

use std::collections::VecDeque;
use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use posthorn_cluster::directory::update_batcher::{ChangeNumber, DirectoryChange, UpdateBatcher};
use posthorn_cluster::directory::{Applied, DirectoryCommand, RunUpdate};
use posthorn_telemetry::Metrics;
use posthorn_types::ids::{ConnectionId, NodeRun};
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout_at;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::directory::schedule::UpdateSchedule;
use crate::proposals::LeaderClient;

/// The timeout for one proposal. It is long, because a repeated proposal only adds to the load of a
/// slow leader. A proposal ends earlier if the connection is lost, another node leads, or the run
/// ends.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// A cheap handle for queueing changes of the directory, and for waiting until they are committed.
#[derive(Clone, Default)]
pub struct Registrar {
    /// The changes of the current run. `None` between runs.
    pending_updates: Arc<Mutex<Option<PendingUpdates>>>,
    /// Wakes the task in `serve`, because the next update may be due earlier.
    changed: Arc<Notify>,
}

/// The pending changes of one run. A new run starts empty.
struct PendingUpdates {
    run: NodeRun,
    update_batcher: UpdateBatcher,
    /// Callers that wait for a change to be committed, in the order of the changes.
    waiting: VecDeque<(ChangeNumber, oneshot::Sender<()>)>,
    schedule: UpdateSchedule,
    /// Cancelled when these changes are dropped.
    ended: CancellationToken,
}

impl PendingUpdates {
    /// Takes the update to propose now, with its run and the token that is cancelled when that run
    /// ends.
    ///
    /// If no update is due, the error has the time at which the next one is due, or `None` if there
    /// is nothing to propose.
    fn take_due_update(
        &mut self,
    ) -> Result<(NodeRun, RunUpdate, CancellationToken), Option<Instant>> {
        let now = Instant::now();
        let Some(due) = self.due(now) else { return Err(None) };
        if now < due {
            return Err(Some(due));
        }

        let Some(update) = self.update_batcher.poll_update().cloned() else { return Err(None) };
        self.schedule.on_proposed(now, self.update_batcher.waiting());
        Ok((self.run, update, self.ended.clone()))
    }

    fn due(&self, now: Instant) -> Option<Instant> {
        self.schedule.due(now, self.waiting.len())
    }
}

impl Drop for PendingUpdates {
    fn drop(&mut self) {
        self.ended.cancel();
    }
}

impl Registrar {
    /// Removes a connection from the directory: one of this run, or one of a dead run whose
    /// `$disconnect` was called. Does nothing if the run is over: other nodes clean up then.
    pub fn close(&self, run: NodeRun, connection: ConnectionId) {
        self.change(run, DirectoryChange::Closed(connection));
    }

    /// Queues a change. Returns its number, for [`Registrar::committed`]. `None` if the run is
    /// over.
    pub fn change(&self, run: NodeRun, change: DirectoryChange) -> Option<ChangeNumber> {
        let mut pending = self.pending_updates.lock();
        let pending = pending.as_mut().filter(|pending| pending.run == run)?;
        // Wake `serve` if this change makes the next update due earlier.
        if pending.schedule.on_change(Instant::now(), &change) {
            self.changed.notify_one();
        }
        Some(pending.update_batcher.push(change))
    }

    /// Waits for the change with this number. Resolves to true once it is committed, and to false
    /// if the run ends first or `change` is `None`.
    pub fn committed(
        &self,
        run: NodeRun,
        change: Option<ChangeNumber>,
    ) -> impl Future<Output = bool> + Send + use<> {
        let (sender, receiver) = oneshot::channel();
        let mut pending = self.pending_updates.lock();
        let pending = pending.as_mut().filter(|pending| pending.run == run);
        if let Some(pending) = pending
            && let Some(change) = change
        {
            if change <= pending.update_batcher.committed() {
                // This cannot fail, because the receiver is still here.
                let _ = sender.send(());
            } else {
                let now = Instant::now();
                let due_before = pending.due(now);
                // Keep the list sorted. The new caller nearly always goes to the end.
                let index = pending.waiting.partition_point(|(other, _)| *other <= change);
                pending.waiting.insert(index, (change, sender));
                // One more caller can make the next update due earlier. While an update is in
                // flight, `serve` looks again afterwards anyway.
                if pending.update_batcher.in_flight().is_none() && pending.due(now) != due_before {
                    self.changed.notify_one();
                }
            }
        }
        // If the sender was dropped instead of stored or used, this resolves to false.
        async { receiver.await.is_ok() }
    }

    /// The number of changes that are not committed yet.
    pub fn backlog(&self) -> usize {
        let pending_updates = self.pending_updates.lock();
        let Some(pending) = pending_updates.as_ref() else { return 0 };
        pending.update_batcher.waiting()
            + pending.update_batcher.in_flight().map_or(0, RunUpdate::len)
    }

    /// Queues a change without effect, so that a commit happens soon and shows whether the replica
    /// keeps up. Does nothing if an update is in flight.
    pub(crate) fn probe(&self, run: NodeRun) {
        let is_idle = self
            .pending_updates
            .lock()
            .as_ref()
            .is_some_and(|pending| pending.update_batcher.in_flight().is_none());
        if is_idle {
            // No connection has this ID, so the commit changes nothing.
            self.close(run, ConnectionId::from_random([0; ConnectionId::BYTES]));
        }
    }

    /// Starts to accept changes for a new run, and drops those of an earlier one.
    pub(crate) fn begin(&self, run: NodeRun) {
        let pending = PendingUpdates {
            run,
            update_batcher: UpdateBatcher::default(),
            waiting: VecDeque::new(),
            schedule: UpdateSchedule::default(),
            ended: CancellationToken::new(),
        };
        *self.pending_updates.lock() = Some(pending);
    }

    /// Ends a run, and fails the callers that wait for its changes. Does nothing if a later run has
    /// begun, because an eviction may be reported long after it happened.
    pub(crate) fn end(&self, run: NodeRun) {
        let ended =
            self.pending_updates.lock().take_if(|pending_updates| pending_updates.run == run);
        drop(ended);
        self.changed.notify_one();
    }

    /// Proposes updates. Never returns. Calls `on_evicted` for each run whose update is rejected
    /// (`Applied::Fenced`) because the leader has evicted that run.
    pub(crate) async fn serve(
        self,
        proposals: LeaderClient,
        metrics: Arc<Metrics>,
        on_evicted: impl Fn(NodeRun),
    ) {
        loop {
            let (run, update, ended) = self.next_update().await;
            let started = Instant::now();
            metrics.directory.update_changes.record(update.len() as f64);
            let applied = ended.run_until_cancelled(self.commit(&proposals, run, &update)).await;
            if applied == Some(Applied::Fenced) {
                self.end(run);
                on_evicted(run);
            }
            metrics.directory.commit_seconds.record(started.elapsed());
        }
    }

    /// Waits until an update is due, and takes it.
    async fn next_update(&self) -> (NodeRun, RunUpdate, CancellationToken) {
        loop {
            let next = match self.pending_updates.lock().as_mut() {
                Some(pending) => pending.take_due_update(),
                None => Err(None),
            };
            match next {
                Ok(next) => return next,
                Err(Some(due)) => {
                    // Look again after the timeout or a change, whichever comes first.
                    let _ = timeout_at(due.into(), self.changed.notified()).await;
                }
                Err(None) => self.changed.notified().await,
            }
        }
    }

    /// Proposes one update until its outcome is known.
    async fn commit(&self, proposals: &LeaderClient, run: NodeRun, update: &RunUpdate) -> Applied {
        let started = Instant::now();
        let mut attempts = 0_u32;
        loop {
            let command = DirectoryCommand::Update { run, update: update.clone() };
            match proposals.propose(command, PROPOSAL_TIMEOUT).await {
                Ok(Applied::Fenced) => return Applied::Fenced,
                Ok(applied) => {
                    self.on_committed(run, started.elapsed());
                    return applied;
                }
                Err(error) => {
                    attempts += 1;
                    if attempts.is_multiple_of(50) {
                        warn!(%run, number = update.number, %error, attempts, "cannot register connections");
                    }
                }
            }
            tokio::time::sleep(proposals.pacing().after_failures(RETRY_PAUSE, attempts)).await;
        }
    }

    /// Wakes the callers that have waited for the update in flight. `took` is the time that its
    /// commit took.
    fn on_committed(&self, run: NodeRun, took: Duration) {
        let mut pending = self.pending_updates.lock();
        let Some(pending) = pending.as_mut().filter(|pending| pending.run == run) else { return };
        pending.update_batcher.on_committed();
        pending.schedule.on_committed(Instant::now(), took, pending.waiting.len());

        let committed = pending.update_batcher.committed();
        while let Some((_, waiting)) =
            pending.waiting.pop_front_if(|(number, _)| *number <= committed)
        {
            // If the receiver is gone, the caller closes the connection.
            let _ = waiting.send(());
        }
    }
}

#[cfg(test)]
mod tests {
    use posthorn_types::ids::NodeId;

    use super::*;

    #[test]
    fn ending_an_earlier_run_does_not_end_the_current_one() {
        let registrar = Registrar::default();
        let run = |incarnation| NodeRun { node: NodeId(0), incarnation };
        registrar.begin(run(2));
        registrar.end(run(1));
        registrar.close(run(2), ConnectionId::from_random([1; 16]));
        assert_eq!(registrar.backlog(), 1);
        registrar.end(run(2));
        assert_eq!(registrar.backlog(), 0);
    }
}
