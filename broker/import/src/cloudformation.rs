//! Reads the resources of CloudFormation templates. SAM, the CDK and the Serverless Framework also
//! produce these.
//!
//! * A *stack* is one use of a template. A template can nest others, so one template may be several
//!   stacks. A condition can *turn off* a nested stack.
//! * A resource's *key* is its name in the API definition. Its *address* names it in *notes*, the
//!   warnings and errors for the user.
//! * A value that only the deployed stack knows becomes a *gap*, a marker with the reason why it is
//!   unknown.
//! * A variable named `written` is a part of a template before evaluation.
//!
//! Much of this file reports what is left out. Above all, a `$connect` route must not be omitted
//! unnoticed, because its authorization protects the API.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use crate::functions::{EvaluationState, Stack, StackEvaluator, kind_of};
use crate::gaps::gap_reason;
use crate::lambda::{self, ImportedFunction};
use crate::nesting::{self, is_nested_stack};
use crate::omissions::OmittedConnect;
use crate::{Note, Notes, ParsedFile, Resource, ResourceKind, snake_case, stand_ins};

/// Properties that are objects whose member names CloudFormation defines. Those names are converted
/// to snake case.
const OBJECT_PROPERTIES: &[&str] =
    &["access_log_settings", "default_route_settings", "jwt_configuration"];
/// Properties whose members are named by the user. The value of each member is an object as in
/// `OBJECT_PROPERTIES`.
const MAP_OF_OBJECTS_PROPERTIES: &[&str] = &["request_parameters", "route_settings"];

/// Returns the API Gateway resources of all templates, and adds their Lambda functions to
/// `lambdas`. The templates may nest each other, and import each other's exports.
pub(super) fn resources(
    templates: &[&ParsedFile],
    lambdas: &mut Vec<ImportedFunction>,
    notes: &mut Notes,
) -> Vec<Resource> {
    let instances = nesting::instances(templates, notes);
    let mut all_stacks: Vec<_> = instances
        .iter()
        .map(|instance| Stack::new(&templates[instance.file].content, instance))
        .collect();

    // If several stacks use one template, their paths make the keys distinct.
    let mut taken_keys = BTreeSet::new();
    for file in 0..templates.len() {
        let is_shared = instances.iter().filter(|instance| instance.file == file).count() > 1;
        for stack in all_stacks.iter_mut().filter(|stack| stack.instance.file == file) {
            let path = if is_shared { stack.instance.path.as_str() } else { "" };
            stack.choose_keys(&path.replace('/', "-"), &mut taken_keys);
        }
    }

    let state = EvaluationState::new(templates.len());
    let evaluators = all_stacks.iter().map(|stack| StackEvaluator {
        stack,
        all_stacks: &all_stacks,
        state: &state,
    });
    let mut resources = Vec::new();
    for (file, template) in templates.iter().enumerate() {
        let uses = evaluators.clone().filter(|evaluator| evaluator.stack.instance.file == file);
        let (disabled, enabled): (Vec<_>, Vec<_>) = uses.partition(StackEvaluator::is_turned_off);
        if enabled.is_empty() {
            note_unused(&disabled, template, notes);
        } else {
            // The template is in use. Of its stacks that are turned off, only report the `$connect`
            // routes.
            let unused = disabled
                .iter()
                .flat_map(|evaluator| resources_of(*evaluator, template, &mut Notes::default()));
            notes.omitted.extend(unused.filter_map(|route| OmittedConnect::turned_off(&route)));
        }
        for evaluator in enabled {
            resources.extend(resources_of(evaluator, template, notes));
        }
    }

    let enabled: Vec<_> = evaluators.filter(|evaluator| !evaluator.is_turned_off()).collect();
    for evaluator in &enabled {
        note_unknown_names(*evaluator, templates[evaluator.stack.instance.file], notes);
    }

    // Lambda functions are read last, so that no stand-in (a made-up value for local runs) reaches
    // the definition.
    state.stand_ins.set(Some(stand_ins::for_reference));
    for stack in &all_stacks {
        stack.forget_export_names();
    }
    for evaluator in enabled {
        lambdas.extend(lambda::from_stack(evaluator, templates[evaluator.stack.instance.file]));
    }
    replace_deployed_ids(&all_stacks, &mut resources);
    resources
}

/// Warns that all stacks of a template are turned off. The user has named the template, so a
/// parameter may be missing.
fn note_unused(evaluators: &[StackEvaluator<'_>], template: &ParsedFile, notes: &mut Notes) {
    let why = "the condition of its nested stack is false. Give the parameters of that condition, or leave the file out";
    for evaluator in evaluators {
        let address = template.address(evaluator.stack.instance.path.trim_end_matches('/'));
        notes.warnings.push(Note::new(&address, "", format!("is omitted: {why}")));
        let resources = resources_of(*evaluator, template, &mut Notes::default());
        notes
            .omitted
            .extend(resources.iter().filter_map(|route| OmittedConnect::for_route(route, why)));
    }
}

/// Warns of functions without a name, and records exports with unknown names as possible causes of
/// errors.
fn note_unknown_names(evaluator: StackEvaluator<'_>, template: &ParsedFile, notes: &mut Notes) {
    let path = &evaluator.stack.instance.path;
    let address = |id: &str| template.address(&format!("{path}{id}"));
    for function in evaluator.stack.unnamed_functions.take() {
        let text = format!(
            "the template does not name this function, so `{function}` is used. To set its name, add \
             --resources, or --parameter {path}{function}=NAME"
        );
        notes.warnings.push(Note::new(&address(&function), "", text));
    }
    // Exports matter only if another stack could import them.
    if evaluator.all_stacks.len() > 1 {
        for (id, name) in evaluator.exports() {
            notes
                .causes
                .extend(gap_reason(&name).map(|why| Note::new(&address(id), "export", why)));
        }
    }
}

/// Warns of a nested stack whose template was not given, or whose condition is unknown.
fn note_nested_stack(parent: StackEvaluator<'_>, id: &str, address: &str, notes: &mut Notes) {
    let written = &parent.stack.template["Resources"][id];
    match (parent.creates(written), parent.child(id)) {
        // The nested stack is not created, or its template is known.
        (Ok(false), _) | (Ok(true), Some(_)) => (),
        (Err(why), Some(_)) => {
            let text = format!("is assumed to be true, because {why}");
            notes.warn_of_cause(Note::new(address, "condition", text));
        }
        (condition, None) => {
            let text = format!(
                "this nested stack is not read. If it has a part of the API, add its template, and if \
                 necessary --parameter '{id}.Template=FILE'"
            );
            notes.warn_of_cause(Note::new(address, "", text));
            let mut parameters =
                written["Properties"]["Parameters"].as_object().into_iter().flatten();
            // A stack that gets `$connect` as a parameter probably defines that route.
            let is_needed = condition.is_ok() && parameters.any(|(_, value)| value == "$connect");
            let text = "may have the API's `$connect` and its authorization: without them, everyone can connect";
            notes.omitted.push(OmittedConnect { note: Note::new(address, "", text), is_needed });
        }
    }
}

/// Replaces the deployed ID of an API or an authorizer by its key. Some tools write the ID of
/// another stack's resource into a template, instead of importing it.
fn replace_deployed_ids(stacks: &[Stack<'_>], resources: &mut [Resource]) {
    let mut keys = BTreeMap::new();
    for stack in stacks {
        for (id, key) in &stack.keys {
            // The user supplies the deployed ID as a parameter with the resource's name in the
            // template.
            if let Some(deployed_id) = stack.parameters.peek(id) {
                keys.insert(deployed_id.peek(), (deployed_id, key.as_str()));
            }
        }
    }

    for resource in resources {
        for name in ["api_id", "authorizer_id"] {
            if let Some(&(deployed_id, key)) = resource.text(name).and_then(|id| keys.get(id)) {
                deployed_id.use_value();
                resource.properties.insert(name.to_owned(), key.into());
            }
        }
    }
}

/// Returns the API Gateway resources that one stack creates.
fn resources_of(
    evaluator: StackEvaluator<'_>,
    template: &ParsedFile,
    notes: &mut Notes,
) -> Vec<Resource> {
    let mut resources = Vec::new();
    for (id, written) in template.content["Resources"].as_object().into_iter().flatten() {
        let address = &template.address(&format!("{}{id}", evaluator.stack.instance.path));
        let Some((kind, key)) = kind_of(written).zip(evaluator.stack.keys.get(id.as_str())) else {
            note_other_resource(evaluator, id, written, address, notes);
            continue;
        };
        match evaluator.creates(written) {
            Ok(true) => {
                let properties = evaluator.evaluate(&written["Properties"]);
                // A string here is a gap in the place of all properties.
                if let Some(why) = gap_reason(&properties)
                    && properties.is_string()
                {
                    notes.errors.push(Note::new(address, "", why));
                }
                resources.push(to_resource(address, key, kind, &properties));
            }
            Ok(false) if written["Properties"]["RouteKey"] == "$connect" => {
                let route = to_resource(address, key, kind, &written["Properties"]);
                notes.omitted.extend(OmittedConnect::turned_off(&route));
            }
            Ok(false) => (),
            Err(why) => notes.errors.push(Note::new(address, "condition", why)),
        }
    }
    resources
}

/// Checks a resource that is not of a type of API Gateway. It may still hide a part of the API: as
/// a macro, as a route with a mistyped `Type`, or as a nested stack.
fn note_other_resource(
    evaluator: StackEvaluator<'_>,
    id: &str,
    written: &Value,
    address: &str,
    notes: &mut Notes,
) {
    if let Some(text) = macro_error(id, written) {
        notes.errors.push(Note::new(address, "", text));
    }
    if written["Type"].as_str().is_some_and(|kind| kind.contains('\u{a0}')) {
        notes.errors.push(Note::new(address, "type", "has a no-break space (U+00A0)"));
    }
    if written["Properties"].get("RouteKey").is_some() && evaluator.creates(written) != Ok(false) {
        let route = to_resource(
            address,
            id,
            ResourceKind::Route,
            &evaluator.evaluate(&written["Properties"]),
        );
        let why = "its `Type` is not AWS::ApiGatewayV2::Route";
        notes.omitted.extend(OmittedConnect::for_route(&route, why));
    }
    if is_nested_stack(written) {
        note_nested_stack(evaluator, id, address, notes);
    }
}

/// Creates a resource from CloudFormation's properties, whose names are converted to snake case.
fn to_resource(address: &str, key: &str, kind: ResourceKind, properties: &Value) -> Resource {
    let properties = properties.as_object().into_iter().flatten().map(|(name, value)| {
        let name = snake_case(name);
        let value = match value {
            Value::Object(members) if OBJECT_PROPERTIES.contains(&&*name) => {
                with_snake_case_names(members)
            }
            Value::Object(members) if MAP_OF_OBJECTS_PROPERTIES.contains(&&*name) => {
                let members = members.iter().map(|(name, value)| {
                    let group = value.as_object().map(with_snake_case_names);
                    (name.clone(), group.unwrap_or_else(|| value.clone()))
                });
                Value::Object(members.collect())
            }
            other => other.clone(),
        };
        (name, value)
    });
    Resource {
        address: address.to_owned(),
        kind,
        key: key.to_owned(),
        id: key.to_owned(),
        properties: properties.collect(),
    }
}

fn with_snake_case_names(members: &Map<String, Value>) -> Value {
    members.iter().map(|(name, value)| (snake_case(name), value.clone())).collect()
}

/// Returns the error text for a macro, which only CloudFormation can replace by other resources.
/// Returns `None` for any other resource.
fn macro_error(id: &str, written: &Value) -> Option<&'static str> {
    let is_macro = id == "Fn::Transform"
        || id.starts_with("Fn::ForEach") && written.to_string().contains("AWS::ApiGatewayV2::");
    if !is_macro {
        return None;
    }
    Some(
        "CloudFormation replaces this by other resources: import the output of `aws cloudformation \
         get-template --template-stage Processed` instead",
    )
}
