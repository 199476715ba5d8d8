//! Evaluates the intrinsic functions of a CloudFormation template, such as `Ref` and `Fn::Sub`, as
//! far as possible without the deployed stack. An unknown value becomes a [*gap*](super::gaps): a
//! marker within a string, with the reason why the value is unknown.
//!
//! A *stack* is one use of a template. Stacks can nest each other, and import each other's exports.
//! The user can supply values with `--parameter`, for parameters and for any other reference.
//!
//! A reference to a resource of API Gateway becomes that resource's *key*: its name in the API
//! definition that the import produces. A variable named `written` is a part of the template as its
//! author wrote it, before evaluation.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::gaps::{SECRET, gap, gap_reason, unknown};
use crate::nesting::{INHERITED, StackInstance};
use crate::{Parameters, ResourceKind, snake_case, unique_key};

/// Maximum number of values to evaluate for each template, including nested values. A template of 1
/// MB has fewer.
const STEPS_MAX: usize = 1_000_000;
/// Maximum depth of references within one stack.
const DEPTH_IN_STACK_MAX: usize = 16;
/// Maximum depth of references through all stacks.
const TOTAL_DEPTH_MAX: usize = 48;
const TEXT_BYTES_MAX: usize = 1024 * 1024;
const API_GATEWAY: &str = "AWS::ApiGatewayV2::";
/// The property that `Ref` returns for a resource type, if the template sets it.
pub(super) const NAME_PROPERTIES: &[(&str, &str)] = &[
    ("AWS::DynamoDB::GlobalTable", "TableName"),
    ("AWS::DynamoDB::Table", "TableName"),
    ("AWS::Events::EventBus", "Name"),
    ("AWS::Kinesis::Stream", "Name"),
    ("AWS::KinesisFirehose::DeliveryStream", "DeliveryStreamName"),
    ("AWS::S3::Bucket", "BucketName"),
    ("AWS::Serverless::SimpleTable", "TableName"),
];

/// Evaluates the intrinsic functions of one stack.
#[derive(Clone, Copy)]
pub(super) struct StackEvaluator<'a> {
    /// The stack whose values are evaluated.
    pub(super) stack: &'a Stack<'a>,
    /// All stacks. This one can nest them, and import their exports.
    pub(super) all_stacks: &'a [Stack<'a>],
    pub(super) state: &'a EvaluationState,
}

/// The state of the evaluation that all stacks share.
pub(super) struct EvaluationState {
    /// How many more values may be evaluated.
    steps_left: Cell<usize>,
    /// How many references are being resolved, in all stacks together.
    depth: Cell<usize>,
    /// Whether the names of exports are being evaluated. These cannot import other exports.
    is_naming_exports: Cell<bool>,
    /// The source of stand-ins. It is set only while values are evaluated for the command
    /// `posthorn dev`. Parameters with `NoEcho` then become gaps, because they are secret.
    pub(super) stand_ins: Cell<Option<StandIns>>,
}

/// Returns a stand-in: a made-up value for a reference that only the deployed stack knows.
type StandIns = fn(StackEvaluator<'_>, &str) -> Option<String>;

/// A template, and the state of its evaluation.
pub(super) struct Stack<'a> {
    pub(super) template: &'a Value,
    /// The values that the user has supplied.
    pub(super) parameters: &'a Parameters,
    pub(super) instance: &'a StackInstance<'a>,
    /// The key of each of the stack's API Gateway resources, by logical ID.
    pub(super) keys: BTreeMap<&'a str, String>,
    /// The references that are being resolved, to detect cycles.
    resolving: RefCell<Vec<String>>,
    /// The results of the conditions that were evaluated.
    conditions: RefCell<BTreeMap<String, Result<bool, String>>>,
    /// The logical IDs of the exported outputs by export name, once these are certain.
    export_ids: RefCell<Option<BTreeMap<String, String>>>,
    /// Lambda functions whose names only the deployed stack knows. Their logical IDs are used
    /// instead.
    pub(super) unnamed_functions: RefCell<BTreeSet<String>>,
}

/// Returns the kind of a resource, or `None` if it does not belong to API Gateway.
pub(super) fn kind_of(resource: &Value) -> Option<ResourceKind> {
    let name = resource["Type"].as_str()?.strip_prefix(API_GATEWAY)?;
    ResourceKind::from_name(&snake_case(name))
}

impl EvaluationState {
    pub(super) fn new(templates: usize) -> EvaluationState {
        EvaluationState {
            steps_left: Cell::new(STEPS_MAX * templates),
            depth: Cell::new(0),
            is_naming_exports: Cell::new(false),
            stand_ins: Cell::new(None),
        }
    }
}

impl<'a> Stack<'a> {
    pub(super) fn new(template: &'a Value, instance: &'a StackInstance<'a>) -> Stack<'a> {
        Stack {
            template,
            parameters: &instance.parameters,
            instance,
            keys: BTreeMap::new(),
            resolving: RefCell::default(),
            conditions: RefCell::default(),
            export_ids: RefCell::default(),
            unnamed_functions: RefCell::default(),
        }
    }

    /// Lets the names of exports be evaluated again, because stand-ins can change them.
    pub(super) fn forget_export_names(&self) {
        self.export_ids.take();
    }

    /// Gives each API Gateway resource a unique key. `taken` has the keys of earlier stacks, which
    /// may use the same logical IDs.
    pub(super) fn choose_keys(&mut self, prefix: &str, taken: &mut BTreeSet<String>) {
        let written = self.template["Resources"].as_object().into_iter().flatten();
        for (id, _) in written.filter(|(_, written)| kind_of(written).is_some()) {
            self.keys.insert(id, unique_key(&format!("{prefix}{id}"), taken));
        }
    }
}

impl<'a> StackEvaluator<'a> {
    /// Returns the stack that nests this one, and the resource by which it does so.
    fn parent(&self) -> Option<(StackEvaluator<'a>, &'a Value)> {
        let (index, id) = self.stack.instance.parent?;
        let stack = &self.all_stacks[index];
        Some((StackEvaluator { stack, ..*self }, &stack.template["Resources"][id]))
    }

    /// Returns the nested stack with this logical ID, if its template is known.
    pub(super) fn child(&self, id: &str) -> Option<StackEvaluator<'a>> {
        for stack in self.all_stacks {
            if let Some((parent, name)) = stack.instance.parent
                && name == id
                && std::ptr::eq(&raw const self.all_stacks[parent], self.stack)
            {
                return Some(StackEvaluator { stack, ..*self });
            }
        }
        None
    }

    /// Returns whether the stack creates a resource or an output, because it has no condition or
    /// its condition holds. The error says why this is unknown.
    pub(super) fn creates(&self, written: &Value) -> Result<bool, String> {
        written["Condition"].as_str().map_or(Ok(true), |name| self.condition(name))
    }

    /// Whether this is a nested stack that is not created, because its own condition or that of a
    /// stack above it is known to be false.
    pub(super) fn is_turned_off(&self) -> bool {
        let mut above = std::iter::successors(self.parent(), |(parent, _)| parent.parent());
        above.any(|(parent, written)| parent.creates(written) == Ok(false))
    }

    /// Returns the value that the parent stack passes for a parameter, or `None` if it passes none.
    fn passed_parameter(&self, name: &str) -> Option<Value> {
        let (parent, written) = self.parent()?;
        let parameters = &written["Properties"]["Parameters"];
        let compute = || match parameters.get(name) {
            Some(value) => parent.evaluate(value),
            // The list is written out, and lacks this parameter.
            None if parameters.get("Fn::If").or(parameters.get("Fn::Transform")).is_none() => {
                Value::Null
            }
            // A function chooses the whole list of parameters.
            None => match parent.evaluate(parameters) {
                // If the function's result is unknown, it is a gap, which is a string.
                unknown @ Value::String(_) => unknown,
                chosen => chosen[name].clone(),
            },
        };
        match self.resolve_guarded(&format!("Parameters.{name}"), |why| gap(&why), compute) {
            Value::Null => None,
            // Lists and gaps stay as they are. Anything else is passed as a string.
            value if value.is_array() || gap_reason(&value).is_some() => Some(value),
            value => Some(self.as_parameter(name, &text_of(&value))),
        }
    }

    /// Evaluates the output with this logical ID.
    fn output(&self, id: &str) -> Value {
        let Some(output) = self.stack.template["Outputs"].get(id) else {
            return gap(&format!("the nested stack's template has no output `{id}`"));
        };
        self.resolve_guarded(
            &format!("Outputs.{id}"),
            |why| gap(&why),
            || self.evaluate(&output["Value"]),
        )
    }

    /// Returns the value of a reference that cannot be resolved: its stand-in, or else a gap that
    /// tells the user which `--parameter` would supply it.
    fn stand_in_or_gap(&self, reference: &str) -> Value {
        if let Some(stand_in) = self.state.stand_ins.get()
            && let Some(value) = stand_in(*self, reference)
        {
            return value.into();
        }
        // Nested stacks inherit some parameters, such as the region, so these need no path.
        let path = if INHERITED.contains(&reference) { "" } else { &self.stack.instance.path };
        unknown(&format!("{path}{reference}"))
    }

    /// Returns the outputs that the stack exports, as pairs of logical ID and export name.
    pub(super) fn exports(&self) -> Vec<(&'a str, Value)> {
        self.state.is_naming_exports.set(true);
        let exports = if self.is_turned_off() { Vec::new() } else { self.evaluate_export_names() };
        self.state.is_naming_exports.set(false);

        // Forget the cached conditions that were unknown, in this stack and those above it. They
        // may only have failed because imports are not evaluated while exports are named.
        let mut are_certain = true;
        for evaluator in std::iter::successors(Some(*self), |child| Some(child.parent()?.0)) {
            let mut conditions = evaluator.stack.conditions.borrow_mut();
            are_certain &= conditions.values().all(Result::is_ok);
            conditions.retain(|_, holds| holds.is_ok());
        }
        if are_certain {
            let ids = exports.iter().rev().map(|(id, name)| (text_of(name), (*id).to_owned()));
            self.stack.export_ids.replace(Some(ids.collect()));
        }
        exports
    }

    /// Returns the logical ID of the output that the stack exports under this name.
    fn export_id(&self, name: &str) -> Option<String> {
        if let Some(ids) = &*self.stack.export_ids.borrow() {
            return ids.get(name).cloned();
        }
        let (id, _) = self.exports().into_iter().find(|(_, export)| *export == *name)?;
        Some(id.to_owned())
    }

    fn evaluate_export_names(&self) -> Vec<(&'a str, Value)> {
        let mut exports = Vec::new();
        for (id, output) in self.stack.template["Outputs"].as_object().into_iter().flatten() {
            let Some(name) = output["Export"].get("Name") else { continue };
            let name = match self.creates(output) {
                Ok(true) => self.evaluate(name),
                Ok(false) => continue,
                Err(why) => gap(&why),
            };
            exports.push((id.as_str(), name));
        }
        exports
    }

    /// Evaluates `Fn::ImportValue`.
    fn import(&self, name: &str) -> Value {
        if let Some(value) = self.stack.parameters.get(name) {
            return value.into();
        }

        // The name of an export cannot depend on another export.
        let stacks = if self.state.is_naming_exports.get() { &[] } else { self.all_stacks };
        let mut exported = stacks.iter().filter_map(|stack| {
            let other = StackEvaluator { stack, ..*self };
            Some(other.output(&other.export_id(name)?))
        });
        match (exported.next(), exported.next()) {
            (Some(value), None) => value,
            (Some(_), Some(_)) => gap(&format!("two templates export `{name}`: leave one out")),
            (None, _) => gap(&format!(
                "`{name}` is not known: add the template that exports it, or --parameter '{name}=VALUE'"
            )),
        }
    }

    /// Evaluates all functions in a value. Null stands for `AWS::NoValue`, so members and items
    /// with that value are removed.
    pub(super) fn evaluate(&self, written: &Value) -> Value {
        let Some(steps) = self.state.steps_left.get().checked_sub(1) else {
            return gap("the template has too many values");
        };
        self.state.steps_left.set(steps);

        match written {
            Value::Object(members) if members.contains_key("Fn::Transform") => {
                gap("`Fn::Transform` is not supported: import the processed template")
            }
            Value::Object(members) => match members.iter().next() {
                Some((name, argument))
                    if members.len() == 1 && (name == "Ref" || name.starts_with("Fn::")) =>
                {
                    self.call(name, argument)
                }
                _ => {
                    let members =
                        members.iter().map(|(name, value)| (name.clone(), self.evaluate(value)));
                    Value::Object(members.filter(|(_, value)| !value.is_null()).collect())
                }
            },
            Value::Array(items) => {
                let items = items.iter().map(|item| self.evaluate(item));
                Value::Array(items.filter(|item| !item.is_null()).collect())
            }
            plain => plain.clone(),
        }
    }

    /// Returns whether the named condition holds. The error says why this is unknown.
    fn condition(&self, name: &str) -> Result<bool, String> {
        let Some(written) = self.stack.template["Conditions"].get(name) else {
            return Err(format!("unknown condition `{name}`"));
        };
        if let Some(cached) = self.stack.conditions.borrow().get(name) {
            return cached.clone();
        }
        let holds = self.resolve_guarded(&format!("Condition {name}"), Err, || self.holds(written));
        self.stack.conditions.borrow_mut().insert(name.to_owned(), holds.clone());
        holds
    }

    /// Evaluates the expression of a condition.
    fn holds(&self, written: &Value) -> Result<bool, String> {
        let member = written.as_object().and_then(|members| members.iter().next());
        let Some((name, argument)) = member else {
            return written.as_bool().ok_or_else(|| "a condition must be a function".to_owned());
        };
        let arguments = argument.as_array().map_or(&[][..], Vec::as_slice);
        match (&**name, arguments) {
            ("Condition", _) => self.condition(argument.as_str().unwrap_or_default()),
            ("Fn::Equals", [left, right]) => {
                let left = self.evaluate(left);
                let right = self.evaluate(right);
                match gap_reason(&left).or(gap_reason(&right)) {
                    Some(why) => Err(why.to_owned()),
                    None => Ok(left == right || text_of(&left) == text_of(&right)),
                }
            }
            ("Fn::Not", [inner]) => self.holds(inner).map(|holds| !holds),
            ("Fn::And", operands) => self.all_are(operands, true),
            ("Fn::Or", operands) => self.all_are(operands, false).map(|are_false| !are_false),
            _ => Err(format!("`{name}` is not supported in conditions")),
        }
    }

    /// Returns whether all conditions have the `expected` result. A single condition with the other
    /// result makes this `false`, even if further ones are unknown.
    fn all_are(&self, conditions: &[Value], expected: bool) -> Result<bool, String> {
        let mut unknown = None;
        for condition in conditions {
            match self.holds(condition) {
                Ok(holds) if holds != expected => return Ok(false),
                Ok(_) => (),
                Err(why) => unknown = Some(why),
            }
        }
        unknown.map_or(Ok(true), Err)
    }

    /// Evaluates the function `name`.
    fn call(&self, name: &str, argument: &Value) -> Value {
        // These two functions evaluate only the parts of their argument that they need.
        if name == "Fn::If" {
            let Some([condition, then, otherwise]) = argument.as_array().map(Vec::as_slice) else {
                return gap("`Fn::If` takes a condition and two values");
            };
            return match self.condition(condition.as_str().unwrap_or_default()) {
                Ok(true) => self.evaluate(then),
                Ok(false) => self.evaluate(otherwise),
                Err(why) => gap(&why),
            };
        }
        if name == "Fn::Sub" {
            return self.substitute(argument);
        }

        let argument = self.evaluate(argument);
        let arguments = argument.as_array().map_or(&[][..], Vec::as_slice);
        match (name, arguments) {
            ("Ref", _) => self.reference(argument.as_str().unwrap_or_default()),
            ("Fn::GetAtt", [resource, attribute]) => {
                self.attribute(&text_of(resource), &text_of(attribute))
            }
            // The short form, `Resource.Attribute`.
            ("Fn::GetAtt", _) => {
                let text = text_of(&argument);
                let (resource, attribute) = text.split_once('.').unwrap_or((&text, ""));
                self.attribute(resource, attribute)
            }
            ("Fn::Join", [separator, Value::Array(items)]) => {
                let items: Vec<_> = items.iter().map(text_of).collect();
                bounded(items.join(&text_of(separator)))
            }
            // `Fn::Join` keeps gaps within its result. The functions below inspect their arguments,
            // so a gap in an argument makes their whole result a gap.
            _ if gap_reason(&argument).is_some() => gap(gap_reason(&argument).unwrap_or_default()),
            ("Fn::ImportValue", _) => self.import(&text_of(&argument)),
            ("Fn::Select", [index, Value::Array(items)]) => {
                let index = text_of(index).parse::<usize>().ok();
                let item = index.and_then(|index| items.get(index));
                item.cloned().unwrap_or_else(|| gap("`Fn::Select` has no item with this index"))
            }
            ("Fn::Split", [separator, text]) if !text_of(separator).is_empty() => {
                text_of(text).split(&text_of(separator)).collect()
            }
            ("Fn::FindInMap", [map, top_key, second_key, ..]) => {
                let found = &self.stack.template["Mappings"][text_of(map)][text_of(top_key)];
                let default = arguments.get(3).and_then(|options| options.get("DefaultValue"));
                let found = found.get(text_of(second_key)).or(default);
                found.cloned().unwrap_or_else(|| gap("`Fn::FindInMap` has no value for these keys"))
            }
            ("Fn::ToJsonString", _) => argument.to_string().into(),
            _ => gap(&format!("`{name}` is not supported, or not with these arguments")),
        }
    }

    /// Evaluates `Fn::Sub`, which replaces `${Name}`, `${Resource.Attribute}` and `${!Literal}`.
    fn substitute(&self, argument: &Value) -> Value {
        let none = Value::Null;
        let (text, variables) = match argument {
            Value::String(text) => (text, &none),
            Value::Array(arguments) => match &arguments[..] {
                [Value::String(text), variables] => (text, variables),
                _ => return gap("`Fn::Sub` takes a string and variables"),
            },
            _ => return gap("`Fn::Sub` takes a string"),
        };

        let mut filled = String::new();
        let mut rest = text.as_str();
        while let Some((before, placeholder)) = rest.split_once("${")
            && let Some((name, after)) = placeholder.split_once('}')
        {
            filled.push_str(before);
            let name = name.trim();
            let value = match (name.strip_prefix('!'), variables.get(name), name.split_once('.')) {
                (Some(literal), ..) => format!("${{{literal}}}").into(),
                (None, Some(variable), _) => self.evaluate(variable),
                (None, None, Some((resource, attribute))) => self.attribute(resource, attribute),
                (None, None, None) => self.reference(name),
            };
            filled.push_str(&text_of(&value));
            if filled.len() > TEXT_BYTES_MAX {
                break;
            }
            rest = after;
        }
        filled.push_str(rest);
        bounded(filled)
    }

    /// Evaluates `Ref`, whose argument names a resource or a parameter.
    pub(super) fn reference(&self, name: &str) -> Value {
        // A resource of API Gateway.
        let resource = &self.stack.template["Resources"][name];
        if let Some(kind) = kind_of(resource) {
            let value = match kind {
                ResourceKind::Stage => self.property(name, "StageName"),
                ResourceKind::DomainName => self.property(name, "DomainName"),
                _ => self.stack.keys.get(name).map(|key| key.as_str().into()),
            };
            return value.unwrap_or_else(|| self.stand_in_or_gap(name));
        }

        // A value that the user has supplied, or a constant pseudo parameter.
        if let Some(value) = self.stack.parameters.get(name) {
            return self.as_parameter(name, value);
        }
        match name {
            "AWS::NoValue" => return Value::Null,
            "AWS::Partition" => return "aws".into(),
            "AWS::URLSuffix" => return "amazonaws.com".into(),
            _ => (),
        }

        // A parameter of the template: the value from the parent stack, or else its default.
        let parameter = &self.stack.template["Parameters"][name];
        // If it is in AWS Systems Manager (SSM), both are only the name under which its value is
        // stored.
        let is_in_ssm = parameter["Type"].as_str().is_some_and(|kind| kind.contains("AWS::SSM::"));
        if !is_in_ssm
            && !parameter.is_null()
            && let Some(value) = self.passed_parameter(name)
        {
            return value;
        }
        if !is_in_ssm && let Some(default) = parameter.get("Default") {
            return self.as_parameter(name, &text_of(default));
        }

        // SAM lets a template refer to a function's alias as `Function.Alias`.
        if let Some((function, "Alias")) = name.split_once('.') {
            return self.alias(function, self.property(function, "AutoPublishAlias"));
        }

        // Any other resource, if the template tells its name.
        let resource_type = resource["Type"].as_str().unwrap_or_default();
        let name_property =
            NAME_PROPERTIES.iter().find(|(other_type, _)| *other_type == resource_type);
        match resource_type {
            "AWS::Lambda::Function" | "AWS::Serverless::Function" => self.function_name(name),
            "AWS::Lambda::Alias" => {
                let function = self.property(name, "FunctionName");
                let function = function.map(|function| text_of(&function)).unwrap_or_default();
                self.alias(&function, self.property(name, "Name"))
            }
            _ => name_property
                .and_then(|(_, property)| self.property(name, property))
                .unwrap_or_else(|| self.stand_in_or_gap(name)),
        }
    }

    /// Converts the string value of a parameter to its declared type, which may be a list.
    fn as_parameter(&self, name: &str, value: &str) -> Value {
        let parameter = &self.stack.template["Parameters"][name];
        let is_secret = text_of(&parameter["NoEcho"]).eq_ignore_ascii_case("true");
        if is_secret && self.state.stand_ins.get().is_some() {
            return gap(SECRET);
        }
        let parameter_type = parameter["Type"].as_str().unwrap_or_default();
        if parameter_type.contains("List") {
            value.split(',').map(str::trim).collect()
        } else {
            value.into()
        }
    }

    /// Evaluates `Fn::GetAtt`.
    fn attribute(&self, resource: &str, attribute: &str) -> Value {
        let reference = format!("{resource}.{attribute}");
        if let Some(value) = self.stack.parameters.get(&reference) {
            return value.into();
        }
        if let Some(id) = attribute.strip_prefix("Outputs.")
            && let Some(child) = self.child(resource)
        {
            return child.output(id);
        }

        // `Ref` returns the ARN of an alias. SAM names a function's alias `Function.Alias`, which
        // has the form of an attribute in `Fn::Sub`.
        let resources = &self.stack.template["Resources"];
        let alias = reference.strip_suffix(".AliasArn").unwrap_or(&reference);
        let is_alias = match alias.strip_suffix(".Alias") {
            Some(function) => resources[function]["Type"] == "AWS::Serverless::Function",
            None => resources[alias]["Type"] == "AWS::Lambda::Alias",
        };
        if is_alias {
            return self.reference(alias);
        }

        let written = &resources[resource];
        match (written["Type"].as_str().unwrap_or_default(), attribute) {
            ("AWS::Lambda::Function" | "AWS::Serverless::Function", "Arn") => {
                self.function_arn(&text_of(&self.function_name(resource)))
            }
            ("AWS::ApiGatewayV2::Api", "ApiId")
            | ("AWS::ApiGatewayV2::Authorizer", "AuthorizerId")
            | ("AWS::ApiGatewayV2::Integration", "IntegrationId")
            | ("AWS::ApiGatewayV2::Route", "RouteId") => self.reference(resource),
            // These attributes equal the resource's `Ref`: the URL of a queue, and the ARN of the
            // others. The user may have supplied that value.
            ("AWS::SQS::Queue", "QueueUrl")
            | ("AWS::SNS::Topic", "TopicArn")
            | ("AWS::StepFunctions::StateMachine" | "AWS::Serverless::StateMachine", "Arn") => {
                match self.stack.parameters.get(resource) {
                    Some(value) => value.into(),
                    None => self.stand_in_or_gap(&reference),
                }
            }
            // The name is the last part of that URL or ARN.
            ("AWS::SQS::Queue", "QueueName")
            | ("AWS::SNS::Topic", "TopicName")
            | ("AWS::StepFunctions::StateMachine" | "AWS::Serverless::StateMachine", "Name")
                if let Some(url_or_arn) = self.stack.parameters.get(resource) =>
            {
                url_or_arn.rsplit(['/', ':']).next().into()
            }
            // A name that the template sets, such as `QueueName`.
            _ => self
                .property(resource, attribute)
                .unwrap_or_else(|| self.stand_in_or_gap(&reference)),
        }
    }

    /// Returns the name of a Lambda function. If it is unknown, records that and returns the
    /// logical ID.
    pub(super) fn function_name(&self, id: &str) -> Value {
        if let Some(name) = self.stack.parameters.get(id) {
            return name.into();
        }
        if let Some(name) = self.property(id, "FunctionName") {
            return name;
        }
        self.stack.unnamed_functions.borrow_mut().insert(id.to_owned());
        id.into()
    }

    /// Returns the ARN of a function's alias. `function` is the function's logical ID, name or ARN.
    fn alias(&self, function: &str, alias: Option<Value>) -> Value {
        let Some(alias) = alias else { return self.stand_in_or_gap(&format!("{function}.Alias")) };
        let is_resource = self.stack.template["Resources"].get(function).is_some();
        let name =
            if is_resource { text_of(&self.function_name(function)) } else { function.to_owned() };
        self.function_arn(&format!("{name}:{}", text_of(&alias)))
    }

    fn function_arn(&self, name: &str) -> Value {
        if name.starts_with("arn:") {
            return name.into();
        }
        let [partition, region, account] = INHERITED.map(|name| text_of(&self.reference(name)));
        format!("arn:{partition}:lambda:{region}:{account}:function:{name}").into()
    }

    /// Evaluates a property of a resource. Returns `None` if the template does not set it.
    pub(super) fn property(&self, resource: &str, property: &str) -> Option<Value> {
        let written = self.stack.template["Resources"][resource]["Properties"].get(property)?;
        let reference = format!("{resource}.{property}");
        let value = self.resolve_guarded(&reference, |why| gap(&why), || self.evaluate(written));
        if value.is_null() { None } else { Some(value) }
    }

    /// Resolves `reference` by calling `compute`. If the reference is part of a cycle or nested too
    /// deeply, calls `reject` with the reason instead.
    fn resolve_guarded<T>(
        &self,
        reference: &str,
        reject: impl FnOnce(String) -> T,
        compute: impl FnOnce() -> T,
    ) -> T {
        let resolving = self.stack.resolving.borrow();
        if resolving.iter().any(|other| other == reference) {
            return reject(format!("`{reference}` refers to itself"));
        }
        let depth = self.state.depth.get();
        if resolving.len() >= DEPTH_IN_STACK_MAX || depth >= TOTAL_DEPTH_MAX {
            return reject(format!("too many nested references lead to `{reference}`"));
        }
        drop(resolving);

        self.stack.resolving.borrow_mut().push(reference.to_owned());
        self.state.depth.set(depth + 1);
        let computed = compute();
        self.state.depth.set(depth);
        self.stack.resolving.borrow_mut().pop();
        computed
    }
}

/// Converts a value to a string without quotes. Null becomes the empty string.
pub(super) fn text_of(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Null => String::new(),
        other => other.to_string(),
    }
}

/// Returns the string as a value, or a gap if it is too large.
fn bounded(text: String) -> Value {
    if text.len() > TEXT_BYTES_MAX {
        return gap(&format!("the string is larger than {TEXT_BYTES_MAX} bytes"));
    }
    text.into()
}
