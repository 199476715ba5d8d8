//! The latest bans of a replica, so that a node need not check all its connections after each ban.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use super::BanKey;

const KEPT_MAX: usize = 1024;

/// Not part of the replicated state: snapshots lack it, and any two are equal.
#[derive(Debug, Clone, Default, Eq)]
pub struct Journal {
    /// The sum of the random IDs of all bans so far. A count could be the same after a snapshot.
    mark: u64,
    /// Each has the mark from before its ban.
    latest: Arc<VecDeque<(u64, BanKey)>>,
}

impl Journal {
    pub fn mark(&self) -> u64 {
        self.mark
    }

    /// The bans that were made after this mark. `None` if they are not known.
    pub fn since(&self, mark: u64) -> Option<BTreeSet<BanKey>> {
        let mut marks = self.latest.iter().map(|(before, _)| *before).chain([self.mark]);
        let first = marks.position(|own| own == mark)?;
        Some(self.latest.range(first..).map(|(_, key)| key.clone()).collect())
    }

    pub(super) fn on_made(&mut self, key: &BanKey, id: u64) {
        let latest = Arc::make_mut(&mut self.latest);
        if latest.len() == KEPT_MAX {
            latest.pop_front();
        }
        latest.push_back((self.mark, key.clone()));
        self.mark = self.mark.wrapping_add(id);
    }

    pub(super) fn on_restored(&mut self, id: u64) {
        self.mark = self.mark.wrapping_add(id);
    }
}

impl PartialEq for Journal {
    fn eq(&self, _: &Journal) -> bool {
        true
    }
}
