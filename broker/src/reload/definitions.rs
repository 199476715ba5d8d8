//! Reloads the API definitions, and the settings that change without a restart.
//!
//! A reload applies all valid files. An invalid file keeps its previous version, and its errors are
//! in the configuration's `fallback_cause`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use posthorn_authorization::callers::Callers;
use posthorn_config::node::egress::IntegrationsSettings;
use posthorn_config::output::definitions::Changes;
use posthorn_config::{Config, ConfigError, ConfigErrors, Fingerprint};
use posthorn_edge::Edge;
use posthorn_engine::cells::CellSetup;
use posthorn_engine::deployments::StageKeeper;
use posthorn_engine::entry_points::Engine;
use posthorn_engine::operator::LoadedFiles;
use posthorn_telemetry::{check_log, reload_log};
use posthorn_tls::{BackendTls, FileError};
use tracing::{info, warn};

use super::{Reload, ReloadOutcome, ReloadRejection, ReloadReports, label_of};

/// Reloads the node's configuration, and applies it to the running node.
pub(crate) struct ConfigReloader {
    targets: ReloadTargets,
    /// The files read by the last reload, even if that failed. A reload holds this lock.
    files: Mutex<Fingerprint>,
}

/// The parts of a node that a reload changes.
pub(crate) struct ReloadTargets {
    pub(crate) engine: Arc<Engine>,
    pub(crate) callers: Arc<Callers>,
    pub(crate) edge: Arc<Edge>,
    /// Keeps the served stages up to date, both those from files and those that teams have
    /// deployed.
    pub(crate) stage_keeper: Arc<StageKeeper>,
    /// The configuration in use, and the state of its reloads, as operators see them.
    pub(crate) loaded_files: Arc<LoadedFiles>,
}

impl ConfigReloader {
    pub(crate) fn new(targets: ReloadTargets) -> ConfigReloader {
        let files = Mutex::new(targets.loaded_files.config().files.clone());
        ConfigReloader { targets, files }
    }

    pub(super) fn config(&self) -> Arc<Config> {
        self.targets.loaded_files.config()
    }

    /// Reloads the configuration, because the node has learned more about which file owns each API
    /// ID and domain name. That may change which API files it accepts.
    ///
    /// `owners` says which file owns each of these names according to the other nodes. It is `None`
    /// if they were not asked.
    pub(crate) fn reselect(&self, owners: Option<BTreeMap<String, String>>) {
        let errors = || self.config().fallback_cause.as_deref().map(ToString::to_string);
        let errors_before = errors();
        let outcome = self.reload_with(owners, &self.config().warnings);
        let is_invalid = if outcome.is_err() { 1.0 } else { 0.0 };
        self.targets.engine.metrics().reloads.definitions_invalid.set(is_invalid);

        if let Some(error) = errors().filter(|errors| Some(errors) != errors_before.as_ref()) {
            warn!(error, "rejected files after learning who owns their names");
        }
    }

    /// Loads the configuration, and applies all valid files. Logs its warnings, except those that
    /// are already `logged`. `owners` is as for `reselect`.
    fn reload_with(
        &self,
        owners: Option<BTreeMap<String, String>>,
        logged: &[ConfigError],
    ) -> ReloadOutcome {
        let mut last_read_files = self.files.lock();
        let before = self.config();
        let check =
            |config: &Config| check_log(&config.log).map_err(|error| error_in(config, "", &error));
        let (config, files) =
            before.load_again(owners, self.targets.stage_keeper.deployed_names(), &check);
        *last_read_files = files;
        let mut config = config.map_err(|errors| rejection(&errors))?;

        if config.log.filter != before.log.filter {
            reload_log(&config.log).map_err(|error| rejection(&error_in(&config, "", &error)))?;
        }

        // If the certificates for calls of other *cells* (linked clusters) are invalid, keep the
        // previous section `cell`.
        let cell = cell_setup(&before.with_reloaded(&config));
        if let Err(error) = &cell {
            let errors = error_in(&config, "cell", error).and(config.fallback_cause.as_deref());
            config.fallback_cause = Some(Arc::new(errors));
            config.cell.clone_from(&before.cell);
        }

        let logged: BTreeSet<_> = logged.iter().map(ToString::to_string).collect();
        let warnings = config.warnings.iter().map(ToString::to_string);
        for warning in warnings.filter(|warning| !logged.contains(warning)) {
            warn!("{warning}");
        }
        self.apply(&before, &config, &cell);
        match config.fallback_cause {
            Some(errors) => Err(rejection(&errors)),
            None => Ok(()),
        }
    }

    /// Passes a new configuration to each part of the node, and logs what has changed. `cell` is
    /// the result of `cell_setup`.
    ///
    /// `with_reloaded` returns the configuration that then runs: settings that need a restart keep
    /// their value.
    fn apply(&self, before: &Config, config: &Config, cell: &Result<Option<CellSetup>, FileError>) {
        let ReloadTargets { engine, callers, edge, stage_keeper: serving, loaded_files } =
            &self.targets;
        callers.replace(&config.principals, &config.api);
        serving.on_reloaded(before.with_reloaded(config));
        if let Ok(cell) = cell {
            engine.cells.configure(cell.as_ref());
        }
        edge.set_limits(&config.edge);
        engine.load().set_memory_percent_max(config.edge.memory_percent_max.0);
        save_definitions(config);
        // This comes last, because `posthorn cluster wait` takes the new digest to mean that the
        // change is live.
        loaded_files.on_applied(before.with_reloaded(config));

        let digest = &config.definitions.digest;
        let Changes { added, removed, changed } =
            Changes::between(&before.definitions.api_digests, &config.definitions.api_digests);
        info!(%digest, ?added, ?removed, ?changed, "serving these definitions");
        warn_of_lost_short_names(before, config);
        let sections = before.sections_that_differ(config);
        if !sections.is_empty() {
            let settings = before.settings_that_differ(config);
            warn!(?sections, ?settings, "changes to these sections take effect after a restart");
        }
    }
}

impl Reload for ConfigReloader {
    fn name(&self) -> &'static str {
        "configuration"
    }

    fn files(&self) -> Vec<PathBuf> {
        self.files.lock().files().cloned().collect()
    }

    fn loaded_fingerprint(&self) -> Fingerprint {
        self.files.lock().clone()
    }

    fn reload(&self) -> ReloadOutcome {
        let already_logged = &[];
        self.reload_with(None, already_logged)
    }

    fn report(&self, outcome: Option<&ReloadOutcome>, reports: &ReloadReports) {
        let metrics = &reports.engine.metrics().reloads;
        let is_invalid = match outcome {
            // There was no reload, so report the state of the configuration in use.
            None => reports.loaded_files.config().fallback_cause.is_some(),
            Some(outcome) => {
                if let Err(rejection) = outcome {
                    reports.loaded_files.on_rejected(&rejection.summary);
                }
                metrics.definitions.at(label_of(outcome)).increment(1);
                outcome.is_err()
            }
        };
        metrics.definitions_invalid.set(if is_invalid { 1.0 } else { 0.0 });
    }
}

/// Warns of each hub whose clients can no longer use the URL without a stage.
fn warn_of_lost_short_names(before: &Config, config: &Config) {
    let later_apis: BTreeMap<_, _> = config.apis.iter().map(|api| (&api.id, api)).collect();
    for api in &before.apis {
        let Some(later) = later_apis.get(&api.id) else { continue };
        if let Some(stage) = api.stage_that_loses_short_name(later) {
            let id = &api.id;
            warn!(
                "the hub `{id}` no longer leads to the stage `{stage}`, whose hub clients need /client/hubs/{id}.{stage}"
            );
        }
    }
}

/// Converts errors of the configuration to the outcome of a rejected reload.
fn rejection(errors: &ConfigErrors) -> ReloadRejection {
    ReloadRejection { error: errors.to_string(), summary: errors.summary(), valid_from_s: None }
}

/// Creates an error at `key` in the node's configuration file.
fn error_in(config: &Config, key: &str, error: &impl ToString) -> ConfigErrors {
    ConfigErrors(vec![ConfigError::new(&config.path, key, error.to_string())])
}

/// Loads the CAs and the client certificate for calls of other cells. Returns `None` without the
/// section `cell`.
pub(crate) fn cell_setup(config: &Config) -> Result<Option<CellSetup>, FileError> {
    let Some(settings) = config.cell.clone() else { return Ok(None) };
    let tls = BackendTls::load(&IntegrationsSettings {
        ca_file: settings.ca_file.clone(),
        cert_file: settings.cert_file.clone(),
        key_file: settings.key_file.clone(),
        ..IntegrationsSettings::default()
    })?;
    Ok(Some(CellSetup { settings, tls, definitions_digest: config.definitions.digest.clone() }))
}

/// Saves the current API definitions, so that the node can start if the files are invalid by then.
pub(crate) fn save_definitions(config: &Config) {
    if let Err(error) = config.keep_definitions() {
        warn!(%error, "cannot save the API definitions: after a restart, this node will lack those whose files are invalid");
    }
}
