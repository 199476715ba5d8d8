//! Keeps each *partition* (a set of histories, which store messages) at two nodes. It replaces
//! nodes that fail or leave, and distributes the partitions evenly.
//!
//! The *primary* of a partition sends each change as a *record* to its *standby*, over a *link*.
//! The cluster's directory *names* both by their [`NodeRun`], under a *term* that grows with each
//! new primary. To *reconcile* a partition is to compare the directory with this node's role, and
//! to propose the next change of the directory:
//!
//! * `Claim`: a node becomes the primary of a partition that has no nodes.
//! * `TakeOver`: the standby replaces a primary that has failed.
//! * `Standby`: the primary names a new standby, or drops one that has failed.
//! * `Swap`: the primary and its standby exchange their roles.
//!
//! A new standby is first *filled*: it gets an initial copy of the histories. Only then is it
//! named. A node has the role `Copy` both while it is filled and once it is the standby. A run is
//! *unfit* if it does not respond, or if its *replica* (its local state of the directory) is
//! behind.
//!
//! A planned move never leaves a history at only one node. A new standby has caught up before it
//! replaces the old one, and a primary moves by swapping with its standby.

use std::sync::Arc;
use std::time::Duration;

use posthorn_cluster::directory::assignments::{
    Assignment, AssignmentChange, AssignmentStep, PartitionId,
};
use posthorn_cluster::directory::update_batcher::DirectoryChange;
use posthorn_types::ids::NodeRun;

use crate::histories::partitions::Partitions;
use crate::histories::partitions::partition::{
    OutgoingRecords, Partition, PartitionRole, StandbyLink,
};
use crate::host::{Host, Synchronized};
use crate::peers::DEFAULT_LANE;
use crate::peers::rpc::{Record, Rpc, Verdict, is_done};
use crate::settings::{CHANGE_TIMEOUT, RETRY_PAUSE};

/// How long a node keeps a copy that gets no records, unless the directory names it as the standby.
/// In seconds.
const UNNAMED_MAX_S: u32 = 30;
/// After this time, the work on all partitions lets other work run, and continues in another
/// *turn*.
const TURN: Duration = Duration::from_millis(1);

/// The reason to look at a partition.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReconcileCause {
    /// A primary or a standby may have to be replaced.
    Repair,
    /// The partition may also move to its preferred nodes.
    Rebalance,
    /// A node has sent a *call*, a request to the partition's histories. With `Some(term)`, that
    /// node has found that the primary of this term does not respond.
    Call(Option<u64>),
}

/// A record whose confirmation is pending.
#[derive(Clone, Copy)]
struct SentRecord {
    run: NodeRun,
    term: u64,
    number: u64,
}

impl<H: Host> Partitions<H> {
    /// Reconciles all partitions, and lets up to `moves_left` of them move to their preferred
    /// nodes.
    pub(crate) fn reconcile_all(self: &Arc<Self>, moves_left: usize) {
        let first = 0;
        self.reconcile_from(first, moves_left);
    }

    /// Reconciles the partitions from `first` on, in as many turns as that takes.
    fn reconcile_from(self: &Arc<Self>, first: PartitionId, mut moves_left: usize) {
        let ids = self.used_partitions();
        let until = self.host.now() + TURN;
        for id in ids.into_iter().filter(|id| *id >= first) {
            if self.host.now() > until {
                let this = self.clone();
                self.host.after(Duration::ZERO, move || this.reconcile_from(id, moves_left));
                return;
            }
            let cause =
                if moves_left > 0 { ReconcileCause::Rebalance } else { ReconcileCause::Repair };
            let has_acted =
                self.with_partition(id, |partition| self.reconcile(id, partition, cause));
            if has_acted {
                moves_left = moves_left.saturating_sub(1);
            }
        }
    }

    /// Takes the role that the directory shows, and begins the next step. Returns whether there is
    /// such a step.
    pub(super) fn reconcile(
        self: &Arc<Self>,
        id: PartitionId,
        partition: &mut Partition,
        cause: ReconcileCause,
    ) -> bool {
        let lease = self.host.lease_status();
        // From here on, `partition.run` is this node's run. The state of an earlier run is dropped.
        partition.set_run(lease.run);
        let Assignment { term, primary, standby } =
            self.host.directory(|directory| directory.assignment(id));
        // Wait while this node's replica of the directory does not show its own last step yet, or
        // while the node has no run.
        if partition.proposed.is_some() || term < partition.term || lease.run.is_none() {
            return false;
        }

        // Another node has become the primary.
        if partition.role == PartitionRole::Primary && term > partition.term {
            partition.clear();
        }
        // This node has become the primary. It has a standby from the start only after a swap.
        if primary == partition.run && partition.role != PartitionRole::Primary {
            partition.role = PartitionRole::Primary;
            partition.term = term;
            partition.last_record_number = 0;
            partition.links.extend(standby.map(StandbyLink::to_former_primary));
        }

        // A partition that was in use, and has lost both its nodes, has lost its histories.
        // Remember when this node first saw that in this term.
        let is_vacant = term > 0 && primary.or(standby).is_none();
        partition.vacancy = match partition.vacancy {
            _ if !is_vacant => None,
            Some((known_term, since)) if known_term == term => Some((term, since)),
            _ => Some((term, self.now_s())),
        };

        let needs_replacing =
            |primary| self.peers.is_unfit(primary) || cause == ReconcileCause::Call(Some(term));
        let step = match primary {
            // Do nothing if this node's run may be over, or its replica is outdated.
            _ if !lease.is_held || self.host.is_behind(self.peers.node()) => None,
            _ if partition.role == PartitionRole::Primary => {
                return self.reconcile_primary(id, partition, cause);
            }
            _ if standby == partition.run => {
                if primary.is_none_or(needs_replacing) {
                    Some(AssignmentStep::TakeOver)
                } else {
                    None
                }
            }
            // A partition without nodes is claimed only when a call needs it.
            None if standby.is_none() && matches!(cause, ReconcileCause::Call(_)) => {
                partition.clear();
                if let Some((_, since)) = partition.vacancy {
                    partition.sequence.on_loss(since);
                }
                Some(AssignmentStep::Claim)
            }
            // Drop a copy that gets no records. Its primary has never named this node as the
            // standby, or has replaced it.
            _ if partition.role == PartitionRole::Copy
                && self.now_s() > partition.heard_at + UNNAMED_MAX_S =>
            {
                partition.clear();
                None
            }
            _ => None,
        };

        let Some(step) = step else { return false };
        if let Some(primary) = primary {
            // This is a takeover. The old primary may have other partitions, which must then move,
            // too.
            self.peers.monitor.suspect(primary);
        }
        self.propose(partition, AssignmentChange { partition: id, term, step })
    }

    /// Begins the next step of a primary: fills a new standby, names it, drops a failed one, or
    /// swaps with it. Returns whether there is such a step.
    fn reconcile_primary(
        self: &Arc<Self>,
        id: PartitionId,
        partition: &mut Partition,
        cause: ReconcileCause,
    ) -> bool {
        for link in &mut partition.links {
            link.has_failed |= !self.peers.is_current(link.run) || self.peers.is_unfit(link.run);
        }
        // A failed standby that is named keeps its link until the directory has dropped it.
        partition.links.retain(|link| link.is_named || !link.has_failed);

        // The runs that can keep the partition, the preferred one first.
        let candidates = self.history.candidates.for_partition(id);
        let named = partition.links.iter().find(|link| link.is_named);
        // A partition leaves a working node only for a rebalance, or if that node shuts down.
        let may_move = |run: Option<NodeRun>| {
            cause == ReconcileCause::Rebalance
                || run.is_some_and(|run| self.history.candidates.is_leaving(run))
        };
        // A primary can move only by swapping with its standby. So if it may move, the preferred
        // node becomes the standby first, in any zone.
        let successor = candidates.first().copied().filter(|run| Some(*run) != partition.run);
        let others = candidates.iter().copied().filter(|run| Some(*run) != partition.run);
        let node = self.peers.node();
        let zones = self.host.zones();
        let best_standby = match successor {
            Some(successor) if named.is_some() && may_move(partition.run) => Some(successor),
            // Prefer a standby in another zone.
            _ => others.min_by_key(|run| !zones.are_apart(node, run.node)),
        };

        let unnamed = partition.links.iter().find(|link| !link.is_named);
        let step = match (named, unnamed) {
            // A new standby has confirmed its whole initial copy, so name it.
            (_, Some(new_standby))
                if new_standby.is_whole()
                    && new_standby.confirmed >= new_standby.last_piece_number =>
            {
                AssignmentStep::Standby(Some(new_standby.run))
            }
            (Some(named), _) if named.has_failed => AssignmentStep::Standby(None),
            // A new standby is still being filled.
            (_, Some(_)) => return false,
            // The standby is the preferred node, so swap with it. But wait while any history has an
            // *interruption*: publishes have bypassed it, and its readers must still be told so. A
            // standby that has just started may not know of the interruption.
            (Some(named), None)
                if candidates.first() == Some(&named.run)
                    && partition.interruptions.is_empty()
                    && (partition.is_swapping || may_move(partition.run)) =>
            {
                partition.is_swapping = true;
                if !named.has_caught_up() || !partition.held.is_empty() {
                    // While `is_swapping`, no new calls are accepted. Wait for those in progress.
                    return true;
                }
                AssignmentStep::Swap
            }
            // Begin to fill a new standby, if there is none or a better one.
            (named, None) => {
                partition.is_swapping = false;
                let standby = named.map(|link| link.run);
                let may_choose_standby =
                    standby.is_none() || may_move(standby) || may_move(partition.run);
                let Some(best_standby) = best_standby else { return false };
                if !may_choose_standby || standby == Some(best_standby) {
                    return false;
                }
                partition.links.push(StandbyLink::new(best_standby, partition.last_record_number));
                self.send_records(id, partition.continue_copies(self.now_s()));
                return true;
            }
        };

        let change = AssignmentChange { partition: id, term: partition.term, step };
        partition.is_swapping = false;
        if step == AssignmentStep::Swap {
            // Give up the primary's role now, because the standby may act as the primary as soon as
            // the swap is committed.
            partition.role = PartitionRole::Copy;
            partition.term += 1;
            partition.last_record_number = 0;
            partition.links = Vec::new();
        }
        self.propose(partition, change)
    }

    /// Proposes a change of the directory. Returns false if this node has no run.
    fn propose(self: &Arc<Self>, partition: &mut Partition, change: AssignmentChange) -> bool {
        let Some(run) = partition.run else { return false };
        partition.proposed = Some(change.step);
        let this = self.clone();
        let commit = move |replica_keeps_up: bool| {
            let id = change.partition;
            if !replica_keeps_up {
                this.after_proposal(run, id);
                return;
            }
            let host = this.host.clone();
            let number = host.change(run, DirectoryChange::Assignment(change));
            host.when_committed(run, number, move |_| this.after_proposal(run, id));
        };
        match change.step {
            // After these steps, this node is a primary without a standby, which cannot be
            // replaced. So first prove that its replica of the directory keeps up.
            AssignmentStep::Claim | AssignmentStep::TakeOver => self.host.prove_replica(commit),
            // These steps need no proof, so the replica counts as keeping up.
            AssignmentStep::Standby(_) | AssignmentStep::Swap => commit(true),
        }
        true
    }

    /// Waits until the replica shows the outcome of a proposal, and then reconciles the partition
    /// again.
    fn after_proposal(self: Arc<Self>, run: NodeRun, id: PartitionId) {
        self.host.clone().synchronize(None, move |synchronized| {
            if synchronized != Synchronized::Everything && self.host.lease_status().run == Some(run)
            {
                self.host.clone().after(RETRY_PAUSE, move || self.after_proposal(run, id));
                return;
            }
            self.with_partition(id, |partition| {
                if partition.run == Some(run) {
                    self.end_proposal(id, partition);
                }
                self.reconcile(id, partition, ReconcileCause::Repair);
            });
        });
    }

    /// Forgets the partition's proposal. If it was to change the standby, drops the link to the
    /// former standby, and marks the new one as named.
    fn end_proposal(&self, id: PartitionId, partition: &mut Partition) {
        let Some(AssignmentStep::Standby(standby)) = partition.proposed.take() else { return };
        // If the term has changed, `reconcile` drops all links next.
        if self.host.directory(|directory| directory.assignment(id).term) != partition.term {
            return;
        }

        partition.links.retain(|link| !link.is_named);
        for link in &mut partition.links {
            link.is_named = standby == Some(link.run);
        }
    }

    /// Sends records to their standbys. Call this while the partition is locked, which keeps their
    /// order.
    pub(super) fn send_records(self: &Arc<Self>, id: PartitionId, records: OutgoingRecords) {
        for (to, record) in records {
            let this = self.clone();
            let sent = SentRecord { run: to, term: record.term, number: record.number };
            let rpc = Rpc::Record(Record { partition: id.into(), ..record });
            let lane = id.into();
            self.peers.call_unless_silent(to, lane, rpc, CHANGE_TIMEOUT, move |reply| {
                this.with_partition(id, |partition| {
                    this.on_recorded(id, partition, sent, is_done(&reply));
                });
            });
        }
    }

    /// Handles a standby's confirmation of a record, or its failure.
    fn on_recorded(
        self: &Arc<Self>,
        id: PartitionId,
        partition: &mut Partition,
        SentRecord { run, term, number }: SentRecord,
        is_done: bool,
    ) {
        let is_its_link = |link: &&mut StandbyLink| {
            link.run == run && number > link.since && term == partition.term
        };
        // Ignore a response that belongs to an earlier link or term. `since` is the partition's
        // record number when the link was made.
        let Some(link) = partition.links.iter_mut().find(is_its_link) else { return };
        if is_done {
            link.confirmed = link.confirmed.max(number);
        } else {
            link.has_failed = true;
            self.history.candidates.on_failed(run);
        }

        if !link.is_named || !is_done {
            // Continue the initial copy of a new standby, or replace one that has failed.
            self.send_records(id, partition.continue_copies(self.now_s()));
            self.reconcile(id, partition, ReconcileCause::Repair);
        } else if partition.is_swapping {
            // Swap in a later turn, after the calls that have waited for this record are released.
            let this = self.clone();
            self.host.after(Duration::ZERO, move || {
                this.with_partition(id, |partition| {
                    this.reconcile(id, partition, ReconcileCause::Repair)
                });
            });
        }
    }

    /// Applies a primary's record for this node's `run`, as a standby.
    pub(crate) fn on_record(self: &Arc<Self>, run: NodeRun, record: &Record) -> Verdict {
        // A record without a predecessor begins a new copy, which a run that is shutting down
        // rejects.
        if record.previous.is_none() && self.history.candidates.is_leaving(run) {
            return Verdict::Refused;
        }
        let Ok(id) = PartitionId::try_from(record.partition) else { return Verdict::Refused };

        self.with_partition(id, |partition| {
            partition.set_run(self.host.lease_status().run);
            if partition.run == Some(run) {
                partition.on_record(self.now_s(), record)
            } else {
                Verdict::Refused
            }
        })
    }

    /// Begins to replace a run that is being *drained*, which means that it shuts down gracefully.
    pub(crate) fn on_leaving(self: &Arc<Self>, run: NodeRun) {
        self.history.candidates.on_leaving(run);
        let rebalanced_max = 0;
        self.reconcile_all(rebalanced_max);
    }

    /// Moves this node's partitions to other nodes. Call this repeatedly while the node is drained.
    /// Returns the number of partitions that other nodes still have to take.
    pub fn hand_over(self: &Arc<Self>) -> usize {
        let Some(run) = self.host.lease_status().held() else { return 0 };
        let others = self.peers.other_runs();
        let is_first_call = !self.history.candidates.is_leaving(run);
        let staying = others
            .iter()
            .filter(|run| !self.history.candidates.is_leaving(**run) && !self.peers.is_unfit(**run))
            .count();
        // Whether another node must and can replace this run in a partition. A primary needs one
        // node that stays. A standby needs a second one besides the primary, unless the partition
        // has no primary. With fewer nodes, the primary goes on alone.
        let must_hand_over =
            |(_, Assignment { primary, standby, .. }): &(PartitionId, Assignment)| {
                staying > 0
                    && (*primary == Some(run)
                        || *standby == Some(run) && (staying > 1 || primary.is_none()))
            };
        let (partitions_in_use, left_to_hand_over) = self.host.directory(|directory| {
            (directory.partitions().count(), directory.partitions().filter(must_hand_over).count())
        });

        if is_first_call || left_to_hand_over > 0 {
            self.on_leaving(run);
            if partitions_in_use > 0 {
                for other in others {
                    self.peers.call_unless_silent(
                        other,
                        DEFAULT_LANE,
                        Rpc::Leaving(()),
                        CHANGE_TIMEOUT,
                        drop,
                    );
                }
            }
        }
        left_to_hand_over
    }
}
