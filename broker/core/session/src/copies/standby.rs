//! The copy of a connection at its *standby*: the node that takes the connection over if its
//! *owner*, the node that serves it, fails or asks for that.
//!
//! The owner keeps the copy up to date with numbered *records*. It also asks for *permits*:
//! promises not to take over for a short time, during which the owner may act for the client.

use std::time::{Duration, Instant};

use posthorn_types::ids::NodeRun;
use posthorn_types::message::publication::ReceivedPublications;

use crate::copies::copied_messages::CopiedMessages;
use crate::copies::permit;
use crate::messages::budget::{ClientBacklog, cost};
use crate::record::{CopyRecord, SwapRecord};

/// How many event numbers a takeover skips. The events that a connection sends to backends are
/// numbered, and an owner that fails may have sent more of them than its standby knows.
pub(crate) const UNKNOWN_EVENTS_MAX: u64 = 1 << 32;

/// The part of a session that only a copy has.
pub(crate) struct Standby {
    pub(crate) messages: CopiedMessages,
    /// The [`NodeRun`] that owns the connection.
    pub(crate) owner: NodeRun,
    /// When the last record arrived.
    pub(crate) copied_at: Instant,
    /// The last entry of this node's log of broadcasts that the copy has got.
    pub(crate) log_position: u64,
    /// Until when the owner's permit lets it act for the client.
    pub(crate) promised_until: Instant,
    /// Whether the owner has sent everything, including the number of its last event.
    is_handed_over: bool,
    /// Set if this node was asked to take over in a *swap*: it already has the client's socket, and
    /// exchanges its role with the owner.
    pub(crate) swap: Option<Box<SwapRecord>>,
    /// When this node gave the connection away, if this copy is the result of a swap.
    pub(crate) swapped_at: Option<Instant>,
    /// Whether the takeover has begun. From then on, the owner can accept nothing for the
    /// connection.
    pub(crate) is_taking_over: bool,
}

impl Standby {
    /// Creates a copy from its first record, whose number is `record`.
    pub(crate) fn new(now: Instant, owner: NodeRun, record: u64, copy: &CopyRecord) -> Standby {
        let mut received = ReceivedPublications::default();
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

    /// Counts the record with this number. Returns `false` if it is rejected: it is from another
    /// run, an earlier one is missing, or this node takes the connection over.
    pub(crate) fn accept_record(&mut self, owner: NodeRun, number: u64) -> bool {
        owner == self.owner && !self.is_taking_over && self.messages.accept_record(number)
    }

    /// Promises not to take over for `duration`, so that the owner may act for the client.
    pub(crate) fn promise(&mut self, now: Instant, duration: Duration) {
        self.promised_until = self.promised_until.max(now + permit::kept_for(duration));
    }

    /// Notes that the owner has sent everything, and has given its permit up.
    pub(crate) fn on_handed_over(&mut self, now: Instant) {
        self.is_handed_over = true;
        self.promised_until = now;
    }

    /// Rejects all further records.
    pub(crate) fn begin_takeover(&mut self, now: Instant) {
        self.is_taking_over = true;
        self.messages.on_last_record(now);
    }

    /// The memory of the messages that wait for the client. It is zero before the takeover, because
    /// the owner reports these messages for as long as it has the connection.
    pub(crate) fn backlog(&self) -> ClientBacklog {
        let (count, bytes) = if self.is_taking_over { self.messages.size() } else { (0, 0) };
        ClientBacklog { unshared: cost(count, 0), shared: bytes as u64 }
    }

    /// How many event numbers the next owner must skip.
    pub(crate) fn unknown_events(&self) -> u64 {
        if self.is_handed_over { 0 } else { UNKNOWN_EVENTS_MAX }
    }
}
