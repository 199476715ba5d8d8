//! A queue of jobs that wait for other nodes, such as copying a connection to another node. The
//! queue has no limit of its own, because each connection has at most a few jobs.
//!
//! Starting thousands of jobs at once would block a thread, and flood the other nodes. So the queue
//! starts a few jobs in one *turn* on a thread, and then lets other work run. The next turn waits
//! until fewer jobs than the maximum are in progress, and until the [`Scanner`]'s backlogs of work
//! for other nodes have capacity.

use std::collections::VecDeque;
use std::sync::Arc;

use posthorn_types::sync::Mutex;

use crate::host::{BoxThen, Host, Then};
use crate::local::backlog::{Backlog, BacklogGuard};
use crate::local::slices::Scanner;

/// A job costs about as much as scanning this many connections.
const CONNECTIONS_PER_JOB: usize = 4;
/// The work that one turn may add to the backlogs, as a multiple of the scanner's size.
const ADDED_WORK_FACTOR: u64 = 4;

/// Starts jobs in order, with a limit on how many are in progress.
pub(crate) struct JobQueue<H: Host> {
    /// Schedules the turns.
    scanner: Arc<Scanner<H>>,
    /// Counts the jobs in progress.
    running: Arc<Backlog<H>>,
    /// How many threads may start jobs at the same time.
    threads: usize,
    queue: Mutex<WaitingJobs<H>>,
}

/// A callback that starts a job. The job counts as in progress until it drops the guard that it
/// gets.
type Job<H> = BoxThen<BacklogGuard<H>>;

struct WaitingJobs<H: Host> {
    urgent: VecDeque<Job<H>>,
    others: VecDeque<Job<H>>,
    /// The number of turns that are scheduled or in progress.
    turns: usize,
}

impl<H: Host> JobQueue<H> {
    /// Creates a queue that starts its jobs on one thread at a time.
    pub(crate) fn new(host: &Arc<H>, scanner: &Scanner<H>, running_max: usize) -> Arc<Self> {
        JobQueue::on_threads(host, scanner, running_max, 1)
    }

    /// Creates a queue that starts its jobs on up to `threads` threads at a time.
    pub(super) fn on_threads(
        host: &Arc<H>,
        scanner: &Scanner<H>,
        running_max: usize,
        threads: usize,
    ) -> Arc<Self> {
        let running = Backlog::new(host, backlog_limit(running_max));
        let queue = WaitingJobs { urgent: VecDeque::new(), others: VecDeque::new(), turns: 0 };
        Arc::new(JobQueue {
            scanner: scanner.paced_by(&running),
            running,
            threads,
            queue: Mutex::new(queue),
        })
    }

    /// Queues a job, which begins in a later turn.
    pub(crate) fn push(self: &Arc<Self>, job: impl Then<BacklogGuard<H>>) {
        self.update_and_schedule(|queue| queue.others.push_back(Box::new(job)));
    }

    /// Queues a job ahead of all that are not urgent.
    pub(crate) fn push_urgent(self: &Arc<Self>, job: impl Then<BacklogGuard<H>>) {
        self.update_and_schedule(|queue| queue.urgent.push_back(Box::new(job)));
    }

    /// Sets how many jobs may be in progress.
    pub(crate) fn set_limit(&self, running_max: usize) {
        self.running.set_limit(backlog_limit(running_max));
    }

    /// The number of jobs that have not begun.
    pub(crate) fn waiting(&self) -> usize {
        self.queue.lock().len()
    }

    /// The number of jobs that wait or are in progress. A job that is just starting may count
    /// twice.
    pub(crate) fn len(&self) -> usize {
        self.waiting() + self.running.len()
    }

    /// Changes the queue, and schedules another turn if the waiting jobs need one.
    fn update_and_schedule(self: &Arc<Self>, change: impl FnOnce(&mut WaitingJobs<H>)) {
        let mut queue = self.queue.lock();
        change(&mut queue);
        // Use a further thread only for a long queue.
        let turns_needed = queue.len().div_ceil(self.scanner.size).min(self.threads);
        if queue.turns < turns_needed {
            queue.turns += 1;
            drop(queue);
            let this = self.clone();
            self.scanner.schedule_slice(Box::new(move |()| this.take_turn()));
        }
    }

    /// Starts a few jobs, and schedules the next turn if more are waiting.
    fn take_turn(self: &Arc<Self>) {
        let jobs_max = self.scanner.size.div_ceil(CONNECTIONS_PER_JOB);
        // A single job may add thousands of updates for another node, so limit that work, too.
        let added_work_max = ADDED_WORK_FACTOR * self.scanner.size as u64;
        let work_before = self.scanner.begun();
        for _ in 0..jobs_max {
            let added_work = self.scanner.begun() - work_before;
            if !self.running.has_capacity() || added_work >= added_work_max {
                break;
            }
            // The job counts as running before it leaves the queue, so that it is never missing
            // from `len`.
            let guard = self.running.begin();
            let Some(job) = self.queue.lock().take() else { break };
            job(guard);
        }
        self.update_and_schedule(|queue| queue.turns -= 1);
    }
}

impl<H: Host> WaitingJobs<H> {
    fn take(&mut self) -> Option<Job<H>> {
        let jobs = if self.urgent.is_empty() { &mut self.others } else { &mut self.urgent };
        let job = jobs.pop_front()?;
        if jobs.is_empty() {
            // Free the memory, which may have been enough for all connections.
            *jobs = VecDeque::new();
        }
        Some(job)
    }

    fn len(&self) -> usize {
        self.urgent.len() + self.others.len()
    }
}

/// Returns the limit of a backlog that lets at most `running_max` jobs begin. A backlog that is
/// exactly at its limit still lets one more begin.
fn backlog_limit(running_max: usize) -> usize {
    running_max - 1
}
