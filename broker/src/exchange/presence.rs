//! Shows which connections belong to a topic, on all nodes: first all of them, then every change.
//!
//! * A node that watches a topic asks every run to feed it. Each run sends a list of its own members, and then their
//!   changes in order. [`MemberView`] joins these.
//! * The list includes every connection that joined before the watch began: the replica is synchronized first, and then
//!   names every run that can have such connections.
//! * When a run is evicted, all its members have left.
//! * A feed ends when the watching node no longer knows the watch.

use std::collections::{BTreeSet, HashMap};
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use posthorn_core::ids::NodeRun;
use posthorn_core::pubsub::member_view::{Member, MemberEvent, MemberUpdate, MemberView};
use posthorn_core::pubsub::topic::Topic;
use tokio::sync::{Notify, oneshot};
use tokio_util::task::AbortOnDropHandle;

use crate::consensus::Consensus;
use crate::exchange::answers::decode_outcome;
use crate::exchange::feeds::{Feed, Feeds, Overflow, Watcher};
use crate::exchange::members::Members;
use crate::exchange::outcome::{DeliverError, Unavailable};
use crate::exchange::request::PresenceRequest;
use crate::exchange::wire::encode_presence_request;
use crate::fabric::Fabric;

/// Maximum number of members in an update.
const MEMBERS_MAX: usize = 500;
/// Maximum number of watches of this node's callers and clients.
const WATCHES_MAX: usize = 4096;
/// Changes that a caller may leave unread.
const UNREAD_MAX: usize = 100_000;
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// After this time without changes, a feed checks whether its watch still exists.
const SILENCE_MAX: Duration = Duration::from_secs(30);

pub(super) struct Presence {
    members: Arc<Members>,
    feeds: Arc<Feeds>,
    consensus: Consensus,
    fabric: Fabric,
    /// The watches of this node's callers and clients.
    watches: Mutex<HashMap<u64, Arc<Watch>>>,
    last_watch: AtomicU64,
}

/// A watch of a topic. Ends when dropped.
pub struct MemberWatch {
    presence: Arc<Presence>,
    number: u64,
    watch: Arc<Watch>,
    _follows: AbortOnDropHandle<()>,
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
}

impl Presence {
    pub(super) fn new(
        members: Arc<Members>,
        feeds: Arc<Feeds>,
        consensus: Consensus,
        fabric: Fabric,
    ) -> Presence {
        let (watches, last_watch) = (Mutex::default(), AtomicU64::new(0));
        Presence { members, feeds, consensus, fabric, watches, last_watch }
    }

    pub(super) async fn watch(
        self: &Arc<Presence>,
        topic: Topic,
    ) -> Result<MemberWatch, DeliverError> {
        if self.consensus.barrier().await.is_err() {
            return Err(DeliverError::Unavailable(Unavailable::NoQuorum));
        }
        let watch = Arc::new(Watch::new(self.current_runs()));
        let number = self.last_watch.fetch_add(1, Ordering::Relaxed) + 1;
        {
            let mut watches = self.watches.lock();
            if watches.len() >= WATCHES_MAX {
                return Err(DeliverError::Unavailable(Unavailable::Busy));
            }
            watches.insert(number, watch.clone());
        }
        let follows = tokio::spawn(self.clone().follow(topic, number, watch.clone()));
        let _follows = AbortOnDropHandle::new(follows);
        Ok(MemberWatch { presence: self.clone(), number, watch, _follows })
    }

    /// Asks each new run for its members, and removes those of evicted runs. Never returns.
    async fn follow(self: Arc<Presence>, topic: Topic, number: u64, watch: Arc<Watch>) {
        let mut epoch = self.consensus.replica().watch_epoch();
        let (mut own, mut asked) = (None, BTreeSet::new());
        loop {
            let current = self.current_runs();
            watch.on_runs(&current);
            let own_now = current.iter().find(|run| run.node == self.consensus.node()).copied();
            if own_now != own {
                // The feeds of the previous run have ended.
                asked.clear();
                own = own_now;
            }
            if let Some(run) = own {
                let watcher = Watcher { run, watch: number };
                for run in current.difference(&asked) {
                    let request = PresenceRequest::Watch { topic: topic.clone(), watcher };
                    tokio::spawn(self.clone().tell(*run, watcher, request));
                }
                asked = current;
            }
            if epoch.changed().await.is_err() {
                return;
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
        let peer = self.consensus.peer(to).ok_or(DeliverError::Gone)?;
        let (respond, answered) = oneshot::channel();
        let reply = |outcome| drop(respond.send(outcome));
        let order = (to.incarnation, request.order());
        let frame = encode_presence_request(to, request);
        self.fabric.post(&peer, order, frame, reply, REPLY_TIMEOUT);
        match answered.await {
            Ok(Ok(answer)) => decode_outcome(&answer),
            Ok(Err(_)) | Err(_) => Err(DeliverError::Unknown),
        }
    }

    /// Handles a request for this run.
    pub(super) fn on_request(
        self: &Arc<Presence>,
        to: NodeRun,
        request: PresenceRequest,
    ) -> Result<(), DeliverError> {
        if self.consensus.may_act() != Some(to) {
            return Err(DeliverError::Unavailable(Unavailable::Fenced));
        }
        match request {
            PresenceRequest::Watch { topic, watcher } => {
                if let Some(feed) = self.feeds.attach(&topic, watcher) {
                    tokio::spawn(self.clone().feed(to, topic, feed));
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
            let mut members = self.members.list(&topic).into_iter().peekable();
            let mut begins = true;
            while begins || members.peek().is_some() {
                let events = members.by_ref().take(MEMBERS_MAX).map(MemberEvent::Joined).collect();
                let is_complete = members.peek().is_none();
                if !send(MemberUpdate { number: 0, begins, is_complete, events }).await {
                    break 'lists;
                }
                begins = false;
            }
            loop {
                match feed.next(MEMBERS_MAX, SILENCE_MAX).await {
                    Ok(events) => {
                        if !send(MemberUpdate { events, ..MemberUpdate::default() }).await {
                            break 'lists;
                        }
                    }
                    Err(Overflow) => continue 'lists,
                }
            }
        }
        self.feeds.detach(&topic, watcher);
    }
}

impl Watch {
    fn new(awaited: BTreeSet<NodeRun>) -> Watch {
        let (view, unread) = (MemberView::default(), Vec::new());
        let state = Mutex::new(WatchState { view, awaited, has_begun: false, unread });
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

    fn on_runs(&self, current: &BTreeSet<NodeRun>) {
        let mut state = self.state.lock();
        state.awaited.retain(|run| current.contains(run));
        for run in state.view.runs() {
            if !current.contains(&run) {
                let events = state.view.on_run_ended(run);
                state.add(events);
            }
        }
        drop(state);
        self.changed.notify_one();
    }

    fn take(&self) -> Result<Option<MemberNews>, Unread> {
        let mut state = self.state.lock();
        if !state.has_begun {
            state.has_begun = state.awaited.is_empty();
            let all = || MemberNews::All(state.view.members().cloned().collect());
            return Ok(state.has_begun.then(all));
        }
        if state.unread.len() > UNREAD_MAX {
            return Err(Unread);
        }
        let unread = mem::take(&mut state.unread);
        Ok(Some(unread).filter(|unread| !unread.is_empty()).map(MemberNews::Changes))
    }
}

impl WatchState {
    /// Before the caller has seen all members, changes only affect these.
    fn add(&mut self, events: Vec<MemberEvent>) {
        if self.has_begun && self.unread.len() <= UNREAD_MAX {
            self.unread.extend(events);
        }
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
    pub(super) fn members(&self) -> Option<Vec<Member>> {
        let state = self.watch.state.lock();
        state.has_begun.then(|| state.view.members().cloned().collect())
    }
}

impl Drop for MemberWatch {
    fn drop(&mut self) {
        self.presence.watches.lock().remove(&self.number);
    }
}
