//! Reads and validates the *head* of an HTTP request, which is its request line and its headers.
//! Also builds the response that accepts a WebSocket handshake.
//!
//! The same port also gets calls of the `@connections` API from backends. For those, this file
//! reads only the headers, and passes the bytes on.
//!
//! This module parses requests itself, instead of using a server library, because backends receive
//! the header names as the client spelled them, and because each kind of invalid request has its
//! own status. A general HTTP server would also keep connections alive, reply 400 instead of 426,
//! and keep buffers that an idle connection does not need.

use httparse::{EMPTY_HEADER, Status};
use posthorn_api::is_for_api;
use posthorn_api_gateway::address::is_host;
use posthorn_config::node::EdgeSettings;
use posthorn_connection::compression::DeflateParameters;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tungstenite::Error;
use tungstenite::error::ProtocolError::{
    MissingConnectionUpgradeHeader, MissingSecWebSocketVersionHeader, MissingUpgradeWebSocketHeader,
};
use tungstenite::handshake::derive_accept_key;
use tungstenite::handshake::server::{Request as Handshake, create_response};
use tungstenite::http::header::{CONNECTION, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION, UPGRADE};

use crate::js_library;

/// API Gateway's limit, and more than any client sends.
pub(super) const HEADERS_MAX: usize = 100;
/// The step by which the buffer for a request grows.
const READ_BYTES: usize = 2048;
/// Room in the request line for the text around the URL: `GET ` before it, and ` HTTP/1.1` after
/// it.
const URL_OVERHEAD_BYTES: usize = 16;
/// HTTP/1.1 as httparse reports it: only the minor version.
const HTTP_1_1: u8 = 1;

/// A request whose headers are complete.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum EdgeRequest {
    /// A request for a connection, and the bytes that the client has already sent after its head.
    Handshake(HandshakeHead, Vec<u8>),
    Call(CallHead),
    /// A load balancer asks whether this node is ready.
    Probe,
    /// A page loads the JavaScript client library.
    Library {
        accepts_gzip: bool,
    },
}

/// A call of the `@connections` API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CallHead {
    pub(super) headers: Headers,
    /// All bytes that were read, including the beginning of the body.
    pub(super) read: Vec<u8>,
    /// The error to report if the edge does not accept API calls.
    pub(super) fault: HeadError,
}

/// The headers of a request, in the client's order and spelling. Bytes that are not UTF-8 are
/// replaced.
pub(super) type Headers = Vec<(String, String)>;

/// The kind of connection that a request asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HandshakeKind {
    WebSocket,
    /// Server-sent events.
    Events,
    /// A CORS preflight: a browser asks whether a page may request server-sent events.
    Preflight,
}

/// The head of a request that asks for a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct HandshakeHead {
    pub(super) kind: HandshakeKind,
    /// Set if the request is not a WebSocket handshake, but accepts any type of response, as `curl`
    /// does. Its `kind` is then `Events`. If its URL offers no server-sent events, the client gets
    /// this error.
    pub(super) fault_without_events: Option<HeadError>,
    /// Whether the client can read a chunked body. False for HTTP/1.0.
    pub(super) reads_chunks: bool,
    pub(super) path: String,
    /// The part after the `?`, if there is one.
    pub(super) query: Option<String>,
    pub(super) headers: Headers,
    pub(super) host: String,
    /// The client's `Sec-WebSocket-Key`. Empty unless the request is a WebSocket handshake.
    pub(super) key: String,
    /// The subprotocols that the client offers, in the order of its preference.
    pub(super) subprotocols: Vec<String>,
    /// Extensions that the client offers, separated by commas.
    pub(super) extensions: String,
}

impl HandshakeHead {
    /// Returns the first value of a header, without surrounding spaces.
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        let found = self.headers.iter().find(|(other, _)| other.eq_ignore_ascii_case(name));
        found.map(|(_, value)| value.trim())
    }

    pub(super) fn user_agent(&self) -> Option<&str> {
        let found = self.headers.iter().find(|(name, _)| name.eq_ignore_ascii_case("user-agent"));
        found.map(|(_, value)| value.as_str())
    }
}

/// The size limits for the head of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct HeadLimits {
    pub(super) header_bytes_max: usize,
    pub(super) url_bytes_max: usize,
    pub(super) hub_url_bytes_max: usize,
}

impl HeadLimits {
    pub(super) fn new(settings: &EdgeSettings) -> HeadLimits {
        HeadLimits {
            header_bytes_max: settings.header_bytes_max as usize,
            url_bytes_max: settings.url_bytes_max as usize,
            hub_url_bytes_max: settings.for_hubs().url_bytes_max as usize,
        }
    }

    /// Returns the limit for the URL of the request that begins with `bytes`.
    fn url_bytes_max(self, bytes: &[u8]) -> usize {
        let url = bytes.splitn(2, |byte| *byte == b' ').nth(1).unwrap_or_default();
        let is_of_hub = url.starts_with(b"/client/") || url.starts_with(b"/api/hubs/");
        if is_of_hub { self.hub_url_bytes_max } else { self.url_bytes_max }
    }
}

/// Why a request opens no WebSocket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum HeadError {
    /// The client disconnected, so there is no one to respond to.
    #[error("the connection ended within the request")]
    Ended,
    #[error("invalid request: {0}")]
    Malformed(&'static str),
    #[error("the path and query are too long for edge.url_bytes_max")]
    UrlTooLong,
    #[error(
        "the headers are too large for edge.header_bytes_max, or too many: a token or a cookie has probably grown"
    )]
    HeadersTooLarge,
    #[error(
        "a WebSocket handshake must be a GET request. This port is for clients: backends call api.listen"
    )]
    NotGet,
    #[error("this is not a WebSocket handshake. For events, send Accept: text/event-stream")]
    NotWebSocket,
    /// The request has a `Sec-WebSocket-Key`, so its client has sent a handshake.
    #[error(
        "this WebSocket handshake lacks Upgrade or Connection, or is not HTTP/1.1: a proxy has probably removed them"
    )]
    UpgradeRemoved,
    #[error("only version 13 of the WebSocket protocol is supported")]
    WrongVersion,
}

impl HeadError {
    /// The response's status, and a header that belongs to it.
    pub(super) fn status(self) -> (u16, Option<(&'static str, &'static str)>) {
        match self {
            HeadError::Ended | HeadError::Malformed(_) => (400, None),
            HeadError::UrlTooLong => (414, None),
            HeadError::HeadersTooLarge => (431, None),
            HeadError::NotGet => (405, Some(("Allow", "GET"))),
            HeadError::NotWebSocket | HeadError::UpgradeRemoved => {
                (426, Some(("Upgrade", "websocket")))
            }
            // RFC 6455 section 4.4.
            HeadError::WrongVersion => (426, Some(("Sec-WebSocket-Version", "13"))),
        }
    }
}

/// Reads and parses the head of a request. `bytes` must be empty. After an error, it has what was
/// read.
pub(super) async fn read<S: AsyncRead + Unpin>(
    stream: &mut S,
    bytes: &mut Vec<u8>,
    limits: HeadLimits,
) -> Result<EdgeRequest, HeadError> {
    let mut searched = 0;
    loop {
        if let Some(end) = end_of_head(bytes, searched) {
            return parse(bytes, end, limits);
        }
        reject_early(bytes, limits)?;
        searched = bytes.len();

        if bytes.len() == bytes.capacity() {
            // `reserve` could allocate twice `header_bytes_max` for unauthenticated clients.
            bytes.reserve_exact(READ_BYTES);
        }
        match stream.read_buf(bytes).await {
            Ok(0) | Err(_) => return Err(HeadError::Ended),
            Ok(_) => (),
        }
    }
}

/// Rejects invalid requests before their headers are complete.
fn reject_early(bytes: &[u8], limits: HeadLimits) -> Result<(), HeadError> {
    if let Some(first) = bytes.first()
        && !first.is_ascii_uppercase()
    {
        return Err(HeadError::Malformed("it must begin with a method"));
    }

    let request_line_bytes = bytes.iter().position(|byte| *byte == b'\n').unwrap_or(bytes.len());
    if request_line_bytes > limits.url_bytes_max(bytes) + URL_OVERHEAD_BYTES {
        return Err(HeadError::UrlTooLong);
    }
    if bytes.len() > limits.header_bytes_max {
        return Err(HeadError::HeadersTooLarge);
    }
    Ok(())
}

/// Returns the length of the head, if `bytes` contains its end. Skips the `searched` bytes of
/// earlier calls, so that a head that arrives in many pieces costs no more.
fn end_of_head(bytes: &[u8], searched: usize) -> Option<usize> {
    // The four bytes that end the head may have begun in the previous piece.
    let from = searched.saturating_sub(3);
    let start = bytes[from..].windows(4).position(|window| window == b"\r\n\r\n")?;
    Some(from + start + 4)
}

/// Parses the head, which is the first `end` bytes of `read`.
fn parse(read: &mut Vec<u8>, end: usize, limits: HeadLimits) -> Result<EdgeRequest, HeadError> {
    let bytes = &read[..end];
    reject_early(bytes, limits)?;
    // httparse would accept a bare line feed as the end of a line.
    if has_bare_line_feed(bytes) {
        return Err(HeadError::Malformed("lines must end in CR LF"));
    }

    let mut slots = [EMPTY_HEADER; HEADERS_MAX];
    let mut request = httparse::Request::new(&mut slots);
    match request.parse(bytes) {
        Ok(Status::Complete(_)) => (),
        Ok(Status::Partial) => return Err(HeadError::Malformed("its headers are incomplete")),
        Err(httparse::Error::TooManyHeaders) => return Err(HeadError::HeadersTooLarge),
        Err(httparse::Error::Version) => return Err(HeadError::NotWebSocket),
        Err(_) => return Err(HeadError::Malformed("its syntax is not HTTP/1.1")),
    }
    let url = request.path.unwrap_or_default();
    if url.len() > limits.url_bytes_max(bytes) {
        return Err(HeadError::UrlTooLong);
    }

    let path = url.split('?').next().unwrap_or_default();
    let headers = RawHeaders(request.headers);
    let mut fault_without_events = None;
    // A valid WebSocket handshake is taken as one, whatever its path is. Other requests are
    // classified by their path first, and then by their headers.
    let (kind, key) = match validate_handshake(&request) {
        Ok(key) => (HandshakeKind::WebSocket, key),
        Err(_) if path == "/readyz" => return Ok(EdgeRequest::Probe),
        Err(_) if request.method == Some("GET") && path == js_library::PATH => {
            let accepts_gzip = headers.list("accept-encoding").any(|coding| coding == "gzip");
            return Ok(EdgeRequest::Library { accepts_gzip });
        }
        Err(fault) if is_for_api(path) => {
            let headers = headers.to_headers();
            return Ok(EdgeRequest::Call(CallHead { headers, read: std::mem::take(read), fault }));
        }
        Err(fault) => match kind_without_upgrade(&request) {
            Some(kind) => (kind, String::new()),
            None if accepts_any_type(&request) => {
                fault_without_events = Some(fault);
                (HandshakeKind::Events, String::new())
            }
            None => return Err(fault),
        },
    };

    let query = url.split_once('?').map(|(_, query)| query.to_owned());
    let subprotocols = if kind == HandshakeKind::WebSocket {
        headers.list("sec-websocket-protocol").map(str::to_owned).collect()
    } else {
        Vec::new()
    };
    let head = HandshakeHead {
        kind,
        fault_without_events,
        reads_chunks: request.version == Some(HTTP_1_1),
        path: path.to_owned(),
        query,
        // If the request has also failed as a WebSocket handshake, report that error instead.
        host: headers.host().map_err(|fault| fault_without_events.unwrap_or(fault))?,
        key,
        subprotocols,
        extensions: headers.list("sec-websocket-extensions").collect::<Vec<_>>().join(","),
        headers: headers.to_headers(),
    };
    Ok(EdgeRequest::Handshake(head, read[end..].to_vec()))
}

/// Whether a line feed occurs without a carriage return before it.
fn has_bare_line_feed(bytes: &[u8]) -> bool {
    bytes.iter().enumerate().any(|(at, byte)| *byte == b'\n' && (at == 0 || bytes[at - 1] != b'\r'))
}

/// Returns the kind of a request that explicitly asks for server-sent events, or is a CORS
/// preflight. `None` for other requests.
fn kind_without_upgrade(request: &httparse::Request<'_, '_>) -> Option<HandshakeKind> {
    let headers = RawHeaders(request.headers);
    let is_events = |media_type: &str| {
        media_type
            .split(';')
            .next()
            .is_some_and(|first| first.trim().eq_ignore_ascii_case("text/event-stream"))
    };
    match request.method? {
        "GET" if headers.list("accept").any(is_events) => Some(HandshakeKind::Events),
        "OPTIONS" if headers.only("access-control-request-method") == Some("GET") => {
            Some(HandshakeKind::Preflight)
        }
        _ => None,
    }
}

/// Whether a request accepts any type of response, like that of `curl URL`.
///
/// This excludes a browser that loads a page or an image, because it sends `*/*` with a `q`
/// parameter. It also excludes a WebSocket handshake whose `Upgrade` header a proxy has removed,
/// because the `Sec-WebSocket-Key` is still there.
fn accepts_any_type(request: &httparse::Request<'_, '_>) -> bool {
    let headers = RawHeaders(request.headers);
    let is_handshake = headers.all("sec-websocket-key").next().is_some()
        || headers.list("upgrade").any(|protocol| protocol.eq_ignore_ascii_case("websocket"));
    let mut types = headers.list("accept").peekable();
    let takes_any =
        types.peek().is_none() || types.any(|media_type| matches!(media_type, "*/*" | "text/*"));
    request.method == Some("GET") && takes_any && !is_handshake
}

/// Returns the `Sec-WebSocket-Key` if the request is a valid WebSocket handshake (RFC 6455 section
/// 4.2.1).
fn validate_handshake(request: &httparse::Request<'_, '_>) -> Result<String, HeadError> {
    let headers = RawHeaders(request.headers);
    if request.method != Some("GET") {
        return Err(HeadError::NotGet);
    }
    let no_upgrade = match headers.all("sec-websocket-key").next() {
        Some(_) => HeadError::UpgradeRemoved,
        None => HeadError::NotWebSocket,
    };
    if request.version != Some(HTTP_1_1) {
        return Err(no_upgrade);
    }
    if !request.path.unwrap_or_default().starts_with('/') {
        return Err(HeadError::Malformed("its target must be a path"));
    }
    // A body would be read as WebSocket frames.
    if headers.all("content-length").any(|value| value.trim_ascii() != b"0")
        || headers.all("transfer-encoding").next().is_some()
    {
        return Err(HeadError::Malformed("a WebSocket handshake has no body"));
    }
    if headers.list("upgrade").next().is_none() {
        return Err(no_upgrade);
    }

    // tungstenite validates the rest. It takes one value of each header, and no lists.
    let member =
        |name, wanted: &str| headers.list(name).find(|value| value.eq_ignore_ascii_case(wanted));
    let key = headers.only("sec-websocket-key");
    let mut handshake = Handshake::new(());
    for (name, value) in [
        (CONNECTION, member("connection", "upgrade")),
        (UPGRADE, member("upgrade", "websocket")),
        (SEC_WEBSOCKET_VERSION, headers.only("sec-websocket-version")),
        (SEC_WEBSOCKET_KEY, key),
    ] {
        if let Some(value) = value
            && let Ok(value) = value.parse()
        {
            handshake.headers_mut().insert(name, value);
        }
    }

    match create_response(&handshake) {
        Ok(_) => Ok(key.unwrap_or_default().to_owned()),
        Err(Error::Protocol(MissingConnectionUpgradeHeader)) => Err(no_upgrade),
        Err(Error::Protocol(MissingUpgradeWebSocketHeader)) => {
            Err(HeadError::Malformed("the Upgrade header must contain websocket"))
        }
        Err(Error::Protocol(MissingSecWebSocketVersionHeader)) => Err(HeadError::WrongVersion),
        Err(_) => {
            Err(HeadError::Malformed("it must have one Sec-WebSocket-Key, with 16 bytes in base64"))
        }
    }
}

/// Returns the response that opens a WebSocket. It is written by hand, because tungstenite would
/// write the header names in lower case, and clients may depend on this spelling.
pub(super) fn switching_protocols(
    key: &str,
    subprotocol: Option<&str>,
    agreement: Option<DeflateParameters>,
) -> String {
    let accept = derive_accept_key(key.as_bytes());
    let subprotocol =
        subprotocol.map_or(String::new(), |name| format!("Sec-WebSocket-Protocol: {name}\r\n"));
    let extensions = agreement
        .map_or(String::new(), |agreement| format!("Sec-WebSocket-Extensions: {agreement}\r\n"));
    format!(
        "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
         Sec-WebSocket-Accept: {accept}\r\n{subprotocol}{extensions}\r\n"
    )
}

/// Looks up the headers of a parsed request by their names, ignoring case.
struct RawHeaders<'a>(&'a [httparse::Header<'a>]);

impl<'a> RawHeaders<'a> {
    /// Returns the values of all headers with this name.
    fn all(&self, name: &'static str) -> impl Iterator<Item = &'a [u8]> {
        self.0
            .iter()
            .filter(move |field| field.name.eq_ignore_ascii_case(name))
            .map(|field| field.value)
    }

    /// The members of a comma-separated list, which may span several header fields.
    fn list(&self, name: &'static str) -> impl Iterator<Item = &'a str> {
        let values = self.all(name).filter_map(|value| str::from_utf8(value).ok());
        values.flat_map(|value| value.split(',')).map(str::trim).filter(|member| !member.is_empty())
    }

    /// Returns the single value of a header. `None` if the header is missing, repeated, or not
    /// UTF-8.
    fn only(&self, name: &'static str) -> Option<&'a str> {
        let [value] = self.all(name).collect::<Vec<_>>()[..] else { return None };
        Some(str::from_utf8(value).ok()?.trim_ascii())
    }

    /// Returns the validated `Host` header, in lower case.
    fn host(&self) -> Result<String, HeadError> {
        let host = self.only("host").filter(|host| is_host(host)).map(str::to_ascii_lowercase);
        host.ok_or(HeadError::Malformed("it must have one Host header, with a valid host"))
    }

    fn to_headers(&self) -> Headers {
        self.0
            .iter()
            .map(|field| {
                (field.name.to_owned(), posthorn_types::text::decode(field.value).into_owned())
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    const LIMITS: HeadLimits =
        HeadLimits { header_bytes_max: 2048, url_bytes_max: 100, hub_url_bytes_max: 100 };
    const GOOD: &str = "GET /dev?a=1 HTTP/1.1\r\nHost: Example.com:80\r\nUpgrade: websocket\r\n\
        Connection: keep-alive, Upgrade\r\nSec-WebSocket-Version: 13\r\n\
        Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";

    #[tokio::test]
    async fn a_handshake_is_read_with_the_bytes_that_follow_it() {
        let text = format!("{GOOD}early");
        let (head, early) = read_text(&text).await.expect("a valid handshake");
        assert_eq!((&*head.path, head.query.as_deref()), ("/dev", Some("a=1")));
        assert_eq!(head.host, "example.com:80");
        assert_eq!(head.headers[0], ("Host".to_owned(), "Example.com:80".to_owned()));
        assert_eq!(early, b"early");
    }

    #[tokio::test]
    async fn a_handshake_is_read_byte_by_byte() {
        let (mut client, mut stream) = tokio::io::duplex(1);
        let sent = tokio::spawn(async move { client.write_all(GOOD.as_bytes()).await });
        let read = read(&mut stream, &mut Vec::new(), LIMITS).await;
        let Ok(EdgeRequest::Handshake(head, early)) = read else {
            panic!("expected a handshake: {read:?}")
        };
        assert_eq!((&*head.path, early.len()), ("/dev", 0));
        sent.await.expect("the client does not panic").expect("everything was read");
    }

    #[tokio::test]
    async fn header_lists_and_any_capitalization_are_accepted() {
        let text = GOOD
            .replace(
                "Upgrade: websocket",
                "uPGRADE: foo, WebSocket\r\nSEC-websocket-protocol: a, b",
            )
            .replace("keep-alive, Upgrade", "x,upgrade");
        let (head, _) = read_text(&text).await.expect("a valid handshake");
        assert_eq!(head.subprotocols, ["a", "b"]);
    }

    #[tokio::test]
    async fn each_kind_of_invalid_request_has_its_own_status() {
        let long = format!("GET /{} HTTP/1.1", "x".repeat(200));
        let large = format!("X: {}\r\nHost", "x".repeat(3000));
        let many = format!("{}Host", "X: y\r\n".repeat(100));
        let long_host = "a.".repeat(200);
        for (from, to, status) in [
            ("GET /dev?a=1 HTTP/1.1", &*long, 414),
            ("Host", &*large, 431),
            ("Host", &*many, 431),
            ("GET", "POST", 405),
            ("GET", "get", 400),
            ("HTTP/1.1", "HTTP/1.0", 426),
            ("HTTP/1.1", "HTTP/2.0", 426),
            ("/dev", "http://other/dev", 400),
            ("Upgrade: websocket\r\n", "", 426),
            ("Upgrade: websocket", "Upgrade: h2c", 400),
            ("keep-alive, Upgrade", "keep-alive", 426),
            ("Version: 13", "Version: 8", 426),
            ("Version: 13", "Version: 13, 8", 426),
            ("Sec-WebSocket-Version: 13\r\n", "", 426),
            ("dGhlIHNhbXBsZSBub25jZQ==", "short", 400),
            ("Sec-WebSocket-Key", "X-Key", 400),
            ("Host", "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nHost", 400),
            ("Host: Example.com:80\r\n", "", 400),
            ("Host", "Host: a\r\nHost", 400),
            ("Example.com:80", "example.com/path", 400),
            ("Example.com:80", &*long_host, 400),
            ("Host", "Content-Length: 5\r\nHost", 400),
            ("Host", "Transfer-Encoding: chunked\r\nHost", 400),
            ("Host", "X: a\r\n b\r\nHost", 400),
            ("Host", "X: a\0\r\nHost", 400),
            ("Host", "X: a\nHost", 400),
            ("Host:", "Host :", 400),
        ] {
            let text = GOOD.replacen(from, to, 1);
            assert_ne!(text, GOOD, "{from} must occur");
            let bad = read_text(&text).await.expect_err(to);
            assert_eq!(bad.status().0, status, "{from} -> {to}: {bad}");
        }
    }

    #[tokio::test]
    async fn an_api_call_is_recognized_and_returned_unchanged() {
        let call = "POST /dev/@connections/A HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\nhi";
        let read = read(&mut call.as_bytes(), &mut Vec::new(), LIMITS).await;
        let Ok(EdgeRequest::Call(CallHead { headers, read, fault })) = read else {
            panic!("expected a call: {read:?}")
        };
        assert_eq!((&*read, fault), (call.as_bytes(), HeadError::NotGet));
        assert_eq!(headers[0], ("Host".to_owned(), "a".to_owned()));

        let handshake = GOOD.replacen("/dev", "/dev/@connections/A", 1);
        let (head, _) = read_text(&handshake).await.expect("a valid handshake");
        assert_eq!(head.path, "/dev/@connections/A");
    }

    #[tokio::test]
    async fn invalid_requests_are_rejected_before_they_are_complete() {
        for garbage in ["\x16\x03\x01\x02\0", "\0\0\0", "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"] {
            assert!(matches!(read_text(garbage).await, Err(bad) if bad != HeadError::Ended));
        }
        assert_eq!(read_text("GET /dev HTT").await, Err(HeadError::Ended));
    }

    async fn read_text(text: &str) -> Result<(HandshakeHead, Vec<u8>), HeadError> {
        match read(&mut text.as_bytes(), &mut Vec::new(), LIMITS).await? {
            EdgeRequest::Handshake(head, early) => Ok((head, early)),
            other => panic!("expected a handshake: {other:?}"),
        }
    }
}
