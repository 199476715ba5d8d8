//! Validates authorizers, which decide whether a client may connect.
//!
//! A REQUEST authorizer calls a Lambda function or an HTTP server. A JWT authorizer verifies a
//! token. Either produces a *context*, which is included in the connection's events.
//!
//! The parameter `place` is the authorizer's key path in the configuration, for error messages.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;

use hyper::Uri;
use posthorn_auth::identity_source::IdentitySource;
use posthorn_auth::jwt::GroupRules;
use posthorn_auth::token_source::TokenSource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::access::jwt::{JwtSettings, RawJwt};
use crate::api::integration::{FunctionName, TIMEOUT_DEFAULT, http_uri, timeout};
use crate::api::stage_variables::{substitute, substitute_or_keep};
use crate::api::{ConcurrencyLimits, ParseContext};
use crate::output::schema::Secret;
use crate::parsing::blanks::Blank;
use crate::parsing::error::{Fault, parse_all};
use crate::parsing::values::{Ignored, Limit, Millis};

/// A REQUEST authorizer of one stage, with the stage's variables filled in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuthorizerSettings {
    pub target: AuthorizerTarget,
    /// None means no timeout.
    pub timeout: Option<Duration>,
    /// Values that a request must have. Without them, the client gets 401 and the authorizer is not
    /// called.
    pub identity_sources: Vec<IdentitySource>,
    pub limits: ConcurrencyLimits,
}

/// The backend that a REQUEST authorizer calls.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AuthorizerTarget {
    Lambda(FunctionName),
    /// The server receives the same event in a POST, and replies with the same JSON.
    Http(Uri),
}

/// A JWT authorizer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JwtAuthorizerSettings {
    /// The authorizer's key in its API, such as `authorizers.login`.
    pub name: Box<str>,
    /// Where to look for the token, in this order.
    pub token_sources: Vec<TokenSource>,
    pub jwt: JwtSettings,
    /// Whether a connection is closed when its token expires. With `None`, it is unless a maximum
    /// lifetime ends it.
    pub closes_on_expiry: Option<bool>,
    /// The rules for the groups that a connection is in from the start.
    pub groups: Box<GroupRules>,
    /// The claims that the context keeps. `None` keeps all.
    pub kept_claims: Option<Vec<String>>,
}

impl JwtAuthorizerSettings {
    /// Whether the context includes the top-level claim `name`. `sub`, a `user_claim` that is not a
    /// path, and Posthorn's own claims are always included.
    pub fn keeps(&self, name: &str) -> bool {
        // A path in `kept_claims`, such as `realm.roles`, keeps the whole claim `realm`.
        let is_within_claim = |path: &String| {
            path.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
        };
        let is_user = name == "sub" || Some(name) == self.jwt.rules.user_claim.as_deref();
        is_user
            || name.starts_with("posthorn")
            || self.kept_claims.as_ref().is_none_or(|kept| kept.iter().any(is_within_claim))
    }
}

/// A validated authorizer of either type.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ValidatedAuthorizer {
    Request(AuthorizerSettings),
    Jwt(JwtAuthorizerSettings),
}

/// An authorizer by its ID.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RawAuthorizer {
    /// A name. It has no effect.
    #[schemars(extend("x-blank" = Blank::Allowed))]
    name: Option<String>,
    /// The type of the authorizer. Default: `JWT` with a `jwt_configuration`, or else `REQUEST`.
    authorizer_type: Option<AuthorizerType>,
    /// REQUEST only: an `http` or `https` URL, or a Lambda function's name or ARN.
    #[schemars(extend("x-secret" = Secret::Address))]
    authorizer_uri: Option<String>,
    /// Has no effect: nodes assume no role, but sign calls with the credentials of their
    /// environment.
    authorizer_credentials_arn: Option<Ignored>,
    /// Has no effect, as at API Gateway.
    identity_validation_expression: Option<Ignored>,
    /// A REQUEST authorizer is called only if all listed values are present. It supports
    /// `route.request.header|querystring.NAME`, `context.NAME` and `stageVariables.NAME`. A JWT
    /// authorizer looks for the token in the listed places:
    /// `route.request.header|querystring|subprotocol|cookie.NAME`. Its default is the header
    /// `Authorization`.
    #[serde(default)]
    pub(super) identity_source: Vec<String>,
    /// REQUEST only: timeout of a call, at least 50, or `none`.
    #[schemars(extend("default" = TIMEOUT_DEFAULT.as_millis()))]
    timeout_in_millis: Option<Limit<Millis>>,
    /// JWT only: the issuer, and rules for its tokens. Its strings may contain stage variables.
    jwt_configuration: Option<RawJwt>,
    /// JWT only: a token must have one of these scopes. Use it instead of the route's setting, if
    /// the route's authorizers differ.
    #[serde(default)]
    authorization_scopes: Vec<String>,
    /// JWT only: whether to close a connection, with 1008, when its token expires. Default: true
    /// for hub clients, and for other connections that have no maximum lifetime.
    #[schemars(extend("x-blank" = Blank::Unsafe("connections would outlive their tokens")))]
    close_when_token_expires: Option<bool>,
    /// JWT only: a claim with the names of groups that the connection joins, such as
    /// `cognito:groups` or `realm_access.roles`.
    groups_claim: Option<String>,
    /// JWT only: the values besides `true` that grant a group, if a claim is [an
    /// object](spec/credentials.md#groups-in-an-object) with groups as its keys.
    #[serde(default)]
    group_values: Vec<String>,
    /// JWT only: the claims that become the authorizer's context, which every node stores for every
    /// connection. `sub`, a `user_claim` that is not a path, and claims that begin with `posthorn`
    /// are always kept. A path such as `realm.roles` keeps all of `realm`. Default: all.
    kept_claims: Option<Vec<String>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
enum AuthorizerType {
    /// A Lambda function or an HTTP server decides.
    Request,
    /// The node verifies a JSON Web Token. API Gateway does not support this type for WebSocket
    /// APIs.
    Jwt,
}

impl RawAuthorizer {
    pub(super) fn is_jwt(&self) -> bool {
        self.kind() == AuthorizerType::Jwt
    }

    /// Returns the type that is set, or else the one that the other settings imply.
    fn kind(&self) -> AuthorizerType {
        match self.authorizer_type {
            Some(kind) => kind,
            None if self.jwt_configuration.is_some() => AuthorizerType::Jwt,
            None => AuthorizerType::Request,
        }
    }

    /// Validates the authorizer for a stage with these `variables`. `scopes` are those that the
    /// route requires.
    pub(super) fn validate(
        &self,
        place: &str,
        variables: &BTreeMap<String, String>,
        scopes: &[String],
        context: &ParseContext<'_>,
    ) -> Result<ValidatedAuthorizer, Fault> {
        let fault = |key: &str, message: &str| Err(Fault::new(format!("{place}.{key}"), message));
        match (self.kind(), &self.authorizer_uri, &self.jwt_configuration) {
            (AuthorizerType::Request, _, Some(_)) => {
                fault("jwt_configuration", "is only valid with authorizer_type JWT: remove it")
            }
            (AuthorizerType::Request, None, None) => {
                fault("authorizer_uri", "is required for authorizer_type REQUEST")
            }
            (AuthorizerType::Request, Some(uri), None) => self
                .validate_request(place, uri, variables, context)
                .map(ValidatedAuthorizer::Request),
            (AuthorizerType::Jwt, Some(_), _) => {
                fault("authorizer_uri", "is only valid with authorizer_type REQUEST: remove it")
            }
            (AuthorizerType::Jwt, None, None) => {
                fault("jwt_configuration", "is required for authorizer_type JWT")
            }
            (AuthorizerType::Jwt, None, Some(jwt)) => self
                .validate_jwt(place, jwt, variables, scopes, context)
                .map(ValidatedAuthorizer::Jwt),
        }
    }

    /// Validates a REQUEST authorizer. `raw_uri` is its `authorizer_uri`, which may contain stage
    /// variables.
    fn validate_request(
        &self,
        place: &str,
        raw_uri: &str,
        variables: &BTreeMap<String, String>,
        context: &ParseContext<'_>,
    ) -> Result<AuthorizerSettings, Fault> {
        let jwt_settings = [
            ("authorization_scopes", !self.authorization_scopes.is_empty()),
            ("close_when_token_expires", self.close_when_token_expires.is_some()),
            ("kept_claims", self.kept_claims.is_some()),
            ("groups_claim", self.groups_claim.is_some()),
            ("group_values", !self.group_values.is_empty()),
        ];
        if let Some((name, _)) = jwt_settings.into_iter().find(|(_, is_set)| *is_set) {
            let key = format!("{place}.{name}");
            return Err(Fault::new(key, "is only valid with authorizer_type JWT"));
        }

        let key = format!("{place}.authorizer_uri");
        let fault = |message: &str| Fault::new(&*key, message);
        let uri = substitute(raw_uri, variables).map_err(|error| fault(&error.to_string()))?;
        let target = match FunctionName::parse(&uri) {
            Some(function) => AuthorizerTarget::Lambda(function),
            None => AuthorizerTarget::Http(http_uri(&uri).map_err(fault)?),
        };
        match &target {
            AuthorizerTarget::Lambda(name) => context.rights.check_function(&key, name.as_str())?,
            AuthorizerTarget::Http(uri) => context.rights.check_backend(&key, uri)?,
        }

        let limits = context.call_limits;
        let timeout = timeout(place, self.timeout_in_millis.as_ref())?;
        Ok(AuthorizerSettings { target, timeout, limits, identity_sources: self.sources(place)? })
    }

    /// Validates a JWT authorizer whose `jwt_configuration` is `jwt`.
    fn validate_jwt(
        &self,
        place: &str,
        jwt: &RawJwt,
        variables: &BTreeMap<String, String>,
        scopes: &[String],
        context: &ParseContext<'_>,
    ) -> Result<JwtAuthorizerSettings, Fault> {
        if self.timeout_in_millis.is_some() {
            let message = "is only valid with authorizer_type REQUEST: remove it";
            return Err(Fault::new(format!("{place}.timeout_in_millis"), message));
        }
        if !scopes.is_empty() && !self.authorization_scopes.is_empty() {
            let message = "is also set on the route $connect: remove one of them";
            return Err(Fault::new(format!("{place}.authorization_scopes"), message));
        }

        let token_sources = if self.identity_source.is_empty() {
            parse_all(place, &["route.request.header.Authorization".to_owned()])?
        } else {
            self.sources(place)?
        };
        let scopes = scopes.iter().chain(&self.authorization_scopes);
        let scopes = scopes.map(|scope| scope.as_str().into()).collect();
        let name = place.into();
        let place = format!("{place}.jwt_configuration");
        let filled = jwt.for_stage(&place, variables)?;
        let validated = filled.validate(&place, context.rights, scopes, &context.findings);
        // A variable that the stage lacks makes a URL or a file name invalid, so report the cause.
        let jwt =
            validated.map_err(|fault| jwt.unknown_variable(&place, variables).unwrap_or(fault))?;
        Ok(JwtAuthorizerSettings {
            name,
            token_sources,
            jwt,
            closes_on_expiry: self.close_when_token_expires,
            groups: Box::new(GroupRules {
                claim: self.groups_claim.as_ref().map(|claim| substitute_or_keep(claim, variables)),
                values: self.group_values.clone(),
            }),
            kept_claims: self.kept_claims.clone(),
        })
    }

    /// Parses `identity_source`, whose syntax depends on the authorizer's type.
    fn sources<S>(&self, place: &str) -> Result<Vec<S>, Fault>
    where
        S: FromStr<Err: std::fmt::Display>,
    {
        parse_all(&format!("{place}.identity_source"), &self.identity_source)
    }
}
