//! The API for backends and operators: gRPC, the Connect protocol (gRPC's methods as JSON over
//! HTTP) and the HTTP `@connections` API on one port, and the admin listener. The *edge* (the
//! listener for clients) serves `@connections`, too.
//!
//! Each folder uses only those after it: `listeners`, `console`, `services`, `calls`, `checks`.
//!
//! * `listeners` accepts the connections of callers, and dispatches their requests.
//! * `console` serves the operators' web page, and passes its calls to the services.
//! * `services` implements the gRPC services, their JSON form, `@connections`, and the REST API of
//!   *hubs*, which is that of Azure Web PubSub.
//! * `calls` has the parts of a call that gRPC and HTTP share: its target, its attempts and its
//!   span.
//! * `checks` authenticates callers, validates and limits their requests, and converts errors to
//!   statuses.

mod calls;
mod checks;
mod console;
#[doc(hidden)]
pub mod fuzz;
mod listeners;
mod services;

use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::routing::any;
use posthorn_authorization::callers::Callers;
use posthorn_config::Config;
use posthorn_config::node::{ApiCallers, ApiSettings};
use posthorn_engine::cells::wire::{LINK_PROTOCOL, MESSAGE_BYTES_MAX};
use posthorn_engine::entry_points::Engine;
use posthorn_engine::operator::Operator;
use posthorn_proto::FILE_DESCRIPTOR_SET;
use posthorn_proto::cluster::v1::cell_service_server::CellServiceServer;
use posthorn_proto::v1::admin_service_server::AdminServiceServer;
use posthorn_proto::v1::ban_service_server::BanServiceServer;
use posthorn_proto::v1::connection_service_server::ConnectionServiceServer;
use posthorn_proto::v1::deployment_service_server::DeploymentServiceServer;
use posthorn_proto::v1::group_service_server::GroupServiceServer;
use posthorn_tls::ServerTls;
use tokio::net::TcpListener;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::checks::bodies::request_sizes::{
    DEPLOY_REQUEST_BYTES_MAX, OTHER_REQUEST_BYTES_MAX, RequestSizes,
};
use crate::checks::callers::authentication::Authenticator;
use crate::checks::callers::hosts::HostCheck;
pub use crate::checks::callers::remote::Remote;
pub use crate::checks::callers::slot::IDLE_MIN;
use crate::checks::checked::CallChecks;
use crate::checks::descriptors::{HEALTH_SERVICE, SERVICES};
pub use crate::checks::inputs::fields::TIMEOUT_MAX;
use crate::checks::intake::Intake;
use crate::console::ConsoleEndpoints;
pub use crate::listeners::admin::Admin;
use crate::listeners::dispatcher::Dispatcher;
pub use crate::listeners::edge_calls::EdgeCalls;
pub use crate::listeners::http1::IDLE_MAX;
use crate::listeners::listener::HttpListener;
use crate::listeners::peer::ListenerRoutes;
use crate::services::administration::AdminApi;
use crate::services::bans::BanApi;
use crate::services::cells::CellLinks;
use crate::services::connect::ConnectApi;
use crate::services::connections::ConnectionApi;
use crate::services::deployments::DeploymentApi;
use crate::services::groups::GroupApi;
use crate::services::hubs::{self, HubApi};
pub use crate::services::is_for_api;
use crate::services::management::{self, ManagementApi};
use crate::services::{end_at_drain, health};

/// Protocols offered over TLS (ALPN).
pub const PROTOCOLS: &[&str] = &[LINK_PROTOCOL, "h2", "http/1.1"];

/// The API server of a node: its services, and the settings of its listener.
pub struct Api {
    dispatcher: Arc<Dispatcher>,
    /// The gRPC services that require authentication. The console passes its calls to them.
    services: Router,
    sizes: RequestSizes,
    tls: Option<Arc<ServerTls>>,
    /// The maximum age of a caller's gRPC connection.
    age_max: Option<Duration>,
    engine: Arc<Engine>,
    /// Sets the status that the gRPC health service reports.
    reporter: HealthReporter,
}

impl Api {
    /// Creates all services, and the dispatcher that routes requests to them.
    pub fn new(
        settings: &ApiSettings,
        tls: Option<Arc<ServerTls>>,
        engine: Arc<Engine>,
        callers: Arc<Callers>,
        operator: Arc<Operator>,
    ) -> Api {
        let sizes = RequestSizes::new(settings);
        let intake = Intake { engine: engine.clone(), sizes };
        let (reporter, health) = health::service(&intake);

        // `Anyone` only means that this listener adds no restriction. Whether a caller needs a
        // credential still depends on `callers`.
        let management =
            ManagementApi::new(settings, engine.clone(), callers.clone(), ApiCallers::Anyone);

        let listen = settings.listen.ip();
        let hosts =
            HostCheck { callers: callers.clone(), engine: engine.clone(), listener_ip: listen };
        let hubs = HubApi::new(settings, engine.clone(), callers.clone());
        let checks =
            CallChecks { authenticator: Some(Authenticator::new(callers, &engine)), intake };

        // `ConnectionService` is built separately, because the dispatcher also calls it directly,
        // as a shortcut for posts (messages to one connection).
        let connections = ConnectionApi::new(engine.clone(), settings);
        let connections =
            ConnectionServiceServer::new(connections).max_decoding_message_size(sizes.post);
        let services = authenticated_services(settings, &checks, operator)
            .merge(checks.router_for(connections.clone()));
        let connections = checks.wrap(connections);

        // The Connect protocol offers the same services in JSON.
        let connect = ConnectApi {
            services: services.clone().merge(health.clone()),
            sizes,
            engine: engine.clone(),
        };

        let management = Arc::new(management);
        let router = services
            .clone()
            .merge(health)
            .merge(hubs::health())
            .fallback(any(management::handle).with_state(management.clone()));
        let dispatcher = Arc::new(Dispatcher {
            engine: engine.clone(),
            hosts,
            connect,
            hubs,
            management,
            connections,
            router,
        });

        let age_max = settings.grpc_connection_age_max_s.0.map(|seconds| seconds.0);
        Api { dispatcher, services, sizes, tls, age_max, engine, reporter }
    }

    /// Returns the console's routes for the admin listener, or `None` if the console is disabled.
    /// `edge` is the address that clients connect to.
    pub fn console(
        &self,
        config: &Config,
        edge: SocketAddr,
        callers: Arc<Callers>,
    ) -> Option<Router> {
        let listen = config.admin.listen.ip();
        let hosts = HostCheck { callers, engine: self.engine.clone(), listener_ip: listen };
        let endpoints = ConsoleEndpoints::new(edge, config, self.engine.clone());
        if !config.admin.console {
            return None;
        }
        Some(console::router(self.services.clone(), self.sizes, hosts, endpoints))
    }

    /// Serves until `stop` resolves, then waits for the calls in progress. `sockets_max` is the
    /// API's share of the process's open files.
    pub async fn serve(
        self,
        listener: TcpListener,
        sockets_max: usize,
        stop: impl Future<Output = ()>,
    ) {
        let Api { dispatcher, services: _, sizes: _, tls, age_max, engine, reporter } = self;
        let metrics = engine.metrics().api.clone();
        let routes = ListenerRoutes::Api(dispatcher);
        let http_listener =
            HttpListener::new("the API", routes, tls, sockets_max, age_max, metrics);
        tokio::select! {
            () = http_listener.serve(listener, stop) => (),
            () = report_health(reporter, engine) => (),
        }
    }
}

/// Returns a router with the gRPC services that require authentication, except `ConnectionService`.
fn authenticated_services(
    settings: &ApiSettings,
    checks: &CallChecks,
    operator: Arc<Operator>,
) -> Router {
    let Intake { engine, sizes } = checks.intake.clone();
    let groups = GroupServiceServer::new(GroupApi::new(engine.clone(), settings))
        .max_decoding_message_size(sizes.batch);
    let bans = BanServiceServer::new(BanApi::new(engine.clone(), settings))
        .max_decoding_message_size(OTHER_REQUEST_BYTES_MAX);
    let cells = CellServiceServer::new(CellLinks::new(engine.clone(), settings))
        .max_decoding_message_size(MESSAGE_BYTES_MAX);
    let deployments =
        DeploymentServiceServer::new(DeploymentApi::new(operator.clone(), engine.clone()))
            .max_decoding_message_size(DEPLOY_REQUEST_BYTES_MAX);
    let administration = AdminServiceServer::new(AdminApi::new(operator, engine))
        .max_decoding_message_size(OTHER_REQUEST_BYTES_MAX);

    let mut builder = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        // With these types, tools such as grpcurl can show the details of an error.
        .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET);
    for service in SERVICES {
        builder = builder.with_service_name(service);
    }
    let reflection = match builder.with_service_name(HEALTH_SERVICE).build_v1() {
        Ok(reflection) => reflection.max_decoding_message_size(OTHER_REQUEST_BYTES_MAX),
        // The descriptors are compiled in, so this cannot fail at run time.
        Err(error) => unreachable!("{error}"),
    };
    let draining = checks.intake.engine.draining().clone();
    let reflection = end_at_drain::wrap(checks.router_for(reflection), draining);

    // `v1alpha` of the reflection service has the same messages as `v1`, so only the path is
    // rewritten.
    let reflection_v1alpha = Router::new()
        .route_service(
            "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
            axum::routing::any_service(reflection.clone()),
        )
        .route_layer(axum::middleware::map_request(|mut request: Request| async {
            *request.uri_mut() = axum::http::Uri::from_static(
                "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
            );
            request
        }));

    checks
        .router_for(groups)
        .merge(checks.router_for(administration))
        .merge(checks.router_for(bans))
        .merge(checks.router_for(deployments))
        .merge(checks.router_for(cells))
        .merge(reflection)
        .merge(reflection_v1alpha)
}

/// Reports the node's readiness to the health service. Never returns.
async fn report_health(reporter: HealthReporter, engine: Arc<Engine>) {
    let reporter = &reporter;
    let report = |is_ready| async move {
        let status = if is_ready { ServingStatus::Serving } else { ServingStatus::NotServing };
        // The empty name stands for the whole server.
        reporter.set_service_status("", status).await;
        for service in SERVICES {
            reporter.set_service_status(service, status).await;
        }
    };
    engine.on_readiness(report).await;
}
