//! Validates integrations, which are the backends of routes.
//!
//! `RawIntegration` is the definition as written. It is validated in two steps. Its *mapping*
//! (templates, parameters and responses) is compiled once for the whole API. Its address is
//! resolved for each *stage* (one instance of the API, such as `chat/prod`), because the address
//! may contain the stage's variables.
//!
//! A definition comes from one of the operator's files, or from a *deployment*, which a team
//! uploads to the running cluster. A deployment may call only the backends that the operator lists
//! in its *grant*, and cannot raise the concurrency limits. `DefinitionRights` enforces this.
//!
//! A `place` is the key path of the integration, for error messages.

mod aws;
mod function;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hyper::header::{HeaderName, HeaderValue};
use hyper::{Method, Uri};
use posthorn_api_gateway::mapping::aws_service::ServiceUri;
use posthorn_api_gateway::mapping::content_handling::ContentHandling;
use posthorn_api_gateway::mapping::custom::CustomMapping;
use posthorn_api_gateway::mapping::parameters::RequestParameters;
use posthorn_api_gateway::mapping::uri::UriTemplate;
use posthorn_auth::hub::client_token::HubAccessKey;
use posthorn_auth::webhook::SigningSecret;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use crate::api::integration::function::FunctionName;
use crate::api::mapping::{
    self, ContentHandlingStrategy, NamedTexts, PassthroughBehavior, RawRequest, RawResponse,
};
pub use crate::api::mock::MockResponse;
use crate::api::mock::RawMock;
use crate::api::stage_variables::substitute;
use crate::api::{ParseContext, secret_headers, signing};
use crate::deployed::rights::DefinitionRights;
use crate::output::schema::Secret;
use crate::parsing::blanks::Blank;
use crate::parsing::error::Fault;
use crate::parsing::findings::ScopedFindings;
use crate::parsing::values::{Ignored, Limit, Millis};

/// The default timeout of a call. It is also the default and the maximum at API Gateway.
pub(super) const TIMEOUT_DEFAULT: Duration = Duration::from_millis(29_000);
const TIMEOUT_MIN: Duration = Duration::from_millis(50);
const CONCURRENCY_DEFAULT: usize = 1024;
const QUEUE_TIMEOUT_DEFAULT: Duration = Duration::from_secs(5);
/// The end of a `credentials_arn` that stands for the client's own credentials.
const CLIENTS_CREDENTIALS: &str = ":iam::*:user/*";
/// The settings that Posthorn has and API Gateway lacks. With an integration type for which they
/// have no effect, they cause an error and not just a warning.
const POSTHORN_ONLY_KEYS: [&str; 4] =
    ["accept_without_status_code", "mock_response", "secret_header_files", "signing_secret_files"];

/// The parts of a reply that can select one of the `integration_responses`, as at API Gateway.
const BY_STATUS: &str = "$integration.response.statuscode";
const BY_ERROR_MESSAGE: &str = "$integration.response.body.errorMessage";

/// An integration of one stage, with the stage's variables filled in.
#[derive(Debug, Clone, PartialEq)]
pub struct IntegrationSettings {
    pub kind: IntegrationKind,
    /// The timeout of a call. `None` means no timeout.
    pub timeout: Option<Duration>,
    pub limits: ConcurrencyLimits,
}

/// Concurrency limits of one backend at one node. Further calls are rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConcurrencyLimits {
    /// Maximum number of calls in progress.
    pub concurrency_max: usize,
    /// Maximum number of queued calls.
    pub queue_max: usize,
    /// Maximum time in the queue. Then the call is rejected.
    pub queue_timeout: Duration,
}

impl Default for ConcurrencyLimits {
    fn default() -> ConcurrencyLimits {
        ConcurrencyLimits {
            concurrency_max: CONCURRENCY_DEFAULT,
            queue_max: CONCURRENCY_DEFAULT,
            queue_timeout: QUEUE_TIMEOUT_DEFAULT,
        }
    }
}

/// Where an integration sends events, and in which form.
#[derive(Debug, Clone, PartialEq)]
pub enum IntegrationKind {
    /// Sends the Lambda-proxy event to a Lambda function. The function replies as it would to API
    /// Gateway. The parameters are headers only.
    AwsProxy {
        function: FunctionName,
        parameters: Arc<RequestParameters>,
        /// Whether a response to `$connect` may lack its status.
        is_status_optional: bool,
    },
    /// Sends the event as a CloudEvent, as handlers for Azure Web PubSub expect it. It is signed
    /// with `keys`, the access keys of the stage's *hub* (its endpoint for Web PubSub's client
    /// libraries). They are empty until [`IntegrationSettings::with_keys`] sets them.
    CloudEvent { address: HttpAddress, keys: Vec<HubAccessKey> },
    /// Sends the output of the request template. Response templates convert the reply.
    Custom { backend: CustomBackend, mapping: Arc<CustomMapping> },
    /// Sends the event in a call of `posthorn.v1.IntegrationService`.
    Grpc { uri: Uri },
    /// Calls an HTTP server without templates. The response is the reply to the client.
    Http { address: HttpAddress, parameters: Arc<RequestParameters>, format: HttpFormat },
    /// Replies without a backend or templates.
    Mock { response: MockResponse },
}

/// The backend of a custom integration, which receives the output of a request template.
#[derive(Debug, Clone, PartialEq)]
pub enum CustomBackend {
    Http(HttpAddress),
    Lambda(FunctionName),
    /// No backend: the template selects the status.
    Mock,
    /// An AWS service other than Lambda, such as SQS or DynamoDB.
    Service {
        method: Method,
        address: ServiceUri,
    },
}

/// The content of a request without templates.
#[derive(Debug, Clone, PartialEq)]
pub enum HttpFormat {
    /// `HTTP_EVENT`: the Lambda-proxy event as JSON. Posthorn's additional data, which API
    /// Gateway's events do not have, is sent in headers. If there are signing secrets, the body
    /// also contains that data, and the body is signed.
    Event(Vec<SigningSecret>),
    /// `HTTP_PROXY`: the client's data. For `$connect`, the headers and query of the handshake; for
    /// messages, their bytes as the body.
    Proxy(Option<ContentHandling>),
}

/// Method, URL and credentials of a request to an HTTP server.
#[derive(Debug, Clone, PartialEq)]
pub struct HttpAddress {
    pub method: Method,
    pub uri: UriTemplate,
    /// The headers from `secret_header_files`. They replace all others of the same names.
    pub secret_headers: Vec<(HeaderName, HeaderValue)>,
}

/// An integration by its ID. Its addresses may contain stage variables.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RawIntegration {
    /// A description. It has no effect.
    #[schemars(extend("x-blank" = Blank::Allowed))]
    description: Option<String>,
    /// The type of the backend, and the format of its requests.
    integration_type: IntegrationType,
    /// For HTTP types, an `http` or `https` URL. `request_parameters` replace `{placeholders}` in
    /// its path. For AWS and AWS_PROXY, a Lambda function's name or ARN. For AWS, also
    /// `arn:aws:apigateway:REGION:SERVICE:action/ACTION` or `…:path/PATH`, for SQS, SNS,
    /// DynamoDB, Step Functions (`states`), EventBridge (`events`), Kinesis and Firehose.
    #[schemars(extend("x-secret" = Secret::Address))]
    pub(super) integration_uri: Option<String>,
    /// HTTP_EVENT only: one or two files, each with a secret from `posthorn secret`. Nodes sign
    /// each event with all of them.
    #[serde(default)]
    signing_secret_files: Vec<PathBuf>,
    /// For HTTP types and CLOUD_EVENT: up to eight [secret headers](backends.md#secret-headers),
    /// each with the file that contains its value, as in `{ Authorization: backend.header }`. The
    /// name of the file must end in `.header`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    secret_header_files: BTreeMap<String, PathBuf>,
    /// `AWS_PROXY` only: accept a client if the function's response to `$connect` has no
    /// `statusCode`, and no members other than `headers`, `multiValueHeaders`, `body` and
    /// `isBase64Encoded`. An example is `{}`. By default, such a handshake fails with 500.
    /// `posthorn import` turns this on.
    #[serde(default)]
    accept_without_status_code: bool,
    /// Method of the request. For HTTP, HTTP_PROXY and AWS services other than Lambda.
    #[schemars(extend("default" = "POST"))]
    integration_method: Option<String>,
    /// Always `1.0`, the only version for WebSocket APIs.
    payload_format_version: Option<String>,
    /// How API Gateway reaches the backend.
    connection_type: Option<ConnectionType>,
    /// Has no effect: there are no VPC links. Nodes call `integration_uri` from their own network.
    connection_id: Option<Ignored>,
    /// Has no effect: nodes assume no role, but sign calls with the credentials of their
    /// environment.
    credentials_arn: Option<Ignored>,
    /// Timeout of a call: at least 50, or `none`.
    #[schemars(extend("default" = TIMEOUT_DEFAULT.as_millis()))]
    timeout_in_millis: Option<Limit<Millis>>,
    /// Maximum number of concurrent calls from one node. The default [grows with the
    /// node](sizing.md#large-nodes). In a deployment, this default is also the upper limit: the
    /// node lowers a higher `concurrency_max` or `queue_max` to it.
    #[schemars(extend("default" = CONCURRENCY_DEFAULT))]
    concurrency_max: Option<usize>,
    /// Maximum number of queued calls. Further ones are rejected. Default: `concurrency_max`.
    queue_max: Option<usize>,
    /// Maximum time that a call waits in the queue. Then it is rejected.
    #[schemars(extend("default" = QUEUE_TIMEOUT_DEFAULT.as_millis()))]
    queue_timeout_in_millis: Option<Millis>,
    /// Sources of request parameters, by `integration.request.header|querystring|path.NAME`.
    #[serde(default)]
    #[schemars(extend("x-secret" = Secret::Literals))]
    pub(super) request_parameters: NamedTexts,
    /// Request templates by the value of `template_selection_expression`. `$default` is used for
    /// other values.
    #[serde(default)]
    #[schemars(extend("x-blank" = Blank::AllowedInValues))]
    pub(super) request_templates: NamedTexts,
    /// Selects the template for a message. The syntax is that of `route_selection_expression`.
    pub(super) template_selection_expression: Option<String>,
    /// How to treat messages without a matching template.
    passthrough_behavior: Option<PassthroughBehavior>,
    /// How to convert a message before it is sent to the integration. Default: no conversion.
    content_handling_strategy: Option<ContentHandlingStrategy>,
    /// Responses to the client. A key is a `/regular expression/`, a string or `$default`. It is
    /// compared with the status of the backend's reply, or with a Lambda function's `errorMessage`.
    #[serde(default)]
    pub(super) integration_responses: BTreeMap<String, RawResponse>,
    /// The reply of a MOCK integration without templates.
    mock_response: Option<RawMock>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
enum IntegrationType {
    /// Sends the output of a template to a Lambda function or another AWS service.
    Aws,
    /// Sends each event to a Lambda function.
    AwsProxy,
    /// Sends each event as a CloudEvent to an HTTP server, such as a handler for Azure Web PubSub.
    /// `{hub}` and `{event}` in the path are replaced.
    CloudEvent,
    /// Sends each event to a `posthorn.v1.IntegrationService`.
    Grpc,
    /// Sends the output of a template to an HTTP server.
    Http,
    /// Sends each event as JSON in a POST to an HTTP server.
    HttpEvent,
    /// Sends the client's message or handshake unchanged to an HTTP server.
    HttpProxy,
    /// Replies without calling a backend.
    Mock,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
enum ConnectionType {
    /// At `integration_uri`.
    Internet,
    /// Through a VPC link. Nodes do the same as for `INTERNET`.
    VpcLink,
}

impl IntegrationSettings {
    /// Returns a mock that accepts every client, for a `$connect` route without a target.
    pub(super) fn accepting() -> IntegrationSettings {
        let response = MockResponse::Static { status: 200, body: None };
        IntegrationSettings {
            kind: IntegrationKind::Mock { response },
            timeout: None,
            limits: ConcurrencyLimits::default(),
        }
    }

    /// Returns a copy that signs its CloudEvents with `keys`. Other kinds of integration are copied
    /// unchanged.
    pub fn with_keys(&self, keys: impl FnOnce() -> Vec<HubAccessKey>) -> IntegrationSettings {
        let mut settings = self.clone();
        if let IntegrationKind::CloudEvent { keys: signing_keys, .. } = &mut settings.kind {
            *signing_keys = keys();
        }
        settings
    }
}

impl IntegrationKind {
    /// The Lambda function that the integration calls.
    pub fn function(&self) -> Option<&FunctionName> {
        match self {
            Self::AwsProxy { function, .. }
            | Self::Custom { backend: CustomBackend::Lambda(function), .. } => Some(function),
            _ => None,
        }
    }
}

impl RawIntegration {
    /// Checks the settings that depend on no stage, and compiles the mapping. Returns `None` if the
    /// mapping has errors.
    pub(super) fn compile_mapping(
        &self,
        place: &str,
        findings: &ScopedFindings<'_>,
    ) -> Option<Arc<CustomMapping>> {
        self.reject_unsupported(place, findings);
        self.check_settings_for_type(place, findings);
        if self.template_selection_expression.is_some() && self.request_templates.is_empty() {
            let key = format!("{place}.template_selection_expression");
            findings.warn(Fault::new(key, "has no effect: there are no request_templates"));
        }
        for flaw in mapping::flaws(place, &self.request_templates, &self.integration_responses) {
            // A template can have several flaws, and `warn` would keep only the first for each key.
            findings.warn_additionally(flaw);
        }

        let request = RawRequest {
            templates: &self.request_templates,
            selection: self.template_selection_expression.as_ref(),
            parameters: &self.request_parameters,
            passthrough: self.passthrough_behavior,
            content_handling: self.content_handling_strategy,
        };
        let selector = if self.is_custom_lambda() { BY_ERROR_MESSAGE } else { BY_STATUS };
        let mapping = mapping::validate(place, &request, &self.integration_responses, selector);
        findings.ok_or_report(mapping).map(Arc::new)
    }

    /// Validates the integration for a stage with these `variables`. `mapping` is the result of
    /// `compile_mapping`.
    pub(super) fn validate(
        &self,
        place: &str,
        variables: &BTreeMap<String, String>,
        mapping: &Arc<CustomMapping>,
        context: &ParseContext<'_>,
    ) -> Result<IntegrationSettings, Fault> {
        let parameters = mapping.request.parameters.clone();
        let custom = |backend| IntegrationKind::Custom { backend, mapping: mapping.clone() };
        let address = |method| self.address(place, variables, &parameters, method, context.rights);
        let kind = match self.integration_type {
            IntegrationType::Aws if self.is_service() => custom(CustomBackend::Service {
                method: self.method(place)?,
                address: self.service(place, variables, &parameters)?,
            }),
            IntegrationType::Aws => custom(CustomBackend::Lambda(self.function(place, variables)?)),
            IntegrationType::AwsProxy => IntegrationKind::AwsProxy {
                function: self.function(place, variables)?,
                parameters,
                is_status_optional: self.accept_without_status_code,
            },
            IntegrationType::CloudEvent => {
                let text = self.uri(place, variables)?;
                let fault = |message: &str| uri_fault(place, message);
                http_uri(&text).map_err(fault)?;
                let uri = UriTemplate::parse(&text).map_err(|error| fault(&error.to_string()))?;
                uri.check_names(&["hub", "event"]).map_err(|error| fault(&error.to_string()))?;
                let secret_headers =
                    secret_headers::read(place, context.rights, &self.secret_header_files)?;
                let address = HttpAddress { method: Method::POST, uri, secret_headers };
                IntegrationKind::CloudEvent { address, keys: Vec::new() }
            }
            IntegrationType::Grpc => {
                let text = self.uri(place, variables)?;
                let uri = http_uri(&text).map_err(|message| uri_fault(place, message))?;
                IntegrationKind::Grpc { uri }
            }
            IntegrationType::Http => custom(CustomBackend::Http(address(self.method(place)?)?)),
            IntegrationType::HttpEvent => {
                let secrets = signing::secrets(place, context.rights, &self.signing_secret_files)?;
                let address = address(Method::POST)?;
                let format = HttpFormat::Event(secrets);
                IntegrationKind::Http { address, format, parameters }
            }
            IntegrationType::HttpProxy => IntegrationKind::Http {
                address: address(self.method(place)?)?,
                format: HttpFormat::Proxy(mapping.request.content_handling),
                parameters,
            },
            IntegrationType::Mock if self.has_templates_or_responses() => {
                custom(CustomBackend::Mock)
            }
            IntegrationType::Mock => IntegrationKind::Mock {
                response: self.mock_response.clone().unwrap_or_default().validate(place)?,
            },
        };

        self.check_target(place, variables, &kind, context.rights)?;
        Ok(IntegrationSettings {
            kind,
            timeout: timeout(place, self.timeout_in_millis.as_ref())?,
            limits: self.limits(place, context)?,
        })
    }

    /// Checks that the definition may call this backend. A deployment may call only the backends in
    /// its grant.
    fn check_target(
        &self,
        place: &str,
        variables: &BTreeMap<String, String>,
        kind: &IntegrationKind,
        rights: DefinitionRights<'_>,
    ) -> Result<(), Fault> {
        use IntegrationKind::{AwsProxy, CloudEvent, Custom, Grpc, Http, Mock};
        let key = format!("{place}.integration_uri");
        match kind {
            AwsProxy { function, .. } | Custom { backend: CustomBackend::Lambda(function), .. } => {
                rights.check_function(&key, function.as_str())
            }
            Custom { backend: CustomBackend::Service { address, .. }, .. } => {
                rights.check_service(&key, address.service.name)
            }
            CloudEvent { .. }
            | Grpc { .. }
            | Http { .. }
            | Custom { backend: CustomBackend::Http(_), .. } => {
                let uri = http_uri(&self.uri(place, variables)?);
                rights.check_backend(&key, &uri.map_err(|message| uri_fault(place, message))?)
            }
            Mock { .. } | Custom { backend: CustomBackend::Mock, .. } => Ok(()),
        }
    }

    /// Whether the integration never has a reply for the client.
    pub(super) fn has_no_reply(&self) -> bool {
        self.is_custom() && self.integration_responses.is_empty()
    }

    /// Whether the integration is *custom*, which means that it uses templates and integration
    /// responses.
    pub(super) fn is_custom(&self) -> bool {
        match self.integration_type {
            IntegrationType::Aws | IntegrationType::Http => true,
            IntegrationType::Mock => self.has_templates_or_responses(),
            IntegrationType::AwsProxy
            | IntegrationType::CloudEvent
            | IntegrationType::Grpc
            | IntegrationType::HttpEvent
            | IntegrationType::HttpProxy => false,
        }
    }

    /// Whether the integration sends the output of a template to a Lambda function. An `AWS_PROXY`
    /// also calls a function, but is not custom.
    pub(super) fn is_custom_lambda(&self) -> bool {
        self.integration_type == IntegrationType::Aws && !self.is_service()
    }

    /// Whether a mock is written as at API Gateway, instead of with Posthorn's `mock_response`.
    fn has_templates_or_responses(&self) -> bool {
        !self.request_templates.is_empty() || !self.integration_responses.is_empty()
    }

    /// Rejects values that would change what a backend receives, or whose permissions a call has.
    fn reject_unsupported(&self, place: &str, findings: &ScopedFindings<'_>) {
        if self.payload_format_version.as_ref().is_some_and(|version| version != "1.0") {
            let message = "must be 1.0, the only version for WebSocket APIs";
            findings.error(Fault::new(format!("{place}.payload_format_version"), message));
        }
        let role = self.credentials_arn.as_ref().and_then(|raw| raw.0.as_str());
        if role.is_some_and(|role| role.ends_with(CLIENTS_CREDENTIALS)) {
            let message = "cannot be the client's credentials: a node signs with its own, which may have more \
                        permissions";
            findings.error(Fault::new(format!("{place}.credentials_arn"), message));
        }
    }

    /// Reports settings that have no meaning for the integration's type. Then runs the checks of
    /// headers and mocks that are specific to the type.
    ///
    /// API Gateway ignores a setting without a meaning, so it causes only a warning. It is an error
    /// if API Gateway does not have the setting or the type at all.
    fn check_settings_for_type(&self, place: &str, findings: &ScopedFindings<'_>) {
        use IntegrationType::{Aws, AwsProxy, CloudEvent, Grpc, Http, HttpEvent, HttpProxy, Mock};
        let kind = self.integration_type;
        // Each setting, whether it is set, and the types for which it is valid.
        let settings: [(&str, bool, &[IntegrationType]); 11] = [
            ("accept_without_status_code", self.accept_without_status_code, &[AwsProxy]),
            ("signing_secret_files", !self.signing_secret_files.is_empty(), &[HttpEvent]),
            (
                "secret_header_files",
                !self.secret_header_files.is_empty(),
                &[CloudEvent, Http, HttpEvent, HttpProxy],
            ),
            ("mock_response", self.mock_response.is_some(), &[Mock]),
            (
                "integration_uri",
                self.integration_uri.is_some(),
                &[Aws, AwsProxy, CloudEvent, Grpc, Http, HttpEvent, HttpProxy],
            ),
            (
                "integration_method",
                self.integration_method.is_some(),
                &[Aws, AwsProxy, Http, HttpProxy],
            ),
            (
                "request_parameters",
                !self.request_parameters.is_empty(),
                &[Aws, AwsProxy, Http, HttpEvent, HttpProxy],
            ),
            ("request_templates", !self.request_templates.is_empty(), &[Aws, Http, Mock]),
            ("passthrough_behavior", self.passthrough_behavior.is_some(), &[Aws, Http, Mock]),
            (
                "content_handling_strategy",
                self.content_handling_strategy.is_some(),
                &[Aws, Http, HttpProxy],
            ),
            ("integration_responses", !self.integration_responses.is_empty(), &[Aws, Http, Mock]),
        ];
        for (key, is_set, kinds) in settings {
            if !is_set || kinds.contains(&kind) {
                continue;
            }
            let place = format!("{place}.{key}");
            let is_posthorn_only =
                POSTHORN_ONLY_KEYS.contains(&key) || matches!(kind, CloudEvent | Grpc | HttpEvent);
            if is_posthorn_only {
                let message =
                    format!("is not valid for an integration of type {kind:?}: remove it");
                findings.error(Fault::new(place, message));
            } else {
                let message = format!("has no effect with an integration of type {kind:?}");
                findings.warn(Fault::new(place, message));
            }
        }

        let checked = match kind {
            Aws if self.is_service() => self.check_signed_headers(place),
            Aws | AwsProxy => self.check_invoke_headers(place),
            Mock => self.check_mock(place),
            CloudEvent | Grpc | Http | HttpEvent | HttpProxy => Ok(()),
        };
        findings.ok_or_report(checked);
    }

    /// Checks that the settings of a mock fit its form: with templates, or without.
    fn check_mock(&self, place: &str) -> Result<(), Fault> {
        if self.has_templates_or_responses() && self.mock_response.is_some() {
            let message = "set either mock_response or templates, not both";
            return Err(Fault::new(format!("{place}.mock_response"), message));
        }
        if self.passthrough_behavior.is_some() && !self.has_templates_or_responses() {
            let message = "is not valid for a mock without templates: remove it";
            return Err(Fault::new(format!("{place}.passthrough_behavior"), message));
        }
        if self.has_templates_or_responses() && self.request_templates.is_empty() {
            let message = "is required for a mock with integration_responses: add a template that \
                        returns a status, such as {\"statusCode\": 200}";
            return Err(Fault::new(format!("{place}.request_templates"), message));
        }
        Ok(())
    }

    /// Parses the URL of an HTTP backend, and checks its `{placeholders}` against `parameters`.
    /// Also reads the backend's secret headers.
    fn address(
        &self,
        place: &str,
        variables: &BTreeMap<String, String>,
        parameters: &RequestParameters,
        method: Method,
        rights: DefinitionRights<'_>,
    ) -> Result<HttpAddress, Fault> {
        let text = self.uri(place, variables)?;
        let fault = |message: &str| uri_fault(place, message);
        http_uri(&text).map_err(fault)?;
        let uri = UriTemplate::parse(&text).map_err(|error| fault(&error.to_string()))?;
        uri.check(parameters).map_err(|error| fault(&error.to_string()))?;
        let secret_headers = secret_headers::read(place, rights, &self.secret_header_files)?;
        Ok(HttpAddress { method, uri, secret_headers })
    }

    /// Returns `integration_uri` with the stage variables filled in.
    fn uri(&self, place: &str, variables: &BTreeMap<String, String>) -> Result<String, Fault> {
        let key = format!("{place}.integration_uri");
        let Some(raw) = &self.integration_uri else {
            return Err(Fault::new(key, "is required for this type of integration"));
        };
        substitute(raw, variables).map_err(|error| Fault::new(key, error.to_string()))
    }

    /// Parses `integration_method`. The default is POST, and `ANY` also means POST.
    fn method(&self, place: &str) -> Result<Method, Fault> {
        let Some(written) = &self.integration_method else { return Ok(Method::POST) };
        match &**written {
            "ANY" => Ok(Method::POST),
            "GET" | "POST" | "PUT" | "DELETE" | "PATCH" | "HEAD" | "OPTIONS" => {
                Ok(Method::from_bytes(written.as_bytes()).unwrap_or(Method::POST))
            }
            _ => {
                let message = format!(
                    "invalid method `{written}`: use GET, POST, PUT, DELETE, PATCH, HEAD, OPTIONS or ANY"
                );
                Err(Fault::new(format!("{place}.integration_method"), message))
            }
        }
    }

    /// Returns the concurrency limits. A deployment's `concurrency_max` and `queue_max` are each
    /// lowered to the node's default `concurrency_max`, with a warning.
    fn limits(&self, place: &str, context: &ParseContext<'_>) -> Result<ConcurrencyLimits, Fault> {
        let default = context.call_limits;
        if self.concurrency_max == Some(0) {
            return Err(Fault::new(format!("{place}.concurrency_max"), "must be at least 1"));
        }

        let cap_and_warn = |key: &str, requested: usize| {
            let limit = context.rights.concurrency_limit(requested, default.concurrency_max);
            if limit < requested {
                let message =
                    format!("exceeds the default of this node, which therefore uses {limit}");
                context.findings.warn(Fault::new(format!("{place}.{key}"), message));
            }
            limit
        };

        let concurrency_max = cap_and_warn(
            "concurrency_max",
            self.concurrency_max.unwrap_or(default.concurrency_max),
        );
        let queue_timeout = self.queue_timeout_in_millis;
        Ok(ConcurrencyLimits {
            concurrency_max,
            queue_max: cap_and_warn("queue_max", self.queue_max.unwrap_or(concurrency_max)),
            queue_timeout: queue_timeout.map_or(default.queue_timeout, |timeout| timeout.0),
        })
    }
}

fn uri_fault(place: &str, message: &str) -> Fault {
    Fault::new(format!("{place}.integration_uri"), message)
}

/// Validates a `timeout_in_millis`, or returns the default. `None` in the result means no timeout.
pub(super) fn timeout(place: &str, raw: Option<&Limit<Millis>>) -> Result<Option<Duration>, Fault> {
    let Some(raw) = raw else { return Ok(Some(TIMEOUT_DEFAULT)) };
    let Some(Millis(timeout)) = raw.0 else { return Ok(None) };
    if timeout < TIMEOUT_MIN {
        let message = format!("must be at least {}, or none", TIMEOUT_MIN.as_millis());
        return Err(Fault::new(format!("{place}.timeout_in_millis"), message));
    }
    Ok(Some(timeout))
}

/// Parses the URL of a backend. Errors are logged, so they do not repeat the URL: it may contain a
/// password or a key.
pub(crate) fn http_uri(text: &str) -> Result<Uri, &'static str> {
    const NO_URL: &str = "must be an http or https URL";
    let uri: Uri = text.parse().map_err(|_| NO_URL)?;
    let (Some("http" | "https"), Some(authority)) = (uri.scheme_str(), uri.authority()) else {
        return Err(NO_URL);
    };
    if authority.as_str().contains('@') {
        return Err(
            "contains a user name or a password, which would not be sent: remove it, and set \
                    the header Authorization in secret_header_files",
        );
    }
    Ok(uri)
}
