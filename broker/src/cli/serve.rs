//! `posthorn serve`: runs one node, and handles its signals.
//!
//! SIGHUP reloads definitions and certificates. The first SIGINT or SIGTERM begins a *drain* (a
//! graceful shutdown), and the second ends the process at once.

use std::path::Path;

use posthorn_base::draining::Draining;
use posthorn_config::Config;
use posthorn_fabric::{FabricError, ProtocolVersions};
use posthorn_telemetry::start_log;
use tokio::io::AsyncReadExt as _;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{oneshot, watch};
use tracing::{error, info, warn};

use crate::cli::{Exit, print};
use crate::node::{Node, NodeError};

/// Loads the configuration at `path`, and runs the node until it stops.
///
/// With `end_with_stdin`, the node also stops when standard input is closed. A parent process that
/// has started a whole cluster uses this, so that all nodes end with it.
pub(super) async fn serve(
    path: &Path,
    versions: ProtocolVersions,
    end_with_stdin: bool,
) -> Result<(), Exit> {
    // Install the signal handlers first. If this is a container's first process, the kernel drops
    // signals that have no handler.
    let hangups = watch_hangups();
    let drain_sender = watch_terminations(end_with_stdin);

    let config = Config::load_or_fall_back(path).map_err(|errors| print::config_errors(&errors))?;
    let _log = start_log(&config.log)
        .map_err(|error| print::fail(Exit::Usage, &format!("{}: {error}", path.display()), None))?;

    for warning in &config.warnings {
        warn!("{warning}");
    }
    if let Some(error) = &config.fallback_cause {
        error!(%error, "the configuration is invalid: starting with the previous definitions");
    }

    Box::pin(run(config, versions, hangups, drain_sender)).await.map_err(|error| {
        print::failure(&error.to_string(), None);
        match error {
            NodeError::Listen { .. } | NodeError::Fabric(FabricError::Listen { .. }) => {
                Exit::Unavailable
            }
            NodeError::Fabric(_) | NodeError::Tls { .. } => Exit::Usage,
            NodeError::Store(_) => Exit::Store,
            NodeError::Incompatible(_) => Exit::Incompatible,
            NodeError::Removed => Exit::Removed,
            NodeError::Raft(_) | NodeError::Metrics(_) | NodeError::Tracing(_) => Exit::Failed,
        }
    })
}

/// Starts and runs the node. Once it has started, `drain_sender` gives the signal handlers the
/// handle with which they begin a drain.
async fn run(
    config: Config,
    versions: ProtocolVersions,
    hangups: watch::Receiver<()>,
    drain_sender: oneshot::Sender<Draining>,
) -> Result<(), NodeError> {
    let node = Node::start(config, versions).await?;
    let listening = node.listening();
    // Send the handle before printing the line `listening …`. A parent process takes that line as
    // the sign that a signal now starts a drain.
    if drain_sender.send(node.draining().clone()).is_err() {
        warn!("cannot handle signals: SIGINT and SIGTERM do not shut this node down gracefully");
    }
    let _ = print::line(&format!(
        "listening edge={} api={} admin={} fabric={}",
        listening.edge, listening.api, listening.admin, listening.fabric
    ));
    Box::pin(node.run(hangups)).await
}

/// Returns a channel that changes with each SIGHUP, which requests a reload of definitions and
/// certificates.
fn watch_hangups() -> watch::Receiver<()> {
    let (sender, receiver) = watch::channel(());
    match signal(SignalKind::hangup()) {
        Ok(mut signals) => {
            tokio::spawn(async move {
                while signals.recv().await.is_some() {
                    sender.send_replace(());
                }
            });
        }
        Err(error) => warn!(%error, "cannot handle SIGHUP"),
    }
    receiver
}

/// Handles SIGINT and SIGTERM. Once the node has started, send its drain handle to the returned
/// channel. Sending fails if the signals cannot be handled.
fn watch_terminations(end_with_stdin: bool) -> oneshot::Sender<Draining> {
    let (sender, drain_receiver) = oneshot::channel();
    let signals = (signal(SignalKind::interrupt()), signal(SignalKind::terminate()));
    if let (Ok(interrupt), Ok(terminate)) = signals {
        tokio::spawn(end_on_signals(interrupt, terminate, drain_receiver, end_with_stdin));
    }
    sender
}

/// Begins a drain at the first signal, and ends the process at the second. A node that is still
/// starting has nothing to drain, so the first signal ends it.
async fn end_on_signals(
    mut interrupt: Signal,
    mut terminate: Signal,
    drain_receiver: oneshot::Receiver<Draining>,
    end_with_stdin: bool,
) {
    let draining = tokio::select! {
        biased;
        Ok(draining) = drain_receiver => Some(draining),
        _ = interrupt.recv() => None,
        _ = terminate.recv() => None,
    };
    let Some(draining) = draining else {
        info!("received a signal during the start: exiting");
        Exit::Success.exit_now();
    };

    let parent_exit = async {
        if end_with_stdin {
            wait_for_stdin_to_close().await;
        } else {
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        _ = interrupt.recv() => info!("received SIGINT: shutting down"),
        _ = terminate.recv() => info!("received SIGTERM: shutting down"),
        () = parent_exit => {
            info!("standard input was closed: shutting down with the cluster");
            draining.begin_with_cluster();
            // Ctrl-C reaches the parent and this process, and the parent may exit first. So the
            // next signal counts as the first one, and does not end the process.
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
    Exit::Failed.exit_now();
}

/// Reads and discards standard input, and returns when it is closed.
async fn wait_for_stdin_to_close() {
    let mut stdin = tokio::io::stdin();
    let mut discarded = [0; 64];
    while !matches!(stdin.read(&mut discarded).await, Ok(0) | Err(_)) {}
}
