//! The *lease* (permission to act) of this node's run, and the leader's evictions of runs whose
//! lease has ended.

pub(super) mod leader;
pub(super) mod run;
pub(super) mod state;
