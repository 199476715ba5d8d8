//! Decides how long a run may act, and when the leader evicts it as failed.

pub mod liveness;
pub mod replica_lag;
pub mod run_lifecycle;
