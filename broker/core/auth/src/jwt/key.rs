//! One key that verifies tokens, and the algorithms that it may be used with.

use aws_lc_rs::rsa;
use aws_lc_rs::signature::{self, ParsedPublicKey, VerificationAlgorithm};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::jwk::{AlgorithmParameters, EllipticCurve, Jwk, KeyOperations, PublicKeyUse};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, DecodingKeyKind};

/// The first byte of an uncompressed point on an elliptic curve (SEC 1 section 2.3.3).
const UNCOMPRESSED: u8 = 4;

/// A public key or a shared secret. Its `Debug` output omits the key.
#[derive(Debug, Clone)]
pub(super) struct VerificationKey {
    pub id: Option<String>,
    /// The algorithms for the key's type, or the only one that its issuer allows.
    pub algorithms: Vec<Algorithm>,
    pub material: DecodingKey,
}

impl VerificationKey {
    /// Returns `None` if the secret is empty.
    pub fn from_secret(secret: &[u8]) -> Option<VerificationKey> {
        let algorithms = AlgorithmFamily::Hmac.algorithms().to_vec();
        let material = DecodingKey::from_secret(secret).ok()?;
        Some(VerificationKey { id: None, algorithms, material })
    }

    /// Returns `None` if the key is unsupported, is a secret, or is not for verifying signatures.
    ///
    /// `DecodingKey::from_jwk` would accept secrets, and fail on the padding and the leading zeros
    /// that some issuers write.
    pub fn from_jwk(Jwk { common, algorithm: parameters }: Jwk) -> Option<VerificationKey> {
        if common.public_key_use.is_some_and(|purpose| purpose != PublicKeyUse::Signature)
            || common.key_operations.is_some_and(|uses| !uses.contains(&KeyOperations::Verify))
        {
            return None;
        }

        let mut key = match parameters {
            AlgorithmParameters::RSA(key) => {
                VerificationKey::rsa(&decode_integer(&key.n)?, &decode_integer(&key.e)?)
            }
            AlgorithmParameters::EllipticCurve(key) => {
                let algorithm = match key.curve {
                    EllipticCurve::P256 => Algorithm::ES256,
                    EllipticCurve::P384 => Algorithm::ES384,
                    _ => return None,
                };
                let point = [vec![UNCOMPRESSED], decode(&key.x)?, decode(&key.y)?].concat();
                VerificationKey::on_curve(algorithm, &point)?
            }
            AlgorithmParameters::OctetKeyPair(key) if key.curve == EllipticCurve::Ed25519 => {
                VerificationKey::on_curve(Algorithm::EdDSA, &decode(&key.x)?)?
            }
            _ => return None,
        };
        key.id = common.key_id;
        if let Some(allowed) = common.key_algorithm {
            key.algorithms.retain(|algorithm| allowed == (*algorithm).into());
        }
        if key.algorithms.is_empty() { None } else { Some(key) }
    }

    /// Parses a public key, or takes it from a certificate without verifying that. Returns `None`
    /// for unsupported keys, including private ones.
    ///
    /// jsonwebtoken's reader of PEM does not tell the curves apart. It also fails on some valid
    /// certificates, such as those with an empty subject.
    pub fn from_der(der: &[u8]) -> Option<VerificationKey> {
        VerificationKey::from_public_key(der).or_else(|| {
            // A certificate begins with its signed part, and the key is one of that part's fields.
            let fields = sequence_elements(sequence_elements(der)?.first()?)?;
            fields.iter().find_map(|field| VerificationKey::from_public_key(field))
        })
    }

    /// Returns the size in bits if this is an RSA key that is too small or too large to verify
    /// anything.
    pub fn unusable_rsa_bits(&self) -> Option<usize> {
        let DecodingKeyKind::RsaModulusExponent { n, .. } = self.material.kind() else {
            return None;
        };
        let bits = n.len() * 8 - n.first().map_or(0, |byte| byte.leading_zeros() as usize);
        if (2048..=8192).contains(&bits) { None } else { Some(bits) }
    }

    /// Parses an `RSAPublicKey` (RFC 8017) or a `SubjectPublicKeyInfo` (RFC 5280).
    fn from_public_key(der: &[u8]) -> Option<VerificationKey> {
        if let Ok(key) = rsa::PublicKey::from_der(der) {
            let rsa::PublicKeyComponents::<Vec<u8>> { n, e } = (&key).into();
            return Some(VerificationKey::rsa(&n, &e));
        }

        let algorithm = [Algorithm::ES256, Algorithm::ES384, Algorithm::EdDSA]
            .into_iter()
            .find(|algorithm| is_on_curve(*algorithm, der))?;
        let bit_string = sequence_elements(der)?.pop()?;
        let (point, _) = yasna::parse_der(&bit_string, |bits| bits.read_bitvec_bytes()).ok()?;
        VerificationKey::on_curve(algorithm, &point)
    }

    fn rsa(modulus: &[u8], exponent: &[u8]) -> VerificationKey {
        let algorithms = AlgorithmFamily::Rsa.algorithms().to_vec();
        let material = DecodingKey::from_rsa_raw_components(modulus, exponent);
        VerificationKey { id: None, algorithms, material }
    }

    /// Returns `None` if the point is not on the algorithm's curve.
    fn on_curve(algorithm: Algorithm, point: &[u8]) -> Option<VerificationKey> {
        if !is_on_curve(algorithm, point) {
            return None;
        }
        let material = match algorithm {
            Algorithm::EdDSA => DecodingKey::from_ed_der(point),
            _ => DecodingKey::from_ec_der(point),
        };
        Some(VerificationKey { id: None, algorithms: vec![algorithm], material })
    }

    fn bytes(&self) -> [&[u8]; 2] {
        match self.material.kind() {
            DecodingKeyKind::SecretOrDer(bytes) => [bytes, &[]],
            DecodingKeyKind::RsaModulusExponent { n, e } => [n, e],
        }
    }
}

impl PartialEq for VerificationKey {
    fn eq(&self, other: &VerificationKey) -> bool {
        self.id == other.id && self.algorithms == other.algorithms && self.bytes() == other.bytes()
    }
}

impl Eq for VerificationKey {}

/// Decodes base64url. It also accepts padding and the standard alphabet, which some issuers use.
pub(super) fn decode(text: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(text.trim_end_matches('=').replace('+', "-").replace('/', "_")).ok()
}

/// Decodes a big-endian number, without its leading zeros.
fn decode_integer(text: &str) -> Option<Vec<u8>> {
    let bytes = decode(text)?;
    let start = bytes.iter().position(|byte| *byte != 0)?;
    Some(bytes[start..].to_vec())
}

/// Whether a point or a `SubjectPublicKeyInfo` is a key on the algorithm's curve.
fn is_on_curve(algorithm: Algorithm, key: &[u8]) -> bool {
    let verifier: &dyn VerificationAlgorithm = match algorithm {
        Algorithm::ES256 => &signature::ECDSA_P256_SHA256_FIXED,
        Algorithm::ES384 => &signature::ECDSA_P384_SHA384_FIXED,
        Algorithm::EdDSA => &signature::ED25519,
        _ => return false,
    };
    ParsedPublicKey::new(verifier, key).is_ok()
}

/// Splits an ASN.1 sequence into its elements, each still in DER.
fn sequence_elements(der: &[u8]) -> Option<Vec<Vec<u8>>> {
    yasna::parse_der(der, |reader| reader.collect_sequence_of(|element| element.read_der())).ok()
}
