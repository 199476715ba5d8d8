//! Converts the integrations (the backends of routes) and the authorizers of API Gateway to their
//! form in Posthorn's API definition.

use serde_json::{Map, Value, json};

use crate::definition::DefinitionBuilder;
use crate::gaps::gap_reason;
use crate::{Resource, ResourceKind};

/// The start of the path in API Gateway's URI of a Lambda function. The function's ARN follows, and
/// then `INVOCATION_END`.
const INVOCATION_BEGIN: &str = ":lambda:path/2015-03-31/functions/";
const INVOCATION_END: &str = "/invocations";
/// Headers of Lambda's Invoke API that a definition may set.
const INVOKE_HEADERS: &[&str] = &[
    "integration.request.header.x-amz-client-context",
    "integration.request.header.x-amz-durable-execution-name",
    "integration.request.header.x-amz-invocation-type",
    "integration.request.header.x-amz-log-type",
    "integration.request.header.x-amz-tenant-id",
];
/// The properties that belong to request templates.
const TEMPLATE_PROPERTIES: &[&str] =
    &["passthrough_behavior", "request_templates", "template_selection_expression"];

impl<'a> DefinitionBuilder<'a> {
    /// Converts an integration. `sends_replies` is whether its responses reach clients.
    ///
    /// The type `AWS` calls a service of AWS, which may be Lambda. `AWS_PROXY` always calls a
    /// Lambda function. `MOCK` responds without calling a backend.
    pub(super) fn integration(&mut self, integration: &'a Resource, sends_replies: bool) -> Value {
        let kind = integration.text("integration_type").unwrap_or_default();
        let uri = integration.text("integration_uri").unwrap_or_default();
        let function = match kind {
            "AWS" => invoked_function(uri),
            "AWS_PROXY" => Some(invoked_function(uri).unwrap_or_else(|| uri.to_owned())),
            _ => None,
        };

        // Each type of integration accepts different properties.
        let mut accepted_properties = vec!["description", "integration_type", "timeout_in_millis"];
        if kind != "MOCK" {
            accepted_properties.extend(["integration_uri", "request_parameters"]);
        }
        if kind != "MOCK" && function.is_none() {
            accepted_properties.push("integration_method");
        }
        if matches!(kind, "AWS" | "HTTP" | "HTTP_PROXY") {
            accepted_properties.push("content_handling_strategy");
        }
        // A custom integration, unlike a proxy, transforms requests and responses with templates.
        let is_custom = matches!(kind, "AWS" | "HTTP" | "MOCK");
        if is_custom {
            accepted_properties.extend(TEMPLATE_PROPERTIES);
        }

        // Copy the properties. The definition names a Lambda function directly, instead of by API
        // Gateway's URI.
        let resource = match &function {
            Some(function) => &with_uri(integration, "integration_uri", function),
            None => integration,
        };
        let mut definition = self.copy_properties(resource, &accepted_properties);
        // AWS reports this default even if nobody has chosen it. It lets clients avoid templates.
        if definition.get("passthrough_behavior").is_some_and(|value| value == "WHEN_NO_MATCH") {
            definition.shift_remove("passthrough_behavior");
        }
        // These properties have no effect without templates.
        if !definition.contains_key("request_templates") {
            definition.shift_remove("template_selection_expression");
            if kind == "MOCK" {
                definition.shift_remove("passthrough_behavior");
            }
        }

        if function.is_some() {
            self.keep_invoke_headers(integration, &mut definition);
        }
        // Let a Lambda function accept a client even if its reply to `$connect` has no
        // `statusCode`.
        let route_target = format!("integrations/{}", integration.id);
        if kind == "AWS_PROXY" && self.index.is_target_of_connect(&route_target) {
            definition.insert("accept_without_status_code".to_owned(), true.into());
        }
        self.warn_of_unsupported(integration, uri);
        if is_custom {
            self.add_responses(integration, sends_replies, &mut definition);
        }
        definition.into()
    }

    /// Converts an authorizer. A single identity source becomes a list.
    pub(super) fn authorizer(&mut self, authorizer: &Resource) -> Value {
        let uri = authorizer.text("authorizer_uri").unwrap_or_default();
        let resource = match invoked_function(uri) {
            Some(function) => &with_uri(authorizer, "authorizer_uri", &function),
            None => authorizer,
        };
        let names = ["authorizer_type", "authorizer_uri", "identity_source", "jwt_configuration"];
        let mut definition = self.copy_properties(resource, &names);
        if let Some(source) =
            definition.get_mut("identity_source").filter(|source| source.is_string())
        {
            *source = json!([source.take()]);
        }
        definition.into()
    }

    /// Removes the request parameters that Lambda's Invoke API does not accept, with a warning.
    fn keep_invoke_headers(&mut self, integration: &Resource, definition: &mut Map<String, Value>) {
        let Some(Value::Object(parameters)) = definition.get_mut("request_parameters") else {
            return;
        };
        let before = parameters.len();
        parameters.retain(|name, _| INVOKE_HEADERS.contains(&&*name.to_ascii_lowercase()));
        let after = parameters.len();

        if after == 0 {
            definition.shift_remove("request_parameters");
        }
        if after < before {
            let text = "parameters that Lambda's Invoke API does not support are omitted";
            self.warn(integration, "request_parameters", text);
        }
    }

    /// Warns of VPC links and roles, which Posthorn does not have.
    fn warn_of_unsupported(&mut self, integration: &Resource, uri: &str) {
        let is_private = integration.text("connection_type") == Some("VPC_LINK")
            || integration.properties.contains_key("connection_id");
        if is_private {
            let text = format!(
                "VPC links are not supported: nodes must reach {uri} from their own network"
            );
            self.warn(integration, "connection_type", text);
        }
        if integration.properties.contains_key("credentials_arn") {
            let text = "nodes do not assume this role: they sign with their own credentials, which need \
                        its permissions";
            self.warn(integration, "credentials_arn", text);
        }
    }

    /// Converts the integration responses, and adds the defaults that a mock or a reply needs.
    fn add_responses(
        &mut self,
        integration: &'a Resource,
        sends_replies: bool,
        definition: &mut Map<String, Value>,
    ) {
        let names = [
            "content_handling_strategy",
            "response_parameters",
            "response_templates",
            "template_selection_expression",
        ];
        let mut responses = Map::new();
        for response in self.index.children(ResourceKind::IntegrationResponse, integration) {
            if let Some(key) = self.required_text(response, "integration_response_key") {
                responses.insert(key, self.copy_properties(response, &names).into());
            }
        }

        let is_mock = definition.get("integration_type") == Some(&json!("MOCK"));
        let has_templates = definition.contains_key("request_templates");
        // A mock with integration responses needs a request template.
        if is_mock && !has_templates && !responses.is_empty() {
            let template = json!({ "$default": "{\"statusCode\": 200}" });
            definition.insert("request_templates".to_owned(), template);
            let text =
                "a mock needs a template that returns a status: one that returns 200 was added";
            self.warn(integration, "request_templates", text);
        }
        // A mock without templates has a fixed reply. All other custom integrations need an
        // integration response to reply to clients.
        let needs_response = sends_replies && (!is_mock || has_templates);
        if responses.is_empty() && needs_response {
            responses.insert("$default".to_owned(), json!({}));
            let text = "clients receive its reply, which requires an integration response: $default was \
                        added, which passes the reply on";
            self.warn(integration, "integration_responses", text);
        }
        if !responses.is_empty() {
            definition.insert("integration_responses".to_owned(), responses.into());
        }
    }
}

/// Returns the Lambda function that a URI of API Gateway invokes, or `None` for other URIs.
///
/// Normally this is the function's ARN. But the ARN may have a *gap*: a part, such as the region,
/// that only the deployed stack knows. Then this returns only the function's name, which nodes call
/// in their own account and region. The exception is an ARN that spells out its account.
fn invoked_function(uri: &str) -> Option<String> {
    let function = match uri.split_once(INVOCATION_BEGIN) {
        Some((_, function)) => function.strip_suffix(INVOCATION_END)?,
        None if uri.contains(":lambda:") => uri,
        None => return None,
    };
    let name = function.split_once(":function:").map_or(function, |(_, name)| name);
    let account =
        function.split_once(":function:").and_then(|(prefix, _)| prefix.rsplit(':').next());
    // An account that is written out as digits may differ from the nodes' account.
    let may_use_own_account =
        account.is_none_or(|account| !account.bytes().all(|byte| byte.is_ascii_digit()));
    let uses_name_only = may_use_own_account && gap_reason(&function.into()).is_some();
    Some(if uses_name_only { name } else { function }.to_owned())
}

/// Returns a copy of a resource in which the property `name` is `uri`.
fn with_uri(resource: &Resource, name: &str, uri: &str) -> Resource {
    let mut resource = resource.clone();
    resource.properties.insert(name.to_owned(), uri.into());
    resource
}
