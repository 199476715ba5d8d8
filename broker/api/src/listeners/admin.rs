//! The admin listener: metrics, liveness, readiness, the runbook and the console.

use std::future::Future;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Extension, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{Html, IntoResponse, Response};
use axum::routing::get;
use posthorn_api_gateway::address::is_local_host;
use posthorn_authorization::callers::Callers;
use posthorn_config::node::AdminSettings;
use posthorn_engine::operator::Operator;
use posthorn_telemetry::{Exporter, ListenerMetrics};
use tokio::net::TcpListener;

use crate::checks::callers::remote::{Remote, log_rejected_credential};
use crate::listeners::listener::HttpListener;
use crate::listeners::peer::ListenerRoutes;

/// Prometheus and compatible agents send this header with each scrape.
const SCRAPE_HEADER: &str = "x-prometheus-scrape-timeout-seconds";

/// The HTTP server for operators and Prometheus.
pub struct Admin {
    router: Router,
    metrics: ListenerMetrics,
}

/// The state that the admin listener's handlers share.
#[derive(Clone)]
struct AdminState {
    operator: Arc<Operator>,
    exporter: Exporter,
    callers: Arc<Callers>,
    /// Whether metrics can be read without a credential.
    allows_anonymous: bool,
    /// Whether only this machine can reach the listener.
    is_local: bool,
}

impl Admin {
    /// Creates the routes. `console` has those of the console, if it is enabled.
    pub fn new(
        settings: &AdminSettings,
        operator: Arc<Operator>,
        exporter: Exporter,
        callers: Arc<Callers>,
        console: Option<Router>,
        metrics: ListenerMetrics,
    ) -> Admin {
        let is_local = settings.listen.ip().is_loopback();
        let is_anonymous = settings.allow_anonymous || is_local;
        let router = Router::new()
            .route("/metrics", get(show_metrics))
            .route("/livez", get(|| async { "ok\n" }))
            .route("/readyz", get(readyz))
            .with_state(AdminState {
                operator,
                exporter,
                callers,
                allows_anonymous: is_anonymous,
                is_local,
            })
            .merge(console.unwrap_or_default());
        Admin { router, metrics }
    }

    /// Serves this HTML at `/runbook`. It is a page of the manual, so it needs no credential.
    #[must_use]
    pub fn with_runbook(mut self, page: fn() -> &'static str) -> Admin {
        self.router = self.router.route("/runbook", get(move || async move { Html(page()) }));
        self
    }

    /// Serves until `stop` resolves. `sockets_max` is the listener's share of the process's open
    /// files.
    ///
    /// If the listener is full, a new connection can displace any connection that has not
    /// authenticated. Only the console marks its connections as authenticated. So liveness and
    /// readiness probes get through, however many connections a stranger opens.
    pub async fn serve(
        self,
        listener: TcpListener,
        sockets_max: usize,
        stop: impl Future<Output = ()>,
    ) {
        let Admin { router, metrics } = self;
        let routes = ListenerRoutes::Admin(router);
        let tls = None;
        let age_max = None;
        let http =
            HttpListener::new("the admin listener", routes, tls, sockets_max, age_max, metrics);
        http.serve(listener, stop).await;
    }
}

async fn show_metrics(
    State(admin): State<AdminState>,
    Extension(remote): Extension<Remote>,
    headers: HeaderMap,
) -> Response {
    if let Err(rejection) = admin.authorize(&headers).await {
        return rejection.into_response();
    }

    // Totals are computed when metrics are read, not on every post.
    admin.operator.measure();
    let content_type = "text/plain; version=0.0.4; charset=utf-8";
    // Prometheus counts only the differences between samples, so it would miss the first events of
    // a new series. The exporter therefore shows a route's new series as zero once to each
    // Prometheus server, which it recognizes by its address.
    let scraper = headers.contains_key(SCRAPE_HEADER).then_some(remote.ip);
    let Some(text) = admin.exporter.scrape(scraper).await else {
        return (StatusCode::SERVICE_UNAVAILABLE, "the node is stopping\n").into_response();
    };
    ([(header::CONTENT_TYPE, content_type)], text).into_response()
}

/// Responds whether the node is ready: it is part of a quorum, can register connections and is not
/// shutting down. The liveness probe must not check this, because a network partition would then
/// restart every node.
async fn readyz(State(admin): State<AdminState>) -> Response {
    match admin.operator.not_ready() {
        None => "ready\n".into_response(),
        Some(why) => {
            (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {why}\n")).into_response()
        }
    }
}

impl AdminState {
    /// Checks that the caller may read the metrics. The error is the response that rejects the
    /// request.
    async fn authorize(&self, headers: &HeaderMap) -> Result<(), impl IntoResponse + use<>> {
        let challenge = [(header::WWW_AUTHENTICATE, "Bearer")];
        let host = headers.get(header::HOST).and_then(|host| host.to_str().ok());
        // A web page could make its own host name resolve to this machine (DNS rebinding), and then
        // read the metrics.
        if self.is_local && host.is_some_and(|host| !is_local_host(host)) {
            let message = "the Host header must be localhost or an IP address\n";
            return Err((StatusCode::FORBIDDEN, challenge, message));
        }

        if self.allows_anonymous {
            return Ok(());
        }
        let client_certificate = None;
        match self.callers.known().identify(headers, client_certificate).await {
            // The anonymous access of the API listener does not apply here.
            Ok(caller) if caller.principal().is_some() && caller.may_read_metrics() => Ok(()),
            Ok(_) => Err((
                StatusCode::FORBIDDEN,
                challenge,
                "the caller needs the permission */*/metrics or */*/admin\n",
            )),
            Err(unauthenticated) => {
                if let Some(reason) = unauthenticated.reason() {
                    log_rejected_credential(None, &reason);
                }
                Err((StatusCode::UNAUTHORIZED, challenge, "a valid bearer token is required\n"))
            }
        }
    }
}
