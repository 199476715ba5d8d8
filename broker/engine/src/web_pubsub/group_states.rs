//! Sends the states of a group's members to the clients of this node that subscribe to them. A
//! *state* is a set of strings that a client has set for itself in a group.
//!
//! All clients that subscribe to one group share a *watch*, which reports the group's members in
//! the whole cluster and their changes. The watch ends when the last of these clients unsubscribes.
//! A client first gets the states of all members, and then each change. It gets nothing while it
//! would not be allowed to subscribe, for example after it was removed from the group.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use posthorn_api_gateway::failures::FailureReason;
use posthorn_base::count_limit::CountPermit;
use posthorn_delivery::SLICE;
use posthorn_delivery::groups::watches::MemberNews;
use posthorn_session::encodings::web_pubsub::downstream::group_state;
use posthorn_types::close::{CloseCause, CloseFrame};
use posthorn_types::ids::ConnectionId;
use posthorn_types::message::member_view::MemberEvent;
use posthorn_types::message::outcome::DeliverError;
use posthorn_types::message::permissions::Permission::JoinLeaveGroup;
use posthorn_types::message::topic::{Audience, Topic};
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;

use crate::delivery::ConnectionHandle;
use crate::delivery::presence::{MemberWatch, Presence, WatcherClass};
use crate::services::{CurrentStages, Services};

/// Maximum number of groups to whose states one client subscribes.
const SUBSCRIPTIONS_MAX: usize = 100;
/// The pause before a failed watch, or a failed send to a client, is tried again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// This node's subscriptions to the states of groups' members.
pub(super) struct GroupStates {
    stages: CurrentStages,
    presence: Arc<Presence>,
    by_topic: Mutex<HashMap<Topic, GroupSubscribers>>,
}

/// The clients that subscribe to one group, and the task that serves them.
struct GroupSubscribers {
    clients: BTreeMap<ConnectionId, StateSubscriber>,
    /// Wakes the task when a client needs all states.
    changed: Arc<Notify>,
    _task: AbortOnDropHandle<()>,
}

/// A client that subscribes to the states of one group.
struct StateSubscriber {
    handle: Arc<ConnectionHandle>,
    /// Whether the client's next message must have the states of all members, not only changes.
    needs_all: bool,
}

impl GroupStates {
    pub(super) fn new(services: &Services, presence: Arc<Presence>) -> GroupStates {
        GroupStates { stages: services.stages.clone(), presence, by_topic: Mutex::default() }
    }

    /// Whether the connection's stage spans several cells. A watch covers only one cell, so a
    /// subscription must then be rejected. If so, this also records the reason for operators.
    pub(super) fn would_lack_cells(&self, handle: &ConnectionHandle) -> bool {
        let stages = self.stages.load();
        let Some(stage) = stages.of(&handle.info).filter(|stage| stage.topics.spans_cells) else {
            return false;
        };
        let error = "a stage with `cells: all` does not show the states of a group's members";
        stage.on_rejected(
            &handle.info,
            "subscribeGroupState",
            FailureReason::InvalidParameter,
            error,
        );
        true
    }

    /// Whether a client may see the states of a group. It must be a member, or be allowed to join.
    /// States name their users, so the client's presence role must also allow it to see who is
    /// online.
    pub(super) fn may_see(&self, handle: &ConnectionHandle, group: &str) -> bool {
        let stages = self.stages.load();
        let default_role = stages.of(&handle.info).and_then(|stage| stage.topics.presence(group));
        handle.read(|session| {
            let profile = &session.profile;
            let is_member_or_may_join =
                profile.groups().contains(group) || profile.may(JoinLeaveGroup, group);
            is_member_or_may_join
                && profile.presence_role(group).or(default_role).is_none_or(|role| role.gets_list())
        })
    }

    /// Subscribes a client, which then gets the states of all members and every change.
    /// `acknowledge` is called before the first state is sent.
    pub(super) fn subscribe(
        self: &Arc<GroupStates>,
        handle: &Arc<ConnectionHandle>,
        group: Arc<str>,
        acknowledge: impl FnOnce(),
    ) -> Result<(), DeliverError> {
        let topic = handle.topic(Audience::Group(group.clone()));
        let mut by_topic = self.by_topic.lock();
        let subscribers = match by_topic.entry(topic.clone()) {
            Entry::Occupied(subscribers) => {
                add_subscription(handle, group)?;
                subscribers.into_mut()
            }
            Entry::Vacant(vacant) => {
                let permit = self.presence.reserve(WatcherClass::Clients(topic.api.clone()))?;
                add_subscription(handle, group)?;
                let changed = Arc::new(Notify::new());
                let task =
                    tokio::spawn(self.clone().run_group_task(topic, permit, changed.clone()));
                let _task = AbortOnDropHandle::new(task);
                vacant.insert(GroupSubscribers { clients: BTreeMap::new(), changed, _task })
            }
        };

        acknowledge();
        let subscriber = StateSubscriber { handle: handle.clone(), needs_all: true };
        subscribers.clients.insert(handle.info.connection, subscriber);
        subscribers.changed.notify_one();
        Ok(())
    }

    /// Ends a client's subscription to a group, if it has one.
    pub(super) fn unsubscribe(&self, handle: &Arc<ConnectionHandle>, group: &str) {
        // Check first, because `client_mut` causes the profile to be sent to the node that keeps a
        // copy of the connection.
        let is_subscribed = handle.read(|session| {
            session.profile.client().is_some_and(|client| client.subscriptions.contains(group))
        });
        if !is_subscribed {
            return;
        }

        let is_removed = handle.with(|session, _| {
            session.profile.client_mut().is_some_and(|client| client.subscriptions.remove(group))
        });
        if is_removed {
            self.remove(handle, group.into());
        }
    }

    /// Ends the subscriptions of a connection that has ended.
    pub(super) fn unsubscribe_all(&self, handle: &ConnectionHandle) {
        for group in subscriptions(handle) {
            self.remove(handle, group);
        }
    }

    /// Continues the subscriptions of a connection that this node has taken over.
    pub(super) fn on_taken_over(self: &Arc<GroupStates>, handle: &Arc<ConnectionHandle>) {
        for group in subscriptions(handle) {
            // The subscription was acknowledged when the client made it.
            let acknowledge = || ();
            if self.subscribe(handle, group, acknowledge).is_err() {
                // Close the client. It learns that it cannot subscribe when it tries again on a new
                // connection.
                let frame = CloseFrame { code: 1008, reason: "Too many subscriptions".into() };
                handle.close(CloseCause::InvalidFrame(frame.into()));
            }
        }
    }

    /// Sends all states again to a client that has resumed, because it has missed changes.
    pub(super) fn on_resumed(&self, handle: &ConnectionHandle) {
        for group in subscriptions(handle) {
            let mut by_topic = self.by_topic.lock();
            let subscribers = by_topic.get_mut(&handle.topic(Audience::Group(group)));
            let Some(subscribers) = subscribers else { continue };
            if let Some(client) = subscribers.clients.get_mut(&handle.info.connection) {
                client.needs_all = true;
            }
            subscribers.changed.notify_one();
        }
    }

    /// Removes a client from a group's subscribers. Removing the last one ends the group's task.
    fn remove(&self, handle: &ConnectionHandle, group: Arc<str>) {
        let topic = handle.topic(Audience::Group(group));
        let mut by_topic = self.by_topic.lock();
        let Some(subscribers) = by_topic.get_mut(&topic) else { return };
        // Compare the handles, because this node may have lost the connection and taken it over
        // again.
        let id = handle.info.connection;
        if subscribers
            .clients
            .get(&id)
            .is_some_and(|subscriber| std::ptr::eq(&*subscriber.handle, handle))
        {
            subscribers.clients.remove(&id);
        }
        if subscribers.clients.is_empty() {
            by_topic.remove(&topic);
        }
    }

    /// The task of one group. It runs until no client subscribes to the group.
    async fn run_group_task(
        self: Arc<GroupStates>,
        topic: Topic,
        permit: Arc<CountPermit>,
        changed: Arc<Notify>,
    ) {
        loop {
            if let Ok(mut watch) = self.presence.watch(topic.clone(), permit.clone()).await {
                let mut needs_retry = false;
                // The watch ends if this node has not kept up with the changes.
                while let Some(events) = next_changes(&mut watch, &changed, needs_retry).await {
                    needs_retry = self.send(&topic, &watch, &events).await;
                }
            }
            // The watch has failed, and changes may be lost. So every client gets all states from
            // the next watch.
            self.for_each_subscriber(&topic, |client| client.needs_all = true).await;
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Sends the changes in `events` to the subscribers, and all states to those that need them.
    /// Returns whether a client with a socket could not take a message, and so needs another
    /// attempt.
    async fn send(&self, topic: &Topic, watch: &MemberWatch, events: &[MemberEvent]) -> bool {
        let Audience::Group(group) = &topic.audience else { return false };
        let mut needs_retry = false;
        let mut send_to = |client: &mut StateSubscriber, message| {
            // A client that was not reached gets all states later.
            let sent = client.handle.send_protocol_message(message);
            client.needs_all = sent.is_err();
            needs_retry |= sent.is_err_and(|error| error != DeliverError::Gone);
        };

        let update = group_state::update(group, events);
        let mut any_needs_all = false;
        self.for_each_subscriber(topic, |client| {
            if !self.may_see(&client.handle, group) {
                // The client misses this update, so it needs all states if it may see them again.
                client.needs_all = true;
            } else if client.needs_all {
                any_needs_all = true;
            } else if let Some(update) = &update {
                send_to(client, update.clone());
            }
        })
        .await;

        // The list of members may already contain changes that a later update repeats. That is
        // harmless.
        if any_needs_all && let Some(members) = watch.members_with_state().await {
            let snapshot = group_state::snapshot(group, &members);
            self.for_each_subscriber(topic, |client| {
                if client.needs_all && self.may_see(&client.handle, group) {
                    send_to(client, snapshot.clone());
                }
            })
            .await;
        }
        needs_retry
    }

    /// Visits each subscriber of a group, and lets other tasks run after every `SLICE` subscribers.
    async fn for_each_subscriber(
        &self,
        topic: &Topic,
        mut visit: impl FnMut(&mut StateSubscriber),
    ) {
        // Returns the first subscriber of the next slice, if there is one.
        let mut visit_slice = |from: Bound<ConnectionId>| {
            let mut by_topic = self.by_topic.lock();
            let mut rest = by_topic.get_mut(topic)?.clients.range_mut((from, Bound::Unbounded));
            for (_, client) in rest.by_ref().take(SLICE) {
                visit(client);
            }
            rest.next().map(|(id, _)| *id)
        };

        let mut from = Bound::Unbounded;
        while let Some(next) = visit_slice(from) {
            from = Bound::Included(next);
            tokio::task::yield_now().await;
        }
    }
}

/// Returns the groups to which a client subscribes.
fn subscriptions(handle: &ConnectionHandle) -> BTreeSet<Arc<str>> {
    handle
        .read(|session| session.profile.client().map(|client| client.subscriptions.clone()))
        .unwrap_or_default()
}

/// Records a subscription in the client's profile. Fails if the connection has ended, or has too
/// many.
fn add_subscription(handle: &Arc<ConnectionHandle>, group: Arc<str>) -> Result<(), DeliverError> {
    handle.with(|session, _| {
        let is_over = session.is_over();
        let client = match session.profile.client_mut() {
            Some(client) if !is_over => client,
            _ => return Err(DeliverError::Gone),
        };
        if client.subscriptions.len() >= SUBSCRIPTIONS_MAX && !client.subscriptions.contains(&group)
        {
            return Err(DeliverError::TooManyGroups);
        }
        client.subscriptions.insert(group);
        Ok(())
    })
}

/// Waits for changes of the members or of the subscribed clients. With `needs_retry`, this also
/// returns when it is time to retry a client that could not take a message. Returns the changes of
/// the members, which may be none. Returns `None` if changes were lost.
async fn next_changes(
    watch: &mut MemberWatch,
    changed: &Notify,
    needs_retry: bool,
) -> Option<Vec<MemberEvent>> {
    tokio::select! {
        news = watch.next() => match news.ok()? {
            MemberNews::All(_) => Some(Vec::new()),
            MemberNews::Changes(events) => Some(events),
        },
        () = changed.notified() => Some(Vec::new()),
        () = tokio::time::sleep(RETRY_PAUSE), if needs_retry => Some(Vec::new()),
    }
}
