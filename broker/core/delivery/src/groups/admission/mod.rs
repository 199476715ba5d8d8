//! Decides when a publish begins, so that senders cannot start more broadcasts than the cluster can
//! deliver.
//!
//! Each API has a *window*, which limits the total *cost* of its publishes in flight. The cost
//! grows with the payload and the number of the topic's members. A publish waits in a queue until
//! the window has capacity. A *spanning* publish also goes to other *cells*, which are clusters
//! that are linked to this one. It needs capacity on the API's *links* to these cells, too.
//!
//! The caller passes each publish to [`Admission::offer`]. While publishes wait, one caller calls
//! [`Admission::poll`] repeatedly. Both return an [`AdmissionStep`] to perform. The caller then
//! reports the progress of each publish that has begun, which frees the capacity again.
//!
//! Invariants:
//!
//! * A publish either begins or is rejected, once. A rejected one has had no effect in any cell.
//! * Senders take turns, and the publishes of each begin in order.
//! * A full link delays only publishes for other cells. Otherwise two busy cells would wait for
//!   each other.
//!
//! Checked by `busy_senders_fill_the_window_and_the_link_and_a_quiet_one_gets_its_turn`.
//!
//! # What slows a broadcast
//!
//! The window is the first of three mechanisms. The other two are in other modules.
//!
//! ```text
//! sender ──> WINDOW of its API ──> ROUND of its topic ──> 64 members ──> 64 members ─> … ─> response
//!              ^                     ^                      │             ^                     │
//!              │                     │ pauses while         │ records     │ waits while         │
//!              │                     │ it is long           v             │ it is long          │
//!              │                   BACKLOG of returns       BACKLOG of records                  │
//!              └─────────────────── later, if the node is behind or short of memory ────────────┘
//! ```
//!
//! * The *window* slows the sender, also if a link to another cell is full. Only the window rejects
//!   a publish, which has then reached nobody. `engine/delivery/publishers` runs it.
//! * A *round* (`local/rounds`) delivers the publishes of a large topic in order, and shares the
//!   threads. It visits the members in *slices*, and all other work gets a turn between two slices.
//! * A *backlog* (`local/backlog`) counts unfinished work. One counts *records*, which replicate
//!   the changes of a connection to its *standby* (the node that takes over if this one fails).
//!   Another counts *returns*, which are clients that reconnect. Large work waits for the backlogs,
//!   so that small work finds short queues.
//!
//! Scans of all connections (`local/slices`) wait for the same backlogs, and get a quarter of the
//! capacity for records. New copies for standbys (`local/jobs`) take turns with broadcasts, and
//! rounds also pause while many new copies wait. A node that shuts down waits for the returns at
//! other nodes.

mod fair_queue;
mod link_share;
pub mod stream_parts;
#[cfg(test)]
mod tests;
mod window;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_cluster::cell_link::LinkCapacity;
use posthorn_types::ids::ConnectionId;
use posthorn_types::limits::topic_sizes::TopicSizes;
use posthorn_types::message::outcome::Reached;
use posthorn_types::message::topic::TopicId;
use posthorn_types::queues::outbox::Progress;

use crate::groups::admission::fair_queue::FairQueue;
use crate::groups::admission::link_share::{Account, LinkShare};
use crate::groups::admission::window::{PublishWindow, WINDOW, cost};

/// How long a backend's call waits for capacity. For a publish to other cells, this time begins
/// again after the links have stalled, because no sender has had a turn during the stall.
const CALL_WAIT_MAX: Duration = Duration::from_secs(1);
/// Links are *stalled* if they take no publish for this long. That happens while a link replaces a
/// failed stream, or after its window has shrunk.
const STALL_MIN: Duration = Duration::from_millis(500);
/// A publish that waits longer than this for the window is reported as slowed.
const SLOWED_AFTER: Duration = Duration::from_millis(250);
/// How often to look for publishes that have waited too long.
const LATE_INTERVAL: Duration = Duration::from_millis(50);
/// The most publishes in one queue. In a full queue, a sender may have only its *allowance* of
/// waiting publishes: `CLIENT_ALLOWANCE`, `TOPIC_ALLOWANCE`, or else none.
const WAITING_MAX: usize = 64 * 1024;
/// A client may have this many publishes waiting, however many others wait. The node stops reading
/// the client's socket before it reaches this number.
const CLIENT_ALLOWANCE: usize = 4096;
/// The backends of a topic may have this many publishes waiting for a link, even if clients have
/// filled that queue.
const TOPIC_ALLOWANCE: usize = 16;
/// When the clients' publishes that wait for links have grown by this much, a *sweep* drops those
/// of ended connections.
const SWEEP_BYTES: usize = 32 * 1024 * 1024;
/// A guess of a topic's size costs at most this much, so that a few publishes can begin before the
/// size is known.
const GUESSED_COST_MAX: u64 = WINDOW / 8;
/// The memory of a waiting publish beside its frame.
const OVERHEAD_BYTES: usize = 1024;

/// Queues the publishes of all APIs at this node, and decides when each begins.
///
/// `T` is the caller's data of a publish, which it gets back when the publish begins or is
/// rejected.
pub struct Admission<T> {
    sizes: TopicSizes,
    apis: BTreeMap<Arc<str>, ApiAdmission<T>>,
    last_ticket: u64,
}

/// The facts about this node that the admission needs.
pub trait NodeConditions<T> {
    /// Whether this node may not act, because its lease with the cluster's leader has expired. No
    /// publish begins then.
    fn is_paused(&self) -> bool;
    /// Whether this node is behind with its work. Then small publishes count in the window, too.
    fn is_behind(&self) -> bool;
    /// Whether another node is *silent*: it has stopped responding.
    fn has_silent_peer(&self) -> bool;
    /// The number of connections in the whole cluster.
    fn connections(&self) -> u64;
    /// The capacity of the API's fullest link.
    fn link_capacity(&self, api: &str) -> LinkCapacity;
    /// Whether the publish is from a client that has left, and no member must get it.
    fn is_abandoned(&self, publish: &T) -> bool;
    /// Reports that a publish has to wait, for metrics.
    fn on_waiting(&self, _publish: &mut T) {}
}

/// A publish that asks for admission.
pub struct PublishOffer<T> {
    pub origin: PublishOrigin,
    pub topic: TopicId,
    /// Whether the topic is a user, which is assumed to be small.
    pub is_for_user: bool,
    pub payload_bytes: usize,
    /// The size of its content, if it goes to other cells.
    pub link_bytes: Option<usize>,
    /// How far the message must get before its sender gets the outcome.
    pub progress: Progress,
    pub received_at: Instant,
    pub publish: T,
}

/// The kind of sender of a publish, which decides how long the publish may wait.
pub enum PublishOrigin {
    /// A backend's single call, which waits briefly.
    Call { deadline: Instant },
    /// A backend's stream, whose publish waits for half of its time. The rest is for the delivery.
    Stream { deadline: Instant },
    /// A client, which waits without a limit. The connections of a user share one turn.
    Client { connection: ConnectionId, user: Option<Box<str>>, frame_bytes: usize },
}

/// The next task of the caller. It must finish a step of [`Admission::poll`] before it polls that
/// API again.
pub enum AdmissionStep<T> {
    /// Begin this publish.
    Begin(PublishOffer<T>, PublishPermit),
    /// Reject these publishes.
    Reject(Vec<PublishOffer<T>>, PublishRejection),
    /// Poll the API soon.
    Wait,
    /// Do not poll: nothing waits, or another caller polls.
    Done,
}

/// Why a publish is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PublishRejection {
    Paused,
    WindowFull,
    LinkFull,
    /// Its client has left, and a sweep has dropped it.
    Abandoned,
}

/// The capacity that a publish has acquired when it began. The caller passes it back to report the
/// publish's progress.
#[derive(Debug, Clone, Copy)]
pub struct PublishPermit {
    /// Whether the publish has waited noticeably for the window. A wait for a link does not count.
    pub is_slowed: bool,
    /// Whether the publish counts in the window.
    is_charged: bool,
    ticket: Ticket,
    topic: TopicId,
    payload_bytes: usize,
    progress: Progress,
    /// When the publish began.
    began_at: Instant,
}

/// Identifies a publish that has begun. Later ones have higher numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Ticket(u64);

/// The window, the share of the links and the waiting publishes of one API.
struct ApiAdmission<T> {
    window: PublishWindow,
    link_share: LinkShare,
    /// The waiting publishes for this cell only. They take turns with `spanning`.
    local: OfferQueue<T>,
    /// The waiting publishes for all cells.
    spanning: OfferQueue<T>,
    is_turn_of_local: bool,
    /// Whether a caller is polling this API.
    is_polled: bool,
    /// If the last poll has returned a publish to begin: when that publish was received. The caller
    /// may not have begun it yet.
    beginning_received_at: Option<Instant>,
    /// The bytes of clients' publishes in `spanning`, counted from their lowest level since the
    /// last sweep. A sweep is due when this reaches `SWEEP_BYTES`.
    unswept_bytes: usize,
    /// When the queues were last searched for late publishes.
    checked_at: Instant,
    /// When the links last took a publish.
    links_used_at: Instant,
    /// When the links were last found without capacity.
    links_full_at: Instant,
    /// When the links were last found stalled.
    stalled_at: Instant,
}

/// The waiting publishes of several senders.
type OfferQueue<T> = FairQueue<TurnHolder, PublishOffer<T>>;

/// A party that gets one turn in a queue. All backends share one turn for each topic, which keeps
/// that topic's order.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum TurnHolder {
    Backends(TopicId),
    Connection(ConnectionId),
    User(Box<str>),
}

impl<T> Default for Admission<T> {
    fn default() -> Admission<T> {
        Admission { sizes: TopicSizes::default(), apis: BTreeMap::new(), last_ticket: 0 }
    }
}

impl<T> Admission<T> {
    /// Begins, queues or rejects a publish for an API.
    pub fn offer(
        &mut self,
        node: &impl NodeConditions<T>,
        api_name: &Arc<str>,
        offer: PublishOffer<T>,
    ) -> AdmissionStep<T> {
        let now = offer.received_at;
        if !self.apis.contains_key(api_name) {
            // Callers may name any API. Drop the idle entries, so that the map cannot grow without
            // limit.
            self.apis.retain(|_, api| !api.is_idle(now));
        }
        let api = self.apis.entry(api_name.clone()).or_insert_with(|| ApiAdmission::new(now));

        // If the window is full, a topic of unknown size must not pass as a small one. The largest
        // cost makes it wait.
        let is_unknown_at_full_window = !api.window.has_capacity(now)
            && self.sizes.last(offer.topic).is_none()
            && !offer.is_for_user;
        let cost = if is_unknown_at_full_window {
            Some(WINDOW)
        } else {
            offer.cost(now, node, &mut self.sizes)
        };
        if node.is_paused()
            || !api.may_begin_now(now, &offer, cost, || node.link_capacity(api_name))
        {
            return api.push(now, node, offer);
        }

        self.last_ticket += 1;
        api.begin(now, Ticket(self.last_ticket), offer, cost)
    }

    /// Begins an API's next waiting publish if there is capacity, or rejects those that are late or
    /// abandoned.
    pub fn poll(
        &mut self,
        now: Instant,
        node: &impl NodeConditions<T>,
        api_name: &str,
    ) -> AdmissionStep<T> {
        let Some(api) = self.apis.get_mut(api_name) else { return AdmissionStep::Done };
        api.beginning_received_at = None;

        let links = if api.spanning.has_senders() {
            node.link_capacity(api_name)
        } else {
            LinkCapacity::Unlimited
        };
        let clients_account: Account = None;
        let are_links_full = !api.link_share.has_capacity(now, links)
            || !api.link_share.accepts(clients_account, links);
        if are_links_full {
            api.links_full_at = now;
            if now > api.links_used_at + STALL_MIN {
                api.stalled_at = now;
            }
        }

        if let Some(rejected) = api.sweep(node).or_else(|| api.take_late(now, node)) {
            return rejected;
        }
        let Some(offer) = api.pop(now, node, links) else {
            api.is_polled = api.local.has_senders() || api.spanning.has_senders();
            return if api.is_polled { AdmissionStep::Wait } else { AdmissionStep::Done };
        };

        api.beginning_received_at = Some(offer.received_at);
        api.unswept_bytes = api.unswept_bytes.saturating_sub(offer.sweepable_bytes());
        let cost = offer.cost(now, node, &mut self.sizes);
        self.last_ticket += 1;
        api.begin(now, Ticket(self.last_ticket), offer, cost)
    }

    /// Reports that this cell's nodes have responded to a publish. `reached` sums up their
    /// responses, if there is such a result. It shows the topic's size and the real cost.
    ///
    /// Returns true if that may have freed capacity.
    pub fn on_nodes_responded(
        &mut self,
        now: Instant,
        node: &impl NodeConditions<T>,
        api_name: &Arc<str>,
        permit: PublishPermit,
        reached: Option<&Reached>,
    ) -> bool {
        let mut members = reached.map_or(0, |reached| reached.members_seen);
        let mut busy = reached.map_or(Duration::ZERO, |reached| reached.publisher_delay);
        if reached.is_some_and(|reached| reached.nodes_unknown == 0 && !reached.is_outdated) {
            // All nodes have counted their members, so this is the topic's size.
            self.sizes.on_reached(now, permit.topic, members);
        } else if reached.is_some_and(|reached| reached.nodes_unknown > 0)
            && permit.progress == Progress::Accepted
            && !node.has_silent_peer()
        {
            // A node has not responded in time, but is alive. So it is still at work on this
            // publish, perhaps for as long again as it has taken so far.
            members = members.max(self.sizes.last(permit.topic).unwrap_or(0));
            busy = busy.max(now - permit.began_at);
        }

        // A publish that was charged when it began counts now too, however small it turns out to
        // be.
        let Some(cost) = cost(members, permit.payload_bytes, permit.is_charged) else {
            // The publish is too small to count in the window.
            return false;
        };
        let api = self.apis.entry(api_name.clone()).or_insert_with(|| ApiAdmission::new(now));
        api.window.on_responded(now, permit.ticket, cost, busy);
        true
    }

    /// Releases the window for a publish that has begun, but waits for a response of another cell.
    /// The publishes that come from that cell need this window, too.
    pub fn on_delayed(&mut self, now: Instant, api_name: &str, permit: PublishPermit) {
        if let Some(api) = self.apis.get_mut(api_name) {
            let cost = 0;
            let busy = Duration::ZERO;
            api.window.on_responded(now, permit.ticket, cost, busy);
        }
    }

    /// Reports that a publish for other cells has its outcome, which releases its share of the
    /// links.
    pub fn on_ended(&mut self, api_name: &str, permit: PublishPermit) {
        if let Some(api) = self.apis.get_mut(api_name) {
            api.link_share.on_ended(permit.ticket);
        }
    }

    /// Whether a backend's publish to this topic, for this cell only, was received by `received_by`
    /// and may not have begun yet.
    pub fn may_have_waiting(&self, api_name: &str, topic: TopicId, received_by: Instant) -> bool {
        let Some(api) = self.apis.get(api_name) else { return false };
        let Some(waiting) = api.local.items_of(&TurnHolder::Backends(topic)) else { return false };
        let times = waiting.iter().map(|offer| offer.received_at);
        times.chain(api.beginning_received_at).any(|at| at <= received_by)
    }

    /// Whether no publish waits or occupies any capacity.
    pub fn is_idle(&mut self, now: Instant) -> bool {
        self.apis.values_mut().all(|api| api.is_idle(now))
    }
}

impl<T> ApiAdmission<T> {
    fn new(now: Instant) -> ApiAdmission<T> {
        ApiAdmission {
            window: PublishWindow::default(),
            link_share: LinkShare::default(),
            local: OfferQueue::new(),
            spanning: OfferQueue::new(),
            is_turn_of_local: false,
            is_polled: false,
            beginning_received_at: None,
            unswept_bytes: 0,
            checked_at: now,
            links_used_at: now,
            links_full_at: now,
            stalled_at: now,
        }
    }

    /// Whether a publish may begin at once. It must not take capacity that a waiting publish could
    /// use, or overtake a publish of the same sender. `cost` is `None` if it needs no capacity in
    /// the window.
    fn may_begin_now(
        &mut self,
        now: Instant,
        offer: &PublishOffer<T>,
        cost: Option<u64>,
        links: impl FnOnce() -> LinkCapacity,
    ) -> bool {
        let is_spanning = offer.link_bytes.is_some();
        let window_has_capacity = self.window.has_capacity(now);
        let links = if is_spanning || self.spanning.has_senders() {
            links()
        } else {
            LinkCapacity::Unlimited
        };
        let links_have_capacity = self.link_share.has_capacity(now, links);

        let spanning_is_next =
            self.spanning.has_senders() && window_has_capacity && links_have_capacity;
        let gets_window = window_has_capacity && !self.local.has_senders() && !spanning_is_next;
        let gets_links = links_have_capacity
            && !spanning_is_next
            && self.link_share.accepts(offer.account(), links);
        let is_window_ok = cost.is_none() || gets_window;
        let are_links_ok = !is_spanning || gets_links;
        is_window_ok && are_links_ok && !self.has_waiting_from_sender_of(offer)
    }

    /// Whether an earlier publish of the same sender waits in the queue that `offer` would enter.
    fn has_waiting_from_sender_of(&mut self, offer: &PublishOffer<T>) -> bool {
        self.queue_of(offer).items_of(&offer.sender()).is_some()
    }

    /// Queues a publish, or rejects it if the queue is full and its sender has used up its
    /// allowance.
    fn push(
        &mut self,
        now: Instant,
        node: &impl NodeConditions<T>,
        mut offer: PublishOffer<T>,
    ) -> AdmissionStep<T> {
        let sender = offer.sender();
        let allowance = match sender {
            TurnHolder::Backends(_) if offer.link_bytes.is_some() => TOPIC_ALLOWANCE,
            TurnHolder::Backends(_) => 0,
            TurnHolder::Connection(_) | TurnHolder::User(_) => CLIENT_ALLOWANCE,
        };
        let queue = self.queue_of(&offer);
        if queue.len() >= WAITING_MAX
            && queue.items_of(&sender).map_or(0, VecDeque::len) >= allowance
        {
            return self.reject(now, node, vec![offer]);
        }

        node.on_waiting(&mut offer.publish);
        self.unswept_bytes += offer.sweepable_bytes();
        self.queue_of(&offer).push(sender, offer);
        if self.is_polled {
            return AdmissionStep::Done;
        }
        // This caller becomes the one that polls.
        self.is_polled = true;
        AdmissionStep::Wait
    }

    /// Removes the next publish that may begin. The two queues take turns.
    fn pop(
        &mut self,
        now: Instant,
        node: &impl NodeConditions<T>,
        links: LinkCapacity,
    ) -> Option<PublishOffer<T>> {
        let has_capacity = !node.is_paused() && self.window.has_capacity(now);
        // Try each queue once, beginning with the one that was not tried last.
        for _ in 0..2 {
            self.is_turn_of_local = !self.is_turn_of_local;
            let offer = if self.is_turn_of_local {
                self.local.pop_if(has_capacity, |_| true)
            } else {
                let has_capacity = has_capacity && self.link_share.has_capacity(now, links);
                self.spanning
                    .pop_if(has_capacity, |offer| self.link_share.accepts(offer.account(), links))
            };
            if offer.is_some() {
                return offer;
            }
        }
        None
    }

    /// Charges a publish to the window and the links, and returns the step that begins it.
    fn begin(
        &mut self,
        now: Instant,
        ticket: Ticket,
        offer: PublishOffer<T>,
        cost: Option<u64>,
    ) -> AdmissionStep<T> {
        let PublishOffer { topic, payload_bytes, link_bytes, progress, .. } = offer;
        if let Some(cost) = cost {
            self.window.charge(now, ticket, cost, progress);
        }
        if let Some(bytes) = link_bytes {
            self.link_share.charge(now, ticket, bytes);
            self.links_used_at = now;
            // A sender may also wait for its message to reach the clients. The time of that
            // response says nothing about the other cell.
            if progress == Progress::Accepted {
                self.link_share.expect_response(ticket, offer.account(), bytes);
            }
        }

        let is_charged = cost.is_some();
        // The time for which the links were full does not count as a wait for the window.
        let waits_since = match link_bytes {
            Some(_) => offer.received_at.max(self.links_full_at),
            None => offer.received_at,
        };
        let is_slowed = is_charged && now > waits_since + SLOWED_AFTER;
        AdmissionStep::Begin(
            offer,
            PublishPermit {
                is_slowed,
                is_charged,
                ticket,
                topic,
                payload_bytes,
                progress,
                began_at: now,
            },
        )
    }

    /// Rejects the abandoned publishes that wait for links, if a sweep is due.
    ///
    /// The limit for a connection's messages in flight bounds its waiting publishes. But the
    /// publishes outlast the connection, so clients that reconnect could fill the memory without a
    /// sweep.
    fn sweep(&mut self, node: &impl NodeConditions<T>) -> Option<AdmissionStep<T>> {
        if self.unswept_bytes < SWEEP_BYTES {
            return None;
        }
        self.unswept_bytes = 0;
        let abandoned = self.spanning.take(.., |offer| node.is_abandoned(&offer.publish));
        Some(AdmissionStep::Reject(abandoned, PublishRejection::Abandoned))
    }

    /// Rejects the publishes of backends that have waited too long, if there are any and a check is
    /// due.
    fn take_late(
        &mut self,
        now: Instant,
        node: &impl NodeConditions<T>,
    ) -> Option<AdmissionStep<T>> {
        if now < self.checked_at + LATE_INTERVAL {
            return None;
        }
        self.checked_at = now;
        if node.has_silent_peer() {
            self.window.on_silent_node();
        }

        // Backends sort before clients, so this range has all backends and no client.
        let backends = ..=TurnHolder::Backends(TopicId(u64::MAX));
        // A stall of the links extends only the wait of spanning publishes.
        let mut late =
            self.local.take(backends.clone(), |offer| offer.is_late(now, offer.received_at));
        late.extend(self.spanning.take(backends, |offer| offer.is_late(now, self.stalled_at)));
        if late.is_empty() {
            return None;
        }
        Some(self.reject(now, node, late))
    }

    /// Returns the step that rejects `offers`, with the reason for which they could not begin.
    fn reject(
        &mut self,
        now: Instant,
        node: &impl NodeConditions<T>,
        offers: Vec<PublishOffer<T>>,
    ) -> AdmissionStep<T> {
        let rejection = if node.is_paused() {
            PublishRejection::Paused
        } else if self.window.has_capacity(now)
            && offers.iter().all(|offer| offer.link_bytes.is_some())
        {
            PublishRejection::LinkFull
        } else {
            PublishRejection::WindowFull
        };
        AdmissionStep::Reject(offers, rejection)
    }

    fn queue_of(&mut self, offer: &PublishOffer<T>) -> &mut OfferQueue<T> {
        if offer.link_bytes.is_some() { &mut self.spanning } else { &mut self.local }
    }

    fn is_idle(&mut self, now: Instant) -> bool {
        !self.is_polled && self.window.is_idle(now) && self.link_share.is_idle()
    }
}

impl<T> PublishOffer<T> {
    /// The account that limits this publish's bytes in flight on the links: its topic's if a
    /// backend sends it, or else the one that all clients share.
    fn account(&self) -> Account {
        match self.origin {
            PublishOrigin::Call { .. } | PublishOrigin::Stream { .. } => Some(self.topic),
            PublishOrigin::Client { .. } => None,
        }
    }

    fn sender(&self) -> TurnHolder {
        match &self.origin {
            PublishOrigin::Call { .. } | PublishOrigin::Stream { .. } => {
                TurnHolder::Backends(self.topic)
            }
            PublishOrigin::Client { user: Some(user), .. } => TurnHolder::User(user.clone()),
            PublishOrigin::Client { connection, .. } => TurnHolder::Connection(*connection),
        }
    }

    /// Estimates the cost of this publish in the window. `None` if it is too small to count.
    fn cost(
        &self,
        now: Instant,
        node: &impl NodeConditions<T>,
        sizes: &mut TopicSizes,
    ) -> Option<u64> {
        let cost_for = |members| cost(members, self.payload_bytes, node.is_behind());
        match sizes.estimate(now, self.topic) {
            Some(members) => cost_for(members),
            // In the remaining cases, an earlier publish is still finding out the topic's size. A
            // user is assumed to have one connection.
            None if self.is_for_user => cost_for(1),
            // If a node is silent, that is the likely reason why the earlier publish takes long,
            // rather than a large topic. Use the last known size.
            None if node.has_silent_peer() => cost_for(sizes.last(self.topic)?),
            // Guess that all connections are members, but charge at least for the last known size.
            None => {
                let guess = cost_for(node.connections()).map(|cost| cost.min(GUESSED_COST_MAX));
                guess.max(cost_for(sizes.last(self.topic)?))
            }
        }
    }

    /// The memory that this publish counts towards the next sweep. Only clients' publishes for
    /// other cells count.
    fn sweepable_bytes(&self) -> usize {
        let PublishOrigin::Client { frame_bytes, .. } = self.origin else { return 0 };
        self.link_bytes.map_or(0, |bytes| bytes.max(frame_bytes) + OVERHEAD_BYTES)
    }

    /// Whether this publish has waited too long. For a call, `CALL_WAIT_MAX` is counted from its
    /// arrival or from `wait_restarted_at`, whichever is later.
    fn is_late(&self, now: Instant, wait_restarted_at: Instant) -> bool {
        // The other half of the time is left for the delivery.
        let halfway = |deadline: Instant| self.received_at + (deadline - self.received_at) / 2;
        match self.origin {
            PublishOrigin::Call { deadline } => {
                now > halfway(deadline).min(self.received_at.max(wait_restarted_at) + CALL_WAIT_MAX)
            }
            PublishOrigin::Stream { deadline } => now > halfway(deadline),
            PublishOrigin::Client { .. } => false,
        }
    }
}
