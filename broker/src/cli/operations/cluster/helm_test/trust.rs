//! TLS for `posthorn cluster test`.
//!
//! A listener's certificate is for public names, not for the addresses of pods, and the test does
//! not know its certificate authority. So the test accepts exactly the certificate that the nodes'
//! configuration names (it *pins* that certificate).

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use posthorn_base::text_file;
use posthorn_config::node::tls::{ClientCertificate as Demand, TlsSettings};
use posthorn_tls::{PEM_BYTES_MAX, check_period, read_chain, read_key};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{ClientTlsConfig, Endpoint, Identity};

use super::TestError;

#[derive(clap::Args)]
pub(super) struct ClientCertificate {
    /// The client certificate, for listeners that require one.
    #[arg(long, value_name = "FILE", requires = "key_file")]
    cert_file: Option<PathBuf>,
    /// The private key of the client certificate.
    #[arg(long, value_name = "FILE", requires = "cert_file")]
    key_file: Option<PathBuf>,
}

/// The client's side of TLS with one listener.
pub(super) struct PinnedTls<'a> {
    verifier: Arc<PinnedVerifier>,
    /// The files of the client's certificate and key.
    identity: Option<(&'a PathBuf, &'a PathBuf)>,
}

/// Accepts only one certificate, whatever its names and issuer are.
#[derive(Debug)]
struct PinnedVerifier {
    certificate: CertificateDer<'static>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ClientCertificate {
    /// Fails if the listener of `section` requires a client certificate, but none is given.
    pub(super) fn check(&self, section: &str, tls: Option<&TlsSettings>) -> Result<(), TestError> {
        if self.cert_file.is_none() && tls.is_some_and(requires_certificate) {
            let remedy = "set the chart's `test.tlsSecretName`";
            return Err(format!("`{section}.tls` requires a client certificate: {remedy}").into());
        }
        Ok(())
    }
}

impl<'a> PinnedTls<'a> {
    pub(super) fn new(tls: &TlsSettings, client: &'a ClientCertificate) -> Result<Self, TestError> {
        let chain = read_chain(&tls.cert_file)?;
        check_period(&tls.cert_file, &chain)?;
        let certificate = chain.into_iter().next().ok_or("`cert_file` has no certificate")?;
        let algorithms = posthorn_tls::provider().signature_verification_algorithms;
        let mut identity = None;
        if requires_certificate(tls) {
            identity = client.cert_file.as_ref().zip(client.key_file.as_ref());
        }
        Ok(PinnedTls { verifier: Arc::new(PinnedVerifier { certificate, algorithms }), identity })
    }

    /// Performs the TLS handshake on a client's socket.
    pub(super) async fn connect(
        self,
        stream: TcpStream,
    ) -> Result<TlsStream<TcpStream>, TestError> {
        let builder = ClientConfig::builder_with_provider(posthorn_tls::provider())
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(self.verifier);
        let config = match self.identity {
            Some((chain, key)) => {
                builder.with_client_auth_cert(read_chain(chain)?, read_key(key)?)?
            }
            None => builder.with_no_client_auth(),
        };
        // With an IP address as the name, no server name (SNI) is sent. The listener then presents
        // the certificate of `cert_file`.
        let name = ServerName::from(stream.peer_addr()?.ip());
        Ok(TlsConnector::from(Arc::new(config)).connect(name, stream).await?)
    }

    /// Returns a gRPC endpoint for `node` that accepts only the pinned certificate.
    pub(super) fn endpoint(self, node: SocketAddr) -> Result<Endpoint, TestError> {
        let mut config = ClientTlsConfig::new().domain_name(node.ip().to_string());
        if let Some((chain, key)) = self.identity {
            let chain = text_file::read_lossy(chain, PEM_BYTES_MAX)?;
            let key = text_file::read_lossy(key, PEM_BYTES_MAX)?;
            config = config.identity(Identity::from_pem(chain, key));
        }
        let endpoint = Endpoint::from_shared(format!("https://{node}"))?;
        Ok(endpoint.tls_config_with_verifier(config, self.verifier)?)
    }
}

impl ServerCertVerifier for PinnedVerifier {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if presented[..] != self.certificate[..] {
            return Err(Error::General("the certificate is not that of `cert_file`".to_owned()));
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn requires_certificate(tls: &TlsSettings) -> bool {
    tls.clients.as_ref().is_some_and(|clients| matches!(clients.certificate, Demand::Required))
}
