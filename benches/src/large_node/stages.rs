//! Sums the CPU time of each *serial stage* of a node: a task, a lock, or a thread that is not a worker.
//!
//! A stage uses at most one core. So the node's CPU time, divided by that of its busiest stage, is an upper bound for the cores
//! that it could use. Only the tasks of `posthorn_base` and the locks of `posthorn_types::sync` have probes.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, mem};

use parking_lot::Mutex;
use posthorn_types::probe::{Section, Site};
use serde::{Deserialize, Serialize};

use crate::usage::cpu_time;

/// A prime, so that aligned addresses use all shards.
const SHARDS: usize = 1021;
/// A task that has ended with less time is forgotten.
const KEPT_MIN: Duration = Duration::from_millis(1);
/// The names of Tokio's threads and of the benchmark's own begin with these.
const IGNORED_THREADS: [&str; 2] = ["tokio-", "link-"];

/// The CPU time of one node during one phase.
#[derive(Debug, Default, Clone, PartialEq, Serialize, Deserialize)]
pub struct Stages {
    pub total: Duration,
    /// In descending order. Of the tasks or locks at one place in the source, only the busiest is listed.
    pub busiest: Vec<(Duration, String)>,
}

pub struct Sums {
    shards: Vec<Mutex<BTreeMap<usize, Sum>>>,
    ended: Mutex<Vec<Sum>>,
    /// The last readings of the process's clock, and of those of its threads.
    process: Mutex<Duration>,
    threads: Mutex<BTreeMap<PathBuf, Duration>>,
}

struct Sum {
    kind: &'static str,
    /// For a lock, this is where it was first held.
    site: Site,
    time: Duration,
}

impl Sums {
    pub fn new() -> Sums {
        Sums {
            shards: (0..SHARDS).map(|_| Mutex::default()).collect(),
            ended: Mutex::default(),
            process: Mutex::default(),
            threads: Mutex::default(),
        }
    }

    pub fn add(&self, section: Section, site: Site, time: Duration) {
        let (kind, address) = match section {
            Section::Task(address) => ("task", address),
            Section::Lock(address) => ("lock", address),
            Section::Poll | Section::SharedLock => return,
        };
        let mut shard = self.shards[address % SHARDS].lock();
        shard.entry(address).or_insert(Sum { kind, site, time: Duration::ZERO }).time += time;
    }

    pub fn on_task_ended(&self, address: usize) {
        let sum = self.shards[address % SHARDS].lock().remove(&address);
        if let Some(sum) = sum.filter(|sum| sum.time >= KEPT_MIN) {
            self.ended.lock().push(sum);
        }
    }

    /// Returns the times since the last call.
    pub fn take(&self) -> Stages {
        let now = cpu_time(std::process::id());
        let total = now - mem::replace(&mut *self.process.lock(), now);
        let ended = mem::take(&mut *self.ended.lock());
        let alive =
            self.shards.iter().flat_map(|shard| mem::take(&mut *shard.lock()).into_values());
        let mut by_site = BTreeMap::new();
        for Sum { kind, site, time } in alive.chain(ended) {
            let most = by_site.entry((kind, site)).or_insert(time);
            *most = time.max(*most);
        }
        let mut busiest = self.take_threads();
        for ((kind, site), time) in by_site {
            busiest.push((time, format!("{kind} {}:{}", file_of(site), site.line())));
        }
        busiest.sort_unstable_by(|one, other| other.cmp(one));
        Stages { total, busiest }
    }

    fn take_threads(&self) -> Vec<(Duration, String)> {
        let mut times = Vec::new();
        for thread in fs::read_dir("/proc/self/task").expect("Linux lists threads").flatten() {
            let Some((name, now)) = read_thread(&thread.path()) else { continue };
            let before = self.threads.lock().insert(thread.path(), now).unwrap_or_default();
            if !IGNORED_THREADS.iter().any(|prefix| name.starts_with(prefix)) {
                times.push((now.saturating_sub(before), format!("thread {}", name.trim())));
            }
        }
        times
    }
}

/// The path of a library's file begins with the name of the library.
fn file_of(site: Site) -> &'static str {
    let in_registry = site.file().split_once("/registry/src/");
    in_registry.and_then(|(_, path)| path.split_once('/')).map_or(site.file(), |(_, path)| path)
}

/// Returns a thread's name and CPU time, unless it has ended.
fn read_thread(folder: &Path) -> Option<(String, Duration)> {
    let name = fs::read_to_string(folder.join("comm")).ok()?;
    let statistics = fs::read_to_string(folder.join("schedstat")).ok()?;
    Some((name, Duration::from_nanos(statistics.split(' ').next()?.parse().ok()?)))
}

#[cfg(test)]
mod tests {
    use std::panic::Location;

    use super::*;

    #[test]
    fn times_add_up_for_one_task_or_lock_but_not_for_tasks_that_reuse_an_address() {
        const HOUR: Duration = Duration::from_secs(3600);
        let sums = Sums::new();
        let site = Location::caller();
        for _ in 0..3 {
            for section in
                [Section::Task(8), Section::Task(8), Section::Lock(16), Section::Lock(24)]
            {
                sums.add(section, site, HOUR);
            }
            sums.add(Section::SharedLock, site, HOUR * 9);
            sums.on_task_ended(8);
        }
        let named = |kind| format!("{kind} {}:{}", site.file(), site.line());
        assert_eq!(
            sums.take().busiest[..2],
            [(HOUR * 3, named("lock")), (HOUR * 2, named("task"))]
        );
        assert!(sums.take().busiest[0].1.starts_with("thread "));
    }
}
