//! Queues the messages of histories for a client: each once, in order, and without a gap that it is not told of.
//!
//! A published message is queued only if it is the next one and has room. Otherwise the session needs a *reader*, which fetches
//! pages from the history until the session has caught up. So a slow client loses nothing that is still kept.
//!
//! The first page gives the connection its position, whether the client has room or not. Notices wait for room like messages.

use std::collections::BTreeSet;
use std::mem;
use std::time::Instant;

use posthorn_types::connection::message::Message;
use posthorn_types::connection::outbox;
use posthorn_types::connection::{CloseCause, CloseFrame};
use posthorn_types::ids::ConnectionId;
use posthorn_types::message::history::{Gap, Position, Start};
use posthorn_types::message::notice::Notice;
use posthorn_types::message::outcome::{DeliverError, Outcome};
use posthorn_types::message::post::{Body, Post};
use posthorn_types::message::topic::{Audience, Topic, TopicId};

use crate::Session;
use crate::budget::cost;
use crate::closing::Closing;
use crate::effects::Effects;
use crate::follows::Follow;
use crate::outgoing::Outgoing;

/// A larger message stays shared until it is written, although the client gets its own positions with it.
const SPLICED_AT_ONCE_BYTES_MAX: usize = 2048;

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

/// A message that is next for the client.
pub enum Due<'p> {
    /// With its index.
    InPage(usize),
    /// It was published while the page was on its way.
    Early(&'p Post),
}

/// The result of a read of a history.
#[derive(Clone, Copy)]
pub struct PageRead<'a> {
    pub topic: &'a Topic,
    /// Where the reader wanted to begin.
    pub asked: Start,
    pub page: &'a Page,
}

impl<R> Session<R> {
    /// A published message of a history has arrived. It is `None` if it leaves the connection out. `queue` queues it. True if a
    /// reader must be started.
    pub fn on_published(
        &mut self,
        (audience, position): (&Audience, Position),
        message: Option<&Outgoing<'_>>,
        queue: impl FnOnce(&mut Session<R>, &Outgoing<'_>) -> Outcome,
    ) -> bool {
        // The topic got its history after the connection had joined.
        let before = Start::After(position.at(position.offset.saturating_sub(1)));
        let follows = &mut self.profile.follows_mut().by_topic;
        if position.epoch != 0 {
            follows.entry(position.topic).or_insert_with(|| Follow::new(audience, before, true));
        }
        let Some(follow) = follows.get(&position.topic) else { return false };
        let (own, keeps_early) = (follow.position(), follow.keeps_early);
        if own.is_some_and(|own| own.epoch == position.epoch && own.offset >= position.offset) {
            return false;
        }
        let is_next = own.map(Start::After) == Some(before);
        let is_queued = is_next && message.is_none_or(|message| queue(self, message).is_ok());
        if !is_next && keeps_early && position.epoch != 0 {
            self.keep_early(position, message);
        }
        let Some(follow) = self.follow(position.topic) else { return false };
        if is_queued {
            follow.start = Start::After(position);
            return false;
        }
        follow.keeps_early &= !is_next;
        follow.miss(position);
        !mem::replace(&mut follow.is_read, true)
    }

    fn keep_early(&mut self, position: Position, message: Option<&Outgoing<'_>>) {
        let (budget, early) = (&self.charge.budget, &mut self.profile.follows_mut().early);
        if budget.has_room(message.map_or(0, |message| message.post.body.bytes()), early.cost()) {
            early.keep(position, message.map(Outgoing::to_keep));
        }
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
        let reads = self.reads(topic);
        let follow = self.follow(topic).filter(|_| reads)?;
        (follow.is_read, follow.missed, follow.keeps_early) = (true, None, true);
        Some(follow.start)
    }

    /// Queues a page. Also returns the gap that the client was told of.
    pub fn on_page(
        &mut self,
        now: Instant,
        PageRead { topic, asked, page }: PageRead<'_>,
        out: &mut Effects<R>,
        mut queue: impl FnMut(&mut Session<R>, &mut Effects<R>, Due<'_>) -> Outcome,
    ) -> (Next, Option<Gap>) {
        let (id, from, is_over) = (page.from.topic, page.from, self.is_over());
        // The Close frame may wait for this reader.
        out.wakes |= is_over;
        let reads = self.reads(id);
        let Some(follow) = self.follow(id).filter(|_| reads) else { return (Next::Stop, None) };
        follow.on_page(from, page.last, is_over);
        self.queue_early(id, out, &mut queue);
        let Some(follow) = self.follow(id) else { return (Next::Stop, None) };
        let is_within = |own: &Position| {
            own.epoch == from.epoch && own.offset >= from.offset && page.gap != Some(Gap::Lost)
        };
        let (own, told) = match follow.position().filter(is_within) {
            Some(own) => (own, None),
            None if follow.start != asked => return (Next::Read, None),
            None => match self.begin_at((now, topic), page, out) {
                Ok(told) => (from, told),
                Err(DeliverError::Gone) => return (Next::Stop, page.gap),
                Err(_) => return (self.next_step(page, true), None),
            },
        };
        let is_full =
            !self.queue_page(own, page, out, &mut queue) || !self.queue_early(id, out, &mut queue);
        (self.next_step(page, is_full), told)
    }

    /// Takes a position, and tells the client where it begins, or that it has missed messages. After an error, it is told later.
    fn begin_at(
        &mut self,
        (now, topic): (Instant, &Topic),
        page: &Page,
        out: &mut Effects<R>,
    ) -> Result<Option<Gap>, DeliverError> {
        let (position, encoding) = (page.from, self.profile.encoding());
        let follow = self.follow(position.topic).ok_or(DeliverError::Gone)?;
        let owed_after = follow.untold.unwrap_or(match follow.start {
            Start::Last(_) => page.last,
            Start::After(own) => own.offset,
        });
        let gap = page.gap.filter(|gap| *gap == Gap::Lost || position.offset > owed_after);
        let has_ended = page.has_ended && position.offset == page.last;
        let notice = match gap {
            Some(reason) => Some(Notice::Reset { position, reason }),
            None => self.profile.shows_joins().then_some(Notice::Joined { position, has_ended }),
        };
        let told = match notice {
            None => Ok(()),
            Some(notice) if encoding.is_some() => {
                let post = Post::from(Body::Typed(notice.content(&topic.audience)));
                self.queue(now, &Outgoing::for_one(&post), out).map(drop)
            }
            // A browser could not see why its handshake has failed.
            Some(_) if !self.profile.is_visible => Err(DeliverError::TooSlow),
            Some(_) => {
                self.profile.follows_mut().closing = Closing::Missed;
                self.close(now, CloseCause::ByBackend(CloseFrame::missed_messages()), out);
                return Err(DeliverError::Gone);
            }
        };
        self.profile.is_changed = true;
        // A gap that was not told stays, so the next read finds it again.
        if let Some(follow) = self.profile.follows_mut().on_begun(position.topic)
            && (told.is_ok() || gap.is_none())
        {
            follow.start = Start::After(position);
            follow.untold = (told.is_err() || notice.is_none()).then_some(owed_after);
        }
        told.map(|()| gap)
    }

    /// Queues the messages after `own`. False if the client has no room for all.
    fn queue_page(
        &mut self,
        own: Position,
        page: &Page,
        out: &mut Effects<R>,
        queue: &mut impl FnMut(&mut Session<R>, &mut Effects<R>, Due<'_>) -> Outcome,
    ) -> bool {
        let newest = self.follow(own.topic).and_then(|follow| follow.newest);
        let end = newest.map_or(0, |newest| newest.offset).min(page.end().offset);
        let mut offset = own.offset;
        while offset < end
            && queue(self, out, Due::InPage((offset - page.from.offset) as usize)).is_ok()
        {
            offset += 1;
        }
        if let Some(follow) =
            self.follow(own.topic).filter(|_| offset > own.offset || offset >= end)
        {
            (follow.start, follow.untold) = (Start::After(own.at(offset)), None);
        }
        offset >= end
    }

    /// Queues the kept messages that are next. False if the client has no room for all.
    fn queue_early(
        &mut self,
        topic: TopicId,
        out: &mut Effects<R>,
        queue: &mut impl FnMut(&mut Session<R>, &mut Effects<R>, Due<'_>) -> Outcome,
    ) -> bool {
        while let Some(own) = self.follow(topic).and_then(|follow| follow.position())
            && let next = own.at(own.offset + 1)
            && let Some(message) = self.profile.follows_mut().early.take(next)
        {
            if message.is_some_and(|post| queue(self, out, Due::Early(&post)).is_err()) {
                return false;
            }
            self.follow(topic).into_iter().for_each(|follow| follow.start = Start::After(next));
        }
        true
    }

    fn next_step(&mut self, page: &Page, is_full: bool) -> Next {
        let (topic, follows) = (page.from.topic, self.profile.follows_mut());
        let Some(follow) = follows.by_topic.get_mut(&topic) else { return Next::Stop };
        (follow.is_read, follow.keeps_early) = (is_full || follow.is_behind(), !is_full);
        let next = match (is_full, follow.is_read) {
            (true, _) => Next::Wait,
            (false, true) => Next::Read,
            (false, false) => Next::Stop,
        };
        follows.early.discard(topic, follow.position().filter(|_| next == Next::Read));
        next
    }

    /// Whether the connection still takes messages from the history of a topic.
    pub fn reads(&self, topic: TopicId) -> bool {
        let follow = self.profile.follows().and_then(|follows| follows.by_topic.get(&topic));
        follow.is_some_and(|follow| !self.is_over() || self.is_catching_up() && follow.is_behind())
    }

    /// Whether the connection has a position in the history of a topic.
    pub fn has_begun(&self, topic: TopicId) -> bool {
        self.profile
            .follows()
            .and_then(|follows| follows.by_topic.get(&topic))
            .is_some_and(|follow| follow.has_begun)
    }

    /// The number of messages that the client has not taken or acknowledged.
    pub fn waiting(&self) -> usize {
        self.outbox.len() + self.owner().map_or(0, |owner| owner.messages.len())
    }

    /// A message that has no room stays in its history, so the client is not closed for it.
    pub(super) fn push_of_history(
        &mut self,
        now: Instant,
        mut message: Message,
        position: Position,
    ) -> Result<outbox::Position, DeliverError> {
        let encoding = self.profile.encoding().filter(|encoding| encoding.has_one_position());
        let mut splice = encoding.and_then(|encoding| {
            encoding.positions(&message, &self.profile.follows_mut().positions_with(now, position))
        });
        if let Some(splice) = splice.take_if(|_| message.payload.len() <= SPLICED_AT_ONCE_BYTES_MAX)
        {
            message = splice.apply(&message);
        }
        let budget = &self.charge.budget;
        if !self.outbox.has_room(budget.history_limits().0, message.payload.len())
            && !self.outbox.is_empty()
            || !budget.has_room(message.payload.len(), cost(self.outbox.len(), self.outbox.bytes()))
        {
            return Err(DeliverError::TooSlow);
        }
        let at = self.outbox.push_always(message, None);
        self.profile.follows_mut().splices.extend(splice.map(|splice| (at, splice)));
        Ok(at)
    }

    fn follow(&mut self, topic: TopicId) -> Option<&mut Follow> {
        self.profile.follows()?;
        self.profile.follows_mut().by_topic.get_mut(&topic)
    }
}
