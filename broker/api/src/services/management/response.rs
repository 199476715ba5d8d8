//! Responses of the `@connections` API, byte for byte like API Gateway's where these are known.

use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::response::Response;
use posthorn_api_gateway::event::ids::RequestId;
use posthorn_api_gateway::outcome::post::PostEnd;
use posthorn_auth::sigv4::VerifyError;
use posthorn_auth::throttle::Throttled;
use posthorn_authorization::callers::{TokenFault, retry_after_seconds};
use posthorn_base::ids;
use posthorn_engine::entry_points::FoundConnection;
use posthorn_types::message::outcome::DeliverError;
use posthorn_types::timestamps::IsoTime;
use serde_json::json;
use tonic::Code;

use crate::checks::grpc_status::ApiError;
use crate::checks::http_request::with_unreached_cells;
use crate::checks::posts::record::PostRecord;
use crate::checks::stages::known_stages::StageDoubt;

pub(super) const ERROR_TYPE: &str = "x-amzn-errortype";
/// How much of a malformed connection ID the response repeats.
const ECHO_CHARS_MAX: usize = 64;
const UNSERVED: &str = "this node cannot serve the address now: retry, at any node";
const NO_KEYS: &str = "the issuer's keys are unavailable";

/// The result of a successful request.
pub(super) enum ManagementSuccess {
    Posted,
    Deleted,
    Found(Box<FoundConnection>),
    Json(String),
    /// The result of a call for a group or a user, with the number of other *cells* (linked
    /// clusters) that it has not gone to.
    WithUnreachedCells(Box<ManagementSuccess>, u32),
}

/// Why a request was rejected or failed.
pub(super) enum ManagementRejection {
    /// The path leads to no *stage* (instance of an API), or does not belong to this API.
    UnknownPath,
    /// Like `UnknownPath`, with advice. Only an authenticated caller is told the right path.
    WrongPath(String),
    /// The path does not support the request's method.
    MethodNotAllowed,
    /// The path of a group's member does not support the request's method.
    MemberMethodNotAllowed,
    /// The credential is missing, or the signature is invalid.
    Unauthenticated(VerifyError),
    /// The bearer token is invalid. The response does not contain the reason.
    UnknownToken(TokenFault),
    /// The caller lacks the permission. Contains the message in AWS's words.
    Denied(String),
    /// An issuer's keys are unavailable.
    NoKeys,
    /// The path has this malformed connection ID.
    InvalidConnectionId(String),
    TooLarge,
    /// The body did not arrive in time.
    BodyTimeout,
    /// The connection ended within the body.
    IncompleteBody,
    /// The header with this name is not a valid idempotency key.
    InvalidIdempotencyKey(&'static str),
    /// The node has no memory for the body.
    Busy,
    /// The node has no memory for the call, or too many posts are waiting.
    NoCapacity,
    /// This node cannot serve the request's address (its host and the path before `/@connections`)
    /// now, but another node may.
    Unserved,
    /// Like `Unserved`, for a stage that is known to have connections.
    UnservedStage,
    Throttled(Throttled),
    /// The call was valid, but could not be performed on the connection.
    Undelivered(DeliverError),
    /// An error that is shared with the gRPC calls, mostly of a call for a group or a user.
    Api(ApiError),
}

impl From<ApiError> for ManagementRejection {
    fn from(error: ApiError) -> ManagementRejection {
        ManagementRejection::Api(error)
    }
}

/// The parts of an error response.
struct ErrorParts {
    status: StatusCode,
    /// The error's name, for the header `x-amzn-errortype`.
    exception: &'static str,
    body: String,
    /// The value of `Retry-After`, in seconds.
    retry_after: Option<u64>,
}

impl ManagementSuccess {
    pub(super) fn into_response(self, request: RequestId) -> Response {
        let (status, body) = match self {
            ManagementSuccess::Posted => (StatusCode::OK, String::new()),
            ManagementSuccess::Deleted => (StatusCode::NO_CONTENT, String::new()),
            ManagementSuccess::Found(found) => (StatusCode::OK, connection_json(&found)),
            ManagementSuccess::Json(json) => (StatusCode::OK, json),
            ManagementSuccess::WithUnreachedCells(inner, others) => {
                return with_unreached_cells(inner.into_response(request), Some(others));
            }
        };
        response(status, body, request)
    }
}

impl From<StageDoubt> for ManagementRejection {
    fn from(doubt: StageDoubt) -> ManagementRejection {
        match doubt {
            StageDoubt::Unserved => ManagementRejection::UnservedStage,
            StageDoubt::Other(DeliverError::BUSY) => ManagementRejection::Unserved,
            StageDoubt::Other(error) => ManagementRejection::Undelivered(error),
        }
    }
}

impl ManagementRejection {
    /// Returns why the caller's credential was rejected, for logs. Returns `None` if there was no
    /// credential, or if it was not the cause.
    pub(super) fn credential_fault(&self) -> Option<String> {
        match self {
            ManagementRejection::Unauthenticated(VerifyError::Missing) => None,
            ManagementRejection::Unauthenticated(error) => Some(error.reason()),
            ManagementRejection::UnknownToken(fault) => Some(fault.to_string()),
            ManagementRejection::NoKeys => Some(NO_KEYS.to_owned()),
            ManagementRejection::UnknownPath
            | ManagementRejection::WrongPath(_)
            | ManagementRejection::MethodNotAllowed
            | ManagementRejection::MemberMethodNotAllowed
            | ManagementRejection::Denied(_)
            | ManagementRejection::InvalidConnectionId(_)
            | ManagementRejection::TooLarge
            | ManagementRejection::BodyTimeout
            | ManagementRejection::IncompleteBody
            | ManagementRejection::InvalidIdempotencyKey(_)
            | ManagementRejection::Busy
            | ManagementRejection::NoCapacity
            | ManagementRejection::Unserved
            | ManagementRejection::UnservedStage
            | ManagementRejection::Throttled(_)
            | ManagementRejection::Api(_)
            | ManagementRejection::Undelivered(_) => None,
        }
    }

    /// Ends the record of a *post* (a message for one connection) with this rejection, unless it
    /// has ended already. `bytes_max` is the size limit for a body.
    pub(super) fn end_post(&self, post: &mut PostRecord, bytes_max: usize) {
        match self {
            // The checks that reject for these causes list the call themselves.
            ManagementRejection::WrongPath(_) => post.end_unlisted(PostEnd::UnknownAddress),
            ManagementRejection::Denied(_) => post.end_unlisted(PostEnd::Denied),
            ManagementRejection::UnservedStage => post.end_unlisted(PostEnd::UnservedAddress),
            ManagementRejection::Busy | ManagementRejection::NoCapacity => {
                post.end_unlisted(PostEnd::Busy);
            }
            ManagementRejection::Unauthenticated(_)
            | ManagementRejection::UnknownToken(_)
            | ManagementRejection::NoKeys => post.end_unlisted(PostEnd::InvalidCredentials),

            ManagementRejection::UnknownPath => {
                post.fail(PostEnd::UnknownAddress, "the path is malformed");
            }
            ManagementRejection::MethodNotAllowed | ManagementRejection::MemberMethodNotAllowed => {
                post.fail(PostEnd::Invalid, "the path does not support the method");
            }
            ManagementRejection::InvalidConnectionId(_) => {
                post.fail(PostEnd::Invalid, "the connection ID must be 22 characters of base64url");
            }
            ManagementRejection::TooLarge => {
                let error =
                    format!("the body has more than {bytes_max} bytes (`api.payload_bytes_max`)");
                post.fail(PostEnd::TooLarge, &error);
            }
            ManagementRejection::BodyTimeout => {
                post.fail(PostEnd::Invalid, "the body did not arrive in time");
            }
            ManagementRejection::IncompleteBody => {
                post.fail(PostEnd::Invalid, "the body is incomplete");
            }
            ManagementRejection::InvalidIdempotencyKey(header) => {
                post.fail(PostEnd::Invalid, &format!("{header} must have at most 128 characters"));
            }
            ManagementRejection::Unserved => post.fail(PostEnd::UnservedAddress, UNSERVED),
            ManagementRejection::Throttled(_) => post.on_throttled(),
            ManagementRejection::Undelivered(error) => post.on_undelivered(*error),
            ManagementRejection::Api(error) => post.on_error(error),
        }
    }

    pub(super) fn into_response(self, request: RequestId) -> Response {
        let is_member = matches!(self, ManagementRejection::MemberMethodNotAllowed);
        let allowed = if is_member { "DELETE, PUT" } else { "DELETE, GET, POST" };
        let ErrorParts { status, exception, body, retry_after } = self.into_parts();
        let mut response = response(status, body, request);

        let headers = response.headers_mut();
        headers.insert(ERROR_TYPE, HeaderValue::from_static(exception));
        if let Some(seconds) = retry_after {
            headers.insert(header::RETRY_AFTER, seconds.into());
        }
        if status == StatusCode::METHOD_NOT_ALLOWED {
            headers.insert(header::ALLOW, HeaderValue::from_static(allowed));
        }
        response
    }

    fn into_parts(self) -> ErrorParts {
        match self {
            ManagementRejection::UnknownPath => {
                parts(StatusCode::FORBIDDEN, "ForbiddenException", "Forbidden")
            }
            ManagementRejection::WrongPath(advice) => {
                parts(StatusCode::FORBIDDEN, "ForbiddenException", &format!("Forbidden: {advice}"))
            }
            ManagementRejection::MethodNotAllowed | ManagementRejection::MemberMethodNotAllowed => {
                parts(
                    StatusCode::METHOD_NOT_ALLOWED,
                    "MethodNotAllowedException",
                    "Method Not Allowed",
                )
            }
            ManagementRejection::Unauthenticated(error) => {
                parts(StatusCode::FORBIDDEN, error.exception(), &error.to_string())
            }
            // Respond as API Gateway does to an unknown access key.
            ManagementRejection::UnknownToken(_) => {
                ManagementRejection::Unauthenticated(VerifyError::UnknownKey).into_parts()
            }
            ManagementRejection::Denied(message) => ErrorParts {
                // `Message` has a capital letter, unlike in all other errors.
                body: json!({ "Message": message }).to_string(),
                ..parts(StatusCode::FORBIDDEN, "AccessDeniedException", "")
            },
            ManagementRejection::InvalidConnectionId(id) => {
                let echo: String = id.chars().take(ECHO_CHARS_MAX).collect();
                let message = format!("Invalid connectionId: {echo}");
                parts(StatusCode::BAD_REQUEST, "BadRequestException", &message)
            }
            ManagementRejection::TooLarge => ErrorParts {
                body: String::new(),
                ..parts(StatusCode::PAYLOAD_TOO_LARGE, "PayloadTooLargeException", "")
            },
            ManagementRejection::BodyTimeout => {
                parts(StatusCode::REQUEST_TIMEOUT, "RequestTimeoutException", "Request Timeout")
            }
            ManagementRejection::IncompleteBody => {
                parts(StatusCode::BAD_REQUEST, "BadRequestException", "The body is incomplete")
            }
            ManagementRejection::InvalidIdempotencyKey(header) => {
                let message = format!("{header} must have at most 128 characters");
                parts(StatusCode::BAD_REQUEST, "BadRequestException", &message)
            }
            ManagementRejection::NoKeys => unavailable(NO_KEYS),
            ManagementRejection::Unserved | ManagementRejection::UnservedStage => {
                unavailable(UNSERVED)
            }
            ManagementRejection::Busy => unavailable("too many requests are in progress"),
            ManagementRejection::Throttled(Throttled { retry_after }) => {
                too_many_requests(retry_after, "Too Many Requests")
            }
            ManagementRejection::NoCapacity => undelivered_parts(DeliverError::BUSY),
            ManagementRejection::Undelivered(error) => undelivered_parts(error),
            ManagementRejection::Api(error) => api_error_parts(error),
        }
    }
}

/// Converts an error of the gRPC calls. The body contains the reason that gRPC would give.
fn api_error_parts(ApiError { code, reason, message, retry_after }: ApiError) -> ErrorParts {
    let (status, exception) = match code {
        Code::InvalidArgument => (StatusCode::BAD_REQUEST, "BadRequestException"),
        Code::PermissionDenied => (StatusCode::FORBIDDEN, "AccessDeniedException"),
        Code::NotFound => (StatusCode::NOT_FOUND, "NotFoundException"),
        Code::AlreadyExists | Code::FailedPrecondition => {
            (StatusCode::CONFLICT, "ConflictException")
        }
        Code::OutOfRange => (StatusCode::GONE, "GoneException"),
        Code::ResourceExhausted => (StatusCode::TOO_MANY_REQUESTS, "LimitExceededException"),
        Code::DeadlineExceeded => (StatusCode::GATEWAY_TIMEOUT, "GatewayTimeoutException"),
        _ => (StatusCode::SERVICE_UNAVAILABLE, "ServiceUnavailableException"),
    };
    let retry_after = match code {
        Code::ResourceExhausted | Code::Unavailable => Some(retry_after_seconds(retry_after)),
        _ => None,
    };
    ErrorParts {
        status,
        exception,
        body: json!({ "message": message, "reason": reason }).to_string(),
        retry_after,
    }
}

fn undelivered_parts(error: DeliverError) -> ErrorParts {
    match error {
        DeliverError::Gone => ErrorParts {
            status: StatusCode::GONE,
            exception: "GoneException",
            body: String::new(),
            retry_after: None,
        },
        DeliverError::TooSlow | DeliverError::TooManyGroups | DeliverError::Overloaded => {
            too_many_requests(None, &error.to_string())
        }
        DeliverError::KeyReused => {
            parts(StatusCode::CONFLICT, "ConflictException", &error.to_string())
        }
        DeliverError::History(_) => api_error_parts(error.into()),
        DeliverError::Unavailable(why) => unavailable(&why.to_string()),
        DeliverError::Unknown => {
            parts(StatusCode::GATEWAY_TIMEOUT, "GatewayTimeoutException", &error.to_string())
        }
    }
}

fn too_many_requests(retry_after: Option<Duration>, message: &str) -> ErrorParts {
    let error = parts(StatusCode::TOO_MANY_REQUESTS, "LimitExceededException", message);
    ErrorParts { retry_after: Some(retry_after_seconds(retry_after)), ..error }
}

fn unavailable(message: &str) -> ErrorParts {
    let error = parts(StatusCode::SERVICE_UNAVAILABLE, "ServiceUnavailableException", message);
    ErrorParts { retry_after: Some(1), ..error }
}

/// Returns the parts of an error whose body has only a message.
fn parts(status: StatusCode, exception: &'static str, message: &str) -> ErrorParts {
    let body = json!({ "message": message }).to_string();
    ErrorParts { status, exception, body, retry_after: None }
}

/// Formats the details of a connection as JSON, with the same white space as API Gateway.
fn connection_json(found: &FoundConnection) -> String {
    let FoundConnection { info, details, owner: _ } = found;
    let quote = |text: &str| serde_json::Value::from(text).to_string();
    let source_ip = quote(&info.source_ip.to_string());
    let user_agent = quote(info.user_agent.as_deref().unwrap_or_default());
    let connected_at = IsoTime(info.connected_at_ms);
    let last_active_at = IsoTime(details.last_active_at_ms);
    format!(
        "{{\n  \"identity\" : {{\n    \"sourceIp\" : {source_ip},\n    \
           \"userAgent\" : {user_agent}\n  }},\n  \
           \"connectedAt\" : \"{connected_at}\",\n  \
           \"lastActiveAt\" : \"{last_active_at}\"\n}}"
    )
}

/// Builds a response with the headers that all responses have.
fn response(status: StatusCode, body: String, request: RequestId) -> Response {
    let mut response = Response::new(Body::from(body));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    for (name, value) in request_id_headers(request) {
        // IDs consist of letters, digits, `-`, `_` and `=`.
        if let Ok(value) = HeaderValue::from_str(&value) {
            headers.insert(name, value);
        }
    }
    response
}

/// Returns the headers that identify a request. Access logs contain the request's ID as well. The
/// IDs grant no access, so they may be predictable if the system has no random bits.
fn request_id_headers(request: RequestId) -> [(HeaderName, String); 3] {
    // The widths of the random parts of a UUID.
    let [first, second, third, fourth, last] =
        [32, 16, 12, 14, 48].map(|bits| u64::from_le_bytes(ids::random()) >> (64 - bits));
    // The UUID has the version and the variant of a random one (RFC 9562 section 5.4).
    let uuid = format!("{first:08x}-{second:04x}-4{third:03x}-{:04x}-{last:012x}", fourth | 0x8000);
    let trace = ids::x_ray_id(None);
    [
        (HeaderName::from_static("x-amzn-requestid"), uuid),
        (HeaderName::from_static("x-amz-apigw-id"), request.to_string()),
        (HeaderName::from_static("x-amzn-trace-id"), trace),
    ]
}
