//! `posthorn serve` and `posthorn check`.

use std::fmt::Write as _;
use std::path::Path;
use std::sync::Arc;

use posthorn_base::draining::Draining;
use posthorn_base::old_names;
use posthorn_config::cell::{CellSettings, OtherCell};
use posthorn_config::{self as config, Config, ConfigError, ConfigErrors};
use posthorn_fabric::ProtocolVersions;
use posthorn_runtime::telemetry::{check_log, start_log};
use serde_json::{Value, json};
use tokio::io::AsyncReadExt as _;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tracing::{error, info, warn};

use crate::cli::{Exit, print};
use crate::node::{Node, NodeError};

/// The result of checking a valid file.
#[derive(Default)]
struct Checked {
    warnings: Vec<ConfigError>,
    /// None for a file that has only APIs, because the digest covers all files of a node.
    digest: Option<String>,
    cell: Option<Arc<CellSettings>>,
}

pub(super) fn check(path: &Path, is_json: bool) -> Exit {
    let checked = match config::check_api_file(path) {
        Some(checked) => checked.map(|warnings| Checked { warnings, ..Checked::default() }),
        None => check_node(path),
    };
    let (Checked { warnings, digest, cell }, errors) = match checked {
        Ok(checked) => (checked, ConfigErrors(Vec::new())),
        Err(errors) => (Checked::default(), errors),
    };
    let is_good = errors.0.is_empty();
    for warning in &warnings {
        print::warning(&warning.to_string());
    }
    let printed = match (is_good, is_json) {
        (_, true) => {
            let mut checked = json!({
                "file": path,
                "good": is_good,
                "errors": as_json(&errors.0),
                "warnings": as_json(&warnings),
                "definitions_digest": digest,
            });
            if let Some(cell) = &cell {
                checked["cell"] = cell.id.number().into();
                checked["other_cells"] = other_cells_json(cell);
            }
            let first_error = errors.0.first().map(ToString::to_string);
            print::json(&old_names::with_check_keys(checked, first_error))
        }
        (true, false) => {
            let digest = digest.map(|digest| format!("definitions: {digest}\n"));
            let cells = cell.as_deref().map(cells_text).unwrap_or_default();
            print::line(&format!("{cells}{}{}: valid", digest.unwrap_or_default(), path.display()))
        }
        (false, false) => Ok(()),
    };
    if !is_good {
        print::config_errors(&errors);
        return Exit::Usage;
    }
    printed.err().unwrap_or(Exit::Success)
}

fn check_node(path: &Path) -> Result<Checked, ConfigErrors> {
    let config = Config::load(path)?;
    let finding = |key: &str, rule| ConfigError {
        file: path.to_owned(),
        place: None,
        key: key.to_owned(),
        rule,
    };
    check_log(&config.log).map_err(|error| ConfigErrors(vec![finding("", error.to_string())]))?;
    let checked = Node::check(&config);
    let checked = checked.map_err(|error| ConfigErrors(vec![finding("", error.to_string())]))?;
    let of_certificates = checked.into_iter().map(|warning| finding(warning.section, warning.rule));
    Ok(Checked {
        digest: Some(config.definitions.digest.clone()),
        cell: config.cell,
        warnings: config.warnings.into_iter().chain(of_certificates).collect(),
    })
}

fn cells_text(cell: &CellSettings) -> String {
    let mut text = format!("cell {}: this cluster\n", cell.id);
    for (id, other) in &cell.others {
        // A string has room.
        let _ = match other {
            OtherCell::At(url) => writeln!(text, "cell {id}: at {url}"),
            OtherCell::Retired => {
                writeln!(text, "cell {id}: retired, so its connections count as gone")
            }
        };
    }
    text
}

fn other_cells_json(cell: &CellSettings) -> Value {
    let others = cell.others.iter().map(|(id, other)| match other {
        OtherCell::At(url) => {
            json!({ "cell": id.number(), "url": url.to_string(), "is_retired": false })
        }
        OtherCell::Retired => json!({ "cell": id.number(), "url": null, "is_retired": true }),
    });
    others.collect()
}

fn as_json(findings: &[ConfigError]) -> Value {
    let finding = |ConfigError { file, place, key, rule }: &ConfigError| {
        let (line, column) = place.unzip();
        json!({ "file": file, "line": line, "column": column, "key": key, "rule": rule })
    };
    findings.iter().map(finding).collect()
}

pub(super) async fn serve(path: &Path, versions: ProtocolVersions, end_with_stdin: bool) -> Exit {
    let config = match Config::load_or_fall_back(path) {
        Ok(config) => config,
        Err(errors) => {
            print::config_errors(&errors);
            return Exit::Usage;
        }
    };
    let _log = match start_log(&config.log) {
        Ok(log) => log,
        Err(error) => {
            print::failure(&format!("{}: {error}", path.display()), None);
            return Exit::Usage;
        }
    };
    for warning in &config.warnings {
        warn!("{warning}");
    }
    if let Some(error) = &config.fallback_cause {
        error!(%error, "the configuration is invalid: starting with the previous definitions");
    }
    match run(config, versions, end_with_stdin).await {
        Ok(()) => Exit::Success,
        Err(error) => {
            print::failure(&error.to_string(), None);
            match error {
                NodeError::Listen { .. } => Exit::Unavailable,
                NodeError::Fabric(_) | NodeError::Tls { .. } => Exit::Usage,
                NodeError::Store(_) => Exit::Store,
                NodeError::Incompatible(_) => Exit::Incompatible,
                NodeError::Removed => Exit::Removed,
                NodeError::Raft(_) | NodeError::Metrics(_) | NodeError::Tracing(_) => Exit::Failed,
            }
        }
    }
}

async fn run(
    config: Config,
    versions: ProtocolVersions,
    end_with_stdin: bool,
) -> Result<(), NodeError> {
    let hangups = watch_hangups();
    let node = Node::start(config, versions).await?;
    let listening = node.listening();
    // Install the handlers first: the output below shows the parent process that the node is ready.
    let signals = (signal(SignalKind::interrupt()), signal(SignalKind::terminate()));
    if let (Ok(interrupt), Ok(terminate)) = signals {
        let draining = node.draining().clone();
        tokio::spawn(end_on_signals(interrupt, terminate, draining, end_with_stdin));
    } else {
        warn!("cannot handle signals: SIGINT and SIGTERM do not shut this node down gracefully");
    }
    let _ = print::line(&format!(
        "listening edge={} api={} admin={} fabric={}",
        listening.edge, listening.api, listening.admin, listening.fabric
    ));
    Box::pin(node.run(hangups)).await
}

/// SIGHUP requests a reload of definitions and certificates.
fn watch_hangups() -> watch::Receiver<()> {
    let (hangup, hangups) = watch::channel(());
    match signal(SignalKind::hangup()) {
        Ok(mut signals) => drop(tokio::spawn(async move {
            while signals.recv().await.is_some() {
                hangup.send_replace(());
            }
        })),
        Err(error) => warn!(%error, "cannot handle SIGHUP"),
    }
    hangups
}

/// The first signal starts a graceful shutdown, the second ends the process at once.
async fn end_on_signals(
    mut interrupt: Signal,
    mut terminate: Signal,
    draining: Draining,
    end_with_stdin: bool,
) {
    let parent = async {
        match end_with_stdin {
            true => drain_stdin().await,
            false => std::future::pending().await,
        }
    };
    tokio::select! {
        _ = interrupt.recv() => info!("received SIGINT: shutting down"),
        _ = terminate.recv() => info!("received SIGTERM: shutting down"),
        () = parent => {
            info!("standard input was closed: shutting down with the cluster");
            draining.begin_with_cluster();
            // Ctrl-C reaches the parent and this process. If its signal arrives after the parent
            // has exited, it does not count as a second request.
            tokio::select! {
                _ = interrupt.recv() => (),
                _ = terminate.recv() => (),
            }
        }
    }
    draining.begin();
    tokio::select! {
        _ = interrupt.recv() => (),
        _ = terminate.recv() => (),
    }
    warn!("received a second signal: exiting immediately");
    Exit::Failed.now();
}

/// Returns when standard input is closed.
async fn drain_stdin() {
    let (mut stdin, mut scrap) = (tokio::io::stdin(), [0; 64]);
    while !matches!(stdin.read(&mut scrap).await, Ok(0) | Err(_)) {}
}
