//! Reads each value as the type that its setting has in the schema.
//!
//! YAML alone cannot tell: it reads `version: 1.10` as the number 1.1, and an environment variable
//! is always text. The node's schema serves for API files too, because it has all their sections.

use std::cell::LazyCell;

use posthorn_types::json::tree::JsonTree;
use serde_json::Value;

use crate::output::schema::{NODE, has_type, member_schema, resolve};
use crate::parsing::locations::Locations;
use crate::parsing::yaml;

/// Gives the values of a file the types of their settings. `tree` was parsed from `text`.
pub(super) fn apply_types(tree: &mut Value, text: &str) {
    apply_types_of(&NODE, tree, text);
}

/// Parses the environment variable for the setting at a path such as `edge__listen`.
///
/// A string is taken whole, unless it is in quotes. Any other value is YAML. An empty variable, or
/// the word `null`, removes an optional setting, and is an error in a required one.
pub(super) fn parse_variable(path: &str, text: &str) -> Value {
    let mut setting = &*NODE;
    let mut is_required = false;
    for name in path.split("__") {
        let section = resolve(&NODE, setting);
        is_required =
            section["required"].as_array().is_some_and(|names| names.contains(&name.into()));
        setting = member_schema(section, name);
    }

    let text = text.trim();
    let is_quoted = text.starts_with(['"', '\'']) || text.starts_with("!!str ");
    match parse_value(text) {
        // YAML also reads a comment or an anchor as null.
        Some(Value::Null) if text.starts_with(['#', '&']) => text.into(),
        Some(Value::Null) if is_required || has_type(setting, "null") => Value::Null,
        Some(mut value) if is_quoted || !has_type(resolve(&NODE, setting), "string") => {
            apply_types_of(setting, &mut value, text);
            value
        }
        Some(_) | None => text.into(),
    }
}

/// Like [`apply_types`], for the value of one setting or section.
fn apply_types_of(setting: &Value, value: &mut Value, text: &str) {
    let locations = LazyCell::new(|| Locations::parse(text));
    convert("", setting, value, &|key| locations.as_ref()?.source_text(text, key));
}

/// Converts the value at `key`, and all below it. `spelling` returns how the value of a key is
/// written. A value that cannot be converted stays, and serde reports it.
fn convert<'t>(
    key: &str,
    setting: &Value,
    value: &mut Value,
    spelling: &impl Fn(&str) -> Option<&'t str>,
) {
    let setting = resolve(&NODE, setting);
    let is = |name: &str| has_type(setting, name);
    match value {
        Value::Object(members) if is("object") => {
            let separator = if key.is_empty() { "" } else { "." };
            for (name, member) in members {
                let key = format!("{key}{separator}{name}");
                convert(&key, member_schema(setting, name), member, spelling);
            }
        }
        Value::Array(items) if is("array") => {
            for (index, item) in items.iter_mut().enumerate() {
                convert(&format!("{key}[{index}]"), &setting["items"], item, spelling);
            }
        }
        Value::Bool(_) | Value::Number(_) if is("string") => {
            *value = spelling(key).map_or_else(|| value.to_string(), str::to_owned).into();
        }
        // A text with an alias is no number, and may be expensive to parse.
        Value::String(text)
            if (is("integer") || is("number") || is("boolean")) && !text.contains('*') =>
        {
            if let Some(unquoted @ (Value::Bool(_) | Value::Number(_))) = parse_value(text) {
                *value = unquoted;
            }
        }
        _ => (),
    }
}

fn parse_value(text: &str) -> Option<Value> {
    let JsonTree(value) = serde_saphyr::from_str_with_options(text, yaml::options()).ok()?;
    Some(value)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn typed(text: &str) -> Value {
        let mut tree = yaml::parse_tree(text).unwrap();
        apply_types(&mut tree, text);
        tree
    }

    #[test]
    fn a_string_that_looks_like_a_number_is_kept_as_written() {
        let text = "tracing: { attributes: &base { a: &a 1.10, b: 007 } }\n\
            apis: { v1.0: { tags: { <<: *base, c: True, d: '0x1f', e: no, f: *a } } }\n";
        assert_eq!(
            typed(text)["apis"]["v1.0"]["tags"],
            json!({ "a": "1.10", "b": "007", "c": "True", "d": "0x1f", "e": "no", "f": "1.10" })
        );
    }

    #[test]
    fn numbers_and_booleans_can_have_quotes() {
        let text = "edge: { insecure: 'true', connections_max: '7', handshakes_max: 'none' }";
        let edge = json!({ "insecure": true, "connections_max": 7, "handshakes_max": "none" });
        assert_eq!(typed(text)["edge"], edge);
    }

    #[test]
    fn a_models_schema_keeps_the_types_of_yaml() {
        let text = "apis: { a: { models: { M: { schema: { enum: [1, '1'], title: 2 } } } } }";
        assert_eq!(typed(text), yaml::parse_tree(text).unwrap());
    }

    #[test]
    fn a_variable_for_a_string_is_taken_whole() {
        for text in ["2.50", "fd00:1::", "[fd00::1]", "a: b", "- a", "a #42", "#1", "&a b", "|"] {
            assert_eq!(parse_variable("node__zone", text), text);
        }
        assert_eq!(parse_variable("node__zone", "'null'"), "null");
        assert_eq!(parse_variable("drain__close_reason", ""), "");
    }

    #[test]
    fn other_variables_are_yaml() {
        for (path, text, expected) in [
            ("node__zone", "", Value::Null),
            ("node__zone", "null", Value::Null),
            ("node__data_dir", "", Value::Null),
            ("edge__tls", "null", Value::Null),
            ("node__id", "7", json!(7)),
            ("node__id", "hostname", json!("hostname")),
            ("edge__connections_max", "\"7\"", json!(7)),
            ("edge__insecure", "true", json!(true)),
            ("cluster__peers", "[a, 1.10]", json!(["a", "1.10"])),
            ("tracing__attributes", "{ a: 007 }", json!({ "a": "007" })),
        ] {
            assert_eq!(parse_variable(path, text), expected, "{path}={text}");
        }
    }
}
