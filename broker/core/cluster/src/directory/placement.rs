//! Finds the node that has a connection, and its successor if the owner has failed. Also ranks the
//! nodes that could be a *standby*: one that keeps a copy of a connection or of stored messages,
//! and takes over after a failure.
//!
//! A [`NodeRun`] is *current* until it is *evicted*, because it has left or failed.

use std::sync::Arc;

use posthorn_types::ids::{ConnectionId, DiskId, NodeRun};

use crate::directory::Directory;
use crate::directory::assignments::PartitionId;

/// Where a connection is, according to one replica of the directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Located {
    At(NodeRun),
    /// Its owner was evicted, and no other node has a copy. So the connection has ended.
    Over,
    /// This replica does not know the connection. It may be behind.
    Unknown,
}

/// Looks up the run that has a connection.
pub fn locate(directory: &Directory, connection: ConnectionId) -> Located {
    let Some(entry) = directory.entry(connection) else { return Located::Unknown };
    match directory.holder(entry) {
        Some(run) => Located::At(run),
        None => Located::Over,
    }
}

/// Where a node sends messages for a connection that it does not own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConnectionRoute {
    /// To the process with this data directory.
    To { owner: NodeRun, disk: DiskId, address: Arc<str> },
    /// Nowhere: the connection has ended.
    Ended,
    /// This replica does not know the connection. It may be behind.
    Unknown,
}

/// Returns where to send messages for a connection that this process does not have.
///
/// `disk` is the data directory of this process. It is compared rather than the node ID: a node
/// that was replaced has a new data directory, and does not have its predecessor's connections.
pub fn route(directory: &Directory, connection: ConnectionId, disk: DiskId) -> ConnectionRoute {
    let owner = match locate(directory, connection) {
        Located::At(owner) => owner,
        Located::Over => return ConnectionRoute::Ended,
        Located::Unknown => return ConnectionRoute::Unknown,
    };
    match directory.run(owner) {
        Some(run) if run.disk != disk => {
            ConnectionRoute::To { owner, disk: run.disk, address: run.fabric_address.clone() }
        }
        // The owner is a run of this process or of an earlier one with the same data directory.
        // This process does not have the connection, so it has ended.
        Some(_) | None => ConnectionRoute::Ended,
    }
}

/// Returns the successor: the run that continues a connection of an evicted run, or calls
/// `$disconnect` for it.
///
/// That is the connection's standby. Without one, the successor is chosen by rendezvous hashing, so
/// all replicas agree without communication. Candidates are the current runs that had joined before
/// the eviction, so that a node that joins later does not repeat calls that another has begun. If
/// none of them is left, all current runs are candidates.
///
/// `None` if the owner is current, or if there is no current run.
pub fn successor(
    directory: &Directory,
    connection: ConnectionId,
    owner: NodeRun,
) -> Option<NodeRun> {
    let evicted_at = directory.run(owner)?.evicted_at?;
    let standby = directory.entry(connection).and_then(|entry| directory.holder(entry));
    if standby.is_some() {
        return standby;
    }

    let earlier_runs = directory.current_runs().filter(|(_, run)| run.joined_at < evicted_at);
    heaviest(connection, earlier_runs.map(|(run, _)| run))
        .or_else(|| heaviest(connection, directory.current_runs().map(|(run, _)| run)))
}

/// Returns the run with the highest rendezvous weight for a connection.
fn heaviest(connection: ConnectionId, runs: impl Iterator<Item = NodeRun>) -> Option<NodeRun> {
    runs.max_by_key(|run| (weight(connection, *run), *run))
}

/// The runs that can hold a copy of a connection of `owner`, the preferred one first.
pub fn standbys(directory: &Directory, connection: ConnectionId, owner: NodeRun) -> Vec<NodeRun> {
    let others = directory.current_runs().map(|(run, _)| run).filter(|run| *run != owner);
    let mut others: Vec<_> = others.collect();
    others.sort_by_key(|run| std::cmp::Reverse((weight(connection, *run), *run)));
    others
}

/// The runs that can store the messages of a partition (a share of all topics), the preferred one
/// first.
pub fn candidates(directory: &Directory, partition: PartitionId) -> Vec<NodeRun> {
    let mut runs: Vec<_> = directory.current_runs().map(|(run, _)| run).collect();
    let weight = |run: &NodeRun| mix(u64::from(run.node.0) << 8 | u64::from(partition));
    runs.sort_by_key(|run| std::cmp::Reverse(weight(run)));
    runs
}

/// Returns the weight of a run for a connection, for rendezvous hashing.
///
/// It depends on the node and not the run, so that a node keeps its share after a restart. The
/// standard library's hash is not used because it may change between compiler versions.
fn weight(connection: ConnectionId, run: NodeRun) -> u64 {
    mix(mix(u64::from(run.node.0)) ^ connection.hash64())
}

/// Mixes the bits of a word, with SplitMix64's finalizer (Steele, Lea, Flood: Fast splittable
/// pseudorandom number generators).
pub fn mix(word: u64) -> u64 {
    let word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}
