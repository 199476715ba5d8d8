//! Passes the messages of histories to a client's queues, as fast as the client reads them.
//!
//! ```text
//! publishes, pages ──> lanes ──> window ──> outbox <── replies, posts, other publishes
//! ```
//!
//! A message that has no room stays in its history, so the client is not closed for it.

use std::time::Instant;

use posthorn_types::connection::message::Message;
use posthorn_types::connection::outbox::{self, Outbox};
use posthorn_types::message::content::Content;
use posthorn_types::message::history::{Mark, Position, Start};
use posthorn_types::message::outcome::DeliverError;
use posthorn_types::message::topic::TopicId;

use crate::awaited::AwaitedMessage;
use crate::budget::{Budget, cost};
use crate::effects::Effects;
use crate::follows::Follows;
use crate::lanes::{MESSAGE_WAIT_MAX, VALUE_WAIT_MAX, Waiting};
use crate::outgoing::Encoded;
use crate::owner::{NewMessage, Owner};
use crate::protocol::Protocol;
use crate::record::MessageRecord;
use crate::resend::ResendLimits;
use crate::window::Feedback;
use crate::{Queued, Role, Session, Work};

/// A larger message stays shared until it is written, although the client gets its own positions with it.
const SPLICED_AT_ONCE_BYTES_MAX: usize = 2048;

/// The parts of a session that one call needs for this.
pub(super) struct Pacer<'s, R> {
    now: Instant,
    follows: &'s mut Follows,
    outbox: &'s mut Outbox<R>,
    owner: Option<&'s mut Owner<R>>,
    budget: &'s Budget,
    encoding: Option<&'static dyn Protocol>,
    /// No reply follows any more, or the stage wants no window.
    is_unpaced: bool,
}

impl<'s, R> Pacer<'s, R> {
    /// `None` if the session takes no messages of histories.
    pub(super) fn of(session: &'s mut Session<R>, now: Instant) -> Option<Pacer<'s, R>> {
        session.profile.follows()?;
        let is_closing = session.is_over();
        if is_closing && !session.is_catching_up() {
            return None;
        }
        let Session { profile, outbox, role, charge, .. } = session;
        let owner = if let Role::Owner(owner) = role { Some(&mut **owner) } else { None };
        let (encoding, follows, budget) =
            (profile.encoding(), profile.follows_mut(), &*charge.budget);
        let is_unpaced = is_closing || follows.is_unpaced;
        Some(Pacer { now, follows, outbox, owner, budget, encoding, is_unpaced })
    }

    /// Accepts the next message of a history. About `sharers` clients get it.
    pub(super) fn push(
        &mut self,
        (topic, content): (TopicId, &Content),
        encoded: Encoded,
        sharers: usize,
        out: &mut Effects<R>,
    ) -> Result<Queued, DeliverError> {
        let (bytes, position) = (encoded.message().payload.len(), content.position());
        let mark = content.mark.filter(|_| position.is_some());
        let is_message = matches!(content.notice, None | Some("skipped"));
        let is_due = match content.notice {
            // Tells the client its position before its join succeeds.
            Some("joined") => self.follows.lanes.start(topic).is_none(),
            _ => self.follows.lanes.is_empty() && self.has_window(),
        };
        let backlog = cost(self.outbox.len(), self.outbox.bytes()) + self.follows.lanes.cost();
        if is_due
            && self.has_room(&encoded)
            && (self.owner.is_some() || self.budget.has_room(bytes, backlog))
        {
            return self.send(encoded, mark, sharers, out);
        }
        if !self.follows.lanes.has_room(topic, self.lane_limits(), bytes)
            || !self.budget.has_room(bytes, backlog)
        {
            return Err(DeliverError::TooSlow);
        }
        let start = match position {
            Some(own) if is_message => Start::After(own.at(own.offset.saturating_sub(1))),
            Some(own) if content.notice == Some("joined") => Start::After(own),
            _ => self.follows.by_topic.get(&topic).ok_or(DeliverError::Gone)?.start,
        };
        let wait_max = if content.key.is_some() { VALUE_WAIT_MAX } else { MESSAGE_WAIT_MAX };
        // A client without an encoding would be closed if the history had dropped the messages.
        let may_drop = is_message && position.is_some() && self.encoding.is_some();
        let stale_at = may_drop.then(|| self.now + wait_max);
        self.follows.lanes.push(topic, start, Waiting { encoded, mark, stale_at });
        Ok(Queued::Kept)
    }

    /// Fills the window from the lanes.
    pub(super) fn serve(&mut self, out: &mut Effects<R>) {
        if self.follows.lanes.is_empty() {
            return;
        }
        self.follows.window.review(self.now, self.feedback());
        while let Some(topic) = self.follows.lanes.next_turn()
            && self.has_window()
            && self.send_first(topic, out)
        {}
    }

    /// Sends a whole lane, however full the window is. False if the client's queues have no room for all.
    pub(super) fn flush(&mut self, topic: TopicId, out: &mut Effects<R>) -> bool {
        while self.send_first(topic, out) {}
        self.follows.lanes.start(topic).is_none()
    }

    /// The connection's task has taken a message. True if `work` must end with it.
    pub(super) fn on_taken(&mut self, number: Option<u64>, work: &mut Work) -> bool {
        let (place, feedback) = (self.outbox.taken(), self.feedback());
        let (window, message) =
            (&mut self.follows.window, self.owner.is_none().then_some(place).or(number));
        if self.is_unpaced || !message.is_some_and(|own| window.on_taken(self.now, own, place)) {
            return false;
        }
        work.limits_unsent = window.review(self.now, feedback);
        if !work.limits_unsent {
            window.on_pinged(place);
            work.ping = Some(self.outbox.ping());
        }
        true
    }

    fn send_first(&mut self, topic: TopicId, out: &mut Effects<R>) -> bool {
        let first = self.follows.lanes.first(topic).filter(|first| self.has_room(&first.encoded));
        let Some(Waiting { encoded, mark, .. }) = first else { return false };
        // The node's budget has admitted it already, so its share counts as nothing.
        let Ok(queued) = self.send(encoded.clone(), *mark, usize::MAX, out) else {
            return false;
        };
        out.wakes |= matches!(queued, Queued::At(_));
        self.follows.lanes.on_sent(topic);
        true
    }

    fn send(
        &mut self,
        encoded: Encoded,
        mark: Option<Mark>,
        sharers: usize,
        out: &mut Effects<R>,
    ) -> Result<Queued, DeliverError> {
        let bytes = encoded.message().payload.len();
        let position = mark.map(|mark| mark.position);
        let (queued, message) = match (encoded, &mut self.owner) {
            (Encoded::Numbered(frame), Some(owner)) => {
                let (expires_at, publication, key) = (None, None, None);
                let record = MessageRecord {
                    number: 0,
                    frame,
                    expires_at,
                    publication,
                    key,
                    position,
                    acknowledged: 0,
                };
                let message = NewMessage { record, is_repeatable: true, sharers };
                let queued = owner.push(self.now, self.outbox, self.budget, message, out)?;
                let number = owner.messages.last();
                if let Some(Mark { position, is_awaited: true, .. }) = mark {
                    owner.on_awaited(AwaitedMessage { number, position }, out);
                }
                (queued, number)
            }
            (Encoded::Plain(message), None) => {
                let place = self.send_plain(message, position);
                (Queued::At(place), place)
            }
            _ => return Err(DeliverError::Gone),
        };
        if !self.is_unpaced {
            self.follows.window.on_queued(
                self.now,
                self.budget.window_min(),
                message,
                bytes.max(1),
            );
        }
        Ok(queued)
    }

    fn send_plain(&mut self, mut message: Message, position: Option<Position>) -> outbox::Position {
        let encoding = self.encoding.filter(|encoding| encoding.has_one_position());
        let mut splice = encoding.zip(position).and_then(|(encoding, position)| {
            encoding.positions(&message, &self.follows.positions_with(self.now, position))
        });
        if let Some(splice) = splice.take_if(|_| message.payload.len() <= SPLICED_AT_ONCE_BYTES_MAX)
        {
            message = splice.apply(&message);
        }
        let place = self.outbox.push_always(message, None);
        self.follows.splices.extend(splice.map(|splice| (place, splice)));
        place
    }

    fn has_window(&self) -> bool {
        self.is_unpaced || self.follows.window.has_room(self.now, self.budget.window_min())
    }

    /// Whether the client's queues have room, however fast it is.
    fn has_room(&self, encoded: &Encoded) -> bool {
        let (outbox, unacknowledged) = self.budget.history_limits();
        match (encoded, &self.owner) {
            (Encoded::Numbered(frame), Some(owner)) => {
                owner.messages.has_room(unacknowledged, frame)
            }
            _ => self.outbox.has_room(outbox, encoded.message().payload.len()),
        }
    }

    fn lane_limits(&self) -> ResendLimits {
        let outbox::OutboxLimits { messages_max, bytes_max } = self.budget.limits.outbox;
        match self.owner {
            Some(_) => self.budget.history_limits().1,
            None => ResendLimits { messages_max, bytes_max },
        }
    }

    /// Clients written for API Gateway expect no Pings between their messages, and event streams have none.
    fn feedback(&self) -> Feedback {
        match self.encoding {
            _ if self.owner.is_some() => Feedback::PongsAndAcks,
            Some(encoding) if !encoding.has_one_position() => Feedback::Pongs,
            _ => Feedback::None,
        }
    }
}
