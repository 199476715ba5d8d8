//! Stores the recent messages and latest values of topics, so that clients can read them later.

pub(crate) mod client;
pub(crate) mod partitions;
pub(crate) mod receipts;
pub(crate) mod rules;
