//! Standard output and standard error of a process that serves clients.
//!
//! The program that reads a stream may stall, and a `println!` would then block. So each stream has
//! a [`LogOutput`]: a bounded queue, and a thread that writes it. The log, access logs, panics and
//! the command's own messages all pass through these queues.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, Write as _};
use std::panic::PanicHookInfo;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use metrics::Counter;
use tracing::{Metadata, warn};
use tracing_subscriber::fmt::MakeWriter;

use crate::logging::log_limit::AUDIT;
use crate::logging::output::{LineSender, LogOutput, LogSink};
use crate::registry::metric_registry::Registry;

/// The name of the audit log's events for rejected calls.
pub const REJECTED_CALL: &str = "rejected call";

/// The limit for the queued lines of each kind, in bytes.
const BYTES_MAX: usize = 2 * 1024 * 1024;
/// The size up to which Linux does not interleave a write with those of other writers to the same
/// pipe.
const ATOMIC_WRITE_BYTES: usize = 4096;
/// How long an exit waits for the last lines.
pub(crate) const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a panic, or the message that a process has started, waits to be written.
const BRIEF_TIMEOUT: Duration = Duration::from_millis(250);

// The names of the metrics that count dropped lines.
const LOG_DROPPED: &str = "posthorn_log_lines_dropped_total";
const AUDIT_DROPPED: &str = "posthorn_audit_log_lines_dropped_total";

static STREAMS: OnceLock<Streams> = OnceLock::new();

/// The queues for standard output and standard error, with one sender for each kind of line.
pub struct Streams {
    pub(crate) stdout: LogOutput,
    stderr: LogOutput,
    /// The command's own messages on standard output.
    messages: LineSender,
    /// The command's own messages on standard error.
    errors: LineSender,
    panics: LineSender,
    log: LineSender,
    audit: LineSender,
    /// The audit lines of rejected calls. They have their own sender, so that a caller without
    /// permissions cannot displace the lines of calls that had an effect.
    rejected_calls: LineSender,
}

/// A guard that writes the last lines when it is dropped.
#[must_use]
pub struct StreamsGuard {
    /// Whether this guard has started the streams. Only that one flushes them.
    is_outermost: bool,
}

/// Passes the lines of the log to standard error.
pub(crate) struct LogWriter(pub(crate) &'static Streams);

/// Writes lines to standard output.
struct StandardOutput {
    /// True after an error was logged, until a write succeeds.
    is_failing: bool,
}

/// Writes lines to standard error.
struct StandardError;

/// Registers the metrics of this module. Their handles are looked up by name when needed.
pub(crate) fn register_metrics(registry: &mut Registry) {
    drop(registry.counter(
        LOG_DROPPED,
        "Lines of the node's log dropped because standard error was blocked, too slow or closed.",
    ));
    drop(registry.counter(
        AUDIT_DROPPED,
        "Lines of the audit log dropped because standard error was blocked, too slow or closed.",
    ));
}

impl Streams {
    /// Starts the threads, unless they run already. Keep the guard until the process ends.
    pub fn start() -> io::Result<(&'static Streams, StreamsGuard)> {
        if let Some(streams) = Streams::get() {
            return Ok((streams, StreamsGuard { is_outermost: false }));
        }

        let stdout = LogOutput::start("stdout", StandardOutput { is_failing: false })?;
        let stderr = LogOutput::start("stderr", StandardError)?;
        let sender = |output: &LogOutput, metric| output.sender(BYTES_MAX, Counter::noop(), metric);
        let streams = STREAMS.get_or_init(|| Streams {
            messages: sender(&stdout, LOG_DROPPED),
            errors: sender(&stderr, LOG_DROPPED),
            panics: sender(&stderr, LOG_DROPPED),
            log: sender(&stderr, LOG_DROPPED),
            audit: sender(&stderr, AUDIT_DROPPED),
            rejected_calls: sender(&stderr, AUDIT_DROPPED),
            stdout,
            stderr,
        });

        std::panic::set_hook(Box::new(move |panic| streams.on_panic(panic)));
        Ok((streams, StreamsGuard { is_outermost: true }))
    }

    /// Returns the streams, or `None` in a process that has not started them and writes its output
    /// directly.
    pub fn get() -> Option<&'static Streams> {
        STREAMS.get()
    }

    /// Queues whole lines for standard output. It blocks briefly, so that these lines appear before
    /// later log lines in a terminal. Because it blocks, only the main thread calls it.
    pub fn print(&self, lines: &str) {
        send_and_wait(&self.stdout, &self.messages, lines);
    }

    /// Queues whole lines for standard error.
    pub fn print_error(&self, lines: &str) {
        self.errors.send(lines.into());
    }

    /// Waits a limited time until all queued lines are written.
    pub fn flush(&self) {
        let deadline = Instant::now() + FLUSH_TIMEOUT;
        self.stdout.flush(deadline);
        self.stderr.flush(deadline);
    }

    /// Writes the message of a panic to standard error. Waits briefly for that, because an abort
    /// may follow.
    fn on_panic(&self, panic: &PanicHookInfo<'_>) {
        let thread = std::thread::current();
        let mut text = format!("thread '{}' {panic}\n", thread.name().unwrap_or("<unnamed>"));
        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            text += &format!("stack backtrace:\n{backtrace}\n");
        }
        send_and_wait(&self.stderr, &self.panics, &text);
    }

    /// Logs how many lines were dropped, to mark the gaps for those who read the log later.
    fn log_dropped(&self) {
        let dropped = self.audit.take_dropped() + self.rejected_calls.take_dropped();
        if dropped > 0 {
            warn!(target: AUDIT, dropped, "audit lines were dropped: standard error did not accept them");
        }
        let dropped = self.log.take_dropped() + self.panics.take_dropped();
        if dropped > 0 {
            warn!(dropped, "log lines were dropped: standard error did not accept them");
        }
    }
}

/// Queues lines, and waits briefly until they are written. If the reader stalls, only the first
/// call waits.
fn send_and_wait(output: &LogOutput, sender: &LineSender, lines: &str) {
    let is_stalled = sender.is_waiting();
    sender.send(lines.into());
    if !is_stalled {
        output.flush(Instant::now() + BRIEF_TIMEOUT);
    }
}

impl Drop for StreamsGuard {
    fn drop(&mut self) {
        if self.is_outermost
            && let Some(streams) = Streams::get()
        {
            streams.flush();
        }
    }
}

impl MakeWriter<'_> for LogWriter {
    type Writer = &'static LineSender;

    fn make_writer(&self) -> Self::Writer {
        &self.0.log
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> Self::Writer {
        match (event.target(), event.name()) {
            (AUDIT, REJECTED_CALL) => &self.0.rejected_calls,
            (AUDIT, _) => &self.0.audit,
            _ => &self.0.log,
        }
    }
}

impl io::Write for &LineSender {
    /// Queues one line. tracing-subscriber passes a whole line at once.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.send(line.to_vec());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A writer that waits while its stream is full, even if the parent process has made the stream
/// non-blocking.
struct Blocking<W>(W);

impl<W> Blocking<W> {
    const RETRY_INTERVAL: Duration = Duration::from_millis(5);

    /// Repeats `attempt` until it does not fail with `WouldBlock`.
    fn retry<T>(&mut self, attempt: impl Fn(&mut W) -> io::Result<T>) -> io::Result<T> {
        loop {
            match attempt(&mut self.0) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    std::thread::sleep(Self::RETRY_INTERVAL);
                }
                result => return result,
            }
        }
    }
}

impl<W: io::Write> io::Write for Blocking<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.retry(|stream| stream.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.retry(W::flush)
    }
}

impl LogSink for StandardOutput {
    const BATCH_BYTES_MAX: usize = ATOMIC_WRITE_BYTES;

    fn write(&mut self, lines: &[u8]) -> io::Result<()> {
        let mut stdout = Blocking(io::stdout().lock());
        let written = stdout.write_all(lines).and_then(|()| stdout.flush());
        if let Err(error) = &written
            && !self.is_failing
        {
            warn!(%error, "cannot write to standard output");
        }
        self.is_failing = written.is_err();
        written
    }
}

impl LogSink for StandardError {
    const BATCH_BYTES_MAX: usize = ATOMIC_WRITE_BYTES;

    fn write(&mut self, lines: &[u8]) -> io::Result<()> {
        Blocking(io::stderr()).write_all(lines)
    }

    fn on_caught_up(&mut self) {
        if let Some(streams) = Streams::get() {
            streams.log_dropped();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn a_full_stream_that_does_not_block_loses_nothing() {
        let (writer, mut reader) = UnixStream::pair().unwrap();
        writer.set_nonblocking(true).unwrap();
        let writing = std::thread::spawn(|| Blocking(writer).write_all(&vec![0; 4 << 20]));
        assert_eq!(io::copy(&mut reader, &mut io::sink()).unwrap(), 4 << 20);
        writing.join().unwrap().unwrap();
    }
}
