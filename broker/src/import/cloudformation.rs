//! Reads the resources of a CloudFormation template. SAM, the CDK and the Serverless Framework also produce
//! these.

use serde_json::{Map, Value};

use crate::import::functions::{Functions, kind_of};
use crate::import::gaps::reason;
use crate::import::{Kind, Note, Notes, Parameters, Resource, snake_case};

/// Properties whose members have names of CloudFormation. These are converted to snake case, too.
const GROUPS: &[&str] = &["access_log_settings", "default_route_settings", "jwt_configuration"];
/// Properties whose members have names of the user, and contain such a group each.
const MAPS_OF_GROUPS: &[&str] = &["request_parameters", "route_settings"];

pub(super) fn resources(template: &Value, given: &Parameters, notes: &mut Notes) -> Vec<Resource> {
    let functions = Functions::new(template, given);
    let written = template["Resources"].as_object().into_iter().flatten();
    let mut resources = Vec::new();
    for (id, written) in written {
        let Some(kind) = kind_of(written) else {
            if let Some(text) = needs_processing(id, written) {
                notes.errors.push(Note::new(id, "", text));
            }
            if matches!(
                written["Type"].as_str(),
                Some("AWS::CloudFormation::Stack" | "AWS::Serverless::Application")
            ) {
                let text = "nested stacks are not read: add their routes and authorizers yourself";
                notes.warnings.push(Note::new(id, "", text));
            }
            continue;
        };
        match written["Condition"].as_str().map_or(Ok(true), |name| functions.condition(name)) {
            Ok(true) => {
                let properties = functions.compute(&written["Properties"]);
                if let Some(why) = reason(&properties).filter(|_| properties.is_string()) {
                    notes.errors.push(Note::new(id, "", why));
                }
                resources.push(resource(id, kind, &properties));
            }
            Ok(false) => (),
            Err(why) => notes.errors.push(Note::new(id, "condition", why)),
        }
    }
    for function in functions.nameless.take() {
        let text = format!(
            "the template does not name this function, so `{function}` is used. To set its name, add \
             --resources, or --parameter {function}=NAME"
        );
        notes.warnings.push(Note::new(&function, "", text));
    }
    resources
}

fn resource(id: &str, kind: Kind, properties: &Value) -> Resource {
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
    let (address, id) = (id.to_owned(), id.to_owned());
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
