//! Clients that connect and backends that publish while a cluster is being restored.
//!
//! They use short paths such as `/prod`, which do not name an API. They may fail, but must not
//! reach another API than they would without the disaster.

use std::cell::Cell;
use std::collections::BTreeSet;

use futures_util::future::join_all;
use posthorn_chaos::client::Client;
use posthorn_chaos::management::ManagementClient;
use tokio_tungstenite::tungstenite::Message;

use super::observation::WELCOME;
use super::site::{APIS, STAGES, Site, TOKEN};

/// The APIs that clients and backends may reach.
pub struct Traffic {
    expected: BTreeSet<Arrival>,
    default_api: Option<&'static str>,
}

/// A client or a message that has used the short path of a stage, and has reached an API.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Arrival {
    sender: Sender,
    stage: &'static str,
    api: String,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Sender {
    Client,
    Backend,
}

impl Traffic {
    /// Finds out where the short paths lead in a cluster without a disaster.
    pub async fn like_in(control: &Site, default_api: Option<&'static str>) -> Traffic {
        Traffic { expected: try_short_paths(control, 0).await, default_api }
    }

    /// Runs `restore`, and checks one node after another until it has ended.
    pub async fn keep_checking(&self, site: &Site, restore: impl Future<Output = ()>) {
        let has_ended = Cell::new(false);
        let restoring = async {
            restore.await;
            has_ended.set(true);
        };
        let checking = async {
            let nodes = site.cluster.running().into_iter().cycle();
            for node in nodes.take_while(|_| !has_ended.get()) {
                self.check(site, node).await;
            }
        };
        tokio::join!(Box::pin(restoring), Box::pin(checking));
    }

    /// Uses each short path once. A path that led nowhere has no users, so without a default API
    /// it may lead anywhere.
    pub async fn check(&self, site: &Site, node: usize) {
        for arrival in try_short_paths(site, node).await {
            let mut expected = self.expected.iter();
            let owner = expected
                .find(|other| other.sender == arrival.sender && other.stage == arrival.stage)
                .map(|other| other.api.as_str());
            if let Some(api) = self.default_api.or(owner) {
                assert_eq!(arrival.api, api, "at node {node}, during the restore: {arrival:?}");
            }
        }
    }
}

async fn try_short_paths(site: &Site, node: usize) -> BTreeSet<Arrival> {
    let arrivals = join_all(STAGES.map(|stage| try_short_path(site, node, stage))).await;
    arrivals.into_iter().flatten().collect()
}

/// Publishes to a user who is connected to this stage of each API, and connects a client.
async fn try_short_path(site: &Site, node: usize, stage: &'static str) -> Vec<Arrival> {
    let paths = APIS.map(|api| format!("/{api}/{stage}"));
    let listeners = join_all(paths.iter().map(|path| WELCOME.connect(site, node, path))).await;
    let backend = ManagementClient::new(site.cluster.node(node).at("api")).with_token(TOKEN);
    backend.post(&format!("/{stage}/@users/{}", WELCOME.user), b"published").await;

    let mut arrivals = Vec::new();
    for (api, listener) in APIS.into_iter().zip(listeners) {
        if first_message(listener).await.is_some_and(|text| text == "published") {
            arrivals.push(Arrival { sender: Sender::Backend, stage, api: api.to_owned() });
        }
    }
    let client = WELCOME.connect(site, node, &format!("/{stage}")).await;
    // A message that was published late can come before the reply.
    if let Some(reply) = first_message(client).await
        && let Some((api, _)) = reply.split_once('.')
    {
        arrivals.push(Arrival { sender: Sender::Client, stage, api: api.to_owned() });
    }
    arrivals
}

/// Asks for a reply, and returns the first message that arrives. Returns `None` if the client is
/// rejected or closed, as when a restored API takes its ID back from a file.
async fn first_message(client: Result<Client, u16>) -> Option<String> {
    let mut client = client.ok()?;
    client.send("?").await;
    match client.next().await {
        Ok(Message::Text(text)) => Some(text.to_string()),
        _ => None,
    }
}
