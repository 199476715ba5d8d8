//! Protects listeners that need no credential from malicious web pages.
//!
//! Such a listener relies on being unreachable from outside. But a page in a browser on the same
//! machine or network can reach it, in two ways:
//!
//! * Any page can send a POST to any address, although it cannot read the response. The browser
//!   names the page in `Origin`, so that header shows which requests to reject.
//! * A page can make its own host name resolve to a loopback address (DNS rebinding). The browser
//!   then treats this node as the page's server, and lets the page read every response. The browser
//!   still sends the page's host name in `Host`, so that header shows which requests to reject.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use posthorn_api_gateway::address::without_port;
use posthorn_api_gateway::outcome::post::PostEnd;
use posthorn_authorization::callers::Callers;
use posthorn_engine::entry_points::Engine;
use serde_json::json;
use tonic::Status;

use crate::checks::grpc_status::is_grpc;
use crate::checks::posts::record::PostRecord;
use crate::checks::posts::{grpc, named_connection};

const FOREIGN_HOST: &str = "without a credential, the Host header must be an IP address, localhost or one of \
                            domain_names";
const FOREIGN_PAGE: &str = "web pages of other sites cannot call this API: the Origin header must be this host or localhost";

/// Checks the headers `Host` and `Origin` of the requests to one listener.
#[derive(Clone)]
pub(crate) struct HostCheck {
    /// The known callers, which show whether a credential is needed.
    pub(crate) callers: Arc<Callers>,
    /// Provides the host names that this node serves.
    pub(crate) engine: Arc<Engine>,
    /// The listener's address.
    pub(crate) listener_ip: IpAddr,
}

/// Middleware that rejects requests with a foreign host name or from a foreign page, if no
/// credential is needed.
pub(crate) async fn check(
    State(hosts): State<HostCheck>,
    request: Request,
    next: Next,
) -> Response {
    let (head, body) = request.into_parts();
    match hosts.rejection(&head) {
        Some(rejection) => rejection,
        None => next.run(Request::from_parts(head, body)).await,
    }
}

/// Like [`check`], but ignores `Origin`. Use it for routes that accept only requests which a page
/// of another site cannot send, such as those with a JSON content type. A browser would first ask
/// this node for permission (a CORS preflight).
pub(crate) async fn check_host(
    State(hosts): State<HostCheck>,
    request: Request,
    next: Next,
) -> Response {
    let (head, body) = request.into_parts();
    match hosts.rejection_for_host(&head) {
        Some(rejection) => rejection,
        None => next.run(Request::from_parts(head, body)).await,
    }
}

impl HostCheck {
    /// Returns the response that rejects a request for its `Host` or its `Origin`, or `None` if the
    /// request may pass.
    pub(crate) fn rejection(&self, head: &Parts) -> Option<Response> {
        if let Some(rejection) = self.rejection_for_host(head) {
            return Some(rejection);
        }
        if is_foreign_page(head) && self.needs_no_credential() {
            return Some(self.reject(head, FOREIGN_PAGE));
        }
        None
    }

    /// Returns the response that rejects a request for its `Host`, or `None` if the request may
    /// pass. Only a loopback listener that needs no credential checks this. Other listeners may be
    /// reached under any name.
    pub(crate) fn rejection_for_host(&self, head: &Parts) -> Option<Response> {
        if !self.listener_ip.is_loopback() || !self.needs_no_credential() {
            return None;
        }
        let host = request_host(head);
        // A request without a host is not from a browser. The node's own hosts are IP addresses,
        // `localhost` and its configured domain names.
        if host.is_empty() || self.engine.stages().is_own_host(host) {
            return None;
        }
        Some(self.reject(head, FOREIGN_HOST))
    }

    /// Returns the rejection with `message`, and records the request if it is a *post*: a message
    /// for one connection.
    fn reject(&self, head: &Parts, message: &'static str) -> Response {
        let path = head.uri.path();
        let is_for_connection = path.replace("%40", "@").contains("/@connections/");
        if head.method == Method::POST && (is_for_connection || grpc::is_post(path)) {
            let mut post = PostRecord::begin(&self.engine, head, named_connection::in_path(path));
            post.fail(PostEnd::NoCredentials, message);
        }
        forbidden(head, message)
    }

    /// Whether callers need no credential, because there is a principal for anonymous callers.
    fn needs_no_credential(&self) -> bool {
        self.callers.known().anyone().is_some()
    }
}

/// Whether a request comes from a web page of another site. Pages of the node's own host, and those
/// that developers serve on their own machine, are not foreign.
fn is_foreign_page(head: &Parts) -> bool {
    let Some(origin) = head.headers.get(header::ORIGIN) else { return false };
    // Trust the browser's own comparison, because a proxy may have changed `Host`.
    if head.headers.get("sec-fetch-site").is_some_and(|site| site == "same-origin") {
        return false;
    }
    // An origin without a scheme, such as the `null` of a sandboxed page, could be any site.
    let Some((_, authority)) = origin.to_str().unwrap_or_default().split_once("://") else {
        return true;
    };

    let host = without_port(authority);
    let is_loopback =
        host.trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    let is_local = is_loopback || host == "localhost" || host.ends_with(".localhost");
    !is_local && !host.eq_ignore_ascii_case(without_port(request_host(head)))
}

/// Returns a rejection with `message`: a gRPC status for a gRPC call, and otherwise 403 with JSON.
fn forbidden(head: &Parts, message: &'static str) -> Response {
    if is_grpc(&head.headers) {
        return Status::permission_denied(message).into_http();
    }
    let json = [(header::CONTENT_TYPE, "application/json")];
    (StatusCode::FORBIDDEN, json, json!({ "message": message }).to_string()).into_response()
}

/// Returns the host that a request names, in `Host` or, for HTTP/2, in its URI. It is empty if
/// there is none, but browsers always send one.
pub(crate) fn request_host(head: &Parts) -> &str {
    let header = head.headers.get(header::HOST).and_then(|host| host.to_str().ok());
    let authority = || head.uri.authority().map(|authority| authority.as_str());
    header.or_else(authority).unwrap_or_default()
}
