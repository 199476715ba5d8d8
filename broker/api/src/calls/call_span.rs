//! The trace spans of callers' requests.
//!
//! A span begins only after the caller has authenticated, so that strangers cannot cause anything
//! to be recorded.

use axum::http::StatusCode;
use axum::http::request::Parts;
use posthorn_telemetry::{SpanKind, TRACEPARENT, TraceSpan, parse_traceparent};
use posthorn_types::ids::ConnectionId;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use crate::checks::grpc_status::ApiError;

/// Begins the span of an HTTP request, and continues the caller's trace if there is one.
pub(crate) fn begin_http(head: &Parts, route: &'static str) -> TraceSpan {
    let parent = head.headers.get(TRACEPARENT).and_then(|value| value.to_str().ok());
    let mut span = TraceSpan::begin(SpanKind::Server, route, parent.and_then(parse_traceparent));
    if let Some(span) = span.recording() {
        span.rename(format!("{} {route}", head.method));
        span.set("http.request.method", head.method.to_string())
            .set("http.route", route)
            .set("url.path", head.uri.path().to_owned());
    }
    span
}

/// Ends the span of an HTTP request. A status of 4xx or 5xx marks it as failed.
pub(crate) fn end_http(mut span: TraceSpan, status: StatusCode) {
    let Some(span) = span.recording() else { return };
    span.set("http.response.status_code", i64::from(status.as_u16()));
    if status.is_client_error() || status.is_server_error() {
        span.fail(status.to_string());
    }
}

/// Begins the span of a gRPC call, and continues the caller's trace if there is one.
pub(crate) fn begin_grpc(method: &'static str, metadata: &MetadataMap) -> TraceSpan {
    let parent = metadata.get(TRACEPARENT).and_then(|value| value.to_str().ok());
    begin_rpc(method, parent)
}

/// Begins the span of a request within a stream. Each such request begins its own trace, because
/// the stream may never end.
pub(crate) fn begin_in_stream(method: &'static str) -> TraceSpan {
    begin_rpc(method, None)
}

fn begin_rpc(method: &'static str, parent: Option<&str>) -> TraceSpan {
    let mut span = TraceSpan::begin(SpanKind::Server, method, parent.and_then(parse_traceparent));
    if let Some(span) = span.recording() {
        span.set("rpc.system.name", "grpc").set("rpc.method", method);
    }
    span
}

/// Records the connection ID that the caller has sent in the span, if the ID is valid.
pub(crate) fn set_connection_id(span: &mut TraceSpan, id: &str) {
    if let Some(span) = span.recording()
        && let Ok(id) = id.parse::<ConnectionId>()
    {
        span.set("posthorn.connection_id", id.to_string());
    }
}

/// Ends the span of a gRPC call.
pub(crate) fn end_grpc<T>(span: TraceSpan, outcome: &Result<T, Status>) {
    end_rpc(span, outcome.as_ref().err().map(|status| (status.code(), status.message())));
}

/// Ends the span of a request within a stream.
pub(crate) fn end_in_stream<T>(span: TraceSpan, outcome: &Result<T, ApiError>) {
    end_rpc(span, outcome.as_ref().err().map(|error| (error.code, &*error.message)));
}

fn end_rpc(mut span: TraceSpan, error: Option<(Code, &str)>) {
    let Some(span) = span.recording() else { return };
    let code = error.map_or(Code::Ok, |(code, _)| code);
    span.set("rpc.response.status_code", format!("{code:?}"));
    if let Some((_, message)) = error {
        span.fail(message.to_owned());
    }
}
