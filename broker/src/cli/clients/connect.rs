//! `posthorn connect`: a WebSocket client for the terminal.

use std::io::IsTerminal as _;
use std::path::Path;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::{SinkExt as _, StreamExt as _};
use hyper::Uri;
use hyper::header::{HOST, HeaderName, HeaderValue};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_tungstenite::{WebSocketStream, client_async};
use tungstenite::client::IntoClientRequest as _;
use tungstenite::handshake::client::Request;
use tungstenite::{Error, Message};

use crate::cli::api_client::{advice, tls};
use crate::cli::{ConnectArguments, Exit, print};

const SUBPROTOCOL: &str = "sec-websocket-protocol";
const URL_EXAMPLE: &str =
    "use a URL such as ws://127.0.0.1:8080/dev/dev or wss://ws.example.com/chat/prod";
const EDGE_HINT: &str = "check that the node is running, and that this is its `edge.listen`";

/// The stream below a WebSocket: TCP, or TLS over TCP.
trait Transport: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Transport for T {}

/// Why the connection could not be opened.
struct ConnectFailure {
    reason: String,
    /// A suggestion for the user.
    advice: Option<&'static str>,
    exit: Exit,
}

/// Returns a URL without its password and its query, even if the `?` is mistyped.
fn without_secrets(url: &str) -> String {
    let (scheme, rest) = url.split_at(url.find("://").map_or(0, |start| start + "://".len()));
    let authority = rest.split(['/', '?']).next().unwrap_or(rest);
    // Skip the user name and the password.
    let rest = &rest[authority.rfind('@').map_or(0, |at| at + 1)..];
    let host_and_path = rest.split(['?', '&', '=', ';', '%']).next().unwrap_or(rest);
    format!("{scheme}{host_and_path}")
}

/// Connects, and then sends lines of standard input and prints messages until the connection ends.
pub(crate) async fn connect(arguments: &ConnectArguments) -> Result<(), Exit> {
    let ConnectArguments { url, json, .. } = arguments;
    let mut socket = open(arguments).await.map_err(|ConnectFailure { reason, advice, exit }| {
        print::fail(exit, &format!("{}: {reason}", without_secrets(url)), advice)
    })?;
    print::hint(if std::io::stdin().is_terminal() {
        "connected: each line that you type is sent as a message, Ctrl-D closes the connection"
    } else {
        "connected until the input ends. To wait for a reply, use (echo MESSAGE; sleep 1) | posthorn connect URL"
    });

    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    let mut has_input = true;
    let mut has_received_close = false;
    loop {
        tokio::select! {
            line = lines.next_line(), if has_input => match line {
                Ok(Some(line)) => {
                    if let Err(error) = socket.send(Message::text(line)).await {
                        return report_end(&error);
                    }
                }
                Ok(None) | Err(_) => {
                    has_input = false;
                    if let Err(error) = socket.close(None).await {
                        return report_end(&error);
                    }
                }
            },
            message = socket.next() => match message {
                Some(Ok(message)) => {
                    has_received_close |= message.is_close();
                    show(&message, *json)?;
                }
                // Some servers do not close TLS properly after their Close frame.
                Some(Err(_)) if has_received_close => return Ok(()),
                Some(Err(error)) => return report_end(&error),
                None => return Ok(()),
            },
        }
    }
}

/// Prints a message from the server. Pings and pongs are not shown.
fn show(message: &Message, is_json: bool) -> Result<(), Exit> {
    if is_json {
        return json_of(message).map_or(Ok(()), |line| print::json(&line));
    }
    match message {
        Message::Text(text) => print::line(&print::plain_multiline(text)),
        Message::Binary(payload) => {
            let hex: String = payload.iter().map(|byte| format!("{byte:02x}")).collect();
            print::line(&format!("binary {hex}"))
        }
        Message::Close(Some(frame)) => {
            eprintln!("closed: {} {}", u16::from(frame.code), print::plain(&frame.reason));
            Ok(())
        }
        Message::Close(None) => {
            eprintln!("closed");
            Ok(())
        }
        Message::Ping(_) | Message::Pong(_) | Message::Frame(_) => Ok(()),
    }
}

/// Returns the JSON line for a message, or `None` for pings and pongs. The command's help documents
/// the keys, and programs rely on them.
fn json_of(message: &Message) -> Option<Value> {
    match message {
        Message::Text(text) => Some(json!({ "text": text.as_str() })),
        Message::Binary(payload) => Some(json!({ "binary": STANDARD.encode(payload) })),
        Message::Close(frame) => {
            let code = frame.as_ref().map(|frame| u16::from(frame.code));
            let reason = frame.as_ref().map(|frame| frame.reason.as_str());
            Some(json!({ "closed": { "code": code, "reason": reason } }))
        }
        Message::Ping(_) | Message::Pong(_) | Message::Frame(_) => None,
    }
}

/// Connects to the server, and performs the WebSocket handshake.
async fn open(
    arguments: &ConnectArguments,
) -> Result<WebSocketStream<Box<dyn Transport>>, ConnectFailure> {
    let request = request(arguments)?;
    let address = address(request.uri())?;
    let transport = dial(request.uri(), &address, arguments.ca_file.as_deref()).await?;
    match client_async(request, transport).await {
        Ok((socket, _)) => Ok(socket),
        Err(Error::Http(response)) => {
            let body = response.body().as_deref().map(String::from_utf8_lossy).unwrap_or_default();
            let status = response.status();
            let body = print::plain(&body);
            let what = format!("rejected with {status} {body}");
            Err(ConnectFailure {
                reason: what,
                advice: advice::for_rejected_handshake(status, response.headers()),
                exit: Exit::Failed,
            })
        }
        Err(_) if arguments.url.starts_with("ws:") && tls::is_spoken_at(&address) => {
            Err(unavailable(&"the server needs TLS", "use wss://"))
        }
        Err(error) => Err(unavailable(&error, EDGE_HINT)),
    }
}

/// Builds the handshake request.
fn request(arguments: &ConnectArguments) -> Result<Request, ConnectFailure> {
    let ConnectArguments { url, headers, subprotocols, .. } = arguments;
    let mut request = url.into_client_request().map_err(|error| bad_url(&error))?;
    // A `Host` header from the user replaces the URL's.
    if headers.iter().any(|(name, _)| *name == HOST) {
        request.headers_mut().remove(HOST);
    }
    request.headers_mut().extend(headers.iter().cloned());
    if !subprotocols.is_empty() {
        let offered = HeaderValue::from_str(&subprotocols.join(", "))
            .map_err(|error| usage_error(format!("--subprotocol: {error}")))?;
        request.headers_mut().insert(SUBPROTOCOL, offered);
    }
    Ok(request)
}

/// Returns the `host:port` to connect to.
fn address(uri: &Uri) -> Result<String, ConnectFailure> {
    let default_port = match uri.scheme_str() {
        Some("ws") => 80,
        Some("wss") => 443,
        _ => return Err(bad_url(&"the scheme must be ws or wss")),
    };
    let host = uri.host().ok_or_else(|| bad_url(&"the host is missing"))?;
    Ok(format!("{host}:{}", uri.port_u16().unwrap_or(default_port)))
}

fn bad_url(error: &dyn std::fmt::Display) -> ConnectFailure {
    ConnectFailure { reason: error.to_string(), advice: Some(URL_EXAMPLE), exit: Exit::Usage }
}

fn usage_error(what: String) -> ConnectFailure {
    ConnectFailure { reason: what, advice: None, exit: Exit::Usage }
}

fn unavailable(error: &dyn std::fmt::Display, advice: &'static str) -> ConnectFailure {
    ConnectFailure { reason: error.to_string(), advice: Some(advice), exit: Exit::Unavailable }
}

/// Opens the TCP connection, and adds TLS for `wss`.
async fn dial(
    uri: &Uri,
    address: &str,
    ca_file: Option<&Path>,
) -> Result<Box<dyn Transport>, ConnectFailure> {
    let stream =
        TcpStream::connect(address).await.map_err(|error| unavailable(&error, EDGE_HINT))?;
    if uri.scheme_str() != Some("wss") {
        if ca_file.is_some() {
            print::warning(
                "--ca-file has no effect, and the connection is not encrypted: use wss://",
            );
        }
        return Ok(Box::new(stream));
    }

    let config = match ca_file {
        Some(file) => tls::client_config(Some(file)),
        None => tls::default_edge_config(),
    };
    let config = config.map_err(usage_error)?;
    let name = tls::server_name(uri.host().unwrap_or_default()).map_err(usage_error)?;
    match TlsConnector::from(Arc::new(config)).connect(name, stream).await {
        Ok(stream) => Ok(Box::new(stream)),
        Err(error) if tls::is_missing(&error) => {
            Err(unavailable(&"the server does not use TLS", "use ws://, or configure `edge.tls`"))
        }
        Err(error) => Err(unavailable(
            &error,
            "use --ca-file FILE or POSTHORN_CA_FILE, with the CA that signed the certificate, \
             unless browsers trust it",
        )),
    }
}

/// Parses a header in HTTP's format: `Name: value`.
pub(crate) fn header(text: &str) -> Result<(HeaderName, HeaderValue), String> {
    let (name, value) = text.split_once(':').ok_or("expected 'Name: value'")?;
    let name = name.trim().parse::<HeaderName>().map_err(|error| error.to_string())?;
    let value =
        HeaderValue::from_bytes(value.trim().as_bytes()).map_err(|error| error.to_string())?;
    Ok((name, value))
}

/// Prints the error that has ended the connection, unless it was a normal close.
fn report_end(error: &Error) -> Result<(), Exit> {
    match error {
        Error::ConnectionClosed => Ok(()),
        error => Err(print::fail(Exit::Failed, &error.to_string(), None)),
    }
}
