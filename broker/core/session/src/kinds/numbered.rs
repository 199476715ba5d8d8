//! Messages for a *reliable* client, which acknowledges them by their numbers. Its session outlives
//! the socket, so that the client can *resume* the connection on a new one.

use std::time::Instant;

use posthorn_types::message::frame::SharedFrame;
use posthorn_types::message::history;
use posthorn_types::message::idempotency::{Fingerprint, IdempotencyKey};
use posthorn_types::message::outcome::DeliverError;
use posthorn_types::message::websocket::{Message, Splice};
use posthorn_types::queues::outbox::OutboxPosition;

use crate::effects::Effects;
use crate::messages::budget::PayloadShare;
use crate::messages::outgoing::Outgoing;
use crate::queues::owner::NewMessage;
use crate::record::MessageRecord;
use crate::{Queued, Session};

impl<R> Session<R> {
    /// Gives a message its number, and keeps it until the client acknowledges it.
    pub(crate) fn push_numbered(
        &mut self,
        now: Instant,
        outgoing: &Outgoing<'_>,
        frame: SharedFrame,
        key: Option<(IdempotencyKey, Fingerprint)>,
        out: &mut Effects<R>,
    ) -> Result<Queued, DeliverError> {
        let Outgoing { publication, is_repeatable, .. } = *outgoing;
        let expires_at = outgoing.expires_at(now);
        let record =
            MessageRecord { expires_at, publication, key, ..MessageRecord::from_frame(frame) };
        let share = PayloadShare::OneOf(outgoing.sharers);
        self.queues.push_numbered(now, NewMessage { record, is_repeatable, share }, out)
    }

    /// Returns where a repeated post is, if its first attempt was queued at `first`.
    pub(crate) fn locate_repeated(&self, first: Queued) -> Queued {
        match first {
            // A position in the outbox may be that of an earlier socket.
            Queued::At(_) if self.is_reliable() => self.last_queued(),
            _ => first,
        }
    }

    /// Completes a message that has left the outbox at `position`. For a numbered message, the
    /// outbox has only a placeholder. Returns the same as `Session::take_message`.
    pub(crate) fn number_taken(
        &mut self,
        taken: Option<Message>,
        position: OutboxPosition,
    ) -> Option<(Message, Option<Splice>, Option<u64>)> {
        match (self.queues.role.owner()?.unwritten.take(position), taken?) {
            (Some((number, frame)), _) => Some((
                frame.message().clone(),
                self.profile.protocol()?.number(&frame, number),
                Some(number),
            )),
            (None, plain) => Some((plain, None, None)),
        }
    }

    /// Whether the task must take more messages before it gets a request to close. A close after
    /// which the client may resume would drop them.
    pub(crate) fn must_empty_outbox_before_close(&self) -> bool {
        !self.queues.outbox.is_empty() && self.is_reliable() && !self.is_over()
    }

    /// Returns a `Queued` with which `wait` waits for all messages that were queued so far.
    pub fn last_queued(&self) -> Queued {
        if self.is_reliable() { Queued::Held } else { Queued::At(self.queues.outbox.last()) }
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
}
