//! The client's last acknowledgement, until the standby is told of it.
//!
//! It travels with the record of the next message. It gets its own only if it is old, or lets the copy forget much.

use std::time::{Duration, Instant};

use crate::messages::resend::ResendLimits;

/// An older acknowledgement gets its own record at the next look.
pub const UNTOLD_MAX: Duration = Duration::from_secs(3);
/// Limits for the messages that a copy keeps without need.
const MESSAGES_MAX: usize = 64;
const BYTES_MAX: usize = 16 * 1024;
/// The same, as a part of its limits. It needs the rest for the messages that arrive before a takeover.
const LIMITS_SHARE: usize = 8;

#[derive(Default)]
pub(crate) struct Untold {
    last: Option<Acknowledgement>,
    /// The node will look at it later.
    pub(crate) is_listed: bool,
}

/// It stands for all acknowledgements since the standby was last told.
#[derive(Clone, Copy)]
pub(crate) struct Acknowledgement {
    pub(crate) number: u64,
    pub(crate) since: Instant,
    /// The messages that the owner has forgotten.
    pub(crate) messages: usize,
    pub(crate) bytes: usize,
}

impl Untold {
    /// True if the standby must be told now.
    pub(crate) fn add(&mut self, new: Acknowledgement, limits: ResendLimits) -> bool {
        let sum = self.last.get_or_insert(Acknowledgement { messages: 0, bytes: 0, ..new });
        sum.number = new.number;
        sum.messages += new.messages;
        sum.bytes += new.bytes;
        sum.messages > MESSAGES_MAX.min(limits.messages_max / LIMITS_SHARE)
            || sum.bytes > BYTES_MAX.min(limits.bytes_max / LIMITS_SHARE)
    }

    pub(crate) fn take(&mut self) -> Option<u64> {
        self.last.take().map(|last| last.number)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.last.is_none()
    }

    pub(crate) fn is_old(&self, now: Instant) -> bool {
        self.last.as_ref().is_some_and(|last| last.since + UNTOLD_MAX <= now)
    }
}
