//! The configured stages with their routes, and the authorization of clients and callers.

pub mod auth;
pub mod hub_names;
pub mod stages;
