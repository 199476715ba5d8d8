//! Changes of this node's members, queued for the nodes that watch them.
//!
//! A *watch* shows the members of a topic (such as a group) at all nodes. A *feed* supplies one
//! watch with the members at this node, during one [`NodeRun`]. Its updates are numbered. The first
//! updates are a *list* of all members, in as many parts as it needs. The later ones report
//! changes.
//!
//! This file only queues. A feed's *sender*, in `watches`, takes one update at a time with
//! [`Feed::next`], and sends it. If the watcher is too slow, the queued changes are dropped, and
//! the feed begins again with a list.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use posthorn_types::ids::{ConnectionId, NodeId, NodeRun};
use posthorn_types::message::member_view::{Member, MemberEvent, MemberUpdate, batch_size};
use posthorn_types::message::outcome::DeliverError;
use posthorn_types::message::topic::Topic;
use posthorn_types::sync::{Mutex, RwLock};

use crate::peers::request::Watcher;

/// Limits for the changes that wait for one watcher. Beyond them, all are dropped, and the watcher
/// gets a new list of members.
const CHANGES_MAX: usize = 4096;
const CHANGES_BYTES_MAX: usize = 4 * 1024 * 1024;
/// How many members of a list are read ahead. It is one more than fit into an update. So
/// `FeedState::read_ahead` becomes empty only when the whole list has been sent.
const READ_AHEAD: usize = 4097;

/// The feeds of all watched topics.
#[derive(Default)]
pub(crate) struct Feeds {
    index: RwLock<FeedIndex>,
    /// Number of feeds. It is usually 0, and then the lock is not taken.
    count: AtomicUsize,
}

#[derive(Default)]
struct FeedIndex {
    by_topic: BTreeMap<Topic, Vec<Arc<Feed>>>,
    /// The number of feeds for each API and watching node.
    counts: BTreeMap<(Arc<str>, NodeId), usize>,
}

/// How far a scan of all feeds has come.
#[derive(Default)]
pub(crate) struct FeedCursor {
    topic: Option<Topic>,
    /// The feeds of that topic that the scan has not returned yet.
    feeds: Vec<Arc<Feed>>,
}

/// The changes for one watcher.
pub(crate) struct Feed {
    pub(crate) topic: Topic,
    pub(crate) run: NodeRun,
    pub(crate) watcher: Watcher,
    state: Mutex<FeedState>,
    /// Notifies the feed's sender that an idle feed has an update. It may be called with the feed
    /// locked, so it must only schedule the sender.
    wake: FeedWaker,
}

/// The callback that makes a feed's sender call [`Feed::next`] again.
pub(crate) type FeedWaker = Box<dyn Fn(Arc<Feed>) + Send + Sync>;

#[derive(Default)]
struct FeedState {
    /// The number of the last update.
    number: u64,
    /// The members of the list that were read, but not sent yet. They precede the changes.
    read_ahead: VecDeque<Member>,
    /// The rest of a long list, which is read only as it is sent.
    unread_members: Option<Box<dyn Iterator<Item = Member> + Send>>,
    /// The changes that were not sent yet. `None` if the watcher needs a new list.
    changes: Option<QueuedChanges>,
    /// Since when the feed has been idle. `None` while an update is in flight.
    idle_since: Option<Instant>,
    /// Whether the next update must be sent even if it is empty.
    is_due: bool,
    has_ended: bool,
}

#[derive(Default)]
struct QueuedChanges {
    changes: VecDeque<MemberChange>,
    bytes: usize,
}

/// A change of a topic's members.
#[derive(Clone)]
enum MemberChange {
    /// A member has joined, changed or left.
    Member(MemberEvent),
    /// A member continues at another node.
    Moved(Member),
}

impl Feeds {
    /// Queues a change for all watchers of its topic. Call this while the topic's members are
    /// locked.
    pub(crate) fn on_member(&self, topic: &Topic, event: impl FnOnce() -> MemberEvent) {
        self.push(topic, || MemberChange::Member(event()));
    }

    /// Like [`Feeds::on_member`], for a member that continues at another node.
    pub(crate) fn on_moved(&self, topic: &Topic, connection: ConnectionId) {
        self.push(topic, || {
            MemberChange::Moved(Member {
                connection,
                user: None,
                state: None,
                is_unlisted: false,
                data: None,
                data_since_ms: 0,
            })
        });
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn len(&self) -> usize {
        self.count.load(Ordering::SeqCst)
    }

    /// Begins a feed from `run` to `watcher`, unless there is one. Fails with `BUSY` if the
    /// watching node already has `feeds_max` feeds for this API.
    pub(crate) fn attach(
        &self,
        topic: Topic,
        run: NodeRun,
        watcher: Watcher,
        feeds_max: usize,
        wake: FeedWaker,
    ) -> Result<(), DeliverError> {
        let FeedIndex { by_topic, counts: shares } = &mut *self.index.write();
        let is_same = |feed: &Arc<Feed>| feed.watcher == watcher && feed.run == run;
        if by_topic.get(&topic).into_iter().flatten().any(is_same) {
            return Ok(());
        }

        let feed_count = shares.entry((topic.api.clone(), watcher.run.node)).or_default();
        if *feed_count >= feeds_max {
            return Err(DeliverError::BUSY);
        }
        *feed_count += 1;

        let feeds = by_topic.entry(topic.clone()).or_default();
        let feed = Arc::new(Feed { topic, run, watcher, state: Mutex::default(), wake });
        feeds.push(feed.clone());
        self.count.fetch_add(1, Ordering::SeqCst);
        (feed.wake)(feed.clone());
        Ok(())
    }

    /// Ends the feed from `run` to `watcher`, if there is one.
    pub(crate) fn detach(&self, topic: &Topic, run: NodeRun, watcher: Watcher) {
        let FeedIndex { by_topic, counts: shares } = &mut *self.index.write();
        let Some(feeds) = by_topic.get_mut(topic) else { return };
        let index = feeds.iter().position(|feed| (feed.run, feed.watcher) == (run, watcher));
        let Some(index) = index else { return };

        feeds.swap_remove(index).state.lock().has_ended = true;
        self.count.fetch_sub(1, Ordering::SeqCst);
        if feeds.is_empty() {
            by_topic.remove(topic);
        }

        let key = (topic.api.clone(), watcher.run.node);
        // Decrease the count of feeds, and drop its entry at zero.
        if let Some(feed_count) = shares.remove(&key)
            && feed_count > 1
        {
            shares.insert(key, feed_count - 1);
        }
    }

    /// Returns the next feed of a scan, and advances its cursor.
    pub(crate) fn next_in_scan(&self, cursor: &mut FeedCursor) -> Option<Arc<Feed>> {
        if cursor.feeds.is_empty() {
            let index = self.index.read();
            let after = cursor.topic.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
            let (topic, feeds) = index.by_topic.range((after, Bound::Unbounded)).next()?;
            *cursor = FeedCursor { topic: Some(topic.clone()), feeds: feeds.clone() };
        }
        cursor.feeds.pop()
    }

    fn push(&self, topic: &Topic, change: impl FnOnce() -> MemberChange) {
        if self.is_empty() {
            return;
        }
        let index = self.index.read();
        let Some(feeds) = index.by_topic.get(topic) else { return };
        let change = change();
        for feed in feeds {
            feed.push(change.clone());
        }
    }
}

impl Feed {
    /// Takes the next update for the watcher. `None` means that there is nothing to send: the feed
    /// has ended, or is idle until it wakes its sender. `all_members` is called if the watcher
    /// needs a new list.
    pub(crate) fn next<I>(
        &self,
        now: Instant,
        all_members: impl FnOnce() -> I,
    ) -> Option<MemberUpdate>
    where
        I: IntoIterator<Item = Member, IntoIter: Send + 'static>,
    {
        let mut state = self.state.lock();
        if state.has_ended {
            return None;
        }

        // A new list begins if no changes are being collected, and the previous list has been sent.
        let begins_list = state.changes.is_none() && state.read_ahead.is_empty();
        if begins_list {
            // Collect changes before the list is made, so that none is missed.
            state.changes = Some(QueuedChanges::default());
        }

        // Refill the members that are read ahead.
        if begins_list || state.unread_members.is_some() {
            let unread = state.unread_members.take();
            let mut listed = mem::take(&mut state.read_ahead);
            // Reading the list locks the members. The lock order puts members before feeds, so
            // unlock the feed meanwhile.
            drop(state);
            let mut unread = unread.unwrap_or_else(|| Box::new(all_members().into_iter()));
            listed.extend(unread.by_ref().take(READ_AHEAD - listed.len()));
            state = self.state.lock();
            // A buffer that is not full shows that the list has ended.
            state.unread_members = if listed.len() == READ_AHEAD { Some(unread) } else { None };
            state.read_ahead = listed;
        }

        let FeedState { number, read_ahead: listed, changes, is_due, idle_since, .. } = &mut *state;
        let mut update = MemberUpdate { begins: begins_list, ..MemberUpdate::default() };
        match changes {
            // The list has been sent, so send changes.
            Some(queued) if !begins_list && listed.is_empty() => {
                let was_due = mem::take(is_due);
                if !was_due && queued.changes.is_empty() {
                    *idle_since = Some(now);
                    return None;
                }
                queued.fill(&mut update);
            }
            // Send the next part of the list.
            Some(_) | None => {
                let count = batch_size(listed.iter().take(READ_AHEAD - 1));
                update.events = listed.drain(..count).map(MemberEvent::Joined).collect();
                update.is_complete = listed.is_empty();
                if update.is_complete {
                    listed.shrink_to_fit();
                }
            }
        }

        *number += 1;
        Some(MemberUpdate { number: *number, ..update })
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.state.lock().has_ended
    }

    /// Makes an idle feed send an empty update, if `is_long_ago` returns `true` for the time at
    /// which the feed became idle.
    pub(crate) fn probe(self: &Arc<Feed>, is_long_ago: impl FnOnce(Instant) -> bool) {
        let mut state = self.state.lock();
        if state.idle_since.is_some_and(is_long_ago) {
            state.idle_since = None;
            state.is_due = true;
            (self.wake)(self.clone());
        }
    }

    /// Queues a change, and wakes the sender if the feed is idle. If too many changes wait, drops
    /// them all.
    fn push(self: &Arc<Feed>, change: MemberChange) {
        let mut state = self.state.lock();
        let is_full = state.changes.as_ref().is_some_and(|queued| {
            queued.changes.len() >= CHANGES_MAX || queued.bytes >= CHANGES_BYTES_MAX
        });
        if is_full {
            // The watcher gets a new list instead.
            state.changes = None;
        }
        if let Some(QueuedChanges { changes, bytes }) = &mut state.changes {
            *bytes += change.member().bytes();
            changes.push_back(change);
        }
        if state.idle_since.is_some() {
            state.idle_since = None;
            (self.wake)(self.clone());
        }
    }
}

impl QueuedChanges {
    /// Moves as many changes into an update as fit.
    fn fill(&mut self, update: &mut MemberUpdate) {
        let count = batch_size(self.changes.iter().map(MemberChange::member));
        for change in self.changes.drain(..count) {
            self.bytes -= change.member().bytes();
            match change {
                MemberChange::Member(event) => {
                    // The member may have moved away and back.
                    update.moved.remove(&event.member().connection);
                    update.events.push(event);
                }
                MemberChange::Moved(member) => {
                    update.moved.insert(member.connection);
                }
            }
        }
    }
}

impl MemberChange {
    fn member(&self) -> &Member {
        match self {
            MemberChange::Member(event) => event.member(),
            MemberChange::Moved(member) => member,
        }
    }
}

#[cfg(test)]
mod tests {
    use posthorn_types::message::topic::Audience;

    use super::*;

    #[test]
    fn a_watcher_that_is_too_slow_gets_a_new_list() {
        let feeds = Feeds::default();
        let now = Instant::now();
        let feed = attach(&feeds, 1);
        let members = || (0..5000).map(member);
        let shape = |update: MemberUpdate| {
            (update.number, update.begins, update.is_complete, update.events.len())
        };
        assert_eq!(feed.next(now, Vec::new).map(shape), Some((1, true, true, 0)));
        assert_eq!(feed.next(now, members), None);
        (0..5000).for_each(|id| feeds.on_member(&topic(), || MemberEvent::Joined(member(id))));
        feeds.on_moved(&topic(), member(0).connection);
        assert_eq!(feed.next(now, members).map(shape), Some((2, true, false, 4096)));
        feeds.on_moved(&topic(), member(1).connection);
        assert_eq!(feed.next(now, members).map(shape), Some((3, false, true, 904)));
        assert_eq!(
            feed.next(now, members).map(|update| update.moved),
            Some([member(1).connection].into())
        );
    }

    #[test]
    fn each_run_of_this_node_has_its_own_feed_for_a_watcher() {
        let feeds = Feeds::default();
        let [old, again, _new] = [1, 1, 2].map(|incarnation| attach(&feeds, incarnation));
        assert!(Arc::ptr_eq(&old, &again) && feeds.len() == 2);
        let mut cursor = FeedCursor::default();
        while let Some(feed) = feeds.next_in_scan(&mut cursor) {
            feeds.detach(&topic(), feed.run, feed.watcher);
        }
        assert!(feeds.is_empty() && feeds.index.read().counts.is_empty() && old.has_ended());
    }

    fn attach(feeds: &Feeds, incarnation: u32) -> Arc<Feed> {
        let run = NodeRun { node: NodeId(0), incarnation };
        let watcher = Watcher { run: NodeRun { node: NodeId(1), incarnation: 1 }, watch: 1 };
        feeds.attach(topic(), run, watcher, 2, Box::new(drop)).unwrap();
        feeds.next_in_scan(&mut FeedCursor::default()).unwrap()
    }

    fn topic() -> Topic {
        Topic { api: "api".into(), stage: "stage".into(), audience: Audience::Everyone }
    }

    fn member(id: u128) -> Member {
        Member {
            connection: ConnectionId::from_random(id.to_be_bytes()),
            user: None,
            state: None,
            is_unlisted: false,
            data: None,
            data_since_ms: 0,
        }
    }
}
