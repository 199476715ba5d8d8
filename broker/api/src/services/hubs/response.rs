//! Errors of the REST API of *hubs*, in the form that the SDKs for Azure Web PubSub expect.

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use posthorn_auth::principal::Verb;
use posthorn_auth::throttle::Throttled;
use posthorn_authorization::callers::retry_after_seconds;
use posthorn_types::message::outcome::DeliverError;
use serde_json::json;

use crate::checks::grpc_status::BadRequest;

/// Why a call to a hub has failed.
#[derive(Debug)]
pub(super) enum HubRejection {
    Unauthorized,
    /// The principal of the access key lacks the permission.
    Forbidden(Verb),
    /// The request is invalid, for the reason in this message.
    BadRequest(String),
    /// The operation does not take this `Content-Type`.
    UnsupportedMediaType,
    NoSuchOperation,
    /// The hub, group, user or connection does not exist. Contains the error code.
    NotFound(&'static str),
    /// The delivery has failed. Most causes become 503.
    Unavailable(DeliverError),
    /// Some connections have rejected the command, and stay open. The SDKs do not retry this
    /// status, since a retry would reach the other connections twice.
    Partial {
        accepted: u64,
        rejected: u64,
    },
    /// The principal or the account exceeds its rate limit, or the nodes are overloaded.
    Throttled(Throttled),
}

impl HubRejection {
    pub(super) fn bad_request(message: impl Into<String>) -> HubRejection {
        HubRejection::BadRequest(message.into())
    }
}

impl From<BadRequest> for HubRejection {
    fn from(error: BadRequest) -> HubRejection {
        HubRejection::BadRequest(error.to_string())
    }
}

impl IntoResponse for HubRejection {
    fn into_response(self) -> Response {
        let (status, code, message) = match self {
            // This response has no body, so that callers without a valid token learn nothing.
            HubRejection::Unauthorized => return StatusCode::UNAUTHORIZED.into_response(),
            HubRejection::Forbidden(_) => {
                let message = "the principal of the access key lacks the permission".to_owned();
                (StatusCode::FORBIDDEN, "Error.Forbidden", message)
            }
            HubRejection::BadRequest(message) => {
                (StatusCode::BAD_REQUEST, "Error.BadRequest", message)
            }
            HubRejection::UnsupportedMediaType => {
                let message = "use text/plain, application/json or application/octet-stream";
                (StatusCode::UNSUPPORTED_MEDIA_TYPE, "Error.MediaType", message.to_owned())
            }
            HubRejection::NoSuchOperation => {
                (StatusCode::NOT_FOUND, "Error.NotFound", "there is no such operation".to_owned())
            }
            HubRejection::NotFound(code) => {
                (StatusCode::NOT_FOUND, code, "it does not exist".to_owned())
            }
            HubRejection::Throttled(throttled) => {
                let seconds = HeaderValue::from(retry_after_seconds(throttled.retry_after));
                let headers = [(header::RETRY_AFTER, seconds)];
                return (StatusCode::TOO_MANY_REQUESTS, headers).into_response();
            }
            HubRejection::Partial { accepted, rejected } => {
                let message = format!(
                    "{accepted} connections accepted the call and {rejected} rejected it: they read too slowly, \
                     or are in too many groups"
                );
                (StatusCode::CONFLICT, "Error.Connection.Conflict", message)
            }
            HubRejection::Unavailable(error @ DeliverError::History(_)) => {
                (StatusCode::BAD_REQUEST, "Error.BadRequest", error.to_string())
            }
            HubRejection::Unavailable(
                error @ (DeliverError::TooManyGroups | DeliverError::KeyReused),
            ) => (StatusCode::CONFLICT, "Error.Connection.Conflict", error.to_string()),
            HubRejection::Unavailable(error) => {
                (StatusCode::SERVICE_UNAVAILABLE, "Error.Unavailable", error.to_string())
            }
        };

        let body = json!({
            "code": code, "message": message, "target": "Request", "details": [], "inner": null,
        });
        let json = [(header::CONTENT_TYPE, HeaderValue::from_static("application/json"))];
        let mut response = (status, json, body.to_string()).into_response();
        // Repeat the code in a header, because a response to HEAD has no body.
        response.headers_mut().insert("x-ms-error-code", HeaderValue::from_static(code));
        response
    }
}
