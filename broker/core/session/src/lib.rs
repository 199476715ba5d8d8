//! The shared state of one connection: its queues of messages, and its profile (user, groups, tags
//! and permissions).
//!
//! Each connection has a task that reads and writes its socket. Other tasks add messages for the
//! client with [`Session::queue`]. The connection's task fetches its work with
//! [`Session::take_work`], mainly from the *outbox*, the queue of messages for the socket.
//!
//! This file handles *plain* messages, which go straight to the outbox. `kinds` has the others.
//!
//! No call waits or does I/O. Each adds its consequences to an [`Effects`], named `out`, which the
//! caller then performs. A caller that must wait leaves a value of the type `R`, and later gets it
//! back in the effects, with its outcome.
//!
//! The parts use each other in one direction. Each uses only those below it:
//!
//! | part | its state | job |
//! |---|---|---|
//! | `lib`, `kinds`, `closing`, `departure`, `moving`, `reading`, `responding`, `swap` | [`Session`] | the calls, which join the parts |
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
mod kinds;
pub mod messages;
mod moving;
pub mod profile;
pub mod protocol;
mod queues;
mod reading;
pub mod record;
pub mod requests;
mod responding;
pub mod swap;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Instant;

use posthorn_types::close::CloseCause;
use posthorn_types::limits::key_budget::KeyBudget;
use posthorn_types::message::idempotency::{Fingerprint, IdempotencyKey, KeyUse, PostKeys};
use posthorn_types::message::outcome::DeliverError;
use posthorn_types::message::websocket::{COPIED_BYTES_MAX, Message, MessageVolume, Splice};
use posthorn_types::queues::outbox::{OutboxPosition, Progress};
use smallvec::SmallVec;

pub use crate::copies::replication::{QueuedEffect, StandbyEvent};
use crate::effects::Effects;
use crate::histories::follows::Follows;
use crate::histories::pacing::Checkpoint;
use crate::messages::budget::{Budget, ClientBacklog, PayloadShare};
use crate::messages::outgoing::{EncodedMessage, Outgoing};
pub use crate::moving::AppliedRecord;
use crate::profile::{GroupClientState, Profile};
use crate::protocol::Protocol;
pub use crate::queues::Accepted;
pub use crate::queues::owner::Queued;
use crate::queues::{PlainMessage, Queues};
use crate::requests::pending_messages::PendingMessages;
use crate::requests::pending_requests::PendingClientRequests;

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
    /// Creates the session of a new connection. `client` is `None` for a plain client.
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
    pub fn queue(
        &mut self,
        now: Instant,
        outgoing: &Outgoing<'_>,
        out: &mut Effects<R>,
    ) -> Result<Accepted, DeliverError> {
        if self.is_over() && !self.accepts_after_close(outgoing) {
            return Err(DeliverError::Gone);
        }

        // Only a post, which has no topic, is checked against `recent_keys`.
        let mut key = None;
        if let (Some(post_key), None) = (outgoing.post.idempotency_key, outgoing.topic) {
            let fingerprint = outgoing.post.body.fingerprint();
            match self.recent_keys.look_up(now, post_key, fingerprint) {
                KeyUse::Accepted(first) => {
                    return Ok(Accepted { queued: self.locate_repeated(first), is_repeated: true });
                }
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

    /// Decides the kind of a message, and passes it to the function for that kind.
    fn push(
        &mut self,
        now: Instant,
        outgoing: &Outgoing<'_>,
        key: Option<(IdempotencyKey, Fingerprint)>,
        out: &mut Effects<R>,
    ) -> Result<Queued, DeliverError> {
        if outgoing.post.body.mark().is_some() {
            return self.push_from_history(now, outgoing, out);
        }
        let encoding = self.profile.encoding();
        match outgoing.encode(encoding, self.queues.budget()) {
            EncodedMessage::Plain(message) => {
                let plain = PlainMessage {
                    message,
                    share: PayloadShare::OneOf(outgoing.sharers),
                    expires_at: outgoing.expires_at(now),
                    is_for_encoding: encoding.is_some(),
                    when_full: outgoing.when_full,
                };
                self.push_plain(plain, out)
            }
            EncodedMessage::Numbered(frame) if self.is_copy() => {
                self.push_to_copy(now, outgoing, frame)
            }
            EncodedMessage::Numbered(frame) => self.push_numbered(now, outgoing, frame, key, out),
        }
    }

    /// Adds a message to the outbox. It cannot be sent again later, so it needs a socket now.
    fn push_plain(
        &mut self,
        plain: PlainMessage,
        out: &mut Effects<R>,
    ) -> Result<Queued, DeliverError> {
        if !self.queues.is_reachable() {
            return Err(DeliverError::Gone);
        }
        let position = self.queues.push_plain(plain);
        self.close_if_too_slow(out);
        position.map(Queued::At)
    }

    /// Responds to `caller`, the sender of a message that was just queued, once the message has
    /// reached this `progress`, such as being written to the socket.
    pub fn wait(&mut self, queued: Queued, progress: Progress, caller: R, out: &mut Effects<R>) {
        self.queues.wait(queued, progress, caller, out);
    }

    /// The bytes that wait for the client, if this node owns the connection or is about to.
    pub fn backlog(&self) -> ClientBacklog {
        self.queues.backlog()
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

        self.release_held_messages(now, out);

        let mut work = TaskWork { handled: self.calls.take_handled(), ..TaskWork::default() };
        self.take_messages(now, bytes_max, &mut work);

        // With a `bytes_max` of 0, the task takes nothing to write, not even a Ping.
        if bytes_max > 0 {
            work.ping = work.ping.or_else(|| self.queues.outbox.poll_ping());
        }
        if bytes_max == 0 || !self.must_empty_outbox_before_close() {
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
        if self.is_reliable() {
            return self.number_taken(message, position);
        }
        Some((message?, self.profile.take_splice(position), None))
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

    /// Whether the connection accepts no more messages.
    pub fn is_over(&self) -> bool {
        self.queues.is_over()
    }
}
