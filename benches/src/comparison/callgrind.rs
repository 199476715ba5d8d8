//! Counts the instructions of a cluster's nodes with valgrind's tool callgrind. Those of the kernel are not counted.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use futures_util::future::try_join_all;
use posthorn_chaos::process::Launch;
use tempfile::TempDir;
use tokio::process::Command;

const IDLE_MEASURED: Duration = Duration::from_secs(3);

/// The folder in which callgrind has its pipes and writes its counts.
pub struct Callgrind(TempDir);

/// Counts the instructions of running nodes.
pub struct Counter {
    callgrind: Callgrind,
    processes: Vec<u32>,
    /// Callgrind numbers the files of a process from 1.
    dumps: u32,
    dumped_at: Instant,
    /// The work of timers. A busy machine gives them more time, so it is subtracted.
    idle_per_s: f64,
}

impl Callgrind {
    pub fn new() -> io::Result<Callgrind> {
        TempDir::with_prefix("callgrind-").map(Callgrind)
    }

    /// Runs nodes under callgrind, which does not count yet.
    pub fn launch(&self, binary: PathBuf) -> Launch {
        let wrapper = vec![
            "valgrind".to_owned(),
            "--quiet".to_owned(),
            // Otherwise a thread that spins in sled can starve the one that it waits for.
            "--fair-sched=yes".to_owned(),
            "--tool=callgrind".to_owned(),
            "--instr-atstart=no".to_owned(),
            format!("--callgrind-out-file={}/%p", self.0.path().display()),
            self.pipes(),
        ];
        // With more threads, the work of waking them would depend on the machine.
        let environment = vec![("TOKIO_WORKER_THREADS".to_owned(), "1".to_owned())];
        Launch { release: Some(binary), wrapper, environment, ..Launch::default() }
    }

    /// Begins to count. The nodes must be idle.
    pub async fn count(self, processes: Vec<u32>) -> io::Result<Counter> {
        let mut counter = Counter {
            callgrind: self,
            processes,
            dumps: 0,
            dumped_at: Instant::now(),
            idle_per_s: 0.0,
        };
        counter.command(&["instrumentation", "on"]).await?;
        counter.take().await?;
        let began = counter.dumped_at;
        tokio::time::sleep(IDLE_MEASURED).await;
        let idle = counter.take().await?;
        counter.idle_per_s = idle / (counter.dumped_at - began).as_secs_f64();
        Ok(counter)
    }

    fn pipes(&self) -> String {
        format!("--vgdb-prefix={}/pipe", self.0.path().display())
    }
}

impl Counter {
    /// The instructions of all nodes since the last call, without those of timers.
    pub async fn take(&mut self) -> io::Result<f64> {
        let began = std::mem::replace(&mut self.dumped_at, Instant::now());
        self.command(&["dump"]).await?;
        self.dumps += 1;
        let mut instructions = 0;
        for file in self.last_dumps() {
            instructions += total_of(&fs::read_to_string(&file)?)
                .ok_or_else(|| io::Error::other(format!("{} has no total", file.display())))?;
        }
        Ok(instructions as f64 - self.idle_per_s * (self.dumped_at - began).as_secs_f64())
    }

    /// Copies the profiles of the last count, for `callgrind_annotate`. Their names end with the number of the node.
    pub fn keep_profiles(&self, folder: &Path, name: &str) -> io::Result<()> {
        fs::create_dir_all(folder)?;
        for (node, file) in self.last_dumps().enumerate() {
            fs::copy(file, folder.join(format!("{name}.{node}")))?;
        }
        Ok(())
    }

    fn last_dumps(&self) -> impl Iterator<Item = PathBuf> {
        let folder = self.callgrind.0.path();
        self.processes.iter().map(move |process| folder.join(format!("{process}.{}", self.dumps)))
    }

    /// Returns once all nodes have performed the command.
    async fn command(&self, words: &[&str]) -> io::Result<()> {
        let send = async |process: &u32| {
            let mut vgdb = Command::new("vgdb");
            vgdb.arg(self.callgrind.pipes()).arg(format!("--pid={process}")).args(words);
            let output = vgdb.kill_on_drop(true).output().await?;
            if output.status.success() {
                return Ok(());
            }
            Err(io::Error::other(format!("vgdb: {}", String::from_utf8_lossy(&output.stderr))))
        };
        try_join_all(self.processes.iter().map(send)).await.map(drop)
    }
}

fn total_of(dump: &str) -> Option<u64> {
    dump.lines().rev().find_map(|line| line.strip_prefix("totals: "))?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_dump_has_a_total() {
        let beginning = "events: Ir\nsummary: 7\n\nfn=(1) main\n0 7\n";
        assert_eq!(total_of(beginning), None);
        assert_eq!(total_of(&format!("{beginning}\ntotals: 7\n")), Some(7));
    }
}
