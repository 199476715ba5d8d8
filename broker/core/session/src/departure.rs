//! The methods of a session that give a post a definite outcome although its connection moves in a
//! drain, and its caller waits until the message is written or answered.
//!
//! Only the node that has accepted a post can respond to it, and only while it has the client's
//! socket. But between the old owner's Close frame and the client's return, no node has one. So:
//!
//! 1. The old owner keeps the socket until no caller waits any more.
//! 2. Meanwhile, it rejects a further such post, and all later posts to keep their order. Their
//!    senders repeat them at the new owner. A publish cannot be repeated for one client. So it is
//!    accepted, and after the move its wait continues at the new owner.
//! 3. The new owner keeps such callers until the client has resumed.
//!
//! Step 3 also applies if a client loses a socket that another node has relayed. If the owner is
//! drained during step 3, it waits for the client, and then continues with step 1.

use std::mem;
use std::time::Instant;

use posthorn_types::message::outcome::{DeliverError, Outcome};
use posthorn_types::queues::outbox::Progress;

use crate::Session;
use crate::effects::Effects;
use crate::queues::owner::Departure;

impl<R> Session<R> {
    /// Whether a caller waits until a message is written or answered. It may have given up.
    pub fn has_waiting_callers(&self) -> bool {
        self.queues.outbox.has_waiters()
            || self.queues.owner().is_some_and(|owner| owner.holds_waiting_caller())
    }

    /// Notes that a drain closes the socket of a client that may resume. Returns whether callers
    /// still need the socket. If so, the session suspends itself once they have their responses.
    pub fn begin_departure(&mut self) -> bool {
        if let Some(owner) = self.queues.role.owner() {
            owner.is_socket_drained = true;
            if owner.departure == Departure::None {
                owner.departure = Departure::Begun;
            }
        }
        self.has_waiting_callers()
    }

    /// Like [`Session::begin_departure`], for a client that has no socket. Returns whether callers
    /// wait for it to resume.
    pub fn begin_departure_in_absence(&mut self) -> bool {
        self.begin_departure() && self.queues.owner().is_some_and(|owner| owner.expects_client)
    }

    /// Whether a drain has begun to move the connection, and so must close each further socket.
    pub fn is_departing(&self) -> bool {
        self.queues.owner().is_some_and(|owner| owner.departure != Departure::None)
    }

    /// Fails with `MOVED` if a post with this `progress` must go to the connection's next owner.
    pub fn admit_post(&mut self, progress: Progress) -> Outcome {
        let is_over = self.is_over();
        let Some(owner) = self.queues.role.owner() else { return Ok(()) };
        if owner.departure == Departure::Begun && progress != Progress::Accepted {
            owner.departure = Departure::RejectsPosts;
        }
        if owner.departure == Departure::RejectsPosts && !is_over {
            return Err(DeliverError::MOVED);
        }
        Ok(())
    }

    /// Responds to `caller` once all messages so far have reached this `progress`.
    pub fn wait_for_all(&mut self, progress: Progress, caller: R, out: &mut Effects<R>) {
        if self.is_over() {
            self.when_ended(caller, Err(DeliverError::Unknown), out);
        } else {
            self.wait(self.last_queued(), progress, caller, out);
        }
    }

    /// Ends the wait of the publishers that wait for the move.
    pub fn fail_late_publishers(&mut self, out: &mut Effects<R>) {
        if let Some(owner) = self.queues.role.owner() {
            out.respond_to_all(owner.late_publishers.drain(..), Err(DeliverError::Unknown));
        }
    }

    /// Whether the Close frame of a drain waits, because the session is not suspended yet.
    pub(crate) fn delays_departure(&self) -> bool {
        self.queues.owner().is_some_and(|owner| owner.is_socket_drained)
            && !self.is_suspended()
            && !self.is_over()
    }

    /// Ends step 1 or step 3, if its wait is over.
    pub(crate) fn continue_move(&mut self, now: Instant, out: &mut Effects<R>) {
        let outbox = &mut self.queues.outbox;
        let Some(owner) = self.queues.role.owner() else { return };
        if owner.suspended_at.is_none() {
            // The outbox now has all that the client has missed.
            for caller in mem::take(&mut owner.early_callers) {
                owner.wait_for_outbox(outbox, caller, out);
            }
        }
        if self.delays_departure() && !self.has_waiting_callers() {
            self.suspend(now, out);
        }
    }
}
