//! Keeps the recent messages of topics in memory at two nodes, in one order.
//!
//! ```text
//! calls ──> home ── record ──> standby
//!             │ after the standby's reply
//!             └──> spread ──> sessions. One that finds a gap gets a reader, which calls the home.
//! ```
//!
//! * Nothing leaves a home before its standby has it, not even the result of a read. So a position holds after a takeover, and a
//!   former home can mislead nobody. A home whose standby has failed continues alone, and then no other node takes over its data.
//! * Each message has a key, so a call can be repeated at the next home.

mod calls;
mod entry;
mod home;
mod partition;
mod readers;
mod steer;
mod store;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::Mutex;

use crate::cluster::homes::{PartitionId, partition_of};
use crate::cluster::placement::mix;
use crate::delivery::Delivery;
use crate::delivery::census::HistorySize;
use crate::delivery::history::calls::Appends;
use crate::delivery::history::partition::{Partition, Role};
use crate::delivery::history::readers::Readers;
use crate::delivery::host::{Host, Report};
use crate::ids::NodeRun;
use crate::message::topic::Topic;

/// Partitions that move to their preferred nodes in one review.
const REBALANCED_MAX: usize = 16;

pub(super) struct Histories<H: Host> {
    /// Times in histories are seconds since then.
    origin: Instant,
    partitions: Box<[Mutex<Partition>]>,
    bytes: AtomicU64,
    /// The memory of the empty histories of each API whose home is here. Each review counts anew.
    empty_bytes: Mutex<EmptyBytes>,
    is_trimming: AtomicBool,
    uniques: AtomicU64,
    avoided: Mutex<Avoided>,
    appends: Appends,
    readers: Readers<H>,
}

type EmptyBytes = BTreeMap<Arc<str>, u64>;

/// Runs that get no copies.
#[derive(Default)]
struct Avoided {
    leaving: BTreeSet<NodeRun>,
    /// With the time of the failure.
    failed: BTreeMap<NodeRun, Instant>,
}

impl<H: Host> Histories<H> {
    pub(super) fn new(origin: Instant) -> Histories<H> {
        Histories {
            origin,
            partitions: (0..=PartitionId::MAX).map(|_| Mutex::default()).collect(),
            bytes: AtomicU64::new(0),
            empty_bytes: Mutex::default(),
            is_trimming: AtomicBool::new(false),
            uniques: AtomicU64::new(0),
            avoided: Mutex::default(),
            appends: Appends::default(),
            readers: Readers::default(),
        }
    }

    /// Visits the histories with messages whose home is here.
    pub(super) fn for_each_size(&self, mut visit: impl FnMut(&Topic, HistorySize)) {
        for mut partition in
            self.partitions.iter().map(Mutex::lock).filter(|own| own.role == Role::Home)
        {
            partition.store.for_each(|topic, history| {
                history.size().into_iter().for_each(|size| visit(topic, size));
            });
        }
    }

    /// The number of calls that wait.
    pub(super) fn waiting(&self) -> usize {
        let held: usize = self.partitions.iter().map(|own| own.lock().held.len()).sum();
        held + self.appends.len() + self.readers.len()
    }
}

impl<H: Host> Delivery<H> {
    pub(super) fn review_histories(self: &Arc<Self>) {
        let mut avoided = self.histories.avoided.lock();
        avoided.leaving.retain(|run| self.is_current(*run));
        avoided.failed.retain(|run, _| self.is_current(*run));
        drop(avoided);
        self.steer_all(REBALANCED_MAX);
        let (mut count, mut unprotected, mut empty_bytes) = (0, 0, EmptyBytes::new());
        for id in self.used_partitions() {
            self.tend(id, &mut empty_bytes);
            let partition = self.histories.partitions[usize::from(id)].lock();
            count += partition.store.len();
            unprotected += if partition.is_alone() { partition.store.len() } else { 0 };
        }
        *self.histories.empty_bytes.lock() = empty_bytes;
        let bytes = self.histories.bytes.load(Ordering::Relaxed);
        self.host.on_report(Report::Histories { count, bytes, unprotected });
        self.review_readers();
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
        let mut partition = self.histories.partitions[usize::from(id)].lock();
        let before = partition.store.bytes();
        let result = call(&mut partition);
        let growth = partition.store.bytes().wrapping_sub(before);
        let bytes = self.histories.bytes.fetch_add(growth, Ordering::Relaxed).wrapping_add(growth);
        let held = (!partition.held.is_empty()).then(|| self.host.standing().held());
        let released = partition.release(held.flatten());
        drop(partition);
        let is_tight = growth.cast_signed() > 0 && bytes > self.settings.history_bytes_max / 10 * 9;
        if is_tight && !self.histories.is_trimming.swap(true, Ordering::AcqRel) {
            self.trim_largest();
        }
        released.into_iter().for_each(|(then, is_copied)| then(is_copied));
        result
    }

    /// Shortens the largest histories to one size, so that all take four fifths of the budget. Where that size lies within a
    /// message, the oldest of these messages go first.
    fn trim_largest(self: &Arc<Self>) {
        let partitions = self.histories.partitions.iter();
        let mut sizes: Vec<_> = partitions.flat_map(|own| own.lock().store.sizes()).collect();
        sizes.sort_unstable_by(|one, other| other.cmp(one));
        let bytes = self.histories.bytes.load(Ordering::Relaxed);
        let target = self.settings.history_bytes_max / 5 * 4;
        let excess = bytes.saturating_sub(target);
        let (mut sum, mut level) = (0, 0);
        for (count, size) in (1..).zip(sizes) {
            sum += size;
            level = level.max(sum.saturating_sub(excess) / count);
        }
        let now = self.seconds();
        let shorten = |id| self.with_partition(id, |own| own.store.shorten(now, level));
        let mut larger: Vec<_> = (0..=PartitionId::MAX).flat_map(shorten).collect();
        larger.sort_by_key(|(at, _)| *at);
        let is_over_target = |_: &_| self.histories.bytes.load(Ordering::Relaxed) > target;
        for (_, topic) in larger.into_iter().take_while(is_over_target) {
            self.with_partition(partition_of(topic.id()), |own| {
                own.store.drop_oldest(&topic, level);
            });
        }
        self.host.on_report(Report::Trimmed);
        // Keys and empty histories may fill the budget. Then the next attempt must not follow at once.
        let (delivery, is_tight) = (self.clone(), level == 0);
        let allow = move || delivery.histories.is_trimming.store(false, Ordering::Release);
        if is_tight { self.host.after(crate::delivery::REVIEW_INTERVAL, allow) } else { allow() }
    }

    fn is_over_budget(&self) -> bool {
        self.histories.bytes.load(Ordering::Relaxed) > self.settings.history_bytes_max
    }

    /// With the copies of as many at other homes, the empty histories of one API leave room for messages.
    fn empty_bytes_max(&self) -> u64 {
        self.settings.history_bytes_max / 3
    }

    /// Charges an API for a history that a reader creates. False if it has no room.
    fn admits_empty(&self, topic: &Topic) -> bool {
        let mut all = self.histories.empty_bytes.lock();
        let bytes = all.entry(topic.api.clone()).or_default();
        let has_room = *bytes < self.empty_bytes_max();
        *bytes += if has_room { store::overhead(topic) } else { 0 };
        has_room
    }

    fn seconds(&self) -> u32 {
        // Copies may be older than this process.
        self.host.now().saturating_duration_since(self.histories.origin).as_secs() as u32
            + (1 << 30)
    }

    /// A number other than 0 that no node has used before, as far as 64 bits allow.
    fn unique(&self, run: NodeRun) -> u64 {
        let count = self.histories.uniques.fetch_add(1, Ordering::Relaxed);
        mix(mix(mix(self.settings.disk.0) ^ u64::from(run.incarnation)).wrapping_add(count)).max(1)
    }
}
