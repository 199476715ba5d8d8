//! Upgrades from the real binaries of earlier releases. Needs git and the history of the repository.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod data;
mod first_release;
mod rolling;
