//! The payload of a token, as it is written. So numbers keep their digits.

use std::borrow::Cow;
use std::collections::BTreeMap;

use posthorn_types::json::{self, Kind, Value};

use crate::jwt::TokenError;

/// Up to this number, a double represents every integer exactly.
const SECONDS_MAX: f64 = 9_007_199_254_740_992.0;

/// Names and JSON texts, in the token's order. Of two with one name, the last counts.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct RawClaims(Vec<(Box<str>, Box<str>)>);

impl RawClaims {
    pub(super) fn parse(payload: &[u8]) -> Option<RawClaims> {
        let object = json::parse(str::from_utf8(payload).ok()?)
            .ok()
            .filter(|all| all.kind() == Kind::Object)?;
        let mut last: BTreeMap<_, _> =
            object.members().map(|(name, value)| (name.decode(), value)).collect();
        let members = object.members().filter_map(|(name, _)| last.remove_entry(&name.decode()));
        Some(RawClaims(members.map(|(name, value)| (name.into(), value.raw().into())).collect()))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, Value<'_>)> {
        self.0.iter().filter_map(|(name, text)| Some((&**name, json::parse(text).ok()?)))
    }

    pub(super) fn get(&self, name: &str) -> Option<Value<'_>> {
        json::parse(&self.0.iter().find(|(own, _)| **own == *name)?.1).ok()
    }

    /// Dots lead into objects, as in `realm_access.roles`. Names may have dots, too: the longest one counts.
    pub(super) fn at(&self, path: &str) -> Option<Value<'_>> {
        self.find(path).filter(|value| value.kind() != Kind::Null)
    }

    /// Like [`RawClaims::at`], but null is a value.
    pub(super) fn find(&self, path: &str) -> Option<Value<'_>> {
        follow(path, &|name| self.get(name))
    }

    /// `read` returns `None` for a value of the wrong type.
    pub(super) fn typed<T>(
        &self,
        name: &'static str,
        read: fn(Value<'_>) -> Option<T>,
    ) -> Result<Option<T>, TokenError> {
        self.get(name).map(|value| read(value).ok_or(TokenError::Claim(name))).transpose()
    }
}

fn follow<'v>(path: &str, get: &dyn Fn(&str) -> Option<Value<'v>>) -> Option<Value<'v>> {
    get(path).or_else(|| {
        path.rmatch_indices('.').find_map(|(dot, _)| {
            let object = get(&path[..dot])?;
            follow(&path[dot + 1..], &|name| {
                Some(object.members().filter(|(own, _)| own.is(name)).last()?.1)
            })
        })
    })
}

/// The elements of a list, or the value itself.
pub(super) fn values(value: Value<'_>) -> impl Iterator<Item = Value<'_>> {
    value.elements().chain((value.kind() != Kind::Array).then_some(value))
}

pub(super) fn string(value: Value<'_>) -> Option<String> {
    value.as_name().map(Cow::into_owned)
}

/// One string or a list of strings.
pub(super) fn strings(value: Value<'_>) -> Option<Vec<String>> {
    values(value).map(string).collect()
}

/// A string, or the digits of a number.
pub(super) fn name(value: Value<'_>) -> Option<String> {
    if value.kind() == Kind::Number { Some(value.raw().to_owned()) } else { string(value) }
}

/// The content of a string, and JSON for other values but null.
pub(super) fn text(value: Value<'_>) -> Option<String> {
    let json = || (value.kind() != Kind::Null).then(|| value.normalized());
    value.as_string().map(Cow::into_owned).or_else(json)
}

/// Seconds since 1970. Fractions are dropped.
pub(super) fn seconds(value: Value<'_>) -> Option<u64> {
    value.raw().parse().ok().or_else(|| {
        let seconds =
            value.raw().parse().ok().filter(|seconds| (0.0..=SECONDS_MAX).contains(seconds));
        seconds.map(|seconds: f64| seconds as u64)
    })
}
