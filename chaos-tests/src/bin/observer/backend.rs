//! A gRPC backend at port 8000 that answers each message with its text and the name in `POD`.
//!
//! At SIGTERM it stops listening at once and finishes its calls, without waiting for Services to notice.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use posthorn_proto::v1::handle_event_request::Event;
use posthorn_proto::v1::handle_event_response::Payload as Reply;
use posthorn_proto::v1::integration_service_server::{
    IntegrationService, IntegrationServiceServer,
};
use posthorn_proto::v1::message_event::Payload;
use posthorn_proto::v1::{HandleEventRequest, HandleEventResponse, MessageEvent};
use tokio::signal::unix::{SignalKind, signal};
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use crate::variable;

/// Long enough that calls overlap, and that some are in progress when a pod stops.
const WORK: Duration = Duration::from_millis(200);

struct Backend {
    pod: String,
}

pub async fn serve() {
    let mut terminate = signal(SignalKind::terminate()).expect("SIGTERM can be handled");
    let terminated = async move {
        terminate.recv().await;
    };
    let service = IntegrationServiceServer::new(Backend { pod: variable("POD") });
    let address = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 8000));
    let served = Server::builder().add_service(service).serve_with_shutdown(address, terminated);
    Box::pin(served).await.expect("the backend serves");
}

#[tonic::async_trait]
impl IntegrationService for Backend {
    async fn handle_event(
        &self,
        request: Request<HandleEventRequest>,
    ) -> Result<Response<HandleEventResponse>, Status> {
        let event = request.into_inner().event;
        let Some(Event::Message(MessageEvent { payload: Some(Payload::Text(text)), .. })) = event
        else {
            return Err(Status::invalid_argument("expected a text message"));
        };
        tokio::time::sleep(WORK).await;
        let payload = Some(Reply::Text(format!("{text} {}", self.pod)));
        Ok(Response::new(HandleEventResponse { payload, ..HandleEventResponse::default() }))
    }
}
