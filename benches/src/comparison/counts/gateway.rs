//! Two counted nodes with their backends and credentials. Backends call one node, and the clients
//! are at the other.
//!
//! The leader has no part in the calls with TLS, and its timers would blur their allocations. So
//! that cluster's leader is a third node, which is not counted.

use std::io;
use std::net::SocketAddr;

use axum::Router;
use bytes::Bytes;
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::lambda::Lambda;
use posthorn_chaos::management::{Management, now_ms};
use posthorn_chaos::process::Launch;
use posthorn_chaos::server::Serving;
use posthorn_chaos::signers::{REGION, SECRET};
use serde_json::json;
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint};

use super::operation::{Operation, Transport};
use crate::client::edge;
use crate::comparison::backend::Backend;
use crate::comparison::credentials::{AUDIENCE, Credentials, ISSUER};
use crate::comparison::deployment::Group;
use crate::comparison::grpc::Grpc;
use crate::comparison::handshake::Handshake;
use crate::comparison::http::{self, Http};
use crate::comparison::posthorn::{self, TOKEN_SHA256};
use crate::stream::Stream;
use crate::usage::process;

const LEADER: usize = 0;
const ACCESS_KEY_ID: &str = "AKIDEXAMPLE";
const JWT_SUBJECT: &str = "backend";
/// Under callgrind, everything takes fifty times as long.
const PATIENT_CLUSTER: &str = concat!(
    "  heartbeat_ms: 1000\n  election_timeout_ms: 10000\n",
    "  lease_renew_interval_ms: 5000\n  lease_ms: 30000\n  node_timeout_ms: 60000\n",
);

pub struct Gateway {
    cluster: Cluster,
    clients_node: usize,
    called_node: usize,
    transport: Transport,
    credentials: Credentials,
    _backends: Backends,
}

struct Backends {
    small: Backend,
    large: Serving,
    lambda: Lambda,
}

impl Gateway {
    pub async fn start(launch: Launch, transport: Transport) -> io::Result<Gateway> {
        let credentials = Credentials::new().await?;
        let backends = Backends::start().await?;
        let clients_node = if transport == Transport::Tls { LEADER + 1 } else { LEADER };
        let called_node = clients_node + 1;
        let uncounted = Launch { release: launch.release.clone(), ..Launch::default() };
        let mut cluster = Cluster::of(called_node + 1)
            .one_voter()
            .launch(launch)
            .cluster_keys(PATIENT_CLUSTER)
            .apis(backends.apis())
            .settings(listeners(transport, &credentials))
            .settings(identities(&credentials, &backends.lambda))
            .file("secret", SECRET)
            .prepare();
        if clients_node != LEADER {
            cluster.equip(LEADER, uncounted);
        }
        Box::pin(cluster.bring_up(0..cluster.len())).await;
        Ok(Gateway {
            cluster,
            clients_node,
            called_node,
            transport,
            credentials,
            _backends: backends,
        })
    }

    pub fn processes(&self) -> Vec<u32> {
        [self.clients_node, self.called_node].map(|node| process(&self.cluster, node)).into()
    }

    pub fn handshake(&self, group: Group) -> Handshake {
        let mut path = format!("/dev?group={}", posthorn::name(group));
        if matches!(group, Group::New(_)) {
            path += &format!("&user={}", group.user());
        }
        Handshake {
            edge: edge(&self.cluster, self.clients_node),
            tls: self.connector().cloned(),
            path,
            headers: String::new(),
            commands: Vec::new(),
        }
    }

    pub async fn http(&self) -> io::Result<Http> {
        Stream::connect(self.api(), self.connector()).await.map(Http::new)
    }

    pub async fn grpc(&self) -> io::Result<Grpc> {
        let tls = (self.transport == Transport::Tls).then_some(&self.credentials.grpc);
        Grpc::connect(self.api(), tls).await
    }

    pub async fn channel(&self) -> io::Result<Channel> {
        let endpoint = match self.transport {
            Transport::Tls => Endpoint::from_shared(format!("https://{}", self.api()))
                .and_then(|endpoint| endpoint.tls_config(self.credentials.grpc.clone())),
            Transport::Plain => Endpoint::from_shared(format!("http://{}", self.api())),
        };
        endpoint.map_err(io::Error::other)?.connect().await.map_err(io::Error::other)
    }

    pub fn jwt(&self) -> String {
        self.credentials.token(JWT_SUBJECT)
    }

    /// A request to `@connections`. Like an SDK, it signs a header that differs for each call.
    pub fn signed_post(&self, id: &str, text: &str, turn: usize) -> Bytes {
        let path = format!("/dev/@connections/{id}");
        let invocation = ("amz-sdk-invocation-id", format!("{turn:036}"));
        let signer = Management::new(self.api()).as_host("any").with_key(ACCESS_KEY_ID, SECRET);
        let signed = [(invocation.0, invocation.1.as_str())];
        let mut headers = signer.signature("POST", &path, &signed, text.as_bytes(), now_ms());
        headers.push(invocation);
        let lines = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n"));
        http::post(&path, &lines.collect::<String>(), text)
    }

    fn api(&self) -> SocketAddr {
        self.cluster.node(self.called_node).at("api")
    }

    fn connector(&self) -> Option<&TlsConnector> {
        (self.transport == Transport::Tls).then_some(&self.credentials.connector)
    }
}

impl Backends {
    async fn start() -> io::Result<Backends> {
        let large_reply = |_request: Bytes| async { Operation::HttpRequest32k.payload() };
        let result = json!({ "statusCode": 200, "body": Operation::LambdaRequest8k.payload() });
        Ok(Backends {
            small: Backend::start().await?,
            large: Serving::router(Router::new().fallback(large_reply)).await,
            lambda: Lambda::start(move |_, _| Ok(result.clone())).await,
        })
    }

    fn apis(&self) -> String {
        let Backend { http, grpc, .. } = &self.small;
        let large = self.large.url();
        format!(
            "
apis:
  dev:
    route_selection_expression: $request.body.action
    routes:
      $connect: {{ target: integrations/connect }}
      http: {{ target: integrations/http, route_response_selection_expression: $default }}
      large: {{ target: integrations/large, route_response_selection_expression: $default }}
      grpc: {{ target: integrations/grpc, route_response_selection_expression: $default }}
      lambda: {{ target: integrations/lambda, route_response_selection_expression: $default }}
      whoami: {{ target: integrations/whoami, route_response_selection_expression: $default }}
    integrations:
      connect: {{ integration_type: HTTP_EVENT, integration_uri: 'http://{http}/posthorn/connect' }}
      http: {{ integration_type: HTTP_EVENT, integration_uri: 'http://{http}/posthorn/request' }}
      large: {{ integration_type: HTTP_EVENT, integration_uri: '{large}' }}
      grpc: {{ integration_type: GRPC, integration_uri: 'http://{grpc}' }}
      lambda: {{ integration_type: AWS_PROXY, integration_uri: reply }}
      whoami: {{ integration_type: MOCK, mock_response: {{ body: '$context.connectionId' }} }}
    stages:
      dev: {{}}
"
        )
    }
}

fn listeners(transport: Transport, credentials: &Credentials) -> String {
    // Pings would count as the work of an operation.
    let mut edge =
        json!({ "listen": "{ip}:0", "ping_interval_s": "none", "handshake_timeout_ms": 60_000 });
    let mut api = json!({ "listen": "{ip}:0", "post_timeout_ms": 30_000 });
    if transport == Transport::Tls {
        let Credentials { certificate_file, key_file, .. } = credentials;
        edge["tls"] = json!({ "cert_file": certificate_file, "key_file": key_file });
        api["tls"] = edge["tls"].clone();
    }
    format!("edge: {edge}\napi: {api}\n")
}

/// The credentials with which the nodes call Lambda, and those that they accept.
fn identities(credentials: &Credentials, lambda: &Lambda) -> String {
    let keys = credentials.issuer.url();
    let endpoint = lambda.endpoint();
    format!(
        "
aws:
  region: {REGION}
  lambda_endpoint: '{endpoint}'
  access_key_id: {ACCESS_KEY_ID}
  secret_access_key_file: secret
principals:
  app:
    permissions: ['dev/*/*']
    token_sha256: ['{TOKEN_SHA256}']
    hub_keys: [{{ key_env: HUB_KEY }}]
    access_keys: [{{ access_key_id: {ACCESS_KEY_ID}, secret_access_key_file: secret }}]
    json_web_tokens:
      - claims: {{ sub: {JWT_SUBJECT} }}
        jwt_configuration: {{ issuer: '{ISSUER}', audience: [{AUDIENCE}], jwks_uri: '{keys}' }}
"
    )
}
