//! Gives a connection to the node at which its client has returned, by making that node its standby first.

use std::sync::Arc;

use crate::delivery::Delivery;
use crate::delivery::handle::Handle;
use crate::delivery::host::{BoxThen, Host, Responder};
use crate::ids::NodeRun;
use crate::session::{Session, StandbyEvent};

/// The client must have no socket. False if this node still has the connection.
pub fn move_to<H: Host>(
    delivery: &Arc<Delivery<H>>,
    handle: &Arc<Handle<H>>,
    to: NodeRun,
    then: BoxThen<bool>,
) {
    let (owner, own) = (delivery.clone(), handle.clone());
    let on_copied: BoxThen<bool> = Box::new(move |_| {
        if !own.read(|session| session.is_protected() && session.standby() == Some(to)) {
            return then(own.has_moved());
        }
        let (asked, settled) = (own.clone(), own.clone());
        let on_settled: Responder = Box::new(move |_| then(settled.has_moved()));
        let ask = move |_| owner.ask_to_take_over(&asked, on_settled);
        own.with(|session, out| session.calls.when_quiet(Box::new(ask), out));
    });
    let (owner, own) = (delivery.clone(), handle.clone());
    let copy = move || owner.try_standbys(&own, vec![to], on_copied);
    let Some(other) = handle.read(Session::standby).filter(|standby| *standby != to) else {
        return copy();
    };
    handle.with(|session, out| {
        session.on_standby(StandbyEvent::Failed(other), out);
        session.when_settled(Box::new(move |_| copy()), out);
    });
}
