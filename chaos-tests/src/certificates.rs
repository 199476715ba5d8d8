//! Certificates for listeners and clients, and a TLS client that verifies them.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore, SupportedProtocolVersion};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::within;

/// Issues certificates.
pub struct Authority {
    certificate: CertificateDer<'static>,
    pem: String,
    issuer: Issuer<'static, KeyPair>,
}

/// A certificate and its key.
pub struct TlsIdentity {
    pub certificate: CertificateDer<'static>,
    pub pem: String,
    key: KeyPair,
}

impl Authority {
    pub fn new() -> Authority {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        // Python requires this usage, and the authority's key identifier in issued certificates.
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        // Without distinct names, OpenSSL takes the issued certificates for self-signed ones.
        params.distinguished_name.push(DnType::CommonName, "authority");
        let key = KeyPair::generate().expect("a key can be generated");
        let certificate = params.self_signed(&key).expect("a certificate can be signed");
        let (pem, certificate) = (certificate.pem(), certificate.der().clone());
        Authority { certificate, pem, issuer: Issuer::new(params, key) }
    }

    /// The authority's certificate.
    pub fn pem(&self) -> &str {
        &self.pem
    }

    pub fn issue(&self, names: &[&str]) -> TlsIdentity {
        self.sign(&params_of(names))
    }

    /// Issues a certificate that expires at this time.
    pub fn issue_until(&self, names: &[&str], until: SystemTime) -> TlsIdentity {
        let mut params = params_of(names);
        params.not_after = until.into();
        self.sign(&params)
    }

    /// Issues a certificate that becomes valid at this time.
    pub fn issue_from(&self, names: &[&str], from: SystemTime) -> TlsIdentity {
        let mut params = params_of(names);
        params.not_before = from.into();
        self.sign(&params)
    }

    fn sign(&self, params: &CertificateParams) -> TlsIdentity {
        let key = KeyPair::generate().expect("a key can be generated");
        let certificate =
            params.signed_by(&key, &self.issuer).expect("the certificate can be signed");
        TlsIdentity { certificate: certificate.der().clone(), pem: certificate.pem(), key }
    }

    /// The TLS configuration of a client that trusts this authority.
    pub fn client(&self, versions: &[&'static SupportedProtocolVersion]) -> ClientConfig {
        let mut roots = RootCertStore::empty();
        roots.add(self.certificate.clone()).expect("the certificate is valid");
        let mut config = ClientConfig::builder_with_provider(posthorn_tls::provider())
            .with_protocol_versions(versions)
            .expect("the provider supports both versions")
            .with_root_certificates(roots)
            .with_no_client_auth();
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        config
    }
}

impl Default for Authority {
    fn default() -> Authority {
        Authority::new()
    }
}

impl TlsIdentity {
    /// Writes the files `{stem}.pem` and `{stem}.key`.
    pub fn write(&self, folder: &Path, stem: &str) {
        for (ending, text) in [("pem", &self.pem), ("key", &self.key.serialize_pem())] {
            let file = folder.join(format!("{stem}.{ending}"));
            std::fs::write(file, text).expect("the certificate can be written");
        }
    }
}

fn params_of(names: &[&str]) -> CertificateParams {
    let names: Vec<_> = names.iter().map(|name| (*name).to_owned()).collect();
    let mut params = CertificateParams::new(names).expect("the names are valid");
    params.use_authority_key_identifier_extension = true;
    params
}

/// Opens a TLS connection for the server name.
pub async fn dial(
    address: SocketAddr,
    name: &str,
    client: ClientConfig,
) -> std::io::Result<TlsStream<TcpStream>> {
    let name = ServerName::try_from(name.to_owned()).expect("the name is valid");
    let stream = TcpStream::connect(address).await?;
    let connected = TlsConnector::from(Arc::new(client)).connect(name, stream);
    within("a TLS handshake", connected).await
}
