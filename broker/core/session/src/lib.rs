//! All state of one connection that other tasks than its own can change: its queues, its profile, and its standby.
//!
//! A [`Session`] outlives a socket if its client is reliable. Then it has one of two roles: the owner's, or a copy at the
//! standby. Every call returns its [`Effects`], and none waits.

pub mod acks;
mod answers;
pub mod awaited;
pub mod budget;
mod closing;
pub mod consents;
mod copied_messages;
mod early;
pub mod effects;
pub mod encodings;
pub mod follows;
mod lanes;
pub mod login;
mod moving;
pub mod outgoing;
pub mod owed;
mod owner;
mod pacing;
pub mod pending_messages;
pub mod permit;
pub mod profile;
pub mod protection;
pub mod protocol;
pub mod reading;
pub mod record;
mod replication;
pub mod resend;
mod standby;
pub mod sweep;
#[cfg(test)]
mod tests;
pub mod unanswered;
pub mod untold;
mod unwritten;
mod window;

use std::sync::Arc;
use std::time::Instant;

use posthorn_types::connection::CloseCause;
use posthorn_types::connection::message::{COPIED_BYTES_MAX, Message, Splice, Volume};
use posthorn_types::connection::outbox::{Outbox, Position, Progress, Unfinished};
use posthorn_types::connection::recent::{Fingerprint, IdempotencyKey, PostKeys, Seen};
use posthorn_types::limits::key_budget::KeyBudget;
use posthorn_types::message::content::Content;
use posthorn_types::message::history;
use posthorn_types::message::outcome::{DeliverError, Outcome};
use posthorn_types::message::post::{Body, Post};
use posthorn_types::message::publication::Received;
use smallvec::SmallVec;

use crate::budget::{Backlog, Budget, Charge, cost};
use crate::closing::Closing;
use crate::effects::Effects;
use crate::lanes::Lanes;
use crate::outgoing::{Encoded, Outgoing};
use crate::owner::Owner;
pub use crate::owner::Queued;
use crate::pacing::Pacer;
use crate::pending_messages::Calls;
use crate::profile::{Client, Profile};
use crate::protocol::Protocol;
use crate::record::{MessageRecord, Record};
use crate::replication::{Held, Replication};
pub use crate::replication::{InOrder, StandbyEvent};
pub use crate::standby::Applied;
use crate::standby::Standby;
use crate::window::Window;

/// A message of this size arrives within a client's patience, even on a link of 4 kB/s.
const UNANNOUNCED_BYTES_MAX: usize = 32 * 1024;

/// `R` identifies a caller that waits.
pub struct Session<R> {
    pub profile: Profile,
    pub calls: Calls<R>,
    outbox: Outbox<R>,
    recent: PostKeys<Queued>,
    close_request: Option<CloseCause>,
    is_shut: bool,
    role: Role<R>,
    charge: Charge,
}

enum Role<R> {
    /// The connection ends with its socket.
    Simple,
    Owner(Box<Owner<R>>),
    /// `is_shut` is set, too.
    Standby(Box<Standby>),
}

/// A message that a session has accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Accepted {
    pub queued: Queued,
    /// It was accepted before, with the same idempotency key.
    pub is_repeated: bool,
}

/// Work that waited for a connection's task.
#[derive(Debug, Default)]
pub struct Work {
    /// The volume of messages that backends have handled.
    pub handled: Option<Volume>,
    pub messages: SmallVec<[Message; 1]>,
    /// Must be applied to the last message, which is too large to copy.
    pub splice: Option<Splice>,
    /// A Ping to send directly after the messages.
    pub ping: Option<Position>,
    /// Only the socket shows how fast the client reads. So the kernel should take little that it cannot send.
    pub limits_unsent: bool,
    pub close: Option<CloseCause>,
}

impl<R> Session<R> {
    pub fn new(budget: &Arc<Budget>, client: Option<Client>) -> Session<R> {
        let profile = Profile::new(client);
        let is_reliable = profile.protocol().is_some_and(Protocol::is_reliable);
        Session {
            profile,
            calls: Calls::default(),
            outbox: Outbox::default(),
            recent: PostKeys::default(),
            close_request: None,
            is_shut: false,
            role: if is_reliable { Role::Owner(Box::default()) } else { Role::Simple },
            charge: Charge::new(budget),
        }
    }

    /// Counts the queues in the node's budget. Call this after other calls.
    pub fn charge(&mut self) {
        let (kept, answers) = match &self.role {
            Role::Simple => (0, 0),
            Role::Owner(owner) => (owner.messages.len(), owner.unanswered.kept_bytes()),
            Role::Standby(standby) => (standby.messages.size().0, standby.unanswered.kept_bytes()),
        };
        let early =
            self.profile.follows().map_or(0, |follows| follows.early.cost() + follows.lanes.cost());
        self.charge
            .set(cost(self.outbox.len() + kept, self.outbox.uncharged_bytes() + answers) + early);
    }

    /// Counts the idempotency keys in the node's budget for them. Call this after other calls.
    pub fn charge_keys(&mut self, budget: &KeyBudget, api: &Arc<str>) {
        self.recent.charge(budget, api);
        self.role.received().into_iter().for_each(|received| received.charge_keys(budget, api));
    }

    pub fn expire_keys(&mut self, now: Instant) {
        self.recent.expire(now);
        self.role.received().into_iter().for_each(|received| received.expire_keys(now));
    }

    // ---- messages ----

    /// The only way into the client's queues. A copy keeps published messages, but does not accept them.
    pub fn queue(
        &mut self,
        now: Instant,
        outgoing: &Outgoing<'_>,
        out: &mut Effects<R>,
    ) -> Result<Accepted, DeliverError> {
        // Answers to the client may still precede the Close frame.
        let is_answer = matches!(outgoing.post.body, Body::Encoded(_));
        let is_owed = || outgoing.post.body.mark().is_some() && self.is_catching_up();
        if self.is_over() && !self.is_copy() && !is_answer && !is_owed() {
            return Err(DeliverError::Gone);
        }
        let mut key = None;
        if let (Some(used), None) = (outgoing.post.idempotency_key, outgoing.topic) {
            let fingerprint = outgoing.post.body.fingerprint();
            match self.recent.look_up(now, used, fingerprint) {
                Seen::Accepted(queued) => return Ok(Accepted { queued, is_repeated: true }),
                Seen::Otherwise => return Err(DeliverError::KeyReused),
                Seen::Never => key = Some((used, fingerprint)),
            }
        }
        let queued = self.push(now, outgoing, key, out)?;
        if let Some((key, fingerprint)) = key {
            self.recent.on_accepted(now, key, fingerprint, queued);
        }
        out.wakes |= matches!(queued, Queued::At(_));
        Ok(Accepted { queued, is_repeated: false })
    }

    fn push(
        &mut self,
        now: Instant,
        outgoing: &Outgoing<'_>,
        key: Option<(IdempotencyKey, Fingerprint)>,
        out: &mut Effects<R>,
    ) -> Result<Queued, DeliverError> {
        if let Body::Typed(content @ Content { mark: Some(mark), .. }) = &outgoing.post.body {
            let encoded = outgoing.encode(self.profile.encoding(), &self.charge.budget);
            let mut pacer = Pacer::of(self, now).ok_or(DeliverError::Gone)?;
            return pacer.push((mark.position.topic, content), encoded, outgoing.sharers, out);
        }
        let (budget, publication) = (&self.charge.budget, outgoing.publication);
        let expires_at = outgoing.post.time_to_live.map(|time_to_live| now + time_to_live);
        let is_reachable = !self.is_shut && !self.is_suspended();
        match (outgoing.encode(self.profile.encoding(), budget), &mut self.role, publication) {
            (Encoded::Plain(message), ..) if is_reachable => {
                self.push_plain(message, outgoing.sharers, expires_at, out).map(Queued::At)
            }
            (Encoded::Numbered(frame), Role::Owner(owner), _) => {
                let record = MessageRecord {
                    number: 0,
                    frame,
                    expires_at,
                    publication,
                    key,
                    position: None,
                    acknowledged: 0,
                };
                let Outgoing { is_repeatable, sharers, .. } = *outgoing;
                let message = owner::NewMessage { record, is_repeatable, sharers };
                let queued = owner.push(now, &mut self.outbox, budget, message, out);
                if !owner.messages.is_recoverable() {
                    self.request_close(CloseCause::Unacknowledged, out);
                }
                queued
            }
            (Encoded::Numbered(frame), Role::Standby(standby), Some(id)) => {
                let limits = budget.limits.unacknowledged;
                standby.messages.on_published(now, limits, id, (frame, expires_at));
                Err(DeliverError::Gone)
            }
            _ => Err(DeliverError::Gone),
        }
    }

    fn push_plain(
        &mut self,
        message: Message,
        sharers: usize,
        expires_at: Option<Instant>,
        out: &mut Effects<R>,
    ) -> Result<Position, DeliverError> {
        let (budget, bytes) = (&self.charge.budget, message.payload.len());
        let mut limits = budget.limits.outbox;
        if self.profile.encoding().is_some() {
            limits.bytes_max = budget.limits.protocol_outbox_bytes_max;
        }
        if !self.outbox.has_room(limits, bytes) {
            if budget.limits.closes_slow_clients {
                self.catch_up(&CloseCause::TooSlow, &mut None);
                self.request_close(CloseCause::TooSlow, out);
            }
            return Err(DeliverError::TooSlow);
        }
        let backlog = Backlog::of(&self.outbox).bytes();
        let has_room = match message.is_charged {
            true => budget.has_room_for_charged(bytes / sharers, backlog),
            false => budget.has_room(bytes, backlog),
        };
        has_room.then(|| self.outbox.push_always(message, expires_at)).ok_or(DeliverError::BUSY)
    }

    /// Answers the sender of a message that was just queued, once it has come this far.
    pub fn wait(&mut self, queued: Queued, progress: Progress, caller: R, out: &mut Effects<R>) {
        match (queued, &mut self.role) {
            (Queued::At(position), _) => {
                out.answer_all(self.outbox.wait(position, progress, caller), Ok(()));
                out.wakes = true;
            }
            (Queued::Held, Role::Owner(owner)) => {
                owner.wait(&mut self.outbox, (progress, caller), out);
            }
            _ if progress == Progress::Accepted => out.answer(caller, Ok(())),
            // The message may expire, or be lost with this node.
            _ => out.answer(caller, Err(DeliverError::Unknown)),
        }
    }

    /// Stands for all messages so far in [`Session::wait`].
    pub fn last_queued(&self) -> Queued {
        if self.is_reliable() { Queued::Held } else { Queued::At(self.outbox.last()) }
    }

    /// The bytes that wait for the client, if this node owns the connection or is about to.
    pub fn backlog(&self) -> Backlog {
        match &self.role {
            Role::Simple => Backlog::of(&self.outbox),
            Role::Owner(owner) => owner.backlog(&self.outbox),
            Role::Standby(standby) => standby.backlog(),
        }
    }

    /// The backlog, and the messages of histories that wait for their turn.
    pub fn waiting_bytes(&self) -> u64 {
        self.backlog().bytes() + self.profile.follows().map_or(0, |follows| follows.lanes.bytes())
    }

    /// The client has received all numbered messages up to this one. Returns the awaited ones that have thereby arrived.
    pub fn on_acknowledged(
        &mut self,
        now: Instant,
        number: u64,
        out: &mut Effects<R>,
    ) -> Vec<history::Position> {
        let Role::Owner(owner) = &mut self.role else { return Vec::new() };
        // A number that no message has proves nothing.
        let proven = if number <= owner.messages.last() { number } else { 0 };
        let arrived = owner.messages.awaited.take_until(proven);
        owner.on_acknowledged(now, number, self.charge.budget.limits.unacknowledged, out);
        self.window().into_iter().for_each(|window| window.on_acknowledged(now, number));
        self.serve_lanes(now, out);
        arrived
    }

    /// A request of the client has succeeded, and must not be performed again.
    pub fn on_succeeded(&mut self, ack_id: u64, out: &mut Effects<R>) {
        self.profile.on_succeeded(ack_id);
        if let Some(replication) = self.role.replication() {
            replication.send(|| Record::Succeeded(ack_id), out);
        }
    }

    // ---- for the connection's task ----

    /// Takes all work, with messages of about `bytes_max` in total. The request to close follows the last message, unless
    /// `bytes_max` is 0. `has_written` tells that all messages taken so far were written to the socket.
    pub fn take_work(
        &mut self,
        now: Instant,
        has_written: bool,
        bytes_max: usize,
        out: &mut Effects<R>,
    ) -> Option<Work> {
        if has_written {
            out.answer_all(self.outbox.on_written(), Ok(()));
            let written = self.outbox.taken();
            self.with_unanswered(out, |unanswered, tell| unanswered.on_written(written, tell));
        }
        self.continue_closing();
        // The task is awake.
        let wakes = out.wakes;
        self.serve_lanes(now, out);
        out.wakes = wakes;
        let mut work = Work { handled: self.calls.take_handled(), ..Work::default() };
        let mut bytes = 0;
        while bytes < bytes_max
            && work.splice.is_none()
            && let Some((mut message, splice, number)) = self.take_message(now)
        {
            match splice {
                Some(splice) if message.payload.len() <= COPIED_BYTES_MAX => {
                    message = splice.apply(&message);
                }
                splice => work.splice = splice,
            }
            if message.payload.len() > UNANNOUNCED_BYTES_MAX
                && let Some(protocol) =
                    self.profile.protocol().filter(|_| self.profile.is_extended())
            {
                work.messages.extend(protocol.announcement(message.payload.len()));
            }
            bytes += message.payload.len();
            work.messages.push(message);
            if Pacer::of(self, now).is_some_and(|mut pacer| pacer.on_taken(number, &mut work)) {
                break;
            }
        }
        if bytes_max > 0 {
            work.ping = work.ping.or_else(|| self.outbox.poll_ping());
        }
        if bytes_max == 0 || self.outbox.is_empty() {
            work.close = self.take_close_request();
        }
        let Work { handled, messages, ping, close, .. } = &work;
        let is_any = handled.is_some() || !messages.is_empty() || ping.is_some() || close.is_some();
        is_any.then_some(work)
    }

    /// With its sequence number, if it has one.
    fn take_message(&mut self, now: Instant) -> Option<(Message, Option<Splice>, Option<u64>)> {
        let (message, taken) = (self.outbox.take(now), self.outbox.taken());
        let Role::Owner(owner) = &mut self.role else {
            return Some((message?, self.profile.take_splice(taken), None));
        };
        match (owner.unwritten.take(taken), message?) {
            (Some((number, frame)), _) => Some((
                frame.message().clone(),
                self.profile.protocol()?.number(&frame, number),
                Some(number),
            )),
            (None, plain) => Some((plain, None, None)),
        }
    }

    pub fn take_close_request(&mut self) -> Option<CloseCause> {
        let cause = self.close_request.take()?;
        self.is_shut |= self.is_final(&cause);
        Some(cause)
    }

    /// The client sent a Pong. Returns false if it answers none of the numbered Pings.
    pub fn on_pong(&mut self, now: Instant, position: Position, out: &mut Effects<R>) -> bool {
        let is_for_window = self.window().is_some_and(|window| window.on_pong(now, position));
        self.outbox.on_pong(position).map(|due| out.answer_all(due, Ok(()))).is_some()
            || is_for_window
    }

    /// A further Ping must name this position, because the client may answer only that one.
    pub fn unanswered_ping(&self) -> Option<Position> {
        self.profile.follows()?.window.unanswered_ping()
    }

    /// Whether the task reads all that the client sends, and so gets Pongs at once.
    pub fn set_listening(&mut self, now: Instant, is_listening: bool) {
        self.window().into_iter().for_each(|window| window.set_listening(now, is_listening));
    }

    fn window(&mut self) -> Option<&mut Window> {
        self.profile.follows()?;
        Some(&mut self.profile.follows_mut().window)
    }

    /// The client has lost its socket or is about to, and may return.
    pub fn suspend(&mut self, now: Instant, out: &mut Effects<R>) {
        if let Role::Owner(owner) = &mut self.role {
            owner.suspended_at.get_or_insert(now);
            owner.unwritten.discard(Position::MAX);
        }
        self.window().into_iter().for_each(Window::on_socket_lost);
        self.with_unanswered(out, |unanswered, tell| unanswered.on_suspended(tell));
        // The messages are kept, so the client may still get them.
        out.answer_all(self.outbox.close().map(|(caller, _)| caller), Err(DeliverError::Unknown));
    }

    /// The client has returned.
    pub fn resume(&mut self, now: Instant) {
        if let Role::Owner(owner) = &mut self.role {
            owner.resume(now, &mut self.outbox);
        }
    }

    // ---- the end ----

    /// Asks the connection's task to close it. Only the first cause counts, unless the client could return after it.
    pub fn close(&mut self, now: Instant, cause: CloseCause, out: &mut Effects<R>) -> bool {
        let mut closing_message = match (&cause, self.profile.encoding()) {
            (CloseCause::ByBackend(frame), Some(protocol)) => protocol.closing_message(frame),
            _ => None,
        };
        if self.is_final(&cause) {
            self.catch_up(&cause, &mut closing_message);
        }
        if let Some(message) = closing_message.filter(|_| !self.is_catching_up()) {
            // A client that does not read misses it.
            let _ = self.queue(now, &Outgoing::for_one(&Post::from(Body::Encoded(message))), out);
        }
        if matches!(cause, CloseCause::Fenced | CloseCause::CutOff) {
            self.abandon_requests(out);
        }
        self.request_close(cause, out)
    }

    fn request_close(&mut self, cause: CloseCause, out: &mut Effects<R>) -> bool {
        let counts = !self.is_over() && (self.close_request.is_none() || !cause.is_recoverable());
        if counts {
            (self.close_request, out.wakes) = (Some(cause), true);
        }
        counts
    }

    /// Whether the connection accepts no more messages. If its client may return, it does so while it is closing.
    pub fn is_over(&self) -> bool {
        self.is_shut || self.close_request.as_ref().is_some_and(|cause| self.is_final(cause))
    }

    fn is_final(&self, cause: &CloseCause) -> bool {
        !self.is_reliable() || !cause.is_recoverable()
    }

    /// For a session that is over: answers with `outcome` once no other node can continue it, or that one does.
    pub fn when_ended(&mut self, caller: R, outcome: Outcome, out: &mut Effects<R>) {
        let Role::Owner(owner) = &mut self.role else { return out.answer(caller, outcome) };
        let Some(replication) = &mut owner.replication else { return out.answer(caller, outcome) };
        let released = replication.end(&mut self.profile, Some((caller, outcome)), out);
        owner.release(&mut self.outbox, released, out);
    }

    /// The connection has ended at this node. Drops its messages, and answers their senders.
    pub fn end(&mut self, out: &mut Effects<R>) {
        self.is_shut = true;
        if self.profile.follows().is_some() {
            let follows = self.profile.follows_mut();
            (follows.closing, follows.lanes) = (Closing::Idle, Lanes::default());
        }
        let had_standby = self.had_standby();
        for (caller, unfinished) in self.outbox.close() {
            // The standby may continue the connection, with the message.
            let is_lost = unfinished == Unfinished::NotSent && !had_standby;
            out.answer(
                caller,
                Err(if is_lost { DeliverError::Gone } else { DeliverError::Unknown }),
            );
        }
        let Role::Owner(owner) = &mut self.role else { return self.role = Role::Simple };
        let mut replication = owner.replication.take();
        if let Some(replication) = &mut replication {
            for held in replication.protection.release() {
                let Held::Answer(_, caller) = held else { continue };
                out.answer(caller, Err(DeliverError::Unknown));
            }
            replication.end(&mut self.profile, None, out);
        }
        **owner = Owner { replication, takeover: owner.takeover, ..Owner::default() };
    }

    /// Whether the client can return, and this node owns the connection.
    pub fn is_reliable(&self) -> bool {
        self.owner().is_some()
    }

    pub fn is_suspended(&self) -> bool {
        self.owner().is_some_and(|owner| owner.suspended_at.is_some())
    }

    /// Whether another node may have a copy, and so may have taken the connection over.
    pub fn had_standby(&self) -> bool {
        self.owner().is_some_and(|owner| owner.replication.is_some())
    }

    pub fn is_copy(&self) -> bool {
        matches!(self.role, Role::Standby(_))
    }

    fn owner(&self) -> Option<&Owner<R>> {
        let Role::Owner(owner) = &self.role else { return None };
        Some(owner)
    }
}

impl<R> Role<R> {
    fn received(&mut self) -> Option<&mut Received> {
        match self {
            Role::Simple => None,
            Role::Owner(owner) => Some(&mut owner.received),
            Role::Standby(standby) => Some(&mut standby.messages.received),
        }
    }

    fn replication(&mut self) -> Option<&mut Replication<R>> {
        let Role::Owner(owner) = self else { return None };
        owner.replication.as_deref_mut()
    }
}
