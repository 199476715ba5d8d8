//! The configured stages with their routes, and the authorization of clients and callers.

pub mod auth;
pub mod stages;
