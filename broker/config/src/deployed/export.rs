//! An *export*: a backup of what users have stored in the running cluster, for restoring it to
//! another cluster. It has the deployed APIs and the bans.
//!
//! `stages` has the current *document* (the API's definition) of each deployed stage. An export of
//! an earlier release may have only that and `revision`.

mod records;

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use posthorn_base::text_file;
use posthorn_types::timestamps::IsoTime;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::access::principals::PrincipalSettings;
use crate::api::ConcurrencyLimits;
use crate::deployed::compile::validate;
use crate::deployed::document::Document;
use crate::deployed::rights::DefinitionRights;
use crate::loading::fallback;
use crate::parsing::error::ConfigError;
use crate::parsing::findings::{ConfigErrors, Findings};

pub use self::records::{
    BanKind, ExportOrigin, ExportedApi, ExportedAssignment, ExportedBan, ExportedDeployment,
    ExportedHistory, ExportedPrecedence,
};

/// The end of the year 9999, which is the latest time that can be printed.
const LAST_MS: u64 = 253_402_300_799_999;

/// The content of an export file. `D` is the type of a document.
#[derive(Debug, Serialize, Deserialize)]
pub struct Export<D = Value> {
    /// The version of the file's format.
    pub posthorn_export: u32,
    /// The cluster's ID and the number of changes to its deployments, as `ID-NUMBER`.
    pub revision: String,
    /// `None` if the export is from release 0.8.0 or earlier. It then has only `stages`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<ExportOrigin>,
    /// A sentence for each part that the export lacks, for example because its caller may not read
    /// it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub omissions: Vec<String>,
    /// The stages, except those that are being removed. Users may edit this list. So it decides
    /// which stages exist and what they serve, even if `apis` disagrees.
    pub stages: Vec<ExportedStage<D>>,
    /// The past of the APIs in `stages`.
    #[serde(default = "Vec::new", skip_serializing_if = "Vec::is_empty")]
    pub apis: Vec<ExportedApi<D>>,
    /// The bans that had not ended, also those of APIs from files.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub bans: Vec<ExportedBan>,
}

/// One stage of an export, with the number and the document of its current deployment.
#[derive(Debug, Serialize, Deserialize)]
pub struct ExportedStage<D = Value> {
    pub api_id: String,
    pub stage: String,
    pub deployment: u64,
    pub note: String,
    pub document: D,
}

/// The part of an export's file that says whether another export can replace it.
#[derive(Deserialize)]
struct Outline {
    revision: String,
    origin: Option<ExportOrigin>,
    stages: BTreeSet<OutlinedStage>,
    /// The stages that have bans.
    #[serde(default)]
    bans: BTreeSet<OutlinedStage>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Deserialize)]
struct OutlinedStage {
    api_id: String,
    stage: String,
}

impl Export {
    pub const FORMAT: u32 = 1;
    /// The size limit for reading an export.
    pub const BYTES_MAX: u64 = 1 << 30;

    pub fn read(file: &Path) -> Result<Export, ConfigErrors> {
        let failure = |message: String| ConfigErrors(vec![ConfigError::new(file, "", message)]);
        let text =
            text_file::read(file, Export::BYTES_MAX).map_err(|error| failure(error.to_string()))?;
        let export = serde_json::from_str::<Export>(&text)
            .map_err(|error| failure(format!("is not an export of deployed APIs: {error}")))?;
        if export.posthorn_export != Export::FORMAT {
            return Err(failure("is an export of a later release".to_owned()));
        }

        let mut errors = Vec::new();
        for (index, ban) in export.bans.iter().enumerate() {
            if let Err(error) = ban.validate() {
                errors.push(ConfigError::new(file, &format!("bans[{index}]"), error.to_string()));
            }
        }
        if !errors.is_empty() {
            return Err(ConfigErrors(errors));
        }
        Ok(export)
    }

    /// Returns the ID of the cluster that a file is an export of, or `None` if it is not an export.
    /// Blocks.
    pub fn cluster_id_in(file: &Path) -> Option<String> {
        Outline::read(file).map(|outline| cluster_id_of(&outline.revision).to_owned())
    }

    /// Checks each stage, without the limits that an operator sets for deployments, and without
    /// needing its key files. Returns the warnings. Errors and warnings name `file`.
    pub fn check(&self, file: &Path) -> Result<Vec<ConfigError>, ConfigErrors> {
        let findings = Findings::without_key_files();
        let rights = DefinitionRights::File(file.parent().unwrap_or(Path::new("")));
        for ExportedStage { api_id, stage, document, .. } in &self.stages {
            match Document::parse_exported(api_id, &document.to_string()) {
                Ok((document, _)) if document.stages().contains(stage) => {
                    let limits = ConcurrencyLimits::default();
                    let document = document.for_stage(stage);
                    let api = validate(&document, rights, limits, &OnceLock::new(), &findings);
                    if let Some(api) = api {
                        let principals = PrincipalSettings::default();
                        findings.warn_of_all(&api.ambiguity_errors(file, &principals));
                    }
                }
                Ok(_) => {
                    let key = format!("apis.{api_id}.stages.{stage}");
                    findings.error(ConfigError::new(file, &key, "is missing".to_owned()));
                }
                Err(errors) => {
                    for error in errors.0 {
                        findings.error(error);
                    }
                }
            }
        }

        let in_file = |errors: Vec<ConfigError>| {
            errors.into_iter().map(|error| ConfigError { file: file.to_owned(), ..error }).collect()
        };
        let ((), warnings) =
            findings.finish(Some(())).map_err(|errors| ConfigErrors(in_file(errors.0)))?;
        Ok(in_file(warnings))
    }
}

impl<D> Export<D> {
    /// Returns an export that has only these stages.
    pub fn of_stages(revision: String, stages: Vec<ExportedStage<D>>) -> Export<D> {
        Export {
            posthorn_export: Export::FORMAT,
            revision,
            origin: None,
            omissions: Vec::new(),
            stages,
            apis: Vec::new(),
            bans: Vec::new(),
        }
    }

    /// Whether there is nothing to restore.
    pub fn is_empty(&self) -> bool {
        self.stages.is_empty() && self.bans.is_empty()
    }

    /// Says in one line where and when the export was taken, and how many stages, deployments and
    /// bans it has.
    pub fn describe(&self) -> String {
        let plural = |count: usize, what: &str| {
            format!("{count} {what}{}", if count == 1 { "" } else { "s" })
        };
        let revision = &self.revision;
        let stages = plural(self.stages.len(), "stage");
        let Some(origin) = &self.origin else {
            return format!("a cluster of an earlier release: {stages} (revision {revision})");
        };

        let ExportOrigin { cluster_name, generation, log_index, .. } = origin;
        let cell = if origin.cell == 0 { String::new() } else { format!(", cell {}", origin.cell) };
        let time = IsoTime(origin.taken_at_ms.min(LAST_MS));
        let term = origin.log_term.map(|term| format!("term {term}, ")).unwrap_or_default();
        let deployments = self.apis.iter().map(|api| api.deployments.len()).sum();
        format!(
            "cluster {cluster_name}{cell}, generation {generation}, {term}log index {log_index}, \
             at {time}: {stages}, {}, {} (revision {revision})",
            plural(deployments, "deployment"),
            plural(self.bans.len(), "ban"),
        )
    }

    /// Drops the stages, deployments and bans of all other APIs.
    pub fn retain_api(&mut self, api_id: &str) {
        self.stages.retain(|stage| stage.api_id == api_id);
        self.apis.retain(|api| api.api_id == api_id);
        self.bans.retain(|ban| ban.api_id == api_id);
    }

    /// Compares the age of two exports. The newer one is greater.
    ///
    /// Clocks decide only between the clusters of one generation, which follow each other after a
    /// loss of all disks.
    pub fn compare_age(&self, other: &Export<D>) -> Ordering {
        if self.cluster_id() == other.cluster_id() {
            let by_log = self.compare_with_log(other.origin.as_ref());
            return by_log.unwrap_or_else(|| self.change_count().cmp(&other.change_count()));
        }
        let moment = |export: &Export<D>| {
            export.origin.as_ref().map(|origin| (origin.generation, origin.taken_at_ms))
        };
        moment(self).cmp(&moment(other))
    }

    /// Renames `file` if it is an export that this one cannot replace: a newer one, one with a part
    /// that this one has left out, or one of another cluster or generation. It may be the only
    /// backup. Returns the file's new name. Blocks.
    pub fn set_aside(&self, file: &Path) -> io::Result<Option<PathBuf>> {
        let Some(old) = Outline::read(file) else { return Ok(None) };
        let old_id = cluster_id_of(&old.revision);
        let is_older = self.compare_with_log(old.origin.as_ref()) == Some(Ordering::Less);
        if old_id == self.cluster_id() && !is_older && !self.omits_part_of(&old) {
            return Ok(None);
        }

        let old_index = old.origin.as_ref().map_or(0, |origin| origin.log_index);
        let mut kept = file.with_added_extension(format!("{old_id}-{old_index}"));
        // Exports with different parts can have the same index.
        let mut count = 1;
        while kept.try_exists()? {
            count += 1;
            kept = file.with_added_extension(format!("{old_id}-{old_index}-{count}"));
        }
        fs::rename(file, &kept)?;
        Ok(Some(kept))
    }

    /// Returns the generation of the exported cluster, or 0 if it is unknown.
    pub fn generation(&self) -> u64 {
        self.origin.as_ref().map_or(0, |origin| origin.generation)
    }

    /// Returns the ID of the exported cell, or 0 if it is unknown.
    pub fn cell(&self) -> u32 {
        self.origin.as_ref().map_or(0, |origin| origin.cell)
    }

    /// Returns the ID of the exported cluster. Each generation of a cluster has another ID.
    pub fn cluster_id(&self) -> &str {
        cluster_id_of(&self.revision)
    }

    /// Returns `None` if the position of either export in the log is unknown.
    fn compare_with_log(&self, other: Option<&ExportOrigin>) -> Option<Ordering> {
        Some(self.origin.as_ref()?.compare_logs(other?))
    }

    /// Returns the number of changes to the cluster's deployments.
    fn change_count(&self) -> Option<u64> {
        self.revision.split_once('-')?.1.parse().ok()
    }

    /// Whether this export is incomplete, and lacks a stage of `old` or all bans of a stage.
    fn omits_part_of(&self, old: &Outline) -> bool {
        if self.omissions.is_empty() {
            return false;
        }
        let stages: BTreeSet<_> = self.stages.iter().map(|own| (&own.api_id, &own.stage)).collect();
        let bans: BTreeSet<_> = self.bans.iter().map(|own| (&own.api_id, &own.stage)).collect();
        old.stages.iter().any(|old| !stages.contains(&(&old.api_id, &old.stage)))
            || old.bans.iter().any(|old| !bans.contains(&(&old.api_id, &old.stage)))
    }
}

impl<D: Serialize> Export<D> {
    /// Writes the export, and replaces the file atomically. Only the file's owner can read it.
    pub fn save(&self, file: &Path) -> io::Result<()> {
        fallback::replace_json_file(file, self)
    }
}

impl Outline {
    /// Returns `None` if the file is not an export. Does not load the file into memory. Blocks.
    fn read(file: &Path) -> Option<Outline> {
        let reader = BufReader::new(File::open(file).ok()?);
        let outline: Outline = serde_json::from_reader(reader).ok()?;
        // The ID becomes part of a file's name.
        let id = cluster_id_of(&outline.revision);
        let is_id = id.len() == 32 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_id.then_some(outline)
    }
}

fn cluster_id_of(revision: &str) -> &str {
    revision.split_once('-').map_or("", |(cluster_id, _)| cluster_id)
}
