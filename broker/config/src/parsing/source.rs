//! Reads and deserializes configuration files, and reports errors with their location.
//!
//! A file is first parsed into a JSON *tree*. Environment variables such as `POSTHORN_EDGE__LISTEN`
//! then override values in it, and finally it is deserialized. serde stops at the first error, so
//! `deserialize` repeats until it has found all errors. It also *repairs* values that only have the
//! wrong quotes, such as `1.10` where a string belongs, or `"80"` where a number belongs.
//!
//! A *key* names a value, such as `cluster.peers[0]`. Its parts are *steps*:
//! `["cluster", "peers", "[0]"]`. A variable names it by a *path*, such as `edge__listen`. A *rule*
//! is the text of an error, as in `ConfigError::rule`.
//!
//! Within [`noting_files`], a thread-local records every file that is read, so that the node can
//! reload when one changes. The caller can also substitute texts for files there, to fall back to
//! earlier versions.

use std::cell::{LazyCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fmt, io};

use posthorn_base::text_file;
use posthorn_types::json::tree::JsonTree;
use posthorn_types::spelling::is_near;
use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_path_to_error::Segment;

use crate::loading::fingerprint::{FILE_BYTES_MAX, Fingerprint};
use crate::loading::folder::yaml_files_in;
use crate::parsing::error::{ConfigError, Fault};
use crate::parsing::locations::Locations;
use crate::parsing::yaml::{self, YamlError};

const ENVIRONMENT_PREFIX: &str = "POSTHORN_";
/// Maximum number of errors that are reported for one file.
const ERRORS_MAX: usize = 100;
/// The maximum number of values that `read_tree` repairs. Its text comes from a caller of the API,
/// and a repair can cost a pass through the whole tree.
const REPAIRS_MAX: usize = 100;
/// After this many repairs, each value is tried alone. That costs as much as some passes through
/// the tree, and saves a pass for each further repair.
const REPAIRS_BEFORE_PROBING: usize = 8;

/// The record of the files that were read within [`noting_files`].
#[derive(Default)]
pub(crate) struct FileNotes {
    /// Every file that was read or looked for.
    pub(crate) files: Fingerprint,
    /// The files as they were read.
    pub(crate) texts: FileTexts,
    /// The tree of each deserialized file, with environment variables applied, and with the types
    /// that the settings have.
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
/// A deserialized file, and the tree that it was deserialized from.
struct Parsed<T> {
    value: T,
    tree: Value,
}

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
    let Parsed { value, tree } = parse_text(file, &text, environment, report)?;
    NOTES.with_borrow_mut(|notes| notes.trees.insert(file.to_owned(), tree));
    Some(value)
}

/// Returns the tree of a file that `read` has read, with its values repaired.
pub(crate) fn repaired_tree_of(file: &Path) -> Value {
    NOTES.with_borrow(|notes| notes.trees.get(file).cloned()).unwrap_or_default()
}

/// Returns the tree of a file that `read` has read, with the environment variables applied. It has
/// neither defaults nor repairs.
pub(crate) fn tree_of(file: &Path, environment: &[(String, String)]) -> Value {
    let text = NOTES.with_borrow(|notes| notes.texts.0.get(file).cloned());
    let ignore_errors = &drop;
    text.and_then(|text| read_text(file, &text, environment, ignore_errors)).unwrap_or_default()
}

/// Like [`read`], but takes the content of the file from `text`.
pub(crate) fn read_text<T: DeserializeOwned>(
    file: &Path,
    text: &str,
    environment: &[(String, String)],
    report: &dyn Fn(ConfigError),
) -> Option<T> {
    parse_text(file, text, environment, report).map(|parsed| parsed.value)
}

/// Deserializes a `tree` that was parsed from `text`, which is not a file. Also returns the
/// repaired tree.
pub(crate) fn read_tree<T: DeserializeOwned>(
    tree: Value,
    text: &str,
    mut report: impl FnMut(Fault),
) -> Option<(T, Value)> {
    let locations = LazyCell::new(|| Locations::parse(text));
    let spelling =
        |steps: &[String]| Some(locations.as_ref()?.source_text(text, &key_of(steps))?.to_owned());
    let no_overrides = &[];
    let parsed = deserialize(tree, no_overrides, REPAIRS_MAX, spelling, |key, rule| {
        report(Fault::new(key, rule));
    })?;
    Some((parsed.value, parsed.tree))
}

/// Returns a copy of `tree` with its values repaired for `T`. For example, `1.10` and `no` become
/// strings where `T` needs strings, spelled as in `text`. An invalid tree stays as it is.
pub(crate) fn with_types<T: DeserializeOwned>(
    tree: &Value,
    text: &str,
    environment: &[(String, String)],
) -> Value {
    let locations = LazyCell::new(|| Locations::parse(text));
    let spelling =
        |steps: &[String]| Some(locations.as_ref()?.source_text(text, &key_of(steps))?.to_owned());
    let mut is_valid = true;
    let report = |_: &str, _: &str| is_valid = false;
    let parsed =
        deserialize::<T>(tree.clone(), &overrides(environment), usize::MAX, spelling, report);
    match parsed {
        Some(parsed) if is_valid => parsed.tree,
        Some(_) | None => tree.clone(),
    }
}

/// Parses a text, applies the environment variables, and deserializes the result.
fn parse_text<T: DeserializeOwned>(
    file: &Path,
    text: &str,
    environment: &[(String, String)],
    report: &dyn Fn(ConfigError),
) -> Option<Parsed<T>> {
    // A character that only looks like a space can explain any error, so each error mentions it.
    let hint = LazyCell::new(|| text_file::false_space_hint(text).map(|hint| format!("; {hint}")));
    let report = |mut error: ConfigError| {
        error.rule.push_str(hint.as_deref().unwrap_or_default());
        report(error);
    };

    let mut tree = parse(file, text).map_err(&report).ok()?;
    let overrides = overrides(environment);
    for (name, path, value) in &overrides {
        if let Err(rule) = put(&mut tree, path, parse_variable(value)) {
            report(ConfigError::new(Path::new("environment"), name, rule));
        }
    }

    let locations = LazyCell::new(|| Locations::parse(text));
    let spelling = |steps: &[String]| {
        let in_file = || locations.as_ref()?.source_text(text, &key_of(steps));
        variable_at(&overrides, steps).or_else(in_file).map(str::to_owned)
    };
    let origin = if overrides.is_empty() { "" } else { " (with environment variables applied)" };
    let is_empty = tree.is_null();
    deserialize(tree, &overrides, usize::MAX, spelling, |key, rule| {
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

/// Parses the value of a variable as YAML. A line of text without quotes is taken whole, so `#` and
/// `&` have no special meaning in it.
fn parse_variable(raw: &str) -> Value {
    let text = raw.trim();
    let is_unquoted_line =
        !text.starts_with(['"', '\'']) && !text.starts_with("!!") && !text.contains('\n');
    match parse_value(raw) {
        Ok(Value::String(_)) if is_unquoted_line => text.into(),
        Ok(Value::Null) if is_unquoted_line && text.starts_with(['#', '&']) => text.into(),
        Ok(value) => value,
        Err(_) => raw.into(),
    }
}

/// Parses a single value of YAML.
fn parse_value(text: &str) -> Result<Value, serde_saphyr::Error> {
    serde_saphyr::from_str_with_options(text, yaml::options()).map(|JsonTree(value)| value)
}

/// Returns the text of the variable that overrides the setting at `steps`.
fn variable_at<'o>(overrides: &'o [Override<'_>], steps: &[String]) -> Option<&'o str> {
    let path = steps.join("__");
    overrides
        .iter()
        .rfind(|(_, overridden, _)| *overridden == path)
        .map(|(.., value)| value.as_str())
}

/// Deserializes a tree, and reports all its errors.
///
/// serde stops at the first error. So this function repairs or removes the invalid value, and tries
/// again. It returns `None` if it removed anything but unknown keys, because errors in the rest
/// could be mere consequences.
///
/// `spelling` returns how the value at some steps is spelled in the source. At most `repairs_max`
/// values are repaired. `report` gets the key and the rule of each error.
fn deserialize<T: DeserializeOwned>(
    mut tree: Value,
    overrides: &[Override<'_>],
    repairs_max: usize,
    spelling: impl Fn(&[String]) -> Option<String>,
    mut report: impl FnMut(&str, &str),
) -> Option<Parsed<T>> {
    let mut repaired: BTreeSet<Vec<String>> = BTreeSet::new();
    let mut single_repairs = 0;
    let mut removed = BTreeSet::new();
    let mut is_usable = true;
    while removed.len() < ERRORS_MAX {
        let error = match serde_path_to_error::deserialize(&tree) {
            Ok(value) => return is_usable.then_some(Parsed { value, tree }),
            Err(error) => error,
        };
        let mut steps = steps_of(error.path());
        let rule = error.inner().to_string();

        // Repair a value that only has the wrong quotes, but each value only once.
        let mut repair = |value: &mut Value, steps: &[String], rule: &str| {
            if repaired.len() >= repairs_max || repaired.contains(steps) {
                return false;
            }
            let variable = variable_at(overrides, steps);
            let Some(requoted) = with_other_quotes(value, rule, variable, || spelling(steps))
            else {
                return false;
            };
            *value = requoted;
            repaired.insert(steps.to_vec())
        };
        if value_at(&mut tree, &steps).is_some_and(|value| repair(value, &steps, &rule)) {
            single_repairs += 1;
            if single_repairs == REPAIRS_BEFORE_PROBING {
                probe_each::<T>(&mut tree, &mut Vec::new(), &mut repair);
            }
            continue;
        }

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
        remove(&mut tree, &steps)?;
        removed.insert(steps);
    }
    None
}

/// Deserializes each scalar in the sections below `value` alone, in a tree that has nothing else.
/// If the scalar is invalid, passes it to `repair` with its steps and the error. `steps` lead to
/// `value`.
fn probe_each<T: DeserializeOwned>(
    value: &mut Value,
    steps: &mut Vec<String>,
    repair: &mut impl FnMut(&mut Value, &[String], &str) -> bool,
) {
    match value {
        Value::Object(members) => {
            for (name, member) in members {
                steps.push(name.clone());
                probe_each::<T>(member, steps, repair);
                steps.pop();
            }
        }
        Value::Bool(_) | Value::Number(_) | Value::String(_) => {
            let wrap = |inner, name: &String| Value::from_iter([(name.clone(), inner)]);
            let alone = steps.iter().rfold(value.clone(), wrap);
            if let Err(error) = serde_path_to_error::deserialize::<_, T>(&alone)
                && steps_of(error.path()) == *steps
            {
                repair(value, steps, &error.inner().to_string());
            }
        }
        // The meaning of an item can depend on its index.
        Value::Array(_) | Value::Null => (),
    }
}

/// Returns the value as if it were quoted differently, if that is what the error `rule` demands.
///
/// YAML allows text without quotes that looks like a number or a boolean, and templates often put
/// numbers and booleans in quotes. An environment `variable` can be text whatever it looks like.
fn with_other_quotes(
    value: &Value,
    rule: &str,
    variable: Option<&str>,
    spelling: impl FnOnce() -> Option<String>,
) -> Option<Value> {
    let is_number_or_bool = |value: &Value| matches!(value, Value::Number(_) | Value::Bool(_));
    match value {
        // A number or a boolean where a string belongs: use its original spelling, such as `1.10`.
        value if is_number_or_bool(value) && rule.ends_with(", expected a string") => {
            Some(Value::String(spelling().unwrap_or_else(|| value.to_string())))
        }
        // A variable that looks like other YAML where a string belongs: use its text.
        Value::Object(_) | Value::Array(_) | Value::Null
            if rule.ends_with(", expected a string") =>
        {
            variable.map(Value::from)
        }
        // Another type where one of several words belongs: try it as a string, because the error
        // for a wrong string lists the valid words.
        value if yaml::expects_word(rule) => Some(value.to_string().into()),
        // A string where a number or a boolean belongs: parse it again without its quotes.
        Value::String(text) if rule.starts_with("invalid ") => {
            parse_value(text).ok().filter(is_number_or_bool)
        }
        _ => None,
    }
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parsing::values::Limit;

    #[test]
    fn text_that_looks_like_a_number_is_kept_as_written() {
        let text = "base: &base { a: &a 1.10, b: 007 }\nof: { <<: *base, c: True, d: '0x1f', e: x, f: *a, g: 0xDEADBEEFDEADBEEFDEADBEEF }\nother: {}\n";
        let environment = [("POSTHORN_OTHER__F".to_owned(), "2.50".to_owned())];
        let read = |environment: &[(String, String)]| {
            let report = |error: ConfigError| panic!("{error}");
            let read: Option<BTreeMap<String, BTreeMap<String, String>>> =
                read_text(Path::new("x.yaml"), text, environment, &report);
            read.expect("it is valid").into_values().flatten().map(|(_, value)| value)
        };
        let expected = [
            "1.10",
            "007",
            "1.10",
            "007",
            "True",
            "0x1f",
            "x",
            "1.10",
            "0xDEADBEEFDEADBEEFDEADBEEF",
        ];
        assert_eq!(read(&[]).collect::<Vec<_>>(), expected);
        assert_eq!(read(&environment).next_back().as_deref(), Some("2.50"));
        for value in [
            "fd00:1:2:3:9808::",
            "[fd00::1]",
            "a: b",
            "- a",
            "~",
            "Deploy #42",
            "&a b",
            "|",
            "!str 7",
            "100000000000000000001",
            "0xDEADBEEFDEADBEEFDEADBEEF",
        ] {
            let environment = [("POSTHORN_OTHER__F".to_owned(), value.to_owned())];
            assert_eq!(read(&environment).next_back().as_deref(), Some(value));
        }
    }

    #[test]
    fn numbers_and_booleans_can_have_quotes() {
        #[derive(serde::Deserialize, Debug, PartialEq)]
        struct Settings {
            is_on: bool,
            limits: Vec<Limit<u64>>,
        }
        let read = |text: &str| {
            let errors = RefCell::new(Vec::new());
            let report = |error: ConfigError| errors.borrow_mut().push(error.to_string());
            let read: Option<Settings> = read_text(Path::new("x.yaml"), text, &[], &report);
            read.ok_or(errors.take())
        };
        let limits = vec![Limit(Some(7)), Limit(None)];
        assert_eq!(
            read("is_on: 'true'\nlimits: ['7', 'none']"),
            Ok(Settings { is_on: true, limits })
        );
        let errors = read("is_on: '7'\nlimits: ['x']").unwrap_err();
        assert!(errors[0].ends_with("is_on: invalid type: integer `7`, expected true or false"));
        assert_eq!(errors.len(), 2, "{errors:?}");
    }
}
