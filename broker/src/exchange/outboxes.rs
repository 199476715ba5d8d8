//! Limits the memory of outbound queues: of each client, and of all clients of a node together.

use posthorn_core::connection::outbox::OutboxLimits;
use posthorn_core::pubsub::resend::ResendLimits;

use crate::config::node::{EdgeSettings, SlowClients};
use crate::striped_sum::StripedSum;

/// Overhead counted per message, so that many empty messages also reach the limit.
const MESSAGE_BYTES: u64 = 64;
/// Any client may have this much queued, even when the total limit is reached. So slow clients cannot block the others.
const ALLOWANCE_BYTES: u64 = 4096;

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

    /// Reserves room for messages that another limit has admitted.
    pub(super) fn hold(&self, messages: usize, payload_bytes: usize) {
        self.bytes.add(cost(messages, payload_bytes).cast_signed());
    }

    /// The messages of a queue have changed, within other limits: their number and total size.
    pub(super) fn resize(&self, before: (usize, usize), after: (usize, usize)) {
        self.hold(after.0, after.1);
        self.release(before.0, before.1);
    }

    /// Releases the room of messages that left a queue.
    pub(super) fn release(&self, messages: usize, payload_bytes: usize) {
        self.bytes.add(-cost(messages, payload_bytes).cast_signed());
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
