//! The broker's decisions, without their effects.
//!
//! No `async`, clock, randomness, I/O or iteration order that depends on a hash. Time and random
//! bits are arguments, so the same input always has the same result.
//!
//! This crate contains the admission and delivery of messages and the summaries of traffic, and re-exports the crates below it.

pub mod admission;
pub mod busiest;
pub mod delivery;

pub use posthorn_api_gateway as gateway;
pub use posthorn_auth as auth;
pub use posthorn_cluster as cluster;
pub use posthorn_session::{self as session, encodings as protocol};
pub use posthorn_types::{connection, ids, limits, message, timestamps, trace};
