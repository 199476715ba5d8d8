//! TLS for listeners, with certificate files that can be reloaded.
//!
//! If a reload finds an invalid file, the previous certificates stay in use. A certificate that has
//! expired, or is not valid yet, never replaces a valid one.

mod addresses;
mod backends;
mod certificates;
mod client_hello;
mod crypto;
mod failure;
mod files;
mod peer;
mod self_signed;
mod server_stream;
#[cfg(test)]
mod tests;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::RwLock;
use posthorn_config::node::tls::{ClientCertificate, ClientTrust, TlsSettings};
use rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use rustls::{ServerConfig, version};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

pub use crate::backends::{BackendTls, public_roots};
use crate::certificates::Certificates;
pub use crate::client_hello::prefers_p384;
pub use crate::crypto::{install_default_provider, provider, provider_without_p384};
use crate::failure::RequestedName;
pub use crate::failure::{HandshakeFailure, TlsCause};
pub use crate::files::{
    FileError, PEM_BYTES_MAX, check_period, first_expiry, read_chain, read_key,
    read_revocation_lists, read_roots,
};
pub use crate::peer::client_names;
pub use crate::server_stream::TlsStream;

/// The TLS configuration of one listener.
pub struct ServerTls {
    settings: TlsSettings,
    /// The protocols offered by ALPN, in order of preference.
    protocols: &'static [&'static str],
    /// The result of the last successful load.
    loaded: RwLock<LoadedTls>,
}

/// The configurations and the certificates that were read from the files.
struct LoadedTls {
    /// The configuration for clients that prefer the key exchange P-384.
    with_p384: Arc<ServerConfig>,
    /// The configuration for all other clients.
    without_p384: Arc<ServerConfig>,
    certificates: Arc<Certificates>,
}

/// Why the TLS configuration of a listener cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error("{}: {error}", file.display())]
    BadAuthority { file: PathBuf, error: VerifierBuilderError },
    /// The TLS library rejected our configuration. This is always a bug.
    #[error(transparent)]
    Setup(#[from] rustls::Error),
}

impl ServerTls {
    /// Loads the configuration from its files. It may block for a moment.
    pub fn load(
        settings: &TlsSettings,
        protocols: &'static [&'static str],
    ) -> Result<Arc<ServerTls>, TlsError> {
        let loaded = RwLock::new(load_files(settings, protocols)?);
        Ok(Arc::new(ServerTls { settings: settings.clone(), protocols, loaded }))
    }

    /// Performs the handshake with the latest certificates. If it fails, the client has received an
    /// alert, and the stream is returned with the error.
    pub async fn accept<S>(&self, mut stream: S) -> Result<TlsStream<S>, (HandshakeFailure, S)>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let hello = match client_hello::read(&mut stream).await {
            Ok(hello) => hello,
            Err(error) => {
                return Err((
                    HandshakeFailure { error, requested: RequestedName::NoHello },
                    stream,
                ));
            }
        };
        let config = if hello.needs_p384 {
            self.loaded.read().with_p384.clone()
        } else {
            self.loaded.read().without_p384.clone()
        };
        TlsStream::accept(stream, hello.bytes, config).await.map_err(|(error, stream)| {
            let requested = match hello.server_name {
                Some(name) if self.loaded.read().certificates.for_name(&name).is_some() => {
                    RequestedName::Known(name)
                }
                Some(name) => RequestedName::Unknown(name),
                None => RequestedName::None,
            };
            (HandshakeFailure { error, requested }, stream)
        })
    }

    /// Returns when the first certificate expires, in seconds since 1970, or `None` if none ever
    /// expires.
    pub fn expires_at_s(&self) -> Option<u64> {
        self.loaded.read().certificates.expires_at_s
    }

    /// Returns all files that the configuration was read from.
    pub fn files(&self) -> Vec<PathBuf> {
        self.settings.files()
    }

    /// Reads the files again, for new connections. Returns the DNS names and IP addresses that no
    /// longer have a certificate.
    pub fn reload(&self) -> Result<Vec<String>, TlsError> {
        let loaded = load_files(&self.settings, self.protocols)?;
        let old = self.loaded.read().certificates.clone();
        old.check_replacement(&loaded.certificates, &self.settings.certificates())?;
        let lost_names = old.names_missing_in(&loaded.certificates);
        *self.loaded.write() = loaded;
        Ok(lost_names)
    }
}

/// Whether the client begins with a TLS handshake. Does not consume any bytes.
pub async fn begins_with_tls(stream: &TcpStream) -> io::Result<bool> {
    // The content type of a TLS record with a handshake message.
    const HANDSHAKE: u8 = 22;
    let mut first = [0];
    Ok(stream.peek(&mut first).await? == 1 && first == [HANDSHAKE])
}

/// Reads the files of `settings`, and builds the configurations for rustls.
fn load_files(settings: &TlsSettings, protocols: &[&str]) -> Result<LoadedTls, TlsError> {
    let provider = provider();
    let certificates = Arc::new(Certificates::read(settings, &provider)?);

    let verifier = match &settings.clients {
        None => WebPkiClientVerifier::no_client_auth(),
        Some(ClientTrust { ca_file, certificate }) => {
            let roots = Arc::new(read_roots(ca_file)?);
            let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider.clone());
            let verifier = match certificate {
                ClientCertificate::Required => verifier,
                ClientCertificate::Optional => verifier.allow_unauthenticated(),
            };
            verifier
                .build()
                .map_err(|error| TlsError::BadAuthority { file: ca_file.clone(), error })?
        }
    };

    let build_config = |provider| -> Result<Arc<ServerConfig>, rustls::Error> {
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&version::TLS13, &version::TLS12])?
            .with_client_cert_verifier(verifier.clone())
            .with_cert_resolver(certificates.clone());
        config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
        Ok(Arc::new(config))
    };
    let with_p384 = build_config(provider)?;
    let without_p384 = build_config(provider_without_p384())?;
    Ok(LoadedTls { with_p384, without_p384, certificates })
}
