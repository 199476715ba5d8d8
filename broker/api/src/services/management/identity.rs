//! Authenticates HTTP requests by bearer token, client certificate or AWS Signature Version 4.
//!
//! A signature covers the body. So there are two steps: [`precheck`] looks at the headers, and
//! [`ClaimedIdentity::confirm`] finishes after the body was read.

use axum::http::header;
use axum::http::request::Parts;
use posthorn_auth::sigv4::{
    self, CheckedHead, Request, SignatureRequirements, UnsignedPayload, VerifyError,
};
use posthorn_authorization::callers::{
    Caller, CertificateNames, KnownCallers, Unauthenticated, find_bearer_token,
};
use posthorn_base::clock;

use crate::checks::callers::hosts::request_host;
use crate::services::management::response::ManagementRejection;

/// Service and region for which AWS's SDKs sign calls of this API. Any region is accepted.
const SIGNATURE_REQUIREMENTS: SignatureRequirements<'static> = SignatureRequirements {
    service: "execute-api",
    region: None,
    unsigned_payload: UnsignedPayload::Rejected,
};

/// The caller's identity as far as the request's headers show it.
pub(super) enum ClaimedIdentity<'k> {
    /// The caller is already authenticated.
    Known(Caller),
    /// The access key is known. The signature can only be verified with the body.
    Signed(Box<CheckedHead<'k>>),
}

/// Checks the credential as far as the headers allow, to reject unauthenticated callers before
/// their bodies are read.
pub(super) async fn precheck<'k>(
    known: &'k KnownCallers,
    head: &Parts,
) -> Result<ClaimedIdentity<'k>, ManagementRejection> {
    if !is_signed(head) {
        let certified = head.extensions.get::<CertificateNames>();
        let caller = known.by_credential(&head.headers, certified).await;
        return match caller {
            Ok(caller) => Ok(ClaimedIdentity::Known(caller)),
            Err(Unauthenticated::Missing) => {
                Err(ManagementRejection::Unauthenticated(VerifyError::Missing))
            }
            Err(Unauthenticated::UnknownToken(fault)) => {
                Err(ManagementRejection::UnknownToken(fault))
            }
            Err(Unauthenticated::NoKeys) => Err(ManagementRejection::NoKeys),
        };
    }

    // The body is not needed to check the headers.
    let checked = with_request(head, &[], |request| {
        let find_credentials = |id: &str| known.principals().credentials(id);
        sigv4::check_head(request, &SIGNATURE_REQUIREMENTS, clock::epoch_ms(), find_credentials)
    });
    Ok(ClaimedIdentity::Signed(Box::new(checked.map_err(ManagementRejection::Unauthenticated)?)))
}

/// Whether the request may be signed. An `Authorization` header that is not a bearer token counts
/// as a signature, so that it is rejected as an invalid one.
fn is_signed(head: &Parts) -> bool {
    let has_header = head.headers.contains_key(header::AUTHORIZATION);
    let is_presigned = head.uri.query().is_some_and(|query| query.contains("X-Amz-Algorithm="));
    is_presigned || (has_header && find_bearer_token(&head.headers).is_none())
}

impl ClaimedIdentity<'_> {
    /// Returns the caller, if it is already authenticated.
    pub(super) fn caller(&self) -> Option<&Caller> {
        match self {
            ClaimedIdentity::Known(caller) => Some(caller),
            ClaimedIdentity::Signed(_) => None,
        }
    }

    /// Verifies the signature over the whole request, if there is one, and returns the caller.
    pub(super) fn confirm(
        self,
        known: &KnownCallers,
        head: &Parts,
        body: &[u8],
    ) -> Result<Caller, VerifyError> {
        match self {
            ClaimedIdentity::Known(caller) => Ok(caller),
            ClaimedIdentity::Signed(checked) => {
                let verified = with_request(head, body, |request| {
                    checked.verify(request, clock::epoch_ms(), known.day_keys())
                })?;
                let principal = known.principals().with_access_key(&verified.access_key_id);
                Ok(known.caller(principal.ok_or(VerifyError::UnknownKey)?))
            }
        }
    }
}

/// Calls `action` with the request in the form that `sigv4` takes. An HTTP/2 request gets the
/// `host` header that its signature covers.
fn with_request<T>(head: &Parts, body: &[u8], action: impl FnOnce(&Request<'_>) -> T) -> T {
    let mut headers: Vec<_> =
        head.headers.iter().map(|(name, value)| (name.as_str(), value.as_bytes())).collect();
    if !head.headers.contains_key(header::HOST) {
        headers.push(("host", request_host(head).as_bytes()));
    }
    action(&Request {
        method: head.method.as_str(),
        path: head.uri.path(),
        query: head.uri.query().unwrap_or_default(),
        headers: &headers,
        body,
    })
}
