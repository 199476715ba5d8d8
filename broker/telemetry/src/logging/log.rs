//! The log: one line per event on standard error, as text or as JSON.

use std::fmt::{self, Write as _};
use std::sync::OnceLock;

use posthorn_config::node::{LogFormat, LogSettings};
use tracing::Subscriber;
use tracing::field::Field;
use tracing_subscriber::field::MakeExt as _;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::format::{Writer, debug_fn};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, reload};

use crate::logging::log_limit::{LogIntervals, LogLimit};
use crate::logging::streams::{LogWriter, Streams, StreamsGuard};

/// The function that replaces the filter of the process's log. It is set when the log starts.
static SET_FILTER: OnceLock<SetFilter> = OnceLock::new();

type SetFilter = Box<dyn Fn(EnvFilter) -> Result<(), reload::Error> + Send + Sync>;

/// Why the log cannot be started or reloaded.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    #[error("log.filter: {0}")]
    Filter(#[from] tracing_subscriber::filter::ParseError),
    #[error("log.filter: {0}")]
    Reload(#[from] reload::Error),
    #[error("the log was already started")]
    Started(#[from] tracing_subscriber::util::TryInitError),
    #[error("cannot start the log's thread: {0}")]
    Thread(#[from] std::io::Error),
}

/// A guard for the process's log. When dropped, it logs how many lines the rate limit has omitted
/// since its last report, and then writes the queued lines.
pub struct LogGuard {
    _intervals: LogIntervals,
    _streams: StreamsGuard,
}

/// Starts the log of this process. Call this once, and keep the guard until the process ends.
pub fn start_log(settings: &LogSettings) -> Result<LogGuard, LogError> {
    let filter = parse_filter(&settings.filter)?;
    let limit = LogLimit::default();
    let (streams, guard) = Streams::start()?;
    match settings.format {
        LogFormat::Text => {
            text_subscriber(filter, LogWriter(streams)).with(limit.clone()).try_init()?;
        }
        LogFormat::Json => {
            json_subscriber(filter, LogWriter(streams)).with(limit.clone()).try_init()?;
        }
    }
    Ok(LogGuard { _intervals: limit.start()?, _streams: guard })
}

/// Replaces the filter, if the log was started. The format stays.
pub fn reload_log(settings: &LogSettings) -> Result<(), LogError> {
    let filter = parse_filter(&settings.filter)?;
    if let Some(set_filter) = SET_FILTER.get() {
        set_filter(filter)?;
    }
    Ok(())
}

/// Validates the settings without starting the log.
pub fn check_log(settings: &LogSettings) -> Result<(), LogError> {
    parse_filter(&settings.filter)?;
    Ok(())
}

/// Parses the `configured` filter, and adds two defaults that it can override.
///
/// The first default suppresses rustls's warnings. Other machines cause them, for example with an
/// IP address as the server name, so anyone could fill the log. The second default enables the
/// audit log, so that only a filter that names it turns it off.
fn parse_filter(configured: &str) -> Result<EnvFilter, tracing_subscriber::filter::ParseError> {
    EnvFilter::try_new(format!("rustls=error,audit=info,{configured}"))
}

/// Returns a subscriber that writes lines of text to `output`.
fn text_subscriber<W>(filter: EnvFilter, output: W) -> impl Subscriber + Send + Sync
where
    W: for<'w> MakeWriter<'w> + Send + Sync + 'static,
{
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(output)
        .with_ansi(false)
        .fmt_fields(debug_fn(write_field).delimited(" "))
        .with_filter_reloading();
    allow_reloads(builder.reload_handle());
    builder.finish()
}

/// Returns a subscriber that writes lines of JSON to `output`.
fn json_subscriber<W>(filter: EnvFilter, output: W) -> impl Subscriber + Send + Sync
where
    W: for<'w> MakeWriter<'w> + Send + Sync + 'static,
{
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(output)
        .json()
        .flatten_event(true)
        .with_filter_reloading();
    allow_reloads(builder.reload_handle());
    builder.finish()
}

/// Stores the handle through which [`reload_log`] replaces the filter.
fn allow_reloads<S: 'static>(handle: reload::Handle<EnvFilter, S>) {
    SET_FILTER.get_or_init(|| Box::new(move |filter| handle.reload(filter)));
}

/// Writes one field of a text line. Escapes control characters, so that text from backends and
/// clients cannot forge log lines or control a terminal.
fn write_field(writer: &mut Writer<'_>, field: &Field, value: &dyn fmt::Debug) -> fmt::Result {
    match field.name() {
        "message" => write!(Escaped(writer), "{value:?}"),
        name => {
            write!(writer, "{name}=")?;
            write!(Escaped(writer), "{value:?}")
        }
    }
}

/// A writer that escapes control characters.
struct Escaped<'a, 'w>(&'a mut Writer<'w>);

impl fmt::Write for Escaped<'_, '_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for piece in text.split_inclusive(char::is_control) {
            match piece.chars().next_back().filter(|last| last.is_control()) {
                Some(control) => {
                    self.0.write_str(&piece[..piece.len() - control.len_utf8()])?;
                    write!(self.0, "{}", control.escape_default())?;
                }
                None => self.0.write_str(piece)?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Seek as _};
    use std::sync::Arc;

    use super::*;

    #[test]
    fn only_a_filter_that_names_the_audit_log_turns_it_off() {
        for (written, lines) in [("error", 1), ("off", 1), ("info,audit=off", 0), ("audit=warn", 0)]
        {
            let file = tempfile::NamedTempFile::new().unwrap();
            let subscriber =
                json_subscriber(parse_filter(written).unwrap(), file.reopen().unwrap());
            tracing::subscriber::with_default(
                subscriber,
                || tracing::info!(target: "audit", "closed"),
            );
            assert_eq!(std::fs::read_to_string(&file).unwrap().lines().count(), lines, "{written}");
        }
    }

    #[test]
    fn text_from_backends_cannot_forge_log_lines() {
        let file = Arc::new(tempfile::tempfile().unwrap());
        let subscriber = text_subscriber(parse_filter("info").unwrap(), file.clone());
        tracing::subscriber::with_default(subscriber, || {
            let error = "boom\n2026-01-01T00:00:00Z  INFO posthorn: all is well\u{1b}[2J\u{9b}é";
            tracing::warn!(api = "chat", %error, "an integration {}", "failed\r\n");
            tracing::warn!(target: "rustls::msgs::handshake", "Illegal SNI extension");
        });
        let mut log = String::new();
        (&*file).rewind().unwrap();
        (&*file).read_to_string(&mut log).unwrap();
        assert_eq!(log.lines().count(), 1, "{log}");
        let expected = "WARN posthorn_telemetry::logging::log::tests: an integration failed\\r\\n api=\"chat\" \
            error=boom\\n2026-01-01T00:00:00Z  INFO posthorn: all is well\\u{1b}[2J\\u{9b}é\n";
        assert!(log.ends_with(expected), "{log}");
    }
}
