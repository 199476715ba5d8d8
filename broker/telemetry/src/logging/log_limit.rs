//! Limits how often the same line is logged, so that no client, caller or peer can fill the log.
//! Lines count as the same if they have the same *kind*, and they are counted in *intervals* of ten
//! seconds.
//!
//! Invariants:
//!
//! * Within an interval, at most [`LINES_MAX`] lines of a kind are written. At its end, one more
//!   line reports how many were omitted.
//! * A kind is a place in the code plus configured names, such as an API and a route. Input from
//!   clients, callers or peers never creates a kind. Besides one kind for each place in the code,
//!   there are at most [`KINDS_MAX`].
//! * Lines with the levels DEBUG and TRACE are not limited. Nor is the audit log, because only
//!   authenticated callers can add to it.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use parking_lot::Mutex;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber, warn};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

use crate::registry::metric_registry::Registry;

/// The target of the audit log.
pub const AUDIT: &str = "audit";

const INTERVAL: Duration = Duration::from_secs(10);
/// The number of lines of one kind that are written in an interval.
const LINES_MAX: u64 = 10;
/// The number of kinds in an interval, beyond which new lines are distinguished only by their place
/// in the code.
const KINDS_MAX: usize = 1024;

/// The fields that distinguish kinds: configured names, members of the cluster, and the code
/// location of lines from libraries.
const SUBJECT_FIELDS: &[&str] = &[
    "api",
    "stage",
    "route",
    "name",
    "caller",
    "asked_by",
    "node",
    "member",
    "run",
    "step",
    "log.target",
    "log.line",
];

/// The name of the metric that counts omitted lines.
const OMITTED_LINES_METRIC: &str = "posthorn_log_lines_left_out_total";

/// A `tracing` layer that suppresses lines beyond the limit. It wraps the layers that write lines.
#[derive(Clone, Default)]
pub(crate) struct LogLimit {
    interval: Arc<Mutex<IntervalCounts>>,
}

/// A guard for the thread that ends the intervals. Dropping it stops the thread, and ends the last
/// interval.
pub(crate) struct LogIntervals {
    limit: LogLimit,
    /// Nothing is ever sent. Dropping the sender wakes the thread, which then ends.
    _stop: SyncSender<()>,
}

/// The counts of the lines in the current interval.
#[derive(Debug, Default)]
struct IntervalCounts {
    kinds: BTreeMap<LineKind, LineCount>,
}

/// Identifies the lines that count as the same.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct LineKind {
    /// The name of the `tracing` event, which by default is its place in the code.
    callsite: &'static str,
    /// The line's fields that are among [`SUBJECT_FIELDS`], as text.
    subject: String,
}

/// The number of lines of one kind, including those that were omitted.
#[derive(Debug)]
struct LineCount {
    /// The message of the first line.
    message: String,
    count: u64,
}

/// Omitted lines of one kind.
#[derive(Debug, PartialEq, Eq)]
struct OmittedLines {
    count: u64,
    /// The message and the subject that the lines have in common.
    like: String,
}

/// Registers the metric of this module.
pub(crate) fn describe(registry: &mut Registry) {
    // The handle is looked up when needed, which is rare.
    drop(registry.counter(
        OMITTED_LINES_METRIC,
        "Lines omitted from the node's log because similar lines were too frequent.",
    ));
}

impl LogLimit {
    /// Starts the thread that ends each interval. It runs until the returned guard is dropped.
    pub(crate) fn start(&self) -> std::io::Result<LogIntervals> {
        let (stop, stopped) = sync_channel(0);
        let limit = self.clone();
        let thread = std::thread::Builder::new().name("log-limit".to_owned());
        thread.spawn(move || {
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                limit.end_interval();
            }
        })?;
        Ok(LogIntervals { limit: self.clone(), _stop: stop })
    }

    /// Starts the next interval, and logs how many lines of each kind were omitted.
    fn end_interval(&self) {
        let omitted = self.interval.lock().end();
        for OmittedLines { count, like } in omitted {
            metrics::counter!(OMITTED_LINES_METRIC).increment(count);
            warn!(left_out = count, %like, "similar log lines were omitted");
        }
    }
}

impl Drop for LogIntervals {
    fn drop(&mut self) {
        self.limit.end_interval();
    }
}

impl<S: Subscriber> Layer<S> for LogLimit {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let metadata = event.metadata();
        // Debug lines, the audit log and this module's own reports are never limited.
        if *metadata.level() > Level::INFO || [module_path!(), AUDIT].contains(&metadata.target()) {
            return true;
        }

        let mut subject = FieldCollector { names: SUBJECT_FIELDS, text: String::new() };
        event.record(&mut subject);
        let kind = LineKind { callsite: metadata.name(), subject: subject.text };
        self.interval.lock().admit(kind, || {
            let mut message = FieldCollector { names: &["message"], text: String::new() };
            event.record(&mut message);
            message.text
        })
    }
}

impl IntervalCounts {
    /// Counts a line, and returns whether to write it. `message` is called only for the first line
    /// of a kind.
    fn admit(&mut self, kind: LineKind, message: impl FnOnce() -> String) -> bool {
        // When there are too many kinds, a new one is identified only by its place in the code.
        let kind = if self.kinds.contains_key(&kind) || self.kinds.len() < KINDS_MAX {
            kind
        } else {
            LineKind { subject: String::new(), ..kind }
        };
        let lines =
            self.kinds.entry(kind).or_insert_with(|| LineCount { message: message(), count: 0 });
        lines.count += 1;
        lines.count <= LINES_MAX
    }

    /// Starts the next interval. Returns the lines omitted in this one.
    fn end(&mut self) -> Vec<OmittedLines> {
        let mut omitted = Vec::new();
        for (kind, LineCount { message, count }) in std::mem::take(&mut self.kinds) {
            if count > LINES_MAX {
                omitted
                    .push(OmittedLines { count: count - LINES_MAX, like: message + &kind.subject });
            }
        }
        omitted
    }
}

/// Collects the fields of an event that have one of these `names`, as text.
struct FieldCollector {
    names: &'static [&'static str],
    text: String,
}

impl Visit for FieldCollector {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if self.names.contains(&field.name()) {
            // Writing to a string cannot fail.
            let _ = match field.name() {
                "message" => write!(self.text, "{value:?}"),
                name => write!(self.text, " {name}={value:?}"),
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_lines_of_a_kind_are_written_and_the_rest_is_counted() {
        let mut interval = IntervalCounts::default();
        let mut log = |subject: &str, lines| {
            let message = || "it failed".to_owned();
            (0..lines).filter(|_| interval.admit(kind("a.rs:1", subject), message)).count()
        };
        assert_eq!(log(" api=chat", 1_000), 10);
        assert_eq!(log(" api=shop", 10), 10, "another subject has its own lines");
        let left_out = OmittedLines { count: 990, like: "it failed api=chat".to_owned() };
        assert_eq!(interval.end(), [left_out]);
        assert!(
            interval.admit(kind("a.rs:1", " api=chat"), String::new),
            "a new interval has begun"
        );
        assert_eq!(interval.end(), []);
    }

    #[test]
    fn the_number_of_kinds_is_limited() {
        let mut interval = IntervalCounts::default();
        let subjects = (0..3 * KINDS_MAX).map(|number| number.to_string());
        let written = subjects.filter(|subject| interval.admit(kind("a", subject), String::new));
        assert_eq!(written.count(), KINDS_MAX + 10);
        assert_eq!(interval.kinds.len(), KINDS_MAX + 1);
        assert!(interval.admit(kind("b", "1"), String::new), "another place is not affected");
    }

    #[test]
    fn fields_with_input_from_clients_create_no_new_kind() {
        let limit = LogLimit::default();
        let subscriber = tracing_subscriber::layer::SubscriberExt::with(
            tracing_subscriber::registry(),
            limit.clone(),
        );
        tracing::subscriber::with_default(subscriber, || {
            for request in 0..100 {
                tracing::info!(api = "chat", request, "it failed");
                tracing::debug!(api = "chat", request, "a detail");
            }
        });
        let left_out = OmittedLines { count: 90, like: "it failed api=\"chat\"".to_owned() };
        assert_eq!(limit.interval.lock().end(), [left_out]);
    }

    fn kind(callsite: &'static str, subject: &str) -> LineKind {
        LineKind { callsite, subject: subject.to_owned() }
    }
}
