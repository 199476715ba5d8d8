//! Shares scarce resources between clients.

pub mod fair_share;
pub mod publish_window;
pub mod slots;
pub mod topic_sizes;
