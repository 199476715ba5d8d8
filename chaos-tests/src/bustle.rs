//! Keeps a cluster busy during a fault, at a hub of its own.
//!
//! *Residents* are reliable clients that get every message of one group, and keep returning at other nodes. *Visitors* arrive, use
//! a new history, and leave.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{SinkExt as _, StreamExt as _};
use parking_lot::Mutex;
use posthorn_proto::v1::PublishRequest;
use posthorn_proto::v1::audience::Members;
use posthorn_proto::v1::group_service_client::GroupServiceClient;
use posthorn_proto::v1::publish_request::Payload;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_tungstenite::{MaybeTlsStream, WebSocketStream, connect_async};
use tungstenite::client::IntoClientRequest as _;
use tungstenite::{Error, Message};

use crate::audiences::audience_in;
use crate::cluster::Cluster;
use crate::eventually;
use crate::hub_client::{
    NOT_RECOVERABLE, RELIABLE, UNRELIABLE, connect_path, return_path, sequence_ack,
};

/// An entry of `apis`. The nodes also need [`PRINCIPAL`] and fixed ports, and must allow anonymous calls.
pub const API: &str = "  busy:\n    route_selection_expression: $request.body.action\n    \
     stages: { busy: { clients: [hub], connection_copies: 2, history: [{ groups: 'kept-*' }] } }\n";
pub const PRINCIPAL: &str =
    "principals: { busy: { permissions: ['busy/*/*'], hub_keys: [{ key_file: hub.key }] } }\n";
pub const RESIDENTS_PER_NODE: usize = 2;
const PAUSE: Duration = Duration::from_millis(300);
const STAY: Duration = Duration::from_secs(3);
const ATTEMPT_MAX: Duration = Duration::from_secs(20);
const TWICE: &str = "arrived twice";

type Socket = WebSocketStream<MaybeTlsStream<TcpStream>>;

/// Dropping it cuts the sockets of its clients.
pub struct Bustle {
    shared: Arc<Shared>,
    tasks: JoinSet<()>,
}

struct Shared {
    /// The listeners of each node, for clients and for backends.
    nodes: Vec<(SocketAddr, SocketAddr)>,
    seen: Mutex<Seen>,
}

#[derive(Debug, Default, Clone)]
pub struct Seen {
    residents: Vec<Resident>,
    published: u64,
    accepted: BTreeSet<u64>,
    /// By node: the visitors that have got their message, and those that have not.
    pub visits: Vec<usize>,
    pub failed_visits: Vec<usize>,
    /// By node: the new connections that its process has certainly opened, and those that it may have opened, too.
    opened: Vec<(u64, u64)>,
    /// Why connections of residents have ended.
    ends: Vec<String>,
}

#[derive(Debug, Default, Clone)]
struct Resident {
    /// The last message that was published before its handshake ended.
    since: Option<u64>,
    sequence: u64,
    received: BTreeSet<u64>,
    returns: usize,
}

impl Bustle {
    pub fn start(cluster: &Cluster) -> Bustle {
        let (count, mut tasks) = (cluster.len(), JoinSet::new());
        let listeners = |node| (cluster.node(node).at("edge"), cluster.node(node).at("api"));
        let residents = vec![Resident::default(); count * RESIDENTS_PER_NODE];
        let seen = Seen {
            residents,
            visits: vec![0; count],
            opened: vec![(0, 0); count],
            failed_visits: vec![0; count],
            ..Seen::default()
        };
        let shared =
            Arc::new(Shared { nodes: (0..count).map(listeners).collect(), seen: Mutex::new(seen) });
        for node in 0..count {
            tasks.spawn(shared.clone().keep_publishing(node));
            tasks.spawn(shared.clone().keep_visiting(node));
        }
        for resident in 0..count * RESIDENTS_PER_NODE {
            tasks.spawn(shared.clone().reside(resident));
        }
        Bustle { shared, tasks }
    }

    /// Cuts the sockets of all clients.
    pub async fn end(&mut self) {
        self.tasks.shutdown().await;
    }

    /// A node gets a new process.
    pub fn on_restart(&self, node: usize) {
        self.shared.seen.lock().opened[node].0 = 0;
    }

    /// How many connections the process of a node has opened for these clients.
    pub fn opened_at(&self, node: usize) -> RangeInclusive<u64> {
        let (surely, perhaps) = self.shared.seen.lock().opened[node];
        surely..=surely + perhaps
    }

    pub fn seen(&self) -> Seen {
        self.shared.seen.lock().clone()
    }

    /// Waits until each of these nodes has served a visitor, and each resident has returned and has all messages so far.
    ///
    /// # Panics
    ///
    /// If a resident has lost its connection, or has got a message twice.
    pub async fn goes_on(&self, nodes: &[usize]) {
        let before = self.seen();
        self.until("visits", |now| {
            nodes.iter().all(|node| now.visits[*node] > before.visits[*node])
        })
        .await;
        self.until("publishes", |now| now.accepted.last() > Some(&before.published)).await;
        let accepted = self.seen().accepted;
        for (index, before) in before.residents.iter().enumerate() {
            self.until("a return", |now| now.residents[index].returns > before.returns).await;
            self.until("accepted messages", |now| {
                let Resident { since, received, .. } = &now.residents[index];
                accepted.iter().all(|number| Some(*number) <= *since || received.contains(number))
            })
            .await;
        }
    }

    /// Call this after faults that may end connections. It waits until each resident has one again.
    pub async fn settle(&self) {
        self.shared.seen.lock().residents.iter_mut().for_each(|resident| resident.returns = 0);
        // The first stay may have begun before the end.
        let are_back = || self.shared.seen.lock().residents.iter().all(|own| own.returns >= 2);
        eventually("all residents", || async { are_back().then_some(()) }).await;
        self.shared.seen.lock().ends.retain(|end| end.contains(TWICE));
    }

    async fn until(&self, what: &str, holds: impl Fn(&Seen) -> bool) {
        eventually(what, || async {
            let seen = self.shared.seen.lock();
            assert_eq!(seen.ends, [""; 0]);
            holds(&seen).then_some(())
        })
        .await;
    }
}

impl Shared {
    async fn keep_publishing(self: Arc<Self>, node: usize) {
        loop {
            sleep(PAUSE).await;
            let number = {
                let mut seen = self.seen.lock();
                seen.published += 1;
                seen.published
            };
            if self.publish(node, "residents", number).await.is_some() {
                self.seen.lock().accepted.insert(number);
            }
        }
    }

    async fn keep_visiting(self: Arc<Self>, node: usize) {
        loop {
            sleep(PAUSE).await;
            let visited = timeout(ATTEMPT_MAX, self.visit(node)).await;
            let Seen { visits, failed_visits, .. } = &mut *self.seen.lock();
            let counts = if visited == Ok(Some(())) { visits } else { failed_visits };
            counts[node] += 1;
        }
    }

    async fn visit(&self, node: usize) -> Option<()> {
        let group = format!("kept-{node}-{}", crate::management::now_ms());
        let mut socket = self.open(node, &member_of(&group), UNRELIABLE).await?;
        self.publish(node, &group, 0).await?;
        while !socket.next().await?.ok()?.to_text().ok()?.contains(r#""data":"0""#) {}
        socket.close(None).await.ok()
    }

    async fn reside(self: Arc<Self>, index: usize) {
        let mut path = member_of("residents");
        for node in (0..self.nodes.len()).cycle().skip(index) {
            if let Some(socket) = self.open(node, &path, RELIABLE).await
                && let Err(end) = self.stay(index, socket, &mut path).await
            {
                let mut seen = self.seen.lock();
                seen.ends.push(format!("{end} at node {node}: {path}"));
                (seen.residents[index], path) = (Resident::default(), member_of("residents"));
            }
            sleep(PAUSE).await;
        }
    }

    /// Reads for a while, and then drops the socket.
    async fn stay(
        &self,
        index: usize,
        mut socket: Socket,
        path: &mut String,
    ) -> Result<(), String> {
        let (until, is_new) =
            (Instant::now() + STAY, self.seen.lock().residents[index].since.is_none());
        while let Ok(Some(Ok(message))) = timeout_at(until, socket.next()).await {
            let frame: Value = match message {
                Message::Text(text) => serde_json::from_str(&text).unwrap(),
                Message::Close(Some(close)) if u16::from(close.code) == NOT_RECOVERABLE => {
                    return Err(close.to_string());
                }
                _ => continue,
            };
            if let Some(token) = frame["reconnectionToken"].as_str() {
                *path = return_path("busy", frame["connectionId"].as_str().unwrap(), token);
            }
            let sequence = self.seen.lock().on_frame(index, &frame)?;
            // If sending fails, reading reports the error.
            let _ = socket.send(Message::text(sequence_ack(sequence))).await;
        }
        self.seen.lock().residents[index].returns += usize::from(!is_new);
        Ok(())
    }

    async fn open(&self, node: usize, path: &str, protocol: &str) -> Option<Socket> {
        let mut request =
            format!("ws://{}{path}", self.nodes[node].0).into_client_request().unwrap();
        request.headers_mut().insert("sec-websocket-protocol", protocol.parse().unwrap());
        let new = u64::from(path.contains("access_token"));
        self.seen.lock().opened[node].1 += new;
        let socket = match timeout(ATTEMPT_MAX, Box::pin(connect_async(request))).await.ok()? {
            Ok((socket, _)) => Some(socket),
            Err(Error::Http(_)) => None,
            Err(Error::Io(error)) if error.kind() == ErrorKind::ConnectionRefused => None,
            Err(_) => return None,
        };
        let (surely, perhaps) = &mut self.seen.lock().opened[node];
        (*surely, *perhaps) = (*surely + new * u64::from(socket.is_some()), *perhaps - new);
        socket
    }

    /// `None` unless all members have accepted it.
    async fn publish(&self, node: usize, group: &str, number: u64) -> Option<()> {
        let mut api =
            GroupServiceClient::connect(format!("http://{}", self.nodes[node].1)).await.ok()?;
        let request = PublishRequest {
            audience: Some(audience_in("busy", "busy", Some(Members::Group(group.to_owned())))),
            payload: Some(Payload::Text(number.to_string())),
            ..PublishRequest::default()
        };
        let reached =
            timeout(ATTEMPT_MAX, api.publish(request)).await.ok()?.ok()?.into_inner().reached?;
        (reached.unknown_nodes == 0 && reached.rejected == 0).then_some(())
    }
}

impl Seen {
    /// Returns the number to acknowledge.
    fn on_frame(&mut self, index: usize, frame: &Value) -> Result<u64, String> {
        let resident = &mut self.residents[index];
        resident.since.get_or_insert(self.published);
        if let Some(sequence) = frame["sequenceId"].as_u64().filter(|own| *own > resident.sequence)
        {
            resident.sequence = sequence;
            if !resident.received.insert(frame["data"].as_str().unwrap().parse().unwrap()) {
                return Err(format!("{frame} {TWICE}"));
            }
        }
        Ok(resident.sequence)
    }
}

fn member_of(group: &str) -> String {
    connect_path("busy", &json!({ "sub": "ann", "webpubsub.group": [group] }))
}
