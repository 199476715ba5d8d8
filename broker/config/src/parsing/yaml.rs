//! Parses YAML, and rewords the errors of the libraries for the person who wrote the file. A *rule*
//! is the text of such an error.
//!
//! * Empty documents are ignored, so a file may begin or end with any number of lines `---`.
//! * A tag that YAML does not define, such as `!str`, is an error. The parser would ignore it.
//! * No error names a function or a type of Rust.

use std::fmt;

use posthorn_types::json::tree::JsonTree;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;
use serde_saphyr::budget::BudgetBreach;
use serde_saphyr::{
    Error, Location, MessageFormatter, Options, Spanned, TagPolicy, UserMessageFormatter,
};

/// A part of a syntax error's text, and the remedy for its usual cause. The first match applies.
const REMEDIES: &[(&str, &str)] = &[
    ("tabs ", "indent with spaces"),
    ("a tab", "indent with spaces"),
    ("tab cannot", "indent with spaces"),
    ("escape", "write each backslash twice, or use single quotes"),
    ("hexadecimal", "write each backslash twice, or use single quotes"),
    ("quote", "put the whole value in one pair of quotes"),
    ("bracket", "close each bracket, or put the value in quotes"),
    (" flow ", "separate items by commas, and close each bracket"),
    ("simple key", "write a colon and a normal space after each key"),
    (
        "mapping values",
        "check the indentation, replace no-break spaces, and put a value with a colon in quotes",
    ),
    ("block mapping", "indent all keys of a section equally"),
    ("block collection", "indent all items of a list equally"),
    ("block sequence", "begin each item of a list on a new line"),
    ("unexpected character", "put the value in quotes"),
    ("anchor or alias", "put a value that begins with * or & in quotes"),
];

/// The keywords of JSON Schema whose lists contain names or values.
const WORD_LISTS: [&str; 3] = ["enum", "required", "dependencies"];

/// The maximum number of keys and values in a text, and their total size. An alias counts as a copy
/// of its anchor's value, so these limit the memory of the parsed tree.
const NODES_MAX: usize = 250_000;
const SCALAR_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The maximum nesting of sections and lists.
const DEPTH_MAX: usize = 64;

/// The reason why a text is not exactly one valid YAML document.
#[derive(Debug)]
pub struct YamlError {
    /// Line and column.
    pub place: Option<(u64, u64)>,
    pub rule: String,
}

impl YamlError {
    fn new(location: Option<Location>, rule: String) -> YamlError {
        YamlError { place: location.map(|at| (at.line(), at.column())), rule }
    }
}

impl From<Error> for YamlError {
    fn from(error: Error) -> YamlError {
        YamlError::new(error.location(), rule_of(&error).replace(char::is_control, " "))
    }
}

impl fmt::Display for YamlError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some((line, column)) = self.place {
            write!(f, "line {line}, column {column}: ")?;
        }
        f.write_str(&self.rule)
    }
}

impl std::error::Error for YamlError {}

/// The parser's options for all YAML that Posthorn reads.
pub fn options() -> Options {
    serde_saphyr::options! {
        with_snippet: false,
        budget: serde_saphyr::budget! {
            max_nodes: NODES_MAX,
            max_total_scalar_bytes: SCALAR_BYTES_MAX,
            max_depth: DEPTH_MAX,
            // Each of these is or adds a node, so they need no lower limits of their own.
            max_aliases: NODES_MAX,
            max_anchors: NODES_MAX,
            max_merge_keys: NODES_MAX,
            enforce_alias_anchor_ratio: false,
        },
        tag_policy: TagPolicy::RejectUnsupported,
        // In YAML, `0XFF` and `0B1` are strings.
        lowercase_radix_prefixes_only: true,
    }
}

/// Parses the only document that is not empty. A text without one is null.
pub fn parse<T: DeserializeOwned>(text: &str) -> Result<T, YamlError> {
    parse_with(text, options())
}

/// Like [`parse`], for a text that may contain schemas.
///
/// Settings accept the booleans of YAML 1.1, such as `yes` and `n`. But in the lists of a JSON
/// Schema, such words are names and values. For example, `y` in `required: [x, y]` must stay a
/// string.
pub fn parse_tree(text: &str) -> Result<Value, YamlError> {
    let JsonTree(mut tree) = parse(text)?;
    if WORD_LISTS.iter().any(|keyword| text.contains(keyword)) {
        let mut options = options();
        options.strict_booleans = true;
        if let Ok(strict) = parse_with(text, options) {
            restore_words(&mut tree, &strict, None);
        }
    }
    Ok(tree)
}

/// Undoes the conversion of words such as `yes` to booleans, in the lists of [`WORD_LISTS`].
///
/// `strict` is the same value, parsed with only `true` and `false` as booleans. If `tree` is the
/// value of a keyword in [`WORD_LISTS`], `keyword` is that keyword.
fn restore_words(tree: &mut Value, strict: &Value, keyword: Option<&str>) {
    match (tree, strict) {
        (Value::Object(members), Value::Object(strict)) => {
            for (name, member) in members {
                let own_keyword = WORD_LISTS.into_iter().find(|keyword| keyword == name);
                // The lists of `dependencies` are one level deeper.
                let is_dependency_list = keyword == Some("dependencies") && member.is_array();
                let keyword = if is_dependency_list { keyword } else { own_keyword };
                restore_words(member, strict.get(name).unwrap_or(&Value::Null), keyword);
            }
        }
        (Value::Array(items), Value::Array(strict)) => {
            let mut booleans = Vec::new();
            for (item, strict_item) in items.iter_mut().zip(strict) {
                let is_converted = item.is_boolean() && keyword.is_some();
                match strict_item.as_str() {
                    // In an `enum`, `yes` or `on` may mean the word or the boolean, so keep both. A
                    // single letter (`y`, `n`) is taken only as a word.
                    Some(word) if is_converted && word.len() > 1 && keyword == Some("enum") => {
                        let boolean = std::mem::replace(item, strict_item.clone());
                        booleans.push(boolean);
                    }
                    Some(_) if is_converted => item.clone_from(strict_item),
                    Some(_) | None => restore_words(item, strict_item, None),
                }
            }
            for boolean in booleans {
                if !items.contains(&boolean) {
                    items.push(boolean);
                }
            }
        }
        _ => (),
    }
}

/// Like [`parse`], with other options for the parser.
pub fn parse_with<T: DeserializeOwned>(text: &str, options: Options) -> Result<T, YamlError> {
    let mut documents = serde_saphyr::from_multiple_with_options(text, options.clone())?;
    if documents.len() > 1 {
        let places: Vec<Spanned<IgnoredAny>> =
            serde_saphyr::from_multiple_with_options(text, options)?;
        let rule = "a second YAML document begins here: merge it into the first, or move it to its own file";
        return Err(YamlError::new(places.get(1).map(|second| second.referenced), rule.to_owned()));
    }
    match documents.pop() {
        Some(document) => Ok(document),
        None => Ok(serde_saphyr::from_str("null")?),
    }
}

/// Rewords serde's error for a value of the wrong type. Other rules stay as they are.
pub(crate) fn without_rust_types(rule: &str) -> String {
    if rule == "invalid socket address syntax" {
        return "must be an IP address and a port, such as 127.0.0.1:8080".to_owned();
    }
    if !rule.starts_with("invalid ") {
        return rule.to_owned();
    }
    let Some((found, expected)) = rule.rsplit_once(", expected ") else { return rule.to_owned() };
    // A *section* is a YAML mapping that is read into a struct.
    let is_section = expected.starts_with("struct ") || expected == "fewer elements in array";
    if found == "invalid type: null" && (is_section || expected == "a map") {
        return "has no value: indent its keys below it, or write {} if it has none".to_owned();
    }

    // Serde also reads a struct from a list of its values. So an error about a length means that
    // the file has a list.
    let is_list = found == "invalid type: sequence" || found.starts_with("invalid length");
    let found = if is_list { "invalid type: list" } else { found };
    let integer = integer_range(expected);
    let expected = match expected {
        _ if is_section => "a section of keys and values",
        "a sequence" => "a list, such as [a, b]",
        "a boolean" => "true or false",
        "f32" | "f64" => "a number",
        "path string" => "the path of a file or folder",
        "socket address" => "an IP address and a port, such as 127.0.0.1:8080",
        "string or map" | "map with a single key" => "a single word",
        "unit" => "only the word before the colon",
        other => integer.as_deref().unwrap_or(other),
    };
    format!("{found}, expected {expected}")
}

/// Describes a Rust type such as `u64` or `a nonzero u16` in words. Returns `None` if it is not an
/// integer type.
fn integer_range(expected: &str) -> Option<String> {
    let (min, name) = expected.strip_prefix("a nonzero ").map_or((0, expected), |name| (1, name));
    let range = match name {
        "u8" => format!(", from {min} to {}", u8::MAX),
        "u16" => format!(", from {min} to {}", u16::MAX),
        "u32" => format!(", from {min} to {}", u32::MAX),
        "u64" | "usize" => format!(", at least {min}"),
        "i32" | "i64" => String::new(),
        _ => return None,
    };
    Some(format!("an integer without a unit{range}"))
}

/// Returns the text for an error of the YAML parser, with a remedy if one is known.
fn rule_of(error: &Error) -> String {
    let rule = match error.without_snippet() {
        Error::AliasError { error, .. } => return rule_of(error),
        Error::DuplicateMappingKey { key: Some(key), .. } => {
            return format!("duplicate mapping key: {key}: write each key once");
        }
        Error::UnsupportedTag { tag, .. } => {
            return format!(
                "unknown tag `{tag}`: remove it, or put a value that begins with ! in quotes. \
                 To make a value a string, write !!str"
            );
        }
        Error::UnknownAnchor { .. } => {
            "no anchor has this name: put a value that begins with * in quotes"
        }
        Error::RecursiveReferencesRequireWeakTypes { .. } => {
            "an alias is within its own anchor: write the value instead"
        }
        Error::NullIntoString { .. } | Error::Unexpected { .. } => {
            "expected a string: put it in quotes, or replace it if it is a placeholder"
        }
        Error::NonFiniteFloat { .. } => "write a finite number, or put the value in quotes",
        Error::InvalidScalar { .. } | Error::TaggedScalarCannotDeserializeIntoString { .. } => {
            "the value does not fit its tag: remove the word that begins with !"
        }
        Error::Budget { breach: BudgetBreach::Depth { .. }, .. } => {
            return format!(
                "sections and lists are nested too deeply: use up to {DEPTH_MAX} levels"
            );
        }
        Error::Budget { breach: BudgetBreach::Documents { .. }, .. } => {
            "the file has too many YAML documents: remove the lines `---`"
        }
        Error::Budget { .. }
        | Error::AliasReplayLimitExceeded { .. }
        | Error::AliasExpansionLimitExceeded { .. } => {
            return format!(
                "the file has more than {NODES_MAX} keys and values, or more than {} MiB, if each \
                 alias counts as a copy: let routes share integrations and models, or move APIs \
                 and schemas to files of their own",
                SCALAR_BYTES_MAX >> 20
            );
        }
        other => return with_remedy(&UserMessageFormatter.format_message(other)),
    };
    rule.to_owned()
}

fn with_remedy(rule: &str) -> String {
    let found = REMEDIES.iter().find(|(part, _)| rule.contains(part));
    found.map_or_else(|| rule.to_owned(), |(_, remedy)| format!("{rule}: {remedy}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_lists_of_a_schema_keep_their_words() {
        let text = "tls: yes\nflags: [on, n]\nrequired: [x, y, no]\ndependencies: { y: [n] }\n\
            anyOf: [{ enum: [x, y, true] }, { enum: [on, off], uniqueItems: no }]\n";
        let expected = json!({
            "tls": true,
            "flags": [true, false],
            "required": ["x", "y", "no"],
            "dependencies": { "y": ["n"] },
            "anyOf": [
                { "enum": ["x", "y", true] },
                { "enum": ["on", "off", true, false], "uniqueItems": false },
            ],
        });
        assert_eq!(parse_tree(text).unwrap(), expected);
    }

    #[test]
    fn a_tag_takes_effect_or_is_an_error() {
        let tree = parse_tree("[!!str 7, ! 7, !!int '7', '!str 7']").unwrap();
        assert_eq!(tree, json!(["7", "7", 7, "!str 7"]));
        for (text, tag) in [("a: !str 7", "!str"), ("a: !int '7'", "!int"), ("a: !Ref b", "!Ref")] {
            let error = parse_tree(text).unwrap_err();
            assert!(error.rule.starts_with(&format!("unknown tag `{tag}`")), "{error}");
        }
    }

    #[test]
    fn aliases_are_limited_only_by_the_size_of_their_copies() {
        let text = |uses| format!("- &a {{ b: c }}\n{}", "- *a\n- { <<: *a }\n".repeat(uses));
        assert_eq!(parse_tree(&text(10_001)).unwrap(), json!(vec![json!({ "b": "c" }); 20_003]));

        let text = format!("- &a [{}]\n{}", "b, ".repeat(1000), "- *a\n".repeat(250));
        let error = parse_tree(&text).unwrap_err();
        assert!(error.rule.contains("more than 250000 keys and values"), "{error}");
    }

    #[test]
    fn long_integers_are_floats_and_uppercase_prefixes_are_text() {
        let tree = parse_tree("[100000000000000000000, -100000000000000000000, 0xFF, 0XFF, 0B1]");
        assert_eq!(tree.unwrap(), json!([1e20, -1e20, 255, "0XFF", "0B1"]));
    }
}
