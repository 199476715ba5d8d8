//! API definitions. Their keys are those of API Gateway's `apigatewayv2`, in snake case.
//!
//! An API has routes, *integrations* (the backends of the routes), authorizers and *stages*. A
//! stage is one instance of the API, such as `chat/prod`, with its own variables and limits.
//! Clients connect at the stage's URL, or at its *hub* (an endpoint for client libraries that speak
//! Web PubSub's protocols).
//!
//! The `Raw` types mirror the YAML as it is written. `Api::validate` converts them into the types
//! that a node serves. Integrations and authorizers are validated once for each stage, because
//! their addresses can contain stage variables. A `place` is the key path of an item, such as
//! `routes.$connect`, for error messages.

mod access_log;
mod ambiguities;
pub(crate) mod api_file;
mod authorization;
mod authorizer;
mod client_kinds;
pub(crate) mod domain;
pub(crate) mod duplicate_stages;
mod integration;
mod limits;
mod mapping;
mod mock;
mod model;
pub(crate) mod reference;
mod secret_headers;
mod shared_parts;
mod signing;
pub(crate) mod stage_variables;
#[cfg(test)]
mod tests;
pub(crate) mod topics;
mod unreachable;

use std::collections::BTreeMap;
use std::num::{NonZeroU16, NonZeroU64};
use std::sync::{Arc, OnceLock};

use posthorn_api_gateway::address::DEFAULT_STAGE;
use posthorn_api_gateway::mapping::required_parameters::RequiredParameters;
use posthorn_api_gateway::mapping::templates::unescaped;
use posthorn_api_gateway::model::{Model, RequestModels};
use posthorn_api_gateway::route::expression::{Expression, ExpressionPurpose};
use posthorn_api_gateway::route::table::RouteKey;
use posthorn_auth::origin::OriginRules;
use posthorn_auth::throttle::Throttle;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::access::throttling::RawThrottle;
pub use crate::api::access_log::AccessLogSettings;
use crate::api::access_log::RawAccessLog;
pub(crate) use crate::api::ambiguities::Ambiguities;
pub use crate::api::authorization::Authorization;
use crate::api::authorization::AuthorizationType;
pub(crate) use crate::api::authorization::resembles_connect;
use crate::api::authorizer::RawAuthorizer;
pub use crate::api::authorizer::{AuthorizerSettings, AuthorizerTarget, JwtAuthorizerSettings};
pub use crate::api::client_kinds::{
    ClientKind, HUB_STAGE, HubAuthorization, short_hub_of, stage_paths,
};
use crate::api::integration::RawIntegration;
pub(super) use crate::api::integration::http_uri;
pub use crate::api::integration::{
    ConcurrencyLimits, CustomBackend, FunctionName, HttpAddress, HttpFormat, IntegrationKind,
    IntegrationSettings, MockResponse,
};
pub use crate::api::limits::ApiKeySource;
use crate::api::limits::RawRouteSettings;
use crate::api::model::RawModel;
pub(super) use crate::api::model::read as read_schema;
use crate::api::shared_parts::Mappings;
pub(super) use crate::api::shared_parts::SharedParts;
pub use crate::api::topics::TopicRules;
use crate::api::topics::{Cells, RawHistory};
use crate::deployed::rights::DefinitionRights;
use crate::parsing::blanks::Blank;
use crate::parsing::error::{Fault, parse_all};
use crate::parsing::findings::ScopedFindings;
use crate::parsing::values::{Ignored, Limit, is_name};

/// A validated API.
#[derive(Debug, Clone)]
pub struct Api {
    pub id: Arc<str>,
    /// If true, clients can reach the API only at its custom domain names.
    pub disable_execute_api_endpoint: bool,
    /// The bytes of each node's memory for histories that are reserved for this API.
    pub history_bytes_max: Option<u64>,
    pub route_selection_expression: Expression,
    pub routes: BTreeMap<RouteKey, RouteSettings>,
    pub stages: BTreeMap<Arc<str>, StageSettings>,
    pub(crate) ambiguities: Ambiguities,
}

/// A validated route.
#[derive(Debug, Clone)]
pub struct RouteSettings {
    /// The key of one of the API's integrations.
    pub integration: Arc<str>,
    /// Whether the client receives the integration's reply.
    pub is_two_way: bool,
    /// Models that messages must match.
    pub request_models: Option<RequestModels>,
    /// Parameters that a handshake must have. For `$connect` only.
    pub required_parameters: Option<RequiredParameters>,
    /// Whether a client's messages on this route are handled concurrently with its other messages.
    pub is_concurrent: bool,
}

/// A validated stage.
#[derive(Debug, Clone)]
pub struct StageSettings {
    /// The stage variables.
    pub variables: BTreeMap<String, String>,
    /// The API's integrations by ID, with this stage's variables filled in.
    pub integrations: BTreeMap<Arc<str>, IntegrationSettings>,
    /// The kinds of client that the stage lists. `None` means the default: plain and hub clients.
    clients: Option<Vec<ClientKind>>,
    pub hub_authorization: HubAuthorization,
    /// How clients are authorized to connect.
    pub authorization: Authorization,
    pub allowed_origins: Option<OriginRules>,
    /// Maximum number of connections at one node. Further ones are rejected with 429. None means no
    /// limit.
    pub connections_max: Option<u64>,
    /// Maximum number of open connections of one user, at all nodes. None means no limit.
    pub connections_per_user_max: Option<NonZeroU64>,
    /// Number of nodes that hold each connection that a client can resume. With 2, a second node
    /// keeps a copy, and takes over if the first node fails.
    pub connection_copies: u8,
    /// Which groups and users have a message history or a list of online users, and whether
    /// backends' calls also reach other linked clusters (*cells*).
    pub topics: TopicRules,
    /// Multiplies the limits on the work (in *steps*) that templates, models and selections may do
    /// for one message. The node may allow less.
    pub step_limit_factor: NonZeroU16,
    /// Where to find the client's API key. None if no key is required.
    pub api_key: Option<ApiKeySource>,
    /// Throttles of the routes that have one. `$connect` may have one without being a route.
    pub throttles: BTreeMap<RouteKey, Throttle>,
    /// Throttle of the requests of hub clients that have no route.
    pub group_throttle: Option<Throttle>,
    /// Throttle of all messages and requests of one connection.
    pub connection_throttle: Option<Throttle>,
    /// Throttle of all messages and requests of one user's connections, at each node.
    pub user_throttle: Option<Throttle>,
    pub binary_messages: BinaryMessages,
    pub access_log: Option<AccessLogSettings>,
}

/// How to treat a client's binary messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum BinaryMessages {
    /// Send them to `$default`, or to the route of a static expression. Events contain them in
    /// base64.
    #[default]
    Accept,
    /// Close the connection with 1003, like API Gateway.
    Refuse,
}

/// The context in which a definition is validated.
#[derive(Debug, Clone, Copy)]
pub(super) struct ParseContext<'a> {
    /// The files and backends that the definition may use.
    pub(super) rights: DefinitionRights<'a>,
    /// The memory for each compiled pattern of a model.
    pub(super) pattern_bytes_max: usize,
    /// The default limits of integrations and authorizers.
    pub(super) call_limits: ConcurrencyLimits,
    /// The compiled models and mappings, which all stages of the API share. They are compiled on
    /// first use. For an API that is deployed to the running cluster, the validation of another
    /// stage may already have filled them.
    pub(super) shared: &'a OnceLock<SharedParts>,
    /// Collects the errors and warnings of this API.
    pub(super) findings: ScopedFindings<'a>,
}

/// An API by its ID: 1 to 128 characters of A-Z, a-z, 0-9, `-` and `_`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RawApi {
    /// A name. It has no effect.
    #[schemars(extend("x-blank" = Blank::Allowed))]
    name: Option<String>,
    /// A description. It has no effect.
    #[schemars(extend("x-blank" = Blank::Allowed))]
    description: Option<String>,
    /// Tags. They have no effect.
    #[serde(default)]
    #[schemars(extend("x-blank" = Blank::AllowedInValues))]
    tags: BTreeMap<String, String>,
    /// A version. It has no effect.
    #[schemars(extend("x-blank" = Blank::Allowed))]
    version: Option<String>,
    /// Always `WEBSOCKET`.
    protocol_type: Option<ProtocolType>,
    /// Has no effect: nodes listen at `edge.listen`.
    ip_address_type: Option<Ignored>,
    /// Serve the API only at its custom domain names: not at its `execute-api` host, and not at the
    /// names of its stages on other hosts.
    #[serde(default)]
    disable_execute_api_endpoint: bool,
    /// Selects the route of a message: `$request.body.action`, or a string with several values,
    /// such as `${request.body.a}/${request.body.b}`.
    #[serde(default = "default_route_selection_expression")]
    route_selection_expression: String,
    /// Where to find a client's API key: `$request.header.x-api-key` (the default) or
    /// `$context.authorizer.usageIdentifierKey`.
    api_key_selection_expression: Option<String>,
    /// Routes by key: `$connect`, `$disconnect`, `$default`, `$mayJoin`, `$connected`, `$joined`,
    /// `$left`, and values of `route_selection_expression`.
    #[serde(default)]
    routes: BTreeMap<String, RawRoute>,
    /// The backends of the routes, by ID.
    #[serde(default)]
    integrations: BTreeMap<Arc<str>, RawIntegration>,
    /// Authorizers, which decide whether a client may connect, by ID.
    #[serde(default)]
    authorizers: BTreeMap<Arc<str>, RawAuthorizer>,
    /// JSON Schemas for messages, by name.
    #[serde(default)]
    models: BTreeMap<String, RawModel>,
    /// Accept models whose schema is invalid. No message matches such a model.
    #[serde(default)]
    disable_schema_validation: bool,
    /// Bytes of each node's `history.bytes_max` that are reserved for this API, at least 65536. Its
    /// histories get no more, and other APIs cannot take them. Default: the API shares the
    /// unreserved memory with all APIs that lack this setting.
    history_bytes_max: Option<u64>,
    /// Stages by name. Each has its own variables and limits.
    stages: BTreeMap<Arc<str>, RawStage>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
enum ProtocolType {
    /// An API for WebSockets.
    Websocket,
}

/// A route by its key.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct RawRoute {
    /// `integrations/{integration_id}`. Without it, `$connect` accepts every authorized client, and
    /// `$disconnect` calls no backend. It is required for other routes.
    #[schemars(extend("x-blank" = Blank::UnsafeInConnect("no backend could reject a client")))]
    target: Option<String>,
    /// A name for the operation. It has no effect.
    #[schemars(extend("x-blank" = Blank::Allowed))]
    operation_name: Option<String>,
    /// `$default` makes the route two-way: the client receives the integration's reply. No other
    /// value is valid.
    route_response_selection_expression: Option<String>,
    /// The key `$default` makes the route two-way. No other key is valid.
    #[serde(default)]
    route_responses: BTreeMap<String, RawRouteResponse>,
    /// `$connect` only: parameters of the handshake, `route.request.querystring|header.NAME`, and
    /// whether each is required. Other parameters can be mapped, too.
    #[serde(default)]
    request_parameters: BTreeMap<String, RawParameter>,
    /// Names of models by the value of `model_selection_expression`. `$default` is used for other
    /// values.
    #[serde(default)]
    request_models: BTreeMap<Box<str>, String>,
    /// Selects the model that a message must match. The syntax is that of
    /// `route_selection_expression`.
    model_selection_expression: Option<String>,
    /// Handle messages of this route concurrently with earlier messages of the same client. They
    /// may overtake each other. By default, each message waits until the backend has responded to
    /// the earlier messages, unless a `mock_response` handles it. API Gateway guarantees no order.
    concurrent: Option<bool>,
    /// `$connect` only: how clients are authorized. Default: as `authorizer_id` or `authorizer_ids`
    /// imply, or else `NONE`. An API with `authorizers` must name one, or set this to `NONE`.
    authorization_type: Option<AuthorizationType>,
    /// ID of one of the API's authorizers, for the types CUSTOM and JWT.
    authorizer_id: Option<String>,
    /// IDs of authorizers, for the type ANY. They are tried in this order, until one accepts the
    /// client.
    #[serde(default)]
    authorizer_ids: Vec<String>,
    /// `$connect` only, if all its authorizers are JWT: a token must have one of these scopes.
    #[serde(default)]
    authorization_scopes: Vec<String>,
    /// `$connect` only: clients need an API key whose usage plan includes the stage.
    #[schemars(extend("x-blank" = Blank::UnsafeInConnect("clients would need no API key")))]
    api_key_required: Option<bool>,
}

/// The client receives the integration's reply unchanged.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct RawRouteResponse {
    /// Has no effect: replies are not validated.
    model_selection_expression: Option<Ignored>,
    /// Has no effect: replies are not validated.
    response_models: Option<Ignored>,
    /// Has no effect: messages have no headers.
    response_parameters: Option<Ignored>,
}

/// A parameter of the handshake.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct RawParameter {
    /// Whether a handshake without the parameter is rejected with 400.
    #[serde(default)]
    required: bool,
}

/// A stage by its name: `$default`, or 1 to 128 characters of A-Z, a-z, 0-9, `-` and `_`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct RawStage {
    /// A description. It has no effect.
    #[schemars(extend("x-blank" = Blank::Allowed))]
    description: Option<String>,
    /// Tags. They have no effect.
    #[serde(default)]
    #[schemars(extend("x-blank" = Blank::AllowedInValues))]
    tags: BTreeMap<String, String>,
    /// Has no effect, as at API Gateway.
    access_policy_id: Option<Ignored>,
    /// Has no effect: nodes use definitions as soon as their file changes.
    auto_deploy: Option<Ignored>,
    /// Has no effect: `integrations.cert_file` has the certificate for backends.
    client_certificate_id: Option<Ignored>,
    /// Has no effect: nodes use definitions as soon as their file changes.
    deployment_id: Option<Ignored>,
    /// Values of `$stageVariables` in templates, and of `${stageVariables.name}` in
    /// `integration_uri`, `authorizer_uri`, and an authorizer's `jwt_configuration` and
    /// `groups_claim`. In any other setting, a variable is an error.
    #[serde(default)]
    #[schemars(extend("x-blank" = Blank::AllowedInValues))]
    stage_variables: BTreeMap<String, String>,
    /// The kinds of client that may connect: `plain` and `sse` at the stage's URL, and `hub` at the
    /// hub's URL with a token. Other clients get 403. Default: `plain` and `hub`. It is required if
    /// the hub has an access key.
    #[schemars(extend("x-blank" = Blank::Unsafe("plain clients could connect")))]
    clients: Option<Vec<ClientKind>>,
    /// How clients at the hub's URL are authorized. It is required if `$connect` has an
    /// authorization, and the stage has hub clients.
    #[schemars(extend("default" = "hub_key"))]
    hub_authorization: Option<HubAuthorization>,
    /// Origins of web pages that may connect. Each is an origin (`https://chat.example.com`),
    /// optionally with `*` for all subdomains (`https://*.example.com`) or all ports
    /// (`http://localhost:*`), or `null`, or `*`. Default: all. Clients other than browsers are
    /// accepted if they send no `Origin` header. Pages of other hosts can use cookies only if an
    /// entry other than `*` names their origin.
    #[schemars(extend("x-blank" = Blank::Unsafe("every web page could connect")))]
    allowed_origins: Option<Vec<String>>,
    /// Maximum number of connections to this stage at one node, including handshakes. Further ones
    /// are rejected with 429. API Gateway has no such limit.
    #[serde(default = "no_limit")]
    connections_max: Limit<u64>,
    /// Maximum number of open connections of one user to this stage, in the whole cluster. A
    /// further one is accepted, and the user's oldest
    /// [is closed with 4429](security.md#limit-connections-per-user).
    #[serde(default = "no_limit")]
    connections_per_user_max: Limit<u64>,
    /// Number of nodes that hold each connection of a reliable client: 1 or 2. With 2, a second
    /// node keeps a standby copy, so the client can resume there if its own node fails. A message
    /// for the client is then accepted once both nodes have it. Default: 1.
    #[schemars(range(min = 1, max = 2))]
    connection_copies: Option<u8>,
    /// The [cells](cells.md#groups-and-users) that calls for a group, a user or the stage apply
    /// to: `own` for only the cell that receives the call, or `all`.
    #[serde(default)]
    cells: Cells,
    /// The groups and users that have a history. The first entry that matches applies.
    #[serde(default)]
    history: Vec<RawHistory>,
    /// Patterns, as in `history`, for groups whose members are told which users are online.
    #[serde(default)]
    presence: Vec<String>,
    /// Patterns for groups whose members are listed as online, but get no list themselves. A client
    /// gets the list only if the response to `$mayJoin` makes it an observer. This setting takes
    /// precedence over `presence`.
    #[serde(default)]
    observed_presence: Vec<String>,
    /// Up to 10 names of tags or claims, such as `name`. Presence lists show their values for each
    /// user.
    #[serde(default)]
    presence_data: Vec<String>,
    /// Multiplies the [steps](limits.md#limits-for-one-message) that templates, models and
    /// selections may take for one message. Nodes use at most their `edge.step_limit_factor_max`.
    /// Default: 1.
    step_limit_factor: Option<NonZeroU16>,
    /// How to treat clients' binary messages.
    #[serde(default)]
    binary_messages: BinaryMessages,
    /// Rate limit of every route at each node: of handshakes for `$connect`, and of messages for
    /// other routes. All group requests of hub clients share one limit, as if they were one more
    /// route.
    #[serde(default)]
    default_route_settings: RawRouteSettings,
    /// Rate limits of single routes, by route key. Missing values are taken from
    /// `default_route_settings`.
    #[serde(default)]
    route_settings: BTreeMap<String, RawRouteSettings>,
    /// Rate limit for all messages and requests of one connection. Default: none.
    #[serde(default)]
    connection_throttle: RawThrottle,
    /// Rate limit for all messages and requests of one user's connections, at each node. Default:
    /// none.
    #[serde(default)]
    user_throttle: RawThrottle,
    /// The access log, with a line for each handshake, message, end of a connection and
    /// `@connections` call. Default: none.
    access_log_settings: Option<RawAccessLog>,
}

/// The ID of a built-in integration that accepts every client. Each stage has it, for a `$connect`
/// route without a target. No `target` can have this name.
const NO_INTEGRATION: &str = "$connect without a target";

impl Api {
    /// Validates an API, and records its errors in `context.findings`. An item with errors is
    /// omitted or replaced by a default.
    pub(super) fn validate(id: Arc<str>, raw: &RawApi, context: &ParseContext<'_>) -> Api {
        let findings = &context.findings;
        if !is_name(&id) {
            let message = "invalid API ID: use 1 to 128 characters of A-Z, a-z, 0-9, - and _";
            findings.error(Fault::new("", message));
        }

        let expression = &raw.route_selection_expression;
        let route_selection_expression = Expression::parse(expression, ExpressionPurpose::Route)
            .map_err(|error| Fault::new("route_selection_expression", error.to_string()));
        let SharedParts { models, mappings } =
            context.shared.get_or_init(|| SharedParts::validate(raw, context));

        let mut routes = BTreeMap::new();
        for (text, route) in &raw.routes {
            let place = format!("routes.{text}");
            let key = text.parse().map_err(|error| Fault::new(&*place, format!("{error}")));
            let settings = route.validate(&place, text, raw, models, findings);
            if let Some(key) = findings.ok_or_report::<RouteKey>(key)
                && let Some(settings) = settings
            {
                routes.insert(key, settings);
            }
        }

        let stages = raw
            .stages
            .iter()
            .map(|(name, stage)| (name.clone(), stage.validate(name, raw, mappings, context)));
        let api = Api {
            id,
            disable_execute_api_endpoint: raw.disable_execute_api_endpoint,
            history_bytes_max: findings.ok_or_report(raw.history_share()).flatten(),
            route_selection_expression: findings
                .ok_or_report(route_selection_expression)
                .unwrap_or_default(),
            routes,
            stages: stages.collect(),
            ambiguities: Ambiguities::find(raw),
        };
        findings.ok_or_report(raw.check_open_connect());

        let short_name_warning = api.contested_short_name_warning();
        for warning in unreachable::warnings(raw, &api).into_iter().chain(short_name_warning) {
            findings.warn(warning);
        }
        api
    }
}

impl RawStage {
    /// Validates the stage `name`, and the API's integrations and authorizers with its variables.
    fn validate(
        &self,
        name: &str,
        api: &RawApi,
        mappings: &Mappings,
        context: &ParseContext<'_>,
    ) -> StageSettings {
        let findings = &context.findings;
        let place = format!("stages.{name}");
        if !is_name(name) && name != DEFAULT_STAGE {
            let message = "invalid stage name: use $default, or 1 to 128 characters of A-Z, a-z, 0-9, - and _";
            findings.error(Fault::new(&*place, message));
        }

        let variables = &self.stage_variables;
        for (name, value) in variables {
            if let Some(message) = stage_variables::violated_rule(name, value) {
                findings.error(Fault::new(format!("{place}.stage_variables.{name}"), message));
            }
        }

        let integrations = api.integrations.iter().filter_map(|(id, integration)| {
            let place = format!("integrations.{id}");
            // An integration has no mapping if the mapping has errors, which are already reported.
            let settings = integration.validate(&place, variables, mappings.get(id)?, context);
            Some((id.clone(), findings.ok_or_report(settings)?))
        });
        let no_integration = (NO_INTEGRATION.into(), IntegrationSettings::accepting());
        let integrations = integrations.chain([no_integration]).collect();

        let authorization = api.authorization(variables, context);
        let api_key = authorization.as_ref().map(|authorization| api.api_key_source(authorization));
        let access_log = self
            .access_log_settings
            .as_ref()
            .map(|raw| raw.validate(&format!("{place}.access_log_settings"), context.rights));
        let throttle = |key: &str, raw: &RawThrottle| {
            findings.ok_or_report(raw.validate(&format!("{place}.{key}"))).flatten()
        };
        StageSettings {
            variables: variables.clone(),
            integrations,
            api_key: api_key.and_then(|source| findings.ok_or_report(source)).flatten(),
            throttles: self.throttles(&place, api, findings),
            group_throttle: self.default_route_settings.default_throttle(),
            connection_throttle: throttle("connection_throttle", &self.connection_throttle),
            user_throttle: throttle("user_throttle", &self.user_throttle),
            clients: self.clients.clone(),
            hub_authorization: findings
                .ok_or_report(self.hub_authorization(&place))
                .unwrap_or_default(),
            authorization: authorization.unwrap_or_default(),
            allowed_origins: findings.ok_or_report(self.origin_rules(&place)).flatten(),
            connections_max: self.connections_max.0,
            connections_per_user_max: self.connections_per_user_max.0.and_then(NonZeroU64::new),
            connection_copies: findings.ok_or_report(self.connection_copies(&place)).unwrap_or(1),
            topics: findings.ok_or_report(self.topic_rules(&place)).unwrap_or_default(),
            step_limit_factor: self.step_limit_factor.unwrap_or(NonZeroU16::MIN),
            binary_messages: self.binary_messages,
            access_log: access_log.and_then(|settings| findings.ok_or_report(settings)),
        }
    }

    fn origin_rules(&self, place: &str) -> Result<Option<OriginRules>, Fault> {
        let Some(raw) = &self.allowed_origins else { return Ok(None) };
        Ok(Some(OriginRules(parse_all(&format!("{place}.allowed_origins"), raw)?)))
    }
}

impl RawRoute {
    /// Validates the route with this `key`. Returns `None` if it has errors or no effect.
    fn validate(
        &self,
        place: &str,
        key: &str,
        api: &RawApi,
        models: &BTreeMap<String, Model>,
        findings: &ScopedFindings<'_>,
    ) -> Option<RouteSettings> {
        let is_two_way = findings.ok_or_report(self.is_two_way(place));
        let integration = self.integration(place, key, is_two_way.unwrap_or_default(), api);
        let expression = self.model_selection_expression.as_ref();
        let request_models = model::for_route(place, key, expression, &self.request_models, models);
        let integration = findings.ok_or_report(integration);
        let request_models = findings.ok_or_report(request_models);
        let required_parameters = findings.ok_or_report(self.required_parameters(place, key));
        let is_concurrent = findings.ok_or_report(self.is_concurrent(place, key));

        Some(RouteSettings {
            // The outer `None` is an error. The inner `None` is a `$disconnect` without a target.
            integration: integration??,
            is_two_way: is_two_way?,
            request_models: request_models?,
            required_parameters: required_parameters?,
            is_concurrent: is_concurrent?,
        })
    }

    /// Returns the ID of the route's integration, or `None` for a `$disconnect` without a target.
    fn integration(
        &self,
        place: &str,
        key: &str,
        is_two_way: bool,
        api: &RawApi,
    ) -> Result<Option<Arc<str>>, Fault> {
        let Some(target) = &self.target else {
            return match key {
                RouteKey::CONNECT => Ok(Some(NO_INTEGRATION.into())),
                RouteKey::DISCONNECT => Ok(None),
                _ => {
                    let message = "is required: set it to integrations/ and an integration's ID";
                    Err(Fault::new(format!("{place}.target"), message))
                }
            };
        };

        let fault = |message: String| Fault::new(format!("{place}.target"), message);
        let target_id = target.strip_prefix("integrations/");
        let Some((id, integration)) = target_id.and_then(|id| api.integrations.get_key_value(id))
        else {
            return Err(fault(format!(
                "unknown integration `{target}`: use integrations/ and the ID of one of the API's integrations"
            )));
        };

        if integration.has_no_reply()
            && (is_two_way || matches!(key, RouteKey::CONNECT | RouteKey::MAY_JOIN))
        {
            return Err(fault(format!(
                "this route needs a reply, but integrations.{id} has no integration_responses: add $default"
            )));
        }
        Ok(Some(id.clone()))
    }

    fn is_concurrent(&self, place: &str, route_key: &str) -> Result<bool, Fault> {
        let Some(is_concurrent) = self.concurrent else { return Ok(false) };
        if !RouteKey::is_for_messages(route_key) && route_key != RouteKey::MAY_JOIN {
            let message = "is only valid on routes for messages: remove it";
            return Err(Fault::new(format!("{place}.concurrent"), message));
        }
        Ok(is_concurrent)
    }

    /// Returns the parameters that a handshake must have, or `None` if there are none.
    fn required_parameters(
        &self,
        place: &str,
        route_key: &str,
    ) -> Result<Option<RequiredParameters>, Fault> {
        let mut required = RequiredParameters::default();
        for (name, raw) in &self.request_parameters {
            let key = format!("{place}.request_parameters.{name}");
            if route_key != RouteKey::CONNECT {
                let message = "is only valid on $connect: remove it";
                return Err(Fault::new(key, message));
            }
            let declared = required.declare(name, raw.required);
            declared.map_err(|error| Fault::new(key, error.to_string()))?;
        }
        let requires_none = required == RequiredParameters::default();
        if requires_none {
            return Ok(None);
        }
        Ok(Some(required))
    }

    /// Whether the client receives the integration's reply. Fails for any route response but
    /// `$default`.
    fn is_two_way(&self, place: &str) -> Result<bool, Fault> {
        let expression = self.route_response_selection_expression.as_ref();
        if expression.is_some_and(|raw| unescaped(raw) != RouteKey::DEFAULT) {
            let key = format!("{place}.route_response_selection_expression");
            return Err(Fault::new(key, "must be $default, the only valid value"));
        }
        let other = self.route_responses.keys().find(|key| unescaped(key) != RouteKey::DEFAULT);
        if let Some(key) = other {
            let place = format!("{place}.route_responses.{key}");
            return Err(Fault::new(
                place,
                "unknown route response: the only valid key is $default",
            ));
        }
        Ok(expression.is_some() || !self.route_responses.is_empty())
    }
}

/// The default of `route_selection_expression`.
fn default_route_selection_expression() -> String {
    "$request.body.action".to_owned()
}

fn no_limit() -> Limit<u64> {
    Limit(None)
}
