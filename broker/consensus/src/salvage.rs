//! Reads the *directory* (the replicated state) without a quorum, for a backup: from a running
//! node, or from the folder of a stopped one. Both include the whole log: see `raft/store/replay`.
//!
//! Invariants:
//!
//! * A stopped node's folder does not change. Opening a log writes to it, so a temporary copy of
//!   the log is opened instead.
//! * No node starts in that folder while it is being read.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use posthorn_cluster::directory::Directory;
use posthorn_fabric::PROTOCOL_VERSIONS;

use crate::migration::WITNESS_FILE;
use crate::raft::snapshot::{self, SnapshotError};
use crate::raft::store::replay::LogReplay;
use crate::raft::store::{LogStore, StoreError};
use crate::{Consensus, LogPosition, free_bytes};

/// The files and folders that make up a log.
const LOG_FILES: [&str; 5] = ["log", "log-snapshot", "journal", "sync-marker", WITNESS_FILE];
/// The space that opening a log needs, besides the log itself.
const OPENING_BYTES: u64 = 8 * 1024 * 1024;

/// One node's directory, with all entries of its log applied.
pub struct SalvagedDirectory {
    pub directory: Directory,
    pub cluster_id: [u8; 16],
    /// The last entry that `directory` includes.
    pub position: LogPosition,
}

/// Why the folder of a node cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum SalvageError {
    #[error("it has no data of a cluster: try the disk of another node")]
    NoCluster,
    #[error("its node is running: stop it, or use `posthorn apis export --stale`")]
    Running,
    #[error(
        "no temporary folder has {0} free bytes for a copy of the log: set TMPDIR to one that has"
    )]
    NoSpace(u64),
    #[error("a copy of its log cannot be opened: {0}")]
    Store(#[from] StoreError),
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// A folder that only this user can read. It is deleted when this is dropped.
struct TemporaryFolder(PathBuf);

impl Consensus {
    /// Returns this node's directory, which may lack changes that other nodes have.
    pub async fn salvage(&self) -> io::Result<SalvagedDirectory> {
        // Only the state machine knows exactly which entries the replica includes.
        let state = self.raft.with_state_machine(|machine| {
            let state = machine.state();
            Box::pin(async move { state })
        });
        let (applied, mut directory) = state.await.map_err(io::Error::other)?;

        let log = self.log_replay.clone();
        let cluster_id = self.cluster_id().unwrap_or_default();
        let replay = move || {
            let position = log.apply_after(applied, &mut directory)?;
            Ok(SalvagedDirectory { directory, cluster_id, position })
        };
        tokio::task::spawn_blocking(replay).await?
    }
}

/// Reads the folder that has a stopped node's log and snapshots. The log is copied to the first of
/// `temporary_parents` that can take it. Blocks.
pub fn salvage_folder(
    folder: &Path,
    temporary_parents: &[PathBuf],
) -> Result<SalvagedDirectory, SalvageError> {
    if !folder.join("log").try_exists()? {
        return Err(SalvageError::NoCluster);
    }
    let _lock = lock_for_reading(folder)?;

    let copy = copy_log(folder, temporary_parents)?;
    let store = LogStore::open(&copy.0, PROTOCOL_VERSIONS.max)?;
    let cluster_id = store.identity().cluster_id.ok_or(SalvageError::NoCluster)?.0;

    let (applied, mut directory) = match snapshot::read_newest(&folder.join("snapshots"))? {
        Some((meta, directory)) => (meta.last_log_id, directory),
        None => (None, Directory::default()),
    };
    let position = LogReplay::new(&store).apply_after(applied, &mut directory)?;
    Ok(SalvagedDirectory { directory, cluster_id, position })
}

/// Keeps nodes out of the folder while the returned file is open. A copy of a folder may lack the
/// file.
fn lock_for_reading(folder: &Path) -> Result<Option<File>, SalvageError> {
    let file = match File::open(folder.join("lock")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    match file.try_lock_shared() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Err(SalvageError::Running),
        Err(TryLockError::Error(error)) => Err(error.into()),
    }
}

/// Copies the files of the log to a new temporary folder.
fn copy_log(folder: &Path, parents: &[PathBuf]) -> Result<TemporaryFolder, SalvageError> {
    let mut files = Vec::new();
    for name in LOG_FILES {
        list_files(folder, Path::new(name), &mut files)?;
    }
    let mut needed = OPENING_BYTES;
    for file in &files {
        needed += folder.join(file).metadata()?.len();
    }

    let copy = parents
        .iter()
        .filter(|parent| free_bytes(parent).is_ok_and(|free| free >= needed))
        .find_map(|parent| TemporaryFolder::create_in(parent).ok())
        .ok_or(SalvageError::NoSpace(needed))?;
    for file in &files {
        let target = copy.0.join(file);
        fs::create_dir_all(target.parent().unwrap_or(&copy.0))?;
        // `fs::copy` would also copy the permissions, which may forbid writing.
        io::copy(&mut File::open(folder.join(file))?, &mut File::create(target)?)?;
    }
    Ok(copy)
}

/// Adds `path` to `files` if it is a file, or the files below it if it is a folder. All these paths
/// are relative to `root`.
fn list_files(root: &Path, path: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    let full_path = root.join(path);
    if full_path.is_dir() {
        for entry in fs::read_dir(full_path)? {
            list_files(root, &path.join(entry?.file_name()), files)?;
        }
    } else if full_path.try_exists()? {
        files.push(path.to_owned());
    }
    Ok(())
}

impl TemporaryFolder {
    fn create_in(parent: &Path) -> io::Result<TemporaryFolder> {
        let random = getrandom::u64().map_err(io::Error::from)?;
        let path = parent.join(format!("posthorn-log-{random:016x}"));
        DirBuilder::new().mode(0o700).create(&path)?;
        Ok(TemporaryFolder(path))
    }
}

impl Drop for TemporaryFolder {
    fn drop(&mut self) {
        // A folder that stays only wastes space.
        drop(fs::remove_dir_all(&self.0));
    }
}
