//! The state machine that Raft replicates: the connection directory in memory, rebuilt from
//! snapshot and log.
//!
//! Invariants:
//!
//! * When a replica reports an index as applied, readers see all entries up to it.
//! * Readers never wait for more than [`CHANGES_MAX`] changes plus one command. Applying never
//!   waits for a snapshot.
//! * A snapshot replaces the state only after it was validated completely and is on the disk.

use std::io;
use std::path::Path;
use std::sync::Arc;

use futures_util::{Stream, StreamExt as _};
use openraft::EntryPayload;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use parking_lot::Mutex;
use posthorn_base::descriptors::{ShortageRetry, is_shortage};
use posthorn_cluster::directory::digests::{DigestHistory, DigestRecorder, ReplicaDigests};
use posthorn_cluster::directory::{Applied, Directory, DirectoryCommand};
use posthorn_types::ids::NodeRun;
use posthorn_types::sync::RwLock;
use tokio::sync::watch;

use super::snapshot::{SnapshotError, SnapshotFile, Snapshots};
use super::types::{
    LogId, LogPosition, RaftEntry, Snapshot, SnapshotMeta, StoredMembership, TypeConfig,
};

/// The most commands that are applied under one write lock.
const COMMANDS_MAX: usize = 256;
/// The number of changes, such as opened and closed connections, after which the write lock is
/// released. One command may have this many. They can take some milliseconds right after a snapshot
/// has begun: the snapshot shares the directory's memory, so each part is copied before its first
/// change.
const CHANGES_MAX: usize = 1024;

/// One node's copy of the directory, for reading. Clones share the same copy.
#[derive(Clone)]
pub struct Replica {
    shared: Arc<ReplicaState>,
}

/// The directory, and the watches through which tasks learn of its changes.
struct ReplicaState {
    directory: RwLock<Directory>,
    /// Changes only under the write lock of `directory`.
    recorder: Mutex<DigestRecorder>,
    digests: watch::Sender<ReplicaDigests>,
    /// The index of the last applied entry.
    applied: watch::Sender<Option<u64>>,
    applied_position: Mutex<LogPosition>,
    epoch: watch::Sender<u64>,
    version: watch::Sender<u32>,
    /// The revision of the deployed APIs in the directory. It grows with each change of them.
    deployed: watch::Sender<u64>,
    /// The revision of the deployed APIs that the node has compiled and serves.
    served: watch::Sender<u64>,
}

/// The state machine that openraft applies entries to.
pub struct StateMachine {
    replica: Replica,
    snapshots: Snapshots,
    applied: Option<LogId>,
    membership: StoredMembership,
}

/// A view of the state at one moment, to be written to a file.
pub struct SnapshotBuilder {
    snapshots: Snapshots,
    meta: SnapshotMeta,
    /// The directory to write. It is taken out for writing, so that it is not freed on an async
    /// thread.
    directory: Option<Directory>,
}

impl Replica {
    fn new() -> Replica {
        let directory = Directory::default();
        let epoch = watch::Sender::new(directory.epoch());
        let version = watch::Sender::new(directory.version());
        let recorder = DigestRecorder::new(&directory, None);
        let shared = ReplicaState {
            directory: RwLock::new(directory),
            digests: watch::Sender::new(recorder.digests()),
            recorder: Mutex::new(recorder),
            applied: watch::Sender::new(None),
            applied_position: Mutex::default(),
            epoch,
            version,
            deployed: watch::Sender::new(0),
            served: watch::Sender::new(0),
        };
        Replica { shared: Arc::new(shared) }
    }

    /// Calls `read` with the directory, under a read lock.
    ///
    /// `read` must be short, because applying waits for it. For longer work, clone the directory,
    /// which is cheap.
    #[track_caller]
    pub fn read<T>(&self, read: impl FnOnce(&Directory) -> T) -> T {
        read(&self.shared.directory.read())
    }

    /// Returns the index of the last applied entry. `None` before the first.
    pub fn applied_index(&self) -> Option<u64> {
        *self.shared.applied.borrow()
    }

    /// Returns the position of the last applied entry.
    pub fn applied_position(&self) -> LogPosition {
        *self.shared.applied_position.lock()
    }

    /// Returns a watch of [`Replica::applied_index`].
    pub fn watch_applied(&self) -> watch::Receiver<Option<u64>> {
        self.shared.applied.subscribe()
    }

    /// Returns once all entries up to the index are applied.
    pub async fn wait_applied(&self, index: u64) {
        let mut applied = self.watch_applied();
        // Fails only when the replica is dropped, and `self` holds it.
        drop(applied.wait_for(|applied| *applied >= Some(index)).await);
    }

    /// Returns once this replica shows that the [`NodeRun`] has joined the cluster.
    pub async fn wait_joined(&self, run: NodeRun) {
        let mut epoch = self.watch_epoch();
        while self.read(|directory| directory.latest_incarnation(run.node)) < Some(run.incarnation)
        {
            // Fails only when the replica is dropped, and `self` holds it.
            drop(epoch.changed().await);
        }
    }

    /// Returns a watch of [`Directory::epoch`], which changes when runs join or are evicted.
    pub fn watch_epoch(&self) -> watch::Receiver<u64> {
        self.shared.epoch.subscribe()
    }

    /// Returns a watch of [`Directory::version`], which changes when the cluster starts to use a
    /// later protocol version.
    pub fn watch_version(&self) -> watch::Receiver<u32> {
        self.shared.version.subscribe()
    }

    /// Returns a watch of the revision of [`Directory::deployments`].
    pub fn watch_deployments(&self) -> watch::Receiver<u64> {
        self.shared.deployed.subscribe()
    }

    /// Returns a watch of the digests of the deployments and the bans.
    pub(crate) fn watch_digests(&self) -> watch::Receiver<ReplicaDigests> {
        self.shared.digests.subscribe()
    }

    /// Calls `read` with the history of this replica's digests. Applying waits for it.
    pub fn read_history<T>(&self, read: impl FnOnce(&DigestHistory) -> T) -> T {
        read(self.shared.recorder.lock().history())
    }

    /// Waits until this replica has applied the last change in the history of another, and returns
    /// whether the two agree. A revision alone does not show that they have the same deployments.
    pub async fn agrees_with(&self, other: &DigestHistory) -> bool {
        if let Some(change) = other.changes.back() {
            self.wait_applied(change.index).await;
        }
        self.read_history(|history| history.first_difference(other).is_none())
    }

    /// Reports that the node has compiled this revision of the deployments, and serves its stages.
    pub fn on_served(&self, revision: u64) {
        self.shared.served.send_replace(revision);
    }

    /// Returns once the node serves this revision of the deployments, or a later one.
    pub async fn wait_served(&self, revision: u64) {
        // Fails only when the replica is dropped, and `self` holds it.
        drop(self.shared.served.subscribe().wait_for(|served| *served >= revision).await);
    }

    /// Returns once the node serves all deployments that this replica has now.
    pub async fn wait_all_served(&self) {
        self.wait_served(self.read(|directory| directory.deployments().revision)).await;
    }

    /// Applies the entries under one write lock, and returns the outcome of each command.
    fn apply<'a>(&self, entries: impl Iterator<Item = &'a RaftEntry>) -> Vec<Applied> {
        let mut directory = self.shared.directory.write();
        let mut outcomes = Vec::new();
        for entry in entries {
            let command = entry_command(entry);
            outcomes.extend(command.map(|command| directory.apply(command)));
            self.shared.recorder.lock().on_applied(entry.log_id.index, command, &directory);
        }
        outcomes
    }

    /// Replaces the whole directory with that of a snapshot, and returns the previous one.
    fn replace(&self, directory: Directory, applied: Option<LogId>) -> Directory {
        let recorder = DigestRecorder::new(&directory, applied.map(|applied| applied.index));
        let mut current = self.shared.directory.write();
        *self.shared.recorder.lock() = recorder;
        std::mem::replace(&mut *current, directory)
    }

    /// Updates the watches, after entries or a snapshot were applied.
    fn on_applied(&self, applied: Option<LogId>) {
        let (epoch, version) = self.read(|directory| (directory.epoch(), directory.version()));
        *self.shared.applied_position.lock() = applied.into();
        self.shared.applied.send_replace(applied.map(|applied| applied.index));
        send_if_changed(&self.shared.epoch, epoch);
        send_if_changed(&self.shared.version, version);
        let revision = self.read(|directory| directory.deployments().revision);
        send_if_changed(&self.shared.deployed, revision);
        let digests = self.shared.recorder.lock().digests();
        send_if_changed(&self.shared.digests, digests);
    }
}

impl StateMachine {
    /// Opens the snapshots, and starts with an empty directory. Blocks.
    ///
    /// The data directory must be open already: its [`LogStore`](super::store::LogStore) keeps
    /// other processes out.
    pub fn open(data_dir: &Path) -> Result<StateMachine, SnapshotError> {
        Ok(StateMachine {
            replica: Replica::new(),
            snapshots: Snapshots::open(&data_dir.join("snapshots"))?,
            applied: None,
            membership: StoredMembership::default(),
        })
    }

    pub fn replica(&self) -> Replica {
        self.replica.clone()
    }

    /// Returns the last applied entry, and a cheap copy of the directory as of that entry.
    pub(crate) fn state(&self) -> (Option<LogId>, Directory) {
        (self.applied, self.replica.read(Directory::clone))
    }

    /// Returns a handle to the snapshots, for example to receive one from the leader.
    pub fn snapshots(&self) -> Snapshots {
        self.snapshots.clone()
    }

    /// Applies a batch of entries under one write lock, and then responds to their proposers.
    fn apply_batch(&mut self, batch: Vec<EntryResponder<TypeConfig>>) {
        let mut outcomes = self.replica.apply(batch.iter().map(|(entry, _)| entry)).into_iter();

        let mut responses = Vec::new();
        for (entry, responder) in batch {
            let RaftEntry { log_id, payload } = entry;
            let outcome = match payload {
                EntryPayload::Blank => None,
                EntryPayload::Normal(_) => outcomes.next(),
                EntryPayload::Membership(membership) => {
                    self.membership = StoredMembership::new(Some(log_id), membership);
                    None
                }
            };
            self.applied = Some(log_id);
            responses.extend(responder.map(|responder| (responder, outcome)));
        }

        self.replica.on_applied(self.applied);
        for (responder, outcome) in responses {
            responder.send(outcome);
        }
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + Send,
    {
        let mut batch = Vec::new();
        let mut changes = 0;
        while let Some(entry) = entries.next().await {
            let entry = entry?;
            changes += entry_command(&entry.0).map_or(0, count_changes);
            batch.push(entry);
            if batch.len() >= COMMANDS_MAX || changes >= CHANGES_MAX {
                self.apply_batch(std::mem::take(&mut batch));
                changes = 0;
                // Let other tasks run: a node that catches up applies entries for seconds.
                tokio::task::yield_now().await;
            }
        }
        self.apply_batch(batch);
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        let last_membership = self.membership.clone();
        SnapshotBuilder {
            snapshots: self.snapshots.clone(),
            meta: SnapshotMeta { last_log_id: self.applied, last_membership },
            directory: Some(self.replica.read(Directory::clone)),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotFile,
    ) -> io::Result<()> {
        let snapshots = self.snapshots.clone();
        let expected = meta.clone();
        let install = move || snapshots.install(&expected, &snapshot);
        let directory = retry_on_shortage("install a snapshot", install).await?;

        let before = self.replica.replace(directory, meta.last_log_id);
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.replica.on_applied(self.applied);
        // Freeing millions of entries takes a while, so do it in the background.
        tokio::task::spawn_blocking(move || drop(before));
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(self.snapshots.current())
    }
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let snapshots = self.snapshots.clone();
        let Some(directory) = self.directory.take() else {
            return Err(io::Error::other("the builder was already used: it builds one snapshot"));
        };
        let meta = self.meta.clone();
        let build = move || snapshots.build(meta.clone(), &directory);
        retry_on_shortage("write a snapshot", build).await
    }
}

/// Runs `work` on a blocking thread, and retries it while the system lacks file descriptors or
/// memory. Raft would treat every error as fatal for the node.
async fn retry_on_shortage<T: Send + 'static>(
    task: &'static str,
    work: impl Fn() -> Result<T, SnapshotError> + Send + Sync + 'static,
) -> io::Result<T> {
    let work = Arc::new(work);
    let mut backoff = ShortageRetry::new(task);
    let outcome = loop {
        let attempt = work.clone();
        match tokio::task::spawn_blocking(move || attempt()).await? {
            Err(SnapshotError::Io { error, .. }) if is_shortage(&error) => {
                backoff.wait(&error).await;
            }
            outcome => break outcome,
        }
    };
    backoff.on_success();
    // The closure may hold a view of millions of entries, which take a while to free.
    tokio::task::spawn_blocking(move || drop(work));
    Ok(outcome?)
}

/// Sets the value of a watch, and wakes its receivers only if that is a change.
fn send_if_changed<T: Copy + PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|current| {
        let previous = std::mem::replace(current, value);
        previous != value
    });
}

fn entry_command(entry: &RaftEntry) -> Option<&DirectoryCommand> {
    match &entry.payload {
        EntryPayload::Normal(proposal) => Some(proposal.command()),
        EntryPayload::Blank | EntryPayload::Membership(_) => None,
    }
}

/// Returns how much a command counts towards `CHANGES_MAX`.
fn count_changes(command: &DirectoryCommand) -> usize {
    match command {
        DirectoryCommand::Join { .. }
        | DirectoryCommand::Evict { .. }
        | DirectoryCommand::Raise { .. }
        | DirectoryCommand::ChangeBans { .. }
        | DirectoryCommand::ChangeDeployments { .. }
        | DirectoryCommand::Dismiss { .. } => 1,
        DirectoryCommand::Update { update, .. } => update.len(),
    }
}
