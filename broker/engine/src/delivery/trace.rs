//! The tracing spans of messages on their way to clients: to the node that owns the connection, and
//! there to the client's socket.

use posthorn_delivery::host::{BoxThen, Responder};
use posthorn_proto::cluster::v1 as wire;
use posthorn_session::{Accepted, Queued};
use posthorn_stages::request_record::set_connection;
use posthorn_telemetry::{SpanKind, TraceSpan};
use posthorn_types::connection_info::ConnectionInfo;
use posthorn_types::ids::NodeId;
use posthorn_types::message::command::AudienceRequest;
use posthorn_types::message::outcome::{DeliverError, Reached};
use posthorn_types::message::post::Post;
use posthorn_types::message::topic::Audience;
use posthorn_types::trace::{TraceContext, TraceId};

/// Begins the span for sending a message to another node.
pub(super) fn begin_forwarding(post: Option<&Post>, to: NodeId) -> TraceSpan {
    let trace = post.and_then(|post| post.trace.as_deref().copied());
    let mut span = TraceSpan::child(SpanKind::Client, "forward", trace);
    if let Some(span) = span.recording() {
        span.set("posthorn.peer", format!("node-{to}"));
    }
    span
}

/// Records the span of a message that has reached a connection of this node.
///
/// If the message is queued for the socket, this returns a callback that ends the span when the
/// message was written, or never will be.
pub(super) fn on_queued(
    post: &Post,
    info: &ConnectionInfo,
    outcome: Result<Accepted, DeliverError>,
) -> Option<Responder> {
    let mut span = TraceSpan::child(SpanKind::Producer, "deliver", post.trace.as_deref().copied());
    let recording = span.recording()?;
    set_connection(recording, info);
    recording.set("messaging.message.body.size", post.body.bytes() as i64);
    match outcome.map(|accepted| accepted.queued) {
        Ok(Queued::At(_)) => return Some(end_when_written(span)),
        Ok(Queued::Held | Queued::Kept) => {
            recording.set("posthorn.outcome", "kept until it can be written");
        }
        Err(error) => recording.fail(error.to_string()),
    }
    None
}

/// Begins the span for delivering a publish to this node's connections of its topic. Returns the
/// callback that ends it, or `None` if the request is not traced.
pub(super) fn begin_publishing(request: &AudienceRequest) -> Option<BoxThen<Reached>> {
    let trace = request.command.post()?.trace.as_deref().copied();
    let topic = &request.topic;
    let mut span = TraceSpan::child(SpanKind::Producer, "deliver to members", trace);
    let recording = span.recording()?;
    recording.set("posthorn.api", topic.api.to_string());
    recording.set("posthorn.stage", topic.stage.to_string());
    if let Audience::Group(group) = &topic.audience {
        recording.set("messaging.destination.name", group.to_string());
    }
    Some(Box::new(move |reached| end_publishing(&mut span, &reached)))
}

/// Marks the span as failed if the outcome is an error.
pub(crate) fn end<T>(span: &mut TraceSpan, outcome: &Result<T, DeliverError>) {
    if let (Some(span), Err(error)) = (span.recording(), outcome) {
        span.fail(error.to_string());
    }
}

/// Records in the span how many connections a message has reached.
pub(super) fn end_publishing(span: &mut TraceSpan, reached: &Reached) {
    let Some(span) = span.recording() else { return };
    span.set("posthorn.accepted", reached.accepted as i64);
    span.set("posthorn.rejected", reached.rejected as i64);
    if reached.nodes_unknown > 0 {
        span.fail("a node did not answer");
    } else if reached.rejected > 0 {
        span.fail(
            "some connections rejected the message, for example because they read too slowly",
        );
    }
}

/// Returns a callback that ends the span with the outcome of the write.
fn end_when_written(mut span: TraceSpan) -> Responder {
    Box::new(move |written| {
        if let (Some(span), Err(error)) = (span.recording(), written) {
            span.fail(match error {
                DeliverError::Gone => "the connection ended before the message was written",
                _ => "the connection ended while the message was written",
            });
        }
    })
}

/// Encodes a span's context for another node. `None` if there is nothing to record.
pub(super) fn encode(span: &TraceSpan) -> Option<wire::TraceContext> {
    encode_context(span.context())
}

/// Encodes a trace context. `None` unless its trace is sampled.
pub(super) fn encode_context(context: Option<TraceContext>) -> Option<wire::TraceContext> {
    let TraceContext { trace_id, span_id, .. } = context.filter(|trace| trace.is_sampled)?;
    let trace_id = u128::from_be_bytes(trace_id.0);
    Some(wire::TraceContext {
        trace_id_high: (trace_id >> 64) as u64,
        trace_id_low: trace_id as u64,
        span_id: u64::from_be_bytes(span_id),
    })
}

/// Decodes the trace context from another node. `None` if the sender's trace is not recorded.
pub(super) fn decode(trace: Option<wire::TraceContext>) -> Option<TraceContext> {
    let wire::TraceContext { trace_id_high, trace_id_low, span_id } = trace?;
    let trace_id = u128::from(trace_id_high) << 64 | u128::from(trace_id_low);
    Some(TraceContext {
        trace_id: TraceId(trace_id.to_be_bytes()),
        span_id: span_id.to_be_bytes(),
        is_sampled: true,
    })
}
