//! A message on its way into the queues of this node's clients.
//!
//! A message is encoded into a *frame* for each client protocol. All clients with that protocol
//! share the frame, so it is encoded only once, and counts only once in the node's memory *budget*.

use std::cell::{OnceCell, RefCell};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use posthorn_types::message::frame::SharedFrame;
use posthorn_types::message::post::{MessageSource, Post, PostBody};
use posthorn_types::message::publication::PublicationId;
use posthorn_types::message::topic::{Audience, Topic};
use posthorn_types::message::websocket::Message;
use posthorn_types::sync::Mutex;
use smallvec::SmallVec;

use crate::messages::budget::Budget;
use crate::protocol::Protocol;

/// A message with its origin, and a cache of its encodings. It belongs to one thread.
pub struct Outgoing<'p> {
    /// The message and the options for its delivery.
    pub post: &'p Post,
    /// The group, user or stage to which the message is published. `None` if it is for one
    /// connection.
    pub topic: Option<&'p Topic>,
    /// Identifies the publish, so that a connection that moves to another node gets it only once.
    pub publication: Option<PublicationId>,
    /// Whether the sender learns if a client's queue rejects the message, and can then repeat it
    /// for that client alone.
    pub(crate) is_repeatable: bool,
    /// The effect on a client that is not reliable, if its outbox rejects the message.
    pub(crate) when_full: WhenFull,
    /// The approximate number of clients that get the message. At least 1.
    pub(crate) sharers: usize,
    /// The copy that [`Outgoing::to_keep`] shares.
    kept: OnceCell<Arc<Post>>,
    /// This thread's cache of frames, which needs no lock.
    local_frames: RefCell<EncodedFrames>,
    /// The cache of frames that all threads share. `None` if no other `Outgoing` has the message.
    shared_frames: Option<&'p Encodings>,
}

/// The effect on a client whose outbox rejects a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WhenFull {
    /// It stays, because the sender can repeat the message or send an error instead.
    Keep,
    /// It is closed, because nothing else would show it the gap. The settings can turn this off.
    Close,
}

/// The frames of one message, shared by all threads that queue it.
#[derive(Default)]
pub struct Encodings(Mutex<EncodedFrames>);

/// Encoded frames by the name of the protocol, which is empty for clients without one.
#[derive(Default)]
struct EncodedFrames(SmallVec<(&'static str, SharedFrame), 1>);

/// The message for one client.
#[derive(Clone)]
pub(crate) enum EncodedMessage {
    /// A message that needs no sequence number.
    Plain(Message),
    /// A frame for a reliable client, which still needs its sequence number.
    Numbered(SharedFrame),
}

impl<'p> Outgoing<'p> {
    /// A post for one connection.
    pub fn for_one(post: &'p Post) -> Outgoing<'p> {
        Outgoing {
            post,
            topic: None,
            publication: None,
            is_repeatable: true,
            when_full: WhenFull::Keep,
            sharers: 1,
            kept: OnceCell::new(),
            local_frames: RefCell::default(),
            shared_frames: None,
        }
    }

    /// A backend's reply to a message of the client.
    pub fn reply(post: &'p Post) -> Outgoing<'p> {
        Outgoing { is_repeatable: false, ..Outgoing::for_one(post) }
    }

    /// A message that is published to a topic.
    pub fn for_topic(
        post: &'p Post,
        topic: &'p Topic,
        publication: Option<PublicationId>,
    ) -> Outgoing<'p> {
        // A message that is stored in a history has a *mark* with its position there. The position
        // already makes each client get it only once, so it needs no publication ID.
        let publication = if post.body.mark().is_some() { None } else { publication };
        let is_repeatable = publication.is_none();
        Outgoing { topic: Some(topic), publication, is_repeatable, ..Outgoing::for_one(post) }
            .when_full(WhenFull::Close)
    }

    /// Sets what happens to a client whose outbox rejects the message.
    pub fn when_full(self, when_full: WhenFull) -> Outgoing<'p> {
        Outgoing { when_full, ..self }
    }

    /// Notes that about `sharers` clients get the message. Pass `encodings` if other `Outgoing`
    /// values have the same message, so that all share its frames.
    pub fn shared_by(self, sharers: usize, encodings: Option<&'p Encodings>) -> Outgoing<'p> {
        Outgoing { sharers: sharers.max(1), shared_frames: encodings, ..self }
    }

    /// When the message expires, if it is queued `now`.
    pub(crate) fn expires_at(&self, now: Instant) -> Option<Instant> {
        self.post.time_to_live.map(|time_to_live| now + time_to_live)
    }

    /// Returns one copy of the post for all clients that keep the message for later.
    pub(crate) fn to_keep(&self) -> Arc<Post> {
        self.kept.get_or_init(|| Arc::new(self.post.clone())).clone()
    }

    /// Returns the message for a client with this protocol. Each protocol encodes it only once.
    pub(crate) fn encode(
        &self,
        protocol: Option<&dyn Protocol>,
        budget: &Arc<Budget>,
    ) -> EncodedMessage {
        // A message that is already encoded is sent as it is.
        let protocol = if matches!(self.post.body, PostBody::Encoded(_)) { None } else { protocol };
        // There is nothing to encode or to share.
        if protocol.is_none() && self.sharers == 1 {
            return EncodedMessage::Plain(self.post.body.plain());
        }

        let protocol_name = protocol.map_or("", Protocol::name);
        let encode = || self.encode_uncached(protocol, budget);
        let mut frames = self.local_frames.borrow_mut();
        // Look in this thread's cache first, and then in the cache that all threads share.
        let frame = frames.get_or_encode(protocol_name, || match self.shared_frames {
            Some(Encodings(shared)) => {
                shared.lock().get_or_encode(protocol_name, encode).clone().map(with_own_count)
            }
            None => encode(),
        });
        if protocol.is_some_and(Protocol::is_reliable) {
            EncodedMessage::Numbered(frame.clone())
        } else {
            EncodedMessage::Plain(frame.message().clone())
        }
    }

    /// Encodes the message. If the frame is shared, or kept for a reliable client, its payload is
    /// charged to the budget here. Otherwise the client's queue counts the payload.
    fn encode_uncached(
        &self,
        protocol: Option<&dyn Protocol>,
        budget: &Arc<Budget>,
    ) -> SharedFrame {
        let from_user = self.post.from_user.as_deref();
        let source = match self.topic.map(|topic| &topic.audience) {
            Some(Audience::Group(group)) => MessageSource::Group { group, from_user },
            Some(Audience::Everyone | Audience::User(_)) | None => MessageSource::Server,
        };
        let frame = match protocol {
            Some(protocol) => protocol.encode(source, &self.post.body.content()),
            None => SharedFrame::whole(self.post.body.plain().for_many()),
        };
        if self.sharers > 1 || protocol.is_some_and(Protocol::is_reliable) {
            frame.map(|message| budget.charge(message))
        } else {
            frame
        }
    }
}

impl EncodedMessage {
    /// The message without a sequence number.
    pub(crate) fn message(&self) -> &Message {
        match self {
            EncodedMessage::Plain(message) => message,
            EncodedMessage::Numbered(frame) => frame.message(),
        }
    }
}

impl EncodedFrames {
    /// Returns the frame for a protocol, and calls `encode` if there is none yet.
    fn get_or_encode(
        &mut self,
        name: &'static str,
        encode: impl FnOnce() -> SharedFrame,
    ) -> &SharedFrame {
        let index = self.0.iter().position(|(known, _)| *known == name).unwrap_or_else(|| {
            self.0.push((name, encode()));
            self.0.len() - 1
        });
        &self.0[index].1
    }
}

/// Gives a message a new reference count for the same payload. Otherwise all threads would contend
/// for the cache line of one count.
fn with_own_count(message: Message) -> Message {
    Message { payload: Bytes::from_owner(message.payload), ..message }
}
