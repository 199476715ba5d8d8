//! The *definitions* as one JSON tree without secrets, and their digests.
//!
//! Definitions are the sections that a reload applies and that all nodes should share, such as
//! `apis` and `principals`. Nodes compare digests to find out whether they do.
//!
//! Invariants:
//!
//! * A digest depends only on the values that were written. Defaults, comments, the order of keys,
//!   folders and the division into files do not count. So it is the same at each machine, and in
//!   each release.
//! * No value that the schema marks as a secret is hashed. Nor is the content of a key file.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

use posthorn_types::hash::Sha256;
use serde::Deserialize as _;
use serde_json::{Map, Value};

use crate::loading::fallback::SECTIONS;
use crate::output::schema::{NODE, Secret, resolve};
use crate::parsing::error::FREE_TEXTS;
use crate::parsing::source;

/// The number of hexadecimal digits of a digest.
pub const DIGEST_DIGITS: usize = 16;

/// The APIs and the other sections that all nodes of a cluster share.
#[derive(Debug, Default)]
pub struct Definitions {
    /// The digest of all sections.
    pub digest: String,
    /// The digest of each API, by its ID.
    pub api_digests: BTreeMap<String, String>,
    tree: Value,
}

/// The IDs of the APIs in which two sets of definitions differ.
#[derive(Debug, PartialEq, Eq)]
pub struct Changes<'a> {
    pub added: Vec<&'a str>,
    pub removed: Vec<&'a str>,
    pub changed: Vec<&'a str>,
}

impl<'a> Changes<'a> {
    /// Compares two maps of digests by API ID.
    pub fn between(
        before: &'a BTreeMap<String, String>,
        after: &'a BTreeMap<String, String>,
    ) -> Changes<'a> {
        let is_changed = |id: &&str| after.get(*id).is_some_and(|digest| *digest != before[*id]);
        let only_in = |these: &'a BTreeMap<String, String>, others: &BTreeMap<String, String>| {
            these.keys().map(String::as_str).filter(|id| !others.contains_key(*id)).collect()
        };
        Changes {
            added: only_in(after, before),
            removed: only_in(before, after),
            changed: before.keys().map(String::as_str).filter(is_changed).collect(),
        }
    }
}

impl Definitions {
    /// Merges the trees (see `tree_of`) of the main file and of each file in `api_files`.
    pub(crate) fn of<'f>(files: impl Iterator<Item = &'f Value>) -> Definitions {
        let mut tree = Value::Object(Map::new());
        for file in files {
            for section in SECTIONS {
                // `default_api` is a string. The other sections are maps, whose entries are merged.
                if file[section].is_string() {
                    tree[section] = file[section].clone();
                }
                // This skips the list `api_files`.
                for (name, member) in file[section].as_object().into_iter().flatten() {
                    tree[section][name] = member.clone();
                }
            }
        }

        let apis = tree["apis"].as_object().into_iter().flatten();
        let api_digests = apis.map(|(id, api)| (id.clone(), digest_of(api))).collect();
        Definitions { digest: digest_of(&tree), api_digests, tree }
    }

    /// Returns one API as it was written, with masked secrets. The result is null if there is no
    /// API with this ID.
    pub fn api(&self, id: &str) -> &Value {
        &self.tree["apis"][id]
    }

    /// The section `domain_names` of all files.
    pub fn domain_names(&self) -> &Value {
        &self.tree["domain_names"]
    }

    /// Returns all sections, for people who must not learn any secret. Free texts are masked, too:
    /// see `mask_free_texts`.
    pub fn without_secrets(&self) -> Value {
        let mut tree = self.tree.clone();
        mask_free_texts(&mut tree);
        tree
    }
}

/// Masks the *free texts* in the tree of a file: templates, response parameters and stage
/// variables. Any of them may contain a secret.
pub fn mask_free_texts(tree: &mut Value) {
    visit_settings(&NODE, tree, &|name, _, value| {
        if FREE_TEXTS.contains(&name)
            && let Some(texts) = value.as_object_mut()
        {
            for text in texts.values_mut() {
                *text = "masked".into();
            }
        }
    });
}

/// Like [`tree_of`], but for the definition of an API that is deployed to the running cluster. It
/// reads no file.
pub(crate) fn tree_of_document(mut tree: Value) -> Value {
    visit_settings(&NODE, &mut tree, &|name, schema, value| {
        if name != "schema_file" {
            normalize(name, schema, value, Path::new(""));
        }
    });
    tree
}

/// Returns the values of a file that has just been read, without secrets, and without the folders
/// in its paths.
pub(crate) fn tree_of(file: &Path) -> Value {
    let folder = file.parent().unwrap_or(Path::new(""));
    let mut tree = source::tree_of(file);
    visit_settings(&NODE, &mut tree, &|name, schema, value| normalize(name, schema, value, folder));
    tree
}

/// Returns an address from [`Definitions::api`] as a stage uses it, with masked secrets. The result
/// is empty if `address` is null.
pub fn address_in_stage(address: &Value, variables: &BTreeMap<String, String>) -> String {
    let template = address.as_str().unwrap_or_default();
    let host_at = template.find("://").map_or(0, |at| at + "://".len());
    let host_end = template[host_at..].find(['/', '?']).map_or(template.len(), |at| host_at + at);

    // A variable in the path may be a secret, so only those in the host are replaced. Skip a value
    // that would add a path, a query or credentials.
    let mut address = template[..host_end].to_owned();
    for (name, value) in variables.iter().filter(|(_, value)| !value.contains(['/', '?', '@'])) {
        address = address.replace(&format!("${{stageVariables.{name}}}"), value);
    }
    address.push_str(&template[host_end..]);

    let mut address = Value::from(address);
    let mut unused_hash_count = 0;
    Secret::Address.mask(&mut address, &mut unused_hash_count);
    address.as_str().unwrap_or_default().to_owned()
}

/// Calls `change` with the name, the schema and the value of each setting within `value`. Keys that
/// users choose, such as API IDs, are not settings.
fn visit_settings(schema: &Value, value: &mut Value, change: &dyn Fn(&str, &Value, &mut Value)) {
    let schema = resolve(&NODE, schema);
    match value {
        Value::Object(members) => {
            for (name, member) in members {
                let setting = schema["properties"].get(name);
                if let Some(setting) = setting {
                    change(name, setting, member);
                }
                visit_settings(setting.unwrap_or(&schema["additionalProperties"]), member, change);
            }
        }
        Value::Array(items) => {
            for item in items {
                visit_settings(&schema["items"], item, change);
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => (),
    }
}

/// Removes secrets and folders from a setting, and replaces a `schema_file` by its content.
/// `folder` is that of the setting's file.
fn normalize(name: &str, schema: &Value, value: &mut Value, folder: &Path) {
    if let Ok(secret) = Secret::deserialize(&schema["x-secret"]) {
        // `mask` replaces each secret hash by a serial number. Count from 0 for each setting, so
        // that a digest does not depend on the other settings.
        let mut hash_count = 0;
        secret.mask(value, &mut hash_count);
    } else if let ("schema_file", Some(file)) = (name, value.as_str()) {
        let text = source::text_of(&folder.join(file)).unwrap_or_default();
        let parsed =
            serde_json::from_str(&text).or_else(|_| crate::parsing::yaml::parse_tree(&text));
        *value = parsed.unwrap_or_default();
    } else if is_path_setting(name) {
        remove_folders(value);
    }
}

/// Whether the setting of this name is a path, or a list or map of paths. `destination` is that of
/// an access log.
fn is_path_setting(name: &str) -> bool {
    name.ends_with("_file")
        || name.ends_with("_files")
        || matches!(name, "destination" | "secrets_folder")
}

/// Reduces a path, or each path of a list or map, to its file name.
fn remove_folders(paths: &mut Value) {
    match paths {
        Value::Array(paths) => paths.iter_mut().for_each(remove_folders),
        Value::Object(paths) => paths.values_mut().for_each(remove_folders),
        Value::String(path) => *path = path.rsplit('/').next().unwrap_or_default().to_owned(),
        Value::Null | Value::Bool(_) | Value::Number(_) => (),
    }
}

/// Returns the digest of a value, which does not depend on the order of keys.
pub fn digest_of(value: &Value) -> String {
    let mut encoded = String::new();
    encode(value, &mut encoded);
    let mut digest = Sha256::digest(encoded.as_bytes()).to_string();
    digest.truncate(DIGEST_DIGITS);
    digest
}

/// Appends the canonical form of a value, which is then hashed.
///
/// Nodes of different releases compare digests, so this encoding must not change. That of a JSON
/// library could.
fn encode(value: &Value, out: &mut String) {
    // Writing to a `String` cannot fail.
    let _ = match value {
        Value::Null => write!(out, "~"),
        Value::Bool(is_true) => write!(out, "{is_true},"),
        // Encode 10.0 as 10, because tools that generate the file may write either.
        Value::Number(number) => match number.as_f64() {
            Some(float) if number.is_f64() => write!(out, "{float},"),
            Some(_) | None => write!(out, "{number},"),
        },
        Value::String(text) => write!(out, "{}:{text}", text.len()),
        Value::Array(items) => {
            out.push('[');
            for item in items {
                encode(item, out);
            }
            write!(out, "]")
        }
        Value::Object(members) => {
            out.push('{');
            for (name, member) in members.iter().collect::<BTreeMap<_, _>>() {
                encode(&name.as_str().into(), out);
                encode(member, out);
            }
            write!(out, "}}")
        }
    };
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Nodes of different releases compare digests.
    #[test]
    fn the_encoding_is_pinned() {
        let value = json!({ "b": [1, 2.0, 0.5, true, null], "a": "é" });
        let mut encoded = String::new();
        encode(&value, &mut encoded);
        assert_eq!(encoded, "{1:a2:é1:b[1,2,0.5,true,~]}");
    }

    #[test]
    fn only_the_host_of_an_address_shows_stage_variables() {
        let variables = [("host", "shop"), ("key", "sesame")];
        let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let address = "http://${stageVariables.host}/hook/${stageVariables.key}".into();
        let shown = address_in_stage(&address, &variables);
        assert!(shown.starts_with("http://shop/hook/") && !shown.contains("sesame"), "{shown}");
    }
}
