//! Reads and deserializes configuration files, and reports errors with their location.
//!
//! A file is first parsed into a JSON *tree*, whose values get the types of their settings.
//! Environment variables such as `POSTHORN_EDGE__LISTEN` then override values in it, and finally it
//! is deserialized. serde stops at the first error, so `deserialize` repeats until it has found all
//! errors.
//!
//! A *key* names a value, such as `cluster.peers[0]`. Its parts are *steps*:
//! `["cluster", "peers", "[0]"]`. A variable names it by a *path*, such as `edge__listen`. A *rule*
//! is the text of an error, as in `ConfigError::rule`.
//!
//! Within [`noting_files`], a thread-local records every file that is read, so that the node can
//! reload when one changes. The caller can also substitute texts for files there, to fall back to
//! earlier versions.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fmt, io};

use posthorn_base::text_file;
use posthorn_types::spelling::is_near;
use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_path_to_error::Segment;

use crate::loading::fingerprint::{FILE_BYTES_MAX, Fingerprint};
use crate::loading::folder::yaml_files_in;
use crate::parsing::error::{ConfigError, Fault};
use crate::parsing::locations::Locations;
use crate::parsing::typing::{apply_types, parse_variable};
use crate::parsing::yaml::{self, YamlError};

const ENVIRONMENT_PREFIX: &str = "POSTHORN_";
/// Maximum number of errors that are reported for one file.
const ERRORS_MAX: usize = 100;

/// The record of the files that were read within [`noting_files`].
#[derive(Default)]
pub(crate) struct FileNotes {
    /// Every file that was read or looked for.
    pub(crate) files: Fingerprint,
    /// The files as they were read.
    pub(crate) texts: FileTexts,
    /// The tree of each parsed file, with environment variables applied.
    trees: BTreeMap<PathBuf, Value>,
    /// Texts to use instead of what the files contain.
    substitutes: FileTexts,
    /// Whether reads are recorded, which is so only within [`noting_files`].
    is_active: bool,
}

/// The contents of files, by path. Its `Debug` output omits them, because they may be private keys.
#[derive(Clone, Default)]
pub(crate) struct FileTexts(pub(crate) BTreeMap<PathBuf, String>);

impl FileTexts {
    pub(crate) fn single(file: &Path, text: &str) -> FileTexts {
        FileTexts(BTreeMap::from([(file.to_owned(), text.to_owned())]))
    }
}

impl fmt::Debug for FileTexts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}

/// Adds lines and columns to errors. It parses each file once, however many errors the file has.
#[derive(Default)]
pub struct Locator {
    /// `None` stands for a file that cannot be read or parsed.
    files: BTreeMap<PathBuf, Option<Locations>>,
}

/// An environment variable that overrides a setting: its name, the setting's path, and its value.
type Override<'e> = (&'e String, String, &'e String);

thread_local! {
    static NOTES: RefCell<FileNotes> = RefCell::default();
}

impl Locator {
    /// Looks up the line and column of an error, if it has none. Validation knows only the key.
    pub(crate) fn locate(&mut self, error: ConfigError) -> ConfigError {
        if error.place.is_some_and(|(line, _)| line > 0) {
            return error;
        }
        let parse = |file: &PathBuf| Locations::parse(&peek(file).ok()?);
        let locations = self.files.entry(error.file.clone()).or_insert_with_key(parse);
        let place = locations.as_ref().and_then(|locations| locations.line_and_column(&error.key));
        ConfigError { place, ..error }
    }
}

/// Reads a file, applies the environment variables, and deserializes it. Passes each error to
/// `report`. Returns `None` if the values cannot be used.
pub(crate) fn read<T: DeserializeOwned>(
    file: &Path,
    environment: &[(String, String)],
    report: &dyn Fn(ConfigError),
) -> Option<T> {
    let text = match text_of(file) {
        Ok(text) => text,
        Err(error) => {
            report(ConfigError::new(file, "", error.to_string()));
            return None;
        }
    };
    let tree = parse_text(file, &text, environment, report)?;
    NOTES.with_borrow_mut(|notes| notes.trees.insert(file.to_owned(), tree.clone()));
    deserialize_file(file, tree, environment, report)
}

/// Returns the tree of a file that [`read`] has read, or null if it is not valid YAML. It has the
/// environment variables, but no defaults.
pub(crate) fn tree_of(file: &Path) -> Value {
    NOTES.with_borrow(|notes| notes.trees.get(file).cloned()).unwrap_or_default()
}

/// Like [`read`], but takes the content of the file from `text`.
pub(crate) fn read_text<T: DeserializeOwned>(
    file: &Path,
    text: &str,
    environment: &[(String, String)],
    report: &dyn Fn(ConfigError),
) -> Option<T> {
    let tree = parse_text(file, text, environment, report)?;
    deserialize_file(file, tree, environment, report)
}

/// Gives the values of `tree` the types of their settings, and deserializes it. It was parsed from
/// `text`, which is not a file.
pub(crate) fn read_tree<T: DeserializeOwned>(
    tree: &mut Value,
    text: &str,
    mut report: impl FnMut(Fault),
) -> Option<T> {
    apply_types(tree, text);
    deserialize(tree, |key, rule| report(Fault::new(key, rule)))
}

/// Parses the text of a file, and applies the environment variables.
fn parse_text(
    file: &Path,
    text: &str,
    environment: &[(String, String)],
    report: &dyn Fn(ConfigError),
) -> Option<Value> {
    let mut tree = parse(file, text).map_err(report).ok()?;
    apply_types(&mut tree, text);
    for (name, path, value) in overrides(environment) {
        if let Err(rule) = put(&mut tree, &path, parse_variable(&path, value)) {
            report(ConfigError::new(Path::new("environment"), name, rule));
        }
    }
    Some(tree)
}

/// Deserializes the tree of a file, to which the environment variables have been applied.
fn deserialize_file<T: DeserializeOwned>(
    file: &Path,
    mut tree: Value,
    environment: &[(String, String)],
    report: &dyn Fn(ConfigError),
) -> Option<T> {
    let has_variables = !overrides(environment).is_empty();
    let origin = if has_variables { " (with environment variables applied)" } else { "" };
    let is_empty = tree.is_null();
    deserialize(&mut tree, |key, rule| {
        let rule = if is_empty { "the file is empty, or has only comments" } else { rule };
        report(ConfigError::new(file, key, format!("{rule}{origin}")));
    })
}

/// Returns the text of the variable that overrides the setting with this key.
pub(crate) fn variable_for<'e>(environment: &'e [(String, String)], key: &str) -> Option<&'e str> {
    let path = key.replace('.', "__");
    let found = overrides(environment).into_iter().rfind(|(_, overridden, _)| *overridden == path);
    found.map(|(.., value)| value.as_str())
}

/// Warns of each variable that would name one of these settings if two underscores separated its
/// levels.
pub(crate) fn warn_of_single_underscores(
    environment: &[(String, String)],
    keys: &[String],
    report: impl Fn(Fault),
) {
    for (name, _) in environment {
        let Some(path) = name.strip_prefix(ENVIRONMENT_PREFIX) else { continue };
        if path.contains("__") {
            continue;
        }
        if let Some(key) = keys.iter().find(|key| key.replace('.', "_").eq_ignore_ascii_case(path))
        {
            report(Fault::new(name, format!("has no effect: use {}", variable_name(key))));
        }
    }
}

/// Returns the name of the variable for a key: `POSTHORN_EDGE__LISTEN` for `edge.listen`.
fn variable_name(key: &str) -> String {
    format!("{ENVIRONMENT_PREFIX}{}", key.replace('.', "__").to_uppercase())
}

/// Returns the variables that override a setting. The last one for a path wins.
fn overrides(environment: &[(String, String)]) -> Vec<Override<'_>> {
    let mut overrides = Vec::new();
    for (name, value) in environment {
        let path = name.strip_prefix(ENVIRONMENT_PREFIX).filter(|path| path.contains("__"));
        let Some(path) = path.map(str::to_ascii_lowercase) else { continue };
        overrides.push((name, path, value));
    }
    overrides
}

/// Deserializes a tree, and passes the key and the rule of each error to `report`.
///
/// serde stops at the first error. So this function removes the invalid value, and tries again. It
/// returns `None` if it removed anything but unknown keys, because errors in the rest could be mere
/// consequences.
fn deserialize<T: DeserializeOwned>(
    tree: &mut Value,
    mut report: impl FnMut(&str, &str),
) -> Option<T> {
    let mut removed = BTreeSet::new();
    let mut is_usable = true;
    while removed.len() < ERRORS_MAX {
        let error = match serde_path_to_error::deserialize(&*tree) {
            Ok(value) => return is_usable.then_some(value),
            Err(error) => error,
        };
        let mut steps = steps_of(error.path());
        let rule = error.inner().to_string();

        // For an unknown key, serde's steps may end at the section that contains it. Add the key
        // then.
        let unknown_key = quoted_name_after("unknown field", &rule);
        if let Some(name) = unknown_key.filter(|name| steps.last().is_none_or(|last| last != name))
        {
            steps.push(name.to_owned());
        }
        // A field that is missing because it was removed here has been reported already.
        let is_consequence = quoted_name_after("missing field", &rule).is_some_and(|name| {
            let mut missing = steps.clone();
            missing.push(name.to_owned());
            removed.contains(&missing)
        });
        if !is_consequence {
            report(&key_of(&steps), &with_likely_name(&yaml::without_rust_types(&rule)));
        }
        is_usable &= unknown_key.is_some();

        // Remove the invalid value. If it is an item of a list, remove the whole list, because the
        // other items would get different indices.
        while steps.last().is_some_and(|step| step.starts_with('[')) {
            steps.pop();
        }
        remove(tree, &steps)?;
        removed.insert(steps);
    }
    None
}

/// Runs `read`, and returns its result with the record of the files that it has read. A file that
/// is in `substitutes` is read from there, and not from the disk.
///
/// Calls can be nested. The digests of the files are also passed on to the enclosing call.
pub(crate) fn noting_files<T>(substitutes: FileTexts, read: impl FnOnce() -> T) -> (T, FileNotes) {
    let outer = NOTES.replace(FileNotes { substitutes, is_active: true, ..FileNotes::default() });
    let result = read();
    let inner = NOTES.replace(outer);
    note(|notes| notes.files.add(inner.files.clone()));
    (result, inner)
}

/// Changes the record of the enclosing [`noting_files`], if there is one.
fn note(change: impl FnOnce(&mut FileNotes)) {
    NOTES.with_borrow_mut(|notes| {
        if notes.is_active {
            change(notes);
        }
    });
}

/// Reads a file that belongs to a configuration. All files must be read here, so that a change of
/// any of them causes a reload.
pub(crate) fn text_of(file: &Path) -> io::Result<String> {
    let text = peek(file);
    note(|notes| notes.files.add(Fingerprint::from_text(file, text.as_deref().ok())));
    let text = text?;
    note(|notes| drop(notes.texts.0.insert(file.to_owned(), text.clone())));
    Ok(text)
}

/// Whether a file is gone from the disk. [`text_of`] may still return a substitute for it.
pub(crate) fn is_deleted(file: &Path) -> bool {
    matches!(file.try_exists(), Ok(false))
}

/// Makes a change of this file cause a reload. The code that uses the file reports its errors.
pub(crate) fn watch_for_reload(file: &Path) {
    let _ = text_of(file);
}

/// Whether a folder exists, or has a substitute.
///
/// An existing folder is recorded like a file with an empty text. If it disappears, that text can
/// be its substitute, so the previous version of the file that names the folder stays valid. A
/// missing folder is recorded as a missing file, so the node reloads when it returns.
pub(crate) fn is_folder(folder: &Path) -> bool {
    let exists = folder.is_dir();
    if !exists {
        note(|notes| notes.files.add(Fingerprint::from_text(folder, None)));
    }
    let is_valid = exists || NOTES.with_borrow(|notes| notes.substitutes.0.contains_key(folder));
    if is_valid {
        note(|notes| drop(notes.texts.0.insert(folder.to_owned(), String::new())));
    }
    is_valid
}

/// Whether the file on the disk has this text.
pub(crate) fn has_text_on_disk(file: &Path, text: &str) -> bool {
    text_file::read(file, FILE_BYTES_MAX).is_ok_and(|on_disk| on_disk == text)
}

/// Like [`text_of`], but does not record the read. If the enclosing [`noting_files`] has already
/// read the file, this returns the same text again.
pub(crate) fn peek(file: &Path) -> io::Result<String> {
    let known = NOTES
        .with_borrow(|notes| notes.substitutes.0.get(file).or(notes.texts.0.get(file)).cloned());
    known.map_or_else(|| text_file::read(file, FILE_BYTES_MAX), Ok)
}

/// Lists the files of an entry of `api_files`, or returns `None` if the entry is not a folder.
pub(crate) fn files_in(entry: &Path) -> Option<io::Result<Vec<PathBuf>>> {
    if !entry.is_dir() {
        return None;
    }
    note(|notes| notes.files.add(Fingerprint::of([entry.to_owned()])));
    Some(yaml_files_in(entry))
}

fn parse(file: &Path, text: &str) -> Result<Value, ConfigError> {
    yaml::parse_tree(text).map_err(|YamlError { place, rule }| ConfigError {
        place,
        ..ConfigError::new(file, "", rule)
    })
}

/// Returns the name in backticks that follows `begin` at the start of an error, as in "unknown
/// field `x`".
fn quoted_name_after<'r>(begin: &str, rule: &'r str) -> Option<&'r str> {
    rule.strip_prefix(begin)?.strip_prefix(" `")?.split('`').next()
}

/// Adds a guess to the error for an unknown key, whose list of expected names can be long.
fn with_likely_name(rule: &str) -> String {
    let likely = quoted_name_after("unknown field", rule).and_then(|unknown| {
        let (_, expected) = rule.rsplit_once(", expected one of `")?;
        // The expected names are in backticks, so every second part is a name.
        expected.split('`').step_by(2).find(|known| is_near(unknown, known))
    });
    likely.map_or_else(|| rule.to_owned(), |name| format!("{rule}: did you mean `{name}`?"))
}

/// Converts serde's path to steps: the names of members, and `[0]` for the first item of a list.
fn steps_of(path: &serde_path_to_error::Path) -> Vec<String> {
    let step = |segment: &Segment| match segment {
        Segment::Map { key } => Some(key.clone()),
        Segment::Seq { index } => Some(format!("[{index}]")),
        Segment::Enum { variant } => Some(variant.clone()),
        Segment::Unknown => None,
    };
    path.iter().filter_map(step).collect()
}

/// Joins steps to a key, such as `cluster.peers[0]`.
fn key_of(steps: &[String]) -> String {
    let mut key = String::new();
    for step in steps {
        if !key.is_empty() && !step.starts_with('[') {
            key.push('.');
        }
        key.push_str(step);
    }
    key
}

fn value_at<'t>(tree: &'t mut Value, steps: &[String]) -> Option<&'t mut Value> {
    steps.iter().try_fold(tree, |place, step| match place {
        Value::Array(items) => {
            items.get_mut(step.strip_prefix('[')?.strip_suffix(']')?.parse::<usize>().ok()?)
        }
        place => place.get_mut(step),
    })
}

fn remove(tree: &mut Value, steps: &[String]) -> Option<Value> {
    let (last, before) = steps.split_last()?;
    value_at(tree, before)?.as_object_mut()?.remove(last)
}

/// Sets the value at a path such as `edge__listen`, and creates missing sections on the way.
fn put(tree: &mut Value, path: &str, value: Value) -> Result<(), String> {
    let mut place = tree;
    for step in path.split("__") {
        if place.is_null() {
            *place = Value::Object(serde_json::Map::new());
        }
        let Value::Object(map) = place else {
            return Err(format!("cannot set `{step}`: the key above it is not a section"));
        };
        place = map.entry(step).or_insert(Value::Null);
    }
    *place = value;
    Ok(())
}
