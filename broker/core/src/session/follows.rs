//! How far a connection has come in the histories of its topics.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::message::history::{Position, Replay, Start};
use crate::message::topic::{Audience, TopicId};

#[derive(Default)]
pub struct Follows {
    pub(super) by_topic: BTreeMap<TopicId, Follow>,
    /// The client's wish. A position is removed when it is used.
    pub wish: Replay,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Follow {
    pub(super) audience: Audience,
    pub(super) start: Start,
    /// The history has confirmed `start`. From then on, that is the position after the last queued message.
    pub(super) has_begun: bool,
    /// No reader is needed: there is one, or the join will start one.
    #[serde(skip)]
    pub(super) is_read: bool,
    /// The newest message that was passed over since the last read began.
    #[serde(skip)]
    pub(super) missed: Option<Position>,
}

/// Follows on their way to a standby.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct CopiedFollows {
    topics: Vec<(u64, Follow)>,
    wish: Replay,
}

impl Follows {
    /// The connection joins a topic with a history. Its own position counts most, so that a client that returns gets nothing
    /// twice. Then the backend's `replay`, the client's number of messages, and the `default`.
    pub(crate) fn add(
        &mut self,
        (id, audience): (TopicId, &Audience),
        replay: &Replay,
        default: u32,
    ) {
        if !self.by_topic.contains_key(&id) {
            let start = self.wish.start_of(id).unwrap_or(Start::Last(default));
            self.wish.after.retain(|position| position.topic != id);
            self.by_topic.insert(id, Follow::new(audience, start, false));
        }
        self.by_topic.get_mut(&id).into_iter().for_each(|follow| follow.prefer(id, replay));
    }

    /// Applies a backend's `replay` to all topics that have not begun.
    pub fn prefer(&mut self, replay: &Replay) {
        self.by_topic.iter_mut().for_each(|(id, follow)| follow.prefer(*id, replay));
    }

    pub(crate) fn remove(&mut self, audience: &Audience) {
        self.by_topic.retain(|_, follow| follow.audience != *audience);
    }

    /// The topics, each with whether it has begun.
    pub fn topics(&self) -> impl Iterator<Item = (TopicId, &Audience, bool)> {
        self.by_topic.iter().map(|(id, follow)| (*id, &follow.audience, follow.has_begun))
    }

    /// All that the client would have to name when it returns, after it has got `last`.
    pub(super) fn positions_with(&self, last: Position) -> Vec<Position> {
        let followed = self.by_topic.values().filter_map(|follow| match follow.start {
            Start::After(position) => Some(position),
            Start::Last(_) => None,
        });
        let others = followed.chain(self.wish.after.iter().copied());
        let others = others.filter(|position| position.topic != last.topic);
        [last].into_iter().chain(others).take(Replay::POSITIONS_MAX).collect()
    }

    /// The owner has queued a message of a history. The standby may not know of the join yet.
    pub(super) fn on_copied(&mut self, position: Position) {
        if let Some(follow) = self.by_topic.get_mut(&position.topic) {
            return (follow.start, follow.has_begun) = (Start::After(position), true);
        }
        self.wish.after.retain(|other| other.topic != position.topic);
        self.wish.after.push(position);
    }

    pub(super) fn copy(&self) -> Option<CopiedFollows> {
        let topics = self.by_topic.iter().map(|(id, follow)| (id.0, follow.clone()));
        let copied = CopiedFollows { topics: topics.collect(), wish: self.wish.clone() };
        Some(copied).filter(|copied| !copied.topics.is_empty() || !copied.wish.is_empty())
    }
}

impl From<CopiedFollows> for Follows {
    fn from(CopiedFollows { topics, wish }: CopiedFollows) -> Follows {
        let by_topic = topics.into_iter().map(|(id, follow)| (TopicId(id), follow)).collect();
        Follows { by_topic, wish }
    }
}

impl Follow {
    pub(super) fn new(audience: &Audience, start: Start, has_begun: bool) -> Follow {
        Follow { audience: audience.clone(), start, has_begun, is_read: !has_begun, missed: None }
    }

    fn prefer(&mut self, id: TopicId, replay: &Replay) {
        if let (Start::Last(_), Some(start)) = (self.start, replay.start_of(id)) {
            self.start = start;
        }
    }

    pub(super) fn miss(&mut self, position: Position) {
        self.missed = Some(match self.missed {
            Some(missed) if missed.epoch != position.epoch => Position::unknown(position.topic),
            missed => missed.map_or(position, |missed| missed.max(position)),
        });
    }
}
