//! Calls a gRPC backend, which implements `posthorn.v1.IntegrationService`.
//!
//! A call is retried on another connection only if its message has certainly not reached a handler.
//! Each attempt first passes the call's [`Gate`], which checks that this node may still send it.

pub(crate) mod channel_pool;
pub(crate) mod event_codec;
pub(crate) mod grpc_channel;
pub(crate) mod grpc_status;

use std::error::Error as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use hyper::Uri;
use hyper::http::uri::PathAndQuery;
use posthorn_api_gateway::call::Reach;
use posthorn_api_gateway::event::proxy::Event;
use posthorn_proto::v1::handle_event_request::Event as WireEvent;
use posthorn_proto::v1::handle_event_response::Payload as Reply;
use posthorn_proto::v1::message_event::Payload;
use posthorn_proto::v1::{
    AuthorizerContext, ConnectEvent, DisconnectEvent, EventContext, HandleEventRequest,
    HandleEventResponse, Header, MessageEvent,
};
use posthorn_types::message::websocket::{Message, MessageKind};
use tokio::sync::oneshot;
use tonic::codec::CompressionEncoding;
use tonic::{Code, Extensions, Status};
use tonic_prost::prost::Message as _;

use crate::call::call_context::Attempts;
use crate::call::call_trace::CallTrace;
use crate::call::gate::{self, Gate};
use crate::grpc::channel_pool::{ChannelPool, SLOTS_MAX};
use crate::grpc::event_codec::EventCodec;
use crate::grpc::grpc_channel::GrpcChannel;
use crate::grpc::grpc_status::{is_refused, is_unhandled, status_to_error};
use crate::http::http_client::origin;
use crate::network::egress::EgressPolicy;
use crate::{CallError, IntegrationResponse};

/// How many attempts of one call may find the backend unavailable.
const UNAVAILABLE_ATTEMPTS_MAX: usize = 3;
/// The limit for all attempts of one call. A server that shuts down closes all its connections at
/// once, and a call may try each of them in turn. The pool has at most `SLOTS_MAX` connections that
/// take calls.
const ATTEMPTS_MAX: usize = SLOTS_MAX + UNAVAILABLE_ATTEMPTS_MAX;
/// The path of the only method that is called.
const PATH: &str = "/posthorn.v1.IntegrationService/HandleEvent";
/// The maximum size of a response, as for other integrations.
const RESPONSE_BYTES_MAX: usize = 6 * 1024 * 1024;

/// The client for one gRPC backend.
pub(super) struct GrpcBackend {
    channels: ChannelPool,
    /// The backend's address, for errors.
    origin: String,
}

/// A message that waits for a connection to take it. Dropping this guard withdraws the message. If
/// it was already taken, the guard records that the backend may have it.
struct PendingMessage<'a> {
    attempts: &'a Attempts,
    /// Receives the gate's decision when a connection asks for the message.
    gate_result: oneshot::Receiver<Result<(), CallError>>,
}

type GrpcResult = Result<tonic::Response<HandleEventResponse>, Status>;

impl GrpcBackend {
    pub(super) fn new(uri: &Uri, egress: &EgressPolicy) -> GrpcBackend {
        GrpcBackend { channels: ChannelPool::new(uri, egress), origin: origin(uri) }
    }

    /// Sends an event, and converts the backend's response or status. `attempts` records whether
    /// the event may have reached the backend.
    pub(super) async fn call(
        &self,
        event: &Event<'_>,
        gate: Arc<dyn Gate>,
        deadline: Option<Instant>,
        attempts: &Attempts,
    ) -> Result<IntegrationResponse, CallError> {
        // Let other ready tasks begin their calls too, so that the calls can share packets.
        self.channels.yield_for_burst().await;
        let mut request = tonic::Request::new(Bytes::from(to_wire_request(event).encode_to_vec()));
        if let Some(deadline) = deadline {
            request.set_timeout(round_up_to_millis(
                deadline.saturating_duration_since(Instant::now()),
            ));
        }

        let method = &PATH[1..]; // Without the leading slash.
        let mut span = CallTrace::from(event).begin_grpc(method, &mut request);
        let result = self.send(request, gate, attempts).await?;
        if let Some(span) = span.recording() {
            let code = result.as_ref().map_or_else(Status::code, |_| Code::Ok);
            span.set("rpc.response.status_code", format!("{code:?}"));
            match code {
                Code::Ok => span.succeed(),
                code => span.fail(code.description()),
            }
        }
        drop(span);

        let response =
            result.map_err(|status| status_to_error(&status, attempts.reach(), &self.origin));
        from_wire_response(response?.into_inner())
    }

    /// Sends a request. Retries it on another connection if the message has certainly not reached a
    /// handler. The outer error is the gate's, and the inner result is that of the last attempt.
    async fn send(
        &self,
        request: tonic::Request<Bytes>,
        gate: Arc<dyn Gate>,
        attempts: &Attempts,
    ) -> Result<GrpcResult, CallError> {
        let (metadata, _, message) = request.into_parts();
        let mut attempt_count = 0;
        let mut unavailable_count = 0;
        loop {
            attempt_count += 1;
            gate::pass(&*gate).await?;
            let call = self.channels.begin_call();
            let send = || {
                let request = tonic::Request::from_parts(
                    metadata.clone(),
                    Extensions::new(),
                    message.clone(),
                );
                send_once(call.channel(), request, gate.clone(), attempts)
            };
            let (mut result, mut is_taken) = send().await?;
            // Retry a refused stream once. The server may have lowered its limit of streams, and
            // the connection now knows that.
            if result.as_ref().is_err_and(is_refused) {
                (result, is_taken) = send().await?;
            }

            match &result {
                // No handler has seen the message, so it is safe to try another connection.
                Err(status) if is_unhandled(status, is_taken) => {
                    call.on_broken();
                    if status.code() == Code::Unavailable {
                        unavailable_count += 1;
                    }
                    if unavailable_count < UNAVAILABLE_ATTEMPTS_MAX && attempt_count < ATTEMPTS_MAX
                    {
                        continue;
                    }
                }
                // The connection or a proxy has failed, and a handler may have run.
                Err(status) if status.code() == Code::Unavailable || status.source().is_some() => {
                    attempts.on_ended(Reach::Unknown);
                }
                _ => {
                    attempts.on_ended(Reach::Responded);
                    call.on_response();
                }
            }
            return Ok(result);
        }
    }
}

impl PendingMessage<'_> {
    /// Ends the wait, so that no connection can take the message later. The first call returns
    /// whether a connection has taken it, or the gate's error.
    fn end(&mut self) -> Result<bool, CallError> {
        self.gate_result.close();
        match self.gate_result.try_recv() {
            Ok(Ok(())) => Ok(true),
            Ok(Err(error)) => Err(error),
            Err(_) => Ok(false),
        }
    }
}

impl Drop for PendingMessage<'_> {
    fn drop(&mut self) {
        if matches!(self.end(), Ok(true)) {
            self.attempts.on_ended(Reach::Unknown);
        }
    }
}

/// Rounds a timeout up to whole milliseconds. Then most calls have the same `grpc-timeout` header,
/// which HTTP/2 compresses to one byte.
fn round_up_to_millis(timeout: Duration) -> Duration {
    Duration::from_millis(u64::try_from(timeout.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX))
}

/// Makes one attempt. Returns its result, and whether the connection has taken the message for
/// writing.
///
/// The connection takes requests in a task of its own, possibly much later. So the message is sent
/// as a stream that checks the gate when the connection asks for it. If the gate says no, the
/// stream stays empty, and a server does not call its handler without a message.
async fn send_once(
    channel: GrpcChannel,
    request: tonic::Request<Bytes>,
    gate: Arc<dyn Gate>,
    attempts: &Attempts,
) -> Result<(GrpcResult, bool), CallError> {
    let (gate_result_sender, gate_result) = oneshot::channel();
    let mut pending = PendingMessage { attempts, gate_result };
    let request = request.map(|message| {
        let gated_message = async move {
            let passed = gate::pass(&*gate).await;
            let has_passed = passed.is_ok();
            let is_still_wanted = gate_result_sender.send(passed).is_ok();
            if is_still_wanted && has_passed { Some(message) } else { None }
        };
        stream::once(gated_message).flat_map(stream::iter)
    });

    let mut client = tonic::client::Grpc::new(channel)
        .max_decoding_message_size(RESPONSE_BYTES_MAX)
        .accept_compressed(CompressionEncoding::Gzip);
    let path = PathAndQuery::from_static(PATH);
    let result = match client.ready().await {
        Ok(()) => client.client_streaming(request, path, EventCodec).await,
        Err(error) => Err(Status::from_error(error)),
    };
    Ok((result, pending.end()?))
}

/// Converts an event to its protobuf message.
fn to_wire_request(event: &Event<'_>) -> HandleEventRequest {
    let (route_key, wire_event) = match event {
        Event::Connect(connect) => {
            let headers = connect.handshake.integration_headers();
            let wire_event = ConnectEvent {
                headers: headers
                    .pairs()
                    .map(|(name, value)| Header { name: name.to_owned(), value: value.to_owned() })
                    .collect(),
                query: connect.handshake.query.to_owned(),
            };
            ("$connect", WireEvent::Connect(wire_event))
        }
        Event::Message(message) => {
            let payload = match message.message.kind {
                MessageKind::Text => Payload::Text(message.message.as_text().into_owned()),
                MessageKind::Binary => Payload::Binary(message.message.payload.clone()),
            };
            let wire_event = MessageEvent {
                message_id: message.message_id.to_string(),
                payload: Some(payload),
                idempotency_key: message.hub.idempotency_key.unwrap_or_default().to_owned(),
                data_type: message
                    .hub
                    .event
                    .map_or("", |(_, content)| content.data_type.name())
                    .to_owned(),
                event: message.hub.event.map(|(name, _)| name.to_owned()).unwrap_or_default(),
            };
            (message.route_key, WireEvent::Message(wire_event))
        }
        Event::Disconnect(disconnect) => {
            let wire_event = DisconnectEvent {
                status_code: disconnect.status_code.into(),
                reason: disconnect.reason.to_owned(),
            };
            ("$disconnect", WireEvent::Disconnect(wire_event))
        }
    };
    HandleEventRequest {
        route_key: route_key.to_owned(),
        context: Some(to_wire_context(event)),
        event: Some(wire_event),
    }
}

fn to_wire_context(event: &Event<'_>) -> EventContext {
    let info = event.info();
    let request = event.request();
    let origin = event.origin();
    let authorizer = info.authorized.as_ref().map(|authorized| AuthorizerContext {
        principal_id: authorized.principal_id.to_string(),
        claims_json: authorized.claims_json().unwrap_or_default(),
        context: authorized
            .event_context()
            .map(|(key, value)| (key.to_string(), value.to_string()))
            .collect(),
    });
    EventContext {
        connection_id: info.connection.to_string(),
        api_id: info.endpoint.api_id.to_string(),
        stage: info.endpoint.stage.to_string(),
        domain_name: info.endpoint.domain_name.to_string(),
        source_ip: info.source_ip.to_string(),
        user_agent: info.user_agent.as_deref().unwrap_or_default().to_owned(),
        connected_at_ms: info.connected_at_ms,
        request_id: request.id.to_string(),
        requested_at_ms: request.at_ms,
        stage_variables: event.stage_variables().clone(),
        authorizer,
        run: origin.map_or_else(String::new, |origin| origin.run.to_string()),
        sequence: origin.map_or(0, |origin| origin.sequence),
        user_id: event.hub_facts().user_id.unwrap_or_default().to_owned(),
        tags: event.tags().iter().map(|(name, value)| (name.into(), value.into())).collect(),
    }
}

/// Converts a protobuf response. A status that is not set means 200.
fn from_wire_response(response: HandleEventResponse) -> Result<IntegrationResponse, CallError> {
    let HandleEventResponse { status, headers, payload } = response;
    let status = match status {
        0 => 200,
        100..=599 => status as u16,
        _ => return Err(CallError::BadAnswer(format!("{status} is not an HTTP status"))),
    };
    let body = payload.map(|payload| match payload {
        Reply::Text(text) => Message::text(text),
        Reply::Binary(bytes) => Message::binary(bytes),
    });
    let headers = headers.into_iter().map(|Header { name, value }| (name, value)).collect();
    Ok(IntegrationResponse::new(status, headers, body))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::FutureExt as _;
    use posthorn_config::node::egress::IntegrationsSettings;
    use posthorn_proto::v1::integration_service_server::{
        IntegrationService, IntegrationServiceServer,
    };
    use posthorn_tls::BackendTls;
    use posthorn_types::lease::WriteDecision;
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::TcpListener;
    use tonic::transport::server::TcpIncoming;
    use tonic::transport::{Identity, Server, ServerTlsConfig};

    use super::*;
    use crate::call::gate::tests::Switch;
    use crate::network::forward_proxy::ForwardProxy;

    /// A backend that counts its calls.
    struct Counter(Arc<AtomicUsize>);

    #[tonic::async_trait]
    impl IntegrationService for Counter {
        async fn handle_event(
            &self,
            _: tonic::Request<HandleEventRequest>,
        ) -> Result<tonic::Response<HandleEventResponse>, Status> {
            self.0.fetch_add(1, Ordering::Relaxed);
            Ok(HandleEventResponse::default().into())
        }
    }

    #[test]
    fn a_timeout_is_rounded_up_to_whole_milliseconds() {
        let rounded =
            [0, 28_999_001, 29_000_000].map(|us| round_up_to_millis(Duration::from_micros(us)));
        assert_eq!(rounded, [0, 29_000, 29_000].map(Duration::from_millis));
    }

    #[tokio::test]
    async fn a_message_is_checked_after_its_wait_for_the_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let uri = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
        let calls = Arc::new(AtomicUsize::new(0));
        let served =
            Server::builder().add_service(IntegrationServiceServer::new(Counter(calls.clone())));
        tokio::spawn(served.serve_with_incoming(TcpIncoming::from(listener)));
        for (step, expected) in [(WriteDecision::Withdraw, 0), (WriteDecision::Renew, 1)] {
            let grpc = GrpcBackend::new(&uri, &EgressPolicy::default());
            let gate = Arc::new(Switch(WriteDecision::Write.into()));
            let request = tonic::Request::new(Bytes::new());
            let attempts = Attempts::default();
            let mut sent = std::pin::pin!(grpc.send(request, gate.clone(), &attempts));
            assert!(sent.as_mut().now_or_never().is_none(), "there is no connection yet");
            *gate.0.lock() = step;
            let is_withdrawn = matches!(sent.await, Err(CallError::Withdrawn));
            assert_eq!((is_withdrawn, calls.load(Ordering::Relaxed)), (expected == 0, expected));
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn servers_that_shut_down_under_load_cost_no_call() {
        const CALLS: usize = 2000;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let uri = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
        let calls = Arc::new(AtomicUsize::new(0));
        let handled = calls.clone();
        tokio::spawn(async move {
            loop {
                let (sockets, mut accepted) = tokio::sync::mpsc::unbounded_channel();
                let service = IntegrationServiceServer::new(Counter(handled.clone()));
                // It shuts down when it gets no more sockets.
                tokio::spawn(Server::builder().add_service(service).serve_with_incoming_shutdown(
                    stream::poll_fn(move |cx| accepted.poll_recv(cx)),
                    std::future::pending(),
                ));
                for _ in 0..4 {
                    sockets.send(listener.accept().await.map(|(socket, _)| socket)).unwrap();
                }
                tokio::time::sleep(std::time::Duration::from_millis(20)).await;
            }
        });
        let grpc = GrpcBackend::new(&uri, &EgressPolicy::default());
        let gate = Arc::new(Switch(WriteDecision::Write.into()));
        let call = async || {
            let request = tonic::Request::new(Bytes::new());
            grpc.send(request, gate.clone(), &Attempts::default()).await.unwrap().unwrap();
        };
        stream::iter(0..CALLS).for_each_concurrent(8, |_| call()).await;
        assert_eq!(calls.load(Ordering::Relaxed), CALLS);
    }

    #[tokio::test]
    async fn a_call_outlasts_many_connections_that_are_closing() {
        const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
        // Says that no stream was begun, and names no error.
        const GO_AWAY: [u8; 17] = [0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let uri = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
        let calls = Arc::new(AtomicUsize::new(0));
        let served =
            Server::builder().add_service(IntegrationServiceServer::new(Counter(calls.clone())));
        tokio::spawn(async move {
            let mut closing = Vec::new();
            for _ in 0..8 {
                let (mut socket, _) = listener.accept().await.unwrap();
                socket.write_all(&[&SETTINGS[..], &GO_AWAY].concat()).await.unwrap();
                closing.push(socket);
            }
            served.serve_with_incoming(TcpIncoming::from(listener)).await
        });
        let grpc = GrpcBackend::new(&uri, &EgressPolicy::default());
        let request = tonic::Request::new(Bytes::new());
        grpc.send(request, Arc::new(Switch(WriteDecision::Write.into())), &Attempts::default())
            .await
            .unwrap()
            .unwrap();
        assert_eq!(calls.load(Ordering::Relaxed), 1);
    }

    #[tokio::test]
    async fn a_burst_waits_for_a_server_that_allows_few_streams() {
        const CALLS: usize = 200;
        for streams_max in [1, 10, 100] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let uri = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
            let calls = Arc::new(AtomicUsize::new(0));
            let service = IntegrationServiceServer::new(Counter(calls.clone()));
            // The server's settings arrive late, as on a real network.
            let sockets = TcpIncoming::from(listener).then(|socket| async {
                tokio::time::sleep(Duration::from_millis(20)).await;
                socket
            });
            let mut server = Server::builder().max_concurrent_streams(streams_max);
            tokio::spawn(server.add_service(service).serve_with_incoming(sockets));
            let grpc = GrpcBackend::new(&uri, &EgressPolicy::default());
            let gate = Arc::new(Switch(WriteDecision::Write.into()));
            let call = async || {
                let request = tonic::Request::new(Bytes::new());
                grpc.send(request, gate.clone(), &Attempts::default()).await.unwrap().unwrap();
            };
            stream::iter(0..CALLS).for_each_concurrent(None, |_| call()).await;
            assert_eq!(calls.load(Ordering::Relaxed), CALLS);
        }
    }

    #[tokio::test]
    async fn backends_can_use_tls() {
        let certified = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let identity =
            Identity::from_pem(certified.cert.pem(), certified.signing_key.serialize_pem());
        let server = Server::builder().tls_config(ServerTlsConfig::new().identity(identity));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let uri = format!("https://localhost:{}", listener.local_addr().unwrap().port());
        let uri: Uri = uri.parse().unwrap();
        let (_, health) = tonic_health::server::health_reporter();
        let served = server.unwrap().add_service(health);
        tokio::spawn(served.serve_with_incoming(TcpIncoming::from(listener)));
        let code = async |ca_file| {
            let settings = IntegrationsSettings { ca_file, ..IntegrationsSettings::default() };
            let tls = BackendTls::load(&settings).unwrap();
            let egress = EgressPolicy::default().with(&tls, ForwardProxy::default());
            let grpc = GrpcBackend::new(&uri, &egress);
            let gate = Arc::new(Switch(WriteDecision::Write.into()));
            let request = tonic::Request::new(Bytes::new());
            grpc.send(request, gate, &Attempts::default()).await.unwrap().unwrap_err().code()
        };
        let trusted = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&trusted, certified.cert.pem()).unwrap();
        // The server has only another service.
        assert_eq!(code(Some(trusted.path().to_owned())).await, Code::Unimplemented);
        assert_eq!(code(None).await, Code::Unavailable);
    }
}
