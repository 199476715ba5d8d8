//! Measures how busy this node is, and whether it is short of memory.
//!
//! The *data plane* is the runtime whose worker threads serve clients. A *probe* is a tiny task on
//! it, and the time that it waits for a thread shows the load. The separate control thread sends
//! the probes, so that it also notices a data plane that has stopped entirely.
//!
//! The node is *behind* if probes have been late for a second. It is *overloaded* if it is behind,
//! is short of memory, or has lately slowed a *publisher* (a sender of broadcasts).

pub mod grid;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use posthorn_base::cgroup::MemoryLimits;
use tokio::runtime::Handle;
use tokio::time::sleep;
use tracing::{error, info, warn};

use crate::LoadMetrics;

/// The time between two probes. A probe that waits longer for a thread is *late*. Durations are
/// counted in these ticks, so that the time in which the whole process was frozen does not count.
const TICK: Duration = Duration::from_millis(100);
const TICKS_PER_S: u32 = 10;
/// The number of ticks after which a data plane that has not run a probe is stuck.
const STUCK_TICKS: u32 = 30 * TICKS_PER_S;
/// How long a new client waits for a node that is behind.
const CONNECT_WAIT_TICKS: u32 = 2 * TICKS_PER_S;
/// The number of ticks between two measurements of memory.
const MEMORY_TICKS: u32 = 3;
/// The percentage of the memory limit that the kernel's socket buffers may take before they count
/// as full.
const SOCKETS_PERCENT_MAX: u64 = 10;

/// The latest measurements of this node's load, which any thread can read.
pub struct Load {
    pub metrics: LoadMetrics,
    /// The number of ticks for which the latest probe has waited.
    delay_ticks: AtomicU32,
    /// The number of ticks since a probe was on time.
    late_ticks: AtomicU32,
    /// The number of ticks since a publisher had to wait for long.
    ticks_since_slowed: AtomicU32,
    /// The percentage of the memory limit above which the node is short of memory. 0 if there is no
    /// limit.
    memory_percent_max: AtomicU64,
    is_short_of_memory: AtomicBool,
    has_full_sockets: AtomicBool,
}

impl Load {
    pub fn new(metrics: LoadMetrics) -> Arc<Load> {
        Arc::new(Load {
            metrics,
            delay_ticks: 0.into(),
            late_ticks: 0.into(),
            // Begin as if a publisher was last slowed a second ago, so that the node is not
            // overloaded.
            ticks_since_slowed: TICKS_PER_S.into(),
            memory_percent_max: 0.into(),
            is_short_of_memory: false.into(),
            has_full_sockets: false.into(),
        })
    }

    /// Sets the percentage of the memory limit above which the node is short of memory. It applies
    /// from the next measurement on.
    pub fn set_memory_percent_max(&self, percent: Option<u64>) {
        self.memory_percent_max.store(percent.unwrap_or(0), Ordering::Relaxed);
    }

    /// Returns how long work waits for a thread, rounded down to a tick.
    pub fn delay(&self) -> Duration {
        TICK * self.delay_ticks.load(Ordering::Relaxed)
    }

    /// Whether work has been late for a second. A shorter burst is no overload.
    pub fn is_behind(&self) -> bool {
        self.late_ticks.load(Ordering::Relaxed) >= TICKS_PER_S
    }

    /// Whether no worker has run a probe for 30 seconds.
    pub fn is_stuck(&self) -> bool {
        self.delay_ticks.load(Ordering::Relaxed) >= STUCK_TICKS
    }

    /// Whether the used memory was above the configured percentage at the last measurement.
    pub fn is_short_of_memory(&self) -> bool {
        self.is_short_of_memory.load(Ordering::Relaxed)
    }

    /// Whether the kernel's socket buffers take too much memory. Messages should then wait in the
    /// node's own outgoing queues, which have a budget. The kernel takes megabytes for each client
    /// that does not read, and charges them to this process's limit.
    pub fn has_full_sockets(&self) -> bool {
        self.has_full_sockets.load(Ordering::Relaxed)
    }

    /// Whether the node is behind, is short of memory, or has slowed a publisher within the last
    /// second.
    pub fn is_overloaded(&self) -> bool {
        let slows_publishers = self.ticks_since_slowed.load(Ordering::Relaxed) < TICKS_PER_S;
        self.is_behind() || self.is_short_of_memory() || slows_publishers
    }

    /// Records that a publisher had to wait for long.
    pub fn on_publisher_slowed(&self) {
        self.ticks_since_slowed.store(0, Ordering::Relaxed);
    }

    /// Waits for at most two seconds until this node is no longer behind. Returns whether it has
    /// caught up.
    pub async fn catches_up(&self) -> bool {
        let deadline = Instant::now() + TICK * CONNECT_WAIT_TICKS;
        while self.is_behind() && Instant::now() < deadline {
            sleep(TICK).await;
        }
        !self.is_behind()
    }

    /// Measures the load of `data_plane` and the memory, once per tick. Never returns. Run it on
    /// another runtime than `data_plane`.
    pub async fn measure(self: Arc<Load>, data_plane: Handle) {
        let memory = MemoryLimits::find();
        let start_probe = || {
            let histogram = self.metrics.delay_seconds.clone();
            let sent_at = Instant::now();
            data_plane.spawn(async move { histogram.record(sent_at.elapsed()) })
        };

        let mut probe = start_probe();
        // The number of ticks for which the current probe has waited.
        let mut waited = 0;
        let mut was_overloaded = false;
        for tick in (0..MEMORY_TICKS).cycle() {
            grid::tick(TICK).await;

            if probe.is_finished() {
                self.delay_ticks.store(waited, Ordering::Relaxed);
                waited = 0;
                probe = start_probe();
            } else {
                waited += 1;
                self.delay_ticks.fetch_max(waited, Ordering::Relaxed);
            }
            if waited == STUCK_TICKS {
                error!("no thread serves clients any more: this node stops renewing its lease");
            }

            if self.delay().is_zero() {
                self.late_ticks.store(0, Ordering::Relaxed);
            } else {
                count_up(&self.late_ticks);
            }
            count_up(&self.ticks_since_slowed);

            let is_memory_check_due = tick == 0;
            if is_memory_check_due {
                return_free_memory();
                let percent = self.memory_percent_max.load(Ordering::Relaxed);
                let is_short = percent > 0 && memory.are_used_above(percent);
                self.is_short_of_memory.store(is_short, Ordering::Relaxed);
                let are_full = memory.are_sockets_above(SOCKETS_PERCENT_MAX);
                self.has_full_sockets.store(are_full, Ordering::Relaxed);
            }
            self.report(&mut was_overloaded);
        }
    }

    /// Updates the metric, and logs when an overload begins or ends.
    fn report(&self, was_overloaded: &mut bool) {
        let is_overloaded = self.is_overloaded();
        self.metrics.is_overloaded.set(f64::from(u8::from(is_overloaded)));

        if is_overloaded && !*was_overloaded {
            let delay = self.delay();
            let is_short_of_memory = self.is_short_of_memory();
            warn!(?delay, is_short_of_memory, "overloaded: slowing publishers or new clients");
        } else if !is_overloaded && *was_overloaded {
            info!("no longer overloaded");
        }
        *was_overloaded = is_overloaded;
    }
}

/// Makes the allocator return the memory that has been free for some seconds to the system.
///
/// By itself, it does that only after thousands of allocations. A node that rejects all clients
/// hardly allocates, and so would stay short of memory.
fn return_free_memory() {
    let is_forced = false;
    mimalloc::collect(is_forced);
}

/// Adds one to a counter, without overflow.
fn count_up(ticks: &AtomicU32) {
    ticks.update(Ordering::Relaxed, Ordering::Relaxed, |ticks| ticks.saturating_add(1));
}
