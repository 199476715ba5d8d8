//! Reloads the configuration and certificates when their files change, or on SIGHUP. If a file is
//! invalid, its previous version stays in use.
//!
//! Files are polled. Kubernetes replaces them by changing a symbolic link two directories up, which
//! a watch on the file does not notice.

mod certificates;
mod definitions;
mod undecided;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use posthorn_base::clock::epoch_ms;
use posthorn_config::Fingerprint;
use posthorn_engine::entry_points::Engine;
use posthorn_engine::operator::LoadedFiles;
use posthorn_telemetry::Reloaded;
use tokio::sync::watch;
use tracing::{error, info};

pub(crate) use crate::reload::certificates::{ListenerTls, expiry_warning};
pub(crate) use crate::reload::definitions::{
    ConfigReloader, ReloadTargets, cell_setup, save_definitions,
};
pub(crate) use crate::reload::undecided::follow_other_nodes;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Something built from files that can be reloaded.
pub(crate) trait Reload: Send + Sync + 'static {
    /// The name in log messages.
    fn name(&self) -> &'static str;
    /// All files and folders that it is built from.
    fn files(&self) -> Vec<PathBuf>;
    /// The fingerprint of these files, as the last load found them.
    fn loaded_fingerprint(&self) -> Fingerprint {
        Fingerprint::of(self.files())
    }

    /// Reads the files again. An invalid file changes nothing.
    fn reload(&self) -> ReloadOutcome;
    /// Shows operators what is in use, and the outcome of a reload if there was one.
    fn report(&self, outcome: Option<&ReloadOutcome>, reports: &ReloadReports);
}

/// How a reload has ended.
pub(crate) type ReloadOutcome = Result<(), ReloadRejection>;

/// Why some files were not applied.
pub(crate) struct ReloadRejection {
    /// The full error, for the log.
    error: String,
    /// The error for the node's status. It quotes nothing from the files.
    summary: String,
    /// The time at which the same files become valid, in seconds since 1970, if they are just not
    /// valid yet.
    valid_from_s: Option<u64>,
}

/// The places where operators see the results of reloads.
#[derive(Clone)]
pub(crate) struct ReloadReports {
    pub(crate) engine: Arc<Engine>,
    pub(crate) loaded_files: Arc<LoadedFiles>,
}

/// Something that is reloaded when its files change.
pub(crate) struct WatchedFiles {
    target: Arc<dyn Reload>,
    /// The files' fingerprint at the last reload.
    at_last_reload: Fingerprint,
    /// The files' fingerprint at the last poll.
    at_last_poll: Fingerprint,
    /// When to reload although no file has changed, in seconds since 1970.
    again_at_s: Option<u64>,
}

impl WatchedFiles {
    /// Starts to watch the files. Call this directly after loading them. It reads files, and may
    /// block for a moment.
    pub(crate) fn new(reload: Arc<dyn Reload>) -> WatchedFiles {
        let seen = reload.loaded_fingerprint();
        WatchedFiles {
            target: reload,
            at_last_poll: seen.clone(),
            at_last_reload: seen,
            again_at_s: None,
        }
    }

    /// Reloads whenever the files change. Never returns. `hangups` changes with each SIGHUP.
    pub(crate) async fn keep_fresh(
        mut self,
        mut hangups: watch::Receiver<()>,
        reports: ReloadReports,
    ) {
        self.target.report(None, &reports);
        loop {
            let is_requested = tokio::select! {
                Ok(()) = hangups.changed() => true,
                () = tokio::time::sleep(CHECK_INTERVAL) => false,
            };
            let polled = tokio::task::spawn_blocking(move || (self.poll(is_requested), self));
            // The task does not panic, so an error means that the runtime is stopping.
            let Ok((outcome, watched)) = polled.await else { return };
            self = watched;
            if outcome.is_some() {
                self.target.report(outcome.as_ref(), &reports);
            }
        }
    }

    /// Checks the files, and reloads them if they have changed or if `is_requested`. Returns `None`
    /// if there was no reason to reload.
    fn poll(&mut self, is_requested: bool) -> Option<ReloadOutcome> {
        let current = Fingerprint::of(self.target.files());
        // Wait until the files no longer change: several may be written one after the other.
        let has_settled = current == self.at_last_poll;
        self.at_last_poll = current;
        let is_due = self.again_at_s.is_some_and(|at_s| epoch_ms() / 1000 >= at_s);
        let is_needed =
            is_requested || (has_settled && (is_due || self.at_last_poll != self.at_last_reload));
        if !is_needed {
            return None;
        }

        let name = self.target.name();
        let outcome = self.target.reload();
        self.again_at_s = outcome.as_ref().err().and_then(|rejection| rejection.valid_from_s);
        // The new content may refer to other files, so take the list from the reload. But keep the
        // digests from before the reload, so that a change during it causes another reload.
        self.at_last_poll = self.target.loaded_fingerprint().as_of(&self.at_last_poll);
        self.at_last_reload = self.at_last_poll.clone();
        match &outcome {
            Ok(()) => info!(name, "reloaded"),
            Err(ReloadRejection { error, .. }) => {
                error!(
                    name,
                    error,
                    "reload failed; keeping the previous configuration of the rejected files"
                );
            }
        }
        Some(outcome)
    }
}

/// Returns the label of an outcome in the metrics.
fn label_of(outcome: &ReloadOutcome) -> Reloaded {
    if outcome.is_ok() { Reloaded::Applied } else { Reloaded::Refused }
}
