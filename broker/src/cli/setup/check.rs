//! `posthorn check`: validates a node's configuration, API files, or an *export* (a backup of the
//! APIs that are deployed to a cluster). The content of the file shows which of these it is.

use std::fmt::Write as _;
use std::path::Path;
use std::sync::Arc;

use posthorn_config::deployed::Export;
use posthorn_config::node::cell::{CellSettings, OtherCell};
use posthorn_config::releases::Release;
use posthorn_config::{self as config, Config, ConfigError, ConfigErrors};
use posthorn_telemetry::check_log;
use serde_json::{Value, json};

use crate::cli::{Exit, print};
use crate::node::Node;

/// The environment variable that turns errors in `api_files` into warnings. The Helm chart sets it.
const SKIP_INVALID_VARIABLE: &str = "POSTHORN_SKIP_INVALID_API_FILES";

/// The result of checking a valid file.
#[derive(Default)]
struct CheckedFile {
    warnings: Vec<ConfigError>,
    /// The digest of a node's definitions, such as `apis` and `principals`. `None` for other kinds
    /// of file, and if an invalid API file was skipped.
    digest: Option<String>,
    /// The other clusters (*cells*) that this one is linked to, if the file is a node's
    /// configuration with the section `cell`.
    cell: Option<Arc<CellSettings>>,
    /// The origin and the contents of the file, if it is an export.
    export: Option<String>,
}

/// Checks the file at `path`, and prints the result. Warnings and errors go to standard error, also
/// with `is_json`. With an earlier `release`, the file must be valid for that one, too.
pub(crate) fn check(path: &Path, release: Option<Release>, is_json: bool) -> Result<(), Exit> {
    let (CheckedFile { warnings, digest, cell, export }, errors) = match check_any_kind(path) {
        Ok(checked) => {
            let errors = release.map(|release| release.check(path)).unwrap_or_default();
            (checked, ConfigErrors(errors))
        }
        Err(errors) => (CheckedFile::default(), errors),
    };

    let is_valid = errors.0.is_empty();
    for warning in &warnings {
        print::warning(&warning.to_string());
    }

    let printed = if is_json {
        let mut fields = json!({
            "file": path,
            "good": is_valid,
            "errors": findings_json(&errors.0),
            "warnings": findings_json(&warnings),
            "definitions_digest": digest,
        });
        if let Some(cell) = &cell {
            fields["cell"] = cell.id.number().into();
            fields["other_cells"] = other_cells_json(cell);
        }
        if let Some(export) = export {
            fields["export"] = export.into();
        }
        print::json(&fields)
    } else if is_valid {
        let digest = digest.map(|digest| format!("definitions: {digest}\n"));
        let cells = cell.as_deref().map(cells_text).unwrap_or_default();
        let export = export.map(|export| format!("export: {}\n", print::plain(&export)));
        let details = cells + &digest.unwrap_or_default() + &export.unwrap_or_default();
        print::line(&format!("{details}{}: valid", path.display()))
    } else {
        Ok(())
    };

    if !is_valid {
        return Err(print::config_errors(&errors));
    }
    printed
}

/// Checks a file as an export or an API file if it is one, and otherwise as a node's configuration.
fn check_any_kind(path: &Path) -> Result<CheckedFile, ConfigErrors> {
    if let Some(result) = check_export(path) {
        return result;
    }
    match config::check_api_file(path) {
        Some(result) => result.map(|warnings| CheckedFile { warnings, ..CheckedFile::default() }),
        None => check_node(path).map_err(|errors| errors_as_another_kind(path).unwrap_or(errors)),
    }
}

/// Checks an export of deployments, or returns `None` if the file is something else.
fn check_export(path: &Path) -> Option<Result<CheckedFile, ConfigErrors>> {
    if !path.is_file() {
        return None;
    }
    // An export can exceed the limits of the YAML parser, so read it as JSON. Only if that fails,
    // list its top-level keys with the YAML parser, to see whether it was meant as an export.
    match Export::read(path) {
        Ok(export) => Some(export.check(path).map(|mut warnings| {
            let omissions = export.omissions.iter().map(|omission| print::plain(omission));
            warnings.extend(omissions.map(|rule| ConfigError::new(path, "", rule)));
            CheckedFile { warnings, export: Some(export.describe()), ..CheckedFile::default() }
        })),
        Err(errors) => {
            let sections = config::sections_of(path);
            sections.iter().any(|section| section == "posthorn_export").then_some(Err(errors))
        }
    }
}

/// Returns better errors for a file that has failed as a node's configuration, if it looks like
/// values of the Helm chart or like an API file with a stray section.
fn errors_as_another_kind(path: &Path) -> Option<ConfigErrors> {
    let sections = config::sections_of(path);
    let has_any = |names: &[&str]| sections.iter().any(|section| names.contains(&&**section));
    if has_any(&["config", "image", "replicas"]) && !has_any(&["node"]) {
        let rule = "these are values of the Helm chart. `helm install` and `helm upgrade` check them before they change a node: \
                    see docs/helm.md#check-values";
        return Some(ConfigErrors(vec![ConfigError::new(path, "", rule.to_owned())]));
    }

    let is_api_file = has_any(&["apis"]) && !has_any(&["node", "cluster", "fabric", "edge", "api"]);
    if is_api_file { config::check_apis(path).err() } else { None }
}

/// Checks a node's configuration, including its log filter and its certificates.
fn check_node(path: &Path) -> Result<CheckedFile, ConfigErrors> {
    let skips_invalid_files =
        std::env::var_os(SKIP_INVALID_VARIABLE).is_some_and(|value| value == "true");
    let config =
        if skips_invalid_files { Config::load_valid_files(path)? } else { Config::load(path)? };

    let finding = |key: &str, rule| ConfigError::new(path, key, rule);
    check_log(&config.log).map_err(|error| ConfigErrors(vec![finding("", error.to_string())]))?;
    let certificate_warnings = Node::check(&config)
        .map_err(|error| ConfigErrors(vec![finding("", error.to_string())]))?
        .into_iter()
        .map(|warning| finding(warning.section, warning.rule));

    // `fallback_cause` has the errors of the skipped API files.
    let is_complete = config.fallback_cause.is_none();
    Ok(CheckedFile {
        export: None,
        digest: is_complete.then(|| config.definitions.digest.clone()),
        cell: config.cell,
        warnings: config.warnings.into_iter().chain(certificate_warnings).collect(),
    })
}

fn cells_text(cell: &CellSettings) -> String {
    let mut text = format!("cell {}: this cluster\n", cell.id);
    for (id, other) in &cell.others {
        // Writing to a `String` cannot fail.
        let _ = match other {
            OtherCell::At(url) => writeln!(text, "cell {id}: at {url}"),
            OtherCell::Retired => {
                writeln!(text, "cell {id}: retired, so its connections count as gone")
            }
        };
    }
    text
}

fn other_cells_json(cell: &CellSettings) -> Value {
    let others = cell.others.iter().map(|(id, other)| match other {
        OtherCell::At(url) => {
            json!({ "cell": id.number(), "url": url.to_string(), "is_retired": false })
        }
        OtherCell::Retired => json!({ "cell": id.number(), "url": null, "is_retired": true }),
    });
    others.collect()
}

fn findings_json(findings: &[ConfigError]) -> Value {
    let finding = |ConfigError { file, place, key, rule }: &ConfigError| {
        let (line, column) = place.unzip();
        json!({ "file": file, "line": line, "column": column, "key": key, "rule": rule })
    };
    findings.iter().map(finding).collect()
}
