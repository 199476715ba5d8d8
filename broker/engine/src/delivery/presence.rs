//! Limits the number of *watches* at this node, and lets tasks wait for their news.
//!
//! A watch first lists the members of a *topic* (a group or a user) in the whole cluster, and then
//! reports each join and leave. The core's `Watches` decide everything else.

use std::sync::Arc;

use posthorn_base::count_limit::{CountPermit, KeyedCountLimit};
use posthorn_delivery::groups::watches::{MemberNews, Watch, WatchOverflow, watches_max};
use posthorn_types::message::member_view::Member;
use posthorn_types::message::outcome::DeliverError;
use posthorn_types::message::topic::Topic;
use tokio::sync::Notify;

use crate::delivery::driver::Driver;
use crate::delivery::{Delivery, await_callback};

/// Starts watches, within their limits.
pub struct Presence {
    delivery: Arc<Delivery>,
    /// Counts the watches of each class of watchers.
    shares: KeyedCountLimit<WatcherClass>,
}

/// Watchers that share a limit.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub enum WatcherClass {
    /// The clients of an API.
    Clients(Arc<str>),
    /// The backends of an API. All requests for APIs that do not exist share the class `None`.
    Backends(Option<Arc<str>>),
}

/// A watch of a topic. Ends when dropped.
pub struct MemberWatch {
    watch: Watch<Driver>,
    changed: Arc<Notify>,
    /// Whether the first news, the list of all members, was returned.
    has_begun: bool,
    _permit: Arc<CountPermit>,
}

impl Presence {
    pub fn new(delivery: &Arc<Delivery>) -> Arc<Presence> {
        Arc::new(Presence { delivery: delivery.clone(), shares: KeyedCountLimit::default() })
    }

    /// Returns the maximum number of watches at this node, for each class of watchers.
    pub(super) fn watches_max(&self) -> u64 {
        watches_max(self.delivery.connections() as u64)
    }

    /// Reserves a permit for a watch. Fails with `BUSY` if the class has reached its limit.
    pub fn reserve(&self, class: WatcherClass) -> Result<Arc<CountPermit>, DeliverError> {
        self.shares.enter(class, Some(self.watches_max())).map(Arc::new).ok_or(DeliverError::BUSY)
    }

    /// Begins to watch the members of a topic.
    pub async fn watch(
        &self,
        topic: Topic,
        permit: Arc<CountPermit>,
    ) -> Result<MemberWatch, DeliverError> {
        let changed = Arc::new(Notify::new());
        let waker = changed.clone();
        let begun = await_callback(|then| {
            self.delivery.watches().begin(topic, move || waker.notify_one(), then);
        });
        let watch = begun.await.ok_or(DeliverError::NO_QUORUM)??;
        Ok(MemberWatch { watch, changed, has_begun: false, _permit: permit })
    }
}

impl MemberWatch {
    /// Waits for the next news: first all members, and then changes.
    pub async fn next(&mut self) -> Result<MemberNews, WatchOverflow> {
        loop {
            if let Some(news) = self.watch.take()? {
                self.has_begun = true;
                return Ok(news);
            }
            if !self.has_begun {
                // The core collects the first list in slices, so let other tasks run between them.
                tokio::task::yield_now().await;
            }
            self.changed.notified().await;
        }
    }

    /// Returns the members that have set a state in the group. Returns `None` before the first
    /// news.
    pub async fn members_with_state(&self) -> Option<Vec<Member>> {
        let mut members = Vec::new();
        let mut next = None;
        loop {
            let slice = self.watch.members_from(&mut next)?;
            members.extend(slice.into_iter().filter(|member| member.state.is_some()));
            if next.is_none() {
                return Some(members);
            }
            tokio::task::yield_now().await;
        }
    }
}
