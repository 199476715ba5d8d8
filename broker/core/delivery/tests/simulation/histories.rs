//! Groups with a history: publishers that repeat their calls at any node, readers that join late,
//! and what they may see.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use posthorn_auth::scope::Scope;
use posthorn_cluster::directory::assignments::{AssignmentStep, partition_of};
use posthorn_cluster::directory::{Directory, DirectoryCommand as Entry};
use posthorn_session::histories::page::Page;
use posthorn_types::ids::ConnectionId;
use posthorn_types::message::command::{
    AudienceRequest, Command, ConnectionChange, ConnectionRequest,
};
use posthorn_types::message::history::{HistoryRule, Position, Replay, Retention, Start};
use posthorn_types::message::idempotency::IdempotencyKey;
use posthorn_types::message::outcome::{DeliverError, Reached};
use posthorn_types::message::post::Post;
use posthorn_types::message::topic::{Audience, Topic, TopicId};
use posthorn_types::message::websocket::Message;
use serde_json::Value;

use crate::coverage::Happened;
use crate::handshakes::{is_bare, is_visitor};
use crate::host::Delivery;
use crate::world::World;

/// The groups of ordinary clients, each with the number of messages that it keeps.
const GROUPS: [(&str, u32); 2] = [("long", 100_000), ("short", 8)];
/// The groups of visitors. A new member gets all that a room keeps.
pub(crate) const ROOMS: [&str; 3] = ["room-0", "room-1", "room-2"];
/// The users of visitors, which have a history too.
pub(crate) const USERS: [&str; 2] = ["reader-0", "reader-1"];
const ROOM_MESSAGES: u32 = 6;
/// The most publishes in progress, for `GROUPS` and again for the histories of visitors.
const PUBLISHERS: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(2);

/// All that publishers and readers have seen of the histories.
#[derive(Default)]
pub(crate) struct HistoryChecks {
    /// The number of the message at each position, as any reader or publisher has seen it.
    messages: BTreeMap<Position, u64>,
    /// The offset of each message, by epoch and number.
    offsets: BTreeMap<(u64, u64), u64>,
    /// The position of the last successful publish for each topic.
    acknowledged: BTreeMap<TopicId, Position>,
    /// How often each history has begun: once at first, and again after each loss of both copies.
    beginnings: BTreeMap<TopicId, usize>,
    /// The epochs that were seen of each history.
    epochs: BTreeMap<TopicId, Vec<u64>>,
    readers: BTreeMap<(ConnectionId, TopicId), HistoryClientProgress>,
    calls: Vec<HistoryCall>,
    /// The number of the newest message.
    pub(crate) published: u64,
    /// The changes of partitions that were committed since the last step.
    steps: Vec<AssignmentStep>,
}

/// The progress of one client in one history.
struct HistoryClientProgress {
    /// The end of the history when the join succeeded, or a later position. The reader must get all
    /// that follows, or a reset.
    owed_after: Option<Position>,
    /// The last position that it has got, or has asked for.
    last: Option<Position>,
    has_joined: bool,
}

/// A backend's call, which is repeated until it succeeds.
struct HistoryCall {
    group: &'static str,
    what: HistoryAction,
    /// The attempt in flight: the life of its process, when it is given up, and its outcome.
    attempt: Option<(u64, Duration, Arc<Mutex<Option<Outcome>>>)>,
}

/// The outcome of an attempt. That of a successful publish has a position.
type Outcome = Result<Reached, DeliverError>;

enum HistoryAction {
    /// Publishes the message with this number. The position is that of the last success before the
    /// first attempt.
    Publish(u64, Option<Position>),
    Join(ConnectionId, Replay),
}

/// Returns the rule for these histories.
pub(crate) fn rule(topic: &Topic) -> Option<HistoryRule> {
    let (messages_max, replay) = match &topic.audience {
        Audience::Group(name) if ROOMS.contains(&&**name) => (ROOM_MESSAGES, ROOM_MESSAGES),
        Audience::Group(name) => (GROUPS.into_iter().find(|(group, _)| *group == &**name)?.1, 0),
        Audience::User(name) if USERS.contains(&&**name) => (100_000, 0),
        Audience::User(_) | Audience::Everyone => return None,
    };
    Some(HistoryRule {
        retention: Retention { age_max_s: 1000, messages_max, bytes_max: 1 << 20, keys_max: 0 },
        replay,
    })
}

pub(crate) fn topic_of(name: &str) -> Topic {
    let audience = if USERS.contains(&name) { Audience::User } else { Audience::Group };
    Topic { api: "api".into(), stage: "stage".into(), audience: audience(name.into()) }
}

/// Whether the publisher of a message waits for its arrival.
fn is_awaited(name: &str, message: u64) -> bool {
    USERS.contains(&name) && message.is_multiple_of(2)
}

fn names() -> impl Iterator<Item = &'static str> {
    GROUPS.into_iter().map(|(group, _)| group).chain(ROOMS).chain(USERS)
}

impl HistoryChecks {
    pub(crate) fn acknowledged(&self, topic: TopicId) -> Option<Position> {
        self.acknowledged.get(&topic).copied()
    }

    /// Records that a client is about to join a history. `last` is the position after which it asks
    /// to read.
    pub(crate) fn expect_reader(&mut self, key: (ConnectionId, TopicId), last: Option<Position>) {
        self.readers
            .insert(key, HistoryClientProgress { owed_after: None, last, has_joined: false });
    }

    /// Records that a client's join has succeeded.
    pub(crate) fn on_joined(&mut self, key: (ConnectionId, TopicId)) {
        let last = self.acknowledged(key.1);
        let known = last.and_then(|last| self.messages.range(last..=last.at(u64::MAX)).next_back());
        let reader = self.readers.get_mut(&key).expect("it joins");
        reader.has_joined = true;
        // Each publisher may have had one more message in flight.
        reader.owed_after = known.map(|(newest, _)| newest.at(newest.offset + PUBLISHERS as u64));
    }

    /// Whether a reader has got the message at this position, or a reset instead.
    pub(crate) fn has_passed(&self, id: ConnectionId, position: Position) -> bool {
        let last = self.readers[&(id, position.topic)].last;
        last.is_some_and(|last| last.epoch != position.epoch || last >= position)
    }

    /// Begins a publish, unless the histories that `rivals` selects have enough in progress.
    fn publish(&mut self, group: &'static str, rivals: impl Fn(&str) -> bool) {
        let is_rival = |call: &&HistoryCall| {
            matches!(call.what, HistoryAction::Publish(..)) && rivals(call.group)
        };
        if self.calls.iter().filter(is_rival).count() < PUBLISHERS {
            self.published += 1;
            let what =
                HistoryAction::Publish(self.published, self.acknowledged(topic_of(group).id()));
            self.calls.push(HistoryCall { group, what, attempt: None });
        }
    }

    /// Notes the changes of partitions in a command that is about to be committed.
    pub(crate) fn before_commit(&mut self, truth: &Directory, entry: &Entry) {
        let Entry::Update { run, update } = entry else { return };
        let is_new = truth.is_current(*run)
            && truth.run(*run).is_some_and(|known| known.updates < update.number);
        if !is_new {
            return;
        }

        for change in &update.assignments {
            let before = truth.assignment(change.partition);
            if before.term != change.term {
                continue;
            }
            self.steps.push(change.step);
            if change.step == AssignmentStep::Claim && before.primary.or(before.standby).is_none() {
                let topics = names().map(|name| topic_of(name).id());
                for topic in topics.filter(|topic| partition_of(*topic) == change.partition) {
                    *self.beginnings.entry(topic).or_default() += 1;
                }
            }
        }
    }

    /// Checks that a history has a new epoch only if both its copies were lost.
    fn on_position(&mut self, position: Position) {
        let epochs = self.epochs.entry(position.topic).or_default();
        if !epochs.contains(&position.epoch) {
            epochs.push(position.epoch);
        }
        assert!(
            epochs.len() <= self.beginnings[&position.topic],
            "{position:?}: a node had the history"
        );
    }

    /// Checks that each position has one message, and each message one position in an epoch.
    fn on_message(&mut self, position: Position, message: u64) {
        self.on_position(position);
        assert_eq!(
            *self.messages.entry(position).or_insert(message),
            message,
            "two messages at {position:?}"
        );
        let offset = *self.offsets.entry((position.epoch, message)).or_insert(position.offset);
        assert_eq!(offset, position.offset, "message {message} has two positions");
    }
}

impl World {
    /// Continues the calls in progress, and begins publishes and joins at random.
    pub(crate) fn turn_histories(&mut self) {
        for step in std::mem::take(&mut self.histories.steps) {
            match step {
                AssignmentStep::TakeOver => self.coverage.count(Happened::HistoryTakenOver),
                AssignmentStep::Swap => self.coverage.count(Happened::HistorySwapped),
                AssignmentStep::Claim | AssignmentStep::Standby(_) => (),
            }
        }
        for mut call in std::mem::take(&mut self.histories.calls) {
            if !self.continue_call(&mut call) {
                self.histories.calls.push(call);
            }
        }

        let (group, _) = GROUPS[self.chance.below(2) as usize];
        let topic = topic_of(group).id();
        let histories = &mut self.histories;
        let before = histories.acknowledged(topic);
        let is_group = |name: &str| GROUPS.iter().any(|(group, _)| *group == name);
        if !self.is_calm && self.chance.one_in(3) {
            histories.publish(group, is_group);
        }
        if !self.is_calm && self.chance.one_in(5) {
            let name = self.chance.pick(&[&ROOMS[..], &USERS].concat()).expect("there are some");
            histories.publish(name, |other| !is_group(other));
        }

        let may_join = |id: &ConnectionId| {
            !is_bare(*id) && !is_visitor(*id) && !histories.readers.contains_key(&(*id, topic))
        };
        let ids: Vec<_> = self.clients.keys().copied().filter(may_join).collect();
        let Some(id) = self.chance.pick(&ids) else { return };
        if self.is_calm || !self.chance.one_in(10) {
            return;
        }
        let back = self.chance.below(20);
        let earlier = before.map(|position| position.at(position.offset.saturating_sub(back)));
        let (replay, last) = match earlier {
            Some(position) if self.chance.one_in(2) => {
                (Replay { after: vec![position], last: None }, earlier)
            }
            _ => (Replay { after: Vec::new(), last: Some(back as u32) }, None),
        };
        histories.expect_reader((id, topic), last);
        histories.calls.push(HistoryCall {
            group,
            what: HistoryAction::Join(id, replay),
            attempt: None,
        });
    }

    /// Handles the outcome of a call's attempt, and repeats the call at a random node until it
    /// succeeds. Returns true once it is over.
    fn continue_call(&mut self, HistoryCall { group, what, attempt }: &mut HistoryCall) -> bool {
        let topic = topic_of(group);
        if let Some((life, until, outcome)) = attempt {
            let is_alive = self.processes().any(|process| process.life == *life);
            let outcome = outcome.lock().clone();
            match (outcome, &*what) {
                (None, _) if is_alive && self.now < *until => return false,
                (Some(Ok(reached)), HistoryAction::Publish(message, before)) => {
                    let position = reached.position.expect("it is in a history");
                    self.trace(format_args!("message {message} is at {position:?}"));
                    assert!(
                        before.is_none_or(
                            |before| before.epoch != position.epoch || before < position
                        )
                    );
                    self.histories.on_message(position, *message);
                    self.histories.acknowledged.insert(topic.id(), position);
                    if reached.nodes_unknown == 0 {
                        self.owe_visitors(group, position, *message);
                    }
                    if is_awaited(group, *message) {
                        self.await_arrival(*life, &reached);
                    }
                    return true;
                }
                (Some(Ok(_)), HistoryAction::Join(id, _)) => {
                    self.histories.on_joined((*id, topic.id()));
                    return true;
                }
                _ => *attempt = None,
            }
        }
        if matches!(what, HistoryAction::Join(id, _) if !self.clients.contains_key(id)) {
            return true;
        }

        let index = self.chance.below(self.machines.len() as u64) as usize;
        let Some(process) = &self.machines[index].process else { return false };
        let outcome = Arc::<Mutex<_>>::default();
        let deadline = self.start + self.now + TIMEOUT;
        // Some callers time out while their call is still on its way.
        *attempt = Some((process.life, self.now + self.chance.up_to(TIMEOUT * 2), outcome.clone()));
        match what {
            HistoryAction::Publish(message, _) => {
                let text = message.to_string();
                let key = IdempotencyKey::new("writer", &text);
                let post = Post {
                    idempotency_key: Some(key),
                    is_awaited: is_awaited(group, *message),
                    ..Post::new(Message::text(text))
                };
                let request = AudienceRequest::new(topic, Command::Post(post.into()));
                process.delivery.publisher().send(
                    request,
                    deadline,
                    None,
                    Box::new(move |total| *outcome.lock() = Some(total)),
                );
            }
            HistoryAction::Join(id, replay) => {
                let command = Command::Change(ConnectionChange::AddToGroups(
                    vec![(*group).into()],
                    replay.clone(),
                ));
                let request = ConnectionRequest { connection: *id, command };
                process.delivery.posts().send(
                    request,
                    Scope::everyone(),
                    deadline,
                    Box::new(move |joined| {
                        *outcome.lock() = Some(joined.map(|_| Reached::default()));
                    }),
                );
            }
        }
        false
    }

    /// Checks a message or a notice with a position that a client has got.
    pub(crate) fn receive_history_message(&mut self, id: ConnectionId, json: &Value, data: &Value) {
        self.trace(format_args!("{id} gets {json}"));
        let position: Position =
            json["position"].as_str().and_then(|text| text.parse().ok()).expect("a position");
        self.histories.on_position(position);
        let reader = self.histories.readers.get_mut(&(id, position.topic)).expect("it has joined");
        let is_short =
            ROOMS.iter().chain(&["short"]).any(|name| topic_of(name).id() == position.topic);
        // A message follows the previous offset. A notice takes no offset.
        let before = position.at(position.offset - u64::from(data.is_u64()));
        let last = reader.last.replace(position);
        if data["notice"] == "reset" {
            let is_lost = last.is_none_or(|last| last.epoch != position.epoch);
            assert!(
                is_lost || is_short && last < Some(position),
                "{id} at {last:?} is told {json}"
            );
            self.coverage.count(if is_lost {
                Happened::ToldOfLoss
            } else {
                Happened::ToldOfExpiry
            });
            return;
        }
        assert!(last.is_none_or(|last| last == before), "{id} got {position:?} after {last:?}");
        let is_late = |owed: Position| owed.epoch == before.epoch && before > owed;
        assert!(
            last.is_some() || !reader.owed_after.is_some_and(is_late),
            "{id} begins at {before:?}"
        );
        if let Some(message) = data.as_u64() {
            let is_old = !reader.has_joined;
            self.histories.on_message(position, message);
            if json["wantsAck"] == true {
                self.arrivals.on_received(id, position);
            }
            self.coverage.count(if is_old { Happened::Replayed } else { Happened::ReadHistory });
        }
    }

    /// Reads a page at the first running node, and steps until it has arrived.
    pub(crate) fn read_history(&mut self, topic: &Topic, start: Start) -> Page {
        let page = Arc::new(Mutex::new(None));
        let delivery: &Arc<Delivery> = &self.processes().next().expect("a node").delivery;
        let slot = page.clone();
        let deadline = self.start + self.now + TIMEOUT * 2;
        delivery
            .history()
            .read(topic.clone(), start, u32::MAX, deadline, move |page| *slot.lock() = Some(page));
        while page.lock().is_none() {
            self.step();
        }
        page.lock().take().expect("it is there").expect("a page")
    }

    /// Checks that each history has all successful publishes, and that every reader is at its end.
    /// Call this once all faults are over.
    pub(crate) fn assert_histories_read(&mut self) {
        let publishes = self
            .histories
            .calls
            .iter()
            .filter(|call| matches!(call.what, HistoryAction::Publish(..)));
        assert_eq!(publishes.count(), 0, "a publish never succeeds");

        for group in names() {
            let topic = topic_of(group);
            let page = self.read_history(&topic, Start::Last(u32::MAX));
            for ((post, _), offset) in page.messages.iter().zip(page.from.offset + 1..) {
                let message = serde_json::from_slice(&post.body.plain().payload).expect("a number");
                self.histories.on_message(page.from.at(offset), message);
            }
            let end = page.from.at(page.last);
            let seen = self.histories.messages.range(end.at(0)..=end.at(u64::MAX)).next_back();
            assert_eq!(
                seen.map_or(0, |(position, _)| position.offset),
                end.offset,
                "{group} has lost messages"
            );

            for id in self.living().map(|handle| handle.info.connection) {
                let Some(reader) = self.histories.readers.get(&(id, topic.id())) else { continue };
                if !reader.has_joined || self.clients[&id].at.is_none() {
                    continue;
                }
                let is_due = |owed: Position| owed.epoch == end.epoch && owed < end;
                assert!(
                    reader.last.map_or(!reader.owed_after.is_some_and(is_due), |last| last == end),
                    "{id} is at {:?}, not at {end:?}",
                    reader.last
                );
            }
        }
    }
}
