//! CPU and memory usage of processes, as reported by the kernel.

use std::time::{Duration, Instant};
use std::{fmt, io};

use posthorn_chaos::cluster::Cluster;

/// The unit of times in `/proc`, the same for every process.
const TICK: Duration = Duration::from_millis(10);
/// If less of the CPU is idle, the CPU is the limit.
const IDLE_SHARE_MIN: f64 = 0.1;

/// Measures the CPU usage of processes during a measurement.
pub struct Meter {
    started: Instant,
    processes: Vec<(String, u32)>,
    before: Vec<Duration>,
    machine_before: Duration,
}

/// In cores.
pub struct Usage {
    processes: Vec<(String, f64)>,
    others: f64,
    cores: f64,
}

impl Meter {
    /// Starts measuring the nodes of a cluster and this process.
    pub fn start(cluster: &Cluster) -> Meter {
        Meter::start_all(std::slice::from_ref(cluster))
    }

    /// The same for several clusters, whose nodes are numbered in one series.
    pub fn start_all(clusters: &[Cluster]) -> Meter {
        let nodes = clusters.iter().flat_map(|own| (0..own.len()).map(|node| process(own, node)));
        let named = nodes.enumerate().map(|(number, id)| (format!("node {number}"), id));
        let mut processes: Vec<_> = named.collect();
        processes.push(("generator".to_owned(), std::process::id()));
        let before = processes.iter().map(|(_, id)| cpu_time(*id)).collect();
        Meter { started: Instant::now(), processes, before, machine_before: machine_time() }
    }

    pub fn stop(self) -> Usage {
        let Meter { started, processes, before, machine_before } = self;
        let elapsed = started.elapsed().as_secs_f64();
        let share = |time: Duration| time.as_secs_f64() / elapsed;
        let machine = share(machine_time().saturating_sub(machine_before));
        let used = |((name, id), before): ((String, u32), Duration)| {
            (name, share(cpu_time(id).saturating_sub(before)))
        };
        let processes: Vec<_> = processes.into_iter().zip(before).map(used).collect();
        let ours: f64 = processes.iter().map(|(_, share)| share).sum();
        let cores = std::thread::available_parallelism().map_or(1.0, |cores| cores.get() as f64);
        Usage { processes, others: (machine - ours).max(0.0), cores }
    }
}

impl Usage {
    /// The cores that all nodes used.
    pub fn of_nodes(&self) -> f64 {
        let nodes = self.processes.iter().filter(|(name, _)| name.starts_with("node "));
        nodes.map(|(_, share)| share).sum()
    }
}

impl fmt::Display for Usage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Usage { processes, others, cores } = self;
        let used = others + processes.iter().map(|(_, share)| share).sum::<f64>();
        match used > cores * (1.0 - IDLE_SHARE_MIN) {
            true => write!(f, "CPU")?,
            false => write!(f, "waiting, not CPU")?,
        }
        write!(f, " ({used:.1} of {cores} cores:")?;
        for (name, share) in processes {
            write!(f, " {name} {share:.2},")?;
        }
        write!(f, " others {others:.2})")
    }
}

/// The process ID of a node.
pub fn process(cluster: &Cluster, node: usize) -> u32 {
    cluster.node(node).pid().as_raw().unsigned_abs()
}

/// The time that a process has used so far.
#[cfg(target_os = "linux")]
pub fn cpu_time(process: u32) -> Duration {
    use nix::time::ClockId;
    use nix::unistd::Pid;

    let clock = ClockId::pid_cpu_clock_id(Pid::from_raw(process.cast_signed()));
    clock.and_then(ClockId::now).map(Duration::from).unwrap_or_default()
}

#[cfg(not(target_os = "linux"))]
pub fn cpu_time(_: u32) -> Duration {
    panic!("measuring another process needs Linux")
}

/// The resident memory of a process without the program's code, which is loaded when it first runs.
pub fn resident_bytes(process: u32) -> io::Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{process}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
    let kib = line.and_then(|line| line.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    kib.map(|kib| kib * 1024).ok_or_else(|| io::Error::other("a server has exited"))
}

fn machine_time() -> Duration {
    let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    parse_machine(&stat).unwrap_or_default()
}

/// The sum of all fields except `idle` and `iowait` in the first line of `/proc/stat`.
fn parse_machine(stat: &str) -> Option<Duration> {
    let fields = stat.lines().next()?.strip_prefix("cpu ")?.split_whitespace();
    // The time of guests is already included in `user` and `nice`.
    let busy = fields.take(8).enumerate().filter(|(place, _)| !matches!(place, 3 | 4));
    let ticks: u64 = busy.filter_map(|(_, field)| field.parse::<u64>().ok()).sum();
    Some(TICK * u32::try_from(ticks).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_times_are_parsed_from_proc() {
        let stat = "cpu  100 10 40 9000 500 0 50 0 100 0\ncpu0 1 1 1 1 1 1 1 1 1 1\n";
        assert_eq!(parse_machine(stat), Some(Duration::from_secs(2)));
    }

    #[test]
    fn usage_shows_the_limit_and_the_share_of_each_process() {
        let usage = |node| Usage {
            processes: vec![("node 0".to_owned(), node), ("generator".to_owned(), 0.5)],
            others: 0.1,
            cores: 2.0,
        };
        let busy = "CPU (1.9 of 2 cores: node 0 1.30, generator 0.50, others 0.10)";
        assert_eq!(usage(1.3).to_string(), busy);
        let waiting = "waiting, not CPU (0.8 of 2 cores: node 0 0.20, generator 0.50, others 0.10)";
        assert_eq!(usage(0.2).to_string(), waiting);
    }
}
