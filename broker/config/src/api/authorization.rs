//! Validates how the route `$connect` authorizes clients: its authorization type, and the
//! authorizers that it names.

use std::collections::BTreeMap;

use posthorn_api_gateway::route::table::RouteKey;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::api::authorizer::{
    AuthorizerSettings, JwtAuthorizerSettings, RawAuthorizer, ValidatedAuthorizer,
};
use crate::api::unreachable::resembled_route;
use crate::api::{HubAuthorization, ParseContext, RawApi, RawRoute};
use crate::parsing::error::Fault;
use crate::parsing::findings::ScopedFindings;

/// The authorization of `$connect`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Authorization {
    /// Every client may connect.
    #[default]
    None,
    /// A Lambda function or an HTTP server decides.
    Custom(AuthorizerSettings),
    /// The client signs the handshake.
    Iam,
    /// The client sends a JSON Web Token.
    Jwt(JwtAuthorizerSettings),
    /// One of these must accept the client. They are tried in this order.
    Any(Vec<Authorization>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(super) enum AuthorizationType {
    /// Every client may connect.
    None,
    /// Clients sign the handshake with Signature Version 4.
    AwsIam,
    /// An authorizer of the type REQUEST decides.
    Custom,
    /// Clients send a JSON Web Token, which an authorizer of the type JWT verifies.
    Jwt,
    /// One of several authorizers accepts the client. API Gateway does not support this type.
    Any,
}

impl RawApi {
    /// Returns the authorization of `$connect` for a stage with these `variables`, or `None` if an
    /// authorizer that it names is unknown or invalid. Also validates the authorizers that are not
    /// used.
    pub(super) fn authorization(
        &self,
        variables: &BTreeMap<String, String>,
        context: &ParseContext<'_>,
    ) -> Option<Authorization> {
        let findings = &context.findings;
        for (key, route) in &self.routes {
            findings.ok_or_report(route.check_authorization(key, self));
        }

        let connect = self.routes.get(RouteKey::CONNECT);
        let scopes = connect.map_or(&[][..], |connect| &connect.authorization_scopes);
        let validated = self.authorizers.iter().map(|(id, raw)| {
            let validated = raw.validate(&format!("authorizers.{id}"), variables, scopes, context);
            (&**id, findings.ok_or_report(validated))
        });
        let validated: BTreeMap<_, _> = validated.collect();
        self.warn_of_unused_authorizers(&context.findings);

        let Some(connect) = connect else { return Some(Authorization::None) };
        let kind = connect.kind(self);
        let find = |key: &str, id: &str| {
            findings.ok_or_report(find_authorizer(kind, key, id, &validated)).flatten()
        };
        match (kind, &connect.authorizer_id) {
            (AuthorizationType::AwsIam, _) => Some(Authorization::Iam),
            (AuthorizationType::Any, _) => {
                let ids = connect.authorizer_ids.iter().enumerate();
                let alternatives =
                    ids.map(|(index, id)| find(&format!("authorizer_ids[{index}]"), id));
                let alternatives: Vec<_> = alternatives.collect::<Option<_>>()?;
                warn_of_shared_user_ids(&alternatives, findings);
                Some(Authorization::Any(alternatives))
            }
            // `check_authorization` has already reported a CUSTOM or JWT without an authorizer.
            (AuthorizationType::None, _) | (_, None) => Some(Authorization::None),
            (AuthorizationType::Custom | AuthorizationType::Jwt, Some(id)) => {
                find("authorizer_id", id)
            }
        }
    }

    /// Fails if the API seems meant to check its clients, but accepts all of them without saying
    /// so.
    pub(super) fn check_open_connect(&self) -> Result<(), Fault> {
        let connect = self.routes.get(RouteKey::CONNECT);
        if connect
            .is_some_and(|route| route.authorization_type.is_some() || route.is_authorized(self))
        {
            return Ok(());
        }

        let has_check = connect
            .is_some_and(|route| route.target.is_some() || route.api_key_required == Some(true));
        if !has_check && let Some(key) = self.routes.keys().find(|key| resembles_connect(key)) {
            let message = "is an ordinary route for messages, so it checks no client: write $connect. \
                If you mean this key, add the route `$connect: { authorization_type: NONE }`";
            return Err(Fault::new(format!("routes.{key}"), message));
        }
        if !self.authorizers.is_empty() {
            let message = "has no value, so every client could connect: name one of the API's \
                authorizers, or set `authorization_type: NONE`";
            return Err(Fault::new("routes.$connect.authorizer_id", message));
        }

        let mut hubs = self.stages.values().map(|stage| stage.hub_authorization);
        let needs_check = hubs.any(|kind| kind == Some(HubAuthorization::Stage))
            || connect.is_some_and(|route| route.request_parameters.is_empty());
        if needs_check && !has_check {
            let message = "has no target and no authorizer, so every client could connect: add \
                one of them, or set `authorization_type: NONE`";
            return Err(Fault::new("routes.$connect", message));
        }
        Ok(())
    }

    /// Warns of authorizers that `$connect` does not name beside others.
    fn warn_of_unused_authorizers(&self, findings: &ScopedFindings<'_>) {
        let connect = self.routes.get(RouteKey::CONNECT);
        let used: Vec<&str> = connect
            .into_iter()
            .flat_map(|route| route.authorizer_id.iter().chain(&route.authorizer_ids))
            .map(String::as_str)
            .collect();
        for id in self.authorizers.keys().filter(|id| !used.is_empty() && !used.contains(&&***id)) {
            let message = "checks no client: name it in the authorizer_id of the route $connect, or remove it";
            findings.warn(Fault::new(format!("authorizers.{id}"), message));
        }
    }
}

/// Warns if the same `sub` of two issuers would be one user, and the API does not say that this is
/// meant. Only its author can know whether the issuers share their users.
fn warn_of_shared_user_ids(alternatives: &[Authorization], findings: &ScopedFindings<'_>) {
    let mut issuers = alternatives.iter().filter_map(|alternative| match alternative {
        Authorization::Jwt(login) if login.jwt.rules.user_claim.is_none() => {
            Some(&login.jwt.rules.issuer)
        }
        _ => None,
    });
    let first = issuers.next();
    if issuers.any(|other| Some(other) != first) {
        let message = "has several issuers, and clients with the same `sub` get each other's \
            private messages: set each `user_claim` to a claim that is unique among all issuers. \
            That may be `sub`";
        findings.warn(Fault::new("routes.$connect.authorizer_ids", message));
    }
}

/// Whether the key of an ordinary route, such as `connect` or `onConnect`, looks like `$connect`.
pub(crate) fn resembles_connect(key: &str) -> bool {
    resembled_route(key) == Some(RouteKey::CONNECT)
}

/// Looks up the authorizer `id`, and checks that it fits the route's authorization type. `key` is
/// the route's setting that names it.
///
/// `validated` has `None` for each authorizer whose definition has errors. For such an authorizer,
/// the function returns `Ok(None)`, because the errors are already reported.
fn find_authorizer(
    kind: AuthorizationType,
    key: &str,
    id: &str,
    validated: &BTreeMap<&str, Option<ValidatedAuthorizer>>,
) -> Result<Option<Authorization>, Fault> {
    let is_any = kind == AuthorizationType::Any;
    let message = match (kind, validated.get(id)) {
        (_, Some(None)) => return Ok(None),
        (_, Some(Some(ValidatedAuthorizer::Request(settings))))
            if is_any || kind == AuthorizationType::Custom =>
        {
            return Ok(Some(Authorization::Custom(settings.clone())));
        }
        (_, Some(Some(ValidatedAuthorizer::Jwt(settings))))
            if is_any || kind == AuthorizationType::Jwt =>
        {
            return Ok(Some(Authorization::Jwt(settings.clone())));
        }
        // The remaining cases are errors.
        (_, None) => {
            format!("unknown authorizer `{id}`: add it to authorizers, or correct the ID")
        }
        (_, Some(Some(ValidatedAuthorizer::Request(_)))) => {
            format!("authorizer `{id}` has the type REQUEST: it needs authorization_type CUSTOM")
        }
        (_, Some(Some(ValidatedAuthorizer::Jwt(_)))) => {
            format!("authorizer `{id}` has the type JWT: it needs authorization_type JWT")
        }
    };
    Err(Fault::new(format!("routes.$connect.{key}"), message))
}

impl RawRoute {
    /// Whether the route has an authorizer, or needs a signature.
    pub(super) fn is_authorized(&self, api: &RawApi) -> bool {
        self.kind(api) != AuthorizationType::None
    }

    /// Returns the authorization type that is set, or else the one that the route's authorizers
    /// imply.
    fn kind(&self, api: &RawApi) -> AuthorizationType {
        let is_jwt = |id: &str| api.authorizers.get(id).is_some_and(RawAuthorizer::is_jwt);
        self.authorization_type.unwrap_or(match &self.authorizer_id {
            Some(id) if is_jwt(id) => AuthorizationType::Jwt,
            Some(_) => AuthorizationType::Custom,
            None if self.authorizer_ids.is_empty() => AuthorizationType::None,
            None => AuthorizationType::Any,
        })
    }

    /// Checks that the authorization settings of the route `key` fit each other and the route.
    fn check_authorization(&self, key: &str, api: &RawApi) -> Result<(), Fault> {
        let kind = self.kind(api);
        let key_path = |name: &str| format!("routes.{key}.{name}");
        let needs_authorizer = matches!(kind, AuthorizationType::Custom | AuthorizationType::Jwt);
        if kind != AuthorizationType::None && key != RouteKey::CONNECT {
            // Report the setting that has caused this type.
            let implied_by = if needs_authorizer { "authorizer_id" } else { "authorizer_ids" };
            let message = "is only supported on $connect: remove it from this route";
            let setting =
                if self.authorization_type.is_some() { "authorization_type" } else { implied_by };
            return Err(Fault::new(key_path(setting), message));
        }

        if needs_authorizer && self.authorizer_id.is_none() {
            let message = "CUSTOM and JWT require an authorizer_id: add it to this route";
            return Err(Fault::new(key_path("authorization_type"), message));
        }
        if self.authorizer_id.is_some() && !needs_authorizer {
            let message = "requires authorization_type CUSTOM or JWT: set it, or remove this key";
            return Err(Fault::new(key_path("authorizer_id"), message));
        }

        let is_any = kind == AuthorizationType::Any;
        if !self.authorizer_ids.is_empty() && !is_any {
            let message = "requires authorization_type ANY: set it, or remove this key";
            return Err(Fault::new(key_path("authorizer_ids"), message));
        }
        if is_any && self.authorizer_ids.is_empty() {
            let message = "ANY requires authorizer_ids: add them to this route";
            return Err(Fault::new(key_path("authorization_type"), message));
        }

        let has_scopes = !self.authorization_scopes.is_empty();
        // An unknown authorizer has an error of its own.
        let may_be_jwt = |id: &String| api.authorizers.get(&**id).is_none_or(RawAuthorizer::is_jwt);
        let checks_scopes = kind == AuthorizationType::Jwt
            || (is_any && self.authorizer_ids.iter().all(may_be_jwt));
        if has_scopes && !checks_scopes {
            let message = "requires that the route has only authorizers of the type JWT, because \
                no others check scopes: move this key to a JWT authorizer, or remove it";
            return Err(Fault::new(key_path("authorization_scopes"), message));
        }
        Ok(())
    }
}
