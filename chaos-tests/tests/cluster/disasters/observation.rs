//! Collects what clients, backends and operators see at one node.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use futures_util::future::join_all;
use posthorn_chaos::client::Client;
use posthorn_chaos::eventually;
use posthorn_chaos::hub_key::hub_token;
use posthorn_chaos::management::ManagementClient;
use serde_json::{Value, json};
use tokio::net::TcpSocket;
use tokio_tungstenite::tungstenite::Error;

use super::site::{APIS, STAGES, Site, TOKEN};
use super::steps::FIRST_LOGIN_S;

/// The visitor that no ban matches.
pub const WELCOME: Visitor = Visitor { user: "zoe", login_delay_s: 0, host: 1 };
/// Each kind of ban that the steps create matches another subset of these visitors.
const SUSPECTS: [Visitor; 6] = [
    Visitor { user: "ann", login_delay_s: 0, host: 1 },
    Visitor { user: "ann", login_delay_s: 1, host: 1 },
    Visitor { user: "ann", login_delay_s: 2, host: 1 },
    Visitor { user: "bob", login_delay_s: 0, host: 1 },
    Visitor { user: "eve", login_delay_s: 0, host: 2 },
    Visitor { user: "eve", login_delay_s: 0, host: 3 },
];

/// Results by a description of what was tried. It has nothing that differs between two clusters
/// with the same history, such as times.
pub type Observation = BTreeMap<String, String>;

/// A client's identity.
#[derive(Debug, Clone, Copy)]
pub struct Visitor {
    pub user: &'static str,
    /// How long after [`FIRST_LOGIN_S`] the token was issued.
    login_delay_s: u64,
    /// The last byte of the client's loopback address.
    host: u8,
}

/// Returns all results at a node. A restore renumbers the deployments of an API that has dropped
/// some, so the numbers of `renumbered_api` are left out.
pub async fn observe(site: &Site, node: usize, renumbered_api: Option<&str>) -> Observation {
    let (clients, bans, stages, status) = tokio::join!(
        observe_clients(site, node),
        observe_bans(site, node),
        observe_stages(site, node, renumbered_api),
        observe_status(site, node),
    );
    [clients, bans, stages, status].into_iter().flatten().collect()
}

/// Waits until a node's status lists the expected problems of deployments. A node reports them
/// only at its first periodic check after it has joined.
pub async fn await_problems(site: &Site, node: usize, expected: &Observation) {
    let key = "status: deployment_problems";
    let what = format!("node {node} to list the problems {}", expected[key]);
    eventually(&what, || async {
        let status = observe_status(site, node).await;
        (status[key] == expected[key]).then_some(())
    })
    .await;
}

/// Connects to the full and the short path of each stage, and publishes to the short paths. Each
/// suspect then tries the paths that lead to a stage.
async fn observe_clients(site: &Site, node: usize) -> Observation {
    let mut paths = Vec::new();
    for stage in STAGES {
        paths.push(format!("/{stage}"));
        paths.extend(APIS.map(|api| format!("/{api}/{stage}")));
    }
    let welcomed = join_all(paths.iter().map(|path| WELCOME.connect(site, node, path))).await;

    assert!(!welcomed.iter().any(|client| matches!(client, Err(401))), "a valid token is rejected");

    let mut observation = Observation::new();
    let backend = ManagementClient::new(site.cluster.node(node).at("api")).with_token(TOKEN);
    for stage in STAGES {
        let path = format!("/{stage}/@users/{}", WELCOME.user);
        let response = backend.post(&path, format!("published to {path}").as_bytes()).await;
        observation.insert(format!("publish to {path}"), response.status.to_string());
    }

    for (path, client) in paths.iter().zip(welcomed) {
        let is_served = client.is_ok();
        observation.insert(format!("{WELCOME:?} at {path}"), converse(client).await);
        if !is_served {
            continue;
        }
        let visit = async |visitor: Visitor| {
            let result = converse(visitor.connect(site, node, path).await).await;
            (format!("{visitor:?} at {path}"), result)
        };
        observation.extend(join_all(SUSPECTS.map(visit)).await);
    }
    observation
}

/// Sends a message, and returns all messages up to its reply. For a rejected client, it returns the
/// status of the handshake.
async fn converse(client: Result<Client, u16>) -> String {
    let mut client = match client {
        Ok(client) => client,
        Err(status) => return status.to_string(),
    };
    client.send("?").await;
    let mut received = vec![client.text().await];
    while received.last().unwrap().starts_with("published") {
        received.push(client.text().await);
    }
    client.close().await;
    received.join(", ")
}

async fn observe_bans(site: &Site, node: usize) -> Observation {
    let list: Value = site.output_of(node, "bans list --json").await.parse().unwrap();
    let mut observation = Observation::new();
    for ban in list["bans"].as_array().unwrap() {
        let key = json!([ban["api"], ban["stage"], ban["kind"], ban["subject"]]);
        let mut ban = ban.clone();
        ban["made_at_s"] = Value::Null;
        ban["until_s"] = ban["until_s"].is_u64().into();
        observation.insert(format!("ban {key}"), ban.to_string());
    }
    observation
}

/// Lists the state and the history of each deployed stage.
async fn observe_stages(site: &Site, node: usize, renumbered_api: Option<&str>) -> Observation {
    let mut observation = Observation::new();
    for api in &APIS[..2] {
        let list = site.run(node, &format!("apis list {api}")).await;
        observation.insert(format!("exit code of the list of {api}"), list.code.to_string());
        let mut previous_entry = None;
        for row in list.stdout.lines().skip(1) {
            let cells: Vec<_> = row.split_whitespace().collect();
            let [path, number, state, digest, _age, author, note] = cells[..] else {
                panic!("{row}")
            };
            // A deployment can be listed twice in a row, if the one between them was dropped. A
            // restore keeps only the later entry. No rollback depends on the other.
            if previous_entry.replace((path, number)) == Some((path, number)) {
                continue;
            }
            let number = if renumbered_api == Some(api) { "" } else { number };
            let history = observation.entry(format!("history of {path}")).or_default();
            *history += &format!("[{number} {state} {digest} {author} {note}] ");
        }
    }
    observation
}

/// Returns the node's conflicts and rejected files.
async fn observe_status(site: &Site, node: usize) -> Observation {
    let status: Value = site.run(node, "cluster status --json").await.stdout.parse().unwrap();
    let folder = site.cluster.folder().to_str().unwrap();
    let own = &status["nodes"][node];
    assert!(own.is_object(), "{status}");
    ["deployments_digest", "deployment_problems", "definitions_error"]
        .map(|field| (format!("status: {field}"), own[field].to_string().replace(folder, "")))
        .into()
}

impl Visitor {
    /// Performs a handshake. The error is the status of a rejection.
    pub async fn connect(self, site: &Site, node: usize, path: &str) -> Result<Client, u16> {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((Ipv4Addr::new(127, 0, 0, self.host), 0).into()).unwrap();
        let stream = socket.connect(site.cluster.node(node).at("edge")).await.unwrap();
        let issued_at_s = *FIRST_LOGIN_S + self.login_delay_s;
        let claims = json!({ "aud": "app", "sub": self.user, "iat": issued_at_s });
        let url = format!("ws://localhost{path}?token={}", hub_token(path, &claims));
        Client::over(stream, &url).await.map_err(|error| match error {
            Error::Http(response) => response.status().as_u16(),
            error => panic!("{path}: {error}"),
        })
    }
}
