//! Sends HTTP requests. All calls of a node share one pool of connections.
//!
//! Redirects are never followed, so that only the configuration determines the address.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::{HeaderMap, Request, Uri};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::capture_connection;
use hyper_util::rt::TokioTimer;
use posthorn_base::batch::OnCurrent;
use posthorn_types::connection::message::{Message, MessageKind};

use crate::CallError;
use crate::egress::{Connector, EgressPolicy};
use crate::gate::{self, Gate, Outgoing};
use crate::sockets::Wear;

/// The maximum of Lambda. A larger reply could not be sent to the client anyway.
const BODY_BYTES_MAX: usize = 6 * 1024 * 1024;
/// Maximum for one host. If the limit of open files is low, it is one sixteenth of all allowed connections.
const IDLE_CONNECTIONS_MAX: usize = 256;
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
pub(super) const USER_AGENT: &str = concat!("posthorn/", env!("CARGO_PKG_VERSION"));

#[derive(Clone)]
pub struct HttpClient {
    client: Client<HttpsConnector<Connector>, Outgoing>,
}

/// Status, headers and body.
type Parts = (u16, Vec<(String, String)>, Message);

/// A complete response.
pub(super) struct HttpAnswer {
    pub(super) status: u16,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
}

impl HttpClient {
    pub fn new(egress: &EgressPolicy) -> HttpClient {
        let https = egress.https().enable_http1().wrap_connector(egress.connector());
        let client = Client::builder(OnCurrent)
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_max_idle_per_host(egress.idle_connections_max().min(IDLE_CONNECTIONS_MAX))
            // Retries requests that were not sent because the server had closed the pooled connection.
            .retry_canceled_requests(true)
            .build(https);
        HttpClient { client }
    }

    /// Limits the size of the response's body to that of a reply.
    pub(super) async fn send(
        &self,
        request: Request<Full<Bytes>>,
        gate: Option<&dyn Gate>,
    ) -> Result<HttpAnswer, CallError> {
        self.send_for(request, gate, BODY_BYTES_MAX).await
    }

    /// Limits the size of the response's body.
    pub(super) async fn send_for(
        &self,
        mut request: Request<Full<Bytes>>,
        gate: Option<&dyn Gate>,
        body_bytes_max: usize,
    ) -> Result<HttpAnswer, CallError> {
        let (uri, connection) = (request.uri().clone(), capture_connection(&mut request));
        let (head, body) = request.into_parts();
        let begin = |body| self.client.request(Request::from_parts(head, body));
        let response = gate::send(gate, body, begin).await?.map_err(|error| {
            let text = format!("{}: {}", origin(&uri), root_cause(&error));
            if error.is_connect() { CallError::NotCalled(text) } else { CallError::Failed(text) }
        })?;
        let (head, body) = response.into_parts();
        if head.extensions.get().is_some_and(Wear::on_called)
            && let Some(connection) = &*connection.connection_metadata()
        {
            connection.poison();
        }
        let body = Limited::new(body, body_bytes_max).collect().await;
        let body = body
            .map_err(|error| CallError::Failed(format!("{}: {error}", origin(&uri))))?
            .to_bytes();
        Ok(HttpAnswer { status: head.status.as_u16(), headers: head.headers, body })
    }
}

impl HttpAnswer {
    /// Rejects an encoded body: the node did not request it, and a message has no header for the encoding.
    pub(super) fn into_unencoded_parts(self) -> Result<Parts, CallError> {
        match self.headers.get("content-encoding") {
            Some(encoding) if encoding != "identity" => {
                Err(CallError::BadAnswer(format!("unsupported content encoding {encoding:?}")))
            }
            _ => Ok(self.into_parts()),
        }
    }

    /// The body is a binary message if the content type is `application/octet-stream` or the body is not
    /// UTF-8. Otherwise, it is a text message.
    pub(super) fn into_parts(self) -> Parts {
        let HttpAnswer { status, headers, body } = self;
        let content_type = headers.get("content-type").and_then(|value| value.to_str().ok());
        let is_binary =
            content_type.is_some_and(|kind| kind.starts_with("application/octet-stream"));
        let kind = match is_binary || str::from_utf8(&body).is_err() {
            true => MessageKind::Binary,
            false => MessageKind::Text,
        };
        (status, owned(&headers), Message::new(kind, body))
    }
}

/// Returns `headers`, preceded by the `defaults` that they do not set.
pub(super) fn with_defaults<'a>(
    defaults: impl IntoIterator<Item = (&'a str, &'a str)>,
    headers: &'a [(String, String)],
) -> Vec<(&'a str, &'a str)> {
    let is_set = |name: &str| headers.iter().any(|(other, _)| other.eq_ignore_ascii_case(name));
    let defaults = defaults.into_iter().filter(|(name, _)| !is_set(name));
    defaults.chain(headers.iter().map(|(name, value)| (&**name, &**value))).collect()
}

fn owned(headers: &HeaderMap) -> Vec<(String, String)> {
    let own = |(name, value): (&hyper::header::HeaderName, &hyper::header::HeaderValue)| {
        (name.as_str().to_owned(), String::from_utf8_lossy(value.as_bytes()).into_owned())
    };
    headers.iter().map(own).collect()
}

/// For errors. The path of a webhook may be its secret.
fn origin(uri: &Uri) -> String {
    let authority = uri.authority().map_or("", |authority| authority.as_str());
    format!("{}://{authority}", uri.scheme_str().unwrap_or_default())
}

/// For traces. It omits the query, which may contain secrets.
pub(super) fn plain(uri: &Uri) -> String {
    uri.to_string().split('?').next().unwrap_or_default().to_owned()
}

/// The innermost error. The HTTP client's own messages contain few details.
fn root_cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}
