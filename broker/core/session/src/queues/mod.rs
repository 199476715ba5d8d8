//! The queues of one client, and whether they still accept messages.
//!
//! Every client has an *outbox* with the messages for its socket. A *reliable* client can resume on
//! a new socket, so its messages are also numbered, and kept until it acknowledges them.
//!
//! The queues belong to a *session*, the state of one connection at one node. A reliable client's
//! connection can have two sessions: one at its *owner*, the node that serves it, and a copy at its
//! *standby*, the node that can take it over.
//!
//! Only the connection's task closes the connection. Others leave it a *close request* with a
//! cause. A cause is *planned* if the node can choose the moment, as in a drain. It is *final* if
//! it ends the session at once, and the queues are then *shut*: they accept no more messages.

pub(crate) mod owner;
mod unwritten;

use std::mem;
use std::sync::Arc;
use std::time::Instant;

use posthorn_types::close::CloseCause;
use posthorn_types::message::outcome::DeliverError;
use posthorn_types::message::publication::ReceivedPublications;
use posthorn_types::message::websocket::{Message, compact};
use posthorn_types::queues::outbox::{Outbox, OutboxPosition, Progress, Unfinished, WAITERS_MAX};

use crate::copies::protection::Protection;
use crate::copies::replication::{HeldEffect, ReplicatedProfile, Replication};
use crate::copies::standby::Standby;
use crate::effects::Effects;
use crate::messages::budget::{
    Budget, Charge, ClientBacklog, PayloadShare, SlowClientPolicy, cost,
};
use crate::messages::outgoing::WhenFull;
use crate::queues::owner::{Departure, NewMessage, Owner, Queued};
use crate::record::Record;

/// The outbound queues of one session. `R` identifies a caller that waits.
pub(crate) struct Queues<R> {
    pub(crate) outbox: Outbox<R>,
    pub(crate) role: SessionRole<R>,
    /// The session's part of the node's memory budget.
    pub(crate) charge: Charge,
    /// A request to close, which the connection's task has not taken yet.
    pub(crate) close_request: Option<CloseCause>,
    /// Whether the queues accept no more messages.
    pub(crate) is_shut: bool,
    pub(crate) is_closed_by_backend: bool,
    /// Whether a message has just been rejected, and the client must be closed for that.
    is_too_slow: bool,
}

/// The role of a session for its connection.
pub(crate) enum SessionRole<R> {
    /// The client is not reliable, so the connection ends with its socket.
    Simple,
    /// The client is reliable, and this node owns the connection.
    Owner(Box<Owner<R>>),
    /// The session is the copy of another node's connection. Its queues are always shut.
    Standby(Box<Standby>),
}

/// A message that a session has accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Accepted {
    pub queued: Queued,
    /// Whether it was accepted before, with the same idempotency key.
    pub is_repeated: bool,
}

/// A message that is neither numbered nor kept for a resume.
pub(crate) struct PlainMessage {
    pub(crate) message: Message,
    /// The part of the payload that counts for this client, if many clients share it.
    pub(crate) share: PayloadShare,
    pub(crate) expires_at: Option<Instant>,
    /// Whether messages are encoded for this client, for example in its protocol. That makes them
    /// larger, so its outbox has a higher limit.
    pub(crate) is_for_encoding: bool,
    pub(crate) when_full: WhenFull,
}

impl<R> Queues<R> {
    pub(crate) fn new(budget: &Arc<Budget>, is_reliable: bool) -> Queues<R> {
        Queues {
            outbox: Outbox::default(),
            role: if is_reliable {
                SessionRole::Owner(Box::default())
            } else {
                SessionRole::Simple
            },
            charge: Charge::new(budget),
            close_request: None,
            is_shut: false,
            is_closed_by_backend: false,
            is_too_slow: false,
        }
    }

    pub(crate) fn budget(&self) -> &Arc<Budget> {
        &self.charge.budget
    }

    /// Updates the session's charge to the node's budget: the size of the queues, plus
    /// `other_bytes`.
    pub(crate) fn update_charge(&mut self, other_bytes: u64) {
        let kept_count = match &self.role {
            SessionRole::Simple => 0,
            SessionRole::Owner(owner) => owner.messages.len(),
            SessionRole::Standby(standby) => {
                let (count, _bytes) = standby.messages.size();
                count
            }
        };
        let queued_bytes = cost(self.outbox.len() + kept_count, self.outbox.uncharged_bytes());
        self.charge.set(queued_bytes + other_bytes);
    }

    /// Adds a message to the outbox, if the outbox and the node's budget have capacity. After
    /// `TooSlow`, the session must call [`Queues::take_too_slow`].
    pub(crate) fn push_plain(
        &mut self,
        plain: PlainMessage,
    ) -> Result<OutboxPosition, DeliverError> {
        let PlainMessage { mut message, share, expires_at, is_for_encoding, when_full } = plain;
        let budget = &self.charge.budget;
        let bytes = message.payload.len();
        let mut limits = budget.limits.outbox;
        if is_for_encoding {
            limits.bytes_max = budget.limits.protocol_outbox_bytes_max;
        }
        let policy = budget.limits.slow_clients;
        let closes_on_gap = when_full == WhenFull::Close && policy != SlowClientPolicy::Refuse;
        if !self.outbox.has_capacity(limits, bytes) {
            self.is_too_slow = closes_on_gap || policy == SlowClientPolicy::Close;
            return Err(DeliverError::TooSlow);
        }

        let backlog = ClientBacklog::from_outbox(&self.outbox).bytes();
        // A payload that `is_charged` already counts in the node's budget, once for all clients.
        // A message whose rejection would close the client may use the same reserve.
        let has_capacity = if message.is_charged || closes_on_gap {
            budget.has_capacity_for_charged(share.bytes_of(bytes), backlog)
        } else {
            budget.has_capacity(bytes, backlog)
        };
        if !has_capacity {
            self.is_too_slow = closes_on_gap;
            return Err(if closes_on_gap { DeliverError::TooSlow } else { DeliverError::BUSY });
        }

        // A message that enters an empty outbox usually leaves at once, so it is not worth a
        // compact copy.
        if !message.is_charged && !self.outbox.is_empty() {
            message = Message::new(message.kind, compact(message.payload));
        }
        Ok(self.outbox.push_always(message, expires_at))
    }

    /// Returns `true` once after the client has become too slow to stay.
    pub(crate) fn take_too_slow(&mut self) -> bool {
        mem::take(&mut self.is_too_slow)
    }

    /// Numbers and queues a message for a reliable client. Closes a client that would miss the
    /// message without noticing.
    pub(crate) fn push_numbered(
        &mut self,
        now: Instant,
        message: NewMessage,
        out: &mut Effects<R>,
    ) -> Result<Queued, DeliverError> {
        let SessionRole::Owner(owner) = &mut self.role else { return Err(DeliverError::Gone) };
        let queued = owner.push(now, &mut self.outbox, &self.charge.budget, message, out);
        if !owner.messages.is_recoverable() {
            self.request_close(CloseCause::Unacknowledged, out);
        }
        queued
    }

    /// Responds to `caller`, the sender of a message that was just queued, once the message has
    /// reached this `progress`, such as being written.
    pub(crate) fn wait(
        &mut self,
        queued: Queued,
        progress: Progress,
        caller: R,
        out: &mut Effects<R>,
    ) {
        match (queued, &mut self.role) {
            // Only a publish gets here. If it waited for this socket, overlapping ones would delay
            // the move for ever.
            (_, SessionRole::Owner(owner))
                if owner.departure != Departure::None && progress != Progress::Accepted =>
            {
                if owner.late_publishers.len() < WAITERS_MAX {
                    owner.late_publishers.push(caller);
                } else {
                    out.respond(caller, Err(DeliverError::Unknown));
                }
            }
            (Queued::At(position), _) => {
                out.respond_when(&mut self.outbox, position, progress, caller);
                out.wakes = true;
            }
            // The message enters the outbox only once the standby has it.
            (Queued::Held, SessionRole::Owner(owner)) => {
                owner.respond_after_replication(&mut self.outbox, (progress, caller), out);
            }
            _ if progress == Progress::Accepted => out.respond(caller, Ok(())),
            // The client gets the message when it resumes, or has got it since.
            (Queued::Kept, SessionRole::Owner(owner)) => {
                owner.respond_after_replication(&mut self.outbox, (progress, caller), out);
            }
            // The message is kept, but not on its way to a socket.
            _ => out.respond(caller, Err(DeliverError::Unknown)),
        }
    }

    /// The memory of the messages that wait for the client.
    pub(crate) fn backlog(&self) -> ClientBacklog {
        match &self.role {
            SessionRole::Simple => ClientBacklog::from_outbox(&self.outbox),
            SessionRole::Owner(owner) => owner.backlog(&self.outbox),
            SessionRole::Standby(standby) => standby.backlog(),
        }
    }

    /// Empties the outbox because the socket is gone. The numbered messages are kept, so the client
    /// may still get them when it resumes.
    pub(crate) fn suspend(&mut self, now: Instant, out: &mut Effects<R>) {
        let callers = self.outbox.close().map(|(caller, _)| caller);
        if let SessionRole::Owner(owner) = &mut self.role {
            owner.suspended_at.get_or_insert(now);
            // A node that shuts down ends its relays, and their clients resume at once.
            owner.expects_client |= owner.relay.take().is_some();
            owner.expects_client |= mem::take(&mut owner.awaits_socket);
            owner.unwritten.discard(OutboxPosition::MAX);
            if owner.expects_client {
                // `Answered` covers each progress for which a caller can wait.
                owner.early_callers.extend(callers.map(|caller| (Progress::Answered, caller)));
                return;
            }
        }
        out.respond_to_all(callers, Err(DeliverError::Unknown));
    }

    // ---- the end ----

    /// Asks the connection's task to close the connection. Returns whether `cause` becomes the
    /// cause of the close.
    ///
    /// Usually the first cause wins. There are two exceptions:
    ///
    /// * A planned close gives way to one that discards the client's input.
    /// * Until the session is over, a cause that does not let the client resume replaces a pending
    ///   one.
    pub(crate) fn request_close(&mut self, cause: CloseCause, out: &mut Effects<R>) -> bool {
        // A planned close would wait for the client's last messages to be handled.
        if cause.stops_input() && self.close_request.as_ref().is_some_and(CloseCause::is_planned) {
            self.close_request = None;
        }
        let is_new_cause =
            !self.is_over() && (self.close_request.is_none() || !cause.is_resumable());
        if is_new_cause {
            self.is_closed_by_backend |=
                matches!(cause, CloseCause::ByBackend(_)) && !cause.is_for_missed_messages();
            self.close_request = Some(cause);
            out.wakes = true;
        } else if cause.stops_input() && self.standby().is_none() {
            // A connection that is already closing may still have messages for its backend. Pass
            // the cause on, so that the task discards them.
            self.close_request.get_or_insert(cause);
            out.wakes = true;
        }
        is_new_cause
    }

    /// Takes the pending request to close. If its cause is final, the queues are shut.
    pub(crate) fn take_close_request(&mut self) -> Option<CloseCause> {
        let cause = self.close_request.take()?;
        self.is_shut |= self.is_final(&cause);
        Some(cause)
    }

    /// Whether the queues are shut, or a final close is pending.
    pub(crate) fn is_over(&self) -> bool {
        self.is_shut || self.close_request.as_ref().is_some_and(|cause| self.is_final(cause))
    }

    /// Whether a close with this cause ends the session at once. A planned close does not, because
    /// it waits for replies. Nor does one after which a reliable client can resume.
    pub(crate) fn is_final(&self, cause: &CloseCause) -> bool {
        let can_resume = self.owner().is_some() && cause.is_resumable();
        !(cause.is_planned() || can_resume)
    }

    /// Drops all messages, and responds to their senders. Only the state of replication is kept,
    /// until the standby knows of the end.
    pub(crate) fn end(&mut self, profile: &mut impl ReplicatedProfile, out: &mut Effects<R>) {
        self.is_shut = true;
        let had_standby = self.protection().is_some();
        let for_publishers =
            if self.has_moved() { DeliverError::MOVED } else { DeliverError::Unknown };
        for (caller, unfinished) in self.outbox.close() {
            // A message that was never sent is lost, unless a standby continues the connection with
            // it.
            let is_lost = unfinished == Unfinished::NotSent && !had_standby;
            let error = if is_lost { DeliverError::Gone } else { DeliverError::Unknown };
            out.respond(caller, Err(error));
        }

        let SessionRole::Owner(owner) = &mut self.role else {
            self.role = SessionRole::Simple;
            return;
        };
        let early_callers = owner.early_callers.drain(..).map(|(_, caller)| caller);
        out.respond_to_all(early_callers, Err(DeliverError::Unknown));
        out.respond_to_all(owner.late_publishers.drain(..), Err(for_publishers));
        let mut replication = owner.replication.take();
        if let Some(replication) = &mut replication {
            // Fail the responses that were held back for the standby, and drop other held effects.
            for held in replication.protection.release_all() {
                let HeldEffect::Response(_, caller) = held else { continue };
                out.respond(caller, Err(DeliverError::Unknown));
            }
            replication.end(profile, None, out);
        }
        // Reset the owner, except for its replication and the number of its takeover.
        **owner = Owner { replication, takeover: owner.takeover, ..Owner::default() };
    }

    // ---- the role ----

    pub(crate) fn owner(&self) -> Option<&Owner<R>> {
        let SessionRole::Owner(owner) = &self.role else { return None };
        Some(owner)
    }

    pub(crate) fn standby(&self) -> Option<&Standby> {
        let SessionRole::Standby(standby) = &self.role else { return None };
        Some(standby)
    }

    /// The state of the connection's standby, or `None` if it has never had one.
    pub(crate) fn protection(&self) -> Option<&Protection<HeldEffect<R>>> {
        self.owner()?.protection()
    }

    pub(crate) fn is_suspended(&self) -> bool {
        self.owner().is_some_and(|owner| owner.suspended_at.is_some())
    }

    /// Whether a message in the outbox would reach a socket.
    pub(crate) fn is_reachable(&self) -> bool {
        !self.is_shut && !self.is_suspended()
    }

    /// Whether another node has taken the connection over.
    pub(crate) fn has_moved(&self) -> bool {
        self.protection().is_some_and(Protection::has_moved)
    }

    /// Sends a record, which updates the copy, if the connection has a standby.
    pub(crate) fn replicate(&mut self, record: impl FnOnce() -> Record, out: &mut Effects<R>) {
        if let Some(replication) = self.role.replication() {
            replication.send(record, out);
        }
    }
}

impl<R> SessionRole<R> {
    pub(crate) fn owner(&mut self) -> Option<&mut Owner<R>> {
        let SessionRole::Owner(owner) = self else { return None };
        Some(owner)
    }

    pub(crate) fn standby(&mut self) -> Option<&mut Standby> {
        let SessionRole::Standby(standby) = self else { return None };
        Some(standby)
    }

    /// The publishes that the connection has already handled. `None` if its client is not reliable.
    pub(crate) fn received(&mut self) -> Option<&mut ReceivedPublications> {
        match self {
            SessionRole::Simple => None,
            SessionRole::Owner(owner) => Some(&mut owner.received),
            SessionRole::Standby(standby) => Some(&mut standby.messages.received),
        }
    }

    pub(crate) fn replication(&mut self) -> Option<&mut Replication<R>> {
        self.owner()?.replication.as_deref_mut()
    }
}
