//! Posthorn: a clustered WebSocket broker.
//!
//! Modules are listed from the lowest layer up. A module uses only modules above it in this list.

pub mod batch;
pub mod clock;
pub mod descriptors;
pub mod draining;
pub mod ids;
mod import;
pub mod old_names;
pub mod striped_sum;
mod text_file;

pub mod config;
pub mod telemetry;
pub mod tls;

pub mod load;

pub mod fabric;
pub mod integration;

pub mod consensus;

pub mod auth;
pub mod stages;

pub mod backends;
pub mod delivery;
pub mod gateway;
pub mod sessions;
mod web_pubsub;

mod operator;

pub mod api;
pub mod edge;

mod reload;

pub mod node;

pub mod cli;

#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
