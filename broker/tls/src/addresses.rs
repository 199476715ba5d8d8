//! Reads the IP addresses that a certificate is valid for. webpki lists only its DNS names.

use std::net::IpAddr;

use yasna::{ASN1Result, Tag, parse_der};

/// The ID of the extension `subjectAltName` (RFC 5280, 4.2.1.6).
const ALTERNATIVE_NAMES: [u64; 4] = [2, 5, 29, 17];
/// The tag of the field `extensions` in a certificate.
const EXTENSIONS_TAG: u64 = 3;
/// The tag of an alternative name that is an IP address.
const ADDRESS_TAG: u64 = 7;

/// Returns the IP addresses in a certificate. Returns `None` if it has no alternative names, or
/// cannot be parsed.
pub(super) fn ip_addresses(certificate: &[u8]) -> Option<Vec<IpAddr>> {
    // The first element of a certificate is the signed part, which ends with the extensions.
    let parts = elements(certificate).ok()?;
    let fields = elements(parts.first()?).ok()?;
    let names = alternative_names(fields.last()?).ok()??;
    let names =
        parse_der(&names, |names| names.collect_sequence_of(|name| name.read_tagged_der())).ok()?;

    let addresses = names.iter().filter(|name| name.tag() == Tag::context(ADDRESS_TAG));
    Some(addresses.filter_map(|address| from_octets(address.value())).collect())
}

/// Splits a DER sequence into its elements.
fn elements(sequence: &[u8]) -> ASN1Result<Vec<Vec<u8>>> {
    parse_der(sequence, |sequence| sequence.collect_sequence_of(|element| element.read_der()))
}

/// Returns the value of `subjectAltName`, from a certificate's field `extensions`.
fn alternative_names(field: &[u8]) -> ASN1Result<Option<Vec<u8>>> {
    let extensions = parse_der(field, |field| {
        field.read_tagged(Tag::context(EXTENSIONS_TAG), |extensions| extensions.read_der())
    })?;
    for extension in elements(&extensions)? {
        let (id, value) = parse_der(&extension, |extension| {
            extension.read_sequence(|fields| {
                let id = fields.next().read_oid()?;
                let _is_critical = fields.read_optional(|flag| flag.read_bool())?;
                Ok((id, fields.next().read_bytes()?))
            })
        })?;
        if *id.components() == ALTERNATIVE_NAMES {
            return Ok(Some(value));
        }
    }
    Ok(None)
}

fn from_octets(octets: &[u8]) -> Option<IpAddr> {
    match <[u8; 4]>::try_from(octets) {
        Ok(v4) => Some(v4.into()),
        Err(_) => <[u8; 16]>::try_from(octets).ok().map(IpAddr::from),
    }
}
