//! The members of a topic in the order of their IDs, which is the order of lists.
//!
//! A [`MemberSet`] has the order that is best for publishes. A page of a list would have to visit
//! all its members. So a topic gets an index when it is listed, and loses it after the lists have
//! stopped. Other topics pay nothing for it.
//!
//! Invariant: once an index is complete, it has exactly the members of its topic.
//!
//! Checked by `pages_follow_joins_and_leaves`.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Bound;
use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_types::ids::ConnectionId;
use smallvec::SmallVec;

use crate::host::Host;
use crate::local::handle::Handle;
use crate::local::member_set::{IntoMembers, MemberSet};

/// How long an index waits for the request for the next page.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// The index of one topic.
pub(super) struct IdIndex<H: Host> {
    /// While a connection moves between nodes, it can have two handles here.
    by_id: BTreeMap<ConnectionId, SmallVec<Arc<Handle<H>>, 1>>,
    /// The members from before the index that it has yet to add. Some may have left meanwhile.
    unindexed: IntoMembers<H>,
    used_at: Instant,
}

impl<H: Host> IdIndex<H> {
    /// Creates an incomplete index. From now on, it must learn of each join and leave.
    pub(super) fn new(now: Instant, members: &MemberSet<H>) -> IdIndex<H> {
        IdIndex { by_id: BTreeMap::new(), unindexed: members.clone().into_iter(), used_at: now }
    }

    pub(super) fn insert(&mut self, handle: &Arc<Handle<H>>) {
        let handles = self.by_id.entry(handle.info.connection).or_default();
        if !handles.iter().any(|other| Arc::ptr_eq(other, handle)) {
            handles.push(handle.clone());
        }
    }

    pub(super) fn remove(&mut self, handle: &Arc<Handle<H>>) {
        if let Entry::Occupied(mut entry) = self.by_id.entry(handle.info.connection) {
            entry.get_mut().retain(|other| !Arc::ptr_eq(other, handle));
            if entry.get().is_empty() {
                entry.remove();
            }
        }
    }

    /// Returns the handles of the first `count` IDs after `after`. An incomplete index instead adds
    /// `count` of the topic's `members`, and returns `None`.
    pub(super) fn read(
        &mut self,
        now: Instant,
        members: &MemberSet<H>,
        after: Option<ConnectionId>,
        count: usize,
    ) -> Option<Vec<Arc<Handle<H>>>> {
        self.used_at = now;
        if !self.unindexed.is_empty() {
            let slice: Vec<_> = self.unindexed.by_ref().take(count).collect();
            for handle in slice.iter().filter(|handle| members.contains(handle)) {
                self.insert(handle);
            }
            return None;
        }

        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let entries = self.by_id.range((start, Bound::Unbounded)).take(count);
        Some(entries.flat_map(|(_, handles)| handles.iter().cloned()).collect())
    }

    pub(super) fn is_idle(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.used_at) >= IDLE_MAX
    }

    /// Returns an iterator that frees the index, one entry at a time.
    pub(super) fn into_remains(self) -> impl Iterator<Item = ()> + Send + use<H> {
        self.by_id.into_values().map(drop)
    }
}
