//! The node's log, and the access logs that record the requests of clients.

pub(super) mod access_log;
pub(super) mod log;
pub(super) mod log_limit;
pub(super) mod output;
pub(super) mod streams;
