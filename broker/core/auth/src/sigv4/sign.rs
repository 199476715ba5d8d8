//! Signs requests with AWS Signature Version 4. The parent module shows the formula.
//!
//! aws-sigv4 derives the signing key again for each request, and a node may sign one for each
//! message of a client. This signer shares the cached keys and the canonical request with the
//! verifier. Tests sign with aws-sigv4, and compare the two.

use aws_lc_rs::hmac;
use posthorn_types::hash::Sha256;
use posthorn_types::timestamps::{BasicDay, BasicTime};

use crate::sigv4::canonical::{self, CanonicalOptions, PathEncoding};
use crate::sigv4::{ALGORITHM, Credentials, DayKeys, Request, Scope, TERMINATOR};

/// Signs a request, and returns the headers to add to it. All headers that it already has are
/// signed.
pub fn sign(
    keys: &DayKeys,
    request: &Request<'_>,
    credentials: &Credentials<'_>,
    scope: &Scope<'_>,
    now_ms: u64,
) -> Vec<(&'static str, String)> {
    let time = BasicTime(now_ms);
    let mut added = vec![("x-amz-date", time.to_string())];
    if let Some(token) = credentials.session_token {
        added.push(("x-amz-security-token", token.to_owned()));
    }

    let mut headers = request.headers.to_vec();
    headers.extend(added.iter().map(|(name, value)| (*name, value.as_bytes())));
    let mut signed_headers: Vec<_> =
        headers.iter().map(|(name, _)| name.to_ascii_lowercase()).collect();
    signed_headers.sort();
    signed_headers.dedup();
    let options = CanonicalOptions {
        path_encoding: PathEncoding::Again,
        query_without: None,
        signed_headers: &signed_headers,
        payload_hash: &Sha256::digest(request.body).to_string(),
    };
    let canonical = canonical::hash(&Request { headers: &headers, ..*request }, &options);
    let key = keys.get(credentials.secret_access_key, scope, time);
    let tag = hmac::sign(&key, string_to_sign(scope, time, canonical).as_bytes());
    let mut signature = Sha256([0; 32]);
    signature.0.copy_from_slice(tag.as_ref());

    let authorization = format!(
        "{ALGORITHM} Credential={}/{}, SignedHeaders={}, Signature={signature}",
        credentials.access_key_id,
        scope_text(scope, time),
        signed_headers.join(";"),
    );
    added.push(("authorization", authorization));
    added
}

/// Returns the text that the signature is an HMAC of. `canonical` is the hash of the canonical
/// request.
pub(super) fn string_to_sign(scope: &Scope<'_>, time: BasicTime, canonical: Sha256) -> String {
    [ALGORITHM, &time.to_string(), &scope_text(scope, time), &canonical.to_string()].join("\n")
}

/// Returns the credential scope, `day/region/service/aws4_request`.
fn scope_text(scope: &Scope<'_>, time: BasicTime) -> String {
    let Scope { region, service } = scope;
    [&*BasicDay(time.0).to_string(), region, service, TERMINATOR].join("/")
}
