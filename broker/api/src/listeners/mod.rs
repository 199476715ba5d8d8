//! Accepts the connections of callers, and passes their requests to the services.

pub(crate) mod admin;
pub(crate) mod dispatcher;
pub(crate) mod edge_calls;
mod late_streams;
pub(crate) mod listener;
mod turns;
