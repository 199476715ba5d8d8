//! Sends clients to their standbys while this node may be cut off from the cluster.
//!
//! A node is *paused* while its lease has expired. If a paused node reaches few other nodes, it
//! cannot know whether the cluster is down, or has evicted it and gone on without it.
//!
//! After an eviction, standbys take the node's connections over and wait for the clients. The pause
//! can outlast that wait, so clients that stay here would lose their connections. Therefore the
//! node closes their sockets, but keeps the connections' state. Each client then resumes at its
//! standby, or at this node when the pause ends.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use futures_util::future::join_all;
use posthorn_consensus::Consensus;
use posthorn_session::Session;
use posthorn_types::close::CloseCause;
use posthorn_types::ids::NodeRun;
use tracing::warn;

use crate::delivery::{ConnectionHandle, Delivery, for_each_connection};
use crate::services::Services;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time for another node to respond to a probe.
const REACH_TIMEOUT: Duration = Duration::from_secs(1);

/// Finds the standbys that this node cannot reach in a long pause, and closes the sockets of their
/// connections.
pub struct CutOffMonitor {
    consensus: Consensus,
    delivery: Arc<Delivery>,
    /// The standbys that this node cannot reach. The clients of their connections are sent away.
    /// Empty, except in a long pause.
    unreachable_standbys: ArcSwap<BTreeSet<NodeRun>>,
}

impl CutOffMonitor {
    pub(super) fn new(services: &Services, delivery: &Arc<Delivery>) -> CutOffMonitor {
        CutOffMonitor {
            consensus: services.consensus.clone(),
            delivery: delivery.clone(),
            unreachable_standbys: ArcSwap::default(),
        }
    }

    /// Handles each pause of this node. Clients are sent away once it has lasted for `delay`. Never
    /// returns.
    pub async fn handle_pauses(self: Arc<CutOffMonitor>, delay: Duration) {
        let mut ready = self.consensus.watch_ready();
        while ready.wait_for(|is_ready| !is_ready).await.is_ok() {
            self.wake_blocked_readers().await;

            let sending_away = async {
                tokio::time::sleep(delay).await;
                loop {
                    self.update_unreachable_standbys().await;
                    self.close_cut_off_sockets().await;
                    tokio::time::sleep(CHECK_INTERVAL).await;
                }
            };
            tokio::select! {
                () = sending_away => (),
                _ = ready.wait_for(|is_ready| *is_ready) => (),
            }
            self.unreachable_standbys.store(Arc::default());
        }
    }

    /// Whether the client should look for its connection at another node.
    pub fn is_cut_off(&self, handle: &ConnectionHandle) -> bool {
        let unreachable = self.unreachable_standbys.load();
        self.standby_of(handle).is_some_and(|standby| unreachable.contains(&standby))
    }

    /// Wakes the connections that may have stopped reading until their backends respond. No backend
    /// is called in a pause, so they must read on, or their clients' Pings would get no Pong.
    async fn wake_blocked_readers(&self) {
        let wake = |handle: Arc<ConnectionHandle>| {
            if handle.read(|session| session.calls.in_flight()) > 0 {
                handle.attachment.waker.wake();
            }
        };
        for_each_connection(&self.delivery, wake).await;
    }

    /// Probes the standbys of all connections, and stores those to which clients must be sent.
    async fn update_unreachable_standbys(&self) {
        let mut standbys = BTreeSet::new();
        for handle in self.delivery.registry().iter() {
            standbys.extend(self.standby_of(&handle));
            // There may be millions of connections, so let other tasks run.
            tokio::task::coop::consume_budget().await;
        }

        // A standby that responds would tell this node of an eviction. So only the unreachable
        // standbys matter.
        let mut unreachable = self.find_unreachable(standbys).await;
        if !unreachable.is_empty() && self.reaches_half_of_cluster().await {
            unreachable.clear();
        }

        let unreachable = Arc::new(unreachable);
        let previous = self.unreachable_standbys.swap(unreachable.clone());
        if !unreachable.is_subset(&previous) {
            warn!(
                standbys = unreachable.len(),
                "sending clients to standbys that this node cannot reach"
            );
        }
    }

    async fn close_cut_off_sockets(self: &Arc<CutOffMonitor>) {
        let monitor = self.clone();
        let close = move |handle: Arc<ConnectionHandle>| {
            // A suspended connection has no socket to close.
            if monitor.is_cut_off(&handle) && !handle.read(Session::is_suspended) {
                handle.close(CloseCause::CutOff);
            }
        };
        for_each_connection(&self.delivery, close).await;
    }

    /// Whether this node reaches at least half of the others. If so, the unreachable nodes are the
    /// ones that are cut off or down. A client that was sent away would then not find its standby.
    async fn reaches_half_of_cluster(&self) -> bool {
        let others: BTreeSet<_> = self.consensus.replica().read(|directory| {
            let runs = directory.current_runs().map(|(run, _)| run);
            runs.filter(|run| run.node != self.consensus.node()).collect()
        });
        let count = others.len();
        2 * self.find_unreachable(others).await.len() <= count
    }

    /// Probes all `runs` at once, and returns those that do not respond.
    async fn find_unreachable(&self, runs: BTreeSet<NodeRun>) -> BTreeSet<NodeRun> {
        let probe = async |run| {
            if self.consensus.reaches(run, REACH_TIMEOUT).await { None } else { Some(run) }
        };
        join_all(runs.into_iter().map(probe)).await.into_iter().flatten().collect()
    }

    /// Returns the standby that may have a copy of the connection.
    fn standby_of(&self, handle: &ConnectionHandle) -> Option<NodeRun> {
        if !handle.read(Session::had_standby) {
            return None;
        }
        // Both sources are needed. This node's replica of the directory may not have a new standby
        // yet, and the session forgets a standby that does not respond.
        let id = handle.info.connection;
        let in_directory = self.consensus.replica().read(|directory| directory.entry(id)?.standby);
        in_directory.or_else(|| handle.read(Session::standby))
    }
}
