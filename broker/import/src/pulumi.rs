//! Reads the resources in the output of `pulumi stack export`.
//!
//! Pulumi's provider for AWS is built on Terraform's. So the properties are those of Terraform, in
//! camel case.

use serde_json::{Map, Value, json};

use crate::gaps::gap;
use crate::omissions::OmittedConnect;
use crate::terraform::{SINGLE_BLOCKS, key_of, normalized};
use crate::{Notes, Resource, ResourceKind, snake_case};

const API_GATEWAY: &str = "aws:apigatewayv2/";
const NATIVE_ROUTE: &str = "aws-native:apigatewayv2:Route";
/// Pulumi marks an object that stands for a secret with this key.
const SIGNATURE: &str = "4dabf18193072939515e22adb298388d";

/// Returns the API Gateway resources among the `exported` resources of a stack.
pub(super) fn resources(exported: &[Value], notes: &mut Notes) -> Vec<Resource> {
    let mut resources = Vec::new();
    // Resources with `delete` only wait for their deletion.
    for entry in exported.iter().filter(|entry| entry["delete"] != true) {
        let Some(resource) = resource(entry) else { continue };
        if entry["type"] == NATIVE_ROUTE {
            let why = "resources of the provider `aws-native` are not read";
            notes.omitted.extend(OmittedConnect::for_route(&resource, why));
        } else if entry["external"] == true {
            // The stack only refers to this resource, and does not manage it.
            let why = "add the export of the stack that owns it";
            notes.omitted.extend(OmittedConnect::for_route(&resource, why));
        } else {
            resources.push(resource);
        }
    }
    resources
}

/// Converts one exported resource. Returns `None` if it does not belong to API Gateway.
fn resource(exported: &Value) -> Option<Resource> {
    // aws:apigatewayv2/routeResponse:RouteResponse
    let type_name = exported["type"].as_str()?;
    if !type_name.starts_with(API_GATEWAY) && type_name != NATIVE_ROUTE {
        return None;
    }
    let (_, name) = type_name.rsplit_once(':')?;
    let kind = ResourceKind::from_name(&snake_case(name))?;
    let address = exported["urn"].as_str()?.rsplit("::").next()?.to_owned();

    // An output replaces the input with the same name.
    let members = ["inputs", "outputs"].into_iter().filter_map(|part| exported[part].as_object());
    let properties = members
        .flatten()
        .map(|(name, value)| as_in_terraform(name, without_marks(value, plaintext_of)));
    let properties = normalized(kind, properties.collect());
    let id = exported["id"].as_str().unwrap_or(&address).to_owned();
    Some(Resource { key: key_of(&address), address, kind, id, properties })
}

/// Converts the name and value of a property to Terraform's form.
fn as_in_terraform(name: &str, value: Value) -> (String, Value) {
    let name = snake_case(name);
    match (name.as_str(), &value) {
        ("request_parameters", Value::Array(items)) => {
            ("request_parameter".to_owned(), items.iter().map(terraform_block).collect())
        }
        ("route_settings", Value::Array(items)) => {
            (name, items.iter().map(terraform_block).collect())
        }
        (property, Value::Object(_)) if SINGLE_BLOCKS.contains(&property) => {
            (name, json!([terraform_block(&value)]))
        }
        _ => (name, value),
    }
}

/// Gives the members of a nested object the names that they have in Terraform.
fn terraform_block(block: &Value) -> Value {
    let mut members = Map::new();
    for (name, value) in block.as_object().into_iter().flatten() {
        let name = if name == "audiences" { "audience".to_owned() } else { snake_case(name) };
        members.insert(name, value.clone());
    }
    members.into()
}

/// Returns the value of a secret. If the export has it only encrypted, returns a *gap*: a marker
/// for an unknown value.
fn plaintext_of(secret: &Value) -> Value {
    let plain = secret["plaintext"].as_str().and_then(|text| serde_json::from_str(text).ok());
    plain.unwrap_or_else(|| gap("is a secret: export the stack with --show-secrets"))
}

/// Replaces each secret by the result of `replace`, and removes Pulumi's lists of defaults.
pub(super) fn without_marks(value: &Value, replace: fn(&Value) -> Value) -> Value {
    match value {
        Value::Object(members) if members.contains_key(SIGNATURE) => replace(value),
        Value::Object(members) => {
            let members = members.iter().filter(|(name, _)| *name != "__defaults");
            members.map(|(name, value)| (name.clone(), without_marks(value, replace))).collect()
        }
        Value::Array(items) => items.iter().map(|item| without_marks(item, replace)).collect(),
        plain => plain.clone(),
    }
}
