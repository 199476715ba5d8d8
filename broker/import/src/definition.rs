//! Creates Posthorn's API definitions from the imported resources of API Gateway.
//!
//! The resources come as a flat list, in which each refers to its parent (an API, an integration or
//! a route) by ID. The definition nests them, each under its *key*. A value may contain a *gap*: a
//! marker for a part that only the deployed stack knows, with the reason. A gap in a property that
//! the definition needs is an error.
//!
//! Invariant: settings of API Gateway that Posthorn rejects are omitted, with a warning that says
//! why it matters.

use std::collections::{BTreeMap, BTreeSet};

use posthorn_api_gateway::access_log::{AccessLogFormat, FormatError};
use serde_json::{Map, Value, json};

use crate::functions::text_of;
use crate::gaps::gap_reason;
use crate::omissions::OmittedConnect;
use crate::resource_index::ResourceIndex;
use crate::{Application, Conversion, ImportError, Note, Notes, Resource, ResourceKind};

const CONNECT: &str = "$connect";
const DISCONNECT: &str = "$disconnect";
const DEFAULT: &str = "$default";
/// Default limits of an AWS account. They apply if only one of the two limits is set.
const RATE_DEFAULT: u32 = 10_000;
const BURST_DEFAULT: u32 = 5_000;
/// Descriptive properties. If their value is unknown, they are omitted without a warning.
const DESCRIPTIVE_PROPERTIES: &[&str] = &["description", "name", "operation_name"];

/// Converts resources to an API definition, and collects warnings and errors on the way.
pub(super) struct DefinitionBuilder<'a> {
    resources: &'a [Resource],
    pub(super) index: &'a ResourceIndex<'a>,
    warnings: Vec<Note>,
    errors: Vec<Note>,
}

/// Creates the definition of all WebSocket APIs among the resources, with their domain names.
/// `notes` has the warnings and errors that were found so far.
pub(super) fn convert(
    resources: &[Resource],
    application: Application,
    notes: Notes,
) -> Result<Conversion, ImportError> {
    let index = &ResourceIndex::new(resources);
    let mut builder =
        DefinitionBuilder { resources, index, warnings: notes.warnings, errors: notes.errors };
    let mut apis = Map::new();
    for api in resources.iter().filter(|resource| resource.kind == ResourceKind::Api) {
        let protocol = builder.required_text(api, "protocol_type");
        if protocol.is_some_and(|protocol| protocol.eq_ignore_ascii_case("WEBSOCKET")) {
            apis.insert(api.key.clone(), builder.api(api));
        } else {
            builder.warn(api, "protocol_type", "only WebSocket APIs are converted");
        }
    }

    builder.report_orphans();
    // A `$connect` route that was left out could leave an API open to everyone. If each API has its
    // own `$connect`, the omitted one belongs to none of them.
    if apis.values().any(|api| api["routes"].get(CONNECT).is_none()) {
        builder.report_omitted_connects(notes.omitted);
    }
    if apis.is_empty() && builder.errors.is_empty() {
        return Err(ImportError::NoApi(builder.warnings));
    }

    let mut domain_names = BTreeMap::<String, Vec<Value>>::new();
    for mapping in resources.iter().filter(|resource| resource.kind == ResourceKind::ApiMapping) {
        if let Some((name, mapping)) = builder.api_mapping(mapping, &apis) {
            domain_names.entry(name).or_default().push(mapping);
        }
    }

    let DefinitionBuilder { warnings, errors, .. } = builder;
    if !errors.is_empty() {
        // List the possible causes after the errors.
        return Err(ImportError::Unresolved([errors, notes.causes].concat()));
    }

    let mut definition = json!({ "apis": apis });
    if !domain_names.is_empty() {
        let names = domain_names
            .into_iter()
            .map(|(name, mappings)| (name, json!({ "api_mappings": mappings })));
        definition["domain_names"] = Value::Object(names.collect());
    }
    Ok(Conversion { definition, notes: warnings, application })
}

impl<'a> DefinitionBuilder<'a> {
    /// Adds a warning about a property of a resource.
    pub(super) fn warn(&mut self, resource: &Resource, property: &str, text: impl Into<String>) {
        self.warnings.push(Note::new(&resource.address, property, text));
    }

    /// Copies those of the named properties that the resource has. A value that cannot be resolved
    /// is an error, unless it is only descriptive.
    pub(super) fn copy_properties(
        &mut self,
        resource: &Resource,
        names: &[&str],
    ) -> Map<String, Value> {
        let mut copied = Map::new();
        for name in names {
            let Some(value) = resource.properties.get(*name) else { continue };
            let mut problem = gap_reason(value);
            // `{{resolve:…}}` is CloudFormation's reference to a stored parameter or secret.
            if problem.is_none() && value.to_string().contains("{{resolve:") {
                problem = Some("`{{resolve:…}}` is not known: write its value");
            }
            match problem {
                None => {
                    copied.insert((*name).to_owned(), with_definition_type(name, value));
                }
                Some(_) if DESCRIPTIVE_PROPERTIES.contains(name) => (),
                Some(why) => self.errors.push(Note::new(&resource.address, name, why)),
            }
        }
        copied
    }

    /// Returns a required property as a string. If it is missing or cannot be resolved, records an
    /// error and returns `None`.
    pub(super) fn required_text(&mut self, resource: &Resource, name: &str) -> Option<String> {
        let value = self.copy_properties(resource, &[name]).remove(name);
        if value.is_none() && !resource.properties.contains_key(name) {
            self.errors.push(Note::new(&resource.address, name, "is missing"));
        }
        value.map(|value| text_of(&value))
    }

    fn api(&mut self, api: &'a Resource) -> Value {
        let mut definition = self.copy_properties(
            api,
            &[
                "api_key_selection_expression",
                "description",
                "disable_execute_api_endpoint",
                "disable_schema_validation",
                "name",
                "route_selection_expression",
            ],
        );

        let models = self.models(api);
        let (routes, replying_integrations) = self.routes(api, &models);
        let mut integrations = Map::new();
        for integration in self.index.children(ResourceKind::Integration, api) {
            let sends_replies = replying_integrations.contains(&*integration.key);
            integrations
                .insert(integration.key.clone(), self.integration(integration, sends_replies));
        }
        let mut authorizers = Map::new();
        for authorizer in self.index.children(ResourceKind::Authorizer, api) {
            authorizers.insert(authorizer.key.clone(), self.authorizer(authorizer));
        }
        let stages = self.stages(api, &routes);

        for (name, members) in [
            ("authorizers", authorizers),
            ("integrations", integrations),
            ("models", models),
            ("routes", routes),
        ] {
            if !members.is_empty() {
                definition.insert(name.to_owned(), members.into());
            }
        }
        definition.insert("stages".to_owned(), stages.into());
        definition.into()
    }

    fn models(&mut self, api: &'a Resource) -> Map<String, Value> {
        let mut definitions = Map::new();
        for model in self.index.children(ResourceKind::Model, api) {
            let Some(name) = self.required_text(model, "name") else { continue };
            let mut definition = self.copy_properties(model, &["description", "schema"]);
            // Terraform stores the schema as text.
            let schema = definition.get("schema").and_then(Value::as_str);
            if let Some(schema) = schema.and_then(|text| serde_json::from_str(text).ok()) {
                definition.insert("schema".to_owned(), schema);
            }
            definitions.insert(name, definition.into());
        }
        definitions
    }

    /// Returns the API's routes, and the keys of the integrations whose responses reach clients.
    fn routes(
        &mut self,
        api: &'a Resource,
        models: &Map<String, Value>,
    ) -> (Map<String, Value>, BTreeSet<&'a str>) {
        let mut definitions = Map::new();
        let mut replying_integrations = BTreeSet::new();
        for route in self.index.children(ResourceKind::Route, api) {
            let Some(key) = self.required_text(route, "route_key") else { continue };
            let integration = self.target_integration(route);
            let is_message_route = key != CONNECT && key != DISCONNECT;
            if integration.is_none() && is_message_route {
                self.warn(route, "target", "is omitted: it has no integration");
                continue;
            }

            let mut definition = match &*key {
                CONNECT => self.connect_route(route),
                DISCONNECT => self.copy_properties(route, &["operation_name"]),
                _ => self.message_route(route, models),
            };

            let response_count = self.index.children(ResourceKind::RouteResponse, route).len();
            let expression_property = "route_response_selection_expression";
            // On a two-way route, the client gets the backend's reply.
            let is_two_way = is_message_route && response_count > 0;
            if is_two_way {
                definition.insert(expression_property.to_owned(), DEFAULT.into());
            } else if is_message_route && route.properties.contains_key(expression_property) {
                let text = "is omitted: the route has no route response, so its clients get no replies. Add it if they should";
                self.warn(route, expression_property, text);
            }

            if let Some(integration) = integration {
                definition
                    .insert("target".into(), format!("integrations/{}", integration.key).into());
                // The response to `$connect` decides the handshake, so it also reaches the client.
                if is_two_way || key == CONNECT {
                    replying_integrations.insert(&*integration.key);
                }
            }
            if definitions.insert(key, definition.into()).is_some() {
                let text = "another route of this API has the same key";
                self.errors.push(Note::new(&route.address, "route_key", text));
            }
        }
        (definitions, replying_integrations)
    }

    /// Returns the integration of a route. A target that is not in the files is an error.
    fn target_integration(&mut self, route: &'a Resource) -> Option<&'a Resource> {
        self.copy_properties(route, &["target"]).remove("target")?;
        let id = route.text("target").and_then(|target| target.strip_prefix("integrations/"));
        let found = id.and_then(|id| {
            let mut candidates = self.index.with_id(ResourceKind::Integration, id).iter().copied();
            candidates.find(|integration| integration.text("api_id") == route.text("api_id"))
        });
        if found.is_none() {
            let text = "is not an integration of this API in this file";
            self.errors.push(Note::new(&route.address, "target", text));
        }
        found
    }

    /// Converts the `$connect` route, with its authorization.
    fn connect_route(&mut self, route: &Resource) -> Map<String, Value> {
        let names =
            ["api_key_required", "authorization_type", "operation_name", "request_parameters"];
        let mut definition = self.copy_properties(route, &names);
        if let Some(Value::Object(parameters)) = definition.get_mut("request_parameters") {
            // Some templates have `true` instead of `{"required": true}`.
            for required in parameters.values_mut().filter(|value| !value.is_object()) {
                *required = json!({ "required": with_definition_type("required", required) });
            }
        }

        if definition.get("api_key_required") == Some(&json!(true)) {
            let text = "add `api_keys` and `usage_plans` to the nodes' configuration";
            self.warn(route, "api_key_required", text);
        }
        match route.text("authorization_type") {
            Some("AWS_IAM") => {
                let text = "add `principals` with access keys to the nodes' configuration";
                self.warn(route, "authorization_type", text);
            }
            Some("CUSTOM" | "JWT") => {
                definition.extend(self.copy_properties(route, &["authorization_scopes"]));
                if let Some(id) = self.required_text(route, "authorizer_id") {
                    definition.insert("authorizer_id".to_owned(), self.authorizer_key(route, &id));
                }
            }
            Some(_) | None => (),
        }
        definition
    }

    /// Returns the key of the authorizer with this ID. If there is none, records an error.
    fn authorizer_key(&mut self, route: &Resource, id: &str) -> Value {
        let found = self.index.with_id(ResourceKind::Authorizer, id).first();
        if found.is_none() {
            let text = "this authorizer is not in the file: without it, everyone could connect";
            self.errors.push(Note::new(&route.address, "authorizer_id", text));
        }
        found.map_or(Value::Null, |authorizer| authorizer.key.as_str().into())
    }

    /// Converts a route other than `$connect` and `$disconnect`.
    fn message_route(
        &mut self,
        route: &Resource,
        models: &Map<String, Value>,
    ) -> Map<String, Value> {
        let names = ["model_selection_expression", "operation_name", "request_models"];
        let mut definition = self.copy_properties(route, &names);
        // API Gateway does not wait for a client's earlier messages. Applications rely on that, for
        // example to stop a function that is still running.
        definition.insert("concurrent".to_owned(), true.into());
        let Some(Value::Object(request_models)) = definition.get_mut("request_models") else {
            // Without models, there is nothing to select.
            definition.shift_remove("model_selection_expression");
            return definition;
        };
        // Models are referred to by name, but some templates use the resource's ID. Replace such an
        // ID by the name.
        for model in request_models.values_mut().filter(|name| !models.contains_key(&text_of(name)))
        {
            let id = text_of(model);
            let resource = self.index.with_id(ResourceKind::Model, &id).first();
            if let Some(name) = resource.and_then(|resource| resource.text("name")) {
                *model = name.into();
            }
        }
        definition
    }

    /// Converts the API's stages (its instances, such as `prod` and `test`). An API without a stage
    /// gets the stage `prod`.
    fn stages(&mut self, api: &'a Resource, routes: &Map<String, Value>) -> Map<String, Value> {
        let mut definitions = Map::new();
        for stage in self.index.children(ResourceKind::Stage, api) {
            if let Some(name) = self.required_text(stage, "stage_name") {
                definitions.insert(name, self.stage(stage, routes).into());
            }
        }

        for deployment in self.index.children(ResourceKind::Deployment, api) {
            // The deployment creates a stage of this name.
            if let Some(name) =
                self.copy_properties(deployment, &["stage_name"]).remove("stage_name")
            {
                definitions.entry(text_of(&name)).or_insert(json!({}));
            }
        }

        if definitions.is_empty() {
            self.warn(api, "", "has no stage in this file: the stage `prod` was added");
            definitions.insert("prod".to_owned(), json!({}));
        }

        // By default, a stage also has a hub, an endpoint for clients that speak Web PubSub's
        // protocols. API Gateway has none, so allow only plain clients.
        for stage in definitions.values_mut() {
            stage["clients"] = json!(["plain"]);
        }
        definitions
    }

    fn stage(&mut self, stage: &Resource, routes: &Map<String, Value>) -> Map<String, Value> {
        let mut definition = self.copy_properties(stage, &["description", "stage_variables"]);
        let settings = self.copy_properties(stage, &["default_route_settings", "route_settings"]);
        if let Some(limits) = settings.get("default_route_settings").and_then(throttling_limits) {
            definition.insert("default_route_settings".to_owned(), limits);
        }
        if let Some(Value::Object(route_settings)) = settings.get("route_settings") {
            let mut by_route = Map::new();
            for (key, value) in route_settings {
                let can_be_limited =
                    key != DISCONNECT && (key == CONNECT || routes.contains_key(key));
                if can_be_limited && let Some(limits) = throttling_limits(value) {
                    by_route.insert(key.clone(), limits);
                }
            }
            if !by_route.is_empty() {
                definition.insert("route_settings".to_owned(), by_route.into());
            }
        }
        if let Some(log) = stage.properties.get("access_log_settings") {
            // The whole setting may be a gap, and then has no `format`.
            definition.extend(self.access_log(stage, log.get("format").unwrap_or(log)));
        }
        definition
    }

    /// Returns the name and value of a stage's access log setting. If the format cannot be
    /// converted, warns and returns `None`.
    fn access_log(&mut self, stage: &Resource, format: &Value) -> Option<(String, Value)> {
        let name = "access_log_settings";
        let parsed = match gap_reason(format) {
            Some(why) => Err(why.to_owned()),
            None => {
                // Unknown variables become `-`. If the format is then invalid, such as JSON with an
                // unquoted variable, try `null`.
                let replaced = |filler| without_unknown_variables(text_of(format), filler);
                replaced("-").or_else(|_| replaced("null")).map_err(|error| error.to_string())
            }
        };
        let (format, unknown) = match parsed {
            Ok(parsed) => parsed,
            Err(why) => {
                self.warn(stage, name, format!("is omitted: {why}"));
                return None;
            }
        };

        if !unknown.is_empty() {
            self.warn(
                stage,
                name,
                format!("these variables have no value: {}", unknown.join(", ")),
            );
        }
        self.warn(
            stage,
            name,
            "the access log is written to standard output instead of CloudWatch",
        );
        Some((name.to_owned(), json!({ "destination": "stdout", "format": format })))
    }

    /// Returns the domain name and the definition of an API mapping, or `None` if it is omitted.
    fn api_mapping(
        &mut self,
        mapping: &Resource,
        apis: &Map<String, Value>,
    ) -> Option<(String, Value)> {
        let id = mapping.text("api_id")?;
        let api = self.index.with_id(ResourceKind::Api, id).first()?;
        let stages = apis.get(&api.key)?["stages"].as_object()?;
        let name = self.required_text(mapping, "domain_name")?;
        let stage = self.required_text(mapping, "stage")?;
        if !stages.contains_key(&stage) {
            self.warn(mapping, "stage", format!("is omitted: the API has no stage `{stage}`"));
            return None;
        }

        let mut definition = self.copy_properties(mapping, &["api_mapping_key"]);
        definition.insert("api_id".to_owned(), api.key.clone().into());
        definition.insert("stage".to_owned(), stage.into());
        let text = format!("point `{name}` to the nodes, and add its certificate to `edge.tls`");
        self.warn(mapping, "domain_name", text);
        Some((name, definition.into()))
    }

    /// Reports the `$connect` routes that are in no API. `omitted` has those that did not even
    /// become resources.
    fn report_omitted_connects(&mut self, mut omitted: Vec<OmittedConnect>) {
        for route in self.resources {
            let why = match route.text("api_id") {
                Some(id) if self.index.contains(ResourceKind::Api, id) => continue,
                // An unknown ID has already been reported as an error.
                Some(id) if gap_reason(&id.into()).is_some() => continue,
                Some(id) => format!(
                    "no API in the files has the ID `{id}`. Add the API's file, or for a template give the \
                     deployed ID with --resources or --parameter 'LOGICAL_ID={id}'"
                ),
                None => "the route names no API".to_owned(),
            };
            omitted.extend(OmittedConnect::for_route(route, &why));
        }
        for OmittedConnect { note, is_needed: is_error } in omitted {
            let notes = if is_error { &mut self.errors } else { &mut self.warnings };
            notes.push(note);
        }
    }

    /// Reports resources whose parent is missing. A resource whose API is not in the file is
    /// omitted with a warning. If only its route or integration is missing, that is an error.
    fn report_orphans(&mut self) {
        for resource in self.resources.iter().filter(|other| other.kind != ResourceKind::Api) {
            // An ID that cannot be resolved may be that of an API in this file, so a warning is not
            // enough. `copy_properties` then records an error, and returns an empty map.
            if let Some(id) = resource.text("api_id")
                && !self.copy_properties(resource, &["api_id"]).is_empty()
                && !self.index.contains(ResourceKind::Api, id)
            {
                let text = "is omitted: its API is not in this file";
                self.warnings.push(Note::new(&resource.address, "api_id", text));
                continue;
            }

            let (parent_property, kind) = resource.kind.parent();
            if kind != ResourceKind::Api
                && let Some(id) = self.required_text(resource, parent_property)
                && !self.index.contains(kind, &id)
            {
                self.errors.push(Note::new(
                    &resource.address,
                    parent_property,
                    "is not in this file",
                ));
            }
        }
    }
}

/// Replaces the variables that Posthorn's access log does not have by `filler`. Returns the new
/// format, and the names of those variables.
fn without_unknown_variables(
    mut format: String,
    filler: &str,
) -> Result<(String, Vec<Box<str>>), FormatError> {
    let mut unknown = Vec::new();
    loop {
        match AccessLogFormat::parse(&format) {
            Ok(_) => return Ok((format, unknown)),
            Err(FormatError::UnknownVariable(name)) => {
                // Skip matches that are only the beginning of a longer name.
                let is_whole = |at: &usize| {
                    let mut rest = format[at + name.len()..].trim_start_matches('.').chars();
                    !rest.next().is_some_and(|next| next.is_alphanumeric() || next == '_')
                };
                let at = format.match_indices(&*name).map(|(at, _)| at).find(is_whole);
                let Some(at) = at else { return Err(FormatError::UnknownVariable(name)) };
                format.replace_range(at..at + name.len(), filler);
                unknown.push(name);
            }
            Err(error) => return Err(error),
        }
    }
}

/// Returns the rate and burst limits in a route's settings. If only one is set, the other gets
/// AWS's default.
fn throttling_limits(settings: &Value) -> Option<Value> {
    let rate = settings.get("throttling_rate_limit");
    let burst = settings.get("throttling_burst_limit");
    if rate.is_none() && burst.is_none() {
        return None;
    }
    Some(json!({
        "throttling_rate_limit": rate.cloned().unwrap_or(RATE_DEFAULT.into()),
        "throttling_burst_limit": burst.cloned().unwrap_or(BURST_DEFAULT.into()),
    }))
}

/// Converts the value of the property `name` to the type that the definition needs. CloudFormation
/// accepts strings for numbers and Booleans, and vice versa. With an empty `name`, a scalar becomes
/// a string.
fn with_definition_type(name: &str, value: &Value) -> Value {
    match (name, value) {
        ("schema", schema) => schema.clone(),
        // The user names these members, so a name such as `required` must not select a type.
        ("request_templates" | "response_templates" | "stage_variables", Value::Object(texts)) => {
            texts
                .iter()
                .map(|(name, text)| (name.clone(), with_definition_type("", text)))
                .collect()
        }
        (_, Value::Object(members)) => members
            .iter()
            .map(|(name, value)| (name.clone(), with_definition_type(name, value)))
            .collect(),
        (_, Value::Array(items)) => {
            items.iter().map(|item| with_definition_type("", item)).collect()
        }
        (
            "api_key_required"
            | "disable_execute_api_endpoint"
            | "disable_schema_validation"
            | "required",
            value,
        ) => json!(matches!(&*text_of(value).to_ascii_lowercase(), "true" | "yes" | "on")),
        ("timeout_in_millis" | "throttling_burst_limit" | "throttling_rate_limit", value) => {
            serde_json::from_str(&text_of(value)).unwrap_or(value.clone())
        }
        (_, value) => text_of(value).into(),
    }
}
