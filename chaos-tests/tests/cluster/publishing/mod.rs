//! Publishes that are repeated or bounded, histories, who is online, and server-sent events.

mod events;
mod failures;
mod histories;
mod joins;
mod members;
mod presence;
mod streams;

use posthorn_chaos::client::Client;
use posthorn_chaos::cluster::{Cluster, Options};
use posthorn_chaos::hub_key::{HUB_PRINCIPAL, hub_key_variable};
use posthorn_chaos::management::{Management, Reply};
use posthorn_chaos::readers::{self, Events};
use posthorn_chaos::server::Server;
use posthorn_proto::v1::group_service_client::GroupServiceClient;
use serde_json::Value;
use tonic::transport::Channel;

struct Stage {
    cluster: Cluster,
    backend: Server,
}

impl Stage {
    async fn start(nodes: u32) -> Stage {
        Stage::start_with(nodes, "", "").await
    }

    async fn start_with(nodes: u32, stage: &str, settings: &str) -> Stage {
        let backend = Server::start(readers::answer).await;
        let open = format!("api: {{ listen: '{{ip}}:0', allow_anonymous: true }}\n{HUB_PRINCIPAL}");
        let callers = if settings.contains("principals") { "" } else { &open };
        let settings = format!("{callers}drain: {{ grace_s: 0, window_s: 0 }}\n{settings}\n");
        let mut cluster = Cluster::prepare(Options {
            nodes,
            settings,
            ..readers::options(&backend.url(), stage)
        });
        let variables = vec![hub_key_variable()];
        (0..nodes as usize).for_each(|node| cluster.equip(node, variables.clone()));
        cluster.bring_up(0..nodes as usize).await;
        for node in cluster.running() {
            cluster.await_latest_version(node).await;
        }
        Stage { cluster, backend }
    }

    fn api(&self, node: usize) -> Management {
        Management::new(self.cluster.node(node).at("api"))
    }

    async fn grpc(&self, node: usize) -> GroupServiceClient<Channel> {
        self.cluster.groups(node).await
    }

    async fn client(&self, node: usize, query: &str) -> Client {
        Client::connect(&format!("{}?{query}", self.cluster.url(node))).await.unwrap()
    }

    async fn events(&self, node: usize, query: &str, headers: &str) -> Events {
        Events::open(self.cluster.node(node).at("edge"), query, headers).await.unwrap()
    }

    /// `path` follows `/dev/@groups/`. Returns the answer.
    async fn publish(&self, node: usize, path: &str, text: &str) -> Value {
        self.publish_once(node, path, text, "").await
    }

    async fn publish_once(&self, node: usize, path: &str, text: &str, key: &str) -> Value {
        let (path, headers) = (format!("/dev/@groups/{path}"), [("idempotency-key", key)]);
        let reply = self.api(node).call("POST", &path, &headers, text.as_bytes()).await;
        assert_eq!(reply.status, 200, "{}", reply.body);
        json(&reply.body)
    }

    /// Publishes numbers, and returns their positions.
    async fn count(&self, group: &str, numbers: std::ops::Range<usize>) -> Vec<String> {
        let mut positions = Vec::new();
        for number in numbers {
            let answer =
                self.publish(number % self.cluster.len(), group, &number.to_string()).await;
            positions.push(answer["position"].as_str().unwrap().to_owned());
        }
        positions
    }
}

fn json(text: &str) -> Value {
    serde_json::from_str(text).unwrap()
}

fn refusal(reply: &Reply) -> (u16, String) {
    (reply.status, json(&reply.body)["reason"].as_str().unwrap().to_owned())
}

async fn expect(client: &mut Client, numbers: std::ops::Range<usize>) {
    for number in numbers {
        assert_eq!(client.text().await, number.to_string());
    }
}
