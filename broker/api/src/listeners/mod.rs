//! Accepts the connections of callers, and passes their requests to the services.

pub(crate) mod admin;
pub(crate) mod dispatcher;
pub(crate) mod edge_calls;
pub(crate) mod http1;
mod http2;
pub(crate) mod listener;
pub(crate) mod peer;
mod wire;
