//! Loads as much of a node's configuration as is valid.
//!
//! A mistake in one file should not stop the APIs that already run. So if a file is invalid, its
//! *previous version* (the text that the node last served) is read in its place, as a *substitute*.
//! A starting node reads these versions from its data directory, where it has saved them.
//!
//! This module handles errors in the *main file*, which is the node's configuration, and in the key
//! files and schema files that it names. `selection` handles the files of `api_files`.

use std::path::Path;
use std::sync::Arc;

use serde_json::Value;

use crate::Config;
use crate::access::principals::falsely_narrow_permissions;
use crate::api::stage_variables;
use crate::deployed::deployed_names::DeployedNames;
use crate::deployed::migration;
use crate::loading::fallback;
use crate::loading::fingerprint::Fingerprint;
use crate::loading::previous::ServedFiles;
use crate::node::size::NodeSize;
use crate::output::schema;
use crate::parsing::blanks::BlankChecker;
use crate::parsing::findings::{ConfigErrors, Findings};
use crate::parsing::source;
use crate::parsing::source::FileTexts;

/// A configuration, and every file that was read or looked for, even if the configuration is
/// invalid.
pub type Loaded = (Result<Config, ConfigErrors>, Fingerprint);

/// Loads a configuration, with what the node knows from earlier loads.
pub(crate) struct Loader<'a> {
    /// The main file.
    pub(crate) path: &'a Path,
    pub(crate) environment: Vec<(String, String)>,
    /// The size of the running node, which scales its default limits. `None` at the start.
    pub(crate) size: Option<NodeSize>,
    /// The file versions that the node has served so far.
    pub(crate) previous: ServedFiles,
    /// The API IDs that belong to APIs which teams have deployed to the running cluster.
    pub(crate) deployed: DeployedNames,
}

impl Loader<'_> {
    pub(crate) fn new(path: &Path) -> Loader<'_> {
        let environment = std::env::vars().collect();
        let deployed = DeployedNames::default();
        Loader { path, environment, size: None, previous: ServedFiles::default(), deployed }
    }

    /// Loads the configuration, and fails if any file has an error.
    pub(crate) fn load_strictly(&self) -> Loaded {
        with_fingerprint(|| without_rejections(self.load_with(FileTexts::default())?))
    }

    /// Loads the configuration, with previous versions in place of invalid files.
    ///
    /// Fails only if the main file has an error, and its previous version cannot be used either.
    /// `check` finds further errors in the main file.
    pub(crate) fn load(&self, check: &dyn Fn(&Config) -> Result<(), ConfigErrors>) -> Loaded {
        with_fingerprint(|| {
            let load_checked = |substitutes| {
                let config = self.load_with(substitutes)?;
                check(&config).map(|()| config)
            };
            let errors = match load_checked(FileTexts::default()) {
                Ok(config) => return Ok(config),
                Err(errors) => errors,
            };

            // First try the current main file with the previous versions of the files that it
            // names, and then the previous main file.
            let try_load = |substitutes| load_checked(substitutes).ok();
            let restored =
                self.previous.restore_referenced_files(self.path, FileTexts::default(), try_load);
            let Some(config) = restored.or_else(|| self.previous.restore(self.path, try_load))
            else {
                return Err(errors);
            };
            // Report the errors of the current files, and those that the fallback still has.
            let cause = errors.and(config.fallback_cause.as_deref());
            Ok(Config { fallback_cause: Some(Arc::new(cause)), ..config })
        })
    }

    /// Loads the configuration of a starting node, with the files that it has saved as previous
    /// versions. Without saved files, it also fails if the errors leave nothing to serve.
    pub(crate) fn load_at_start(mut self) -> Result<Config, ConfigErrors> {
        let (saved, _) = source::noting_files(FileTexts::default(), || self.read_saved_files());
        self.previous = saved.unwrap_or_default();
        let no_further_check = |_: &Config| Ok(());
        let config = self.load(&no_further_check).0?;
        // `grants` allow teams to deploy APIs, which the node would then serve.
        let serves_nothing = config.apis.is_empty() && config.grants.is_empty();
        // If files are rejected only because it is unknown which of them owns a name, the node
        // starts anyway, and asks the other nodes.
        if self.previous.is_empty() && serves_nothing && !config.verdicts.is_undecided {
            return without_rejections(config);
        }
        Ok(config)
    }

    /// Reads the previous versions from the data directory, and migrates them.
    ///
    /// The previous version of the main file is a merge. Its *definitions* (the sections that take
    /// effect without a restart) are the saved ones, and all other settings are the current ones.
    fn read_saved_files(&self) -> Option<ServedFiles> {
        let path = self.path;
        let parse_tree = |text: &str, environment: &[_]| -> Option<Value> {
            source::read_text(path, text, environment, &drop)
        };

        let text = source::text_of(path).ok()?;
        let mut main = parse_tree(&text, &self.environment)?;
        let data_dir = main.get("node")?.get("data_dir")?.as_str()?;
        let folder = path.parent().unwrap_or(Path::new(""));
        let mut saved_texts = fallback::load(&folder.join(data_dir), path)?;
        // A saved version may lack a name that limits access, so it must not stand in for a file
        // that has one.
        for (file, saved) in &mut saved_texts {
            if let Ok(current) = source::text_of(file)
                && parse_tree(&current, &[]).is_some_and(|tree| migration::has_blocking_name(&tree))
            {
                *saved = current;
            }
        }
        let saved_main_text = saved_texts.get(path)?;
        fallback::replace_definitions(&mut main, &parse_tree(saved_main_text, &[])?);
        migration::migrate_saved_file(&mut main);
        // JSON is valid YAML.
        saved_texts.insert(path.to_owned(), main.to_string());

        for (_, text) in saved_texts.iter_mut().filter(|(file, _)| *file != path) {
            if let Some(mut tree) = parse_tree(text, &[])
                && migration::migrate_saved_file(&mut tree)
            {
                *text = tree.to_string();
            }
        }
        Some(ServedFiles::from_saved_texts(saved_texts))
    }

    /// Loads the configuration once, and records the texts that it was read from. `substitutes`
    /// replace the contents of the main file, or of the files that it names.
    fn load_with(&self, substitutes: FileTexts) -> Result<Config, ConfigErrors> {
        let is_current = !substitutes.0.contains_key(self.path);
        let (config, notes) = source::noting_files(substitutes, || self.read(is_current));
        let mut config = config?;
        config.served.files.insert(self.path.to_owned(), notes.texts);
        Ok(config)
    }

    /// Reads the configuration, and adds the checks that need the main file as it is written.
    /// `is_current` is false for a previous version, which may be ambiguous.
    fn read(&self, is_current: bool) -> Result<Config, ConfigErrors> {
        let Loader { path, environment, size, previous, deployed } = self;
        let findings = Findings::default();
        let config = Config::read(path, environment, *size, previous, deployed, &findings);

        let tree = source::tree_of(path);
        if is_current && let Some(config) = &config {
            let apis = config.apis.iter().filter(|api| tree["apis"].get(&*api.id).is_some());
            for error in apis.flat_map(|api| api.ambiguity_errors(path, &config.principals)) {
                findings.error(error);
            }
            let variables = stage_variables::unreplaced_in_node(&tree);
            for fault in variables.into_iter().chain(falsely_narrow_permissions(&tree)) {
                findings.in_file(path).error(fault);
            }
        }
        BlankChecker { schema: &schema::NODE, environment, findings: findings.in_file(path) }
            .check(&tree);
        let environment_findings = findings.in_file(Path::new("environment"));
        source::warn_of_single_underscores(environment, &schema::fixed_keys(), |fault| {
            environment_findings.warn(fault);
        });

        // The errors that did not stop the loading.
        let fallback_cause = findings.tolerated().map(Arc::new);
        let (config, warnings) = findings.finish(config)?;
        Ok(Config { warnings, fallback_cause, ..config })
    }
}

/// Runs `load`, and records the digests of the files that it reads.
fn with_fingerprint(load: impl FnOnce() -> Result<Config, ConfigErrors>) -> Loaded {
    let (config, notes) = source::noting_files(FileTexts::default(), load);
    (config.map(|config| Config { files: notes.files.clone(), ..config }), notes.files)
}

/// Fails with the errors of the rejected files, if there are any.
fn without_rejections(config: Config) -> Result<Config, ConfigErrors> {
    match config.fallback_cause {
        Some(errors) => Err(Arc::unwrap_or_clone(errors)),
        None => Ok(config),
    }
}
