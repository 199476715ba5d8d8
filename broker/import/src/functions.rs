//! Evaluates the functions of a CloudFormation template, as far as possible without the deployed stack.
//! Unknown values become [gaps](super::gaps).
//!
//! References to resources of API Gateway become their keys in the definition.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::gaps::{gap, reason, unknown};
use crate::{Kind, Parameters, snake_case, unique_key};

/// Maximum number of values to evaluate, including nested ones. A template of 1 MB has fewer.
const STEPS_MAX: usize = 1_000_000;
/// Maximum depth of references.
const REFERENCES_MAX: usize = 16;
const TEXT_BYTES_MAX: usize = 1024 * 1024;
const API_GATEWAY: &str = "AWS::ApiGatewayV2::";
/// The property that `Ref` returns for a resource type, if the template sets it.
const NAMES: &[(&str, &str)] = &[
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
}

/// A template, and the state of its evaluation.
pub(super) struct Stack<'a> {
    pub(super) template: &'a Value,
    pub(super) given: &'a Parameters,
    /// The keys of its resources of API Gateway, by logical ID.
    pub(super) keys: BTreeMap<&'a str, String>,
    steps: Cell<usize>,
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

impl<'a> Stack<'a> {
    /// `taken` has the keys of earlier stacks, which may use the same logical IDs.
    pub(super) fn new(
        template: &'a Value,
        given: &'a Parameters,
        taken: &mut BTreeSet<String>,
    ) -> Stack<'a> {
        let written = template["Resources"].as_object().into_iter().flatten();
        let keys = written.filter(|(_, written)| kind_of(written).is_some());
        Stack {
            template,
            given,
            keys: keys.map(|(id, _)| (id.as_str(), unique_key(id, taken))).collect(),
            steps: Cell::new(STEPS_MAX),
            under_way: RefCell::default(),
            conditions: RefCell::default(),
            nameless: RefCell::default(),
        }
    }
}

impl<'a> Functions<'a> {
    /// The outputs that the stack exports: their logical IDs, the names of their exports, and their definitions.
    pub(super) fn exports(&self) -> Vec<(&'a str, Value, &'a Value)> {
        let outputs = self.own.template["Outputs"].as_object().into_iter().flatten();
        let export = |(id, output): (&'a String, &'a Value)| {
            let name = output["Export"].get("Name")?;
            let holds = output["Condition"].as_str().map_or(Ok(true), |name| self.condition(name));
            let name = match holds {
                Ok(true) => self.compute(name),
                Ok(false) => return None,
                Err(why) => gap(&why),
            };
            Some((id.as_str(), name, output))
        };
        // The name of an export cannot depend on another export.
        self.follow("Outputs", |_| Vec::new(), || outputs.filter_map(export).collect())
    }

    fn import(&self, name: &str) -> Value {
        if let Some(value) = self.own.given.get(name) {
            return value.as_str().into();
        }
        let mut exported = self.all.iter().filter_map(|own| {
            let other = Functions { own, all: self.all };
            let (id, _, output) = other.exports().into_iter().find(|(_, own, _)| *own == *name)?;
            let place = format!("Outputs.{id}");
            Some(other.follow(&place, |why| gap(&why), || other.compute(&output["Value"])))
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
        let Some(steps) = self.own.steps.get().checked_sub(1) else {
            return gap("the template has too many values");
        };
        self.own.steps.set(steps);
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
    pub(super) fn condition(&self, name: &str) -> Result<bool, String> {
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
                _ => return gap("`Fn::Sub` takes a text and variables"),
            },
            _ => return gap("`Fn::Sub` takes a text"),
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

    fn reference(&self, name: &str) -> Value {
        let resource = &self.own.template["Resources"][name];
        if let Some(kind) = kind_of(resource) {
            return match kind {
                Kind::Stage => self.property(name, "StageName"),
                Kind::DomainName => self.property(name, "DomainName"),
                _ => self.own.keys.get(name).map(|key| key.as_str().into()),
            }
            .unwrap_or_else(|| unknown(name));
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
                .unwrap_or_else(|| unknown(name)),
        }
    }

    /// Converts the value of a parameter, which may be a list.
    fn as_parameter(&self, name: &str, value: &str) -> Value {
        let kind = self.own.template["Parameters"][name]["Type"].as_str().unwrap_or_default();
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
                .map_or_else(|| unknown(&whole), |own| own.as_str().into()),
            ("AWS::SQS::Queue", "QueueName")
            | ("AWS::SNS::Topic", "TopicName")
            | ("AWS::StepFunctions::StateMachine" | "AWS::Serverless::StateMachine", "Name")
                if let Some(own) = self.own.given.get(resource) =>
            {
                own.rsplit(['/', ':']).next().into()
            }
            // A name that the template sets, such as `QueueName`.
            _ => self.property(resource, attribute).unwrap_or_else(|| unknown(&whole)),
        }
    }

    fn function_name(&self, id: &str) -> Value {
        let given = self.own.given.get(id).map(|name| name.as_str().into());
        given.or_else(|| self.property(id, "FunctionName")).unwrap_or_else(|| {
            self.own.nameless.borrow_mut().insert(id.to_owned());
            id.into()
        })
    }

    /// `function` is the function's logical ID, name or ARN.
    fn alias(&self, function: &str, alias: Option<Value>) -> Value {
        let Some(alias) = alias else { return unknown(&format!("{function}.Alias")) };
        let is_resource = self.own.template["Resources"].get(function).is_some();
        let name =
            if is_resource { text_of(&self.function_name(function)) } else { function.to_owned() };
        self.function_arn(&format!("{name}:{}", text_of(&alias)))
    }

    fn function_arn(&self, name: &str) -> Value {
        if name.starts_with("arn:") {
            return name.into();
        }
        let [partition, region, account] = ["AWS::Partition", "AWS::Region", "AWS::AccountId"]
            .map(|name| text_of(&self.reference(name)));
        format!("arn:{partition}:lambda:{region}:{account}:function:{name}").into()
    }

    /// A property of a resource in the template, or None.
    fn property(&self, resource: &str, property: &str) -> Option<Value> {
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
        if under_way.len() >= REFERENCES_MAX {
            return refuse(format!("too many nested references lead to `{place}`"));
        }
        drop(under_way);
        self.own.under_way.borrow_mut().push(place.to_owned());
        let computed = compute();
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
        true => gap(&format!("the text is larger than {TEXT_BYTES_MAX} bytes")),
        false => text.into(),
    }
}
