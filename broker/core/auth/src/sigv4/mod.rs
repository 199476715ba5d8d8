//! AWS Signature Version 4: signs requests to AWS, and verifies requests from AWS SDKs.
//!
//! ```text
//! canonical request = method path query headers signed-headers payload-hash, one per line
//! string to sign    = "AWS4-HMAC-SHA256" time scope hash(canonical request), one per line
//! scope             = day "/" region "/" service "/aws4_request"
//! signature         = HMAC(HMAC(HMAC(HMAC(HMAC("AWS4" secret, day), region), service),
//!                     "aws4_request"), string to sign)
//! ```
//!
//! The signature is in the `Authorization` header or in the query of a presigned URL.

mod canonical;
mod day_keys;
mod error;
mod present;
mod sign;
mod verify;

use std::fmt;

pub use day_keys::DayKeys;
pub use error::{IncompleteSignature, MissingParts, SignatureSource, VerifyError};
pub use sign::sign;
pub use verify::{
    CheckedHead, SignatureRequirements, UnsignedPayload, VerifiedSigner, check_head, signed_at_s,
    verify,
};

const ALGORITHM: &str = "AWS4-HMAC-SHA256";
const TERMINATOR: &str = "aws4_request";

/// Maximum difference between the clocks of signer and verifier. Also the lifetime of a signature
/// that does not specify one.
pub const SKEW_MAX_MS: u64 = 5 * 60 * 1000;
/// Maximum lifetime of a presigned URL: a week.
pub const EXPIRES_MAX_S: u64 = 7 * 24 * 60 * 60;

/// The parts of an HTTP request that are signed, as they are on the wire.
#[derive(Debug, Clone, Copy)]
pub struct Request<'a> {
    pub method: &'a str,
    /// The path, percent-encoded as it was received or will be sent.
    pub path: &'a str,
    /// The query string without `?`. Empty if there is none.
    pub query: &'a str,
    /// The headers, in the order of the request. `host` is required; for HTTP/2, pass `:authority`
    /// as `host`.
    pub headers: &'a [(&'a str, &'a [u8])],
    pub body: &'a [u8],
}

/// An AWS access key. Its `Debug` output omits the secrets.
#[derive(Clone, Copy)]
pub struct Credentials<'a> {
    pub access_key_id: &'a str,
    pub secret_access_key: &'a str,
    /// The session token, which only temporary credentials have.
    pub session_token: Option<&'a str>,
}

/// The region and service that a signature is valid for.
#[derive(Debug, Clone, Copy)]
pub struct Scope<'a> {
    pub region: &'a str,
    /// The service's name: `execute-api` for `@connections` and `$connect`, `lambda` for Lambda's
    /// Invoke API, `sqs` and the like for other services.
    pub service: &'a str,
}

impl<'a> Request<'a> {
    /// Returns the first value of a header. Names are case-insensitive.
    fn header(&self, name: &str) -> Option<&'a [u8]> {
        let mut headers = self.headers.iter();
        headers.find(|(other, _)| other.eq_ignore_ascii_case(name)).map(|(_, value)| *value)
    }
}

impl fmt::Debug for Credentials<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let id = &self.access_key_id;
        f.debug_struct("Credentials").field("access_key_id", id).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
