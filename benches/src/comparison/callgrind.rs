//! Counts the work of a cluster's nodes under valgrind's tool callgrind. The kernel's work is not
//! counted.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use futures_util::future::try_join_all;
use posthorn_chaos::process::Launch;
use tempfile::TempDir;
use tokio::process::Command;

use super::counts::copies::{self, Copies};
use super::counts::dump::Dump;
use super::counts::{Counts, output_of};

const IDLE_MEASURED: Duration = Duration::from_secs(3);
/// Callgrind counts `rep movsb` and `rep stosb` once for each byte, so glibc must use its loops.
const VECTOR_LOOPS: &str =
    "glibc.cpu.x86_rep_movsb_threshold=0x10000000:glibc.cpu.x86_rep_stosb_threshold=0x10000000";

/// Counts the instructions, allocations and copied bytes of running nodes.
pub struct Counter {
    callgrind: Callgrind,
    nodes: Vec<Node>,
    /// Callgrind numbers the files of a process from 1.
    dumps: u32,
    dumped_at: Instant,
    /// The work of timers. A busy machine gives them more time, so it is subtracted.
    idle_per_s: Counts,
}

pub struct Callgrind {
    binary: PathBuf,
    /// Callgrind has its pipes here, and the nodes write their counts here.
    folder: TempDir,
}

#[derive(Default)]
struct Node {
    process: u32,
    all_copies: Copies,
    last_copies: Copies,
    last_dump: String,
}

impl Callgrind {
    pub fn new(binary: &Path) -> io::Result<Callgrind> {
        let binary = fs::canonicalize(binary)
            .map_err(|error| io::Error::other(format!("{}: {error}", binary.display())))?;
        Ok(Callgrind { binary, folder: TempDir::with_prefix("callgrind-")? })
    }

    /// Runs nodes under callgrind, which does not count yet.
    pub async fn launch(&self) -> io::Result<Launch> {
        let wrapper = vec![
            "valgrind".to_owned(),
            "--quiet".to_owned(),
            // Otherwise a thread that spins in sled can starve the one that it waits for.
            "--fair-sched=yes".to_owned(),
            "--tool=callgrind".to_owned(),
            "--instr-atstart=no".to_owned(),
            "--compress-strings=no".to_owned(),
            format!("--callgrind-out-file={}/%p", self.folder.path().display()),
            self.pipes(),
        ];
        let mut environment = copies::install(self.folder.path()).await?;
        // With more threads, the work of waking them would depend on the machine.
        environment.push(("TOKIO_WORKER_THREADS".to_owned(), "1".to_owned()));
        environment.push(("GLIBC_TUNABLES".to_owned(), VECTOR_LOOPS.to_owned()));
        Ok(Launch { release: Some(self.binary.clone()), wrapper, environment, ..Launch::default() })
    }

    /// Begins to count. The nodes must be idle.
    pub async fn count(self, processes: Vec<u32>) -> io::Result<Counter> {
        let nodes = processes.into_iter().map(|process| Node { process, ..Node::default() });
        let mut counter = Counter {
            callgrind: self,
            nodes: nodes.collect(),
            dumps: 0,
            dumped_at: Instant::now(),
            idle_per_s: Counts::default(),
        };
        counter.command(&["instrumentation", "on"]).await?;
        counter.take().await?;
        let began = counter.dumped_at;
        tokio::time::sleep(IDLE_MEASURED).await;
        let idle = counter.take().await?;
        // Heartbeats allocate and copy. A counter that misses them would pass every check.
        if idle.allocations == 0.0 || idle.copied_bytes == 0.0 {
            return Err(io::Error::other(format!(
                "cannot count {}: it needs mimalloc's symbols and a dynamically linked C library",
                counter.callgrind.binary.display()
            )));
        }
        counter.idle_per_s = idle.divided_by((counter.dumped_at - began).as_secs_f64());
        Ok(counter)
    }

    fn pipes(&self) -> String {
        format!("--vgdb-prefix={}/pipe", self.folder.path().display())
    }
}

impl Counter {
    /// The counts of all nodes since the last call, without those of timers.
    pub async fn take(&mut self) -> io::Result<Counts> {
        let began = std::mem::replace(&mut self.dumped_at, Instant::now());
        self.command(&["dump"]).await?;
        self.dumps += 1;
        let mut total = Counts::default();
        for node in &mut self.nodes {
            let counts = node.take(self.callgrind.folder.path(), self.dumps)?;
            total = Counts::from_fn(|metric| total.get(metric) + counts.get(metric));
        }
        let elapsed_s = (self.dumped_at - began).as_secs_f64();
        let idle = |metric| self.idle_per_s.get(metric) * elapsed_s;
        Ok(Counts::from_fn(|metric| (total.get(metric) - idle(metric)).max(0.0)))
    }

    /// Writes the profiles of the last count, which had this many operations: `NAME.NODE` for
    /// `callgrind_annotate`, and the table `NAME.NODE.copies`. Node 0 has the clients.
    pub async fn keep_profiles(
        &self,
        folder: &Path,
        name: &str,
        operations: f64,
    ) -> io::Result<()> {
        fs::create_dir_all(folder)?;
        for (number, node) in self.nodes.iter().enumerate() {
            fs::write(folder.join(format!("{name}.{number}")), &node.last_dump)?;
            let copies = node.last_copies.profile(&self.callgrind.binary, operations).await?;
            fs::write(folder.join(format!("{name}.{number}.copies")), copies)?;
        }
        Ok(())
    }

    /// Returns once all nodes have performed the command.
    async fn command(&self, words: &[&str]) -> io::Result<()> {
        let send = async |node: &Node| {
            let mut vgdb = Command::new("vgdb");
            vgdb.arg(self.callgrind.pipes()).arg(format!("--pid={}", node.process)).args(words);
            output_of(&mut vgdb).await
        };
        try_join_all(self.nodes.iter().map(send)).await.map(drop)
    }
}

impl Node {
    fn take(&mut self, folder: &Path, dump_number: u32) -> io::Result<Counts> {
        let file = folder.join(format!("{}.{dump_number}", self.process));
        self.last_dump = fs::read_to_string(&file)?;
        let dump = Dump::parse(&self.last_dump)
            .ok_or_else(|| io::Error::other(format!("{} is incomplete", file.display())))?;
        fs::remove_file(file)?;
        let copies = Copies::read(folder, self.process)?;
        self.last_copies = copies.since(&self.all_copies);
        self.all_copies = copies;
        Ok(Counts {
            instructions: dump.instructions as f64,
            allocations: dump.allocations as f64,
            copied_bytes: self.last_copies.bytes() as f64,
        })
    }
}
