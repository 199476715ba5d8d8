//! The copy of a connection at its standby.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use posthorn_types::connection::recent::PostKeys;
use posthorn_types::ids::NodeRun;
use posthorn_types::message::publication::Received;

use crate::budget::{Backlog, cost};
use crate::copied_messages::CopiedMessages;
use crate::owner::{Owner, Queued};
use crate::permit;
use crate::profile::{CopiedProfile, Profile};
use crate::record::{CopyRecord, MessageRecord, Record};
use crate::resend::ResendLimits;
use crate::unanswered::Unanswered;

/// An owner that fails may have sent more events than its standby knows. Their numbers are skipped.
pub(super) const UNKNOWN_EVENTS_MAX: u64 = 1 << 32;

pub(super) struct Standby {
    pub(super) messages: CopiedMessages,
    pub(super) unanswered: Unanswered,
    pub(super) owner: NodeRun,
    /// When the last record arrived.
    pub(super) copied_at: Instant,
    /// The last entry of this node's log of broadcasts that it has got.
    pub(super) log_position: u64,
    /// The owner may act for the client until then.
    pub(super) promised_until: Instant,
    /// The owner has sent everything, including the number of its last event.
    is_handed_over: bool,
    /// From now on, the owner can accept nothing for the connection.
    pub(super) is_taking_over: bool,
}

/// The work that is left before a record may be confirmed.
#[derive(Debug, PartialEq, Eq)]
pub enum Applied {
    Done,
    /// The copy must be a member of exactly these groups.
    Groups(BTreeSet<Arc<str>>),
    TakeOver,
    /// The copy must be dropped.
    Ended,
}

impl Standby {
    /// `record` is the number of the copy.
    pub(super) fn new(now: Instant, owner: NodeRun, record: u64, copy: &CopyRecord) -> Standby {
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
            unanswered: Unanswered::default(),
            owner,
            copied_at: now,
            log_position: 0,
            promised_until: now,
            is_handed_over: false,
            is_taking_over: false,
        }
    }

    /// Counts the record with this number. False if it is refused: an earlier one is missing, or this node takes the connection over.
    pub(super) fn accept_record(&mut self, owner: NodeRun, number: u64) -> bool {
        owner == self.owner && !self.is_taking_over && self.messages.accept_record(number)
    }

    /// Applies a record that was accepted. `None` for a whole copy, which only begins a standby.
    pub(super) fn apply(
        &mut self,
        now: Instant,
        limits: ResendLimits,
        record: Record,
        profile: &mut Profile,
        recent: &mut PostKeys<Queued>,
    ) -> Option<Applied> {
        self.copied_at = now;
        match record {
            Record::Copy(_) => return None,
            Record::Message(message) => {
                let MessageRecord { key, position, .. } = *message;
                position.into_iter().for_each(|at| profile.follows_mut().on_copied(at));
                self.messages.on_numbered(now, limits, *message);
                if let Some((key, fingerprint)) = key {
                    recent.on_accepted(now, key, fingerprint, Queued::Kept);
                }
            }
            Record::Awaited(message) => self.messages.on_awaited(*message),
            Record::PassedOver(id) => self.messages.on_passed_over(now, id),
            Record::Acknowledged(number) => self.messages.on_acknowledged(number),
            Record::Succeeded(ack_id) => profile.on_succeeded(ack_id),
            Record::State(state) => {
                return Some(Applied::Groups(profile.restore(CopiedProfile::decode(&state)?)));
            }
            Record::Permit(duration) => {
                self.promised_until = self.promised_until.max(now + permit::kept_for(duration));
            }
            Record::Request(request, state) => _ = self.unanswered.set(&request, state),
            Record::HandOver => {
                // The owner has given its permit up.
                (self.is_handed_over, self.promised_until) = (true, now);
                return Some(Applied::TakeOver);
            }
            Record::End => return Some(Applied::Ended),
        }
        Some(Applied::Done)
    }

    /// The owner reports these messages for as long as it has the connection.
    pub(super) fn backlog(&self) -> Backlog {
        let (count, bytes) = if self.is_taking_over { self.messages.size() } else { (0, 0) };
        Backlog { own: cost(count, 0), shared: bytes as u64 }
    }

    /// The client has no socket yet.
    pub(super) fn into_owner<R>(
        self,
        now: Instant,
        limits: ResendLimits,
        takeover: u64,
        profile: &mut Profile,
    ) -> Owner<R> {
        profile.events += if self.is_handed_over { 0 } else { UNKNOWN_EVENTS_MAX };
        let (messages, received) = self.messages.take_over(now, limits);
        let (unanswered, suspended_at) = (self.unanswered, Some(now));
        Owner { messages, unanswered, received, suspended_at, takeover, ..Owner::default() }
    }
}
