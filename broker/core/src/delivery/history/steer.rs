//! Keeps each partition at two nodes: replaces homes and standbys that fail or leave, and spreads partitions evenly.
//!
//! A planned move never leaves a history at one node. A new standby has caught up before it replaces the old one, and a home
//! moves by swapping places with its standby.

use std::sync::Arc;
use std::time::Duration;

use crate::cluster::homes::{Assignment, HomeChange, PartitionId, Step};
use crate::cluster::placement;
use crate::cluster::update_batcher::Change;
use crate::delivery::history::partition::{Link, Partition, Records, Role};
use crate::delivery::host::{Host, Known};
use crate::delivery::question::{Question, Record, Verdict, is_done};
use crate::delivery::records::CHANGE_TIMEOUT;
use crate::delivery::{Delivery, RETRY_PAUSE};
use crate::ids::NodeRun;

/// How long a run that has failed to hold a copy gets none.
const AVOIDED: Duration = Duration::from_millis(500);
/// How long a copy is kept that gets no records and is not named, in seconds.
const UNNAMED_MAX_S: u32 = 30;

/// The reason to look at a partition.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    Repair,
    /// It may also move to its preferred nodes.
    Rebalance,
    /// A node has a call for it. If there is a term, the home of that term is silent.
    Call(Option<u64>),
}

impl<H: Host> Delivery<H> {
    /// Looks at all partitions, and lets some move to their preferred nodes.
    pub(in crate::delivery) fn steer_all(self: &Arc<Self>, mut moves: usize) {
        for id in self.used_partitions() {
            let cause = if moves > 0 { Cause::Rebalance } else { Cause::Repair };
            let has_acted = self.with_partition(id, |partition| self.steer((id, partition), cause));
            moves = moves.saturating_sub(usize::from(has_acted));
        }
    }

    /// Takes the role that the directory shows, and begins the next step. True if there is one.
    pub(super) fn steer(
        self: &Arc<Self>,
        (id, own): (PartitionId, &mut Partition),
        cause: Cause,
    ) -> bool {
        let standing = self.host.standing();
        own.enter(standing.run);
        let Assignment { term, home, standby } =
            self.host.directory(|directory| directory.assignment(id));
        if own.proposed.is_some() || term < own.term || standing.run.is_none() {
            return false;
        }
        if own.role == Role::Home && term > own.term {
            own.clear();
        }
        if home == own.run && own.role != Role::Home {
            (own.role, own.term, own.number) = (Role::Home, term, 0);
            own.links.extend(standby.map(Link::to_former_home));
        }
        let is_silent = |home| self.is_silent(home) || cause == Cause::Call(Some(term));
        let step = match home {
            _ if !standing.is_held => None,
            _ if own.role == Role::Home => return self.steer_home((id, own), cause),
            _ if standby == own.run => home.is_none_or(is_silent).then_some(Step::TakeOver),
            None if standby.is_none() && matches!(cause, Cause::Call(_)) => {
                own.clear();
                Some(Step::Claim)
            }
            _ if own.role == Role::Copy && self.seconds() > own.heard_at + UNNAMED_MAX_S => {
                own.clear();
                None
            }
            _ => None,
        };
        if let (Some(_), Some(home)) = (step, home) {
            // It may be the home or the standby of others, too.
            self.suspect(home);
        }
        step.is_some_and(|step| self.propose(own, HomeChange { partition: id, term, step }))
    }

    fn steer_home(
        self: &Arc<Self>,
        (id, own): (PartitionId, &mut Partition),
        cause: Cause,
    ) -> bool {
        for link in &mut own.links {
            link.has_failed |= !self.is_current(link.run) || self.is_silent(link.run);
        }
        own.links.retain(|link| link.is_named || !link.has_failed);
        let candidates = self.home_candidates(id);
        let named = own.links.iter().find(|link| link.is_named);
        let moves = |run: Option<NodeRun>| {
            cause == Cause::Rebalance || run.is_some_and(|run| self.is_leaving(run))
        };
        // A home moves by way of its standby. So the preferred node becomes that first, in any zone.
        let successor = candidates.first().copied().filter(|run| Some(*run) != own.run);
        let others = candidates.iter().copied().filter(|run| Some(*run) != own.run);
        let (node, zones) = (self.settings.node, self.host.zones());
        let best = successor
            .filter(|_| named.is_some() && moves(own.run))
            .or_else(|| others.min_by_key(|run| !zones.are_apart(node, run.node)));
        let step = match (named, own.links.iter().find(|link| !link.is_named)) {
            (_, Some(next)) if next.is_whole() && next.confirmed >= next.copied => {
                Step::Standby(Some(next.run))
            }
            (Some(named), _) if named.has_failed => Step::Standby(None),
            (_, Some(_)) => return false,
            (Some(named), None)
                if candidates.first() == Some(&named.run)
                    && (own.is_swapping || moves(own.run)) =>
            {
                own.is_swapping = true;
                if !named.is_level() || !own.held.is_empty() {
                    return true;
                }
                Step::Swap
            }
            (named, None) => {
                own.is_swapping = false;
                let standby = named.map(|link| link.run);
                let is_due = standby.is_none() || moves(standby) || moves(own.run);
                let Some(best) = best.filter(|best| is_due && standby != Some(*best)) else {
                    return false;
                };
                own.links.push(Link::new(best, own.number));
                self.send_history_records(id, own.continue_copies(self.seconds()));
                return true;
            }
        };
        let change = HomeChange { partition: id, term: own.term, step };
        own.is_swapping = false;
        if step == Step::Swap {
            (own.role, own.term, own.number, own.links) = (Role::Copy, own.term + 1, 0, Vec::new());
        }
        self.propose(own, change)
    }

    fn propose(self: &Arc<Self>, own: &mut Partition, change: HomeChange) -> bool {
        let Some(run) = own.run else { return false };
        own.proposed = Some(change.step);
        let (delivery, number) = (self.clone(), self.host.change(run, Change::Home(change)));
        self.host
            .when_committed(run, number, move |_| delivery.after_proposal(run, change.partition));
        true
    }

    fn after_proposal(self: Arc<Self>, run: NodeRun, id: PartitionId) {
        self.host.clone().synchronize(None, move |known| {
            if known != Known::Everything && self.host.standing().run == Some(run) {
                return self.host.clone().after(RETRY_PAUSE, move || self.after_proposal(run, id));
            }
            self.with_partition(id, |own| {
                // If the term has changed, all links are dropped next.
                let is_own = own.run == Some(run);
                if let Some(Step::Standby(standby)) = own.proposed.take_if(|_| is_own)
                    && self.host.directory(|directory| directory.assignment(id).term) == own.term
                {
                    own.links.retain(|link| !link.is_named);
                    own.links.iter_mut().for_each(|link| link.is_named = standby == Some(link.run));
                }
                self.steer((id, own), Cause::Repair);
            });
        });
    }

    /// Call this while the partition is locked, which keeps the order.
    pub(super) fn send_history_records(self: &Arc<Self>, id: PartitionId, records: Records) {
        for (to, record) in records {
            let (delivery, term, number) = (self.clone(), record.term, record.number);
            let question = Question::Record(Record { partition: id.into(), ..record });
            self.ask_unless_silent((to, id.into()), question, CHANGE_TIMEOUT, move |reply| {
                delivery.with_partition(id, |own| {
                    delivery.on_recorded((id, own), (to, term, number), is_done(&reply));
                });
            });
        }
    }

    fn on_recorded(
        self: &Arc<Self>,
        (id, own): (PartitionId, &mut Partition),
        (run, term, number): (NodeRun, u64, u64),
        is_done: bool,
    ) {
        let is_meant =
            |link: &&mut Link| link.run == run && number > link.since && term == own.term;
        let Some(link) = own.links.iter_mut().find(is_meant) else { return };
        if is_done {
            link.confirmed = link.confirmed.max(number);
        } else {
            link.has_failed = true;
            self.histories.avoided.lock().failed.insert(run, self.host.now());
        }
        if !link.is_named || !is_done {
            self.send_history_records(id, own.continue_copies(self.seconds()));
            self.steer((id, own), Cause::Repair);
        } else if own.is_swapping {
            // The held calls continue first.
            let delivery = self.clone();
            self.host.after(Duration::ZERO, move || {
                delivery.with_partition(id, |own| delivery.steer((id, own), Cause::Repair));
            });
        }
    }

    pub(in crate::delivery) fn on_history_record(
        self: &Arc<Self>,
        run: NodeRun,
        record: Record,
    ) -> Verdict {
        let is_welcome = record.previous.is_some() || !self.is_leaving(run);
        let id = PartitionId::try_from(record.partition).ok().filter(|_| is_welcome);
        id.map_or(Verdict::Refused, |id| {
            self.with_partition(id, |own| {
                own.enter(self.host.standing().run);
                if own.run == Some(run) {
                    own.on_record(self.seconds(), record)
                } else {
                    Verdict::Refused
                }
            })
        })
    }

    /// The runs that can keep a partition now, the preferred one first.
    pub(super) fn home_candidates(&self, id: PartitionId) -> Vec<NodeRun> {
        let mut runs = self.host.directory(|directory| placement::homes(directory, id));
        runs.retain(|run| !self.is_silent(*run));
        let (now, avoided) = (self.host.now(), self.histories.avoided.lock());
        let has_failed = |run| avoided.failed.get(run).is_some_and(|at| now < *at + AVOIDED);
        runs.iter()
            .filter(|run| !avoided.leaving.contains(run) && !has_failed(run))
            .copied()
            .collect()
    }

    fn is_leaving(&self, run: NodeRun) -> bool {
        self.histories.avoided.lock().leaving.contains(&run)
    }

    pub(in crate::delivery) fn on_leaving(self: &Arc<Self>, run: NodeRun) {
        self.histories.avoided.lock().leaving.insert(run);
        self.steer_all(0);
    }

    /// Call this again and again while this node is drained. Returns the number of partitions that other nodes still have to take.
    pub fn hand_over_histories(self: &Arc<Self>) -> usize {
        let Some(run) = self.host.standing().held() else { return 0 };
        let (others, is_news) = (self.other_runs(), !self.is_leaving(run));
        let staying =
            others.iter().filter(|run| !self.is_leaving(**run) && !self.is_silent(**run)).count();
        // The last node that stays goes on alone.
        let is_needed = |(_, Assignment { home, standby, .. }): &(PartitionId, Assignment)| {
            staying > 0
                && (*home == Some(run) || *standby == Some(run) && (staying > 1 || home.is_none()))
        };
        let (used, needed) = self.host.directory(|directory| {
            (directory.partitions().count(), directory.partitions().filter(is_needed).count())
        });
        if is_news || needed > 0 {
            self.on_leaving(run);
            for other in others.into_iter().filter(|_| used > 0) {
                self.ask_unless_silent((other, 0), Question::Leaving(()), CHANGE_TIMEOUT, drop);
            }
        }
        needed
    }
}
