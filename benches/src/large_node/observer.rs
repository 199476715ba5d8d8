//! Finds the longest polls and holds of locks in a node, in processor time of their thread.
//!
//! That clock needs a system call, so a thread reads it only once in `PRECISION`, and at the end of a longer section. A result is
//! too long by at most `PRECISION`.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use nix::time::ClockId;
use parking_lot::Mutex;
use posthorn_types::probe::{self, Clocks, Observer, Section, Site};
use serde::{Deserialize, Serialize};

pub const PRECISION: Duration = Duration::from_micros(200);
const PRECISION_NS: u64 = PRECISION.as_nanos() as u64;

static STOPWATCH: LazyLock<Stopwatch> =
    LazyLock::new(|| Stopwatch { started: Instant::now(), longest_ns: Mutex::default() });

thread_local! {
    /// The last reading of both clocks.
    static BASELINE: Cell<Option<Clocks>> = const { Cell::new(None) };
}

/// The longest time for each place in the source.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Longest {
    pub polls: Vec<(Duration, String)>,
    pub locks: Vec<(Duration, String)>,
}

struct Stopwatch {
    started: Instant,
    longest_ns: Mutex<BTreeMap<(Section, Site), u64>>,
}

pub fn install() {
    probe::install(&*STOPWATCH);
}

/// Returns the times since the last call.
pub fn take() -> Longest {
    let (all, mut longest) =
        (std::mem::take(&mut *STOPWATCH.longest_ns.lock()), Longest::default());
    for ((section, site), time_ns) in all {
        let list = match section {
            Section::Poll => &mut longest.polls,
            Section::Lock => &mut longest.locks,
        };
        list.push((Duration::from_nanos(time_ns), format!("{}:{}", site.file(), site.line())));
    }
    longest
}

impl Observer for Stopwatch {
    fn on_begin(&self) -> Clocks {
        let wall_ns = self.started.elapsed().as_nanos() as u64;
        let fresh = BASELINE.get().filter(|baseline| wall_ns - baseline.wall_ns < PRECISION_NS);
        Clocks { wall_ns, ..fresh.unwrap_or_else(|| renew_baseline(wall_ns)) }
    }

    fn on_end(&self, section: Section, site: Site, began: Clocks) {
        let wall_ns = self.started.elapsed().as_nanos() as u64;
        let elapsed_ns = wall_ns - began.wall_ns;
        if elapsed_ns < PRECISION_NS {
            return;
        }
        let used_ns = renew_baseline(wall_ns).processor_ns - began.processor_ns;
        let mut all = self.longest_ns.lock();
        let longest_ns = all.entry((section, site)).or_default();
        *longest_ns = used_ns.min(elapsed_ns).max(*longest_ns);
    }
}

fn renew_baseline(wall_ns: u64) -> Clocks {
    let clocks = Clocks { wall_ns, processor_ns: thread_time().as_nanos() as u64 };
    BASELINE.set(Some(clocks));
    clocks
}

fn thread_time() -> Duration {
    ClockId::CLOCK_THREAD_CPUTIME_ID.now().expect("Linux has this clock").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hold_is_reported_with_its_place_and_without_the_time_asleep() {
        install();
        let (lock, work) = (posthorn_types::sync::Mutex::new(()), Duration::from_millis(5));
        let (held, line) = (lock.lock(), line!());
        let began = thread_time();
        while thread_time() - began < work {}
        std::thread::sleep(work * 40);
        drop(held);
        let [(time, site)] = &take().locks[..] else { panic!("expected one hold") };
        assert_eq!(*site, format!("{}:{line}", file!()));
        assert!((work..work * 40).contains(time), "{time:?}");
        assert_eq!(take(), Longest::default());
    }
}
