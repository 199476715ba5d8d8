//! The last version of each writer for each key, in a history that keeps the latest value of each
//! key.
//!
//! A *writer* is a caller that numbers its changes. If an attempt of one change is delayed, it
//! could overwrite the writer's next change. With the versions, such a late attempt is ignored.
//!
//! Each change has an *offset*, its number in the history. A version is kept as long as the
//! idempotency key of its change, whatever happens to the value meanwhile.

use std::collections::BTreeMap;

use crate::peers::rpc::WriterVersion;

/// The memory of one version in both maps.
const VERSION_BYTES: usize = 80;

/// The versions of all writers in one history.
#[derive(Default)]
pub(super) struct WriterVersions {
    /// The versions, by the offset of their change.
    by_offset: BTreeMap<u64, WriterVersion>,
    /// The offset of the last change, by `WriterVersion::id`, which is a hash of the writer and the
    /// key.
    offsets: BTreeMap<u64, u64>,
}

impl WriterVersions {
    pub(super) fn memory(&self) -> usize {
        self.by_offset.len() * VERSION_BYTES
    }

    /// Whether the writer has already changed the key with this version, or with a later one.
    pub(super) fn is_outdated(&self, version: WriterVersion) -> bool {
        let last = self.offsets.get(&version.id).and_then(|offset| self.at(*offset));
        last.is_some_and(|last| version.number <= last.number)
    }

    /// Returns the version of the change at an offset. `None` if that has no writer, or is not its
    /// writer's last change of the key.
    pub(super) fn at(&self, offset: u64) -> Option<WriterVersion> {
        self.by_offset.get(&offset).copied()
    }

    pub(super) fn set(&mut self, offset: u64, version: WriterVersion) {
        if let Some(before) = self.offsets.insert(version.id, offset) {
            self.by_offset.remove(&before);
        }
        self.by_offset.insert(offset, version);
    }

    /// Forgets the versions of the changes up to an offset.
    pub(super) fn forget_until(&mut self, offset: u64) {
        while let Some(oldest) = self.by_offset.first_entry()
            && *oldest.key() <= offset
        {
            self.offsets.remove(&oldest.remove().id);
        }
    }
}
