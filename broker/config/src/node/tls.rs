//! TLS settings of a listener.

use std::path::{Path, PathBuf};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::parsing::blanks::Blank;

/// TLS of a listener. All files are PEM, relative to the configuration, and are reloaded when they
/// change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TlsSettings {
    /// The certificate, followed by the intermediate certificates.
    pub cert_file: PathBuf,
    /// The certificate's private key.
    pub key_file: PathBuf,
    /// Certificates for other names. A client gets the one that matches the requested name (SNI),
    /// or else the one above.
    #[serde(default)]
    pub more_certificates: Vec<CertificateFiles>,
    /// Client certificates. Without this section, clients are not asked for one.
    #[schemars(extend("x-blank" = Blank::Unsafe("no one would need a certificate")))]
    pub clients: Option<ClientTrust>,
}

/// A certificate and its private key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CertificateFiles {
    /// The certificate, followed by the intermediate certificates.
    pub cert_file: PathBuf,
    /// The certificate's private key.
    pub key_file: PathBuf,
}

/// Verification of client certificates (mutual TLS).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ClientTrust {
    /// The certificate authorities that sign client certificates.
    pub ca_file: PathBuf,
    /// Whether clients must have a certificate.
    #[serde(default)]
    pub certificate: ClientCertificate,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ClientCertificate {
    /// Clients without a certificate are rejected.
    #[default]
    Required,
    /// Clients without a certificate are accepted. Clients with an invalid one are rejected.
    Optional,
}

impl TlsSettings {
    /// The pairs of certificate and key, the default one first.
    pub fn certificates(&self) -> Vec<CertificateFiles> {
        let default =
            CertificateFiles { cert_file: self.cert_file.clone(), key_file: self.key_file.clone() };
        let mut certificates = vec![default];
        certificates.extend(self.more_certificates.iter().cloned());
        certificates
    }

    /// Returns the paths of all certificates, keys and CAs.
    pub fn files(&self) -> Vec<PathBuf> {
        let certificates = self.certificates();
        let pairs = certificates.into_iter().flat_map(|pair| [pair.cert_file, pair.key_file]);
        pairs.chain(self.clients.iter().map(|clients| clients.ca_file.clone())).collect()
    }

    /// Resolves relative paths against the configuration's folder.
    pub(crate) fn resolve_paths(mut self, folder: &Path) -> TlsSettings {
        let mut files = vec![&mut self.cert_file, &mut self.key_file];
        for CertificateFiles { cert_file, key_file } in &mut self.more_certificates {
            files.extend([cert_file, key_file]);
        }
        files.extend(self.clients.as_mut().map(|clients| &mut clients.ca_file));
        for file in files {
            *file = folder.join(&*file);
        }
        self
    }
}
