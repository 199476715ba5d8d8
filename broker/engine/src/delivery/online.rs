//! Sends the members of a group the list of users who are online.
//!
//! The settings of the *stage* (one instance of an API) say which groups have a list. A member's
//! *presence role* says whether it gets that list. A member that does is a *reader*.
//!
//! A *watch* reports the members of a group in the whole cluster, and then each join and leave. The
//! readers at this node share one watch, which one task follows. Each reader gets the whole list in
//! a message called a *notice*, when it joins and when the list changes. So a client never has to
//! merge changes. A reader whose queue is full misses the notice, and gets the current list at a
//! later attempt.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use posthorn_base::count_limit::CountPermit;
use posthorn_delivery::groups::watches::MemberNews;
use posthorn_session::profile::Profile;
use posthorn_types::ids::ConnectionId;
use posthorn_types::message::member_view::MemberEvent;
use posthorn_types::message::notice::Notice;
use posthorn_types::message::online_users::{self, OnlineUsers};
use posthorn_types::message::presence_role::PresenceRole;
use posthorn_types::message::topic::{Audience, Topic};
use tokio::sync::Notify;
use tracing::warn;

use crate::delivery::presence::{Presence, WatcherClass};
use crate::delivery::{ConnectionHandle, Delivery, await_callback};
use crate::services::{CurrentStages, Services};

/// The limits of one notice: the number of users, the size of their names, and the size of their
/// data.
const USERS_MAX: usize = 1000;
const USER_BYTES_MAX: usize = 32 * 1024;
const DATA_BYTES_MAX: usize = 96 * 1024;
/// The minimum pause after a notice. Changes within a pause share one notice. The pause grows with
/// the number of members, and with the bytes that the last notice has sent to all its readers.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_PER_BYTE: Duration = Duration::from_nanos(50);
const PAUSE_PER_MEMBER: Duration = Duration::from_micros(10);
/// The pause before another attempt to begin a watch, or to notify a reader whose queue was full.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How often to check whether a group still has readers, if nothing else happens.
const UNUSED_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Sends the lists of online users to the members of groups at this node.
pub struct OnlineLists {
    stages: CurrentStages,
    delivery: Arc<Delivery>,
    presence: Arc<Presence>,
    groups: Mutex<HashMap<Topic, ListedGroup>>,
}

/// A group for whose list a task is running.
#[derive(Default)]
struct ListedGroup {
    /// Members that have not got the list yet.
    new_members: HashSet<ConnectionId>,
    /// Wakes the group's task after a join or a reload.
    wake: Arc<Notify>,
}

impl OnlineLists {
    pub fn new(
        services: &Services,
        delivery: &Arc<Delivery>,
        presence: &Arc<Presence>,
    ) -> Arc<OnlineLists> {
        Arc::new(OnlineLists {
            stages: services.stages.clone(),
            delivery: delivery.clone(),
            presence: presence.clone(),
            groups: Mutex::default(),
        })
    }

    /// Applies a new configuration of the stages, in which other groups may have a list.
    pub fn on_reloaded(self: &Arc<OnlineLists>) {
        for group in self.groups.lock().values() {
            group.wake.notify_one();
        }
        // If any stage has rules for its groups or users, treat every open connection of this node
        // as new. Standby copies of other nodes' connections are skipped.
        if self.stages.load().all().any(|stage| !stage.topics.is_empty()) {
            let lists = self.clone();
            self.delivery.local().for_each(move |handle| {
                if handle.read(|session| session.profile.is_visible && !session.is_copy()) {
                    lists.on_shown(&handle);
                }
            });
        }
    }

    /// Sends the lists of all its groups to a connection that has opened, or has moved to this
    /// node.
    pub fn on_shown(self: &Arc<OnlineLists>, handle: &ConnectionHandle) {
        if self.stages.load().of(&handle.info).is_some_and(|stage| !stage.topics.is_empty()) {
            let groups = handle.read(|session| session.profile.groups().clone());
            for group in groups.iter() {
                self.on_joined(handle, group);
            }
        }
    }

    /// Schedules the list for a new member, and starts the group's task if necessary. The caller
    /// may hold the lock of the group's members.
    pub fn on_joined(self: &Arc<OnlineLists>, handle: &ConnectionHandle, group: &str) {
        let stages = self.stages.load();
        let default_role = stages.of(&handle.info).and_then(|stage| stage.topics.presence(group));
        if default_role.is_none()
            || !handle.read(|session| gets_list(&session.profile, group, default_role))
        {
            return;
        }

        let mut groups = self.groups.lock();
        let listed =
            groups.entry(handle.topic(Audience::Group(group.into()))).or_insert_with_key(|topic| {
                let listed = ListedGroup::default();
                tokio::spawn(self.clone().run_group(topic.clone(), listed.wake.clone()));
                listed
            });
        listed.new_members.insert(handle.info.connection);
        listed.wake.notify_one();
    }

    /// The task of one group. It begins a new watch if one fails, until no member at this node gets
    /// the list.
    async fn run_group(self: Arc<OnlineLists>, topic: Topic, wake: Arc<Notify>) {
        let Some(permit) = self.wait_for_permit(&topic).await else { return };
        loop {
            let has_watch_failed = self.watch_until_unused(&topic, &permit, &wake).await.is_none();
            if !has_watch_failed {
                return;
            }
            // Forget the new members, which would keep the group in use. The next watch sends its
            // first list to all readers.
            self.take_new(&topic);
            if self.remove_if_unused(&topic).await {
                return;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Waits for a permit to watch the group. Meanwhile each new member is notified once that it
    /// gets no list. Returns `None` if the group has no members at this node any more.
    async fn wait_for_permit(&self, topic: &Topic) -> Option<Arc<CountPermit>> {
        let reserve = || self.presence.reserve(WatcherClass::Clients(topic.api.clone()));
        let mut permit = reserve();
        if permit.is_err() {
            let api = &topic.api;
            let stage = &topic.stage;
            let watches_max = self.presence.watches_max();
            warn!(%api, %stage, watches_max, "a group gets no list of who is online: this node watches too many groups");
        }

        // The readers that have missed the last notice.
        let mut missed = BTreeSet::new();
        while permit.is_err() {
            let mut waiting = self.take_new(topic);
            if self.remove_if_unused(topic).await {
                return None;
            }
            waiting.extend(mem::take(&mut missed));
            if !waiting.is_empty() {
                let is_reader = self.reader_filter(topic);
                let is_due =
                    move |id, profile: &Profile| waiting.contains(&id) && is_reader(profile);
                let notified = await_callback(|then| {
                    self.delivery.local().notify(topic, Notice::OnlineUnknown, is_due, then);
                });
                missed = notified.await?.missed;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
            permit = reserve();
        }
        permit.ok()
    }

    /// Watches the group and sends its lists. Returns `Some` once the group has no readers at this
    /// node and was forgotten. Returns `None` if the watch fails before that.
    async fn watch_until_unused(
        &self,
        topic: &Topic,
        permit: &Arc<CountPermit>,
        wake: &Notify,
    ) -> Option<()> {
        let mut watch = self.presence.watch(topic.clone(), permit.clone()).await.ok()?;
        // The users who are online. `None` until the watch has listed the members.
        let mut online = None;
        // The content of the last notice.
        let mut last_sent = None;
        // The readers that have missed that notice.
        let mut missed = BTreeSet::new();
        loop {
            tokio::select! {
                // Apply news first, so that a new member's first list has all changes so far.
                biased;
                news = watch.next() => {
                    let updated = self.apply_news(news.ok()?, online.take().unwrap_or_default());
                    online = Some(updated.await?);
                }
                () = wake.notified() => (),
                // A member that moves to another node causes no news, so check now and then.
                () = tokio::time::sleep(UNUSED_CHECK_INTERVAL) => (),
                () = tokio::time::sleep(RETRY_PAUSE), if !missed.is_empty() => (),
            }

            let mut waiting = self.take_new(topic);
            waiting.extend(mem::take(&mut missed));
            if self.remove_if_unused(topic).await {
                return Some(());
            }
            let Some(online) = &online else { continue };

            let pause =
                PAUSE_MIN + PAUSE_PER_MEMBER * self.delivery.members().snapshot(topic).len() as u32;

            // Build the list, within the limits of a notice. `count` includes the omitted users.
            let count = online.users().len();
            let mut bytes = 0;
            let mut users = Vec::new();
            for user in online.users().take(USERS_MAX) {
                bytes += user.len();
                if bytes > USER_BYTES_MAX {
                    break;
                }
                users.push(user.clone());
            }
            let user_data = online.data_of(&users, DATA_BYTES_MAX);
            bytes += user_data.values().map(online_users::user_data_bytes).sum::<usize>();

            let previous = last_sent.replace((users.clone(), count, user_data.clone()));
            let has_changed = previous != last_sent;
            drop(previous);

            // Send a changed list to all readers, and an unchanged one only to those that lack it.
            let is_reader = self.reader_filter(topic);
            let is_due = move |id, profile: &Profile| {
                (has_changed || waiting.contains(&id)) && is_reader(profile)
            };
            let notice = Notice::Online { users: &users, count, user_data: &user_data };
            let notified =
                await_callback(|then| self.delivery.local().notify(topic, notice, is_due, then))
                    .await?;
            missed = notified.missed;
            tokio::time::sleep(pause + PAUSE_PER_BYTE * bytes as u32 * notified.members).await;
        }
    }

    /// Takes the members that have not got the list yet.
    fn take_new(&self, topic: &Topic) -> HashSet<ConnectionId> {
        self.groups
            .lock()
            .get_mut(topic)
            .map(|group| mem::take(&mut group.new_members))
            .unwrap_or_default()
    }

    /// The role of members for which no backend has named one. `None` if the group has no list.
    fn default_role(&self, topic: &Topic) -> Option<PresenceRole> {
        let Audience::Group(name) = &topic.audience else { return None };
        self.stages.load().named(&topic.api, &topic.stage)?.topics.presence(name)
    }

    /// Returns a predicate for whether a member gets the group's list.
    fn reader_filter(&self, topic: &Topic) -> impl Fn(&Profile) -> bool + use<> {
        let default = self.default_role(topic);
        let audience = topic.audience.clone();
        move |profile| matches!(&audience, Audience::Group(name) if gets_list(profile, name, default))
    }

    /// Forgets the group, unless its stage still gives it a list, and a local member gets that list
    /// or has just joined. Returns whether the group was forgotten.
    async fn remove_if_unused(&self, topic: &Topic) -> bool {
        if self.default_role(topic).is_none() {
            self.groups.lock().remove(topic);
            return true;
        }

        // Scan the members, and stop at the first reader. If the scan has counted all members,
        // there is no reader.
        let is_reader = self.reader_filter(topic);
        let members = self.delivery.members().snapshot(topic);
        let total = members.len();
        let non_readers = members
            .into_iter()
            .map(move |handle: Arc<ConnectionHandle>| {
                handle.read(|session| session.profile.is_visible && is_reader(&session.profile))
            })
            .take_while(|reads| !reads);
        let add_one = |count: &mut usize, _| *count += 1;
        let scanned =
            await_callback(|then| self.delivery.local().fold(non_readers, 0, add_one, then)).await;
        if scanned != Some(total) {
            return false;
        }

        let mut groups = self.groups.lock();
        let is_unused = groups.get(topic).is_some_and(|group| group.new_members.is_empty());
        if is_unused {
            groups.remove(topic);
        }
        is_unused
    }

    /// Applies the news of the watch to the online users, in slices between which other tasks run.
    /// Returns `None` if the node stops.
    async fn apply_news(&self, news: MemberNews, online: OnlineUsers) -> Option<OnlineUsers> {
        let (members, changes) = match news {
            MemberNews::All(members) => (members, Vec::new()),
            MemberNews::Changes(changes) => (Vec::new(), changes),
        };
        let events = members.into_iter().map(MemberEvent::Joined).chain(changes);
        let apply = |online: &mut OnlineUsers, event| online.on_event(&event);
        await_callback(|then| self.delivery.local().fold(events, online, apply, then)).await
    }
}

/// Whether a member gets the list of a group. `default` is the group's default role, or `None` if
/// the group has no list. A client without an encoding gets only bare payloads, and so no list.
fn gets_list(profile: &Profile, group: &str, default: Option<PresenceRole>) -> bool {
    let role = default.map(|default| profile.presence_role(group).unwrap_or(default));
    profile.encoding().is_some() && role.is_some_and(PresenceRole::gets_list)
}
