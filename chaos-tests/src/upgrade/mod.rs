//! The parts that the suites `upgrade` and `releases` share.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

pub mod roll;
pub mod stored;

use crate::processors::Exclusive;

/// Held by tests that make much load, or measure times.
pub static PROCESSORS: Exclusive = Exclusive::new();
