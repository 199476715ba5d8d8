//! Keeps the *gap marks* that stored logs and snapshots contain, and that nodes of release 0.9.0
//! propose. This is a part of the replicated directory.
//!
//! A mark records that a [`NodeRun`] has accepted messages which may not have reached another
//! *cell* (a linked cluster). This node neither sets nor reads marks, because cells copy missing
//! messages to each other. It only applies their changes, so that its replica equals those of all
//! other nodes. The marks that remain after an upgrade have no effect, and nothing adds to them.

use std::collections::BTreeSet;
use std::sync::Arc;

use posthorn_types::ids::{CellId, NodeRun};

/// All gap marks of the cluster. Cloning is cheap.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GapMarks(pub Arc<BTreeSet<GapMark>>);

/// Records that `run` has accepted messages which the histories of a stage may lack in `cell`. The
/// mark outlasts the run.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct GapMark {
    pub run: NodeRun,
    pub cell: CellId,
    pub api: Arc<str>,
    pub stage: Arc<str>,
    /// Set if it was unknown whether `cell` replicates histories. If it turns out to do so, no
    /// report is needed.
    pub is_replicated: bool,
}

/// Sets or clears a gap mark.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GapMarkChange {
    pub mark: GapMark,
    /// Whether to set the mark. Otherwise it is cleared.
    pub is_set: bool,
}

impl GapMarks {
    /// Applies a change that `run` has proposed. A run may set and clear its own marks, and clear
    /// those of runs that have ended.
    pub(crate) fn apply(
        &mut self,
        run: NodeRun,
        GapMarkChange { mark, is_set }: &GapMarkChange,
        is_current: impl Fn(&NodeRun) -> bool,
    ) {
        let is_own = mark.run == run;
        if *is_set && is_own {
            Arc::make_mut(&mut self.0).insert(mark.clone());
        } else if !is_set && (is_own || !is_current(&mark.run)) {
            Arc::make_mut(&mut self.0).remove(mark);
        }
    }
}
