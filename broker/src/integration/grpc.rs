//! A backend that implements `posthorn.v1.IntegrationService`.

use std::task::{Context, Poll};
use std::time::Duration;

use hyper::Uri;
use posthorn_core::connection::message::{Message, MessageKind};
use posthorn_core::gateway::event::connection_info::ConnectionInfo;
use posthorn_core::gateway::event::context::{Origin, Request};
use posthorn_core::gateway::event::proxy::{Event, StageVariables};
use posthorn_proto::v1::handle_event_request::Event as WireEvent;
use posthorn_proto::v1::handle_event_response::Payload as Reply;
use posthorn_proto::v1::integration_service_client::IntegrationServiceClient;
use posthorn_proto::v1::message_event::Payload;
use posthorn_proto::v1::{
    AuthorizerContext, ConnectEvent, DisconnectEvent, EventContext, HandleEventRequest,
    HandleEventResponse, Header, MessageEvent,
};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use tower_service::Service;

use crate::integration::call_trace::CallTrace;
use crate::integration::egress::EgressPolicy;
use crate::integration::{Answer, CallError};

/// By default, servers end a connection that sends a ping more often than every five minutes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(6 * 60);
const METHOD: &str = "posthorn.v1.IntegrationService/HandleEvent";
/// The same as the maximum for other integrations.
const ANSWER_BYTES_MAX: usize = 6 * 1024 * 1024;

pub(super) struct Grpc {
    client: IntegrationServiceClient<Channel>,
}

/// A connector that always connects to one URL.
struct Dial<C>(C, Uri);

impl<C: Service<Uri>> Service<Uri> for Dial<C> {
    type Response = C::Response;
    type Error = C::Error;
    type Future = C::Future;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), C::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, _: Uri) -> C::Future {
        self.0.call(self.1.clone())
    }
}

impl Grpc {
    /// The connection is opened at the first call.
    pub(super) fn new(uri: &Uri, egress: &EgressPolicy) -> Grpc {
        let https = egress.https().enable_http2().wrap_connector(egress.connector());
        // The connector does the TLS, so the channel must take it for plain text.
        let endpoint = Endpoint::from_static("http://backend").origin(uri.clone());
        let endpoint = endpoint.http2_keep_alive_interval(KEEPALIVE_INTERVAL);
        let channel = endpoint.connect_with_connector_lazy(Dial(https, uri.clone()));
        let client = IntegrationServiceClient::new(channel);
        Grpc { client: client.max_decoding_message_size(ANSWER_BYTES_MAX) }
    }

    pub(super) async fn call(&self, event: &Event<'_>) -> Result<Answer, CallError> {
        let mut request = tonic::Request::new(request_of(event));
        let mut span = CallTrace::from(event).begin_grpc(METHOD, &mut request);
        let answered = self.client.clone().handle_event(request).await;
        if let Some(span) = span.recording() {
            let code = answered.as_ref().map_or_else(Status::code, |_| Code::Ok);
            span.set("rpc.response.status_code", format!("{code:?}"));
            match code {
                Code::Ok => span.succeed(),
                code => span.fail(code.description()),
            }
        }
        drop(span);
        answer_of(answered.map_err(|status| fault_of(&status))?.into_inner())
    }
}

fn request_of(event: &Event<'_>) -> HandleEventRequest {
    let (route_key, context, wire) = match event {
        Event::Connect(connect) => {
            let headers = connect.handshake.integration_headers();
            let header = |(name, value): (&str, &str)| Header {
                name: name.to_owned(),
                value: value.to_owned(),
            };
            let wire = ConnectEvent {
                headers: headers.pairs().map(header).collect(),
                query: connect.handshake.query.to_owned(),
            };
            let context =
                context(connect.info, connect.request, connect.stage_variables, connect.origin);
            ("$connect", context, WireEvent::Connect(wire))
        }
        Event::Message(message) => {
            let payload = match message.message.kind {
                MessageKind::Text => {
                    Payload::Text(String::from_utf8_lossy(&message.message.payload).into_owned())
                }
                MessageKind::Binary => Payload::Binary(message.message.payload.clone()),
            };
            let wire =
                MessageEvent { message_id: message.message_id.to_string(), payload: Some(payload) };
            let context =
                context(message.info, message.request, message.stage_variables, message.origin);
            (message.route_key, context, WireEvent::Message(wire))
        }
        Event::Disconnect(end) => {
            let wire = DisconnectEvent {
                status_code: end.status_code.into(),
                reason: end.reason.to_owned(),
            };
            let context = context(end.info, end.request, end.stage_variables, end.origin);
            ("$disconnect", context, WireEvent::Disconnect(wire))
        }
    };
    HandleEventRequest {
        route_key: route_key.to_owned(),
        context: Some(context),
        event: Some(wire),
    }
}

fn context(
    info: &ConnectionInfo,
    request: Request,
    stage_variables: &StageVariables,
    origin: Option<Origin>,
) -> EventContext {
    let authorizer = info.authorized.as_ref().map(|authorized| AuthorizerContext {
        principal_id: authorized.principal_id.to_string(),
        context: authorized
            .context
            .iter()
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
        stage_variables: stage_variables.clone(),
        authorizer,
        run: origin.map_or_else(String::new, |origin| origin.run.to_string()),
        sequence: origin.map_or(0, |origin| origin.sequence),
    }
}

fn answer_of(response: HandleEventResponse) -> Result<Answer, CallError> {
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
    Ok(Answer::new(status, headers, body))
}

fn fault_of(status: &Status) -> CallError {
    let text = format!("{:?}: {}", status.code(), status.message());
    match status.code() {
        // The server does not implement the method.
        Code::Unimplemented => CallError::NotCalled(text),
        _ => CallError::Failed(text),
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;
    use tonic::transport::server::TcpIncoming;
    use tonic::transport::{Identity, Server, ServerTlsConfig};

    use hyper_util::client::proxy::matcher::Matcher;

    use super::*;
    use crate::config::egress::IntegrationsSettings;
    use crate::tls::BackendTls;

    #[tokio::test]
    async fn backends_can_use_tls() {
        let own = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let identity = Identity::from_pem(own.cert.pem(), own.signing_key.serialize_pem());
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
            let egress = EgressPolicy::default().with(&tls, Matcher::builder().build());
            let Grpc { mut client } = Grpc::new(&uri, &egress);
            client.handle_event(HandleEventRequest::default()).await.unwrap_err().code()
        };
        let trusted = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&trusted, own.cert.pem()).unwrap();
        // The server has only another service.
        assert_eq!(code(Some(trusted.path().to_owned())).await, Code::Unimplemented);
        assert_eq!(code(None).await, Code::Unavailable);
    }
}
