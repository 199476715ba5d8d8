//! *Trims* a memory budget that is nearly full: drops old messages until the budget's *histories*
//! (stored messages of topics) take four fifths of it. The bytes above that are its *excess*. An
//! API has a budget of its own, or shares the common one.
//!
//! The APIs with the most bytes of messages lose first, and within an API the largest histories. A
//! trim has three steps:
//!
//! 1. A scan measures the histories, and gives each API a *level*: the size to which its histories
//!    must shrink.
//! 2. A second scan drops the oldest messages of each history, as long as it does not fall below
//!    that level.
//! 3. Some histories are then still above the level, by less than one message. They drop that
//!    message too, but only as far as the budget needs it.
//!
//! The two nodes that store a history each trim their own copy, so their budgets may differ.

use std::collections::{BTreeMap, BTreeSet};
use std::ptr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use posthorn_cluster::directory::assignments::PartitionId;
use posthorn_types::message::topic::Topic;

use crate::histories::partitions::budgets::{BytesByApi, HistoryBudget};
use crate::histories::partitions::histories::{HistoryScan, VISIT_BYTES};
use crate::histories::partitions::{FIRST_PARTITION, Partitions, VISITS_PER_TURN};
use crate::host::{DeliveryEvent, Host};
use crate::settings::REVIEW_INTERVAL;

/// A histogram: for each size in bytes, how many histories or APIs have it.
type SizeCounts = BTreeMap<u64, u64>;
/// The sizes of each API's histories.
type SizesByApi = BTreeMap<Arc<str>, SizeCounts>;

/// A trim in progress.
struct Trim {
    budget: Arc<HistoryBudget>,
    /// The size to which the histories of each API are shortened. Other APIs lose nothing.
    levels: BytesByApi,
    /// Whether idempotency keys, values and empty histories fill the budget, so that dropping
    /// messages does not help.
    is_futile: bool,
    /// The histories that the second scan has left above their level.
    oversized: BTreeSet<OversizedHistory>,
}

/// A history that is above its level by less than its oldest message. The history with the oldest
/// such message sorts first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct OversizedHistory {
    oldest_at: u32,
    partition: PartitionId,
    topic: Topic,
    level: u64,
}

impl<H: Host> Partitions<H> {
    /// Begins a trim with step 1, unless the budget is already being trimmed.
    pub(super) fn trim(self: &Arc<Self>, budget: Arc<HistoryBudget>) {
        let was_trimming = budget.is_trimming.swap(true, Ordering::AcqRel);
        if was_trimming {
            return;
        }

        let measure_partition = |this: &Arc<Self>,
                                 partition_id,
                                 scan: &mut HistoryScan,
                                 sizes: &mut SizesByApi| {
            this.partitions[usize::from(partition_id)].lock().store.scan(scan, |topic, history| {
                let api_sizes = sizes.entry(topic.api.clone()).or_default();
                *api_sizes.entry(history.message_bytes()).or_default() += 1;
            });
        };
        self.scan(
            FIRST_PARTITION,
            HistoryScan::for_api(budget.api.clone()),
            SizesByApi::new(),
            measure_partition,
            |this, mut sizes| {
                // The scan for the common budget has also visited the APIs with a budget of their
                // own.
                sizes.retain(|api, _| {
                    this.budgets.with_budget(api, |api_budget| ptr::eq(api_budget, &*budget))
                });
                this.shorten(Trim::new(budget, &sizes));
            },
        );
    }

    /// Step 2: shortens each history towards the level of its API.
    fn shorten(self: &Arc<Self>, trim: Trim) {
        let now = self.now_s();
        let shorten_partition =
            move |this: &Arc<Self>, id, scan: &mut HistoryScan, trim: &mut Trim| {
                this.with_partition(id, |partition| {
                    partition.store.scan(scan, |topic, history| {
                        let Some(&level) = trim.levels.get(&topic.api) else { return };
                        if let Some(oldest_at) = history.shorten(now, level) {
                            let topic = topic.clone();
                            trim.oversized.insert(OversizedHistory {
                                oldest_at,
                                partition: id,
                                topic,
                                level,
                            });
                        }
                    });
                });
            };
        self.scan(
            FIRST_PARTITION,
            HistoryScan::for_api(trim.budget.api.clone()),
            trim,
            shorten_partition,
            Self::shorten_oversized,
        );
    }

    /// Step 3: drops one more message from each oversized history, oldest first, while the budget
    /// has an excess. Then ends the trim. It lets other work run after every `VISITS_PER_TURN`
    /// visits of histories.
    fn shorten_oversized(self: &Arc<Self>, mut trim: Trim) {
        let mut visits_left = VISITS_PER_TURN;
        while visits_left > 0
            && let Some(OversizedHistory { partition, topic, level, .. }) =
                trim.oversized.pop_first()
        {
            // Shrinking a history copies its remaining bytes, so a large one counts as several
            // visits.
            visits_left = visits_left.saturating_sub(1 + level / VISIT_BYTES);
            if trim.budget.bytes_to_trim() > 0 {
                self.with_partition(partition, |locked| locked.store.drop_oldest(&topic, level));
            }
        }
        if !trim.oversized.is_empty() {
            let this = self.clone();
            self.host.after(Duration::ZERO, move || this.shorten_oversized(trim));
            return;
        }
        self.host.on_event(DeliveryEvent::Trimmed);
        let Trim { budget, is_futile: is_tight, .. } = trim;
        let allow_next_trim = move || budget.is_trimming.store(false, Ordering::Release);
        // If dropping messages does not help, the next trim would begin at once and free nothing.
        // So pause first.
        if is_tight { self.host.after(REVIEW_INTERVAL, allow_next_trim) } else { allow_next_trim() }
    }
}

impl Trim {
    fn new(budget: Arc<HistoryBudget>, sizes: &SizesByApi) -> Trim {
        // First find `total_max`, the most bytes of messages that any API may keep. Then share each
        // API's loss among its histories.
        let mut totals = SizeCounts::new();
        for api_sizes in sizes.values() {
            *totals.entry(total_bytes(api_sizes)).or_default() += 1;
        }
        let total_max = level_for_excess(&totals, budget.bytes_to_trim());

        let mut levels = BytesByApi::new();
        for (api, api_sizes) in sizes {
            let api_total = total_bytes(api_sizes);
            // If all messages must go, include the APIs that have none. Shortening also drops their
            // expired idempotency keys.
            if api_total > total_max || total_max == 0 {
                levels.insert(api.clone(), level_for_excess(api_sizes, api_total - total_max));
            }
        }

        let is_tight = total_max == 0 || levels.values().any(|level| *level == 0);
        Trim { budget, levels, is_futile: is_tight, oversized: BTreeSet::new() }
    }
}

/// The total bytes of all items in a histogram.
fn total_bytes(sizes: &SizeCounts) -> u64 {
    sizes.iter().map(|(size, count)| size * count).sum()
}

/// Returns the size to which the largest items must shrink, so that all together lose `excess`
/// bytes. For example, items of 10, 8 and 2 bytes lose 6 bytes at the level 6.
fn level_for_excess(sizes: &SizeCounts, excess: u64) -> u64 {
    let mut sum = 0;
    let mut count = 0;
    let mut level = 0;
    // Suppose that only the `count` largest items shrink, all to the same size. That size is
    // `(sum - excess) / count`. The level is the highest such size for any `count`.
    for (size, items) in sizes.iter().rev() {
        sum += size * items;
        count += items;
        level = level.max(u64::saturating_sub(sum, excess) / count);
    }
    level
}
