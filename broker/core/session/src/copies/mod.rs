//! The second copy of a connection: `Replication` at its owner, and `Standby` at the other node.

pub(crate) mod copied_messages;
pub mod permit;
pub mod protection;
mod replacement;
pub(crate) mod replication;
pub(crate) mod standby;
pub mod untold;
