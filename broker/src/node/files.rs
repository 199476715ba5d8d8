//! Loads the certificates and keys that a node's settings name.

use std::sync::Arc;

use posthorn_api as api;
use posthorn_config::Config;
use posthorn_config::tls::TlsSettings;
use posthorn_edge as edge;
use posthorn_fabric::{self as fabric, FabricError, TlsFiles};
use posthorn_runtime::tls::{BackendTls, FileError, ServerTls, public_roots, read_roots};
use rustls::RootCertStore;

use crate::node::{Node, NodeError};
use crate::reload::{ListenerTls, Watched};

impl Node {
    /// Validates certificates and keys, without starting the node. Returns a warning if the node's own are not on this machine.
    pub fn check(config: &Config) -> Result<Option<String>, NodeError> {
        for (key, tls, protocols) in [
            ("edge.tls", &config.edge.tls, edge::PROTOCOLS),
            ("api.tls", &config.api.tls, api::PROTOCOLS),
        ] {
            if let Some(tls) = tls {
                listener_tls(key, tls, protocols, &mut Vec::new())?;
            }
        }
        collector_roots(config)?;
        backend_tls(config, &mut Vec::new())?;
        match fabric_files(config).check(&config.cluster.name, config.node.id) {
            Ok(()) => Ok(None),
            Err(fabric::TlsError::File(FileError::Unreadable { file, error })) => {
                let file = file.display();
                Ok(Some(format!("{file}: {error}: the node does not start without this file")))
            }
            Err(error) => Err(NodeError::Fabric(FabricError::from(error))),
        }
    }
}

/// Loads the TLS settings of a listener, and has them reloaded when their files change.
pub(super) fn listener_tls(
    section: &'static str,
    settings: &TlsSettings,
    protocols: &'static [&'static str],
    watched: &mut Vec<Watched>,
) -> Result<Arc<ServerTls>, NodeError> {
    let tls = ServerTls::load(settings, protocols)
        .map_err(|error| NodeError::Tls { key: section, error })?;
    watched.push(Watched::new(Arc::new(ListenerTls { section, tls: tls.clone() })));
    Ok(tls)
}

/// Loads what the node trusts and shows when it calls backends, and has its certificate reloaded when the files change.
pub(super) fn backend_tls(
    config: &Config,
    watched: &mut Vec<Watched>,
) -> Result<Arc<BackendTls>, NodeError> {
    let tls = BackendTls::load(&config.integrations);
    let tls = tls.map_err(|error| NodeError::Tls { key: "integrations", error: error.into() })?;
    if config.integrations.cert_file.is_some() {
        watched.push(Watched::new(tls.clone()));
    }
    Ok(tls)
}

/// The authorities that may sign the collector's certificate. None if there is no collector.
pub(super) fn collector_roots(config: &Config) -> Result<Option<RootCertStore>, NodeError> {
    let Some(tracing) = &config.tracing else { return Ok(None) };
    let roots = tracing.ca_file.as_deref().map_or_else(|| Ok(public_roots()), read_roots);
    roots.map(Some).map_err(|error| NodeError::Tls { key: "tracing.ca_file", error: error.into() })
}

pub(super) fn fabric_files(config: &Config) -> TlsFiles {
    let written = &config.fabric;
    TlsFiles {
        ca_file: written.ca_file.clone(),
        cert_file: written.cert_file.clone(),
        key_file: written.key_file.clone(),
        crl_file: written.crl_file.clone(),
    }
}
