//! Converts between published messages and their bytes in a history.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use posthorn_types::ids::ConnectionId;
use posthorn_types::message::content::{Content, DataType};
use posthorn_types::message::history::{Mark, Position};
use posthorn_types::message::post::{Body, Post};
use prost::Message as _;

use crate::delivery::peers::rpc::Stored;

/// In the order of their numbers.
const DATA_TYPES: [DataType; 4] =
    [DataType::Text, DataType::Json, DataType::Binary, DataType::Protobuf];

pub(crate) fn encode(post: &Post, except: &BTreeSet<ConnectionId>) -> Bytes {
    let content = post.body.content();
    let stored = Stored {
        payload: content.payload.clone(),
        data_type: DATA_TYPES.iter().position(|known| *known == content.data_type).unwrap_or(0)
            as u32,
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
    };
    stored.encode_to_vec().into()
}

/// The message at a position, and the connections that it leaves out. Bytes that no node writes give an empty message.
pub(crate) fn decode(body: Bytes, position: Position) -> (Post, BTreeSet<ConnectionId>) {
    let Stored { payload, data_type, metadata, from_user, stream, except, is_last, event } =
        Stored::decode(body).unwrap_or_default();
    let data_type = DATA_TYPES.get(data_type as usize).copied().unwrap_or(DataType::Binary);
    let mut content = Content::new(data_type, payload).with_event(event);
    if !metadata.is_empty() {
        content.metadata =
            metadata.into_iter().map(|(key, value)| (key.into(), value.into())).collect();
    }
    (content.stream, content.mark) = (stream.map(Arc::from), Some(Mark { position, is_last }));
    let post = Post { from_user: from_user.map(Box::from), ..Post::from(Body::Typed(content)) };
    (post, except.iter().filter_map(|id| ConnectionId::try_from(&**id).ok()).collect())
}

pub(crate) fn is_last(body: &Bytes) -> bool {
    Stored::decode(body.clone()).is_ok_and(|stored| stored.is_last)
}
