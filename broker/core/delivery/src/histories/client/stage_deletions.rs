//! Deletes all *histories* (stored messages of topics) of a *stage* (one instance of an API, such
//! as `chat/prod`) that is being removed.
//!
//! The histories are spread over *partitions*. A *primary* node stores each partition, and
//! replicates it to a *standby*. Each request goes to one primary, for one page of the histories in
//! one partition. Only one request is in flight at a time, so that a stage with many histories does
//! not flood the standbys.

use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_cluster::directory::assignments::PartitionId;
use posthorn_types::ids::NodeRun;
use posthorn_types::message::outcome::DeliverError;
use posthorn_types::message::topic::Topic;

use crate::host::{BoxThen, Host};
use crate::peers::Peers;
use crate::peers::rpc::{Rpc, StageDeletion, Verdict};
use crate::settings::{CHANGE_TIMEOUT, RETRY_PAUSE};

/// The most histories of one request. Their names fit into a response between nodes.
pub(crate) const PAGE_MAX: usize = 64;

/// Asks the primaries of all partitions to delete the histories of a stage.
pub struct StageDeletions<H: Host> {
    host: Arc<H>,
    peers: Arc<Peers<H>>,
}

/// The progress of one call of [`StageDeletions::delete_all`].
struct DeletionJob {
    /// The requests that are still to be sent. The last one is next.
    unsent: Vec<StageDeletion>,
    deadline: Instant,
    then: BoxThen<Result<(), DeliverError>>,
}

impl<H: Host> StageDeletions<H> {
    pub(crate) fn new(host: &Arc<H>, peers: &Arc<Peers<H>>) -> Arc<Self> {
        Arc::new(StageDeletions { host: host.clone(), peers: peers.clone() })
    }

    /// Deletes all histories of a deployed stage that is being removed. `stage` is the topic that
    /// stands for the whole stage.
    ///
    /// The caller must first bring this node's replica of the directory up to date. Otherwise the
    /// replica may not know all partitions that are in use.
    pub fn delete_all(
        self: &Arc<Self>,
        stage: &Topic,
        deadline: Instant,
        then: BoxThen<Result<(), DeliverError>>,
    ) {
        let first_pages = (0..=PartitionId::MAX).map(|id| StageDeletion {
            partition: id.into(),
            after: Some(stage.into()),
            deletes: true,
        });
        self.clone().send_next(DeletionJob { unsent: first_pages.collect(), deadline, then });
    }

    /// Sends the job's next request, or completes the job if none is left.
    fn send_next(self: Arc<Self>, mut job: DeletionJob) {
        while let Some(request) = job.unsent.pop() {
            // A partition with neither a primary nor a standby has no histories.
            if let Some(keeper) = self.keeper(&request) {
                self.send(keeper, request, job);
                return;
            }
        }
        (job.then)(Ok(()));
    }

    /// Returns the node that stores a request's partition: its primary, or else its standby.
    fn keeper(&self, request: &StageDeletion) -> Option<NodeRun> {
        let id = PartitionId::try_from(request.partition).ok()?;
        let assignment = self.host.directory(|directory| directory.assignment(id));
        assignment.primary.or(assignment.standby)
    }

    /// Sends one request, and then goes on with the job. A failed request is repeated until the
    /// job's deadline.
    fn send(self: Arc<Self>, keeper: NodeRun, request: StageDeletion, mut job: DeletionJob) {
        // Requests with the same lane arrive in order.
        let lane = request.partition.into();
        let rpc = Rpc::StageDeletion(request.clone());
        self.peers.clone().call_unless_silent(keeper, lane, rpc, CHANGE_TIMEOUT, move |reply| {
            let pause = match reply {
                Ok(mut reply) if reply.verdict() == Verdict::Done => {
                    // Only a full page can have a successor.
                    if reply.deleted.len() == PAGE_MAX {
                        job.unsent.push(StageDeletion { after: reply.deleted.pop(), ..request });
                    }
                    Duration::ZERO
                }
                _ if self.host.now() + RETRY_PAUSE >= job.deadline => {
                    (job.then)(Err(DeliverError::NO_PRIMARY));
                    return;
                }
                _ => {
                    job.unsent.push(request);
                    RETRY_PAUSE
                }
            };
            self.host.clone().after(pause, move || self.send_next(job));
        });
    }
}
