//! The tracing span of a client's handshake, from its authorization until the response.

use posthorn_api_gateway::access_log::failure::ResponseType;
use posthorn_api_gateway::event::handshake::HandshakeParts;
use posthorn_authorization::refusal::ClientRejection;
use posthorn_stages::request_record::set_connection;
use posthorn_telemetry::{SpanKind, TRACEPARENT, TRACESTATE, TraceSpan, parse_client_traceparent};
use posthorn_types::connection_info::ConnectionInfo;

/// Begins the span, and replaces the client's `traceparent` header with the span's context. If
/// backends got the client's header, a client could add their spans to the traces of others.
pub(super) fn begin(parts: &mut HandshakeParts, info: &ConnectionInfo) -> TraceSpan {
    let parent = parts.header(TRACEPARENT).and_then(parse_client_traceparent);
    let mut span = TraceSpan::begin(SpanKind::Server, "GET", parent);
    // Without tracing, the headers stay as they are.
    let Some(context) = span.context() else { return span };

    parts.trace = Some(context);
    // The client's `tracestate` makes sense only if the span continues the client's trace.
    let is_replaced = |name: &str| {
        name.eq_ignore_ascii_case(TRACEPARENT)
            || parent.is_none() && name.eq_ignore_ascii_case(TRACESTATE)
    };
    parts.headers.retain(|(name, _)| !is_replaced(name));
    parts.headers.push((TRACEPARENT.to_owned(), context.to_string()));

    if let Some(span) = span.recording() {
        let route = format!("/{}", info.endpoint.stage);
        span.rename(format!("GET {route}"));
        set_connection(span, info);
        span.set("http.request.method", "GET")
            .set("http.route", route)
            .set("url.path", parts.path.clone())
            .set("url.scheme", if parts.is_secure { "https" } else { "http" })
            .set("client.address", info.source_ip.to_string());
        // Assume a failure, in case the handshake is dropped. The end overwrites this status.
        span.fail("the client disconnected before the response");
    }
    span
}

/// Ends the span of an open connection. `status` is 101, or 200 for server-sent events.
pub(super) fn end_opened(mut span: TraceSpan, status: u16) {
    let Some(span) = span.recording() else { return };
    span.set("http.response.status_code", i64::from(status));
    span.succeed();
}

/// Records that the client is rejected with this status.
pub(super) fn end_failed(span: &mut TraceSpan, status: u16) {
    let Some(span) = span.recording() else { return };
    span.set("http.response.status_code", i64::from(status));
    span.fail(format!("rejected with status {status}"));
}

/// Ends the span of a client whose credentials were rejected.
pub(super) fn end_rejected(mut span: TraceSpan, rejection: &ClientRejection) {
    end_failed(&mut span, rejection.status);
    let Some(span) = span.recording() else { return };

    // The error of a failed authorizer may quote the client, so only the log has it.
    let reason = if rejection.response_type == ResponseType::AuthorizerFailure {
        None
    } else {
        rejection.reason.as_deref()
    };
    span.fail(reason.unwrap_or(&rejection.message).to_owned());
}
