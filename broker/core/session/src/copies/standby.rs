//! The copy of a connection at its standby.

use std::time::{Duration, Instant};

use posthorn_types::ids::NodeRun;
use posthorn_types::message::publication::Received;

use crate::copies::copied_messages::CopiedMessages;
use crate::copies::permit;
use crate::messages::budget::{Backlog, cost};
use crate::record::{CopyRecord, SwapRecord};

/// An owner that fails may have sent more events than its standby knows. Their numbers are skipped.
pub(crate) const UNKNOWN_EVENTS_MAX: u64 = 1 << 32;

pub(crate) struct Standby {
    pub(crate) messages: CopiedMessages,
    pub(crate) owner: NodeRun,
    /// When the last record arrived.
    pub(crate) copied_at: Instant,
    /// The last entry of this node's log of broadcasts that it has got.
    pub(crate) log_position: u64,
    /// The owner may act for the client until then.
    pub(crate) promised_until: Instant,
    /// The owner has sent everything, including the number of its last event.
    is_handed_over: bool,
    /// Set if this node has the client's socket, and was asked to take over.
    pub(crate) swap: Option<Box<SwapRecord>>,
    /// When this node has given the connection away in a swap.
    pub(crate) swapped_at: Option<Instant>,
    /// From now on, the owner can accept nothing for the connection.
    pub(crate) is_taking_over: bool,
}

impl Standby {
    /// `record` is the number of the copy.
    pub(crate) fn new(now: Instant, owner: NodeRun, record: u64, copy: &CopyRecord) -> Standby {
        let mut received = Received::default();
        for id in &copy.received {
            received.on_received(now, *id);
        }
        for (key, age) in &copy.published_keys {
            received.remember(now.checked_sub(*age).unwrap_or(now), *key);
        }
        let messages = CopiedMessages::new(record, copy.last, received);
        Standby {
            messages,
            owner,
            copied_at: now,
            log_position: 0,
            promised_until: now,
            is_handed_over: false,
            swap: None,
            swapped_at: None,
            is_taking_over: false,
        }
    }

    /// Counts the record with this number. False if it is refused: an earlier one is missing, or this node takes the connection over.
    pub(crate) fn accept_record(&mut self, owner: NodeRun, number: u64) -> bool {
        owner == self.owner && !self.is_taking_over && self.messages.accept_record(number)
    }

    /// The owner may act for the client for this long.
    pub(crate) fn promise(&mut self, now: Instant, duration: Duration) {
        self.promised_until = self.promised_until.max(now + permit::kept_for(duration));
    }

    /// The owner has sent everything, and has given its permit up.
    pub(crate) fn on_handed_over(&mut self, now: Instant) {
        self.is_handed_over = true;
        self.promised_until = now;
    }

    /// Refuses all further records.
    pub(crate) fn begin_takeover(&mut self, now: Instant) {
        self.is_taking_over = true;
        self.messages.on_last_record(now);
    }

    /// The owner reports these messages for as long as it has the connection.
    pub(crate) fn backlog(&self) -> Backlog {
        let (count, bytes) = if self.is_taking_over { self.messages.size() } else { (0, 0) };
        Backlog { own: cost(count, 0), shared: bytes as u64 }
    }

    /// The numbers of events that the next owner must skip.
    pub(crate) fn unknown_events(&self) -> u64 {
        if self.is_handed_over { 0 } else { UNKNOWN_EVENTS_MAX }
    }
}
