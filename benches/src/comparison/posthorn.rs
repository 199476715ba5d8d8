//! Posthorn, with a backend that gives each client the group and the user in its URL.

use std::io;
use std::path::PathBuf;

use bytes::Bytes;
use posthorn_chaos::audiences;
use posthorn_chaos::cluster::{Cluster, ClusterBuilder};
use posthorn_chaos::hub_key::hub_token;
use posthorn_chaos::process::Launch;
use posthorn_proto::v1::PublishRequest;
use posthorn_proto::v1::publish_request::Payload;
use serde_json::{Value, json};

use super::backend::Backend;
use super::credentials::{AUDIENCE, Credentials, ISSUER};
use super::deployment::{Group, Protocol, Purpose, Setup};
use super::grpc::Method;
use super::handshake::Handshake;
use super::http;
use crate::client::edge;

const AUTHORIZATION: &str = "Bearer the token of the load generator";
pub const TOKEN_SHA256: &str = "3624ed66bbd56c4ddf9d0d4463df67ddff1dfddfe47eb71ca48ccd98f0bc0bea";
const STAGE_WITH_HISTORY: &str =
    "{ history: [{ groups: 'room-*', age_max_s: 300, messages_max: 10000, bytes_max: 1048576 }] }";
pub const POST: Method = Method {
    path: "/posthorn.v1.ConnectionService/PostToConnection",
    authorization: AUTHORIZATION,
};
pub const PUBLISH: Method =
    Method { path: "/posthorn.v1.GroupService/Publish", authorization: AUTHORIZATION };

pub struct Posthorn {
    pub cluster: Cluster,
    _backend: Backend,
}

/// Starts a cluster of this binary. Without a path, it is the one next to this program.
pub async fn start_cluster(binary: Option<PathBuf>, builder: ClusterBuilder) -> Cluster {
    builder.launch(Launch { release: binary, ..Launch::default() }).start().await
}

impl Posthorn {
    pub async fn start(binary: Option<PathBuf>, setup: &Setup) -> io::Result<Posthorn> {
        let launch = Launch { release: binary, ..Launch::default() };
        Posthorn::start_from(Cluster::of(setup.nodes.into()).launch(launch), setup).await
    }

    /// Adds the backend, its API and a principal to the description of a cluster.
    pub async fn start_from(builder: ClusterBuilder, setup: &Setup) -> io::Result<Posthorn> {
        let _backend = Backend::start().await?;
        let builder = builder.apis(apis(setup, &_backend)).settings(settings(setup.credentials()));
        Ok(Posthorn { cluster: builder.start().await, _backend })
    }

    pub fn handshake(
        &self,
        node: usize,
        group: Group,
        after: Option<&Value>,
        credentials: Option<&Credentials>,
    ) -> Handshake {
        let mut path = format!("/dev?group={}", name(group));
        match group {
            Group::Plain(_) => (),
            // A reader needs the positions in the envelope to resume.
            Group::WithHistory(_) => path.push_str("&envelope=json"),
            Group::New(_) => path.push_str(&format!("&user={}", group.user())),
        }
        if let Some(position) = after.and_then(Value::as_str) {
            path.push_str(&format!("&history_after={position}"));
        }
        let token = credentials.map(|credentials| credentials.token(&group.user()));
        Handshake {
            edge: edge(&self.cluster, node),
            tls: credentials.map(|credentials| credentials.connector.clone()),
            path,
            headers: token
                .map_or(String::new(), |token| format!("Authorization: Bearer {token}\r\n")),
            commands: Vec::new(),
        }
    }

    /// The updates of the directory that all nodes have proposed and seen committed.
    pub async fn commits(&self) -> io::Result<f64> {
        let mut commits = 0.0;
        for node in 0..self.cluster.len() {
            let count = self.cluster.metric(node, "posthorn_directory_commit_seconds_count").await;
            commits +=
                count.ok_or_else(|| io::Error::other("a node does not report its commits"))?;
        }
        Ok(commits)
    }
}

/// A publish by the REST API of hubs, with the query that SDKs add.
pub fn hub_publish(group: Group, payload: &str) -> Bytes {
    let path = format!("/api/hubs/dev/groups/{}/:send?api-version=2024-12-01", name(group));
    http::post(&path, &headers(&format!("Bearer {}", hub_token(&path, &json!({})))), payload)
}

pub fn publish(group: Group, payload: &str) -> Bytes {
    http::post(&format!("/dev/@groups/{}", name(group)), &headers(AUTHORIZATION), payload)
}

pub fn grpc_publish(group: Group, payload: &str) -> PublishRequest {
    PublishRequest {
        audience: Some(audiences::group(&name(group))),
        payload: Some(Payload::Text(payload.to_owned())),
        ..PublishRequest::default()
    }
}

/// The same as a JSON call.
pub fn json_publish(group: Group, payload: &str) -> Bytes {
    let headers = format!("Authorization: {AUTHORIZATION}\r\nContent-Type: application/json\r\n");
    let audience = json!({ "apiId": "dev", "stage": "dev", "group": name(group) });
    let body = json!({ "audience": audience, "text": payload });
    http::post(PUBLISH.path, &headers, &body.to_string())
}

pub fn post(id: &str, payload: &str) -> Bytes {
    http::post(&format!("/dev/@connections/{id}"), &headers(AUTHORIZATION), payload)
}

/// A client's message that a two-way route passes to the backend.
pub fn request(protocol: Protocol, payload: &str) -> Value {
    json!({ "action": protocol.name(), "data": payload })
}

fn apis(setup: &Setup, Backend { http, grpc, .. }: &Backend) -> String {
    let stage = if setup.purpose == Purpose::Histories { STAGE_WITH_HISTORY } else { "{}" };
    let (mut authorizers, mut authorization) = (json!({}), "");
    if let Some(Credentials { issuer, .. }) = setup.credentials() {
        authorizers["login"] = json!({
            "authorizer_type": "JWT",
            "identity_source": ["route.request.header.Authorization"],
            "jwt_configuration": { "issuer": ISSUER, "audience": [AUDIENCE], "jwks_uri": issuer.url() },
        });
        authorization = ", authorization_type: JWT, authorizer_id: login";
    }
    format!(
        "
apis:
  dev:
    route_selection_expression: $request.body.action
    authorizers: {authorizers}
    routes:
      $connect: {{ target: integrations/connect{authorization} }}
      http: {{ target: integrations/http, route_response_selection_expression: $default }}
      grpc: {{ target: integrations/grpc, route_response_selection_expression: $default }}
      whoami: {{ target: integrations/whoami, route_response_selection_expression: $default }}
    integrations:
      connect: {{ integration_type: HTTP_EVENT, integration_uri: 'http://{http}/posthorn/connect' }}
      http: {{ integration_type: HTTP_EVENT, integration_uri: 'http://{http}/posthorn/request' }}
      grpc: {{ integration_type: GRPC, integration_uri: 'http://{grpc}' }}
      whoami: {{ integration_type: MOCK, mock_response: {{ body: '$context.connectionId' }} }}
    stages:
      dev: {stage}
"
    )
}

fn settings(credentials: Option<&Credentials>) -> String {
    let mut settings = format!(
        "principals:\n  app:\n    permissions: ['dev/*/*']\n    \
         token_sha256: ['{TOKEN_SHA256}']\n    hub_keys: [{{ key_env: HUB_KEY }}]\n"
    );
    if let Some(Credentials { certificate_file, key_file, .. }) = credentials {
        let tls = json!({ "cert_file": certificate_file, "key_file": key_file });
        let listener = json!({ "listen": "{ip}:0", "tls": tls });
        settings.push_str(&format!("edge: {listener}\napi: {listener}\n"));
    }
    settings
}

fn headers(authorization: &str) -> String {
    format!("Authorization: {authorization}\r\nContent-Type: text/plain\r\n")
}

pub fn name(group: Group) -> String {
    match group {
        Group::Plain(number) => format!("user-{number}"),
        Group::WithHistory(number) => format!("room-{number}"),
        Group::New(number) => format!("new-{number}"),
    }
}
