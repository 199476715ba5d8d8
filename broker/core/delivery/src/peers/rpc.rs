//! The protobuf messages that nodes exchange for delivery, and their conversions. The types are
//! generated from `proto/posthorn/cluster/v1/delivery.proto`, which describes them.

use posthorn_types::ids::{NodeId, NodeRun};
use posthorn_types::message::history::Position;
use posthorn_types::message::outcome::PostError;
use posthorn_types::message::topic::{Audience, Topic, TopicId};

pub(crate) use self::envelope::Rpc;

include!(concat!(env!("OUT_DIR"), "/posthorn.cluster.v1.delivery.rs"));

impl Part {
    /// The offset of the last entry in this part of a topic's history, or `from` if the part has no
    /// entries. An entry without an explicit offset directly follows the previous entry.
    pub(crate) fn end(&self) -> u64 {
        self.entries.iter().fold(self.from, |last, entry| entry.offset.unwrap_or(last + 1))
    }
}

impl From<Verdict> for Reply {
    fn from(verdict: Verdict) -> Reply {
        Reply { verdict: verdict.into(), ..Reply::default() }
    }
}

/// Converts the outcome of appending to a history: the offset of the new entry, or the reason for
/// its rejection. A rejection has the offset 0.
impl From<Result<u64, Verdict>> for Appended {
    fn from(outcome: Result<u64, Verdict>) -> Appended {
        let verdict = outcome.err().unwrap_or(Verdict::Done).into();
        Appended { verdict, offset: outcome.unwrap_or(0), ..Appended::default() }
    }
}

impl From<&Topic> for Name {
    fn from(Topic { api, stage, audience }: &Topic) -> Name {
        let (group, user) = match audience {
            Audience::Everyone => (None, None),
            Audience::Group(group) => (Some(group.to_string()), None),
            Audience::User(user) => (None, Some(user.to_string())),
        };
        Name { api: api.to_string(), stage: stage.to_string(), group, user }
    }
}

impl From<&Name> for Topic {
    fn from(Name { api, stage, group, user }: &Name) -> Topic {
        let audience = match (group.as_deref(), user.as_deref()) {
            (Some(group), _) => Audience::Group(group.into()),
            (None, Some(user)) => Audience::User(user.into()),
            (None, None) => Audience::Everyone,
        };
        Topic { api: api.as_str().into(), stage: stage.as_str().into(), audience }
    }
}

impl From<Position> for HistoryPosition {
    fn from(Position { topic: TopicId(topic), epoch, offset }: Position) -> HistoryPosition {
        HistoryPosition { topic, epoch, offset }
    }
}

impl From<HistoryPosition> for Position {
    fn from(HistoryPosition { topic, epoch, offset }: HistoryPosition) -> Position {
        Position { topic: TopicId(topic), epoch, offset }
    }
}

/// Whether a response has arrived, and reports success.
pub(crate) fn is_done(reply: &Result<Reply, PostError>) -> bool {
    reply.as_ref().is_ok_and(|reply| reply.verdict() == Verdict::Done)
}

/// Encodes a [`NodeRun`] as one number: the node in the upper 32 bits, and the incarnation in the
/// lower.
pub(crate) fn pack(run: NodeRun) -> u64 {
    u64::from(run.node.0) << 32 | u64::from(run.incarnation)
}

/// Decodes a run that [`pack`] has encoded.
pub(crate) fn unpack(run: u64) -> NodeRun {
    NodeRun { node: NodeId((run >> 32) as u32), incarnation: run as u32 }
}

#[cfg(test)]
mod tests {
    use posthorn_types::message::history::Retention;
    use prost::Message as _;

    use super::*;

    #[test]
    fn the_encoding_of_requests_never_changes() {
        let topic =
            Topic { api: "a".into(), stage: "s".into(), audience: Audience::Group("g".into()) };
        let topic = Name::from(&topic);
        let retention = Retention { age_max_s: 1, messages_max: 2, bytes_max: 3, keys_max: 0 };
        let stored =
            Stored { payload: "p".into(), data_type: 1, is_last: true, ..Stored::default() };
        let entries = vec![Entry {
            key: 4,
            body: Some(stored.encode_to_vec().into()),
            age_s: 5,
            ..Entry::default()
        }];
        let part = Part {
            topic,
            retention,
            epoch: 6,
            from: 7,
            entries,
            has_ended: true,
            deletes: true,
            ..Part::default()
        };
        let record = Record {
            partition: 8,
            term: 9,
            number: 10,
            previous: Some(0),
            parts: vec![part],
            sequence: None,
        };
        let envelope = Envelope { from: 1, rpc: Some(Rpc::Record(record)) };
        assert_eq!(
            envelope.encode_to_vec().escape_ascii().to_string(),
            concat!(
                r"\x08\x012B\x08\x08\x10\t\x18\n \x00*8\n\t\n\x01a\x12\x01s\x1a\x01g\x12\x06\x08\x01\x10\x02\x18\x03",
                r"\x19\x06\x00\x00\x00\x00\x00\x00\x00 \x07*\x14\t\x04\x00\x00\x00\x00\x00\x00\x00",
                r"\x12\x07\n\x01p\x10\x018\x01\x18\x050\x018\x01"
            )
        );
    }
}
