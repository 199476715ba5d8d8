//! The connections of this node by ID.
//!
//! A connection is here from before it is added to the directory, until no node can continue it or another one has it. So
//! the owner's registry is authoritative.

use std::sync::Arc;

use hashbrown::HashTable;
use parking_lot::RwLock;
use posthorn_types::ids::ConnectionId;

use crate::delivery::host::Host;
use crate::delivery::local::handle::Handle;

const SHARDS: usize = 64;

/// IDs are random, so they are their own hashes.
pub struct Registry<H: Host> {
    shards: [RwLock<HashTable<Arc<Handle<H>>>>; SHARDS],
}

impl<H: Host> Default for Registry<H> {
    fn default() -> Registry<H> {
        Registry { shards: std::array::from_fn(|_| RwLock::default()) }
    }
}

impl<H: Host> Registry<H> {
    pub(crate) fn insert(&self, handle: Arc<Handle<H>>) {
        let id = handle.info.connection;
        let hash = |other: &Arc<Handle<H>>| other.info.connection.hash64();
        let mut shard = self.shard(id).write();
        shard.entry(id.hash64(), |other| other.info.connection == id, hash).insert(handle);
    }

    pub(super) fn remove(&self, handle: &Arc<Handle<H>>) {
        let id = handle.info.connection;
        // This node may have lost the connection and taken it over again.
        if let Ok(entry) =
            self.shard(id).write().find_entry(id.hash64(), |entry| Arc::ptr_eq(entry, handle))
        {
            entry.remove();
        }
    }

    pub fn get(&self, id: ConnectionId) -> Option<Arc<Handle<H>>> {
        self.shard(id).read().find(id.hash64(), |handle| handle.info.connection == id).cloned()
    }

    pub fn len(&self) -> usize {
        self.shards.iter().map(|shard| shard.read().len()).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// All current connections, read one shard at a time.
    pub fn iter(&self) -> impl Iterator<Item = Arc<Handle<H>>> {
        self.shards.iter().flat_map(|shard| shard.read().iter().cloned().collect::<Vec<_>>())
    }

    fn shard(&self, id: ConnectionId) -> &RwLock<HashTable<Arc<Handle<H>>>> {
        // The table uses the lowest and the highest bits.
        &self.shards[(id.hash64() >> 32) as usize % SHARDS]
    }
}
