//! The state of one *watch* of a topic's members, at the node that watches. It has the nodes that
//! were asked, the combined view of their members, and the changes that the watch's *reader* has
//! not taken yet.
//!
//! Each [`NodeRun`] sends a *feed*: the list of its members, followed by their changes. The reader
//! first gets one list of all members, once all runs have sent theirs, and then only changes. That
//! *first list* is collected in slices, over several calls.
//!
//! While a connection moves, it may be in doubt which run owns it. The *directory*, the cluster's
//! replicated record of connections, then decides. `DirectoryFacts` gives access to it.
//!
//! This node may itself begin a new run while the watch is open. It then asks for new feeds, whose
//! updates are numbered from 1 again.

use std::collections::BTreeSet;
use std::mem;

use posthorn_types::ids::{ConnectionId, NodeRun};
use posthorn_types::message::member_view::{
    DirectoryFacts, Member, MemberEvent, MemberUpdate, MemberView,
};
use posthorn_types::message::outcome::{DeliverError, Outcome};

/// The most changes that a reader may leave unread.
const UNREAD_MAX: usize = 100_000;
const UNREAD_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Combines the feeds of one watch into news for its reader.
#[derive(Default)]
pub(super) struct Subscription {
    /// The run of this node.
    local_run: Option<NodeRun>,
    /// The runs that `local_run` has asked for feeds.
    asked: BTreeSet<NodeRun>,
    /// The members of all feeds, combined.
    view: MemberView,
    /// The runs whose members must be known before the reader sees any.
    awaited: BTreeSet<NodeRun>,
    /// The first list, while it is collected in slices.
    first_list: Vec<Member>,
    /// The member with which that list continues. `None` before its first slice, and after its
    /// last.
    first_list_cursor: Option<ConnectionId>,
    /// Whether the reader has got the first list.
    has_sent_first_list: bool,
    /// The changes that the reader has not taken yet.
    unread: Vec<MemberEvent>,
    unread_bytes: usize,
}

/// The next news for a reader.
#[derive(Debug)]
pub enum MemberNews {
    /// All members. This comes first, and once.
    All(Vec<Member>),
    Changes(Vec<MemberEvent>),
}

/// The error of a watch whose reader did not take the changes in time.
#[derive(Debug, Clone, Copy)]
pub struct WatchOverflow;

impl Subscription {
    pub(super) fn new(awaited: BTreeSet<NodeRun>) -> Subscription {
        Subscription { awaited, ..Subscription::default() }
    }

    /// Adapts the watch to the `current` runs of the cluster, of which `sources` may have members.
    /// Removes the members of ended runs. Returns the runs that this node must now ask for feeds.
    pub(super) fn on_runs(
        &mut self,
        facts: DirectoryFacts<'_>,
        local_run: Option<NodeRun>,
        current: &BTreeSet<NodeRun>,
        mut sources: BTreeSet<NodeRun>,
    ) -> Vec<NodeRun> {
        if self.local_run != local_run {
            // This node has begun a new run, or has none now. The feeds to its old run no longer
            // count.
            self.local_run = local_run;
            self.asked.clear();
            self.view.on_restart();
        }
        self.awaited.retain(|run| current.contains(run));
        self.asked.retain(|run| current.contains(run));

        for run in self.view.runs().into_iter().filter(|run| !current.contains(run)) {
            let events = self.view.on_run_ended(facts, run);
            self.queue_changes(events);
        }
        // Check the next slice of the members whose owner is in doubt.
        let events = self.view.review(facts);
        self.queue_changes(events);

        // Also ask the runs that had members earlier. They may have none left, but only their feed
        // can say so.
        sources.extend(self.awaited.iter().copied().chain(self.view.runs()));
        if local_run.is_none() {
            // A node without a run cannot ask.
            return Vec::new();
        }
        let mut new_sources = Vec::new();
        for &run in sources.intersection(current) {
            let is_new = self.asked.insert(run);
            if is_new {
                new_sources.push(run);
            }
        }
        new_sources
    }

    /// Applies an update from the feed of the run `from`, which is meant for this node's run `to`.
    /// Fails with `Gone` if `to` has not asked for that feed.
    pub(super) fn on_update(
        &mut self,
        facts: DirectoryFacts<'_>,
        from: NodeRun,
        to: NodeRun,
        update: MemberUpdate,
    ) -> Outcome {
        if self.local_run != Some(to) || !self.asked.contains(&from) {
            return Err(DeliverError::Gone);
        }
        let events = self.view.on_update(facts, from, update);
        if self.view.is_complete(from) {
            self.awaited.remove(&from);
        }
        self.queue_changes(events);
        Ok(())
    }

    /// The run of this node, and the runs that may feed it.
    pub(super) fn feeders(&self) -> Option<(NodeRun, &BTreeSet<NodeRun>)> {
        Some((self.local_run?, &self.asked))
    }

    /// Whether the view needs an up-to-date directory, to decide about members whose owner is in
    /// doubt.
    pub(super) fn needs_synchronization(&self, facts: DirectoryFacts<'_>) -> bool {
        !self.is_reviewing() && self.view.needs_synchronization(facts)
    }

    /// Whether `on_runs` has checked only some of the members that are in doubt, and must be called
    /// again.
    pub(super) fn is_reviewing(&self) -> bool {
        self.view.is_reviewing()
    }

    pub(super) fn has_news(&self) -> bool {
        if self.has_sent_first_list { !self.unread.is_empty() } else { self.awaited.is_empty() }
    }

    /// Returns the next news. The first list is collected over several calls, which return `None`
    /// until it is complete.
    pub(super) fn take(&mut self) -> Result<Option<MemberNews>, WatchOverflow> {
        if !self.has_news() {
            return Ok(None);
        }
        if !self.has_sent_first_list {
            self.first_list.extend(self.view.members_from(&mut self.first_list_cursor));
            self.has_sent_first_list = self.first_list_cursor.is_none();
            if !self.has_sent_first_list {
                return Ok(None);
            }
            return Ok(Some(MemberNews::All(mem::take(&mut self.first_list))));
        }
        if self.is_full() {
            return Err(WatchOverflow);
        }
        self.unread_bytes = 0;
        Ok(Some(MemberNews::Changes(mem::take(&mut self.unread))))
    }

    /// Returns the slice of the current members that begins at `next`, and advances `next`. Returns
    /// `None` until the reader has got the first list.
    pub(super) fn members_from(&self, next: &mut Option<ConnectionId>) -> Option<Vec<Member>> {
        if self.has_sent_first_list { Some(self.view.members_from(next)) } else { None }
    }

    /// Queues changes for the reader. Leaves out those of members that the first list has not
    /// reached yet, because that list will show them.
    fn queue_changes(&mut self, mut events: Vec<MemberEvent>) {
        // Before the first slice, `first_list_cursor` is `None`, which is less than any `Some`.
        events.retain(|event| {
            self.has_sent_first_list || Some(event.member().connection) < self.first_list_cursor
        });
        // A full queue takes nothing more. The reader then gets `WatchOverflow` from `take`.
        if !self.is_full() {
            self.unread_bytes += events.iter().map(|event| event.member().bytes()).sum::<usize>();
            self.unread.extend(events);
        }
    }

    fn is_full(&self) -> bool {
        self.unread.len() > UNREAD_MAX || self.unread_bytes > UNREAD_BYTES_MAX
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use posthorn_types::ids::NodeId;

    use super::*;

    #[test]
    fn only_sources_are_asked_and_former_ones_again_after_a_restart() {
        let [local, first, later, other] =
            [0, 1, 2, 3].map(|node| NodeRun { node: NodeId(node), incarnation: 1 });
        let current = [local, first, later, other].into();
        let now = Instant::now();
        let facts = DirectoryFacts { now, synchronized_at: now, owner: &|_| None };
        let mut watch = Subscription::new([first].into());
        assert_eq!(watch.on_runs(facts, Some(local), &current, [].into()), [first]);
        assert!(!watch.has_news());
        let list =
            MemberUpdate { number: 1, begins: true, is_complete: true, ..Default::default() };
        watch.on_update(facts, first, local, list).unwrap();
        assert!(watch.has_news());
        assert_eq!(watch.on_runs(facts, Some(local), &current, [later].into()), [later]);
        let next = NodeRun { incarnation: 2, ..local };
        assert_eq!(watch.on_runs(facts, Some(next), &current, [later].into()), [first, later]);
    }
}
