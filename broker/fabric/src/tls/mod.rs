//! Mutual TLS between nodes: our certificate, the trusted authorities, and the verification of
//! other nodes (*peers*). A node's certificate has a DNS name that contains the node's ID and the
//! cluster's name (see `node_names`).
//!
//! Invariants:
//!
//! * TLS 1.3 only. Both sides present a certificate. Early data and session resumption are
//!   disabled, so that each connection verifies the certificates again.
//! * The dialer reaches exactly the node that it addressed, or any node if it addressed the cluster
//!   by name. The acceptor learns the peer's node ID from the certificate alone.

pub(crate) mod authority;
pub(crate) mod dev_ca;
pub(crate) mod issued;
pub(crate) mod node_names;
pub(crate) mod revocations;

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use posthorn_telemetry::{Label as _, Purpose, RefusalCause};
use posthorn_tls::{FileError, check_period, first_expiry, read_chain, read_key, read_roots};
use posthorn_types::ids::{ClusterName, NodeId};
use quinn::Connection;
use quinn::crypto::rustls::{NoInitialCipherSuite, QuicClientConfig, QuicServerConfig};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::{CryptoProvider, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, RootCertStore, SignatureScheme,
};

use crate::connections::wire::{LOCATE, alpn};
use crate::tls::node_names::{cluster_name, holder, server_name};
use crate::tls::revocations::Revocations;

/// The files with a node's certificate and key, in PEM. They may be replaced while the node runs.
#[derive(Debug, Clone)]
pub struct TlsFiles {
    /// The trusted authorities. They sign the certificates of all nodes.
    pub ca_file: PathBuf,
    /// The node's certificate, followed by intermediate certificates.
    pub cert_file: PathBuf,
    pub key_file: PathBuf,
    /// Certificate revocation lists, if any.
    pub crl_file: Option<PathBuf>,
}

impl TlsFiles {
    /// Checks that a node could start with these files.
    pub fn check(&self, cluster: &ClusterName, node: NodeId) -> Result<(), TlsError> {
        TlsIdentity::load(self, cluster, node).map(drop)
    }
}

/// An invalid certificate, key or revocation list, with its file.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error("{}: the certificate must name {expected} and no other node", file.display())]
    AnotherNode { file: PathBuf, expected: String },
    #[error("{}: not signed by an authority of {}: {error}", file.display(), ca_file.display())]
    NotOfAuthority { file: PathBuf, ca_file: PathBuf, error: rustls::Error },
    #[error("{}: {error}", ca_file.display())]
    BadAuthority { ca_file: PathBuf, error: rustls::server::VerifierBuilderError },
}

/// A node's certificate, key and trusted authorities, loaded and verified.
#[derive(Debug, Clone)]
pub(super) struct TlsIdentity {
    cluster: ClusterName,
    provider: Arc<CryptoProvider>,
    /// This node's certificate chain and key.
    certified_key: Arc<SingleCertAndKey>,
    roots: Arc<RootCertStore>,
    /// The library's verifier for the certificate chains of dialing peers.
    client_verifier: Arc<dyn ClientCertVerifier>,
    revocations: Arc<Revocations>,
    /// The seed for QUIC's stateless resets, with which a restarted node ends the connections of
    /// its previous process. It is derived from the key, so it is secret, and the same for each
    /// process of the node.
    pub(super) reset_seed: [u8; 32],
    /// When the first certificate expires, authorities included, in seconds since 1970.
    pub(super) expires_at_s: Option<u64>,
}

/// Returns the certificate chain that the peer presented, its own certificate first.
pub(super) fn peer_chain(
    connection: &Connection,
) -> Result<Vec<CertificateDer<'static>>, RefusalCause> {
    let chain = connection.peer_identity().ok_or(RefusalCause::NoCertificate)?;
    let chain = chain.downcast().map_err(|_| RefusalCause::FailedHandshake)?;
    Ok(*chain)
}

/// The slot in which the verifier stores why it rejected a peer. TLS itself reports only an alert.
pub(super) type RejectionSlot = Arc<OnceLock<RefusalCause>>;

impl TlsIdentity {
    /// Reads and verifies the files. It may block for a moment.
    pub(super) fn load(
        files: &TlsFiles,
        cluster: &ClusterName,
        node: NodeId,
    ) -> Result<TlsIdentity, TlsError> {
        let TlsFiles { ca_file, cert_file, key_file, crl_file } = files;
        let provider = posthorn_tls::provider();
        let roots = Arc::new(read_roots(ca_file)?);
        let chain = read_chain(cert_file)?;
        let expiries = [first_expiry(&chain), first_expiry(&read_chain(ca_file)?)];
        let key = read_key(key_file)?;
        let reset_seed = derive_reset_seed(&key);
        let unusable = |error| FileError::Unusable { file: key_file.clone(), error };
        let certified_key =
            CertifiedKey::from_der(chain.clone(), key, &provider).map_err(unusable)?;

        let bad_authority = |error| TlsError::BadAuthority { ca_file: ca_file.clone(), error };
        let client_verifier =
            WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone())
                .build()
                .map_err(bad_authority)?;

        let revocations = match crl_file {
            Some(file) => Revocations::read(file)?,
            None => Revocations::default(),
        };
        // This is not an error for the caller: the node still loads the certificate.
        if revocations.is_revoked(&chain) {
            let file = cert_file.display();
            tracing::error!(%file, "this node's certificate is revoked, so other nodes reject it: issue a new one");
        }

        let tls_identity = TlsIdentity {
            cluster: cluster.clone(),
            provider,
            certified_key: Arc::new(SingleCertAndKey::from(certified_key)),
            roots,
            client_verifier,
            revocations: Arc::new(revocations),
            reset_seed,
            expires_at_s: expiries.into_iter().flatten().min(),
        };
        tls_identity.check_local_certificate(files, node, &chain)?;
        Ok(tls_identity)
    }

    /// Returns the configuration for one attempt to dial a node. `protocol` is offered by ALPN.
    /// If we reject the peer, the cause is stored in `rejection_slot`.
    pub(super) fn client_config(
        &self,
        protocol: &[u8],
        rejection_slot: RejectionSlot,
    ) -> Result<QuicClientConfig, TlsSetupError> {
        let verifier = PeerVerifier { tls_identity: self.clone(), rejection: rejection_slot };
        // A peer that prefers P-384 would ask for it in a second round trip, if we offered it.
        let provider = posthorn_tls::provider_without_p384();
        let mut config = rustls::ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_cert_resolver(self.certified_key.clone());
        config.alpn_protocols = vec![protocol.to_vec()];
        config.resumption = Resumption::disabled();
        Ok(QuicClientConfig::try_from(config)?)
    }

    /// Returns the configuration for accepting one connection. If we reject the peer, the cause is
    /// stored in `rejection_slot`.
    pub(super) fn server_config(
        &self,
        rejection_slot: RejectionSlot,
    ) -> Result<QuicServerConfig, TlsSetupError> {
        let verifier = PeerVerifier { tls_identity: self.clone(), rejection: rejection_slot };
        let mut config = rustls::ServerConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(Arc::new(verifier))
            .with_cert_resolver(self.certified_key.clone());
        // Of the protocols that the peer offers, the first one in this list is selected.
        // `LOCATE` is for connections that only ask for an address.
        config.alpn_protocols = vec![LOCATE.to_vec()];
        config.alpn_protocols.extend(Purpose::ALL.iter().map(|purpose| alpn(*purpose).to_vec()));
        config.send_tls13_tickets = 0;
        Ok(QuicServerConfig::try_from(config)?)
    }

    /// Returns the node of our cluster that the certificate belongs to.
    pub(super) fn holder(&self, certificate: &CertificateDer<'_>) -> Result<NodeId, RefusalCause> {
        holder(&self.cluster, certificate)
    }

    /// Whether any certificate of the chain is revoked.
    pub(super) fn is_revoked(&self, chain: &[CertificateDer<'_>]) -> bool {
        self.revocations.is_revoked(chain)
    }

    /// Verifies our own certificate as peers will, so that the operator learns of mistakes at
    /// startup.
    fn check_local_certificate(
        &self,
        files: &TlsFiles,
        node: NodeId,
        chain: &[CertificateDer<'static>],
    ) -> Result<(), TlsError> {
        let TlsFiles { ca_file, cert_file, .. } = files;
        let Some((end_entity, intermediates)) = chain.split_first() else {
            return Err(FileError::NoCertificate { file: cert_file.clone() }.into());
        };
        if holder(&self.cluster, end_entity) != Ok(node) {
            let expected = self.cluster.node_name(node);
            return Err(TlsError::AnotherNode { file: cert_file.clone(), expected });
        }

        // If a certificate is outside its validity period, report that instead of the library's
        // error.
        let not_of_authority = |error| match check_period(cert_file, chain) {
            Err(outside) => TlsError::File(outside),
            Ok(()) => TlsError::NotOfAuthority {
                file: cert_file.clone(),
                ca_file: ca_file.clone(),
                error,
            },
        };
        // A node both accepts and dials, so its certificate must be valid for a server and a
        // client.
        let now = UnixTime::now();
        self.check_server_chain(end_entity, intermediates, now).map_err(not_of_authority)?;
        self.client_verifier
            .verify_client_cert(end_entity, intermediates, now)
            .map_err(not_of_authority)?;
        Ok(())
    }

    /// Checks that a trusted authority has signed a server's certificate. This does not check its
    /// name.
    fn check_server_chain(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let algorithms = self.provider.signature_verification_algorithms.all;
        let end_entity = ParsedCertificate::try_from(end_entity)?;
        verify_server_cert_signed_by_trust_anchor(
            &end_entity,
            &self.roots,
            intermediates,
            now,
            algorithms,
        )
    }
}

/// The TLS libraries rejected our configuration. This is always a bug.
#[derive(Debug, Clone, thiserror::Error)]
pub(super) enum TlsSetupError {
    #[error(transparent)]
    Tls(#[from] rustls::Error),
    #[error(transparent)]
    Quic(#[from] NoInitialCipherSuite),
}

/// Verifies a peer's certificate: first its chain, with the libraries' own verifiers, and then its
/// revocation and the node's name.
#[derive(Debug)]
struct PeerVerifier {
    tls_identity: TlsIdentity,
    rejection: RejectionSlot,
}

impl PeerVerifier {
    /// Stores the cause of a rejection, and returns the error for TLS.
    fn reject(&self, cause: RefusalCause) -> rustls::Error {
        // Only the first cause is kept.
        let _ = self.rejection.set(cause);
        CertificateError::ApplicationVerificationFailure.into()
    }

    /// Rejects a chain in which any certificate is revoked.
    fn check_revocation(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<(), rustls::Error> {
        if !self.tls_identity.is_revoked(std::slice::from_ref(end_entity))
            && !self.tls_identity.is_revoked(intermediates)
        {
            return Ok(());
        }
        let _ = self.rejection.set(RefusalCause::RevokedCertificate);
        Err(CertificateError::Revoked.into())
    }

    /// Stores the cause for an error of the libraries' verifiers, and returns the error unchanged.
    fn record_rejection(&self, error: rustls::Error) -> rustls::Error {
        let cause = match &error {
            rustls::Error::InvalidCertificate(
                CertificateError::Expired
                | CertificateError::ExpiredContext { .. }
                | CertificateError::NotValidYet
                | CertificateError::NotValidYetContext { .. },
            ) => RefusalCause::ExpiredCertificate,
            _ => RefusalCause::UntrustedCertificate,
        };
        let _ = self.rejection.set(cause);
        error
    }

    /// Verifies the peer's signature of the handshake.
    fn check_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.tls_identity.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
            .map_err(|error| self.record_rejection(error))
    }
}

impl ServerCertVerifier for PeerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        addressed: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.tls_identity
            .check_server_chain(end_entity, intermediates, now)
            .map_err(|error| self.record_rejection(error))?;
        self.check_revocation(end_entity, intermediates)?;

        let cluster = &self.tls_identity.cluster;
        let node = holder(cluster, end_entity).map_err(|cause| self.reject(cause))?;
        // The dialer has named either this very node, or the cluster to accept any of its nodes.
        let is_addressed = [server_name(cluster, node), cluster_name(cluster)]
            .iter()
            .any(|name| name.as_ref() == Ok(addressed));
        if !is_addressed {
            return Err(self.reject(RefusalCause::AnotherNode));
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(self.reject(RefusalCause::FailedHandshake))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.check_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.tls_identity.provider.signature_verification_algorithms.supported_schemes()
    }
}

impl ClientCertVerifier for PeerVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        // A node has only one certificate, so hints are useless.
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let valid = self
            .tls_identity
            .client_verifier
            .verify_client_cert(end_entity, intermediates, now)
            .map_err(|error| self.record_rejection(error))?;
        self.check_revocation(end_entity, intermediates)?;
        holder(&self.tls_identity.cluster, end_entity).map_err(|cause| self.reject(cause))?;
        Ok(valid)
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(self.reject(RefusalCause::FailedHandshake))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.check_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.tls_identity.client_verifier.supported_verify_schemes()
    }
}

/// Derives the seed for QUIC's stateless resets from the node's private key.
fn derive_reset_seed(key: &PrivateKeyDer<'_>) -> [u8; 32] {
    let hmac_key = aws_lc_rs::hmac::Key::new(aws_lc_rs::hmac::HMAC_SHA256, key.secret_der());
    let mut seed = [0; 32];
    seed.copy_from_slice(aws_lc_rs::hmac::sign(&hmac_key, b"posthorn stateless reset").as_ref());
    seed
}
