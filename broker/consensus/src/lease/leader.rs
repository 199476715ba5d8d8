//! The Raft leader's duties for runs: it receives their heartbeats (*beats*), and evicts runs that
//! stop sending them. It also hands the leadership over.
//!
//! Each acknowledged beat extends a [`NodeRun`]'s *lease*, the time for which it may act. The
//! *directory*, the state that Raft replicates, records which runs are *current* and which are
//! evicted.
//!
//! Beats are distinct from Raft's own heartbeats, which go from the leader to its followers. A
//! quorum confirms the leader by acknowledging those.
//!
//! * Unless its replica of the directory already shows that a run is over, the leader reports the
//!   run as ended only after that replica has applied everything that earlier leaders committed.
//! * It acknowledges a beat only if a quorum has confirmed its leadership since the beat arrived.
//!   Otherwise a deposed leader could extend a lease that the next leader does not know of. This
//!   check needs no clock, so a late response of the quorum counts.
//! * It does not acknowledge a beat that arrives after it has decided to evict the run. The
//!   eviction may be in progress, and an extended lease would outlive the run.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use openraft::LinearizerOption;
use openraft::async_runtime::{Instant as _, WatchReceiver as _};
use parking_lot::Mutex;
use posthorn_base::clock::boot_now;
use posthorn_cluster::directory::{Applied, Directory, DirectoryCommand};
use posthorn_cluster::leases::liveness::FailureDetector;
use posthorn_cluster::membership::zones::Zones;
use posthorn_config::node::ClusterSettings;
use posthorn_proto::cluster::v1::{BeatAnswer, BeatRequest, ReadIndexAnswer};
use posthorn_telemetry::Metrics;
use posthorn_telemetry::load::grid;
use posthorn_types::ids::{NodeId, NodeRun};
use tracing::{info, warn};

use crate::membership::version_gate::VersionGate;
use crate::quorum_silence_max;
use crate::raft::requests::{LeaderRequestError, commit, node_of};
use crate::raft::state_machine::Replica;
use crate::raft::types::{LogId, Raft, RaftId, RaftMetrics};

/// An epoch that no directory has, so that the first check of a term registers all runs.
const NO_EPOCH: u64 = u64::MAX;
/// Interval between two checks of leadership and silent runs.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// A cheap handle to this node's state as the leader. The leader's task and the services that
/// receive beats share it.
#[derive(Clone)]
pub(crate) struct Leadership {
    pub(crate) raft: Raft,
    pub(crate) replica: Replica,
    /// Raises the protocol version before the first run joins.
    version_gate: VersionGate,
    /// How long after a quorum's last acknowledgement this node still counts as the leader.
    quorum_silence_max: Duration,
    /// The leader checks for silent runs only if a quorum has acknowledged it within this time.
    /// Otherwise the leader itself may be cut off, and the silence is not the runs' fault.
    ack_interval_max: Duration,
    /// The zones of the nodes, as the responses to this node's own beats have reported them,
    /// including those of earlier leaders.
    pub(crate) known_zones: Arc<Mutex<Arc<Zones>>>,
    node_timeout: Duration,
    /// Set while this node leads and its replica has everything that earlier leaders committed.
    leading: Arc<Mutex<Option<LeaderTerm>>>,
    /// The last term whose leadership this node handed over. Written under the lock of `leading`.
    handed_over_term: Arc<AtomicU64>,
    /// The last beat of each node that has sent one to this node.
    last_beats: Arc<Mutex<BTreeMap<NodeId, BeatRequest>>>,
}

/// A voter that could become the next leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Successor {
    raft_id: RaftId,
    /// The index of the last entry of this node's log that the voter has.
    matched_index: Option<u64>,
    /// The time since the voter's last response.
    silence: Option<Duration>,
}

/// The failure detection of one term in which this node leads.
struct LeaderTerm {
    term: u64,
    detector: FailureDetector,
    /// The directory's *epoch* (its count of joins and evictions) when the detector last got the
    /// set of current runs.
    epoch: u64,
}

impl Leadership {
    pub(crate) fn new(version_gate: &VersionGate, settings: &ClusterSettings) -> Leadership {
        let VersionGate { raft, replica, .. } = version_gate.clone();
        Leadership {
            version_gate: version_gate.clone(),
            raft,
            replica,
            quorum_silence_max: quorum_silence_max(settings),
            ack_interval_max: settings.election_timeout_ms.0 * 3 / 5,
            known_zones: Arc::default(),
            node_timeout: settings.node_timeout_ms.0,
            leading: Arc::default(),
            handed_over_term: Arc::default(),
            last_beats: Arc::default(),
        }
    }

    /// Handles a run's beat, and builds the response. `None` if this node cannot know whether the
    /// run is current.
    pub(crate) async fn handle_beat(&self, beat: BeatRequest) -> Option<BeatAnswer> {
        let is_current =
            tokio::time::timeout(self.node_timeout, self.confirm_and_record_beat(beat))
                .await
                .ok()??;

        // The response lists the zones only for a current run, and only if some node has a zone.
        let has_zones =
            is_current && self.last_beats.lock().values().any(|beat| !beat.zone.is_empty());
        let zones = if has_zones { self.zones() } else { BTreeMap::new() };
        let zones = zones.into_iter().map(|(node, zone)| (node.0, zone)).collect();

        let beats = self.last_beats.lock();
        let leaving = beats.values().filter(|beat| beat.is_leaving).map(|beat| beat.node).collect();
        let behind = beats.values().filter(|beat| beat.is_behind).map(|beat| beat.node).collect();
        let applied_index = self.replica.applied_index().unwrap_or_default();
        // `ConsensusService` sets this for the beats of other nodes. A leader awaits no promotion.
        let has_promotion_left = false;
        Some(BeatAnswer { is_current, zones, leaving, behind, applied_index, has_promotion_left })
    }

    /// Records a beat once a quorum has confirmed this leader. Returns whether the run is current
    /// and may extend its lease, or `None` if this node does not lead.
    async fn confirm_and_record_beat(&self, beat: BeatRequest) -> Option<bool> {
        let run = NodeRun { node: NodeId(beat.node), incarnation: beat.incarnation };
        if self.replica.read(|directory| directory.is_over(run)) {
            return Some(false);
        }
        self.last_beats.lock().insert(run.node, beat);

        // Wait until a quorum confirms this leader, which it does at Raft's next regular heartbeat.
        // A maximum age of zero excludes earlier confirmations.
        let ack_age_max = Some(Duration::ZERO);
        let sends_extra_heartbeat = false;
        let fresh_confirmation = LinearizerOption::new(ack_age_max, sends_extra_heartbeat)
            .with_wait_timeout(self.node_timeout);
        self.raft.get_read_log_id(fresh_confirmation).await.ok()?;

        let term = self.leading_term()?;
        if !self.ensure_term_begun(term).await {
            return None;
        }

        let mut leading = self.leading.lock();
        let leading = leading.as_mut().filter(|leading| leading.term == term)?;
        let disk = self.replica.read(|directory| {
            let record = directory.run(run)?;
            if record.evicted_at.is_none() { Some(record.disk) } else { None }
        });
        // The run is current only if it is not evicted, and its disk still belongs to a Raft
        // member. A run of a removed node, or one that was silent for too long, learns from the
        // response that it is over. It then stops its beats, and is evicted.
        let is_current = disk.is_some_and(|disk| node_of(&self.raft, disk).is_some());
        Some(is_current && leading.detector.on_beat(boot_now(), run))
    }

    /// Returns the zone of each node that has sent a beat to this one. The zone is empty if the
    /// node has none.
    pub(crate) fn zones(&self) -> BTreeMap<NodeId, String> {
        self.last_beats.lock().iter().map(|(node, beat)| (*node, beat.zone.clone())).collect()
    }

    /// Whether a node's last beat said that it is shutting down.
    pub(crate) fn is_leaving(&self, node: NodeId) -> bool {
        self.last_beats.lock().get(&node).is_some_and(|beat| beat.is_leaving)
    }

    /// Whether a node should get neither a vote nor the leadership, because it is shutting down or
    /// its replica lags.
    pub(crate) fn is_unfit(&self, node: NodeId) -> bool {
        self.last_beats.lock().get(&node).is_some_and(|beat| beat.is_leaving || beat.is_behind)
    }

    /// Returns an index of the log that covers everything committed so far. If this replica has
    /// applied that index, the response also has the directory's epoch. Fails unless this node
    /// leads.
    pub(crate) async fn read_index(&self) -> Result<ReadIndexAnswer, LeaderRequestError> {
        let index = self.version_gate.raise_and_read_index().await?;
        let is_applied = self.replica.applied_index() >= Some(index);
        let epoch = if is_applied { Some(self.replica.read(Directory::epoch)) } else { None };
        Ok(ReadIndexAnswer { index, epoch })
    }

    /// Returns the term in which this node leads, once its replica has everything that was
    /// committed earlier, and the protocol version allows all commands.
    pub(crate) fn begun_term(&self) -> Option<u64> {
        if self.version_gate.is_too_low() {
            return None;
        }
        let term = self.leading_term()?;
        let has_begun = self.leading.lock().as_ref().is_some_and(|leading| leading.term == term);
        if has_begun { Some(term) } else { None }
    }

    /// Returns once raft regards this node as the leader.
    pub(crate) async fn wait_until_elected(&self) {
        let mut server = self.raft.server_metrics();
        let id = server.borrow_watched().id;
        while server.borrow_and_update().current_leader != Some(id) {
            if server.changed().await.is_err() {
                return;
            }
        }
    }

    /// Evicts silent runs whenever this node leads. Never returns.
    pub(crate) async fn watch_runs(self, metrics: Arc<Metrics>) {
        let mut last_ack = None;
        let mut acked_at = Instant::now();
        loop {
            let (ack, is_alone) = {
                let receiver = self.raft.metrics();
                let raft = receiver.borrow_watched();
                (raft.last_quorum_acked, raft.membership_config.voter_ids().eq([raft.id]))
            };
            // Note when a new acknowledgement arrives. A sole voter is its own quorum.
            if ack != last_ack || is_alone {
                acked_at = Instant::now();
            }
            last_ack = ack;
            let hears_quorum = acked_at.elapsed() <= self.ack_interval_max;
            let term = self.leading_term();
            metrics.directory.is_leader.set(f64::from(u8::from(term.is_some())));
            match term {
                Some(term) if hears_quorum && self.ensure_term_begun(term).await => {
                    self.evict_silent(&metrics).await;
                }
                // This node leads, but cannot judge the runs now: its quorum is late, or its
                // replica has not caught up.
                Some(_) => (),
                None => {
                    self.end_term_if_deposed();
                    self.wait_until_elected().await;
                    // Reports of lagging replicas may be from an earlier term, so forget them.
                    for beat in self.last_beats.lock().values_mut() {
                        beat.is_behind = false;
                    }

                    // A quorum's first acknowledgement follows an election at once, so wait for it
                    // instead of for the next tick.
                    let has_quorum_acked =
                        |metrics: &RaftMetrics| metrics.last_quorum_acked.is_some();
                    let wait = self.raft.wait(Some(CHECK_INTERVAL));
                    drop(wait.metrics(has_quorum_acked, "a quorum follows").await);
                    if self.leading_term().is_some() {
                        continue;
                    }
                }
            }
            grid::tick(CHECK_INTERVAL).await;
        }
    }

    /// Drops the failure detector once another node may have led.
    ///
    /// It stays during this node's own term. No other node receives beats then, and a quorum that
    /// is briefly late must not reset the timeouts of dead runs.
    fn end_term_if_deposed(&self) {
        // Other code locks `leading` first and then the metrics, so release the metrics before
        // taking `leading`.
        let own_term = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let is_leader = metrics.current_leader == Some(metrics.id);
            if is_leader { Some(metrics.current_term) } else { None }
        };
        let mut leading = self.leading.lock();
        if leading.as_ref().is_some_and(|leading| Some(leading.term) != own_term) {
            *leading = None;
        }
    }

    /// Hands leadership to another voter whenever this node leads. Never returns.
    pub(crate) async fn hand_over_always(&self) {
        loop {
            self.hand_over_to_any().await;
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Hands leadership to another voter, if this node leads. Returns once another node leads, or
    /// after a timeout.
    pub(crate) async fn hand_over_to_any(&self) {
        if let Some(successor) = self.successor() {
            self.hand_over(successor).await;
        }
    }

    /// Hands leadership to `successor`, if this node leads. Returns once another node leads, or
    /// after a timeout.
    pub(crate) async fn hand_over(&self, successor: RaftId) {
        let term = {
            let mut leading = self.leading.lock();
            let Some(term) = self.leading_term() else { return };
            *leading = None;
            self.handed_over_term.store(term, Ordering::SeqCst);
            term
        };

        let began = Instant::now();
        if let Err(error) = self.raft.trigger().transfer_leader(successor).await {
            warn!(%error, "cannot hand over leadership");
            return;
        }

        let has_other_leader = |metrics: &RaftMetrics| {
            metrics.current_term > term && metrics.current_leader.is_some_and(|id| id != metrics.id)
        };
        // If the successor does not start an election, another voter does after the usual timeout.
        let wait = self.raft.wait(Some(self.quorum_silence_max * 2));
        match wait.metrics(has_other_leader, "another leads").await {
            Ok(_) => info!(took_ms = began.elapsed().as_millis() as u64, "handed leadership over"),
            Err(error) => warn!(%error, "handed over leadership, but no other node leads yet"),
        }
    }

    /// Returns the best next leader, if this node leads.
    fn successor(&self) -> Option<RaftId> {
        self.leading_term()?;
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let heartbeats = metrics.heartbeat.as_ref()?;
        let replication = metrics.replication.as_ref()?;
        let members = metrics.membership_config.membership();

        let mut successors = Vec::new();
        for raft_id in metrics.membership_config.voter_ids() {
            let is_fit = raft_id != metrics.id
                && members.get_node(&raft_id).is_some_and(|member| !self.is_unfit(member.node));
            if !is_fit {
                continue;
            }
            successors.push(Successor {
                raft_id,
                matched_index: replication
                    .get(&raft_id)
                    .and_then(|log| log.as_ref().map(LogId::index)),
                silence: heartbeats
                    .get(&raft_id)
                    .copied()
                    .flatten()
                    .map(|at| at.into_inner().elapsed()),
            });
        }

        // A voter that has just died may still have the whole log. So exclude those that have been
        // silent for much longer than the others.
        let silence_min = successors.iter().filter_map(|voter| voter.silence).min()?;
        let silence_max = self.quorum_silence_max.min(silence_min + self.ack_interval_max);
        best_successor(successors.into_iter(), silence_max)
    }

    /// Returns the term in which this node leads, if a quorum has followed it recently.
    pub(crate) fn leading_term(&self) -> Option<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let is_ours = metrics.current_leader == Some(metrics.id);
        if !is_ours || metrics.current_term == self.handed_over_term.load(Ordering::SeqCst) {
            return None;
        }
        // A single voter is its own quorum, and no other voter can acknowledge it.
        if metrics.membership_config.voter_ids().eq([metrics.id]) {
            return Some(metrics.current_term);
        }
        let acked_at = metrics.last_quorum_acked?.into_inner();
        if acked_at.elapsed() > self.quorum_silence_max {
            return None;
        }
        Some(metrics.current_term)
    }

    /// Waits until this replica has everything that was committed before `term`, and starts the
    /// term's failure detector. Returns false after a timeout, or if this node no longer leads in
    /// that term.
    async fn ensure_term_begun(&self, term: u64) -> bool {
        if self.leading.lock().as_ref().is_some_and(|leading| leading.term == term) {
            return true;
        }

        // Once an entry of this term is applied, so is everything from earlier terms.
        let is_applied_or_term_over = |metrics: &RaftMetrics| {
            metrics.current_term != term
                || metrics.last_applied.is_some_and(|last| last.leader_id.term == term)
        };
        let waited = self
            .raft
            .wait(Some(self.quorum_silence_max * 2))
            .metrics(is_applied_or_term_over, "its first entry is applied")
            .await;

        let mut leading = self.leading.lock();
        if waited.is_err() || self.leading_term() != Some(term) {
            return false;
        }
        if leading.as_ref().is_none_or(|leading| leading.term != term) {
            info!(term, "this node leads");
            let detector = FailureDetector::new(self.node_timeout);
            *leading = Some(LeaderTerm { term, detector, epoch: NO_EPOCH });
        }
        true
    }

    /// Proposes the eviction of each run that has been silent for too long.
    async fn evict_silent(&self, metrics: &Metrics) {
        // Propose all at once: commits are slowest when many nodes have failed, and each eviction
        // makes all nodes look for the connections of evicted runs.
        let evict =
            async |run| (run, commit(&self.raft, DirectoryCommand::Evict { run }.into()).await);
        for (run, result) in join_all(self.silent_runs().into_iter().map(evict)).await {
            match result {
                Ok(Applied::Evicted) => {
                    warn!(%run, "evicted a run that stopped sending heartbeats");
                    metrics.directory.evictions.increment(1);
                }
                // The run had already ended.
                Ok(_) => (),
                Err(error) => {
                    warn!(%run, %error, "cannot evict a run that stopped sending heartbeats");
                }
            }
        }
    }

    /// Returns the runs to evict, after updating the detector's set of runs.
    fn silent_runs(&self) -> Vec<NodeRun> {
        let now = boot_now();
        let mut leading = self.leading.lock();
        let Some(leading) = leading.as_mut() else { return Vec::new() };
        self.replica.read(|directory| {
            if leading.epoch != directory.epoch() {
                leading.epoch = directory.epoch();
                leading.detector.watch(now, directory.current_runs().map(|(run, _)| run));
            }
        });
        leading.detector.check(now, &self.known_zones.lock())
    }
}

/// Returns the voter with the most complete log among those that responded within `silence_max`.
fn best_successor(
    successors: impl Iterator<Item = Successor>,
    silence_max: Duration,
) -> Option<RaftId> {
    successors
        .filter(|voter| voter.silence.is_some_and(|silence| silence <= silence_max))
        .max_by_key(|voter| (voter.matched_index, voter.raft_id))
        .map(|voter| voter.raft_id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_successor_answered_recently_and_has_the_most_complete_log() {
        let voter = |raft_id, matching, silence| Successor {
            raft_id,
            matched_index: matching,
            silence: Some(Duration::from_millis(silence)),
        };
        let silence_max = Duration::from_millis(500);
        let voters = [voter(1, Some(7), 10), voter(2, Some(9), 400), voter(3, Some(10), 501)];
        assert_eq!(best_successor(voters.into_iter(), silence_max), Some(2));
        assert_eq!(best_successor([voter(1, None, 10)].into_iter(), silence_max), Some(1));
        let never_heard = Successor { silence: None, ..voter(1, Some(7), 0) };
        assert_eq!(best_successor([never_heard].into_iter(), silence_max), None);
    }
}
