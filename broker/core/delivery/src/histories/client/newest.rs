//! Asks *histories* (the stored messages of topics) for the position of their newest message, on
//! behalf of this node's connections.
//!
//! A publish to a history succeeds even if the node of a member does not respond. So a connection
//! may have missed the last messages without knowing it, for example when it has just moved to this
//! node. Only the history can say so. If the connection turns out to be behind, it begins to read
//! the missing messages.
//!
//! Many connections may ask for the same topic at once. They share one read, as long as that read
//! has not been sent yet.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_types::message::history::{Position, Start};
use posthorn_types::message::outcome::DeliverError;
use posthorn_types::message::topic::Topic;
use posthorn_types::sync::Mutex;

use crate::histories::client::HistoryClient;
use crate::histories::client::primaries::READ_RETRY_TIME_MAX;
use crate::histories::client::readers::Readers;
use crate::host::{BoxThen, Host, Then};
use crate::local::LocalConnections;
use crate::local::handle::Handle;
use crate::tally::Tally;

/// The most reads that this node has in flight.
const CONCURRENT_MAX: usize = 64;

/// Reads the newest positions of histories for this node's connections.
pub(crate) struct NewestPositions<H: Host> {
    host: Arc<H>,
    local: Arc<LocalConnections<H>>,
    pub(crate) history: Arc<HistoryClient<H>>,
    pub(crate) readers: Arc<Readers<H>>,
    state: Mutex<NewestReads>,
}

/// The reads of newest positions that wait or are in flight.
#[derive(Default)]
struct NewestReads {
    /// The callers of each unsent read. They get `None` if the topic has no history. Their number
    /// is bounded by the calls in progress, and by the topics of all connections.
    waiting: BTreeMap<Topic, Vec<BoxThen<Option<Position>>>>,
    /// The topics whose read has not begun, oldest first, each with the deadline of its read.
    queue: VecDeque<(Topic, Instant)>,
    /// The number of reads in flight.
    in_flight: usize,
}

impl<H: Host> NewestPositions<H> {
    pub(crate) fn new(
        host: &Arc<H>,
        local: &Arc<LocalConnections<H>>,
        history: &Arc<HistoryClient<H>>,
        readers: &Arc<Readers<H>>,
    ) -> Arc<Self> {
        Arc::new(NewestPositions {
            host: host.clone(),
            local: local.clone(),
            history: history.clone(),
            readers: readers.clone(),
            state: Mutex::default(),
        })
    }

    /// Reads the newest positions of these topics' histories, and calls `then` with them. The
    /// connection begins to catch up wherever it is behind.
    ///
    /// A topic without a history gets no position. The position is `Position::unknown` if the node
    /// that stores the history does not respond.
    pub(crate) fn find(
        self: &Arc<Self>,
        handle: &Arc<Handle<H>>,
        topics: Vec<Topic>,
        then: impl Then<Vec<Position>>,
    ) {
        let positions = Tally::new(Vec::new(), then);
        for topic in topics {
            let positions = positions.split();
            let readers = self.readers.clone();
            let handle = handle.clone();
            self.queue_read(topic.clone(), move |newest| {
                // A connection that has left the topic meanwhile needs no messages.
                let needs_reader = handle.with(|session, _| {
                    !session.profile.has_left(&handle.info, &topic.audience)
                        && newest.is_some_and(|newest| session.on_newest(&topic.audience, newest))
                });
                if needs_reader {
                    readers.catch_up(&topic, vec![handle]);
                }
                positions.add(|found| found.extend(newest));
            });
        }
        positions.finish();
    }

    /// Lets a connection that has moved to this node catch up. It may have missed the last messages
    /// of any history.
    pub(crate) fn on_taken_over(self: &Arc<Self>, handle: &Arc<Handle<H>>) {
        // Catch up with the histories that the session follows.
        self.readers.read_again(handle, |_| true);
        // A session *follows* a history if it tracks its position in it.
        let unfollowed = handle.with(|session, _| {
            let audiences = session.profile.audiences(&handle.info).into_iter();
            let topics = audiences.map(|audience| handle.topic(audience));
            topics.filter(|topic| !session.follows(topic.id())).collect::<Vec<_>>()
        });

        // A topic that the session does not follow may have got its history after the connection
        // joined.
        let new_histories =
            unfollowed.into_iter().filter(|topic| self.local.rules.is_new_history(topic));
        self.find(handle, new_histories.collect(), drop);
    }

    /// Adds a caller to the unsent read of a topic, or queues a new read.
    fn queue_read(self: &Arc<Self>, topic: Topic, then: impl Then<Option<Position>>) {
        let deadline = self.host.now() + READ_RETRY_TIME_MAX;
        let mut state = self.state.lock();
        if !state.waiting.contains_key(&topic) {
            state.queue.push_back((topic.clone(), deadline));
        }
        state.waiting.entry(topic).or_default().push(Box::new(then));
        drop(state);
        self.schedule_reads();
    }

    /// Begins queued reads, up to the limit.
    fn schedule_reads(self: &Arc<Self>) {
        let mut state = self.state.lock();
        while state.in_flight < CONCURRENT_MAX
            && let Some((topic, deadline)) = state.queue.pop_front()
        {
            state.in_flight += 1;
            let this = self.clone();
            self.host.after(Duration::ZERO, move || this.send_read(topic, deadline));
        }
    }

    /// Reads the newest position of a topic for all callers so far. Later callers need a new read.
    fn send_read(self: Arc<Self>, topic: Topic, deadline: Instant) {
        let waiting = self.state.lock().waiting.remove(&topic).unwrap_or_default();
        let id = topic.id();
        // An empty page also says where the history ends.
        let messages_max = 0;
        self.history.clone().read(topic, Start::Last(0), messages_max, deadline, move |page| {
            let newest = match page {
                Ok(page) => Some(page.from.at(page.last)),
                // The topic has no history.
                Err(DeliverError::History(_)) => None,
                Err(_) => Some(Position::unknown(id)),
            };
            self.notify_callers(waiting, newest);
        });
    }

    /// Passes the result of a read to its callers, and then begins further reads.
    ///
    /// The callers change sessions, and each change is replicated to the session's standby node. So
    /// they are called in *slices* (batches), only as fast as the standbys keep up.
    fn notify_callers(
        self: Arc<Self>,
        callers: Vec<BoxThen<Option<Position>>>,
        newest: Option<Position>,
    ) {
        let scanner = self.local.repairing.clone();
        scanner.clone().schedule_slice(Box::new(move |()| {
            let notify = move |(): &mut (), then: BoxThen<_>| then(newest);
            scanner.fold(callers.into_iter(), (), notify, move |()| {
                self.state.lock().in_flight -= 1;
                self.schedule_reads();
            });
        }));
    }

    /// The number of reads that are queued or in flight.
    pub(crate) fn len(&self) -> usize {
        let state = self.state.lock();
        state.in_flight + state.queue.len()
    }
}
