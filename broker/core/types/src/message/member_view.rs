//! The members of a *topic*, such as a group, on all nodes. A node that *watches* the topic keeps
//! this view, to report joins and leaves to backends or clients.
//!
//! Each [`NodeRun`] first sends a list of its own members, in one or more updates, and then every
//! change. It numbers the updates, because it repeats an update whose outcome is unknown.
//!
//! The difficulty is that a connection can move to another node. The updates of different runs have
//! no order, and a former *owner* (the node that serves the connection) may not know of the move
//! yet. So two runs may report the same member, or for a moment none.
//!
//! A run *claims* the members that it has sent. The view keeps all claims, and the *directory*, the
//! cluster's list of connections and their owners, decides between them. The view reads this node's
//! *replica* of the directory, which may be behind. Until the replica confirms a connection's only
//! claim, the connection is *in doubt*, and [`MemberView::review`] checks it again.
//!
//! Invariants:
//!
//! * A connection joins before it changes or leaves, and leaves before it joins again.
//! * A connection that moves to another node neither leaves nor joins.
//!
//! Checked by `connections_join_and_leave_in_turn`, and across nodes by the simulation's
//! `on_member_event`.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;
use std::time::{Duration, Instant};

use smallvec::SmallVec;

use crate::ids::{ConnectionId, NodeRun};
use crate::message::group_state::GroupState;
use crate::message::online_users::{self, UserData};

/// Limit for the members that are sent together, unless there is only one.
const BATCH_BYTES_MAX: usize = 256 * 1024;
/// The number of members that one call looks at, so that a large topic does not block the thread.
const SLICE_MEMBERS: usize = 1024;
/// How long a connection stays a member while it may be moving, which is while its owner according
/// to the directory has not claimed it.
const MOVE_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection that is a member of a watched topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    pub connection: ConnectionId,
    pub user: Option<Arc<str>>,
    /// The strings that the member has set about itself. Only members of groups can have a state.
    pub state: Option<Arc<GroupState>>,
    /// Whether the member is left out of the list of users who are online. Backends still see it.
    pub is_unlisted: bool,
    /// The strings that other members see about the user.
    pub data: Option<UserData>,
    /// When the member has joined or has changed its `data`, in milliseconds since 1970.
    pub data_since_ms: u64,
}

/// A change of a topic's members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberEvent {
    Joined(Member),
    /// The member's state, its user data, the time of that data or `is_unlisted` has changed.
    Changed(Member),
    Left(Member),
}

/// A message in which one run reports changes of its members.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MemberUpdate {
    /// The first update of a run has number 1.
    pub number: u64,
    /// Whether a list of all members begins with this update.
    pub begins: bool,
    /// Whether the list is complete after this update.
    pub is_complete: bool,
    pub events: Vec<MemberEvent>,
    /// The members that have moved to another node. They are applied after `events`.
    pub moved: BTreeSet<ConnectionId>,
}

/// Merges the updates of all runs into one list of members.
#[derive(Debug, Default)]
pub struct MemberView {
    /// Every connection that is claimed or shown as a member.
    connections: BTreeMap<ConnectionId, ConnectionClaims>,
    /// The connections in doubt: the directory has not confirmed their claim, or they have several
    /// claims or none.
    doubts: BTreeMap<ConnectionId, Doubt>,
    /// The connection in `doubts` at which the next review continues.
    next_doubt: Option<ConnectionId>,
    /// The progress of each run that has sent updates.
    sources: BTreeMap<NodeRun, RunProgress>,
}

/// The current time, and the watching node's replica of the connection directory.
#[derive(Clone, Copy)]
pub struct DirectoryFacts<'f> {
    pub now: Instant,
    /// The replica has everything that was committed before this time.
    pub synchronized_at: Instant,
    /// Returns the run that owns a connection, according to the replica.
    pub owner: &'f dyn Fn(ConnectionId) -> Option<NodeRun>,
}

/// The claims for one connection, and the result that watchers see.
#[derive(Debug, Default)]
struct ConnectionClaims {
    /// At most one claim for each run, in the order of their arrival.
    claims: SmallVec<MemberClaim, 1>,
    /// The member as watchers currently see it. `None` if the connection does not count as a
    /// member.
    shown: Option<Member>,
}

/// A run's statement that a connection is one of its members.
#[derive(Debug)]
struct MemberClaim {
    run: NodeRun,
    /// The number of the run's list of members that was current when it sent this one.
    list_number: u32,
    member: Member,
}

/// Why a connection's membership is undecided, and for how long.
#[derive(Debug, Clone, Copy)]
struct Doubt {
    /// The end of the doubt. Once the replica has been synchronized after this time, the replica
    /// alone decides.
    until: Instant,
    cause: DoubtCause,
}

/// The event that has put a connection in doubt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DoubtCause {
    /// A run has newly claimed the member, or has reported that it has moved. The replica may not
    /// know of that yet, so the member stays even if the replica names no owner.
    ClaimedOrMoved,
    /// The member's run has ended, or no longer lists it. It stays while the directory names an
    /// owner for it.
    Missing,
    /// A run has reported that the member has left. It stays only if the connection's owner claims
    /// it.
    Left,
}

/// The progress of the updates of one run.
#[derive(Debug, Default)]
struct RunProgress {
    /// The number of the last update that was applied.
    number: u64,
    /// How many lists of all members the run has begun.
    lists_begun: u32,
    /// The number of its last complete list. Claims from before that list are outdated.
    complete_list: u32,
    /// Where the removal of outdated claims continues.
    next_outdated: Option<ConnectionId>,
    /// Where the removal of its members continues, once the run has ended.
    next_removed: Option<ConnectionId>,
}

impl Member {
    /// Returns an upper bound for the size of the member in a message.
    pub fn bytes(&self) -> usize {
        /// The ID, and the keys and lengths of all fields.
        const FIXED: usize = 64;
        FIXED
            + self.user.as_deref().map_or(0, str::len)
            + self.state.as_deref().map_or(0, GroupState::bytes)
            + self.data.as_ref().map_or(0, online_users::user_data_bytes)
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

/// Returns how many of these members can be sent together: at least one, if there is any.
pub fn batch_size<'m>(members: impl IntoIterator<Item = &'m Member>) -> usize {
    let mut count = 0;
    let mut bytes = 0;
    for member in members {
        bytes += member.bytes();
        if count > 0 && bytes > BATCH_BYTES_MAX {
            break;
        }
        count += 1;
    }
    count
}

impl MemberView {
    /// Applies an update of a run, unless it is a repetition. Returns the resulting changes of the
    /// members.
    pub fn on_update(
        &mut self,
        facts: DirectoryFacts<'_>,
        run: NodeRun,
        update: MemberUpdate,
    ) -> Vec<MemberEvent> {
        let mut source = self.sources.remove(&run).unwrap_or_default();
        let mut events = Vec::new();
        if update.number > source.number {
            events = self.apply(facts, run, &mut source, update);
        }
        self.sources.insert(run, source);
        events
    }

    /// Prepares for a restart of the watch: all runs will number their updates from 1 again, and
    /// begin with a list. The members stay until then.
    pub fn on_restart(&mut self) {
        for source in self.sources.values_mut() {
            source.number = 0;
        }
    }

    /// Withdraws the claims of a run that has ended. Its members leave, except those that may
    /// continue at another node.
    ///
    /// One call handles one slice of the members. Call it again while [`MemberView::runs`] contains
    /// the run.
    pub fn on_run_ended(&mut self, facts: DirectoryFacts<'_>, run: NodeRun) -> Vec<MemberEvent> {
        let Some(source) = self.sources.get_mut(&run) else { return Vec::new() };
        let ids = next_slice(&self.connections, &mut source.next_removed);
        if source.next_removed.is_none() {
            self.sources.remove(&run);
        }
        ids.into_iter()
            .filter_map(|id| self.withdraw(facts, run, id, DoubtCause::Missing))
            .collect()
    }

    /// Checks the next slice of the connections in doubt and of the outdated claims, and returns
    /// the resulting changes. Call this regularly, because the directory may have decided about
    /// more members.
    pub fn review(&mut self, facts: DirectoryFacts<'_>) -> Vec<MemberEvent> {
        let ids = next_slice(&self.doubts, &mut self.next_doubt);
        let mut events: Vec<_> = ids.into_iter().filter_map(|id| self.settle(facts, id)).collect();

        let mut sources = mem::take(&mut self.sources);
        for (run, source) in &mut sources {
            if source.next_outdated.is_some() {
                events.extend(self.remove_outdated(facts, *run, source));
            }
        }
        self.sources = sources;
        events
    }

    /// Whether [`MemberView::on_run_ended`] or [`MemberView::review`] has left members for its next
    /// call.
    pub fn is_reviewing(&self) -> bool {
        self.next_doubt.is_some()
            || self
                .sources
                .values()
                .any(|source| source.next_removed.or(source.next_outdated).is_some())
    }

    /// Whether a doubt has run out since the replica's last synchronization, so that its decision
    /// waits for the next one. With many doubts, this assumes so instead of checking each.
    pub fn needs_synchronization(&self, facts: DirectoryFacts<'_>) -> bool {
        self.doubts.len() > SLICE_MEMBERS
            || self
                .doubts
                .values()
                .any(|doubt| (facts.synchronized_at..facts.now).contains(&doubt.until))
    }

    /// Whether this run has sent a complete list of its members.
    pub fn is_complete(&self, run: NodeRun) -> bool {
        self.sources.get(&run).is_some_and(|source| source.complete_list > 0)
    }

    /// Returns the runs that have sent updates.
    pub fn runs(&self) -> Vec<NodeRun> {
        self.sources.keys().copied().collect()
    }

    /// Iterates over the members in the order of their connection IDs.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.connections.values().filter_map(|claimed| claimed.shown.as_ref())
    }

    /// Returns a slice of the members that begins at `next`, and advances `next`. It is `None`
    /// before the first slice and after the last.
    pub fn members_from(&self, next: &mut Option<ConnectionId>) -> Vec<Member> {
        let ids = next_slice(&self.connections, next);
        ids.iter().filter_map(|id| self.connections[id].shown.clone()).collect()
    }

    /// Applies a new update of a run, and returns the resulting changes of the members.
    fn apply(
        &mut self,
        facts: DirectoryFacts<'_>,
        run: NodeRun,
        source: &mut RunProgress,
        update: MemberUpdate,
    ) -> Vec<MemberEvent> {
        source.number = update.number;
        if update.begins {
            source.lists_begun += 1;
        }

        let mut changes = Vec::new();
        for event in update.events {
            changes.extend(match event {
                MemberEvent::Joined(member) | MemberEvent::Changed(member) => {
                    self.claim(facts, MemberClaim { run, list_number: source.lists_begun, member })
                }
                MemberEvent::Left(member) => {
                    self.withdraw(facts, run, member.connection, DoubtCause::Left)
                }
            });
        }

        for id in update.moved {
            // The new node may never report the connection's end, but the replica will show it as a
            // missing owner. That sign is reliable only if the replica knows the connection, or has
            // confirmed it earlier. Otherwise the replica may just be behind, so the member stays
            // for now.
            let is_known_to_replica = !self.doubts.contains_key(&id) || (facts.owner)(id).is_some();
            let cause =
                if is_known_to_replica { DoubtCause::Missing } else { DoubtCause::ClaimedOrMoved };
            changes.extend(self.withdraw(facts, run, id, cause));
        }

        if update.is_complete {
            source.complete_list = source.lists_begun;
            source.next_outdated = None;
            changes.extend(self.remove_outdated(facts, run, source));
        }
        changes
    }

    /// Withdraws the next slice of the run's claims that its last complete list has not confirmed.
    fn remove_outdated(
        &mut self,
        facts: DirectoryFacts<'_>,
        run: NodeRun,
        source: &mut RunProgress,
    ) -> Vec<MemberEvent> {
        let mut events = Vec::new();
        for id in next_slice(&self.connections, &mut source.next_outdated) {
            let claim = self.connections[&id].claim_by(run);
            if claim.is_some_and(|claim| claim.list_number < source.complete_list) {
                // If the run still owns the connection, the member has left the topic. Otherwise it
                // may have moved.
                let cause = if (facts.owner)(id) == Some(run) {
                    DoubtCause::Left
                } else {
                    DoubtCause::Missing
                };
                events.extend(self.withdraw(facts, run, id, cause));
            }
        }
        events
    }

    /// Adds or replaces a run's claim, and returns the resulting change, if any.
    fn claim(&mut self, facts: DirectoryFacts<'_>, claim: MemberClaim) -> Option<MemberEvent> {
        let id = claim.member.connection;
        let claims = &mut self.connections.entry(id).or_default().claims;
        claims.retain(|other| other.run != claim.run);
        claims.push(claim);
        self.doubts.insert(id, Doubt::new(facts.now, DoubtCause::ClaimedOrMoved));
        self.settle(facts, id)
    }

    /// Removes a run's claim for a connection, and returns the resulting change, if any.
    fn withdraw(
        &mut self,
        facts: DirectoryFacts<'_>,
        run: NodeRun,
        id: ConnectionId,
        cause: DoubtCause,
    ) -> Option<MemberEvent> {
        let claims = &mut self.connections.get_mut(&id)?.claims;
        debug_assert!(
            claims.len() == 1 || self.doubts.contains_key(&id),
            "claims are not reviewed"
        );
        claims.remove(claims.iter().position(|claim| claim.run == run)?);
        self.doubts.insert(id, Doubt::new(facts.now, cause));
        self.settle(facts, id)
    }

    /// Decides whether a connection in doubt is shown as a member, and with the data of which
    /// claim. Returns the resulting change, if any.
    fn settle(&mut self, facts: DirectoryFacts<'_>, id: ConnectionId) -> Option<MemberEvent> {
        let claimed = self.connections.get_mut(&id)?;
        let doubt = *self.doubts.get(&id)?;
        let owner = (facts.owner)(id);
        let has_doubt_expired = doubt.until < facts.synchronized_at;

        // The claim of the connection's owner wins. Without such a claim, the connection may still
        // count as a member until the doubt expires.
        let confirmed = owner.and_then(|owner| claimed.claim_by(owner)).map(|claim| &claim.member);
        let latest = claimed.claims.last().map(|claim| &claim.member);
        let is_presumed_member = match doubt.cause {
            DoubtCause::ClaimedOrMoved => !has_doubt_expired,
            DoubtCause::Missing => !has_doubt_expired && owner.is_some(),
            DoubtCause::Left => false,
        };
        let shown = match confirmed {
            Some(member) => Some(member.clone()),
            None if is_presumed_member => latest.or(claimed.shown.as_ref()).cloned(),
            None => None,
        };

        // The doubt ends when the only claim is confirmed. After a leave, the replica must also be
        // up to date.
        let is_only_claim_confirmed = confirmed.is_some() && claimed.claims.len() == 1;
        let awaits_replica = doubt.cause == DoubtCause::Left && !has_doubt_expired;
        if is_only_claim_confirmed && !awaits_replica {
            self.doubts.remove(&id);
        }
        let before = mem::replace(&mut claimed.shown, shown.clone());
        // Forget a connection that is neither shown nor claimed.
        if shown.is_none() && claimed.claims.is_empty() {
            self.connections.remove(&id);
            self.doubts.remove(&id);
        }
        debug_assert!(self.doubts.len() <= self.connections.len(), "a doubt has no connection");

        match (before, shown) {
            (None, shown) => shown.map(MemberEvent::Joined),
            (Some(before), None) => Some(MemberEvent::Left(before)),
            (Some(before), Some(shown)) => {
                let is_same = before.state == shown.state
                    && before.is_unlisted == shown.is_unlisted
                    && before.data == shown.data
                    && before.data_since_ms == shown.data_since_ms;
                if is_same { None } else { Some(MemberEvent::Changed(shown)) }
            }
        }
    }
}

/// Returns up to [`SLICE_MEMBERS`] keys of `map` that begin at `next`, and advances `next`. It is
/// `None` before the first slice and after the last.
fn next_slice<T>(
    map: &BTreeMap<ConnectionId, T>,
    next: &mut Option<ConnectionId>,
) -> Vec<ConnectionId> {
    let range = match *next {
        Some(id) => map.range(id..),
        None => map.range(..),
    };
    let mut ids = range.map(|(id, _)| *id);
    let slice = ids.by_ref().take(SLICE_MEMBERS).collect();
    *next = ids.next();
    slice
}

impl ConnectionClaims {
    /// Returns the claim of this run, if it has one.
    fn claim_by(&self, run: NodeRun) -> Option<&MemberClaim> {
        self.claims.iter().find(|claim| claim.run == run)
    }
}

impl Doubt {
    /// Begins a doubt. After a leave, it lasts only until the replica's next synchronization.
    fn new(now: Instant, cause: DoubtCause) -> Doubt {
        Doubt { until: if cause == DoubtCause::Left { now } else { now + MOVE_TIMEOUT }, cause }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::ids::NodeId;

    #[test]
    fn the_members_of_an_ended_run_leave_in_slices() {
        let (mut view, now) = (MemberView::default(), Instant::now());
        let facts = DirectoryFacts { now, synchronized_at: now, owner: &|_| None };
        let events = (0..=SLICE_MEMBERS as u128).map(|id| {
            let connection = ConnectionId::from_random(id.to_be_bytes());
            MemberEvent::Joined(Member { connection, ..joined(1).member().clone() })
        });
        view.on_update(facts, run(0), MemberUpdate { events: events.collect(), ..list(1, &[]) });
        let calls = [(); 2].map(|()| (view.on_run_ended(facts, run(0)).len(), view.is_reviewing()));
        assert_eq!(calls, [(SLICE_MEMBERS, true), (1, false)]);
    }

    #[test]
    fn a_connection_that_moves_stays_a_member() {
        let mut view = Watcher::new();
        assert_eq!(view.on_update(run(0), list(1, &[1])), [joined(1)]);
        assert!(view.view.is_complete(run(0)) && !view.view.is_complete(run(1)));
        view.holder = Some(run(1));
        assert_eq!(view.on_update(run(1), list(1, &[1, 2])), [joined(2)]);
        assert_eq!(view.on_update(run(0), change(2, left(1))), []);
        assert_eq!(view.on_run_ended(run(0)), []);
        view.holder = None;
        assert_eq!(view.on_run_ended(run(1)), [left(1), left(2)]);
    }

    #[test]
    fn a_new_list_replaces_the_members_of_its_run() {
        let mut view = Watcher::new();
        view.on_update(run(0), list(1, &[1, 2]));
        view.on_update(run(1), list(1, &[3]));
        let begins = MemberUpdate { is_complete: false, ..list(2, &[2]) };
        assert_eq!(view.on_update(run(0), begins), []);
        let rest = MemberUpdate { begins: false, ..list(3, &[4]) };
        assert_eq!(view.on_update(run(0), rest), [joined(4), left(1)]);
        let members: Vec<_> = view.view.members().cloned().map(MemberEvent::Joined).collect();
        assert_eq!(members, [joined(2), joined(3), joined(4)]);
    }

    #[test]
    fn many_members_that_a_new_list_lacks_leave_in_slices() {
        let mut view = Watcher::new();
        let ids = (0..=SLICE_MEMBERS as u128).map(|id| ConnectionId::from_random(id.to_be_bytes()));
        let events =
            ids.map(|connection| MemberEvent::Joined(Member { connection, ..member(0, None) }));
        view.on_update(run(0), MemberUpdate { events: events.collect(), ..list(1, &[]) });
        assert_eq!(view.on_update(run(0), list(2, &[])).len(), SLICE_MEMBERS);
        assert!(view.view.is_reviewing());
        assert_eq!(view.review_after(Duration::ZERO).len(), 1);
        assert!(!view.view.is_reviewing() && view.view.members().next().is_none());
    }

    #[test]
    fn a_member_changes_if_its_state_does() {
        let state = Some(Arc::new(GroupState { texts: None, updated_at_ms: 1 }));
        let with_state = || member(1, state.clone());
        let mut view = Watcher::new();
        view.on_update(run(0), list(1, &[1]));
        let news = change(2, MemberEvent::Changed(with_state()));
        assert_eq!(view.on_update(run(0), news), [MemberEvent::Changed(with_state())]);
        let repeated = change(3, MemberEvent::Joined(with_state()));
        assert_eq!(view.on_update(run(0), repeated), []);
        view.holder = None;
        assert_eq!(view.on_run_ended(run(0)), [MemberEvent::Left(with_state())]);
    }

    #[test]
    fn a_member_changes_if_only_the_time_of_its_data_does() {
        let later = MemberEvent::Changed(Member { data_since_ms: 5, ..member(1, None) });
        let mut view = Watcher::new();
        view.on_update(run(0), list(1, &[1]));
        assert_eq!(view.on_update(run(0), change(2, later.clone())), [later]);
    }

    #[test]
    fn feeds_count_from_one_again_after_a_restart() {
        let mut view = Watcher::new();
        view.on_update(run(0), list(7, &[1, 2]));
        view.view.on_restart();
        assert_eq!(view.on_update(run(0), list(1, &[2, 3])), [joined(3), left(1)]);
    }

    #[test]
    fn a_member_that_has_moved_leaves_if_its_new_node_does_not_send_it() {
        let mut view = Watcher::new();
        view.on_update(run(0), list(1, &[1, 2]));
        let moved = [id_of(1), id_of(2)].into();
        let update = MemberUpdate { number: 2, moved, ..MemberUpdate::default() };
        assert_eq!(view.on_update(run(0), update), []);
        view.holder = Some(run(1));
        assert_eq!(view.on_update(run(1), list(1, &[2])), []);
        assert_eq!(view.review_after(MOVE_TIMEOUT / 2), []);
        assert_eq!(view.review_after(MOVE_TIMEOUT), [left(1)]);
        assert!(view.view.doubts.is_empty());
    }

    #[test]
    fn a_member_that_has_moved_leaves_as_soon_as_the_directory_lacks_it() {
        let mut view = Watcher::new();
        view.on_update(run(0), list(1, &[1]));
        let update = MemberUpdate { number: 2, moved: [id_of(1)].into(), ..Default::default() };
        assert_eq!(view.on_update(run(0), update), []);
        view.holder = None;
        assert_eq!(view.review_after(Duration::ZERO), [left(1)]);
    }

    #[test]
    fn the_claim_of_a_former_owner_does_not_keep_a_member() {
        let mut view = Watcher::new();
        view.on_update(run(1), list(1, &[1]));
        assert_eq!(view.on_update(run(0), list(1, &[1])), []);
        assert_eq!(view.on_update(run(1), change(2, left(1))), [], "the replica is behind");
        view.holder = Some(run(1));
        assert_eq!(view.review_after(Duration::from_millis(1)), [left(1)]);
        assert_eq!(view.on_run_ended(run(0)), []);
        assert!(view.view.connections.is_empty() && view.view.doubts.is_empty());
    }

    proptest! {
        /// Updates may arrive several times.
        #[test]
        fn connections_join_and_leave_in_turn(
            changes in proptest::collection::vec((0..4_u8, any::<bool>(), 1..3_usize), 0..50)
        ) {
            let mut view = Watcher::new();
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

    /// A view whose replica names one run for all connections.
    struct Watcher {
        view: MemberView,
        now: Instant,
        holder: Option<NodeRun>,
    }

    impl Watcher {
        fn new() -> Watcher {
            Watcher { view: MemberView::default(), now: Instant::now(), holder: Some(run(0)) }
        }

        fn on_update(&mut self, run: NodeRun, update: MemberUpdate) -> Vec<MemberEvent> {
            self.with(|view, facts| view.on_update(facts, run, update))
        }

        fn on_run_ended(&mut self, run: NodeRun) -> Vec<MemberEvent> {
            self.with(|view, facts| view.on_run_ended(facts, run))
        }

        fn review_after(&mut self, time: Duration) -> Vec<MemberEvent> {
            self.now += time;
            self.with(MemberView::review)
        }

        fn with<T>(&mut self, call: impl FnOnce(&mut MemberView, DirectoryFacts<'_>) -> T) -> T {
            let (now, holder) = (self.now, self.holder);
            call(&mut self.view, DirectoryFacts { now, synchronized_at: now, owner: &|_| holder })
        }
    }

    fn list(number: u64, ids: &[u8]) -> MemberUpdate {
        let events = ids.iter().copied().map(joined).collect();
        MemberUpdate { number, begins: true, is_complete: true, events, moved: BTreeSet::new() }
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
        Member {
            connection: id_of(id),
            user: None,
            state,
            is_unlisted: false,
            data: None,
            data_since_ms: 0,
        }
    }

    fn id_of(id: u8) -> ConnectionId {
        ConnectionId::from_random([id; ConnectionId::BYTES])
    }

    fn run(node: u32) -> NodeRun {
        NodeRun { node: NodeId(node), incarnation: 1 }
    }
}
