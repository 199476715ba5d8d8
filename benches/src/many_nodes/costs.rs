//! The processor time that the nodes spend on an operation.

use std::time::{Duration, Instant};

use posthorn_chaos::cluster::Cluster;

use crate::report::Figure;
use crate::usage::{cpu_time, process};

/// Processor time of the nodes since they started.
#[derive(Clone, Copy)]
pub struct Used {
    at: Instant,
    nodes: usize,
    all: Duration,
    leader: Duration,
}

impl Used {
    pub fn now(cluster: &Cluster, leader: usize) -> Used {
        Used::by(cluster, &cluster.running(), leader)
    }

    pub fn by(cluster: &Cluster, nodes: &[usize], leader: usize) -> Used {
        let of = |node| cpu_time(process(cluster, node));
        let all = nodes.iter().map(|node| of(*node)).sum();
        Used { at: Instant::now(), nodes: nodes.len(), all, leader: of(leader) }
    }
}

/// Cores that the nodes use while nothing happens.
#[derive(Clone, Copy, Default)]
pub struct Idle {
    all: f64,
    leader: f64,
}

impl Idle {
    pub fn between(before: Used, after: Used) -> Idle {
        let elapsed = (after.at - before.at).as_secs_f64();
        let cores = |before: Duration, after: Duration| (after - before).as_secs_f64() / elapsed;
        Idle { all: cores(before.all, after.all), leader: cores(before.leader, after.leader) }
    }

    pub fn figure(self, nodes: usize) -> Figure {
        let percent = |cores: f64| format!("{:.1} %", cores * 100.0);
        Figure {
            what: "  an idle node".to_owned(),
            value: percent((self.all - self.leader) / (nodes - 1) as f64),
            limit: format!("of a core; the leader {}", percent(self.leader)),
        }
    }

    /// The cost of each of `operations` between two moments.
    pub fn cost(self, what: &str, operations: u64, before: Used, after: Used) -> Figure {
        let elapsed = (after.at - before.at).as_secs_f64();
        let micros = |before: Duration, after: Duration, idle: f64| {
            let used = (after - before).as_secs_f64() - idle * elapsed;
            used.max(0.0) * 1e6 / operations as f64
        };
        let all = micros(before.all, after.all, self.all);
        let leader = micros(before.leader, after.leader, self.leader);
        let others = (all - leader) / (after.nodes - 1) as f64;
        Figure {
            what: what.to_owned(),
            value: format!("{all:.0} µs"),
            limit: format!(
                "of processor time; {leader:.1} µs of it at the leader, {others:.1} µs at each other node"
            ),
        }
    }
}
