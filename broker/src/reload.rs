//! Reloads the configuration and certificates when their files change, or on SIGHUP. If anything in them is invalid,
//! the previous version stays in use.
//!
//! Files are polled. Kubernetes replaces them by changing a symbolic link two directories up, which a watch on the file
//! does not notice.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use posthorn_config::Config;
use posthorn_engine::gateway::Gateway;
use posthorn_fabric::Fabric;
use posthorn_routing::auth::callers::Callers;
use posthorn_routing::stages::{ReloadState, Stages};
use posthorn_runtime::telemetry::{Metrics, ReloadMetrics, Reloaded};
use posthorn_runtime::tls::{BackendTls, ServerTls};
use ring::digest;
use tokio::sync::watch;
use tracing::{error, info, warn};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Something built from files that can be reloaded.
pub(crate) trait Reload: Send + Sync + 'static {
    /// The name in log messages.
    fn name(&self) -> &'static str;
    /// All files that it is built from.
    fn files(&self) -> Vec<PathBuf>;
    /// If the files are invalid, nothing changes.
    fn reload(&self) -> Result<(), String>;
    /// Updates the metrics: the outcome of a reload, if there was one, and when the certificates in use expire.
    fn report(&self, outcome: Option<Reloaded>, metrics: &ReloadMetrics);
}

/// The API definitions and the settings that are reloaded with them.
pub(crate) struct Definitions {
    /// The configuration with which the node was started.
    started: Config,
    gateway: Arc<Gateway>,
    callers: Arc<Callers>,
    reload_state: ReloadState,
    metrics: Arc<Metrics>,
    /// The files read by the last reload, even if that failed.
    files: Mutex<BTreeSet<PathBuf>>,
}

impl Definitions {
    pub(crate) fn new(
        config: &Config,
        gateway: Arc<Gateway>,
        callers: Arc<Callers>,
        reload_state: ReloadState,
        metrics: Arc<Metrics>,
    ) -> Definitions {
        let files = Mutex::new(config.files.clone());
        Definitions { started: config.clone(), gateway, callers, reload_state, metrics, files }
    }
}

impl Reload for Definitions {
    fn name(&self) -> &'static str {
        "configuration"
    }

    fn files(&self) -> Vec<PathBuf> {
        self.files.lock().iter().cloned().collect()
    }

    fn reload(&self) -> Result<(), String> {
        let (config, files) = Config::load_noting_files(&self.started.path);
        *self.files.lock() = files;
        let config = config.map_err(|error| error.to_string())?;
        for warning in &config.warnings {
            warn!("{warning}");
        }
        self.callers.replace(&config.principals, &config.api);
        self.gateway.set_stages(Stages::new(&config, &self.reload_state, &self.metrics));
        keep_definitions(&config);
        let sections = self.started.sections_that_differ(&config);
        if !sections.is_empty() {
            warn!(?sections, "changes to these sections take effect after a restart");
        }
        Ok(())
    }

    fn report(&self, outcome: Option<Reloaded>, metrics: &ReloadMetrics) {
        let is_invalid = match outcome {
            None => self.started.fallback_cause.is_some(),
            Some(outcome) => {
                metrics.definitions.at(outcome).increment(1);
                outcome == Reloaded::Refused
            }
        };
        metrics.definitions_invalid.set(f64::from(u8::from(is_invalid)));
    }
}

/// Saves the current API definitions, so that the node can start if the files are invalid by then.
pub(crate) fn keep_definitions(config: &Config) {
    if let Err(error) = config.keep_definitions() {
        warn!(%error, "cannot save the API definitions: this node will not start if their files become invalid");
    }
}

/// The certificates of a listener.
pub(crate) struct ListenerTls {
    /// The section of the configuration, such as `edge.tls`.
    pub(crate) section: &'static str,
    pub(crate) tls: Arc<ServerTls>,
}

impl Reload for ListenerTls {
    fn name(&self) -> &'static str {
        self.section
    }

    fn files(&self) -> Vec<PathBuf> {
        self.tls.files()
    }

    fn reload(&self) -> Result<(), String> {
        self.tls.reload().map_err(|error| error.to_string())
    }

    fn report(&self, outcome: Option<Reloaded>, metrics: &ReloadMetrics) {
        metrics.on_certificates(self.section, outcome, self.tls.expires_at_s());
    }
}

impl Reload for BackendTls {
    fn name(&self) -> &'static str {
        "integrations"
    }

    fn files(&self) -> Vec<PathBuf> {
        BackendTls::files(self)
    }

    fn reload(&self) -> Result<(), String> {
        BackendTls::reload(self).map_err(|error| error.to_string())
    }

    fn report(&self, outcome: Option<Reloaded>, metrics: &ReloadMetrics) {
        metrics.on_certificates("integrations", outcome, self.expires_at_s());
    }
}

impl Reload for Fabric {
    fn name(&self) -> &'static str {
        "fabric"
    }

    fn files(&self) -> Vec<PathBuf> {
        self.certificate_files()
    }

    fn reload(&self) -> Result<(), String> {
        Fabric::reload(self).map_err(|error| error.to_string())
    }

    fn report(&self, outcome: Option<Reloaded>, metrics: &ReloadMetrics) {
        metrics.on_certificates("fabric", outcome, self.certificates_expire_at_s());
    }
}

/// Maximum number of bytes of a file that are compared.
const FILE_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// A digest of each file's content, or `None` if the file cannot be read.
type Fingerprint = Vec<Option<Vec<u8>>>;

/// Something that is reloaded when its files change.
pub(crate) struct Watched {
    reload: Arc<dyn Reload>,
    /// The files' fingerprint at the last reload.
    seen: Fingerprint,
}

impl Watched {
    /// Call this directly after loading. It reads files, and may block for a moment.
    pub(crate) fn new(reload: Arc<dyn Reload>) -> Watched {
        let seen = fingerprint(&reload.files());
        Watched { reload, seen }
    }

    /// Reloads whenever the files change. Never returns. `hangups` changes with each SIGHUP.
    pub(crate) async fn keep_fresh(
        mut self,
        mut hangups: watch::Receiver<()>,
        metrics: Arc<Metrics>,
    ) {
        let mut last = self.seen.clone();
        self.reload.report(None, &metrics.reloads);
        loop {
            let is_asked = tokio::select! {
                Ok(()) = hangups.changed() => true,
                () = tokio::time::sleep(CHECK_INTERVAL) => false,
            };
            let reload = self.reload.clone();
            let seen = self.seen.clone();
            let looked = tokio::task::spawn_blocking(move || look(&*reload, seen, &last, is_asked));
            // The task does not panic, so an error means that the runtime is stopping.
            let Ok(Looked { seen, now, outcome }) = looked.await else { return };
            (self.seen, last) = (seen, now);
            if outcome.is_some() {
                self.reload.report(outcome, &metrics.reloads);
            }
        }
    }
}

struct Looked {
    seen: Fingerprint,
    now: Fingerprint,
    outcome: Option<Reloaded>,
}

fn look(reload: &dyn Reload, seen: Fingerprint, last: &Fingerprint, is_asked: bool) -> Looked {
    let files = reload.files();
    let now = fingerprint(&files);
    // Wait until the files no longer change: several may be written one after the other.
    let has_settled = now == *last;
    if !is_asked && (!has_settled || now == seen) {
        return Looked { seen, now, outcome: None };
    }
    let name = reload.name();
    let outcome = match reload.reload() {
        Ok(()) => {
            info!(name, "reloaded");
            Reloaded::Applied
        }
        Err(error) => {
            error!(name, error, "reload failed; keeping the previous configuration");
            Reloaded::Refused
        }
    };
    // The new content may refer to other files.
    let named = reload.files();
    let seen = if named == files { now } else { fingerprint(&named) };
    Looked { now: seen.clone(), seen, outcome: Some(outcome) }
}

fn fingerprint(files: &[PathBuf]) -> Fingerprint {
    let digest_of = |file: &PathBuf| {
        let mut content = Vec::new();
        File::open(file).ok()?.take(FILE_BYTES_MAX).read_to_end(&mut content).ok()?;
        Some(digest::digest(&digest::SHA256, &content).as_ref().to_vec())
    };
    files.iter().map(digest_of).collect()
}
