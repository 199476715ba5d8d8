//! Models: JSON Schemas (draft 4) that a message must match before its backend is called.
//!
//! Invariants:
//!
//! * A schema is self-contained: it cannot refer to other documents.
//! * A message is validated once, in time bounded by its size and the schema. Regular expressions
//!   are matched in linear time, so lookaround and backreferences are not supported.
//!
//! Checked by `invalid_and_unsupported_schemas_are_rejected`,
//! `circular_schemas_do_not_loop_forever` and `patterns_take_linear_time`.
//!
//! Where API Gateway's documentation leaves a choice: a message counts as JSON if
//! [`route`](posthorn_types::json) can parse it, and its numbers must fit a double. Text that is not
//! JSON matches no model. If the selection expression has no result, or one that names no model,
//! `$default` applies, as with templates.

use std::fmt;
use std::sync::Arc;

use jsonschema::{Draft, PatternOptions, Validator};
use posthorn_types::connection::message::{Message, MessageKind};
use posthorn_types::json;
use serde_json::Value;

use crate::mapping::templates::TemplateTable;
use crate::route::expression::RequestBody;

/// API Gateway's quota.
pub const SCHEMA_BYTES_MAX: usize = 32 * 1024;
const PATTERN_BYTES_MAX: usize = 1 << 20;

/// A compiled schema.
#[derive(Clone)]
pub struct Model(Option<Arc<Validator>>);

/// The models of a route, by the result of its model selection expression.
#[derive(Debug, Clone)]
pub struct RequestModels(pub TemplateTable<Model>);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ModelError {
    #[error("the schema has {bytes} bytes as JSON, the limit is {SCHEMA_BYTES_MAX}")]
    TooLong { bytes: usize },
    #[error("a schema must be an object")]
    NotAnObject,
    #[error("invalid JSON Schema (draft 4){}: {why}", ValuePath(.at))]
    Schema { at: Box<str>, why: Box<str> },
}

/// Why a message does not match its model, as text for people.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ValidationError(pub Box<str>);

struct ValuePath<'a>(&'a str);

impl Model {
    /// A model that no message matches. Where errors are tolerated, it replaces a schema that
    /// cannot be compiled.
    pub const UNUSABLE: Model = Model(None);

    pub fn compile(schema: &Value) -> Result<Model, ModelError> {
        Model::compile_within(schema, PATTERN_BYTES_MAX)
    }

    /// Gives each compiled pattern at most this much memory.
    pub fn compile_within(schema: &Value, pattern_bytes_max: usize) -> Result<Model, ModelError> {
        let bytes = schema.to_string().len();
        if bytes > SCHEMA_BYTES_MAX {
            return Err(ModelError::TooLong { bytes });
        }
        if !schema.is_object() {
            return Err(ModelError::NotAnObject);
        }
        let patterns = PatternOptions::regex();
        let limit = pattern_bytes_max.min(PATTERN_BYTES_MAX);
        let patterns = patterns.size_limit(limit).dfa_size_limit(limit);
        let validator = jsonschema::options()
            .with_draft(Draft::Draft4)
            .with_pattern_options(patterns)
            .offline()
            .build(schema);
        let validator = validator.map_err(|error| ModelError::Schema {
            at: error.instance_path().to_string().into(),
            why: match error.to_string() {
                why if why.ends_with(r#"is not a "regex""#) && limit < PATTERN_BYTES_MAX => {
                    format!("{why}, has lookaround or backreferences, or compiles to more than {limit} bytes").into()
                }
                why if why.ends_with(r#"is not a "regex""#) => {
                    format!("{why}: lookahead, lookbehind and backreferences are not supported")
                        .into()
                }
                why => why.into(),
            },
        })?;
        Ok(Model(Some(Arc::new(validator))))
    }

    /// Validates a message.
    pub fn validate(&self, text: &str) -> Result<(), ValidationError> {
        let Model(Some(validator)) = self else {
            return Err(ValidationError("the model is unusable".into()));
        };
        // Checks the nesting depth before a tree is built.
        let message: Option<Value> = json::parse(text).ok().and_then(|value| {
            serde_json::from_str(text).or_else(|_| serde_json::from_str(&value.normalized())).ok()
        });
        let message = message.ok_or_else(|| ValidationError("not JSON".into()))?;
        validator.validate(&message).map_err(|error| {
            let at = error.instance_path().to_string();
            // The message itself may be long or confidential.
            ValidationError(format!("{}{}", error.masked(), ValuePath(&at)).into())
        })
    }
}

impl RequestModels {
    /// Validates a message before it is sent to its backend.
    pub fn validate_message(&self, message: &Message) -> Result<(), ValidationError> {
        let RequestModels(models) = self;
        let text = match message.kind {
            MessageKind::Text => str::from_utf8(&message.payload).ok(),
            MessageKind::Binary => None,
        };
        let text = text.ok_or_else(|| ValidationError("not text".into()))?;
        let model = models.find(&RequestBody(text));
        model
            .ok_or_else(|| ValidationError("no model applies to the message".into()))?
            .validate(text)
    }
}

impl fmt::Debug for Model {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Model").finish_non_exhaustive()
    }
}

impl fmt::Display for ValuePath<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            "" => Ok(()),
            at => write!(f, ", at {at}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::route::expression::{Expression, Purpose};

    #[test]
    fn messages_are_validated_against_their_schema() {
        let schema = json!({
            "$schema": "http://json-schema.org/draft-04/schema#",
            "title": "Join",
            "type": "object",
            "properties": {
                "room": { "type": "string", "pattern": "^[a-z]+$", "maxLength": 5 },
                "seats": { "type": "integer", "minimum": 0, "exclusiveMinimum": true },
                "tags": { "type": "array", "items": { "$ref": "#/definitions/tag" } },
            },
            "definitions": { "tag": { "enum": ["a", "b"] } },
            "required": ["room"],
            "additionalProperties": false,
        });
        let model = Model::compile(&schema).unwrap();
        for text in [
            r#"{"room":"abc"}"#,
            r#" {"room":"abc","seats":1,"tags":["a","b"]} "#,
            r#"{"room":"ABC","room":"abc"}"#,
        ] {
            assert_eq!(model.validate(text), Ok(()), "{text}");
        }
        for text in [
            "",
            "null",
            "not JSON",
            r#"{"room":"abc"} x"#,
            "\u{feff}{\"room\":\"abc\"}",
            r#"{"room":"ABC"}"#,
            r#"{"room":"abcdef"}"#,
            r#"{"room":"abc","seats":0}"#,
            r#"{"room":"abc","seats":1e999999}"#,
            r#"{"room":"abc","tags":["c"]}"#,
            r#"{"room":"abc","more":1}"#,
            r#"{"room":"\ud800"}"#,
        ] {
            assert!(model.validate(text).is_err(), "{text}");
        }
    }

    #[test]
    fn errors_do_not_contain_the_messages_content() {
        let schema = json!({ "properties": { "a": { "type": "string" } }, "required": ["b"] });
        let model = Model::compile(&schema).unwrap();
        for (text, why) in [
            ("secret", "not JSON"),
            (r#"{"a":"secret"}"#, "\"b\" is a required property"),
            (r#"{"a":{"secret":1},"b":1}"#, "value is not of type \"string\", at /a"),
        ] {
            assert_eq!(model.validate(text), Err(ValidationError(why.into())), "{text}");
        }
    }

    #[test]
    fn deeply_nested_messages_are_rejected() {
        let list = Model::compile(&json!({ "type": "array", "items": { "$ref": "#" } })).unwrap();
        assert!(list.validate(&format!("{}{}", "[".repeat(64), "]".repeat(64))).is_ok());
        assert!(list.validate(&"[".repeat(100_000)).is_err());
        assert!(list.validate(&format!("{}{}", "[".repeat(65), "]".repeat(65))).is_err());
    }

    #[test]
    fn invalid_and_unsupported_schemas_are_rejected() {
        for schema in [
            json!({ "type": "objekt" }),
            json!({ "required": [] }),
            json!({ "minimum": "1" }),
            json!({ "exclusiveMinimum": 1 }),
            json!({ "properties": [] }),
            json!({ "pattern": "(" }),
            json!({ "pattern": "(?=a)b" }),
            json!({ "pattern": "(a)\\1" }),
            json!({ "pattern": "\\d{1000}{1000}" }),
            json!({ "$ref": "http://127.0.0.1:1/schema.json" }),
            json!({ "$ref": "file:///etc/passwd" }),
            json!({ "$ref": "other.json" }),
            json!({ "$ref": "#/definitions/nothing" }),
        ] {
            let compiled = Model::compile(&schema);
            assert!(matches!(compiled, Err(ModelError::Schema { .. })), "{schema}: {compiled:?}");
        }
        assert_eq!(Model::compile(&json!([])).unwrap_err(), ModelError::NotAnObject);
        let long = json!({ "description": "x".repeat(SCHEMA_BYTES_MAX) });
        assert!(matches!(Model::compile(&long), Err(ModelError::TooLong { .. })));
    }

    #[test]
    fn circular_schemas_do_not_loop_forever() {
        for schema in [
            json!({ "$ref": "#" }),
            json!({ "allOf": [{ "$ref": "#" }] }),
            json!({ "not": { "$ref": "#" } }),
            json!({
                "definitions": {
                    "a": { "anyOf": [{ "$ref": "#/definitions/b" }] },
                    "b": { "anyOf": [{ "$ref": "#/definitions/a" }] },
                },
                "$ref": "#/definitions/a",
            }),
        ] {
            if let Ok(model) = Model::compile(&schema) {
                _ = model.validate("{}");
            }
        }
    }

    #[test]
    fn patterns_take_linear_time() {
        let model = Model::compile(&json!({ "pattern": "^(a+)+$" })).unwrap();
        assert!(model.validate(&format!("\"{}b\"", "a".repeat(100_000))).is_err());
    }

    #[test]
    fn the_selection_expression_chooses_the_model() {
        let expression = Expression::parse("$request.body.kind", Purpose::Model).unwrap();
        let requires = |name: &str| Model::compile(&json!({ "required": [name] })).unwrap();
        let models = [("a".into(), requires("x")), ("$default".into(), requires("y"))].into();
        let models = RequestModels(TemplateTable::new(Some(expression), models));
        for (text, is_admitted) in [
            (r#"{"kind":"a","x":1}"#, true),
            (r#"{"kind":"a","y":1}"#, false),
            (r#"{"kind":"b","y":1}"#, true),
            (r#"{"y":1}"#, true),
            (r#"{"x":1}"#, false),
            ("not JSON", false),
        ] {
            assert_eq!(
                models.validate_message(&Message::text(text)).is_ok(),
                is_admitted,
                "{text}"
            );
        }
        assert!(models.validate_message(&Message::binary(&br#"{"y":1}"#[..])).is_err());
    }
}
