//! The keys of an issuer: a JWK Set (RFC 7517), public keys in PEM, or a shared secret.
//!
//! Unsupported keys in a JWK Set are skipped, as section 5 of the RFC requires: an issuer may have
//! keys for other purposes.

use jsonwebtoken::{Algorithm, AlgorithmFamily, crypto};
use posthorn_types::json::tree::JsonTree;
use serde::Deserialize;

use crate::jwt::key::{VerificationKey, decode};
use crate::jwt::{TokenError, UnverifiedToken};

/// The maximum size of a JWK Set. A longer one is rejected before it is parsed.
pub const KEY_SET_BYTES_MAX: usize = 256 * 1024;
/// The most keys that a JWK Set may have.
pub const KEYS_MAX: usize = 100;
/// The minimum length of a secret, which is that for HS256 (RFC 7518 section 3.2).
const SECRET_BYTES_MIN: usize = 32;

/// The keys that may sign the tokens of one issuer.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct KeySet {
    keys: Vec<VerificationKey>,
    /// The number of unsupported keys in the JWK Set.
    skipped: usize,
    /// Whether the key ID of a token is ignored, because the format of these keys has no IDs.
    ignores_ids: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum KeySetError {
    #[error("the key set has more than {KEY_SET_BYTES_MAX} bytes")]
    TooLong,
    #[error("the key set has more than {KEYS_MAX} keys")]
    TooMany,
    #[error("not a JSON Web Key Set: it has no list `keys`")]
    NotAKeySet,
    #[error("not a public key or a certificate in PEM, for RSA, P-256, P-384 or Ed25519")]
    NotPem,
    #[error("a secret must have at least {SECRET_BYTES_MIN} bytes")]
    ShortSecret,
    #[error(
        "this key belongs to a key pair, and is not a shared secret: use public_key_file or jwks_file"
    )]
    NotASecret,
}

#[derive(Deserialize)]
struct RawKeySet {
    keys: Vec<JsonTree>,
}

impl KeySet {
    /// Parses a JWK Set.
    pub fn parse(bytes: &[u8]) -> Result<KeySet, KeySetError> {
        if bytes.len() > KEY_SET_BYTES_MAX {
            return Err(KeySetError::TooLong);
        }
        let RawKeySet { keys: raw_keys } =
            serde_json::from_slice(bytes).map_err(|_| KeySetError::NotAKeySet)?;
        let count = raw_keys.len();
        if count > KEYS_MAX {
            return Err(KeySetError::TooMany);
        }

        let well_formed = raw_keys.into_iter().filter_map(|JsonTree(mut key)| {
            // Certificates are not used, so a mistake in them must not cost the key.
            key.as_object_mut()?.retain(|name, _| !name.starts_with("x5"));
            serde_json::from_value(key).ok()
        });
        let keys: Vec<_> = well_formed.filter_map(VerificationKey::from_jwk).collect();
        let skipped = count - keys.len();
        Ok(KeySet { keys, skipped, ignores_ids: false })
    }

    /// Parses public keys or certificates in PEM. The text may have several.
    pub fn of_pem(text: &[u8]) -> Result<KeySet, KeySetError> {
        let blocks = pem::parse_many(text).map_err(|_| KeySetError::NotPem)?;
        let keys: Option<Vec<_>> =
            blocks.iter().map(|block| VerificationKey::from_der(block.contents())).collect();
        let keys = keys.filter(|keys| !keys.is_empty()).ok_or(KeySetError::NotPem)?;
        Ok(KeySet { keys, skipped: 0, ignores_ids: true })
    }

    /// Creates a set with one shared secret. Rejects the usual forms of public keys, because anyone
    /// could sign with these.
    pub fn of_secret(secret: &[u8]) -> Result<KeySet, KeySetError> {
        let secret = secret.trim_ascii();
        let text = String::from_utf8_lossy(secret);
        // The secret may be a public key in base64, so check its decoded form too.
        let decoded = decode(&text.split_whitespace().collect::<String>()).unwrap_or_default();
        let key_pair_markers =
            ["-----BEGIN", r#""kty""#, "ssh-rsa ", "ssh-ed25519 ", "ecdsa-sha2-"];
        if key_pair_markers.iter().any(|marker| text.contains(marker))
            || decoded.starts_with(b"-----BEGIN")
            || VerificationKey::from_der(&decoded).is_some()
        {
            return Err(KeySetError::NotASecret);
        }
        match VerificationKey::from_secret(secret) {
            Some(key) if secret.len() >= SECRET_BYTES_MIN => {
                Ok(KeySet { keys: vec![key], skipped: 0, ignores_ids: true })
            }
            _ => Err(KeySetError::ShortSecret),
        }
    }

    /// Returns the number of usable keys and of skipped ones, for the log.
    pub fn counts(&self) -> (usize, usize) {
        (self.keys.len(), self.skipped)
    }

    /// Whether one of the keys is for this algorithm.
    pub fn has_key_for(&self, algorithm: Algorithm) -> bool {
        self.keys.iter().any(|key| key.algorithms.contains(&algorithm))
    }

    /// Returns a warning if an RSA key has an unusable size, or if a secret is too short for the
    /// configured `algorithms`.
    pub fn weakness(&self, algorithms: &[Algorithm]) -> Option<String> {
        if let Some(bits) = self.keys.iter().find_map(VerificationKey::unusable_rsa_bits) {
            return Some(format!(
                "an RSA key has {bits} bits, so all its tokens are rejected: use one of 2048 to 8192 bits"
            ));
        }

        // A secret needs as many bytes as the largest configured hash (RFC 7518 section 3.2).
        let key = self.keys.first()?;
        let (_, needed) = [(Algorithm::HS512, 64), (Algorithm::HS384, 48)]
            .into_iter()
            .find(|(hmac, _)| algorithms.contains(hmac) && key.algorithms.contains(hmac))?;
        let secret = key.material.try_get_as_bytes().ok()?;
        if secret.len() >= needed {
            return None;
        }
        Some(format!(
            "the secret has {} bytes, but HS{} needs {needed}: set `algorithms: [HS256]`, or use a longer secret",
            secret.len(),
            needed * 8
        ))
    }

    /// Checks that one of the keys for this algorithm has signed the token.
    pub(super) fn check_signature(
        &self,
        token: &UnverifiedToken<'_>,
        algorithm: Algorithm,
    ) -> Result<(), TokenError> {
        let id = &token.header.kid;
        let mut named =
            self.keys.iter().filter(|key| self.ignores_ids || id.is_none() || key.id == *id);
        let mut fitting = named.clone().filter(|key| key.algorithms.contains(&algorithm));
        for key in fitting.clone() {
            match crypto::verify(token.signature, token.signed, &key.material, algorithm) {
                Ok(true) => return Ok(()),
                Ok(false) => (),
                // The key fits the algorithm, so the signature is not base64url.
                Err(_) => return Err(TokenError::Malformed),
            }
        }

        // Choose the error. Only `UnknownKey` makes the caller fetch the issuer's keys again. A
        // fetch cannot help with HMAC, with keys that have no IDs, or if the token's key ID is
        // already known.
        if fitting.clone().any(|key| key.unusable_rsa_bits().is_none()) {
            Err(TokenError::Signature)
        } else if fitting.next().is_some() {
            Err(TokenError::KeySize)
        } else if algorithm.family() == AlgorithmFamily::Hmac {
            Err(TokenError::Algorithm)
        } else if self.ignores_ids || (id.is_some() && named.next().is_some()) {
            Err(TokenError::KeyMismatch)
        } else {
            Err(TokenError::UnknownKey)
        }
    }
}
