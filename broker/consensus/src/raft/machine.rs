//! The state machine that raft replicates: a directory in memory, rebuilt from snapshot and log.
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
use openraft::storage::{ApplyResponder, EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use posthorn_base::descriptors::{Backoff, is_shortage};
use posthorn_cluster::directory::{Applied, Command, Directory};
use posthorn_types::ids::NodeRun;
use posthorn_types::sync::RwLock;
use tokio::sync::watch;

use super::snapshot::{SnapshotError, SnapshotFile, Snapshots};
use super::types::{LogId, RaftEntry, Snapshot, SnapshotMeta, StoredMembership, TypeConfig};

/// Commands applied under one write lock.
const COMMANDS_MAX: usize = 256;
/// Connections opened and closed under one write lock: as many as one command may have. This takes
/// some milliseconds right after a snapshot began, because each shard is copied before its first
/// change.
const CHANGES_MAX: usize = 1024;

/// One node's copy of the directory, for reading. Clones share the same copy.
#[derive(Clone)]
pub struct Replica {
    shared: Arc<Shared>,
}

struct Shared {
    directory: RwLock<Directory>,
    /// The index of the last applied entry.
    applied: watch::Sender<Option<u64>>,
    epoch: watch::Sender<u64>,
    version: watch::Sender<u32>,
    /// The revision of the deployments in the directory.
    deployed: watch::Sender<u64>,
    /// The revision of the deployments that the node has compiled.
    served: watch::Sender<u64>,
}

/// The state machine that openraft applies entries to.
pub struct Machine {
    replica: Replica,
    snapshots: Snapshots,
    applied: Option<LogId>,
    membership: StoredMembership,
}

/// A view of the state at one moment, to be written to a file.
pub struct SnapshotBuilder {
    snapshots: Snapshots,
    meta: SnapshotMeta,
    /// None once it was taken for writing, so that it is not freed on an async thread.
    directory: Option<Directory>,
}

impl Replica {
    fn new() -> Replica {
        let directory = Directory::default();
        let epoch = watch::Sender::new(directory.epoch());
        let version = watch::Sender::new(directory.version());
        let (directory, applied) = (RwLock::new(directory), watch::Sender::new(None));
        let deployed = watch::Sender::new(0);
        let served = watch::Sender::new(0);
        Replica {
            shared: Arc::new(Shared { directory, applied, epoch, version, deployed, served }),
        }
    }

    /// `read` must be short, because applying waits for it. For longer work, clone the directory,
    /// which is cheap.
    #[track_caller]
    pub fn read<T>(&self, read: impl FnOnce(&Directory) -> T) -> T {
        read(&self.shared.directory.read())
    }

    /// The index of the last entry applied. None before the first.
    pub fn applied_index(&self) -> Option<u64> {
        *self.shared.applied.borrow()
    }

    /// Changes with [`Replica::applied_index`].
    pub fn watch_applied(&self) -> watch::Receiver<Option<u64>> {
        self.shared.applied.subscribe()
    }

    /// Returns once all entries up to the index are applied.
    pub async fn wait_applied(&self, index: u64) {
        let mut applied = self.watch_applied();
        // Fails only when the replica is dropped, and `self` holds it.
        drop(applied.wait_for(|applied| *applied >= Some(index)).await);
    }

    /// Returns once this replica shows that the run has joined.
    pub async fn wait_joined(&self, run: NodeRun) {
        let mut epoch = self.watch_epoch();
        while self.read(|directory| directory.latest(run.node)) < Some(run.incarnation) {
            // Fails only when the replica is dropped, and `self` holds it.
            drop(epoch.changed().await);
        }
    }

    /// Changes when runs join or are evicted: [`Directory::epoch`].
    pub fn watch_epoch(&self) -> watch::Receiver<u64> {
        self.shared.epoch.subscribe()
    }

    /// Changes when the cluster starts to use a later protocol version: [`Directory::version`].
    pub fn watch_version(&self) -> watch::Receiver<u32> {
        self.shared.version.subscribe()
    }

    /// Changes with the revision of [`Directory::deployments`].
    pub fn watch_deployments(&self) -> watch::Receiver<u64> {
        self.shared.deployed.subscribe()
    }

    /// The node's stages are now those of this revision.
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

    /// Returns the outcome of each command.
    fn apply<'a>(&self, commands: impl Iterator<Item = &'a Command>) -> Vec<Applied> {
        let mut directory = self.shared.directory.write();
        commands.map(|command| directory.apply(command)).collect()
    }

    /// Returns the previous state.
    fn replace(&self, directory: Directory) -> Directory {
        std::mem::replace(&mut *self.shared.directory.write(), directory)
    }

    fn on_applied(&self, applied: Option<LogId>) {
        let (epoch, version) = self.read(|directory| (directory.epoch(), directory.version()));
        self.shared.applied.send_replace(applied.map(|applied| applied.index));
        self.shared.epoch.send_if_modified(|shown| std::mem::replace(shown, epoch) != epoch);
        self.shared.version.send_if_modified(|shown| std::mem::replace(shown, version) != version);
        let latest = self.read(|directory| directory.deployments().revision);
        self.shared.deployed.send_if_modified(|shown| std::mem::replace(shown, latest) != latest);
    }
}

impl Machine {
    /// Blocks. The data directory must be open already: its [`LogStore`](super::store::LogStore)
    /// keeps other processes out.
    pub fn open(data_dir: &Path) -> Result<Machine, SnapshotError> {
        Ok(Machine {
            replica: Replica::new(),
            snapshots: Snapshots::open(&data_dir.join("snapshots"))?,
            applied: None,
            membership: StoredMembership::default(),
        })
    }

    pub fn replica(&self) -> Replica {
        self.replica.clone()
    }

    /// For receiving snapshots from the leader.
    pub fn snapshots(&self) -> Snapshots {
        self.snapshots.clone()
    }

    fn apply_part(&mut self, part: Vec<EntryResponder<TypeConfig>>) {
        let commands = part.iter().filter_map(|(entry, _)| command_of(entry));
        let mut outcomes = self.replica.apply(commands).into_iter();
        let mut answers = Vec::new();
        for (entry, responder) in part {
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
            answers.extend(responder.map(|responder| (responder, outcome)));
        }
        self.replica.on_applied(self.applied);
        answer(answers);
    }
}

impl RaftStateMachine<TypeConfig> for Machine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + Send,
    {
        let mut part = Vec::new();
        let mut changes = 0;
        while let Some(entry) = entries.next().await {
            let entry = entry?;
            changes += command_of(&entry.0).map_or(0, changes_of);
            part.push(entry);
            if part.len() >= COMMANDS_MAX || changes >= CHANGES_MAX {
                self.apply_part(std::mem::take(&mut part));
                changes = 0;
                // A node that catches up applies entries for seconds.
                tokio::task::yield_now().await;
            }
        }
        self.apply_part(part);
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
        let (snapshots, expected) = (self.snapshots.clone(), meta.clone());
        let install = move || snapshots.install(&expected, &snapshot);
        let directory = until_possible("install a snapshot", install).await?;
        let before = self.replica.replace(directory);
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
        until_possible("write a snapshot", build).await
    }
}

/// Retries work on a snapshot while the system lacks file descriptors or memory. raft treats every
/// error as fatal for the node.
async fn until_possible<T: Send + 'static>(
    task: &'static str,
    work: impl Fn() -> Result<T, SnapshotError> + Send + Sync + 'static,
) -> io::Result<T> {
    let (work, mut backoff) = (Arc::new(work), Backoff::new(task));
    let done = loop {
        let attempt = work.clone();
        match tokio::task::spawn_blocking(move || attempt()).await? {
            Err(SnapshotError::Io { error, .. }) if is_shortage(&error) => {
                backoff.wait(&error).await;
            }
            done => break done,
        }
    };
    backoff.on_success();
    // The closure may hold a view of millions of entries, which take a while to free.
    tokio::task::spawn_blocking(move || drop(work));
    Ok(done?)
}

fn command_of(entry: &RaftEntry) -> Option<&Command> {
    match &entry.payload {
        EntryPayload::Normal(proposal) => Some(proposal.command()),
        EntryPayload::Blank | EntryPayload::Membership(_) => None,
    }
}

fn changes_of(command: &Command) -> usize {
    match command {
        Command::Join { .. }
        | Command::Evict { .. }
        | Command::Raise { .. }
        | Command::ChangeBans { .. }
        | Command::ChangeDeployments { .. }
        | Command::Dismiss { .. } => 1,
        Command::Update { update, .. } => update.len(),
    }
}

fn answer(answers: Vec<(ApplyResponder<TypeConfig>, Option<Applied>)>) {
    for (responder, outcome) in answers {
        responder.send(outcome);
    }
}
