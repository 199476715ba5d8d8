//! Builds the *canonical request* of AWS Signature Version 4: a normalized text with the method,
//! path, query, signed headers and body hash of a request. Signer and verifier compute it
//! independently, and the signature covers its hash.

use posthorn_types::hash::Sha256;

use crate::sigv4::Request;

/// The initial size of the buffer, which is enough for the canonical requests of SDKs.
const USUAL_BYTES: usize = 1024;

/// How often the path of a canonical request is percent-encoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PathEncoding {
    /// Encoded once more than on the wire: AWS's rule for all services except S3.
    Again,
    /// Decoded and then encoded once: AWS's rule for S3. Some signers use it for all services.
    Once,
}

/// The inputs of the canonical request besides the request itself.
pub(super) struct CanonicalOptions<'a> {
    pub path_encoding: PathEncoding,
    /// The query parameter that is not signed, because it contains the signature.
    pub query_without: Option<&'a str>,
    /// The names of the signed headers, sorted and without duplicates. They are in lower case if
    /// the signer follows the rules.
    pub signed_headers: &'a [String],
    /// The SHA-256 of the body in hexadecimal, or `UNSIGNED-PAYLOAD`.
    pub payload_hash: &'a str,
}

/// Returns the SHA-256 of the canonical request.
pub(super) fn hash(request: &Request<'_>, options: &CanonicalOptions<'_>) -> Sha256 {
    let CanonicalOptions { path_encoding, query_without, signed_headers, payload_hash } = *options;
    let mut text = Vec::with_capacity(USUAL_BYTES);
    put_line(&mut text, request.method);
    put_line(&mut text, &path(request.path, path_encoding));
    put_line(&mut text, &query(request.query, query_without));
    for name in signed_headers {
        put_header(&mut text, request, name);
    }
    // An empty line ends the headers.
    put_line(&mut text, "");
    put_line(&mut text, &signed_headers.join(";"));
    text.extend_from_slice(payload_hash.as_bytes());
    Sha256::digest(&text)
}

fn put_line(text: &mut Vec<u8>, line: &str) {
    text.extend_from_slice(line.as_bytes());
    text.push(b'\n');
}

/// Returns the canonical path: removes empty segments, resolves `.` and `..`, and percent-encodes
/// each segment.
pub(super) fn path(path: &str, encoding: PathEncoding) -> String {
    let mut segments = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => (),
            ".." => {
                segments.pop();
            }
            segment => segments.push(segment),
        }
    }

    let mut canonical = String::with_capacity(2 * path.len());
    for segment in segments {
        canonical.push('/');
        match encoding {
            PathEncoding::Again => put_encoded(&mut canonical, segment.as_bytes()),
            PathEncoding::Once => put_encoded(&mut canonical, &decode(segment)),
        }
    }
    if canonical.is_empty() || path.ends_with('/') {
        canonical.push('/');
    }
    canonical
}

/// Returns the canonical query: its parameters except `without`, percent-encoded, and sorted by
/// name and then by value.
fn query(query: &str, without: Option<&str>) -> String {
    let mut pairs = Vec::new();
    for (name, value) in query_pairs(query) {
        if without.is_none_or(|without| without.as_bytes() != name) {
            pairs.push((encode(&name), encode(&value)));
        }
    }
    pairs.sort();
    let pairs: Vec<_> = pairs.into_iter().map(|(name, value)| format!("{name}={value}")).collect();
    pairs.join("&")
}

/// Returns the decoded names and values of a query's parameters.
///
/// A `+` is decoded as a space, as it is in the events for backends. Otherwise a caller could
/// replace a signed `%2B` with `+`, and so change what the backend gets.
pub(super) fn query_pairs(query: &str) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
    query.split('&').filter(|pair| !pair.is_empty()).map(|pair| {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        (decode(&name.replace('+', " ")), decode(&value.replace('+', " ")))
    })
}

/// Appends a header's line, `name:value,value`. Whitespace is trimmed around each value, and
/// collapsed within it.
fn put_header(line: &mut Vec<u8>, request: &Request<'_>, name: &str) {
    line.extend_from_slice(name.as_bytes());
    let values = request.headers.iter().filter(|(other, _)| other.eq_ignore_ascii_case(name));
    for (index, (_, value)) in values.enumerate() {
        line.push(if index == 0 { b':' } else { b',' });
        let words = value.split(|byte| byte.is_ascii_whitespace());
        for (word_index, word) in words.filter(|word| !word.is_empty()).enumerate() {
            if word_index > 0 {
                line.push(b' ');
            }
            line.extend_from_slice(word);
        }
    }
    line.push(b'\n');
}

/// Percent-encodes everything except letters, digits and `-._~` (RFC 3986 section 2).
fn encode(bytes: &[u8]) -> String {
    let mut encoded = String::with_capacity(bytes.len());
    put_encoded(&mut encoded, bytes);
    encoded
}

/// Appends `bytes` to `text`, encoded as by [`encode`].
fn put_encoded(text: &mut String, bytes: &[u8]) {
    const DIGITS: &[u8; 16] = b"0123456789ABCDEF";
    for &byte in bytes {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            text.push(char::from(byte));
        } else {
            let digits = [DIGITS[usize::from(byte >> 4)], DIGITS[usize::from(byte & 15)]];
            text.push('%');
            text.extend(digits.map(char::from));
        }
    }
}

/// Decodes percent-escapes. Invalid escapes are left as they are.
fn decode(text: &str) -> Vec<u8> {
    let mut decoded = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let [first, after_first @ ..] = rest {
        if let [b'%', high, low, after_escape @ ..] = rest
            && let Some(byte) = escaped_byte(*high, *low)
        {
            decoded.push(byte);
            rest = after_escape;
        } else {
            decoded.push(*first);
            rest = after_first;
        }
    }
    decoded
}

/// Returns the byte that two hexadecimal digits stand for, or `None` if either is not such a digit.
fn escaped_byte(high: u8, low: u8) -> Option<u8> {
    let digit = |character: u8| char::from(character).to_digit(16);
    u8::try_from(digit(high)? << 4 | digit(low)?).ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn paths_are_encoded_once_more_or_exactly_once() {
        let again = |text| path(text, PathEncoding::Again);
        let once = |text| path(text, PathEncoding::Once);
        let wire = "/prod/@connections/L0SM9cOFvHcCIhw%3D";
        assert_eq!(again(wire), "/prod/%40connections/L0SM9cOFvHcCIhw%253D");
        assert_eq!(once(wire), "/prod/%40connections/L0SM9cOFvHcCIhw%3D");
        let encoded = "/prod/%40connections/L0SM9cOFvHcCIhw=";
        assert_eq!(again(encoded), "/prod/%2540connections/L0SM9cOFvHcCIhw%3D");
        assert_eq!(once(encoded), "/prod/%40connections/L0SM9cOFvHcCIhw%3D");
        assert_eq!(once("/a%2Fb%2e%2E/%"), "/a%2Fb../%25");
    }

    #[test]
    fn empty_and_dot_segments_are_removed_from_paths() {
        for (wire, canonical) in [
            ("", "/"),
            ("//", "/"),
            ("/a/./b//c/", "/a/b/c/"),
            ("/a/../../b", "/b"),
            ("/a/..", "/"),
            ("/%2e%2e", "/%252e%252e"),
        ] {
            assert_eq!(path(wire, PathEncoding::Again), canonical, "{wire}");
        }
    }

    #[test]
    fn query_parameters_are_encoded_and_sorted() {
        assert_eq!(query("b=2&a=%7e&b=1&&c&A=/", None), "A=%2F&a=~&b=1&b=2&c=");
        assert_eq!(query("a+b=c+d&e=%2B", None), "a%20b=c%20d&e=%2B");
        assert_eq!(query("a=1&X-Amz-Signature=2", Some("X-Amz-Signature")), "a=1");
    }

    proptest! {
        #[test]
        fn encoded_bytes_can_be_decoded(bytes: Vec<u8>) {
            prop_assert_eq!(decode(&encode(&bytes)), bytes);
        }
    }
}
