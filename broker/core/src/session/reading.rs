//! Queues the messages of histories for a client: each once, in order, and without a gap that it is not told of.
//!
//! A published message is queued only if it is the next one and has room. Otherwise the session needs a *reader*, which fetches
//! pages from the history until the session has caught up. So a slow client loses nothing that is still kept.

use std::collections::BTreeSet;
use std::mem;
use std::sync::Arc;
use std::time::Instant;

use crate::connection::message::Message;
use crate::connection::outbox;
use crate::connection::{CloseCause, CloseFrame};
use crate::ids::ConnectionId;
use crate::message::history::{Gap, Position, Start};
use crate::message::notice::Notice;
use crate::message::outcome::{DeliverError, Outcome};
use crate::message::post::{Body, Post};
use crate::message::topic::{Audience, Topic, TopicId};
use crate::session::Session;
use crate::session::budget::cost;
use crate::session::effects::Effects;
use crate::session::follows::Follow;
use crate::session::outgoing::Outgoing;

/// Closes a client that has missed messages, if it cannot get notices.
const GAP_CODE: u16 = 4410;

/// Messages that follow each other in a history.
#[derive(Debug, Clone)]
pub struct Page {
    /// The position before the first message.
    pub from: Position,
    /// The offset of the newest message of the history.
    pub last: u64,
    pub has_ended: bool,
    /// Set if `from` is not the position that was asked for.
    pub gap: Option<Gap>,
    /// Each with the connections that it leaves out.
    pub messages: Vec<(Post, BTreeSet<ConnectionId>)>,
}

impl Page {
    /// The position after its last message.
    pub fn end(&self) -> Position {
        self.from.at(self.from.offset + self.messages.len() as u64)
    }
}

/// A reader's next step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Next {
    Stop,
    Read,
    /// Read again once the client has taken some of its messages.
    Wait,
}

impl<R> Session<R> {
    /// A published message of a history has arrived. `queue` queues it. True if a reader must be started.
    pub fn on_published(
        &mut self,
        (audience, position): (&Audience, Position),
        queue: impl FnOnce(&mut Session<R>) -> Outcome,
    ) -> bool {
        // The topic got its history after the connection had joined.
        let before = Start::After(position.at(position.offset.saturating_sub(1)));
        let follows = &mut self.profile.follows_mut().by_topic;
        if position.epoch != 0 {
            follows.entry(position.topic).or_insert_with(|| Follow::new(audience, before, true));
        }
        let Some(&mut Follow { start, has_begun, .. }) = follows.get_mut(&position.topic) else {
            return false;
        };
        let is_old = |own: Position| own.epoch == position.epoch && own.offset >= position.offset;
        if has_begun && matches!(start, Start::After(own) if is_old(own)) {
            return false;
        }
        let is_queued = has_begun && start == before && queue(self).is_ok();
        let Some(follow) = self.follow(position.topic) else { return false };
        if is_queued {
            follow.start = Start::After(position);
            return false;
        }
        follow.miss(position);
        !mem::replace(&mut follow.is_read, true)
    }

    /// Messages of a topic may have been missed. True if a reader must be started.
    pub fn on_doubt(&mut self, topic: TopicId) -> bool {
        self.follow(topic).is_some_and(|follow| {
            follow.miss(Position::unknown(topic));
            !mem::replace(&mut follow.is_read, true)
        })
    }

    /// Where a read must start that has not been sent yet. `None` if none is needed any more.
    pub fn begin_read(&mut self, topic: TopicId) -> Option<Start> {
        let is_over = self.is_over();
        let follow = self.follow(topic).filter(|_| !is_over)?;
        (follow.is_read, follow.missed) = (true, None);
        Some(follow.start)
    }

    /// Queues a page that was read from `asked`. `queue` gets the index of each message that is due.
    pub fn on_page(
        &mut self,
        (now, topic, asked): (Instant, &Topic, Start),
        page: &Page,
        out: &mut Effects<R>,
        mut queue: impl FnMut(&mut Session<R>, &mut Effects<R>, usize) -> Outcome,
    ) -> Next {
        let Page { from, last, gap, .. } = *page;
        let is_over = self.is_over();
        let Some(follow) = self.follow(from.topic).filter(|_| !is_over) else { return Next::Stop };
        let mut offset = match (follow.start, gap) {
            (Start::After(own), None) if follow.has_begun && own.epoch == from.epoch => own.offset,
            (start, _) if start != asked => return Next::Read,
            _ if self.begin_at((now, topic), page, out).is_err() => return Next::Wait,
            _ => from.offset,
        };
        let Some(skipped) = offset.checked_sub(from.offset) else { return Next::Read };
        let mut due = usize::try_from(skipped).unwrap_or(usize::MAX)..page.messages.len();
        let is_full = due.any(|index| {
            let is_queued = queue(self, out, index).is_ok();
            offset += u64::from(is_queued);
            !is_queued
        });
        let Some(follow) = self.follow(from.topic) else { return Next::Stop };
        follow.start = Start::After(from.at(offset));
        let is_ahead = |missed: Position| missed.epoch != from.epoch || missed.offset > offset;
        follow.is_read = is_full || offset < last || follow.missed.is_some_and(is_ahead);
        match (is_full, follow.is_read) {
            (true, _) => Next::Wait,
            (false, true) => Next::Read,
            (false, false) => Next::Stop,
        }
    }

    /// Tells the client where it begins, or that it has missed messages.
    fn begin_at(
        &mut self,
        (now, topic): (Instant, &Topic),
        page: &Page,
        out: &mut Effects<R>,
    ) -> Outcome {
        let (position, encoding) = (page.from, self.profile.encoding());
        let has_ended = page.has_ended && position.offset == page.last;
        let notice = match page.gap {
            // A browser could not see why its handshake has failed.
            Some(_) if encoding.is_none() && !self.profile.is_visible => {
                self.follow(position.topic).into_iter().for_each(|follow| follow.has_begun = true);
                return Err(DeliverError::TooSlow);
            }
            Some(_) if encoding.is_none() => {
                let frame = CloseFrame { code: GAP_CODE, reason: "Missed messages".into() };
                self.close(now, CloseCause::ByBackend(Arc::new(frame)), out);
                return Err(DeliverError::Gone);
            }
            Some(reason) => Some(Notice::Reset { position, reason }),
            None => encoding
                .filter(|encoding| encoding.shows_joins())
                .map(|_| Notice::Joined { position, has_ended }),
        };
        if let Some(notice) = notice {
            let post = Post::from(Body::Typed(notice.content(&topic.audience)));
            self.queue(now, &Outgoing::for_one(&post), out)?;
        }
        self.profile.is_changed = true;
        if let Some(follow) = self.follow(position.topic) {
            (follow.start, follow.has_begun) = (Start::After(position), true);
        }
        Ok(())
    }

    pub fn follows(&self, topic: TopicId) -> bool {
        self.profile.follows().is_some_and(|follows| follows.by_topic.contains_key(&topic))
    }

    /// Whether the connection has a position in the history of a topic.
    pub fn has_begun(&self, topic: TopicId) -> bool {
        self.profile
            .follows()
            .and_then(|own| own.by_topic.get(&topic))
            .is_some_and(|own| own.has_begun)
    }

    /// The number of messages that the client has not taken or acknowledged.
    pub fn waiting(&self) -> usize {
        self.outbox.len() + self.owner().map_or(0, |owner| owner.messages.len())
    }

    /// A message that has no room stays in its history, so the client is not closed for it.
    pub(super) fn push_of_history(
        &mut self,
        mut message: Message,
        position: Position,
    ) -> Result<outbox::Position, DeliverError> {
        if let Some(encoding) = self.profile.encoding().filter(|own| own.has_one_position()) {
            let positions = self.profile.follows_mut().positions_with(position);
            message = encoding.with_positions(message, &positions);
        }
        let (budget, bytes) = (&self.charge.budget, message.payload.len());
        let has_room = (self.outbox.is_empty()
            || self.outbox.has_room(budget.history_limits().0, bytes))
            && budget.has_room(bytes, cost(self.outbox.len(), self.outbox.bytes()));
        has_room.then(|| self.outbox.push_always(message, None)).ok_or(DeliverError::TooSlow)
    }

    fn follow(&mut self, topic: TopicId) -> Option<&mut Follow> {
        self.profile.follows()?;
        self.profile.follows_mut().by_topic.get_mut(&topic)
    }
}
