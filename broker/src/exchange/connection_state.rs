//! The queues of one connection: messages to write, and messages that a client with a reliable subprotocol has not
//! acknowledged.
//!
//! Invariants:
//!
//! * A numbered message is kept until it is acknowledged, also while the client has no socket. Then it is written again.
//! * A numbered message is never dropped unnoticed: its sender gets an error and can repeat it, or the client is closed.
//! * If the connection has a standby, a numbered message is written only after the standby has it.
//! * All queued and kept messages are counted in [`Outboxes`].

use std::sync::Arc;
use std::task::Waker;
use std::time::Instant;

use bytes::Bytes;
use posthorn_core::connection::CloseCause;
use posthorn_core::connection::message::{Message, Volume};
use posthorn_core::connection::outbox::{Outbox, Position, Progress, Unfinished};
use posthorn_core::connection::recent::{Fingerprint, IdempotencyKey, Recent, Seen};
use posthorn_core::ids::ConnectionId;
use posthorn_core::message::publication::{PublicationId, Received};
use posthorn_core::protocol::web_pubsub::downstream::SharedFrame;
use posthorn_core::session::copied_messages::CopiedMessages;
use posthorn_core::session::protection::{Cancelled, Change, Next, Protection};
use posthorn_core::session::resend::{Pushed, ResendBuffer};
use posthorn_core::session::unwritten::Unwritten;
use tokio::sync::oneshot;

use crate::config::node::SlowClients;
use crate::exchange::details::Session;
use crate::exchange::frames::Outgoing;
use crate::exchange::outboxes::{Backlog, Outboxes, cost};
use crate::exchange::outcome::{CommandResult, DeliverError, Responder, Unavailable};
use crate::exchange::post::Post;
use crate::exchange::records::{CopyRecord, MessageRecord, Numbered, Record};
use crate::exchange::standby_link::StandbyLink;

/// The position of a message that is kept for a client without a socket.
pub(super) const KEPT: Position = Position::MAX;
/// The position of a message that the standby does not have yet.
pub(super) const HELD: Position = Position::MAX - 1;

#[derive(Default)]
pub(super) struct State {
    pub(super) outbox: Outbox<Responder>,
    /// Allocated with the first idempotency key, because most connections never use one.
    recent: Option<Box<Recent>>,
    pub(super) close_request: Option<CloseCause>,
    /// Number of the client's messages that are being handled.
    pub(super) in_flight: u32,
    /// Woken when none of them is any more. Boxed, because only a connection that ends or moves has one.
    pub(super) quiet: Option<Box<Waker>>,
    /// Messages handled since the connection's task last checked.
    pub(super) handled: Volume,
    /// Closes when the last turn ends. `None` while nothing is in flight.
    pub(super) last_turn: Option<oneshot::Receiver<()>>,
    pub(super) is_shut: bool,
    /// For clients with a reliable subprotocol.
    unacknowledged: Option<Box<Unacknowledged>>,
    /// Set while this node is the connection's standby. Then `is_shut` is set, too.
    copy: Option<Box<CopiedMessages>>,
}

#[derive(Default)]
struct Unacknowledged {
    messages: ResendBuffer,
    unwritten: Unwritten,
    received: Received,
    /// Since when the client has had no socket.
    suspended_at: Option<Instant>,
    protection: Protection<Held>,
    /// Set once the connection had a standby.
    link: Option<(Arc<StandbyLink>, ConnectionId)>,
}

/// An effect that must not happen before the standby knows of it.
pub(super) enum Held {
    /// Writing the message with this number.
    Message(u64),
    /// The response to a sender whose message was held just before.
    Response(Progress, Responder),
}

/// A response to send once the state is unlocked.
pub(super) type Due = (Responder, Result<CommandResult, DeliverError>);

/// Lets the owner and the standby recognize the same message.
#[derive(Default, Clone, Copy)]
pub(super) struct Identity {
    pub(super) publication: Option<PublicationId>,
    pub(super) key: Option<(IdempotencyKey, Fingerprint)>,
    /// Whether the sender can repeat the message for this client alone.
    pub(super) is_repeatable: bool,
}

impl State {
    pub(super) fn new(is_reliable: bool) -> State {
        let unacknowledged = is_reliable.then(Box::default);
        State { unacknowledged, ..State::default() }
    }

    /// The state of a connection for which this node is the standby.
    pub(super) fn of_copy(now: Instant, record: u64, copy: &CopyRecord) -> State {
        let (mut received, mut recent) = (Received::default(), Recent::default());
        for id in &copy.received {
            received.on_received(now, *id);
        }
        for (key, fingerprint, age) in &copy.keys {
            recent.on_accepted(now.checked_sub(*age).unwrap_or(now), *key, *fingerprint, KEPT);
        }
        let copy = Some(Box::new(CopiedMessages::new(record, copy.last, received)));
        State { copy, is_shut: true, recent: Some(Box::new(recent)), ..State::default() }
    }

    /// Whether the connection accepts no more messages. If its client may return, it does so while it is closing.
    pub(super) fn is_over(&self) -> bool {
        self.is_shut || self.close_request.as_ref().is_some_and(|cause| self.is_final(cause))
    }

    fn is_final(&self, cause: &CloseCause) -> bool {
        self.unacknowledged.is_none() || !cause.is_recoverable()
    }

    /// Asks the connection's task to close it. Only the first cause counts, unless the client could return after it.
    pub(super) fn request_close(&mut self, cause: CloseCause) -> bool {
        let counts = !self.is_over() && (self.close_request.is_none() || !cause.is_recoverable());
        if counts {
            self.close_request = Some(cause);
        }
        counts
    }

    /// Takes the request to close the connection.
    pub(super) fn take_close_request(&mut self) -> Option<CloseCause> {
        let cause = self.close_request.take()?;
        self.is_shut |= self.is_final(&cause);
        Some(cause)
    }

    pub(super) fn accept(
        &mut self,
        now: Instant,
        outboxes: &Outboxes,
        post: &Post,
        outgoing: Outgoing,
    ) -> Result<(Position, Seen), DeliverError> {
        if self.is_over() {
            return Err(DeliverError::Gone);
        }
        let publication = post.publication;
        let identity = Identity { publication, key: None, is_repeatable: publication.is_none() };
        let expires_at = post.time_to_live.map(|time_to_live| now + time_to_live);
        let Some(key) = post.idempotency_key else {
            return Ok((self.push(outboxes, outgoing, expires_at, identity)?, Seen::Never));
        };
        let seen = self.recent.get_or_insert_default().look_up(now, key, &post.message);
        match seen {
            Seen::Accepted(position) => Ok((position, seen)),
            Seen::Otherwise => Err(DeliverError::KeyReused),
            Seen::Never => {
                let fingerprint = Fingerprint::of(&post.message);
                let identity = Identity { key: Some((key, fingerprint)), ..identity };
                let position = self.push(outboxes, outgoing, expires_at, identity)?;
                let recent = self.recent.get_or_insert_default();
                recent.on_accepted(now, key, fingerprint, position);
                Ok((position, seen))
            }
        }
    }

    pub(super) fn push(
        &mut self,
        outboxes: &Outboxes,
        outgoing: Outgoing,
        expires_at: Option<Instant>,
        identity: Identity,
    ) -> Result<Position, DeliverError> {
        match outgoing {
            Outgoing::Numbered(frame) => {
                if let (Some(copy), Some(id)) = (&mut self.copy, identity.publication) {
                    let before = copy.size().0;
                    let limits = outboxes.unacknowledged;
                    copy.on_published(Instant::now(), limits, id, (frame, expires_at));
                    outboxes.keep(before, copy.size().0);
                    return Err(DeliverError::Gone);
                }
                self.push_numbered(outboxes, &frame, expires_at, identity)
            }
            Outgoing::Plain(_) if self.is_shut || self.is_suspended() => Err(DeliverError::Gone),
            Outgoing::Plain(message) => self.push_plain(outboxes, message, expires_at),
        }
    }

    /// If the client's queue is full, the message is rejected. If so configured, the client is also disconnected.
    fn push_plain(
        &mut self,
        outboxes: &Outboxes,
        message: Message,
        expires_at: Option<Instant>,
    ) -> Result<Position, DeliverError> {
        let (limits, bytes) = (outboxes.limits, message.payload.len());
        if self.outbox.has_room(limits, bytes) {
            let before = (self.outbox.len(), self.outbox.bytes());
            let busy = |_| DeliverError::Unavailable(Unavailable::Busy);
            outboxes.reserve(bytes, before).map_err(busy)?;
            let pushed = self.outbox.push(limits, message, expires_at);
            return pushed.map_err(|_| DeliverError::TooSlow);
        }
        if outboxes.slow_clients == SlowClients::Close {
            self.request_close(CloseCause::TooSlow);
        }
        Err(DeliverError::TooSlow)
    }

    /// Beyond the limits, the client is disconnected, because it would otherwise miss a message without noticing.
    fn push_numbered(
        &mut self,
        outboxes: &Outboxes,
        frame: &SharedFrame,
        expires_at: Option<Instant>,
        Identity { publication, key, is_repeatable }: Identity,
    ) -> Result<Position, DeliverError> {
        let (now, is_shut) = (Instant::now(), self.is_shut);
        let has_room = self.has_room_for_numbered(now, outboxes, frame.bytes());
        let unacknowledged = self.unacknowledged.as_mut().filter(|_| !is_shut);
        let unacknowledged = unacknowledged.filter(|own| !own.protection.has_moved());
        let Some(unacknowledged) = unacknowledged else { return Err(DeliverError::Gone) };
        if publication.is_some_and(|id| unacknowledged.received.has_received(id)) {
            // This node got it before from the former owner.
            return Ok(KEPT);
        }
        let messages = &mut unacknowledged.messages;
        let before = messages.len();
        match has_room {
            Ok(()) => (),
            Err(error) if is_repeatable => return Err(error),
            Err(_) => messages.overflow(),
        }
        let pushed = messages.push(now, outboxes.unacknowledged, frame.clone(), expires_at);
        outboxes.keep(before, messages.len());
        let Pushed::Sent(number) = pushed else {
            self.request_close(CloseCause::Unacknowledged);
            return Err(DeliverError::TooSlow);
        };
        if let Some(id) = publication {
            unacknowledged.received.on_received(now, id);
        }
        unacknowledged.send(|| {
            let frame = frame.clone();
            let message = MessageRecord { number, frame, expires_at, publication, key };
            Record::Message(Box::new(message))
        });
        if unacknowledged.protection.hold(Held::Message(number)).is_none() {
            return Ok(HELD);
        }
        if unacknowledged.suspended_at.is_some() {
            return Ok(KEPT);
        }
        Ok(queue_numbered(
            &mut self.outbox,
            &mut unacknowledged.unwritten,
            outboxes,
            (number, frame),
            expires_at,
        ))
    }

    /// Checks the limits that acknowledgements do not affect.
    fn has_room_for_numbered(
        &mut self,
        now: Instant,
        outboxes: &Outboxes,
        bytes: usize,
    ) -> Result<(), DeliverError> {
        let Some(own) = &mut self.unacknowledged else { return Ok(()) };
        let limits = outboxes.numbered_limits();
        let fits = |outbox: &Outbox<_>, waiting: &Unwritten| {
            outbox.has_room(limits, waiting.bytes() + bytes)
        };
        if !fits(&self.outbox, &own.unwritten) {
            let (count, before) = (self.outbox.len(), self.outbox.bytes());
            self.outbox.drop_expired(now);
            own.unwritten.discard(self.outbox.taken());
            outboxes.release(count - self.outbox.len(), before - self.outbox.bytes());
        }
        if !fits(&self.outbox, &own.unwritten) {
            return Err(DeliverError::TooSlow);
        }
        let has_room = outboxes.has_room_for_numbered(bytes, self.backlog().bytes());
        has_room.then_some(()).ok_or(DeliverError::Unavailable(Unavailable::Busy))
    }

    /// Responds to the sender of a message that was held. Returns what is due now.
    pub(super) fn respond_later(&mut self, progress: Progress, responder: Responder) -> Vec<Due> {
        let response = Held::Response(progress, responder);
        let response = match &mut self.unacknowledged {
            Some(unacknowledged) => unacknowledged.protection.hold(response),
            None => Some(response),
        };
        response.and_then(|response| self.respond(response)).into_iter().collect()
    }

    pub(super) fn is_suspended(&self) -> bool {
        self.unacknowledged.as_ref().is_some_and(|own| own.suspended_at.is_some())
    }

    /// `None` if the client cannot return to the connection.
    pub(super) fn session(&self, now: Instant) -> Option<Session> {
        let unacknowledged = self.unacknowledged.as_ref()?;
        let protection = &unacknowledged.protection;
        let standby = protection.standby().filter(|_| protection.is_protected());
        Some(Session {
            away: unacknowledged.suspended_at.map(|since| now.saturating_duration_since(since)),
            unacknowledged: unacknowledged.messages.len(),
            standby: standby.map(|standby| standby.node),
        })
    }

    pub(super) fn on_acknowledged(&mut self, outboxes: &Outboxes, number: u64) {
        let Some(unacknowledged) = &mut self.unacknowledged else { return };
        let messages = &mut unacknowledged.messages;
        let before = messages.len();
        messages.on_acknowledged(number);
        outboxes.keep(before, messages.len());
        unacknowledged.send(|| Record::Acknowledged(number));
    }

    /// Returns the callers that wait for more than that their message is accepted.
    pub(super) fn suspend(
        &mut self,
        now: Instant,
        outboxes: &Outboxes,
    ) -> Vec<(Responder, Unfinished)> {
        if let Some(unacknowledged) = &mut self.unacknowledged {
            unacknowledged.suspended_at.get_or_insert(now);
        }
        self.empty_outbox(outboxes)
    }

    pub(super) fn resume(&mut self, now: Instant, outboxes: &Outboxes) {
        let Some(unacknowledged) = &mut self.unacknowledged else { return };
        unacknowledged.suspended_at = None;
        let held = unacknowledged.protection.held().find_map(|held| match held {
            Held::Message(number) => Some(*number),
            Held::Response(..) => None,
        });
        let last = held.map_or(u64::MAX, |first| first - 1);
        let messages = &mut unacknowledged.messages;
        let before = messages.len();
        for message in messages.resend(now, last) {
            queue_numbered(
                &mut self.outbox,
                &mut unacknowledged.unwritten,
                outboxes,
                message,
                None,
            );
        }
        outboxes.keep(before, messages.len());
    }

    /// The connection has ended. Returns the callers that still wait.
    pub(super) fn empty(&mut self, outboxes: &Outboxes) -> Vec<(Responder, Unfinished)> {
        if let Some(copy) = self.copy.take() {
            outboxes.keep(copy.size().0, 0);
        }
        let mut unfinished = self.empty_outbox(outboxes);
        if let Some(mut unacknowledged) = self.unacknowledged.take() {
            unacknowledged.send(|| Record::End);
            outboxes.keep(unacknowledged.messages.len(), 0);
            let held = unacknowledged.protection.release().into_iter();
            unfinished.extend(held.filter_map(|held| match held {
                Held::Message(_) => None,
                Held::Response(_, responder) => Some((responder, Unfinished::NotSent)),
            }));
        }
        unfinished
    }

    /// The bytes that wait for the client, if this node owns the connection.
    pub(super) fn backlog(&self) -> Backlog {
        let (kept, shared) = self.unacknowledged.as_ref().map_or((0, 0), |own| {
            (own.messages.len(), own.messages.bytes().max(own.unwritten.bytes()))
        });
        Backlog { own: cost(self.outbox.len() + kept, self.outbox.bytes()), shared: shared as u64 }
    }

    /// Returns the next message to write.
    pub(super) fn take_message(&mut self, now: Instant) -> Option<Message> {
        let (message, taken) = (self.outbox.take(now), self.outbox.taken());
        let numbered = self.unacknowledged.as_mut().and_then(|own| own.unwritten.take(taken));
        message.map(|message| numbered.unwrap_or(message))
    }

    fn empty_outbox(&mut self, outboxes: &Outboxes) -> Vec<(Responder, Unfinished)> {
        self.unacknowledged.iter_mut().for_each(|own| own.unwritten = Unwritten::default());
        outboxes.release(self.outbox.len(), self.outbox.bytes());
        self.outbox.close().collect()
    }

    // ---- with a standby ----

    pub(super) fn protection(&self) -> Option<&Protection<Held>> {
        self.unacknowledged.as_ref().map(|unacknowledged| &unacknowledged.protection)
    }

    /// Sends a copy to a standby. Returns the number of its first record, and a receiver that is notified once the standby has
    /// joined the topics. `None` if the connection has another standby, or is closing.
    pub(super) fn copy_to(
        &mut self,
        link: &Arc<StandbyLink>,
        connection: ConnectionId,
        [context, state]: [Bytes; 2],
    ) -> Option<(u64, oneshot::Receiver<()>)> {
        let is_over = self.is_over();
        let unacknowledged = self.unacknowledged.as_mut()?;
        if is_over || !unacknowledged.protection.is_alone() {
            return None;
        }
        let (now, messages) = (Instant::now(), &unacknowledged.messages);
        let keys = self.recent.iter().flat_map(|recent| recent.iter());
        let copy = Record::Copy(Box::new(CopyRecord {
            context,
            state,
            last: messages.iter().next().map_or(messages.last(), |(first, ..)| first - 1),
            received: unacknowledged.received.iter().collect(),
            keys: keys.map(|(key, print, at)| (key, print, now.duration_since(at))).collect(),
        }));
        unacknowledged.link = Some((link.clone(), connection));
        let first = unacknowledged.protection.begin(link.standby, 1 + messages.len() as u64);
        let copied = link.ask(Numbered { connection, number: first, record: copy });
        for (record_number, (number, frame, expires_at)) in (first + 1..).zip(messages.iter()) {
            let (frame, publication, key) = (frame.clone(), None, None);
            let message = MessageRecord { number, frame, expires_at, publication, key };
            let record = Record::Message(Box::new(message));
            link.send(Numbered { connection, number: record_number, record });
        }
        Some((first, copied))
    }

    /// Tells the standby, if there is one.
    pub(super) fn send(&mut self, record: impl FnOnce() -> Record) {
        if let Some(unacknowledged) = &mut self.unacknowledged {
            unacknowledged.send(record);
        }
    }

    /// Tells the standby, if there is one. The receiver is notified when it has done what the record asks for.
    pub(super) fn ask(&mut self, record: Record) -> Option<oneshot::Receiver<()>> {
        let unacknowledged = self.unacknowledged.as_mut()?;
        let number = match record {
            Record::HandOver => unacknowledged.protection.hand_over(),
            _ => unacknowledged.protection.next_record(),
        };
        let (number, (link, connection)) = (number?, unacknowledged.link.as_ref()?);
        Some(link.ask(Numbered { connection: *connection, number, record }))
    }

    /// Something has happened to the standby.
    pub(super) fn on_standby(
        &mut self,
        outboxes: &Outboxes,
        event: impl FnOnce(&mut Protection<Held>) -> Next<Held>,
    ) -> (Vec<Due>, Option<Change>) {
        let Some(unacknowledged) = &mut self.unacknowledged else { return (Vec::new(), None) };
        let Next { effects, change } = event(&mut unacknowledged.protection);
        let mut due = Vec::new();
        for effect in effects {
            match effect {
                Held::Message(number) => self.write(outboxes, number),
                response @ Held::Response(..) => due.extend(self.respond(response)),
            }
        }
        (due, change)
    }

    /// Another node owns the connection.
    pub(super) fn on_moved(&mut self) -> Vec<Due> {
        self.close_request = Some(CloseCause::Moved);
        let Some(unacknowledged) = &mut self.unacknowledged else { return Vec::new() };
        let cancelled = unacknowledged.protection.on_moved().into_iter();
        let response = |Cancelled { effect, may_be_known }| match (effect, may_be_known) {
            (Held::Message(_), _) => None,
            (Held::Response(_, responder), true) => Some((responder, Err(DeliverError::Unknown))),
            (Held::Response(_, responder), false) => Some((responder, Err(DeliverError::MOVED))),
        };
        cancelled.filter_map(response).collect()
    }

    fn write(&mut self, outboxes: &Outboxes, number: u64) {
        let Some(unacknowledged) = &mut self.unacknowledged else { return };
        let message =
            unacknowledged.messages.get(number).filter(|_| unacknowledged.suspended_at.is_none());
        if let Some((frame, expires_at)) = message {
            queue_numbered(
                &mut self.outbox,
                &mut unacknowledged.unwritten,
                outboxes,
                (number, frame),
                expires_at,
            );
        }
    }

    fn respond(&mut self, response: Held) -> Option<Due> {
        let Held::Response(progress, responder) = response else { return None };
        match progress {
            Progress::Accepted => Some((responder, Ok(CommandResult::Done))),
            // The client is away. The message is kept, but may expire or be lost.
            _ if self.is_suspended() => Some((responder, Err(DeliverError::Unknown))),
            progress => {
                let responder = self.outbox.wait(self.outbox.last(), progress, responder)?;
                Some((responder, Ok(CommandResult::Done)))
            }
        }
    }

    // ---- as the standby ----

    /// Returns false if this node does not accept records for the connection: an earlier one is missing, or it takes the
    /// connection over.
    pub(super) fn accept_record(&mut self, number: u64) -> bool {
        self.copy.as_mut().is_some_and(|copy| copy.accept_record(number))
    }

    /// The owner has numbered a message.
    pub(super) fn on_numbered(
        &mut self,
        now: Instant,
        outboxes: &Outboxes,
        message: MessageRecord,
    ) {
        let MessageRecord { number, frame, expires_at, publication, key } = message;
        let Some(copy) = &mut self.copy else { return };
        let before = copy.size().0;
        copy.on_numbered(now, outboxes.unacknowledged, number, publication, (frame, expires_at));
        outboxes.keep(before, copy.size().0);
        if let Some((key, fingerprint)) = key {
            self.recent.get_or_insert_default().on_accepted(now, key, fingerprint, KEPT);
        }
    }

    pub(super) fn on_acknowledged_at_owner(&mut self, outboxes: &Outboxes, number: u64) {
        let Some(copy) = &mut self.copy else { return };
        let before = copy.size().0;
        copy.on_acknowledged(number);
        outboxes.keep(before, copy.size().0);
    }

    pub(super) fn is_copy(&self) -> bool {
        self.copy.is_some()
    }

    /// This node owns the connection now.
    pub(super) fn take_over(&mut self, now: Instant, outboxes: &Outboxes) {
        let Some(copy) = self.copy.take() else { return };
        let before = copy.size().0;
        let (messages, received) = copy.take_over(now, outboxes.unacknowledged);
        outboxes.keep(before, messages.len());
        if !messages.is_recoverable() {
            self.close_request = Some(CloseCause::Unacknowledged);
        }
        let suspended_at = Some(now);
        let unacknowledged = Unacknowledged { messages, received, suspended_at, ..<_>::default() };
        self.unacknowledged = Some(Box::new(unacknowledged));
        self.is_shut = false;
    }
}

/// The payload of the frame is counted already.
fn queue_numbered(
    outbox: &mut Outbox<Responder>,
    unwritten: &mut Unwritten,
    outboxes: &Outboxes,
    (number, frame): (u64, &SharedFrame),
    expires_at: Option<Instant>,
) -> Position {
    outboxes.hold(1, 0);
    let position = outbox.push_always(Message::binary(Bytes::new()), expires_at);
    unwritten.push(position, number, frame.clone());
    position
}

impl Unacknowledged {
    fn send(&mut self, record: impl FnOnce() -> Record) {
        if let Some((link, connection)) = &self.link
            && let Some(number) = self.protection.next_record()
        {
            link.send(Numbered { connection: *connection, number, record: record() });
        }
    }
}
