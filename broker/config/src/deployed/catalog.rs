//! The deployed stages as one node has compiled them.
//!
//! Teams can *deploy* a *stage* (one instance of an API, such as `chat/prod`) to the running
//! cluster, instead of defining it in the nodes' files. The cluster stores a *document* (the API's
//! definition) for each such stage. The operator's *grant* limits what the stage may call, and
//! which secrets it may read. If the node accepts a configuration file that has an API with the
//! same ID, the file *hides* the deployments: the node serves the file's API instead.
//!
//! A stage is compiled again only if its document, its grant, one of its secrets or the node's AWS
//! settings have changed. If that fails because of a changed secret, the node uses the last valid
//! secret. After any other failure, the node does not serve the stage. It does not fall back to an
//! earlier deployment, because that could lack the current one's authorizer.
//!
//! The catalog also lists the problems that the operator should know of.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::Config;
use crate::deployed::compile::{CompiledStage, compile};
use crate::deployed::deployed_names::FileConflict;
use crate::deployed::document::Document;
use crate::deployed::footprint::Footprint;
use crate::deployed::grants::Grant;
use crate::deployed::short_hub::ShortHubClaim;
use crate::loading::previous::ServedFiles;
use crate::node::aws::AwsSettings;
use crate::parsing::source::{self, FileTexts};

/// All deployed stages, and the problems that this node has with them.
#[derive(Default)]
pub struct Catalog {
    /// The stages of each API that no file hides.
    pub apis: BTreeMap<Arc<str>, BTreeMap<Arc<str>, CatalogStage>>,
    /// The deployed APIs that a file hides.
    pub hidden: BTreeSet<Arc<str>>,
    /// The APIs that a grant or `default_api` names, and that have neither a deployment nor a file.
    pub missing: BTreeSet<Arc<str>>,
    /// The files that are rejected because a deployment owns one of their API IDs.
    conflicts: BTreeSet<FileConflict>,
    /// The API and the name of each stage whose removal has begun, even if a file hides it.
    closing: Vec<[Arc<str>; 2]>,
}

/// A stage with its current document, as the cluster stores them.
#[derive(Clone)]
pub struct StoredStage {
    pub api: Arc<str>,
    pub name: Arc<str>,
    /// The version of the document's format.
    pub format: u32,
    /// The document, as JSON.
    pub text: Arc<str>,
    pub digest: Arc<str>,
    /// Whether the removal of the stage has begun.
    pub is_closing: bool,
    /// Whether a restore is replaying the stage's history, so that the document may be outdated.
    pub is_restoring: bool,
    /// Whether the stage had its name before any stage in the files had it, or has replaced a stage
    /// of that name in the file of its own API.
    pub is_first: bool,
}

/// One deployed stage, and everything that it was compiled from.
#[derive(Clone)]
pub struct CatalogStage {
    pub stored: StoredStage,
    /// The stage's settings. `None` if the node cannot serve it.
    pub compiled: Option<Arc<CompiledStage>>,
    /// Why the last compilation has failed. It quotes no values.
    error: Option<String>,
    /// Says how the document of an earlier release is changed before it is served.
    migration_warning: Option<String>,
    /// The first error that the stage would have as a new deployment. It quotes no values.
    ambiguity: Option<String>,
    /// The facts that decide whether the stage's *hub* (its endpoint for Web PubSub's client
    /// libraries) gets the *short name*, which is only the API's ID.
    short_hub_claim: ShortHubClaim,
    /// Whether the document has `cells: all`, so that calls also reach the other linked clusters.
    /// It is set even if the document does not compile.
    pub spans_cells: bool,
    /// The grant and the AWS settings at the last compilation. A change causes another one.
    grant: Option<Arc<Grant>>,
    aws: Arc<AwsSettings>,
    /// The content of each secret file that the document names, as last read. `None` if that
    /// failed.
    last_read_secrets: BTreeMap<PathBuf, Option<String>>,
    /// The last valid contents of these files.
    last_valid_secrets: FileTexts,
}

/// A problem with a deployed API that the operator should know of.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CatalogProblem {
    pub api: Arc<str>,
    /// The stage's name. Empty if the problem concerns the whole API.
    pub stage: Arc<str>,
    pub kind: ProblemKind,
    pub text: String,
}

/// The cause of a [`CatalogProblem`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProblemKind {
    /// The stage does not compile, so the node does not serve it.
    Unserved,
    /// The API has a grant, but no deployment.
    Missing,
    /// A secret has become invalid. The node serves the stage with the last valid one.
    Secret,
    /// A file hides the API's deployments.
    Hidden,
    /// The node could not save its export of the deployments.
    Export,
    /// A file is rejected because it has the ID of this deployed API.
    Conflict,
    /// The removal of the stage has not finished.
    Closing,
    /// The stage is served, but its document would be rejected as a new deployment.
    Outdated,
}

impl Catalog {
    /// Returns a new catalog for `stages`. It reuses the stages of `self` that have not changed,
    /// and blocks while it compiles the others.
    #[must_use]
    pub fn updated(&self, config: &Config, stages: impl Iterator<Item = StoredStage>) -> Catalog {
        let mut catalog = Catalog::default();
        // The verdicts on the files are provisional until the node has asked the other nodes. Until
        // then, it may not know that a file had the API's ID before the deployment. So it reports
        // no conflicts yet.
        if !config.verdicts.is_provisional {
            catalog.conflicts.clone_from(&config.verdicts.conflicts);
        }

        for stored in stages {
            if stored.is_closing {
                catalog.closing.push([stored.api.clone(), stored.name.clone()]);
            }
            if config.has_file_for(&stored.api) {
                catalog.hidden.insert(stored.api);
                continue;
            }
            let mut stage = match self.slot(&stored.api, &stored.name) {
                Some(old) if old.is_current(&stored, config) => {
                    CatalogStage { stored, ..old.clone() }
                }
                old => {
                    let sibling = catalog.sibling_of(&stored).or_else(|| self.sibling_of(&stored));
                    CatalogStage::compile(stored, config, old, sibling)
                }
            };
            // The principals can change without a new compilation.
            stage.ambiguity = stage.find_ambiguity(config);
            let stages = catalog.apis.entry(stage.stored.api.clone()).or_default();
            stages.insert(stage.stored.name.clone(), stage);
        }

        // Find the APIs that the configuration expects, but that do not exist. These are the APIs
        // that a grant names by their exact ID, and the default API if a grant covers it.
        let exact_grants = config.grants.all().filter(|grant| grant.prefix().is_none());
        let default_api =
            config.addresses.default_api().filter(|api| config.grants.of(api).is_some());
        for api in exact_grants.map(|grant| &*grant.apis).chain(default_api) {
            if !catalog.apis.contains_key(api) && !config.has_file_for(api) {
                catalog.missing.insert(api.into());
            }
        }
        catalog
    }

    /// Returns one deployed stage, whether or not the node serves it.
    pub fn slot(&self, api: &str, stage: &str) -> Option<&CatalogStage> {
        self.apis.get(api)?.get(stage)
    }

    /// Returns the deployed stages of all APIs that no file hides.
    pub fn slots(&self) -> impl Iterator<Item = &CatalogStage> {
        self.apis.values().flat_map(BTreeMap::values)
    }

    /// The estimated memory of each API's served stages.
    pub fn bytes_by_api(&self) -> BTreeMap<Arc<str>, u64> {
        let bytes_of = |id| Footprint::total(self.slots_of(id).filter_map(CatalogStage::footprint));
        self.apis.keys().map(|id| (id.clone(), bytes_of(id))).collect()
    }

    /// Returns the deployed stages of one API.
    pub fn slots_of(&self, api: &str) -> impl Iterator<Item = &CatalogStage> + use<'_> {
        self.apis.get(api).into_iter().flat_map(BTreeMap::values)
    }

    /// The stage whose hub has the API's ID as its name, even if the node cannot serve it.
    pub fn short_hub(&self, api: &str) -> Option<&str> {
        ShortHubClaim::owner(
            self.apis.get(api)?.iter().map(|(name, stage)| (&**name, stage.short_hub_claim)),
        )
    }

    /// Whether a secret file of any stage has changed. Blocks while it reads the files.
    pub fn have_secrets_changed(&self) -> bool {
        self.slots().any(CatalogStage::have_secrets_changed)
    }

    /// Lists the problems of all deployed stages and APIs.
    pub fn problems(&self) -> Vec<CatalogProblem> {
        let mut problems: Vec<_> = self.slots().filter_map(CatalogStage::problem).collect();
        let mut add = |api: &Arc<str>, stage: &str, kind, text: &str| {
            let text = text.to_owned();
            problems.push(CatalogProblem { api: api.clone(), stage: stage.into(), kind, text });
        };
        for api in &self.missing {
            add(api, "", ProblemKind::Missing, "it has a grant, but no deployment");
        }
        for api in &self.hidden {
            add(api, "", ProblemKind::Hidden, "a file with the same ID hides its deployments");
        }
        for FileConflict { api, file } in &self.conflicts {
            let text = format!("the file {file} is rejected, because it has an API with this ID");
            add(api, "", ProblemKind::Conflict, &text);
        }
        for [api, stage] in &self.closing {
            let text =
                "its removal has not finished: if no `posthorn apis remove` is running, repeat it";
            add(api, stage, ProblemKind::Closing, text);
        }
        problems
    }

    /// Finds a served stage with the same document, whose models and templates can be shared.
    fn sibling_of(&self, stored: &StoredStage) -> Option<&CompiledStage> {
        self.slots_of(&stored.api)
            .filter(|stage| stage.stored.text == stored.text)
            .find_map(|stage| stage.compiled.as_deref())
    }
}

impl CatalogStage {
    /// Returns the text of the stage's document and its estimated memory, or `None` if the node
    /// does not serve it.
    pub fn footprint(&self) -> Option<(&str, Footprint)> {
        Some((&self.stored.text, self.compiled.as_ref()?.footprint))
    }

    /// An upper bound for the bytes that the stage's history rules (which topics store their
    /// messages) take when nodes exchange them.
    pub fn rule_bytes(&self) -> usize {
        self.compiled.as_deref().map_or(0, CompiledStage::rule_bytes)
    }

    /// Compiles a stage. If that fails, tries again with the last valid secrets of `old`, which is
    /// the same stage in the previous catalog. `sibling` is a stage whose models and templates can
    /// be shared.
    fn compile(
        stored: StoredStage,
        config: &Config,
        old: Option<&CatalogStage>,
        sibling: Option<&CompiledStage>,
    ) -> CatalogStage {
        let document = Document::stored(&stored.api, stored.format, &stored.text);
        let name = stored.name.clone();
        // This is the result if the document cannot be read. Otherwise, the fields are filled in
        // below.
        let mut stage = CatalogStage {
            grant: config.grants.of(&stored.api).cloned(),
            stored,
            compiled: None,
            error: Some("its document has the format of a later release".to_owned()),
            migration_warning: None,
            ambiguity: None,
            short_hub_claim: ShortHubClaim::default(),
            spans_cells: false,
            aws: config.aws.clone(),
            last_read_secrets: BTreeMap::new(),
            last_valid_secrets: old.map(|old| old.last_valid_secrets.clone()).unwrap_or_default(),
        };
        if stage.stored.is_restoring {
            return CatalogStage { error: Some(CatalogProblem::RESTORING.to_owned()), ..stage };
        }
        let Some(document) = document else { return stage };
        stage.migration_warning = document.migration_warning(&name);
        stage.spans_cells = document.api()["stages"][&*name]["cells"] == "all";
        stage.short_hub_claim = ShortHubClaim::for_stage(document.api(), &name);

        // Compiles the document, and also returns `notes`: the secret files that were read, with
        // their texts. A file that is in `overrides` is read from there instead of the disk.
        let attempt = |overrides| {
            source::noting_files(overrides, || compile(&document, &name, config, sibling))
        };
        let (result, notes) = attempt(FileTexts::default());
        // A summary has the form `FILE: TEXT`. A document has no file name, so remove the
        // separator.
        stage.error = result
            .as_ref()
            .err()
            .map(|errors| errors.summary().trim_start_matches(": ").to_owned());
        for file in notes.files.files() {
            stage.last_read_secrets.insert(file.clone(), notes.texts.0.get(file).cloned());
        }

        let compiled_with_secrets = match result {
            Ok(compiled) => Some((compiled, notes.texts)),
            Err(_) => {
                // Try again with the last valid secrets. `restore_referenced_files` does this for
                // API files, with as few old contents as possible. So present the document to it as
                // an API file with an empty path.
                let files = [(PathBuf::new(), stage.last_valid_secrets.clone())].into();
                let previous = ServedFiles { files, ..ServedFiles::default() };
                previous.restore_referenced_files(
                    Path::new(""),
                    FileTexts::default(),
                    |overrides| {
                        let (result, notes) = attempt(overrides);
                        Some((result.ok()?, notes.texts))
                    },
                )
            }
        };
        if let Some((compiled, secrets)) = compiled_with_secrets {
            // The first attempt may have stopped before some of the files.
            for file in secrets.0.keys() {
                stage
                    .last_read_secrets
                    .entry(file.clone())
                    .or_insert_with(|| source::peek(file).ok());
            }
            stage.compiled = Some(Arc::new(compiled));
            stage.last_valid_secrets = secrets;
        }
        stage
    }

    /// Whether compiling the stage again would give the same result.
    fn is_current(&self, stored: &StoredStage, config: &Config) -> bool {
        self.stored.text == stored.text
            && self.stored.is_restoring == stored.is_restoring
            && self.grant.as_ref() == config.grants.of(&stored.api)
            && self.aws == config.aws
            && !self.have_secrets_changed()
    }

    fn have_secrets_changed(&self) -> bool {
        self.last_read_secrets.iter().any(|(file, text)| source::peek(file).ok() != *text)
    }

    fn find_ambiguity(&self, config: &Config) -> Option<String> {
        let api = &self.compiled.as_ref()?.api;
        let error = api.ambiguity_errors(Path::new(""), &config.principals).into_iter().next()?;
        Some(format!("it needs a correction: {}: {}", error.key, error.rule))
    }

    /// Returns the error of the last compilation, or else the reason why the stage is outdated. If
    /// the stage is served despite an error, the cause was a secret.
    fn problem(&self) -> Option<CatalogProblem> {
        let (kind, text) = match &self.error {
            Some(error) if self.compiled.is_some() => (ProblemKind::Secret, error.clone()),
            Some(error) => (ProblemKind::Unserved, error.clone()),
            None => {
                let migration = self.migration_warning.as_ref().map(|text| format!("it {text}"));
                (ProblemKind::Outdated, migration.or_else(|| self.ambiguity.clone())?)
            }
        };
        let StoredStage { api, name, .. } = &self.stored;
        Some(CatalogProblem { api: api.clone(), stage: name.clone(), kind, text })
    }
}

impl CatalogProblem {
    /// The text for a stage that is being restored. `posthorn cluster status` recognizes it.
    pub const RESTORING: &str =
        "its restore has not finished: if no `posthorn apis restore` is running, repeat it";
}

impl ProblemKind {
    pub const ALL: [ProblemKind; 8] = [
        Self::Unserved,
        Self::Missing,
        Self::Secret,
        Self::Hidden,
        Self::Export,
        Self::Conflict,
        Self::Closing,
        Self::Outdated,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Unserved => "unserved",
            Self::Missing => "missing",
            Self::Secret => "secret",
            Self::Hidden => "hidden",
            Self::Export => "export",
            Self::Conflict => "conflict",
            Self::Closing => "closing",
            Self::Outdated => "outdated",
        }
    }
}
