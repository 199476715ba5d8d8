//! Follows the references of a Terraform plan to the resource that they mean, through variables and outputs of modules.
//!
//! A plan lists what an expression refers to, but not how. So an expression is resolved only if it can mean one resource.
//! Constants do not count: the expression would be known if it had chosen one.

use serde_json::Value;

use crate::Parameters;

pub(super) const API_GATEWAY: &str = "aws_apigatewayv2_";
const DEPTH_MAX: usize = 32;
/// Maximum number of references that are followed for one expression.
const STEPS_MAX: usize = 10_000;

pub(super) struct Plan<'a> {
    pub(super) resources: Vec<Shown<'a>>,
    configuration: &'a Value,
    given: &'a Parameters,
}

/// One instance of a resource.
pub(super) struct Shown<'a> {
    /// The instances of modules that contain it.
    modules: Vec<Step<'a>>,
    shown: &'a Value,
}

/// A name, and what stands in brackets behind it: `door[1]` or `work["sell"]`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Step<'a> {
    name: &'a str,
    index: Option<&'a str>,
}

/// The ID or the name of a resource.
pub(super) struct Found {
    pub(super) text: String,
    /// The part of the expression that had to be assumed.
    pub(super) doubt: Option<&'static str>,
}

const SAME_INDEX: &str = "how an index is computed, so the instance with the same index is used";
const UNQUALIFIED: &str = "the text around an ARN, so the function is used without an alias";

/// An expression can mean several resources, or one whose name is unknown.
struct Ambiguous;

/// Where an expression stands.
#[derive(Clone, Copy)]
struct Scope<'s> {
    modules: &'s [Step<'s>],
    /// The block with the expression, and the index of its instance.
    block: &'s Value,
    index: Option<&'s str>,
    depth: usize,
}

type Resolved = Result<Option<Found>, Ambiguous>;

impl<'a> Shown<'a> {
    pub(super) fn text(&self, member: &str) -> &'a str {
        self.shown[member].as_str().unwrap_or_default()
    }

    pub(super) fn values(&self) -> &'a Value {
        &self.shown["values"]
    }

    /// The resource's ID, or its address if it has no ID yet.
    pub(super) fn id(&self) -> &str {
        self.values()["id"].as_str().unwrap_or(self.text("address"))
    }

    fn index(&self) -> Option<&'a str> {
        steps_of(self.text("address")).last()?.index
    }

    /// The text by which other resources refer to it.
    fn name(&self) -> Option<&str> {
        match self.text("type") {
            "aws_lambda_function" => self.values()["function_name"].as_str(),
            "aws_apigatewayv2_stage" => self.values()["name"].as_str(),
            "aws_apigatewayv2_domain_name" => self.values()["domain_name"].as_str(),
            kind => kind.starts_with(API_GATEWAY).then(|| self.id()),
        }
    }
}

impl<'a> Plan<'a> {
    pub(super) fn new(
        values: &'a Value,
        configuration: &'a Value,
        given: &'a Parameters,
    ) -> Plan<'a> {
        let (mut resources, mut left) = (Vec::new(), vec![&values["root_module"]]);
        while let Some(module) = left.pop() {
            // module.one.module.two["a"]
            let steps = steps_of(module["address"].as_str().unwrap_or_default());
            let modules: Vec<_> = steps.into_iter().skip(1).step_by(2).collect();
            let items = |name: &str| module[name].as_array().into_iter().flatten();
            let managed = items("resources").filter(|resource| resource["mode"] != "data");
            resources.extend(managed.map(|shown| Shown { modules: modules.clone(), shown }));
            left.extend(items("child_modules").rev());
        }
        Plan { resources, configuration, given }
    }

    /// The block of the configuration that a resource is an instance of.
    pub(super) fn written(&self, shown: &Shown<'_>) -> Option<&'a Value> {
        self.module(&shown.modules)?["resources"].as_array()?.iter().find(|written| {
            written["mode"] != "data"
                && written["type"] == shown.text("type")
                && written["name"] == shown.text("name")
        })
    }

    /// The resource that an expression of `shown` refers to.
    pub(super) fn resolve(&self, shown: &Shown<'_>, expression: &Value) -> Option<Found> {
        let (modules, block) = (&*shown.modules, self.written(shown)?);
        let scope = Scope { modules, block, index: shown.index(), depth: 0 };
        self.evaluate(scope, expression, false, &mut { STEPS_MAX }).ok()?
    }

    /// `is_of_each`: the expression is that of `for_each`, so each instance belongs to the one with its index.
    fn evaluate(
        &self,
        scope: Scope<'_>,
        expression: &Value,
        is_of_each: bool,
        steps_left: &mut usize,
    ) -> Resolved {
        let references = expression["references"].as_array().into_iter().flatten();
        let references: Vec<_> = references.filter_map(Value::as_str).collect();
        let is_indexed =
            is_of_each || references.iter().any(|one| matches!(*one, "each.key" | "count.index"));
        let (mut found, mut previous) = (None::<Found>, "");
        for reference in references {
            *steps_left =
                steps_left.checked_sub(1).filter(|_| scope.depth < DEPTH_MAX).ok_or(Ambiguous)?;
            // `a.b[0].id` is followed by `a.b[0]` and `a.b`.
            let rest = std::mem::replace(&mut previous, reference).strip_prefix(reference);
            if rest.is_some_and(|rest| rest.starts_with(['.', '['])) {
                continue;
            }
            let scope = Scope { depth: scope.depth + 1, ..scope };
            let Some(next) = self.follow(scope, reference, is_indexed, steps_left)? else {
                continue;
            };
            if found.as_ref().is_some_and(|found| found.text != next.text) {
                return Err(Ambiguous);
            }
            found = Some(Found {
                doubt: next.doubt.filter(|doubt| !is_of_each || *doubt != SAME_INDEX),
                ..next
            });
        }
        Ok(found)
    }

    /// `is_indexed`: the expression uses the index of its own instance.
    fn follow(
        &self,
        scope: Scope<'_>,
        reference: &str,
        is_indexed: bool,
        steps_left: &mut usize,
    ) -> Resolved {
        let steps = steps_of(reference);
        let [first, second, rest @ ..] = &*steps else { return Ok(None) };
        // One value cannot stand for what differs between instances.
        let is_common = !matches!(first.name, "each" | "count")
            && scope.modules.iter().all(|module| module.index.is_none());
        if let Some(text) = self.given.get(reference).filter(|_| is_common) {
            return Ok(Some(Found { text: text.clone(), doubt: None }));
        }
        let own_index = scope.index.filter(|_| is_indexed);
        match first.name {
            "each" if second.name == "value" => {
                self.evaluate(scope, &scope.block["for_each_expression"], true, steps_left)
            }
            // A plan does not have their expressions.
            "local" => Err(Ambiguous),
            "var" => {
                let Some((own, modules)) = scope.modules.split_last() else { return Ok(None) };
                let Some(outer) = self.module(modules) else { return Ok(None) };
                let block = &outer["module_calls"][own.name];
                let scope = Scope { modules, block, index: own.index, ..scope };
                self.evaluate(scope, &block["expressions"][second.name], false, steps_left)
            }
            "module" => {
                let inner =
                    self.resources.iter().filter(|one| one.modules.starts_with(scope.modules));
                let inner = inner.filter_map(|one| one.modules.get(scope.modules.len()));
                let mut inner: Vec<_> = inner.filter(|one| one.name == second.name).collect();
                inner.dedup();
                let chosen = choose(inner, |one| one.index, second.index, own_index)?;
                let (Some((own, is_assumed)), Some(output)) = (chosen, rest.first()) else {
                    return Ok(None);
                };
                let modules = [scope.modules, &[*own]].concat();
                let Some(module) = self.module(&modules) else { return Ok(None) };
                let block = &module["outputs"][output.name];
                let scope = Scope { modules: &modules, block, index: None, ..scope };
                let found = self.evaluate(scope, &block["expression"], false, steps_left)?;
                Ok(found.map(|found| Found {
                    doubt: found.doubt.or(is_assumed.then_some(SAME_INDEX)),
                    ..found
                }))
            }
            kind => {
                let instances = self.resources.iter().filter(|one| {
                    one.modules == scope.modules
                        && (one.text("type"), one.text("name")) == (kind, second.name)
                });
                let chosen =
                    choose(instances.collect(), |one| one.index(), second.index, own_index)?;
                let Some((one, is_assumed)) = chosen else { return Ok(None) };
                let attribute = rest.first().map_or("", |attribute| attribute.name);
                let text = one.name().filter(|_| !attribute.starts_with("qualified_"));
                let doubt = is_assumed.then_some(SAME_INDEX);
                let doubt = doubt.or((attribute == "arn").then_some(UNQUALIFIED));
                Ok(Some(Found { text: text.ok_or(Ambiguous)?.to_owned(), doubt }))
            }
        }
    }

    /// The configuration of a module.
    fn module(&self, modules: &[Step<'_>]) -> Option<&'a Value> {
        let root = self.configuration.get("root_module")?;
        modules
            .iter()
            .try_fold(root, |module, step| module["module_calls"][step.name].get("module"))
    }
}

/// The instance with the index that is `written`, or the only one, or the one with the index `own`. Also returns whether it is
/// the last.
fn choose<'i, T: Copy>(
    instances: Vec<T>,
    index_of: impl Fn(T) -> Option<&'i str>,
    written: Option<&str>,
    own: Option<&str>,
) -> Result<Option<(T, bool)>, Ambiguous> {
    let (count, mut instances) = (instances.len(), instances.into_iter());
    match (written, count) {
        (Some(_), _) => Ok(instances.find(|one| index_of(*one) == written).map(|one| (one, false))),
        (None, 0 | 1) => Ok(instances.next().map(|one| (one, false))),
        (None, _) => {
            let same = instances.find(|one| own.is_some() && index_of(*one) == own);
            same.map(|one| Some((one, true))).ok_or(Ambiguous)
        }
    }
}

/// Splits an address or a reference at its dots. Keys in quotes may contain any character.
fn steps_of(text: &str) -> Vec<Step<'_>> {
    let (mut is_quoted, mut is_escaped) = (false, false);
    let is_separator = |letter: char| {
        is_quoted ^= letter == '"' && !is_escaped;
        is_escaped = letter == '\\' && !is_escaped;
        letter == '.' && !is_quoted
    };
    let steps = text.split(is_separator).filter(|step| !step.is_empty());
    let steps = steps.map(|step| match step.split_once('[') {
        Some((name, index)) => Step { name, index: index.strip_suffix(']') },
        None => Step { name: step, index: None },
    });
    steps.collect()
}
