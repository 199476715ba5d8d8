//! Reloads the configuration and certificates when their files change, or on SIGHUP. If a file is invalid, its
//! previous version stays in use.
//!
//! Files are polled. Kubernetes replaces them by changing a symbolic link two directories up, which a watch on the file
//! does not notice.

mod certificates;
mod definitions;
mod undecided;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use posthorn_base::clock::epoch_ms;
use posthorn_config::yaml_files_in;
use posthorn_engine::operator::Deployment;
use posthorn_runtime::telemetry::{Metrics, Reloaded};
use ring::digest;
use tokio::sync::watch;
use tracing::{error, info};

pub(crate) use crate::reload::certificates::{ListenerTls, expiry_warning};
pub(crate) use crate::reload::definitions::{Definitions, Parts, cell_setup, keep_definitions};
pub(crate) use crate::reload::undecided::follow_other_nodes;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Something built from files that can be reloaded.
pub(crate) trait Reload: Send + Sync + 'static {
    /// The name in log messages.
    fn name(&self) -> &'static str;
    /// All files and folders that it is built from.
    fn files(&self) -> Vec<PathBuf>;
    /// An invalid file changes nothing.
    fn reload(&self) -> Outcome;
    /// Shows operators what is in use, and the outcome of a reload if there was one.
    fn report(&self, outcome: Option<&Outcome>, reports: &Reports);
}

pub(crate) type Outcome = Result<(), Refusal>;

/// Why some files were not applied.
pub(crate) struct Refusal {
    /// For the log.
    error: String,
    /// For the node's status. It quotes nothing from the files.
    summary: String,
    /// When the same files become valid, in seconds since 1970.
    valid_from_s: Option<u64>,
}

/// The places where operators see the results of reloads.
#[derive(Clone)]
pub(crate) struct Reports {
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) deployment: Arc<Deployment>,
}

/// Maximum number of bytes of a file that are compared.
const FILE_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// A digest of the content of each file or folder, or `None` if it cannot be read.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Fingerprint(BTreeMap<PathBuf, Option<Vec<u8>>>);

/// Something that is reloaded when its files change.
pub(crate) struct Watched {
    reload: Arc<dyn Reload>,
    /// The files' fingerprint at the last reload.
    seen: Fingerprint,
    /// Their fingerprint at the last look.
    last: Fingerprint,
    /// When to reload although no file has changed, in seconds since 1970.
    again_at_s: Option<u64>,
}

impl Watched {
    /// Call this directly after loading. It reads files, and may block for a moment.
    pub(crate) fn new(reload: Arc<dyn Reload>) -> Watched {
        let seen = Fingerprint::of(&reload.files());
        Watched::since(reload, seen)
    }

    /// `seen` was taken directly after loading.
    pub(crate) fn since(reload: Arc<dyn Reload>, seen: Fingerprint) -> Watched {
        Watched { reload, last: seen.clone(), seen, again_at_s: None }
    }

    /// Reloads whenever the files change. Never returns. `hangups` changes with each SIGHUP.
    pub(crate) async fn keep_fresh(mut self, mut hangups: watch::Receiver<()>, reports: Reports) {
        self.reload.report(None, &reports);
        loop {
            let is_asked = tokio::select! {
                Ok(()) = hangups.changed() => true,
                () = tokio::time::sleep(CHECK_INTERVAL) => false,
            };
            let looked = tokio::task::spawn_blocking(move || (self.look(is_asked), self));
            // The task does not panic, so an error means that the runtime is stopping.
            let Ok((outcome, watched)) = looked.await else { return };
            self = watched;
            if outcome.is_some() {
                self.reload.report(outcome.as_ref(), &reports);
            }
        }
    }

    /// None if there was no reason to reload.
    fn look(&mut self, is_asked: bool) -> Option<Outcome> {
        let now = Fingerprint::of(&self.reload.files());
        // Wait until the files no longer change: several may be written one after the other.
        let has_settled = now == self.last;
        self.last = now;
        let is_due = self.again_at_s.is_some_and(|at_s| epoch_ms() / 1000 >= at_s);
        let is_needed = is_asked || has_settled && (is_due || self.last != self.seen);
        if !is_needed {
            return None;
        }
        let name = self.reload.name();
        let outcome = self.reload.reload();
        self.again_at_s = outcome.as_ref().err().and_then(|refusal| refusal.valid_from_s);
        // The new content may refer to other files.
        self.last = self.last.for_files(self.reload.files());
        self.seen = self.last.clone();
        match &outcome {
            Ok(()) => info!(name, "reloaded"),
            Err(Refusal { error, .. }) => {
                error!(name, error, "reload failed; keeping the previous configuration");
            }
        }
        Some(outcome)
    }
}

fn label_of(outcome: &Outcome) -> Reloaded {
    if outcome.is_ok() { Reloaded::Applied } else { Reloaded::Refused }
}

impl Fingerprint {
    pub(crate) fn of<'f>(files: impl IntoIterator<Item = &'f PathBuf>) -> Fingerprint {
        Fingerprint(files.into_iter().map(|file| (file.clone(), digest_of(file))).collect())
    }

    /// Reads only the files that are new, so that a change of the others during a reload causes another one.
    fn for_files(&self, files: Vec<PathBuf>) -> Fingerprint {
        let entry = |file: PathBuf| {
            let digest = self.0.get(&file).cloned().unwrap_or_else(|| digest_of(&file));
            (file, digest)
        };
        Fingerprint(files.into_iter().map(entry).collect())
    }
}

fn digest_of(path: &Path) -> Option<Vec<u8>> {
    let mut content = Vec::new();
    if path.is_dir() {
        for file in yaml_files_in(path).ok()? {
            content.extend(file.as_os_str().as_encoded_bytes());
            content.extend(digest_of(&file).unwrap_or_default());
        }
    } else {
        File::open(path).ok()?.take(FILE_BYTES_MAX).read_to_end(&mut content).ok()?;
    }
    Some(digest::digest(&digest::SHA256, &content).as_ref().to_vec())
}
