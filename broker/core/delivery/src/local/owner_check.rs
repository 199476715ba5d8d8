//! Checks that this node still owns a connection, before each *effect* on the client's behalf, such
//! as a call to a backend or a publish.
//!
//! Another node may have taken the connection over without this node knowing, and two nodes must
//! never act for one client. So this node needs:
//!
//! * its *lease*, during which the cluster does not evict this [`NodeRun`], and
//! * a [permit](posthorn_session::copies::permit), if the connection has a *standby* (a node that
//!   keeps a copy of it). The permit is the standby's promise not to take over for a while.
//!
//! The type `Permit` is also the result of the whole check, which combines both conditions.
//!
//! A node whose lease has expired is *paused*, and its effects wait. If it is configured to serve
//! without a quorum, it goes on instead, unless it knows that the connection has moved.
//!
//! A call to a backend is checked before it joins the queue for that backend, and again directly
//! before each attempt is written. A client's publish is checked when its wait for capacity is
//! over.

use std::sync::Arc;

use posthorn_session::copies::permit::Permit;
use posthorn_session::{QueuedEffect, Session};
use posthorn_types::ids::NodeRun;
pub use posthorn_types::lease::WriteDecision;
use posthorn_types::message::outcome::{CommandOutcome, CommandResult, DeliverError, Unavailable};

use crate::host::{Host, Responder, Then};
use crate::local::handle::Handle;
use crate::settings::RETRY_PAUSE;

/// Checks whether this node may act for one connection.
pub struct OwnerCheck<H: Host> {
    host: Arc<H>,
    /// The run that must still have its lease.
    run: NodeRun,
    /// The connection, or `None` if it has ended for good.
    handle: Option<Arc<Handle<H>>>,
    /// The number of the last record (an update of the standby's copy) that the standby must have
    /// before the effect. 0 if the effect needs none.
    required_record: u64,
}

impl<H: Host> Clone for OwnerCheck<H> {
    fn clone(&self) -> OwnerCheck<H> {
        OwnerCheck { host: self.host.clone(), handle: self.handle.clone(), ..*self }
    }
}

impl<H: Host> OwnerCheck<H> {
    /// Creates the check for a call that the client has just caused. The call waits until the
    /// standby knows of the client's request, so that the client gets a response from any node that
    /// continues the connection.
    pub fn for_call(handle: &Arc<Handle<H>>) -> OwnerCheck<H> {
        OwnerCheck {
            required_record: handle.read(Session::last_record),
            ..OwnerCheck::for_connection(handle)
        }
    }

    /// Creates the check for a `$disconnect` call that `run` is responsible for.
    pub(crate) fn for_disconnect(host: Arc<H>, run: NodeRun) -> OwnerCheck<H> {
        OwnerCheck { host, run, handle: None, required_record: 0 }
    }

    /// Calls `effect` once it is permitted, and after the connection's earlier effects. If it can
    /// never be permitted, `effect` is called with an error.
    pub fn perform_in_order(handle: &Arc<Handle<H>>, effect: Responder) {
        let check = OwnerCheck::for_connection(handle);
        match handle.with(|session, _| session.queue_effect(effect)) {
            // The connection has never had a standby, so there is no permit to wait for. The caller
            // has just checked that this node is not paused.
            QueuedEffect::Now(effect) => effect(check.effect_outcome(check.permit())),
            // The queue was empty, so start working through it.
            QueuedEffect::First => check.perform_queued_effects(handle.clone()),
            // `perform_queued_effects` is already running for earlier effects, and will reach this
            // one.
            QueuedEffect::Behind => (),
        }
    }

    pub fn host(&self) -> &H {
        &self.host
    }

    pub fn run(&self) -> NodeRun {
        self.run
    }

    /// Whether this node may act now, according to its lease and the standby's permit.
    pub fn permit(&self) -> Permit {
        let standby_permit = match &self.handle {
            Some(handle) => {
                let now = self.host.boot_time();
                handle.with(|session, _| session.permit(now, self.required_record))
            }
            None => Permit::Granted,
        };
        let lease = self.host.lease_status();
        if lease.run != Some(self.run) || standby_permit == Permit::Lost {
            Permit::Lost
        } else if lease.is_held {
            standby_permit
        } else if lease.serves_without_quorum {
            Permit::Granted
        } else {
            Permit::Paused
        }
    }

    /// Decides whether an attempt to call a backend may write its request now, must `renew` the
    /// permit first, or must withdraw from the backend's queue.
    ///
    /// Call this after every wait of the attempt. Nothing may wait between [`WriteDecision::Write`]
    /// and the write.
    pub fn before_write(&self) -> WriteDecision {
        match self.permit() {
            Permit::Granted => WriteDecision::Write,
            Permit::Pending => WriteDecision::Renew,
            // Do not wait for a pause to end. It may last longer than this call's timeout, and
            // longer than the calls behind it may wait in the queue.
            Permit::Paused | Permit::Lost => WriteDecision::Withdraw,
        }
    }

    /// Asks the standby for a permit, if there is one to ask. Calls `then` when it is worth calling
    /// `permit` again.
    pub fn renew(&self, then: impl Then<()>) {
        let now = self.host.boot_time();
        // The response itself is ignored, because the caller checks again.
        let then: Responder = Box::new(|_| then(()));
        // The session hands the callback back if it cannot ask a standby.
        let unused_callback = match &self.handle {
            Some(handle) => handle
                .with(|session, out| session.request_permit(now, self.required_record, then, out)),
            None => Some(then),
        };
        // There is no standby to ask now, so check again after a moment.
        if let Some(then) = unused_callback {
            self.host.after(RETRY_PAUSE, || then(Ok(CommandResult::Done)));
        }
    }

    /// Creates a check that waits for no record.
    fn for_connection(handle: &Arc<Handle<H>>) -> OwnerCheck<H> {
        OwnerCheck {
            host: handle.host().clone(),
            run: handle.owner,
            handle: Some(handle.clone()),
            required_record: 0,
        }
    }

    /// Performs the connection's queued effects in order, and waits whenever they are not
    /// permitted. Only one call of this runs for a connection at a time.
    fn perform_queued_effects(self, handle: Arc<Handle<H>>) {
        while !handle.with(|session, _| session.try_finish_effects()) {
            match self.permit() {
                Permit::Pending => {
                    self.clone().renew(|()| self.perform_queued_effects(handle));
                    return;
                }
                Permit::Paused => {
                    self.host.clone().after(RETRY_PAUSE, || self.perform_queued_effects(handle));
                    return;
                }
                permit @ (Permit::Granted | Permit::Lost) => {
                    if let Some(effect) = handle.with(|session, _| session.pop_effect()) {
                        effect(self.effect_outcome(permit));
                    }
                }
            }
        }
    }

    /// Returns the argument for an effect that is due: an error if the permit is lost, and
    /// otherwise success.
    fn effect_outcome(&self, permit: Permit) -> CommandOutcome {
        match permit {
            // The run is still alive, so it is the connection that has gone to another node.
            Permit::Lost if self.host.lease_status().run == Some(self.run) => {
                Err(DeliverError::MOVED)
            }
            // The run that owned the connection is over.
            Permit::Lost => Err(DeliverError::Unavailable(Unavailable::Fenced)),
            // `perform_queued_effects` waits instead of passing `Paused` or `Pending`. Only an
            // effect that was not queued can get here with them.
            Permit::Granted | Permit::Paused | Permit::Pending => Ok(CommandResult::Done),
        }
    }
}
