//! Compiles the *mapping* of an integration: the templates and parameters that turn a message into
//! a request, and the backend's reply into a response for the client.
//!
//! It also warns of *flaws*, which are places in templates that parse, but probably do not work as
//! intended. A `place` is the key path of an item, for error messages.

use std::collections::BTreeMap;
use std::sync::Arc;

use posthorn_api_gateway::mapping::content_handling::ContentHandling;
use posthorn_api_gateway::mapping::custom::{CustomMapping, RequestMapping, ResponseMapping};
use posthorn_api_gateway::mapping::parameters::{RequestParameters, ResponseParameters};
use posthorn_api_gateway::mapping::responses::{ResponseKey, ResponseTable};
use posthorn_api_gateway::mapping::templates::{Passthrough, TemplateTable};
use posthorn_api_gateway::route::expression::{Expression, ExpressionPurpose};
use posthorn_velocity::{Flaw, Template};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::parsing::blanks::Blank;
use crate::parsing::error::Fault;

/// A section of strings by name, such as templates or parameters.
pub(super) type NamedTexts = BTreeMap<Box<str>, String>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(super) enum PassthroughBehavior {
    /// Pass them on unchanged, except to an AWS service.
    WhenNoMatch,
    /// Like `WHEN_NO_MATCH` if there are no templates at all. Otherwise, reject them. This is the
    /// default.
    WhenNoTemplates,
    /// Reject them.
    Never,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(super) enum ContentHandlingStrategy {
    /// Decode base64.
    ConvertToBinary,
    /// Encode as base64.
    ConvertToText,
}

/// The settings of an integration that describe its request.
#[derive(Debug)]
pub(super) struct RawRequest<'a> {
    pub templates: &'a NamedTexts,
    pub selection: Option<&'a String>,
    pub parameters: &'a NamedTexts,
    pub passthrough: Option<PassthroughBehavior>,
    pub content_handling: Option<ContentHandlingStrategy>,
}

/// The response to a client, for replies that match this response's key.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RawResponse {
    /// Response templates by the value of `template_selection_expression`. `$default` is used for
    /// other values.
    #[serde(default)]
    #[schemars(extend("x-blank" = Blank::AllowedInValues))]
    pub response_templates: NamedTexts,
    /// Headers of the response to a rejected handshake: `route.response.header.NAME`. An accepted
    /// one gets only `Sec-WebSocket-Protocol`.
    #[serde(default)]
    pub response_parameters: NamedTexts,
    /// Selects the template for the reply. The syntax is that of `route_selection_expression`.
    pub template_selection_expression: Option<String>,
    /// How to convert the reply before it is sent to the client. Default: no conversion.
    content_handling_strategy: Option<ContentHandlingStrategy>,
}

/// Compiles the mapping. `selector` is the expression for the part of a reply that is compared with
/// the keys of `responses`.
pub(super) fn validate(
    place: &str,
    request: &RawRequest<'_>,
    responses: &BTreeMap<String, RawResponse>,
    selector: &'static str,
) -> Result<CustomMapping, Fault> {
    let request = request.validate(place)?;
    if responses.is_empty() {
        return Ok(CustomMapping { request, responses: None });
    }

    let mut mappings = Vec::new();
    for (text, response) in responses {
        let place = format!("{place}.integration_responses.{text}");
        let key: ResponseKey =
            text.parse().map_err(|error| Fault::new(&*place, format!("{error}")))?;
        mappings.push((key, response.validate(&place)?));
    }
    let selector = Expression::parse(selector, ExpressionPurpose::IntegrationResponse)
        .map_err(|error| Fault::new(place, error.to_string()))?;
    Ok(CustomMapping { request, responses: Some(ResponseTable::new(selector, mappings)) })
}

impl RawRequest<'_> {
    fn validate(&self, place: &str) -> Result<RequestMapping, Fault> {
        let RawRequest { templates, selection, parameters, passthrough, content_handling } = *self;
        let pairs = parameters.iter().map(|(key, value)| (&**key, &**value));
        let parameters = RequestParameters::parse(pairs).map_err(|error| {
            Fault::new(format!("{place}.request_parameters.{}", error.key), error.why.to_string())
        })?;
        Ok(RequestMapping {
            templates: template_table(place, "request_templates", templates, selection)?,
            passthrough: passthrough.map_or_else(Passthrough::default, Passthrough::from),
            parameters: Arc::new(parameters),
            content_handling: content_handling.map(ContentHandling::from),
        })
    }
}

impl RawResponse {
    /// Compiles the templates and headers of one integration response.
    fn validate(&self, place: &str) -> Result<ResponseMapping, Fault> {
        let RawResponse {
            response_templates,
            response_parameters,
            template_selection_expression,
            content_handling_strategy,
        } = self;
        let selection = template_selection_expression.as_ref();
        let pairs = response_parameters.iter().map(|(key, value)| (&**key, &**value));
        let parameters = ResponseParameters::parse(pairs).map_err(|error| {
            Fault::new(format!("{place}.response_parameters.{}", error.key), error.why.to_string())
        })?;
        Ok(ResponseMapping {
            templates: template_table(place, "response_templates", response_templates, selection)?,
            parameters,
            content_handling: content_handling_strategy.map(ContentHandling::from),
        })
    }
}

/// The maximum number of warnings for one template. Each warning lists all places that have the
/// same flaw.
const WARNINGS_MAX: usize = 12;

/// Returns warnings for the places in templates that fail, or that may not do what their author
/// expects. These are not errors, because messages may never reach those places.
///
/// `requests` has the request templates.
pub(super) fn flaws(
    place: &str,
    requests: &NamedTexts,
    responses: &BTreeMap<String, RawResponse>,
) -> Vec<Fault> {
    let mut warnings = Vec::new();
    let responses = responses.iter().map(|(key, response)| {
        (format!("integration_responses.{key}.response_templates"), &response.response_templates)
    });
    for (section, templates) in
        [("request_templates".to_owned(), requests)].into_iter().chain(responses)
    {
        for (name, text) in templates {
            // `validate` reports a template that does not parse.
            let Ok(template) = Template::parse(text) else { continue };
            let place = format!("{place}.{section}.{name}");
            for warning in describe(template.flaws()) {
                warnings.push(Fault::new(place.clone(), warning));
            }
        }
    }
    warnings
}

/// Returns the text of one warning for each kind of flaw.
fn describe(mut flaws: Vec<Flaw>) -> Vec<String> {
    let mut warnings = Vec::new();
    while let Some(first) = flaws.first().cloned() {
        if warnings.len() == WARNINGS_MAX {
            warnings.push(format!("has {} more places with a warning", flaws.len()));
            break;
        }
        // Remove all flaws of the first one's kind. `places[0]` is the first flaw's own place.
        let same = flaws.extract_if(.., |flaw| flaw.kind == first.kind);
        let places: Vec<_> =
            same.map(|Flaw { at, .. }| format!("{}:{}", at.line, at.column)).collect();
        match &places[1..] {
            [] => warnings.push(first.to_string()),
            others => warnings.push(format!("{first}. Also at {}", others.join(", "))),
        }
    }
    warnings
}

/// Parses the templates of the setting `key`, and the expression that selects one of them.
fn template_table(
    place: &str,
    key: &'static str,
    templates: &NamedTexts,
    selection: Option<&String>,
) -> Result<TemplateTable<Template>, Fault> {
    let mut parsed = BTreeMap::new();
    for (name, text) in templates {
        let template = Template::parse(text)
            .map_err(|error| Fault::new(format!("{place}.{key}.{name}"), error.to_string()))?;
        parsed.insert(name.clone(), template);
    }

    let Some(selection) = selection else { return Ok(TemplateTable::new(None, parsed)) };
    let purpose = match key {
        "request_templates" => ExpressionPurpose::RequestTemplate,
        _ => ExpressionPurpose::ResponseTemplate,
    };
    let selection_place = format!("{place}.template_selection_expression");
    let expression = Expression::parse(selection, purpose)
        .map_err(|error| Fault::new(selection_place, error.to_string()))?;
    Ok(TemplateTable::new(Some(expression), parsed))
}

impl From<PassthroughBehavior> for Passthrough {
    fn from(raw: PassthroughBehavior) -> Passthrough {
        match raw {
            PassthroughBehavior::WhenNoMatch => Passthrough::WhenNoMatch,
            PassthroughBehavior::WhenNoTemplates => Passthrough::WhenNoTemplates,
            PassthroughBehavior::Never => Passthrough::Never,
        }
    }
}

impl From<ContentHandlingStrategy> for ContentHandling {
    fn from(raw: ContentHandlingStrategy) -> ContentHandling {
        match raw {
            ContentHandlingStrategy::ConvertToBinary => ContentHandling::ConvertToBinary,
            ContentHandlingStrategy::ConvertToText => ContentHandling::ConvertToText,
        }
    }
}
