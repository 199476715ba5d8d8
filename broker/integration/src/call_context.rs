//! The trace and the gate that accompany a request to a backend.

use posthorn_api_gateway::event::proxy::Event;

use crate::call_trace::CallTrace;
use crate::gate::Gate;

/// The origin of a request.
#[derive(Clone, Copy)]
pub(super) struct Caller<'e> {
    pub(super) trace: CallTrace<'e>,
    /// Absent for an authorizer, which is asked before there is a connection.
    pub(super) gate: Option<&'e dyn Gate>,
    /// Set for a request that its client may repeat.
    pub(super) idempotency_key: Option<&'e str>,
}

impl<'e> Caller<'e> {
    pub(super) fn new(event: &Event<'e>, gate: &'e dyn Gate) -> Caller<'e> {
        Caller {
            trace: event.into(),
            gate: Some(gate),
            idempotency_key: event.client().idempotency_key,
        }
    }
}
