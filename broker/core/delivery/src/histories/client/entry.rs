//! Converts between published messages and their bytes in a *history*, the store of a topic's
//! recent messages.
//!
//! A stored message is an *entry*, and its *body* is the Protobuf encoding of a `Stored`. A history
//! may span several *cells* (linked clusters). Each body then begins with a *stamp*, which names
//! the cell that has accepted the message, and the message's order there.
//!
//! Some histories keep the latest *value* of each key instead of all messages. Their bodies also
//! have that key.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use posthorn_session::histories::page::Page;
use posthorn_session::histories::page::PageOfValues;
use posthorn_types::ids::ConnectionId;
use posthorn_types::message::content::{Content, DataType};
use posthorn_types::message::history::{Gap, HistoryMark, Position, Start, ValueKey, ValueVersion};
use posthorn_types::message::post::{Post, PostBody, Stamping};
use posthorn_types::message::topic::TopicId;
use prost::Message as _;

use crate::peers::rpc::{Entry, Reply, Stamp, Stored, WriterVersion};

/// The largest body. A page with such a message still fits into a response between nodes.
pub(crate) const BYTES_MAX: usize = 960 * 1024;
/// The most bytes that a stamp adds to a body.
pub(crate) const STAMP_BYTES_MAX: usize = 48;
/// The first byte of the field `stamp` in Protobuf: field number 12, with wire type 2 (a length
/// follows).
const STAMP_TAG: u8 = 12 << 3 | 2;
/// The body of a *gap entry*, which stands for lost messages. It has only the field `is_gap`: field
/// number 13, with the value true.
pub(crate) const GAP: &[u8] = &[13 << 3, 1];
/// The data types, in the order of their numbers in `Stored`.
const DATA_TYPES: [DataType; 4] =
    [DataType::Text, DataType::Json, DataType::Binary, DataType::Protobuf];

/// Returns the body for a post that leaves out the connections in `except`.
pub(crate) fn encode(post: &Post, except: &BTreeSet<ConnectionId>) -> Bytes {
    let content = post.body.content();
    let stored = Stored {
        payload: content.payload.clone(),
        data_type: DATA_TYPES
            .iter()
            .position(|data_type| *data_type == content.data_type)
            .unwrap_or(0) as u32,
        metadata: content
            .metadata
            .iter()
            .map(|(key, value)| (key.to_string(), value.to_string()))
            .collect(),
        from_user: post.from_user.as_deref().map(str::to_owned),
        stream: content.stream.as_deref().map(str::to_owned),
        except: except.iter().map(|id| id.as_bytes().to_vec()).collect(),
        is_last: post.is_last,
        event: content.event.as_deref().map(str::to_owned),
        key: content.key.as_ref().map(|key| key.name.to_string()),
        removes: content.key.as_ref().is_some_and(|key| key.is_removed),
        is_awaited: post.is_awaited,
        stamp: None,
        is_gap: false,
    };
    stored.encode_to_vec().into()
}

/// Returns a body with this stamp. The stamp comes first, so it can be read without the rest.
pub(crate) fn with_stamp(stamp: Stamp, body: &[u8]) -> Bytes {
    // Concatenated Protobuf messages decode as one, with the fields of both.
    let stamp = Stored { stamp: Some(stamp), ..Stored::default() }.encode_to_vec();
    [&stamp, body].concat().into()
}

/// Returns the part of a body that follows its stamp, or the whole body if it has none.
pub(crate) fn without_stamp(body: &[u8]) -> &[u8] {
    let [STAMP_TAG, length, rest @ ..] = body else { return body };
    rest.get(usize::from(*length)..).unwrap_or_default()
}

/// Reads the stamp of a body, if it has one. The first [`STAMP_BYTES_MAX`] bytes of the body are
/// enough.
pub(crate) fn stamp_of(body: &[u8]) -> Option<Stamp> {
    let [STAMP_TAG, rest @ ..] = &body[..body.len().min(STAMP_BYTES_MAX)] else { return None };
    Stamp::decode_length_delimited(rest).ok()
}

pub(crate) fn is_gap(entry: &Entry) -> bool {
    entry.body.as_deref() == Some(GAP)
}

/// Whether one body may be a repetition of the other. Their stamps may differ, and so may
/// `is_awaited`, because only one of the attempts may wait for the message's arrival.
pub(crate) fn is_same_message(first: &Bytes, second: &Bytes) -> bool {
    let normalize = |body: &Bytes| {
        Stored::decode(body.clone()).ok().map(|stored| Stored {
            is_awaited: false,
            stamp: None,
            ..stored
        })
    };
    first == second || normalize(first).is_some_and(|first| Some(first) == normalize(second))
}

/// Returns the entry for a post with this idempotency key and body.
///
/// The version of a value is not part of the body. So it does not count towards the history's size,
/// and a repeated post may have another version and still be the same message.
pub(super) fn from_post(post: &Post, idempotency_key: u64, body: Bytes) -> Entry {
    let wants_stamp = matches!(post.stamping.as_deref(), Some(Stamping::Wanted));
    let entry = Entry { key: idempotency_key, body: Some(body), wants_stamp, ..Entry::default() };
    match post.body.version() {
        None => entry,
        Some(ValueVersion::Shared(version)) => Entry { version, ..entry },
        Some(ValueVersion::OfWriter { id, number }) => {
            Entry { writer: Some(WriterVersion { id, number }), ..entry }
        }
    }
}

/// Decodes the message at a position. Also returns the connections that it leaves out. Invalid
/// bytes give an empty message.
pub(crate) fn decode(body: Bytes, position: Position) -> (Post, BTreeSet<ConnectionId>) {
    let no_version = 0;
    decode_with_version(body, position, no_version)
}

/// Like [`decode`]. If the message is a value and `version` is not 0, the value gets that version,
/// shared by all writers.
fn decode_with_version(
    body: Bytes,
    position: Position,
    version: u64,
) -> (Post, BTreeSet<ConnectionId>) {
    let Stored {
        payload,
        data_type,
        metadata,
        from_user,
        stream,
        except,
        is_last,
        event,
        key,
        removes,
        is_awaited,
        ..
    } = Stored::decode(body).unwrap_or_default();

    let data_type = DATA_TYPES.get(data_type as usize).copied().unwrap_or(DataType::Binary);
    let mut content = Content::new(data_type, payload).with_event(event);
    let no_writer = "";
    content.key = ValueKey::from_name(key, removes).map(|key| key.with_version(version, no_writer));
    if !metadata.is_empty() {
        content.metadata =
            metadata.into_iter().map(|(key, value)| (key.into(), value.into())).collect();
    }
    content.stream = stream.map(Arc::from);
    content.mark = Some(HistoryMark { position, is_last, is_awaited });

    let post = Post { from_user: from_user.map(Box::from), ..Post::from(PostBody::Typed(content)) };
    (post, except.iter().filter_map(|id| ConnectionId::try_from(&**id).ok()).collect())
}

/// Returns the value's key if the body is a value, and whether the message ends its history.
pub(crate) fn value_key_and_is_last(body: &Bytes) -> (Option<ValueKey>, bool) {
    let Stored { key, removes, is_last, .. } = Stored::decode(body.clone()).unwrap_or_default();
    (ValueKey::from_name(key, removes), is_last)
}

/// Returns the body that removes the value with this key.
pub(crate) fn removal(key: &str) -> Bytes {
    Stored { key: Some(key.to_owned()), removes: true, ..Stored::default() }.encode_to_vec().into()
}

/// Converts the response to a read from `start` into a *page*: a part of the history, decoded.
pub(super) fn page_from_reply(topic: TopicId, start: Start, reply: Reply) -> Page {
    let Reply { epoch, from, last, bodies, has_ended, is_snapshot, next_key, versions, .. } = reply;
    let mut versions = versions.into_iter();
    // Only a history of values sets `is_snapshot`, to either true or false.
    let has_values = is_snapshot.is_some();

    // A gap means that the reader has missed messages. A position consists of an *epoch*, which
    // changes when a history is lost, and an offset.
    let gap = match start {
        // Only the latest values matter, so skipped offsets are no loss.
        _ if has_values => None,
        Start::After(asked) if asked.epoch != epoch || asked.offset > last => Some(Gap::Lost),
        // The page begins later than the reader has asked for.
        Start::After(asked) if asked.offset != from => Some(Gap::Expired),
        Start::After(_) | Start::Last(_) => None,
    };

    let from = Position { topic, epoch, offset: from };
    let messages = bodies.iter().zip(from.offset + 1..).map(|(body, offset)| {
        let position = if has_values { Position::unknown(topic) } else { from.at(offset) };
        // Copy the body. Otherwise, one queued message would keep the whole response in memory.
        decode_with_version(Bytes::copy_from_slice(body), position, versions.next().unwrap_or(0))
    });

    let values = is_snapshot.map(|is_snapshot| PageOfValues {
        is_snapshot,
        next: next_key.map(Arc::from),
        offsets: reply.offsets,
    });
    Page { from, last, has_ended, gap, messages: messages.collect(), values }
}
