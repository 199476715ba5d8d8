//! Converts APIs of API Gateway to API definitions. The input is a CloudFormation template or the output of
//! `terraform show -json`.
//!
//! Both describe the same resources with the same names. [`cloudformation`] and [`terraform`] convert them
//! to a common form, [`Resource`]. [`definition`] creates API definitions from these. This module does no
//! I/O.

mod cloudformation;
mod definition;
mod functions;
mod gaps;
mod integration;
mod references;
mod serverless;
mod source;
mod terraform;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;

use serde_json::{Map, Value};

/// Values of references, by the text of the reference: parameters, and values that only the deployed stack
/// knows.
pub type Parameters = BTreeMap<String, String>;

#[derive(Debug)]
pub struct Converted {
    /// An API definition file: `apis` and `domain_names`.
    pub definition: Value,
    /// Settings that were not converted, or that require further steps.
    pub notes: Vec<Note>,
}

/// A message about a property of a resource.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Note {
    /// The resource's name in the file: a logical ID, or an address of Terraform.
    pub resource: String,
    /// In snake case. Empty if it is about the whole resource.
    pub property: String,
    pub text: String,
}

/// With an error, there is no definition.
#[derive(Default)]
struct Notes {
    warnings: Vec<Note>,
    errors: Vec<Note>,
}

#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    #[error("is neither JSON nor YAML: {0}")]
    Syntax(String),
    #[error(
        "is neither a CloudFormation template nor the output of `terraform show -json`: it has no \
         `Resources`, `values` or `planned_values`"
    )]
    Format,
    #[error("has no WebSocket API (AWS::ApiGatewayV2::Api with the protocol type WEBSOCKET)")]
    NoApi(Vec<Note>),
    /// The definition needs values that the file does not contain.
    #[error("lacks values that the definition needs")]
    Unresolved(Vec<Note>),
}

/// A resource of API Gateway.
#[derive(Debug)]
struct Resource {
    /// Its name in the file.
    address: String,
    kind: Kind,
    /// The ID by which other resources refer to it.
    id: String,
    /// Its key in the definition.
    key: String,
    /// Properties by their names in snake case, as in API definitions.
    properties: Map<String, Value>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Api,
    ApiMapping,
    Authorizer,
    Deployment,
    DomainName,
    Integration,
    IntegrationResponse,
    Model,
    Route,
    RouteResponse,
    Stage,
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.property.is_empty() { "" } else { ": " };
        write!(f, "{}{separator}{}: {}", self.resource, self.property, self.text)
    }
}

impl Note {
    fn new(resource: &str, property: &str, text: impl Into<String>) -> Note {
        Note { resource: resource.to_owned(), property: property.to_owned(), text: text.into() }
    }
}

impl Kind {
    /// The kind for a type's name in snake case.
    fn named(name: &str) -> Option<Kind> {
        Some(match name {
            "api" => Kind::Api,
            "api_mapping" => Kind::ApiMapping,
            "authorizer" => Kind::Authorizer,
            "deployment" => Kind::Deployment,
            "domain_name" => Kind::DomainName,
            "integration" => Kind::Integration,
            "integration_response" => Kind::IntegrationResponse,
            "model" => Kind::Model,
            "route" => Kind::Route,
            "route_response" => Kind::RouteResponse,
            "stage" => Kind::Stage,
            _ => return None,
        })
    }
}

impl Resource {
    fn text(&self, property: &str) -> Option<&str> {
        self.properties.get(property).and_then(Value::as_str)
    }
}

/// `text` is the content of the file.
pub fn convert(text: &str, given: &Parameters) -> Result<Converted, ImportError> {
    let mut notes = Notes::default();
    let mut document = source::read(text).map_err(ImportError::Syntax)?;
    let resources = if document.get("Resources").is_some_and(Value::is_object) {
        serverless::expand(&mut document);
        cloudformation::resources(&document, given, &mut notes)
    } else if let Some(values) = document.get("planned_values").or(document.get("values")) {
        terraform::resources(&document, values, given, &mut notes)
    } else {
        return Err(ImportError::Format);
    };
    definition::convert(&resources, notes)
}

/// Reads the output of `aws cloudformation describe-stack-resources` for a deployed stack: the names of its
/// resources, its region and its account.
pub fn parameters_of_stack(text: &str) -> Result<Parameters, String> {
    let document: Value = serde_json::from_str(text).map_err(|error| error.to_string())?;
    let resources = document.get("StackResources").or(document.get("StackResourceSummaries"));
    let resources = resources.and_then(Value::as_array);
    let resources =
        resources.ok_or("is not the output of `aws cloudformation describe-stack-resources`")?;
    let mut parameters = Parameters::new();
    for resource in resources {
        let text = |name: &str| resource[name].as_str();
        if let (Some(id), Some(name)) = (text("LogicalResourceId"), text("PhysicalResourceId")) {
            parameters.insert(id.to_owned(), name.to_owned());
        }
        // arn:aws:cloudformation:eu-west-1:123456789012:stack/chat/…
        let stack: Vec<_> = text("StackId").unwrap_or_default().split([':', '/']).collect();
        if let ["arn", partition, "cloudformation", region, account, "stack", name, ..] = stack[..]
        {
            for (parameter, value) in [
                ("AWS::Partition", partition),
                ("AWS::Region", region),
                ("AWS::AccountId", account),
                ("AWS::StackName", name),
            ] {
                parameters.insert(parameter.to_owned(), value.to_owned());
            }
        }
    }
    Ok(parameters)
}

/// `IntegrationUri` becomes `integration_uri`.
fn snake_case(name: &str) -> String {
    let mut snake = String::with_capacity(name.len() + 4);
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && !snake.is_empty() {
            snake.push('_');
        }
        snake.push(letter.to_ascii_lowercase());
    }
    snake
}
