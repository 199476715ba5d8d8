//! Reads the claims of a JSON Web Token: the members of the JSON object in its payload.
//!
//! Each value is stored as the JSON text that the issuer wrote, so numbers keep their digits.

use std::borrow::Cow;
use std::collections::BTreeMap;

use posthorn_types::json::{self, JsonType, Value};

use crate::jwt::TokenError;

/// Up to this number, a double represents every integer exactly.
const SECONDS_MAX: f64 = 9_007_199_254_740_992.0;

/// The name and JSON text of each claim, in the token's order. If a name is repeated, its last
/// value is used.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct RawClaims(Vec<(Box<str>, Box<str>)>);

impl RawClaims {
    /// Parses a token's decoded payload. Returns `None` if it is not a JSON object.
    pub(super) fn parse(payload: &[u8]) -> Option<RawClaims> {
        let object = json::parse(str::from_utf8(payload).ok()?).ok()?;
        if object.kind() != JsonType::Object {
            return None;
        }

        // The map keeps the last value of each name. The second pass restores the token's order.
        let mut last_values: BTreeMap<_, _> =
            object.members().map(|(name, value)| (name.decode(), value)).collect();
        let members =
            object.members().filter_map(|(name, _)| last_values.remove_entry(&name.decode()));
        Some(RawClaims(members.map(|(name, value)| (name.into(), value.raw().into())).collect()))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, Value<'_>)> {
        self.0.iter().filter_map(|(name, text)| Some((&**name, json::parse(text).ok()?)))
    }

    /// Returns the top-level claim with exactly this name.
    pub(super) fn get(&self, name: &str) -> Option<Value<'_>> {
        let (_, text) = self.0.iter().find(|(claim_name, _)| **claim_name == *name)?;
        json::parse(text).ok()
    }

    /// Like `find`, but also returns `None` if the value is null.
    pub(super) fn find_non_null(&self, path: &str) -> Option<Value<'_>> {
        self.find(path).filter(|value| value.kind() != JsonType::Null)
    }

    /// Returns the value at a path.
    ///
    /// Dots lead into nested objects, as in `realm_access.roles`. Names may contain dots too, so
    /// the longest name is tried first.
    pub(super) fn find(&self, path: &str) -> Option<Value<'_>> {
        resolve_path(path, &|name| self.get(name))
    }

    /// Converts the claim `name` with `read`, which returns `None` for a value of the wrong type.
    ///
    /// Returns `Ok(None)` if the claim is missing, and an error if it has the wrong type.
    pub(super) fn get_as<T>(
        &self,
        name: &'static str,
        read: fn(Value<'_>) -> Option<T>,
    ) -> Result<Option<T>, TokenError> {
        let Some(value) = self.get(name) else { return Ok(None) };
        read(value).map(Some).ok_or(TokenError::Claim(name))
    }
}

/// Resolves a dotted path, starting in the object whose members `get` looks up by name.
///
/// Tries the whole path as one name, and then splits it at each dot, from right to left.
fn resolve_path<'v>(path: &str, get: &dyn Fn(&str) -> Option<Value<'v>>) -> Option<Value<'v>> {
    if let Some(value) = get(path) {
        return Some(value);
    }

    for (dot, _) in path.rmatch_indices('.') {
        let Some(object) = get(&path[..dot]) else { continue };
        let get_member = |name: &str| {
            let (_, value) = object.members().filter(|(key, _)| key.is(name)).last()?;
            Some(value)
        };
        if let Some(value) = resolve_path(&path[dot + 1..], &get_member) {
            return Some(value);
        }
    }
    None
}

/// Returns the elements of an array, or the value itself if it is not an array.
pub(super) fn values(value: Value<'_>) -> impl Iterator<Item = Value<'_>> {
    let single = if value.kind() == JsonType::Array { None } else { Some(value) };
    value.elements().chain(single)
}

/// Reads a string. Returns `None` for other types, and for a string with a lone surrogate.
pub(super) fn string(value: Value<'_>) -> Option<String> {
    value.as_name().map(Cow::into_owned)
}

/// Reads one string or an array of strings.
pub(super) fn strings(value: Value<'_>) -> Option<Vec<String>> {
    values(value).map(string).collect()
}

/// Reads an identifier, which is a string or the digits of a number.
pub(super) fn name(value: Value<'_>) -> Option<String> {
    if value.kind() == JsonType::Number { Some(value.raw().to_owned()) } else { string(value) }
}

/// Returns the content of a string, `None` for null, and JSON text for any other value.
pub(super) fn text(value: Value<'_>) -> Option<String> {
    if let Some(content) = value.as_string() {
        return Some(content.into_owned());
    }
    if value.kind() == JsonType::Null {
        return None;
    }
    Some(value.normalized())
}

/// Reads a time in seconds since 1970, and drops any fraction. Returns `None` if the value is not a
/// number, or is out of range.
pub(super) fn seconds(value: Value<'_>) -> Option<u64> {
    if let Ok(seconds) = value.raw().parse::<u64>() {
        return Some(seconds);
    }

    let seconds: f64 = value.raw().parse().ok()?;
    if (0.0..=SECONDS_MAX).contains(&seconds) { Some(seconds as u64) } else { None }
}
