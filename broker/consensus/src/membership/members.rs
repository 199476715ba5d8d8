//! The leader's control of the Raft group's membership. Only this module changes it.
//!
//! * Changes are made one at a time. Each applies only to the membership for which it was decided.
//! * [`MembershipPlanner`] decides the next step and which nodes may join. This module performs the
//!   steps.
//!
//! A member's Raft ID identifies its data directory on disk, so the planner calls it a `DiskId`.
//! The *directory* (without "data") is the cluster's replicated state, which `replica` holds. To
//! *dismiss* a member is to remove it from the group, because an operator asks for that, because it
//! is absent for long, or because its node has a new data directory.
//!
//! The planner makes a new leader wait two seconds before it hands over because of a membership
//! change. The reason is that only the leader that received an operator's request to remove a node
//! knows of it, until the request is repeated to the next leader. In a cluster of two nodes, the
//! next leader could otherwise hand leadership straight back to the node that is being removed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::async_runtime::{Instant as _, WatchReceiver as _};
use openraft::raft::Precondition;
use parking_lot::Mutex;
use posthorn_base::clock::boot_now;
use posthorn_cluster::directory::DirectoryCommand;
use posthorn_cluster::membership::candidates::{AdmitDecision, Candidate, JoinResponse};
use posthorn_cluster::membership::group::{RaftGroup, ReplicationProgress};
use posthorn_cluster::membership::{
    MembershipChange, MembershipPlanner, MembershipRules, RemoveError,
};
use posthorn_config::node::{ClusterSettings, NodeSettings};
use posthorn_telemetry::load::grid;
use posthorn_telemetry::{MembershipStep, Metrics};
use posthorn_types::ids::{DiskId, NodeId};
use tracing::{info, warn};

use crate::lease::leader::Leadership;
use crate::raft::requests::{LeaderRequestError, commit, not_leading, unknown};
use crate::raft::state_machine::Replica;
use crate::raft::types::{LogId, Raft, RaftId, RaftMember, StoredMembership};

/// Interval between two checks of the group.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait for a change. After that, it is left to commit when it can, and the group is
/// checked again.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
const REMOVE_TIMEOUT: Duration = Duration::from_secs(10);
/// How many election timeouts a member may stay silent, and still count as live.
const SILENT_ELECTION_TIMEOUTS_MAX: u32 = 4;
/// A log that lacks at most this many entries counts as caught up. A busy cluster appends that many
/// in a moment.
const LAG_MAX: u64 = 256;

type RaftMemberChanges = ChangeMembers<RaftId, RaftMember>;

/// A cheap handle that admits and removes members while this node leads.
#[derive(Clone)]
pub(crate) struct MembershipControl {
    raft: Raft,
    replica: Replica,
    leadership: Leadership,
    rules: MembershipRules,
    /// This node and its zone.
    local_zone: (NodeId, String),
    /// A member that has not responded for this long does not count as live.
    silence_max: Duration,
    /// The planner of the current term. Set while this node leads.
    planner: Arc<Mutex<Option<TermPlanner>>>,
    /// Held while the membership changes.
    changing: Arc<tokio::sync::Mutex<()>>,
    metrics: Arc<Metrics>,
}

/// The planner of one term in which this node leads.
struct TermPlanner {
    term: u64,
    planner: MembershipPlanner,
}

/// A node's request to become a member, or to check whether it still is one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AdmitRequest {
    pub(crate) raft_id: RaftId,
    /// The address at which other nodes reach this node.
    pub(crate) fabric_address: Arc<str>,
    /// Whether this process has been a member before. A restart resets it.
    pub(crate) was_member: bool,
}

/// The outcome of removing a node.
pub(crate) type RemovalOutcome = Result<(), RemoveError>;

impl MembershipControl {
    pub(crate) fn new(
        leadership: &Leadership,
        node_settings: &NodeSettings,
        settings: &ClusterSettings,
        metrics: Arc<Metrics>,
    ) -> MembershipControl {
        let Leadership { raft, replica, .. } = leadership.clone();
        let rules = MembershipRules {
            voters_max: settings.voters_max(),
            absence_max: settings.voter_replace_after_s.0,
        };
        MembershipControl {
            raft,
            replica,
            leadership: leadership.clone(),
            rules,
            local_zone: (node_settings.id, node_settings.zone.clone().unwrap_or_default()),
            silence_max: settings.election_timeout_ms.0 * SILENT_ELECTION_TIMEOUTS_MAX,
            planner: Arc::default(),
            changing: Arc::default(),
            metrics,
        }
    }

    /// Handles a node's request to join, and adds it or updates its address if necessary. Fails
    /// unless this node leads.
    pub(crate) async fn admit(
        &self,
        node: NodeId,
        request: AdmitRequest,
    ) -> Result<JoinResponse, LeaderRequestError> {
        let term = self.leadership.begun_term().ok_or_else(not_leading)?;
        let _guard = self.changing.lock().await;

        let AdmitRequest { raft_id, fabric_address, was_member } = request;
        let (group, stored) = self.observe_group().ok_or_else(not_leading)?;
        let candidate = Candidate { node, disk: DiskId(raft_id), was_member };
        let member = RaftMember { node, fabric_address };
        let decision = match &*self.planner.lock() {
            Some(planner) if planner.term == term => self
                .replica
                .read(|directory| planner.planner.admit(candidate, &group, directory))
                .map_err(unknown)?,
            Some(_) | None => return Err(not_leading()),
        };

        let is_recorded = stored.membership().get_node(&raft_id) == Some(&member);
        let (changes, metric_label) = match decision {
            // The node is a member, but its address has changed.
            AdmitDecision::Respond(JoinResponse::Member) if !is_recorded => {
                let moved = ChangeMembers::SetNodes([(raft_id, member.clone())].into());
                (moved, MembershipStep::Move)
            }
            AdmitDecision::Respond(response) => return Ok(response),
            // `stale` has the node's earlier data directories that were admitted, but never became
            // voters.
            AdmitDecision::Admit { stale } => {
                let stale = stale.into_iter().map(|disk| disk.0).collect();
                let changes = vec![
                    ChangeMembers::RemoveNodes(stale),
                    ChangeMembers::AddNodes([(raft_id, member.clone())].into()),
                ];
                (ChangeMembers::Batch(changes), MembershipStep::Admit)
            }
        };

        self.commit_changes(changes, &stored).await.map_err(LeaderRequestError::Unknown)?;
        info!(%member, raft_id, "added a node to the cluster");
        self.count_step(metric_label);
        Ok(JoinResponse::Member)
    }

    /// Removes a node, and returns when it is no longer a member. The outer error means that this
    /// node does not lead or the outcome is unknown, and the inner error that the removal is
    /// rejected.
    pub(crate) async fn remove(&self, node: NodeId) -> Result<RemovalOutcome, LeaderRequestError> {
        let term = self.leadership.begun_term().ok_or_else(not_leading)?;
        let (group, _) = self.observe_group().ok_or_else(not_leading)?;
        let planned = match &mut *self.planner.lock() {
            Some(planner) if planner.term == term => {
                planner.planner.remove(boot_now(), node, &group)
            }
            Some(_) | None => return Err(not_leading()),
        };

        // A node that lost its membership through a long absence would join again when it returns.
        // Record its removal in the directory to prevent that.
        let may_rejoin = self.replica.read(|directory| {
            directory.latest_incarnation(node).is_some() && !directory.was_removed(node)
        });
        if matches!(planned, Err(RemoveError::NoMember)) && may_rejoin {
            let removed =
                commit(&self.raft, DirectoryCommand::Dismiss { node, is_removed: true }.into());
            let removed = tokio::time::timeout(REMOVE_TIMEOUT, removed).await;
            removed.map_err(|_| unknown("the removal is not committed"))??;
            return Ok(Ok(()));
        }
        if let Err(error) = planned {
            return Ok(Err(error));
        }

        info!(%node, "removing a node from the cluster");
        let gone = async {
            // `govern` performs the steps, so only wait for them.
            //
            // Also wait until the change is committed. Before that, the next leader could dismiss
            // the node as absent, and let it rejoin.
            while self
                .observe_group()
                .is_some_and(|(group, stored)| group.has_node(node) || self.is_uncommitted(&stored))
            {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        };
        let gone = tokio::time::timeout(REMOVE_TIMEOUT, gone).await;

        // Whatever the outcome, the planner must stop removing the node.
        if let Some(planner) = &mut *self.planner.lock() {
            planner.planner.stop_removing(node);
        }
        match (gone, self.leadership.begun_term()) {
            (Ok(()), Some(current_term)) if current_term == term => Ok(Ok(())),
            (Ok(()), _) => Err(unknown("this node is no longer the leader")),
            (Err(_), _) => Err(unknown("the node is still a member")),
        }
    }

    /// Whether this leader is about to give some learner a vote. Also true while it cannot tell, so
    /// that the node that is `asking` asks again.
    pub(crate) fn has_promotion_left(&self, asking: NodeId) -> bool {
        let Some((group, stored)) = self.observe_group() else { return true };
        if self.is_uncommitted(&stored) {
            return true;
        }
        // A new leader has no planner before its first check of the group.
        let mut planner = match &*self.planner.lock() {
            Some(current) => current.planner.clone(),
            None => MembershipPlanner::new(self.rules),
        };
        // The beat that asks may be the first to report its node's zone.
        self.report_beats(&mut planner, &group);
        planner.has_promotion_left(boot_now(), asking, &group)
    }

    /// Takes one step after another whenever this node leads. Never returns.
    pub(crate) async fn govern(self) {
        loop {
            grid::tick(CHECK_INTERVAL).await;
            let Some((step, dismissal, stored)) = self.next_step() else {
                // There is nothing to do. If this node does not lead, sleep until it does.
                self.leadership.wait_until_elected().await;
                continue;
            };
            match self.take_step(step, dismissal, &stored).await {
                Ok(()) => {
                    info!(?step, "changed the cluster's membership");
                    self.count_step(step_label(step));
                }
                Err(error) => warn!(?step, %error, "cannot change the cluster's membership"),
            }
        }
    }

    /// Returns the next step, the command that must be committed before it, and the membership for
    /// which it was decided. The command records in the directory why a member is dismissed.
    fn next_step(
        &self,
    ) -> Option<(MembershipChange, Option<DirectoryCommand>, Arc<StoredMembership>)> {
        let Some(term) = self.leadership.begun_term() else {
            *self.planner.lock() = None;
            return None;
        };
        let (group, stored) = self.observe_group()?;
        let mut planner = self.planner.lock();
        if planner.as_ref().is_none_or(|planner| planner.term != term) {
            *planner = Some(TermPlanner { term, planner: MembershipPlanner::new(self.rules) });
        }

        let membership = &mut planner.as_mut()?.planner;
        let now = boot_now();
        membership.on_seen(now, &group);
        self.report_beats(membership, &group);

        let step = membership.next_step(now, &group)?;
        let dismissal =
            self.replica.read(|directory| membership.dismissal_command(step, &group, directory));
        Some((step, dismissal, stored))
    }

    /// Tells a planner what the latest beats say: the zones, and which nodes are shutting down.
    fn report_beats(&self, planner: &mut MembershipPlanner, group: &RaftGroup) {
        let mut zones = self.leadership.zones();
        zones.extend([self.local_zone.clone()]);
        planner.on_zones(zones);
        let nodes = group.members.values().map(|member| member.node);
        planner.on_stopping(nodes.filter(|node| self.leadership.is_leaving(*node)).collect());
    }

    /// Commits the command `dismissal` if there is one, and then performs the step.
    async fn take_step(
        &self,
        step: MembershipChange,
        dismissal: Option<DirectoryCommand>,
        stored: &StoredMembership,
    ) -> Result<(), String> {
        if let Some(dismissal) = dismissal {
            let committed =
                tokio::time::timeout(CHANGE_TIMEOUT, commit(&self.raft, dismissal.into()));
            let committed = committed.await.map_err(|_| "timed out waiting for the commit")?;
            committed.map_err(|error| error.to_string())?;
        }

        let id_set = |disk: DiskId| BTreeSet::from([disk.0]);
        let changes = match step {
            MembershipChange::HandOver { to } => {
                self.leadership.hand_over(to.0).await;
                return Ok(());
            }
            // An empty change makes openraft finish the change that is in progress.
            MembershipChange::Settle => ChangeMembers::AddVoterIds(BTreeSet::new()),
            MembershipChange::Promote(learner) => ChangeMembers::AddVoterIds(id_set(learner)),
            MembershipChange::Demote(voter) => ChangeMembers::RemoveVoters(id_set(voter)),
            MembershipChange::Replace { voter, by } => ChangeMembers::Batch(vec![
                ChangeMembers::AddVoterIds(id_set(by)),
                ChangeMembers::RemoveVoters(id_set(voter)),
            ]),
            MembershipChange::Dismiss(learner) => ChangeMembers::RemoveNodes(id_set(learner)),
        };
        let _guard = self.changing.lock().await;
        self.commit_changes(changes, stored).await
    }

    /// Commits the changes, unless the membership is no longer `stored`. Voters that lose their
    /// vote stay as learners.
    async fn commit_changes(
        &self,
        changes: RaftMemberChanges,
        stored: &StoredMembership,
    ) -> Result<(), String> {
        let last_membership_log_id: Option<LogId> = *stored.log_id();
        let unchanged = Precondition::LastMembershipLogId { last_membership_log_id };
        let keeps_as_learners = true;
        let changed = self.raft.change_membership_if(changes, keeps_as_learners, [unchanged]);
        match tokio::time::timeout(CHANGE_TIMEOUT, changed).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err("timed out waiting for the commit".to_owned()),
        }
    }

    /// Whether a membership is in this node's log, but may not be committed yet.
    fn is_uncommitted(&self, stored: &StoredMembership) -> bool {
        *stored.log_id() > self.raft.metrics().borrow_watched().last_applied
    }

    fn count_step(&self, step: MembershipStep) {
        self.metrics.directory.membership_steps.at(step).increment(1);
    }

    /// Returns the group as this node sees it, and the membership that it was read from. `None` if
    /// this node does not lead.
    fn observe_group(&self) -> Option<(RaftGroup, Arc<StoredMembership>)> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let heartbeats = metrics.heartbeat.as_ref()?;
        let replication = metrics.replication.as_ref()?;
        let stored = metrics.membership_config.clone();
        let members = stored.membership();
        let last_index = metrics.last_log_index.unwrap_or_default();

        // Judges how closely a member follows this leader's log.
        let following = |DiskId(raft_id)| {
            if raft_id == metrics.id {
                return ReplicationProgress::UpToDate;
            }
            let heard_at = heartbeats.get(&raft_id).copied().flatten();
            if heard_at.is_none_or(|at| at.into_inner().elapsed() > self.silence_max) {
                return ReplicationProgress::Unresponsive;
            }
            let matched = replication.get(&raft_id).copied().flatten();
            if matched.is_none_or(|log| log.index + LAG_MAX < last_index) {
                return ReplicationProgress::FarBehind;
            }
            // A member that is shutting down, or whose replica lags, counts as far behind, so that
            // it gets neither a vote nor the leadership.
            if members
                .get_node(&raft_id)
                .is_some_and(|member| self.leadership.is_unfit(member.node))
            {
                return ReplicationProgress::FarBehind;
            }
            ReplicationProgress::UpToDate
        };

        let nodes =
            members.nodes().map(|(raft_id, member)| (DiskId(*raft_id), member.node)).collect();
        let voters = members
            .get_joint_config()
            .iter()
            .map(|voters| voters.iter().copied().map(DiskId).collect())
            .collect();
        let group = self.replica.read(|directory| {
            RaftGroup::observe(DiskId(metrics.id), voters, &nodes, directory, following)
        });
        Some((group, stored))
    }
}

/// Returns the metric label for a step.
fn step_label(step: MembershipChange) -> MembershipStep {
    match step {
        MembershipChange::Settle => MembershipStep::Settle,
        MembershipChange::HandOver { .. } => MembershipStep::HandOver,
        MembershipChange::Promote(_) => MembershipStep::Promote,
        MembershipChange::Demote(_) => MembershipStep::Demote,
        MembershipChange::Replace { .. } => MembershipStep::Replace,
        MembershipChange::Dismiss(_) => MembershipStep::Dismiss,
    }
}
