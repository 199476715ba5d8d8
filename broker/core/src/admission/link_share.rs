//! Admits the publishes of one API for other cells while its links have room.
//!
//! A link sees a publish only after a while, for example once a history has stored it. So new publishes also count here. They do
//! so only briefly, because an answer that waits for a slow client or a failed node says nothing about the link.
//!
//! Clients do not repeat a message that fails. So theirs also count until they are answered, and wait while another cell is slow.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use posthorn_cluster::cell_link::Room;

use crate::admission::Ticket;

const COUNTED_MAX: Duration = Duration::from_millis(500);
/// A call on a link has at least this much beside its content.
const OVERHEAD_BYTES: usize = 32;
const UNANSWERED_BYTES_MIN: usize = 256 * 1024;

#[derive(Default)]
pub(super) struct LinkShare {
    charges: BTreeMap<Ticket, Charge>,
    bytes: usize,
    /// The bytes of the unanswered messages of clients, and their sum.
    of_clients: BTreeMap<Ticket, usize>,
    client_bytes: usize,
}

struct Charge {
    bytes: usize,
    until: Instant,
}

impl LinkShare {
    pub(super) fn has_room(&mut self, now: Instant, links: Room) -> bool {
        while let Some(oldest) = self.charges.first_entry().filter(|own| own.get().until <= now) {
            self.bytes -= oldest.remove().bytes;
        }
        match links {
            Room::Stalled | Room::Full => false,
            Room::Free { window } => self.bytes < window,
            Room::Unlimited => true,
        }
    }

    pub(super) fn charge(&mut self, now: Instant, ticket: Ticket, content_bytes: usize) {
        let bytes = content_bytes + OVERHEAD_BYTES;
        self.bytes += bytes;
        self.charges.insert(ticket, Charge { bytes, until: now + COUNTED_MAX });
    }

    pub(super) fn takes_clients(&self, links: Room) -> bool {
        let Room::Free { window } = links else { return links == Room::Unlimited };
        self.client_bytes < window.max(UNANSWERED_BYTES_MIN)
    }

    pub(super) fn charge_client(&mut self, ticket: Ticket, content_bytes: usize) {
        self.client_bytes += content_bytes + OVERHEAD_BYTES;
        self.of_clients.insert(ticket, content_bytes + OVERHEAD_BYTES);
    }

    pub(super) fn on_ended(&mut self, ticket: Ticket) {
        self.client_bytes -= self.of_clients.remove(&ticket).unwrap_or(0);
        self.bytes -= self.charges.remove(&ticket).map_or(0, |charge| charge.bytes);
    }

    pub(super) fn is_idle(&self) -> bool {
        self.charges.is_empty() && self.of_clients.is_empty()
    }
}
