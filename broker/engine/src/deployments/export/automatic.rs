//! Keeps the *automatic export*: a file in the data directory with a backup of the deployed APIs
//! and the bans.
//!
//! Each write replaces the whole file. So the larger the file, the longer the pause between two
//! writes. Bans can change thousands of times a second, so they wait longer than deployments.
//!
//! Invariants:
//!
//! * A node confirms a deployment only once the file has it, unless the file is large, cannot be
//!   written, or takes longer than [`CONFIRM_WAIT_MAX`].
//! * The file is never replaced with an older state, or with that of another cluster. It is renamed
//!   first, because an operator may have put it there for a restore.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use posthorn_cluster::directory::Directory;
use posthorn_config::Config;
use posthorn_config::deployed::Export;
use posthorn_consensus::Consensus;
use serde_json::value::RawValue;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use super::{ExportSource, cluster_id_text};

const FILE: &str = "deployments.json";
/// How often the bans are checked for changes, and a failed write is retried.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The longest time for which a slow disk delays a deployment.
const CONFIRM_WAIT_MAX: Duration = Duration::from_secs(2);
/// A file up to this size is written at once after each deployment.
const SMALL_BYTES_MAX: u64 = 1024 * 1024;
/// The limit for the average rate at which deployments make the node write a large file.
const DEPLOYMENTS_BYTES_PER_S: u64 = 8 * 1024 * 1024;
/// The limit for the average rate at which bans make the node write the file.
const BANS_BYTES_PER_S: u64 = 512 * 1024;

/// The automatic export of one node.
pub(in crate::deployments) struct AutomaticExport {
    consensus: Consensus,
    /// The configuration at the node's start. The settings that exports name cannot be reloaded.
    config: Arc<Config>,
    file: PathBuf,
    /// The revision of the deployments in the file. It is `None` while deployments do not wait for
    /// the file.
    awaited_revision: watch::Sender<Option<u64>>,
    /// Why the last write has failed, if it has.
    failure: Mutex<Option<String>>,
}

/// Identifies a state of the deployments and the bans.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct StateVersion {
    revision: u64,
    /// Changes with each new ban.
    bans_mark: u64,
    /// Reveals that a ban was lifted, which leaves the mark as it is.
    ban_count: usize,
}

/// The state that the file has, and the file's size.
#[derive(Debug, Clone, Copy)]
struct SavedFile {
    version: StateVersion,
    bytes: u64,
}

/// The origin of the file that a write replaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OldFile {
    /// This process has written it.
    Own,
    Unknown,
}

impl AutomaticExport {
    pub fn new(consensus: Consensus, config: Arc<Config>) -> AutomaticExport {
        AutomaticExport {
            consensus,
            file: config.cluster.folder_in(&config.node.data_dir).join(FILE),
            config,
            awaited_revision: watch::Sender::new(None),
            failure: Mutex::default(),
        }
    }

    /// Returns why the last write has failed, if it has.
    pub fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    /// Returns once the node may confirm this revision of the deployments.
    pub async fn wait_saved(&self, revision: u64) {
        let mut awaited = self.awaited_revision.subscribe();
        // Waiting cannot fail, because `self` has the sender.
        drop(awaited.wait_for(|saved| saved.is_none_or(|saved| saved >= revision)).await);
    }

    /// Writes the file after each change. Never returns.
    pub async fn keep(&self) {
        // Until the node is ready for the first time, its replica may be older than the file.
        // Waiting cannot fail, because the senders live as long as this node.
        drop(self.consensus.watch_ready().wait_for(|is_ready| *is_ready).await);
        let mut revisions = self.consensus.replica().watch_deployments();

        // An existing file of this cluster is replaced at once, because its state is unknown.
        // Otherwise nothing is written until the cluster has stored something.
        let mut saved = None;
        if !self.has_file_of_this_cluster().await {
            saved = Some(SavedFile { version: StateVersion::default(), bytes: 0 });
        }
        let mut has_written = false;
        let mut saved_at = Instant::now();

        loop {
            revisions.mark_unchanged();
            let version = self.consensus.replica().read(StateVersion::of);
            let is_due = saved.is_none_or(|saved| saved.is_due(version, saved_at.elapsed()));
            if is_due {
                let old_file = if has_written { OldFile::Own } else { OldFile::Unknown };
                let result = self.write(old_file).await;
                has_written |= result.is_ok();
                saved = result.as_ref().ok().map(|bytes| SavedFile { version, bytes: *bytes });
                saved_at = Instant::now();
                *self.failure.lock() = result
                    .err()
                    .map(|error| format!("cannot write {}: {error}", self.file.display()));
            }

            let small_file = saved.filter(|saved| saved.bytes <= SMALL_BYTES_MAX);
            self.awaited_revision.send_replace(small_file.map(|saved| saved.version.revision));
            if small_file.is_some() {
                drop(timeout(CHECK_INTERVAL, revisions.changed()).await);
            } else {
                sleep(CHECK_INTERVAL).await;
            }
        }
    }

    async fn has_file_of_this_cluster(&self) -> bool {
        let own_id = cluster_id_text(self.consensus.cluster_id().unwrap_or_default());
        let file = self.file.clone();
        let found = spawn_blocking(move || Export::cluster_id_in(&file)).await;
        found.is_ok_and(|found| found == Some(own_id))
    }

    /// Writes the current state, and returns the file's size. If that takes long, deployments stop
    /// waiting for it.
    async fn write(&self, old_file: OldFile) -> io::Result<u64> {
        let source = ExportSource::of_replica(&self.consensus, &self.config);
        let file = self.file.clone();
        let mut writing = spawn_blocking(move || save(&source, &file, old_file));
        if let Ok(outcome) = timeout(CONFIRM_WAIT_MAX, &mut writing).await {
            return outcome?;
        }
        self.awaited_revision.send_replace(None);
        writing.await?
    }
}

impl StateVersion {
    fn of(directory: &Directory) -> StateVersion {
        StateVersion {
            revision: directory.deployments().revision,
            bans_mark: directory.bans().journal().mark(),
            ban_count: directory.bans().count(),
        }
    }
}

impl SavedFile {
    /// Whether the file must be written now, if it was last written `age` ago.
    fn is_due(self, current: StateVersion, age: Duration) -> bool {
        if current == self.version {
            return false;
        }
        if current.revision == self.version.revision {
            return age.as_secs() >= self.bytes / BANS_BYTES_PER_S;
        }
        age.as_secs() >= self.bytes / DEPLOYMENTS_BYTES_PER_S
    }
}

/// Replaces the file, and returns its size. Blocks.
fn save(source: &ExportSource, file: &Path, old_file: OldFile) -> io::Result<u64> {
    let export = source.to_export(serde_json::from_str::<&RawValue>, |_| true)?;
    if old_file == OldFile::Unknown
        && let Some(kept) = export.set_aside(file)?
    {
        warn!(file = %kept.display(), "kept an export that is newer, more complete, or of another cluster");
    }
    export.save(file)?;
    Ok(file.metadata()?.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_between_writes_grows_with_the_file() {
        let version = StateVersion::default();
        let pause_s = |bytes, current| {
            let saved = SavedFile { version, bytes };
            (0..1000).find(|age_s| saved.is_due(current, Duration::from_secs(*age_s)))
        };
        let deployed = StateVersion { revision: 1, ..version };
        let lifted = StateVersion { ban_count: 1, ..version };
        let large = 16 * 1024 * 1024;

        assert_eq!(pause_s(SMALL_BYTES_MAX, deployed), Some(0));
        assert_eq!(pause_s(large, deployed), Some(2));
        assert_eq!(pause_s(large, lifted), Some(32));
        assert_eq!(pause_s(0, version), None);
    }
}
