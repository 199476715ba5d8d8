//! The *directory*: the replicated map from connection IDs to the nodes that own them. It also
//! holds the bans, the deployments, and the assignments that say which nodes store the messages of
//! which topics.
//!
//! A [`NodeRun`] is *current* from its join until its *eviction*, when it has left or the leader
//! considers it dead. An *entry* is the record of one connection. A *topic* is a group, a user or a
//! *stage* (one instance of an API, such as `chat/prod`), as the target of a publish.
//!
//! Raft replicates this state. It uses no clock, randomness or I/O: replicas that apply the same
//! commands in the same order are equal.
//!
//! Invariants:
//!
//! * One run owns a connection at any time. Only the connection's *standby* can take it over. That
//!   is the run which the owner has named to keep a copy of the connection's state. A takeover from
//!   an evicted owner does not need the owner's consent.
//! * At most one run of a node is current. It has the node's highest incarnation.
//! * A run's updates take effect in order and exactly once, however often they are proposed.
//! * If the owner of an entry is not current, the entry is *orphaned*: its standby takes it over
//!   or, without one, its `$disconnect` call is pending. So an eviction orphans all connections of
//!   a run in one step, however many there are.
//! * A run that is not current is kept exactly as long as it has entries.
//! * A topic is recorded once for each run that has connections of it, not for every connection.
//!   The eviction of a run removes its topics.
//! * The protocol version begins at 1, and never decreases. A command that needs a version appears
//!   in the log only after the version was raised to it.
//!
//! Checked by `a_late_repetition_does_not_restore_closed_connections`, and across nodes by
//! `invariants_hold_and_the_directory_matches_the_open_connections_for_all_seeds`.
//!
//! Reasons:
//!
//! * Topics are recorded per run, so that only a run's first and last connection of a topic need a
//!   commit, and a message crosses the network once for each node. A topic's ID is a hash of 64
//!   bits: if two topics have the same ID, some nodes get a message without having members.
//! * Updates are numbered, because a proposal without a response is repeated and may commit twice,
//!   even after the next update. Without the numbers, a removed entry could come back.

pub mod assignments;
pub(crate) mod command;
pub mod digests;
pub(crate) mod entries;
pub mod gaps;
pub mod orphan_scan;
pub mod placement;
pub(crate) mod shard;
pub(crate) mod topic_set;
pub mod update_batcher;
pub(crate) mod versions;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use posthorn_types::ids::{ConnectionId, DiskId, NodeId, NodeRun};
use posthorn_types::message::topic::TopicId;

use crate::bans::{Ban, BanKey, Bans, BansFull};
use crate::deployments::Deployments;
use crate::directory::assignments::{Assignment, Assignments, PartitionId};
pub use crate::directory::command::{Applied, BanChange, DirectoryCommand, RunUpdate, TopicChange};
pub use crate::directory::entries::StageConnections;
use crate::directory::entries::{Entries, StageKey};
use crate::directory::gaps::GapMarks;
use crate::directory::orphan_scan::OrphanScan;
use crate::directory::shard::Shard;
pub use crate::directory::shard::{ConnectionContext, DirectoryEntry, StoredEntry};
use crate::directory::topic_set::TopicSet;
pub use crate::directory::versions::{VERSION_7, VERSION_MIN};

/// The number of shards into which the entries are divided. It is large enough that copying one
/// causes no noticeable pause, and that an update copies few of them.
pub(crate) const SHARDS: usize = 2048;

/// One replica of the directory.
///
/// Cloning is cheap and gives a consistent snapshot: a shard is shared until the next write to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Directory {
    /// Number of joins and evictions so far.
    epoch: u64,
    /// The protocol version that the cluster uses.
    version: u32,
    /// The current runs, and the evicted ones that still have entries.
    runs: BTreeMap<NodeRun, RunRecord>,
    /// The highest incarnation of each node so far.
    latest_incarnations: BTreeMap<NodeId, u32>,
    /// The nodes that last lost their membership because an operator removed them, and not because
    /// they were absent.
    removed: BTreeSet<NodeId>,
    assignments: Assignments,
    entries: Entries,
    bans: Bans,
    deployments: Deployments,
    /// Records which runs must still report to another cell (a linked cluster) that it has missed
    /// messages.
    gap_marks: GapMarks,
}

/// The directory's record of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunRecord {
    /// The data directory that the process has locked.
    pub disk: DiskId,
    /// Host and port at which other nodes reach it.
    pub fabric_address: Arc<str>,
    /// Number of the last update applied. The first update has number 1.
    pub updates: u64,
    /// The epoch that began when the run joined.
    pub joined_at: u64,
    /// The epoch that began when the run was evicted. `None` while it is current.
    pub evicted_at: Option<u64>,
    /// The number of entries that the run owns.
    connections: u64,
    topics: TopicSet,
}

/// The first part of a snapshot: a directory without its entries, bans and deployments.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirectoryHeader {
    pub epoch: u64,
    pub version: u32,
    pub runs: Vec<(NodeRun, RunRecord)>,
    pub latest: Vec<(NodeId, u32)>,
    pub removed: BTreeSet<NodeId>,
    pub assignments: Assignments,
    pub gap_marks: GapMarks,
}

/// The snapshot is corrupt: no directory could have written it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    #[error("the snapshot contains run {0} twice")]
    RunTwice(NodeRun),
    #[error("the snapshot contains connection {0:?} twice")]
    ConnectionTwice(ConnectionId),
    #[error("the snapshot contains connection {connection:?} of run {owner}, but not that run")]
    OwnerUnknown { connection: ConnectionId, owner: NodeRun },
}

impl Default for Directory {
    fn default() -> Directory {
        Directory {
            epoch: 0,
            version: 1,
            runs: BTreeMap::new(),
            latest_incarnations: BTreeMap::new(),
            removed: BTreeSet::new(),
            assignments: Assignments::default(),
            entries: Entries::default(),
            bans: Bans::default(),
            deployments: Deployments::default(),
            gap_marks: GapMarks::default(),
        }
    }
}

impl Directory {
    /// Applies a committed command, and returns its result.
    pub fn apply(&mut self, command: &DirectoryCommand) -> Applied {
        match command {
            DirectoryCommand::Join { run, disk, fabric_address } => {
                self.join(*run, *disk, fabric_address)
            }
            DirectoryCommand::Evict { run } if self.is_current(*run) => {
                self.evict(*run);
                Applied::Evicted
            }
            DirectoryCommand::Update { run, update } if self.is_current(*run) => {
                self.update(*run, update)
            }
            DirectoryCommand::ChangeBans { run, change } if self.is_current(*run) => {
                self.change_bans(change)
            }
            DirectoryCommand::ChangeDeployments { run, change } if self.is_current(*run) => {
                match self.deployments.apply(change) {
                    Ok(()) => Applied::Updated,
                    // `Repeated` stands for "nothing changed", which includes a rejected change.
                    Err(_) => Applied::Repeated,
                }
            }
            // The run that the command names is not current, so the command has no effect.
            DirectoryCommand::Evict { .. }
            | DirectoryCommand::Update { .. }
            | DirectoryCommand::ChangeBans { .. }
            | DirectoryCommand::ChangeDeployments { .. } => Applied::Fenced,
            DirectoryCommand::Raise { version } => {
                self.version = self.version.max(*version);
                Applied::Raised
            }
            // Record why the node loses its membership: an operator removes it, or it is absent.
            DirectoryCommand::Dismiss { node, is_removed } => {
                self.removed.remove(node);
                if *is_removed {
                    self.removed.insert(*node);
                }
                Applied::Updated
            }
        }
    }

    pub fn entry(&self, connection: ConnectionId) -> Option<StoredEntry<'_>> {
        self.entries.get(connection)
    }

    /// Returns the run that has the connection: its owner or, if that was evicted, its standby.
    /// `None` if neither is current.
    pub fn holder(&self, entry: StoredEntry<'_>) -> Option<NodeRun> {
        let mut runs = [Some(entry.owner), entry.standby].into_iter().flatten();
        runs.find(|run| self.is_current(*run))
    }

    /// Whether a run has a connection of the stage that no other run could continue, because it
    /// lacks a current standby.
    pub fn has_unprotected_connection(&self, run: NodeRun, api: &str, stage: &str) -> bool {
        if !self.is_current(run) {
            return false;
        }
        let stage = StageKey::new(api, stage);

        let lacks_standby = self.entries.standbys(stage, run).any(|standby| {
            standby.is_none_or(|standby| standby == run || !self.is_current(standby))
        });
        if lacks_standby {
            return true;
        }

        // The run also holds the orphans whose standby it is, and those have no other copy.
        self.runs_with_orphans().any(|(owner, _)| {
            self.entries.standbys(stage, owner).any(|standby| standby == Some(run))
        })
    }

    /// Whether a stage has connections that are open, or whose `$disconnect` is pending.
    pub fn has_connections(&self, api: &str, stage: &str) -> bool {
        let stage = StageKey::new(api, stage);
        // `standbys` yields `None` for connections without a standby, so any item shows a
        // connection.
        self.runs.keys().any(|run| self.entries.standbys(stage, *run).next().is_some())
    }

    /// Counts the connections that current runs have, including those that have ended but whose
    /// `$disconnect` is pending.
    pub fn connections_by_stage(&self) -> StageConnections {
        self.entries.count_by_stage(|run| self.is_current(run))
    }

    pub fn deployments(&self) -> &Deployments {
        &self.deployments
    }

    pub fn bans(&self) -> &Bans {
        &self.bans
    }

    pub fn run(&self, run: NodeRun) -> Option<&RunRecord> {
        self.runs.get(&run)
    }

    /// Whether a run has joined, and has not been evicted.
    pub fn is_current(&self, run: NodeRun) -> bool {
        self.runs.get(&run).is_some_and(|known| known.evicted_at.is_none())
    }

    /// Whether a run has ended. A replica that is behind may wrongly return `false`, but never
    /// `true`.
    pub fn is_over(&self, run: NodeRun) -> bool {
        self.latest_incarnation(run.node) >= Some(run.incarnation) && !self.is_current(run)
    }

    /// Returns the node's current run, if it has one.
    pub fn current_run(&self, node: NodeId) -> Option<NodeRun> {
        let incarnation = self.latest_incarnation(node)?;
        Some(NodeRun { node, incarnation }).filter(|run| self.is_current(*run))
    }

    /// Returns the node's highest incarnation so far.
    pub fn latest_incarnation(&self, node: NodeId) -> Option<u32> {
        self.latest_incarnations.get(&node).copied()
    }

    /// Whether the node last lost its membership because an operator removed it.
    pub fn was_removed(&self, node: NodeId) -> bool {
        self.removed.contains(&node)
    }

    pub fn current_runs(&self) -> impl Iterator<Item = (NodeRun, &RunRecord)> {
        self.runs.iter().filter(|(_, run)| run.evicted_at.is_none()).map(|(id, run)| (*id, run))
    }

    /// Returns the evicted runs that still have orphaned connections, and how many each has.
    pub fn runs_with_orphans(&self) -> impl Iterator<Item = (NodeRun, u64)> {
        let evicted = self.runs.iter().filter(|(_, run)| run.evicted_at.is_some());
        evicted.map(|(id, run)| (*id, run.connections))
    }

    /// The current runs that have connections of a topic.
    pub fn runs_with_topic(&self, topic: TopicId) -> impl Iterator<Item = (NodeRun, &RunRecord)> {
        self.current_runs().filter(move |(_, run)| run.has_topic(topic))
    }

    /// Returns the runs that store the messages of a *partition* (a share of all topics). A run
    /// that has ended is replaced by `None`.
    pub fn assignment(&self, partition: PartitionId) -> Assignment {
        let Assignment { term, primary, standby } =
            self.assignments.0.get(&partition).copied().unwrap_or_default();
        let current = |run: Option<NodeRun>| run.filter(|run| self.is_current(*run));
        Assignment { term, primary: current(primary), standby: current(standby) }
    }

    /// The partitions that were ever used.
    pub fn partitions(&self) -> impl Iterator<Item = (PartitionId, Assignment)> {
        self.assignments.0.keys().map(|partition| (*partition, self.assignment(*partition)))
    }

    /// Returns the number of entries that a run owns.
    pub fn connections_of(&self, run: NodeRun) -> u64 {
        self.runs.get(&run).map_or(0, |run| run.connections)
    }

    /// Number of entries, including orphaned ones.
    pub fn len(&self) -> u64 {
        self.runs.values().map(|run| run.connections).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Number of joins and evictions so far. While it is unchanged, so is the set of current runs.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Whether any run has ever joined.
    pub fn has_had_runs(&self) -> bool {
        self.epoch > 0
    }

    /// The protocol version that the cluster uses.
    pub fn version(&self) -> u32 {
        self.version
    }

    /// All entries, in the same order on every replica.
    pub fn entries(&self) -> impl Iterator<Item = (ConnectionId, StoredEntry<'_>)> {
        self.entries.shards().iter().flat_map(|shard| shard.iter_after(None))
    }

    /// Returns the first shard from index `first` on that has entries, with its index.
    pub(super) fn share_shard_from(&self, first: usize) -> Option<(usize, Arc<Shard>)> {
        let shards = self.entries.shards();
        let index = first + shards.get(first..)?.iter().position(|shard| !shard.is_empty())?;
        Some((index, shards[index].clone()))
    }

    /// Returns the entries of a shard in order, starting after the ID `after` if given.
    pub(crate) fn shard(
        &self,
        shard: usize,
        after: Option<ConnectionId>,
    ) -> impl Iterator<Item = (ConnectionId, StoredEntry<'_>)> {
        self.entries.shards().get(shard).into_iter().flat_map(move |shard| shard.iter_after(after))
    }

    /// The orphaned connections, in the same order on every replica.
    pub fn orphans(&self) -> impl Iterator<Item = (ConnectionId, StoredEntry<'_>)> {
        let mut scan = OrphanScan::default();
        let ids = std::iter::from_fn(move || scan.next_part(self)).flat_map(|part| part.orphans());
        ids.filter_map(|id| Some((id, self.entry(id)?)))
    }

    /// Returns the header for a snapshot.
    pub fn header(&self) -> DirectoryHeader {
        DirectoryHeader {
            epoch: self.epoch,
            version: self.version,
            runs: self.runs.iter().map(|(id, run)| (*id, run.clone())).collect(),
            latest: self
                .latest_incarnations
                .iter()
                .map(|(node, latest)| (*node, *latest))
                .collect(),
            removed: self.removed.clone(),
            assignments: self.assignments.clone(),
            gap_marks: self.gap_marks.clone(),
        }
    }

    /// Creates a directory without entries. Add them with [`Directory::restore_entry`].
    pub fn restore(header: DirectoryHeader) -> Result<Directory, RestoreError> {
        let DirectoryHeader { epoch, version, runs, latest, removed, assignments, gap_marks } =
            header;
        let latest = latest.into_iter().collect();
        let empty = Directory::default();
        let mut directory = Directory {
            epoch,
            version,
            latest_incarnations: latest,
            removed,
            assignments,
            gap_marks,
            ..empty
        };
        // `restore_entry` and `restore_topics` rebuild the count of connections and the topics.
        for (id, run) in runs {
            let run = RunRecord { connections: 0, topics: TopicSet::default(), ..run };
            if directory.runs.insert(id, run).is_some() {
                return Err(RestoreError::RunTwice(id));
            }
        }
        Ok(directory)
    }

    /// Adds an entry to a directory that is being restored.
    pub fn restore_entry(
        &mut self,
        id: ConnectionId,
        entry: &DirectoryEntry,
    ) -> Result<(), RestoreError> {
        let owner = entry.owner;
        let Some(run) = self.runs.get_mut(&owner) else {
            return Err(RestoreError::OwnerUnknown { connection: id, owner });
        };
        run.connections += 1;
        if !self.entries.insert(id, entry) {
            return Err(RestoreError::ConnectionTwice(id));
        }
        Ok(())
    }

    /// Adds topics to a run of a directory that is being restored.
    pub fn restore_topics(&mut self, run: NodeRun, topics: impl IntoIterator<Item = TopicId>) {
        if let Some(run) = self.runs.get_mut(&run) {
            for topic in topics {
                run.topics.insert(topic);
            }
        }
    }

    pub fn restore_ban(&mut self, key: BanKey, ban: Ban) {
        self.bans.restore(key, ban);
    }

    pub fn restore_deployments(&mut self, deployments: Deployments) {
        self.deployments = deployments;
    }

    fn change_bans(&mut self, change: &BanChange) -> Applied {
        match change {
            BanChange::Put(key, ban) => match self.bans.put(key, ban.clone()) {
                Ok(()) => Applied::Updated,
                Err(BansFull) => Applied::Full,
            },
            BanChange::Lift(key) => {
                let existed = self.bans.lift(key);
                if existed { Applied::Updated } else { Applied::Repeated }
            }
        }
    }

    /// Applies [`DirectoryCommand::Join`].
    fn join(&mut self, run: NodeRun, disk: DiskId, fabric_address: &Arc<str>) -> Applied {
        let current = self.current_run(run.node);
        // Another process, with another data directory, may still be running as this node.
        if let Some(current) = current
            && self.runs.get(&current).is_some_and(|known| known.disk != disk)
        {
            return Applied::Occupied { current: current.incarnation };
        }
        // The join was applied before, and this is a repetition.
        if current == Some(run) {
            return Applied::Joined;
        }
        if let Some(latest) = self.latest_incarnation(run.node)
            && run.incarnation <= latest
        {
            return Applied::Superseded { latest };
        }

        // The new process has locked the same data directory, so the earlier run has ended.
        if let Some(current) = current {
            self.evict(current);
        }
        debug_assert_eq!(self.current_run(run.node), None, "a node gets a second current run");
        self.epoch += 1;
        self.latest_incarnations.insert(run.node, run.incarnation);
        self.runs.insert(run, RunRecord::new(disk, fabric_address.clone(), self.epoch));
        Applied::Joined
    }

    /// Ends a run, which orphans its entries.
    fn evict(&mut self, run: NodeRun) {
        self.epoch += 1;
        if let Some(evicted) = self.runs.get_mut(&run) {
            evicted.evicted_at = Some(self.epoch);
            evicted.topics = TopicSet::default();
        }
        self.forget_if_settled(run);
        debug_assert!(
            self.run(run).is_none_or(|record| record.connections > 0),
            "a settled run stays"
        );
    }

    /// Applies an update of a current run, unless it was applied before.
    fn update(&mut self, run: NodeRun, update: &RunUpdate) -> Applied {
        let Some(known) = self.runs.get_mut(&run) else { return Applied::Fenced };
        let RunUpdate { number, opened, amended, taken_over, standbys, closed, topics, .. } =
            update;
        if *number <= known.updates {
            return Applied::Repeated;
        }
        known.updates = *number;

        for change in topics {
            if change.is_added {
                known.topics.insert(change.topic);
            } else {
                known.topics.remove(change.topic);
            }
        }

        for (connection, context) in opened {
            let entry = DirectoryEntry { owner: run, standby: None, context: context.clone() };
            if self.entries.insert(*connection, &entry) {
                known.connections += 1;
            }
        }
        for (connection, context) in amended {
            self.amend(run, *connection, context);
        }
        for connection in taken_over {
            self.take_over(run, *connection);
        }
        for (connection, standby) in standbys {
            if self.entry(*connection).is_some_and(|entry| entry.owner == run) {
                self.entries.assign(*connection, run, *standby);
            }
        }
        for connection in closed {
            self.close(run, *connection);
        }

        let is_current =
            |run: &NodeRun| self.runs.get(run).is_some_and(|record| record.evicted_at.is_none());
        for change in &update.assignments {
            self.assignments.apply(run, *change, is_current);
        }
        for change in &update.gap_marks {
            self.gap_marks.apply(run, change, is_current);
        }
        Applied::Updated
    }

    /// Replaces a connection's context. Does nothing if the connection has ended or moved.
    fn amend(&mut self, owner: NodeRun, connection: ConnectionId, context: &ConnectionContext) {
        let Some(stored) = self.entry(connection).filter(|entry| entry.owner == owner) else {
            return;
        };
        let entry = DirectoryEntry { owner, standby: stored.standby, context: context.clone() };
        self.entries.remove(connection);
        self.entries.insert(connection, &entry);
    }

    /// Makes `run` the owner of a connection. Does nothing if it is not the standby any more.
    fn take_over(&mut self, run: NodeRun, connection: ConnectionId) {
        let Some(entry) = self.entry(connection) else { return };
        if entry.standby != Some(run) {
            return;
        }
        let former_owner = entry.owner;

        self.entries.assign(connection, run, None);
        for (affected, change) in [(run, 1), (former_owner, -1)] {
            if let Some(record) = self.runs.get_mut(&affected) {
                record.connections = record.connections.saturating_add_signed(change);
            }
        }
        self.forget_if_settled(former_owner);
        debug_assert!(
            self.entry(connection).is_some_and(|entry| entry.owner == run),
            "wrong owner"
        );
    }

    /// Removes an entry of this run, or an orphaned one. An entry stays if another current run is
    /// its [holder](Directory::holder).
    fn close(&mut self, run: NodeRun, connection: ConnectionId) {
        let Some(entry) = self.entry(connection) else { return };
        let owner = entry.owner;
        if owner != run && self.holder(entry).is_some_and(|holder| holder != run) {
            return;
        }
        self.entries.remove(connection);
        if let Some(record) = self.runs.get_mut(&owner) {
            record.connections -= 1;
        }
        self.forget_if_settled(owner);
    }

    /// Removes a run if it is *settled*: it was evicted, and has no entries left.
    fn forget_if_settled(&mut self, run: NodeRun) {
        let is_settled = |run: &RunRecord| run.evicted_at.is_some() && run.connections == 0;
        if self.runs.get(&run).is_some_and(is_settled) {
            self.runs.remove(&run);
        }
    }
}

impl RunRecord {
    pub fn new(disk: DiskId, fabric_address: Arc<str>, joined_at: u64) -> RunRecord {
        RunRecord {
            disk,
            fabric_address,
            updates: 0,
            joined_at,
            evicted_at: None,
            connections: 0,
            topics: TopicSet::default(),
        }
    }

    /// Returns the run's topics, in the same order on every replica.
    pub fn topics(&self) -> impl Iterator<Item = TopicId> {
        self.topics.iter()
    }

    pub fn has_topic(&self, topic: TopicId) -> bool {
        self.topics.contains(topic)
    }
}

/// Returns the index of the shard that holds a connection's entry.
pub(crate) fn shard_of(connection: ConnectionId) -> usize {
    connection.hash64() as usize % SHARDS
}
