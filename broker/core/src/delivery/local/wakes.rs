//! Wakes the tasks of the connections that have got a published message.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use posthorn_session::Session;
use posthorn_session::effects::Effects;

use crate::delivery::host::{Host, Responder};
use crate::delivery::local::handle::Handle;

/// For connections of one API. The first few are woken at once, and the host lets the others take turns.
pub(crate) struct Wakes<H: Host> {
    at_once: usize,
    later: Option<H::Recipients>,
    /// Whether some connection has sent a record to its standby.
    pub(crate) has_records: bool,
}

impl<H: Host> Wakes<H> {
    pub(crate) fn new(at_once: usize) -> Wakes<H> {
        Wakes { at_once, later: None, has_records: false }
    }

    /// Like [`Handle::with`].
    pub(crate) fn with(
        &mut self,
        handle: &Arc<Handle<H>>,
        call: impl FnOnce(&mut Session<Responder>, &mut Effects<Responder>),
    ) {
        let is_deferred = handle.with(|session, out| {
            call(session, out);
            self.has_records |= !out.records.is_empty();
            if !out.wakes && out.records.is_empty() {
                return false;
            }
            if self.at_once > 0 {
                self.at_once -= 1;
                return false;
            }
            out.is_for_many = true;
            self.later.get_or_insert_default();
            // A healthy client must not run out of room while its task waits for its turn.
            !session.is_half_full() && mem::take(&mut out.wakes)
        });
        if is_deferred {
            handle.host().wake(handle, self.later.as_mut());
        }
    }

    /// Returns how far the writing is behind.
    pub(crate) fn finish(self, host: &H, api: &Arc<str>) -> Duration {
        self.later.map_or(Duration::ZERO, |later| host.wake_recipients(api, later))
    }
}
