//! The trace, the gate and the counters that accompany a request to a backend.

use std::time::Duration;

use parking_lot::Mutex;
use posthorn_api_gateway::call::{CallError, Reach};

use crate::call_trace::CallTrace;
use crate::gate::Gate;
use crate::socket_share::SocketShare;

/// The origin of a request.
#[derive(Clone, Copy)]
pub(super) struct Caller<'e> {
    pub(super) trace: CallTrace<'e>,
    /// Absent for an authorizer, which is asked before there is a connection.
    pub(super) gate: Option<&'e dyn Gate>,
    /// Set for a request that its client may repeat.
    pub(super) idempotency_key: Option<&'e str>,
    pub(super) share: &'e SocketShare,
    pub(super) attempts: &'e Attempts,
}

/// How far the attempts of one call got. An attempt also reports here when a timeout drops it.
#[derive(Default)]
pub(super) struct Attempts(Mutex<Reach>);

impl Attempts {
    pub(super) fn on_ended(&self, reach: Reach) {
        let mut furthest = self.0.lock();
        *furthest = reach.max(*furthest);
    }

    /// Valid only after the call's future was dropped.
    pub(super) fn reach(&self) -> Reach {
        *self.0.lock()
    }

    /// The error of a call that was dropped after `timeout`.
    pub(super) fn timed_out(&self, timeout: Duration) -> CallError {
        match self.reach() {
            Reach::NotCalled => CallError::NotSentInTime(timeout),
            Reach::Answered | Reach::Unknown => CallError::TimedOut(timeout),
        }
    }
}
