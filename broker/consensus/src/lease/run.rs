//! Keeps a run of this node alive in the cluster, by performing the actions that [`RunLifecycle`]
//! returns.
//!
//! A [`NodeRun`] may act while it has a *lease*, which it renews with heartbeats (*beats*) to the
//! leader. When it is evicted, it is *fenced*: everything that it owned is closed, and a new run
//! begins.
//!
//! The *directory* is the state that Raft replicates, and lists the current runs. The *replica* is
//! this node's copy of it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use posthorn_base::clock::boot_now;
use posthorn_cluster::directory::{Applied, DirectoryCommand};
use posthorn_cluster::leases::liveness::BootTime;
use posthorn_cluster::leases::replica_lag::{LagRemedy, ReplicaLag};
use posthorn_cluster::leases::run_lifecycle::{RunAction, RunLifecycle};
use posthorn_cluster::membership::promotions::PromotionWait;
use posthorn_config::node::ClusterSettings;
use posthorn_fabric::{Fabric, Peer};
use posthorn_proto::cluster::v1::BeatRequest;
use posthorn_telemetry::load::{Load, grid};
use posthorn_types::ids::{DiskId, NodeRun};
use tokio::sync::{mpsc, oneshot};
use tracing::{debug, info, warn};

use crate::directory::registrar::Registrar;
use crate::lease::state::LeaseState;
use crate::membership::announcement::announce;
use crate::membership::version_gate::VersionGate;
use crate::proposals::{LeaderClient, LeaderLocation};
use crate::raft::requests::LeaderRequestError;
use crate::raft::state_machine::Replica;
use crate::raft::store::LogStore;
use crate::{Consensus, lease_timing};

const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest time between two checks of the lease. Timers stop while the machine is suspended,
/// but the lease does not.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const EVENTS_MAX: usize = 64;

/// A request to end everything that the run owned. Send on `done` afterwards.
pub struct FenceRequest {
    pub run: NodeRun,
    pub done: oneshot::Sender<()>,
}

/// The task that joins the cluster, sends the beats, and fences a run that has ended.
pub(crate) struct RunHolder {
    run_lifecycle: RunLifecycle,
    /// Measures whether this node's replica keeps up with the leader's log.
    lag: ReplicaLag,
    disk: DiskId,
    fabric_address: Arc<str>,
    store: LogStore,
    replica: Replica,
    fabric: Fabric,
    leader_client: LeaderClient,
    version_gate: VersionGate,
    /// Writes the run's changes, such as new connections, to the directory.
    registrar: Registrar,
    lease_state: Arc<LeaseState>,
    fence_requests: mpsc::Sender<FenceRequest>,
    beat_timeout: Duration,
    zone: String,
    load: Arc<Load>,
    /// Counts the beats, to decide which of them also go to a peer. It starts at the node's ID, so
    /// that nodes ask their peers at different times.
    beat_count: u32,
    /// Counts the beats to peers other than the leader. It starts at the node's ID, so that nodes
    /// ask different peers.
    peers_asked: usize,
    /// Why the last attempt to join failed. Attempts follow several times a second, so only a new
    /// reason is logged.
    join_error: Arc<Mutex<String>>,
}

/// An event for [`RunHolder`].
#[derive(Debug)]
pub(crate) enum LifecycleEvent {
    /// A proposal to join has this result.
    Joined(NodeRun, Applied),
    /// The leader has acknowledged a beat. The fields are the run, when the beat was sent, and how
    /// far the leader has applied the log.
    Acknowledged(NodeRun, BootTime, u64),
    /// The run has been evicted.
    Fenced(NodeRun),
    /// Everything that the fenced run owned has ended.
    Ended,
    /// The node is shutting down.
    Leaving,
}

impl RunHolder {
    /// Creates the holder. It sends a request to `fences` for each run that must end.
    pub(crate) fn new(
        consensus: &Consensus,
        store: &LogStore,
        fabric: &Fabric,
        fabric_address: &Arc<str>,
        settings: &ClusterSettings,
        fences: mpsc::Sender<FenceRequest>,
    ) -> RunHolder {
        let incarnation = store.identity().incarnation;
        RunHolder {
            run_lifecycle: RunLifecycle::new(consensus.node, incarnation, lease_timing(settings)),
            lag: ReplicaLag::new(settings.node_timeout_ms.0),
            disk: consensus.disk,
            fabric_address: fabric_address.clone(),
            store: store.clone(),
            replica: consensus.replica.clone(),
            fabric: fabric.clone(),
            leader_client: consensus.proposals.clone(),
            version_gate: consensus.version_gate.clone(),
            registrar: consensus.registrar.clone(),
            lease_state: consensus.lease_state.clone(),
            fence_requests: fences,
            // A late response still grants the rest of its lease.
            beat_timeout: settings.lease_ms.0,
            zone: consensus.zone.to_string(),
            load: consensus.load.clone(),
            beat_count: consensus.node.0,
            peers_asked: consensus.node.0 as usize,
            join_error: Arc::default(),
        }
    }

    /// Runs until the store fails, and returns its error. `sender` and `lifecycle_events` are the
    /// two ends of one [`RunHolder::channel`].
    pub(crate) async fn hold(
        mut self,
        sender: mpsc::Sender<LifecycleEvent>,
        mut lifecycle_events: mpsc::Receiver<LifecycleEvent>,
    ) -> std::io::Error {
        let elections = self.leader_client.elections.clone();
        loop {
            // The replica may show the eviction before any response to a beat does.
            if let Some(run) = self.lease_state.run()
                && self.replica.read(|directory| directory.is_over(run))
            {
                self.run_lifecycle.on_evicted(run);
            }
            while let Some(action) = self.run_lifecycle.poll_action() {
                if let Err(error) = self.perform(action, &sender).await {
                    self.lease_state.end();
                    return error;
                }
            }
            *self.lease_state.phase.lock() = Some(self.run_lifecycle.phase());

            let check_at = grid::next_tick(CHECK_INTERVAL);
            let wake_at = match self.run_lifecycle.poll_timeout() {
                Some(due) => {
                    check_at.min(tokio::time::Instant::now() + due.0.saturating_sub(boot_now().0))
                }
                None => check_at,
            };
            tokio::select! {
                // The channel never closes, because this function holds a sender.
                Some(event) = lifecycle_events.recv() => self.on_event(&event),
                // Send a beat to a new leader at once: a slow election may have used up most of the
                // lease.
                () = elections.wait_for_other_leader(elections.leader()) => {
                    if let Some(run) = self.lease_state.run() {
                        self.beat(run, &sender);
                    }
                }
                () = tokio::time::sleep_until(wake_at) => {
                    self.run_lifecycle.handle_timeout(boot_now());
                }
            }
        }
    }

    pub(crate) fn channel() -> (mpsc::Sender<LifecycleEvent>, mpsc::Receiver<LifecycleEvent>) {
        mpsc::channel(EVENTS_MAX)
    }

    fn on_event(&mut self, event: &LifecycleEvent) {
        match *event {
            LifecycleEvent::Joined(run, applied) => {
                match applied {
                    Applied::Joined => info!(%run, "joined the cluster"),
                    applied => warn!(%run, ?applied, "cannot join the cluster"),
                }
                self.run_lifecycle.on_join(boot_now(), run, applied);
            }
            LifecycleEvent::Acknowledged(run, sent_at, applied_at_leader) => {
                self.check_replica(run, applied_at_leader);
                self.check_promotions();
                self.run_lifecycle.on_acknowledged(boot_now(), run, sent_at);
            }
            LifecycleEvent::Fenced(run) => self.run_lifecycle.on_evicted(run),
            LifecycleEvent::Ended => self.run_lifecycle.on_ended(),
            LifecycleEvent::Leaving => self.run_lifecycle.leave(),
        }
    }

    /// Compares this replica with `at_leader`, the index up to which the leader has applied the
    /// log. Acts if the replica does not keep up.
    fn check_replica(&mut self, run: NodeRun, at_leader: u64) {
        // Count only what is also on this node's disk: a leader applies what its followers have
        // stored, even if its own disk hangs.
        let applied =
            self.replica.applied_index().unwrap_or_default().min(self.store.written_index());
        let remedy = self.lag.on_response(boot_now(), at_leader, applied);
        self.lease_state.leader_index.fetch_max(at_leader, Ordering::Relaxed);

        let is_behind = self.lag.is_behind();
        let was_behind = self.lease_state.is_behind.swap(is_behind, Ordering::Relaxed);
        if is_behind && !was_behind {
            warn!(%run, applied, at_leader, "stepping aside: the replica does not keep up; check the disk");
        } else if was_behind && !is_behind {
            info!(%run, "the replica has caught up");
        }
        // A node that is behind must not lead. This does nothing on a follower.
        if is_behind {
            let proposals = self.leader_client.clone();
            tokio::spawn(async move { proposals.hand_over().await });
        }

        match remedy {
            // In an idle cluster, the lag can only be measured after a change is proposed.
            Some(LagRemedy::Probe) => self.registrar.probe(run),
            Some(LagRemedy::GiveUp) => {
                debug!(%run, reason = "its replica is behind for too long", "evicting this node");
                self.run_lifecycle.on_evicted(run);
            }
            None => (),
        }
    }

    /// Notes whether the leader's latest response has reported a promotion to voter.
    fn check_promotions(&self) {
        let mut wait = self.lease_state.promotion_wait.lock();
        if wait.is_over() {
            return;
        }
        wait.on_response(boot_now(), self.leader_client.has_promotion_left());
        if *wait == PromotionWait::TimedOut {
            warn!(
                "no longer waiting for the leader to add voters: \
                 check `posthorn cluster status` before you stop another node"
            );
        }
    }

    async fn perform(
        &mut self,
        action: RunAction,
        sender: &mpsc::Sender<LifecycleEvent>,
    ) -> std::io::Result<()> {
        match action {
            RunAction::Persist { incarnation } => {
                self.store.save_incarnation(incarnation).await?;
                self.run_lifecycle.on_persisted(boot_now());
            }
            RunAction::Join { run } => self.join(run, sender.clone()),
            RunAction::Beat { run } => self.beat(run, sender),
            RunAction::Serve { run, ends_at } => {
                info!(%run, "serving");
                self.registrar.begin(run);
                self.lease_state.begin(run, ends_at);
            }
            RunAction::Extend { run, ends_at } => {
                if self.lease_state.extend(ends_at) {
                    info!(%run, "the lease was renewed: the pause is over");
                }
            }
            RunAction::Pause { run } => {
                warn!(%run, "paused: no leader has renewed the lease; keeping the connections");
                self.load.metrics.pauses.increment(1);
                // The node is no longer ready. Wake the tasks that wait for a change of the lease.
                self.lease_state.notify_watchers();
            }
            RunAction::Fence { run } => self.fence(run, sender.clone()).await,
        }
        Ok(())
    }

    /// Spawns one attempt to join as `run`. If it gets a result, that arrives as
    /// [`LifecycleEvent::Joined`].
    fn join(&self, run: NodeRun, sender: mpsc::Sender<LifecycleEvent>) {
        let disk = self.disk;
        let fabric_address = self.fabric_address.clone();
        let proposals = self.leader_client.clone();
        let replica = self.replica.clone();
        let fabric = self.fabric.clone();
        let version_gate = self.version_gate.clone();
        let join_error = self.join_error.clone();
        tokio::spawn(async move {
            let join = DirectoryCommand::Join { run, disk, fabric_address };
            // A node must have caught up before it serves: it cannot send to connections that its
            // replica lacks.
            let joined = async {
                let index = proposals.read_index(JOIN_TIMEOUT).await?.index;
                replica.wait_applied(index).await;
                version_gate.check_join().await?;
                // Wait until this node has compiled the deployed APIs. That takes a while, and a
                // run that has joined must send beats soon.
                replica.wait_all_served().await;
                let applied = proposals.propose(join, JOIN_TIMEOUT).await?;
                if applied == Applied::Joined {
                    // A serving node must be reachable. So wait until the leader has replicated
                    // this `Join` to this node, and the other nodes know its address.
                    tokio::join!(replica.wait_joined(run), announce(&fabric, &replica, run));
                    // A deployment waits only for runs that have joined. So APIs may have been
                    // deployed just before the `Join`, and this node must compile those, too.
                    replica.wait_all_served().await;
                }
                Ok::<_, LeaderRequestError>(applied)
            };

            let error = match tokio::time::timeout(2 * JOIN_TIMEOUT, joined).await {
                Ok(Ok(applied)) => {
                    // The receiver is gone only while the process shuts down.
                    drop(sender.send(LifecycleEvent::Joined(run, applied)).await);
                    return;
                }
                Ok(Err(error)) => error.to_string(),
                Err(_) => "this node is still catching up with the log".to_owned(),
            };
            let mut last_error = join_error.lock();
            if *last_error != error {
                info!(%run, error, "cannot join the cluster yet; retrying");
                *last_error = error;
            }
        });
    }

    /// Sends a beat to the leader. While the run is *paused*, because its lease has ended, it may
    /// also send the beat to another node. The responses arrive as events.
    fn beat(&mut self, run: NodeRun, sender: &mpsc::Sender<LifecycleEvent>) {
        // A node whose worker threads hang cannot serve, so let the leader evict it.
        if self.load.is_stuck() {
            return;
        }
        let request = BeatRequest {
            node: run.node.0,
            incarnation: run.incarnation,
            zone: self.zone.clone(),
            is_leaving: self.lease_state.is_leaving.load(Ordering::Relaxed),
            is_behind: self.lag.is_behind(),
            awaits_promotions: !self.lease_state.promotion_wait.lock().is_over(),
        };

        // Another node may be the new leader, or know of this run's eviction.
        self.beat_count = self.beat_count.wrapping_add(1);
        let asks_peer =
            self.lease_state.is_paused() && self.leader_client.pacing().asks_peer(self.beat_count);
        let peer = if asks_peer { self.next_peer(run) } else { None };
        for to in self.leader_client.leader().into_iter().chain(peer.map(LeaderLocation::Remote)) {
            let proposals = self.leader_client.clone();
            let timeout = self.beat_timeout;
            let request = request.clone();
            let sender = sender.clone();
            tokio::spawn(async move {
                let sent_at = boot_now();
                let event = match proposals.send_beat(to, request, timeout).await {
                    Ok(Some(applied_at_leader)) => {
                        LifecycleEvent::Acknowledged(run, sent_at, applied_at_leader)
                    }
                    // The run has been evicted, or is about to be.
                    Ok(None) => LifecycleEvent::Fenced(run),
                    // Without a response, the lease is not extended. The next beat tries again.
                    Err(_) => return,
                };
                drop(sender.send(event).await);
            });
        }
    }

    /// Returns the next of the other nodes, in turn. `None` if there is none.
    fn next_peer(&mut self, local: NodeRun) -> Option<Peer> {
        self.peers_asked += 1;
        self.replica.read(|directory| {
            let others = || directory.current_runs().filter(|(run, _)| run.node != local.node);
            let index = self.peers_asked.checked_rem(others().count())?;
            let (run, record) = others().nth(index)?;
            Some(crate::peer_of(run, record))
        })
    }

    /// Stops acting as `run`, and requests the end of everything that it owned. From now on, this
    /// node accepts nothing.
    async fn fence(&mut self, run: NodeRun, sender: mpsc::Sender<LifecycleEvent>) {
        warn!(%run, "fenced: this node was evicted, or paused or behind for too long; closing its connections");
        self.lease_state.end();
        self.registrar.end(run);
        if self.lag.is_behind() {
            // The leader does not know that this run has given up. Propose the eviction, so that
            // other nodes need not wait for the leader's timeout to take over its connections.
            let proposals = self.leader_client.clone();
            let timeout = self.beat_timeout;
            tokio::spawn(async move {
                proposals.propose(DirectoryCommand::Evict { run }, timeout).await
            });
        }

        let (done, ended) = oneshot::channel();
        // The receiver is gone only while the process shuts down.
        if self.fence_requests.send(FenceRequest { run, done }).await.is_err() {
            return;
        }
        tokio::spawn(async move {
            // If `done` is dropped, the node is shutting down.
            if ended.await.is_ok() {
                drop(sender.send(LifecycleEvent::Ended).await);
            }
        });
    }
}
