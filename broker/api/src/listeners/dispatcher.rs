//! Checks the host of each request at the API listener, and passes the request to its handler.
//!
//! A router with layers would do the same, but it clones and boxes each layer for every request.

use std::convert::Infallible;
use std::sync::Arc;

use axum::Router;
use axum::body::{Body, HttpBody as _};
use axum::extract::{Request, State};
use axum::http::{Method, header};
use axum::response::Response;
use futures_util::future::{BoxFuture, ok};
use futures_util::{FutureExt as _, TryFutureExt as _};
use posthorn_engine::entry_points::Engine;
use posthorn_proto::v1::connection_service_server::ConnectionServiceServer;
use tonic::codegen::Service as _;

use crate::checks::callers::hosts::HostCheck;
use crate::checks::checked::CheckedService;
use crate::checks::posts::grpc::POST_TO_CONNECTION;
use crate::checks::posts::named_connection;
use crate::checks::posts::record::PostRecord;
use crate::services::connect::ConnectApi;
use crate::services::connections::ConnectionApi;
use crate::services::hubs::{self, HubApi};
use crate::services::management::{self, ManagementApi, is_for_connections, is_for_one_connection};

/// The future of the response to one request.
pub(crate) type ResponseFuture = BoxFuture<'static, Result<Response, Infallible>>;

/// The handlers of the API listener.
pub(crate) struct Dispatcher {
    pub(crate) engine: Arc<Engine>,
    pub(crate) hosts: HostCheck,
    /// Serves JSON calls, in the Connect protocol.
    pub(crate) connect: ConnectApi,
    /// Serves the REST API of Azure Web PubSub.
    pub(crate) hubs: Arc<HubApi>,
    /// Serves `@connections`, `@groups` and `@users`.
    pub(crate) management: Arc<ManagementApi>,
    /// A shortcut for `PostToConnection`. `router` has this service too, but would add several
    /// allocations to each post.
    pub(crate) connections: CheckedService<ConnectionServiceServer<ConnectionApi>>,
    /// The gRPC services, the health checks, and the errors for unknown paths.
    pub(crate) router: Router,
}

/// The field of [`Dispatcher`] that serves a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RequestHandler {
    Hubs,
    Management,
    Connect,
    /// The gRPC method `PostToConnection`.
    Post,
    Router,
}

impl RequestHandler {
    fn for_request(request: &Request) -> RequestHandler {
        let path = request.uri().path();
        if hubs::is_route(path) {
            RequestHandler::Hubs
        } else if is_for_connections(path) {
            RequestHandler::Management
        } else if ConnectApi::handles(path, request.headers()) {
            RequestHandler::Connect
        } else if path.strip_prefix('/') == Some(POST_TO_CONNECTION) {
            RequestHandler::Post
        } else {
            RequestHandler::Router
        }
    }
}

impl Dispatcher {
    pub(crate) fn respond(self: &Arc<Self>, request: Request) -> ResponseFuture {
        if request.method() != Method::HEAD {
            return self.dispatch(request);
        }
        self.dispatch(request).map_ok(without_body).boxed()
    }

    /// Records a request that its caller has cancelled before it has started, if it is a *post*: a
    /// message for one connection. The caller is not authenticated, to save that work too.
    pub(crate) fn on_cancelled(&self, request: Request) {
        let (head, mut body) = request.into_parts();
        let path = head.uri.path();
        let connection = if path.strip_prefix('/') == Some(POST_TO_CONNECTION) {
            // No more of the body can arrive.
            named_connection::in_body(&mut body).now_or_never().flatten()
        } else if head.method == Method::POST && is_for_one_connection(path) {
            named_connection::in_path(path)
        } else {
            return;
        };

        // A record that is dropped without an end counts as abandoned.
        drop(PostRecord::begin(&self.engine, &head, connection));
    }

    /// Checks the request's host, and passes the request to its handler. Each handler has its own
    /// future, so that a request takes only the memory that it needs.
    fn dispatch(self: &Arc<Self>, request: Request) -> ResponseFuture {
        let handler = RequestHandler::for_request(&request);
        let (head, body) = request.into_parts();
        let rejection = match handler {
            // JSON calls reject every `Origin`, in their own format.
            RequestHandler::Connect => self.hosts.rejection_for_host(&head),
            RequestHandler::Hubs
            | RequestHandler::Management
            | RequestHandler::Post
            | RequestHandler::Router => self.hosts.rejection(&head),
        };
        if let Some(rejection) = rejection {
            return ok(rejection).boxed();
        }

        match handler {
            RequestHandler::Hubs => {
                let state = State(self.hubs.clone());
                hubs::handle(state, Request::from_parts(head, body)).map(Ok).boxed()
            }
            RequestHandler::Management => {
                let state = State(self.management.clone());
                management::handle(state, Request::from_parts(head, body)).map(Ok).boxed()
            }
            RequestHandler::Connect => {
                let dispatcher = self.clone();
                async move { Ok(dispatcher.connect.serve(head, body).await) }.boxed()
            }
            RequestHandler::Post => self.connections.clone().call(Request::from_parts(head, body)),
            RequestHandler::Router => {
                self.router.clone().call(Request::from_parts(head, body)).boxed()
            }
        }
    }
}

/// Converts a response to that for a HEAD request.
///
/// It removes the body, which would be sent over HTTP/2. It keeps the body's length, because
/// otherwise Node.js does not reuse the connection.
fn without_body(response: Response) -> Response {
    let (mut head, body) = response.into_parts();
    if let Some(length) = body.size_hint().exact() {
        head.headers.entry(header::CONTENT_LENGTH).or_insert_with(|| length.into());
    }
    Response::from_parts(head, Body::empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_path_and_the_content_type_select_the_handler() {
        const GRPC: &str = "application/grpc";
        const JSON: &str = "application/json";
        for (path, content_type, expected) in [
            ("/posthorn.v1.GroupService/Publish", GRPC, RequestHandler::Router),
            ("/posthorn.v1.GroupService/Publish", JSON, RequestHandler::Connect),
            ("/posthorn.v1.ConnectionService/PostToConnection", GRPC, RequestHandler::Post),
            ("/posthorn.v1.ConnectionService/PostToConnection", JSON, RequestHandler::Connect),
            ("/grpc.health.v1.Health/Check", GRPC, RequestHandler::Router),
            ("/api/hubs/chat/:send", JSON, RequestHandler::Hubs),
            ("/api/health", JSON, RequestHandler::Router),
            ("/dev/@groups/lobby", JSON, RequestHandler::Management),
            ("/dev/%40connections/abc", JSON, RequestHandler::Management),
            ("/dev/connections/abc", JSON, RequestHandler::Router),
        ] {
            let request = axum::http::Request::post(path).header("content-type", content_type);
            assert_eq!(
                RequestHandler::for_request(&request.body(Body::empty()).unwrap()),
                expected,
                "{path}"
            );
        }
    }
}
