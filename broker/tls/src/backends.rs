//! TLS to backends: the authorities that a node trusts, and the certificate that it shows.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use arc_swap::{ArcSwap, ArcSwapOption};
use posthorn_config::node::egress::IntegrationsSettings;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{
    ResolvesClientCert, Resumption, verify_server_cert_signed_by_trust_anchor, verify_server_name,
};
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use tracing::warn;

use crate::crypto::classical_provider;
use crate::files::{FileError, check_replacement, first_expiry, read_chain, read_key, read_roots};
use crate::self_signed::accept_trusted_authority;

/// The TLS state for connections to backends: the trusted authorities, and the node's client
/// certificate. Both can be reloaded. By default, it trusts no authority and has no certificate.
#[derive(Debug)]
pub struct BackendTls {
    /// The authorities that are read only at the start.
    public_roots: RootCertStore,
    /// The file with further authorities, if one is configured.
    ca_file: Option<PathBuf>,
    /// The public authorities, and those of `ca_file`.
    roots: ArcSwap<RootCertStore>,
    algorithms: WebPkiSupportedAlgorithms,
    /// The files of the client certificate and of its key.
    certificate_files: Option<(PathBuf, PathBuf)>,
    /// The client certificate, if one is configured.
    certificate: ArcSwapOption<CertifiedKey>,
}

impl BackendTls {
    /// Loads the public authorities, and the files that the settings name.
    pub fn load(settings: &IntegrationsSettings) -> Result<Arc<BackendTls>, FileError> {
        let mut public_roots = public_roots();
        public_roots.extend(roots_in_variable("AWS_CA_BUNDLE").roots);
        let ca_file = settings.ca_file.clone();
        let files = settings.cert_file.clone().zip(settings.key_file.clone());
        let tls =
            BackendTls { public_roots, ca_file, certificate_files: files, ..BackendTls::default() };
        tls.reload()?;
        Ok(Arc::new(tls))
    }

    /// Returns a state that trusts only these authorities, and has no certificate. The command line
    /// and the export of traces use it, so that they verify servers by the same rules as calls to
    /// backends.
    pub fn trusting(roots: RootCertStore) -> Arc<BackendTls> {
        let public_roots = roots.clone();
        let roots = ArcSwap::from_pointee(roots);
        Arc::new(BackendTls { public_roots, roots, ..BackendTls::default() })
    }

    /// Returns a rustls configuration that always uses the latest authorities and certificate.
    ///
    /// It offers no post-quantum key exchange. That would spread the first message over two
    /// packets, and some firewalls that filter by server name drop such connections.
    pub fn client_config(self: &Arc<BackendTls>) -> ClientConfig {
        self.client_config_with(Arc::new(classical_provider()))
    }

    /// Like [`BackendTls::client_config`], but prefers the post-quantum key exchange. It is for
    /// connections to nodes.
    pub fn post_quantum_client_config(self: &Arc<BackendTls>) -> ClientConfig {
        self.client_config_with(crate::provider())
    }

    fn client_config_with(self: &Arc<BackendTls>, provider: Arc<CryptoProvider>) -> ClientConfig {
        let mut config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("the provider supports the default versions")
            .dangerous()
            .with_custom_certificate_verifier(self.clone())
            .with_client_cert_resolver(self.clone());
        if !self.files().is_empty() {
            // Disable resumption, because a resumed session would keep the certificates from before
            // a reload.
            config.resumption = Resumption::disabled();
        }
        config
    }

    /// Returns the files that [`BackendTls::reload`] reads.
    pub fn files(&self) -> Vec<PathBuf> {
        let certificate_files =
            self.certificate_files.clone().into_iter().flat_map(<[PathBuf; 2]>::from);
        certificate_files.chain(self.ca_file.clone()).collect()
    }

    /// Reads the authorities and the certificate for new connections. If a file is invalid, nothing
    /// changes.
    pub fn reload(&self) -> Result<(), FileError> {
        let mut roots = self.public_roots.clone();
        if let Some(file) = &self.ca_file {
            roots.extend(read_roots(file)?.roots);
        }
        self.reload_certificate()?;
        self.roots.store(Arc::new(roots));
        Ok(())
    }

    /// Reads the client certificate, if one is configured. Fails if the new certificate is outside
    /// its validity period while the old one is still valid.
    fn reload_certificate(&self) -> Result<(), FileError> {
        let Some((cert_file, key_file)) = &self.certificate_files else { return Ok(()) };
        let chain = read_chain(cert_file)?;
        let key = read_key(key_file)?;
        let new = CertifiedKey::from_der(chain, key, &crate::provider())
            .map_err(|error| FileError::Unusable { file: key_file.clone(), error })?;

        if let Some(old) = self.certificate.load_full() {
            check_replacement(cert_file, &old, &new)?;
        }
        self.certificate.store(Some(Arc::new(new)));
        Ok(())
    }

    /// Returns when the client certificate expires, in seconds since 1970.
    pub fn expires_at_s(&self) -> Option<u64> {
        first_expiry(&self.certificate.load_full()?.cert)
    }
}

impl Default for BackendTls {
    fn default() -> BackendTls {
        BackendTls {
            public_roots: RootCertStore::empty(),
            ca_file: None,
            roots: ArcSwap::from_pointee(RootCertStore::empty()),
            algorithms: crate::provider().signature_verification_algorithms,
            certificate_files: None,
            certificate: ArcSwapOption::empty(),
        }
    }
}

/// Makes the same checks as rustls's own verifier, which is not used because its authorities cannot
/// be replaced. It also accepts a self-signed certificate that is trusted.
impl ServerCertVerifier for BackendTls {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        addressed: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let parsed = ParsedCertificate::try_from(certificate)?;
        let roots = self.roots.load_full();
        verify_server_cert_signed_by_trust_anchor(
            &parsed,
            &roots,
            intermediates,
            now,
            self.algorithms.all,
        )
        .or_else(|error| accept_trusted_authority(certificate, &roots, error))?;
        verify_server_name(&parsed, addressed)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

impl ResolvesClientCert for BackendTls {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.certificate.load_full()
    }

    fn has_certs(&self) -> bool {
        self.certificate_files.is_some()
    }
}

/// Returns the public authorities. These are Mozilla's, which are built in for container images
/// that have none, and those of the system or of `SSL_CERT_FILE` and `SSL_CERT_DIR`.
pub fn public_roots() -> RootCertStore {
    let mut roots = roots_in_variable("SSL_CERT_FILE");
    roots.extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned());
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    roots
}

/// Returns the authorities in the file that an environment variable names. The variable may be
/// meant for other programs, so an invalid file only causes a warning.
fn roots_in_variable(variable: &str) -> RootCertStore {
    let mut roots = RootCertStore::empty();
    if let Some(file) = std::env::var_os(variable)
        && !file.is_empty()
    {
        match read_chain(Path::new(&file)) {
            Ok(certificates) => _ = roots.add_parsable_certificates(certificates),
            Err(error) => warn!(variable, %error, "cannot read certificate authorities"),
        }
    }
    roots
}
