//! Finds the connections of this node by *topic*: a group, a user or a whole stage (one instance of
//! an API), as the target of a publish. The members include the *copies* that this node keeps as
//! the *standby* of other nodes' connections.
//!
//! A join or a leave keeps these things consistent:
//!
//! * The connection's *profile*, which lists its groups. Messages go to a snapshot of the members,
//!   without a lock. A member may have left since the snapshot, which its profile shows.
//! * The *directory*, the cluster's replicated state. While a topic has members here, the directory
//!   names this [`NodeRun`] for it, so that publishes come here. A run also *announces* a new topic
//!   to publishers directly.
//! * The *watches*, which show a topic's members to other nodes. `Feeds` passes them the changes of
//!   *visible* members, those that appear in lists of members.
//! * The member's position in the topic's *history*, if the topic stores its messages. The member
//!   then *follows* that history.
//! * The topic's index by ID, while the topic is being listed.

use std::collections::BTreeMap;
use std::sync::Arc;

use posthorn_cluster::directory::TopicChange;
use posthorn_cluster::directory::update_batcher::{ChangeNumber, DirectoryChange};
use posthorn_session::Session;
use posthorn_session::messages::outgoing::Outgoing;
use posthorn_session::profile::Profile;
use posthorn_types::ids::{ConnectionId, NodeRun};
use posthorn_types::message::group_state::{GroupStatesTooLong, Texts};
use posthorn_types::message::history::{Gap, HistoryError, Replay};
use posthorn_types::message::member_view::{Member, MemberEvent};
use posthorn_types::message::notice::Notice;
use posthorn_types::message::outcome::{DeliverError, Outcome};
use posthorn_types::message::topic::{Audience, Topic, TopicId};
use posthorn_types::sync::{LockRank, Mutex, Ranked, RwLock};

use crate::histories::rules::HistoryRules;
use crate::host::{DeliveryEvent, Host};
use crate::local::feeds::Feeds;
use crate::local::handle::Handle;
use crate::local::id_index::IdIndex;
use crate::local::member_set::MemberSet;
use crate::local::recent_publishes::RecentPublishes;
use crate::local::slices::Scanner;
use crate::settings::SLICE;

const SHARDS: usize = 64;

/// The local members of all topics.
pub struct TopicMembers<H: Host> {
    host: Arc<H>,
    rules: Arc<HistoryRules<H>>,
    /// Passes the changes of members to the watches.
    pub(crate) feeds: Feeds,
    /// The publishes that have recently arrived, which a new member must skip.
    pub(crate) recent: RecentPublishes,
    shards: [Ranked<RwLock<Shard<H>>>; SHARDS],
    /// For each shard, the indexes of the topics that are being listed. Lock the shard first.
    indexes: [Mutex<BTreeMap<Topic, IdIndex<H>>>; SHARDS],
    /// The topics that were not announced yet, each with the run and the change that add it to the
    /// directory. A join that waits for its commit takes all topics up to its own change, and
    /// announces them.
    unannounced: Mutex<Vec<(NodeRun, ChangeNumber, TopicId)>>,
}

type Shard<H> = BTreeMap<TopicId, TopicsWithId<H>>;

/// The topics with one ID, which is a hash. There is nearly always only one topic.
struct TopicsWithId<H: Host> {
    /// The run that the directory names for the ID.
    run: NodeRun,
    /// The change that adds the ID to the directory. `None` if the directory has rejected it,
    /// because the run is over.
    adding_change: Option<ChangeNumber>,
    topics: Vec<(Topic, MemberSet<H>)>,
}

/// Joins that have begun. Messages from other nodes may miss the connection until they are
/// committed.
#[derive(Clone, Copy)]
#[must_use]
pub(crate) struct Joins {
    /// The last change of the directory that the joins need. Changes are committed in order, so
    /// this is the only one to wait for.
    pub(crate) last: Option<ChangeNumber>,
    /// The first error of any of the joins.
    pub(crate) outcome: Outcome,
}

impl Joins {
    pub(crate) fn has_failed(self) -> bool {
        self.outcome.is_err()
    }
}

/// Why a member's state was not set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GroupStateError {
    NotMember,
    TooLong,
}

impl<H: Host> TopicMembers<H> {
    pub(crate) fn new(host: &Arc<H>, rules: &Arc<HistoryRules<H>>) -> TopicMembers<H> {
        let shards = std::array::from_fn(|_| Ranked::new(LockRank::Members, RwLock::default()));
        TopicMembers {
            host: host.clone(),
            rules: rules.clone(),
            feeds: Feeds::default(),
            recent: RecentPublishes::default(),
            shards,
            indexes: std::array::from_fn(|_| Mutex::default()),
            unannounced: Mutex::default(),
        }
    }

    /// Adds a connection to the topics of these audiences. If one join fails, it still makes the
    /// others. `replay` says which stored messages the connection gets.
    pub(crate) fn join(
        &self,
        handle: &Arc<Handle<H>>,
        audiences: impl IntoIterator<Item = Audience>,
        replay: &Replay,
    ) -> Joins {
        let mut joins = Joins { last: None, outcome: Ok(()) };
        for audience in audiences {
            let topic = handle.topic(audience.clone());
            match self.join_with(handle, topic, replay, |profile| profile.assign(&audience)) {
                Ok(change) => joins.last = joins.last.max(Some(change)),
                Err(error) => joins.outcome = joins.outcome.and(Err(error)),
            }
        }
        joins
    }

    /// Adds a connection to one topic. Returns the change of the directory that names this run for
    /// the topic.
    ///
    /// `add_to_profile` must add the topic to the profile, or fail. Meanwhile the topic's members
    /// cannot change.
    pub(crate) fn join_with<E: From<DeliverError>>(
        &self,
        handle: &Arc<Handle<H>>,
        topic: Topic,
        replay: &Replay,
        add_to_profile: impl FnOnce(&mut Profile) -> Result<(), E>,
    ) -> Result<ChangeNumber, E> {
        let id = topic.id();
        let run = handle.owner;
        let rule = self.rules.rule_for(&topic);
        let mut shard = self.shard(id).write();
        let presence_role = |profile: &Profile| match &topic.audience {
            Audience::Group(group) => profile.presence_role(group),
            Audience::User(_) | Audience::Everyone => None,
        };

        // Change the profile. `rule` is set if the topic has a history.
        let (is_visible, has_new_role) = handle.with(|session, _| {
            // A copy gets its positions in histories from the owner.
            let rule = if session.is_copy() { None } else { rule };
            let profile = &mut session.profile;
            if rule.is_some() && !profile.may_follow(id) {
                return Err(E::from(DeliverError::TooManyGroups));
            }
            // If the history keeps the latest value for each key, the client's protocol must wrap
            // each message in an envelope. Only such a protocol has an encoding.
            if rule.is_some_and(|rule| rule.retention.keeps_values())
                && profile.encoding().is_none()
            {
                return Err(DeliverError::History(HistoryError::NeedsEnvelope).into());
            }

            let role_before = presence_role(profile);
            let groups_before = profile.groups().len();
            add_to_profile(profile)?;
            let has_new_role = presence_role(profile) != role_before;
            // In the list of who is online, a new role counts as a join.
            if (has_new_role || profile.groups().len() > groups_before)
                && let Audience::Group(group) = &topic.audience
                && let Some(times) = profile.presence_times_mut()
            {
                times.on_joined(self.host.epoch_ms(), group.clone());
            }

            if let Some(rule) = rule {
                if rule.retention.keeps_values() && profile.is_visible && profile.is_extended() {
                    // The client uses Posthorn's protocol extensions. Ignore the position that it
                    // has named in its handshake, because its library may have dropped the values
                    // since then.
                    profile.follows_mut().forget_requested(id);
                }
                profile.follows_mut().add((id, &topic.audience), replay, rule.replay);
            }
            Ok((profile.is_visible, has_new_role))
        })?;

        // Name this run for the topic in the directory.
        let same_id = shard.entry(id).or_insert_with(|| TopicsWithId {
            run,
            adding_change: None,
            topics: Vec::with_capacity(1),
        });
        if same_id.adding_change.is_none() || same_id.run != run {
            let change = DirectoryChange::Topic(TopicChange { topic: id, is_added: true });
            same_id.run = run;
            same_id.adding_change = self.host.change(run, change);
            self.unannounced.lock().extend(same_id.adding_change.map(|change| (run, change, id)));
        }

        // Add the member, and notify the watchers.
        let (topic, connections) =
            match same_id.topics.iter_mut().position(|(other, _)| *other == topic) {
                Some(index) => &mut same_id.topics[index],
                None => same_id.topics.push_mut((topic, MemberSet::default())),
            };
        let is_new = connections.insert(handle);
        if let Some(index) = self.indexes[shard_index(id)].lock().get_mut(&*topic) {
            index.insert(handle);
        }
        // In a topic with a history, the member's position already decides which messages it gets.
        if is_new && rule.is_none() {
            self.skip_recent_publishes(handle, id);
        }
        if is_new && is_visible {
            self.feeds.on_member(topic, || MemberEvent::Joined(member(handle, topic)));
            if let Audience::Group(group) = &topic.audience {
                let has_joined = true;
                self.host.on_group(handle, group, has_joined);
            }
        } else if is_visible && has_new_role {
            self.feeds.on_member(topic, || MemberEvent::Changed(member(handle, topic)));
        }
        // The directory accepts no change from a run that is over.
        Ok(same_id.adding_change.ok_or(DeliverError::FENCED)?)
    }

    /// Makes a new member skip the publishes that have arrived before its join, also at its
    /// standby.
    fn skip_recent_publishes(&self, handle: &Arc<Handle<H>>, topic: TopicId) {
        for id in self.recent.for_topic(topic) {
            let now = self.host.now();
            handle.with(|session, out| session.pass_over(now, id, out));
        }
    }

    /// Removes a connection from a topic. From now on, no message for the audience reaches it.
    pub(crate) fn leave(&self, handle: &Arc<Handle<H>>, audience: Audience) {
        self.leave_unless(handle, audience, |_| false);
    }

    /// Like [`TopicMembers::leave`], unless `stays` returns `true`. No join of the audience can
    /// happen between that check and the leave.
    pub(crate) fn leave_unless(
        &self,
        handle: &Arc<Handle<H>>,
        audience: Audience,
        stays: impl FnOnce(&Profile) -> bool,
    ) {
        let topic = handle.topic(audience);
        let mut shard = self.shard(topic.id()).write();
        let Some(same_id) = shard.get_mut(&topic.id()) else { return };
        let Some((_, connections)) = same_id.topics.iter_mut().find(|(other, _)| *other == topic)
        else {
            return;
        };
        if !connections.contains(handle) || handle.read(|session| stays(&session.profile)) {
            return;
        }

        connections.remove(handle);
        let mut indexes = self.indexes[shard_index(topic.id())].lock();
        if connections.len() == 0 {
            indexes.remove(&topic);
        } else if let Some(index) = indexes.get_mut(&topic) {
            index.remove(handle);
        }
        drop(indexes);

        let (is_visible, has_ended) =
            handle.read(|session| (session.profile.is_visible, session.is_over()));
        if is_visible {
            self.feeds.on_member(&topic, || MemberEvent::Left(member(handle, &topic)));
        }

        handle.with(|session, out| {
            // A client that leaves a topic of latest values forgets them, so it has missed nothing.
            let is_owed_messages = !has_ended
                && session.follows(topic.id())
                && !self.rules.rule_for(&topic).is_some_and(|rule| rule.retention.keeps_values());
            // If the client has not got all messages of the history yet, it is notified of the gap.
            if is_owed_messages && session.end_follow(self.host.now(), &topic, out) {
                self.host.on_event(DeliveryEvent::Missed(Gap::Expired));
            }
            session.profile.leave(&topic.audience);
            if !has_ended
                && matches!(topic.audience, Audience::Group(_))
                && let Some(notice) = session.profile.extended_notice(Notice::Left, &topic.audience)
            {
                // If the notice does not fit into the queue, the connection ends.
                let _ = session.queue(self.host.now(), &Outgoing::reply(&notice), out);
            }
            // A connection that is over has queued no notice. Give its standby up before that gets
            // the new profile, or it could continue a client that never learns of its removal.
            if session.is_over() && session.standby().is_some() {
                session.when_ended(Box::new(drop), Ok(()), out);
            }
        });
        // The end of a connection implies that it has left all groups.
        if let Audience::Group(group) = &topic.audience
            && is_visible
            && !has_ended
        {
            let has_joined = false;
            self.host.on_group(handle, group, has_joined);
        }

        same_id.topics.retain(|(_, connections)| connections.len() > 0);
        if same_id.topics.is_empty() {
            let change = TopicChange { topic: topic.id(), is_added: false };
            self.host.change(same_id.run, DirectoryChange::Topic(change));
            shard.remove(&topic.id());
        }
    }

    /// Removes a connection that has ended from all its topics.
    pub(crate) fn leave_all(&self, handle: &Arc<Handle<H>>) {
        for audience in handle.with(|session, _| session.profile.end(&handle.info)) {
            self.leave(handle, audience);
        }
    }

    /// Sets a member's state in a group: data that the client shares with the group's watchers.
    /// Without `texts`, clears the state.
    pub fn set_state(
        &self,
        handle: &Arc<Handle<H>>,
        now_ms: u64,
        group: &str,
        texts: Option<Texts>,
    ) -> Result<(), GroupStateError> {
        let topic = handle.topic(Audience::Group(group.into()));
        let _members_lock = self.shard(topic.id()).write();
        handle.with(|session, _| {
            let is_member = session.profile.groups().contains(group);
            match session.profile.client_mut() {
                Some(client) if is_member => client
                    .group_states
                    .set(now_ms, group, texts)
                    .map_err(|GroupStatesTooLong| GroupStateError::TooLong),
                Some(_) | None => Err(GroupStateError::NotMember),
            }
        })?;
        if handle.read(|session| session.profile.is_visible) {
            self.feeds.on_member(&topic, || MemberEvent::Changed(member(handle, &topic)));
        }
        Ok(())
    }

    /// Makes a connection visible to the watchers of its topics.
    pub fn show(&self, handle: &Arc<Handle<H>>) {
        handle.with(|session, _| session.profile.is_visible = true);
        self.notify_watchers(handle, MemberEvent::Joined);
    }

    /// Reports an event of a visible connection to the watchers of all its topics.
    pub(crate) fn notify_watchers(
        &self,
        handle: &Arc<Handle<H>>,
        event: fn(Member) -> MemberEvent,
    ) {
        if self.feeds.is_empty() {
            return;
        }
        for audience in handle.read(|session| session.profile.audiences(&handle.info)) {
            let topic = handle.topic(audience);
            // The lock is exclusive. Otherwise another thread could read the member before this
            // one, and queue that older state after the newer one.
            let shard = self.shard(topic.id()).write();
            if find(&shard, &topic).is_some_and(|members| members.contains(handle))
                && handle.read(|session| session.profile.is_visible)
            {
                self.feeds.on_member(&topic, || event(member(handle, &topic)));
            }
        }
    }

    /// Reports that a connection continues at another node. For watchers, it stays in its groups.
    pub(crate) fn on_moved(&self, handle: &Arc<Handle<H>>) {
        let audiences = handle.with(|session, _| {
            let was_visible = std::mem::take(&mut session.profile.is_visible);
            if was_visible && !self.feeds.is_empty() {
                session.profile.audiences(&handle.info)
            } else {
                Vec::new()
            }
        });
        for audience in audiences {
            let topic = handle.topic(audience);
            let _members_lock = self.shard(topic.id()).read();
            self.feeds.on_moved(&topic, handle.info.connection);
        }
    }

    /// The members of a topic that watchers see. Each is read when the iterator reaches it.
    pub fn list(&self, topic: &Topic) -> impl Iterator<Item = Member> + use<H> {
        let audience = topic.audience.clone();
        self.snapshot(topic).into_iter().filter_map(move |handle| {
            handle.read(|Session { profile, .. }| {
                if !profile.is_visible || profile.has_left(&handle.info, &audience) {
                    return None;
                }
                Some(profile.member(&handle.info, &audience))
            })
        })
    }

    /// Returns a snapshot of a topic's members.
    pub fn snapshot(&self, topic: &Topic) -> MemberSet<H> {
        find(&self.shard(topic.id()).read(), topic).cloned().unwrap_or_default()
    }

    /// Returns a snapshot of a topic's members, or `None` if there are more than `count_max`.
    pub(crate) fn snapshot_if_at_most(
        &self,
        topic: &Topic,
        count_max: usize,
    ) -> Option<MemberSet<H>> {
        match find(&self.shard(topic.id()).read(), topic) {
            Some(members) if members.len() > count_max => None,
            Some(members) => Some(members.clone()),
            None => Some(MemberSet::default()),
        }
    }

    /// Returns the members with the first `count` IDs after `after`, in that order. Returns `None`
    /// while the topic's index is incomplete. Each such call adds `count` members to it.
    pub(crate) fn next_by_id(
        &self,
        topic: &Topic,
        after: Option<ConnectionId>,
        count: usize,
    ) -> Option<Vec<Arc<Handle<H>>>> {
        let now = self.host.now();
        let shard = self.shard(topic.id()).read();
        let Some(members) = find(&shard, topic) else { return Some(Vec::new()) };
        let mut indexes = self.indexes[shard_index(topic.id())].lock();
        let index = indexes.entry(topic.clone()).or_insert_with(|| IdIndex::new(now, members));
        index.read(now, members, after, count)
    }

    /// Frees the indexes of the topics that are no longer being listed.
    pub(crate) fn drop_idle_indexes(&self, scanner: &Arc<Scanner<H>>) {
        let now = self.host.now();
        for indexes in &self.indexes {
            let idle: Vec<_> =
                indexes.lock().extract_if(.., |_, index| index.is_idle(now)).collect();
            for (_, index) in idle {
                scanner.for_each(index.into_remains(), drop);
            }
        }
    }

    /// Visits each topic that has members. It releases the shard's lock after every `SLICE` topic
    /// IDs.
    pub(crate) fn for_each_topic(&self, mut visit: impl FnMut(&Topic)) {
        for shard in &self.shards {
            let mut next = Some(TopicId(0));
            while let Some(first) = next {
                let shard = shard.read();
                let mut rest = shard.range(first..);
                for (topic, _) in rest.by_ref().take(SLICE).flat_map(|(_, same_id)| &same_id.topics)
                {
                    visit(topic);
                }
                next = rest.next().map(|(id, _)| *id);
            }
        }
    }

    /// This node's run, if it has members of a topic.
    pub(crate) fn run_of(&self, topic: TopicId) -> Option<NodeRun> {
        self.shard(topic).read().get(&topic).map(|same_id| same_id.run)
    }

    /// Takes the unannounced topics that `run` has added up to `change`, and those of earlier runs.
    /// Returns their IDs.
    pub(crate) fn take_unannounced(&self, run: Option<NodeRun>, change: ChangeNumber) -> Vec<u64> {
        let mut added = self.unannounced.lock();
        let due = added
            .extract_if(.., |(added_by, number, _)| (Some(*added_by), *number) <= (run, change));
        due.map(|(.., topic)| topic.0).collect()
    }

    /// Notes that all runs know of these topics. Those that `run` has added up to `change` need no
    /// further announcement.
    pub(crate) fn on_announced(&self, run: NodeRun, change: ChangeNumber, topics: &[u64]) {
        let is_known = |(added_by, number, topic): &(NodeRun, ChangeNumber, TopicId)| {
            *added_by == run && *number <= change && topics.contains(&topic.0)
        };
        self.unannounced.lock().retain(|added| !is_known(added));
    }

    /// Number of topic IDs with members.
    pub(crate) fn topic_count(&self) -> usize {
        self.shards.iter().map(|shard| shard.read().len()).sum()
    }

    fn shard(&self, topic: TopicId) -> &Ranked<RwLock<Shard<H>>> {
        &self.shards[shard_index(topic)]
    }
}

fn shard_index(TopicId(hash): TopicId) -> usize {
    // The directory uses the lowest bits of the hash, so choose the shard by higher ones.
    (hash >> 32) as usize % SHARDS
}

/// Describes a connection for the watchers of a topic.
fn member<H: Host>(handle: &Handle<H>, topic: &Topic) -> Member {
    handle.read(|session| session.profile.member(&handle.info, &topic.audience))
}

fn find<'s, H: Host>(shard: &'s Shard<H>, topic: &Topic) -> Option<&'s MemberSet<H>> {
    let mut topics = shard.get(&topic.id())?.topics.iter();
    topics.find(|(other, _)| other == topic).map(|(_, connections)| connections)
}
