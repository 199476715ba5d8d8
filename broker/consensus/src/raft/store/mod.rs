//! The raft log on disk: entries, the vote, and the node's identity.
//!
//! ```text
//! data_dir/
//!   owner          the node and cluster that the directory belongs to, in plain text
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
//! This module adds to sled. sled's `flush` does not call fsync, so `fdatasync` follows each batch. Entries are split into a few
//! KiB, because sled stores larger values outside the synced file. A small extra file records how much was acknowledged, so that
//! a truncated store is rejected. New entries first go to a journal of fixed size, and sled gets them in batches, because each of
//! its flushes wakes seven threads.

mod engine;
mod format;
mod journal;
mod open;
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

use self::format::Assembler;
pub use self::format::{Damage, Identity};
use self::open::Opened;
pub use self::open::StoreError;
use self::view::{Plan, View, weight};
use self::writer::{Answer, QUEUED_REQUESTS_MAX, Request, Work, Writer};
use super::types::{ClusterId, LogId, RaftEntry, RaftVote, TypeConfig};

/// The size of one replication request, and of one read while entries are applied.
const READ_BYTES_MAX: usize = 1024 * 1024;

/// The log of one data directory. Clones share the same log.
#[derive(Clone)]
pub struct LogStore {
    queue: Arc<WriterQueue>,
    shared: Arc<Shared>,
}

/// Reads entries and the vote.
#[derive(Clone)]
pub struct LogReader {
    shared: Arc<Shared>,
}

/// The store failed. The process must end, because the state of the disk is unknown.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the log store failed while {doing}: {reason}")]
pub struct StoreFailure {
    doing: &'static str,
    reason: String,
}

struct Shared {
    db: sled::Db,
    /// Held for reading while entries are read from sled, and for writing while entries are
    /// deleted there. Locked before `view`.
    deletions: RwLock<()>,
    view: Mutex<View>,
    /// The index of the last entry that the writer has finished.
    written_index: AtomicU64,
    /// Set once, never cleared.
    failure: watch::Sender<Option<StoreFailure>>,
    /// Dropped after `db`: no other process may open the directory before sled has closed it.
    _lock: File,
}

/// Joins the writer thread when the last handle is dropped.
struct WriterQueue {
    requests: Option<mpsc::Sender<Request>>,
    writer: Option<JoinHandle<()>>,
}

impl LogStore {
    /// Blocks. Creates a store with a new raft ID if the directory is empty or absent. `spoken` is
    /// the latest protocol version that this release supports.
    pub fn open(data_dir: &Path, spoken: u32) -> Result<LogStore, StoreError> {
        let opened = open::open(data_dir, spoken)?;
        LogStore::start(opened).map_err(|error| StoreError::Io { dir: data_dir.to_owned(), error })
    }

    fn start(opened: Opened) -> io::Result<LogStore> {
        let Opened { db, file, journal, sync_marker, head, view, lock } = opened;
        let (failure, _) = watch::channel(None);
        let (deletions, view) = (RwLock::new(()), Mutex::new(view));
        let written_index = AtomicU64::new(head.last.map_or(0, |last| last.index));
        let shared = Arc::new(Shared { db, deletions, view, written_index, failure, _lock: lock });
        let writer = Writer::new(shared.clone(), file, journal, sync_marker, head);
        let (requests, queue) = mpsc::channel(QUEUED_REQUESTS_MAX);
        let writer = std::thread::Builder::new()
            .name("log-writer".to_owned())
            .spawn(move || writer.run(queue))?;
        let queue = WriterQueue { requests: Some(requests), writer: Some(writer) };
        Ok(LogStore { queue: Arc::new(queue), shared })
    }

    /// The node's identity, which belongs to the data directory.
    pub fn identity(&self) -> Identity {
        self.shared.view.lock().identity
    }

    /// How far the log is on the disk.
    pub fn written_index(&self) -> u64 {
        self.shared.written_index.load(Ordering::Relaxed)
    }

    /// The approximate size of the entries from an index on.
    pub fn log_bytes(&self, index: u64) -> u64 {
        self.shared.view.lock().bytes_from(index)
    }

    /// Frees the memory of entries that were stored before the previous call. Later reads get them from the disk.
    pub fn release_old_entries(&self) {
        self.shared.view.lock().release_old();
        // A busy writer soon fills a batch anyway. If its disk hangs, these requests must not fill its queue and stop raft.
        let idle =
            self.queue.requests.as_ref().filter(|queue| queue.capacity() == QUEUED_REQUESTS_MAX);
        if let Some(Ok(permit)) = idle.map(mpsc::Sender::try_reserve) {
            self.send(permit, Work::EmptyJournal, Answer::Nobody);
        }
    }

    /// Saves the cluster that the node formed or joined. Returns when this is on the disk.
    pub async fn save_cluster(&self, cluster_id: ClusterId) -> io::Result<()> {
        self.save(Work::SaveCluster(cluster_id)).await
    }

    /// Saves the incarnation of a new run. Returns when this is on the disk.
    pub async fn save_incarnation(&self, incarnation: u32) -> io::Result<()> {
        self.save(Work::SaveIncarnation(incarnation)).await
    }

    /// Saves the protocol version that is needed to read the snapshots. Returns when this is on the
    /// disk.
    pub async fn save_version(&self, version: u32) -> io::Result<()> {
        self.save(Work::SaveVersion(version)).await
    }

    /// Returns when the disk has finished a sync that began after the call.
    pub async fn probe(&self) -> io::Result<()> {
        self.save(Work::Probe).await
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

    async fn save(&self, work: Work) -> io::Result<()> {
        let (saved, outcome) = oneshot::channel();
        self.send(self.reserve().await?, work, Answer::Saved(saved));
        outcome.await.unwrap_or_else(|_| Err(StoreFailure::writer_ended()))?;
        Ok(())
    }

    /// Reserves a place in the writer's queue. The caller then changes the view and sends without
    /// waiting, so that the view and the writes have the same order.
    async fn reserve(&self) -> Result<mpsc::Permit<'_, Request>, StoreFailure> {
        self.shared.check()?;
        let Some(requests) = &self.queue.requests else {
            return Err(StoreFailure::writer_ended());
        };
        requests.reserve().await.map_err(|_| StoreFailure::writer_ended())
    }

    fn send(&self, permit: mpsc::Permit<'_, Request>, work: Work, answer: Answer) {
        let committed = self.shared.view.lock().committed;
        permit.send(Request { work, committed, answer });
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

    /// The news that the stored candidate has won is no promise, and reaches the disk with the next entry. A sync of its own would
    /// add two to each election.
    async fn save_vote(&mut self, vote: &RaftVote) -> io::Result<()> {
        if self
            .shared
            .view
            .lock()
            .vote
            .is_some_and(|own| own.leader_id == vote.leader_id && own < *vote)
        {
            let permit = self.reserve().await?;
            self.shared.view.lock().vote = Some(*vote);
            self.send(permit, Work::ConfirmVote(*vote), Answer::Nobody);
            return Ok(());
        }
        self.save(Work::SaveVote(*vote)).await
    }

    /// It is written with the next request. After a crash, the leader tells the rest.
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
        let ticket = self
            .shared
            .view
            .lock()
            .append_all(&entries)
            .map_err(|hole| io::Error::new(io::ErrorKind::InvalidInput, hole))?;
        let work = Work::Append { entries, ticket };
        self.send(permit, work, Answer::Flushed(callback));
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let permit = self.reserve().await?;
        self.shared.view.lock().truncate(last_log_id);
        let work = Work::Truncate { after: last_log_id };
        self.send(permit, work, Answer::Nobody);
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        let permit = self.reserve().await?;
        self.shared.view.lock().purge(log_id);
        self.send(permit, Work::Purge { upto: log_id }, Answer::Nobody);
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
        let parts = stream::try_unfold((self.clone(), half_open(&range)), next_part);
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
        let plan = self.shared.view.lock().plan(range.clone(), bytes_max);
        if let Plan::Held(entries) = plan {
            return Ok(entries);
        }
        let shared = self.shared.clone();
        let entries = tokio::task::spawn_blocking(move || shared.read(range, bytes_max)).await??;
        Ok(entries)
    }
}

type Parts = stream::Iter<std::vec::IntoIter<io::Result<RaftEntry>>>;

async fn next_part(
    (reader, range): (LogReader, Range<u64>),
) -> io::Result<Option<(Parts, (LogReader, Range<u64>))>> {
    let entries = reader.read(range.clone(), READ_BYTES_MAX).await?;
    let Some(last) = entries.last() else { return Ok(None) };
    let rest = last.log_id.index + 1..range.end;
    let entries: Vec<_> = entries.into_iter().map(Ok).collect();
    Ok(Some((stream::iter(entries), (reader, rest))))
}

#[derive(Debug, thiserror::Error)]
enum ReadError {
    #[error("{0}")]
    Damaged(#[from] Damage),
    #[error("{0}")]
    Engine(#[from] sled::Error),
}

/// Reads the entries of these indexes without gaps, up to about `bytes_max` bytes.
fn read_stored(
    db: &sled::Db,
    indexes: Range<u64>,
    bytes_max: usize,
) -> Result<Vec<RaftEntry>, ReadError> {
    let mut assembler = Assembler::from(indexes.start);
    let mut entries = Vec::new();
    let mut bytes = 0;
    for pair in db.range(format::log_keys(&indexes)) {
        let (key, value) = pair?;
        let Some(entry) = assembler.on_value(&key, &value)? else { continue };
        bytes += weight(&entry);
        entries.push(entry);
        if bytes >= bytes_max {
            return Ok(entries);
        }
    }
    assembler.finish()?;
    let end = indexes.start + entries.len() as u64;
    if end < indexes.end { Err(Damage::EntryMissing { index: end }.into()) } else { Ok(entries) }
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

impl Shared {
    fn check(&self) -> Result<(), StoreFailure> {
        self.failure.borrow().clone().map_or(Ok(()), Err)
    }

    /// Blocks. See [`LogReader::read`].
    fn read(&self, range: Range<u64>, bytes_max: usize) -> Result<Vec<RaftEntry>, StoreFailure> {
        // The plan's entries stay in sled until they have been read.
        let _kept = self.deletions.read();
        let plan = self.view.lock().plan(range, bytes_max);
        let (indexes, held) = match plan {
            Plan::Held(entries) => return Ok(entries),
            Plan::Stored { indexes, held } => (indexes, held),
        };
        let mut entries = read_stored(&self.db, indexes.clone(), bytes_max)
            .map_err(|error| self.fail(&StoreFailure::new("reading", error)))?;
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
        self.requests.take();
        // The writer panics only because of a bug, and the panic was already reported.
        drop(self.writer.take().map(JoinHandle::join));
    }
}
