//! Offers the unary gRPC methods by the Connect protocol: a POST with JSON or protocol buffers,
//! over any version of HTTP. Each request is converted to a gRPC call of the same services.
//!
//! No web page can call these methods, for two reasons. A browser sends these content types to
//! another site only if that site permits it. And a browser names the page in the header `Origin`,
//! for which a request is rejected.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use bytes::Bytes;
use futures_util::stream;
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use posthorn_engine::entry_points::Engine;
use posthorn_types::message::outcome::DeliverError;
use prost::Message as _;
use prost_reflect::{MethodDescriptor, SerializeOptions};
use serde_json::json;
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

use crate::checks::bodies::BodyCharge;
use crate::checks::bodies::framing::{decompress, prefixed};
use crate::checks::bodies::request_sizes::RequestSizes;
use crate::checks::descriptors::{self, HEALTH_SERVICE, service_name};
use crate::checks::grpc_status::{ApiError, BadRequest, invalid, is_grpc};
use crate::checks::inputs::json_request;
use crate::checks::intake;
use crate::checks::posts::grpc::{self, RejectedPost, faulty_request};
use crate::checks::posts::named_connection;
use crate::checks::posts::record::PostRecord;
use crate::services::is_for_api;
use crate::services::transcoding::{self, TranscodedCall};

const JSON: &str = "application/json";
const PROTO: &str = "application/proto";
const VERSION_HEADER: &str = "connect-protocol-version";
/// The header that tells a caller how long to wait before it retries.
const PUSHBACK_HEADER: &str = "grpc-retry-pushback-ms";
/// How many times as long as its protobuf encoding a request's JSON may be. JSON may write one byte
/// as `\u0000`.
const JSON_GROWTH_MAX: usize = 6;
/// How long a body may make no progress.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// How many bytes beyond the size limit are still read and discarded. So a client that reads only
/// after it has sent its whole body still gets the error.
const DROPPED_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The largest timeout that fits into `grpc-timeout`, which has at most eight digits.
const TIMEOUT_MS_MAX: u64 = 99_999_999;

/// Serves requests of the Connect protocol.
pub(crate) struct ConnectApi {
    /// The gRPC services that perform the calls.
    pub(crate) services: Router,
    pub(crate) sizes: RequestSizes,
    pub(crate) engine: Arc<Engine>,
}

/// A call, as the headers of a valid request describe it.
struct ConnectCall {
    method: MethodDescriptor,
    /// [`JSON`] or [`PROTO`].
    content_type: &'static str,
    is_gzip: bool,
}

/// Why a request is no valid call of the Connect protocol.
struct ConnectRejection {
    status: Status,
    /// Replaces the HTTP status that the protocol has for the gRPC code.
    http_status: Option<StatusCode>,
}

/// A request's body, which stays here until the service has accepted the caller and reads it. If
/// the service never does, [`ConnectApi::serve`] takes the body back to discard it.
type UnreadBody = Arc<Mutex<Body>>;

/// Reads the body of one request, and converts it to that of a gRPC request.
struct ConnectBodyReader {
    /// The method whose request the JSON encodes. `None` if the body is protocol buffers.
    json_method: Option<MethodDescriptor>,
    is_gzip: bool,
    /// The maximum size of the request in its protobuf encoding.
    request_bytes_max: usize,
    /// Charges the body's buffer to the node's memory for calls.
    charge: BodyCharge,
}

impl ConnectApi {
    /// Whether a request is a call of the Connect protocol.
    pub(crate) fn handles(path: &str, headers: &HeaderMap) -> bool {
        let service = service_name(path);
        let is_call = service.starts_with("posthorn.v1.")
            || service.starts_with("grpc.reflection.")
            || (service == HEALTH_SERVICE && content_type(headers).is_some())
            || headers.contains_key(VERSION_HEADER);
        is_call && !is_grpc(headers) && !is_for_api(path)
    }

    /// Serves one request. Afterwards it discards the body if the service has not read it.
    pub(crate) async fn serve(&self, mut head: Parts, body: Body) -> Response {
        let body = UnreadBody::new(Mutex::new(body));
        let (response, rejected_post) = match ConnectCall::parse(&mut head) {
            Ok(call) => self.perform(call, head, body.clone()).await,
            Err(rejection) => {
                let post = self.reject_post(&head, &rejection.status);
                (rejection.into_response(), post)
            }
        };

        let mut unread = take_body(&body);
        if let Some(post) = rejected_post {
            post.finish(&mut unread).await;
        }
        let discarded_bytes_max = self.sizes.batch * JSON_GROWTH_MAX;
        intake::drop_body(unread, discarded_bytes_max).await;
        response
    }

    /// Begins the record of an invalid request, if it is a *post*: a message for one connection.
    fn reject_post(&self, head: &Parts, status: &Status) -> Option<RejectedPost> {
        if head.method != Method::POST || !grpc::is_post(head.uri.path()) {
            return None;
        }
        let mut post = PostRecord::begin(&self.engine, head, None);
        post.on_status(status);
        Some(RejectedPost::new(post))
    }

    /// Converts the request to a gRPC call, and its response back. Also returns the record of a
    /// post that was rejected before its method ran.
    async fn perform(
        &self,
        ConnectCall { method, content_type, is_gzip }: ConnectCall,
        head: Parts,
        body: UnreadBody,
    ) -> (Response, Option<RejectedPost>) {
        // The libraries for backends check that a successful response comes from a node. They
        // expect no fields in the body of a `DeleteHistory` response, so this header shows it
        // instead.
        let node_header =
            if method.name() == "DeleteHistory" { Some([("posthorn-reply", "1")]) } else { None };
        let json_method = (content_type == JSON).then_some(method);

        let request_bytes_max = self.sizes.for_path(head.uri.path());
        let charge = BodyCharge::new(&self.engine, &head.extensions);
        let reader = ConnectBodyReader {
            json_method: json_method.clone(),
            is_gzip,
            request_bytes_max,
            charge,
        };
        // The stream is lazy: the body is read only when the service asks for it.
        let body = stream::once(async move { reader.read(take_body(&body)).await });

        let mut call = TranscodedCall::start(&self.services, head, Body::from_stream(body)).await;
        let rejected_post = call.rejected_post.take();
        let encoded = call.single_response().await.and_then(|response| match &json_method {
            Some(method) => {
                transcoding::to_json(method, response, SerializeOptions::new()).map(Bytes::from)
            }
            None => Ok(response),
        });
        let response = match encoded {
            Ok(body) => ([(header::CONTENT_TYPE, content_type)], node_header, body).into_response(),
            Err(status) => error_response(&status),
        };
        (response, rejected_post)
    }
}

impl ConnectCall {
    /// Checks a request's origin, path, method and headers, and converts its timeout to gRPC's.
    fn parse(head: &mut Parts) -> Result<ConnectCall, ConnectRejection> {
        if head.headers.contains_key(header::ORIGIN) {
            let message = "web pages cannot call this API, so a request must have no Origin header";
            return Err(Status::permission_denied(message).into());
        }
        let Some(method) = descriptors::method_at(head.uri.path()) else {
            let status = Status::unimplemented("there is no such method");
            return Err(ConnectRejection { status, http_status: Some(StatusCode::NOT_FOUND) });
        };
        if method.is_client_streaming() || method.is_server_streaming() {
            return Err(Status::unimplemented("a method with a stream needs gRPC").into());
        }
        if head.method != Method::POST {
            return Err(ConnectRejection {
                status: Status::unimplemented("a call must be a POST"),
                http_status: Some(StatusCode::METHOD_NOT_ALLOWED),
            });
        }
        let Some(content_type) = content_type(&head.headers) else {
            let message = "Content-Type must be application/json in UTF-8, or application/proto";
            return Err(ConnectRejection {
                status: Status::invalid_argument(message),
                http_status: Some(StatusCode::UNSUPPORTED_MEDIA_TYPE),
            });
        };

        let is_gzip = match head.headers.get(header::CONTENT_ENCODING).map(HeaderValue::as_bytes) {
            None | Some(b"identity") => false,
            Some(b"gzip") => true,
            Some(_) => {
                let message = "Content-Encoding must be gzip or identity";
                return Err(Status::unimplemented(message).into());
            }
        };
        if head
            .headers
            .get(VERSION_HEADER)
            .is_some_and(|version| !version.is_empty() && version != "1")
        {
            return Err(invalid("Connect-Protocol-Version: must be 1").into());
        }
        if let Some(timeout) = head.headers.get("connect-timeout-ms") {
            let timeout = grpc_timeout(timeout)
                .ok_or_else(|| invalid("Connect-Timeout-Ms: must be a whole number"))?;
            head.headers.insert("grpc-timeout", timeout);
        }
        Ok(ConnectCall { method, content_type, is_gzip })
    }
}

impl From<Status> for ConnectRejection {
    fn from(status: Status) -> ConnectRejection {
        ConnectRejection { status, http_status: None }
    }
}

impl ConnectRejection {
    fn into_response(self) -> Response {
        let mut response = error_response(&self.status);
        if let Some(http_status) = self.http_status {
            *response.status_mut() = http_status;
        }
        if response.status() == StatusCode::METHOD_NOT_ALLOWED {
            response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("POST"));
        }
        response
    }
}

impl ConnectBodyReader {
    /// Reads the whole body, decompresses it, and returns the body of the gRPC request.
    async fn read(self, mut body: Body) -> Result<Bytes, Status> {
        let ConnectBodyReader { json_method, is_gzip, request_bytes_max, mut charge } = self;
        let bytes_max = JSON_GROWTH_MAX * request_bytes_max;

        // `body_bytes` counts all that arrives, but `received` keeps nothing beyond `bytes_max`.
        let mut received = Vec::new();
        let mut body_bytes = 0;
        let incomplete = || {
            let fault = BadRequest::Invalid("request: the rest of the body has not arrived");
            faulty_request(fault, None)
        };
        while body_bytes <= bytes_max + DROPPED_BYTES_MAX
            && let Some(frame) =
                tokio::time::timeout(SILENCE_MAX, body.frame()).await.map_err(|_| incomplete())?
        {
            let data = frame.map_err(|_| incomplete())?.into_data().unwrap_or_default();
            body_bytes += data.len();
            if body_bytes <= bytes_max {
                received.extend_from_slice(&data);
            }
            // The buffer grows by doubling, so its capacity is charged to the node's memory.
            if !charge.cover(received.len().next_power_of_two()) {
                drop((received, charge));
                intake::drop_body(body, bytes_max).await;
                return Err(ApiError::from(DeliverError::BUSY).into());
            }
        }

        // An empty body needs no decompression, and one that is too large is rejected below.
        if is_gzip && (1..=bytes_max).contains(&body_bytes) {
            let compressed = std::mem::take(&mut received);
            // Decompress one byte more than the limit, to detect a body that is too large.
            body_bytes = decompress(&compressed, bytes_max + 1, &mut received)
                .map_err(|error| faulty_request(BadRequest::Gzip(error.to_string()), None))?;
        }
        let reject = |fault| faulty_request(fault, named_connection::in_request(&received));
        if body_bytes > bytes_max {
            return Err(reject(BadRequest::TooLarge { bytes_max }));
        }

        let request = match json_method {
            Some(method) => json_request::convert(&method, &received, request_bytes_max),
            None if body_bytes > request_bytes_max => {
                Err(BadRequest::TooLarge { bytes_max: request_bytes_max })
            }
            None => Ok(prefixed(&received)),
        };
        request.map_err(reject)
    }
}

/// Takes the body out, and leaves an empty one.
fn take_body(body: &UnreadBody) -> Body {
    std::mem::take(&mut *body.lock())
}

/// Returns [`JSON`] or [`PROTO`], if `Content-Type` is one of them and has no parameter except a
/// UTF-8 charset.
fn content_type(headers: &HeaderMap) -> Option<&'static str> {
    let mut parts = headers.get(header::CONTENT_TYPE)?.to_str().ok()?.split(';').map(str::trim);
    let name = parts.next()?;
    let is_utf8 = parts
        .all(|part| part.is_empty() || part.replace('"', "").eq_ignore_ascii_case("charset=utf-8"));
    if !is_utf8 {
        return None;
    }
    [JSON, PROTO].into_iter().find(|known| known.eq_ignore_ascii_case(name))
}

/// Converts the value of `Connect-Timeout-Ms` to that of `grpc-timeout`.
fn grpc_timeout(milliseconds: &HeaderValue) -> Option<HeaderValue> {
    let milliseconds: u64 = milliseconds.to_str().ok()?.parse().ok()?;
    format!("{}m", milliseconds.min(TIMEOUT_MS_MAX)).try_into().ok()
}

/// Converts a gRPC status to an error response of the Connect protocol.
fn error_response(status: &Status) -> Response {
    let info = status.get_details_error_info();
    let (code, http) = to_connect_code(status.code());
    let details = tonic_types::Status::decode(status.details()).unwrap_or_default().details;
    let details = details.iter().map(|detail| {
        let name = detail.type_url.rsplit('/').next().unwrap_or_default();
        let mut json = json!({ "type": name, "value": STANDARD_NO_PAD.encode(&detail.value) });
        if let Some(info) = &info
            && name == "google.rpc.ErrorInfo"
        {
            json["debug"] = json!({ "reason": info.reason, "domain": info.domain });
        }
        json
    });
    let body = json!({ "code": code, "message": status.message(), "details": details.collect::<Vec<_>>() });

    let reason = info.map(|info| [("posthorn-reason", info.reason)]);
    let pushback = status
        .metadata()
        .as_ref()
        .get(PUSHBACK_HEADER)
        .map(|delay| [(PUSHBACK_HEADER, delay.clone())]);
    (StatusCode::from_u16(http).unwrap_or_default(), reason, pushback, axum::Json(body))
        .into_response()
}

/// Returns the Connect protocol's name and HTTP status for a gRPC code.
fn to_connect_code(code: Code) -> (&'static str, u16) {
    match code {
        Code::Cancelled => ("canceled", 499),
        Code::Ok | Code::Unknown => ("unknown", 500),
        Code::InvalidArgument => ("invalid_argument", 400),
        Code::DeadlineExceeded => ("deadline_exceeded", 504),
        Code::NotFound => ("not_found", 404),
        Code::AlreadyExists => ("already_exists", 409),
        Code::PermissionDenied => ("permission_denied", 403),
        Code::ResourceExhausted => ("resource_exhausted", 429),
        Code::FailedPrecondition => ("failed_precondition", 400),
        Code::Aborted => ("aborted", 409),
        Code::OutOfRange => ("out_of_range", 400),
        Code::Unimplemented => ("unimplemented", 501),
        Code::Internal => ("internal", 500),
        Code::Unavailable => ("unavailable", 503),
        Code::DataLoss => ("data_loss", 500),
        Code::Unauthenticated => ("unauthenticated", 401),
    }
}
