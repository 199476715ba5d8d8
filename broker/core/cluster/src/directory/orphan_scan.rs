//! Finds the *orphans* in the directory: the connections of *evicted runs*. A [`NodeRun`] is
//! evicted when it has left or failed.
//!
//! The directory changes during the scan. It is divided into copy-on-write *shards*, and the scan
//! holds one shard at a time. A clone of the whole directory would be simpler. But the clients of
//! the lost node are reconnecting at this moment, so nearly every shard would change and be copied,
//! on all nodes at once.
//!
//! An index by run would avoid the scan, but would cost memory and time for every connection.
//! Instead, the caller runs the scan on a thread of its own.

use std::sync::Arc;

use posthorn_types::ids::{ConnectionId, NodeRun};

use crate::directory::Directory;
use crate::directory::shard::Shard;

/// The position of a scan through the directory's shards.
#[derive(Debug, Default)]
pub struct OrphanScan {
    next_shard: usize,
}

/// One shard of the directory, and the evicted runs at the same moment. It can be searched without
/// a lock.
#[derive(Debug)]
pub struct OrphanScanPart {
    shard: Arc<Shard>,
    evicted: Vec<NodeRun>,
}

impl OrphanScan {
    /// Returns the next shard to search. `None` at the end, or once the directory has no orphans.
    pub fn next_part(&mut self, directory: &Directory) -> Option<OrphanScanPart> {
        let evicted: Vec<_> = directory.runs_with_orphans().map(|(run, _)| run).collect();
        if evicted.is_empty() {
            return None;
        }
        let (index, shard) = directory.share_shard_from(self.next_shard)?;
        self.next_shard = index + 1;
        Some(OrphanScanPart { shard, evicted })
    }
}

impl OrphanScanPart {
    pub fn orphans(self) -> Vec<ConnectionId> {
        self.shard.owned_by(&self.evicted)
    }
}
