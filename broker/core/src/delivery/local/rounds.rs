//! Applies requests to the members of large topics: in slices, on several threads, and without a lock that joins need.
//!
//! * A topic has one *round* at a time, which applies its waiting requests to a snapshot of its members. So each member gets
//!   the requests in the order of their arrival, whichever thread has its slice.
//! * A request is answered after its last slice. To its sender, the wait is the same as a slow network.
//! * A slice that has sent records waits for the standbys.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use posthorn_types::message::topic::Topic;
use posthorn_types::sync::Mutex;

use crate::delivery::host::{Host, Then};
use crate::delivery::local::handle::Handle;
use crate::delivery::local::member_set::{IntoMembers, MemberSet};
use crate::delivery::local::slices::Slices;
use crate::delivery::local::topic_members::Members;
use crate::delivery::local::wakes::Wakes;
use crate::delivery::tally::Tally;

/// Limits for the requests of one round. A member gets them together, and needs room for them.
const ROUND_REQUESTS_MAX: usize = 16;
const ROUND_BYTES_MAX: usize = 16 * 1024;
/// Limits for the requests that wait for a topic. Publishers are slowed long before, unless they do not wait for answers.
const WAITING_BYTES_MAX: usize = 256 * 1024 * 1024;
const WAITING_MAX: usize = 64 * 1024;
/// For the expected wait. It is half the time for which connections and their copies recognize a published message.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// On a busy node, a turn has one more slice for each such time that it has waited. Otherwise a round could take minutes.
const WAIT_PER_SLICE: Duration = Duration::from_millis(20);
const SLICES_PER_TURN_MAX: usize = 6;
/// A topic with up to this many slices gets the longest turns while its members wait to write. Each then writes more at once.
const HURRIED_SLICES_MAX: usize = 32;

/// A request for the members of a topic.
pub(crate) trait Visit<H: Host>: Send + Sync {
    fn payload_bytes(&self) -> usize;

    /// Called for each slice of `total` members. They may have left meanwhile.
    fn visit(&self, slice: &[Arc<Handle<H>>], total: usize, wakes: &mut Wakes<H>);

    /// `behind` is how long the request or the writing of its members had to wait.
    fn finish(self: Box<Self>, behind: Duration);
}

pub(crate) struct Rounds<H: Host> {
    host: Arc<H>,
    members: Arc<Members<H>>,
    with_standbys: Arc<Slices<H>>,
    workers: usize,
    /// The topics with a round in progress.
    topics: Mutex<BTreeMap<Topic, Queue<H>>>,
    /// Their number. It is usually 0, and then the lock is not taken.
    count: AtomicUsize,
}

struct Queue<H: Host> {
    waiting: VecDeque<(Instant, Box<dyn Visit<H>>)>,
    bytes: usize,
    /// The number of requests whose round has begun.
    begun: usize,
    /// When the current round began, and how long the one before has taken.
    round: (Instant, Duration),
    /// Callers that wait until this many requests are finished.
    watchers: VecDeque<(usize, Tally<()>)>,
}

/// The last thread that lets go of it finishes it.
struct Round<H: Host> {
    topic: Topic,
    visits: Vec<Box<dyn Visit<H>>>,
    total: usize,
    unclaimed: Mutex<IntoMembers<H>>,
    behind: Mutex<Duration>,
}

impl<H: Host> Rounds<H> {
    pub(super) fn new(
        host: &Arc<H>,
        members: &Arc<Members<H>>,
        with_standbys: &Arc<Slices<H>>,
        workers: usize,
    ) -> Arc<Self> {
        Arc::new(Rounds {
            host: host.clone(),
            members: members.clone(),
            with_standbys: with_standbys.clone(),
            workers,
            topics: Mutex::default(),
            count: AtomicUsize::new(0),
        })
    }

    /// The members, if the caller can visit them at once: they are few, and no earlier request waits for them.
    pub(crate) fn few_members(&self, topic: &Topic) -> Option<MemberSet<H>> {
        if self.len() > 0 && self.topics.lock().contains_key(topic) {
            return None;
        }
        self.members.few_of(topic, self.with_standbys.size)
    }

    pub(crate) fn is_full(&self, topic: &Topic) -> bool {
        self.len() > 0
            && self.topics.lock().get(topic).is_some_and(
                |Queue { waiting, bytes, round: (began, last), .. }| {
                    let rounds = (waiting.len() / ROUND_REQUESTS_MAX)
                        .max(bytes / ROUND_BYTES_MAX)
                        .min(waiting.len());
                    // The publishers' windows let this many in, however slow the node is.
                    let is_late = waiting.len() > 2 * ROUND_REQUESTS_MAX
                        && (self.host.now() - *began).max(*last) * rounds as u32 > WAIT_MAX;
                    is_late || waiting.len() >= WAITING_MAX || *bytes >= WAITING_BYTES_MAX
                },
            )
    }

    pub(crate) fn push(self: &Arc<Self>, topic: &Topic, visit: Box<dyn Visit<H>>) {
        let mut topics = self.topics.lock();
        let queue = topics.entry(topic.clone()).or_insert_with(|| {
            self.count.fetch_add(1, Ordering::SeqCst);
            let (this, topic) = (self.clone(), topic.clone());
            self.host.later(move || this.begin_round(topic));
            Queue {
                waiting: VecDeque::new(),
                bytes: 0,
                begun: 0,
                round: (self.host.now(), Duration::ZERO),
                watchers: VecDeque::new(),
            }
        });
        queue.bytes += visit.payload_bytes();
        queue.waiting.push_back((self.host.now(), visit));
    }

    /// Continues once all requests for an API that have arrived so far are applied.
    pub(crate) fn when_applied(&self, api: &str, then: impl Then<()>) {
        let all = Tally::new((), then);
        for (_, queue) in self.topics.lock().iter_mut().filter(|(topic, _)| *topic.api == *api) {
            queue.watchers.push_back((queue.begun + queue.waiting.len(), all.split()));
        }
        all.finish();
    }

    pub(crate) fn len(&self) -> usize {
        self.count.load(Ordering::SeqCst)
    }

    fn begin_round(self: &Arc<Self>, topic: Topic) {
        let mut topics = self.topics.lock();
        let Some(queue) = topics.get_mut(&topic) else { return };
        while let Some((_, all)) = queue.watchers.pop_front_if(|(due, _)| *due <= queue.begun) {
            self.host.after(Duration::ZERO, || all.finish());
        }
        let Some((since, _)) = queue.waiting.front() else {
            topics.remove(&topic);
            self.count.fetch_sub(1, Ordering::SeqCst);
            return;
        };
        let (behind, visits) = (Mutex::new(self.host.now() - *since), queue.take_round());
        queue.round = (self.host.now(), self.host.now() - queue.round.0);
        drop(topics);
        let members = self.members.of(&topic);
        let (total, unclaimed) = (members.len(), Mutex::new(members.into_iter()));
        // Waking a thread costs as much as many visits.
        let slices = total * visits.len() / self.with_standbys.size;
        let round = Arc::new(Round { topic, visits, total, unclaimed, behind });
        for round in std::iter::repeat_n(round, (slices / 8).clamp(1, self.workers)) {
            let this = self.clone();
            self.host
                .later(move || this.work(round, MemberSet::default().into_iter(), Duration::ZERO));
        }
    }

    /// Visits the next of the members that this thread has claimed.
    fn work(self: Arc<Self>, round: Arc<Round<H>>, mut claimed: IntoMembers<H>, waited: Duration) {
        let slices =
            (1 + waited.div_duration_f32(WAIT_PER_SLICE) as usize).min(SLICES_PER_TURN_MAX);
        let size = slices * self.with_standbys.size;
        if claimed.is_empty() {
            claimed = round.unclaimed.lock().split_off(size);
        }
        // Further requests find a member in the processor's cache.
        let size = size.div_ceil(round.visits.len().div_ceil(4));
        let (slice, mut wakes) = (claimed.by_ref().take(size).collect::<Vec<_>>(), Wakes::new(0));
        if slice.is_empty() {
            let Some(Round { topic, visits, behind, .. }) = Arc::into_inner(round) else { return };
            let behind = behind.into_inner();
            visits.into_iter().for_each(|visit| visit.finish(behind));
            return self.begin_round(topic);
        }
        round.visits.iter().for_each(|visit| visit.visit(&slice, round.total, &mut wakes));
        let has_records = wakes.has_records;
        let (own, mut behind) = (wakes.finish(&self.host, &round.topic.api), round.behind.lock());
        *behind = own.max(*behind);
        drop(behind);
        let hurries = !has_records
            && !own.is_zero()
            && round.total <= HURRIED_SLICES_MAX * self.with_standbys.size;
        let (this, now) = (self.clone(), self.host.now());
        let next = move || {
            let waited = if hurries { WAIT_MAX } else { this.host.now() - now };
            this.work(round, claimed, waited);
        };
        match has_records {
            true => self.with_standbys.next(Box::new(|()| next())),
            false => self.host.later(next),
        }
    }
}

impl<H: Host> Queue<H> {
    fn take_round(&mut self) -> Vec<Box<dyn Visit<H>>> {
        let (mut visits, mut bytes) = (Vec::new(), 0);
        while visits.len() < ROUND_REQUESTS_MAX
            && bytes < ROUND_BYTES_MAX
            && let Some((_, visit)) = self.waiting.pop_front()
        {
            bytes += visit.payload_bytes();
            visits.push(visit);
        }
        self.bytes -= bytes;
        self.begun += visits.len();
        visits
    }
}
