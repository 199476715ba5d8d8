//! Validates and authorizes the publishes of backends, and serves streams of them (`PublishMany`).
//!
//! A *publish* sends one message to an audience, such as a group or a user. If the audience has a
//! *history*, which keeps its recent messages, a stream publishes only as fast as that history
//! accepts them.
//!
//! A publish to a user can ask for an *arrival wait* (`arrival_wait_ms`). Its response then waits
//! until the message has arrived at a client of that user, or until the time is over.

use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_auth::principal::Verb;
use posthorn_authorization::callers::Caller;
use posthorn_engine::delivery::publishers::RequestSource;
use posthorn_engine::entry_points::{ArrivalWait, Engine};
use posthorn_proto::v1::publish_request::Payload;
use posthorn_proto::v1::{
    PublishManyRequest, PublishManyResponse, PublishRequest, PublishResponse,
    Reached as WireReached,
};
use posthorn_session::encodings::envelope::event_name_error;
use posthorn_session::encodings::web_pubsub::upstream::TTL_MAX_S;
use posthorn_types::message::command::Command;
use posthorn_types::message::content::{Content, DataType};
use posthorn_types::message::history::ValueKey;
use posthorn_types::message::idempotency::IdempotencyKey;
use posthorn_types::message::outcome::{DeliverError, Reached};
use posthorn_types::message::post::{Post, PostBody};
use posthorn_types::message::topic::{Audience, Topic};
use posthorn_types::message::websocket::compact;
use posthorn_types::queues::outbox::Progress;
use posthorn_types::trace::TraceContext;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tonic::{Code, Status};

use crate::calls::attempt::Attempt;
use crate::calls::call_span::{begin_in_stream, end_in_stream};
use crate::calls::request_streams::RequestStream;
use crate::calls::target::CallTarget;
use crate::checks::grpc_status::{ApiError, BadRequest};
use crate::checks::inputs::call_headers::{MessageContext, MessageHeaders};
use crate::checks::inputs::fields::{IDEMPOTENCY_KEY_BYTES_MAX, TIMEOUT_MAX, parse_wait_for};
use crate::checks::invalid_calls;
use crate::checks::posts::grpc::is_body_fault;

const PUBLISH_MANY: &str = "posthorn.v1.GroupService/PublishMany";
/// The upper bound for `wait_max_ms`, which is longer than any call lasts by default. Each publish
/// with that field keeps a timer for that long.
const WAIT_MAX_MS: u32 = 10_000;
/// The upper bound for `arrival_wait_ms`. It leaves time for retries while the idempotency key is
/// still remembered.
const ARRIVAL_WAIT_MAX_MS: u32 = 30_000;
/// The most bytes that one stream may have in flight to histories. A history stores one batch of
/// messages at a time, so further ones would only queue up, until the queue overflows or they time
/// out.
const HISTORY_BYTES_MAX: usize = 1024 * 1024;
/// How often a stream checks whether a history has caught up.
const HISTORY_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A publish that is valid and authorized.
pub(crate) struct ValidPublish {
    target: CallTarget,
    command: Command,
    /// Set if the response must wait for the message's arrival.
    arrival: Option<ArrivalWait>,
}

/// The state of one `PublishMany` stream.
pub(crate) struct PublishStream {
    pub(crate) engine: Arc<Engine>,
    pub(crate) caller: Caller,
    pub(crate) payload_bytes_max: usize,
    /// The timeout for each publish.
    pub(crate) timeout: Duration,
    /// The stream's headers, which apply to its messages.
    pub(crate) headers: MessageHeaders,
}

impl ValidPublish {
    /// Publishes the message, and waits for its arrival if the caller has asked for that.
    ///
    /// `caller_deadline` limits the wait for the arrival. If the caller has set none, that wait can
    /// outlast the deadline of `attempt`, which covers only the publish.
    pub(crate) async fn call(
        self,
        engine: &Engine,
        attempt: Attempt,
        caller_deadline: Option<Instant>,
    ) -> Result<Reached, DeliverError> {
        let reached = attempt.call(engine, self.target, self.command).await?;
        let Some(arrival) = self.arrival else { return Ok(reached) };
        let deadline = caller_deadline.unwrap_or_else(|| Instant::now() + TIMEOUT_MAX);
        // Boxed, so that the future of an ordinary publish stays small.
        Ok(Box::pin(arrival.finish(reached, deadline)).await)
    }
}

impl PublishStream {
    /// Publishes in order until the caller ends the stream or disconnects.
    pub(crate) async fn run(
        self,
        mut requests: RequestStream<PublishManyRequest, PublishManyResponse>,
    ) -> Result<(), Status> {
        let history_window = Arc::new(Semaphore::new(HISTORY_BYTES_MAX));
        while let Some((PublishManyRequest { sequence, publish }, responder)) =
            requests.next().await.inspect_err(|status| self.on_read_error(status))?
        {
            let span = begin_in_stream(PUBLISH_MANY);
            let trace = span.context();
            let respond = move |reached: Result<Reached, ApiError>| {
                end_in_stream(span, &reached);
                responder.send(to_stream_response(sequence, reached));
            };
            match self.charge_and_accept(
                publish.unwrap_or_default(),
                requests.check_decoded(),
                trace,
            ) {
                Ok(ValidPublish { target, command, arrival: None }) => {
                    self.send(&history_window, target, command, respond).await;
                }
                Ok(ValidPublish { target, command, arrival: Some(arrival) }) => {
                    let respond = respond_after_arrival(arrival, respond);
                    self.send(&history_window, target, command, respond).await;
                }
                Err(error) => respond(Err(error)),
            }
            requests.take_turns().await;
        }
        Ok(())
    }

    /// Records a request that ends the stream, because its framing is broken.
    fn on_read_error(&self, status: &Status) {
        if is_body_fault(status) {
            invalid_calls::record(&self.engine, &self.caller, Verb::Post, None, status.message());
        }
    }

    /// Starts a publish, and returns once the stream's next message may follow. `respond` is called
    /// later, with the outcome.
    async fn send(
        &self,
        history_window: &Arc<Semaphore>,
        target: CallTarget,
        command: Command,
        respond: impl FnOnce(Result<Reached, ApiError>) + Send + 'static,
    ) {
        let permit = self.wait_for_history(history_window, &target, &command).await;
        let deadline = Instant::now() + self.engine.topics.timeout(self.timeout);
        let respond = move |reached: Result<_, _>| {
            drop(permit);
            respond(reached.map_err(ApiError::from));
        };

        let (waiting, may_continue) = oneshot::channel();
        target.send(&self.engine, command, RequestSource::Stream { deadline, waiting }, respond);
        // Nothing is ever sent on this channel. It closes when the stream may send its next
        // request.
        let _ = may_continue.await;
    }

    /// Acquires a message's share of `window`, which limits the bytes that the stream has in flight
    /// to histories. Then waits, for at most the timeout, while the history is behind. The
    /// publishes of other callers can also make it fall behind.
    ///
    /// Returns `None` at once if the message does not go to a history.
    async fn wait_for_history(
        &self,
        window: &Arc<Semaphore>,
        target: &CallTarget,
        command: &Command,
    ) -> Option<OwnedSemaphorePermit> {
        let topic = match target {
            CallTarget::Audience { topic, .. } if self.engine.topics.has_history(topic) => topic,
            _ => return None,
        };
        let post = command.post()?;
        // A history does not keep transient messages.
        if post.body.is_transient() {
            return None;
        }

        let bytes = post.body.bytes().min(HISTORY_BYTES_MAX);
        let permit = window.clone().acquire_many_owned(bytes as u32).await.ok();

        let give_up_at = Instant::now() + self.timeout;
        while self.engine.topics.is_history_behind(topic) && Instant::now() < give_up_at {
            tokio::time::sleep(HISTORY_POLL_INTERVAL).await;
        }
        permit
    }

    /// Applies the caller's rate limits to one message of the stream, and then validates and
    /// authorizes it. `decoded` is the result of [`RequestStream::check_decoded`].
    fn charge_and_accept(
        &self,
        mut publish: PublishRequest,
        decoded: Result<(), BadRequest>,
        trace: Option<TraceContext>,
    ) -> Result<ValidPublish, ApiError> {
        // Charge the caller's own rate limit, and then that of the whole account.
        self.caller.take()?;
        self.engine.calls.charge_call(&self.caller)?;
        decoded
            .and_then(|()| self.headers.apply(&mut publish, MessageContext::InStream))
            .map_err(|fault| reject(&self.engine, &self.caller, &publish, fault))?;
        accept(&self.engine, (&self.caller, self.payload_bytes_max), publish, trace)
    }
}

/// Wraps `respond`, so that it is called only after the wait for the message's arrival. That wait
/// runs in its own task, and does not hold up the stream.
fn respond_after_arrival(
    arrival: ArrivalWait,
    respond: impl FnOnce(Result<Reached, ApiError>) + Send + 'static,
) -> impl FnOnce(Result<Reached, ApiError>) + Send + 'static {
    let (sender, published) = oneshot::channel();
    tokio::spawn(async move {
        let outcome = match published.await {
            Ok(Ok(reached)) => Ok(arrival.finish(reached, Instant::now() + TIMEOUT_MAX).await),
            Ok(Err(error)) => Err(error),
            Err(_) => Err(DeliverError::Unknown.into()),
        };
        respond(outcome);
    });
    move |reached| drop(sender.send(reached))
}

/// Converts the outcome of a publish in a stream to the response with the number `sequence`.
pub(crate) fn to_stream_response(
    sequence: u64,
    reached: Result<Reached, ApiError>,
) -> PublishManyResponse {
    match reached {
        Ok(reached) => {
            let PublishResponse { reached, position, outdated, arrived } =
                to_publish_response(&reached);
            PublishManyResponse {
                sequence,
                reached,
                position,
                outdated,
                arrived,
                ..Default::default()
            }
        }
        Err(ApiError { code, reason, message, retry_after: _ }) => PublishManyResponse {
            sequence,
            code: code.into(),
            reason: reason.to_owned(),
            message,
            ..Default::default()
        },
    }
}

/// Records a publish that has a fault before [`accept`] sees it, and returns its error.
pub(crate) fn reject(
    engine: &Engine,
    caller: &Caller,
    request: &PublishRequest,
    fault: BadRequest,
) -> ApiError {
    let stage = invalid_calls::stage_of(engine, request.audience.as_ref());
    let error = ApiError::from(fault);
    invalid_calls::record(engine, caller, Verb::Post, stage.as_deref(), &error.message);
    error
}

/// Validates and authorizes a publish, and records it if it is invalid.
pub(crate) fn accept(
    engine: &Engine,
    (caller, payload_bytes_max): (&Caller, usize),
    request: PublishRequest,
    trace: Option<TraceContext>,
) -> Result<ValidPublish, ApiError> {
    let stage = invalid_calls::stage_of(engine, request.audience.as_ref());
    validate(engine, (caller, payload_bytes_max), request, trace).inspect_err(|error| {
        if error.code == Code::InvalidArgument {
            invalid_calls::record(engine, caller, Verb::Post, stage.as_deref(), &error.message);
        }
    })
}

fn validate(
    engine: &Engine,
    (caller, payload_bytes_max): (&Caller, usize),
    mut request: PublishRequest,
    trace: Option<TraceContext>,
) -> Result<ValidPublish, ApiError> {
    let audience = request.audience.take();
    let arrival_wait = Duration::from_millis(request.arrival_wait_ms.into());
    let post =
        Post { trace: trace.map(Box::new), ..parse_post(caller, request, payload_bytes_max)? };
    let target = CallTarget::for_publish(engine, caller, audience)?;

    // A single connection has no history, so `ends` and `key` do not apply to it. With a filter,
    // its target is a `CallTarget::Audience`. If such a connection is in another cell (a linked
    // cluster), `remote` recognizes it. If it is in this cell, the publish goes to its stage's
    // topic, and is rejected later.
    let is_connection =
        matches!(target, CallTarget::Connection { .. }) || target.remote(engine).is_some();
    if is_connection && post.is_last {
        return Err(BadRequest::Invalid("ends: a connection has no history").into());
    }
    if is_connection && post.body.key().is_some() {
        return Err(BadRequest::Invalid("key: a connection keeps no values").into());
    }
    if let CallTarget::Audience { except, .. } = &target
        && post.body.key().is_some()
        && !except.is_empty()
    {
        return Err(
            BadRequest::Invalid("key: a value is for all members, without exceptions").into()
        );
    }

    let arrival = if post.is_awaited {
        Some(reserve_arrival_wait(engine, &target, arrival_wait)?)
    } else {
        None
    };
    Ok(ValidPublish { arrival, target, command: Command::Post(post.into()) })
}

/// Reserves the wait for a message's arrival. The audience must be a user: in a group, the arrival
/// at each member would have to be reported.
fn reserve_arrival_wait(
    engine: &Engine,
    target: &CallTarget,
    wait: Duration,
) -> Result<ArrivalWait, ApiError> {
    let CallTarget::Audience { topic: topic @ Topic { audience: Audience::User(_), .. }, .. } =
        target
    else {
        return Err(BadRequest::Invalid("arrival_wait_ms: the audience must be a user").into());
    };
    Ok(engine.arrivals.reserve(topic, wait)?)
}

/// Validates the message of a publish, and converts it to a post. `bytes_max` limits its payload.
fn parse_post(
    caller: &Caller,
    request: PublishRequest,
    bytes_max: usize,
) -> Result<Post, BadRequest> {
    let progress = parse_wait_for(request.wait_for)?;
    let value_key = parse_value_key(&request)?;
    let PublishRequest { payload, ttl_s, idempotency_key, wait_max_ms, ends, event, .. } = request;
    let is_awaited = request.arrival_wait_ms > 0;
    let content = match payload {
        Some(Payload::Text(text)) => Content::new(DataType::Text, text),
        Some(Payload::Binary(payload)) => Content::new(DataType::Binary, compact(payload)),
        Some(Payload::Json(json)) => {
            Content::parse(DataType::Json, json.into()).map_err(BadRequest::Json)?
        }
        None => Content::new(DataType::Text, ""),
    };

    for (is_broken, message) in [
        (ttl_s > TTL_MAX_S, "ttl_s: must be at most 300"),
        (ttl_s > 0 && progress != Progress::Accepted, "ttl_s: cannot be combined with wait_for"),
        (
            idempotency_key.len() > IDEMPOTENCY_KEY_BYTES_MAX,
            "idempotency_key: must have at most 128 bytes",
        ),
        (ends && request.transient, "ends: a transient message is not part of the history"),
        (wait_max_ms > WAIT_MAX_MS, "wait_max_ms: must be at most 10000"),
        (request.arrival_wait_ms > ARRIVAL_WAIT_MAX_MS, "arrival_wait_ms: must be at most 30000"),
        (
            is_awaited && (request.transient || value_key.is_some()),
            "arrival_wait_ms: cannot be combined with key or transient",
        ),
    ] {
        if is_broken {
            return Err(BadRequest::Invalid(message));
        }
    }
    if let Some(message) = event_name_error(&event) {
        return Err(BadRequest::Invalid(message));
    }

    let content = Content { key: value_key, is_transient: request.transient, ..content }
        .with_event(Some(event).filter(|name| !name.is_empty()));
    let bytes = content.payload.len();
    if bytes > bytes_max {
        return Err(BadRequest::PayloadTooLarge { bytes, bytes_max });
    }
    Ok(Post {
        progress,
        idempotency_key: (!idempotency_key.is_empty())
            .then(|| IdempotencyKey::new(caller.name(), &idempotency_key)),
        wait_max: (wait_max_ms > 0).then(|| Duration::from_millis(wait_max_ms.into())),
        is_last: ends,
        is_awaited,
        ..Post::from(PostBody::Typed(content.with_time_to_live(ttl_s)))
    })
}

/// Validates the fields that set or remove a *latest value*, which a history keeps per key. Returns
/// `None` if the publish has no `key`.
fn parse_value_key(request: &PublishRequest) -> Result<Option<ValueKey>, BadRequest> {
    let PublishRequest { key, removes, payload, event, version, writer, .. } = request;
    let has_key = !key.is_empty();
    let rules = [
        (key.len() > ValueKey::BYTES_MAX, "key: must have at most 256 bytes"),
        (*removes && !has_key, "removes: needs a key"),
        (*version > 0 && !has_key, "version: needs a key"),
        (!writer.is_empty() && *version == 0, "writer: needs a version above 0"),
        (writer.len() > ValueKey::WRITER_BYTES_MAX, "writer: must have at most 128 bytes"),
        (*removes && payload.is_some(), "removes: cannot have a payload"),
        (
            has_key && (request.ends || request.transient),
            "key: cannot be combined with ends or transient",
        ),
        (
            has_key && request.ttl_s > 0,
            "ttl_s: does not apply to values: set the history's `age_max_s`",
        ),
        (
            (has_key || request.transient) && event == "synced",
            "event: synced is reserved: choose another name",
        ),
    ];
    if let Some((_, message)) = rules.into_iter().find(|(is_broken, _)| *is_broken) {
        return Err(BadRequest::Invalid(message));
    }

    let value_key = ValueKey::from_name(has_key.then(|| key.clone()), *removes);
    Ok(value_key.map(|value_key| value_key.with_version(*version, writer)))
}

pub(crate) fn to_publish_response(reached: &Reached) -> PublishResponse {
    let position = reached.position.map(String::from).unwrap_or_default();
    PublishResponse {
        reached: Some(to_wire_reached(reached)),
        position,
        outdated: reached.is_outdated,
        arrived: reached.has_arrived,
    }
}

/// Converts the counts of reached connections to their protobuf form.
pub(crate) fn to_wire_reached(reached: &Reached) -> WireReached {
    WireReached {
        accepted: reached.accepted,
        rejected: reached.rejected,
        unknown_nodes: reached.nodes_unknown,
        repeated: reached.is_repeated,
        unreached_cells: reached.unreached_cells(),
        absent_cells: reached.absent_cells(),
    }
}
