//! Limits the memory of outbound queues: of each client, and of all clients of a node together.

use std::sync::Arc;

use bytes::Bytes;
use posthorn_core::connection::message::Message;
use posthorn_core::connection::outbox::OutboxLimits;
use posthorn_core::protocol::web_pubsub::downstream::SharedFrame;
use posthorn_core::session::resend::ResendLimits;

use crate::config::node::{EdgeSettings, SlowClients};
use crate::striped_sum::StripedSum;

/// Overhead counted per message, so that many empty messages also reach the limit.
const MESSAGE_BYTES: u64 = 64;
/// Any client may have this much queued, even when the total limit is reached. So slow clients cannot block the others.
const ALLOWANCE_BYTES: u64 = 4096;
/// A client with a reliable subprotocol is closed if its message has no room. While it has less than this waiting, it may
/// use a reserve of a quarter beyond the total limit. So the clients that fill the node are closed first.
const SMALL_BACKLOG_BYTES: u64 = 256 * 1024;

/// Shared by all connections of a node.
#[derive(Debug)]
pub struct Outboxes {
    pub(super) limits: OutboxLimits,
    pub(super) slow_clients: SlowClients,
    /// For clients with a reliable subprotocol.
    pub(super) unacknowledged: ResendLimits,
    bytes_max: Option<u64>,
    bytes: StripedSum,
}

/// The limit for all outbound queues together is reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct NoRoom;

/// The bytes that wait for one client or several.
#[derive(Default, Clone, Copy)]
pub(super) struct Backlog {
    pub(super) own: u64,
    /// Payloads that the members of a group keep together.
    pub(super) shared: u64,
}

impl Backlog {
    pub(super) fn add(&mut self, other: Backlog) {
        self.own += other.own;
        self.shared = self.shared.max(other.shared);
    }

    pub(super) fn bytes(self) -> u64 {
        self.own + self.shared
    }
}

/// A payload that is counted once, for as long as any client keeps it.
struct Charged {
    payload: Bytes,
    outboxes: Arc<Outboxes>,
}

impl Outboxes {
    pub fn new(settings: &EdgeSettings) -> Outboxes {
        let limits = OutboxLimits {
            bytes_max: settings.outbox_bytes_max as usize,
            messages_max: settings.outbox_messages_max as usize,
        };
        let unacknowledged = ResendLimits {
            messages_max: settings.unacknowledged_messages_max as usize,
            bytes_max: settings.unacknowledged_bytes_max as usize,
        };
        let (slow_clients, bytes_max) = (settings.slow_clients, settings.outboxes_bytes_max.0);
        Outboxes { limits, slow_clients, unacknowledged, bytes_max, bytes: StripedSum::default() }
    }

    /// Whether only clients with few queued messages get more.
    pub(super) fn are_full(&self) -> bool {
        self.bytes_max.is_some_and(|max| self.bytes() >= max)
    }

    /// How much clients with this backlog use of the room that the others leave them, from 0 to 1.
    pub(super) fn fullness(&self, backlog: u64) -> f64 {
        let room = self.bytes_max.map(|max| max.saturating_sub(self.bytes()) + backlog + 1);
        room.map_or(0.0, |room| backlog as f64 / room as f64)
    }

    /// Bytes queued for all clients.
    pub fn bytes(&self) -> u64 {
        self.bytes.total().max(0).cast_unsigned()
    }

    /// Reserves room for a message of this size. The tuple is the number and the payload bytes of the messages already queued for
    /// the client.
    pub(super) fn reserve(
        &self,
        payload: usize,
        (messages, payload_bytes): (usize, usize),
    ) -> Result<(), NoRoom> {
        let is_allowed = cost(messages + 1, payload_bytes + payload) <= ALLOWANCE_BYTES;
        let has_room = |max| self.bytes() + cost(1, payload) <= max;
        if is_allowed || self.bytes_max.is_none_or(has_room) {
            self.hold(1, payload);
            Ok(())
        } else {
            Err(NoRoom)
        }
    }

    /// Whether a client with a reliable subprotocol, for which `backlog` bytes wait, may keep a message of this size. Its payload
    /// is counted already.
    pub(super) fn has_room_for_numbered(&self, bytes: usize, backlog: u64) -> bool {
        let reserve = |max| if backlog < SMALL_BACKLOG_BYTES { max / 4 } else { 0 };
        let has_room = |max: u64| self.bytes() <= max.saturating_add(reserve(max));
        backlog + cost(1, bytes) <= ALLOWANCE_BYTES || self.bytes_max.is_none_or(has_room)
    }

    /// The limits for the queue of a client with a reliable subprotocol. The client's acknowledgements do not free this room.
    pub(super) fn numbered_limits(&self) -> OutboxLimits {
        OutboxLimits {
            bytes_max: self.limits.bytes_max.saturating_add(self.unacknowledged.bytes_max),
            messages_max: self.limits.messages_max.saturating_add(self.unacknowledged.messages_max),
        }
    }

    /// The same frame, whose payload is counted until its last clone is dropped.
    pub(super) fn charge(self: &Arc<Outboxes>, frame: &SharedFrame) -> SharedFrame {
        let Message { payload, .. } = frame.message();
        self.hold(0, payload.len());
        frame.with_payload(Bytes::from_owner(Charged {
            payload: payload.clone(),
            outboxes: self.clone(),
        }))
    }

    /// Reserves room for messages that another limit has admitted.
    pub(super) fn hold(&self, messages: usize, payload_bytes: usize) {
        self.bytes.add(cost(messages, payload_bytes).cast_signed());
    }

    /// The number of messages that are kept for a client has changed. Their payloads are [charged](Outboxes::charge).
    pub(super) fn keep(&self, before: usize, after: usize) {
        self.bytes.add(cost(after, 0).cast_signed() - cost(before, 0).cast_signed());
    }

    /// Releases the room of messages that left a queue.
    pub(super) fn release(&self, messages: usize, payload_bytes: usize) {
        self.bytes.add(-cost(messages, payload_bytes).cast_signed());
    }
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.payload
    }
}

impl Drop for Charged {
    fn drop(&mut self) {
        self.outboxes.release(0, self.payload.len());
    }
}

pub(super) fn cost(messages: usize, payload_bytes: usize) -> u64 {
    messages as u64 * MESSAGE_BYTES + payload_bytes as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::values::Limit;

    #[test]
    fn the_total_size_of_outbound_queues_is_limited() {
        let outboxes_bytes_max = Limit(Some(10_000));
        let settings = EdgeSettings { outboxes_bytes_max, ..EdgeSettings::default() };
        let outboxes = Outboxes::new(&settings);
        assert_eq!(outboxes.reserve(9000, (0, 0)), Ok(()));
        assert_eq!(outboxes.reserve(9000, (0, 0)), Err(NoRoom));
        assert_eq!(outboxes.bytes(), 9064, "a rejected message reserves nothing");
        assert!(outboxes.fullness(9064) > 0.9 && outboxes.fullness(64) < 0.1);
        // Empty messages count, too. Each client has an allowance.
        for waiting in 0..64 {
            assert_eq!(outboxes.reserve(0, (waiting, 0)), Ok(()), "{waiting}");
        }
        assert_eq!(outboxes.reserve(0, (64, 0)), Err(NoRoom));
        assert_eq!(outboxes.reserve(1, (0, 0)), Ok(()), "another client");
        outboxes.release(1, 9000);
        assert_eq!(outboxes.reserve(0, (64, 0)), Ok(()));
        outboxes.release(66, 1);
        assert_eq!(outboxes.bytes(), 0);
    }
}
