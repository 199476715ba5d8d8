//! The shared state of one connection: its queues of messages, its profile (user, groups, tags and
//! permissions), and its replication to another node.
//!
//! Each connection has a task that reads and writes its socket. Other tasks queue messages for the
//! client, or change its profile. A [`Session`] has all state that these tasks share. The
//! connection's task fetches its work with [`Session::take_work`], mainly from the *outbox*, the
//! queue of messages for the socket.
//!
//! A session outlives a socket if its client is *reliable*: the client acknowledges numbered
//! messages, and can *resume* the connection on a new socket. Such a session has one of two roles.
//! It is either the *owner's*, at the node that serves the connection, or a *copy* at the
//! *standby*, which is another node that can take the connection over. The owner keeps that copy up
//! to date with *records*, one for each change.
//!
//! A message is either a *post* to this connection, or is *published* to a topic, such as a group.
//! A topic can have a *history*, which stores its messages, and which the connection then
//! *follows*. A message of a history has a *mark* with its position there. These messages are
//! paced: they wait in *waitlists* until the client's *read window*, a limit for its unread bytes,
//! lets them through.
//!
//! No call waits or does I/O. Each adds its consequences to an [`Effects`], named `out`, which the
//! caller then performs. A caller that must wait leaves a value of the type `R`, and later gets it
//! back in the effects, with its outcome.
//!
//! The parts use each other in one direction. Each uses only those below it:
//!
//! | part | its state | job |
//! |---|---|---|
//! | `lib`, `closing`, `departure`, `moving`, `reading`, `swap` | [`Session`] | the calls, which join the parts |
//! | `encodings` | | the frames of each kind of client |
//! | `profile` | `Profile` | user, groups, tags and permissions |
//! | `histories` | `Follows` | reads histories as fast as the client takes them |
//! | `requests` | `PendingMessages`, `PendingClientRequests` | the client's requests and their responses |
//! | `queues` | `Queues` | the outbox, and the numbered messages of a reliable client |
//! | `copies` | `Replication`, `Standby` | the second copy, at the owner and at the other node |
//! | `effects`, `record` | | the results of a call |
//! | `messages`, `protocol` | `Budget` | encoded messages and their memory |

mod closing;
pub mod copies;
mod departure;
pub mod effects;
pub mod encodings;
pub mod histories;
pub mod messages;
mod moving;
pub mod profile;
pub mod protocol;
mod queues;
mod reading;
pub mod record;
pub mod requests;
pub mod swap;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Instant;

use posthorn_types::close::CloseCause;
use posthorn_types::limits::key_budget::KeyBudget;
use posthorn_types::message::history;
use posthorn_types::message::idempotency::{Fingerprint, IdempotencyKey, KeyUse, PostKeys};
use posthorn_types::message::outcome::{DeliverError, Outcome};
use posthorn_types::message::post::PostBody;
use posthorn_types::message::websocket::{COPIED_BYTES_MAX, Message, MessageVolume, Splice};
use posthorn_types::queues::outbox::{OutboxPosition, Progress};
use smallvec::SmallVec;

pub use crate::copies::replication::{QueuedEffect, StandbyEvent};
use crate::copies::standby::UNKNOWN_EVENTS_MAX;
use crate::effects::Effects;
use crate::histories::follows::Follows;
use crate::histories::pacing::{Checkpoint, Pacer};
use crate::histories::window::ReadWindow;
use crate::messages::budget::{Budget, ClientBacklog, PayloadShare};
use crate::messages::outgoing::{EncodedMessage, Outgoing};
pub use crate::moving::AppliedRecord;
use crate::profile::{GroupClientState, Profile};
use crate::protocol::{ClientRequest, Protocol};
pub use crate::queues::Accepted;
use crate::queues::owner::NewMessage;
pub use crate::queues::owner::Queued;
use crate::queues::{PlainMessage, Queues, SessionRole};
use crate::record::{MessageRecord, Record};
use crate::requests::pending_messages::PendingMessages;
use crate::requests::pending_requests::PendingClientRequests;
use crate::requests::responses::ClientResponses;

/// The size above which a message is preceded by an announcement of its size, so that the client
/// does not take the long wait for a dead connection. A message up to this size arrives before the
/// client gives up, even on a link of 4 kB/s.
///
/// Only clients with the *extensions*, Posthorn's optional additions to the protocol, get
/// announcements.
const UNANNOUNCED_BYTES_MAX: usize = 32 * 1024;

/// The shared state of one connection. `R` identifies a caller that waits.
pub struct Session<R> {
    pub profile: Profile,
    /// The client's messages that backends are handling.
    pub calls: PendingMessages<R>,
    queues: Queues<R>,
    /// The idempotency keys of recent posts.
    recent_keys: PostKeys<Queued>,
}

/// The work that has waited for a connection's task.
#[derive(Debug, Default)]
pub struct TaskWork {
    /// The volume of messages that backends have handled.
    pub handled: Option<MessageVolume>,
    /// The messages to write, in order.
    pub messages: SmallVec<Message, 1>,
    /// An edit that adds this client's own data, such as its sequence number, to the last of
    /// `messages`. That message is shared with other clients, and too large to copy. So the task
    /// must apply the edit while it writes the message.
    pub splice: Option<Box<Splice>>,
    /// A Ping to send directly after the messages. It names this position of the outbox, so its
    /// Pong shows how far the client has read.
    pub ping: Option<OutboxPosition>,
    /// Whether the task should limit the unsent bytes that the kernel buffers for the socket. This
    /// is set when the node cannot count on Pongs. Then only the speed at which the socket accepts
    /// writes shows how fast the client reads.
    pub limits_unsent: bool,
    /// A request to close the connection.
    pub close: Option<CloseCause>,
}

impl<R> Session<R> {
    /// Creates the session of a new connection. `client` is set for a client of a *hub*, the
    /// endpoint for client libraries that speak Web PubSub's protocols.
    pub fn new(budget: &Arc<Budget>, client: Option<GroupClientState>) -> Session<R> {
        let profile = Profile::new(client);
        let is_reliable = profile.protocol().is_some_and(Protocol::is_reliable);
        Session {
            profile,
            calls: PendingMessages::default(),
            queues: Queues::new(budget, is_reliable),
            recent_keys: PostKeys::default(),
        }
    }

    /// Updates the bytes that the queues count in the node's memory budget. Call this after the
    /// other methods, which change the queues.
    pub fn charge(&mut self) {
        let histories = self.profile.follows().map_or(0, Follows::cost);
        let responses =
            self.profile.pending_requests().map_or(0, PendingClientRequests::kept_bytes);
        self.queues.update_charge(histories + responses as u64);
    }

    /// Like `charge`, for the idempotency keys of posts and received publishes, which have a budget
    /// of their own.
    pub fn charge_keys(&mut self, budget: &KeyBudget, api: &Arc<str>) {
        self.recent_keys.charge(budget, api);
        if let Some(received) = self.queues.role.received() {
            received.charge_keys(budget, api);
        }
    }

    /// Drops the idempotency keys that are too old.
    pub fn expire_keys(&mut self, now: Instant) {
        self.recent_keys.expire(now);
        if let Some(received) = self.queues.role.received() {
            received.expire_keys(now);
        }
    }

    // ---- messages ----

    /// Queues a message for the client, unless a recent post had the same idempotency key.
    ///
    /// A standby's copy keeps a published message in case it takes over, but does not accept the
    /// message: it returns `Gone`.
    pub fn queue(
        &mut self,
        now: Instant,
        outgoing: &Outgoing<'_>,
        out: &mut Effects<R>,
    ) -> Result<Accepted, DeliverError> {
        // A closing connection accepts only two kinds of message, which may precede the Close
        // frame: responses to the client, and messages of histories that were accepted before the
        // close.
        let is_response = matches!(outgoing.post.body, PostBody::Encoded(_));
        if self.is_over() && !self.is_copy() && !is_response {
            let is_owed = outgoing.post.body.mark().is_some() && self.is_catching_up();
            if !is_owed {
                return Err(DeliverError::Gone);
            }
        }

        // Only a post, which has no topic, is checked against `recent_keys`.
        let mut key = None;
        if let (Some(post_key), None) = (outgoing.post.idempotency_key, outgoing.topic) {
            let fingerprint = outgoing.post.body.fingerprint();
            match self.recent_keys.look_up(now, post_key, fingerprint) {
                // A position in the outbox may be that of an earlier socket.
                KeyUse::Accepted(Queued::At(_)) if self.is_reliable() => {
                    return Ok(Accepted { queued: self.last_queued(), is_repeated: true });
                }
                KeyUse::Accepted(queued) => return Ok(Accepted { queued, is_repeated: true }),
                KeyUse::Conflict => return Err(DeliverError::KeyReused),
                KeyUse::Never => key = Some((post_key, fingerprint)),
            }
        }

        let queued = self.push(now, outgoing, key, out)?;
        if let Some((key, fingerprint)) = key {
            self.recent_keys.on_accepted(now, key, fingerprint, queued);
        }
        // The task has work only if the message is in the outbox.
        out.wakes |= matches!(queued, Queued::At(_));
        Ok(Accepted { queued, is_repeated: false })
    }

    /// Encodes a message, and adds it to the queue for its kind: of a history, plain, or numbered.
    fn push(
        &mut self,
        now: Instant,
        outgoing: &Outgoing<'_>,
        key: Option<(IdempotencyKey, Fingerprint)>,
        out: &mut Effects<R>,
    ) -> Result<Queued, DeliverError> {
        if outgoing.post.body.mark().is_some() {
            return self.pacer(now).ok_or(DeliverError::Gone)?.push(outgoing, out);
        }

        let Outgoing { publication, is_repeatable, when_full, .. } = *outgoing;
        let encoding = self.profile.encoding();
        let share = PayloadShare::OneOf(outgoing.sharers);
        let expires_at = outgoing.post.time_to_live.map(|time_to_live| now + time_to_live);
        let frame = match outgoing.encode(encoding, self.queues.budget()) {
            EncodedMessage::Numbered(frame) => frame,
            // A message without a number cannot be sent again later, so it needs a socket now.
            EncodedMessage::Plain(_) if !self.queues.is_reachable() => {
                return Err(DeliverError::Gone);
            }
            EncodedMessage::Plain(message) => {
                let is_for_encoding = encoding.is_some();
                let plain = PlainMessage { message, share, expires_at, is_for_encoding, when_full };
                let position = self.queues.push_plain(plain);
                self.close_if_too_slow(out);
                return position.map(Queued::At);
            }
        };

        // A copy must not number a published message, because the owner decides the numbers. It
        // only keeps the message.
        if let SessionRole::Standby(standby) = &mut self.queues.role
            && let Some(id) = publication
        {
            let limits = self.queues.charge.budget.limits.unacknowledged;
            standby.messages.on_published(now, limits, id, (frame, expires_at));
            return Err(DeliverError::Gone);
        }

        let record =
            MessageRecord { expires_at, publication, key, ..MessageRecord::from_frame(frame) };
        self.queues.push_numbered(now, NewMessage { record, is_repeatable, share }, out)
    }

    /// Responds to `caller`, the sender of a message that was just queued, once the message has
    /// reached this `progress`, such as being written to the socket.
    pub fn wait(&mut self, queued: Queued, progress: Progress, caller: R, out: &mut Effects<R>) {
        self.queues.wait(queued, progress, caller, out);
    }

    /// Returns a `Queued` with which `wait` waits for all messages that were queued so far.
    pub fn last_queued(&self) -> Queued {
        if self.is_reliable() { Queued::Held } else { Queued::At(self.queues.outbox.last()) }
    }

    /// The bytes that wait for the client, if this node owns the connection or is about to.
    pub fn backlog(&self) -> ClientBacklog {
        self.queues.backlog()
    }

    /// The bytes of the backlog, plus those of the messages in the waitlists.
    pub fn waiting_bytes(&self) -> u64 {
        self.backlog().bytes()
            + self.profile.follows().map_or(0, |follows| follows.waitlists.bytes())
    }

    /// Notes that the client has received all numbered messages up to `number`. Publishers may wait
    /// for the receipt of some of these messages. Returns the history positions of those messages.
    pub fn on_acknowledged(
        &mut self,
        now: Instant,
        number: u64,
        out: &mut Effects<R>,
    ) -> Vec<history::Position> {
        let limits = self.queues.budget().limits.unacknowledged;
        let Some(owner) = self.queues.role.owner() else { return Vec::new() };
        // A number beyond the last message proves no receipt. Numbers begin at 1, so 0 selects no
        // message.
        let received_up_to = if number <= owner.messages.last() { number } else { 0 };
        let arrived = owner.messages.awaited.take_until(received_up_to);
        owner.on_acknowledged(now, number, limits, out);
        if let Some(window) = self.window() {
            window.on_acknowledged(now, number);
        }
        self.serve_waitlists(now, out);
        arrived
    }

    // ---- the client's requests ----

    /// Notes a request of the client. From now on, a client that can resume gets a response to it,
    /// at any socket and any node.
    pub fn on_request(&mut self, request: &ClientRequest, out: &mut Effects<R>) {
        self.responses(out).on_request(request);
    }

    /// Queues the response to a request. If that fails, a client that can resume gets a short
    /// response instead, which only says whether the request has succeeded. Another is closed.
    pub fn respond(
        &mut self,
        now: Instant,
        request: &ClientRequest,
        response: Message,
        out: &mut Effects<R>,
    ) -> Outcome {
        let queued = self.responses(out).respond(now, request, response);
        self.close_if_too_slow(out);
        queued
    }

    /// Notes that a request of the client has succeeded, and must not be performed again.
    pub fn on_succeeded(&mut self, ack_id: u64, out: &mut Effects<R>) {
        self.profile.on_succeeded(ack_id);
        self.queues.replicate(|| Record::Succeeded(ack_id), out);
    }

    /// The requests of a reliable client that will still get a response.
    pub fn open_requests(&self) -> Vec<ClientRequest> {
        match self.profile.pending_requests() {
            Some(pending) if self.is_reliable() => pending.open_requests(),
            Some(_) | None => Vec::new(),
        }
    }

    /// Whether a request of a reliable client has no response yet, or an unwritten one. That can
    /// outlast the request's call, because a response may wait for the standby.
    pub fn owes_responses(&self) -> bool {
        self.profile.pending_requests().is_some_and(|pending| !pending.is_empty())
    }

    /// How often a standby has taken over because the owner has failed. Each time, the former owner
    /// may have performed requests of which the standby has no record.
    pub fn failovers(&self) -> u64 {
        // `events` numbers the connection's events for backends. Each such takeover skips
        // `UNKNOWN_EVENTS_MAX` numbers, which the former owner may have used.
        self.profile.events / UNKNOWN_EVENTS_MAX
    }

    // ---- for the connection's task ----

    /// Takes the work for the connection's task, with messages of about `bytes_max` in total.
    /// Returns `None` if there is none.
    ///
    /// `has_written` says that all messages taken so far were written to the socket.
    pub fn take_work(
        &mut self,
        now: Instant,
        has_written: bool,
        bytes_max: usize,
        out: &mut Effects<R>,
    ) -> Option<TaskWork> {
        if has_written {
            out.respond_to_all(self.queues.outbox.on_written(), Ok(()));
            if self.owes_responses() {
                self.responses(out).on_written();
            }
        }

        self.continue_move(now, out);
        // A closing connection may still owe the client messages of histories.
        self.continue_closing();
        // The task is already awake, so the messages that leave the waitlists need not wake it.
        let wakes = out.wakes;
        self.serve_waitlists(now, out);
        out.wakes = wakes;

        let mut work = TaskWork { handled: self.calls.take_handled(), ..TaskWork::default() };
        self.take_messages(now, bytes_max, &mut work);

        // With a `bytes_max` of 0, the task takes nothing to write, not even a Ping.
        if bytes_max > 0 {
            work.ping = work.ping.or_else(|| self.queues.outbox.poll_ping());
        }
        // If the client may resume, a close drops the outbox. So the task gets the close request
        // only after it has taken all messages, unless it takes no messages now.
        let must_empty_outbox_first = bytes_max > 0
            && !self.queues.outbox.is_empty()
            && self.is_reliable()
            && !self.is_over();
        if !must_empty_outbox_first {
            work.close = self.take_close_request();
        }

        let TaskWork { handled, messages, ping, close, .. } = &work;
        let has_work =
            handled.is_some() || !messages.is_empty() || ping.is_some() || close.is_some();
        if has_work { Some(work) } else { None }
    }

    /// Moves messages of about `bytes_max` in total from the outbox to `work`. Stops early after a
    /// message that needs more from the task: a splice, a Ping or a limit for the socket.
    fn take_messages(&mut self, now: Instant, bytes_max: usize, work: &mut TaskWork) {
        let mut bytes = 0;
        while bytes < bytes_max
            && work.splice.is_none()
            && let Some((mut message, splice, number)) = self.take_message(now)
        {
            // Apply the splice to a copy of a small message. Leave that of a large message to the
            // task.
            match splice {
                Some(splice) if message.payload.len() <= COPIED_BYTES_MAX => {
                    message = splice.apply(&message);
                }
                splice => work.splice = splice.map(Box::new),
            }
            if message.payload.len() > UNANNOUNCED_BYTES_MAX
                && self.profile.is_extended()
                && let Some(protocol) = self.profile.protocol()
            {
                work.messages.extend(protocol.announcement(message.payload.len()));
            }
            bytes += message.payload.len();
            work.messages.push(message);

            // A *checkpoint* is a point at which the read window must learn how far the client has
            // read.
            if let Some(checkpoint) = self.pacer(now).and_then(|mut pacer| pacer.on_taken(number)) {
                match checkpoint {
                    Checkpoint::Ping(position) => work.ping = Some(position),
                    Checkpoint::Socket => work.limits_unsent = true,
                }
                break;
            }
        }
    }

    /// Takes the next message from the outbox. Also returns the splice that adds this client's own
    /// data to it, if it needs one, and its sequence number, if it has one.
    fn take_message(&mut self, now: Instant) -> Option<(Message, Option<Splice>, Option<u64>)> {
        let message = self.queues.outbox.take(now);
        let position = self.queues.outbox.taken();
        let Some(owner) = self.queues.role.owner() else {
            return Some((message?, self.profile.take_splice(position), None));
        };
        // For a numbered message, the outbox has only a placeholder. The frame is in `unwritten`.
        match (owner.unwritten.take(position), message?) {
            (Some((number, frame)), _) => Some((
                frame.message().clone(),
                self.profile.protocol()?.number(&frame, number),
                Some(number),
            )),
            (None, plain) => Some((plain, None, None)),
        }
    }

    /// Takes the pending request to close the connection. If its cause is final, the session
    /// accepts no more messages.
    pub fn take_close_request(&mut self) -> Option<CloseCause> {
        self.queues.take_close_request()
    }

    /// Handles a Pong of the client, which repeats the outbox position in a Ping. Returns `false`
    /// if neither the outbox nor the read window has waited for that Pong.
    pub fn on_pong(
        &mut self,
        now: Instant,
        position: OutboxPosition,
        out: &mut Effects<R>,
    ) -> bool {
        let is_for_window = self.window().is_some_and(|window| window.on_pong(now, position));
        let Some(callers) = self.queues.outbox.on_pong(position) else { return is_for_window };
        out.respond_to_all(callers, Ok(()));
        true
    }

    /// The position in the last Ping of the read window, if that has no Pong yet. Any further Ping
    /// must name this position, because the client may respond only to the newest.
    pub fn pending_ping(&self) -> Option<OutboxPosition> {
        self.profile.follows()?.window.pending_ping()
    }

    /// Notes whether the task reads all that the client sends. If it does not, Pongs wait unread in
    /// the socket, and the read window cannot rely on them.
    pub fn set_listening(&mut self, now: Instant, is_listening: bool) {
        if let Some(window) = self.window() {
            window.set_listening(now, is_listening);
        }
    }

    /// Notes that the client has lost its socket or is about to, and may resume.
    pub fn suspend(&mut self, now: Instant, out: &mut Effects<R>) {
        if let Some(window) = self.window() {
            window.on_socket_lost();
        }
        self.responses(out).on_suspended();
        self.queues.suspend(now, out);
    }

    /// Notes that the client has a new socket, and queues the unacknowledged messages and the kept
    /// responses again.
    pub fn resume(&mut self, now: Instant) {
        if let Some(owner) = self.queues.role.owner() {
            // The new socket has not got any message yet.
            let last_written = 0;
            owner.resume(now, last_written, &mut self.queues.outbox);
            if let Some(pending) = self.profile.pending_requests_mut() {
                pending.on_resumed(&mut self.queues.outbox);
            }
        }
    }

    // ---- its state ----

    /// Whether the connection accepts no more messages. One whose client may resume still accepts
    /// them while its socket is closing.
    pub fn is_over(&self) -> bool {
        self.queues.is_over()
    }

    /// Whether the client can resume, and this node owns the connection.
    pub fn is_reliable(&self) -> bool {
        self.queues.owner().is_some()
    }

    /// Whether the client is reliable, and has no socket at the moment.
    pub fn is_suspended(&self) -> bool {
        self.queues.is_suspended()
    }

    /// Since when a reliable client has had no socket. `None` if it has one, or is not reliable.
    pub fn away_since(&self) -> Option<Instant> {
        self.queues.owner()?.suspended_at
    }

    /// Whether another node may have a copy, and so may have taken the connection over.
    pub fn had_standby(&self) -> bool {
        self.queues.protection().is_some()
    }

    /// Whether this is the standby's copy of another node's connection.
    pub fn is_copy(&self) -> bool {
        self.queues.standby().is_some()
    }

    // ---- its parts ----

    fn responses<'s>(&'s mut self, out: &'s mut Effects<R>) -> ClientResponses<'s, R> {
        ClientResponses { queues: &mut self.queues, requester: self.profile.as_requester(), out }
    }

    /// The part that passes messages of histories to the queues, or `None` if the connection
    /// follows no history or takes no more of these messages.
    fn pacer(&mut self, now: Instant) -> Option<Pacer<'_, R>> {
        self.profile.follows()?;
        let encoding = self.profile.encoding();
        Pacer::new(now, self.profile.follows_if_any()?, &mut self.queues, encoding)
    }

    /// Moves waiting messages of histories to the queues, as far as the client's window allows.
    fn serve_waitlists(&mut self, now: Instant, out: &mut Effects<R>) {
        if let Some(mut pacer) = self.pacer(now) {
            pacer.fill_window(out);
        }
    }

    fn window(&mut self) -> Option<&mut ReadWindow> {
        Some(&mut self.profile.follows_if_any()?.window)
    }
}
