//! How busy this node is. The control plane measures it, so that it also notices a data plane that does nothing any more.

pub mod grid;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use posthorn_base::cgroup::MemoryLimits;
use tokio::runtime::Handle;
use tokio::time::sleep;
use tracing::{error, info, warn};

use crate::telemetry::LoadMetrics;

/// Time between two probes. A probe that waits longer for a thread is late. Durations are counted in these ticks, so that
/// the time in which the whole process was frozen does not count.
const TICK: Duration = Duration::from_millis(100);
const TICKS_PER_S: u32 = 10;
/// A data plane that has not run a probe for this many ticks is stuck.
const STUCK_TICKS: u32 = 30 * TICKS_PER_S;
/// How long a new client waits for a node that is behind.
const CONNECT_WAIT_TICKS: u32 = 2 * TICKS_PER_S;
const MEMORY_TICKS: u32 = 3;
/// The share of a memory limit that the kernel's buffers of sockets may take freely.
const SOCKETS_PERCENT_MAX: u64 = 10;

pub struct Load {
    pub metrics: LoadMetrics,
    /// Ticks for which the latest probe has waited.
    delay: AtomicU32,
    /// Ticks since a probe was on time.
    late: AtomicU32,
    /// Ticks since a publisher had to wait for long.
    unhindered: AtomicU32,
    /// 0 if there is no limit.
    memory_percent_max: AtomicU64,
    is_short_of_memory: AtomicBool,
    has_full_sockets: AtomicBool,
}

impl Load {
    pub fn new(metrics: LoadMetrics) -> Arc<Load> {
        let [delay, late, unhindered] = [0, 0, TICKS_PER_S].map(AtomicU32::new);
        Arc::new(Load {
            metrics,
            delay,
            late,
            unhindered,
            memory_percent_max: 0.into(),
            is_short_of_memory: false.into(),
            has_full_sockets: false.into(),
        })
    }

    /// The limit applies from the next measurement on.
    pub fn set_memory_percent_max(&self, percent: Option<u64>) {
        self.memory_percent_max.store(percent.unwrap_or(0), Ordering::Relaxed);
    }

    /// How long work waits for a thread, rounded down to a tick.
    pub fn delay(&self) -> Duration {
        TICK * self.delay.load(Ordering::Relaxed)
    }

    /// Whether work has been late for a second. A shorter burst is no overload.
    pub fn is_behind(&self) -> bool {
        self.late.load(Ordering::Relaxed) >= TICKS_PER_S
    }

    pub fn is_stuck(&self) -> bool {
        self.delay.load(Ordering::Relaxed) >= STUCK_TICKS
    }

    pub fn is_short_of_memory(&self) -> bool {
        self.is_short_of_memory.load(Ordering::Relaxed)
    }

    /// Whether messages should wait in outboxes, which have a budget. The kernel takes megabytes
    /// for each client that does not read, and charges them to this process's limit.
    pub fn has_full_sockets(&self) -> bool {
        self.has_full_sockets.load(Ordering::Relaxed)
    }

    pub fn is_overloaded(&self) -> bool {
        let slows_publishers = self.unhindered.load(Ordering::Relaxed) < TICKS_PER_S;
        self.is_behind() || self.is_short_of_memory() || slows_publishers
    }

    pub fn on_publisher_slowed(&self) {
        self.unhindered.store(0, Ordering::Relaxed);
    }

    /// Waits a moment until this node is no longer behind. False if it still is.
    pub async fn catches_up(&self) -> bool {
        let deadline = Instant::now() + TICK * CONNECT_WAIT_TICKS;
        while self.is_behind() && Instant::now() < deadline {
            sleep(TICK).await;
        }
        !self.is_behind()
    }

    /// Never returns. Run it outside `data_plane`.
    pub async fn measure(self: Arc<Load>, data_plane: Handle) {
        let memory = MemoryLimits::find();
        let start_probe = || {
            let (histogram, sent_at) = (self.metrics.delay_seconds.clone(), Instant::now());
            data_plane.spawn(async move { histogram.record(sent_at.elapsed()) })
        };
        let (mut probe, mut waited, mut was_overloaded) = (start_probe(), 0, false);
        for tick in (0..MEMORY_TICKS).cycle() {
            grid::tick(TICK).await;
            if probe.is_finished() {
                self.delay.store(std::mem::take(&mut waited), Ordering::Relaxed);
                probe = start_probe();
            } else {
                waited += 1;
                self.delay.fetch_max(waited, Ordering::Relaxed);
            }
            if waited == STUCK_TICKS {
                error!("no thread serves clients any more: this node stops renewing its lease");
            }
            match self.delay().is_zero() {
                true => self.late.store(0, Ordering::Relaxed),
                false => count_up(&self.late),
            }
            count_up(&self.unhindered);
            if tick == 0 {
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

    fn report(&self, was_overloaded: &mut bool) {
        let is_overloaded = self.is_overloaded();
        self.metrics.is_overloaded.set(f64::from(u8::from(is_overloaded)));
        match (std::mem::replace(was_overloaded, is_overloaded), is_overloaded) {
            (false, true) => {
                let (delay, is_short_of_memory) = (self.delay(), self.is_short_of_memory());
                warn!(?delay, is_short_of_memory, "overloaded: slowing publishers or new clients");
            }
            (true, false) => info!("no longer overloaded"),
            (true, true) | (false, false) => (),
        }
    }
}

/// The allocator returns free memory to the system only while it frees a whole page. A node that rejects all clients hardly
/// does that, and would stay short of memory. A block of this size is a page by itself, and is never touched.
fn return_free_memory() {
    drop(std::hint::black_box(Vec::<u8>::with_capacity(4 << 20)));
}

fn count_up(ticks: &AtomicU32) {
    ticks.update(Ordering::Relaxed, Ordering::Relaxed, |ticks| ticks.saturating_add(1));
}
