//! The parts that the suites `upgrade` and `releases` share.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

pub mod roll;
pub mod stored;
