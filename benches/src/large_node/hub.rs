//! The hub of all clients, and the credentials for it.

use posthorn_chaos::authorized;
use posthorn_chaos::hub_client::connect_path;
use serde_json::json;
use tonic::Request;

pub const HUB: &str = "dev";
/// The group that gets the broadcasts.
pub const EVERYONE: &str = "everyone";
const TEAM_MEMBERS: u32 = 10;
const TOKEN: &str = "the token of the load generator";

pub const PRINCIPALS: &str = "
principals:
  app:
    permissions: ['dev/*/*', 'dev/*/inspect']
    token_sha256: ['3624ed66bbd56c4ddf9d0d4463df67ddff1dfddfe47eb71ca48ccd98f0bc0bea']
    hub_keys: [{ key_file: hub.key }]
";

pub fn api(copies: u8) -> String {
    let stage = format!("dev: {{ connection_copies: {copies} }}");
    posthorn_chaos::cluster::ECHO_API.replace("dev: {}", &stage)
}

/// The path of a new client. Its token has a user of its own, the group and a small team.
pub fn path(kind: &str, number: u32, group: &str) -> String {
    let (user, team) =
        (format!("{kind}-{number}"), format!("{kind}-team-{}", number / TEAM_MEMBERS));
    connect_path(HUB, &json!({ "sub": user, "webpubsub.group": [group, team] }))
}

pub fn call<T>(message: T) -> Request<T> {
    authorized(TOKEN, message)
}
