//! Fetches stored messages for the connections that have joined a topic with a history, or have
//! fallen behind.
//!
//! A *history* stores the recent messages of a topic at one node, its *primary*. A connection that
//! has joined such a topic *follows* its history. New messages normally reach it by broadcast. But
//! a connection that joins needs a first *position* in the history, and one that has missed a
//! broadcast must fetch the missing messages.
//!
//! A *reader* does that for one connection and one topic. It fetches *pages* of messages, and
//! queues them in the connection's *session* (its queues and state), until the connection has
//! caught up. Messages that a slow client cannot take yet go into the session's *waitlist*. The
//! reader pauses until the session wants another page.
//!
//! Readers that want the same page share one read. A reader joins only a read that has not been
//! sent yet, because an earlier read could lack the newest message that this reader has missed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_cluster::directory::assignments::{PartitionId, partition_of};
use posthorn_session::Session;
use posthorn_session::histories::follows::ReaderId;
use posthorn_session::histories::page::{Page, PageRead, ReaderStep, WantedPage};
use posthorn_session::messages::outgoing::{Encodings, Outgoing};
use posthorn_types::backoff::Backoff;
use posthorn_types::message::outcome::{CommandOutcome, DeliverError, Outcome};
use posthorn_types::message::topic::{Audience, Topic, TopicId};
use posthorn_types::sync::Mutex;

use crate::histories::client::HistoryClient;
use crate::host::{DeliveryEvent, Host, Responder, Then};
use crate::local::LocalConnections;
use crate::local::handle::Handle;
use crate::settings::{CHANGE_TIMEOUT, RETRY_PAUSE};
use crate::tally::Tally;

/// The most reads that this node has in flight.
const READS_IN_FLIGHT_MAX: usize = 64;
const PAGE_MESSAGES_MAX: u32 = 500;
/// The pauses before a waiting reader checks again whether its client can take more.
const BACKOFF: Backoff = Backoff::from_millis(5, 320);
/// How many bytes of a history a slow client's waitlist keeps. The client gets these messages even
/// if it is then removed from the group, or if they expire from a short history.
const WAITLIST_BYTES: usize = 256 * 1024;
/// Queueing this many messages of a page counts as much work as one more reader in a slice.
const MESSAGES_PER_UNIT_OF_WORK: usize = 8;

/// Runs the readers of this node's connections.
pub(crate) struct Readers<H: Host> {
    host: Arc<H>,
    local: Arc<LocalConnections<H>>,
    history: Arc<HistoryClient<H>>,
    state: Mutex<ReadQueue<H>>,
}

/// The reads of pages that wait or are in flight.
struct ReadQueue<H: Host> {
    /// The unsent reads, each with the readers that share it. This needs no limit of its own,
    /// because the connections follow a limited number of topics.
    waiting: BTreeMap<(Topic, WantedPage), Vec<HistoryReader<H>>>,
    /// The keys of `waiting`, oldest first.
    order: VecDeque<(Topic, WantedPage)>,
    in_flight: usize,
    /// For each partition (a set of histories with the same primary): its term at the last call of
    /// `review`, if it had a primary. The *term* grows with each new primary.
    terms: BTreeMap<PartitionId, Option<u64>>,
}

/// Fetches the pages of one history for one connection.
struct HistoryReader<H: Host> {
    handle: Arc<Handle<H>>,
    /// The request to join the topic, if it still waits for the connection's first position, and
    /// its deadline. A request for several topics shares one tally, which combines their outcomes.
    join: Option<(Tally<Outcome>, Instant)>,
    /// The reader's ID in the session, which it gets before its first read.
    id: Option<ReaderId>,
}

/// A page on its way to the readers that have shared its read.
struct SharedPage {
    topic: Topic,
    wanted: WantedPage,
    page: Page,
    /// A cache of encodings for each message of the page.
    encodings: Vec<Encodings>,
    /// The number of readers that get the page.
    sharers: usize,
}

impl<H: Host> Readers<H> {
    pub(crate) fn new(
        host: &Arc<H>,
        local: &Arc<LocalConnections<H>>,
        history: &Arc<HistoryClient<H>>,
    ) -> Arc<Self> {
        Arc::new(Readers {
            host: host.clone(),
            local: local.clone(),
            history: history.clone(),
            state: Mutex::new(ReadQueue {
                waiting: BTreeMap::new(),
                order: VecDeque::new(),
                in_flight: 0,
                terms: BTreeMap::new(),
            }),
        })
    }

    /// Whether the connection still lacks its first position in a history for which `is_wanted` is
    /// true, so that [`Readers::begin_reading`] has something to do.
    pub(crate) fn lacks_position(
        &self,
        handle: &Handle<H>,
        is_wanted: impl Fn(&Audience) -> bool,
    ) -> bool {
        !followed_topics(handle, |_, audience, has_position| !has_position && is_wanted(audience))
            .is_empty()
    }

    /// Finds a connection's first position in each history that it has joined, and for which
    /// `is_wanted` is true. Publishers must already know of these joins.
    ///
    /// Calls `then` once the positions would also survive a move of the connection to another node.
    pub(crate) fn begin_reading(
        self: &Arc<Self>,
        handle: &Arc<Handle<H>>,
        is_wanted: impl Fn(&Audience) -> bool,
        then: impl Then<Outcome>,
    ) {
        let joined = followed_topics(handle, |_, audience, has_position| {
            !has_position && is_wanted(audience)
        });
        if joined.is_empty() {
            then(Ok(()));
            return;
        }

        let joiner = handle.clone();
        let tally = Tally::new(Ok(()), move |outcome: Outcome| {
            // If another node stands by to take the connection over, wait until it has the
            // positions too.
            let then =
                Box::new(move |confirmed: CommandOutcome| then(outcome.and(confirmed.map(drop))));
            joiner.with(|session, out| session.confirm(then, out));
        });

        // If the history's partition has never been used, it takes several changes of the cluster's
        // directory to assign nodes to it.
        let deadline = self.host.now() + 3 * CHANGE_TIMEOUT;
        for topic in joined {
            let reader = HistoryReader {
                join: Some((tally.split(), deadline)),
                ..HistoryReader::new(handle.clone())
            };
            self.read_for(&topic, [reader]);
        }
        tally.finish();
    }

    /// Starts readers for connections that lag behind a history, and must fetch messages from it.
    pub(crate) fn catch_up(self: &Arc<Self>, topic: &Topic, handles: Vec<Arc<Handle<H>>>) {
        if handles.is_empty() {
            return;
        }

        // Begin later, because the caller may hold the topic's lock.
        let this = self.clone();
        let topic = topic.clone();
        let readers = handles.into_iter().map(HistoryReader::new);
        self.host.after(Duration::ZERO, move || this.read_for(&topic, readers));
    }

    /// Starts readers for a connection's topics for which `may_have_missed` is true, because the
    /// connection may have missed their last messages.
    pub(crate) fn read_again(
        self: &Arc<Self>,
        handle: &Arc<Handle<H>>,
        may_have_missed: impl Fn(TopicId) -> bool,
    ) {
        for topic in followed_topics(handle, |id, _, _| may_have_missed(id)) {
            let needs_reader = handle.with(|session, _| session.on_doubt(topic.id()));
            if needs_reader {
                self.read_for(&topic, [HistoryReader::new(handle.clone())]);
            }
        }
    }

    /// Lets connections read again from the histories whose primary has changed since the last
    /// call. The former primary may not have delivered its last messages, or its histories may be
    /// lost.
    pub(crate) fn review(self: &Arc<Self>) {
        let terms: BTreeMap<_, _> = self.host.directory(|directory| {
            let partitions = directory.partitions();
            partitions
                .map(|(id, assignment)| (id, assignment.primary.map(|_| assignment.term)))
                .collect()
        });
        let before = std::mem::replace(&mut self.state.lock().terms, terms.clone());
        // A partition that was unknown counts as being in its first term, which is no change.
        let first_term = Some(1);
        let has_changed = |id: &PartitionId| {
            terms.get(id).is_some_and(|term| term != before.get(id).unwrap_or(&first_term))
        };
        let changed: BTreeSet<_> = terms.keys().copied().filter(has_changed).collect();

        if !changed.is_empty() {
            let this = self.clone();
            self.local.for_each(move |handle| {
                this.read_again(&handle, |topic| changed.contains(&partition_of(topic)));
            });
        }
    }

    /// Like `read_or_wait`, with the shortest pause.
    fn read_for(
        self: &Arc<Self>,
        topic: &Topic,
        readers: impl IntoIterator<Item = HistoryReader<H>>,
    ) {
        self.read_or_wait(topic, readers, 0);
    }

    /// Queues a read for each reader whose session wants a page. The readers that must wait share a
    /// timer, and try again after a pause.
    fn read_or_wait(
        self: &Arc<Self>,
        topic: &Topic,
        readers: impl IntoIterator<Item = HistoryReader<H>>,
        retries: u32,
    ) {
        let topic_id = topic.id();
        let now = self.host.now();
        // If the history keeps only its newest message, a slow client needs no older ones.
        let wants_only_newest =
            self.local.rules.rule_for(topic).is_some_and(|rule| rule.retention.messages_max <= 1);
        let waitlist_bytes = if wants_only_newest { 0 } else { WAITLIST_BYTES };

        let mut postponed = Vec::new();
        for mut reader in readers {
            let wanted = match reader.begin_read(now, topic_id, waitlist_bytes) {
                Ok(wanted) => wanted,
                Err(ReaderStep::Stop) => {
                    reader.stop();
                    continue;
                }
                Err(_) => {
                    // The session cannot take a page yet. The join need not wait for that.
                    reader.complete_join(Ok(()));
                    postponed.push(reader);
                    continue;
                }
            };
            let ReadQueue { waiting, order, .. } = &mut *self.state.lock();
            let sharers = waiting.entry((topic.clone(), wanted)).or_insert_with_key(|key| {
                order.push_back(key.clone());
                Vec::new()
            });
            sharers.push(reader);
        }

        if !postponed.is_empty() {
            let this = self.clone();
            let topic = topic.clone();
            let retry = move || this.read_or_wait(&topic, postponed, retries + 1);
            self.host.after(BACKOFF.pause(retries), retry);
        }
        self.send_reads();
    }

    /// Begins queued reads, up to the limit.
    fn send_reads(self: &Arc<Self>) {
        let mut state = self.state.lock();
        while state.in_flight < READS_IN_FLIGHT_MAX
            && let Some(key) = state.order.pop_front()
        {
            let readers = state.waiting.remove(&key).unwrap_or_default();
            let (topic, wanted) = key;
            state.in_flight += 1;
            let this = self.clone();
            self.host.after(Duration::ZERO, move || this.send_read(topic, wanted, readers));
        }
    }

    /// Reads one page, and passes it or the failure to the readers that share it.
    fn send_read(
        self: Arc<Self>,
        topic: Topic,
        wanted: WantedPage,
        readers: Vec<HistoryReader<H>>,
    ) {
        // Use a short deadline. Otherwise reads of a history without a primary would keep their
        // places among the reads in flight, and hold up the others.
        let deadline = self.host.now() + RETRY_PAUSE;
        let history = self.history.clone();
        history.read(topic.clone(), wanted.clone(), PAGE_MESSAGES_MAX, deadline, move |page| {
            self.state.lock().in_flight -= 1;
            match page {
                // Discard the page if this node has lost its *lease*, because the cluster may then
                // have evicted it. A connection could have been removed from the group without this
                // node knowing, and the page could have messages from after that removal.
                Ok(_) if !self.host.lease_status().is_held => {
                    self.on_read_failed(topic, DeliverError::NO_QUORUM, readers);
                }
                Ok(page) => {
                    let encodings = page.messages.iter().map(|_| Encodings::default()).collect();
                    let sharers = readers.len();
                    self.on_page(SharedPage { topic, wanted, page, encodings, sharers }, readers);
                }
                Err(error) => self.on_read_failed(topic, error, readers),
            }
            self.send_reads();
        });
    }

    /// Gives a page to its readers, a slice of them at a time, so that other work can run in
    /// between. The longer the page is, the fewer readers a slice has.
    fn on_page(self: &Arc<Self>, shared: SharedPage, mut readers: Vec<HistoryReader<H>>) {
        let work_per_reader = 1 + shared.page.messages.len() / MESSAGES_PER_UNIT_OF_WORK;
        let slice_len = self.local.slices.size.div_ceil(work_per_reader);
        self.queue_page(&shared, readers.split_off(readers.len().saturating_sub(slice_len)));
        if !readers.is_empty() {
            let this = self.clone();
            self.local.paced.schedule_slice(Box::new(move |()| this.on_page(shared, readers)));
        }
    }

    /// Queues the messages of a page in the sessions of these readers, and begins their next reads.
    fn queue_page(self: &Arc<Self>, shared: &SharedPage, readers: Vec<HistoryReader<H>>) {
        let SharedPage { ref topic, ref wanted, ref page, ref encodings, sharers } = *shared;
        let messages = page.messages.iter().zip(encodings).map(|((post, _), encodings)| {
            let cache = if sharers > 1 { Some(encodings) } else { None };
            Outgoing::for_topic(post, topic, None).shared_by(sharers, cache)
        });
        let outgoing: Vec<_> = messages.collect();

        let now = self.host.now();
        let mut continuing = Vec::new();
        for mut reader in readers {
            let handle = reader.handle.clone();
            let observer = |outgoing: &Outgoing<'_>, accepted| {
                self.host.on_queued(&handle, outgoing, accepted)
            };
            let connection = handle.info.connection;
            let read = PageRead { connection, topic, asked: wanted, page, outgoing: &outgoing };
            let (next_step, reported_gap, progress, has_position) = handle.with(|session, out| {
                let (next_step, reported_gap) = if reader.is_needed(session, page.from.topic) {
                    session.on_page(now, read, &observer, out)
                } else {
                    (ReaderStep::Stop, None)
                };
                (next_step, reported_gap, session.progress(), session.has_begun(page.from.topic))
            });

            if let Some(gap) = reported_gap {
                self.host.on_event(DeliveryEvent::Missed(gap));
            }
            if has_position {
                reader.complete_join(Ok(()));
            }
            match next_step {
                ReaderStep::Stop => reader.stop(),
                // `read_for` asks the session again, and postpones the readers that must wait.
                ReaderStep::Read | ReaderStep::Wait => continuing.push(reader),
                // Even the waitlist is full.
                ReaderStep::Full => self.clone().wait_for_capacity(topic.clone(), reader, progress),
            }
        }
        self.read_for(topic, continuing);
    }

    /// Repeats a failed read after a pause. If the topic no longer has a history, its connections
    /// stop following it instead.
    fn on_read_failed(
        self: &Arc<Self>,
        topic: Topic,
        error: DeliverError,
        mut readers: Vec<HistoryReader<H>>,
    ) {
        if readers.len() > self.local.slices.size {
            // Handle one slice of the readers now, and the rest later.
            let this = self.clone();
            let topic = topic.clone();
            let mut rest = readers;
            readers = rest.split_off(rest.len() - self.local.slices.size);
            self.host.after_yield(move || this.on_read_failed(topic, error, rest));
        }

        let now = self.host.now();
        if let DeliverError::History(_) = error {
            // The settings have changed, and the topic no longer has a history.
            for mut reader in readers {
                reader.handle.with(|session, out| {
                    session.end_follow(now, &topic, out);
                    session.profile.follows_mut().remove(&topic.audience);
                    // A closing connection may be waiting for this history, so wake its task.
                    if session.is_catching_up() {
                        out.wakes = true;
                    }
                });
                reader.complete_join(Ok(()));
            }
            return;
        }

        let this = self.clone();
        for reader in &mut readers {
            reader.fail_late_join(now, DeliverError::NO_PRIMARY);
        }
        self.host.after(RETRY_PAUSE, move || this.read_for(&topic, readers));
    }

    /// Lets a reader continue once its client has taken some messages, or once the reader is no
    /// longer needed.
    ///
    /// `progress` is the result of `Session::progress` after the last page. That result changes
    /// whenever the client takes a message, and is `None` if no message waits.
    fn wait_for_capacity(
        self: Arc<Self>,
        topic: Topic,
        reader: HistoryReader<H>,
        progress: Option<(u64, usize)>,
    ) {
        self.host.clone().after(BACKOFF.max, move || {
            let may_continue = |session: &Session<_>| {
                progress.is_none()
                    || session.progress() != progress
                    || !session.reads(topic.id())
                    || !reader.is_needed(session, topic.id())
            };
            if reader.handle.read(may_continue) {
                self.read_for(&topic, [reader]);
            } else {
                self.wait_for_capacity(topic, reader, progress);
            }
        });
    }

    /// The number of reads that are queued or in flight.
    pub(crate) fn len(&self) -> usize {
        let state = self.state.lock();
        state.in_flight + state.order.len()
    }
}

impl<H: Host> HistoryReader<H> {
    fn new(handle: Arc<Handle<H>>) -> HistoryReader<H> {
        HistoryReader { handle, join: None, id: None }
    }

    /// Returns the page that the session wants now, or else what the reader must do instead of a
    /// read.
    fn begin_read(
        &mut self,
        now: Instant,
        topic: TopicId,
        waitlist_bytes: usize,
    ) -> Result<WantedPage, ReaderStep> {
        self.handle.clone().with(|session, out| {
            if self.id.is_none() {
                self.id = Some(session.add_reader(now, topic));
            }
            if self.is_needed(session, topic) {
                session.begin_read(now, topic, waitlist_bytes, out)
            } else {
                Err(ReaderStep::Stop)
            }
        })
    }

    /// Whether the session still needs this reader. A newer reader for the same topic replaces this
    /// one, unless this one's join still waits for a position.
    fn is_needed(&self, session: &Session<Responder>, topic: TopicId) -> bool {
        self.id.is_some_and(|id| session.has_reader(topic, id))
            || (self.join.is_some() && !session.has_begun(topic))
    }

    /// Passes an outcome to the join that waits for this reader, if there is one.
    fn complete_join(&mut self, outcome: Outcome) {
        if let Some((tally, _)) = self.join.take() {
            tally.add(|combined| *combined = combined.and(outcome));
        }
    }

    /// Ends this reader, for example because the connection has left the topic. Its join fails if
    /// the connection has ended.
    fn stop(&mut self) {
        let outcome = if self.handle.is_over() { Err(DeliverError::Gone) } else { Ok(()) };
        self.complete_join(outcome);
    }

    /// Fails the join if its deadline has passed. The reader itself goes on.
    fn fail_late_join(&mut self, now: Instant, error: DeliverError) {
        if self.join.as_ref().is_some_and(|(_, deadline)| now >= *deadline) {
            self.complete_join(Err(error));
        }
    }
}

/// Returns the topics whose history a connection follows, and for which `is_wanted` is true. The
/// last argument of `is_wanted` says whether the connection already has a position in that history.
fn followed_topics<H: Host>(
    handle: &Handle<H>,
    is_wanted: impl Fn(TopicId, &Audience, bool) -> bool,
) -> Vec<Topic> {
    handle.read(|session| {
        let topics = session.profile.follows().into_iter().flat_map(|follows| follows.topics());
        let wanted =
            topics.filter(|(id, audience, has_position)| is_wanted(*id, audience, *has_position));
        wanted.map(|(_, audience, _)| handle.topic(audience.clone())).collect()
    })
}
