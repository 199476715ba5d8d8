//! Evaluates the functions of a CloudFormation template, as far as possible without the deployed stack.
//! Unknown values become [gaps](super::gaps).
//!
//! References to resources of API Gateway become their keys in the definition.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::gaps::{SECRET, gap, reason, unknown};
use crate::nesting::{INHERITED, Instance};
use crate::{Kind, Parameters, snake_case, unique_key};

/// Maximum number of values to evaluate, including nested ones. A template of 1 MB has fewer.
const STEPS_MAX: usize = 1_000_000;
/// Maximum depth of references within one stack.
const REFERENCES_MAX: usize = 16;
/// Maximum depth of references through all stacks.
const DEPTH_MAX: usize = 48;
const TEXT_BYTES_MAX: usize = 1024 * 1024;
const API_GATEWAY: &str = "AWS::ApiGatewayV2::";
/// The property that `Ref` returns for a resource type, if the template sets it.
pub(super) const NAMES: &[(&str, &str)] = &[
    ("AWS::DynamoDB::GlobalTable", "TableName"),
    ("AWS::DynamoDB::Table", "TableName"),
    ("AWS::Events::EventBus", "Name"),
    ("AWS::Kinesis::Stream", "Name"),
    ("AWS::KinesisFirehose::DeliveryStream", "DeliveryStreamName"),
    ("AWS::S3::Bucket", "BucketName"),
    ("AWS::Serverless::SimpleTable", "TableName"),
];

/// Evaluates functions of one stack.
#[derive(Clone, Copy)]
pub(super) struct Functions<'a> {
    pub(super) own: &'a Stack<'a>,
    /// The stacks whose exports it can import.
    pub(super) all: &'a [Stack<'a>],
    pub(super) progress: &'a Progress,
}

/// The state of the evaluation that all stacks share.
pub(super) struct Progress {
    /// How many more values may be evaluated.
    steps: Cell<usize>,
    depth: Cell<usize>,
    is_naming_exports: Cell<bool>,
    /// Set while values are for `posthorn dev`. Secrets then become gaps.
    pub(super) stand_ins: Cell<Option<StandIns>>,
}

/// Gives a value to a reference that only the deployed stack knows.
type StandIns = fn(Functions<'_>, &str) -> Option<String>;

/// A template, and the state of its evaluation.
pub(super) struct Stack<'a> {
    pub(super) template: &'a Value,
    pub(super) given: &'a Parameters,
    pub(super) instance: &'a Instance<'a>,
    /// The keys of its resources of API Gateway, by logical ID.
    pub(super) keys: BTreeMap<&'a str, String>,
    /// The references that are being resolved, to detect cycles.
    under_way: RefCell<Vec<String>>,
    /// The conditions that were evaluated.
    conditions: RefCell<BTreeMap<String, Result<bool, String>>>,
    /// Lambda functions whose names only the deployed stack knows. Their logical IDs are used instead.
    pub(super) nameless: RefCell<BTreeSet<String>>,
}

/// The kind of a resource of API Gateway.
pub(super) fn kind_of(resource: &Value) -> Option<Kind> {
    let name = resource["Type"].as_str()?.strip_prefix(API_GATEWAY)?;
    Kind::named(&snake_case(name))
}

impl Progress {
    pub(super) fn new(templates: usize) -> Progress {
        Progress {
            steps: Cell::new(STEPS_MAX * templates),
            depth: Cell::new(0),
            is_naming_exports: Cell::new(false),
            stand_ins: Cell::new(None),
        }
    }
}

impl<'a> Stack<'a> {
    pub(super) fn new(template: &'a Value, instance: &'a Instance<'a>) -> Stack<'a> {
        Stack {
            template,
            given: &instance.given,
            instance,
            keys: BTreeMap::new(),
            under_way: RefCell::default(),
            conditions: RefCell::default(),
            nameless: RefCell::default(),
        }
    }

    /// `taken` has the keys of earlier stacks, which may use the same logical IDs.
    pub(super) fn choose_keys(&mut self, prefix: &str, taken: &mut BTreeSet<String>) {
        let written = self.template["Resources"].as_object().into_iter().flatten();
        for (id, _) in written.filter(|(_, written)| kind_of(written).is_some()) {
            self.keys.insert(id, unique_key(&format!("{prefix}{id}"), taken));
        }
    }
}

impl<'a> Functions<'a> {
    /// The stack that nests this one, and the resource by which it does so.
    fn parent(&self) -> Option<(Functions<'a>, &'a Value)> {
        let (index, id) = self.own.instance.parent?;
        let own = &self.all[index];
        Some((Functions { own, ..*self }, &own.template["Resources"][id]))
    }

    /// The nested stack with this logical ID, if its template is known.
    pub(super) fn child(&self, id: &str) -> Option<Functions<'a>> {
        let is_here = |(parent, name): (usize, &str)| {
            name == id && std::ptr::eq(&raw const self.all[parent], self.own)
        };
        let own = self.all.iter().find(|other| other.instance.parent.is_some_and(is_here))?;
        Some(Functions { own, ..*self })
    }

    /// Whether the condition of a resource or an output holds, or the reason why this is unknown.
    pub(super) fn creates(&self, written: &Value) -> Result<bool, String> {
        written["Condition"].as_str().map_or(Ok(true), |name| self.condition(name))
    }

    /// Whether a condition of a stack above this one is known to be false.
    pub(super) fn is_turned_off(&self) -> bool {
        let mut above = std::iter::successors(self.parent(), |(parent, _)| parent.parent());
        above.any(|(parent, written)| parent.creates(written) == Ok(false))
    }

    /// The value that the parent passes for a parameter.
    fn passed(&self, name: &str) -> Option<Value> {
        let (parent, written) = self.parent()?;
        let all = &written["Properties"]["Parameters"];
        let compute = || match all.get(name) {
            Some(value) => parent.compute(value),
            None if all.get("Fn::If").or(all.get("Fn::Transform")).is_none() => Value::Null,
            None => match parent.compute(all) {
                unknown @ Value::String(_) => unknown,
                chosen => chosen[name].clone(),
            },
        };
        match self.follow(&format!("Parameters.{name}"), |why| gap(&why), compute) {
            Value::Null => None,
            value if value.is_array() || reason(&value).is_some() => Some(value),
            value => Some(self.as_parameter(name, &text_of(&value))),
        }
    }

    fn output(&self, id: &str) -> Value {
        let Some(output) = self.own.template["Outputs"].get(id) else {
            return gap(&format!("the nested stack's template has no output `{id}`"));
        };
        self.follow(&format!("Outputs.{id}"), |why| gap(&why), || self.compute(&output["Value"]))
    }

    /// A gap that names the option for this stack alone.
    fn unknown(&self, reference: &str) -> Value {
        if let Some(value) = self.progress.stand_ins.get().and_then(|of| of(*self, reference)) {
            return value.into();
        }
        let path = if INHERITED.contains(&reference) { "" } else { &self.own.instance.path };
        unknown(&format!("{path}{reference}"))
    }

    /// The outputs that the stack exports: their logical IDs, and the names of their exports.
    pub(super) fn exports(&self) -> Vec<(&'a str, Value)> {
        let outputs = self.own.template["Outputs"].as_object().into_iter().flatten();
        let export = |(id, output): (&'a String, &'a Value)| {
            let name = output["Export"].get("Name")?;
            let name = match self.creates(output) {
                Ok(true) => self.compute(name),
                Ok(false) => return None,
                Err(why) => gap(&why),
            };
            Some((id.as_str(), name))
        };
        self.progress.is_naming_exports.set(true);
        let exports =
            if self.is_turned_off() { Vec::new() } else { outputs.filter_map(export).collect() };
        self.progress.is_naming_exports.set(false);
        // A condition may have been unknown only because it needs an export.
        for stack in std::iter::successors(Some(*self), |own| Some(own.parent()?.0)) {
            stack.own.conditions.borrow_mut().retain(|_, holds| holds.is_ok());
        }
        exports
    }

    fn import(&self, name: &str) -> Value {
        if let Some(value) = self.own.given.get(name) {
            return value.as_str().into();
        }
        // The name of an export cannot depend on another export.
        let stacks = if self.progress.is_naming_exports.get() { &[] } else { self.all };
        let mut exported = stacks.iter().filter_map(|own| {
            let other = Functions { own, ..*self };
            let (id, _) = other.exports().into_iter().find(|(_, own)| *own == *name)?;
            Some(other.output(id))
        });
        match (exported.next(), exported.next()) {
            (Some(value), None) => value,
            (Some(_), Some(_)) => gap(&format!("two templates export `{name}`: leave one out")),
            (None, _) => gap(&format!(
                "`{name}` is not known: add the template that exports it, or --parameter '{name}=VALUE'"
            )),
        }
    }

    /// Evaluates all functions in a value. Null means `AWS::NoValue`: such members and items are removed.
    pub(super) fn compute(&self, written: &Value) -> Value {
        let Some(steps) = self.progress.steps.get().checked_sub(1) else {
            return gap("the template has too many values");
        };
        self.progress.steps.set(steps);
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
                        members.iter().map(|(name, value)| (name.clone(), self.compute(value)));
                    Value::Object(members.filter(|(_, value)| !value.is_null()).collect())
                }
            },
            Value::Array(items) => {
                let items = items.iter().map(|item| self.compute(item));
                Value::Array(items.filter(|item| !item.is_null()).collect())
            }
            plain => plain.clone(),
        }
    }

    /// Whether a condition holds, or the reason why this is unknown.
    fn condition(&self, name: &str) -> Result<bool, String> {
        let Some(written) = self.own.template["Conditions"].get(name) else {
            return Err(format!("unknown condition `{name}`"));
        };
        if let Some(known) = self.own.conditions.borrow().get(name) {
            return known.clone();
        }
        let holds = self.follow(&format!("Condition {name}"), Err, || self.holds(written));
        self.own.conditions.borrow_mut().insert(name.to_owned(), holds.clone());
        holds
    }

    fn holds(&self, written: &Value) -> Result<bool, String> {
        let member = written.as_object().and_then(|members| members.iter().next());
        let Some((name, argument)) = member else {
            return written.as_bool().ok_or_else(|| "a condition must be a function".to_owned());
        };
        let arguments = argument.as_array().map_or(&[][..], Vec::as_slice);
        match (&**name, arguments) {
            ("Condition", _) => self.condition(argument.as_str().unwrap_or_default()),
            ("Fn::Equals", [one, other]) => {
                let (one, other) = (self.compute(one), self.compute(other));
                match reason(&one).or(reason(&other)) {
                    Some(why) => Err(why.to_owned()),
                    None => Ok(one == other || text_of(&one) == text_of(&other)),
                }
            }
            ("Fn::Not", [inner]) => self.holds(inner).map(|holds| !holds),
            ("Fn::And", all) => self.all_are(all, true),
            ("Fn::Or", all) => self.all_are(all, false).map(|are_false| !are_false),
            _ => Err(format!("`{name}` is not supported in conditions")),
        }
    }

    /// One condition that differs from `expected` decides, even if others are unknown.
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

    fn call(&self, name: &str, argument: &Value) -> Value {
        if name == "Fn::If" {
            let Some([condition, then, otherwise]) = argument.as_array().map(Vec::as_slice) else {
                return gap("`Fn::If` takes a condition and two values");
            };
            return match self.condition(condition.as_str().unwrap_or_default()) {
                Ok(true) => self.compute(then),
                Ok(false) => self.compute(otherwise),
                Err(why) => gap(&why),
            };
        }
        if name == "Fn::Sub" {
            return self.substitute(argument);
        }
        let argument = self.compute(argument);
        let arguments = argument.as_array().map_or(&[][..], Vec::as_slice);
        match (name, arguments) {
            ("Ref", _) => self.reference(argument.as_str().unwrap_or_default()),
            ("Fn::GetAtt", [resource, attribute]) => {
                self.attribute(&text_of(resource), &text_of(attribute))
            }
            ("Fn::GetAtt", _) => {
                let text = text_of(&argument);
                let (resource, attribute) = text.split_once('.').unwrap_or((&text, ""));
                self.attribute(resource, attribute)
            }
            ("Fn::Join", [separator, Value::Array(items)]) => {
                let items: Vec<_> = items.iter().map(text_of).collect();
                bounded(items.join(&text_of(separator)))
            }
            // The functions below use the content of their arguments, so these must be known.
            _ if reason(&argument).is_some() => gap(reason(&argument).unwrap_or_default()),
            ("Fn::ImportValue", _) => self.import(&text_of(&argument)),
            ("Fn::Select", [index, Value::Array(items)]) => {
                let index = text_of(index).parse::<usize>().ok();
                let item = index.and_then(|index| items.get(index));
                item.cloned().unwrap_or_else(|| gap("`Fn::Select` has no item with this index"))
            }
            ("Fn::Split", [separator, text]) if !text_of(separator).is_empty() => {
                text_of(text).split(&text_of(separator)).collect()
            }
            ("Fn::FindInMap", [map, first, second, ..]) => {
                let found = &self.own.template["Mappings"][text_of(map)][text_of(first)];
                let default = arguments.get(3).and_then(|options| options.get("DefaultValue"));
                let found = found.get(text_of(second)).or(default);
                found.cloned().unwrap_or_else(|| gap("`Fn::FindInMap` has no value for these keys"))
            }
            ("Fn::ToJsonString", _) => argument.to_string().into(),
            _ => gap(&format!("`{name}` is not supported, or not with these arguments")),
        }
    }

    /// Replaces `${Name}`, `${Resource.Attribute}`, and `${!Literal}`.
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
        let (mut filled, mut rest) = (String::new(), text.as_str());
        while let Some((before, (name, after))) = rest
            .split_once("${")
            .and_then(|(before, behind)| Some((before, behind.split_once('}')?)))
        {
            filled.push_str(before);
            let name = name.trim();
            let value = match (name.strip_prefix('!'), variables.get(name), name.split_once('.')) {
                (Some(literal), ..) => format!("${{{literal}}}").into(),
                (None, Some(variable), _) => self.compute(variable),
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

    pub(super) fn reference(&self, name: &str) -> Value {
        let resource = &self.own.template["Resources"][name];
        if let Some(kind) = kind_of(resource) {
            return match kind {
                Kind::Stage => self.property(name, "StageName"),
                Kind::DomainName => self.property(name, "DomainName"),
                _ => self.own.keys.get(name).map(|key| key.as_str().into()),
            }
            .unwrap_or_else(|| self.unknown(name));
        }
        if let Some(value) = self.own.given.get(name) {
            return self.as_parameter(name, value);
        }
        match name {
            "AWS::NoValue" => return Value::Null,
            "AWS::Partition" => return "aws".into(),
            "AWS::URLSuffix" => return "amazonaws.com".into(),
            _ => (),
        }
        let parameter = &self.own.template["Parameters"][name];
        let is_stored = parameter["Type"].as_str().is_some_and(|kind| kind.contains("AWS::SSM::"));
        if !is_stored
            && !parameter.is_null()
            && let Some(value) = self.passed(name)
        {
            return value;
        }
        if let Some(default) = parameter.get("Default").filter(|_| !is_stored) {
            return self.as_parameter(name, &text_of(default));
        }
        if let Some((function, "Alias")) = name.split_once('.') {
            return self.alias(function, self.property(function, "AutoPublishAlias"));
        }
        let kind = resource["Type"].as_str().unwrap_or_default();
        let named = NAMES.iter().find(|(named, _)| *named == kind);
        match kind {
            "AWS::Lambda::Function" | "AWS::Serverless::Function" => self.function_name(name),
            "AWS::Lambda::Alias" => {
                let function = self.property(name, "FunctionName");
                let function = function.map(|function| text_of(&function)).unwrap_or_default();
                self.alias(&function, self.property(name, "Name"))
            }
            _ => named
                .and_then(|(_, property)| self.property(name, property))
                .unwrap_or_else(|| self.unknown(name)),
        }
    }

    /// Converts the value of a parameter, which may be a list.
    fn as_parameter(&self, name: &str, value: &str) -> Value {
        let parameter = &self.own.template["Parameters"][name];
        let is_secret = text_of(&parameter["NoEcho"]).eq_ignore_ascii_case("true");
        if is_secret && self.progress.stand_ins.get().is_some() {
            return gap(SECRET);
        }
        let kind = parameter["Type"].as_str().unwrap_or_default();
        match kind.contains("List") {
            true => value.split(',').map(str::trim).collect(),
            false => value.into(),
        }
    }

    fn attribute(&self, resource: &str, attribute: &str) -> Value {
        let whole = format!("{resource}.{attribute}");
        if let Some(value) = self.own.given.get(&whole) {
            return value.as_str().into();
        }
        if let Some(id) = attribute.strip_prefix("Outputs.")
            && let Some(child) = self.child(resource)
        {
            return child.output(id);
        }
        let written = &self.own.template["Resources"][resource];
        match (written["Type"].as_str().unwrap_or_default(), attribute) {
            ("AWS::Lambda::Function" | "AWS::Serverless::Function", "Arn") => {
                self.function_arn(&text_of(&self.function_name(resource)))
            }
            ("AWS::ApiGatewayV2::Api", "ApiId")
            | ("AWS::ApiGatewayV2::Authorizer", "AuthorizerId")
            | ("AWS::ApiGatewayV2::Integration", "IntegrationId")
            | ("AWS::ApiGatewayV2::Route", "RouteId") => self.reference(resource),
            // `Ref` gives the URL of a queue, and the ARN of the others. Their names are at the end.
            ("AWS::SQS::Queue", "QueueUrl")
            | ("AWS::SNS::Topic", "TopicArn")
            | ("AWS::StepFunctions::StateMachine" | "AWS::Serverless::StateMachine", "Arn") => self
                .own
                .given
                .get(resource)
                .map_or_else(|| self.unknown(&whole), |own| own.as_str().into()),
            ("AWS::SQS::Queue", "QueueName")
            | ("AWS::SNS::Topic", "TopicName")
            | ("AWS::StepFunctions::StateMachine" | "AWS::Serverless::StateMachine", "Name")
                if let Some(own) = self.own.given.get(resource) =>
            {
                own.rsplit(['/', ':']).next().into()
            }
            // A name that the template sets, such as `QueueName`.
            _ => self.property(resource, attribute).unwrap_or_else(|| self.unknown(&whole)),
        }
    }

    pub(super) fn function_name(&self, id: &str) -> Value {
        let given = self.own.given.get(id).map(|name| name.as_str().into());
        given.or_else(|| self.property(id, "FunctionName")).unwrap_or_else(|| {
            self.own.nameless.borrow_mut().insert(id.to_owned());
            id.into()
        })
    }

    /// `function` is the function's logical ID, name or ARN.
    fn alias(&self, function: &str, alias: Option<Value>) -> Value {
        let Some(alias) = alias else { return self.unknown(&format!("{function}.Alias")) };
        let is_resource = self.own.template["Resources"].get(function).is_some();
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

    /// A property of a resource in the template, or None.
    pub(super) fn property(&self, resource: &str, property: &str) -> Option<Value> {
        let written = self.own.template["Resources"][resource]["Properties"].get(property)?;
        let place = format!("{resource}.{property}");
        let value = self.follow(&place, |why| gap(&why), || self.compute(written));
        Some(value).filter(|value| !value.is_null())
    }

    /// Resolves a reference. It rejects cycles and limits the depth.
    fn follow<T>(
        &self,
        place: &str,
        refuse: impl FnOnce(String) -> T,
        compute: impl FnOnce() -> T,
    ) -> T {
        let under_way = self.own.under_way.borrow();
        if under_way.iter().any(|other| other == place) {
            return refuse(format!("`{place}` refers to itself"));
        }
        let depth = self.progress.depth.get();
        if under_way.len() >= REFERENCES_MAX || depth >= DEPTH_MAX {
            return refuse(format!("too many nested references lead to `{place}`"));
        }
        drop(under_way);
        self.own.under_way.borrow_mut().push(place.to_owned());
        self.progress.depth.set(depth + 1);
        let computed = compute();
        self.progress.depth.set(depth);
        self.own.under_way.borrow_mut().pop();
        computed
    }
}

pub(super) fn text_of(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Null => String::new(),
        other => other.to_string(),
    }
}

fn bounded(text: String) -> Value {
    match text.len() > TEXT_BYTES_MAX {
        true => gap(&format!("the string is larger than {TEXT_BYTES_MAX} bytes")),
        false => text.into(),
    }
}
