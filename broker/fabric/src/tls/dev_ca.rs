//! A certificate authority in memory, for development and tests. Its key is not stored: to add a
//! node, create a new authority. `Authority`, which does store its key, also signs through this
//! type.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use posthorn_tls::FileError;
use posthorn_types::ids::{ClusterName, NodeId};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};

use crate::tls::TlsFiles;

/// The file mode of a key. Only the owner can read it, because anyone who has it can impersonate
/// the node.
const KEY_MODE: u32 = 0o600;

/// An authority in memory that issues the certificates of one cluster's nodes.
pub struct DevAuthority {
    cluster: ClusterName,
    certificate: String,
    issuer: Issuer<'static, KeyPair>,
}

/// The certificate and key of a node or a listener, in PEM.
pub struct NodeCertificate {
    pub certificate: String,
    pub key: String,
}

/// Why an authority cannot be opened, or cannot issue or revoke a certificate.
#[derive(Debug, thiserror::Error)]
pub enum DevAuthorityError {
    #[error(transparent)]
    Certificate(#[from] rcgen::Error),
    #[error("{}: {error}", file.display())]
    Unwritable { file: PathBuf, error: io::Error },
    #[error("{}: {error}", file.display())]
    Unreadable { file: PathBuf, error: io::Error },
    #[error("{}: {error}", file.display())]
    NotAKey { file: PathBuf, error: rcgen::Error },
    #[error("{}: {error}", file.display())]
    NotARecord { file: PathBuf, error: serde_json::Error },
    #[error("cannot read random numbers from the system: {0}")]
    Random(#[from] getrandom::Error),
    #[error("node {0} has no valid certificate of this authority: there is nothing to revoke")]
    NothingToRevoke(NodeId),
    #[error(transparent)]
    NotAnIdentity(#[from] FileError),
    #[error("{}: not the certificate of cluster {cluster} for the key {}", file.display(), key_file.display())]
    NotOfKey { file: PathBuf, key_file: PathBuf, cluster: ClusterName },
}

impl DevAuthority {
    /// Creates an authority with a new key.
    pub fn new(cluster: &ClusterName) -> Result<DevAuthority, DevAuthorityError> {
        let params = DevAuthority::params(cluster);
        let key = KeyPair::generate()?;
        let certificate = params.self_signed(&key)?.pem();
        Ok(DevAuthority::from_parts(cluster, certificate, params, key))
    }

    /// Creates an authority from an existing certificate and key. `params` are those of the
    /// certificate.
    pub(crate) fn from_parts(
        cluster: &ClusterName,
        certificate: String,
        params: CertificateParams,
        key: KeyPair,
    ) -> DevAuthority {
        DevAuthority { cluster: cluster.clone(), certificate, issuer: Issuer::new(params, key) }
    }

    /// Returns the contents of the authority's certificate, except its validity period.
    pub(crate) fn params(cluster: &ClusterName) -> CertificateParams {
        let mut params = CertificateParams::default();
        let subject = format!("Posthorn authority of {cluster}");
        params.distinguished_name.push(DnType::CommonName, subject);
        // This authority cannot have intermediate authorities below it.
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params
    }

    /// Returns the authority's certificate, in PEM.
    pub fn certificate(&self) -> &str {
        &self.certificate
    }

    pub(crate) fn issuer(&self) -> &Issuer<'static, KeyPair> {
        &self.issuer
    }

    /// Issues a certificate with a new key for a node.
    pub fn node(&self, node: NodeId) -> Result<NodeCertificate, DevAuthorityError> {
        self.sign(self.node_params(node)?)
    }

    /// Returns the contents of a node's certificate, which has the node's DNS name.
    pub(crate) fn node_params(&self, node: NodeId) -> Result<CertificateParams, DevAuthorityError> {
        let name = self.cluster.node_name(node);
        let mut params = CertificateParams::new(vec![name.clone()])?;
        params.distinguished_name.push(DnType::CommonName, name);
        Ok(params)
    }

    /// Writes the authority's certificate and a node's certificate and key to the directory.
    /// Creates the directory if it is missing, and replaces existing files.
    pub fn write(&self, directory: &Path, node: NodeId) -> Result<TlsFiles, DevAuthorityError> {
        self.write_identity(directory, node, &self.node(node)?)
    }

    /// Issues the certificate of a listener with these host names and IP addresses.
    pub fn listener(&self, names: Vec<String>) -> Result<NodeCertificate, DevAuthorityError> {
        self.sign(CertificateParams::new(names)?)
    }

    /// Writes the certificate and key of a listener with these host names and IP addresses to the
    /// directory.
    pub fn write_listener(
        &self,
        directory: &Path,
        names: Vec<String>,
    ) -> Result<(), DevAuthorityError> {
        let NodeCertificate { certificate, key } = self.listener(names)?;
        write_file(&directory.join("edge.pem"), &certificate)?;
        write_key(&directory.join("edge.key"), &key)
    }

    /// Writes the authority's certificate and a node's certificate and key to the directory, and
    /// returns their paths.
    pub(crate) fn write_identity(
        &self,
        directory: &Path,
        node: NodeId,
        tls_identity: &NodeCertificate,
    ) -> Result<TlsFiles, DevAuthorityError> {
        let NodeCertificate { certificate, key } = tls_identity;
        let files = TlsFiles {
            ca_file: directory.join("ca.pem"),
            cert_file: directory.join(format!("node-{node}.pem")),
            key_file: directory.join(format!("node-{node}.key")),
            crl_file: None,
        };

        fs::create_dir_all(directory).map_err(|error| unwritable(directory, error))?;
        write_file(&files.ca_file, &self.certificate)?;
        write_file(&files.cert_file, certificate)?;
        write_key(&files.key_file, key)?;
        Ok(files)
    }

    /// Generates a key, and signs a certificate for it with these contents. Unless they name its
    /// purposes, it is for a node, which is both a client and a server.
    pub(crate) fn sign(
        &self,
        mut params: CertificateParams,
    ) -> Result<NodeCertificate, DevAuthorityError> {
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        if params.extended_key_usages.is_empty() {
            params.extended_key_usages =
                vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        }
        let key = KeyPair::generate()?;
        let certificate = params.signed_by(&key, &self.issuer)?.pem();
        Ok(NodeCertificate { certificate, key: key.serialize_pem() })
    }
}

/// Writes a key to a new file, which replaces any old one. Sets the mode when creating the file, so
/// that others can never read the key.
pub(crate) fn write_key(path: &Path, key: &str) -> Result<(), DevAuthorityError> {
    let failed = |error| unwritable(path, error);
    if let Err(error) = fs::remove_file(path)
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(failed(error));
    }
    let file = OpenOptions::new().write(true).create_new(true).mode(KEY_MODE).open(path);
    let mut file = file.map_err(failed)?;
    file.write_all(key.as_bytes()).and_then(|()| file.sync_all()).map_err(failed)
}

/// Writes a file that is not secret, such as a certificate.
pub(crate) fn write_file(path: &Path, text: &str) -> Result<(), DevAuthorityError> {
    fs::write(path, text).map_err(|error| unwritable(path, error))
}

pub(crate) fn unwritable(file: &Path, error: io::Error) -> DevAuthorityError {
    DevAuthorityError::Unwritable { file: file.to_owned(), error }
}
