//! Calls gRPC methods with JSON.
//!
//! Requests and responses use the standard JSON mapping of protocol buffers, except that 64-bit numbers are numbers. A stream
//! of responses has one line for each. If it fails, its last line is the error.

use std::sync::LazyLock;

use axum::Router;
use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Request, StatusCode, Version, header};
use axum::response::{IntoResponse, Response};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures_util::stream;
use http_body_util::BodyExt as _;
use posthorn_proto::FILE_DESCRIPTOR_SET;
use prost::Message as _;
use prost_reflect::{
    DescriptorPool, DynamicMessage, MessageDescriptor, MethodDescriptor, SerializeOptions,
};
use serde_json::{Value, json};
use tonic::codegen::Service as _;
use tonic::{Code, Status};

/// The prefix of a message: a flag, and the length in four bytes.
const PREFIX_BYTES: usize = 5;

/// They take two megabytes, and most nodes never need them.
static DESCRIPTORS: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(FILE_DESCRIPTOR_SET).expect("the descriptors are compiled in")
});

pub(super) struct Calls {
    services: Router,
}

/// The responses of a call, as they arrive.
struct Responses {
    body: Body,
    received: BytesMut,
    kind: MessageDescriptor,
    /// Set once the call has ended.
    status: Option<Status>,
}

impl Calls {
    pub(super) fn new(services: Router) -> Calls {
        Calls { services }
    }

    /// `head` belongs to the page's request.
    pub(super) async fn call(
        &self,
        service: &str,
        method: &str,
        head: &Parts,
        json: &[u8],
    ) -> Response {
        let Some(method) = Calls::method(service, method) else {
            return refusal(&Status::unimplemented(format!(
                "there is no method {service}/{method}"
            )));
        };
        let request = match encode(&method, json) {
            Ok(message) => request(service, method.name(), head, &message),
            Err(error) => return refusal(&Status::invalid_argument(error.to_string())),
        };
        let Ok(response) = self.services.clone().call(request).await;
        let (head, body) = response.into_parts();
        let status = Status::from_header_map(&head.headers);
        let mut responses =
            Responses { body, received: BytesMut::new(), kind: method.output(), status };
        if method.is_server_streaming() {
            return responses.into_lines();
        }
        match responses.next().await {
            Some(Ok(response)) => axum::Json(response).into_response(),
            Some(Err(status)) => refusal(&status),
            None => refusal(&Status::internal("the call ended without a response")),
        }
    }

    /// Methods that take a stream of requests are not supported.
    fn method(service: &str, method: &str) -> Option<MethodDescriptor> {
        let service = DESCRIPTORS.get_service_by_name(service)?;
        service.methods().find(|known| known.name() == method && !known.is_client_streaming())
    }
}

impl Responses {
    /// The next response, or the error that ended the call.
    async fn next(&mut self) -> Option<Result<Value, Status>> {
        loop {
            if let Some(message) = take_message(&mut self.received) {
                let message = DynamicMessage::decode(self.kind.clone(), message);
                return Some(
                    message
                        .map_err(|error| Status::internal(error.to_string()))
                        .map(|message| to_json(&message)),
                );
            }
            if let Some(status) = self.status.take() {
                // A second call returns `None`.
                self.status = Some(Status::ok(""));
                return (status.code() != Code::Ok).then_some(Err(status));
            }
            match self.body.frame().await {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => self.received.extend_from_slice(&data),
                    Err(frame) => {
                        let trailers = frame.into_trailers().unwrap_or_default();
                        self.status = Status::from_header_map(&trailers);
                    }
                },
                Some(Err(error)) => self.status = Some(Status::unavailable(error.to_string())),
                None => self.status = Some(Status::ok("")),
            }
        }
    }

    fn into_lines(self) -> Response {
        let lines = stream::unfold(self, |mut responses| async move {
            let line = match responses.next().await? {
                Ok(response) => response.to_string(),
                Err(status) => error(&status).to_string(),
            };
            Some((Ok::<_, std::convert::Infallible>(format!("{line}\n")), responses))
        });
        ([(header::CONTENT_TYPE, "application/x-ndjson")], Body::from_stream(lines)).into_response()
    }
}

fn encode(method: &MethodDescriptor, json: &[u8]) -> Result<Vec<u8>, serde_json::Error> {
    let mut json = serde_json::Deserializer::from_slice(json);
    let message = DynamicMessage::deserialize(method.input(), &mut json)?;
    json.end()?;
    Ok(message.encode_to_vec())
}

fn request(service: &str, method: &str, head: &Parts, message: &[u8]) -> Request<Body> {
    let mut framed = BytesMut::with_capacity(PREFIX_BYTES + message.len());
    framed.put_u8(0);
    framed.put_u32(message.len() as u32);
    framed.put_slice(message);
    let mut request = Request::new(Body::from(framed.freeze()));
    *request.version_mut() = Version::HTTP_2;
    *request.method_mut() = axum::http::Method::POST;
    // The names are those of a method that exists.
    *request.uri_mut() = format!("/{service}/{method}").parse().unwrap_or_default();
    // With them, the connection counts as authenticated, and stays open.
    *request.extensions_mut() = head.extensions.clone();
    let headers = request.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert(header::TE, HeaderValue::from_static("trailers"));
    if let Some(authorization) = head.headers.get(header::AUTHORIZATION) {
        headers.insert(header::AUTHORIZATION, authorization.clone());
    }
    request
}

/// Messages are never compressed, because the request does not offer it.
fn take_message(received: &mut BytesMut) -> Option<Bytes> {
    let mut prefix = received.get(..PREFIX_BYTES)?;
    prefix.advance(1);
    let bytes = prefix.get_u32() as usize;
    if received.len() < PREFIX_BYTES + bytes {
        return None;
    }
    received.advance(PREFIX_BYTES);
    Some(received.split_to(bytes).freeze())
}

fn to_json(message: &DynamicMessage) -> Value {
    let options =
        SerializeOptions::new().stringify_64_bit_integers(false).skip_default_fields(false);
    message.serialize_with_options(serde_json::value::Serializer, &options).unwrap_or_default()
}

fn error(status: &Status) -> Value {
    json!({ "error": status.message(), "code": format!("{:?}", status.code()) })
}

fn refusal(status: &Status) -> Response {
    let code = match status.code() {
        Code::InvalidArgument | Code::FailedPrecondition => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound | Code::Unimplemented => StatusCode::NOT_FOUND,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    };
    (code, axum::Json(error(status))).into_response()
}
