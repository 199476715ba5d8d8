//! The JSON Schema of the configuration, from the types that parse it. Editors use it, and so do
//! the configuration reference and `posthorn config print`.
//!
//! Settings can have attributes of our own in the schema. `x-secret` says how to mask a [`Secret`].
//! `x-ignored` marks a setting that is accepted with a warning.
//!
//! Several functions walk a value and its schema together. There, `part` is the subschema that
//! describes the current value.

use std::sync::LazyLock;

use schemars::transform::{RecursiveTransform, Transform as _};
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{RawApiFile, RawConfig};

/// How to mask a secret, as `x-secret` in the schema. The result is still a valid configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Secret {
    /// Hashes of values that may be easy to guess. Each is replaced by a serial number, so that
    /// they stay distinct.
    Hash,
    /// URLs whose query may contain a key. The values in the query are replaced.
    Address,
    /// A map from names to expressions. The literals among them, which begin with `'`, are
    /// replaced.
    Literals,
}

/// The schema of a node's configuration.
pub(crate) static NODE: LazyLock<Value> = LazyLock::new(generate::<RawConfig>);
/// The schema of a file in `api_files`.
pub(crate) static API_FILE: LazyLock<Value> = LazyLock::new(generate::<RawApiFile>);

/// Returns a copy of the schema of a node's configuration.
pub fn of_node() -> Value {
    NODE.clone()
}

/// Returns a copy of the schema of the files in `api_files`.
pub fn of_api_file() -> Value {
    API_FILE.clone()
}

/// Follows the `$ref` of `part` in the complete schema `root`, if it has one. For an optional
/// value, returns the alternative that is not null.
pub fn resolve<'s>(root: &'s Value, part: &'s Value) -> &'s Value {
    let part = match part["anyOf"].as_array().map(Vec::as_slice) {
        Some([part, null]) if null["type"] == "null" => part,
        _ => part,
    };
    let reference = part["$ref"].as_str().and_then(|path| root.pointer(path.strip_prefix('#')?));
    reference.unwrap_or(part)
}

/// Whether `part`, or one of its alternatives, has a type such as `string`. Follows no `$ref`.
pub(crate) fn has_type(part: &Value, name: &str) -> bool {
    let list = |keyword: &str| part[keyword].as_array().into_iter().flatten();
    part["type"] == name
        || list("type").any(|listed| listed == name)
        || list("anyOf").chain(list("oneOf")).any(|alternative| has_type(alternative, name))
}

/// Returns the keys of a node's settings, such as `edge.tls.cert_file`. Omits top-level keys, and
/// those below a name that the user chooses.
pub(crate) fn fixed_keys() -> Vec<String> {
    fn keys_in(section: &Value) -> Vec<String> {
        let mut keys = Vec::new();
        for (name, part) in resolve(&NODE, section)["properties"].as_object().into_iter().flatten()
        {
            keys.push(name.clone());
            keys.extend(keys_in(part).iter().map(|inner| format!("{name}.{inner}")));
        }
        keys
    }
    keys_in(&NODE).into_iter().filter(|key| key.contains('.')).collect()
}

/// Masks all secrets in a configuration, and removes the settings that have no value.
pub(crate) fn mask(config: &mut Value) {
    let mut hash_count = 0;
    mask_part(&NODE, config, &mut hash_count);
}

/// Returns the subschema for the member `name` of the object that `part` describes. The object may
/// have fixed keys, or names that the user chooses.
pub(crate) fn member_schema<'s>(part: &'s Value, name: &str) -> &'s Value {
    part["properties"].get(name).unwrap_or(&part["additionalProperties"])
}

fn generate<T: JsonSchema>() -> Value {
    let mut schema = SchemaGenerator::default().into_root_schema_for::<T>();
    RecursiveTransform(simplify).transform(&mut schema);
    schema.into()
}

/// Tidies one subschema. Its description is a doc comment, whose lines are joined and whose links
/// to code become plain code. Its default is removed if it is empty, or is that of a whole section,
/// whose keys have their own defaults.
fn simplify(schema: &mut Schema) {
    if let Some(Value::String(text)) = schema.get_mut("description") {
        *text = text.replace('\n', " ").replace("[`", "`").replace("`]", "`");
    }
    let default = schema.get("default").unwrap_or(&Value::Null);
    if default.is_null() || default.is_object() || default.as_array().is_some_and(Vec::is_empty) {
        schema.remove("default");
    }
}

/// Masks the secrets in `value`. `hash_count` counts the hashes that were replaced so far.
fn mask_part(part: &Value, value: &mut Value, hash_count: &mut u64) {
    if let Ok(secret) = Secret::deserialize(&part["x-secret"]) {
        secret.mask(value, hash_count);
        return;
    }

    let part = resolve(&NODE, part);
    match value {
        Value::Object(members) => {
            let has_fixed_keys = part["properties"].is_object();
            if has_fixed_keys {
                // Remove settings without a value. That includes an empty `authorizer_ids`, because
                // writing it can be an error.
                members.retain(|name, member| {
                    let is_empty_authorizer_ids =
                        name == "authorizer_ids" && !member[0].is_string();
                    !member.is_null() && !is_empty_authorizer_ids
                });
            }
            for (name, member) in members {
                let inner = member_schema(part, name);
                mask_part(inner, member, hash_count);
            }
        }
        Value::Array(items) => {
            for item in items {
                mask_part(&part["items"], item, hash_count);
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => (),
    }
}

impl Secret {
    /// Masks each string in `value`. `hashes` counts the hashes that were replaced so far, so that
    /// each gets another number.
    pub(crate) fn mask(self, value: &mut Value, hashes: &mut u64) {
        match value {
            Value::Array(items) => items.iter_mut().for_each(|item| self.mask(item, hashes)),
            Value::Object(items) => items.values_mut().for_each(|item| self.mask(item, hashes)),
            Value::String(text) => match self {
                Secret::Hash => {
                    *hashes += 1;
                    *text = format!("{hashes:064x}");
                }
                Secret::Address => {
                    if let Some((address, query)) = text.split_once('?') {
                        let masked = |pair: &str| match pair.split_once('=') {
                            Some((name, _)) => format!("{name}=masked"),
                            None => "masked".to_owned(),
                        };
                        let query: Vec<_> = query.split('&').map(masked).collect();
                        *text = format!("{address}?{}", query.join("&"));
                    }
                }
                Secret::Literals => {
                    if text.starts_with('\'') {
                        "'masked'".clone_into(text);
                    }
                }
            },
            Value::Null | Value::Bool(_) | Value::Number(_) => (),
        }
    }
}
