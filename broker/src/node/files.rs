//! Loads the certificates and keys that a node's settings name.

use std::path::Path;
use std::sync::Arc;

use posthorn_config::Config;
use posthorn_config::node::tls::TlsSettings;
use posthorn_engine::cells::CellSetup;
use posthorn_fabric::{self as fabric, FabricError, TlsFiles};
use posthorn_tls::{
    BackendTls, FileError, ServerTls, check_period, first_expiry, public_roots, read_chain,
    read_roots,
};
use rustls::RootCertStore;

use crate::node::{Node, NodeError};
use crate::reload::{ListenerTls, WatchedFiles, cell_setup, expiry_warning};

/// A warning about a certificate that expires soon or is not valid yet, or whose file is not on
/// this machine.
pub struct CertificateWarning {
    pub section: &'static str,
    /// The text of the warning.
    pub rule: String,
}

impl Node {
    /// Validates certificates and keys, without starting the node.
    ///
    /// An expired certificate for clients or backends is an error here, because a running node
    /// rejects it in a reload. A node would still start with it, because its other work does not
    /// need that certificate.
    pub fn check(config: &Config) -> Result<Vec<CertificateWarning>, NodeError> {
        // The loaders below also register their files for reloads, which a check does not need.
        let mut unused_watches = Vec::new();
        let mut warnings = Vec::new();
        for (section, tls, protocols) in [
            ("edge.tls", &config.edge.tls, posthorn_edge::PROTOCOLS),
            ("api.tls", &config.api.tls, posthorn_api::PROTOCOLS),
        ] {
            let Some(tls) = tls else { continue };
            listener_tls(section, tls, protocols, &mut unused_watches)?;
            for pair in tls.certificates() {
                warnings.extend(check_certificate(section, &pair.cert_file)?);
            }
        }

        collector_roots(config)?;
        backend_tls(config, &mut unused_watches)?;
        if let Some(file) = &config.integrations.cert_file {
            warnings.extend(check_certificate("integrations", file)?);
        }
        load_cell(config)?;
        if let Some(file) = config.cell.as_ref().and_then(|cell| cell.cert_file.as_ref()) {
            warnings.extend(check_certificate("cell", file)?);
        }

        let files = fabric_files(config);
        match files.check(&config.cluster.name, config.node.id) {
            Ok(()) => {
                for file in [&files.cert_file, &files.ca_file] {
                    warnings.extend(warn_of_expiry("fabric", file));
                }
            }
            Err(fabric::TlsError::File(FileError::Unreadable { file, error })) => {
                let file = file.display();
                let rule = format!("{file}: {error}: the node does not start without this file");
                warnings.push(CertificateWarning { section: "fabric", rule });
            }
            Err(error) => return Err(NodeError::Fabric(FabricError::from(error))),
        }
        Ok(warnings)
    }
}

/// Checks a certificate's period of validity. Returns a warning if it expires soon or is not valid
/// yet.
fn check_certificate(
    section: &'static str,
    file: &Path,
) -> Result<Option<CertificateWarning>, NodeError> {
    match read_chain(file).and_then(|chain| check_period(file, &chain)) {
        Ok(()) => Ok(warn_of_expiry(section, file)),
        // This is not an error, because a running node loads the certificate once it is valid.
        Err(early @ FileError::NotValidYet { .. }) => {
            Ok(Some(CertificateWarning { section, rule: early.to_string() }))
        }
        Err(error) => Err(NodeError::Tls { key: section, error: error.into() }),
    }
}

fn warn_of_expiry(section: &'static str, file: &Path) -> Option<CertificateWarning> {
    let warning = expiry_warning(first_expiry(&read_chain(file).ok()?))?;
    Some(CertificateWarning { section, rule: format!("{}: {warning}", file.display()) })
}

/// Loads the TLS settings of a listener, and has them reloaded when their files change.
pub(super) fn listener_tls(
    section: &'static str,
    settings: &TlsSettings,
    protocols: &'static [&'static str],
    watched: &mut Vec<WatchedFiles>,
) -> Result<Arc<ServerTls>, NodeError> {
    let tls = ServerTls::load(settings, protocols)
        .map_err(|error| NodeError::Tls { key: section, error })?;
    watched.push(WatchedFiles::new(Arc::new(ListenerTls::new(section, tls.clone()))));
    Ok(tls)
}

/// Loads the CAs and the client certificate for calls of backends, and has them reloaded when their
/// files change.
pub(super) fn backend_tls(
    config: &Config,
    watched: &mut Vec<WatchedFiles>,
) -> Result<Arc<BackendTls>, NodeError> {
    let tls = BackendTls::load(&config.integrations);
    let tls = tls.map_err(|error| NodeError::Tls { key: "integrations", error: error.into() })?;
    if !tls.files().is_empty() {
        watched.push(WatchedFiles::new(tls.clone()));
    }
    Ok(tls)
}

/// Loads the TLS settings for calls of other *cells* (linked clusters). Returns `None` without the
/// section `cell`.
pub(super) fn load_cell(config: &Config) -> Result<Option<CellSetup>, NodeError> {
    cell_setup(config).map_err(|error| NodeError::Tls { key: "cell", error: error.into() })
}

/// Returns the authorities that may sign the certificate of the collector for traces, or `None` if
/// there is no collector.
pub(super) fn collector_roots(config: &Config) -> Result<Option<RootCertStore>, NodeError> {
    let Some(tracing) = &config.tracing else { return Ok(None) };
    let roots = tracing.ca_file.as_deref().map_or_else(|| Ok(public_roots()), read_roots);
    roots.map(Some).map_err(|error| NodeError::Tls { key: "tracing.ca_file", error: error.into() })
}

/// Returns the certificate files of the *fabric*, which connects the nodes.
pub(super) fn fabric_files(config: &Config) -> TlsFiles {
    let settings = &config.fabric;
    TlsFiles {
        ca_file: settings.ca_file.clone(),
        cert_file: settings.cert_file.clone(),
        key_file: settings.key_file.clone(),
        crl_file: settings.crl_file.clone(),
    }
}
