//! A group that keeps the latest value of each key. Checks that no reader goes back to an older
//! value, and that each has the newest at the end.
//!
//! Writers with versions also give a change up and make the next. The abandoned one arrives late.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use posthorn_auth::scope::Scope;
use posthorn_types::ids::ConnectionId;
use posthorn_types::message::command::{
    AudienceRequest, Command, ConnectionChange, ConnectionRequest,
};
use posthorn_types::message::content::{Content, DataType};
use posthorn_types::message::history::{
    HistoryError, HistoryRule, Position, Retention, Start, ValueKey,
};
use posthorn_types::message::idempotency::IdempotencyKey;
use posthorn_types::message::outcome::{DeliverError, Reached};
use posthorn_types::message::post::{Post, PostBody};
use posthorn_types::message::topic::{Audience, Topic};
use serde_json::Value;

use crate::coverage::Happened;
use crate::handshakes::{is_bare, is_visitor};
use crate::histories::topic_of;
use crate::world::World;

pub(crate) const GROUP: &str = "values";
/// The number of writers, each with one key at a time. Removed keys are not used again, so that the
/// history forgets removals. It keeps as many as this.
const KEYS: usize = 6;
const TIMEOUT: Duration = Duration::from_secs(2);

/// The writers and readers of the group, and what they have seen.
#[derive(Default)]
pub(crate) struct ValueChecks {
    /// The number of changes so far. Each change carries its number as its value, even a removal.
    changes: u64,
    writers: [ValueWriter; KEYS],
    /// The last success for each key: its epoch, and the value.
    acknowledged: BTreeMap<String, (u64, Option<u64>)>,
    readers: BTreeMap<ConnectionId, ValueReader>,
    /// The epochs that publishers and readers have seen.
    epochs: BTreeSet<u64>,
    /// The epoch in which each change without a version has succeeded. Its idempotency key is lost
    /// with that history.
    unversioned: BTreeMap<u64, u64>,
}

/// Changes one key at a time, and repeats each change until it succeeds or is given up.
#[derive(Default)]
struct ValueWriter {
    /// The number of its successful removals, which is part of the name of its next key.
    removals: u64,
    /// The change in progress, with its number.
    change: Option<(u64, ValueKey)>,
    attempt: ValueAttempt,
    /// The last change that was given up. It is sent once more after a later one has succeeded.
    abandoned: Option<(u64, ValueKey)>,
    /// The late attempt of an abandoned change.
    late: ValueAttempt,
}

/// The kind of versions that a writer gives its changes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Versioning {
    None,
    /// Versions that all callers share. Such a writer removes no keys, because this history soon
    /// forgets a removal and its version.
    Shared,
    /// Versions that count only among this writer's changes.
    PerWriter,
}

/// A client that keeps a copy of the values.
#[derive(Default)]
struct ValueReader {
    join: ValueAttempt,
    has_joined: bool,
    values: BTreeMap<String, u64>,
    /// The number of the last change of each key that it has got.
    seen: BTreeMap<String, u64>,
    /// The keys that a snapshot has not named yet.
    unnamed: BTreeSet<String>,
    position: Option<Position>,
    /// The changes that were followed by an older one. Only a new history can cause that, through
    /// late attempts.
    went_back: Vec<u64>,
}

/// A call in flight, and when its caller gives up.
#[derive(Default)]
struct ValueAttempt {
    until: Duration,
    outcome: Arc<Mutex<Option<Result<Reached, DeliverError>>>>,
}

/// Returns the rule for the group of values.
pub(crate) fn rule(topic: &Topic) -> Option<HistoryRule> {
    let retention =
        Retention { age_max_s: u32::MAX, messages_max: 0, bytes_max: 1000, keys_max: KEYS as u32 };
    matches!(&topic.audience, Audience::Group(name) if **name == *GROUP)
        .then_some(HistoryRule { retention, replay: 0 })
}

impl Versioning {
    fn for_writer(index: usize) -> Versioning {
        match index {
            0 => Versioning::Shared,
            1..=3 => Versioning::PerWriter,
            _ => Versioning::None,
        }
    }

    fn add_to(self, key: ValueKey, number: u64) -> ValueKey {
        match self {
            Versioning::None => key,
            Versioning::Shared => key.with_version(number, ""),
            Versioning::PerWriter => key.with_version(number, "writer"),
        }
    }
}

impl World {
    /// Continues all writers, and at random lets a client join the group.
    pub(crate) fn turn_values(&mut self) {
        (0..KEYS).for_each(|index| self.turn_writer(index));

        self.values.readers.retain(|id, _| self.clients.contains_key(id));
        let ids: Vec<_> =
            self.clients.keys().copied().filter(|id| !is_bare(*id) && !is_visitor(*id)).collect();
        let Some(id) = self.chance.pick(&ids) else { return };
        if !self.chance.one_in(4) {
            return;
        }
        let index = self.chance.below(self.machines.len() as u64) as usize;
        let reader = self.values.readers.entry(id).or_default();
        reader.has_joined |= matches!(*reader.join.outcome.lock(), Some(Ok(_)));
        let is_due = !self.is_calm && !reader.has_joined && self.now >= reader.join.until;
        if !is_due {
            return;
        }
        let Some(process) = &self.machines[index].process else { return };

        reader.join = ValueAttempt { until: self.now + TIMEOUT, ..ValueAttempt::default() };
        let outcome = reader.join.outcome.clone();
        let command = Command::Change(ConnectionChange::join(vec![GROUP.into()]));
        process.delivery.posts().send(
            ConnectionRequest { connection: id, command },
            Scope::everyone(),
            self.start + self.now + TIMEOUT,
            Box::new(move |joined| *outcome.lock() = Some(joined.map(|_| Reached::default()))),
        );
    }

    /// Handles the outcome of a writer's attempt. Then it repeats its change, gives it up, or
    /// begins the next.
    fn turn_writer(&mut self, index: usize) {
        let ValueChecks { changes, writers, acknowledged, epochs, unversioned, .. } =
            &mut self.values;
        let writer = &mut writers[index];
        let versions = Versioning::for_writer(index);
        let late = writer.late.outcome.lock().take();
        if matches!(late, Some(Ok(Reached { is_outdated: true, .. }))) {
            self.coverage.count(Happened::LateValueIgnored);
        }

        let outcome = writer.attempt.outcome.lock().take();
        match (outcome, writer.change.clone()) {
            (Some(Ok(reached)), Some((number, key))) => {
                assert!(!reached.is_outdated, "the newest change {number} of {key:?} is ignored");
                let epoch = reached.position.expect("it is in a history").epoch;
                epochs.insert(epoch);
                if versions == Versioning::None {
                    unversioned.insert(number, epoch);
                }
                let value = if key.is_removed { None } else { Some(number) };
                acknowledged.insert(key.name.to_string(), (epoch, value));
                writer.removals += u64::from(key.is_removed);
                writer.change = None;
                if let Some((number, key)) = writer.abandoned.take()
                    && !self.is_calm
                {
                    self.values.writers[index].late = self.attempt_value(number, key);
                }
                return;
            }
            // A late attempt has put a removed key into a new history.
            (Some(Err(DeliverError::History(HistoryError::NoRoom))), Some((_, key))) => {
                acknowledged.remove(&*key.name);
                writer.change = None;
                return;
            }
            (_, Some(_))
                if versions != Versioning::None && !self.is_calm && self.chance.one_in(30) =>
            {
                writer.abandoned = writer.change.take();
            }
            (None, Some(_)) if self.now < writer.attempt.until => return,
            (_, None) if self.is_calm || !self.chance.one_in(20) => return,
            _ => (),
        }

        let change = writer.change.get_or_insert_with(|| {
            *changes += 1;
            let name = format!("{index}-{}", writer.removals).into();
            let is_removed = versions != Versioning::Shared && self.chance.one_in(3);
            (*changes, versions.add_to(ValueKey { name, is_removed, version: None }, *changes))
        });
        let (number, key) = change.clone();
        self.values.writers[index].attempt = self.attempt_value(number, key);
    }

    /// Publishes a change at a random node.
    fn attempt_value(&mut self, number: u64, key: ValueKey) -> ValueAttempt {
        let machine = self.chance.below(self.machines.len() as u64) as usize;
        let Some(process) = &self.machines[machine].process else { return ValueAttempt::default() };
        let attempt = ValueAttempt {
            until: self.now + self.chance.up_to(TIMEOUT * 2),
            ..ValueAttempt::default()
        };
        let content =
            Content { key: Some(key), ..Content::new(DataType::Json, number.to_string()) };
        let idempotency_key = Some(IdempotencyKey::new("values", &number.to_string()));
        let post = Post { idempotency_key, ..Post::from(PostBody::Typed(content)) };
        let outcome = attempt.outcome.clone();
        process.delivery.publisher().send(
            AudienceRequest::new(topic_of(GROUP), Command::Post(post.into())),
            self.start + self.now + TIMEOUT,
            None,
            Box::new(move |total| *outcome.lock() = Some(total)),
        );
        attempt
    }

    /// Applies a value or a notice as the manual tells clients to, and checks its order.
    pub(crate) fn receive_value_message(&mut self, id: ConnectionId, json: &Value, data: &Value) {
        self.trace(format_args!("{id} gets {json}"));
        let reader = self.values.readers.entry(id).or_default();
        let position: Option<Position> =
            json["position"].as_str().map(|text| text.parse().expect("a position"));
        if let Some((key, number)) = json["key"].as_str().zip(data.as_u64()) {
            let epoch = position.or(reader.position).map(|position| position.epoch);
            let is_of_lost_history = self
                .values
                .unversioned
                .get(&number)
                .is_some_and(|accepted_in| Some(*accepted_in) != epoch);
            let seen = reader.seen.insert(key.into(), number);
            if let Some(seen) = seen
                && seen > number
                && !is_of_lost_history
            {
                reader.went_back.push(seen);
            }
            reader.unnamed.remove(key);
            if json["removed"] == true {
                reader.values.remove(key);
            } else {
                reader.values.insert(key.into(), number);
            }
            self.coverage.count(if position.is_some() {
                Happened::ValuePublished
            } else {
                Happened::ValueSwept
            });
        } else if data["notice"] == "reset" {
            reader.unnamed = reader.values.keys().cloned().collect();
        } else if data["notice"] == "synced" {
            for key in std::mem::take(&mut reader.unnamed) {
                reader.values.remove(&key);
                self.coverage.count(Happened::ValueOutdated);
            }
        }

        if let Some(position) = position
            && position.epoch != 0
        {
            let before =
                reader.position.replace(position).filter(|before| before.epoch == position.epoch);
            assert!(
                before.is_none() || reader.went_back.is_empty(),
                "{id} went back from {:?}",
                reader.went_back
            );
            assert!(before <= Some(position), "{id} went back from {before:?}");
            reader.went_back.clear();
            if before.is_none() {
                reader.seen = reader.values.clone();
            }
        }
    }

    /// Checks that the history has the last successful change of each key, and that each reader has
    /// the same values. Call this once all faults are over.
    pub(crate) fn assert_values_current(&mut self) {
        assert!(
            self.values.writers.iter().all(|writer| writer.change.is_none()),
            "a change never succeeds"
        );

        let page = self.read_history(&topic_of(GROUP), Start::Last(0));
        let value = |post: &Post| {
            let number: u64 = serde_json::from_slice(&post.body.plain().payload).expect("a number");
            (post.body.key().expect("a key").name.to_string(), number)
        };
        let kept: BTreeMap<_, _> = page.messages.iter().map(|(post, _)| value(post)).collect();
        for (key, (epoch, value)) in &self.values.acknowledged {
            // After a loss, a late attempt may undo a change.
            let is_undone = self.values.epochs.len() > 1 && kept.contains_key(key);
            assert!(
                *epoch != page.from.epoch || kept.get(key) == value.as_ref() || is_undone,
                "{key} is not {value:?}: {kept:?}"
            );
        }

        for id in self.living().map(|handle| handle.info.connection).collect::<Vec<_>>() {
            if let Some(reader) = self.values.readers.get(&id)
                && reader.has_joined
                && self.clients[&id].at.is_some()
            {
                assert_eq!((&reader.values, reader.position), (&kept, Some(page.from)), "{id}");
                self.coverage.count(Happened::ValuesCurrent);
            }
        }
    }
}
