//! Runs the core's [`Delivery`](posthorn_delivery::Delivery) on this node, and admits publishes and
//! watches.
//!
//! The core decides where each message goes, but has no async code. [`driver`] gives it this node's
//! clock, network and tasks. The core reports results through callbacks, which this file turns into
//! futures.

pub mod driver;
mod events;
pub mod listing;
pub mod online;
pub mod presence;
pub mod publishers;
pub mod recent_traffic;
pub mod trace;
pub mod wire;

use std::collections::BTreeSet;
use std::sync::Arc;

use posthorn_consensus::Consensus;
use posthorn_delivery::REVIEW_INTERVAL;
use posthorn_delivery::handle::Handle;
use posthorn_delivery::host::BoxThen;
use posthorn_fabric::Fabric;
use tokio::sync::oneshot;

use crate::delivery::driver::Driver;

/// The core's delivery, running on this node's [`Driver`].
pub type Delivery = posthorn_delivery::Delivery<Driver>;
/// The state of one connection that the whole node shares.
pub type ConnectionHandle = Handle<Driver>;
/// A new connection that has yet to join its user and its groups.
pub type Joining = posthorn_delivery::joining::JoiningConnection<Driver>;

/// Turns a function with a callback into a future. `call` is called at once, with the callback. The
/// future resolves to the callback's argument, or to `None` if the callback is dropped, as when the
/// node stops.
pub fn await_callback<T: Send + 'static, C: FnOnce(BoxThen<T>)>(
    call: C,
) -> impl Future<Output = Option<T>> + Send + use<T, C> {
    let (sender, receiver) = oneshot::channel();
    call(Box::new(|result| drop(sender.send(result))));
    async { receiver.await.ok() }
}

/// Visits all connections of this node, and lets other tasks run after each slice.
pub async fn for_each_connection(
    delivery: &Delivery,
    mut visit: impl FnMut(Arc<ConnectionHandle>) + Send + 'static,
) {
    let visit = move |(): &mut (), handle| visit(handle);
    await_callback(|then| delivery.local().fold(delivery.registry().iter(), (), visit, then)).await;
}

/// Watches for runs that leave or are evicted. Ends the pending requests to them, and lets
/// `delivery` assign their work to other runs. Never returns.
pub async fn follow_evictions(delivery: &Delivery, consensus: &Consensus, fabric: &Fabric) {
    let mut epoch = consensus.replica().watch_epoch();
    let mut ready = consensus.watch_ready();
    let mut previous = BTreeSet::new();
    loop {
        let current: BTreeSet<_> = consensus.replica().read(|directory| {
            directory.current_runs().map(|(run, entry)| (run, entry.disk)).collect()
        });
        for (run, disk) in previous.difference(&current) {
            fabric.give_up(run.node, *disk, run.incarnation);
        }
        previous = current;
        delivery.review();

        // `changed` cannot fail, because both senders live as long as this node.
        tokio::select! {
            _ = epoch.changed() => (),
            _ = ready.changed() => (),
            () = tokio::time::sleep(REVIEW_INTERVAL) => (),
        }
    }
}
