//! A shard of the *directory*, the cluster's replicated table of connections. It has the entries of
//! some connections, sorted by ID and stored in little memory.
//!
//! Every node stores every connection, so the size of an entry limits the size of a cluster. Most
//! of an entry is its [`ConnectionContext`]. That has a *common part*, such as the stage and the
//! browser, which many connections share and which is stored once. The rest is the connection's
//! *own part*. An entry takes 48 bytes, plus its own part, plus some unused capacity.
//!
//! Shards are copied on write, so that a snapshot of millions of entries blocks no one. A shard is
//! a list of small chunks, so a change shifts or copies only one of them.

use std::borrow::Borrow;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use posthorn_types::ids::{ConnectionId, NodeId, NodeRun};
use smallvec::SmallVec;

/// The data that `$disconnect` needs, encoded by the owner and opaque to the directory.
///
/// The part that is common to many connections comes first. It begins with its own length, in two
/// little-endian bytes.
pub type ConnectionContext = Arc<[u8]>;

/// The directory's record of one connection, as an owned value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirectoryEntry {
    pub owner: NodeRun,
    /// The [`NodeRun`] that keeps a copy of the connection, to take over if the owner fails.
    pub standby: Option<NodeRun>,
    pub context: ConnectionContext,
}

/// A view of an entry that borrows its context from the directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoredEntry<'a> {
    pub owner: NodeRun,
    pub standby: Option<NodeRun>,
    /// The beginning of the context: the part that is common to many connections.
    pub common: &'a [u8],
    /// The rest of the context.
    pub own: &'a [u8],
}

/// An interner for the common parts of contexts.
///
/// If there are too many different ones, it forgets them all. Existing entries keep theirs, and new
/// entries share among themselves again.
#[derive(Debug, Clone, Default)]
pub(crate) struct CommonParts(Arc<BTreeSet<CommonPart>>);

/// A shared common part. The `Box` makes the `Arc` a thin pointer, which keeps a row small.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct CommonPart(Arc<Box<[u8]>>);

/// A sorted list of chunks, so that a change shifts or copies little, however large the directory
/// is.
///
/// Each chunk is paired with the lowest ID that it may contain, but the first also takes lower
/// ones. No chunk is empty.
#[derive(Debug, Clone, Default)]
pub(crate) struct Shard(SmallVec<(ConnectionId, Arc<EntryChunk>), 1>);

/// Up to `ROWS_MAX` entries with neighbouring IDs.
#[derive(Debug, Clone, Default)]
struct EntryChunk {
    /// The entries, sorted by ID.
    rows: Vec<EntryRow>,
    /// The contexts without their common parts, in any order.
    own_parts: Vec<u8>,
    /// The number of bytes in `own_parts` that belong to removed entries.
    unused: usize,
}

/// One entry within a chunk. `own_start` and `own_length` locate its own part in the chunk's
/// `own_parts`.
#[derive(Debug, Clone)]
struct EntryRow {
    id: ConnectionId,
    owner: NodeRun,
    /// The standby, or [`NO_RUN`] if there is none.
    standby: NodeRun,
    common: CommonPart,
    own_start: u32,
    own_length: u32,
}

/// The most entries in a chunk. A larger one is split.
const ROWS_MAX: usize = if cfg!(test) { 4 } else { 128 };

/// Stands for no run, in less space than an `Option`. No real run has it, because the first
/// incarnation of a node is 1.
const NO_RUN: NodeRun = NodeRun { node: NodeId(0), incarnation: 0 };

impl CommonParts {
    const COUNT_MAX: usize = 8192;

    /// Returns the shared instance of `part`, which is added if it is new.
    fn share(&mut self, part: &[u8]) -> CommonPart {
        if let Some(known) = self.0.get(part) {
            return known.clone();
        }
        let part = CommonPart(Arc::new(part.into()));
        let known = Arc::make_mut(&mut self.0);
        if known.len() >= CommonParts::COUNT_MAX {
            known.clear();
        }
        known.insert(part.clone());
        part
    }
}

impl Borrow<[u8]> for CommonPart {
    fn borrow(&self) -> &[u8] {
        &self.0
    }
}

impl StoredEntry<'_> {
    /// Joins the two parts into a newly allocated context.
    pub fn context(&self) -> ConnectionContext {
        self.common.iter().chain(self.own).copied().collect()
    }

    pub fn context_bytes(&self) -> usize {
        self.common.len() + self.own.len()
    }

    pub fn to_entry(&self) -> DirectoryEntry {
        DirectoryEntry { owner: self.owner, standby: self.standby, context: self.context() }
    }
}

impl Shard {
    pub(crate) fn get(&self, id: ConnectionId) -> Option<StoredEntry<'_>> {
        let (_, chunk) = self.0.get(self.chunk_index(id))?;
        chunk.get(id)
    }

    /// Adds an entry. Returns false and changes nothing if there is one with this ID.
    pub(crate) fn insert(
        &mut self,
        id: ConnectionId,
        entry: &DirectoryEntry,
        parts: &mut CommonParts,
    ) -> bool {
        if self.0.is_empty() {
            self.0.push((id, Arc::default()));
        }
        let index = self.chunk_index(id);
        let chunk = Arc::make_mut(&mut self.0[index].1);
        let is_new = chunk.insert(id, entry, parts);
        if chunk.rows.len() > ROWS_MAX {
            let upper = chunk.split();
            self.0.insert(index + 1, upper);
        }
        is_new
    }

    /// Sets the owner and the standby of an entry, if it exists.
    pub(crate) fn assign(&mut self, id: ConnectionId, owner: NodeRun, standby: Option<NodeRun>) {
        let index = self.chunk_index(id);
        let Some((_, chunk)) = self.0.get_mut(index) else { return };
        let Ok(row_index) = chunk.find(id) else { return };
        let row = &mut Arc::make_mut(chunk).rows[row_index];
        row.owner = owner;
        row.standby = standby.unwrap_or(NO_RUN);
    }

    pub(crate) fn remove(&mut self, id: ConnectionId) {
        let index = self.chunk_index(id);
        let Some((_, chunk)) = self.0.get_mut(index) else { return };
        Arc::make_mut(chunk).remove(id);
        if chunk.rows.is_empty() {
            self.0.remove(index);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the entries after the ID `after`, or all if that is `None`.
    pub(crate) fn iter_after(
        &self,
        after: Option<ConnectionId>,
    ) -> impl Iterator<Item = (ConnectionId, StoredEntry<'_>)> {
        let first = after.map_or(0, |id| self.chunk_index(id));
        self.0[first..].iter().flat_map(move |(_, chunk)| chunk.iter_after(after))
    }

    /// Returns the connections that these runs own, without reading any context.
    pub(crate) fn owned_by(&self, runs: &[NodeRun]) -> Vec<ConnectionId> {
        let rows = self.0.iter().flat_map(|(_, chunk)| &chunk.rows);
        rows.filter(|row| runs.contains(&row.owner)).map(|row| row.id).collect()
    }

    /// Returns the index of the chunk to which an ID belongs. It is 0 in an empty shard.
    fn chunk_index(&self, id: ConnectionId) -> usize {
        self.0.get(1..).map_or(0, |later| later.partition_point(|(lowest, _)| *lowest <= id))
    }
}

impl EntryChunk {
    fn get(&self, id: ConnectionId) -> Option<StoredEntry<'_>> {
        self.find(id).ok().map(|index| self.stored(&self.rows[index]))
    }

    /// Adds an entry. Returns false and changes nothing if there is one with this ID.
    fn insert(
        &mut self,
        id: ConnectionId,
        entry: &DirectoryEntry,
        parts: &mut CommonParts,
    ) -> bool {
        let Err(index) = self.find(id) else { return false };
        let DirectoryEntry { owner, standby, context } = entry;
        let (common, own_part) = context.split_at(common_length(context));

        reserve(&mut self.own_parts, own_part.len());
        // These casts cannot truncate: a chunk is far smaller than 4 GiB.
        let own_start = self.own_parts.len() as u32;
        let own_length = own_part.len() as u32;
        self.own_parts.extend_from_slice(own_part);

        reserve(&mut self.rows, 1);
        let standby = standby.unwrap_or(NO_RUN);
        let common = parts.share(common);
        self.rows
            .insert(index, EntryRow { id, owner: *owner, standby, common, own_start, own_length });
        true
    }

    fn remove(&mut self, id: ConnectionId) {
        let Ok(index) = self.find(id) else { return };
        let removed = self.rows.remove(index);
        self.unused += removed.own_range().len();
        if self.unused > self.own_parts.len() / 4 {
            self.compact();
        }
    }

    /// Removes the upper half, and returns it with its first ID.
    fn split(&mut self) -> (ConnectionId, Arc<EntryChunk>) {
        let rows = self.rows.split_off(self.rows.len() / 2);
        let mut upper = EntryChunk { rows, own_parts: self.own_parts.clone(), unused: 0 };
        self.compact();
        upper.compact();
        (upper.rows[0].id, Arc::new(upper))
    }

    /// Returns the entries after the ID `after`, or all if that is `None`.
    fn iter_after(
        &self,
        after: Option<ConnectionId>,
    ) -> impl Iterator<Item = (ConnectionId, StoredEntry<'_>)> {
        let first = after.map_or(0, |id| self.rows.partition_point(|row| row.id <= id));
        self.rows[first..].iter().map(|row| (row.id, self.stored(row)))
    }

    fn find(&self, id: ConnectionId) -> Result<usize, usize> {
        self.rows.binary_search_by_key(&id, |row| row.id)
    }

    fn stored<'a>(&'a self, row: &'a EntryRow) -> StoredEntry<'a> {
        let own = &self.own_parts[row.own_range()];
        StoredEntry { owner: row.owner, standby: row.standby(), common: &row.common.0, own }
    }

    /// Frees the own parts of removed entries, and most of the unused capacity.
    fn compact(&mut self) {
        let used = self.rows.iter().map(|row| row.own_range().len()).sum();
        let mut own_parts = Vec::with_capacity(used);
        for row in &mut self.rows {
            let own_start = own_parts.len() as u32;
            own_parts.extend_from_slice(&self.own_parts[row.own_range()]);
            row.own_start = own_start;
        }
        self.own_parts = own_parts;
        self.unused = 0;
        self.rows.shrink_to(self.rows.len() + self.rows.len() / 8);
    }
}

impl PartialEq for Shard {
    fn eq(&self, other: &Shard) -> bool {
        self.iter_after(None).eq(other.iter_after(None))
    }
}

impl Eq for Shard {}

impl EntryRow {
    fn standby(&self) -> Option<NodeRun> {
        if self.standby == NO_RUN { None } else { Some(self.standby) }
    }

    fn own_range(&self) -> Range<usize> {
        let start = self.own_start as usize;
        start..start + self.own_length as usize
    }
}

/// Returns the length of a context's common part, which its first two bytes state.
fn common_length(context: &[u8]) -> usize {
    let length = context.first_chunk().map_or(0, |length| u16::from_le_bytes(*length));
    usize::from(length).min(context.len())
}

/// Reserves capacity for `additional` items. It grows by an eighth, because doubling would leave a
/// quarter of the memory unused on average.
fn reserve<T>(items: &mut Vec<T>, additional: usize) {
    if items.capacity() - items.len() < additional {
        items.reserve_exact(additional + items.len() / 8);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_shard_contains_the_entries_of_a_map(
            changes in vec((0_u8..20, any::<bool>(), vec(0_u8..4, 0..9), 0_u32..3), 0..200),
        ) {
            let (mut shard, mut parts) = (Shard::default(), CommonParts::default());
            let mut map = BTreeMap::new();
            for (number, is_open, context, incarnation) in changes {
                let id = ConnectionId::from_random([number; 16]);
                let run = NodeRun { node: NodeId(7), incarnation };
                let standby = Some(run).filter(|run| run.incarnation > 0);
                if is_open {
                    let entry = DirectoryEntry { owner: run, standby, context: context.into() };
                    let is_new = !map.contains_key(&id);
                    prop_assert_eq!(shard.insert(id, &entry, &mut parts), is_new);
                    map.entry(id).or_insert(entry);
                } else if let Some(owner) = shard.get(id).map(|entry| entry.owner).filter(|owner| *owner != run) {
                    shard.assign(id, owner, standby);
                    map.entry(id).and_modify(|entry| entry.standby = standby);
                } else {
                    shard.remove(id);
                    map.remove(&id);
                }
                prop_assert_eq!(shard.get(id).map(|entry| entry.to_entry()), map.get(&id).cloned());
                let entries = shard.iter_after(None).map(|(id, entry)| (id, entry.to_entry()));
                prop_assert!(entries.eq(map.clone()));
                let behind = shard.iter_after(Some(id)).map(|(id, _)| id);
                prop_assert!(behind.eq(map.keys().copied().filter(|other| *other > id)));
            }
        }
    }
}
