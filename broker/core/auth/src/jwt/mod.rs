//! Parses JSON Web Tokens (RFC 7519), and verifies their signatures with jsonwebtoken.
//!
//! That library's `decode` is not used. It reads the clock, takes only one key, and does not keep
//! the claims as the issuer wrote them.
//!
//! Invariants:
//!
//! * The algorithm must match the key. So `none` is rejected, and a public key is never used as an
//!   HMAC secret.
//! * Only [`KeySet::of_secret`] makes a key for HMAC.
//! * No content of a token is trusted before its signature is verified.
//!
//! Checked by `the_algorithm_must_match_the_key`, `symmetric_and_unsigned_tokens_are_rejected` and
//! `changing_any_byte_invalidates_a_token`.

mod claims;
mod key;
pub mod key_cache;
mod key_set;
mod members;
mod membership;
mod mismatch;

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
pub use claims::{ClaimRules, Claims, ClaimsError};
pub use jsonwebtoken::{Algorithm, AlgorithmFamily};
pub use key_set::{KEY_SET_BYTES_MAX, KEYS_MAX, KeySet, KeySetError};
pub use membership::GroupRules;
pub use mismatch::Mismatch;
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::token_source::TokenSource;

/// The maximum size of a token. A longer one is rejected before it is parsed.
pub const TOKEN_BYTES_MAX: usize = 64 * 1024;

/// Why a token's form or signature is invalid. All of these cause a 401.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    #[error("the token has more than {TOKEN_BYTES_MAX} bytes")]
    TooLong,
    #[error(
        "the token is malformed: expected three base64url parts, the first two with JSON objects"
    )]
    Malformed,
    /// The algorithm is unknown, such as `none`, or not one for these keys.
    #[error("the token's algorithm is not accepted")]
    Algorithm,
    #[error("the token has critical header parameters")]
    Critical,
    /// The token's key is not in the key set, so the issuer may have new keys. The caller should
    /// fetch them, but not for every such token.
    #[error("the token is signed with an unknown key")]
    UnknownKey,
    #[error("the token's algorithm does not match its key")]
    KeyMismatch,
    #[error("the token's signature is invalid")]
    Signature,
    #[error("the issuer's RSA key cannot be used: it must have 2048 to 8192 bits")]
    KeySize,
    #[error("the claim `{0}` has the wrong type")]
    Claim(&'static str),
}

/// The members of a token's header that matter here.
#[derive(Deserialize)]
struct Header {
    alg: String,
    kid: Option<String>,
    crit: Option<IgnoredAny>,
}

/// The parts of a token whose signature is not verified yet.
struct UnverifiedToken<'t> {
    /// The encoded header and payload, which the signature covers.
    signed: &'t [u8],
    header: Header,
    payload: Vec<u8>,
    /// Still in base64url.
    signature: &'t str,
}

/// Returns the claims of a token if its signature is valid. Validate them with [`Claims::check`].
pub fn verify(token: &str, keys: &KeySet) -> Result<Claims, TokenError> {
    let parts = UnverifiedToken::parse(token)?;
    let algorithm = parts.header.alg.parse().map_err(|_| TokenError::Algorithm)?;
    keys.check_signature(&parts, algorithm)?;
    parts.claims(algorithm)
}

/// Verifies a token that must be signed by HS256 with one of these keys. Returns the index of that
/// key, and the claims.
///
/// Each HTTP call to a hub has such a token, and jsonwebtoken would prepare the key for each again.
pub fn verify_hs256<'k>(
    token: &str,
    keys: impl IntoIterator<Item = &'k hmac::Key>,
) -> Result<(usize, Claims), TokenError> {
    let parts = UnverifiedToken::parse(token)?;
    if parts.header.alg != "HS256" {
        return Err(TokenError::Algorithm);
    }
    let signature = decode(parts.signature)?;
    let has_signed = |key: &hmac::Key| hmac::verify(key, parts.signed, &signature).is_ok();
    let index = keys.into_iter().position(has_signed).ok_or(TokenError::Signature)?;
    Ok((index, parts.claims(Algorithm::HS256)?))
}

/// Whether a token has a key ID. Without one, a wrong signature may also mean that the issuer has a
/// new key.
pub fn names_key(token: &str) -> bool {
    UnverifiedToken::parse(token).is_ok_and(|parts| parts.header.kid.is_some())
}

/// Returns the issuer that a token names. It is not verified: use it only to select the keys for
/// verification.
pub fn unverified_issuer(token: &str) -> Option<String> {
    #[derive(Deserialize)]
    struct Payload {
        iss: String,
    }

    unverified_payload::<Payload>(token).map(|payload| payload.iss)
}

/// How the subject of a Kubernetes service account's token begins. `NAMESPACE:NAME` follows.
pub const SERVICE_ACCOUNT_PREFIX: &str = "system:serviceaccount:";

/// Returns the subject that a token names. It is not verified: use it only to select the keys for
/// verification.
pub fn unverified_subject(token: &str) -> Option<String> {
    #[derive(Deserialize)]
    struct Payload {
        sub: String,
    }

    unverified_payload::<Payload>(token).map(|payload| payload.sub)
}

fn unverified_payload<T: serde::de::DeserializeOwned>(token: &str) -> Option<T> {
    if token.len() > TOKEN_BYTES_MAX {
        return None;
    }
    jsonwebtoken::dangerous::insecure_decode_claims(token).ok()
}

impl UnverifiedToken<'_> {
    fn parse(token: &str) -> Result<UnverifiedToken<'_>, TokenError> {
        if token.len() > TOKEN_BYTES_MAX {
            return Err(TokenError::TooLong);
        }

        let token = TokenSource::token_in(token).ok_or(TokenError::Malformed)?;
        let (signed, signature) = token.rsplit_once('.').ok_or(TokenError::Malformed)?;
        let (header, payload) = signed.split_once('.').ok_or(TokenError::Malformed)?;
        let payload = decode(payload)?;
        let header: Header =
            serde_json::from_slice(&decode(header)?).map_err(|_| TokenError::Malformed)?;
        if header.crit.is_some() {
            return Err(TokenError::Critical);
        }
        Ok(UnverifiedToken { signed: signed.as_bytes(), header, payload, signature })
    }

    /// Parses the payload. Call this only after the signature is verified.
    fn claims(&self, algorithm: Algorithm) -> Result<Claims, TokenError> {
        let members = members::RawClaims::parse(&self.payload).ok_or(TokenError::Malformed)?;
        Claims::parse(members, algorithm)
    }
}

fn decode(part: &str) -> Result<Vec<u8>, TokenError> {
    URL_SAFE_NO_PAD.decode(part).map_err(|_| TokenError::Malformed)
}

#[cfg(test)]
mod tests;
