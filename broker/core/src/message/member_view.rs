//! The members of a topic on all nodes, as a node that watches the topic knows them.
//!
//! Each node first sends a list of its members, in one or more updates, and then every change. It numbers the updates,
//! because it repeats an update whose outcome is unknown.
//!
//! Invariants:
//!
//! * A connection joins before it changes or leaves, and leaves before it joins again.
//! * A connection that moves to another node neither leaves nor joins.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;

use crate::ids::{ConnectionId, NodeRun};
use crate::message::group_state::GroupState;

/// Limit for the members that are sent together, unless there is only one.
const BATCH_BYTES_MAX: usize = 256 * 1024;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    pub connection: ConnectionId,
    pub user: Option<Arc<str>>,
    /// Only members of groups can have one.
    pub state: Option<Arc<GroupState>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberEvent {
    Joined(Member),
    /// The member has another state.
    Changed(Member),
    Left(Member),
}

/// Changes of the members of one run.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MemberUpdate {
    /// The first update of a run has number 1.
    pub number: u64,
    /// Whether a list of all members begins with this update.
    pub begins: bool,
    /// Whether the list is complete after this update.
    pub is_complete: bool,
    pub events: Vec<MemberEvent>,
}

#[derive(Debug, Default)]
pub struct MemberView {
    members: BTreeMap<ConnectionId, (NodeRun, Member)>,
    sources: BTreeMap<NodeRun, Source>,
}

#[derive(Debug, Default)]
struct Source {
    /// Number of the last update.
    number: u64,
    is_complete: bool,
    /// Known members that the current list has not confirmed yet.
    unconfirmed: BTreeSet<ConnectionId>,
}

impl Member {
    /// At least its size in a message.
    pub fn bytes(&self) -> usize {
        /// The ID, and the keys and lengths of all fields.
        const FIXED: usize = 64;
        FIXED
            + self.user.as_deref().map_or(0, str::len)
            + self.state.as_deref().map_or(0, GroupState::bytes)
    }
}

impl MemberEvent {
    pub fn member(&self) -> &Member {
        let (MemberEvent::Joined(member)
        | MemberEvent::Changed(member)
        | MemberEvent::Left(member)) = self;
        member
    }
}

/// How many of these members can be sent together: at least one, if there is any.
pub fn batch_size<'m>(members: impl IntoIterator<Item = &'m Member>) -> usize {
    let mut bytes = 0;
    let fits = |member: &&Member| {
        let is_first = bytes == 0;
        bytes += member.bytes();
        is_first || bytes <= BATCH_BYTES_MAX
    };
    members.into_iter().take_while(fits).count()
}

impl MemberView {
    /// Returns the events that change the members.
    pub fn on_update(&mut self, run: NodeRun, update: MemberUpdate) -> Vec<MemberEvent> {
        let source = self.sources.entry(run).or_default();
        if update.number <= source.number {
            return Vec::new();
        }
        source.number = update.number;
        if update.begins {
            let own = self.members.iter().filter(|(_, (owner, _))| *owner == run);
            source.unconfirmed = own.map(|(connection, _)| *connection).collect();
        }
        let mut effective = Vec::new();
        for event in update.events {
            source.unconfirmed.remove(&event.member().connection);
            effective.extend(match event {
                MemberEvent::Joined(member) | MemberEvent::Changed(member) => {
                    match self.members.insert(member.connection, (run, member.clone())) {
                        None => Some(MemberEvent::Joined(member)),
                        Some((_, before)) => {
                            (before.state != member.state).then_some(MemberEvent::Changed(member))
                        }
                    }
                }
                MemberEvent::Left(member) => match self.members.entry(member.connection) {
                    Entry::Occupied(known) if known.get().0 == run => {
                        Some(MemberEvent::Left(known.remove().1))
                    }
                    Entry::Occupied(_) | Entry::Vacant(_) => None,
                },
            });
        }
        if update.is_complete {
            source.is_complete = true;
            let unconfirmed = mem::take(&mut source.unconfirmed);
            let is_over = |connection: &ConnectionId, owner: NodeRun| {
                owner == run && unconfirmed.contains(connection)
            };
            let left =
                self.members.extract_if(.., |connection, (owner, _)| is_over(connection, *owner));
            effective.extend(left.map(|(_, (_, member))| MemberEvent::Left(member)));
        }
        effective
    }

    /// The members of this run leave, except those that may continue at another node. The run stays among
    /// [`MemberView::runs`] until a later call finds none of them: their new nodes have sent them, or they have ended.
    pub fn on_run_ended(
        &mut self,
        run: NodeRun,
        continues: impl Fn(ConnectionId) -> bool,
    ) -> Vec<MemberEvent> {
        let ended = self.members.extract_if(.., |id, (owner, _)| *owner == run && !continues(*id));
        let left = ended.map(|(_, (_, member))| MemberEvent::Left(member)).collect();
        if !self.members.values().any(|(owner, _)| *owner == run) {
            self.sources.remove(&run);
        }
        left
    }

    /// Whether the members of this run are known.
    pub fn is_complete(&self, run: NodeRun) -> bool {
        self.sources.get(&run).is_some_and(|source| source.is_complete)
    }

    /// The runs that have sent members.
    pub fn runs(&self) -> Vec<NodeRun> {
        self.sources.keys().copied().collect()
    }

    /// In the order of their connection IDs.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.members.values().map(|(_, member)| member)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::ids::NodeId;

    #[test]
    fn a_connection_that_moves_stays_a_member() {
        let mut view = MemberView::default();
        assert_eq!(view.on_update(run(0), list(1, &[1])), [joined(1)]);
        assert!(view.is_complete(run(0)) && !view.is_complete(run(1)));
        assert_eq!(view.on_update(run(1), list(1, &[1, 2])), [joined(2)]);
        assert_eq!(view.on_update(run(0), change(2, left(1))), []);
        assert_eq!(view.on_run_ended(run(0), |_| false), []);
        assert_eq!(view.on_run_ended(run(1), |_| false), [left(1), left(2)]);
    }

    #[test]
    fn a_new_list_replaces_the_members_of_its_run() {
        let mut view = MemberView::default();
        view.on_update(run(0), list(1, &[1, 2]));
        view.on_update(run(1), list(1, &[3]));
        let begins = MemberUpdate { is_complete: false, ..list(2, &[2]) };
        assert_eq!(view.on_update(run(0), begins), []);
        let rest = MemberUpdate { begins: false, ..list(3, &[4]) };
        assert_eq!(view.on_update(run(0), rest), [joined(4), left(1)]);
        let members: Vec<_> = view.members().cloned().map(MemberEvent::Joined).collect();
        assert_eq!(members, [joined(2), joined(3), joined(4)]);
    }

    #[test]
    fn a_member_changes_if_its_state_does() {
        let state = Some(Arc::new(GroupState { texts: None, updated_at_ms: 1 }));
        let with_state = || member(1, state.clone());
        let mut view = MemberView::default();
        view.on_update(run(0), list(1, &[1]));
        let news = change(2, MemberEvent::Changed(with_state()));
        assert_eq!(view.on_update(run(0), news), [MemberEvent::Changed(with_state())]);
        let repeated = change(3, MemberEvent::Joined(with_state()));
        assert_eq!(view.on_update(run(0), repeated), []);
        assert_eq!(view.on_run_ended(run(0), |_| false), [MemberEvent::Left(with_state())]);
    }

    proptest! {
        /// Updates may arrive several times.
        #[test]
        fn connections_join_and_leave_in_turn(
            changes in proptest::collection::vec((0..4_u8, any::<bool>(), 1..3_usize), 0..50)
        ) {
            let mut view = MemberView::default();
            let (mut truth, mut watched) = (BTreeSet::new(), BTreeSet::new());
            for (number, (id, joins, times)) in changes.into_iter().enumerate() {
                let event = if joins { joined(id) } else { left(id) };
                if joins { truth.insert(id) } else { truth.remove(&id) };
                for _ in 0..times {
                    for event in view.on_update(run(0), change(number as u64 + 1, event.clone())) {
                        match event {
                            MemberEvent::Joined(member) => {
                                prop_assert!(watched.insert(member.connection));
                            }
                            MemberEvent::Left(member) => {
                                prop_assert!(watched.remove(&member.connection));
                            }
                            MemberEvent::Changed(_) => prop_assert!(false, "no state was set"),
                        }
                    }
                }
            }
            prop_assert_eq!(watched, truth.into_iter().map(id_of).collect());
        }
    }

    fn list(number: u64, ids: &[u8]) -> MemberUpdate {
        let events = ids.iter().copied().map(joined).collect();
        MemberUpdate { number, begins: true, is_complete: true, events }
    }

    fn change(number: u64, event: MemberEvent) -> MemberUpdate {
        MemberUpdate { number, events: vec![event], ..MemberUpdate::default() }
    }

    fn joined(id: u8) -> MemberEvent {
        MemberEvent::Joined(member(id, None))
    }

    fn left(id: u8) -> MemberEvent {
        MemberEvent::Left(member(id, None))
    }

    fn member(id: u8, state: Option<Arc<GroupState>>) -> Member {
        Member { connection: id_of(id), user: None, state }
    }

    fn id_of(id: u8) -> ConnectionId {
        ConnectionId::from_random([id; ConnectionId::BYTES])
    }

    fn run(node: u32) -> NodeRun {
        NodeRun { node: NodeId(node), incarnation: 1 }
    }
}
