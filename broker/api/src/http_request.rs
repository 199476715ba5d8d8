//! The request that the handlers of the HTTP APIs get.

use axum::body::Bytes;
use axum::http::request::Parts;
use posthorn_types::trace::TraceContext;

/// A request whose body was read, and whose caller has authenticated.
pub(crate) struct HttpRequest<'a> {
    pub(crate) head: &'a Parts,
    pub(crate) body: Bytes,
    pub(crate) trace: Option<TraceContext>,
}
