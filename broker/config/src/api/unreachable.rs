//! Warns of parts of an API's definition that are valid, but that no client can ever reach.
//!
//! Examples are a route that no message can select, and a template for a status that never occurs.
//! Each function here looks for one kind of such parts, and returns the warnings. A `place` is the
//! key path of an item, such as `stages.prod`.
//!
//! An *integration* says how a route calls its backend. It is *custom* if it uses templates and
//! integration responses. A route is *two-way* if the client receives the integration's reply.

use std::collections::BTreeMap;

use posthorn_api_gateway::mapping::aws_service::needs_template;
use posthorn_api_gateway::mapping::responses::ResponseKey;
use posthorn_api_gateway::mapping::templates::{TemplateTable, unescaped};
use posthorn_api_gateway::route::expression::{Expression, ExpressionPurpose};
use posthorn_api_gateway::route::table::RouteKey;
use posthorn_auth::identity_source::CONTEXT_NAMES;
use posthorn_types::spelling::is_near;

use crate::api::integration::RawIntegration;
use crate::api::mapping::NamedTexts;
use crate::api::topics::covers;
use crate::api::{Api, Authorization, ClientKind, RawApi, RawStage};
use crate::parsing::error::Fault;

/// The HTTP statuses that a backend can reply with.
const STATUSES: std::ops::Range<u16> = 100..600;

/// Returns all warnings for an API. `api` is the validated form of `raw`.
pub(super) fn warnings(raw: &RawApi, api: &Api) -> Vec<Fault> {
    let mut warnings = unselected_routes(raw, api);
    for (key, route) in &raw.routes {
        warnings.extend(unselected_keys(
            &format!("routes.{key}.request_models"),
            &route.request_models,
            route.model_selection_expression.as_deref(),
            ExpressionPurpose::Model,
        ));
    }

    let mut routes_by_integration: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for (key, route) in &api.routes {
        let routes = routes_by_integration.entry(&*route.integration).or_default();
        routes.push((key.as_str(), route.is_two_way));
    }
    for (id, integration) in &raw.integrations {
        let routes = routes_by_integration.remove(&**id).unwrap_or_default();
        warnings.extend(integration_warnings(raw, id, integration, &routes));
    }

    if raw.stages.is_empty() {
        warnings.push(Fault::new("stages", "is empty, so no client can connect"));
    }
    if api.history_bytes_max.is_some() && raw.stages.values().all(|stage| stage.history.is_empty())
    {
        warnings
            .push(Fault::new("history_bytes_max", "reserves memory, but no stage has a history"));
    }
    for (name, stage) in &raw.stages {
        let place = format!("stages.{name}");
        warnings.extend(ineffective_stage_settings(&place, stage));
        if let Some(settings) = api.stages.get(name) {
            warnings.extend(dropped_claim(&place, stage, &settings.authorization));
        }
    }

    warnings.extend(absent_identity_sources(raw));
    warnings
}

/// Returns all warnings for the integration `id`. `routes` has the key of each of its routes, and
/// whether that is two-way.
fn integration_warnings(
    raw: &RawApi,
    id: &str,
    integration: &RawIntegration,
    routes: &[(&str, bool)],
) -> Vec<Fault> {
    let place = format!("integrations.{id}");
    let mut warnings = Vec::new();
    // Only custom integrations use templates and responses. Other types already get a warning for
    // having any.
    if integration.is_custom() {
        warnings.extend(unselected_templates(&place, integration));
        warnings.extend(unselected_responses(&place, integration));
    }
    if !routes.is_empty() {
        warnings.extend(needing_another_route(&place, integration, routes));
        let has_no_body = |key: &str| key == RouteKey::CONNECT || key == RouteKey::DISCONNECT;
        if routes.iter().all(|(key, _)| has_no_body(key)) {
            warnings.extend(needing_a_body(&place, integration));
        } else if integration.request_templates.is_empty()
            && integration.integration_uri.as_ref().is_some_and(|uri| needs_template(uri))
        {
            let message =
                "fails for every message: this service gets a request only from request_templates";
            warnings.push(Fault::new(&*place, message));
        }
    }
    for (name, source) in &integration.request_parameters {
        let Some(variable) = source.strip_prefix("stageVariables.") else { continue };
        if !raw.stages.values().any(|stage| stage.stage_variables.contains_key(variable)) {
            let message = "never has a value: no stage has this variable";
            warnings.push(Fault::new(format!("{place}.request_parameters.{name}"), message));
        }
    }
    warnings
}

/// Warns of each authorizer's first identity source that names an unknown member of `context`.
fn absent_identity_sources(raw: &RawApi) -> Vec<Fault> {
    let is_absent = |source: &str| {
        source.strip_prefix("context.").is_some_and(|name| !CONTEXT_NAMES.contains(&name))
    };
    let mut warnings = Vec::new();
    for (id, authorizer) in &raw.authorizers {
        if let Some(index) = authorizer.identity_source.iter().position(|source| is_absent(source))
        {
            let message = format!(
                "never has a value, so all clients get 401: use one of {}",
                CONTEXT_NAMES.join(", ")
            );
            warnings
                .push(Fault::new(format!("authorizers.{id}.identity_source[{index}]"), message));
        }
    }
    warnings
}

/// Warns of a stage's settings for clients, histories and presence that have no effect.
fn ineffective_stage_settings(place: &str, stage: &RawStage) -> Vec<Fault> {
    let mut warnings = Vec::new();
    if stage.clients.as_ref().is_some_and(Vec::is_empty) {
        warnings.push(Fault::new(format!("{place}.clients"), "is empty, so no client can connect"));
    }
    for (index, later) in stage.history.iter().enumerate() {
        if stage.history[..index].iter().any(|earlier| earlier.hides(later)) {
            let message = "is never selected: an earlier entry matches all its names";
            warnings.push(Fault::new(format!("{place}.history[{index}]"), message));
        }
    }
    for (index, pattern) in stage.presence.iter().enumerate() {
        if stage.observed_presence.iter().any(|observed| covers(observed, pattern)) {
            let message = "is never selected: observed_presence matches all its names";
            warnings.push(Fault::new(format!("{place}.presence[{index}]"), message));
        }
    }
    if !stage.presence_data.is_empty()
        && stage.presence.is_empty()
        && stage.observed_presence.is_empty()
    {
        let message = "has no effect: name groups in presence or observed_presence";
        warnings.push(Fault::new(format!("{place}.presence_data"), message));
    }
    warnings
}

/// Warns of the first name in `presence_data` (the values that lists of online users show) whose
/// claim a JWT authorizer does not keep.
fn dropped_claim(place: &str, stage: &RawStage, authorization: &Authorization) -> Option<Fault> {
    let alternatives = match authorization {
        Authorization::Any(alternatives) => alternatives,
        single => std::slice::from_ref(single),
    };
    let is_dropped = |name: &String| {
        alternatives
            .iter()
            .any(|alternative| matches!(alternative, Authorization::Jwt(jwt) if !jwt.keeps(name)))
    };
    let index = stage.presence_data.iter().position(is_dropped)?;
    let message =
        "is not in the authorizer's kept_claims, so only a tag can give it a value: add it there";
    Some(Fault::new(format!("{place}.presence_data[{index}]"), message))
}

/// Warns of route keys that no message can select, or that look like a misspelled predefined route.
fn unselected_routes(raw: &RawApi, api: &Api) -> Vec<Fault> {
    // Clients of a *hub* (the endpoint for Web PubSub's libraries) name the route in each event, so
    // they can select any route.
    let mut kinds = raw.stages.values().flat_map(|stage| stage.clients.iter().flatten());
    let is_hub = kinds.any(|kind| matches!(kind, ClientKind::Hub | ClientKind::Anonymous));

    let mut warnings = Vec::new();
    for key in raw.routes.keys() {
        if let Some(meant) = resembled_route(key)
            && !raw.routes.contains_key(meant)
        {
            let message = format!(
                "is an ordinary route for messages with this key: for the predefined route, write {meant}"
            );
            warnings.push(Fault::new(format!("routes.{key}"), message));
            continue;
        }

        let message = if key.starts_with("\\$") {
            "is an ordinary key: remove the backslash"
        } else if key.starts_with('$') || is_hub || api.route_selection_expression.can_produce(key)
        {
            // The route is predefined, or a message can select it.
            continue;
        } else if !raw.route_selection_expression.contains('$') {
            "is never selected: route_selection_expression has no variable, such as $request.body.action"
        } else {
            "is never selected: route_selection_expression cannot have this value"
        };
        warnings.push(Fault::new(format!("routes.{key}"), message));
    }
    warnings
}

/// Returns the predefined route that an ordinary key such as `connect` or `onDisconnect` looks
/// like. The routes for notifications, such as `$left`, are not considered, because `left` and
/// `joined` are plausible keys for messages.
pub(super) fn resembled_route(key: &str) -> Option<&'static str> {
    if key.trim_start_matches('\\').starts_with('$') {
        return None;
    }
    let is_meant = |route: &&str| {
        let name = route.trim_start_matches('$');
        is_near(key, name) || is_near(key, &format!("on{name}"))
    };
    [RouteKey::CONNECT, RouteKey::DISCONNECT, RouteKey::DEFAULT, RouteKey::MAY_JOIN]
        .into_iter()
        .find(is_meant)
}

/// Warns of the request and response templates of an integration that are never selected.
fn unselected_templates(place: &str, integration: &RawIntegration) -> Vec<Fault> {
    let mut warnings = unselected_keys(
        &format!("{place}.request_templates"),
        &integration.request_templates,
        integration.template_selection_expression.as_deref(),
        ExpressionPurpose::RequestTemplate,
    );
    for (key, response) in &integration.integration_responses {
        let place = format!("{place}.integration_responses.{key}.response_templates");
        let selection = response.template_selection_expression.as_deref();
        warnings.extend(unselected_keys(
            &place,
            &response.response_templates,
            selection,
            ExpressionPurpose::ResponseTemplate,
        ));

        // A template for a status is unreachable if that status does not select this response. The
        // response of a Lambda function is selected by its error message instead.
        let variable = selection.map(|text| text.trim_matches(['$', '{', '}']));
        let selects_by_status = variable == Some("integration.response.statuscode");
        if selects_by_status && !integration.is_custom_lambda() {
            let is_for_other_response = |status: &str| match key.parse() {
                Ok(ResponseKey::Literal(literal)) => *status != *literal,
                Ok(ResponseKey::Pattern(_, pattern)) => !pattern.is_match(status),
                Ok(ResponseKey::Default) | Err(_) => false,
            };
            for status in response.response_templates.keys() {
                if status.parse::<u16>().is_ok() && is_for_other_response(status) {
                    let message = "is never selected: this response is for other statuses";
                    warnings.push(Fault::new(format!("{place}.{status}"), message));
                }
            }
        }
    }
    warnings
}

/// Warns of the keys in `entries` (templates or models) that the `selection` expression never
/// selects.
fn unselected_keys(
    place: &str,
    entries: &NamedTexts,
    selection: Option<&str>,
    purpose: ExpressionPurpose,
) -> Vec<Fault> {
    // An invalid expression is an error already.
    let Ok(expression) = selection.map(|text| Expression::parse(text, purpose)).transpose() else {
        return Vec::new();
    };
    let table =
        TemplateTable::new(expression, entries.keys().map(|key| (key.clone(), ())).collect());

    let mut warnings = Vec::new();
    for key in entries.keys() {
        // A key can be written with or without the backslash that escapes `$`.
        let plain = unescaped(key);
        let why = if plain != **key && entries.contains_key(&*plain) {
            format!("`{plain}` is the same key")
        } else if table.can_select(&plain) {
            continue;
        } else if let Some(text) = selection {
            format!("the selection expression `{text}` does not lead to this key")
        } else {
            "add a selection expression, or use only the key $default".to_owned()
        };
        warnings.push(Fault::new(format!("{place}.{key}"), format!("is never selected: {why}")));
    }
    warnings
}

/// Warns of the integration responses that no status selects.
fn unselected_responses(place: &str, integration: &RawIntegration) -> Vec<Fault> {
    // The response of a Lambda function is selected by its error message, which can be any text.
    if integration.is_custom_lambda() {
        return Vec::new();
    }

    let keys: BTreeMap<_, ResponseKey> = integration
        .integration_responses
        .keys()
        .filter_map(|text| Some((text, text.parse().ok()?)))
        .collect();
    let mut unmatched: Vec<_> = STATUSES.map(|status| status.to_string()).collect();
    let (literals, others): (Vec<_>, Vec<_>) =
        keys.iter().partition(|(_, key)| matches!(key, ResponseKey::Literal(_)));
    let mut warnings = Vec::new();

    // Apply the keys in the order of their precedence: exact statuses first, then patterns. A key
    // that removes no status from `unmatched` is never selected.
    for (text, key) in literals.into_iter().chain(others) {
        let before = unmatched.len();
        match key {
            ResponseKey::Default => continue,
            ResponseKey::Literal(literal) => unmatched.retain(|status| **status != **literal),
            ResponseKey::Pattern(_, pattern) => {
                unmatched.retain(|status| !pattern.is_match(status));
            }
        }
        if unmatched.len() == before {
            let message = "is never selected: it matches no status, or only statuses that other keys already match. \
                Use a status, /PATTERN/ or $default";
            warnings.push(Fault::new(format!("{place}.integration_responses.{text}"), message));
        }
    }
    warnings
}

/// Warns of parameters and templates that read the body of a message, in an integration that only
/// `$connect` and `$disconnect` use.
fn needing_a_body(place: &str, integration: &RawIntegration) -> Vec<Fault> {
    let mut warnings = Vec::new();
    for (name, source) in &integration.request_parameters {
        if source.starts_with("route.request.body") {
            let message = "never has a value: $connect and $disconnect have no body";
            warnings.push(Fault::new(format!("{place}.request_parameters.{name}"), message));
        }
    }

    // If the selection expression is a single reference to the body, only `$default` is ever
    // selected.
    let selection = integration.template_selection_expression.as_deref().unwrap_or_default();
    // An expression with several parts has a `}` before its end, as in `${a}-${b}`.
    let is_one_part = !selection.trim_end_matches('}').contains('}');
    if integration.is_custom()
        && is_one_part
        && selection.replace('{', "").starts_with("$request.body")
    {
        let keys = integration.request_templates.keys().filter(|key| unescaped(key) != "$default");
        let message = "is never selected: $connect and $disconnect have no body";
        warnings.extend(
            keys.map(|key| Fault::new(format!("{place}.request_templates.{key}"), message)),
        );
    }
    warnings
}

/// Warns of parameters and responses that only work on another kind of route.
///
/// `routes` has the key of each route that uses the integration, and whether that route is two-way.
fn needing_another_route(
    place: &str,
    integration: &RawIntegration,
    routes: &[(&str, bool)],
) -> Vec<Fault> {
    let mut warnings = Vec::new();
    // On `$connect`, all parameters and responses work.
    if routes.iter().any(|(key, _)| *key == RouteKey::CONNECT) {
        return warnings;
    }

    for (name, source) in &integration.request_parameters {
        if source.starts_with("route.request.") && !source.starts_with("route.request.body") {
            let message = "never has a value: only $connect has headers and a query";
            warnings.push(Fault::new(format!("{place}.request_parameters.{name}"), message));
        }
    }

    // Only custom integrations have responses, and `$mayJoin` uses them fully.
    if !integration.is_custom() || routes.iter().any(|(key, _)| *key == RouteKey::MAY_JOIN) {
        return warnings;
    }
    let is_two_way = routes.iter().any(|(_, is_two_way)| *is_two_way);
    for (key, response) in &integration.integration_responses {
        let place = format!("{place}.integration_responses.{key}");
        if !response.response_parameters.is_empty() {
            let message = "is never sent: only replies to $connect and $mayJoin have headers";
            warnings.push(Fault::new(format!("{place}.response_parameters"), message));
        }
        if !response.response_templates.is_empty() && !is_two_way {
            let message = "is never sent: give the route a route_response_selection_expression";
            warnings.push(Fault::new(format!("{place}.response_templates"), message));
        }
    }
    warnings
}
