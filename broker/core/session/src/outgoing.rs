//! A message on its way into the queues of this node's clients.

use std::cell::{OnceCell, RefCell};
use std::sync::Arc;

use posthorn_types::connection::message::Message;
use posthorn_types::message::frame::SharedFrame;
use posthorn_types::message::post::{Body, Post, Source};
use posthorn_types::message::publication::PublicationId;
use posthorn_types::message::topic::{Audience, Topic};

use crate::budget::Budget;
use crate::protocol::Protocol;

/// It is encoded at most once for each protocol.
pub struct Outgoing<'p> {
    pub post: &'p Post,
    /// Absent if the message is for one connection.
    pub topic: Option<&'p Topic>,
    pub publication: Option<PublicationId>,
    /// Whether its sender learns that it was rejected, and can repeat it for that client alone.
    pub(super) is_repeatable: bool,
    plain: OnceCell<Message>,
    kept: OnceCell<Arc<Post>>,
    /// By the name of the protocol.
    frames: RefCell<Vec<(&'static str, SharedFrame)>>,
}

/// The message for one client.
pub(super) enum Encoded {
    Plain(Message),
    /// It gets the next number of a reliable client.
    Numbered(SharedFrame),
}

impl<'p> Outgoing<'p> {
    pub fn for_one(post: &'p Post) -> Outgoing<'p> {
        let (plain, kept, frames) = (OnceCell::new(), OnceCell::new(), RefCell::default());
        Outgoing { post, topic: None, publication: None, is_repeatable: true, plain, kept, frames }
    }

    /// A backend's reply to a message of the client.
    pub fn reply(post: &'p Post) -> Outgoing<'p> {
        Outgoing { is_repeatable: false, ..Outgoing::for_one(post) }
    }

    pub fn for_topic(
        post: &'p Post,
        topic: &'p Topic,
        publication: Option<PublicationId>,
    ) -> Outgoing<'p> {
        // A reader of a history needs no other means to get each message once.
        let publication = publication.filter(|_| post.body.mark().is_none());
        let is_repeatable = publication.is_none();
        Outgoing { topic: Some(topic), publication, is_repeatable, ..Outgoing::for_one(post) }
    }

    /// One copy for all clients that keep the message for later.
    pub(super) fn to_keep(&self) -> Arc<Post> {
        self.kept.get_or_init(|| Arc::new(self.post.clone())).clone()
    }

    pub(super) fn encode(&self, protocol: Option<&dyn Protocol>, budget: &Arc<Budget>) -> Encoded {
        let body = &self.post.body;
        match protocol.filter(|_| !matches!(body, Body::Encoded(_))) {
            None if self.topic.is_none() => Encoded::Plain(body.plain()),
            None => Encoded::Plain(self.plain.get_or_init(|| body.plain().for_many()).clone()),
            Some(protocol) => {
                let mut frames = self.frames.borrow_mut();
                let frame = match frames.iter().position(|(name, _)| *name == protocol.name()) {
                    Some(known) => &frames[known].1,
                    None => &frames.push_mut((protocol.name(), self.frame(protocol, budget))).1,
                };
                match protocol.is_reliable() {
                    true => Encoded::Numbered(frame.clone()),
                    false => Encoded::Plain(frame.message().clone()),
                }
            }
        }
    }

    fn frame(&self, protocol: &dyn Protocol, budget: &Arc<Budget>) -> SharedFrame {
        let from_user = self.post.from_user.as_deref();
        let source = match self.topic.map(|topic| &topic.audience) {
            Some(Audience::Group(group)) => Source::Group { group, from_user },
            Some(Audience::Everyone | Audience::User(_)) | None => Source::Server,
        };
        let frame = protocol.encode(source, &self.post.body.content());
        if protocol.is_reliable() { budget.charge(&frame) } else { frame }
    }
}
