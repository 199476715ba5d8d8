//! The responses to clients whose handshake is rejected before `$connect`, and the conversions from
//! each cause to its response.

use std::borrow::Cow;
use std::time::Duration;

use posthorn_api_gateway::access_log::failure::ResponseType;
use posthorn_api_gateway::event::context::RequestMeta;
use posthorn_auth::hub::client_token::AccessError;
use posthorn_auth::jwt::ClaimsError;
use posthorn_auth::sigv4::VerifyError;
use posthorn_auth::throttle::Throttled;
use posthorn_auth::usage_plan::UsagePlanRejection;
use posthorn_integration::key_sets::NotVerified;
use posthorn_telemetry::{HandshakeOutcome, Refused};

use crate::hubs::HubError;
use crate::jwt::TokenRejection;
use crate::sigv4::SignerRejection;

/// A rejected handshake, and its request.
#[derive(Debug)]
pub struct RejectedHandshake {
    pub request: RequestMeta,
    /// The response for the client.
    pub refusal: ClientRejection,
}

/// The response to a rejected client, and its label in metrics.
#[derive(Debug)]
pub struct ClientRejection {
    pub status: u16,
    /// The text for the client.
    pub message: Cow<'static, str>,
    /// The reason for logs, if the client gets a less specific message.
    pub reason: Option<String>,
    /// A more exact reason, such as why a policy has denied the client. It appears only in the list
    /// of recent failures, because it quotes the policy or the request.
    pub cause: Option<Box<str>>,
    /// The AWS exception name, if AWS rejects such clients with an exception.
    pub exception: Option<&'static str>,
    pub retry_after: Option<Duration>,
    /// API Gateway's type for this response, which the access log shows.
    pub response_type: ResponseType,
    /// The label in the node's metrics.
    pub label: Refused,
    /// The more exact outcome for the stage's metrics. It applies only if `label` is
    /// `Unauthorized`.
    pub unauthorized: HandshakeOutcome,
    /// Whether an external authorizer has made this decision.
    pub is_denial: bool,
}

/// The basic rejection. The others replace some of its fields.
pub(super) const UNAUTHORIZED: ClientRejection = ClientRejection {
    status: 401,
    message: Cow::Borrowed("Unauthorized"),
    reason: None,
    cause: None,
    exception: None,
    retry_after: None,
    response_type: ResponseType::Unauthorized,
    label: Refused::Unauthorized,
    unauthorized: HandshakeOutcome::InvalidCredentials,
    is_denial: false,
};
pub(super) const NO_CREDENTIALS: ClientRejection =
    ClientRejection { unauthorized: HandshakeOutcome::NoCredentials, ..UNAUTHORIZED };
const EXPIRED: ClientRejection =
    ClientRejection { unauthorized: HandshakeOutcome::Expired, ..UNAUTHORIZED };
pub(super) const FORBIDDEN: ClientRejection = ClientRejection {
    status: 403,
    message: Cow::Borrowed("Forbidden"),
    response_type: ResponseType::AccessDenied,
    ..UNAUTHORIZED
};
const NO_SUBPROTOCOL: ClientRejection = ClientRejection {
    status: 400,
    message: Cow::Borrowed(
        "Offer another subprotocol besides the one that contains the token: the server selects that one",
    ),
    response_type: ResponseType::BadRequestParameters,
    label: Refused::Parameters,
    ..UNAUTHORIZED
};
/// The response if an authorizer fails. The client is then rejected.
pub(super) const AUTHORIZER_FAILED: ClientRejection = ClientRejection {
    status: 500,
    message: Cow::Borrowed("Internal server error"),
    response_type: ResponseType::AuthorizerFailure,
    unauthorized: HandshakeOutcome::AuthorizerFailed,
    ..UNAUTHORIZED
};

impl ClientRejection {
    /// The response to a client whose token has been revoked.
    pub const REVOKED: ClientRejection =
        ClientRejection { label: Refused::Revoked, ..UNAUTHORIZED };
    /// The response to a client whose user or address is blocked.
    pub const BLOCKED: ClientRejection = ClientRejection { label: Refused::Blocked, ..FORBIDDEN };

    /// Returns the outcome for the metrics of a stage.
    pub fn outcome(&self) -> HandshakeOutcome {
        match (self.label, self.response_type) {
            (Refused::Unauthorized, ResponseType::ExpiredToken) => HandshakeOutcome::Expired,
            (Refused::Unauthorized, ResponseType::MissingAuthenticationToken) => {
                HandshakeOutcome::NoCredentials
            }
            (Refused::Unauthorized, _) => self.unauthorized,
            (Refused::Revoked, _) => HandshakeOutcome::Revoked,
            (Refused::Blocked, _) => HandshakeOutcome::Blocked,
            (Refused::Origin, _) => HandshakeOutcome::Origin,
            (Refused::Parameters, _) => HandshakeOutcome::Parameters,
            (Refused::Throttled, _) => HandshakeOutcome::Throttled,
            _ => HandshakeOutcome::Unavailable,
        }
    }

    /// Combines this with the rejection of a later authorizer. The response is the later one, but
    /// the outcome for the metrics is the more specific of the two.
    ///
    /// For example, a token that one authorizer finds expired is unknown or missing for the others.
    pub(super) fn followed_by(self, mut later: ClientRejection) -> ClientRejection {
        // Only the token's own authorizer knows what is wrong with it, and that may be the earlier.
        if later.status == UNAUTHORIZED.status
            && self.reason != later.reason
            && let Some(earlier) = self.cause.as_deref().or(self.reason.as_deref())
        {
            let reason = later.reason.as_deref().unwrap_or(&later.message);
            later.cause = Some(format!("{earlier}; {reason}").into());
        }

        let unauthorized = match (self.unauthorized, later.unauthorized) {
            // A failure of the later authorizer is always reported.
            (_, HandshakeOutcome::AuthorizerFailed) => later.unauthorized,
            // An expired token says more than the later outcome, and missing credentials say the
            // least.
            (HandshakeOutcome::Expired, _) | (_, HandshakeOutcome::NoCredentials) => {
                self.unauthorized
            }
            _ => later.unauthorized,
        };
        ClientRejection { unauthorized, ..later }
    }

    /// Adds a second possible cause for the list of recent failures.
    pub(super) fn add_cause(&mut self, other: &str) {
        let first = self.cause.as_deref().or(self.reason.as_deref()).unwrap_or(&self.message);
        self.cause = Some(format!("{first}; {other}").into());
    }

    /// Returns a rejection with status 400, whose message says which part of the request is wrong.
    pub fn bad_parameter(message: impl Into<Cow<'static, str>>) -> ClientRejection {
        // `NO_SUBPROTOCOL` has the status, type and label of any bad parameter.
        ClientRejection { message: message.into(), ..NO_SUBPROTOCOL }
    }
}

impl From<Throttled> for ClientRejection {
    fn from(Throttled { retry_after }: Throttled) -> ClientRejection {
        ClientRejection {
            status: 429,
            message: "Too Many Requests".into(),
            retry_after,
            response_type: ResponseType::Throttled,
            label: Refused::Throttled,
            ..UNAUTHORIZED
        }
    }
}

/// Rejections by the key's usage plan. The two responses with status 429 use the messages of API
/// Gateway's THROTTLED and QUOTA_EXCEEDED.
impl From<UsagePlanRejection> for ClientRejection {
    fn from(rejection: UsagePlanRejection) -> ClientRejection {
        match rejection {
            UsagePlanRejection::Forbidden => {
                ClientRejection { response_type: ResponseType::InvalidApiKey, ..FORBIDDEN }
            }
            UsagePlanRejection::Throttled { retry_after } => Throttled { retry_after }.into(),
            UsagePlanRejection::QuotaExceeded => ClientRejection {
                message: "Limit Exceeded".into(),
                response_type: ResponseType::QuotaExceeded,
                ..Throttled { retry_after: None }.into()
            },
        }
    }
}

impl From<TokenRejection> for ClientRejection {
    fn from(error: TokenRejection) -> ClientRejection {
        let base = match &error {
            TokenRejection::Missing => NO_CREDENTIALS,
            TokenRejection::NotVerified(NotVerified::Token(_)) => UNAUTHORIZED,
            TokenRejection::NotVerified(NotVerified::Claims(claims_error)) => match claims_error {
                ClaimsError::Scope => FORBIDDEN,
                ClaimsError::Expired => EXPIRED,
                ClaimsError::Algorithm
                | ClaimsError::Issuer(_)
                | ClaimsError::Audience(_)
                | ClaimsError::Missing(_)
                | ClaimsError::NoUser
                | ClaimsError::Required(_)
                | ClaimsError::NoExpiry
                | ClaimsError::ExpiryInMilliseconds
                | ClaimsError::NotYetValid
                | ClaimsError::IssuedInTheFuture => UNAUTHORIZED,
            },
            TokenRejection::NotVerified(NotVerified::NoKeys(..)) => AUTHORIZER_FAILED,
            TokenRejection::NoSubprotocol => NO_SUBPROTOCOL,
        };
        ClientRejection { reason: Some(error.to_string()), ..base }
    }
}

impl From<HubError> for ClientRejection {
    fn from(error: HubError) -> ClientRejection {
        let base = match &error {
            HubError::Token(AccessError::Group) | HubError::Role(_) => {
                ClientRejection::bad_parameter(error.to_string())
            }
            HubError::NoSecret => AUTHORIZER_FAILED,
            HubError::Missing => NO_CREDENTIALS,
            HubError::Token(AccessError::Claims(ClaimsError::Expired)) => EXPIRED,
            HubError::Token(_) | HubError::Reconnection(_) | HubError::Denied => UNAUTHORIZED,
        };
        ClientRejection { reason: Some(error.to_string()), ..base }
    }
}

/// The AWS exception whose response contains a `Message`.
pub const ACCESS_DENIED: &str = "AccessDeniedException";

impl From<SignerRejection> for ClientRejection {
    fn from(rejection: SignerRejection) -> ClientRejection {
        let reason = match &rejection {
            SignerRejection::Signature(error @ VerifyError::TemporaryKey) => Some(error.reason()),
            SignerRejection::Signature(_) | SignerRejection::Denied { .. } => None,
        };
        let (exception, message, response_type, cause) = match rejection {
            SignerRejection::Signature(error) => {
                (error.exception(), error.to_string(), response_type_for(&error), None)
            }
            SignerRejection::Denied { message, cause } => {
                (ACCESS_DENIED, message, ResponseType::AccessDenied, cause)
            }
        };
        ClientRejection {
            message: message.into(),
            reason,
            cause,
            exception: Some(exception),
            response_type,
            ..FORBIDDEN
        }
    }
}

fn response_type_for(error: &VerifyError) -> ResponseType {
    match error {
        VerifyError::Missing | VerifyError::Incomplete(_) => {
            ResponseType::MissingAuthenticationToken
        }
        VerifyError::Expired { .. } | VerifyError::LifetimeOver { .. } => {
            ResponseType::ExpiredToken
        }
        VerifyError::UnknownKey | VerifyError::TemporaryKey => ResponseType::AccessDenied,
        VerifyError::TwoPlaces
        | VerifyError::HostNotSigned
        | VerifyError::NotYetCurrent { .. }
        | VerifyError::WrongDay
        | VerifyError::WrongRegion
        | VerifyError::WrongService { .. }
        | VerifyError::WrongTerminator
        | VerifyError::WrongPayload
        | VerifyError::UnsignedPayload
        | VerifyError::SignedHeaderAbsent
        | VerifyError::Mismatch => ResponseType::InvalidSignature,
    }
}
