//! `posthorn token` signs the token with which a client connects to a *hub*, the endpoint for
//! client libraries that speak Web PubSub's protocols. Each stage of an API has a hub, named
//! `API.STAGE`.

use std::path::PathBuf;

use posthorn_api_gateway::address::Target;
use posthorn_authorization::hub_names::HubNames;
use posthorn_authorization::hubs::{HubKeys, TokenRequest};
use posthorn_base::clock::epoch_ms;
use posthorn_config::Config;
use posthorn_types::message::permissions::Permissions;

use crate::cli::setup::init;
use crate::cli::{Exit, print};

#[derive(clap::Args)]
pub(crate) struct TokenArguments {
    /// The configuration of a node. Its first access key for the hub signs the token.
    #[arg(long, value_name = "FILE", default_value = init::CONFIG)]
    config: PathBuf,
    /// The hub, if there are several: API.STAGE, or only the ID of its API.
    #[arg(long, value_name = "ID")]
    hub: Option<String>,
    /// The client's user ID.
    #[arg(long, value_name = "ID")]
    user: Option<String>,
    /// A group that the client joins when it connects. Can be repeated.
    #[arg(long = "group", value_name = "NAME")]
    groups: Vec<String>,
    /// A permission of the client, such as webpubsub.sendToGroup. Can be repeated.
    #[arg(long = "role", value_name = "ROLE")]
    roles: Vec<String>,
    /// How long the token is valid for new connections.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..=i64::from(TokenRequest::MINUTES_MAX)))]
    minutes: u32,
    /// Print JSON: `token`.
    #[arg(long)]
    json: bool,
}

pub(crate) fn token(arguments: &TokenArguments) -> Result<(), Exit> {
    let config = Config::load_valid_files(&arguments.config)
        .map_err(|errors| print::config_errors(&errors))?;
    if let Some(errors) = &config.fallback_cause {
        print::warning(&errors.to_string());
    }
    let token = sign(&config, arguments).map_err(|error| {
        print::fail(Exit::Usage, &format!("{}: {error}", arguments.config.display()), None)
    })?;
    if arguments.json {
        print::json(&serde_json::json!({ "token": token }))
    } else {
        print::line(&token)
    }
}

/// Finds the hub's stage in the configuration, and signs a token for it.
fn sign(config: &Config, arguments: &TokenArguments) -> Result<String, String> {
    // Ignore the API that the Helm chart adds for its test, unless it is the only one.
    let apis: Vec<_> = config
        .apis
        .iter()
        .filter(|api| config.apis.len() == 1 || *api.id != *"helm-test")
        .collect();
    let hub = match (&arguments.hub, &*apis) {
        (Some(hub), _) => &**hub,
        // If an API file was left out, the only loaded API may not be the intended one.
        (None, [only]) if config.fallback_cause.is_none() => &*only.id,
        (None, _) => return Err("name one of its APIs with --hub".to_owned()),
    };

    let names = HubNames::of(&config.apis);
    // The configuration does not list the stages of an API that is deployed to the running cluster.
    // So accept any stage of an API that may be deployed.
    let deployed = hub
        .split_once('.')
        .filter(|(id, _)| config.grants.of(id).is_some() && !config.has_file_for(id));
    let deployed = deployed.map(|(api, stage)| Target { api: api.into(), stage: stage.into() });
    let target = names.stage(hub).or(deployed.as_ref()).ok_or_else(|| {
        let id = hub.split('.').next().unwrap_or_default();
        if config.apis.iter().any(|api| *api.id == *id) || config.grants.of(id).is_some() {
            format!("name one of the API's stages: --hub {id}.STAGE")
        } else {
            "no API has the ID of --hub".to_owned()
        }
    })?;

    let TokenArguments { user, groups, roles, minutes, .. } = arguments;
    let is_unknown = |role: &&String| {
        Permissions::from_roles([role.as_str()]).is_ok_and(|known| known.roles().next().is_none())
    };
    for role in roles.iter().filter(is_unknown) {
        print::warning(&format!(
            "--role: nodes ignore `{role}`. Use a role such as webpubsub.sendToGroup"
        ));
    }

    let request = TokenRequest { user: user.as_deref(), groups, roles, minutes: *minutes };
    HubKeys::new(&config.principals)
        .sign(hub, [&target.api, &target.stage], &request, epoch_ms() / 1000)
        .map_err(|error| error.to_string())
}
