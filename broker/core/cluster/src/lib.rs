//! The directory of connections, and how nodes join, stay in, leave and fail.

pub mod assignments;
pub mod backlog;
pub mod balance;
pub mod bans;
pub mod candidates;
pub mod cell_link;
pub mod directory;
pub mod drain;
pub mod election_timer;
mod entries;
pub mod gaps;
pub mod group;
pub mod listing;
pub mod liveness;
pub mod membership;
pub mod orphan_scan;
pub mod pacing;
pub mod paths;
pub mod placement;
pub mod replica_lag;
pub mod run_lifecycle;
mod shard;
mod topic_set;
pub mod update_batcher;
mod versions;
pub mod zones;
