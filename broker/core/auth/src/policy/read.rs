//! Parses policies from JSON.

use posthorn_types::json::{Kind, Value};

use crate::policy::condition::{self, ConditionError};
use crate::policy::{Choice, Effect, Policy, RESOURCE_CHARS_MAX, Statement};
use crate::policy_pattern::{Pattern, UnknownVariable};

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PolicyError {
    #[error("`{0}` is not an object")]
    NotAnObject(&'static str),
    #[error("`{0}` is missing")]
    Absent(&'static str),
    #[error("the element `{0}` is not supported")]
    Unknown(Box<str>),
    #[error("the element `{0}` is repeated")]
    Repeated(Box<str>),
    #[error("`{0}` and `Not{0}` exclude each other")]
    Both(&'static str),
    #[error("`{0}` is neither a string nor a list of strings")]
    Texts(&'static str),
    #[error("`Version` is neither `2012-10-17` nor `2008-10-17`")]
    Version,
    #[error("`Effect` is neither `Allow` nor `Deny`")]
    Effect,
    #[error("a resource has more than {RESOURCE_CHARS_MAX} characters")]
    ResourceTooLong,
    #[error("{0}")]
    Variable(#[from] UnknownVariable),
    #[error("{0}")]
    Condition(#[from] ConditionError),
}

/// The version of the policy language. It determines whether `${` begins a variable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Version {
    Of2008,
    Of2012,
}

impl Version {
    pub(super) fn pattern(self, text: &str) -> Result<Pattern, UnknownVariable> {
        match self {
            Version::Of2008 => Ok(Pattern::new(text)),
            Version::Of2012 => Pattern::with_variables(text),
        }
    }
}

pub(super) fn policy(document: Value<'_>) -> Result<Policy, PolicyError> {
    let names = ["Version", "Id", "Statement"];
    let [version, _, statement] = members(document, "policyDocument", names)?;
    let version = match version.map(|version| version.as_string().unwrap_or_default()) {
        None => Version::Of2008,
        Some(text) if text == "2008-10-17" => Version::Of2008,
        Some(text) if text == "2012-10-17" => Version::Of2012,
        Some(_) => return Err(PolicyError::Version),
    };
    let statement = statement.ok_or(PolicyError::Absent("Statement"))?;
    let statements: Result<_, _> = match statement.kind() {
        Kind::Array => statement.elements().map(|one| read_statement(one, version)).collect(),
        Kind::Null | Kind::Boolean | Kind::Number | Kind::String | Kind::Object => {
            read_statement(statement, version).map(|statement| vec![statement])
        }
    };
    Ok(Policy { statements: statements? })
}

fn read_statement(statement: Value<'_>, version: Version) -> Result<Statement, PolicyError> {
    let names = ["Sid", "Effect", "Action", "NotAction", "Resource", "NotResource", "Condition"];
    let [_, effect, action, not_action, resource, not_resource, condition] =
        members(statement, "Statement", names)?;
    let effect = effect.ok_or(PolicyError::Absent("Effect"))?;
    let effect = match effect.as_string().as_deref() {
        Some("Allow") => Effect::Allow,
        Some("Deny") => Effect::Deny,
        Some(_) | None => return Err(PolicyError::Effect),
    };
    let lowercase = |text: &str| Ok(version.pattern(text)?.to_lowercase());
    let bounded = |text: &str| {
        if text.chars().count() > RESOURCE_CHARS_MAX {
            return Err(PolicyError::ResourceTooLong);
        }
        Ok(version.pattern(text)?)
    };
    let conditions = match condition {
        Some(condition) => condition::read(condition, version)?,
        None => Vec::new(),
    };
    let actions = choice("Action", action, not_action, lowercase)?;
    // Code that collects resources in a list may have found none.
    let resources = if not_resource.is_none() && resource.is_some_and(is_empty_list) {
        Choice::AnyOf(Vec::new())
    } else {
        choice("Resource", resource, not_resource, bounded)?
    };
    Ok(Statement { effect, actions, resources, conditions })
}

fn is_empty_list(value: Value<'_>) -> bool {
    value.kind() == Kind::Array && value.elements().next().is_none()
}

fn choice(
    name: &'static str,
    positive: Option<Value<'_>>,
    negative: Option<Value<'_>>,
    pattern: impl Fn(&str) -> Result<Pattern, PolicyError>,
) -> Result<Choice, PolicyError> {
    let patterns = |value| -> Result<Vec<Pattern>, PolicyError> {
        let texts = texts(value).ok_or(PolicyError::Texts(name))?;
        texts.iter().map(|text| pattern(text)).collect()
    };
    match (positive, negative) {
        (Some(_), Some(_)) => Err(PolicyError::Both(name)),
        (Some(value), None) => Ok(Choice::AnyOf(patterns(value)?)),
        (None, Some(value)) => Ok(Choice::NoneOf(patterns(value)?)),
        (None, None) => Err(PolicyError::Absent(name)),
    }
}

/// A string, or a non-empty list of strings.
fn texts(value: Value<'_>) -> Option<Vec<String>> {
    let text = |value: Value<'_>| value.as_string().map(|text| text.into_owned());
    let texts: Vec<_> = match value.kind() {
        Kind::Array => value.elements().map(text).collect::<Option<_>>()?,
        Kind::Null | Kind::Boolean | Kind::Number | Kind::String | Kind::Object => {
            vec![text(value)?]
        }
    };
    (!texts.is_empty()).then_some(texts)
}

/// Returns the members with these names. Unknown names are rejected, and so are repeated ones,
/// whose meaning is unclear.
fn members<'a, const COUNT: usize>(
    object: Value<'a>,
    what: &'static str,
    names: [&str; COUNT],
) -> Result<[Option<Value<'a>>; COUNT], PolicyError> {
    if object.kind() != Kind::Object {
        return Err(PolicyError::NotAnObject(what));
    }
    let mut found = [None; COUNT];
    for (name, value) in object.members() {
        let name = name.decode();
        let index = names.iter().position(|known| *known == name);
        let index = index.ok_or_else(|| PolicyError::Unknown((&*name).into()))?;
        if found[index].replace(value).is_some() {
            return Err(PolicyError::Repeated((&*name).into()));
        }
    }
    Ok(found)
}
