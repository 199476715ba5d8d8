//! HTTP responses to requests that open no WebSocket. The connection is closed afterwards.

use std::time::Duration;

use bytes::Bytes;
use posthorn_authorization::refusal::{ACCESS_DENIED, ClientRejection, RejectedHandshake};
use posthorn_engine::backends::connect_answer::ConnectResponse;
use posthorn_engine::entry_points::Engine;
use posthorn_telemetry::{Label as _, Refused};
use posthorn_types::connection_info::ConnectionInfo;
use posthorn_types::ids::ConnectionId;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tracing::debug;

use crate::{Edge, lingering_close};

/// Maximum time for a client to read a rejection.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// An HTTP response after which the connection is closed.
pub(super) struct HttpResponse {
    pub(super) status: u16,
    headers: Vec<(String, String)>,
    body: Bytes,
}

impl HttpResponse {
    /// Returns a response with the JSON body `{"message": ...}`.
    pub(super) fn message(status: u16, message: &str) -> HttpResponse {
        HttpResponse::json(status, &serde_json::json!({ "message": message }))
    }

    /// Returns "Service Unavailable", which asks the client to try again after a second.
    pub(super) fn retry(status: u16) -> HttpResponse {
        HttpResponse::message(status, "Service Unavailable").with_header("Retry-After", "1")
    }

    pub(super) fn empty(status: u16) -> HttpResponse {
        HttpResponse { status, headers: Vec::new(), body: Bytes::new() }
    }

    pub(super) fn with_body(self, body: impl Into<Bytes>) -> HttpResponse {
        HttpResponse { body: body.into(), ..self }
    }

    /// Returns the seconds of the header `Retry-After`, if the response has a valid one.
    pub(super) fn retry_after_s(&self) -> Option<u64> {
        let (_, value) =
            self.headers.iter().find(|(name, _)| name.eq_ignore_ascii_case("retry-after"))?;
        value.parse().ok()
    }

    fn json(status: u16, body: &serde_json::Value) -> HttpResponse {
        let headers = vec![("Content-Type".to_owned(), "application/json".to_owned())];
        HttpResponse { status, headers, body: body.to_string().into() }
    }

    /// Returns the response to a client that has failed its authorization, in the format of API
    /// Gateway.
    pub(super) fn from_rejection(
        rejection: &RejectedHandshake,
        info: &ConnectionInfo,
    ) -> HttpResponse {
        let RejectedHandshake { request, refusal: client_rejection } = rejection;
        let ClientRejection { status, message, exception, retry_after, .. } = client_rejection;
        // An `exception` is the name of an AWS error. Such errors have a format of their own.
        let response = match exception {
            Some(exception) => {
                // AWS writes `Message` with a capital letter for `AccessDeniedException`, and
                // `message` for the other exceptions.
                let key = if *exception == ACCESS_DENIED { "Message" } else { "message" };
                let response = HttpResponse::json(*status, &serde_json::json!({ key: message }));
                response.with_header("x-amzn-ErrorType", exception)
            }
            None => {
                let body = serde_json::json!({
                    "message": message,
                    "connectionId": info.connection.to_string(),
                    "requestId": request.id.to_string(),
                });
                let content_type = "application/json; charset=UTF-8".to_owned();
                let headers = vec![("Content-Type".to_owned(), content_type)];
                HttpResponse { status: *status, headers, body: body.to_string().into() }
            }
        };
        response.with_retry_after(*retry_after)
    }

    /// Adds the header `Retry-After` if `time` is set. It is rounded up to whole seconds.
    pub(super) fn with_retry_after(self, time: Option<Duration>) -> HttpResponse {
        let Some(time) = time else { return self };
        self.with_header("Retry-After", &time.as_secs_f64().ceil().to_string())
    }

    /// Returns a response with the headers and the body of the backend's response to `$connect`.
    pub(super) fn from_backend(status: u16, response: ConnectResponse) -> HttpResponse {
        HttpResponse { status, headers: response.headers, body: response.body }
    }

    pub(super) fn with_header(mut self, name: &str, value: &str) -> HttpResponse {
        self.headers.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Sends the response, unless the client takes too long to read it.
    pub(super) async fn send<S: AsyncRead + AsyncWrite + Unpin>(&self, stream: &mut S) {
        let bytes = self.encode();
        if let Ok(Ok(())) = tokio::time::timeout(WRITE_TIMEOUT, stream.write_all(&bytes)).await {
            // Boxed, so that handshakes that succeed need no memory for it.
            Box::pin(lingering_close::close(stream)).await;
        }
    }

    /// Returns the bytes of the whole response.
    fn encode(&self) -> Vec<u8> {
        let HttpResponse { status, headers, body } = self;
        let code = hyper::StatusCode::from_u16(*status).ok();
        let reason = code.and_then(|code| code.canonical_reason()).unwrap_or("");

        let mut head = format!("HTTP/1.1 {status} {reason}\r\n");
        for (name, value) in headers {
            head.push_str(&format!("{name}: {value}\r\n"));
        }
        head.push_str(&format!("Content-Length: {}\r\nConnection: close\r\n\r\n", body.len()));

        let mut response = head.into_bytes();
        response.extend_from_slice(body);
        response
    }
}

/// Counts a rejection, and sends the response.
pub(super) async fn reject<S>(edge: &Edge, stream: &mut S, reason: Refused, response: HttpResponse)
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    count_rejection(&edge.engine, reason, None);
    response.send(stream).await;
}

/// Counts and logs a rejection. `connection` is `None` for a client that has no ID yet.
pub(super) fn count_rejection(engine: &Engine, reason: Refused, connection: Option<ConnectionId>) {
    engine.metrics().edge.refused.at(reason).increment(1);
    debug!(connection = connection.map(display), reason = reason.name(), "rejected a client");
}
