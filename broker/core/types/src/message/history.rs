//! The words of histories: positions, where a reader begins, and how much is kept.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};

use crate::message::topic::TopicId;
use crate::stable::SipHasher;

/// The place after a message in the history of a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Position {
    pub topic: TopicId,
    /// New whenever the history is created. No history has the epoch 0.
    pub epoch: u64,
    /// The number of messages so far.
    pub offset: u64,
}

/// The facts that a message of a history carries besides its content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mark {
    pub position: Position,
    /// The message ends the history.
    pub is_last: bool,
    /// Its publisher wants to know whether it has arrived.
    pub is_awaited: bool,
}

/// The answer for a publisher that waits for the arrival of its message. Only the first is a certainty.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Arrival {
    /// A client has acknowledged the message.
    Arrived,
    /// No acknowledgement became known in time.
    Unacknowledged,
    NoConnection,
    /// Older nodes would not report an acknowledgement.
    NotUpgraded,
}

/// Names the value that a message replaces, in a history that keeps the latest of each.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ValueKey {
    pub name: Arc<str>,
    /// The message has no value, and removes the key.
    pub is_removed: bool,
    /// Boxed, because most messages have none. Clients never see it.
    pub version: Option<Box<Version>>,
}

/// Orders the changes of one value. A change is ignored unless its number is above the last one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Version {
    /// The application's own, which all callers share.
    Shared(u64),
    /// Compared only with the changes that have the same `id`, which stands for the writer and the key.
    OfWriter { id: u64, number: u64 },
}

/// Where a reader begins or continues.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Start {
    /// With this many of the newest messages, or as many as are kept.
    Last(u32),
    After(Position),
}

/// The earlier messages that a connection gets when it joins topics.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replay {
    /// Each applies to its own topic.
    pub after: Vec<Position>,
    /// For the other topics.
    pub last: Option<u32>,
}

/// The settings of a topic that has a history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rule {
    pub retention: Retention,
    /// Earlier messages for a new member, unless others are asked for.
    pub replay: u32,
}

/// The limits of a history. It stands in for the message of this name in `delivery.proto`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct Retention {
    #[prost(uint32, tag = "1")]
    pub age_max_s: u32,
    #[prost(uint32, tag = "2")]
    pub messages_max: u32,
    #[prost(uint32, tag = "3")]
    pub bytes_max: u32,
    /// Unless it is 0, the history keeps the latest value of each key. Since protocol version 4.
    #[prost(uint32, tag = "4")]
    pub keys_max: u32,
}

/// Why a reader cannot get all messages after its position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Gap {
    /// Some of them are no longer kept.
    Expired,
    /// The history of that position no longer exists.
    Lost,
}

/// Why a call for a history had no effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum HistoryError {
    #[error("the audience has no history: see the stage's setting `history`")]
    NotKept,
    #[error("the history has ended: delete it to publish again")]
    Ended,
    #[error("a message with a history is for all its readers: it cannot have a filter or wait_for")]
    NotForAll,
    #[error("a message with a history has at most 960 KiB")]
    TooLarge,
    #[error(
        "the audience keeps no values: its entry in the stage's `history` needs `keep: latest`"
    )]
    NoValues,
    #[error("the audience keeps values instead of messages: read those")]
    OnlyValues,
    #[error("key: the audience keeps values, so a message needs a key, unless it is transient")]
    NeedsKey,
    #[error(
        "there is no room for this value: remove keys, or raise the history's `keys_max` or `bytes_max`, or the nodes' `history.bytes_max`"
    )]
    NoRoom,
    #[error(
        "the group keeps values, and this client would not see their keys: it needs `envelope=json`"
    )]
    NeedsEnvelope,
    #[error(
        "version: not all nodes have been upgraded: finish the upgrade, or send the value without a version"
    )]
    NoVersions,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not a position of a history")]
pub struct NotAPosition;

impl ValueKey {
    pub const BYTES_MAX: usize = 256;
    pub const WRITER_BYTES_MAX: usize = 128;

    pub fn of(name: Option<String>, is_removed: bool) -> Option<ValueKey> {
        name.map(|name| ValueKey { name: name.into(), is_removed, version: None })
    }

    /// 0 is no version. Without a writer, the version is shared.
    pub fn with_version(self, number: u64, writer: &str) -> ValueKey {
        let version = (number > 0).then(|| match writer {
            "" => Version::Shared(number),
            writer => Version::OfWriter { id: self.id_for(writer), number },
        });
        ValueKey { version: version.map(Box::new), ..self }
    }

    /// The same at nodes of all releases.
    fn id_for(&self, writer: &str) -> u64 {
        let mut hasher = SipHasher::default();
        hasher.write_text(writer);
        hasher.write_text(&self.name);
        hasher.finish()
    }
}

impl From<Position> for Mark {
    fn from(position: Position) -> Mark {
        Mark { position, is_last: false, is_awaited: false }
    }
}

impl Retention {
    pub fn keeps_values(self) -> bool {
        self.keys_max > 0
    }
}

impl Position {
    /// It follows no other position. So a reader that is sent it looks into the history.
    pub fn unknown(topic: TopicId) -> Position {
        Position { topic, epoch: 0, offset: 0 }
    }

    pub fn at(self, offset: u64) -> Position {
        Position { offset, ..self }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let history = u128::from(self.topic.0) << 64 | u128::from(self.epoch);
        write!(f, "{}.{}", self.offset, URL_SAFE_NO_PAD.encode(history.to_be_bytes()))
    }
}

impl FromStr for Position {
    type Err = NotAPosition;

    fn from_str(text: &str) -> Result<Position, NotAPosition> {
        let (offset, history) = text.split_once('.').ok_or(NotAPosition)?;
        let history = URL_SAFE_NO_PAD.decode(history).map_err(|_| NotAPosition)?;
        let history = u128::from_be_bytes(history.try_into().map_err(|_| NotAPosition)?);
        // There is room to count on.
        let offset = offset.parse().ok().filter(|offset| *offset <= u64::MAX / 2);
        let (topic, epoch) = (TopicId((history >> 64) as u64), history as u64);
        Ok(Position { topic, epoch, offset: offset.ok_or(NotAPosition)? })
    }
}

impl From<Position> for String {
    fn from(position: Position) -> String {
        position.to_string()
    }
}

impl TryFrom<String> for Position {
    type Error = NotAPosition;

    fn try_from(text: String) -> Result<Position, NotAPosition> {
        text.parse()
    }
}

impl Replay {
    pub const POSITIONS_MAX: usize = 100;

    /// Parses positions between commas.
    pub fn parse_positions(text: &str) -> Result<Vec<Position>, NotAPosition> {
        let positions = text.split(',').map(str::trim).filter(|position| !position.is_empty());
        let positions: Vec<_> = positions.map(str::parse).collect::<Result<_, _>>()?;
        Some(positions).filter(|all| all.len() <= Replay::POSITIONS_MAX).ok_or(NotAPosition)
    }

    pub fn start_of(&self, topic: TopicId) -> Option<Start> {
        let after = self.after.iter().find(|position| position.topic == topic);
        after.copied().map(Start::After).or(self.last.map(Start::Last))
    }

    pub fn is_empty(&self) -> bool {
        *self == Replay::default()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_text_of_a_position_never_changes() {
        let position = Position { topic: TopicId(1), epoch: u64::MAX, offset: 17 };
        assert_eq!(position.to_string(), "17.AAAAAAAAAAH__________w");
        assert_eq!(position.to_string().parse(), Ok(position));
        let beyond = format!("{}.AAAAAAAAAAH__________w", u64::MAX);
        for text in ["", "17", "17.", ".AAAAAAAAAAH__________w", "17.AAAA", &beyond] {
            assert_eq!(text.parse::<Position>(), Err(NotAPosition), "{text}");
        }
    }

    #[test]
    fn the_id_of_a_writer_and_a_key_never_changes() {
        let key = ValueKey::of(Some("door".into()), false).unwrap().with_version(7, "writer");
        let expected = Version::OfWriter { id: 0x9707_021f_4d81_0575, number: 7 };
        assert_eq!(key.version.as_deref(), Some(&expected));
    }

    proptest! {
        #[test]
        fn no_text_of_positions_causes_a_panic(text in "[0-9A-Za-z.,_ é-]{0,60}") {
            let _ = Replay::parse_positions(&text);
        }
    }
}
