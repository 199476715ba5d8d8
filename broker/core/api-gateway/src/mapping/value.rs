//! The right side of a parameter mapping, which says where a value comes from.
//!
//! For example, `route.request.header.X-Key` is a header of the handshake, and `'text'` is a
//! constant. The value is looked up for each event, and the work is charged to a [`Budget`].

use std::borrow::Cow;
use std::collections::BTreeMap;

use posthorn_jsonpath::document::SCAN_STEPS;
use posthorn_jsonpath::reader::{BodyReader, EvaluateError};
use posthorn_jsonpath::stringify::stringify;
use posthorn_jsonpath::{JsonPath, PathError};
use posthorn_types::json::{self, JsonType, PathKey};
use posthorn_types::limits::budget::Budget;
use posthorn_velocity::Source;

use crate::mapping::parameters::{ParameterFault, VALUE_BYTES_MAX};
use crate::mapping::responses::ResponseData;

/// The maximum length of a mapping's right side, as in API Gateway.
const TEXT_CHARACTERS_MAX: usize = 512;

/// The source of a value in a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum RequestValue {
    Common(CommonValue),
    /// `route.request.header.NAME`
    Header(Box<str>, ValueChoice),
    /// `route.request.querystring.NAME`
    Query(Box<str>, ValueChoice),
    /// `route.request.body`, optionally with a path.
    Body(Option<JsonPath>),
}

/// The source of a value in a response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ResponseValue {
    Common(CommonValue),
    /// `integration.response.header.NAME`
    Header(Box<str>, ValueChoice),
    /// `integration.response.body`, optionally with a path.
    Body(Option<JsonPath>),
    /// `integration.response.statuscode`
    Status,
}

/// A source that both requests and responses can use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum CommonValue {
    /// `'text'`
    Static(Box<str>),
    /// `context.NAME.NAME`
    Context(Box<[PathKey]>),
    /// `stageVariables.NAME`
    StageVariable(Box<str>),
}

/// Which values to use if a name has several.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ValueChoice {
    Last,
    All,
}

/// No value, one value or, for headers and query parameters, several values.
pub(super) type Values<'a> = Vec<Cow<'a, str>>;

type ValuesResult<'a> = Result<Values<'a>, EvaluateError>;

impl RequestValue {
    pub fn parse(text: &str) -> Result<RequestValue, ParameterFault> {
        if let Some(common) = CommonValue::parse(text)? {
            return Ok(RequestValue::Common(common));
        }
        let rest = text.strip_prefix("route.request.").ok_or(ParameterFault::UnknownValue)?;
        if let Some(path) = rest.strip_prefix("body") {
            return parse_body_path(path).map(RequestValue::Body);
        }
        let (kind, name) = rest.split_once('.').ok_or(ParameterFault::UnknownValue)?;
        let name = parse_name(name)?;
        match kind {
            "header" => Ok(RequestValue::Header(name, ValueChoice::Last)),
            "multivalueheader" => Ok(RequestValue::Header(name, ValueChoice::All)),
            "querystring" => Ok(RequestValue::Query(name, ValueChoice::Last)),
            "multivaluequerystring" => Ok(RequestValue::Query(name, ValueChoice::All)),
            _ => Err(ParameterFault::UnknownValue),
        }
    }

    /// Whether the value comes from the API's definition or from this node, and not from the
    /// client. So a backend may trust it.
    pub fn is_from_node(&self) -> bool {
        matches!(self, RequestValue::Common(_))
    }

    /// Looks up the value. `body` is a reader of `source.body`.
    pub fn resolve<'a>(
        &'a self,
        source: &Source<'a>,
        body: &mut BodyReader<'a>,
        budget: &mut Budget,
    ) -> ValuesResult<'a> {
        let Source { headers, query, context, stage_variables, .. } = *source;
        match self {
            RequestValue::Common(value) => value.resolve(context, stage_variables, budget),
            RequestValue::Header(name, choice) => {
                budget.pay(headers.steps_to_find(name))?;
                Ok(choice.pick(headers.all_ignoring_case(name)))
            }
            RequestValue::Query(name, choice) => {
                budget.pay(query.steps_to_find(name))?;
                Ok(choice.pick(query.all(name)))
            }
            RequestValue::Body(path) => read_body(body, path.as_ref(), budget),
        }
    }
}

impl ResponseValue {
    pub fn parse(text: &str) -> Result<ResponseValue, ParameterFault> {
        if let Some(common) = CommonValue::parse(text)? {
            return Ok(ResponseValue::Common(common));
        }
        let rest =
            text.strip_prefix("integration.response.").ok_or(ParameterFault::UnknownValue)?;
        if rest == "statuscode" {
            return Ok(ResponseValue::Status);
        }
        if let Some(path) = rest.strip_prefix("body") {
            return parse_body_path(path).map(ResponseValue::Body);
        }
        let (kind, name) = rest.split_once('.').ok_or(ParameterFault::UnknownValue)?;
        let name = parse_name(name)?;
        match kind {
            "header" => Ok(ResponseValue::Header(name, ValueChoice::Last)),
            "multivalueheader" => Ok(ResponseValue::Header(name, ValueChoice::All)),
            _ => Err(ParameterFault::UnknownValue),
        }
    }

    /// Looks up the value. `body` is a reader of `response.body`.
    pub fn resolve<'a>(
        &'a self,
        response: &ResponseData<'a>,
        context: &'a str,
        stage_variables: &'a BTreeMap<String, String>,
        body: &mut BodyReader<'a>,
        budget: &mut Budget,
    ) -> ValuesResult<'a> {
        match self {
            ResponseValue::Common(value) => value.resolve(context, stage_variables, budget),
            ResponseValue::Header(name, choice) => {
                budget.pay(response.headers.steps_to_find(name))?;
                Ok(choice.pick(response.headers.all_ignoring_case(name)))
            }
            ResponseValue::Body(path) => read_body(body, path.as_ref(), budget),
            ResponseValue::Status => Ok(vec![response.status.to_string().into()]),
        }
    }
}

impl CommonValue {
    /// Parses the right side of a mapping. Returns `None` if it is not a `CommonValue`.
    fn parse(text: &str) -> Result<Option<CommonValue>, ParameterFault> {
        if text.chars().count() > TEXT_CHARACTERS_MAX {
            return Err(ParameterFault::ValueTooLong { characters_max: TEXT_CHARACTERS_MAX });
        }
        if let Some(rest) = text.strip_prefix('\'') {
            let text = rest.strip_suffix('\'').ok_or(ParameterFault::Unquoted)?;
            return Ok(Some(CommonValue::Static(text.into())));
        }
        if let Some(path) = text.strip_prefix("context.") {
            let keys = path.split('.').map(|name| parse_name(name).map(PathKey::Name));
            return Ok(Some(CommonValue::Context(keys.collect::<Result<_, _>>()?)));
        }
        if let Some(name) = text.strip_prefix("stageVariables.") {
            return Ok(Some(CommonValue::StageVariable(parse_name(name)?)));
        }
        Ok(None)
    }

    fn resolve<'a>(
        &'a self,
        context: &'a str,
        stage_variables: &'a BTreeMap<String, String>,
        budget: &mut Budget,
    ) -> ValuesResult<'a> {
        let value = match self {
            CommonValue::Static(text) => Some(Cow::Borrowed(&**text)),
            CommonValue::Context(keys) => {
                budget.pay(context.len() * 2 * SCAN_STEPS)?;
                let found = json::find(context, keys).ok().flatten();
                found.filter(|value| value.kind() != JsonType::Null).map(stringify)
            }
            CommonValue::StageVariable(name) => {
                stage_variables.get(&**name).map(|value| value.as_str().into())
            }
        };
        Ok(Vec::from_iter(value))
    }
}

impl ValueChoice {
    fn pick<'a>(self, values: &'a [Cow<'a, str>]) -> Values<'a> {
        let borrow = |value: &'a Cow<'a, str>| Cow::Borrowed(&**value);
        match self {
            ValueChoice::Last => values.last().map(borrow).into_iter().collect(),
            ValueChoice::All => values.iter().map(borrow).collect(),
        }
    }
}

/// Parses the name of a parameter. The allowed characters are those of API Gateway.
pub(super) fn parse_name(name: &str) -> Result<Box<str>, ParameterFault> {
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"._$-".contains(&byte);
    if name.is_empty() || !name.bytes().all(is_valid) {
        return Err(ParameterFault::Name { name: name.into() });
    }
    Ok(name.into())
}

/// Parses the JSONPath that follows `body`. Returns `None` if there is none, which means the whole
/// body.
fn parse_body_path(path: &str) -> Result<Option<JsonPath>, ParameterFault> {
    if path.is_empty() {
        return Ok(None);
    }
    if !path.starts_with(['.', '[']) {
        return Err(ParameterFault::UnknownValue);
    }
    match JsonPath::parse(path) {
        Ok(parsed) => Ok(Some(parsed)),
        Err(PathError { at, why }) => Err(ParameterFault::Path { at, why }),
    }
}

/// Returns the text at `path`, or the whole body if there is no path.
fn read_body<'a>(
    body: &mut BodyReader<'a>,
    path: Option<&JsonPath>,
    budget: &mut Budget,
) -> ValuesResult<'a> {
    let Some(path) = path else { return Ok(vec![body.body().into()]) };
    body.text_at(path, VALUE_BYTES_MAX, budget).map(Vec::from_iter)
}
