//! A hub whose clients have a reliable subprotocol, and return to their connections.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

use crate::backend::{Backend, backend_api};
use crate::client::{Client, Refused};
use crate::cluster::{Cluster, Options};
use crate::eventually;
use crate::hub_key::{HUB_KEY, hub_token};
use crate::management::{Management, Reply};
use futures_util::future::join_all;
use serde_json::{Value, json};

pub const RELIABLE: &str = "json.reliable.webpubsub.azure.v1";

/// Three nodes with the hub `dev`.
pub async fn start(backend: &Backend, edge: &str) -> Cluster {
    start_with(backend, edge, "").await
}

pub async fn start_with(backend: &Backend, edge: &str, stage: &str) -> Cluster {
    let settings = format!(
        "edge: {{ listen: \"{{ip}}:0\", compression: message{edge} }}\n\
         drain: {{ grace_s: 0, window_s: 1 }}\n\
         principals:\n  app:\n    permissions: ['dev/*/*']\n    \
         hub_keys: [{{ key_file: hub.key }}]\n"
    );
    let apis = backend_api(&backend.url()).replace("dev: {}", &format!("dev: {{ {stage} }}"));
    let options = Options { apis, settings, ..Options::default() };
    let mut cluster = Cluster::prepare(options);
    std::fs::write(cluster.folder().join("hub.key"), HUB_KEY).unwrap();
    cluster.bring_up(0..3).await;
    cluster
}

/// A client with a reliable subprotocol, and what it needs to return.
pub struct Member {
    pub client: Client,
    pub id: String,
    pub reconnection_token: String,
}

impl Member {
    pub async fn connect(cluster: &Cluster, index: usize) -> Member {
        let claims = json!({ "sub": "ann", "webpubsub.group": ["room"] });
        Member::with_claims(cluster, index, &claims).await
    }

    pub async fn with_claims(cluster: &Cluster, index: usize, claims: &Value) -> Member {
        let query = format!("access_token={}", hub_token("/client/hubs/dev", claims));
        let mut client = open(cluster, index, &query).await.unwrap();
        let first: Value = serde_json::from_str(&client.text().await).unwrap();
        let field = |name: &str| first[name].as_str().unwrap().to_owned();
        let (id, reconnection_token) = (field("connectionId"), field("reconnectionToken"));
        Member { client, id, reconnection_token }
    }

    /// Connects with the ID and the token of the connection.
    pub async fn attempt(&self, cluster: &Cluster, index: usize) -> Client {
        self.try_attempt(cluster, index).await.unwrap()
    }

    pub async fn try_attempt(&self, cluster: &Cluster, index: usize) -> Result<Client, Refused> {
        let Member { id, reconnection_token, .. } = self;
        let query = format!("awps_connection_id={id}&awps_reconnection_token={reconnection_token}");
        open(cluster, index, &query).await
    }

    pub async fn acknowledge(&mut self, number: u64) {
        let frame = json!({ "type": "sequenceAck", "sequenceId": number });
        self.client.send(&frame.to_string()).await;
        // The answer shows that the acknowledgement was handled.
        self.client.send(r#"{"type":"ping"}"#).await;
        while self.client.text().await != r#"{"type":"pong"}"# {}
    }

    /// Expects messages with these numbers, whose data are the same.
    pub async fn expect(&mut self, numbers: std::ops::Range<u64>) {
        for number in numbers {
            let message: Value = serde_json::from_str(&self.client.text().await).unwrap();
            assert_eq!(
                (&message["sequenceId"], &message["data"]),
                (&json!(number), &json!(number))
            );
        }
    }
}

pub async fn open(cluster: &Cluster, index: usize, query: &str) -> Result<Client, Refused> {
    let url = cluster.url(index).replace("/dev", "/client/hubs/dev");
    // Nodes ignore extensions that they do not know, however long their names are.
    let extension = "x".repeat(2000);
    let headers = [("sec-websocket-protocol", RELIABLE), ("sec-websocket-extensions", &*extension)];
    Client::handshake(&format!("{url}?{query}"), &headers).await.map(|(client, _)| client)
}

/// Waits until this number of connections could continue at another node.
pub async fn await_copies(cluster: &Cluster, expected: usize) {
    eventually("connections to have copies", || async {
        let copies = [0, 1, 2].map(|index| cluster.metric(index, "posthorn_connections_protected"));
        let copies: f64 = join_all(copies).await.into_iter().flatten().sum();
        (copies == expected as f64).then_some(())
    })
    .await;
}

/// Publishes numbers to the group of the clients.
pub async fn publish(cluster: &Cluster, index: usize, numbers: std::ops::Range<u64>) {
    for number in numbers {
        let reply = try_publish(cluster, index, number).await;
        assert_eq!(reply.status, 202, "{}", reply.body);
    }
}

pub async fn try_publish(cluster: &Cluster, index: usize, number: u64) -> Reply {
    let api = Management::new(cluster.node(index).at("edge"));
    let path = "/api/hubs/dev/groups/room/:send";
    let api = api.with_token(&hub_token(path, &json!({})));
    let json = [("content-type", "application/json")];
    api.call("POST", path, &json, number.to_string().as_bytes()).await
}
