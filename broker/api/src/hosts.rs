//! Protects listeners on loopback that need no credential from web pages (DNS rebinding).
//!
//! A page can make its own host name resolve to a loopback address. The browser then takes this
//! node for the page's server, and lets the page read every response. It still sends the page's
//! host name, so such requests can be rejected by their `Host`.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use posthorn_engine::gateway::Gateway;
use posthorn_routing::auth::callers::Callers;
use serde_json::json;
use tonic::Status;

use crate::grpc_status::is_grpc;

const REFUSAL: &str = "without a credential, the Host header must be an IP address, localhost or one of \
                       domain_names";

#[derive(Clone)]
pub(super) struct Hosts {
    pub(super) callers: Arc<Callers>,
    pub(super) gateway: Arc<Gateway>,
    /// The listener's address.
    pub(super) listen: IpAddr,
}

/// Rejects requests with a foreign host name if no credential is needed.
pub(super) async fn check(State(hosts): State<Hosts>, request: Request, next: Next) -> Response {
    let (head, body) = request.into_parts();
    match hosts.refusal(&head) {
        Some(refusal) => refusal,
        None => next.run(Request::from_parts(head, body)).await,
    }
}

impl Hosts {
    pub(super) fn refusal(&self, head: &Parts) -> Option<Response> {
        let is_open = self.listen.is_loopback() && self.callers.known().anyone().is_some();
        let is_foreign = |host: &str| !host.is_empty() && !self.gateway.stages().is_own_host(host);
        (is_open && is_foreign(host_of(head))).then(|| match is_grpc(&head.headers) {
            true => Status::permission_denied(REFUSAL).into_http(),
            false => {
                let json = [(header::CONTENT_TYPE, "application/json")];
                let body = json!({ "message": REFUSAL }).to_string();
                (StatusCode::FORBIDDEN, json, body).into_response()
            }
        })
    }
}

/// The host that a request names, which HTTP/2 puts in the URI. Empty if there is none; browsers
/// always send one.
pub(super) fn host_of(head: &Parts) -> &str {
    let header = head.headers.get(header::HOST).and_then(|host| host.to_str().ok());
    let authority = || head.uri.authority().map(|authority| authority.as_str());
    header.or_else(authority).unwrap_or_default()
}
