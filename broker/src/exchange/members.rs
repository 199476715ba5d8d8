//! The connections of this node by topic.
//!
//! Invariants:
//!
//! * While a topic has connections here, the directory names their run for it. [`Members::join`] resolves once that is
//!   committed.
//! * A message for a topic reaches exactly the connections that are members at that moment: joining, leaving and
//!   delivering take the same lock.

use std::collections::HashMap;
use std::future::Future;
use std::sync::{Arc, OnceLock};

use indexmap::IndexSet;
use parking_lot::RwLock;
use posthorn_core::cluster::directory::TopicChange;
use posthorn_core::cluster::update_batcher::ChangeNumber;
use posthorn_core::ids::NodeRun;
use posthorn_core::message::group_state::{Texts, TooLong};
use posthorn_core::message::member_view::{Member, MemberEvent};
use posthorn_core::message::topic::{Audience, Topic, TopicId};
use posthorn_core::protocol::web_pubsub::downstream::AckError;
use tracing::info;

use crate::clock::epoch_ms;
use crate::consensus::Registrar;
use crate::exchange::feeds::Feeds;
use crate::exchange::outcome::DeliverError;
use crate::exchange::registry::{ById, ConnectionHandle};

const SHARDS: usize = 64;

pub struct Members {
    registrar: Registrar,
    feeds: Arc<Feeds>,
    /// Called with a connection that is open and the name of a group, when it has joined (true) or left.
    on_change: OnceLock<Box<OnChange>>,
    shards: Vec<RwLock<HashMap<TopicId, SameId>>>,
}

type OnChange = dyn Fn(&Arc<ConnectionHandle>, &str, bool) + Send + Sync;

/// The topics with one ID. There is nearly always one topic.
struct SameId {
    run: NodeRun,
    /// The change that adds the ID to the directory.
    added: Option<ChangeNumber>,
    topics: Vec<(Topic, Connections)>,
}

type Connections = IndexSet<ById>;

impl Members {
    pub(super) fn new(registrar: Registrar, feeds: Arc<Feeds>) -> Members {
        let shards = (0..SHARDS).map(|_| RwLock::default()).collect();
        Members { registrar, feeds, on_change: OnceLock::new(), shards }
    }

    /// Adds a connection to a topic. The future resolves once every message that is published later reaches it.
    pub(super) fn join(
        &self,
        handle: &Arc<ConnectionHandle>,
        topic: Topic,
    ) -> impl Future<Output = Result<(), DeliverError>> + Send + use<> {
        let added = self.add(handle, topic);
        let committed = added.map(|change| self.registrar.committed(handle.owner, change));
        async {
            match committed?.await {
                true => Ok(()),
                false => Err(DeliverError::Gone),
            }
        }
    }

    /// Like [`Members::join`], for groups. The connection's standby then knows them, too.
    pub(super) fn join_groups(
        &self,
        handle: &Arc<ConnectionHandle>,
        groups: &[Arc<str>],
    ) -> impl Future<Output = Result<(), DeliverError>> + Send + use<> {
        let topic = |group: &Arc<str>| handle.topic(Audience::Group(group.clone()));
        let joins: Vec<_> = groups.iter().map(|group| self.join(handle, topic(group))).collect();
        let replicated = handle.replicate();
        async {
            let mut joined = Ok(());
            for join in joins {
                joined = joined.and(join.await);
            }
            // Also if only some have succeeded.
            replicated.await.and(joined)
        }
    }

    /// Without names, the connection leaves all groups. The future resolves once this holds for its standby, too.
    pub(super) fn leave_groups(
        &self,
        handle: &Arc<ConnectionHandle>,
        groups: &[Arc<str>],
    ) -> impl Future<Output = Result<(), DeliverError>> + Send + use<> {
        let all = || handle.groups.lock().names().iter().cloned().collect();
        let groups = if groups.is_empty() { all() } else { groups.to_vec() };
        for group in groups {
            self.leave(handle, &handle.topic(Audience::Group(group)));
        }
        handle.replicate()
    }

    fn add(
        &self,
        handle: &Arc<ConnectionHandle>,
        topic: Topic,
    ) -> Result<Option<ChangeNumber>, DeliverError> {
        let (id, run) = (topic.id(), handle.owner);
        let mut shard = self.shard(id).write();
        handle.groups.lock().add(&topic.audience)?;
        let same_id = shard.entry(id).or_insert_with(|| SameId::new(run));
        if same_id.added.is_none() || same_id.run != run {
            same_id.run = run;
            same_id.added =
                self.registrar.change_topic(run, TopicChange { topic: id, is_added: true });
        }
        let (topic, connections) =
            match same_id.topics.iter_mut().position(|(other, _)| *other == topic) {
                Some(place) => &mut same_id.topics[place],
                None => same_id.topics.push_mut((topic, Connections::new())),
            };
        let is_new = connections.replace(ById(handle.clone())).is_none();
        if is_new {
            handle.on_changed();
        }
        if is_new && handle.is_visible() {
            let member = || handle.member_of(&topic.audience);
            self.feeds.on_change(topic, || MemberEvent::Joined(member()));
            self.notify(handle, &topic.audience, true);
        }
        Ok(same_id.added)
    }

    /// `$connect` was answered. Its user, if any, replaces that of the client's credentials. Returns once the connection
    /// has joined.
    pub(super) async fn on_connected(
        &self,
        handle: &Arc<ConnectionHandle>,
        user: Option<&str>,
        groups: &[Arc<str>],
    ) {
        let mut joined = Ok(());
        if let Some(user) = user {
            if let Some(before) = handle.user_id() {
                self.leave(handle, &handle.topic(Audience::User(before.into())));
            }
            handle.set_user_id(user);
            if !user.is_empty() {
                joined = self.join(handle, handle.topic(Audience::User(user.into()))).await;
            }
        }
        if !groups.is_empty() {
            joined = joined.and(self.join_groups(handle, groups).await);
        }
        if let Err(error) = joined {
            let (api, connection) = (&handle.info.endpoint.api_id, handle.info.connection);
            info!(%api, %connection, %error, "could not join all groups that $connect answered");
        }
    }

    /// Sets what a member says about itself to a group. Without texts, clears it.
    pub(super) fn set_state(
        &self,
        handle: &ConnectionHandle,
        group: &str,
        texts: Option<Texts>,
    ) -> Result<(), AckError> {
        let (topic, Some(hub)) = (handle.topic(Audience::Group(group.into())), &handle.hub) else {
            return Err(AckError::Forbidden);
        };
        let _unchanged = self.shard(topic.id()).write();
        if !handle.groups.lock().names().contains(group) {
            return Err(AckError::Forbidden);
        }
        let set = hub.group_states.lock().set(epoch_ms(), group, texts);
        set.map_err(|TooLong| AckError::InternalServerError)?;
        let member = || handle.member_of(&topic.audience);
        self.feeds.on_change(&topic, || MemberEvent::Changed(member()));
        handle.on_changed();
        Ok(())
    }

    /// Removes a connection from a group. From now on, no message for the group reaches it.
    pub(super) fn leave(&self, handle: &ConnectionHandle, topic: &Topic) {
        let mut shard = self.shard(topic.id()).write();
        let was_member = match &topic.audience {
            Audience::Group(name) => handle.groups.lock().remove(name),
            Audience::Everyone | Audience::User(_) => false,
        };
        let Some(same_id) = shard.get_mut(&topic.id()) else { return };
        for (other, connections) in &mut same_id.topics {
            if other == topic {
                let id = handle.info.connection;
                // This node may have lost the connection and taken it over again.
                let is_own =
                    connections.get(&id).is_some_and(|ById(own)| std::ptr::eq(&**own, handle));
                let removed = is_own.then(|| connections.swap_take(&id)).flatten();
                if let Some(ById(removed)) = removed.filter(|ById(removed)| removed.is_visible()) {
                    let member = || handle.member_of(&topic.audience);
                    self.feeds.on_change(topic, || MemberEvent::Left(member()));
                    // `$disconnect` says that a connection has left all groups.
                    if removed.is_open() {
                        self.notify(&removed, &topic.audience, false);
                    }
                }
            }
        }
        if let (Audience::Group(group), Some(hub)) = (&topic.audience, &handle.hub) {
            hub.group_states.lock().remove(group);
        }
        if was_member {
            handle.on_changed();
        }
        same_id.topics.retain(|(_, connections)| !connections.is_empty());
        if same_id.topics.is_empty() {
            let change = TopicChange { topic: topic.id(), is_added: false };
            self.registrar.change_topic(same_id.run, change);
            shard.remove(&topic.id());
        }
    }

    /// The connection has ended.
    pub(super) fn leave_all(&self, handle: &ConnectionHandle) {
        let groups = handle.groups.lock().end().into_iter().map(Audience::Group);
        let user = handle.user_id().map(|user| Audience::User(user.into()));
        for audience in groups.chain(user).chain([Audience::Everyone]) {
            self.leave(handle, &handle.topic(audience));
        }
    }

    /// Sets who is told that an open connection has joined or left a group. Only the first call counts.
    pub(super) fn set_on_change(
        &self,
        on_change: impl Fn(&Arc<ConnectionHandle>, &str, bool) + Send + Sync + 'static,
    ) {
        let _ = self.on_change.set(Box::new(on_change));
    }

    fn notify(&self, handle: &Arc<ConnectionHandle>, audience: &Audience, has_joined: bool) {
        if let (Audience::Group(group), Some(on_change)) = (audience, self.on_change.get()) {
            on_change(handle, group, has_joined);
        }
    }

    /// The client has received its 101. From now on, watchers see its connection.
    pub(super) fn on_opened(&self, handle: &ConnectionHandle) {
        handle.set_visible();
        if self.feeds.is_empty() {
            return;
        }
        let groups: Vec<_> = handle.groups.lock().names().iter().cloned().collect();
        let user = handle.user_id().map(|user| Audience::User(user.into()));
        let audiences = groups.into_iter().map(Audience::Group).chain(user);
        for audience in audiences.chain([Audience::Everyone]) {
            let topic = handle.topic(audience);
            let shard = self.shard(topic.id()).read();
            if find(&shard, &topic).is_some_and(|all| all.contains(&handle.info.connection)) {
                let member = || handle.member_of(&topic.audience);
                self.feeds.on_change(&topic, || MemberEvent::Joined(member()));
            }
        }
    }

    /// The members of a topic that watchers see.
    pub(super) fn list(&self, topic: &Topic) -> Vec<Member> {
        let shard = self.shard(topic.id()).read();
        let members = connections_of(&shard, topic).filter(|handle| handle.is_visible());
        members.map(|handle| handle.member_of(&topic.audience)).collect()
    }

    /// Calls `visit` for each connection of a topic.
    pub(super) fn for_each(&self, topic: &Topic, visit: impl FnMut(&Arc<ConnectionHandle>)) {
        connections_of(&self.shard(topic.id()).read(), topic).for_each(visit);
    }

    fn shard(&self, TopicId(hash): TopicId) -> &RwLock<HashMap<TopicId, SameId>> {
        // The directory uses the lowest bits.
        &self.shards[(hash >> 32) as usize % SHARDS]
    }
}

fn connections_of<'s>(
    shard: &'s HashMap<TopicId, SameId>,
    topic: &'s Topic,
) -> impl Iterator<Item = &'s Arc<ConnectionHandle>> {
    find(shard, topic).into_iter().flatten().map(|ById(handle)| handle)
}

fn find<'s>(shard: &'s HashMap<TopicId, SameId>, topic: &Topic) -> Option<&'s Connections> {
    let mut topics = shard.get(&topic.id())?.topics.iter();
    topics.find(|(other, _)| other == topic).map(|(_, connections)| connections)
}

impl SameId {
    fn new(run: NodeRun) -> SameId {
        SameId { run, added: None, topics: Vec::new() }
    }
}
