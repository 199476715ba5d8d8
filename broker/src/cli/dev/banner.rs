//! Finds the paths and hubs that `posthorn dev` prints at its start. It suggests only paths at
//! which clients are accepted.
//!
//! Each *stage* (one instance of an API) has a path, and a *hub*, its endpoint for client libraries
//! that speak Web PubSub's protocols.

use std::net::SocketAddr;
use std::sync::Arc;

use posthorn_api_gateway::address::Target;
use posthorn_config::Config;
use posthorn_config::api::{Api, Authorization, ClientKind, stage_paths};

use crate::cli::print;

/// The path at which one kind of client connects to a stage.
pub(crate) struct Entrance {
    kind: ClientKind,
    pub(crate) path: String,
    /// The path of the stage, to which backends append `/@connections`. `None` if the stage has no
    /// path on this machine.
    endpoint: Option<String>,
    /// Whether `posthorn connect` needs nothing but the URL.
    pub(crate) is_open: bool,
}

impl Entrance {
    /// Returns one entrance for each stage that accepts any client on this machine.
    pub(crate) fn all(config: &Config) -> Vec<Entrance> {
        let mut entrances = Vec::new();
        for api in &config.apis {
            for (name, stage) in &api.stages {
                let endpoint = local_path(config, api, name);
                let hub_path = for_shell(&format!("/client/hubs/{}.{name}", api.id));
                let candidates = [
                    (ClientKind::Plain, endpoint.clone()),
                    (ClientKind::Hub, Some(hub_path)),
                    (ClientKind::Sse, endpoint.clone()),
                ];
                let accepted = candidates
                    .into_iter()
                    .find(|(kind, path)| stage.accepts(*kind) && path.is_some());
                let Some((kind, Some(path))) = accepted else { continue };

                let is_open = kind == ClientKind::Plain
                    && stage.authorization == Authorization::None
                    && stage.api_key.is_none();
                entrances.push(Entrance { kind, path, endpoint, is_open });
            }
        }
        entrances
    }

    /// Returns the entrance of a stage that the user has yet to deploy.
    pub(crate) fn placeholder() -> Entrance {
        let path = "/API/STAGE".to_owned();
        Entrance { kind: ClientKind::Plain, endpoint: Some(path.clone()), path, is_open: false }
    }

    pub(crate) fn url(&self, edge: SocketAddr) -> String {
        let scheme = if self.kind == ClientKind::Sse { "http" } else { "ws" };
        format!("{scheme}://{edge}{}", self.path)
    }

    /// Returns the URL to which backends post, if the stage has one on this machine.
    pub(crate) fn post_url(&self, listener: SocketAddr) -> Option<String> {
        let endpoint = self.endpoint.as_ref()?.trim_end_matches('/');
        Some(format!("http://{listener}{endpoint}/@connections/CONNECTION_ID"))
    }
}

/// Warns of each stage whose clients cannot connect on this machine, except at its hub.
pub(crate) fn warn_of_unreachable_stages(config: &Config) {
    for api in &config.apis {
        for (name, stage) in &api.stages {
            let needs_path = stage.accepts(ClientKind::Plain) || stage.accepts(ClientKind::Sse);
            if needs_path && local_path(config, api, name).is_none() {
                print::warning(&format!(
                    "{}/{name} has no URL on this machine, because its API sets \
                     `disable_execute_api_endpoint`: in `domain_names`, map it to a path that no other stage has",
                    api.id
                ));
            }
        }
    }
}

/// Returns the shortest path of the first stage that has a path on this machine, whichever clients
/// it accepts. Returns an empty path if there is no such stage.
pub(crate) fn first_path(config: &Config) -> String {
    let stages: Vec<_> =
        config.apis.iter().flat_map(|api| api.stages.keys().map(move |name| (api, name))).collect();
    let names: Vec<_> = stages.iter().map(|(api, name)| [&*api.id, &***name]).collect();

    for ((api, name), short_path) in stages.iter().zip(stage_paths(&names)) {
        if !api.disable_execute_api_endpoint {
            return for_shell(&short_path);
        }
        if let Some(path) = local_path(config, api, name) {
            return path;
        }
    }
    String::new()
}

/// Returns the path of a stage at the nodes' own addresses. With `disable_execute_api_endpoint`,
/// only a path that a custom domain name maps to the stage can lead there.
fn local_path(config: &Config, api: &Api, stage: &Arc<str>) -> Option<String> {
    if !api.disable_execute_api_endpoint {
        return Some(for_shell(&format!("/{}/{stage}", api.id)));
    }
    let target = Target { api: api.id.clone(), stage: stage.clone() };
    let address = config.addresses.address_of(&target, &config.edge.listen.to_string())?;
    // Any other address begins with a domain name.
    if address.starts_with('/') { Some(for_shell(&address)) } else { None }
}

/// Returns the full name (`API.STAGE`) of a hub of the first API that has one.
pub(crate) fn hub(apis: &[Arc<Api>]) -> Option<String> {
    apis.iter().find_map(|api| {
        let mut stages = api.hub_stage().into_iter().chain(&api.stages);
        let (name, _) = stages.find(|(_, stage)| stage.accepts(ClientKind::Hub))?;
        Some(format!("{}.{name}", api.id))
    })
}

/// Returns the first API's ID if that ID alone names one of its hubs. Otherwise returns the same as
/// [`hub`].
pub(crate) fn short_hub(apis: &[Arc<Api>]) -> Option<String> {
    let first = apis.first()?;
    if first.hub_stage().is_some() { Some(first.id.to_string()) } else { hub(apis) }
}

/// Escapes `$` in a path, because a shell would expand `$default` in the printed commands.
pub(crate) fn for_shell(path: &str) -> String {
    path.replace('$', "%24")
}
