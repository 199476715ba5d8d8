//! The messages of a *reliable* client at the *owner*, the node that serves its connection.
//!
//! A reliable client acknowledges numbered messages, and can resume its connection on a new socket.
//! The connection may have a *standby*: another node with a copy of it, which can take it over. The
//! owner keeps that copy current by sending it *records*. A *swap* is a takeover by a standby that
//! already has the client's socket, and has relayed it to the owner so far.
//!
//! Invariants:
//!
//! * A numbered message is kept until it is acknowledged or expires, also while the client has no
//!   socket. It is written again when the client resumes.
//! * Unless it expires, a message is never dropped unnoticed: its sender gets an error and can
//!   repeat it, or the client is closed.
//! * If the connection has a standby, a message is *held* until the standby has it. Only then does
//!   it enter the *outbox*, the queue for the socket.

use std::time::Instant;

use bytes::Bytes;
use posthorn_types::ids::NodeId;
use posthorn_types::message::outcome::{DeliverError, Outcome};
use posthorn_types::message::publication::ReceivedPublications;
use posthorn_types::message::websocket::Message;
use posthorn_types::queues::outbox::{Outbox, OutboxPosition, Progress, WAITERS_MAX};

use crate::copies::protection::Protection;
use crate::copies::replication::{HeldEffect, Replication};
use crate::copies::standby::Standby;
use crate::copies::unreplicated_ack::Acknowledgement;
use crate::effects::Effects;
use crate::messages::awaited::AwaitedMessage;
use crate::messages::budget::{Budget, ClientBacklog, PayloadShare, cost};
use crate::messages::resend::{PushOutcome, ResendBuffer, ResendLimits};
use crate::queues::unwritten::Unwritten;
use crate::record::{MessageRecord, Record};

/// Where an accepted message is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Queued {
    /// The message is at this position of the outbox.
    At(OutboxPosition),
    /// The message waits until the standby has it.
    Held,
    /// The message waits elsewhere, for example for the client to resume.
    Kept,
}

/// How far a drain is in moving the connection away. It never goes back. The module `departure` has
/// the steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Departure {
    None,
    Begun,
    RejectsPosts,
}

/// The part of a session that only the owner of a reliable client's connection has.
pub(crate) struct Owner<R> {
    /// The messages that the client has not acknowledged.
    pub(crate) messages: ResendBuffer,
    /// The frames of the numbered messages that are in the outbox.
    pub(crate) unwritten: Unwritten,
    /// The publishes that the connection has already handled, to detect duplicates.
    pub(crate) received: ReceivedPublications,
    /// Since when the client has had no socket.
    pub(crate) suspended_at: Option<Instant>,
    /// The state of the replication to the standby. `None` until the connection first gets one.
    pub(crate) replication: Option<Box<Replication<R>>>,
    /// Whether the connection always has a standby.
    pub(crate) wants_standby: bool,
    /// The number of the takeover that has brought the connection to this node, or 0 if it began
    /// here.
    pub(crate) takeover: u64,
    /// The other node that has the client's socket, and relays it to this node.
    pub(crate) relay: Option<NodeId>,
    /// Whether the client has kept its socket in a swap, but no task writes to it yet.
    pub(crate) awaits_socket: bool,
    /// When a swap has brought the connection to this node.
    pub(crate) swapped_at: Option<Instant>,
    pub(crate) departure: Departure,
    /// Whether a drain closes the client's present socket.
    pub(crate) is_socket_drained: bool,
    /// Whether the client has not resumed yet since a takeover, or since it has lost a socket that
    /// was relayed or on its way in a swap.
    pub(crate) expects_client: bool,
    /// The callers that wait until the expected client has resumed.
    pub(crate) early_callers: Vec<(Progress, R)>,
    /// The publishers that have begun to wait during the departure. They get `MOVED` after it.
    pub(crate) late_publishers: Vec<R>,
}

impl<R> Default for Owner<R> {
    fn default() -> Owner<R> {
        Owner {
            messages: ResendBuffer::default(),
            unwritten: Unwritten::default(),
            received: ReceivedPublications::default(),
            suspended_at: None,
            replication: None,
            wants_standby: false,
            takeover: 0,
            relay: None,
            awaits_socket: false,
            swapped_at: None,
            departure: Departure::None,
            is_socket_drained: false,
            expects_client: false,
            early_callers: Vec::new(),
            late_publishers: Vec::new(),
        }
    }
}

/// A message that has no number yet.
pub(crate) struct NewMessage {
    pub(crate) record: MessageRecord,
    /// Whether its sender learns that it was rejected, and can repeat it for that client alone.
    pub(crate) is_repeatable: bool,
    /// How much of the payload counts for this client in the node's memory budget.
    pub(crate) share: PayloadShare,
}

impl<R> Owner<R> {
    /// Creates the owner's state from a copy, at a takeover. Except after a swap, the client has no
    /// socket yet.
    pub(crate) fn from_standby(
        now: Instant,
        standby: Standby,
        limits: ResendLimits,
        outbox: &mut Outbox<R>,
        out: &mut Effects<R>,
    ) -> Owner<R> {
        // In a swap, the former owner may keep a copy and become the standby. It then needs a
        // record of each message that `take_over` numbers below.
        let mut replication = None;
        if standby.swap.as_ref().is_some_and(|swap| swap.keeps_copy) {
            let mut to_former_owner = Box::<Replication<R>>::default();
            to_former_owner.protection =
                Protection::swapped(standby.owner, standby.messages.last_record());
            replication = Some(to_former_owner);
        }
        let (messages, received) = standby.messages.take_over(now, limits, |message| {
            let Some(replication) = &mut replication else { return };
            let held = HeldEffect::Message(message.number);
            replication.send(|| Record::Message(Box::new(message)), out);
            replication.protection.hold(held);
        });

        let mut owner =
            Owner { messages, received, replication, suspended_at: Some(now), ..Owner::default() };
        owner.expects_client = true;
        if let Some(swap) = standby.swap {
            *outbox = Outbox::after(swap.position);
            owner.resume(now, swap.written, outbox);
            owner.awaits_socket = true;
            owner.swapped_at = Some(now);
        }
        owner
    }

    /// The number of the last message that was written to the socket. `None` if the outbox is not
    /// idle, or a held response will wait for the socket.
    pub(crate) fn last_written(&self, outbox: &Outbox<R>) -> Option<u64> {
        let written = self.first_held().map_or(self.messages.last(), |first| first - 1);
        if outbox.is_idle() && !self.holds_waiting_caller() { Some(written) } else { None }
    }

    /// Whether a caller that will wait for the socket is not in the outbox yet.
    pub(crate) fn holds_waiting_caller(&self) -> bool {
        let mut held = self.protection().into_iter().flat_map(Protection::held);
        !self.early_callers.is_empty()
            || held.any(|effect| {
                matches!(effect, HeldEffect::Response(Progress::Written | Progress::Answered, _))
            })
    }

    pub(crate) fn protection(&self) -> Option<&Protection<HeldEffect<R>>> {
        self.replication.as_ref().map(|replication| &replication.protection)
    }

    /// Numbers a message, replicates it, and queues it unless it must be held.
    ///
    /// After an error, `messages` may be unrecoverable. Then the client must be closed, because it
    /// would miss the message without noticing.
    pub(crate) fn push(
        &mut self,
        now: Instant,
        outbox: &mut Outbox<R>,
        budget: &Budget,
        NewMessage { record: mut message, is_repeatable, share }: NewMessage,
        out: &mut Effects<R>,
    ) -> Result<Queued, DeliverError> {
        let MessageRecord { ref frame, expires_at, publication, .. } = message;
        if let Some(id) = publication.filter(|id| self.received.has_received(now, *id)) {
            // The connection has got this publish before: from the former owner, or with the same
            // idempotency key.
            self.received.on_received(now, id);
            return Ok(Queued::Kept);
        }

        match self.check_capacity(now, outbox, budget, frame.bytes(), share) {
            Ok(()) => (),
            Err(error) if is_repeatable => return Err(error),
            // The sender cannot repeat the message, so the client would miss it. After this, the
            // push below fails.
            Err(_) => self.messages.overflow(),
        }
        let limits = budget.limits.unacknowledged;
        let PushOutcome::Sent(number) = self.messages.push(now, limits, frame.clone(), expires_at)
        else {
            return Err(DeliverError::TooSlow);
        };
        if let Some(id) = publication {
            self.received.on_received(now, id);
        }

        if let Some(replication) = &mut self.replication {
            message.number = number;
            // Send the client's last acknowledgement along.
            message.acknowledged = replication.unreplicated_ack.take().unwrap_or_default();
            replication.send(|| Record::Message(Box::new(message)), out);
            let is_held = replication.protection.hold(HeldEffect::Message(number)).is_none();
            if is_held {
                return Ok(Queued::Held);
            }
        }
        Ok(self.enqueue(outbox, number).map_or(Queued::Kept, Queued::At))
    }

    /// Records that a publisher waits until the client acknowledges the message that was just
    /// numbered. The standby is told too, because the client may acknowledge it there after a
    /// takeover.
    pub(crate) fn on_awaited(&mut self, message: AwaitedMessage, out: &mut Effects<R>) {
        self.messages.awaited.push(message);
        if let Some(replication) = &mut self.replication {
            replication.send(|| Record::Awaited(Box::new(message)), out);
        }
    }

    /// Checks the limits that acknowledgements do not affect: those of the outbox and of the node's
    /// budget. If the outbox is full, first drops its expired messages.
    fn check_capacity(
        &mut self,
        now: Instant,
        outbox: &mut Outbox<R>,
        budget: &Budget,
        bytes: usize,
        share: PayloadShare,
    ) -> Outcome {
        let limits = budget.reliable_outbox_limits();
        if !outbox.has_capacity(limits, self.unwritten.bytes() + bytes) {
            outbox.drop_expired(now);
            self.unwritten.discard(outbox.taken());
            if !outbox.has_capacity(limits, self.unwritten.bytes() + bytes) {
                return Err(DeliverError::TooSlow);
            }
        }

        if !budget.has_capacity_for_charged(share.bytes_of(bytes), self.backlog(outbox).bytes()) {
            return Err(DeliverError::BUSY);
        }
        Ok(())
    }

    /// The memory of the messages that wait for the client.
    pub(crate) fn backlog(&self, outbox: &Outbox<R>) -> ClientBacklog {
        ClientBacklog {
            unshared: cost(outbox.len() + self.messages.len(), outbox.bytes()),
            shared: self.messages.bytes().max(self.unwritten.bytes()) as u64,
        }
    }

    /// Responds to the sender of a held message, once the standby has the message and it has
    /// reached this `progress`.
    pub(crate) fn respond_after_replication(
        &mut self,
        outbox: &mut Outbox<R>,
        (progress, caller): (Progress, R),
        out: &mut Effects<R>,
    ) {
        let response = HeldEffect::Response(progress, caller);
        // `hold` gives the response back if it need not wait for the standby.
        let due = match &mut self.replication {
            Some(replication) => replication.protection.hold(response),
            None => Some(response),
        };
        self.release(outbox, due, out);
    }

    /// Performs effects that were held. The standby knows of them, or can no longer take over.
    pub(crate) fn release(
        &mut self,
        outbox: &mut Outbox<R>,
        held: impl IntoIterator<Item = HeldEffect<R>>,
        out: &mut Effects<R>,
    ) {
        for effect in held {
            match effect {
                HeldEffect::Message(number) => {
                    self.enqueue(outbox, number);
                    out.wakes |= self.suspended_at.is_none();
                }
                HeldEffect::Response(
                    progress @ (Progress::Written | Progress::Answered),
                    caller,
                ) if self.suspended_at.is_some() => {
                    if self.expects_client && self.early_callers.len() < WAITERS_MAX {
                        self.early_callers.push((progress, caller));
                    } else {
                        // The message is kept, but may expire or be lost.
                        out.respond(caller, Err(DeliverError::Unknown));
                    }
                }
                HeldEffect::Response(progress, caller) => {
                    // Effects are released in order, so the caller's message is no longer held.
                    self.wait_for_outbox(outbox, (progress, caller), out);
                    // `Answered` needs a Pong, so the connection's task must send a Ping.
                    out.wakes |= progress == Progress::Answered;
                }
            }
        }
    }

    /// Responds once the last message in the outbox has reached this `progress`. That covers all
    /// messages that are not held, unless an overflow has dropped them before they got there.
    pub(crate) fn wait_for_outbox(
        &self,
        outbox: &mut Outbox<R>,
        (progress, caller): (Progress, R),
        out: &mut Effects<R>,
    ) {
        if progress == Progress::Accepted || self.messages.is_recoverable() {
            out.respond_when(outbox, outbox.last(), progress, caller);
        } else {
            out.respond(caller, Err(DeliverError::Unknown));
        }
    }

    /// Forgets the messages up to `number`. Replicates the acknowledgement at once if that is
    /// urgent, and otherwise asks the caller to schedule that.
    pub(crate) fn on_acknowledged(
        &mut self,
        now: Instant,
        number: u64,
        limits: ResendLimits,
        out: &mut Effects<R>,
    ) {
        let messages_before = self.messages.len();
        let bytes_before = self.messages.bytes();
        self.messages.on_acknowledged(number);
        let acknowledgement = Acknowledgement {
            number: number.min(self.messages.last()),
            since: now,
            messages: messages_before - self.messages.len(),
            bytes: bytes_before - self.messages.bytes(),
        };

        let Some(replication) = &mut self.replication else { return };
        if acknowledgement.messages == 0 {
            return;
        }
        let is_urgent = replication.unreplicated_ack.add(acknowledgement, limits);
        if is_urgent {
            replication.replicate_ack(out);
        } else if !replication.unreplicated_ack.is_check_scheduled {
            replication.unreplicated_ack.is_check_scheduled = true;
            out.has_unreplicated_ack = true;
        }
    }

    /// Queues the unacknowledged messages with numbers above `written` for the client's new socket,
    /// except those that the standby does not have yet.
    pub(crate) fn resume(&mut self, now: Instant, written: u64, outbox: &mut Outbox<R>) {
        debug_assert!(!self.awaits_socket, "the outbox has messages for another socket");
        self.suspended_at = None;
        self.expects_client = false;
        self.is_socket_drained = false;
        let last_released = self.first_held().map_or(u64::MAX, |first| first - 1);
        let resent = self.messages.resend(now, last_released);
        let numbers = resent.map(|(number, _)| number).filter(|number| *number > written);
        for number in numbers.collect::<Vec<_>>() {
            self.enqueue(outbox, number);
        }
    }

    /// The number of the first message that waits until the standby has it.
    pub(crate) fn first_held(&self) -> Option<u64> {
        self.protection().into_iter().flat_map(Protection::held).find_map(|held| {
            let HeldEffect::Message(number) = held else { return None };
            Some(*number)
        })
    }

    /// Adds a numbered message to the outbox, and returns its position. Returns `None` if the
    /// client is away, or the message is no longer kept.
    fn enqueue(&mut self, outbox: &mut Outbox<R>, number: u64) -> Option<OutboxPosition> {
        if self.suspended_at.is_some() {
            return None;
        }
        let (frame, expires_at) = self.messages.get(number)?;
        // The outbox gets only a placeholder, so that the shared frame is not copied before it is
        // written.
        let position = outbox.push_always(Message::binary(Bytes::new()), expires_at);
        self.unwritten.push(position, number, frame.clone());
        Some(position)
    }
}
