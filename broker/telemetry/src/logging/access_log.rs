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
use std::time::Instant;

use metrics::Counter;
use parking_lot::Mutex;
use tracing::warn;

use crate::logging::output::{LineSender, LogOutput, LogSink};
use crate::logging::streams::{FLUSH_TIMEOUT, Streams};
use crate::registry::metric_registry::Registry;

/// The limit for the queued lines of one destination, in bytes.
const QUEUE_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The name of the metric that counts dropped lines.
const DROPPED: &str = "posthorn_access_log_lines_dropped_total";

/// Where an access log is written.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Destination {
    Stdout,
    File(PathBuf),
}

/// The open access logs of this process. One thread writes each destination, even if several
/// *stages* (instances of APIs, such as `chat/prod`) share it.
pub struct AccessLogs {
    open: Mutex<BTreeMap<Destination, Arc<AccessLog>>>,
    /// Counts the lines that were written.
    written: Counter,
}

/// A handle for writing to a destination.
pub struct AccessLog {
    output: LogOutput,
    lines: LineSender,
}

/// An access log in a file, as its thread writes it.
struct LogFile {
    path: PathBuf,
    /// The open file. `None` before the first write, and after a failed one.
    file: Option<File>,
    /// True after an error was logged, until a write succeeds.
    is_failing: bool,
}

impl AccessLogs {
    pub(crate) fn new(registry: &mut Registry) -> AccessLogs {
        let written =
            registry.counter("posthorn_access_log_lines_total", "Access log lines written.");
        // Only register this metric. The queue looks it up by name when it drops a line.
        drop(registry.counter(
            DROPPED,
            "Access log lines dropped because the queue was full or writing failed.",
        ));
        AccessLogs { open: Mutex::default(), written }
    }

    /// Returns the log for a destination, and starts it if necessary. Also closes the logs that are
    /// no longer used.
    pub fn open(&self, destination: &Destination) -> Arc<AccessLog> {
        let mut open = self.open.lock();
        // A log without other handles belongs to a configuration that is no longer used, so close
        // it. But keep it while lines still wait for a blocked destination. Otherwise each reload
        // could add another queue for that destination.
        open.retain(|other, log| {
            other == destination || Arc::strong_count(log) > 1 || log.lines.is_waiting()
        });

        let log = open
            .entry(destination.clone())
            .or_insert_with(|| Arc::new(AccessLog::start(destination, self.written.clone())));
        log.clone()
    }

    /// Waits until the queued lines of all files are written, or until a timeout.
    pub fn flush(&self) {
        let deadline = Instant::now() + FLUSH_TIMEOUT;
        let mut files = self.open.lock().clone();
        // The process flushes standard output when it exits.
        files.remove(&Destination::Stdout);
        for log in files.values() {
            log.output.flush(deadline);
        }
    }
}

impl AccessLog {
    /// Starts writing to a destination. If its thread cannot start, the log drops all lines.
    fn start(destination: &Destination, written: Counter) -> AccessLog {
        let output = match destination {
            Destination::Stdout => Streams::start().map(|(streams, _)| streams.stdout.clone()),
            Destination::File(path) => {
                let file = LogFile { path: path.clone(), file: None, is_failing: false };
                LogOutput::start("access-log", file)
            }
        };
        let output = output.unwrap_or_else(|error| {
            warn!(%error, "cannot start an access log's thread; dropping its lines");
            LogOutput::closed()
        });
        AccessLog { lines: output.sender(QUEUE_BYTES_MAX, written, DROPPED), output }
    }

    /// Queues a line, or drops it.
    pub fn write(&self, line: String) {
        self.lines.send((line + "\n").into());
    }
}

impl LogSink for LogFile {
    const BATCH_BYTES_MAX: usize = 64 * 1024;

    fn write(&mut self, lines: &[u8]) -> io::Result<()> {
        let written = self.append(lines);
        if let Err(error) = &written
            && !self.is_failing
        {
            warn!(destination = ?self.path, %error, "cannot write an access log");
        }
        self.is_failing = written.is_err();
        written
    }
}

impl LogFile {
    /// Appends to the file. Opens it first if it is not open, or if the path now refers to another
    /// file.
    fn append(&mut self, lines: &[u8]) -> io::Result<()> {
        let mut file = match self.file.take().filter(|file| is_at(file, &self.path)) {
            Some(file) => file,
            None => OpenOptions::new().create(true).append(true).open(&self.path)?,
        };
        file.write_all(lines)?;
        self.file = Some(file);
        Ok(())
    }
}

/// Whether a path still refers to this file.
fn is_at(file: &File, path: &Path) -> bool {
    let identity = |metadata: Metadata| (metadata.dev(), metadata.ino());
    match (file.metadata(), std::fs::metadata(path)) {
        (Ok(open), Ok(at_path)) => identity(open) == identity(at_path),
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
}
