//! Reads and validates one file of API definitions, without regard to any other file.
//!
//! A file's *names* are its API IDs and domain names. Only one file can define each name:
//! `loading::selection` settles conflicts between files. An API ID can also belong to a *deployed*
//! API, which a team has uploaded to the running cluster instead of writing it in a file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use posthorn_api_gateway::address::DomainName;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::access::principals::PrincipalSettings;
use crate::api::domain::{self, Domain, RawDomainName};
use crate::api::reference::StageReference;
use crate::api::{Api, ParseContext, RawApi};
use crate::deployed::rights::DefinitionRights;
use crate::node::size::NodeSize;
use crate::output::{definitions, schema};
use crate::parsing::blanks::BlankChecker;
use crate::parsing::error::ConfigError;
use crate::parsing::findings::{ConfigErrors, Findings};
use crate::parsing::ignored::warn_of_ignored;
use crate::parsing::source;
use crate::parsing::source::FileTexts;

/// The beginning of the name of an API, as in `apis.chat`.
pub(crate) const API_PREFIX: &str = "apis.";
/// The beginning of the name of a domain, as in `domain_names.ws.example.com`.
pub(crate) const DOMAIN_PREFIX: &str = "domain_names.";

/// A file of `api_files`.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(title = "Posthorn APIs")]
pub(crate) struct RawApiFile {
    /// API definitions, by API ID.
    #[serde(default)]
    pub(crate) apis: BTreeMap<Arc<str>, RawApi>,
    /// Custom domain names for stages, in addition to the names that every stage has.
    #[serde(default)]
    pub(crate) domain_names: BTreeMap<String, RawDomainName>,
}

/// One version of a file of `api_files`, or the definitions in the main file.
pub(crate) struct ApiFile {
    pub(crate) path: PathBuf,
    pub(crate) apis: Vec<Arc<Api>>,
    pub(crate) domains: BTreeMap<DomainName, Domain>,
    /// The definitions as written. They are this file's part of [`definitions::Definitions`].
    pub(crate) tree: Value,
    pub(crate) warnings: Vec<ConfigError>,
    /// The text of this file, and those of the key files and schemas that it names.
    pub(crate) texts: FileTexts,
}

impl ApiFile {
    /// Reads and validates the file at `path`. If `overrides` has a text for this file, or for a
    /// file that it names, that text is used instead of the file on disk.
    pub(crate) fn read(
        path: &Path,
        overrides: FileTexts,
        size: NodeSize,
        findings: Findings,
    ) -> Result<ApiFile, ConfigErrors> {
        // Environment variables override only the main file.
        let environment = &[];
        let (result, notes) = source::noting_files(overrides, || {
            let raw = source::read(path, environment, &|error| findings.error(error));
            let file = raw.map(|raw| {
                // Report settings that are written, but have no value.
                let blank_checker = BlankChecker {
                    schema: &schema::API_FILE,
                    environment,
                    findings: findings.in_file(path),
                };
                blank_checker.check(&source::tree_of(path));
                ApiFile::validate(path, &raw, size, &findings)
            });
            findings.finish(file)
        });
        let (file, warnings) = result?;
        Ok(ApiFile { warnings, texts: notes.texts, ..file })
    }

    /// Returns the errors that the file has as a current version, but not as a previous one.
    pub(crate) fn ambiguity_errors(&self, principals: &PrincipalSettings) -> Vec<ConfigError> {
        self.apis.iter().flat_map(|api| api.ambiguity_errors(&self.path, principals)).collect()
    }

    /// Validates definitions that have just been read from `path`. Paths in them are relative to
    /// that file.
    pub(crate) fn validate(
        path: &Path,
        raw: &RawApiFile,
        size: NodeSize,
        findings: &Findings,
    ) -> ApiFile {
        warn_of_ignored(raw, &findings.in_file(path));
        let folder = path.parent().unwrap_or(Path::new(""));
        let validate_api = |(id, raw): (&Arc<str>, &RawApi)| {
            let key = format!("apis.{id}");
            let context = ParseContext {
                rights: DefinitionRights::File(folder),
                pattern_bytes_max: usize::MAX,
                call_limits: size.call_limits(),
                shared: &OnceLock::new(),
                findings: findings.at(path, &key),
            };
            Arc::new(Api::validate(id.clone(), raw, &context))
        };
        let file = ApiFile {
            path: path.to_owned(),
            apis: raw.apis.iter().map(validate_api).collect(),
            domains: domain::validate(&raw.domain_names, &findings.at(path, "domain_names")),
            tree: definitions::tree_of(path),
            warnings: Vec::new(),
            texts: FileTexts::default(),
        };

        // Only references to the file's own APIs can be checked without the other files.
        for reference in file.references() {
            if raw.apis.contains_key(&reference.target.api)
                && let Some(error) = reference.error(path, &file.apis)
            {
                findings.error(error);
            }
        }
        file
    }

    /// The names that only one file can define, as their keys: `apis.chat`, or
    /// `domain_names.ws.example.com`.
    pub(crate) fn names(&self) -> impl Iterator<Item = String> {
        let apis = self.apis.iter().map(|api| format!("{API_PREFIX}{}", api.id));
        apis.chain(self.domains.keys().map(|name| format!("{DOMAIN_PREFIX}{name}")))
    }

    /// The stages that the file's domain names refer to.
    pub(crate) fn references(&self) -> impl Iterator<Item = &StageReference> {
        self.domains.values().flat_map(|domain| domain.mappings.values())
    }

    /// Returns the error for a `name` of this file that the file `other` also defines.
    pub(crate) fn conflict(&self, name: &str, other: &Path) -> ConfigError {
        let other = other.display();
        let message = if name.starts_with(API_PREFIX) {
            format!("duplicate API ID, also in {other}: rename one of the APIs")
        } else {
            format!("duplicate domain name, also in {other}: put all its api_mappings in one place")
        };
        ConfigError::new(&self.path, name, message)
    }

    /// Returns the error for an API ID of this file that belongs to the deployed API `owner`.
    pub(crate) fn conflict_with_deployed(&self, name: &str, owner: &str) -> ConfigError {
        let message = format!(
            "duplicate API ID, also of the deployed API `{owner}`: rename this API. To replace the \
             deployed one, its team must first deploy it with --behind-file"
        );
        ConfigError::new(&self.path, name, message)
    }
}
