//! The methods of a [`Handle`] for a connection that can move to another node.
//!
//! Such a connection may have a *standby*: another node that keeps a *copy* of the session, and
//! takes over if the owner fails. The owner updates the copy by sending *records*. A copy has a
//! handle, too.

use std::mem;
use std::sync::Arc;
use std::time::Instant;

use posthorn_session::Session;
use posthorn_session::effects::Effects;
use posthorn_types::ids::NodeRun;

use crate::host::{BoxThen, DeliveryEvent, Host, Responder, Synchronized};
use crate::local::handle::Handle;
use crate::settings::RETRY_PAUSE;

/// Whether a standby could continue a connection, and whether the connection waits for one.
#[derive(Clone, Copy)]
pub(super) struct Protection {
    is_protected: bool,
    lacks_standby: bool,
}

impl Protection {
    pub(super) fn of(session: &Session<Responder>) -> Protection {
        Protection {
            is_protected: session.is_protected(),
            lacks_standby: session.lacks_wanted_standby(),
        }
    }
}

impl<H: Host> Handle<H> {
    /// Performs the effects of a call that concern the standby. The session must still be locked,
    /// which keeps the records in order. `before` is its protection before the call.
    pub(super) fn replicate(
        self: &Arc<Self>,
        session: &Session<Responder>,
        before: Protection,
        effects: &mut Effects<Responder>,
    ) {
        // The standby must learn of the client's acks, but that can wait for a later record.
        if effects.has_unreplicated_ack {
            self.local.acknowledgements.defer(self.clone());
        }

        let after = Protection::of(session);
        if after.is_protected != before.is_protected {
            self.local.host.on_event(DeliveryEvent::Protected(after.is_protected));
        }
        match (before.lacks_standby, after.lacks_standby) {
            (false, true) => self.local.unprotected.insert(self.info.connection),
            (true, false) => self.local.unprotected.remove(self.info.connection),
            _ => (),
        }

        if !effects.records.is_empty() {
            self.local.replicator.queue(self, mem::take(&mut effects.records));
        }
        if let Some(change) = effects.change {
            self.local.replicator.change_standby(self, change);
        }
    }

    /// The run that owns the connection, if this is a copy *at rest*. A large publish without a
    /// filter does not visit such a copy. The copy gets the message later, from this node's log of
    /// broadcasts. This takes no lock.
    pub(crate) fn resting_copy_of(&self) -> Option<NodeRun> {
        self.activity.resting_copy_of()
    }

    /// Makes publishes visit this copy from now on.
    pub(in crate::local) fn end_rest(&self) {
        self.activity.end_rest();
    }

    /// Makes this copy reject all further records, and gives it the logged broadcasts that it
    /// lacks. Returns `false` if the copy was dropped before.
    pub(crate) fn begin_takeover(self: &Arc<Self>, now: Instant) -> bool {
        // End the rest first. Then each message is either in the log by now, or its publish will
        // visit the copy.
        self.end_rest();
        self.with(|session, _| {
            self.local.log.catch_up(self, session);
            session.begin_takeover(now)
        })
    }

    /// Notes that the client has received all numbered messages up to `number`, and sends the
    /// receipts that publishers wait for.
    pub fn on_acknowledged(self: &Arc<Self>, now: Instant, number: u64) {
        let arrived = self.with(|session, out| session.on_acknowledged(now, number, out));
        self.local.receipts.report(&arrived);
    }

    /// Whether another node has the connection.
    pub fn has_moved(&self) -> bool {
        self.read(Session::has_moved)
    }

    /// Waits until this node's replica of the cluster's directory is up to date, and calls `then`
    /// with whether this handle's run owns the connection. While the cluster has no quorum, it
    /// tries again. It calls `then` with `false` once the run is over.
    pub(crate) fn check_ownership(self: Arc<Self>, then: BoxThen<bool>) {
        self.host().clone().synchronize(None, move |synchronized| {
            let id = self.info.connection;
            let run = self.owner;
            let host = self.host().clone();
            if synchronized == Synchronized::Everything {
                then(host.directory(|directory| {
                    directory.entry(id).is_some_and(|entry| entry.owner == run)
                }));
            } else if host.lease_status().run == Some(run) {
                // There is no quorum, but the run is not over yet.
                host.after(RETRY_PAUSE, move || self.check_ownership(then));
            } else {
                then(false);
            }
        });
    }
}
