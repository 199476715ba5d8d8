//! Reads the resources of a CloudFormation template. SAM, the CDK and the Serverless Framework also produce
//! these.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use crate::functions::{Functions, Stack, kind_of};
use crate::gaps::reason;
use crate::{Document, Kind, Note, Notes, Resource, snake_case};

/// Properties whose members have names of CloudFormation. These are converted to snake case, too.
const GROUPS: &[&str] = &["access_log_settings", "default_route_settings", "jwt_configuration"];
/// Properties whose members have names of the user, and contain such a group each.
const MAPS_OF_GROUPS: &[&str] = &["request_parameters", "route_settings"];

/// The templates may import each other's exports.
pub(super) fn resources(templates: &[&Document], notes: &mut Notes) -> Vec<Resource> {
    let mut taken = BTreeSet::new();
    let all = templates.iter().map(|one| Stack::new(&one.content, &one.given, &mut taken));
    let all: Vec<_> = all.collect();
    let mut resources = Vec::new();
    for (own, template) in all.iter().zip(templates) {
        resources.extend(resources_of(Functions { own, all: &all }, template, notes));
    }
    for (own, template) in all.iter().zip(templates) {
        for function in own.nameless.take() {
            let text = format!(
                "the template does not name this function, so `{function}` is used. To set its name, add \
                 --resources, or --parameter {function}=NAME"
            );
            notes.warnings.push(Note::new(&template.address(&function), "", text));
        }
        for (id, name, _) in
            (Functions { own, all: &all }).exports().into_iter().filter(|_| all.len() > 1)
        {
            notes
                .causes
                .extend(reason(&name).map(|why| Note::new(&template.address(id), "export", why)));
        }
    }
    replace_deployed_ids(&all, &mut resources);
    resources
}

/// Some tools write the ID of another stack's API or authorizer into a template, instead of importing it.
fn replace_deployed_ids(stacks: &[Stack<'_>], resources: &mut [Resource]) {
    let mut keys = BTreeMap::new();
    for stack in stacks {
        keys.extend(
            stack
                .keys
                .iter()
                .filter_map(|(id, key)| Some((stack.given.get(*id)?.as_str(), key.as_str()))),
        );
    }
    for resource in resources {
        for name in ["api_id", "authorizer_id"] {
            if let Some(key) = resource.text(name).and_then(|id| keys.get(id)).copied() {
                resource.properties.insert(name.to_owned(), key.into());
            }
        }
    }
}

fn resources_of(functions: Functions<'_>, template: &Document, notes: &mut Notes) -> Vec<Resource> {
    let written = template.content["Resources"].as_object().into_iter().flatten();
    let mut resources = Vec::new();
    for (id, written) in written {
        let address = &template.address(id);
        let Some((kind, key)) = kind_of(written).zip(functions.own.keys.get(id.as_str())) else {
            if let Some(text) = needs_processing(id, written) {
                notes.errors.push(Note::new(address, "", text));
            }
            if written["Type"].as_str().is_some_and(|kind| kind.contains('\u{a0}')) {
                notes.errors.push(Note::new(address, "type", "has a no-break space (U+00A0)"));
            }
            if matches!(
                written["Type"].as_str(),
                Some("AWS::CloudFormation::Stack" | "AWS::Serverless::Application")
            ) {
                let text = "nested stacks are not read: if this one has a part of the API, add its template and its parameters";
                notes.warnings.push(Note::new(address, "", text));
            }
            continue;
        };
        match written["Condition"].as_str().map_or(Ok(true), |name| functions.condition(name)) {
            Ok(true) => {
                let properties = functions.compute(&written["Properties"]);
                if let Some(why) = reason(&properties).filter(|_| properties.is_string()) {
                    notes.errors.push(Note::new(address, "", why));
                }
                resources.push(resource(address, key, kind, &properties));
            }
            Ok(false) => (),
            Err(why) => notes.errors.push(Note::new(address, "condition", why)),
        }
    }
    resources
}

fn resource(address: &str, key: &str, kind: Kind, properties: &Value) -> Resource {
    let properties = properties.as_object().into_iter().flatten().map(|(name, value)| {
        let name = snake_case(name);
        let value = match value {
            Value::Object(members) if GROUPS.contains(&&*name) => renamed(members),
            Value::Object(members) if MAPS_OF_GROUPS.contains(&&*name) => {
                let members = members.iter().map(|(name, value)| {
                    let group = value.as_object().map(renamed);
                    (name.clone(), group.unwrap_or_else(|| value.clone()))
                });
                Value::Object(members.collect())
            }
            other => other.clone(),
        };
        (name, value)
    });
    let (address, id) = (address.to_owned(), key.to_owned());
    Resource { address, kind, key: id.clone(), id, properties: properties.collect() }
}

fn renamed(members: &Map<String, Value>) -> Value {
    members.iter().map(|(name, value)| (snake_case(name), value.clone())).collect()
}

/// The reason why a macro, which CloudFormation replaces by other resources, is not converted.
fn needs_processing(id: &str, written: &Value) -> Option<&'static str> {
    let is_macro = id == "Fn::Transform"
        || id.starts_with("Fn::ForEach") && written.to_string().contains("AWS::ApiGatewayV2::");
    is_macro.then_some(
        "CloudFormation replaces this by other resources: import the output of `aws cloudformation \
         get-template --template-stage Processed` instead",
    )
}
