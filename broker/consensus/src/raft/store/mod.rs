//! Stores Raft's log on the disk: the entries, the vote, and the node's identity. It is built on
//! sled, an embedded key-value database.
//!
//! ```text
//! data_dir/
//!   owner          the node and cluster that the directory belongs to, in plain text
//!   disagreement   why the node must not start with this directory; see `log_guard`
//!   lock           locked while a process has the directory open
//!   log/           sled's files
//!   journal        the newest entries, until sled has them
//!   log-snapshot/  a copy of sled's index of its log
//!   sync-marker    how many batches are known to have reached the log
//!   snapshots/     the state machine's snapshots
//! ```
//!
//! Invariants:
//!
//! * Acknowledged writes survive a crash of the process and of the machine. Appended entries can be
//!   read at once.
//! * All writes go through one thread, in order.
//! * Everything read from the disk is validated. Damage or any disk error ends the store: every
//!   later call fails, and [`LogStore::failure`] notifies the node, which must end its process.
//!
//! Reads go through the *view*, which has the log's state and its newest entries in memory.
//! Appends, truncations and purges change the view at once, and are then queued for the *writer*
//! thread. A new vote or identity enters the view only once it is on the disk.
//!
//! The store adds several things to sled:
//!
//! * sled's `flush` does not call fsync, so `fdatasync` follows each batch.
//! * Entries are split into parts of a few KiB, because sled stores larger values outside the
//!   synced file.
//! * sled silently drops data that it cannot read. So the *sync marker* records how much was
//!   acknowledged, and a store with less is rejected.
//! * New entries first go to a journal of fixed size, and sled gets them in batches, because each
//!   of its flushes wakes seven threads.

mod engine;
mod format;
mod journal;
mod open;
pub(crate) mod replay;
mod sync_marker;
#[cfg(test)]
mod tests;
mod view;
mod writer;

use std::fmt;
use std::fs::File;
use std::future::Future;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;

use futures_util::Stream;
use futures_util::stream;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{mpsc, oneshot, watch};

use self::format::EntryAssembler;
pub use self::format::{LogDamage, StoreIdentity};
use self::open::OpenedStore;
pub use self::open::StoreError;
use self::view::{LogView, ReadPlan, entry_size};
use self::writer::{
    QUEUED_REQUESTS_MAX, StoreWriter, WriteCompletion, WriteOperation, WriteRequest,
};
use super::types::{ClusterId, LogId, RaftEntry, RaftVote, TypeConfig};

/// The size of one replication request, and of one read while entries are applied.
const READ_BYTES_MAX: usize = 1024 * 1024;

/// The log of one data directory. Clones share the same log.
#[derive(Clone)]
pub struct LogStore {
    queue: Arc<WriterQueue>,
    shared: Arc<StoreState>,
}

/// Reads entries and the vote.
#[derive(Clone)]
pub struct LogReader {
    shared: Arc<StoreState>,
}

/// The vote and the extent of the log at one moment.
pub(crate) struct LogPositions {
    pub(crate) vote: Option<RaftVote>,
    pub(crate) committed: Option<LogId>,
    pub(crate) last: Option<LogId>,
}

/// The store failed. The process must end, because the state of the disk is unknown.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the log store failed while {doing}: {reason}")]
pub struct StoreFailure {
    doing: &'static str,
    reason: String,
}

/// The state that the store's handles, its readers and the writer thread share.
struct StoreState {
    db: sled::Db,
    /// Held for reading while entries are read from sled, and for writing while entries are
    /// deleted there. Locked before `view`.
    deletions: RwLock<()>,
    view: Mutex<LogView>,
    /// The index of the last entry that the writer has finished.
    written_index: AtomicU64,
    /// The first failure. It is never cleared.
    failure: watch::Sender<Option<StoreFailure>>,
    /// The lock on the data directory. It is dropped after `db`, because no other process may open
    /// the directory before sled has closed it.
    _lock: File,
}

/// The queue to the writer thread. Joins that thread when the last handle is dropped.
struct WriterQueue {
    requests: Option<mpsc::Sender<WriteRequest>>,
    writer: Option<JoinHandle<()>>,
}

impl LogStore {
    /// Opens and validates the store, or creates one with a new raft ID if the directory is empty
    /// or absent. Blocks.
    ///
    /// `version_max` is the latest protocol version that this release supports.
    pub fn open(data_dir: &Path, version_max: u32) -> Result<LogStore, StoreError> {
        let opened = open::open(data_dir, version_max)?;
        LogStore::start(opened).map_err(|error| StoreError::Io { dir: data_dir.to_owned(), error })
    }

    /// Spawns the writer thread.
    fn start(opened: OpenedStore) -> io::Result<LogStore> {
        let OpenedStore { db, file, journal, sync_marker, head, view, lock } = opened;
        let (failure, _) = watch::channel(None);
        let deletions = RwLock::new(());
        let view = Mutex::new(view);
        let written_index = AtomicU64::new(head.last.map_or(0, |last| last.index));
        let shared =
            Arc::new(StoreState { db, deletions, view, written_index, failure, _lock: lock });

        let writer = StoreWriter::new(shared.clone(), file, journal, sync_marker, head);
        let (requests, receiver) = mpsc::channel(QUEUED_REQUESTS_MAX);
        let thread = std::thread::Builder::new()
            .name("log-writer".to_owned())
            .spawn(move || writer.run(receiver))?;
        let queue = WriterQueue { requests: Some(requests), writer: Some(thread) };
        Ok(LogStore { queue: Arc::new(queue), shared })
    }

    /// The node's identity, which belongs to the data directory.
    pub fn identity(&self) -> StoreIdentity {
        self.shared.view.lock().identity
    }

    pub(crate) fn positions(&self) -> LogPositions {
        let view = self.shared.view.lock();
        LogPositions { vote: view.vote, committed: view.committed, last: view.last() }
    }

    /// Returns the index up to which the log is on the disk.
    pub fn written_index(&self) -> u64 {
        self.shared.written_index.load(Ordering::Relaxed)
    }

    /// Returns the approximate size of the entries from `index` on.
    pub fn log_bytes(&self, index: u64) -> u64 {
        self.shared.view.lock().bytes_from(index)
    }

    /// Frees the memory of entries that were stored before the previous call. Later reads get them
    /// from the disk.
    pub fn release_old_entries(&self) {
        self.shared.view.lock().release_old();

        // Ask for the journal to be moved to sled, but only if the writer's queue is empty. A busy
        // writer soon fills a batch anyway. If its disk hangs, these requests must not fill its
        // queue and stop Raft.
        if let Some(requests) = &self.queue.requests
            && requests.capacity() == QUEUED_REQUESTS_MAX
            && let Ok(permit) = requests.try_reserve()
        {
            self.send(permit, WriteOperation::EmptyJournal, WriteCompletion::Nobody);
        }
    }

    /// Saves the cluster that the node formed or joined. Returns when this is on the disk.
    pub async fn save_cluster(&self, cluster_id: ClusterId) -> io::Result<()> {
        self.save(WriteOperation::SaveCluster(cluster_id)).await
    }

    /// Saves the *incarnation*, the number of this node's new run. Returns when this is on the
    /// disk.
    pub async fn save_incarnation(&self, incarnation: u32) -> io::Result<()> {
        self.save(WriteOperation::SaveIncarnation(incarnation)).await
    }

    /// Saves the protocol version that is needed to read the snapshots. Returns when this is on the
    /// disk.
    pub async fn save_version(&self, version: u32) -> io::Result<()> {
        self.save(WriteOperation::SaveVersion(version)).await
    }

    /// Returns when the disk has finished a sync that began after the call.
    pub async fn probe(&self) -> io::Result<()> {
        self.save(WriteOperation::Probe).await
    }

    /// Resolves if the store fails. The process must then end without a retry: the disk may report
    /// data as written that it lost.
    pub fn failure(&self) -> impl Future<Output = StoreFailure> + Send + 'static {
        let mut failures = self.shared.failure.subscribe();
        async move {
            match failures.wait_for(Option::is_some).await.map(|failure| failure.clone()) {
                Ok(Some(failure)) => failure,
                // The store was closed without a failure.
                Ok(None) | Err(_) => std::future::pending().await,
            }
        }
    }

    /// Queues work for the writer, and waits until it is on the disk.
    async fn save(&self, work: WriteOperation) -> io::Result<()> {
        let (saved, outcome) = oneshot::channel();
        self.send(self.reserve().await?, work, WriteCompletion::Saved(saved));
        outcome.await.unwrap_or_else(|_| Err(StoreFailure::writer_ended()))?;
        Ok(())
    }

    /// Acquires a permit for the writer's queue. The caller then changes the view and sends without
    /// waiting, so that the view and the writes have the same order.
    async fn reserve(&self) -> Result<mpsc::Permit<'_, WriteRequest>, StoreFailure> {
        self.shared.check()?;
        let requests = self.queue.requests.as_ref().ok_or_else(StoreFailure::writer_ended)?;
        requests.reserve().await.map_err(|_| StoreFailure::writer_ended())
    }

    /// Queues work for the writer, together with the latest committed log ID.
    fn send(
        &self,
        permit: mpsc::Permit<'_, WriteRequest>,
        work: WriteOperation,
        completion: WriteCompletion,
    ) {
        let committed = self.shared.view.lock().committed;
        permit.send(WriteRequest { work, committed, completion });
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogReader;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        self.shared.check()?;
        let view = self.shared.view.lock();
        Ok(LogState { last_purged_log_id: view.purged, last_log_id: view.last() })
    }

    async fn get_log_reader(&mut self) -> LogReader {
        LogReader { shared: self.shared.clone() }
    }

    /// Saves a vote, and waits for the disk. The exception is a vote that only confirms that the
    /// stored candidate has won.
    ///
    /// Losing that confirmation breaks no promise, so it reaches the disk with the next entry.
    /// Syncing it separately would add two syncs to each election.
    async fn save_vote(&mut self, vote: &RaftVote) -> io::Result<()> {
        let stored = self.shared.view.lock().vote;
        let is_confirmation =
            stored.is_some_and(|stored| stored.leader_id == vote.leader_id && stored < *vote);
        if is_confirmation {
            let permit = self.reserve().await?;
            self.shared.view.lock().vote = Some(*vote);
            self.send(permit, WriteOperation::ConfirmVote(*vote), WriteCompletion::Nobody);
            return Ok(());
        }
        self.save(WriteOperation::SaveVote(*vote)).await
    }

    /// Notes the committed log ID, which is written with the next request. After a crash, the
    /// leader reports what was committed since.
    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.shared.check()?;
        let mut view = self.shared.view.lock();
        view.committed = committed.or(view.committed);
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        self.shared.check()?;
        Ok(self.shared.view.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = RaftEntry> + Send,
        I::IntoIter: Send,
    {
        let entries: Vec<_> = entries.into_iter().collect();
        let permit = self.reserve().await?;
        let appended = self.shared.view.lock().append_all(&entries);
        let ticket = appended.map_err(|hole| io::Error::new(io::ErrorKind::InvalidInput, hole))?;
        // The ticket lets the writer report to the view when sled has these entries.
        let work = WriteOperation::Append { entries, ticket };
        self.send(permit, work, WriteCompletion::Flushed(callback));
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let permit = self.reserve().await?;
        self.shared.view.lock().truncate(last_log_id);
        let work = WriteOperation::Truncate { after: last_log_id };
        self.send(permit, work, WriteCompletion::Nobody);
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        let permit = self.reserve().await?;
        self.shared.view.lock().purge(log_id);
        self.send(permit, WriteOperation::Purge { upto: log_id }, WriteCompletion::Nobody);
        Ok(())
    }
}

impl RaftLogReader<TypeConfig> for LogReader {
    async fn try_get_log_entries<R>(&mut self, range: R) -> io::Result<Vec<RaftEntry>>
    where
        R: RangeBounds<u64> + Clone + fmt::Debug + Send,
    {
        self.read(half_open(&range), usize::MAX).await
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> io::Result<Vec<RaftEntry>> {
        self.read(start..end, READ_BYTES_MAX).await
    }

    /// Reads the range in parts, because a node that catches up applies more than fits in memory.
    async fn entries_stream<R>(
        &mut self,
        range: R,
    ) -> impl Stream<Item = io::Result<RaftEntry>> + Send
    where
        R: RangeBounds<u64> + Clone + fmt::Debug + Send,
    {
        let parts = stream::try_unfold((self.clone(), half_open(&range)), next_batch);
        futures_util::TryStreamExt::try_flatten(parts)
    }

    async fn read_vote(&mut self) -> io::Result<Option<RaftVote>> {
        self.shared.check()?;
        Ok(self.shared.view.lock().vote)
    }
}

impl LogReader {
    /// Reads entries of the range, up to about `bytes_max` bytes, but at least one if there is one.
    async fn read(&self, range: Range<u64>, bytes_max: usize) -> io::Result<Vec<RaftEntry>> {
        self.shared.check()?;
        let plan = self.shared.view.lock().plan_read(range.clone(), bytes_max);
        // Entries that are all in memory need no blocking thread.
        if let ReadPlan::Held(entries) = plan {
            return Ok(entries);
        }

        let shared = self.shared.clone();
        let entries = tokio::task::spawn_blocking(move || shared.read(range, bytes_max)).await??;
        Ok(entries)
    }
}

/// The entries of one read, as a stream.
type EntryBatch = stream::Iter<std::vec::IntoIter<io::Result<RaftEntry>>>;

/// Reads the next entries of a range. Returns them with the reader and the rest of the range, or
/// `None` at the end.
async fn next_batch(
    (reader, range): (LogReader, Range<u64>),
) -> io::Result<Option<(EntryBatch, (LogReader, Range<u64>))>> {
    let entries = reader.read(range.clone(), READ_BYTES_MAX).await?;
    let Some(last) = entries.last() else { return Ok(None) };
    let rest = last.log_id.index + 1..range.end;
    let entries: Vec<_> = entries.into_iter().map(Ok).collect();
    Ok(Some((stream::iter(entries), (reader, rest))))
}

/// Why entries cannot be read from sled.
#[derive(Debug, thiserror::Error)]
enum LogReadError {
    #[error("{0}")]
    Damaged(#[from] LogDamage),
    #[error("{0}")]
    Engine(#[from] sled::Error),
}

/// Reads the entries with these indexes from sled, up to about `bytes_max` bytes. Fails if one is
/// missing.
fn read_stored(
    db: &sled::Db,
    indexes: Range<u64>,
    bytes_max: usize,
) -> Result<Vec<RaftEntry>, LogReadError> {
    let mut assembler = EntryAssembler::starting_at(indexes.start);
    let mut entries = Vec::new();
    let mut bytes = 0;
    for pair in db.range(format::log_keys(&indexes)) {
        let (key, value) = pair?;
        let Some(entry) = assembler.on_value(&key, &value)? else { continue };
        bytes += entry_size(&entry);
        entries.push(entry);
        if bytes >= bytes_max {
            return Ok(entries);
        }
    }

    assembler.finish()?;
    let end = indexes.start + entries.len() as u64;
    if end < indexes.end {
        return Err(LogDamage::EntryMissing { index: end }.into());
    }
    Ok(entries)
}

fn half_open(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

impl StoreState {
    /// Fails if the store has failed.
    fn check(&self) -> Result<(), StoreFailure> {
        match &*self.failure.borrow() {
            Some(failure) => Err(failure.clone()),
            None => Ok(()),
        }
    }

    /// Performs [`LogReader::read`] for entries that may be only in sled. Blocks.
    fn read(&self, range: Range<u64>, bytes_max: usize) -> Result<Vec<RaftEntry>, StoreFailure> {
        // This lock keeps the plan's entries in sled until they have been read.
        let _no_deletions = self.deletions.read();
        let plan = self.view.lock().plan_read(range, bytes_max);
        let (indexes, held) = match plan {
            ReadPlan::Held(entries) => return Ok(entries),
            ReadPlan::Stored { indexes, held } => (indexes, held),
        };

        let mut entries = read_stored(&self.db, indexes.clone(), bytes_max)
            .map_err(|error| self.fail(&StoreFailure::new("reading", error)))?;
        // The entries from memory can follow only if the size limit has not cut the stored ones
        // short.
        if entries.len() as u64 == indexes.end - indexes.start {
            entries.extend(held);
        }
        Ok(entries)
    }

    /// Records a failure, and returns the first one.
    fn fail(&self, failure: &StoreFailure) -> StoreFailure {
        self.failure.send_if_modified(|first| {
            let is_first = first.is_none();
            if is_first {
                tracing::error!(%failure, "the log store failed");
                // Never drop sled's handle: that would make sled write and sync again.
                std::mem::forget(self.db.clone());
                *first = Some(failure.clone());
            }
            is_first
        });
        self.failure.borrow().clone().unwrap_or_else(|| failure.clone())
    }
}

impl StoreFailure {
    fn new(doing: &'static str, reason: impl fmt::Display) -> StoreFailure {
        StoreFailure { doing, reason: reason.to_string() }
    }

    fn writer_ended() -> StoreFailure {
        StoreFailure::new("writing", "the log's writer thread has stopped")
    }
}

impl From<StoreFailure> for io::Error {
    fn from(failure: StoreFailure) -> io::Error {
        io::Error::other(failure)
    }
}

impl Drop for WriterQueue {
    fn drop(&mut self) {
        // Closing the queue makes the writer finish.
        self.requests = None;
        // The writer panics only because of a bug, and the panic was already reported.
        drop(self.writer.take().map(JoinHandle::join));
    }
}
