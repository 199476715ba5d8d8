//! How much memory the connections need, and how much there is.

use std::io;

use super::nodes_for;
use crate::report::count;

/// Memory in KiB, as measured for smaller clusters.
mod needs {
    pub const NODE: f64 = 45_000.0;
    /// A connection at its node, in the client and in the kernel.
    pub const CONNECTION: f64 = 4.9 + 2.0 + 8.3;
    /// At each other node.
    pub const ENTRY: f64 = 0.15;
}

fn needed_kib(connections: u64, nodes: u64) -> u64 {
    let (nodes, connections) = (nodes as f64, connections as f64);
    let entries = connections * (nodes - 1.0) * needs::ENTRY;
    (nodes * needs::NODE + connections * needs::CONNECTION + entries) as u64
}

pub fn check(connections: u64, nodes: u64) -> io::Result<()> {
    let (needed, available) = (needed_kib(connections, nodes), available_kib());
    if needed <= available {
        return Ok(());
    }
    let fits = |connections: &u64| needed_kib(*connections, nodes_for(*connections)) <= available;
    let possible = (1..).map(|step| step * 10_000).take_while(fits).last().unwrap_or_default();
    Err(io::Error::other(format!(
        "{} connections on {nodes} nodes need about {} GiB of memory, and {} are available: try --connections {possible}",
        count(connections),
        needed >> 20,
        available >> 20,
    )))
}

fn available_kib() -> u64 {
    kib("/proc/meminfo", "MemAvailable:")
}

/// The kernel's own memory, which includes sockets.
pub fn kernel_kib() -> u64 {
    kib("/proc/meminfo", "Slab:")
}

pub fn kib(file: &str, name: &str) -> u64 {
    let text = std::fs::read_to_string(file).unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    line.and_then(|line| line.trim().trim_end_matches(" kB").parse().ok()).unwrap_or_default()
}
