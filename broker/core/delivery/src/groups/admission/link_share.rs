//! Limits the publishes that one API sends over its *links* to other *cells* (linked clusters).
//!
//! There are two limits:
//!
//! * Each link reports whether it has capacity. But a publish reaches the link only after a while,
//!   for example once it has been stored in its topic's history. So the bytes of each new publish
//!   are also *charged* here, against the link's *window* (the bytes that it can carry at a time).
//!   The charge expires soon, even without a response. A response may be waiting for a slow client
//!   or a failed node, which says nothing about the link.
//! * The other cell can be slower than its link. So the bytes of the publishes without a response
//!   are limited, too. They are counted for each *account*: backends have one account for each
//!   topic, and all clients share one.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use posthorn_cluster::cell_link::LinkCapacity;
use posthorn_types::message::topic::TopicId;

use crate::groups::admission::Ticket;

/// How long a new publish is charged at most.
const COUNTED_MAX: Duration = Duration::from_millis(500);
/// A call on a link has at least this much beside its content.
const OVERHEAD_BYTES: usize = 32;
/// An account's limit is based on the link's window, but on at least this many bytes.
const IN_FLIGHT_BYTES_MIN: usize = 256 * 1024;
/// The limit of a topic's account, in windows of the link. One topic must be able to fill the link,
/// although each of its publishes may also wait to be stored in the history of both cells.
const WINDOWS_OF_TOPIC: usize = 4;

/// One API's use of its links.
#[derive(Default)]
pub(super) struct LinkShare {
    charges: BTreeMap<Ticket, LinkCharge>,
    /// The sum of `charges`.
    bytes: usize,
    /// The account and the size of each publish in flight.
    in_flight: BTreeMap<Ticket, (Account, usize)>,
    /// The bytes in flight of each account.
    by_account: BTreeMap<Account, usize>,
}

/// The topic of a backend's publish, or `None` for all clients.
pub(super) type Account = Option<TopicId>;

/// The bytes that a new publish counts for, and until when.
struct LinkCharge {
    bytes: usize,
    until: Instant,
}

impl LinkShare {
    /// Whether the links can take another publish, beside those that are still charged.
    pub(super) fn has_capacity(&mut self, now: Instant, links: LinkCapacity) -> bool {
        while let Some(oldest) = self.charges.first_entry()
            && oldest.get().until <= now
        {
            self.bytes -= oldest.remove().bytes;
        }
        match links {
            LinkCapacity::Stalled | LinkCapacity::Full => false,
            LinkCapacity::Free { window } => self.bytes < window,
            LinkCapacity::Unlimited => true,
        }
    }

    /// Charges a publish that begins, until it ends or `COUNTED_MAX` has passed.
    pub(super) fn charge(&mut self, now: Instant, ticket: Ticket, content_bytes: usize) {
        let bytes = content_bytes + OVERHEAD_BYTES;
        self.bytes += bytes;
        self.charges.insert(ticket, LinkCharge { bytes, until: now + COUNTED_MAX });
    }

    /// Whether the links take a publish of this account, given its bytes in flight.
    pub(super) fn accepts(&self, account: Account, links: LinkCapacity) -> bool {
        let LinkCapacity::Free { window } = links else { return links == LinkCapacity::Unlimited };
        let windows = if account.is_some() { WINDOWS_OF_TOPIC } else { 1 };
        let limit = windows * window.max(IN_FLIGHT_BYTES_MIN);
        self.by_account.get(&account).is_none_or(|bytes| *bytes < limit)
    }

    /// Counts a publish as in flight until [`LinkShare::on_ended`].
    pub(super) fn expect_response(
        &mut self,
        ticket: Ticket,
        account: Account,
        content_bytes: usize,
    ) {
        let bytes = content_bytes + OVERHEAD_BYTES;
        *self.by_account.entry(account).or_default() += bytes;
        self.in_flight.insert(ticket, (account, bytes));
    }

    /// Releases the bytes in flight and the charge of a publish that has its outcome.
    pub(super) fn on_ended(&mut self, ticket: Ticket) {
        if let Some((account, bytes)) = self.in_flight.remove(&ticket) {
            let rest = self.by_account.remove(&account).unwrap_or(bytes) - bytes;
            if rest > 0 {
                self.by_account.insert(account, rest);
            }
        }
        self.bytes -= self.charges.remove(&ticket).map_or(0, |charge| charge.bytes);
    }

    pub(super) fn is_idle(&self) -> bool {
        self.charges.is_empty() && self.in_flight.is_empty()
    }
}
