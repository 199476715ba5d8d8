//! Messages for a *copy*: the session at the *standby*, another node that can take a reliable
//! client's connection over. The *owner* updates the copy with *records*, one for each change.

use std::time::Instant;

use posthorn_types::message::frame::SharedFrame;
use posthorn_types::message::outcome::DeliverError;

use crate::copies::standby::UNKNOWN_EVENTS_MAX;
use crate::messages::outgoing::Outgoing;
use crate::{Queued, Session};

impl<R> Session<R> {
    /// Keeps a published message in case this node takes over. The owner decides its number. So the
    /// copy does not accept the message, and always returns `Gone`.
    pub(crate) fn push_to_copy(
        &mut self,
        now: Instant,
        outgoing: &Outgoing<'_>,
        frame: SharedFrame,
    ) -> Result<Queued, DeliverError> {
        let limits = self.queues.budget().limits.unacknowledged;
        if let Some(standby) = self.queues.role.standby()
            && let Some(id) = outgoing.publication
        {
            standby.messages.on_published(now, limits, id, (frame, outgoing.expires_at(now)));
        }
        Err(DeliverError::Gone)
    }

    /// Whether the connection can move to another node, or to this one.
    pub fn can_move(&self) -> bool {
        self.is_reliable() || self.is_copy()
    }

    /// Whether this is the standby's copy of another node's connection.
    pub fn is_copy(&self) -> bool {
        self.queues.standby().is_some()
    }

    /// Whether another node may have a copy, and so may have taken the connection over.
    pub fn had_standby(&self) -> bool {
        self.queues.protection().is_some()
    }

    /// How often a standby has taken over because the owner has failed. Each time, the former owner
    /// may have performed requests of which the standby has no record.
    pub fn failovers(&self) -> u64 {
        // `events` numbers the connection's events for backends. Each such takeover skips
        // `UNKNOWN_EVENTS_MAX` numbers, which the former owner may have used.
        self.profile.events / UNKNOWN_EVENTS_MAX
    }
}
