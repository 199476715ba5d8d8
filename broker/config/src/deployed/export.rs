//! An *export*: a backup of what users have stored in the running cluster, for restoring it to
//! another cluster. It has the deployed APIs and the bans.
//!
//! Release 0.8.0 and earlier write only `revision` and `stages`, and ignore all other fields. So
//! `stages` repeats the current *document* (the API's definition) of each deployed stage, and the
//! other fields are optional.

mod records;

use std::fs::File;
use std::io::{self, BufReader};
use std::path::Path;

use posthorn_base::text_file;
use posthorn_types::timestamps::IsoTime;
use serde::{Deserialize, Serialize};
use serde_json::Value;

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
    /// A sentence for each part that the export lacks, because its caller may not read it.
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

impl Export {
    pub const FORMAT: u32 = 1;
    /// The size limit for reading an export.
    pub const BYTES_MAX: u64 = 1 << 30;

    pub fn read(file: &Path) -> Result<Export, ConfigErrors> {
        let failure = |message: String| ConfigErrors(vec![ConfigError::new(file, "", message)]);
        let text =
            text_file::read(file, Export::BYTES_MAX).map_err(|error| failure(error.to_string()))?;
        match serde_json::from_str::<Export>(&text) {
            Ok(export) if export.posthorn_export == Export::FORMAT => Ok(export),
            Ok(_) => Err(failure("is an export of a later release".to_owned())),
            Err(error) => Err(failure(format!("is not an export of deployed APIs: {error}"))),
        }
    }

    /// Returns the ID of the cluster that a file is an export of, without loading the file into
    /// memory. Returns `None` if it is not an export.
    pub fn cluster_id_in(file: &Path) -> Option<String> {
        #[derive(Deserialize)]
        struct Head {
            revision: String,
        }
        let head: Head = serde_json::from_reader(BufReader::new(File::open(file).ok()?)).ok()?;
        let (id, _) = head.revision.split_once('-')?;
        let is_id = id.len() == 32 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_id.then(|| id.to_owned())
    }

    /// Checks each stage, without the limits that an operator sets for deployments, and without
    /// needing its key files. Returns the warnings. Errors and warnings name `file`.
    pub fn check(&self, file: &Path) -> Result<Vec<ConfigError>, ConfigErrors> {
        let findings = Findings::without_key_files();
        let rights = DefinitionRights::File(file.parent().unwrap_or(Path::new("")));
        for ExportedStage { api_id, stage, document, .. } in &self.stages {
            match Document::parse(api_id, &document.to_string()) {
                Ok((document, _)) if document.stages().contains(stage) => {
                    validate(
                        &document.for_stage(stage),
                        rights,
                        ConcurrencyLimits::default(),
                        &findings,
                    );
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
    /// Returns an export with only the fields of release 0.8.0.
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
        let deployments = self.apis.iter().map(|api| api.deployments.len()).sum();
        format!(
            "cluster {cluster_name}{cell}, generation {generation}, log index {log_index}, at \
             {time}: {stages}, {}, {} (revision {revision})",
            plural(deployments, "deployment"),
            plural(self.bans.len(), "ban"),
        )
    }

    /// Returns the ID of the exported cluster. Each generation of a cluster has another ID.
    pub fn cluster_id(&self) -> &str {
        self.revision.split_once('-').map_or("", |(cluster_id, _)| cluster_id)
    }
}

impl<D: Serialize> Export<D> {
    /// Writes the export, and replaces the file atomically. Only the file's owner can read it.
    pub fn save(&self, file: &Path) -> io::Result<()> {
        fallback::replace_json_file(file, self)
    }
}
