//! Registers this node's connections in the replicated directory, and measures it.

pub(super) mod observe;
pub(super) mod registrar;
mod schedule;
