//! Converts errors to gRPC statuses.
//!
//! The errors first become an [`ApiError`], which has a gRPC code and a machine-readable reason.

use std::collections::HashMap;
use std::time::Duration;

use axum::http::{HeaderMap, header};
use posthorn_auth::throttle::Throttled;
use posthorn_authorization::callers::{Denied, Unauthenticated};
use posthorn_authorization::hubs::GrantError;
use posthorn_base::ids;
use posthorn_cluster::listing::page_token::TokenError;
use posthorn_engine::bans::BanError;
use posthorn_engine::entry_points::Engine;
use posthorn_engine::operator::{OperatorError, TailError};
use posthorn_types::ids::CellId;
use posthorn_types::message::content::ContentError;
use posthorn_types::message::filter::FilterError;
use posthorn_types::message::history::{Gap, HistoryError};
use posthorn_types::message::outcome::{DeliverError, Unavailable};
use posthorn_types::message::tags::TagError;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

/// The domain in the `ErrorInfo` of each status.
const DOMAIN: &str = "posthorn";
/// Suggested delay before a retry if an outbound queue is full, or nodes are overloaded.
const OVERLOAD_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Upper bound of the jitter that is added to the delay for gRPC retry policies. They wait exactly
/// as long as the server says. So without jitter, calls that were rejected together would be
/// retried together, and use up their attempts.
const RETRY_JITTER_MS: u16 = 1000;
/// How many characters of a name an error quotes. A status is sent in headers, whose size clients
/// limit.
pub(crate) const NAME_CHARACTERS_MAX: usize = 64;

/// The start of each error of prost's decoder.
pub(crate) const DECODE_ERROR: &str = "failed to decode Protobuf message";

/// Whether a request is a gRPC call, and so needs a gRPC status.
pub(crate) fn is_grpc(headers: &HeaderMap) -> bool {
    let content_type = headers.get(header::CONTENT_TYPE);
    content_type.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// Returns the status for an invalid request. `rule` names the field and the rule that it breaks.
pub(crate) fn invalid(rule: &'static str) -> Status {
    ApiError::from(BadRequest::Invalid(rule)).into()
}

/// Errors in the request itself.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BadRequest {
    #[error("connection_id: must be 22 characters of base64url")]
    ConnectionId,
    #[error("payload: has {bytes} bytes, but the maximum is {bytes_max} (`api.payload_bytes_max`)")]
    PayloadTooLarge { bytes: usize, bytes_max: usize },
    #[error(
        "request: has more than {bytes_max} bytes, the maximum for this call. For posts and publishes, it grows with `api.payload_bytes_max`"
    )]
    TooLarge { bytes_max: usize },
    #[error("request: is not valid gzip: {0}")]
    Gzip(String),
    #[error("request: {0}")]
    Malformed(String),
    /// The request is not a valid protobuf message, for example because a string is not UTF-8. The
    /// text begins with [`DECODE_ERROR`], and quotes nothing of the request.
    #[error("request: {0}")]
    Protobuf(String),
    #[error("page_token: {0}")]
    PageToken(TokenError),
    #[error("audience.filter: {0}")]
    Filter(FilterError),
    #[error("tags: {0}")]
    Tag(TagError),
    #[error("json: {0}")]
    Json(ContentError),
    #[error("posthorn-data-type: {0}")]
    DataType(ContentError),
    /// The field or parameter `name` breaks `rule`.
    #[error("{name}: {rule}")]
    Named { name: String, rule: String },
    /// Any other invalid request. The text names the field and the rule.
    #[error("{0}")]
    Invalid(&'static str),
}

/// The error of a call. It becomes a gRPC status, or the fields of a response within a stream.
pub(crate) struct ApiError {
    pub(crate) code: Code,
    /// The machine-readable cause, such as `CONNECTION_GONE`.
    pub(crate) reason: &'static str,
    pub(crate) message: String,
    /// How long the caller should wait before it retries.
    pub(crate) retry_after: Option<Duration>,
}

impl ApiError {
    /// An error that suggests no delay before a retry.
    pub(crate) fn new(code: Code, reason: &'static str, message: impl Into<String>) -> ApiError {
        ApiError { code, reason, message: message.into(), retry_after: None }
    }

    /// The error for a node that is shutting down, and accepts no more calls.
    pub(crate) fn draining() -> ApiError {
        ApiError::new(Code::Unavailable, "DRAINING", "this node is shutting down")
    }

    /// The error for a *stage* (an instance of an API) that this node does not know. `name` is the
    /// name that the caller has sent, such as `API/STAGE`.
    ///
    /// Returns a temporary error instead if this node cannot be sure that the stage does not exist.
    pub(crate) fn unknown_stage(engine: &Engine, name: &str) -> ApiError {
        if let Err(error) = engine.topics.confirm_unknown(name) {
            return error.into();
        }
        let name = format!("{name:.NAME_CHARACTERS_MAX$}");
        let message =
            format!("there is no such API, or it has no such stage: `{}`", name.escape_debug());
        ApiError::new(Code::NotFound, "UNKNOWN_STAGE", message)
    }

    /// The error for a caller that lacks a permission for a stage. `api` and `stage` may be any
    /// text that the caller has sent, so they are shortened and escaped.
    pub(crate) fn denied_for_stage(denied: Denied, api: &str, stage: &str) -> ApiError {
        let stage = format!("{api:.NAME_CHARACTERS_MAX$}/{stage:.NAME_CHARACTERS_MAX$}");
        ApiError { message: format!("{denied} for `{}`", stage.escape_debug()), ..denied.into() }
    }

    /// The error for a call that only the connection's own *cell* (one of several linked clusters)
    /// can serve.
    pub(crate) fn other_cell(cell: CellId) -> ApiError {
        let message = format!("the connection belongs to cell {cell}: ask a node of that cell");
        ApiError::new(Code::FailedPrecondition, "OTHER_CELL", message)
    }

    /// The error for a *watch* (a stream of a group's joins and leaves) in a stage that spans all
    /// cells. It would show the members of only one cell.
    pub(crate) fn all_cells() -> ApiError {
        let message =
            "the stage has `cells: all`, but a watch does not cross cells: use ListMembers";
        ApiError::new(Code::FailedPrecondition, "ALL_CELLS", message)
    }

    /// The error for a caller that did not read the events of its stream in time.
    pub(crate) fn unread() -> ApiError {
        let message = "the caller did not read the events in time";
        ApiError::new(Code::ResourceExhausted, "UNREAD", message)
    }
}

impl From<DeliverError> for ApiError {
    fn from(error: DeliverError) -> ApiError {
        let (code, reason) = match error {
            DeliverError::Gone => (Code::NotFound, "CONNECTION_GONE"),
            DeliverError::TooSlow => (Code::ResourceExhausted, "CLIENT_TOO_SLOW"),
            DeliverError::Overloaded => (Code::ResourceExhausted, "OVERLOADED"),
            DeliverError::KeyReused => (Code::AlreadyExists, "IDEMPOTENCY_KEY_REUSED"),
            DeliverError::TooManyGroups => (Code::ResourceExhausted, "TOO_MANY_GROUPS"),
            DeliverError::History(HistoryError::NotKept | HistoryError::OnlyValues) => {
                (Code::FailedPrecondition, "NO_HISTORY")
            }
            DeliverError::History(HistoryError::Ended) => {
                (Code::FailedPrecondition, "HISTORY_ENDED")
            }
            DeliverError::History(HistoryError::NoValues) => {
                (Code::FailedPrecondition, "NO_VALUES")
            }
            DeliverError::History(HistoryError::NoRoom) => {
                (Code::FailedPrecondition, "VALUES_FULL")
            }
            DeliverError::History(HistoryError::NeedsEnvelope) => {
                (Code::FailedPrecondition, "NEEDS_ENVELOPE")
            }
            DeliverError::History(HistoryError::NotForAll | HistoryError::NeedsKey) => {
                (Code::InvalidArgument, "INVALID_REQUEST")
            }
            DeliverError::History(HistoryError::TooLarge) => {
                (Code::InvalidArgument, "PAYLOAD_TOO_LARGE")
            }
            DeliverError::Unknown => (Code::DeadlineExceeded, "OUTCOME_UNKNOWN"),
            DeliverError::Unavailable(why) => (Code::Unavailable, unavailable_reason(why)),
        };
        let retry_after = match error {
            DeliverError::TooSlow | DeliverError::Overloaded => Some(OVERLOAD_RETRY_DELAY),
            _ => None,
        };
        ApiError { code, reason, message: error.to_string(), retry_after }
    }
}

impl From<BanError> for ApiError {
    fn from(error: BanError) -> ApiError {
        let reason = match error {
            BanError::Full | BanError::FullInCell(_) => "TOO_MANY_BANS",
            BanError::Failed(error) => return error.into(),
        };
        ApiError::new(Code::FailedPrecondition, reason, error.to_string())
    }
}

impl From<GrantError> for ApiError {
    fn from(error: GrantError) -> ApiError {
        let (code, reason) = match error {
            GrantError::NoKey => (Code::FailedPrecondition, "NO_HUB_KEY"),
            GrantError::Invalid(_) => (Code::InvalidArgument, "INVALID_REQUEST"),
        };
        ApiError::new(code, reason, error.to_string())
    }
}

impl From<Gap> for ApiError {
    fn from(gap: Gap) -> ApiError {
        let (reason, message) = match gap {
            Gap::Expired => ("POSITION_EXPIRED", "messages after this position are no longer kept"),
            Gap::Lost => ("HISTORY_LOST", "the history of this position no longer exists"),
        };
        ApiError::new(Code::OutOfRange, reason, message)
    }
}

impl From<Unauthenticated> for ApiError {
    fn from(unauthenticated: Unauthenticated) -> ApiError {
        let (code, reason) = match unauthenticated {
            Unauthenticated::Missing | Unauthenticated::UnknownToken(_) => {
                (Code::Unauthenticated, "UNAUTHENTICATED")
            }
            Unauthenticated::NoKeys => (Code::Unavailable, "ISSUER_UNREACHABLE"),
        };
        ApiError::new(code, reason, unauthenticated.to_string())
    }
}

impl From<Denied> for ApiError {
    fn from(denied: Denied) -> ApiError {
        ApiError::new(Code::PermissionDenied, "PERMISSION_DENIED", denied.to_string())
    }
}

impl From<Throttled> for ApiError {
    fn from(throttled: Throttled) -> ApiError {
        let Throttled { retry_after } = throttled;
        ApiError {
            code: Code::ResourceExhausted,
            reason: "THROTTLED",
            message: throttled.to_string(),
            retry_after,
        }
    }
}

impl From<BadRequest> for ApiError {
    fn from(error: BadRequest) -> ApiError {
        let reason = match error {
            BadRequest::ConnectionId => "INVALID_CONNECTION_ID",
            BadRequest::PayloadTooLarge { .. } | BadRequest::TooLarge { .. } => "PAYLOAD_TOO_LARGE",
            BadRequest::PageToken(_) => "INVALID_PAGE_TOKEN",
            BadRequest::Filter(_)
            | BadRequest::Tag(_)
            | BadRequest::Json(_)
            | BadRequest::DataType(_)
            | BadRequest::Gzip(_)
            | BadRequest::Malformed(_)
            | BadRequest::Protobuf(_)
            | BadRequest::Named { .. }
            | BadRequest::Invalid(_) => "INVALID_REQUEST",
        };
        ApiError::new(Code::InvalidArgument, reason, error.to_string())
    }
}

impl From<OperatorError> for ApiError {
    fn from(error: OperatorError) -> ApiError {
        let (code, reason) = match error {
            OperatorError::NotOffered => (Code::Unimplemented, "NOT_OFFERED"),
            OperatorError::UnknownNode(_) => (Code::NotFound, "UNKNOWN_NODE"),
            OperatorError::Unreachable(..) => (Code::Unavailable, "NODE_UNREACHABLE"),
            OperatorError::Unknown(..) => (Code::DeadlineExceeded, "OUTCOME_UNKNOWN"),
            OperatorError::Indispensable(_) | OperatorError::NeededForQuorum(_) => {
                (Code::FailedPrecondition, "INDISPENSABLE_NODE")
            }
            OperatorError::NoLeader(_) => (Code::Unavailable, "NO_LEADER"),
        };
        ApiError::new(code, reason, error.to_string())
    }
}

impl From<TailError> for ApiError {
    fn from(error: TailError) -> ApiError {
        match error {
            TailError::NotFound(error) => ApiError::from(error),
            TailError::Owner(error) => ApiError::from(error),
            TailError::TooMany => {
                ApiError::new(Code::ResourceExhausted, "TOO_MANY_TAILS", error.to_string())
            }
        }
    }
}

impl From<ApiError> for Status {
    fn from(error: ApiError) -> Status {
        let mut details = ErrorDetails::with_error_info(error.reason, DOMAIN, HashMap::new());
        let mut metadata = MetadataMap::new();
        if let Some(retry_after) = error.retry_after {
            details.set_retry_info(Some(retry_after));
            // Retry policies read only this header (gRFC A6).
            let spread_ms = u16::from_le_bytes(ids::random()) % RETRY_JITTER_MS;
            let delay_ms = retry_after.as_micros().div_ceil(1000) as u64 + u64::from(spread_ms);
            metadata.insert("grpc-retry-pushback-ms", delay_ms.into());
        }
        Status::with_error_details_and_metadata(error.code, error.message, details, metadata)
    }
}

/// Returns the reason of a status with the code `UNAVAILABLE`.
fn unavailable_reason(cause: Unavailable) -> &'static str {
    match cause {
        Unavailable::OwnerUnreachable | Unavailable::Moved => "OWNER_UNREACHABLE",
        Unavailable::NoQuorum => "NO_QUORUM",
        Unavailable::Fenced => "FENCED",
        Unavailable::NoPrimary => "HISTORY_UNREACHABLE",
        Unavailable::Busy => "BUSY",
        Unavailable::Cell(..) => "CELL_UNREACHABLE",
    }
}

#[cfg(test)]
mod tests {
    use posthorn_auth::principal::Verb;

    use super::*;

    #[test]
    fn a_denial_quotes_a_stage_briefly_and_without_control_characters() {
        let error = ApiError::denied_for_stage(Denied(Verb::Post), "a\x1b", &"ü".repeat(100_000));
        let stage = format!(r"a\u{{1b}}/{}", "ü".repeat(NAME_CHARACTERS_MAX));
        assert_eq!(error.message, format!("the caller lacks the permission `post` for `{stage}`"));
    }
}
