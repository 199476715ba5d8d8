//! Authorizes clients' handshakes, before the connection is registered or `$connect` is called.
//!
//! [`ClientPolicy::authorize`] runs all checks of a stage, the cheapest first.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_core::auth::arn::INVOKE;
use posthorn_core::auth::authorizer::AuthorizerAnswer;
use posthorn_core::auth::identity_source::{IdentityFields, first_absent};
use posthorn_core::auth::jwt::ClaimsError;
use posthorn_core::auth::origin::OriginRules;
use posthorn_core::auth::policy::PolicyContext;
use posthorn_core::auth::sigv4::VerifyError;
use posthorn_core::auth::throttle::Throttled;
use posthorn_core::auth::usage_plan::Refusal as NoUse;
use posthorn_core::gateway::access_log::failure::ResponseType;
use posthorn_core::gateway::event::connection_info::{ApiKey, Authorized, ConnectionInfo, Signer};
use posthorn_core::gateway::event::context::Request;
use posthorn_core::gateway::event::fields::Fields;
use posthorn_core::gateway::event::handshake::HandshakeParts;
use posthorn_core::gateway::event::proxy::AuthorizerEvent;
use posthorn_core::gateway::mapping::declared::RequiredParameters;
use posthorn_core::protocol::web_pubsub::client_token::AccessError;
use tracing::field::display;
use tracing::info;

use crate::auth::StageIdentity;
use crate::auth::api_keys::ApiKeys;
use crate::auth::hubs::{HubClient, HubError, HubKeys};
use crate::auth::jwt::{JwtAuthorizer, TokenRefused};
use crate::auth::sigv4::{NotPermitted, Signers};
use crate::auth::throttles::Limiter;
use crate::config::api::{ApiKeySource, Authorization};
use crate::config::principals::PrincipalSettings;
use crate::ids::{request, x_ray_id};
use crate::integration::key_sets::NotVerified;
use crate::integration::{Authorizer, AuthorizerError, Clients};
use crate::telemetry::Refused;

/// The rules by which a stage accepts clients.
pub struct ClientPolicy {
    pub stage: Arc<StageIdentity>,
    /// Rate limit of the whole account.
    pub account: Option<Limiter>,
    /// Rate limit for handshakes.
    pub handshakes: Option<Limiter>,
    /// Web pages from which browsers may connect. `None` allows all.
    pub allowed_origins: Option<OriginRules>,
    /// Set if clients must send an API key.
    pub api_keys: Option<ApiKeys>,
    /// Parameters that a handshake must have.
    pub required_parameters: Option<RequiredParameters>,
    pub authorizer: ConnectAuthorizer,
    /// Whether clients of the hub need no token.
    pub allows_anonymous: bool,
}

/// How the clients of a stage are authorized.
pub enum ConnectAuthorizer {
    Open,
    /// By a Lambda function or an HTTP server.
    External(Box<Authorizer>),
    /// By Signature Version 4, with a known access key.
    Signed(Signers),
    /// By a JSON Web Token.
    Tokens(JwtAuthorizer),
    /// By the first of these that accepts the client.
    Any(Vec<ConnectAuthorizer>),
}

/// The result for an accepted client.
#[derive(Default)]
pub struct Accepted {
    pub authorized: Option<Authorized>,
    /// How long the authorizer took, if it was called.
    pub authorizer_latency_ms: Option<u64>,
    pub api_key: Option<ApiKey>,
    pub signer: Option<Box<Signer>>,
    /// Set for clients of a hub.
    pub hub: Option<HubClient>,
    /// When the connection must end at the latest, in seconds since 1970.
    pub expires_at_s: Option<u64>,
    /// The API key that the authorizer returned.
    usage_identifier_key: Option<Box<str>>,
}

/// A rejected handshake, and its request.
#[derive(Debug)]
pub struct Rejection {
    pub request: Request,
    pub refusal: Refusal,
}

/// The response to a rejected client, and its label in metrics.
#[derive(Debug)]
pub struct Refusal {
    pub status: u16,
    pub message: Cow<'static, str>,
    /// The reason for logs, if the client gets a less specific message.
    pub reason: Option<String>,
    /// The AWS exception name, if AWS rejects such clients with an exception.
    pub exception: Option<&'static str>,
    pub retry_after: Option<Duration>,
    pub response_type: ResponseType,
    pub label: Refused,
}

const UNAUTHORIZED: Refusal = Refusal {
    status: 401,
    message: Cow::Borrowed("Unauthorized"),
    reason: None,
    exception: None,
    retry_after: None,
    response_type: ResponseType::Unauthorized,
    label: Refused::Unauthorized,
};
const FORBIDDEN: Refusal = Refusal {
    status: 403,
    message: Cow::Borrowed("Forbidden"),
    response_type: ResponseType::AccessDenied,
    ..UNAUTHORIZED
};
const NO_SUBPROTOCOL: Refusal = Refusal {
    status: 400,
    message: Cow::Borrowed(
        "Offer another subprotocol besides the one that contains the token: the server selects that one",
    ),
    response_type: ResponseType::BadRequestParameters,
    label: Refused::Parameters,
    ..UNAUTHORIZED
};
/// If the authorizer fails, the client is rejected.
const BROKEN: Refusal = Refusal {
    status: 500,
    message: Cow::Borrowed("Internal server error"),
    response_type: ResponseType::AuthorizerFailure,
    ..UNAUTHORIZED
};

const API_KEY: &str = "x-api-key";

impl From<Throttled> for Refusal {
    fn from(Throttled { retry_after }: Throttled) -> Refusal {
        Refusal {
            status: 429,
            message: "Too Many Requests".into(),
            retry_after,
            response_type: ResponseType::Throttled,
            label: Refused::Throttled,
            ..UNAUTHORIZED
        }
    }
}

/// Rejections by the key's usage plan. The two responses with status 429 use the messages of API Gateway's THROTTLED
/// and QUOTA_EXCEEDED.
impl From<NoUse> for Refusal {
    fn from(refused: NoUse) -> Refusal {
        match refused {
            NoUse::Forbidden => Refusal { response_type: ResponseType::InvalidApiKey, ..FORBIDDEN },
            NoUse::Throttled { retry_after } => Throttled { retry_after }.into(),
            NoUse::QuotaExceeded => Refusal {
                message: "Limit Exceeded".into(),
                response_type: ResponseType::QuotaExceeded,
                ..Throttled { retry_after: None }.into()
            },
        }
    }
}

impl From<TokenRefused> for Refusal {
    fn from(refused: TokenRefused) -> Refusal {
        let refusal = match &refused {
            TokenRefused::Missing | TokenRefused::NotVerified(NotVerified::Token(_)) => {
                UNAUTHORIZED
            }
            TokenRefused::NotVerified(NotVerified::Claims(error)) => match error {
                ClaimsError::Scope => FORBIDDEN,
                ClaimsError::Issuer
                | ClaimsError::Audience
                | ClaimsError::NoExpiry
                | ClaimsError::Expired
                | ClaimsError::NotYetValid
                | ClaimsError::IssuedInTheFuture => UNAUTHORIZED,
            },
            TokenRefused::NotVerified(NotVerified::NoKeys(_)) => BROKEN,
            TokenRefused::NoSubprotocol => NO_SUBPROTOCOL,
        };
        Refusal { reason: Some(refused.to_string()), ..refusal }
    }
}

impl From<HubError> for Refusal {
    fn from(error: HubError) -> Refusal {
        let refusal = match &error {
            HubError::Token(AccessError::Group) | HubError::Role(_) => Refusal {
                status: 400,
                message: error.to_string().into(),
                response_type: ResponseType::BadRequestParameters,
                label: Refused::Parameters,
                ..UNAUTHORIZED
            },
            HubError::Missing
            | HubError::Token(_)
            | HubError::Reconnection(_)
            | HubError::Denied => UNAUTHORIZED,
        };
        Refusal { reason: Some(error.to_string()), ..refusal }
    }
}

/// The AWS exception whose response contains a `Message`.
pub const ACCESS_DENIED: &str = "AccessDeniedException";

impl From<NotPermitted> for Refusal {
    fn from(refused: NotPermitted) -> Refusal {
        let (exception, message, response_type) = match refused {
            NotPermitted::Signature(error) => {
                (error.exception(), error.to_string(), kind_of(&error))
            }
            NotPermitted::Denied(message) => (ACCESS_DENIED, message, ResponseType::AccessDenied),
        };
        Refusal { message: message.into(), exception: Some(exception), response_type, ..FORBIDDEN }
    }
}

fn kind_of(error: &VerifyError) -> ResponseType {
    match error {
        VerifyError::Missing | VerifyError::Incomplete(_) => {
            ResponseType::MissingAuthenticationToken
        }
        VerifyError::Expired { .. } | VerifyError::LifetimeOver { .. } => {
            ResponseType::ExpiredToken
        }
        VerifyError::UnknownKey => ResponseType::AccessDenied,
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

impl ConnectAuthorizer {
    pub fn new(
        authorization: &Authorization,
        principals: &Arc<PrincipalSettings>,
        clients: &Clients,
    ) -> ConnectAuthorizer {
        match authorization {
            Authorization::None => ConnectAuthorizer::Open,
            Authorization::Custom(settings) => {
                ConnectAuthorizer::External(Box::new(Authorizer::new(settings, clients)))
            }
            Authorization::Iam => ConnectAuthorizer::Signed(Signers::new(principals.clone())),
            Authorization::Jwt(settings) => {
                ConnectAuthorizer::Tokens(JwtAuthorizer::new(settings, clients))
            }
            Authorization::Any(ways) => {
                let ways = ways.iter().map(|way| ConnectAuthorizer::new(way, principals, clients));
                ConnectAuthorizer::Any(ways.collect())
            }
        }
    }
}

impl ClientPolicy {
    /// Runs all checks for a handshake, the cheapest first. Credentials for the broker itself are removed from `parts`.
    pub async fn authorize(
        &self,
        info: &ConnectionInfo,
        parts: &mut HandshakeParts,
        hub: Option<(&HubKeys, &str)>,
    ) -> Result<Accepted, Rejection> {
        let request = request(parts.trace);
        let accepted = self.check_request(info, parts, request, hub).await;
        accepted.map_err(|refusal| Rejection { request, refusal })
    }

    /// Counts a handshake against the rate limits of the account and of `$connect`.
    pub fn check_rate(&self) -> Result<(), Refusal> {
        let (account, handshakes) = (self.account.as_ref(), self.handshakes.as_ref());
        if account.is_some() || handshakes.is_some() {
            Limiter::take_both(account, handshakes, Instant::now())?;
        }
        Ok(())
    }

    /// Also applies to clients that return to their connections.
    pub fn check_origin(&self, parts: &HandshakeParts) -> Result<(), Refusal> {
        if let Some(rules) = &self.allowed_origins {
            let origin = parts.header("origin");
            if origin.is_some_and(|origin| rules.check(origin).is_err()) {
                return Err(Refusal { label: Refused::Origin, ..FORBIDDEN });
            }
        }
        Ok(())
    }

    async fn check_request(
        &self,
        info: &ConnectionInfo,
        parts: &mut HandshakeParts,
        request: Request,
        hub: Option<(&HubKeys, &str)>,
    ) -> Result<Accepted, Refusal> {
        self.check_rate()?;
        self.check_origin(parts)?;
        let mut api_key = match &self.api_keys {
            Some(keys) if keys.source == ApiKeySource::Header => {
                Some(keys.accept(parts.header(API_KEY), request.at_ms)?)
            }
            Some(_) | None => None,
        };
        // Check this before the token is removed: it may be a required parameter.
        let missing = self.missing_parameters(parts);
        let accepted = match hub {
            Some((keys, hub)) => {
                let client = keys.accept_client(
                    (&self.stage, self.allows_anonymous),
                    (hub, info.connection),
                    parts,
                    request.at_ms / 1000,
                );
                let (client, authorized) = client.inspect_err(|reason| {
                    log_rejected_token(info, request, &reason);
                })?;
                Accepted { authorized, hub: Some(client), ..Accepted::default() }
            }
            // Boxed, because the call of an authorizer would take kilobytes before the client has sent anything.
            None => Box::pin(self.check_credentials(info, parts, request)).await?,
        };
        if let Some(names) = missing {
            // The wording of API Gateway's REST APIs.
            return Err(Refusal {
                status: 400,
                message: format!("Missing required request parameters: [{names}]").into(),
                response_type: ResponseType::BadRequestParameters,
                label: Refused::Parameters,
                ..UNAUTHORIZED
            });
        }
        if let Some(keys) = self.api_keys.as_ref().filter(|_| api_key.is_none()) {
            api_key = Some(keys.accept(accepted.usage_identifier_key.as_deref(), request.at_ms)?);
        }
        Ok(Accepted { api_key, ..accepted })
    }

    fn missing_parameters(&self, parts: &HandshakeParts) -> Option<String> {
        let required = self.required_parameters.as_ref()?;
        let headers = parts.headers();
        required.missing(&Fields::of_headers(headers), &Fields::of_query(&parts.query))
    }

    async fn check_credentials(
        &self,
        info: &ConnectionInfo,
        parts: &mut HandshakeParts,
        request: Request,
    ) -> Result<Accepted, Refusal> {
        let ConnectAuthorizer::Any(authorizers) = &self.authorizer else {
            return self.ask_one(&self.authorizer, info, parts, request).await;
        };
        let mut refusal = UNAUTHORIZED;
        for authorizer in authorizers {
            // An authorizer may remove credentials that the next one needs.
            let mut own_parts = parts.clone();
            match self.ask_one(authorizer, info, &mut own_parts, request).await {
                Ok(accepted) => {
                    *parts = own_parts;
                    return Ok(accepted);
                }
                // The highest status says most: 500 if an authorizer failed, 403 if it knows the client.
                Err(other) if other.status >= refusal.status => refusal = other,
                Err(_) => (),
            }
        }
        Err(refusal)
    }

    async fn ask_one(
        &self,
        authorizer: &ConnectAuthorizer,
        info: &ConnectionInfo,
        parts: &mut HandshakeParts,
        request: Request,
    ) -> Result<Accepted, Refusal> {
        match authorizer {
            // The configuration allows no nesting.
            ConnectAuthorizer::Any(_) => Err(UNAUTHORIZED),
            ConnectAuthorizer::Open => Ok(Accepted::default()),
            ConnectAuthorizer::External(authorizer) => {
                ask(authorizer, &self.stage, info, request, parts).await
            }
            ConnectAuthorizer::Signed(signers) => {
                let context = policy_context(info, parts, request);
                let signer = signers.authorize(&self.stage, parts, &context)?;
                Ok(Accepted { signer: Some(Box::new(signer)), ..Accepted::default() })
            }
            ConnectAuthorizer::Tokens(authorizer) => {
                let claims = authorizer.authorize(parts, request.at_ms / 1000).await;
                let claims = claims.inspect_err(|reason| {
                    log_rejected_token(info, request, &reason);
                })?;
                Ok(Accepted {
                    authorized: Some(claims.authorized()),
                    expires_at_s: authorizer.end_of(&claims),
                    ..Accepted::default()
                })
            }
        }
    }
}

/// Calls an authorizer, and evaluates the policy that it returns.
async fn ask(
    authorizer: &Authorizer,
    stage: &StageIdentity,
    info: &ConnectionInfo,
    request: Request,
    parts: &HandshakeParts,
) -> Result<Accepted, Refusal> {
    let (headers, trace_id) = (parts.headers(), x_ray_id(request.trace));
    let (handshake, method_arn) =
        (parts.handshake(&headers, &trace_id), stage.connect_arn(&stage.account_id));
    let event = AuthorizerEvent {
        info,
        request,
        method_arn: &method_arn,
        handshake,
        stage_variables: &stage.variables,
    };
    let started = Instant::now();
    let answer = call(authorizer, &event).await?;
    let context = policy_context(info, parts, request);
    match answer.policy.evaluate(INVOKE, &method_arn, &context).refusal() {
        None => Ok(Accepted {
            authorized: Some(answer.authorized),
            authorizer_latency_ms: Some(started.elapsed().as_millis() as u64),
            usage_identifier_key: answer.usage_identifier_key,
            ..Accepted::default()
        }),
        Some(message) => Err(Refusal { message: message.into(), ..FORBIDDEN }),
    }
}

async fn call(
    authorizer: &Authorizer,
    event: &AuthorizerEvent<'_>,
) -> Result<AuthorizerAnswer, Refusal> {
    let fields = Sent { event, query: event.handshake.query_fields() };
    if let Some(source) = first_absent(&authorizer.identity_sources, &fields) {
        let reason = Some(format!("the client did not send {source}"));
        return Err(Refusal { reason, ..UNAUTHORIZED });
    }
    authorizer.ask(event).await.map_err(|error| match error {
        AuthorizerError::Unauthorized => {
            Refusal { reason: Some(error.to_string()), ..UNAUTHORIZED }
        }
        AuthorizerError::Failed(error) => {
            let AuthorizerEvent { info, request, .. } = event;
            let (api, connection) = (&info.endpoint.api_id, info.connection);
            let (trace, request) = (request.trace_id().map(display), request.id);
            info!(%api, %connection, %request, trace, %error, "the authorizer failed");
            Refusal { reason: Some(error), ..BROKEN }
        }
    })
}

fn log_rejected_token(info: &ConnectionInfo, request: Request, reason: &dyn std::fmt::Display) {
    let (api, connection) = (&info.endpoint.api_id, info.connection);
    let (trace, request) = (request.trace_id().map(display), request.id);
    info!(%api, %connection, %request, trace, %reason, "rejected a client's token");
}

fn policy_context<'a>(
    info: &'a ConnectionInfo,
    parts: &'a HandshakeParts,
    request: Request,
) -> PolicyContext<'a> {
    PolicyContext {
        source_ip: info.source_ip,
        is_secure: parts.is_secure,
        now_ms: request.at_ms,
        user_agent: info.user_agent.as_deref(),
        referer: parts.header("referer"),
    }
}

/// The handshake's fields, for identity sources.
struct Sent<'a> {
    event: &'a AuthorizerEvent<'a>,
    query: Fields<'a>,
}

impl IdentityFields for Sent<'_> {
    fn header(&self, name: &str) -> Option<Cow<'_, str>> {
        let mut headers = self.event.handshake.headers.iter().rev();
        let found = headers.find(|(other, _)| other.eq_ignore_ascii_case(name));
        found.map(|(_, value)| Cow::Borrowed(*value))
    }

    fn query(&self, name: &str) -> Option<Cow<'_, str>> {
        let pairs = self.query.pairs().filter(|(other, _)| *other == name);
        pairs.last().map(|(_, value)| Cow::Borrowed(value))
    }

    fn context(&self, name: &str) -> Option<Cow<'_, str>> {
        let AuthorizerEvent { info, request, .. } = self.event;
        let value = match name {
            "apiId" => info.endpoint.api_id.to_string(),
            "connectedAt" => info.connected_at_ms.to_string(),
            "connectionId" => info.connection.to_string(),
            "domainName" => info.endpoint.domain_name.to_string(),
            "extendedRequestId" | "requestId" => request.id.to_string(),
            "identity.sourceIp" => info.source_ip.to_string(),
            "identity.userAgent" => info.user_agent.as_deref()?.to_owned(),
            "requestTimeEpoch" => request.at_ms.to_string(),
            "routeKey" => "$connect".to_owned(),
            "stage" => info.endpoint.stage.to_string(),
            _ => return None,
        };
        Some(value.into())
    }

    fn stage_variable(&self, name: &str) -> Option<Cow<'_, str>> {
        self.event.stage_variables.get(name).map(|value| value.as_str().into())
    }
}
