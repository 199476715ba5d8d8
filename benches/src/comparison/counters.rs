//! Counts the context switches and the system calls of processes.

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::process::Stdio;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{Child, Command};

const EVENT: &str = "raw_syscalls:sys_enter";

/// The context switches of each thread so far, voluntary or not.
pub struct Switches(HashMap<PathBuf, u64>);

/// A running `perf stat`. It slows the processes.
pub struct SystemCalls(Child);

impl Switches {
    pub fn read(processes: &[u32]) -> io::Result<Switches> {
        let mut threads = HashMap::new();
        for process in processes {
            for thread in std::fs::read_dir(format!("/proc/{process}/task"))? {
                let path = thread?.path().join("status");
                // A thread may have ended meanwhile.
                if let Ok(status) = std::fs::read_to_string(&path) {
                    threads.insert(path, parse_switches(&status));
                }
            }
        }
        Ok(Switches(threads))
    }

    /// Threads that have ended since then are missing.
    pub fn since(&self, earlier: &Switches) -> u64 {
        let before = |thread| earlier.0.get(thread).copied().unwrap_or(0);
        self.0.iter().map(|(thread, switches)| switches.saturating_sub(before(thread))).sum()
    }
}

impl SystemCalls {
    /// Fails if perf is missing, or may not count.
    pub async fn probe() -> io::Result<()> {
        SystemCalls::start(&[std::process::id()]).await?.stop().await.map(drop)
    }

    /// Returns once perf counts. It does so while its command `cat` runs, and an echo shows that this has begun.
    pub async fn start(processes: &[u32]) -> io::Result<SystemCalls> {
        let processes: Vec<_> = processes.iter().map(u32::to_string).collect();
        let mut command = Command::new("perf");
        command.args(["stat", "-x,", "-e", EVENT, "-p", &processes.join(","), "--", "cat"]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut perf = command.env("LC_ALL", "C").kill_on_drop(true).spawn()?;
        if let (Some(input), Some(output)) = (&mut perf.stdin, &mut perf.stdout) {
            // If perf has failed, `stop` returns its message.
            let _ = input.write_u8(b'\n').await;
            let _ = output.read_u8().await;
        }
        Ok(SystemCalls(perf))
    }

    pub async fn stop(mut self) -> io::Result<u64> {
        drop(self.0.stdin.take());
        let output = self.0.wait_with_output().await?;
        let text = String::from_utf8_lossy(&output.stderr);
        parse_system_calls(&text).ok_or_else(|| {
            let words: Vec<_> = text.split_whitespace().take(30).collect();
            io::Error::other(format!("perf printed no count: {}", words.join(" ")))
        })
    }
}

fn parse_switches(status: &str) -> u64 {
    let values = status.lines().filter_map(|line| line.split_once("voluntary_ctxt_switches:"));
    values.filter_map(|(_, value)| value.trim().parse::<u64>().ok()).sum()
}

fn parse_system_calls(output: &str) -> Option<u64> {
    output.lines().find(|line| line.contains(EVENT))?.split(',').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_kinds_of_switches_count() {
        let status = "Threads:\t4\nvoluntary_ctxt_switches:\t150\nnonvoluntary_ctxt_switches:\t7\n";
        assert_eq!(parse_switches(status), 157);
    }

    #[test]
    fn a_new_thread_counts_and_one_that_has_ended_does_not() {
        let switches =
            |threads: [(&str, u64); 2]| Switches(threads.map(|(id, n)| (id.into(), n)).into());
        assert_eq!(switches([("1", 15), ("3", 2)]).since(&switches([("1", 10), ("2", 90)])), 7);
    }

    #[test]
    fn an_event_that_perf_did_not_count_is_no_figure() {
        assert_eq!(parse_system_calls("412,,raw_syscalls:sys_enter,9051,100.00,,\n"), Some(412));
        assert_eq!(parse_system_calls("<not counted>,,raw_syscalls:sys_enter,0,100.00,,\n"), None);
    }
}
