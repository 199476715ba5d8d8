//! Reads the resources of a Terraform state or plan, from the output of `terraform show -json`.
//!
//! A state contains every value. A plan lacks the values that are known only after `apply`, such as
//! the IDs of new resources. Such a value is found by following its [references](super::references)
//! to other resources. If that fails, it becomes a *gap*: a marker with the reason, which is an
//! error if the API definition needs the value.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use crate::gaps::{gap, gap_reason, unknown};
use crate::omissions::OmittedConnect;
use crate::references::{API_GATEWAY, ResourceInstance, TerraformPlan};
use crate::{Note, Notes, Parameters, Resource, ResourceKind};

/// Properties that refer to other resources.
const REFERENCE_PROPERTIES: &[&str] = &[
    "api_id",
    "authorizer_id",
    "authorizer_uri",
    "domain_name",
    "integration_id",
    "integration_uri",
    "route_id",
    "stage",
    "target",
];
/// Properties that a plan reports as unknown even if the configuration does not set them, because
/// AWS has a default for them.
const DEFAULTED_PROPERTIES: &[&str] = &["logging_level", "timeout_milliseconds"];
/// Blocks that occur at most once, although Terraform stores them as lists.
pub(super) const SINGLE_BLOCKS: &[&str] =
    &["access_log_settings", "default_route_settings", "jwt_configuration"];

/// Converts the resources of a plan or a state.
struct PlanReader<'a> {
    plan: &'a TerraformPlan<'a>,
    /// The plan's `after_unknown` for each resource address: a tree in the shape of the resource's
    /// properties, in which `true` flags an unknown value.
    unknowns: BTreeMap<&'a str, &'a Value>,
    /// The values that the user has supplied with `--parameter`.
    parameters: &'a Parameters,
}

/// Returns the API Gateway resources of a plan or a state. `values` is the part of the document
/// with the resources.
pub(super) fn resources(
    document: &Value,
    values: &Value,
    parameters: &Parameters,
    notes: &mut Notes,
) -> Vec<Resource> {
    let plan = TerraformPlan::new(values, &document["configuration"], parameters);
    let changes = document["resource_changes"].as_array().into_iter().flatten();
    let unknowns = changes.filter_map(|change| {
        Some((change["address"].as_str()?, &change["change"]["after_unknown"]))
    });
    let reader = PlanReader { plan: &plan, unknowns: unknowns.collect(), parameters };

    // Routes of the provider `awscc` are not converted. Report a `$connect` route among them,
    // because its API would lose that route's protection.
    for instance in
        plan.resources.iter().filter(|instance| instance.text("type") == "awscc_apigatewayv2_route")
    {
        let route = reader.convert_instance(instance, ResourceKind::Route, notes);
        let why = "resources of the provider `awscc` are not read";
        notes.omitted.extend(route.and_then(|route| OmittedConnect::for_route(&route, why)));
    }

    let resources = plan.resources.iter().filter_map(|instance| {
        let kind = ResourceKind::from_name(instance.text("type").strip_prefix(API_GATEWAY)?)?;
        reader.convert_instance(instance, kind, notes)
    });
    resources.collect()
}

impl PlanReader<'_> {
    /// Converts one instance of a resource (`count` and `for_each` create several). Its unknown
    /// properties come from the user's parameters or from references, or else they become gaps.
    fn convert_instance(
        &self,
        instance: &ResourceInstance<'_>,
        kind: ResourceKind,
        notes: &mut Notes,
    ) -> Option<Resource> {
        let mut properties = instance.values().as_object()?.clone();
        let address = instance.text("address").to_owned();
        let expressions =
            self.plan.block_of(instance).and_then(|block| block["expressions"].as_object());
        for (name, expression) in expressions.into_iter().flatten() {
            let is_reference = REFERENCE_PROPERTIES.contains(&&**name);
            let is_unknown = match self.unknowns.get(&*address) {
                Some(unknowns) => is_unknown(name, &unknowns[name], expression),
                // The plan lists no change for this resource, so only a missing reference counts.
                None => is_reference && properties.get(name).is_none_or(Value::is_null),
            };
            if !is_unknown {
                continue;
            }

            let parameter = format!("{address}.{name}");
            let found = match self.parameters.get(&parameter) {
                // The user writes an object or a list as JSON.
                Some(text) if text.starts_with(['{', '[']) => serde_json::from_str(text).ok(),
                Some(text) => Some(text.into()),
                None if is_reference => self.resolve_reference(instance, name, expression, notes),
                None => None,
            };
            let value = found.unwrap_or_else(|| {
                // Extend the usual gap's reason, which advises to add `--parameter`.
                let why = gap_reason(&unknown(&parameter)).unwrap_or_default().to_owned();
                gap(&format!("{why}, or import the state after `terraform apply`"))
            });
            properties.insert(name.clone(), value);
        }

        let id = instance.id().to_owned();
        let properties = normalized(kind, properties);
        Some(Resource { key: key_of(&address), address, kind, id, properties })
    }

    /// Resolves the property `name`, which refers to another resource. Warns if that needs an
    /// assumption.
    fn resolve_reference(
        &self,
        instance: &ResourceInstance<'_>,
        name: &str,
        expression: &Value,
        notes: &mut Notes,
    ) -> Option<Value> {
        let found = self.plan.resolve(instance, expression)?;
        if let Some(assumption) = found.assumption {
            let text = format!("a plan does not show {assumption}: `{}`", found.text);
            notes.warnings.push(Note::new(instance.text("address"), name, text));
        }
        // A route's `target` has the form `integrations/ID`.
        let prefix = if name == "target" { "integrations/" } else { "" };
        Some(format!("{prefix}{}", found.text).into())
    }
}

/// Whether the plan lacks a value that is needed, in the property `name` or in a part of it. A
/// value is needed if the configuration sets it by a reference, and Posthorn uses it.
///
/// `unknown` is the plan's tree for the property, in which `true` flags an unknown value.
/// `expression` is the property's expression in the configuration.
fn is_unknown(name: &str, unknown: &Value, expression: &Value) -> bool {
    // `destination_arn` says where AWS writes the access log, which Posthorn does not use.
    if DEFAULTED_PROPERTIES.contains(&name) || name == "destination_arn" {
        return false;
    }
    let has_references = expression["references"].is_array();
    // A block has an expression for each of its members. A list or a map has only one, with the
    // references of all its members.
    let nested_expression = |of_member| if has_references { expression } else { of_member };
    match unknown {
        Value::Object(members) => members
            .iter()
            .any(|(name, nested)| is_unknown(name, nested, nested_expression(&expression[name]))),
        Value::Array(items) => items.iter().enumerate().any(|(index, nested)| {
            let no_name = "";
            is_unknown(no_name, nested, nested_expression(&expression[index]))
        }),
        _ => *unknown == true && has_references,
    }
}

/// Derives a resource's *key*, its name in the API definition, from its address:
/// `module.chat.aws_apigatewayv2_api.this[0]` becomes `chat-this-0`.
pub(super) fn key_of(address: &str) -> String {
    let parts: Vec<_> =
        address.split('.').filter(|part| *part != "module" && !part.starts_with("aws_")).collect();
    let joined = parts.join(".");
    let words: Vec<_> = joined
        .split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_')
        .filter(|word| !word.is_empty())
        .collect();
    words.join("-")
}

/// Converts Terraform's properties to the names and shapes of API definitions. Terraform stores
/// blocks as lists, and properties that were not set as empty or zero values.
pub(super) fn normalized(
    kind: ResourceKind,
    mut properties: Map<String, Value>,
) -> Map<String, Value> {
    // Remove the properties that were not set.
    properties.retain(|_, value| match value {
        Value::Null => false,
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(members) => !members.is_empty(),
        Value::Bool(_) | Value::Number(_) => true,
    });

    // Rename the properties that API definitions name differently.
    for (from, to) in [
        ("identity_sources", "identity_source"),
        ("timeout_milliseconds", "timeout_in_millis"),
        ("name", if kind == ResourceKind::Stage { "stage_name" } else { "name" }),
    ] {
        if let Some(value) = properties.remove(from) {
            properties.insert(to.to_owned(), value);
        }
    }

    // Take each single block out of its list.
    for block in SINGLE_BLOCKS.iter().copied() {
        if let Some(Value::Array(items)) = properties.get_mut(block)
            && let Some(first) = items.first_mut()
        {
            let first = first.take();
            properties.insert(block.to_owned(), without_zeros(first));
        }
    }

    // Turn these lists of blocks into maps. Each block's member `key` becomes its key in the map.
    for (from, to, key) in [
        ("request_parameter", "request_parameters", "request_parameter_key"),
        ("route_settings", "route_settings", "route_key"),
    ] {
        let value = properties.remove(from);
        if let Some(Value::Array(items)) = value {
            let members = items.into_iter().filter_map(|mut item| {
                let key = item.as_object_mut()?.remove(key)?;
                Some((key.as_str()?.to_owned(), without_zeros(item)))
            });
            properties.insert(to.to_owned(), Value::Object(members.collect()));
        } else if let Some(value) = value {
            properties.insert(to.to_owned(), value);
        }
    }
    properties
}

/// Removes the members of a block that are zero or null. Terraform stores zero for a limit that was
/// not set, and a stage with a real limit of zero would reject all clients.
fn without_zeros(mut block: Value) -> Value {
    if let Value::Object(members) = &mut block {
        let unset = [json!(0), json!(0.0), json!("0"), Value::Null];
        members.retain(|_, value| !unset.contains(value));
    }
    block
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_of_zero_is_unset_however_it_is_written() {
        let block = json!({ "a": 0, "b": 0.0, "c": "0", "d": null, "set": "10" });
        assert_eq!(without_zeros(block), json!({ "set": "10" }));
    }
}
