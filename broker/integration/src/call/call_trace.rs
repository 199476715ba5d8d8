//! The spans of calls to backends, and the headers with which backends continue their traces.

use bytes::Bytes;
use http_body_util::Full;
use hyper::Request;
use hyper::header::HeaderValue;
use posthorn_api_gateway::event::context;
use posthorn_api_gateway::event::handshake::Handshake;
use posthorn_api_gateway::event::proxy::{AuthorizerEvent, Event};
use posthorn_telemetry::{SpanKind, TRACEPARENT, TRACESTATE, TraceSpan};
use posthorn_types::trace::TraceContext;

use crate::CallError;

/// The header that AWS's services and the runtimes of Lambda functions read.
pub(crate) const X_RAY: &str = "x-amzn-trace-id";
/// The error that a span has until its call ends. It remains if the call is dropped.
const CANCELLED: &str = "the call was cancelled, for example because it took too long";

/// The trace that an event's calls to backends continue.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CallTrace<'e> {
    parent: Option<TraceContext>,
    /// The client's `tracestate` header, with data of other tracing systems, if its trace is
    /// continued.
    state: Option<&'e str>,
}

impl<'e> CallTrace<'e> {
    fn new(request: context::RequestMeta, handshake: Option<&Handshake<'e>>) -> CallTrace<'e> {
        let parent = request.trace;
        let state = match handshake {
            Some(handshake) if parent.is_some() => handshake
                .headers
                .iter()
                .find(|(name, _)| name.eq_ignore_ascii_case(TRACESTATE))
                .map(|(_, value)| *value),
            _ => None,
        };
        CallTrace { parent, state }
    }

    /// Begins the span of an HTTP request, and adds the trace headers: X-Ray's for AWS's services,
    /// and otherwise the W3C's.
    pub(crate) fn begin_http(
        self,
        request: &mut Request<Full<Bytes>>,
        is_for_aws: bool,
    ) -> TraceSpan {
        let mut span = TraceSpan::child(SpanKind::Client, "HTTP", self.parent);
        // Pass on the new span, or its parent if the span is not recorded. Without either, there is
        // no trace.
        let Some(context) = span.context().or(self.parent) else { return span };
        if let Some(span) = span.recording() {
            let method = request.method().to_string();
            let uri = request.uri();
            // Leave out the path and the query, which may have a secret or a client's text.
            span.set("http.request.method", method.clone());
            span.set("server.address", uri.host().unwrap_or_default().to_owned());
            let default_port = if uri.scheme_str() == Some("https") { 443 } else { 80 };
            span.set("server.port", i64::from(uri.port_u16().unwrap_or(default_port)));
            span.rename(method);
            span.fail(CANCELLED);
        }

        let headers = request.headers_mut();
        if is_for_aws {
            if let Ok(value) = HeaderValue::from_str(&context.to_x_ray()) {
                headers.insert(X_RAY, value);
            }
            return span;
        }
        if let Ok(value) = HeaderValue::from_str(&context.to_string()) {
            headers.insert(TRACEPARENT, value);
        }
        headers.remove(TRACESTATE);
        if let Some(state) = self.state
            && let Ok(value) = HeaderValue::from_str(state)
        {
            headers.insert(TRACESTATE, value);
        }
        span
    }

    /// Begins the span of a gRPC call, and adds its metadata. `method` is the path without the
    /// first slash.
    pub(crate) fn begin_grpc<T>(
        self,
        method: &'static str,
        request: &mut tonic::Request<T>,
    ) -> TraceSpan {
        let mut span = TraceSpan::child(SpanKind::Client, method, self.parent);
        let Some(context) = span.context().or(self.parent) else { return span };
        if let Some(span) = span.recording() {
            span.set("rpc.system.name", "grpc").set("rpc.method", method);
            span.fail(CANCELLED);
        }

        let metadata = request.metadata_mut();
        if let Ok(value) = context.to_string().parse() {
            metadata.insert(TRACEPARENT, value);
        }
        if let Some(state) = self.state
            && let Ok(value) = state.parse()
        {
            metadata.insert(TRACESTATE, value);
        }
        span
    }
}

impl<'e> From<&Event<'e>> for CallTrace<'e> {
    fn from(event: &Event<'e>) -> CallTrace<'e> {
        let handshake = match event {
            Event::Connect(connect) => Some(&connect.handshake),
            Event::Message(_) | Event::Disconnect(_) => None,
        };
        CallTrace::new(event.request(), handshake)
    }
}

impl<'e> From<&AuthorizerEvent<'e>> for CallTrace<'e> {
    fn from(event: &AuthorizerEvent<'e>) -> CallTrace<'e> {
        CallTrace::new(event.request, Some(&event.handshake))
    }
}

/// Ends the span of an HTTP request with its status or error. The errors of the HTTP client quote
/// neither payloads nor queries.
pub(crate) fn end_http(mut span: TraceSpan, outcome: Result<u16, &CallError>) {
    let Some(span) = span.recording() else { return };
    match outcome {
        Ok(status) => {
            span.set("http.response.status_code", i64::from(status));
            // Take back the error `CANCELLED`.
            span.succeed();
            if status >= 400 {
                span.set("error.type", status.to_string());
                span.fail(format!("status {status}"));
            }
        }
        Err(error) => span.fail(error.to_string()),
    }
}
