//! The broker's decisions, without their effects.
//!
//! No `async`, clock, randomness, I/O or iteration order that depends on a hash. Time and random
//! bits are arguments, so the same input always has the same result.

pub mod auth;
pub mod cluster;
pub mod connection;
pub mod delivery;
pub mod gateway;
pub mod ids;
pub mod limits;
pub mod message;
pub mod protocol;
pub mod session;
pub mod timestamps;
pub mod trace;
