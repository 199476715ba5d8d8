//! Decides what the caller of one call may see and change of the deployed APIs.
//!
//! A *grant* is an entry in the operator's `deployed_apis`. It names APIs that may be deployed, and
//! the backends and secrets that they may use. A principal needs the permission `deploy`. An
//! anonymous caller must be local, and needs a grant with `allow_anonymous`.

use std::sync::Arc;

use posthorn_api_gateway::address::is_local_host;
use posthorn_auth::principal::Verb;
use posthorn_authorization::callers::{Caller, Denied};
use posthorn_config::Config;
use posthorn_config::deployed::grants::Grant;
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Status};

use crate::checks::callers::authentication::authenticated_caller;
use crate::checks::grpc_status::ApiError;

/// The caller of one call, and the configuration that decides its access to deployments.
pub(super) struct DeploymentAccess {
    pub(super) caller: Caller,
    pub(super) config: Arc<Config>,
    /// Whether the call comes from this machine, and not from a web page other than the console.
    is_local: bool,
}

impl DeploymentAccess {
    pub(super) fn for_request<T>(
        request: &Request<T>,
        config: Arc<Config>,
    ) -> Result<DeploymentAccess, Status> {
        let is_local = config.has_only_local_callers() && !is_from_other_page(request.metadata());
        Ok(DeploymentAccess { caller: authenticated_caller(request)?, config, is_local })
    }

    pub(super) fn may_deploy(&self, api: &str) -> bool {
        match self.caller.principal() {
            // The permission is for a whole API, so it names no stage.
            Some(_) => self.caller.may(Verb::Deploy, api, ""),
            None => self.config.grants.of(api).is_some_and(|grant| self.may_use(grant)),
        }
    }

    /// Whether the caller may see a *stage* (an instance) of the API. An empty `stage` stands for
    /// all stages.
    pub(super) fn may_inspect(&self, api: &str, stage: &str) -> bool {
        self.may_deploy(api) || self.caller.may(Verb::Inspect, api, stage)
    }

    /// Whether the caller may deploy some of the grant's APIs.
    pub(super) fn may_use(&self, grant: &Grant) -> bool {
        let Some(principal) = self.caller.principal() else {
            return self.is_local && grant.allow_anonymous;
        };
        let mut permissions = principal.permissions.iter();
        permissions.any(|permission| {
            permission.is_for(Verb::Deploy) && permission.is_for_some_of(&grant.apis)
        })
    }

    pub(super) fn require_deploy(&self, api: &str) -> Result<(), Status> {
        if self.may_deploy(api) {
            return Ok(());
        }
        let mut error = ApiError::denied_for_stage(Denied(Verb::Deploy), api, "*");
        if self.caller.principal().is_none() {
            error.message += ": with `api.allow_anonymous`, only local programs and the console can deploy, \
                              under a grant in `deployed_apis` that has `allow_anonymous`";
        }
        Err(error.into())
    }

    /// Checks that the caller may restore what only an operator can set: bans with their authors,
    /// and an API's past and precedence over files.
    pub(super) fn require_restore(&self) -> Result<(), Status> {
        if self.may_restore() { Ok(()) } else { Err(ApiError::from(Denied(Verb::Admin)).into()) }
    }

    pub(super) fn may_restore(&self) -> bool {
        self.caller.may_administer() && (self.caller.principal().is_some() || self.is_local)
    }

    /// Checks that the caller may deploy the API, and returns the API's grant. Fails if it has
    /// none.
    pub(super) fn require_grant(&self, api: &str) -> Result<&Grant, Status> {
        self.require_deploy(api)?;
        let grant = self.config.grants.of(api).ok_or_else(|| {
            let message = format!(
                "api_id: `{api}` has no grant: ask the operator to add it to `deployed_apis`"
            );
            ApiError::new(Code::FailedPrecondition, "NOT_GRANTED", message)
        })?;
        Ok(grant)
    }
}

/// Whether a request comes from a web page other than the local console.
///
/// Browsers send `Origin` with every POST. Even a page at another port of this machine counts as
/// another page.
fn is_from_other_page(headers: &MetadataMap) -> bool {
    let header = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let Some(origin) = header("origin") else { return false };
    let host = header("host").unwrap_or_default();
    let is_same = origin.split_once("://").is_some_and(|(_, authority)| authority == host)
        || header("sec-fetch-site") == Some("same-origin");
    !is_same || !is_local_host(host)
}
