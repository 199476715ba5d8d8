//! The configuration and the certificates that this node uses, and why it rejects newer files.
//! Reloads write this, and operators read it.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use posthorn_base::clock::epoch_ms;
use posthorn_config::Config;
use posthorn_proto::v1::{CertificateStatus, NodeStatus};
use posthorn_telemetry::show_digests;

/// The files that this node has loaded, and its errors about newer ones. These errors must not
/// quote secrets.
pub struct LoadedFiles {
    loaded: Mutex<LoadedConfig>,
    /// The state of the certificates, by their section of the settings.
    certificates: Mutex<BTreeMap<&'static str, CertificateStatus>>,
}

/// The configuration in effect, and when it was loaded.
#[derive(Clone)]
struct LoadedConfig {
    config: Arc<Config>,
    at_ms: u64,
    /// Why the node rejects its current files. Empty if it does not.
    error: String,
}

impl LoadedFiles {
    pub fn new(config: Config) -> Arc<LoadedFiles> {
        let loaded = Mutex::new(LoadedConfig::new(config));
        Arc::new(LoadedFiles { loaded, certificates: Mutex::default() })
    }

    /// The configuration in effect. It lacks the changes that need a restart.
    pub fn config(&self) -> Arc<Config> {
        self.loaded.lock().config.clone()
    }

    /// Records a configuration that a reload has applied.
    pub fn on_applied(&self, config: Config) {
        *self.loaded.lock() = LoadedConfig::new(config);
    }

    /// Records why a reload has rejected the files.
    pub fn on_rejected(&self, error: &str) {
        error.clone_into(&mut self.loaded.lock().error);
    }

    /// Records the state of the certificates in one section of the settings. `expires_at_s` is when
    /// the certificates in use expire. `error` says why the current files were rejected.
    pub fn on_certificates(
        &self,
        section: &'static str,
        expires_at_s: Option<u64>,
        error: Option<&str>,
    ) {
        let status = CertificateStatus {
            section: section.to_owned(),
            expires_at_s: expires_at_s.unwrap_or_default().cast_signed(),
            error: error.unwrap_or_default().to_owned(),
        };
        self.certificates.lock().insert(section, status);
    }

    /// Returns a status in which only the fields about definitions and certificates are set.
    pub(super) fn status(&self) -> NodeStatus {
        let LoadedConfig { config, at_ms, error } = self.loaded.lock().clone();
        NodeStatus {
            definitions_digest: config.definitions.digest.clone(),
            definitions_loaded_at_ms: at_ms.cast_signed(),
            definitions_error: error,
            api_digests: config.definitions.api_digests.clone(),
            defining_files: config.verdicts.owners.clone(),
            outdated_api_ids: config.verdicts.outdated_apis.clone(),
            certificates: self.certificates.lock().values().cloned().collect(),
            ..NodeStatus::default()
        }
    }
}

impl LoadedConfig {
    fn new(config: Config) -> LoadedConfig {
        show_digests(&config.definitions.digest, &config.definitions.api_digests);
        let error = config.fallback_cause.as_ref().map(|errors| errors.summary());
        LoadedConfig {
            config: Arc::new(config),
            at_ms: epoch_ms(),
            error: error.unwrap_or_default(),
        }
    }
}
