//! A queue of lines, and the thread that writes them to a file or a standard stream.
//!
//! `tracing_appender::non_blocking` would not do. It limits lines instead of bytes, has one limit
//! for all senders, and does not count the lines that a full disk loses. So a flood of rejected
//! calls could displace the audit log's other lines.
//!
//! Invariants:
//!
//! * Only that thread waits for the destination. Lines that do not fit into the queue, or that
//!   cannot be written, are dropped and counted.
//! * Each [`LineSender`] has its own part of the queue, so one kind of line cannot displace
//!   another.
//! * Lines keep their order, also between senders.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use metrics::Counter;

/// The memory of a queued line besides its text.
const LINE_OVERHEAD_BYTES: usize = 64;
/// How long the thread sleeps after it has emptied its queue. The lines that arrive meanwhile share
/// one write, and need not wake the thread.
const WRITE_PAUSE: Duration = Duration::from_millis(2);

/// A destination whose writes may block.
pub(crate) trait LogSink: Send + 'static {
    /// The maximum size of one write, unless a single line is longer.
    const BATCH_BYTES_MAX: usize;

    /// Writes one or more whole lines.
    fn write(&mut self, lines: &[u8]) -> io::Result<()>;

    /// Called when the queue is empty, and the last write has succeeded.
    fn on_caught_up(&mut self) {}
}

/// A handle to the thread that writes to one destination. The thread ends when all clones and
/// senders are dropped.
#[derive(Clone)]
pub(crate) struct LogOutput {
    entries: Sender<OutputEntry>,
}

/// Queues one kind of line.
pub(crate) struct LineSender {
    entries: Sender<OutputEntry>,
    budget: Arc<LineBudget>,
}

/// The part of the queue that one [`LineSender`] may use, and the counts of its lines.
struct LineBudget {
    /// The memory of the sender's lines that are not yet written or dropped.
    bytes: AtomicUsize,
    bytes_max: usize,
    written: Counter,
    /// The metric for dropped lines. It is a name instead of a handle, because the log starts
    /// before the metrics.
    dropped_metric: &'static str,
    /// The number of dropped lines since the last [`LineSender::take_dropped`].
    dropped: AtomicU64,
}

/// An item in the queue of an output's thread.
enum OutputEntry {
    Line(QueuedLine),
    /// A marker that the thread drops once all earlier lines are written. That wakes the caller of
    /// [`LogOutput::flush`].
    Flush {
        _done: Sender<()>,
    },
}

/// A line on its way to the destination. Dropping it returns its bytes to the budget, and counts it
/// as written or dropped.
struct QueuedLine {
    text: Vec<u8>,
    budget: Arc<LineBudget>,
    is_written: bool,
}

impl LogOutput {
    /// Starts a thread with this name, which writes to `sink`.
    pub(crate) fn start(name: &str, sink: impl LogSink) -> io::Result<LogOutput> {
        let (entries, queued) = channel();
        std::thread::Builder::new()
            .name(name.to_owned())
            .spawn(move || write_all(&queued, sink))?;
        Ok(LogOutput { entries })
    }

    /// Returns an output that drops all lines.
    pub(crate) fn closed() -> LogOutput {
        LogOutput { entries: channel().0 }
    }

    /// Returns a sender that may have `bytes_max` in the queue. It counts its lines in `written`,
    /// or in the metric named `dropped_metric`.
    pub(crate) fn sender(
        &self,
        bytes_max: usize,
        written: Counter,
        dropped_metric: &'static str,
    ) -> LineSender {
        let budget =
            LineBudget { bytes: 0.into(), bytes_max, written, dropped_metric, dropped: 0.into() };
        LineSender { entries: self.entries.clone(), budget: Arc::new(budget) }
    }

    /// Waits until the lines that are queued now are written, or until the deadline.
    pub(crate) fn flush(&self, deadline: Instant) {
        let (done, written) = channel();
        let flush = OutputEntry::Flush { _done: done };
        if self.entries.send(flush).is_ok() {
            let _ = written.recv_timeout(deadline.saturating_duration_since(Instant::now()));
        }
    }
}

impl LineSender {
    /// Queues a text that ends with a line break. Drops it if this sender's part of the queue is
    /// full.
    pub(crate) fn send(&self, text: Vec<u8>) {
        let line = QueuedLine { text, budget: self.budget.clone(), is_written: false };
        // Charge the line first. If it does not fit, dropping it returns the bytes and counts it.
        let queued = self.budget.bytes.fetch_add(line.bytes(), Ordering::Relaxed);
        if queued + line.bytes() <= self.budget.bytes_max {
            // Without a thread, the line counts as dropped.
            let _ = self.entries.send(OutputEntry::Line(line));
        }
    }

    /// Whether a line of this sender still waits for the destination.
    pub(crate) fn is_waiting(&self) -> bool {
        self.budget.bytes.load(Ordering::Relaxed) > 0
    }

    /// Returns the number of lines that were dropped since the last call.
    pub(crate) fn take_dropped(&self) -> u64 {
        self.budget.dropped.swap(0, Ordering::Relaxed)
    }
}

impl QueuedLine {
    fn bytes(&self) -> usize {
        self.text.capacity() + LINE_OVERHEAD_BYTES
    }
}

impl Drop for QueuedLine {
    fn drop(&mut self) {
        self.budget.bytes.fetch_sub(self.bytes(), Ordering::Relaxed);
        if self.is_written {
            self.budget.written.increment(1);
        } else {
            self.budget.dropped.fetch_add(1, Ordering::Relaxed);
            metrics::counter!(self.budget.dropped_metric).increment(1);
        }
    }
}

/// The loop of an output's thread: writes the queued lines to `sink` in batches, until all senders
/// are gone.
fn write_all<S: LogSink>(entries: &Receiver<OutputEntry>, mut sink: S) {
    let mut batch = Vec::new();
    let mut lines = Vec::new();
    while let Ok(first) = entries.recv() {
        let mut queued = std::iter::once(first).chain(entries.try_iter()).peekable();
        let mut last_write_succeeded = false;
        while let Some(entry) = queued.next() {
            // Dropping a flush marker wakes its caller. All lines before it have been written.
            let OutputEntry::Line(line) = entry else { continue };
            batch.extend_from_slice(&line.text);
            lines.push(line);

            // Keep collecting while the next entry is a line that fits into the batch.
            if let Some(OutputEntry::Line(next)) = queued.peek()
                && batch.len() + next.text.len() <= S::BATCH_BYTES_MAX
            {
                continue;
            }

            last_write_succeeded = sink.write(&batch).is_ok();
            batch.clear();
            for line in &mut lines {
                line.is_written = last_write_succeeded;
            }
            // Dropping the lines returns their budget, and counts them.
            lines.clear();
        }
        if last_write_succeeded {
            sink.on_caught_up();
        }
        std::thread::sleep(WRITE_PAUSE);
    }
}
