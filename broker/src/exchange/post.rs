//! A message that a backend sends to one client.

use std::time::Duration;

use posthorn_core::connection::message::Message;
use posthorn_core::connection::outbox::Progress;
use posthorn_core::connection::recent::IdempotencyKey;
use posthorn_core::message::content::{Content, DataType};
use posthorn_core::message::publication::PublicationId;
use posthorn_core::trace::TraceContext;

#[derive(Debug, Clone)]
pub struct Post {
    pub message: Message,
    /// For clients whose subprotocol has types. If absent, text that is JSON is sent as JSON.
    pub data_type: Option<DataType>,
    /// How far the message must get before its sender gets a reply.
    pub progress: Progress,
    pub idempotency_key: Option<IdempotencyKey>,
    /// How long the message may wait for a slow or absent client. `None`: without limit.
    pub time_to_live: Option<Duration>,
    /// Set if the message is published to many connections.
    pub publication: Option<PublicationId>,
    /// The span of the sender. Boxed, because most messages have none.
    pub trace: Option<Box<TraceContext>>,
}

impl Post {
    /// A message for one connection.
    pub fn new(message: Message) -> Post {
        Post {
            message,
            data_type: None,
            progress: Progress::Accepted,
            idempotency_key: None,
            time_to_live: None,
            publication: None,
            trace: None,
        }
    }

    /// The message that a member of an audience gets, without a group.
    pub(super) fn of(
        content: &Content,
        progress: Progress,
        publication: Option<PublicationId>,
    ) -> Post {
        Post {
            message: content.plain(),
            data_type: Some(content.data_type),
            progress,
            idempotency_key: None,
            time_to_live: content.time_to_live,
            publication,
            trace: None,
        }
    }
}
