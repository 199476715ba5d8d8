//! Sends HTTP requests. All calls of a node share one pool of connections.
//!
//! Redirects are never followed, so that only the configuration determines the address.
//!
//! A request may have a *gate*, which decides whether this node may still make the call.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited};
use hyper::body::Body as _;
use hyper::header::{CONTENT_ENCODING, CONTENT_LENGTH, HeaderName, HeaderValue, TRANSFER_ENCODING};
use hyper::{HeaderMap, Method, Request, Uri};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::{CaptureConnection, capture_connection};
use hyper_util::rt::TokioTimer;
use posthorn_api_gateway::call::Reach;
use posthorn_api_gateway::media_type::MediaType;
use posthorn_base::batch::BatchExecutor;
use posthorn_types::message::websocket::{Message, MessageKind};
use posthorn_types::text;

use crate::CallError;
use crate::call::call_context::{Attempts, CallContext};
use crate::call::gate::{self, Gate, GatedBody};
use crate::network::egress::{Connector, EgressPolicy};
use crate::network::sockets::ConnectionUsage;

/// The maximum size of a response's body, as for Lambda. A larger reply could not be sent to the
/// client anyway.
const BODY_BYTES_MAX: usize = 6 * 1024 * 1024;
/// The maximum number of idle connections to one host. If the limit of open files is low, one
/// sixteenth of all allowed connections applies instead.
const IDLE_CONNECTIONS_MAX: usize = 256;
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The idle timeout that is assumed of a server that announces none. It is gunicorn's default, the
/// shortest among common servers.
const UNANNOUNCED_TIMEOUT: Duration = Duration::from_secs(2);
pub(crate) const USER_AGENT: &str = concat!("posthorn/", env!("CARGO_PKG_VERSION"));

/// An HTTP/1 client with a pool of connections, which its clones share.
#[derive(Clone)]
pub struct HttpClient {
    client: Client<HttpsConnector<Connector>, GatedBody>,
}

/// The status, headers and body of a response.
type ResponseParts = (u16, Vec<(String, String)>, Message);

/// A complete response.
pub(crate) struct BufferedResponse {
    pub(crate) status: u16,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

/// A request in progress. Dropping it reports how far it got: whether the backend may have received
/// it, or has responded.
struct HttpAttempt<'a> {
    attempts: &'a Attempts,
    /// The connection that the request uses. The client sets it before it passes the request to the
    /// connection's task.
    connection: CaptureConnection,
    /// How far the request got, once its result proves that.
    reach: Option<Reach>,
}

impl HttpClient {
    pub fn new(egress: &EgressPolicy) -> HttpClient {
        let https = egress.https().enable_http1().wrap_connector(egress.connector());
        let client = Client::builder(BatchExecutor)
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_max_idle_per_host(egress.idle_connections_max().min(IDLE_CONNECTIONS_MAX))
            // Retries requests that were not sent because the server had closed the pooled
            // connection.
            .retry_canceled_requests(true)
            .build(https);
        HttpClient { client }
    }

    /// Sends a request of an integration or an authorizer. Each of these may use only a share of
    /// the node's sockets, so this first takes a permit for one.
    pub(crate) async fn call(
        &self,
        request: Request<Full<Bytes>>,
        caller: CallContext<'_>,
    ) -> Result<BufferedResponse, CallError> {
        let _permit = caller.share.acquire().await?;
        self.exchange(request, caller.gate, BODY_BYTES_MAX, caller.attempts).await
    }

    /// Sends a request that belongs to no integration, with the default limit for the response's
    /// body.
    pub(crate) async fn send(
        &self,
        request: Request<Full<Bytes>>,
        gate: Option<&dyn Gate>,
    ) -> Result<BufferedResponse, CallError> {
        self.exchange(request, gate, BODY_BYTES_MAX, &Attempts::default()).await
    }

    /// Sends a request if its gate allows it. Reads the whole response, and reports to `attempts`
    /// how far the request got.
    pub(crate) async fn exchange(
        &self,
        mut request: Request<Full<Bytes>>,
        gate: Option<&dyn Gate>,
        body_bytes_max: usize,
        attempts: &Attempts,
    ) -> Result<BufferedResponse, CallError> {
        let uri = request.uri().clone();
        let connection = capture_connection(&mut request);
        let mut attempt = HttpAttempt { attempts, connection, reach: None };
        let has_content = matches!(*request.method(), Method::POST | Method::PUT | Method::PATCH);
        if has_content && request.body().is_end_stream() {
            // RFC 9110 section 8.6. Some servers respond with 411 without this header.
            request.headers_mut().insert(CONTENT_LENGTH, HeaderValue::from_static("0"));
        }

        let start_request = |request| self.client.request(request);
        let response = gate::send(gate, request, start_request).await?.map_err(|error| {
            let text = format!("{}: {}", origin(&uri), root_cause(&error));
            if !error.is_connect() {
                return CallError::Interrupted(text);
            }
            attempt.reach = Some(Reach::NotCalled);
            CallError::Unreachable(text)
        })?;

        let (head, body) = response.into_parts();
        if let Some(usage) = head.extensions.get() {
            retire_when_due(attempt.connection.clone(), usage, &head.headers);
        }
        let body = Limited::new(body, body_bytes_max).collect().await.map_err(|error| {
            let text = format!("{}: {error}", origin(&uri));
            if error.is::<LengthLimitError>() {
                CallError::Unreadable(text)
            } else {
                CallError::Interrupted(text)
            }
        })?;

        let status = head.status.as_u16();
        attempt.reach = Some(Reach::from_status(status));
        Ok(BufferedResponse { status, headers: head.headers, body: body.to_bytes() })
    }
}

impl Drop for HttpAttempt<'_> {
    fn drop(&mut self) {
        // A request that never got a connection was not sent, so there is nothing to report.
        if self.connection.connection_metadata().is_some() {
            self.attempts.on_ended(self.reach.unwrap_or(Reach::Unknown));
        }
    }
}

impl BufferedResponse {
    /// The body's content encoding or transfer encoding, such as `gzip`. This client neither
    /// requests nor decodes such encodings. Returns `None` for a plain or empty body.
    pub(crate) fn body_encoding(&self) -> Option<Box<str>> {
        if self.body.is_empty() {
            return None;
        }
        first_encoding(&self.headers, CONTENT_ENCODING).or_else(|| self.transfer_encoding())
    }

    /// The body's transfer encoding other than `chunked`, if it has one.
    pub(crate) fn transfer_encoding(&self) -> Option<Box<str>> {
        first_encoding(&self.headers, TRANSFER_ENCODING)
    }

    /// Like [`BufferedResponse::into_parts`], but converts text to UTF-8.
    pub(crate) fn into_utf8_parts(self) -> ResponseParts {
        let body = MediaType::from_header(self.headers.get("content-type")).to_utf8(self.body);
        BufferedResponse { body, ..self }.into_parts()
    }

    /// Splits the response. The body is a binary message if the content type is
    /// `application/octet-stream` or the body is not UTF-8. Otherwise, it is a text message.
    pub(crate) fn into_parts(self) -> ResponseParts {
        const BINARY: &str = "application/octet-stream";
        let BufferedResponse { status, headers, body } = self;
        let content_type = headers.get("content-type").and_then(|value| value.to_str().ok());
        let start = content_type.and_then(|kind| kind.get(..BINARY.len()));
        let is_binary = start.is_some_and(|start| start.eq_ignore_ascii_case(BINARY));
        let kind = if is_binary || str::from_utf8(&body).is_err() {
            MessageKind::Binary
        } else {
            MessageKind::Text
        };
        (status, to_owned_pairs(&headers), Message::new(kind, body))
    }
}

/// The first encoding in a header that changes the body. The HTTP client has decoded `chunked`.
fn first_encoding(headers: &HeaderMap, header: HeaderName) -> Option<Box<str>> {
    for value in headers.get_all(header) {
        for name in text::decode(value.as_bytes()).split(',').map(str::trim) {
            if !["", "identity", "chunked"].iter().any(|plain| plain.eq_ignore_ascii_case(name)) {
                return Some(name.into());
            }
        }
    }
    None
}

/// Fails if a body that is about to be used has an encoding.
pub(crate) fn require_plain_body(encoding: Option<&str>) -> Result<(), CallError> {
    let Some(encoding) = encoding else { return Ok(()) };
    Err(CallError::BadAnswer(format!("unsupported content encoding {encoding:?}")))
}

/// Counts a call on a connection, and *retires* the connection (takes it out of the pool) in two
/// cases:
///
/// * It has been used for long enough. New connections then let calls reach new servers.
/// * Its server may be about to close it as idle. A call at that moment would fail, and could not
///   be repeated, because the server may have handled it.
fn retire_when_due(connection: CaptureConnection, usage: &ConnectionUsage, headers: &HeaderMap) {
    let retire = move || {
        if let Some(connected) = &*connection.connection_metadata() {
            connected.poison();
        }
    };
    let is_last_call = usage.count_call();
    if is_last_call {
        retire();
    } else if let Some(stays_idle) = usage.stays_idle_for(idle_max(headers)) {
        tokio::spawn(async move {
            if stays_idle.await {
                retire();
            }
        });
    }
}

/// Returns how long a connection may stay idle: a little less than its server allows.
fn idle_max(headers: &HeaderMap) -> Duration {
    let timeout = announced_timeout(headers).unwrap_or(UNANNOUNCED_TIMEOUT);
    let margin = Duration::from_secs(1).min(timeout / 2);
    IDLE_TIMEOUT.min(timeout - margin)
}

/// Reads a header such as `Keep-Alive: timeout=5`.
fn announced_timeout(headers: &HeaderMap) -> Option<Duration> {
    let parameters = headers.get("keep-alive")?.to_str().ok()?.split(',');
    let (_, seconds) = parameters
        .filter_map(|parameter| parameter.split_once('='))
        .find(|(name, _)| name.trim().eq_ignore_ascii_case("timeout"))?;
    seconds.trim().parse().ok().map(Duration::from_secs)
}

/// Returns `headers`, preceded by the `defaults` that they do not set.
pub(crate) fn with_defaults<'a>(
    defaults: impl IntoIterator<Item = (&'a str, &'a str)>,
    headers: &'a [(String, String)],
) -> Vec<(&'a str, &'a str)> {
    let is_set = |name: &str| headers.iter().any(|(other, _)| other.eq_ignore_ascii_case(name));
    let defaults = defaults.into_iter().filter(|(name, _)| !is_set(name));
    defaults.chain(headers.iter().map(|(name, value)| (&**name, &**value))).collect()
}

fn to_owned_pairs(headers: &HeaderMap) -> Vec<(String, String)> {
    headers
        .iter()
        .map(|(name, value)| {
            (name.as_str().to_owned(), text::decode(value.as_bytes()).into_owned())
        })
        .collect()
}

/// Returns the scheme and host of a URI, for errors. The path is omitted, because that of a webhook
/// may be its secret.
pub(crate) fn origin(uri: &Uri) -> String {
    let authority = uri.authority().map_or("", |authority| authority.as_str());
    format!("{}://{authority}", uri.scheme_str().unwrap_or_default())
}

/// The innermost error. The HTTP client's own messages contain few details.
pub(crate) fn root_cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[test]
    fn only_an_encoding_that_changes_the_body_counts() {
        for (header, value, body, expected) in [
            (CONTENT_ENCODING, "Identity", "a", None),
            (CONTENT_ENCODING, "", "a", None),
            (CONTENT_ENCODING, "gzip", "", None),
            (CONTENT_ENCODING, "identity, br", "a", Some("br")),
            (TRANSFER_ENCODING, "Chunked", "a", None),
            (TRANSFER_ENCODING, "gzip, chunked", "a", Some("gzip")),
        ] {
            let headers = HeaderMap::from_iter([(header, HeaderValue::from_static(value))]);
            let response = BufferedResponse { status: 200, headers, body: body.into() };
            assert_eq!(response.body_encoding().as_deref(), expected, "{value}");
        }
    }

    #[tokio::test]
    async fn an_idle_connection_is_not_used_up_to_its_servers_limit() {
        let (announced, unannounced, long, after_slow_call) = tokio::join!(
            connections_of_calls("Keep-Alive: max=9, timeout=1\r\n", &[(0, 1000), (0, 0)]),
            connections_of_calls("", &[(0, 2000), (0, 0)]),
            connections_of_calls("Keep-Alive: timeout=75\r\n", &[(0, 2000), (0, 0)]),
            connections_of_calls("", &[(0, 0), (1500, 2000), (0, 0)]),
        );
        assert_eq!((announced, unannounced, long), (vec![0, 1], vec![0, 1], vec![0, 0]));
        assert_ne!(after_slow_call[1], after_slow_call[2]);
    }

    /// Returns the number of the connection on which each call has arrived. `calls` has the
    /// milliseconds that each one takes, and those of the pause after it.
    async fn connections_of_calls(header: &'static str, calls: &[(u64, u64)]) -> Vec<u8> {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(async move {
            for number in 0..9 {
                let (stream, _) = listener.accept().await.unwrap();
                tokio::spawn(serve(stream, number, header));
            }
        });
        let client = HttpClient::new(&EgressPolicy::default());
        let mut connections = Vec::new();
        for (takes_ms, pause_ms) in calls {
            let request = Request::post(format!("{url}/{takes_ms}")).body(Full::default()).unwrap();
            connections.push(client.send(request, None).await.unwrap().body[0] - b'0');
            tokio::time::sleep(Duration::from_millis(*pause_ms)).await;
        }
        connections
    }

    /// Responds with the connection's number, after the milliseconds in a request's path.
    async fn serve(mut stream: tokio::net::TcpStream, number: u8, header: &str) {
        let mut request = Vec::with_capacity(1024);
        while stream.read_buf(&mut request).await.is_ok_and(|length| length > 0) {
            let path = str::from_utf8(&request).unwrap().split(' ').nth(1).unwrap();
            tokio::time::sleep(Duration::from_millis(path[1..].parse().unwrap())).await;
            let response = format!("HTTP/1.1 200 OK\r\n{header}Content-Length: 1\r\n\r\n{number}");
            stream.write_all(response.as_bytes()).await.unwrap();
            request.clear();
        }
    }
}
