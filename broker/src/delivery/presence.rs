//! Shows which connections belong to a topic, on all nodes: first all of them, then every change.
//!
//! * A node that watches a topic asks every run to feed it. Each run sends a list of its own members, and then their
//!   changes in order. [`MemberView`] joins these.
//! * The list includes every connection that joined before the watch began: the replica is synchronized first, and then
//!   names every run that can have such connections.
//! * When a run is evicted, its members have left, except those that a standby continues.
//! * A feed ends when the watching node says so, or no longer knows the watch.

use std::collections::{BTreeSet, HashMap};
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use parking_lot::Mutex;
use posthorn_core::cluster::placement::{self, Located};
use posthorn_core::ids::{ConnectionId, NodeRun};
use posthorn_core::message::member_view::{
    Member, MemberEvent, MemberUpdate, MemberView, batch_size,
};
use posthorn_core::message::outcome::{DeliverError, Unavailable};
use posthorn_core::message::topic::Topic;
use tokio::sync::Notify;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::consensus::Consensus;
use crate::delivery::feeds::{Feed, Overflow, PresenceRequest, Watcher};
use crate::delivery::wire::answers::decode_outcome;
use crate::delivery::wire::encode_presence_request;
use crate::delivery::{Delivery, later};
use crate::stages::count_limit::{CountPermit, Shares};

/// Maximum number of watches at this node, for each [`Share`].
const WATCHES_MAX: u64 = 4096;
/// Changes that a caller may leave unread.
const UNREAD_MAX: usize = 100_000;
const UNREAD_BYTES_MAX: usize = 32 * 1024 * 1024;
/// How long a member of an evicted run stays while the directory names another node for it, which has not sent it yet.
const TAKEOVER_MAX: Duration = Duration::from_secs(10);
const TAKEOVER_INTERVAL: Duration = Duration::from_millis(500);
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// After this time without changes, a feed checks whether its watch still exists.
const SILENCE_MAX: Duration = Duration::from_secs(30);

pub struct Presence {
    delivery: Arc<Delivery>,
    consensus: Consensus,
    /// The watches of this node's callers and clients.
    watches: Mutex<HashMap<u64, Arc<Watch>>>,
    last_watch: AtomicU64,
    shares: Shares<Share>,
}

/// Watchers that share a limit.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub enum Share {
    /// The clients of an API.
    Clients(Arc<str>),
    /// The backends of an API. `None` for all APIs that do not exist.
    Backends(Option<Arc<str>>),
}

/// A watch of a topic. Ends when dropped.
pub struct MemberWatch {
    presence: Arc<Presence>,
    number: u64,
    watch: Arc<Watch>,
    _follows: DropGuard,
    _place: Arc<CountPermit>,
}

/// The next news for a caller.
#[derive(Debug)]
pub enum MemberNews {
    /// All members. This comes first, and once.
    All(Vec<Member>),
    Changes(Vec<MemberEvent>),
}

/// The caller did not read the changes in time.
#[derive(Debug, Clone, Copy)]
pub struct Unread;

struct Watch {
    state: Mutex<WatchState>,
    changed: Notify,
}

struct WatchState {
    view: MemberView,
    /// Runs whose members must be known before the caller sees any.
    awaited: BTreeSet<NodeRun>,
    has_begun: bool,
    unread: Vec<MemberEvent>,
    unread_bytes: usize,
}

impl Presence {
    pub fn new(delivery: &Arc<Delivery>) -> Arc<Presence> {
        let (consensus, delivery) = (delivery.host.consensus.clone(), delivery.clone());
        let (watches, last_watch) = (Mutex::default(), AtomicU64::new(0));
        Arc::new(Presence { delivery, consensus, watches, last_watch, shares: Shares::default() })
    }

    /// Reserves the place for a watch.
    pub fn reserve(&self, share: Share) -> Result<Arc<CountPermit>, DeliverError> {
        let place = self.shares.enter(share, Some(WATCHES_MAX));
        place.map(Arc::new).ok_or(DeliverError::Unavailable(Unavailable::Busy))
    }

    pub async fn watch(
        self: &Arc<Presence>,
        topic: Topic,
        place: Arc<CountPermit>,
    ) -> Result<MemberWatch, DeliverError> {
        if self.consensus.barrier().await.is_err() {
            return Err(DeliverError::Unavailable(Unavailable::NoQuorum));
        }
        let watch = Arc::new(Watch::new(self.current_runs()));
        let number = self.last_watch.fetch_add(1, Ordering::Relaxed) + 1;
        self.watches.lock().insert(number, watch.clone());
        let ended = CancellationToken::new();
        tokio::spawn(self.clone().serve(topic, (number, watch.clone()), ended.clone()));
        let (presence, _follows) = (self.clone(), ended.drop_guard());
        Ok(MemberWatch { presence, number, watch, _follows, _place: place })
    }

    /// Keeps a watch fed until it has ended, and then ends its feeds.
    async fn serve(
        self: Arc<Presence>,
        topic: Topic,
        (number, watch): (u64, Arc<Watch>),
        ended: CancellationToken,
    ) {
        ended.run_until_cancelled(self.follow(&topic, (number, &watch), &ended)).await;
        let Some(run) = self.consensus.lease().run() else { return };
        let request =
            PresenceRequest::Watch { topic, watcher: Watcher { run, watch: number }, ends: true };
        // A feed that misses this ends with its next update.
        join_all(self.current_runs().into_iter().map(|to| self.send(to, &request))).await;
    }

    /// Asks each new run for its members, and removes those of evicted runs. Never returns.
    async fn follow(
        self: &Arc<Presence>,
        topic: &Topic,
        (number, watch): (u64, &Watch),
        ended: &CancellationToken,
    ) {
        let mut epoch = self.consensus.replica().watch_epoch();
        let (mut own, mut asked, mut changed_at) = (None, BTreeSet::new(), Instant::now());
        loop {
            let current = self.current_runs();
            let has_orphans = watch.on_runs(&current, |id| {
                let located =
                    self.consensus.replica().read(|directory| placement::locate(directory, id));
                matches!(located, Located::At(_)) && changed_at.elapsed() < TAKEOVER_MAX
            });
            let own_now = current.iter().find(|run| run.node == self.consensus.node()).copied();
            if own_now != own {
                // The feeds of the previous run have ended.
                asked.clear();
                own = own_now;
            }
            if let Some(run) = own {
                let watcher = Watcher { run, watch: number };
                for run in current.difference(&asked) {
                    let request =
                        PresenceRequest::Watch { topic: topic.clone(), watcher, ends: false };
                    let told = self.clone().tell(*run, watcher, request);
                    tokio::spawn(ended.clone().run_until_cancelled_owned(told));
                }
                asked = current;
            }
            tokio::select! {
                changed = epoch.changed() => match changed {
                    Ok(()) => changed_at = Instant::now(),
                    Err(_) => return,
                },
                () = tokio::time::sleep(TAKEOVER_INTERVAL), if has_orphans => (),
            }
        }
    }

    fn current_runs(&self) -> BTreeSet<NodeRun> {
        self.consensus
            .replica()
            .read(|directory| directory.current_runs().map(|(run, _)| run).collect())
    }

    /// Sends a request until it is answered. Returns false if it is pointless: the receiver or the watcher has ended, or
    /// the receiver does not know the watch.
    async fn tell(
        self: Arc<Presence>,
        to: NodeRun,
        watcher: Watcher,
        request: PresenceRequest,
    ) -> bool {
        loop {
            match self.send(to, &request).await {
                Ok(()) => return true,
                Err(DeliverError::Gone) => return false,
                Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
            }
            let is_current =
                |run| self.consensus.replica().read(|directory| directory.is_current(run));
            if !is_current(to) || !is_current(watcher.run) {
                return false;
            }
        }
    }

    async fn send(
        self: &Arc<Presence>,
        to: NodeRun,
        request: &PresenceRequest,
    ) -> Result<(), DeliverError> {
        if to.node == self.consensus.node() {
            return self.on_request(to, request.clone());
        }
        let order = match request {
            PresenceRequest::Watch { watcher, .. } => watcher.watch,
            PresenceRequest::Update { watch, .. } => *watch,
        };
        let (host, frame) = (&self.delivery.host, encode_presence_request(to, request));
        match later(|then| host.send((to, order), frame, REPLY_TIMEOUT, then)).await {
            Some(Ok(answer)) => decode_outcome(&answer),
            Some(Err(_)) | None => Err(DeliverError::Unknown),
        }
    }

    /// Handles a request for this run.
    pub fn on_request(
        self: &Arc<Presence>,
        to: NodeRun,
        request: PresenceRequest,
    ) -> Result<(), DeliverError> {
        if self.consensus.may_act() != Some(to) {
            return Err(DeliverError::Unavailable(Unavailable::Fenced));
        }
        match request {
            PresenceRequest::Watch { topic, watcher, ends: true } => {
                self.delivery.host.feeds.detach(&topic, watcher);
                Ok(())
            }
            PresenceRequest::Watch { topic, watcher, ends: false } => {
                if let Some(feed) = self.delivery.host.feeds.attach(&topic, watcher)? {
                    let ended = feed.ended.clone();
                    tokio::spawn(
                        ended.run_until_cancelled_owned(self.clone().feed(to, topic, feed)),
                    );
                }
                Ok(())
            }
            PresenceRequest::Update { watch, run, update } => {
                let watch = self.watches.lock().get(&watch).cloned();
                watch.ok_or(DeliverError::Gone)?.on_update(run, update);
                Ok(())
            }
        }
    }

    /// Sends the members of this run to a watcher, and then their changes, until the watch has ended.
    async fn feed(self: Arc<Presence>, own: NodeRun, topic: Topic, feed: Arc<Feed>) {
        let watcher = feed.watcher;
        let mut number = 0;
        let mut send = async |update: MemberUpdate| {
            number += 1;
            let update = MemberUpdate { number, ..update };
            let request = PresenceRequest::Update { watch: watcher.watch, run: own, update };
            let is_own = self.consensus.lease().run() == Some(own);
            is_own && self.clone().tell(watcher.run, watcher, request).await
        };
        'lists: loop {
            feed.restart();
            let mut members = self.delivery.members.list(&topic).into_iter();
            let mut begins = true;
            while begins || members.len() > 0 {
                let count = batch_size(members.as_slice());
                let events = members.by_ref().take(count).map(MemberEvent::Joined).collect();
                let is_complete = members.len() == 0;
                if !send(MemberUpdate { number: 0, begins, is_complete, events }).await {
                    break 'lists;
                }
                begins = false;
            }
            loop {
                match feed.next(SILENCE_MAX).await {
                    Ok(events) => {
                        if !send(MemberUpdate { events, ..MemberUpdate::default() }).await {
                            break 'lists;
                        }
                    }
                    Err(Overflow) => continue 'lists,
                }
            }
        }
        self.delivery.host.feeds.detach(&topic, watcher);
    }
}

impl Watch {
    fn new(awaited: BTreeSet<NodeRun>) -> Watch {
        let (view, unread) = (MemberView::default(), Vec::new());
        let state =
            Mutex::new(WatchState { view, awaited, has_begun: false, unread, unread_bytes: 0 });
        Watch { state, changed: Notify::new() }
    }

    fn on_update(&self, run: NodeRun, update: MemberUpdate) {
        let mut state = self.state.lock();
        let events = state.view.on_update(run, update);
        if state.view.is_complete(run) {
            state.awaited.remove(&run);
        }
        state.add(events);
        drop(state);
        self.changed.notify_one();
    }

    /// Returns whether members of evicted runs are left.
    fn on_runs(
        &self,
        current: &BTreeSet<NodeRun>,
        continues: impl Fn(ConnectionId) -> bool,
    ) -> bool {
        let mut state = self.state.lock();
        state.awaited.retain(|run| current.contains(run));
        for run in state.view.runs() {
            if !current.contains(&run) {
                let events = state.view.on_run_ended(run, &continues);
                state.add(events);
            }
        }
        let has_orphans = state.view.runs().iter().any(|run| !current.contains(run));
        drop(state);
        self.changed.notify_one();
        has_orphans
    }

    fn take(&self) -> Result<Option<MemberNews>, Unread> {
        let mut state = self.state.lock();
        if !state.has_begun {
            state.has_begun = state.awaited.is_empty();
            let all = || MemberNews::All(state.view.members().cloned().collect());
            return Ok(state.has_begun.then(all));
        }
        if state.is_full() {
            return Err(Unread);
        }
        state.unread_bytes = 0;
        let unread = mem::take(&mut state.unread);
        Ok(Some(unread).filter(|unread| !unread.is_empty()).map(MemberNews::Changes))
    }
}

impl WatchState {
    /// Before the caller has seen all members, changes only affect these.
    fn add(&mut self, events: Vec<MemberEvent>) {
        if self.has_begun && !self.is_full() {
            self.unread_bytes += events.iter().map(|event| event.member().bytes()).sum::<usize>();
            self.unread.extend(events);
        }
    }

    fn is_full(&self) -> bool {
        self.unread.len() > UNREAD_MAX || self.unread_bytes > UNREAD_BYTES_MAX
    }
}

impl MemberWatch {
    pub async fn next(&mut self) -> Result<MemberNews, Unread> {
        loop {
            if let Some(news) = self.watch.take()? {
                return Ok(news);
            }
            self.watch.changed.notified().await;
        }
    }
}

impl MemberWatch {
    /// All members that are known now. `None` before the first news.
    pub fn members(&self) -> Option<Vec<Member>> {
        let state = self.watch.state.lock();
        state.has_begun.then(|| state.view.members().cloned().collect())
    }
}

impl Drop for MemberWatch {
    fn drop(&mut self) {
        self.presence.watches.lock().remove(&self.number);
    }
}
