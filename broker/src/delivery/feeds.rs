//! Changes of this node's members, queued for the nodes that watch them.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use posthorn_core::ids::{NodeId, NodeRun};
use posthorn_core::message::member_view::{MemberEvent, MemberUpdate, batch_size};
use posthorn_core::message::outcome::{DeliverError, Unavailable};
use posthorn_core::message::topic::Topic;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::stages::count_limit::{CountPermit, Shares};

/// Changes that wait for one watcher. If there are more, all are dropped, and the watcher gets a new list of members.
const CHANGES_MAX: usize = 4096;
const CHANGES_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum number of feeds for one API and one watching node: more than that node has watches. Further watchers ask again.
const FEEDS_MAX: u64 = 16 * 1024;

/// The feeds of all watched topics.
#[derive(Default)]
pub(super) struct Feeds {
    by_topic: RwLock<HashMap<Topic, Vec<Arc<Feed>>>>,
    /// Number of feeds. It is usually 0, and then the lock is not taken.
    count: AtomicUsize,
    shares: Shares<(Arc<str>, NodeId)>,
}

/// A watch of a node's run, by its number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Watcher {
    pub run: NodeRun,
    pub watch: u64,
}

/// A request between nodes about a watch.
#[derive(Debug, Clone)]
pub enum PresenceRequest {
    /// Feed this watcher with the members of a topic, or no longer if it `ends`.
    Watch { topic: Topic, watcher: Watcher, ends: bool },
    /// Members of `run`, for the watch with this number.
    Update { watch: u64, run: NodeRun, update: MemberUpdate },
}

/// The changes for one watcher.
pub(super) struct Feed {
    pub(super) watcher: Watcher,
    /// `None` after changes were dropped.
    changes: Mutex<Option<Queued>>,
    changed: Notify,
    /// Cancelled when the watch has ended.
    pub(super) ended: CancellationToken,
    _place: CountPermit,
}

#[derive(Default)]
struct Queued {
    events: VecDeque<MemberEvent>,
    bytes: usize,
}

/// Changes were dropped, because the watcher was too slow.
pub(super) struct Overflow;

impl Feeds {
    /// Queues a change for all watchers of its topic. Call this while the topic's members are locked.
    pub(super) fn on_change(&self, topic: &Topic, change: impl FnOnce() -> MemberEvent) {
        if self.is_empty() {
            return;
        }
        let by_topic = self.by_topic.read();
        let Some(feeds) = by_topic.get(topic) else { return };
        let change = change();
        feeds.iter().for_each(|feed| feed.push(change.clone()));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.count.load(Ordering::SeqCst) == 0
    }

    /// Begins to queue changes for a watcher. `None` if this has begun before.
    pub(super) fn attach(
        &self,
        topic: &Topic,
        watcher: Watcher,
    ) -> Result<Option<Arc<Feed>>, DeliverError> {
        let mut by_topic = self.by_topic.write();
        if by_topic.get(topic).into_iter().flatten().any(|feed| feed.watcher == watcher) {
            return Ok(None);
        }
        let place = self.shares.enter((topic.api.clone(), watcher.run.node), Some(FEEDS_MAX));
        let _place = place.ok_or(DeliverError::Unavailable(Unavailable::Busy))?;
        let (changes, changed, ended) = (Mutex::default(), Notify::new(), CancellationToken::new());
        let feed = Arc::new(Feed { watcher, changes, changed, ended, _place });
        by_topic.entry(topic.clone()).or_default().push(feed.clone());
        self.count.fetch_add(1, Ordering::SeqCst);
        Ok(Some(feed))
    }

    pub(super) fn detach(&self, topic: &Topic, watcher: Watcher) {
        let mut by_topic = self.by_topic.write();
        let Some(feeds) = by_topic.get_mut(topic) else { return };
        let removed = feeds.extract_if(.., |feed| feed.watcher == watcher);
        let removed = removed.inspect(|feed| feed.ended.cancel()).count();
        self.count.fetch_sub(removed, Ordering::SeqCst);
        if feeds.is_empty() {
            by_topic.remove(topic);
        }
    }
}

impl Feed {
    /// Forgets all changes. The watcher gets a list of all members next.
    pub(super) fn restart(&self) {
        *self.changes.lock() = Some(Queued::default());
    }

    /// Waits for the next changes. Returns none if there are none within `time_max`.
    pub(super) async fn next(&self, time_max: Duration) -> Result<Vec<MemberEvent>, Overflow> {
        let waited = async {
            loop {
                match self.take() {
                    Ok(changes) if changes.is_empty() => self.changed.notified().await,
                    taken => return taken,
                }
            }
        };
        tokio::time::timeout(time_max, waited).await.unwrap_or_else(|_| Ok(Vec::new()))
    }

    fn take(&self) -> Result<Vec<MemberEvent>, Overflow> {
        let mut changes = self.changes.lock();
        let Queued { events, bytes } = changes.as_mut().ok_or(Overflow)?;
        let taken: Vec<_> =
            events.drain(..batch_size(events.iter().map(MemberEvent::member))).collect();
        *bytes -= taken.iter().map(|event| event.member().bytes()).sum::<usize>();
        Ok(taken)
    }

    fn push(&self, change: MemberEvent) {
        let mut changes = self.changes.lock();
        changes.take_if(|queued| {
            queued.events.len() >= CHANGES_MAX || queued.bytes >= CHANGES_BYTES_MAX
        });
        if let Some(Queued { events, bytes }) = &mut *changes {
            *bytes += change.member().bytes();
            events.push_back(change);
        }
        drop(changes);
        self.changed.notify_one();
    }
}
