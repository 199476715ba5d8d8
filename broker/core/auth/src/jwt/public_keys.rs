//! Reads public keys in DER: alone (RFC 5280 section 4.1.2.7), in a certificate, or as RSA's two numbers (RFC 8017 appendix A.1.1).

use yasna::{ASN1Result, BERReader, parse_der};

const RSA: &[u64] = &[1, 2, 840, 113_549, 1, 1, 1];
const ED25519: &[u64] = &[1, 3, 101, 112];
const P256: &[u64] = &[1, 2, 840, 10045, 3, 1, 7];
const P384: &[u64] = &[1, 3, 132, 0, 34];

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum PublicKey {
    /// Big-endian, without leading zeros.
    Rsa {
        modulus: Vec<u8>,
        exponent: Vec<u8>,
    },
    /// Uncompressed points.
    P256(Vec<u8>),
    P384(Vec<u8>),
    Ed25519(Vec<u8>),
}

impl PublicKey {
    /// `None` for all other keys, also for private ones.
    pub(super) fn of_der(der: &[u8]) -> Option<PublicKey> {
        let of_certificate =
            || parts(parts(der)?.first()?)?.iter().find_map(|field| of_key_info(field));
        of_key_info(der).or_else(|| of_rsa(der)).or_else(of_certificate)
    }
}

fn of_key_info(der: &[u8]) -> Option<PublicKey> {
    let [algorithm, key] = &parts(der)?[..] else { return None };
    let (key, _) = parse_der(key, |reader| reader.read_bitvec_bytes()).ok()?;
    // A curve follows the identifier that all curves share.
    let name = parts(algorithm)?
        .iter()
        .rev()
        .find_map(|part| parse_der(part, |reader| reader.read_oid()).ok())?;
    match &name.components()[..] {
        RSA => of_rsa(&key),
        P256 => Some(PublicKey::P256(key)),
        P384 => Some(PublicKey::P384(key)),
        ED25519 => Some(PublicKey::Ed25519(key)),
        _ => None,
    }
}

fn of_rsa(der: &[u8]) -> Option<PublicKey> {
    let [modulus, exponent] = &parts(der)?[..] else { return None };
    Some(PublicKey::Rsa {
        modulus: parse_der(modulus, number).ok()?,
        exponent: parse_der(exponent, number).ok()?,
    })
}

fn number(reader: BERReader<'_, '_>) -> ASN1Result<Vec<u8>> {
    Ok(reader.read_bigint_bytes()?.0.into_iter().skip_while(|byte| *byte == 0).collect())
}

/// The elements of a sequence.
fn parts(der: &[u8]) -> Option<Vec<Vec<u8>>> {
    parse_der(der, |all| all.collect_sequence_of(|one| one.read_der())).ok()
}
