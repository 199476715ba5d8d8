//! The connections of this node by topic, including copies.
//!
//! * While a topic has connections here, the directory names their run for it.
//! * A message for a topic reaches exactly the connections that are members at that moment: joining, leaving and
//!   delivering take the same lock, before that of a session.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use indexmap::IndexSet;
use parking_lot::{Mutex, RwLock};
use posthorn_cluster::directory::TopicChange;
use posthorn_cluster::update_batcher::{Change, ChangeNumber};
use posthorn_session::profile::Profile;
use posthorn_types::ids::{ConnectionId, NodeRun};
use posthorn_types::message::group_state::{Texts, TooLong};
use posthorn_types::message::history::Replay;
use posthorn_types::message::member_view::{Member, MemberEvent};
use posthorn_types::message::outcome::{DeliverError, Outcome};
use posthorn_types::message::topic::{Audience, Topic, TopicId};

use crate::delivery::host::{Event, Host};
use crate::delivery::local::feeds::Feeds;
use crate::delivery::local::handle::Handle;

const SHARDS: usize = 64;

pub struct Members<H: Host> {
    host: Arc<H>,
    pub(crate) feeds: Feeds,
    shards: [RwLock<Shard<H>>; SHARDS],
    /// Topics that were not announced yet. Each join that waits for its commit takes all up to its own.
    added: Mutex<Vec<(NodeRun, ChangeNumber, TopicId)>>,
}

type Shard<H> = BTreeMap<TopicId, SameId<H>>;

/// The topics with one ID. There is nearly always one topic.
struct SameId<H: Host> {
    run: NodeRun,
    /// The change that adds the ID to the directory.
    added: Option<ChangeNumber>,
    topics: Vec<(Topic, IndexSet<ById<H>>)>,
}

/// Joins that have begun. Messages from other nodes may miss the connection until they are committed.
#[derive(Clone, Copy)]
#[must_use]
pub(crate) struct Joins {
    /// Changes are committed in order, so this is the only one to wait for.
    pub(crate) last: Option<ChangeNumber>,
    pub(crate) outcome: Outcome,
}

impl Joins {
    pub(crate) fn has_failed(self) -> bool {
        self.outcome.is_err()
    }
}

/// Why a member's state was not set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StateError {
    NotMember,
    TooLong,
}

impl<H: Host> Members<H> {
    pub(crate) fn new(host: &Arc<H>) -> Members<H> {
        let shards = std::array::from_fn(|_| RwLock::default());
        Members { host: host.clone(), feeds: Feeds::default(), shards, added: Mutex::default() }
    }

    /// Joins as many as possible.
    pub(crate) fn join(
        &self,
        handle: &Arc<Handle<H>>,
        audiences: impl IntoIterator<Item = Audience>,
        replay: &Replay,
    ) -> Joins {
        let mut joins = Joins { last: None, outcome: Ok(()) };
        for audience in audiences {
            let topic = handle.topic(audience.clone());
            match self.add(handle, topic, replay, |profile| profile.join(&audience)) {
                Ok(change) => joins.last = joins.last.max(Some(change)),
                Err(error) => joins.outcome = joins.outcome.and(Err(error)),
            }
        }
        joins
    }

    /// `join` adds the topic to the profile, unless it fails. Meanwhile the topic's members cannot change.
    pub(crate) fn join_with(
        &self,
        handle: &Arc<Handle<H>>,
        topic: Topic,
        replay: &Replay,
        join: impl FnOnce(&mut Profile) -> Outcome,
    ) -> Joins {
        let added = self.add(handle, topic, replay, join);
        Joins { last: added.ok(), outcome: added.map(drop) }
    }

    fn add(
        &self,
        handle: &Arc<Handle<H>>,
        topic: Topic,
        replay: &Replay,
        join: impl FnOnce(&mut Profile) -> Outcome,
    ) -> Result<ChangeNumber, DeliverError> {
        let (id, run, rule) = (topic.id(), handle.owner, self.host.history(&topic));
        let mut shard = self.shard(id).write();
        let role = |profile: &Profile| match &topic.audience {
            Audience::Group(group) => profile.presence_role(group),
            Audience::User(_) | Audience::Everyone => None,
        };
        let (is_visible, has_new_role) = handle.with(|session, _| {
            // A copy gets its positions from the owner.
            let (rule, profile) = (rule.filter(|_| !session.is_copy()), &mut session.profile);
            if rule.is_some() && !profile.may_follow(id) {
                return Err(DeliverError::TooManyGroups);
            }
            let role_before = role(profile);
            join(profile)?;
            if let Some(rule) = rule {
                profile.follows_mut().add((id, &topic.audience), replay, rule.replay);
            }
            Ok((profile.is_visible, role(profile) != role_before))
        })?;
        let same_id = shard.entry(id).or_insert(SameId { run, added: None, topics: Vec::new() });
        if same_id.added.is_none() || same_id.run != run {
            let change = Change::Topic(TopicChange { topic: id, is_added: true });
            (same_id.run, same_id.added) = (run, self.host.change(run, change));
            self.added.lock().extend(same_id.added.map(|change| (run, change, id)));
        }
        let (topic, connections) =
            match same_id.topics.iter_mut().position(|(other, _)| *other == topic) {
                Some(index) => &mut same_id.topics[index],
                None => same_id.topics.push_mut((topic, IndexSet::new())),
            };
        if connections.replace(ById(handle.clone())).is_none() && is_visible {
            self.feeds.on_member(topic, || MemberEvent::Joined(member(handle, topic)));
            if let Audience::Group(group) = &topic.audience {
                self.host.on_event(Event::Group { handle, group, has_joined: true });
            }
        } else if is_visible && has_new_role {
            self.feeds.on_member(topic, || MemberEvent::Changed(member(handle, topic)));
        }
        same_id.added.ok_or(DeliverError::FENCED)
    }

    /// From now on, no message for the audience reaches the connection.
    pub(crate) fn leave(&self, handle: &Arc<Handle<H>>, audience: Audience) {
        let topic = handle.topic(audience);
        let mut shard = self.shard(topic.id()).write();
        let Some(same_id) = shard.get_mut(&topic.id()) else { return };
        let Some((_, connections)) = same_id.topics.iter_mut().find(|(own, _)| *own == topic)
        else {
            return;
        };
        let id = handle.info.connection;
        // This node may have a later copy of the connection.
        if !connections.get(&id).is_some_and(|ById(own)| Arc::ptr_eq(own, handle)) {
            return;
        }
        connections.swap_remove(&id);
        let (is_visible, is_over) =
            handle.read(|session| (session.profile.is_visible, session.is_over()));
        if is_visible {
            self.feeds.on_member(&topic, || MemberEvent::Left(member(handle, &topic)));
        }
        handle.with(|session, _| session.profile.leave(&topic.audience));
        // The end of a connection says that it has left all groups.
        if let (Audience::Group(group), true) = (&topic.audience, is_visible && !is_over) {
            self.host.on_event(Event::Group { handle, group, has_joined: false });
        }
        same_id.topics.retain(|(_, connections)| !connections.is_empty());
        if same_id.topics.is_empty() {
            let change = TopicChange { topic: topic.id(), is_added: false };
            self.host.change(same_id.run, Change::Topic(change));
            shard.remove(&topic.id());
        }
    }

    /// The connection has ended.
    pub(crate) fn leave_all(&self, handle: &Arc<Handle<H>>) {
        for audience in handle.with(|session, _| session.profile.end(&handle.info)) {
            self.leave(handle, audience);
        }
    }

    /// Sets what a member says about itself to a group. Without texts, clears it.
    pub fn set_state(
        &self,
        handle: &Arc<Handle<H>>,
        now_ms: u64,
        group: &str,
        texts: Option<Texts>,
    ) -> Result<(), StateError> {
        let topic = handle.topic(Audience::Group(group.into()));
        let _unchanged = self.shard(topic.id()).write();
        handle.with(|session, _| {
            let is_member = session.profile.groups().contains(group);
            let client = session.profile.client_mut().filter(|_| is_member);
            let states = &mut client.ok_or(StateError::NotMember)?.group_states;
            states.set(now_ms, group, texts).map_err(|TooLong| StateError::TooLong)
        })?;
        if handle.read(|session| session.profile.is_visible) {
            self.feeds.on_member(&topic, || MemberEvent::Changed(member(handle, &topic)));
        }
        Ok(())
    }

    /// From now on, watchers see the connection.
    pub fn show(&self, handle: &Arc<Handle<H>>) {
        handle.with(|session, _| session.profile.is_visible = true);
        if self.feeds.is_empty() {
            return;
        }
        for audience in handle.read(|session| session.profile.audiences(&handle.info)) {
            let topic = handle.topic(audience);
            let shard = self.shard(topic.id()).read();
            if find(&shard, &topic).is_some_and(|all| all.contains(&handle.info.connection)) {
                self.feeds.on_member(&topic, || MemberEvent::Joined(member(handle, &topic)));
            }
        }
    }

    /// The connection continues at another node. For watchers, it stays in its groups.
    pub(crate) fn on_moved(&self, handle: &Arc<Handle<H>>) {
        let audiences = handle.with(|session, _| {
            let was_visible = std::mem::take(&mut session.profile.is_visible);
            let is_watched = was_visible && !self.feeds.is_empty();
            is_watched.then(|| session.profile.audiences(&handle.info))
        });
        for audience in audiences.into_iter().flatten() {
            let topic = handle.topic(audience);
            let _unchanged = self.shard(topic.id()).read();
            self.feeds.on_moved(&topic, handle.info.connection);
        }
    }

    /// The members of a topic that watchers see.
    pub fn list(&self, topic: &Topic) -> Vec<Member> {
        let mut members = Vec::new();
        self.for_each(topic, |handle| {
            if handle.read(|session| session.profile.is_visible) {
                members.push(member(handle, topic));
            }
        });
        members
    }

    /// Whether a member that watchers see has such a profile.
    pub fn has_any(&self, topic: &Topic, is_such: impl Fn(&Profile) -> bool) -> bool {
        let shard = self.shard(topic.id()).read();
        let mut members = find(&shard, topic).into_iter().flatten();
        members.any(|ById(handle)| {
            handle.read(|session| session.profile.is_visible && is_such(&session.profile))
        })
    }

    pub(crate) fn for_each(&self, topic: &Topic, visit: impl FnMut(&Arc<Handle<H>>)) {
        let shard = self.shard(topic.id()).read();
        find(&shard, topic).into_iter().flatten().map(|ById(handle)| handle).for_each(visit);
    }

    pub(crate) fn for_each_topic(&self, mut visit: impl FnMut(&Topic)) {
        for shard in &self.shards {
            shard
                .read()
                .values()
                .flat_map(|same_id| &same_id.topics)
                .for_each(|(topic, _)| visit(topic));
        }
    }

    /// This node's run, if it has members of a topic.
    pub(crate) fn run_of(&self, topic: TopicId) -> Option<NodeRun> {
        self.shard(topic).read().get(&topic).map(|same_id| same_id.run)
    }

    /// The topics that a run has added up to a change, each once.
    pub(crate) fn take_added(&self, run: Option<NodeRun>, change: ChangeNumber) -> Vec<u64> {
        let mut added = self.added.lock();
        let due = added.extract_if(.., |(own, number, _)| (Some(*own), *number) <= (run, change));
        due.map(|(.., topic)| topic.0).collect()
    }

    /// All runs know of these topics, if a run has added them up to a change.
    pub(crate) fn on_announced(&self, run: NodeRun, change: ChangeNumber, topics: &[u64]) {
        let is_known = |(own, number, topic): &(NodeRun, ChangeNumber, TopicId)| {
            *own == run && *number <= change && topics.contains(&topic.0)
        };
        self.added.lock().retain(|added| !is_known(added));
    }

    /// Number of topic IDs with members.
    pub(crate) fn topics(&self) -> usize {
        self.shards.iter().map(|shard| shard.read().len()).sum()
    }

    fn shard(&self, TopicId(hash): TopicId) -> &RwLock<Shard<H>> {
        // The directory uses the lowest bits.
        &self.shards[(hash >> 32) as usize % SHARDS]
    }
}

fn member<H: Host>(handle: &Handle<H>, topic: &Topic) -> Member {
    handle.read(|session| session.profile.member(&handle.info, &topic.audience))
}

fn find<'s, H: Host>(shard: &'s Shard<H>, topic: &Topic) -> Option<&'s IndexSet<ById<H>>> {
    let mut topics = shard.get(&topic.id())?.topics.iter();
    topics.find(|(other, _)| other == topic).map(|(_, connections)| connections)
}

/// A handle in a set, where it is found by its connection's ID. A map would store the ID once more.
struct ById<H: Host>(Arc<Handle<H>>);

impl<H: Host> Borrow<ConnectionId> for ById<H> {
    fn borrow(&self) -> &ConnectionId {
        &self.0.info.connection
    }
}

impl<H: Host> Hash for ById<H> {
    fn hash<S: Hasher>(&self, state: &mut S) {
        self.0.info.connection.hash(state);
    }
}

impl<H: Host> PartialEq for ById<H> {
    fn eq(&self, other: &ById<H>) -> bool {
        self.0.info.connection == other.0.info.connection
    }
}

impl<H: Host> Eq for ById<H> {}
