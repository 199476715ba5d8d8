//! Decides when a test may start its nodes.
//!
//! One test for each processor may always run. Another one starts only while the processors are partly idle. So tests
//! that wait overlap, and a busy machine gets no more load. A test keeps its permit until its thread ends.

use std::cell::OnceCell;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::MutexGuard;

const SAMPLE: Duration = Duration::from_millis(200);
const IDLE_PERCENT_MIN: u64 = 35;

/// Held by the test that starts next.
static NEXT: Mutex<()> = Mutex::new(());
static RUNNING: AtomicUsize = AtomicUsize::new(0);
static HEAVY: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static PERMIT: OnceCell<Permit> = const { OnceCell::new() };
}

/// A lock for heavy tests that must not run beside each other.
#[derive(Default)]
pub struct Exclusive(tokio::sync::Mutex<()>);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Weight {
    Light,
    Heavy,
}

struct Permit(Weight);

/// The time of all processors since the machine has started.
#[derive(Debug, PartialEq, Eq)]
struct Ticks {
    idle: u64,
    all: u64,
}

/// Waits until this test may start nodes. Returns at once if it has waited before.
pub(crate) fn share() {
    acquire(Weight::Light);
}

/// The first call of a test that makes much load, or measures times. While it runs, there is at most one test for each
/// processor.
pub fn reserve() {
    acquire(Weight::Heavy);
}

fn acquire(weight: Weight) {
    // Tasks and unnamed threads belong to a test that has a permit.
    if tokio::task::try_id().is_none() && std::thread::current().name().is_some() {
        PERMIT.with(|permit| _ = permit.get_or_init(|| Permit::wait(weight)));
    }
}

impl Exclusive {
    pub const fn new() -> Exclusive {
        Exclusive(tokio::sync::Mutex::const_new(()))
    }

    pub async fn lock(&self) -> MutexGuard<'_, ()> {
        let guard = self.0.lock().await;
        reserve();
        guard
    }

    pub fn blocking_lock(&self) -> MutexGuard<'_, ()> {
        let guard = self.0.blocking_lock();
        reserve();
        guard
    }
}

impl Permit {
    fn wait(weight: Weight) -> Permit {
        let _next = NEXT.lock();
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        while RUNNING.load(Ordering::SeqCst) >= processors {
            let is_idle = watch(processors).is_some_and(|percent| percent >= IDLE_PERCENT_MIN);
            if is_idle && weight == Weight::Light && HEAVY.load(Ordering::SeqCst) == 0 {
                break;
            }
        }
        RUNNING.fetch_add(1, Ordering::SeqCst);
        HEAVY.fetch_add(usize::from(weight == Weight::Heavy), Ordering::SeqCst);
        Permit(weight)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        HEAVY.fetch_sub(usize::from(self.0 == Weight::Heavy), Ordering::SeqCst);
        RUNNING.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Waits for a moment, and returns the percentage of it in which the processors were idle.
fn watch(processors: usize) -> Option<u64> {
    let read = || Ticks::parse(&std::fs::read_to_string("/proc/stat").ok()?, processors);
    let before = read();
    std::thread::sleep(SAMPLE);
    let (before, after) = (before?, read()?);
    (after.idle.saturating_sub(before.idle) * 100).checked_div(after.all.saturating_sub(before.all))
}

impl Ticks {
    /// None if the machine has more processors than this process may use, as in a container.
    fn parse(stat: &str, processors: usize) -> Option<Ticks> {
        let mut lines = stat.lines().filter(|line| line.starts_with("cpu"));
        let columns = lines.next()?.split_whitespace().skip(1).take(8);
        let columns: Vec<u64> = columns.map_while(|column| column.parse().ok()).collect();
        let [_user, _nice, _system, idle, ..] = columns[..] else { return None };
        let ticks = Ticks { idle, all: columns.iter().sum() };
        (lines.count() == processors).then_some(ticks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_time_counts_only_if_all_processors_can_be_used() {
        let stat = "cpu  100 20 30 400 5 0 6 7 50 0\ncpu0 1\ncpu1 1\nintr 9\n";
        assert_eq!(Ticks::parse(stat, 2), Some(Ticks { idle: 400, all: 568 }));
        assert_eq!(Ticks::parse(stat, 1), None);
        assert_eq!(Ticks::parse("", 2), None);
    }
}
