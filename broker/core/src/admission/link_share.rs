//! Admits the publishes of one API for other cells while its links have room.
//!
//! A link sees a publish only after a while, for example once a history has stored it. So new publishes also count here. They do
//! so only briefly, because an answer that waits for a slow client or a failed node says nothing about the link.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use posthorn_cluster::cell_link::Room;

use crate::admission::Ticket;

const COUNTED_MAX: Duration = Duration::from_millis(500);
/// A call on a link has at least this much beside its content.
const OVERHEAD_BYTES: usize = 32;

#[derive(Default)]
pub(super) struct LinkShare {
    charges: BTreeMap<Ticket, Charge>,
    bytes: usize,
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

    pub(super) fn on_ended(&mut self, ticket: Ticket) {
        self.bytes -= self.charges.remove(&ticket).map_or(0, |charge| charge.bytes);
    }

    pub(super) fn is_idle(&self) -> bool {
        self.charges.is_empty()
    }
}
