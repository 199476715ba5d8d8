//! Finds the longest polls and holds of locks in a node, in processor time of their thread, and passes all times to `stages`.
//!
//! That clock needs a system call, so a thread reads it only once in `PRECISION`, and at the end of a longer section. A result is
//! too long by at most `PRECISION`. Tasks are often preempted in system calls, so their polls always read the clock.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use nix::time::ClockId;
use parking_lot::Mutex;
use posthorn_types::probe::{self, Clocks, Observer, Section, Site};
use serde::{Deserialize, Serialize};

use super::stages::{Stages, Sums};

pub const PRECISION: Duration = Duration::from_micros(200);
const PRECISION_NS: u64 = PRECISION.as_nanos() as u64;

static STOPWATCH: LazyLock<Stopwatch> = LazyLock::new(|| Stopwatch {
    started: Instant::now(),
    longest_ns: Mutex::default(),
    sums: Sums::new(),
});

thread_local! {
    /// The last reading of both clocks.
    static BASELINE: Cell<Option<Clocks>> = const { Cell::new(None) };
}

/// The longest time for each place in the source.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Longest {
    pub polls: Vec<(Duration, String)>,
    pub locks: Vec<(Duration, String)>,
    pub stages: Stages,
}

struct Stopwatch {
    started: Instant,
    /// By whether the section holds a lock, and by its place.
    longest_ns: Mutex<BTreeMap<(bool, Site), u64>>,
    sums: Sums,
}

pub fn install() {
    probe::install(&*STOPWATCH);
}

/// Returns the times since the last call.
pub fn take() -> Longest {
    let (all, mut longest) =
        (std::mem::take(&mut *STOPWATCH.longest_ns.lock()), Longest::default());
    longest.stages = STOPWATCH.sums.take();
    for ((is_lock, site), time_ns) in all {
        let list = if is_lock { &mut longest.locks } else { &mut longest.polls };
        list.push((Duration::from_nanos(time_ns), format!("{}:{}", site.file(), site.line())));
    }
    longest
}

impl Stopwatch {
    fn wall_ns(&self) -> u64 {
        self.started.elapsed().as_nanos() as u64
    }
}

impl Observer for Stopwatch {
    fn on_begin(&self, section: Section) -> Clocks {
        let wall_ns = self.wall_ns();
        if !matches!(section, Section::Task(_))
            && let Some(baseline) = BASELINE.get()
            && wall_ns - baseline.wall_ns < PRECISION_NS
        {
            return Clocks { wall_ns, ..baseline };
        }
        let baseline = renew_baseline(wall_ns);
        Clocks { wall_ns: self.wall_ns(), ..baseline }
    }

    fn on_end(&self, section: Section, site: Site, began: Clocks) {
        let wall_ns = self.wall_ns();
        let mut used_ns = wall_ns - began.wall_ns;
        if used_ns >= PRECISION_NS || matches!(section, Section::Task(_)) {
            used_ns = used_ns.min(renew_baseline(wall_ns).processor_ns - began.processor_ns);
        }
        self.sums.add(section, site, Duration::from_nanos(used_ns));
        if used_ns >= PRECISION_NS {
            let is_lock = matches!(section, Section::Lock(_) | Section::SharedLock);
            let mut all = self.longest_ns.lock();
            let longest_ns = all.entry((is_lock, site)).or_default();
            *longest_ns = used_ns.max(*longest_ns);
        }
    }

    fn on_task_ended(&self, address: usize) {
        self.sums.on_task_ended(address);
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
        assert_eq!(take().locks, []);
    }
}
