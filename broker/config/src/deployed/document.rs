//! The *document* of a deployment: the definition of an API that a team uploads to the running
//! cluster. It is an API file with one API, as JSON without defaults.
//!
//! This file parses and checks documents, converts them to and from the text that the cluster
//! stores, and formats their errors for the response to the deployer. A text that an earlier
//! release has stored is migrated when it is read (see `migration`).
//!
//! Nodes *compile* a stored document into the API that they serve, and later releases must do so
//! with the same meaning. So a new, stricter check needs a rule in `migration` that makes stored
//! documents pass it, or must apply only to new documents (see `compile::check_new`).

mod literal_secrets;
mod quotations;

use std::path::Path;
use std::sync::Arc;

use posthorn_types::json::tree;
use serde_json::{Value, json};

use crate::api::api_file::RawApiFile;
use crate::api::read_schema;
use crate::deployed::document::quotations::without_secrets;
use crate::deployed::grants::RESERVED_IDS;
use crate::deployed::migration;
use crate::output::{definitions, schema};
use crate::parsing::blanks::BlankChecker;
use crate::parsing::error::{ConfigError, DUPLICATE_KEY, Fault};
use crate::parsing::findings::{ConfigErrors, Findings, ScopedFindings};
use crate::parsing::ignored::warn_of_ignored;
use crate::parsing::source::{self, FileTexts, Locator};
use crate::parsing::yaml;

/// The maximum nesting of a document. An export nests it further, and must stay within the limits
/// of the parsers.
const DEPTH_MAX: usize = 56;
const ROUTES_MAX: usize = 300;
const MODEL_PATTERNS_MAX: usize = 500;
/// The maximum number of regular expressions in `integration_responses`. Each may compile to 128
/// KiB.
const RESPONSE_PATTERNS_MAX: usize = 100;
const HISTORY_RULES_MAX: usize = 100;
/// Limits for the errors in a response. The errors are part of a gRPC status, which is sent in
/// headers, and clients limit the size of headers.
const ERRORS_MAX: usize = 10;
const ERROR_BYTES_MAX: usize = 400;
/// Limits for warnings. They are higher than those for errors, because a deployment succeeds
/// without anyone fixing its warnings.
const WARNINGS_MAX: usize = 50;
const WARNING_BYTES_MAX: usize = 1000;

/// The definition of one deployed API.
#[derive(Debug, Clone)]
pub struct Document {
    id: String,
    /// The content of `apis.{id}`.
    api: Value,
    /// The content as it is stored, if that has settings or tags of an earlier release.
    unmigrated: Option<Arc<Value>>,
}

impl Document {
    /// The version of the format in which this release stores documents.
    pub const FORMAT: u32 = 1;
    pub const BYTES_MAX: usize = 256 * 1024;

    /// Parses a new document in YAML or JSON, and makes the checks that do not depend on a stage.
    /// Also returns warnings.
    pub fn parse(id: &str, text: &str) -> Result<(Document, Vec<ConfigError>), ConfigErrors> {
        let findings = Findings::default();
        // A document is not in a file.
        let file_findings = findings.in_file(Path::new(""));
        let tree = file_findings.ok_or_report(parse_tree(id, text));
        let document = tree.and_then(|mut tree| {
            // `raw` is the typed form of the JSON `tree`.
            let raw = source::read_tree(&mut tree, text, |fault| file_findings.error(fault))?;

            warn_of_ignored(&raw, &file_findings);
            // Report settings that are written, but have no value.
            BlankChecker { schema: &schema::API_FILE, environment: &[], findings: file_findings }
                .check(&tree);
            reject_unusual_spellings("", &schema::API_FILE, &tree, &file_findings);

            Some(Document { id: id.to_owned(), api: tree["apis"][id].take(), unmigrated: None })
        });
        if let Some(document) = &document {
            document.check_limits(&file_findings);
            literal_secrets::warn(id, &document.api, &file_findings);
        }
        findings.finish(document)
    }

    /// Like [`Document::parse`], for a document in an export, which may need a migration.
    pub fn parse_exported(
        id: &str,
        text: &str,
    ) -> Result<(Document, Vec<ConfigError>), ConfigErrors> {
        let stored = Document::stored(id, Document::FORMAT, text);
        let Some(document) = stored.filter(Document::is_migrated) else {
            return Document::parse(id, text);
        };
        // A setting that blocks one stage must not fail the others. The compilation reports it.
        let api = migration::without_blocking_names(document.api.clone());
        let (_, warnings) = Document::parse(id, &json!({ "apis": { id: api } }).to_string())?;
        Ok((document, warnings))
    }

    /// Reads a text that [`Document::to_stored_json`] has written. Returns `None` if it has the
    /// format of a later release.
    pub fn stored(id: &str, format: u32, text: &str) -> Option<Document> {
        let mut tree: Value = serde_json::from_str(text).ok()?;
        let mut api = tree.get_mut("apis")?.get_mut(id)?.take();
        let unmigrated = migration::migrate(&mut api).map(Arc::new);
        (format == Document::FORMAT).then(|| Document { id: id.to_owned(), api, unmigrated })
    }

    /// Reads an API file, and returns a document for each API, with the contents of each
    /// `schema_file` inlined. Also returns warnings. No error quotes a secret.
    pub fn all_in(file: &Path) -> Result<(Vec<Document>, Vec<ConfigError>), ConfigErrors> {
        let findings = Findings::default();
        let file_findings = findings.in_file(file);
        // Read all files from the disk. The record of which files were read is not needed.
        let (documents, _) = source::noting_files(FileTexts::default(), || {
            let raw: RawApiFile = source::read(file, &[], &|error| findings.error(error))?;
            if raw.apis.is_empty() {
                file_findings.error(Fault::new("apis", "has no API to deploy"));
            }
            if !raw.domain_names.is_empty() {
                let message = "are not deployed: ask the operator to add them to the nodes' files";
                file_findings.warn(Fault::new("domain_names", message));
            }

            let tree = source::tree_of(file);
            let mut documents = Vec::new();
            for id in raw.apis.keys() {
                let api = tree["apis"][&**id].clone();
                let mut document = Document { id: id.to_string(), api, unmigrated: None };
                document.inline_schemas(file.parent().unwrap_or(Path::new("")), &file_findings);
                documents.push(document);
            }
            Some(documents)
        });
        findings
            .finish(documents)
            .map_err(|errors| ConfigErrors(errors.0.iter().map(without_secrets).collect()))
    }

    /// Whether the nodes' own URL paths begin with this ID, so that no deployment can have it.
    pub fn is_reserved(id: &str) -> bool {
        RESERVED_IDS.contains(&&*id.to_ascii_lowercase())
    }

    pub fn api_id(&self) -> &str {
        &self.id
    }

    pub fn stages(&self) -> Vec<String> {
        members(&self.api["stages"]).map(|(name, _)| name.clone()).collect()
    }

    pub fn to_json(&self) -> String {
        self.to_tree().to_string()
    }

    /// The text that the cluster stores and exports. It is not migrated.
    pub fn to_stored_json(&self) -> String {
        json!({ "apis": { &self.id: self.stored_api() } }).to_string()
    }

    /// The API as it was deployed, with the settings that the migration drops.
    pub fn deployed_api(&self) -> Value {
        let mut api = self.stored_api().clone();
        migration::from_tags(&mut api);
        api
    }

    /// The digest of the API as it was deployed, without credentials.
    pub fn digest(&self) -> String {
        let tree = json!({ "apis": { &self.id: self.deployed_api() } });
        definitions::digest_of(&definitions::tree_of_document(tree)["apis"][&self.id])
    }

    /// Whether the stored text has settings or tags of an earlier release.
    pub fn is_migrated(&self) -> bool {
        self.unmigrated.is_some()
    }

    /// Returns a warning about what the migration has changed for a stage. The caller must put the
    /// stage's name before it.
    pub fn migration_warning(&self, stage: &str) -> Option<String> {
        migration::warning(self.unmigrated.as_deref()?, stage)
    }

    /// The API without credentials. Templates and stage variables remain.
    pub fn masked(&self) -> Value {
        definitions::tree_of_document(self.to_tree())["apis"][&self.id].take()
    }

    /// The part of the document that one stage uses.
    #[must_use]
    pub fn for_stage(&self, stage: &str) -> Document {
        let mut document = self.clone();
        if let Some(Value::Object(stages)) = document.api.get_mut("stages") {
            stages.retain(|name, _| name == stage);
        }
        document
    }

    pub fn api(&self) -> &Value {
        &self.api
    }

    /// A stage's entry in `stages`, as it is stored.
    pub(super) fn stored_settings(&self, stage: &str) -> Option<&Value> {
        self.stored_api()["stages"].get(stage)
    }

    /// A copy in which `edit` has changed the API's stored form. `None` if the API is no object.
    pub(super) fn edited(&self, edit: impl FnOnce(&mut Value)) -> Option<Document> {
        let mut api = Value::Object(self.stored_api().as_object()?.clone());
        edit(&mut api);
        let unmigrated = migration::migrate(&mut api).map(Arc::new);
        Some(Document { id: self.id.clone(), api, unmigrated })
    }

    /// Returns the document as an API file.
    pub(super) fn to_tree(&self) -> Value {
        json!({ "apis": { &self.id: self.api } })
    }

    /// Counts the regular expressions in the models.
    pub(super) fn model_pattern_count(&self) -> usize {
        let count_in_model = |(_, model): (_, &Value)| match &model["schema"] {
            Value::String(text) => count_patterns(&tree::parse(text).unwrap_or_default()),
            schema => count_patterns(schema),
        };
        members(&self.api["models"]).map(count_in_model).sum()
    }

    fn stored_api(&self) -> &Value {
        self.unmigrated.as_deref().unwrap_or(&self.api)
    }

    /// Checks that the ID is not reserved, and the limits that apply only to deployments.
    fn check_limits(&self, findings: &ScopedFindings<'_>) {
        let key = format!("apis.{}", self.id);
        if Document::is_reserved(&self.id) {
            findings.error(Fault::new(&key, "this ID is reserved for the nodes' own paths"));
        }

        let check_count = |place: &str, count: usize, max: usize, things: &str| {
            if count > max {
                let message = format!("a deployment can have at most {max} {things}");
                findings.error(Fault::new(format!("{key}.{place}"), message));
            }
        };

        check_count("routes", members(&self.api["routes"]).count(), ROUTES_MAX, "routes");
        check_count(
            "models",
            self.model_pattern_count(),
            MODEL_PATTERNS_MAX,
            "regular expressions here",
        );

        let integrations = members(&self.api["integrations"]);
        let responses = integrations
            .flat_map(|(_, integration)| members(&integration["integration_responses"]));
        // A key that begins with `/` is a regular expression.
        let response_patterns = responses.filter(|(key, _)| key.starts_with('/')).count();
        check_count(
            "integrations",
            response_patterns,
            RESPONSE_PATTERNS_MAX,
            "regular expressions in integration_responses",
        );

        for (name, stage) in members(&self.api["stages"]) {
            let rules = stage["history"].as_array().map_or(0, Vec::len);
            check_count(
                &format!("stages.{name}.history"),
                rules,
                HISTORY_RULES_MAX,
                "entries here",
            );
        }
    }

    /// Replaces each `schema_file` by a `schema` with its content. The files are relative to
    /// `folder`.
    fn inline_schemas(&mut self, folder: &Path, findings: &ScopedFindings<'_>) {
        let Some(Value::Object(models)) = self.api.get_mut("models") else { return };
        for (name, model) in models.iter_mut().filter(|(_, model)| model["schema"].is_null()) {
            let file = model.as_object_mut().and_then(|model| model.remove("schema_file"));
            let Some(Value::String(file)) = file else { continue };
            let key = format!("apis.{}.models.{name}.schema_file", self.id);
            let schema = read_schema(&folder.join(&file));
            let schema = schema.map_err(|why| Fault::new(key, format!("{file}: {why}")));
            model["schema"] = findings.ok_or_report(schema).unwrap_or_default();
        }
    }
}

/// Formats the first errors of a document, each as `KEY: MESSAGE`, without secrets.
pub fn error_lines(findings: &[ConfigError]) -> Vec<String> {
    first_lines(findings, ERRORS_MAX, ERROR_BYTES_MAX)
}

/// Formats the first warnings of a document, each as `KEY: MESSAGE`, without secrets. A last line
/// counts those that do not fit.
pub fn warning_lines(warnings: &[ConfigError]) -> Vec<String> {
    let mut lines = first_lines(warnings, WARNINGS_MAX, WARNING_BYTES_MAX);
    if warnings.len() > WARNINGS_MAX {
        let hidden = warnings.len() - WARNINGS_MAX;
        lines.push(format!("document: has {hidden} more warnings: run `posthorn check FILE`"));
    }
    lines
}

fn first_lines(findings: &[ConfigError], lines_max: usize, bytes_max: usize) -> Vec<String> {
    findings
        .iter()
        .take(lines_max)
        .map(|finding| format_line(without_secrets(finding), bytes_max))
        .collect()
}

/// Formats one finding as a line. It is cut off after `bytes_max`.
fn format_line(ConfigError { key, rule, .. }: ConfigError, bytes_max: usize) -> String {
    // The message for an unknown key lists all valid keys, and then guesses which one was meant.
    // Omit the long list, because the guess is more useful.
    let before_list = rule.split_once(", expected one of").map(|(before, _)| before);
    let guess = rule.rsplit_once(": did you mean").map(|(_, guess)| guess);
    let mut line = match before_list.zip(guess) {
        Some((field, guess)) => format!("{key}: {field}: did you mean{guess}"),
        None => format!("{key}: {rule}"),
    };
    if line.len() > bytes_max {
        line.truncate(line.floor_char_boundary(bytes_max));
        line.push_str("...");
    }
    line.replace(char::is_control, " ")
}

/// Turns one of the [`error_lines`] back into an error, with its line and column in `file`.
pub fn locate(locator: &mut Locator, file: &Path, line: &str) -> ConfigError {
    let (key, message) = line.split_once(": ").unwrap_or(("", line));
    locator.locate(ConfigError::new(file, key, message.to_owned()))
}

/// Iterates over the members of an object. Any other value has none.
pub(super) fn members(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

/// Parses a document, and checks its size, its depth, and that it has only the API `id`.
fn parse_tree(id: &str, text: &str) -> Result<Value, Fault> {
    let fault = |message: String| Err(Fault::new("document", message));
    // Parse the text both as JSON and as YAML. The YAML parser rejects some valid JSON, but only it
    // notices a duplicate key.
    let tree: Value = match (tree::parse(text), yaml::parse_tree(text)) {
        (_, Err(error)) if error.rule.starts_with(DUPLICATE_KEY) => {
            return fault(error.to_string());
        }
        (Ok(tree), _) | (_, Ok(tree)) => tree,
        (Err(_), Err(error)) => return fault(error.to_string()),
    };

    let bytes = tree.to_string().len();
    if bytes > Document::BYTES_MAX {
        return fault(format!(
            "has {bytes} bytes as JSON, but the maximum is {}",
            Document::BYTES_MAX
        ));
    }
    if depth_of(&tree) > DEPTH_MAX {
        return fault(format!("has more than {DEPTH_MAX} levels of sections and lists"));
    }

    if tree["apis"].get(id).is_none() {
        let message = "is missing: the document must be an API file with the API of api_id";
        return Err(Fault::new(format!("apis.{id}"), message));
    }
    if let Some((other, _)) = members(&tree["apis"]).find(|(other, _)| *other != id) {
        return Err(Fault::new(format!("apis.{other}"), "a document has only the API of api_id"));
    }
    if let Some((section, _)) = members(&tree).find(|(section, _)| *section != "apis") {
        return Err(Fault::new(
            section,
            "cannot be deployed: a document has only the section apis",
        ));
    }
    Ok(tree)
}

/// Rejects unusual spellings that serde accepts: `{word: null}` for a *word* (a string, or the name
/// of an enum's variant), and a list for a section. The code that masks secrets and compares
/// deployments reads the JSON directly, and would misread them.
///
/// `part` is the part of the JSON Schema that describes `value`, and `key` is its key path.
fn reject_unusual_spellings(key: &str, part: &Value, value: &Value, findings: &ScopedFindings<'_>) {
    let part = schema::resolve(&schema::API_FILE, part);
    if schema::has_type(part, "string") && value.is_object() {
        findings.error(Fault::new(key, "must be a word without a colon"));
        return;
    }
    if part["properties"].is_object() && value.is_array() {
        findings.error(Fault::new(key, "must be a section of keys and values, not a list"));
        return;
    }

    for (name, member) in members(value) {
        let inner = part["properties"].get(name).unwrap_or(&part["additionalProperties"]);
        reject_unusual_spellings(
            format!("{key}.{name}").trim_start_matches('.'),
            inner,
            member,
            findings,
        );
    }
    for (index, item) in value.as_array().into_iter().flatten().enumerate() {
        reject_unusual_spellings(&format!("{key}[{index}]"), &part["items"], item, findings);
    }
}

fn depth_of(value: &Value) -> usize {
    children(value).map(|inner| 1 + depth_of(inner)).max().unwrap_or_default()
}

fn children(value: &Value) -> impl Iterator<Item = &Value> {
    members(value).map(|(_, inner)| inner).chain(value.as_array().into_iter().flatten())
}

/// Counts the regular expressions in a JSON Schema.
fn count_patterns(schema: &Value) -> usize {
    let own_pattern = if schema["pattern"].is_string() { 1 } else { 0 };
    let at_this_level = own_pattern + members(&schema["patternProperties"]).count();
    at_this_level + children(schema).map(count_patterns).sum::<usize>()
}
