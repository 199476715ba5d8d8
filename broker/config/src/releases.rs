//! Finds the settings that an earlier release would reject, for an operator who wants to go back to
//! that release.
//!
//! No list of new settings exists that could be incomplete. The folder `releases` has the JSON
//! Schema of each release, as its `posthorn config schema` prints it. A file is compared with both
//! that schema and today's. Only their differences are reported, so a spelling that neither schema
//! lists is not.

use std::path::Path;
use std::str::FromStr;

use serde_json::{Value, json};

use crate::api::stage_variables;
use crate::deployed::{Document, Export};
use crate::output::schema;
use crate::parsing::error::ConfigError;
use crate::parsing::source::{self, FileTexts, Locator};

const RELEASES: [Release; 1] =
    [Release { name: "0.9.0", schema: include_str!("releases/0.9.0.json") }];

/// An earlier release whose settings are known.
#[derive(Debug, Clone, Copy)]
pub struct Release {
    name: &'static str,
    /// The JSON Schema of a node's configuration. An API file has a subset of its sections.
    schema: &'static str,
}

/// The text is not the name of a [`Release`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected one of these releases: {}", RELEASES.map(|release| release.name).join(", "))]
pub struct UnknownRelease;

/// Compares files with the schemas of one release and of today.
struct Comparison {
    release: &'static str,
    old_root: Value,
    /// The settings that the release would reject.
    errors: Vec<ConfigError>,
}

/// A setting that today's schema allows, and the old one does not.
struct Difference {
    key: String,
    kind: DifferenceKind,
}

enum DifferenceKind {
    NewSetting,
    /// A new choice of a setting that has a fixed list of values.
    NewValue(String),
    /// A setting is omitted that has become optional.
    Omitted,
    /// A JWT authorizer has a stage variable. Schemas do not show where variables are replaced.
    Variable,
}

impl FromStr for Release {
    type Err = UnknownRelease;

    fn from_str(name: &str) -> Result<Release, UnknownRelease> {
        RELEASES.into_iter().find(|release| release.name == name).ok_or(UnknownRelease)
    }
}

impl Release {
    /// Checks an export, an API file, a folder of API files, or a node's configuration with its
    /// environment variables and `api_files`. Returns the settings that this release would reject.
    /// The file must be valid for today's release.
    pub fn check(self, path: &Path) -> Vec<ConfigError> {
        let old_root = serde_json::from_str(self.schema).expect("a release's schema is JSON");
        let mut comparison = Comparison { release: self.name, old_root, errors: Vec::new() };
        if let Ok(export) = Export::read(path) {
            comparison.check_export(path, &export);
        } else if crate::sections_of(path).iter().any(|section| section == "node") {
            comparison.check_node(path);
        } else {
            comparison.check_api_files(path);
        }
        comparison.errors
    }
}

impl Comparison {
    fn check_node(&mut self, file: &Path) {
        let environment: Vec<_> = std::env::vars().collect();
        let tree = self.check_file(file, &environment);
        let folder = file.parent().unwrap_or(Path::new(""));
        for entry in tree["api_files"].as_array().into_iter().flatten().filter_map(Value::as_str) {
            self.check_api_files(&folder.join(entry));
        }
    }

    /// Checks an API file, or each in a folder.
    fn check_api_files(&mut self, path: &Path) {
        let files = match source::files_in(path) {
            Some(listed) => listed.unwrap_or_default(),
            None => vec![path.to_owned()],
        };
        for file in files {
            self.check_file(&file, &[]);
        }
    }

    /// Checks one YAML file with the variables that override it, and returns its content.
    fn check_file(&mut self, file: &Path, environment: &[(String, String)]) -> Value {
        // The ordinary check has already reported the errors of reading.
        let (tree, _) = source::noting_files(FileTexts::default(), || {
            source::read::<Value>(file, environment, &drop)
        });
        let tree = tree.unwrap_or_default();

        let mut locator = Locator::default();
        for Difference { key, kind } in self.differences(&tree) {
            let advice = match kind {
                DifferenceKind::Omitted => "add it",
                DifferenceKind::Variable => "write the value itself",
                DifferenceKind::NewSetting | DifferenceKind::NewValue(_) => "remove it",
            };
            let rule = format!("{}: {advice}", self.describe(&kind));
            let error = match source::variable_for(environment, &key) {
                Some(_) => ConfigError::new(Path::new("environment"), &key, rule),
                None => locator.locate(ConfigError::new(file, &key, rule)),
            };
            self.errors.push(error);
        }
        tree
    }

    /// Checks the current deployment of each stage.
    fn check_export(&mut self, file: &Path, export: &Export) {
        for exported in &export.stages {
            let text = exported.document.to_string();
            let Some(document) = Document::stored(&exported.api_id, Document::FORMAT, &text) else {
                continue;
            };
            let document = document.for_stage(&exported.stage);
            let stage = format!("{}/{}", exported.api_id, exported.stage);

            let tree = json!({ "apis": { &exported.api_id: document.api() } });
            for Difference { key, kind } in self.differences(&tree) {
                let cause = self.describe(&kind);
                let rule = format!("{cause}, and fails the clients of {stage}: deploy a change");
                self.errors.push(ConfigError::new(file, &key, rule));
            }
        }
    }

    fn describe(&self, kind: &DifferenceKind) -> String {
        let release = self.release;
        match kind {
            DifferenceKind::NewSetting => format!("release {release} does not know this setting"),
            DifferenceKind::NewValue(value) => format!("release {release} does not know `{value}`"),
            DifferenceKind::Omitted => format!("release {release} requires this setting"),
            DifferenceKind::Variable => {
                format!("release {release} replaces no stage variable here")
            }
        }
    }

    fn differences(&self, tree: &Value) -> Vec<Difference> {
        let mut found = Vec::new();
        self.compare("", tree, &self.old_root, &schema::NODE, &mut found);
        for key in stage_variables::keys_in_logins(tree) {
            found.push(Difference { key, kind: DifferenceKind::Variable });
        }
        found
    }

    /// Adds the differences within `value` to `found`. `key` is the path of `value`. `old` and
    /// `new` are the parts of the two schemas that describe it.
    fn compare(
        &self,
        key: &str,
        value: &Value,
        old: &Value,
        new: &Value,
        found: &mut Vec<Difference>,
    ) {
        let old = schema::resolve(&self.old_root, old);
        let new = schema::resolve(&schema::NODE, new);
        let key_of = |name: &str| format!("{key}.{name}").trim_start_matches('.').to_owned();
        match value {
            Value::Object(section) => {
                for (name, member) in section {
                    let key = key_of(name);
                    let is_known = |part: &Value| part["properties"].get(name).is_some();
                    if is_known(new) && !is_known(old) {
                        found.push(Difference { key, kind: DifferenceKind::NewSetting });
                        continue;
                    }
                    let old_member = schema::member_schema(old, name);
                    self.compare(&key, member, old_member, schema::member_schema(new, name), found);
                }
                for name in required(old) {
                    if value[name].is_null() && required(new).all(|other| other != name) {
                        found.push(Difference { key: key_of(name), kind: DifferenceKind::Omitted });
                    }
                }
            }
            Value::Array(items) => {
                for (index, item) in items.iter().enumerate() {
                    let key = format!("{key}[{index}]");
                    self.compare(&key, item, &old["items"], &new["items"], found);
                }
            }
            Value::Bool(_) | Value::Number(_) | Value::String(_) => {
                if is_choice(new, value) && !is_choice(old, value) {
                    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                    let kind = DifferenceKind::NewValue(text);
                    found.push(Difference { key: key.to_owned(), kind });
                }
            }
            Value::Null => (),
        }
    }
}

/// Whether a part of a schema names `value` as one of its fixed values.
fn is_choice(part: &Value, value: &Value) -> bool {
    let list = |keyword: &str| part[keyword].as_array().into_iter().flatten();
    part["const"] == *value
        || list("enum").any(|choice| choice == value)
        || list("oneOf").chain(list("anyOf")).any(|alternative| is_choice(alternative, value))
}

/// The names of the settings that a section must have.
fn required(part: &Value) -> impl Iterator<Item = &str> {
    part["required"].as_array().into_iter().flatten().filter_map(Value::as_str)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `compare` finds new settings, new choices, and settings that have become optional. It needs
    /// more code if a setting gets another type or a wider range.
    #[test]
    fn the_schemas_differ_only_in_ways_that_are_found() {
        for release in RELEASES {
            let old_root: Value = release.schema.parse().unwrap();
            let mut unnoticed = Vec::new();
            list_unnoticed("", &old_root, &old_root, &schema::NODE, &mut unnoticed);
            assert_eq!(unnoticed, [""; 0], "release {}", release.name);
        }
    }

    #[test]
    fn a_setting_is_reported_only_if_the_release_lacks_it() {
        let mut old_root = schema::NODE.clone();
        old_root["properties"].as_object_mut().unwrap().remove("drain").unwrap();
        let comparison = Comparison { release: "0.9.0", old_root, errors: Vec::new() };
        let differences = comparison.differences(&json!({ "drain": {}, "edge": {} }));
        let keys: Vec<_> = differences.into_iter().map(|difference| difference.key).collect();
        assert_eq!(keys, ["drain"]);
    }

    fn list_unnoticed(key: &str, root: &Value, old: &Value, new: &Value, found: &mut Vec<String>) {
        let old = schema::resolve(root, old);
        let new = schema::resolve(&schema::NODE, new);
        if !old.is_object() || !new.is_object() {
            return;
        }

        // A setting that has become optional also accepts null.
        let types = |part: &Value| match &part["type"] {
            Value::Array(types) => types.iter().filter(|name| *name != "null").cloned().collect(),
            single => vec![single.clone()],
        };
        let limits = ["format", "maximum", "maxLength", "anyOf"];
        let has_lower_minimum = new["minimum"].as_f64() < old["minimum"].as_f64();
        if types(old) != types(new)
            || has_lower_minimum
            || limits.iter().any(|limit| old[limit] != new[limit])
        {
            found.push(key.to_owned());
        }
        for (name, part) in old["properties"].as_object().into_iter().flatten() {
            list_unnoticed(&format!("{key}.{name}"), root, part, &new["properties"][name], found);
        }
        for inner in ["items", "additionalProperties"] {
            list_unnoticed(&format!("{key}.*"), root, &old[inner], &new[inner], found);
        }
    }
}
