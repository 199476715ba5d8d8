//! Checks a new client against the bans, each time that its handshake learns more about it: its
//! address, its credentials, and the user that `$connect` names.

use std::net::IpAddr;
use std::sync::Arc;

use posthorn_api_gateway::event::handshake::HandshakeParts;
use posthorn_api_gateway::failures::FailureReason;
use posthorn_authorization::clients::AcceptedClient;
use posthorn_authorization::refusal::ClientRejection;
use posthorn_cluster::bans::{ClientIdentity, TokenAge};
use posthorn_stages::Stage;
use posthorn_types::connection_info::ConnectionInfo;

use crate::backends::connect_answer::ConnectResponse;
use crate::bans::rejection_for;
use crate::delivery::{ConnectionHandle, Delivery};

/// Rejects the handshakes of banned clients.
#[derive(Clone)]
pub struct BanChecks(pub(super) Arc<Delivery>);

impl BanChecks {
    /// Rejects a blocked address.
    pub fn check_address(&self, stage: &Stage, address: IpAddr) -> Result<(), ClientRejection> {
        let identity = &stage.identity;
        self.check(&ClientIdentity::from_address(&identity.api_id, &identity.name, address))
    }

    /// Rejects a blocked user or a revoked token. Returns the token's age for the last check.
    pub(super) fn check_credentials(
        &self,
        stage: &Stage,
        info: &ConnectionInfo,
        parts: &HandshakeParts,
        accepted: &AcceptedClient,
    ) -> Result<TokenAge, ClientRejection> {
        let token = issue_time(stage, info, parts, accepted);
        let endpoint = &info.endpoint;
        let anonymous =
            ClientIdentity::from_address(&endpoint.api_id, &endpoint.stage, info.source_ip);
        // The second entry is for the user that `$connect` may name, which is not known yet.
        let users = [accepted.user_id(), None];
        self.check(&ClientIdentity { users, token, ..anonymous })?;
        Ok(token)
    }

    /// Returns the versions of the bans that name the client when `$connect` responds.
    pub(super) fn stamps(&self, info: &ConnectionInfo, response: &ConnectResponse) -> Vec<u64> {
        self.0.bans().stamps(info, response.user_id.as_deref())
    }

    /// Overrules the backend if it has named a banned user, or if a ban is newer than the earlier
    /// checks. If such a ban has already closed the connection, applying the response has failed
    /// too, and the ban is the better reason to report.
    pub(super) fn check_accepted(
        &self,
        stage: &Stage,
        handle: &Arc<ConnectionHandle>,
        token: TokenAge,
        stamps: &[u64],
        response: &mut ConnectResponse,
    ) {
        let Err(cause) = self.0.bans().admit(handle, token, stamps) else { return };
        let rejection = handle.read(|session| {
            rejection_for(
                cause,
                &ClientIdentity { token, ..session.profile.identity(&handle.info) },
            )
        });
        let details = rejection.reason.as_deref().unwrap_or_default();
        stage.on_rejected(&handle.info, "$connect", FailureReason::Banned, details);
        response.overrule(&rejection);
    }

    fn check(&self, client: &ClientIdentity<'_>) -> Result<(), ClientRejection> {
        self.0.bans().authorize(client).map_err(|cause| rejection_for(cause, client))
    }
}

/// Returns when a client's credentials were issued. A signed request has the time of its signature.
/// A token has the claim `iat`, and an authorizer can set `iat` in its context.
fn issue_time(
    stage: &Stage,
    info: &ConnectionInfo,
    parts: &HandshakeParts,
    accepted: &AcceptedClient,
) -> TokenAge {
    let now_s = info.connected_at_ms / 1000;
    if accepted.signer.is_some() {
        return TokenAge::new(accepted.signed_at_s, now_s);
    }
    let Some(authorized) = &accepted.authorized else { return TokenAge::Absent };

    let claims = parts.claims.iter().map(|(name, value)| (&**name, &**value));
    let context = authorized.context.iter().map(|(name, value)| (&**name, &**value));
    let Some((_, text)) = claims.chain(context).find(|(name, _)| *name == "iat") else {
        return TokenAge::Undated;
    };
    let token_age = TokenAge::new(text.parse::<f64>().ok().map(|seconds| seconds as u64), now_s);
    if token_age == TokenAge::Undated {
        let warning = "`iat` is in the future, or not in seconds since 1970: a revocation would also reject new logins";
        stage.warn(info, "$connect", warning);
    }
    token_age
}
