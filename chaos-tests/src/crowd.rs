//! Clients that must not notice a fault. Each node has a plain one that chats with a backend, and one with two copies. Senders
//! post and publish to them through each node.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{SinkExt as _, StreamExt as _};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tungstenite::Message;

use crate::backend::{Backend, backend_api, id_in};
use crate::client::Client;
use crate::cluster::{Cluster, ClusterBuilder};
use crate::hub_client::{HubClient, RELIABLE};
use crate::hub_key::{HUB_PRINCIPAL, hub_send};
use crate::management::Management;
use crate::oracle::Inbox;
use crate::reliable_client::{Heard, Leave, ReliableClient, open};
use crate::{PATIENCE, eventually};

const INTERVAL: Duration = Duration::from_millis(300);

pub struct Crowd<'a> {
    backend: &'a Backend,
    seen: Arc<Mutex<Seen>>,
    quiet: CancellationToken,
    senders: JoinSet<()>,
    _clients: JoinSet<()>,
}

#[derive(Debug, Default, Clone)]
pub struct Seen {
    /// By connection ID.
    clients: BTreeMap<String, Inbox>,
    /// Why connections have ended.
    ends: Vec<String>,
    pub accepted: usize,
    pub failed: usize,
    pub replies: usize,
    pub unanswered_pings: usize,
    /// How often a client with two copies has lost its socket.
    pub sent_away: usize,
}

/// The answer of the backend.
pub fn echo(event: &Value) -> (u16, String) {
    (200, event["body"].as_str().unwrap_or_default().to_owned())
}

/// Nodes with default timeouts.
pub fn crowd_cluster(nodes: usize, backend: &Backend) -> ClusterBuilder {
    let other =
        "  other: { route_selection_expression: $request.body.action, stages: { other: {} } }\n";
    let apis =
        backend_api(&backend.url()).replace("dev: {}", "dev: { connection_copies: 2 }") + other;
    let edge = "edge: { listen: \"{ip}:0\", insecure: true, compression: message }\n";
    Cluster::of(nodes).apis(apis).settings(edge).settings(HUB_PRINCIPAL)
}

impl<'a> Crowd<'a> {
    /// Uses only these nodes, whose processes must stay alive.
    pub async fn gather(cluster: &Cluster, backend: &'a Backend, nodes: &[usize]) -> Crowd<'a> {
        let (seen, quiet) = (Arc::<Mutex<Seen>>::default(), CancellationToken::new());
        let (mut clients, mut senders) = (JoinSet::new(), JoinSet::new());
        for node in nodes {
            let client = cluster.client(*node).await;
            let id = id_in(&backend.event_of("CONNECT").await);
            let member = HubClient::connect(cluster, *node).await;
            backend.event_of("CONNECT").await;
            seen.lock().clients.extend([&id, &member.id].map(|id| (id.clone(), Inbox::default())));
            clients.spawn(chat(client, id, seen.clone(), quiet.clone()));
            clients.spawn(stay(member, cluster.node(*node).at("edge"), seen.clone()));
            if cluster.len() > 1 {
                cluster.await_metric(*node, "posthorn_connections_protected", 1.0).await;
            }
        }
        for node in nodes {
            senders.spawn(send(cluster.node(*node).at("api"), seen.clone(), quiet.clone()));
        }
        Crowd { backend, seen, quiet, senders, _clients: clients }
    }

    pub fn seen(&self) -> Seen {
        self.seen.lock().clone()
    }

    /// Waits until more messages were accepted, and the backend has replied to more.
    pub async fn goes_on(&self) {
        let before = self.seen();
        let more = before.clients.len() * 2;
        self.until("messages", |seen| {
            seen.accepted > before.accepted + more && seen.replies > before.replies + more
        })
        .await;
    }

    /// Checks that all connections are open, and that every accepted message and every reply has arrived once and in order.
    pub async fn finish(mut self) -> Seen {
        self.goes_on().await;
        self.quiet.cancel();
        std::mem::take(&mut self.senders).join_all().await;
        let has_all = |inbox: &Inbox| inbox.missing(Instant::now()) == 0;
        self.until("accepted messages", |seen| seen.clients.values().all(has_all)).await;
        let seen = self.seen();
        for event in self.backend.drain().await {
            let is_ours = seen.clients.contains_key(&id_in(&event));
            assert!(!is_ours || event["requestContext"]["eventType"] == "MESSAGE", "{event}");
        }
        seen
    }

    pub async fn until(&self, what: &str, holds: impl Fn(&Seen) -> bool) {
        eventually(what, || async {
            let seen = self.seen.lock();
            assert_eq!(seen.ends, [""; 0]);
            for inbox in seen.clients.values() {
                assert_eq!(inbox.disordered, [""; 0], "arrived twice or too late");
            }
            holds(&seen).then_some(())
        })
        .await;
    }
}

impl Seen {
    fn of(&mut self, id: &str) -> &mut Inbox {
        self.clients.get_mut(id).unwrap()
    }

    fn on_received(&mut self, id: &str, text: &str) {
        self.replies += usize::from(text.starts_with("chat"));
        self.of(id).on_received(text);
    }
}

async fn chat(client: Client, id: String, seen: Arc<Mutex<Seen>>, quiet: CancellationToken) {
    let (mut socket, mut turns) = (client.into_inner(), tokio::time::interval(INTERVAL));
    for number in 0_u64.. {
        tokio::select! {
            message = socket.next() => match message {
                Some(Ok(Message::Text(text))) => seen.lock().on_received(&id, &text),
                Some(Ok(Message::Pong(_))) => seen.lock().unanswered_pings -= 1,
                Some(Ok(Message::Ping(_))) => (),
                end => return seen.lock().ends.push(format!("{id}: {end:?}")),
            },
            _ = turns.tick(), if !quiet.is_cancelled() => {
                let text = format!("chat-{number}");
                seen.lock().of(&id).on_accepted(&text, Instant::now());
                seen.lock().unanswered_pings += 1;
                // If sending fails, reading reports the error.
                let _ = socket.feed(Message::text(text)).await;
                let _ = socket.send(Message::Ping(Vec::new().into())).await;
            }
        }
    }
}

async fn stay(member: HubClient, edge: SocketAddr, seen: Arc<Mutex<Seen>>) {
    let id = member.id;
    let on_heard = |heard: Heard<'_>| {
        if let Heard::Message(text) = heard {
            seen.lock().on_received(&id, text);
        }
    };
    let mut client = ReliableClient::new("dev");
    client.on_frame(&member.connected, on_heard);
    let mut socket = member.client.into_inner();
    loop {
        let code = client.read(socket, Leave::Never, on_heard).await;
        if code != Some(1012) {
            return seen.lock().ends.push(format!("{id}: closed with {code:?}"));
        }
        seen.lock().sent_away += 1;
        let path = client.return_path().unwrap();
        let attempt = || async {
            tokio::time::sleep(INTERVAL).await;
            open(edge, &path, RELIABLE, PATIENCE).await.ok()
        };
        socket = eventually("the node to take its client back", attempt).await;
    }
}

/// Sends to everyone and to one client in turn.
async fn send(address: SocketAddr, seen: Arc<Mutex<Seen>>, quiet: CancellationToken) {
    let api = Management::new(address);
    let ids: Vec<_> = seen.lock().clients.keys().cloned().collect();
    let turns = ids.chunks(1).flat_map(|one| {
        [(format!("connections/{}/", one[0]), one.to_vec()), (String::new(), ids.clone())]
    });
    let turns: Vec<_> = turns.collect();
    let mut failures = 0;
    for (number, (who, ids)) in turns.iter().cycle().enumerate() {
        if quiet.run_until_cancelled(tokio::time::sleep(INTERVAL / 3)).await.is_none() {
            return;
        }
        // There is no order between a post and a publish, and a call that has failed may arrive late.
        let text = format!("{address}/{who}{failures}-{number}");
        let reply = hub_send(&api, &format!("/api/hubs/dev/{who}:send"), &text).await;
        let mut seen = seen.lock();
        if reply.status != 202 {
            seen.failed += 1;
            failures += 1;
            continue;
        }
        seen.accepted += 1;
        for id in ids {
            seen.of(id).on_accepted(&text, Instant::now());
        }
    }
}
