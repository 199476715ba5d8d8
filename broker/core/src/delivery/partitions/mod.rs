//! Keeps the recent messages of topics in memory at two nodes, in one order.
//!
//! Topics are hashed into partitions. The *primary* of a partition numbers the messages.
//!
//! ```text
//! calls ──> primary ── record ──> standby
//!             │ after the standby's reply
//!             └──> broadcast ──> sessions. One that finds a gap gets a reader, which calls the primary.
//! ```
//!
//! * Nothing leaves a primary before its standby has it, not even the result of a read. So a position holds after a takeover, and a
//!   former primary can mislead nobody. A primary whose standby has failed continues alone, and then no other node takes over its data.
//! * Each message has a key, so a call can be repeated at the next primary.

pub(crate) mod histories;
mod partition;
mod primary;
mod reconcile;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use posthorn_cluster::assignments::{PartitionId, partition_of};
use posthorn_types::message::topic::Topic;

use crate::delivery::history::HistoryClient;
use crate::delivery::host::{Event, Host};
use crate::delivery::interest::Interest;
use crate::delivery::partitions::histories::HistorySize;
use crate::delivery::partitions::partition::{Partition, Role};
use crate::delivery::peers::Peers;
use crate::delivery::publish::Publisher;
use crate::delivery::settings::REVIEW_INTERVAL;

/// Partitions that move to their preferred nodes in one review.
const REBALANCED_MAX: usize = 16;

/// The histories for which this node is the primary or the standby.
pub struct Partitions<H: Host> {
    host: Arc<H>,
    peers: Arc<Peers<H>>,
    interest: Arc<Interest<H>>,
    history: Arc<HistoryClient<H>>,
    publisher: Arc<Publisher<H>>,
    /// Times in histories are seconds since then.
    origin: Instant,
    partitions: Box<[Mutex<Partition>]>,
    bytes: AtomicU64,
    bytes_max: u64,
    /// The memory of the empty histories of each API whose primary is here. Each review counts it again.
    empty_bytes: Mutex<EmptyBytes>,
    is_trimming: AtomicBool,
}

type EmptyBytes = BTreeMap<Arc<str>, u64>;

impl<H: Host> Partitions<H> {
    pub(crate) fn new(
        host: &Arc<H>,
        peers: &Arc<Peers<H>>,
        interest: &Arc<Interest<H>>,
        history: &Arc<HistoryClient<H>>,
        publisher: &Arc<Publisher<H>>,
        bytes_max: u64,
    ) -> Arc<Self> {
        Arc::new(Partitions {
            host: host.clone(),
            peers: peers.clone(),
            interest: interest.clone(),
            history: history.clone(),
            publisher: publisher.clone(),
            origin: host.now(),
            partitions: (0..=PartitionId::MAX).map(|_| Mutex::default()).collect(),
            bytes: AtomicU64::new(0),
            bytes_max,
            empty_bytes: Mutex::default(),
            is_trimming: AtomicBool::new(false),
        })
    }

    pub(crate) fn review(self: &Arc<Self>) {
        self.history.candidates.forget_ended_runs();
        self.reconcile_all(REBALANCED_MAX);
        let (mut count, mut unprotected, mut empty_bytes) = (0, 0, EmptyBytes::new());
        for id in self.used_partitions() {
            self.expire(id, &mut empty_bytes);
            let partition = self.partitions[usize::from(id)].lock();
            count += partition.store.len();
            unprotected += if partition.is_alone() { partition.store.len() } else { 0 };
        }
        *self.empty_bytes.lock() = empty_bytes;
        let bytes = self.bytes.load(Ordering::Relaxed);
        self.host.on_event(Event::Histories { count, bytes, unprotected });
    }

    /// Visits the histories with messages whose primary is here.
    pub(crate) fn for_each_size(&self, mut visit: impl FnMut(&Topic, HistorySize)) {
        for mut partition in self
            .partitions
            .iter()
            .map(Mutex::lock)
            .filter(|partition| partition.role == Role::Primary)
        {
            partition.store.for_each(|topic, history| {
                history.size().into_iter().for_each(|size| visit(topic, size));
            });
        }
    }

    /// The number of calls that wait.
    pub(crate) fn waiting(&self) -> usize {
        self.partitions.iter().map(|partition| partition.lock().held.len()).sum()
    }

    fn used_partitions(&self) -> Vec<PartitionId> {
        self.host.directory(|directory| directory.partitions().map(|(id, _)| id).collect())
    }

    /// Locks a partition. Afterwards, accounts for its memory and continues the calls that may leave it.
    fn with_partition<T>(
        self: &Arc<Self>,
        id: PartitionId,
        call: impl FnOnce(&mut Partition) -> T,
    ) -> T {
        let mut partition = self.partitions[usize::from(id)].lock();
        let before = partition.store.bytes();
        let result = call(&mut partition);
        let growth = partition.store.bytes().wrapping_sub(before);
        let bytes = self.bytes.fetch_add(growth, Ordering::Relaxed).wrapping_add(growth);
        let held = (!partition.held.is_empty()).then(|| self.host.lease_status().held());
        let released = partition.release(held.flatten());
        drop(partition);
        let is_tight = growth.cast_signed() > 0 && bytes > self.bytes_max / 10 * 9;
        if is_tight && !self.is_trimming.swap(true, Ordering::AcqRel) {
            self.trim_largest();
        }
        released.into_iter().for_each(|(then, is_copied)| then(is_copied));
        result
    }

    /// Shortens the largest histories to one size, so that all take four fifths of the budget. Where that size lies within a
    /// message, the oldest of these messages go first.
    fn trim_largest(self: &Arc<Self>) {
        let partitions = self.partitions.iter();
        let mut sizes: Vec<_> =
            partitions.flat_map(|partition| partition.lock().store.sizes()).collect();
        sizes.sort_unstable_by(|one, other| other.cmp(one));
        let bytes = self.bytes.load(Ordering::Relaxed);
        let target = self.bytes_max / 5 * 4;
        let excess = bytes.saturating_sub(target);
        let (mut sum, mut level) = (0, 0);
        for (count, size) in (1..).zip(sizes) {
            sum += size;
            level = level.max(sum.saturating_sub(excess) / count);
        }
        let now = self.seconds();
        let shorten = |id| self.with_partition(id, |partition| partition.store.shorten(now, level));
        let mut larger: Vec<_> = (0..=PartitionId::MAX).flat_map(shorten).collect();
        larger.sort_by_key(|(at, _)| *at);
        let is_over_target = |_: &_| self.bytes.load(Ordering::Relaxed) > target;
        for (_, topic) in larger.into_iter().take_while(is_over_target) {
            self.with_partition(partition_of(topic.id()), |partition| {
                partition.store.drop_oldest(&topic, level);
            });
        }
        self.host.on_event(Event::Trimmed);
        // Keys and empty histories may fill the budget. Then the next attempt must not follow at once.
        let (this, is_tight) = (self.clone(), level == 0);
        let allow = move || this.is_trimming.store(false, Ordering::Release);
        if is_tight { self.host.after(REVIEW_INTERVAL, allow) } else { allow() }
    }

    fn is_over_budget(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) > self.bytes_max
    }

    /// The limit for the empty histories of one API: a third of the budget, because standby copies need as much again.
    fn empty_bytes_max(&self) -> u64 {
        self.bytes_max / 3
    }

    /// Charges an API for a history that a reader creates. False if it has no room.
    fn admits_empty(&self, topic: &Topic) -> bool {
        let mut all = self.empty_bytes.lock();
        let bytes = all.entry(topic.api.clone()).or_default();
        let has_room = *bytes < self.empty_bytes_max();
        *bytes += if has_room { histories::overhead(topic) } else { 0 };
        has_room
    }

    fn seconds(&self) -> u32 {
        // The offset leaves room for copied messages that are older than this process.
        self.host.now().saturating_duration_since(self.origin).as_secs() as u32 + (1 << 30)
    }
}

#[cfg(test)]
mod tests;
