//! The connections of this node by ID.
//!
//! A connection is here from before it is added to the directory, until no node can continue it or another one has it. So
//! the owner's registry is authoritative.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use hashbrown::HashTable;
use posthorn_types::ids::ConnectionId;
use posthorn_types::sync::RwLock;

use crate::delivery::host::Host;
use crate::delivery::local::handle::Handle;

const SHARDS: usize = 256;

/// IDs are random, so they are their own hashes.
pub struct Registry<H: Host> {
    shards: [RwLock<HashTable<Arc<Handle<H>>>>; SHARDS],
    len: AtomicUsize,
}

impl<H: Host> Default for Registry<H> {
    fn default() -> Registry<H> {
        Registry { shards: std::array::from_fn(|_| RwLock::default()), len: AtomicUsize::new(0) }
    }
}

impl<H: Host> Registry<H> {
    pub(crate) fn insert(&self, handle: Arc<Handle<H>>) {
        let id = handle.info.connection;
        let hash = |other: &Arc<Handle<H>>| other.info.connection.hash64();
        let mut shard = self.shard(id).write();
        let before = shard.len();
        shard.entry(id.hash64(), |other| other.info.connection == id, hash).insert(handle);
        self.len.fetch_add(shard.len() - before, Ordering::SeqCst);
    }

    pub(crate) fn remove(&self, handle: &Arc<Handle<H>>) {
        let id = handle.info.connection;
        // This node may have lost the connection and taken it over again.
        if let Ok(entry) =
            self.shard(id).write().find_entry(id.hash64(), |entry| Arc::ptr_eq(entry, handle))
        {
            entry.remove();
            self.len.fetch_sub(1, Ordering::SeqCst);
        }
    }

    pub fn get(&self, id: ConnectionId) -> Option<Arc<Handle<H>>> {
        self.shard(id).read().find(id.hash64(), |handle| handle.info.connection == id).cloned()
    }

    pub fn len(&self) -> usize {
        self.len.load(Ordering::SeqCst)
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// All current connections, read one shard at a time.
    pub fn iter(self: &Arc<Self>) -> impl Iterator<Item = Arc<Handle<H>>> + use<H> {
        let (this, shards) = (self.clone(), if self.is_empty() { 0 } else { SHARDS });
        (0..shards).flat_map(move |at| this.shards[at].read().iter().cloned().collect::<Vec<_>>())
    }

    /// Whether it has this very handle.
    pub(crate) fn has(&self, handle: &Arc<Handle<H>>) -> bool {
        self.get(handle.info.connection).is_some_and(|own| Arc::ptr_eq(&own, handle))
    }

    fn shard(&self, id: ConnectionId) -> &RwLock<HashTable<Arc<Handle<H>>>> {
        // The table uses the lowest and the highest bits.
        &self.shards[(id.hash64() >> 32) as usize % SHARDS]
    }
}
