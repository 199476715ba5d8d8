//! Implements a *watch*, which shows the members of a topic (such as a group) on all nodes: first a
//! list of all members, and then every change.
//!
//! ```text
//! members ──> feed ── numbered updates ──> subscription ──> reader
//! (each run)                               (the watching node)
//! ```
//!
//! The watching node asks each [`NodeRun`] for a *feed*: the list of that run's members, followed
//! by their changes. A *subscription* combines the feeds of one watch, and the watch's *reader*
//! takes the result. This file has both sides. A periodic *review* adapts the watches and feeds to
//! runs that have begun or ended.
//!
//! * The first list includes every connection that joined before the watch began. For that, this
//!   node's *replica* of the cluster's directory is first brought up to date, so that it names
//!   every run that can have such connections.
//! * In a large cluster, a watch asks only the runs that have its topic. It finds further runs at
//!   the next review.
//! * When a run is evicted from the cluster, its members have left, except those that another node
//!   has taken over.
//! * Two runs may both list a connection that moves between them. The directory then decides who
//!   has it.
//! * A feed ends when either of its two runs ends, or when the watching node ends the watch or no
//!   longer knows it.

mod subscription;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_types::ids::{ConnectionId, NodeRun};
use posthorn_types::message::member_view::{DirectoryFacts, Member};
use posthorn_types::message::outcome::{DeliverError, Outcome};
use posthorn_types::message::topic::Topic;
use posthorn_types::sync::Mutex;

use crate::groups::interest::Interest;
use crate::groups::watches::subscription::Subscription;
pub use crate::groups::watches::subscription::{MemberNews, WatchOverflow};
use crate::host::{Host, Synchronized, Then};
use crate::local::feeds::{Feed, FeedCursor, Feeds};
use crate::local::topic_members::TopicMembers;
use crate::peers::Peers;
use crate::peers::request::{PeerRequest, PeerResponse, WatchRequest, Watcher};

const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// After this time without changes, a feed checks whether its watch still exists.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// A review works in *turns*, with pauses between them. A turn ends after this many watches and
/// feeds, or after `REVIEW_TURN_TIME`.
const REVIEW_TURN_STEPS: usize = 1024;
/// The longest turn of a review, and the pause that follows it.
const REVIEW_TURN_TIME: Duration = Duration::from_millis(1);

/// The watches of this node, and its feeds for the watches of all nodes.
pub struct Watches<H: Host> {
    host: Arc<H>,
    peers: Arc<Peers<H>>,
    members: Arc<TopicMembers<H>>,
    interest: Arc<Interest<H>>,
    state: Mutex<WatchesState>,
}

/// The open watches, and the background work for them.
struct WatchesState {
    /// The open watches of this node.
    by_number: BTreeMap<u64, Arc<OpenWatch>>,
    last_number: u64,
    /// When the last successful synchronization of the replica began. The replica has all that was
    /// committed by then.
    synchronized_at: Instant,
    is_synchronizing: bool,
    is_reviewing: bool,
}

/// A watch of a topic. Ends when dropped.
pub struct Watch<H: Host> {
    watches: Arc<Watches<H>>,
    shared: Arc<OpenWatch>,
}

/// The state of one watch, which its reader and [`Watches`] share.
struct OpenWatch {
    number: u64,
    topic: Topic,
    subscription: Mutex<Subscription>,
    /// Notifies the reader that there is news.
    wake: Box<dyn Fn() + Send + Sync>,
}

/// Returns the most watches that a node with this many connections may have. The clients of an API
/// may have that many, and so may its backends.
pub fn watches_max(connections: u64) -> u64 {
    (4 * connections).max(4096)
}

impl<H: Host> Watches<H> {
    pub(crate) fn new(
        host: &Arc<H>,
        peers: &Arc<Peers<H>>,
        members: &Arc<TopicMembers<H>>,
        interest: &Arc<Interest<H>>,
    ) -> Arc<Self> {
        let state = WatchesState {
            by_number: BTreeMap::new(),
            last_number: 0,
            synchronized_at: host.now(),
            is_synchronizing: false,
            is_reviewing: false,
        };
        Arc::new(Watches {
            host: host.clone(),
            peers: peers.clone(),
            members: members.clone(),
            interest: interest.clone(),
            state: Mutex::new(state),
        })
    }

    /// Begins a watch. `wake` is called when it has news.
    pub fn begin(
        self: &Arc<Self>,
        topic: Topic,
        wake: impl Fn() + Send + Sync + 'static,
        then: impl Then<Result<Watch<H>, DeliverError>>,
    ) {
        let watches = self.clone();
        self.host.synchronize(None, move |synchronized| {
            if synchronized != Synchronized::Everything {
                then(Err(DeliverError::NO_QUORUM));
                return;
            }

            let subscription = Mutex::new(Subscription::new(watches.sources(&topic)));
            let mut state = watches.state.lock();
            state.last_number += 1;
            let number = state.last_number;
            let shared = Arc::new(OpenWatch { number, topic, subscription, wake: Box::new(wake) });
            state.by_number.insert(number, shared.clone());
            drop(state);

            watches.adapt_to_runs(&shared);
            then(Ok(Watch { watches, shared }));
        });
    }

    /// Handles a request to begin or end a feed, or an update from a feed. `to` is the run of this
    /// node for which it is meant.
    pub(crate) fn on_request(self: &Arc<Self>, to: NodeRun, request: WatchRequest) -> Outcome {
        // Reject the request if it is for another run, or if this run may not act now.
        if self.host.lease_status().may_act() != Some(to) {
            return Err(DeliverError::FENCED);
        }
        match request {
            WatchRequest::Watch { topic, watcher, ends: true } => {
                self.feeds().detach(&topic, to, watcher);
                Ok(())
            }
            WatchRequest::Watch { topic, watcher, ends: false } => {
                let watches = Arc::downgrade(self);
                let wake = move |feed| {
                    let Some(watches) = watches.upgrade() else { return };
                    let host = watches.host.clone();
                    host.after(Duration::ZERO, move || watches.send_update(feed));
                };
                // The watching node may have `watches_max` watches for clients, and as many for
                // backends. Allow twice that sum. A request beyond the limit is rejected, and the
                // watching node repeats it.
                let connections =
                    self.host.directory(|directory| directory.connections_of(watcher.run));
                let feeds_max = 4 * watches_max(connections) as usize;
                self.feeds().attach(topic, to, watcher, feeds_max, Box::new(wake))
            }
            WatchRequest::Update { watch: number, run, update } => {
                let watch =
                    self.state.lock().by_number.get(&number).cloned().ok_or(DeliverError::Gone)?;
                self.with_subscription(&watch, |subscription, facts| {
                    subscription.on_update(facts, run, to, update)
                })
            }
        }
    }

    /// Starts a review, unless one is in progress. It ends the feeds that are no longer needed, and
    /// adapts each watch to the current runs.
    pub(crate) fn review(self: &Arc<Self>) {
        let was_reviewing = std::mem::replace(&mut self.state.lock().is_reviewing, true);
        if !was_reviewing {
            let numbers = 0..self.state.lock().last_number + 1;
            self.clone().review_turn(numbers, FeedCursor::default());
        }
    }

    /// Does one turn of a review: first the watches with these numbers, and then the feeds after
    /// the cursor.
    fn review_turn(self: Arc<Self>, mut numbers: Range<u64>, mut feed_cursor: FeedCursor) {
        let host = self.host.clone();
        let now = host.now();
        for _ in 0..REVIEW_TURN_STEPS {
            if host.now() >= now + REVIEW_TURN_TIME {
                break;
            }

            if let Some(watch) = self.first_watch_in(numbers.clone()) {
                self.adapt_to_runs(&watch);
                // One step may check only some of the watch's members.
                let needs_another_step = watch.subscription.lock().is_reviewing();
                numbers.start = if needs_another_step { watch.number } else { watch.number + 1 };
                continue;
            }
            match self.feeds().next_in_scan(&mut feed_cursor) {
                Some(feed) if self.is_needed(&feed) => {
                    // A feed that has been idle for long checks whether its watch still exists.
                    feed.probe(|since| since + SILENCE_MAX <= now);
                }
                Some(feed) => self.feeds().detach(&feed.topic, feed.run, feed.watcher),
                None => {
                    self.state.lock().is_reviewing = false;
                    return;
                }
            }
        }
        host.after(REVIEW_TURN_TIME, move || self.review_turn(numbers, feed_cursor));
    }

    fn first_watch_in(&self, numbers: Range<u64>) -> Option<Arc<OpenWatch>> {
        let state = self.state.lock();
        state.by_number.range(numbers).next().map(|(_, watch)| watch.clone())
    }

    /// The numbers of watches and of feeds, by name.
    pub fn counters(&self) -> [(&'static str, usize); 2] {
        [("watches", self.state.lock().by_number.len()), ("feeds", self.feeds().len())]
    }

    // ---- at the watching node ----

    /// Asks each new run for its members, and removes those of evicted runs.
    fn adapt_to_runs(self: &Arc<Self>, watch: &Arc<OpenWatch>) {
        let sources = self.sources(&watch.topic);
        // The current runs are read under the subscription's lock. Otherwise a slow thread could
        // apply an older list after a newer one.
        let (local_run, new_sources, needs_synchronization) =
            self.with_subscription(watch, |subscription, facts| {
                let local_run = self.host.lease_status().run;
                let new_sources =
                    subscription.on_runs(facts, local_run, &self.peers.current_runs(), sources);
                (local_run, new_sources, subscription.needs_synchronization(facts))
            });

        if let Some(run) = local_run {
            for to in new_sources {
                self.clone().ask_for_feed(watch.clone(), run, to);
            }
        }
        if needs_synchronization {
            self.synchronize();
        }
    }

    /// Asks the run `to` to feed a watch of this node's `run`. Repeats that until it succeeds, or
    /// the feed is no longer wanted.
    fn ask_for_feed(self: Arc<Self>, watch: Arc<OpenWatch>, run: NodeRun, to: NodeRun) {
        let is_wanted = |(local_run, asked_runs): (_, &BTreeSet<_>)| {
            local_run == run && asked_runs.contains(&to)
        };
        let is_open = self.state.lock().by_number.contains_key(&watch.number);
        if !is_open || !watch.subscription.lock().feeders().is_some_and(is_wanted) {
            return;
        }

        let watcher = Watcher { run, watch: watch.number };
        let request = WatchRequest::Watch { topic: watch.topic.clone(), watcher, ends: false };
        self.clone().send(to, &request, move |outcome| {
            if outcome.is_err() {
                let host = self.host.clone();
                host.after(RETRY_PAUSE, move || self.ask_for_feed(watch, run, to));
            }
        });
    }

    /// Brings the replica up to date, unless that is in progress. The directory can then decide
    /// which run has a member that may have moved.
    fn synchronize(self: &Arc<Self>) {
        let was_synchronizing = std::mem::replace(&mut self.state.lock().is_synchronizing, true);
        if was_synchronizing {
            return;
        }
        let watches = self.clone();
        let began_at = self.host.now();
        self.host.synchronize(None, move |synchronized| {
            let mut state = watches.state.lock();
            state.is_synchronizing = false;
            if synchronized == Synchronized::Everything {
                state.synchronized_at = began_at;
            }
        });
    }

    /// Calls a function with a locked subscription. Afterwards, wakes its reader if it has news.
    fn with_subscription<T>(
        &self,
        watch: &OpenWatch,
        call: impl FnOnce(&mut Subscription, DirectoryFacts<'_>) -> T,
    ) -> T {
        let host = &self.host;
        let synchronized_at = self.state.lock().synchronized_at;
        let owner_of = |id| host.directory(|directory| directory.holder(directory.entry(id)?));
        let mut subscription = watch.subscription.lock();
        let facts = DirectoryFacts { now: host.now(), synchronized_at, owner: &owner_of };
        let result = call(&mut subscription, facts);
        if subscription.has_news() {
            (watch.wake)();
        }
        result
    }

    /// The runs that must feed a watch: all runs in a small cluster, and otherwise this node's and
    /// those that have the topic.
    fn sources(&self, topic: &Topic) -> BTreeSet<NodeRun> {
        let current = self.peers.current_runs();
        if current.len() <= self.peers.sizes.asked_runs_max {
            return current;
        }
        let mut runs = self.interest.runs_with(topic.id());
        runs.extend(self.host.lease_status().run);
        runs
    }

    // ---- at a node with members ----

    /// Sends the next update of a feed, if it has one. Only one such call for a feed runs at a
    /// time.
    fn send_update(self: Arc<Self>, feed: Arc<Feed>) {
        let Some(update) = feed.next(self.host.now(), || self.members.list(&feed.topic)) else {
            return;
        };
        let request = WatchRequest::Update { watch: feed.watcher.watch, run: feed.run, update };
        self.send_until_acknowledged(feed, Arc::new(request));
    }

    /// Repeats an update until the watching node acknowledges it, and then sends the next one. Ends
    /// the feed if the watch is gone.
    fn send_until_acknowledged(self: Arc<Self>, feed: Arc<Feed>, request: Arc<WatchRequest>) {
        // Send nothing once this node's run is over. Its connections then close here, although
        // other nodes may have taken them over. These closes must not be reported as members that
        // leave.
        if feed.has_ended() || !self.is_needed(&feed) {
            return;
        }
        let host = self.host.clone();
        self.clone().send(feed.watcher.run, &request.clone(), move |outcome| match outcome {
            Ok(()) => host.after(Duration::ZERO, move || self.send_update(feed)),
            Err(DeliverError::Gone) => self.feeds().detach(&feed.topic, feed.run, feed.watcher),
            Err(_) => host.after(RETRY_PAUSE, move || self.send_until_acknowledged(feed, request)),
        });
    }

    /// Whether both runs of a feed still exist. The watcher's run may be too new for this replica,
    /// so it counts as existing unless the replica shows its end.
    fn is_needed(&self, feed: &Feed) -> bool {
        let host = &self.host;
        host.lease_status().run == Some(feed.run)
            && !host.directory(|directory| directory.is_over(feed.watcher.run))
    }

    fn feeds(&self) -> &Feeds {
        &self.members.feeds
    }

    // ---- both ----

    /// Sends a request to a run, which may be this node's.
    fn send(self: &Arc<Self>, to: NodeRun, request: &WatchRequest, then: impl Then<Outcome>) {
        if to.node == self.peers.node() {
            then(self.on_request(to, request.clone()));
            return;
        }

        let lane = request.watch();
        let request = PeerRequest::Watch(Cow::Borrowed(request));
        self.host.send(to, lane, request, REPLY_TIMEOUT, |reply| match reply {
            Ok(PeerResponse::Watch(outcome)) => then(outcome),
            _ => then(Err(DeliverError::Unknown)),
        });
    }
}

impl<H: Host> Watch<H> {
    /// Returns the next news, or `None` if there is none yet. A long first list takes several
    /// calls, each of which wakes the reader again.
    pub fn take(&self) -> Result<Option<MemberNews>, WatchOverflow> {
        let mut subscription = self.shared.subscription.lock();
        let news = subscription.take()?;
        if subscription.has_news() {
            (self.shared.wake)();
        }
        Ok(news)
    }

    /// Returns the next slice of the members that are known now, or `None` before the first news.
    /// Pass `None` as the `cursor` at first. It is `None` again after the last slice.
    pub fn members_from(&self, cursor: &mut Option<ConnectionId>) -> Option<Vec<Member>> {
        self.shared.subscription.lock().members_from(cursor)
    }
}

impl<H: Host> Drop for Watch<H> {
    fn drop(&mut self) {
        let OpenWatch { number, topic, subscription, .. } = &*self.shared;
        self.watches.state.lock().by_number.remove(number);
        let feeders =
            subscription.lock().feeders().map(|(run, asked_runs)| (run, asked_runs.clone()));
        let Some((run, asked_runs)) = feeders else { return };
        let watcher = Watcher { run, watch: *number };
        let request = WatchRequest::Watch { topic: topic.clone(), watcher, ends: true };
        // The responses are ignored. A feed that misses this request ends when its next update is
        // rejected.
        for to in asked_runs {
            self.watches.send(to, &request, drop);
        }
    }
}

#[cfg(test)]
mod tests;
