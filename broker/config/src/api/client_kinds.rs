//! The kinds of client that a stage accepts.

use std::sync::Arc;

use posthorn_api_gateway::route::table::RouteKey;
use posthorn_auth::principal::Verb;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::api::{
    Api, Authorization, NO_INTEGRATION, RawApi, RawStage, RouteSettings, StageSettings,
};
use crate::error::Fault;
use crate::principals::PrincipalSettings;

/// The stage that a hub is, if its API has several.
pub const HUB_STAGE: &str = "hub";

/// A way to connect to a stage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ClientKind {
    /// At the stage's URL, authorized as the route `$connect` says.
    Plain,
    /// At the hub's URL, with a token that is signed with an access key.
    Hub,
    /// At the hub's URL, with such a token or without any. Then only the answer to `$connect` gives the client a user and roles.
    Anonymous,
    /// At the stage's URL, authorized like `plain`, with server-sent events instead of a WebSocket.
    Sse,
}

/// How clients at a hub's URL are authorized.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum HubAuthorization {
    /// By a token that is signed with an access key.
    #[default]
    HubKey,
    /// As the route `$connect` says, like plain clients. The hub needs no access key, but tokens that are signed with one are
    /// still accepted.
    Stage,
}

impl RawStage {
    pub(super) fn hub_authorization(&self, place: &str) -> Result<HubAuthorization, Fault> {
        let names = |kind| self.clients.as_ref().map(|kinds| kinds.contains(&kind));
        let rule = match self.hub_authorization.unwrap_or_default() {
            HubAuthorization::Stage if names(ClientKind::Anonymous) == Some(true) => {
                "cannot be `stage` while `clients` has `anonymous`: write `hub` there"
            }
            HubAuthorization::Stage if names(ClientKind::Hub) == Some(false) => {
                "has no effect: add `hub` to `clients`"
            }
            valid @ (HubAuthorization::HubKey | HubAuthorization::Stage) => return Ok(valid),
        };
        Err(Fault::new(format!("{place}.hub_authorization"), rule))
    }
}

impl StageSettings {
    pub fn accepts(&self, kind: ClientKind) -> bool {
        let kinds = self.clients.as_deref().unwrap_or(&[ClientKind::Plain, ClientKind::Hub]);
        kinds.contains(&kind) || kind == ClientKind::Hub && kinds.contains(&ClientKind::Anonymous)
    }
}

impl Api {
    /// A warning if a stage is meant for the clients of a hub, but does not say whether its authorizer is for them.
    pub(super) fn ignored_authorizer(&self, written: &RawApi) -> Option<Fault> {
        let (name, stage) = self.hub_stage()?;
        let is_for_hub = stage.clients.is_some() || self.routes.contains_key(RouteKey::MAY_JOIN);
        let is_ignored = stage.authorization != Authorization::None
            && is_for_hub
            && stage.accepts(ClientKind::Hub)
            && written.stages.get(name)?.hub_authorization.is_none();
        let rule = "the hub ignores the authorizer of $connect: set `hub_authorization: stage`, or `hub_key` to keep this";
        is_ignored.then(|| Fault::new(format!("stages.{name}"), rule))
    }

    pub fn hub_stage(&self) -> Option<(&Arc<str>, &StageSettings)> {
        self.stages.iter().find(|(name, _)| self.stages.len() == 1 || ***name == *HUB_STAGE)
    }

    /// A warning if clients need a token at the hub's URL, but nothing at the URL of its stage, and nobody has chosen that. Or if
    /// nothing checks the clients that the stage is to authorize.
    pub(crate) fn open_hub(&self, principals: &PrincipalSettings) -> Option<Fault> {
        let (name, stage) = self.hub_stage()?;
        let is_open = matches!(stage.authorization, Authorization::None) && stage.api_key.is_none();
        if stage.hub_authorization == HubAuthorization::Stage {
            let asks = |route: &RouteSettings| *route.integration != *NO_INTEGRATION;
            let rule = "lets every client in, with any token or none: give the route $connect an authorizer or a target";
            let place = format!("apis.{}.stages.{name}.hub_authorization", self.id);
            let is_unguarded = is_open && !self.routes.get(RouteKey::CONNECT).is_some_and(asks);
            return is_unguarded.then(|| Fault::new(place, rule));
        }
        let has_key = principals.known.iter().any(|one| {
            one.may(Verb::Connect, &self.id, name)
                && principals.hub_keys.iter().any(|key| key.principal == one.name)
        });
        let rule = "clients can connect to this hub without a token, at the stage's URL: \
                    set `clients: [plain]` if you use no hub, `clients: [hub]` if all clients have its tokens, \
                    or `clients: [plain, hub]` to keep this";
        let is_unnoticed = is_open && has_key && stage.clients.is_none();
        is_unnoticed.then(|| Fault::new(format!("apis.{}.stages.{name}", self.id), rule))
    }
}

/// Where plain clients connect to each API's stage. One whose name is unique needs no API ID in its path.
pub fn stage_paths(stages: &[[&str; 2]]) -> Vec<String> {
    let path = |[api, stage]: &[&str; 2]| {
        let is_unique = stages.iter().filter(|[_, name]| name == stage).count() == 1;
        if is_unique { format!("/{stage}") } else { format!("/{api}/{stage}") }
    };
    stages.iter().map(path).collect()
}
