//! Finds the resource that an expression in a Terraform plan refers to, also through variables and
//! outputs of modules.
//!
//! Before a plan is applied, the IDs of new resources are unknown. For example, a route's `api_id`
//! has no value yet. So the link between two resources must be found from the expression, such as
//! `aws_apigatewayv2_api.chat.id`.
//!
//! A plan lists the names that an expression refers to, but not how it combines them. So an
//! expression is resolved only if it can mean just one resource. Constants in the expression do not
//! count: if the expression had chosen a constant, the plan would know its value.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::Parameters;

pub(super) const API_GATEWAY: &str = "aws_apigatewayv2_";
/// Maximum number of variables and outputs that one reference may pass through.
const DEPTH_MAX: usize = 32;
/// Maximum number of references that are followed for one expression.
const STEPS_MAX: usize = 10_000;

/// A Terraform plan or state, in which references can be resolved.
pub(super) struct TerraformPlan<'a> {
    pub(super) resources: Vec<ResourceInstance<'a>>,
    /// The positions in `resources` of each resource's instances, by module, type and name.
    instances: BTreeMap<(Vec<AddressPart<'a>>, &'a str, &'a str), Instances<'a, usize>>,
    /// The instances of each module, by the module that calls it and its name.
    module_instances: BTreeMap<(Vec<AddressPart<'a>>, &'a str), Instances<'a, AddressPart<'a>>>,
    /// The block of each resource, by the names of its modules, its type and its name.
    blocks: BTreeMap<(Vec<&'a str>, &'a str, &'a str), &'a Value>,
    /// The part of the plan that has the expressions. It is null in a state.
    configuration: &'a Value,
    /// The values that the user has supplied for references.
    parameters: &'a Parameters,
}

/// The instances of a resource or a module, by their index.
type Instances<'a, T> = BTreeMap<Option<&'a str>, T>;

/// One instance of a resource, as `terraform show` prints it.
pub(super) struct ResourceInstance<'a> {
    /// The instances of modules that contain it.
    modules: Vec<AddressPart<'a>>,
    json: &'a Value,
}

/// One part of an address: a name with an optional index, such as `door[1]` or `work["sell"]`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct AddressPart<'a> {
    name: &'a str,
    index: Option<&'a str>,
}

/// The resource that an expression refers to.
pub(super) struct ReferenceTarget {
    /// The resource's ID or name.
    pub(super) text: String,
    /// The part of the expression that had to be assumed, if any. The text completes a warning that
    /// begins with "a plan does not show".
    pub(super) assumption: Option<&'static str>,
}

// The values of `ReferenceTarget::assumption`.
const ASSUMED_SAME_INDEX: &str =
    "how an index is computed, so the instance with the same index is used";
const ASSUMED_NO_ALIAS: &str = "the text around an ARN, so the function is used without an alias";

/// The error for an expression that can mean several resources, or one whose name is unknown.
struct Ambiguous;

/// The place of an expression in the configuration.
#[derive(Clone, Copy)]
struct ExpressionScope<'s> {
    /// The instances of the modules that contain the expression, outermost first.
    modules: &'s [AddressPart<'s>],
    /// The block that has the expression.
    block: &'s Value,
    /// The index of that block's instance.
    index: Option<&'s str>,
    /// How many references have been followed to get here.
    depth: usize,
}

/// The target of an expression, or `None` if it refers to no resource.
type Resolution = Result<Option<ReferenceTarget>, Ambiguous>;

impl<'a> ResourceInstance<'a> {
    /// Returns a string member of the instance, such as `type`, or an empty string.
    pub(super) fn text(&self, member: &str) -> &'a str {
        self.json[member].as_str().unwrap_or_default()
    }

    pub(super) fn values(&self) -> &'a Value {
        &self.json["values"]
    }

    /// Returns the resource's ID, or its address if it has no ID yet.
    pub(super) fn id(&self) -> &str {
        self.values()["id"].as_str().unwrap_or(self.text("address"))
    }

    fn index(&self) -> Option<&'a str> {
        split_address(self.text("address")).last()?.index
    }

    /// Returns the text by which other resources refer to this one.
    fn name(&self) -> Option<&str> {
        match self.text("type") {
            "aws_lambda_function" => self.values()["function_name"].as_str(),
            "aws_apigatewayv2_stage" => self.values()["name"].as_str(),
            "aws_apigatewayv2_domain_name" => self.values()["domain_name"].as_str(),
            kind if kind.starts_with(API_GATEWAY) => Some(self.id()),
            _ => None,
        }
    }
}

impl<'a> TerraformPlan<'a> {
    pub(super) fn new(
        values: &'a Value,
        configuration: &'a Value,
        parameters: &'a Parameters,
    ) -> TerraformPlan<'a> {
        let mut resources = Vec::new();
        let mut unvisited = vec![&values["root_module"]];
        while let Some(module) = unvisited.pop() {
            // In an address such as `module.one.module.two["a"]`, every second part is a module.
            let parts = split_address(module["address"].as_str().unwrap_or_default());
            let modules: Vec<_> = parts.into_iter().skip(1).step_by(2).collect();
            let items = |name: &str| module[name].as_array().into_iter().flatten();
            let managed = items("resources").filter(|resource| resource["mode"] != "data");
            resources
                .extend(managed.map(|json| ResourceInstance { modules: modules.clone(), json }));
            unvisited.extend(items("child_modules").rev());
        }

        let mut instances = BTreeMap::<_, Instances<'a, _>>::new();
        let mut module_instances = BTreeMap::<_, Instances<'a, _>>::new();
        for (position, resource) in resources.iter().enumerate() {
            let key = (resource.modules.clone(), resource.text("type"), resource.text("name"));
            instances.entry(key).or_default().insert(resource.index(), position);
            for (depth, module) in resource.modules.iter().enumerate() {
                let key = (resource.modules[..depth].to_vec(), module.name);
                module_instances.entry(key).or_default().insert(module.index, *module);
            }
        }

        let mut blocks = BTreeMap::new();
        let mut unvisited = vec![(Vec::new(), &configuration["root_module"])];
        while let Some((path, module)) = unvisited.pop() {
            for block in module["resources"].as_array().into_iter().flatten() {
                if let (Some(kind), Some(name)) = (block["type"].as_str(), block["name"].as_str())
                    && block["mode"] != "data"
                {
                    blocks.insert((path.clone(), kind, name), block);
                }
            }
            for (name, call) in module["module_calls"].as_object().into_iter().flatten() {
                unvisited.push(([&path[..], &[name.as_str()]].concat(), &call["module"]));
            }
        }
        TerraformPlan { resources, instances, module_instances, blocks, configuration, parameters }
    }

    /// Returns the block of the configuration that a resource is an instance of.
    pub(super) fn block_of<'s>(&'s self, instance: &ResourceInstance<'s>) -> Option<&'s Value> {
        let path = instance.modules.iter().map(|module| module.name).collect();
        self.blocks.get(&(path, instance.text("type"), instance.text("name"))).copied()
    }

    /// Returns the resource that an expression of `instance` refers to, if there is exactly one.
    pub(super) fn resolve(
        &self,
        instance: &ResourceInstance<'_>,
        expression: &Value,
    ) -> Option<ReferenceTarget> {
        let block = self.block_of(instance)?;
        let scope = ExpressionScope {
            modules: &instance.modules,
            block,
            index: instance.index(),
            depth: 0,
        };
        let mut steps_left = STEPS_MAX;
        let is_for_each = false;
        self.evaluate(scope, expression, is_for_each, &mut steps_left).ok()?
    }

    /// Follows all references of an expression, which must agree on one resource.
    ///
    /// `is_for_each` is true if this is the expression of a `for_each`. There an instance certainly
    /// refers to the instance with the same index, so that does not count as an assumption.
    fn evaluate(
        &self,
        scope: ExpressionScope<'_>,
        expression: &Value,
        is_for_each: bool,
        steps_left: &mut usize,
    ) -> Resolution {
        let references = expression["references"].as_array().into_iter().flatten();
        let references = references.filter_map(Value::as_str);
        let is_indexed = is_for_each
            || references.clone().any(|reference| matches!(reference, "each.key" | "count.index"));

        let mut found = None::<ReferenceTarget>;
        let mut previous = "";
        for reference in references {
            if *steps_left == 0 || scope.depth >= DEPTH_MAX {
                return Err(Ambiguous);
            }
            *steps_left -= 1;

            // Skip the prefixes of the previous reference: a plan lists `a.b[0]` and `a.b` after
            // `a.b[0].id`.
            let rest = previous.strip_prefix(reference);
            previous = reference;
            if rest.is_some_and(|rest| rest.starts_with(['.', '['])) {
                continue;
            }

            let scope = ExpressionScope { depth: scope.depth + 1, ..scope };
            let Some(target) = self.follow(scope, reference, is_indexed, steps_left)? else {
                continue;
            };
            if found.as_ref().is_some_and(|found| found.text != target.text) {
                return Err(Ambiguous);
            }
            let is_certain = is_for_each && target.assumption == Some(ASSUMED_SAME_INDEX);
            let assumption = if is_certain { None } else { target.assumption };
            found = Some(ReferenceTarget { assumption, ..target });
        }
        Ok(found)
    }

    /// Follows one reference. `is_indexed` is whether its expression uses the index of its own
    /// instance.
    fn follow(
        &self,
        scope: ExpressionScope<'_>,
        reference: &str,
        is_indexed: bool,
        steps_left: &mut usize,
    ) -> Resolution {
        let parts = split_address(reference);
        let [first, second, rest @ ..] = &*parts else { return Ok(None) };

        // The user can supply a value only for a reference that is the same in all instances.
        let is_same_in_all_instances = !matches!(first.name, "each" | "count")
            && scope.modules.iter().all(|module| module.index.is_none());
        if is_same_in_all_instances && let Some(text) = self.parameters.get(reference) {
            return Ok(Some(ReferenceTarget { text: text.to_owned(), assumption: None }));
        }

        let own_index = if is_indexed { scope.index } else { None };
        let is_for_each = first.name == "each";
        match first.name {
            // `each.value` stands for an item of the block's `for_each`.
            "each" if second.name == "value" => {
                self.evaluate(scope, &scope.block["for_each_expression"], is_for_each, steps_left)
            }
            // A plan does not have the expressions of local values.
            "local" => Err(Ambiguous),
            // A module's variable: continue with the expression that the calling module passes.
            "var" => {
                let Some((innermost, modules)) = scope.modules.split_last() else {
                    return Ok(None);
                };
                let Some(outer) = self.module(modules) else { return Ok(None) };
                let block = &outer["module_calls"][innermost.name];
                let scope = ExpressionScope { modules, block, index: innermost.index, ..scope };
                self.evaluate(scope, &block["expressions"][second.name], is_for_each, steps_left)
            }
            // A module's output: choose the module's instance, and continue with the output's
            // expression.
            "module" => {
                let instances = self.module_instances.get(&(scope.modules.to_vec(), second.name));
                let chosen = choose_instance(instances, second.index, own_index)?;
                let (Some((instance, is_assumed)), Some(output)) = (chosen, rest.first()) else {
                    return Ok(None);
                };

                let modules = [scope.modules, &[instance]].concat();
                let Some(module) = self.module(&modules) else { return Ok(None) };
                let block = &module["outputs"][output.name];
                let scope = ExpressionScope { modules: &modules, block, index: None, ..scope };
                let mut found =
                    self.evaluate(scope, &block["expression"], is_for_each, steps_left)?;
                if is_assumed && let Some(found) = &mut found {
                    found.assumption.get_or_insert(ASSUMED_SAME_INDEX);
                }
                Ok(found)
            }
            // A resource of the type `kind`.
            kind => {
                let instances = self.instances.get(&(scope.modules.to_vec(), kind, second.name));
                let chosen = choose_instance(instances, second.index, own_index)?;
                let Some((position, is_assumed)) = chosen else { return Ok(None) };
                let resource = &self.resources[position];

                let attribute = rest.first().map_or("", |attribute| attribute.name);
                // A qualified ARN includes a version of the function, which the plan does not know.
                if attribute.starts_with("qualified_") {
                    return Err(Ambiguous);
                }
                let is_alias = kind == "aws_lambda_alias";
                let text = if is_alias && matches!(attribute, "" | "arn" | "invoke_arn") {
                    self.qualified_name(resource, scope.depth, steps_left).ok_or(Ambiguous)?
                } else {
                    resource.name().ok_or(Ambiguous)?.to_owned()
                };
                let assumption = if is_assumed {
                    Some(ASSUMED_SAME_INDEX)
                } else if attribute == "arn" && !is_alias {
                    Some(ASSUMED_NO_ALIAS)
                } else {
                    None
                };
                Ok(Some(ReferenceTarget { text, assumption }))
            }
        }
    }

    /// Returns an alias as `FUNCTION:ALIAS`. `depth` is the number of references that lead to it.
    fn qualified_name(
        &self,
        alias: &ResourceInstance<'_>,
        depth: usize,
        steps_left: &mut usize,
    ) -> Option<String> {
        let name = alias.values()["name"].as_str()?;
        if let Some(function) = alias.values()["function_name"].as_str() {
            return Some(format!("{function}:{name}"));
        }

        // The alias names its function by an ARN, which the plan does not know.
        let block = self.block_of(alias)?;
        let scope = ExpressionScope { modules: &alias.modules, block, index: alias.index(), depth };
        let expression = &block["expressions"]["function_name"];
        let is_for_each = false;
        let function = self.evaluate(scope, expression, is_for_each, steps_left).ok()??;
        let is_certain = function.assumption != Some(ASSUMED_SAME_INDEX);
        is_certain.then(|| format!("{}:{name}", function.text))
    }

    /// Returns the configuration of the module at this path.
    fn module(&self, modules: &[AddressPart<'_>]) -> Option<&'a Value> {
        let root = self.configuration.get("root_module")?;
        modules
            .iter()
            .try_fold(root, |module, part| module["module_calls"][part.name].get("module"))
    }
}

/// Chooses among the instances of a resource or a module.
///
/// If the reference has a `written` index, that instance is chosen. Otherwise it is the only
/// instance, or else the one whose index is `own_index`. Returns the instance, and whether the
/// choice is an assumption, which it is only in the last case.
fn choose_instance<'i, T: Copy>(
    instances: Option<&Instances<'i, T>>,
    written: Option<&'i str>,
    own_index: Option<&'i str>,
) -> Result<Option<(T, bool)>, Ambiguous> {
    let Some(instances) = instances else { return Ok(None) };
    if written.is_some() {
        return Ok(instances.get(&written).map(|instance| (*instance, false)));
    }
    if instances.len() == 1 {
        return Ok(instances.values().next().map(|instance| (*instance, false)));
    }
    let same = instances.get(&own_index).ok_or(Ambiguous)?;
    Ok(Some((*same, true)))
}

/// Splits an address or a reference at its dots. Keys in quotes may contain any character.
fn split_address(text: &str) -> Vec<AddressPart<'_>> {
    let mut is_quoted = false;
    let mut is_escaped = false;
    let is_separator = |letter: char| {
        if letter == '"' && !is_escaped {
            is_quoted = !is_quoted;
        }
        is_escaped = letter == '\\' && !is_escaped;
        letter == '.' && !is_quoted
    };
    let parts = text.split(is_separator).filter(|part| !part.is_empty());
    let parts = parts.map(|part| match part.split_once('[') {
        Some((name, index)) => AddressPart { name, index: index.strip_suffix(']') },
        None => AddressPart { name: part, index: None },
    });
    parts.collect()
}
