//! Queues the `$disconnect` calls that a failed node can no longer make for its connections.
//!
//! For example, node A crashes with 1,000 clients. The leader evicts A's *run* ([`NodeRun`]), which
//! is its time in the cluster since it joined. The 1,000 connections are now *orphans*: they are
//! still in the *directory*, the replicated list of connections, but their owner is dead. Every
//! node scans the directory, and computes the same *successor* for each orphan: the living run that
//! makes the call. So the nodes share the calls without exchanging messages.
//!
//! A connection may have a *standby*: another node that keeps a copy of it. If the standby takes
//! the orphan over, the connection has not ended, and gets no call.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use posthorn_api_gateway::event::context::EventOrigin;
use posthorn_cluster::directory::orphan_scan::{OrphanScan, OrphanScanPart};
use posthorn_cluster::directory::{ConnectionContext, placement};
use posthorn_types::close::CloseCause;
use posthorn_types::connection_info::ConnectionInfo;
use posthorn_types::ids::{ConnectionId, NodeRun};
use tracing::info;

use crate::backends::disconnects::{DisconnectRetrier, PendingDisconnect};
use crate::backends::facts::ClientFacts;

/// How often to scan again for orphans that were left for later: those that did not fit into the
/// backlog of pending calls, and those that this node may still take over as their standby.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

impl DisconnectRetrier {
    /// Watches the directory for orphans whose successor is this node, and queues their calls.
    /// Never returns.
    pub async fn inherit(self: Arc<DisconnectRetrier>) {
        // The directory's *epoch* changes when a run joins the cluster or is evicted from it.
        let mut epoch = self.consensus.replica().watch_epoch();
        let mut ready = self.consensus.watch_ready();
        // The run of this node for which `queued` and `completed_epoch` are valid.
        let mut scanned_run = None;
        // The orphans whose calls were queued, so that a later scan does not queue them again.
        let mut queued = BTreeSet::new();
        // The epoch in which a scan has left no orphan for later. This run gets further orphans
        // only in a new epoch, so it need not scan until then.
        let mut completed_epoch = None;
        loop {
            let current_epoch = *epoch.borrow_and_update();

            if let Some(run) = self.consensus.may_act() {
                // A new run starts afresh. The pending calls of this node's previous run are now
                // orphans, too.
                if scanned_run != Some(run) {
                    scanned_run = Some(run);
                    queued = BTreeSet::new();
                    completed_epoch = None;
                }

                // Scanning millions of entries would delay the other tasks of this thread.
                let retrier = self.clone();
                let scan = tokio::task::spawn_blocking(move || {
                    // An orphan leaves the directory when its call is finished.
                    let replica = retrier.consensus.replica();
                    queued.retain(|id| replica.read(|directory| directory.entry(*id).is_some()));

                    if completed_epoch == Some(current_epoch) {
                        return (queued, completed_epoch);
                    }
                    let is_complete = retrier.queue_orphans(run, &mut queued);
                    (queued, if is_complete { Some(current_epoch) } else { None })
                });
                // If the scan panics, `queued` is lost. Calls are then repeated, which backends
                // must expect.
                (queued, completed_epoch) = scan.await.unwrap_or_default();
            }

            tokio::select! {
                _ = epoch.changed() => (),
                _ = ready.changed() => (),
                () = tokio::time::sleep(CHECK_INTERVAL) => (),
            }
        }
    }

    /// Queues the calls for the orphans whose successor is `run`, and adds them to `queued`. Skips
    /// those that are in `queued` already. Returns false if some were left for later.
    fn queue_orphans(&self, run: NodeRun, queued: &mut BTreeSet<ConnectionId>) -> bool {
        let replica = self.consensus.replica();
        // Returns an orphan's context, and whether `run` is the orphan's standby. Returns `None`
        // unless `run` is the orphan's successor. A living standby is always the successor.
        let read_own_orphan = |id| {
            replica.read(|directory| {
                let entry = directory.entry(id)?;
                if placement::successor(directory, id, entry.owner) != Some(run) {
                    return None;
                }
                Some((entry.context(), directory.holder(entry) == Some(run)))
            })
        };

        let mut scan = OrphanScan::default();
        let parts = std::iter::from_fn(|| replica.read(|directory| scan.next_part(directory)));
        // Orphans that do not fit into the backlog stay in the directory until a later scan.
        let capacity = self.backlog.lock().capacity();
        let mut orphans = Vec::new();
        let mut is_complete = true;
        for id in parts.flat_map(OrphanScanPart::orphans).filter(|id| !queued.contains(id)) {
            let Some((context, is_standby)) = read_own_orphan(id) else { continue };
            // A standby that has its copy takes the connection over, and then no call is needed. A
            // later scan checks whether that has happened.
            if orphans.len() >= capacity || (is_standby && self.delivery.copies().continues(id)) {
                is_complete = false;
                continue;
            }
            // This standby has neither the copy nor the connection. It may have lost the copy. But
            // it may also have taken the connection over since the directory was read, and the
            // connection may have moved on or ended. So read the directory again.
            if is_standby && read_own_orphan(id).is_none() {
                continue;
            }
            // The user that `$connect` has assigned, in case the directory does not have it yet.
            let user = self.delivery.interest().early_joins.user(id);
            orphans.push(PendingDisconnect::for_orphan(id, context, user.as_deref(), run));
        }
        if !orphans.is_empty() {
            info!(orphans = orphans.len(), %run, "calling $disconnect for connections of dead runs");
            queued.extend(orphans.iter().map(|pending| pending.connection));
            for pending in orphans {
                self.push(pending);
            }
        }
        is_complete
    }
}

impl PendingDisconnect {
    /// Describes the call that `run` makes for an orphan. `user` is the user that `$connect` has
    /// assigned. If it is `None`, the user in `context` is used.
    fn for_orphan(
        connection: ConnectionId,
        context: ConnectionContext,
        user: Option<&str>,
        run: NodeRun,
    ) -> PendingDisconnect {
        let stored = ConnectionInfo::decode_with_user(connection, &context).ok();
        let user = user.or(stored.and_then(|(_, user)| user));
        let client_facts = user.map(|user| Box::new(ClientFacts::from_user(user)));
        PendingDisconnect {
            connection,
            context,
            api_key: None,
            cause: CloseCause::Lost,
            // The count of the connection's events was lost with its node, so it starts again.
            origin: EventOrigin { run, sequence: 1 },
            client_facts,
            trace: OnceLock::new(),
            retries: Mutex::default(),
            local_permit: None,
        }
    }
}
