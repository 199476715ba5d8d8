//! *Records*: the changes of a connection that its *owner* (the node that serves it) replicates to
//! its *standby* (the node that keeps a copy of it, and can take it over).
//!
//! Records contain four independent counters:
//!
//! * A *record number* orders the records of one connection. The standby applies them in that
//!   order.
//! * A *sequence number* orders the messages of one connection. The client sees it.
//! * A *queue position* is a message's place in the owner's queue for the socket. Only
//!   [`SwapRecord`] has one.
//! * A *history position* is the client's place in a *history*, the stored messages of a topic.
//!   Only [`MessageRecord`] has one.
//!
//! A connection's *profile* is its state apart from the messages, such as its groups, tags and
//! permissions. [`Record::State`] and [`CopyRecord::state`] contain the profile. A *post* is a
//! message to one connection, and a *publish* goes to all members of a *topic*, such as a group.

use std::time::{Duration, Instant};

use bytes::Bytes;
use posthorn_types::ids::ConnectionId;
use posthorn_types::message::frame::SharedFrame;
use posthorn_types::message::history::Position;
use posthorn_types::message::idempotency::{Fingerprint, IdempotencyKey};
use posthorn_types::message::publication::PublicationId;
use posthorn_types::message::websocket::Message;

use crate::messages::awaited::AwaitedMessage;
use crate::protocol::ClientRequest;

/// How far back the search for a repeated payload goes, in messages.
///
/// One request to a standby can have the records of many connections with the same payload. It
/// contains that payload only once, unless this many other messages come between two uses. The
/// constant is here because three modules must agree on it: `engine/delivery/wire/packed` encodes
/// the request, `core/delivery/local/record_queue` counts its size, and
/// `core/delivery/resuming/standby/payloads` shares the payloads at the standby.
pub const RECENT_MESSAGES: usize = 32;

/// A record with its connection and its record number.
#[derive(Debug, Clone)]
pub struct NumberedRecord {
    pub connection: ConnectionId,
    pub number: u64,
    pub record: Record,
}

/// One change of a connection.
#[derive(Debug, Clone)]
pub enum Record {
    /// Begins a new copy. This record has everything but the messages, which follow in their own
    /// records.
    Copy(Box<CopyRecord>),
    /// The owner has given a message its sequence number.
    Message(Box<MessageRecord>),
    /// A publisher waits until the client has received a message. This follows the record of that
    /// message.
    Awaited(Box<AwaitedMessage>),
    /// The standby must drop this publish. It may have got the message directly from the publisher,
    /// and would deliver it after a takeover. But the owner has already handled the publish, or has
    /// decided against it: for example, it is a repetition, or its filter does not match.
    PassedOver(PublicationId),
    /// The client has received all messages up to this sequence number.
    Acknowledged(u64),
    /// A request of the client with this acknowledgement ID has succeeded.
    Succeeded(u64),
    /// The connection's whole profile, encoded.
    State(Bytes),
    /// The standby promises not to take the connection over for this long.
    Permit(Duration),
    /// A request of the client has begun, or its state has changed.
    Request(ClientRequest, RequestState),
    /// The standby becomes the owner.
    HandOver,
    /// Like `HandOver`, for a standby that has the client's socket.
    Swap(SwapRecord),
    /// The connection has ended.
    End,
}

/// The data for a *swap*: a handover to a standby at which the client has already resumed, so that
/// the client keeps its socket.
#[derive(Debug, Clone, Copy)]
pub struct SwapRecord {
    /// The socket has got all messages up to this sequence number.
    pub written: u64,
    /// The queue position of the former owner's last message for the socket. A Ping carries a queue
    /// position, and the client's Pong repeats it. The new owner continues after this position,
    /// because Pongs with earlier ones may still come.
    pub position: u64,
    /// Whether the former owner keeps a copy, and is the standby from now on. The numbers of the
    /// records for that copy continue after the number of this record.
    pub keeps_copy: bool,
}

/// The first record of a copy.
#[derive(Debug, Clone)]
pub struct CopyRecord {
    /// The encoded `ConnectionInfo`: the data of the client's handshake.
    pub context: Bytes,
    /// The encoded profile.
    pub state: Bytes,
    /// The last sequence number that the copy does not contain. If the copy's first message has the
    /// number 8, this is 7. Without messages, it is the last number that the owner has given.
    pub last: u64,
    /// For each pair of a publisher and a topic, the last publish that the owner has handled. With
    /// these, the standby does not deliver a publish again after a takeover.
    pub received: Vec<PublicationId>,
    /// The idempotency keys of recent publishes, each with the time since it arrived.
    pub published_keys: Vec<(u64, Duration)>,
    /// The idempotency keys of recent posts. Each has the fingerprint of its post, and the time
    /// since it was used.
    pub keys: Vec<(IdempotencyKey, Fingerprint, Duration)>,
}

/// A message that the owner has numbered for a *reliable* client, one that acknowledges its
/// messages.
#[derive(Debug, Clone)]
pub struct MessageRecord {
    /// The message's sequence number.
    pub number: u64,
    pub frame: SharedFrame,
    pub expires_at: Option<Instant>,
    /// The publish that has brought the message. Absent if it was sent only to this connection.
    pub publication: Option<PublicationId>,
    /// The idempotency key of a post.
    pub key: Option<(IdempotencyKey, Fingerprint)>,
    /// For a message from a history, the client's history position after this message.
    pub position: Option<Position>,
    /// The client's last acknowledgement, which has the same effect as a [`Record::Acknowledged`]
    /// before this record. 0 for none.
    pub acknowledged: u64,
    /// A name for the frame, so that the owner need not send the same frame again. 0 for none.
    ///
    /// If `frame` has bytes, this record defines the name. If `frame` is empty, this record refers
    /// to the frame that an earlier record has defined under this name.
    pub frame_name: u64,
}

/// How far a request of the client has come.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RequestState {
    /// The request has no response yet.
    Open,
    /// This response waits for the client to resume.
    Kept(Message),
    /// The response has been written to the socket, or has got a sequence number. So the request
    /// can be forgotten.
    Written,
}

/// The records that a standby has rejected: the connection and the record number of each. Later
/// records of that connection count as rejected, too.
pub type RejectedRecords = Vec<(ConnectionId, u64)>;

impl Record {
    /// Whether the standby confirms this record only after carrying it out, which may need a commit
    /// in Raft.
    pub fn has_deferred_response(&self) -> bool {
        match self {
            Record::Copy(_)
            | Record::State(_)
            | Record::HandOver
            | Record::Swap(_)
            | Record::End => true,
            Record::Message(_)
            | Record::Awaited(_)
            | Record::PassedOver(_)
            | Record::Acknowledged(_)
            | Record::Succeeded(_)
            | Record::Permit(_)
            | Record::Request(..) => false,
        }
    }
}

impl MessageRecord {
    /// Creates the record of a message that has nothing but its frame yet.
    pub(crate) fn from_frame(frame: SharedFrame) -> MessageRecord {
        MessageRecord {
            number: 0,
            frame,
            expires_at: None,
            publication: None,
            key: None,
            position: None,
            acknowledged: 0,
            frame_name: 0,
        }
    }

    /// Whether the records are equal apart from `number` and `acknowledged`, which differ between
    /// connections.
    pub fn differs_only_in_numbers(&self, other: &MessageRecord) -> bool {
        self.frame_name == other.frame_name
            && self.frame.is_clone_of(&other.frame)
            && (&self.expires_at, &self.publication) == (&other.expires_at, &other.publication)
            && (&self.key, &self.position) == (&other.key, &other.position)
    }
}
