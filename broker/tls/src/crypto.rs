//! The cryptography of TLS and QUIC connections, and the key exchanges that each kind offers.

use std::sync::Arc;

use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::crypto::aws_lc_rs::{default_provider, kx_group};
use rustls::crypto::{CryptoProvider, KeyProvider};
use rustls::pki_types::PrivateKeyDer;
use rustls::sign::SigningKey;
use rustls::{NamedGroup, SignatureScheme};

/// Loads the private keys of this process's certificates. It rejects P-521, because browsers would
/// reject the signatures.
#[derive(Debug)]
struct KeyLoader;

/// Returns the cryptography of listeners, and of connections to nodes. It prefers the post-quantum
/// key exchange X25519MLKEM768.
pub fn provider() -> Arc<CryptoProvider> {
    let mut provider = classical_provider();
    provider.kx_groups.insert(0, kx_group::X25519MLKEM768);
    Arc::new(provider)
}

/// Returns the same cryptography as [`provider`], without the key exchange P-384. A rustls server
/// selects that slow key exchange whenever both sides have it, unless they have X25519MLKEM768.
pub fn provider_without_p384() -> Arc<CryptoProvider> {
    let mut provider = Arc::unwrap_or_clone(provider());
    provider.kx_groups.retain(|group| group.name() != NamedGroup::secp384r1);
    Arc::new(provider)
}

/// Returns the same cryptography as [`provider`], without the post-quantum key exchange.
pub(super) fn classical_provider() -> CryptoProvider {
    CryptoProvider {
        kx_groups: vec![kx_group::X25519, kx_group::SECP256R1, kx_group::SECP384R1],
        key_provider: &KeyLoader,
        ..default_provider()
    }
}

/// Sets the cryptography of the clients that cannot be given any, which are those of tonic. They
/// then accept the same keys as others, and offer the same key exchanges as calls to backends.
pub fn install_default_provider() {
    // This fails only if the program has already chosen its default.
    let _ = classical_provider().install_default();
}

impl KeyProvider for KeyLoader {
    fn load_private_key(
        &self,
        der: PrivateKeyDer<'static>,
    ) -> Result<Arc<dyn SigningKey>, rustls::Error> {
        match any_supported_type(&der) {
            Ok(key) if key.choose_scheme(&[SignatureScheme::ECDSA_NISTP521_SHA512]).is_none() => {
                Ok(key)
            }
            Ok(_) | Err(_) => Err(rustls::Error::General(
                "use an RSA key of 2,048 bits or more, or a P-256, P-384 or Ed25519 key".to_owned(),
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{KeyPair, PKCS_ECDSA_P521_SHA512};

    use super::*;

    #[test]
    fn a_p521_key_is_rejected() {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P521_SHA512).unwrap().serialize_der();
        let error = KeyLoader.load_private_key(PrivateKeyDer::Pkcs8(key.into())).unwrap_err();
        assert!(error.to_string().contains("P-256, P-384 or Ed25519"), "{error}");
    }
}
