//! Published messages that have overtaken a page of their history.
//!
//! A short history may have dropped them before the next read. So a few wait here until the page has arrived.

use std::collections::BTreeMap;
use std::sync::Arc;

use posthorn_types::message::history::Position;
use posthorn_types::message::post::Post;
use posthorn_types::message::topic::TopicId;

use crate::messages::budget::cost;

/// For all histories of one connection. Further messages must be read.
const MESSAGES_MAX: usize = 64;
const BYTES_MAX: usize = 1024 * 1024;

/// `None` stands for a message that leaves the connection out.
pub(crate) type Kept = Option<Arc<Post>>;

#[derive(Default)]
pub(crate) struct Early {
    messages: BTreeMap<Position, Kept>,
    bytes: usize,
}

impl Early {
    /// Its part of the node's budget.
    pub(crate) fn cost(&self) -> u64 {
        cost(self.messages.len(), self.bytes)
    }

    pub(crate) fn keep(&mut self, position: Position, message: Kept) {
        let bytes = self.bytes + bytes_of(&message);
        if self.messages.len() < MESSAGES_MAX
            && bytes <= BYTES_MAX
            && self.messages.insert(position, message).is_none()
        {
            self.bytes = bytes;
        }
    }

    pub(crate) fn take(&mut self, position: Position) -> Option<Kept> {
        self.messages.remove(&position).inspect(|message| self.bytes -= bytes_of(message))
    }

    /// Drops the messages of a topic, except those that follow `own`.
    pub(crate) fn discard(&mut self, topic: TopicId, own: Option<Position>) {
        self.messages.retain(|position, message| {
            let is_due = own.is_some_and(|own| own.epoch == position.epoch && own < *position);
            let stays = position.topic != topic || is_due;
            self.bytes -= if stays { 0 } else { bytes_of(message) };
            stays
        });
        if self.messages.is_empty() {
            // An empty map keeps its last node.
            self.messages = BTreeMap::new();
        }
    }
}

fn bytes_of(message: &Kept) -> usize {
    message.as_ref().map_or(0, |post| post.body.bytes())
}
