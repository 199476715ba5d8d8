//! Parses a template. YAML's short forms (`!Ref Name`) become the long ones (`{"Ref": "Name"}`).

use serde::Deserialize;
use serde::de::{Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Value, json};
use serde_saphyr::Tagged;

/// A value whose short forms are replaced by long ones.
struct Long(Value);

/// A value without its own tag.
struct Untagged(Value);

/// Also accepts the output of `aws cloudformation get-template`, which contains the template as JSON or as
/// YAML text. With `--query TemplateBody`, it is only that.
pub(super) fn read(text: &str) -> Result<Value, String> {
    let document = parse(text)?;
    match document.get("TemplateBody").unwrap_or(&document) {
        Value::String(text) => parse(text),
        template => Ok(template.clone()),
    }
}

/// JSON has its own parser, because YAML forbids tabs.
fn parse(text: &str) -> Result<Value, String> {
    if text.trim_start().starts_with('{')
        && let Ok(document) = serde_json::from_str(text)
    {
        return Ok(document);
    }
    let options = serde_saphyr::options! {
        with_snippet: false,
        // Account IDs may begin with zeros.
        leading_zero_numbers_as_strings: true,
        // `N` and `No` are names, not booleans.
        strict_booleans: true,
    };
    let parsed = serde_saphyr::from_str_with_options(text, options);
    parsed.map(|Long(document)| document).map_err(|error| {
        error
            .to_string()
            .replace('\n', " ")
            .replace(", set DuplicateKeyPolicy in Options if acceptable", "")
    })
}

impl<'de> Deserialize<'de> for Long {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Long, D::Error> {
        let Tagged(Untagged(value), tag) = Tagged::deserialize(deserializer)?;
        let name = tag.as_deref().and_then(|tag| tag.strip_prefix('!'));
        Ok(Long(match (name, value) {
            (None | Some(""), value) => value,
            (Some(name @ ("Ref" | "Condition")), value) => json!({ name: value }),
            (Some("GetAtt"), Value::String(text)) => {
                let (resource, attribute) = text.split_once('.').unwrap_or((&text, ""));
                json!({ "Fn::GetAtt": [resource, attribute] })
            }
            (Some(name), value) => json!({ format!("Fn::{name}"): value }),
        }))
    }
}

impl<'de> Deserialize<'de> for Untagged {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Untagged, D::Error> {
        deserializer.deserialize_any(ValueVisitor).map(Untagged)
    }
}

struct ValueVisitor;

impl<'de> Visitor<'de> for ValueVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("any value")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<Value, A::Error> {
        let mut members = serde_json::Map::new();
        while let Some((name, Long(value))) = access.next_entry()? {
            members.insert(name, value);
        }
        Ok(Value::Object(members))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut access: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(Long(value)) = access.next_element()? {
            items.push(value);
        }
        Ok(Value::Array(items))
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_unit<E: Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }
}
