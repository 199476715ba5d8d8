//! The handshake of a hub's client. A *hub* is a stage's endpoint for client libraries that speak
//! the protocols of Azure Web PubSub.
//!
//! Its *reliable* clients may lose their socket, and resume their connection on a new one
//! (`resume`). Until then, the connection is *suspended* (`suspension`). If the client reconnects
//! to a node that does not own the connection, that node *relays* its bytes to the owner (`relay`).

use std::sync::Arc;
use std::time::Instant;

use posthorn_authorization::clients::AcceptedClient;
use posthorn_authorization::hubs::HubClient;
use posthorn_connection::Connection;
use posthorn_engine::entry_points::{Clients, StageAddress};
use posthorn_telemetry::Refused;
use posthorn_types::connection_info::ConnectionInfo;
use tokio_util::task::TaskTracker;

use crate::Edge;
use crate::client_info::handshake_parts;
use crate::guard::expire_with_login;
use crate::handshake::{self, ClientKind, HandshakeRequest, assumed_login};
use crate::limits::ClientKindLimits;
use crate::request::HandshakeHead;
use crate::response::{HttpResponse, reject};
use crate::resume::{reject_permanently, resume};
use crate::resuming_client::{ResumeRejection, ResumingClient};
use crate::transport::tcp::ByteStream;

/// The hub with this name, as the client's URL spells it.
struct Hub(String);

/// Opens or resumes the client's connection, and starts its task.
pub(super) async fn open<S: ByteStream>(
    edge: &Arc<Edge>,
    request: Box<HandshakeRequest<S>>,
    name: String,
    tasks: &TaskTracker,
) {
    let hub = Hub(name);
    if ResumingClient::is_request(&request.head) {
        Box::pin(accept_resuming(edge, request, &hub, tasks)).await;
        return;
    }

    let Some(mut handshake) = handshake::connect(edge, request, &hub).await else { return };
    let handle = &handshake.guard.handle;
    // One of Web PubSub's subprotocols overrides the backend's choice.
    handle.read(|session| {
        if let Some(client) = session.profile.client()
            && client.protocol.is_some()
            && let Some(response) = &mut handshake.connect_response
        {
            response.subprotocol = Some(client.subprotocol.to_string());
        }
    });
    let greeting = Clients::greeting(handle);
    handshake.upgrade(edge, &hub, greeting, tasks).await;
}

/// Authorizes a client that asks to resume a connection, and continues that connection.
async fn accept_resuming<S: ByteStream>(
    edge: &Arc<Edge>,
    mut request: Box<HandshakeRequest<S>>,
    hub: &Hub,
    tasks: &TaskTracker,
) {
    let ip = request.origin.ip;
    edge.engine.handshakes.find_stage_and_count(hub.address(&request.head), ip);
    // The limits for new clients do not apply.
    let within_limits = edge.admission.admit_exempt(&mut request.socket.permits, ip);
    let mut client = ResumingClient::new(&request.head);
    let parts = handshake_parts(request.head, request.origin);

    let (reason, response) = if let Err(reason) = within_limits {
        // The client is not at fault. If its token is verified, let its connection wait longer for
        // the next attempt.
        client.identify(&edge.engine, &hub.0, &parts);
        client.on_rejected(&edge.engine);
        (reason, edge.admission.limit_response(reason))
    } else {
        match client.authorize(&edge.engine, &hub.0, &parts, ip) {
            Ok(scope) => return resume(edge, request.socket, client, scope, tasks).await,
            Err(ResumeRejection::Permanent) => {
                return reject_permanently(edge, request.socket.stream, &client).await;
            }
            Err(ResumeRejection::ApiMissing) => (Refused::UnknownStage, HttpResponse::retry(503)),
            Err(ResumeRejection::ByPolicy(rejection)) => {
                let response = HttpResponse::message(rejection.status, &rejection.message);
                (rejection.label, response.with_retry_after(rejection.retry_after))
            }
        }
    };
    reject(edge, &mut request.socket.stream, reason, response).await;
}

impl ClientKind for Hub {
    fn address<'a>(&'a self, head: &'a HandshakeHead) -> StageAddress<'a> {
        StageAddress { hub: Some(&self.0), ..StageAddress::plain(&head.host, &head.path) }
    }

    fn limits<'e>(&self, edge: &'e Edge) -> &'e ClientKindLimits {
        &edge.limits.hub
    }

    /// The connection always ends with the credentials. A lifetime would not end the client's
    /// access, because the client may resume.
    fn apply_credentials(
        &self,
        edge: &Edge,
        info: &ConnectionInfo,
        credentials: &mut AcceptedClient,
        machine: &mut Connection,
    ) {
        if let Some(login) = assumed_login(edge, info, credentials) {
            if let Some(client) = &mut credentials.hub {
                client.login = Some(login.clone());
            }
            credentials.login = Some(login);
        }
        expire_with_login(machine, credentials.login.as_ref(), Instant::now());
        if credentials.hub.as_ref().is_some_and(HubClient::is_reliable) {
            machine.allow_recovery();
        }
    }
}
