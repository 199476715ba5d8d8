//! Posthorn, with a backend that adds each client to the group in its URL.

use std::io;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use axum::{Json, Router};
use bytes::Bytes;
use posthorn_chaos::backend::echo_api_with;
use posthorn_chaos::cluster::{Cluster, Options};
use posthorn_chaos::hub_key::{hub_key_variable, hub_token};
use posthorn_chaos::process::Launch;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::deployment::Group;
use super::http;
use crate::client::{Client, edge};

pub const TOKEN: &str = "the token of the load generator";
const TOKEN_SHA256: &str = "3624ed66bbd56c4ddf9d0d4463df67ddff1dfddfe47eb71ca48ccd98f0bc0bea";

/// The settings of a stage.
pub const PLAIN_STAGE: &str = "{}";
pub const STAGE_WITH_HISTORY: &str =
    "{ history: [{ groups: 'room-*', age_max_s: 300, messages_max: 10000, bytes_max: 1048576 }] }";

pub struct Posthorn {
    pub cluster: Cluster,
    _backend: JoinSet<io::Result<()>>,
}

impl Posthorn {
    pub async fn start(binary: Option<PathBuf>, nodes: u16, stage: &str) -> io::Result<Posthorn> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let apis = echo_api_with("$connect", &format!("http://{}", listener.local_addr()?));
        let apis = apis.replace("dev: {}", &format!("dev: {stage}"));
        let router = Router::new().fallback(async |Json(event): Json<Value>| {
            let group = event["queryStringParameters"]["group"].as_str();
            [("posthorn-groups", group.unwrap_or_default().to_owned())]
        });
        let mut _backend = JoinSet::new();
        _backend.spawn(axum::serve(listener, router).into_future());
        let settings = format!(
            "principals:\n  app:\n    permissions: ['dev/*/*']\n    \
             token_sha256: ['{TOKEN_SHA256}']\n    hub_keys: [{{ key_env: HUB_KEY }}]\n"
        );
        let mut cluster = Cluster::prepare(Options { nodes: nodes.into(), apis, settings });
        let launch = Launch { release: binary, ..vec![hub_key_variable()].into() };
        (0..cluster.len()).for_each(|node| cluster.equip(node, launch.clone()));
        cluster.bring_up(0..cluster.len()).await;
        Ok(Posthorn { cluster, _backend })
    }

    /// Returns a member of the group. It gets the messages after the position first.
    pub async fn join(
        &self,
        node: usize,
        group: Group,
        after: Option<&Value>,
    ) -> io::Result<Client> {
        let mut path = format!("/dev?group={}", name(group));
        // A reader needs the positions in the envelope to resume.
        if let Group::WithHistory(_) = group {
            path.push_str("&envelope=json");
        }
        if let Some(position) = after.and_then(Value::as_str) {
            path.push_str(&format!("&history_after={position}"));
        }
        Client::open(edge(&self.cluster, node), &path, "").await
    }
}

/// A publish by the REST API of hubs.
pub fn hub_publish(group: Group, payload: &str) -> Bytes {
    let path = format!("/api/hubs/dev/groups/{}/:send", name(group));
    http::post(&path, &headers(&hub_token(&path, &json!({}))), payload)
}

pub fn publish(group: Group, payload: &str) -> Bytes {
    http::post(&format!("/dev/@groups/{}", name(group)), &headers(TOKEN), payload)
}

pub fn post(id: &str, payload: &str) -> Bytes {
    http::post(&format!("/dev/@connections/{id}"), &headers(TOKEN), payload)
}

fn headers(token: &str) -> String {
    format!("Authorization: Bearer {token}\r\nContent-Type: text/plain\r\n")
}

fn name(group: Group) -> String {
    match group {
        Group::Plain(number) => format!("user-{number}"),
        Group::WithHistory(number) => format!("room-{number}"),
    }
}
