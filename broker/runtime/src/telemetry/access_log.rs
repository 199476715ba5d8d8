//! Writes access logs. Each destination has one thread, and connections send their lines to it.
//!
//! * Logging never blocks: lines that do not fit into the queue are dropped and counted.
//! * A file that was renamed or removed is reopened before the next line, so log rotation needs no
//!   signal.

use std::collections::BTreeMap;
use std::fs::{File, Metadata, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::time::Duration;

use metrics::Counter;
use parking_lot::Mutex;
use tracing::warn;

use crate::telemetry::metric_registry::Registry;

/// Limit for queued lines. Further lines are dropped.
const LINES_MAX: usize = 16 * 1024;
/// Limit for the bytes of queued lines.
const BYTES_MAX: usize = 8 * 1024 * 1024;
/// Limit for one write.
const BATCH_BYTES_MAX: usize = 64 * 1024;
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Where an access log is written.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Destination {
    Stdout,
    File(PathBuf),
}

/// The destinations of this process. One thread writes each, even if several stages share it.
pub struct AccessLogs {
    open: Mutex<BTreeMap<Destination, Arc<AccessLog>>>,
    counters: Counters,
}

/// A handle for writing to a destination.
pub struct AccessLog {
    sender: SyncSender<Word>,
    /// Bytes of queued lines.
    bytes: Arc<AtomicUsize>,
    counters: Counters,
}

#[derive(Clone)]
struct Counters {
    written: Counter,
    dropped: Counter,
}

enum Word {
    Line(String),
    /// The sender is dropped once all earlier lines are written.
    Flush(SyncSender<()>),
}

impl AccessLogs {
    pub(super) fn new(registry: &mut Registry) -> AccessLogs {
        let counters = Counters {
            written: registry
                .counter("posthorn_access_log_lines_total", "Access log lines written."),
            dropped: registry.counter(
                "posthorn_access_log_lines_dropped_total",
                "Access log lines dropped because the queue was full or writing failed.",
            ),
        };
        AccessLogs { open: Mutex::default(), counters }
    }

    pub fn open(&self, destination: &Destination) -> Arc<AccessLog> {
        let mut open = self.open.lock();
        // A log without other handles belongs to a configuration that is no longer used.
        open.retain(|other, log| other == destination || Arc::strong_count(log) > 1);
        let begin = || Arc::new(AccessLog::begin(destination.clone(), self.counters.clone()));
        open.entry(destination.clone()).or_insert_with(begin).clone()
    }

    /// Waits until all queued lines are written, or until a timeout.
    pub fn flush(&self) {
        let logs: Vec<_> = self.open.lock().values().cloned().collect();
        for log in logs {
            let (done, written) = sync_channel(1);
            if log.sender.try_send(Word::Flush(done)).is_ok() {
                let _ = written.recv_timeout(FLUSH_TIMEOUT);
            }
        }
    }
}

impl AccessLog {
    fn begin(destination: Destination, counters: Counters) -> AccessLog {
        let (sender, words) = sync_channel(LINES_MAX);
        let bytes = Arc::new(AtomicUsize::new(0));
        let writer = Writer {
            destination,
            file: None,
            is_failing: false,
            bytes: bytes.clone(),
            counters: counters.clone(),
        };
        let thread = std::thread::Builder::new().name("access-log".to_owned());
        if let Err(error) = thread.spawn(move || writer.run(&words)) {
            // The receiver is dropped, so every line counts as dropped.
            warn!(%error, "cannot start an access log's thread; dropping its lines");
        }
        AccessLog { sender, bytes, counters }
    }

    /// Queues a line, or drops it.
    pub fn write(&self, line: String) {
        let length = line.len();
        if self.bytes.fetch_add(length, Ordering::Relaxed) + length <= BYTES_MAX
            && !matches!(
                self.sender.try_send(Word::Line(line)),
                Err(TrySendError::Full(_) | TrySendError::Disconnected(_))
            )
        {
            return;
        }
        self.bytes.fetch_sub(length, Ordering::Relaxed);
        self.counters.dropped.increment(1);
    }
}

struct Writer {
    destination: Destination,
    file: Option<File>,
    /// True after an error was logged, until a write succeeds.
    is_failing: bool,
    bytes: Arc<AtomicUsize>,
    counters: Counters,
}

impl Writer {
    /// Returns when all senders are dropped.
    fn run(mut self, words: &Receiver<Word>) {
        let mut batch = Vec::new();
        while let Ok(first) = words.recv() {
            let (mut lines, mut flushes, mut word) = (0, Vec::new(), Some(first));
            while let Some(next) = word.take() {
                match next {
                    Word::Line(line) => {
                        self.bytes.fetch_sub(line.len(), Ordering::Relaxed);
                        batch.extend_from_slice(line.as_bytes());
                        batch.push(b'\n');
                        lines += 1;
                    }
                    Word::Flush(done) => flushes.push(done),
                }
                if batch.len() < BATCH_BYTES_MAX {
                    word = words.try_recv().ok();
                }
            }
            if lines > 0 {
                self.write_batch(&batch, lines);
            }
            batch.clear();
        }
    }

    fn write_batch(&mut self, batch: &[u8], lines: u64) {
        match self.try_write(batch) {
            Ok(()) => {
                self.is_failing = false;
                self.counters.written.increment(lines);
            }
            Err(error) => {
                if !self.is_failing {
                    warn!(destination = ?self.destination, %error, "cannot write an access log");
                }
                self.is_failing = true;
                self.file = None;
                self.counters.dropped.increment(lines);
            }
        }
    }

    fn try_write(&mut self, batch: &[u8]) -> io::Result<()> {
        match &self.destination {
            Destination::Stdout => {
                let mut stdout = io::stdout().lock();
                stdout.write_all(batch)?;
                stdout.flush()
            }
            Destination::File(path) => {
                let mut file = match self.file.take().filter(|file| is_at(file, path)) {
                    Some(file) => file,
                    None => OpenOptions::new().create(true).append(true).open(path)?,
                };
                file.write_all(batch)?;
                self.file = Some(file);
                Ok(())
            }
        }
    }
}

/// Whether a path still refers to this file.
fn is_at(file: &File, path: &Path) -> bool {
    let identity = |metadata: Metadata| (metadata.dev(), metadata.ino());
    match (file.metadata(), std::fs::metadata(path)) {
        (Ok(ours), Ok(there)) => identity(ours) == identity(there),
        (Err(_), _) | (_, Err(_)) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_written_in_order_and_to_a_new_file_after_a_rename() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("access.log");
        let logs = AccessLogs::new(&mut Registry::default());
        let log = logs.open(&Destination::File(path.clone()));
        log.write("one".to_owned());
        log.write("two".to_owned());
        logs.flush();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "one\ntwo\n");
        std::fs::rename(&path, folder.path().join("access.log.1")).unwrap();
        log.write("three".to_owned());
        logs.flush();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "three\n");
    }

    #[test]
    fn lines_are_dropped_without_blocking_if_the_queue_is_full() {
        let (sender, words) = sync_channel(2);
        let counters = Counters { written: Counter::noop(), dropped: Counter::noop() };
        let log = AccessLog { sender, bytes: Arc::default(), counters };
        for line in ["one", "two", "three"] {
            log.write(line.to_owned());
        }
        log.write("x".repeat(BYTES_MAX));
        assert_eq!(log.bytes.load(Ordering::Relaxed), 6);
        let lines = words.try_iter().filter(|word| matches!(word, Word::Line(_)));
        assert_eq!(lines.count(), 2);
    }
}
