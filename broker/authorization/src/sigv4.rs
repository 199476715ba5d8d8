//! Authorizes clients that sign their handshake with Signature Version 4, in headers or in the
//! query of a presigned URL.

use std::sync::Arc;

use posthorn_api_gateway::event::handshake::HandshakeParts;
use posthorn_auth::arn::INVOKE;
use posthorn_auth::policy::{Decision, PolicyContext};
use posthorn_auth::principal::{Principal, Verb};
use posthorn_auth::sigv4::{self, SignatureRequirements, UnsignedPayload, VerifyError};
use posthorn_config::access::principals::PrincipalSettings;
use posthorn_config::access::user::{UserSettings, account_of};
use posthorn_types::connection_info::Signer;

use crate::StageIdentity;

/// Verifies signatures with the access keys of the *principals*, the configured identities.
pub struct SignatureAuthorizer {
    principals: Arc<PrincipalSettings>,
}

/// Why a signed handshake is rejected.
pub(super) enum SignerRejection {
    Signature(VerifyError),
    /// The signature is valid, but the signer may not connect.
    Denied {
        /// The text for the client.
        message: String,
        /// An explanation for operators, if no statement of the signer's policy matches.
        cause: Option<Box<str>>,
    },
}

impl SignatureAuthorizer {
    pub(super) fn new(principals: Arc<PrincipalSettings>) -> SignatureAuthorizer {
        SignatureAuthorizer { principals }
    }

    /// Verifies the handshake's signature, and checks that the signer may connect. Returns the
    /// signer, and the time of the signature in seconds.
    pub(super) fn authorize(
        &self,
        stage: &StageIdentity,
        parts: &HandshakeParts,
        policy_context: &PolicyContext<'_>,
    ) -> Result<(Signer, Option<u64>), SignerRejection> {
        let known = &self.principals.known;
        let headers: Vec<_> =
            parts.headers.iter().map(|(name, value)| (&**name, value.as_bytes())).collect();
        let request = sigv4::Request {
            method: "GET",
            path: &parts.path,
            query: &parts.query,
            headers: &headers,
            body: &[],
        };
        let requirements = SignatureRequirements {
            service: "execute-api",
            region: Some(&stage.region),
            // A handshake has no body that could have been changed.
            unsigned_payload: UnsignedPayload::Accepted,
        };
        let verified = sigv4::verify(&request, &requirements, policy_context.now_ms, |id| {
            known.credentials(id)
        });
        let access_key = verified.map_err(SignerRejection::Signature)?.access_key_id;
        let unknown = SignerRejection::Signature(VerifyError::UnknownKey);
        let principal = known.with_access_key(&access_key).ok_or(unknown)?;

        let user = self.principals.users.get(&principal.name);
        let signer = describe_signer(principal, user, stage, &access_key);
        let policy = user.and_then(|user| user.policy.as_ref());
        // The signer's IAM policy decides if it has one, and otherwise its permission `connect`.
        let decision = match policy {
            Some(policy) => {
                policy.evaluate(INVOKE, &stage.connect_arn(&stage.account_id), policy_context)
            }
            None if principal.may(Verb::Connect, &stage.api_id, &stage.name) => Decision::Allowed,
            None => Decision::ImplicitlyDenied,
        };
        if decision == Decision::Allowed {
            return Ok((signer, sigv4::signed_at_s(&request)));
        }

        let cause = policy.and_then(|policy| stage.explain_denial(policy, decision));
        let cause = cause.map(|cause| format!("principal {}: {cause}", principal.name).into());
        Err(SignerRejection::Denied { message: denial_message(&signer, stage, decision), cause })
    }
}

/// Describes the signer for `$context.identity`. Without a configured ARN, it is an IAM user of the
/// stage's account.
fn describe_signer(
    principal: &Principal,
    user: Option<&UserSettings>,
    stage: &StageIdentity,
    access_key: &str,
) -> Signer {
    let name = &principal.name;
    let arn = user.and_then(|user| user.arn.clone());
    let arn =
        arn.unwrap_or_else(|| format!("arn:aws:iam::{}:user/{name}", stage.account_id).into());
    Signer {
        account_id: account_of(&arn).unwrap_or(&stage.account_id).into(),
        access_key: access_key.into(),
        user: (&**name).into(),
        user_arn: arn,
    }
}

/// Returns the message for a signer that may not connect. It has the wording that was recorded from
/// API Gateway's `@connections`, with the account ID masked in the same way.
fn denial_message(signer: &Signer, stage: &StageIdentity, decision: Decision) -> String {
    let last_digits = &stage.account_id[stage.account_id.len().saturating_sub(4)..];
    let arn = stage.connect_arn(&format!("********{last_digits}"));
    let why = match decision {
        Decision::ExplicitlyDenied => "with an explicit deny in an identity-based policy",
        Decision::ImplicitlyDenied | Decision::Allowed => {
            "because no identity-based policy allows the execute-api:Invoke action"
        }
    };
    let user = &signer.user_arn;
    format!("User: {user} is not authorized to perform: {INVOKE} on resource: {arn} {why}")
}
