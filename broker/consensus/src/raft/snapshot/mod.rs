//! Snapshots of the replicated connection directory, as plain files in one folder.
//!
//! Invariants:
//!
//! * A file with a snapshot's name is complete and on the disk: it is written under a temporary
//!   name, synced, and renamed.
//! * Only the newest snapshot is kept. Readers of an older one keep its file open.
//! * A received file is passed on only if its checksums are correct. It replaces the state only
//!   after it was read completely. Until it is installed, it is deleted with its last handle.

mod format;
#[cfg(test)]
mod tests;

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use bytes::Bytes;
use parking_lot::Mutex;
use posthorn_cluster::deployments::Deployments;
use posthorn_cluster::directory::Directory;
use posthorn_telemetry::Metrics;
use tokio::io::AsyncWriteExt as _;

pub use self::format::SnapshotDamage;
use self::format::SnapshotReadError;
use super::types::{Snapshot, SnapshotMeta};

const SUFFIX: &str = "snapshot";
const TEMPORARY_SUFFIX: &str = "partial";
const BUFFER_BYTES: usize = 256 * 1024;
/// The bytes written between two syncs. A single sync at the end would delay the log's syncs for
/// longer.
const UNSYNCED_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The snapshots of one node. Clones share the same state.
#[derive(Clone)]
pub struct Snapshots {
    shared: Arc<SnapshotsState>,
}

struct SnapshotsState {
    dir: PathBuf,
    /// The newest snapshot.
    current: Mutex<Option<Snapshot>>,
    /// Held while a file becomes the current snapshot, for as long as the disk takes.
    replacement_lock: Mutex<()>,
    /// The number of temporary files created so far, which makes their names unique.
    temporaries: AtomicU64,
    metrics: OnceLock<Arc<Metrics>>,
}

/// A snapshot file, open for reading. Clones share the same file.
#[derive(Debug, Clone)]
pub struct SnapshotFile {
    shared: Arc<OpenFile>,
}

/// The file behind all clones of a [`SnapshotFile`].
#[derive(Debug)]
struct OpenFile {
    file: File,
    /// The final length of the file.
    bytes: AtomicU64,
    /// Where the file was opened or created.
    path: PathBuf,
    /// Whether the file is deleted with its last handle.
    is_temporary: AtomicBool,
}

/// A snapshot that is being received.
pub struct IncomingSnapshot {
    file: SnapshotFile,
    writer: tokio::fs::File,
    received: u64,
}

/// Why a snapshot cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error("the snapshot {} is damaged: {what}", path.display())]
    Damaged { path: PathBuf, what: SnapshotDamage },
    /// The file is intact, but its metadata differs from what Raft expects.
    #[error("the snapshot {} does not match its metadata", path.display())]
    Other { path: PathBuf },
    #[error("cannot read or write the snapshot {}: {error}", path.display())]
    Io { path: PathBuf, error: io::Error },
}

impl Snapshots {
    /// Opens the folder of snapshots, and verifies the newest one. Blocks.
    pub(crate) fn open(dir: &Path) -> Result<Snapshots, SnapshotError> {
        let newest = open_dir(dir).map_err(|error| SnapshotError::io(dir, error))?;
        let current = newest.as_deref().map(open_current).transpose()?;
        let shared = SnapshotsState {
            dir: dir.to_owned(),
            current: Mutex::new(current),
            replacement_lock: Mutex::default(),
            temporaries: AtomicU64::default(),
            metrics: OnceLock::new(),
        };
        Ok(Snapshots { shared: Arc::new(shared) })
    }

    /// Records metrics from now on.
    pub fn with_metrics(self, metrics: &Arc<Metrics>) -> Snapshots {
        // Fails if metrics are already set, which is fine.
        drop(self.shared.metrics.set(metrics.clone()));
        self.report_size();
        self
    }

    /// Creates a file for a snapshot of `bytes` bytes from another node.
    pub async fn receive(&self, bytes: u64) -> io::Result<IncomingSnapshot> {
        let snapshots = self.clone();
        let file = tokio::task::spawn_blocking(move || snapshots.create(bytes)).await??;
        let writer = tokio::fs::File::from_std(file.shared.file.try_clone()?);
        Ok(IncomingSnapshot { file, writer, received: 0 })
    }

    pub(crate) fn current(&self) -> Option<Snapshot> {
        self.shared.current.lock().clone()
    }

    /// Writes a snapshot and makes it the current one, unless a later one has arrived meanwhile.
    /// Blocks.
    pub(crate) fn build(
        &self,
        meta: SnapshotMeta,
        directory: &Directory,
    ) -> Result<Snapshot, SnapshotError> {
        let began = Instant::now();
        let snapshot = self
            .write(&meta, directory)
            .map_err(|error| SnapshotError::io(&self.shared.dir, error))?;
        let snapshot = Snapshot { meta, snapshot };
        self.make_current(&snapshot)?;
        if let Some(metrics) = self.shared.metrics.get() {
            metrics.storage.snapshot_seconds.record(began.elapsed().as_secs_f64());
        }
        Ok(snapshot)
    }

    /// Makes the file the current snapshot and returns the state that it holds. Blocks.
    pub(crate) fn install(
        &self,
        meta: &SnapshotMeta,
        file: &SnapshotFile,
    ) -> Result<Directory, SnapshotError> {
        let path = &file.shared.path;
        let (found, directory) =
            format::read(file.reader()).map_err(|error| SnapshotError::read(path, error))?;
        if found != *meta {
            return Err(SnapshotError::Other { path: path.clone() });
        }

        let is_received = file.shared.is_temporary.load(Ordering::Relaxed);
        self.make_current(&Snapshot { meta: meta.clone(), snapshot: file.clone() })?;
        if is_received && let Some(metrics) = self.shared.metrics.get() {
            metrics.storage.snapshots_received.increment(1);
        }
        Ok(directory)
    }

    /// Updates the gauge for the size of the current snapshot.
    fn report_size(&self) {
        let current = self.current();
        if let Some(metrics) = self.shared.metrics.get()
            && let Some(current) = current
        {
            metrics.storage.snapshot_bytes.set(current.snapshot.bytes() as f64);
        }
    }

    /// Creates an empty temporary file, for a snapshot of `bytes` bytes.
    fn create(&self, bytes: u64) -> io::Result<SnapshotFile> {
        let number = self.shared.temporaries.fetch_add(1, Ordering::Relaxed);
        let path = self.shared.dir.join(format!("{number}.{TEMPORARY_SUFFIX}"));
        let file = File::options().read(true).write(true).create_new(true).open(&path)?;
        let open_file = OpenFile {
            file,
            bytes: AtomicU64::new(bytes),
            path,
            is_temporary: AtomicBool::new(true),
        };
        Ok(SnapshotFile { shared: Arc::new(open_file) })
    }

    /// Writes a snapshot to a new temporary file.
    fn write(&self, meta: &SnapshotMeta, directory: &Directory) -> io::Result<SnapshotFile> {
        // The size is not known yet, and is stored after the writing.
        let snapshot = self.create(0)?;
        let OpenFile { file, bytes, .. } = &*snapshot.shared;
        let mut writer =
            BufWriter::with_capacity(BUFFER_BYTES, SyncingWriter { file, unsynced: 0 });
        format::write(&mut writer, meta, directory)?;
        writer.flush()?;
        drop(writer);
        bytes.store(file.metadata()?.len(), Ordering::Relaxed);
        Ok(snapshot)
    }

    /// Makes a snapshot durable and the current one, and deletes the others. Does not replace a
    /// newer one.
    fn make_current(&self, snapshot: &Snapshot) -> Result<(), SnapshotError> {
        let file = &snapshot.snapshot.shared;
        let failed = |error| SnapshotError::io(&file.path, error);
        file.file.sync_all().map_err(failed)?;

        let _keeping = self.shared.replacement_lock.lock();
        if self
            .current()
            .is_some_and(|current| current.meta.last_log_id > snapshot.meta.last_log_id)
        {
            return Ok(());
        }

        let dir = &self.shared.dir;
        let path = dir.join(file_name(&snapshot.meta));
        if file.is_temporary.load(Ordering::Relaxed) {
            fs::rename(&file.path, &path).map_err(failed)?;
            file.is_temporary.store(false, Ordering::Relaxed);
        }
        // Sync the folder even without a rename, because an earlier attempt may have failed after
        // its rename.
        File::open(dir).and_then(|dir| dir.sync_all()).map_err(failed)?;
        remove_others(dir, &path).map_err(failed)?;

        let former = self.shared.current.lock().replace(snapshot.clone());
        // Drop it outside the lock: closing a large deleted file takes long, and Raft's thread
        // needs that lock.
        drop(former);
        self.report_size();
        Ok(())
    }
}

impl SnapshotFile {
    /// The length of the file.
    pub fn bytes(&self) -> u64 {
        self.shared.bytes.load(Ordering::Relaxed)
    }

    /// Reads up to `bytes_max` bytes at an offset. The result is empty only at the end of the file.
    pub async fn read_at(&self, offset: u64, bytes_max: usize) -> io::Result<Bytes> {
        let file = self.clone();
        let read = move || {
            let left = usize::try_from(file.bytes().saturating_sub(offset)).unwrap_or(usize::MAX);
            let mut chunk = vec![0; left.min(bytes_max)];
            file.shared.file.read_exact_at(&mut chunk, offset)?;
            Ok(chunk.into())
        };
        tokio::task::spawn_blocking(read).await?
    }

    /// Returns the deployments that the file holds. Blocks.
    pub(crate) fn read_deployments(&self) -> Result<Deployments, SnapshotError> {
        let (_, directory) = format::read(self.reader())
            .map_err(|error| SnapshotError::read(&self.shared.path, error))?;
        Ok(directory.deployments().clone())
    }

    fn reader(&self) -> impl Read {
        BufReader::with_capacity(BUFFER_BYTES, SnapshotCursor { file: self, offset: 0 })
    }
}

impl IncomingSnapshot {
    /// Appends a chunk. Fails if the file becomes longer than announced.
    pub async fn write(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.received += chunk.len() as u64;
        if self.received > self.file.bytes() {
            return Err(self.wrong_length());
        }
        self.writer.write_all(chunk).await
    }

    /// Ends the transfer and verifies all checksums here, because raft stops permanently if it is
    /// given a damaged file. Also returns the protocol version that is needed to read the snapshot.
    pub async fn finish(mut self) -> io::Result<(SnapshotFile, u32)> {
        if self.received != self.file.bytes() {
            return Err(self.wrong_length());
        }
        self.writer.flush().await?;
        let file = self.file;
        let verify = move || match format::verify(file.reader()) {
            Ok((_, version)) => Ok((file, version)),
            Err(error) => Err(SnapshotError::read(&file.shared.path, error)),
        };
        Ok(tokio::task::spawn_blocking(verify).await??)
    }

    fn wrong_length(&self) -> io::Error {
        let received = self.received;
        let announced = self.file.bytes();
        let error = format!("received {received} bytes of a snapshot of {announced} bytes");
        io::Error::new(io::ErrorKind::InvalidData, error)
    }
}

/// A writer that syncs its file after every `UNSYNCED_BYTES_MAX` bytes.
struct SyncingWriter<'file> {
    file: &'file File,
    unsynced: usize,
}

impl Write for SyncingWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes)?;
        self.unsynced += written;
        if self.unsynced >= UNSYNCED_BYTES_MAX {
            self.file.sync_data()?;
            self.unsynced = 0;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A reader with its own position in a shared file.
struct SnapshotCursor<'file> {
    file: &'file SnapshotFile,
    offset: u64,
}

impl Read for SnapshotCursor<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.file.shared.file.read_at(buffer, self.offset)?;
        self.offset += read as u64;
        Ok(read)
    }
}

/// Reads the newest snapshot in a folder, if it has one, and changes nothing there. Blocks.
pub(crate) fn read_newest(dir: &Path) -> Result<Option<(SnapshotMeta, Directory)>, SnapshotError> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        entries => entries.and_then(Iterator::collect::<io::Result<Vec<_>>>),
    };
    let paths = entries.map_err(|error| SnapshotError::io(dir, error))?;
    let paths = paths.iter().map(fs::DirEntry::path);
    let Some(path) = paths.filter(|path| has_suffix(path, SUFFIX)).max() else { return Ok(None) };

    let file = File::open(&path).map_err(|error| SnapshotError::io(&path, error))?;
    let snapshot = format::read(BufReader::with_capacity(BUFFER_BYTES, file));
    snapshot.map(Some).map_err(|error| SnapshotError::read(&path, error))
}

/// Creates the folder if necessary, deletes incomplete files, and returns the path of the newest
/// snapshot.
fn open_dir(dir: &Path) -> io::Result<Option<PathBuf>> {
    fs::create_dir_all(dir)?;
    let mut newest = None;
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if has_suffix(&path, TEMPORARY_SUFFIX) {
            fs::remove_file(path)?;
        } else if has_suffix(&path, SUFFIX) {
            // A newer snapshot has a greater file name.
            newest = newest.max(Some(path));
        }
    }
    Ok(newest)
}

/// Opens and verifies the newest snapshot, and deletes the older ones.
fn open_current(path: &Path) -> Result<Snapshot, SnapshotError> {
    let open = || {
        let file = File::open(path)?;
        let bytes = AtomicU64::new(file.metadata()?.len());
        let open_file =
            OpenFile { file, bytes, path: path.to_owned(), is_temporary: AtomicBool::new(false) };
        Ok(SnapshotFile { shared: Arc::new(open_file) })
    };
    let snapshot = open().map_err(|error| SnapshotError::io(path, error))?;

    // Verify the whole file now. Raft installs it next, and after an error there, Raft would only
    // report that it has stopped.
    let (meta, _) =
        format::verify(snapshot.reader()).map_err(|error| SnapshotError::read(path, error))?;
    let dir = path.parent().unwrap_or(path);
    remove_others(dir, path).map_err(|error| SnapshotError::io(path, error))?;
    Ok(Snapshot { meta, snapshot })
}

fn remove_others(dir: &Path, kept: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if has_suffix(&path, SUFFIX) && path != kept {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

/// Returns a snapshot's file name, which contains the number of log entries that it covers.
fn file_name(meta: &SnapshotMeta) -> String {
    let entries = meta.last_log_id.map_or(0, |last| last.index + 1);
    format!("{entries:020}.{SUFFIX}")
}

fn has_suffix(path: &Path, suffix: &str) -> bool {
    path.extension().is_some_and(|extension| extension == suffix)
}

impl SnapshotError {
    fn io(path: &Path, error: io::Error) -> SnapshotError {
        SnapshotError::Io { path: path.to_owned(), error }
    }

    fn read(path: &Path, error: SnapshotReadError) -> SnapshotError {
        match error {
            SnapshotReadError::Damaged(what) => {
                SnapshotError::Damaged { path: path.to_owned(), what }
            }
            SnapshotReadError::Io(error) => SnapshotError::io(path, error),
        }
    }
}

impl From<SnapshotError> for io::Error {
    fn from(error: SnapshotError) -> io::Error {
        let kind = match &error {
            SnapshotError::Damaged { .. } | SnapshotError::Other { .. } => {
                io::ErrorKind::InvalidData
            }
            SnapshotError::Io { error, .. } => error.kind(),
        };
        io::Error::new(kind, error)
    }
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        if self.is_temporary.load(Ordering::Relaxed) {
            // A file that cannot be deleted now is deleted when the directory is next opened.
            drop(fs::remove_file(&self.path));
        }
    }
}
