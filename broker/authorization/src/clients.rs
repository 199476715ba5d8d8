//! Authorizes clients' handshakes, before the connection is registered or `$connect` is called.
//!
//! [`ClientPolicy::authorize`] runs all checks of a *stage* (one instance of an API, such as
//! `chat/prod`), the cheapest first: rate limits, the page's origin, the API key, and the client's
//! credentials.
//!
//! A client may also connect to the stage's *hub*, its endpoint for libraries that speak Web
//! PubSub's protocols. Such a client usually has a token that one of the hub's *access keys*
//! (shared secrets) has signed. If it has no such token, the stage's own authorizers may decide
//! instead, depending on `hub_authorization`.
//!
//! If a connection must end when its token expires, it has a *login*, which records the token's
//! identity and expiry. [`ClientPolicy::refresh`] verifies a new token for it.

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use posthorn_api_gateway::event::context::RequestMeta;
use posthorn_api_gateway::event::handshake::HandshakeParts;
use posthorn_api_gateway::event::proxy::AuthorizerEvent;
use posthorn_api_gateway::mapping::required_parameters::RequiredParameters;
use posthorn_auth::arn::INVOKE;
use posthorn_auth::authorizer::AuthorizerResponse;
use posthorn_auth::identity_source::{IdentityFields, first_absent};
use posthorn_auth::jwt::GroupRules;
use posthorn_auth::origin::OriginRules;
use posthorn_auth::page::{RequestingPage, remove_foreign_cookies};
use posthorn_auth::policy::PolicyContext;
use posthorn_auth::throttle::{Sender, SenderId};
use posthorn_base::ids::{request, x_ray_id};
use posthorn_config::access::principals::PrincipalSettings;
use posthorn_config::api::{ApiKeySource, Authorization, HubAuthorization};
use posthorn_integration::{Authorizer, AuthorizerError, BackendClients};
use posthorn_session::encodings::web_pubsub::downstream::refresh::RefreshError;
use posthorn_session::requests::login::{IdentityChanged, Login};
use posthorn_telemetry::Refused;
use posthorn_types::connection_info::{ApiKey, Authorized, ConnectionInfo, GROUPS, Signer, TAGS};
use posthorn_types::http_fields::HttpFields;
use posthorn_types::message::names;
use posthorn_types::message::tags::Tags;
use posthorn_types::network::Network;
use tracing::field::display;
use tracing::info;

use crate::StageIdentity;
use crate::api_keys::ApiKeys;
use crate::hubs::{self, HubClient, HubHandshake, HubRequest};
use crate::jwt::{HubToken, JwtAuthorizer};
use crate::refusal::{
    AUTHORIZER_FAILED, ClientRejection, FORBIDDEN, NO_CREDENTIALS, RejectedHandshake, UNAUTHORIZED,
};
use crate::sigv4::SignatureAuthorizer;
use crate::throttles::{RateLimiter, sender_id};

/// The rules by which a stage accepts clients.
pub struct ClientPolicy {
    pub stage: Arc<StageIdentity>,
    /// Identifies the stage's API to the account's rate limit.
    pub api: SenderId,
    /// Rate limit of the whole account.
    pub account: Option<RateLimiter>,
    /// Rate limit for handshakes.
    pub handshakes: Option<RateLimiter>,
    /// Web pages from which browsers may connect. `None` allows all.
    pub allowed_origins: Option<OriginRules>,
    /// Set if clients must send an API key.
    pub api_keys: Option<ApiKeys>,
    /// Parameters that a handshake must have.
    pub required_parameters: Option<RequiredParameters>,
    pub authorizer: ConnectAuthorizer,
    /// Whether clients of the hub need no token.
    pub allows_anonymous: bool,
    /// Whether the hub's clients are authorized by access keys, or also by the stage's authorizers.
    pub hub_authorization: HubAuthorization,
}

/// How the clients of a stage are authorized.
pub enum ConnectAuthorizer {
    /// Every client is accepted.
    Open,
    /// By a Lambda function or an HTTP server.
    External(Box<Authorizer>),
    /// By Signature Version 4, with a known access key.
    Signed(SignatureAuthorizer),
    /// By a JSON Web Token.
    Tokens(Box<JwtAuthorizer>),
    /// By the first of these that accepts the client.
    Any(Vec<ConnectAuthorizer>),
}

/// The result of all checks for an accepted client.
#[derive(Default)]
pub struct AcceptedClient {
    /// The user and the context that an authorizer or a token has provided.
    pub authorized: Option<Authorized>,
    /// How long the authorizer took, if it was called.
    pub authorizer_latency_ms: Option<u64>,
    pub api_key: Option<ApiKey>,
    /// The identity of a client that has signed its handshake with Signature Version 4.
    pub signer: Option<Box<Signer>>,
    /// The time of that signature, in seconds since 1970.
    pub signed_at_s: Option<u64>,
    /// Set for clients of a hub.
    pub hub: Option<HubClient>,
    /// Set if the connection may end with its token.
    pub login: Option<Login>,
    /// Whether the connection ends with its token even if it has a maximum lifetime.
    pub must_end_with_login: bool,
    /// Whether the client has credentials whose expiry the node does not know, such as those that
    /// an external authorizer has accepted.
    pub has_unknown_expiry: bool,
    /// A warning for operators: a part of the accepted credentials has no effect.
    pub fault: Option<String>,
    /// The API key that the authorizer returned.
    usage_identifier_key: Option<Box<str>>,
}

/// A verified token with which a client renews its login.
pub struct RefreshedToken {
    pub login: Login,
    pub issued_at_s: Option<u64>,
}

const API_KEY_HEADER: &str = "x-api-key";

impl AcceptedClient {
    /// Returns the user that the credentials name.
    pub fn user_id(&self) -> Option<&str> {
        let authorized = self.authorized.as_ref().map(|authorized| &*authorized.principal_id);
        authorized.or_else(|| self.signer.as_ref().map(|signer| &*signer.user))
    }

    /// Fails if the credentials name the user or a group with a placeholder, such as `undefined`.
    fn check_names(&self, parts: &HandshakeParts) -> Result<(), ClientRejection> {
        let listed = self.context(GROUPS).unwrap_or_default().split(',').map(str::trim);
        let groups = listed.chain(parts.groups.iter().map(|group| &**group));
        if let Some(name) = groups.chain(self.user_id()).find(|name| names::is_placeholder(name)) {
            let message =
                format!("The credentials name a user or a group `{name}`: a value is missing");
            return Err(ClientRejection::bad_parameter(message));
        }
        Ok(())
    }

    /// Fails unless the connection can get all tags that the credentials name. Without one of them,
    /// it would get the publishes that exclude it by that tag.
    fn check_tags(&self) -> Result<(), ClientRejection> {
        let Some(tags) = self.context(TAGS) else { return Ok(()) };
        Tags::parse(tags)
            .map(drop)
            .map_err(|error| ClientRejection::bad_parameter(format!("Invalid {TAGS}: {error}")))
    }

    /// Returns the value with this key in the authorizer's context.
    fn context(&self, key: &str) -> Option<&str> {
        let mut context = self.authorized.iter().flat_map(|authorized| &authorized.context);
        context.find(|(name, _)| **name == *key).map(|(_, value)| &**value)
    }
}

impl ConnectAuthorizer {
    pub fn new(
        authorization: &Authorization,
        principals: &Arc<PrincipalSettings>,
        clients: &BackendClients,
    ) -> ConnectAuthorizer {
        match authorization {
            Authorization::None => ConnectAuthorizer::Open,
            Authorization::Custom(settings) => {
                ConnectAuthorizer::External(Box::new(Authorizer::new(settings, clients)))
            }
            Authorization::Iam => {
                ConnectAuthorizer::Signed(SignatureAuthorizer::new(principals.clone()))
            }
            Authorization::Jwt(settings) => {
                ConnectAuthorizer::Tokens(Box::new(JwtAuthorizer::new(settings, clients)))
            }
            Authorization::Any(choices) => {
                let choices = choices
                    .iter()
                    .map(|choice| ConnectAuthorizer::new(choice, principals, clients));
                ConnectAuthorizer::Any(choices.collect())
            }
        }
    }
}

impl ClientPolicy {
    /// Runs all checks for a handshake, the cheapest first. Credentials for the broker itself, and
    /// cookies that the client's page may not use, are removed from `parts`. `hub` is set if the
    /// client connects to the stage's hub.
    pub async fn authorize(
        &self,
        info: &ConnectionInfo,
        parts: &mut HandshakeParts,
        hub: Option<HubRequest<'_>>,
    ) -> Result<AcceptedClient, RejectedHandshake> {
        let request = request(parts.trace);
        let accepted = self.check_request(info, parts, request, hub).await;
        accepted.map_err(|mut refusal| {
            if let Some(removal) = &parts.cookie_removal {
                refusal.add_cause(removal);
            }
            RejectedHandshake { request, refusal }
        })
    }

    /// Counts a handshake against the rate limits of the account and of `$connect`.
    pub fn check_rate(&self, address: IpAddr) -> Result<(), ClientRejection> {
        let account = self.account.as_ref();
        let handshakes = self.handshakes.as_ref();
        if account.is_none() && handshakes.is_none() {
            return Ok(());
        }

        let client = Some(sender_id(&Network::for_client(address)));
        let sender = Sender { client, api: Some(self.api) };
        let taken = RateLimiter::take_both(account, handshakes, Instant::now(), sender);
        taken.map_err(|exceeded| exceeded.throttled)?;
        Ok(())
    }

    /// Rejects a web page that `allowed_origins` does not allow. This also applies to clients that
    /// resume their connections.
    pub fn check_origin(&self, parts: &HandshakeParts) -> Result<(), ClientRejection> {
        if self
            .allowed_origins
            .as_ref()
            .is_some_and(|rules| !RequestingPage::from_handshake(parts).may_connect(rules))
        {
            let reason = Some("the page's origin is not in allowed_origins".to_owned());
            return Err(ClientRejection { label: Refused::Origin, reason, ..FORBIDDEN });
        }
        Ok(())
    }

    /// Does the work of `authorize`. `request` has the ID and the time of the handshake.
    async fn check_request(
        &self,
        info: &ConnectionInfo,
        parts: &mut HandshakeParts,
        request: RequestMeta,
        hub: Option<HubRequest<'_>>,
    ) -> Result<AcceptedClient, ClientRejection> {
        self.check_rate(info.source_ip)?;
        self.check_origin(parts)?;
        remove_foreign_cookies(parts, self.allowed_origins.as_ref());
        let key_in_header = match &self.api_keys {
            Some(keys) if keys.source == ApiKeySource::Header => {
                Some(keys.validate(parts.header(API_KEY_HEADER))?.to_owned())
            }
            Some(_) | None => None,
        };

        // Look for missing parameters before the token is removed, because it may be a required
        // parameter. They are reported only after the credentials are accepted.
        let missing_parameters = self.missing_parameters(parts, request);
        let accepted = match hub {
            // No access key has signed this client's token, so the stage's authorizers decide.
            Some(hub)
                if self.hub_authorization == HubAuthorization::Stage
                    && !hub.keys.have_signed(parts) =>
            {
                Box::pin(self.authorize_hub_client_by_stage(info, parts, request, hub)).await?
            }
            Some(hub) => self.authorize_by_access_key(info, parts, request, hub)?,
            // This client does not connect to the hub, so it has no hub token. The future is boxed,
            // because an authorizer's call would otherwise take kilobytes before the client has
            // sent anything.
            None => Box::pin(self.check_credentials(info, parts, (request, None))).await?,
        };

        accepted.check_names(parts)?;
        accepted.check_tags()?;

        // Every JWT authorizer adjusts the handshake, even if another kind of credential has
        // admitted the client. It removes the cookies with tokens, which it has not verified then.
        // It also selects a subprotocol if the client has offered its token as one, because a
        // browser needs one to be selected.
        for authorizer in self.token_authorizers() {
            authorizer.remove_cookies(parts);
            if parts.subprotocol_default.is_none() {
                parts.subprotocol_default = authorizer.subprotocol_for(&parts.subprotocols);
            }
        }

        if let Some(names) = missing_parameters {
            // The wording of API Gateway's REST APIs.
            let message = format!("Missing required request parameters: [{names}]");
            return Err(ClientRejection::bad_parameter(message));
        }

        // The key is charged last, so that rejected clients do not use up its quota. If it does not
        // come from a header, it comes from the authorizer.
        let key = key_in_header.as_deref().or(accepted.usage_identifier_key.as_deref());
        let api_key =
            self.api_keys.as_ref().map(|keys| keys.accept(key, request.at_ms)).transpose()?;
        Ok(AcceptedClient { api_key, ..accepted })
    }

    /// Authorizes a client of the hub by a token that an access key has signed, or as an anonymous
    /// client.
    fn authorize_by_access_key(
        &self,
        info: &ConnectionInfo,
        parts: &mut HandshakeParts,
        request: RequestMeta,
        hub: HubRequest<'_>,
    ) -> Result<AcceptedClient, ClientRejection> {
        let handshake = HubHandshake {
            stage: &self.stage,
            allows_anonymous: self.allows_anonymous,
            hub: hub.name,
            names: hub.names,
            connection: info.connection,
        };
        let (client, claims) = hub
            .keys
            .accept_client(handshake, parts, request.at_ms / 1000)
            .inspect_err(|reason| log_rejected_token(info, request, &reason))?;

        let mut accepted = AcceptedClient { hub: Some(client), ..AcceptedClient::default() };
        if let Some(claims) = claims {
            // The tokens of a hub have no configured rules for groups.
            let rules = GroupRules::default();
            parts.groups.extend(claims.groups(&rules).into_iter().map(Arc::from));
            accepted.authorized = Some(claims.authorized());
            accepted.fault = claims.unusable_claim_warning(&rules);
        }
        Ok(accepted)
    }

    /// Returns those of the stage's authorizers that take JSON Web Tokens.
    fn token_authorizers(&self) -> Vec<&JwtAuthorizer> {
        let authorizers = match &self.authorizer {
            ConnectAuthorizer::Any(authorizers) => authorizers,
            authorizer => std::slice::from_ref(authorizer),
        };
        let token_authorizers = authorizers.iter().filter_map(|authorizer| match authorizer {
            ConnectAuthorizer::Tokens(authorizer) => Some(&**authorizer),
            _ => None,
        });
        token_authorizers.collect()
    }

    /// Returns the names of the required parameters that the handshake lacks, or `None` if it has
    /// all.
    fn missing_parameters(&self, parts: &HandshakeParts, request: RequestMeta) -> Option<String> {
        let required = self.required_parameters.as_ref()?;
        let headers = parts.headers();
        let trace_id = x_ray_id(request.trace);
        let handshake = parts.handshake(&headers, &trace_id);
        required.missing(&handshake.authorizer_headers(), &handshake.query_fields())
    }

    /// Lets the stage's authorizers decide about a client of its hub. The client's token is moved
    /// to the header `Authorization`, where they expect it.
    async fn authorize_hub_client_by_stage(
        &self,
        info: &ConnectionInfo,
        parts: &mut HandshakeParts,
        request: RequestMeta,
        hub: HubRequest<'_>,
    ) -> Result<AcceptedClient, ClientRejection> {
        let token = hubs::find_token(parts);
        hubs::remove_offered_token(parts);
        hubs::set_token_header(parts, token.as_ref());
        let mut accepted = self.check_credentials(info, parts, (request, token.as_ref())).await?;

        // Remove the token, so that it does not reach the backend.
        hubs::take_token(parts);
        if matches!(self.authorizer, ConnectAuthorizer::Open) {
            // Without an authorizer, only `$connect` can check the token, so pass it on.
            hubs::set_token_header(parts, token.as_ref());
            accepted.has_unknown_expiry = token.is_some();
        }

        let client = hub.accept_authorized(info.connection, parts, accepted.authorized.as_ref());
        let client = client.inspect_err(|reason| log_rejected_token(info, request, &reason))?;
        Ok(AcceptedClient {
            hub: Some(HubClient { login: accepted.login.clone(), ..client }),
            ..accepted
        })
    }

    /// Verifies a new token of a connected client. It must be for the same identity as the client's
    /// current `login`.
    pub async fn refresh(
        &self,
        (token, login): (&str, &Login),
        now_s: u64,
    ) -> Result<RefreshedToken, RefreshError> {
        if !login.is_refreshable() {
            return Err(IdentityChanged.into());
        }

        // Only a hash says which authorizer has accepted the client, so try all.
        let mut errors = Vec::new();
        for authorizer in self.token_authorizers() {
            match authorizer.refresh(token, now_s).await {
                Ok((refreshed, issued_at_s)) if refreshed.is_like(login) => {
                    return Ok(RefreshedToken { login: refreshed, issued_at_s });
                }
                Ok(_) => errors.push(IdentityChanged.into()),
                Err(error) => errors.push(error),
            }
        }

        // Report the most hopeful error: one that a retry may fix comes first.
        let rank = |error: &RefreshError| match error {
            RefreshError::Unavailable | RefreshError::TooManyRequests => 0,
            RefreshError::Changed(_) => 1,
            RefreshError::Invalid(_) => 2,
        };
        Err(errors.into_iter().min_by_key(rank).unwrap_or(IdentityChanged.into()))
    }

    /// Runs the stage's authorizers, until one accepts the client.
    ///
    /// The second part of `request` is the client's token, if the client connects to the hub.
    async fn check_credentials(
        &self,
        info: &ConnectionInfo,
        parts: &mut HandshakeParts,
        request: (RequestMeta, Option<&HubToken>),
    ) -> Result<AcceptedClient, ClientRejection> {
        let ConnectAuthorizer::Any(authorizers) = &self.authorizer else {
            return self.run_authorizer(&self.authorizer, info, parts, request).await;
        };

        let mut rejection = NO_CREDENTIALS;
        for authorizer in authorizers {
            // Work on a copy, because an authorizer may remove credentials that the next one needs.
            let mut attempt_parts = parts.clone();
            match self.run_authorizer(authorizer, info, &mut attempt_parts, request).await {
                Ok(accepted) => {
                    *parts = attempt_parts;
                    return Ok(accepted);
                }
                // Report the rejection with the highest status, which is the most informative: 500
                // if an authorizer has failed, and 403 if one knows the client.
                Err(later) if later.status >= rejection.status => {
                    rejection = rejection.followed_by(later);
                }
                Err(_) => (),
            }
        }
        Err(rejection)
    }

    async fn run_authorizer(
        &self,
        authorizer: &ConnectAuthorizer,
        info: &ConnectionInfo,
        parts: &mut HandshakeParts,
        (request, hub_token): (RequestMeta, Option<&HubToken>),
    ) -> Result<AcceptedClient, ClientRejection> {
        match authorizer {
            // The configuration allows no nesting.
            ConnectAuthorizer::Any(_) => Err(UNAUTHORIZED),
            ConnectAuthorizer::Open => Ok(AcceptedClient::default()),
            ConnectAuthorizer::External(authorizer) => {
                authorize_externally(authorizer, &self.stage, info, request, parts).await
            }
            ConnectAuthorizer::Signed(signers) => {
                let context = policy_context(info, parts, request);
                let (signer, signed_at_s) = signers.authorize(&self.stage, parts, &context)?;
                Ok(AcceptedClient {
                    signer: Some(Box::new(signer)),
                    signed_at_s,
                    has_unknown_expiry: true,
                    ..AcceptedClient::default()
                })
            }
            ConnectAuthorizer::Tokens(authorizer) => {
                let now_s = request.at_ms / 1000;
                let claims = authorizer.authorize(parts, hub_token, now_s).await;
                let claims = claims.inspect_err(|reason| {
                    log_rejected_token(info, request, &reason);
                })?;
                let groups = claims.groups(authorizer.group_rules());
                parts.groups.extend(groups.into_iter().map(Arc::from));
                let context = authorizer.context_for(&claims);
                Ok(AcceptedClient {
                    login: authorizer.login_for(&claims, &context),
                    authorized: Some(context),
                    must_end_with_login: authorizer.always_closes_on_expiry(),
                    fault: claims.unusable_claim_warning(authorizer.group_rules()),
                    ..AcceptedClient::default()
                })
            }
        }
    }
}

/// Calls an external authorizer, and evaluates the policy that it returns.
async fn authorize_externally(
    authorizer: &Authorizer,
    stage: &StageIdentity,
    info: &ConnectionInfo,
    request: RequestMeta,
    parts: &HandshakeParts,
) -> Result<AcceptedClient, ClientRejection> {
    let headers = parts.headers();
    let trace_id = x_ray_id(request.trace);
    let handshake = parts.handshake(&headers, &trace_id);
    let method_arn = stage.connect_arn(&stage.account_id);
    let event = AuthorizerEvent {
        info,
        request,
        method_arn: &method_arn,
        handshake,
        stage_variables: &stage.variables,
    };

    let started = Instant::now();
    let response = call_authorizer(authorizer, &event).await?;

    let context = policy_context(info, parts, request);
    let decision = response.policy.evaluate(INVOKE, &method_arn, &context);
    match decision.rejection_message() {
        None => Ok(AcceptedClient {
            authorized: Some(response.authorized),
            authorizer_latency_ms: Some(started.elapsed().as_millis() as u64),
            has_unknown_expiry: true,
            usage_identifier_key: response.usage_identifier_key,
            ..AcceptedClient::default()
        }),
        Some(message) => {
            let cause = stage.explain_denial(&response.policy, decision);
            Err(ClientRejection { message: message.into(), cause, is_denial: true, ..FORBIDDEN })
        }
    }
}

/// Calls an external authorizer, unless the handshake lacks one of its identity sources.
async fn call_authorizer(
    authorizer: &Authorizer,
    event: &AuthorizerEvent<'_>,
) -> Result<AuthorizerResponse, ClientRejection> {
    let headers = event.handshake.authorizer_headers();
    let query = event.handshake.query_fields();
    let fields = HandshakeFields { event, headers, query };
    if let Some(source) = first_absent(&authorizer.identity_sources, &fields) {
        let reason = Some(format!("the client did not send {source}"));
        return Err(ClientRejection { reason, ..NO_CREDENTIALS });
    }

    authorizer.ask(event).await.map_err(|error| match error {
        AuthorizerError::Unauthorized => {
            ClientRejection { reason: Some(error.to_string()), is_denial: true, ..UNAUTHORIZED }
        }
        AuthorizerError::Failed(error) => {
            let AuthorizerEvent { info, request, .. } = event;
            let api = &info.endpoint.api_id;
            let connection = info.connection;
            let trace = request.trace_id().map(display);
            let request = request.id;
            info!(%api, %connection, %request, trace, %error, "the authorizer failed");
            ClientRejection { reason: Some(error), ..AUTHORIZER_FAILED }
        }
    })
}

fn log_rejected_token(info: &ConnectionInfo, request: RequestMeta, reason: &dyn std::fmt::Display) {
    let api = &info.endpoint.api_id;
    let connection = info.connection;
    let trace = request.trace_id().map(display);
    let request = request.id;
    info!(%api, %connection, %request, trace, %reason, "rejected a client's token");
}

/// Returns the facts about a handshake that the conditions of an IAM policy can test.
fn policy_context<'a>(
    info: &'a ConnectionInfo,
    parts: &'a HandshakeParts,
    request: RequestMeta,
) -> PolicyContext<'a> {
    PolicyContext {
        source_ip: info.source_ip,
        is_secure: parts.is_secure,
        now_ms: request.at_ms,
        user_agent: info.user_agent.as_deref(),
        referer: parts.header("referer"),
    }
}

/// The fields of a handshake in which an authorizer's identity sources are looked up.
struct HandshakeFields<'a> {
    event: &'a AuthorizerEvent<'a>,
    /// The client's headers, and those that the node adds.
    headers: HttpFields<'a>,
    query: HttpFields<'a>,
}

impl IdentityFields for HandshakeFields<'_> {
    fn header(&self, name: &str) -> Option<Cow<'_, str>> {
        self.headers.last_ignoring_case(name).map(Cow::Borrowed)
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
            // The format does not matter, because identity sources only need to be present.
            "requestTime" | "requestTimeEpoch" => request.at_ms.to_string(),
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
