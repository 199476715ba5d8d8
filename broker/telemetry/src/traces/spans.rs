//! Records the steps of requests as OpenTelemetry spans.
//!
//! * Without a collector in the configuration, spans cost almost nothing: beginning one only tests
//!   an `Option`.
//! * A trace that is not *sampled* (selected for recording) has no recorded spans. It still has
//!   IDs, which are passed on, so that backends learn not to record it either.
//! * A span is recorded when it is dropped. So every span that has begun is in its trace, even if
//!   its future was cancelled.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::OnceLock;

use opentelemetry::propagation::TextMapPropagator as _;
pub use opentelemetry::trace::SpanKind;
use opentelemetry::trace::{
    Span as _, SpanBuilder, SpanContext, SpanId, Status, TraceContextExt as _, TraceFlags, TraceId,
    TraceState, Tracer as _,
};
use opentelemetry::{Context, KeyValue, Value};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{SdkTracer, Span as SdkSpan};
use posthorn_types::trace::{self, TraceContext};

/// The recorder of this process. It is set only if the process records traces.
static RECORDER: OnceLock<SpanRecorder> = OnceLock::new();

/// The tracer that creates spans, and its settings.
struct SpanRecorder {
    tracer: SdkTracer,
    /// Whether to continue the traces that clients name in their `traceparent` header.
    follows_clients: bool,
}

/// A span, which lasts until it is dropped. It is empty if no traces are recorded. Every request
/// carries some, so the type is only one pointer.
#[derive(Default)]
pub struct TraceSpan(Option<Box<ActiveSpan>>);

/// The contents of a [`TraceSpan`] that is not empty.
struct ActiveSpan {
    context: TraceContext,
    /// The span to export. `None` if the trace is not sampled.
    recording: Option<Recording>,
}

/// A span that will be exported.
pub struct Recording {
    span: SdkSpan,
    /// The reason why the span's work has failed, if it has.
    failure: Option<Cow<'static, str>>,
}

/// Records the spans of this process from now on. `follows_clients` says whether to continue the
/// traces of clients.
pub(crate) fn install(tracer: SdkTracer, follows_clients: bool) {
    // A process runs one node.
    let _ = RECORDER.set(SpanRecorder { tracer, follows_clients });
}

/// The header that names the caller's span.
pub const TRACEPARENT: &str = "traceparent";
/// The header with the data of other tracing systems.
pub const TRACESTATE: &str = "tracestate";

/// Parses the `traceparent` header of a client. Returns `None` if it is invalid, or if the node
/// does not continue the traces of clients.
pub fn parse_client_traceparent(value: &str) -> Option<TraceContext> {
    if !RECORDER.get()?.follows_clients {
        return None;
    }
    parse_traceparent(value)
}

/// Parses the `traceparent` header of an authenticated caller. Returns `None` if it is invalid, or
/// if this process records no traces.
pub fn parse_traceparent(value: &str) -> Option<TraceContext> {
    RECORDER.get()?;

    let headers = HashMap::from([(TRACEPARENT.to_owned(), value.to_owned())]);
    let extracted = TraceContextPropagator::new().extract_with_context(&Context::new(), &headers);
    let parent = extracted.span().span_context().clone();
    if parent.is_valid() { Some(to_trace_context(&parent)) } else { None }
}

impl TraceSpan {
    /// Begins a span in the parent's trace. Without a parent, begins a new trace, which may be
    /// sampled.
    pub fn begin(kind: SpanKind, name: &'static str, parent: Option<TraceContext>) -> TraceSpan {
        let Some(SpanRecorder { tracer, .. }) = RECORDER.get() else { return TraceSpan::default() };
        // In a trace that is not sampled, pass the parent's IDs on unchanged.
        if let Some(context) = parent.filter(|parent| !parent.is_sampled) {
            return TraceSpan(Some(Box::new(ActiveSpan { context, recording: None })));
        }

        let builder = SpanBuilder::from_name(name).with_kind(kind);
        let parent_context = match parent {
            Some(parent) => remote_parent(parent),
            None => Context::new(),
        };
        let span = tracer.build_with_context(builder, &parent_context);
        let context = to_trace_context(span.span_context());
        let recording =
            if span.is_recording() { Some(Recording { span, failure: None }) } else { None };
        TraceSpan(Some(Box::new(ActiveSpan { context, recording })))
    }

    /// Begins a span only if the parent's trace is sampled. Otherwise returns an empty span, and
    /// the following spans keep the same parent.
    pub fn child(kind: SpanKind, name: &'static str, parent: Option<TraceContext>) -> TraceSpan {
        match parent {
            Some(TraceContext { is_sampled: true, .. }) => TraceSpan::begin(kind, name, parent),
            Some(_) | None => TraceSpan::default(),
        }
    }

    /// Returns the IDs of this span, which are the parent for further spans.
    pub fn context(&self) -> Option<TraceContext> {
        self.0.as_ref().map(|span| span.context)
    }

    /// Returns the recording, through which the span is described. Returns `None` if the span is
    /// not recorded.
    pub fn recording(&mut self) -> Option<&mut Recording> {
        self.0.as_mut()?.recording.as_mut()
    }
}

impl Recording {
    /// Changes the span's name. A name must have few possible values, so it never contains IDs.
    pub fn rename(&mut self, name: impl Into<Cow<'static, str>>) {
        self.span.update_name(name);
    }

    /// Sets an attribute. Never set payloads, credentials or query strings.
    pub fn set(&mut self, key: &'static str, value: impl Into<Value>) -> &mut Recording {
        self.span.set_attribute(KeyValue::new(key, value));
        self
    }

    /// Marks the span as failed, unless [`Recording::succeed`] is called later. Keeps the latest
    /// reason.
    pub fn fail(&mut self, reason: impl Into<Cow<'static, str>>) {
        self.failure = Some(reason.into());
    }

    /// Takes back an earlier [`Recording::fail`].
    pub fn succeed(&mut self) {
        self.failure = None;
    }

    pub fn has_failed(&self) -> bool {
        self.failure.is_some()
    }
}

impl Drop for Recording {
    fn drop(&mut self) {
        if let Some(failure) = self.failure.take() {
            self.span.set_status(Status::error(failure));
        }
    }
}

/// Returns an OpenTelemetry context in which the sampled span `parent` is the remote parent.
fn remote_parent(parent: TraceContext) -> Context {
    let trace_id = TraceId::from_bytes(parent.trace_id.0);
    let span_id = SpanId::from_bytes(parent.span_id);
    let is_remote = true;
    let span =
        SpanContext::new(trace_id, span_id, TraceFlags::SAMPLED, is_remote, TraceState::NONE);
    Context::new().with_remote_span_context(span)
}

/// Converts OpenTelemetry's IDs of a span to ours.
fn to_trace_context(span: &SpanContext) -> TraceContext {
    TraceContext {
        trace_id: trace::TraceId(span.trace_id().to_bytes()),
        span_id: span.span_id().to_bytes(),
        is_sampled: span.is_sampled(),
    }
}
