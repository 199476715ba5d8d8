//! Stores *histories*: the recent messages of topics, from which clients read what they have
//! missed. Each history is kept in memory at two nodes, in one order.
//!
//! Topics are hashed into 256 *partitions*. The cluster's directory names two nodes for each
//! (`core/cluster/directory/assignments`). The *primary* numbers the messages, and sends each
//! change as a *record* to the *standby*, which takes over if the primary fails. Messages never
//! enter Raft's log.
//!
//! ```text
//! calls ──> primary ── record ──> standby
//!             │ after the standby's reply
//!             └──> broadcast ──> sessions. One that finds a gap gets a reader, which calls the primary.
//! ```
//!
//! This file has the state of all partitions, and their periodic *review*, which expires messages
//! and keeps the memory within its budgets. `primary` handles the calls, and `reconcile` changes
//! the roles of nodes.
//!
//! Invariants:
//!
//! * Nothing leaves a primary before its standby has it, not even the result of a read. So a
//!   client's position in a history is still valid after a takeover. And a replaced primary cannot
//!   respond with outdated data, because its standby no longer confirms its records.
//! * A primary whose standby has failed continues alone. No other node then takes over its data.
//! * Each message has an idempotency key, so a call can be repeated at the next primary.
//!
//! Checked by the simulation's `assert_histories_read`, because they span nodes.

mod budgets;
mod calls;
mod early_entries;
mod empty;
mod exchange;
pub(crate) mod histories;
mod interruptions;
mod origins;
mod partition;
mod primary;
mod reconcile;
mod retired;
mod trim;
mod values;
mod writers;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use posthorn_cluster::directory::assignments::PartitionId;
use posthorn_types::message::topic::Topic;
use posthorn_types::sync::{LockRank, Ranked};

use crate::groups::interest::Interest;
use crate::groups::publish::Publisher;
use crate::histories::client::HistoryClient;
use crate::histories::partitions::budgets::HistoryBudgets;
use crate::histories::partitions::calls::BudgetPressure;
use crate::histories::partitions::empty::{EmptyHistories, HistoryReview};
use crate::histories::partitions::histories::{HistoryScan, HistorySize};
use crate::histories::partitions::partition::{Partition, PartitionRole};
use crate::histories::rules::Lapse;
use crate::host::{DeliveryEvent, Host};
use crate::peers::Peers;
use crate::settings::DeliverySettings;

/// The most partitions that move to their preferred nodes in one review.
const REBALANCED_MAX: usize = 16;
/// The partition at which a scan of all partitions begins.
const FIRST_PARTITION: PartitionId = 0;
/// The most histories that a scan visits in one *turn*, before it lets other work run.
const VISITS_PER_TURN: u64 = 512;

/// The histories for which this node is the primary or the standby.
pub struct Partitions<H: Host> {
    host: Arc<H>,
    peers: Arc<Peers<H>>,
    interest: Arc<Interest<H>>,
    history: Arc<HistoryClient<H>>,
    publisher: Arc<Publisher<H>>,
    /// The moment from which the times in histories are counted. See `now_s`.
    started_at: Instant,
    /// All partitions, indexed by their ID.
    partitions: Box<[Ranked<Mutex<Partition>>]>,
    budgets: HistoryBudgets,
    /// The memory of empty histories. Each review counts it again.
    empty: Mutex<EmptyHistories>,
    /// How long an empty history stays while its topic has no members, in seconds, unless memory is
    /// short.
    unused_max_s: u32,
    /// Whether the scan of a review is in progress.
    is_reviewing: AtomicBool,
}

impl<H: Host> Partitions<H> {
    pub(crate) fn new(
        host: &Arc<H>,
        peers: &Arc<Peers<H>>,
        interest: &Arc<Interest<H>>,
        history: &Arc<HistoryClient<H>>,
        publisher: &Arc<Publisher<H>>,
        settings: DeliverySettings,
    ) -> Arc<Self> {
        let budgets = HistoryBudgets::new(settings.history_bytes_max);
        budgets.set_shares(&host.history_shares());
        let partitions = Arc::new(Partitions {
            host: host.clone(),
            peers: peers.clone(),
            interest: interest.clone(),
            history: history.clone(),
            publisher: publisher.clone(),
            started_at: host.now(),
            partitions: (0..=PartitionId::MAX)
                .map(|_| Ranked::new(LockRank::Partition, Mutex::default()))
                .collect(),
            budgets,
            empty: Mutex::default(),
            unused_max_s: settings.history_unused_max.as_secs() as u32,
            is_reviewing: AtomicBool::new(false),
        });

        let weak = Arc::downgrade(&partitions);
        history.rules.listen(move |lapse| {
            if let Some(partitions) = weak.upgrade() {
                partitions.on_lapse(lapse);
            }
        });
        partitions
    }

    /// Handles a *lapse*: some topics no longer have a history, because their rule was removed from
    /// the settings.
    ///
    /// Publishes now bypass the stored histories of these topics. So this marks them as
    /// *interrupted*, whether this node is their primary or their standby. An interrupted history
    /// later gets a *gap*: an entry that tells readers that messages are missing.
    fn on_lapse(self: &Arc<Self>, lapse: Lapse) {
        let visit = |this: &Arc<Self>, id, scan: &mut HistoryScan, lapse: &mut Lapse| {
            let now = this.now_s();
            this.with_partition(id, |Partition { store, interruptions, .. }| {
                store.scan(scan, |topic, history| {
                    if lapse.affects(topic) {
                        interruptions.add(now, topic, history);
                    }
                });
            });
        };
        let scan = HistoryScan::for_api(Some(lapse.api.clone()));
        self.scan(FIRST_PARTITION, scan, lapse, visit, |_, _| ());
    }

    /// Does the periodic work: repairs and moves partitions, rejects overdue calls, adds due gaps,
    /// and begins a scan that expires old messages.
    pub(crate) fn review(self: &Arc<Self>) {
        self.history.candidates.forget_ended_runs();
        self.reconcile_all(REBALANCED_MAX);

        let now = self.now_s();
        for (id, partition) in (0..=PartitionId::MAX).zip(&self.partitions) {
            let mut partition = partition.lock();
            // *Overtakers* are calls from another *cell* (a linked cluster) that wait for earlier
            // entries. Reject those that must wait no longer.
            let (overdue_calls, rejection) = partition.take_rejected_overtakers(now);
            let owes_gaps =
                partition.role == PartitionRole::Primary && !partition.interruptions.is_empty();
            drop(partition);

            for call in overdue_calls {
                (call.then)(rejection.into());
            }
            if owes_gaps {
                let this = self.clone();
                self.host.after(Duration::ZERO, move || this.add_due_gaps(id));
            }
        }

        self.budgets.set_shares(&self.host.history_shares());
        let was_reviewing = self.is_reviewing.swap(true, Ordering::AcqRel);
        if !was_reviewing {
            let review = self.empty.lock().begin_review(&self.budgets);
            let all_apis = HistoryScan::for_api(None);
            self.scan(FIRST_PARTITION, all_apis, review, Self::review_histories, Self::on_reviewed);
        }
    }

    /// Ends the scan of a review: reports the metrics, and trims the budgets that are full.
    fn on_reviewed(self: &Arc<Self>, review: HistoryReview) {
        let mut count = 0;
        // The number of histories that no standby has.
        let mut unprotected = 0;
        for partition in &self.partitions {
            let partition = partition.lock();
            count += partition.store.len();
            if partition.is_alone() {
                unprotected += partition.store.len();
            }
        }
        *self.empty.lock() = review.kept;
        // For each cell, the number of histories with entries that it has not confirmed.
        self.history.cells.report_owed(&review.owed);

        let mut bytes = 0;
        for (api, api_bytes) in self.budgets.report() {
            self.host.on_history_bytes(&api, api_bytes);
            bytes += api_bytes;
        }
        self.host.on_event(DeliveryEvent::Histories { count, bytes, unprotected });
        self.is_reviewing.store(false, Ordering::Release);

        // A *trim* drops old messages. Usually, growth of the memory begins it. That misses a
        // budget whose limit was lowered, or that has filled during the previous trim, so check all
        // budgets here.
        for budget in self.budgets.all() {
            if budget.pressure() >= BudgetPressure::Full {
                self.trim(budget);
            }
        }
    }

    /// Lets `visit` scan each partition that has histories, beginning with `first`, in as many
    /// turns as that takes. `visit` adds to `results`, which `then` gets at the end.
    fn scan<T: Send + 'static>(
        self: &Arc<Self>,
        first: PartitionId,
        mut scan: HistoryScan,
        mut results: T,
        visit: impl Fn(&Arc<Self>, PartitionId, &mut HistoryScan, &mut T) + Send + 'static,
        then: impl FnOnce(&Arc<Self>, T) + Send + 'static,
    ) {
        scan.visits_left = VISITS_PER_TURN;
        for id in first..=PartitionId::MAX {
            // `scan.next` is set while the scan is in the middle of a partition.
            if scan.next.is_some() || self.partitions[usize::from(id)].lock().store.len() > 0 {
                visit(self, id, &mut scan, &mut results);
            }
            if scan.next.is_some() {
                let this = self.clone();
                self.host.after(Duration::ZERO, move || this.scan(id, scan, results, visit, then));
                return;
            }
        }
        then(self, results);
    }

    /// Visits the size of each history that has messages, and whose primary is this node.
    pub(crate) fn for_each_size(&self, mut visit: impl FnMut(&Topic, HistorySize)) {
        for partition in &self.partitions {
            let mut partition = partition.lock();
            if partition.role != PartitionRole::Primary {
                continue;
            }
            partition.store.scan(&mut HistoryScan::for_api(None), |topic, history| {
                if let Some(size) = history.size() {
                    visit(topic, size);
                }
            });
        }
    }

    /// The number of calls that wait for a standby, or for earlier entries of another cell.
    pub(crate) fn waiting(&self) -> usize {
        self.partitions
            .iter()
            .map(Ranked::<Mutex<_>>::lock)
            .map(|partition| partition.held.len() + partition.overtakers.len())
            .sum()
    }

    /// The partitions that the directory lists, because they have been used.
    fn used_partitions(&self) -> Vec<PartitionId> {
        self.host.directory(|directory| directory.partitions().map(|(id, _)| id).collect())
    }

    /// Calls a function with a locked partition. Afterwards, charges the change of its memory to
    /// the budgets, and continues the *held* calls (those that wait for the standby) whose record
    /// is confirmed.
    fn with_partition<T>(
        self: &Arc<Self>,
        id: PartitionId,
        call: impl FnOnce(&mut Partition) -> T,
    ) -> T {
        let mut partition = self.partitions[usize::from(id)].lock();
        let result = call(&mut partition);

        let growths = partition.store.growths.drain(..);
        let nearly_full: Vec<_> =
            growths.filter_map(|growth| self.budgets.charge(&growth)).collect();
        // A held call succeeds only while this node has its lease. Without a lease, the node may
        // have been evicted from the cluster.
        let leased_run =
            if partition.held.is_empty() { None } else { self.host.lease_status().held() };
        let released = partition.take_released_calls(leased_run);
        drop(partition);

        for budget in nearly_full {
            self.trim(budget);
        }
        for (then, is_copied) in released {
            then(is_copied);
        }
        result
    }

    /// The current time as histories count it, in whole seconds.
    fn now_s(&self) -> u32 {
        // Start at 2^30 instead of 0, so that a copied message that is older than this process
        // still has a time.
        self.host.now().saturating_duration_since(self.started_at).as_secs() as u32 + (1 << 30)
    }
}

#[cfg(test)]
mod tests;
