//! The client side of histories: appends, reads and deletes messages, at whichever node stores
//! them.
//!
//! A *history* stores the recent messages of a *topic* (a group, a user or a whole stage), or the
//! latest value of each key. Each stored message is an *entry*. The settings have *rules* that say
//! which topics have a history, and its *retention*: how much it keeps. Each call goes to the
//! history's *primary*, the node that numbers its entries, where the component `partitions` handles
//! it. The call is repeated while the primary changes.
//!
//! The messages of this node for one topic travel in batches, one batch at a time. So they keep
//! their order when a batch is repeated.
//!
//! A history can span *cells*, which are linked clusters that each store it. Then each entry has a
//! *stamp*, which names the cell that has accepted the entry, and its order there. A *catch-up*
//! copies the entries that one cell lacks from another.
//!
//! Related code:
//!
//! * Reading in a session: `core/session/histories`.
//! * Which topics have a history: `rules`. After a rule was removed: `partitions/interruptions`.
//! * The last messages before a removal or a close: `core/session/histories/owed` and `closing`,
//!   `core/delivery/commands/ending`, `core/delivery/histories/client/newest`.
//! * Latest values: `core/delivery/histories/partitions/values`, `writers` and `calls`,
//!   `core/session/histories/sweep`.

mod catch_up;
pub(crate) mod entry;
pub(crate) mod newest;
mod placement;
mod primaries;
pub(crate) mod readers;
pub(crate) mod stage_deletions;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use posthorn_cluster::directory::placement::mix;
use posthorn_session::histories::page::{Page, WantedPage};
use posthorn_types::ids::{DiskId, NodeRun};
use posthorn_types::message::command::AudienceRequest;
use posthorn_types::message::history::{HistoryError, Position, Retention, Start};
use posthorn_types::message::outcome::{CellFault, DeliverError, Reached};
use posthorn_types::message::post::Stamping;
use posthorn_types::message::topic::{Topic, TopicId};
use posthorn_types::queues::outbox::Progress;
use posthorn_types::sync::Mutex;
use prost::Message as _;

use crate::cells::calls::Cells;
use crate::histories::client::catch_up::CatchUp;
use crate::histories::client::placement::PartitionCandidates;
use crate::histories::client::primaries::{BACKOFF, Primaries};
use crate::histories::rules::HistoryRules;
use crate::host::{BoxThen, Host, Then};
use crate::peers::Peers;
use crate::peers::request::BroadcastOutcome;
use crate::peers::rpc::{Appended, Call, Entry, Exchange, Reply, Shipment, Verdict};

/// A batch ends once it has this many messages, or `BATCH_BYTES_MAX`.
const BATCH_MESSAGES_MAX: usize = 256;
const BATCH_BYTES_MAX: usize = 256 * 1024;
/// The most messages that may wait for one topic. It also limits the number of topics with waiting
/// messages. Publishes of clients are exempt, because they have their own limits.
const WAITING_MAX: usize = 16 * 1024;
/// The most bytes that wait for one topic.
const WAITING_BYTES_MAX: usize = 16 * 1024 * 1024;
/// A topic is behind once this many full batches wait for its primary.
const BEHIND_BATCHES: usize = 4;
/// How long a message from another cell waits for the rule that gives its topic a history. This
/// cell learns the rule with the next probe of the other cell. The link between the cells limits
/// the number of such messages.
const RULE_WAIT_MAX: Duration = Duration::from_secs(3);
/// How often such a message looks for its rule.
const RULE_PAUSE: Duration = Duration::from_millis(50);

/// Calls the primaries of histories, at any node.
pub struct HistoryClient<H: Host> {
    host: Arc<H>,
    primaries: Arc<Primaries<H>>,
    pub catch_up: Arc<CatchUp<H>>,
    pub(crate) cells: Arc<Cells<H>>,
    pub(crate) rules: Arc<HistoryRules<H>>,
    pub(crate) candidates: Arc<PartitionCandidates<H>>,
    appends: AppendQueues,
    /// The ID of this node's data directory, which seeds `unique_number`.
    disk: DiskId,
    /// How many unique numbers this process has made.
    unique_count: AtomicU64,
}

/// The messages that wait for their primary, by topic. A topic has an entry as long as
/// `send_appends` is running for it.
#[derive(Default)]
struct AppendQueues(Mutex<BTreeMap<(TopicId, Topic), AppendQueue>>);

/// The messages that wait for the primary of one topic, and the size of their bodies.
#[derive(Default)]
struct AppendQueue {
    waiting: VecDeque<PendingAppend>,
    bytes: usize,
}

/// A message that is to be appended to a history.
struct PendingAppend {
    entry: Entry,
    deadline: Instant,
    /// Whether an earlier attempt may have reached the primary.
    may_have_arrived: bool,
    /// Whether the message ends the history, and so must wait for a catch-up from the other cells.
    needs_catch_up: bool,
    then: BoxThen<BroadcastOutcome>,
}

impl<H: Host> HistoryClient<H> {
    pub(crate) fn new(
        host: &Arc<H>,
        peers: &Arc<Peers<H>>,
        rules: &Arc<HistoryRules<H>>,
        disk: DiskId,
    ) -> Arc<Self> {
        let candidates = PartitionCandidates::new(host, peers);
        let cells = Cells::new(host, rules);
        let primaries = Arc::new(Primaries {
            host: host.clone(),
            peers: peers.clone(),
            rules: rules.clone(),
            candidates: candidates.clone(),
        });
        Arc::new(HistoryClient {
            host: host.clone(),
            catch_up: CatchUp::new(host, &cells, &primaries),
            primaries,
            cells,
            rules: rules.clone(),
            candidates,
            appends: AppendQueues::default(),
            disk,
            unique_count: AtomicU64::new(0),
        })
    }

    /// Publishes to a topic with a history. `client_run` is `None` unless a client publishes. Then
    /// it is the [`NodeRun`] to which the client is connected.
    pub(crate) fn append(
        self: &Arc<Self>,
        request: &AudienceRequest,
        retention: Retention,
        deadline: Instant,
        client_run: Option<NodeRun>,
        then: BoxThen<BroadcastOutcome>,
    ) {
        let topic = &request.topic;
        let lease = self.host.lease_status();
        let post = match request.command.post() {
            Some(post) if request.filter.is_none() && post.progress == Progress::Accepted => post,
            // A history is for all members. It cannot apply a filter, or wait for each member.
            _ => {
                then(Err(DeliverError::History(HistoryError::NotForAll)));
                return;
            }
        };
        // A history would deliver a message after its time to live. A stamped message has already
        // been accepted by another cell, so it must not be lost here.
        let is_stamped = matches!(post.stamping.as_deref(), Some(Stamping::Given(_)));
        if post.time_to_live.is_some() && !is_stamped {
            then(Err(DeliverError::History(HistoryError::NotForAll)));
            return;
        }
        if retention.keeps_values() && post.body.key().is_none() {
            then(Err(DeliverError::History(HistoryError::NeedsKey)));
            return;
        }

        let Some(run) = client_run.or(lease.known()) else {
            then(Err(DeliverError::NO_QUORUM));
            return;
        };

        let body = entry::encode(post, &request.except);
        if body.len() > entry::BYTES_MAX {
            then(Err(DeliverError::History(HistoryError::TooLarge)));
            return;
        }
        // The primary recognizes a repeated entry by its idempotency key, so each entry needs one.
        // The key need not be mixed with the topic's hash, so that is 0.
        let key = match post.idempotency_key {
            Some(key) => key.for_topic(0),
            None => self.unique_number(run),
        };

        // A stamped message comes from another cell. It keeps its stamp.
        if let Some(Stamping::Given(stamp)) = post.stamping.as_deref() {
            self.append_forwarded(topic, entry::from_post(post, key, body), stamp, deadline, then);
            return;
        }

        let queue_key = queue_key_for(topic);
        let mut queues = self.appends.0.lock();
        let is_full = match queues.get(&queue_key) {
            Some(queue) => queue.waiting.len() >= WAITING_MAX || queue.bytes >= WAITING_BYTES_MAX,
            None => queues.len() >= WAITING_MAX,
        };
        // Clients have their own limits.
        if is_full && client_run.is_none() {
            drop(queues);
            then(Err(DeliverError::BUSY));
            return;
        }

        // Without an entry for the topic, `send_appends` is not running for it.
        let is_first = !queues.contains_key(&queue_key);
        let queue = queues.entry(queue_key).or_default();
        queue.bytes += body.len();
        let entry = entry::from_post(post, key, body);
        let awaits_cells = entry.wants_stamp && post.is_last;
        queue.waiting.push_back(PendingAppend {
            entry,
            deadline,
            may_have_arrived: false,
            needs_catch_up: awaits_cells,
            then,
        });
        drop(queues);

        if is_first {
            self.clone().send_appends(topic.clone(), retention, 0);
        }
    }

    /// Handles a stamped message from another cell, whose topic has no history by the rules that
    /// this node knows. The message has waited since `since`.
    ///
    /// If it were delivered outside its history, members would get it a second time from a
    /// catch-up. So it waits for the rule. If no rule comes in time, this reports success without
    /// delivering the message, and leaves it to a later catch-up.
    pub(crate) fn append_without_rule(
        self: &Arc<Self>,
        request: AudienceRequest,
        since: Instant,
        deadline: Instant,
        then: impl Then<BroadcastOutcome>,
    ) {
        let topic = &request.topic;
        let now = self.host.now();
        let retention = self.rules.rule_for(topic).map(|rule| rule.retention);
        let may_wait = now + RULE_PAUSE < deadline.min(since + RULE_WAIT_MAX);
        // Other cells may still follow a rule that has only just lapsed here.
        match retention.or_else(|| self.rules.just_lapsed(topic)) {
            // This cell does not share the topic with other cells.
            _ if !self.cells.spans(topic) => then(Ok(Reached::default())),
            Some(retention) => self.append(&request, retention, deadline, None, Box::new(then)),
            None if may_wait => {
                let this = self.clone();
                let retry = move || this.append_without_rule(request, since, deadline, then);
                self.host.after(RULE_PAUSE, retry);
            }
            None => then(Ok(Reached::default())),
        }
    }

    /// Appends a stamped message of another cell.
    ///
    /// It bypasses this node's queue, because the primary orders such messages by their stamps. In
    /// the queue, it could block the very entry that it must follow.
    fn append_forwarded(
        &self,
        topic: &Topic,
        mut entry: Entry,
        stamp: &[u8],
        deadline: Instant,
        then: BoxThen<BroadcastOutcome>,
    ) {
        let Ok(shipment) = Shipment::decode(stamp) else {
            then(Err(DeliverError::Unknown));
            return;
        };
        entry.body = entry.body.map(|body| entry::with_stamp(shipment.newest, &body));
        let exchange = Some(Box::new(Exchange { shipment: Some(shipment), ..Exchange::default() }));
        let call = Call { entries: vec![entry], exchange, ..Call::default() };
        let id = topic.id();
        self.primaries.call_until(topic.clone(), call, deadline, move |reply| {
            then(reply.and_then(|reply| {
                // A response without an outcome for the entry has one for the whole call.
                let call_outcome = Appended::from(Err(reply.verdict()));
                to_publish_outcome(id, &reply, reply.appended.first().unwrap_or(&call_outcome))
            }));
        });
    }

    /// Whether several batches of this node wait for the topic's primary. Senders that can wait
    /// should do so.
    pub fn is_behind(&self, topic: &Topic) -> bool {
        self.appends.0.lock().get(&queue_key_for(topic)).is_some_and(|queue| {
            queue.waiting.len() >= BEHIND_BATCHES * BATCH_MESSAGES_MAX
                || queue.bytes >= BEHIND_BATCHES * BATCH_BYTES_MAX
        })
    }

    /// Sends the queued messages of a topic to its primary, one batch at a time, until none is
    /// left. `retries` counts the failed attempts in a row.
    fn send_appends(self: Arc<Self>, topic: Topic, retention: Retention, retries: u32) {
        let (mut batch, expired) = self.appends.take(&topic, self.host.now());
        for PendingAppend { may_have_arrived, then, .. } in expired {
            let error =
                if may_have_arrived { DeliverError::Unknown } else { DeliverError::NO_PRIMARY };
            then(Err(error));
        }
        if batch.is_empty() {
            return;
        }

        // A message that ends the history must follow the entries of other cells.
        let ends = batch.iter().filter(|append| append.needs_catch_up);
        if let Some(deadline) = ends.map(|end| end.deadline).max() {
            self.catch_up.clone().pull(&topic.clone(), deadline, move |unreachable| {
                // The last entry records which cells could not be reached, with one bit for each.
                let cell_bits = unreachable.iter().fold(0, |bits, cell| bits | 1 << cell.number());
                for end in batch.iter_mut().filter(|append| append.needs_catch_up) {
                    end.needs_catch_up = false;
                    end.entry.unreachable_cells = cell_bits;
                }
                let may_have_arrived = false;
                self.appends.put_back(&topic, batch, may_have_arrived);
                self.send_appends(topic, retention, retries);
            });
            return;
        }

        // The settings may change while a topic stays busy.
        let retention = self.rules.rule_for(&topic).map_or(retention, |rule| rule.retention);
        let entries = batch.iter().map(|append| append.entry.clone()).collect();
        let call = Call { topic: (&topic).into(), retention, entries, ..Call::default() };
        self.primaries.clone().call_once(&topic.clone(), call, move |reply| {
            self.on_batch_response(topic, retention, retries, batch, reply);
        });
    }

    /// Completes the messages of a batch and sends the next one, or repeats the batch after
    /// `pause`.
    fn on_batch_response(
        self: Arc<Self>,
        topic: Topic,
        retention: Retention,
        retries: u32,
        batch: Vec<PendingAppend>,
        response: Result<Reply, DeliverError>,
    ) {
        match response {
            Ok(reply) if reply.appended.len() == batch.len() => {
                let id = topic.id();
                for (append, appended) in batch.into_iter().zip(&reply.appended) {
                    (append.then)(to_publish_outcome(id, &reply, appended));
                }
            }
            // This error tells the callers that nothing was stored. So it is passed on only if no
            // earlier attempt may have arrived.
            Err(DeliverError::Overloaded)
                if !batch.iter().any(|append| append.may_have_arrived) =>
            {
                for append in batch {
                    (append.then)(Err(DeliverError::Overloaded));
                }
            }
            failed => {
                // Only `NO_PRIMARY` is taken as proof that the batch was not stored.
                let may_have_arrived = failed.err() != Some(DeliverError::NO_PRIMARY);
                self.appends.put_back(&topic, batch, may_have_arrived);
                let host = self.host.clone();
                let retry = move || self.send_appends(topic, retention, retries + 1);
                host.after(BACKOFF.pause(retries), retry);
                return;
            }
        }
        self.send_appends(topic, retention, 0);
    }

    /// Reads at most `messages_max` messages, and fewer if they are large.
    pub fn read(
        self: &Arc<Self>,
        topic: Topic,
        wanted: impl Into<WantedPage>,
        messages_max: u32,
        deadline: Instant,
        then: impl Then<Result<Page, DeliverError>>,
    ) {
        let id = topic.id();
        let WantedPage { start, after_key, window, avoids_gaps } = wanted.into();
        // A position consists of an *epoch*, which changes when a history is lost, and an offset.
        // In a call without an epoch, `offset` is the number of newest messages to read.
        let (epoch, offset) = match start {
            Start::Last(count) => (None, count.into()),
            Start::After(position) => (Some(position.epoch), position.offset),
        };
        // `window` is the reader's limit in bytes. Pages of values are smaller than that, because a
        // value may become outdated while it waits at this node. Pages of messages are larger,
        // because a message may expire while it waits in the history.
        let bytes_max = match self.rules.rule_for(&topic) {
            Some(rule) if rule.retention.keeps_values() => Some(window as u32 / 2),
            _ if epoch.is_some() => Some(window as u32 * 8),
            _ => None,
        };

        let after_key = after_key.as_deref().map(str::to_owned);
        let call = Call {
            epoch,
            offset,
            messages_max,
            after_key,
            bytes_max,
            avoids_gaps,
            ..Call::default()
        };
        self.primaries.call_until(topic, call, deadline, move |reply| {
            then(reply.map(|reply| entry::page_from_reply(id, start, reply)));
        });
    }

    /// Deletes all messages, and lets an ended history continue. Readers that have got all messages
    /// notice nothing. `key` is the call's idempotency key.
    ///
    /// Entries of other cells could arrive after the deletion, and survive it. So this fetches them
    /// first. If that fails, the caller gets an error and must repeat the deletion.
    pub fn delete(
        self: &Arc<Self>,
        topic: Topic,
        key: Option<u64>,
        deadline: Instant,
        then: impl Then<BroadcastOutcome>,
    ) {
        let call = Call { deletes: true, key, ..Call::default() };
        let this = self.clone();
        self.catch_up.pull(&topic.clone(), deadline, move |unreachable| {
            if this.host.now() >= deadline {
                then(Err(DeliverError::Unknown));
                return;
            }
            let to_outcome = move |reply: Reply| match unreachable.first() {
                Some(cell) => Err(DeliverError::cell_unavailable(*cell, CellFault::Absent)),
                None => Ok(Reached { is_repeated: reply.is_repeated, ..Reached::default() }),
            };
            this.primaries
                .call_until(topic, call, deadline, |reply| then(reply.and_then(to_outcome)));
        });
    }

    /// Returns a number other than 0 that no node has used before, as far as 64 bits allow.
    pub(crate) fn unique_number(&self, run: NodeRun) -> u64 {
        let count = self.unique_count.fetch_add(1, Ordering::Relaxed);
        mix(mix(mix(self.disk.0) ^ u64::from(run.incarnation)).wrapping_add(count)).max(1)
    }

    /// The number of topics with queued messages, plus the number of links to other cells with a
    /// catch-up. It is zero when there is no work.
    pub(crate) fn len(&self) -> usize {
        self.appends.0.lock().len() + self.catch_up.len()
    }
}

impl AppendQueues {
    /// Removes and returns the next batch, and the messages whose deadline has passed. If the batch
    /// is empty, the topic's entry is removed, so its next message starts `send_appends` again.
    fn take(&self, topic: &Topic, now: Instant) -> (Vec<PendingAppend>, Vec<PendingAppend>) {
        let mut topics = self.0.lock();
        let mut batch = Vec::new();
        let mut expired = Vec::new();
        let key = queue_key_for(topic);
        let Some(queue) = topics.get_mut(&key) else { return (batch, expired) };

        let mut bytes = 0;
        while batch.len() < BATCH_MESSAGES_MAX
            && bytes < BATCH_BYTES_MAX
            && let Some(next) = queue.waiting.pop_front()
        {
            queue.bytes -= next.bytes();
            if now < next.deadline {
                bytes += next.bytes();
                batch.push(next);
            } else {
                expired.push(next);
            }
        }

        if batch.is_empty() {
            topics.remove(&key);
        }
        (batch, expired)
    }

    /// Returns a batch to the front of its queue.
    fn put_back(&self, topic: &Topic, batch: Vec<PendingAppend>, may_have_arrived: bool) {
        let mut topics = self.0.lock();
        let queue = topics.entry(queue_key_for(topic)).or_default();
        for mut append in batch.into_iter().rev() {
            append.may_have_arrived |= may_have_arrived;
            queue.bytes += append.bytes();
            queue.waiting.push_front(append);
        }
    }
}

impl PendingAppend {
    fn bytes(&self) -> usize {
        self.entry.body.as_ref().map_or(0, Bytes::len)
    }
}

/// Returns the key of a topic's queue. The ID comes first, because comparing it is faster than
/// comparing three names.
fn queue_key_for(topic: &Topic) -> (TopicId, Topic) {
    (topic.id(), topic.clone())
}

/// Converts the primary's outcome for one entry into the outcome of its publish.
fn to_publish_outcome(topic: TopicId, reply: &Reply, appended: &Appended) -> BroadcastOutcome {
    let Appended { offset, accepted, nodes_unknown, members_seen, busy_ms, .. } = *appended;
    // Offsets begin at 1, so 0 means that the entry has none.
    let position =
        if offset > 0 { Some(Position { topic, epoch: reply.epoch, offset }) } else { None };
    let busy = Duration::from_millis(busy_ms.into());
    let stamp = reply.stamps.get(&offset).or_else(|| reply.stamps_for_lookup.get(&offset));
    let stamp = stamp.map(|stamp| Bytes::copy_from_slice(stamp));

    match appended.verdict() {
        Verdict::Done => Ok(Reached {
            accepted,
            nodes_unknown,
            members_seen,
            publisher_delay: busy,
            position,
            ..stamp.map(Reached::from_replication).unwrap_or_default()
        }),
        // The entry comes from another cell, and has arrived before an entry that it must follow.
        Verdict::Early => {
            let mut reached = Reached::default();
            reached.other_cells_mut().is_early = true;
            Ok(reached)
        }
        Verdict::Outdated => Ok(Reached { is_outdated: true, ..Reached::default() }),
        Verdict::Full => Err(DeliverError::Overloaded),
        Verdict::Ended => Err(DeliverError::History(HistoryError::Ended)),
        Verdict::NoRoom => Err(DeliverError::History(HistoryError::NoRoom)),
        Verdict::KeyReused => Err(DeliverError::KeyReused),
        Verdict::Unknown | Verdict::Refused => Err(DeliverError::Unknown),
    }
}

#[cfg(test)]
mod tests;
