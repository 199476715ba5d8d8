//! Implements `posthorn.v1.ConnectionService`: converts gRPC requests to posts and to other calls
//! for one connection, and their outcomes to responses. The reading calls are in `queries`.

mod queries;

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use posthorn_api_gateway::outcome::post::PostEnd;
use posthorn_auth::principal::Verb;
use posthorn_auth::scope::Scope;
use posthorn_authorization::callers::Caller;
use posthorn_config::node::ApiSettings;
use posthorn_engine::entry_points::Engine;
use posthorn_proto::v1::connection_service_server::ConnectionService;
use posthorn_proto::v1::post_to_connection_request::Payload;
use posthorn_proto::v1::{
    DeleteConnectionRequest, DeleteConnectionResponse, GetConnectionRequest, GetConnectionResponse,
    ListConnectionsRequest, ListConnectionsResponse, PostToConnectionRequest,
    PostToConnectionResponse, PostToConnectionsRequest, PostToConnectionsResponse,
};
use posthorn_telemetry::TraceSpan;
use posthorn_types::ids::ConnectionId;
use posthorn_types::limits::call_memory::CallMemoryCharge;
use posthorn_types::message::idempotency::IdempotencyKey;
use posthorn_types::message::outcome::{DeliverError, Outcome};
use posthorn_types::message::post::{Post, PostBody};
use posthorn_types::message::websocket::{Message, MessageKind, compact};
use posthorn_types::queues::outbox::Progress;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::{Request, Response, Status, Streaming};

use crate::calls::call_span::{
    begin_grpc, begin_in_stream, end_grpc, end_in_stream, set_connection_id,
};
use crate::calls::request_streams::{self, RequestStream, StreamResponder};
use crate::calls::responses::Responses;
use crate::checks::bodies::framing::MessageReader;
use crate::checks::callers::audit::Audit;
use crate::checks::callers::authentication::{authenticated_caller, caller_scope};
use crate::checks::grpc_status::{ApiError, BadRequest};
use crate::checks::http_request::typed_post;
use crate::checks::inputs::call_headers::{MessageContext, MessageHeaders};
use crate::checks::inputs::fields::{
    IDEMPOTENCY_KEY_BYTES_MAX, parse_close_frame, parse_connection_id, parse_wait_for,
    request_deadline,
};
use crate::checks::posts::grpc::{
    POST_TO_CONNECTION, POST_TO_CONNECTIONS, is_body_fault, naming, recorded,
};
use crate::checks::posts::named_connection;
use crate::checks::posts::record::{PostOrigin, PostRecord};
use crate::services::grpc_service::grpc_service;

/// The most payload bytes that one stream may have in flight. It is a quarter of what all posts
/// together may have in flight to one destination.
const IN_FLIGHT_BYTES_MAX: usize = 4 * 1024 * 1024;

/// How many posts a stream handles before it checks whether its turn is over. Posts of one turn
/// share their packets to other nodes. With a check after each post, a slow node would send smaller
/// packets, and so have even more work.
const POSTS_PER_TURN_CHECK: u64 = 64;

/// The implementation of `ConnectionService`.
pub(crate) struct ConnectionApi {
    engine: Arc<Engine>,
    payload_bytes_max: usize,
    post_timeout: Duration,
    stream_posts_in_flight_max: usize,
}

grpc_service! {
    impl ConnectionService for ConnectionApi {
        type PostToConnectionsStream = Responses<PostToConnectionsResponse>;
        fn post_to_connection(PostToConnectionRequest) -> PostToConnectionResponse;
        fn post_to_connections(Streaming<PostToConnectionsRequest>) -> Responses<PostToConnectionsResponse>;
        fn get_connection(GetConnectionRequest) -> GetConnectionResponse;
        fn list_connections(ListConnectionsRequest) -> ListConnectionsResponse;
        fn delete_connection(DeleteConnectionRequest) -> DeleteConnectionResponse;
    }
}

impl ConnectionApi {
    pub(crate) fn new(engine: Arc<Engine>, settings: &ApiSettings) -> ConnectionApi {
        ConnectionApi {
            engine,
            payload_bytes_max: settings.payload_bytes_max as usize,
            post_timeout: settings.post_timeout_ms.0,
            stream_posts_in_flight_max: settings.stream_posts_in_flight_max as usize,
        }
    }

    /// Authorizes, validates and delivers a single post. Ends `record` if the post is valid.
    async fn post(
        &self,
        request: Request<PostToConnectionRequest>,
        span: &mut TraceSpan,
        record: &mut PostRecord,
    ) -> Result<(), Status> {
        set_connection_id(span, &request.get_ref().connection_id);
        let deadline = self.deadline(&request);
        let scope = caller_scope(&request, Verb::Post)?;
        let caller = authenticated_caller(&request)?;
        let headers = MessageHeaders::from_request(&request).map_err(ApiError::from)?;
        let post = parse_post(
            &caller,
            request.into_inner(),
            &headers,
            MessageContext::Alone,
            self.payload_bytes_max,
            span,
        );
        let (id, post) = post.map_err(ApiError::from)?;

        let Ok(outcome) = self.engine.calls.try_post(id, scope.clone(), post, deadline).await
        else {
            record.end_unlisted(PostEnd::Busy);
            return Err(ApiError::from(DeliverError::BUSY).into());
        };
        record.on_outcome(outcome, &scope);
        Ok(outcome.map_err(ApiError::from)?)
    }

    fn deadline<T>(&self, request: &Request<T>) -> Instant {
        request_deadline(request, self.post_timeout)
    }

    async fn post_to_connection(
        &self,
        request: Request<PostToConnectionRequest>,
    ) -> Result<Response<PostToConnectionResponse>, Status> {
        let mut span = begin_grpc(POST_TO_CONNECTION, request.metadata());
        let origin = PostOrigin::new(request.extensions());
        let caller = request.extensions().get().cloned();
        let mut record = PostRecord::new(self.engine.clone(), origin, caller);
        if let Ok(id) = request.get_ref().connection_id.parse() {
            record.set_connection(id);
        }

        let posted = self.post(request, &mut span, &mut record).await;
        end_grpc(span, &posted);
        if let Err(status) = posted {
            record.on_status(&status);
            return Err(recorded(status));
        }
        Ok(Response::new(PostToConnectionResponse {}))
    }

    async fn post_to_connections(
        &self,
        request: Request<Streaming<PostToConnectionsRequest>>,
    ) -> Result<Response<Responses<PostToConnectionsResponse>>, Status> {
        let posts = match self.accept_stream(&request) {
            Ok(posts) => posts,
            Err(status) => {
                let messages = MessageReader::take_from_extensions(request.extensions());
                let mut body = messages.map(MessageReader::into_body).unwrap_or_default();
                return Err(naming(status, named_connection::in_body(&mut body).await));
            }
        };
        let draining = self.engine.draining().clone();
        let unread_max = self.stream_posts_in_flight_max;
        let responses =
            request_streams::serve(&request, unread_max, draining, |requests| posts.run(requests));
        Ok(Response::new(responses))
    }

    /// Checks the permission and the headers of a whole stream.
    fn accept_stream<T>(&self, request: &Request<T>) -> Result<PostStream, Status> {
        let caller = authenticated_caller(request)?;
        // Reject the whole stream if the caller may not post at all. Each post is authorized again.
        caller.scope(Verb::Post).map_err(ApiError::from)?;
        let headers = MessageHeaders::from_request(request).map_err(ApiError::from)?;
        Ok(PostStream {
            engine: self.engine.clone(),
            origin: PostOrigin::new(request.extensions()),
            caller,
            payload_bytes_max: self.payload_bytes_max,
            post_timeout: self.post_timeout,
            headers,
        })
    }

    async fn delete_connection(
        &self,
        request: Request<DeleteConnectionRequest>,
    ) -> Result<Response<DeleteConnectionResponse>, Status> {
        let deadline = self.deadline(&request);
        let audit = Audit::for_grpc(&request, "DeleteConnection")?;
        let audit =
            audit.with_audience(format_args!("connection {}", request.get_ref().connection_id));
        let scope = caller_scope(&request, Verb::Delete)?;
        let DeleteConnectionRequest { connection_id, close_code, close_reason } =
            request.into_inner();
        let id = parse_connection_id(&connection_id).map_err(ApiError::from)?;
        let frame = parse_close_frame(close_code, &close_reason).map_err(ApiError::from)?;

        let audit = audit.begin();
        let closed = self.engine.calls.close(id, scope, frame, deadline).await;
        // On success, the audit log records one closed connection.
        audit.end_counted(closed, |()| 1).map_err(ApiError::from)?;
        Ok(Response::new(DeleteConnectionResponse {}))
    }
}

/// The state of one `PostToConnections` stream.
struct PostStream {
    engine: Arc<Engine>,
    origin: PostOrigin,
    caller: Caller,
    payload_bytes_max: usize,
    post_timeout: Duration,
    headers: MessageHeaders,
}

/// A post of a stream that waits for its outcome.
struct PendingPost {
    sequence: u64,
    /// Its space in the stream's window.
    permit: Option<OwnedSemaphorePermit>,
    /// The memory of its request, if the post waits for its client.
    charge: Option<CallMemoryCharge>,
    scope: Scope,
    record: PostRecord,
    span: TraceSpan,
    responder: StreamResponder<PostToConnectionsResponse>,
}

impl PendingPost {
    /// Releases the post's space and memory, and responds.
    fn finish(mut self: Box<Self>, outcome: Outcome) {
        drop((self.permit, self.charge));
        self.record.on_outcome(outcome, &self.scope);
        // Count the post before its caller can see the response.
        drop(self.record);

        let outcome = outcome.map_err(ApiError::from);
        end_in_stream(self.span, &outcome);
        self.responder.send(to_stream_response(self.sequence, outcome));
    }
}

impl PostStream {
    /// Handles posts in order until the caller ends the stream or disconnects.
    async fn run(
        self,
        mut requests: RequestStream<PostToConnectionsRequest, PostToConnectionsResponse>,
    ) -> Result<(), Status> {
        // Limits the payload bytes that this stream has in flight.
        let window = Arc::new(Semaphore::new(IN_FLIGHT_BYTES_MAX));
        let mut posts: u64 = 0;
        while let Some((PostToConnectionsRequest { sequence, post }, responder)) =
            requests.next().await.inspect_err(|status| self.on_read_error(status))?
        {
            let mut span = begin_in_stream(POST_TO_CONNECTIONS);
            let post = post.unwrap_or_default();
            set_connection_id(&mut span, &post.connection_id);
            let mut record = self.begin_record();
            if let Some(id) = post.connection_id.parse().ok().or(requests.faulty_connection()) {
                record.set_connection(id);
            }
            let checked = self.check(post, requests.check_decoded(), &span);

            match checked {
                Ok((id, scope, post)) => {
                    // A post that waits until it is written or answered takes no space in the
                    // window, because a slow client must not hold up the stream. Instead, its
                    // request stays charged to the node's memory until the post ends.
                    let (window_bytes, charge) = match post.progress {
                        Progress::Accepted => (post.body.bytes().min(IN_FLIGHT_BYTES_MAX), None),
                        Progress::Written | Progress::Answered => (0, requests.take_charge()),
                    };
                    let permit = window.clone().acquire_many_owned(window_bytes as u32).await.ok();
                    // Boxed, because each layer below would otherwise copy it.
                    let pending = Box::new(PendingPost {
                        sequence,
                        permit,
                        charge,
                        scope: scope.clone(),
                        record,
                        span,
                        responder,
                    });
                    let finish = move |outcome| pending.finish(outcome);
                    self.engine.calls.post_then(id, scope, post, self.post_timeout, finish).await;
                }
                Err(error) => {
                    record.on_error(&error);
                    drop(record);
                    let outcome = Err(error);
                    end_in_stream(span, &outcome);
                    responder.send(to_stream_response(sequence, outcome));
                }
            }

            posts += 1;
            if posts.is_multiple_of(POSTS_PER_TURN_CHECK) {
                requests.take_turns().await;
            }
        }
        Ok(())
    }

    fn begin_record(&self) -> PostRecord {
        PostRecord::new(self.engine.clone(), self.origin, Some(self.caller.clone()))
    }

    /// Records a request that ends the stream, because its framing is broken. Other errors belong
    /// to no request: the caller has left or lost its access, or the node is leaving.
    fn on_read_error(&self, status: &Status) {
        if is_body_fault(status) {
            self.begin_record().on_status(status);
        }
    }

    /// Applies the caller's rate limits to one post of the stream, and then validates and
    /// authorizes it. `decoded` is the result of [`RequestStream::check_decoded`].
    fn check(
        &self,
        post: PostToConnectionRequest,
        decoded: Result<(), BadRequest>,
        span: &TraceSpan,
    ) -> Result<(ConnectionId, Scope, Arc<Post>), ApiError> {
        // Charge the caller's own rate limit, and then that of the whole account.
        self.caller.take()?;
        self.engine.calls.charge_call(&self.caller)?;
        decoded?;

        let PostStream { caller, headers, .. } = self;
        let (id, post) = parse_post(
            caller,
            post,
            headers,
            MessageContext::InStream,
            self.payload_bytes_max,
            span,
        )?;
        // A reload may have changed the permissions since the stream began.
        Ok((id, caller.scope(Verb::Post)?, post))
    }
}

/// Converts the outcome of a post in a stream to the response with the number `sequence`.
fn to_stream_response(sequence: u64, outcome: Result<(), ApiError>) -> PostToConnectionsResponse {
    match outcome {
        Ok(()) => PostToConnectionsResponse { sequence, ..Default::default() },
        Err(ApiError { code, reason, message, retry_after: _ }) => PostToConnectionsResponse {
            sequence,
            code: code.into(),
            reason: reason.to_owned(),
            message,
        },
    }
}

/// Validates a request, and returns the ID of its connection and the post.
fn parse_post(
    caller: &Caller,
    mut request: PostToConnectionRequest,
    headers: &MessageHeaders,
    context: MessageContext,
    payload_bytes_max: usize,
    span: &TraceSpan,
) -> Result<(ConnectionId, Arc<Post>), BadRequest> {
    headers.fill_key(&mut request.idempotency_key, context)?;
    let progress = parse_wait_for(request.wait_for)?;
    let PostToConnectionRequest { connection_id, payload, wait_for: _, idempotency_key } = request;
    let connection = parse_connection_id(&connection_id)?;
    let message = match payload {
        Some(Payload::Text(text)) => Message::new(MessageKind::Text, Bytes::from(text)),
        Some(Payload::Binary(payload)) => Message::new(MessageKind::Binary, compact(payload)),
        None => Message::text(""),
    };

    let bytes = message.payload.len();
    if bytes > payload_bytes_max {
        return Err(BadRequest::PayloadTooLarge { bytes, bytes_max: payload_bytes_max });
    }
    if idempotency_key.len() > IDEMPOTENCY_KEY_BYTES_MAX {
        return Err(BadRequest::Invalid("idempotency_key: must have at most 128 bytes"));
    }

    let idempotency_key =
        (!idempotency_key.is_empty()).then(|| IdempotencyKey::new(caller.name(), &idempotency_key));
    let trace = span.context().map(Box::new);
    // Each branch builds its post in one expression, which saves a copy for the usual kind.
    let post = match headers.data_type {
        Some(data_type) => {
            let typed = typed_post(data_type, message.payload)?;
            Arc::new(Post { progress, idempotency_key, trace, ..typed })
        }
        None => {
            let body = PostBody::Unchecked(message, None);
            Arc::new(Post { progress, idempotency_key, trace, ..Post::from(body) })
        }
    };
    Ok((connection, post))
}
